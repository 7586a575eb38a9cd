//! Fuzzes the decoder of backups, and the joining of backups.
//!
//! The decoder must stay within a memory limit, and give the same result however the file is split
//! into chunks. Joining a single backup must leave its content as it is.

use super::{
    BackupError, BackupKey, BackupSection, Decoder, END, End, Head, Joining, KEYS, KEYS_HEAD_BYTES,
    KeyspaceHead, MAGIC, MAX_PART_BYTES, PART_HEAD_BYTES, REQUIRED, START_BYTES, VERSION, Writer,
    checksum, join_heads, key_parts,
};
use crate::{Found, Machine, Query, fuzz::MACHINES};
use larder_base::fuzz::{Harness, chunk_bytes, join, pieces, take, within};

/// An input is one byte that chooses the chunk size, and then pieces. Each piece is one byte for
/// the kind of a part, or for one of the kinds below, and the payload. The harness adds the
/// checksums and the end.
pub const BACKUPS: Harness = Harness { corpus, run };

/// A kind of piece: the keyspace, the number of keys, and keys that the harness compresses.
const PLAIN_KEYS: u8 = 3;
/// A kind of piece: bytes that go into the file as they are.
const RAW: u8 = 4;
/// What a byte of JSON or of uncompressed keys may allocate. An element may have a single byte.
const BYTES_PER_BYTE: usize = 192;

/// A backup of a state, without its end.
fn backup_of(machine: &Machine) -> Option<Vec<u8>> {
    let Found::Everything(all, _) = machine.read(&Query::Everything).found else { return None };
    let keyspaces =
        all.iter().map(|(info, _)| KeyspaceHead { name: info.name.clone(), ..Default::default() });
    let (head, mut file) = (Head { keyspaces: keyspaces.collect(), ..Head::default() }, Vec::new());
    let mut writer = Writer::begin(&mut file, &head).ok()?;
    for (index, (_, view)) in all.iter().enumerate() {
        key_parts(index as u32, view.clone(), 1000).try_for_each(|part| writer.keys(&part)).ok()?;
    }
    Some(file)
}

/// The fuzz input for a backup without its end. With `decompresses`, its keys are `PLAIN_KEYS`.
fn input_of(file: &[u8], decompresses: bool) -> Vec<u8> {
    let (mut rest, mut pieces) = (&file[START_BYTES..], Vec::new());
    while !rest.is_empty() {
        let [kind, _, _, _, low, high, ..] = take::<PART_HEAD_BYTES>(&mut rest);
        let payload;
        (payload, rest) = rest.split_at(u16::from_le_bytes([low, high]).into());
        pieces.push(if decompresses && u16::from(kind) == KEYS {
            let keys = lz4_flex::block::decompress(&payload[KEYS_HEAD_BYTES..], 64 * 1024);
            [&[PLAIN_KEYS], &payload[..8], &keys.expect("the block was just written")].concat()
        } else {
            [&[kind], payload].concat()
        });
    }
    // The first byte chooses the chunk size.
    [vec![6], join(pieces)].concat()
}

fn corpus() -> Vec<Vec<u8>> {
    let files = MACHINES.iter().filter_map(backup_of);
    files.flat_map(|file| [input_of(&file, true), input_of(&file, false)]).collect()
}

/// The backup of an input, and the memory limit of its decoder.
fn file_of(input: &[u8]) -> (Vec<u8>, usize) {
    let (mut file, mut end) = ([&MAGIC[..], &VERSION.to_le_bytes()].concat(), End::default());
    let add_part = |file: &mut Vec<u8>, kind: u16, flags: u16, payload: &[u8]| {
        let length = payload.len() as u32;
        let head = [&kind.to_le_bytes()[..], &flags.to_le_bytes(), &length.to_le_bytes()].concat();
        let sum = checksum(&head, payload);
        file.extend([&head[..], &sum.to_le_bytes(), payload].concat());
        sum
    };
    let mut limit = 0;
    for mut piece in pieces(input) {
        let [choice] = take(&mut piece);
        let (kind, payload) = match choice {
            RAW => {
                file.extend(piece);
                // The decoder allocates the announced length of a part.
                limit += 4 * MAX_PART_BYTES;
                continue;
            }
            PLAIN_KEYS => {
                let numbers = take::<8>(&mut piece);
                let (length, block) = (piece.len() as u32, lz4_flex::block::compress(piece));
                (KEYS, [&numbers[..], &length.to_le_bytes(), &block].concat())
            }
            u8::MAX => (END, piece.to_vec()),
            kind => (kind.into(), piece.to_vec()),
        };
        // A part with keys announces their number, and their length without compression.
        let mut head = if kind == KEYS { &payload[..] } else { &[] };
        let [_, count, length] = [(); 3].map(|()| u32::from_le_bytes(take(&mut head)));
        let length = (length as usize).min(MAX_PART_BYTES);
        // LZ4 expands a byte to at most 255.
        limit += 2 * length + BYTES_PER_BYTE * length.min(255 * payload.len());
        end.add(add_part(&mut file, kind, kind & REQUIRED, &payload), count.into());
    }
    add_part(&mut file, END, REQUIRED, &serde_json::to_vec(&end).expect("numbers have a JSON"));
    let limit = limit + BYTES_PER_BYTE * file.len();
    (file, limit)
}

/// The head, and the keys with the indexes of their keyspaces.
type Content = (Head, Vec<(usize, Vec<BackupKey>)>);

fn read(file: &[u8], chunk: usize) -> Result<Content, BackupError> {
    let (mut decoder, mut head, mut keys) = (Decoder::default(), None, Vec::new());
    for bytes in file.chunks(chunk) {
        decoder.push(bytes);
        while let Some(part) = decoder.next_part()? {
            match part {
                BackupSection::Head(first) => assert_eq!(head.replace(first), None),
                BackupSection::Keys(some) => keys.push((some.keyspace, some.read()?)),
            }
        }
    }
    decoder.finish()?;
    Ok((head.expect("a complete backup has a head"), keys))
}

fn run(mut input: &[u8]) -> bool {
    let ([chunk], (file, limit)) = (take(&mut input), file_of(input));
    let whole = within(limit, || read(&file, usize::MAX));
    assert_eq!(whole, within(limit, || read(&file, chunk_bytes(chunk, &file))));
    let Ok((head, mut keys)) = whole else { return false };
    // Joining sorts the keyspaces. If they are sorted already, it changes nothing.
    if join_heads(vec![head.clone()]) == head && head.keyspaces.len() < 64 {
        let mut joining = Joining::begin(head.clone()).expect("a head has a JSON");
        joining.push(&file).and_then(|()| joining.end_shard()).expect("the backup is valid");
        let joined = joining.finish().expect("numbers have a JSON");
        keys.retain(|(keyspace, _)| *keyspace < head.keyspaces.len());
        assert_eq!(read(&joined, usize::MAX), Ok((head, keys)));
    }
    true
}
