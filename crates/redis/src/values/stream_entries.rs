//! The entries of a stream: their IDs, their indexes, and their replies.

use bytes::Bytes;

use crate::{
    admission::{Collection, quota},
    protocol::{
        errors::WRONG_TYPE,
        reply::{Reply, TOO_MANY_VALUES},
    },
    service::CheckedTxn,
    state::{EntryId, StreamMetadata, ValueType, fields_of_entry},
};

pub(crate) const STREAM: ValueType = ValueType::Stream;

/// The quota steps of an entry in a reply. It costs more than an element, because each field is
/// copied.
pub(crate) const ENTRY_STEPS: usize = 8;

fn invalid_id() -> Reply {
    Reply::error("ERR Invalid stream ID specified as stream command argument")
}

/// Parses an ID. `number` is the default sequence number, for an ID that has only the time.
pub(crate) fn id(text: &[u8], number: u64) -> Result<EntryId, Reply> {
    let text = std::str::from_utf8(text).map_err(|_| invalid_id())?;
    let parsed = match text.split_once('-') {
        Some(_) => text.parse(),
        None => text.parse().map(|ms| EntryId { ms, number }),
    };
    parsed.map_err(|_| invalid_id())
}

/// Parses a bound of XRANGE into a bound of a half-open range: the start is inclusive, and the end
/// exclusive. `None` is an end without a limit.
pub(crate) fn bound(text: &[u8], is_end: bool) -> Result<Option<EntryId>, Reply> {
    let (text, is_excluded) = match text {
        b"-" => return Ok(Some(EntryId::default())),
        b"+" => return Ok(if is_end { None } else { Some(EntryId::MAX) }),
        [b'(', text @ ..] => (text, true),
        text => (text, false),
    };
    let id = id(text, if is_end { u64::MAX } else { 0 })?;
    match (is_end, is_excluded) {
        (true, true) if id == EntryId::default() => {
            Err(Reply::error("ERR invalid end ID for the interval"))
        }
        (true, true) | (false, false) => Ok(Some(id)),
        (true, false) => Ok(id.next()),
        (false, true) => match id.next() {
            Some(next) => Ok(Some(next)),
            None => Err(Reply::error("ERR invalid start ID for the interval")),
        },
    }
}

/// A frozen copy of a stream; `None` if the key is missing.
pub(crate) fn stream(txn: &mut CheckedTxn<'_>, key: &Bytes) -> Result<Option<Collection>, Reply> {
    match txn.elements(key)? {
        Some(other) if other.value_type() != STREAM => Err(Reply::error(WRONG_TYPE)),
        stream => Ok(stream),
    }
}

/// The index of the first entry that has this ID or a higher one.
pub(crate) fn lower_bound(stream: &Collection, id: EntryId) -> usize {
    stream.partition_point(|entry| EntryId::of(entry) < id.max(EntryId::MIN))
}

/// The index of the entry with this ID.
pub(crate) fn find(stream: &Collection, id: EntryId) -> Option<usize> {
    let at = lower_bound(stream, id);
    stream.at(at).filter(|entry| EntryId::of(entry) == id).map(|_| at)
}

/// The ID of the last entry, even if it was deleted.
pub(crate) fn last(stream: &Collection) -> EntryId {
    let present = stream.len().checked_sub(1).and_then(|at| stream.at(at));
    let present = present.map_or(EntryId::default(), EntryId::of);
    match stream.at(0).and_then(StreamMetadata::of) {
        Some(StreamMetadata::Last(id)) => id.max(present),
        _ => present,
    }
}

/// An entry as a reply. Counts against the request's quota, and returns null once that is
/// exhausted.
pub(crate) fn entry(entry: &[u8]) -> Reply {
    if quota::step(ENTRY_STEPS + entry.len() / 64).is_err() {
        return Reply::Null;
    }
    let copied = |text: &[u8]| Reply::Bulk(Bytes::copy_from_slice(text));
    let fields = fields_of_entry(entry).flat_map(|field| [field.name, field.value]);
    let fields = Reply::Array(fields.map(copied).collect());
    Reply::Array(vec![Reply::bulk(EntryId::of(entry).text()), fields])
}

/// The entry at index `at` as a reply, whose bytes are deducted from `capacity`. `None` if they do
/// not fit.
pub(crate) fn entry_within(stream: &Collection, at: usize, capacity: &mut usize) -> Option<Reply> {
    let entry = entry(stream.at(at)?);
    *capacity = capacity.checked_sub(entry.value_bytes())?;
    Some(entry)
}

/// The entries at some indexes as a reply.
pub(crate) fn entries(
    stream: &Collection,
    indexes: impl Iterator<Item = usize>,
    capacity: &mut usize,
) -> Result<Reply, Reply> {
    let entry =
        |at| entry_within(stream, at, capacity).ok_or_else(|| Reply::error(TOO_MANY_VALUES));
    quota::collect(indexes.map(entry)).map(Reply::Array)
}
