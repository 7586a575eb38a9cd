//! A shard loses all machines but one, and an operator recovers it there. Then the lost machines
//! come back with their data, and often with a quorum. Other shards reach them, but clients do not.
//!
//! A recovery may lose the writes that the survivor lacks. Here it lacks none, so that all judges
//! stay exact.

use std::time::Duration;

use futures::future::try_join_all;
use larder::proto::v1 as pb;
use rand::{random_range, seq::IteratorRandom};

use super::{
    report,
    rig::{READ_REPLICA, Rig},
};
use crate::{
    harness::{PATIENCE, converges, machine::Syncs, only, within},
    shards::support::*,
};

/// Longer than a sync and the round trips that commit its entries.
const LAST_COMMITS: Duration = Duration::from_millis(200);
/// The kinds of the ports for gRPC and Redis: those that clients use, and two that they do not.
const KNOWN_PORTS: [u16; 2] = [0, 3];
const HIDDEN_PORTS: [u16; 2] = [8, 9];

/// A recovery whose lost machines still have their old data.
pub struct Recovery {
    pub shard: usize,
    survivor: usize,
    lost: Vec<usize>,
}

impl Recovery {
    /// The installation must have no fault. `None` if there is no suitable survivor.
    pub async fn begin(rig: &mut Rig) -> Option<Self> {
        let nodes = |shard: usize| 0..rig.machines[shard].len();
        let (shard, survivor) = (0..rig.machines.len())
            .flat_map(|shard| nodes(shard).map(move |node| (shard, node)))
            .filter(|&(shard, node)| rig.voters[shard] != [node])
            .choose(&mut rand::rng())?;
        let lost = nodes(shard).filter(|&node| node != survivor).collect();
        let recovery = Self { shard, survivor, lost };
        let cluster_id = recovery.lose_quorum(rig).await?;
        report(format!("Recover on node {survivor} of shard {shard}"));
        recovery.recover(rig, &cluster_id).await;
        endure(Duration::from_millis(random_range(0..1000))).await;
        report("the lost machines come back");
        recovery.set_ports(rig, HIDDEN_PORTS);
        rig.all.shards[shard].start_all();
        Some(recovery)
    }

    /// Stalls the other disks, so that commits end. If the survivor then has all committed entries,
    /// kills the other nodes, and returns the id of the cluster.
    async fn lose_quorum(&self, rig: &mut Rig) -> Option<String> {
        self.lost.iter().for_each(|&node| rig.machines[self.shard][node].set_syncs(Syncs::Hang));
        endure(LAST_COMMITS).await;
        let cluster = &rig.all.shards[self.shard];
        let all = try_join_all((0..cluster.nodes.len()).map(|node| cluster.status(node))).await;
        let cluster_id = all.ok().and_then(|all| {
            let survivor = &all[self.survivor];
            let is_complete = all.iter().all(|one| one.committed_index <= survivor.applied_index);
            is_complete.then(|| survivor.shard_cluster_id.clone())
        });
        for &node in &self.lost {
            if cluster_id.is_some() {
                rig.kill(self.shard, node);
            }
            rig.machines[self.shard][node].set_syncs(Syncs::Work);
        }
        cluster_id
    }

    async fn recover(&self, rig: &mut Rig, old_id: &str) {
        let node = &mut rig.all.shards[self.shard].nodes[self.survivor];
        let (client, mut ticks) = (only(node), pace(10));
        converges("the recovery from a lost quorum", PATIENCE, async || {
            ticks.tick().await;
            let request = pb::RecoverRequest { cluster_id: old_id.into() };
            Ok(client.send(within(PATIENCE, request)).await?)
        })
        .await;
        converges("the admission of the new cluster", PATIENCE, async || {
            ticks.tick().await;
            let status = client.status().await?;
            let is_new = status.shard_cluster_id != old_id;
            ensure(status.ready && is_new, status.not_ready_because.join("; "))
        })
        .await;
        node.args.retain(|arg| arg != READ_REPLICA);
    }

    /// Wipes the lost machines, and lets them join the new cluster. If the survivor was a read
    /// replica, one of them takes that role.
    pub fn finish(self, rig: &mut Rig) {
        report("the lost machines are wiped");
        for &node in &self.lost {
            rig.kill(self.shard, node);
            rig.all.shards[self.shard].nodes[node].wipe();
        }
        self.set_ports(rig, KNOWN_PORTS);
        // The survivor becomes a seed, so that the wiped nodes cannot bootstrap without it.
        let voters = &mut rig.voters[self.shard];
        match voters.iter().position(|&voter| voter == self.survivor) {
            Some(index) => voters.swap(0, index),
            None => voters[0] = self.survivor,
        }
        rig.configure();
        rig.all.shards[self.shard].start_all();
    }

    fn set_ports(&self, rig: &mut Rig, [grpc, redis]: [u16; 2]) {
        for &ordinal in &self.lost {
            let node = &mut rig.all.shards[self.shard].nodes[ordinal];
            let endpoint = node.socket(grpc);
            node.set_arg("--client-addr", endpoint.clone());
            node.set_arg("--redis-addr", node.socket(redis));
            rig.all.redirect(self.shard, ordinal, endpoint);
        }
    }
}
