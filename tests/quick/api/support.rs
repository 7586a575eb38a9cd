//! A fake cache and a fake cluster, for tests that inject errors, hold or count calls, or need
//! other members. All other tests use a real [`Node`](super::node::Node).
//!
//! The fake cache has no leader and no log. So its transactions take the route that production
//! takes only for a PUBLISH in MULTI.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt::{self, Write as _},
    ops::Deref,
    sync::{
        Arc, Mutex,
        atomic::{AtomicI64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use larder::{
    api::grpc,
    error::{Error, NodeRef, Rejection, Result},
    history::{Event, Kind, Page, Position},
    observe::Figures,
    service::{
        Administration, AnswerRedis, Cache, ClusterView, Consistency, Ctx, Deletions, Deliver,
        Member, Messaging, Published, RaftStatus, ReadCounts, ReadinessCheck, Recovered,
        ReplicaInfo, Role, Scratch, Status, stage,
    },
    state::{
        Answer, Applied, Command, FEATURE_LEVEL, Found, KeyspaceInfo, LogPosition, Machine,
        Operation, Outcome, Query, Stamp,
    },
    store::ClusterId,
    time::UnixMillis,
};
use tokio::sync::{Semaphore, oneshot, watch};
use tonic_types::StatusExt;

use super::{
    node::START_MS,
    ports::{Options, Ports},
};

pub const CLUSTER_ID: &str = "00112233445566778899aabbccddeeff";

/// The replicated state behind a lock, with switches for tests.
pub struct MachineCache {
    pub machine: Mutex<Machine>,
    /// The time stamped on commands. It advances only when a test says so.
    clock: AtomicI64,
    released: watch::Sender<u64>,
    deletions: Arc<Deletions>,
    /// Errors for the next calls, in order. `None` lets a call through.
    pub script: Mutex<VecDeque<Option<Error>>>,
    /// The calls received, in order: the beginning of what each asked.
    pub calls: Mutex<Vec<(String, Ctx)>>,
    /// Ids that the next keyspace lookups return, as a lagging node would.
    pub stale_keyspaces: Mutex<VecDeque<u32>>,
    /// Calls wait here for a permit. Once closed, all calls pass.
    pub gate: Semaphore,
    /// The next write returns its outcome only once the sender of this channel is dropped.
    held_reply: Mutex<Option<oneshot::Receiver<()>>>,
    /// The number of calls received.
    pub entered: watch::Sender<usize>,
}

impl MachineCache {
    /// An empty state that accepts writes.
    pub fn open() -> Arc<Self> {
        let cache = Self {
            machine: Mutex::new(Machine::new()),
            clock: AtomicI64::new(START_MS),
            released: watch::Sender::new(0),
            deletions: Arc::default(),
            script: Mutex::default(),
            calls: Mutex::default(),
            stale_keyspaces: Mutex::default(),
            gate: Semaphore::new(0),
            held_reply: Mutex::default(),
            entered: watch::Sender::new(0),
        };
        cache.gate.close();
        cache.apply(Command::new(Operation::Open));
        cache.apply(Command::new(Operation::RaiseLevel(FEATURE_LEVEL)));
        Arc::new(cache)
    }

    /// Like [`Self::open`], but calls wait for [`Self::gate`].
    pub fn gated() -> Arc<Self> {
        let cache = Arc::into_inner(Self::open()).unwrap();
        Arc::new(Self { gate: Semaphore::new(0), ..cache })
    }

    fn apply(&self, command: Command) -> Applied {
        let mut machine = self.machine.lock().unwrap();
        let mut watched = self.deletions.among(std::slice::from_ref(&command));
        watched.look(&machine);
        let mut applied = apply(&mut machine, self.clock.load(Ordering::SeqCst), vec![command]);
        watched.look(&machine);
        self.deletions.applied(watched, &applied);
        self.released.send_modify(|released| *released += machine.take_released());
        applied.remove(0)
    }

    /// Advances the replicated clock and removes expired keys.
    pub fn pass(&self, ms: i64) {
        let now = self.clock.fetch_add(ms, Ordering::SeqCst) + ms;
        apply(&mut self.machine.lock().unwrap(), now, Vec::new());
        self.released.send_modify(|_| {});
    }

    /// Applies a command without going through the API.
    pub fn behind_its_back(&self, command: Command) -> Outcome {
        self.apply(command).outcome
    }

    /// Sets the memory budget of the members.
    pub fn set_budget(&self, bytes: u64) {
        self.apply(Command::new(Operation::SetBudget(bytes)));
    }

    /// Another node with the same state.
    pub fn copy(&self) -> Arc<Self> {
        let copy = Arc::into_inner(Self::open()).unwrap();
        let machine = self.machine.lock().unwrap().clone();
        let clock = AtomicI64::new(self.clock.load(Ordering::SeqCst));
        Arc::new(Self { machine: Mutex::new(machine), clock, ..copy })
    }

    /// A hash that changes with every change of the state.
    pub fn state_hash(&self) -> u64 {
        self.machine.lock().unwrap().state_hash()
    }

    pub fn revision(&self) -> u64 {
        self.machine.lock().unwrap().revision()
    }

    pub fn script(&self, answers: impl IntoIterator<Item = Option<Error>>) {
        self.script.lock().unwrap().extend(answers);
    }

    /// Applies the next write, but holds its outcome back until the result is dropped.
    pub fn hold_next_reply(&self) -> oneshot::Sender<()> {
        let (hold, held) = oneshot::channel();
        *self.held_reply.lock().unwrap() = Some(held);
        hold
    }

    /// Lets the calls of a [gated](Self::gated) cache pass one by one.
    pub fn steps(&self) -> Steps<'_> {
        Steps { cache: self, entered: self.entered.subscribe(), taken: 0 }
    }

    async fn enter(&self, call: String, ctx: Ctx) -> Result<()> {
        self.calls.lock().unwrap().push((call, ctx));
        self.entered.send_modify(|entered| *entered += 1);
        if let Ok(permit) = self.gate.acquire().await {
            permit.forget();
        }
        self.script.lock().unwrap().pop_front().flatten().map_or(Ok(()), Err)
    }
}

/// See [`MachineCache::steps`].
pub struct Steps<'a> {
    cache: &'a MachineCache,
    entered: watch::Receiver<usize>,
    taken: usize,
}

impl Steps<'_> {
    /// The number of calls that have passed.
    pub fn taken(&self) -> usize {
        self.taken
    }

    /// Waits for the next call, and returns it while it waits.
    pub async fn next_call(&mut self) -> String {
        let taken = self.taken;
        self.entered.wait_for(|entered| *entered > taken).await.unwrap();
        self.cache.calls.lock().unwrap()[taken].0.clone()
    }

    /// Lets the next call pass.
    pub async fn next(&mut self) {
        self.next_call().await;
        self.taken += 1;
        self.cache.gate.add_permits(1);
    }
}

/// The first thousand bytes of a text, because values of megabytes take seconds to print.
fn beginning(text: fmt::Arguments<'_>) -> String {
    struct Short(String);
    impl fmt::Write for Short {
        fn write_str(&mut self, part: &str) -> fmt::Result {
            self.0.push_str(part);
            // An error ends the formatting.
            if self.0.len() < 1000 { Ok(()) } else { Err(fmt::Error) }
        }
    }
    let mut short = Short(String::new());
    let _ = short.write_fmt(text);
    short.0
}

fn apply(machine: &mut Machine, now: i64, commands: Vec<Command>) -> Vec<Applied> {
    let index = machine.last_applied().map_or(0, |last| last.index + 1);
    let stamp = Stamp { now: UnixMillis(now), access_hints: Vec::new() };
    machine.apply(LogPosition { term: 1, index }, &stamp, commands)
}

#[async_trait]
impl Cache for MachineCache {
    async fn write(&self, command: Command, ctx: Ctx) -> Result<Applied> {
        let call = beginning(format_args!("write {:?}", command.operation));
        self.enter(call, ctx).await?;
        let command = stage(self, command, ctx).await?;
        if command.depends_on_value_limit() || command.validate().is_err() {
            command.validate_write(self.machine.lock().unwrap().value_limit())?;
        }
        let (applied, held) = (self.apply(command), self.held_reply.lock().unwrap().take());
        if let Some(held) = held {
            let _ = held.await;
        }
        Ok(applied)
    }

    async fn read(&self, query: Query, consistency: Consistency, ctx: Ctx) -> Result<Answer> {
        let call = beginning(format_args!("read {consistency:?} {query:?}"));
        self.enter(call, ctx).await?;
        query.validate()?;
        let answer = self.machine.lock().unwrap().read(&query);
        if matches!(answer.found, Found::NoKeyspace) {
            return Err(Rejection::NoKeyspace.into());
        }
        Ok(answer)
    }

    async fn read_at_call(&self, query: Query, ctx: Ctx) -> Result<Answer> {
        let answer = self.machine.lock().unwrap().read(&query);
        let call = beginning(format_args!("read at call {query:?}"));
        self.enter(call, ctx).await?;
        Ok(answer)
    }

    async fn keyspace(&self, name: &str, _: Ctx) -> Result<u32> {
        if let Some(stale) = self.stale_keyspaces.lock().unwrap().pop_front() {
            return Ok(stale);
        }
        self.machine.lock().unwrap().resolve(name).ok_or_else(|| Rejection::NoKeyspace.into())
    }

    fn replica(&self) -> &dyn ReplicaInfo {
        self
    }
}

impl ReplicaInfo for MachineCache {
    fn are_untouched(&self, keyspace: u32, compares: &[larder::state::Compare]) -> bool {
        self.machine.lock().unwrap().are_untouched(keyspace, compares)
    }

    fn feature_level(&self) -> u32 {
        self.machine.lock().unwrap().feature_level()
    }

    fn value_limit(&self) -> larder::state::ValueLimit {
        self.machine.lock().unwrap().value_limit()
    }

    fn deletions(&self) -> Option<&Arc<Deletions>> {
        Some(&self.deletions)
    }

    fn changes(&self) -> Option<watch::Receiver<u64>> {
        Some(self.released.subscribe())
    }

    fn released(&self) -> Option<watch::Receiver<u64>> {
        Some(self.released.subscribe())
    }
}

/// A cluster whose answers the tests set.
pub struct FakeCluster {
    /// The status of every member. The role and the leader follow from `members`.
    pub status: Mutex<Status>,
    /// How often the API asked for the whole status.
    pub status_calls: AtomicUsize,
    pub members: Mutex<Vec<Member>>,
    pub cluster_id: Mutex<String>,
    /// Keyspace details that only the cluster view has.
    pub keyspaces: Mutex<Vec<KeyspaceInfo>>,
    /// Hits and misses counted by all members, this one included.
    pub reads: Mutex<ReadCounts>,
    /// Events that the API recorded.
    pub recorded: Mutex<Vec<Kind>>,
    /// Messages for the subscribers on other members.
    pub published: Mutex<Vec<Published>>,
    /// Delivers messages from other members, for each server.
    pub subscribers: Mutex<Vec<Deliver>>,
    /// The Redis ports of the members. A member without one has an earlier release.
    pub redis_ports: Mutex<BTreeMap<u64, AnswerRedis>>,
    /// The members' histories by name. A member without one does not answer.
    pub histories: Mutex<BTreeMap<String, Vec<Event>>>,
    /// The members' figures by name. A member without them does not answer.
    pub figures: Mutex<BTreeMap<String, Figures>>,
}

pub fn node(id: u64) -> NodeRef {
    NodeRef { id, name: (id - 1).to_string() }
}

impl FakeCluster {
    /// A cluster of voters with ids from 1.
    pub fn of(voters: u64, leader: u64) -> Arc<Self> {
        let status = Status {
            raft: RaftStatus {
                role: Role::None,
                term: 7,
                leader: None,
                last_log_index: 12,
                committed_index: 11,
                applied_index: 9,
                first_log_index: 3,
                snapshot_index: 2,
            },
            revision: 5,
            clock_ms: 1234,
            clock_ahead_ms: 0,
            keys: 4,
            bytes: 400,
            cap_bytes: 1000,
            over_cap_bytes: 7,
            state_hash: 99,
            differing_members: 0,
            checks: ["member", "caught-up", "leader", "disk", "running"]
                .map(|name| ReadinessCheck { name, failing: None })
                .into(),
            feature_level: 1,
            feature_level_offered: 1,
            memory_limit_bytes: 1 << 30,
            incarnation: "2f0c6c1e-6a0f-4c0e-9d0b-0d8f4c1f7f10".into(),
            boot_counter: 2,
            disk_bytes: 4096,
            disk_free_bytes: 8192,
            disk_headroom_bytes: 2048,
            disk_refusals: 3,
            disk_hung_ms: 0,
            staleness: None,
            data_age: None,
            replication_lag: Duration::ZERO,
            shard_cluster_id: String::new(),
        };
        let member = |id: u64| Member {
            node: node(id),
            voter: true,
            read_replica: false,
            leader: id == leader,
            peer_address: format!("n{id}:7401"),
            client_address: format!("n{id}:7400"),
            matched_index: (id == leader).then_some(11),
            last_ip: None,
        };
        Arc::new(Self {
            status: Mutex::new(status),
            status_calls: AtomicUsize::new(0),
            members: Mutex::new((1..=voters).map(member).collect()),
            cluster_id: Mutex::new(CLUSTER_ID.into()),
            keyspaces: Mutex::default(),
            reads: Mutex::default(),
            recorded: Mutex::default(),
            published: Mutex::default(),
            subscribers: Mutex::default(),
            redis_ports: Mutex::default(),
            histories: Mutex::default(),
            figures: Mutex::default(),
        })
    }

    /// Makes a readiness check fail with this reason, or pass with `None`.
    pub fn set_check(&self, name: &str, failing: Option<&str>) {
        let mut status = self.status.lock().unwrap();
        let check = status.checks.iter_mut().find(|check| check.name == name).unwrap();
        check.failing = failing.map(str::to_owned);
    }

    /// Lets a member lead from now on.
    pub fn lead(&self, id: u64) {
        for member in &mut *self.members.lock().unwrap() {
            member.leader = member.node.id == id;
        }
    }
}

/// What the member with this id tells about the cluster.
struct Seat(u64, Arc<FakeCluster>);

impl Deref for Seat {
    type Target = FakeCluster;

    fn deref(&self) -> &FakeCluster {
        &self.1
    }
}

#[async_trait]
impl ClusterView for Seat {
    fn node(&self) -> NodeRef {
        node(self.0)
    }

    fn cluster_id(&self) -> String {
        self.cluster_id.lock().unwrap().clone()
    }

    fn status(&self) -> Status {
        self.status_calls.fetch_add(1, Ordering::Relaxed);
        let mut status = self.status.lock().unwrap().clone();
        status.raft.leader = self.leader();
        let members = self.members.lock().unwrap();
        status.raft.role = match members.iter().find(|member| member.node.id == self.0) {
            None => Role::None,
            Some(Member { leader: true, .. }) => Role::Leader,
            Some(Member { voter: true, .. }) => Role::Follower,
            Some(_) => Role::Learner,
        };
        status
    }

    fn leader(&self) -> Option<NodeRef> {
        let members = self.members.lock().unwrap();
        members.iter().find(|member| member.leader).map(|member| member.node.clone())
    }

    fn checks(&self) -> Vec<ReadinessCheck> {
        self.status.lock().unwrap().checks.clone()
    }

    fn members(&self) -> Vec<Member> {
        self.members.lock().unwrap().clone()
    }

    fn keyspaces(&self) -> Vec<KeyspaceInfo> {
        self.keyspaces.lock().unwrap().clone()
    }

    async fn reads(&self, _: Ctx) -> ReadCounts {
        self.reads.lock().unwrap().clone()
    }

    fn record(&self, kind: Kind) {
        self.recorded.lock().unwrap().push(kind);
    }

    fn scratch(&self, _: u64) -> Option<Scratch> {
        let file = tempfile::tempfile().ok()?;
        Some(Scratch { file, is_in_the_way: Box::new(|| false) })
    }

    async fn events_of(&self, name: &str, from: Position) -> Result<Page> {
        let histories = self.histories.lock().unwrap();
        let Some(history) = histories.get(name) else {
            return Err(Error::Unavailable(format!("node {name} does not answer")));
        };
        let later = history.iter().filter(|event| event.sequence > from.after);
        // Small pages, so that a few events need several.
        let found: Vec<Event> = later.clone().take(2).cloned().collect();
        let next = found.last().map_or(from.after, |event| event.sequence);
        let events = found.into_iter().filter(|event| event.time_ms >= from.since.0).collect();
        Ok(Page { events, next, more: later.count() > 2 })
    }

    async fn figures_of(&self, member: &NodeRef, after_ms: u64) -> Result<Figures> {
        let known = self.figures.lock().unwrap().get(&member.name).cloned();
        let Some(mut figures) = known else {
            return Err(Error::Unavailable(format!("{member} does not answer")));
        };
        figures.samples.retain(|sample| sample.time_ms > after_ms);
        Ok(figures)
    }
}

#[async_trait]
impl Messaging for Seat {
    /// The fake cache has no log whose messages a node would deliver.
    fn relays(&self) -> bool {
        true
    }

    async fn relay(&self, messages: Vec<Published>, _: bool) {
        self.published.lock().unwrap().extend(messages.clone());
        let delivery =
            |deliver: &Deliver| deliver(larder::service::Delivered::Sent(messages.clone()));
        let deliveries: Vec<_> = self.subscribers.lock().unwrap().iter().map(delivery).collect();
        futures::future::join_all(deliveries).await;
    }

    fn on_published(&self, deliver: Deliver) {
        self.subscribers.lock().unwrap().push(deliver);
    }

    async fn ask_redis(
        &self,
        member: &NodeRef,
        words: Vec<Bytes>,
        _: Duration,
    ) -> Result<Vec<Bytes>> {
        let ports = self.redis_ports.lock().unwrap();
        let answer = ports.get(&member.id).and_then(|answer| answer(self.0, &words));
        answer.ok_or_else(|| Error::Unavailable(format!("{member} does not know this")))
    }

    fn on_redis(&self, answer: AnswerRedis) {
        self.redis_ports.lock().unwrap().insert(self.0, answer);
    }
}

#[async_trait]
impl Administration for Seat {
    /// Without a name, the next member leads.
    async fn transfer_leader(&self, name: &str) -> Result<NodeRef> {
        let members = self.members();
        let next = match name {
            "" => members.iter().chain(&members).skip_while(|member| !member.leader).nth(1),
            name => members.iter().find(|member| member.voter && member.node.name == name),
        };
        let Some(Member { node, .. }) = next else {
            return Err(Error::Invalid(format!("node {name} is no voter")));
        };
        self.lead(node.id);
        Ok(node.clone())
    }

    async fn finish_upgrade(&self, _: Ctx) -> Result<()> {
        let mut status = self.status.lock().unwrap();
        status.feature_level = status.feature_level_offered;
        Ok(())
    }

    /// All members but this one count as dead.
    async fn retire(&self, name: &str, _: Ctx) -> Result<()> {
        if name == self.node().name {
            return Err(Error::Invalid(format!("node {name} still answers; stop it first")));
        }
        let mut members = self.members.lock().unwrap();
        let Some(at) = members.iter().position(|member| member.node.name == name) else {
            return Err(Error::Invalid(format!("node {name} is no member")));
        };
        members.remove(at);
        Ok(())
    }

    async fn promote(&self, name: &str, _: Ctx) -> Result<()> {
        let mut members = self.members.lock().unwrap();
        match members.iter_mut().find(|member| member.node.name == name) {
            Some(member) => {
                member.voter = true;
                Ok(())
            }
            None => {
                Err(Error::Unavailable("no leader is known; wait for one and try again".into()))
            }
        }
    }

    /// Runs into the deadline if no member leads.
    async fn leave(&self, ctx: Ctx) -> Result<()> {
        if self.leader().is_none() {
            return Err(Error::Unavailable(format!("not done within {:?}", ctx.timeout)));
        }
        self.members.lock().unwrap().retain(|member| member.node.id != self.0);
        Ok(())
    }

    async fn recover(&self, cluster_id: &str) -> Result<Recovered> {
        let present = self.cluster_id();
        if cluster_id != present {
            return Err(Error::Invalid(format!("this node is a member of the cluster {present}")));
        }
        Ok(Recovered { cluster: ClusterId([0xab; 16]), revision: 3, keys: 2, last_log_index: 12 })
    }
}

/// The ports in front of the fakes.
pub struct Server {
    pub cache: Arc<MachineCache>,
    pub cluster: Arc<FakeCluster>,
    ports: Ports,
}

impl Server {
    pub async fn start() -> Self {
        Self::start_with(MachineCache::open(), grpc::Limits::default()).await
    }

    pub async fn start_with(cache: Arc<MachineCache>, limits: grpc::Limits) -> Self {
        Self::serve(1, cache, FakeCluster::of(3, 2), Options { limits, ..Options::default() }).await
    }

    /// Starts a node whose Redis clients read with this consistency.
    pub async fn start_reading(consistency: Consistency) -> Self {
        let (cache, cluster) = (MachineCache::open(), FakeCluster::of(3, 2));
        Self::serve(1, cache, cluster, Options { consistency, ..Options::default() }).await
    }

    /// Starts another node of the same cluster, with a separate state.
    pub async fn start_as(other: &Self, cache: Arc<MachineCache>) -> Self {
        Self::start_member(1, cache, Arc::clone(&other.cluster)).await
    }

    /// Starts the member with this id.
    pub async fn start_member(
        id: u64,
        cache: Arc<MachineCache>,
        cluster: Arc<FakeCluster>,
    ) -> Self {
        Self::serve(id, cache, cluster, Options::default()).await
    }

    async fn serve(
        id: u64,
        cache: Arc<MachineCache>,
        cluster: Arc<FakeCluster>,
        options: Options,
    ) -> Self {
        let seat = Arc::new(Seat(id, Arc::clone(&cluster)));
        let ports = Ports::serve(Arc::clone(&cache) as _, seat, options).await;
        Self { cache, cluster, ports }
    }

    /// Tells the ports to stop, without waiting.
    pub fn begin_stop(&mut self) {
        self.ports.begin_stop();
    }

    /// Stops the ports and waits until all tasks have ended.
    pub async fn stop(self) {
        self.ports.stop().await;
    }
}

impl Deref for Server {
    type Target = Ports;

    fn deref(&self) -> &Ports {
        &self.ports
    }
}

/// An error's code, reason and `applied` field, as a client sees them.
pub fn verdict(status: &tonic::Status) -> (tonic::Code, String, String) {
    let details = status.get_error_details();
    let info = details.error_info().unwrap_or_else(|| panic!("no ErrorInfo: {status:?}"));
    assert_eq!(info.domain, "larder");
    (status.code(), info.reason.clone(), info.metadata["applied"].clone())
}
