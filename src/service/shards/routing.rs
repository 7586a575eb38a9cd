//! Routing: finds the shard of a keyspace, and forwards requests there.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::time::{Instant, sleep, timeout_at};

use super::{Repeat, Shards, wire::decode};
use crate::{
    error::{Error, Rejection, Result},
    proto::link::{self as pb, call::Request},
    service::{Cache, Consistency, Ctx, Frontend, TxnResult, frontend::NO_KEYSPACE},
    state::{PartitionSet, Query},
};

/// The pause when shards name each other, until one of them has learned the news.
const CIRCLE_PAUSE: Duration = Duration::from_millis(2);

/// Runs a request on the shard that has its keyspace: `route!(here, shard => elsewhere)`.
///
/// `here` tries this shard, and is a `Result<T>`. If it is refused with the number of another
/// shard, `elsewhere` forwards the request, and is a `Result<Option<T>>`. `None` means that the
/// keyspace has moved meanwhile, and routing begins again. With `shard if condition`, a request
/// is only forwarded if the condition holds.
///
/// This is a macro because both expressions borrow the caller's state mutably.
macro_rules! route {
    ($here:expr, $shard:ident $(if $condition:expr)? => $elsewhere:expr) => {
        loop {
            use $crate::error::{Error::Rejected, Rejection::Elsewhere};
            let $shard = match $here {
                Err(Rejected(Elsewhere { shard })) $(if $condition)? => shard,
                done => break done,
            };
            if let Some(done) = $crate::error::Result::transpose($elsewhere) {
                break done;
            }
        }
    };
}
pub(crate) use route;

impl Shards {
    /// Whether this shard serves a keyspace, by the state of this node.
    pub(super) fn serves(&self, keyspace: u32) -> Result<(), Rejection> {
        let machine = self.host.node().ok_or(Rejection::NotOpen)?.state().read();
        // A new cluster has no table at first, and would take itself for the only one.
        if machine.is_open() {
            machine.check_placement(keyspace, || PartitionSet::ALL)
        } else {
            Err(Rejection::NotOpen)
        }
    }

    /// Waits until this node has applied all that its shard has acknowledged.
    pub(super) async fn catch_up(&self, ctx: Ctx) -> Result<()> {
        self.local.read(Query::Limits, Consistency::Linearizable, ctx).await.map(drop)
    }

    /// Makes sure that this shard has heard of a keyspace whose id another one has found.
    pub(super) async fn hear_of(&self, keyspace: u32, ctx: Ctx) -> Result<()> {
        let is_new = || self.with_table(|table| !table.has_seen(keyspace)) == Some(true);
        if keyspace != NO_KEYSPACE && is_new() {
            Box::pin(self.learn_from(0, ctx)).await?;
        }
        Ok(())
    }

    /// Waits while a keyspace is frozen, or this shard has not heard the others.
    ///
    /// # Errors
    /// `Elsewhere`, `NotOpen`, or the reason for the wait if the time runs out.
    pub(super) async fn wait_for(&self, keyspace: u32, ctx: Ctx) -> Result<()> {
        let waits = |place: &Result<(), Rejection>| {
            matches!(place, Err(Rejection::Frozen | Rejection::AwaitingShards))
        };
        let mut place = self.serves(keyspace);
        if place == Err(Rejection::Frozen) {
            Box::pin(self.check_target(keyspace)).await?;
        }
        if waits(&place) {
            let mut changes = self.node()?.state().changes();
            let deadline = Instant::now() + ctx.timeout;
            loop {
                changes.mark_unchanged();
                place = self.serves(keyspace);
                if !waits(&place)
                    || !matches!(timeout_at(deadline, changes.changed()).await, Ok(Ok(())))
                {
                    break;
                }
            }
        }
        Ok(place?)
    }

    /// Has the leader of another shard run transactions. `None` if this shard has the keyspace.
    pub(crate) async fn run_elsewhere(
        &self,
        keyspace: u32,
        commands: &Bytes,
        is_checked: bool,
        ctx: Ctx,
    ) -> Result<Option<TxnResult>> {
        let Err(Rejection::Elsewhere { shard }) = self.serves(keyspace) else { return Ok(None) };
        let request = if is_checked { Request::RunChecked } else { Request::RunOnLeader };
        let request = request(commands.clone());
        let pb::Ran { revision, answer } =
            decode(self.call(shard, &request, Repeat::Never, ctx).await?)?;
        Ok(Some(TxnResult { revision, answer }))
    }

    /// Forwards a request to the shard that has its keyspace, beginning with the given one. `None`
    /// if the keyspace has come to this shard.
    ///
    /// # Errors
    /// As [`Self::call`].
    pub(super) async fn forward(
        &self,
        mut shard: u32,
        request: &Request,
        repeat: Repeat,
        ctx: Ctx,
    ) -> Result<Option<Bytes>> {
        let (begun, first) = (Instant::now(), shard);
        loop {
            let ctx = ctx.remaining(begun);
            if ctx.timeout <= CIRCLE_PAUSE {
                return Err(Rejection::Elsewhere { shard }.into());
            }
            if shard == self.number {
                sleep(CIRCLE_PAUSE).await;
                return Box::pin(self.catch_up(ctx)).await.map(|()| None);
            }
            match self.call(shard, request, repeat, ctx).await {
                Err(Error::Rejected(Rejection::Elsewhere { shard: next })) => shard = next,
                Err(error @ Error::Rejected(Rejection::NoKeyspace)) => {
                    // Another keyspace may have its name by now.
                    Box::pin(self.learn_from(shard, ctx.remaining(begun))).await?;
                    return Err(error);
                }
                done => return done.map(Some),
            }
            if shard == first {
                sleep(CIRCLE_PAUSE).await;
            }
        }
    }
}

impl Frontend {
    /// All shards, if there are several and this frontend forwards requests to them.
    pub fn shards(&self) -> Option<&Arc<Shards>> {
        self.cache.shards()
    }

    /// As [`Shards::forward`]. The caller has checked the client's permissions.
    ///
    /// # Errors
    /// That of the shard, or [`Rejection::Elsewhere`] if this frontend does not forward.
    pub(crate) async fn forward(
        &self,
        shard: u32,
        request: &Request,
        repeat: Repeat,
        ctx: Ctx,
    ) -> Result<Option<Bytes>> {
        let shards = self.shards().ok_or(Rejection::Elsewhere { shard })?;
        shards.forward(shard, request, repeat, ctx).await
    }
}
