//! The server's errors, grouped by what the caller should do next.
//!
//! A [`Rejection`] is the state machine's refusal of a command. An [`Error`] is any failure of a
//! request, and may wrap a rejection. `api` maps errors to gRPC, and `cmd` to exit codes.

use std::fmt;

pub use larder_terms::NodeRef;

/// What to do about a full keyspace.
pub const FULL_KEYSPACE_ADVICE: &str = "give keys a TTL or delete some, raise the max memory, or \
    let the keyspace evict any key, also the newest, with `larder keyspace set NAME --policy \
    allkeys` (NAME is `default` for a Redis database without a keyspace of its own)";

/// Why the state rejected a command. The state is unchanged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    /// The condition of the write does not hold.
    #[error(
        "the condition does not hold: {}; read the key and decide again",
        match .current {
            Some(v) => format!("the key exists at version {v}"),
            None => "the key does not exist".into(),
        }
    )]
    ConditionFailed {
        /// The key's version now; `None` if it does not exist.
        current: Option<u64>,
    },
    /// The value to increment is not a signed 64-bit integer in decimal text.
    #[error(
        "the stored value is not a 64-bit integer in decimal text; Set the key to one before \
         incrementing"
    )]
    NotANumber,
    /// The sum exceeds the range of a signed 64-bit integer.
    #[error(
        "the sum is outside of -9223372036854775808 to 9223372036854775807; the value is unchanged"
    )]
    OutOfRange,
    /// The operation needs another type of value.
    #[error(
        "the key has another type of value than the operation needs: a hash instead of a string, \
         or a string instead of a hash; read it as what it is, or delete the key"
    )]
    WrongType,
    /// The hash does not fit into one value.
    #[error(
        "the hash has more than 1 MiB or 10,000 fields; read it by a Scan with `elements`, or \
         split it over several keys"
    )]
    HashTooLarge,
    /// Client writes are refused until every seed has acknowledged an entry.
    #[error(
        "the cluster is not open yet: not every seed has acknowledged an entry; start the missing \
         seeds, then try again"
    )]
    NotOpen,
    /// The keyspace is at its cap, and its policy could not evict enough.
    #[error(
        "the keyspace is at its max memory, and its policy cannot evict enough for this write; \
         {FULL_KEYSPACE_ADVICE}"
    )]
    NoRoom {
        /// The counted size of the entry, in bytes.
        needed: u64,
        /// The effective cap of the keyspace, in bytes.
        cap: u64,
    },
    /// The keyspace does not exist, or was dropped during the request.
    #[error("there is no such keyspace; create it first, or use another")]
    NoKeyspace,
    /// A keyspace with that name already exists.
    #[error("a keyspace with that name already exists; use it, change it, or choose another name")]
    KeyspaceExists,
    /// The caps of the keyspaces add up to more than the total cap allows, or a keyspace has none.
    #[error(
        "under a total max memory, each keyspace except \"default\" needs its own max memory, and \
         these may add up to at most 15/16 of the total: {available} bytes are available; give a \
         size that fits (--max-memory, or cap_bytes in the API), or more memory to the nodes"
    )]
    CapsTooLarge {
        /// The bytes available for the new cap, or for all existing caps under a new total cap.
        available: u64,
    },
    /// The new cap is lower than the stored data.
    #[error(
        "{stored} bytes are stored; a max memory of {cap} would evict {excess} of them, or refuse \
         writes if the policy evicts nothing; set `evict` (--evict) to allow that; without the \
         command line, create a new keyspace with 1 byte, and then raise its max memory"
    )]
    CapBelowUsage {
        /// The counted bytes stored.
        stored: u64,
        /// The requested cap, in bytes.
        cap: u64,
        /// The bytes that would be evicted.
        excess: u64,
    },
    /// The random id of a new session is taken.
    #[error("the random id of the new session is taken; nothing was applied; open a session again")]
    SessionExists,
    /// The session was closed, has expired or never existed.
    #[error(
        "the session does not exist or has expired; this attempt was not applied, but an earlier \
         attempt of the same write may have been: read the key, and open a new session"
    )]
    SessionExpired,
    /// The outcome of this sequence number was acknowledged and dropped.
    #[error(
        "the sequence number is below the session's first unacknowledged one, so its outcome is \
         no longer known; nothing was applied"
    )]
    SequenceExpired,
    /// A limit on the number of objects in the state is reached.
    #[error("{limit} {what}")]
    TooMany {
        /// The kind of object.
        what: Bounded,
        /// The limit.
        limit: u64,
    },
    /// Another client holds the lock, or may fill the key.
    #[error("another client holds the lock; wait for it, or try again later")]
    Held,
    /// The token does not hold what the request needs.
    #[error(
        "the token is not valid: its time ran out, it was used, or the key has changed since; \
         take the lock again, or read the key again"
    )]
    NotHeld,
    /// Another leader was elected before the write took effect.
    #[error("another leader was elected before the write took effect; send it again")]
    TooLate,
    /// Another shard owns the keyspace. The node forwards the request.
    #[error("the keyspace has moved to shard {shard}; nothing was applied; try again")]
    Elsewhere {
        /// The shard, as far as this one knows.
        shard: u32,
    },
    /// No single shard serves all partitions that the request needs. The node splits it.
    #[error("partitions of the keyspace are moving between shards; nothing was applied; try again")]
    Apart {
        /// A partition that this shard does not serve.
        partition: u8,
    },
    /// A spread keyspace has the request's keys in several hash slots: [`Self::cross_slot`].
    #[error("{0}")]
    CrossSlot(Box<str>),
    /// The keyspace is frozen for its move. The node holds the request until the move ends.
    #[error(
        "the keyspace is moving to another shard, which has not taken it over yet; nothing was \
         applied; try again; `larder shards` shows what the move waits for"
    )]
    Frozen,
    /// The shard is new or was recovered, and does not know yet which keyspaces it has.
    #[error(
        "the keyspace's shard serves nothing until it has heard from all other shards; nothing was \
         applied; try again; `larder shards` shows which one it waits for"
    )]
    AwaitingShards,
    /// A step between shards does not fit what this shard knows by now.
    #[error("the shards have changed meanwhile; nothing was applied; try again")]
    OutOfStep,
    /// An operation of a transaction was rejected, so none of the transaction was applied.
    #[error(
        "operation {index} of the branch (counted from 0) was rejected, so nothing of the \
         transaction was applied: {rejection}"
    )]
    Txn {
        /// The operation's index in the chosen branch.
        index: u32,
        /// The reason.
        rejection: Box<Rejection>,
    },
    /// The response of a transaction would contain too many bytes of values.
    #[error(
        "the response would have more than {limit} bytes of values, so nothing of the transaction \
         was applied; request fewer values"
    )]
    AnswerTooLarge {
        /// The limit, in bytes.
        limit: u64,
    },
    /// Applying the write would create or copy too many bytes.
    #[error(
        "the write would copy more than {limit} bytes of values, so nothing of it was applied; \
         give every node more memory, or split it"
    )]
    TooCostly {
        /// The limit, in bytes.
        limit: u64,
    },
    /// A write exceeds the count or the bytes of one write.
    #[error("one transaction may write at most {count} times and {bytes} bytes; split it")]
    WriteTooLarge {
        /// The most operations.
        count: u64,
        /// The most bytes of keys and values.
        bytes: u64,
    },
    /// Earlier commands have used up the allowance of the log entry. The leader proposes the
    /// command again.
    #[error("the log entry was full; nothing was applied; try again")]
    EntryFull,
}

/// Objects of which the state keeps a limited number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bounded {
    /// Open sessions.
    Sessions,
    /// Unacknowledged outcomes of one session.
    SessionOutcomes,
    /// The total size of all sessions and their stored outcomes, in bytes.
    SessionBytes,
    /// Keyspaces.
    Keyspaces,
    /// Keyspaces that are spread.
    Spread,
    /// The total size of all locks and rights to fill a key, in bytes.
    ClaimBytes,
}

/// The end of an error message that begins with the limit.
impl fmt::Display for Bounded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Sessions => {
                "sessions are open, which is the limit; nothing was applied; close one, or wait \
                 until one expires"
            }
            Self::SessionOutcomes => {
                "writes of this session are unacknowledged, which is the limit; nothing was \
                 applied; acknowledge some"
            }
            Self::SessionBytes => {
                "bytes are used by sessions and their stored outcomes, which is the limit; nothing \
                 was applied; acknowledge some writes, or close a session"
            }
            Self::Keyspaces => "keyspaces exist, which is the limit; nothing was applied; drop one",
            Self::Spread => {
                "keyspaces are spread, which is the limit; nothing was applied; drop one"
            }
            Self::ClaimBytes => {
                "bytes are used by locks and fill leases, which is the limit; nothing was applied; \
                 try again when some have ended"
            }
        })
    }
}

impl Rejection {
    /// A request needs several hash slots for this reason. `advice` says what to do.
    pub fn cross_slot(why: &str, advice: &str) -> Self {
        let text = format!("{why}, and the keyspace is spread; nothing was applied; {advice}");
        Self::CrossSlot(text.into())
    }

    /// As [`Error::aborts`]. Apply depends on it, so a change needs a new feature level.
    pub fn aborts(&self) -> bool {
        match self {
            Self::ConditionFailed { .. }
            | Self::NotANumber
            | Self::OutOfRange
            | Self::WrongType
            | Self::HashTooLarge
            | Self::Held
            | Self::NotHeld => false,
            Self::NoRoom { .. }
            | Self::AnswerTooLarge { .. }
            | Self::TooCostly { .. }
            | Self::WriteTooLarge { .. }
            | Self::TooMany { .. }
            | Self::CrossSlot(_)
            | Self::Txn { .. }
            | Self::NotOpen
            | Self::TooLate
            | Self::EntryFull
            | Self::Elsewhere { .. }
            | Self::Apart { .. }
            | Self::Frozen
            | Self::AwaitingShards
            | Self::OutOfStep
            | Self::NoKeyspace
            | Self::KeyspaceExists
            | Self::CapsTooLarge { .. }
            | Self::CapBelowUsage { .. }
            | Self::SessionExists
            | Self::SessionExpired
            | Self::SequenceExpired => true,
        }
    }

    /// Whether the same request may succeed a moment later.
    pub fn is_transient(&self) -> bool {
        matches!(
            self,
            Self::NotOpen
                | Self::Elsewhere { .. }
                | Self::Apart { .. }
                | Self::Frozen
                | Self::AwaitingShards
                | Self::OutOfStep
                | Self::EntryFull
        )
    }

    /// The reason as a constant, as used in ErrorInfo and metrics.
    pub fn reason(&self) -> &'static str {
        match self {
            Self::ConditionFailed { .. } => "CONDITION_FAILED",
            Self::NotANumber => "NOT_A_NUMBER",
            Self::OutOfRange => "OUT_OF_RANGE",
            Self::WrongType => "WRONG_TYPE",
            Self::HashTooLarge => "HASH_TOO_LARGE",
            Self::NotOpen => "NOT_OPEN",
            Self::NoRoom { .. } => "NO_ROOM",
            Self::NoKeyspace => "NO_KEYSPACE",
            Self::KeyspaceExists => "KEYSPACE_EXISTS",
            Self::CapsTooLarge { .. } => "CAPS_TOO_LARGE",
            Self::CapBelowUsage { .. } => "CAP_BELOW_USAGE",
            Self::SessionExists => "SESSION_EXISTS",
            Self::SessionExpired => "SESSION_EXPIRED",
            Self::SequenceExpired => "SEQUENCE_EXPIRED",
            Self::TooMany { .. } => "TOO_MANY",
            Self::Txn { rejection, .. } => rejection.reason(),
            Self::AnswerTooLarge { .. } => "ANSWER_TOO_LARGE",
            Self::TooCostly { .. } | Self::WriteTooLarge { .. } => "INVALID",
            Self::Held => "HELD",
            Self::NotHeld => "NOT_HELD",
            Self::TooLate => "TOO_LATE",
            Self::CrossSlot(_) => "CROSS_SLOT",
            Self::Elsewhere { .. }
            | Self::Apart { .. }
            | Self::Frozen
            | Self::AwaitingShards
            | Self::OutOfStep
            | Self::EntryFull => "UNAVAILABLE",
        }
    }
}

/// An error, named after what the caller should do about it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// This node is not the leader, and the request was already forwarded once. Not applied; send
    /// it to the leader.
    #[error(
        "this node is not the leader{}",
        match .leader {
            Some(l) => format!("; ask {l}"),
            None => "; no leader is known".into(),
        }
    )]
    NotLeader {
        /// The leader, if this node knows one.
        leader: Option<NodeRef>,
    },
    /// No node can serve the request now. Not applied; try again.
    #[error("unavailable: {0}")]
    Unavailable(String),
    /// This node does not serve requests yet. Not applied; try again.
    #[error("unavailable: this node does not serve requests yet: {0}")]
    Starting(String),
    /// The deadline passed before anything was proposed. Not applied.
    #[error("the deadline passed before the request was processed; nothing was applied: {0}")]
    DeadlineExceeded(String),
    /// A write was proposed, but its outcome is unknown: it may have been applied, or may still be.
    #[error("the outcome of the write is unknown: {0}; read the key before writing again")]
    OutcomeUnknown(String),
    /// The request is invalid and can never succeed.
    #[error("{0}")]
    Invalid(String),
    /// The caller did not prove who it is.
    #[error("{0}")]
    Unauthenticated(String),
    /// The caller's role may not do this.
    #[error("{0}")]
    PermissionDenied(String),
    /// This release does not support the request.
    #[error("{0}")]
    Unimplemented(String),
    /// A limit is reached. Not applied; try again later.
    #[error("{0}")]
    ResourceExhausted(String),
    /// The state rejected the command.
    #[error(transparent)]
    Rejected(#[from] Rejection),
    /// The revision that a scan reads from is no longer available.
    #[error(
        "this node no longer keeps revision {revision}, which the scan reads: too much was \
         written since, the scan paused for too long, or the keyspace was dropped; start a new scan"
    )]
    PageExpired {
        /// The revision.
        revision: u64,
    },
    /// A watch asks for changes that are no longer kept.
    #[error(
        "the changes since that position are no longer kept, only those after revision {oldest}; \
         watch again with the existing keys first"
    )]
    Compacted {
        /// All changes after this revision are kept.
        oldest: u64,
    },
    /// A watch asks for the changes after a position of another history.
    #[error("the position belongs to {0}; watch again with the existing keys first")]
    ForeignPosition(&'static str),
    /// This node's disk failed or its data is damaged. The node stops.
    #[error("storage: {0}")]
    Storage(String),
    /// This node is shutting down. Not applied; try another node.
    #[error("this node is shutting down; try another one")]
    Shutdown,
}

/// The result type of Larder's fallible functions.
pub type Result<T, E = Error> = std::result::Result<T, E>;

impl Error {
    /// The error for a request that needs `bytes` of memory, more than is free. Free memory changes
    /// with the load, so a retry may succeed.
    pub fn no_memory(bytes: usize) -> Self {
        Self::ResourceExhausted(format!(
            "the request needs {} MiB of memory or more, and the node has less free memory now; \
             nothing was applied; try again, ask for less at once, or raise the node's memory \
             limit",
            bytes >> 20
        ))
    }

    /// Whether a command's error aborts its transaction or script, of which nothing is then
    /// applied. The exceptions are errors that follow only from the command's arguments and the
    /// values of its keys: the other commands then take effect, and `pcall` catches the error.
    pub fn aborts(&self) -> bool {
        match self {
            Self::Invalid(_) => false,
            Self::Rejected(rejection) => rejection.aborts(),
            Self::NotLeader { .. }
            | Self::Unavailable(_)
            | Self::Starting(_)
            | Self::DeadlineExceeded(_)
            | Self::OutcomeUnknown(_)
            | Self::Unauthenticated(_)
            | Self::PermissionDenied(_)
            | Self::Unimplemented(_)
            | Self::ResourceExhausted(_)
            | Self::PageExpired { .. }
            | Self::Compacted { .. }
            | Self::ForeignPosition(_)
            | Self::Storage(_)
            | Self::Shutdown => true,
        }
    }

    /// The shard that has the keyspace, if that is why the request was refused.
    pub fn elsewhere(&self) -> Option<u32> {
        match self {
            Self::Rejected(Rejection::Elsewhere { shard }) => Some(*shard),
            _ => None,
        }
    }

    /// The partition that needs a request of its own, if that is why the request was refused.
    pub fn apart(&self) -> Option<u8> {
        match self {
            Self::Rejected(Rejection::Apart { partition }) => Some(*partition),
            _ => None,
        }
    }

    /// Whether the same request can be sent again as it is. It was not applied, and may succeed
    /// later or on another node.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::NotLeader { .. }
            | Self::Unavailable(_)
            | Self::Starting(_)
            | Self::ResourceExhausted(_)
            | Self::Shutdown => true,
            Self::Rejected(rejection) => rejection.is_transient(),
            Self::DeadlineExceeded(_)
            | Self::OutcomeUnknown(_)
            | Self::Invalid(_)
            | Self::Unauthenticated(_)
            | Self::PermissionDenied(_)
            | Self::Unimplemented(_)
            | Self::PageExpired { .. }
            | Self::ForeignPosition(_)
            | Self::Compacted { .. }
            | Self::Storage(_) => false,
        }
    }

    /// Whether the write was applied: `Some(false)` if it was not, `None` if that is unknown.
    pub fn applied(&self) -> Option<bool> {
        match self {
            // A node whose disk failed may still have stored the entry or sent it to other nodes.
            Self::OutcomeUnknown(_) | Self::Storage(_) => None,
            Self::NotLeader { .. }
            | Self::Unavailable(_)
            | Self::Starting(_)
            | Self::DeadlineExceeded(_)
            | Self::Invalid(_)
            | Self::Unauthenticated(_)
            | Self::PermissionDenied(_)
            | Self::Unimplemented(_)
            | Self::ResourceExhausted(_)
            | Self::Rejected(_)
            | Self::PageExpired { .. }
            | Self::ForeignPosition(_)
            | Self::Compacted { .. }
            | Self::Shutdown => Some(false),
        }
    }

    /// The reason as a constant, as used in ErrorInfo and metrics.
    pub fn reason(&self) -> &'static str {
        match self {
            Self::NotLeader { .. } => "NOT_LEADER",
            Self::Unavailable(_) | Self::Starting(_) => "UNAVAILABLE",
            Self::DeadlineExceeded(_) => "DEADLINE_EXCEEDED",
            Self::OutcomeUnknown(_) => "OUTCOME_UNKNOWN",
            Self::Invalid(_) => "INVALID",
            Self::Unauthenticated(_) => "UNAUTHENTICATED",
            Self::PermissionDenied(_) => "PERMISSION_DENIED",
            Self::Unimplemented(_) => "UNIMPLEMENTED",
            Self::ResourceExhausted(_) => "RESOURCE_EXHAUSTED",
            Self::Rejected(rejection) => rejection.reason(),
            Self::PageExpired { .. } => "PAGE_EXPIRED",
            Self::Compacted { .. } | Self::ForeignPosition(_) => "COMPACTED",
            Self::Storage(_) => "STORAGE",
            Self::Shutdown => "SHUTDOWN",
        }
    }
}
