//! Keeps a drain from evicting keys of a spread keyspace.
//!
//! A *drain* moves all data off a shard that is no longer active. A partition leaves such a shard
//! only if the keyspace's max memory on the target can hold all that the draining shards must still
//! send there. All sources check the same sum, so they cannot each take the same free memory.

use super::{PlacementDriver, rebalance::usable};
use crate::{
    history::size,
    raft::Node,
    service::routing::{
        keyspaces::{draining_partitions, own_bytes},
        obstacles::Obstacle,
        reports::{Heard, counts},
    },
    state::{Policy, ShardTable},
};

impl PlacementDriver {
    /// Checks that the drain of a spread keyspace into a shard evicts nothing, or may evict.
    pub(super) fn check_drain(
        &self,
        node: &Node,
        table: &ShardTable,
        id: u32,
        target: u32,
    ) -> Result<(), Obstacle> {
        if table.is_active(self.router.number) || self.router.drain_evicts {
            return Ok(());
        }
        let (info, own): (_, Vec<_>) = {
            let machine = node.state().read();
            let info = machine.keyspaces().into_iter().find(|info| info.id == id);
            (info, draining_partitions(&machine, id).collect())
        };
        let heard = self.router.heard.lock();
        let Some((info, there)) = info.zip(heard.get(&target)) else { return Ok(()) };
        let has_ttls = |heard: &Heard| counts(&heard.report, id).is_some_and(|it| it.expiring > 0);
        let can_evict = match info.policy {
            Policy::NoEviction => false,
            Policy::AllKeys => true,
            Policy::Volatile | Policy::VolatileTtl => {
                info.expiring > 0 || heard.values().any(has_ttls)
            }
        };
        let cap = there.spread(id).map_or(0, |spread| spread.cap);
        // The setting `drain_evicts` of shard 0 counts for all shards.
        if !can_evict || cap == 0 || heard.get(&0).is_some_and(|first| first.report.drain_evicts) {
            return Ok(());
        }
        // Sum up what the target has, what this shard sends, and what the other sources send. A
        // partition that can never fit is left out: `rebalance` refuses it.
        let own = own.iter().filter(|(to, bytes)| *to == target && *bytes <= usable(cap));
        let mut needed = own_bytes(&there.report, id) + own.map(|(_, bytes)| bytes).sum::<u64>();
        let is_source = |shard: u32| {
            !table.is_active(shard)
                && table.partitions(id).any(|it| it.shard == shard && it.target() == Some(target))
        };
        for shard in
            table.addresses().keys().filter(|it| **it != self.router.number && is_source(**it))
        {
            let knows_plan = |heard: &&Heard| {
                heard.table.as_ref().is_some_and(|told| table.agrees_with(told, id))
            };
            let source = heard.get(shard).filter(knows_plan).ok_or_else(|| {
                Obstacle::queued(format!("shard {shard} has not reported how much it drains"))
            })?;
            let bytes = source.spread(id).and_then(|it| it.draining_bytes.get(target as usize));
            needed += bytes.copied().unwrap_or(0);
        }
        if needed <= cap {
            return Ok(());
        }
        Err(Obstacle::stalled(format!(
            "the drain would evict keys: the keyspace needs {} on shard {target}, and has a max \
             memory of {} there; delete keys, raise the max memory, or start the nodes of shard 0 \
             with --drain-evicts",
            size(needed),
            size(cap)
        )))
    }
}
