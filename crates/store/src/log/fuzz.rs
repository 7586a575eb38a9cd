//! Fuzzes the recovery of the log from its segment files.

use std::{fs, path::Path, sync::Arc};

use bytes::Bytes;
use uuid::Uuid;

use super::{
    LogOptions, Position, Record,
    mark::{MarkRecord, Marker, Owner},
    memory::ReadLimit,
    recover::{self, Opened},
    segment::{Header, encode_record},
};
use crate::{
    FileSyncer, StoreError,
    fuzz::{Harness, TempDir, join, pieces, take, within},
};

/// The first piece of the input is the mark: the first index, and the purged, synced and committed
/// positions. Each further piece begins with one of the kinds below. The harness adds the
/// checksums.
pub const SEGMENTS: Harness = Harness { corpus, run };

/// Begins a segment with a number and a first index.
const HEADER: u8 = 0;
/// The term, the index, the kind and the payload of a record.
const RECORD: u8 = 1;
/// Bytes of the segment, as they are.
const RAW: u8 = 2;

const OWNER: Owner = Owner { incarnation: Uuid::from_u128(1), group: 0 };

fn corpus() -> Vec<Vec<u8>> {
    let numbers = |kind: u8, numbers: [u64; 2]| {
        [&[kind], numbers.map(u64::to_be_bytes).as_flattened()].concat()
    };
    let record = |term, index| [&numbers(RECORD, [term, index])[..], b"\x01payload"].concat();
    let segments = [
        numbers(HEADER, [1, 0]),
        record(1, 0),
        record(1, 1),
        record(2, 2),
        numbers(HEADER, [2, 3]),
        record(2, 3),
        record(2, 4),
        vec![RAW, 0, 0, 0, 40, 7, 7],
    ];
    let (purged, synced) = (numbers(1, [1, 1]), numbers(1, [2, 3]));
    let mark = [&2_u64.to_be_bytes()[..], &purged, &synced, &synced].concat();
    [Vec::new(), mark].map(|mark| join([&mark].into_iter().chain(&segments))).into()
}

fn number(input: &mut &[u8]) -> u64 {
    u64::from_be_bytes(take(input))
}

fn mark_of(mut piece: &[u8]) -> MarkRecord {
    let first = number(&mut piece);
    let [purged, synced, committed] = [(); 3].map(|()| {
        let ([flag], term, index) = (take(&mut piece), number(&mut piece), number(&mut piece));
        (flag & 1 == 1).then_some(Position { term, index })
    });
    MarkRecord { first, purged, synced, committed }
}

/// Writes the segment files, and returns their records.
fn write_segments(dir: &Path, pieces: &[&[u8]]) -> Vec<Record> {
    let (mut files, mut records, mut sum) = (vec![Vec::new()], Vec::new(), 0);
    for mut piece in pieces.iter().copied() {
        let bytes = match take::<1>(&mut piece)[0] % 3 {
            HEADER => {
                let (number, first) = (number(&mut piece), number(&mut piece));
                let bytes;
                (bytes, sum) = Header { owner: OWNER, number, id: 0, first }.encode();
                files.push(Vec::new());
                bytes
            }
            RECORD => {
                let (term, index, [kind]) =
                    (number(&mut piece), number(&mut piece), take(&mut piece));
                let record = Record { index, term, kind, payload: Bytes::copy_from_slice(piece) };
                let fields;
                (fields, sum) = encode_record(sum, &record);
                records.push(record);
                [&fields, piece].concat()
            }
            _ => piece.to_vec(),
        };
        files.last_mut().expect("there is a file").extend(bytes);
    }
    for (name, bytes) in files.iter().enumerate() {
        fs::write(dir.join(name.to_string()), bytes).expect("the file can be written");
    }
    records
}

fn run(input: &[u8]) -> bool {
    let (dir, pieces, syncer) = (TempDir::create(), pieces(input), Arc::new(FileSyncer));
    let (log, mark_path, mark) = (dir.0.join("log"), dir.0.join("mark"), mark_of(pieces[0]));
    fs::create_dir(&log).expect("the directory can be created");
    let written = write_segments(&log, &pieces[1..]);
    let marker =
        Marker::create(&mark_path, OWNER, syncer.clone()).expect("the mark can be created");
    marker.change_durably(|record| *record = mark).expect("the mark can be written");
    let options =
        LogOptions { segment_bytes: Some(4096), ..LogOptions::new(&dir.0, OWNER.incarnation) };
    let open = || -> Result<_, StoreError> {
        recover::open(&log, OWNER, &Marker::open(&mark_path, OWNER, syncer.clone())?, &options)
    };
    let limit = 64 * 1024 + 4096 * pieces.len() + 16 * input.len();
    let Ok(Opened { memory, segments, .. }) = within(limit, open) else { return false };

    let (mut found, indexes) = (Vec::new(), memory.first..memory.next());
    let hole =
        segments.read(indexes.start, indexes.end, &mut ReadLimit::new(usize::MAX), &mut found);
    assert_eq!(hole.ok(), Some(None), "the log has opened, and cannot be read");
    assert!(found.iter().map(|record| record.index).eq(indexes));
    assert!(found.is_sorted_by_key(|record| record.term));
    assert!(found.iter().all(|record| written.contains(record)));
    if let Some(synced) = mark.synced.filter(|synced| synced.index >= mark.first) {
        assert!(found.iter().any(|record| record.position() == synced), "a synced entry is lost");
    }
    let again = open().expect("a log that has opened opens again");
    assert_eq!((again.memory.first, again.memory.last), (memory.first, memory.last));
    true
}
