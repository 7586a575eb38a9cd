//! Checks whether this shard serves a request, waits while its keyspace is frozen, and forwards the
//! request to the shard that has the keyspace.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep, timeout_at};

use super::{Router, link::Repeat, nearest::is_local_read, wire::decode};
use crate::{
    error::{Error, Rejection, Result},
    proto::link::{self as pb, call::Request},
    retries::may_retry,
    service::{Consistency, Ctx, TxnResult, request::NO_KEYSPACE},
    state::{Command, Machine, PartitionSet, Query, is_database},
};

/// The pause when shards redirect to each other, because one has not learned of a move yet.
const CIRCLE_PAUSE: Duration = Duration::from_millis(2);
/// The most time that a refused request spends on learning where the partitions are.
const LEARN_TIMEOUT: Duration = Duration::from_millis(200);

/// Runs a request on the shard that has its keyspace: `route!(here, shard => elsewhere)`.
///
/// `here` tries this shard, and is a `Result<T>`. If it is refused with the number of another
/// shard, `elsewhere` forwards the request, and is a `Result<Option<T>>`. `None` means that the
/// keyspace has moved meanwhile, and routing begins again. With `shard if condition`, a request
/// is only forwarded if the condition holds.
///
/// This is a macro because both expressions borrow the caller's state mutably. Protocols call
/// `run_anywhere` instead.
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
pub(in crate::service) use route;

/// What a request needs of a shard.
#[derive(Clone, Copy)]
pub(super) enum Needs<'a> {
    /// The keyspace with this id: only these partitions, if it is spread.
    Partitions(u32, PartitionSet),
    Command(&'a Command),
    /// A query, with the id of the newest keyspace that it names.
    Query(u32, &'a Query),
}

impl From<u32> for Needs<'_> {
    fn from(keyspace: u32) -> Self {
        Self::Partitions(keyspace, PartitionSet::ALL)
    }
}

impl Needs<'_> {
    pub(super) fn keyspace(self) -> u32 {
        match self {
            Self::Partitions(keyspace, _) | Self::Query(keyspace, _) => keyspace,
            Self::Command(command) => command.keyspace,
        }
    }

    /// The first partition that the request needs. A request waits for a frozen partition only if
    /// it needs no other one, so this names the partition for which it waits.
    fn first_partition(self) -> Option<u8> {
        match self {
            Self::Partitions(_, partitions) => partitions.first(),
            Self::Command(command) => command.operation.partitions().first(),
            Self::Query(_, Query::Get { keys, .. }) => PartitionSet::of_key(keys.first()?).first(),
            Self::Query(_, Query::Claim { name, .. }) => PartitionSet::of_key(name).first(),
            Self::Query(_, Query::Partitions { partitions, .. }) => (*partitions)?.first(),
            Self::Query(..) => None,
        }
    }

    fn check(self, machine: &Machine) -> Result<(), Rejection> {
        match self {
            Self::Partitions(keyspace, needed) => machine.check_placement(keyspace, || needed),
            Self::Command(command) => machine.check_operation(command.keyspace, &command.operation),
            // The node is installing a snapshot. The read waits for that, and is checked then.
            Self::Query(..) if machine.is_unloaded() => Ok(()),
            Self::Query(_, query) => machine.check_query(query),
        }
    }
}

impl Router {
    /// Whether this shard serves what a request needs, by the state of this node.
    pub(super) fn serves<'a>(&self, needs: impl Into<Needs<'a>>) -> Result<(), Rejection> {
        let machine = self.host.node().ok_or(Rejection::NotOpen)?.state().read();
        // A new cluster has no table at first, and would take itself for the only one.
        if machine.is_open() { needs.into().check(&machine) } else { Err(Rejection::NotOpen) }
    }

    /// Whether this shard serves a keyspace that is not spread, by the state of this node.
    pub(crate) fn has_whole(&self, keyspace: &crate::service::KeyspaceName) -> bool {
        let is_here = |id| self.partition_map(id).is_none() && self.serves(id).is_ok();
        self.id_of(keyspace).is_some_and(is_here)
    }

    /// Waits until this node has applied all that its shard has acknowledged.
    pub(crate) async fn catch_up(&self, ctx: Ctx) -> Result<()> {
        self.local()?.read(Query::Limits, Consistency::Linearizable, ctx).await.map(drop)
    }

    /// Learns from shard 0 if this shard's table has never seen the keyspace with this id.
    pub(super) async fn hear_of(&self, keyspace: u32, ctx: Ctx) -> Result<()> {
        let is_new = || self.with_table(|table| !table.has_seen(keyspace)) == Some(true);
        if keyspace != NO_KEYSPACE && !is_database(keyspace) && is_new() {
            Box::pin(self.learn_from(0, ctx)).await?;
        }
        Ok(())
    }

    /// Makes sure that a linearizable read on this node finds all keyspaces that exist now.
    ///
    /// # Errors
    /// If shard 0 or this shard does not serve.
    pub async fn learn_keyspaces(&self, ctx: Ctx) -> Result<()> {
        // Shard 0 knows every keyspace, unless it has just lost its data. With `NO_KEYSPACE`, only
        // the shard as a whole is checked.
        if self.number == 0 {
            return self.wait_for(NO_KEYSPACE.into(), ctx).await;
        }
        self.learn_from(0, ctx).await?;
        Ok(self.serves(NO_KEYSPACE)?)
    }

    /// Waits while the keyspace or partition of a request is frozen, or while this shard is new or
    /// recovered and has not heard from all other shards.
    ///
    /// # Errors
    /// `Elsewhere`, `Apart`, `NotOpen`, or the reason for the wait if the time runs out.
    pub(super) async fn wait_for(&self, needs: Needs<'_>, ctx: Ctx) -> Result<()> {
        let waits = |place: &Result<(), Rejection>| {
            matches!(place, Err(Rejection::Frozen | Rejection::AwaitingShards))
        };
        let mut place = self.serves(needs);
        if place == Err(Rejection::Frozen) {
            Box::pin(self.check_target(needs.keyspace(), needs.first_partition())).await?;
        }
        if waits(&place) {
            let mut changes = self.node()?.state().changes();
            let deadline = Instant::now() + ctx.timeout;
            loop {
                changes.mark_unchanged();
                place = self.serves(needs);
                if !waits(&place)
                    || !matches!(timeout_at(deadline, changes.changed()).await, Ok(Ok(())))
                {
                    break;
                }
            }
            may_retry().await?;
        }
        Ok(place?)
    }

    /// Has the leader of another shard run transactions. `None` unless this node's table names
    /// another shard.
    pub(crate) async fn run_elsewhere(
        &self,
        keyspace: u32,
        partition: u8,
        commands: &Bytes,
        ctx: Ctx,
    ) -> Result<Option<TxnResult>> {
        let needs = Needs::Partitions(keyspace, PartitionSet::of(partition));
        let Err(Rejection::Elsewhere { shard }) = self.serves(needs) else { return Ok(None) };
        let request = Request::RunChecked(commands.clone());
        let pb::Ran { revision, answer } =
            decode(self.call(shard, &request, Repeat::Never, ctx).await?)?;
        Ok(Some(TxnResult { revision, answer }))
    }

    /// Forwards a request to the shard that has its keyspace, beginning with the given one. `None`
    /// if the keyspace has come to this shard.
    ///
    /// # Errors
    /// As [`Self::call`].
    pub(crate) async fn forward(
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
            // Another shard has redirected here. Catch up, so that the caller finds the keyspace.
            if shard == self.number {
                if is_local_read(request) {
                    self.node()?.leader_view().check_caught_up()?;
                }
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
                Err(error) if error.apart().is_some() => {
                    // The caller splits its request in fewer steps if its map is current.
                    let soon = Ctx::within(ctx.remaining(begun).timeout.min(LEARN_TIMEOUT));
                    drop(Box::pin(self.learn_from(shard, soon)).await);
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
