//! Takeover: whether a recovered cluster may replace the old cluster of its shard.
//!
//! The old cluster may come back with a quorum before the other shards have admitted the recovered
//! one. They then write to it again, and a takeover would lose those writes. So:
//!
//! 1. A shard does not admit a recovered cluster if it has had a contact (`contacts`) with the old
//!    one since the recovery.
//! 2. A write may race with the admission. So the recovered cluster then asks each node of that
//!    shard for its contacts, before it counts the shard as heard.
//! 3. At any such contact, the recovered cluster gives up for good. It has served nothing.
//!
//! Shards compare ages, not dates, so their clocks need not agree.

use std::sync::atomic::Ordering::Relaxed;

use tokio::time::Instant;

use super::{Router, reports::REPORT_TIMEOUT};
use crate::{
    error::{Error, Result},
    proto::link::{Contact, Report},
    service::Ctx,
    state::ShardTable,
};

/// Why a cluster that has given up does not serve.
pub(super) const ABANDONED: &str = "the recovery was given up, because the old cluster served \
    again after it and may have newer writes; start the old nodes, and let this node join them with \
    an empty data directory; if they say that they were replaced, first run `larder recover` on one \
    of them; if they are lost for good, run `larder recover` here again, which loses those writes";

impl Router {
    /// The time since this cluster's recovery; `None` unless it waits for its takeover.
    pub(crate) fn recovery_age_ms(&self) -> Option<u64> {
        let recovered_at = self.with_table(ShardTable::recovered_at)??;
        let now = self.host.peers().clock().wall();
        Some(now.0.saturating_sub(recovered_at.0).max(0).cast_unsigned())
    }

    /// Whether `cluster`, the recovered cluster of another shard, must not be admitted: this node
    /// has had a contact with the old cluster since the recovery. `report` arrived at `got_at`.
    pub(crate) fn is_outdated(
        &self,
        shard: u32,
        cluster: [u8; 16],
        report: &Report,
        got_at: Instant,
    ) -> bool {
        report.recovery_age_ms.is_some_and(|age_ms| {
            let age_ms = age_ms.saturating_add(got_at.elapsed().as_millis() as u64);
            has_rival(&self.contacts(), shard, cluster, age_ms)
        })
    }

    /// Checks that another shard's report has no contact with the old cluster since this cluster's
    /// recovery. `age_ms` is [`Self::recovery_age_ms`] from before the report was requested. If the
    /// check fails, the leader gives up the takeover.
    pub(crate) fn check_takeover(&self, report: &Report, age_ms: Option<u64>) -> Result<()> {
        let Some((own, age_ms)) = self.own_cluster().zip(age_ms) else { return Ok(()) };
        if !has_rival(&report.contacts, self.number, own.0, age_ms) {
            return Ok(());
        }
        if self.node()?.is_leader() && self.recovery_age_ms().is_some() {
            self.is_abandoned.store(true, Relaxed);
            self.fence();
        }
        Err(Error::Unavailable(format!("shard {}: {ABANDONED}", self.number)))
    }

    /// Runs that check on all reachable nodes of a shard that has admitted this cluster (rule 2).
    pub(super) async fn confirm_takeover(&self, shard: u32, ctx: Ctx) -> Result<()> {
        let Some(age_ms) = self.recovery_age_ms() else { return Ok(()) };
        let ctx = Ctx::within(REPORT_TIMEOUT.min(ctx.timeout / 2));
        let reports = self.reports_of_nodes(shard, ctx).await;
        reports.iter().try_for_each(|(report, _)| self.check_takeover(report, Some(age_ms)))?;
        if reports.iter().all(|(report, _)| report.table.is_empty()) {
            return Err(Error::Unavailable(format!("shard {shard} is unreachable")));
        }
        self.check_fence()
    }

    /// Whether this node knows that its cluster has given up its takeover.
    pub(crate) fn is_abandoned(&self) -> bool {
        self.is_abandoned.load(Relaxed)
            || self.with_table(ShardTable::cluster) == Some(ShardTable::ABANDONED)
    }
}

/// Whether another cluster of a shard has served within the last `age_ms`.
fn has_rival(contacts: &[Contact], shard: u32, cluster: [u8; 16], age_ms: u64) -> bool {
    contacts.iter().any(|contact| {
        contact.shard == shard && contact.cluster[..] != cluster && contact.age_ms < age_ms
    })
}
