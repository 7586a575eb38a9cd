//! Redis clients that use many slots of database 0 through all nodes, and judge what they see.
//!
//! - The commands of a pipeline on one key apply in their order, at most once, and are never lost.
//! - SCAN and KEYS find each key that stays exactly once.
//! - A client-side cache learns of each write, or loses its connection.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use tokio::{task::JoinSet, time::timeout};

use super::{
    resp::{Redis, Reply},
    support::*,
};
use crate::harness::{Installation, PATIENCE, eventually};

/// The timeout of a pipeline, whose groups each have one of their own.
const PIPELINE: Duration = Duration::from_secs(15);
/// The counters of one client.
const COUNTERS: usize = 64;

/// What a client knows of a counter that only it writes.
#[derive(Clone, Copy, Default)]
struct Counter {
    seen: u64,
    /// The increments that may have been applied since, or may still be.
    unknown: u64,
}

impl Counter {
    /// Takes the reply to a command that adds `delta`; `None` if there was none.
    fn judge(&mut self, delta: u64, reply: Option<&str>) -> Result<(), String> {
        match reply {
            Some(error) if error.starts_with('-') && !error.starts_with("-OUTCOMEUNKNOWN") => {
                let passes = ["-MASTERDOWN", "-TRYAGAIN", "-LOADING"];
                return ensure(passes.iter().any(|code| error.starts_with(code)), error);
            }
            Some(value) if !value.starts_with('-') => {
                let (value, least) = (value.parse().unwrap_or(0), self.seen + delta);
                let expected = least..=least + self.unknown;
                ensure(expected.contains(&value), format!("{value} is not in {expected:?}"))?;
                (self.seen, self.unknown) = (value, self.unknown - (value - least));
            }
            _ => self.unknown += delta,
        }
        Ok(())
    }
}

/// The running clients.
pub struct Witnesses {
    stop: Arc<AtomicBool>,
    steps: Vec<Arc<AtomicU64>>,
    running: JoinSet<Result<(), String>>,
}

impl Witnesses {
    /// The database must have `ballast` keys of [`fill`], which nobody changes.
    pub fn start(all: &Installation, ballast: usize, seed: u64) -> Self {
        let (stop, mut steps) = (Arc::new(AtomicBool::new(false)), Vec::new());
        let mut running = JoinSet::new();
        for number in 0..6 {
            let mut client = Client {
                sockets: all.nodes().map(|node| node.socket(3)).collect(),
                rng: StdRng::seed_from_u64(seed << 16 | 1 << 14 | number),
                counters: [Counter::default(); COUNTERS],
                number,
            };
            let (stop, done) = (Arc::clone(&stop), Arc::<AtomicU64>::default());
            steps.push(Arc::clone(&done));
            running.spawn(async move {
                let mut ticks = pace(50);
                while !stop.load(Relaxed) {
                    ticks.tick().await;
                    let step = match number {
                        0..3 => client.count().await,
                        3 => client.scan(ballast).await,
                        _ => client.cache().await,
                    };
                    done.fetch_add(step.transpose()?.map_or(0, |()| 1), Relaxed);
                }
                Ok(())
            });
        }
        Self { stop, steps, running }
    }

    /// Waits until every client has completed another step.
    pub async fn more(&mut self, when: &str) {
        let count = || self.steps.iter().map(|steps| steps.load(Relaxed)).collect::<Vec<_>>();
        let (before, what) = (count(), format!("steps of all Redis clients {when}"));
        let more = eventually(&what, PATIENCE, async || {
            let now = count();
            ensure(now.iter().zip(&before).all(|(now, then)| now > then), format!("{now:?}"))
        });
        tokio::select! {
            ended = self.running.join_next() => panic!("a Redis client has seen {ended:?}"),
            () = more => {}
        }
    }

    /// Stops the clients. Returns a summary, or what is wrong.
    pub async fn finish(self) -> Result<String, String> {
        self.stop.store(true, Relaxed);
        self.running.join_all().await.into_iter().collect::<Result<(), _>>()?;
        Ok(format!("steps of pipelines, scans and caches: {:?}", self.steps))
    }
}

struct Client {
    sockets: Vec<String>,
    rng: StdRng,
    counters: [Counter; COUNTERS],
    number: u64,
}

/// `None` if a fault has kept the step from its end.
type Step = Option<Result<(), String>>;

impl Client {
    async fn connect(&mut self) -> Option<Redis> {
        let socket = self.sockets.choose(&mut self.rng).unwrap();
        timeout(A_WHILE, Redis::try_at(socket, "0")).await.ok()?
    }

    /// The reply to one command through any node, unless it is an error.
    async fn ask(&mut self, command: &str) -> Option<Reply> {
        let mut redis = self.connect().await?;
        let reply = timeout(PIPELINE, redis.try_all(command)).await.ok()??.pop()?;
        Some(reply).filter(|reply| !matches!(reply, Reply::Text(text) if text.starts_with('-')))
    }

    async fn count(&mut self) -> Step {
        let (mut redis, mut lines, mut sent) = (self.connect().await?, String::new(), Vec::new());
        // Half of the pipelines have only plain commands.
        let kinds = *[4, 6].choose(&mut self.rng).unwrap();
        for _ in 0..40 {
            let at = self.rng.random_range(0..COUNTERS);
            let key = format!("counter-{}-{at}", self.number);
            let (delta, line) = match self.rng.random_range(0..kinds) {
                0..3 => (1, format!("INCR {key}\n")),
                3 => (0, format!("GET {key}\n")),
                4 => (1, format!("INCRBYFLOAT {key} 1\n")),
                _ => (1, format!("EVAL \"return redis.call('INCR', KEYS[1])\" 1 {key}\n")),
            };
            lines += &line;
            sent.push((at, delta));
        }
        let replies = timeout(PIPELINE, redis.try_all(&lines)).await.ok().flatten();
        for (place, (at, delta)) in sent.into_iter().enumerate() {
            let reply = replies.as_ref().map(|replies| replies[place].to_string());
            if let Err(wrong) = self.counters[at].judge(delta, reply.as_deref()) {
                return Some(Err(format!("command {place}: {wrong}\n{lines}{replies:?}")));
            }
        }
        replies.map(|_| Ok(()))
    }

    /// Each page comes from another node.
    async fn scan(&mut self, ballast: usize) -> Step {
        let (mut cursor, mut found) = (None, Vec::new());
        while cursor.as_deref() != Some("0") {
            let command = format!("SCAN {} MATCH k*-* COUNT 50", cursor.as_deref().unwrap_or("0"));
            let page = self.ask(&command).await?;
            cursor = Some(page.items()[0].to_string());
            found.extend_from_slice(page.items()[1].items());
        }
        let listed = self.ask("KEYS key-*").await?.items().to_vec();
        let expected: Vec<_> = (0..ballast).map(|n| format!("key-{n:05}")).collect();
        Some([("SCAN", found), ("KEYS", listed)].into_iter().try_for_each(|(command, keys)| {
            let mut keys: Vec<_> = keys.iter().map(Reply::to_string).collect();
            keys.sort();
            ensure(keys == expected, format!("{command} finds {} of {ballast} keys", keys.len()))
        }))
    }

    async fn cache(&mut self) -> Step {
        let (mut cache, key) =
            (self.connect().await?, format!("cached-{}", self.rng.random::<u32>()));
        let read = format!("HELLO 3\nCLIENT TRACKING ON\nGET {key}");
        let replies = timeout(PIPELINE, cache.try_all(&read)).await.ok()??;
        // An invalidation of everything may have come between them.
        (replies[1].to_string() == "OK" && replies[2].to_string() == "nil").then_some(())?;
        self.ask(&format!("SET {key} 1")).await?;
        Some(is_invalidated(&mut cache, &key, PATIENCE).await)
    }
}

/// A client that caches a changed key must get an invalidation, or lose its connection.
async fn is_invalidated(cache: &mut Redis, key: &str, patience: Duration) -> Result<(), String> {
    match Patience::new(patience).wait(cache.read()).await {
        Some(None) => Ok(()),
        Some(Some(message)) => {
            let allowed = [format!("[invalidate [{key}]]"), "[invalidate nil]".to_owned()];
            ensure(allowed.contains(&message.to_string()), message)
        }
        None => Err(format!("the cache of {key} stays stale")),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cache_without_invalidations_is_a_violation() {
    let all = Installation::start(&[1]).await;
    let (mut cache, mut writer) = (Redis::at(&all, 0, 0).await, Redis::at(&all, 0, 0).await);
    cache.try_all("HELLO 3\nCLIENT TRACKING ON\nGET cached").await.unwrap();
    writer.is("SET cached 1", "OK").await;
    assert_eq!(is_invalidated(&mut cache, "cached", PATIENCE).await, Ok(()));
    // The client has not read the key again, so it is no longer tracked.
    writer.is("SET cached 2", "OK").await;
    let verdict = is_invalidated(&mut cache, "cached", A_WHILE).await;
    assert_eq!(verdict.unwrap_err(), "the cache of cached stays stale");
}

#[test]
fn a_lost_or_repeated_increment_is_a_violation() {
    let judge = |replies: &[&str]| {
        let mut counter = Counter::default();
        replies.iter().all(|reply| counter.judge(1, Some(reply)).is_ok())
    };
    assert!(judge(&["1", "-MASTERDOWN", "2", "-OUTCOMEUNKNOWN", "3", "5"]));
    assert!(!judge(&["1", "1"]) && !judge(&["1", "-TRYAGAIN", "3"]) && !judge(&["-ERR"]));
}
