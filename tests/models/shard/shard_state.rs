//! The state of one shard: its table, the records of one keyspace, and the outcomes of sessions.

use std::collections::{BTreeMap, BTreeSet};

use super::rules::{
    Access, ClusterId, News, Number, Owner, Partition, Proposal, Records, Row, Sender, ShardId,
    Table,
};

pub(crate) const KEYSPACE: u32 = 1;
pub(crate) const WHOLE: Partition = Partition::whole(KEYSPACE);
/// A spread keyspace has two partitions. Each has one key, with the same number.
pub(crate) const KEYS: usize = 2;

/// For each key, the number of the write that set it; 0 if it does not exist.
pub(crate) type Values = [u8; KEYS];

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Shard {
    pub(crate) table: Table,
    pub(crate) revision: u64,
    /// The records of the keyspace, or of its copy.
    pub(crate) values: Values,
    /// Whether the records are in their partitions. Clients find them either way, but a copy or a
    /// drop of a partition misses undivided ones.
    pub(crate) divided: bool,
    /// One bit for each write, whatever its partition.
    pub(crate) outcomes: u8,
}

pub(crate) fn id(shard: usize) -> ShardId {
    ShardId::try_from(shard).expect("there are three shards")
}

pub(crate) fn index(shard: ShardId) -> usize {
    shard as usize
}

pub(crate) fn cluster(shard: usize, life: usize) -> ClusterId {
    let mut id = [0; 16];
    (id[0], id[1]) = (shard as u8, life as u8);
    id
}

/// Whether this row is about this key.
pub(crate) fn covers(part: Partition, key: usize) -> bool {
    part.part.is_none_or(|part| usize::from(part) == key)
}

impl Shard {
    /// A shard without rows or records.
    pub(crate) fn found(me: Sender) -> Self {
        let table = Table::found(me, BTreeSet::new());
        Self { table, revision: 0, values: [0; KEYS], divided: false, outcomes: 0 }
    }

    /// Gives the shard the row of a keyspace that began on shard 0.
    pub(crate) fn list(&mut self) {
        let owner = Owner { shard: 0, number: Number::default() };
        self.table.rows = BTreeMap::from([(WHOLE, Row { owner, freeze: None })]);
    }

    pub(crate) fn is_spread(&self) -> bool {
        self.table.is_spread(KEYSPACE)
    }

    /// The row that this shard has for a key.
    pub(crate) fn part(&self, key: usize) -> Partition {
        Partition { keyspace: KEYSPACE, part: self.is_spread().then_some(key as u8) }
    }

    pub(crate) fn parts(&self) -> Vec<Partition> {
        self.table.rows.keys().copied().collect()
    }

    pub(crate) fn access(&self, key: usize) -> Access {
        self.table.access(self.part(key))
    }

    pub(crate) fn row(&self, part: Partition) -> Option<&Row> {
        self.table.rows.get(&part)
    }

    pub(crate) fn owner(&self, key: usize) -> Option<Owner> {
        Some(self.row(self.part(key))?.owner)
    }

    pub(crate) fn has(&self, part: Partition) -> bool {
        self.row(part).is_some_and(|row| row.owner.shard == self.table.me.shard)
    }

    /// What this shard says about the keyspace.
    pub(crate) fn news(&self) -> Option<News> {
        let owners: Vec<_> = self.table.rows.iter().map(|(part, row)| (*part, row.owner)).collect();
        (!owners.is_empty()).then_some(News { from: self.table.me, owners })
    }

    /// What this shard asks the target of a move.
    pub(crate) fn proposal(&self, part: Partition) -> Option<Proposal> {
        let freeze = self.row(part)?.freeze?;
        Some(Proposal { part, source: self.table.me, freeze })
    }

    /// The keys that a copy or a drop of this part reaches.
    fn reached(&self, part: Partition) -> impl Iterator<Item = usize> + use<> {
        let is_reached = part == WHOLE || self.divided;
        (0..KEYS).filter(move |key| is_reached && covers(part, *key))
    }

    /// The records that a copy of this part gets.
    pub(crate) fn view(&self, part: Partition) -> Values {
        let mut view = [0; KEYS];
        self.reached(part).for_each(|key| view[key] = self.values[key]);
        view
    }

    /// Stores a chunk, which has only what differs between two views.
    pub(crate) fn store(&mut self, part: Partition, before: Values, after: Values) {
        for key in self.reached(part).filter(|key| before[*key] != after[*key]) {
            self.values[key] = after[key];
        }
    }

    pub(crate) fn clear(&mut self, part: Partition) {
        self.reached(part).for_each(|key| self.values[key] = 0);
        self.divided &= part != WHOLE;
    }

    pub(crate) fn settle(&mut self, part: Partition, records: Records) {
        if records == Records::Drop {
            self.clear(part);
        }
    }

    /// Returns `false` if there is nothing to divide.
    pub(crate) fn divide(&mut self) -> bool {
        let divides = !self.divided && self.table.holds(KEYSPACE);
        self.divided |= divides;
        divides
    }
}
