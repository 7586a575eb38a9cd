//! Sends the batches of [`Bulk`](super::bulk::Bulk) to one keyspace.
//!
//! A batch is applied exactly once, in a session. In a spread keyspace, such a batch needs keys of
//! one hash slot, and a request for each slot would take many times as long. So batches go there
//! without a session, and writes with an unknown outcome are sent again. A repeated write may then
//! replace what another client has written in between, or count its own key as one that existed.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use tokio::time::{Instant, sleep};
use tonic::Code;

use super::{
    bulk_key::{BulkKey, Expiry, set, size},
    long_ttl,
};
use crate::{
    client::{BatchOutcome, Client, ClientError, Condition, Operation, SetOptions, Ttl},
    state::{DEFAULT_KEYSPACE_NAME, ValueSize},
};

/// The pause before writes are sent again. The client itself has retried before.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// The result of each operation of a batch.
type Results = Vec<Result<BatchOutcome, ClientError>>;

/// A key whose write has ended.
pub(super) struct KeyResult {
    pub(super) key: Bytes,
    pub(super) size: ValueSize,
    pub(super) outcome: KeyOutcome,
}

/// What has become of a key.
pub(super) enum KeyOutcome {
    /// It has this version.
    Written(u64),
    /// It existed, and has kept its value.
    Kept,
    /// It had expired before it was sent.
    Expired,
    /// See [`is_due_to_key`].
    Refused(ClientError),
}

/// Whether an error says nothing about the writes of other keys: the key is invalid in this
/// cluster, or there is no memory for it.
pub(super) fn is_due_to_key(error: &ClientError) -> bool {
    error.code() == Code::InvalidArgument || error.is_no_room()
}

/// The shortest name of a keyspace, because each operation of a batch repeats it.
pub(super) fn shortest(keyspace: &str) -> &str {
    if keyspace == DEFAULT_KEYSPACE_NAME { "" } else { keyspace }
}

/// The clients for one keyspace.
#[derive(Clone)]
pub(super) struct Sender {
    /// Writes exactly once, in a session.
    pub(super) once: Client,
    /// Has no session.
    pub(super) plain: Client,
    keyspace: Arc<str>,
    patience: Duration,
    /// Set once a batch has failed because the keyspace is spread. Later batches use `plain`.
    is_spread: Arc<AtomicBool>,
}

impl Sender {
    /// Retries for as long as `patience`. The client must have no session.
    pub(super) fn new(client: &Client, patience: Duration) -> Self {
        let plain = client.with_timeout(patience);
        let (keyspace, is_spread) = Default::default();
        Self { once: plain.exactly_once(), plain, keyspace, patience, is_spread }
    }

    /// The same session in another keyspace.
    pub(super) fn keyspace(&self, name: &str) -> Self {
        let (once, plain) =
            (self.once.keyspace(shortest(name)), self.plain.keyspace(shortest(name)));
        Self {
            once,
            plain,
            keyspace: name.into(),
            patience: self.patience,
            is_spread: Arc::default(),
        }
    }

    /// Writes a batch of distinct keys, and returns the outcome of each.
    pub(super) async fn store(
        &self,
        keys: Vec<BulkKey>,
        replace: bool,
    ) -> Result<Vec<KeyResult>, ClientError> {
        let condition = if replace { Condition::None } else { Condition::IfAbsent };
        let now = Instant::now();
        let count = keys.len();
        let (mut results, mut writes, mut sent) =
            (Vec::with_capacity(count), Vec::with_capacity(count), Vec::with_capacity(count));
        for BulkKey { key, value, expiry } in keys {
            let size = size(&value);
            let Some(ttl) = first_ttl(expiry, now, replace) else {
                results.push(KeyResult { key, size, outcome: KeyOutcome::Expired });
                continue;
            };
            sent.push((key.clone(), size, expiry.ttl(now).unwrap_or_default()));
            writes.push(set(key, value, SetOptions { condition, ttl, return_previous: false }));
        }
        for ((key, size, ttl), result) in sent.into_iter().zip(self.send_each(writes).await?) {
            let outcome = match result {
                Ok(BatchOutcome::Set(set)) => {
                    long_ttl::extend(&self.once, &key, ttl).await?;
                    KeyOutcome::Written(set.version)
                }
                Ok(other) => {
                    return Err(ClientError::BadAnswer(format!("a Set was answered by {other:?}")));
                }
                Err(error) if error.is_condition_failed() => KeyOutcome::Kept,
                Err(error) if is_due_to_key(&error) => KeyOutcome::Refused(error),
                Err(error) => return Err(error),
            };
            results.push(KeyResult { key, size, outcome });
        }
        Ok(results)
    }

    /// Sends writes as one batch, and returns the result of each. One invalid write makes a node
    /// refuse the whole batch, so the writes are then sent one by one.
    async fn send_each(&self, writes: Vec<Operation>) -> Result<Results, ClientError> {
        if writes.is_empty() {
            return Ok(Vec::new());
        }
        match self.send(&writes).await {
            Err(error) if is_due_to_key(&error) && writes.len() == 1 => {
                return Ok(vec![Err(error)]);
            }
            Err(error) if is_due_to_key(&error) => {}
            results => return results,
        }
        let mut results = Vec::with_capacity(writes.len());
        for write in writes {
            match self.once.batch(vec![write]).await {
                Ok(answer) => results.extend(answer.results),
                Err(error) if is_due_to_key(&error) => results.push(Err(error)),
                Err(error) => return Err(error),
            }
        }
        Ok(results)
    }

    /// Sends one batch: in the session, or without one if the keyspace is spread.
    async fn send(&self, writes: &[Operation]) -> Result<Results, ClientError> {
        if !self.is_spread.load(Relaxed) {
            match self.once.batch(writes.to_vec()).await {
                Err(error) if self.is_due_to_spread(&error).await => {
                    self.is_spread.store(true, Relaxed)
                }
                answer => return answer.map(|answer| answer.results),
            }
        }
        send_until_known(&self.plain, writes, self.patience).await
    }

    /// Whether a batch has failed because the keyspace is spread. After a broken connection, the
    /// client reports the refusal of its second attempt as an unknown outcome.
    async fn is_due_to_spread(&self, error: &ClientError) -> bool {
        if !error.is_outcome_unknown() {
            return error.is_cross_slot();
        }
        let shards = self.plain.shards().await;
        shards.is_ok_and(|all| all.spread.iter().any(|spread| spread.name == *self.keyspace))
    }
}

/// The TTL for the write of a key, before `long_ttl` extends it. `None` if the key has expired and
/// need not be written.
fn first_ttl(expiry: Expiry, now: Instant, replace: bool) -> Option<Ttl> {
    const LEAST: Duration = Duration::from_millis(1);
    let Some(left) = expiry.ttl(now) else { return Some(Ttl::Never) };
    // A former value must not outlive the one that replaces it.
    let left = if replace { left.max(LEAST) } else { left };
    (left >= LEAST).then(|| Ttl::After(long_ttl::first(left)))
}

/// Sends writes without a session. For up to `patience`, resends each write whose outcome is
/// unknown or whose shard is unavailable. So the writes must be safe to repeat.
async fn send_until_known(
    client: &Client,
    writes: &[Operation],
    patience: Duration,
) -> Result<Results, ClientError> {
    let until = Instant::now() + patience;
    let mut results = attempt(client, writes.to_vec()).await?;
    loop {
        let is_open = |at: &usize| results[*at].as_ref().is_err_and(may_be_sent_again);
        let open: Vec<_> = (0..results.len()).filter(is_open).collect();
        if open.is_empty() || Instant::now() + RETRY_PAUSE >= until {
            return Ok(results);
        }
        sleep(RETRY_PAUSE).await;
        let again = attempt(client, open.iter().map(|at| writes[*at].clone()).collect()).await?;
        open.into_iter().zip(again).for_each(|(at, result)| results[at] = result);
    }
}

/// Sends one batch. If a retry may help the whole batch, each write has that error.
async fn attempt(client: &Client, writes: Vec<Operation>) -> Result<Results, ClientError> {
    let count = writes.len();
    match client.batch(writes).await {
        Err(error) if may_be_sent_again(&error) => Ok(vec![Err(error); count]),
        answer => answer.map(|answer| answer.results),
    }
}

fn may_be_sent_again(error: &ClientError) -> bool {
    error.is_outcome_unknown() || error.is_unavailable()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_that_expires_on_its_way_takes_the_former_value_with_it() {
        let now = Instant::now();
        let after = |ms| Some(Ttl::After(Duration::from_millis(ms)));
        assert_eq!(first_ttl(Expiry::At(now), now, true), after(1));
        assert_eq!(first_ttl(Expiry::At(now), now, false), None);
        assert_eq!(first_ttl(Expiry::At(now + Duration::from_secs(3)), now, true), after(3000));
        assert_eq!(first_ttl(Expiry::Never, now, false), Some(Ttl::Never));
    }
}
