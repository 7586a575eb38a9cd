//! Lets eviction policies, and the list of used databases, survive the loss of a shard.
//!
//! "default" and the numbered databases are *resident*: they stay on shard 0, and have no rows in
//! the table. Shard 0 therefore sends their policy, and which databases are used, and the other
//! shards keep that in their tables.
//!
//! A cluster that replaces a lost one learns the tables of all shards, and some of these may have
//! missed a change. Of the policies that it learns for one of its keyspaces, it takes the one that
//! evicts least. The policy with which a new cluster begins does not count: nobody chose it.

use super::table::ShardTable;
use crate::{DATABASES, Machine, Policy, database_number, keyspace::youth::YOUTH_LEVEL};

/// The feature level from which a table has the [`Resident`] keyspaces.
pub(crate) const RESIDENT_LEVEL: u32 = 6;

/// The settings of "default" and the numbered databases.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Resident {
    /// The eviction policy that they share.
    pub(super) policy: Policy,
    /// One bit for the number of each used database.
    pub(super) databases: u16,
}

impl Default for Resident {
    /// The settings of the initial state, which an encoded table omits.
    fn default() -> Self {
        Self { policy: Policy::AllKeys, databases: 0 }
    }
}

impl Resident {
    /// The names of the used databases.
    pub(super) fn database_names(self) -> impl Iterator<Item = String> {
        let used = (1..DATABASES).filter(move |number| self.databases & (1 << number) != 0);
        used.map(|number| number.to_string())
    }
}

/// The policy that may evict fewer keys, or else `own`.
fn stricter(own: Policy, remote: Policy) -> Policy {
    std::cmp::min_by_key(own, remote, |policy| match policy {
        Policy::NoEviction => 0,
        Policy::Volatile | Policy::VolatileTtl => 1,
        Policy::AllKeys => 2,
    })
}

impl ShardTable {
    /// On other shards than shard 0, the last known policy of "default" and the numbered databases.
    pub fn default_policy(&self) -> Policy {
        self.resident.policy
    }

    /// Whether it has anything that needs [`RESIDENT_LEVEL`].
    pub(crate) fn has_resident(&self) -> bool {
        self.resident != Resident::default()
    }

    /// Whether `remote` comes from shard 0 and has other resident settings than this table. A new
    /// cluster of shard 0 does not count until it has heard all shards: it must first take over
    /// their copies.
    pub(super) fn lacks_resident_of(&self, remote: &Self) -> bool {
        remote.shard() == 0 && remote.unheard().is_empty() && self.resident != remote.resident
    }
}

impl Machine {
    /// The resident keyspaces as shard 0 has them now.
    pub(super) fn resident(&self) -> Resident {
        let used = self.used_databases().filter_map(|(id, _)| database_number(*id));
        Resident {
            policy: self.keyspaces.get(&0).map(|default| default.policy).unwrap_or_default(),
            databases: used.fold(0, |all, number| all | (1 << number)),
        }
    }

    /// Takes over the stricter policies that another shard knows for the keyspaces of this one. The
    /// settings of a spread keyspace have a revision instead, and the latest ones count.
    ///
    /// With `is_new`, this cluster began empty, and `remote` is the first to tell of the lost one.
    pub(super) fn keep_stricter_policies(
        &mut self,
        table: &mut ShardTable,
        remote: &ShardTable,
        is_new: bool,
    ) {
        let takes_over = is_new && self.feature_level >= YOUTH_LEVEL;
        let listed = remote.listed.iter().map(|(id, listed)| (*id, listed.policy));
        for (id, policy) in listed.chain([(0, remote.resident.policy)]) {
            let Some(own) = self.keyspaces.get_mut(&id).filter(|_| table.has(id, None)) else {
                continue;
            };
            own.policy = if takes_over { policy } else { stricter(own.policy, policy) };
            table.listed.entry(id).and_modify(|listed| listed.policy = own.policy);
        }
    }
}
