//! Fuzzes the reader of snapshot files.

use std::fs;

use bytes::Bytes;
use uuid::Uuid;

use super::{
    SnapshotEnd, SnapshotFile, SnapshotMeta,
    format::{self, BLOCK_HEADER, BlockHeader},
};
use crate::{
    ClusterId, Position, StoreError,
    fuzz::{Harness, TempDir, join, pieces, take, within},
};

/// The first piece of the input is the header. Each further piece begins with one of the kinds
/// below, or has plain bytes of the file. The harness adds the checksums and the end record.
pub const FILES: Harness = Harness { corpus, run };

/// Sections with their lengths, which the harness compresses.
const PLAIN: u8 = 0;
/// The uncompressed length, and an LZ4 block.
const COMPRESSED: u8 = 1;

fn corpus() -> Vec<Vec<u8>> {
    let header = format::encode_header(&SnapshotMeta {
        cluster: ClusterId([1; 16]),
        incarnation: Uuid::from_u128(2),
        group: 0,
        last: Some(Position { term: 3, index: 4 }),
        membership_at: None,
        membership: "members".into(),
    });
    let header = &header[..header.len() - 4];
    let sections = [&b"\0\0\0\x01a\0\0\0\0\0\0\0\x40"[..], &[7; 64]].concat();
    let block = format::encode_block(&sections);
    let compressed = [&[COMPRESSED], &block[4..8], &block[BLOCK_HEADER..]].concat();
    vec![join([header]), join([header, &[&[PLAIN], &sections[..]].concat(), &compressed])]
}

fn run(input: &[u8]) -> bool {
    let pieces = pieces(input);
    let mut file = [pieces[0], &crc32c::crc32c(pieces[0]).to_be_bytes()].concat();
    let (mut end, mut limit) = (SnapshotEnd::default(), 0);
    // The sections of all blocks, as long as the harness knows them.
    let mut expected = Some(Vec::<u8>::new());
    for mut piece in pieces[1..].iter().copied() {
        let block = match take::<1>(&mut piece)[0] % 3 {
            PLAIN => format::encode_block(piece),
            COMPRESSED => {
                let length = take::<4>(&mut piece);
                let head = [(piece.len() as u32).to_be_bytes(), length].concat();
                let checksum = crc32c::crc32c_append(crc32c::crc32c(&head), piece);
                [&head[..], &checksum.to_be_bytes(), piece].concat()
            }
            _ => {
                expected = None;
                piece.to_vec()
            }
        };
        if let Ok(header) = BlockHeader::decode(&block) {
            end.add(&header);
            // LZ4 expands a byte to at most 255, and a section of four bytes takes a `Bytes`.
            let length = header.uncompressed;
            limit += 2 * length + 96 * length.min(255 * block.len());
            let plain = lz4_flex::block::decompress(&block[BLOCK_HEADER..], length);
            expected.iter_mut().for_each(|all| all.extend(plain.iter().flatten()));
        }
        file.extend(block);
    }
    file.extend(end.encode());
    let dir = TempDir::create();
    let path = dir.0.join("snapshot");
    fs::write(&path, &file).expect("the file can be written");
    let read = || -> Result<_, StoreError> {
        let snapshot = SnapshotFile::open(&path)?;
        let sections: Vec<Bytes> = snapshot.sections().collect::<Result<_, _>>()?;
        Ok((snapshot, sections))
    };
    let Ok((snapshot, sections)) = within(limit + 8 * file.len(), read) else { return false };
    let again = format::decode_header(&path, &format::encode_header(snapshot.meta()));
    assert_eq!(again.ok().as_ref(), Some(snapshot.meta()));
    let framed = |section: &Bytes| [&(section.len() as u32).to_be_bytes()[..], section].concat();
    let found: Vec<u8> = sections.iter().flat_map(framed).collect();
    assert!(expected.is_none_or(|expected| expected == found), "the sections have changed");
    true
}
