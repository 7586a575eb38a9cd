//! The methods that use leases: service `Locks`, and stampede protection.
//!
//! For stampede protection, a Get with `fill` can give its client a *fill lease*: the right to load
//! the key's value while other clients wait. KeepFill extends or ends that lease. Lock and such a
//! Get can wait for other clients, so each takes the permit of a watch.

use std::{sync::Arc, time::Duration};

use super::{
    context::Api,
    convert::{self, Convert},
};
use crate::{
    admission::Connection,
    error::{Error, Result},
    proto::v1::{self as pb, keep_fill_request::Action},
    service::{
        Consistency, Ctx, Fill, GetResult, KeyspaceName, LockWait, Locked, Read, queries::GetLease,
    },
    state::{Applied, LeaseKind, validate_key},
};

/// The default duration of a fill lease.
const LEASE_MS: u64 = 10_000;

impl Api {
    /// Get with `fill`. The response has a `fill_token` if this client got the fill lease.
    pub(super) async fn get_or_fill(
        &self,
        mut request: pb::GetRequest,
        fill: pb::Fill,
        ctx: Ctx,
        connection: &Arc<Connection>,
    ) -> Result<pb::GetResponse> {
        let lease_ms = match convert::time("fill.lease_ms", fill.lease_ms)? {
            0 => LEASE_MS,
            ms => ms,
        };
        let fill =
            Fill { lease_ms, refresh_ms: convert::time("fill.refresh_ms", fill.refresh_ms)? };
        // The conversion below refuses a request with `fill`.
        request.fill = None;
        let _permit = self.admission.watch(1, ctx)?;
        let read: Read = request.convert()?;
        self.sample_read(&read.keyspace, &read.key);
        let filled = self.frontend.get_or_claim(read, fill, || self.stay_open(connection), ctx);
        let (GetResult { revision, clock, ttl_clock, found }, token) =
            self.until_stopped(filled).await?;
        super::large_values::check_read(found.as_ref().map_or(0, |found| found.value.len()), ctx)?;
        let response = convert::get_response(self.header(revision, clock), found, ttl_clock)?;
        Ok(pb::GetResponse { fill_token: token.unwrap_or(0), ..response })
    }

    pub(super) async fn keep_fill(
        self: Arc<Self>,
        request: pb::KeepFillRequest,
        ctx: Ctx,
    ) -> Result<pb::KeepFillResponse> {
        let pb::KeepFillRequest { key, keyspace, fill_token, action } = request;
        validate_key(&key)?;
        let ttl_ms = match action {
            Some(Action::LeaseMs(ms)) => Some(convert::time("lease_ms", ms)?),
            Some(Action::End(true)) => None,
            Some(Action::End(false)) | None => {
                return Err(Error::Invalid("set `lease_ms`, or set `end` to true".into()));
            }
        };
        let Applied { revision, clock, .. } =
            self.frontend.keep_fill(keyspace.try_into()?, key, fill_token, ttl_ms, ctx).await?;
        Ok(pb::KeepFillResponse { header: self.header(revision, clock) })
    }

    pub(super) async fn lock(
        self: Arc<Self>,
        request: pb::LockRequest,
        ctx: Ctx,
        connection: Arc<Connection>,
    ) -> Result<pb::LockResponse> {
        validate_key(&request.name)?;
        let wanted = LockWait {
            keyspace: KeyspaceName::try_from(request.keyspace)?,
            name: request.name,
            ttl_ms: convert::time("ttl_ms", request.ttl_ms)?,
            wait: Duration::from_millis(convert::time("wait_ms", request.wait_ms)?),
            token: (request.token != 0).then_some(request.token),
            session: convert::session(request.session)?,
        };
        let _permit = self.admission.watch(1, ctx)?;
        let locked = self.frontend.lock(wanted, || self.stay_open(&connection), ctx);
        let locked = self.until_stopped(locked).await?;
        let Locked { revision, clock, token, held } = locked;
        Ok(pb::LockResponse { header: self.header(revision, clock), held, token })
    }

    pub(super) async fn keep_alive(
        self: Arc<Self>,
        request: pb::KeepAliveRequest,
        ctx: Ctx,
    ) -> Result<pb::KeepAliveResponse> {
        let pb::KeepAliveRequest { name, keyspace, token, ttl_ms } = request;
        validate_key(&name)?;
        let (keyspace, ttl_ms) = (keyspace.try_into()?, convert::time("ttl_ms", ttl_ms)?);
        let Locked { revision, clock, held, .. } =
            self.frontend.keep_lock(&keyspace, name, token, ttl_ms, ctx).await?;
        Ok(pb::KeepAliveResponse { header: self.header(revision, clock), held })
    }

    pub(super) async fn unlock(
        self: Arc<Self>,
        request: pb::UnlockRequest,
        ctx: Ctx,
    ) -> Result<pb::UnlockResponse> {
        let pb::UnlockRequest { name, keyspace, token, session } = request;
        let session = convert::session(session)?;
        validate_key(&name)?;
        let Applied { revision, clock, .. } =
            self.frontend.unlock(keyspace.try_into()?, session, name, token, ctx).await?;
        Ok(pb::UnlockResponse { header: self.header(revision, clock) })
    }

    pub(super) async fn get_holder(
        self: Arc<Self>,
        request: pb::GetHolderRequest,
        ctx: Ctx,
    ) -> Result<pb::GetHolderResponse> {
        validate_key(&request.name)?;
        let keyspace = KeyspaceName::try_from(request.keyspace)?;
        let query =
            |keyspace| GetLease { keyspace, kind: LeaseKind::Lock, name: request.name.clone() };
        let (_, answer) =
            self.frontend.read_typed(&keyspace, query, Consistency::Linearizable, ctx).await?;
        let (holder, now) = (answer.found.0, self.frontend.ttl_clock(answer.clock));
        let (role, address) = holder.and_then(|held| self.guard.claimant(held.token)).unzip();
        Ok(pb::GetHolderResponse {
            header: self.header(answer.revision, answer.clock),
            token: holder.map_or(0, |held| held.token),
            expires_ms: convert::ttl_ms(holder.map(|held| held.deadline), now).unwrap_or_default(),
            role: role.unwrap_or_default(),
            address: address.map(|address| address.to_string()).unwrap_or_default(),
        })
    }

    /// Runs a call that may wait long. Fails with `Shutdown` when the server stops, so that the
    /// client retries on another node.
    pub(super) async fn until_stopped<T>(
        &self,
        call: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        tokio::select! {
            done = call => done,
            () = self.stopping.cancelled() => Err(Error::Shutdown),
        }
    }
}
