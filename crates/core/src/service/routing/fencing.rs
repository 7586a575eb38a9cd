//! Fencing: keeps requests away from a cluster that was replaced, and has come back.
//!
//! Such a cluster has a quorum, the addresses of its shard, and old data. So the shard table names
//! one *admitted* cluster for each shard, and keeps a *tombstone* for each replaced one. Each node
//! names its cluster when a link opens, and callers send data only to the admitted cluster. The
//! replaced cluster stops serving for good once it finds its tombstone in another shard's table.
//!
//! If several clusters reply at a shard's addresses, this file also chooses whose report counts.

use std::sync::{Arc, atomic::Ordering::Relaxed};

use bytes::Bytes;
use futures::future::join_all;
use tokio::time::Instant;

use super::{
    Router,
    link::Link,
    reports::{REPORT_TIMEOUT, table_of},
    takeover::ABANDONED,
    wire::decode,
};
use crate::{
    error::{Error, Result},
    planted::{self, Bug},
    proto::link::{AskReport, Report, call::Request},
    service::Ctx,
    state::ShardTable,
    store::ClusterId,
};

/// Why a replaced cluster does not serve.
const REPLACED: &str = "another cluster has replaced this one, so its data are \
    outdated; stop its nodes, and let them join that cluster with empty data directories";

/// Why a node of another shard gets no call.
pub(super) fn not_admitted(shard: u32, cluster: [u8; 16]) -> String {
    format!(
        "its cluster {} was replaced, or is not admitted yet; make sure that the setting `shards` \
         names a running node of the current cluster of shard {shard}",
        ClusterId(cluster)
    )
}

/// A node's report that its majority has confirmed.
struct Candidate {
    table: ShardTable,
    report: Report,
    link: Arc<Link>,
}

impl Router {
    /// The id of this node's cluster; `None` until it has one.
    pub fn own_cluster(&self) -> Option<ClusterId> {
        self.host.peers().cluster()
    }

    /// The cluster that this shard has admitted as another shard.
    pub fn admitted(&self, shard: u32) -> Option<ClusterId> {
        self.with_table(|table| table.cluster_of(shard))?.map(ClusterId)
    }

    /// Whether this node knows that its cluster was replaced.
    pub(crate) fn is_replaced(&self) -> bool {
        self.is_replaced.load(Relaxed) || self.with_table(ShardTable::is_fenced) == Some(true)
    }

    /// Why a fenced node does not serve.
    pub(super) fn why_fenced(&self) -> &'static str {
        if self.is_abandoned() { ABANDONED } else { REPLACED }
    }

    /// Makes this node refuse requests. A leader later commits that for all members, when it
    /// proposes its settings.
    pub(crate) fn fence(&self) {
        if !planted::has(Bug::ReplacedReturns) && !self.is_replaced.swap(true, Relaxed) {
            tracing::warn!("{}", self.why_fenced());
        }
    }

    /// Refuses a request after [`Self::fence`]. Needs no quorum, and passes without a lock.
    pub(crate) fn check_fence(&self) -> Result<()> {
        match self.is_replaced.load(Relaxed) {
            true => {
                Err(Error::Unavailable(format!("shard {}: {}", self.number, self.why_fenced())))
            }
            false => Ok(()),
        }
    }

    /// Whether this node may send `request` to a node of `cluster` that should belong to `shard`. A
    /// cluster that is not admitted yet gets only the calls that lead to its admission.
    pub(super) fn may_call(&self, shard: u32, cluster: [u8; 16], request: &Request) -> bool {
        let precedes_admission = matches!(
            request,
            Request::Report(AskReport { only_clock: false, .. }) | Request::FinishUpgrade(_)
        );
        let allows = |table: &ShardTable| {
            let is_admitted = table.cluster_of(shard).is_none_or(|known| known == cluster);
            !table.is_replaced(cluster) && (is_admitted || precedes_admission)
        };
        self.with_table(allows) != Some(false) || planted::has(Bug::ReplacedReturns)
    }

    /// Chooses the report that speaks for a shard. If the first one is not from the admitted
    /// cluster, several clusters may run at the shard's addresses.
    ///
    /// # Errors
    /// `Unavailable` if only clusters reply that cannot be admitted.
    pub(super) async fn choose_report(
        &self,
        shard: u32,
        report: Report,
        link: Arc<Link>,
        ctx: Ctx,
    ) -> Result<(Report, Arc<Link>)> {
        let admitted = self.admitted(shard);
        if admitted.is_some_and(|cluster| cluster.to_string() == report.cluster_id)
            || planted::has(Bug::ReplacedReturns)
        {
            return Ok((report, link));
        }
        let Some((own, table)) = self.with_table(ShardTable::clone).zip(table_of(&report)?) else {
            return Ok((report, link));
        };
        self.look_for_own_tombstone(&table);
        let refusal = format!("{}: {}", link.address, not_admitted(shard, table.cluster()));
        let mut all = vec![Candidate { table, report, link }];
        all.extend(self.candidates(shard, Ctx::within(ctx.timeout.min(REPORT_TIMEOUT) / 2)).await);
        // Prefer the admitted cluster, then one that no other candidate has replaced, then the one
        // that waits for the fewest shards.
        let rank = |candidate: &&Candidate| {
            let cluster = candidate.table.cluster();
            let has_successor = all.iter().any(|other| other.table.is_replaced(cluster));
            (admitted != Some(ClusterId(cluster)), has_successor, candidate.table.unheard().len())
        };
        let best = all.iter().filter(|candidate| own.accepts(&candidate.table)).min_by_key(rank);
        let chosen = best.map(|best| best.table.cluster());
        for other in all.iter().filter(|candidate| Some(candidate.table.cluster()) != chosen) {
            other.link.fail();
        }
        best.map(|best| (best.report.clone(), Arc::clone(&best.link)))
            .ok_or_else(|| Error::Unavailable(format!("shard {shard} does not serve: {refusal}")))
    }

    /// Fences this node if `told`, the table of another shard, says that this cluster was replaced.
    /// The table of a replaced cluster does not count.
    pub(super) fn look_for_own_tombstone(&self, told: &ShardTable) {
        if self.own_cluster().is_some_and(|cluster| told.is_replaced(cluster.0))
            && self.with_table(|own| own.is_replaced(told.cluster())) != Some(true)
        {
            self.fence();
        }
    }

    /// Whether a node at any known address of `shard` has a report that a quorum of `cluster`
    /// confirms.
    pub(crate) async fn has_quorum(&self, shard: u32, cluster: [u8; 16], ctx: Ctx) -> bool {
        let all = self.candidates(shard, ctx).await;
        all.iter().any(|candidate| candidate.table.cluster() == cluster)
    }

    /// The confirmed reports from all known addresses of a shard.
    async fn candidates(&self, shard: u32, ctx: Ctx) -> Vec<Candidate> {
        let asked_at = Instant::now();
        let candidate = |(report, link)| {
            let table = table_of(&report).ok()??;
            self.note_confirmed(&table, asked_at);
            Some(Candidate { table, report, link })
        };
        self.reports_of_nodes(shard, ctx).await.into_iter().filter_map(candidate).collect()
    }

    /// Asks all known addresses of a shard.
    pub(super) async fn reports_of_nodes(&self, shard: u32, ctx: Ctx) -> Vec<(Report, Arc<Link>)> {
        let deadline = Instant::now() + ctx.timeout;
        let ask = |link: Arc<Link>| async move {
            let call = self.addressed(shard, Request::Report(AskReport::default()));
            let answer = link.call(self, call, deadline).await.ok()?;
            let report = decode(Bytes::copy_from_slice(&answer)).ok()?;
            Some((report, link))
        };
        join_all(self.links.all(shard).into_iter().map(ask)).await.into_iter().flatten().collect()
    }
}
