//! The versions of the values that a command has written.

use std::collections::BTreeMap;

/// A set of versions, as ranges: a map from the first version to the one after the last. The
/// versions are consecutive unless other clients write too, so the ranges take little memory.
#[derive(Debug, Default)]
pub(crate) struct Versions(BTreeMap<u64, u64>);

impl Versions {
    /// Whether the command has written the value with this version.
    pub(crate) fn contains(&self, version: u64) -> bool {
        self.0.range(..=version).next_back().is_some_and(|(_, end)| *end > version)
    }

    pub(crate) fn insert(&mut self, version: u64) {
        if let Some(mut last) = self.0.last_entry().filter(|last| *last.get() == version) {
            last.insert(version + 1);
            return;
        }
        if self.contains(version) {
            return;
        }
        let before = self.0.range(..version).next_back().filter(|(_, end)| **end == version);
        let start = before.map_or(version, |(start, _)| *start);
        let end = self.0.remove(&(version + 1)).unwrap_or(version + 1);
        self.0.insert(start, end);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_in_a_row_are_one_range() {
        let mut versions = Versions::default();
        for version in [5, 7, 2, 3, 6, 6, 1] {
            versions.insert(version);
        }
        assert_eq!(versions.0, BTreeMap::from([(1, 4), (5, 8)]));
        let known: Vec<_> = (0..10).filter(|version| versions.contains(*version)).collect();
        assert_eq!(known, [1, 2, 3, 5, 6, 7]);
    }
}
