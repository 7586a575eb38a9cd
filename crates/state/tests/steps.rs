//! The time of an entry: its estimate follows what the keys hold, and apply ends an entry or a
//! batch that has done more.

use bytes::Bytes;
use larder_state::{
    CollectionQuery, Command, Cost, Edit, End, LONG_STEPS, MAX_VALUE_BYTES, Machine, Operation,
    Outcome, STOPPING_LEVEL, Score, ScoreRule, Span, Take, Txn, TxnOperation, ValueType, Wanted,
};

use crate::support::{apply, apply_commands, apply_one, in_session, machine_at, set, stamp};

const MANY: usize = 50_000;

fn edit(key: &'static str, value_type: ValueType, edit: Edit) -> Operation {
    Operation::Edit { key: key.into(), value_type, edit }
}

/// Fills a list and a sorted set.
fn fill(list: &'static str, sorted: &'static str, count: usize) -> Vec<Operation> {
    let elements: Vec<Bytes> = (0..count).map(|nth| nth.to_string().into()).collect();
    let members = elements.iter().map(|one| (one.clone(), Score::default())).collect();
    vec![
        edit(list, ValueType::List, Edit::Push { end: End::Last, elements, creates: true }),
        edit(sorted, ValueType::SortedSet, Edit::Score { members, rule: ScoreRule::default() }),
    ]
}

fn filled(level: u32, count: usize) -> Machine {
    let mut machine = machine_at(level);
    apply(&mut machine, 0, fill("list", "sorted", count));
    machine
}

fn search() -> Operation {
    edit("list", ValueType::List, Edit::RemoveEqual { element: "none".into(), count: 0 })
}

fn read(wanted: Wanted) -> Operation {
    let query = CollectionQuery { value_type: ValueType::List, wanted };
    Operation::Txn(Txn { then: vec![TxnOperation::Query("list".into(), query)], ..Txn::default() })
}

fn range(span: Span) -> Operation {
    read(Wanted::Elements { span, backwards: false, skip: 0, most: u64::MAX })
}

/// Operations that visit all elements of a key.
fn visits() -> [Operation; 5] {
    let from = Some(End::First);
    let take = Take { from, count: u64::MAX, seed: 0, most_bytes: u64::MAX, to: None };
    [
        search(),
        range(Span::ALL),
        read(Wanted::Find { element: "none".into(), from: 1, most: 1, compared: u64::MAX }),
        edit("sorted", ValueType::SortedSet, Edit::RemoveSpan(Span::ALL)),
        Operation::Take { key: "sorted".into(), value_type: ValueType::SortedSet, take },
    ]
}

/// The steps of the last operation of an entry.
fn steps(machine: &Machine, entry: impl IntoIterator<Item = Operation>) -> usize {
    let commands: Vec<_> = entry.into_iter().map(Command::new).collect();
    Cost::of_entry(&commands, machine).last().unwrap().steps
}

#[test]
fn an_estimate_follows_the_elements_that_an_operation_meets() {
    let (few, many) = (filled(STOPPING_LEVEL, 10), filled(STOPPING_LEVEL, MANY));
    let mut elsewhere = machine_at(STOPPING_LEVEL);
    apply(&mut elsewhere, 0, fill("a", "b", MANY));
    let renames = [("a", "list"), ("b", "sorted")].map(|(from, to)| Operation::Transfer {
        from: from.into(),
        to: to.into(),
        copies: false,
    });
    for operation in visits() {
        assert!(steps(&few, [operation.clone()]) <= 5, "{operation:?}");
        for (machine, earlier) in [
            (&many, Vec::new()),
            (&few, fill("list", "sorted", MANY)),
            (&elsewhere, renames.to_vec()),
        ] {
            let steps = steps(machine, earlier.into_iter().chain([operation.clone()]));
            assert!(steps >= MANY / 64, "{steps} steps of {operation:?}");
        }
    }
    let remove = |span| edit("sorted", ValueType::SortedSet, Edit::RemoveSpan(span));
    assert!(steps(&many, [remove(Span::ALL)]) > LONG_STEPS);
    for small in [remove(Span::Places(0, 9)), range(Span::Places(0, 9))] {
        assert!(steps(&many, [small]) <= 5);
    }
}

/// How many outcomes precede the postponed ones.
fn done<'a>(outcomes: impl DoubleEndedIterator<Item = &'a Outcome>) -> usize {
    let done: Vec<_> = outcomes.rev().skip_while(|one| one.is_postponed()).collect();
    assert!(!done.iter().any(|one| matches!(one, Outcome::Rejected(_))));
    done.len()
}

fn done_of_batch(outcome: &Outcome) -> usize {
    let Outcome::Batch(outcomes) = outcome else { panic!("{outcome:?}") };
    done(outcomes.iter())
}

#[test]
fn an_entry_and_a_batch_end_once_they_have_visited_many_elements() {
    let [before, now] = [STOPPING_LEVEL - 1, STOPPING_LEVEL].map(|level| filled(level, MANY));
    for (operation, expected) in visits().into_iter().zip([11, 3, 11, 1, 1]) {
        for (machine, expected) in [(&before, 12), (&now, expected)] {
            let all = vec![operation.clone(); 12];
            let applied = apply(&mut machine.clone(), 0, all.clone());
            assert_eq!(done(applied.iter().map(|one| &one.outcome)), expected, "{operation:?}");
            let batch = apply_one(&mut machine.clone(), Operation::Batch(all)).outcome;
            assert_eq!(done_of_batch(&batch), expected, "{operation:?}");
        }
    }
}

#[test]
fn a_batch_stops_only_before_an_open_ended_operation_and_not_in_a_session() {
    let mut machine = filled(STOPPING_LEVEL, MANY);
    apply_one(&mut machine, set("large", &"x".repeat(MAX_VALUE_BYTES)));
    apply_one(&mut machine, set("small", "x"));
    let take = |key: &'static str| Operation::Delete {
        key: key.into(),
        if_version: None,
        return_previous: true,
    };
    let all = vec![take("large"), take("small"), set("a", ""), take("a"), set("b", "")];
    assert_eq!(done_of_batch(&apply_one(&mut machine, Operation::Batch(all)).outcome), 3);
    assert_eq!(machine.keys(), 3, "the operations after the stop have no effect");

    apply_one(&mut machine, Operation::OpenSession { session: 1, idle_ms: 1000 });
    let batch = Command::new(Operation::Batch(vec![search(); 12]));
    let batch = Command { session: in_session(1, 1, 1), ..batch };
    assert_eq!(done_of_batch(&apply_commands(&mut machine, stamp(0), vec![batch])[0].outcome), 12);
}
