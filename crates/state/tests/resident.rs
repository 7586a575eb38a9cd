//! What the other shards keep of "default" and the numbered databases, and revisions of drops.

use larder_state::{
    Command, FEATURE_LEVEL, Machine, Operation, Policy, ShardStep, TOMBSTONE_LEVEL, codec,
    database_id,
};

use crate::{
    golden::assert_golden,
    spread::{assert_survives_a_snapshot, done, learn, shards},
    support::{apply_commands, position, set, stamp, three_voters},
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

/// A new cluster of shard 0 at a feature level, with the id of this byte.
fn formed(level: u32, cluster: u8) -> Machine {
    let mut machine = Machine::new();
    machine.apply_membership(position(0), three_voters());
    let addresses = [0, 1].map(|shard| (shard, vec![format!("shard-{shard}:7400")])).into();
    done(&mut machine, Operation::RaiseLevel(level));
    done(&mut machine, Operation::SetShards { shard: 0, cluster: [cluster; 16], addresses });
    done(&mut machine, Operation::Open);
    machine
}

fn policy_of(machine: &Machine) -> Policy {
    machine.keyspaces().iter().find(|one| one.id == 0).unwrap().policy
}

#[test]
fn only_a_cluster_that_is_formed_at_level_8_begins_with_volatile() {
    assert_eq!(policy_of(&formed(8, 1)), Policy::Volatile);
    let mut upgraded = formed(7, 1);
    done(&mut upgraded, Operation::RaiseLevel(8));
    done(&mut upgraded, Operation::Open);
    assert_eq!(policy_of(&upgraded), Policy::AllKeys);
}

#[test]
fn a_new_cluster_of_shard_0_takes_over_the_stored_policy() {
    for policy in [Policy::AllKeys, Policy::VolatileTtl, Policy::NoEviction] {
        let [mut first, mut second] = protected(FEATURE_LEVEL);
        done(&mut first, Operation::SetKeyspace { cap: None, policy: Some(policy), evict: false });
        learn(&mut second, &first);
        let mut new = formed(FEATURE_LEVEL, 9);
        let admit = ShardStep::Admit { shard: 0, cluster: [9; 16], replaces: Some([1; 16]) };
        done(&mut second, Operation::Step(admit));
        learn(&mut new, &second);
        assert_eq!(policy_of(&new), policy);
    }
}
