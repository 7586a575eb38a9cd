//! The way of a write: from its proposal to the other members, and its outcome.

pub(super) mod access_hints;
mod arrivals;
pub(super) mod commit_news;
pub(super) mod kept_outcomes;
pub(super) mod key_locks;
pub(super) mod lag;
pub(super) mod leader_runs;
pub(super) mod network;
pub(super) mod own_writes;
pub(super) mod pieces;
pub(super) mod proposal_queue;
pub(super) mod proposer;
pub(super) mod tail;
pub(super) mod turns;
pub(super) mod window;
