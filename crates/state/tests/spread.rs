//! A divided keyspace answers like an undivided one, and its partitions move as they are.

use std::collections::BTreeSet;

use larder_base::error::Rejection;
use larder_state::{
    Command, CopyRun, Found, Machine, Operation, Outcome, PartitionSet, Query, Range, SPREAD_LEVEL,
    ScanCursor, ShardStep, Versioned, View, partition,
};
use proptest::prelude::*;

use crate::support::{
    apply_commands, position, restore, sections, set, stamp, three_voters, timed_operation,
};

pub(crate) const DIVIDE: ShardStep = ShardStep::Divide { keyspace: 0, splits_multi: false };

pub(crate) fn apply(machine: &mut Machine, now: i64, operation: Operation) -> Outcome {
    apply_commands(machine, stamp(now), vec![Command::new(operation)]).remove(0).outcome
}

#[track_caller]
pub(crate) fn done(machine: &mut Machine, operation: Operation) {
    let outcome = apply(machine, 0, operation);
    assert!(!matches!(outcome, Outcome::Rejected(_)), "{outcome:?}");
}

pub(crate) fn learn(machine: &mut Machine, from: &Machine) {
    done(machine, Operation::Step(ShardStep::Learn(Box::new(from.told().unwrap()))));
}

/// Two shards. "default" has so many keys.
pub(crate) fn shards(keys: usize) -> [Machine; 2] {
    let [mut first, mut second] = [0, 1].map(|shard: u32| {
        let mut machine = Machine::new();
        machine.apply_membership(position(0), three_voters());
        let addresses = [0, 1].map(|shard| (shard, vec![format!("shard-{shard}:7400")])).into();
        let cluster = [shard as u8 + 1; 16];
        done(&mut machine, Operation::RaiseLevel(SPREAD_LEVEL));
        done(&mut machine, Operation::SetShards { shard, cluster, addresses });
        done(&mut machine, Operation::Open);
        let (shard, cluster) = (1 - shard, [2 - shard as u8; 16]);
        done(&mut machine, Operation::Step(ShardStep::Admit { shard, cluster, replaces: None }));
        machine
    });
    learn(&mut first, &second);
    learn(&mut second, &first);
    (0..keys).for_each(|n| done(&mut first, set(&format!("old-{n}"), "value")));
    [first, second]
}

pub(crate) fn view(machine: &Machine, partitions: Option<PartitionSet>) -> View {
    match machine.read(&Query::Partitions { keyspace: 0, partitions }).found {
        Found::View(view) => *view,
        other => panic!("{other:?}"),
    }
}

fn entries(view: &View) -> Vec<(Vec<u8>, Versioned)> {
    view.range(Range::default()).map(|one| (one.key().to_vec(), one.versioned())).collect()
}

pub(crate) fn assert_survives_a_snapshot(machine: &Machine) {
    machine.check_invariants();
    let restored = restore(&sections(machine)).unwrap();
    restored.check_invariants();
    assert!(sections(&restored) == sections(machine));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    #[test]
    fn a_divided_keyspace_answers_like_an_undivided_one(
        operations in prop::collection::vec(timed_operation(), 1..40),
        divided_at in 0..20_usize,
    ) {
        let [mut whole, _] = shards(2500);
        let mut divided = whole.clone();
        for (at, operation) in operations.into_iter().enumerate() {
            let now = 10 * at as i64;
            if at == divided_at {
                apply(&mut divided, now, Operation::Step(DIVIDE));
                apply_commands(&mut whole, stamp(now), Vec::new());
            }
            let expected = apply(&mut whole, now, operation.clone());
            prop_assert_eq!(apply(&mut divided, now, operation), expected);
            prop_assert!(entries(&view(&divided, None)) == entries(&view(&whole, None)));
            if (divided_at..divided_at + 4).contains(&at) {
                assert_survives_a_snapshot(&divided);
            }
        }
    }
}

#[test]
fn a_scan_finds_every_key_while_the_keyspace_is_divided() {
    let [mut machine, _] = shards(5000);
    done(&mut machine, Operation::Step(DIVIDE));
    let (mut cursor, mut found) = (ScanCursor::default(), BTreeSet::new());
    loop {
        let now = view(&machine, None);
        let page: Vec<_> = now.after(cursor).take(700).collect();
        found.extend(page.iter().map(|(entry, _)| entry.key().to_vec()));
        match page.get(699) {
            Some((_, after)) if after.0 != 0 => cursor = *after,
            _ => break,
        }
        apply_commands(&mut machine, stamp(0), Vec::new());
    }
    assert_eq!(found.len(), 5000);
    assert!(machine.partition_map(0).is_some());
    let all = view(&machine, None);
    let backwards = all.range(Range::default()).rev().map(|entry| entry.key().to_vec());
    assert!(backwards.eq(found.into_iter().rev()));
}

#[test]
fn many_small_entries_divide_no_faster_than_the_clock() {
    let [mut machine, _] = shards(5000);
    done(&mut machine, Operation::Step(DIVIDE));
    for (now, left) in [(0, 4968), (10, 4488), (1000, 3464)] {
        apply(&mut machine, now, set("new", "value"));
        assert_eq!(machine.undivided_keys(0), Some(left));
    }
}

#[test]
fn a_partition_moves_as_it_is_and_only_its_owner_serves_it() {
    let [mut source, mut target] = shards(1000);
    done(&mut source, Operation::Step(DIVIDE));
    apply_commands(&mut source, stamp(0), Vec::new());
    done(&mut source, Operation::Step(ShardStep::SetActive(2)));
    learn(&mut target, &source);
    let mut keys = (0..).map(|n| format!("old-{n}"));
    let key = keys.find(|key| partition(key.as_bytes()) >= 128).unwrap();
    let stays = keys.find(|key| partition(key.as_bytes()) < 128).unwrap();
    let number = partition(key.as_bytes());
    let (keyspace, partition) = (0, Some(number));
    let before = entries(&view(&source, Some(PartitionSet::of(number))));

    let freeze = ShardStep::Freeze { keyspace, partition, target: 1, target_revision: 0 };
    done(&mut source, Operation::Step(freeze));
    assert_eq!(apply(&mut source, 0, set(&key, "")), Outcome::Rejected(Rejection::Frozen));
    done(&mut source, set(&stays, "new"));
    let now = source.departing(keyspace, partition).unwrap();
    let frozen = now.freeze().unwrap();
    let send = |chunk| {
        done(&mut target, Operation::Copy(Box::new(chunk)));
        Ok::<_, ()>(())
    };
    CopyRun::new(7, 0).catch_up(now, 64, send).unwrap();
    assert_survives_a_snapshot(&target);
    let decide =
        ShardStep::Decide { keyspace, partition, number: frozen, shard: 0, cluster: [1; 16] };
    done(&mut target, Operation::Step(decide));
    learn(&mut source, &target);

    assert_eq!(entries(&view(&target, None)), before);
    assert_eq!(source.keys() + target.keys(), 1000);
    let elsewhere = |shard| Outcome::Rejected(Rejection::Elsewhere { shard });
    assert_eq!(apply(&mut source, 0, set(&key, "")), elsewhere(1));
    assert_eq!(apply(&mut target, 0, set(&stays, "")), elsewhere(0));
    let both = Operation::Batch(vec![set(&stays, ""), set(&key, "")]);
    let apart = Outcome::Rejected(Rejection::Apart { partition: number });
    assert_eq!(apply(&mut source, 0, both), apart);
    [&source, &target].into_iter().for_each(assert_survives_a_snapshot);
}
