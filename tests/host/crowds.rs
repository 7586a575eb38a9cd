//! Crowds of clients on a full node. It must stay below its memory limit, with the queues of its
//! sockets, and prompt clients must keep their connections.

mod clients;

use std::{fs, net::SocketAddrV4, sync::Arc, time::Duration};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::{sync::Barrier, task::JoinSet, time::interval};

use self::clients::{Kind, LARGE_KEYS, Manner, SMALL_KEYS};
use super::{
    cgroup::LIMIT,
    full_memory::{PATIENCE, assert_below_limit, limit, noise, set, usable},
    harness::{Installation, Node, only},
};

/// The time between two samples of the memory, and their number once all clients are idle.
const SAMPLE: Duration = Duration::from_millis(100);
const IDLE_SAMPLES: usize = 10;

#[derive(Debug, Clone, Copy)]
pub struct Crowd {
    kind: Kind,
    manner: Manner,
    count: usize,
    /// With more than one, the keyspace is spread.
    shards: usize,
}

impl Crowd {
    pub fn all() -> Vec<Self> {
        let mut all = Vec::new();
        for (kind, most) in Kind::ALL {
            for manner in [Manner::Prompt, Manner::Stalled] {
                for count in [1, 16, most].into_iter().filter(|count| *count <= most) {
                    all.extend([1, 2].map(|shards| Self { kind, manner, count, shards }));
                }
            }
        }
        // In a spread keyspace, the present keys of a watch must be in one hash slot.
        all.retain(|crowd| crowd.kind != Kind::Watch || crowd.shards == 1);
        all
    }

    pub fn name(self) -> String {
        let Self { kind, manner, count, shards } = self;
        format!("crowds::{kind:?}_{manner:?}_{count}_on_{shards}").to_lowercase()
    }

    /// Whether CI runs it.
    pub fn is_sampled(self) -> bool {
        use {Kind::*, Manner::*};
        matches!(
            (self.kind, self.manner, self.count, self.shards),
            (
                RedisMset | Subscriber | GrpcPing | Pipeline | SharedPipelines | Watch,
                Prompt,
                17..,
                1
            ) | (SlotWatch, Prompt, 17.., 2)
                | (RedisBulkLoad, Prompt, 2.., 1)
                | (RedisHugeMget, Stalled, 1, 1)
                | (RedisMget, Stalled, 17.., _)
        )
    }

    pub async fn run(self) {
        let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
        setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).unwrap();
        let mut all = Installation::prepare(&vec![1; self.shards], &[]);
        let _groups = limit(all.nodes_mut());
        all.start_all().await;
        if self.shards > 1 {
            all.spread("default").await;
        }
        fill(&all).await;

        let (node, mut clients) = (all.node(0), JoinSet::new());
        let together = Arc::new(Barrier::new(self.count));
        for number in 0..self.count {
            let together = Arc::clone(&together);
            clients.spawn(self.kind.run(self.manner, number, only(node), node.socket(3), together));
        }
        let (mut samples, mut most, mut idle, mut done) = (interval(SAMPLE), 0, 0, Vec::new());
        while idle < IDLE_SAMPLES && !all.shards[0].nodes[0].ended() {
            most = most.max(all.node(0).resident_bytes() + queued_bytes(all.node(0)));
            done.extend(std::iter::from_fn(|| clients.try_join_next()).map(Result::unwrap));
            idle += usize::from(clients.is_empty());
            samples.reset();
            samples.tick().await;
        }
        let failures: Vec<_> = done.iter().filter_map(|one| one.as_ref().err()).collect();
        println!("{} MiB with sockets; {} clients failed", most >> 20, failures.len());
        assert_below_limit(&self.name(), all.nodes_mut());
        assert!(most < LIMIT, "the node had {most} bytes with its sockets");
        assert!(self.manner == Manner::Stalled || failures.is_empty(), "{:#}", failures[0]);
        only(all.node(0)).set("newcomer", "served").await.unwrap();
        all.nodes_mut().for_each(Node::kill);
    }
}

/// Writes values of 4 kB until each shard evicts. The keys that clients read come last.
async fn fill(all: &Installation) {
    let (client, small, large) = (all.at(0), noise(4000), noise(1_000_000));
    let count = (all.shards.len() * usable() as usize / small.len()).max(SMALL_KEYS);
    for part in Vec::from_iter((0..count).rev()).chunks(250) {
        let sets = part.iter().map(|n| set("", format!("small-{n:05}"), small.clone()));
        client.batch(sets.collect(), PATIENCE).await.unwrap();
    }
    for n in 0..LARGE_KEYS {
        client
            .batch(vec![set("", format!("{{{n}}}large"), large.clone())], PATIENCE)
            .await
            .unwrap();
    }
}

/// The bytes in the send and receive queues of the node's client ports: see proc_net(5).
fn queued_bytes(node: &Node) -> u64 {
    let ports = [0, 3].map(|kind| {
        let address: SocketAddrV4 = node.socket(kind).parse().unwrap();
        format!("{:08X}:{:04X}", u32::from_ne_bytes(address.ip().octets()), address.port())
    });
    let table = fs::read_to_string("/proc/net/tcp").unwrap();
    let queues = table.lines().filter_map(|line| {
        let mut fields = line.split_ascii_whitespace();
        fields.nth(1).filter(|local| ports.iter().any(|port| port == local))?;
        fields.nth(2)
    });
    queues.flat_map(|both| both.split(':')).map(|hex| u64::from_str_radix(hex, 16).unwrap()).sum()
}
