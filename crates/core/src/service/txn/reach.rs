//! [`Reach`]: the keys that a transaction may use if its keyspace is spread.
//!
//! The *slot rule* requires all keys of an atomic request to have one hash slot, as in Redis
//! Cluster.

use bytes::Bytes;

use crate::{
    error::{Rejection, Result},
    state::{Extent, PartitionSet, cross_slot, shown_key, slot},
};

/// The keys that a transaction may use where the slot rule holds. Elsewhere it may use all.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reach {
    /// Those in the slot of this key. A range needs a prefix with a hash tag of that slot.
    SlotOf(Bytes),
    /// No keys. The transaction runs on the shard of partition 0.
    NoKeys,
    /// All of these partitions, which one shard must serve.
    Partitions(PartitionSet),
}

impl Reach {
    /// The slot of the first of these keys.
    pub fn of(keys: &[Bytes]) -> Self {
        keys.first().cloned().map_or(Self::NoKeys, Self::SlotOf)
    }

    /// The partitions that its copy needs.
    pub fn partitions(&self) -> PartitionSet {
        match self {
            Self::SlotOf(key) => PartitionSet::of_key(key),
            Self::NoKeys => PartitionSet::of(0),
            Self::Partitions(partitions) => *partitions,
        }
    }

    /// Checks a use of keys, where the slot rule holds.
    ///
    /// # Errors
    /// `CrossSlot`.
    pub fn check(&self, extent: &Extent<'_>) -> Result<()> {
        let refusal = match (self, extent.only_key()) {
            (Self::SlotOf(first), Some(key)) if key != first && slot(key) != slot(first) => {
                cross_slot(first, key)
            }
            (Self::SlotOf(first), None) if extent.slot() != Some(slot(first)) => {
                Rejection::cross_slot(
                    &format!(
                        "the script looks at all keys, but sees only the hash slot of {}",
                        shown_key(first)
                    ),
                    "let the client send SCAN, or begin the pattern with a text that has the hash \
                     tag of that key, as in `limit:{tag}:*`",
                )
            }
            (Self::NoKeys, Some(key)) => Rejection::cross_slot(
                &format!("the script uses the key {}, but declares no key", shown_key(key)),
                "pass a key of that hash slot in KEYS",
            ),
            (Self::NoKeys, None) => Rejection::cross_slot(
                "the script looks at all keys, but declares no key",
                "let the client send SCAN, or pass a key in KEYS to see those with its hash tag",
            ),
            _ => return Ok(()),
        };
        Err(refusal.into())
    }
}
