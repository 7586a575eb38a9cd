//! A circuit breaker for each shard, which tells loads when to go without Larder.
//!
//! A call that fails, is late or is dropped only raises a suspicion, because its deadline may be
//! too short for a healthy cluster. The verdict comes from probes, which have a timeout of their
//! own. They go on until the shard replies, so no call has to try whether it is back.
//!
//! A slow link is silent for a while too. So silence proves nothing until the shard is away, and a
//! second probe waits that long for its reply.

use std::{
    collections::HashMap,
    pin::pin,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::select;
use tokio::{
    runtime::Handle,
    sync::watch,
    time::{Instant, sleep, sleep_until, timeout_at},
};

use super::{Client, ClientError, ElementsType, Look, Part, claim::is_outage, remote::lock};

/// The time without a reply after which a shard is away. A failover takes less.
pub(super) const AWAY: Duration = Duration::from_secs(3);
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// The least time between two probes of a shard.
const PROBE_PAUSE: Duration = Duration::from_millis(250);
/// A probe that ends this much too late proves only that this process was stalled. But a process
/// that always stalls needs a verdict too, so only some probes are excused.
const STALL: Duration = Duration::from_millis(200);
const MAX_EXCUSES: u32 = 3;

#[derive(Debug, Default)]
pub(super) struct Breaker {
    outages: Mutex<Vec<Arc<Outage>>>,
    /// When a waiting call has last caused a probe, by shard.
    checked: Mutex<HashMap<u32, Instant>>,
}

/// A suspicion against the shard of a key. Which shard that is may become known only later.
#[derive(Debug)]
pub(super) struct Outage {
    keyspace: Arc<str>,
    key: Bytes,
    pub(super) since: Instant,
    verdict: watch::Sender<Verdict>,
}

/// What the probes have found.
#[derive(Debug, Clone)]
pub(super) enum Verdict {
    Open,
    /// No reply so far, which a slow link explains too.
    Silent(ClientError),
    Failing(ClientError),
    Away(ClientError),
    Over,
}

impl Outage {
    pub(super) fn verdict(&self) -> Verdict {
        self.verdict.borrow().clone()
    }

    async fn wait(&self, end: Instant, is_enough: impl FnMut(&Verdict) -> bool) {
        let _ = timeout_at(end, self.verdict.subscribe().wait_for(is_enough)).await;
    }
}

impl Breaker {
    fn end(&self, outage: &Arc<Outage>) {
        lock(&self.outages).retain(|one| !Arc::ptr_eq(one, outage));
        outage.verdict.send_replace(Verdict::Over);
    }
}

/// Raises a suspicion if a read is dropped before its reply.
struct Unanswered<'a>(Option<(&'a Client, &'a Bytes, Instant)>);

impl Drop for Unanswered<'_> {
    fn drop(&mut self) {
        if let Some((client, key, since)) = self.0
            && Handle::try_current().is_ok()
        {
            client.suspect(key, since);
        }
    }
}

/// Ends the outage with the task of its probes, also if the runtime stops.
struct Prober {
    client: Client,
    /// With a longer timeout.
    patient: Client,
    outage: Arc<Outage>,
}

impl Drop for Prober {
    fn drop(&mut self) {
        self.client.local.breaker.end(&self.outage);
    }
}

impl Prober {
    async fn probe(self) {
        select(pin!(self.judge()), pin!(self.await_reply())).await;
    }

    /// Unlike a Get, a count transfers no value. WRONG_TYPE is as good as any response.
    async fn failure(&self, client: &Client) -> Option<ClientError> {
        let count = Look::Count(Part::Places(0, 0));
        client
            .look(self.outage.key.clone(), ElementsType::List, count)
            .await
            .err()
            .filter(is_outage)
    }

    async fn await_reply(&self) {
        loop {
            sleep(PROBE_PAUSE).await;
            if self.failure(&self.patient).await.is_none() {
                return;
            }
        }
    }

    async fn judge(&self) {
        let Self { client, outage, .. } = self;
        // The probes end with the last client that is not one of a prober's two.
        let is_used =
            || Arc::strong_count(&client.local) > 2 * lock(&client.local.breaker.outages).len();
        // Only the time in which this process could have heard a reply counts.
        let (mut since, mut excuses) = (outage.since, 0);
        if since.elapsed() + PROBE_TIMEOUT > AWAY + STALL {
            since = Instant::now();
        }
        while is_used() && !matches!(outage.verdict(), Verdict::Over) {
            let begun = Instant::now();
            let Some(error) = self.failure(client).await else { return };
            if begun.elapsed() > PROBE_TIMEOUT + STALL && excuses < MAX_EXCUSES {
                since += begun.elapsed();
                excuses += 1;
                continue;
            }
            outage.verdict.send_modify(|verdict| match verdict {
                Verdict::Over | Verdict::Away(_) => {}
                Verdict::Open | Verdict::Silent(_)
                    if since.elapsed() < AWAY && is_silence(&error) =>
                {
                    *verdict = Verdict::Silent(error);
                }
                _ if since.elapsed() < AWAY => *verdict = Verdict::Failing(error),
                _ => {
                    tracing::warn!(key = ?outage.key, %error, "fail_open skips this key's shard");
                    *verdict = Verdict::Away(error);
                }
            });
            sleep_until(begun + PROBE_PAUSE).await;
        }
    }
}

fn is_silence(error: &ClientError) -> bool {
    error.is_deadline_exceeded() || matches!(error, ClientError::Broken(_))
}

impl Client {
    /// The suspicion against the key's shard, if there is one.
    pub(super) fn outage(&self, key: &[u8]) -> Option<Arc<Outage>> {
        self.find_outage(&lock(&self.local.breaker.outages), key)
    }

    fn find_outage(&self, outages: &[Arc<Outage>], key: &[u8]) -> Option<Arc<Outage>> {
        let shard = |outage: &Outage| self.pool.shard_of(&outage.keyspace, &outage.key);
        outages.iter().find(|one| shard(one) == self.pool.shard_of(&self.keyspace, key)).cloned()
    }

    /// Acquits the key's shard. Any reply does, because a busy client's probes may be late too.
    pub(super) fn replied(&self, key: &[u8]) {
        if let Some(outage) = self.outage(key) {
            self.local.breaker.end(&outage);
        }
    }

    /// Probes the shard of a call that waits for another client, and so hears nothing.
    pub(super) fn check_shard(&self, key: &Bytes) {
        let (shard, now) = (self.pool.shard_of(&self.keyspace, key), Instant::now());
        let mut checked = lock(&self.local.breaker.checked);
        if checked.get(&shard).is_none_or(|at| now - *at > PROBE_PAUSE) {
            checked.insert(shard, now);
            drop(checked);
            self.suspect(key, now);
        }
    }

    fn suspect(&self, key: &Bytes, since: Instant) -> Arc<Outage> {
        let mut outages = lock(&self.local.breaker.outages);
        if let Some(outage) = self.find_outage(&outages, key) {
            return outage;
        }
        let (keyspace, verdict) = (Arc::clone(&self.keyspace), watch::Sender::new(Verdict::Open));
        let outage = Arc::new(Outage { keyspace, key: key.clone(), since, verdict });
        outages.push(Arc::clone(&outage));
        drop(outages);
        let client = Self { session: None, ..self.with_timeout(PROBE_TIMEOUT) };
        // An attempt may get only half of the timeout.
        let patient = client.with_timeout(2 * AWAY);
        tokio::spawn(Prober { client, patient, outage: Arc::clone(&outage) }.probe());
        outage
    }

    /// Calls `read` with a deadline. `None` if the caller should load without Larder: the shard is
    /// away, or is known to fail once the timeout has passed. No wait passes `limit`.
    pub(super) async fn read_or_skip<T, F: Future<Output = Result<T, ClientError>>>(
        &self,
        key: &Bytes,
        limit: Instant,
        read: impl Fn(Instant) -> F,
    ) -> Result<Option<T>, ClientError> {
        let begun = Instant::now();
        let patience = limit.min(begun + self.timeout);
        let (outage, failure) = match self.outage(key) {
            Some(outage) if !matches!(outage.verdict(), Verdict::Open) => (outage, None),
            _ => {
                let mut unanswered = Unanswered(Some((self, key, begun)));
                let mut reading = pin!(read(patience.min(begun + AWAY - PROBE_TIMEOUT)));
                // Its attempts are too short for a slow link, so the probes begin meanwhile.
                let first = match timeout_at(begun + PROBE_TIMEOUT, &mut reading).await {
                    Ok(first) => first,
                    Err(_) => {
                        self.suspect(key, begun);
                        reading.await
                    }
                };
                unanswered.0 = None;
                match first {
                    Err(error) if is_outage(&error) => (self.suspect(key, begun), Some(error)),
                    done => return done.map(Some),
                }
            }
        };
        outage.wait(patience, |verdict| matches!(verdict, Verdict::Away(_) | Verdict::Over)).await;
        // No deadline, however short, makes a node refuse a connection.
        let failure = failure.filter(|error| !matches!(error, ClientError::Unreachable(_)));
        if failure.is_some() || matches!(outage.verdict(), Verdict::Silent(_)) {
            let is_known = |verdict: &_| !matches!(verdict, Verdict::Open | Verdict::Silent(_));
            outage.wait(limit, is_known).await;
        }
        match (outage.verdict(), failure) {
            (Verdict::Over, _) => read(limit.min(Instant::now() + self.timeout)).await.map(Some),
            (Verdict::Open, Some(error)) | (Verdict::Silent(error), _) => Err(error),
            _ => Ok(None),
        }
    }
}
