//! The traits that every operation implements, one for each family: [`OnKeys`], [`Group`] and
//! [`Alone`].
//!
//! The table in [`crate::command::operation`] lists all operations with their families. Each
//! submodule implements some of them: their checks, sizes, permissions, encoding and effect. Few
//! methods have a default, so a new operation cannot forget the others.

mod batch;
mod cluster;
mod elements;
mod evict;
mod hash;
mod keyspaces;
mod leases;
mod named;
mod overwrite;
mod pieces;
mod publish;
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
    publish::PUBLISH_LEVEL,
    relocate::{Relocated, Relocation},
    txn::{
        Compare, HashedReadSet, Test, Txn, TxnOperation, WATCH_LEVEL, decode_txn_operation,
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
pub use batch::STOPPING_LEVEL;
pub use keyspaces::{DROP_REVISION_LEVEL, PLACEHOLDER_CAP};
pub(super) use overwrite::PAGES_LEVEL;

/// An operation on up to two keys. Batches and transactions consist of such operations.
pub(super) trait OnKeys<'a>: Sized {
    /// Its keys, its permissions, and what it returns.
    fn facts(&self) -> KeyFacts<'a>;

    /// Bytes of the values that it writes, without its keys.
    fn value_bytes(&self) -> usize;

    /// The longest value or element that it leaves.
    fn longest(&self) -> Longest;

    /// The feature level that the values of its fields need. The level in the table applies, too.
    fn level_of_parts(&self) -> u32 {
        1
    }

    /// Checks it against the limits. The caller has validated its keys.
    ///
    /// # Errors
    /// `Invalid` if it can never succeed.
    fn check(&self) -> Result<()>;

    /// Encodes its fields for the log.
    fn put(&self, out: &mut Writer);

    /// Decodes its fields.
    ///
    /// # Errors
    /// If the bytes are malformed.
    fn get(reader: &mut Reader) -> Result<Operation, DecodeError>;

    /// A predicate that accepts the kind of outcome that it returns.
    fn expected_outcome(&self) -> fn(&Outcome) -> bool;

    /// Adds its worst case to the forecast, which decides whether a transaction must be able to
    /// roll back. `found` is the record of its first key before the transaction, and `size` the
    /// bytes of that value.
    fn forecast(&self, forecast: &mut Forecast<'a>, found: Option<&Record>, size: u64);

    /// Applies it.
    ///
    /// # Errors
    /// A rejected operation changes nothing.
    fn apply(&self, change: &mut Change<'_>) -> Result<Outcome, Rejection>;
}

/// The properties of an operation on keys that follow from its fields, without the state.
pub(super) struct KeyFacts<'a> {
    /// Its first key, if any, and the permission that it needs there.
    pub(super) key: Option<(&'a Bytes, Right)>,
    /// Its second key, if any, with the permission.
    pub(super) other: Option<(&'a Bytes, Right)>,
    /// The stored values that it returns.
    pub(super) returned: Returned,
    /// The token of the fill lease under which it writes, if any.
    pub(super) fills: Option<u64>,
}

impl<'a> KeyFacts<'a> {
    pub(super) fn keys(&self) -> impl Iterator<Item = (&'a Bytes, Right)> + use<'a> {
        [self.key, self.other].into_iter().flatten()
    }
}

/// The stored values that an operation returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Returned {
    /// No stored value.
    Nothing,
    /// One whole value.
    Value,
    /// Elements, with at most this many bytes in total.
    Elements(u64),
}

/// A batch or a transaction.
pub(super) trait Group<'a>: Sized {
    /// Its variant of the encoding: an index into the numbers of its row in the table.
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

    /// Calls `visit` with each key that it reads or writes, and the permission that this needs.
    fn touches(&self, visit: &mut impl FnMut(Touched<'a>));

    /// Checks it against the limits.
    ///
    /// # Errors
    /// `Invalid` if it can never succeed in this command.
    fn check(&self, command: &Command) -> Result<()>;

    /// Encodes its fields for the log.
    fn put(&self, out: &mut Writer);

    /// Decodes the fields of this form.
    ///
    /// # Errors
    /// If the bytes are malformed.
    fn get(reader: &mut Reader, form: usize) -> Result<Operation, DecodeError>;

    /// A predicate that accepts the kind of outcome that it returns.
    fn expected_outcome(&self) -> fn(&Outcome) -> bool;

    /// Applies it.
    ///
    /// # Errors
    /// A rejected group changes nothing.
    fn apply(&self, change: &mut Change<'_>) -> Result<Outcome, Rejection>;
}

/// An operation that is a command of its own.
pub(super) trait Alone<'a>: Sized {
    /// Its variant of the encoding: an index into the numbers of its row in the table.
    fn form(&self) -> usize {
        0
    }

    /// The feature level that the values of its fields need. The level in the table applies, too.
    fn level_of_parts(&self) -> u32 {
        1
    }

    /// Its permissions, its size, and its effect on sessions and leases.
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

    /// Encodes its fields for the log.
    fn put(&self, out: &mut Writer);

    /// Decodes the fields of this form.
    ///
    /// # Errors
    /// If the bytes are malformed.
    fn get(reader: &mut Reader, form: usize) -> Result<Operation, DecodeError>;

    /// Applies it.
    ///
    /// # Errors
    /// A rejected operation changes nothing.
    fn apply(&self, context: Context<'_>) -> Result<Outcome, Rejection>;
}

/// The properties of an [`Alone`] operation that follow from its fields, without the state.
pub(super) struct AloneFacts<'a> {
    /// The data for which its sender needs a permission.
    pub(super) touches: Touched<'a>,
    /// Its effect on sessions and leases.
    pub(super) table_change: TableChange,
    /// Bytes of its keys and names.
    pub(super) payload_bytes: usize,
}

impl AloneFacts<'_> {
    /// The facts of an administrative operation, which affects more than one client's data.
    fn admin_only(payload_bytes: usize) -> Self {
        Self { touches: Touched::Everything, table_change: TableChange::None, payload_bytes }
    }
}

/// What an operation does to the two tables that all clients share: sessions, and *claims* (lock
/// leases and fill leases).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TableChange {
    /// Nothing.
    None,
    /// It opens the session with this id.
    OpensSession(u64),
    /// It closes the session with this id.
    ClosesSession(u64),
    /// It adds a claim of this many counted bytes.
    AddsClaim(u64),
    /// It ends the claim with this token.
    EndsClaim(u64),
}
