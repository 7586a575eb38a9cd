//! Keeps a move from filling the disks of its target.
//!
//! The source checks the target's report before a copy begins. The target checks each batch too,
//! because its clients and other sources write meanwhile.

use super::{Shards, mover::Moved};
use crate::{
    error::{Error, Result},
    history::size,
    proto::link::Report,
    raft::Node,
};

/// Checks that a shard's disks can hold `bytes` of a keyspace. `Err` says why not, for operators.
pub(super) fn check_disks(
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

impl Shards {
    /// On the source, checks by the target's last report that a copy may begin.
    pub(super) fn check_target_disks(&self, node: &Node, moved: Moved, target: u32) -> Result<()> {
        let Moved { keyspace, partition } = moved;
        let bytes = match partition {
            Some(partition) => node.state().read().bytes_of_partition(keyspace, partition),
            None => {
                let all = node.state().read().keyspaces();
                all.iter().find(|info| info.id == keyspace).map_or(0, |info| info.bytes)
            }
        };
        let heard = self.heard.lock();
        let Some(heard) = heard.get(&target) else { return Ok(()) };
        check_disks(target, &heard.report, keyspace, bytes).map_err(Error::ResourceExhausted)
    }

    /// On the target, checks that a batch of `bytes` fits.
    pub(super) fn check_own_disks(&self, bytes: u64) -> Result<()> {
        let capacity = self.node()?.disk_capacity();
        if bytes > capacity {
            return Err(Error::ResourceExhausted(refusal(self.number, bytes, capacity)));
        }
        Ok(())
    }
}
