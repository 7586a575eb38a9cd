//! The way of a write: from its proposal to the other members.

pub(super) mod access_hints;
mod arrivals;
pub(super) mod commit_news;
pub(super) mod network;
pub(super) mod proposal_queue;
pub(super) mod proposer;
pub(super) mod tail;
pub(super) mod turns;
