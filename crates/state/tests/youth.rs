//! Young keys are evicted last, and under `volatile` not at all. A refused write evicts nothing.

use std::collections::BTreeMap;

use larder_base::error::Rejection;
use larder_state::{
    Command, ENTRY_OVERHEAD_BYTES, FEATURE_LEVEL, Found, Machine, Operation, Outcome, Policy,
    Query, database_id,
};
use proptest::prelude::*;

use crate::{
    eviction::timed,
    spread::{DIVIDE, done, shards},
    support::{apply, apply_commands, machine_at, multi, restore, sections, set, stamp},
};

const CAP: u64 = 100_000;

fn id(database: u32) -> u32 {
    database_id(&database.to_string()).unwrap_or(0)
}

fn limited(mut machine: Machine, cap: u64, policy: Policy) -> Machine {
    done(&mut machine, Operation::SetLimits { cap, evict: false });
    done(&mut machine, Operation::SetKeyspace { cap: None, policy: Some(policy), evict: false });
    machine
}

fn write(key: &str, length: usize, has_ttl: bool) -> Operation {
    let value = "v".repeat(length);
    if has_ttl { timed(key.into(), &value.into(), 1000) } else { set(key, &value) }
}

/// Returns whether the write found memory.
fn run(machine: &mut Machine, database: u32, operation: Operation) -> bool {
    let command = Command { keyspace: id(database), ..Command::new(operation) };
    match apply_commands(machine, stamp(0), vec![command]).remove(0).outcome {
        Outcome::Rejected(Rejection::NoRoom { .. }) => false,
        Outcome::Rejected(other) => panic!("{other}"),
        _ => true,
    }
}

fn has(machine: &Machine, database: u32, key: &str) -> bool {
    let query = Query::Get { keyspace: id(database), keys: vec![key.to_owned().into()] };
    let Found::Values { values, .. } = machine.read(&query).found else { panic!("no values") };
    values[0].is_some()
}

fn evictions(machine: &Machine) -> u64 {
    machine.keyspaces().iter().map(|one| one.evictions).sum()
}

/// The number of a key, the length of its value, and whether it has a TTL.
type Written = (u16, usize, bool);

/// Each write has a database, may be a transaction, and has keys.
fn writes(databases: u32) -> impl Strategy<Value = Vec<(u32, bool, Vec<Written>)>> {
    let length = prop_oneof![20 => 0..100_usize, 10 => 0..2000_usize, 1 => 0..40_000_usize];
    let key = (0..300_u16, length, prop::bool::weighted(0.7));
    prop::collection::vec((0..databases, any::<bool>(), prop::collection::vec(key, 1..4)), 100..400)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// A node that has restarted does not remember where the young keys begin, and evicts alike.
    #[test]
    fn no_write_evicts_a_young_key_and_a_refused_one_evicts_nothing(
        (databases, writes) in (1..4_u32).prop_flat_map(|count| (Just(count), writes(count))),
        policy in prop::sample::select(vec![Policy::Volatile, Policy::AllKeys]),
        is_divided in prop::bool::weighted(0.25),
    ) {
        let [mut machine, _] = shards(0);
        done(&mut machine, Operation::RaiseLevel(FEATURE_LEVEL));
        let mut steady = limited(machine, CAP, policy);
        if is_divided {
            done(&mut steady, Operation::Step(DIVIDE));
        }
        let mut restarted = steady.clone();
        // By database and key: its place in the order of creation, and its evictable bytes.
        let (mut keys, mut created) = (BTreeMap::<_, (u64, u64)>::new(), 0..);
        for (step, (database, is_txn, mut written)) in writes.into_iter().enumerate() {
            written.truncate(if is_txn { 3 } else { 1 });
            // The keys of a transaction in a spread keyspace need one hash tag.
            let name = |number: u16| format!("{{{}}}{number}", written[0].0 % 50);
            let mut all = written.iter().map(|one| write(&name(one.0), one.1, one.2));
            let operation = if is_txn { multi(all) } else { all.next().unwrap() };
            let before = evictions(&steady);
            let fits = run(&mut steady, database, operation.clone());
            prop_assert_eq!(run(&mut restarted, database, operation), fits);
            prop_assert_eq!(steady.state_hash(), restarted.state_hash());
            prop_assert!(steady.bytes() <= CAP && (fits || evictions(&steady) == before));
            if step % 16 == 0 {
                steady.check_invariants();
                restarted = restore(&sections(&restarted)).unwrap();
            }
            let earlier = keys.clone();
            for (number, length, ttl) in written.iter().filter(|_| fits) {
                let bytes = (name(*number).len() + length) as u64 + ENTRY_OVERHEAD_BYTES;
                let is_evictable = *ttl || policy == Policy::AllKeys;
                let key = (database, name(*number));
                let age = keys.get(&key).map_or_else(|| created.next().unwrap(), |known| known.0);
                keys.insert(key, (age, if is_evictable { bytes } else { 0 }));
            }
            let is_huge = written.iter().map(|one| one.1).sum::<usize>() > 80_000;
            for ((at, key), (age, bytes)) in &keys {
                if has(&steady, *at, key) {
                    continue;
                }
                assert!(*bytes > 0, "{key} has no TTL");
                // A write evicts before or after it has changed its keys.
                let [before, after] = [&earlier, &keys].map(|keys| -> u64 {
                    let newer = keys.iter().filter(|(key, one)| key.0 == *at && one.0 >= *age);
                    newer.map(|(_, one)| one.1).sum()
                });
                // Each database has at least an equal share of the young bytes.
                let is_old = before.max(after) > CAP / 10 / u64::from(databases);
                let is_estimated = is_divided && *at == 0;
                assert!(is_old || is_estimated || is_huge && policy == Policy::AllKeys, "{key}");
            }
            keys.retain(|(at, key), _| has(&steady, *at, key));
        }
        prop_assert!(sections(&steady) == sections(&restarted));
    }
}

/// Jobs have no TTL. They fill the memory until a write is refused, beside locks and a cache.
#[test]
fn a_database_full_of_jobs_keeps_its_locks() {
    for [of_jobs, of_locks, of_cache] in [[0, 0, 0], [1, 1, 0], [0, 1, 2], [2, 0, 0]] {
        let mut machine = limited(machine_at(FEATURE_LEVEL), CAP, Policy::Volatile);
        (0..500).for_each(|n| {
            assert!(run(&mut machine, of_cache, write(&format!("page-{n}"), 500, true)))
        });
        let locks = || (0..20).map(|n| format!("lock-{n}"));
        locks().for_each(|key| assert!(run(&mut machine, of_locks, write(&key, 20, true))));
        let add_job = |n: &u32| run(&mut machine, of_jobs, write(&format!("job-{n}"), 100, false));
        let jobs = (0..1000).take_while(add_job).count();
        let (bytes, _) = machine.unevictable_bytes(0).unwrap();
        assert!((89_000..=91_000).contains(&bytes), "{jobs} jobs take {bytes} bytes");
        let before = evictions(&machine);
        for database in [of_jobs, of_locks, of_cache, 9] {
            assert!(!run(&mut machine, database, write("late", 2000, true)));
            assert!(!run(&mut machine, database, multi([write("late", 2000, false)])));
        }
        assert_eq!(evictions(&machine), before);
        assert!(locks().all(|key| has(&machine, of_locks, &key)));

        // A lowered limit spares nothing.
        done(&mut machine, Operation::SetLimits { cap: CAP / 2, evict: true });
        apply(&mut machine, 0, Vec::new());
        assert_eq!(machine.keys(), jobs as u64);
    }
}

#[test]
fn expired_keys_give_way_however_young_they_are() {
    let mut machine = limited(machine_at(FEATURE_LEVEL), 100 * CAP, Policy::Volatile);
    apply(&mut machine, 0, (0..9000).map(|n| write(&n.to_string(), 0, true)).collect());
    (0..9)
        .for_each(|n| assert!(run(&mut machine, 0, write(&format!("job-{n}"), 1_000_000, false))));
    let outcome = apply(&mut machine, 1000, vec![write("new", 900_000, false)]).remove(0).outcome;
    assert!(matches!(outcome, Outcome::Set { .. }), "{outcome:?}");
}

#[test]
fn volatile_ttl_evicts_the_nearest_deadline_even_of_the_newest_key() {
    let mut machine = limited(machine_at(FEATURE_LEVEL), CAP, Policy::VolatileTtl);
    assert!(run(&mut machine, 0, write("job", 95_000, false)));
    assert!(run(&mut machine, 0, write("late", 2000, true)));
    assert!(run(&mut machine, 0, timed("soon".into(), &vec![0; 2000].into(), 10)));
    assert!(run(&mut machine, 0, write("new", 2000, true)));
    assert_eq!(["late", "soon"].map(|key| has(&machine, 0, key)), [true, false]);
}

/// Each partition has only a share of the young bytes.
#[test]
fn the_locks_of_a_spread_keyspace_outlive_pages_that_are_in_use() {
    const KEYS: u64 = 20_000;
    let [mut machine, _] = shards(0);
    done(&mut machine, Operation::RaiseLevel(FEATURE_LEVEL));
    let mut machine = limited(machine, KEYS * 110, Policy::Volatile);
    done(&mut machine, Operation::Step(DIVIDE));
    let page = |n: u64| write(&format!("page-{n:09}"), 0, true);
    // All pages are in use, so that the hands find only new keys without a mark.
    (0..4 * KEYS).for_each(|n| assert!(run(&mut machine, 0, page(n % KEYS))));
    let locks = || (0..200).map(|n| format!("lock-{n}"));
    locks().for_each(|key| assert!(run(&mut machine, 0, write(&key, 0, true))));
    (KEYS..KEYS + KEYS / 50).for_each(|n| assert!(run(&mut machine, 0, page(n))));
    let lost = locks().filter(|key| !has(&machine, 0, key)).count();
    assert!(lost <= 2, "{lost} locks were evicted");
}

/// A database with ten locks, and then jobs until it is full.
fn full_of_jobs(database: u32) -> Machine {
    let mut machine = limited(machine_at(FEATURE_LEVEL), CAP, Policy::Volatile);
    for lock in 0..10 {
        assert!(run(&mut machine, database, write(&format!("lock {lock}"), 100, true)));
    }
    (0..).find(|job| !run(&mut machine, database, write(&format!("job {job}"), 10, false)));
    machine
}

/// Applies ticks until nothing is due, on a node that restarts before each.
fn settle(machine: &mut Machine) {
    for _ in 0..100 {
        *machine = restore(&sections(machine)).unwrap();
        if !machine.is_due(machine.clock()) {
            return;
        }
        apply_commands(machine, stamp(0), Vec::new());
    }
    panic!("the leader would propose ticks for ever");
}

#[test]
fn only_a_lowered_limit_evicts_young_keys_under_volatile() {
    for database in [0, 3] {
        let mut machine = full_of_jobs(database);
        // The nodes reserve memory for scripts in this way.
        let (name, policy) = ("scripts".into(), Policy::AllKeys);
        let cap = larder_state::PLACEHOLDER_CAP;
        apply(&mut machine, 0, vec![Operation::CreateKeyspace { name, cap, policy }]);
        let keyspace = machine.resolve("scripts").unwrap();
        let grow = Operation::SetKeyspace { cap: Some(CAP / 16), policy: None, evict: true };
        apply_commands(&mut machine, stamp(0), vec![Command { keyspace, ..Command::new(grow) }]);
        done(&mut machine, Operation::SetSurcharge { keyspace: 0, bytes: CAP / 50 });
        settle(&mut machine);
        assert_eq!(evictions(&machine), 0);
        done(&mut machine, Operation::SetLimits { cap: CAP - 1, evict: true });
        settle(&mut machine);
        assert_eq!(evictions(&machine), 10);
    }
}

#[test]
fn a_lock_that_a_pipeline_releases_and_takes_again_is_young() {
    // Within a transaction the key is only rewritten, and keeps its age for SCAN.
    for is_pipeline in [true, false] {
        let mut machine = limited(machine_at(FEATURE_LEVEL), CAP, Policy::Volatile);
        let fill = |machine: &mut Machine, keys: std::ops::Range<u32>, has_ttl| {
            keys.for_each(|key| {
                assert!(run(machine, 0, write(&format!("{key:04}"), 400, has_ttl)))
            });
        };
        let lock = write("lock", 1, true);
        assert!(run(&mut machine, 0, lock.clone()));
        fill(&mut machine, 0..179, false);
        fill(&mut machine, 179..199, true);
        let key = "lock".into();
        let release = Operation::Delete { key, if_version: None, return_previous: false };
        let both = vec![release, lock];
        assert!(run(
            &mut machine,
            0,
            if is_pipeline { Operation::Batch(both) } else { multi(both) }
        ));
        fill(&mut machine, 199..215, true);
        assert_eq!(has(&machine, 0, "lock"), is_pipeline);
    }
}
