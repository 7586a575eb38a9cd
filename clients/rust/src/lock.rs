//! Distributed locks with fencing tokens: [`Client::lock`].
//!
//! The client joins the lock's queue and gets a token (`join_queue`). It then long-polls with that
//! token until it holds the lock (`wait_in_queue`). A task renews the lock until the [`Lock`] is
//! dropped (`renew`). A `Claim` owns the token, and releases it when dropped.

use std::{fmt, time::Duration};

use bytes::Bytes;
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until, timeout, timeout_at},
};
use tonic::Code;

use super::{
    Applied, Client, ClientError, Compare, Refusal,
    claim::{Claim, ClaimKind, RENEWALS, Renewal, uncancelled},
    keyed::Keyed,
    retry::Kind,
    types::millis,
};
use crate::proto::v1 as pb;

/// Pause before another attempt.
const PAUSE: Duration = Duration::from_millis(50);
/// How long the call that joins the queue waits for the lock. It is short, because the client needs
/// the token in its response to leave the queue again.
const FIRST_WAIT: Duration = Duration::from_millis(1);
/// The extra time for requests after [`LockOptions::wait`]: even the shortest wait needs a
/// response.
const GRACE: Duration = Duration::from_secs(1);

/// How to take a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LockOptions {
    /// If this client fails, others get the lock after this time: 1 second to 1 hour.
    pub ttl: Duration,
    /// How long to wait for the lock. Zero fails at once if another client has it
    /// ([`ClientError::is_held`]). Any other wait also limits the call while the cluster is
    /// unavailable: it returns at most 1 second later.
    pub wait: Duration,
}

impl Default for LockOptions {
    fn default() -> Self {
        Self { ttl: Duration::from_secs(10), wait: Duration::from_secs(60) }
    }
}

/// A lock that this client has. It is kept until it is dropped, unless the client cannot reach the
/// cluster for longer than the time to live.
///
/// A paused process cannot know that it has lost its lock. So check the lock where it matters: a
/// transaction with [`Lock::is_mine`] changes nothing if the lock is lost.
pub struct Lock {
    claim: Claim,
    /// Until when the lock is certainly held; `None` once it is lost.
    until: watch::Receiver<Option<Instant>>,
    renewal: Renewal,
}

impl fmt::Debug for Lock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lock").field("token", &self.claim.token).finish_non_exhaustive()
    }
}

impl Client {
    /// Takes a lock, or waits for it. Clients get it in the order in which they asked. The name
    /// follows the rules of keys. Dropping the future leaves the queue. The client's timeout does
    /// not count the wait for other clients.
    ///
    /// Use [`Client::exactly_once`]. Otherwise a node that fails before its first response leaves a
    /// place in the queue, which delays the others for the time to live.
    ///
    /// ```no_run
    /// # use larder_client::{Client, ClientError, LockOptions, Operation, Txn};
    /// # async fn example(client: Client) -> Result<(), ClientError> {
    /// let lock = client.lock("report", LockOptions::default()).await?;
    /// let write = Txn::new().when(lock.is_mine()).then(Operation::set("report:1", "done"));
    /// assert!(client.txn(write).await?.succeeded, "the lock was lost");
    /// lock.unlock().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Client::set`], and [`ClientError::is_held`] if another client has the lock for the
    /// whole time.
    pub async fn lock(
        &self,
        name: impl Into<Bytes>,
        options: LockOptions,
    ) -> Result<Lock, ClientError> {
        let name = name.into();
        // Without a wait, only the client's timeout limits the call.
        let limit = match options.wait {
            Duration::ZERO => Duration::MAX,
            wait => wait.saturating_add(GRACE),
        };
        let client = self.with_timeout(self.timeout.min(limit));
        let taken = timeout(limit, client.take_lock(&name, options)).await;
        let (mut claim, until) = taken.unwrap_or_else(|_| Err(no_response(limit)))?;
        // Move the token into a claim that has the caller's timeout, not the shortened one.
        let claim = Claim::new(self, ClaimKind::Lock, name.clone(), claim.take());
        let (sender, receiver) = watch::channel(Some(until));
        let renewal = renew(self.in_background(), name, claim.token, options.ttl, sender);
        Ok(Lock { claim, until: receiver, renewal: Renewal(tokio::spawn(renewal)) })
    }

    /// Returns the claim, and until when the lock is certainly held.
    async fn take_lock(
        &self,
        name: &Bytes,
        LockOptions { ttl, wait }: LockOptions,
    ) -> Result<(Claim, Instant), ClientError> {
        let called = Instant::now();
        let left = || wait.saturating_sub(called.elapsed());
        let request = pb::LockRequest {
            name: name.clone(),
            keyspace: self.keyspace.to_string(),
            ttl_ms: millis("the TTL", ttl)?,
            ..pb::LockRequest::default()
        };
        loop {
            let mut begun = Instant::now();
            let (mut claim, mut held) = self.join_queue(&request, left()).await?;
            let queued = async {
                while !held && !left().is_zero() {
                    begun = Instant::now();
                    held = self.wait_in_queue(&request, claim.token, left()).await?;
                }
                // The lock was granted at an unknown time since `begun`. If that is long ago, renew
                // the lock to learn how long it lasts.
                if held && begun.elapsed() >= ttl / RENEWALS {
                    begun = Instant::now();
                    self.in_background().keep_lock(name, claim.token, ttl).await?;
                }
                Ok(())
            };
            match self.while_available(name, queued).await {
                Ok(()) if held => return Ok((claim, begun + ttl)),
                Ok(()) => {
                    let _ = timeout_at(called + wait + GRACE / 2, claim.release()).await;
                    return Err(held_by_another());
                }
                // The position in the queue has expired. Join again.
                Err(error) if error.is_not_held() => claim.token = 0,
                Err(error) => return Err(error),
            }
        }
    }

    /// Takes the lock, or a place in its queue if there is time to `wait`. Returns whether the
    /// claim holds the lock.
    async fn join_queue(
        &self,
        request: &pb::LockRequest,
        wait: Duration,
    ) -> Result<(Claim, bool), ClientError> {
        let begun = Instant::now();
        let wait_ms = wait.min(FIRST_WAIT).as_millis() as i64;
        let joined = async {
            loop {
                let (client, request) =
                    (self.clone(), pb::LockRequest { wait_ms, ..request.clone() });
                let join = async move {
                    let name = request.name.clone();
                    let answer = client.in_background().waiting().write(request).await?;
                    Ok((Claim::new(&client, ClaimKind::Lock, name, answer.token), answer.held))
                };
                match uncancelled(join).await {
                    Err(error) if error.is_outcome_unknown() && begun.elapsed() + PAUSE < wait => {
                        sleep(PAUSE).await;
                    }
                    joined => return joined,
                }
            }
        };
        // In an outage, the probe of `while_available` supplies the error.
        let limit = self.timeout.max(wait);
        let joined = timeout(limit, self.while_available(&request.name, joined)).await;
        joined.unwrap_or_else(|_| Err(no_response(limit)))
    }

    /// Long-polls once, for at most `wait`. Returns whether the token holds the lock.
    async fn wait_in_queue(
        &self,
        request: &pb::LockRequest,
        token: u64,
        wait: Duration,
    ) -> Result<bool, ClientError> {
        let client = self.in_background().waiting();
        // A part of the timeout, so that the response is not late.
        let wait_ms = wait.min(client.timeout / 4).as_millis().max(1) as i64;
        let request = pb::LockRequest { token, wait_ms, ..request.clone() };
        // With its token, another attempt does no harm.
        match client.call(Kind::Read, request.leader(), request).await {
            Err(error) if error.is_deadline_exceeded() && wait > client.timeout => Ok(false),
            answer => Ok(answer?.held),
        }
    }

    /// Renews the lock for another `ttl`.
    async fn keep_lock(&self, name: &Bytes, token: u64, ttl: Duration) -> Result<(), ClientError> {
        let request = pb::KeepAliveRequest {
            name: name.clone(),
            keyspace: self.keyspace.to_string(),
            token,
            ttl_ms: millis("the TTL", ttl)?,
        };
        // Another attempt does no harm.
        let deadline = Instant::now() + self.timeout.min(ttl);
        self.call_by(deadline, Kind::Read, request.leader(), &request).await.map(drop)
    }
}

fn no_response(limit: Duration) -> ClientError {
    ClientError::OutcomeUnknown(format!(
        "the cluster did not respond within {limit:?}; a lock that it grants later is released"
    ))
}

/// The error after the wait has ended. It is the one that a node returns for a held lock.
fn held_by_another() -> ClientError {
    ClientError::Refused(Box::new(Refusal {
        code: Code::FailedPrecondition,
        reason: "HELD".into(),
        applied: Applied::No,
        message: "another client holds the lock; wait for it, or try again later".into(),
        leader: None,
        retry_after: None,
    }))
}

/// Keeps a lock until it is lost, and reports until when it is certainly held.
async fn renew(
    client: Client,
    name: Bytes,
    token: u64,
    ttl: Duration,
    until: watch::Sender<Option<Instant>>,
) {
    let held_until = || *until.borrow();
    while let Some(end) = held_until() {
        // `end - ttl` is when the last successful request began.
        sleep_until(end - ttl + ttl / RENEWALS).await;
        let begun = Instant::now();
        match client.keep_lock(&name, token, ttl).await {
            Ok(()) => drop(until.send(Some(begun + ttl))),
            Err(error) if error.is_not_held() || Instant::now() >= end => drop(until.send(None)),
            Err(_) => sleep(PAUSE.min(ttl / 10)).await,
        }
    }
}

/// Waits until the time that [`renew`] reports has passed.
async fn expiry(mut changes: watch::Receiver<Option<Instant>>) {
    loop {
        // A new timer is pending at first, even if its time has passed.
        let until = changes.borrow_and_update().filter(|until| Instant::now() < *until);
        let Some(until) = until else { return };
        tokio::select! {
            () = sleep_until(until) => return,
            changed = changes.changed() => if changed.is_err() { return },
        }
    }
}

impl Lock {
    /// The token, which is higher than those of all earlier holders. Other systems can refuse a
    /// token that is lower than one they have seen.
    pub fn token(&self) -> u64 {
        self.claim.token
    }

    /// Whether the lock is certainly held at this moment.
    pub fn is_held(&self) -> bool {
        self.until.borrow().is_some_and(|until| Instant::now() < until)
    }

    /// For how much longer the lock is certainly held, even if this client cannot reach the
    /// cluster. Zero once it may be lost.
    pub fn held_for(&self) -> Duration {
        let until = *self.until.borrow();
        until.map_or(Duration::ZERO, |until| until.saturating_duration_since(Instant::now()))
    }

    /// Waits until the lock may be lost.
    pub async fn lost(&self) {
        expiry(self.until.clone()).await;
    }

    /// The condition that this lock is held, for a transaction in the same keyspace.
    pub fn is_mine(&self) -> Compare {
        Compare::locked(self.claim.name.clone(), self.claim.token)
    }

    /// Gives the lock back. After an error, the client keeps trying in the background.
    ///
    /// # Errors
    /// [`ClientError::is_not_held`] if it was lost before, and as [`Client::set`].
    pub async fn unlock(self) -> Result<(), ClientError> {
        drop(self.renewal);
        self.claim.release().await
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn an_expired_lock_is_lost_at_the_first_poll() {
        let (until, changes) = watch::channel(Some(Instant::now() + Duration::from_secs(3600)));
        assert_eq!(expiry(changes.clone()).now_or_never(), None);
        until.send_replace(Some(Instant::now()));
        assert_eq!(expiry(changes).now_or_never(), Some(()));
    }
}
