//! Several shards: which of them has each keyspace, and the copies of those that move.
//!
//! A shard is a cluster with its own log. The state of a cluster without a [`ShardTable`] has all
//! keyspaces, and nothing here concerns it.
//!
//! | file | its job |
//! |---|---|
//! | `rules` | who has a keyspace, and how that changes. `tests/shard_model` explores this file |
//! | `table` | what a shard knows, and tells the others |
//! | `steps` | the commands that change the table, and what they do to the keyspaces |
//! | `copy` | the batches in which a keyspace travels, and how the target stores them |
//! | `difference` | how the source makes them |
//! | `outlook` | what a cluster that has lost data will have |
//! | `codec` | the bytes of all that |
//!
//! # Invariants
//! 1. Shard 0 gives each keyspace its id, and all shards use that.
//! 2. A shard that has seen an id and has no row for it knows that the keyspace was dropped.
//! 3. The state has a keyspace exactly if the table says that it is here, or is being copied here.
//!    "default" is everywhere, but hidden except on shard 0. It has no row, and never moves.

pub(super) mod codec;
mod copy;
mod difference;
mod outlook;
mod rules;
mod steps;
mod table;

pub use copy::CopyBatch;
pub use difference::{CopyRun, Departing};
pub use outlook::Outlook;
pub use steps::ShardStep;
pub use table::{Placement, ShardTable};

use super::{Machine, keyspace::Standing};
use crate::{
    error::Rejection,
    planted::{self, Bug},
};

impl Machine {
    /// What this shard knows of all shards; `None` if it is the only one, and always was. Its
    /// revision is not set: see [`Self::told`].
    pub fn shard_table(&self) -> Option<&ShardTable> {
        self.shards.as_deref()
    }

    /// The table as other shards get it.
    pub fn told(&self) -> Option<ShardTable> {
        let mut table = self.shard_table()?.clone();
        table.revision = self.revision;
        // The table has the settings with which a keyspace came, and the owner may change them.
        for (id, listed) in &mut table.listed {
            if let Some(keyspace) = self.visible(*id) {
                (listed.cap, listed.policy) = (keyspace.cap, keyspace.policy);
            }
        }
        Some(table)
    }

    /// Checks that this shard serves a keyspace now. One that it does not know passes.
    ///
    /// # Errors
    /// `Elsewhere`, `Frozen` or `AwaitingShards`.
    pub fn check_placement(&self, keyspace: u32) -> Result<(), Rejection> {
        self.shard_table().map_or(Ok(()), |table| table.check_placement(keyspace))
    }

    /// The same for a write.
    pub(super) fn check_placement_of_write(&self, keyspace: u32) -> Result<(), Rejection> {
        match self.check_placement(keyspace) {
            Err(Rejection::Frozen) if planted::has(Bug::FrozenWrites) => Ok(()),
            checked => checked,
        }
    }

    /// The keyspaces that are being copied to this shard, with their counted bytes.
    pub fn copies(&self) -> impl Iterator<Item = (u32, u64)> {
        let hidden = self.keyspaces.iter().filter(|(_, one)| one.standing == Standing::Hidden);
        hidden.filter(|(id, _)| **id != 0).map(|(id, copy)| (*id, copy.bytes()))
    }

    /// Sets all that follows from the table.
    pub(super) fn follow_table(&mut self) {
        let Some(table) = &self.shards else { return };
        self.sessions.follow_first_shard(table.shard() != 0);
        for (id, keyspace) in &mut self.keyspaces {
            keyspace.standing = match table.check_placement(*id) {
                Ok(()) => Standing::Served,
                Err(_) if table.has(*id) => Standing::Held,
                Err(_) => Standing::Hidden,
            };
        }
    }

    /// The first broken invariant of this module.
    pub(super) fn violation_of_shards(&self) -> Option<&'static str> {
        let table = self.shard_table()?;
        let here =
            table.listed.keys().filter(|id| table.has(**id) || table.copy_run(**id).is_some());
        let present = self.keyspaces.iter().filter(|(id, one)| **id != 0 && !one.dropped);
        let fits = here.eq(present.map(|(id, _)| id)) && table.next_keyspace == self.next_keyspace;
        (!fits).then_some("the keyspaces do not match the table of shards")
    }
}
