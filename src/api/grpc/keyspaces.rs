//! Service `Keyspaces`: keyspaces, the limits on memory, and the fixed limits.

use std::sync::Arc;

use tokio::time::Instant;

use super::{
    Limits, MAX_TIMEOUT,
    context::Api,
    convert::{self, MAX_SCAN_PAGE},
    large_values::most_request_bytes,
    methods::Method,
    parts::MAX_PARTS,
    pipeline,
};
use crate::{
    admission::{BACKUPS, EVENT_STREAMS, MAX_OPERATIONS},
    error::Result,
    memory::{self, Usage},
    proto::v1 as pb,
    service::{
        BulkDeleted, Ctx, KeyspaceList, KeyspaceName, KeyspaceUsage, MAX_VIEWS, queries::GetLimits,
        record_command,
    },
    state::{
        LimitsInfo, MAX_BATCH_BYTES, MAX_BATCH_OPERATIONS, MAX_BATCH_PREVIOUS, MAX_CLAIM_MS,
        MAX_HASH_FIELDS, MAX_KEY_BYTES, MAX_KEYSPACE_NAME_BYTES, MAX_KEYSPACES,
        MAX_SESSION_IDLE_MS, MAX_SESSION_OUTCOMES, MAX_SESSIONS, MAX_TTL_MS, MAX_TXN_ANSWER_BYTES,
        MAX_TXN_OPERATIONS, MAX_WATCHED_RANGES, MIN_SESSION_IDLE_MS, Operation, Policy,
        database_id,
    },
};

impl Api {
    pub(super) async fn create_keyspace(
        self: Arc<Self>,
        request: pb::CreateKeyspaceRequest,
        ctx: Ctx,
    ) -> Result<pb::CreateKeyspaceResponse> {
        let begun = Instant::now();
        let names_policy = request.policy != i32::from(pb::Policy::Unspecified);
        // Without a policy in the request, a numbered Redis database keeps the one that it shares
        // with "default".
        let default_policy = match database_id(&request.name).filter(|_| !names_policy) {
            Some(_) => self.frontend.policy_of_databases(ctx).await?,
            None => Policy::default(),
        };
        let (shard, create) = (request.shard, convert::create_keyspace(request, default_policy)?);
        let ctx = ctx.remaining(begun);
        let done = match shard {
            0 => self.frontend.command(create, ctx).await?,
            _ => self.create_on_shard(shard, create, ctx).await?,
        };
        Ok(pb::CreateKeyspaceResponse { header: self.header(done.revision, done.clock) })
    }

    pub(super) async fn list_keyspaces(
        self: Arc<Self>,
        _: pb::ListKeyspacesRequest,
        ctx: Ctx,
    ) -> Result<pb::ListKeyspacesResponse> {
        let KeyspaceList { revision, clock, keyspaces, unanswered } =
            KeyspaceList::gather(&self.frontend, &*self.cluster, ctx).await?;
        let keyspace = |KeyspaceUsage { info, shard, is_spread, hits, misses }| pb::Keyspace {
            hits,
            misses,
            shard,
            spread: is_spread,
            ..convert::keyspace_info(info)
        };
        Ok(pb::ListKeyspacesResponse {
            header: self.header(revision, clock),
            keyspaces: keyspaces.into_iter().map(keyspace).collect(),
            unanswered,
        })
    }

    pub(super) async fn set_keyspace(
        self: Arc<Self>,
        request: pb::SetKeyspaceRequest,
        ctx: Ctx,
    ) -> Result<pb::SetKeyspaceResponse> {
        let change = convert::set_keyspace(request)?;
        self.declared.iter().try_for_each(|declared| declared.check(&change))?;
        let done = self.frontend.set_keyspace(change, ctx).await?;
        Ok(pb::SetKeyspaceResponse { header: self.header(done.revision, done.clock) })
    }

    pub(super) async fn drop_keyspace(
        self: Arc<Self>,
        request: pb::DropKeyspaceRequest,
        ctx: Ctx,
    ) -> Result<pb::DropKeyspaceResponse> {
        let keyspace = KeyspaceName::try_from(request.name)?;
        let (subject, done) = self.frontend.drop_keyspace(&keyspace, ctx).await;
        let method = Method::DropKeyspace.name();
        record_command(method, subject, ctx, &done, &self.access, &*self.cluster);
        let done = done?;
        Ok(pb::DropKeyspaceResponse { header: self.header(done.revision, done.clock) })
    }

    pub(super) async fn flush_keyspace(
        self: Arc<Self>,
        request: pb::FlushKeyspaceRequest,
        ctx: Ctx,
    ) -> Result<pb::FlushKeyspaceResponse> {
        let keyspace = KeyspaceName::try_from(request.name)?;
        let (subject, done) = self.frontend.flush(&keyspace, ctx).await;
        record_command(
            Method::FlushKeyspace.name(),
            subject,
            ctx,
            &done,
            &self.access,
            &*self.cluster,
        );
        let BulkDeleted { revision, clock, deleted } = done?;
        Ok(pb::FlushKeyspaceResponse { header: self.header(revision, clock), deleted })
    }

    pub(super) async fn get_limits(
        self: Arc<Self>,
        _: pb::GetLimitsRequest,
        ctx: Ctx,
    ) -> Result<pb::GetLimitsResponse> {
        let answer = self.frontend.query(GetLimits {}, ctx).await?;
        let mut limits = answer.found;
        let memory = memory(&limits);
        // With several shards, the response has this node's memory but the limits of shard 0.
        if let Some(first) = self.frontend.limits_of_first_shard(ctx).await? {
            limits = first;
        }
        Ok(pb::GetLimitsResponse {
            header: self.header(answer.revision, answer.clock),
            cap_bytes: limits.cap,
            budget_bytes: limits.budget,
            effective_cap_bytes: limits.effective_cap,
            bytes: limits.bytes,
            sessions: limits.sessions,
            session_bytes: limits.session_bytes,
            fixed: fixed(&self.limits, &limits),
            memory,
        })
    }

    pub(super) async fn set_limits(
        self: Arc<Self>,
        request: pb::SetLimitsRequest,
        ctx: Ctx,
    ) -> Result<pb::SetLimitsResponse> {
        let pb::SetLimitsRequest { cap_bytes: cap, evict } = request;
        let done = self.frontend.command(Operation::SetLimits { cap, evict }, ctx).await?;
        Ok(pb::SetLimitsResponse { header: self.header(done.revision, done.clock) })
    }
}

/// The limits that clients cannot change, by name. `docs/limits.md` explains each.
fn fixed(limits: &Limits, info: &LimitsInfo) -> Vec<pb::Limit> {
    let fixed: [(&str, u64); 41] = [
        ("key_bytes", MAX_KEY_BYTES as u64),
        ("value_bytes", info.value_limit.bytes() as u64),
        ("hash_fields", MAX_HASH_FIELDS as u64),
        ("ttl_ms", MAX_TTL_MS),
        ("batch_operations", MAX_BATCH_OPERATIONS as u64),
        ("batch_bytes", MAX_BATCH_BYTES as u64),
        ("batch_previous", MAX_BATCH_PREVIOUS as u64),
        ("txn_operations", MAX_TXN_OPERATIONS as u64),
        ("txn_bytes", MAX_BATCH_BYTES as u64),
        ("txn_answer_bytes", MAX_TXN_ANSWER_BYTES as u64),
        ("scan_page", MAX_SCAN_PAGE),
        ("scan_views", MAX_VIEWS as u64),
        ("scan_view_bytes", limits.scan_view_bytes),
        ("keyspaces", MAX_KEYSPACES as u64),
        ("keyspace_name_bytes", MAX_KEYSPACE_NAME_BYTES as u64),
        ("sessions", MAX_SESSIONS as u64),
        ("session_outcomes", MAX_SESSION_OUTCOMES as u64),
        ("sessions_bytes", info.session_bytes_limit),
        ("session_idle_least_ms", MIN_SESSION_IDLE_MS),
        ("session_idle_ms", MAX_SESSION_IDLE_MS),
        ("request_bytes", most_request_bytes(info.value_limit) as u64),
        ("request_parts", MAX_PARTS as u64),
        ("in_flight_requests", limits.in_flight_requests as u64),
        ("in_flight_bytes", limits.in_flight_bytes as u64),
        ("in_flight_operations", MAX_OPERATIONS as u64),
        ("answer_bytes", limits.answer_bytes as u64),
        ("client_bytes", limits.client_bytes as u64),
        ("scans", limits.scans as u64),
        ("pipelines", limits.pipelines as u64),
        ("pipeline_operations", pipeline::MAX_OPERATIONS as u64),
        ("pipeline_bytes", pipeline::MAX_BYTES as u64),
        ("event_streams", EVENT_STREAMS as u64),
        ("backups", BACKUPS as u64),
        ("watches", limits.watches as u64),
        ("watch_ranges", MAX_WATCHED_RANGES as u64),
        ("watch_history_bytes", info.history_bytes_limit),
        ("claim_ms", MAX_CLAIM_MS),
        ("claims_bytes", info.claims_bytes_limit),
        ("connections", limits.connections as u64),
        ("streams_per_connection", limits.streams_per_connection.into()),
        ("timeout_ms", MAX_TIMEOUT.as_millis() as u64),
    ];
    fixed.into_iter().map(|(name, value)| pb::Limit { name: name.to_owned(), value }).collect()
}

/// The node's memory usage by purpose, in bytes. The state counts the parts up to "locks". The
/// later ones describe the whole process.
fn memory(info: &LimitsInfo) -> Vec<pb::Limit> {
    let Usage { resident, program, gaps, spare } = memory::usage();
    let data = info.bytes.min(info.allocated_bytes);
    let state = info.allocated_bytes + info.history_bytes + info.session_bytes + info.claims_bytes;
    let parts = [
        ("data", data),
        ("rounding", info.allocated_bytes - data),
        ("watch_history", info.history_bytes),
        ("sessions", info.session_bytes),
        ("locks", info.claims_bytes),
        ("buffers", resident.saturating_sub(state + gaps + spare + program)),
        ("gaps", gaps + spare),
        ("program", program),
        ("resident", resident),
        ("limit", memory::watermarks().map_or(0, |marks| marks.limit)),
    ];
    parts.into_iter().map(|(name, value)| pb::Limit { name: name.to_owned(), value }).collect()
}
