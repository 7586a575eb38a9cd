//! Stampede protection: a missing key is loaded only once, however many clients ask for it.
//!
//! A read of a missing key grants one client a lease, identified by a token. That client *fills*
//! the key: it runs its loader, renews the lease meanwhile, and stores the value with the token.
//! The other clients wait for the value.

use std::{future::Future, time::Duration};

use bytes::Bytes;
use tokio::time::{Instant, sleep, timeout};
use tonic::Code;

use super::{
    Client, ClientError, Condition, GetResult, SetOptions, Ttl,
    claim::{Claim, ClaimKind, RENEWALS, Renewal, is_outage, uncancelled},
    keyed::Keyed,
    retry::Kind,
    types::{millis, set_request},
};
use crate::proto::v1::{self as pb, keep_fill_request::Action};

/// Pause before another attempt.
const PAUSE: Duration = Duration::from_millis(20);
/// The renewals end after this many leases, so that a stuck loader does not block the key forever.
const MAX_LEASES: u32 = 10;

/// How to fill a missing key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FillOptions {
    /// The time to live of a loaded value.
    pub ttl: Ttl,
    /// If this client fails while it loads, the next one may load after this time. At most 1 hour.
    /// [`Client::get_or_load`] renews the lease until the loader has run for 10 leases.
    pub lease: Duration,
    /// Load the value again when its remaining time to live is shorter than this. One client does
    /// so, and the others get the present value.
    pub refresh: Duration,
    /// If Larder is unavailable for the client's timeout, call the loader instead of failing. Every
    /// caller then loads, and nothing is stored.
    pub fail_open: bool,
}

impl Default for FillOptions {
    fn default() -> Self {
        let lease = Duration::from_secs(10);
        Self { ttl: Ttl::Never, lease, refresh: Duration::ZERO, fail_open: false }
    }
}

/// The result of [`Client::get_or_claim`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Filling {
    /// What the key has now.
    pub result: GetResult,
    /// Set if this client should load the value. Write it with [`Condition::IfFilling`].
    pub token: Option<u64>,
}

impl Client {
    /// Reads a key. If it is missing, `load` gets its value from elsewhere, such as a database, and
    /// the value is stored.
    ///
    /// Only one client at a time calls `load` for a key, and the others wait for its value. The
    /// client's timeout counts neither `load` nor that wait: to limit them, drop the future, for
    /// example with [`tokio::time::timeout`]. The next client may then load at once.
    ///
    /// A loaded value is returned even if it cannot be stored, or if the key was written or deleted
    /// meanwhile. If a refresh fails, the present value is returned until it expires.
    ///
    /// ```no_run
    /// # use larder_client::{Client, ClientError, FillOptions};
    /// # async fn example(client: Client) -> Result<(), ClientError> {
    /// let user = client
    ///     .get_or_load("user:7", FillOptions::default(), || async {
    ///         Ok::<_, ClientError>("from the database")
    ///     })
    ///     .await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Client::get_or_claim`], and any error of `load`.
    pub async fn get_or_load<V, E, F>(
        &self,
        key: impl Into<Bytes>,
        options: FillOptions,
        load: impl FnOnce() -> F,
    ) -> Result<Bytes, E>
    where
        V: Into<Bytes>,
        E: From<ClientError>,
        F: Future<Output = Result<V, E>>,
    {
        let key = key.into();
        let (present, claim) = match self.claim_fill(&key, options).await {
            Ok(claimed) => claimed,
            // The keyspace is full, or the cluster is unavailable and the caller allows loading.
            Err(error) if error.is_no_room() || options.fail_open && is_outage(&error) => {
                tracing::warn!(?key, %error, "loading without a lease; the value is not stored");
                return load().await.map(Into::into);
            }
            Err(error) => return Err(error.into()),
        };
        let value = present.found.map(|found| found.value);
        // Without a lease, the read has found the value.
        if claim.token == 0 {
            return Ok(value.unwrap_or_default());
        }
        let begun = Instant::now();
        let renewal = renew(self.in_background(), key.clone(), claim.token, options.lease);
        let renewal = Renewal(tokio::spawn(renewal));
        let error = match load().await.map(Into::into) {
            Ok(value) => {
                let store = store(self.in_background(), claim, renewal, value.clone(), options.ttl);
                // The task continues after the timeout, and if the caller is cancelled.
                let _ = timeout(self.timeout, tokio::spawn(store)).await;
                return Ok(value);
            }
            Err(error) => error,
        };
        drop(renewal);
        let _ = claim.release().await;
        // The loader has failed. If this was a refresh, the present value serves until it expires.
        let valid = value.filter(|_| present.ttl.is_none_or(|ttl| begun.elapsed() < ttl));
        valid.ok_or(error).inspect(|_| {
            tracing::warn!(?key, "the loader failed to refresh a key; returning its present value");
        })
    }

    /// Reads a key. If it is missing, either gives this client the right to fill it, or waits until
    /// another client has done so. [`Client::get_or_load`] does the rest, too.
    ///
    /// The client's timeout does not count the wait for another client.
    ///
    /// # Errors
    /// As [`Client::get`]. Needs the right to write the key.
    pub async fn get_or_claim(
        &self,
        key: impl Into<Bytes>,
        options: FillOptions,
    ) -> Result<Filling, ClientError> {
        let (result, mut claim) = self.claim_fill(&key.into(), options).await?;
        Ok(Filling { result, token: Some(claim.take()).filter(|token| *token != 0) })
    }

    /// Waits for the value or the lease. The claim has no token if this client need not load.
    async fn claim_fill(
        &self,
        key: &Bytes,
        options: FillOptions,
    ) -> Result<(GetResult, Claim), ClientError> {
        let fill = pb::Fill {
            lease_ms: millis("the lease", options.lease)?,
            refresh_ms: i64::try_from(options.refresh.as_millis()).unwrap_or(i64::MAX),
        };
        let keyspace = self.keyspace.to_string();
        let request = pb::GetRequest { key: key.clone(), keyspace, read: None, fill: Some(fill) };
        let claimed = async {
            let mut first_failure = None;
            loop {
                match uncancelled(self.clone().get_with_fill(request.clone())).await {
                    // Another client is still loading.
                    Err(error) if error.is_deadline_exceeded() => first_failure = None,
                    Err(error) if error.is_outcome_unknown() => {
                        if first_failure.get_or_insert_with(Instant::now).elapsed() > self.timeout {
                            return Err(error);
                        }
                    }
                    claimed => return claimed,
                }
                sleep(PAUSE).await;
            }
        };
        self.while_available(key, claimed).await
    }

    /// Sends one Get that asks for the lease. A granted token goes into the claim at once.
    async fn get_with_fill(
        self,
        request: pb::GetRequest,
    ) -> Result<(GetResult, Claim), ClientError> {
        let (key, waiting) = (request.key.clone(), self.in_background().waiting());
        let lease_ms = request.fill.map_or(0, |fill| fill.lease_ms.unsigned_abs());
        // If a node fails after it has granted a token, the token ends with its lease.
        let answer = waiting.call(Kind::Write, request.leader(), request).await?;
        let ends = Instant::now() + Duration::from_millis(lease_ms);
        let claim = Claim::new(&self, ClaimKind::Fill { ends }, key, answer.fill_token);
        Ok((answer.into(), claim))
    }
}

/// Renews a lease until it has ended, or for [`MAX_LEASES`] times its duration.
async fn renew(client: Client, key: Bytes, token: u64, lease: Duration) {
    let Ok(lease_ms) = millis("the lease", lease) else { return };
    let client = client.with_timeout(client.timeout.min(lease));
    let renewals = async {
        loop {
            sleep(lease / RENEWALS).await;
            while let Err(error) =
                client.keep_fill(key.clone(), token, Action::LeaseMs(lease_ms)).await
            {
                if error.is_not_held() || error.code() == Code::Unimplemented {
                    return;
                }
                sleep(PAUSE.max(lease / 10)).await;
            }
        }
    };
    if timeout(lease * MAX_LEASES, renewals).await.is_err() {
        tracing::warn!(?key, "the loader has run for {MAX_LEASES} leases; its lease will expire");
    }
}

/// Writes a loaded value. If that fails, ends the lease.
async fn store(client: Client, mut claim: Claim, renewal: Renewal, value: Bytes, ttl: Ttl) {
    let (key, condition) = (claim.name.clone(), Condition::IfFilling(claim.token));
    let options = SetOptions { condition, ttl, ..SetOptions::default() };
    let stored = match set_request(&client.keyspace, key.clone(), value, options) {
        // Another attempt does no harm, because the token counts only once.
        Ok(request) => client.call(Kind::Read, request.leader(), request).await.map(drop),
        Err(error) => Err(error),
    };
    drop(renewal);
    match stored {
        Err(error) if !error.is_not_held() => {
            tracing::warn!(?key, %error, "cannot store a loaded value");
            let _ = claim.release().await;
            return;
        }
        Err(_) => tracing::debug!(?key, "the lease has ended before its value was stored"),
        Ok(()) => {}
    }
    claim.take();
}
