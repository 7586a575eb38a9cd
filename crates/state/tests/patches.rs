//! An optimistic transaction overwrites a large string in place, and logs one patch.

use larder_base::time::UnixMillis;
use larder_state::{Operation, OptimisticTxn, Outcome, TouchCondition, TtlChange};
use proptest::{prelude::*, sample::select};

use crate::support::{apply_one, copy, machine_at, set};

const MIB: u64 = 1 << 20;

fn overwrite(key: &'static str, at: u64) -> Operation {
    Operation::Overwrite { key: key.into(), at, part: at.to_string().into() }
}

fn touch(change: TtlChange) -> Operation {
    let condition = TouchCondition::None;
    Operation::Touch { key: "a".into(), change, condition, return_value: false }
}

#[test]
fn thousands_of_bits_copy_their_bitmap_once() {
    let mut machine = machine_at(6);
    apply_one(&mut machine, overwrite("a", MIB));
    let (mut script, mut addresses) = (copy(&machine), Vec::new());
    for at in 0..7000 {
        script.attempt(|script| script.write(overwrite("a", at * 100))).unwrap();
        script.write(touch(TtlChange::Set(1000))).unwrap();
        addresses.push(script.get(&"a".into()).unwrap().value.read(0..1).as_ptr());
    }
    addresses.dedup();
    assert_eq!(addresses.len(), 1);
    let txn = Operation::Txn(script.into_txn().unwrap());
    assert!(txn.count() <= 3 && txn.payload_bytes() < 50_000);
}

fn write() -> impl Strategy<Value = Operation> {
    let transfer = |copies| Operation::Transfer { from: "a".into(), to: "b".into(), copies };
    let others = [TtlChange::Remove, TtlChange::Set(9), TtlChange::At(UnixMillis(-1))].map(touch);
    let others = [&others[..], &[transfer(true), transfer(false), set("b", "")]].concat();
    prop_oneof![
        8 => (select(vec!["a", "b"]), 0..30_u64).prop_map(|(key, at)| overwrite(key, MIB / 4 + at)),
        1 => select(others),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(30))]
    #[test]
    fn merged_writes_have_the_result_of_single_ones(
        level in 5..=6_u32,
        writes in prop::collection::vec((write(), prop::bool::weighted(0.95)), 60),
    ) {
        let mut machine = machine_at(level);
        apply_one(&mut machine, overwrite("a", MIB / 4));
        let (mut script, mut model) = (copy(&machine), machine.clone());
        for (write, is_kept) in writes {
            let run = |script: &mut OptimisticTxn| {
                script.write(write.clone()).ok().filter(|_| is_kept).ok_or(())
            };
            if script.attempt(run).is_ok() {
                apply_one(&mut model, write);
            }
        }
        let values = |txn: &mut OptimisticTxn| {
            ["a", "b"].map(|key| txn.get(&key.into()).map(|found| (found.value, found.deadline)))
        };
        prop_assert!(values(&mut script) == values(&mut copy(&model)));
        let outcome = apply_one(&mut machine, Operation::Txn(script.into_txn().unwrap())).outcome;
        prop_assert!(matches!(outcome, Outcome::Txn { succeeded: true, .. }), "{:?}", outcome);
        prop_assert!(values(&mut copy(&machine)) == values(&mut copy(&model)));
    }
}
