//! Which keys a full cache evicts, if they are in several databases, or only some have a TTL.

use std::collections::BTreeSet;

use bytes::Bytes;
use larder_state::{
    Command, Condition, DATABASES_LEVEL, ENTRY_OVERHEAD_BYTES, FEATURE_LEVEL, Found, Machine,
    Operation, Outcome, Policy, Query, Ttl, Txn, TxnOperation, ValueType, database_id,
};
use proptest::prelude::*;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use xxhash_rust::xxh3::xxh3_64;

use crate::{
    spread::{DIVIDE, done, shards},
    support::{apply_commands, machine_at, next, restore, sections, stamp},
};

#[derive(Debug, Clone, Copy)]
struct Key {
    database: u32,
    has_ttl: bool,
    number: u64,
}

impl Key {
    fn keyspace(self) -> u32 {
        database_id(&self.database.to_string()).unwrap_or(0)
    }

    fn name(self) -> Bytes {
        Bytes::copy_from_slice(&self.number.to_be_bytes())
    }

    fn set(self) -> Operation {
        Operation::Set {
            key: self.name(),
            value: Bytes::new(),
            condition: Condition::None,
            ttl: if self.has_ttl { Ttl::After(1000) } else { Ttl::Never },
            value_type: ValueType::String,
            return_previous: false,
        }
    }
}

#[derive(Clone)]
struct Cache {
    machine: Machine,
    /// The access hints for the next entry.
    hints: Vec<u64>,
}

impl Cache {
    fn new(level: u32, capacity: u64, policy: Policy) -> Self {
        Self::of(machine_at(level), capacity, policy)
    }

    fn of(mut machine: Machine, capacity: u64, policy: Policy) -> Self {
        let cap = capacity * (8 + ENTRY_OVERHEAD_BYTES);
        done(&mut machine, Operation::SetLimits { cap, evict: false });
        done(
            &mut machine,
            Operation::SetKeyspace { cap: None, policy: Some(policy), evict: false },
        );
        Self { machine, hints: Vec::new() }
    }

    /// The access hints of a key; `None` if the key is missing.
    fn find(&self, key: Key) -> Option<Vec<u64>> {
        let query = Query::Get { keyspace: key.keyspace(), keys: vec![key.name()] };
        match self.machine.read(&query).found {
            Found::Values { values, access_hints, .. } => values[0].as_ref().map(|_| access_hints),
            other => panic!("{other:?}"),
        }
    }

    fn get(&mut self, key: Key) -> bool {
        self.find(key).map(|hints| self.hints.extend(hints)).is_some()
    }

    fn set(&mut self, key: Key) {
        let mut stamp = stamp(0);
        stamp.access_hints = std::mem::take(&mut self.hints);
        let command = Command { keyspace: key.keyspace(), ..Command::new(key.set()) };
        let outcome =
            self.machine.apply(next(&self.machine), &stamp, vec![command]).remove(0).outcome;
        assert!(matches!(outcome, Outcome::Set { .. }), "{outcome:?}");
    }

    /// Sets a key if a read misses it. Returns whether the read was a hit.
    fn get_or_set(&mut self, key: Key) -> bool {
        let is_hit = self.get(key);
        if !is_hit {
            self.set(key);
        }
        is_hit
    }
}

/// A database, and whether its keys have a TTL.
type Queue = (u32, bool);

fn key((database, has_ttl): Queue, number: u64) -> Key {
    Key { database, has_ttl, number }
}

/// Numbers of keys with distinct fingerprints. A collision in the ghost table would mark a new key.
fn distinct_numbers() -> impl Iterator<Item = u64> {
    let mut seen = BTreeSet::from([0]);
    (0_u64..).filter(move |number| seen.insert(xxh3_64(&number.to_be_bytes()) >> 48))
}

/// The queues of a run of keys, which takes them in turn.
fn queues() -> impl Strategy<Value = Vec<Queue>> {
    prop::sample::select(vec![1, 2, 4, 16_u32])
        .prop_flat_map(|databases| prop::collection::vec((0..databases, any::<bool>()), 1..20))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// Some of the old keys are in use. A node that restarts evicts the same keys.
    #[test]
    fn no_new_key_is_evicted_while_most_keys_are_old_and_unread(
        old_queues in queues(),
        new_queues in queues(),
        first_hot in 0..900_usize,
        is_volatile in any::<bool>(),
    ) {
        let policy = if is_volatile { Policy::Volatile } else { Policy::AllKeys };
        let mut numbers = distinct_numbers();
        let mut run = |queues: Vec<Queue>, count: usize| -> Vec<Key> {
            let queues = queues.into_iter().map(|(database, ttl)| (database, ttl || is_volatile));
            queues.cycle().take(count).map(|queue| key(queue, numbers.next().unwrap())).collect()
        };
        let (old, new) = (run(old_queues, 1000), run(new_queues, 250));
        let mut steady = Cache::new(FEATURE_LEVEL, 1000, policy);
        old.iter().for_each(|key| steady.set(*key));
        let (hot, mut restarted) = (&old[first_hot..][..100], steady.clone());
        for part in new.chunks(50) {
            for cache in [&mut steady, &mut restarted] {
                prop_assert!(hot.iter().all(|key| cache.get(*key)), "a hot key was evicted");
                part.iter().for_each(|key| cache.set(*key));
            }
            prop_assert!(sections(&steady.machine) == sections(&restarted.machine));
            restarted.machine = restore(&sections(&restarted.machine)).unwrap();
        }
        let evicted: Vec<_> = new.iter().filter(|key| steady.find(**key).is_none()).collect();
        prop_assert!(evicted.is_empty(), "{evicted:?}");
        steady.machine.check_invariants();
    }

    /// The hands pass the transaction's keys as often as the marks of the other keys need.
    #[test]
    fn a_transaction_evicts_all_other_keys_whatever_their_marks(
        old in prop::collection::vec(((0..2_u32, any::<bool>()), 0..4_u8), 100),
        databases in 1..3_u32,
        written in prop::collection::vec(any::<bool>(), 90..=100),
        first in 0..=100_u64,
    ) {
        let mut cache = Cache::new(FEATURE_LEVEL, 100, Policy::AllKeys);
        for (number, ((database, has_ttl), marks)) in (0..).zip(old) {
            (0..=marks).for_each(|_| cache.set(key((database % databases, has_ttl), number)));
        }
        let keys = || (first..).zip(&written).map(|(number, has_ttl)| key((0, *has_ttl), number));
        let then = keys().map(|key| TxnOperation::Write(key.set())).collect();
        let txn = Command::new(Operation::Txn(Txn { then, ..Txn::default() }));
        apply_commands(&mut cache.machine, stamp(0), vec![txn]);
        prop_assert!(keys().all(|key| cache.find(key).is_some()));
        prop_assert_eq!(cache.machine.keys(), 100);
    }
}

const CAPACITY: u64 = 2000;
/// Pairs of a large queue and a small one.
const LAYOUTS: [[Queue; 2]; 3] =
    [[(0, false), (1, false)], [(0, false), (0, true)], [(1, true), (2, false)]];

/// The last feature level that evicts young keys like all others.
const WITHOUT_YOUTH: u32 = 7;
/// The percentage points of hits that sparing the young keys may cost.
const COST_OF_YOUTH: f64 = 1.5;

/// Runs a workload at the last level that ignores the age of victims, at the last one without young
/// keys, and at the current one. Each result is a percentage of hits.
fn compare(name: &str, tolerance: f64, workload: impl Fn(&mut Cache, [Queue; 2]) -> f64) {
    let results = LAYOUTS.map(|layout| {
        let levels = [DATABASES_LEVEL, WITHOUT_YOUTH, FEATURE_LEVEL];
        let hits =
            levels.map(|level| workload(&mut Cache::new(level, CAPACITY, Policy::AllKeys), layout));
        println!("{name}, {layout:?}: {hits:.2?} % at the levels {levels:?}");
        hits
    });
    for [first, second, now] in results {
        assert!(second >= first - tolerance && now >= second - COST_OF_YOUTH, "{results:?}");
    }
}

fn percent(hits: impl Iterator<Item = bool>) -> f64 {
    let (hits, all) = hits.fold((0, 0), |(hits, all), hit| (hits + u32::from(hit), all + 1));
    100.0 * f64::from(hits) / f64::from(all)
}

/// One of ten times as many keys as the cache holds, by Zipf's law.
fn zipf(random: &mut StdRng) -> u64 {
    (10.0 * CAPACITY as f64).powf(random.random()) as u64
}

#[test]
fn new_keys_of_a_small_queue_outlive_old_unread_keys() {
    compare("new keys", 0.0, |cache, [large, small]| {
        (0..CAPACITY).for_each(|number| cache.set(key(large, number)));
        let new = || (CAPACITY..CAPACITY + 100).map(|number| key(small, number));
        new().for_each(|key| cache.set(key));
        (0..100).for_each(|number| cache.set(key(large, 2 * CAPACITY + number)));
        let kept = percent(new().map(|key| cache.get(key)));
        assert!(cache.machine.feature_level() < FEATURE_LEVEL || kept == 100.0, "{kept} %");
        kept
    });
}

#[test]
fn new_keys_outlive_the_old_keys_of_a_divided_keyspace() {
    const KEYS: u64 = 20_000;
    for small in [(0, true), (1, false)] {
        let [mut machine, _] = shards(0);
        done(&mut machine, Operation::RaiseLevel(FEATURE_LEVEL));
        let mut cache = Cache::of(machine, KEYS, Policy::AllKeys);
        done(&mut cache.machine, Operation::Step(DIVIDE));
        (0..KEYS).for_each(|number| cache.set(key((0, false), number)));
        let new = || (KEYS..KEYS + KEYS / 10).map(|number| key(small, number));
        new().for_each(|key| cache.set(key));
        assert_eq!(new().filter(|key| cache.find(*key).is_none()).count(), 0, "{small:?}");
    }
}

/// A scan through the small queue must not displace the keys that the large one still uses.
#[test]
fn no_hits_are_lost_beside_a_scan() {
    compare("scan", 0.2, |cache, [large, small]| {
        let reads = (0..40_000).map(|step| {
            if step % 8 == 0 {
                cache.set(key(small, 1 << 32 | step));
            }
            cache.get_or_set(key(large, step % (CAPACITY * 3 / 4)))
        });
        percent(reads.skip(10_000))
    });
}

#[test]
fn no_hits_are_lost_under_zipfs_law() {
    for (name, part) in [("Zipf, halves", 2), ("Zipf, a twentieth", 20)] {
        compare(name, 0.2, |cache, queues| {
            let mut random = StdRng::seed_from_u64(1);
            let reads = (0..50_000).map(|_| {
                let number = zipf(&mut random);
                cache.get_or_set(key(queues[usize::from(number.is_multiple_of(part))], number))
            });
            percent(reads.skip(12_000))
        });
    }
}

/// A cache with skewed reads, and a `SET` with a TTL after each miss. Nobody reads the locks, and
/// each is held while a twentieth of the cache is written anew.
#[test]
fn held_locks_stay_in_a_busy_cache() {
    for (policy, of_locks) in [(Policy::Volatile, 0), (Policy::Volatile, 1), (Policy::AllKeys, 0)] {
        let [before, now] = [WITHOUT_YOUTH, FEATURE_LEVEL].map(|level| {
            let mut cache = Cache::new(level, CAPACITY, policy);
            let (mut random, mut hits, mut kept) =
                (StdRng::seed_from_u64(1), Vec::new(), Vec::new());
            for number in (1 << 32..).take(200) {
                let (lock, mut misses) = (key((of_locks, true), number), 0);
                cache.set(lock);
                while misses < CAPACITY / 20 {
                    let is_hit = cache.get_or_set(key((0, true), zipf(&mut random)));
                    misses += u64::from(!is_hit);
                    hits.push(is_hit);
                }
                kept.push(cache.find(lock).is_some());
                let delete = Operation::Delete {
                    key: lock.name(),
                    if_version: None,
                    return_previous: false,
                };
                let delete = Command { keyspace: lock.keyspace(), ..Command::new(delete) };
                apply_commands(&mut cache.machine, stamp(0), vec![delete]);
            }
            (percent(hits.into_iter().skip(12_000)), percent(kept.into_iter().skip(50)))
        });
        println!("{policy}, database {of_locks}: % of hits and locks {before:.2?}, now {now:.2?}");
        assert!(now.0 >= before.0 - COST_OF_YOUTH && now.1 == 100.0, "{before:?}, {now:?}");
    }
}

/// Each session is written once, and read once after 40 later sessions.
#[test]
fn no_sessions_are_lost_beside_a_busy_cache() {
    compare("sessions, busy", 0.2, |cache, [large, small]| {
        let mut random = StdRng::seed_from_u64(1);
        let reads = (1 << 32..).take(6000).map(|session| {
            (0..8).for_each(|_| _ = cache.get_or_set(key(large, zipf(&mut random))));
            cache.set(key(small, session));
            cache.get(key(small, session - 40))
        });
        percent(reads.skip(1200))
    });
}

#[test]
fn no_sessions_are_lost_beside_keys_that_were_used_long_ago() {
    compare("sessions, idle", 0.2, |cache, [large, small]| {
        let old = CAPACITY - 20;
        (0..2 * old).for_each(|number| cache.set(key(large, number % old)));
        let reads = (1 << 32..).take(2000).map(|session| {
            cache.set(key(small, session));
            cache.get(key(small, session - 40))
        });
        percent(reads.skip(40))
    });
}
