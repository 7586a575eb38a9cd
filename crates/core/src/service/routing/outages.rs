//! Refuses requests at once while their shard is down.
//!
//! A request waits for a shard that elects a leader. If that fails for long, each request would
//! wait for its whole deadline, and so would the replies of healthy shards behind it.

use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::{Router, reports::REPORT_TIMEOUT, wire::consistency_of};
use crate::{
    error::{Error, Result},
    proto::link::call::Request,
    service::{Consistency, Ctx},
};

/// How long a shard must be down before its requests are refused. No election takes this long.
const LONG_OUTAGE: Duration = Duration::from_secs(5);
/// How long a request waits for a sign that the shard has just come back, before it is refused.
const PROBE_TIMEOUT: Duration = Duration::from_millis(20);

/// Since when no quorum of a shard has answered, and the latest error.
#[derive(Debug, Clone)]
pub(crate) struct Outage {
    pub(super) since: Instant,
    pub(crate) error: Error,
}

/// Whether a request fails without a quorum.
pub(super) fn needs_quorum(request: &Request) -> bool {
    match request {
        Request::Read(read) | Request::Heads(read) => {
            !matches!(consistency_of(read.freshness), Consistency::Local { .. })
        }
        Request::Redis(command) => {
            !matches!(consistency_of(command.freshness), Consistency::Local { .. })
        }
        Request::Write(_)
        | Request::RunOnLeader(_)
        | Request::RunChecked(_)
        | Request::Sessions(_)
        | Request::LearnFrom(_)
        | Request::FinishUpgrade(_) => true,
        Request::Claim(_)
        | Request::Changes(_)
        | Request::LastChanges(_)
        | Request::Outcome(_)
        | Request::Report(_)
        | Request::Words(_)
        | Request::Publish(_) => false,
    }
}

impl Router {
    /// The error of a shard that has been down for long. With `needs_quorum` false, one node that
    /// answers is enough.
    fn long_outage(&self, shard: u32, needs_quorum: bool) -> Option<Error> {
        let heard = self.heard.lock();
        let heard = heard.get(&shard).filter(|heard| needs_quorum || heard.silence.is_some())?;
        let outage = heard.outage.as_ref().filter(|outage| outage.since.elapsed() >= LONG_OUTAGE);
        outage.map(|outage| outage.error.clone())
    }

    /// Checks that another shard has not been down for long.
    ///
    /// # Errors
    /// `Unavailable`, with the shard and the cause.
    pub async fn check_up(&self, shard: u32, needs_quorum: bool) -> Result<()> {
        if self.long_outage(shard, needs_quorum).is_none()
            || !needs_quorum && self.nearest(shard).is_some()
        {
            return Ok(());
        }
        Box::pin(self.probe(shard)).await;
        self.long_outage(shard, needs_quorum).map_or(Ok(()), Err)
    }

    /// Asks a shard for its report, which ends the outage if it is confirmed. Concurrent callers
    /// share one request.
    async fn probe(&self, shard: u32) {
        let called = Instant::now();
        let Some(probed) = self.probed.get(shard as usize) else { return };
        let mut probed = probed.lock().await;
        if probed.is_none_or(|asked| asked < called) {
            *probed = Some(Instant::now());
            // `ask` records an answer. The short timeout cancels it, so that silence records
            // nothing.
            let asked = self.ask(shard, false, Ctx::within(REPORT_TIMEOUT));
            drop(timeout(PROBE_TIMEOUT, asked).await);
        }
    }

    /// Notes that a quorum of a shard has answered.
    pub(super) fn end_outage(&self, shard: u32) {
        self.heard.lock().entry(shard).and_modify(|heard| heard.outage = None);
    }

    /// Checks that the target of a frozen keyspace has not been down for long.
    pub(super) async fn check_target(&self, keyspace: u32, partition: Option<u8>) -> Result<()> {
        let moving = self.with_table(|table| {
            let partition = table.is_spread(keyspace).then(|| partition.unwrap_or(0));
            let placement = table.placement_at(keyspace, partition)?;
            Some((placement.name.to_owned(), placement.target()?))
        });
        let Some((name, target)) = moving.flatten() else { return Ok(()) };
        self.check_up(target, true).await.map_err(|error| {
            Error::Unavailable(format!(
                "keyspace {name} is frozen for its move, until shard {target} is back: {}",
                cause(&error)
            ))
        })
    }
}

/// The cause of an error, without the advice for clients.
pub(crate) fn cause(error: &Error) -> String {
    match error {
        Error::Unavailable(why)
        | Error::ResourceExhausted(why)
        | Error::OutcomeUnknown(why)
        | Error::DeadlineExceeded(why) => why.clone(),
        other => other.to_string(),
    }
}
