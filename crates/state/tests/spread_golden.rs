//! Golden bytes of what a spread keyspace adds: steps, refusals, the table's version 2, snapshots.

use bytes::Bytes;
use larder_base::{
    error::{Bounded, Rejection},
    time::UnixMillis,
};
use larder_state::{
    Applied, Command, CopyRun, Edit, Machine, Operation, Outcome, PartitionSet, Policy, ShardStep,
    ValueType, codec, partition,
};
use xxhash_rust::xxh3::xxh3_64;

use crate::{
    eviction::timed,
    golden::{assert_golden, parse},
    spread::{DIVIDE, done, shards},
    support::{apply, apply_commands, restore, sections, set, stamp},
};

const RECORDS: &str = include_str!("golden/spread-v1.txt");
const SOURCE: &str = include_str!("golden/snapshot-spread-source-v1.txt");
const TARGET: &str = include_str!("golden/snapshot-spread-target-v1.txt");

/// Its partition belongs to shard 1.
const MOVING: &str = "{foo}";

/// Two shards, and the copy that the first has sent. "default" is spread, and one of its partitions
/// is frozen and copied. A second keyspace is being divided, and has keys in both kinds of trees.
fn amid_a_move() -> ([Machine; 2], Vec<Command>) {
    let [mut source, mut target] = shards(2);
    let create = Operation::CreateKeyspace { name: "web".into(), cap: 0, policy: Policy::AllKeys };
    let members = Edit::Add(vec!["member".into()]);
    let members = Operation::Edit { key: MOVING.into(), value_type: ValueType::Set, edit: members };
    let expiring = timed(format!("{MOVING}:timed"), &Bytes::from("value"), 1000);
    let steps = [DIVIDE, ShardStep::SetActive(2)].map(Operation::Step);
    [create, members].into_iter().chain(steps).for_each(|one| done(&mut source, one));
    done(&mut source, expiring);
    done(&mut target, Operation::Step(ShardStep::Learn(Box::new(source.told().unwrap()))));
    let partition = Some(partition(MOVING.as_bytes()));
    let freeze = ShardStep::Freeze { keyspace: 0, partition, target: 1, target_revision: 0 };
    done(&mut source, Operation::Step(freeze));
    let mut copies = Vec::new();
    let send = |chunk| {
        copies.push(Command::new(Operation::Copy(Box::new(chunk))));
        Ok::<_, ()>(())
    };
    CopyRun::new(7, 0).catch_up(source.departing(0, partition).unwrap(), 1000, send).unwrap();
    copies.iter().for_each(|copy| done(&mut target, copy.operation.clone()));

    // An entry transfers 1,024 keys. The same hash tag keeps the snapshot short.
    let keys = (0..1025).map(|number| set(&format!("{{a}}{number}"), ""));
    let keys = keys.map(|operation| Command { keyspace: 1, ..Command::new(operation) });
    apply_commands(&mut source, stamp(0), keys.collect());
    let divide = ShardStep::Divide { keyspace: 1, splits_multi: true };
    done(&mut source, Operation::Step(divide));
    apply(&mut source, 0, Vec::new());
    assert_eq!(source.undivided_keys(1), Some(1));
    ([source, target], copies)
}

fn commands() -> Vec<(&'static str, Command)> {
    let (keyspace, partition) = (3, Some(200));
    let steps = [
        ("divide", ShardStep::Divide { keyspace, splits_multi: true }),
        ("set-spread", ShardStep::SetSpread { keyspace, splits_multi: true, gathers_at: None }),
        ("gather", ShardStep::SetSpread { keyspace, splits_multi: false, gathers_at: Some(2) }),
        ("set-active", ShardStep::SetActive(4)),
        ("freeze", ShardStep::Freeze { keyspace, partition, target: 1, target_revision: 300 }),
        (
            "decide",
            ShardStep::Decide { keyspace, partition, number: 5, shard: 2, cluster: [9; 16] },
        ),
        ("drop-copy", ShardStep::DropCopy { keyspace, partition, run: 7 }),
    ];
    let delete = Operation::DeleteSliceOf {
        partitions: [0, 9, 200, 255].into_iter().collect::<PartitionSet>(),
        prefix: "user:".into(),
        after: "user:7".into(),
        up_to: 300,
    };
    let steps = steps.into_iter().map(|(name, step)| (name, Command::new(Operation::Step(step))));
    let copy = amid_a_move().1.into_iter().map(|copy| ("copy", copy));
    steps.chain([("delete-slice-of", Command::new(delete))]).chain(copy).collect()
}

fn refusals() -> [(&'static str, Applied); 3] {
    let all = [
        ("apart", Rejection::Apart { partition: 200 }),
        ("cross-slot", Rejection::CrossSlot("two keys".into())),
        ("too-many-spread", Rejection::TooMany { what: Bounded::Spread, limit: 4 }),
    ];
    let clock = UnixMillis(0);
    all.map(|(name, one)| (name, Applied { revision: 1, clock, outcome: Outcome::Rejected(one) }))
}

#[test]
fn the_records_of_a_spread_keyspace_are_written_and_read() {
    let ([source, target], _) = amid_a_move();
    let tables = [("table-source", source), ("table-target", target)]
        .map(|(name, machine)| (name, machine.shard_table().unwrap().clone()));
    let written = (commands().into_iter().map(|(name, one)| (name, codec::encode_command(&one))))
        .chain(refusals().map(|(name, one)| (name, codec::encode_applied(&one))))
        .chain(tables.iter().map(|(name, one)| (*name, codec::encode_table(one))));
    assert_golden(written.map(|(name, bytes)| (name.to_owned(), bytes)).collect(), RECORDS);

    let golden = parse(RECORDS);
    for (name, command) in commands() {
        assert_eq!(codec::decode_command(golden[name].clone()), Ok(command), "{name}");
    }
    for (name, applied) in refusals() {
        assert_eq!(codec::decode_applied(golden[name].clone()), Ok(applied), "{name}");
    }
    for (name, table) in tables {
        assert_eq!(golden[name][0], 2, "the version of {name}");
        assert_eq!(codec::decode_table(golden[name].clone()), Ok(table), "{name}");
    }
}

/// The golden file has only the hash of a long section.
fn is_written_and_read(machine: &Machine, golden: &str) {
    let written = sections(machine);
    let short = |section: &Bytes| match section.len() {
        ..4096 => section.clone(),
        _ => Bytes::copy_from_slice(&xxh3_64(section).to_le_bytes()),
    };
    let named =
        written.iter().enumerate().map(|(at, one)| (format!("section-{at:02}"), short(one)));
    assert_golden(named.collect(), golden);
    let restored = restore(&written).unwrap();
    restored.check_invariants();
    assert!(sections(&restored) == written);
    assert_eq!(restored.partition_map(0), machine.partition_map(0));
    assert_eq!(restored.undivided_keys(1), machine.undivided_keys(1));
}

#[test]
fn a_snapshot_with_a_dividing_and_a_spread_keyspace_is_written_and_read() {
    is_written_and_read(&amid_a_move().0[0], SOURCE);
}

#[test]
fn a_snapshot_with_the_copy_of_a_partition_is_written_and_read() {
    is_written_and_read(&amid_a_move().0[1], TARGET);
}
