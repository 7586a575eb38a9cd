//! [`Routed`]: the [`Cache`] that takes each request to the shard that has its keyspace.
//!
//! It forwards writes and small queries. A read of values, a view or changes refers to the memory
//! of a node, so it fails with `Elsewhere`, and the caller forwards it (see `cross_shard::reads`).
//! A request waits here while its keyspace is frozen for a move.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};
use tokio::time::Instant;

use super::{
    Router,
    forward::{Needs, route},
    link::Repeat,
    unreadable,
};
use crate::{
    error::{Error, Rejection, Result},
    planted::{self, Bug},
    proto::link::call::Request,
    service::{Cache, Consistency, Ctx, ReplicaInfo, TxnResult},
    state::{
        Answer, Applied, Command, Found, Operation, Outcome, Query, ValueLimit, WriteNumber,
        codec::{decode_applied, encode_command},
        is_database,
    },
};

/// The pause before a query of all keyspaces is tried again, because one of them is frozen.
const FROZEN_PAUSE: Duration = Duration::from_millis(5);

/// The cache of all shards. With only one, it adds nothing to a request.
#[derive(Clone)]
pub struct Routed {
    router: Arc<Router>,
    /// Whether requests are forwarded. False for the calls of other nodes, which get the owner's
    /// number and go there themselves.
    forwards: bool,
}

impl Routed {
    /// The cache for the clients of this node.
    pub fn new(router: Arc<Router>) -> Arc<Self> {
        Arc::new(Self { router, forwards: true })
    }

    /// The cache for the calls of other nodes.
    pub(crate) fn for_calls(router: Arc<Router>) -> Arc<Self> {
        Arc::new(Self { router, forwards: false })
    }

    /// Prepares the check of where a request belongs: refuses it on a starting, gated or fenced
    /// node, and learns of a new keyspace. Before this node redirects another node, it catches up
    /// with its leader.
    async fn locate(&self, needs: Needs<'_>, ctx: Ctx) -> Result<()> {
        self.router.node()?;
        self.router.check_own_level()?;
        self.router.check_fence()?;
        self.router.hear_of(needs.keyspace(), ctx).await?;
        if !self.forwards && self.router.serves(needs).is_err_and(|why| is_misdirected(&why)) {
            self.router.catch_up(ctx).boxed().await?;
        }
        Ok(())
    }

    /// Writes on the shard that has the keyspace. Some operations concern all shards or all owners.
    async fn write_anywhere(&self, command: Command, ctx: Ctx) -> Result<Applied> {
        let (router, begun) = (&self.router, Instant::now());
        if !command.operation.has_placement() {
            return match command.operation {
                Operation::SetLimits { .. } | Operation::RaiseRevision(_) if self.forwards => {
                    router.write_everywhere(command, ctx).boxed().await
                }
                _ if command.operation.only_publishes() => {
                    router.check_fence()?;
                    router.local()?.write(command, ctx).await
                }
                _ => router.local()?.write(command, ctx).await,
            };
        }
        let written = match &command.operation {
            Operation::SetKeyspace { .. } | Operation::DropKeyspace
                if self.forwards && !planted::has(Bug::UnconfirmedDrop) =>
            {
                let commit = |ctx| self.write_at_owner(&command, ctx);
                router.change_on_all_owners(command.keyspace, commit, ctx).boxed().await
            }
            Operation::CreateKeyspace { name, .. } if self.forwards => {
                command.validate()?;
                router.finish_drop(name, ctx).boxed().await?;
                self.write_at_owner(&command, ctx.remaining(begun)).boxed().await
            }
            _ => self.write_at_owner(&command, ctx).await,
        };
        // If the keyspace is gone, its former owner may have the outcome of an earlier attempt in
        // this session. For an adopted database, the caller sends the write again instead.
        let is_dropped = is_gone(&written) && !is_database(command.keyspace);
        if self.forwards && command.session.is_some() && is_dropped {
            return router.earlier_outcome(command, ctx.remaining(begun)).boxed().await;
        }
        written
    }

    /// Writes on this shard, or forwards the write to the keyspace's owner.
    async fn write_at_owner(&self, command: &Command, ctx: Ctx) -> Result<Applied> {
        let (router, begun) = (&self.router, Instant::now());
        // The node that has numbered a write looks for its outcome on this shard.
        let forwards = self.forwards && command.number.is_none();
        route!(self.write_here(command, ctx.remaining(begun)).await, shard if forwards => {
            command.validate_write(ValueLimit::MOST)?;
            let request = Request::Write(encode_command(command));
            let answer = router.forward(shard, &request, Repeat::Never, ctx.remaining(begun));
            let applied = answer.await?.map(decode_applied).transpose().map_err(unreadable)?;
            if let Some(deletions) = router.replica().deletions() {
                deletions.applied(deletions.among(std::slice::from_ref(command)), applied.as_slice());
            }
            Ok(applied)
        })
    }

    /// Writes on this shard, once it serves the keyspace. If the placement has changed before the
    /// write is applied, this node catches up and checks again.
    async fn write_here(&self, command: &Command, ctx: Ctx) -> Result<Applied> {
        let (router, begun) = (&self.router, Instant::now());
        // Shard 0 opens sessions. Another shard adopts one after its first write there is rejected.
        let mut unadopted = command.session.filter(|_| router.number != 0);
        let needs = Needs::Command(command);
        self.locate(needs, ctx).await?;
        loop {
            if !planted::has(Bug::FrozenWrites) || router.serves(needs) != Err(Rejection::Frozen) {
                router.wait_for(needs, ctx.remaining(begun)).await?;
            }
            let written = router.local()?.write(command.clone(), ctx.remaining(begun)).await;
            let (Ok(Applied { outcome: Outcome::Rejected(rejection), .. })
            | Err(Error::Rejected(rejection))) = &written
            else {
                if written.is_ok() && Router::concerns_all(&command.operation) {
                    router.announce(&command.operation).boxed().await;
                }
                return written;
            };
            let ctx = ctx.remaining(begun);
            match (rejection, unadopted) {
                (
                    Rejection::Elsewhere { .. }
                    | Rejection::Apart { .. }
                    | Rejection::Frozen
                    | Rejection::AwaitingShards,
                    _,
                ) => {
                    router.catch_up(ctx).boxed().await?;
                    // A new keyspace needs all shards, which its placement does not show.
                    let creates = matches!(command.operation, Operation::CreateKeyspace { .. });
                    if creates && router.serves(needs).is_ok() {
                        return Err(rejection.clone().into());
                    }
                }
                (Rejection::SessionExpired, Some(id)) => {
                    unadopted = None;
                    router.adopt(id.session, ctx).boxed().await?;
                }
                _ => return written,
            }
        }
    }

    /// Reads on this shard. Sessions come from shard 0, and a lease from the keyspace's owner.
    async fn read_anywhere(&self, query: Query, fresh: Consistency, ctx: Ctx) -> Result<Answer> {
        let (router, begun) = (&self.router, Instant::now());
        if query == Query::Sessions && router.number != 0 {
            return router.sessions_of_shard_0(ctx).boxed().await;
        }
        let mut answer = route!(
            self.read_here(&query, fresh, ctx.remaining(begun)).await,
            shard if self.forwards && matches!(query, Query::Claim { .. }) => {
                router.claim_elsewhere(shard, &query, fresh, ctx.remaining(begun)).boxed().await
            }
        )?;
        if let Found::Keyspaces(all) = &mut answer.found {
            router.add_other_keyspaces(all);
        }
        Ok(answer)
    }

    /// Reads on this shard, once it serves the keyspace.
    async fn read_here(&self, query: &Query, mut fresh: Consistency, ctx: Ctx) -> Result<Answer> {
        let (router, begun) = (&self.router, Instant::now());
        let keyspace = match query {
            Query::Get { keyspace, .. }
            | Query::Claim { keyspace, .. }
            | Query::Partitions { keyspace, .. }
            | Query::Scan { keyspace } => Some(*keyspace),
            Query::Changes { ranges, .. } => {
                ranges.iter().map(|range| range.keyspace).max_by_key(|id| (!is_database(*id), *id))
            }
            _ => None,
        };
        let needs = keyspace.map(|keyspace| Needs::Query(keyspace, query));
        // A new node's table is as stale as its keys, so it must have caught up once.
        let needs_table = needs.is_some() || *query == Query::Keyspaces;
        if needs_table && matches!(fresh, Consistency::Local { .. }) {
            router.node()?.leader_view().check_caught_up()?;
        }
        if let Some(needs) = needs {
            self.locate(needs, ctx).await?;
            if let Err(refusal) = router.serves(needs)
                && (is_misdirected(&refusal) || refusal == Rejection::NotOpen)
            {
                query.validate()?;
                return Err(refusal.into());
            }
        } else if *query == Query::Keyspaces && router.installation().is_none() {
            router.node()?;
            return Err(Rejection::AwaitingShards.into());
        }
        // The revision may be that of another shard, which this one never reaches.
        if let Consistency::Local { min_revision: least @ 1.., .. } = fresh
            && router.node()?.state().read().revision() < least
        {
            fresh = Consistency::Linearizable;
        }
        loop {
            let ctx = ctx.remaining(begun);
            match router.local()?.read(query.clone(), fresh, ctx).await {
                Err(Error::Rejected(Rejection::Frozen | Rejection::AwaitingShards))
                    if ctx.timeout > FROZEN_PAUSE =>
                {
                    match needs.filter(|needs| router.serves(*needs).is_err()) {
                        Some(needs) => router.wait_for(needs, ctx).await?,
                        None => tokio::time::sleep(FROZEN_PAUSE).await,
                    }
                }
                read => return read,
            }
        }
    }

    /// Reads the state at the time of the call, or later if the keyspace moves.
    async fn read_at_call_anywhere(&self, query: Query, ctx: Ctx) -> Result<Answer> {
        self.router.check_fence()?;
        if self.router.serves(0) == Err(Rejection::NotOpen) {
            return Err(Rejection::NotOpen.into());
        }
        match self.router.local()?.read_at_call(query.clone(), ctx).await {
            Err(Error::Rejected(rejection)) if rejection.is_transient() => {
                self.read_anywhere(query, Consistency::Linearizable, ctx).await
            }
            read => read,
        }
    }

    /// Resolves a keyspace's name. If this shard does not know it, learns from shard 0 first.
    async fn find(&self, name: &str, ctx: Ctx) -> Result<u32> {
        let (router, begun) = (&self.router, Instant::now());
        let found = router.local()?.keyspace(name, ctx).await;
        if found != Err(Rejection::NoKeyspace.into()) {
            return found;
        }
        let learned = router.learn_keyspaces(ctx.remaining(begun)).boxed().await;
        let found = router.node()?.state().read().resolve(name);
        found.ok_or_else(|| learned.err().unwrap_or(Rejection::NoKeyspace.into()))
    }

    /// Resolves the name of a numbered database that the settings declare as a keyspace. A write
    /// must not begin to use the database, because it would have the wrong max memory and policy.
    async fn find_declared(&self, name: &str, ctx: Ctx) -> Result<u32> {
        let (router, begun) = (&self.router, Instant::now());
        let id = match router.are_several() {
            true => self.find(name, ctx).await?,
            false => router.local()?.keyspace(name, ctx).await?,
        };
        if !is_database(id) {
            return Ok(id);
        }
        router.resolve_used_database(name, id, ctx.remaining(begun)).boxed().await
    }
}

fn is_misdirected(refusal: &Rejection) -> bool {
    matches!(refusal, Rejection::Elsewhere { .. } | Rejection::Apart { .. })
}

fn is_gone(written: &Result<Applied>) -> bool {
    matches!(
        written,
        Ok(Applied { outcome: Outcome::Rejected(Rejection::NoKeyspace), .. })
            | Err(Error::Rejected(Rejection::NoKeyspace))
    )
}

// Without `async_trait`, so that a single shard gets the futures of its cache, and no box around
// them.
impl Cache for Routed {
    fn write<'a: 'f, 'f>(&'a self, command: Command, ctx: Ctx) -> BoxFuture<'f, Result<Applied>> {
        if let Err(refusal) = crate::retries::note_write() {
            return std::future::ready(Err(refusal)).boxed();
        }
        match self.router.are_several() {
            true => self.write_anywhere(command, ctx).boxed(),
            false => self.router.call_local(|cache| cache.write(command, ctx)),
        }
    }

    fn run_on_leader<'a: 'f, 'f>(
        &'a self,
        commands: Bytes,
        caller: Option<WriteNumber>,
        ctx: Ctx,
    ) -> BoxFuture<'f, Result<TxnResult>> {
        self.router.call_local(|cache| cache.run_on_leader(commands, caller, ctx))
    }

    fn commit_batch<'a: 'f, 'f>(
        &'a self,
        round: Command,
        term: u64,
        ctx: Ctx,
    ) -> BoxFuture<'f, Result<Applied>> {
        self.router.call_local(|cache| cache.commit_batch(round, term, ctx))
    }

    fn read<'a: 'f, 'f>(
        &'a self,
        query: Query,
        consistency: Consistency,
        ctx: Ctx,
    ) -> BoxFuture<'f, Result<Answer>> {
        match self.router.are_several() {
            true => self.read_anywhere(query, consistency, ctx).boxed(),
            false => self.router.call_local(|cache| cache.read(query, consistency, ctx)),
        }
    }

    fn read_at_call<'a: 'f, 'f>(&'a self, query: Query, ctx: Ctx) -> BoxFuture<'f, Result<Answer>> {
        match self.router.are_several() {
            true => self.read_at_call_anywhere(query, ctx).boxed(),
            false => self.router.call_local(|cache| cache.read_at_call(query, ctx)),
        }
    }

    fn keyspace<'a: 'f, 'b: 'f, 'f>(
        &'a self,
        name: &'b str,
        ctx: Ctx,
    ) -> BoxFuture<'f, Result<u32>> {
        match self.router.are_several() {
            _ if self.router.declares_database(name) => self.find_declared(name, ctx).boxed(),
            true => self.find(name, ctx).boxed(),
            false => self.router.call_local(|cache| cache.keyspace(name, ctx)),
        }
    }

    fn router(&self) -> Option<&Arc<Router>> {
        self.forwards.then_some(&self.router)
    }

    fn replica(&self) -> &dyn ReplicaInfo {
        self.router.replica()
    }
}
