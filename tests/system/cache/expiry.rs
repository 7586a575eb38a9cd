//! Judges what clients saw of keys with a TTL.
//!
//! All times are monotonic times of this process, counted from one start. A write was stamped at
//! some moment between `sent` and `ended`. If its outcome is unknown, `ended` is the deadline that
//! it was sent with, because it may wait on some node until then. A read looked at the state at
//! some moment between its start and its end. Each judgement assumes the moment that favours the
//! cluster, so every reported violation is real.
//!
//! - *Early*: a read missed the key, although it was known to be written before the read began and
//!   the read ended before 99 % of the TTL had passed since `sent`.
//! - *Late*: a read saw the key, although it began later than the TTL after `ended` and the cluster
//!   had an answering leader for more than [`GRACE`] in between.
//! - *Back*: a read saw the key, although it began after another read that missed it had ended.
//!
//! [`Pulse`] tells from outside whether there was a leader that commits: a key expires with an
//! entry, so a slow disk delays it although reads are answered. If the pulse stops for longer than
//! [`QUIET`], the cluster had no leader or the machine was too busy. These two cannot be told
//! apart, and neither counts as lateness. The pulse writes nothing, so it does not advance the
//! replicated clock.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use tokio::{task::JoinSet, time::Instant};

/// A key must be gone this long after its deadline, provided that there is a leader.
pub const GRACE: Duration = Duration::from_millis(250);
/// Silence of this length means that there was no leader.
const QUIET: Duration = Duration::from_millis(100);

/// One key.
#[derive(Debug, Clone, Copy)]
struct Lifecycle {
    ttl: Duration,
    sent: Duration,
    ended: Duration,
    /// Whether the write was acknowledged.
    known: bool,
    /// The end of the first read that saw the key, and the start of the last one that did.
    first_seen: Option<Duration>,
    last_seen: Option<Duration>,
    /// The end of the first read that missed the key although it was certainly written.
    first_missed: Option<Duration>,
}

/// All writes and reads. Keys are numbers, from 0.
#[derive(Debug)]
pub struct Judge {
    zero: Instant,
    lives: Mutex<Vec<Option<Lifecycle>>>,
    known: AtomicUsize,
    /// When linearizable reads were answered.
    pulse: Mutex<Vec<Duration>>,
}

impl Judge {
    pub fn new() -> Arc<Self> {
        Arc::new(Self {
            zero: Instant::now(),
            lives: Mutex::default(),
            known: AtomicUsize::new(0),
            pulse: Mutex::default(),
        })
    }

    pub fn now(&self) -> Duration {
        self.zero.elapsed()
    }

    /// Records the end of a write that was sent with this deadline: acknowledged (`known`), or
    /// perhaps applied. Writes that were certainly not applied are not recorded.
    pub fn written(
        &self,
        key: usize,
        ttl: Duration,
        sent: Duration,
        deadline: Duration,
        known: bool,
    ) {
        self.known.fetch_add(usize::from(known), Ordering::Relaxed);
        let life = Lifecycle {
            ttl,
            sent,
            ended: if known { self.now() } else { self.now().max(sent + deadline) },
            known,
            first_seen: None,
            last_seen: None,
            first_missed: None,
        };
        let mut lives = self.lives.lock().unwrap();
        if lives.len() <= key {
            lives.resize(key + 1, None);
        }
        assert!(lives[key].replace(life).is_none(), "key {key} was written twice");
    }

    /// Records a linearizable read of some keys, from `start` until now, and the keys it found.
    pub fn read(
        &self,
        keys: impl Iterator<Item = usize>,
        start: Duration,
        there: impl Fn(usize) -> bool,
    ) {
        let end = self.now();
        let mut lives = self.lives.lock().unwrap();
        for key in keys {
            let Some(Some(life)) = lives.get_mut(key) else { continue };
            if there(key) {
                life.first_seen.get_or_insert(end);
                life.last_seen = life.last_seen.max(Some(start));
            } else if life.first_seen.is_some_and(|seen| seen <= start)
                || life.known && life.ended <= start
            {
                life.first_missed = Some(life.first_missed.map_or(end, |missed| missed.min(end)));
            }
        }
    }

    /// Records that a linearizable read was answered just now.
    pub fn beat(&self) {
        self.pulse.lock().unwrap().push(self.now());
    }

    /// The number of acknowledged writes.
    pub fn known(&self) -> usize {
        self.known.load(Ordering::Relaxed)
    }

    /// The deadline of the last acknowledged key.
    pub fn last_deadline(&self) -> Duration {
        self.lives
            .lock()
            .unwrap()
            .iter()
            .flatten()
            .map(|life| life.ended + life.ttl)
            .max()
            .unwrap_or_default()
    }

    /// Panics with the details if a read saw a key early, late or back.
    pub fn verdict(&self) -> Verdict {
        let outages = self.outages();
        let lives = self.lives.lock().unwrap();
        let mut wrong = Vec::new();
        let mut verdict = Verdict { outages: outages.len(), ..Verdict::default() };
        verdict.without_leader = outages.iter().map(|(from, to)| *to - *from).sum();
        verdict.longest_outage =
            outages.iter().map(|(from, to)| *to - *from).max().unwrap_or_default();
        for (key, life) in lives.iter().enumerate() {
            let Some(life) = life else { continue };
            verdict.keys += 1;
            verdict.unknown += usize::from(!life.known);
            verdict.seen += usize::from(life.first_seen.is_some());
            if let Some(missed) = life.first_missed {
                if missed < life.sent + life.ttl * 99 / 100 {
                    wrong.push(format!("key {key} went early, at {missed:?}: {life:?}"));
                }
                if let Some(seen) = life.last_seen.filter(|seen| *seen > missed) {
                    wrong.push(format!(
                        "key {key} came back, missed at {missed:?} and seen at {seen:?}: {life:?}"
                    ));
                }
            }
            let deadline = life.ended + life.ttl;
            if let Some(seen) = life.last_seen.filter(|seen| *seen > deadline) {
                let late = led_between(&outages, deadline, seen);
                verdict.latest = verdict.latest.max(late);
                if late > GRACE {
                    wrong.push(format!(
                        "key {key} was there {late:?} late, not counting outages, at {seen:?}: {life:?}"
                    ));
                }
            }
        }
        let shown = wrong.iter().take(20).cloned().collect::<Vec<_>>().join("\n");
        assert!(
            wrong.is_empty(),
            "{} of {} keys are wrong; {verdict:?}\n{shown}",
            wrong.len(),
            verdict.keys
        );
        verdict
    }

    /// The periods in which no read was answered.
    fn outages(&self) -> Vec<(Duration, Duration)> {
        let mut pulse = self.pulse.lock().unwrap().clone();
        pulse.sort_unstable();
        let pairs = pulse.windows(2).map(|pair| (pair[0], pair[1]));
        pairs.filter(|(from, to)| *to - *from > QUIET).collect()
    }
}

/// How long there was a leader between two moments.
fn led_between(outages: &[(Duration, Duration)], from: Duration, to: Duration) -> Duration {
    let out =
        |(begin, end): &(Duration, Duration)| (*end).min(to).saturating_sub((*begin).max(from));
    (to - from).saturating_sub(outages.iter().map(out).sum())
}

/// What was judged, for the test's output.
#[derive(Debug, Default)]
#[allow(dead_code, reason = "it is printed")]
pub struct Verdict {
    pub keys: usize,
    pub unknown: usize,
    /// Keys that any read saw.
    pub seen: usize,
    pub outages: usize,
    pub without_leader: Duration,
    pub longest_outage: Duration,
    /// The longest time that a key was seen after its deadline, without outages.
    pub latest: Duration,
}

/// What a node has shown in a linearizable read, and in its status afterwards.
pub struct Beat {
    pub leads: bool,
    pub last_log_index: u64,
    pub applied_index: u64,
}

/// Asks the nodes until dropped. Records each time that the leader answers, and has applied the
/// entries that it had at the previous time.
pub struct Pulse(#[allow(dead_code, reason = "dropping it ends the tasks")] JoinSet<()>);

impl Pulse {
    /// Starts one task for each node.
    pub fn start<F, Fut>(judge: &Arc<Judge>, ways: impl IntoIterator<Item = F>) -> Self
    where
        F: Fn() -> Fut + Send + 'static,
        Fut: Future<Output = Option<Beat>> + Send + 'static,
    {
        let mut tasks = JoinSet::new();
        for ask in ways {
            let judge = judge.clone();
            tasks.spawn(async move {
                let mut ticks = tokio::time::interval(Duration::from_millis(10));
                ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
                let mut goal = 0;
                loop {
                    ticks.tick().await;
                    match ask().await {
                        Some(beat) if beat.leads && beat.applied_index >= goal => {
                            goal = beat.last_log_index;
                            judge.beat();
                        }
                        Some(beat) => goal = goal.min(beat.last_log_index),
                        None => {}
                    }
                }
            });
        }
        Self(tasks)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    /// Judges one key with a TTL of 1 s, written from 0 to 10 ms. There is no leader from 1.1 s to
    /// 1.6 s.
    fn judged(
        known: bool,
        first_seen: u64,
        last_seen: u64,
        first_missed: Option<u64>,
    ) -> std::thread::Result<Verdict> {
        let life = Lifecycle {
            ttl: ms(1000),
            sent: ms(0),
            ended: ms(10),
            known,
            first_seen: Some(ms(first_seen)),
            last_seen: Some(ms(last_seen)),
            first_missed: first_missed.map(ms),
        };
        let pulse = (0..=110).chain(160..300).map(|n| ms(n * 10)).collect();
        let judge = Judge {
            zero: Instant::now(),
            lives: vec![Some(life)].into(),
            known: AtomicUsize::new(1),
            pulse: Mutex::new(pulse),
        };
        std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| judge.verdict()))
    }

    #[test]
    fn correct_observations_pass() {
        assert!(judged(true, 20, 1005, Some(1100)).is_ok());
        assert!(judged(true, 20, 980, Some(990)).is_ok(), "one percent early");
        let late = judged(true, 20, 1750, Some(1760)).unwrap().latest;
        assert_eq!(late, ms(240), "the outage does not count");
        assert!(judged(false, 20, 1005, None).is_ok());
    }

    #[test]
    fn wrong_observations_are_found() {
        assert!(judged(true, 20, 900, Some(989)).is_err(), "early");
        assert!(judged(true, 20, 1761, Some(1770)).is_err(), "late");
        assert!(judged(true, 20, 1010, Some(1005)).is_err(), "back");
    }

    #[test]
    fn a_miss_counts_only_if_the_key_was_certainly_written() {
        let judge = Judge::new();
        let sent = judge.now();
        judge.written(0, ms(1), sent, ms(1), true);
        judge.written(1, ms(1), sent, ms(1), false);
        let missed = |key: usize| judge.lives.lock().unwrap()[key].unwrap().first_missed;
        judge.read(0..2, sent, |_| false);
        assert_eq!((missed(0), missed(1)), (None, None), "it began before they ended");
        judge.read(0..2, judge.now(), |_| false);
        assert!(missed(0).is_some() && missed(1).is_none(), "the other one may not be there yet");
        judge.read(0..2, judge.now(), |_| true);
        judge.read(0..2, judge.now(), |_| false);
        assert!(missed(1).is_some(), "it was seen");
    }
}
