//! The tasks that run as long as their node.

pub(super) mod failover;
pub(super) mod first_timestamp;
pub(super) mod full_disk;
pub(super) mod lag;
pub(super) mod progress;
pub(super) mod read_lease;
