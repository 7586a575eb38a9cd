//! Reads keys from the source, in pipelined steps: `TYPE` and `MEMORY USAGE` of all keys, then the
//! values with their TTLs in chunks, and then the TTLs of hash fields.
//!
//! # Invariants
//! - A value and the TTL of its key belong together, because one transaction reads both.
//! - The source is never asked for a value that is far too large. It sends a few megabytes at once.

use std::{collections::VecDeque, mem, time::Duration};

use bytes::Bytes;
use tokio::time::Instant;

use super::{
    kinds::{KEY, Kind},
    report::Unfit,
    source::{Link, Reply, Trouble},
};
use crate::{
    client::{AnyValue, Element, ElementsType},
    cmd::transfer::bulk_key::{longest, memory_bytes},
    state::MAX_KEY_BYTES,
    state::ValueLimit,
};

/// The `COUNT` of a `SCAN`. A step of this size takes the source a fraction of a millisecond.
const PAGE: &str = "1000";
/// The most bytes of values to ask for at once, by their estimates. A larger value is read alone.
const CHUNK_BYTES: usize = 4 * 1024 * 1024;
/// Above this estimate, `too_large` examines a value before it is read.
const SUSPICIOUS_BYTES: usize = 8 * 1024 * 1024;
/// The estimate for a value if the source refuses `MEMORY USAGE`.
const UNKNOWN_BYTES: usize = 64 * 1024;

/// What the source has under a key.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum SourceValue {
    Missing,
    /// Larder cannot hold the value, for this reason.
    Unfit(Unfit),
    /// A value, and when it expires.
    Value(AnyValue, Option<Instant>),
}

impl SourceValue {
    /// Makes it unfit if a value or an element exceeds the cluster's limit.
    pub(super) fn check(&mut self, limit: ValueLimit) {
        if matches!(self, Self::Value(value, _) if limit.check(longest(value)).is_err()) {
            *self = Self::Unfit(Unfit::Large);
        }
    }

    /// The memory that the value takes in this process.
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Value(value, _) => memory_bytes(value),
            Self::Missing | Self::Unfit(_) => 0,
        }
    }
}

/// A key with its type and its estimated size in the source.
struct SizedKey {
    key: Bytes,
    kind: &'static Kind,
    bytes: usize,
}

/// Keys that are being read.
#[derive(Default)]
pub(super) struct Reading {
    /// The results that `next_found` has not returned yet.
    found: Vec<(Bytes, SourceValue)>,
    /// Keys whose values are still to be read.
    known: VecDeque<SizedKey>,
    /// Keys whose type changed before their value was read. They start again with `TYPE`.
    retyped: Vec<Bytes>,
}

/// The state of a SCAN.
pub(super) struct Cursor {
    next: Bytes,
    pattern: Vec<u8>,
}

impl Cursor {
    /// Begins with the first key that has this prefix.
    pub(super) fn new(prefix: &[u8]) -> Self {
        let mut pattern = Vec::with_capacity(prefix.len() + 1);
        for byte in prefix {
            if b"*?[]\\^-".contains(byte) {
                pattern.push(b'\\');
            }
            pattern.push(*byte);
        }
        pattern.push(b'*');
        Self { next: "0".into(), pattern }
    }
}

impl Link {
    /// Runs one step of `SCAN`, and appends its keys to `keys`. A key may come twice. Keys of an
    /// invalid length go to `unfit`. Returns `false` after the last step.
    pub(super) async fn scan(
        &mut self,
        cursor: &mut Cursor,
        keys: &mut Vec<Bytes>,
        unfit: &mut impl FnMut(Unfit, &[u8]),
    ) -> Result<bool, Trouble> {
        let words: [&[u8]; 6] =
            [b"SCAN", &cursor.next, b"MATCH", &cursor.pattern, b"COUNT", PAGE.as_bytes()];
        let Reply::Array(2) = self.ask(&words).await? else { return Err(self.unexpected("SCAN")) };
        let (Reply::Text(next), Reply::Array(count)) = (self.reply().await?, self.reply().await?)
        else {
            return Err(self.unexpected("SCAN"));
        };
        for _ in 0..count {
            match self.reply().await? {
                Reply::Text(key) if (1..=MAX_KEY_BYTES).contains(&key.len()) => keys.push(key),
                Reply::Text(key) => unfit(Unfit::Key, &key),
                Reply::TooLong(_) => unfit(Unfit::Key, b"..."),
                _ => return Err(self.unexpected("SCAN")),
            }
        }
        cursor.next = next;
        Ok(cursor.next != "0")
    }

    /// Begins to read keys: see [`Link::next_found`].
    pub(super) async fn read(&mut self, keys: Vec<Bytes>) -> Result<Reading, Trouble> {
        let mut reading = Reading::default();
        self.read_sizes(keys, &mut reading).await?;
        Ok(reading)
    }

    /// Reads the next few megabytes. Returns each key once, in any order, and nothing at the end.
    pub(super) async fn next_found(
        &mut self,
        reading: &mut Reading,
    ) -> Result<Vec<(Bytes, SourceValue)>, Trouble> {
        while reading.found.is_empty() {
            if reading.known.is_empty() {
                if reading.retyped.is_empty() {
                    break;
                }
                let retyped = mem::take(&mut reading.retyped);
                self.read_sizes(retyped, reading).await?;
                continue;
            }
            let mut bytes = 0;
            let fits = |one: &&SizedKey| {
                bytes += one.bytes;
                bytes <= CHUNK_BYTES
            };
            let count = reading.known.iter().take_while(fits).count().max(1);
            let chunk = reading.known.drain(..count).collect();
            self.read_values(chunk, reading).await?;
        }
        Ok(mem::take(&mut reading.found))
    }

    /// Reads the type and the estimated size of each key. Queues the keys that can be copied in
    /// `reading.known`, and reports the others as missing or unfit.
    async fn read_sizes(&mut self, keys: Vec<Bytes>, reading: &mut Reading) -> Result<(), Trouble> {
        for key in &keys {
            self.send(&[b"TYPE", key]);
            self.send(&[b"MEMORY", b"USAGE", key]);
        }
        let mut known = Vec::with_capacity(keys.len());
        for key in keys {
            let (kind, size) = (self.reply().await?, self.reply().await?);
            let name = match kind {
                Reply::Text(name) => name,
                Reply::Error(text) => return Err(self.refused("TYPE", &text)),
                _ => return Err(self.unexpected("TYPE")),
            };
            let bytes = size.number().and_then(|bytes| usize::try_from(bytes).ok());
            let bytes = bytes.unwrap_or(UNKNOWN_BYTES);
            match Kind::named(&name) {
                Some(kind) => known.push(SizedKey { key, kind, bytes }),
                None if name == "none" => reading.found.push((key, SourceValue::Missing)),
                None => {
                    let name = String::from_utf8_lossy(&name).into_owned();
                    reading.found.push((key, SourceValue::Unfit(Unfit::Type(name))));
                }
            }
        }
        for one in known {
            match self.too_large(&one).await? {
                Some(why) => reading.found.push((one.key, SourceValue::Unfit(why))),
                None => reading.known.push_back(one),
            }
        }
        Ok(())
    }

    /// Why a value is certainly too large to be read, if it is. `MEMORY USAGE` extrapolates from a
    /// few elements, so a large collection is counted, and measured again with `SAMPLES 0`.
    async fn too_large(&mut self, one: &SizedKey) -> Result<Option<Unfit>, Trouble> {
        if one.bytes <= SUSPICIOUS_BYTES {
            return Ok(None);
        }
        let Some((command, most)) = one.kind.count else {
            return Ok((one.bytes > 2 * one.kind.most_bytes).then_some(Unfit::Large));
        };
        self.send(&[command.as_bytes(), &one.key]);
        let parts = self.reply().await?.number().unwrap_or_default();
        if usize::try_from(parts).is_ok_and(|parts| parts > most) {
            return Ok(Some(Unfit::ManyParts(one.kind.name)));
        }
        self.send(&[b"MEMORY", b"USAGE", &one.key, b"SAMPLES", b"0"]);
        let bytes = self.reply().await?.number().unwrap_or_default();
        let is_large =
            usize::try_from(bytes).is_ok_and(|bytes| bytes > one.kind.suspicious_bytes());
        Ok(is_large.then_some(Unfit::Large))
    }

    /// Reads values with their TTLs.
    async fn read_values(
        &mut self,
        chunk: Vec<SizedKey>,
        reading: &mut Reading,
    ) -> Result<(), Trouble> {
        let before = reading.found.len();
        for SizedKey { key, kind, .. } in &chunk {
            self.send(&[b"MULTI"]);
            let word = |word: &&'static str| if *word == KEY { key } else { word.as_bytes() };
            self.send(&kind.read.iter().map(word).collect::<Vec<&[u8]>>());
            self.send(&[b"PTTL", key]);
            self.send(&[b"EXEC"]);
        }
        for SizedKey { key, kind, .. } in chunk {
            for command in ["MULTI", kind.read[0], "PTTL"] {
                if let Reply::Error(text) = self.reply().await? {
                    return Err(self.refused(command, &text));
                }
            }
            match self.reply().await? {
                Reply::Array(2) => {}
                Reply::Error(text) => return Err(self.refused("EXEC", &text)),
                _ => return Err(self.unexpected("EXEC")),
            }
            let value = self.value(kind).await?;
            let ttl = self.reply().await?;
            let Some(ttl) = ttl.number() else { return Err(self.unexpected("PTTL")) };
            let found = match value {
                // PTTL replies -2 for a missing key, and -1 for a key without a TTL.
                _ if ttl == -2 => SourceValue::Missing,
                None => {
                    reading.retyped.push(key);
                    continue;
                }
                Some(Err(why)) => SourceValue::Unfit(why),
                Some(Ok(value)) => {
                    let ttl = u64::try_from(ttl).ok().map(Duration::from_millis);
                    // A TTL beyond the range of `Instant` counts as none.
                    SourceValue::Value(value, ttl.and_then(|ttl| Instant::now().checked_add(ttl)))
                }
            };
            reading.found.push((key, found));
        }
        self.field_ttls(&mut reading.found[before..]).await
    }

    /// Reads the TTLs of hash fields, which Redis has since 7.4. A hash with such TTLs becomes
    /// elements, whose scores are the TTLs in milliseconds.
    async fn field_ttls(&mut self, found: &mut [(Bytes, SourceValue)]) -> Result<(), Trouble> {
        if !self.has_field_ttls {
            return Ok(());
        }
        let mut hashes = Vec::new();
        for (key, found) in found {
            let SourceValue::Value(value @ AnyValue::Hash(_), _) = found else { continue };
            let AnyValue::Hash(hash) = &*value else { continue };
            let count = hash.len().to_string();
            let words = [&b"HPTTL"[..], key, b"FIELDS", count.as_bytes()];
            let names = hash.iter().map(|(name, _)| &name[..]);
            self.send(&words.into_iter().chain(names).collect::<Vec<_>>());
            hashes.push(value);
        }
        for value in hashes {
            let count = match self.reply().await? {
                Reply::Array(count) => count,
                Reply::Error(text) if text.starts_with("NOPERM") => {
                    return Err(self.refused("HPTTL", &text));
                }
                Reply::Error(text) => {
                    // The key may have another type by now. Any other error is taken to mean that
                    // the source lacks HPTTL.
                    self.has_field_ttls &= text.starts_with("WRONGTYPE");
                    continue;
                }
                _ => return Err(self.unexpected("HPTTL")),
            };
            let mut ttls = Vec::with_capacity(count);
            for _ in 0..count {
                ttls.push(self.reply().await?.number().unwrap_or_default());
            }
            set_field_ttls(value, &ttls);
        }
        Ok(())
    }

    /// Consumes the whole reply of `kind.read`, and converts it. `None` if the key has another type
    /// by now.
    async fn value(&mut self, kind: &Kind) -> Result<Option<Result<AnyValue, Unfit>>, Trouble> {
        let (mut found, mut bytes, mut parts) = (Vec::new(), 0, 1);
        let mut is_large = false;
        while parts > 0 {
            parts -= 1;
            match self.reply().await? {
                Reply::Array(count) => {
                    parts += count;
                    found.push(Reply::Array(count));
                }
                Reply::Text(text) => {
                    bytes += text.len();
                    found.push(Reply::Text(text));
                }
                Reply::TooLong(_) => is_large = true,
                // The key is gone, which the caller learns from PTTL.
                Reply::Missing => found.push(Reply::Missing),
                // Redis 5 lacks `XINFO STREAM FULL`.
                Reply::Error(text) if kind.name == "stream" && !text.starts_with("WRONGTYPE") => {
                    return Ok(Some(Err(Unfit::Type("stream".into()))));
                }
                Reply::Error(text) if text.starts_with("WRONGTYPE") => return Ok(None),
                Reply::Error(text) => return Err(self.refused(kind.read[0], &text)),
            }
            if is_large || bytes > kind.most_bytes {
                is_large = true;
                found.clear();
            }
        }
        Ok(Some(if is_large { Err(Unfit::Large) } else { (kind.pack)(found) }))
    }
}

/// Gives the fields of a hash the TTLs that `HPTTL` has replied, in milliseconds.
///
/// A field that has gone since the hash was read (-2) may have expired, so it gets a TTL of 1 ms.
fn set_field_ttls(value: &mut AnyValue, ttls: &[i64]) {
    const NO_TTL: i64 = -1;
    if let AnyValue::Hash(hash) = value
        && ttls.iter().any(|ttl| *ttl != NO_TTL)
    {
        let field = |((name, value), &ttl): ((Bytes, Bytes), &i64)| {
            let score = if ttl == NO_TTL { 0.0 } else { ttl.max(1) as f64 };
            Element { score, ..Element::field(name, value) }
        };
        let fields = mem::take(hash).into_iter().zip(ttls).map(field).collect();
        *value = AnyValue::Elements(ElementsType::Hash, fields);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_field_that_expires_between_the_two_reads_does_not_stay_for_good() {
        for (ttls, expected) in [([-1, -2], [0.0, 1.0]), ([0, 70], [1.0, 70.0])] {
            let mut value =
                AnyValue::Hash(vec![("a".into(), "1".into()), ("b".into(), "2".into())]);
            set_field_ttls(&mut value, &ttls);
            let AnyValue::Elements(_, fields) = value else { panic!("{ttls:?}: no field expires") };
            assert_eq!(Vec::from_iter(fields.iter().map(|field| field.score)), expected);
        }
    }
}
