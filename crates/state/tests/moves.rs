//! A keyspace that moves to another shard arrives as it was, whatever changes on the way.

use bytes::Bytes;
use larder_base::error::Rejection;
use larder_state::{
    Command, CopyRun, Edit, End, FEATURE_LEVEL, Found, Machine, Operation, Outcome, Policy,
    Position, Query, Range, Score, ScoreRule, ShardStep, ValueType, Versioned, WatchedRange, codec,
};
use proptest::prelude::*;
use rand::{SeedableRng, rngs::StdRng};

use crate::{
    elements, expiring_fields,
    golden::{assert_golden, is_written_and_read},
    pages,
    support::{
        apply_commands, in_session, position, restore, sections, set, stamp, three_voters,
        timed_operation,
    },
};

const KEYSPACE: u32 = 1;

/// Two shards, and all commands that they have applied.
struct Shards {
    machines: [Machine; 2],
    now: i64,
    run: CopyRun,
    log: Vec<Command>,
}

impl Shards {
    /// Shard 0 has a keyspace, which should move to shard 1.
    fn new() -> Self {
        let machines = [(); 2].map(|()| {
            let mut machine = Machine::new();
            machine.apply_membership(position(0), three_voters());
            machine
        });
        let mut shards = Self { machines, now: 0, run: CopyRun::new(7, 0), log: Vec::new() };
        for shard in 0..2 {
            let addresses = [0, 1].map(|shard| (shard, vec![format!("shard-{shard}:7400")])).into();
            let cluster = [shard as u8 + 1; 16];
            shards.done(shard, Operation::RaiseLevel(3));
            shards.done(shard, Operation::SetShards { shard: shard as u32, cluster, addresses });
            shards.done(shard, Operation::Open);
            let (other, cluster) = (1 - shard as u32, [2 - shard as u8; 16]);
            shards.step(shard, ShardStep::Admit { shard: other, cluster, replaces: None });
        }
        shards.learn(0);
        let (name, policy) = ("moving".to_owned(), Policy::AllKeys);
        shards.done(0, Operation::CreateKeyspace { name, cap: 0, policy });
        shards.learn(1);
        shards.step(0, ShardStep::Want { keyspace: KEYSPACE, target: Some(1) });
        shards
    }

    fn apply(&mut self, shard: usize, command: Command) -> Outcome {
        self.log.push(command.clone());
        apply_commands(&mut self.machines[shard], stamp(self.now), vec![command]).remove(0).outcome
    }

    #[track_caller]
    fn done(&mut self, shard: usize, operation: Operation) {
        let outcome = self.apply(shard, Command::new(operation));
        assert!(!matches!(outcome, Outcome::Rejected(_)), "{outcome:?}");
    }

    #[track_caller]
    fn step(&mut self, shard: usize, step: ShardStep) {
        self.done(shard, Operation::Step(step));
    }

    fn learn(&mut self, shard: usize) {
        let told = self.machines[1 - shard].told().unwrap();
        self.step(shard, ShardStep::Learn(Box::new(told)));
    }

    fn write(&mut self, shard: usize, operation: Operation) -> Outcome {
        self.apply(shard, Command { keyspace: KEYSPACE, ..Command::new(operation) })
    }

    /// Brings the copy up to date, and returns how many bytes that took.
    fn copy(&mut self, chunk_bytes: usize) -> usize {
        self.copy_at_most(u64::MAX, chunk_bytes)
    }

    /// The same, but it pauses after so many bytes of keys that the target has never had.
    fn copy_at_most(&mut self, new_bytes: u64, chunk_bytes: usize) -> usize {
        let (now, mut chunks) = (self.machines[0].departing(KEYSPACE, None).unwrap(), Vec::new());
        let send = |chunk| {
            chunks.push(chunk);
            Ok::<_, ()>(())
        };
        self.run.catch_up_until(now, chunk_bytes, |bytes| bytes >= new_bytes, send).unwrap();
        let bytes = chunks.iter().map(|chunk| chunk.bytes()).sum();
        chunks.into_iter().for_each(|chunk| self.done(1, Operation::Copy(Box::new(chunk))));
        bytes
    }

    fn freeze(&mut self) {
        let target_revision = self.machines[1].revision();
        self.step(
            0,
            ShardStep::Freeze { keyspace: KEYSPACE, partition: None, target: 1, target_revision },
        );
    }

    fn decide(&mut self) {
        let placement = self.machines[0].shard_table().unwrap().placement(KEYSPACE).unwrap();
        let (number, _) = placement.frozen.unwrap();
        self.step(
            1,
            ShardStep::Decide {
                keyspace: KEYSPACE,
                partition: None,
                number,
                shard: 0,
                cluster: [1; 16],
            },
        );
        self.learn(0);
        self.machines.iter().for_each(Machine::check_invariants);
    }

    /// Ends the move, and checks that the target has all that the source had.
    fn finish(&mut self, chunk_bytes: usize) {
        // Both shards are at the same time, and nothing is left to expire.
        self.write(0, set("last", ""));
        let before = all_of(&self.machines[0]);
        self.freeze();
        self.copy(chunk_bytes);
        self.decide();
        assert!(before == all_of(&self.machines[1]), "{before:?}\n{:?}", all_of(&self.machines[1]));
    }
}

/// A key with its place in the order of eviction, its value and its elements.
type Key = (Vec<u8>, u64, Versioned, Vec<(Vec<u8>, Score)>);

fn all_of(machine: &Machine) -> Vec<Key> {
    let found = machine.read(&Query::Scan { keyspace: KEYSPACE }).found;
    let Found::View(view) = found else { panic!("{found:?}") };
    let key = |entry| {
        let elements = view.elements(&entry);
        let elements = elements.iter().flat_map(|all| all.iter());
        let elements = elements.map(|(name, score)| (name.to_vec(), score)).collect();
        (entry.key().to_vec(), entry.order(), entry.versioned(), elements)
    };
    view.range(Range::default()).map(key).collect()
}

#[test]
fn the_last_copy_of_a_keyspace_is_freed_in_small_steps() {
    let mut shards = Shards::new();
    (0..5000).for_each(|key| drop(shards.write(0, set(&format!("{key}"), "value"))));
    shards.finish(100_000);
    let steps = |garbage: larder_state::Garbage| {
        let mut steps = 0;
        garbage.free(&mut || steps += 1);
        steps
    };
    steps(shards.machines[0].take_garbage());
    assert!(steps(shards.run.into_garbage()) > 100);
}

fn operation() -> impl Strategy<Value = Operation> {
    let of_hash = |edit| Operation::EditHash { key: "hash".into(), edit };
    prop_oneof![
        timed_operation(),
        elements::operation(),
        expiring_fields::any_edit().prop_map(of_hash)
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(20))]
    #[test]
    fn large_strings_arrive_as_they_were(writes in prop::collection::vec(pages::write(), 1..12)) {
        let mut shards = Shards::new();
        (0..2).for_each(|shard| shards.done(shard, Operation::RaiseLevel(FEATURE_LEVEL)));
        for writes in writes.chunks(4) {
            shards.copy(50_000);
            writes.iter().for_each(|write| drop(shards.write(0, write.clone())));
        }
        shards.finish(50_000);
    }
}

proptest! {
    #[test]
    fn a_keyspace_arrives_as_it_was(
        rounds in prop::collection::vec(prop::collection::vec((0..5_i64, operation()), 0..40), 1..7),
        chunk_bytes in 1..2000_usize,
        new_bytes in 0..1500_u64,
        levels in [3..=FEATURE_LEVEL, 3..=FEATURE_LEVEL],
    ) {
        let mut shards = Shards::new();
        (0..2).for_each(|shard| shards.done(shard, Operation::RaiseLevel(levels[shard])));
        for (at, round) in rounds.into_iter().enumerate() {
            if at > 0 {
                shards.copy_at_most(new_bytes, chunk_bytes);
            }
            // A node of the target may begin with a snapshot at any time.
            shards.machines[1] = restore(&sections(&shards.machines[1])).unwrap();
            for (passed, operation) in round {
                shards.now += passed;
                shards.write(0, operation);
            }
        }
        shards.finish(chunk_bytes);
    }
}

#[test]
fn of_large_collections_only_the_changes_travel_again() {
    let (mut shards, mut random) = (Shards::new(), StdRng::seed_from_u64(1));
    let mut change = |shards: &mut Shards, count: usize| {
        let mut names = || -> Vec<Bytes> {
            (0..count).map(|_| random.random_range(0..50_000).to_string().into()).collect()
        };
        let scored = |name: Bytes| (name, Score::new(count as f64).unwrap());
        let members = names().into_iter().map(scored).collect();
        for (key, value_type, edit) in [
            ("set", ValueType::Set, Edit::Remove(names())),
            ("set", ValueType::Set, Edit::Add(names())),
            ("sorted", ValueType::SortedSet, Edit::Remove(names())),
            ("sorted", ValueType::SortedSet, Edit::Score { members, rule: ScoreRule::default() }),
            ("queue", ValueType::List, Edit::Trim(count as i64, -1)),
            (
                "queue",
                ValueType::List,
                Edit::Push { end: End::Last, elements: names(), creates: true },
            ),
        ] {
            shards.write(0, Operation::Edit { key: key.into(), value_type, edit });
        }
    };
    change(&mut shards, 30_000);
    let all = shards.copy(64 * 1024);
    for _ in 0..10 {
        change(&mut shards, 10);
        let bytes = shards.copy(64 * 1024);
        assert!(bytes < all / 100, "{bytes} of {all}");
    }
    change(&mut shards, 1000);
    shards.finish(64 * 1024);
}

#[test]
fn without_the_last_chunk_the_keyspace_stays() {
    let mut shards = Shards::new();
    shards.write(0, set("key", "value"));
    shards.copy(1000);
    let before = all_of(&shards.machines[0]);
    shards.freeze();
    assert_eq!(shards.write(0, set("key", "lost")), Outcome::Rejected(Rejection::Frozen));
    shards.decide();
    assert_eq!(all_of(&shards.machines[0]), before);
    let elsewhere = Outcome::Rejected(Rejection::Elsewhere { shard: 0 });
    assert_eq!(shards.write(1, set("key", "lost")), elsewhere);
}

#[test]
fn version_1_of_a_move_is_written_and_read() {
    let mut shards = Shards::new();
    let count = Command {
        keyspace: KEYSPACE,
        session: in_session(9, 1, 1),
        ..Command::new(Operation::Increment {
            key: "n".into(),
            delta: 1,
            initial: 0,
            ttl_ms: Some(5),
        })
    };
    let push = |element: &'static str| {
        let edit = Edit::Push { end: End::Last, elements: vec![element.into()], creates: true };
        Operation::Edit { key: "list".into(), value_type: ValueType::List, edit }
    };
    let add = Edit::Add(vec!["member".into()]);
    shards.done(0, Operation::OpenSession { session: 9, idle_ms: 1000 });
    let counted = shards.apply(0, count.clone());
    shards.write(0, Operation::Lock { name: "lock".into(), ttl_ms: 1000, queue: false });
    shards.write(0, Operation::Edit { key: "set".into(), value_type: ValueType::Set, edit: add });
    shards.write(0, push("first"));
    shards.copy(1000);
    shards.write(0, push("second"));
    shards.write(
        0,
        Operation::Delete { key: "set".into(), if_version: None, return_previous: false },
    );
    shards.freeze();
    shards.copy(1000);
    is_written_and_read(&shards.machines[0], include_str!("golden/snapshot-source-v1.txt"));
    is_written_and_read(&shards.machines[1], include_str!("golden/snapshot-target-v1.txt"));
    shards.decide();
    assert_eq!(shards.apply(1, count), counted, "the outcome has moved, too");
    for step in [
        ShardStep::AdoptSession { session: 10, idle_ms: 1000 },
        ShardStep::KeepSessions(vec![(9, 500)]),
        ShardStep::ForgetSessions(vec![9, 10]),
        ShardStep::Create { name: "far".into(), cap: 5, policy: Policy::Volatile, shard: 1 },
        ShardStep::DropCopy { keyspace: KEYSPACE, partition: None, run: 7 },
        ShardStep::Withdraw,
    ] {
        shards.apply(1, Command::new(Operation::Step(step)));
    }
    let is_of_shards = |command: &&Command| {
        matches!(
            command.operation,
            Operation::SetShards { .. } | Operation::Step(_) | Operation::Copy(_)
        )
    };
    let commands = shards.log.iter().filter(is_of_shards).map(codec::encode_command);
    let rejections = [
        Rejection::Elsewhere { shard: 3 },
        Rejection::Frozen,
        Rejection::AwaitingShards,
        Rejection::OutOfStep,
    ];
    let rejections = rejections.map(|rejection| {
        let (clock, outcome) = (larder_base::time::UnixMillis(0), Outcome::Rejected(rejection));
        codec::encode_applied(&larder_state::Applied { revision: 1, clock, outcome })
    });
    let named = commands
        .chain(rejections)
        .enumerate()
        .map(|(at, bytes)| (format!("record-{at:02}"), bytes));
    assert_golden(named.collect(), include_str!("golden/move-v1.txt"));
}

#[test]
fn the_source_keeps_the_last_changes_for_a_while() {
    let mut shards = Shards::new();
    let ranges = [WatchedRange { keyspace: KEYSPACE, ..WatchedRange::default() }];
    let follow = |machine: &Machine, mut after: Position| {
        let mut keys = Vec::new();
        while let Some(answer) = machine.last_changes(&ranges, after) {
            let Found::Changes { changes, position, .. } = answer.found else { panic!() };
            keys.extend(changes.iter().map(|one| String::from_utf8_lossy(one.key()).into_owned()));
            after = position;
        }
        (keys, after)
    };
    let begin = Position::after(shards.machines[0].revision());
    let keys: Vec<_> = (0..1000).map(|n| n.to_string()).collect();
    keys.iter().for_each(|key| drop(shards.write(0, set(key, "value"))));
    assert_eq!(follow(&shards.machines[0], begin), (Vec::new(), begin), "it has not left");
    shards.freeze();
    shards.copy(usize::MAX);
    let frozen = follow(&shards.machines[0], begin);
    shards.decide();
    assert_eq!(frozen.0, keys);
    assert_eq!(follow(&shards.machines[0], begin), frozen);
    let at_target = |after| {
        shards.machines[1].read(&Query::Changes { ranges: ranges.clone().into(), after }).found
    };
    assert!(matches!(at_target(Some(begin)), Found::Compacted { .. }));
    assert!(matches!(at_target(Some(frozen.1)), Found::Changes { .. }));
    shards.now += 60_000;
    shards.apply(0, Command::new(set("later", "")));
    assert_eq!(follow(&shards.machines[0], begin).0, [""; 0]);
}

#[test]
fn the_source_keeps_the_events_of_changes_that_are_larger_than_its_history() {
    let mut shards = Shards::new();
    shards.done(0, Operation::SetBudget(16 << 20));
    let begin = Position::after(shards.machines[0].revision());
    (0..10).for_each(|_| drop(shards.write(0, set("key", &"x".repeat(300_000)))));
    shards.freeze();
    shards.copy(usize::MAX);
    shards.decide();
    for (events_only, expected) in [(true, 10), (false, 0)] {
        let ranges = [WatchedRange { keyspace: KEYSPACE, events_only, ..Default::default() }];
        let (mut after, mut count) = (begin, 0);
        while let Some(answer) = shards.machines[0].last_changes(&ranges, after) {
            let Found::Changes { changes, position, .. } = answer.found else { panic!() };
            (after, count) = (position, count + changes.len());
        }
        assert_eq!(count, expected);
    }
}

#[test]
fn a_survivor_foresees_whether_it_has_a_keyspace_that_came() {
    let mut shards = Shards::new();
    let mut survivors = vec![shards.machines[1].clone()];
    shards.write(0, set("first", ""));
    shards.copy(usize::MAX);
    survivors.push(shards.machines[1].clone());
    shards.write(0, set("second", ""));
    shards.freeze();
    shards.copy(usize::MAX);
    survivors.push(shards.machines[1].clone());
    let source = shards.machines[0].clone();
    shards.decide();
    survivors.push(shards.machines[1].clone());
    let outlook = |survivor: &Machine, other: usize| {
        let outlook = survivor.outlook(&[shards.machines[other].told().unwrap()]);
        (outlook.keys, outlook.empty.concat())
    };
    let (empty, whole) = ((0, "moving".to_owned()), (2, String::new()));
    let found: Vec<_> = survivors.iter().map(|survivor| outlook(survivor, 0)).collect();
    assert_eq!(found, [empty.clone(), empty, whole.clone(), whole]);
    assert_eq!(outlook(&source, 1), (0, String::new()), "it has left");
}
