//! Divides the consecutive requests of a pipeline or a gRPC batch into *groups* (`RequestBatch`),
//! each of which is executed at once.
//!
//! Adjacent writes in one keyspace become one command, and so one log entry. Adjacent reads become
//! one query. If reads and writes alternate, each write would cost an entry, so the reads join the
//! command of the writes. A read never moves past a write. On a slow network each group costs a
//! round trip, so a few reads join any write beside them.
//!
//! A *Take* is a pop from a collection. A group does not guess what its operations will return or
//! visit: apply [stops](crate::state::STOPPING_LEVEL) a command that has done enough. `executor`
//! then sends the rest again, and splits a group whose command is refused as a whole.

use std::collections::{HashSet, VecDeque};

use bytes::Bytes;

use crate::{
    error::Error,
    service::{
        AtomicRead, BatchResult, Completed, Consistency,
        request::{KeyspaceName, ReadKeys, Request, Write},
    },
    state::{
        MAX_BATCH_BYTES, MAX_BATCH_OPERATIONS, MAX_QUERY_KEYS, Operation, SessionId, TxnOperation,
    },
    threshold,
};

threshold! {
    /// The most keys of reads that share a group.
    const GROUP_KEYS = MAX_QUERY_KEYS, at least 3;
    /// How many requests to look ahead, when a read comes after a write.
    const LOOKAHEAD = 32, at least 2;
    /// Reads join a command if that saves at least this many log entries, because they cost more
    /// there.
    const LEAST_SAVED = 3, at least 1;
    /// On a slow network, up to this many reads in a row join a command. More are worth their own
    /// round trip.
    const FEW_READS = 16, at least 1;
}

/// Consecutive requests that are executed together.
#[derive(Debug)]
pub struct RequestBatch {
    pub(crate) keyspace: KeyspaceName,
    pub(crate) operations: Operations,
}

/// The requests of a group.
#[derive(Debug)]
pub(crate) enum Operations {
    Reads {
        consistency: Consistency,
        reads: Vec<AtomicRead>,
        /// The number of their keys.
        keys: usize,
    },
    Writes(Writes),
    /// The results of requests that another shard has already executed, while earlier requests were
    /// deferred.
    Done(Box<BatchResult>),
}

impl Operations {
    pub(crate) fn reads(consistency: Consistency, reads: Vec<AtomicRead>) -> Self {
        let keys = reads.iter().map(|read| read.keys().len()).sum();
        Self::Reads { consistency, reads, keys }
    }
}

/// A request among [`Writes`]. It has one result.
#[derive(Debug, Clone)]
pub(crate) enum BatchItem {
    Read(AtomicRead),
    Write(Operation),
}

impl BatchItem {
    fn needs_disk_space(&self) -> bool {
        matches!(self, Self::Write(write) if write.needs_disk_space())
    }

    pub(super) fn publishes(&self) -> bool {
        matches!(self, Self::Write(Operation::Publish(_)))
    }

    /// How many operations of the command it becomes.
    pub(super) fn size(&self) -> usize {
        match self {
            Self::Read(read) => read.keys().len(),
            Self::Write(_) => 1,
        }
    }

    /// A copy of a Take that may return `room` bytes. See [`Operation::with_room`].
    pub(super) fn with_room(&self, room: usize) -> Option<Self> {
        let Self::Write(write) = self else { return None };
        write.with_room(room).map(Self::Write)
    }
}

/// Writes that become one command, perhaps with reads between them.
#[derive(Debug, Clone)]
pub(crate) struct Writes {
    pub(crate) session: Option<SessionId>,
    pub(crate) operations: Vec<BatchItem>,
    /// The sum of their [sizes](BatchItem::size).
    size: usize,
    /// The consistency of the reads, if there are any.
    pub(crate) reads: Option<Consistency>,
    /// Bytes of keys and values.
    bytes: usize,
    /// The most bytes that a Take may return.
    pub(crate) take_room: usize,
    /// The keys that it deletes, and whether it writes one of them again. With reads, the command
    /// is a transaction, in which such a key would not become young.
    deleted: HashSet<Bytes>,
    recreates: bool,
}

impl RequestBatch {
    /// A group of one request.
    pub fn new(first: Request) -> Self {
        match first {
            Request::Read(ReadKeys { keyspace, read, consistency }) => {
                Self { keyspace, operations: Operations::reads(consistency, vec![read]) }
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
            (Operations::Reads { consistency, reads, keys }, Request::Read(next))
                if next.keyspace == self.keyspace
                    && next.consistency == *consistency
                    && !GROUP_KEYS
                        .reached_if(*keys + next.read.keys().len() > GROUP_KEYS.get()) =>
            {
                *keys += next.read.keys().len();
                reads.push(next.read);
            }
            (Operations::Reads { consistency, reads, keys }, Request::Write(write))
                if saves_round_trip(consistency)
                    && write.keyspace == self.keyspace
                    && write.session.is_none()
                    && !FEW_READS.reached_if(*keys > FEW_READS.get()) =>
            {
                let mut writes = Writes::new(None);
                for read in reads.iter().cloned() {
                    writes.push_read(read, *consistency);
                }
                if !writes.have_room_for(&write.operation) {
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
                    && (saves_round_trip(&read.consistency) && are_few(&read, later.clone())
                        || writes.saves_entries(later.take_while(|one| can_join(one, &read)))) =>
            {
                writes.push_read(read.read, read.consistency);
            }
            (_, next) => return Some(next),
        }
        None
    }

    /// Whether the limits of a group leave room for all of these requests.
    pub fn has_room_for<'a>(&self, mut requests: impl Iterator<Item = &'a Request>) -> bool {
        let mut size = self.size();
        let mut bytes =
            if let Operations::Writes(writes) = &self.operations { writes.bytes } else { 0 };
        requests.all(|request| {
            match request {
                Request::Read(request) => size += request.read.keys().len(),
                Request::Write(write) => {
                    size += 1;
                    bytes += write.operation.payload_bytes();
                }
            }
            size <= MAX_BATCH_OPERATIONS && bytes <= MAX_BATCH_BYTES
        })
    }

    /// The number of its writes, and of the keys that it reads.
    pub fn size(&self) -> usize {
        match &self.operations {
            Operations::Reads { keys, .. } => *keys,
            Operations::Writes(writes) => writes.size,
            Operations::Done(done) => done.results.len(),
        }
    }

    /// How many results the group will have.
    pub fn results(&self) -> usize {
        match &self.operations {
            Operations::Reads { reads, .. } => reads.len(),
            Operations::Done(done) => done.results.len(),
            Operations::Writes(writes) => match &writes.operations[..] {
                [BatchItem::Write(Operation::Batch(operations))] => operations.len(),
                operations => operations.len(),
            },
        }
    }

    /// Each request in a group of its own.
    pub(super) fn singly(self) -> VecDeque<Self> {
        let Self { keyspace, operations } = self;
        match operations {
            Operations::Writes(writes) => writes.singly(&keyspace),
            Operations::Reads { consistency, reads, .. } => {
                let one = |read| Operations::reads(consistency, vec![read]);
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

    /// The most bytes of values that its writes other than Takes may return, such as previous
    /// values. Unlike a Take, such a write cannot be limited to less.
    pub(crate) fn previous_bytes(&self) -> usize {
        let Operations::Writes(writes) = &self.operations else { return 0 };
        let bytes = |one: &BatchItem| match one {
            BatchItem::Write(Operation::Take { .. }) => 0,
            BatchItem::Write(write) => write.answer_limit(),
            BatchItem::Read(_) => 0,
        };
        writes.operations.iter().map(bytes).sum()
    }

    /// Lets a Take that would return more than `room` bytes take nothing.
    pub fn limit_takes(&mut self, room: usize) {
        if let Operations::Writes(writes) = &mut self.operations {
            writes.take_room = room.min(writes.take_room);
        }
    }

    /// Whether the group has a Take.
    pub(super) fn takes(&self) -> bool {
        matches!(&self.operations, Operations::Writes(writes) if writes.takes() > 0)
    }

    /// Whether the group writes.
    pub fn is_write(&self) -> bool {
        matches!(self.operations, Operations::Writes(_))
    }

    /// The channels on which the group publishes.
    pub fn channels(&self) -> impl Iterator<Item = &Bytes> {
        let items = match &self.operations {
            Operations::Writes(writes) => &writes.operations[..],
            _ => &[],
        };
        let messages = items.iter().flat_map(|item| match item {
            BatchItem::Write(Operation::Publish(messages)) => &messages[..],
            _ => &[],
        });
        messages.map(|one| &one.channel)
    }

    /// The keys that the group may write, each with the index of its request's result.
    pub fn written_keys(&self) -> Vec<(usize, Bytes)> {
        let Operations::Writes(writes) = &self.operations else { return Vec::new() };
        let mut keys = Vec::new();
        for (place, operation) in writes.operations.iter().enumerate() {
            if let BatchItem::Write(write) = operation {
                visit_written(write, &mut |key| keys.push((place, key.clone())));
            }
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
            size: 0,
            reads: None,
            bytes: 0,
            take_room: usize::MAX,
            deleted: HashSet::new(),
            recreates: false,
        }
    }

    fn push_read(&mut self, read: AtomicRead, consistency: Consistency) {
        self.size += read.keys().len();
        self.bytes += read.key_bytes();
        self.reads = Some(consistency);
        self.operations.push(BatchItem::Read(read));
    }

    fn push(&mut self, operation: Operation) {
        self.size += 1;
        self.bytes += operation.payload_bytes();
        self.recreates |= self.is_recreated_by(&operation);
        if let Operation::Delete { key, .. } = &operation {
            self.deleted.insert(key.clone());
        }
        self.operations.push(BatchItem::Write(operation));
    }

    fn is_recreated_by(&self, write: &Operation) -> bool {
        !self.deleted.is_empty()
            && !matches!(write, Operation::Delete { .. })
            && write.keys().any(|key| self.deleted.contains(key))
    }

    /// Whether further operations can join the command: it has no session, its first operation may
    /// share a command, and it is not full.
    fn are_joinable(&self) -> bool {
        let is_plain = |first: &BatchItem| match first {
            BatchItem::Write(operation) => may_join(operation),
            BatchItem::Read(_) => true,
        };
        self.session.is_none()
            && self.operations.first().is_some_and(is_plain)
            && self.size < MAX_BATCH_OPERATIONS
    }

    /// Whether an operation can join the command without exceeding the limits of a batch.
    fn have_room_for(&self, operation: &Operation) -> bool {
        may_join(operation)
            && !(self.reads.is_some() && (is_txn(operation) || self.is_recreated_by(operation)))
            && self.are_joinable()
            && self.bytes + operation.payload_bytes() <= MAX_BATCH_BYTES
    }

    fn have_room_for_read(&self, read: &ReadKeys) -> bool {
        self.are_joinable()
            && !self.have_txns()
            && !self.recreates
            && self.reads.is_none_or(|reads| reads == read.consistency)
            && self.bytes + read.read.key_bytes() <= MAX_BATCH_BYTES
            && self.size + read.read.keys().len() <= MAX_BATCH_OPERATIONS
    }

    /// Whether a read should join the command, because enough writes follow in `later`. Each write
    /// that directly follows a read would otherwise begin a new log entry.
    fn saves_entries<'a>(&self, mut later: impl Iterator<Item = &'a Request>) -> bool {
        let needed = if self.reads.is_some() { 1 } else { LEAST_SAVED.get() };
        let mut after_read = true;
        let saves = |request: &'a Request| {
            let is_read = matches!(request, Request::Read(_));
            std::mem::replace(&mut after_read, is_read) && !is_read
        };
        let ahead = later.by_ref().take(LOOKAHEAD.get());
        let is_enough = ahead.map(saves).filter(|saves| *saves).take(needed).count() == needed;
        LOOKAHEAD.note_if(|| !is_enough && later.next().is_some());
        LEAST_SAVED.note_if(|| is_enough && self.reads.is_none());
        is_enough
    }

    fn have_txns(&self) -> bool {
        let is_txn = |one: &BatchItem| matches!(one, BatchItem::Write(one) if is_txn(one));
        self.operations.iter().any(is_txn)
    }

    /// Whether the command may need a higher feature level than some of its operations alone.
    pub(crate) fn are_of_several_levels(&self) -> bool {
        if self.operations.len() > 1 && self.have_txns() {
            return true;
        }
        let mut levels = self.operations.iter().map(|item| match item {
            BatchItem::Read(read) => read.operations().map(|one| one.level()).max(),
            BatchItem::Write(write) => Some(write.level()),
        });
        let first = levels.next();
        levels.any(|level| Some(level) != first)
    }

    /// Whether a full disk refuses some of the operations, but not all.
    pub(super) fn mix_removals_with_growth(&self) -> bool {
        self.operations
            .windows(2)
            .any(|pair| pair[0].needs_disk_space() != pair[1].needs_disk_space())
    }

    /// The same operations in groups that a full disk accepts or refuses as a whole.
    pub(super) fn by_disk_use(&self, keyspace: &KeyspaceName) -> VecDeque<RequestBatch> {
        self.in_runs(keyspace, BatchItem::needs_disk_space)
    }

    /// The same operations in groups that have only Pub/Sub messages, or none.
    pub(super) fn by_messages(&self, keyspace: &KeyspaceName) -> VecDeque<RequestBatch> {
        self.in_runs(keyspace, BatchItem::publishes)
    }

    fn in_runs(&self, name: &KeyspaceName, kind: fn(&BatchItem) -> bool) -> VecDeque<RequestBatch> {
        let kind = |index: &usize| kind(&self.operations[*index]);
        let indexes: Vec<_> = (0..self.operations.len()).collect();
        let runs = indexes.chunk_by(|left, right| kind(left) == kind(right));
        runs.flat_map(|run| self.at(run).apart(name)).collect()
    }

    /// How many of the operations are Takes.
    pub(super) fn takes(&self) -> usize {
        let is_take = |one: &&_| matches!(one, BatchItem::Write(Operation::Take { .. }));
        self.operations.iter().filter(is_take).count()
    }

    /// Whether apply may stop at an operation, because of its result or of those before it.
    pub(super) fn may_stop(&self) -> bool {
        let is_open_ended =
            |one: &BatchItem| matches!(one, BatchItem::Write(write) if write.is_open_ended());
        let is_batch = self.operations.len() > 1 && self.operations.iter().any(is_open_ended);
        self.session.is_none() && (is_batch || self.takes() > 0)
    }

    /// The operations at these indexes.
    pub(super) fn at(&self, places: &[usize]) -> Self {
        let mut some = Self::new(self.session);
        for place in places {
            match self.operations[*place].clone() {
                BatchItem::Write(operation) => some.push(operation),
                BatchItem::Read(read) => some.push_read(read, self.reads.unwrap_or_default()),
            }
        }
        Self { take_room: self.take_room, ..some }
    }

    /// Each operation in a group of its own.
    pub(crate) fn singly(self, keyspace: &KeyspaceName) -> VecDeque<RequestBatch> {
        self.requests(keyspace).map(RequestBatch::new).collect()
    }

    /// The same operations in smaller groups, if they can be divided. With halves, few operations
    /// are sent again and again. Other neighbours may be the keys of one `DEL`, so a cut is only
    /// beside an open-ended operation or a transaction.
    pub(super) fn divided(self, keyspace: &KeyspaceName) -> VecDeque<RequestBatch> {
        if self.reads.is_some() {
            return self.apart(keyspace);
        }
        let is_whole = |at: usize| match &self.operations[at] {
            BatchItem::Write(one) => one.is_open_ended() || is_txn(one),
            BatchItem::Read(_) => false,
        };
        let places: Vec<_> = (0..self.operations.len()).collect();
        let cuts = (1..places.len()).filter(|at| is_whole(at - 1) || is_whole(*at));
        let halves =
            places.split_at(cuts.min_by_key(|at| at.abs_diff(places.len() / 2)).unwrap_or(0));
        let group = |half| RequestBatch {
            keyspace: keyspace.clone(),
            operations: Operations::Writes(self.at(half)),
        };
        [halves.0, halves.1].into_iter().filter(|half| !half.is_empty()).map(group).collect()
    }

    /// The same operations in groups that have only reads or only writes.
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
        self.operations.into_iter().map(move |item| {
            let keyspace = keyspace.clone();
            match item {
                BatchItem::Read(read) => Request::Read(ReadKeys { keyspace, read, consistency }),
                BatchItem::Write(operation) => {
                    Request::Write(Write { keyspace, session: None, operation })
                }
            }
        })
    }
}

/// Whether `first` and the reads directly after it have at most `FEW_READS` keys. If so for the
/// first read of a run, then also for the others.
fn are_few<'a>(first: &ReadKeys, later: impl Iterator<Item = &'a Request>) -> bool {
    let later = later.take(FEW_READS.get()).map_while(|request| match request {
        Request::Read(request) => Some(request.read.keys().len()),
        Request::Write(_) => None,
    });
    !FEW_READS.reached_if(first.read.keys().len() + later.sum::<usize>() > FEW_READS.get())
}

/// Whether an operation may share a command with others.
fn may_join(operation: &Operation) -> bool {
    let is_small = match operation {
        // The leader holds keys only for a transaction that is a command of its own.
        Operation::Txn(txn) => txn.may_join() && !txn.is_watched(),
        operation => operation.is_plain(),
    };
    // The cluster may refuse a large write, and with it the whole command.
    is_small && !operation.longest().is_large() && operation.check_usual_size().is_ok()
}

fn is_txn(operation: &Operation) -> bool {
    matches!(operation, Operation::Txn(_))
}

/// Visits the keys that an operation may write.
fn visit_written(operation: &Operation, visit: &mut impl FnMut(&Bytes)) {
    match operation {
        Operation::Batch(all) => all.iter().flat_map(Operation::keys).for_each(visit),
        Operation::Txn(txn) => {
            let writes = txn.operations().filter_map(TxnOperation::write);
            writes.for_each(|write| visit_written(write, visit));
        }
        one => one.keys().for_each(visit),
    }
}

/// Whether a request could share a command with this read.
fn can_join(request: &Request, read: &ReadKeys) -> bool {
    match request {
        Request::Read(other) => other.keyspace == read.keyspace,
        Request::Write(write) => {
            write.keyspace == read.keyspace && write.session.is_none() && write.operation.is_plain()
        }
    }
}
