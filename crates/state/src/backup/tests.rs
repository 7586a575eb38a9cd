//! Tests of the format. The golden file was made without this code.

use super::*;
use crate::{
    Command, Edit, End as ListEnd, FEATURE_LEVEL, Fields, Found, LogPosition, Machine, Operation,
    Query, Stamp, Ttl, ValueType, time::UnixMillis,
};
use bytes::Bytes;

const GOLDEN: &[u8] = include_bytes!("golden-v1.backup");

/// What a backup says first, its keys with the numbers of their keyspaces, and what it says last.
type Content = (Head, Vec<(usize, BackupKey)>, End);

/// Reads a backup that arrives in chunks of this size.
fn read(backup: &[u8], chunk: usize) -> Result<Content, BackupError> {
    let (mut decoder, mut head, mut keys) = (Decoder::default(), None, Vec::new());
    for bytes in backup.chunks(chunk) {
        decoder.push(bytes);
        while let Some(part) = decoder.next_part()? {
            match part {
                BackupSection::Head(first) => head = Some(first),
                BackupSection::Keys(some) => {
                    keys.extend(some.read()?.into_iter().map(|key| (some.keyspace, key)));
                }
            }
        }
    }
    let end = decoder.finish()?;
    Ok((head.unwrap(), keys, end))
}

fn string(key: &'static [u8], value: &'static [u8], expires: Option<i64>) -> BackupKey {
    let value = BackupValue::String(Bytes::from_static(value));
    BackupKey { key: Bytes::from_static(key), value, expires: expires.map(UnixMillis) }
}

fn hash(
    key: &'static [u8],
    fields: &[(&'static [u8], &'static [u8])],
    expires: Option<i64>,
) -> BackupKey {
    let field = |(name, value): &(&'static [u8], &'static [u8])| {
        (Bytes::from_static(name), Bytes::from_static(value))
    };
    let value = BackupValue::Hash(fields.iter().map(field).collect());
    BackupKey { key: Bytes::from_static(key), value, expires: expires.map(UnixMillis) }
}

#[test]
fn every_release_reads_version_1() {
    for chunk in [1, 7, GOLDEN.len()] {
        let (head, keys, end) = read(GOLDEN, chunk).unwrap();
        assert_eq!(
            (head.release.as_str(), head.date_ms, head.revision, head.keys, head.cap_bytes),
            ("0.1.0", 1_766_000_000_000, 42, 4, 1_048_576)
        );
        let [default, sessions] = &head.keyspaces[..] else { panic!("{head:?}") };
        assert_eq!((&*default.name, &*default.policy), ("default", "noeviction"));
        assert_eq!((&*sessions.name, sessions.cap_bytes), ("sessions", 65_536));
        assert_eq!(
            keys,
            [
                (0, string(b"a", b"", None)),
                (0, hash(b"b", &[(b"name", b"Ada"), (b"", b"\xff")], None)),
                (1, string(b"\0\xff", b"value", Some(1_766_000_060_000))),
                (1, hash(b"h", &[(b"f", b"1")], Some(1_766_000_090_000))),
            ]
        );
        assert_eq!((end.keys, end.bytes), (4, 26));
    }
}

#[test]
fn every_truncation_and_every_changed_byte_is_found() {
    for length in 0..GOLDEN.len() {
        let why = read(&GOLDEN[..length], 64).unwrap_err();
        let expected = if length == 0 {
            matches!(why, BackupError::Foreign { .. })
        } else {
            matches!(why, BackupError::Truncated { bytes } if bytes == length as u64)
        };
        assert!(expected, "{length}: {why}");
    }
    for at in 0..GOLDEN.len() {
        let mut changed = GOLDEN.to_vec();
        changed[at] ^= 1;
        assert!(read(&changed, 64).is_err(), "byte {at}");
    }
    let longer = [GOLDEN, b"x"].concat();
    assert!(matches!(read(&longer, 64), Err(BackupError::Damaged { .. })));
}

#[test]
fn other_files_and_newer_backups_are_named() {
    let why = |file: &[u8]| read(file, 64).unwrap_err().to_string();
    assert!(why(b"\x1f\x8b and so on").contains("gunzip"));
    assert!(why(b"REDIS0011 and so on").contains("larder import"));
    assert!(why(b"VALKEY080 and so on").contains("larder import"));
    assert!(why(b"{\"key\":\"k\",\"value\":\"v\"}").contains("larder load"));
    assert!(why(b"hello").contains("larder backup"));
    let mut newer = GOLDEN.to_vec();
    newer[8] = 2;
    assert!(why(&newer).contains("version 2"), "{}", why(&newer));
    // A part of an unknown kind counts only if it is required.
    let with_part = |flags: u16| {
        let mut out = Vec::new();
        let writer = Writer::begin(&mut out, &Head::default()).unwrap();
        let mut end = writer.end;
        let part = [&9_u16.to_le_bytes()[..], &flags.to_le_bytes(), &1_u32.to_le_bytes()].concat();
        let sum = checksum(&part, b"?");
        end.add(sum, 0);
        out.extend([&part[..], &sum.to_le_bytes(), b"?"].concat());
        let end = serde_json::to_vec(&end).unwrap();
        let mut head = [&END.to_le_bytes()[..], &REQUIRED.to_le_bytes()].concat();
        head.extend((end.len() as u32).to_le_bytes());
        let sum = checksum(&head, &end);
        out.extend([&head[..], &sum.to_le_bytes(), &end].concat());
        out
    };
    assert!(read(&with_part(0), 64).is_ok());
    assert!(why(&with_part(REQUIRED)).contains("a newer release"));
}

#[test]
fn what_is_written_is_read() {
    const KEYS: usize = 20_000;
    let mut machine = Machine::new();
    let set = |i: usize| {
        let (value_type, value) = match i % 3 {
            0 => (ValueType::Hash, Fields::pack([(&b"f"[..], &b"1"[..]), (&b""[..], &b""[..])])),
            _ => (ValueType::String, vec![i as u8; i % 100].into()),
        };
        let ttl = if i.is_multiple_of(2) { Ttl::Never } else { Ttl::After(60_000 + i as u64) };
        Operation::Set {
            key: format!("{i:06}").into(),
            value,
            value_type,
            condition: Default::default(),
            ttl,
            return_previous: false,
        }
    };
    let commands = std::iter::once(Operation::Open).chain((0..KEYS).map(set)).map(Command::new);
    let stamp = Stamp { now: UnixMillis(1_000), access_hints: Vec::new() };
    machine.apply(LogPosition::default(), &stamp, commands.collect());
    let Found::Everything(all, limits) = machine.read(&Query::Everything).found else { panic!() };
    assert_eq!((all.len(), limits.bytes), (1, machine.bytes()));
    let mut out = Vec::new();
    let mut writer = Writer::begin(&mut out, &Head::default()).unwrap();
    let mut parts = 0;
    for part in key_parts(0, all[0].1.clone(), 500) {
        writer.keys(&part).unwrap();
        parts += 1;
    }
    assert!(parts > 2, "{parts}");
    let length = writer.finish().unwrap();
    assert_eq!(length, out.len() as u64);
    let (_, keys, end) = read(&out, 10_000).unwrap();
    assert_eq!((keys.len(), end.keys, end.parts), (KEYS, KEYS as u64, parts + 1));
    for (i, (_, found)) in keys.into_iter().enumerate() {
        assert_eq!(found.key, format!("{i:06}"));
        let expires = (i % 2 == 1).then_some(UnixMillis(1_000 + 60_000 + i as i64 + 500));
        assert_eq!(found.expires, expires);
        match found.value {
            BackupValue::Hash(fields) if i % 3 == 0 => assert_eq!(fields.len(), 2),
            BackupValue::String(value) if i % 3 > 0 => assert_eq!(value, vec![i as u8; i % 100]),
            other => panic!("{i}: {other:?}"),
        }
    }
}

#[test]
fn a_key_in_several_parts_is_read() {
    let elements: Vec<Bytes> = (0..40_000).map(|i| format!("element {i:024}").into()).collect();
    let push = |elements: &[Bytes]| Operation::Edit {
        key: "list".into(),
        value_type: ValueType::List,
        edit: Edit::Push { end: ListEnd::Last, elements: elements.to_vec(), creates: true },
    };
    let commands = [Operation::Open, Operation::RaiseLevel(FEATURE_LEVEL)];
    let commands = commands.into_iter().chain(elements.chunks(1000).map(push)).map(Command::new);
    let mut machine = Machine::new();
    let stamp = Stamp { now: UnixMillis(1_000), access_hints: Vec::new() };
    machine.apply(LogPosition::default(), &stamp, commands.collect());
    let Found::Everything(all, _) = machine.read(&Query::Everything).found else { panic!() };
    let mut out = Vec::new();
    let mut writer = Writer::begin(&mut out, &Head::default()).unwrap();
    key_parts(0, all[0].1.clone(), 0).for_each(|part| writer.keys(&part).unwrap());
    writer.finish().unwrap();
    let (_, items, end) = read(&out, 10_000).unwrap();
    assert!(items.len() > 2, "{}", items.len());
    assert_eq!(end.keys, 1, "it counts once");
    let found = items.into_iter().flat_map(|(_, item)| match item.value {
        BackupValue::Elements { elements, .. } => elements,
        other => panic!("{other:?}"),
    });
    assert!(found.map(|(element, _)| element).eq(elements));
}
