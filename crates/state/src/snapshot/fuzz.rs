//! Fuzzes the decoder of a snapshot's sections.

use bytes::Bytes;

use super::{
    END, SnapshotDecoder, SnapshotError, VERSION,
    section::{Section, SectionWriter, chain},
};
use crate::{
    Command, Machine, Operation, Ttl, TxnOperation, ValueType,
    codec::encode_txn_operation,
    fuzz::{BYTES_PER_BYTE, MACHINES, apply, records},
};
use larder_base::fuzz::{Harness, join, pieces, take, within};

/// Each piece of the input is the kind of a section, and its payload. The harness adds the
/// checksums. The end marker has the kind 255, and lacks its count of sections.
pub const SECTIONS: Harness = Harness { corpus, run };

/// Restores a state.
pub(crate) fn restore(sections: impl IntoIterator<Item = Bytes>) -> Result<Machine, SnapshotError> {
    let mut decoder = SnapshotDecoder::new();
    sections.into_iter().try_for_each(|section| decoder.push(section))?;
    decoder.finish()
}

/// The states of the golden snapshots that have the bytes of all their sections.
pub(crate) fn golden_machines() -> [Machine; 6] {
    let files = [
        include_str!("../../tests/golden/snapshot-v1.txt"),
        include_str!("../../tests/golden/snapshot-elements-v1.txt"),
        include_str!("../../tests/golden/snapshot-fields-v1.txt"),
        include_str!("../../tests/golden/snapshot-members-v1.txt"),
        include_str!("../../tests/golden/snapshot-source-v1.txt"),
        include_str!("../../tests/golden/snapshot-target-v1.txt"),
    ];
    files.map(|file| {
        let sections = records(file, "section-").into_iter().map(Bytes::from);
        restore(sections).expect("a golden snapshot is valid")
    })
}

/// A state with a ghost table and a staged operation.
fn after_evictions() -> Machine {
    let set = |key: u8| Operation::Set {
        key: vec![key].into(),
        value: "value".into(),
        condition: Default::default(),
        ttl: Ttl::Never,
        value_type: ValueType::String,
        return_previous: false,
    };
    let mut machine = MACHINES[0].clone();
    apply(&mut machine, Command::new(set(1)));
    let staged = encode_txn_operation(&TxnOperation::Write(set(2)));
    apply(&mut machine, Command::new(Operation::Stage { id: 1, operations: vec![staged] }));
    machine.keyspaces.values_mut().for_each(|keyspace| keyspace.ghost.put(7, 8));
    machine
}

fn corpus() -> Vec<Vec<u8>> {
    let piece = |section: Bytes| {
        let Section { kind, payload, .. } =
            Section::parse(&section, 0).expect("it was just written");
        let payload = if kind == END { &payload[1..payload.len() - 4] } else { &payload };
        [&[kind as u8], payload].concat()
    };
    let machines = MACHINES.iter().cloned().chain([after_evictions()]);
    machines.map(|machine| join(machine.freeze().sections().map(piece))).collect()
}

fn run(input: &[u8]) -> bool {
    let (mut sections, mut checksums) = (Vec::new(), 0);
    for mut piece in pieces(input) {
        let kind = match take(&mut piece) {
            [u8::MAX] => END,
            [kind] => kind.into(),
        };
        let mut section = SectionWriter::new(kind, VERSION, piece.len());
        if kind == END {
            section.out.varint(sections.len() as u64);
            section.out.raw(piece);
            section.out.u32_le(checksums);
        } else {
            section.out.raw(piece);
        }
        let (section, checksum) = section.finish();
        checksums = chain(checksums, checksum);
        sections.push(section);
    }
    let Ok(machine) = within(64 * 1024 + BYTES_PER_BYTE * input.len(), || restore(sections)) else {
        return false;
    };
    machine.check_invariants();
    let written: Vec<_> = machine.freeze().sections().collect();
    let again = restore(written.clone()).expect("the snapshot of a restored state can be read");
    assert!(again.freeze().sections().eq(written), "a restored state writes another snapshot");
    true
}
