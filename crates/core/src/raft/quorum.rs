//! What the parts of `raft` say about a quorum.

/// Why a leader cannot answer.
pub(crate) const NO_QUORUM: &str =
    "the leader has no quorum; wait until a majority of the nodes is up and connected";

/// A member's statement, made after a read began, that it has voted in no later term than `term`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Witness {
    /// The member's Raft id.
    pub member: u64,
    /// The term on its disk.
    pub term: u64,
}
