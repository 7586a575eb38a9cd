//! The frame of a section: its header and checksum.

use bytes::{Buf, Bytes};

use super::SnapshotError;
use crate::codec::wire::Writer;

/// Kind, version, flags and length. The checksum covers them and the payload.
const CHECKED_HEAD_BYTES: usize = 2 + 2 + 1 + 4;
const CRC_BYTES: usize = 4;
const HEAD_BYTES: usize = CHECKED_HEAD_BYTES + CRC_BYTES;

/// A reader that does not know the section must refuse the snapshot.
const REQUIRED: u8 = 1;

/// A section in progress. `out` holds space for the header, then the payload.
pub(super) struct SectionWriter {
    pub(super) out: Writer,
    kind: u16,
    version: u16,
}

impl SectionWriter {
    pub(super) fn new(kind: u16, version: u16, capacity: usize) -> Self {
        let mut out = Writer::with_capacity(HEAD_BYTES + capacity);
        out.raw(&[0; HEAD_BYTES]);
        Self { out, kind, version }
    }

    pub(super) fn len(&self) -> usize {
        self.out.len() - HEAD_BYTES
    }

    /// Completes the section and returns it with its checksum.
    pub(super) fn finish(mut self) -> (Bytes, u32) {
        let payload = self.len();
        let length = u32::try_from(payload).expect("a section is far smaller than 4 GiB");
        let mut head = [0; HEAD_BYTES];
        head[0..2].copy_from_slice(&self.kind.to_le_bytes());
        head[2..4].copy_from_slice(&self.version.to_le_bytes());
        head[4] = REQUIRED;
        head[5..9].copy_from_slice(&length.to_le_bytes());
        let crc = checksum(&head[..CHECKED_HEAD_BYTES], self.out.since(HEAD_BYTES));
        head[CHECKED_HEAD_BYTES..].copy_from_slice(&crc.to_le_bytes());
        self.out.overwrite(0, &head);
        (self.out.finish(), crc)
    }
}

/// The length of the section that begins with these bytes. Nothing is verified.
pub(super) fn announced_bytes(beginning: &[u8]) -> Option<usize> {
    let length = beginning.get(..CHECKED_HEAD_BYTES)?.last_chunk()?;
    HEAD_BYTES.checked_add(u32::from_le_bytes(*length) as usize)
}

/// A section with a valid checksum.
pub(super) struct Section {
    pub(super) kind: u16,
    pub(super) version: u16,
    pub(super) required: bool,
    pub(super) crc: u32,
    pub(super) payload: Bytes,
}

impl Section {
    /// Parses a section. Errors name its place in the snapshot.
    pub(super) fn parse(bytes: &Bytes, section: u64) -> Result<Self, SnapshotError> {
        let damaged = |why| SnapshotError::Damaged { section, why };
        if bytes.len() < HEAD_BYTES {
            return Err(damaged("it is shorter than its header"));
        }
        let mut head = &bytes[..HEAD_BYTES];
        let (kind, version, flags) = (head.get_u16_le(), head.get_u16_le(), head.get_u8());
        let (length, crc) = (head.get_u32_le(), head.get_u32_le());
        let payload = bytes.slice(HEAD_BYTES..);
        if payload.len() as u64 != u64::from(length) {
            return Err(damaged("its length is wrong"));
        }
        if checksum(&bytes[..CHECKED_HEAD_BYTES], &payload) != crc {
            return Err(damaged("its checksum does not match"));
        }
        if flags & !REQUIRED != 0 {
            return Err(SnapshotError::Unknown { section, kind, version });
        }
        Ok(Self { kind, version, required: flags & REQUIRED != 0, crc, payload })
    }
}

/// The running checksum over the checksums of all sections.
pub(super) fn chain(before: u32, crc: u32) -> u32 {
    crc32c::crc32c_append(before, &crc.to_le_bytes())
}

fn checksum(head: &[u8], payload: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(head), payload)
}
