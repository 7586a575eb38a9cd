//! Converts streams to and from the RDB format: entries in listpacks, then the consumer groups.
//!
//! Larder keeps a stream as one list of elements: first the *marks*, then the entries. A mark is an
//! encoded [`StreamMetadata`]: the last ID, a group, a consumer or a pending entry.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;

use super::{
    ONLY_LARDER, Reader, STREAM, STREAM_2, STREAM_2_VERSION, STREAM_3, STREAM_4, STREAM_5, VERSION,
    Writer,
    packed::{Listpack, is_ambiguous, listpack},
};
use crate::{
    admission::quota,
    state::{EntryId, Pending, Removed, StreamMetadata, compare_marks, fields_of_entry},
};

/// The most entries that share a listpack, and the most bytes of several. Redis copies the listpack
/// for each change of an entry.
const LISTPACK_ENTRIES: usize = 100;
const LISTPACK_BYTES: usize = 4096;
/// The `entries-read` of a group if that number is unknown.
const UNKNOWN: u64 = u64::MAX;
/// A flag of an entry in a listpack: the entry was deleted.
const DELETED: i64 = 1;
/// A flag of an entry in a listpack: the entry has the field names of the master entry.
const SAME_FIELDS: i64 = 2;

fn put_id(out: &mut Writer, id: EntryId) {
    out.length(id.ms);
    out.length(id.number);
}

fn put_raw_id(out: &mut Vec<u8>, id: EntryId) {
    out.extend_from_slice(&id.ms.to_be_bytes());
    out.extend_from_slice(&id.number.to_be_bytes());
}

/// Splits the entries into runs, one for each listpack.
fn listpacks<'a>(entries: &'a [&'a Bytes]) -> Vec<&'a [&'a Bytes]> {
    let (mut count, mut bytes) = (0, 0);
    let joins = |one: &&Bytes, next: &&Bytes| {
        (count, bytes) = (count + 1, bytes + one.len());
        let fits = count < LISTPACK_ENTRIES && bytes + next.len() <= LISTPACK_BYTES;
        if !fits {
            (count, bytes) = (0, 0);
        }
        fits
    };
    entries.chunk_by(joins).collect()
}

/// The memory that [`write()`] needs besides the payload, to sort the marks by group and consumer.
pub(super) fn scratch_bytes(elements: &[Bytes]) -> usize {
    let marks = elements.partition_point(|element| StreamMetadata::of(element).is_some());
    // Twice each, because the vectors double.
    let of_mark = size_of::<StreamMetadata<'_>>() + size_of::<EntryId>();
    2 * (elements.len() * size_of::<&Bytes>() + marks * of_mark)
}

/// Writes a stream with its type. Returns the version that the payload needs.
pub(super) fn write(out: &mut Writer, elements: &[Bytes]) -> u16 {
    let (marks, entries): (Vec<_>, Vec<_>) =
        elements.iter().partition(|element| StreamMetadata::of(element).is_some());
    let removed = elements.first().map(|first| Removed::in_mark(first)).unwrap_or_default();
    let has_counters = removed != Removed::default();
    out.0.push(if has_counters { STREAM_2 } else { STREAM });
    let listpacks = listpacks(&entries);
    out.length(listpacks.len() as u64);
    for together in listpacks {
        let first = EntryId::of(together[0]);
        let mut id = Vec::new();
        put_raw_id(&mut id, first);
        out.string(&id);
        out.string(&pack(first, together));
    }
    let marks: Vec<StreamMetadata<'_>> =
        marks.iter().filter_map(|mark| StreamMetadata::of(mark)).collect();
    let highest = entries.last().map_or(EntryId::default(), |entry| EntryId::of(entry));
    let last = marks.iter().find_map(|mark| match mark {
        StreamMetadata::Last(last) => Some(*last),
        _ => None,
    });
    out.length(entries.len() as u64);
    put_id(out, last.unwrap_or_default().max(highest));
    let lowest = entries.first().map_or(EntryId::default(), |entry| EntryId::of(entry));
    let added = removed.count.saturating_add(entries.len() as u64);
    if has_counters {
        put_id(out, lowest);
        put_id(out, removed.deleted);
        out.length(added);
    }
    let mut groups = Vec::new();
    let mut pending = HashMap::<&[u8], Vec<&Pending<'_>>>::new();
    let mut consumers = HashMap::<&[u8], BTreeMap<&[u8], u64>>::new();
    for mark in &marks {
        match mark {
            StreamMetadata::Group { group, last } => groups.push((*group, *last)),
            StreamMetadata::Pending { group, entry } => {
                pending.entry(group).or_default().push(entry);
                // An import of release 0.3 gave the entries of XNACK no consumer.
                consumers.entry(group).or_default().entry(entry.consumer).or_default();
            }
            StreamMetadata::Consumer { group, name, seen_ms } => {
                consumers.entry(group).or_default().insert(name, *seen_ms);
            }
            StreamMetadata::Last(_) => {}
        }
    }
    out.length(groups.len() as u64);
    for (name, last) in groups {
        out.string(name);
        put_id(out, last);
        if has_counters {
            // Removed entries after the group's last one cannot be counted.
            let is_known = last >= lowest.max(removed.deleted);
            let lag = entries.len() - entries.partition_point(|entry| EntryId::of(entry) <= last);
            out.length(if is_known { added - lag as u64 } else { UNKNOWN });
        }
        let pending = pending.remove(name).unwrap_or_default();
        let mut of_consumers = HashMap::<&[u8], Vec<EntryId>>::new();
        out.length(pending.len() as u64);
        for entry in pending {
            put_raw_id(&mut out.0, entry.id);
            out.0.extend_from_slice(&entry.delivered_ms.to_le_bytes());
            out.length(entry.deliveries);
            of_consumers.entry(entry.consumer).or_default().push(entry.id);
        }
        let consumers = consumers.remove(name).unwrap_or_default();
        out.length(consumers.len() as u64);
        for (consumer, seen_ms) in consumers {
            out.string(consumer);
            out.0.extend_from_slice(&seen_ms.to_le_bytes());
            let own = of_consumers.remove(consumer).unwrap_or_default();
            out.length(own.len() as u64);
            own.into_iter().for_each(|id| put_raw_id(&mut out.0, id));
        }
    }
    let mut fields = entries.iter().flat_map(|entry| fields_of_entry(entry));
    if fields.any(|field| is_ambiguous(field.name) || is_ambiguous(field.value)) {
        ONLY_LARDER
    } else if has_counters {
        STREAM_2_VERSION
    } else {
        VERSION
    }
}

/// Encodes entries as a listpack, with their IDs relative to `first`.
fn pack(first: EntryId, entries: &[&Bytes]) -> Vec<u8> {
    let mut out = Listpack::default();
    // The master entry: the number of entries, none deleted, no shared fields, and a terminator.
    [entries.len() as i64, 0, 0, 0].into_iter().for_each(|number| out.number(number));
    for entry in entries {
        let id = EntryId::of(entry);
        // The flags.
        out.number(0);
        out.number(id.ms.wrapping_sub(first.ms).cast_signed());
        out.number(id.number.wrapping_sub(first.number).cast_signed());
        let count = fields_of_entry(entry).count() as i64;
        out.number(count);
        for field in fields_of_entry(entry) {
            out.text(field.name);
            out.text(field.value);
        }
        // The number of elements since the flags, to go backwards.
        out.number(2 * count + 4);
    }
    out.finish()
}

/// Reads a listpack whose IDs are relative to `first`, and appends its live entries to `entries`.
fn unpack(reader: &mut Reader<'_>, first: EntryId, entries: &mut Vec<Bytes>) -> Option<()> {
    let room = reader.room;
    let all = reader.packed(listpack)?;
    // Only the entries stay in memory.
    reader.room = room;
    let mut all = all.iter();
    let number = |all: &mut std::slice::Iter<'_, Bytes>| -> Option<i64> {
        std::str::from_utf8(all.next()?).ok()?.parse().ok()
    };
    // The master entry: the live and the deleted entries, the shared names, and a terminator.
    let count = number(&mut all)?.checked_add(number(&mut all)?)?;
    let shared = usize::try_from(number(&mut all)?).ok()?;
    let names: Vec<&Bytes> = all.by_ref().take(shared).collect();
    number(&mut all)?;
    for _ in 0..count {
        let flags = number(&mut all)?;
        let id = EntryId {
            ms: first.ms.wrapping_add_signed(number(&mut all)?),
            number: first.number.wrapping_add_signed(number(&mut all)?),
        };
        let mut fields: Vec<(&[u8], &[u8])> = Vec::new();
        if flags & SAME_FIELDS != 0 {
            for name in &names {
                fields.push((name, all.next()?));
            }
        } else {
            for _ in 0..number(&mut all)? {
                fields.push((all.next()?, all.next()?));
            }
        }
        // The entry's number of elements.
        number(&mut all)?;
        if flags & DELETED == 0 {
            // A few bytes can repeat long names.
            let bytes = fields.iter().map(|(name, value)| name.len() + value.len() + 2);
            reader.spend(size_of::<Bytes>() + size_of::<EntryId>() + bytes.sum::<usize>())?;
            entries.push(id.entry(fields));
        }
    }
    all.next().is_none().then_some(())
}

fn raw_id(bytes: [u8; 16]) -> EntryId {
    EntryId::of(&bytes)
}

fn id(reader: &mut Reader<'_>) -> Option<EntryId> {
    Some(EntryId { ms: reader.number()?, number: reader.number()? })
}

/// Skips the state of idempotent producers, which Larder does not support.
fn skip_producers(reader: &mut Reader<'_>) -> Option<()> {
    (0..2).try_for_each(|_| reader.number().map(drop))?;
    for _ in 0..reader.count()? {
        reader.string()?;
        for _ in 0..reader.count()? {
            reader.string()?;
            id(reader)?;
        }
    }
    (0..2).try_for_each(|_| reader.number().map(drop))
}

/// Reads a stream of the RDB type `kind`. Returns its marks, and then its entries.
pub(super) fn read(reader: &mut Reader<'_>, kind: u8) -> Option<Vec<Bytes>> {
    let mut entries = Vec::new();
    for _ in 0..reader.count()? {
        let first = raw_id(reader.string()?[..].try_into().ok()?);
        unpack(reader, first, &mut entries)?;
    }
    let length = reader.number()?;
    let last = id(reader)?;
    let mut removed = Removed::default();
    if kind != STREAM {
        // The ID of the first entry.
        id(reader)?;
        removed.deleted = id(reader)?;
        removed.count = reader.number()?.checked_sub(length)?;
    }
    let rise = entries.is_sorted_by(|one, next| EntryId::of(one) < EntryId::of(next));
    let highest = entries.last().map_or(EntryId::default(), |entry| EntryId::of(entry));
    // The ID 0-0 is that of the marks.
    let is_mark = entries.first().is_some_and(|first| EntryId::of(first) < EntryId::MIN);
    if !rise || is_mark || highest > last || length != entries.len() as u64 {
        return None;
    }
    let mut marks = vec![removed.mark(last)];
    // Each mark repeats the names of its group and its consumer.
    let mut add = |reader: &mut Reader<'_>, mark: StreamMetadata<'_>| {
        let element = mark.element();
        reader.spend(size_of::<Bytes>() + element.len()).map(|()| marks.push(element))
    };
    for _ in 0..reader.count()? {
        let group = reader.string()?;
        let last = id(reader)?;
        add(reader, StreamMetadata::Group { group: &group, last })?;
        if kind != STREAM {
            // How many entries the group has read.
            reader.number()?;
        }
        let mut pending = BTreeMap::new();
        for _ in 0..reader.count()? {
            let id = raw_id(reader.array()?);
            reader.spend(size_of::<(EntryId, u64, u64)>())?;
            let delivery = (u64::from_le_bytes(reader.array()?), reader.number()?);
            if pending.insert(id, delivery).is_some() {
                return None;
            }
        }
        let mut has_nameless = false;
        for _ in 0..reader.count()? {
            let consumer = reader.string()?;
            has_nameless |= consumer.is_empty();
            let seen_ms = u64::from_le_bytes(reader.array()?);
            if kind >= STREAM_3 {
                // The consumer's active time.
                reader.take(8)?;
            }
            add(reader, StreamMetadata::Consumer { group: &group, name: &consumer, seen_ms })?;
            for _ in 0..reader.count()? {
                let id = raw_id(reader.array()?);
                // An entry is pending for one consumer.
                let (delivered_ms, deliveries) = pending.remove(&id)?;
                let entry = Pending { id, consumer: &consumer, delivered_ms, deliveries };
                add(reader, StreamMetadata::Pending { group: &group, entry })?;
            }
        }
        if kind == STREAM_5 {
            // The entries that XNACK has given back. They are still in `pending`.
            (0..reader.count()?).try_for_each(|_| reader.take(16).map(drop))?;
        }
        // Larder has no pending entry without a consumer. So the remaining entries go to a consumer
        // with an empty name, from which any other can claim them.
        if !pending.is_empty() && !has_nameless {
            add(reader, StreamMetadata::Consumer { group: &group, name: b"", seen_ms: 0 })?;
        }
        for (id, (delivered_ms, deliveries)) in pending {
            let entry = Pending { id, consumer: b"", delivered_ms, deliveries };
            add(reader, StreamMetadata::Pending { group: &group, entry })?;
        }
    }
    if kind >= STREAM_4 {
        skip_producers(reader)?;
    }
    // Sort the marks, and refuse duplicates.
    quota::sort_by(&mut marks, Bytes::len, |one, other| compare_marks(one, other)).ok()?;
    for pair in marks.windows(2) {
        quota::step(1 + pair[0].len() / quota::STEP_BYTES).ok()?;
        compare_marks(&pair[0], &pair[1]).is_lt().then_some(())?;
    }
    marks.extend(entries);
    Some(marks)
}
