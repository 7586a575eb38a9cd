//! Writes a backup file, whose format the parent module describes.
//!
//! The file is a sequence of checksummed *parts*: a head, any number of parts with keys, and an
//! end. [`key_parts`] encodes the keys of a keyspace, and [`Writer`] frames the parts.

use std::io::{self, Write};

use super::{
    CONTINUES, END, EXPIRES, EXPIRING_HASH, End, HASH, HEAD, Head, KEYS, KEYS_HEAD_BYTES, MAGIC,
    PART_BYTES, REQUIRED, STRING, VERSION, checksum,
};
use crate::{Elements, OwnedEntry, ValueType, View};

/// A backup in progress. Without [`Writer::finish`] it is recognized as truncated.
#[derive(Debug)]
pub struct Writer<W> {
    pub(super) out: W,
    /// The totals of the parts so far. The last part stores them.
    pub(super) end: End,
    written: u64,
}

/// Some keys of one keyspace, encoded.
#[derive(Debug)]
pub struct KeysPart {
    /// The number of keys that end in this part.
    keys: u32,
    /// The bytes of keys and values, without compression.
    bytes: u64,
    payload: Vec<u8>,
}

impl KeysPart {
    /// `head` has the keyspace, the number of keys, and their length without compression.
    pub(super) fn new(head: [u32; 3], block: &[u8], bytes: u64) -> Self {
        let mut payload = Vec::with_capacity(KEYS_HEAD_BYTES + block.len());
        head.iter().for_each(|number| payload.extend_from_slice(&number.to_le_bytes()));
        payload.extend_from_slice(block);
        Self { keys: head[1], bytes, payload }
    }
}

impl<W: Write> Writer<W> {
    /// Begins with the head.
    ///
    /// # Errors
    /// If writing fails.
    pub fn begin(mut out: W, head: &Head) -> io::Result<Self> {
        let mut start = MAGIC.to_vec();
        start.extend_from_slice(&VERSION.to_le_bytes());
        out.write_all(&start)?;
        let mut writer = Self { out, end: End::default(), written: start.len() as u64 };
        writer.part(HEAD, &serde_json::to_vec(head)?, 0)?;
        Ok(writer)
    }

    /// Adds keys.
    ///
    /// # Errors
    /// If writing fails.
    pub fn keys(&mut self, part: &KeysPart) -> io::Result<()> {
        self.end.bytes += part.bytes;
        self.part(KEYS, &part.payload, part.keys.into())
    }

    /// Ends the backup and returns its length.
    ///
    /// # Errors
    /// If writing fails.
    pub fn finish(mut self) -> io::Result<u64> {
        self.write_end()?;
        Ok(self.written)
    }

    pub(super) fn write_end(&mut self) -> io::Result<()> {
        self.part(END, &serde_json::to_vec(&self.end)?, 0)
    }

    /// The bytes written so far.
    pub fn written(&self) -> u64 {
        self.written
    }

    /// Writes one part with its header, and adds it to the totals.
    fn part(&mut self, kind: u16, payload: &[u8], keys: u64) -> io::Result<()> {
        let length = u32::try_from(payload.len()).map_err(io::Error::other)?;
        let mut head = Vec::with_capacity(super::PART_HEAD_BYTES);
        head.extend_from_slice(&kind.to_le_bytes());
        head.extend_from_slice(&REQUIRED.to_le_bytes());
        head.extend_from_slice(&length.to_le_bytes());
        let checksum = checksum(&head, payload);
        head.extend_from_slice(&checksum.to_le_bytes());
        self.out.write_all(&head)?;
        self.out.write_all(payload)?;
        self.written += (head.len() + payload.len()) as u64;
        self.end.add(checksum, keys);
        Ok(())
    }
}

/// Encodes the keys of a view as parts. The iterator encodes each part on demand, and then releases
/// its keys. A large collection continues in the next part.
///
/// `keyspace` is the index in the head's list. `date_ahead_ms` is the wall clock minus the
/// replicated clock: a backup stores expiry times by the wall clock.
pub fn key_parts(keyspace: u32, view: View, date_ahead_ms: i64) -> impl Iterator<Item = KeysPart> {
    let mut entries = view.into_entries().peekable();
    // A collection that is only partly written, and the index of its next element.
    let mut rest: Option<(OwnedEntry, usize)> = None;
    std::iter::from_fn(move || {
        if rest.is_none() {
            entries.peek()?;
        }
        let mut part = Vec::with_capacity(PART_BYTES + 8 * 1024);
        let (mut keys, mut bytes) = (0, 0);
        while part.len() < PART_BYTES
            && let Some((owned, from)) =
                rest.take().or_else(|| entries.next().map(|entry| (entry, 0)))
        {
            let (entry, elements) = (owned.entry(), owned.elements.as_ref());
            // A large hash is packed into one value if it fits, unless its fields have TTLs.
            let expires = elements.is_some_and(Elements::has_deadlines);
            let whole = match expires {
                true => entry.versioned(),
                false => entry.versioned().whole(elements),
            };
            let elements = elements.filter(|_| whole.value_type.has_elements());
            let packed = elements.map(|all| all.pack_part(from, PART_BYTES, date_ahead_ms));
            let kind = match whole.value_type {
                ValueType::String => STRING,
                ValueType::Hash => HASH,
                _ if expires => EXPIRING_HASH,
                elements => elements as u8,
            };
            let next = match (&packed, elements) {
                (Some((_, end)), Some(all)) if *end < all.len() => Some(*end),
                _ => None,
            };
            let kind = if next.is_some() { kind | CONTINUES } else { kind };
            match entry.deadline() {
                Some(deadline) => {
                    part.push(kind | EXPIRES);
                    let date = deadline.0.saturating_add(date_ahead_ms);
                    put_varint(&mut part, date.max(0).unsigned_abs());
                }
                None => part.push(kind),
            }
            let value = packed.map_or(whole.value, |(packed, _)| packed.into());
            put_bytes(&mut part, entry.key());
            put_varint(&mut part, value.len() as u64);
            part.reserve(value.len());
            value.chunks().for_each(|chunk| part.extend_from_slice(chunk));
            // A key with many elements counts once.
            keys += u32::from(next.is_none());
            bytes += (entry.key().len() + value.len()) as u64;
            rest = next.map(|next| (owned, next));
        }
        let head = [keyspace, keys, part.len() as u32];
        Some(KeysPart::new(head, &lz4_flex::block::compress(&part), bytes))
    })
}

/// LEB128: seven bits per byte, lowest bits first.
fn put_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_varint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}
