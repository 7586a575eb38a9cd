//! Service `Shards`: where the keyspaces are, and their moves.

use std::sync::Arc;

use tokio::time::Instant;

use super::{cluster::member, context::Api};
use crate::{
    error::{Error, Result},
    proto::v1 as pb,
    service::{
        Ctx, KeyspaceMove, KeyspaceName, PlacedKeyspace, PlacementDriver, ShardStatus,
        SpreadOptions, SpreadProgress,
    },
    state::{Applied, DEFAULT_KEYSPACE_NAME, Operation},
};

impl Api {
    pub(super) fn placement(&self) -> Result<&Arc<PlacementDriver>> {
        let none = || Error::Unimplemented("this server has no shards".into());
        self.cluster.placement().ok_or_else(none)
    }

    /// Creates a keyspace that begins on another shard than the first.
    pub(super) async fn create_on_shard(
        &self,
        shard: u32,
        create: Operation,
        ctx: Ctx,
    ) -> Result<Applied> {
        self.placement()?.create_on(shard, create, ctx).await
    }

    pub(super) async fn list_shards(
        self: Arc<Self>,
        _: pb::ListShardsRequest,
        ctx: Ctx,
    ) -> Result<pb::ListShardsResponse> {
        let placement = self.placement()?;
        // Refreshes the reports of the other shards, without their read counters.
        placement.router().ask_all(false, ctx).await;
        let sees_keys = self.access.allows_all(ctx.role);
        let shown = |one: ShardStatus| {
            let one = one.seen_by(|name| self.access.sees(ctx.role, name));
            shard(if sees_keys { one } else { one.without_keys() })
        };
        // The progress is read before the statuses, so that it is never ahead of their partitions.
        let spread = placement.spread_progress().into_iter();
        let spread = spread.filter(|one| self.access.sees(ctx.role, &one.name));
        let spread = spread.map(|one| progress(if sees_keys { one } else { one.without_keys() }));
        let shards = placement.statuses().into_iter().map(shown).collect();
        Ok(pb::ListShardsResponse {
            header: self.current_header(),
            shards,
            spread: spread.collect(),
        })
    }

    pub(super) async fn move_keyspace(
        self: Arc<Self>,
        request: pb::MoveKeyspaceRequest,
        ctx: Ctx,
    ) -> Result<pb::MoveKeyspaceResponse> {
        let keyspace = KeyspaceName::try_from(request.name)?;
        let id = self.frontend.created_keyspace(&keyspace, ctx).await?;
        let name = keyspace.other().unwrap_or(DEFAULT_KEYSPACE_NAME);
        let target = (!request.cancel).then_some(request.shard);
        self.placement()?.request_move(id, name, target, ctx).await?;
        Ok(pb::MoveKeyspaceResponse { header: self.current_header() })
    }

    pub(super) async fn spread_keyspace(
        self: Arc<Self>,
        request: pb::SpreadKeyspaceRequest,
        ctx: Ctx,
    ) -> Result<pb::SpreadKeyspaceResponse> {
        let (begun, placement) = (Instant::now(), self.placement()?);
        let keyspace = KeyspaceName::try_from(request.name)?;
        let id = self.frontend.created_keyspace(&keyspace, ctx).await?;
        let name = keyspace.other().unwrap_or(DEFAULT_KEYSPACE_NAME);
        let mut options = SpreadOptions { cross_slot: 0, splits_multi: request.split_multi };
        // A spread keyspace refuses cross-slot requests. So the spread does not begin if any node
        // has counted such a request, unless the operator forces it.
        if !request.force {
            let (here, elsewhere) =
                tokio::join!(self.cluster.reads(ctx), placement.router().ask_all(true, ctx));
            options.cross_slot = here.of(id).cross_slot + elsewhere.of(id).cross_slot;
        }
        placement.spread_keyspace(id, name, options, ctx.remaining(begun)).await?;
        placement.router().ask_all(false, ctx.remaining(begun)).await;
        let found = placement.spread_progress().into_iter().find(|one| one.name == name);
        // The owner has committed the request, even if no report shows it yet.
        let found =
            found.unwrap_or_else(|| SpreadProgress { name: name.into(), ..Default::default() });
        let progress = Some(progress(found));
        Ok(pb::SpreadKeyspaceResponse { header: self.current_header(), progress })
    }
}

fn progress(progress: SpreadProgress) -> pb::SpreadProgress {
    pb::SpreadProgress {
        name: progress.name,
        done: progress.done,
        undivided_keys: progress.undivided_keys,
        moves_left: progress.moves_left,
        waiting: progress.waiting.unwrap_or_default(),
        active_shards: progress.active_shards.unwrap_or(0),
        gathers_at: progress.gathers_at,
        split_multi: progress.splits_multi,
    }
}

fn shard(status: ShardStatus) -> pb::Shard {
    let moving =
        |KeyspaceMove { target, copied_bytes, frozen, waiting, stalled }| pb::KeyspaceMove {
            target,
            copied_bytes,
            frozen,
            stalled,
            waiting: waiting.unwrap_or_default(),
        };
    let keyspace = |placed: PlacedKeyspace| pb::PlacedKeyspace {
        name: placed.info.name,
        keys: placed.info.keys,
        bytes: placed.info.bytes,
        cap_bytes: placed.info.cap,
        effective_cap_bytes: placed.info.effective_cap,
        moving: placed.moving.map(moving),
        partitions: placed.partitions.iter().collect(),
        moves_left: placed.moves_left,
    };
    pb::Shard {
        number: status.number,
        cluster_id: status.cluster_id,
        problem: status.problem.unwrap_or_default(),
        answers: status.answers,
        members: status.members.into_iter().map(member).collect(),
        silent_members: status.silent_members,
        bytes: status.bytes,
        cap_bytes: status.cap_bytes,
        available_bytes: status.available_bytes,
        keyspaces: status.keyspaces.into_iter().map(keyspace).collect(),
        draining: status.draining,
        waiting: status.waiting.unwrap_or_default(),
        missing_keyspaces: status
            .missing_keyspaces
            .into_iter()
            .map(|missing| pb::MissingKeyspace {
                name: missing.name,
                reason: missing.reason,
                not_spread: missing.not_spread,
            })
            .collect(),
    }
}
