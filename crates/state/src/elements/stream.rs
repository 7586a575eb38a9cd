//! The format of a stream: its entries, and its metadata with consumer groups and pending entries
//! (PEL).
//!
//! To the state, a stream is a list. Each element begins with an ID, and has fields after it,
//! packed as those of a hash ([`Fields`]). The elements are, in this order:
//! 1. The *marks*: one element with the ID 0-0 for each [`StreamMetadata`], sorted for searches.
//! 2. The entries. Their IDs rise.
//!
//! The commands that change a stream keep this order. The state does not enforce it, and a gRPC
//! client can add any element. If the order is broken, searches may miss marks and entries, but
//! nothing else fails.

use std::{cmp::Ordering, fmt, ops::Range, str::FromStr};

use bytes::Bytes;

use crate::{Elements, Fields, codec::wire::Writer, elements::fields::find};

/// The length of an ID in an element.
const ID_BYTES: usize = 16;

/// The ID of an entry.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct EntryId {
    /// Usually the date when it was added, in milliseconds.
    pub ms: u64,
    /// The sequence number among the entries with the same time.
    pub number: u64,
}

impl EntryId {
    /// The lowest ID that an entry can have.
    pub const MIN: Self = Self { ms: 0, number: 1 };
    /// The highest ID.
    pub const MAX: Self = Self { ms: u64::MAX, number: u64::MAX };

    /// The ID of an entry of a stream.
    pub fn of(entry: &[u8]) -> Self {
        let part = |from: usize| entry.get(from..).and_then(|rest| rest.first_chunk().copied());
        let [ms, number] = [0, 8].map(|from| part(from).map_or(0, u64::from_be_bytes));
        Self { ms, number }
    }

    /// As `to_string`, without growing the string step by step.
    pub fn text(self) -> String {
        let mut text = String::with_capacity(24);
        fmt::write(&mut text, format_args!("{self}")).expect("a string takes any text");
        text
    }

    /// The next higher ID; `None` after the highest one.
    pub fn next(self) -> Option<Self> {
        match self.number.checked_add(1) {
            Some(number) => Some(Self { number, ..self }),
            None => Some(Self { ms: self.ms.checked_add(1)?, number: 0 }),
        }
    }

    /// Encodes the entry with this ID and these fields, of which several may have the same name.
    pub fn entry<'a>(self, fields: impl IntoIterator<Item = (&'a [u8], &'a [u8])>) -> Bytes {
        /// Enough for a mark, and for most entries.
        const USUAL_BYTES: usize = 160;
        let mut entry = Writer::with_capacity(USUAL_BYTES);
        entry.raw(&self.ms.to_be_bytes());
        entry.raw(&self.number.to_be_bytes());
        for (name, value) in fields {
            entry.bytes(name);
            entry.bytes(value);
        }
        entry.finish()
    }
}

/// One item of a stream's metadata. Its element in the list is called a *mark*.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StreamMetadata<'a> {
    /// The ID of the last entry, which was deleted. New ones have higher IDs.
    Last(EntryId),
    /// A consumer group.
    Group {
        /// Its name.
        group: &'a [u8],
        /// The ID of the last entry that was delivered to the group.
        last: EntryId,
    },
    /// A consumer.
    Consumer {
        /// Its group.
        group: &'a [u8],
        /// Its name.
        name: &'a [u8],
        /// When it last asked for entries, by the date in milliseconds.
        seen_ms: u64,
    },
    /// An item of a group's pending entries list (PEL).
    Pending {
        /// Its group.
        group: &'a [u8],
        /// The entry.
        entry: Pending<'a>,
    },
}

/// Statistics of the entries that were removed from a stream. They are further fields of the mark
/// [`StreamMetadata::Last`], which earlier releases ignore and lose.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Removed {
    /// How many entries were deleted or trimmed.
    pub count: u64,
    /// The highest ID that was deleted, and not trimmed.
    pub deleted: EntryId,
}

impl Removed {
    /// The statistics of a stream.
    pub fn of(stream: &Elements) -> Self {
        stream.at(0).map(Self::in_mark).unwrap_or_default()
    }

    /// The statistics in a stream's first element; zeros unless that is the mark `Last`.
    pub fn in_mark(first: &[u8]) -> Self {
        let is_last = matches!(StreamMetadata::of(first), Some(StreamMetadata::Last(_)));
        let fields = first.get(ID_BYTES..).filter(|_| is_last).unwrap_or_default();
        let text = |name: &[u8]| std::str::from_utf8(find(fields, name)?).ok();
        let count = text(b"removed").and_then(|count| count.parse().ok());
        let deleted = text(b"deleted").and_then(|id| id.parse().ok());
        Self { count: count.unwrap_or(0), deleted: deleted.unwrap_or_default() }
    }

    /// The element with the mark [`StreamMetadata::Last`] and these numbers.
    pub fn mark(&self, last: EntryId) -> Bytes {
        let [last, deleted] = [last, self.deleted].map(EntryId::text);
        let count = self.count.to_string();
        let fields = [("last", &last), ("removed", &count), ("deleted", &deleted)];
        EntryId::default().entry(fields.map(|(name, value)| (name.as_bytes(), value.as_bytes())))
    }
}

/// An entry that was delivered to a consumer, and is not acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pending<'a> {
    /// Its ID. It may have been deleted.
    pub id: EntryId,
    /// The name of the consumer.
    pub consumer: &'a [u8],
    /// When the entry was last delivered, by the date in milliseconds.
    pub delivered_ms: u64,
    /// How often the entry was delivered.
    pub deliveries: u64,
}

/// The sort key of a mark: its group, its kind, the ID of a pending entry, and the name of a
/// consumer. `Last` has no group, so it comes first.
type MarkOrder<'a> = (Option<&'a [u8]>, u8, EntryId, &'a [u8]);

// The kinds of marks of a group, in their order.
const GROUP: u8 = 0;
const CONSUMER: u8 = 1;
const PENDING: u8 = 2;

impl<'a> StreamMetadata<'a> {
    /// The mark in an element. `None` for entries.
    pub fn of(element: &'a [u8]) -> Option<Self> {
        if EntryId::of(element) != EntryId::default() {
            return None;
        }
        let fields = element.get(ID_BYTES..)?;
        let text = |name: &str| std::str::from_utf8(find(fields, name.as_bytes())?).ok();
        let id = |name| text(name)?.parse().ok();
        let number = |name| text(name)?.parse().ok();
        let Some(group) = find(fields, b"group") else { return id("last").map(Self::Last) };
        let consumer = find(fields, b"consumer");
        Some(match (id("pending"), consumer) {
            (Some(id), Some(consumer)) => {
                let (delivered_ms, deliveries) = (number("delivered")?, number("deliveries")?);
                let entry = Pending { id, consumer, delivered_ms, deliveries };
                Self::Pending { group, entry }
            }
            (_, Some(name)) => Self::Consumer { group, name, seen_ms: number("seen")? },
            _ => Self::Group { group, last: id("last")? },
        })
    }

    /// The name of the consumer in a mark that has one. Faster than decoding the whole mark.
    pub fn consumer(element: &'a [u8]) -> Option<&'a [u8]> {
        find(element.get(ID_BYTES..)?, b"consumer")
    }

    /// The element with the mark.
    pub fn element(&self) -> Bytes {
        let of = |fields: &[(&str, &[u8])]| {
            let fields = fields.iter().map(|(name, value)| (name.as_bytes(), *value));
            EntryId::default().entry(fields)
        };
        match self {
            Self::Last(last) => of(&[("last", last.text().as_bytes())]),
            Self::Group { group, last } => {
                of(&[("group", group), ("last", last.text().as_bytes())])
            }
            Self::Consumer { group, name, seen_ms } => of(&[
                ("group", group),
                ("consumer", name),
                ("seen", seen_ms.to_string().as_bytes()),
            ]),
            Self::Pending { group, entry } => of(&[
                ("group", group),
                ("pending", entry.id.text().as_bytes()),
                ("consumer", entry.consumer),
                ("delivered", entry.delivered_ms.to_string().as_bytes()),
                ("deliveries", entry.deliveries.to_string().as_bytes()),
            ]),
        }
    }

    /// Its sort key among the marks.
    fn order(&self) -> MarkOrder<'a> {
        match *self {
            Self::Last(_) => (None, GROUP, EntryId::default(), b""),
            Self::Group { group, .. } => (Some(group), GROUP, EntryId::default(), b""),
            Self::Consumer { group, name, .. } => (Some(group), CONSUMER, EntryId::default(), name),
            Self::Pending { group, entry } => (Some(group), PENDING, entry.id, b""),
        }
    }
}

impl Elements {
    /// The index of the first entry of a stream, after its marks.
    pub fn first_entry(&self) -> usize {
        self.partition_point(|one| EntryId::of(one) < EntryId::MIN)
    }

    /// The index of a mark of a stream, or where it belongs.
    ///
    /// # Errors
    /// If the stream does not have it.
    pub fn find_mark(&self, mark: &StreamMetadata<'_>) -> Result<usize, usize> {
        let order = Some(mark.order());
        let at = self.place_of_mark(mark.order());
        if self.at(at).and_then(order_of) == order { Ok(at) } else { Err(at) }
    }

    /// The indexes of all marks of a group.
    pub fn marks_of(&self, group: &[u8]) -> Range<usize> {
        self.marks_between((Some(group), GROUP, EntryId::default(), b""), group, PENDING + 1)
    }

    /// The indexes of the consumers of a group.
    pub fn consumers_of(&self, group: &[u8]) -> Range<usize> {
        self.marks_between((Some(group), CONSUMER, EntryId::default(), b""), group, PENDING)
    }

    /// The indexes of the marks of pending entries of a group, from an ID on.
    pub fn pending_of(&self, group: &[u8], from: EntryId) -> Range<usize> {
        self.marks_between((Some(group), PENDING, from, b""), group, PENDING + 1)
    }

    /// The indexes from the sort key `from` up to the group's first mark of `kind`, exclusive.
    fn marks_between(&self, from: MarkOrder<'_>, group: &[u8], kind: u8) -> Range<usize> {
        let end = (Some(group), kind, EntryId::default(), &b""[..]);
        self.place_of_mark(from)..self.place_of_mark(end)
    }

    fn place_of_mark(&self, order: MarkOrder<'_>) -> usize {
        self.partition_point(|one| EntryId::of(one) < EntryId::MIN && order_of(one) < Some(order))
    }
}

/// The sort key of the mark in an element. Each step of a search needs it, so marks with Larder's
/// own order of fields are decoded only as far as necessary.
fn order_of(element: &[u8]) -> Option<MarkOrder<'_>> {
    let usual = || {
        let mut fields = Fields::new(element.strip_prefix(&[0; ID_BYTES])?);
        let group = Some(fields.next().filter(|first| first.name == b"group")?.value);
        let second = fields.next()?;
        match second.name {
            b"last" => Some((group, GROUP, EntryId::default(), &b""[..])),
            b"consumer" => {
                let is_consumer = fields.next()?.name == b"seen";
                is_consumer.then_some((group, CONSUMER, EntryId::default(), second.value))
            }
            b"pending" => {
                let id = std::str::from_utf8(second.value).ok()?.parse().ok()?;
                Some((group, PENDING, id, &b""[..]))
            }
            _ => None,
        }
    };
    usual().or_else(|| StreamMetadata::of(element).map(|mark| mark.order()))
}

/// Compares two marks by their sort keys.
pub fn compare_marks(one: &[u8], other: &[u8]) -> Ordering {
    order_of(one).cmp(&order_of(other))
}

/// The fields of an entry.
pub fn fields_of_entry(entry: &[u8]) -> Fields<'_> {
    Fields::new(entry.get(ID_BYTES..).unwrap_or_default())
}

impl fmt::Display for EntryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.ms, self.number)
    }
}

impl FromStr for EntryId {
    type Err = std::num::ParseIntError;

    /// Reads an ID with both parts.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (ms, number) = text.split_once('-').unwrap_or((text, ""));
        Ok(Self { ms: ms.parse()?, number: number.parse()? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_has_its_id_and_all_fields() {
        let id: EntryId = "1526919030474-55".parse().unwrap();
        let entry = id.entry([(&b"a"[..], &b"1"[..]), (b"a", b"")]);
        assert_eq!((EntryId::of(&entry), id.to_string()), (id, "1526919030474-55".into()));
        let fields: Vec<_> =
            fields_of_entry(&entry).map(|field| (field.name, field.value)).collect();
        assert_eq!(fields, [(&b"a"[..], &b"1"[..]), (b"a", b"")]);
        assert_eq!((EntryId::of(b"x"), fields_of_entry(b"x").count()), (EntryId::default(), 0));
        assert!(["", "5", "5-", "-5", "5-x"].iter().all(|text| text.parse::<EntryId>().is_err()));
    }

    #[test]
    fn the_order_in_an_element_is_that_of_its_mark() {
        let (id, group) = (EntryId { ms: u64::MAX, number: 7 }, &b"last"[..]);
        let entry = Pending { id, consumer: b"c", delivered_ms: 1, deliveries: 2 };
        for mark in [
            StreamMetadata::Last(id),
            StreamMetadata::Group { group, last: id },
            StreamMetadata::Consumer { group, name: b"pending", seen_ms: 1 },
            StreamMetadata::Pending { group, entry },
        ] {
            assert_eq!(order_of(&mark.element()), Some(mark.order()));
        }
        assert_eq!(order_of(&id.entry([(&b"group"[..], &b"g"[..]), (b"last", b"1-1")])), None);
    }

    #[test]
    fn ids_have_a_next_one() {
        let (first, end) = (EntryId { ms: 4, number: 0 }, EntryId { ms: 3, number: u64::MAX });
        assert_eq!((end.next(), EntryId::MAX.next()), (Some(first), None));
    }
}
