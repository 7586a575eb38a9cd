//! The vocabulary of requests: conditions, eviction policies, consistency levels, limits and
//! events. Client and server share these types, so this crate depends on no other part of Larder.

mod event;
pub mod slots;

use std::{fmt, str::FromStr, time::Duration};

pub use event::Event;

/// The most bytes of keys and values in a batch or a transaction, unless it has a large value.
pub const MAX_BATCH_BYTES: usize = 4 * 1024 * 1024;
/// A client that sends this header accepts responses of any size.
pub const LARGE_VALUES_HEADER: &str = "larder-large-values";
/// With this header, a restore says how many counted bytes of stream metadata it has brought to
/// the keyspace. An administrator's write may exceed the max memory by as many, up to 1/32.
pub const RESTORED_METADATA_HEADER: &str = "larder-restored-metadata";
/// The most outcomes kept per session, and so the most unacknowledged writes in flight.
pub const MAX_SESSION_OUTCOMES: usize = 256;

/// The name and id of a node, so that a caller can find it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct NodeRef {
    /// The Raft id.
    pub id: u64,
    /// The node's name.
    pub name: String,
}

impl fmt::Display for NodeRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node {} (id {})", self.name, self.id)
    }
}

/// How fresh a read must be.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Consistency {
    /// Sees every write acknowledged before the read began.
    #[default]
    Linearizable,
    /// The same guarantee without asking a majority, as long as the members' clocks run at nearly
    /// the same speed (`docs/design.md` has the margin).
    Lease,
    /// Sees what the node has applied: possibly stale, never uncommitted.
    Local {
        /// Wait until the node has applied this revision, up to the deadline; 0 does not wait. Pass
        /// the revision of your last write to see that write.
        min_revision: u64,
        /// Fail unless the node holds everything that was committed this long ago.
        max_staleness: Option<Duration>,
    },
}

impl Consistency {
    /// [`Consistency::Local`] without further conditions.
    pub const LOCAL: Self = Self::Local { min_revision: 0, max_staleness: None };
}

impl FromStr for Consistency {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "linearizable" => Ok(Self::Linearizable),
            "lease" => Ok(Self::Lease),
            "local" => Ok(Self::LOCAL),
            _ => Err(format!("unknown level {text:?}; use linearizable, lease or local")),
        }
    }
}

/// The relation of the stored value to the given one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Relation {
    /// They are equal.
    Equal,
    /// They differ.
    NotEqual,
    /// The stored one is less.
    Less,
    /// The stored one is greater.
    Greater,
}

/// The condition for a Set.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Condition {
    /// Always.
    #[default]
    None,
    /// Only if the key does not exist.
    IfAbsent,
    /// Only if it exists.
    IfPresent,
    /// Only if it exists at this version.
    IfVersion(u64),
    /// Only if the caller holds the key's fill lease with this token (stampede protection).
    IfFilling(u64),
}

/// The eviction policy of a keyspace at its cap.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub enum Policy {
    /// Refuse the write.
    NoEviction,
    /// Evict the least used keys.
    AllKeys,
    /// Evict the least used keys among those with a time to live, but never the newest of them.
    #[default]
    Volatile,
    /// Evict the keys with the nearest deadline.
    VolatileTtl,
}

impl Policy {
    /// The policy's name on the command line.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::NoEviction => "noeviction",
            Self::AllKeys => "allkeys",
            Self::Volatile => "volatile",
            Self::VolatileTtl => "volatile-ttl",
        }
    }
}

impl fmt::Display for Policy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// A place in the order of all changes: after the first `changes` changes of a revision. It means
/// the same on every node, and after a restart.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    /// The revision.
    pub revision: u64,
    /// How many of its changes come before this position; `u32::MAX` for all.
    pub changes: u32,
}

impl Position {
    /// After all changes of a revision.
    pub const fn after(revision: u64) -> Self {
        Self { revision, changes: u32::MAX }
    }
}

/// As text: the revision, and after a dot the number of its changes unless it is all.
impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.changes {
            u32::MAX => write!(f, "{}", self.revision),
            changes => write!(f, "{}.{changes}", self.revision),
        }
    }
}

impl FromStr for Position {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (revision, changes) = match text.split_once('.') {
            Some((revision, changes)) => (revision.parse(), changes.parse()),
            None => (text.parse(), Ok(u32::MAX)),
        };
        match (revision, changes) {
            (Ok(revision), Ok(changes @ 1..)) => Ok(Self { revision, changes }),
            _ => Err("write a revision such as 1207, or a position such as 1207.2".to_owned()),
        }
    }
}
