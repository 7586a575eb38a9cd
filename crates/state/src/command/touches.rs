//! The keys that an operation reads and writes. The caller's permissions are checked against them,
//! and they determine the operation's partitions.

use crate::shards::partitions::{slot, slot_of_prefix};

/// A permission on data. Writing includes reading, because nearly every write returns something
/// about the previous value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Right {
    /// Read values, and whether a key exists.
    Read,
    /// Also change values.
    Write,
}

impl Right {
    /// As a verb.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
        }
    }
}

/// A range of keys in a keyspace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Extent<'a> {
    start: &'a [u8],
    end: End<'a>,
}

/// Where an [`Extent`] ends.
#[derive(Debug, Clone, PartialEq, Eq)]
enum End<'a> {
    /// Only the key `start`.
    Start,
    /// The keys from `start` on that have this prefix.
    Prefix(&'a [u8]),
    /// Keys below this one.
    Before(&'a [u8]),
}

impl<'a> Extent<'a> {
    /// One key.
    pub fn key(key: &'a [u8]) -> Self {
        Self { start: key, end: End::Start }
    }

    /// All keys with a prefix.
    pub fn prefix(prefix: &'a [u8]) -> Self {
        Self { start: prefix, end: End::Prefix(prefix) }
    }

    /// The keys with a prefix from `start` to before `end`. An empty bound is no bound.
    pub fn range(prefix: &'a [u8], start: &'a [u8], end: &'a [u8]) -> Self {
        let end = if end.is_empty() { End::Prefix(prefix) } else { End::Before(end) };
        match prefix.is_empty() {
            true => Self { start, end },
            // The whole prefix stands for the range, which lies within it.
            false => Self::prefix(prefix),
        }
    }

    /// The key, if the range has only one.
    pub fn only_key(&self) -> Option<&'a [u8]> {
        (self.end == End::Start).then_some(self.start)
    }

    /// The hash slot of all its keys, if a key or a prefix determines it.
    pub fn slot(&self) -> Option<u16> {
        match self.end {
            End::Start => Some(slot(self.start)),
            End::Prefix(prefix) => slot_of_prefix(prefix),
            End::Before(_) => None,
        }
    }

    /// Whether every key of the range has this prefix.
    pub fn is_within(&self, prefix: &[u8]) -> bool {
        if prefix.is_empty() {
            return true;
        }
        match self.end {
            End::Start => self.start.starts_with(prefix),
            End::Prefix(end) => end.starts_with(prefix),
            // All keys between two with the same prefix have it, too. The end itself is excluded.
            End::Before(end) => {
                self.start.starts_with(prefix)
                    && (end.starts_with(prefix) || Some(end) == after(prefix).as_deref())
            }
        }
    }
}

/// The first key after all keys with this prefix; `None` if there is none.
fn after(prefix: &[u8]) -> Option<Vec<u8>> {
    let last = prefix.iter().rposition(|byte| *byte < 0xff)?;
    let mut key = prefix[..=last].to_vec();
    key[last] += 1;
    Some(key)
}

/// The data or resource for which an operation needs a permission.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Touched<'a> {
    /// Data of the command's keyspace.
    Data(Extent<'a>, Right),
    /// Two keys in different keyspaces. The operation writes the second one.
    Across {
        /// The key in the command's keyspace, with the permission that it needs.
        from: (&'a [u8], Right),
        /// The id of the other keyspace, and the key there.
        to: (u32, &'a [u8]),
    },
    /// Only state that belongs to the caller, so no permission is needed.
    Nothing,
    /// Capacity that all clients share for later writes: sessions, staged transactions, and pieces
    /// of large commands. The caller must be allowed to write at least some key.
    SharedRoom,
    /// More than one caller's data: limits, keyspaces, the cluster.
    Everything,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_is_within_a_prefix_only_as_a_whole() {
        let within = |extent: Extent<'_>| extent.is_within(b"cart:");
        assert!(within(Extent::key(b"cart:7")) && !within(Extent::key(b"cart")));
        assert!(within(Extent::prefix(b"cart:7")) && !within(Extent::prefix(b"car")));
        assert!(within(Extent::range(b"", b"cart:1", b"cart:9")));
        assert!(within(Extent::range(b"", b"cart:", b"cart;")), "the key after all others");
        assert!(within(Extent::range(b"cart:", b"a", b"z")));
        for wider in [
            Extent::range(b"", b"", b""),
            Extent::range(b"", b"cart:1", b""),
            Extent::range(b"", b"", b"cart:9"),
            Extent::range(b"", b"cart:1", b"cart;1"),
            Extent::range(b"", b"a", b"cart:9"),
            Extent::range(b"ca", b"cart:1", b"cart:2"),
        ] {
            assert!(!within(wider.clone()), "{wider:?}");
            assert!(wider.is_within(b""));
        }
        assert_eq!(after(b"a\xff\xff"), Some(b"b".to_vec()));
        assert_eq!(after(b"\xff"), None);
    }
}
