//! Keeps a move from filling the disks of its target.
//!
//! The source checks the target's report before a copy begins. The target checks each chunk too,
//! because its clients and other sources write meanwhile.

use super::Router;
use crate::{
    error::{Error, Result},
    history::size,
    proto::link::Report,
};

/// Checks that a shard's disks can hold `bytes` of a keyspace. `Err` says why not, for operators.
pub(crate) fn check_disks(
    shard: u32,
    report: &Report,
    keyspace: u32,
    bytes: u64,
) -> Result<(), String> {
    // A new copy replaces what is left of an earlier one.
    let copies = report.keyspaces.iter().filter(|counts| counts.id == keyspace && counts.is_copy);
    let replaced: u64 = copies.map(|copy| copy.bytes).sum();
    match report.disk_capacity_bytes {
        Some(capacity) if bytes.saturating_sub(replaced) > capacity => {
            Err(refusal(shard, bytes, capacity))
        }
        _ => Ok(()),
    }
}

fn refusal(shard: u32, bytes: u64, capacity: u64) -> String {
    format!(
        "shard {shard} has too little disk space for another {} of data, because only {} fit; \
         enlarge its disks, or delete keys there",
        size(bytes),
        size(capacity)
    )
}

impl Router {
    /// On the target, checks that a chunk of `bytes` fits.
    pub(crate) fn check_own_disks(&self, bytes: u64) -> Result<()> {
        let capacity = self.node()?.disk_capacity();
        if bytes > capacity {
            return Err(Error::ResourceExhausted(refusal(self.number, bytes, capacity)));
        }
        Ok(())
    }
}
