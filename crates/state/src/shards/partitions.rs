//! The partitions of a spread keyspace: sets of them, and the partitions and hash slots that an
//! operation or a watch needs.
//!
//! As in Redis Cluster, each key has a hash slot. A *partition* is a range of consecutive slots,
//! and moves between shards as a whole. The *slot rule* says that all keys of an atomic request or
//! of a watch must have one slot.

use std::{
    fmt,
    ops::{BitAnd, BitOr, BitOrAssign, Sub, SubAssign},
    str::FromStr,
};

pub use larder_terms::slots::{
    SLOTS, SLOTS_OF_PARTITION, partition, partition_of_slot, slot, slot_of_prefix,
};

use crate::{Operation, Touched, WatchedRange, error::Rejection};

/// The number of partitions.
pub const PARTITIONS: usize = 256;
/// The most keyspaces that are spread.
pub const MAX_SPREAD: usize = 4;
/// The feature level that has spread keyspaces.
pub const SPREAD_LEVEL: u32 = 4;

/// A set of partitions, with one bit for each.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct PartitionSet([u64; 4]);

impl PartitionSet {
    /// The empty set.
    pub const EMPTY: Self = Self([0; 4]);
    /// The set of all partitions.
    pub const ALL: Self = Self([u64::MAX; 4]);

    /// The set with only this partition.
    pub fn of(partition: u8) -> Self {
        let mut words = [0; 4];
        words[usize::from(partition / 64)] = 1 << (partition % 64);
        Self(words)
    }

    /// The partition of a key.
    pub fn of_key(key: &[u8]) -> Self {
        Self::of(partition(key))
    }

    /// The partitions that can have keys with this prefix: one if it has a whole hash tag, else
    /// all.
    pub fn of_prefix(prefix: &[u8]) -> Self {
        slot_of_prefix(prefix).map_or(Self::ALL, |slot| Self::of(partition_of_slot(slot)))
    }

    /// Whether the set has this partition.
    pub fn has(&self, partition: u8) -> bool {
        self.0[usize::from(partition / 64)] >> (partition % 64) & 1 == 1
    }

    /// Whether the set is empty.
    pub fn is_empty(&self) -> bool {
        *self == Self::EMPTY
    }

    /// The number of partitions in the set.
    pub fn len(&self) -> usize {
        self.0.iter().map(|word| word.count_ones() as usize).sum()
    }

    /// The lowest partition.
    pub fn first(&self) -> Option<u8> {
        let word = self.0.iter().position(|word| *word != 0)?;
        Some((word * 64) as u8 + self.0[word].trailing_zeros() as u8)
    }

    /// The partitions, in ascending order.
    pub fn iter(mut self) -> impl Iterator<Item = u8> + Clone {
        std::iter::from_fn(move || self.first().inspect(|first| self -= Self::of(*first)))
    }

    /// One bit for each partition, the lowest first.
    pub fn to_bytes(self) -> [u8; 32] {
        std::array::from_fn(|at| self.0[at / 8].to_le_bytes()[at % 8])
    }

    /// The reverse of [`Self::to_bytes`]; `None` for another length.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (words, []) = bytes.as_chunks() else { return None };
        Some(Self(<[[u8; 8]; 4]>::try_from(words).ok()?.map(u64::from_le_bytes)))
    }

    /// Its runs of consecutive partitions, each with the first and the last one.
    pub fn runs(self) -> Vec<(u8, u8)> {
        let mut runs: Vec<(u8, u8)> = Vec::new();
        for partition in self.iter() {
            match runs.last_mut() {
                Some((_, last)) if *last + 1 == partition => *last = partition,
                _ => runs.push((partition, partition)),
            }
        }
        runs
    }

    /// Its runs for people, such as `0-85, 128`.
    pub fn ranges(self) -> String {
        let text = |(from, to)| if from == to { format!("{from}") } else { format!("{from}-{to}") };
        self.runs().into_iter().map(text).collect::<Vec<_>>().join(", ")
    }

    fn combine(self, other: Self, how: impl Fn(u64, u64) -> u64) -> Self {
        Self(std::array::from_fn(|at| how(self.0[at], other.0[at])))
    }
}

impl BitOr for PartitionSet {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        self.combine(other, |one, other| one | other)
    }
}

impl BitAnd for PartitionSet {
    type Output = Self;

    fn bitand(self, other: Self) -> Self {
        self.combine(other, |one, other| one & other)
    }
}

impl Sub for PartitionSet {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        self.combine(other, |one, other| one & !other)
    }
}

impl BitOrAssign for PartitionSet {
    fn bitor_assign(&mut self, other: Self) {
        *self = *self | other;
    }
}

impl SubAssign for PartitionSet {
    fn sub_assign(&mut self, other: Self) {
        *self = *self - other;
    }
}

impl FromIterator<u8> for PartitionSet {
    fn from_iter<I: IntoIterator<Item = u8>>(all: I) -> Self {
        all.into_iter().fold(Self::EMPTY, |set, partition| set | Self::of(partition))
    }
}

/// Its runs, such as `0-85+128-128`.
impl fmt::Display for PartitionSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let runs: Vec<_> = self.runs().iter().map(|(from, to)| format!("{from}-{to}")).collect();
        f.write_str(&runs.join("+"))
    }
}

impl fmt::Debug for PartitionSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "[{self}]")
    }
}

impl FromStr for PartitionSet {
    type Err = std::num::ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        text.split_terminator('+').try_fold(Self::EMPTY, |set, run| {
            let (from, to) = run.split_once('-').unwrap_or((run, run));
            Ok(set | (from.parse::<u8>()?..=to.parse()?).collect())
        })
    }
}

/// The slot of all these keys; `None` if there are none.
///
/// # Errors
/// `CrossSlot`, which names two keys with different slots.
pub fn common_slot<'a>(keys: impl IntoIterator<Item = &'a [u8]>) -> Result<Option<u16>, Rejection> {
    let mut keys = keys.into_iter();
    let Some(first) = keys.next() else { return Ok(None) };
    let common = slot(first);
    match keys.find(|key| *key != first && slot(key) != common) {
        Some(other) => Err(cross_slot(first, other)),
        None => Ok(Some(common)),
    }
}

/// The refusal of a request with these two keys.
pub fn cross_slot(one: &[u8], other: &[u8]) -> Rejection {
    let (one, other) = (shown_key(one), shown_key(other));
    Rejection::cross_slot(
        &format!("the keys {one} and {other} are in different hash slots"),
        "give keys that are used together the same hash tag, as in {user7}:a and {user7}:b",
    )
}

/// The beginning of a key, in quotes.
pub fn shown_key(key: &[u8]) -> String {
    const SHOWN_BYTES: usize = 64;
    let more = if key.len() > SHOWN_BYTES { "..." } else { "" };
    format!("\"{}{more}\"", key[..key.len().min(SHOWN_BYTES)].escape_ascii())
}

impl Operation {
    /// The partitions that a shard must serve to apply it. The owner of partition 0 changes the
    /// keyspace's settings.
    pub fn partitions(&self) -> PartitionSet {
        if let Self::DeleteSliceOf { partitions, .. } = self {
            return *partitions;
        }
        let mut needed = PartitionSet::EMPTY;
        self.touches(&mut |touched| match touched {
            Touched::Data(extent, _) => {
                needed |= extent.only_key().map_or(PartitionSet::ALL, PartitionSet::of_key);
            }
            Touched::Across { from: (from, _), .. } => needed |= PartitionSet::of_key(from),
            Touched::Everything => needed |= PartitionSet::of(0),
            Touched::Nothing | Touched::SharedRoom => {}
        });
        needed
    }

    /// The slot of all keys that it names; `None` if there are none.
    ///
    /// # Errors
    /// `CrossSlot`, which names two keys with different slots.
    pub fn slot(&self) -> Result<Option<u16>, Rejection> {
        let (mut first, mut found) = (None, Ok(None));
        self.touches(&mut |touched| {
            let key = match touched {
                Touched::Data(extent, _) => extent.only_key(),
                Touched::Across { from: (from, _), .. } => Some(from),
                Touched::Nothing | Touched::SharedRoom | Touched::Everything => None,
            };
            match (key, first, &found) {
                (Some(key), None, _) => (first, found) = (Some(key), Ok(Some(slot(key)))),
                (Some(key), Some(first), Ok(common)) if *common != Some(slot(key)) => {
                    found = Err(cross_slot(first, key));
                }
                _ => {}
            }
        });
        found
    }
}

impl WatchedRange {
    /// The slot of all keys that the range can have, if it is one key or has a whole hash tag.
    pub fn slot(&self) -> Option<u16> {
        // The range of a single key ends at that key followed by a zero byte.
        let is_key = self.end.strip_suffix(&[0]) == Some(&self.start);
        if is_key { Some(slot(&self.start)) } else { slot_of_prefix(&self.prefix) }
    }

    /// Checks the slot rule for this range of a spread keyspace. `all` are the ranges of its watch.
    ///
    /// # Errors
    /// `CrossSlot`, unless all ranges are in one slot of that keyspace, or this range names its
    /// partitions.
    pub fn check_slot_rule(&self, all: &[Self]) -> Result<(), Rejection> {
        let slot = self.slot();
        if self.partitions.is_some() {
            Ok(())
        } else if all.iter().any(|one| one.keyspace != self.keyspace) {
            Err(Rejection::cross_slot(
                "the watch covers more than one keyspace",
                "open one watch for each keyspace",
            ))
        } else if slot.is_none() || all.iter().any(|one| one.slot() != slot) {
            Err(Rejection::cross_slot(
                "the watch covers several hash slots",
                "watch one key, or a prefix with a whole hash tag, such as {user7}:",
            ))
        } else {
            Ok(())
        }
    }

    /// The partitions whose changes it can have.
    pub fn needed_partitions(&self) -> PartitionSet {
        let of_slot = || self.slot().map(|slot| PartitionSet::of(partition_of_slot(slot)));
        self.partitions.or_else(of_slot).unwrap_or(PartitionSet::ALL)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_set_survives_both_of_its_encodings() {
        let some = [0, 1, 2, 63, 64, 200, 255].into_iter().collect::<PartitionSet>();
        assert_eq!(some.to_string(), "0-2+63-64+200-200+255-255");
        for set in [PartitionSet::EMPTY, PartitionSet::ALL, some] {
            assert_eq!(set.to_string().parse(), Ok(set));
            assert_eq!(PartitionSet::from_bytes(&set.to_bytes()), Some(set));
            assert_eq!(set.iter().count(), set.len());
        }
        assert_eq!(PartitionSet::from_bytes(&[0; 31]), None);
    }
}
