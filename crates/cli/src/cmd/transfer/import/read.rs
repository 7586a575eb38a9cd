//! Reads keys from the source, in pipelined steps: the types of all keys, their sizes, then the
//! values with their TTLs in chunks, and then the TTLs of hash fields.
//!
//! # Invariants
//! - A value and the TTL of its key belong together, because the TTL is the same before and after
//!   the value is read. A full server would refuse a transaction.
//! - The values of a chunk fit into the source's free memory. A larger value is left to `large`.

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
    net::RedisReply,
    state::{LARGEST_VALUE_BYTES, MAX_KEY_BYTES, ValueLimit},
};

/// The `COUNT` of a `SCAN`. A step of this size takes the source a fraction of a millisecond.
const PAGE: &str = "1000";
/// The most elements of a collection that is read with one command. The source measures that many
/// within a few milliseconds.
pub(super) const MOST_MEASURED: u64 = 32 * 1024;
/// The bytes that an element may have in a reply, beyond those that it takes in the source.
const ELEMENT_REPLY_BYTES: u64 = 32;
/// The estimate for an element if the source refuses `MEMORY USAGE`.
const UNKNOWN_ELEMENT_BYTES: u64 = 1024;
/// The most time between the two readings of a TTL, in milliseconds.
const TTL_DRIFT_MS: i64 = 1000;
/// How often the keys that changed while they were read are read again.
const MOST_ROUNDS: u32 = 8;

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
    /// Keys whose type or TTL changed while their value was read. They start again with `TYPE`.
    pub(super) changed: Vec<Bytes>,
    rounds: u32,
    /// Keys whose values are too large for one reply.
    pub(super) large: Vec<(Bytes, &'static Kind)>,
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
                if reading.changed.is_empty() || reading.rounds == MOST_ROUNDS {
                    break;
                }
                reading.rounds += 1;
                self.read_sizes(mem::take(&mut reading.changed), reading).await?;
                continue;
            }
            self.keep_checking().await?;
            let mut bytes = 0;
            let fits = |one: &&SizedKey| {
                bytes += one.bytes;
                bytes <= self.condition.reply_bytes / 4
            };
            let count = reading.known.iter().take_while(fits).count().max(1);
            let chunk = reading.known.drain(..count).collect();
            self.read_values(chunk, reading).await?;
        }
        Ok(mem::take(&mut reading.found))
    }

    /// Reads the type and the size of each key. Queues the keys that can be copied in
    /// `reading.known` or `reading.large`, and reports the others as missing or unfit.
    async fn read_sizes(&mut self, keys: Vec<Bytes>, reading: &mut Reading) -> Result<(), Trouble> {
        self.keep_checking().await?;
        keys.iter().for_each(|key| self.send(&[b"TYPE", key]));
        let mut typed = Vec::with_capacity(keys.len());
        for key in keys {
            let kind = |reply: RedisReply<'_>| match reply {
                RedisReply::Text(name) if let Some(kind) = Kind::named(name) => Ok(kind),
                other => Err(Reply::copied(other)),
            };
            match self.reply_as(kind).await? {
                Ok(kind) => typed.push((key, kind)),
                Err(Reply::Text(name)) if name == "none" => {
                    reading.found.push((key, SourceValue::Missing));
                }
                Err(Reply::Text(name)) => {
                    let name = String::from_utf8_lossy(&name).into_owned();
                    reading.found.push((key, SourceValue::Unfit(Unfit::Type(name))));
                }
                Err(Reply::Error(text)) => return Err(self.refused("TYPE", &text)),
                Err(_) => return Err(self.unexpected("TYPE")),
            }
        }
        typed.iter().for_each(|(key, kind)| self.send(&[kind.length.as_bytes(), key]));
        let mut counted = Vec::new();
        for (key, kind) in typed {
            match self.length_reply(kind).await? {
                None => reading.changed.push(key),
                Some(bytes) if kind.elements.is_none() => self.queue(key, kind, bytes, reading),
                Some(count) if count > MOST_MEASURED => reading.large.push((key, kind)),
                Some(count) => counted.push((key, kind, count)),
            }
        }
        // By default, MEMORY USAGE extrapolates from a few elements. Not every server has SAMPLES.
        for options in [&[&b"SAMPLES"[..], b"0"][..], &[]] {
            for (key, ..) in &counted {
                self.send(&[&[&b"MEMORY"[..], b"USAGE", key], options].concat());
            }
            for (key, kind, count) in mem::take(&mut counted) {
                match self.number().await?.map(i64::unsigned_abs) {
                    Ok(bytes) => {
                        self.queue(key, kind, bytes + count * ELEMENT_REPLY_BYTES, reading)
                    }
                    Err(_) => counted.push((key, kind, count)),
                }
            }
        }
        for (key, kind, count) in counted {
            self.queue(key, kind, count * (UNKNOWN_ELEMENT_BYTES + ELEMENT_REPLY_BYTES), reading);
        }
        Ok(())
    }

    /// Queues a key whose value has about `bytes` in a reply.
    fn queue(&self, key: Bytes, kind: &'static Kind, bytes: u64, reading: &mut Reading) {
        let bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
        if kind.elements.is_none() && bytes > LARGEST_VALUE_BYTES {
            reading.found.push((key, SourceValue::Unfit(Unfit::Large)));
        } else if bytes > self.condition.reply_bytes {
            reading.large.push((key, kind));
        } else {
            reading.known.push_back(SizedKey { key, kind, bytes });
        }
    }

    /// The number of a value's elements or bytes; `None` if the key has another type by now.
    pub(super) async fn length(&mut self, key: &[u8], kind: &Kind) -> Result<Option<u64>, Trouble> {
        self.send(&[kind.length.as_bytes(), key]);
        self.length_reply(kind).await
    }

    async fn length_reply(&mut self, kind: &Kind) -> Result<Option<u64>, Trouble> {
        match self.number().await? {
            Err(Reply::Error(text)) if text.starts_with("WRONGTYPE") => Ok(None),
            Err(Reply::Error(text)) => Err(self.refused(kind.length, &text)),
            length => Ok(Some(length.unwrap_or(0).unsigned_abs())),
        }
    }

    /// Reads values with their TTLs.
    async fn read_values(
        &mut self,
        chunk: Vec<SizedKey>,
        reading: &mut Reading,
    ) -> Result<(), Trouble> {
        let (first, mut words) = (reading.found.len(), Vec::<&[u8]>::new());
        reading.found.reserve(chunk.len());
        for SizedKey { key, kind, .. } in &chunk {
            let word = |word: &&'static str| if *word == KEY { key } else { word.as_bytes() };
            words.clear();
            words.extend(kind.read.iter().map(word));
            self.send(&[b"PTTL", key]);
            self.send(&words);
            self.send(&[b"PTTL", key]);
        }
        for SizedKey { key, kind, .. } in chunk {
            let before = self.ttl_reply().await?;
            let value = self.whole_reply(kind, kind.read[0].as_bytes()).await?;
            let ttl = self.ttl_reply().await?;
            // PTTL replies -2 for a missing key, and -1 for a key without a TTL.
            let is_same = before == ttl || ttl >= 0 && (0..=TTL_DRIFT_MS).contains(&(before - ttl));
            let is_empty = |reply: &[Reply]| matches!(reply, [Reply::Missing | Reply::Array(0)]);
            let found = match value {
                _ if ttl == -2 => SourceValue::Missing,
                Some(Err(why)) => SourceValue::Unfit(why),
                Some(Ok(reply)) if is_same && !is_empty(&reply) => match (kind.pack)(reply) {
                    Ok(value) => SourceValue::Value(value, expiry(ttl)),
                    Err(why) => SourceValue::Unfit(why),
                },
                _ => {
                    reading.changed.push(key);
                    continue;
                }
            };
            reading.found.push((key, found));
        }
        self.field_ttls(&mut reading.found[first..]).await
    }

    async fn ttl_reply(&mut self) -> Result<i64, Trouble> {
        self.number().await?.map_err(|reply| match reply {
            Reply::Error(text) => self.refused("PTTL", &text),
            _ => self.unexpected("PTTL"),
        })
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
            self.send_for_fields("HPTTL", key, hash.iter().map(|(name, _)| &name[..]));
            hashes.push(value);
        }
        for value in hashes {
            if let Some(ttls) = self.field_times_reply("HPTTL").await? {
                set_field_ttls(value, &ttls);
            }
        }
        Ok(())
    }

    /// The replies of `HPTTL` or `HPEXPIRETIME` for some fields; `None` if there are none.
    pub(super) async fn field_times<'a>(
        &mut self,
        command: &str,
        key: &[u8],
        names: impl ExactSizeIterator<Item = &'a [u8]>,
    ) -> Result<Option<Vec<i64>>, Trouble> {
        if !self.has_field_ttls {
            return Ok(None);
        }
        self.send_for_fields(command, key, names);
        self.field_times_reply(command).await
    }

    fn send_for_fields<'a>(
        &mut self,
        command: &str,
        key: &[u8],
        names: impl ExactSizeIterator<Item = &'a [u8]>,
    ) {
        let count = names.len().to_string();
        let mut words = vec![command.as_bytes(), key, b"FIELDS", count.as_bytes()];
        names.for_each(|name| words.push(name));
        self.send(&words);
    }

    async fn field_times_reply(&mut self, command: &str) -> Result<Option<Vec<i64>>, Trouble> {
        let count = match self.reply().await? {
            Reply::Array(count) => count,
            // The key has another type by now.
            Reply::Error(text) if text.starts_with("WRONGTYPE") => return Ok(None),
            Reply::Error(text) if text.starts_with("ERR") => {
                // The source lacks the command.
                self.has_field_ttls &= command != "HPTTL";
                return Ok(None);
            }
            Reply::Error(text) => return Err(self.refused(command, &text)),
            _ => return Err(self.unexpected(command)),
        };
        let mut times = Vec::with_capacity(count);
        for _ in 0..count {
            times.push(self.number().await?.unwrap_or_default());
        }
        Ok(Some(times))
    }

    /// Consumes the whole reply to a command that reads a value. The elements of each array follow
    /// its `Reply::Array`. `None` if the key has changed so that the command fails.
    pub(super) async fn whole_reply(
        &mut self,
        kind: &Kind,
        command: &[u8],
    ) -> Result<Option<Result<Vec<Reply>, Unfit>>, Trouble> {
        let (mut found, mut parts, mut is_large) = (Vec::new(), 1, false);
        while parts > 0 {
            parts -= 1;
            let reply = self.reply().await?;
            match &reply {
                Reply::Array(count) => parts += count,
                Reply::TooLong(_) => is_large = true,
                Reply::Text(_) | Reply::Missing => {}
                Reply::Error(text)
                    if ["WRONGTYPE", "NOGROUP", "ERR no such key"]
                        .iter()
                        .any(|gone| text.starts_with(gone)) =>
                {
                    return Ok(None);
                }
                // Redis 5 lacks `XINFO STREAM FULL`.
                Reply::Error(text) if kind.name == "stream" && text.starts_with("ERR") => {
                    return Ok(Some(Err(Unfit::Type("stream".into()))));
                }
                Reply::Error(text) => {
                    return Err(self.refused(&String::from_utf8_lossy(command), text));
                }
            }
            found.push(reply);
        }
        Ok(Some(if is_large { Err(Unfit::Large) } else { Ok(found) }))
    }
}

/// When a key with this reply to `PTTL` expires. A TTL beyond the range of `Instant` is none.
pub(super) fn expiry(ttl_ms: i64) -> Option<Instant> {
    Instant::now().checked_add(Duration::from_millis(u64::try_from(ttl_ms).ok()?))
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
