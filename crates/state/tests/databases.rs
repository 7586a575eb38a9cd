//! Numbered databases: creation by a write, the shared cap, and adoption.

use bytes::Bytes;
use larder_base::error::Rejection;
use larder_state::{
    Cause, Command, Condition, CopyRun, DATABASES_LEVEL, Found, HashedReadSet, KeyspaceInfo,
    LeaseKind, METERED_LEVEL, Machine, Operation, Outcome, PLACEHOLDER_CAP, Policy, Position,
    Query, Relocation, ShardStep, Ttl, Txn, TxnOperation, ValueType, WatchedRange, database_id,
    hash_of_key, partition,
};
use proptest::prelude::*;

use crate::{
    codec::policy,
    spread::{DIVIDE, assert_survives_a_snapshot, done, learn, shards},
    support::{
        apply_commands, in_session, open_machine, restore, sections, set, stamp, timed_operation,
    },
};

/// The counted bytes of a key of [`put`].
const KEY_BYTES: u64 = 200;
const NO_KEYSPACE: Outcome = Outcome::Rejected(Rejection::NoKeyspace);

fn id(database: u32) -> u32 {
    database_id(&database.to_string()).unwrap_or(0)
}

/// A state with memory for so many keys.
fn machine(keys: u64, policy: Policy) -> Machine {
    let mut machine = open_machine();
    done(&mut machine, Operation::RaiseLevel(DATABASES_LEVEL));
    done(&mut machine, Operation::SetLimits { cap: keys * KEY_BYTES, evict: false });
    done(&mut machine, Operation::SetKeyspace { cap: None, policy: Some(policy), evict: false });
    machine
}

fn run(machine: &mut Machine, keyspace: u32, operation: Operation) -> Outcome {
    let command = Command { keyspace, ..Command::new(operation) };
    apply_commands(machine, stamp(0), vec![command]).remove(0).outcome
}

fn key(number: u64) -> Bytes {
    format!("{number:08}").into()
}

fn put(number: u64, ttl: Ttl) -> Operation {
    Operation::Set {
        key: key(number),
        value: vec![b'v'; 96].into(),
        condition: Condition::None,
        ttl,
        value_type: ValueType::String,
        return_previous: false,
    }
}

#[track_caller]
fn fill(machine: &mut Machine, keyspace: u32, numbers: std::ops::Range<u64>, ttl: Ttl) {
    for number in numbers {
        let outcome = run(machine, keyspace, put(number, ttl));
        assert!(!matches!(outcome, Outcome::Rejected(_)), "key {number}: {outcome:?}");
    }
}

/// How many of these keys exist, and the hints of reading them.
fn read(machine: &Machine, keyspace: u32, numbers: std::ops::Range<u64>) -> (usize, Vec<u64>) {
    match machine.read(&Query::Get { keyspace, keys: numbers.map(key).collect() }).found {
        Found::Values { values, access_hints, .. } => {
            (values.iter().flatten().count(), access_hints)
        }
        other => panic!("{other:?}"),
    }
}

fn info(machine: &Machine, name: &str) -> KeyspaceInfo {
    machine.keyspaces().into_iter().find(|one| one.name == name).unwrap()
}

fn names(machine: &Machine) -> Vec<String> {
    machine.keyspaces().into_iter().map(|one| one.name).collect()
}

fn create(name: &str, cap: u64) -> Operation {
    Operation::CreateKeyspace { name: name.into(), cap, policy: Policy::NoEviction }
}

fn causes(machine: &Machine, keyspace: u32, revision: u64) -> Vec<Cause> {
    let ranges = [WatchedRange { keyspace, ..Default::default() }].into();
    match machine.read(&Query::Changes { ranges, after: Some(Position::after(revision)) }).found {
        Found::Changes { changes, .. } => changes.iter().map(|change| change.cause()).collect(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn only_a_write_with_an_effect_creates_a_database() {
    let mut machine = machine(100, Policy::Volatile);
    assert_eq!((machine.resolve("3"), machine.resolve("16")), (Some(id(3)), None));
    assert_eq!(read(&machine, id(3), 0..1).0, 0);
    let get = Txn { then: vec![TxnOperation::Get(key(0))], ..Txn::default() };
    let delete = Operation::Delete { key: key(0), if_version: None, return_previous: false };
    for without_effect in [Operation::Txn(get), delete, set("large", &"v".repeat(30_000))] {
        assert_ne!(run(&mut machine, id(3), without_effect), NO_KEYSPACE);
    }
    assert_eq!(names(&machine), ["default"]);

    fill(&mut machine, id(3), 0..10, Ttl::Never);
    fill(&mut machine, 0, 0..20, Ttl::Never);
    assert_eq!(causes(&machine, id(3), 0), [Cause::Set; 10]);
    let found = info(&machine, "3");
    assert_eq!((found.keys, found.cap, found.policy), (10, 0, Policy::Volatile));
    assert_eq!(found.effective_cap, 80 * KEY_BYTES);
    assert_eq!(machine.available_bytes(), Some(70 * KEY_BYTES));
    assert!(machine.fits_budget(30 * KEY_BYTES) && !machine.fits_budget(29 * KEY_BYTES));
    assert_survives_a_snapshot(&machine);
}

#[test]
fn below_the_level_a_database_must_be_created() {
    let mut machine = open_machine();
    done(&mut machine, Operation::RaiseLevel(DATABASES_LEVEL - 1));
    assert_eq!(machine.resolve("1"), None);
    assert_eq!(run(&mut machine, id(1), put(0, Ttl::Never)), NO_KEYSPACE);
    assert!(matches!(machine.read(&Query::Scan { keyspace: id(1) }).found, Found::NoKeyspace));
    done(&mut machine, create("1", 0));
    done(&mut machine, create("2", 0));
    assert_eq!(run(&mut machine, 2, Operation::DropKeyspace), Outcome::Done);
    assert_eq!(machine.revision(), 0);

    done(&mut machine, Operation::RaiseLevel(DATABASES_LEVEL));
    assert_eq!(["1", "2"].map(|name| machine.resolve(name)), [Some(1), Some(id(2))]);
}

#[test]
fn a_write_evicts_the_keys_of_other_databases_but_of_no_created_keyspace() {
    let mut machine = machine(1100, Policy::AllKeys);
    done(&mut machine, create("7", 100 * KEY_BYTES));
    fill(&mut machine, 1, 0..100, Ttl::Never);
    fill(&mut machine, 0, 0..1000, Ttl::Never);
    fill(&mut machine, id(2), 0..8000, Ttl::Never);
    assert_eq!((machine.keys(), info(&machine, "7").keys), (1100, 100));
    assert!(info(&machine, "default").keys < 10, "{:?}", machine.keyspaces());
}

#[test]
fn a_hot_small_database_survives_churn_in_a_large_one() {
    let mut machine = machine(2000, Policy::AllKeys);
    fill(&mut machine, id(1), 0..20, Ttl::Never);
    fill(&mut machine, id(2), 0..20, Ttl::Never);
    assert_eq!(read(&machine, id(1), 0..20), (20, Vec::new()));
    for round in 0..200 {
        fill(&mut machine, 0, round * 100..(round + 1) * 100, Ttl::Never);
        let mut stamp = stamp(0);
        stamp.access_hints = read(&machine, id(1), 0..20).1;
        apply_commands(&mut machine, stamp, Vec::new());
    }
    assert_eq!([1, 2].map(|database| read(&machine, id(database), 0..20).0), [20, 0]);
}

#[test]
fn without_eviction_the_group_refuses_writes_when_it_is_full() {
    let mut machine = machine(100, Policy::NoEviction);
    fill(&mut machine, 0, 0..60, Ttl::After(1000));
    fill(&mut machine, id(1), 0..40, Ttl::Never);
    for keyspace in [0, id(1), id(2)] {
        let outcome = run(&mut machine, keyspace, put(99, Ttl::Never));
        assert!(matches!(outcome, Outcome::Rejected(Rejection::NoRoom { .. })), "{outcome:?}");
    }
    assert_eq!((machine.keys(), names(&machine).len()), (100, 2));
}

#[test]
fn a_move_within_a_full_group_needs_no_memory_from_the_metered_level_on() {
    let mut machine = machine(100, Policy::NoEviction);
    fill(&mut machine, 0, 0..100, Ttl::Never);
    let relocate = |how| Operation::Relocate { from: key(0), keyspace: id(1), to: key(0), how };
    let is_full = |outcome| matches!(outcome, Outcome::Rejected(Rejection::NoRoom { .. }));
    assert!(is_full(run(&mut machine, 0, relocate(Relocation::Move))));
    done(&mut machine, Operation::RaiseLevel(METERED_LEVEL));
    assert!(is_full(run(&mut machine, 0, relocate(Relocation::Copy))));
    run(&mut machine, 0, relocate(Relocation::Move));
    assert_eq!(["default", "1"].map(|name| info(&machine, name).keys), [99, 1]);
    assert_survives_a_snapshot(&machine);
}

#[test]
fn the_volatile_policies_evict_only_keys_with_a_ttl() {
    for policy in [Policy::Volatile, Policy::VolatileTtl] {
        let mut machine = machine(100, policy);
        fill(&mut machine, 0, 0..30, Ttl::Never);
        fill(&mut machine, id(1), 0..70, Ttl::After(1000));
        fill(&mut machine, id(2), 0..70, Ttl::Never);
        assert_eq!(["default", "1", "2"].map(|name| info(&machine, name).keys), [30, 0, 70]);
        let outcome = run(&mut machine, id(1), put(0, Ttl::After(1000)));
        assert!(matches!(outcome, Outcome::Rejected(Rejection::NoRoom { .. })), "{outcome:?}");
    }
}

#[test]
fn volatile_ttl_evicts_the_earliest_deadlines_of_the_group() {
    let mut machine = machine(90, Policy::VolatileTtl);
    for number in 0..90 {
        fill(&mut machine, id(number as u32 % 3), number..number + 1, Ttl::After(1000 + number));
    }
    // The transaction's own keys expire first, and stay.
    let then = (0..30).map(|number| TxnOperation::Write(put(number, Ttl::After(10)))).collect();
    run(&mut machine, id(5), Operation::Txn(Txn { then, ..Txn::default() }));
    let left = |numbers: std::ops::Range<u64>| {
        [0, 1, 2, 5].map(|database| read(&machine, id(database), numbers.clone()).0)
    };
    assert_eq!((left(0..30), left(30..90)), ([0, 0, 0, 30], [20, 20, 20, 0]));
}

#[test]
fn a_transaction_that_fills_the_group_keeps_all_its_keys() {
    let mut machine = machine(1000, Policy::AllKeys);
    fill(&mut machine, 0, 0..1000, Ttl::Never);
    let then = (0..1000).map(|number| TxnOperation::Write(put(number, Ttl::Never))).collect();
    run(&mut machine, id(1), Operation::Txn(Txn { then, ..Txn::default() }));
    assert_eq!(["default", "1"].map(|name| info(&machine, name).keys), [0, 1000]);
}

#[test]
fn the_group_reaches_a_lowered_cap_in_slices() {
    for policy in [Policy::AllKeys, Policy::VolatileTtl] {
        let mut machine = machine(6000, policy);
        (0..3).for_each(|database| fill(&mut machine, id(database), 0..2000, Ttl::After(1000)));
        let lower = |evict| Operation::SetLimits { cap: 3000 * KEY_BYTES, evict };
        let refused = run(&mut machine, 0, lower(false));
        assert!(matches!(refused, Outcome::Rejected(Rejection::CapBelowUsage { .. })));
        done(&mut machine, lower(true));
        assert_eq!(machine.bytes_over_caps(), 3000 * KEY_BYTES);
        let mut ticks = 0;
        while machine.is_due(machine.clock()) {
            apply_commands(&mut machine, stamp(0), Vec::new());
            ticks += 1;
        }
        assert_eq!((machine.keys(), ticks), (3000, 3), "{policy:?}");
    }
}

#[test]
fn a_keyspace_adopts_the_keys_locks_and_changes_of_a_database() {
    let mut machine = machine(1000, Policy::AllKeys);
    fill(&mut machine, id(4), 0..50, Ttl::Never);
    run(&mut machine, id(4), Operation::Lock { name: key(0), ttl_ms: 1000, queue: false });
    let refused = run(&mut machine, 0, create("4", 49 * KEY_BYTES));
    assert!(matches!(refused, Outcome::Rejected(Rejection::CapBelowUsage { .. })), "{refused:?}");
    assert_eq!(read(&machine, id(4), 0..50).0, 50);

    let created = run(&mut machine, 0, create("4", 60 * KEY_BYTES));
    assert_eq!((created, machine.resolve("4")), (Outcome::KeyspaceCreated { id: 1 }, Some(1)));
    assert_eq!((read(&machine, 1, 0..50).0, causes(&machine, 1, 0).len()), (50, 50));
    let lock = machine.read(&Query::Claim { keyspace: 1, kind: LeaseKind::Lock, name: key(0) });
    assert!(matches!(lock.found, Found::Claim { claim: Some(_), .. }), "{lock:?}");
    let found = info(&machine, "4");
    assert_eq!((found.effective_cap, found.policy), (60 * KEY_BYTES, Policy::NoEviction));
    assert!(matches!(machine.read(&Query::Scan { keyspace: id(4) }).found, Found::NoKeyspace));
    assert_survives_a_snapshot(&machine);

    // The database returns empty, and its watches learn that.
    let before = machine.revision();
    run(&mut machine, 1, Operation::DropKeyspace);
    assert_eq!((machine.resolve("4"), read(&machine, id(4), 0..50).0), (Some(id(4)), 0));
    assert_eq!(causes(&machine, id(4), before), [Cause::Cleared]);
    assert_survives_a_snapshot(&machine);
}

#[test]
fn a_placeholder_evicts_no_key_that_it_adopts() {
    let mut machine = machine(100, Policy::AllKeys);
    fill(&mut machine, 0, 0..60, Ttl::Never);
    fill(&mut machine, id(1), 0..40, Ttl::Never);
    done(&mut machine, create("1", PLACEHOLDER_CAP));
    assert_eq!((info(&machine, "1").cap, machine.bytes_over_caps()), (40 * KEY_BYTES, 0));
}

#[test]
fn writes_in_flight_are_safe_through_an_adoption() {
    let mut machine = machine(100, Policy::AllKeys);
    done(&mut machine, Operation::OpenSession { session: 9, idle_ms: 60_000 });
    fill(&mut machine, id(1), 0..1, Ttl::Never);
    let since = machine.revision();
    done(&mut machine, create("1", 10 * KEY_BYTES));

    let outcomes = [id(1), 1].map(|keyspace| {
        let session = in_session(9, 1, 1);
        let command = Command { keyspace, session, ..Command::new(put(0, Ttl::Never)) };
        apply_commands(&mut machine, stamp(0), vec![command]).remove(0).outcome
    });
    assert!(outcomes[0] == NO_KEYSPACE && outcomes[1] != NO_KEYSPACE, "{outcomes:?}");

    // This transaction has read the key in the database, before that write.
    let keys = vec![hash_of_key(id(1), &key(0))];
    let hashed_reads = Some(HashedReadSet { since, from: machine.clock(), until: None, keys });
    let txn = Txn { hashed_reads, ..Txn::default() };
    let outcome = run(&mut machine, 1, Operation::Txn(txn));
    assert!(matches!(outcome, Outcome::Txn { succeeded: false, .. }), "{outcome:?}");
}

#[test]
fn a_dropped_database_is_unused_again() {
    let mut machine = machine(100, Policy::AllKeys);
    assert_eq!(run(&mut machine, id(1), Operation::DropKeyspace), NO_KEYSPACE);
    fill(&mut machine, id(1), 0..5, Ttl::Never);
    assert_eq!(run(&mut machine, id(1), Operation::DropKeyspace), Outcome::Done);
    assert_eq!((names(&machine).len(), causes(&machine, id(1), 0)), (1, vec![Cause::Cleared]));
    assert_survives_a_snapshot(&machine);
}

fn upgraded_shards() -> [Machine; 2] {
    let mut all = shards(0);
    all.iter_mut().for_each(|shard| done(shard, Operation::RaiseLevel(DATABASES_LEVEL)));
    all
}

#[test]
fn databases_are_on_shard_0_and_only_an_empty_one_gives_way_to_another_shard() {
    let [mut first, mut second] = upgraded_shards();
    let refused = run(&mut second, id(1), put(0, Ttl::Never));
    assert_eq!(refused, Outcome::Rejected(Rejection::Elsewhere { shard: 0 }));
    fill(&mut first, id(1), 0..1, Ttl::Never);
    assert_survives_a_snapshot(&first);
    let (name, policy) = ("1".to_owned(), Policy::AllKeys);
    let create = Operation::Step(ShardStep::Create { name, cap: 0, policy, shard: 1 });
    assert_eq!(run(&mut first, 0, create.clone()), Outcome::Rejected(Rejection::KeyspaceExists));
    let delete = Operation::Delete { key: key(0), if_version: None, return_previous: false };
    run(&mut first, id(1), delete);
    done(&mut first, create);
    assert_eq!(run(&mut first, id(1), put(0, Ttl::Never)), NO_KEYSPACE);
    learn(&mut second, &first);
    assert_eq!((second.resolve("1"), names(&first).len()), (Some(1), 1));
    assert_survives_a_snapshot(&first);
}

#[test]
fn a_survivor_that_lacks_an_adoption_keeps_the_keys() {
    let [mut first, mut second] = upgraded_shards();
    fill(&mut first, id(1), 0..5, Ttl::Never);
    let mut survivor = first.clone();
    done(&mut first, create("1", 0));
    learn(&mut second, &first);
    let outlook = survivor.outlook(&[second.told().unwrap()]);
    assert_eq!((outlook.keys, outlook.empty.len()), (5, 0));
    learn(&mut survivor, &second);
    assert_eq!((survivor.resolve("1"), read(&survivor, 1, 0..5).0), (Some(1), 5));
    assert_survives_a_snapshot(&survivor);
}

/// Moves the keyspace 1, or one of its partitions, from shard 0 to shard 1.
fn move_away(source: &mut Machine, target: &mut Machine, partition: Option<u8>) {
    let keyspace = 1;
    learn(target, source);
    let freeze = ShardStep::Freeze { keyspace, partition, target: 1, target_revision: 0 };
    done(source, Operation::Step(freeze));
    let departing = source.departing(keyspace, partition).unwrap();
    let number = departing.freeze().unwrap();
    let send = |batch| {
        done(target, Operation::Copy(Box::new(batch)));
        Ok::<_, ()>(())
    };
    CopyRun::new(7, 0).catch_up(departing, 64, send).unwrap();
    let decide = ShardStep::Decide { keyspace, partition, number, shard: 0, cluster: [1; 16] };
    done(target, Operation::Step(decide));
}

#[test]
fn a_survivor_that_lacks_an_adoption_and_a_move_reports_its_stale_keys() {
    let [mut first, mut second] = upgraded_shards();
    fill(&mut first, id(1), 0..5, Ttl::Never);
    let mut survivor = first.clone();
    done(&mut first, create("1", 0));
    done(&mut first, Operation::Step(ShardStep::Want { keyspace: 1, target: Some(1) }));
    move_away(&mut first, &mut second, None);
    let outlook = survivor.outlook(&[second.told().unwrap()]);
    learn(&mut survivor, &second);
    assert_eq!((outlook.keys, survivor.keys(), second.keys()), (0, 0, 5));
    assert_eq!(outlook.stale_keys, [("1".to_owned(), 5)].into());
    assert_survives_a_snapshot(&survivor);
}

#[test]
fn a_survivor_that_lacks_an_adoption_and_a_spread_keeps_the_keys_of_its_partitions() {
    let [mut first, mut second] = upgraded_shards();
    let (moved, stays): (Vec<_>, Vec<_>) = (0..500).partition(|at| partition(&key(*at)) >= 128);
    fill(&mut first, id(1), 0..500, Ttl::Never);
    let lock = |at: u64| Operation::Lock { name: key(at), ttl_ms: 1000, queue: false };
    run(&mut first, id(1), lock(moved[0]));
    run(&mut first, id(1), lock(stays[0]));
    let mut survivor = first.clone();
    done(&mut first, create("1", 0));
    done(&mut first, Operation::Step(ShardStep::Divide { keyspace: 1, splits_multi: false }));
    apply_commands(&mut first, stamp(0), Vec::new());
    done(&mut first, Operation::Step(ShardStep::SetActive(2)));
    move_away(&mut first, &mut second, Some(partition(&key(moved[0]))));
    learn(&mut first, &second);

    let outlook = survivor.outlook(&[second.told().unwrap()]);
    learn(&mut survivor, &second);
    assert_eq!((survivor.keys() + second.keys(), survivor.keys()), (500, first.keys()));
    assert_eq!((outlook.keys, outlook.empty.len()), (survivor.keys(), 0));
    assert_eq!(outlook.stale_keys["1"], second.keys());
    assert_eq!(survivor.limits().claims_bytes, first.limits().claims_bytes);
    assert_eq!(read(&survivor, 1, stays[0]..stays[0] + 1).0, 1);
    assert_eq!(run(&mut survivor, 1, lock(stays[0])), Outcome::Rejected(Rejection::Held));
    assert_survives_a_snapshot(&survivor);
}

fn command() -> impl Strategy<Value = Command> {
    let ttl = || prop_oneof![Just(Ttl::Never), (1..2000_u64).prop_map(Ttl::After)];
    let write = || (0..100_u64, ttl()).prop_map(|(number, ttl)| put(number, ttl));
    let txn = prop::collection::vec(write().prop_map(TxnOperation::Write), 1..12)
        .prop_map(|then| Operation::Txn(Txn { then, ..Txn::default() }));
    let batch = prop::collection::vec(write(), 1..6).prop_map(Operation::Batch);
    let on_keys = prop_oneof![8 => write(), 3 => txn, 2 => batch, 2 => timed_operation()];
    let keyspace = || prop::sample::select(vec![0, id(1), id(2), id(15), 1]);
    let on_keys = (keyspace(), prop_oneof![60 => on_keys, 1 => Just(Operation::DropKeyspace)])
        .prop_filter("\"default\" stays", |found| *found != (0, Operation::DropKeyspace))
        .prop_map(|(keyspace, operation)| Command { keyspace, ..Command::new(operation) });
    let setting = prop_oneof![
        policy().prop_map(|it| Operation::SetKeyspace { cap: None, policy: Some(it), evict: true }),
        (20..60_u64).prop_map(|keys| Operation::SetBudget(keys * KEY_BYTES)),
        (0..2000_u64).prop_map(|bytes| Operation::SetSurcharge { keyspace: 0, bytes }),
        prop::sample::select(vec![1, 3000]).prop_map(|cap| create("2", cap)),
    ];
    prop_oneof![20 => on_keys, 1 => setting.prop_map(Command::new)]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// Also beside a spread "default".
    #[test]
    fn the_shared_cap_holds_and_a_restored_state_behaves_the_same(
        log in prop::collection::vec((command(), 0..40_i64, prop::bool::weighted(0.1)), 1..150),
        spreads in any::<bool>(),
        is_metered in any::<bool>(),
    ) {
        let [mut steady, _] = upgraded_shards();
        done(&mut steady, Operation::SetBudget(40 * KEY_BYTES));
        if is_metered {
            done(&mut steady, Operation::RaiseLevel(METERED_LEVEL));
        }
        if spreads {
            done(&mut steady, Operation::Step(DIVIDE));
        }
        let (mut restarted, mut now) = (steady.clone(), 0);
        for (command, step, restores) in log {
            now += step;
            let mut stamp = stamp(now);
            stamp.access_hints = [0, id(1)].map(|id| read(&steady, id, 0..10).1).concat();
            let is_group = matches!(command.operation, Operation::Txn(_) | Operation::Batch(_));
            let lowers = !(is_group || command.operation.is_plain());
            let over = steady.bytes_over_caps();
            let applied = apply_commands(&mut steady, stamp.clone(), vec![command.clone()]);
            prop_assert_eq!(apply_commands(&mut restarted, stamp, vec![command]), applied);
            prop_assert_eq!(steady.state_hash(), restarted.state_hash());
            prop_assert!(lowers || steady.bytes_over_caps() <= over, "{:?}", steady.keyspaces());
            steady.check_invariants();
            if restores {
                restarted = restore(&sections(&restarted)).unwrap();
            }
        }
        prop_assert!(sections(&steady) == sections(&restarted));
    }
}
