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

use tokio::time::{Instant, sleep};
use tonic::Code;

use crate::client::{BatchOutcome, Client, ClientError, Operation};

/// The pause before writes are sent again. The client itself has retried before.
const AGAIN: Duration = Duration::from_millis(200);

/// The result of each operation of a batch.
type Results = Vec<Result<BatchOutcome, ClientError>>;

/// The clients for one keyspace.
#[derive(Clone)]
pub(super) struct Sender {
    /// Writes exactly once.
    pub(super) once: Client,
    plain: Client,
    keyspace: Arc<str>,
    patience: Duration,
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
        let (once, plain) = (self.once.keyspace(name), self.plain.keyspace(name));
        Self {
            once,
            plain,
            keyspace: name.into(),
            patience: self.patience,
            is_spread: Arc::default(),
        }
    }

    /// The result of each write. Their keys must differ. One invalid operation makes a node refuse
    /// its whole batch, so they are then sent one by one.
    pub(super) async fn send_each(&self, writes: Vec<Operation>) -> Result<Results, ClientError> {
        if writes.is_empty() {
            return Ok(Vec::new());
        }
        match self.send(&writes).await {
            Err(error) if error.code() == Code::InvalidArgument => {}
            results => return results,
        }
        let mut results = Vec::with_capacity(writes.len());
        for write in writes {
            match self.once.batch(vec![write]).await {
                Ok(answer) => results.extend(answer.results),
                Err(error) if error.code() == Code::InvalidArgument => results.push(Err(error)),
                Err(error) => return Err(error),
            }
        }
        Ok(results)
    }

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

/// Sends writes without a session. Those that a retry may help are sent again until `patience`
/// ends, so they must be safe to repeat.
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
        if open.is_empty() || Instant::now() + AGAIN >= until {
            return Ok(results);
        }
        sleep(AGAIN).await;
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
