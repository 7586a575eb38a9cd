//! The leader as this node knows it: who leads, since when, and which reads that allows.
//!
//! # Purpose
//! On the leader, [`LeaderView::read_index`] decides whether a read may be answered now. On every
//! node, [`LeaderView::staleness`] tells how fresh the local data is, and
//! [`LeaderView::live_leader`] whether the leader still gives a sign of life.
//!
//! The view also grants read leases, ends this node's leases before a vote, and tracks whether the
//! node has caught up since its start. A follower feeds it with the [`LeaderReport`] in each
//! *frame*: an append or a heartbeat of the leader.
//!
//! # Invariants
//! - A node ends its own leases before it votes for another candidate
//!   ([`LeaderView::before_voting`]). So a lease that is found valid was valid before another node
//!   could be elected.
//! - A new leader confirms no read while the state may have keys that expired during the outage.
//!
//! # Not here
//! How acknowledgements are counted (`acks`), the rounds that confirm a read (`reader`), what the
//! leader's frames report (`freshness`), and elections (`failover`).

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use openraft::{
    ServerState, async_runtime::WatchReceiver, metrics::RaftServerMetrics,
    type_config::alias::WatchReceiverOf,
};
use parking_lot::Mutex;
use tokio::{sync::watch, time::Instant};

use super::lost_quorum::LeaderQuorum;
use crate::{
    error::{Error, NodeRef, Result},
    planted::{self, Bug},
    raft::{
        lease_rules::{Leading, Lease, Sequence},
        peers::Peers,
        quorum::Witness,
        reads::{
            acks::quorum_silence,
            freshness::{Freshness, LeaderReport, quorum_age},
            leases::grantor::Grantor,
            local_clock::LocalClock,
            reader::{LEASE_PERCENT, LeaderReads, ReadIndex},
        },
        types::{PeerNode, TypeConfig, leader_in},
    },
    time::UnixMillis,
};

/// The pause after openraft has published unchanged server metrics, so that not every entry wakes a
/// follower's task.
const REPORT_PAUSE: Duration = Duration::from_millis(10);
/// A node is cut off after this multiple of [`LeaderView::patience`] without a live leader: 4.2 s
/// by default.
const CUT_OFF_PATIENCES: u32 = 3;
/// How long [`LeaderView::is_cut_off`] reuses the result "not cut off".
const RECHECK: Duration = Duration::from_millis(10);

fn patience(election_timeout_max_ms: u64) -> Duration {
    2 * Duration::from_millis(election_timeout_max_ms)
}

/// The leader and the members, as one node knows them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Leadership {
    /// Whether this node leads.
    pub leads: bool,
    /// The present term.
    pub term: u64,
    /// The leader, if this node knows one.
    pub leader: Option<NodeRef>,
    /// The committed members by Raft id: each one's name, and whether it votes.
    pub members: BTreeMap<u64, (String, bool)>,
}

/// A leader transfer that this node took part in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaderTransfer {
    /// The term that the transfer ends.
    pub term: u64,
    /// The next leader.
    pub to: NodeRef,
}

/// Follows the changes of [`Leadership`].
///
/// openraft reports these apart from its other metrics, which change with every entry. But on a
/// follower it also reports each message of the leader.
pub struct LeadershipChanges {
    server: WatchReceiverOf<TypeConfig, RaftServerMetrics<TypeConfig>>,
    /// The last server metrics, without the time of the leader's latest message.
    last_report: Option<RaftServerMetrics<TypeConfig>>,
}

impl LeadershipChanges {
    /// Waits for the next change. False once the node has stopped.
    pub async fn changed(&mut self) -> bool {
        while self.server.changed().await.is_ok() {
            let mut report = self.server.borrow_watched().clone();
            report.last_leader_contact = None;
            if self.last_report.as_ref() != Some(&report) {
                self.last_report = Some(report);
                return true;
            }
            tokio::time::sleep(REPORT_PAUSE).await;
        }
        false
    }
}

/// What a node knows of the leader, and the read guarantees that follow from it.
pub struct LeaderView {
    reads: Arc<LeaderReads>,
    /// Collects the reads, also those of other members, that this node confirms as the leader.
    local_rounds: ReadIndex,
    peers: Arc<Peers>,
    freshness: Mutex<Freshness>,
    local_clock: Mutex<LocalClock>,
    /// See [`Self::has_caught_up`].
    caught_up: AtomicBool,
    /// When a leader last sent anything.
    last_contact: Mutex<Option<Instant>>,
    /// When the leader last had a quorum, by its own frames.
    leader_quorum: Mutex<LeaderQuorum>,
    /// When [`Self::is_cut_off`] has last found a live leader.
    found_led_at: Mutex<Option<Instant>>,
    /// Reports the end of each stream from a leader.
    stream_ended: watch::Sender<()>,
    last_transfer: Mutex<Option<LeaderTransfer>>,
    election_timeout_max_ms: u64,
}

impl LeaderView {
    /// The view of a node that has just started, and a receiver that reports the end of each stream
    /// from a leader.
    pub(crate) fn new(
        reads: LeaderReads,
        peers: Arc<Peers>,
        election_timeout_max_ms: u64,
    ) -> (Self, watch::Receiver<()>) {
        let reads = Arc::new(reads);
        let confirming = reads.clone();
        let local_rounds = ReadIndex::start(
            peers.clone(),
            Arc::new(move |deadline| {
                let reads = confirming.clone();
                Box::pin(async move { reads.read_index(deadline).await })
            }),
        );
        let (stream_ended, streams_ended) = watch::channel(());
        // A state from an earlier run counts if it has all writes from before the node joined.
        let caught_up = {
            let (state, me) = (reads.state.read(), peers.local_node());
            AtomicBool::new(state.is_open() && state.membership().1.has(me.raft_id, &me.name))
        };
        let view = Self {
            caught_up,
            reads,
            local_rounds,
            peers,
            freshness: Mutex::default(),
            local_clock: Mutex::default(),
            last_contact: Mutex::new(None),
            found_led_at: Mutex::new(None),
            leader_quorum: Mutex::new(LeaderQuorum::new(patience(election_timeout_max_ms))),
            stream_ended,
            last_transfer: Mutex::new(None),
            election_timeout_max_ms,
        };
        (view, streams_ended)
    }

    /// Whether this node believes that it leads.
    pub fn is_leader(&self) -> bool {
        self.reads.metrics.borrow_watched().state == ServerState::Leader
    }

    /// The leader that this node knows. A dead leader stays until the next one is elected.
    pub fn leader(&self) -> Option<NodeRef> {
        leader_in(&self.reads.metrics.borrow_watched())
    }

    /// Whether this node knows which member leads.
    pub fn knows_leader(&self) -> bool {
        self.reads.metrics.borrow_watched().current_leader.is_some()
    }

    /// The time after which a node counts as silent: twice the longest election timeout.
    pub fn patience(&self) -> Duration {
        patience(self.election_timeout_max_ms)
    }

    /// The leader, if it gave a sign of life lately, and a quorum has replied to it in that time.
    pub fn live_leader(&self) -> Option<NodeRef> {
        self.leader().filter(|_| self.was_led_within(self.patience()))
    }

    /// Whether this node has had no live leader for longer than elections take.
    pub fn is_cut_off(&self) -> bool {
        // Every write asks, and the leader would count the replies of its members each time.
        let now = Instant::now();
        if self.found_led_at.lock().is_some_and(|at| now.saturating_duration_since(at) < RECHECK) {
            return false;
        }
        let is_led = self.was_led_within(CUT_OFF_PATIENCES * self.patience());
        *self.found_led_at.lock() = is_led.then_some(now);
        !is_led
    }

    /// Whether a leader, this node or another, has had a reply from a quorum within `recently`.
    fn was_led_within(&self, recently: Duration) -> bool {
        // A new leader counts as live before its first answers, because it heard from the previous
        // leader recently.
        let confirmed_at = self.leader_quorum.lock().confirmed_at();
        confirmed_at.is_some_and(|at| at.elapsed() <= recently)
            || quorum_silence(&self.reads.metrics.borrow_watched())
                .is_some_and(|silence| silence <= recently)
    }

    /// The leader and the members at this moment.
    pub fn leadership(&self) -> Leadership {
        let metrics = self.reads.metrics.borrow_watched();
        let committed = &metrics.committed_membership_config;
        let voters: Vec<u64> = committed.voter_ids().collect();
        let member =
            |(id, node): (&u64, &PeerNode)| (*id, (node.name.clone(), voters.contains(id)));
        Leadership {
            leads: metrics.state == ServerState::Leader,
            term: metrics.current_term,
            leader: leader_in(&metrics),
            members: committed.nodes().map(member).collect(),
        }
    }

    /// Reports changes of [`Self::leadership`]. Call that first, and again after each change.
    pub fn changes(&self) -> LeadershipChanges {
        LeadershipChanges { server: self.reads.raft.server_metrics(), last_report: None }
    }

    /// The member with this Raft id.
    pub fn node_ref(&self, id: u64) -> Option<NodeRef> {
        let metrics = self.reads.metrics.borrow_watched();
        let node = metrics.membership_config.get_node(&id)?;
        Some(NodeRef { id, name: node.name.clone() })
    }

    /// The name of each member, by Raft id.
    pub(crate) fn member_names(&self) -> BTreeMap<u64, String> {
        let metrics = self.reads.metrics.borrow_watched();
        metrics.membership_config.nodes().map(|(id, node)| (*id, node.name.clone())).collect()
    }

    /// The index that a read which begins now must wait for. Only the leader knows it.
    ///
    /// A round of messages confirms that this node still leads, unless it is the only voter. With
    /// `lease`, a valid lease saves the round. So does the member that asks, as a `witness`, if it
    /// and this node are a quorum.
    ///
    /// # Errors
    /// `NotLeader` if this node does not lead, `Unavailable` without a quorum in time.
    pub async fn read_index(
        &self,
        lease: bool,
        witness: Option<Witness>,
        deadline: Instant,
    ) -> Result<u64> {
        if planted::has(Bug::LocalRead) && self.is_leader() {
            return Ok(self.reads.state.applied().saturating_sub(1));
        }
        let LeaderReads { acks, state, .. } = &*self.reads;
        // The number of entries that a client may have seen by now.
        let seen = cfg!(debug_assertions).then(|| state.applied().max(acks.announced()));
        let index = match self.index_without_round(lease, witness) {
            Some(index) => index,
            None => self.local_rounds.index(deadline).await?,
        };
        debug_assert!(
            seen.is_none_or(|seen| index + 1 >= seen),
            "the read index {index} misses an entry that was committed before the read"
        );
        Ok(index)
    }

    /// The number of entries whose commit this node has announced to a member as the leader.
    pub fn announced(&self) -> u64 {
        self.reads.acks.announced()
    }

    /// The read index, if the lease, the witness, or being the only voter proves that this node
    /// leads. `None` if the read needs a round.
    fn index_without_round(&self, lease: bool, witness: Option<Witness>) -> Option<u64> {
        if !lease && witness.is_none() && !self.reads.is_only_voter() {
            return None;
        }
        let term = self.reads.stamped_term()?;
        let now = Instant::now();
        let since = if lease { self.lease_begins(now) } else { Some(now) };
        let index = since.and_then(|since| self.reads.index_if_leading_since(since));
        self.reads
            .after_overdue(term, index.or_else(|| self.reads.index_if_witnessed(&[witness?]))?)
    }

    /// Whether this node leads, and a quorum has answered within an election timeout. A task calls
    /// it regularly, so that a time without reads does not count as an outage.
    pub fn check_quorum(&self) -> bool {
        let (now, timeout) = (Instant::now(), Duration::from_millis(self.election_timeout_max_ms));
        let led_at = self.reads.acks.led_at(&self.reads.metrics.borrow_watched(), now);
        let has_quorum = led_at.is_some_and(|at| now.saturating_duration_since(at) <= timeout);
        if has_quorum {
            self.reads.overdue.note_quorum();
        }
        has_quorum
    }

    /// Notes whether hung or full disks keep this leader from committing. Reads then do not wait
    /// for a tick.
    pub(crate) fn note_disks(&self, prevent_commits: bool) {
        self.reads.overdue.note_disks(prevent_commits);
    }

    /// The earliest moment at which a quorum's confirmation still gives the leader a lease at
    /// `now`.
    fn lease_begins(&self, now: Instant) -> Option<Instant> {
        now.checked_sub(self.lease_length())
    }

    fn lease_length(&self) -> Duration {
        Duration::from_millis(self.election_timeout_max_ms * LEASE_PERCENT / 100)
    }

    /// Grants a follower a read lease, if this node could answer a LEASE read itself.
    pub(crate) fn grant_read_lease(&self, follower: u64, sequence: Sequence) -> Option<Lease> {
        let term = self.reads.stamped_term().filter(|_| self.check_quorum())?;
        let LeaderReads { acks, grantor, state, metrics, .. } = &*self.reads;
        let (now, applied) = (Instant::now(), state.applied());
        // After an outage, grant nothing until the keys that expired meanwhile are removed.
        self.reads.overdue.least_index().filter(|least| *least < applied)?;
        let leading = {
            let metrics = metrics.borrow_watched();
            let members = &metrics.membership_config;
            Leading {
                term: Some(metrics.current_term).filter(|now| *now == term)?,
                until: grantor.time(acks.led_at(&metrics, now)? + self.lease_length()),
                committed: acks.read_index(&metrics, applied, self.lease_begins(now)?)?,
                membership: members.log_id().as_ref()?.index,
                is_joint: members.membership().get_joint_config().len() > 1,
                asker_votes: members.voter_ids().any(|id| id == follower),
            }
        };
        grantor.grant(follower, sequence, &leading)
    }

    /// The read leases that this node has granted.
    pub(crate) fn grantor(&self) -> &Grantor {
        &self.reads.grantor
    }

    /// Prepares this node's vote for a candidate of `term`. Call it before every vote: the lease
    /// rests on this node's promise not to vote for another one.
    ///
    /// # Errors
    /// `Unavailable` while this node leads and holds its lease. It must not vote then, and no other
    /// node can be elected. Also while a follower may hold a read lease of this node.
    pub(crate) fn before_voting(&self, term: u64, leadership_transfer: bool) -> Result<()> {
        let leads = || {
            self.lease_begins(Instant::now())
                .and_then(|since| self.reads.index_if_leading_since(since))
        };
        if !leadership_transfer && leads().is_some() {
            return Err(Error::Unavailable("this node leads, and reaches a majority".into()));
        }
        self.reads.acks.end_leases_below(term);
        if !self.reads.grantor.try_end_below(term) {
            return Err(Error::Unavailable("a follower holds a read lease of this node".into()));
        }
        Ok(())
    }

    /// Whether this node neither uses nor grants a lease in the terms below `term` any more.
    pub(crate) fn has_ended_leases_below(&self, term: u64) -> bool {
        let LeaderReads { acks, grantor, .. } = &*self.reads;
        term.checked_sub(1).is_none_or(|last| acks.lease_has_ended(last) && grantor.has_ended(last))
    }

    /// Whether this node takes a leader's frame. See `lost_quorum`.
    pub(crate) fn accepts(&self, report: &LeaderReport) -> bool {
        // A deposed leader must get the reply that tells it so.
        self.reads.leads_and_term().1 > report.term
            || self.leader_quorum.lock().accepts(Instant::now(), report)
    }

    /// Whether this node refuses its leader's frames at present. See `lost_quorum`.
    pub(crate) fn refuses_leader(&self) -> bool {
        self.leader_quorum.lock().is_refusing(Instant::now())
    }

    /// Records a candidate's request for a pre-vote.
    pub(crate) fn note_candidate(&self) {
        self.leader_quorum.lock().note_candidate(Instant::now());
    }

    /// Records what a leader's frame reported just now.
    pub(crate) fn record_report(&self, report: &LeaderReport) {
        *self.last_contact.lock() = Some(Instant::now());
        // A deposed leader reports what was true in its own term.
        if self.reads.metrics.borrow_watched().current_term > report.term {
            return;
        }
        self.local_clock.lock().hear(report.quorum_age);
        let report = report.aged_by_clock(self.peers.clock().estimate());
        if let Some(clock) = report.clock {
            self.peers.clock().hear(clock);
            self.peers.clock().hear_date(report.date_ahead_ms);
        }
        self.freshness.lock().hear(Instant::now(), &report, self.reads.state.applied());
        // Called for its side effect of latching `caught_up`: the node may be behind again when its
        // first read comes.
        self.has_caught_up();
    }

    /// Whether this node has caught up with a leader once. The first true result is latched. Until
    /// then, the node's state may lack keys of any age, and it answers no `local` read.
    pub fn has_caught_up(&self) -> bool {
        if !self.caught_up.load(Ordering::Acquire)
            && self.staleness().is_some_and(|age| age <= self.patience() || self.is_leader())
        {
            self.record_caught_up();
        }
        self.caught_up.load(Ordering::Acquire)
    }

    /// Checks that this node may answer a `local` read.
    ///
    /// # Errors
    /// `Starting` until it [has caught up](Self::has_caught_up).
    pub fn check_caught_up(&self) -> Result<()> {
        if self.has_caught_up() || planted::has(Bug::EmptyLocalReads) {
            return Ok(());
        }
        Err(Error::Starting("it has not caught up with the leader; ask another node".into()))
    }

    /// Records that this node has applied all that a leader had committed a moment ago.
    pub fn record_caught_up(&self) {
        // Reads on all threads call this, and must not contend for the cache line.
        if !self.caught_up.load(Ordering::Acquire) {
            self.caught_up.store(true, Ordering::Release);
        }
    }

    /// How stale this node's data can be: every write acknowledged longer ago is applied here.
    ///
    /// The travel time of the leader's last message is not included. `None` if unknown: the node
    /// has just started, or has just begun to lead.
    pub fn staleness(&self) -> Option<Duration> {
        {
            let metrics = self.reads.metrics.borrow_watched();
            if metrics.state == ServerState::Leader {
                // A leader has applied its own acknowledged writes. It has those of earlier leaders
                // once an entry of its own term is applied.
                return quorum_age(&metrics, &self.reads.acks);
            }
        }
        let mut freshness = self.freshness.lock();
        freshness.as_of(self.reads.state.applied()).map(|as_of| as_of.elapsed())
    }

    /// The time by which `local` reads hide expired keys. It passes the `applied` clock only while
    /// this node has no leader.
    pub fn local_clock(&self, applied: UnixMillis) -> UnixMillis {
        let own_age = quorum_age(&self.reads.metrics.borrow_watched(), &self.reads.acks);
        self.local_clock.lock().read(self.peers.clock(), applied, own_age, self.patience())
    }

    /// The last entry that this node, as the leader, has reported to others as committed. They may
    /// have acknowledged its writes before this node applies it.
    pub fn reported_index(&self) -> Option<u64> {
        self.reads.acks.announced().checked_sub(1)
    }

    /// When a leader last sent anything.
    pub(crate) fn last_contact(&self) -> Option<Instant> {
        *self.last_contact.lock()
    }

    /// How long ago a leader last sent anything; `None` if none has since this node started.
    pub fn silent_for(&self) -> Option<Duration> {
        self.last_contact().map(|at| at.elapsed())
    }

    /// Reports that a stream from a leader has ended. The leader's process may have died.
    pub(crate) fn stream_ended(&self) {
        self.stream_ended.send_replace(());
    }

    /// The last leader transfer that this node took part in.
    pub fn last_transfer(&self) -> Option<LeaderTransfer> {
        self.last_transfer.lock().clone()
    }

    pub(crate) fn record_transfer(&self, transfer: LeaderTransfer) {
        *self.last_transfer.lock() = Some(transfer);
    }
}
