//! What each operation does, and all that others must know about it.
//!
//! Each file has some operations with their checks, sizes, rights, encoding and effect. The
//! table in [`super::operation`] names them all, and says to which family they belong. A family is
//! a trait here. Its functions have no defaults that a new operation could forget to replace.

mod batch;
mod cluster;
mod elements;
mod evict;
mod hash;
mod keyspaces;
mod leases;
mod overwrite;
mod pieces;
mod relocate;
mod sessions;
mod shards;
mod transfer;
mod txn;
mod value;

use bytes::Bytes;

pub use self::{
    hash::HashEdit,
    overwrite::StringPart,
    relocate::{Relocated, Relocation},
    txn::{
        Compare, HashedReadSet, Test, Txn, TxnOperation, bytes_of_fields, decode_txn_operation,
        encode_txn_operation, hash_of_key,
    },
    value::{TouchCondition, Ttl, TtlChange},
};
use super::{
    Command, Longest, Operation, Outcome, Right, Touched,
    apply::{Change, Context, Forecast},
    codec::{
        DecodeError,
        wire::{Reader, Writer},
    },
    map::Record,
};
use crate::error::{Rejection, Result};
pub use keyspaces::{DROP_REVISION_LEVEL, PLACEHOLDER_CAP};
pub(super) use {overwrite::overwrite_part, txn::TXN_COST};

/// An operation on one or two keys. Batches and transactions consist of such operations.
pub(super) trait OnKeys<'a>: Sized {
    /// What follows at once from its fields.
    fn facts(&self) -> KeyFacts<'a>;

    /// Bytes of what it writes, without its keys.
    fn value_bytes(&self) -> usize;

    /// The longest value or element that it leaves.
    fn longest(&self) -> Longest;

    /// The feature level of its parts, if they need a later one than the table has.
    fn level_of_parts(&self) -> u32 {
        1
    }

    /// Checks it against the limits. Its keys are valid.
    ///
    /// # Errors
    /// `Invalid` if it can never succeed.
    fn check(&self) -> Result<()>;

    /// Writes its fields.
    fn put(&self, out: &mut Writer);

    /// Reads them.
    ///
    /// # Errors
    /// If the bytes have another form.
    fn get(reader: &mut Reader) -> Result<Operation, DecodeError>;

    /// A test for the kind of its outcome.
    fn expected_outcome(&self) -> fn(&Outcome) -> bool;

    /// Tells a forecast what it may do in a transaction. `found` is what its first key had before,
    /// and `size` are the bytes of that.
    fn forecast(&self, forecast: &mut Forecast<'a>, found: Option<&Record>, size: u64);

    /// Applies it.
    ///
    /// # Errors
    /// A rejected operation changes nothing.
    fn apply(&self, change: &mut Change<'_>) -> Result<Outcome, Rejection>;
}

/// What follows at once from the fields of an operation on keys.
pub(super) struct KeyFacts<'a> {
    /// Its key, and the right that it needs there.
    pub(super) key: (&'a Bytes, Right),
    /// The same of another key.
    pub(super) other: Option<(&'a Bytes, Right)>,
    /// What it returns of the values that are stored.
    pub(super) returned: Returned,
    /// How long it takes.
    pub(super) effort: Effort,
    /// The token of the right to fill the key, if it uses that.
    pub(super) fills: Option<u64>,
}

impl<'a> KeyFacts<'a> {
    pub(super) fn keys(&self) -> impl Iterator<Item = (&'a Bytes, Right)> + use<'a> {
        [Some(self.key), self.other].into_iter().flatten()
    }
}

/// The stored values that an operation returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Returned {
    /// None.
    Nothing,
    /// One.
    Value,
    /// Elements with at most so many bytes.
    Elements(u64),
}

/// How long an operation on keys takes. The head of an encoded command has the sum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Effort {
    /// As long as the others that have this cost.
    Plain,
    /// It copies a whole hash.
    Hash,
    /// As long as so many plain ones.
    Plains(usize),
    /// It visits a span of elements.
    Span,
    /// It compares all elements of a list.
    Search,
}

/// An edit of a value copies all of it, which takes about as long as this many plain operations.
pub(super) const COPY_COST: usize = 16;
/// What an operation on a collection costs besides its elements.
const ELEMENTS_COST: usize = 2;
/// A search may visit all elements of a large collection.
pub(super) const SEARCH_COST: usize = 1024;

impl Effort {
    /// Of an operation on so many elements.
    fn elements(count: usize) -> Self {
        Self::Plains(ELEMENTS_COST + count)
    }

    /// In plain operations. The cost of a hash has a flag of its own in the log.
    pub(super) fn of_elements(self) -> usize {
        match self {
            Self::Plain | Self::Hash => 0,
            Self::Plains(cost) => cost,
            Self::Span | Self::Search => SEARCH_COST,
        }
    }
}

/// A batch or a transaction.
pub(super) trait Group<'a>: Sized {
    /// The place of its number in the table's row.
    fn form(&self) -> usize;

    /// The feature level that it needs.
    fn level(&self) -> u32;

    /// The number of its operations and compares.
    fn count(&self) -> usize;

    /// Bytes of their keys and values.
    fn payload_bytes(&self) -> usize;

    /// The longest of these values.
    fn longest(&self) -> Longest;

    /// The most bytes of values that it may return.
    fn answer_limit(&self) -> usize;

    /// What its operations on elements cost.
    fn elements_cost(&self) -> usize;

    /// Whether one of them edits a hash.
    fn edits_hashes(&self) -> bool;

    /// Calls `visit` with all that they touch.
    fn touches(&self, visit: &mut impl FnMut(Touched<'a>));

    /// Checks it against the limits.
    ///
    /// # Errors
    /// `Invalid` if it can never succeed in this command.
    fn check(&self, command: &Command) -> Result<()>;

    /// Writes its fields.
    fn put(&self, out: &mut Writer);

    /// Reads them.
    ///
    /// # Errors
    /// If the bytes have another form.
    fn get(reader: &mut Reader, form: usize) -> Result<Operation, DecodeError>;

    /// A test for the kind of its outcome.
    fn expected_outcome(&self) -> fn(&Outcome) -> bool;

    /// Applies it.
    ///
    /// # Errors
    /// A rejected group changes nothing.
    fn apply(&self, change: &mut Change<'_>) -> Result<Outcome, Rejection>;
}

/// An operation that is a command of its own.
pub(super) trait Alone<'a>: Sized {
    /// The place of its number in the table's row, if that has several.
    fn form(&self) -> usize {
        0
    }

    /// The feature level of its parts, if they need a later one than the table has.
    fn level_of_parts(&self) -> u32 {
        1
    }

    /// What follows at once from its fields.
    fn facts(&self) -> AloneFacts<'a>;

    /// The longest values in it, if it has any.
    fn longest(&self) -> Longest {
        Longest::default()
    }

    /// Checks it against the limits.
    ///
    /// # Errors
    /// `Invalid` if it can never succeed in this command.
    fn check(&self, command: &Command) -> Result<()>;

    /// Writes its fields.
    fn put(&self, out: &mut Writer);

    /// Reads them.
    ///
    /// # Errors
    /// If the bytes have another form.
    fn get(reader: &mut Reader, form: usize) -> Result<Operation, DecodeError>;

    /// Applies it.
    ///
    /// # Errors
    /// A rejected operation changes nothing.
    fn apply(&self, context: Context<'_>) -> Result<Outcome, Rejection>;
}

/// What follows at once from the fields of an operation that is a command of its own.
pub(super) struct AloneFacts<'a> {
    /// What its sender needs a right for.
    pub(super) touches: Touched<'a>,
    /// What it does to the tables that all clients share.
    pub(super) table_change: TableChange,
    /// Bytes of its keys and names.
    pub(super) payload_bytes: usize,
}

impl AloneFacts<'_> {
    /// Of an operation that changes more than one client's data, with so many bytes of names.
    fn of_admins(payload_bytes: usize) -> Self {
        Self { touches: Touched::Everything, table_change: TableChange::None, payload_bytes }
    }
}

/// What an operation does to the tables that all clients share: sessions, and claims to locks and
/// keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TableChange {
    /// Nothing.
    None,
    /// It opens the session with this id.
    OpensSession(u64),
    /// It closes it.
    ClosesSession(u64),
    /// It adds a claim with so many counted bytes.
    AddsClaim(u64),
    /// It ends the claim with this token.
    EndsClaim(u64),
}
