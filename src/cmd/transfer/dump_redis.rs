//! The commands that write a key to Redis, for `dump --redis`.

use std::collections::BTreeMap;

use crate::{
    client::{AnyEntry, AnyValue, Element, ElementsType},
    cmd::flags::ttl_ms,
    net::redis_request,
    state::{EntryId, Removed, StreamMetadata, fields_of_entry},
};

/// The most elements in one command.
const ELEMENTS: usize = 1000;

/// The commands that write a key to Redis.
pub(crate) fn redis_commands(entry: &AnyEntry) -> Vec<u8> {
    let (mut commands, key) = (Vec::new(), &entry.key[..]);
    let ttl = entry.ttl.map(|ttl| ttl_ms(ttl).max(1).to_string());
    match &entry.value {
        AnyValue::String(value) => redis_request(&mut commands, &[b"SET", key, value]),
        AnyValue::Elements(ElementsType::Stream, all) => write_stream(&mut commands, key, all),
        AnyValue::Elements(kind, elements) => {
            let command: &[u8] = match kind {
                ElementsType::Set => b"SADD",
                ElementsType::SortedSet => b"ZADD",
                ElementsType::List | ElementsType::Stream => b"RPUSH",
                ElementsType::Hash => b"HSET",
            };
            redis_request(&mut commands, &[b"DEL", key]);
            for some in elements.chunks(ELEMENTS) {
                let score =
                    |score: f64| (*kind == ElementsType::SortedSet).then(|| score.to_string());
                let scores: Vec<_> = some.iter().map(|one| score(one.score)).collect();
                let words = some.iter().zip(&scores).flat_map(|(one, score)| {
                    let name = (*kind == ElementsType::Hash).then_some(&one.name[..]);
                    let before = score.iter().map(String::as_bytes).chain(name);
                    before.chain([&one.value[..]])
                });
                let words: Vec<_> = [command, key].into_iter().chain(words).collect();
                redis_request(&mut commands, &words);
            }
            // The score of a hash field is its TTL in milliseconds, or 0 if it has none.
            for one in elements.iter().filter(|one| *kind == ElementsType::Hash && one.score > 0.0)
            {
                let ttl = one.score.to_string();
                let words = [b"HPEXPIRE", key, ttl.as_bytes(), b"FIELDS", b"1", &one.name[..]];
                redis_request(&mut commands, &words);
            }
        }
        AnyValue::Hash(hash) => {
            redis_request(&mut commands, &[b"DEL", key]);
            for some in hash.chunks(ELEMENTS) {
                let fields = some.iter().flat_map(|(name, value)| [&name[..], value]);
                let words: Vec<_> = [b"HSET", key].into_iter().chain(fields).collect();
                redis_request(&mut commands, &words);
            }
        }
    }
    if let Some(ttl) = ttl {
        redis_request(&mut commands, &[b"PEXPIRE", key, ttl.as_bytes()]);
    }
    commands
}

/// Appends the commands that write a stream. Its elements are its entries and its *marks*, the
/// stream metadata: the last ID, consumer groups, consumers and pending entries.
fn write_stream(commands: &mut Vec<u8>, key: &[u8], elements: &[Element]) {
    let elements = || elements.iter().map(|one| &one.value[..]);
    let marks: Vec<_> = elements().filter_map(StreamMetadata::of).collect();
    let entries = elements().filter(|one| StreamMetadata::of(one).is_none());
    let mut entries: BTreeMap<_, _> = entries.map(|one| (EntryId::of(one), Some(one))).collect();
    let (length, first) = (entries.len(), entries.keys().next().copied());
    let mut last = entries.keys().next_back().copied().unwrap_or_default();
    // Only an entry that exists can become pending, so placeholders stand in for removed ones.
    for mark in &marks {
        match mark {
            StreamMetadata::Pending { entry, .. } => _ = entries.entry(entry.id).or_default(),
            StreamMetadata::Last(id) => last = last.max(*id),
            StreamMetadata::Group { .. } | StreamMetadata::Consumer { .. } => {}
        }
    }
    redis_request(commands, &[b"DEL", key]);
    if entries.is_empty() {
        // This creates a stream without an entry.
        redis_request(commands, &[b"XGROUP", b"CREATE", key, b"", b"0", b"MKSTREAM"]);
        redis_request(commands, &[b"XGROUP", b"DESTROY", key, b""]);
    }
    for (id, entry) in &entries {
        let id = id.to_string();
        let mut words = vec![b"XADD", key, id.as_bytes()];
        match entry {
            Some(entry) => words.extend(fields_of_entry(entry).flat_map(|f| [f.name, f.value])),
            None => words.extend([&b""[..]; 2]),
        }
        redis_request(commands, &words);
    }
    marks.iter().for_each(|mark| write_mark(commands, key, *mark));
    // Remove the placeholders. XDEL changes max-deleted-entry-id, so it takes only those after the
    // first real entry, and XTRIM takes the others.
    let placeholders = entries.iter().filter(|(_, entry)| entry.is_none());
    for (id, _) in placeholders.filter(|(id, _)| first.is_some_and(|first| **id > first)) {
        redis_request(commands, &[b"XDEL", key, id.to_string().as_bytes()]);
    }
    if entries.len() > length {
        redis_request(commands, &[b"XTRIM", key, b"MAXLEN", length.to_string().as_bytes()]);
    }
    let removed = elements().next().map(Removed::in_mark).unwrap_or_default();
    let [last, deleted] = [last, removed.deleted].map(|id| id.to_string());
    let added = removed.count.saturating_add(length as u64).to_string();
    redis_request(commands, &[b"XSETID", key, last.as_bytes()]);
    // The counters need a second XSETID, because Redis 6 refuses these options.
    if removed != Removed::default() || entries.len() > length {
        let counters = [b"ENTRIESADDED", added.as_bytes(), b"MAXDELETEDID", deleted.as_bytes()];
        let words: Vec<_> = [b"XSETID", key, last.as_bytes()].into_iter().chain(counters).collect();
        redis_request(commands, &words);
    }
}

/// The commands that write a consumer group, a consumer or a pending entry.
fn write_mark(commands: &mut Vec<u8>, key: &[u8], mark: StreamMetadata<'_>) {
    match mark {
        StreamMetadata::Last(_) => {}
        StreamMetadata::Group { group, last } => {
            let last = last.to_string();
            redis_request(commands, &[b"XGROUP", b"CREATE", key, group, last.as_bytes()]);
        }
        StreamMetadata::Consumer { group, name, .. } => {
            redis_request(commands, &[b"XGROUP", b"CREATECONSUMER", key, group, name]);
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
            redis_request(commands, &words);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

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
