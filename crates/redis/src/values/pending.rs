//! Searches and counts the pending entries (PEL) of a consumer group.
//!
//! The PEL is sorted by ID and not by consumer, and may have hundreds of thousands of entries.
//! Workers ask for their own entries when they start. So the PEL is read in *parts* of neighbouring
//! entries, and the node caches which consumers each part has, by a fingerprint of the part's
//! content. A search skips the cached parts that lack its consumer.

use std::{
    collections::{BTreeMap, HashMap},
    ops::Range,
    sync::{Arc, LazyLock},
};

use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64;

use crate::{
    admission::{Collection, quota},
    protocol::reply::Reply,
    state::{EntryId, Fingerprint, Pending, StreamMetadata},
    threshold,
};

threshold! {
    /// The most entries of a part.
    const PART = 4 * 1024, at least 2;
    /// How many consumers of parts are remembered, of all parts together. Each takes some 50 bytes.
    const MAX_KNOWN = 64 * 1024, at least 2;
}

/// How many entries of a part each consumer has. Names are remembered by their hash.
type Counts = BTreeMap<u64, u64>;

/// The node's cache of counts, for all streams. It is cleared when it is full.
#[derive(Default)]
struct CountCache {
    parts: HashMap<Fingerprint, Arc<Counts>>,
    /// The number of counts in all cached parts.
    consumers: usize,
}

/// The pending entries of a group, from an ID on.
pub(crate) fn pending<'a>(
    stream: &'a Collection,
    group: &[u8],
    from: EntryId,
) -> impl Iterator<Item = Pending<'a>> {
    stream.range(stream.pending_of(group, from)).filter_map(|one| match StreamMetadata::of(one) {
        Some(StreamMetadata::Pending { entry, .. }) => Some(entry),
        _ => None,
    })
}

/// The pending entry with this ID.
pub(crate) fn pending_one<'a>(
    stream: &'a Collection,
    group: &[u8],
    id: EntryId,
) -> Option<Pending<'a>> {
    pending(stream, group, id).next().filter(|entry| entry.id == id)
}

/// Visits the pending entries at the indexes `places` of the stream, until `visit` returns false.
/// With a `consumer`, visits only that consumer's entries.
pub(crate) fn search<'a>(
    stream: &'a Collection,
    places: Range<usize>,
    consumer: Option<&[u8]>,
    mut visit: impl FnMut(Pending<'a>) -> Result<bool, Reply>,
) -> Result<(), Reply> {
    let hash = consumer.map(xxh3_64);
    let mut at = places.start;
    while at < places.end {
        PART.note_if(|| places.end - at > PART.get());
        let (len, fingerprint) = stream.part_at(at..places.end.min(at + PART.get()));
        let part = at..at + len;
        at = part.end;
        if let (Some(hash), Some(fingerprint)) = (hash, fingerprint)
            && !consumers_of(stream, part.clone(), fingerprint)?.contains_key(&hash)
        {
            continue;
        }
        for one in stream.range(part) {
            if consumer.is_none_or(|consumer| StreamMetadata::consumer(one) == Some(consumer))
                && let Some(StreamMetadata::Pending { entry, .. }) = StreamMetadata::of(one)
                && !visit(entry)?
            {
                return Ok(());
            }
        }
    }
    Ok(())
}

/// How many entries of each consumer of a group are pending, by their names.
pub(crate) fn count<'a>(
    stream: &'a Collection,
    group: &[u8],
) -> Result<BTreeMap<&'a [u8], u64>, Reply> {
    let places = stream.pending_of(group, EntryId::MIN);
    let (mut at, mut counts) = (places.start, Counts::new());
    while at < places.end {
        PART.note_if(|| places.end - at > PART.get());
        let (len, fingerprint) = stream.part_at(at..places.end.min(at + PART.get()));
        let part = at..at + len;
        at = part.end;
        let found = match fingerprint {
            Some(fingerprint) => consumers_of(stream, part, fingerprint)?,
            None => Arc::new(count_part(stream, part)?),
        };
        found.iter().for_each(|(name, count)| *counts.entry(*name).or_default() += count);
    }
    let consumers = stream.range(stream.consumers_of(group)).filter_map(StreamMetadata::consumer);
    let count_of = |name: &'a [u8]| Some((name, *counts.get(&xxh3_64(name))?));
    Ok(consumers.filter_map(count_of).collect())
}

/// The counts of a part, from the cache if possible.
fn consumers_of(
    stream: &Collection,
    part: Range<usize>,
    fingerprint: Fingerprint,
) -> Result<Arc<Counts>, Reply> {
    static KNOWN: LazyLock<Mutex<CountCache>> = LazyLock::new(Mutex::default);
    let known = || KNOWN.lock();
    quota::step(1)?;
    if let Some(counts) = known().parts.get(&fingerprint) {
        return Ok(Arc::clone(counts));
    }
    let counts = Arc::new(count_part(stream, part)?);
    let mut known = known();
    if MAX_KNOWN.reached_if(known.consumers + counts.len() > MAX_KNOWN.get()) {
        *known = CountCache::default();
    }
    known.consumers += counts.len();
    known.parts.insert(fingerprint, Arc::clone(&counts));
    Ok(counts)
}

fn count_part(stream: &Collection, part: Range<usize>) -> Result<Counts, Reply> {
    let mut counts = Counts::new();
    for one in stream.range(part) {
        *counts.entry(xxh3_64(StreamMetadata::consumer(one).unwrap_or_default())).or_default() += 1;
    }
    // Iteration ends early once the quota is exhausted, and incomplete counts must not be cached.
    quota::check()?;
    Ok(counts)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::{
        admission::WorkQuota,
        state::{
            Command, Edit, Elements, End, Found, LogPosition, Machine, Operation, Query, Stamp,
            ValueType,
        },
    };

    /// A stream with pending entries, of which consumer `b` has one in 20,000.
    fn stream(machine: &mut Machine, edit: Edit) -> Elements {
        let (key, value_type) = (Bytes::from("stream"), ValueType::Stream);
        let index = machine.last_applied().map_or(0, |last| last.index + 1);
        let edit = Operation::Edit { key: key.clone(), value_type, edit };
        let setup = [Operation::Open, Operation::RaiseLevel(2)].map(Command::new);
        let commands = setup.into_iter().chain([Command::new(edit)]).collect();
        machine.apply(LogPosition { term: 1, index }, &Stamp::default(), commands);
        let answer = machine.read(&Query::Get { keyspace: 0, keys: vec![key] });
        let Found::Values { mut elements, .. } = answer.found else { panic!("no values") };
        elements.remove(&0).unwrap()
    }

    fn mark(number: u64) -> Bytes {
        let consumer = if number.is_multiple_of(20_000) { &b"b"[..] } else { b"a" };
        let id = EntryId { ms: number, number: 0 };
        let entry = Pending { id, consumer, delivered_ms: 0, deliveries: 1 };
        StreamMetadata::Pending { group: b"g", entry }.element()
    }

    /// The pending entries of `b`, how many each consumer has, and how many steps that took.
    fn ask(stream: &Elements) -> (Vec<u64>, Vec<u64>, usize) {
        let (stream, mut work) = (Collection::from(stream.clone()), WorkQuota::unlimited());
        let (mut own, places) = (Vec::new(), stream.pending_of(b"g", EntryId::MIN));
        let visit = |entry: Pending<'_>| {
            own.push(entry.id.ms);
            Ok(true)
        };
        work.run(|| search(&stream, places, Some(b"b"), visit)).unwrap().unwrap();
        let counts = work.run(|| count(&stream, b"g")).unwrap().unwrap().into_values().collect();
        (own, counts, work.steps())
    }

    #[test]
    fn a_consumer_finds_its_entries_without_a_look_at_all_others() {
        const ENTRIES: u64 = 40_000;
        let mut machine = Machine::new();
        let consumers = [&b"a"[..], b"b"];
        let consumers =
            consumers.map(|name| StreamMetadata::Consumer { group: b"g", name, seen_ms: 0 });
        let elements =
            consumers.iter().map(StreamMetadata::element).chain((1..=ENTRIES).map(mark)).collect();
        let all = stream(&mut machine, Edit::Push { end: End::Last, elements, creates: true });
        let expected = (vec![20_000, 40_000], vec![ENTRIES - 2, 2]);
        let (own, counts, _) = ask(&all);
        assert_eq!((own, counts), expected);
        let (own, counts, steps) = ask(&all);
        assert_eq!((own, counts), expected);
        assert!(steps < ENTRIES as usize, "{steps} steps");
        // An entry of `b` is confirmed.
        let splice = Edit::Splice { at: 2 + 19_999, removed: 1, elements: Vec::new() };
        let (own, counts, steps) = ask(&stream(&mut machine, splice));
        assert_eq!((own, counts), (vec![40_000], vec![ENTRIES - 2, 1]));
        assert!(steps < ENTRIES as usize, "{steps} steps");
    }
}
