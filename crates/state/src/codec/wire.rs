//! The primitives of every encoding: varints, lengths, and a reader that validates both.

use bytes::Bytes;

use crate::{PAGE_BYTES, PagedBytes, map::Record};

/// Why bytes could not be decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The record is cut off.
    #[error(
        "the {what} is truncated: it needs {needed} more bytes and has {left}; \
         take it from another node"
    )]
    Truncated {
        /// The kind of record.
        what: &'static str,
        /// Bytes that the record still needs.
        needed: u64,
        /// Bytes that are left.
        left: u64,
    },
    /// Bytes follow the end of the record.
    #[error("the {what} is damaged: {extra} bytes follow its end; take it from another node")]
    Trailing {
        /// The kind of record.
        what: &'static str,
        /// Number of extra bytes.
        extra: u64,
    },
    /// This release does not know the record's version.
    #[error(
        "the {what} has version {found} and this release reads version {known}; use the release \
         that wrote it"
    )]
    Version {
        /// The kind of record.
        what: &'static str,
        /// The record's version.
        found: u64,
        /// The version that this release reads.
        known: u64,
    },
    /// This release does not know a tag or a flag.
    #[error(
        "the {what} has the unknown {field} {found}: it is damaged or comes from a newer release; \
         use that release or take it from another node"
    )]
    Unknown {
        /// The kind of record.
        what: &'static str,
        /// The part of the record.
        field: &'static str,
        /// The unknown value.
        found: u64,
    },
    /// A number is too large, or not in its shortest form. Only one encoding of each record is
    /// valid.
    #[error(
        "the {what} is damaged: a number is too large or not in its shortest form; \
         take it from another node"
    )]
    Number {
        /// The kind of record.
        what: &'static str,
    },
    /// A text is not valid UTF-8.
    #[error("the {what} is damaged: a text is not valid UTF-8; take it from another node")]
    Text {
        /// The kind of record.
        what: &'static str,
    },
    /// A batch or a transaction contains an operation that is not allowed there.
    #[error(
        "a batch or a transaction contains an operation that is not allowed there: only operations \
         on keys are; send others as separate commands"
    )]
    NestedBatch,
    /// Parts of the record contradict each other.
    #[error("the {what} contradicts itself: {why}; take it from another node")]
    Inconsistent {
        /// The kind of record.
        what: &'static str,
        /// The contradiction.
        why: &'static str,
    },
}

#[derive(Debug, Default)]
pub(crate) struct Writer(Vec<u8>);

impl Writer {
    pub(crate) fn with_capacity(bytes: usize) -> Self {
        Self(Vec::with_capacity(bytes))
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn u8(&mut self, value: u8) {
        self.0.push(value);
    }

    /// Fixed width, for hashes and checksums: varints would make them longer.
    pub(crate) fn u64_le(&mut self, value: u64) {
        self.0.extend_from_slice(&value.to_le_bytes());
    }

    pub(crate) fn u32_le(&mut self, value: u32) {
        self.0.extend_from_slice(&value.to_le_bytes());
    }

    /// LEB128: seven bits per byte, lowest bits first.
    pub(crate) fn varint(&mut self, mut value: u64) {
        while value >= 0x80 {
            self.0.push(value as u8 | 0x80);
            value >>= 7;
        }
        self.0.push(value as u8);
    }

    /// Zigzag encoding, which keeps small negative numbers short.
    pub(crate) fn signed(&mut self, value: i64) {
        self.varint(((value << 1) ^ (value >> 63)) as u64);
    }

    /// Writes bytes without their length.
    pub(crate) fn raw(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }

    /// Writes the length, then the bytes.
    pub(crate) fn bytes(&mut self, bytes: &[u8]) {
        self.varint(bytes.len() as u64);
        self.raw(bytes);
    }

    /// As [`Self::bytes`].
    pub(crate) fn paged(&mut self, bytes: &PagedBytes) {
        self.varint(bytes.len() as u64);
        self.0.reserve(bytes.len());
        bytes.chunks().for_each(|chunk| self.raw(chunk));
    }

    /// As [`Self::bytes`], with the value of a record.
    pub(crate) fn value_of(&mut self, record: &Record) {
        match record.value_len() {
            ..=PAGE_BYTES => self.bytes(&record.value()),
            _ => self.paged(&record.to_paged()),
        }
    }

    /// The same for bytes in two parts. The buffer grows at most once.
    pub(crate) fn joined(&mut self, first: &[u8], second: &[u8]) {
        self.0.reserve(MAX_VARINT_BYTES + first.len() + second.len());
        self.varint((first.len() + second.len()) as u64);
        self.raw(first);
        self.raw(second);
    }

    /// Everything written after a position.
    pub(crate) fn since(&self, at: usize) -> &[u8] {
        &self.0[at..]
    }

    /// Overwrites bytes at a position, to fill in a header.
    pub(crate) fn overwrite(&mut self, at: usize, bytes: &[u8]) {
        self.0[at..at + bytes.len()].copy_from_slice(bytes);
    }

    pub(crate) fn finish(self) -> Bytes {
        Bytes::from(self.0)
    }
}

pub(crate) const MAX_VARINT_BYTES: usize = 10;

/// Reads a record. Returned byte strings share its buffer.
#[derive(Debug)]
pub(crate) struct Reader {
    buffer: Bytes,
    at: usize,
    what: &'static str,
}

type Read<T> = Result<T, DecodeError>;

impl Reader {
    /// Reads a record. Errors call it `what`.
    pub(crate) fn new(what: &'static str, buffer: Bytes) -> Self {
        Self { buffer, at: 0, what }
    }

    pub(crate) fn left(&self) -> usize {
        self.buffer.len() - self.at
    }

    /// Refuses any version but `known`.
    pub(crate) fn version(&mut self, known: u8) -> Read<()> {
        let found = self.u8()?;
        if found == known {
            return Ok(());
        }
        Err(DecodeError::Version { what: self.what, found: found.into(), known: known.into() })
    }

    pub(crate) fn u8(&mut self) -> Read<u8> {
        Ok(self.array::<1>()?[0])
    }

    /// Reads one byte of flags. Only those in `known` may be set.
    pub(crate) fn flags(&mut self, known: u8) -> Read<u8> {
        let flags = self.u8()?;
        if flags & !known != 0 {
            return Err(self.unknown("flags", flags.into()));
        }
        Ok(flags)
    }

    pub(crate) fn array<const N: usize>(&mut self) -> Read<[u8; N]> {
        self.need(N as u64)?;
        let mut array = [0; N];
        array.copy_from_slice(&self.buffer[self.at..self.at + N]);
        self.at += N;
        Ok(array)
    }

    pub(crate) fn u64_le(&mut self) -> Read<u64> {
        self.array().map(u64::from_le_bytes)
    }

    pub(crate) fn u32_le(&mut self) -> Read<u32> {
        self.array().map(u32::from_le_bytes)
    }

    pub(crate) fn varint(&mut self) -> Read<u64> {
        let mut value = 0_u64;
        for position in 0..MAX_VARINT_BYTES {
            let byte = self.u8()?;
            let bits = u64::from(byte & 0x7f);
            let shift = 7 * position as u32;
            // The tenth byte holds only one bit. A last byte of zero means that the number is not
            // in its shortest form.
            if (bits << shift) >> shift != bits || (byte == 0 && position > 0) {
                break;
            }
            value |= bits << shift;
            if byte & 0x80 == 0 {
                return Ok(value);
            }
        }
        Err(DecodeError::Number { what: self.what })
    }

    pub(crate) fn varint_u32(&mut self) -> Read<u32> {
        u32::try_from(self.varint()?).map_err(|_| DecodeError::Number { what: self.what })
    }

    pub(crate) fn signed(&mut self) -> Read<i64> {
        let value = self.varint()?;
        Ok((value >> 1) as i64 ^ -((value & 1) as i64))
    }

    /// Reads the number of items that follow, each at least `least` bytes long. Refuses a count
    /// that the remaining bytes cannot hold, before the caller allocates anything for it.
    pub(crate) fn count(&mut self, least: u64) -> Read<usize> {
        let count = self.varint()?;
        self.need(count.saturating_mul(least))?;
        usize::try_from(count).map_err(|_| DecodeError::Number { what: self.what })
    }

    /// Reads a length and that many bytes, which share the buffer.
    pub(crate) fn bytes(&mut self) -> Read<Bytes> {
        let length = self.count(1)?;
        let slice = self.buffer.slice(self.at..self.at + length);
        self.at += length;
        Ok(slice)
    }

    /// Skips a length and that many bytes, and returns those.
    pub(crate) fn skip_bytes(&mut self) -> Read<&[u8]> {
        let length = self.count(1)?;
        self.at += length;
        Ok(&self.buffer[self.at - length..self.at])
    }

    pub(crate) fn text(&mut self) -> Read<String> {
        let bytes = self.bytes()?;
        std::str::from_utf8(&bytes)
            .map(str::to_owned)
            .map_err(|_| DecodeError::Text { what: self.what })
    }

    /// Ends the record. No bytes may be left.
    pub(crate) fn finish(self) -> Read<()> {
        match self.left() {
            0 => Ok(()),
            extra => Err(DecodeError::Trailing { what: self.what, extra: extra as u64 }),
        }
    }

    pub(crate) fn unknown(&self, field: &'static str, found: u64) -> DecodeError {
        DecodeError::Unknown { what: self.what, field, found }
    }

    pub(crate) fn inconsistent(&self, why: &'static str) -> DecodeError {
        DecodeError::Inconsistent { what: self.what, why }
    }

    fn need(&self, needed: u64) -> Read<()> {
        let left = self.left() as u64;
        if needed <= left {
            Ok(())
        } else {
            Err(DecodeError::Truncated { what: self.what, needed, left })
        }
    }
}
