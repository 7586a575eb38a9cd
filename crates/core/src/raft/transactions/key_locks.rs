//! Keeps optimistic transactions from starving while other clients keep writing the same keys.
//!
//! An optimistic transaction fails if another write changes its read set, and its node retries at
//! once. So after a failure, the leader gives that node a *hold* on the transaction's keys: other
//! commands for these keys wait before the log. The hold ends when the transaction succeeds, or
//! after a short timeout, because the node may have given up.
//!
//! The `EXEC` of a client with watched keys gets a hold too, but only from its second failure in a
//! row, and the hold grows more slowly, because many clients never retry. Celery does: it watches
//! one hash that all its workers write.
//!
//! The leader sees each failure when it applies the log, so nodes need not ask for a hold. Only
//! latency depends on holds, never correctness.

use std::{
    collections::{HashSet, VecDeque},
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{Instant, sleep_until},
};

use super::kept_outcomes::is_batch;
use crate::{
    shortcuts::Shortcut,
    state::{
        Applied, Command, Operation, Outcome, Txn, TxnOperation, codec::decode_command, hash_of_key,
    },
};

/// The timeout of a first hold. A node needs some milliseconds to retry.
const MIN_HOLD: Duration = Duration::from_millis(50);
/// The timeout of a hold for a large transaction, and the limit for other holds: after a hold has
/// timed out, the next one lasts four times as long.
const MAX_HOLD: Duration = Duration::from_secs(1);
/// How long a hold is remembered after its timeout.
const REMEMBERED: Duration = Duration::from_secs(3);
/// The most timed-out holds that are remembered.
const MAX_REMEMBERED: usize = 32;

/// The keys that are held for nodes, on the leader.
#[derive(Debug, Default)]
pub(crate) struct KeyLocks {
    holds: Mutex<Holds>,
    /// Whether any hold is active. Needs no lock.
    any: AtomicBool,
    /// Wakes the proposer's queue when the holds may have changed.
    changed: Notify,
}

#[derive(Debug, Default)]
struct Holds {
    /// The active holds, the oldest first.
    present: Vec<Hold>,
    /// The holds that timed out before their transaction succeeded.
    timed_out: VecDeque<Hold>,
    /// The number of holds that have ended so far, by success or timeout.
    ended: u64,
}

#[derive(Debug)]
struct Hold {
    /// The hashes of the held keys.
    keys: HashSet<u64>,
    /// The owner of the hold: the random number of a node's start.
    node: u64,
    until: Instant,
    /// The timeout with which the hold began.
    length: Duration,
}

/// An optimistic transaction in an entry.
#[derive(Debug)]
pub(crate) struct RetryableTxn {
    /// The index of its command in the entry.
    place: usize,
    node: u64,
    keys: HashSet<u64>,
    /// Whether it takes long to run and to send again.
    is_large: bool,
    /// Whether its client decides about a retry, and not its node.
    is_watched: bool,
}

impl KeyLocks {
    /// Ends the holds that have timed out, and then calls `run` under the lock.
    fn with_holds<T>(&self, run: impl FnOnce(&mut Holds) -> T) -> T {
        let mut holds = self.holds.lock();
        holds.give_up(Instant::now());
        let done = run(&mut holds);
        self.any.store(!holds.present.is_empty(), Ordering::Relaxed);
        done
    }

    /// Updates the holds after an entry: a failed transaction begins or extends a hold, and any
    /// other outcome ends it. A postponed transaction has not run, and changes nothing.
    pub(crate) fn applied(&self, transactions: Vec<RetryableTxn>, outcomes: &[Applied]) {
        for RetryableTxn { place, node, keys, is_large, is_watched } in transactions {
            let outcome = outcomes.get(place).map(|applied| &applied.outcome);
            let has_failed = matches!(outcome, Some(Outcome::Txn { succeeded: false, .. }));
            if !has_failed && !is_watched && !self.any.load(Ordering::Relaxed)
                || outcome.is_some_and(Outcome::is_postponed)
            {
                continue;
            }
            self.with_holds(|holds| {
                let own = |hold: &Hold| hold.node == node && !hold.keys.is_disjoint(&keys);
                if !has_failed {
                    holds.timed_out.retain(|hold| !(is_watched && own(hold)));
                    return holds.end(own);
                }
                let before = holds.timed_out.iter().position(own);
                let before = before.and_then(|at| holds.timed_out.remove(at));
                let now = Instant::now();
                let length = match before {
                    Some(hold) if is_watched && now < hold.until + MAX_HOLD => {
                        (2 * hold.length).clamp(MIN_HOLD / 2, MAX_HOLD)
                    }
                    // Only remembers the failure.
                    _ if is_watched => Duration::ZERO,
                    _ if is_large => MAX_HOLD,
                    Some(hold) => (4 * hold.length).min(MAX_HOLD),
                    None => MIN_HOLD,
                };
                let until = now + length;
                match holds.present.iter_mut().find(|hold| own(hold)) {
                    // The retry failed too, because of writes that came before the hold.
                    Some(hold) => {
                        hold.keys.extend(keys);
                        hold.until = until.max(hold.until);
                    }
                    None => holds.present.push(Hold { keys, node, until, length }),
                }
            });
            self.changed.notify_one();
        }
    }

    /// Whether a command must wait, because it touches a held key. Only an optimistic transaction
    /// of the node with the oldest hold on these keys may pass.
    pub(crate) fn must_wait(&self, command: &Bytes) -> bool {
        if !self.any.load(Ordering::Relaxed) || !Shortcut::KeyLocks.is_on() {
            return false;
        }
        let Ok(command) = decode_command(command.clone()) else { return false };
        let (keys, node) = (touched_keys(&command), node_of_optimistic(&command));
        self.with_holds(|holds| {
            let first = holds.present.iter().find(|hold| !hold.keys.is_disjoint(&keys));
            first.is_some_and(|hold| node != Some(hold.node))
        })
    }

    /// How many holds have ended.
    pub(crate) fn ended(&self) -> u64 {
        self.with_holds(|holds| holds.ended)
    }

    /// Waits until a hold may have ended.
    pub(crate) async fn changed(&self) {
        let next = self.with_holds(|holds| holds.present.iter().map(|hold| hold.until).min());
        tokio::select! {
            () = self.changed.notified() => {}
            () = sleep_until(next.unwrap_or_else(Instant::now)) => {}
        }
    }
}

impl Holds {
    /// Ends the holds whose time is over.
    fn give_up(&mut self, now: Instant) {
        let (over, present) = self.present.drain(..).partition(|hold| hold.until <= now);
        let over: Vec<Hold> = over;
        (self.present, self.ended) = (present, self.ended + over.len() as u64);
        self.timed_out.extend(over);
        let surplus = self.timed_out.len().saturating_sub(MAX_REMEMBERED);
        self.timed_out.drain(..surplus);
        self.timed_out.retain(|hold| now < hold.until + REMEMBERED);
    }

    fn end(&mut self, which: impl Fn(&Hold) -> bool) {
        let before = self.present.len();
        self.present.retain(|hold| !which(hold));
        self.ended += (before - self.present.len()) as u64;
    }
}

impl RetryableTxn {
    /// The optimistic transactions among the commands of an entry.
    pub(crate) fn among(commands: &[Command]) -> Vec<Self> {
        let dependent = |(place, command)| {
            let node = node_of_optimistic(command)?;
            let Operation::Txn(txn) = &command.operation else { return None };
            let (is_large, is_watched) = (txn.staged.is_some() || txn.is_large(), txn.is_watched());
            let watched = txn.compares.iter().map(|one| hash_of_key(command.keyspace, &one.key));
            let keys = if is_watched { watched.collect() } else { touched_keys(command) };
            Some(Self { place, node, keys, is_large, is_watched })
        };
        commands.iter().enumerate().filter_map(dependent).collect()
    }
}

/// The node that will try the transaction again if a key has changed. `None` for other commands.
///
/// The leader's batches count as another node, by a flipped top bit. Otherwise they would starve
/// the leader's long scripts.
fn node_of_optimistic(command: &Command) -> Option<u64> {
    let is_optimistic = matches!(&command.operation, Operation::Txn(txn) if txn.is_retryable());
    let is_batch = is_batch(command);
    command
        .number
        .filter(|_| is_optimistic)
        .map(|number| number.start ^ (u64::from(is_batch) << 63))
}

/// The hashes of the keys that a command writes or compares.
fn touched_keys(command: &Command) -> HashSet<u64> {
    let mut keys = HashSet::new();
    let mut add = |key: &Bytes| {
        keys.insert(hash_of_key(command.keyspace, key));
    };
    let mut visit = |operation: &Operation| match operation {
        Operation::Txn(txn) => {
            txn.compares.iter().map(|compare| &compare.key).for_each(&mut add);
            let writes = txn.operations().filter_map(TxnOperation::write);
            writes.flat_map(Operation::keys).for_each(&mut add);
        }
        operation => operation.keys().for_each(&mut add),
    };
    match &command.operation {
        Operation::Batch(operations) => operations.iter().for_each(visit),
        operation => visit(operation),
    }
    if let Operation::Txn(Txn { hashed_reads: Some(hashed_reads), .. }) = &command.operation {
        keys.extend(&hashed_reads.keys);
    }
    keys
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        state::{Compare, LoggedAnswer, Test, WriteNumber, codec::encode_command},
        time::UnixMillis,
    };

    fn write(node: u64, key: &str, is_optimistic: bool) -> Command {
        let key = Bytes::copy_from_slice(key.as_bytes());
        let test = Test::Unchanged { version: 1, deadline: None };
        let compares = vec![Compare { key: key.clone(), test }];
        let plain = Operation::Increment { key, delta: 1, initial: 0, ttl_ms: None };
        let txn =
            Txn { compares, then: vec![TxnOperation::Write(plain.clone())], ..Txn::default() };
        let operation = if is_optimistic { Operation::Txn(txn) } else { plain };
        let number = Some(WriteNumber { start: node, number: 1, term: 1 });
        Command { number, ..Command::new(operation) }
    }

    impl KeyLocks {
        /// Holds a key for a node that will not write it.
        pub(crate) fn hold(&self, key: &str) {
            apply(self, 1, key, false);
        }
    }

    /// Reports that a node's transaction of a key was applied, or failed.
    fn apply(held: &KeyLocks, node: u64, key: &str, succeeded: bool) {
        let outcome = Outcome::Txn { succeeded, results: Vec::new() };
        let applied = Applied { revision: 1, clock: UnixMillis(0), outcome };
        held.applied(RetryableTxn::among(&[write(node, key, true)]), &[applied]);
    }

    fn is_stopped(held: &KeyLocks, node: u64, key: &str, is_optimistic: bool) -> bool {
        held.must_wait(&encode_command(&write(node, key, is_optimistic)))
    }

    #[test]
    fn a_transaction_that_failed_comes_before_other_writes_of_its_keys() {
        let held = KeyLocks::default();
        apply(&held, 1, "hot", true);
        assert!(!is_stopped(&held, 2, "hot", false), "it did not fail");
        apply(&held, 1, "hot", false);
        apply(&held, 2, "hot", false);
        assert!(is_stopped(&held, 1, "hot", false), "also a write of the same node");
        assert!(!is_stopped(&held, 2, "cold", false));
        assert_eq!([1, 2].map(|node| is_stopped(&held, node, "hot", true)), [false, true]);
        apply(&held, 1, "hot", true);
        assert_eq!([1, 2].map(|node| is_stopped(&held, node, "hot", true)), [true, false]);
        apply(&held, 2, "hot", true);
        assert!(!is_stopped(&held, 3, "hot", false));
        assert_eq!(held.ended(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn a_watching_client_gets_a_hold_once_it_retries() {
        let (held, mut exec) = (KeyLocks::default(), write(1, "hot", true));
        if let Operation::Txn(txn) = &mut exec.operation {
            txn.independent = true;
        }
        let apply = |succeeded| {
            let outcome = Outcome::Txn { succeeded, results: Vec::new() };
            let applied = Applied { revision: 1, clock: UnixMillis(0), outcome };
            held.applied(RetryableTxn::among(std::slice::from_ref(&exec)), &[applied]);
            is_stopped(&held, 2, "hot", false)
        };
        assert!(!apply(false));
        tokio::time::advance(MAX_HOLD).await;
        assert!(!apply(false), "too late for a retry");
        assert!(apply(false) && !held.must_wait(&encode_command(&exec)));
        assert!(!apply(true) && !apply(false), "a success ends the row");
        // The holds grow until they outlast a slow client's retry.
        for outlasts in [false, false, false, false, false, true] {
            apply(false);
            tokio::time::advance(MAX_HOLD / 2).await;
            assert_eq!(is_stopped(&held, 2, "hot", false), outlasts);
        }
    }

    #[test]
    fn a_long_script_of_the_leader_comes_before_its_batches() {
        let held = KeyLocks::default();
        apply(&held, 1, "hot", false);
        let answers = vec![LoggedAnswer { start: 1, number: 2, answer: "reply".into() }];
        assert!(held.must_wait(&encode_command(&Command { answers, ..write(1, "hot", true) })));
        assert!(!is_stopped(&held, 1, "hot", true));
    }

    #[tokio::test(start_paused = true)]
    async fn others_do_not_wait_for_ever() {
        let held = KeyLocks::default();
        apply(&held, 1, "hot", false);
        assert!(is_stopped(&held, 2, "hot", false));
        let begun = Instant::now();
        held.changed().await;
        // The failure itself is a change.
        held.changed().await;
        assert!(!is_stopped(&held, 2, "hot", false));
        assert!(begun.elapsed() < 2 * MIN_HOLD);
        // The transaction takes longer than that.
        apply(&held, 1, "hot", false);
        tokio::time::advance(3 * MIN_HOLD).await;
        assert!(is_stopped(&held, 2, "hot", false));
        tokio::time::advance(MIN_HOLD).await;
        assert!(!is_stopped(&held, 2, "hot", false));
    }
}
