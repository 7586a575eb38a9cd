//! [`CheckedTxn`]: checks the caller's rights while a transaction runs on a copy, and keeps the
//! error that aborts it.
//!
//! A right is checked before its key is touched. Otherwise the time that a transaction takes, or
//! the way in which it fails, would tell what a hidden key has. Each access is also a checkpoint of
//! the request's [`quota`].

use bytes::Bytes;

use super::reach::Reach;
use crate::{
    admission::{
        Collection,
        quota::{self, STEP_BYTES},
    },
    error::{Error, Result},
    service::{Frontend, MAX_ATOMIC_READ_BYTES, outcomes::typed},
    state::{
        ANY_ELEMENT_ROOM, CollectionQuery, CollectionResult, Compare, Edit, Event, Extent,
        Operation, OptimisticTxn, Outcome, Right, Span, Take, Touched, ValueLimit, ValueType,
        Versioned, View, Wanted,
    },
};

/// Checks a right to a part of the keyspace.
type Check<'a> = &'a dyn Fn(&Extent<'_>, Right) -> Result<()>;

/// The elements that a search of a list compares in one step of the quota.
const COMPARED_PER_STEP: usize = 8;
/// The bytes of packed elements whose unpacking counts as one step of the quota.
const PACKED_BYTES: usize = 16;
/// The memory that a write needs for each element, besides its bytes: for its place in a tree, or
/// for the nodes of the tree that its removal copies.
const ELEMENT_BYTES: usize = 96;

/// A transaction for a caller that may have rights to a part of the keyspace only.
pub struct CheckedTxn<'a> {
    txn: &'a mut OptimisticTxn,
    check: Check<'a>,
    /// The keys that the transaction may use. Set only where keys must share a hash slot.
    reach: Option<&'a Reach>,
    /// The node that has the history of changes. Without one, no watched key counts as untouched.
    node: Option<&'a Frontend>,
    /// The error that has aborted the transaction. Nothing is allowed afterwards.
    aborted: &'a mut Option<Error>,
    /// The number of writes by other transactions before this one.
    others: usize,
}

impl<'a> CheckedTxn<'a> {
    /// `aborted` gets the error that aborts the transaction.
    pub fn new(
        txn: &'a mut OptimisticTxn,
        check: Check<'a>,
        aborted: &'a mut Option<Error>,
    ) -> Self {
        let others = txn.writes();
        Self { txn, check, reach: None, node: None, aborted, others }
    }

    /// Lets `WATCH` ask the history of changes of the node that has made the copy.
    #[must_use]
    pub fn at(self, node: &'a Frontend) -> Self {
        Self { node: Some(node), ..self }
    }

    /// Limits the transaction to `reach`, if its keyspace requires keys to share a hash slot.
    #[must_use]
    pub fn within(self, reach: &'a Reach) -> Self {
        let has_slot_rule = self.txn.spread().is_some_and(|(_, has_rule)| has_rule);
        Self { reach: has_slot_rule.then_some(reach), ..self }
    }

    /// Checks the number of elements that one write names.
    ///
    /// # Errors
    /// `Invalid`, which aborts the transaction.
    pub fn check_elements(&mut self, count: usize) -> Result<()> {
        self.value_limit().check_elements(count).map_err(|error| self.abort(error))
    }

    /// As [`OptimisticTxn::metadata_capacity`].
    pub fn metadata_capacity(&self) -> usize {
        usize::try_from(self.txn.metadata_capacity()).unwrap_or(usize::MAX)
    }

    /// As [`OptimisticTxn::uses_keys`].
    pub fn uses_keys(&self) -> bool {
        self.txn.uses_keys()
    }

    /// As [`OptimisticTxn::publish`]. The caller checks the rights to the channels.
    pub fn publish(&mut self, messages: crate::state::Messages) {
        self.txn.publish(messages);
    }

    /// Why the whole transaction fails, if it does.
    pub fn failed(&self) -> Option<Error> {
        self.aborted.clone().or_else(quota::failure)
    }

    /// Fails the whole transaction, unless it has failed already. Returns its error.
    pub fn abort(&mut self, error: Error) -> Error {
        self.failed().unwrap_or_else(|| self.aborted.insert(error).clone())
    }

    /// Aborts the transaction if `done` is an error that [aborts](Error::aborts), so that no
    /// command can ignore that error.
    fn judge<T>(&mut self, done: Result<T>) -> Result<T> {
        done.map_err(|error| if error.aborts() { self.abort(error) } else { error })
    }

    /// The value of a key, after the operations so far.
    ///
    /// # Errors
    /// If the caller may not read the key.
    pub fn get(&mut self, key: &Bytes) -> Result<Option<Versioned>> {
        self.allow(&Extent::key(key), Right::Read)?;
        Ok(self.txn.get(key))
    }

    /// The answer to a read of elements, after the operations so far.
    ///
    /// # Errors
    /// If the caller may not read the key, and as [`OptimisticTxn::query`].
    pub fn query(&mut self, key: &Bytes, query: &CollectionQuery) -> Result<CollectionResult> {
        self.allow(&Extent::key(key), Right::Read)?;
        let cost = self.txn.elements(key).ok().flatten().map(|all| query.cost(&all));
        let answer = |most| self.txn.query(key, query, most);
        let done =
            quota::pick(query.value_type, cost.unwrap_or_default(), MAX_ATOMIC_READ_BYTES, answer);
        self.judge(done)
    }

    /// A frozen copy of the elements of a key, after the operations so far. `None` if the key is
    /// missing.
    ///
    /// # Errors
    /// If the caller may not read the key, or its value has no elements.
    pub fn elements(&mut self, key: &Bytes) -> Result<Option<Collection>> {
        self.allow(&Extent::key(key), Right::Read)?;
        Ok(self.txn.elements(key)?.map(Collection::from))
    }

    /// Runs an operation: [`OptimisticTxn::write`].
    ///
    /// # Errors
    /// As that function, and if the caller may not write the key.
    pub fn write(&mut self, operation: Operation) -> Result<Outcome> {
        let mut allowed = Ok(());
        operation.touches(&mut |touched| {
            if let (Ok(()), Touched::Data(extent, right)) = (&allowed, touched) {
                allowed = self.allow(&extent, right);
            }
        });
        allowed?;
        quota::step(self.steps_of(&operation))?;
        // The commit would refuse too many elements, but only after their tree was built.
        let elements = operation.elements();
        self.check_elements(elements)?;
        quota::reserve(elements * ELEMENT_BYTES)?;
        let done = match operation {
            Operation::Take { key, value_type, take } => {
                self.take(&key, value_type, &take).map(Outcome::Collection)
            }
            other => self.txn.write(other),
        };
        self.judge(done)
    }

    /// Pops elements, up to as many bytes as a read may return. Below feature level 6, apply would
    /// return them too, so the lower limit of apply holds.
    fn take(
        &mut self,
        key: &Bytes,
        value_type: ValueType,
        take: &Take,
    ) -> Result<CollectionResult> {
        let within = |txn: &mut OptimisticTxn, most: usize| {
            let take = Take { most_bytes: most.max(ANY_ELEMENT_ROOM) as u64, ..take.clone() };
            typed(txn.write(Operation::Take { key: key.clone(), value_type, take })?)
        };
        if take.count <= 1 {
            return within(self.txn, 0);
        }
        let wanted =
            Wanted::Elements { span: Span::ALL, backwards: false, skip: 0, most: take.count };
        let cost =
            self.txn.elements(key)?.map(|all| CollectionQuery { value_type, wanted }.cost(&all));
        let answer = |most| within(self.txn, most);
        quota::pick(value_type, cost.unwrap_or_default(), MAX_ATOMIC_READ_BYTES, answer)
    }

    /// Estimates an operation's steps. It has no checkpoints, so they count before it runs.
    fn steps_of(&mut self, operation: &Operation) -> usize {
        let mut elements = |key| self.txn.elements(key).ok().flatten();
        let visited = match operation {
            Operation::Set { value, value_type, .. } if value_type.has_elements() => {
                value.len() / PACKED_BYTES
            }
            Operation::Edit { key, value_type, edit: Edit::RemoveSpan(span) } => {
                let (span, value_type) = (span.clone(), *value_type);
                let wanted = Wanted::Elements { span, backwards: false, skip: 0, most: u64::MAX };
                elements(key)
                    .map_or(0, |all| CollectionQuery { value_type, wanted }.cost(&all).steps)
            }
            search if search.is_search() => {
                search.keys().filter_map(elements).map(|all| all.len() / COMPARED_PER_STEP).sum()
            }
            _ => 0,
        };
        visited + operation.payload_bytes() / STEP_BYTES
    }

    /// As [`OptimisticTxn::value_limit`].
    pub fn value_limit(&self) -> ValueLimit {
        self.txn.value_limit()
    }

    /// See [`OptimisticTxn::used_keys`].
    pub fn used_keys(&self) -> usize {
        self.txn.used_keys()
    }

    /// Runs several operations, and takes back their writes if `run` fails.
    ///
    /// # Errors
    /// The error of `run`.
    pub fn attempt<T, E>(
        &mut self,
        run: impl FnOnce(&mut CheckedTxn<'_>) -> std::result::Result<T, E>,
    ) -> std::result::Result<T, E> {
        let Self { txn, check, reach, node, aborted, others } = self;
        let (check, reach, node, others) = (*check, *reach, *node, *others);
        txn.attempt(|txn| run(&mut CheckedTxn { txn, check, reach, node, aborted, others }))
    }

    /// Runs the writes of one command. The first one that has an effect sends `event` as its
    /// keyspace notification, and the others send none.
    pub fn named<T>(&mut self, event: Event, run: impl FnOnce(&mut Self) -> T) -> T {
        self.txn.name_writes(Some(event));
        let done = run(self);
        self.txn.name_writes(None);
        done
    }

    /// Whether the conditions of `WATCH` hold. Call this before the transaction's first operation.
    ///
    /// # Errors
    /// If the caller may not read a key.
    pub fn holds(&mut self, compares: &[Compare]) -> Result<bool> {
        compares.iter().try_for_each(|one| self.allow(&Extent::key(&one.key), Right::Read))?;
        // The history comes first. A condition that holds on the copy enters the log, where it
        // would fail the other transactions of a batch too.
        let are_untouched = match self.node {
            Some(node) => node.are_untouched(self.txn.keyspace(), compares),
            None => !compares.iter().any(Compare::needs_history),
        };
        Ok(are_untouched && compares.iter().all(|compare| self.txn.holds(compare)))
    }

    /// As [`OptimisticTxn::watched`].
    pub fn watched(&self) -> impl Iterator<Item = Compare> {
        self.txn.watched()
    }

    /// The keys that the operations have written so far.
    pub fn written(&self) -> impl Iterator<Item = &Bytes> {
        self.txn.written(self.others)
    }

    /// The keyspace after the operations so far, to read keys with a prefix. What is read in it
    /// does not join the read set.
    ///
    /// # Errors
    /// If the caller may not read all these keys.
    pub fn view(&mut self, prefix: &[u8]) -> Result<&View> {
        self.allow(&Extent::prefix(prefix), Right::Read)?;
        Ok(self.txn.view())
    }

    /// The number of keys after the operations so far.
    ///
    /// # Errors
    /// `CrossSlot`, or if the quota is exceeded.
    pub fn keys(&mut self) -> Result<u64> {
        self.allow_slots(&Extent::prefix(b""))?;
        let view = self.txn.view();
        view.expired().try_fold(view.keys(), |keys, _| quota::step(1).map(|()| keys - 1))
    }

    /// Precedes every use of keys: checks the quota, the permission, and the hash slot.
    fn allow(&mut self, part: &Extent<'_>, right: Right) -> Result<()> {
        quota::check()?;
        if self.aborted.is_none() {
            self.judge((self.check)(part, right))?;
        }
        self.allow_slots(part)
    }

    /// Fails if the transaction was aborted, or if the keys are outside its reach.
    fn allow_slots(&mut self, part: &Extent<'_>) -> Result<()> {
        match (&self.aborted, self.reach) {
            (Some(error), _) => Err(error.clone()),
            (None, Some(reach)) => self.judge(reach.check(part)),
            (None, None) => Ok(()),
        }
    }
}
