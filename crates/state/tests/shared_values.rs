//! No operation copies a large value or element that it does not change.

use bytes::Bytes;
use larder_state::{
    CollectionQuery, Edit, End, Found, HashEdit, Machine, Operation, Outcome, Query, Relocation,
    Score, ScoreRule, Span, Take, TouchCondition, TtlChange, Txn, TxnOperation, ValueType, Wanted,
};

use crate::support::{apply_one, open_machine, sections, set};

const LARGE: usize = 10_000;

fn machine() -> Machine {
    let mut machine = open_machine();
    apply_one(&mut machine, Operation::RaiseLevel(5));
    machine
}

fn value(machine: &Machine, key: &'static str) -> Bytes {
    match machine.read(&Query::Get { keyspace: 0, keys: vec![key.into()] }).found {
        Found::Values { mut values, .. } => values.remove(0).unwrap().value.into_bytes(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_new_ttl_or_key_shares_the_value() {
    let mut machine = machine();
    apply_one(&mut machine, set("a", &"x".repeat(LARGE)));
    let first = value(&machine, "a");
    let touch = |change| {
        let condition = TouchCondition::None;
        Operation::Touch { key: "a".into(), change, condition, return_value: true }
    };
    let how = Relocation::Move;
    for (key, operation) in [
        ("a", touch(TtlChange::Set(1000))),
        ("a", touch(TtlChange::Remove)),
        ("b", Operation::Transfer { from: "a".into(), to: "b".into(), copies: true }),
        ("c", Operation::Transfer { from: "b".into(), to: "c".into(), copies: false }),
        ("d", Operation::Relocate { from: "c".into(), keyspace: 0, to: "d".into(), how }),
    ] {
        apply_one(&mut machine, operation.clone());
        assert_eq!(value(&machine, key).as_ptr(), first.as_ptr(), "{operation:?}");
        machine.check_invariants();
    }
}

/// A key whose elements are large and small in turn.
fn collection(value_type: ValueType) -> Operation {
    let all = (0..9).map(|nth| Bytes::from(vec![nth; [LARGE, 5][usize::from(nth % 2)]]));
    let edit = match value_type {
        ValueType::Hash => {
            let fields = all.map(|value| (value.slice(..1), value)).collect();
            let edit = HashEdit::Set { fields, if_absent: false };
            return Operation::EditHash { key: "k".into(), edit };
        }
        ValueType::Set => Edit::Add(all.collect()),
        ValueType::SortedSet => {
            let members = all.map(|member| (member, Score::default())).collect();
            Edit::Score { members, rule: ScoreRule::default() }
        }
        _ => Edit::Push { end: End::Last, elements: all.collect(), creates: true },
    };
    Operation::Edit { key: "k".into(), value_type, edit }
}

#[test]
fn replies_share_large_elements() {
    for value_type in [ValueType::Hash, ValueType::Set, ValueType::SortedSet, ValueType::List] {
        let mut machine = machine();
        apply_one(&mut machine, collection(value_type));
        let range =
            |backwards, skip| Wanted::Elements { span: Span::ALL, backwards, skip, most: u64::MAX };
        let reads = [
            range(false, 0),
            range(false, 1),
            range(true, 3),
            Wanted::Fields(vec!["missing".into(), "\x01".into(), "\x02".into()]),
            Wanted::Random { seed: 1, count: 20, repeats: true },
            Wanted::Scan { from: 0, count: 20 },
        ];
        let reads = reads.map(|wanted| CollectionQuery { value_type, wanted });
        let reads = reads.into_iter().filter(CollectionQuery::is_valid);
        let ends = match value_type {
            ValueType::Hash => vec![],
            ValueType::Set => vec![None],
            _ => vec![Some(End::First), Some(End::Last)],
        };
        let pops = ends.into_iter().map(|from| {
            let take = Take { from, count: 6, seed: 1, most_bytes: 1 << 20, to: None };
            TxnOperation::Write(Operation::Take { key: "k".into(), value_type, take })
        });
        for operation in reads.map(|query| TxnOperation::Query("k".into(), query)).chain(pops) {
            let replies = [(); 2].map(|()| {
                let txn = Txn { then: vec![operation.clone()], ..Txn::default() };
                apply_one(&mut machine.clone(), Operation::Txn(txn)).outcome
            });
            let [first, second] = replies.each_ref().map(|reply| {
                let Outcome::Txn { results, .. } = reply else { panic!("{reply:?}") };
                let Outcome::Collection(result) = &results[0] else { panic!("{reply:?}") };
                let large = result.elements.iter().filter(|(bytes, _)| bytes.len() >= LARGE);
                large.map(|(bytes, _)| bytes.as_ptr()).collect::<Vec<_>>()
            });
            assert!(!first.is_empty() && first == second, "{operation:?}");
        }
    }
}

/// A section may have the largest value, and so may the next one.
#[test]
fn a_decoder_keeps_no_section_with_keys() {
    let mut machine = open_machine();
    apply_one(&mut machine, set("key", "value"));
    let mut decoder = larder_state::SnapshotDecoder::new();
    for section in sections(&machine).iter().map(|section| Bytes::copy_from_slice(section)) {
        decoder.push(section.clone()).unwrap();
        assert!(section.is_unique(), "{section:?}");
    }
}
