//! Compares each structure with a model built on `BTreeMap`, and checks that frozen copies never
//! change.

use std::{collections::BTreeMap, ops::Bound};

use proptest::prelude::*;

use super::{DeadlineIndex, INNER_MAX, LEAF_MAX, OrderQueue, Record, RecordMap, orders::CHUNK};
use crate::ValueType;

fn config() -> ProptestConfig {
    ProptestConfig::with_cases(64)
}

/// Keys of several lengths. Some are prefixes of others, and some have long common prefixes.
fn key(number: u16) -> Vec<u8> {
    match number % 3 {
        0 => format!("{number:x}").into_bytes(),
        1 => format!("a key of some length {number:x}").into_bytes(),
        _ => [&b"a key of some length 0"[..], &vec![0; usize::from(number) % 20]].concat(),
    }
}

fn record(key: &[u8], version: u64) -> Record {
    Record::new(key, &version.to_be_bytes(), ValueType::String, version, None, version)
}

mod records {
    use super::*;

    type Model = BTreeMap<Vec<u8>, Record>;

    fn assert_same(map: &RecordMap, model: &Model) {
        map.check_invariants();
        assert_eq!(map.len(), model.len());
        assert!(map.iter().eq(model.values()));
        assert!(map.iter().rev().eq(model.values().rev()));
    }

    #[derive(Debug, Clone)]
    enum Step {
        Insert(u16, u64),
        /// Removes this many keys from the first one on, which empties leaves and whole branches.
        Remove(u16, u16),
        Freeze,
        Range(Bound<u16>, Bound<u16>),
    }

    fn bound() -> impl Strategy<Value = Bound<u16>> {
        prop_oneof![
            1 => Just(Bound::Unbounded),
            4 => (0..3000_u16).prop_map(Bound::Included),
            4 => (0..3000_u16).prop_map(Bound::Excluded),
        ]
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let step = prop_oneof![
            20 => (0..3000_u16, 0..1_u64 << 40)
                .prop_map(|(key, version)| Step::Insert(key, version)),
            6 => (0..3000_u16, 1..3_u16).prop_map(|(key, run)| Step::Remove(key, run)),
            1 => (0..3000_u16, 1..2500_u16).prop_map(|(key, run)| Step::Remove(key, run)),
            1 => Just(Step::Freeze),
            4 => (bound(), bound()).prop_map(|(start, end)| Step::Range(start, end)),
        ];
        prop::collection::vec(step, 1..600)
    }

    fn as_slice(bound: &Bound<Vec<u8>>) -> Bound<&[u8]> {
        match bound {
            Bound::Unbounded => Bound::Unbounded,
            Bound::Included(key) => Bound::Included(key),
            Bound::Excluded(key) => Bound::Excluded(key),
        }
    }

    proptest! {
        #![proptest_config(config())]

        #[test]
        fn matches_a_btree_map_and_keeps_frozen_copies(filled in 0..3000_u16, steps in steps()) {
            let mut map = RecordMap::default();
            let mut model = Model::new();
            for number in 0..filled {
                let record = record(&key(number), 0);
                prop_assert_eq!(map.insert(record.clone()), model.insert(key(number), record));
            }
            let mut frozen = vec![(map.clone(), model.clone())];
            for step in steps {
                match step {
                    Step::Insert(number, version) => {
                        let record = record(&key(number), version);
                        let replaced = model.insert(key(number), record.clone());
                        prop_assert_eq!(map.insert(record), replaced);
                        prop_assert_eq!(map.get(&key(number)), model.get(&key(number)));
                    }
                    Step::Remove(from, run) => for number in from..from.saturating_add(run) {
                        prop_assert_eq!(map.remove(&key(number)), model.remove(&key(number)));
                        prop_assert_eq!(map.get(&key(number)), None);
                    },
                    Step::Freeze => frozen.push((map.clone(), model.clone())),
                    Step::Range(start, end) => {
                        let (start, end) = (start.map(key), end.map(key));
                        let after = |key: &[u8]| match &start {
                            Bound::Unbounded => true,
                            Bound::Included(low) => **low <= *key,
                            Bound::Excluded(low) => **low < *key,
                        };
                        let before = |key: &[u8]| match &end {
                            Bound::Unbounded => true,
                            Bound::Included(high) => *key <= **high,
                            Bound::Excluded(high) => *key < **high,
                        };
                        let within = |record: &&Record| after(record.key()) && before(record.key());
                        let expected: Vec<_> = model.values().filter(within).collect();
                        let range = || map.range(as_slice(&start), as_slice(&end));
                        prop_assert!(range().eq(expected.iter().copied()));
                        prop_assert!(range().rev().eq(expected.iter().rev().copied()));
                        // Take records from both ends in turn.
                        let (mut range, mut count) = (range(), 0);
                        while range.next().is_some() {
                            count += 1 + usize::from(range.next_back().is_some());
                        }
                        prop_assert_eq!(count, expected.len());
                        prop_assert!(range.next_back().is_none());
                    }
                }
            }
            frozen.push((map, model));
            for (map, model) in frozen {
                assert_same(&map, &model);
            }
        }

        /// Keys that differ only after the bytes in their heads, or in trailing zeros.
        #[test]
        fn finds_similar_keys(
            keys in prop::collection::btree_set(
                (
                    0..4_usize,
                    prop::collection::vec(prop_oneof![Just(0_u8), Just(1), Just(255)], 1..14),
                ),
                1..300,
            ),
        ) {
            let key = |(prefix, tail): &(usize, Vec<u8>)| [&vec![7; prefix * 5][..], tail].concat();
            let mut map = RecordMap::default();
            let mut model = Model::new();
            for spec in &keys {
                let record = record(&key(spec), 1);
                model.insert(key(spec), record.clone());
                map.insert(record);
            }
            assert_same(&map, &model);
            for spec in &keys {
                prop_assert_eq!(map.get(&key(spec)), model.get(&key(spec)));
                let mut longer = key(spec);
                longer.push(0);
                prop_assert_eq!(map.get(&longer), model.get(&longer));
            }
        }
    }

    #[test]
    fn inserting_keys_in_order_fills_the_leaves() {
        let mut map = RecordMap::default();
        for number in 0..(LEAF_MAX * INNER_MAX) as u32 {
            map.insert(record(&number.to_be_bytes(), 0));
        }
        map.check_invariants();
        assert_eq!(map.leaves(), INNER_MAX, "inserting keys in order must fill each leaf");
    }

    #[test]
    fn a_miss_copies_nothing() {
        let mut map = RecordMap::default();
        for number in 0..1000_u32 {
            map.insert(record(&number.to_be_bytes(), 0));
        }
        let frozen = map.clone();
        assert_eq!(map.remove(b"no such key"), None);
        assert!(map.is(&frozen), "removing a missing key must not copy shared nodes");
        assert!(map.remove(&7_u32.to_be_bytes()).is_some());
        assert!(!map.is(&frozen));
        assert_eq!(frozen.len(), 1000);
    }
}

mod any {
    use super::*;

    #[test]
    fn each_record_is_chosen_equally_often() {
        let mut map = RecordMap::default();
        for number in 0..400_u64 {
            map.insert(record(&number.to_be_bytes(), number));
        }
        // Few records remain in the nodes of the first half.
        for number in (0..200_u64).filter(|number| number % 7 > 0) {
            map.remove(&number.to_be_bytes());
        }
        let (mut state, mut chosen) = (1_u64, BTreeMap::new());
        let mut random = |below: usize| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888);
            (state >> 33) as usize % below
        };
        const TIMES: usize = 400;
        for _ in 0..TIMES * map.len() {
            *chosen.entry(map.any(&mut random).unwrap().key().to_vec()).or_insert(0) += 1;
        }
        assert_eq!(chosen.len(), map.len());
        // Five times the standard deviation.
        assert!(chosen.values().all(|times| (TIMES - 100..TIMES + 100).contains(times)));
        assert!(RecordMap::default().any(random).is_none());
    }
}

mod deadlines {
    use super::*;

    type Model = BTreeMap<(i64, Vec<u8>), Record>;

    #[derive(Debug, Clone)]
    enum Step {
        Insert(i64, u16, u64),
        Remove(i64, u16),
        Replace(usize, u64),
        RemoveFirst(usize),
        Freeze,
    }

    /// A few distinct values, including negative and extreme ones, so that many keys share a
    /// deadline.
    fn deadline() -> impl Strategy<Value = i64> {
        prop_oneof![20 => -5..20_i64, 1 => Just(i64::MIN), 1 => Just(i64::MAX)]
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let step = prop_oneof![
            20 => (deadline(), 0..300_u16, 0..100_u64)
                .prop_map(|(at, key, version)| Step::Insert(at, key, version)),
            6 => (deadline(), 0..300_u16).prop_map(|(at, key)| Step::Remove(at, key)),
            4 => (0..300_usize, 0..100_u64).prop_map(|(nth, version)| Step::Replace(nth, version)),
            1 => (1..300_usize).prop_map(Step::RemoveFirst),
            1 => Just(Step::Freeze),
        ];
        prop::collection::vec(step, 1..2000)
    }

    proptest! {
        #![proptest_config(config())]

        #[test]
        fn matches_a_btree_map_and_keeps_frozen_copies(steps in steps()) {
            let mut index = DeadlineIndex::default();
            let mut model = Model::new();
            let mut frozen = Vec::new();
            for step in steps {
                match step {
                    Step::Insert(at, number, version) => {
                        let record = Record::new(&key(number), b"", ValueType::String, version, Some(at), 0);
                        let replaced = model.insert((at, key(number)), record.clone());
                        prop_assert_eq!(index.insert(record), replaced);
                    }
                    Step::Remove(at, number) => {
                        let record = Record::new(&key(number), b"another", ValueType::String, 0, Some(at), 0);
                        let removed = model.remove(&(at, key(number)));
                        prop_assert_eq!(index.remove(&record), removed.is_some());
                    }
                    Step::Replace(nth, version) => if let Some(old) = model.values_mut().nth(nth) {
                        let new = old.with_deadline(version, old.deadline());
                        index.replace(old, new.clone());
                        *old = new;
                    },
                    Step::RemoveFirst(count) => for _ in 0..count {
                        let first = index.first().cloned();
                        prop_assert_eq!(&first, &model.pop_first().map(|(_, record)| record));
                        let Some(first) = first else { break };
                        prop_assert!(index.remove(&first));
                    },
                    Step::Freeze => frozen.push((index.clone(), model.clone())),
                }
                prop_assert_eq!(index.len(), model.len());
            }
            frozen.push((index, model));
            for (index, model) in frozen {
                index.check_invariants();
                prop_assert_eq!(index.len(), model.len());
                prop_assert_eq!(index.first(), model.values().next());
                prop_assert!(index.iter().eq(model.values()));
                prop_assert!(index.iter().rev().eq(model.values().rev()));
            }
        }
    }

    #[test]
    fn keys_of_any_length_are_found() {
        let record = |bytes| Record::new(&vec![7; bytes], b"", ValueType::String, 0, Some(1), 0);
        let mut index = DeadlineIndex::default();
        assert!((0..300).rev().all(|bytes| index.insert(record(bytes)).is_none()));
        index.check_invariants();
        assert!((0..300).all(|bytes| index.remove(&record(bytes))));
    }

    #[test]
    fn removing_a_record_without_a_deadline_does_nothing() {
        assert!(!DeadlineIndex::default().remove(&record(b"key", 1)));
    }
}

mod orders {
    use super::*;

    type Model = BTreeMap<u64, (Record, u8)>;

    #[derive(Debug, Clone)]
    enum Step {
        /// Appends this many records after the highest order, with gaps of this size.
        Append(u64, u64),
        Insert(u64, u8),
        Replace(u64),
        Remove(u64, u64),
        Mark(u64, u64, u8),
        Sweep(u64, u64, usize),
        /// Evicts this many records, as a keyspace above its cap does.
        Evict(usize),
        Freeze,
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let order = || prop_oneof![10 => 0..1500_u64, 1 => (1_u64 << 47)..(1 << 47) + 50];
        let step = prop_oneof![
            4 => (1..200_u64, prop_oneof![4 => Just(1_u64), 1 => 1..4_u64, 1 => Just(1_u64 << 33)])
                .prop_map(|(count, gap)| Step::Append(count, gap)),
            6 => (order(), 0..4_u8).prop_map(|(order, mark)| Step::Insert(order, mark)),
            4 => order().prop_map(Step::Replace),
            6 => (order(), 1..4_u64).prop_map(|(order, run)| Step::Remove(order, run)),
            1 => (order(), 1..700_u64).prop_map(|(order, run)| Step::Remove(order, run)),
            6 => (order(), 1..400_u64, 0..4_u8)
                .prop_map(|(order, run, mark)| Step::Mark(order, run, mark)),
            6 => (order(), 0..12_usize)
                .prop_map(|(from, chunks)| Step::Sweep(from, u64::MAX, chunks)),
            6 => (order(), order(), 0..12_usize)
                .prop_map(|(from, end, chunks)| Step::Sweep(from, end, chunks)),
            2 => (1..100_usize).prop_map(Step::Evict),
            2 => Just(Step::Freeze),
        ];
        prop::collection::vec(step, 1..200)
    }

    /// The expected sweep, one record at a time.
    fn sweep(model: &mut Model, from: u64, end: u64, chunks: usize) -> Option<(u64, Record)> {
        let orders = model.range(from..).chain(model.range(..from)).map(|(order, _)| *order);
        let orders: Vec<u64> = orders.filter(|order| *order < end).collect();
        for (passed, order) in orders.iter().cycle().enumerate() {
            let (record, mark) = model.get_mut(order).unwrap();
            if *mark == 0 || passed >= chunks * CHUNK {
                return Some((*order, record.clone()));
            }
            *mark -= 1;
        }
        None
    }

    proptest! {
        #![proptest_config(config())]

        #[test]
        fn matches_a_btree_map_and_keeps_frozen_copies(steps in steps()) {
            let mut queue = OrderQueue::default();
            let mut model = Model::new();
            let mut frozen = Vec::new();
            let mut hand = 0;
            for (version, step) in (1..).zip(steps) {
                let record = |order| Record::new(b"key", b"", ValueType::String, version, None, order);
                match step {
                    Step::Append(count, gap) => {
                        let mut next = model.keys().next_back().map_or(0, |last| last + gap);
                        for _ in 0..count {
                            if next < 1 << 48 {
                                prop_assert_eq!(queue.insert(record(next), 0), None);
                                model.insert(next, (record(next), 0));
                            }
                            next += gap;
                        }
                    }
                    Step::Insert(order, mark) => {
                        let replaced = model.insert(order, (record(order), mark));
                        let replaced = replaced.map(|(record, _)| record);
                        prop_assert_eq!(queue.insert(record(order), mark), replaced);
                    }
                    Step::Replace(order) => {
                        let new = record(order);
                        let replaced = model.get_mut(&order).map(|(here, mark)| {
                            *mark = (*mark + 1).min(3);
                            std::mem::replace(here, new.clone())
                        });
                        prop_assert_eq!(queue.replace(new, 1), replaced);
                    }
                    Step::Remove(from, run) => for order in from..from + run {
                        prop_assert_eq!(queue.remove(order), model.remove(&order));
                    },
                    Step::Mark(from, run, mark) => for order in from..from + run {
                        let known = model.get_mut(&order).map(|(_, here)| *here = mark).is_some();
                        prop_assert_eq!(queue.set_mark(order, mark), known);
                    },
                    Step::Sweep(from, end, chunks) => {
                        let expected = sweep(&mut model, from, end, chunks);
                        prop_assert_eq!(queue.sweep(from, end, chunks), expected);
                    }
                    Step::Evict(count) => for _ in 0..count {
                        let victim = queue.sweep(hand, u64::MAX, 4);
                        prop_assert_eq!(&victim, &sweep(&mut model, hand, u64::MAX, 4));
                        let Some((order, _)) = victim else { break };
                        hand = order;
                        prop_assert_eq!(queue.remove(order), model.remove(&order));
                    },
                    Step::Freeze => frozen.push((queue.clone(), model.clone())),
                }
                queue.check_invariants();
            }
            frozen.push((queue, model));
            for (queue, model) in frozen {
                queue.check_invariants();
                prop_assert_eq!(queue.len(), model.len());
                prop_assert!(queue.iter().eq(model.values().map(|(record, mark)| (record, *mark))));
                let expected = model.values().rev().map(|(record, mark)| (record, *mark));
                prop_assert!(queue.iter().rev().eq(expected));
                for (order, (record, mark)) in &model {
                    prop_assert_eq!(queue.get(*order), Some((record, *mark)));
                }
            }
        }

        /// Leaf boundaries depend on the history, but a restored node must find the same victims.
        #[test]
        fn a_rebuilt_queue_finds_the_same_victims(
            marks in prop::collection::vec(prop::option::of(0..4_u8), 1..2000),
            sweeps in prop::collection::vec((0..2000_u64, 0..3000_u64, 0..6_usize), 1..40),
        ) {
            let mut lived = OrderQueue::default();
            for order in 0..marks.len() as u64 {
                lived.insert(Record::new(b"key", b"", ValueType::String, 0, None, order), 0);
            }
            for (order, mark) in (0..).zip(&marks) {
                match mark {
                    Some(mark) => prop_assert!(lived.set_mark(order, *mark)),
                    None => prop_assert!(lived.remove(order).is_some()),
                }
            }
            let mut rebuilt = OrderQueue::default();
            for (record, mark) in lived.iter() {
                rebuilt.insert(record.clone(), mark);
            }
            for (from, end, chunks) in sweeps {
                prop_assert_eq!(lived.sweep(from, end, chunks), rebuilt.sweep(from, end, chunks));
                prop_assert!(lived.iter().eq(rebuilt.iter()));
            }
        }
    }

    #[test]
    fn operations_without_effect_copy_nothing() {
        let mut queue = OrderQueue::default();
        for order in 0..1000 {
            queue.insert(Record::new(b"key", b"", ValueType::String, 0, None, order), 1);
        }
        let frozen = queue.clone();
        assert_eq!(queue.remove(5000), None);
        assert!(queue.set_mark(7, 1));
        assert!(!queue.set_mark(5000, 1));
        assert!(queue.is(&frozen), "an operation without effect must not copy shared nodes");
        assert!(queue.set_mark(7, 2));
        assert!(!queue.is(&frozen));
        assert_eq!(frozen.get(7).map(|(_, mark)| mark), Some(1));
    }
}

mod record {
    use super::*;

    proptest! {
        #![proptest_config(config())]

        #[test]
        fn a_record_returns_the_values_that_it_was_created_with(
            key in prop::collection::vec(any::<u8>(), 1..4097),
            value in prop_oneof![
                prop::collection::vec(any::<u8>(), 0..300),
                prop::collection::vec(any::<u8>(), 4000..9000),
            ],
            version in any::<u64>(),
            deadline in prop::option::of(any::<i64>()),
            order in 0..1_u64 << 48,
        ) {
            let record = Record::new(&key, &value, ValueType::String, version, deadline, order);
            prop_assert_eq!(record.key(), &key[..]);
            prop_assert_eq!(record.value(), &value[..]);
            prop_assert_eq!(record.version(), version);
            prop_assert_eq!(record.deadline(), deadline);
            prop_assert_eq!(record.order(), order);
            prop_assert_eq!(record.to_bytes(), &value[..]);
            let due = record.with_deadline(7, Some(9));
            prop_assert_eq!(due, Record::new(&key, &value, ValueType::String, 7, Some(9), order));
        }
    }

    #[test]
    fn a_record_is_one_pointer() {
        assert_eq!(size_of::<Record>(), size_of::<usize>());
        assert_eq!(size_of::<Option<Record>>(), size_of::<usize>());
    }
}
