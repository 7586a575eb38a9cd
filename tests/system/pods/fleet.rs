//! The pods of one StatefulSet, as complete nodes in the test process.
//!
//! - Each start binds new addresses, as a pod gets a new IP, and registers them in a simulated DNS.
//!   A stopped pod has no name.
//! - A node that has to start over does so without the test, as `larder serve` does. If it ends for
//!   another reason, the next access to it fails the test.
//! - The scale file and the Kubernetes API report the same number of replicas, as with the chart.
//! - Fleets share nothing, so tests run in parallel.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    net::SocketAddr,
    path::PathBuf,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicI64, AtomicU32, AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::future::join_all;
use larder::{
    client::{Client, ClientError, Endpoint, Options as ClientOptions},
    config::{ByteSize, Machine, ServeConfig, Settings},
    error::{Error, Result},
    kubernetes::{Desired, Fake, Kubernetes, leaving},
    raft::{GROUP, Role},
    server::{Environment, Listeners, Server, StopReason},
    service::{Administration, Cache, ClusterView, Ctx, NodeView, Status},
    store::{Binding, IdentityFile, Log, LogOptions, Position},
    time::{Clock, SystemClock, UnixMillis},
};
use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    sync::{oneshot, watch},
    task::JoinHandle,
    time::{Instant, MissedTickBehavior},
};
use uuid::Uuid;

use super::dns::{Dns, PEER_TEMPLATE};
use crate::harness::wait;

/// How long any expected event may take. Most take a second, but the machine may be busy.
pub const SOON: Duration = Duration::from_secs(30);
pub const HEARTBEAT: Duration = Duration::from_millis(50);
pub const ELECTION_MAX: Duration = Duration::from_millis(600);
/// The kind of a log record that changes the membership.
const MEMBERSHIP: u8 = 2;

/// Polls a condition for at most [`SOON`].
pub async fn eventually<T>(
    what: &str,
    condition: impl AsyncFnMut() -> std::result::Result<T, String>,
) -> T {
    wait::eventually(what, SOON, condition).await
}

/// Like [`eventually`], for a guarantee: see [`wait::converges`].
pub async fn converges<T>(
    what: &str,
    condition: impl AsyncFnMut() -> std::result::Result<T, String>,
) -> T {
    wait::converges(what, SOON, condition).await
}

/// Checks that a condition holds for three seconds. That is long enough for unwanted changes to
/// happen: the rounds of bootstrap, of the reconciler and of the self check take at most a second.
pub async fn stays(what: &str, condition: impl Fn() -> std::result::Result<(), String>) {
    let mut looks = tokio::time::interval(HEARTBEAT);
    looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    for _ in 0..60 {
        looks.tick().await;
        if let Err(why) = condition() {
            panic!("changed unexpectedly: {what}: {why}");
        }
    }
}

/// The configuration of a fleet's nodes.
#[derive(Debug, Clone)]
pub struct Options {
    pub replicas: u32,
    pub seeds: &'static str,
    /// Overrides `seeds` for single nodes.
    pub seeds_of: BTreeMap<u32, &'static str>,
    pub retire_after_ms: u64,
    pub on_majority_lost: Option<&'static str>,
    /// The memory limits in bytes, of the nodes that have one.
    pub memory: BTreeMap<u32, u64>,
}

impl Options {
    pub fn replicas(replicas: u32) -> Self {
        let seeds = if replicas < 3 { "0" } else { "0,1,2" };
        let retire_after_ms = 60_000;
        Self {
            replicas,
            seeds,
            seeds_of: BTreeMap::new(),
            retire_after_ms,
            on_majority_lost: None,
            memory: BTreeMap::new(),
        }
    }
}

/// A running node.
#[derive(Clone)]
struct Current {
    view: Arc<NodeView>,
    cache: Arc<dyn Cache>,
    client: SocketAddr,
    http: SocketAddr,
}

struct Pod {
    current: watch::Receiver<Option<Current>>,
    /// Sends whether to transfer leadership before stopping.
    stop: oneshot::Sender<bool>,
    task: JoinHandle<Result<()>>,
}

/// The members as a node sees them: name, Raft id, and whether it votes.
pub type Membership = BTreeSet<(String, u64, bool)>;

/// The true time, which a test can advance for all nodes at once.
#[derive(Debug, Default)]
pub struct World {
    passed_ms: AtomicI64,
    /// The wall clocks of nodes that deviate from the true time.
    walls: Mutex<BTreeMap<u32, Wall>>,
}

/// A wall clock that runs from a reading at its own rate.
#[derive(Debug, Clone, Copy)]
struct Wall {
    /// The true time when it was set.
    at_ms: i64,
    /// Its reading at that time.
    reading_ms: i64,
    /// Its rate in percent. 100 is correct.
    percent: i64,
}

impl World {
    pub fn pass(&self, time: Duration) {
        self.passed_ms.fetch_add(time.as_millis() as i64, Ordering::Relaxed);
    }

    /// Makes the wall clock of a node wrong by this much.
    pub fn set_wall(&self, ordinal: u32, wrong_ms: i64) {
        let at_ms = self.now_ms();
        self.walls
            .lock()
            .unwrap()
            .insert(ordinal, Wall { at_ms, reading_ms: at_ms + wrong_ms, percent: 100 });
    }

    /// Makes the wall clock of a node run at this percentage of true time, from its current
    /// reading.
    pub fn set_rate(&self, ordinal: u32, percent: i64) {
        let (at_ms, reading_ms) = (self.now_ms(), self.wall_ms(ordinal));
        self.walls.lock().unwrap().insert(ordinal, Wall { at_ms, reading_ms, percent });
    }

    /// The current reading of a node's wall clock.
    fn wall_ms(&self, ordinal: u32) -> i64 {
        let now = self.now_ms();
        let wall = self.walls.lock().unwrap().get(&ordinal).copied();
        wall.map_or(now, |wall| wall.reading_ms + (now - wall.at_ms) * wall.percent / 100)
    }

    /// The true time.
    pub fn now_ms(&self) -> i64 {
        SystemClock::new().wall().0 + self.passed_ms.load(Ordering::Relaxed)
    }
}

/// The clocks of a pod.
#[derive(Debug)]
struct PodClock {
    ordinal: u32,
    world: Arc<World>,
    system: SystemClock,
}

impl Clock for PodClock {
    fn wall(&self) -> UnixMillis {
        UnixMillis(self.world.wall_ms(self.ordinal))
    }

    fn monotonic(&self) -> Duration {
        let passed = self.world.passed_ms.load(Ordering::Relaxed);
        self.system.monotonic() + Duration::from_millis(passed as u64)
    }
}

pub struct Fleet {
    pub world: Arc<World>,
    pub dns: Arc<Dns>,
    pub api: Arc<Fake>,
    options: Options,
    folder: TempDir,
    pods: BTreeMap<u32, Pod>,
    /// The number of starts so far. Each start uses new IP addresses.
    starts: AtomicU32,
}

impl Fleet {
    /// Creates a fleet without starting its nodes.
    pub fn new(options: Options) -> Self {
        let fleet = Self {
            world: Arc::default(),
            dns: Arc::default(),
            api: Arc::new(Fake::new(Desired::ABSENT)),
            folder: tempfile::tempdir().unwrap(),
            pods: BTreeMap::new(),
            starts: AtomicU32::new(0),
            options,
        };
        fleet.scale(fleet.options.replicas);
        fleet
    }

    /// Starts all replicas and waits until they are ready members of one cluster.
    pub async fn formed(options: Options) -> Self {
        let mut fleet = Self::new(options);
        let ordinals: Vec<u32> = (0..fleet.options.replicas).collect();
        for ordinal in &ordinals {
            fleet.start(*ordinal).await;
        }
        fleet.ready(&ordinals).await;
        fleet.settled(&ordinals).await;
        fleet
    }

    /// Changes the number of replicas, as `kubectl scale` does together with the chart.
    pub fn scale(&self, replicas: u32) {
        let text = format!("seeds = \"{}\"\nreplicas = {replicas}\n", self.options.seeds);
        // Replaced atomically, as the kubelet does, because nodes read it at any time.
        let path = self.scale_file();
        fs::write(path.with_extension("new"), text).unwrap();
        fs::rename(path.with_extension("new"), path).unwrap();
        self.api.set_desired(Desired::replicas(replicas));
    }

    /// Gives every node the same seeds from its next start.
    pub fn forget_seeds_of_nodes(&mut self) {
        self.options.seeds_of.clear();
    }

    /// Sets the memory limit of a node from its next start.
    pub fn set_memory(&mut self, ordinal: u32, bytes: u64) {
        self.options.memory.insert(ordinal, bytes);
    }

    fn scale_file(&self) -> PathBuf {
        self.folder.path().join("scale.toml")
    }

    fn data(&self, ordinal: u32) -> PathBuf {
        self.folder.path().join(format!("data-{ordinal}"))
    }

    fn config(&self, ordinal: u32) -> ServeConfig {
        // Every start uses new addresses.
        let start = self.starts.fetch_add(1, Ordering::Relaxed);
        let address =
            || Some(format!("127.{}.{}.{}:0", 64 + start / 250, 1 + start % 250, 1 + ordinal));
        let defaults = Settings::default();
        let settings = Settings {
            name: Some(ordinal.to_string()),
            peer_template: Some(PEER_TEMPLATE.into()),
            seeds: self.options.seeds_of.get(&ordinal).map(ToString::to_string),
            scale_file: Some(self.scale_file()),
            statefulset: Some("cache/larder".into()),
            data_dir: Some(self.data(ordinal)),
            ephemeral: self.options.on_majority_lost.is_some(),
            on_majority_lost: self
                .options
                .on_majority_lost
                .map_or(defaults.on_majority_lost, Into::into),
            client_addr: address(),
            peer_addr: address(),
            http_addr: address(),
            redis_addr: address(),
            heartbeat_ms: HEARTBEAT.as_millis() as u64,
            election_timeout_min_ms: 300,
            election_timeout_max_ms: ELECTION_MAX.as_millis() as u64,
            retire_after_ms: self.options.retire_after_ms,
            memory_limit: self.options.memory.get(&ordinal).copied().map(ByteSize),
            ..defaults
        };
        ServeConfig::new(settings, &Machine::default()).unwrap()
    }

    /// Starts a node, and returns once it answers.
    pub async fn start(&mut self, ordinal: u32) {
        let (seen, mut current) = watch::channel(None);
        let (stop, stopped) = oneshot::channel();
        let (dns, api, config) = (self.dns.clone(), self.api.clone(), self.config(ordinal));
        let clock =
            Arc::new(PodClock { ordinal, world: self.world.clone(), system: SystemClock::new() });
        let task = tokio::spawn(run(ordinal, config, dns, api, clock, seen, stopped));
        if current.wait_for(Option::is_some).await.is_err() {
            panic!("node {ordinal} does not start: {:?}", task.await);
        }
        self.pods.insert(ordinal, Pod { current, stop, task });
    }

    pub async fn start_all(&mut self, ordinals: &[u32]) {
        for ordinal in ordinals {
            self.start(*ordinal).await;
        }
    }

    /// Stops these nodes at the same time, as SIGTERM does, and waits for their end.
    pub async fn stop(&mut self, ordinals: &[u32]) {
        self.end(ordinals, true).await;
    }

    /// Stops these nodes without a leader transfer, as if their machines failed.
    pub async fn crash(&mut self, ordinals: &[u32]) {
        self.end(ordinals, false).await;
    }

    async fn end(&mut self, ordinals: &[u32], transfer_leader: bool) {
        let ending = ordinals.iter().map(|ordinal| {
            let Pod { stop, task, current } = self.pods.remove(ordinal).unwrap();
            self.dns.remove(*ordinal);
            drop(current);
            async move {
                stop.send(transfer_leader)
                    .unwrap_or_else(|_| panic!("node {ordinal} had ended unexpectedly"));
                task.await.unwrap().unwrap();
            }
        });
        join_all(ending.collect::<Vec<_>>()).await;
    }

    /// Deletes the volume of a stopped node.
    pub fn wipe(&self, ordinal: u32) {
        assert!(!self.pods.contains_key(&ordinal));
        fs::remove_dir_all(self.data(ordinal)).unwrap();
    }

    fn current(&self, ordinal: u32) -> Current {
        let pod = &self.pods[&ordinal];
        assert!(!pod.task.is_finished(), "node {ordinal} ended unexpectedly");
        pod.current.borrow().clone().unwrap()
    }

    pub fn running(&self) -> Vec<u32> {
        self.pods.keys().copied().collect()
    }

    pub fn view(&self, ordinal: u32) -> Arc<NodeView> {
        self.current(ordinal).view
    }

    /// The cache of a node, below its API.
    pub fn cache(&self, ordinal: u32) -> Arc<dyn Cache> {
        self.current(ordinal).cache
    }

    pub fn status(&self, ordinal: u32) -> Status {
        self.view(ordinal).status()
    }

    pub fn cluster_id(&self, ordinal: u32) -> String {
        self.view(ordinal).cluster_id()
    }

    pub fn incarnation(&self, ordinal: u32) -> Uuid {
        self.status(ordinal).incarnation.parse().unwrap()
    }

    pub fn members(&self, ordinal: u32) -> Membership {
        self.view(ordinal)
            .members()
            .into_iter()
            .map(|m| (m.node.name, m.node.id, m.voter))
            .collect()
    }

    /// The voters, as this node sees them.
    pub fn voters(&self, ordinal: u32) -> Vec<String> {
        self.members(ordinal)
            .into_iter()
            .filter(|(_, _, voter)| *voter)
            .map(|(ordinal, ..)| ordinal)
            .collect()
    }

    /// The reason why a node is not ready, in the format of `/readyz`. Empty if it is ready.
    pub fn unready(&self, ordinal: u32) -> String {
        let checks = self.status(ordinal).checks;
        let failing =
            checks.into_iter().filter_map(|c| Some(format!("[-]{}: {}\n", c.name, c.failing?)));
        failing.collect()
    }

    pub async fn ready(&self, ordinals: &[u32]) {
        for ordinal in ordinals {
            eventually(&format!("node {ordinal} to be ready"), async || {
                match self.unready(*ordinal) {
                    ready if ready.is_empty() => Ok(()),
                    why => Err(why),
                }
            })
            .await;
        }
    }

    /// Waits until each of these nodes reports a reason that contains `what`.
    pub async fn says(&self, ordinals: &[u32], what: &str) {
        for ordinal in ordinals {
            converges(&format!("node {ordinal} to say {what:?}"), async || {
                match self.unready(*ordinal) {
                    why if why.contains(what) => Ok(()),
                    why => Err(why),
                }
            })
            .await;
        }
    }

    /// Waits until exactly these nodes are members, all of them agree, and the right number of them
    /// votes.
    pub async fn settled(&self, ordinals: &[u32]) -> Membership {
        let wanted: Vec<String> = ordinals.iter().map(ToString::to_string).collect();
        let count =
            if ordinals.len().is_multiple_of(2) { ordinals.len() - 1 } else { ordinals.len() };
        converges(&format!("the members {wanted:?}"), async || {
            let seen: Vec<Membership> =
                ordinals.iter().map(|ordinal| self.members(*ordinal)).collect();
            let fits = |members: &Membership| {
                members.iter().map(|(ordinal, ..)| ordinal).eq(&wanted)
                    && members.iter().filter(|(_, _, voter)| *voter).count() == count
            };
            if seen.iter().all(|members| fits(members) && *members == seen[0]) {
                Ok(seen[0].clone())
            } else {
                Err(format!("{seen:?}"))
            }
        })
        .await
    }

    /// Waits until all running nodes agree on a leader, and returns it.
    pub async fn leader(&self) -> u32 {
        eventually("a leader", async || {
            let statuses: Vec<_> =
                self.running().into_iter().map(|ordinal| (ordinal, self.status(ordinal))).collect();
            let leader = statuses.iter().find(|(_, status)| status.raft.role == Role::Leader);
            let Some((leader, at)) = leader else { return Err("no node leads".into()) };
            let known = |s: &Status| {
                s.raft.term == at.raft.term
                    && s.raft.leader.as_ref().map(|l| &l.name) == Some(&leader.to_string())
            };
            if statuses.iter().all(|(_, status)| known(status)) {
                Ok(*leader)
            } else {
                Err(format!("{statuses:?}"))
            }
        })
        .await
    }

    /// A client of all running nodes, which may learn of others.
    pub fn client(&self) -> Client {
        self.client_of(&self.running())
    }

    /// A client that starts with only these nodes.
    pub fn client_of(&self, ordinals: &[u32]) -> Client {
        let endpoints: Vec<String> =
            ordinals.iter().map(|ordinal| self.current(*ordinal).client.to_string()).collect();
        let options = ClientOptions { timeout: SOON, ..ClientOptions::default() };
        Client::new(Endpoint::list(&endpoints.join(",")).unwrap(), options).unwrap()
    }

    pub async fn http(&self, ordinal: u32, path: &str) -> String {
        let address = self.current(ordinal).http;
        let mut stream = TcpStream::connect(address).await.unwrap();
        let request =
            format!("GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        answer
    }

    /// The number of peer calls that this node refused for a reason, or for any reason if it is
    /// `""`.
    pub async fn refused(&self, ordinal: u32, reason: &str) -> u64 {
        let metrics = self.http(ordinal, "/metrics").await;
        let counters = metrics
            .lines()
            .filter(|line| line.starts_with("larder_peer_refused_total") && line.contains(reason));
        counters.map(|line| line.rsplit_once(' ').unwrap().1.parse::<f64>().unwrap() as u64).sum()
    }

    /// Does the same as a pod's preStop hook, with the simulated API. Returns whether the node left
    /// the cluster.
    pub async fn prestop(&self, ordinal: u32) -> bool {
        let view = self.view(ordinal);
        if let Ok(desired) = self.api.desired().await
            && leaving(ordinal, &desired)
        {
            view.leave(Ctx::within(SOON)).await.unwrap();
            return true;
        }
        if view.status().raft.role == Role::Leader {
            // The node stops even if no other node can take over leadership.
            drop(view.transfer_leader("").await);
        }
        false
    }

    /// Runs the hooks of these pods at the same time. Returns the nodes that left the cluster.
    pub async fn prestop_all(&self, ordinals: &[u32]) -> Vec<u32> {
        let left = join_all(ordinals.iter().map(|ordinal| self.prestop(*ordinal))).await;
        ordinals.iter().zip(left).filter(|(_, left)| *left).map(|(ordinal, _)| *ordinal).collect()
    }

    /// The positions of all membership changes in the log of a stopped node. The log must be
    /// complete, without a snapshot.
    pub fn memberships(&self, ordinal: u32) -> Vec<Position> {
        assert!(!self.pods.contains_key(&ordinal));
        let (file, identity) =
            IdentityFile::open_or_format(&self.data(ordinal), &ordinal.to_string(), Uuid::new_v4())
                .unwrap();
        let options = LogOptions {
            group: GROUP,
            ..LogOptions::new(self.data(ordinal), identity.incarnation)
        };
        let (log, _) = Log::open(options).unwrap();
        assert_eq!(log.purged(), None);
        let end = log.last().unwrap().index + 1;
        let (mut next, mut found) = (0, Vec::new());
        while next < end {
            let records = log.read(next, end, 1 << 20).unwrap();
            next = records.last().unwrap().index + 1;
            found.extend(records.iter().filter(|r| r.kind == MEMBERSHIP).map(|r| r.position()));
        }
        log.close().unwrap();
        drop(file);
        found
    }

    /// The binding of a stopped node's directory.
    pub fn binding(&self, ordinal: u32) -> Binding {
        assert!(!self.pods.contains_key(&ordinal));
        let opened =
            IdentityFile::open_or_format(&self.data(ordinal), &ordinal.to_string(), Uuid::new_v4());
        opened.unwrap().1.binding
    }
}

/// Runs one pod until it is stopped, as `larder serve` does.
async fn run(
    ordinal: u32,
    mut config: ServeConfig,
    dns: Arc<Dns>,
    api: Arc<Fake>,
    clock: Arc<PodClock>,
    seen: watch::Sender<Option<Current>>,
    mut stop: oneshot::Receiver<bool>,
) -> Result<()> {
    loop {
        let listeners = Listeners::bind(&config).await?;
        let address = |listener: &tokio::net::TcpListener| {
            listener.local_addr().map_err(|e| Error::Unavailable(e.to_string()))
        };
        let (client, http) = (address(&listeners.client)?, address(&listeners.http)?);
        dns.set(ordinal, address(&listeners.peer)?);
        config.settings.advertise_client = Some(client.to_string());
        let environment = Environment {
            clock: clock.clone(),
            resolver: dns.seen_by(ordinal),
            kubernetes: Some(api.clone()),
        };
        let server = Server::start(config.clone(), listeners, environment).await?;
        seen.send_replace(Some(Current {
            view: server.view().clone(),
            cache: server.cache(),
            client,
            http,
        }));
        let transfer_leader = tokio::select! {
            transfer_leader = &mut stop => Some(transfer_leader.unwrap_or(false)),
            ended = server.ended() => match ended {
                StopReason::Failed(error) => return Err(error),
                StopReason::Restart { .. } => None,
            },
        };
        server.shutdown(transfer_leader.unwrap_or(false)).await?;
        if transfer_leader.is_some() {
            return Ok(());
        }
        config.settings.ephemeral = false;
    }
}

/// A client that writes one key after another, and remembers which writes were acknowledged.
pub struct Writer {
    stop: Arc<AtomicBool>,
    acknowledged: Arc<Mutex<Vec<u32>>>,
    slowest_ms: Arc<AtomicU64>,
    task: JoinHandle<()>,
}

impl Writer {
    pub fn start(client: Client) -> Self {
        let (stop, acknowledged) =
            (Arc::new(AtomicBool::new(false)), Arc::new(Mutex::new(Vec::new())));
        let slowest_ms = Arc::new(AtomicU64::new(0));
        let (stopping, done, slowest) = (stop.clone(), acknowledged.clone(), slowest_ms.clone());
        let task = tokio::spawn(async move {
            for n in 0.. {
                if stopping.load(Ordering::Relaxed) {
                    break;
                }
                let begun = Instant::now();
                let written = client.set(key(n), n.to_string()).await;
                slowest.fetch_max(begun.elapsed().as_millis() as u64, Ordering::Relaxed);
                match written {
                    Ok(_) => done.lock().unwrap().push(n),
                    // The outcome does not matter, because the next write uses another key.
                    Err(ClientError::OutcomeUnknown(_)) => {}
                    Err(error) => panic!("write {n}: {error}"),
                }
            }
        });
        Self { stop, acknowledged, slowest_ms, task }
    }

    pub fn acknowledged(&self) -> usize {
        self.acknowledged.lock().unwrap().len()
    }

    /// Waits for `more` further acknowledged writes.
    pub async fn goes_on(&self, more: usize) {
        let goal = self.acknowledged() + more;
        eventually("more writes to be acknowledged", async || match self.acknowledged() {
            count if count >= goal => Ok(()),
            count => Err(format!("{count} of {goal}")),
        })
        .await;
    }

    /// The longest duration of a completed write.
    pub fn slowest(&self) -> Duration {
        Duration::from_millis(self.slowest_ms.load(Ordering::Relaxed))
    }

    /// Stops the writer, and checks that every acknowledged write can be read.
    pub async fn all_there(self, client: &Client) {
        self.stop.store(true, Ordering::Relaxed);
        self.task.await.unwrap();
        let acknowledged = self.acknowledged.lock().unwrap().clone();
        assert!(!acknowledged.is_empty());
        for n in acknowledged {
            let found = client.get(key(n)).await.unwrap().found;
            assert_eq!(
                found.map(|found| found.value),
                Some(n.to_string().into()),
                "acknowledged key {n}"
            );
        }
    }
}

fn key(n: u32) -> String {
    format!("key-{n}")
}

/// Writes these keys.
pub async fn write(client: &Client, keys: std::ops::Range<u32>) {
    for n in keys {
        client.set(key(n), n.to_string()).await.unwrap();
    }
}

/// Checks that all these keys can be read.
pub async fn assert_written(client: &Client, keys: std::ops::Range<u32>) {
    for n in keys {
        let found = client.get(key(n)).await.unwrap().found;
        assert_eq!(found.map(|found| found.value), Some(n.to_string().into()), "{n}");
    }
}
