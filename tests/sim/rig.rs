//! An installation with its networks and machines, and the judge of its liveness.

use std::{collections::BTreeSet, fs, ops::Range, time::Duration};

use futures::future::join_all;
use larder::{
    proto::v1::{self as pb, Role},
    state::DATABASES,
};
use rand::{random_range, random_ratio, seq::IteratorRandom};
use tokio::{
    task::JoinSet,
    time::{Instant, timeout},
};

use super::{
    burst, databases,
    judges::{FULL, Judge, PAGE},
    milestones,
    operations::retire_voter,
    plan::Plan,
    recovery::Recovery,
    report, roles,
};
use crate::{
    harness::{
        Installation, Node, PATIENCE, converges,
        machine::{Machine, Syncs},
        network::{Network, Way},
        only, signal, within,
    },
    shards::{promises::note_hung_disks, support::*},
};

/// The max memory of the keyspace that evicts.
pub const CAP_BYTES: Range<u64> = 1 << 20..2 << 20;
pub const READ_REPLICA: &str = "--read-replica";
/// What a leader with debug assertions logs if a member needs a second snapshot without a reason.
const EARLY_PURGE: &str = "the entries after a snapshot were purged during its transfer";
/// A ready node may still follow a leader that has gone, or wait for a connection to another shard.
const SERVING_TIME: Duration = Duration::from_secs(15);

pub struct Rig {
    pub all: Installation,
    /// The ordinals of each shard's voters. The first three are its seeds.
    pub voters: Vec<Vec<usize>>,
    pub active_shards: usize,
    pub networks: Vec<Network>,
    pub machines: Vec<Vec<Machine>>,
    /// The requests of operators and bursts in this round.
    pub requests: JoinSet<()>,
    /// By shard and ordinal.
    pub paused: BTreeSet<(usize, usize)>,
    /// The nodes that were told to stop in this round.
    pub terminated: BTreeSet<(usize, usize)>,
    /// The voters that were scaled away in this round, but could not leave.
    pub unretired: BTreeSet<(usize, usize)>,
    /// The nodes whose wall clocks were set in this round. Their clock records may be outdated.
    pub stepped: BTreeSet<(usize, usize)>,
    /// The shards that have lost the data of a voter in this round.
    degraded: BTreeSet<usize>,
    /// Whether the shards may have got a max memory in this round.
    pub is_limited: bool,
    /// The recovery with which this round has begun.
    pub recovery: Option<Recovery>,
    slow_returns: bool,
}

impl Rig {
    /// Starts all nodes, and creates the keyspaces of the clients.
    pub async fn start(plan: &Plan, seed: u64) -> Self {
        let sizes: Vec<_> = plan.shards.iter().map(|one| one.voters + one.replicas).collect();
        let mut all = Installation::prepare(&sizes, &[]).with_network(seed);
        let (mut networks, mut machines) = (Vec::new(), Vec::new());
        for cluster in &mut all.shards {
            let network = Network::between(cluster, seed);
            if plan.round_trip_ms > 0 {
                network.set_round_trip(Duration::from_millis(plan.round_trip_ms));
            }
            networks.push(network);
            machines.push(cluster.nodes.iter_mut().map(Machine::with_page_cache).collect());
            let scale_file = cluster.home().join("scale");
            for node in &mut cluster.nodes {
                node.args.extend(plan.args());
                node.args.push(format!("--scale-file={}", scale_file.display()));
                let drift = random_range(-plan.drift_ppm..=plan.drift_ppm);
                node.wrapper.push(format!("SIM_DRIFT_PPM={drift}"));
                node.wrapper.push(format!("SIM_MILESTONES={}", milestones::file(node).display()));
            }
        }
        if plan.roles {
            roles::enable(&mut all);
        }
        let mut rig = Self {
            all,
            voters: plan.shards.iter().map(|shard| (0..shard.voters).collect()).collect(),
            active_shards: sizes.len(),
            networks,
            machines,
            requests: JoinSet::new(),
            paused: BTreeSet::new(),
            terminated: BTreeSet::new(),
            unretired: BTreeSet::new(),
            stepped: BTreeSet::new(),
            degraded: BTreeSet::new(),
            is_limited: false,
            recovery: None,
            slow_returns: false,
        };
        rig.configure();
        rig.heal().await;
        for name in ["1", "2", FULL] {
            rig.all.create(name, random_range(0..sizes.len() as u32)).await;
        }
        // In this release, the first write creates those below 16.
        let first = if std::env::var_os("SIM_RELEASE").is_some() { 3 } else { DATABASES };
        for database in first..plan.databases {
            rig.all.create(&database.to_string(), 0).await;
        }
        rig.slow_returns = plan.slow_returns;
        rig.all.at(0).call(random_cap()).await.unwrap();
        rig.all.at(0).call(set("1", PAGE, "x".repeat(50_000))).await.unwrap();
        if plan.judges.contains(&Judge::Databases) {
            databases::prepare(&rig.all.at(0)).await;
        }
        if plan.roles {
            roles::write_protected_keys(&rig.all.at(0)).await;
        }
        rig
    }

    /// Derives the seeds and the read replicas from the voters.
    pub fn configure(&mut self) {
        for (cluster, voters) in self.all.shards.iter_mut().zip(&self.voters) {
            for node in &mut cluster.nodes {
                node.args.retain(|arg| arg != READ_REPLICA);
                node.args.extend((!voters.contains(&node.ordinal)).then(|| READ_REPLICA.into()));
            }
        }
        self.write_scale_files();
    }

    pub fn write_scale_files(&self) {
        for (cluster, voters) in self.all.shards.iter().zip(&self.voters) {
            let seeds: Vec<_> = voters.iter().take(3).map(usize::to_string).collect();
            let (seeds, count) = (seeds.join(","), self.active_shards);
            let text = format!("seeds = \"{seeds}\"\nactive_shards = {count}\n");
            fs::write(cluster.home().join("scale"), text).unwrap();
        }
    }

    /// Returns when the burst has had the time for its first writes.
    pub async fn start_burst(&mut self, keyspace: &str, writes: u64) {
        let client = self.all.anywhere(random_range(0..self.all.nodes().count()));
        self.requests.spawn(burst::count(client.clone(), keyspace.to_owned(), writes));
        // Only a move treats the change of a TTL differently from other writes.
        if self.all.shards.len() > 1 {
            self.requests.spawn(burst::extend(client, keyspace.to_owned(), writes));
        }
        endure(Duration::from_millis(random_range(0..40))).await;
    }

    /// Writes values of several pages. A disk that loses a smaller one mostly gets its page again
    /// with the next entry.
    pub fn start_large_writes(&mut self, shard: usize, node: usize) {
        for keyspace in ["", "1", "2"] {
            let client = only(&self.all.shards[shard].nodes[node]);
            let request = set(keyspace, "large", "x".repeat(random_range(4000..12_000)));
            self.requests.spawn(async move { drop(client.send(within(A_WHILE, request)).await) });
        }
    }

    /// A node of the shard, most often its leader.
    pub async fn victim(&self, shard: usize) -> usize {
        let any = random_range(0..self.all.shards[shard].nodes.len());
        self.leader(shard).await.filter(|_| random_ratio(1, 2)).unwrap_or(any)
    }

    /// The leader that a random node of the shard knows, if that node replies at once.
    pub async fn leader(&self, shard: usize) -> Option<usize> {
        let cluster = &self.all.shards[shard];
        let status = cluster.status(random_range(0..cluster.nodes.len()));
        timeout(Duration::from_millis(20), status).await.ok()?.ok()?.leader?.name.parse().ok()
    }

    /// Whether a quorum survives the loss of this node's data. If so, the loss is counted.
    pub fn allow_loss(&mut self, shard: usize, node: usize) -> bool {
        let voters = &self.voters[shard];
        self.recovery.as_ref().is_none_or(|recovery| recovery.shard != shard)
            && (!voters.contains(&node) || voters.len() > 1 && self.degraded.insert(shard))
    }

    /// Whether a majority of the shard's voters could tell their downtime after a reboot.
    pub fn has_reliable_clocks(&self, shard: usize) -> bool {
        let voters = &self.voters[shard];
        let stepped = voters.iter().filter(|&&node| self.stepped.contains(&(shard, node)));
        stepped.count() * 2 < voters.len()
    }

    /// Kills a node. Panics if it has ended without a reason.
    pub fn kill(&mut self, shard: usize, ordinal: usize) {
        let node = &mut self.all.shards[shard].nodes[ordinal];
        let may_end = self.terminated.remove(&(shard, ordinal))
            || self.machines[shard][ordinal].has_syncs(Syncs::Fail);
        if node.runs() && !may_end {
            node.kill();
        }
        node.strike();
        node.reap();
        self.paused.remove(&(shard, ordinal));
    }

    /// Ends all faults. Then every node must become ready, get its role back, and serve.
    pub async fn heal(&mut self) {
        self.networks.iter().for_each(Network::heal);
        self.all.set_wires(Way::Open);
        for (shard, node) in std::mem::take(&mut self.paused) {
            signal("CONT", self.all.shards[shard].nodes[node].pid());
        }
        for shard in 0..self.machines.len() {
            for node in 0..self.machines[shard].len() {
                if self.machines[shard][node].has_syncs(Syncs::Fail) {
                    self.kill(shard, node);
                }
                self.machines[shard][node].set_syncs(Syncs::Work);
            }
        }
        note_hung_disks(false);
        for (shard, node) in std::mem::take(&mut self.terminated) {
            self.all.shards[shard].nodes[node].exit(PATIENCE).await;
        }
        let slow = self.slow_down_a_return();
        self.all.shards.iter_mut().for_each(|cluster| cluster.start_all());
        if let Some((shard, node)) = slow {
            self.write_beside(shard, node, random_range(0..15)).await;
            self.networks[shard].heal();
        }
        if let Some(recovery) = self.recovery.take() {
            // The nodes that have just started meet both clusters.
            endure(Duration::from_millis(random_range(0..4000))).await;
            recovery.finish(self);
        }
        for (shard, node) in std::mem::take(&mut self.unretired) {
            retire_voter(self.all.shards[shard].client(self.voters[shard][0]), node).await;
        }
        self.await_roles().await;
        self.assert_all_serve().await;
        std::mem::take(&mut self.requests).join_all().await;
        if std::mem::take(&mut self.is_limited) {
            let client = self.all.at(0);
            converges("the removal of a max memory", PATIENCE, async || {
                Ok(client.call(pb::SetLimitsRequest::default()).await?)
            })
            .await;
        }
        self.degraded.clear();
        self.stepped.clear();
        self.assert_no_early_purge();
        milestones::assert_durable_votes(&self.all);
    }

    /// Every node must become ready, get its role, and know the number of voters.
    async fn await_roles(&mut self) {
        for (cluster, voters) in self.all.shards.iter_mut().zip(&self.voters) {
            for node in &mut cluster.nodes {
                let (client, mut ticks) = (only(node), pace(10));
                let what = format!("the recovery of {}", node.log.display());
                converges(&what, PATIENCE, async || {
                    ticks.tick().await;
                    assert!(!node.ended(), "{:?}", node.crash());
                    let status = client.status().await?;
                    ensure(status.ready, status.not_ready_because.join("; "))?;
                    let votes = matches!(status.role(), Role::Leader | Role::Follower);
                    ensure(votes == voters.contains(&node.ordinal), status.role().as_str_name())?;
                    let members = client.call(pb::MembersRequest::default()).await?.members;
                    let count = members.iter().filter(|member| member.voter).count();
                    ensure(count == voters.len(), format!("{members:?}"))
                })
                .await;
            }
        }
    }

    /// A node that is ready serves. All nodes must be ready.
    async fn assert_all_serve(&self) {
        let serves = async |node: &Node| {
            let (client, mut ticks) = (only(node), pace(10));
            let what = format!("a read at a node that is ready: {}", node.log.display());
            converges(&what, SERVING_TIME, async || {
                ticks.tick().await;
                Ok(client.send(within(2 * A_WHILE, get("", "any"))).await?)
            })
            .await
        };
        let begun = Instant::now();
        join_all(self.all.nodes().map(serves)).await;
        report(format!("all nodes serve after {:.1?}", begun.elapsed()));
    }

    /// Slows the links to a node that is down, if the plan says so. Returns it with its shard.
    fn slow_down_a_return(&mut self) -> Option<(usize, usize)> {
        (self.slow_returns && self.recovery.is_none()).then_some(())?;
        // In practice, the members behind slow links are read replicas.
        let shard = random_range(0..self.voters.len());
        let replica = (0..self.machines[shard].len()).find(|one| !self.voters[shard].contains(one));
        if let Some(node) = replica.filter(|_| random_ratio(1, 2)) {
            self.kill(shard, node);
        }
        let shards = &self.all.shards;
        let (shard, node) = (0..shards.len())
            .flat_map(|shard| (0..shards[shard].nodes.len()).map(move |node| (shard, node)))
            .filter(|&(shard, node)| !shards[shard].nodes[node].runs())
            .filter(|&(shard, node)| self.voters[shard] != [node])
            .choose(&mut rand::rng())?;
        report(format!("SlowReturn of node {node} of shard {shard}"));
        // Otherwise it rarely needs a snapshot.
        if random_ratio(1, 2) && self.allow_loss(shard, node) {
            report(format!("Wipe of node {node} of shard {shard}"));
            self.all.shards[shard].nodes[node].wipe();
        }
        self.networks[shard].set_incoming(node, Way::Slow);
        Some((shard, node))
    }

    /// Writes through another node for some seconds, so fast that snapshots follow each other.
    async fn write_beside(&self, shard: usize, node: usize, seconds: u32) {
        let cluster = &self.all.shards[shard];
        let client = only(&cluster.nodes[(node + 1) % cluster.nodes.len()]);
        let request = set(FULL, "large", "x".repeat(500_000));
        for _ in 0..seconds {
            drop(tokio::join!(client.send(within(A_WHILE, request.clone())), endure(A_WHILE)));
        }
    }

    /// No disk is short here, so a leader must keep the entries that follow a snapshot in transfer.
    fn assert_no_early_purge(&self) {
        for node in self.all.nodes() {
            let is_early = text(&fs::read(&node.log).unwrap()).contains(EARLY_PURGE);
            assert!(!is_early, "{EARLY_PURGE}: see {}", node.log.display());
        }
    }

    /// Every move must end, and leave its keyspace with one owner.
    pub async fn await_moves(&self) {
        let (client, mut ticks) = (self.all.at(0), pace(20));
        // With shrunk thresholds and delayed links, each of hundreds of partitions takes seconds.
        let mut fewest = u32::MAX;
        while fewest > 0 {
            fewest = converges("the end of all moves, or fewer left", 5 * PATIENCE, async || {
                ticks.tick().await;
                let listed = client.call(pb::ListShardsRequest {}).await?;
                let left = listed.spread.iter().map(|one| one.moves_left).sum();
                if (1..fewest).contains(&left) {
                    return Ok(left);
                }
                ensure(listed.spread.iter().all(|one| one.done), format!("{:?}", listed.spread))?;
                for name in ["default", "1", "2", FULL] {
                    let places = Installation::places(&listed.shards, name);
                    let is_spread = listed.spread.iter().any(|one| one.name == name);
                    let rests = places.iter().all(|(_, found)| found.moving.is_none());
                    let is_placed = rests && (is_spread || places.len() == 1);
                    ensure(is_placed, format!("{name}: {places:?}"))?;
                }
                Ok(0)
            })
            .await;
        }
    }
}

/// A max memory for the keyspace that evicts.
pub fn random_cap() -> pb::SetKeyspaceRequest {
    let (cap_bytes, policy) = (Some(random_range(CAP_BYTES)), pb::Policy::AllKeys.into());
    pb::SetKeyspaceRequest { name: FULL.into(), cap_bytes, policy, evict: true }
}
