//! The parts of an optimistic transaction that fail, such as scripts, leave no trace in it.

use bytes::Bytes;
use larder_state::{Machine, Operation, OptimisticTxn, Outcome};
use proptest::prelude::*;

use crate::support::{apply, copy, open_machine, set, timed_operation};

#[derive(Debug, Clone)]
enum Step {
    Write(Operation),
    /// Some steps, and whether they are kept.
    Attempt(Vec<Step>, bool),
}

fn step() -> impl Strategy<Value = Step> {
    let replaces = prop::sample::select(vec!["a", "b"]).prop_map(|key| set(key, "1"));
    let counts = prop::sample::select(vec!["a", "b"]).prop_map(|key| Operation::Increment {
        key: key.into(),
        delta: 1,
        initial: 0,
        ttl_ms: None,
    });
    // What depends on a version differs on a copy, where all writes share one.
    let other = timed_operation().prop_filter("plain, without versions", |one| {
        let text = format!("{one:?}");
        one.is_plain() && !text.contains("IfVersion") && !text.contains("if_version: Some")
    });
    prop_oneof![replaces, counts, other].prop_map(Step::Write).prop_recursive(3, 16, 4, |inner| {
        (prop::collection::vec(inner, 0..4), any::<bool>())
            .prop_map(|(steps, is_kept)| Step::Attempt(steps, is_kept))
    })
}

/// Runs steps on a copy, and on a state that is cloned for each attempt. Collects their keys.
fn run(steps: &[Step], txn: &mut OptimisticTxn, model: &mut Machine, keys: &mut Vec<Bytes>) {
    for step in steps {
        match step {
            Step::Write(operation) => {
                keys.extend(operation.keys().cloned());
                let expected = apply(model, 0, vec![operation.clone()]).remove(0).outcome;
                let outcome = txn.write(operation.clone());
                assert_eq!(outcome.is_err(), matches!(expected, Outcome::Rejected(_)), "{step:?}");
            }
            Step::Attempt(steps, is_kept) => {
                let before = model.clone();
                let attempt = |txn: &mut OptimisticTxn| {
                    run(steps, txn, model, keys);
                    is_kept.then_some(()).ok_or(())
                };
                if txn.attempt(attempt).is_err() {
                    *model = before;
                }
            }
        }
    }
}

fn values(
    txn: &mut OptimisticTxn,
    keys: &[Bytes],
) -> Vec<impl PartialEq + std::fmt::Debug + use<>> {
    keys.iter()
        .map(|key| txn.get(key).map(|found| (found.value.into_bytes(), found.deadline)))
        .collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1000))]
    #[test]
    fn a_failed_attempt_takes_back_its_own_writes_and_no_others(
        steps in prop::collection::vec(step(), 1..8),
    ) {
        let mut machine = open_machine();
        apply(&mut machine, 0, vec![Operation::RaiseLevel(3)]);
        apply(&mut machine, 0, vec![set("a", "7")]);
        let (mut txn, mut model, mut keys) = (copy(&machine), machine.clone(), Vec::new());
        run(&steps, &mut txn, &mut model, &mut keys);
        let expected = values(&mut copy(&model), &keys);
        prop_assert_eq!(&values(&mut txn, &keys), &expected);
        if let Some(txn) = txn.into_txn() {
            let outcome = apply(&mut machine, 0, vec![Operation::Txn(txn)]).remove(0).outcome;
            prop_assert!(matches!(outcome, Outcome::Txn { succeeded: true, .. }), "{:?}", outcome);
        }
        prop_assert_eq!(&values(&mut copy(&machine), &keys), &expected);
    }
}
