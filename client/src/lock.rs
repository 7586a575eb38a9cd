//! Locks: [`Client::lock`].

use std::{fmt, panic, time::Duration};

use bytes::Bytes;
use tokio::{
    runtime::Handle,
    sync::watch,
    task::JoinHandle,
    time::{Instant, sleep, sleep_until},
};

use super::{Client, ClientError, Compare, keyed::Keyed, retry::Kind, types::millis};
use crate::proto::v1 as pb;

/// Pause before another attempt.
const PAUSE: Duration = Duration::from_millis(50);
/// A lock is renewed this many times within its time to live.
const RENEWALS: u32 = 3;
/// The wait of the call that joins the queue. Only its response has the token for leaving again.
const FIRST_WAIT: Duration = Duration::from_millis(1);

/// How to take a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LockOptions {
    /// If this client fails, others get the lock after this time: 1 second to 1 hour.
    pub ttl: Duration,
    /// How long to wait for the lock. Zero fails at once if another client has it
    /// ([`ClientError::is_held`]).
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
    renewal: JoinHandle<()>,
}

/// A lock, or a position in its queue. Dropping the claim releases either.
struct Claim {
    client: Client,
    name: Bytes,
    /// 0 if there is nothing to release.
    token: u64,
}

impl Claim {
    fn new(client: &Client, name: &Bytes) -> Self {
        Self { client: client.clone(), name: name.clone(), token: 0 }
    }

    /// Sends a request. One that joins the queue runs to its end even if the caller is cancelled,
    /// so that the new token is released.
    async fn request(&mut self, request: pb::LockRequest) -> Result<bool, ClientError> {
        let waiting = self.client.waiting();
        if self.token != 0 {
            return Ok(waiting.write(request).await?.held);
        }
        let mut joined = Self::new(&self.client, &self.name);
        let joining = tokio::spawn(async move {
            let answer = waiting.write(request).await?;
            joined.token = answer.token;
            Ok::<_, ClientError>((joined, answer.held))
        });
        let (joined, held) = match joining.await {
            Ok(result) => result?,
            Err(error) if error.is_panic() => panic::resume_unwind(error.into_panic()),
            Err(_) => return Err(ClientError::OutcomeUnknown("the runtime has stopped".into())),
        };
        *self = joined;
        Ok(held)
    }

    async fn release(&mut self) -> Result<(), ClientError> {
        let released = self.client.unlock(&self.name, self.token).await;
        self.token = 0;
        released
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        if let (1.., Ok(runtime)) = (self.token, Handle::try_current()) {
            let (client, name, token) = (self.client.clone(), self.name.clone(), self.token);
            // If this fails, the claim ends with its time to live.
            runtime.spawn(async move { client.unlock(&name, token).await });
        }
    }
}

impl fmt::Debug for Lock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lock").field("token", &self.claim.token).finish_non_exhaustive()
    }
}

impl Client {
    /// Takes a lock, or waits for it. Clients get it in the order in which they asked. The name
    /// follows the rules of keys. Dropping the future leaves the queue.
    ///
    /// With [`Client::exactly_once`], a waiting client keeps its place if its node fails. Otherwise
    /// its old place delays the others for the time to live.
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
        let end = Instant::now() + options.wait;
        let (claim, until) = self.take_lock(&name, options.ttl, end).await?;
        let (sender, receiver) = watch::channel(Some(until));
        let renewal = renew(self.clone(), name, claim.token, options.ttl, sender);
        Ok(Lock { claim, until: receiver, renewal: tokio::spawn(renewal) })
    }

    /// Returns the claim, and until when the lock is certainly held.
    async fn take_lock(
        &self,
        name: &Bytes,
        ttl: Duration,
        end: Instant,
    ) -> Result<(Claim, Instant), ClientError> {
        let ttl_ms = millis("the TTL", ttl)?;
        let mut claim = Claim::new(self, name);
        loop {
            let begun = Instant::now();
            // Each call waits for a part of the time limit, so that its answer is not late.
            let longest = if claim.token == 0 { FIRST_WAIT } else { self.timeout / 4 };
            let wait = end.saturating_duration_since(begun).min(longest);
            let request = pb::LockRequest {
                name: name.clone(),
                keyspace: self.keyspace.to_string(),
                ttl_ms,
                wait_ms: wait.as_millis() as i64,
                token: claim.token,
                session: None,
            };
            match claim.request(request).await {
                Ok(true) => {
                    // The time to live counts from some moment since the call began.
                    if begun.elapsed() < ttl / RENEWALS {
                        return Ok((claim, begun + ttl));
                    }
                    let kept = Instant::now();
                    match self.keep_lock(name, claim.token, ttl).await {
                        Err(error) if error.is_not_held() => claim.token = 0,
                        done => return done.map(|()| (claim, kept + ttl)),
                    }
                }
                Ok(false) if Instant::now() < end => {}
                // The next call does not wait, and reports that another client has the lock.
                Ok(false) => match claim.release().await {
                    Err(error) if !error.is_not_held() => return Err(error),
                    _ => {}
                },
                // The place in the queue is lost. Others may have it for its time to live.
                Err(error) if error.is_not_held() => claim.token = 0,
                Err(error) if error.is_outcome_unknown() && begun + PAUSE < end => {
                    sleep(PAUSE).await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    async fn keep_lock(&self, name: &Bytes, token: u64, ttl: Duration) -> Result<(), ClientError> {
        let request = pb::KeepAliveRequest {
            name: name.clone(),
            keyspace: self.keyspace.to_string(),
            token,
            ttl_ms: millis("the TTL", ttl)?,
        };
        // Another attempt does no harm.
        let deadline = Instant::now() + self.timeout.min(ttl);
        self.call_by(deadline, Kind::Read, request.leader(), request).await.map(drop)
    }

    async fn unlock(&self, name: &Bytes, token: u64) -> Result<(), ClientError> {
        let request = pb::UnlockRequest {
            name: name.clone(),
            keyspace: self.keyspace.to_string(),
            token,
            session: None,
        };
        self.write(request).await.map(drop)
    }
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
        sleep_until(end - ttl + ttl / RENEWALS).await;
        let begun = Instant::now();
        match client.keep_lock(&name, token, ttl).await {
            Ok(()) => drop(until.send(Some(begun + ttl))),
            Err(error) if error.is_not_held() || Instant::now() >= end => drop(until.send(None)),
            Err(_) => sleep(PAUSE.min(ttl / 10)).await,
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
        let mut changes = self.until.clone();
        loop {
            let Some(until) = *changes.borrow_and_update() else { return };
            tokio::select! {
                () = sleep_until(until) => return,
                changed = changes.changed() => if changed.is_err() { return },
            }
        }
    }

    /// The condition that this lock is held, for a transaction in the same keyspace.
    pub fn is_mine(&self) -> Compare {
        Compare::locked(self.claim.name.clone(), self.claim.token)
    }

    /// Gives the lock back.
    ///
    /// # Errors
    /// [`ClientError::is_not_held`] if it was lost before, and as [`Client::set`].
    pub async fn unlock(mut self) -> Result<(), ClientError> {
        self.renewal.abort();
        self.claim.release().await
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        self.renewal.abort();
    }
}
