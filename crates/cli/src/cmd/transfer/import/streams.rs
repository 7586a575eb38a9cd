//! Converts the replies to `XINFO STREAM key FULL`, `XPENDING` and `XRANGE` to the elements of a
//! stream of Larder, and compares streams.
//!
//! In Larder, a stream is a list of elements. First come its sorted *marks*, the stream metadata:
//! the last ID, consumer groups, consumers and pending entries. The entries follow.

use bytes::Bytes;

use super::{digest::Digest, report::Unfit, source::Reply};
use crate::{
    client::{Element, ElementsType},
    state::{EntryId, Pending, Removed, StreamMetadata, compare_marks},
};

/// A part of the reply.
enum ReplyNode {
    Text(Bytes),
    List(Vec<ReplyNode>),
}

impl ReplyNode {
    /// Builds a tree from the next part of a flat reply. Lists nest at most `depth` deep.
    fn take(reply: &mut impl Iterator<Item = Reply>, depth: usize) -> Self {
        match reply.next() {
            Some(Reply::Array(count)) if depth > 0 => {
                Self::List((0..count).map(|_| Self::take(reply, depth - 1)).collect())
            }
            Some(Reply::Text(text)) => Self::Text(text),
            _ => Self::Text(Bytes::new()),
        }
    }

    fn text(&self) -> &[u8] {
        match self {
            Self::Text(text) => text,
            Self::List(_) => b"",
        }
    }

    fn list(&self) -> &[Self] {
        match self {
            Self::Text(_) => &[],
            Self::List(parts) => parts,
        }
    }

    /// The value of a field, in a list of names and values.
    fn field(&self, name: &str) -> Result<&Self, Unfit> {
        let found = self.list().chunks(2).find(|pair| pair[0].text() == name.as_bytes());
        found.and_then(|pair| pair.get(1)).ok_or_else(unknown)
    }

    fn parse<T: std::str::FromStr>(&self) -> Result<T, Unfit> {
        let text = std::str::from_utf8(self.text()).ok();
        text.and_then(|text| text.parse().ok()).ok_or_else(unknown)
    }
}

/// The error for a reply of an unexpected form. The key is reported as of an unsupported type.
fn unknown() -> Unfit {
    Unfit::Type("stream".into())
}

/// The number of entries that the stream has lost, and the highest deleted ID.
fn removed(stream: &ReplyNode) -> Result<Removed, Unfit> {
    let (added, length): (u64, u64) =
        (stream.field("entries-added")?.parse()?, stream.field("length")?.parse()?);
    let deleted = stream.field("max-deleted-entry-id")?.parse()?;
    Ok(Removed { count: added.saturating_sub(length), deleted })
}

/// The stream, its groups, a group, its consumers, a consumer, its pending entries, and one entry.
const DEPTH: usize = 7;

/// A consumer group without its pending entries.
pub(super) struct Group {
    pub(super) name: Bytes,
    /// Its own mark, and those of its consumers.
    pub(super) marks: Vec<Element>,
}

/// The mark `Last`, and the groups in the order of their marks.
fn last_and_groups(stream: &ReplyNode) -> Result<(Element, Vec<Group>), Unfit> {
    let last = stream.field("last-generated-id")?.parse()?;
    // Redis 6 does not count the removed entries.
    let removed = removed(stream).ok().filter(|removed| *removed != Removed::default());
    let last = removed.map_or_else(|| StreamMetadata::Last(last).element(), |all| all.mark(last));
    let pending =
        |of: &ReplyNode| of.field("pel-count").and_then(ReplyNode::parse).unwrap_or(0_u64);
    let mut groups = Vec::new();
    for one in stream.field("groups")?.list() {
        let group = one.field("name")?.text();
        let last = one.field("last-delivered-id")?.parse()?;
        let mut marks = vec![StreamMetadata::Group { group, last }.element()];
        let consumers = one.field("consumers")?.list();
        for consumer in consumers {
            let (name, seen_ms) = (consumer.field("name")?.text(), consumer.field("seen-time")?);
            marks.push(
                StreamMetadata::Consumer { group, name, seen_ms: seen_ms.parse()? }.element(),
            );
        }
        // XNACK leaves an entry without a consumer, which then has no name here.
        if pending(one) > consumers.iter().map(pending).sum() {
            marks.push(StreamMetadata::Consumer { group, name: b"", seen_ms: 0 }.element());
        }
        marks.sort_by(|one, other| compare_marks(one, other));
        marks.dedup_by(|one, other| compare_marks(one, other).is_eq());
        let marks = marks.into_iter().map(Element::new).collect();
        groups.push(Group { name: Bytes::copy_from_slice(group), marks });
    }
    groups.sort_by(|one, other| one.name.cmp(&other.name));
    Ok((Element::new(last), groups))
}

/// The marks of a list of pending entries. `delivered_ms` converts their third field to a date.
fn pending_marks(
    list: &ReplyNode,
    group: &[u8],
    delivered_ms: impl Fn(i64) -> u64,
) -> Result<Vec<Element>, Unfit> {
    let mark = |entry: &ReplyNode| {
        let [id, consumer, time, deliveries] = entry.list() else { return Err(unknown()) };
        let entry = Pending {
            id: id.parse()?,
            consumer: consumer.text(),
            delivered_ms: delivered_ms(time.parse()?),
            deliveries: deliveries.parse()?,
        };
        Ok(Element::new(StreamMetadata::Pending { group, entry }.element()))
    };
    list.list().iter().map(mark).collect()
}

fn entry_elements(list: &ReplyNode) -> Result<Vec<Element>, Unfit> {
    let element = |entry: &ReplyNode| {
        let [id, fields] = entry.list() else { return Err(unknown()) };
        let fields =
            fields.list().as_chunks().0.iter().map(|[name, value]| (name.text(), value.text()));
        Ok(Element::new(id.parse::<EntryId>()?.entry(fields)))
    };
    list.list().iter().map(element).collect()
}

/// The elements of the whole stream that `XINFO STREAM` describes.
pub(super) fn elements(reply: Vec<Reply>) -> Result<Vec<Element>, Unfit> {
    let stream = ReplyNode::take(&mut reply.into_iter(), DEPTH);
    let (last, groups) = last_and_groups(&stream)?;
    let mut elements = vec![last];
    elements.extend(groups.into_iter().flat_map(|group| group.marks));
    for group in stream.field("groups")?.list() {
        let name = group.field("name")?.text();
        elements.extend(pending_marks(group.field("pending")?, name, i64::unsigned_abs)?);
    }
    elements.sort_by(|one, other| compare_marks(&one.value, &other.value));
    elements.extend(entry_elements(stream.field("entries")?)?);
    Ok(elements)
}

/// The mark `Last` and the groups in a reply to `XINFO STREAM`.
pub(super) fn metadata(reply: Vec<Reply>) -> Result<(Element, Vec<Group>), Unfit> {
    last_and_groups(&ReplyNode::take(&mut reply.into_iter(), DEPTH))
}

/// The marks in a reply to `XPENDING`, which was sent at the date `now_ms`.
pub(super) fn pending(reply: Vec<Reply>, group: &[u8], now_ms: u64) -> Result<Vec<Element>, Unfit> {
    let delivered_ms = |idle| u64::try_from(idle).map_or(0, |idle| now_ms.saturating_sub(idle));
    pending_marks(&ReplyNode::take(&mut reply.into_iter(), DEPTH), group, delivered_ms)
}

/// The entries in a reply to `XRANGE`.
pub(super) fn entries(reply: Vec<Reply>) -> Result<Vec<Element>, Unfit> {
    entry_elements(&ReplyNode::take(&mut reply.into_iter(), DEPTH))
}

/// Whether two streams have the same entries, counters, groups, consumers and pending entries.
pub(super) fn is_same(one: &[Element], other: &[Element]) -> bool {
    let digest = |elements: &[Element]| {
        let mut digest = Digest::new(ElementsType::Stream);
        elements.iter().for_each(|element| digest.add(element));
        digest
    };
    digest(one) == digest(other)
}

/// The last ID and the removed entries. Without a `Last` mark, the ID is that of the last entry,
/// and none was removed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Counters(EntryId, Removed);

impl Counters {
    pub(super) fn add(&mut self, element: &[u8]) {
        match StreamMetadata::of(element) {
            Some(StreamMetadata::Last(last)) => *self = Self(last, Removed::in_mark(element)),
            _ => self.0 = self.0.max(EntryId::of(element)),
        }
    }
}

/// An element as it is compared; `None` for the mark `Last`. No command of Redis can set when a
/// consumer was seen, and `XPENDING` does not tell exactly when an entry was delivered.
pub(super) fn without_times(element: &Bytes) -> Option<Bytes> {
    Some(match StreamMetadata::of(element) {
        Some(StreamMetadata::Last(_)) => return None,
        Some(StreamMetadata::Consumer { group, name, .. }) => {
            StreamMetadata::Consumer { group, name, seen_ms: 0 }.element()
        }
        Some(StreamMetadata::Pending { group, entry }) => {
            StreamMetadata::Pending { group, entry: Pending { delivered_ms: 0, ..entry } }.element()
        }
        _ => element.clone(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_differ_in_all_but_the_form_of_their_marks() {
        let id = |ms| EntryId { ms, number: 0 };
        let entry = |ms| id(ms).entry([(&b"f"[..], &b"v"[..])]);
        let last = |ms| StreamMetadata::Last(id(ms)).element();
        let consumer = |name: &'static str, seen_ms| {
            StreamMetadata::Consumer { group: b"g", name: name.as_bytes(), seen_ms }.element()
        };
        let removed = Removed { count: 1, deleted: id(1) }.mark(id(2));
        let stream = [consumer("c", 5), entry(2)].map(Element::new);
        for (other, expected) in [
            (vec![last(2), consumer("c", 9), entry(2)], true),
            (vec![last(3), consumer("c", 5), entry(2)], false),
            (vec![removed, consumer("c", 5), entry(2)], false),
            (vec![consumer("d", 5), entry(2)], false),
            (vec![consumer("c", 5), entry(1), entry(2)], false),
        ] {
            let other: Vec<_> = other.into_iter().map(Element::new).collect();
            assert_eq!(is_same(&stream, &other), expected, "{other:?}");
        }
    }
}
