//! The outcomes of the newest writes that nodes of other shards have forwarded.
//!
//! # Purpose
//! A node of another shard, the *caller*, lacks this shard's log. So it cannot find its write there
//! when the reply is lost. The caller numbers the write, the number enters the log as a
//! [`LoggedAnswer`], and every member keeps the outcome under that number. After a lost reply, the
//! caller asks the members for their [`Verdict`].
//!
//! Sessions would do the same, but their outcomes are replicated state: each pop would count
//! against the max memory until its acknowledgement.
//!
//! # Invariants
//! - As in `own_writes`, a write can take effect only in the term of its number.
//! - One number may have several commands, because a refused one is proposed again. At most one of
//!   them has an effect, and only that one is kept.
//! - A member says that a write never takes effect only if its term is over, and the member has the
//!   outcomes of all entries that may contain it.
//! - Nothing here is replicated, or survives a restart.
//!
//! # Not here
//! Numbering a write, and asking for its outcome (`service::routing::lost_replies`).

use std::{
    collections::VecDeque,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::leader_runs::TxnResult;
use crate::{
    memory,
    state::{
        Applied, Command, LogPosition, LoggedAnswer, MAX_VALUE_BYTES, Outcome, ValueLimit,
        WriteNumber, codec::encode_applied,
    },
};

/// The numbers of forwarded writes begin here. No node counts its own writes that far.
pub const FIRST_FORWARDED: u64 = 1 << 62;
/// A flag bit in a logged number: the command is this one write, and not a batch of transactions.
const ALONE: u64 = 1 << 61;

/// The memory that is counted for an outcome besides its content.
const OVERHEAD_BYTES: usize = 256;
/// The most bytes of all outcomes, besides one value of the largest size.
const MAX_BYTES: usize = 8 * 1024 * 1024;
/// The most outcomes.
const MAX_COUNT: usize = MAX_BYTES / OVERHEAD_BYTES;
/// From this size on, an outcome displaces older ones while memory is short.
const LARGE_BYTES: usize = 64 * 1024;
/// How long an outcome is kept. By then, its caller has long asked for it.
const MAX_AGE: Duration = Duration::from_secs(30);

/// Makes a command the forwarded write with this number. If `answer` is empty, the caller wants the
/// command's outcome. Otherwise it wants `answer`, if the transaction succeeds.
pub fn number_forwarded(command: &mut Command, caller: WriteNumber, answer: Bytes) {
    let WriteNumber { start, number, .. } = caller;
    command.number = Some(caller);
    command.answers = vec![LoggedAnswer { start, number: number | ALONE, answer }];
}

/// Whether a command has the transactions of a batch.
pub(crate) fn is_batch(command: &Command) -> bool {
    command.answers.first().is_some_and(|first| first.number & ALONE == 0)
}

/// Whether this is the answer to a forwarded transaction in a batch.
pub(crate) fn is_forwarded_part(answer: &LoggedAnswer) -> bool {
    answer.number & (FIRST_FORWARDED | ALONE) == FIRST_FORWARDED
}

/// What a forwarded write has done.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeptOutcome {
    /// The encoded [`Applied`] of a command.
    Encoded(Bytes),
    /// An [`Applied`] with large values. It is not encoded, because that would copy them.
    Large(Box<Applied>),
    /// The answer to a transaction.
    Answered(TxnResult),
}

/// What a member knows of a forwarded write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// It was applied.
    Applied(KeptOutcome),
    /// It has no effect, and never will.
    Never,
    /// It may still be applied, but not below this index.
    Pending(u64),
    /// Its term is over, but this member lacks the outcomes of some entries that may contain it.
    Unknown,
}

/// The forwarded writes of an entry, each with the index of its command in the entry.
#[derive(Debug)]
pub(crate) struct Forwarded(Vec<(usize, LoggedAnswer)>);

impl Forwarded {
    pub(crate) fn among(commands: &[Command]) -> Self {
        let mut found = Vec::new();
        for (place, command) in commands.iter().enumerate() {
            for one in command.answers.iter().filter(|one| one.number >= FIRST_FORWARDED) {
                // A slice would retain the whole entry.
                let answer = Bytes::copy_from_slice(&one.answer);
                found.push((place, LoggedAnswer { number: one.number & !ALONE, answer, ..*one }));
            }
        }
        Self(found)
    }
}

/// The outcomes that a member keeps.
#[derive(Debug, Default)]
pub struct KeptOutcomes {
    /// The term of the last applied entry. It changes only under the lock.
    term: AtomicU64,
    kept: Mutex<Kept>,
}

#[derive(Debug, Default)]
struct Kept {
    /// In the order of the log.
    writes: VecDeque<KeptWrite>,
    bytes: usize,
    /// No outcome is missing from this index on.
    complete_from: u64,
}

#[derive(Debug)]
struct KeptWrite {
    /// The random number of the caller's start, and the caller's number for the write.
    id: (u64, u64),
    /// The index of the write's log entry.
    index: u64,
    applied_at: Instant,
    bytes: usize,
    outcome: KeptOutcome,
}

impl Kept {
    fn drop_oldest_while(&mut self, is_surplus: impl Fn(&Self, &KeptWrite) -> bool) {
        while self.writes.front().is_some_and(|oldest| is_surplus(self, oldest))
            && let Some(oldest) = self.writes.pop_front()
        {
            self.bytes -= oldest.bytes;
            self.complete_from = self.complete_from.max(oldest.index + 1);
        }
    }
}

/// What to keep of a write, and its bytes. `None` if it had no effect.
fn outcome_of(answer: Bytes, applied: &Applied) -> Option<(KeptOutcome, usize)> {
    match applied.outcome {
        Outcome::Rejected(_) => None,
        _ if answer.is_empty() => Some(match applied.outcome.value_bytes() {
            bytes if bytes > MAX_VALUE_BYTES => {
                (KeptOutcome::Large(Box::new(applied.clone())), applied.outcome.heap_bytes())
            }
            _ => {
                // The encoder's buffer may be many times as large.
                let encoded = Bytes::copy_from_slice(&encode_applied(applied));
                (KeptOutcome::Encoded(encoded.clone()), encoded.len())
            }
        }),
        Outcome::Txn { succeeded: true, .. } => {
            let (bytes, revision) = (answer.len(), applied.revision);
            Some((KeptOutcome::Answered(TxnResult { revision, answer }), bytes))
        }
        _ => None,
    }
}

impl KeptOutcomes {
    /// Keeps the outcomes of the forwarded writes in an applied entry, and drops the oldest
    /// outcomes to make room. `outcomes` has one element for each command of the entry.
    pub(crate) fn applied(
        &self,
        LogPosition { term, index }: LogPosition,
        Forwarded(writes): Forwarded,
        outcomes: &[Applied],
        value_limit: impl FnOnce() -> ValueLimit,
    ) {
        if writes.is_empty() && term == self.term.load(Relaxed) {
            return;
        }
        let most_bytes = MAX_BYTES + value_limit().bytes();
        let (applied_at, mut kept) = (Instant::now(), self.kept.lock());
        self.term.store(term, Relaxed);
        for (place, LoggedAnswer { start, number, answer }) in writes {
            let outcome = outcomes.get(place).and_then(|applied| outcome_of(answer, applied));
            let Some((outcome, bytes)) = outcome else { continue };
            let (id, bytes) = ((start, number), OVERHEAD_BYTES + bytes);
            let room = if bytes > LARGE_BYTES && memory::is_short() { bytes } else { most_bytes };
            kept.drop_oldest_while(|kept, _| {
                kept.bytes + bytes > room || kept.writes.len() >= MAX_COUNT
            });
            kept.bytes += bytes;
            kept.writes.push_back(KeptWrite { id, index, applied_at, bytes, outcome });
        }
    }

    /// Reports that a snapshot replaces the state. It may contain any write.
    pub(crate) fn replaced(&self, last: Option<LogPosition>) {
        let Some(LogPosition { term, index }) = last else { return };
        let mut kept = self.kept.lock();
        kept.complete_from = kept.complete_from.max(index + 1);
        self.term.fetch_max(term, Relaxed);
    }

    /// Frees the outcomes that nobody will ask for.
    pub fn drop_old(&self) {
        let mut kept = self.kept.lock();
        kept.drop_oldest_while(|_, oldest| oldest.applied_at.elapsed() > MAX_AGE);
        if kept.writes.is_empty() {
            kept.writes = VecDeque::new();
        }
    }

    /// Looks for a write that is in no entry below the index `from`.
    pub fn verdict(&self, write: WriteNumber, from: u64) -> Verdict {
        let kept = self.kept.lock();
        let mut newer = kept.writes.iter().rev().take_while(|one| one.index >= from);
        if let Some(found) = newer.find(|one| one.id == (write.start, write.number)) {
            return Verdict::Applied(found.outcome.clone());
        }
        let next = kept.writes.back().map_or(from, |last| from.max(last.index + 1));
        // (Whether the write's term is over, whether no outcome is missing from `from` on.)
        match (self.term.load(Relaxed) > write.term, kept.complete_from <= from) {
            (true, true) => Verdict::Never,
            (true, false) => Verdict::Unknown,
            (false, true) => Verdict::Pending(next),
            (false, false) => Verdict::Pending(from),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        error::Rejection,
        state::{CollectionResult, Operation, Score},
        time::UnixMillis,
    };

    fn write(nth: u64) -> WriteNumber {
        WriteNumber { start: 7, number: FIRST_FORWARDED + nth, term: 2 }
    }

    fn applied(outcome: Outcome) -> Applied {
        Applied { revision: 9, clock: UnixMillis(0), outcome }
    }

    /// Applies an entry of term 2 with one write.
    fn apply(kept: &KeptOutcomes, index: u64, nth: u64, answer: &'static str, done: Outcome) {
        let mut command = Command::new(Operation::Open);
        number_forwarded(&mut command, write(nth), answer.into());
        let (at, writes) = (LogPosition { term: 2, index }, Forwarded::among(&[command]));
        kept.applied(at, writes, &[applied(done)], || ValueLimit::new(8 << 20));
    }

    fn end_term(kept: &KeptOutcomes) {
        let at = LogPosition { term: 3, index: 1_000_000 };
        kept.applied(at, Forwarded::among(&[]), &[], || ValueLimit::LEAST);
    }

    fn pop(bytes: usize) -> Outcome {
        let elements = vec![(vec![1; bytes].into(), Score::default())];
        Outcome::Collection(CollectionResult { numbers: Vec::new(), elements })
    }

    #[test]
    fn only_the_attempt_with_an_effect_counts() {
        let kept = KeptOutcomes::default();
        let txn = |succeeded| Outcome::Txn { succeeded, results: Vec::new() };
        apply(&kept, 10, 1, "", Outcome::Rejected(Rejection::Frozen));
        apply(&kept, 11, 2, "stale", txn(false));
        apply(&kept, 12, 3, "", txn(false));
        for nth in [1, 2, 4] {
            assert_eq!(kept.verdict(write(nth), 10), Verdict::Pending(13));
        }
        apply(&kept, 13, 2, "reply", txn(true));
        end_term(&kept);
        let answered = KeptOutcome::Answered(TxnResult { revision: 9, answer: "reply".into() });
        let otherwise = KeptOutcome::Encoded(encode_applied(&applied(txn(false))));
        assert_eq!(
            [1, 2, 3, 4].map(|nth| kept.verdict(write(nth), 10)),
            [
                Verdict::Never,
                Verdict::Applied(answered),
                Verdict::Applied(otherwise),
                Verdict::Never
            ]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_missing_outcome_proves_nothing() {
        for cause in ["count", "bytes", "age", "snapshot"] {
            let kept = KeptOutcomes::default();
            match cause {
                "snapshot" => kept.replaced(Some(LogPosition { term: 2, index: 10 })),
                _ => apply(&kept, 10, 0, "", pop(5 << 20)),
            }
            match cause {
                "count" => (1..=MAX_COUNT as u64)
                    .for_each(|nth| apply(&kept, 10 + nth, nth, "", Outcome::Done)),
                "bytes" => apply(&kept, 11, 1, "", pop(12 << 20)),
                _ => tokio::time::advance(2 * MAX_AGE).await,
            }
            kept.drop_old();
            assert_eq!(kept.verdict(write(0), 10), Verdict::Pending(10), "{cause}");
            end_term(&kept);
            assert_eq!(kept.verdict(write(0), 10), Verdict::Unknown, "{cause}");
            assert_eq!(kept.verdict(write(1 << 30), 11), Verdict::Never, "{cause}");
        }
    }

    #[test]
    fn a_large_outcome_counts_the_list_of_its_elements() {
        let elements = vec![(vec![1; 20].into(), Score::default()); 100_000];
        let least = size_of_val(&elements[..]);
        let done = Outcome::Collection(CollectionResult { numbers: Vec::new(), elements });
        let (_, bytes) = outcome_of(Bytes::new(), &applied(done)).unwrap();
        assert!(bytes > least, "{bytes}");
    }

    #[test]
    fn the_largest_pop_stays_beside_thousands_of_writes() {
        let kept = KeptOutcomes::default();
        apply(&kept, 0, 0, "", pop(12 << 20));
        (1..10_000).for_each(|nth| apply(&kept, nth, nth, "", Outcome::Done));
        assert!(matches!(kept.verdict(write(0), 0), Verdict::Applied(KeptOutcome::Large(_))));
    }
}
