//! Which commands a leader accepts while disks are full.
//!
//! A node refuses writes once its free disk space is below a threshold, the *watermark*. The leader
//! still accepts removals and locks, but their log entries take space too:
//!
//! - They are accepted without a limit while a quarter of the watermark is free.
//! - Below that, they share an *allowance*. It fits into the *spare segment*, a file that the log
//!   has allocated in advance. Locks may use the first quarter of the allowance, removals the first
//!   half, and bulk removals all of it. So a flood of `DEL` cannot keep out `FLUSHDB`.
//! - Without a spare segment, every command is refused.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use bytes::Bytes;

use super::Node;
use crate::{
    error::{Error, Result},
    raft::error_texts::DISK_FULL,
    state::{DiskUse, codec::decode_command},
};

/// The size of the allowance: half of the smallest segment of the log.
const ALLOWANCE_BYTES: u64 = 512 * 1024;
/// About what a log entry takes besides its command.
const ENTRY_BYTES: u64 = 64;

/// The used part of the allowance, in bytes.
#[derive(Default)]
pub(crate) struct RemovalAllowance(AtomicU64);

impl RemovalAllowance {
    /// Makes the whole allowance available again, once the disk has space for removals.
    pub(crate) fn renew(&self) {
        self.0.store(0, Relaxed);
    }

    /// Counts `bytes`. Returns false if the used part would then exceed `limit`.
    fn take(&self, bytes: u64, limit: u64) -> bool {
        let fits = self.0.load(Relaxed) + bytes <= limit;
        fits && self.0.fetch_add(bytes, Relaxed) + bytes <= limit
    }
}

impl Node {
    /// How many commands this node has refused because disks were full, from clients of any kind.
    pub fn disk_refusals(&self) -> u64 {
        self.disk_refusals.load(Relaxed)
    }

    /// Checks whether a leader that [refuses writes](Self::refuses_writes) accepts this command.
    pub(crate) fn admit_on_full_disk(&self, command: &Bytes) -> Result<()> {
        let refuse = |advice: &str| {
            self.disk_refusals.fetch_add(1, Relaxed);
            Err(Error::ResourceExhausted(format!(
                "{DISK_FULL}; {advice}free space on the nodes' disks to resume writes"
            )))
        };
        let limit = match decode_command(command.clone()).map(|it| it.operation.disk_use()) {
            _ if !self.log.has_spare() => return refuse(""),
            Ok(DiskUse::BulkRemoval) => ALLOWANCE_BYTES,
            Ok(DiskUse::Removal) => ALLOWANCE_BYTES / 2,
            Ok(DiskUse::Lock) => ALLOWANCE_BYTES / 4,
            Ok(DiskUse::Growth) | Err(_) => return refuse("delete keys, or "),
        };
        let bytes = command.len() as u64 + ENTRY_BYTES;
        if self.log.space().allows_removals() || self.removal_allowance.take(bytes, limit) {
            return Ok(());
        }
        // Only a lock has a limit below half of the allowance, so `DEL` may still be accepted.
        refuse(if limit < ALLOWANCE_BYTES / 2 {
            "delete keys, or "
        } else {
            "delete whole keyspaces, or "
        })
    }
}
