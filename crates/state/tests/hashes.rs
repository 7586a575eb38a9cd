//! Hashes that outgrow one value: random edits beside a plain list, on machines that are restored
//! from their snapshots again and again.

use bytes::Bytes;
use larder_base::error::Rejection;
use larder_state::{
    CollectionQuery, CollectionResult, Compare, Condition, Fields, Found, HashEdit,
    MAX_HASH_FIELDS, MAX_PACKED_HASH_BYTES, MAX_VALUE_BYTES, Machine, Operation, Outcome, Query,
    Span, Test, Ttl, Txn, TxnOperation, ValueType, Versioned, Wanted,
};
use proptest::prelude::*;

use crate::support::{apply_one, open_machine, restore, sections};

type Hash = Vec<(Bytes, Bytes)>;

const KEY: &str = "unacked";
const ALL: Wanted = Wanted::Elements { span: Span::ALL, backwards: false, skip: 0, most: u64::MAX };

fn machine(level: u32) -> Machine {
    let mut machine = open_machine();
    apply_one(&mut machine, Operation::RaiseLevel(level));
    machine
}

fn edit(machine: &mut Machine, edit: HashEdit) -> Outcome {
    apply_one(machine, Operation::EditHash { key: KEY.into(), edit }).outcome
}

fn fields(range: std::ops::Range<usize>, bytes: usize) -> HashEdit {
    let field = |number: usize| (number.to_string().into(), vec![b'x'; bytes].into());
    HashEdit::Set { fields: range.map(field).collect(), if_absent: false }
}

/// The key as a client reads it, and as it is stored.
fn read(machine: &Machine) -> Option<(Versioned, ValueType)> {
    let query = Query::Get { keyspace: 0, keys: vec![KEY.into()] };
    let Found::Values { mut values, elements, .. } = machine.read(&query).found else { panic!() };
    let found = values.remove(0)?;
    let stored = found.value_type;
    Some((found.whole(elements.get(&0)), stored))
}

fn unpacked(value: &[u8]) -> Hash {
    let field = |one: larder_state::Field<'_>| {
        (Bytes::copy_from_slice(one.name), Bytes::copy_from_slice(one.value))
    };
    Fields::new(value).map(field).collect()
}

/// What a transaction reads of the hash.
fn look(machine: &mut Machine, wanted: Wanted) -> CollectionResult {
    let look =
        TxnOperation::Query(KEY.into(), CollectionQuery { value_type: ValueType::Hash, wanted });
    let txn = Operation::Txn(Txn { then: vec![look], ..Txn::default() });
    match apply_one(machine, txn).outcome {
        Outcome::Txn { mut results, .. } => match results.remove(0) {
            Outcome::Collection(picked) => picked,
            other => panic!("{other:?}"),
        },
        other => panic!("{other:?}"),
    }
}

fn any_edit() -> impl Strategy<Value = HashEdit> {
    let name = || prop::sample::select(vec!["", "a", "b", "c", "d", "e"]).prop_map(Bytes::from);
    let value = prop_oneof![
        2 => Just(Bytes::from("7")),
        1 => Just(Bytes::new()),
        3 => (1..60_000_usize).prop_map(|bytes| vec![b'x'; bytes].into()),
    ];
    let fields = prop::collection::vec((name(), value), 1..4);
    prop_oneof![
        5 => (fields, prop::bool::weighted(0.2))
            .prop_map(|(fields, if_absent)| HashEdit::Set { fields, if_absent }),
        2 => prop::collection::vec(name(), 1..3).prop_map(HashEdit::Delete),
        2 => (name(), -3..3_i64).prop_map(|(field, delta)| HashEdit::Increment { field, delta }),
    ]
}

/// Edits a plain list as a hash is edited.
fn edit_list(hash: &mut Hash, edit: &HashEdit) -> Result<i64, Rejection> {
    let before = hash.len() as i64;
    let find = |hash: &Hash, name: &Bytes| hash.iter().position(|(one, _)| one == name);
    let set = |hash: &mut Hash, name: &Bytes, value: Bytes| match find(hash, name) {
        Some(place) => hash[place].1 = value,
        None => hash.push((name.clone(), value)),
    };
    match edit {
        HashEdit::Set { fields, if_absent } => {
            if !if_absent || fields.iter().all(|(name, _)| find(hash, name).is_none()) {
                fields.iter().for_each(|(name, value)| set(hash, name, value.clone()));
            }
        }
        HashEdit::Delete(names) => hash.retain(|(name, _)| !names.contains(name)),
        HashEdit::Increment { field, delta } => {
            let text = find(hash, field).map_or("0".into(), |place| hash[place].1.clone());
            let number = std::str::from_utf8(&text).ok().and_then(|text| text.parse::<i64>().ok());
            let sum = number.ok_or(Rejection::NotANumber)? + delta;
            set(hash, field, sum.to_string().into());
            return Ok(sum);
        }
        HashEdit::Put(_) => panic!("`expiring_fields` tests deadlines"),
    }
    Ok((hash.len() as i64 - before).abs())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn a_hash_keeps_its_fields_in_order_at_any_size(
        edits in prop::collection::vec(any_edit(), 1..60),
    ) {
        let (mut hash, mut one, mut other, mut old) =
            (Hash::new(), machine(2), machine(2), machine(1));
        for (at, change) in edits.into_iter().enumerate() {
            let before = (hash.clone(), one.revision());
            let expected = match edit_list(&mut hash, &change) {
                Ok(result) => Outcome::HashEdited { result },
                Err(rejection) => Outcome::Rejected(rejection),
            };
            for machine in [&mut one, &mut other, &mut old] {
                prop_assert_eq!(&edit(machine, change.clone()), &expected, "{:?}", change);
            }
            prop_assert_eq!(one.revision(), old.revision(), "levels count changes alike");
            prop_assert!(before.0 == hash || one.revision() > before.1);
            one.check_invariants();
            if at % 3 == 0 {
                other = restore(&sections(&other)).unwrap();
            }
            prop_assert_eq!(one.state_hash(), other.state_hash());
            let (found, old) = (read(&one), read(&old));
            prop_assert_eq!(found.as_ref().map(|found| &found.0), old.as_ref().map(|old| &old.0));
            let Some((found, stored)) = found else {
                prop_assert!(hash.is_empty());
                continue;
            };
            prop_assert_eq!(&unpacked(&found.value.contiguous()), &hash);
            let is_large = stored == ValueType::LargeHash;
            prop_assert!(is_large || found.value.len() <= MAX_PACKED_HASH_BYTES);
            let all = look(&mut one.clone(), ALL).elements;
            let all: Hash = all.iter().flat_map(|(field, _)| unpacked(field)).collect();
            prop_assert_eq!(&all, &hash);
            let names = ["b", "none", "", "b"].repeat(1 + at % 3).into_iter();
            let names: Vec<_> = names.map(Bytes::from).collect();
            let values = names.iter().map(|wanted| {
                hash.iter().find(|(name, _)| name == wanted).map(|(_, value)| value.clone())
            });
            let values: Vec<_> = values.collect();
            let picked = look(&mut one.clone(), Wanted::Fields(names));
            let exist: Vec<_> = picked.numbers.iter().map(Option::is_some).collect();
            prop_assert_eq!(exist, values.iter().map(Option::is_some).collect::<Vec<_>>());
            let found: Vec<_> = picked.elements.into_iter().map(|(value, _)| value).collect();
            prop_assert_eq!(found, values.into_iter().flatten().collect::<Vec<_>>());
        }
    }
}

#[test]
fn a_hash_grows_beyond_one_value() {
    let mut machine = machine(2);
    for part in 0..3 {
        let added = edit(&mut machine, fields(part * 1000..(part + 1) * 1000, 1000));
        assert_eq!(added, Outcome::HashEdited { result: 1000 });
    }
    let (found, _) = read(&machine).unwrap();
    assert_eq!(found.value_type, ValueType::LargeHash, "it has more than {MAX_VALUE_BYTES} bytes");
    assert_eq!(look(&mut machine, Wanted::Count(Span::ALL)).first(), Some(3000));
    // A scan finds each field once.
    let (mut from, mut names) = (0, Vec::new());
    loop {
        let picked = look(&mut machine, Wanted::Scan { from, count: 100 });
        names.extend(picked.elements.iter().flat_map(|(field, _)| unpacked(field)));
        from = picked.first().unwrap() as u64;
        if from == 0 {
            break;
        }
    }
    names.sort();
    names.dedup();
    assert_eq!(names.len(), 3000);
    let any = look(&mut machine, Wanted::Random { seed: 7, count: 5, repeats: false });
    assert_eq!(any.elements.len(), 5);
    // It shrinks, and is whole again.
    let gone = (10..3000).map(|number| number.to_string().into()).collect();
    assert_eq!(edit(&mut machine, HashEdit::Delete(gone)), Outcome::HashEdited { result: 2990 });
    let (found, stored) = read(&machine).unwrap();
    assert_eq!((found.value_type, stored), (ValueType::Hash, ValueType::LargeHash));
    assert_eq!(unpacked(&found.value.contiguous())[9].0, "9");
    machine.check_invariants();
}

#[test]
fn an_element_that_is_wanted_again_and_again_is_not_copied_first() {
    let mut machine = machine(2);
    edit(&mut machine, fields(0..2, 1_000_000));
    let random = Wanted::Random { seed: 7, count: 60_000, repeats: true };
    for wanted in [random, Wanted::Fields(vec!["1".into(); 60_000])] {
        let look = TxnOperation::Query(
            KEY.into(),
            CollectionQuery { value_type: ValueType::Hash, wanted },
        );
        let txn = Operation::Txn(Txn { then: vec![look], ..Txn::default() });
        let refused = apply_one(&mut machine, txn).outcome;
        let is_too_large = matches!(refused, Outcome::Rejected(Rejection::AnswerTooLarge { .. }));
        assert!(is_too_large, "{refused:?}");
    }
}

#[test]
fn an_older_cluster_keeps_the_limits_of_hashes() {
    let mut old = machine(1);
    assert_eq!(edit(&mut old, fields(0..1000, 1000)), Outcome::HashEdited { result: 1000 });
    assert_eq!(read(&old).unwrap().1, ValueType::Hash);
    let too_large = Outcome::Rejected(Rejection::HashTooLarge);
    assert_eq!(edit(&mut old, fields(1000..1100, 1000)), too_large);
    let mut old = machine(1);
    assert_eq!(edit(&mut old, fields(0..MAX_HASH_FIELDS + 1, 0)), too_large);
}

#[test]
fn a_transaction_compares_fields() {
    let text = |text: &str| Bytes::copy_from_slice(text.as_bytes());
    for bytes in [1, 1000] {
        let mut machine = machine(2);
        let holds = |machine: &mut Machine, fields: &[(&str, Option<&str>)]| {
            let fields = fields.iter().map(|(name, value)| (text(name), value.map(text)));
            let test = Test::Fields(fields.collect());
            let compares = vec![Compare { key: KEY.into(), test }];
            let then = vec![TxnOperation::Get("other".into())];
            let txn = Operation::Txn(Txn { compares, then, ..Txn::default() });
            match apply_one(machine, txn).outcome {
                Outcome::Txn { succeeded, .. } => succeeded,
                other => panic!("{other:?}"),
            }
        };
        assert!(holds(&mut machine, &[("a", None)]), "a missing key has no fields");
        edit(&mut machine, fields(0..100, bytes));
        let set = HashEdit::Set { fields: vec![("a".into(), "1".into())], if_absent: false };
        edit(&mut machine, set);
        assert!(holds(&mut machine, &[("a", Some("1")), ("b", None)]));
        assert!(!holds(&mut machine, &[("a", Some("1")), ("b", Some(""))]));
        assert!(!holds(&mut machine, &[("a", Some("2"))]));
        let string = Operation::Set {
            key: KEY.into(),
            value: "x".into(),
            value_type: ValueType::String,
            condition: Condition::None,
            ttl: Ttl::Never,
            return_previous: false,
        };
        apply_one(&mut machine, string);
        assert!(!holds(&mut machine, &[("b", None)]), "the key is no hash any more");
    }
}
