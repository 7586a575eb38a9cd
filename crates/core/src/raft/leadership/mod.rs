//! Who leads, and whether the leader has a quorum.

pub(super) mod lost_quorum;
pub(super) mod view;
