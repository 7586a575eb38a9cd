//! The vocabulary of the replicated state: commands, queries and their results.
//!
//! A [`Command`] changes the state and goes through the log. A [`Query`] only reads. `limits`
//! checks sizes before a command is proposed, and [`super::codec`] encodes them.
//!
//! Terms: a *cap* is a max memory, and the *budget* is a member's usable memory. *Counted bytes*
//! are sizes by a formula that is the same on every node. A *deadline* is an expiry time on the
//! replicated clock. A *claim* is a lease: on a lock, or on the right to fill a missing key.

pub(crate) mod cost;
pub(crate) mod disk_use;
pub(crate) mod footprint;
pub(crate) mod limits;
pub(crate) mod messages;
pub(crate) mod operation;
pub(crate) mod sizes;
pub(crate) mod touches;
pub(crate) mod value_limit;
pub(crate) mod write_size;

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
pub use larder_terms::{
    Condition, MAX_BATCH_BYTES, MAX_SESSION_OUTCOMES, Policy, Position, Relation,
};

use super::{CollectionResult, Elements, KeyChange, Lease, LeaseKind, Operation, WatchedRange};
use crate::{error::Rejection, time::UnixMillis};

/// The longest key, in bytes. The shortest has one byte.
pub const MAX_KEY_BYTES: usize = 4 * 1024;
/// The longest value that every cluster takes, in bytes (1 MiB). A longer one is *large*, and needs
/// a higher [`ValueLimit`](super::ValueLimit).
pub const MAX_VALUE_BYTES: usize = 1024 * 1024;
/// Room in an answer for any single element that is not large.
pub const ONE_ELEMENT_BYTES: usize = MAX_VALUE_BYTES + 64;
/// The most fields of a hash. This bounds the time of an edit, which visits all of them.
pub const MAX_HASH_FIELDS: usize = 10_000;
/// From feature level 2 on, an edit that leaves a larger hash converts it from one packed value
/// into a tree of elements.
pub const MAX_PACKED_HASH_BYTES: usize = 8 * 1024;
/// The most elements that one operation names.
pub const MAX_EDIT_ELEMENTS: usize = 100_000;
/// The most operations of a staged transaction, which arrives in several log entries.
pub const MAX_STAGED_OPERATIONS: usize = 100_000;
/// The most bytes of keys and values in a staged transaction. Small members stage less.
pub const MAX_STAGED_BYTES: usize = 32 * 1024 * 1024;
/// The most operations in a batch.
pub const MAX_BATCH_OPERATIONS: usize = 1024;
/// The most compares in a transaction, and the most operations in each branch.
pub const MAX_TXN_OPERATIONS: usize = 10_000;
/// The longest time to live, in milliseconds: a hundred years, so that no deadline overflows.
pub const MAX_TTL_MS: u64 = 100 * 366 * 24 * 60 * 60 * 1000;
/// The most keys that one slice of a prefix deletion visits. This bounds its time in apply.
pub const DELETE_SLICE: usize = 1024;
/// The most keyspaces, including "default".
pub const MAX_KEYSPACES: usize = 1024;
/// The longest name of a keyspace, in bytes.
pub const MAX_KEYSPACE_NAME_BYTES: usize = 63;
/// The name of keyspace 0, which always exists.
pub const DEFAULT_KEYSPACE_NAME: &str = "default";
/// The keyspace in which the nodes keep the scripts of Redis clients.
pub const SCRIPTS_KEYSPACE: &str = "redis-scripts";
/// The same for function libraries.
pub const FUNCTIONS_KEYSPACE: &str = "redis-functions";
/// The most shards of an installation.
pub const MAX_SHARDS: u32 = 32;
/// The most configured addresses of a shard.
pub const MAX_SHARD_ADDRESSES: usize = 16;
/// The most open sessions.
pub const MAX_SESSIONS: usize = 10_000;
/// The most bytes of all sessions with their outcomes. Small members get less: see
/// [`LimitsInfo::session_bytes_limit`].
pub const MAX_SESSIONS_BYTES: u64 = 64 * 1024 * 1024;
/// Sessions may take the members' memory budget divided by this. They do not count towards the cap.
pub const SESSIONS_PART: u64 = 8;
/// The most bytes of the history of changes, for watches. Small members get less.
pub const MAX_HISTORY_BYTES: u64 = 64 * 1024 * 1024;
/// The history may take the members' memory budget divided by this.
pub const HISTORY_PART: u64 = 16;
/// The most bytes of all locks and rights to fill a key. Small members get less.
pub const MAX_CLAIMS_BYTES: u64 = 64 * 1024 * 1024;
/// Claims may take the members' memory budget divided by this.
pub const CLAIMS_PART: u64 = 64;
/// The longest time for which a lock or the right to fill a key is given, in milliseconds.
pub const MAX_CLAIM_MS: u64 = 60 * 60 * 1000;
/// The shortest time for which a lock is given, in milliseconds. A node renews the claims of
/// clients that wait three times within this time.
pub const MIN_LOCK_MS: u64 = 1000;
/// The most ranges of a watch.
pub const MAX_WATCHED_RANGES: usize = 64;
/// The shortest idle time of a session, in milliseconds.
pub const MIN_SESSION_IDLE_MS: u64 = 1_000;
/// The idle time of a session whose client chooses none, in milliseconds.
pub const DEFAULT_SESSION_IDLE_MS: u64 = 10 * 60 * 1000;
/// The longest idle time of a session, in milliseconds.
pub const MAX_SESSION_IDLE_MS: u64 = 24 * 60 * 60 * 1000;

/// How many revisions a cluster skips after a recovery or a restore. Clients may remember revisions
/// of lost writes, and these must never name other values.
pub const LOST_REVISIONS: u64 = 1 << 32;
/// The highest revision that [`Operation::RaiseRevision`] sets. Writes alone never reach it.
pub const MAX_RAISED_REVISION: u64 = 1 << 62;

/// A position in the Raft log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LogPosition {
    /// The term of the leader that proposed the entry.
    pub term: u64,
    /// The entry's index, from 0.
    pub index: u64,
}

/// The leader's addition to each entry: its time, and hints about keys that were read.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Stamp {
    /// The leader's clock. The replicated clock never goes back, even if this value does.
    pub now: UnixMillis,
    /// Keys read since the last entry, for the eviction order.
    pub access_hints: Vec<AccessHint>,
}

/// A hint that a key was read: the keyspace in the upper 16 bits, the key's place in the eviction
/// order in the lower 48. A lost or outdated hint only lowers the hit ratio.
pub type AccessHint = u64;

/// The identity of a command in its session, for exactly-once writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SessionId {
    /// The session's id.
    pub session: u64,
    /// The command's number in the session, from 1.
    pub sequence: u64,
    /// The lowest sequence whose answer the client has not seen; at most `sequence`. The session
    /// forgets all outcomes below it.
    pub first_unacknowledged: u64,
}

/// The number by which a node finds its own write in the log. It can take effect in one term only,
/// so the first entry of a later term settles its fate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WriteNumber {
    /// A random number, which the node chose when it started.
    pub start: u64,
    /// The write's number since then.
    pub number: u64,
    /// The term in which the write may take effect.
    pub term: u64,
}

impl WriteNumber {
    /// The feature level from which writes may have numbers.
    pub const LEVEL: u32 = 2;
}

/// The reply to one client whose transaction is part of a command. Apply ignores it. The client's
/// node finds it in the log if the leader's response is lost.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoggedAnswer {
    /// The random number of the client's node, as in [`WriteNumber`].
    pub start: u64,
    /// The number that this node gave to the part.
    pub number: u64,
    /// The answer.
    pub answer: Bytes,
}

impl LoggedAnswer {
    /// The feature level from which commands may carry answers.
    pub const LEVEL: u32 = 3;
}

/// One change to the state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Command {
    /// The keyspace's id; 0 is "default".
    pub keyspace: u32,
    /// The session identity, for a write that must apply exactly once.
    pub session: Option<SessionId>,
    /// The number that the client's node gave to the write.
    pub number: Option<WriteNumber>,
    /// The change itself.
    pub operation: Operation,
    /// The answers to the clients whose changes are in the transaction.
    pub answers: Vec<LoggedAnswer>,
    /// In a restore, the counted bytes of stream metadata that the keyspace has received. The
    /// write may exceed the cap by this much, as that metadata may have done before the backup.
    pub restored_metadata: u32,
}

impl Command {
    /// A command on the default keyspace, without a session.
    pub fn new(operation: Operation) -> Self {
        let answers = Vec::new();
        Self { keyspace: 0, session: None, number: None, operation, answers, restored_metadata: 0 }
    }
}

/// What the bytes of a value mean.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ValueType {
    /// Opaque bytes.
    #[default]
    String = 0,
    /// The [`Fields`](super::Fields) of a hash.
    Hash = 1,
    /// A [`Summary`](super::Summary) of the members of a set.
    Set = 2,
    /// The summary of a sorted set.
    SortedSet = 3,
    /// The summary of a list.
    List = 4,
    /// The summary of a hash that is too large for one value.
    LargeHash = 5,
    /// The summary of a stream. The state stores its entries as the elements of a list.
    Stream = 6,
}

impl ValueType {
    /// Its name in Redis.
    pub fn name(self) -> &'static str {
        match self {
            Self::String => "string",
            Self::Hash | Self::LargeHash => "hash",
            Self::Set => "set",
            Self::SortedSet => "zset",
            Self::List => "list",
            Self::Stream => "stream",
        }
    }

    /// The type with this number, if its values have elements.
    pub fn of_elements(number: u8) -> Option<Self> {
        let all = [Self::Set, Self::SortedSet, Self::List, Self::LargeHash, Self::Stream];
        all.into_iter().find(|one| *one as u8 == number)
    }

    /// The type with this number, if a query of elements can name it. That includes packed hashes.
    pub(super) fn of_queried(number: u8) -> Option<Self> {
        if number == Self::Hash as u8 { Some(Self::Hash) } else { Self::of_elements(number) }
    }

    /// The type as users see it: all hashes are the same.
    pub fn seen(self) -> Self {
        if self == Self::LargeHash { Self::Hash } else { self }
    }

    /// Whether its values have elements beside the record of the key.
    pub fn has_elements(self) -> bool {
        !matches!(self, Self::String | Self::Hash)
    }

    /// Whether its elements keep the order in which they were added.
    pub(super) fn is_list(self) -> bool {
        matches!(self, Self::List | Self::Stream)
    }

    /// Whether its elements have scores, which put them in order.
    pub(super) fn has_scores(self) -> bool {
        matches!(self, Self::SortedSet | Self::LargeHash)
    }
}

/// A value with its version and deadline.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Versioned {
    /// The value.
    pub value: crate::PagedBytes,
    /// The value's type.
    pub value_type: ValueType,
    /// The revision at which the value changed last.
    pub version: u64,
    /// When the key expires, on the replicated clock; `None` if never.
    pub deadline: Option<UnixMillis>,
}

impl Versioned {
    /// What is known of the elements of a collection; `None` for a string or a packed hash.
    pub fn summary(&self) -> Option<crate::Summary> {
        self.value_type.has_elements().then(|| crate::Summary::decode(&self.value.contiguous()))?
    }

    /// The same value. A large hash is packed again from its fields if they have at most 1 MiB.
    /// They lose their deadlines.
    #[must_use]
    pub fn whole(self, elements: Option<&Elements>) -> Self {
        let fields = elements.filter(|_| self.value_type == ValueType::LargeHash);
        match fields.and_then(Elements::pack_hash) {
            Some(value) => Self { value: value.into(), value_type: ValueType::Hash, ..self },
            None => self,
        }
    }
}

/// The result of a command, with the state's revision and clock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Applied {
    /// The revision after the command.
    pub revision: u64,
    /// The replicated clock at that point.
    pub clock: UnixMillis,
    /// The result.
    pub outcome: Outcome,
}

/// The result of an operation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// A Set succeeded.
    Set {
        /// The key's new version.
        version: u64,
        /// The previous value, if requested.
        previous: Option<Versioned>,
    },
    /// A Delete succeeded, or the key did not exist.
    Deleted {
        /// Whether the key existed.
        existed: bool,
        /// The previous value, if requested.
        previous: Option<Versioned>,
    },
    /// An Increment succeeded.
    Incremented {
        /// The new number.
        value: i64,
        /// The key's new version.
        version: u64,
    },
    /// A Touch succeeded, or the key did not exist.
    Touched {
        /// Whether the key existed.
        existed: bool,
        /// The new deadline; `None` if the key does not expire.
        deadline: Option<UnixMillis>,
        /// The value, if requested.
        value: Option<Versioned>,
    },
    /// An EditHash succeeded.
    HashEdited {
        /// The number of new or deleted fields; for an increment, the sum.
        result: i64,
    },
    /// The result of an operation on elements.
    Collection(CollectionResult),
    /// A lock, or the right to fill a key, was claimed or kept.
    Claimed {
        /// The token. Later claims have higher ones.
        token: u64,
        /// Whether the client has it now. If not, the client is in the lock's queue.
        held: bool,
    },
    /// The outcomes of a batch, one per operation.
    Batch(Vec<Outcome>),
    /// A transaction succeeded.
    Txn {
        /// Whether all compares held, so that `then` ran.
        succeeded: bool,
        /// The outcomes of the branch, one per operation.
        results: Vec<Outcome>,
    },
    /// The result of a Get in a transaction; `None` if the key does not exist.
    Got(Option<Versioned>),
    /// One slice of a prefix deletion is done.
    SliceDeleted {
        /// Number of deleted keys.
        deleted: u64,
        /// Pass this as `after` to the next slice; `None` if the deletion is complete.
        next: Option<Bytes>,
        /// Pass this as `up_to` to the next slice.
        up_to: u64,
    },
    /// A session was opened.
    SessionOpened {
        /// Its id.
        session: u64,
    },
    /// A keyspace was created.
    KeyspaceCreated {
        /// Its id.
        id: u32,
    },
    /// Success, without further details.
    Done,
    /// The state is open for client writes.
    Opened,
    /// A member's start was compared with the record of its name.
    BootRecorded {
        /// Whether the start is now on record. If not, the node is not the member with that name,
        /// or it runs on an outdated copy of the volume.
        accepted: bool,
    },
    /// The operation was rejected and changed nothing.
    Rejected(Rejection),
}

/// A read of the state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Query {
    /// Values of several keys, all at the same revision.
    Get {
        /// The keyspace's id.
        keyspace: u32,
        /// The keys. The answer has the same order.
        keys: Vec<Bytes>,
    },
    /// Who holds a lock or may fill a key.
    Claim {
        /// The keyspace's id.
        keyspace: u32,
        /// What is claimed.
        kind: LeaseKind,
        /// The lock's name, or the key.
        name: Bytes,
    },
    /// A frozen view of a keyspace, for a scan.
    Scan {
        /// The keyspace's id.
        keyspace: u32,
    },
    /// A frozen view of some partitions. Unless the keyspace is spread and has the slot rule
    /// (atomic commands need keys of one slot), this is the same as `Scan`.
    Partitions {
        /// The keyspace's id.
        keyspace: u32,
        /// `None` for all that the shard serves.
        partitions: Option<super::PartitionSet>,
    },
    /// Changes in some ranges of keys.
    Changes {
        /// The ranges.
        ranges: Arc<[WatchedRange]>,
        /// Only changes after this position; `None` returns just the current position.
        after: Option<Position>,
    },
    /// A list of all keyspaces.
    Keyspaces,
    /// The memory limits.
    Limits,
    /// A list of all sessions.
    Sessions,
    /// The tokens of all locks and rights to fill a key.
    Claims,
    /// Frozen views of all keyspaces at the same moment, for a backup.
    Everything,
}

/// The answer to a query, with the state's revision and clock.
#[derive(Debug, Clone)]
pub struct Answer {
    /// The state's revision.
    pub revision: u64,
    /// The replicated clock.
    pub clock: UnixMillis,
    /// The result.
    pub found: Found,
}

/// The result of a query.
#[derive(Debug, Clone)]
pub enum Found {
    /// The values of the requested keys.
    Values {
        /// In the order of the keys; `None` for a missing key.
        values: Vec<Option<Versioned>>,
        /// Frozen copies of the elements of those keys that have some, by the key's index.
        elements: BTreeMap<usize, Elements>,
        /// Hints for the eviction order, one per key found. Empty while the keyspace is less than
        /// half full.
        access_hints: Vec<AccessHint>,
    },
    /// A claim.
    Claim {
        /// The claim of the client that holds the lock or may fill the key.
        claim: Option<Lease>,
        /// The value of the key with this name.
        value: Option<Versioned>,
    },
    /// A frozen view of the keyspace.
    View(Box<super::View>),
    /// Changes, in order.
    Changes {
        /// The changes.
        changes: Vec<KeyChange>,
        /// Frozen copies of the fields of large hashes, by the index of their change. Only the
        /// latest change of a key has them.
        hashes: BTreeMap<usize, Elements>,
        /// Ask for the next ones from here.
        position: Position,
        /// Whether there may be more already.
        more: bool,
    },
    /// The changes after the position are no longer kept.
    Compacted {
        /// All changes after this revision are kept.
        oldest: u64,
    },
    /// All keyspaces, sorted by name.
    Keyspaces(Vec<KeyspaceInfo>),
    /// The memory limits.
    Limits(LimitsInfo),
    /// All sessions, sorted by id.
    Sessions(Vec<SessionInfo>),
    /// A frozen copy of all claims.
    Claims(super::AllLeases),
    /// All keyspaces, sorted by name, each with a frozen view of its keys.
    Everything(Vec<(KeyspaceInfo, super::View)>, LimitsInfo),
    /// The keyspace does not exist.
    NoKeyspace,
    /// This shard does not serve the keyspace now.
    Refused(Rejection),
}

/// An open session, as operators see it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SessionInfo {
    /// Its id. It is a secret: each client that knows it can use the session.
    pub id: u64,
    /// After this time without use it expires, in milliseconds.
    pub idle_ms: u64,
    /// When it expires, on the replicated clock. Each use moves this, but not by less than 1/16 of
    /// the idle time.
    pub deadline: UnixMillis,
    /// The number of outcomes that it keeps.
    pub outcomes: u64,
    /// Its counted bytes, with these outcomes.
    pub bytes: u64,
}

/// A keyspace as operators see it. All counts are replicated and exact.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyspaceInfo {
    /// Its id; 0 is "default". Ids are never reused.
    pub id: u32,
    /// Its name.
    pub name: String,
    /// The configured cap in bytes; 0 for none.
    pub cap: u64,
    /// The cap in force, in bytes; 0 for none.
    pub effective_cap: u64,
    /// The eviction policy.
    pub policy: Policy,
    /// Number of keys, including expired ones that are not removed yet.
    pub keys: u64,
    /// Number of these keys that have a deadline.
    pub expiring: u64,
    /// Their counted bytes.
    pub bytes: u64,
    /// Number of evicted keys so far.
    pub evictions: u64,
    /// Number of expired keys so far.
    pub expirations: u64,
}

/// The memory limits and their use, in bytes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LimitsInfo {
    /// The operator's cap; 0 for none.
    pub cap: u64,
    /// The smallest budget of all members; 0 for none.
    pub budget: u64,
    /// The limit in force, the smaller of the two; 0 for none.
    pub effective_cap: u64,
    /// Counted bytes of all keyspaces.
    pub bytes: u64,
    /// Number of open sessions.
    pub sessions: u64,
    /// Counted bytes of all sessions with their outcomes.
    pub session_bytes: u64,
    /// The limit for `session_bytes`.
    pub session_bytes_limit: u64,
    /// Counted bytes of the history of changes.
    pub history_bytes: u64,
    /// The limit for `history_bytes`.
    pub history_bytes_limit: u64,
    /// Counted bytes of locks and rights to fill a key.
    pub claims_bytes: u64,
    /// The limit for `claims_bytes`.
    pub claims_bytes_limit: u64,
    /// About the memory that all keyspaces really take, with the allocator's rounding.
    pub allocated_bytes: u64,
    /// The limit for new values.
    pub value_limit: super::ValueLimit,
}
