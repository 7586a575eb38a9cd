//! The identity of a member, as its data directory records it.
//!
//! A data directory *is* the member. The identity record is durable before the node opens a socket
//! or tells a peer who it is. [`IdentityFile`] stores the record and holds the directory's lock.

mod file;

use std::collections::BTreeMap;

use ring::digest::{Context, SHA256};
use uuid::Uuid;

pub use file::{IdentityFile, MAX_MEMBER_NAME_BYTES, OpenedDir};

/// A cluster's id: the first 16 bytes of the SHA-256 of its founding set, or 16 random bytes
/// after a recovery.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ClusterId(pub [u8; 16]);

impl std::fmt::Display for ClusterId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl std::fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "ClusterId({self})")
    }
}

/// The Raft id of an incarnation: its low 53 bits, which fit a JSON number. Never 0.
pub fn raft_id(incarnation: Uuid) -> u64 {
    let low = incarnation.as_u128() as u64 & ((1 << 53) - 1);
    low.max(1)
}

/// Whether a member may vote. Its incarnation tells, so every node knows it from the membership,
/// and it never changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberKind {
    /// It votes if the leader promotes it. Its incarnation is a UUID of version 4.
    Regular,
    /// It never votes. Its incarnation is a UUID of version 8, whose eighth byte is 1.
    ReadReplica,
    /// A regular member that `larder recover` made of a read replica. That byte is 2.
    RecoveredReplica,
}

impl MemberKind {
    /// The lowest feature level at which a read replica may join. Earlier releases would promote
    /// it.
    pub const REPLICA_LEVEL: u32 = 4;

    /// The kind of the member with this incarnation.
    pub fn of(incarnation: Uuid) -> Self {
        match (incarnation.get_version_num(), incarnation.as_bytes()[7]) {
            (8, 1) => Self::ReadReplica,
            (8, 2) => Self::RecoveredReplica,
            _ => Self::Regular,
        }
    }

    /// A random incarnation of this kind.
    pub fn new_incarnation(self) -> Uuid {
        let mut bytes = Uuid::new_v4().into_bytes();
        match self {
            Self::Regular => {}
            Self::ReadReplica => bytes[6..8].copy_from_slice(&[0x80, 1]),
            Self::RecoveredReplica => bytes[6..8].copy_from_slice(&[0x80, 2]),
        }
        Uuid::from_bytes(bytes)
    }
}

/// Whether this incarnation belongs to a read replica.
pub fn is_read_replica(incarnation: Uuid) -> bool {
    MemberKind::of(incarnation) == MemberKind::ReadReplica
}

/// The founders of a cluster, as a map from name to incarnation.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FoundingSet(pub BTreeMap<String, Uuid>);

impl FoundingSet {
    /// The id of the cluster that this set founds. Each founder computes the same id, so none has
    /// to propose one.
    pub fn cluster_id(&self) -> ClusterId {
        let mut hash = Context::new(&SHA256);
        hash.update(b"larder founding set 1");
        for (name, incarnation) in &self.0 {
            hash.update(&(name.len() as u64).to_be_bytes());
            hash.update(name.as_bytes());
            hash.update(incarnation.as_bytes());
        }
        let digest = hash.finish();
        let mut id = [0; 16];
        id.copy_from_slice(&digest.as_ref()[..16]);
        ClusterId(id)
    }
}

/// The cluster that a data directory is committed to, if any.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Binding {
    /// Newly formatted, without a cluster.
    Formatted,
    /// Ready to found a cluster with exactly this set. Not yet a commitment to that cluster.
    Promised(FoundingSet),
    /// A member of the cluster: a founder, or a node that joined later.
    Bound {
        /// The cluster.
        cluster: ClusterId,
        /// Its founders. `None` if this member joined later.
        founders: Option<FoundingSet>,
    },
    /// Removed from the cluster.
    Left {
        /// The cluster left.
        cluster: ClusterId,
    },
    /// A stale copy of a member's directory. A peer reported a later start of the same directory,
    /// or another process of the same start. This copy must never act as that member again, not
    /// even with a higher boot counter.
    Superseded {
        /// The cluster that the original member belongs to.
        cluster: ClusterId,
    },
}

/// The identity record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// The member's incarnation, chosen when the directory was formatted.
    pub incarnation: Uuid,
    /// The member's name, under which its peers find its address.
    pub name: String,
    /// The number of starts since the directory was formatted.
    pub boot_counter: u64,
    /// The cluster that this member is committed to.
    pub binding: Binding,
}

impl Identity {
    /// The Raft id.
    pub fn raft_id(&self) -> u64 {
        raft_id(self.incarnation)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kinds_of_incarnations_are_stable() {
        for (incarnation, kind) in [
            ("5f1c0e6d-0c0b-4001-8a9b-7c6d5e4f3a2b", MemberKind::Regular),
            ("5f1c0e6d-0c0b-8001-8a9b-7c6d5e4f3a2b", MemberKind::ReadReplica),
            ("5f1c0e6d-0c0b-8002-8a9b-7c6d5e4f3a2b", MemberKind::RecoveredReplica),
        ] {
            assert_eq!(MemberKind::of(incarnation.parse().unwrap()), kind);
            assert_eq!(MemberKind::of(kind.new_incarnation()), kind);
        }
    }
}
