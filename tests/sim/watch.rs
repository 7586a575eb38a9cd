//! The judge of watches. One watch of a counter lasts for the whole run, and gets each value once
//! and in order. It resumes at another node after each error, and sometimes without one.
//! It gets nothing of a transaction that aborts.
//!
//! The judge leaves a stream only after it has delivered. So a stream that stays silent prevents
//! all verdicts, which fails the run once the faults have ended.

use std::time::Duration;

use larder::proto::v1::{self as pb, batch_operation::Operation};
use rand::random_ratio;
use tokio::{sync::Mutex, time::Instant};
use tonic::{Code, Status, Streaming};

use super::judges::{ATTEMPT, Step};
use crate::{
    harness::{Rpc, within},
    shards::support::{bytes, ensure, increment, set, text},
};

const KEYSPACE: &str = "1";
const KEY: &str = "watched";
/// The codes after which docs/stubs.md resumes a watch.
const RESUMABLE: [Code; 5] =
    [Code::Unavailable, Code::Unknown, Code::Internal, Code::Cancelled, Code::DeadlineExceeded];
/// In this time, the clients of a run write far less than the history holds.
const HISTORY: Duration = Duration::from_secs(15);

pub struct Watch {
    progress: Mutex<Progress>,
    /// Whether a move or a recovery may end the history, and change the revisions.
    may_lose_history: bool,
}

#[derive(Default)]
struct Progress {
    stream: Option<Streaming<pb::WatchResponse>>,
    position: Option<pb::WatchPosition>,
    last_value: i64,
    /// The watch has all changes from before this moment.
    complete_at: Option<Instant>,
}

impl Watch {
    pub fn new(may_lose_history: bool) -> Self {
        Self { progress: Mutex::default(), may_lose_history }
    }

    /// Increments the counter, and follows the watch up to the sum. A timeout loses no response.
    pub async fn judge(&self, writer: &Rpc, next_node: &Rpc) -> Step {
        let (mut progress, begun) = (self.progress.lock().await, Instant::now());
        if random_ratio(1, 3) && writer.send(within(ATTEMPT, aborting())).await.is_ok() {
            return Some(Err("a transaction has incremented a text".into()));
        }
        let written = writer.send(within(ATTEMPT, increment(KEYSPACE, KEY, None))).await.ok()?;
        while progress.last_value < written.value {
            let has_passed =
                |at: pb::WatchPosition| at.changes == 0 && at.revision >= written.version;
            if !self.may_lose_history && progress.position.is_some_and(has_passed) {
                return Some(Err(format!("the watch has passed {} in silence", written.value)));
            }
            let recorded = match progress.next(next_node).await {
                Ok(response) => progress.record(response),
                Err(status) => return self.judge_end(&mut progress, &status).err().map(Err),
            };
            if recorded.is_err() {
                return Some(recorded);
            }
        }
        progress.complete_at = Some(begun);
        progress.stream.take_if(|_| random_ratio(1, 4));
        Some(Ok(()))
    }

    fn judge_end(&self, progress: &mut Progress, status: &Status) -> Result<(), String> {
        progress.stream = None;
        if status.code() != Code::OutOfRange {
            return ensure(RESUMABLE.contains(&status.code()), format!("it ends with {status}"));
        }
        progress.position = None;
        let lag = progress.complete_at.take().map_or(Duration::MAX, |at| at.elapsed());
        let may_end = self.may_lose_history || lag > HISTORY;
        ensure(may_end, format!("it lags by at most {lag:?}, and ends with {status}"))
    }
}

/// A transaction that increments the counter, and then aborts.
fn aborting() -> pb::TxnRequest {
    let text = format!("{{{KEY}}}text");
    let then = [
        Operation::Increment(increment("", KEY, None)),
        Operation::Set(set("", &text, "no number")),
        Operation::Increment(increment("", &text, None)),
    ];
    let then = then.map(|one| pb::BatchOperation { operation: Some(one) }).into();
    pb::TxnRequest { keyspace: KEYSPACE.into(), then, ..Default::default() }
}

impl Progress {
    async fn next(&mut self, node: &Rpc) -> Result<pb::WatchResponse, Status> {
        let stream = match &mut self.stream {
            Some(stream) => stream,
            closed @ None => {
                let (keyspace, key, after) = (KEYSPACE.into(), bytes(KEY), self.position);
                let ranges = vec![pb::WatchRange { keyspace, key, ..Default::default() }];
                let present = after.is_none();
                let request = pb::WatchRequest { ranges, after, present, ..Default::default() };
                closed.insert(node.cache().watch(request).await?.into_inner())
            }
        };
        stream.message().await?.ok_or_else(|| Status::unavailable("the stream has ended"))
    }

    fn record(&mut self, response: pb::WatchResponse) -> Result<(), String> {
        for change in response.changes {
            let (reason, last) = (change.reason(), self.last_value);
            let value = text(&change.entry.unwrap_or_default().value).parse().unwrap_or(0);
            let follows = match reason {
                pb::ChangeReason::Present => self.position.is_none() && value >= last,
                _ => reason == pb::ChangeReason::Set && value == last + 1,
            };
            ensure(follows, format!("the watch got {value} ({reason:?}) after {last}"))?;
            self.last_value = value;
        }
        self.position = response.position.or(self.position);
        Ok(())
    }
}
