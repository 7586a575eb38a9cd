//! The origin of a watch's position: the cluster and the keyspaces in whose history it is.
//!
//! A revision alone means nothing in another cluster, or in a keyspace that was dropped and created
//! again. A watch that went on there would miss that all keys are gone.
//!
//! `cluster` is a hash of the cluster's id. The upper half of `keyspaces` is a hash of the watched
//! keyspaces' names, and the lower half a hash of their ids. Both fields have 52 bits, because
//! JavaScript clients may keep them as floats. 0 means unknown.

use std::collections::BTreeSet;

use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use crate::{
    error::{Error, Result},
    proto::v1 as pb,
    state::{Position, WatchedRange},
};

/// The bits of half a field.
const HALF: u32 = 26;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Origin {
    cluster: u64,
    keyspaces: u64,
}

/// A hash of a set that does not depend on its order. It is not 0.
fn half_hash<T: AsRef<[u8]> + Ord>(all: impl Iterator<Item = T>) -> u64 {
    let mut hash = Xxh3::new();
    for one in all.collect::<BTreeSet<_>>() {
        hash.update(one.as_ref());
        hash.update(&[0]);
    }
    (hash.digest() >> (64 - HALF)).max(1)
}

impl Origin {
    /// Names only the cluster. Its id is empty while the node does not know it.
    pub(super) fn of_cluster(id: &str) -> Self {
        let cluster = (xxh3_64(id.as_bytes()) >> (64 - 2 * HALF)).max(1);
        Self { cluster: if id.is_empty() { 0 } else { cluster }, keyspaces: 0 }
    }

    pub(super) fn with_keyspaces(self, names: &[String], ranges: &[WatchedRange]) -> Self {
        let ids = ranges.iter().map(|range| range.keyspace.to_le_bytes());
        Self { keyspaces: half_hash(names.iter()) << HALF | half_hash(ids), ..self }
    }

    pub(super) fn position(self, position: Position) -> pb::WatchPosition {
        pb::WatchPosition { cluster: self.cluster, keyspaces: self.keyspaces, ..position.into() }
    }

    /// Checks that a watch may continue after this position. A position without an origin passes.
    /// The keyspaces' ids are compared only if the position is from a watch of the same names.
    pub(super) fn check(self, after: Option<pb::WatchPosition>) -> Result<()> {
        let pb::WatchPosition { cluster, keyspaces, .. } = after.unwrap_or_default();
        if cluster != 0 && self.cluster != 0 && cluster != self.cluster {
            return Err(Error::ForeignPosition("another cluster"));
        }
        let has_same_names = self.keyspaces != 0 && keyspaces >> HALF == self.keyspaces >> HALF;
        if has_same_names && keyspaces != self.keyspaces {
            return Err(Error::ForeignPosition("a keyspace that was dropped since"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn origin(cluster: &str, keyspaces: &[(&str, u32)]) -> Origin {
        let range = |&(_, keyspace): &(_, u32)| WatchedRange { keyspace, ..Default::default() };
        let names: Vec<_> = keyspaces.iter().map(|(name, _)| (*name).to_owned()).collect();
        let ranges: Vec<_> = keyspaces.iter().map(range).collect();
        Origin::of_cluster(cluster).with_keyspaces(&names, &ranges)
    }

    #[test]
    fn a_position_holds_only_in_its_cluster_and_its_keyspaces() {
        let after = origin("a", &[("jobs", 1), ("carts", 2)]).position(Position::after(7));
        assert!(after.cluster < 1 << 53 && after.keyspaces < 1 << 53);
        for (cluster, keyspaces, passes) in [
            ("a", &[("carts", 2), ("jobs", 1), ("jobs", 1)][..], true),
            ("a", &[("users", 5)], true),
            ("a", &[("jobs", 3), ("carts", 2)], false),
            ("b", &[("jobs", 1), ("carts", 2)], false),
        ] {
            let origin = origin(cluster, keyspaces);
            assert_eq!(origin.check(Some(after)).is_ok(), passes, "{cluster} {keyspaces:?}");
            assert_eq!(origin.check(Some(Position::after(7).into())), Ok(()));
        }
    }

    /// Clients keep positions across upgrades.
    #[test]
    fn an_origin_is_the_same_in_every_release() {
        let Origin { cluster, keyspaces } = origin("a", &[("default", 0)]);
        assert_eq!((cluster, keyspaces), (4_059_822_859_348_324, 4_290_818_082_968_470));
    }
}
