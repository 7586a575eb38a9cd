//! What keeps the memory of a node low: packed collections, defragmentation, and the install of a
//! snapshot without a second copy.

use bytes::Bytes;
use larder_base::error::Rejection;
use larder_state::{
    Defragmentation, Edit, End, Found, Machine, Operation, PACKED_LEVEL, Policy, Query, Score,
    ScoreRule, SnapshotDecoder, Txn, TxnOperation, ValueType,
};
use proptest::prelude::*;

use crate::{
    elements, expiring_fields,
    support::{apply, apply_one, open_machine, sections, set, timed_operation},
};

fn machine(level: u32) -> Machine {
    let mut machine = open_machine();
    apply_one(&mut machine, Operation::RaiseLevel(level));
    machine
}

/// Adds so many elements of 12 bytes.
fn add(key: &str, value_type: ValueType, count: usize) -> Operation {
    let elements: Vec<Bytes> = (0..count).map(|n| format!("{n:012}").into()).collect();
    let edit = match value_type {
        ValueType::Set => Edit::Add(elements),
        ValueType::SortedSet => {
            let members = elements.into_iter().map(|one| (one, Score::default())).collect();
            Edit::Score { members, rule: ScoreRule::default() }
        }
        _ => Edit::Push { end: End::Last, elements, creates: true },
    };
    Operation::Edit { key: Bytes::copy_from_slice(key.as_bytes()), value_type, edit }
}

#[test]
fn small_collections_shrink_when_the_level_rises() {
    for (value_type, count, before, after) in [
        (ValueType::Set, 5, 664, 164),
        (ValueType::SortedSet, 10, 1204, 309),
        (ValueType::List, 10, 1044, 229),
        (ValueType::Stream, 128, 10_012, 1763),
        (ValueType::Set, 129, 10_088, 10_088),
    ] {
        let mut machine = machine(PACKED_LEVEL - 1);
        apply_one(&mut machine, add("key", value_type, count));
        assert_eq!(machine.bytes(), before, "{value_type:?}");
        apply_one(&mut machine, Operation::RaiseLevel(PACKED_LEVEL));
        assert_eq!(machine.bytes(), after, "{value_type:?}");
    }
}

/// An operation, or a transaction of several.
fn write() -> impl Strategy<Value = Operation> {
    let txn = (prop::collection::vec(elements::operation(), 1..4), any::<bool>());
    let txn = txn.prop_map(|(all, independent)| {
        let then = all.into_iter().map(TxnOperation::Write).collect();
        Operation::Txn(Txn { then, independent, ..Txn::default() })
    });
    prop_oneof![3 => elements::operation(), 1 => txn]
}

/// Whether it changes the marks of a stream, for which a keyspace may exceed its cap.
fn splices(operation: &Operation) -> bool {
    match operation {
        Operation::Txn(txn) => {
            txn.then.iter().any(|one| matches!(one, TxnOperation::Write(one) if splices(one)))
        }
        other => matches!(other, Operation::Edit { value_type: ValueType::Stream, .. }),
    }
}

fn any_data() -> impl Strategy<Value = Vec<Operation>> {
    let of_hash = |edit| Operation::EditHash { key: "hash".into(), edit };
    let hash = expiring_fields::any_edit().prop_map(of_hash);
    prop::collection::vec(prop_oneof![timed_operation(), elements::operation(), hash], 1..60)
}

proptest! {
    #[test]
    fn a_collection_that_becomes_a_tree_stays_within_the_cap(
        operations in prop::collection::vec(write(), 1..60),
        cap in 3000..30_000_u64,
        policy in prop::sample::select(vec![Policy::AllKeys, Policy::NoEviction]),
    ) {
        let mut machine = machine(PACKED_LEVEL);
        let (policy, evict) = (Some(policy), false);
        apply_one(&mut machine, Operation::SetLimits { cap, evict });
        apply_one(&mut machine, Operation::SetKeyspace { cap: None, policy, evict });
        apply(&mut machine, 0, vec![add("k", ValueType::List, 128), add("l", ValueType::List, 9)]);
        for (at, operation) in operations.into_iter().filter(|one| !splices(one)).enumerate() {
            // The keyspace is always nearly full.
            let room = (cap - machine.bytes()).saturating_sub(300) as usize;
            apply_one(&mut machine, set(&format!("filler{at}"), &"x".repeat(room / 2)));
            apply_one(&mut machine, operation.clone());
            prop_assert!(machine.bytes() <= cap, "{} after {operation:?}", machine.bytes());
            machine.check_invariants();
        }
    }

    #[test]
    fn defragmentation_changes_nothing(before in any_data(), meanwhile in any_data()) {
        let mut one = machine(PACKED_LEVEL);
        let large = [ValueType::Set, ValueType::SortedSet, ValueType::List];
        apply(&mut one, 0, large.map(|of| add(&format!("{of:?}"), of, 300)).into());
        apply(&mut one, 0, before);
        // The history shrinks to a few changes.
        apply_one(&mut one, Operation::SetBudget(1 << 20));
        apply(&mut one, 0, vec![set("filler", ""); 1000]);
        let (mut other, mut pass, mut moved) = (one.clone(), Defragmentation::new(4096), 0);
        let mut meanwhile = meanwhile.chunks(10);
        while let Some(old) = one.defragment(&mut pass) {
            moved += old.bytes();
            one.check_invariants();
            let operations = meanwhile.next().unwrap_or_default().to_vec();
            prop_assert_eq!(apply(&mut one, 1, operations.clone()), apply(&mut other, 1, operations));
        }
        prop_assert!(moved >= 3 * 300 * 12);
        prop_assert_eq!(sections(&one), sections(&other));
    }

    #[test]
    fn a_verifier_notices_each_damaged_or_missing_section(
        operations in any_data(),
        (section, byte) in any::<(prop::sample::Index, prop::sample::Index)>(),
    ) {
        let verify = |sections: &[Bytes]| {
            let mut verifier = SnapshotDecoder::verifier();
            sections.iter().try_for_each(|section| verifier.push(section.clone()))?;
            verifier.finish()
        };
        let mut machine = machine(PACKED_LEVEL);
        apply(&mut machine, 0, operations);
        let mut all = sections(&machine);
        let verified = verify(&all).unwrap();
        prop_assert_eq!(verified.state_hash(), machine.state_hash());
        prop_assert!(verified.is_unloaded() && verified.keys() == 0);
        let at = section.index(all.len());
        let mut damaged = all.remove(at).to_vec();
        prop_assert!(verify(&all).is_err());
        *byte.get_mut(&mut damaged) ^= 1;
        all.insert(at, damaged.into());
        prop_assert!(verify(&all).is_err());
    }
}

#[test]
fn a_state_without_its_keys_answers_no_query() {
    let mut machine = machine(PACKED_LEVEL);
    apply_one(&mut machine, set("key", "value"));
    assert!(machine.unload().bytes() > 0);
    let get = Query::Get { keyspace: 0, keys: vec!["key".into()] };
    for query in [get, Query::Scan { keyspace: 0 }, Query::Everything, Query::Keyspaces] {
        assert!(matches!(machine.read(&query).found, Found::Refused(Rejection::NotOpen)));
    }
}

#[test]
fn defragmentation_copies_no_record_that_the_history_shares() {
    let moved = |machine: &mut Machine| {
        let mut pass = Defragmentation::new(4096);
        std::iter::from_fn(|| machine.defragment(&mut pass)).map(|old| old.bytes()).sum::<u64>()
    };
    let (mut machine, value) = (machine(PACKED_LEVEL), "v".repeat(2000));
    apply_one(&mut machine, Operation::SetBudget(1 << 20));
    apply(&mut machine, 0, (0..100).map(|n| set(&n.to_string(), &value)).collect());
    assert_eq!(moved(&mut machine), 0);
    apply(&mut machine, 0, vec![set("filler", ""); 1000]);
    assert!(moved(&mut machine) > 100 * 2000);
}

#[test]
fn defragmentation_moves_the_records_that_share_pages() {
    for page_bytes in [4096, 16_384, 65_536] {
        for (pages, is_moved) in [(3, true), (5, false)] {
            let (mut machine, bytes) = (machine(PACKED_LEVEL), pages * page_bytes);
            apply_one(&mut machine, Operation::SetBudget(1 << 20));
            apply_one(&mut machine, set("key", &"v".repeat(bytes)));
            apply(&mut machine, 0, vec![set("filler", ""); 1000]);
            let mut pass = Defragmentation::new(page_bytes);
            let slices = std::iter::from_fn(|| machine.defragment(&mut pass));
            let moved: u64 = slices.map(|old| old.bytes()).sum();
            assert_eq!(moved > bytes as u64, is_moved, "{pages} pages of {page_bytes} bytes");
        }
    }
}
