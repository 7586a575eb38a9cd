//! An installation: a [`Cluster`] for each shard, and perhaps a bad network between the shards.

use std::{sync::Arc, time::Duration};

use larder_client::proto::v1 as pb;
use tokio::time::{MissedTickBehavior, interval};

use super::{
    Cluster, Failure, Node, Options, PATIENCE, Rpc, converges, eventually, only,
    proxy::{Proxy, Way, Wire},
    within,
};

/// The shards of one installation. Dropping it kills their processes.
#[derive(Debug)]
pub struct Installation {
    /// By number.
    pub shards: Vec<Cluster>,
    /// For each shard, the wires of the calls to it and of its answers. Empty without a network.
    wires: Vec<[Arc<Wire>; 2]>,
    proxies: Vec<Proxy>,
}

impl Installation {
    /// Creates shards with so many nodes each, without starting them. `args` are additional
    /// arguments of `larder serve`.
    pub fn prepare(sizes: &[usize], args: &[&str]) -> Self {
        let args: Vec<_> = args.iter().map(|arg| (*arg).to_owned()).collect();
        let shard = |&nodes| Cluster::prepare(&Options { nodes, args: args.clone() });
        Self::of(sizes.iter().map(shard).collect())
    }

    /// Gives the nodes of these clusters the settings of shards, for their next start.
    pub fn of(mut shards: Vec<Cluster>) -> Self {
        let mut list = Vec::new();
        for (number, shard) in shards.iter().enumerate() {
            list.extend(shard.nodes.iter().map(|node| format!("{number}={}", node.endpoint())));
        }
        for (number, shard) in shards.iter_mut().enumerate() {
            for node in &mut shard.nodes {
                node.args.extend(["--shard".to_owned(), number.to_string()]);
                node.args.extend(["--shards".to_owned(), list.join(",")]);
            }
        }
        Self { shards, wires: Vec::new(), proxies: Vec::new() }
    }

    /// Puts a network between the shards, which must not have started yet. The nodes list and
    /// advertise proxies. The clients of this harness go past these.
    pub fn with_network(mut self, seed: u64) -> Self {
        let mut list = Vec::new();
        for (number, shard) in self.shards.iter_mut().enumerate() {
            let wire = |back: u64| Wire::new(Way::Open, seed << 16 | (number as u64) << 1 | back);
            let [there, back] = [wire(0), wire(1)];
            for node in &mut shard.nodes {
                let proxy =
                    Proxy::start(&node.address, node.endpoint(), there.clone(), back.clone());
                node.args.extend(["--advertise-client".to_owned(), proxy.address.clone()]);
                list.push(format!("{number}={}", proxy.address));
                self.proxies.push(proxy);
            }
            self.wires.push([there, back]);
        }
        self.nodes_mut().for_each(|node| node.set_arg("--shards", list.join(",")));
        self
    }

    /// Starts shards with so many nodes each, and waits until all nodes are ready.
    pub async fn start(sizes: &[usize]) -> Self {
        Self::prepare(sizes, &[]).started().await
    }

    /// Like [`Self::start_all`], for a chain of calls.
    pub async fn started(mut self) -> Self {
        self.start_all().await;
        self
    }

    /// Starts every stopped node, and waits until all nodes are ready.
    pub async fn start_all(&mut self) {
        self.shards.iter_mut().for_each(Cluster::start_all);
        for shard in &self.shards {
            shard.wait_ready().await;
        }
    }

    /// The nodes of all shards.
    pub fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.shards.iter().flat_map(|shard| &shard.nodes)
    }

    /// The nodes of all shards.
    pub fn nodes_mut(&mut self) -> impl Iterator<Item = &mut Node> {
        self.shards.iter_mut().flat_map(|shard| &mut shard.nodes)
    }

    /// The first running node of a shard.
    pub fn node(&self, shard: u32) -> &Node {
        let nodes = &self.shards[shard as usize].nodes;
        nodes.iter().find(|node| node.runs()).expect("a node of the shard runs")
    }

    /// A client that knows only the first running node of a shard.
    pub fn at(&self, shard: u32) -> Rpc {
        only(self.node(shard))
    }

    /// A client that knows the nodes of all shards, and starts with the one at `first`.
    pub fn anywhere(&self, first: usize) -> Rpc {
        Rpc::new(self.nodes().map(Node::endpoint).collect(), first)
    }

    /// The wire that carries the calls of other shards to this one.
    pub fn calls_to(&self, shard: u32) -> &Wire {
        &self.wires[shard as usize][0]
    }

    /// The wire that carries the answers of this shard to the others.
    pub fn answers_of(&self, shard: u32) -> &Wire {
        &self.wires[shard as usize][1]
    }

    /// Leads new connections from other shards to this node to another `host:port`.
    pub fn redirect(&self, shard: usize, ordinal: usize, endpoint: String) {
        let earlier: usize = self.shards[..shard].iter().map(|one| one.nodes.len()).sum();
        self.proxies[earlier + ordinal].upstream.send_replace(endpoint);
    }

    /// Changes all wires between the shards.
    pub fn set_wires(&self, way: Way) {
        self.wires.iter().flatten().for_each(|wire| wire.set(way));
    }

    /// The number of pieces that the wires between the shards have held back, delayed or lost.
    pub fn hits(&self) -> u64 {
        self.wires.iter().flatten().map(|wire| wire.hits()).sum()
    }

    /// Creates a keyspace that evicts nothing, and waits until all running nodes know it.
    pub async fn create(&self, name: &str, shard: u32) {
        let policy = pb::Policy::NoEviction.into();
        let request = pb::CreateKeyspaceRequest { name: name.into(), shard, policy, cap_bytes: 0 };
        self.at(0).send(within(PATIENCE, request)).await.unwrap();
        self.settled(name, shard).await;
    }

    /// All shards, as a node of the shard `asked` lists them.
    pub async fn list(&self, asked: u32) -> Result<Vec<pb::Shard>, Failure> {
        Ok(self.at(asked).call(pb::ListShardsRequest {}).await?.shards)
    }

    /// Asks for a move, without waiting for its end.
    pub async fn begin_move(&self, name: &str, shard: u32) -> Result<(), Failure> {
        let request = pb::MoveKeyspaceRequest { name: name.into(), shard, cancel: false };
        self.at(0).call(request).await.map(drop)
    }

    /// Moves a keyspace, and waits until all running nodes know that it has arrived.
    pub async fn move_to(&self, name: &str, shard: u32) {
        self.begin_move(name, shard).await.unwrap();
        self.settled(name, shard).await;
    }

    /// Waits until all running nodes list the keyspace only on this shard, and without a move.
    pub async fn settled(&self, name: &str, shard: u32) {
        for client in self.nodes().filter(|node| node.runs()).map(only) {
            converges(&format!("keyspace {name} on shard {shard}"), PATIENCE, async || {
                let shards = client.call(pb::ListShardsRequest {}).await?.shards;
                match Self::places(&shards, name)[..] {
                    [(at, found)] if at == shard && found.moving.is_none() => Ok(()),
                    _ => Err(format!("{shards:?}")),
                }
            })
            .await;
        }
    }

    /// Asks to spread a keyspace, without waiting for the end.
    pub async fn begin_spread(&self, name: &str) -> Result<(), Failure> {
        let request =
            pb::SpreadKeyspaceRequest { name: name.into(), force: true, split_multi: None };
        self.at(0).call(request).await.map(drop)
    }

    /// Spreads a keyspace, and waits until its partitions are where the layout says.
    pub async fn spread(&self, name: &str) {
        self.begin_spread(name).await.unwrap();
        self.balanced(name).await;
    }

    /// Waits until all running nodes know that the partitions of a keyspace are where they should
    /// be: spread over the active shards, or gathered.
    pub async fn balanced(&self, name: &str) {
        let name = if name.is_empty() { "default" } else { name };
        // A list costs about as much as a move.
        let mut ticks = interval(Duration::from_millis(250));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        for client in self.nodes().filter(|node| node.runs()).map(only) {
            let mut least = (true, u32::MAX);
            // The patience is for each move, because a busy machine takes long for all of them.
            while least != (false, 0) {
                least = eventually(&format!("a move of {name}"), PATIENCE, async || {
                    ticks.tick().await;
                    let spread = client.call(pb::ListShardsRequest {}).await?.spread;
                    let found = spread.iter().find(|one| one.name == name);
                    let left = found.map(|one| (!one.done, one.moves_left));
                    let left = left.filter(|left| *left != (true, 0) && *left < least);
                    left.ok_or(format!("{spread:?}"))
                })
                .await;
            }
        }
    }

    /// The shards that list this keyspace, each with what it lists.
    pub fn places<'a>(shards: &'a [pb::Shard], name: &str) -> Vec<(u32, &'a pb::PlacedKeyspace)> {
        let all = shards.iter().flat_map(|s| s.keyspaces.iter().map(|found| (s.number, found)));
        all.filter(|(_, found)| found.name == name).collect()
    }

    /// Checks that the running nodes of each shard have equal states, and that none has panicked.
    pub async fn converged(&self) {
        for shard in &self.shards {
            shard.converged().await;
        }
        for node in self.nodes() {
            let log = String::from_utf8_lossy(&std::fs::read(&node.log).unwrap()).into_owned();
            let panic = log.lines().find(|line| line.contains("panicked at"));
            assert_eq!(panic, None, "in {}", node.log.display());
        }
    }
}
