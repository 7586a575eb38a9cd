//! Lack of room aborts a transaction, and its size has one limit whatever its form.

use bytes::Bytes;
use larder_base::error::Rejection;
use larder_state::{
    CollectionQuery, Command, Edit, End, HashEdit, Operation, Outcome, Score, ScoreRule, Span, Txn,
    TxnOperation, ValueLimit, ValueType, Wanted,
};

use crate::support::{apply_one, copy, machine_at, multi, set};

fn of_list(edit: Edit) -> Operation {
    Operation::Edit { key: "queue".into(), value_type: ValueType::List, edit }
}

fn push(elements: Vec<Bytes>) -> Operation {
    of_list(Edit::Push { end: End::Last, elements, creates: true })
}

#[test]
fn a_job_stays_where_it_is_if_its_list_has_no_room() {
    for (level, stays) in [(5, false), (6, true)] {
        let mut machine = machine_at(level);
        apply_one(&mut machine, Operation::SetBudget(1 << 20));
        apply_one(&mut machine, set("job", "1"));
        let push = push(vec![vec![0; 10_000].into()]);
        while let Outcome::Collection(_) = apply_one(&mut machine, push.clone()).outcome {}
        let take =
            Operation::Delete { key: "job".into(), if_version: None, return_previous: false };
        let outcome = apply_one(&mut machine, multi([take, push])).outcome;
        assert_eq!(matches!(outcome, Outcome::Rejected(Rejection::NoRoom { .. })), stays);
        assert_eq!(copy(&machine).get(&"job".into()).is_some(), stays);
    }
}

#[test]
fn an_answer_that_is_too_large_takes_back_all_writes() {
    let edit = |value_type, edit| {
        TxnOperation::Write(Operation::Edit { key: "k".into(), value_type, edit })
    };
    let query = |key: &'static str, value_type, wanted| {
        TxnOperation::Query(key.into(), CollectionQuery { value_type, wanted })
    };
    let member = Bytes::from(vec![0; 100_000]);
    let repeated = Wanted::Random { count: 100, repeats: true, seed: 0 };
    let all = Wanted::Elements { span: Span::ALL, backwards: false, skip: 0, most: u64::MAX };
    let increment = Edit::Increment {
        member: member.clone(),
        by: Score::default(),
        rule: ScoreRule::default(),
    };
    for mut then in [
        vec![edit(ValueType::Set, Edit::Add(vec![member])), query("k", ValueType::Set, repeated)],
        vec![edit(ValueType::SortedSet, increment); 50],
        vec![query("queue", ValueType::List, all)],
    ] {
        let mut machine = machine_at(6);
        apply_one(&mut machine, push(vec![Bytes::new(); 130_000]));
        then.insert(0, TxnOperation::Write(set("job", "1")));
        let txn = Operation::Txn(Txn { then, independent: true, ..Txn::default() });
        let outcome = apply_one(&mut machine, txn).outcome;
        assert!(matches!(outcome, Outcome::Rejected(Rejection::AnswerTooLarge { .. })));
        assert_eq!(copy(&machine).get(&"job".into()), None);
    }
}

#[test]
fn a_transaction_cannot_return_millions_of_tiny_elements() {
    let all = Wanted::Elements { span: Span::ALL, backwards: false, skip: 0, most: u64::MAX };
    let all = CollectionQuery { value_type: ValueType::List, wanted: all };
    let limit = ValueLimit::of_memory(256 << 20);
    let most = limit.answered_elements() / 1000;
    for (level, reads, is_applied) in [(8, most, true), (8, most + 1, false), (7, most + 1, true)] {
        let mut machine = machine_at(level);
        apply_one(&mut machine, Operation::SetValueLimit(limit.bytes() as u64));
        apply_one(&mut machine, push(vec![Bytes::new(); 1000]));
        let mut then = vec![TxnOperation::Query("queue".into(), all.clone()); reads];
        then.insert(0, TxnOperation::Write(set("job", "1")));
        let txn = Operation::Txn(Txn { then, independent: true, ..Txn::default() });
        let outcome = apply_one(&mut machine, txn).outcome;
        assert_eq!(outcome.elements(), if is_applied { reads * 1000 } else { 0 });
        assert_eq!(copy(&machine).get(&"job".into()).is_some(), is_applied);
    }
}

#[test]
fn every_form_of_a_write_has_the_same_size() {
    let limit = ValueLimit::of_memory(256 << 20);
    let forms: [fn(Vec<Bytes>) -> Operation; 4] = [
        push,
        |all| multi([push(all)]),
        |all| Operation::EditHash { key: "queue".into(), edit: HashEdit::Delete(all) },
        |all| Operation::Edit {
            key: "queue".into(),
            value_type: ValueType::Set,
            edit: Edit::Remove(all),
        },
    ];
    for form in forms {
        let fits = |count, bytes| {
            Command::new(form(vec![vec![0; bytes].into(); count])).validate_write(limit).is_ok()
        };
        for bytes in [100, 100_000, limit.bytes()] {
            let count = (limit.write_bytes() - "queue".len()) / bytes;
            assert!(fits(count, bytes) && !fits(count + 1, bytes), "{bytes}");
        }
        assert!(fits(limit.elements(), 1) && !fits(limit.elements() + 1, 1));
    }
}
