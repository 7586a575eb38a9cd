//! Consumes a frozen copy of a keyspace while a snapshot or a backup is written from it.
//!
//! A frozen copy retains every record that the state replaces. The iterators here retain only the
//! records that are still to be written.

use super::{Keyspace, TreeGroup, Trees};
use crate::{
    Elements,
    elements::collections::Collections,
    map::{Marks, Record},
};

/// The content of one partition, or of the undivided keys, for a snapshot.
pub(crate) struct Parts<R> {
    pub(crate) place: TreeGroup,
    /// The records in key order, with their eviction marks.
    pub(crate) records: R,
    /// The elements of the large collections.
    pub(crate) trees: Collections,
}

impl Keyspace {
    fn into_trees(mut self) -> Vec<(TreeGroup, Trees)> {
        let partitions = self.take_partitions();
        [(None, self.whole)].into_iter().chain(partitions).collect()
    }

    pub(crate) fn into_parts(self) -> Vec<Parts<impl Iterator<Item = (Record, u8)>>> {
        let parts = |(place, trees): (TreeGroup, Trees)| {
            let queues = [trees.lasting, trees.expiring];
            let marks: [Marks; 2] = queues.map(|queue| queue.records.into_marks());
            let records = trees.map.into_records().map(move |record| {
                let mark = marks[usize::from(record.deadline().is_some())].get(record.order());
                (record, mark)
            });
            Parts { place, records, trees: trees.collections }
        };
        self.into_trees().into_iter().map(parts).collect()
    }

    /// The records of the scope with their elements, partition by partition in key order.
    pub(crate) fn into_keys(self) -> impl Iterator<Item = (Record, Option<Elements>)> {
        let scope = self.scope();
        let all = self.into_trees().into_iter();
        let all = all.filter(|(place, _)| place.is_none_or(|number| scope.has(number)));
        // The queues and indexes would retain all records.
        let all: Vec<_> = all.map(|(_, trees)| (trees.map, trees.collections)).collect();
        all.into_iter().flat_map(|(map, mut trees)| {
            map.into_records().map(move |record| {
                let tree = || record.has_tree().then(|| trees.remove(record.order())).flatten();
                let elements = super::unpack(&record).or_else(tree);
                (record, elements)
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use tikv_jemalloc_ctl::thread::{allocatedp, deallocatedp};

    use super::*;
    use crate::{FEATURE_LEVEL, Policy, ValueType, time::UnixMillis};

    #[test]
    fn what_was_written_is_not_retained() {
        const KEYS: usize = 2000;
        let in_use =
            || (1 << 40) + allocatedp::read().unwrap().get() - deallocatedp::read().unwrap().get();
        let mut keyspace = Keyspace::new("k", 0, Policy::default(), FEATURE_LEVEL);
        let write_all = |keyspace: &mut Keyspace| {
            for key in (0..KEYS).map(usize::to_be_bytes) {
                keyspace.put(&key, &[0; 4000], ValueType::String, 1, Some(UnixMillis(9)));
            }
        };
        write_all(&mut keyspace);
        let before = in_use();
        let (mut records, mut keys) =
            (keyspace.clone().into_parts().remove(0).records, keyspace.clone().into_keys());
        write_all(&mut keyspace);
        assert!(in_use() > before + keyspace.bytes() * 9 / 10);
        assert!(records.nth(KEYS * 9 / 10).is_some() && keys.nth(KEYS * 9 / 10).is_some());
        assert!(in_use() < before + keyspace.bytes() / 5);
    }
}
