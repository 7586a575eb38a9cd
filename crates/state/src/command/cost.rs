//! Estimates what a command costs before it runs, from what it carries and what its keys hold.
//!
//! Nodes use the estimate to size entries and messages, and to wait for memory. The state may
//! change before the command is applied, so no result depends on the estimate: apply measures the
//! real cost with its own *meter*.

use std::{cell::LazyCell, ops::Deref};

use xxhash_rust::xxh3::xxh3_64;

use crate::{
    ANSWERED_ELEMENT_BYTES, CollectionQuery, Command, DELETE_SLICE, Edit, Elements,
    LARGEST_VALUE_BYTES, MAX_EDIT_ELEMENTS, MAX_KEYSPACES, MAX_VALUE_BYTES, Machine, Operation,
    Txn, TxnOperation, ValueLimit, ValueType, Wanted,
    apply::{ELEMENT_BYTES, Visit},
    eviction::EVICTION_SLICE,
    keyspace::Keyspace,
};

/// The memory of an operation while it is applied: its decoded form, its key, and a rollback.
const OPERATION_MEMORY: usize = 450;
/// The work of an operation besides its bytes.
const OPERATION_WORK: usize = 256;
/// Checking this many keys of a hashed read set takes one step.
const READS_IN_STEP: usize = 32;
/// Copying or returning this many bytes counts as one step. That limits such bytes in an entry, so
/// the meter seldom has to postpone a command.
const STEP_BYTES: usize = 4 * 1024;
/// The assumed size of a packed element, to estimate how many elements a value has.
const PACKED_BYTES: usize = 16;
/// Operations and elements are many if they take this much memory besides their bytes.
const MANY_OPERATIONS_MEMORY: usize = 10 * 1024 * 1024;

/// The cost of a command.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Cost {
    /// Its time in apply, as a number of plain operations.
    pub steps: usize,
    /// The bytes that apply writes, copies and compares. `usize::MAX` if the command may change
    /// more than the keys that it names.
    pub work: usize,
    /// The memory of the command itself during apply. The meter bounds its copies of stored values.
    pub memory: usize,
    /// The counted bytes by which a keyspace may grow.
    pub growth: usize,
    /// The bytes of the whole values that it would return now.
    pub returned_values: usize,
    /// The bytes of the elements that it would return now.
    pub returned_elements: usize,
    /// The number of those elements.
    pub answered: usize,
    /// The elements of lists that it compares.
    pub compared: usize,
    /// The [bytes](crate::Published::bytes) of its Pub/Sub messages.
    pub published: usize,
    /// The part of `memory` that does not depend on the lengths of keys and values.
    overhead: usize,
    /// The time of its [visits](Visit) of stored elements, which `steps` includes in the end.
    visits: usize,
}

impl Cost {
    /// The cost of a command. Most commands do not depend on the state, and do not call `state`.
    pub fn of<S: Deref<Target = Machine>>(command: &Command, state: impl FnOnce() -> S) -> Self {
        Self::of_next(command, &LazyCell::new(state), &mut Added::default())
    }

    /// The costs of the commands of an entry. Each may meet the elements that earlier ones add.
    pub fn of_entry(commands: &[Command], state: &Machine) -> impl Iterator<Item = Self> {
        let (state, mut added) = (LazyCell::new(move || state), Added::default());
        commands.iter().map(move |command| Self::of_next(command, &state, &mut added))
    }

    fn of_next<S: Deref<Target = Machine>>(
        command: &Command,
        state: &LazyCell<S, impl FnOnce() -> S>,
        added: &mut Added,
    ) -> Self {
        let stored = |key: &[u8]| state.stored_size(command.keyspace, key);
        let mut estimate = Estimate { cost: Self::default(), longest: 0, added, stored: &stored };
        estimate.add(&command.operation);
        let cost = estimate.cost;
        Self {
            steps: cost.steps + cost.visits / Visit::STEP,
            work: cost.work.saturating_add(cost.visits),
            memory: cost.memory + cost.overhead,
            ..cost
        }
    }

    /// Whether it has tens of thousands of operations, or several times as many elements.
    pub fn has_many_operations(&self) -> bool {
        self.overhead > MANY_OPERATIONS_MEMORY
    }

    /// The memory of the values that apply creates, and of the elements that it returns.
    pub fn created_bytes(&self, limit: ValueLimit) -> u64 {
        let answer = self.answered.min(limit.answered_elements()) * ANSWERED_ELEMENT_BYTES;
        (self.growth as u64).min(limit.allowance()) + answer as u64
    }

    fn max(self, other: Self) -> Self {
        Self {
            steps: self.steps.max(other.steps),
            work: self.work.max(other.work),
            memory: self.memory.max(other.memory),
            growth: self.growth.max(other.growth),
            returned_values: self.returned_values.max(other.returned_values),
            returned_elements: self.returned_elements.max(other.returned_elements),
            answered: self.answered.max(other.answered),
            compared: self.compared.max(other.compared),
            published: self.published.max(other.published),
            overhead: self.overhead.max(other.overhead),
            visits: self.visits.max(other.visits),
        }
    }
}

/// The current size of a stored key; all 0 if the key is missing.
#[derive(Default)]
struct StoredSize<'a> {
    /// The bytes of its value, as a Get returns it.
    value: usize,
    /// The bytes that the key counts towards max memory.
    counted: usize,
    elements: usize,
    tree: Option<&'a Elements>,
    /// Whether the meter counts only the changed pages of the value.
    is_paged: bool,
}

/// The most elements that earlier operations add to each key. Keys share a few counters.
#[derive(Default)]
struct Added([usize; 32]);

impl Added {
    fn to(&mut self, key: &[u8]) -> &mut usize {
        &mut self.0[xxh3_64(key) as usize % 32]
    }
}

impl Machine {
    fn stored_size(&self, keyspace: u32, key: &[u8]) -> StoredSize<'_> {
        let found = self.visible(keyspace).and_then(|all| Some((all, all.get(key)?)));
        let Some((keyspace, record)) = found else { return StoredSize::default() };
        let counted = keyspace.bytes_of(record) as usize;
        let value = match record.value_type() {
            // A Get packs the fields into one value.
            ValueType::LargeHash => counted.min(MAX_VALUE_BYTES),
            _ => record.value_len(),
        };
        let elements = match record.value_type() {
            ValueType::Hash => value.div_ceil(PACKED_BYTES),
            _ => record.summary().map_or(0, |all| all.count as usize),
        };
        let (tree, is_paged) = (keyspace.tree(record), record.counts_pages(self.feature_level));
        StoredSize { value, counted, elements, tree, is_paged }
    }
}

/// Adds up the cost of the operations of one command.
struct Estimate<'a> {
    cost: Cost,
    /// The longest value that the command has written so far. Any key may have it by now.
    longest: usize,
    added: &'a mut Added,
    /// Looks up a key in the current state.
    stored: &'a dyn Fn(&[u8]) -> StoredSize<'a>,
}

impl<'a> Estimate<'a> {
    /// Adds the cost of an operation. The match is exhaustive, so that a new operation needs a
    /// cost.
    fn add(&mut self, operation: &Operation) {
        match operation {
            Operation::Set { key, value, value_type, return_previous, .. } => {
                self.returns(key, *return_previous);
                let packed = if value_type.has_elements() { value.len() } else { 0 };
                self.add_elements(operation, key, (packed / PACKED_BYTES).min(MAX_EDIT_ELEMENTS));
            }
            Operation::Delete { key, return_previous: returns, .. }
            | Operation::Touch { key, return_value: returns, .. } => {
                self.returns(key, *returns);
                self.add_on_keys(operation, 0);
            }
            Operation::Increment { .. }
            | Operation::ClaimFill { .. }
            | Operation::KeepFill { .. }
            | Operation::Lock { .. }
            | Operation::KeepLock { .. }
            | Operation::Unlock { .. } => self.add_on_keys(operation, 0),
            Operation::EditHash { key, edit } => {
                self.add_elements(operation, key, edit.fields());
                // A new TTL may copy the field. Assume fields of the average size.
                if let retimed @ 1.. = edit.retimed().count() {
                    let hash = (self.stored)(key);
                    self.add_metered(retimed * (hash.counted / hash.elements.max(1)));
                }
            }
            Operation::Edit { key, edit: Edit::RemoveSpan(span), .. } => {
                self.add_on_keys(operation, 1);
                // A packed collection loses any span in one move.
                let stored = (self.stored)(key).tree.map_or(0, |all| span.len_in(all));
                self.cost.visits += Visit::Seek.of(stored + *self.added.to(key));
            }
            Operation::Edit { key, edit, .. } => {
                self.add_elements(operation, key, edit.count());
                self.add_search(key, edit.is_search());
            }
            Operation::Take { key, take, .. } => {
                self.add_on_keys(operation, 0);
                self.cost.steps += 1;
                let most = take.count.try_into().unwrap_or(usize::MAX);
                self.answer(key, &(self.stored)(key), most, Visit::Seek, operation.answer_limit());
                take.to.iter().for_each(|(to, _)| *self.added.to(to) += 1);
            }
            Operation::Transfer { from, to, copies } => {
                self.add_on_keys(operation, 0);
                let source = self.transfer(from, to);
                self.longest = self.longest.max(source.counted);
                self.cost.growth += if *copies { self.longest } else { 0 };
                self.work(source.value);
            }
            Operation::Overwrite { key, .. } | Operation::Patch { key, .. } => {
                self.add_on_keys(operation, 0);
                let StoredSize { value: old, is_paged, .. } = (self.stored)(key);
                let end = operation.longest().value.min(LARGEST_VALUE_BYTES);
                self.longest = self.longest.max(old).max(end);
                self.cost.growth += end.saturating_sub(old);
                self.add_metered(if is_paged {
                    operation.changed_bytes(old)
                } else {
                    self.longest
                });
            }
            Operation::Publish(messages) => {
                self.add_base_cost(operation.payload_bytes(), messages.len());
                self.cost.published += crate::Published::bytes_of(messages);
            }
            Operation::Named { write, .. } => self.add(write),
            Operation::Batch(operations) => operations.iter().for_each(|part| self.add(part)),
            Operation::Txn(txn) => {
                self.add_txn(txn);
                self.cost.published +=
                    txn.messages.as_ref().map_or(0, |all| crate::Published::bytes_of(all.logged()));
            }
            Operation::Relocate { from, to, .. } => {
                self.add_beyond_keys(operation, 2);
                self.cost.growth += self.transfer(from, to).counted;
            }
            Operation::DeleteSlice { .. } | Operation::DeleteSliceOf { .. } => {
                self.add_beyond_keys(operation, DELETE_SLICE);
            }
            Operation::CreateKeyspace { .. }
            | Operation::SetKeyspace { .. }
            | Operation::SetLimits { .. }
            | Operation::SetShards { .. }
            | Operation::SetBudget(_)
            | Operation::SetSurcharge { .. } => self.add_beyond_keys(operation, MAX_KEYSPACES),
            Operation::Step(_) => self.add_beyond_keys(operation, 64),
            // Few enough steps that the writes of clients fit into the same entry.
            Operation::Copy(_) => self.add_beyond_keys(operation, 256),
            // Each fills an entry.
            Operation::Assemble { .. } | Operation::Evict { .. } => {
                self.add_beyond_keys(operation, EVICTION_SLICE);
            }
            Operation::Stage { .. }
            | Operation::OpenSession { .. }
            | Operation::CloseSession { .. }
            | Operation::DropKeyspace
            | Operation::RaiseRevision(_)
            | Operation::TrimHistory(_)
            | Operation::SetValueLimit(_)
            | Operation::Piece { .. }
            | Operation::RaiseLevel(_)
            | Operation::Open
            | Operation::RecordBoot { .. } => self.add_beyond_keys(operation, 1),
        }
    }

    /// Adds the conditions of a transaction, and the higher cost of its two branches.
    fn add_txn(&mut self, txn: &Txn) {
        let reads = txn.hashed_reads.as_ref().map_or(0, |reads| reads.keys.len());
        self.cost.steps += txn.compares.len() + reads / READS_IN_STEP;
        // Earlier entries have the operations of a staged transaction, so its keys are unknown.
        self.work(if txn.staged.is_some() { usize::MAX } else { 0 });
        self.cost.memory += 2 * txn.condition_bytes();
        self.cost.overhead += OPERATION_MEMORY * txn.compares.len();
        let before = self.cost;
        txn.then.iter().for_each(|part| self.add_part(part));
        let then = std::mem::replace(&mut self.cost, before);
        txn.otherwise.iter().for_each(|part| self.add_part(part));
        self.cost = self.cost.max(then);
    }

    fn add_part(&mut self, part: &TxnOperation) {
        match part {
            TxnOperation::Write(operation) => {
                // To roll back, a transaction may copy the nodes of the trees that it changes.
                self.cost.steps += 1;
                return self.add(operation);
            }
            TxnOperation::Get(key) => self.returns(key, true),
            TxnOperation::Query(key, query) => self.add_query(key, query),
        }
        self.add_base_cost(part.payload_bytes(), 1);
    }

    fn add_query(&mut self, key: &[u8], query: &CollectionQuery) {
        let number = |count: u64| count.try_into().unwrap_or(usize::MAX);
        let (mut stored, most) = match &query.wanted {
            Wanted::Count(_) | Wanted::Rank { .. } => return,
            Wanted::Find { .. } => return self.add_search(key, true),
            Wanted::Scores(names) | Wanted::Members(names) | Wanted::Deadlines(names) => {
                self.cost.returned_elements += query.answer_limit();
                return self.cost.visits += Visit::Seek.of(names.len());
            }
            Wanted::Fields(names) => ((self.stored)(key), names.len()),
            Wanted::Scan { .. } => ((self.stored)(key), usize::MAX),
            Wanted::Elements { most, .. } | Wanted::Random { count: most, .. } => {
                ((self.stored)(key), number(*most))
            }
        };
        // A tree knows how many elements a part has. A random choice may repeat them.
        let most = match (&query.wanted, stored.tree) {
            (Wanted::Random { repeats: true, .. }, _) => {
                let average = stored.counted / stored.elements.max(1);
                stored.elements = most.min(query.answer_limit());
                stored.counted = stored.elements * average;
                most
            }
            (_, Some(tree)) => most.min(query.cost(tree).steps + *self.added.to(key)),
            (_, None) => most,
        };
        self.answer(key, &stored, most, Visit::Answer, query.answer_limit());
    }

    /// Adds an answer with at most `most` elements of a key, and at most `limit` bytes. Assumes
    /// elements of the average size.
    fn answer(&mut self, key: &[u8], of: &StoredSize, most: usize, visit: Visit, limit: usize) {
        let count = most.min(of.elements + *self.added.to(key));
        let bytes = count.saturating_mul(of.counted / of.elements.max(1)).min(limit);
        self.cost.visits += visit.of(count);
        self.cost.returned_elements += bytes;
        self.cost.answered = self.cost.answered.saturating_add(count);
        self.add_metered(bytes);
    }

    /// Notes that a key gets the elements of another one, and returns the size of that.
    fn transfer(&mut self, from: &[u8], to: &[u8]) -> StoredSize<'a> {
        let source = (self.stored)(from);
        *self.added.to(to) = (source.elements + *self.added.to(from)).max(*self.added.to(to));
        source
    }

    /// Adds an operation that carries elements, and may add them to its key.
    fn add_elements(&mut self, operation: &Operation, key: &[u8], elements: usize) {
        self.add_on_keys(operation, elements);
        if elements > 0 {
            *self.added.to(key) += elements;
        }
    }

    /// Adds an operation that changes only the keys that it names, and carries `elements` elements.
    fn add_on_keys(&mut self, operation: &Operation, elements: usize) {
        let (payload, overhead) = (operation.payload_bytes(), elements * ELEMENT_BYTES);
        self.add_base_cost(payload, 1 + elements);
        self.longest = self.longest.max(payload);
        self.cost.overhead += overhead.saturating_sub(ELEMENT_BYTES);
        self.cost.growth += Keyspace::counted(payload + overhead) as usize;
    }

    /// Adds an operation that may change more than the keys that it names.
    fn add_beyond_keys(&mut self, operation: &Operation, steps: usize) {
        self.add_base_cost(operation.payload_bytes(), steps);
        self.work(usize::MAX);
    }

    /// Adds the base cost of any operation with `payload` bytes.
    fn add_base_cost(&mut self, payload: usize, steps: usize) {
        self.cost.steps += steps;
        self.cost.memory += 2 * payload;
        self.cost.overhead += OPERATION_MEMORY;
        self.work(payload + OPERATION_WORK);
    }

    /// Adds the cost of returning the key's value, if the operation asks for it.
    fn returns(&mut self, key: &[u8], is_wanted: bool) {
        if is_wanted {
            let bytes = (self.stored)(key).value.max(self.longest);
            self.cost.returned_values += bytes;
            self.add_metered(bytes);
        }
    }

    /// Adds the cost of comparing all elements of the key, if the operation is a search.
    fn add_search(&mut self, key: &[u8], is_search: bool) {
        if is_search {
            let elements = (self.stored)(key).elements;
            self.cost.compared += elements;
            self.cost.visits += Visit::Compare.of(elements + *self.added.to(key));
        }
    }

    /// Adds stored bytes that apply copies or returns, and that the meter therefore counts.
    fn add_metered(&mut self, bytes: usize) {
        self.cost.steps += bytes / STEP_BYTES;
        self.work(bytes);
    }

    fn work(&mut self, bytes: usize) {
        self.cost.work = self.cost.work.saturating_add(bytes);
    }
}
