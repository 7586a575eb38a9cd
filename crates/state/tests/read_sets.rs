//! A hashed read set needs only the history of its own keyspace.

use larder_state::{Command, Operation, Outcome, database_id};

use crate::support::{apply_commands, apply_one, copy, machine_at, restore, sections, set, stamp};

#[test]
fn the_writes_of_another_keyspace_are_no_conflict() {
    for (level, is_changed, succeeds) in [(5, false, false), (6, false, true), (6, true, false)] {
        let mut machine = machine_at(level);
        apply_one(&mut machine, Operation::SetBudget(8 << 20));
        apply_one(&mut machine, set("7", "old"));
        let mut script = copy(&machine);
        (0..100).for_each(|nth| drop(script.get(&nth.to_string().into())));
        script.write(set("sum", "1")).unwrap();
        let txn = Operation::Txn(script.into_txn().unwrap());
        if is_changed {
            apply_one(&mut machine, set("7", "new"));
        }
        let large = Command::new(set("large", &"x".repeat(1 << 20)));
        let large = Command { keyspace: database_id("1").unwrap(), ..large };
        apply_commands(&mut machine, stamp(0), vec![large; 2]);
        for mut machine in [restore(&sections(&machine)).unwrap(), machine] {
            let outcome = apply_one(&mut machine, txn.clone()).outcome;
            assert_eq!(outcome, Outcome::Txn { succeeded: succeeds, results: vec![] }, "{level}");
        }
    }
}
