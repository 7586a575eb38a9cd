//! Transactions as the log has them: their types, limits and encoding. `apply/txn.rs` runs them.
//!
//! As in etcd, a [`Txn`] has compares and two branches. An *optimistic* transaction is the result
//! of a run on a snapshot: its conditions are the read set, and `then` is the write set. A large
//! one can send its operations ahead in Stage entries, which this file also implements.

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{Alone, AloneFacts, Group, TableChange};
use crate::{
    CollectionQuery, Command, Edit, Longest, MAX_BATCH_BYTES, MAX_TXN_ANSWER_BYTES,
    MAX_TXN_OPERATIONS, MAX_VALUE_BYTES, MESSAGES_LEVEL, Messages, Operation, Outcome, Relation,
    Right, Touched, ValueLimit, Wanted,
    apply::{Change, Context},
    codec::{
        DecodeError, flag, get_optional, get_query, put_optional, put_query,
        wire::{Reader, Writer},
    },
    command::{
        limits::{validate_key, validate_value},
        operation::{get_on_keys, row},
        touches::Extent,
        write_size::validate_payload,
    },
    error::{Error, Rejection, Result},
    time::UnixMillis,
};

/// The feature level of [`Test::Untouched`]. From this level on, whatever aborts a `WATCH` in Redis
/// is a change in the history, even if the key stays the same.
pub const WATCH_LEVEL: u32 = 8;

/// The most compares and operations of a transaction in a batch.
const MAX_JOINED_TXN: usize = 64;
/// The most operations of a transaction that compare all elements of a list: LREM, LINSERT, LPOS.
const MAX_TXN_SEARCHES: usize = 1000;

/// The form (encoding in the log) of a transaction with [`Txn::independent`]. Form 0 is the
/// default.
const INDEPENDENT_FORM: usize = 1;
/// The form of a transaction with [`Txn::hashed_reads`].
pub(super) const HASHED_READS_FORM: usize = 2;

/// Tags of reads in a transaction. All other tags there are numbers of operations.
const TXN_GET: u8 = 0;
const TXN_QUERY: u8 = u8::MAX;

/// Tags of a [`Test`] in the log.
const TEST_EXISTS: u8 = 1;
const TEST_ABSENT: u8 = 2;
const TEST_VERSION: u8 = 3;
const TEST_VALUE: u8 = 4;
const TEST_UNCHANGED: u8 = 5;
const TEST_UNCHANGED_EXPIRING: u8 = 6;
const TEST_LOCKED: u8 = 7;
const TEST_FIELDS: u8 = 8;
const TEST_UNTOUCHED: u8 = 11;

/// Flags of a transaction with a hashed read set.
const HAS_FROM: u8 = 1;
const HAS_UNTIL: u8 = 2;
const HAS_STAGED: u8 = 4;
const HAS_MESSAGES: u8 = 8;

/// Smallest encoded operation: its number.
pub(super) const LEAST_OPERATION_BYTES: u64 = 1;
/// Smallest staged operation with its length: a tag and an empty key.
const LEAST_STAGED_BYTES: u64 = 3;
/// Smallest encoded compare: a tag and an empty key.
const LEAST_COMPARE_BYTES: u64 = 2;

/// A transaction: compares and two branches.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Txn {
    /// The conditions. If all hold, the transaction runs `then`, else `otherwise`.
    pub compares: Vec<Compare>,
    /// The operations if all compares hold, in order. If one is rejected, none takes effect, unless
    /// they are `independent`.
    pub then: Vec<TxnOperation>,
    /// The operations if a compare fails.
    pub otherwise: Vec<TxnOperation>,
    /// Whether each operation stands alone: a rejected one gets its rejection as its outcome, and
    /// the others take effect, unless the rejection [aborts](Rejection::aborts).
    pub independent: bool,
    /// Another condition: the keys in the read set must be unchanged. From feature level 6, every
    /// optimistic transaction has this field, even if `compares` has all its keys.
    pub hashed_reads: Option<HashedReadSet>,
    /// The id of [staged](Operation::Stage) operations, which run before `then`. Only with
    /// `hashed_reads`.
    pub staged: Option<u64>,
    /// What it publishes at feature level 7 if its conditions hold. Only with `hashed_reads`.
    /// Boxed, because every operation has the size of a transaction.
    pub messages: Option<Box<Messages>>,
}

/// The condition that nobody has changed some keys since a revision. It takes 8 bytes for each key,
/// and less time than a [`Compare`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HashedReadSet {
    /// The revision of the snapshot from which the keys were read.
    pub since: u64,
    /// The latest deadline of a key that counted as expired. The clock must have reached it.
    pub from: UnixMillis,
    /// The earliest deadline of the live keys, which the clock must not have reached.
    pub until: Option<UnixMillis>,
    /// The [hashes](hash_of_key) of the keys.
    pub keys: Vec<u64>,
}

/// The hash of a key in a keyspace. It is the same on every node and in every release.
pub fn hash_of_key(keyspace: u32, key: &[u8]) -> u64 {
    xxh3_64_with_seed(key, keyspace.into())
}

impl Txn {
    /// The number of compares and operations that take effect at most.
    pub fn count(&self) -> usize {
        self.compares.len() + self.then.len().max(self.otherwise.len())
    }

    /// Whether a batch may contain the transaction. It must be small and not optimistic, and may
    /// search one list.
    pub fn may_join(&self) -> bool {
        !self.is_optimistic()
            && self.count() <= MAX_JOINED_TXN
            && self.operations().filter(|one| one.is_search()).nth(1).is_none()
    }

    /// Whether it is an optimistic transaction that may exceed the limits of other ones.
    pub fn is_large(&self) -> bool {
        self.hashed_reads.is_some()
            && (self.then.len() > MAX_TXN_OPERATIONS || self.payload_bytes() > MAX_BATCH_BYTES / 2)
    }

    /// Checks the limits of an optimistic transaction.
    pub(crate) fn check_large(&self, limit: ValueLimit) -> Result<()> {
        let Some(reads) = &self.hashed_reads else { return Ok(()) };
        let written = self.operations().map(TxnOperation::payload_bytes).sum();
        let sizes = [
            ("depends on", reads.keys.len(), "keys", limit.txn_reads()),
            ("has", self.then.len(), "writes", limit.txn_writes()),
            ("writes", written, "bytes", limit.txn_bytes()),
        ];
        match sizes.into_iter().find(|(_, count, _, most)| count > most) {
            None => Ok(()),
            Some((verb, count, what, most)) => Err(Error::Invalid(format!(
                "the transaction {verb} {count} {what} and the limit is {most}; split it"
            ))),
        }
    }

    /// The operations of both branches.
    pub fn operations(&self) -> impl Iterator<Item = &TxnOperation> {
        self.then.iter().chain(&self.otherwise)
    }

    /// Whether it is the `EXEC` of a client that has watched keys. If a compare fails, the client
    /// decides whether to try again.
    pub fn is_watched(&self) -> bool {
        let is_watch =
            |one: &Compare| matches!(one.test, Test::Unchanged { .. } | Test::Untouched { .. });
        self.independent && self.compares.iter().any(is_watch)
    }

    /// Whether its client or its node may try it again after a failed compare.
    pub fn is_retryable(&self) -> bool {
        self.is_optimistic() || self.is_watched()
    }

    /// Whether a node has made this transaction with an [`OptimisticTxn`](crate::OptimisticTxn),
    /// and will run it again if its read set has changed.
    pub fn is_optimistic(&self) -> bool {
        let is_unchanged = |one: &Compare| matches!(one.test, Test::Unchanged { .. });
        let depends = self.hashed_reads.is_some() || self.compares.iter().any(is_unchanged);
        !self.independent && self.otherwise.is_empty() && depends
    }
}

/// One step of a transaction's branch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TxnOperation {
    /// Read a key.
    Get(Bytes),
    /// Read elements of a key.
    Query(Bytes, CollectionQuery),
    /// Write with a [plain](Operation::is_plain) operation.
    Write(Operation),
}

impl TxnOperation {
    /// As [`Operation::with_room`].
    pub fn with_room(&self, bytes: usize) -> Option<Self> {
        match self {
            Self::Write(operation) => operation.with_room(bytes).map(Self::Write),
            Self::Get(_) | Self::Query(..) => None,
        }
    }

    /// Whether it is a Take whose reply limit allows an element of any size.
    pub(crate) fn takes_any(&self) -> bool {
        matches!(self, Self::Write(Operation::Take { take, .. }) if take.takes_any())
    }

    /// Whether it compares all elements of a list.
    pub fn is_search(&self) -> bool {
        match self {
            Self::Get(_) => false,
            Self::Query(_, query) => matches!(query.wanted, Wanted::Find { .. }),
            Self::Write(operation) => operation.is_search(),
        }
    }

    /// Whether it may exceed the cap of a full keyspace a little: a read, a message, or a splice,
    /// which updates a stream's consumer groups. Otherwise consumers could not drain a full stream.
    pub(crate) fn may_exceed(&self) -> bool {
        let Self::Write(operation) = self else { return true };
        matches!(
            operation.unnamed(),
            Operation::Edit { edit: Edit::Splice { .. }, .. } | Operation::Publish(_)
        )
    }

    /// The feature level that it needs.
    pub fn level(&self) -> u32 {
        match self {
            Self::Get(_) => 1,
            Self::Query(_, CollectionQuery { wanted: Wanted::Deadlines(_), .. }) => 3,
            Self::Query(..) => 2,
            Self::Write(operation) => operation.level(),
        }
    }

    /// Bytes of its key and value.
    pub fn payload_bytes(&self) -> usize {
        match self {
            Self::Get(key) => key.len(),
            Self::Query(key, query) => key.len() + query.payload_bytes(),
            Self::Write(operation) => operation.payload_bytes(),
        }
    }

    /// As [`Operation::answer_limit`].
    pub fn answer_limit(&self) -> usize {
        match self {
            Self::Get(_) => MAX_VALUE_BYTES,
            Self::Query(_, query) => query.answer_limit(),
            Self::Write(operation) => operation.answer_limit(),
        }
    }

    /// As [`Operation::longest`].
    pub fn longest(&self) -> Longest {
        match self {
            Self::Get(_) | Self::Query(..) => Longest::default(),
            Self::Write(operation) => operation.longest(),
        }
    }

    /// The operation, if it is a write.
    pub fn write(&self) -> Option<&Operation> {
        if let Self::Write(write) = self { Some(write) } else { None }
    }

    /// All keys of the operation.
    pub fn keys(&self) -> impl Iterator<Item = &Bytes> {
        let (read, written) = match self {
            Self::Get(key) | Self::Query(key, _) => (Some(key), None),
            Self::Write(operation) => (None, Some(operation.keys())),
        };
        read.into_iter().chain(written.into_iter().flatten())
    }
}

/// One condition of a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Compare {
    /// The key.
    pub key: Bytes,
    /// The condition.
    pub test: Test,
}

impl Compare {
    /// Whether only the history of changes can tell that the condition holds.
    pub fn needs_history(&self) -> bool {
        matches!(self.test, Test::Untouched { .. })
    }
}

/// The test that a compare applies to its key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Test {
    /// The key exists, or does not.
    Exists(bool),
    /// The version, which is 0 for a missing key.
    Version(Relation, u64),
    /// The value, compared byte by byte. The test fails for a missing key.
    Value(Relation, Bytes),
    /// The key still has the version and the deadline that an earlier read found.
    Unchanged {
        /// The version, which is 0 for a missing key.
        version: u64,
        /// The deadline, if there was one.
        deadline: Option<UnixMillis>,
    },
    /// As `Unchanged`, and no write has touched the key since that read, as `WATCH` demands. Fails
    /// if the history of changes does not reach back to the read.
    Untouched {
        /// The version, which is 0 for a missing key.
        version: u64,
        /// The deadline, if there was one.
        deadline: Option<UnixMillis>,
        /// The revision of the read.
        since: u64,
    },
    /// The token holds the lock that has the key as its name.
    Locked(u64),
    /// Each named field of the hash has this value, or is absent if the value is `None`. A missing
    /// key has no fields. Only release 0.7 and earlier ones propose this test.
    Fields(Vec<(Bytes, Option<Bytes>)>),
}

impl<'a> Group<'a> for row::Txn<'a> {
    fn form(&self) -> usize {
        match self.txn {
            Txn { hashed_reads: Some(_), .. } => HASHED_READS_FORM,
            Txn { independent, .. } => usize::from(*independent),
        }
    }

    fn level(&self) -> u32 {
        let txn = self.txn;
        let of_form = match (&txn.messages, &txn.hashed_reads) {
            (Some(_), _) => MESSAGES_LEVEL,
            (None, Some(_)) => 3,
            (None, None) => 1,
        };
        let of_tests = txn.compares.iter().map(|one| match one.test {
            Test::Untouched { .. } => WATCH_LEVEL,
            Test::Fields(_) => 2,
            _ => 1,
        });
        // The operations of an optimistic transaction have run at the level of its copy.
        let counts = |one: &&TxnOperation| {
            txn.hashed_reads.is_none()
                || matches!(
                    one,
                    TxnOperation::Write(Operation::Named { .. } | Operation::Publish(_))
                )
        };
        let of_operations = txn.operations().filter(counts).map(TxnOperation::level);
        of_tests.chain(of_operations).fold(of_form, u32::max)
    }

    fn count(&self) -> usize {
        self.txn.compares.len() + self.txn.operations().count()
    }

    fn payload_bytes(&self) -> usize {
        self.txn.payload_bytes()
    }

    fn longest(&self) -> Longest {
        let compared = self.txn.compares.iter().map(|one| match &one.test {
            Test::Value(_, value) => Longest::value(value.len()),
            _ => Longest::default(),
        });
        Longest::of(compared.chain(self.txn.operations().map(TxnOperation::longest)))
    }

    fn answer_limit(&self) -> usize {
        self.txn.answer_limit()
    }

    fn touches(&self, visit: &mut impl FnMut(Touched<'a>)) {
        for compare in &self.txn.compares {
            visit(Touched::Data(Extent::key(&compare.key), Right::Read));
        }
        // Also the branch that does not run.
        for operation in self.txn.operations() {
            match operation {
                TxnOperation::Get(key) | TxnOperation::Query(key, _) => {
                    visit(Touched::Data(Extent::key(key), Right::Read));
                }
                TxnOperation::Write(operation) => operation.touches(visit),
            }
        }
    }

    fn check(&self, command: &Command) -> Result<()> {
        let txn = self.txn;
        let parts = [
            ("compares", txn.compares.len()),
            ("operations in its second branch", txn.otherwise.len()),
        ];
        for (what, count) in parts {
            if count > MAX_TXN_OPERATIONS {
                return Err(Error::Invalid(format!(
                    "the transaction has {count} {what} and the limit is {MAX_TXN_OPERATIONS}; \
                     split it"
                )));
            }
        }
        txn.check_large(ValueLimit::MOST)?;
        if txn.operations().next().is_none() && txn.staged.is_none() && txn.messages.is_none() {
            return Err(Error::Invalid(
                "the transaction has no operations; add at least one to a branch".into(),
            ));
        }
        for Compare { key, test } in &txn.compares {
            validate_key(key)?;
            if let Test::Value(_, value) = test {
                validate_value(value)?;
            }
        }
        for operation in txn.operations() {
            match operation {
                TxnOperation::Get(key) | TxnOperation::Query(key, _) => validate_key(key)?,
                TxnOperation::Write(operation) if operation.is_plain() => {
                    operation.check(command)?;
                }
                TxnOperation::Write(_) => {
                    return Err(Error::Invalid(
                        "a transaction may contain only operations on keys; send others as \
                         separate commands"
                            .into(),
                    ));
                }
            }
        }
        let searches =
            |branch: &[TxnOperation]| branch.iter().filter(|one| one.is_search()).count();
        let searches = searches(&txn.then).max(searches(&txn.otherwise));
        if searches > MAX_TXN_SEARCHES && !txn.is_large() {
            return Err(Error::Invalid(format!(
                "the transaction searches lists {searches} times and the limit is \
                 {MAX_TXN_SEARCHES}; split it"
            )));
        }
        Ok(())
    }

    /// Counts of compares and of the operations in each branch; compares, each a test (1 exists; 2
    /// absent; 3 version: relation, version; 4 value: relation, value; 5 unchanged: version; 6 the
    /// same with a deadline; 7 locked: token; 8 fields: count, each a name, flags (1: present) and
    /// \[value\]; 11 untouched: revision, version, flags (1: deadline), \[deadline\]) and its key;
    /// operations, where 0 is Get: key, and 255 Query: key, look. With
    /// `hashed_reads`, this comes first: flags (1: from, 2: until, 4: staged, 8: messages), \[id of
    /// the staged operations\], revision, \[from\], \[until\], count, hashes of keys (8 bytes
    /// each), \[messages\].
    fn put(&self, out: &mut Writer) {
        let txn = self.txn;
        if let Some(hashed_reads) = &txn.hashed_reads {
            put_hashed_reads(out, hashed_reads, txn);
        }
        for count in [txn.compares.len(), txn.then.len(), txn.otherwise.len()] {
            out.varint(count as u64);
        }
        for Compare { key, test } in &txn.compares {
            put_test(out, test);
            out.bytes(key);
        }
        txn.operations().for_each(|one| put_txn_operation(out, one));
    }

    fn get(reader: &mut Reader, form: usize) -> Result<Operation, DecodeError> {
        let head =
            if form == HASHED_READS_FORM { get_hashed_reads(reader)? } else { Txn::default() };
        let [count, then, otherwise] = get_counts(reader)?;
        let mut compares = Vec::with_capacity(count.min(MAX_TXN_OPERATIONS));
        for _ in 0..count {
            let test = get_test(reader)?;
            compares.push(Compare { key: reader.bytes()?, test });
        }
        let then = get_branch(reader, then)?;
        let otherwise = get_branch(reader, otherwise)?;
        let independent = form == INDEPENDENT_FORM;
        Ok(Operation::Txn(Txn { compares, then, otherwise, independent, ..head }))
    }

    fn expected_outcome(&self) -> fn(&Outcome) -> bool {
        |outcome| matches!(outcome, Outcome::Txn { .. })
    }

    fn apply(&self, change: &mut Change<'_>) -> Result<Outcome, Rejection> {
        change.transact(self.txn)
    }
}

impl<'a> Alone<'a> for row::Stage<'a> {
    fn facts(&self) -> AloneFacts<'a> {
        AloneFacts {
            // The proposing node has checked the permissions of the whole transaction.
            touches: Touched::SharedRoom,
            table_change: TableChange::None,
            payload_bytes: self.operations.iter().map(Bytes::len).sum(),
        }
    }

    fn check(&self, command: &Command) -> Result<()> {
        for operation in self.operations {
            match decode_txn_operation(operation.clone()) {
                Ok(TxnOperation::Write(operation)) => {
                    operation.check(command)?;
                    operation.check_usual_size()?;
                }
                Ok(TxnOperation::Get(_) | TxnOperation::Query(..)) => {}
                Err(error) => return Err(Error::Invalid(error.to_string())),
            }
        }
        validate_payload("part of a transaction", self.facts().payload_bytes, Longest::default())
    }

    fn put(&self, out: &mut Writer) {
        out.varint(*self.id);
        out.varint(self.operations.len() as u64);
        self.operations.iter().for_each(|operation| out.bytes(operation));
    }

    fn get(reader: &mut Reader, _: usize) -> Result<Operation, DecodeError> {
        let id = reader.varint()?;
        let operations = (0..reader.count(LEAST_STAGED_BYTES)?).map(|_| reader.bytes());
        Ok(Operation::Stage { id, operations: operations.collect::<Result<_, _>>()? })
    }

    fn apply(&self, context: Context<'_>) -> Result<Outcome, Rejection> {
        let Context { machine, hash, .. } = context;
        let limit = machine.history_limit() / 2;
        hash.session(*self.id, b"staged");
        machine.staged.add(*self.id, self.operations.clone(), machine.clock, limit)?;
        Ok(Outcome::Done)
    }
}

impl Txn {
    /// The most bytes of values that the transaction may return.
    pub(super) fn answer_limit(&self) -> usize {
        let of_branch =
            |branch: &[TxnOperation]| branch.iter().map(TxnOperation::answer_limit).sum::<usize>();
        of_branch(&self.then).max(of_branch(&self.otherwise)).min(MAX_TXN_ANSWER_BYTES)
    }

    pub(crate) fn payload_bytes(&self) -> usize {
        self.condition_bytes() + self.operations().map(TxnOperation::payload_bytes).sum::<usize>()
    }

    /// Bytes of the keys and values in its conditions.
    pub(crate) fn condition_bytes(&self) -> usize {
        let compares = self.compares.iter().map(|one| one.key.len() + one.test.payload_bytes());
        let hashed_reads = self.hashed_reads.as_ref().map_or(0, |one| size_of_val(&one.keys[..]));
        hashed_reads + compares.sum::<usize>()
    }
}

impl Test {
    /// Bytes of the values that it compares.
    fn payload_bytes(&self) -> usize {
        match self {
            Self::Value(_, value) => value.len(),
            Self::Fields(fields) => fields
                .iter()
                .map(|(name, value)| name.len() + value.as_ref().map_or(0, Bytes::len))
                .sum(),
            Self::Exists(_)
            | Self::Version(..)
            | Self::Unchanged { .. }
            | Self::Untouched { .. }
            | Self::Locked(_) => 0,
        }
    }
}

fn put_hashed_reads(out: &mut Writer, hashed_reads: &HashedReadSet, txn: &Txn) {
    let HashedReadSet { since, from, until, keys } = hashed_reads;
    let has_from = *from != UnixMillis::default();
    out.u8(flag(has_from, HAS_FROM)
        | flag(until.is_some(), HAS_UNTIL)
        | flag(txn.staged.is_some(), HAS_STAGED)
        | flag(txn.messages.is_some(), HAS_MESSAGES));
    put_optional(out, txn.staged);
    out.varint(*since);
    for time in [has_from.then_some(*from), *until].into_iter().flatten() {
        out.signed(time.0);
    }
    out.varint(keys.len() as u64);
    keys.iter().for_each(|key| out.u64_le(*key));
    txn.messages.iter().for_each(|messages| messages.put(out));
}

/// Returns a transaction with the fields that only this form has.
fn get_hashed_reads(reader: &mut Reader) -> Result<Txn, DecodeError> {
    let flags = reader.flags(HAS_FROM | HAS_UNTIL | HAS_STAGED | HAS_MESSAGES)?;
    let staged = get_optional(reader, flags & HAS_STAGED != 0)?;
    let since = reader.varint()?;
    let mut time = |flag| (flags & flag != 0).then(|| reader.signed().map(UnixMillis)).transpose();
    let (from, until) = (time(HAS_FROM)?.unwrap_or_default(), time(HAS_UNTIL)?);
    if flags & HAS_FROM != 0 && from == UnixMillis::default() {
        return Err(reader.inconsistent("it announces a time from which it holds, and has none"));
    }
    let keys = (0..reader.count(8)?).map(|_| reader.u64_le()).collect::<Result<_, _>>()?;
    let messages = (flags & HAS_MESSAGES != 0).then(|| Messages::get(reader)).transpose()?;
    let hashed_reads = Some(HashedReadSet { since, from, until, keys });
    Ok(Txn { hashed_reads, staged, messages: messages.map(Box::new), ..Txn::default() })
}

fn put_test(out: &mut Writer, test: &Test) {
    match test {
        Test::Exists(true) => out.u8(TEST_EXISTS),
        Test::Exists(false) => out.u8(TEST_ABSENT),
        Test::Version(relation, version) => {
            out.u8(TEST_VERSION);
            put_relation(out, *relation);
            out.varint(*version);
        }
        Test::Value(relation, value) => {
            out.u8(TEST_VALUE);
            put_relation(out, *relation);
            out.bytes(value);
        }
        Test::Unchanged { version, deadline } => {
            out.u8(if deadline.is_some() { TEST_UNCHANGED_EXPIRING } else { TEST_UNCHANGED });
            out.varint(*version);
            if let Some(deadline) = deadline {
                out.signed(deadline.0);
            }
        }
        Test::Untouched { version, deadline, since } => {
            out.u8(TEST_UNTOUCHED);
            out.varint(*since);
            out.varint(*version);
            out.u8(deadline.is_some().into());
            deadline.iter().for_each(|deadline| out.signed(deadline.0));
        }
        Test::Fields(fields) => {
            out.u8(TEST_FIELDS);
            out.varint(fields.len() as u64);
            for (name, value) in fields {
                out.bytes(name);
                out.u8(u8::from(value.is_some()));
                value.iter().for_each(|value| out.bytes(value));
            }
        }
        Test::Locked(token) => {
            out.u8(TEST_LOCKED);
            out.varint(*token);
        }
    }
}

fn get_test(reader: &mut Reader) -> Result<Test, DecodeError> {
    Ok(match reader.u8()? {
        TEST_EXISTS => Test::Exists(true),
        TEST_ABSENT => Test::Exists(false),
        TEST_VERSION => Test::Version(get_relation(reader)?, reader.varint()?),
        TEST_VALUE => Test::Value(get_relation(reader)?, reader.bytes()?),
        TEST_UNCHANGED => Test::Unchanged { version: reader.varint()?, deadline: None },
        TEST_UNCHANGED_EXPIRING => Test::Unchanged {
            version: reader.varint()?,
            deadline: Some(UnixMillis(reader.signed()?)),
        },
        TEST_UNTOUCHED => Test::Untouched {
            since: reader.varint()?,
            version: reader.varint()?,
            deadline: (reader.flags(1)? != 0)
                .then(|| reader.signed().map(UnixMillis))
                .transpose()?,
        },
        TEST_LOCKED => Test::Locked(reader.varint()?),
        TEST_FIELDS => Test::Fields(get_tested_fields(reader)?),
        tag => return Err(reader.unknown("test", tag.into())),
    })
}

fn get_tested_fields(reader: &mut Reader) -> Result<Vec<(Bytes, Option<Bytes>)>, DecodeError> {
    let field = |reader: &mut Reader| {
        let name = reader.bytes()?;
        let has_value = reader.flags(1)? != 0;
        Ok((name, if has_value { Some(reader.bytes()?) } else { None }))
    };
    (0..reader.count(2)?).map(|_| field(reader)).collect()
}

fn put_relation(out: &mut Writer, relation: Relation) {
    out.u8(match relation {
        Relation::Equal => 1,
        Relation::NotEqual => 2,
        Relation::Less => 3,
        Relation::Greater => 4,
    });
}

fn get_relation(reader: &mut Reader) -> Result<Relation, DecodeError> {
    Ok(match reader.u8()? {
        1 => Relation::Equal,
        2 => Relation::NotEqual,
        3 => Relation::Less,
        4 => Relation::Greater,
        tag => return Err(reader.unknown("relation", tag.into())),
    })
}

/// Reads the number of a transaction's compares, and of the operations in each branch.
fn get_counts(reader: &mut Reader) -> Result<[usize; 3], DecodeError> {
    Ok([
        reader.count(LEAST_COMPARE_BYTES)?,
        reader.count(LEAST_OPERATION_BYTES)?,
        reader.count(LEAST_OPERATION_BYTES)?,
    ])
}

/// A count that the input claims reserves at most so many operations for each one that is decoded.
const BRANCH_GROWTH: usize = 16;

fn get_branch(reader: &mut Reader, count: usize) -> Result<Vec<TxnOperation>, DecodeError> {
    let mut operations = Vec::with_capacity(count.min(MAX_TXN_OPERATIONS));
    for decoded in 0..count {
        // Doubling would hold most of a long branch twice while it is copied.
        if decoded == operations.capacity() {
            operations.reserve_exact((count - decoded).min(BRANCH_GROWTH * decoded));
        }
        operations.push(get_txn_operation(reader)?);
    }
    Ok(operations)
}

fn put_txn_operation(out: &mut Writer, operation: &TxnOperation) {
    match operation {
        TxnOperation::Get(key) => {
            out.u8(TXN_GET);
            out.bytes(key);
        }
        TxnOperation::Query(key, query) => {
            out.u8(TXN_QUERY);
            out.bytes(key);
            put_query(out, query);
        }
        TxnOperation::Write(operation) => operation.put(out),
    }
}

fn get_txn_operation(reader: &mut Reader) -> Result<TxnOperation, DecodeError> {
    Ok(match reader.u8()? {
        TXN_GET => TxnOperation::Get(reader.bytes()?),
        TXN_QUERY => TxnOperation::Query(reader.bytes()?, get_query(reader)?),
        tag => TxnOperation::Write(get_on_keys(reader, tag)?),
    })
}

/// Encodes an operation of a transaction, to be [staged](Operation::Stage).
pub fn encode_txn_operation(operation: &TxnOperation) -> Bytes {
    let mut out = Writer::with_capacity(32 + operation.payload_bytes());
    put_txn_operation(&mut out, operation);
    out.finish()
}

/// Decodes a staged operation.
///
/// # Errors
/// If the bytes are not exactly one operation.
pub fn decode_txn_operation(bytes: Bytes) -> Result<TxnOperation, DecodeError> {
    let mut reader = Reader::new("staged operation", bytes);
    let operation = get_txn_operation(&mut reader)?;
    reader.finish()?;
    Ok(operation)
}
