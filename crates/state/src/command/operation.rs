//! The table of all operations: what a command in the log can do.
//!
//! A row has the operation's family, the feature level that it needs, its number in the log, and
//! its fields. A row with several numbers has as many *forms*: variants of its encoding.
//!
//! From the table, a macro generates the enum [`Operation`], its decoder, and one type for each
//! row. That type implements the trait of its [family](crate::operations), which has the
//! operation's checks, encoding and effect. The methods at the end of this file dispatch to these
//! types with `ask!`.

use std::{collections::BTreeMap, marker::PhantomData};

use bytes::Bytes;

use crate::{
    BootRecord, Cause, Command, Condition, Edit, Event, HashEdit, Longest, MAX_TXN_ANSWER_BYTES,
    MAX_VALUE_BYTES, ONE_ELEMENT_BYTES, Outcome, Policy, TableChange, TouchCondition, Touched, Ttl,
    TtlChange, ValueType,
    apply::{Change, Context, Forecast},
    codec::{
        DecodeError,
        wire::{Reader, Writer},
    },
    command::{limits::validate_key, touches::Extent},
    error::{Error, Rejection, Result},
    map::Record,
    operations::{Alone, Group, KeyFacts, OnKeys, Returned},
};

/// The families of operations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Family {
    /// [`OnKeys`]: operations on keys. Batches and transactions consist of them.
    Keys,
    /// [`Group`]: batches and transactions.
    Groups,
    /// [`Alone`]: all others. Each of them is a command of its own.
    Alone,
    /// As `Alone`, but only the leader may propose them.
    Leaders,
}

/// What the table says about an operation.
pub(crate) trait Row: Sized {
    /// The feature level that it needs.
    const LEVEL: u32;
    /// Its numbers in the log, one for each of its forms.
    const NUMBERS: &'static [u8];

    fn level_in_table(&self) -> u32 {
        Self::LEVEL
    }

    fn number(&self, form: usize) -> u8 {
        Self::NUMBERS[form]
    }

    /// The form with this number.
    fn form_of(number: u8) -> usize {
        Self::NUMBERS.iter().position(|one| *one == number).unwrap_or(0)
    }
}

/// Expands to the one of three expressions that belongs to the family.
macro_rules! by_family {
    (Keys, $keys:expr, $groups:expr, $alone:expr) => {
        $keys
    };
    (Groups, $keys:expr, $groups:expr, $alone:expr) => {
        $groups
    };
    (Alone, $keys:expr, $groups:expr, $alone:expr) => {
        $alone
    };
    (Leaders, $keys:expr, $groups:expr, $alone:expr) => {
        $alone
    };
}

/// Makes the code that names every operation. `$d` is a dollar sign, for the macro in the macro.
macro_rules! operations {
    ($d:tt $(
        $(#[$about:meta])*
        $family:ident, level $level:literal, number $($number:literal)|+: $name:ident
        $({ $($(#[$field_about:meta])* $field:ident: $type:ty,)+ })?
        $(($only:ident: $only_type:ty))?;
    )+) => {
        /// The change that a command makes.
        #[derive(Debug, Clone, PartialEq, Eq)]
        pub enum Operation {
            $(
                $(#[$about])*
                $name $({ $($(#[$field_about])* $field: $type,)+ })? $(($only_type))?,
            )+
        }

        /// The same operations, each as a type of its own with borrowed fields.
        pub(crate) mod row {
            use super::*;

            $(
                #[derive(Clone, Copy)]
                pub(crate) struct $name<'a> {
                    $($(pub(crate) $field: &'a $type,)+)?
                    $(pub(crate) $only: &'a $only_type,)?
                    /// For operations without fields.
                    pub(crate) operation: PhantomData<&'a Operation>,
                }

                impl Row for $name<'_> {
                    const LEVEL: u32 = $level;
                    const NUMBERS: &'static [u8] = &[$($number),+];
                }
            )+
        }

        impl Operation {
            fn family(&self) -> Family {
                match self {
                    $(Self::$name { .. } => Family::$family,)+
                }
            }
        }

        /// Binds the operation's row type to a name, and evaluates the expression of its family.
        macro_rules! ask {
            (
                $d operation:expr, $d row:ident =>
                keys: $d keys:expr, groups: $d groups:expr, alone: $d alone:expr $d (,)?
            ) => {
                match $d operation {
                    $(Operation::$name $({ $($field),+ })? $(($only))? => {
                        #[allow(unused_variables, reason = "some answers depend on the family only")]
                        let $d row = row::$name {
                            $($($field,)+)?
                            $($only,)?
                            operation: PhantomData,
                        };
                        by_family!($family, $d keys, $d groups, $d alone)
                    })+
                }
            };
        }

        /// Reads an operation.
        pub(crate) fn get_operation(reader: &mut Reader) -> Result<Operation, DecodeError> {
            let number = reader.u8()?;
            match number {
                $($($number)|+ => by_family!(
                    $family,
                    row::$name::get(reader),
                    row::$name::get(reader, row::$name::form_of(number)),
                    row::$name::get(reader, row::$name::form_of(number))
                ),)+
                _ => Err(reader.unknown("operation", number.into())),
            }
        }

        /// Reads an operation on keys, after its number. Batches and transactions have no others.
        pub(crate) fn get_on_keys(
            reader: &mut Reader,
            number: u8,
        ) -> Result<Operation, DecodeError> {
            match number {
                $($($number)|+ => by_family!(
                    $family,
                    row::$name::get(reader),
                    Err(DecodeError::NestedBatch),
                    Err(DecodeError::NestedBatch)
                ),)+
                number => Err(reader.unknown("operation", number.into())),
            }
        }
    };
}

// The columns: the family, the feature level, the number in the log, and the operation. The numbers
// 0 and 255 are reads in a transaction.
operations! { $
    /// Write a key.
    Keys, level 1, number 1: Set {
        /// The key.
        key: Bytes,
        /// Its new value.
        value: Bytes,
        /// The value's type.
        value_type: ValueType,
        /// The condition for writing.
        condition: Condition,
        /// The key's new time to live.
        ttl: Ttl,
        /// Whether to return the previous value, which must be a string.
        return_previous: bool,
    };
    /// Remove a key.
    Keys, level 1, number 2: Delete {
        /// The key.
        key: Bytes,
        /// Delete only at this version.
        if_version: Option<u64>,
        /// Whether to return the previous value, which must be a string.
        return_previous: bool,
    };
    /// Add to a number stored as decimal text.
    Keys, level 1, number 3: Increment {
        /// The key.
        key: Bytes,
        /// The number to add.
        delta: i64,
        /// The starting number if the key does not exist.
        initial: i64,
        /// Time to live of a new key, in milliseconds. An existing key keeps its deadline.
        ttl_ms: Option<u64>,
    };
    /// Change a key's time to live. Its value and version stay.
    Keys, level 1, number 7: Touch {
        /// The key.
        key: Bytes,
        /// The change.
        change: TtlChange,
        /// The condition for changing.
        condition: TouchCondition,
        /// Whether to return the value, which must be a string.
        return_value: bool,
    };
    /// Change some fields of a hash. A missing key is a hash without fields, and a hash that loses
    /// its last field is removed. The key keeps its time to live.
    Keys, level 1, number 19: EditHash {
        /// The key.
        key: Bytes,
        /// The change.
        edit: HashEdit,
    };
    /// Change the elements of a set, a sorted set or a list. A missing key has none, and a key that
    /// loses its last one is removed. The key keeps its time to live.
    Keys, level 2, number 25: Edit {
        /// The key.
        key: Bytes,
        /// The type of its value, also for a new key.
        value_type: ValueType,
        /// The change.
        edit: crate::Edit,
    };
    /// Remove elements, and return them or move them to another list.
    Keys, level 2, number 26: Take {
        /// The key.
        key: Bytes,
        /// The type of its value.
        value_type: ValueType,
        /// Which elements.
        take: crate::Take,
    };
    /// Rename or copy a key, with its time to live. An existing target is replaced.
    Keys, level 2, number 27: Transfer {
        /// The source. Nothing happens if it is missing.
        from: Bytes,
        /// The target.
        to: Bytes,
        /// Whether the source stays.
        copies: bool,
    };
    /// Overwrite a part of a string. Zeros fill a gap before it. A missing key gets the string, and
    /// others keep their time to live.
    Keys, level 3, number 31: Overwrite {
        /// The key.
        key: Bytes,
        /// The first byte that is overwritten.
        at: u64,
        /// The new bytes.
        part: Bytes,
    };
    /// Overwrite several parts of a string, in their order.
    Keys, level 6, number 43: Patch {
        /// The key.
        key: Bytes,
        /// The parts.
        parts: Vec<crate::StringPart>,
    };
    /// Publish Pub/Sub messages.
    Keys, level 8, number 52: Publish(messages: Vec<crate::Published>);
    /// Another operation on keys, whose changes get a name that the operation does not tell.
    Keys, level 8, number 48: Named {
        /// The name of the changes in keyspace notifications.
        event: crate::Event,
        /// The operation. It has no name of its own.
        write: Box<Operation>,
    };
    /// Move or copy a key to another keyspace, with its time to live.
    Alone, level 4, number 35: Relocate {
        /// The source.
        from: Bytes,
        /// The id of the target's keyspace.
        keyspace: u32,
        /// The target.
        to: Bytes,
        /// Whether the source stays, and whether an existing target is replaced.
        how: crate::Relocation,
    };
    /// Get a fill lease: the right to write a value that is loaded elsewhere (stampede protection).
    /// Only one client has the lease at a time, and it ends with the next write to the key.
    Alone, level 1, number 20: ClaimFill {
        /// The key.
        key: Bytes,
        /// The key's version; 0 if it is missing. If it has changed, nobody need fill it.
        version: u64,
        /// The lease ends after this many milliseconds.
        ttl_ms: u64,
    };
    /// Renew or release a fill lease.
    Alone, level 6, number 45: KeepFill {
        /// The key.
        key: Bytes,
        /// The token.
        token: u64,
        /// The lease ends this many milliseconds from now. `None` releases it.
        ttl_ms: Option<u64>,
    };
    /// Take a lock.
    Alone, level 1, number 21 | 22: Lock {
        /// The lock's name. It follows the rules of keys.
        name: Bytes,
        /// The lock is lost after this many milliseconds, unless it is renewed.
        ttl_ms: u64,
        /// If another client holds the lock, wait in its queue.
        queue: bool,
    };
    /// Renew a lock, or a place in its queue.
    Alone, level 1, number 23: KeepLock {
        /// The lock's name.
        name: Bytes,
        /// The token.
        token: u64,
        /// The lock or the place is lost this many milliseconds from now.
        ttl_ms: u64,
    };
    /// Release a lock, or leave its queue.
    Alone, level 1, number 24: Unlock {
        /// The lock's name.
        name: Bytes,
        /// The token.
        token: u64,
    };
    /// Independent operations in order, also small transactions from feature level 3 on. Batches do
    /// not nest.
    Groups, level 1, number 4: Batch(operations: Vec<Operation>);
    /// A transaction: compares, then one of two branches, atomically and at one revision.
    Groups, level 1, number 8 | 18 | 29: Txn(txn: crate::Txn);
    /// A part of a transaction that is too large for one entry of the log.
    Alone, level 3, number 30: Stage {
        /// A random number for the transaction.
        id: u64,
        /// Encoded operations
        /// ([`codec::encode_txn_operation`](crate::codec::encode_txn_operation)).
        operations: Vec<Bytes>,
    };
    /// One slice of deleting all keys with a prefix. It visits at most
    /// [`DELETE_SLICE`](crate::DELETE_SLICE) keys.
    Alone, level 1, number 9: DeleteSlice {
        /// The prefix; empty for all keys.
        prefix: Bytes,
        /// Start after this key; empty in the first slice.
        after: Bytes,
        /// Delete only keys up to this version, so that concurrent writes cannot prolong the
        /// deletion for ever. The first slice passes 0 for the current revision and finds that
        /// revision in its outcome.
        up_to: u64,
    };
    /// A [`Operation::DeleteSlice`] in some partitions of a spread keyspace.
    Alone, level 4, number 36: DeleteSliceOf {
        /// The partitions.
        partitions: crate::PartitionSet,
        /// As in [`Operation::DeleteSlice`].
        prefix: Bytes,
        /// As in [`Operation::DeleteSlice`].
        after: Bytes,
        /// As in [`Operation::DeleteSlice`].
        up_to: u64,
    };
    /// Open a session for exactly-once writes.
    Alone, level 1, number 10: OpenSession {
        /// The new session's id: a random number that is not 0.
        session: u64,
        /// The session expires after this idle time, in milliseconds of the replicated clock.
        idle_ms: u64,
    };
    /// Close a session.
    Alone, level 1, number 11: CloseSession {
        /// The session's id.
        session: u64,
    };
    /// Create a keyspace.
    Alone, level 1, number 12: CreateKeyspace {
        /// The name; [`validate_keyspace_name`](crate::validate_keyspace_name) has the rules.
        name: String,
        /// The cap in bytes. 0 means no cap, which is allowed only while the total has none.
        cap: u64,
        /// The eviction policy.
        policy: Policy,
    };
    /// Change the cap or the policy of the command's keyspace.
    Alone, level 1, number 13: SetKeyspace {
        /// The new cap in bytes. Not for "default", which gets the memory that the others leave.
        cap: Option<u64>,
        /// The new eviction policy.
        policy: Option<Policy>,
        /// Allow a cap below the stored bytes, which evicts keys.
        evict: bool,
    };
    /// Drop the command's keyspace with all its keys. "default" cannot be dropped.
    Alone, level 1, number 14: DropKeyspace;
    /// Set the cap on all keyspaces together.
    Alone, level 1, number 15: SetLimits {
        /// The cap in bytes; 0 leaves only the members' budget as the limit.
        cap: u64,
        /// Allow a cap below the stored bytes, which evicts keys.
        evict: bool,
    };
    /// Raise the revision to at least this one, so that no later write has a revision that clients
    /// may remember from another cluster.
    Alone, level 2, number 28: RaiseRevision(revision: u64);
    /// A step by which shards agree on who has each keyspace.
    Alone, level 3, number 33: Step(step: crate::ShardStep);
    /// A part of a keyspace that moves to this shard.
    Alone, level 3, number 34 | 37: Copy(chunk: Box<crate::CopyChunk>);
    /// Make this cluster a shard, or update the addresses of the shards. Only the leader proposes
    /// this; in a new cluster, it does so before [`Operation::Open`].
    Leaders, level 3, number 32: SetShards {
        /// The number of this shard.
        shard: u32,
        /// The id of its cluster.
        cluster: [u8; 16],
        /// Client addresses of all shards, by their numbers.
        addresses: BTreeMap<u32, Vec<String>>,
    };
    /// The smallest memory budget of all members, in bytes; 0 if no member has one. Only the leader
    /// proposes this.
    Leaders, level 1, number 16: SetBudget(bytes: u64);
    /// Forget the changes up to this revision, whose old values take space in every snapshot. Only
    /// the leader proposes this, while disks are full.
    Leaders, level 5, number 38: TrimHistory(revision: u64);
    /// Lower the effective cap of a keyspace, so that it pays for the allocator's rounding of its
    /// keys. Only the leader proposes this.
    Leaders, level 5, number 39: SetSurcharge {
        /// The id of the keyspace.
        keyspace: u32,
        /// The bytes to take from its cap, in place of an earlier surcharge.
        bytes: u64,
    };
    /// The most bytes of a new value, which follow from the smallest member's memory. Only the
    /// leader proposes this.
    Leaders, level 5, number 40: SetValueLimit(bytes: u64);
    /// A piece of an encoded command that is too large for one entry of the log. Only the leader
    /// proposes this.
    Leaders, level 5, number 41: Piece {
        /// A random number for the command.
        id: u64,
        /// The number of bytes before this piece.
        at: u64,
        /// The bytes of all pieces.
        length: u64,
        /// About the bytes of memory that applying the command takes. The state ignores them.
        memory: u64,
        /// The piece.
        bytes: Bytes,
    };
    /// Apply the command whose pieces have come. Only the leader proposes this.
    Leaders, level 5, number 42: Assemble {
        /// The number in its pieces.
        id: u64,
        /// The bytes of all of them.
        length: u64,
    };
    /// Evict a slice of the keys that a large write needs to evict. Returns their number, or `Done`
    /// if no further slice is needed. Only the leader proposes this.
    Leaders, level 6, number 44: Evict {
        /// The id of the keyspace.
        keyspace: u32,
        /// The counted bytes that must be free below its cap.
        free: u64,
        /// The keys that stay: the lower halves of their [hashes](crate::hash_of_key), ascending.
        spared: Vec<u32>,
    };
    /// Raise the feature level, because every member now supports it. Only the leader proposes
    /// this.
    Leaders, level 1, number 17: RaiseLevel(level: u32);
    /// Open the state for client writes: every seed voter has acknowledged an entry. Only the
    /// leader proposes this, once. From feature level 8, it gives "default" the policy `volatile`.
    Leaders, level 1, number 5: Open;
    /// Record the start of a member: its boot counter and nonce. Only the leader proposes this.
    Leaders, level 1, number 6: RecordBoot {
        /// The member's name.
        member: String,
        /// The start.
        boot: BootRecord,
    };
}

impl Operation {
    /// Whether only the leader may propose the operation. Clients, other nodes and batches may not.
    pub fn is_leaders_own(&self) -> bool {
        self.family() == Family::Leaders
    }

    /// Whether the operation belongs to the keyspace of its command, and so to the shard that has
    /// this keyspace. Sessions and new keyspaces belong to shard 0.
    pub fn has_placement(&self) -> bool {
        !self.is_leaders_own()
            && !self.only_publishes()
            && !matches!(
                self,
                Self::Step(_) | Self::Copy(_) | Self::SetLimits { .. } | Self::RaiseRevision(_)
            )
    }

    /// Whether it is a *plain* operation: one on keys, which may be part of a batch or a
    /// transaction.
    pub fn is_plain(&self) -> bool {
        self.family() == Family::Keys
    }

    /// What a [plain](Self::is_plain) operation says about itself.
    pub(crate) fn facts(&self) -> Option<KeyFacts<'_>> {
        ask!(self, row => keys: Some(row.facts()), groups: None, alone: None)
    }

    /// The key of a [plain](Self::is_plain) operation.
    pub fn key(&self) -> Option<&Bytes> {
        self.facts()?.key.map(|(key, _)| key)
    }

    /// All keys of a [plain](Self::is_plain) operation.
    pub fn keys(&self) -> impl Iterator<Item = &Bytes> {
        let keys = self.facts().map(|facts| facts.keys());
        keys.into_iter().flatten().map(|(key, _)| key)
    }

    /// Whether it compares all elements of a list.
    pub fn is_search(&self) -> bool {
        matches!(self.unnamed(), Self::Edit { edit, .. } if edit.is_search())
    }

    /// Whether its answer or its time in apply grows with what its keys hold.
    pub fn is_open_ended(&self) -> bool {
        match self.unnamed() {
            Self::Txn(txn) => {
                txn.operations().any(|one| one.write().is_none_or(Self::is_open_ended))
            }
            Self::Edit { edit, .. } => edit.is_search() || matches!(edit, Edit::RemoveSpan(_)),
            other => other.returns_value(),
        }
    }

    /// Whether the client asks for a stored value, such as the previous one.
    pub fn returns_value(&self) -> bool {
        self.facts().is_some_and(|facts| facts.returned != Returned::Nothing)
    }

    /// The most bytes of values that the operation may return. Its caller needs room for them.
    pub fn answer_limit(&self) -> usize {
        ask!(self, row =>
            keys: match row.facts().returned {
                Returned::Nothing => 0,
                Returned::Value => MAX_VALUE_BYTES,
                Returned::Elements(most) => {
                    usize::try_from(most).unwrap_or(usize::MAX).min(MAX_TXN_ANSWER_BYTES)
                }
            },
            groups: row.answer_limit(),
            alone: 0,
        )
    }

    /// The number of operations, including those in a batch or a transaction, and the compares.
    pub fn count(&self) -> usize {
        ask!(self, row => keys: 1, groups: row.count(), alone: 1)
    }

    /// Bytes of the keys and values in the operation.
    pub fn payload_bytes(&self) -> usize {
        ask!(self, row =>
            keys: {
                let keys: usize = row.facts().keys().map(|(key, _)| key.len()).sum();
                keys + row.value_bytes()
            },
            groups: row.payload_bytes(),
            alone: row.facts().payload_bytes,
        )
    }

    /// The longest values that it writes or compares.
    pub fn longest(&self) -> Longest {
        ask!(self, row => keys: row.longest(), groups: row.longest(), alone: row.longest())
    }

    /// Calls `visit` with all that the operation touches, whatever its outcome.
    pub fn touches<'a>(&'a self, visit: &mut impl FnMut(Touched<'a>)) {
        ask!(self, row =>
            keys: for (key, right) in row.facts().keys() {
                visit(Touched::Data(Extent::key(key), right));
            },
            groups: row.touches(visit),
            alone: visit(row.facts().touches),
        )
    }

    /// Whether the operation opens or closes a session, or adds or ends a lease.
    pub fn table_change(&self) -> TableChange {
        ask!(self, row =>
            keys: row.facts().fills.map_or(TableChange::None, TableChange::EndsClaim),
            groups: TableChange::None,
            alone: row.facts().table_change,
        )
    }

    /// A predicate that accepts the kind of outcome that this operation returns. Only plain
    /// operations and transactions have one: for all others, it accepts nothing.
    pub fn expected_outcome(&self) -> fn(&Outcome) -> bool {
        ask!(self, row =>
            keys: row.expected_outcome(),
            groups: row.expected_outcome(),
            alone: |_| false,
        )
    }

    /// The feature level that it needs.
    pub fn level(&self) -> u32 {
        ask!(self, row =>
            keys: row.level_in_table().max(row.level_of_parts()),
            groups: row.level(),
            alone: row.level_in_table().max(row.level_of_parts()),
        )
    }

    /// Checks the operation against the limits.
    ///
    /// # Errors
    /// `Invalid` if it can never succeed in this command.
    pub(crate) fn check(&self, command: &Command) -> Result<()> {
        ask!(self, row =>
            keys: {
                row.facts().keys().try_for_each(|(key, _)| validate_key(key))?;
                row.check()
            },
            groups: row.check(command),
            alone: row.check(command),
        )
    }

    /// Checks whether a session can keep the outcome.
    ///
    /// # Errors
    /// `Invalid` if the operation may take too many elements.
    pub(crate) fn check_in_session(&self) -> Result<()> {
        match self.facts().map(|facts| facts.returned) {
            Some(Returned::Elements(most)) if most > ONE_ELEMENT_BYTES as u64 => {
                Err(Error::Invalid(format!(
                    "the command may take {most} bytes of elements and in a session the limit is \
                     {ONE_ELEMENT_BYTES}, because the session keeps the outcome; take fewer"
                )))
            }
            _ => Ok(()),
        }
    }

    /// Encodes the operation: its number, then its fields.
    pub(crate) fn put(&self, out: &mut Writer) {
        ask!(self, row =>
            keys: {
                out.u8(row.number(0));
                row.put(out);
            },
            groups: {
                out.u8(row.number(row.form()));
                row.put(out);
            },
            alone: {
                out.u8(row.number(row.form()));
                row.put(out);
            },
        )
    }

    /// Adds the operation's worst case to the forecast, which decides whether a transaction must be
    /// able to roll back. `is_unbounded` means that the effect cannot be predicted.
    pub(crate) fn forecast<'a>(
        &'a self,
        forecast: &mut Forecast<'a>,
        found: Option<&Record>,
        size: u64,
    ) {
        ask!(self, row =>
            keys: row.forecast(forecast, found, size),
            groups: forecast.is_unbounded = true,
            alone: forecast.is_unbounded = true,
        )
    }

    /// Applies the operation to the state.
    pub(crate) fn apply(&self, context: Context<'_>) -> Result<Outcome, Rejection> {
        ask!(self, row =>
            keys: context.change()?.operate(self),
            groups: row.apply(&mut context.change()?),
            alone: row.apply(context),
        )
    }
}

impl Change<'_> {
    /// Applies a [plain](Operation::is_plain) operation, alone or as a part of another one.
    ///
    /// # Panics
    /// If it is not plain. Validation and decoding refuse a group with such a part.
    pub(crate) fn operate(&mut self, operation: &Operation) -> Result<Outcome, Rejection> {
        let changes = self.history.len();
        let outcome = ask!(operation, row =>
            keys: row.apply(self),
            groups: unreachable!("a group of operations is a part of another one"),
            alone: unreachable!("a part of a group is no operation on keys"),
        );
        self.meter.end_operation();
        // Keys that expire or are evicted meanwhile keep their own events.
        self.name_changes(changes, |change| match change.cause() {
            Cause::Expired | Cause::Evicted => None,
            _ => Event::of(operation, change),
        });
        outcome
    }
}
