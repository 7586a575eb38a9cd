//! Stampede protection: a missing key is loaded only once, however many clients ask for it.
//!
//! A read of a missing key grants one client a lease, identified by a token. That client *fills*
//! the key: it runs its loader, renews the lease meanwhile, and stores the value with the token.
//! The other clients wait for the value.

use std::{
    collections::{BTreeSet, HashMap},
    convert::identity,
    future::Future,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::TryFutureExt;
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep, sleep_until, timeout},
};

use super::{
    Client, ClientError, GetResult, Ttl,
    claim::{Claim, ClaimKind, RENEWALS, uncancelled},
    keyed::Keyed,
    loading::{Errors, Loading, too_late},
    retry::Kind,
    types::millis,
};
use crate::proto::v1::{self as pb, keep_fill_request::Action};

/// Pause before another attempt.
const PAUSE: Duration = Duration::from_millis(20);
/// The renewals end after this many leases, so that a stuck loader does not block the key forever.
pub(super) const MAX_LEASES: u32 = 10;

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
    /// Call the loader also while the key's shard is down, and store nothing. A call waits until
    /// the shard has been away for 3 s, or for the client's timeout. A short timeout alone never
    /// makes it load.
    pub fail_open: bool,
    /// Limits the wait for other processes, including the nodes. Then the call fails, with
    /// [`ClientError::is_max_wait`] if it waits for another's load. Loads in this process do not
    /// count.
    pub max_wait: Option<Duration>,
}

impl Default for FillOptions {
    fn default() -> Self {
        let lease = Duration::from_secs(10);
        Self { ttl: Ttl::Never, lease, refresh: Duration::ZERO, fail_open: false, max_wait: None }
    }
}

impl FillOptions {
    pub(super) fn fill(&self) -> Result<pb::Fill, ClientError> {
        if self.max_wait.is_some_and(|wait| wait.is_zero()) {
            let why = "max_wait is 0; allow time for a request, or use None";
            return Err(ClientError::Invalid(why.into()));
        }
        Ok(pb::Fill {
            lease_ms: millis("the lease", self.lease)?,
            refresh_ms: i64::try_from(self.refresh.as_millis()).unwrap_or(i64::MAX),
        })
    }
}

/// The counts of [`Client::get_or_load`] and its relatives.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LoadStats {
    /// Keys that the first read has found.
    pub hits: u64,
    /// Keys that it has not found, or that it has skipped because their shard was away.
    pub misses: u64,
    /// Calls of a loader.
    pub loads: u64,
    /// Those that have returned an error, or have panicked.
    pub load_errors: u64,
}

#[derive(Debug, Default)]
pub(super) struct Counts {
    pub(super) hits: AtomicU64,
    pub(super) misses: AtomicU64,
    pub(super) loads: AtomicU64,
    pub(super) load_errors: AtomicU64,
}

/// Errors that go to all callers with the same type of error.
fn shared_errors<E: From<ClientError> + Send + Sync + 'static>() -> Errors<Arc<E>> {
    Errors {
        own: |error| Arc::new(error.into()),
        share: |error| Some(Arc::clone(error) as _),
        accept: |error| error.downcast().ok(),
        accepts_panics: true,
    }
}

/// The result of [`Client::get_or_claim`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Filling {
    /// What the key has now.
    pub result: GetResult,
    /// Set if this client should load the value. Write it with
    /// [`Condition::IfFilling`](super::Condition::IfFilling).
    pub token: Option<u64>,
}

impl Client {
    /// Reads a key. If it is missing, `load` gets its value from elsewhere, such as a database, and
    /// the value is stored.
    ///
    /// Only one client at a time calls `load` for a key, and the others wait for its value. The
    /// client's timeout counts neither `load` nor that wait: to limit them, set
    /// [`FillOptions::max_wait`], or drop the future. The next caller may then load at once.
    ///
    /// The value also goes to the other callers of this client and its clones that asked before
    /// `load` began. An error does not, so they load one after another while the database fails.
    /// [`Client::get_or_load_shared`] avoids that.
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
        let errors =
            Errors { own: E::from, share: |_| None, accept: |_| None, accepts_panics: false };
        self.load_one(key.into(), options, errors, identity, load).await
    }

    /// Like [`Client::get_or_load`], and an error of `load` also goes to all callers that asked
    /// before it began, if they have the same type of error. So a failing query runs once for all.
    /// If `load` panics, they get an error with the reason `LOAD_ABORTED`.
    ///
    /// # Errors
    /// As [`Client::get_or_load`].
    pub async fn get_or_load_shared<V, E, F>(
        &self,
        key: impl Into<Bytes>,
        options: FillOptions,
        load: impl FnOnce() -> F,
    ) -> Result<Bytes, Arc<E>>
    where
        V: Into<Bytes>,
        E: From<ClientError> + Send + Sync + 'static,
        F: Future<Output = Result<V, E>>,
    {
        self.load_one(key.into(), options, shared_errors(), Arc::new, load).await
    }

    async fn load_one<V: Into<Bytes>, E, X, F: Future<Output = Result<V, E>>>(
        &self,
        key: Bytes,
        options: FillOptions,
        errors: Errors<X>,
        wrap: fn(E) -> X,
        load: impl FnOnce() -> F,
    ) -> Result<Bytes, X> {
        let mut load = Some(load);
        let load = move |keys: Vec<Bytes>| {
            let load = load.take().expect("a load settles the only key");
            let with_key = |value: V| keys.into_iter().zip([value.into()]).collect();
            load().map_ok(with_key).map_err(wrap)
        };
        let values = Loading::new(self, options, errors, false)?.run(vec![key], load).await?;
        Ok(values.into_values().next().unwrap_or_default())
    }

    /// Like [`Client::get_or_load_shared`], with one call of `load` for all keys that are missing.
    ///
    /// A key that `load` leaves out is neither stored nor returned. Keys that another caller loads
    /// are awaited afterwards. If that caller stores none, `load` is called again for them.
    ///
    /// # Errors
    /// As [`Client::get_or_load`].
    pub async fn get_or_load_many<K, V, I, E, F>(
        &self,
        keys: impl IntoIterator<Item = impl Into<Bytes>>,
        options: FillOptions,
        mut load: impl FnMut(Vec<Bytes>) -> F,
    ) -> Result<HashMap<Bytes, Bytes>, Arc<E>>
    where
        K: Into<Bytes>,
        V: Into<Bytes>,
        I: IntoIterator<Item = (K, V)>,
        E: From<ClientError> + Send + Sync + 'static,
        F: Future<Output = Result<I, E>>,
    {
        let keys = Vec::from_iter(keys.into_iter().map(Into::into).collect::<BTreeSet<Bytes>>());
        let as_bytes = |rows: I| rows.into_iter().map(|(k, v)| (k.into(), v.into())).collect();
        let load = move |keys| load(keys).map_ok(as_bytes).map_err(Arc::new);
        Loading::new(self, options, shared_errors(), true)?.run(keys, load).await
    }

    /// The hits, misses and loads of this client and its clones, in all keyspaces.
    pub fn load_stats(&self) -> LoadStats {
        let Counts { hits, misses, loads, load_errors } = &self.local.counts;
        let [hits, misses, loads, load_errors] =
            [hits, misses, loads, load_errors].map(|count| count.load(Relaxed));
        LoadStats { hits, misses, loads, load_errors }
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
        let (key, wait) = (key.into(), options.max_wait.unwrap_or(Duration::MAX));
        let claimed = timeout(wait, self.claim_fill(&key, options)).await;
        let (result, mut claim) = claimed.map_err(|_| too_late(&key))??;
        Ok(Filling { result, token: Some(claim.take()).filter(|token| *token != 0) })
    }

    /// Waits for the value or the lease. The claim has no token if this client need not load.
    async fn claim_fill(
        &self,
        key: &Bytes,
        options: FillOptions,
    ) -> Result<(GetResult, Claim), ClientError> {
        let fill = options.fill()?;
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
    pub(super) async fn get_with_fill(
        self,
        request: pb::GetRequest,
    ) -> Result<(GetResult, Claim), ClientError> {
        let (key, waiting) = (request.key.clone(), self.in_background().waiting());
        // If a node fails after it has granted a token, the token ends with its lease.
        let answer = waiting.call(Kind::Write, request.leader(), request).await?;
        let claim = Claim::new(&self, ClaimKind::Fill, key, answer.fill_token);
        Ok((answer.into(), claim))
    }
}

/// Renews a lease until it has ended, or for [`MAX_LEASES`] times its duration. Each request
/// takes one of the `slots`.
pub(super) async fn renew(
    client: Client,
    key: Bytes,
    token: u64,
    lease: Duration,
    granted: Instant,
    slots: Arc<Semaphore>,
) {
    let Ok(lease_ms) = millis("the lease", lease) else { return };
    let client = client.with_timeout(client.timeout.min(lease));
    let keep = || async {
        let _slot = slots.acquire().await;
        client.keep_fill(key.clone(), token, Action::LeaseMs(lease_ms)).await
    };
    let renewals = async {
        sleep_until(granted + lease / RENEWALS).await;
        loop {
            while let Err(error) = keep().await {
                if error.is_not_held() {
                    return;
                }
                sleep(PAUSE.max(lease / 10)).await;
            }
            sleep(lease / RENEWALS).await;
        }
    };
    if timeout(lease * MAX_LEASES, renewals).await.is_err() {
        tracing::warn!(?key, "the loader has run for {MAX_LEASES} leases; its lease will expire");
    }
}
