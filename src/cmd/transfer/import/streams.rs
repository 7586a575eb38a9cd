//! Converts the reply to `XINFO STREAM key FULL` to a stream of Larder, and compares streams.
//!
//! In Larder, a stream is a list of elements. First come its sorted *marks*, the stream metadata:
//! the last ID, consumer groups, consumers and pending entries. The entries follow.

use bytes::Bytes;

use super::{report::Unfit, source::Reply};
use crate::{
    client::Element,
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

/// The elements of the stream that the reply describes.
pub(super) fn elements(reply: Vec<Reply>) -> Result<Vec<Element>, Unfit> {
    /// The stream, its groups, a group, its consumers, a consumer, its pending entries, and one
    /// entry.
    const DEPTH: usize = 7;
    let stream = ReplyNode::take(&mut reply.into_iter(), DEPTH);
    let last = stream.field("last-generated-id")?.parse()?;
    // Redis 6 does not count the removed entries.
    let removed = removed(&stream).ok().filter(|removed| *removed != Removed::default());
    let mut marks =
        vec![removed.map_or_else(|| StreamMetadata::Last(last).element(), |all| all.mark(last))];
    for one in stream.field("groups")?.list() {
        let group = one.field("name")?.text();
        let last = one.field("last-delivered-id")?.parse()?;
        marks.push(StreamMetadata::Group { group, last }.element());
        for consumer in one.field("consumers")?.list() {
            let (name, seen_ms) = (consumer.field("name")?.text(), consumer.field("seen-time")?);
            marks.push(
                StreamMetadata::Consumer { group, name, seen_ms: seen_ms.parse()? }.element(),
            );
        }
        for entry in one.field("pending")?.list() {
            let [id, consumer, delivered_ms, deliveries] = entry.list() else {
                return Err(unknown());
            };
            let entry = Pending {
                id: id.parse()?,
                consumer: consumer.text(),
                delivered_ms: delivered_ms.parse()?,
                deliveries: deliveries.parse()?,
            };
            marks.push(StreamMetadata::Pending { group, entry }.element());
            // XNACK leaves an entry without a consumer, which then has no name here.
            if entry.consumer.is_empty() {
                marks.push(StreamMetadata::Consumer { group, name: b"", seen_ms: 0 }.element());
            }
        }
    }
    marks.sort_by(|one, other| compare_marks(one, other));
    marks.dedup_by(|one, other| compare_marks(one, other).is_eq());
    let mut elements: Vec<Element> = marks.into_iter().map(Element::new).collect();
    for entry in stream.field("entries")?.list() {
        let [id, fields] = entry.list() else { return Err(unknown()) };
        let id: EntryId = id.parse()?;
        let fields = fields.list().chunks_exact(2).map(|pair| (pair[0].text(), pair[1].text()));
        elements.push(Element::new(id.entry(fields)));
    }
    Ok(elements)
}

/// Whether two streams have the same entries, counters, groups, consumers and pending entries. When
/// a consumer was last seen is left out, because no command of Redis can set that time.
pub(super) fn is_same(one: &[Element], other: &[Element]) -> bool {
    counters(one) == counters(other) && contents(one).eq(contents(other))
}

/// The last ID and the removed entries. Without a `Last` mark, the ID is that of the last entry,
/// and none was removed.
fn counters(stream: &[Element]) -> (EntryId, Removed) {
    let first = stream.first().map_or(&[][..], |one| &one.value);
    let last = stream.last().map(|one| EntryId::of(&one.value)).unwrap_or_default();
    match StreamMetadata::of(first) {
        Some(StreamMetadata::Last(marked)) => (marked.max(last), Removed::in_mark(first)),
        _ => (last, Removed::default()),
    }
}

/// All elements except the `Last` mark, without the times at which consumers were seen.
fn contents(stream: &[Element]) -> impl Iterator<Item = Bytes> {
    stream.iter().filter_map(|one| match StreamMetadata::of(&one.value) {
        Some(StreamMetadata::Last(_)) => None,
        Some(StreamMetadata::Consumer { group, name, .. }) => {
            Some(StreamMetadata::Consumer { group, name, seen_ms: 0 }.element())
        }
        _ => Some(one.value.clone()),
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
