//! What apply keeps for writes and transactions in flight: their outcomes, locks and messages.

pub(super) mod applied_messages;
pub(super) mod committed_messages;
mod deadlines;
pub(super) mod deletions;
pub(super) mod fences;
pub(super) mod kept_outcomes;
pub(super) mod key_locks;
pub(super) mod leader_runs;
pub(super) mod own_writes;
