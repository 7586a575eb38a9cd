//! Locks, and stampede protection: a *fill lease* lets only one client load a missing key.
//!
//! The replicated state decides which client holds a lock or a fill lease (its *claim*). This
//! module makes the other clients wait: each reads this node's state again whenever it has changed.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::{runtime::Handle, time::Instant};

use super::polling::Polling;
use crate::{
    error::{Error, Rejection, Result},
    service::{
        Cache, Consistency, Ctx,
        frontend::{Frontend, GetResult},
        outcomes::{Accepted, LeaseOutcome},
        queries::GetLease,
        request::{KeyspaceName, Read, Write},
        response::accepted,
    },
    state::{Applied, LeaseKind, Operation, SessionId, Versioned},
    time::UnixMillis,
};

/// The longest time between two reads. The state reports changes, so this is only a safeguard.
const LONGEST_PAUSE: Duration = Duration::from_secs(1);
/// The same for a keyspace on another shard, whose changes this node does not see.
const ELSEWHERE_PAUSE: Duration = Duration::from_millis(10);

/// How to fill a missing key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fill {
    /// How long the caller may take to load the value.
    pub lease_ms: u64,
    /// Also fill a key that expires within this time.
    pub refresh_ms: u64,
}

/// A call for a lock.
#[derive(Debug, Clone)]
pub struct LockWait {
    /// The keyspace.
    pub keyspace: KeyspaceName,
    /// The lock's name.
    pub name: Bytes,
    /// The lock is lost after this time, unless it is kept.
    pub ttl_ms: u64,
    /// How long to wait for it; zero to fail if another client has it.
    pub wait: Duration,
    /// A place in the queue, from an earlier call.
    pub token: Option<u64>,
    /// The call's number in its session, if it belongs to one.
    pub session: Option<SessionId>,
}

/// A lock, or a place in its queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Locked {
    /// The state's revision.
    pub revision: u64,
    /// The replicated clock at that revision.
    pub clock: UnixMillis,
    /// The token.
    pub token: u64,
    /// Whether the caller has the lock.
    pub held: bool,
}

impl Frontend {
    /// Reads a key. If it is missing, either returns the token of a fill lease, with which the
    /// caller may fill it, or waits until another caller has filled it.
    ///
    /// `may_wait` is called before the first wait. It may refuse, or returns a guard that is kept
    /// until the end.
    ///
    /// # Errors
    /// As [`Frontend::read`] and [`Frontend::write`], and `DeadlineExceeded` if nobody filled the
    /// key in time.
    pub async fn get_or_claim<P>(
        &self,
        read: Read,
        fill: Fill,
        may_wait: impl Fn() -> Result<P>,
        ctx: Ctx,
    ) -> Result<(GetResult, Option<u64>)> {
        let begun = Instant::now();
        let Read { keyspace, key, mut consistency, .. } = read;
        let mut polling = Polling::new(self.cache.replica().changes(), &self.waiting);
        let mut place = None;
        loop {
            let left = ctx.remaining(begun);
            if left.timeout.is_zero() {
                let why = "another client is still loading the value of this key; try again";
                return Err(Error::DeadlineExceeded(why.into()));
            }
            polling.begin().await;
            let query = |keyspace| {
                let (kind, name) = (LeaseKind::Fill, key.clone());
                GetLease { keyspace, kind, name }
            };
            let (id, answer) = self.read_typed(&keyspace, query, consistency, left).await?;
            let (claim, value) = answer.found;
            polling.pause();
            let got = |value| self.got(id, answer.revision, answer.clock, value);
            // A value that expires soon still counts if another client is already refreshing it.
            let is_filled = value.as_ref().is_some_and(|value| {
                claim.is_some() || !self.expires_within(value, fill.refresh_ms, answer.clock)
            });
            if is_filled {
                return Ok((got(value), None));
            }
            if claim.is_some() {
                if place.is_none() {
                    place = Some(may_wait()?);
                }
                // Local reads suffice now: this node's state is at least as new as the first read.
                consistency = Polling::FRESH;
                polling.wait_for_change(left.timeout.min(self.longest_pause(id, &key))).await;
                continue;
            }
            let version = value.as_ref().map_or(0, |value| value.version);
            let operation =
                Operation::ClaimFill { key: key.clone(), version, ttl_ms: fill.lease_ms };
            let write = Write { keyspace: keyspace.clone(), session: None, operation };
            let claimed = self.write(write, ctx.after_wait(begun)).await;
            match claimed.and_then(|(_, applied)| Accepted::of(applied, None)) {
                Ok(Accepted { outcome: LeaseOutcome { token, .. }, .. }) => {
                    return Ok((got(value), Some(token)));
                }
                // Another client was faster.
                Err(Error::Rejected(Rejection::ConditionFailed { .. } | Rejection::Held)) => {
                    consistency = Consistency::Linearizable;
                    polling.skip_pause();
                }
                // The value is still good. Another read will renew it.
                Err(_) if value.is_some() => return Ok((got(value), None)),
                Err(error) => return Err(error),
            }
        }
    }

    /// Renews a fill lease for `ttl_ms`. `None` releases it.
    ///
    /// # Errors
    /// As [`Frontend::write`], and [`Rejection::NotHeld`].
    pub async fn keep_fill(
        &self,
        keyspace: KeyspaceName,
        key: Bytes,
        token: u64,
        ttl_ms: Option<u64>,
        ctx: Ctx,
    ) -> Result<Applied> {
        let operation = Operation::KeepFill { key, token, ttl_ms };
        accepted(self.write(Write { keyspace, session: None, operation }, ctx).await?.1)
    }

    fn longest_pause(&self, keyspace: u32, name: &[u8]) -> Duration {
        match self.sharded() {
            Some(router) if router.shard_of_key(keyspace, name) != router.number() => {
                ELSEWHERE_PAUSE
            }
            _ => LONGEST_PAUSE,
        }
    }

    fn expires_within(&self, value: &Versioned, ms: u64, clock: UnixMillis) -> bool {
        let now = self.ttl_clock(clock).0;
        value.deadline.is_some_and(|deadline| deadline.0 <= now.saturating_add_unsigned(ms))
    }

    /// Takes a lock, or waits for it in its queue. `may_wait` is as in `get_or_claim`.
    ///
    /// # Errors
    /// As [`Frontend::read`] and [`Frontend::write`], [`Rejection::Held`] if the caller does not
    /// want to wait, and [`Rejection::NotHeld`] if it has lost its place.
    pub async fn lock<P>(
        &self,
        wanted: LockWait,
        may_wait: impl Fn() -> Result<P>,
        ctx: Ctx,
    ) -> Result<Locked> {
        let begun = Instant::now();
        let LockWait { name, ttl_ms, wait, .. } = wanted.clone();
        let operation = match wanted.token {
            Some(token) => Operation::KeepLock { name, token, ttl_ms },
            None => Operation::Lock { name, ttl_ms, queue: !wait.is_zero() },
        };
        let locked = self.claim(&wanted.keyspace, wanted.session, operation, ctx).await?;
        if locked.held || wait.is_zero() {
            return Ok(locked);
        }
        let operation = Operation::Unlock { name: wanted.name.clone(), token: locked.token };
        // By name, because a keyspace may adopt the database during the wait.
        let unlock = Write { keyspace: wanted.keyspace.clone(), session: None, operation };
        // With a session or a token, the client may go on with the same place at another node.
        let is_new = wanted.session.is_none() && wanted.token.is_none();
        let unlock = is_new.then_some(unlock);
        let mut place =
            LockQueueGuard { cache: Arc::clone(&self.cache), timeout: ctx.timeout, unlock };
        let _waiting = may_wait()?;
        let locked = self.wait_for_lock(&wanted, locked.token, begun, ctx).await?;
        place.unlock = None;
        Ok(locked)
    }

    /// Polls until `token` holds the lock, or the wait is over. Meanwhile renews the token's place
    /// in the queue after each third of its TTL.
    async fn wait_for_lock(
        &self,
        wanted: &LockWait,
        token: u64,
        begun: Instant,
        ctx: Ctx,
    ) -> Result<Locked> {
        let LockWait { keyspace, name, ttl_ms, wait, .. } = wanted;
        // The last write needs some time, too.
        let end = begun + (*wait).min(ctx.timeout - ctx.timeout / 10);
        let keep_after = Duration::from_millis(*ttl_ms) / 3;
        let mut kept = Instant::now();
        let mut polling = Polling::new(self.cache.replica().changes(), &self.waiting);
        loop {
            polling.begin().await;
            let query = |keyspace| {
                let (kind, name) = (LeaseKind::Lock, name.clone());
                GetLease { keyspace, kind, name }
            };
            let read = self.read_typed(keyspace, query, Polling::FRESH, ctx.remaining(begun));
            let (id, answer) = read.await?;
            let claim = answer.found.0;
            polling.pause();
            let now = Instant::now();
            let is_over = now >= end;
            if is_over || kept + keep_after <= now || claim.is_some_and(|held| held.token == token)
            {
                // The renewal also gives a new holder its whole TTL.
                let operation = Operation::KeepLock { name: name.clone(), token, ttl_ms: *ttl_ms };
                let locked = self.claim(keyspace, None, operation, ctx.after_wait(begun)).await?;
                if is_over || locked.held {
                    return Ok(locked);
                }
                kept = now;
            }
            polling
                .wait_for_change((end - now).min(keep_after).min(self.longest_pause(id, name)))
                .await;
        }
    }

    /// Keeps a lock, or a place in its queue.
    ///
    /// # Errors
    /// As [`Frontend::write`], and [`Rejection::NotHeld`].
    pub async fn keep_lock(
        &self,
        keyspace: &KeyspaceName,
        name: Bytes,
        token: u64,
        ttl_ms: u64,
        ctx: Ctx,
    ) -> Result<Locked> {
        let operation = Operation::KeepLock { name, token, ttl_ms };
        self.claim(keyspace, None, operation, ctx).await
    }

    /// Gives a lock back, or leaves its queue.
    ///
    /// # Errors
    /// As [`Frontend::write`], and [`Rejection::NotHeld`].
    pub async fn unlock(
        &self,
        keyspace: KeyspaceName,
        session: Option<SessionId>,
        name: Bytes,
        token: u64,
        ctx: Ctx,
    ) -> Result<Applied> {
        let operation = Operation::Unlock { name, token };
        accepted(self.write(Write { keyspace, session, operation }, ctx).await?.1)
    }

    /// Writes a `Lock` or `KeepLock` operation, and returns its outcome.
    async fn claim(
        &self,
        keyspace: &KeyspaceName,
        session: Option<SessionId>,
        operation: Operation,
        ctx: Ctx,
    ) -> Result<Locked> {
        let write = Write { keyspace: keyspace.clone(), session, operation };
        let (_, applied) = self.write(write, ctx).await?;
        let Accepted { revision, clock, outcome: LeaseOutcome { token, held } } =
            Accepted::of(applied, session)?;
        Ok(Locked { revision, clock, token, held })
    }
}

/// Leaves the queue of a lock when it is dropped, for example because the client has gone.
struct LockQueueGuard {
    cache: Arc<dyn Cache>,
    timeout: Duration,
    /// The write that leaves the queue. `None` if the client may know its token, and so can go on.
    unlock: Option<Write>,
}

impl Drop for LockQueueGuard {
    fn drop(&mut self) {
        if let (Some(unlock), Ok(runtime)) = (self.unlock.take(), Handle::try_current()) {
            let cache = Arc::clone(&self.cache);
            // The node does this for a client that may have lost its rights since.
            let ctx = Ctx::within(self.timeout);
            // If this fails, the place ends with its time to live.
            runtime.spawn(async move { Frontend::write_to(&*cache, unlock, ctx).await });
        }
    }
}
