//! Snapshots: written in sections, and read completely or refused.

use bytes::Bytes;
use larder_state::{
    Condition, FEATURE_LEVEL, MAX_SECTION_BYTES, MAX_VALUE_BYTES, Machine, Operation,
    SnapshotDecoder, SnapshotError, Ttl, ValueType,
};

use crate::{
    golden::{full_machine, machine_with_retired_members, small_machine},
    support::{apply, apply_one, open_machine, restore, sections, set},
};

/// Length of the header: kind, version, flags, length, checksum.
const HEAD: usize = 13;
const END: usize = 10;

/// A section with any kind, version, flags and payload, and a valid checksum.
fn section(kind: u16, version: u16, flags: u8, payload: &[u8]) -> Bytes {
    let mut bytes = Vec::new();
    bytes.extend(kind.to_le_bytes());
    bytes.extend(version.to_le_bytes());
    bytes.push(flags);
    bytes.extend((payload.len() as u32).to_le_bytes());
    let crc = crc32c::crc32c_append(crc32c::crc32c(&bytes), payload);
    bytes.extend(crc.to_le_bytes());
    bytes.extend(payload);
    bytes.into()
}

/// Recomputes the end marker after a change. Only a faulty writer could produce such a snapshot.
fn sealed(mut sections: Vec<Bytes>, keys: u64, bytes: u64) -> Vec<Bytes> {
    sections.pop();
    let crc = |section: &Bytes| section.slice(9..HEAD);
    let chain =
        sections.iter().fold(0, |chain, section| crc32c::crc32c_append(chain, &crc(section)));
    let mut payload = Vec::new();
    for mut number in [sections.len() as u64, keys, bytes] {
        while number >= 0x80 {
            payload.push(number as u8 | 0x80);
            number >>= 7;
        }
        payload.push(number as u8);
    }
    payload.extend(chain.to_le_bytes());
    sections.push(section(u16::MAX, 1, 1, &payload));
    sections
}

fn reseal(sections: Vec<Bytes>) -> Vec<Bytes> {
    let machine = small_machine();
    sealed(sections, machine.keys(), machine.bytes())
}

fn payload_of(section: &Bytes) -> Vec<u8> {
    section[HEAD..].to_vec()
}

#[test]
fn an_empty_machine_has_a_snapshot() {
    let restored = restore(&sections(&Machine::new())).unwrap();
    assert_eq!(restored.last_applied(), None);
    assert_eq!(sections(&restored), sections(&Machine::new()));
}

#[test]
fn resealing_matches_the_encoder() {
    let written = sections(&small_machine());
    assert_eq!(reseal(written.clone()), written);
}

#[test]
fn many_keys_stream_in_bounded_sections() {
    let mut machine = open_machine();
    for number in 0..20_000 {
        apply_one(&mut machine, set(&format!("key-{number}"), &"v".repeat(100)));
    }
    for number in 0..3 {
        apply_one(&mut machine, set(&format!("large-{number}"), &"v".repeat(MAX_VALUE_BYTES)));
    }
    let written = sections(&machine);
    assert!(written.len() > END + 8, "{} sections", written.len());
    assert!(written.iter().all(|section| section.len() <= MAX_SECTION_BYTES));
    let restored = restore(&written).unwrap();
    restored.check_invariants();
    assert_eq!(sections(&restored), written);
}

/// A node keeps so much room on its disk while it writes a snapshot.
#[test]
fn the_size_is_known_before() {
    let mut machine = open_machine();
    for round in 0..5 {
        let value = round.to_string().repeat(10_000);
        apply(&mut machine, 5, (0..100).map(|key| set(&key.to_string(), &value)).collect());
    }
    let written: u64 = sections(&machine).iter().map(|section| section.len() as u64).sum();
    let known = machine.snapshot_bytes();
    assert!((written..written * 11 / 10).contains(&known), "{written} bytes, and {known} expected");
}

#[test]
fn a_frozen_state_does_not_change() {
    let mut machine = open_machine();
    apply(&mut machine, 5, (0..1000).map(|n| set(&format!("{n}"), "before")).collect());
    let before = sections(&machine);
    let frozen = machine.freeze();
    let mut half = frozen.sections();
    let first: Vec<Bytes> = half.by_ref().take(3).collect();
    apply(&mut machine, 6, (0..2000).map(|n| set(&format!("{n}"), "after")).collect());
    let all: Vec<Bytes> = first.into_iter().chain(half).collect();
    assert_eq!(all, before);
    assert_eq!((frozen.keys(), frozen.last_applied().map(|at| at.index)), (1000, Some(2)));
}

#[test]
fn every_flipped_bit_is_detected() {
    let written = sections(&small_machine());
    for (place, section) in written.iter().enumerate() {
        for bit in 0..section.len() * 8 {
            let mut flipped = section.to_vec();
            flipped[bit / 8] ^= 1 << (bit % 8);
            let mut damaged = written.clone();
            damaged[place] = flipped.into();
            let error = restore(&damaged).expect_err("a flipped bit was accepted");
            assert!(
                matches!(error, SnapshotError::Damaged { section, .. } if section == place as u64),
                "{error}"
            );
        }
    }
}

#[test]
fn every_truncation_is_detected() {
    let written = sections(&small_machine());
    for place in 0..written.len() {
        for length in 0..written[place].len() {
            let mut damaged = written.clone();
            damaged[place].truncate(length);
            restore(&damaged).expect_err("a truncated section was accepted");
        }
        assert_eq!(
            restore(&written[..place]).unwrap_err(),
            SnapshotError::Unfinished { sections: place as u64 },
            "cut before section {place}"
        );
    }
}

#[test]
fn missing_repeated_and_swapped_sections_are_detected() {
    let mut machine = open_machine();
    for number in 0..6 {
        apply_one(&mut machine, set(&format!("{number}"), &number.to_string().repeat(200 * 1024)));
    }
    let written = sections(&machine);
    assert!(written.len() > END + 2, "the test needs several sections of entries");
    for place in 0..written.len() {
        let mut missing = written.clone();
        missing.remove(place);
        restore(&missing).expect_err("a missing section was accepted");
        let mut repeated = written.clone();
        repeated.insert(place, written[place].clone());
        restore(&repeated).expect_err("a repeated section was accepted");
        for other in 0..place {
            let mut exchanged = written.clone();
            exchanged.swap(place, other);
            restore(&exchanged).expect_err("swapped sections were accepted");
        }
    }
    let mut longer = written.clone();
    longer.push(written[1].clone());
    restore(&longer).expect_err("a section after the end marker was accepted");
}

#[test]
fn sections_of_another_state_are_detected() {
    let (mine, mut other) = (sections(&small_machine()), open_machine());
    apply(&mut other, 7, vec![set("a", "1"), set("b", "2"), set("c", "3"), set("d", "4")]);
    let other = sections(&other);
    for place in 0..mine.len() {
        if mine[place] != other[place] {
            let mut mixed = mine.clone();
            mixed[place] = other[place].clone();
            restore(&mixed).expect_err("a section of another snapshot was accepted");
        }
    }
}

#[test]
fn unknown_sections_are_skipped_only_if_optional() {
    let written = sections(&small_machine());
    for place in 1..written.len() {
        for (kind, version) in [(100, 1), (4242, 9), (10, 3)] {
            let mut newer = written.clone();
            newer.insert(place, section(kind, version, 0, b"what comes next"));
            let restored = restore(&reseal(newer.clone())).unwrap();
            assert_eq!(sections(&restored), written);

            newer[place] = section(kind, version, 1, b"what comes next");
            assert_eq!(
                restore(&reseal(newer)).unwrap_err(),
                SnapshotError::Unknown { section: place as u64, kind, version },
            );
        }
    }
    // The end marker covers optional sections too.
    let mut uncounted = written.clone();
    uncounted.insert(3, section(14, 1, 0, b"slipped in"));
    restore(&uncounted).expect_err("a section missing from the end marker was accepted");
}

#[test]
fn a_required_section_with_a_newer_version_is_refused() {
    let written = sections(&small_machine());
    for place in 0..written.len() - 1 {
        let mut newer = written.clone();
        let kind = u16::from_le_bytes([written[place][0], written[place][1]]);
        newer[place] = section(kind, 3, 1, &payload_of(&written[place]));
        assert_eq!(
            restore(&reseal(newer)).unwrap_err(),
            SnapshotError::Unknown { section: place as u64, kind, version: 3 },
        );
    }
}

#[test]
fn a_newer_feature_level_and_another_group_are_refused() {
    let written = sections(&small_machine());
    let header = |group: u8, level: u8| {
        let mut payload = payload_of(&written[0]);
        let length = payload.len();
        payload[length - 2..].copy_from_slice(&[group, level]);
        let mut sections = written.clone();
        sections[0] = section(1, 1, 1, &payload);
        restore(&reseal(sections))
    };
    assert!(header(0, 1).is_ok());
    assert_eq!(
        header(0, FEATURE_LEVEL as u8 + 1).unwrap_err(),
        SnapshotError::FeatureLevel { found: u64::from(FEATURE_LEVEL) + 1, known: FEATURE_LEVEL }
    );
    assert_eq!(header(3, 1).unwrap_err(), SnapshotError::Group { found: 3 });
    assert!(matches!(header(0, 0), Err(SnapshotError::Inconsistent(_))));
}

/// Valid checksums with invalid content must give an error and never a panic.
#[test]
fn contradictions_are_refused() {
    let written = sections(&small_machine());
    let with = |place: usize, kind: u16, payload: &[u8]| {
        let mut sections = written.clone();
        sections[place] = section(kind, 1, 1, payload);
        restore(&reseal(sections))
    };
    let refused = |place: usize, kind: u16, payload: &[u8]| {
        with(place, kind, payload).expect_err("a contradiction was accepted");
    };
    // A revision that contradicts other sections, a state with keys that is not open, and an
    // unknown flag.
    let state = payload_of(&written[2]);
    let revision = state.iter().position(|byte| *byte == 6).unwrap();
    for (at, value) in [(revision, 5), (revision + 1, 0), (revision + 1, 5)] {
        let mut payload = state.clone();
        payload[at] = value;
        refused(2, 3, &payload);
    }
    for (place, kind) in [(3, 4), (4, 5), (5, 6), (6, 7), (7, 8), (8, 9)] {
        // A truncated session; in other sections, a number without its successors.
        refused(place, kind, &[1]);
        if kind == 8 {
            with(place, kind, &[]).expect("there may be no session");
        } else {
            refused(place, kind, &[]);
        }
        refused(place, kind, &[0xff; 40]);
    }
    // Change each byte of each payload and fix the checksums. The decoder may accept the result
    // only if all invariants hold, and must never panic.
    for (place, original) in written.iter().enumerate().take(written.len() - 1) {
        let kind = u16::from_le_bytes([original[0], original[1]]);
        let payload = payload_of(original);
        for at in 0..payload.len() {
            for value in [0, 1, 2, 0x7f, 0x80, 0xff] {
                let mut changed = payload.clone();
                changed[at] = value;
                if let Ok(machine) = with(place, kind, &changed) {
                    machine.freeze().sections().for_each(drop);
                }
            }
        }
    }
    assert!(
        restore(&sealed(written.clone(), 5, small_machine().bytes())).is_err(),
        "a wrong number of keys was accepted"
    );
    assert!(
        restore(&sealed(written.clone(), 4, 1)).is_err(),
        "a wrong number of bytes was accepted"
    );
}

/// Well-formed snapshots that no log can produce.
#[test]
fn retired_members_and_boot_records_of_strangers_are_refused() {
    let machine = machine_with_retired_members();
    let written = sections(&machine);
    let with = |place: usize, kind: u16, payload: &[u8]| {
        let mut sections = written.clone();
        sections[place] = section(kind, 1, 1, payload);
        restore(&sealed(sections, machine.keys(), machine.bytes()))
    };
    let refused = |result: Result<Machine, SnapshotError>, why: &str| match result {
        Err(SnapshotError::Inconsistent(found)) => assert!(found.contains(why), "{found}"),
        other => panic!("expected Inconsistent, got {other:?}"),
    };
    assert!(with(5, 6, &[2, 9, 10]).is_ok());
    refused(with(5, 6, &[2, 5, 9]), "retired");
    let boots = payload_of(&written[6]);
    assert!(with(6, 7, &boots).is_ok());
    for (at, value) in [(2, b'1'), (3, 6)] {
        let mut payload = boots.clone();
        payload[at] = value;
        refused(with(6, 7, &payload), "boot record");
    }
}

/// In memory a key's order has 48 bits; a snapshot can contain any number.
#[test]
fn orders_too_large_for_a_record_are_refused() {
    let mut machine = open_machine();
    apply_one(&mut machine, set("a", "1"));
    let mut changed = sections(&machine);
    let too_large = [0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x02];
    let mut replace = |kind: u16, behind: &[u8], order: u8, rest: &[u8]| {
        let place = changed
            .iter()
            .position(|one| one[..2] == kind.to_le_bytes())
            .expect("the snapshot has such a section");
        let payload = payload_of(&changed[place]);
        let ending = [behind, &[order], rest].concat();
        let head = payload.strip_suffix(&ending[..]).expect("the payload has this ending");
        let version = u16::from_le_bytes([changed[place][2], changed[place][3]]);
        changed[place] = section(kind, version, 1, &[head, behind, &too_large, rest].concat());
    };
    // First the next order of the keyspace, which precedes the hands, the credit and the ghost
    // buckets; then the order of the key, which precedes its value.
    replace(5, &[], 1, &[0, 0, 0, 0]);
    replace(10, &[1, b'a', 1, 0], 0, &[1, b'1']);
    let error = restore(&sealed(changed, machine.keys(), machine.bytes())).unwrap_err();
    assert!(error.to_string().contains("used up its orders"), "{error}");
}

/// The summary of a collection precedes its elements, and can announce any size.
#[test]
fn a_collection_whose_size_overflows_is_refused() {
    let mut machine = open_machine();
    apply_one(&mut machine, set("a", "1"));
    let mut changed = sections(&machine);
    // The keyspace, the key, its version, the flag of a collection, its order, and a set's summary.
    let payload = [&[0, 1, b'a', 1, 16, 0, 25, ValueType::Set as u8][..], &[0xff; 24]].concat();
    changed[END - 1] = section(10, 1, 1, &payload);
    let error = restore(&sealed(changed, machine.keys(), machine.bytes())).unwrap_err();
    assert!(error.to_string().contains("larger than any memory"), "{error}");
}

/// Each chunk has a section, so a table takes memory in proportion to the snapshot.
#[test]
fn a_ghost_table_without_its_chunks_is_refused() {
    let mut changed = sections(&open_machine());
    let mut keyspaces = payload_of(&changed[4]);
    assert_eq!(keyspaces.pop(), Some(0), "the buckets come last");
    keyspaces.extend([0x80, 0x80, 0x80, 0x80, 0x01]);
    changed[4] = section(5, 1, 1, &keyspaces);
    let error = restore(&sealed(changed, 0, 0)).unwrap_err();
    assert!(error.to_string().contains("lacks chunks"), "{error}");
}

/// The same for a snapshot with every kind of content. An accepted state must also apply further
/// entries.
#[test]
fn damage_and_contradictions_in_a_full_snapshot_are_refused() {
    let machine = full_machine();
    let written = sections(&machine);
    for (place, original) in written.iter().enumerate() {
        for bit in (0..original.len() * 8).step_by(if original.len() > 4096 { 101 } else { 1 }) {
            let mut flipped = original.to_vec();
            flipped[bit / 8] ^= 1 << (bit % 8);
            let mut damaged = written.clone();
            damaged[place] = flipped.into();
            restore(&damaged).expect_err("a flipped bit was accepted");
        }
        let mut missing = written.clone();
        missing.remove(place);
        restore(&missing).expect_err("a missing section was accepted");
        let mut repeated = written.clone();
        repeated.insert(place, original.clone());
        restore(&repeated).expect_err("a repeated section was accepted");
    }
    let mut taken = 0;
    for (place, original) in written.iter().enumerate().take(written.len() - 1) {
        let (kind, version) = (
            u16::from_le_bytes([original[0], original[1]]),
            u16::from_le_bytes([original[2], original[3]]),
        );
        let payload = payload_of(original);
        for at in 0..payload.len().min(256) {
            for value in [0, 1, 2, 0x7f, 0x80, 0xff] {
                let mut changed = payload.clone();
                changed[at] = value;
                let mut sections = written.clone();
                sections[place] = section(kind, version, 1, &changed);
                let resealed = sealed(sections, machine.keys(), machine.bytes());
                let Ok(mut machine) = restore(&resealed) else { continue };
                taken += 1;
                machine.freeze().sections().for_each(drop);
                if machine.is_open() {
                    let now = machine.clock().0;
                    apply(&mut machine, now, vec![set("new", "1"), set("a", "2")]);
                    apply(&mut machine, now, vec![]);
                }
            }
        }
    }
    assert!(taken > 0, "some changed numbers must be accepted");
}

#[test]
fn an_error_is_final() {
    let written = sections(&small_machine());
    let mut decoder = SnapshotDecoder::new();
    let error = decoder.push(written[1].clone()).unwrap_err();
    assert_eq!(error, SnapshotError::Order { kind: 2, after: 0 });
    for section in written {
        assert_eq!(decoder.push(section).unwrap_err(), error);
    }
    assert_eq!(decoder.finish().unwrap_err(), error);
}

/// A restored value must not keep its section in memory.
#[test]
fn restored_values_do_not_share_their_section() {
    let mut machine = open_machine();
    apply_one(
        &mut machine,
        Operation::Set {
            key: Bytes::from_static(b"k"),
            value: Bytes::from_static(b"small"),
            condition: Condition::None,
            ttl: Ttl::Never,
            value_type: ValueType::String,
            return_previous: false,
        },
    );
    let written = sections(&machine);
    let restored = restore(&written).unwrap();
    assert!(written.iter().all(Bytes::is_unique));
    assert_eq!(restored.keys(), 1);
}
