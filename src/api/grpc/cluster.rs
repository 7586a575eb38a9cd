//! Service `Cluster`: status, members and administration.
//!
//! These methods also answer while the node refuses other requests at a limit.

use std::sync::Arc;

use super::context::Api;
use crate::{
    error::{NodeRef, Result},
    observe::{cpu_time, cpus},
    planted::{self, Bug},
    proto::v1 as pb,
    service::{Ctx, Member, RecoveryPlan, Role, Status},
    state::Operation,
    time::UnixMillis,
};

impl Api {
    /// A header with the revision and clock that this node has applied.
    pub(super) fn current_header(&self) -> Option<pb::ResponseHeader> {
        self.status_header(&self.cluster.status())
    }

    fn status_header(&self, status: &Status) -> Option<pb::ResponseHeader> {
        self.header(status.revision, UnixMillis(status.clock_ms))
    }

    pub(super) async fn node_status(
        self: Arc<Self>,
        _: pb::StatusRequest,
        ctx: Ctx,
    ) -> Result<pb::StatusResponse> {
        let mut status = self.cluster.status();
        if !self.access.is_admin(ctx.role) {
            // Only admins see the state hash: it could confirm a guessed value.
            status.state_hash = 0;
        }
        let shards = self.cluster.router().map_or(1, |shards| shards.numbers().len() as u32);
        let usage = Some(pb::Usage {
            cpu_us: cpu_time().as_micros() as u64,
            cpus: cpus(),
            syncs: self.metrics.log_sync.total.get(),
            sync_us: self.metrics.log_sync.micros.get(),
            entries: self.metrics.proposed_entries.get(),
            commands: self.metrics.proposed_commands.get(),
        });
        let (header, shard) = (self.status_header(&status), self.cluster.shard());
        Ok(pb::StatusResponse { usage, ..status_response(header, status, shard, shards) })
    }

    pub(super) async fn members(
        self: Arc<Self>,
        _: pb::MembersRequest,
        _: Ctx,
    ) -> Result<pb::MembersResponse> {
        let header = self.current_header();
        let members = self.cluster.members().into_iter().map(member).collect();
        Ok(pb::MembersResponse { header, members })
    }

    pub(super) async fn transfer_leader(
        self: Arc<Self>,
        request: pb::TransferLeaderRequest,
        _: Ctx,
    ) -> Result<pb::TransferLeaderResponse> {
        let leader = Some(node(self.cluster.transfer_leader(&request.name).await?));
        Ok(pb::TransferLeaderResponse { header: self.current_header(), leader })
    }

    pub(super) async fn finish_upgrade(
        self: Arc<Self>,
        _: pb::FinishUpgradeRequest,
        ctx: Ctx,
    ) -> Result<pb::FinishUpgradeResponse> {
        self.cluster.finish_upgrade(ctx).await?;
        if self.frontend.is_sharded() {
            self.placement()?.finish_other_upgrades(ctx).await?;
        }
        Ok(pb::FinishUpgradeResponse { header: self.current_header() })
    }

    pub(super) async fn raise_revision(
        self: Arc<Self>,
        request: pb::RaiseRevisionRequest,
        ctx: Ctx,
    ) -> Result<pb::RaiseRevisionResponse> {
        let done = self.frontend.command(Operation::RaiseRevision(request.revision), ctx).await?;
        Ok(pb::RaiseRevisionResponse { header: self.header(done.revision, done.clock) })
    }

    pub(super) async fn retire_member(
        self: Arc<Self>,
        request: pb::RetireMemberRequest,
        ctx: Ctx,
    ) -> Result<pb::RetireMemberResponse> {
        self.cluster.retire(&request.name, ctx).await?;
        Ok(pb::RetireMemberResponse { header: self.current_header() })
    }

    pub(super) async fn promote_member(
        self: Arc<Self>,
        request: pb::PromoteMemberRequest,
        ctx: Ctx,
    ) -> Result<pb::PromoteMemberResponse> {
        self.cluster.promote(&request.name, ctx).await?;
        Ok(pb::PromoteMemberResponse { header: self.current_header() })
    }

    pub(super) async fn leave(
        self: Arc<Self>,
        _: pb::LeaveRequest,
        ctx: Ctx,
    ) -> Result<pb::LeaveResponse> {
        self.cluster.leave(ctx).await?;
        Ok(pb::LeaveResponse { header: self.current_header() })
    }

    pub(super) async fn plan_recovery(
        self: Arc<Self>,
        _: pb::PlanRecoveryRequest,
        _: Ctx,
    ) -> Result<pb::PlanRecoveryResponse> {
        let RecoveryPlan { outlook, silent } = self.placement()?.plan_recovery().await?;
        let partitions = outlook.empty_partitions.into_iter().map(|(keyspace, empty)| {
            pb::EmptyPartitions { keyspace, partitions: empty.iter().collect() }
        });
        Ok(pb::PlanRecoveryResponse {
            header: self.current_header(),
            keys: outlook.keys,
            empty_keyspaces: outlook.empty,
            silent_shards: silent,
            empty_partitions: partitions.collect(),
        })
    }

    pub(super) async fn digest(
        self: Arc<Self>,
        request: pb::DigestRequest,
        _: Ctx,
    ) -> Result<pb::DigestResponse> {
        let digest = self.cluster.digest(UnixMillis(request.clock_ms)).await?;
        let header = self.current_header();
        Ok(pb::DigestResponse { header, index: digest.index, digest: digest.value })
    }

    pub(super) async fn recover(
        self: Arc<Self>,
        request: pb::RecoverRequest,
        _: Ctx,
    ) -> Result<pb::RecoverResponse> {
        let recovered = self.cluster.recover(&request.cluster_id).await?;
        Ok(pb::RecoverResponse {
            header: self.current_header(),
            cluster_id: recovered.cluster.to_string(),
            revision: recovered.revision,
            keys: recovered.keys,
            last_log_index: recovered.last_log_index,
        })
    }
}

fn node(node: NodeRef) -> pb::Node {
    pb::Node { id: node.id, name: node.name }
}

fn role(role: Role) -> pb::Role {
    match role {
        Role::Leader => pb::Role::Leader,
        Role::Follower if planted::has(Bug::ClaimedLead) => pb::Role::Leader,
        Role::Follower => pb::Role::Follower,
        Role::Candidate => pb::Role::Candidate,
        Role::Learner => pb::Role::Learner,
        Role::None => pb::Role::None,
    }
}

fn status_response(
    header: Option<pb::ResponseHeader>,
    status: Status,
    shard: u32,
    shards: u32,
) -> pb::StatusResponse {
    let raft = status.raft;
    let not_ready_because: Vec<String> = status
        .checks
        .into_iter()
        .filter_map(|check| check.failing.map(|why| format!("{}: {why}", check.name)))
        .collect();
    pb::StatusResponse {
        header,
        role: role(raft.role).into(),
        term: raft.term,
        leader: raft.leader.map(node),
        last_log_index: raft.last_log_index,
        committed_index: raft.committed_index,
        applied_index: raft.applied_index,
        first_log_index: raft.first_log_index,
        snapshot_index: raft.snapshot_index,
        keys: status.keys,
        bytes: status.bytes,
        state_hash: status.state_hash,
        ready: not_ready_because.is_empty(),
        not_ready_because,
        release: env!("CARGO_PKG_VERSION").to_owned(),
        feature_level: status.feature_level,
        feature_level_offered: status.feature_level_offered,
        memory_limit_bytes: status.memory_limit_bytes,
        incarnation: status.incarnation,
        boot_counter: status.boot_counter,
        disk_bytes: status.disk_bytes,
        disk_hung_ms: status.disk_hung_ms,
        cap_bytes: status.cap_bytes,
        over_cap_bytes: status.over_cap_bytes,
        shard,
        shards,
        shard_cluster_id: status.shard_cluster_id,
        usage: None,
        staleness_ms: status.data_age.map(|age| age.as_millis() as u64),
    }
}

pub(super) fn member(member: Member) -> pb::Member {
    pb::Member {
        node: Some(node(member.node)),
        voter: member.voter,
        read_replica: member.read_replica,
        leader: member.leader,
        peer_address: member.peer_address,
        client_address: member.client_address,
        last_ip: member.last_ip.map(|ip| ip.to_string()).unwrap_or_default(),
        matched_index: member.matched_index,
    }
}
