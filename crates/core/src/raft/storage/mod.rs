//! openraft's log and state machine, on the store and the state.

pub(super) mod freeing;
pub(super) mod gaps;
pub(super) mod log;
pub(super) mod oversized;
mod pauses;
pub(super) mod replay;
mod restore;
pub(super) mod snapshot_transfers;
pub(super) mod state_machine;
pub(super) mod summary;
