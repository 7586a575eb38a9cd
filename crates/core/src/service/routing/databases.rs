//! Finds the numbered Redis databases, which exist without being created.
//!
//! They have fixed ids on shard 0, and are in no shard table. A database is *used* once it has had
//! a write, which the other shards know only from the reports of shard 0. A created keyspace with a
//! database's name *adopts* its keys under a new id.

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

    /// The numbers of the databases that a client can use without creating a keyspace: they are
    /// neither declared in the settings nor adopted.
    pub fn implicit_databases(&self) -> Vec<u32> {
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

    /// Returns `id`, to which this node has resolved `name`, if that database is used. Otherwise
    /// resolves the name again, because a keyspace may have adopted it.
    ///
    /// # Errors
    /// `NoKeyspace` for an unused database, and `Unavailable` if shard 0 does not serve.
    pub(super) async fn resolve_used_database(&self, name: &str, id: u32, ctx: Ctx) -> Result<u32> {
        if self.is_used_database(id) {
            return Ok(id);
        }
        self.current_id(name, ctx).await
    }

    /// Learns from shard 0, and then resolves `name` to a created keyspace or a used database.
    /// Fails with `NoKeyspace` for an unused database.
    pub(crate) async fn current_id(&self, name: &str, ctx: Ctx) -> Result<u32> {
        self.learn_from(0, ctx).await?;
        let id = self.node()?.state().read().resolve(name);
        let exists = |id: &u32| !is_database(*id) || self.is_used_database(*id);
        id.filter(exists).ok_or_else(|| Rejection::NoKeyspace.into())
    }

    /// Fails with advice if `name` cannot be created on `shard` because it is a used database.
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
