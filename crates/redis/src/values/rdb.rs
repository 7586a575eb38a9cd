//! Values in the RDB format of Redis, for DUMP and RESTORE, and for FUNCTION DUMP and RESTORE.
//!
//! Larder writes the oldest encoding of a type that keeps the whole value. It reads the encodings
//! of Redis 5 and later releases, and of Valkey. A payload ends with the RDB version and a
//! checksum.

mod packed;
mod stream;

use bytes::Bytes;

use self::packed::{decompress, intset, listpack, ziplist};
use crate::{
    admission::quota::{self, STEP_BYTES},
    protocol::reply::Reply,
    state::{LARGEST_VALUE_BYTES, MAX_VALUE_BYTES, Score},
    time::UnixMillis,
};

/// The RDB version that Larder usually writes.
const VERSION: u16 = 9;
/// The version for a stream that counts its removed entries.
const STREAM_2_VERSION: u16 = 10;
/// The version for a hash with fields that expire.
const EXPIRING_VERSION: u16 = 12;
/// A version that every Redis refuses. It marks a payload that some releases of Redis would
/// misread. See [`packed::is_ambiguous`].
const ONLY_LARDER: u16 = 0x4c00;
/// The latest version that Larder reads, and that of Valkey 9.
const LATEST: u16 = 14;
const VALKEY: u16 = 80;

// The type byte with which a payload begins: `RDB_TYPE_*` in Redis's `rdb.h`.
const STRING: u8 = 0;
const LIST: u8 = 1;
const SET: u8 = 2;
const SORTED_SET_AS_TEXT: u8 = 3;
const HASH: u8 = 4;
const SORTED_SET: u8 = 5;
const LIST_ZIPLIST: u8 = 10;
const SET_INTSET: u8 = 11;
const SORTED_SET_ZIPLIST: u8 = 12;
const HASH_ZIPLIST: u8 = 13;
const LIST_OF_ZIPLISTS: u8 = 14;
const STREAM: u8 = 15;
const HASH_LISTPACK: u8 = 16;
const SORTED_SET_LISTPACK: u8 = 17;
const LIST_OF_LISTPACKS: u8 = 18;
const STREAM_2: u8 = 19;
const SET_LISTPACK: u8 = 20;
const STREAM_3: u8 = 21;
/// Hashes with fields that expire.
const VALKEY_HASH: u8 = 22;
const EXPIRING_HASH: u8 = 24;
const EXPIRING_HASH_LISTPACK: u8 = 25;
const STREAM_4: u8 = 26;
const STREAM_5: u8 = 27;
/// A library of functions.
const FUNCTION: u8 = 245;

/// A value with its type.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Value {
    String(Bytes),
    Hash(Vec<(Bytes, Bytes)>),
    /// A hash with fields that expire: each name and value, and the expiry as wall-clock time.
    ExpiringHash(Vec<(Bytes, Bytes, Option<UnixMillis>)>),
    List(Vec<Bytes>),
    Set(Vec<Bytes>),
    SortedSet(Vec<(Bytes, Score)>),
    /// The elements of a stream as the state keeps them: the stream metadata, then the entries.
    Stream(Vec<Bytes>),
}

/// The most memory of a decoded value. A small compressed payload can expand to far more.
const MAX_BYTES: usize = LARGEST_VALUE_BYTES + 64 * 1024;

/// All libraries in the payload of FUNCTION RESTORE may take this much.
const MAX_FUNCTIONS_BYTES: usize = 2 * MAX_VALUE_BYTES;
/// Checksumming this many bytes counts as one step of the request's quota.
pub(crate) const CHECKSUM_STEP_BYTES: usize = 32;

/// A cursor in a payload, which also limits the memory of the decoded value. Its methods return
/// `None` if the payload is damaged, or exceeds that limit or the request's quota.
struct Reader<'a> {
    rest: &'a [u8],
    /// The bytes that the decoded value may still take.
    room: usize,
    /// Whether an allocation has exceeded `room`.
    is_full: bool,
}

/// Why a payload cannot be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unreadable {
    /// Its version or its checksum is wrong.
    Foreign,
    Damaged,
    TooLarge,
}

impl From<Unreadable> for Reply {
    fn from(why: Unreadable) -> Self {
        Self::Error(match why {
            Unreadable::Foreign => "ERR DUMP payload version or checksum are wrong".into(),
            Unreadable::Damaged => "ERR Bad data format".into(),
            Unreadable::TooLarge => format!(
                "ERR the value takes more than {MAX_BYTES} bytes of memory; copy it with `larder \
                 import`, or in parts"
            ),
        })
    }
}

impl<'a> Reader<'a> {
    fn new(rest: &'a [u8], room: usize) -> Self {
        Self { rest, room, is_full: false }
    }

    fn take(&mut self, count: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.rest.split_at_checked(count)?;
        self.rest = rest;
        Some(taken)
    }

    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.take(N)?.try_into().ok()
    }

    fn byte(&mut self) -> Option<u8> {
        self.array().map(|[byte]| byte)
    }

    /// Reads an RDB length. `Err` is not a failure: it has the special encoding of a string
    /// instead, which is an integer of 8, 16 or 32 bits (0 to 2), or LZF (3).
    fn length(&mut self) -> Option<Result<usize, u8>> {
        let first = self.byte()?;
        let low = usize::from(first & 63);
        Some(match (first >> 6, first) {
            (0, _) => Ok(low),
            (1, _) => Ok(low << 8 | usize::from(self.byte()?)),
            (_, 0x80) => Ok(u32::from_be_bytes(self.array()?) as usize),
            (_, 0x81) => Ok(usize::try_from(u64::from_be_bytes(self.array()?)).ok()?),
            (3, _) => Err(first & 63),
            _ => return None,
        })
    }

    fn number(&mut self) -> Option<u64> {
        self.length()?.ok().map(|number| number as u64)
    }

    /// Reads a number of items. Each item has at least one byte, which bounds the number.
    fn count(&mut self) -> Option<usize> {
        self.length()?.ok().filter(|count| *count <= self.rest.len())
    }

    /// Counts memory before it is allocated, also in the request's quota.
    fn spend(&mut self, bytes: usize) -> Option<()> {
        self.is_full |= bytes > self.room;
        self.room = self.room.checked_sub(bytes)?;
        quota::reserve(bytes).and_then(|()| quota::step(1 + bytes / STEP_BYTES)).ok()
    }

    /// Copies an element, and counts its memory.
    fn copy(&mut self, length: usize) -> Option<Bytes> {
        let bytes = self.take(length)?;
        self.spend(length).map(|()| Bytes::copy_from_slice(bytes))
    }

    /// The elements of a small collection that is packed in a string.
    fn packed(&mut self, unpack: fn(&mut Reader<'_>) -> Option<Vec<Bytes>>) -> Option<Vec<Bytes>> {
        let room = self.room;
        // Only the elements stay in memory.
        let packed = self.string()?;
        let mut inner = Reader::new(&packed, room);
        let all = unpack(&mut inner);
        (self.room, self.is_full) = (inner.room, inner.is_full);
        all
    }

    fn string(&mut self) -> Option<Bytes> {
        self.spend(size_of::<Bytes>())?;
        Some(match self.length()? {
            Ok(length) => self.copy(length)?,
            Err(0) => i8::from_le_bytes(self.array()?).to_string().into(),
            Err(1) => i16::from_le_bytes(self.array()?).to_string().into(),
            Err(2) => i32::from_le_bytes(self.array()?).to_string().into(),
            Err(3) => {
                let (packed, length) = (self.length()?.ok()?, self.length()?.ok()?);
                self.spend(length)?;
                decompress(self.take(packed)?, length)?.into()
            }
            Err(_) => return None,
        })
    }

    /// Reads a number of items, and then `each` strings for every item.
    fn strings(&mut self, each: usize) -> Option<Vec<Bytes>> {
        let count = self.count()?.checked_mul(each)?;
        (0..count).map(|_| self.string()).collect()
    }

    /// A score that is written as text.
    fn text_score(&mut self) -> Option<Score> {
        Score::new(match self.byte()? {
            // NaN.
            253 => return None,
            254 => f64::INFINITY,
            255 => f64::NEG_INFINITY,
            length => std::str::from_utf8(self.take(length.into())?).ok()?.parse().ok()?,
        })
    }
}

struct Writer(Vec<u8>);

impl Writer {
    fn length(&mut self, length: u64) {
        match length {
            0..64 => self.0.push(length as u8),
            64..0x4000 => self.0.extend_from_slice(&(1 << 14 | length as u16).to_be_bytes()),
            _ => {
                self.0.push(0x81);
                self.0.extend_from_slice(&length.to_be_bytes());
            }
        }
    }

    fn string(&mut self, text: &[u8]) {
        self.length(text.len() as u64);
        self.0.extend_from_slice(text);
    }

    fn strings<'a>(&mut self, texts: impl Iterator<Item = &'a Bytes>) {
        texts.for_each(|text| self.string(text));
    }
}

/// The checksum of Redis: CRC-64 by Jones.
fn checksum(bytes: &[u8]) -> u64 {
    const POLYNOMIAL: u64 = 0x95ac_9329_ac4b_c9b5;
    const TABLE: [u64; 256] = {
        let (mut table, mut at) = ([0; 256], 0);
        while at < 256 {
            let (mut sum, mut bit) = (at as u64, 0);
            while bit < 8 {
                sum = if sum & 1 == 1 { sum >> 1 ^ POLYNOMIAL } else { sum >> 1 };
                bit += 1;
            }
            table[at] = sum;
            at += 1;
        }
        table
    };
    bytes.iter().fold(0, |sum, byte| sum >> 8 ^ TABLE[usize::from(sum as u8 ^ byte)])
}

/// Adds the version and the checksum.
fn seal(mut payload: Vec<u8>, version: u16) -> Bytes {
    payload.extend_from_slice(&version.to_le_bytes());
    let sum = checksum(&payload);
    payload.extend_from_slice(&sum.to_le_bytes());
    payload.into()
}

/// Verifies and strips the version and the checksum.
fn unseal(payload: &[u8]) -> Option<&[u8]> {
    let (sealed, sum) = payload.split_last_chunk()?;
    let (content, version) = sealed.split_last_chunk()?;
    let version = u16::from_le_bytes(*version);
    let is_right = (version <= LATEST || [VALKEY, ONLY_LARDER].contains(&version))
        // A server without checksums writes 0.
        && [0, checksum(sealed)].contains(&u64::from_le_bytes(*sum));
    is_right.then_some(content)
}

/// The payload of DUMP.
pub(crate) fn encode(value: &Value) -> Bytes {
    let mut out = Writer(Vec::with_capacity(value.bytes()));
    let mut version = VERSION;
    match value {
        Value::String(text) => {
            out.0.push(STRING);
            out.string(text);
        }
        Value::Hash(fields) => {
            out.0.push(HASH);
            out.length(fields.len() as u64);
            out.strings(fields.iter().flat_map(|(name, value)| [name, value]));
        }
        Value::ExpiringHash(fields) => {
            let first = fields.iter().filter_map(|(.., expires)| *expires).min();
            let first = first.unwrap_or_default();
            version = EXPIRING_VERSION;
            out.0.push(EXPIRING_HASH);
            out.0.extend_from_slice(&first.0.to_le_bytes());
            out.length(fields.len() as u64);
            for (name, value, expires) in fields {
                // An offset from the earliest expiry, plus 1. 0 means that the field has no TTL.
                let later = expires.map_or(0, |at| at.0.saturating_sub(first.0).saturating_add(1));
                out.length(later.unsigned_abs());
                out.strings([name, value].into_iter());
            }
        }
        Value::List(elements) | Value::Set(elements) => {
            out.0.push(if matches!(value, Value::List(_)) { LIST } else { SET });
            out.length(elements.len() as u64);
            out.strings(elements.iter());
        }
        Value::SortedSet(members) => {
            out.0.push(SORTED_SET);
            out.length(members.len() as u64);
            for (member, score) in members {
                out.string(member);
                out.0.extend_from_slice(&score.value().to_le_bytes());
            }
        }
        Value::Stream(elements) => version = stream::write(&mut out, elements),
    }
    seal(out.0, version)
}

/// Reads the payload of RESTORE.
pub(crate) fn decode(payload: &[u8]) -> Result<Value, Unreadable> {
    quota::step(payload.len() / CHECKSUM_STEP_BYTES).map_err(|_| Unreadable::TooLarge)?;
    let mut reader = Reader::new(unseal(payload).ok_or(Unreadable::Foreign)?, MAX_BYTES);
    let value = value(&mut reader).filter(|value| reader.rest.is_empty() && !value.is_empty());
    let why = if reader.is_full { Unreadable::TooLarge } else { Unreadable::Damaged };
    value.ok_or(why)
}

impl Value {
    /// About the size of its payload.
    pub(crate) fn bytes(&self) -> usize {
        /// For the length of a string, and for a score or a date.
        const BESIDES: usize = 10;
        2 * BESIDES
            + match self {
                Self::String(text) => text.len(),
                Self::Hash(all) => all.iter().map(|(a, b)| a.len() + b.len() + 2 * BESIDES).sum(),
                Self::ExpiringHash(all) => {
                    all.iter().map(|(a, b, _)| a.len() + b.len() + 3 * BESIDES).sum()
                }
                Self::List(all) | Self::Set(all) => all.iter().map(|one| one.len() + BESIDES).sum(),
                Self::SortedSet(all) => all.iter().map(|(one, _)| one.len() + 2 * BESIDES).sum(),
                Self::Stream(all) => all.iter().map(|one| one.len() + 4 * BESIDES).sum(),
            }
    }

    /// The memory that [`encode`] needs besides the payload.
    pub(crate) fn scratch_bytes(&self) -> usize {
        if let Self::Stream(elements) = self { stream::scratch_bytes(elements) } else { 0 }
    }

    /// Whether it has no element, which no key can have.
    fn is_empty(&self) -> bool {
        match self {
            Self::String(_) => false,
            Self::Hash(fields) => fields.is_empty(),
            Self::ExpiringHash(fields) => fields.is_empty(),
            Self::List(all) | Self::Set(all) | Self::Stream(all) => all.is_empty(),
            Self::SortedSet(members) => members.is_empty(),
        }
    }
}

/// The expiry time of a field. 0 and negative numbers mean that it has no TTL.
fn date(ms: i64) -> Option<UnixMillis> {
    (ms > 0).then_some(UnixMillis(ms))
}

fn pairs(all: Vec<Bytes>) -> Option<Vec<(Bytes, Bytes)>> {
    let pairs = all.as_chunks::<2>();
    pairs.1.is_empty().then(|| pairs.0.iter().cloned().map(Into::into).collect())
}

/// A sorted set from alternating members and scores.
fn scored(all: Vec<Bytes>) -> Option<Value> {
    let score = |text: &Bytes| Score::new(std::str::from_utf8(text).ok()?.parse().ok()?);
    let members = pairs(all)?.into_iter().map(|(member, text)| Some((member, score(&text)?)));
    members.collect::<Option<_>>().map(Value::SortedSet)
}

fn value(reader: &mut Reader<'_>) -> Option<Value> {
    Some(match reader.byte()? {
        STRING => Value::String(reader.string()?),
        LIST => Value::List(reader.strings(1)?),
        SET => Value::Set(reader.strings(1)?),
        HASH => Value::Hash(pairs(reader.strings(2)?)?),
        kind @ (EXPIRING_HASH | VALKEY_HASH) => {
            let first = if kind == EXPIRING_HASH { i64::from_le_bytes(reader.array()?) } else { 0 };
            let count = reader.count()?;
            let field = |_| match kind {
                EXPIRING_HASH => {
                    let later = i64::try_from(reader.number()?).ok()?;
                    let expires = (later > 0).then(|| UnixMillis(first.saturating_add(later - 1)));
                    Some((reader.string()?, reader.string()?, expires))
                }
                _ => {
                    let (name, value) = (reader.string()?, reader.string()?);
                    Some((name, value, date(i64::from_le_bytes(reader.array()?))))
                }
            };
            Value::ExpiringHash((0..count).map(field).collect::<Option<_>>()?)
        }
        EXPIRING_HASH_LISTPACK => {
            // The date when the first one expires.
            reader.take(8)?;
            let all = reader.packed(listpack)?;
            let (fields, []) = all.as_chunks::<3>() else { return None };
            let field = |[name, value, expires]: &[Bytes; 3]| {
                let expires = std::str::from_utf8(expires).ok()?.parse().ok()?;
                Some((name.clone(), value.clone(), date(expires)))
            };
            Value::ExpiringHash(fields.iter().map(field).collect::<Option<_>>()?)
        }
        kind @ (SORTED_SET | SORTED_SET_AS_TEXT) => {
            let count = reader.count()?;
            let member = |_| {
                let member = reader.string()?;
                let score = match kind {
                    SORTED_SET => Score::new(f64::from_le_bytes(reader.array()?))?,
                    _ => reader.text_score()?,
                };
                Some((member, score))
            };
            Value::SortedSet((0..count).map(member).collect::<Option<_>>()?)
        }
        LIST_ZIPLIST => Value::List(reader.packed(ziplist)?),
        SET_INTSET => Value::Set(reader.packed(intset)?),
        SORTED_SET_ZIPLIST => scored(reader.packed(ziplist)?)?,
        HASH_ZIPLIST => Value::Hash(pairs(reader.packed(ziplist)?)?),
        HASH_LISTPACK => Value::Hash(pairs(reader.packed(listpack)?)?),
        SORTED_SET_LISTPACK => scored(reader.packed(listpack)?)?,
        SET_LISTPACK => Value::Set(reader.packed(listpack)?),
        LIST_OF_ZIPLISTS => {
            let mut all = Vec::new();
            for _ in 0..reader.count()? {
                all.extend(reader.packed(ziplist)?);
            }
            Value::List(all)
        }
        LIST_OF_LISTPACKS => {
            let mut all = Vec::new();
            for _ in 0..reader.count()? {
                // A quicklist node is one plain element (1), or a listpack (2).
                match reader.number()? {
                    1 => all.push(reader.string()?),
                    2 => all.extend(reader.packed(listpack)?),
                    _ => return None,
                }
            }
            Value::List(all)
        }
        kind @ (STREAM | STREAM_2 | STREAM_3 | STREAM_4 | STREAM_5) => {
            Value::Stream(stream::read(reader, kind)?)
        }
        _ => return None,
    })
}

/// The payload of FUNCTION DUMP.
pub(crate) fn encode_functions<'a>(codes: impl Iterator<Item = &'a Bytes>) -> Bytes {
    let mut out = Writer(Vec::new());
    for code in codes {
        out.0.push(FUNCTION);
        out.string(code);
    }
    seal(out.0, VERSION)
}

/// Reads the payload of FUNCTION RESTORE. `None` if it is damaged.
pub(crate) fn decode_functions(payload: &[u8]) -> Option<Vec<Bytes>> {
    let (mut reader, mut codes) = (Reader::new(unseal(payload)?, MAX_FUNCTIONS_BYTES), Vec::new());
    while !reader.rest.is_empty() {
        codes.push((reader.byte()? == FUNCTION).then(|| reader.string()).flatten()?);
    }
    Some(codes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_checksum_is_that_of_redis() {
        // From the source of Redis.
        assert_eq!(checksum(b"123456789"), 0xe9c6_d914_c4b8_d9ca);
    }

    #[test]
    fn a_damaged_payload_is_refused() {
        let value = Value::List(vec!["a".into(), "b".into()]);
        let payload = encode(&value);
        assert_eq!(decode(&payload), Ok(value));
        for at in 0..payload.len() {
            let mut damaged = payload.to_vec();
            damaged[at] ^= 1;
            assert_eq!(decode(&damaged), Err(Unreadable::Foreign), "{at}");
            assert!(decode(&payload[..at]).is_err());
        }
        // With the right checksum, the content may still be wrong.
        for content in [&[LIST, 2, 1, b'a'][..], &[STREAM, 200], &[HASH, 0], &[99], &[SET, 0x81]] {
            let payload = seal(content.to_vec(), VERSION);
            assert_eq!(decode(&payload), Err(Unreadable::Damaged), "{content:?}");
        }
    }

    #[test]
    fn a_stream_takes_time_in_proportion_to_its_consumers_and_pending_entries() {
        use crate::{
            admission::ThreadTime,
            state::{EntryId, Pending, StreamMetadata},
        };
        let time = |count: u64| {
            let (group, last) = (b"group", EntryId { ms: count, number: 0 });
            let mut marks = vec![StreamMetadata::Group { group, last }.element()];
            for ms in 0..count {
                let (name, id) = (&ms.to_be_bytes(), EntryId { ms, number: 0 });
                let entry = Pending { id, consumer: name, delivered_ms: 0, deliveries: 1 };
                marks.push(StreamMetadata::Consumer { group, name, seen_ms: 0 }.element());
                marks.push(StreamMetadata::Pending { group, entry }.element());
            }
            let begun = ThreadTime::now();
            assert!(decode(&encode(&Value::Stream(marks))).is_ok());
            ThreadTime::now() - begun
        };
        // Quadratic work would take 900 times as long.
        let (small, large) = (time(500), time(15_000));
        assert!(large < 200 * small, "{small:?} and {large:?}");
    }

    #[test]
    fn a_stream_names_each_group_consumer_and_pending_entry_once() {
        let stream = |groups: u64, consumers: u64, pending: u64| {
            let mut out = Writer(vec![STREAM, 0, 0, 1, 1]);
            out.length(groups);
            for _ in 0..groups {
                out.string(b"group");
                [1, 1, pending].into_iter().for_each(|number| out.length(number));
                (0..pending).for_each(|_| out.0.extend([1; 16 + 8 + 1]));
                out.length(consumers);
                for _ in 0..consumers {
                    out.string(b"consumer");
                    out.0.extend([0; 8 + 1]);
                }
            }
            decode(&seal(out.0, VERSION)).err()
        };
        assert_eq!(stream(1, 1, 1), None);
        let refused = [stream(2, 1, 1), stream(1, 2, 1), stream(1, 1, 2)];
        assert_eq!(refused, [Some(Unreadable::Damaged); 3]);
    }

    #[test]
    fn the_names_in_pending_entries_count() {
        let mut out = Writer(vec![STREAM, 0, 0, 0, 0, 1]);
        out.string(&[b'g'; 1 << 20]);
        [0, 0, 0, 1000].into_iter().for_each(|number| out.length(number));
        for consumer in 0..1000 {
            out.string(consumer.to_string().as_bytes());
            out.0.extend([0; 9]);
        }
        assert_eq!(decode(&seal(out.0, VERSION)), Err(Unreadable::TooLarge));
    }

    #[test]
    fn a_small_payload_cannot_fill_the_memory() {
        // An `a`, and 264 more for each three bytes.
        let packed = [&[0, b'a'][..], &[0xe0, 0xff, 0].repeat(3900)].concat();
        let list = |count: u64| {
            let mut out = Writer(vec![LIST]);
            out.length(count);
            for _ in 0..count {
                out.0.push(0xc3);
                out.length(packed.len() as u64);
                out.length(1 + 264 * 3900);
                out.0.extend_from_slice(&packed);
            }
            decode(&seal(out.0, VERSION))
        };
        assert!(matches!(list(2), Ok(Value::List(all)) if all[1].len() == 1 + 264 * 3900));
        assert_eq!(list(70), Err(Unreadable::TooLarge));
    }
}
