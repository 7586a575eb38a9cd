//! A change of a large string takes the memory of its pages, and no more.

use larder_state::{Machine, Operation, Outcome};
use tikv_jemalloc_ctl::thread::{allocatedp, deallocatedp};

use crate::support::{apply_one, copy, machine_at, multi, set};

const MIB: usize = 1 << 20;
/// Two pages, and the small allocations of a command.
const FEW_PAGES: u64 = 64 * 1024;

fn overwrite(key: &str, at: usize) -> Operation {
    Operation::Overwrite { key: key.to_owned().into(), at: at as u64, part: "yy".into() }
}

fn with_string(level: u32, bytes: usize) -> Machine {
    let mut machine = machine_at(level);
    apply_one(&mut machine, Operation::SetValueLimit(64 * MIB as u64));
    apply_one(&mut machine, set("a", &"x".repeat(bytes)));
    machine
}

fn allocated_by(run: impl FnOnce()) -> u64 {
    let allocated = allocatedp::read().unwrap();
    let before = allocated.get();
    run();
    allocated.get() - before
}

#[test]
fn a_small_change_allocates_and_releases_only_its_pages() {
    for (level, bytes) in [(7, MIB), (8, 100_000), (8, MIB), (8, 30 * MIB)] {
        let mut machine = with_string(level, bytes);
        // Within a page, across two, and at the end.
        for at in [5, 64 * 1024 - 1, bytes] {
            let write = || overwrite("a", at);
            for write in [write(), multi([write()])] {
                let _snapshot = machine.freeze();
                machine.take_released();
                let allocated = allocated_by(|| drop(apply_one(&mut machine, write)));
                assert!(allocated < FEW_PAGES, "{allocated} bytes for {at} of {bytes}");
                assert!((1..FEW_PAGES).contains(&machine.take_released()));
            }
            let allocated = allocated_by(|| {
                let mut script = copy(&machine);
                assert!(script.get(&"a".into()).is_some());
                script.write(write()).unwrap();
                assert!(level < 8 || script.has_room());
                apply_one(&mut machine, Operation::Txn(script.into_txn().unwrap()));
            });
            assert!(allocated < 2 * FEW_PAGES, "{allocated} bytes for {at} of {bytes}");
        }
    }
}

#[test]
fn a_script_copies_a_page_once() {
    let mut script = copy(&with_string(8, MIB));
    let allocated = allocated_by(|| (0..100).for_each(|at| drop(script.write(overwrite("a", at)))));
    assert!(allocated < 100 * 4096, "{allocated}");
}

#[test]
fn a_changed_string_keeps_no_old_pages() {
    let mut machine = with_string(8, 4 * MIB);
    let mut revision = 0;
    for at in (0..4 * MIB - 50_000).step_by(10_000) {
        revision = apply_one(&mut machine, overwrite("a", at)).revision;
    }
    apply_one(&mut machine, Operation::TrimHistory(revision));
    let (counted, freed) = (machine.bytes(), deallocatedp::read().unwrap());
    let before = freed.get();
    drop(machine);
    assert!((counted..counted + counted / 20).contains(&(freed.get() - before)));
}

#[test]
fn the_allowance_counts_pages_from_level_8() {
    let admits = |level, parts: usize| {
        let mut machine = machine_at(level);
        let keys: Vec<_> = (0..40).map(|key| key.to_string()).collect();
        keys.iter().for_each(|key| drop(apply_one(&mut machine, overwrite(key, MIB))));
        let of_key = |key| (0..parts).map(move |part| overwrite(key, part * 20_000));
        let all = multi(keys.iter().flat_map(|key| of_key(key)));
        matches!(apply_one(&mut machine, all).outcome, Outcome::Txn { .. })
    };
    assert_eq!(
        [admits(7, 1), admits(8, 1), admits(8, 10), admits(8, 20)],
        [false, true, true, false]
    );
}
