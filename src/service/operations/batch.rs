//! Which consecutive requests are executed together.
//!
//! Writes in one keyspace become one command, and so one log entry. Reads become one query. If
//! reads and writes take turns, each change would cost an entry: then the reads join the command of
//! the writes. They never move past a write. On a slow network each group costs a round trip, so a
//! few reads join any write beside them.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::{
    error::Error,
    service::{
        BatchResult, Completed, Consistency,
        request::{KeyspaceName, Read, Request, ValuePart, Write},
    },
    state::{
        CollectionQuery, MAX_BATCH_BYTES, MAX_BATCH_OPERATIONS, MAX_QUERY_KEYS, Operation,
        SessionId, TxnOperation,
    },
};

/// How many requests to look ahead, when a read comes after a write.
const LOOKAHEAD: usize = 32;
/// Reads join a command if that saves at least this many log entries, because they cost more there.
const LEAST_SAVED: usize = 3;
/// On a slow network, so many reads in a row join a command. More are worth their own round trip.
const FEW_READS: usize = 16;
/// The most operations of a command that compare all elements of a list, so that others have a
/// turn.
const MOST_SEARCHES: usize = 4;

/// Consecutive requests that are executed together.
#[derive(Debug)]
pub struct RequestBatch {
    pub(crate) keyspace: KeyspaceName,
    pub(crate) operations: Operations,
}

#[derive(Debug)]
pub(crate) enum Operations {
    Reads {
        consistency: Consistency,
        reads: Vec<KeyRead>,
    },
    Writes(Writes),
    /// Another shard has executed them, while earlier requests were deferred.
    Done(Box<BatchResult>),
}

/// A key to read, and which of its elements, or else how much of its value.
pub(crate) type KeyRead = (Bytes, Option<CollectionQuery>, ValuePart);

/// Writes that become one command, perhaps with reads between them.
#[derive(Debug, Clone)]
pub(crate) struct Writes {
    pub(crate) session: Option<SessionId>,
    pub(crate) operations: Vec<TxnOperation>,
    /// The consistency of the reads, if there are any.
    pub(crate) reads: Option<Consistency>,
    /// Bytes of keys and values.
    bytes: usize,
    /// The most bytes of values that the writes return.
    answered: usize,
    searches: usize,
    /// The most bytes that a Take may return.
    pub(crate) take_room: usize,
}

impl RequestBatch {
    /// A group of one request.
    pub fn new(first: Request) -> Self {
        match first {
            Request::Read(Read { keyspace, key, look, part, consistency }) => {
                let reads = vec![(key, look, part)];
                Self { keyspace, operations: Operations::Reads { consistency, reads } }
            }
            Request::Write(Write { keyspace, session, operation }) => {
                let mut writes = Writes::new(session);
                writes.push(operation);
                Self { keyspace, operations: Operations::Writes(writes) }
            }
        }
    }

    /// Adds the next request, or returns it if it needs a new group. `later` has the requests after
    /// it.
    pub fn add<'a>(
        &mut self,
        next: Request,
        later: impl Iterator<Item = &'a Request> + Clone,
        has_slow_network: bool,
    ) -> Option<Request> {
        let saves_round_trip = |consistency: &Consistency| {
            has_slow_network && !matches!(consistency, Consistency::Local { .. })
        };
        match (&mut self.operations, next) {
            (Operations::Reads { consistency, reads }, Request::Read(read))
                if read.keyspace == self.keyspace
                    && read.consistency == *consistency
                    && reads.len() < MAX_QUERY_KEYS =>
            {
                reads.push((read.key, read.look, read.part));
            }
            (Operations::Reads { consistency, reads }, Request::Write(write))
                if saves_round_trip(consistency)
                    && write.keyspace == self.keyspace
                    && write.session.is_none()
                    && reads.len() <= FEW_READS =>
            {
                let mut writes = Writes::new(None);
                for (key, look, _) in reads.iter().cloned() {
                    writes.push_read(key, look, *consistency);
                }
                if writes.searches > 0 || !writes.have_room_for(&write.operation) {
                    return Some(Request::Write(write));
                }
                writes.push(write.operation);
                self.operations = Operations::Writes(writes);
            }
            (Operations::Writes(writes), Request::Write(write))
                if write.keyspace == self.keyspace
                    && write.session.is_none()
                    && writes.have_room_for(&write.operation) =>
            {
                writes.push(write.operation);
            }
            (Operations::Writes(writes), Request::Read(read))
                if read.keyspace == self.keyspace
                    && writes.have_room_for_read(&read)
                    && (saves_round_trip(&read.consistency) && are_few(later.clone())
                        || writes.saves_entries(later.take_while(|one| can_join(one, &read)))) =>
            {
                writes.push_read(read.key, read.look, read.consistency);
            }
            (_, next) => return Some(next),
        }
        None
    }

    /// How many results the group will have.
    pub fn results(&self) -> usize {
        match &self.operations {
            Operations::Reads { reads, .. } => reads.len(),
            Operations::Done(done) => done.results.len(),
            Operations::Writes(writes) => match &writes.operations[..] {
                [TxnOperation::Write(Operation::Batch(operations))] => operations.len(),
                operations => operations.len(),
            },
        }
    }

    /// Each request in a group of its own.
    pub(super) fn singly(self) -> VecDeque<Self> {
        let Self { keyspace, operations } = self;
        match operations {
            Operations::Writes(writes) => writes.singly(&keyspace),
            Operations::Reads { consistency, reads } => {
                let one = |read| Operations::Reads { consistency, reads: vec![read] };
                let group = |operations| Self { keyspace: keyspace.clone(), operations };
                reads.into_iter().map(one).map(group).collect()
            }
            Operations::Done(_) => [Self { keyspace, operations }].into(),
        }
    }

    /// The results of a group that is not executed after all.
    pub fn refuse(self, error: &Error) -> Vec<Completed> {
        match self.operations {
            Operations::Done(done) => done.results,
            _ => (0..self.results()).map(|_| Completed::failed(error.clone())).collect(),
        }
    }

    /// The most bytes of the values that its writes return besides those of Takes. Such a write
    /// cannot be held to less.
    pub(crate) fn previous_bytes(&self) -> usize {
        let Operations::Writes(writes) = &self.operations else { return 0 };
        let bytes = |one: &TxnOperation| match one {
            TxnOperation::Write(Operation::Take { .. }) => 0,
            TxnOperation::Write(write) => write.answer_bytes(),
            TxnOperation::Get(_) | TxnOperation::Query(..) => 0,
        };
        writes.operations.iter().map(bytes).sum()
    }

    /// Lets a Take that would return more than `room` bytes take nothing.
    pub(crate) fn limit_takes(&mut self, room: usize) {
        if let Operations::Writes(writes) = &mut self.operations {
            writes.take_room = room;
        }
    }

    /// Whether the group writes.
    pub fn is_write(&self) -> bool {
        matches!(self.operations, Operations::Writes(_))
    }

    /// The keys that it may write, each with the place of its result.
    pub fn written_keys(&self) -> Vec<(usize, Bytes)> {
        let Operations::Writes(writes) = &self.operations else { return Vec::new() };
        let mut keys = Vec::new();
        for (place, operation) in writes.operations.iter().enumerate() {
            visit_written(operation, &mut |key| keys.push((place, key.clone())));
        }
        keys
    }

    /// Makes local reads wait until this node has applied `revision`.
    #[must_use]
    pub fn at_least(mut self, revision: u64) -> Self {
        if let Operations::Reads { consistency: Consistency::Local { min_revision, .. }, .. } =
            &mut self.operations
        {
            *min_revision = revision.max(*min_revision);
        }
        self
    }
}

impl Writes {
    fn new(session: Option<SessionId>) -> Self {
        Self {
            session,
            operations: Vec::new(),
            reads: None,
            bytes: 0,
            answered: 0,
            searches: 0,
            take_room: usize::MAX,
        }
    }

    fn push_read(&mut self, key: Bytes, look: Option<CollectionQuery>, consistency: Consistency) {
        self.bytes += key.len();
        self.reads = Some(consistency);
        let operation = match look {
            None => TxnOperation::Get(key),
            Some(look) => TxnOperation::Query(key, look),
        };
        self.searches += usize::from(operation.is_search());
        self.operations.push(operation);
    }

    fn push(&mut self, operation: Operation) {
        self.bytes += operation.payload_bytes();
        self.answered += operation.answer_bytes();
        self.searches += usize::from(operation.is_search());
        self.operations.push(TxnOperation::Write(operation));
    }

    /// Whether others can join the command.
    fn are_plain(&self) -> bool {
        let is_plain = |first: &TxnOperation| match first {
            TxnOperation::Write(operation) => may_join(operation),
            TxnOperation::Get(_) | TxnOperation::Query(..) => true,
        };
        self.session.is_none()
            && self.operations.first().is_some_and(is_plain)
            && self.operations.len() < MAX_BATCH_OPERATIONS
    }

    /// Whether an operation can join the command without exceeding the limits of a batch.
    fn have_room_for(&self, operation: &Operation) -> bool {
        may_join(operation)
            && !(is_txn(operation) && self.reads.is_some())
            && self.are_plain()
            && self.bytes + operation.payload_bytes() <= MAX_BATCH_BYTES
            && self.answered + operation.answer_bytes() <= MAX_BATCH_BYTES
            && (self.searches < MOST_SEARCHES || !operation.is_search())
    }

    fn have_room_for_read(&self, read: &Read) -> bool {
        self.are_plain()
            && !self.have_txns()
            && self.reads.is_none_or(|reads| reads == read.consistency)
            && self.bytes + read.key.len() <= MAX_BATCH_BYTES
            && self.searches < MOST_SEARCHES
    }

    /// Whether a read should join the command, because enough writes follow.
    fn saves_entries<'a>(&self, later: impl Iterator<Item = &'a Request>) -> bool {
        let needed = if self.reads.is_some() { 1 } else { LEAST_SAVED };
        let mut after_read = true;
        let saves = |request: &'a Request| {
            let is_read = matches!(request, Request::Read(_));
            std::mem::replace(&mut after_read, is_read) && !is_read
        };
        later.take(LOOKAHEAD).map(saves).filter(|saves| *saves).take(needed).count() == needed
    }

    fn have_txns(&self) -> bool {
        let is_txn = |one: &TxnOperation| matches!(one, TxnOperation::Write(one) if is_txn(one));
        self.operations.iter().any(is_txn)
    }

    /// Whether older members of a cluster know some of the operations, but not all together.
    pub(crate) fn are_of_several_levels(&self) -> bool {
        if self.operations.len() > 1 && self.have_txns() {
            return true;
        }
        let mut levels = self.operations.iter().map(TxnOperation::level);
        let first = levels.next();
        levels.any(|level| Some(level) != first)
    }

    /// How many of the operations are Takes.
    pub(super) fn takes(&self) -> usize {
        let is_take = |one: &&_| matches!(one, TxnOperation::Write(Operation::Take { .. }));
        self.operations.iter().filter(is_take).count()
    }

    /// The operations at these places.
    pub(super) fn at(&self, places: &[usize]) -> Self {
        let mut some = Self::new(self.session);
        for place in places {
            match self.operations[*place].clone() {
                TxnOperation::Write(operation) => some.push(operation),
                TxnOperation::Get(key) => some.push_read(key, None, self.reads.unwrap_or_default()),
                TxnOperation::Query(key, look) => {
                    some.push_read(key, Some(look), self.reads.unwrap_or_default());
                }
            }
        }
        Self { take_room: self.take_room, ..some }
    }

    /// Each operation in a group of its own.
    pub(crate) fn singly(self, keyspace: &KeyspaceName) -> VecDeque<RequestBatch> {
        self.requests(keyspace).map(RequestBatch::new).collect()
    }

    /// The same operations in groups of one kind.
    pub(crate) fn apart(self, keyspace: &KeyspaceName) -> VecDeque<RequestBatch> {
        let mut groups: VecDeque<RequestBatch> = VecDeque::new();
        for request in self.requests(keyspace) {
            // No read joins writes if nothing is known to follow.
            let refused = match groups.back_mut() {
                Some(group) => group.add(request, [].iter(), false),
                None => Some(request),
            };
            groups.extend(refused.map(RequestBatch::new));
        }
        groups
    }

    fn requests(self, keyspace: &KeyspaceName) -> impl Iterator<Item = Request> {
        let consistency = self.reads.unwrap_or_default();
        let request = move |one| Request::new(keyspace.clone(), one, ValuePart::Whole, consistency);
        self.operations.into_iter().map(request)
    }
}

/// Whether few reads are at the front. If so for the first read of a row, then for all of them.
fn are_few<'a>(later: impl Iterator<Item = &'a Request>) -> bool {
    later.take_while(|one| matches!(one, Request::Read(_))).nth(FEW_READS - 1).is_none()
}

/// Whether an operation may share a command with others.
fn may_join(operation: &Operation) -> bool {
    match operation {
        Operation::Txn(txn) => txn.may_join(),
        operation => operation.is_plain(),
    }
}

fn is_txn(operation: &Operation) -> bool {
    matches!(operation, Operation::Txn(_))
}

/// Visits the keys that an operation may write.
fn visit_written(operation: &TxnOperation, visit: &mut impl FnMut(&Bytes)) {
    let TxnOperation::Write(operation) = operation else { return };
    match operation {
        Operation::Batch(all) => all.iter().flat_map(Operation::keys).for_each(visit),
        Operation::Txn(txn) => {
            txn.then.iter().chain(&txn.otherwise).for_each(|one| visit_written(one, visit));
        }
        one => one.keys().for_each(visit),
    }
}

/// Whether a request could share a command with this read.
fn can_join(request: &Request, read: &Read) -> bool {
    match request {
        Request::Read(other) => other.keyspace == read.keyspace,
        Request::Write(write) => {
            write.keyspace == read.keyspace && write.session.is_none() && write.operation.is_plain()
        }
    }
}
