//! Crowds of clients on a node with a memory limit. It must stay below that limit, with the queues
//! of its sockets. Prompt clients must keep their connections, and others must still be served.

mod clients;
mod ports;
mod redis;
mod setup;
mod small_messages;
mod waiters;

pub use setup::enable_tls;

use std::{collections::BTreeSet, fs, net::SocketAddrV4, sync::Arc, time::Duration};

use larder::{proto::v1::DESCRIPTORS, state::ValueLimit};
use prost::Message;
use prost_types::FileDescriptorSet;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::{sync::Barrier, task::JoinSet, time::interval};

pub use self::waiters::every_waiting_command_has_a_crowd;
use self::{
    clients::{Kind, Manner},
    ports::Ports,
    redis::{REFUSAL, Refused},
    setup::Setup,
};
use super::{
    full_memory::{assert_below, noise},
    harness::{Node, only},
};

/// The time between two samples of the memory, and their number once all clients are idle.
const SAMPLE: Duration = Duration::from_millis(100);
const IDLE_SAMPLES: usize = 10;
/// Slow crowds would take many minutes. They end so many samples after they have connected, which
/// is longer than the node waits for one message.
const SLOW_SAMPLES: usize = 150;

#[derive(Debug, Clone, Copy)]
pub struct Crowd {
    kind: Kind,
    manner: Manner,
    count: usize,
    setup: Setup,
}

impl Crowd {
    pub fn all() -> Vec<Self> {
        let mut all = Vec::new();
        for (kind, most) in Kind::ALL {
            for manner in [Manner::Prompt, Manner::Slow, Manner::Stalled] {
                for count in BTreeSet::from([1, most.min(16), most]) {
                    // Only the largest crowd is worth the time of all setups.
                    let setups = if count == most { &Setup::ALL[..] } else { &Setup::ALL[..2] };
                    all.extend(setups.iter().map(|&setup| Self { kind, manner, count, setup }));
                }
            }
        }
        all.retain(|crowd| !crowd.kind.is_idle() || crowd.manner == Manner::Prompt);
        all.retain(|crowd| {
            crowd.kind != Kind::RedisOpenTransaction || crowd.manner == Manner::Stalled
        });
        all.retain(|crowd| {
            use Kind::*;
            !matches!(crowd.kind, GrpcSet | GrpcSmallSets | GrpcLargeSets | GrpcLargestSet)
                || crowd.manner.reads()
        });
        // In a spread keyspace, the present keys of a watch must be in one hash slot.
        all.retain(|crowd| crowd.kind != Kind::Watch || !crowd.setup.is_spread);
        let (kind, manner) = (Kind::RedisPing, Manner::Prompt);
        all.push(Self { kind, manner, count: 10_000, setup: Setup::GIBIBYTE });
        all
    }

    pub fn name(self) -> String {
        let Self { kind, manner, count, setup } = self;
        format!("crowds::{kind:?}_{manner:?}_{count}_on_{setup}").to_lowercase()
    }

    /// Whether the long run has it. Its sample has each manner, both protocols, TLS and a spread
    /// keyspace.
    pub fn is_sampled(self) -> bool {
        use {Kind::*, Manner::*};
        matches!(
            (self.kind, self.manner, self.count, self.setup),
            (
                Subscriber | RedisSet | Pipeline | Watch | RedisLargestSwap,
                Prompt,
                17..,
                Setup::SMALLEST
            ) | (GrpcSet, Prompt, 17.., Setup::TLS)
                | (RedisMset, Slow, 17.., Setup::TLS)
                | (GrpcSmallGets, Stalled, 17.., Setup::SMALLEST)
                | (RedisMget, Stalled, 17.., Setup::SPREAD)
                | (RedisOpenTransaction, Stalled, 17.., Setup::EMPTY)
                | (RedisLargeSet, Stalled, 17.., Setup::SMALLEST_EMPTY)
        )
    }

    /// A slow client may lose its connection only if others need its memory.
    fn must_not_fail(self) -> bool {
        matches!((self.manner, self.count), (Manner::Prompt, _) | (Manner::Slow, 1))
    }

    /// Idle clients do not notice it. Those of gRPC may be sent GOAWAY, and then connect again.
    fn assert_none_closed(self, log: &str) {
        let harmless = |line: &&str| {
            line.contains(REFUSAL)
                || line.contains("has sent no request")
                || line.contains("it is idle, and the node needs the memory of its buffers")
                || matches!(self.kind, Kind::GrpcPing | Kind::GrpcLargeSets)
                    && line.contains("least active")
        };
        let mut closed = log.lines().filter(|line| line.contains("closing a connection"));
        assert_eq!(closed.find(|line| !harmless(line)), None);
    }

    pub async fn run(self) {
        let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
        setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).unwrap();
        let (mut nodes, is_slow) = (self.setup.start().await, self.manner == Manner::Slow);
        let all = &mut nodes.all;
        let ports = Arc::new(Ports::of(all.node(0), nodes.keys.as_ref(), is_slow));
        let (together, mut clients) = (Arc::new(Barrier::new(self.count)), JoinSet::new());
        let largest = noise(ValueLimit::of_memory(self.setup.limit()).bytes());
        for number in 0..self.count {
            let own = (number, largest.clone());
            clients.spawn(self.kind.run(self.manner, own, ports.clone(), together.clone()));
        }
        let (mut samples, mut most, mut idle, mut done) = (interval(SAMPLE), 0, 0, Vec::new());
        let mut slow = 0;
        while idle < IDLE_SAMPLES && slow < SLOW_SAMPLES && !all.shards[0].nodes[0].ended() {
            most = most.max(all.node(0).resident_bytes() + queued_bytes(all.node(0)));
            done.extend(std::iter::from_fn(|| clients.try_join_next()).map(Result::unwrap));
            idle += usize::from(clients.is_empty());
            slow += usize::from(is_slow && !ports.are_busy());
            samples.reset();
            samples.tick().await;
        }
        if !self.setup.is_full && self.manner == Manner::Stalled {
            // The data need what the clients have borrowed.
            self.setup.fill(all, true).await;
            most = most.max(all.node(0).resident_bytes() + queued_bytes(all.node(0)));
        }
        let errors = done.iter().filter_map(|one| one.as_ref().err());
        let (refused, failures): (Vec<_>, Vec<_>) = errors.partition(|one| one.is::<Refused>());
        println!(
            "{} MiB with sockets; {} clients failed, {} were refused",
            most >> 20,
            failures.len(),
            refused.len()
        );
        assert_below(self.setup.limit(), &self.name(), all.nodes_mut());
        assert!(most < self.setup.limit(), "the node had {most} bytes with its sockets");
        if self.must_not_fail() {
            self.assert_none_closed(&all.node(0).output());
            assert!(failures.is_empty(), "{:#}", failures[0]);
            assert!(refused.len() < self.count, "all clients were refused: {}", refused[0]);
            // This node has a place for each.
            assert!(self.setup != Setup::GIBIBYTE || refused.is_empty(), "{}", refused[0]);
        }
        only(all.node(0)).set("newcomer", "served").await.unwrap();
        only(all.node(0)).status().await.unwrap();
        all.node(0).ready().await.unwrap();
        all.nodes_mut().for_each(Node::kill);
    }
}

pub fn every_stream_has_a_crowd() {
    let files = FileDescriptorSet::decode(DESCRIPTORS).unwrap().file;
    let methods = files.iter().flat_map(|file| &file.service).flat_map(|service| &service.method);
    let streams = methods.filter(|method| method.server_streaming() || method.client_streaming());
    assert_eq!(
        BTreeSet::from_iter(streams.map(|method| method.name())),
        BTreeSet::from_iter(Kind::ALL.iter().filter_map(|(kind, _)| kind.stream())),
        "add a kind of client for each streaming method"
    );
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
