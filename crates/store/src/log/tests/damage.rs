//! The state after a crash, a power cut or a disk fault, and how the next start handles it.

use std::{ops::Range, path::PathBuf};

use super::{
    super::{
        segment::{self, End, HEADER_BYTES, Header},
        spares::Spares,
    },
    *,
};

fn set_mark(dir: &Path, change: impl FnOnce(&mut mark::MarkRecord)) {
    let owner = Owner { incarnation: INCARNATION, group: 0 };
    Marker::open(&layout::mark(dir), owner, Arc::new(FileSyncer))
        .unwrap()
        .change_durably(change)
        .unwrap();
}

/// The segment files in order, with the place of each record.
fn segments(dir: &Path) -> Vec<(PathBuf, Vec<Range<usize>>)> {
    let mut found = Vec::new();
    for entry in fs::read_dir(layout::log(dir)).unwrap() {
        let path = entry.unwrap().path();
        let bytes = fs::read(&path).unwrap();
        let Ok((header, _)) = Header::decode(&bytes[..HEADER_BYTES.min(bytes.len())]) else {
            continue;
        };
        let (mut at, mut records) = (HEADER_BYTES, Vec::new());
        while let Some(length) = bytes.get(at..at + 4) {
            match segment::record_length(length.try_into().unwrap()) {
                Ok(length) => records.push(at..at + length),
                Err(End::Clean) => break,
                Err(End::Broken(why)) => panic!("{why}"),
            }
            at += records.last().unwrap().len();
        }
        found.push((header.number, (path, records)));
    }
    found.sort_by_key(|(number, _)| *number);
    found.into_iter().map(|(_, segment)| segment).collect()
}

/// A closed log directory with these entries.
fn written(records: Vec<Record>) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let (log, _) = open(&dir);
    append(&log, records);
    drop(log);
    dir
}

#[test]
fn a_torn_end_is_removed_wherever_it_is_torn() {
    let whole = [records(0..5, 1, 100), records(5..6, 1, 30)].concat();
    let dir = written(whole.clone());
    let (path, places) = segments(dir.path()).pop().unwrap();
    let bytes = fs::read(&path).unwrap();
    let last = places.last().unwrap().clone();
    // Cut the record at each byte, once followed by zeros and once at the end of the file. Also
    // flip each byte.
    let zeros = last.clone().map(|at| {
        let mut torn = bytes.clone();
        torn[at..].fill(0);
        torn
    });
    let short = last.clone().map(|at| bytes[..at].to_vec());
    let flips = last.clone().map(|at| {
        let mut torn = bytes.clone();
        torn[at] ^= 0x20;
        torn
    });
    for torn in zeros.chain(short).chain(flips) {
        fs::write(&path, torn).unwrap();
        set_mark(dir.path(), |mark| mark.synced = Some(at(1, 4)));
        let (log, recovered) = open(&dir);
        assert_eq!(recovered.last, Some(at(1, 4)));
        assert_eq!(all(&log), whole[..5]);
    }
    // The removed entry does not reappear.
    let (log, _) = open(&dir);
    append(&log, records(5..7, 2, 20));
    drop(log);
    assert_eq!(all(&open(&dir).0), [whole[..5].to_vec(), records(5..7, 2, 20)].concat());
}

#[test]
fn valid_entries_behind_a_torn_one_are_removed_for_good() {
    // The last two segments hold entries that were never acknowledged.
    for torn in [20, 100, 119] {
        let dir = written(records(0..150, 1, 300));
        let mut index = 0;
        for (path, places) in segments(dir.path()) {
            if let Some(place) =
                (index..).zip(places.clone()).find_map(|(i, place)| (i == torn).then_some(place))
            {
                let mut bytes = fs::read(&path).unwrap();
                bytes[place.end - 1] ^= 1;
                fs::write(&path, bytes).unwrap();
            }
            index += places.len() as u64;
        }
        set_mark(dir.path(), |mark| mark.synced = Some(at(1, torn - 1)));
        let (log, recovered) = open(&dir);
        assert_eq!(recovered.last, Some(at(1, torn - 1)));
        // The leader sends the same entry again.
        append(&log, records(torn..torn + 1, 1, 300));
        drop(log);
        assert_eq!(all(&open(&dir).0), records(0..torn + 1, 1, 300));
    }
}

#[test]
fn a_log_shorter_than_its_mark_is_refused_with_the_missing_entries() {
    let dir = written(records(0..10, 1, 100));
    set_mark(dir.path(), |mark| mark.synced = Some(at(1, 12)));
    for _ in 0..2 {
        let error = Log::open(options(&dir)).err().unwrap();
        assert!(
            matches!(error, StoreError::BelowMark { first_missing: 10, last_synced: 12, .. }),
            "{error}"
        );
        assert!(error.to_string().contains("entries 10 to 12"), "{error}");
    }
}

#[test]
fn any_flipped_byte_in_synced_entries_is_refused() {
    let dir = written(records(0..10, 1, 100));
    let (path, places) = segments(dir.path()).pop().unwrap();
    let bytes = fs::read(&path).unwrap();
    for byte in 0..places.last().unwrap().end {
        let mut damaged = bytes.clone();
        damaged[byte] ^= 0x10;
        fs::write(&path, damaged).unwrap();
        let error = Log::open(options(&dir)).err().unwrap();
        let first = places.iter().position(|place| byte < place.end).unwrap() as u64;
        let first = if byte < HEADER_BYTES { 0 } else { first };
        let found =
            matches!(error, StoreError::BelowMark { first_missing, .. } if first_missing == first);
        assert!(found, "byte {byte}: {error}");
    }
    fs::write(&path, bytes).unwrap();
    assert_eq!(all(&open(&dir).0), records(0..10, 1, 100));
}

#[test]
fn a_missing_short_or_foreign_segment_is_refused() {
    let dir = written(records(0..150, 1, 300));
    let all_segments = segments(dir.path());
    assert!(all_segments.len() > 2);
    let mut first = 0;
    for (path, places) in &all_segments {
        let bytes = fs::read(path).unwrap();
        let refused = |first: u64| {
            let error = Log::open(options(&dir)).err().unwrap();
            let found = matches!(error, StoreError::BelowMark { first_missing, .. } if first_missing == first);
            assert!(found, "{error}");
            assert!(
                error.to_string().contains("give it an empty one"),
                "the error says what to do: {error}"
            );
        };
        fs::remove_file(path).unwrap();
        refused(first);
        fs::write(path, &bytes[..places[1].end]).unwrap();
        refused(first + 2);
        fs::write(path, &bytes).unwrap();
        first += places.len() as u64;
    }
    let other = tempfile::tempdir().unwrap();
    let options_of_other = LogOptions { incarnation: Uuid::from_u128(5), ..options(&other) };
    let log = Log::open(options_of_other).unwrap().0;
    append(&log, records(0..1, 1, 10));
    drop(log);
    fs::copy(&segments(other.path())[0].0, layout::log(dir.path()).join("99999999")).unwrap();
    assert!(matches!(Log::open(options(&dir)), Err(StoreError::OtherIncarnation { .. })));
}

#[test]
fn two_segments_with_the_same_number_are_refused() {
    let dir = written(records(0..150, 1, 300));
    let (path, _) = segments(dir.path()).pop().unwrap();
    let copy = path.with_file_name("999");
    fs::copy(&path, &copy).unwrap();
    let error = Log::open(options(&dir)).err().unwrap();
    assert!(error.to_string().contains("same segment number"), "{error}");
    fs::remove_file(copy).unwrap();
    assert_eq!(all(&open(&dir).0), records(0..150, 1, 300));
}

#[test]
fn a_segment_that_begins_within_an_earlier_one_is_refused() {
    let dir = written(records(0..150, 1, 300));
    let (path, _) = segments(dir.path()).pop().unwrap();
    let (header, _) = Header::decode(&fs::read(&path).unwrap()[..HEADER_BYTES]).unwrap();
    let overlapping = Header { number: header.number + 1, first: 149, ..header };
    fs::write(path.with_file_name("999"), overlapping.encode().0).unwrap();
    let error = Log::open(options(&dir)).err().unwrap();
    assert!(error.to_string().contains("within an earlier segment"), "{error}");
}

#[test]
fn a_log_in_an_older_format_is_refused_with_advice() {
    let dir = written(records(0..3, 1, 10));
    let path = layout::format(dir.path());
    let mut bytes = fs::read(&path).unwrap();
    bytes[11] = 1;
    let body = bytes.len() - 4;
    let sum = crc32c::crc32c(&bytes[..body]);
    bytes[body..].copy_from_slice(&sum.to_be_bytes());
    fs::write(&path, bytes).unwrap();
    let error = Log::open(options(&dir)).err().unwrap();
    assert!(matches!(error, StoreError::OlderFormat { found: 1, .. }), "{error}");
    assert!(error.to_string().contains("give this node an empty directory"), "{error}");
}

#[test]
fn an_entry_whose_term_differs_from_the_mark_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let (log, _) = open(&dir);
    append(&log, records(0..10, 1, 100));
    drop(log);
    set_mark(dir.path(), |mark| mark.synced = Some(at(2, 6)));
    let error = Log::open(options(&dir)).err().unwrap();
    assert!(matches!(error, StoreError::Damaged { .. }), "{error}");
}

#[test]
fn a_vote_survives_damage_to_either_slot_but_not_to_both() {
    let dir = tempfile::tempdir().unwrap();
    let (log, _) = open(&dir);
    wait(|done| log.save_vote(vote(6), done)).unwrap();
    wait(|done| log.save_vote(vote(7), done)).unwrap();
    drop(log);
    let path = dir.path().join("vote");
    let whole = fs::read(&path).unwrap();
    let damage = |slots: &[usize]| {
        let mut bytes = whole.clone();
        for slot in slots {
            bytes[slot * 4096 + 30] ^= 1;
        }
        fs::write(&path, bytes).unwrap();
    };
    for slot in 0..2 {
        damage(&[slot]);
        assert_eq!(open(&dir).1.vote, Some(vote(7)));
    }
    damage(&[0, 1]);
    let error = Log::open(options(&dir)).err().unwrap();
    assert!(matches!(error, StoreError::Damaged { .. }), "{error}");
}

#[test]
fn another_incarnation_a_newer_format_and_garbage_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    drop(open(&dir));
    let other = LogOptions { incarnation: Uuid::from_u128(1), ..options(&dir) };
    assert!(matches!(Log::open(other), Err(StoreError::OtherIncarnation { .. })));
    let path = dir.path().join("format");
    let whole = fs::read(&path).unwrap();
    for at in 0..whole.len() {
        let mut bytes = whole.clone();
        bytes[at] ^= 0x40;
        fs::write(&path, &bytes).unwrap();
        let error = Log::open(options(&dir)).err().unwrap();
        let newer = matches!(error, StoreError::NewerFormat { .. });
        assert!(newer == (8..12).contains(&at), "byte {at}: {error}");
        fs::write(&path, &whole[..at]).unwrap();
        assert!(matches!(Log::open(options(&dir)), Err(StoreError::Damaged { .. })));
    }
}

#[test]
fn an_interrupted_creation_starts_over() {
    let whole = tempfile::tempdir().unwrap();
    drop(open(&whole));
    for parts in [&[][..], &["log"], &["log", "vote"], &["log", "vote", "mark"]] {
        let dir = tempfile::tempdir().unwrap();
        Format { stage: Stage::Creating, incarnation: INCARNATION }.write(dir.path()).unwrap();
        for part in parts {
            let from = whole.path().join(part);
            if from.is_dir() {
                copy_dir(&from, &dir.path().join(part));
            } else {
                fs::copy(from, dir.path().join(part)).unwrap();
            }
        }
        let (log, recovered) = open(&dir);
        assert_eq!(recovered, Recovered::default());
        append(&log, records(0..2, 1, 10));
    }
}

/// The directory of a process killed while a step waits for its `nth` sync of the log. `None` if
/// the step needs fewer syncs.
fn killed_at(
    nth: u64,
    prepare: impl FnOnce(&Log),
    step: impl FnOnce(&Log, Done),
) -> Option<TempDir> {
    let dir = tempfile::tempdir().unwrap();
    let (log, faults) = open_with_faults(&dir);
    prepare(&log);
    faults.hold_from(faults.log_syncs.load(SeqCst) + nth);
    let (done, finished) = waiter();
    step(&log, done);
    while faults.arrived.load(SeqCst) == 0 {
        if let Ok(result) = finished.try_recv() {
            result.unwrap();
            return None;
        }
        thread::yield_now();
    }
    let copy = tempfile::tempdir().unwrap();
    copy_dir(dir.path(), copy.path());
    faults.release();
    Some(copy)
}

#[test]
fn a_kill_at_any_step_of_a_truncation_leaves_no_hole() {
    let mut steps = 0;
    let truncate = |log: &Log, done| log.truncate_after(Some(19), done);
    while let Some(dir) = killed_at(steps + 1, |log| append(log, records(0..200, 1, 500)), truncate)
    {
        steps += 1;
        let (log, recovered) = open(&dir);
        let last = recovered.last.unwrap().index;
        assert!((19..200).contains(&last));
        assert_eq!(all(&log), records(0..last + 1, 1, 500));
        wait(|done| log.truncate_after(Some(19), done)).unwrap();
        append(&log, records(20..22, 2, 500));
        drop(log);
        assert_eq!(all(&open(&dir).0), [records(0..20, 1, 500), records(20..22, 2, 500)].concat());
    }
    assert!(steps > 5, "each segment loses its header in a separate step: {steps}");
}

#[test]
fn a_log_opens_after_a_kill_during_a_purge() {
    for purged in [0, 19, 31, 60, 98, 99] {
        let dir = written(records(0..100, 1, 500));
        set_mark(dir.path(), |mark| (mark.first, mark.purged) = (purged + 1, Some(at(1, purged))));
        for _ in 0..2 {
            let (log, recovered) = open(&dir);
            assert_eq!((recovered.purged, recovered.last), (Some(at(1, purged)), Some(at(1, 99))));
            assert_eq!(all(&log), records(purged + 1..100, 1, 500));
        }
        let (log, _) = open(&dir);
        append(&log, records(100..140, 2, 500));
        drop(log);
        let left = [records(purged + 1..100, 1, 500), records(100..140, 2, 500)].concat();
        assert_eq!(all(&open(&dir).0), left);
    }
}

#[test]
fn a_kill_after_purging_beyond_the_end_leaves_an_empty_log() {
    let prepare = |log: &Log| {
        append(log, records(0..30, 1, 500));
        wait(|done| log.purge(at(4, 50), done)).unwrap();
    };
    let dir = killed_at(1, prepare, |log, done| log.append(records(51..53, 4, 500), done).unwrap())
        .unwrap();
    let (log, recovered) = open(&dir);
    assert_eq!(recovered.purged, Some(at(4, 50)));
    assert!(all(&log).iter().all(|r| r.index > 50));
    drop(log);
    // The same without later appends, so that no old segment was reused.
    let dir = tempfile::tempdir().unwrap();
    let (log, _) = open(&dir);
    prepare(&log);
    drop(log);
    for next in [51, 52] {
        let (log, _) = open(&dir);
        assert_eq!(all(&log), records(51..next, 4, 500));
        append(&log, records(next..next + 1, 4, 500));
    }
}

#[test]
fn missing_space_for_the_next_segment_is_reported_until_it_is_available() {
    let dir = tempfile::tempdir().unwrap();
    let place = dir.path().join("later");
    let spares = Arc::new(Spares::new(&place, SEGMENT_BYTES, 1, options(&dir).disk_work));
    let keeper = {
        let spares = spares.clone();
        thread::spawn(move || spares.run())
    };
    while spares.ok() {
        thread::yield_now();
    }
    assert!(spares.take().is_err());
    fs::create_dir(&place).unwrap();
    while !spares.ok() {
        thread::yield_now();
    }
    assert_eq!(spares.take().unwrap().bytes(), SEGMENT_BYTES);
    spares.stop();
    keeper.join().unwrap();
}
