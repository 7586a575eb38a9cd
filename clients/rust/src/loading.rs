//! One call of `get_or_load` or its relatives.
//!
//! It reads its keys, and joins the flight of each missing one (`flight`). It then waits for an
//! outcome that is fresh enough, or for the lease to load the key itself. With several keys, it
//! loads those whose leases it gets, and only then waits for the others. A node does not say that a
//! lease is taken, so silence after the other replies counts as that.
//!
//! Each lease takes a request of its own, and only a `window` of them is in flight. Once the first
//! lease is due for renewal, the call loads what it has before it asks for more. So it never holds
//! more leases than it can renew.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    mem,
    panic::{AssertUnwindSafe, resume_unwind},
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use bytes::Bytes;
use futures_util::FutureExt;
use tokio::{
    sync::Semaphore,
    time::{Instant, timeout_at},
};
use tonic::Code;

use super::{
    Applied, BatchOutcome, Client, ClientError, FillOptions, GetResult, Operation, Refusal,
    breaker::{AWAY, Verdict},
    claim::{RENEWALS, Renewal},
    fill::{MAX_LEASES, renew},
    flight::{Flight, FlightKey, Lease, Outcome, Request, SharedError, Waiter},
    remote::lock,
    storing::{Loaded, settle},
    window::{MAX_IN_FLIGHT, State, Window},
};
use crate::proto::v1 as pb;

/// The longest time between the checks by which a waiting caller sees that the cluster is alive.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The least silence after which the other leases of a call count as taken.
const LEAST_SILENCE: Duration = Duration::from_millis(100);
/// The longest wait for the lease of a refresh.
const REFRESH_WAIT: Duration = Duration::from_secs(3);
/// The least time per key between two looks at all keys of a call.
const PAUSE_PER_KEY: Duration = Duration::from_micros(10);
/// Longer than any wait.
const NEVER: Duration = Duration::from_secs(30 * 365 * 24 * 3600);
/// The most operations of a batch.
const MAX_BATCH: usize = 1024;

tokio::task_local! {
    /// The calls within whose loaders the present future runs.
    static LOADERS: Vec<usize>;
}

/// How a call makes its errors, and which of them it shares with other calls.
pub(super) struct Errors<E> {
    pub(super) own: fn(ClientError) -> E,
    pub(super) share: fn(&E) -> Option<SharedError>,
    pub(super) accept: fn(SharedError) -> Option<E>,
    pub(super) accepts_panics: bool,
}

/// What a call does next for a key.
enum Step {
    /// The key is settled.
    Leave,
    /// The call loads the key, with its lease unless Larder is down or full.
    Load(Option<Lease>),
    Request,
    /// Waits for room in the window.
    Queue,
    /// Waits for a load in this process.
    Follow,
    /// Waits for the request.
    Wait,
}

/// Dropping it leaves the flights, and ends the leases.
pub(super) struct Loading<'a, E> {
    client: &'a Client,
    options: FillOptions,
    fill: pb::Fill,
    errors: Errors<E>,
    /// Whether a loader may leave a key out.
    may_lack: bool,
    asked: Instant,
    /// When `max_wait` is used up. Loads in this process move it.
    bound: Instant,
    /// A value may be due for a refresh.
    values: HashMap<Bytes, Bytes>,
    /// When the first of those expires.
    valid_until: Instant,
    /// With whether the key's shard has failed the first read.
    missing: HashMap<Bytes, bool>,
    waiter: Option<Arc<Waiter>>,
    joined: Vec<FlightKey>,
    window: Window,
    /// When the first of the taken leases is due for renewal.
    round_end: Instant,
    requested: HashSet<Bytes>,
    taken: Vec<(FlightKey, Option<Lease>)>,
}

impl<E> Drop for Loading<'_, E> {
    fn drop(&mut self) {
        self.taken.clear();
        self.joined.iter().for_each(|key| self.client.local.flights.leave(key, self.id()));
    }
}

impl<'a, E> Loading<'a, E> {
    pub(super) fn new(
        client: &'a Client,
        options: FillOptions,
        errors: Errors<E>,
        may_lack: bool,
    ) -> Result<Self, E> {
        let (asked, fill) = (Instant::now(), options.fill().map_err(errors.own)?);
        Ok(Self {
            client,
            options,
            fill,
            errors,
            may_lack,
            asked,
            bound: asked + options.max_wait.unwrap_or(NEVER).min(NEVER),
            values: HashMap::new(),
            valid_until: asked + NEVER,
            missing: HashMap::new(),
            waiter: None,
            joined: Vec::new(),
            window: Window::default(),
            round_end: asked + NEVER,
            requested: HashSet::new(),
            taken: Vec::new(),
        })
    }

    fn id(&self) -> usize {
        self.waiter.as_ref().map_or(0, |waiter| Arc::as_ptr(waiter).addr())
    }

    /// The values of the keys, which are distinct.
    pub(super) async fn run<F: Future<Output = Result<HashMap<Bytes, Bytes>, E>>>(
        mut self,
        keys: Vec<Bytes>,
        load: impl FnMut(Vec<Bytes>) -> F,
    ) -> Result<HashMap<Bytes, Bytes>, E> {
        let wanted = self.read(keys).await.map_err(self.errors.own)?;
        if let Some(key) = wanted.first().cloned()
            && let Err(error) = Box::pin(self.resolve(wanted, load)).await
        {
            if !self.missing.is_empty() || Instant::now() >= self.valid_until {
                return Err(error);
            }
            tracing::warn!(?key, "the refresh of a key has failed; returning its present value");
        }
        Ok(mem::take(&mut self.values))
    }

    /// Returns the keys that are missing, or due for a refresh.
    async fn read(&mut self, keys: Vec<Bytes>) -> Result<Vec<Bytes>, ClientError> {
        let (client, mut shards, mut wanted) = (self.client, BTreeMap::<_, Vec<_>>::new(), vec![]);
        for key in keys {
            shards.entry(client.pool.shard_of(&client.keyspace, &key)).or_default().push(key);
        }
        for part in shards.values().flat_map(|keys| keys.chunks(MAX_BATCH)) {
            let (sent, get) = (Instant::now(), |deadline| get(client, part, deadline));
            let results = if self.options.fail_open {
                client.read_or_skip(&part[0], self.bound, get).await?
            } else {
                Some(get(self.bound.min(sent + client.timeout)).await?)
            };
            let (is_away, mut results) = (results.is_none(), results.into_iter().flatten());
            for key in part {
                let Some(GetResult { found: Some(found), ttl, .. }) = results.next() else {
                    self.missing.insert(key.clone(), is_away);
                    wanted.push(key.clone());
                    continue;
                };
                self.values.insert(key.clone(), found.value);
                if let Some(ttl) = ttl.filter(|ttl| *ttl < self.options.refresh) {
                    self.valid_until = self.valid_until.min(sent + ttl);
                    wanted.push(key.clone());
                }
            }
        }
        client.local.counts.hits.fetch_add(self.values.len() as u64, Relaxed);
        client.local.counts.misses.fetch_add(self.missing.len() as u64, Relaxed);
        Ok(wanted)
    }

    fn join(&mut self, keys: Vec<Bytes>) -> Arc<Waiter> {
        let waiter = Arc::clone(self.waiter.insert(Arc::default()));
        self.window = Window::new(keys.len());
        let name = self.client.keyspace_or_default();
        self.joined = keys.into_iter().map(|key| (Arc::clone(&name), key)).collect();
        let mut flights = lock(&self.client.local.flights.0);
        for (index, key) in self.joined.iter().enumerate() {
            let caller = (Arc::clone(&waiter), index);
            flights.entry(key.clone()).or_default().callers.insert(self.id(), caller);
        }
        waiter
    }

    async fn resolve<F: Future<Output = Result<HashMap<Bytes, Bytes>, E>>>(
        &mut self,
        keys: Vec<Bytes>,
        mut load: impl FnMut(Vec<Bytes>) -> F,
    ) -> Result<(), E> {
        let (waiter, mut begun) = (self.join(keys), Instant::now());
        let (mut silence, mut load_at, mut look_at) = (LEAST_SILENCE, begun, begun);
        let interval = CHECK_INTERVAL.min(self.client.timeout / 2);
        let pause = PAUSE_PER_KEY * u32::try_from(self.joined.len()).unwrap_or(u32::MAX);
        loop {
            let (now, taken) = (Instant::now(), self.taken.len());
            let mut due = mem::take(&mut *lock(&waiter.changed));
            // Time alone can change what a key needs.
            if now >= look_at || now >= self.bound && self.window.asking().is_some() {
                due = self.window.pending.iter().copied().collect();
                look_at = now + interval.max(pause);
            }
            if taken == 0 {
                self.round_end = now + self.options.lease.min(NEVER) / RENEWALS;
            }
            self.step_all(due, now)?;
            if taken == 0 {
                let is_long = !self.window.queued.is_empty();
                let least = if is_long { CHECK_INTERVAL } else { LEAST_SILENCE };
                silence = (now - begun).clamp(least, CHECK_INTERVAL);
                load_at = now + NEVER;
            }
            if self.taken.len() > taken {
                load_at = self.bound.min(now + silence);
            }
            let end = load_at.min(now + interval);
            if !self.taken.is_empty() && (self.window.waiting.is_empty() || now >= load_at) {
                self.load_taken(&mut load).await?;
                (begun, look_at) = (Instant::now(), now);
            } else if self.window.pending.is_empty() {
                return Ok(());
            } else if let Some(asking) = self.window.asking() {
                if now >= self.bound {
                    return Err((self.errors.own)(too_late(&self.joined[asking].1)));
                }
                if timeout_at(end.min(self.bound), waiter.woken.notified()).await.is_err() {
                    for index in &self.window.waiting {
                        self.client.check_shard(&self.joined[*index].1);
                    }
                }
            } else {
                let _ = timeout_at(end, waiter.woken.notified()).await;
                self.bound += now.elapsed();
            }
        }
    }

    /// Takes the next step for the keys that are due, and for those that then have room.
    fn step_all(&mut self, due: Vec<usize>, now: Instant) -> Result<(), E> {
        let (client, mut due) = (self.client, due.into_iter());
        let is_open = self.taken.is_empty() || now < self.round_end;
        while let Some(index) = due.next().or(self.window.next_queued().filter(|_| is_open)) {
            if !self.window.pending.contains(&index) {
                continue;
            }
            let key = self.joined[index].clone();
            let has_room = is_open && self.window.has_room_for(index);
            let mut flights = lock(&client.local.flights.0);
            let step = self.step(&key.1, flights.entry(key.clone()).or_default(), now, has_room)?;
            drop(flights);
            let state = match step {
                Step::Leave => {
                    client.local.flights.leave(&key, self.id());
                    State::Done
                }
                Step::Load(lease) => {
                    self.taken.push((key, lease));
                    State::Done
                }
                Step::Request => {
                    let client = Client { session: None, ..client.clone() };
                    tokio::spawn(Request { client, key }.send(self.fill));
                    State::Requesting
                }
                Step::Queue => State::Queued,
                Step::Follow => State::Following,
                Step::Wait => State::Waiting,
            };
            self.window.set(index, state);
        }
        Ok(())
    }

    fn step(
        &mut self,
        key: &Bytes,
        flight: &mut Flight,
        now: Instant,
        has_room: bool,
    ) -> Result<Step, E> {
        let (is_missing, mut is_full) = (self.missing.contains_key(key), false);
        match flight.outcome.clone().filter(|(as_of, _)| self.asked < *as_of).map(|it| it.1) {
            Some(Outcome::Value(value)) => return Ok(self.settle(key, Some(value))),
            Some(Outcome::Absent) if self.may_lack => return Ok(self.settle(key, None)),
            Some(Outcome::Refused(_) | Outcome::Failed(_) | Outcome::Aborted) if !is_missing => {
                return Ok(Step::Leave);
            }
            Some(Outcome::Refused(error)) if error.is_no_room() => is_full = true,
            Some(Outcome::Refused(error)) => return Err((self.errors.own)(error)),
            Some(Outcome::Failed(error)) => (self.errors.accept)(error).map_or(Ok(()), Err)?,
            Some(Outcome::Aborted) if self.errors.accepts_panics => {
                return Err((self.errors.own)(aborted(key)));
            }
            Some(Outcome::Absent | Outcome::Aborted) | None => {}
        }
        if flight.is_loading(now) {
            let is_own = |ids: &Vec<_>| flight.loader.is_some_and(|(id, _)| ids.contains(&id));
            if is_missing && LOADERS.try_with(is_own).unwrap_or(false) {
                return Err((self.errors.own)(ClientError::Invalid(format!(
                    "the loader of {key:?} asks for that key, and would wait for itself; query \
                     the database there, or use another key"
                ))));
            }
            return Ok(if is_missing { Step::Follow } else { Step::Leave });
        }
        if flight.lease.is_some() || is_full || is_missing && self.is_down(key, flight, now)? {
            flight.loader = Some((self.id(), now + self.options.lease.min(NEVER) * MAX_LEASES));
            flight.publish(None);
            return Ok(Step::Load(flight.lease.take()));
        }
        // Only the caller that has asked for a refresh waits, and not for long.
        let has_requested = self.requested.contains(key);
        let is_early = now - self.asked < REFRESH_WAIT;
        let wants_lease = is_missing || !has_requested && (is_early || self.requested.is_empty());
        Ok(match flight.is_requesting {
            true if is_missing || has_requested && is_early => Step::Wait,
            false if wants_lease && !has_room => Step::Queue,
            false if wants_lease => {
                flight.is_requesting = true;
                self.requested.insert(key.clone());
                Step::Request
            }
            _ => Step::Leave,
        })
    }

    /// Whether the call loads the key without Larder. Without `fail_open`, it fails instead.
    fn is_down(&self, key: &Bytes, flight: &Flight, now: Instant) -> Result<bool, E> {
        let (fail_open, mut failure) = (self.options.fail_open, flight.failure.clone());
        if let Some(outage) = self.client.outage(key) {
            match outage.verdict() {
                Verdict::Away(_) if fail_open => return Ok(true),
                Verdict::Failing(_) if fail_open && now >= self.bound => return Ok(true),
                Verdict::Silent(_) if fail_open => {}
                Verdict::Away(error) | Verdict::Failing(error) | Verdict::Silent(error) => {
                    failure = Some((outage.since, error));
                }
                Verdict::Open | Verdict::Over => {}
            }
        }
        match failure.filter(|(since, _)| now - self.asked.max(*since) >= self.client.timeout) {
            Some((_, error)) if !fail_open => Err((self.errors.own)(error)),
            failure => Ok(failure.is_some() || self.missing.get(key) == Some(&true)),
        }
    }

    fn settle(&mut self, key: &Bytes, value: Option<Bytes>) -> Step {
        self.missing.remove(key);
        match value {
            Some(value) => self.values.insert(key.clone(), value),
            None => self.values.remove(key),
        };
        Step::Leave
    }

    async fn load_taken<F: Future<Output = Result<HashMap<Bytes, Bytes>, E>>>(
        &mut self,
        load: &mut impl FnMut(Vec<Bytes>) -> F,
    ) -> Result<(), E> {
        let (client, begun) = (self.client, Instant::now());
        let background = Client { session: None, ..client.in_background() };
        self.taken.sort_by(|one, other| one.0.cmp(&other.0));
        let keys: Vec<_> = self.taken.iter().map(|(key, _)| key.1.clone()).collect();
        if self.taken.iter().any(|(key, lease)| lease.is_none() && client.outage(&key.1).is_none())
        {
            tracing::warn!(key = ?keys[0], "loading without a lease; the value is not stored");
        }
        let slots = Arc::new(Semaphore::new(MAX_IN_FLIGHT));
        let start = |lease: &Lease| {
            let (key, token) = (lease.claim.name.clone(), lease.claim.token);
            let (client, slots) = (background.clone(), Arc::clone(&slots));
            Renewal(tokio::spawn(renew(client, key, token, lease.duration, lease.granted, slots)))
        };
        let renewals: Vec<_> = self.taken.iter().map(|(_, it)| it.as_ref().map(start)).collect();
        client.local.counts.loads.fetch_add(1, Relaxed);
        let mut loaders = LOADERS.try_with(Vec::clone).unwrap_or_default();
        loaders.push(self.id());
        let loading = LOADERS.scope(loaders, async { load(keys).await });
        let mut loaded = AssertUnwindSafe(loading).catch_unwind().await.unwrap_or_else(|panic| {
            self.share_panic(begun);
            resume_unwind(panic)
        });
        self.bound += begun.elapsed();
        let failed = loaded.as_ref().err().map(self.errors.share);
        client.local.counts.load_errors.fetch_add(u64::from(failed.is_some()), Relaxed);
        let (mut stores, mut unused) = (Vec::new(), Vec::new());
        for ((key, lease), renewal) in mem::take(&mut self.taken).into_iter().zip(renewals) {
            let value = loaded.as_mut().ok().and_then(|values| values.remove(&key.1));
            if let Some((Lease { claim, .. }, renewal)) = lease.zip(renewal) {
                match value.clone() {
                    Some(value) => stores.push(Loaded { claim, renewal, value }),
                    None => unused.push(claim),
                }
            }
            let outcome = match &failed {
                Some(shared) => shared.clone().map(Outcome::Failed),
                None => {
                    self.settle(&key.1, value.clone());
                    Some(value.map_or(Outcome::Absent, Outcome::Value))
                }
            };
            if let Some(flight) = lock(&client.local.flights.0).get_mut(&key) {
                flight.publish(outcome.map(|outcome| (begun, outcome)));
            }
            client.local.flights.leave(&key, self.id());
        }
        let wait = if self.options.fail_open { client.timeout.min(AWAY) } else { client.timeout };
        let end = self.bound.min(Instant::now() + wait);
        for task in settle(&background, stores, unused, self.options.ttl) {
            let _ = timeout_at(end, task).await;
        }
        loaded.map(drop)
    }

    fn share_panic(&self, begun: Instant) {
        self.client.local.counts.load_errors.fetch_add(1, Relaxed);
        let mut flights = lock(&self.client.local.flights.0);
        for (key, _) in &self.taken {
            if let Some(flight) = flights.get_mut(key) {
                flight.publish(Some((begun, Outcome::Aborted)));
            }
        }
    }
}

/// Reads keys of one shard.
async fn get(client: &Client, keys: &[Bytes], end: Instant) -> Result<Vec<GetResult>, ClientError> {
    let limited = || client.with_timeout(end.saturating_duration_since(Instant::now()));
    let mut batch = Vec::new().into_iter();
    if keys.len() > 1 {
        let gets = keys.iter().cloned().map(Operation::get).collect();
        batch = limited().batch(gets).await?.results.into_iter();
    }
    let mut results = Vec::with_capacity(keys.len());
    for key in keys {
        results.push(match batch.next() {
            Some(Ok(BatchOutcome::Get(result))) => result,
            // Also for a value that did not fit into the response of the batch.
            _ => limited().get(key.clone()).await?,
        });
    }
    client.replied(&keys[0]);
    Ok(results)
}

pub(super) fn too_late(key: &Bytes) -> ClientError {
    let message = format!(
        "neither the value of {key:?} nor its fill lease came within max_wait; another process may \
         be loading it, so try again"
    );
    refusal(Code::DeadlineExceeded, "MAX_WAIT", message)
}

fn aborted(key: &Bytes) -> ClientError {
    let message = format!("the loader of another caller has panicked for {key:?}");
    refusal(Code::Aborted, "LOAD_ABORTED", message)
}

fn refusal(code: Code, reason: &str, message: String) -> ClientError {
    let (reason, applied) = (reason.into(), Applied::No);
    let refusal = Refusal { code, reason, applied, message, leader: None, retry_after: None };
    ClientError::Refused(Box::new(refusal))
}
