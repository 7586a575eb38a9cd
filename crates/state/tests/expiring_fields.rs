//! Fields of hashes that have a time to live: random edits beside a plain list, while the clock
//! moves on and machines are restored from their snapshots.

use bytes::Bytes;
use larder_base::time::UnixMillis;
use larder_state::{
    Cause, CollectionQuery, CollectionResult, Elements, FEATURE_LEVEL, Field, Found, HashEdit,
    Machine, Operation, Outcome, Query, Span, Ttl, Txn, TxnOperation, ValueType, Wanted,
    WatchedRange,
};
use proptest::prelude::*;

use crate::support::{apply, open_machine, restore, sections};

const KEY: &str = "session";
const ALL: Wanted = Wanted::Elements { span: Span::ALL, backwards: false, skip: 0, most: u64::MAX };

/// The name, the value and the deadline of each field.
type Hash = Vec<(Bytes, Bytes, Option<i64>)>;

fn machine() -> Machine {
    let mut machine = open_machine();
    apply(&mut machine, 0, vec![Operation::RaiseLevel(FEATURE_LEVEL)]);
    machine
}

fn edit(machine: &mut Machine, now: i64, edit: HashEdit) -> Outcome {
    apply(machine, now, vec![Operation::EditHash { key: KEY.into(), edit }]).remove(0).outcome
}

fn look(machine: &mut Machine, now: i64, wanted: Wanted) -> CollectionResult {
    let look =
        TxnOperation::Query(KEY.into(), CollectionQuery { value_type: ValueType::Hash, wanted });
    let txn = Operation::Txn(Txn { then: vec![look], ..Txn::default() });
    match apply(machine, now, vec![txn]).remove(0).outcome {
        Outcome::Txn { mut results, .. } => match results.remove(0) {
            Outcome::Collection(picked) => picked,
            other => panic!("{other:?}"),
        },
        other => panic!("{other:?}"),
    }
}

fn set(names: impl IntoIterator<Item = usize>) -> HashEdit {
    let field = |number: usize| (number.to_string().into(), "v".into());
    HashEdit::Set { fields: names.into_iter().map(field).collect(), if_absent: false }
}

fn expire(names: impl IntoIterator<Item = usize>, ttl: Ttl) -> HashEdit {
    HashEdit::Put(names.into_iter().map(|name| (name.to_string().into(), None, ttl)).collect())
}

fn elements(machine: &Machine) -> Option<Elements> {
    let query = Query::Get { keyspace: 0, keys: vec![KEY.into()] };
    let Found::Values { mut elements, .. } = machine.read(&query).found else { panic!() };
    elements.remove(&0)
}

pub(crate) fn any_edit() -> impl Strategy<Value = HashEdit> {
    let name = || prop::sample::select(vec!["", "a", "b", "c", "d", "e"]).prop_map(Bytes::from);
    let value = || prop_oneof![Just("7"), Just("")].prop_map(Bytes::from);
    let ttl = prop_oneof![
        4 => (1..40_u64).prop_map(Ttl::After),
        2 => (-5..90_i64).prop_map(|at| Ttl::At(UnixMillis(at))),
        1 => Just(Ttl::Never),
        1 => Just(Ttl::Keep),
    ];
    prop_oneof![
        3 => (prop::collection::vec((name(), value()), 1..4), prop::bool::weighted(0.2))
            .prop_map(|(fields, if_absent)| HashEdit::Set { fields, if_absent }),
        1 => prop::collection::vec(name(), 1..3).prop_map(HashEdit::Delete),
        1 => (name(), -3..3_i64).prop_map(|(field, delta)| HashEdit::Increment { field, delta }),
        5 => prop::collection::vec((name(), prop::option::weighted(0.3, value()), ttl), 1..4)
            .prop_map(HashEdit::Put),
    ]
}

/// Edits a plain list as a hash is edited. `None` if the hash refuses the edit.
fn edit_list(hash: &mut Hash, edit: &HashEdit, now: i64) -> Option<i64> {
    let before = hash.len() as i64;
    let find = |hash: &Hash, name: &Bytes| hash.iter().position(|(one, ..)| one == name);
    match edit {
        HashEdit::Set { fields, if_absent } => {
            if *if_absent && fields.iter().any(|(name, _)| find(hash, name).is_some()) {
                return Some(0);
            }
            for (name, value) in fields {
                match find(hash, name) {
                    Some(at) => hash[at] = (name.clone(), value.clone(), None),
                    None => hash.push((name.clone(), value.clone(), None)),
                }
            }
        }
        HashEdit::Delete(names) => hash.retain(|(name, ..)| !names.contains(name)),
        HashEdit::Increment { field, delta } => {
            let at = find(hash, field).unwrap_or_else(|| {
                hash.push((field.clone(), "0".into(), None));
                hash.len() - 1
            });
            let number = std::str::from_utf8(&hash[at].1).unwrap().parse::<i64>().ok()?;
            hash[at].1 = (number + delta).to_string().into();
            return Some(number + delta);
        }
        HashEdit::Put(fields) => {
            let mut new = 0;
            for (name, value, ttl) in fields {
                let place = find(hash, name).or_else(|| {
                    hash.push((name.clone(), value.clone()?, None));
                    new += 1;
                    Some(hash.len() - 1)
                });
                let Some(at) = place else { continue };
                hash[at].1 = value.clone().unwrap_or(hash[at].1.clone());
                hash[at].2 = match ttl {
                    Ttl::Never => None,
                    Ttl::After(ms) => Some(now + *ms as i64),
                    Ttl::At(at) => Some(at.0),
                    Ttl::Keep => hash[at].2,
                };
                hash.retain(|(.., deadline)| deadline.is_none_or(|at| at > now));
            }
            return Some(new);
        }
    }
    Some((hash.len() as i64 - before).abs())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    fn fields_live_until_their_time(
        edits in prop::collection::vec((0..12_i64, any_edit()), 1..60),
    ) {
        let (mut hash, mut one, mut other) = (Hash::new(), machine(), machine());
        let mut now = 0;
        for (at, (pause, change)) in edits.into_iter().enumerate() {
            now += pause;
            hash.retain(|(.., deadline)| deadline.is_none_or(|at| at > now));
            let expected = edit_list(&mut hash, &change, now);
            for machine in [&mut one, &mut other] {
                let result = match edit(machine, now, change.clone()) {
                    Outcome::HashEdited { result } => Some(result),
                    Outcome::Rejected(_) => None,
                    other => panic!("{other:?}"),
                };
                prop_assert_eq!(result, expected, "{:?}", change);
            }
            one.check_invariants();
            if at % 3 == 0 {
                other = restore(&sections(&other)).unwrap();
            }
            prop_assert_eq!(one.state_hash(), other.state_hash());
            prop_assert_eq!(one.keys(), u64::from(!hash.is_empty()));
            let next = hash.iter().filter_map(|(.., deadline)| *deadline).min();
            prop_assert!(!one.is_due(UnixMillis(next.unwrap_or(i64::MAX) - 1)));
            prop_assert!(next.is_none_or(|next| one.is_due(UnixMillis(next))));

            let fields: Hash = look(&mut one.clone(), now, ALL).elements.iter().map(|(field, _)| {
                let (field, deadline) = Field::of_element(field).unwrap();
                let copy = Bytes::copy_from_slice;
                (copy(field.name), copy(field.value), deadline.map(|at| at.0))
            }).collect();
            prop_assert_eq!(&fields, &hash);
            let names: Vec<_> = ["b", "none", "", "c"].into_iter().map(Bytes::from).collect();
            let expected = names.iter().map(|name| {
                let found = hash.iter().find(|(one, ..)| one == name);
                found.map(|(.., deadline)| deadline.unwrap_or(-1))
            });
            let expected: Vec<_> = expected.collect();
            let found = look(&mut one.clone(), now, Wanted::Deadlines(names));
            prop_assert_eq!(found.numbers, expected);
        }
    }
}

#[test]
fn many_fields_that_expire_at_once_go_in_several_entries() {
    const COUNT: usize = 30_000;
    let mut machine = machine();
    for part in (0..COUNT).collect::<Vec<_>>().chunks(10_000) {
        edit(&mut machine, 0, set(part.iter().copied()));
        let expired = edit(&mut machine, 0, expire(part.iter().copied(), Ttl::After(5)));
        assert_eq!(expired, Outcome::HashEdited { result: 0 });
    }
    edit(&mut machine, 0, set([COUNT]));
    let (mut entries, mut left) = (0, COUNT + 1);
    while machine.is_due(UnixMillis(5)) {
        apply(&mut machine, 5, Vec::new());
        let now = elements(&machine).unwrap().len();
        assert!(now < left && left - now <= 8192, "an entry removes a bounded number of fields");
        (entries, left) = (entries + 1, now);
    }
    assert_eq!((entries, left), (4, 1));
    machine.check_invariants();
}

#[test]
fn a_hash_without_fields_expires() {
    let mut machine = machine();
    edit(&mut machine, 0, set(0..20_000 / 2));
    edit(&mut machine, 0, expire(0..20_000 / 2, Ttl::After(5)));
    let position = |machine: &Machine| {
        let ranges = [WatchedRange::default()].into();
        let query = Query::Changes { ranges, after: None };
        let Found::Changes { position, .. } = machine.read(&query).found else { panic!() };
        position
    };
    let before = position(&machine);
    apply(&mut machine, 5, Vec::new());
    assert_eq!(machine.keys(), 0, "a hash goes at once if all its fields do");
    let ranges = [WatchedRange::default()].into();
    let query = Query::Changes { ranges, after: Some(before) };
    let Found::Changes { changes, .. } = machine.read(&query).found else { panic!() };
    assert_eq!(changes.iter().map(|one| one.cause()).collect::<Vec<_>>(), [Cause::Expired]);
}

#[test]
fn a_hash_counts_what_its_deadlines_take() {
    let mut machine = machine();
    edit(&mut machine, 0, set(0..100));
    edit(&mut machine, 0, expire([0], Ttl::After(5)));
    let one = machine.bytes();
    edit(&mut machine, 0, expire(1..100, Ttl::After(5)));
    assert_eq!(machine.bytes(), one + 99 * 32);
    edit(&mut machine, 0, expire(0..100, Ttl::Never));
    assert!(machine.bytes() < one);
    assert!(!elements(&machine).unwrap().has_deadlines());
}
