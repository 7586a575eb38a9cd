//! Builds this shard's report, asks other shards for theirs, and keeps the last report of each.
//!
//! A *report* has a shard's members, keyspaces, limits and clock. It is *confirmed* if a quorum of
//! the shard has shown that the reporting node is current. Only then does it include the shard's
//! table. This file also explains why this shard does not serve, and measures the offset between
//! two shards' clocks for a move.

use std::{ops::RangeInclusive, time::Duration};

use bytes::Bytes;
use futures::future::join_all;
use tokio::time::Instant;

use super::{
    Router, keyspaces::draining_bytes, level_gate::is_upgraded, link::Repeat, outages::Outage,
    unreadable, wire::decode,
};
use crate::{
    error::{Error, Result},
    observe::ReadCount,
    proto::link::{self as pb, Report, call::Request},
    raft::Node,
    service::{Ctx, KeyspaceName, Member, ReadCounts, replica::replicated::why_below_level},
    state::{
        LimitsInfo, ShardTable, ValueLimit,
        codec::{decode_table, encode_table},
    },
    store::ClusterId,
};

/// How long a shard may take for a report that nobody waits for, or that only people read.
pub(crate) const REPORT_TIMEOUT: Duration = Duration::from_secs(1);
/// A member that has not answered its leader for so long counts as down.
const SILENT: Duration = Duration::from_secs(2);

/// The last report of another shard, and whether that shard is reachable.
#[derive(Default)]
pub(crate) struct Heard {
    pub(crate) report: Report,
    /// The client address of the node that has sent it.
    pub(crate) address: String,
    /// The last table that its majority has confirmed.
    pub(crate) table: Option<ShardTable>,
    /// The feature level in the report that had this table.
    pub(crate) confirmed_level: Option<u32>,
    /// Why the last request for a report got no answer; `None` if it got one.
    pub(crate) silence: Option<String>,
    /// Set while no quorum of it answers.
    pub(crate) outage: Option<Outage>,
}

impl Heard {
    /// Its table, if it answers and serves. `Err` says why not.
    pub(crate) fn serving(&self) -> Result<&ShardTable, &str> {
        match (&self.silence, self.report.problem.as_str()) {
            (Some(why), _) => Err(why),
            (None, "") => self.table.as_ref().ok_or("it is starting"),
            (None, problem) => Err(problem),
        }
    }

    /// The report's entry for a keyspace that is spread or being divided.
    pub(crate) fn spread(&self, id: u32) -> Option<&pb::Spread> {
        self.report.spread.iter().find(|one| one.id == id)
    }
}

impl Router {
    /// This shard's report. With `is_confirmed`, the caller has caught up with a quorum, and the
    /// report includes the table.
    pub(crate) fn report(&self, is_confirmed: bool) -> Result<Report> {
        let is_confirmed = is_confirmed && !self.is_replaced();
        let node = self.node()?;
        let member = |member: Member| pb::Member {
            id: member.node.id,
            name: member.node.name,
            voter: member.voter,
            read_replica: member.read_replica,
            leader: member.leader,
            peer_address: member.peer_address,
            client_address: member.client_address,
            last_ip: member.last_ip.map(|ip| ip.to_string()).unwrap_or_default(),
        };
        let members = node.members().into_iter().map(member).collect();
        let progress =
            node.membership_view().into_iter().flat_map(|view| view.members.into_values());
        let silent = progress.filter(|member| member.silent_for.is_none_or(|time| time >= SILENT));
        let silent = silent.map(|member| member.name).collect();
        let (problem, obstacles) = (self.problem(), self.obstacles.moves.lock().clone());
        // Without a running clock, the estimate is the time of the last entry.
        let is_confirmed = is_confirmed && node.peers().clock().is_settled();
        let (cluster, now_ms) = (node.peers().cluster(), node.clock_estimate().0);
        let (date_ahead_ms, feature_level) =
            (self.replica().date_ahead_ms(), self.replica().feature_level());
        let waiting = self.obstacles.drain.lock().clone().unwrap_or_default();
        let missing_keyspaces = self.missing_keyspaces();
        let (contacts, recovery_age_ms) = (self.contacts(), self.recovery_age_ms());
        let is_upgraded = is_upgraded(node);
        let machine = node.state().read();
        let own = machine.keyspaces().into_iter().map(|info| pb::Keyspace {
            id: info.id,
            cap: info.cap,
            policy: info.policy.to_string(),
            effective_cap: info.effective_cap,
            keys: info.keys,
            expiring: info.expiring,
            bytes: info.bytes,
            evictions: info.evictions,
            expirations: info.expirations,
            waiting: obstacles.get(&info.id).map(|it| it.why.clone()).unwrap_or_default(),
            is_stalled: obstacles.get(&info.id).is_some_and(|it| it.is_stalled),
            ..pb::Keyspace::default()
        });
        let copy = |(id, bytes)| pb::Keyspace { id, bytes, is_copy: true, ..Default::default() };
        let spread = machine.shard_table().into_iter().flat_map(ShardTable::spread_or_dividing);
        let spread = spread.map(|id| pb::Spread {
            id,
            cap: machine.cap_of_spread(id),
            undivided_keys: machine.undivided_keys(id).unwrap_or(0),
            draining_bytes: draining_bytes(&machine, id),
        });
        // A recovered cluster has the table of the lost one at first.
        let is_own = |table: &ShardTable| Some(ClusterId(table.cluster())) == cluster;
        let table = machine.told().filter(|table| is_confirmed && is_own(table));
        Ok(Report {
            table: table.map(|table| encode_table(&table)).unwrap_or_default(),
            now_ms,
            revision: machine.revision(),
            members,
            keyspaces: own.chain(machine.copies().map(copy)).collect(),
            limits: reported_limits(machine.limits()),
            available_bytes: machine.available_bytes(),
            disk_capacity_bytes: Some(node.disk_capacity()),
            problem: problem.unwrap_or_default(),
            cluster_id: cluster.map(|id| id.to_string()).unwrap_or_default(),
            date_ahead_ms,
            unanswered: Vec::new(),
            silent,
            http_port: 0,
            feature_level,
            active_shards: self.host.active_shards(),
            waiting,
            spread: spread.collect(),
            cross_slot: Vec::new(),
            contacts,
            recovery_age_ms,
            drain_evicts: self.drain_evicts,
            missing_keyspaces,
            is_upgraded,
        })
    }

    /// Why clients should ask other nodes: this shard is new or was recovered, and has nothing to
    /// serve yet, or it was replaced or removed.
    pub fn why_not_ready(&self) -> Option<String> {
        if self.is_replaced() {
            return Some(format!("shard {}: {}", self.number, self.why_fenced()));
        }
        if let Some(why) = self.why_removed() {
            return Some(format!("shard {}: {why}", self.number));
        }
        let waits =
            self.with_table(|table| !table.unheard().is_empty()).unwrap_or(self.number != 0);
        (waits || self.installation().is_none()).then(|| {
            let why =
                self.problem().unwrap_or_else(|| "it has not heard from the other shards".into());
            format!("shard {} does not serve yet: {why}", self.number)
        })
    }

    /// Set if shard 0 has removed this shard. The other shards then send it no messages.
    fn why_removed(&self) -> Option<String> {
        self.with_table(|table| table.unheard().is_empty()).filter(|has_served| *has_served)?;
        let heard = self.heard.lock();
        let first = heard.get(&0)?.table.as_ref()?;
        (first.unheard().is_empty() && !first.addresses().contains_key(&self.number)).then(|| {
            "it was removed from the installation; stop its nodes, or add it to the setting \
             `shards` of the other shards again"
                .into()
        })
    }

    /// Why this shard does not serve its keyspaces.
    pub(crate) fn problem(&self) -> Option<String> {
        let node = self.host.node()?;
        if self.is_replaced() {
            return Some(self.why_fenced().into());
        }
        if node.live_leader().is_none() {
            return Some("it has no leader; make sure that a majority of its nodes runs".into());
        }
        if let Some(why) = why_below_level(node) {
            return Some(why);
        }
        let table = self.with_table(ShardTable::clone)?;
        let Some(&other) = table.unheard().first() else { return self.why_removed() };
        let me = self.number;
        let heard = self.heard.lock();
        let heard = heard.get(&other);
        let told = heard.filter(|heard| heard.silence.is_none()).and_then(|one| one.table.as_ref());
        let why = match (heard.and_then(|heard| heard.silence.as_ref()), told) {
            (Some(why), _) => format!(": {why}"),
            (None, Some(told)) if !told.addresses().contains_key(&me) => {
                format!(", which has no shard {me}; add it to the setting `shards` there")
            }
            (None, Some(told)) if told.cluster_of(me).is_some_and(|id| id != table.cluster()) => {
                format!(
                    ", which knows another cluster as shard {me}; if that still runs, give this \
                     one a number of its own"
                )
            }
            _ => String::new(),
        };
        Some(format!("it waits for shard {other}{why}"))
    }

    /// Asks another shard for its report, and stores it. Returns its table. With `with_reads`, the
    /// shard also collects the hits and misses of its members.
    ///
    /// # Errors
    /// `Unavailable` unless a majority of the shard confirms the table.
    pub(crate) async fn ask(&self, shard: u32, with_reads: bool, ctx: Ctx) -> Result<ShardTable> {
        Ok(self.ask_for_report(shard, with_reads, ctx).await?.0)
    }

    /// As `ask`, but also returns the report: a concurrent request may have replaced the stored
    /// one. Starts or ends the shard's outage.
    pub(crate) async fn ask_for_report(
        &self,
        shard: u32,
        with_reads: bool,
        ctx: Ctx,
    ) -> Result<(ShardTable, Report)> {
        let asked_at = Instant::now();
        let asked = self.note_report(shard, with_reads, ctx).await;
        if let Ok((table, _)) = &asked {
            self.look_for_own_tombstone(table);
            self.note_confirmed(table, asked_at);
        }
        self.heard.lock().entry(shard).and_modify(|heard| {
            let since = heard.outage.as_ref().map_or(asked_at, |outage| outage.since);
            let error = asked.as_ref().err().filter(|error| matches!(error, Error::Unavailable(_)));
            heard.outage = error.map(|error| Outage { since, error: error.clone() });
        });
        asked
    }

    /// Fetches and stores a report, and updates the links to the shard's members.
    async fn note_report(
        &self,
        shard: u32,
        with_reads: bool,
        ctx: Ctx,
    ) -> Result<(ShardTable, Report)> {
        let request = Request::Report(pb::AskReport { with_reads, only_clock: false });
        let begun = Instant::now();
        let answer = self.call_any(shard, &request, Repeat::Safe, ctx).await;
        // The report is kept for long, so it must not share the stream's buffer.
        let own = |answer: Bytes| decode::<Report>(Bytes::copy_from_slice(&answer));
        let answer = match answer.and_then(|(answer, link)| Ok((own(answer)?, link))) {
            Ok((report, link)) => {
                Box::pin(self.choose_report(shard, report, link, ctx.remaining(begun))).await
            }
            Err(error) => Err(error),
        };
        let configured = self.addresses().remove(&shard).unwrap_or_default();
        let mut all = self.heard.lock();
        let heard = all.entry(shard).or_default();
        heard.silence = answer.as_ref().err().map(|error| match error {
            Error::Unavailable(why) => {
                why.replace(&format!("shard {shard} does not serve"), "it does not serve")
            }
            other => other.to_string(),
        });
        let (report, link) = answer.inspect_err(|_| {
            self.links.set(shard, &heard.report.members, &configured);
        })?;
        self.links.set(shard, &report.members, &configured);
        heard.report = report;
        heard.address.clone_from(&link.address);
        let Report { table, problem, .. } = &heard.report;
        if table.is_empty() {
            // Another of its nodes may reach a majority.
            link.fail();
            let why = if problem.is_empty() { "it is starting" } else { problem };
            return Err(Error::Unavailable(format!("shard {shard} does not serve: {why}")));
        }
        let table = decode_table(table.clone()).map_err(unreadable)?;
        heard.table = Some(table.clone());
        heard.confirmed_level = Some(heard.report.feature_level);
        Ok((table, heard.report.clone()))
    }

    /// Asks all other shards for their reports. Returns the hits and misses of their keyspaces, if
    /// these are wanted.
    pub async fn ask_all(&self, with_reads: bool, ctx: Ctx) -> ReadCounts {
        let ctx = Ctx::within(ctx.timeout.min(REPORT_TIMEOUT));
        let ask = |shard| async move {
            let asked = self.ask_for_report(shard, with_reads, ctx).await;
            (shard, asked.ok().map(|(_, report)| report))
        };
        let mut all = ReadCounts::default();
        for (shard, report) in join_all(self.others().into_iter().map(ask)).await {
            let Some(Report { keyspaces, unanswered, cross_slot, .. }) = report else {
                all.unanswered.push(format!("shard {shard}"));
                continue;
            };
            let own = keyspaces.iter().filter(|one| !one.is_copy);
            let none = ReadCount::default();
            all.add(own.map(|it| (it.id, ReadCount { hits: it.hits, misses: it.misses, ..none })));
            let refused = cross_slot.into_iter();
            all.add(refused.map(|it| (it.keyspace, ReadCount { cross_slot: it.requests, ..none })));
            all.unanswered.extend(unanswered.iter().map(|name| format!("{name} of shard {shard}")));
        }
        all
    }

    /// Collects the hits and misses of the other shards, and learns all keyspaces. If learning
    /// fails, shard 0 counts as unanswered.
    pub async fn survey(&self, ctx: Ctx) -> ReadCounts {
        let soon = Ctx::within(ctx.timeout.min(REPORT_TIMEOUT));
        let (mut all, learned) = tokio::join!(self.ask_all(true, ctx), self.learn_keyspaces(soon));
        if learned.is_err() && all.unanswered.iter().all(|one| one != "shard 0") {
            all.unanswered.push("shard 0".into());
        }
        all
    }

    /// A new, confirmed report of any shard, including this one.
    pub(crate) async fn fresh_report(&self, shard: u32, ctx: Ctx) -> Result<Report> {
        if shard == self.number {
            self.catch_up(ctx).await?;
            return self.report(true);
        }
        self.check_up(shard, true).await?;
        Ok(self.ask_for_report(shard, false, ctx).await?.1)
    }

    /// A report with nothing but the clock, as a majority confirms it.
    pub(crate) async fn clock_report(&self, ctx: Ctx) -> Result<Report> {
        let node = self.node()?;
        self.catch_up(ctx).await?;
        check_clock(node)?;
        Ok(Report { now_ms: node.clock_estimate().0, ..Report::default() })
    }

    /// The replicated clock of another shard, in milliseconds. It asks only for the clock,
    /// because a slow answer makes the offset uncertain, which prolongs the freeze of a move.
    async fn clock_of(&self, shard: u32, ctx: Ctx) -> Result<i64> {
        self.check_up(shard, true).await?;
        let request = Request::Report(pb::AskReport { with_reads: false, only_clock: true });
        Ok(decode::<Report>(self.call(shard, &request, Repeat::Safe, ctx).await?)?.now_ms)
    }

    /// The bounds on how far another shard's clock is ahead of this shard's, in milliseconds. A
    /// slow call widens the range.
    pub(crate) async fn clock_ahead_ms(&self, shard: u32, ctx: Ctx) -> Result<RangeInclusive<i64>> {
        /// A wider range is worth another call, because moved keys may expire late by its width.
        const NARROW_MS: i64 = 20;
        const CALLS: usize = 3;
        let (node, mut least, mut most) = (self.node()?, i64::MIN, i64::MAX);
        check_clock(node)?;
        for _ in 0..CALLS {
            let before = node.clock_estimate().0;
            let theirs = self.clock_of(shard, ctx).await?;
            (least, most) =
                (least.max(theirs - node.clock_estimate().0), most.min(theirs - before));
            if most - least <= NARROW_MS {
                break;
            }
        }
        Ok(least..=most)
    }

    /// How far wall-clock time is ahead of the replicated clock on a key's shard. `None` if that is
    /// this shard, or has not answered yet.
    pub fn date_ahead_ms(&self, keyspace: &KeyspaceName, key: &[u8]) -> Option<i64> {
        let shard = Some(self.shard_of_key(self.id_of(keyspace)?, key))
            .filter(|shard| *shard != self.number)?;
        let heard = self.heard.lock();
        heard.get(&shard).filter(|one| one.table.is_some()).map(|one| one.report.date_ahead_ms)
    }

    /// The limits of shard 0.
    ///
    /// # Errors
    /// `Unavailable` if it does not serve.
    pub async fn first_limits(&self, ctx: Ctx) -> Result<LimitsInfo> {
        Ok(limits_of(&self.fresh_report(0, ctx).await?))
    }

    /// The last known limits of the shard that has a keyspace; `None` if that is this one.
    pub(crate) fn limits_for(&self, keyspace: u32) -> Option<LimitsInfo> {
        let shard = self.shard_of(keyspace);
        let limits = self.heard.lock().get(&shard).map(|heard| limits_of(&heard.report));
        limits.filter(|limits| *limits != LimitsInfo::default())
    }
}

fn check_clock(node: &Node) -> Result<()> {
    let unset = || Error::Unavailable("a new leader has not set its clock yet".into());
    node.peers().clock().is_settled().then_some(()).ok_or_else(unset)
}

/// Puts the counts of a shard's members into its report.
pub(crate) fn add_reads(report: &mut Report, reads: ReadCounts) {
    for keyspace in &mut report.keyspaces {
        let ReadCount { hits, misses, .. } = reads.of(keyspace.id);
        (keyspace.hits, keyspace.misses) = (hits, misses);
    }
    let counted = reads.counts.into_iter().filter(|(_, count)| count.cross_slot > 0);
    let counted = counted.map(|(keyspace, it)| pb::CrossSlot { keyspace, requests: it.cross_slot });
    (report.cross_slot, report.unanswered) = (counted.collect(), reads.unanswered);
}

/// The table in a report, if it has one.
pub(crate) fn table_of(report: &Report) -> Result<Option<ShardTable>> {
    let table = (!report.table.is_empty()).then(|| decode_table(report.table.clone()));
    table.transpose().map_err(unreadable)
}

/// The settings and counts of a keyspace in a report.
pub(crate) fn counts(report: &Report, keyspace: u32) -> Option<&pb::Keyspace> {
    report.keyspaces.iter().find(|one| one.id == keyspace)
}

/// The limits in the order of a report. The limit for values follows them.
fn numbers_of(limits: &mut LimitsInfo) -> [&mut u64; 11] {
    [
        &mut limits.cap,
        &mut limits.budget,
        &mut limits.effective_cap,
        &mut limits.bytes,
        &mut limits.sessions,
        &mut limits.session_bytes,
        &mut limits.session_bytes_limit,
        &mut limits.history_bytes,
        &mut limits.history_bytes_limit,
        &mut limits.claims_bytes,
        &mut limits.claims_bytes_limit,
    ]
}

fn reported_limits(mut limits: LimitsInfo) -> Vec<u64> {
    let value_bytes = limits.value_limit.bytes() as u64;
    numbers_of(&mut limits).into_iter().map(|number| *number).chain([value_bytes]).collect()
}

pub(crate) fn limits_of(report: &Report) -> LimitsInfo {
    let (mut limits, mut reported) = (LimitsInfo::default(), report.limits.iter().copied());
    numbers_of(&mut limits).into_iter().zip(&mut reported).for_each(|(to, from)| *to = from);
    limits.value_limit = reported.next().map_or(ValueLimit::LEAST, ValueLimit::new);
    limits
}
