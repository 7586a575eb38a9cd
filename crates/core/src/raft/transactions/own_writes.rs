//! What became of this node's writes, as its own copy of the log shows it.
//!
//! # Purpose
//! The answer to a write can be lost, usually because the leader died. But the client's node
//! applies the same log. So each write has a number ([`WriteNumber`]), and the node finds its
//! outcome there.
//!
//! # Invariants
//! - A write can take effect only in the term of its number: apply refuses it in any other. Terms
//!   never fall along the log. So once an entry of a later term is applied here, a write that has
//!   not taken effect never will, and may be sent again.
//! - If a snapshot replaces the state, the outcomes of all pending writes stay unknown, because the
//!   snapshot may contain them.
//!
//! # Not here
//! Sending a write again (`service`).

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use rustc_hash::FxHashMap;
use tokio::sync::oneshot::{self, error::TryRecvError};

use super::{kept_outcomes::is_forwarded_part, leader_runs::TxnResult};
use crate::{
    planted::{self, Bug},
    state::{Applied, Command, LoggedAnswer, Outcome, WriteNumber},
};

/// What became of a write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WriteOutcome {
    /// It was applied, with this result.
    Applied(Applied),
    /// It was a part of a transaction that was applied, with the answer to its client.
    Answered(TxnResult),
    /// It has not taken effect, and never will.
    Never,
}

/// The random start number of the node that has numbered a write, and the write's number.
type WriteId = (u64, u64);

/// A write in an entry, for which this node may be waiting.
#[derive(Debug)]
pub(crate) struct LoggedWrite {
    /// The index of its command in the entry.
    place: usize,
    id: WriteId,
    /// The reply to its client, if the write is one transaction of a command that carries replies.
    answer: Option<Bytes>,
}

/// The writes of this node that are under way.
#[derive(Debug)]
pub(crate) struct OwnWrites {
    /// A random number for this start of the node.
    start: u64,
    /// The term of the last applied entry.
    term: AtomicU64,
    under_way: Mutex<PendingWrites>,
}

#[derive(Debug, Default)]
struct PendingWrites {
    /// The last number that this node has given to a write.
    last: u64,
    /// The term of each pending write, and the sender for its outcome.
    by_number: FxHashMap<WriteId, (u64, oneshot::Sender<WriteOutcome>)>,
}

/// A pending write. Dropping it stops the search for its outcome.
#[derive(Debug)]
pub struct OwnWrite {
    number: WriteNumber,
    outcome_in_log: Option<oneshot::Receiver<WriteOutcome>>,
    writes: Arc<OwnWrites>,
}

impl OwnWrite {
    /// Its number in the log.
    pub fn number(&self) -> WriteNumber {
        self.number
    }

    /// Waits until the log shows what became of it. `None` if that will stay unknown.
    pub async fn outcome_in_log(&mut self) -> Option<WriteOutcome> {
        let outcome_in_log = self.outcome_in_log.as_mut()?.await.ok();
        self.outcome_in_log = None;
        outcome_in_log
    }

    /// The same without waiting, once this node has applied the write's fence (`fences`).
    pub fn outcome_after_fence(&mut self) -> Option<WriteOutcome> {
        match self.outcome_in_log.take()?.try_recv() {
            Err(TryRecvError::Empty) => Some(WriteOutcome::Never),
            reported => reported.ok(),
        }
    }
}

impl Drop for OwnWrite {
    fn drop(&mut self) {
        self.writes.lock().by_number.remove(&(self.number.start, self.number.number));
    }
}

impl OwnWrites {
    pub(crate) fn new() -> Arc<Self> {
        let (term, under_way) = (AtomicU64::new(0), Mutex::default());
        Arc::new(Self { start: rand::random(), term, under_way })
    }

    fn lock(&self) -> MutexGuard<'_, PendingWrites> {
        self.under_way.lock()
    }

    /// The term of a write that begins now: `term`, or the term of the last applied entry if that
    /// is later.
    pub(crate) fn term_from(&self, term: u64) -> u64 {
        term.max(self.term.load(Ordering::Relaxed))
    }

    /// Numbers a new write, whose term comes from [`Self::term_from`].
    pub(crate) fn begin(self: &Arc<Self>, term: u64) -> OwnWrite {
        let mut under_way = self.lock();
        // Under the lock, so that the end of this term cannot be missed.
        let term = self.term_from(term);
        under_way.last += 1;
        let number = WriteNumber { start: self.start, number: under_way.last, term };
        self.watch(&mut under_way, number)
    }

    /// As [`Self::begin`], for a transaction that a node of another shard has numbered. `None`
    /// unless the number has the term of a write that begins now.
    pub(crate) fn begin_as(self: &Arc<Self>, term: u64, number: WriteNumber) -> Option<OwnWrite> {
        let mut under_way = self.lock();
        (self.term_from(term) == number.term).then(|| self.watch(&mut under_way, number))
    }

    fn watch(self: &Arc<Self>, under_way: &mut PendingWrites, number: WriteNumber) -> OwnWrite {
        let (sender, outcome_in_log) = oneshot::channel();
        under_way.by_number.insert((number.start, number.number), (number.term, sender));
        OwnWrite { number, outcome_in_log: Some(outcome_in_log), writes: Arc::clone(self) }
    }

    /// The writes among the commands of an entry for which this node may wait.
    pub(crate) fn among(&self, commands: &[Command]) -> Vec<LoggedWrite> {
        let mut own = Vec::new();
        let is_own = |one: &&LoggedAnswer| one.start == self.start || is_forwarded_part(one);
        for (place, command) in commands.iter().enumerate() {
            let number = command.number.filter(|number| number.start == self.start);
            own.extend(number.map(|one| LoggedWrite {
                place,
                id: (one.start, one.number),
                answer: None,
            }));
            own.extend(command.answers.iter().filter(is_own).map(|one| LoggedWrite {
                place,
                id: (one.start, one.number),
                answer: Some(one.answer.clone()),
            }));
        }
        own
    }

    /// Sends their outcomes to the writes in an applied entry of `term`. If that term is new, also
    /// tells all pending writes of earlier terms that they will never take effect.
    pub(crate) fn applied(&self, term: u64, own: Vec<LoggedWrite>, outcomes: &[Applied]) {
        debug_assert!(term >= self.term.load(Ordering::Relaxed), "the applied term goes back");
        let is_later = term > self.term.load(Ordering::Relaxed);
        if own.is_empty() && !is_later {
            return;
        }
        let mut under_way = self.lock();
        for LoggedWrite { place, id, answer } in own {
            let applied = outcomes.get(place).filter(|applied| !applied.outcome.is_postponed());
            let Some(applied) = applied else { continue };
            let outcome_in_log = match answer {
                None => WriteOutcome::Applied(applied.clone()),
                Some(answer) if matches!(applied.outcome, Outcome::Txn { succeeded: true, .. }) => {
                    WriteOutcome::Answered(TxnResult { revision: applied.revision, answer })
                }
                // The batch has failed, and the leader runs its transactions again.
                Some(_) => continue,
            };
            // Apply has refused a write whose term `of` is not the entry's, so it gets `Never`.
            if let Some((of, sender)) = under_way.by_number.remove(&id) {
                debug_assert!(of >= self.term.load(Ordering::Relaxed), "a write outlives its term");
                // The leader's answer may have been faster.
                drop(sender.send(if of == term { outcome_in_log } else { WriteOutcome::Never }));
            }
        }
        if is_later {
            self.term.store(term, Ordering::Relaxed);
            let first_open = term + u64::from(planted::has(Bug::EarlyNever));
            let ended = under_way.by_number.extract_if(|_, (of, _)| *of < first_open);
            ended.for_each(|(_, (_, sender))| drop(sender.send(WriteOutcome::Never)));
        }
    }

    /// Reports that a snapshot is about to replace the state.
    pub(crate) fn replaced(&self, term: u64) {
        let mut under_way = self.lock();
        self.term.fetch_max(term, Ordering::Relaxed);
        under_way.by_number.clear();
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use crate::{state::Operation, time::UnixMillis};

    /// Applies an entry with some writes. Each gets its place as the revision.
    fn apply(writes: &OwnWrites, term: u64, entry: &[WriteNumber]) {
        let command = |number| Command { number: Some(number), ..Command::new(Operation::Open) };
        let own = writes.among(&entry.iter().copied().map(command).collect::<Vec<_>>());
        let outcome = |place: usize| Applied {
            revision: place as u64,
            clock: UnixMillis(0),
            outcome: Outcome::Opened,
        };
        writes.applied(term, own, &(0..entry.len()).map(outcome).collect::<Vec<_>>());
    }

    /// The revision at which a write was applied, if it was. `None` if nothing is known yet.
    fn outcome_in_log(write: &mut OwnWrite) -> Option<Option<u64>> {
        match write.outcome_in_log().now_or_never()?? {
            WriteOutcome::Applied(applied) => Some(Some(applied.revision)),
            WriteOutcome::Answered(ran) => panic!("{ran:?}"),
            WriteOutcome::Never => Some(None),
        }
    }

    #[test]
    fn the_log_shows_what_became_of_each_write() {
        let (writes, other) = (OwnWrites::new(), OwnWrites::new());
        let [mut first, mut lost, mut late] = [2, 2, 2].map(|term| writes.begin(term));
        apply(&writes, 2, &[other.begin(2).number(), first.number()]);
        assert_eq!(
            outcome_in_log(&mut first),
            Some(Some(1)),
            "the write of another node does not count"
        );
        assert_eq!([&mut lost, &mut late].map(outcome_in_log), [None, None]);
        let mut next = writes.begin(3);
        apply(&writes, 3, &[late.number(), next.number()]);
        assert_eq!(
            [&mut lost, &mut late, &mut next].map(outcome_in_log),
            [Some(None), Some(None), Some(Some(1))]
        );
        let behind = writes.begin(1);
        assert_eq!(behind.number().term, 3, "this node knows that the earlier terms are over");
        drop((first, lost, late, next, behind));
        assert!(writes.lock().by_number.is_empty());
    }

    #[test]
    fn the_log_has_the_answer_to_a_part_of_a_transaction() {
        let (writes, leader) = (OwnWrites::new(), OwnWrites::new());
        let mut part = writes.begin(2);
        let mut command = Command::new(Operation::Open);
        command.number = Some(leader.begin(2).number());
        let WriteNumber { start, number, .. } = part.number();
        command.answers = vec![LoggedAnswer { start, number, answer: "reply".into() }];
        let mut report = |succeeded| {
            let outcome = Outcome::Txn { succeeded, results: Vec::new() };
            let applied = Applied { revision: 7, clock: UnixMillis(0), outcome };
            writes.applied(2, writes.among(std::slice::from_ref(&command)), &[applied]);
            part.outcome_in_log().now_or_never()
        };
        assert_eq!(report(false), None, "the leader runs it again");
        let ran = TxnResult { revision: 7, answer: "reply".into() };
        assert_eq!(report(true), Some(Some(WriteOutcome::Answered(ran))));
    }

    #[test]
    fn a_snapshot_hides_what_became_of_a_write() {
        let writes = OwnWrites::new();
        let (mut hidden, mut fenced) = (writes.begin(2), writes.begin(2));
        assert_eq!(writes.begin(2).outcome_after_fence(), Some(WriteOutcome::Never));
        writes.replaced(5);
        assert_eq!(fenced.outcome_after_fence(), None);
        assert_eq!(hidden.outcome_in_log().now_or_never(), Some(None));
        assert_eq!(hidden.outcome_in_log().now_or_never(), Some(None), "it may be asked again");
        let mut next = writes.begin(5);
        apply(&writes, 5, &[next.number()]);
        assert_eq!(outcome_in_log(&mut next), Some(Some(0)));
    }
}
