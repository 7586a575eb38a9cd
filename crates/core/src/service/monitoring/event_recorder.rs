//! Records events of this node in its history, for operators.
//!
//! # Flow
//! Changes of leadership and membership are recorded when they happen. All other events are found
//! by comparing counters once a second, so nothing here slows a request down.
//!
//! # Invariants
//! - A frequent event is recorded when it first happens, and then once a minute with its count.
//! - An event that all nodes see, such as a membership change, is recorded only by the leader.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use crate::{
    history::{History, Kind, Lost, Won},
    observe::{Limit, Metrics},
    raft::{DifferingMember, LeaderTransfer, Leadership, Node, SnapshotEvent, SnapshotEventKind},
    state::KeyspaceInfo,
    time::Clock,
};

/// How often the counters are compared.
const ROUND: Duration = Duration::from_secs(1);
/// How often an event that keeps happening is recorded.
const REPEAT: Duration = Duration::from_secs(60);
/// How long a keyspace must not evict before its next eviction counts as a new start.
const EVICTION_PAUSE: Duration = Duration::from_secs(600);
/// The least time without a reply before a member is recorded as silent. On a busy host, shorter
/// pauses are common.
const SILENCE: Duration = Duration::from_secs(5);
/// The wall clock was set if it moved this far against the monotonic clock in a round, in
/// milliseconds.
const CLOCK_STEP_MS: i64 = 500;
/// The least difference between the wall clock and the cluster's clock to record, in milliseconds.
const CLOCK_DIFFERENCE_MS: i64 = 1000;

/// Records the events of a running node. Runs until the task is aborted.
pub async fn run(node: Arc<Node>, history: History, metrics: Arc<Metrics>) {
    tokio::join!(watch_leadership(&node, &history), poll_counters(&node, &history, &metrics));
}

/// Records that a snapshot was written, installed or sent.
pub fn record_snapshot(history: &History, event: &SnapshotEvent) {
    let (bytes, duration_ms) = (event.bytes, millis(event.duration));
    history.record(match &event.kind {
        SnapshotEventKind::Built => Kind::SnapshotWritten { bytes, duration_ms },
        SnapshotEventKind::Installed => Kind::SnapshotInstalled { bytes, duration_ms },
        SnapshotEventKind::Sent(to) => Kind::SnapshotSent { to: to.clone(), bytes, duration_ms },
    });
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

async fn watch_leadership(node: &Node, history: &History) {
    let view = node.leader_view();
    let mut changes = view.changes();
    let mut watched = LeadershipTracker::default();
    loop {
        let now = view.leadership();
        let silent = view.silent_for();
        watched
            .change(now, view.last_transfer(), silent)
            .into_iter()
            .for_each(|kind| history.record(kind));
        if !changes.changed().await {
            return;
        }
    }
}

/// The leadership and membership at the last change.
#[derive(Debug, Default)]
struct LeadershipTracker {
    now: Leadership,
    /// The name of the last leader other than this node.
    other_leader: Option<String>,
}

impl LeadershipTracker {
    /// Moves to the new state, and returns the events to record. `transfer` is the last leader
    /// transfer, and `silent` how long this node has not heard from a leader.
    fn change(
        &mut self,
        now: Leadership,
        transfer: Option<LeaderTransfer>,
        silent: Option<Duration>,
    ) -> Vec<Kind> {
        let before = std::mem::replace(&mut self.now, now);
        let now = &self.now;
        let mut kinds = Vec::new();
        let same_term = before.leads && now.leads && before.term == now.term;
        let transferred = |term: u64| transfer.as_ref().filter(|transfer| transfer.term == term);
        let transfer_away = transferred(before.term);
        // A leader that is stopping has lost its leadership too, but without a new term.
        if before.leads && !same_term && (now.term > before.term || transfer_away.is_some()) {
            let transfer = transfer_away;
            let leader = now.leader.as_ref().or(transfer.map(|transfer| &transfer.to));
            kinds.push(Kind::LeadershipLost {
                term: before.term,
                reason: if transfer.is_some() { Lost::Transfer } else { Lost::HigherTerm },
                new_term: now.term,
                leader: leader.map(|leader| leader.name.clone()),
            });
        }
        if now.leads && !same_term {
            let by_transfer =
                transfer.as_ref().is_some_and(|transfer| transfer.term + 1 == now.term);
            // After a restart the node knows the last leader from its disk, but has not heard from
            // it.
            let (reason, previous_leader) = match (&self.other_leader, silent) {
                (previous, _) if by_transfer => (Won::Transfer, previous.clone()),
                (Some(previous), Some(_)) => (Won::Silence, Some(previous.clone())),
                _ => (Won::NoLeader, None),
            };
            kinds.push(Kind::LeadershipWon {
                term: now.term,
                reason,
                previous_leader,
                silent_ms: silent.filter(|_| reason == Won::Silence).map(millis),
            });
        }
        if now.leads {
            kinds.extend(members(&before, now));
        } else if let Some(leader) = &now.leader {
            self.other_leader = Some(leader.name.clone());
        }
        debug_assert!(
            now.leads || kinds.iter().all(|kind| matches!(kind, Kind::LeadershipLost { .. })),
            "a follower records what only the leader should: {kinds:?}"
        );
        kinds
    }
}

/// The events for a change of the membership.
fn members(before: &Leadership, now: &Leadership) -> Vec<Kind> {
    // Members that the node finds at startup have not just joined.
    if before.members.is_empty() {
        return Vec::new();
    }
    let mut kinds = Vec::new();
    for (&id, (name, votes)) in &now.members {
        let member = name.clone();
        match before.members.get(&id) {
            None => {
                kinds.push(Kind::MemberJoined { member: member.clone(), id });
                if *votes {
                    kinds.push(Kind::MemberPromoted { member, id });
                }
            }
            Some((_, false)) if *votes => kinds.push(Kind::MemberPromoted { member, id }),
            Some((_, true)) if !*votes => kinds.push(Kind::MemberDemoted { member, id }),
            Some(_) => {}
        }
    }
    let gone = before.members.iter().filter(|(id, _)| !now.members.contains_key(id));
    kinds.extend(gone.map(|(&id, (name, _))| Kind::MemberRetired { member: name.clone(), id }));
    kinds
}

/// Compares counters and states with those of the last round, and records what has changed: silent
/// members, slow syncs, refusals, full and hung disks, differing states, evictions and clocks.
async fn poll_counters(node: &Node, history: &History, metrics: &Metrics) {
    let mut rounds = tokio::time::interval(ROUND);
    rounds.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let clock = history.clock();
    let mut syncs = Repeated::default();
    let mut longest_ms = 0;
    // By limit: the total of its refusals in the last round, and the rate limit of its event.
    let mut refusals: BTreeMap<&'static str, (u64, Repeated)> = metrics
        .refusals()
        .map(|(limit, count)| (limit.label(), (count, Repeated::default())))
        .collect();
    let mut disk_full = false;
    let mut own_disk_hangs = false;
    let mut hung_disks = BTreeSet::new();
    let mut differing = Vec::new();
    let mut evictions = Evictions::default();
    let mut queue_evictions = Evictions { counts_from_start: true, ..Evictions::default() };
    let mut wall = WallClock::new(&**clock);
    let mut silences = Silences::default();
    loop {
        rounds.tick().await;
        let now = clock.monotonic();
        let members = node.membership_view().map(|view| view.members).unwrap_or_default();
        let members = members.into_values().map(|member| (member.name, member.silent_for));
        let patience = node.leader_view().patience().max(SILENCE);
        silences.compare(members, patience, now).into_iter().for_each(|kind| history.record(kind));
        let (slow, slowest_ms) = metrics.log_sync.take_slow();
        longest_ms = slowest_ms.max(longest_ms);
        if let Some(count) = syncs.report(slow, now) {
            history.record(Kind::SlowSyncs { count, longest_ms: std::mem::take(&mut longest_ms) });
        }
        for (limit, total) in metrics.refusals() {
            let (before, repeated) = refusals.entry(Limit::label(limit)).or_default();
            let new = total - std::mem::replace(before, total);
            if let Some(count) = repeated.report(new, now) {
                history.record(Kind::RequestsRefused { limit: limit.label().into(), count });
            }
        }
        let is_full = !node.log().free_space_ok();
        if is_full != std::mem::replace(&mut disk_full, is_full) {
            history.record(if is_full { Kind::DiskFull } else { Kind::DiskFreed });
        }
        let hung = node.log().hung_for();
        if hung.is_some() != std::mem::replace(&mut own_disk_hangs, hung.is_some()) {
            match hung {
                Some(hung) => tracing::warn!(
                    seconds = hung.as_secs(),
                    "the disk of the data directory does not respond; check it before you restart \
                     another node"
                ),
                None => tracing::info!("the disk of the data directory responds again"),
            }
        }
        let hung_now: BTreeSet<_> = node.hung_disks().values().cloned().collect();
        // Only the leader knows the hung disks. After a leader change, its successor records them.
        if node.is_leader() {
            for member in hung_now.difference(&hung_disks).cloned() {
                history.record(Kind::DiskHung { member });
            }
            for member in hung_disks.difference(&hung_now).cloned() {
                history.record(Kind::DiskAnswers { member });
            }
        }
        hung_disks = hung_now;
        let before = std::mem::replace(&mut differing, node.differing_members());
        for new in differing.iter().filter(|member| !before.contains(member)) {
            record_difference(history, new);
        }
        let revision = node.state().read().revision();
        if evictions.revision != revision {
            evictions.revision = revision;
            let keyspaces = node.state().read().keyspaces();
            let of_queues = |keyspace: &KeyspaceInfo| KeyspaceInfo {
                evictions: node.state().read().queue_evictions(keyspace.id),
                ..keyspace.clone()
            };
            let queues = queue_evictions.begun(keyspaces.iter().map(of_queues).collect(), now);
            let begun = evictions.begun(keyspaces, now);
            // All nodes evict the same keys, so only the leader records it.
            if node.is_leader() {
                begun
                    .into_iter()
                    .for_each(|keyspace| history.record(Kind::EvictionStarted { keyspace }));
                queues
                    .into_iter()
                    .for_each(|keyspace| history.record(Kind::QueueEvicted { keyspace }));
            }
        }
        let ahead_ms = node.peers().clock().ahead_of_wall_ms();
        wall.compare(&**clock, ahead_ms).into_iter().for_each(|kind| history.record(kind));
    }
}

fn record_difference(history: &History, DifferingMember { node, kind, index }: &DifferingMember) {
    let (member, index, evidence) = (node.name.clone(), *index, kind.as_str());
    tracing::error!(
        member,
        index,
        evidence,
        "the state of a member differs from that of the leader; run `larder check --deep`"
    );
    history.record(Kind::MemberDiffers { member, index, evidence: evidence.into() });
}

/// Limits how often a frequent event is recorded: at once, and then once a minute.
#[derive(Debug, Default)]
struct Repeated {
    reported_at: Option<Duration>,
    count: u64,
}

impl Repeated {
    /// Adds `new` occurrences. Returns the count to record, if it is time to.
    fn report(&mut self, new: u64, now: Duration) -> Option<u64> {
        self.count += new;
        let waits = self.reported_at.is_some_and(|at| now < at + REPEAT);
        if self.count == 0 || waits {
            return None;
        }
        self.reported_at = Some(now);
        Some(std::mem::take(&mut self.count))
    }
}

/// Finds keyspaces that start to evict.
#[derive(Debug, Default)]
struct Evictions {
    /// The revision at the last comparison.
    revision: u64,
    /// By keyspace: the number of evicted keys, and the time of the last eviction seen.
    seen: BTreeMap<u32, (u64, Option<Duration>)>,
    /// Whether the counts are 0 when the node starts, so that the first ones are news too.
    counts_from_start: bool,
}

impl Evictions {
    /// The names of the keyspaces that have started to evict.
    fn begun(&mut self, keyspaces: Vec<KeyspaceInfo>, now: Duration) -> Vec<String> {
        let is_first = self.seen.is_empty() && !self.counts_from_start;
        let mut seen = BTreeMap::new();
        let mut begun = Vec::new();
        for keyspace in keyspaces {
            let new = (if is_first { keyspace.evictions } else { 0 }, None);
            let (count, mut at) = self.seen.get(&keyspace.id).copied().unwrap_or(new);
            if keyspace.evictions > count {
                if at.is_none_or(|at| now >= at + EVICTION_PAUSE) {
                    begun.push(keyspace.name);
                }
                at = Some(now);
            }
            seen.insert(keyspace.id, (keyspace.evictions, at));
        }
        self.seen = seen;
        begun
    }
}

/// Finds members that stop answering the leader, and those that answer again. A leader that has
/// died is not among them: its successor records how long it was silent.
#[derive(Debug, Default)]
struct Silences {
    /// When each silent member answered last, by its name.
    since: BTreeMap<String, Duration>,
}

impl Silences {
    /// Compares the members with those of the last call. Each has the time since its last answer,
    /// if it has ever answered this leader. A node that does not lead has no members.
    fn compare(
        &mut self,
        members: impl IntoIterator<Item = (String, Option<Duration>)>,
        patience: Duration,
        now: Duration,
    ) -> Vec<Kind> {
        let before = std::mem::take(&mut self.since);
        let mut kinds = Vec::new();
        for (member, silent) in members {
            let Some(silent) = silent else { continue };
            match before.get(&member) {
                Some(&since) if silent > patience => {
                    self.since.insert(member, since);
                }
                Some(&since) => {
                    let silent_ms = millis(now.saturating_sub(since));
                    kinds.push(Kind::MemberAnswers { member, silent_ms });
                }
                None if silent > patience => {
                    self.since.insert(member.clone(), now.saturating_sub(silent));
                    kinds.push(Kind::MemberSilent { member, silent_ms: millis(silent) });
                }
                None => {}
            }
        }
        kinds
    }
}

/// Compares the machine's wall clock with its monotonic clock and with the cluster's clock.
#[derive(Debug)]
struct WallClock {
    /// The wall clock at the time when the monotonic clock was 0.
    offset_ms: i64,
    /// Whether the wall clock differed from the cluster's clock in the last round.
    differs: bool,
}

impl WallClock {
    fn new(clock: &dyn Clock) -> Self {
        Self { offset_ms: Self::offset_ms(clock), differs: false }
    }

    fn offset_ms(clock: &dyn Clock) -> i64 {
        let monotonic = i64::try_from(clock.monotonic().as_millis()).unwrap_or(i64::MAX);
        clock.wall().0.saturating_sub(monotonic)
    }

    fn compare(&mut self, clock: &dyn Clock, ahead_ms: i64) -> Vec<Kind> {
        let mut kinds = Vec::new();
        let offset_ms = Self::offset_ms(clock);
        let by_ms = offset_ms.saturating_sub(std::mem::replace(&mut self.offset_ms, offset_ms));
        if by_ms.saturating_abs() >= CLOCK_STEP_MS {
            kinds.push(Kind::ClockStepped { by_ms });
        }
        // The difference must fall to half before it can be recorded again.
        let least = if self.differs { CLOCK_DIFFERENCE_MS / 2 } else { CLOCK_DIFFERENCE_MS };
        let differs = ahead_ms.saturating_abs() >= least;
        if differs && !self.differs {
            kinds.push(Kind::ClockDiffers { ahead_ms });
        }
        self.differs = differs;
        kinds
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{error::NodeRef, state::Policy, time::UnixMillis};

    fn node(name: &str) -> NodeRef {
        NodeRef { id: name.parse::<u64>().unwrap() + 100, name: name.into() }
    }

    /// The view of node 0 in a cluster of three.
    fn seen(term: u64, leader: Option<&str>) -> Leadership {
        let members = ["0", "1", "2"].map(|name| (node(name).id, (name.to_owned(), true)));
        Leadership {
            leads: leader == Some("0"),
            term,
            leader: leader.map(node),
            members: members.into(),
        }
    }

    const SILENT: Option<Duration> = Some(Duration::from_millis(812));

    #[test]
    fn an_election_after_a_silent_leader_is_recorded() {
        let mut watched = LeadershipTracker::default();
        assert_eq!(watched.change(seen(3, Some("1")), None, SILENT), []);
        assert_eq!(watched.change(seen(4, None), None, SILENT), []);
        let won = Kind::LeadershipWon {
            term: 4,
            reason: Won::Silence,
            previous_leader: Some("1".into()),
            silent_ms: Some(812),
        };
        assert_eq!(watched.change(seen(4, Some("0")), None, SILENT), [won]);
        assert_eq!(watched.change(seen(4, Some("0")), None, SILENT), [], "nothing changed");
        let lost = Kind::LeadershipLost {
            term: 4,
            reason: Lost::HigherTerm,
            new_term: 5,
            leader: Some("2".into()),
        };
        assert_eq!(watched.change(seen(5, Some("2")), None, None), [lost]);
    }

    #[test]
    fn both_sides_record_a_leader_transfer() {
        let transfer = |to| Some(LeaderTransfer { term: 3, to: node(to) });
        let mut winner = LeadershipTracker::default();
        winner.change(seen(3, Some("1")), None, None);
        let won = Kind::LeadershipWon {
            term: 4,
            reason: Won::Transfer,
            previous_leader: Some("1".into()),
            silent_ms: None,
        };
        assert_eq!(winner.change(seen(4, Some("0")), transfer("0"), SILENT), [won]);
        let mut loser = LeadershipTracker::default();
        loser.change(seen(3, Some("0")), None, None);
        let lost = Kind::LeadershipLost {
            term: 3,
            reason: Lost::Transfer,
            new_term: 4,
            leader: Some("2".into()),
        };
        assert_eq!(loser.change(seen(4, None), transfer("2"), None), [lost]);
    }

    #[test]
    fn after_a_full_restart_no_previous_leader_is_recorded() {
        let mut watched = LeadershipTracker::default();
        assert_eq!(
            watched.change(seen(6, Some("2")), None, None),
            [],
            "known from the vote on disk"
        );
        let won = Kind::LeadershipWon {
            term: 7,
            reason: Won::NoLeader,
            previous_leader: None,
            silent_ms: None,
        };
        assert_eq!(watched.change(seen(7, Some("0")), None, None), [won]);
    }

    #[test]
    fn the_leader_records_membership_changes() {
        let mut watched = LeadershipTracker::default();
        let first = watched.change(seen(1, Some("0")), None, None);
        assert!(
            matches!(&first[..], [Kind::LeadershipWon { reason: Won::NoLeader, .. }]),
            "{first:?}"
        );
        let mut members = |name: &str, votes: Option<bool>| {
            let mut next = watched.now.clone();
            next.members.remove(&node(name).id);
            next.members.extend(votes.map(|votes| (node(name).id, (name.to_owned(), votes))));
            watched.change(next, None, None)
        };
        let (member, id) = ("3".to_owned(), node("3").id);
        assert_eq!(members("3", Some(false)), [Kind::MemberJoined { member: member.clone(), id }]);
        assert_eq!(members("3", Some(true)), [Kind::MemberPromoted { member: member.clone(), id }]);
        assert_eq!(members("3", Some(false)), [Kind::MemberDemoted { member: member.clone(), id }]);
        assert_eq!(members("3", None), [Kind::MemberRetired { member, id }]);
    }

    #[test]
    fn frequent_events_are_recorded_at_once_and_then_once_a_minute() {
        let mut repeated = Repeated::default();
        let mut report = |new, seconds| repeated.report(new, Duration::from_secs(seconds));
        assert_eq!(report(0, 0), None);
        assert_eq!(report(3, 1), Some(3));
        assert_eq!(report(10, 2), None);
        assert_eq!(report(10, 60), None);
        assert_eq!(report(1, 61), Some(21));
        assert_eq!(report(0, 200), None);
        assert_eq!(report(1, 201), Some(1));
    }

    #[test]
    fn the_start_of_evictions_is_recorded_once() {
        let mut evictions = Evictions::default();
        let mut begun = |count: u64, seconds| {
            let info = |id: u32, evictions| KeyspaceInfo {
                id,
                name: format!("k{id}"),
                evictions,
                cap: 0,
                effective_cap: 0,
                policy: Policy::default(),
                keys: 0,
                expiring: 0,
                bytes: 0,
                expirations: 0,
            };
            evictions.begun(vec![info(0, 7), info(1, count)], Duration::from_secs(seconds))
        };
        assert_eq!(begun(5, 0), [""; 0], "evictions before startup do not count");
        assert_eq!(begun(5, 1), [""; 0]);
        assert_eq!(begun(6, 2), ["k1"]);
        assert_eq!(begun(900, 3), [""; 0]);
        assert_eq!(begun(901, 500), [""; 0]);
        assert_eq!(begun(902, 1100), ["k1"], "after a pause");
    }

    #[derive(Debug)]
    /// A clock with these wall and monotonic times, in milliseconds.
    struct FixedClock(i64, u64);

    impl Clock for FixedClock {
        fn wall(&self) -> UnixMillis {
            UnixMillis(self.0)
        }

        fn monotonic(&self) -> Duration {
            Duration::from_millis(self.1)
        }
    }

    #[test]
    fn a_clock_change_or_difference_is_recorded_once() {
        let mut wall = WallClock::new(&FixedClock(1_000_000, 0));
        assert_eq!(wall.compare(&FixedClock(1_001_010, 1000), 10), []);
        assert_eq!(
            wall.compare(&FixedClock(1_005_010, 2000), -2990),
            [Kind::ClockStepped { by_ms: 3000 }, Kind::ClockDiffers { ahead_ms: -2990 }]
        );
        assert_eq!(wall.compare(&FixedClock(1_006_010, 3000), -900), []);
        assert_eq!(wall.compare(&FixedClock(1_007_010, 4000), -400), []);
        assert_eq!(
            wall.compare(&FixedClock(1_008_010, 5000), 1000),
            [Kind::ClockDiffers { ahead_ms: 1000 }]
        );
    }

    #[test]
    fn a_member_is_silent_once_until_it_answers() {
        let mut silences = Silences::default();
        let mut at = |now: u64, silent_ms: Option<u64>| {
            let members = [("2".to_owned(), silent_ms.map(Duration::from_millis))];
            silences.compare(members, Duration::from_millis(1400), Duration::from_secs(now))
        };
        let (member, silent_ms) = ("2".to_owned(), 1500);
        assert_eq!(at(10, None), [], "it has never answered this leader");
        assert_eq!(at(11, Some(100)), []);
        assert_eq!(at(12, Some(1500)), [Kind::MemberSilent { member: member.clone(), silent_ms }]);
        assert_eq!(at(13, Some(2500)), []);
        assert_eq!(at(14, Some(10)), [Kind::MemberAnswers { member, silent_ms: 3500 }]);
        assert_eq!(at(15, Some(10)), []);
    }
}
