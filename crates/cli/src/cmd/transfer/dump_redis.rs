//! The commands that write a key to Redis, for `dump --redis`.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, Write},
    mem,
};

use bytes::Bytes;

use super::scan_parts::KeyPart;
use crate::{
    client::{AnyValue, Element, ElementsType},
    cmd::flags::ttl_ms,
    net::redis_request,
    state::{EntryId, Removed, StreamMetadata, fields_of_entry},
};

/// The most elements in one command.
const ELEMENTS: usize = 1000;

/// Writes keys as commands of Redis.
#[derive(Default)]
pub(super) struct RedisCommands {
    stream: Stream,
}

impl RedisCommands {
    /// Writes the next part of a key.
    pub(super) fn write(
        &mut self,
        out: &mut impl Write,
        KeyPart { entry, continues }: &KeyPart,
        is_first: bool,
    ) -> io::Result<()> {
        let key = &entry.key[..];
        if is_first && !matches!(entry.value, AnyValue::String(_)) {
            command(out, &[b"DEL", key])?;
        }
        match &entry.value {
            AnyValue::String(value) => command(out, &[b"SET", key, value])?,
            AnyValue::Elements(ElementsType::Stream, elements) => {
                for element in elements {
                    self.stream.add(out, key, &element.value)?;
                }
                if !continues {
                    mem::take(&mut self.stream).finish(out, key)?;
                }
            }
            AnyValue::Elements(kind, elements) => write_elements(out, key, *kind, elements)?,
            AnyValue::Hash(hash) => {
                for some in hash.chunks(ELEMENTS) {
                    let fields = some.iter().flat_map(|(name, value)| [&name[..], value]);
                    command(out, &Vec::from_iter([b"HSET", key].into_iter().chain(fields)))?;
                }
            }
        }
        match entry.ttl.filter(|_| !continues) {
            Some(ttl) => {
                command(out, &[b"PEXPIRE", key, ttl_ms(ttl).max(1).to_string().as_bytes()])
            }
            None => Ok(()),
        }
    }
}

fn command(out: &mut impl Write, words: &[&[u8]]) -> io::Result<()> {
    let mut request = Vec::new();
    redis_request(&mut request, words);
    out.write_all(&request)
}

fn write_elements(
    out: &mut impl Write,
    key: &[u8],
    kind: ElementsType,
    elements: &[Element],
) -> io::Result<()> {
    let name: &[u8] = match kind {
        ElementsType::Set => b"SADD",
        ElementsType::SortedSet => b"ZADD",
        ElementsType::List | ElementsType::Stream => b"RPUSH",
        ElementsType::Hash => b"HSET",
    };
    for some in elements.chunks(ELEMENTS) {
        let score = |score: f64| (kind == ElementsType::SortedSet).then(|| score.to_string());
        let scores: Vec<_> = some.iter().map(|one| score(one.score)).collect();
        let words = some.iter().zip(&scores).flat_map(|(one, score)| {
            let name = (kind == ElementsType::Hash).then_some(&one.name[..]);
            score.iter().map(String::as_bytes).chain(name).chain([&one.value[..]])
        });
        command(out, &Vec::from_iter([name, key].into_iter().chain(words)))?;
    }
    // The score of a hash field is its TTL in milliseconds, or 0 if it has none.
    for one in elements.iter().filter(|one| kind == ElementsType::Hash && one.score > 0.0) {
        let ttl = one.score.to_string();
        command(out, &[b"HPEXPIRE", key, ttl.as_bytes(), b"FIELDS", b"1", &one.name[..]])?;
    }
    Ok(())
}

/// A stream that is being written. Its *marks* come before its entries: the last ID, consumer
/// groups, consumers and pending entries. Redis takes them only after the entries, so they wait.
#[derive(Default)]
struct Stream {
    marks: Vec<Bytes>,
    /// The IDs of the pending entries that have not been written.
    pending: BTreeSet<EntryId>,
    /// Only an entry that exists can become pending, so placeholders stand in for removed ones.
    placeholders: Vec<EntryId>,
    /// For the last delivered ID of each group, the number of entries up to it, once that is known.
    delivered: BTreeMap<EntryId, Option<u64>>,
    length: u64,
    first: Option<EntryId>,
    last: EntryId,
    /// The ID of the last entry that was written.
    written: EntryId,
}

impl Stream {
    fn add(&mut self, out: &mut impl Write, key: &[u8], element: &[u8]) -> io::Result<()> {
        if let Some(mark) = StreamMetadata::of(element) {
            match mark {
                StreamMetadata::Pending { entry, .. } => _ = self.pending.insert(entry.id),
                StreamMetadata::Group { last, .. } => _ = self.delivered.insert(last, None),
                StreamMetadata::Last(id) => self.last = self.last.max(id),
                StreamMetadata::Consumer { .. } => {}
            }
            // The element shares its buffer with a whole response.
            self.marks.push(Bytes::copy_from_slice(element));
            return Ok(());
        }
        let id = EntryId::of(element);
        self.pending.remove(&id);
        self.write_placeholders(out, key, id)?;
        let passed = self.delivered.range_mut(self.written.min(id)..id);
        passed.for_each(|(_, entries)| *entries = Some(self.length));
        (self.length, self.last, self.written) = (self.length + 1, self.last.max(id), id);
        self.first.get_or_insert(id);
        let id = id.to_string();
        let mut words = vec![b"XADD", key, id.as_bytes()];
        words.extend(fields_of_entry(element).flat_map(|field| [field.name, field.value]));
        command(out, &words)
    }

    /// Writes a placeholder for each pending entry up to an ID.
    fn write_placeholders(
        &mut self,
        out: &mut impl Write,
        key: &[u8],
        end: EntryId,
    ) -> io::Result<()> {
        while let Some(id) = self.pending.first().copied().filter(|id| *id <= end) {
            self.pending.remove(&id);
            self.placeholders.push(id);
            command(out, &[b"XADD", key, id.to_string().as_bytes(), b"", b""])?;
        }
        Ok(())
    }

    fn finish(mut self, out: &mut impl Write, key: &[u8]) -> io::Result<()> {
        self.write_placeholders(out, key, EntryId::MAX)?;
        let Self { marks, placeholders, delivered, length, first, last, .. } = self;
        if length == 0 && placeholders.is_empty() {
            // This creates a stream without an entry.
            command(out, &[b"XGROUP", b"CREATE", key, b"", b"0", b"MKSTREAM"])?;
            command(out, &[b"XGROUP", b"DESTROY", key, b""])?;
        }
        let removed = marks.first().map(|first| Removed::in_mark(first)).unwrap_or_default();
        let marks = || marks.iter().filter_map(|mark| StreamMetadata::of(mark));
        marks().try_for_each(|mark| write_mark(out, key, mark))?;
        // Remove the placeholders. XDEL changes max-deleted-entry-id, so it takes only those after
        // the first real entry, and XTRIM takes the others.
        for id in placeholders.iter().filter(|id| first.is_some_and(|first| **id > first)) {
            command(out, &[b"XDEL", key, id.to_string().as_bytes()])?;
        }
        if !placeholders.is_empty() {
            command(out, &[b"XTRIM", key, b"MAXLEN", length.to_string().as_bytes()])?;
        }
        let [last, deleted] = [last, removed.deleted].map(|id| id.to_string());
        let added = removed.count.saturating_add(length).to_string();
        command(out, &[b"XSETID", key, last.as_bytes()])?;
        // The counters need commands of their own, because Redis 6 refuses these options.
        if removed != Removed::default() || !placeholders.is_empty() {
            let counters = [b"ENTRIESADDED", added.as_bytes(), b"MAXDELETEDID", deleted.as_bytes()];
            command(out, &[&[b"XSETID", key, last.as_bytes()][..], &counters].concat())?;
        }
        for mark in marks() {
            let StreamMetadata::Group { group, last } = mark else { continue };
            let entries = delivered.get(&last).copied().flatten().unwrap_or(length);
            let (last, read) =
                (last.to_string(), removed.count.saturating_add(entries).to_string());
            let id = [b"XGROUP", &b"SETID"[..], key, group, last.as_bytes()];
            command(out, &[&id[..], &[b"ENTRIESREAD", read.as_bytes()]].concat())?;
        }
        Ok(())
    }
}

/// Writes a consumer group, a consumer or a pending entry.
fn write_mark(out: &mut impl Write, key: &[u8], mark: StreamMetadata<'_>) -> io::Result<()> {
    match mark {
        StreamMetadata::Last(_) => Ok(()),
        StreamMetadata::Group { group, last } => {
            command(out, &[b"XGROUP", b"CREATE", key, group, last.to_string().as_bytes()])
        }
        StreamMetadata::Consumer { group, name, .. } => {
            command(out, &[b"XGROUP", b"CREATECONSUMER", key, group, name])
        }
        StreamMetadata::Pending { group, entry } => {
            let [id, time, count] = [
                entry.id.to_string(),
                entry.delivered_ms.to_string(),
                entry.deliveries.to_string(),
            ];
            let options = [b"TIME", time.as_bytes(), b"RETRYCOUNT", count.as_bytes()];
            let words = [b"XCLAIM", key, group, entry.consumer, b"0", id.as_bytes()];
            let words: Vec<&[u8]> =
                words.into_iter().chain(options).chain([&b"FORCE"[..], b"JUSTID"]).collect();
            command(out, &words)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::client::AnyEntry;

    fn redis_commands(entry: &AnyEntry) -> Vec<u8> {
        let (mut commands, part) = (Vec::new(), KeyPart { entry: entry.clone(), continues: false });
        RedisCommands::default().write(&mut commands, &part, true).unwrap();
        commands
    }

    #[test]
    fn each_type_has_its_commands() {
        let entry = |value, ttl| AnyEntry { key: "k".into(), value, version: 1, ttl, revision: 1 };
        let text = || AnyValue::String("v\n".into());
        let set = "*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$2\r\nv\n\r\n";
        assert_eq!(redis_commands(&entry(text(), None)), set.as_bytes());
        let expiring = redis_commands(&entry(text(), Some(Duration::from_millis(20))));
        let pexpire = "*3\r\n$7\r\nPEXPIRE\r\n$1\r\nk\r\n$2\r\n20\r\n";
        assert_eq!(expiring, [set, pexpire].concat().as_bytes());
        let del = "*2\r\n$3\r\nDEL\r\n$1\r\nk\r\n";
        let commands = |value| String::from_utf8(redis_commands(&entry(value, None))).unwrap();
        assert_eq!(
            commands(AnyValue::Hash(vec![("f".into(), "1".into())])),
            format!("{del}*4\r\n$4\r\nHSET\r\n$1\r\nk\r\n$1\r\nf\r\n$1\r\n1\r\n")
        );
        let members = vec![Element::scored("a", 0.5)];
        assert_eq!(
            commands(AnyValue::Elements(ElementsType::SortedSet, members)),
            format!("{del}*4\r\n$4\r\nZADD\r\n$1\r\nk\r\n$3\r\n0.5\r\n$1\r\na\r\n")
        );
        let list = (0..=ELEMENTS).map(|n| Element::new(n.to_string())).collect();
        assert_eq!(
            commands(AnyValue::Elements(ElementsType::List, list)).matches("RPUSH").count(),
            2
        );
    }
}
