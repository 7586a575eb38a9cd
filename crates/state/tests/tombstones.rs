//! What a table of shards keeps from coming back.

use larder_base::time::UnixMillis;
use larder_state::{
    Command, Machine, Operation, Outcome, Policy, SPREAD_LEVEL, ShardStep, TOMBSTONE_LEVEL, codec,
};

use crate::{
    golden::assert_golden,
    spread::{apply, assert_survives_a_snapshot, done, learn, shards},
    support::{apply_commands, stamp},
};

fn upgraded() -> [Machine; 2] {
    let mut both = shards(0);
    both.iter_mut().for_each(|machine| done(machine, Operation::RaiseLevel(TOMBSTONE_LEVEL)));
    both
}

/// Whether a cluster is admitted as shard 2.
fn admits(machine: &mut Machine, cluster: u8) -> bool {
    let replaces = machine.shard_table().unwrap().cluster_of(2);
    let step = ShardStep::Admit { shard: 2, cluster: [cluster; 16], replaces };
    apply(machine, 0, Operation::Step(step)) == Outcome::Done
}

#[test]
fn a_replaced_cluster_stays_out_on_other_shards_and_after_a_recovery() {
    let [mut first, mut second] = upgraded();
    assert_eq!([7, 8, 9, 7, 8].map(|id| admits(&mut first, id)), [true, true, true, false, false]);
    assert_survives_a_snapshot(&first);
    assert!(second.told().unwrap().lacks_news_of(&first.told().unwrap()));
    learn(&mut second, &first);
    assert_eq!([7, 8, 9].map(|id| admits(&mut second, id)), [false, false, true]);
    let recovered = second.recovered("0", 99, [9; 16]).told().unwrap();
    assert_eq!([2, 7, 8, 9].map(|id| recovered.is_replaced([id; 16])), [true, true, true, false]);
}

#[test]
fn earlier_feature_levels_have_no_tombstones() {
    let ([mut old, _], [mut new, _]) = (shards(0), upgraded());
    assert!([7, 8].into_iter().all(|id| admits(&mut old, id) && admits(&mut new, id)));
    let bytes = codec::encode_table(&new.told().unwrap().at_level(SPREAD_LEVEL));
    assert!(bytes[0] == 1 && bytes == codec::encode_table(&old.told().unwrap()));
    assert!(admits(&mut old, 7));
}

fn creates(machine: &mut Machine) -> bool {
    let create = Operation::CreateKeyspace { name: "wide".into(), cap: 0, policy: Policy::AllKeys };
    matches!(apply(machine, 0, create), Outcome::KeyspaceCreated { .. })
}

/// Only shard 0 knows that a spread keyspace is dropped.
fn amid_a_drop([mut first, mut second]: [Machine; 2]) -> [Machine; 2] {
    assert!(creates(&mut first));
    done(&mut first, Operation::Step(ShardStep::Divide { keyspace: 1, splits_multi: false }));
    apply_commands(&mut first, stamp(0), Vec::new());
    learn(&mut second, &first);
    let drop = Command { keyspace: 1, ..Command::new(Operation::DropKeyspace) };
    apply_commands(&mut first, stamp(0), vec![drop]);
    [first, second]
}

#[test]
fn a_name_is_free_once_all_owners_have_the_drop() {
    let [mut first, mut second] = amid_a_drop(upgraded());
    learn(&mut first, &second);
    assert!(!creates(&mut first));
    assert_survives_a_snapshot(&first);
    learn(&mut second, &first);
    assert_eq!(second.told().unwrap().pending_drop("wide"), None);
    assert!(first.told().unwrap().lacks_news_of(&second.told().unwrap()));
    learn(&mut first, &second);
    assert!(creates(&mut first));
    assert!(creates(&mut amid_a_drop(shards(0))[0]), "earlier feature levels do not wait");
}

#[test]
fn a_table_with_tombstones_is_written_and_read() {
    let [mut first, _] = amid_a_drop(upgraded());
    assert!(admits(&mut first, 7) && admits(&mut first, 8));
    let bytes = codec::encode_table(&first.told().unwrap());
    assert_eq!(codec::decode_table(bytes.clone()).ok(), first.told());
    assert_golden(vec![("table".into(), bytes)], include_str!("golden/table-v3.txt"));
}

#[test]
fn a_contact_and_its_table_are_written_and_read() {
    let [mut first, _] = upgraded();
    let step = Operation::Step(ShardStep::Served { shard: 1, cluster: [7; 16], at: UnixMillis(9) });
    let command = codec::encode_command(&Command::new(step.clone()));
    done(&mut first, step);
    assert_survives_a_snapshot(&first);
    let table = codec::encode_table(&first.told().unwrap());
    assert_eq!(codec::decode_table(table.clone()).ok(), first.told());
    let written = vec![("served".into(), command), ("table".into(), table)];
    assert_golden(written, include_str!("golden/table-v4.txt"));
}
