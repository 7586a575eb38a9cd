//! Shards of three nodes, and the random faults that strike them.

use std::time::Duration;

use larder::proto::v1::Role;
use rand::{
    RngExt,
    rngs::StdRng,
    seq::{IndexedRandom, SliceRandom},
};

use super::support::{endure, ensure};
use crate::harness::{
    Installation, PATIENCE, eventually,
    network::{Network, Way},
    only, signal,
};

/// Short timeouts, so that a fault costs little time, and frequent snapshots.
const ARGS: [&str; 8] = [
    "--heartbeat-ms",
    "50",
    "--election-timeout-min-ms",
    "300",
    "--election-timeout-max-ms",
    "600",
    "--snapshot-log-bytes",
    "1Mi",
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// SIGKILL of a node.
    Kill,
    /// SIGKILL of all nodes of the shard.
    KillShard,
    /// A node loses its volume.
    Wipe,
    /// SIGSTOP of a node.
    Pause,
    /// A node is cut off from its own shard. Clients and the other shards still reach it.
    Isolate,
    /// The shards do not hear each other.
    Part,
    /// Calls reach the shard, but its answers wait.
    Mute,
    /// Connections between the shards break.
    Lose,
}

impl Fault {
    pub const ALL: [Self; 8] = [
        Self::Kill,
        Self::KillShard,
        Self::Wipe,
        Self::Pause,
        Self::Isolate,
        Self::Part,
        Self::Mute,
        Self::Lose,
    ];
}

/// Shards of three nodes, with a network inside each shard and one between them.
pub struct Rig {
    pub all: Installation,
    networks: Vec<Network>,
    paused: Vec<u32>,
}

impl Rig {
    pub async fn start(shards: usize, seed: u64, args: &[&str]) -> Self {
        let mut all =
            Installation::prepare(&vec![3; shards], &[&ARGS, args].concat()).with_network(seed);
        let networks = all.shards.iter_mut().map(|shard| Network::between(shard, seed)).collect();
        all.start_all().await;
        Self { all, networks, paused: Vec::new() }
    }

    /// Strikes each shard once, first with the faults that are `unused`, and heals all.
    pub async fn round(&mut self, unused: &mut Vec<Fault>, rng: &mut StdRng) {
        // Most faults strike the leader, which drives the moves.
        let mut faults = Vec::new();
        for (number, shard) in self.all.shards.iter().enumerate() {
            let fault = unused.pop().unwrap_or_else(|| *Fault::ALL.choose(rng).unwrap());
            faults.push((
                fault,
                number,
                (shard.leader().await + [0, 0, 1, 2].choose(rng).unwrap()) % 3,
            ));
        }
        faults.shuffle(rng);
        println!("faults, each with its shard and node: {faults:?}");
        for (fault, shard, node) in faults {
            self.strike(fault, shard, node);
            endure(Duration::from_millis(rng.random_range(100..1500))).await;
        }
        self.heal().await;
    }

    /// Checks that the faults have struck, and that all nodes run and agree.
    pub async fn finish(&mut self) {
        assert!(self.all.hits() > 0, "the shards do not use the network between them");
        assert!(self.networks.iter().any(|network| network.hits() > 0), "no node was cut off");
        self.all.converged().await;
        for node in self.all.nodes_mut() {
            assert!(!node.ended(), "a node has ended: {}", node.output());
        }
    }

    fn strike(&mut self, fault: Fault, shard: usize, node: usize) {
        let cluster = &mut self.all.shards[shard];
        match fault {
            Fault::Kill => cluster.nodes[node].kill(),
            Fault::KillShard => cluster.nodes.iter_mut().for_each(|node| node.kill()),
            Fault::Wipe => {
                cluster.nodes[node].kill();
                cluster.nodes[node].wipe();
            }
            Fault::Pause => {
                self.paused.push(cluster.nodes[node].pid());
                signal("STOP", cluster.nodes[node].pid());
            }
            Fault::Isolate => self.networks[shard].around(node, Way::Cut),
            Fault::Part => self.all.set_wires(Way::Cut),
            Fault::Mute => self.all.answers_of(shard as u32).set(Way::Cut),
            Fault::Lose => self.all.set_wires(Way::Lossy(50)),
        }
    }

    async fn heal(&mut self) {
        self.paused.drain(..).for_each(|pid| signal("CONT", pid));
        self.networks.iter().for_each(Network::heal);
        self.all.set_wires(Way::Open);
        self.all.start_all().await;
        // The next fault must find a wiped node among the voters again.
        for node in self.all.nodes() {
            eventually("a voter", PATIENCE, async || {
                let role = only(node).status().await?.role();
                ensure(matches!(role, Role::Leader | Role::Follower), format!("{role:?}"))
            })
            .await;
        }
    }
}

/// The seed of this run. `SHARDS_SEED` repeats its choices, but not their timing.
pub fn seed() -> u64 {
    let seed = std::env::var("SHARDS_SEED").map_or(rand::random::<u32>(), |s| s.parse().unwrap());
    println!("SHARDS_SEED={seed}");
    seed.into()
}
