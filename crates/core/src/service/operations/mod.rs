//! The operations beyond single reads and writes: batches, scans, watches, leases and backups.

pub(super) mod backup;
pub(super) mod backup_stream;
pub(super) mod batch;
pub(super) mod bulk_delete;
pub(super) mod executor;
pub(super) mod follower;
pub(super) mod leases;
pub(super) mod polling;
pub(super) mod reading;
pub(super) mod scan;
pub(super) mod scan_views;
mod scatter;
pub(super) mod watch;
