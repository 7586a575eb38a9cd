//! Reads a backup as its bytes arrive, from a file or from a node.

use bytes::{Buf, Bytes, BytesMut};

use super::{
    BackupError, CONTINUES, END, EXPIRES, EXPIRING_HASH, End, HASH, HEAD, Head, KEYS,
    KEYS_HEAD_BYTES, KeysPart, MAGIC, MAX_PART_BYTES, PART_HEAD_BYTES, REQUIRED, START_BYTES,
    STRING, VERSION, checksum,
};
use crate::{Elements, Score, ValueType, time::UnixMillis};

/// Reads the parts of a backup, and verifies each. Needs memory for one part.
///
/// After the last byte, [`Decoder::finish`] says whether the backup is complete.
#[derive(Debug, Default)]
pub struct Decoder {
    buffer: BytesMut,
    /// Where the buffer begins in the backup.
    at: u64,
    has_head: bool,
    /// The totals of the parts read so far, which must match `end`.
    sum: End,
    /// The backup's last part, once it has arrived.
    end: Option<End>,
}

/// A part of a backup.
#[derive(Debug)]
pub enum BackupSection {
    /// The first part.
    Head(Head),
    /// Some keys.
    Keys(Keys),
}

/// Some keys of one keyspace. Their checksum is correct.
#[derive(Debug)]
pub struct Keys {
    /// The keyspace's index in the head's list.
    pub keyspace: usize,
    /// The number of keys.
    pub count: u64,
    /// The length of the keys without compression.
    length: usize,
    /// The keys as an LZ4 block.
    block: Bytes,
    at: u64,
}

/// A key in a backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupKey {
    /// The key.
    pub key: Bytes,
    /// Its value.
    pub value: BackupValue,
    /// When it expires, by the date; `None` if never.
    pub expires: Option<UnixMillis>,
}

/// A value of any type.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BackupValue {
    /// A string.
    String(Bytes),
    /// The names and values of a hash.
    Hash(Vec<(Bytes, Bytes)>),
    /// Elements of a set, a sorted set or a list.
    Elements {
        /// The type.
        value_type: ValueType,
        /// The elements, with their scores in a sorted set. The fields of a hash expire by the
        /// date.
        elements: Vec<(Bytes, Score)>,
        /// Whether more of them follow in the next item, which has the same key.
        continues: bool,
    },
}

impl Decoder {
    /// Adds the next bytes.
    pub fn push(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// The next part, or `None` if it needs more bytes.
    ///
    /// # Errors
    /// If the bytes are no backup, damaged, or of a newer release.
    pub fn next_part(&mut self) -> Result<Option<BackupSection>, BackupError> {
        if self.at == 0 && !self.begin()? {
            return Ok(None);
        }
        while let Some((kind, flags, payload, at)) = self.take_part()? {
            let damaged = |why| BackupError::Damaged { at, why };
            match kind {
                HEAD if !self.has_head => {
                    self.has_head = true;
                    let head = serde_json::from_slice(&payload);
                    return head
                        .map(|head| Some(BackupSection::Head(head)))
                        .map_err(|_| damaged("its head cannot be read"));
                }
                _ if !self.has_head => return Err(damaged("it has no head")),
                HEAD => return Err(damaged("it has two heads")),
                KEYS => {
                    let keys = Keys::parse(payload, at)?;
                    self.sum.keys += keys.count;
                    return Ok(Some(BackupSection::Keys(keys)));
                }
                END => {
                    let end: End = serde_json::from_slice(&payload)
                        .map_err(|_| damaged("its end cannot be read"))?;
                    self.end = Some(end);
                }
                kind if flags & REQUIRED != 0 => {
                    return Err(BackupError::Newer { what: format!("a part of the kind {kind}") });
                }
                _ => {}
            }
        }
        Ok(None)
    }

    /// Checks that nothing is missing, and returns the sums.
    ///
    /// # Errors
    /// If the backup is truncated, or parts are missing.
    pub fn finish(&self) -> Result<End, BackupError> {
        let bytes = self.at + self.buffer.len() as u64;
        let Some(end) = self.end else {
            return Err(if bytes == 0 {
                BackupError::Foreign { advice: "the file is empty; name another" }
            } else if self.at == 0 && !MAGIC.starts_with(&self.buffer[..self.buffer.len().min(8)]) {
                foreign(&self.buffer)
            } else {
                BackupError::Truncated { bytes }
            });
        };
        let complete = end.parts == self.sum.parts
            && end.keys == self.sum.keys
            && end.checksum == self.sum.checksum;
        if complete {
            return Ok(end);
        }
        Err(BackupError::Damaged { at: self.at, why: "parts are missing, repeated or replaced" })
    }

    /// Reads what every backup begins with. Returns false if it needs more bytes.
    fn begin(&mut self) -> Result<bool, BackupError> {
        if self.buffer.len() < START_BYTES {
            return Ok(false);
        }
        if !self.buffer.starts_with(&MAGIC) {
            return Err(foreign(&self.buffer));
        }
        self.buffer.advance(MAGIC.len());
        let version = self.buffer.get_u32_le();
        if version != VERSION {
            return Err(BackupError::Newer { what: format!("version {version} of the format") });
        }
        self.at = START_BYTES as u64;
        Ok(true)
    }

    /// Takes the next part from the buffer and verifies its checksum. Returns its kind, flags,
    /// payload and offset in the backup, or `None` if it needs more bytes.
    fn take_part(&mut self) -> Result<Option<(u16, u16, Bytes, u64)>, BackupError> {
        let at = self.at;
        let damaged = |why| BackupError::Damaged { at, why };
        if self.end.is_some() && !self.buffer.is_empty() {
            return Err(damaged("more bytes follow its end"));
        }
        if self.buffer.len() < PART_HEAD_BYTES {
            return Ok(None);
        }
        let mut head = &self.buffer[..PART_HEAD_BYTES];
        let (kind, flags) = (head.get_u16_le(), head.get_u16_le());
        let (length, expected) = (head.get_u32_le() as usize, head.get_u32_le());
        if length > MAX_PART_BYTES {
            return Err(damaged("a part is longer than any can be"));
        }
        let whole = PART_HEAD_BYTES + length;
        if self.buffer.len() < whole {
            self.buffer.reserve(whole - self.buffer.len());
            return Ok(None);
        }
        let part = self.buffer.split_to(whole).freeze();
        let payload = part.slice(PART_HEAD_BYTES..);
        if checksum(&part[..PART_HEAD_BYTES - 4], &payload) != expected {
            return Err(damaged("a checksum does not match"));
        }
        self.at += whole as u64;
        // The end has the sums of the parts before it.
        if kind != END {
            self.sum.add(expected, 0);
        }
        Ok(Some((kind, flags, payload, at)))
    }
}

/// The error for a file that is no backup.
fn foreign(start: &[u8]) -> BackupError {
    let advice = match start {
        [0x1f, 0x8b, ..] => "it is compressed with gzip: unpack it first (gunzip)",
        [0x28, 0xb5, 0x2f, 0xfd, ..] => "it is compressed with zstd: unpack it first (unzstd)",
        [b'{', ..] => "it looks like JSON lines, which `larder load` imports",
        [b'R', b'E', b'D', b'I', b'S', ..] | [b'V', b'A', b'L', b'K', b'E', b'Y', ..] => {
            "it is an RDB file: start redis-server with it, and use `larder import`"
        }
        _ => "name a file that `larder backup` wrote",
    };
    BackupError::Foreign { advice }
}

impl Keys {
    fn parse(mut payload: Bytes, at: u64) -> Result<Self, BackupError> {
        if payload.len() < KEYS_HEAD_BYTES {
            return Err(BackupError::Damaged { at, why: "a part is too short" });
        }
        let (keyspace, count) = (payload.get_u32_le() as usize, payload.get_u32_le().into());
        let length = payload.get_u32_le() as usize;
        if length > MAX_PART_BYTES {
            return Err(BackupError::Damaged { at, why: "a part is longer than any can be" });
        }
        Ok(Self { keyspace, count, length, block: payload, at })
    }

    /// These keys as a part of another backup, in whose head their keyspace has the index
    /// `keyspace`. The part adds nothing to `End::bytes`.
    pub(super) fn as_part(&self, keyspace: u32) -> KeysPart {
        KeysPart::new([keyspace, self.count as u32, self.length as u32], &self.block, 0)
    }

    /// Unpacks the keys.
    ///
    /// # Errors
    /// If they are damaged, or a key has a type that this release does not know.
    pub fn read(&self) -> Result<Vec<BackupKey>, BackupError> {
        let damaged = || BackupError::Damaged { at: self.at, why: "keys cannot be unpacked" };
        let block = lz4_flex::block::decompress(&self.block, self.length).map_err(|_| damaged())?;
        let mut rest = Bytes::from(block);
        let (mut keys, mut count) = (Vec::new(), 0);
        while rest.has_remaining() {
            let kind = rest.get_u8();
            let expires = match kind & EXPIRES {
                0 => None,
                _ => {
                    let date = take_varint(&mut rest).ok_or_else(damaged)?;
                    Some(UnixMillis(i64::try_from(date).map_err(|_| damaged())?))
                }
            };
            let key = take_bytes(&mut rest).ok_or_else(damaged)?;
            let value = take_bytes(&mut rest).ok_or_else(damaged)?;
            let continues = kind & CONTINUES != 0;
            // A key in several items counts once, with the last one.
            count += u64::from(!continues);
            let value = match kind & !(EXPIRES | CONTINUES) {
                STRING => BackupValue::String(value),
                HASH => BackupValue::Hash(fields(value).ok_or_else(damaged)?),
                other => {
                    let value_type = match other {
                        EXPIRING_HASH => Some(ValueType::LargeHash),
                        other => ValueType::of_elements(other),
                    };
                    let Some(value_type) = value_type else {
                        let what = format!("a value of the type {other}");
                        return Err(BackupError::Newer { what });
                    };
                    let (packed_type, elements) = Elements::list(value).map_err(|_| damaged())?;
                    if packed_type != value_type {
                        return Err(damaged());
                    }
                    BackupValue::Elements { value_type, elements: elements.collect(), continues }
                }
            };
            keys.push(BackupKey { key, value, expires });
        }
        if count == self.count { Ok(keys) } else { Err(damaged()) }
    }
}

fn fields(mut value: Bytes) -> Option<Vec<(Bytes, Bytes)>> {
    let mut fields = Vec::new();
    while value.has_remaining() {
        fields.push((take_bytes(&mut value)?, take_bytes(&mut value)?));
    }
    Some(fields)
}

fn take_varint(from: &mut Bytes) -> Option<u64> {
    let mut value = 0;
    for shift in (0..u64::BITS).step_by(7) {
        let byte = from.try_get_u8().ok()?;
        value |= u64::from(byte & 0x7f).checked_shl(shift)?;
        if byte & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}

fn take_bytes(from: &mut Bytes) -> Option<Bytes> {
    let length = usize::try_from(take_varint(from)?).ok()?;
    (length <= from.len()).then(|| from.split_to(length))
}
