//! Fuzzes the codecs of the state.
//!
//! The corpus has the golden records, which Larder's encoders wrote. Each new operation gets such a
//! record, and so enters the corpus.

use std::{collections::BTreeMap, fmt::Debug, sync::LazyLock};

use bytes::Bytes;

pub use crate::snapshot::fuzz::SECTIONS;
use crate::{
    Command, DecodeError, FEATURE_LEVEL, LogPosition, MAX_VALUE_BYTES, Machine, Operation, Stamp,
    codec::{
        count_commands, decode_applied, decode_changes, decode_command, decode_entry,
        decode_membership, decode_table, encode_applied, encode_changes, encode_command,
        encode_entry, encode_membership, encode_table,
    },
    snapshot::fuzz::{golden_machines, restore},
    time::UnixMillis,
};
use larder_base::fuzz::{Harness, take, within};

/// The input is a log entry.
pub const ENTRIES: Harness = Harness { corpus: entries, run: run_entry };
/// The input is the index of a state in [`MACHINES`], and a command. A valid command is applied,
/// because apply decodes what a command carries: fields, elements, staged operations and copies.
pub const COMMANDS: Harness = Harness { corpus: commands, run: run_command };
/// The input is a membership.
pub const MEMBERSHIPS: Harness = Harness {
    corpus: || golden("membership-"),
    run: |input| decode_exactly(input, decode_membership, encode_membership).is_some(),
};
/// The input is the result of a command.
pub const OUTCOMES: Harness = Harness {
    corpus: || golden("applied-"),
    run: |input| decode_exactly(input, decode_applied, encode_applied).is_some(),
};
/// The input is a list of changes for a watch.
pub const CHANGES: Harness = Harness { corpus: changes, run: run_changes };
/// The input is a table of shards.
pub const TABLES: Harness = Harness { corpus: tables, run: run_table };

/// What a byte of a record may allocate. An operation or an outcome may have a single byte.
pub(crate) const BYTES_PER_BYTE: usize = 512;

const GOLDEN: &str = concat!(
    include_str!("../../tests/golden/codec-v1.txt"),
    include_str!("../../tests/golden/move-v1.txt"),
    include_str!("../../tests/golden/table-v3.txt"),
);

/// The records of a golden file whose names begin with `prefix`.
pub(crate) fn records(file: &str, prefix: &str) -> Vec<Vec<u8>> {
    let lines = file.lines().filter(|line| line.starts_with(prefix));
    let bytes = |(_, digits): (&str, &str)| {
        let byte = |at| u8::from_str_radix(&digits[at..at + 2], 16).expect("a record is in hex");
        (0..digits.len()).step_by(2).map(byte).collect()
    };
    lines.filter_map(|line| line.split_once(' ')).map(bytes).collect()
}

fn golden(prefix: &str) -> Vec<Vec<u8>> {
    records(GOLDEN, prefix)
}

/// A state for each type of the key `key`, and the states of the golden snapshots.
pub static MACHINES: LazyLock<Vec<Machine>> = LazyLock::new(|| {
    let with_key = |name: &str| {
        let record = golden(&format!("command-{name} ")).remove(0);
        let write = decode_command(record.into()).expect("a golden command is valid").operation;
        let mut machine = Machine::new();
        for operation in [Operation::Open, Operation::RaiseLevel(FEATURE_LEVEL), write] {
            apply(&mut machine, Command::new(operation));
        }
        machine
    };
    let writes = [
        "set",
        "set-hash",
        "edit-put",
        "elements-add",
        "elements-set-scores",
        "elements-push",
        "stream-add",
    ];
    writes.into_iter().map(with_key).chain(golden_machines()).collect()
});

/// Applies a command in the next entry, and checks that its result can be encoded.
pub(crate) fn apply(machine: &mut Machine, command: Command) {
    let next = |last: LogPosition| LogPosition { index: last.index + 1, ..last };
    let at = machine.last_applied().map(next).unwrap_or_default();
    let stamp = Stamp { now: UnixMillis(machine.clock().0 + 1), access_hints: Vec::new() };
    for applied in machine.apply(at, &stamp, vec![command]) {
        assert_eq!(decode_applied(encode_applied(&applied)), Ok(applied));
    }
}

fn decode<T>(input: &[u8], decode: fn(Bytes) -> Result<T, DecodeError>) -> Option<T> {
    within(BYTES_PER_BYTE * input.len(), || decode(Bytes::copy_from_slice(input))).ok()
}

/// Decodes a record, and checks that the input is its only encoding.
fn decode_exactly<T: Debug>(
    input: &[u8],
    decoder: fn(Bytes) -> Result<T, DecodeError>,
    encoder: fn(&T) -> Bytes,
) -> Option<T> {
    let record = decode(input, decoder)?;
    assert_eq!(encoder(&record), input, "{record:?} has two encodings");
    Some(record)
}

/// All golden commands. The records of a move also have results.
pub(crate) fn golden_commands() -> Vec<Bytes> {
    let records = [golden("command-"), golden("record-")].concat().into_iter().map(Bytes::from);
    records.filter(|record| decode_command(record.clone()).is_ok()).collect()
}

fn entries() -> Vec<Vec<u8>> {
    let entry = |commands| encode_entry(&Stamp::default(), commands).into();
    golden_commands().chunks(3).map(entry).chain(golden("entry-")).collect()
}

fn run_entry(input: &[u8]) -> bool {
    let count = count_commands(&Bytes::copy_from_slice(input));
    let encode = |(stamp, commands): &(Stamp, Vec<Command>)| {
        encode_entry(stamp, &commands.iter().map(encode_command).collect::<Vec<_>>())
    };
    let Some((_, commands)) = decode_exactly(input, decode_entry, encode) else { return false };
    assert_eq!(count, commands.len() as u64);
    true
}

fn commands() -> Vec<Vec<u8>> {
    let commands = golden_commands().into_iter().enumerate();
    commands.map(|(index, command)| [&[index as u8], &command[..]].concat()).collect()
}

fn run_command(mut input: &[u8]) -> bool {
    let [index] = take(&mut input);
    let Some(mut command) = decode_exactly(input, decode_command, encode_command) else {
        return false;
    };
    let mut machine = MACHINES[usize::from(index) % MACHINES.len()].clone();
    if !machine.keyspaces.contains_key(&command.keyspace) {
        command.keyspace = 0;
    }
    let limit = BYTES_PER_BYTE * input.len();
    // What a leader checks before it proposes the command of another node.
    let is_valid = within(limit, || command.validate()).is_ok()
        && !command.operation.is_leaders_own()
        && command.level() <= machine.feature_level();
    if is_valid && command.operation.count() <= 64 {
        // Each operation may write at the end of the largest value.
        let values = 8 * MAX_VALUE_BYTES * command.operation.count().max(1);
        within(limit + values, || apply(&mut machine, command));
        machine.check_invariants();
        restore(machine.freeze().sections()).expect("the snapshot of a state can be read");
    }
    true
}

fn changes() -> Vec<Vec<u8>> {
    let encode = |machine: &Machine| {
        let changes: Vec<_> = machine.history.iter().cloned().collect();
        encode_changes(&changes, &BTreeMap::new(), false).into()
    };
    MACHINES.iter().map(encode).collect()
}

fn run_changes(input: &[u8]) -> bool {
    let Some(changes) = decode(input, decode_changes) else { return false };
    let again = decode_changes(encode_changes(&changes, &BTreeMap::new(), false));
    let again = again.expect("encoded changes can be decoded");
    assert_eq!(again.len(), changes.len());
    for (again, change) in again.iter().zip(&changes) {
        assert_eq!((again.position(), again.key()), (change.position(), change.key()));
        assert_eq!((again.before(), again.after()), (change.before(), change.after()));
    }
    true
}

fn tables() -> Vec<Vec<u8>> {
    let tables = MACHINES.iter().filter_map(Machine::shard_table);
    tables.map(|table| encode_table(table).into()).chain(golden("table")).collect()
}

fn run_table(input: &[u8]) -> bool {
    let Some(table) = decode(input, decode_table) else { return false };
    assert_eq!(decode_table(encode_table(&table)), Ok(table));
    true
}
