//! Transactions: compare, then run one of two branches completely or not at all.
//!
//! The branch changes the keyspace directly, at one revision. If an operation is rejected or the
//! keyspace is full, a copy from before the branch replaces it. Keyspaces are copied on write, so
//! the copy itself is cheap, but not the writes after it. A [`Forecast`] tells whether it is
//! needed.
//!
//! An optimistic transaction has already run on a snapshot. Its conditions are its read set
//! (compares, and `hashed_reads`), and its branch repeats its writes.

use std::collections::HashSet; // lookup only: keys of a condition

use bytes::Bytes;

use super::{Change, METERED_LEVEL, Pass, Shared, data::check_type, forecast::Forecast};
use crate::{
    Cause, Compare, DATABASES_LEVEL, HashedReadSet, LARGE_VALUES_LEVEL, ONE_ELEMENT_BYTES, Outcome,
    Position, Relation, ResultDigest, Test, Txn, TxnOperation, ValueType, database_id,
    elements::fields::find,
    error::Rejection,
    hash_of_key,
    keyspace::Keyspace,
    machine::{hash::EntryHash, leases::Leases},
    map::Record,
    planted::{self, Bug},
    time::UnixMillis,
};

/// The savepoint for a rollback: all that a transaction may change, as it was before.
struct Savepoint {
    keyspace: Keyspace,
    revision: u64,
    hash: EntryHash,
    claims: Leases,
    /// The number of changes in the history.
    changes: usize,
}

impl Change<'_> {
    /// Evaluates the conditions, runs the chosen branch, and evicts for it. Rolls back on an error.
    pub(crate) fn transact(&mut self, txn: &Txn) -> Result<Outcome, Rejection> {
        // Remove expired keys first, each at its own revision. They stay removed even if the
        // transaction fails.
        for compare in &txn.compares {
            self.current(&compare.key);
            if let Test::Locked(_) = compare.test {
                self.claims.settle(self.id, &compare.key, self.clock);
            }
        }
        let hashed_reads = txn.hashed_reads.as_ref();
        let succeeded = hashed_reads.is_none_or(|hashed_reads| self.is_untouched(hashed_reads))
            && txn.compares.iter().all(|compare| self.holds(compare))
            && self.history.are_untouched(self.id, Some(self.keyspace), &txn.compares);
        let branch = if succeeded { &txn.then } else { &txn.otherwise };
        let mut forecast = Forecast::at_level(self.feature_level);
        for operation in branch {
            let mut keys = operation.keys();
            let found = keys.next().and_then(|key| self.current(key));
            // `current` removes the expired keys among the operation's other keys, too.
            keys.for_each(|key| drop(self.current(key)));
            forecast.add(operation, found.as_ref());
        }
        self.meter.begin_txn(txn.payload_bytes());
        let may_fail = forecast.may_fail(self, txn.independent);
        // The size to which the keyspace must shrink after the branch.
        let bound = self.bound(self.keyspace.effective_cap.unwrap_or(u64::MAX));
        let before = may_fail.then(|| self.savepoint());
        self.shared = Shared::Coming;
        let done = match hashed_reads {
            Some(_) if self.feature_level >= METERED_LEVEL => self.run_second_pass(branch, txn),
            _ => self.branch(branch, txn),
        };
        let created = self.meter.end_txn();
        debug_assert!(
            forecast.is_unbounded || created <= forecast.created(),
            "a transaction has created {created} bytes, more than its forecast"
        );
        debug_assert!(
            forecast.is_unbounded
                || !forecast.is_complete
                || hashed_reads.is_some()
                || done.iter().flatten().map(Outcome::value_bytes).sum::<usize>() as u64
                    <= forecast.answered,
            "a transaction has a larger answer than its forecast"
        );
        let changed = self.shared == Shared::Taken;
        self.shared = Shared::No;
        let done = done.and_then(|results| {
            if changed {
                self.make_room_after(branch, bound)?;
            }
            Ok(Outcome::Txn { succeeded, results })
        });
        if done.is_err() {
            debug_assert!(before.is_some(), "a transaction failed against the forecast: {done:?}");
            before.into_iter().for_each(|before| self.restore(before));
        }
        done
    }

    fn savepoint(&self) -> Savepoint {
        Savepoint {
            keyspace: self.keyspace.clone(),
            revision: *self.revision,
            hash: self.hash.clone(),
            claims: self.claims.clone(),
            changes: self.history.len(),
        }
    }

    fn restore(&mut self, before: Savepoint) {
        let Savepoint { keyspace, revision, hash, claims, changes } = before;
        (*self.keyspace, *self.revision, *self.hash, *self.claims) =
            (keyspace, revision, hash, claims);
        if !planted::has(Bug::AbortedChanges) {
            self.history.truncate(changes);
        }
    }

    /// Runs the writes of an optimistic transaction. Its only result is their digest.
    fn run_second_pass(
        &mut self,
        branch: &[TxnOperation],
        txn: &Txn,
    ) -> Result<Vec<Outcome>, Rejection> {
        let mut digest = ResultDigest::default();
        self.pass = Pass::Second;
        let done = branch.iter().enumerate().try_for_each(|(index, operation)| {
            self.step(txn, index, operation).map(|outcome| digest.add(operation, &outcome))
        });
        self.pass = Pass::Only;
        done.map(|()| digest.into_results())
    }

    /// Runs one operation. An error aborts the transaction.
    fn step(
        &mut self,
        txn: &Txn,
        index: usize,
        operation: &TxnOperation,
    ) -> Result<Outcome, Rejection> {
        let done = match operation {
            TxnOperation::Get(key) => {
                let found = self.current(key);
                Ok(Outcome::Got(found.map(|found| self.keyspace.whole(&found))))
            }
            TxnOperation::Query(key, look) => self.query(key, look),
            TxnOperation::Write(operation) => self.operate(operation),
        };
        self.meter.check()?;
        // In an `independent` transaction, most rejections are only that operation's outcome.
        done.or_else(|rejection| match rejection {
            Rejection::AnswerTooLarge { .. } | Rejection::TooCostly { .. } => Err(rejection),
            _ if !txn.independent => {
                Err(Rejection::Txn { index: index as u32, rejection: Box::new(rejection) })
            }
            _ if rejection.aborts() && self.feature_level >= METERED_LEVEL => Err(rejection),
            _ => Ok(Outcome::Rejected(rejection)),
        })
    }

    /// Runs the operations of a branch, and collects their results within the response's limit.
    fn branch(&mut self, branch: &[TxnOperation], txn: &Txn) -> Result<Vec<Outcome>, Rejection> {
        // With `hashed_reads`, the proposing node knows the results from its run on a snapshot.
        let (independent, has_results) = (txn.independent, txn.hashed_reads.is_none());
        let (mut answered, mut large, mut elements) = (0, 0, 0);
        let mut results = Vec::with_capacity(if has_results { branch.len() } else { 0 });
        for (index, operation) in branch.iter().enumerate() {
            let outcome = self.step(txn, index, operation)?;
            answered += outcome.value_bytes();
            // `large` is exempt from the limit: all large values of an optimistic transaction, or
            // else the largest one of an independent transaction or of a Take that allows it.
            if answered > ONE_ELEMENT_BYTES {
                large = match outcome.large_bytes() {
                    bytes if txn.is_optimistic() => large + bytes,
                    bytes if independent || operation.takes_any() => large.max(bytes),
                    _ => large,
                };
            }
            if answered - large > self.answer_limit {
                return Err(Rejection::AnswerTooLarge { limit: self.answer_limit as u64 });
            }
            elements += outcome.elements();
            self.meter.check_answer(elements)?;
            results.extend(has_results.then_some(outcome));
        }
        Ok(results)
    }

    /// Whether a compare holds now, as far as the record of its key tells.
    pub(crate) fn holds(&self, compare: &Compare) -> bool {
        let record = self.keyspace.live(&compare.key, self.clock);
        match &compare.test {
            Test::Exists(wanted) => record.is_some() == *wanted,
            Test::Version(relation, version) => {
                relates(*relation, &record.map_or(0, Record::version), version)
            }
            Test::Value(relation, value) => {
                let record = record.filter(|record| record.summary().is_none());
                // One more byte than the given value has decides the order.
                let stored = record.map(|record| record.read(0..value.len() + 1));
                stored.is_some_and(|stored| relates(*relation, &*stored, &value[..]))
            }
            Test::Fields(fields) => self.has_fields(record, fields),
            Test::Locked(token) => self.holds_lock(&compare.key, *token),
            unchanged @ Test::Unchanged { .. } => *unchanged == Test::unchanged(record),
            &Test::Untouched { version, deadline, .. } => {
                Test::Unchanged { version, deadline } == Test::unchanged(record)
            }
        }
    }
}

impl Change<'_> {
    /// Whether no key of the read set has changed or expired since it was read. If the history does
    /// not reach back to that revision, the keys count as changed.
    fn is_untouched(&self, hashed_reads: &HashedReadSet) -> bool {
        let HashedReadSet { since, from, until, keys } = hashed_reads;
        // At the present clock, the same keys must exist as on the snapshot.
        if self.clock < *from || until.is_some_and(|until| self.clock >= until) {
            return false;
        }
        // Another shard has had the keyspace since, and its changes are not here.
        if *since < self.keyspace.arrival.since {
            return false;
        }
        if keys.is_empty() && self.feature_level >= METERED_LEVEL {
            return true;
        }
        let since = Position::after(*since);
        // Before `METERED_LEVEL`, the history of all keyspaces must reach back, not only this
        // one's.
        let is_known = self.feature_level >= METERED_LEVEL || since >= self.history.floor();
        let Some(own) = self.history.of_keyspace_since(self.id, since).filter(|_| is_known) else {
            return keys.is_empty() && self.feature_level >= LARGE_VALUES_LEVEL;
        };
        let mut own = own.peekable();
        if own.peek().is_none() {
            return true;
        }
        let keys: HashSet<u64> = keys.iter().copied().collect(); // lookup only: no order matters
        // The keys may have been read in a database that this keyspace has adopted since.
        let database =
            database_id(&self.keyspace.name).filter(|_| self.feature_level >= DATABASES_LEVEL);
        let was_read = |key: &[u8]| {
            [self.id].into_iter().chain(database).any(|id| keys.contains(&hash_of_key(id, key)))
        };
        own.all(|change| change.cause != Cause::Cleared && !was_read(change.key()))
    }

    /// Whether each named field of a hash has the given value, or is missing for `None`.
    fn has_fields(&self, record: Option<&Record>, fields: &[(Bytes, Option<Bytes>)]) -> bool {
        if check_type(ValueType::Hash, record).is_err() {
            return false;
        }
        let elements = record.and_then(|record| self.keyspace.tree(record));
        let packed = record.filter(|_| elements.is_none()).map(Record::value).unwrap_or_default();
        fields.iter().all(|(name, value)| {
            let found = match elements {
                Some(elements) => elements.field(name),
                None => find(&packed, name),
            };
            found == value.as_deref()
        })
    }
}

impl Test {
    /// The test of `WATCH` for a key that passed this `Unchanged` at the revision `since`.
    #[must_use]
    pub fn watched_since(self, since: u64) -> Self {
        match self {
            Self::Unchanged { version, deadline } => Self::Untouched { version, deadline, since },
            other => other,
        }
    }

    /// The test that a key still has this record's version and deadline, or is still missing.
    pub(crate) fn unchanged(record: Option<&Record>) -> Self {
        Self::Unchanged {
            version: record.map_or(0, Record::version),
            deadline: record.and_then(Record::deadline).map(UnixMillis),
        }
    }
}

fn relates<T: Ord + ?Sized>(relation: Relation, stored: &T, given: &T) -> bool {
    match relation {
        Relation::Equal => stored == given,
        Relation::NotEqual => stored != given,
        Relation::Less => stored < given,
        Relation::Greater => stored > given,
    }
}
