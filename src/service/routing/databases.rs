//! The numbered databases that need no creation. They are on shard 0, and in no table of shards, so
//! the other shards know the used ones only from its reports.

use super::{Router, reports::counts};
use crate::{
    error::{Error, Rejection, Result},
    proto::link::Report,
    service::Ctx,
    state::{DATABASES, Placement, ShardTable, database_id, database_number, is_database},
};

const NAMES: [&str; DATABASES as usize] =
    ["0", "1", "2", "3", "4", "5", "6", "7", "8", "9", "10", "11", "12", "13", "14", "15"];

/// The databases in a report of shard 0, unless the table knows that they were adopted since.
pub(super) fn reported<'a>(
    table: &'a ShardTable,
    report: &'a Report,
) -> impl Iterator<Item = Placement<'a>> {
    let placements = report.keyspaces.iter().filter_map(|counts| {
        Some(Placement {
            id: counts.id,
            partition: None,
            name: NAMES[database_number(counts.id)? as usize],
            cap: 0,
            policy: table.default_policy(),
            shard: 0,
            wanted: None,
            frozen: None,
        })
    });
    placements.filter(|database| table.all_placements().all(|one| one.name != database.name))
}

impl Router {
    /// Whether the setting `keyspaces` has this name of a database.
    pub(super) fn declares_database(&self, name: &str) -> bool {
        database_id(name).is_some_and(|id| self.declared_databases.contains(&id))
    }

    /// The numbers of the databases that a write would create or use.
    pub(crate) fn implicit_databases(&self) -> Vec<u32> {
        let Some(node) = self.host.node() else { return Vec::new() };
        let machine = node.state().read();
        let names = NAMES.into_iter().filter(|name| !self.declares_database(name));
        names.filter_map(|name| database_number(machine.resolve(name)?)).collect()
    }

    /// Whether this id is that of a database that has had a write, as far as this node knows.
    fn is_used_database(&self, id: u32) -> bool {
        match self.number {
            0 => self.host.node().is_some_and(|node| node.state().read().is_used_database(id)),
            _ => self.heard.lock().get(&0).is_some_and(|heard| counts(&heard.report, id).is_some()),
        }
    }

    /// The id of a created keyspace or a used database, for a name that this node has resolved to
    /// the database `id`.
    ///
    /// # Errors
    /// `NoKeyspace` for an unused database, and `Unavailable` if shard 0 does not serve.
    pub(super) async fn unless_unused(&self, name: &str, id: u32, ctx: Ctx) -> Result<u32> {
        if self.is_used_database(id) {
            return Ok(id);
        }
        self.current_id(name, ctx).await
    }

    /// The same after this node has learned all that shard 0 knows.
    pub(crate) async fn current_id(&self, name: &str, ctx: Ctx) -> Result<u32> {
        self.learn_from(0, ctx).await?;
        let id = self.node()?.state().read().resolve(name);
        let exists = |id: &u32| !is_database(*id) || self.is_used_database(*id);
        id.filter(exists).ok_or_else(|| Rejection::NoKeyspace.into())
    }

    /// Explains why a keyspace that should begin on another shard is said to exist.
    pub(crate) async fn check_no_database(&self, name: &str, shard: u32, ctx: Ctx) -> Result<()> {
        if database_id(name).is_none() || !self.current_id(name, ctx).await.is_ok_and(is_database) {
            return Ok(());
        }
        Err(Error::Invalid(format!(
            "cannot create the keyspace {name} on shard {shard}: the database {name} has keys or \
             locks on shard 0; create the keyspace there, which keeps them, and then move it: \
             larder keyspace move {name} --shard {shard}"
        )))
    }
}
