//! The numbered databases that need no creation. They are on shard 0, and in no table of shards, so
//! the other shards know the used ones only from its reports.

use tokio::time::Instant;

use super::{Shards, reports::counts};
use crate::{
    error::{Error, Rejection, Result},
    proto::link::Report,
    service::{Ctx, Frontend, KeyspaceName, wrong_answer},
    state::{
        DATABASES, Found, Placement, Policy, Query, ShardTable, database_id, database_number,
        is_database,
    },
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

impl Shards {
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
    async fn current_id(&self, name: &str, ctx: Ctx) -> Result<u32> {
        self.learn_from(0, ctx).await?;
        let id = self.node()?.state().read().resolve(name);
        let exists = |id: &u32| !is_database(*id) || self.is_used_database(*id);
        id.filter(exists).ok_or_else(|| Rejection::NoKeyspace.into())
    }

    /// Explains why a keyspace that should begin on another shard is said to exist.
    pub(super) async fn check_no_database(&self, name: &str, shard: u32, ctx: Ctx) -> Result<()> {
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

impl Frontend {
    /// The policy that the databases share with "default" at present.
    ///
    /// # Errors
    /// As [`Frontend::query`], and `Unavailable` if shard 0 does not serve.
    pub async fn policy_of_databases(&self, ctx: Ctx) -> Result<Policy> {
        let begun = Instant::now();
        if let Some(shards) = self.shards() {
            Box::pin(shards.learn_from(0, ctx)).await?;
        }
        let listed = self.query(Query::Keyspaces, ctx.remaining(begun)).await?.found;
        let Found::Keyspaces(all) = listed else { return Err(wrong_answer()) };
        all.iter().find(|one| one.id == 0).map(|default| default.policy).ok_or_else(wrong_answer)
    }

    /// The number of a keyspace that has settings of its own.
    ///
    /// # Errors
    /// As [`Frontend::keyspace`], and `Invalid` for a database that shares those of "default".
    pub async fn created_keyspace(&self, keyspace: &KeyspaceName, ctx: Ctx) -> Result<u32> {
        let mut id = self.keyspace(keyspace, ctx).await?;
        let Some(name) = keyspace.other().filter(|_| is_database(id)) else { return Ok(id) };
        if let Some(shards) = self.cache.installation() {
            id = Box::pin(shards.current_id(name, ctx)).await?;
        }
        if !is_database(id) {
            return Ok(id);
        }
        Err(Error::Invalid(format!(
            "the database {name} shares the max memory and the eviction policy of \"default\" on \
             shard 0; first make it a keyspace of its own, which keeps its keys and its policy: \
             `larder keyspace create {name} --max-memory SIZE`"
        )))
    }
}
