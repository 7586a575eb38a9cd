//! Clients that use keyspaces through all nodes, and judge what they see.
//!
//! - The operations on each register are linearizable.
//! - Each increment in a session counts once, however often it is sent.
//! - A lock has one holder at a time, and its tokens rise.
//! - Each job of a queue is taken once, and the jobs of one producer keep their order.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use larder::proto::{
    Unary,
    v1::{self as pb, compare::Test},
};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::{task::JoinSet, time::Instant};
use tonic::Code;

use super::support::*;
use crate::harness::{
    Failure, Installation, PATIENCE, Rpc, eventually,
    history::{self, Action, MISSING, Op},
    wait::report_violation,
    within,
};

/// The timeout of one attempt. It is short, so that a client soon leaves a paused node.
const ATTEMPT: Duration = Duration::from_secs(2);
/// How long a client waits for a lock once the faults are over and all clients stop.
const LAST_WAIT: Duration = Duration::from_secs(15);
/// The registers of each keyspace.
const REGISTERS: u64 = 3;

/// What a client does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Registers,
    Counter,
    Lock,
    Producer,
    Consumer,
}

/// Two or more clients of each kind.
pub fn all_kinds() -> Vec<Kind> {
    use Kind::{Consumer, Counter, Lock, Producer, Registers};
    [Registers, Counter, Lock, Registers, Producer, Consumer].repeat(2)
}

/// What the clients have seen in one keyspace.
#[derive(Default)]
struct Seen {
    ops: Vec<Op>,
    sums: Vec<i64>,
    /// The token of the client that has the lock now.
    holder: Option<u64>,
    last_token: u64,
    pushed: BTreeSet<u64>,
    taken: Vec<u64>,
}

/// The state that all clients share.
#[derive(Default)]
struct Record {
    keyspaces: BTreeMap<String, Seen>,
    /// The completed steps of each client.
    steps: Vec<u64>,
    /// The attempts that failed. They are allowed while there are faults.
    failures: Vec<String>,
    /// The promises that were broken.
    wrong: Vec<String>,
}

impl Record {
    fn violations(&self) -> Vec<String> {
        let wrong = self.keyspaces.values().flat_map(|seen| history::check_unfinished(&seen.ops));
        self.wrong.iter().cloned().chain(wrong).take(10).collect()
    }
}

struct Shared {
    zero: Instant,
    stop: AtomicBool,
    record: Mutex<Record>,
}

impl Shared {
    fn record(&self) -> MutexGuard<'_, Record> {
        self.record.lock().unwrap()
    }
}

/// Reports what is already wrong if the test fails before [`Clients::finish`]. A timeout must not
/// hide a wrong history.
struct EarlyCheck(Arc<Shared>);

impl Drop for EarlyCheck {
    fn drop(&mut self) {
        if std::thread::panicking()
            && let Ok(record) = self.0.record.lock()
        {
            record.violations().into_iter().for_each(report_violation);
        }
    }
}

/// Running clients.
pub struct Clients {
    shared: Arc<Shared>,
    running: JoinSet<()>,
    /// A client for each keyspace, for the last reads.
    judges: Vec<Client>,
    nodes: usize,
    _early_check: EarlyCheck,
}

impl Clients {
    /// Starts a client of each of these kinds in each keyspace.
    pub async fn start(all: &Installation, names: &[&str], kinds: &[Kind], seed: u64) -> Self {
        let (stop, record) = (AtomicBool::new(false), Mutex::default());
        let shared = Arc::new(Shared { zero: Instant::now(), stop, record });
        let mut number = 0;
        let mut client = async |name: &str| {
            number += 1;
            Client {
                shared: shared.clone(),
                rpc: all.anywhere(number),
                rng: StdRng::seed_from_u64(seed << 16 | number as u64),
                keyspace: name.to_owned(),
                session: open_session(&all.at(0)).await,
                sequence: 0,
                last_value: (number as u64) << 32,
                last_jobs: BTreeMap::new(),
            }
        };
        let (mut running, mut judges) = (JoinSet::new(), Vec::new());
        for name in names {
            shared.record().keyspaces.insert((*name).to_owned(), Seen::default());
            for &kind in kinds {
                let client = client(name).await;
                shared.record().steps.push(0);
                running.spawn(client.work(kind, running.len()));
            }
            judges.push(client(name).await);
        }
        let early_check = EarlyCheck(Arc::clone(&shared));
        Self { shared, running, judges, nodes: all.nodes().count(), _early_check: early_check }
    }

    /// Waits until every client has completed more steps, or a promise is broken. A fault that
    /// meets no operation would prove nothing.
    pub async fn more(&self, when: &str) {
        let before = self.shared.record().steps.clone();
        eventually(&format!("steps of all clients {when}"), PATIENCE, async || {
            let record = self.shared.record();
            let all_go_on = record.steps.iter().zip(&before).all(|(now, then)| *now >= then + 2);
            let (steps, last) = (&record.steps, record.failures.last());
            let seen = format!("{steps:?} after {before:?}; last failure: {last:?}");
            ensure(all_go_on || !record.wrong.is_empty(), seen)
        })
        .await;
    }

    /// What is already wrong while the clients run.
    #[allow(dead_code, reason = "tests/sim uses it")]
    pub fn violations(&self) -> Vec<String> {
        self.shared.record().violations()
    }

    /// The attempts that have failed.
    pub fn failures(&self) -> Vec<String> {
        self.shared.record().failures.clone()
    }

    /// Stops the clients, reads what is left, and judges everything. Returns a summary, or what is
    /// wrong.
    pub async fn finish(mut self) -> Result<String, String> {
        self.shared.stop.store(true, Ordering::Relaxed);
        self.running.join_all().await;
        let mut wrong = std::mem::take(&mut self.shared.record().wrong);
        for judge in &mut self.judges {
            let found = judge.judge(self.nodes).await.unwrap_or_else(|failure| vec![failure]);
            wrong.extend(found.iter().take(10).map(|what| format!("{}: {what}", judge.keyspace)));
        }
        ensure(wrong.is_empty(), wrong.join("\n"))?;
        let record = self.shared.record();
        let sum = |count: fn(&Seen) -> usize| record.keyspaces.values().map(count).sum::<usize>();
        Ok(format!(
            "{} operations on registers, {} increments, {} jobs, {} failed attempts",
            sum(|seen| seen.ops.len()),
            sum(|seen| seen.sums.len()),
            sum(|seen| seen.taken.len()),
            record.failures.len()
        ))
    }
}

/// One client with its own session. It has one request under way at a time.
struct Client {
    shared: Arc<Shared>,
    rpc: Rpc,
    rng: StdRng,
    keyspace: String,
    session: u64,
    sequence: u64,
    /// The last value or job. Its upper half is the number of the client.
    last_value: u64,
    /// The last job that this client has taken of each producer.
    last_jobs: BTreeMap<u64, u64>,
}

impl Client {
    async fn work(mut self, kind: Kind, index: usize) {
        // The limit leaves processor time for the nodes.
        let mut ticks = pace(10);
        while !self.shared.stop.load(Ordering::Relaxed) {
            ticks.tick().await;
            if self.rng.random_ratio(1, 10) {
                self.rpc.rotate();
            }
            let step = match kind {
                Kind::Registers => self.use_register().await,
                Kind::Counter => self.count().await,
                Kind::Lock => self.hold_lock().await,
                Kind::Producer => self.push().await,
                Kind::Consumer => self.pop(2).await.map(|_| true),
            };
            let mut record = self.shared.record();
            match step {
                Ok(succeeded) => record.steps[index] += u64::from(succeeded),
                Err(what) => {
                    record.wrong.push(format!("{}: {kind:?}: {what}", self.keyspace));
                    self.shared.stop.store(true, Ordering::Relaxed);
                }
            }
        }
    }

    fn note<T>(&self, change: impl FnOnce(&mut Seen) -> T) -> T {
        change(self.shared.record().keyspaces.get_mut(&self.keyspace).unwrap())
    }

    fn next_value(&mut self) -> u64 {
        self.last_value += 1;
        self.last_value
    }

    /// The next write of the session. It acknowledges all earlier ones.
    fn next_write(&mut self) -> Option<pb::Session> {
        self.sequence += 1;
        let (session, sequence) = (self.session, self.sequence);
        Some(pb::Session { session, sequence, first_unacknowledged: sequence })
    }

    /// Makes one attempt. The inner error is one that a fault can cause, and the outer error is
    /// any other. After a failure, the client uses the next node.
    async fn attempt<M: Unary + 'static>(
        &mut self,
        message: M,
    ) -> Result<Result<M::Answer, Failure>, String> {
        use Code::{Cancelled, DeadlineExceeded, Unavailable, Unknown};
        let answer = self.rpc.send(within(ATTEMPT, message)).await;
        if let Err(failure) = &answer {
            let seen = format!("{} at node {}: {failure}", M::PATH, self.rpc.at());
            let of_transport = failure.code == Code::Internal && failure.reason.is_empty();
            let passes =
                matches!(failure.code, Unavailable | Unknown | DeadlineExceeded | Cancelled);
            ensure(passes || of_transport, &seen)?;
            self.shared.record().failures.push(seen);
            self.rpc.rotate();
        }
        Ok(answer)
    }

    /// Repeats a request until it has an answer.
    async fn insist<M: Unary + Clone + 'static>(
        &mut self,
        message: M,
    ) -> Result<M::Answer, String> {
        let (patience, mut ticks) = (Patience::new(PATIENCE), pace(20));
        loop {
            match self.attempt(message.clone()).await? {
                Ok(answer) => return Ok(answer),
                Err(last) => ensure(patience.lasts(), format!("no answer in time: {last}"))?,
            }
            ticks.tick().await;
        }
    }

    async fn use_register(&mut self) -> Result<bool, String> {
        let key = self.rng.random_range(0..REGISTERS);
        if self.rng.random_bool(0.5) {
            return self.read_register(key).await;
        }
        let (value, start) = (self.next_value(), self.shared.zero.elapsed());
        let outcome = self.attempt(set(&self.keyspace, key, value)).await?;
        let action = match &outcome {
            Ok(_) => Action::Write(value),
            Err(failure) if failure.surely_not_applied => return Ok(false),
            Err(_) => Action::WriteUnknown(value),
        };
        self.remember(key, action, start);
        Ok(outcome.is_ok())
    }

    async fn read_register(&mut self, key: u64) -> Result<bool, String> {
        let start = self.shared.zero.elapsed();
        let consistency = [pb::Consistency::Linearizable, pb::Consistency::Lease][key as usize % 2];
        let read = Some(pb::ReadOptions { consistency: consistency.into(), ..Default::default() });
        let request = pb::GetRequest { read, ..get(&self.keyspace, key) };
        let Ok(found) = self.attempt(request).await? else { return Ok(false) };
        self.remember(key, Action::Read(number(&found)), start);
        Ok(true)
    }

    fn remember(&self, key: u64, action: Action, start: Duration) {
        let op = Op { key, action, start, end: self.shared.zero.elapsed() };
        self.note(|seen| seen.ops.push(op));
    }

    /// Increments the counter. Then acts as if the answer was lost, and repeats the write.
    async fn count(&mut self) -> Result<bool, String> {
        let session = self.next_write();
        let request = increment(&self.keyspace, "counter", session);
        let sum = self.insist(request.clone()).await?.value;
        self.note(|seen| seen.sums.push(sum));
        self.rpc.rotate();
        let again = self.insist(request).await?.value;
        ensure(again == sum, format!("the retry got the sum {again}, not {sum}"))?;
        Ok(true)
    }

    /// Takes the lock, writes under it, and gives it back. The lock never expires in a test.
    async fn hold_lock(&mut self) -> Result<bool, String> {
        let (name, mut token) = (self.keyspace.clone(), 0);
        let mut end = Instant::now() + LAST_WAIT;
        loop {
            let request = lock(&name, "lock", 500);
            let request = pb::LockRequest { token, session: self.next_write(), ..request };
            let answer = self.insist(request).await?;
            token = answer.token;
            if answer.held {
                break;
            }
            // A client that has found a mistake does not give the lock back.
            if !self.shared.record().wrong.is_empty() {
                return Ok(false);
            }
            if !self.shared.stop.load(Ordering::Relaxed) {
                end = Instant::now() + LAST_WAIT;
            }
            ensure(Instant::now() < end, "the lock never becomes free")?;
        }
        self.note(|seen| seen.locked(token))?;
        let write = guarded(&name, "lock", Test::LockToken(token), "held");
        let write = pb::TxnRequest { session: self.next_write(), ..write };
        ensure(self.insist(write).await?.succeeded, format!("token {token} has lost its lock"))?;
        self.note(|seen| seen.holder = None);
        let request =
            pb::UnlockRequest { session: self.next_write(), ..unlock(&name, "lock", token) };
        self.insist(request).await?;
        Ok(true)
    }

    async fn push(&mut self) -> Result<bool, String> {
        let jobs = [self.next_value(), self.next_value()];
        let request = add(&self.keyspace, "queue", pb::ElementsType::List, jobs);
        let request = pb::EditRequest { session: self.next_write(), ..request };
        self.insist(request).await?;
        self.note(|seen| seen.pushed.extend(jobs));
        Ok(true)
    }

    /// Takes jobs, and returns how many it got.
    async fn pop(&mut self, most: u64) -> Result<usize, String> {
        let request = take(&self.keyspace, "queue", most);
        let request = pb::TakeRequest { session: self.next_write(), ..request };
        let jobs = self.insist(request).await?.elements;
        for job in &jobs {
            let job: u64 = text(&job.value).parse().unwrap();
            self.note(|seen| seen.taken.push(job));
            let last = self.last_jobs.insert(job >> 32, job);
            ensure(last < Some(job), format!("job {job} comes after {last:?}"))?;
        }
        Ok(jobs.len())
    }

    /// Reads the final state through every node, and returns what is wrong in the keyspace.
    async fn judge(&mut self, nodes: usize) -> Result<Vec<String>, String> {
        while self.pop(1000).await? > 0 {}
        let mut counters = BTreeSet::new();
        for _ in 0..nodes {
            for key in 0..REGISTERS {
                let start = self.shared.zero.elapsed();
                let found = self.insist(get(&self.keyspace, key)).await?;
                self.remember(key, Action::Read(number(&found)), start);
            }
            counters.insert(number(&self.insist(get(&self.keyspace, "counter")).await?));
            self.rpc.rotate();
        }
        Ok(self.note(|seen| seen.violations(&counters)))
    }
}

/// The number in a key. A missing key has [`MISSING`], which is 0.
fn number(found: &pb::GetResponse) -> u64 {
    if found.found { text(&found.value).parse().unwrap() } else { MISSING }
}

impl Seen {
    /// Notes that a client has got the lock.
    fn locked(&mut self, token: u64) -> Result<(), String> {
        let (other, last) =
            (self.holder.replace(token), std::mem::replace(&mut self.last_token, token));
        ensure(other.is_none(), format!("two holders: tokens {token} and {other:?}"))?;
        ensure(token > last, format!("token {token} comes after {last}"))
    }

    /// `counters` has the final values of the counter that the nodes have returned.
    fn violations(&self, counters: &BTreeSet<u64>) -> Vec<String> {
        let mut wrong = history::check(&self.ops);
        let mut sums = self.sums.clone();
        sums.sort_unstable();
        if let Some((expected, sum)) = (1..).zip(&sums).find(|(expected, sum)| expected != *sum) {
            wrong.push(format!("increment {expected} got the sum {sum}"));
        }
        if counters.iter().any(|counter| *counter != sums.len() as u64) {
            wrong.push(format!("the counter is {counters:?} after {} increments", sums.len()));
        }
        let mut left = self.pushed.clone();
        for job in self.taken.iter().filter(|job| !left.remove(job)) {
            wrong.push(format!("job {job} was taken twice, or never pushed"));
        }
        wrong.extend(left.iter().map(|job| format!("job {job} is lost")));
        wrong
    }
}

#[test]
fn lost_and_repeated_writes_are_violations() {
    let judge = |sums: &[i64], counter, taken: &[u64]| {
        let (sums, pushed, taken) = (sums.to_vec(), BTreeSet::from([1, 2]), taken.to_vec());
        Seen { sums, pushed, taken, ..Seen::default() }.violations(&BTreeSet::from([counter]))
    };
    assert_eq!(judge(&[2, 1], 2, &[2, 1]), [""; 0]);
    assert_eq!(judge(&[1, 1], 2, &[1, 2]), ["increment 2 got the sum 1"]);
    assert_eq!(judge(&[1, 2], 3, &[1, 2]), ["the counter is {3} after 2 increments"]);
    assert_eq!(judge(&[], 0, &[1]), ["job 2 is lost"]);
    assert_eq!(judge(&[], 0, &[1, 2, 1]), ["job 1 was taken twice, or never pushed"]);
}

#[test]
fn a_second_holder_and_a_falling_token_are_violations() {
    let mut seen = Seen::default();
    assert_eq!(seen.locked(5), Ok(()));
    assert!(seen.locked(6).unwrap_err().starts_with("two holders"));
    seen.holder = None;
    assert_eq!(seen.locked(4).unwrap_err(), "token 4 comes after 6");
}
