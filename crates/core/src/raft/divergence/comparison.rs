//! The fingerprints of this node, and the leader's comparison with those of the other members.
//!
//! A *fingerprint* is a hash of the state, with the log index at which it was taken. There are two
//! [kinds](FingerprintKind). Members report their latest ones in the replies to heartbeats.
//!
//! # Invariants
//! - Only fingerprints of equal indexes are compared. A member that reports none never differs.
//! - A difference lasts until the same kind of fingerprint is equal, the member is removed, or the
//!   term ends. The next leader finds it again in the members' replies.

use std::collections::{BTreeMap, VecDeque};

use parking_lot::Mutex;

use crate::{error::NodeRef, proto::raft::Fingerprint, state::Machine};

/// The number of recent entries whose state hashes are kept, in 64 KiB. A member that lags further
/// is compared once it has caught up.
const KEPT_HASHES: usize = 8192;

/// A kind of fingerprint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FingerprintKind {
    /// The rolling hash of all changes.
    StateHash,
    /// The hash of the whole state.
    Digest,
}

impl FingerprintKind {
    /// Its name in events.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::StateHash => "state hash",
            Self::Digest => "digest",
        }
    }
}

/// A member whose state differs from that of the leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DifferingMember {
    /// The member.
    pub node: NodeRef,
    /// The fingerprint that differs. If both do, the state hash.
    pub kind: FingerprintKind,
    /// The index at which the leader first saw that.
    pub index: u64,
}

/// The fingerprints of this node.
#[derive(Debug, Default)]
struct Own {
    /// The state hashes of consecutive entries, the newest first.
    hashes: VecDeque<u64>,
    /// The index of the entry with the newest hash.
    index: u64,
    digest: Option<Fingerprint>,
}

impl Own {
    fn value_at(&self, kind: FingerprintKind, index: u64) -> Option<u64> {
        match kind {
            FingerprintKind::StateHash => {
                self.hashes.get(usize::try_from(self.index.checked_sub(index)?).ok()?).copied()
            }
            FingerprintKind::Digest => {
                self.digest.filter(|digest| digest.index == index).map(|digest| digest.value)
            }
        }
    }
}

/// The differences that this node has found as the leader of one term.
#[derive(Debug, Default)]
struct Differences {
    term: u64,
    /// The index of each difference, by the member's Raft id and the kind.
    indexes: BTreeMap<(u64, FingerprintKind), u64>,
}

/// The fingerprints of this node, and the members that have reported different ones.
#[derive(Debug, Default)]
pub(crate) struct Comparison {
    own: Mutex<Own>,
    differences: Mutex<Differences>,
}

impl Comparison {
    /// Notes the state hash after an entry or a snapshot.
    pub(crate) fn applied(&self, machine: &Machine) {
        if let Some(last) = machine.last_applied() {
            self.record_hash(last.index, machine.state_hash());
        }
    }

    fn record_hash(&self, index: u64, hash: u64) {
        let mut own = self.own.lock();
        // The hashes must be consecutive, so a gap, as after a snapshot, drops the older ones.
        let kept = if index == own.index + 1 { KEPT_HASHES - 1 } else { 0 };
        own.hashes.truncate(kept);
        own.hashes.push_front(hash);
        own.index = index;
    }

    /// Notes a digest of this node's state.
    pub(crate) fn record_digest(&self, index: u64, value: u64) {
        self.own.lock().digest = Some(Fingerprint { index, value });
    }

    /// The latest state hash and the latest digest, for the leader.
    pub(crate) fn report(&self) -> (Option<Fingerprint>, Option<Fingerprint>) {
        let own = self.own.lock();
        (own.hashes.front().map(|&value| Fingerprint { index: own.index, value }), own.digest)
    }

    /// Compares the [report](Self::report) of a member with this node, which leads in `term`.
    pub(crate) fn compare(
        &self,
        term: u64,
        member: u64,
        hash: Option<Fingerprint>,
        digest: Option<Fingerprint>,
    ) {
        let mut found = self.differences.lock();
        if found.term != term {
            *found = Differences { term, ..Differences::default() };
        }
        for (kind, other) in [(FingerprintKind::StateHash, hash), (FingerprintKind::Digest, digest)]
        {
            let Some(Fingerprint { index, value }) = other else { continue };
            let Some(own) = self.own.lock().value_at(kind, index) else { continue };
            if own == value {
                found.indexes.remove(&(member, kind));
            } else {
                found.indexes.entry((member, kind)).or_insert(index);
            }
        }
    }

    /// The kind and index of a member's difference in `term`. If both kinds differ, the state hash.
    pub(crate) fn difference(&self, term: u64, member: u64) -> Option<(FingerprintKind, u64)> {
        let found = self.differences.lock();
        let first = found.indexes.iter().find(|((id, _), _)| *id == member && found.term == term);
        first.map(|((_, kind), index)| (*kind, *index))
    }
}

#[cfg(test)]
mod tests {
    use super::{FingerprintKind::*, *};

    fn at(index: u64, value: u64) -> Option<Fingerprint> {
        Some(Fingerprint { index, value })
    }

    #[test]
    fn only_equal_indexes_are_compared() {
        let (leader, last) = (Comparison::default(), KEPT_HASHES as u64 + 10);
        (0..=last).for_each(|index| leader.record_hash(index, index));
        leader.record_digest(20, 7);
        let differs = |member, (hash, digest)| {
            leader.compare(1, member, hash, digest);
            leader.difference(1, member)
        };
        assert_eq!(differs(1, (None, None)), None, "no report");
        assert_eq!(differs(1, (at(11, 11), at(20, 7))), None);
        assert_eq!(differs(1, (at(10, 0), at(19, 0))), None, "behind");
        assert_eq!(differs(1, (at(last + 1, 0), at(21, 0))), None, "ahead");
        assert_eq!(differs(2, (at(11, 0), None)), Some((StateHash, 11)));
        assert_eq!(differs(3, (at(last, last), at(20, 0))), Some((Digest, 20)));
        leader.record_hash(last + 5, 0);
        assert_eq!(differs(1, (at(last + 4, 0), None)), None, "a snapshot skipped the entry");
    }

    #[test]
    fn a_difference_lasts_until_an_equal_fingerprint_or_the_next_term() {
        let leader = Comparison::default();
        leader.record_hash(5, 1);
        leader.record_digest(5, 1);
        leader.compare(1, 9, at(5, 1), at(5, 2));
        leader.compare(1, 9, at(5, 1), None);
        assert_eq!(leader.difference(1, 9), Some((Digest, 5)), "the member has restarted");
        assert_eq!(leader.difference(2, 9), None);
        leader.compare(1, 9, at(5, 1), at(5, 1));
        assert_eq!(leader.difference(1, 9), None);
    }
}
