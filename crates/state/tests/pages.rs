//! A string in pages has the bytes that a plain vector would have, wherever it is kept or sent.

use std::collections::BTreeMap;

use bytes::Bytes;
use larder_state::{
    Compare, Condition, Defragmentation, Machine, Operation, Outcome, PAGE_BYTES, Range, Relation,
    StringPart, Test, TouchCondition, Ttl, TtlChange, Txn, TxnOperation, ValueType,
    backup::{BackupSection, BackupValue, Decoder, Head, KeyspaceHead, Writer, key_parts},
};
use proptest::{prelude::*, sample::select};

use crate::support::{apply_one, copy, machine_at, multi, restore, sections, set, set_if};

type Model = BTreeMap<Bytes, Vec<u8>>;

/// With the long key, a string stays inside its record for some pages.
fn key() -> impl Strategy<Value = Bytes> {
    select(vec!["a".into(), "b".into(), vec![b'k'; 2000].into()])
}

/// Mostly near the end of a page, or of a branch of 16 pages.
fn offset() -> impl Strategy<Value = usize> {
    let near = |(pages, off): (usize, usize)| (pages * PAGE_BYTES + off).saturating_sub(2);
    let near = (select(vec![0, 1, 2, 3, 16, 17, 32]), 0..5_usize).prop_map(near);
    prop_oneof![3 => near, 1 => 0..300_000_usize]
}

fn bytes(length: impl Strategy<Value = usize>) -> impl Strategy<Value = Bytes> {
    let byte = |at: usize, seed: usize| (at % 251 + seed) as u8;
    (length, 0..256_usize).prop_map(move |(len, seed)| (0..len).map(|at| byte(at, seed)).collect())
}

pub(crate) fn write() -> impl Strategy<Value = Operation> {
    let part = || {
        (offset(), bytes(prop_oneof![4 => 0..6_usize, 1 => offset()]))
            .prop_map(|(at, bytes)| StringPart { at: at as u64, bytes })
    };
    prop_oneof![
        8 => (key(), part()).prop_map(|(key, StringPart { at, bytes })| {
            Operation::Overwrite { key, at, part: bytes }
        }),
        2 => (key(), prop::collection::vec(part(), 1..4))
            .prop_map(|(key, parts)| Operation::Patch { key, parts }),
        2 => (key(), bytes(offset())).prop_map(|(key, value)| Operation::Set {
            key, value, value_type: ValueType::String, condition: Condition::None, ttl: Ttl::Never,
            return_previous: true,
        }),
        2 => (key(), key(), any::<bool>())
            .prop_filter("two keys", |(from, to, _)| from != to)
            .prop_map(|(from, to, copies)| Operation::Transfer { from, to, copies }),
        1 => key().prop_map(|key| Operation::Touch {
            key, change: TtlChange::Set(9000), condition: TouchCondition::None, return_value: true,
        }),
    ]
}

fn follow(model: &mut Model, write: &Operation) {
    let mut overwrite = |key: &Bytes, at: u64, part: &[u8]| {
        let (value, end) = (model.entry(key.clone()).or_default(), at as usize + part.len());
        value.resize(end.max(value.len()), 0);
        value[at as usize..end].copy_from_slice(part);
    };
    match write {
        Operation::Overwrite { key, at, part } => overwrite(key, *at, part),
        Operation::Patch { key, parts } => {
            parts.iter().for_each(|part| overwrite(key, part.at, &part.bytes));
        }
        Operation::Set { key, value, .. } => drop(model.insert(key.clone(), value.to_vec())),
        Operation::Transfer { from, to, copies } => {
            let value = if *copies { model.get(from).cloned() } else { model.remove(from) };
            model.extend(value.map(|value| (to.clone(), value)));
        }
        _ => {}
    }
}

fn strings(machine: &Machine) -> Model {
    let mut all = copy(machine);
    let all = all.view().range(Range::default());
    all.map(|one| (one.key().to_vec().into(), one.value().to_vec())).collect()
}

fn backed_up(machine: &Machine) -> Model {
    let (mut file, mut decoder, mut model) = (Vec::new(), Decoder::default(), Model::new());
    let head = Head { keyspaces: vec![KeyspaceHead::default()], ..Head::default() };
    let mut writer = Writer::begin(&mut file, &head).unwrap();
    key_parts(0, copy(machine).view().clone(), 0).for_each(|part| writer.keys(&part).unwrap());
    writer.finish().unwrap();
    decoder.push(&file);
    while let Some(section) = decoder.next_part().unwrap() {
        let BackupSection::Keys(keys) = section else { continue };
        for one in keys.read().unwrap() {
            let BackupValue::String(value) = one.value else { panic!("another type") };
            model.insert(one.key, value.to_vec());
        }
    }
    model
}

#[derive(Debug, Clone, Copy)]
enum Route {
    Singly,
    Multi,
    RolledBack,
    /// Each third write is taken back.
    Script,
}

fn run(machine: &mut Machine, model: &mut Model, route: Route, writes: &[Operation]) {
    match route {
        Route::Singly => writes.iter().for_each(|write| drop(apply_one(machine, write.clone()))),
        Route::Multi => drop(apply_one(machine, multi(writes.to_vec()))),
        Route::RolledBack => {
            let all = writes.iter().cloned().chain([set_if("missing", "", Condition::IfPresent)]);
            let txn = Txn { then: all.map(TxnOperation::Write).collect(), ..Txn::default() };
            return drop(apply_one(machine, Operation::Txn(txn)));
        }
        Route::Script => {
            let mut script = copy(machine);
            for (nth, write) in writes.iter().enumerate() {
                let done = script.attempt(|script| {
                    script.write(write.clone()).ok().filter(|_| nth % 3 < 2).ok_or(())
                });
                done.iter().for_each(|_| follow(model, write));
                assert!(model.iter().all(|(key, value)| script.get(key).unwrap().value == *value));
            }
            return drop(script.into_txn().map(|txn| apply_one(machine, Operation::Txn(txn))));
        }
    }
    writes.iter().for_each(|write| follow(model, write));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(60))]
    #[test]
    fn pages_have_the_bytes_of_a_vector(
        level in 7..=8_u32,
        rounds in prop::collection::vec((
            select(vec![Route::Singly, Route::Multi, Route::RolledBack, Route::Script]),
            prop::collection::vec(write(), 1..6),
            (offset(), offset()),
        ), 1..7),
    ) {
        let (mut machine, mut model, mut forks) = (machine_at(level), Model::new(), Vec::new());
        for (route, writes, (start, length)) in rounds {
            forks.push((machine.clone(), model.clone()));
            // A restored node shares no pages, and must reach the same state.
            let mut restored = restore(&sections(&machine)).unwrap();
            run(&mut restored, &mut model.clone(), route, &writes);
            run(&mut machine, &mut model, route, &writes);
            prop_assert_eq!(machine.state_hash(), restored.state_hash());
            prop_assert!(strings(&machine) == model && strings(&restored) == model);
            machine.check_invariants();
            for (key, expected) in &model {
                let part = copy(&machine).get(key).unwrap().value.slice(start..start + length);
                let expected: Vec<_> = expected.iter().skip(start).take(length).copied().collect();
                prop_assert!(part == expected && *part.contiguous() == expected);
                prop_assert_eq!(part.get(1), expected.get(1).copied());
                prop_assert!(part.clone().into_pages().concat() == expected);
                prop_assert!(part.into_bytes() == expected);
            }
        }
        let mut pass = Defragmentation::new(64 * 1024);
        apply_one(&mut machine, Operation::TrimHistory(u64::MAX >> 1));
        while machine.defragment(&mut pass).is_some() {}
        prop_assert!(backed_up(&machine) == model);
        prop_assert!(forks.iter().all(|(fork, model)| strings(fork) == *model));
    }
}

#[test]
fn a_string_grows_through_all_heights_of_its_tree() {
    let (mut machine, mut model) = (machine_at(8), Model::new());
    apply_one(&mut machine, Operation::SetValueLimit(64 << 20));
    for pages in [1, 16, 256, 257, 600] {
        let at = (pages * PAGE_BYTES - 2) as u64;
        let writes = [at, at + 1, at / 2].map(|at| Operation::Overwrite {
            key: "a".into(),
            at,
            part: "yz".into(),
        });
        run(&mut machine, &mut model, Route::Singly, &writes);
        assert!(strings(&machine) == model, "{pages}");
    }
}

#[test]
fn a_compare_sees_all_pages() {
    let (mut machine, stored) = (machine_at(8), "m".repeat(3 * PAGE_BYTES));
    apply_one(&mut machine, set("a", &stored));
    for (given, expected) in [
        (stored.clone(), Relation::Equal),
        (stored[1..].to_owned(), Relation::Greater),
        (stored[1..].to_owned() + "z", Relation::Less),
        (stored.clone() + "a", Relation::Less),
    ] {
        for relation in [Relation::Less, Relation::Equal, Relation::Greater] {
            let test = Test::Value(relation, given.clone().into());
            let holds = copy(&machine).holds(&Compare { key: "a".into(), test });
            assert_eq!(holds, relation == expected);
        }
    }
}

#[test]
fn the_writes_of_different_commands_are_not_merged() {
    let (mut machine, at) = (machine_at(8), 1 << 20);
    let write = || Operation::Overwrite { key: "a".into(), at, part: "y".into() };
    apply_one(&mut machine, write());
    let mut batch = copy(&machine);
    for writes in [1; 20].into_iter().chain([50, 50]) {
        (0..writes).for_each(|_| drop(batch.write(write())));
        batch.end_command();
    }
    let txn = batch.into_txn().unwrap();
    assert_eq!(txn.then.len(), 22);
    let outcome = apply_one(&mut machine, Operation::Txn(txn)).outcome;
    assert!(matches!(outcome, Outcome::Txn { succeeded: true, .. }));
}
