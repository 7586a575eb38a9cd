//! Who leads, failover, and transfers of leadership.

pub(super) mod failover;
pub(super) mod lost_quorum;
pub(super) mod transfer;
pub(super) mod view;
