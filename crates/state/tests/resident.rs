//! What the other shards keep of "default" and the numbered databases, and revisions of drops.

use larder_state::{
    Command, FEATURE_LEVEL, Machine, Operation, Policy, TOMBSTONE_LEVEL, codec, database_id,
};

use crate::{
    golden::assert_golden,
    spread::{assert_survives_a_snapshot, done, learn, shards},
    support::{apply_commands, set, stamp},
};

fn run(machine: &mut Machine, keyspace: u32, operation: Operation) {
    apply_commands(machine, stamp(0), vec![Command { keyspace, ..Command::new(operation) }]);
}

/// On shard 0, "default" evicts nothing, and database 9 is used.
fn protected(level: u32) -> [Machine; 2] {
    let [mut first, mut second] = shards(0);
    [&mut first, &mut second].into_iter().for_each(|one| done(one, Operation::RaiseLevel(level)));
    let policy = Some(Policy::NoEviction);
    done(&mut first, Operation::SetKeyspace { cap: None, policy, evict: false });
    run(&mut first, database_id("9").unwrap(), set("key", "value"));
    [first, second]
}

#[test]
fn another_shard_keeps_the_policy_in_its_snapshot() {
    let [first, mut second] = protected(FEATURE_LEVEL);
    let told = first.told().unwrap();
    assert!(second.told().unwrap().lacks_news_of(&told));
    learn(&mut second, &first);
    let kept = second.told().unwrap();
    assert!(!kept.lacks_news_of(&told) && !told.lacks_news_of(&kept));
    assert_eq!(kept.default_policy(), Policy::NoEviction);
    assert_survives_a_snapshot(&second);
    let bytes = codec::encode_table(&told);
    assert_eq!(codec::decode_table(bytes.clone()), Ok(told));
    assert_golden(vec![("table".into(), bytes)], include_str!("golden/table-v5.txt"));
}

#[test]
fn earlier_feature_levels_keep_their_tables_and_revisions() {
    let ([mut old, _], [mut new, _]) = (protected(TOMBSTONE_LEVEL), protected(FEATURE_LEVEL));
    assert_eq!(Some(new.told().unwrap().at_level(TOMBSTONE_LEVEL)), old.told());
    for machine in [&mut old, &mut new] {
        let policy = Policy::AllKeys;
        done(machine, Operation::CreateKeyspace { name: "gone".into(), cap: 0, policy });
        run(machine, 1, Operation::DropKeyspace);
    }
    assert_eq!((old.revision(), new.revision()), (1, 2));
}
