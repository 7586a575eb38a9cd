//! Joins the backups of several shards, which arrive one after the other, into one backup.
//!
//! The joined head is written first, from the heads that the shards report beforehand. A keyspace
//! may move before its shard's turn. So each keyspace is taken from the first backup that has it.
//!
//! The partitions of a spread keyspace move one by one, and a part of a backup mixes their keys, so
//! the joiner cannot filter them. Instead it tells each shard which partitions are still
//! [`Lacking`]. The shard sends only those, and names them in its head.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, io,
    num::ParseIntError,
    str::FromStr,
};

use super::{BackupError, BackupSection, Decoder, Head, KeyspaceHead, Writer};
use crate::PartitionSet;

/// The most keyspaces in one repeated request to a shard. Their names must fit into a header.
const MAX_NAMED_KEYSPACES: usize = 32;

/// What the backup of a shard should have. The default is everything.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Lacking {
    /// The partitions that are needed, by keyspace.
    named: BTreeMap<String, PartitionSet>,
    /// Whether only the keyspaces in `named` are needed. Otherwise all others are needed in full.
    only_named: bool,
}

impl Lacking {
    /// The partitions that are needed of a keyspace. One that is not spread has all or none.
    pub fn of(&self, name: &str) -> PartitionSet {
        let other = if self.only_named { PartitionSet::EMPTY } else { PartitionSet::ALL };
        self.named.get(name).copied().unwrap_or(other)
    }
}

/// Such as `default=0-85,*`. The star stands for all other keyspaces.
impl fmt::Display for Lacking {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.named.iter().try_for_each(|(name, partitions)| write!(f, "{name}={partitions},"))?;
        f.write_str(if self.only_named { "" } else { "*" })
    }
}

impl FromStr for Lacking {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Self, ParseIntError> {
        let named = text.split(',').filter_map(|one| one.split_once('='));
        let named = named.map(|(name, partitions)| Ok((name.to_owned(), partitions.parse()?)));
        Ok(Self { named: named.collect::<Result<_, _>>()?, only_named: !text.ends_with('*') })
    }
}

/// A backup of several shards in progress.
#[derive(Debug)]
pub struct Joining {
    /// The head of the joined backup.
    head: Head,
    writer: Writer<Vec<u8>>,
    /// For each keyspace of the head, the partitions that no backup has had so far.
    missing: Vec<PartitionSet>,
    /// The indexes in `head` of the keyspaces that a shard has reported as spread.
    spread: BTreeSet<usize>,
    /// Reads the backup of the present shard.
    decoder: Decoder,
    /// For each keyspace of the present shard's backup, its index in `head`; `None` to skip it.
    places: Vec<Option<usize>>,
}

/// Merges the heads of several shards into one, with each keyspace once. The limits come from the
/// first head.
pub fn join_heads(heads: Vec<Head>) -> Head {
    let joined = heads.into_iter().reduce(|mut all, one| {
        all.revision = all.revision.max(one.revision);
        all.keys += one.keys;
        all.keyspaces.extend(one.keyspaces);
        all
    });
    let mut head = joined.unwrap_or_default();
    head.keyspaces.sort_by(|one, other| one.name.cmp(&other.name));
    for same in head.keyspaces.chunk_by_mut(|one, other| one.name == other.name) {
        let shards = same.iter().filter(|one| one.partitions.is_some()).count() as u32;
        (same[0].spread_over, same[0].partitions) = (if shards > 1 { shards } else { 0 }, None);
    }
    head.keyspaces.dedup_by(|one, other| one.name == other.name);
    head
}

impl Joining {
    /// Begins with the head.
    ///
    /// # Errors
    /// If the head cannot be encoded.
    pub fn begin(head: Head) -> io::Result<Self> {
        let writer = Writer::begin(Vec::new(), &head)?;
        let missing = vec![PartitionSet::ALL; head.keyspaces.len()];
        let (spread, decoder, places) = Default::default();
        Ok(Self { head, writer, missing, spread, decoder, places })
    }

    /// The keyspaces that are still incomplete, each with the partitions that no backup has had.
    pub fn missing(&self) -> impl Iterator<Item = (&str, PartitionSet)> {
        let names = self.head.keyspaces.iter().map(|keyspace| keyspace.name.as_str());
        names.zip(self.missing.iter().copied()).filter(|(_, missing)| !missing.is_empty())
    }

    /// The first request to a shard: everything, but of spread keyspaces only the missing
    /// partitions.
    pub fn lacking(&self) -> Lacking {
        let named = |at: &usize| (self.head.keyspaces[*at].name.clone(), self.missing[*at]);
        Lacking { named: self.spread.iter().map(named).collect(), only_named: false }
    }

    /// A repeated request to a shard, to which these keyspaces or some of their partitions have
    /// moved.
    pub fn lacking_of(&self, names: &[String]) -> Lacking {
        let named = self.missing().filter(|(name, _)| names.iter().any(|one| one == name));
        let named =
            named.take(MAX_NAMED_KEYSPACES).map(|(name, missing)| (name.to_owned(), missing));
        Lacking { named: named.collect(), only_named: true }
    }

    /// Marks the partitions that the present shard offers as received. Returns the keyspace's index
    /// in `head`, or `None` if it is unknown or complete.
    fn admit(&mut self, offered: &KeyspaceHead) -> Result<Option<usize>, BackupError> {
        let place = self.head.keyspaces.iter().position(|one| one.name == offered.name);
        let Some(place) = place.filter(|place| !self.missing[*place].is_empty()) else {
            return Ok(None);
        };
        let partitions = offered.partitions.as_ref().map_or(Ok(PartitionSet::ALL), |text| {
            self.spread.insert(place);
            text.parse()
        });
        let is_missing = |all: &PartitionSet| (*all - self.missing[place]).is_empty();
        let why = "a shard has sent partitions that another one has sent before";
        let partitions = partitions.ok().filter(is_missing);
        self.missing[place] -= partitions.ok_or(BackupError::Damaged { at: 0, why })?;
        Ok(Some(place))
    }

    /// Adds the next bytes of a shard's backup.
    ///
    /// # Errors
    /// If they are damaged.
    pub fn push(&mut self, bytes: &[u8]) -> Result<(), BackupError> {
        self.decoder.push(bytes);
        while let Some(part) = self.decoder.next_part()? {
            match part {
                BackupSection::Head(head) => {
                    let places = head.keyspaces.iter().map(|offered| self.admit(offered));
                    self.places = places.collect::<Result<_, _>>()?;
                }
                BackupSection::Keys(keys) => {
                    if let Some(Some(place)) = self.places.get(keys.keyspace) {
                        // Writing to a `Vec` cannot fail.
                        drop(self.writer.keys(&keys.as_part(*place as u32)));
                    }
                }
            }
        }
        Ok(())
    }

    /// Ends the backup of a shard. That of another one may follow.
    ///
    /// # Errors
    /// If it is not complete.
    pub fn end_shard(&mut self) -> Result<(), BackupError> {
        self.writer.end.bytes += std::mem::take(&mut self.decoder).finish()?.bytes;
        Ok(())
    }

    /// Takes the bytes of the joined backup so far.
    pub fn take(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.writer.out)
    }

    /// Returns the last bytes.
    ///
    /// # Errors
    /// If the end cannot be encoded.
    pub fn finish(mut self) -> io::Result<Vec<u8>> {
        self.writer.write_end()?;
        Ok(self.take())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn head(keyspaces: &[(&str, Option<&str>)]) -> Head {
        let keyspace = |&(name, partitions): &(&str, Option<&str>)| KeyspaceHead {
            name: name.into(),
            partitions: partitions.map(str::to_owned),
            ..KeyspaceHead::default()
        };
        Head { keyspaces: keyspaces.iter().map(keyspace).collect(), ..Head::default() }
    }

    fn add(joining: &mut Joining, head: &Head) -> Result<(), BackupError> {
        let mut bytes = Vec::new();
        Writer::begin(&mut bytes, head).unwrap().finish().unwrap();
        joining.push(&bytes).and_then(|()| joining.end_shard())
    }

    #[test]
    fn each_partition_is_taken_once_and_none_is_named_in_the_file() {
        let first = head(&[("a", Some("0-99")), ("b", None)]);
        let joined = join_heads(vec![first.clone(), head(&[("a", Some("100-255"))])]);
        let spread = |one: &KeyspaceHead| (one.spread_over, one.partitions.clone());
        assert!(joined.keyspaces.iter().map(spread).eq([(2, None), (0, None)]));
        let mut joining = Joining::begin(joined).unwrap();
        assert_eq!(joining.lacking(), Lacking::default());
        add(&mut joining, &first).unwrap();
        assert_eq!(joining.lacking().to_string(), "a=100-255,*");
        // Partition 100 has moved to the first shard meanwhile.
        add(&mut joining, &head(&[("a", Some("101-255"))])).unwrap();
        let again = joining.lacking_of(&["a".into(), "b".into()]);
        assert_eq!((again.of("a"), again.of("b")), (PartitionSet::of(100), PartitionSet::EMPTY));
        for lacking in [again, joining.lacking(), Lacking::default()] {
            assert_eq!(lacking.to_string().parse(), Ok(lacking));
        }
        add(&mut joining, &head(&[("a", Some("100-100"))])).unwrap();
        assert_eq!(joining.missing().count(), 0);

        let mut joining = Joining::begin(first.clone()).unwrap();
        add(&mut joining, &first).unwrap();
        assert!(add(&mut joining, &head(&[("a", Some("99-255"))])).is_err());
    }
}
