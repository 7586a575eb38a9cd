//! The judges of safety, beside the clients of `tests/system/shards`. Each step uses a random node.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    time::Duration,
};

use bytes::Bytes;
use futures::future::select_all;
use larder::proto::{Unary, v1 as pb};
use rand::{RngExt, random, random_range, random_ratio};
use tokio::{
    sync::Notify,
    time::{Instant, timeout},
};

use super::{
    BALLAST, adoption, backups, copies, databases,
    eviction::{self, Bound},
    list_searches, locks, messages, pages, pending, pick, pipelines, places,
    plan::Plan,
    renewals, rewrites, roles,
    scripts::{Endpoint, Scripts},
    transactions,
    values::Values,
    watch::Watch,
    workers::Workers,
};
use crate::{
    harness::{Failure, Installation, PATIENCE, Rpc, converges, only, within},
    shards::{
        resp::{Redis, Reply},
        support::*,
    },
};

/// The keyspace that evicts.
pub const FULL: &str = "full";
/// A key in the keyspace "1" with a large value.
pub const PAGE: &str = "page";
pub const ATTEMPT: Duration = Duration::from_secs(2);
/// The size of a value in that keyspace.
const NOISE_BYTES: usize = 60_000;
const HURRIED_STEPS: u32 = 3;
/// How late a short TTL may end without faults: a tick, and commits with the slowest syncs.
const LATE: Duration = Duration::from_millis(400);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Judge {
    /// A term has one leader, and equal applied indexes have equal states.
    Replication,
    /// After a write, no node returns the earlier value.
    FreshReads,
    /// Two keys that are written together are never read apart, and a blocking pop skips no list.
    AtomicReads,
    /// A `local` read finds a key that all members have had for long.
    LocalReads,
    /// A watch gets each value of a counter once and in order, also after it resumes.
    Watch,
    /// A full keyspace takes writes, within its max memory. They also cause snapshots.
    Eviction,
    /// No key outlasts the drop of its keyspace, and no later write is dropped with it.
    Drop,
    /// A role has its permissions, and no others.
    Roles,
    /// Once one way of reading has missed a key that expires, no way finds it. Without faults, it
    /// expires on time.
    Expiry,
    /// Each database notifies its subscribers, and skips no event.
    Notifications,
    /// A search for places sees one state.
    Places,
    /// The searches of a list in a pipeline keep their order.
    ListSearches,
    /// The summary of a stream's pending entries agrees with their list.
    Pending,
    /// A published message comes at most once, and in its order.
    Messages,
    /// The operations of a gRPC pipeline keep their order.
    Pipelines,
    /// A backup has all earlier writes, and no half of a transaction.
    Backups,
    /// Scripts and plain commands on a hot key are linearizable.
    Scripts,
    /// A value of any size is stored unchanged, unless its write says otherwise.
    Values,
    /// A lock that expires passes to one waiter, and the old token is void.
    Locks,
    /// A lock or a fill lease lasts as long as its last renewal says, also through a move.
    Renewals,
    /// A worker gets its job whole and once, or the job goes back.
    Workers,
    /// `WATCH` aborts, all nodes know stored code, and a failed script writes nothing.
    Transactions,
    /// A keyspace that adopts a numbered database loses no write.
    Adoption,
    /// All pages of a scan show one revision.
    Pages,
    /// `SCAN` returns the keys that another client rewrites meanwhile.
    Rewrites,
    /// `COPY` and `MOVE` lose no element.
    Copies,
    /// The numbered databases evict each other's keys, and share one max memory.
    Databases,
}

impl Judge {
    /// Those of which a plan draws a subset. It adds the others one by one.
    pub const ALL: [Self; 7] = [
        Self::Replication,
        Self::FreshReads,
        Self::AtomicReads,
        Self::LocalReads,
        Self::Watch,
        Self::Eviction,
        Self::Drop,
    ];
}

/// `None` if a fault has kept the step from its verdict.
pub type Step = Option<Result<(), String>>;

pub struct Judges {
    /// Each with the number of its verdicts.
    chosen: Vec<(Judge, Cell<u64>)>,
    clients: Vec<Rpc>,
    redis_sockets: Vec<String>,
    shards: u32,
    databases: u32,
    /// The source of values that cannot be compressed, so that snapshots are as large as the data.
    noise: Bytes,
    alerted: Notify,
    /// The steps of [`Judge::FreshReads`] that need no pause.
    hurried_steps: Cell<u32>,
    /// The database whose notification is due.
    notifying: Cell<u32>,
    /// The incarnation of the leader, by shard and term.
    leaders: RefCell<BTreeMap<(u32, u64), String>>,
    /// By shard and applied index.
    hashes: RefCell<BTreeMap<(u32, u64), u64>>,
    scripts: Scripts,
    pub values: Values,
    watch: Watch,
    pub workers: Workers,
    keeps_owners: bool,
    bound: Bound,
    unused_database: Cell<u32>,
    last_backup: RefCell<Vec<u8>>,
    /// The end of the last round, until the next one begins.
    calm_since: Cell<Option<Instant>>,
    last_failure: RefCell<Option<Failure>>,
}

impl Judges {
    pub fn new(all: &Installation, plan: &Plan) -> Self {
        let mut noise = vec![0; 8 * NOISE_BYTES];
        rand::rng().fill(&mut noise[..]);
        Self {
            noise: noise.into(),
            chosen: plan.judges.iter().map(|judge| (*judge, Cell::new(0))).collect(),
            clients: all.nodes().map(only).collect(),
            redis_sockets: all.nodes().map(|node| node.socket(3)).collect(),
            shards: all.shards.len() as u32,
            databases: plan.databases,
            alerted: Notify::new(),
            hurried_steps: Cell::new(0),
            notifying: Cell::new(0),
            leaders: RefCell::default(),
            hashes: RefCell::default(),
            scripts: Scripts::default(),
            values: Values::new(plan.large_values.clone()),
            watch: Watch::new(plan.recoveries || plan.moves_keyspaces()),
            workers: Workers::new(all),
            keeps_owners: plan.keeps_owners(),
            bound: Bound::of(plan),
            unused_database: Cell::new(plan.databases),
            last_backup: RefCell::default(),
            calm_since: Cell::new(Some(Instant::now())),
            last_failure: RefCell::default(),
        }
    }

    /// Returns the first violation.
    pub async fn run(&self) -> String {
        let repeat = async |(judge, verdicts): &(Judge, Cell<u64>)| loop {
            self.pause(*judge).await;
            match self.step(*judge).await {
                Some(Ok(())) => verdicts.set(verdicts.get() + 1),
                Some(Err(wrong)) => return format!("{judge:?}: {wrong}"),
                None => {}
            }
        };
        select_all(self.chosen.iter().map(|one| Box::pin(repeat(one)))).await.0
    }

    /// Tells the judges that a round begins, or that all nodes have recovered from it.
    pub fn set_calm(&self, is_calm: bool) {
        self.calm_since.set(is_calm.then(Instant::now));
    }

    /// Tells the judges that a fault has just begun.
    pub fn alert(&self) {
        self.hurried_steps.set(HURRIED_STEPS);
        self.alerted.notify_waiters();
    }

    /// A lease outlasts a fault only briefly, so the reads hurry then. So do the scripts, while a
    /// leader that is cut off still appends entries.
    async fn pause(&self, judge: Judge) {
        let length = Duration::from_millis(random_range(0..500));
        if judge == Judge::Scripts {
            let _ = timeout(3 * length, self.alerted.notified()).await;
        } else if judge != Judge::FreshReads {
            endure(length).await;
        } else if let Some(left) = self.hurried_steps.get().checked_sub(1) {
            self.hurried_steps.set(left);
        } else {
            let _ = timeout(length, self.alerted.notified()).await;
        }
        back_off().await;
    }

    /// Waits for another verdict of each judge.
    pub async fn more(&self) {
        for ((judge, now), (_, before)) in self.chosen.iter().zip(self.chosen.clone()) {
            converges(&format!("a verdict of {judge:?}"), PATIENCE, async || {
                ensure(*now > before, format!("{:?}", self.last_failure.borrow()))
            })
            .await;
        }
    }

    /// Judges the final state. The faults and the moves must have ended.
    pub async fn finish(&self, all: &Installation) {
        let accept = |judge: Judge, verdict: Result<(), String>| {
            verdict.unwrap_or_else(|wrong| panic!("{judge:?}: at the end, {wrong}"));
        };
        accept(Judge::Scripts, self.scripts.judge_final_state(self.endpoint()).await);
        accept(Judge::Values, self.values.judge_final_state(self.client()).await);
        let backup = self.last_backup.take();
        // With several shards, a restore would begin to spread its keyspaces.
        if !backup.is_empty() && self.shards == 1 {
            accept(Judge::Backups, backups::judge_restore(all, &backup).await);
        }
    }

    async fn step(&self, judge: Judge) -> Step {
        let socket = || self.redis_socket();
        let three_clients = || [(); 3].map(|()| self.client());
        match judge {
            Judge::Replication => self.replication().await,
            Judge::FreshReads => self.fresh_reads().await,
            Judge::AtomicReads if random_ratio(1, 4) => timeout(ATTEMPT, self.pop()).await.ok()?,
            Judge::AtomicReads => timeout(ATTEMPT, self.atomic_reads()).await.ok()?,
            Judge::LocalReads => self.local_read().await,
            Judge::Watch => {
                timeout(2 * ATTEMPT, self.watch.judge(self.client(), self.client())).await.ok()?
            }
            Judge::Eviction => {
                let request =
                    pb::SetRequest { value: self.noise(), ..set(FULL, random::<u8>(), "") };
                self.send(request).await.ok()?;
                match random_ratio(1, 4) {
                    true => Some(eviction::judge(self.client(), self.bound).await),
                    false => Some(Ok(())),
                }
            }
            Judge::Drop => self.drop_and_create().await,
            Judge::Expiry => timeout(2 * ATTEMPT, self.expiry()).await.ok()?,
            Judge::Notifications => timeout(2 * ATTEMPT, self.notification()).await.ok()?,
            Judge::Places => timeout(2 * ATTEMPT, places::judge(socket(), socket())).await.ok()?,
            Judge::ListSearches => {
                timeout(2 * ATTEMPT, list_searches::judge(socket())).await.ok()?
            }
            Judge::Pending => {
                timeout(3 * ATTEMPT, pending::judge(socket(), socket())).await.ok()?
            }
            Judge::Messages if self.keeps_owners && random_ratio(2, 3) => {
                let step = messages::judge_order([(); 3].map(|()| socket()), self.shards == 1);
                timeout(2 * ATTEMPT, step).await.ok()?
            }
            Judge::Messages if self.shards == 1 && rand::random() => {
                timeout(2 * ATTEMPT, messages::judge_moves([(); 3].map(|()| socket())))
                    .await
                    .ok()?
            }
            Judge::Messages => timeout(ATTEMPT, messages::judge(socket(), socket())).await.ok()?,
            Judge::Pipelines => timeout(ATTEMPT, pipelines::judge(self.client())).await.ok()?,
            Judge::Backups => {
                let step = backups::judge(socket(), self.client(), &self.last_backup);
                timeout(4 * ATTEMPT, step).await.ok()?
            }
            Judge::Scripts => self.scripts.judge(&[(); 3].map(|()| self.endpoint())).await,
            Judge::Values => {
                let has_faults = self.calm_since.get().is_none();
                self.values.judge(self.endpoint(), self.client(), has_faults).await
            }
            Judge::Locks => timeout(locks::STEP, locks::judge(three_clients())).await.ok()?,
            Judge::Renewals => renewals::judge(three_clients()).await,
            Judge::Workers => self.workers.judge(socket(), socket()).await,
            Judge::Transactions => {
                timeout(2 * ATTEMPT, transactions::judge(socket(), socket())).await.ok()?
            }
            Judge::Adoption => adoption::judge(&self.unused_database, three_clients()).await,
            Judge::Pages => {
                let step = pages::judge(socket(), [self.client(), self.client()]);
                timeout(3 * ATTEMPT, step).await.ok()?
            }
            Judge::Rewrites => {
                timeout(5 * ATTEMPT, rewrites::judge(socket(), socket())).await.ok()?
            }
            Judge::Copies => timeout(5 * ATTEMPT, copies::judge(socket(), socket())).await.ok()?,
            Judge::Databases => databases::judge(self.client(), self.noise()).await,
            Judge::Roles => match random_range(0..4) {
                0 => roles::judge_protected_keys(self.client()).await,
                1 => roles::judge_grpc(self.client()).await,
                _ => timeout(ATTEMPT, roles::judge_redis(self.redis_socket())).await.ok()?,
            },
        }
    }

    fn noise(&self) -> Bytes {
        let start = random_range(0..self.noise.len() - NOISE_BYTES);
        self.noise.slice(start..start + NOISE_BYTES)
    }

    fn client(&self) -> &Rpc {
        &self.clients[random_range(0..self.clients.len())]
    }

    fn redis_socket(&self) -> &str {
        &self.redis_sockets[random_range(0..self.redis_sockets.len())]
    }

    fn endpoint(&self) -> Endpoint<'_> {
        let node = random_range(0..self.clients.len());
        (&self.redis_sockets[node], &self.clients[node])
    }

    async fn send<M: Unary + 'static>(&self, message: M) -> Result<M::Answer, Failure> {
        let reply = self.client().send(within(ATTEMPT, message)).await;
        reply.inspect_err(|failure| *self.last_failure.borrow_mut() = Some(failure.clone()))
    }

    /// The replies that come soon.
    async fn ask_all<M: Unary + Clone + 'static>(&self, message: M) -> Vec<M::Answer> {
        let replies = self.clients.iter().map(|one| one.send(within(ATTEMPT / 8, message.clone())));
        futures::future::join_all(replies).await.into_iter().flatten().collect()
    }

    async fn replication(&self) -> Step {
        let all = self.ask_all(pb::StatusRequest::default()).await;
        let (mut leaders, mut hashes) = (self.leaders.borrow_mut(), self.hashes.borrow_mut());
        all.first()?;
        Some(all.iter().filter(|status| status.ready).try_for_each(|status| {
            let &pb::StatusResponse { shard, term, applied_index, state_hash, .. } = status;
            if status.role() == pb::Role::Leader {
                let first = leaders.entry((shard, term)).or_insert(status.incarnation.clone());
                ensure(*first == status.incarnation, format!("two leaders in term {term}"))?;
            }
            let first = hashes.entry((shard, applied_index)).or_insert(state_hash);
            ensure(*first == state_hash, format!("two states at index {applied_index}"))
        }))
    }

    async fn fresh_reads(&self) -> Step {
        let write = within(ATTEMPT / 8, increment("1", "fresh", None));
        let written = self.client().send(write).await.ok()?.value;
        let level = pick(&[pb::Consistency::Linearizable, pb::Consistency::Lease]);
        let found = self.ask_all(at_level(level, get("1", "fresh"))).await;
        let least = found.iter().map(|one| text(&one.value).parse().unwrap_or(0)).min()?;
        Some(ensure(least >= written, format!("a {level:?} read got {least} after {written}")))
    }

    async fn atomic_reads(&self) -> Step {
        let mut writer = Redis::try_at(self.redis_socket(), "1").await?;
        let mut reader = Redis::try_at(self.redis_socket(), "1").await?;
        let write_meanwhile = async {
            for _ in 0..3 {
                writer.try_ask(&write_of_both_keys()).await;
            }
        };
        let between = pick(&["absent ", "{t}absent "]).repeat(random_range(0..100));
        let long = format!("MGET {{t}}a {} {between}{{t}}b", pick(&[PAGE, "absent"]));
        let read = pick(&[
            long.as_str(),
            "MGET {t}a counter fresh {t}b",
            "MULTI\nGET {t}a\nLRANGE {t}list 0 -1\nGET {t}b\nEXEC",
            "EVAL \"return {redis.call('GET', KEYS[1]), redis.call('GET', KEYS[2])}\" 2 {t}a {t}b",
        ]);
        let read_meanwhile = async {
            for _ in 0..6 {
                let Reply::List(values) = reader.try_all(read).await?.pop()? else { return None };
                if values.first() != values.last() {
                    return Some(Err(format!("{read} got {values:?}")));
                }
            }
            Some(Ok(()))
        };
        tokio::join!(write_meanwhile, read_meanwhile).1
    }

    /// A pop takes from the first list, although a node that lags may know only the second.
    async fn pop(&self) -> Step {
        let mut writer = Redis::try_at(self.redis_socket(), "1").await?;
        let mut reader = Redis::try_at(self.redis_socket(), "1").await?;
        let [first, second] = [(); 2].map(|()| format!("{{t}}list-{}", random::<u64>()));
        for push in [format!("RPUSH {second} 2"), format!("RPUSH {first} 1")] {
            (writer.try_ask(&push).await? == "1").then_some(())?;
        }
        let pop = format!("BLPOP {}{first} {second} 1", "{t}absent ".repeat(random_range(0..20)));
        let popped = reader.try_ask(&pop).await;
        writer.try_ask(&format!("DEL {first} {second}")).await;
        let popped = popped.filter(|popped| popped.starts_with('['))?;
        Some(ensure(popped == format!("[{first} 1]"), format!("{pop} got {popped}")))
    }

    async fn expiry(&self) -> Step {
        let mut redis = Redis::try_at(self.redis_socket(), "1").await?;
        let (key, ttl_ms) = (format!("expiring-{}", random::<u32>()), random_range(20..200_u64));
        let calm_since = self.calm_since.get();
        let written = redis.try_ask(&format!("SET {key} 1 PX {ttl_ms}")).await?;
        (written == "OK").then_some(())?;
        let due = Instant::now() + Duration::from_millis(ttl_ms) + LATE;
        endure(Duration::from_millis(ttl_ms - 20)).await;
        let reads = [
            format!("GET {key}"),
            format!("EXISTS {key}"),
            format!("MULTI\nGET {key}\nEXEC"),
            format!("EVAL \"return redis.call('GET', KEYS[1])\" 1 {key}"),
            format!("EVAL_RO \"return redis.call('GET', KEYS[1])\" 1 {key}"),
        ];
        let mut misses = Vec::new();
        while misses.len() < 3 {
            let read = &reads[random_range(0..reads.len())];
            let is_calm = calm_since.is_some() && calm_since == self.calm_since.get();
            let is_overdue = is_calm && Instant::now() > due;
            match redis.try_ask(read).await?.trim_matches(['[', ']']) {
                "nil" | "0" => misses.push(read),
                "1" if is_overdue => return Some(Err(format!("{read:?} finds an overdue key"))),
                "1" if misses.is_empty() => endure(Duration::from_millis(10)).await,
                "1" => return Some(Err(format!("{read:?} finds a key that {misses:?} missed"))),
                _ => return None,
            }
        }
        Some(Ok(()))
    }

    /// Faults may delay a notification. So the steps stay with a database until it has sent one,
    /// and [`Self::more`] fails if it never does. A later event must not come without it.
    async fn notification(&self) -> Step {
        let database = self.notifying.get().to_string();
        let mut subscriber = Redis::try_at(self.redis_socket(), "0").await?;
        let mut writer = Redis::try_at(self.redis_socket(), &database).await?;
        let key = format!("notified-{}", random::<u64>());
        let channel = format!("__keyspace@{database}__:{key}");
        let subscribed = subscriber.try_ask(&format!("SUBSCRIBE {channel}")).await?;
        subscribed.starts_with("[subscribe").then_some(())?;
        (writer.try_ask(&format!("SET {key} 1")).await? == "OK").then_some(())?;
        endure(Duration::from_millis(random_range(0..pick(&[1, 500])))).await;
        (writer.try_ask(&format!("DEL {key}")).await? == "1").then_some(())?;
        for event in ["set", "del"] {
            let message = subscriber.read().await?.to_string();
            let found = message.strip_prefix(&format!("[message {channel} "))?;
            if found != format!("{event}]") {
                return Some(Err(format!("a subscriber got {message} instead of `{event}`")));
            }
        }
        self.notifying.set(random_range(0..self.databases));
        Some(Ok(()))
    }

    async fn local_read(&self) -> Step {
        let key = format!("key-{:05}", random_range(0..BALLAST));
        let found = self.ask_all(at_level(pb::Consistency::Local, get("", &key))).await;
        let worst = found.iter().min_by_key(|one| one.found)?;
        Some(ensure(worst.found, format!("{key} is missing: {:?}", worst.header)))
    }

    /// Each step has its own name, because a request without a reply may still take effect.
    async fn drop_and_create(&self) -> Step {
        let name = format!("dropped-{}", random::<u32>());
        for _ in 0..2 {
            let (shard, policy) = (random_range(0..self.shards), pb::Policy::NoEviction.into());
            let create =
                pb::CreateKeyspaceRequest { name: name.clone(), shard, policy, cap_bytes: 0 };
            self.send(create).await.ok()?;
            for expected in 1..=2 {
                let sum = self.send(increment(&name, "key", None)).await.ok()?.value;
                if sum != expected {
                    return Some(Err(format!("increment {expected} in {name} got the sum {sum}")));
                }
            }
            self.send(pb::DropKeyspaceRequest { name: name.clone() }).await.ok()?;
        }
        Some(Ok(()))
    }
}

/// Sets `{t}a` and `{t}b` to the same new value. The script reads so many keys that it may come in
/// several log entries, and a shrunk threshold then puts each write into its own.
fn write_of_both_keys() -> String {
    let value = random::<u32>().to_string();
    if random() {
        return format!("MSET {{t}}a {value} {{t}}b {value}");
    }
    if random_ratio(1, 4) {
        // A shrunk threshold keeps the reply of INFO out of the leader's batch.
        return format!("MULTI\nSET {{t}}a {value}\nINFO server\nSET {{t}}b {value}\nEXEC");
    }
    let script = "redis.call('MGET', unpack(KEYS)) \
                  redis.call('SET', KEYS[1], ARGV[1]) redis.call('SET', KEYS[2], ARGV[1])";
    let keys = "8 {t}a {t}b {t}c {t}d {t}e {t}f {t}g {t}h";
    format!("EVAL \"{script}\" {keys} {}", value.repeat(random_range(1..100)))
}

pub fn at_level(level: pb::Consistency, request: pb::GetRequest) -> pb::GetRequest {
    let read = Some(pb::ReadOptions { consistency: level.into(), ..Default::default() });
    pb::GetRequest { read, ..request }
}
