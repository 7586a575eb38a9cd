//! The settings and the owners of keyspaces, whichever shards have them.

use std::sync::Arc;

use tokio::time::Instant;

use crate::{
    error::{Error, Result},
    service::{Ctx, Frontend, KeyspaceName, Router, Write, queries::ListKeyspaces, wrong_answer},
    state::{Applied, LimitsInfo, Operation, Policy, is_database},
};

impl Frontend {
    /// Makes sure that a linearizable read finds all keyspaces that exist now, even if this shard
    /// has missed their creation.
    ///
    /// # Errors
    /// If shard 0 or this shard does not serve.
    pub async fn learn_keyspaces(&self, ctx: Ctx) -> Result<()> {
        match self.sharded() {
            Some(router) => Box::pin(router.learn_keyspaces(ctx)).await,
            None => Ok(()),
        }
    }

    /// The limits of shard 0, if there are several shards.
    ///
    /// # Errors
    /// If shard 0 does not serve.
    pub async fn limits_of_first_shard(&self, ctx: Ctx) -> Result<Option<LimitsInfo>> {
        match self.sharded() {
            Some(router) => router.first_limits(ctx).await.map(Some),
            None => Ok(None),
        }
    }

    /// The policy that the databases share with "default" at present.
    ///
    /// # Errors
    /// As [`Frontend::query`], and `Unavailable` if shard 0 does not serve.
    pub async fn policy_of_databases(&self, ctx: Ctx) -> Result<Policy> {
        let begun = Instant::now();
        if let Some(router) = self.sharded() {
            Box::pin(router.learn_from(0, ctx)).await?;
        }
        let all = self.query(ListKeyspaces {}, ctx.remaining(begun)).await?.found;
        all.iter().find(|one| one.id == 0).map(|default| default.policy).ok_or_else(wrong_answer)
    }

    /// The number of a keyspace that has settings of its own.
    ///
    /// # Errors
    /// As [`Frontend::keyspace`], and `Invalid` for a database that shares those of "default".
    pub async fn created_keyspace(&self, keyspace: &KeyspaceName, ctx: Ctx) -> Result<u32> {
        let mut id = self.keyspace(keyspace, ctx).await?;
        let Some(name) = keyspace.other().filter(|_| is_database(id)) else { return Ok(id) };
        if let Some(router) = self.cache.router() {
            id = Box::pin(router.current_id(name, ctx)).await?;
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

    /// Changes the cap or the policy of a keyspace, on all its shards.
    ///
    /// # Errors
    /// As [`Self::change_keyspace`].
    pub async fn set_keyspace(&self, change: Write, ctx: Ctx) -> Result<Applied> {
        let begun = Instant::now();
        // The router and the keyspace's id, if the keyspace is spread. "default" has id 0, and
        // `other` gives no name for it.
        let spread = |router: &Arc<Router>| {
            let id = router.with_table(|table| {
                let name = change.keyspace.other();
                table.spread_keyspaces().find(|id| table.name(*id).filter(|_| *id > 0) == name)
            });
            Some((Arc::clone(router), id.flatten()?))
        };
        let Some((router, id)) = self.sharded().and_then(spread) else {
            return self.change_keyspace(change, ctx).await;
        };
        // The other owners only learn of a new max memory and cannot refuse it, so check it first.
        if let (1.., &Operation::SetKeyspace { cap: Some(cap), evict, .. }) =
            (id, &change.operation)
        {
            router.check_cap(id, cap, evict, ctx).await?;
        }
        let applied = self.change_keyspace(change, ctx.remaining(begun)).await?;
        router.tell_all(router.first_owner(id)).await;
        Ok(applied)
    }
}
