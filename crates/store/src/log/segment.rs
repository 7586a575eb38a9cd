//! The format of a segment file: a header, followed by records.
//!
//! # Format 1
//!
//! Integers are big-endian.
//!
//! | bytes | field of the header |
//! |---|---|
//! | 8 | magic `LRDRSEGM` |
//! | 4 | format |
//! | 16 | incarnation of the member |
//! | 4 | Raft group |
//! | 8 | number of the segment; numbers rise in the order of creation |
//! | 8 | random id, new at each use of the file |
//! | 8 | index of the first entry |
//! | 4 | CRC32C of the fields above |
//!
//! | bytes | field of a record |
//! |---|---|
//! | 4 | length of the whole record; 0 ends the segment |
//! | 4 | CRC32C, see below |
//! | 1 | kind |
//! | 8 | term |
//! | 8 | index |
//! | .. | payload |
//!
//! A record's checksum covers its fields and everything before it in the segment, back to the
//! header's random id. So leftovers from an earlier use of the file are never valid, not even
//! exactly at the end of the new records.

use bytes::Bytes;

use super::{MAX_PAYLOAD_BYTES, Record, mark::Owner};
use crate::files::{Decoder, Malformed};

/// Bytes of a segment's header.
pub(super) const HEADER_BYTES: usize = 60;
/// Bytes of a record without its payload.
pub(super) const RECORD_BYTES: usize = 25;
/// A length of 0, which ends the records of a segment.
pub(super) const END: [u8; 4] = [0; 4];

const MAGIC: [u8; 8] = *b"LRDRSEGM";
/// The segment format that this release writes, and the newest that it reads.
pub(super) const FORMAT: u32 = 1;

/// The header of a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Header {
    pub(super) owner: Owner,
    pub(super) number: u64,
    pub(super) id: u64,
    pub(super) first: u64,
}

/// Why a file has no valid header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NoHeader {
    /// The file is new, or its header was erased or damaged.
    Unused,
    /// A newer release wrote the header, in this format.
    Newer(u32),
}

impl Header {
    /// Encodes the header. Also returns the checksum that the first record continues.
    pub(super) fn encode(&self) -> (Vec<u8>, u32) {
        let mut bytes = MAGIC.to_vec();
        bytes.extend_from_slice(&FORMAT.to_be_bytes());
        bytes.extend_from_slice(self.owner.incarnation.as_bytes());
        bytes.extend_from_slice(&self.owner.group.to_be_bytes());
        for field in [self.number, self.id, self.first] {
            bytes.extend_from_slice(&field.to_be_bytes());
        }
        let sum = crc32c::crc32c(&bytes);
        bytes.extend_from_slice(&sum.to_be_bytes());
        (bytes, sum)
    }

    /// Decodes the header at the start of a file. Also returns the checksum that the first record
    /// continues.
    pub(super) fn decode(bytes: &[u8]) -> Result<(Self, u32), NoHeader> {
        let fields = || -> Result<_, Malformed> {
            let mut decoder = Decoder::new(bytes);
            if decoder.array()? != MAGIC {
                return Err(Malformed);
            }
            let format = decoder.u32()?;
            let incarnation = uuid::Uuid::from_bytes(decoder.array()?);
            let owner = Owner { incarnation, group: decoder.u32()? };
            let (number, id, first) = (decoder.u64()?, decoder.u64()?, decoder.u64()?);
            Ok((format, Self { owner, number, id, first }, decoder.u32()?))
        };
        let (format, header, sum) = fields().map_err(|Malformed| NoHeader::Unused)?;
        if sum != crc32c::crc32c(&bytes[..HEADER_BYTES - 4]) {
            return Err(NoHeader::Unused);
        }
        if format > FORMAT { Err(NoHeader::Newer(format)) } else { Ok((header, sum)) }
    }
}

/// Encodes the fields before a record's payload. Also returns the checksum that the next record
/// continues. The caller has checked that the payload has at most [`MAX_PAYLOAD_BYTES`].
pub(super) fn encode_record(before: u32, record: &Record) -> ([u8; RECORD_BYTES], u32) {
    let mut bytes = [0; RECORD_BYTES];
    bytes[..4].copy_from_slice(&((RECORD_BYTES + record.payload.len()) as u32).to_be_bytes());
    bytes[8] = record.kind;
    bytes[9..17].copy_from_slice(&record.term.to_be_bytes());
    bytes[17..].copy_from_slice(&record.index.to_be_bytes());
    let sum = checksum(before, &bytes, &record.payload);
    bytes[4..8].copy_from_slice(&sum.to_be_bytes());
    (bytes, sum)
}

fn checksum(before: u32, fields: &[u8], payload: &[u8]) -> u32 {
    let sum = crc32c::crc32c_append(before, &fields[..4]);
    crc32c::crc32c_append(crc32c::crc32c_append(sum, &fields[8..RECORD_BYTES]), payload)
}

/// Why a segment has no more records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum End {
    /// The segment ends here.
    Clean,
    /// The next record is invalid, for this reason.
    Broken(&'static str),
}

/// Decodes the length of a record, in bytes, from its first four bytes.
pub(super) fn record_length(length: [u8; 4]) -> Result<usize, End> {
    match u32::from_be_bytes(length) as usize {
        0 => Err(End::Clean),
        length if (RECORD_BYTES..=RECORD_BYTES + MAX_PAYLOAD_BYTES).contains(&length) => Ok(length),
        _ => Err(End::Broken("its length is invalid")),
    }
}

/// Decodes a record from exactly its bytes. Also returns the checksum that the next record
/// continues.
pub(super) fn decode_record(before: u32, bytes: &Bytes) -> Result<(Record, u32), End> {
    let fields = || -> Result<_, Malformed> {
        let mut decoder = Decoder::new(bytes);
        let (_length, sum) = (decoder.u32()?, decoder.u32()?);
        Ok((sum, decoder.u8()?, decoder.u64()?, decoder.u64()?))
    };
    let (sum, kind, term, index) = fields().map_err(|Malformed| End::Broken("it is cut off"))?;
    let payload = bytes.slice(RECORD_BYTES..);
    if sum != checksum(before, bytes, &payload) {
        return Err(End::Broken("its checksum is wrong"));
    }
    // No index could follow this one.
    if index == u64::MAX {
        return Err(End::Broken("its index is invalid"));
    }
    Ok((Record { index, term, kind, payload }, sum))
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    const HEADER: Header = Header {
        owner: Owner { incarnation: Uuid::from_u128(0x0102), group: 7 },
        number: 3,
        id: 0x0405,
        first: 0x0607,
    };

    fn whole(before: u32, record: &Record) -> Vec<u8> {
        [&encode_record(before, record).0[..], &record.payload].concat()
    }

    #[test]
    fn the_encodings_of_format_1_are_fixed() {
        let hex = |bytes: &[u8]| bytes.iter().map(|b| format!("{b:02x}")).collect::<String>();
        let (header, sum) = HEADER.encode();
        assert_eq!(
            hex(&header),
            "4c5244525345474d".to_owned()
                + "00000001"
                + "00000000000000000000000000000102"
                + "00000007"
                + "0000000000000003"
                + "0000000000000405"
                + "0000000000000607"
                + &format!("{sum:08x}")
        );
        assert_eq!(sum, crc32c::crc32c(&header[..HEADER_BYTES - 4]));
        let record =
            Record { index: 0x0607, term: 2, kind: 1, payload: Bytes::from_static(b"larder") };
        let bytes = whole(sum, &record);
        assert_eq!(hex(&bytes[..4]), "0000001f");
        assert_eq!(
            hex(&bytes[8..]),
            "0100000000000000020000000000000607".to_owned() + "6c6172646572"
        );
        let covered = [&header[..HEADER_BYTES - 4], &bytes[..4], &bytes[8..]].concat();
        assert_eq!(bytes[4..8], crc32c::crc32c(&covered).to_be_bytes());
    }

    #[test]
    fn a_header_round_trips_and_any_damage_makes_the_file_unused() {
        let (bytes, sum) = HEADER.encode();
        assert_eq!(Header::decode(&bytes), Ok((HEADER, sum)));
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 4;
            assert_eq!(Header::decode(&damaged), Err(NoHeader::Unused), "byte {at}");
            assert_eq!(Header::decode(&bytes[..at]), Err(NoHeader::Unused), "{at} bytes");
        }
        let mut later = bytes;
        later[11] = 2;
        let sum = crc32c::crc32c(&later[..HEADER_BYTES - 4]);
        later[HEADER_BYTES - 4..].copy_from_slice(&sum.to_be_bytes());
        assert_eq!(Header::decode(&later), Err(NoHeader::Newer(2)));
    }

    #[test]
    fn a_record_with_the_highest_index_is_invalid() {
        let record = Record { index: u64::MAX, term: 4, kind: 1, payload: Bytes::new() };
        let decoded = decode_record(5, &whole(5, &record).into());
        assert_eq!(decoded, Err(End::Broken("its index is invalid")));
    }

    #[test]
    fn a_record_is_valid_only_undamaged_and_after_its_predecessor() {
        let record = Record { index: 9, term: 4, kind: 1, payload: vec![7; 50].into() };
        let bytes = whole(5, &record);
        let sum = encode_record(5, &record).1;
        assert_eq!(decode_record(5, &bytes.clone().into()), Ok((record, sum)));
        assert!(decode_record(6, &bytes.clone().into()).is_err(), "after another record");
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 4;
            assert!(decode_record(5, &damaged.into()).is_err(), "byte {at}");
        }
        assert_eq!(record_length(END), Err(End::Clean));
        assert!(record_length([0, 0, 0, 24]).is_err() && record_length([9, 0, 0, 0]).is_err());
    }
}
