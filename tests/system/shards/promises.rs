//! Clients that judge what errors and TTLs promise, beside those of `clients`.
//!
//! - A write that fails with "not applied" never takes effect, also if it has several steps. Each
//!   has keys of its own, so the keys at the end show what it did.
//! - No key, hash field or lock expires more than 1 % early, stays far too long, or comes back.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use larder::proto::v1::{self as pb, batch_operation::Operation, compare::Test};
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use tokio::{
    task::JoinSet,
    time::{Instant, timeout},
};

use super::{resp::Redis, support::*};
use crate::harness::{Failure, Installation, Rpc, within};

/// The timeout of a request by gRPC. A node must give up first, or no error would be Larder's.
const ATTEMPT: Duration = Duration::from_secs(1);
/// The same for a Redis command, whose timeout the node chooses.
const COMMAND: Duration = Duration::from_secs(10);
/// A hash field's TTL counts from the estimate of a node, which may be behind the leader's clock.
const EARLY: Duration = Duration::from_millis(25);
/// Each move may add the time of a call between the shards, which faults prolong.
const LATE: Duration = Duration::from_secs(8);

/// Until when disks have hung, at the latest.
static HUNG_UNTIL: Mutex<Option<Instant>> = Mutex::new(None);

/// Expiry takes a commit, so keys may stay while disks hang. Reads continue then.
#[allow(dead_code, reason = "only tests/sim lets disks hang for long")]
pub fn note_hung_disks(hang: bool) {
    let mut until = HUNG_UNTIL.lock().unwrap();
    let now = Instant::now();
    *until = if hang { Some(now + 1000 * LATE) } else { until.map(|until| until.min(now)) };
}

/// How long after its request something with this TTL must still exist.
pub fn earliest_expiry(ttl: Duration) -> Duration {
    (ttl - ttl / 100).saturating_sub(EARLY)
}

/// What a reply says about its write.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Said {
    Applied,
    NotApplied,
    Unknown,
}

impl Said {
    pub fn of<T>(answer: &Result<T, Failure>) -> Self {
        match answer {
            Ok(_) => Self::Applied,
            Err(failure) if failure.surely_not_applied => Self::NotApplied,
            Err(_) => Self::Unknown,
        }
    }

    pub fn of_redis(reply: Option<&str>) -> Self {
        match reply {
            None => Self::Unknown,
            Some(reply) if reply.starts_with("-OUTCOMEUNKNOWN") => Self::Unknown,
            Some(reply) if reply.starts_with('-') || reply == "0" => Self::NotApplied,
            Some(_) => Self::Applied,
        }
    }
}

/// A write, and whether its key is in each of the two databases without it and with it.
#[derive(Debug)]
struct Written {
    what: &'static str,
    key: String,
    said: Said,
    before: [bool; 2],
    after: [bool; 2],
}

impl Written {
    fn allows(&self, found: [bool; 2]) -> bool {
        let Self { before, after, .. } = *self;
        match self.said {
            Said::Applied => found == after,
            Said::NotApplied => found == before,
            // A MOVE may stop between its steps, but never loses the key.
            Said::Unknown => {
                [before, after, [0, 1].map(|at| before[at] | after[at])].contains(&found)
            }
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Expiring {
    Key,
    Field,
    Lock,
}

/// What one client has seen.
#[derive(Default)]
struct Seen {
    writes: Vec<Written>,
    expired: usize,
    wrong: Vec<String>,
}

/// The running clients, of the keyspaces "1" and "2".
pub struct Promises {
    stop: Arc<AtomicBool>,
    running: JoinSet<Seen>,
}

impl Promises {
    pub fn start(all: &Installation, seed: u64) -> Self {
        let (stop, mut running) = (Arc::new(AtomicBool::new(false)), JoinSet::new());
        let expiring = [Expiring::Key, Expiring::Field, Expiring::Lock].map(Some);
        for (number, kind) in
            [expiring, expiring, [None; 3], [None; 3]].concat().into_iter().enumerate()
        {
            let mut client = Client {
                rpc: all.anywhere(number),
                sockets: all.nodes().map(|node| node.socket(3)).collect(),
                rng: StdRng::seed_from_u64(seed << 16 | 1 << 15 | number as u64),
                stop: Arc::clone(&stop),
                seen: Seen::default(),
            };
            running.spawn(async move {
                let mut ticks = pace(40);
                for step in 0.. {
                    ticks.tick().await;
                    let (key, at) = (format!("promise-{number}-{step}"), step % 2);
                    match kind {
                        _ if client.stop.load(Relaxed) => break,
                        Some(kind) => _ = client.await_expiry(kind, &key, at).await,
                        None => client.write(key, at).await,
                    }
                }
                client.seen
            });
        }
        Self { stop, running }
    }

    pub fn stop(&self) {
        self.stop.store(true, Relaxed);
    }

    /// Stops the clients, and judges what they have seen. Returns a summary, or what is wrong.
    pub async fn finish(self, all: &Installation) -> Result<String, String> {
        self.stop();
        let mut seen = self.running.join_all().await;
        let mut wrong: Vec<_> = seen.iter_mut().flat_map(|one| one.wrong.drain(..)).collect();
        let keys = async |name| {
            let entries = dump(&all.at(0), name).await.into_iter();
            entries.map(|entry| text(&entry.key)).collect::<std::collections::BTreeSet<_>>()
        };
        let (keys, mut counts) = ([keys("1").await, keys("2").await], BTreeMap::new());
        for written in seen.iter().flat_map(|one| &one.writes) {
            let found = [0, 1].map(|at| keys[at].contains(&written.key));
            wrong.extend((!written.allows(found)).then(|| format!("{written:?} left {found:?}")));
            *counts.entry((written.what, written.said)).or_insert(0) += 1;
        }
        let expired: usize = seen.iter().map(|one| one.expired).sum();
        ensure(wrong.is_empty(), wrong[..wrong.len().min(10)].join("\n"))?;
        ensure(expired > 0 && counts.len() > 1, "the clients have seen too little")?;
        Ok(format!("{expired} expirations, {counts:?}"))
    }
}

struct Client {
    rpc: Rpc,
    sockets: Vec<String>,
    rng: StdRng,
    stop: Arc<AtomicBool>,
    seen: Seen,
}

/// The keyspace with this index.
fn name(at: usize) -> &'static str {
    ["1", "2"][at]
}

impl Client {
    /// Sends commands through any node. Returns the last reply, if it comes.
    async fn redis(&mut self, at: usize, commands: &str) -> Option<String> {
        let socket = self.sockets.choose(&mut self.rng).unwrap();
        let mut redis = timeout(ATTEMPT, Redis::try_at(socket, name(at))).await.ok()??;
        timeout(COMMAND, redis.try_ask(commands)).await.ok()?
    }

    async fn send<M: larder::proto::Unary + 'static>(
        &mut self,
        message: M,
    ) -> Result<M::Answer, Failure> {
        self.rpc.rotate();
        self.rpc.send(within(ATTEMPT, message)).await
    }

    async fn write(&mut self, key: String, at: usize) {
        let (here, there, none) = ([at == 0, at == 1], [at == 1, at == 0], [false; 2]);
        let (other, request) = (name(1 - at), set(name(at), &key, "value"));
        let (what, said, before, after) = match self.rng.random_range(0..8) {
            0 => {
                let commands = format!("MULTI\nSET {key} a\nAPPEND {key} b\nEXEC");
                ("MULTI", Said::of_redis(self.redis(at, &commands).await.as_deref()), none, here)
            }
            1 => {
                let command = format!("EVAL \"return redis.call('incr', KEYS[1])\" 1 {key}");
                ("EVAL", Said::of_redis(self.redis(at, &command).await.as_deref()), none, here)
            }
            2 => ("Batch", self.batch(request).await, none, here),
            _ if self.send(request).await.is_err() => return,
            3 => {
                let (keyspace, prefix) = (name(at).into(), bytes(&key));
                let request = pb::DeletePrefixRequest { keyspace, prefix };
                ("DeletePrefix", Said::of(&self.send(request).await), here, none)
            }
            4 => {
                let reply = self.redis(at, &format!("COPY {key} {key} DB {other}")).await;
                ("COPY", Said::of_redis(reply.as_deref()), here, [true; 2])
            }
            _ => {
                let reply = self.redis(at, &format!("MOVE {key} {other}")).await;
                ("MOVE", Said::of_redis(reply.as_deref()), here, there)
            }
        };
        self.seen.writes.push(Written { what, key, said, before, after });
    }

    /// The write is followed by a read of the other keyspace, which may fail alone.
    async fn batch(&mut self, write: pb::SetRequest) -> Said {
        let read = get(if write.keyspace == "1" { "2" } else { "1" }, "any");
        let operations = [Operation::Set(write), Operation::Get(read)];
        let operations = operations.map(|one| pb::BatchOperation { operation: Some(one) }).into();
        let answer = self.send(pb::BatchRequest { operations, ..Default::default() }).await;
        let first = answer.as_ref().ok().and_then(|answer| answer.results[0].result.as_ref());
        match first {
            Some(pb::batch_result::Result::Error(error)) => match &*error.reason {
                "OUTCOME_UNKNOWN" | "STORAGE" => Said::Unknown,
                _ => Said::NotApplied,
            },
            _ => Said::of(&answer),
        }
    }

    /// Writes something with a TTL, and reads it until it is gone for sure.
    async fn await_expiry(&mut self, kind: Expiring, key: &str, at: usize) -> Option<()> {
        let (ttl_ms, sent) = (self.rng.random_range(300..3000), Instant::now());
        let mut token = 0;
        match kind {
            Expiring::Key => {
                let request = pb::SetRequest { ttl_ms: Some(ttl_ms), ..set(name(at), key, "") };
                self.send(request).await.ok()?;
            }
            Expiring::Field => {
                let commands = format!(
                    "MULTI\nHSET {key} short 1 long 1\nHPEXPIRE {key} {ttl_ms} FIELDS 1 short\nEXEC"
                );
                self.redis(at, &commands).await.filter(|reply| reply == "[2 [1]]")?;
            }
            Expiring::Lock => {
                let request = pb::LockRequest { ttl_ms, ..lock(name(at), key, 0) };
                token = self.send(request).await.ok()?.token;
            }
        }
        let (ttl, acknowledged) = (Duration::from_millis(ttl_ms as u64), Instant::now());
        let (mut ticks, mut misses) = (pace(20), 0);
        while misses < 3 && !self.stop.load(Relaxed) {
            ticks.tick().await;
            let begun = Instant::now();
            let Some(exists) = self.exists(kind, key, at, token).await else { continue };
            let due = HUNG_UNTIL.lock().unwrap().unwrap_or(acknowledged).max(acknowledged + ttl);
            let wrong = match exists {
                true if misses > 0 => "has come back".to_owned(),
                true if begun > due + LATE => format!("stays for {:?}", begun - acknowledged),
                false if sent.elapsed() < earliest_expiry(ttl) => {
                    format!("is gone after {:?}", sent.elapsed())
                }
                _ => {
                    misses += u32::from(!exists);
                    continue;
                }
            };
            self.seen.wrong.push(format!("{kind:?} {key} with a TTL of {ttl:?} {wrong}"));
            return None;
        }
        self.seen.expired += usize::from(misses > 0);
        Some(())
    }

    async fn exists(&mut self, kind: Expiring, key: &str, at: usize, token: u64) -> Option<bool> {
        match kind {
            Expiring::Key => Some(self.send(get(name(at), key)).await.ok()?.found),
            Expiring::Field => {
                let reply = self.redis(at, &format!("HEXISTS {key} short")).await?;
                reply.parse().ok().map(|count: u8| count == 1)
            }
            Expiring::Lock => {
                let request = guarded(name(at), key, Test::LockToken(token), "");
                Some(self.send(request).await.ok()?.succeeded)
            }
        }
    }
}

#[test]
fn a_key_in_the_wrong_databases_is_a_violation() {
    let (source, target) = ([true, false], [false, true]);
    let allowed = |said| {
        let moved = Written { what: "", key: String::new(), said, before: source, after: target };
        [source, target, [true; 2], [false; 2]].map(|found| moved.allows(found))
    };
    assert_eq!(allowed(Said::NotApplied), [true, false, false, false]);
    assert_eq!(allowed(Said::Applied), [false, true, false, false]);
    assert_eq!(allowed(Said::Unknown), [true, true, true, false]);
}
