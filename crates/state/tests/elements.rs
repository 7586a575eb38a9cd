//! Sets, sorted sets and lists: random operations beside plain vectors, and machines that are
//! restored from their snapshots again and again.

use std::{collections::BTreeMap, ops::Bound};

use bytes::Bytes;
use larder_base::error::Rejection;
use larder_state::{
    CollectionQuery, CollectionResult, Condition, Edit, Elements, End, Found, Machine, Operation,
    Outcome, PACKED_LEVEL, Policy, Query, Score, ScoreRule, Span, Take, Ttl, Txn, TxnOperation,
    ValueType, Wanted,
};
use proptest::prelude::*;

use crate::support::{apply, apply_one, open_machine, restore, sections, set};

const TYPES: [ValueType; 3] = [ValueType::Set, ValueType::SortedSet, ValueType::List];
const ALL: u64 = u64::MAX;

fn score(value: f64) -> Score {
    Score::new(value).unwrap()
}

/// A state that knows these types.
fn machine() -> Machine {
    let mut machine = open_machine();
    apply_one(&mut machine, Operation::RaiseLevel(2));
    machine
}

fn element() -> impl Strategy<Value = Bytes> {
    prop_oneof![
        12 => prop::sample::select(vec!["", "a", "b", "c", "d", "e", "f"]).prop_map(Bytes::from),
        2 => prop::collection::vec(any::<u8>(), 0..300).prop_map(Bytes::from),
        // Two of these are about as large as a small collection can be.
        1 => (1020..1026_usize).prop_map(|bytes| Bytes::from(vec![b'x'; bytes])),
    ]
}

fn any_score() -> impl Strategy<Value = Score> {
    prop::sample::select(vec![f64::NEG_INFINITY, -1.5, 0.0, 0.1, 1.0, 2.0, 1e300, f64::INFINITY])
        .prop_map(score)
}

fn elements() -> impl Strategy<Value = Vec<Bytes>> {
    // About as many as a small collection can have.
    let many = (120..132).prop_map(|count| (0..count).map(|n| n.to_string().into()).collect());
    prop_oneof![8 => prop::collection::vec(element(), 1..6), 1 => many]
}

fn end() -> impl Strategy<Value = End> {
    prop::sample::select(vec![End::First, End::Last])
}

fn bound<T: Clone + std::fmt::Debug>(
    of: impl Strategy<Value = T>,
) -> impl Strategy<Value = Bound<T>> {
    (of, 0..3).prop_map(|(one, how)| match how {
        0 => Bound::Unbounded,
        1 => Bound::Included(one),
        _ => Bound::Excluded(one),
    })
}

fn span() -> impl Strategy<Value = Span> {
    prop_oneof![
        (-8..8_i64, -8..8_i64).prop_map(|(first, last)| Span::Places(first, last)),
        (bound(any_score()), bound(any_score())).prop_map(|(low, high)| Span::Scores(low, high)),
    ]
}

fn edit() -> impl Strategy<Value = (ValueType, Edit)> {
    let rule = any::<[bool; 4]>().prop_map(|[if_absent, if_present, if_higher, if_lower]| {
        ScoreRule { if_absent, if_present: if_present && !if_absent, if_higher, if_lower }
    });
    let rule = prop_oneof![2 => Just(ScoreRule::default()), 1 => rule];
    let scored = (elements(), prop::collection::vec(any_score(), 5))
        .prop_map(|(names, scores)| names.into_iter().zip(scores.into_iter().cycle()).collect());
    let of_set = prop_oneof![elements().prop_map(Edit::Add), elements().prop_map(Edit::Remove)];
    let of_sorted_set = prop_oneof![
        4 => (scored, rule.clone()).prop_map(|(members, rule)| Edit::Score { members, rule }),
        2 => (element(), any_score(), rule)
            .prop_map(|(member, by, rule)| Edit::Increment { member, by, rule }),
        1 => elements().prop_map(Edit::Remove),
        1 => span().prop_map(Edit::RemoveSpan),
    ];
    let of_list = prop_oneof![
        6 => (end(), elements(), any::<bool>())
            .prop_map(|(end, elements, creates)| Edit::Push { end, elements, creates }),
        1 => (-9..9_i64, -9..9_i64).prop_map(|(first, last)| Edit::Trim(first, last)),
        1 => (-9..9_i64, element()).prop_map(|(at, element)| Edit::Replace { at, element }),
        1 => (element(), any::<bool>(), element())
            .prop_map(|(beside, after, element)| Edit::Insert { beside, after, element }),
        1 => (element(), -3..4_i64)
            .prop_map(|(element, count)| Edit::RemoveEqual { element, count }),
    ];
    let of_stream = prop_oneof![
        1 => elements().prop_map(|elements| Edit::Push { end: End::Last, elements, creates: true }),
        2 => (0..9_u64, 0..9_u64, prop::collection::vec(element(), 0..4))
            .prop_map(|(at, removed, elements)| Edit::Splice { at, removed, elements }),
    ];
    prop_oneof![
        of_stream.prop_map(|edit| (ValueType::Stream, edit)),
        of_set.prop_map(|edit| (ValueType::Set, edit)),
        of_sorted_set.prop_map(|edit| (ValueType::SortedSet, edit)),
        of_list.prop_map(|edit| (ValueType::List, edit)),
    ]
}

fn key() -> impl Strategy<Value = Bytes> {
    prop::sample::select(vec!["k", "l", "m", "n"]).prop_map(Bytes::from)
}

pub(crate) fn operation() -> impl Strategy<Value = Operation> {
    let take = (key(), prop::sample::select(TYPES.to_vec()), end(), 0..4_u64, any::<u64>())
        .prop_map(|(key, value_type, from, count, seed)| {
            let from = (value_type != ValueType::Set).then_some(from);
            let take = Take { from, count, seed, most_bytes: 500, to: None };
            Operation::Take { key, value_type, take }
        });
    let room = prop::sample::select(vec![500, 5000]);
    let moved = (key(), key(), end(), end(), room).prop_map(|(key, to, from, end, most_bytes)| {
        let take = Take { from: Some(from), count: 1, seed: 0, most_bytes, to: Some((to, end)) };
        Operation::Take { key, value_type: ValueType::List, take }
    });
    prop_oneof![
        12 => (key(), edit())
            .prop_map(|(key, (value_type, edit))| Operation::Edit { key, value_type, edit }),
        3 => take,
        2 => moved,
        1 => (key(), key(), any::<bool>())
            .prop_map(|(from, to, copies)| Operation::Transfer { from, to, copies }),
        1 => (key(), elements(), prop::sample::select(TYPES.to_vec())).prop_map(
            |(key, elements, value_type)| packed(key, value_type, &elements)
        ),
        1 => key().prop_map(|key| set(std::str::from_utf8(&key).unwrap(), "text")),
        1 => key().prop_map(|key| Operation::Delete {
            key, if_version: None, return_previous: false,
        }),
    ]
}

fn packed(key: Bytes, value_type: ValueType, elements: &[Bytes]) -> Operation {
    let elements = elements.iter().map(|element| (&element[..], Score::default()));
    Operation::Set {
        key,
        value: Elements::pack_all(value_type, elements),
        value_type,
        condition: Condition::None,
        ttl: Ttl::Never,
        return_previous: false,
    }
}

/// Elements in the order that users see. Those of a set are sorted by their names here.
type List = Vec<(Bytes, Score)>;

/// Each key with its elements, or `None` for a string.
#[derive(Debug, Clone, Default)]
struct Model(BTreeMap<Bytes, Option<(ValueType, List)>>);

fn number(number: usize) -> CollectionResult {
    CollectionResult { numbers: vec![Some(number as i64)], elements: vec![] }
}

fn is_within<T: PartialOrd>(one: &T, low: &Bound<T>, high: &Bound<T>) -> bool {
    let above = match low {
        Bound::Unbounded => true,
        Bound::Included(low) => one >= low,
        Bound::Excluded(low) => one > low,
    };
    above
        && match high {
            Bound::Unbounded => true,
            Bound::Included(high) => one <= high,
            Bound::Excluded(high) => one < high,
        }
}

fn place(at: i64, len: usize) -> i64 {
    if at < 0 { at + len as i64 } else { at }
}

fn is_in_span(span: &Span, at: usize, len: usize, one: &(Bytes, Score)) -> bool {
    match span {
        Span::Places(first, last) => {
            (place(*first, len)..=place(*last, len)).contains(&(at as i64))
        }
        Span::Scores(low, high) => is_within(&one.1, low, high),
        Span::Names(low, high) => is_within(&one.0, low, high),
    }
}

impl Model {
    fn list(&self, key: &Bytes, wanted: ValueType) -> Result<List, Rejection> {
        match self.0.get(key) {
            None => Ok(vec![]),
            Some(Some((value_type, list))) if *value_type == wanted => Ok(list.clone()),
            Some(_) => Err(Rejection::WrongType),
        }
    }

    fn keep(&mut self, key: &Bytes, value_type: ValueType, mut list: List) {
        match value_type {
            ValueType::Set => list.sort(),
            ValueType::SortedSet => list.sort_by_key(|(member, score)| (*score, member.clone())),
            _ => {}
        }
        self.0.remove(key);
        if !list.is_empty() {
            self.0.insert(key.clone(), Some((value_type, list)));
        }
    }

    fn edit(
        &mut self,
        key: &Bytes,
        of: ValueType,
        edit: &Edit,
    ) -> Result<CollectionResult, Rejection> {
        let mut list = self.list(key, of)?;
        let (len, existed) = (list.len(), self.0.contains_key(key));
        let score_of = |list: &List, name: &Bytes| {
            list.iter().find(|(one, _)| one == name).map(|(_, score)| *score)
        };
        let allows = |rule: &ScoreRule, before: Option<Score>, after: Score| match before {
            None => !rule.if_present,
            Some(before) => {
                !(rule.if_absent
                    || rule.if_higher && after <= before
                    || rule.if_lower && after >= before)
            }
        };
        let picked = match edit {
            Edit::Add(members) => {
                for member in members {
                    if score_of(&list, member).is_none() {
                        list.push((member.clone(), Score::default()));
                    }
                }
                number(list.len() - len)
            }
            Edit::Remove(members) => {
                list.retain(|(member, _)| !members.contains(member));
                number(len - list.len())
            }
            Edit::Score { members, rule } => {
                let mut changed = 0;
                for (member, score) in members {
                    let before = score_of(&list, member);
                    if before != Some(*score) && allows(rule, before, *score) {
                        list.retain(|(one, _)| one != member);
                        list.push((member.clone(), *score));
                        changed += 1;
                    }
                }
                let numbers = vec![Some((list.len() - len) as i64), Some(changed)];
                CollectionResult { numbers, elements: vec![] }
            }
            Edit::Increment { member, by, rule } => {
                let before = score_of(&list, member);
                let sum = before.map_or(0.0, Score::value) + by.value();
                let sum = Score::new(sum).ok_or(Rejection::OutOfRange)?;
                let is_allowed = allows(rule, before, sum);
                if is_allowed {
                    list.retain(|(one, _)| one != member);
                    list.push((member.clone(), sum));
                }
                let elements = is_allowed.then(|| (member.clone(), sum)).into_iter().collect();
                CollectionResult { numbers: vec![], elements }
            }
            Edit::RemoveSpan(span) => {
                let all = std::mem::take(&mut list).into_iter().enumerate();
                list = all
                    .filter(|(at, one)| !is_in_span(span, *at, len, one))
                    .map(|(_, one)| one)
                    .collect();
                number(len - list.len())
            }
            Edit::Trim(first, last) => {
                let span = Span::Places(*first, *last);
                let all = std::mem::take(&mut list).into_iter().enumerate();
                list = all
                    .filter(|(at, one)| is_in_span(&span, *at, len, one))
                    .map(|(_, one)| one)
                    .collect();
                number(len - list.len())
            }
            Edit::Push { end, elements, creates } => {
                for element in elements.iter().filter(|_| *creates || existed) {
                    let at = if *end == End::First { 0 } else { list.len() };
                    list.insert(at, (element.clone(), Score::default()));
                }
                number(list.len())
            }
            Edit::Replace { at, element } => {
                let found = usize::try_from(place(*at, len)).ok().and_then(|at| list.get_mut(at));
                let is_found = found.map(|one| one.0 = element.clone()).is_some();
                CollectionResult {
                    numbers: vec![existed.then_some(is_found.into())],
                    elements: vec![],
                }
            }
            Edit::Insert { beside, after, element } => {
                let at = list.iter().position(|(one, _)| one == beside);
                if let Some(at) = at {
                    list.insert(at + usize::from(*after), (element.clone(), Score::default()));
                }
                let length = if at.is_none() && existed { -1 } else { list.len() as i64 };
                CollectionResult { numbers: vec![Some(length)], elements: vec![] }
            }
            Edit::RemoveEqual { element, count } => {
                let mut left = if *count == 0 { usize::MAX } else { count.unsigned_abs() as usize };
                if *count < 0 {
                    list.reverse();
                }
                list.retain(|(one, _)| {
                    let goes = one == element && left > 0;
                    left -= usize::from(goes);
                    !goes
                });
                if *count < 0 {
                    list.reverse();
                }
                number(len - list.len())
            }
            Edit::Splice { at, removed, elements } => {
                let at = len.min(*at as usize);
                let end = len.min(at + *removed as usize);
                let new = elements.iter().map(|one| (one.clone(), Score::default()));
                if existed {
                    list.splice(at..end, new);
                }
                number(end - at)
            }
        };
        self.keep(key, of, list);
        Ok(picked)
    }

    fn take(
        &mut self,
        key: &Bytes,
        of: ValueType,
        take: &Take,
    ) -> Result<CollectionResult, Rejection> {
        let mut list = self.list(key, of)?;
        let len = list.len();
        if let Some((to, _)) = &take.to {
            if list.is_empty() {
                return Ok(CollectionResult::default());
            }
            self.list(to, ValueType::List)?;
        }
        let mut taken = Vec::new();
        while taken.len() < take.count as usize && !list.is_empty() {
            let at = if take.from == Some(End::Last) { list.len() - 1 } else { 0 };
            taken.push(list.remove(at));
        }
        if taken.iter().map(|(one, _)| one.len() + 16).sum::<usize>() as u64 > take.most_bytes {
            return Err(Rejection::AnswerTooLarge { limit: take.most_bytes });
        }
        self.keep(key, of, list);
        if let Some((to, end)) = &take.to {
            let mut target = self.list(to, ValueType::List)?;
            let at = if *end == End::First { 0 } else { target.len() };
            target.insert(at, taken[0].clone());
            self.keep(to, ValueType::List, target);
        }
        Ok(CollectionResult { numbers: vec![Some(len as i64)], elements: taken })
    }

    fn apply(&mut self, operation: &Operation) -> Option<Result<CollectionResult, Rejection>> {
        match operation {
            Operation::Edit { key, value_type, edit } => Some(self.edit(key, *value_type, edit)),
            Operation::Take { key, value_type, take } => Some(self.take(key, *value_type, take)),
            Operation::Transfer { from, to, copies } => {
                let source = self.0.get(from).cloned();
                let is_found = source.is_some();
                if let Some(value) = source.filter(|_| from != to) {
                    if !copies {
                        self.0.remove(from);
                    }
                    self.0.insert(to.clone(), value);
                }
                Some(Ok(number(is_found.into())))
            }
            Operation::Set { key, value, value_type, .. } if value_type.has_elements() => {
                let elements = Elements::unpack(value, larder_base::time::UnixMillis(0)).unwrap();
                let list = elements.iter().map(|(one, score)| (Bytes::copy_from_slice(one), score));
                self.keep(key, *value_type, list.collect());
                None
            }
            Operation::Set { key, .. } => {
                self.0.insert(key.clone(), None);
                None
            }
            Operation::Delete { key, .. } => {
                self.0.remove(key);
                None
            }
            _ => panic!("not generated"),
        }
    }
}

fn stored(machine: &Machine, key: &Bytes) -> Option<Option<(ValueType, List)>> {
    let query = Query::Get { keyspace: 0, keys: vec![key.clone()] };
    let Found::Values { values, elements, .. } = machine.read(&query).found else { panic!() };
    let found = values[0].as_ref()?;
    let Some(elements) = elements.get(&0) else { return Some(None) };
    let summary = found.summary().unwrap();
    assert_eq!((summary.value_type, summary.count), (found.value_type, elements.len() as u64));
    let mut list: List =
        elements.iter().map(|(one, score)| (Bytes::copy_from_slice(one), score)).collect();
    if found.value_type == ValueType::Set {
        list.sort();
    }
    Some(Some((found.value_type, list)))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    fn elements_are_those_of_plain_lists(
        operations in prop::collection::vec(operation(), 1..80),
        upgrade in 0..40_usize,
    ) {
        let (mut model, mut one, mut other) = (Model::default(), machine(), machine());
        for (at, operation) in operations.into_iter().enumerate() {
            if at == upgrade {
                apply_one(&mut one, Operation::RaiseLevel(PACKED_LEVEL));
                apply_one(&mut other, Operation::RaiseLevel(PACKED_LEVEL));
            }
            let is_random = matches!(
                &operation, Operation::Take { value_type: ValueType::Set, .. }
            );
            let before = (one.revision(), model.clone());
            let outcome = apply_one(&mut one, operation.clone()).outcome;
            prop_assert_eq!(&apply_one(&mut other, operation.clone()).outcome, &outcome);
            if is_random {
                // The model takes the same members.
                if let Outcome::Collection(picked) = outcome
                    && let Operation::Take { key, value_type, .. } = operation
                {
                    let members = picked.elements.into_iter().map(|(member, _)| member).collect();
                    prop_assert!(model.edit(&key, value_type, &Edit::Remove(members)).is_ok());
                }
            } else if let Some(expected) = model.apply(&operation) {
                let expected = expected.map_or_else(Outcome::Rejected, Outcome::Collection);
                prop_assert_eq!(outcome, expected, "{:?}", operation);
            }
            let is_same = model.0 == before.1.0;
            prop_assert!(is_same || one.revision() > before.0, "a change takes a revision");
            one.check_invariants();
            if at % 3 == 0 {
                let snapshot = sections(&other);
                other = restore(&snapshot).unwrap();
                prop_assert_eq!(sections(&other), snapshot);
            }
            prop_assert_eq!(one.state_hash(), other.state_hash());
        }
        prop_assert_eq!(sections(&one), sections(&other));
        for key in ["k", "l", "m", "n"].map(Bytes::from) {
            prop_assert_eq!(stored(&one, &key), model.0.get(&key).cloned());
        }
    }

    #[test]
    fn reads_find_what_plain_lists_have(
        members in prop::collection::btree_map(element(), any_score(), 0..30),
        span in span(), backwards in any::<bool>(), skip in 0..4_u64, most in 0..9_u64,
    ) {
        let mut machine = machine();
        let key = Bytes::from_static(b"z");
        let mut list: List = members.into_iter().collect();
        list.sort_by_key(|(member, score)| (*score, member.clone()));
        if !list.is_empty() {
            let edit = Edit::Score { members: list.clone(), rule: ScoreRule::default() };
            let (key, value_type) = (key.clone(), ValueType::SortedSet);
            apply_one(&mut machine, Operation::Edit { key, value_type, edit });
        }
        let mut look = |wanted| {
            let look = CollectionQuery { value_type: ValueType::SortedSet, wanted };
            let then = vec![TxnOperation::Query(key.clone(), look)];
            let txn = Operation::Txn(Txn { then, ..Txn::default() });
            match apply_one(&mut machine, txn).outcome {
                Outcome::Txn { mut results, .. } => match results.remove(0) {
                    Outcome::Collection(picked) => picked,
                    other => panic!("{other:?}"),
                },
                other => panic!("{other:?}"),
            }
        };
        let len = list.len();
        let is_found = |at: &usize| is_in_span(&span, *at, len, &list[*at]);
        let found: Vec<usize> = (0..len).filter(is_found).collect();
        prop_assert_eq!(look(Wanted::Count(span.clone())).first(), Some(found.len() as i64));
        let mut order = list.clone();
        if backwards {
            order.reverse();
        }
        let by_place = matches!(span, Span::Places(..));
        let expected = order.iter().enumerate().filter(|(at, one)| {
            is_in_span(&span, if by_place { *at } else { 0 }, len, one)
        });
        let expected = expected.map(|(_, one)| one.clone()).skip(skip as usize).take(most as usize);
        let wanted = Wanted::Elements { span: span.clone(), backwards, skip, most };
        prop_assert_eq!(look(wanted).elements, expected.collect::<List>());
        for (at, (member, score)) in order.iter().enumerate() {
            let rank = look(Wanted::Rank { member: member.clone(), backwards });
            let elements = vec![(member.clone(), *score)];
            prop_assert_eq!(rank, CollectionResult { numbers: vec![Some(at as i64)], elements });
        }
        // A scan finds all members once.
        let (mut scanned, mut from) = (Vec::new(), 0);
        loop {
            let part = look(Wanted::Scan { from, count: most });
            from = part.first().unwrap() as u64;
            scanned.extend(part.elements);
            if from == 0 {
                break;
            }
        }
        scanned.sort_by_key(|(member, score)| (*score, member.clone()));
        prop_assert_eq!(scanned, list);
    }
}

#[test]
fn a_logged_scan_returns_a_small_set_whole_only_from_level_5_on() {
    let (mut machine, key, value_type) = (machine(), Bytes::from("set"), ValueType::Set);
    let edit = Edit::Add((0..20).map(|n| n.to_string().into()).collect());
    apply_one(&mut machine, Operation::Edit { key: key.clone(), value_type, edit });
    for (level, expected) in [(4, 10), (5, 20)] {
        apply_one(&mut machine, Operation::RaiseLevel(level));
        let scan = CollectionQuery { value_type, wanted: Wanted::Scan { from: 0, count: 10 } };
        let txn = Txn { then: vec![TxnOperation::Query(key.clone(), scan)], ..Txn::default() };
        let outcome = apply_one(&mut machine, Operation::Txn(txn)).outcome;
        let Outcome::Txn { results, .. } = &outcome else { panic!("{outcome:?}") };
        assert!(
            matches!(&results[0], Outcome::Collection(found) if found.elements.len() == expected)
        );
    }
}

#[test]
fn elements_count_towards_the_cap_and_make_room() {
    let mut machine = machine();
    apply_one(&mut machine, Operation::SetLimits { cap: 100_000, evict: false });
    let push = |key: &'static str, element: &str| Operation::Edit {
        key: key.into(),
        value_type: ValueType::List,
        edit: Edit::Push {
            end: End::Last,
            elements: vec![Bytes::copy_from_slice(element.as_bytes())],
            creates: true,
        },
    };
    for at in 0..50 {
        apply_one(&mut machine, set(&format!("key{at}"), &"x".repeat(1000)));
    }
    let long = "y".repeat(1000);
    let mut refused = None;
    for _ in 0..100 {
        match apply_one(&mut machine, push("queue", &long)).outcome {
            Outcome::Collection(_) => assert!(refused.is_none()),
            Outcome::Rejected(rejection @ Rejection::NoRoom { .. }) => refused = Some(rejection),
            other => panic!("{other:?}"),
        }
        assert!(machine.bytes() <= 100_000);
        machine.check_invariants();
    }
    assert!(refused.is_some(), "a list takes half of a keyspace that evicts");
    assert!(machine.keys() > 40, "the others have the rest");
    let keyspace =
        Operation::SetKeyspace { cap: None, policy: Some(Policy::NoEviction), evict: false };
    apply_one(&mut machine, keyspace);
    let grows = apply_one(&mut machine, push("queue", "z")).outcome;
    assert!(matches!(grows, Outcome::Collection(_)), "without eviction it may take what is free");
    // A list above a lowered cap can be emptied.
    apply_one(&mut machine, Operation::SetLimits { cap: 10_000, evict: true });
    let take = Take { from: Some(End::First), count: 1, seed: 0, most_bytes: ALL, to: None };
    let (key, value_type) = (Bytes::from("queue"), ValueType::List);
    let pop = Operation::Take { key, value_type, take };
    let mut left = 0;
    while let Outcome::Collection(CollectionResult { elements, .. }) =
        apply_one(&mut machine, pop.clone()).outcome
        && !elements.is_empty()
    {
        left += 1;
    }
    assert!(left > 20);
}

#[test]
fn a_batch_stops_at_elements_that_are_too_large() {
    let mut machine = machine();
    let list = |edit| Operation::Edit { key: "l".into(), value_type: ValueType::List, edit };
    let push = |element: &str| {
        let elements = vec![Bytes::copy_from_slice(element.as_bytes())];
        list(Edit::Push { end: End::Last, elements, creates: true })
    };
    let take = Take { from: Some(End::First), count: 1, seed: 0, most_bytes: 50, to: None };
    let take = Operation::Take { key: "l".into(), value_type: ValueType::List, take };
    apply(&mut machine, 0, vec![push("small"), push(&"x".repeat(100))]);
    let batch = vec![take.clone(), take, push("later")];
    let Outcome::Batch(outcomes) = apply_one(&mut machine, Operation::Batch(batch)).outcome else {
        panic!()
    };
    let too_large = Outcome::Rejected(Rejection::AnswerTooLarge { limit: 50 });
    assert!(matches!(&outcomes[0], Outcome::Collection(picked) if picked.elements[0].0 == "small"));
    assert_eq!(outcomes[1..], [too_large.clone(), too_large]);
    let Some(Some((_, rest))) = stored(&machine, &"l".into()) else { panic!() };
    assert_eq!(rest.len(), 1, "what follows waits");
}

fn edit_of(key: &str, value_type: ValueType, edit: Edit) -> Operation {
    Operation::Edit { key: Bytes::copy_from_slice(key.as_bytes()), value_type, edit }
}

#[test]
fn names_among_different_scores_are_found_in_any_tree() {
    let mut one = machine();
    for n in (0..100).rev() {
        let member = format!("{}{n}", if n % 2 == 0 { "z" } else { "a" }).into();
        let members = vec![(member, score(f64::from(n)))];
        let edit = Edit::Score { members, rule: ScoreRule::default() };
        apply_one(&mut one, edit_of("scores", ValueType::SortedSet, edit));
    }
    let mut other = restore(&sections(&one)).unwrap();
    let names = Span::Names(Bound::Included("b".into()), Bound::Unbounded);
    let remove = edit_of("scores", ValueType::SortedSet, Edit::RemoveSpan(names));
    assert_eq!(apply_one(&mut one, remove.clone()), apply_one(&mut other, remove));
    assert_eq!(one.state_hash(), other.state_hash());
}

#[test]
fn members_that_swap_their_scores_are_a_change() {
    let mut machine = machine();
    let scores = |a, b| {
        let members = vec![("a".into(), score(a)), ("b".into(), score(b))];
        edit_of("z", ValueType::SortedSet, Edit::Score { members, rule: ScoreRule::default() })
    };
    let before = apply_one(&mut machine, scores(1.0, 2.0)).revision;
    assert_eq!(apply_one(&mut machine, scores(2.0, 1.0)).revision, before + 1);
    assert_eq!(apply_one(&mut machine, scores(2.0, 1.0)).revision, before + 1);
}

#[test]
fn a_type_is_only_read_in_its_own_ways() {
    let mut machine = machine();
    let elements = (0..100).map(|n: i32| n.to_string().into()).collect();
    let push = Edit::Push { end: End::First, elements, creates: true };
    apply_one(&mut machine, edit_of("l", ValueType::List, push));
    for wanted in [Wanted::Members(vec!["7".into()]), Wanted::Scores(vec!["7".into()])] {
        let look = CollectionQuery { value_type: ValueType::List, wanted };
        let txn = Txn {
            hashed_reads: None,
            staged: None,
            messages: None,
            compares: Vec::new(),
            then: vec![TxnOperation::Query("l".into(), look)],
            otherwise: Vec::new(),
            independent: false,
        };
        let outcome = apply_one(&mut machine, Operation::Txn(txn)).outcome;
        let why = Rejection::Txn { index: 0, rejection: Box::new(Rejection::WrongType) };
        assert_eq!(outcome, Outcome::Rejected(why));
    }
}

#[test]
fn places_may_be_as_far_away_as_numbers_go() {
    let mut machine = machine();
    let elements = (0..3).map(|n: i32| n.to_string().into()).collect();
    let push = Edit::Push { end: End::Last, elements, creates: true };
    apply_one(&mut machine, edit_of("l", ValueType::List, push));
    apply_one(&mut machine, edit_of("l", ValueType::List, Edit::Trim(i64::MIN, i64::MAX)));
    let Some(Some((_, rest))) = stored(&machine, &"l".into()) else { panic!() };
    assert_eq!(rest.len(), 3);
}

#[test]
fn consumers_can_empty_a_full_keyspace() {
    let mut machine = machine();
    apply_one(&mut machine, Operation::SetLimits { cap: 100_000, evict: false });
    let keeps_all =
        Operation::SetKeyspace { cap: None, policy: Some(Policy::NoEviction), evict: false };
    apply_one(&mut machine, keeps_all);
    let edit = |edit| edit_of("jobs", ValueType::Stream, edit);
    let push = || {
        let elements = vec![Bytes::from(vec![b'x'; 1000])];
        edit(Edit::Push { end: End::Last, elements, creates: true })
    };
    while let Outcome::Collection(_) = apply_one(&mut machine, push()).outcome {}
    let mark = |elements: usize| {
        let elements = vec![Bytes::from(vec![b'm'; 100]); elements];
        let then = vec![TxnOperation::Write(edit(Edit::Splice { at: 0, removed: 0, elements }))];
        Operation::Txn(Txn { then, ..Txn::default() })
    };
    assert!(matches!(apply_one(&mut machine, mark(5)).outcome, Outcome::Txn { .. }));
    assert!(matches!(apply_one(&mut machine, push()).outcome, Outcome::Rejected(_)));
    // Marks have a limit, too.
    let refused = apply_one(&mut machine, mark(50)).outcome;
    assert!(matches!(refused, Outcome::Rejected(Rejection::NoRoom { .. })), "{refused:?}");
    machine.check_invariants();
}

/// A thousand clients may wait for memory to send such a reply.
#[test]
fn the_outcomes_of_moves_share_one_copy_of_a_large_element() {
    let (mut machine, value_type) = (machine(), ValueType::List);
    let large = Bytes::from(vec![b'x'; 100_000]);
    let edit = Edit::Push { end: End::Last, elements: vec![large.clone()], creates: true };
    apply_one(&mut machine, Operation::Edit { key: "a".into(), value_type, edit });
    let moves = [("a", "a"), ("a", "b"), ("b", "b"), ("b", "a"), ("a", "a")].map(|(key, to)| {
        let to = Some((to.into(), End::First));
        let take = Take { from: Some(End::Last), count: 1, seed: 0, most_bytes: 200_000, to };
        Operation::Take { key: key.into(), value_type, take }
    });
    let outcomes = apply(&mut machine, 0, moves.into());
    let addresses = outcomes.iter().map(|applied| match &applied.outcome {
        Outcome::Collection(moved) if moved.elements[0].0 == large => moved.elements[0].0.as_ptr(),
        other => panic!("{other:?}"),
    });
    assert_eq!(addresses.collect::<std::collections::BTreeSet<_>>().len(), 1);
}
