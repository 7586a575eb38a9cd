//! The elements of a collection: a set, a sorted set, a list, a stream or a large hash.
//!
//! A list or a stream is a [`List`]. The other types use [`Sequence`]s, copy-on-write trees of
//! shared elements, so a copy is cheap and frozen. Their members are sorted by the hash of their
//! name, so any node can continue a scan from a hash. Sorted sets and hashes have a second
//! sequence, by score; the score of a field keeps the order of insertion. A *place* is an index
//! from 0.
//!
//! The value of the key is the [`Summary`] of its elements. If they are [small](Summary::is_small),
//! the key's record also holds the elements: a list as one run, and members as [`Packed`]. Only the
//! primitives here and at the end of `edit` know both forms. Edits and reads use these primitives.
//!
//! The summary has the sum of the elements' hashes. So the state hash covers every element, at a
//! constant cost for each change.
//!
//! Not here: the edits (`edit`, `hash`), the reads (`query`), merges (`members`), and the keys
//! (`keyspace`).

pub(crate) mod collections;
mod difference;
mod edit;
mod expiring;
pub(crate) mod fields;
mod hash;
mod large_field;
mod list;
mod members;
mod pack;
mod packed;
mod query;
mod random;
mod reallocate;
mod score;
pub(crate) mod stream;
mod summary;

use std::{borrow::Cow, cmp::Ordering, fmt, ops::Range};

use bytes::{Bytes, BytesMut};
use triomphe::ThinArc;
use xxhash_rust::xxh3::xxh3_64;

use self::{
    expiring::Expiring,
    large_field::LargeField,
    list::List,
    packed::Packed,
    random::mix,
    score::StoredScore,
    summary::{COLLECTION_BYTES, element_bytes},
};
use super::{
    ValueType,
    map::{Item, Sequence, Sum},
};
use crate::{
    machine::garbage::Dismantle,
    planted::{self, Bug},
};

pub(super) use difference::ElementEdit;
pub use edit::{Edit, End, ScoreRule, Take};
pub(super) use list::MAX_RUN_BYTES;
pub use members::{Member, MemberCursor};
pub use query::{CollectionQuery, CollectionResult, QueryCost, Span, Wanted};
pub use score::Score;
pub use summary::Summary;

/// What an element of an answer takes besides its own bytes, until it is sent.
const ANSWERED_BYTES: usize = 64;
/// From this size on, a reply shares an element instead of copying it.
const SHARED_BYTES: usize = 1000;

/// An element. It is immutable and shared: a clone only counts a reference.
#[derive(Clone)]
pub(super) struct Element {
    /// The sort key in its sequence: the hash, the score or the deadline. Only elements with equal
    /// sort keys are compared by their bytes. A search of a million elements would otherwise have
    /// twenty cache misses.
    order: u64,
    shared: ThinArc<Head, u8>,
}

/// The header of an element's allocation.
enum Head {
    /// The bytes follow.
    Inline { hash: u64, score: StoredScore },
    /// A large field of a hash, whose bytes have an allocation of their own.
    Large(Box<LargeField>),
}

// Small elements must not pay for the second form.
const _: () = assert!(size_of::<Head>() == 2 * size_of::<u64>());

impl Element {
    fn new(bytes: &[u8], score: Score) -> Self {
        Self::with_hash(xxh3_64(bytes), bytes, score)
    }

    fn with_hash(hash: u64, bytes: &[u8], score: Score) -> Self {
        let head = Head::Inline { hash, score: score.into() };
        Self { order: hash, shared: ThinArc::from_header_and_slice(head, bytes) }
    }

    /// The same element for the sequence by score.
    fn by_score(&self) -> Self {
        Self { order: self.score().order(), shared: self.shared.clone() }
    }

    /// The order in a sorted sequence. It reads the bytes only if that is necessary.
    fn compare(&self, other: &Self) -> Ordering {
        self.order.cmp(&other.order).then_with(|| self.compare_bytes(other.bytes()))
    }

    /// Like `compare`, for a sort key and bytes. Comparing two tuples instead would always load the
    /// length of the bytes from the allocation.
    fn compare_to(&self, order: u64, bytes: &[u8]) -> Ordering {
        self.order.cmp(&order).then_with(|| self.compare_bytes(bytes))
    }

    /// A search for a stored element ends at that element, which need not be read.
    fn compare_bytes(&self, bytes: &[u8]) -> Ordering {
        if std::ptr::eq(self.bytes(), bytes) { Ordering::Equal } else { self.bytes().cmp(bytes) }
    }

    /// The element's bytes. For a [`LargeField`], they exclude the deadline.
    fn bytes(&self) -> &[u8] {
        self.large().map_or(&self.shared.slice, LargeField::packed)
    }

    fn hash(&self) -> u64 {
        match &self.shared.header.header {
            Head::Inline { hash, .. } => *hash,
            Head::Large(field) => field.hash,
        }
    }

    fn score(&self) -> Score {
        match &self.shared.header.header {
            Head::Inline { score, .. } => (*score).into(),
            Head::Large(field) => field.score,
        }
    }
}

impl AsRef<[u8]> for Element {
    fn as_ref(&self) -> &[u8] {
        self.bytes()
    }
}

impl fmt::Debug for Element {
    /// Omits the bytes, which are the user's data.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Element").field("bytes", &self.bytes().len()).finish_non_exhaustive()
    }
}

impl Item for Element {
    fn sum(&self) -> Sum {
        let digest = digest_of(self.hash(), self.score().sortable());
        Sum { count: 1, items: 1, bytes: self.whole_len() as u64, digest }
    }
}

/// What an element adds to the digest. The hash and the score are mixed together, so that members
/// which swap their scores change the sum.
fn digest_of(hash: u64, score: i64) -> u64 {
    mix(hash ^ mix(score as u64))
}

/// Identifies the content of a range of elements by its count, size and digest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Fingerprint {
    count: usize,
    bytes: u64,
    digest: u64,
}

/// All elements of a key. A clone is a cheap, frozen copy.
#[derive(Clone)]
pub struct Elements {
    value_type: ValueType,
    /// The members of a small set or sorted set. The sequences are empty then.
    packed: Option<Packed>,
    /// The members by the hash of their name.
    items: Sequence<Element>,
    /// The members by score, then name. Empty for types without scores.
    by_score: Sequence<Element>,
    /// The elements of a list or a stream. Empty for other types.
    list: List,
    /// The fields of a hash that have a time to live.
    expiring: Expiring,
    /// Large ranges that edits have removed, kept to be freed outside the state's lock.
    cut: Vec<Self>,
}

impl Dismantle for Elements {
    fn dismantle(self: Box<Self>, rest: &mut dyn FnMut()) {
        let Self { items, by_score, list, expiring, cut, .. } = *self;
        for sequence in [expiring.into_sequence(), items, by_score] {
            sequence.dismantle(&mut |elements| {
                drop(elements);
                rest();
            });
        }
        list.dismantle(rest);
        cut.into_iter().for_each(|cut| Box::new(cut).dismantle(rest));
    }
}

impl fmt::Debug for Elements {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Elements")
            .field("type", &self.value_type)
            .field("len", &self.len())
            .finish()
    }
}

impl Elements {
    /// Counted bytes of a collection without elements.
    pub(super) const LEAST_BYTES: u64 = COLLECTION_BYTES;

    pub(super) fn new(value_type: ValueType) -> Self {
        Self { packed: Packed::new(value_type, b"", Sum::default()), ..Self::tree(value_type) }
    }

    /// Builds the elements from their packed form in a record.
    pub(super) fn of_packed(summary: &Summary, packed: &[u8]) -> Self {
        let empty = Self::tree(summary.value_type);
        match Packed::new(summary.value_type, packed, summary.sum()) {
            None => Self { list: List::of_packed(packed, summary.sum()), ..empty },
            packed => Self { packed, ..empty },
        }
    }

    /// All elements as a record packs them.
    pub(super) fn to_packed(&self) -> Cow<'_, [u8]> {
        match &self.packed {
            Some(packed) => packed.bytes().into(),
            None if self.value_type.is_list() => self.list.packed(),
            None => Self::pack_all(self.value_type, self.iter())[1..].to_vec().into(),
        }
    }

    /// The same elements in sequences.
    fn as_tree(&self) -> Cow<'_, Self> {
        let Some(packed) = &self.packed else { return Cow::Borrowed(self) };
        Cow::Owned(Self::of_members(self.value_type, self.len(), packed.iter()))
    }

    /// An empty collection that is not packed.
    fn tree(value_type: ValueType) -> Self {
        let (items, by_score) = (Sequence::default(), Sequence::default());
        let (packed, list, expiring, cut) = Default::default();
        Self { value_type, packed, items, by_score, list, expiring, cut }
    }

    /// Takes the large ranges that edits have removed since the last call. Freeing them is slow.
    pub(super) fn take_cut(&mut self) -> impl Iterator<Item = Self> + use<> {
        std::mem::take(&mut self.cut).into_iter()
    }

    /// The type of the value.
    pub fn value_type(&self) -> ValueType {
        self.value_type
    }

    /// The number of elements.
    pub fn len(&self) -> usize {
        self.sum().count
    }

    /// Whether there are none. The state has no such key.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The elements with their scores: a list in its order, a sorted set by score, a set in the
    /// order of its scans. A hash yields packed [`Fields`](super::Fields) in the order of
    /// insertion. [`Self::field_deadline`] has their deadlines.
    pub fn iter(&self) -> impl Iterator<Item = (&[u8], Score)> {
        self.scored(0..self.len())
    }

    /// Like `iter`, for a range of places.
    fn scored(&self, places: Range<usize>) -> impl Iterator<Item = (&[u8], Score)> {
        // Only one of the three forms has elements.
        let packed = self.packed.as_ref().map(|all| all.range(places.clone()));
        let listed = self.list.range(places.clone()).map(|one| (one, Score::default()));
        let ordered = self.ordered().range(places).map(|one| (one.bytes(), one.score()));
        ordered.chain(listed).chain(packed.into_iter().flatten())
    }

    /// Like `scored`, in reverse.
    fn backwards(&self, places: Range<usize>) -> impl Iterator<Item = (&[u8], Score)> {
        let packed: Vec<_> = self.packed.iter().flat_map(|all| all.range(places.clone())).collect();
        let listed = self.list.backwards(places.clone()).map(|one| (one, Score::default()));
        let ordered = self.ordered().backwards(places).map(|one| (one.bytes(), one.score()));
        ordered.chain(listed).chain(packed.into_iter().rev())
    }

    /// The element at a place, in the order that users see.
    pub fn at(&self, place: usize) -> Option<&[u8]> {
        match &self.packed {
            Some(packed) => packed.iter().nth(place).map(|(name, _)| name),
            None if self.value_type.is_list() => self.list.get(place),
            None => self.ordered().get(place).map(Element::bytes),
        }
    }

    /// Like `at`, but shares the element's allocation; `None` if it has none of its own.
    fn shared(&self, place: usize) -> Option<Bytes> {
        match self.value_type.is_list() {
            true => self.list.large(place).map(Bytes::from_owner),
            false => self.ordered().get(place).cloned().map(Bytes::from_owner),
        }
    }

    /// Like `shared`, for a place in the order of scans.
    fn shared_member(&self, place: usize) -> Option<Bytes> {
        self.items.get(place).cloned().map(Bytes::from_owner)
    }

    /// The elements at some places, in the order that users see.
    pub fn range(&self, places: Range<usize>) -> impl Iterator<Item = &[u8]> {
        self.scored(places).map(|(element, _)| element)
    }

    /// The length of a prefix of `places` that follows the structure of the tree. If the prefix is
    /// a whole subtree, also returns its fingerprint, which needs no visit to the elements.
    pub fn part_at(&self, places: Range<usize>) -> (usize, Option<Fingerprint>) {
        let (count, sum) = match &self.packed {
            Some(packed) => (packed.range(places).count(), None),
            None if self.value_type.is_list() => self.list.part(places),
            None => self.ordered().part(places),
        };
        let sum =
            if planted::has(Bug::WeakFingerprint) { sum.map(plant_weak_fingerprint) } else { sum };
        (count, sum.map(|Sum { count, bytes, digest, .. }| Fingerprint { count, bytes, digest }))
    }

    /// The place of the first element for which `is_beginning` is false, as for a slice. The
    /// predicate must be false for all later elements.
    pub fn partition_point(&self, is_beginning: impl Fn(&[u8]) -> bool) -> usize {
        match self.value_type.is_list() {
            true => self.list.partition_point(is_beginning),
            false => self.count_members(|name, _| is_beginning(name)),
        }
    }

    /// Like `partition_point`, with a predicate on a member's name and score.
    fn count_members(&self, is_beginning: impl Fn(&[u8], Score) -> bool) -> usize {
        match &self.packed {
            Some(all) => all.iter().take_while(|(name, score)| is_beginning(name, *score)).count(),
            None => self.ordered().partition_point(|one| is_beginning(one.bytes(), one.score())),
        }
    }

    /// The elements from the place `from` on: at least one, and more while they total at most
    /// `most_bytes`. Each element counts `overhead` extra bytes.
    pub fn part(&self, from: usize, most_bytes: usize, overhead: usize) -> Vec<(Bytes, Score)> {
        let mut bytes = 0;
        let mut part = Vec::new();
        for element in self.scored(from.min(self.len())..self.len()) {
            bytes += self.whole_len(element.0) + overhead;
            if bytes > most_bytes && !part.is_empty() {
                break;
            }
            part.push(element);
        }
        let mut part = for_reply(&part, |nth| self.shared(from + nth));
        self.make_whole(&mut part);
        part
    }

    /// Estimates the memory of a reply with `count` elements until it is sent. Each element counts
    /// twice: in the reply, and in its encoded form.
    pub fn answer_bytes(&self, count: usize) -> usize {
        let bytes = usize::try_from(self.sum().bytes).unwrap_or(usize::MAX);
        let average = bytes / self.len().max(1);
        count.saturating_mul(ANSWERED_BYTES + 2 * average)
    }

    /// The members of a tree at some places in the order of scans.
    fn scanned(&self, places: Range<usize>) -> impl Iterator<Item = (&[u8], Score)> {
        self.items.range(places).map(|one| (one.bytes(), one.score()))
    }

    /// The score of a member, which is 0 in a set.
    pub fn score(&self, name: &[u8]) -> Option<Score> {
        match &self.packed {
            Some(packed) => packed.find(name).map(|(_, score)| score),
            None => self.items.get(self.member(name).ok()?).map(Element::score),
        }
    }

    /// The place of a member with this score, in the order that users see.
    fn place_of(&self, name: &[u8], score: Score) -> Option<usize> {
        match &self.packed {
            Some(packed) => packed.find(name).map(|(place, _)| place),
            None => self.rank(score, name).ok(),
        }
    }

    /// The sequence in the order that users see.
    fn ordered(&self) -> &Sequence<Element> {
        if self.value_type.has_scores() { &self.by_score } else { &self.items }
    }

    /// The place of a member in `items`, or where it belongs.
    fn member(&self, name: &[u8]) -> Result<usize, usize> {
        let hash = xxh3_64(name);
        if self.value_type == ValueType::LargeHash {
            return self.field_place(hash, name);
        }
        self.items.search(|one| one.compare_to(hash, name))
    }

    /// The place of a member in `by_score`, or where it belongs.
    fn rank(&self, score: Score, name: &[u8]) -> Result<usize, usize> {
        self.by_score.search(|one| one.compare_to(score.order(), name))
    }

    fn sum(&self) -> Sum {
        match &self.packed {
            Some(packed) => packed.sum(),
            None if self.value_type.is_list() => self.list.sum(),
            None => self.items.sum(),
        }
    }

    /// The summary that the key's record stores as its value.
    pub(super) fn summary(&self) -> Summary {
        let summary = Summary::of(self.value_type, self.sum());
        let counted = summary.counted + self.expiring.counted();
        Summary { counted, soonest: self.expiring.soonest(), ..summary }
    }

    /// Bytes of tree nodes that frozen copies keep alive because of changes since the last call.
    pub(super) fn take_copied(&mut self) -> u64 {
        let others = self.list.take_copied() + self.expiring.take_copied();
        (others + self.items.take_copied() + self.by_score.take_copied()) as u64
    }

    /// Panics if an invariant is broken.
    pub(super) fn check_invariants(&self) {
        self.list.check_invariants();
        self.items.check_invariants();
        self.by_score.check_invariants();
        let fields = (self.value_type == ValueType::LargeHash).then_some(&self.items);
        self.expiring.check_invariants(fields);
        let are_sorted = |order: fn(&Element, &Element) -> Ordering, items: &Sequence<Element>| {
            items.iter().is_sorted_by(|one, next| order(one, next).is_lt())
        };
        if self.value_type == ValueType::LargeHash {
            assert!(are_sorted(hash::by_name, &self.items), "the fields are not in order");
        } else if !self.value_type.is_list() {
            let by_name = |one: &Element, next: &Element| {
                (one.hash(), one.bytes()).cmp(&(next.hash(), next.bytes()))
            };
            assert!(are_sorted(by_name, &self.items), "the members are not in order");
        }
        assert!(self.items.iter().all(|one| one.order == one.hash()), "a hash is wrong");
        if self.value_type.has_scores() {
            assert_eq!(self.items.sum(), self.by_score.sum(), "a member has no place by its score");
            let order = |one: &Element, next: &Element| by_score(one, next.score(), next.bytes());
            assert!(are_sorted(order, &self.by_score), "the scores are not in order");
            let is_right = |one: &Element| one.order == one.score().order();
            assert!(self.by_score.iter().all(is_right), "a score is wrong");
        } else {
            assert_eq!(self.by_score.len(), 0, "elements without scores are in order of them");
        }
    }
}

fn by_score(one: &Element, score: Score, name: &[u8]) -> Ordering {
    (one.score(), one.bytes()).cmp(&(score, name))
}

/// The elements as a reply has them. `stored` returns the allocation of the nth one, which a large
/// element shares. The small ones are copied into one buffer.
fn for_reply(
    elements: &[(&[u8], Score)],
    stored: impl Fn(usize) -> Option<Bytes>,
) -> Vec<(Bytes, Score)> {
    let small = || elements.iter().map(|(bytes, _)| *bytes).filter(|one| one.len() < SHARED_BYTES);
    let mut buffer = BytesMut::with_capacity(small().map(<[u8]>::len).sum());
    small().for_each(|bytes| buffer.extend_from_slice(bytes));
    let mut rest = buffer.freeze();
    let owned = elements.iter().enumerate().map(|(nth, &(bytes, score))| {
        if bytes.len() < SHARED_BYTES {
            return (rest.split_to(bytes.len()), score);
        }
        (
            stored(nth).map_or_else(|| Bytes::copy_from_slice(bytes), |all| all.slice_ref(bytes)),
            score,
        )
    });
    owned.collect()
}

/// [`Bug::WeakFingerprint`]: drops the digest, so that only counts and sizes are compared.
fn plant_weak_fingerprint(sum: Sum) -> Sum {
    Sum { digest: 0, ..sum }
}
