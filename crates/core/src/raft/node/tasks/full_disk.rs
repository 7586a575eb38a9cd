//! Decides who leads, and whether writes are accepted, while disks are nearly full or hang.
//!
//! # Purpose
//! Writes need room on the disks of the leader and of a majority.
//! - If the leader has none, but a majority has, leadership moves to a voter with room.
//! - If no majority has room, the leader refuses writes at once ([`Node::refuses_writes`]).
//! - If the leader's disk hangs, and those of a majority work, leadership moves to one of them.
//! - In an election, a node without room or with a hung disk lets the others try first.
//!
//! Every 500 ms, the leader asks the other members for the state of their disks. The same replies
//! tell the leader the date (`clock::date`), and whether a quorum is caught up
//! (`replication::lag`).
//!
//! # Invariants
//! - Leadership leaves a full disk only if writes can succeed elsewhere. So it stays where it is
//!   until a disk gains or loses room.
//! - Reads and expiry need a leader. So a node without room stands for election, too, once the
//!   others had time to.
//!
//! # Not here
//! Measuring the free space and finding a hung disk (`store`), the steps of a transfer
//! (`leadership::transfer`), and which entries a follower without room takes (`peers::streams`).
//! Which commands remain allowed (`disk_admission`).

use std::{
    collections::BTreeMap,
    sync::{Weak, atomic::Ordering},
    time::Duration,
};

use parking_lot::MutexGuard;
use tokio::time::{Instant, MissedTickBehavior, timeout};

use super::progress::STUCK;
use crate::{raft::node::Node, state::has_quorum};

/// How often a node looks at its disk, and a leader at those of the other members.
const ROUND: Duration = Duration::from_millis(500);
/// How long a node with a full or hung disk delays its candidacy, in maximal election timeouts. The
/// first timeout is the last leader's lease. An election begins within the second one, and a
/// repeated election within the third.
const CANDIDACY_DELAY_TIMEOUTS: u32 = 3;

/// From `may_vote_from` on, switches this node's candidacy on or off in each round, and compares
/// the members' disks while this node leads. Runs until the node is dropped.
pub(crate) async fn run(node: Weak<Node>, may_vote_from: Instant) {
    tokio::time::sleep_until(may_vote_from).await;
    let mut rounds = tokio::time::interval(ROUND);
    rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        rounds.tick().await;
        let Some(node) = node.upgrade() else { return };
        if node.log().space().allows_removals() {
            node.removal_allowance.renew();
        }
        node.raft().runtime_config().elect(node.may_stand());
        // Checked after the line above, so that this task cannot switch elections on again after a
        // concurrent shutdown has switched them off.
        if node.stopping.load(Ordering::Acquire) {
            node.raft().runtime_config().elect(false);
        } else if node.is_leader() {
            tokio::join!(compare_disks(&node), check_learners(&node));
        } else {
            node.majority_full.store(false, Ordering::Relaxed);
            node.voters_disk_capacity.store(u64::MAX, Ordering::Relaxed);
            node.hung_disks().clear();
            node.leader_view().note_disks(false);
        }
    }
}

/// One round of the leader: asks the other voters for their disks. Refuses writes if no majority
/// has disk space, and transfers leadership if writes would succeed on another leader.
async fn compare_disks(node: &Node) {
    let me = node.peers().local_node().raft_id;
    let members = node.effective_membership();
    let others = members.voter_ids().filter(|id| *id != me);
    let others: Vec<_> = others.filter_map(|id| node.leader_view().node_ref(id)).collect();
    let asked = others.iter().map(|other| node.ask(other));
    let answers: Vec<_> = futures::future::join_all(asked).await.into_iter().flatten().collect();
    node.record_caught_up_voters(&answers);
    let capacity = answers.iter().filter_map(|answer| answer.disk_capacity).min();
    node.voters_disk_capacity.store(capacity.unwrap_or(u64::MAX), Ordering::Relaxed);
    let mut full: BTreeMap<u64, bool> =
        answers.iter().map(|answer| (answer.from.raft_id, answer.disk_full)).collect();
    let leader_hangs = node.log().hung_for().is_some();
    let own = (me, &node.peers().local_node().name, leader_hangs);
    let others =
        answers.iter().map(|answer| (answer.from.raft_id, &answer.from.name, answer.disk_hangs));
    // A member that does not reply keeps its last recorded state.
    for (id, name, hangs) in others.chain([own]) {
        node.record_disk(id, name, hangs);
    }
    let leader_full = !node.log().free_space_ok();
    full.insert(me, leader_full);
    let has_room = |id: &u64| full.get(id) == Some(&false);
    let configs = members.membership().get_joint_config();
    let writable = has_quorum(configs, has_room);
    // Without a full disk, a missing majority is not a question of room.
    let majority_full = !writable && full.values().any(|full| *full);
    match (node.majority_full.swap(majority_full, Ordering::Relaxed), majority_full) {
        (false, true) => tracing::warn!("no majority has free disk space; refusing writes"),
        (true, false) => tracing::info!("a majority has free disk space; accepting writes"),
        _ => {}
    }
    // If a majority has replied, its wall clocks determine the date.
    if has_quorum(configs, |id| full.contains_key(id)) && node.peers().clock().is_settled() {
        let own = node.peers().clock().sample();
        let times: Vec<_> = answers.iter().map(|answer| answer.time).chain([own]).collect();
        node.peers().clock().compare_date(&times);
    }
    let works = |id: &u64| has_room(id) && !node.hung_disks().contains_key(id);
    // Reads need to know whether disks keep the leader from committing even a tick (an empty
    // entry). A full disk takes ticks while the log has a preallocated spare segment. Other members
    // do not report their spares, so a full disk there counts as failing.
    let leader_fails = leader_hangs || leader_full && !node.log().has_spare();
    let other_fails = answers.iter().any(|answer| answer.disk_full || answer.disk_hangs);
    let others_suffice = has_quorum(configs, |id| *id == me || works(id));
    node.leader_view().note_disks(leader_fails || other_fails && !others_suffice);
    let why = if leader_hangs { "hangs" } else { "is full" };
    if (leader_full || leader_hangs) && has_quorum(configs, works) {
        // The empty name selects the most caught-up voter.
        match node.transfer_leader("").await {
            Ok(leader) => tracing::info!(%leader, "this disk {why}; leadership transferred"),
            Err(error) => tracing::debug!(%error, "this disk {why}; leadership not transferred"),
        }
    }
}

/// Records the learners and read replicas whose disks hang. A distant or dead one does not delay
/// the next round.
async fn check_learners(node: &Node) {
    let members = node.effective_membership();
    let learners = members.membership().non_write_voter_ids();
    let learners: Vec<_> = learners.filter_map(|id| node.leader_view().node_ref(id)).collect();
    let asked = learners.iter().map(|learner| timeout(ROUND, node.ask(learner)));
    for answer in futures::future::join_all(asked).await.into_iter().flatten().flatten() {
        node.record_disk(answer.from.raft_id, &answer.from.name, answer.disk_hangs);
    }
}

impl Node {
    /// Adds a member to the hung disks, or removes it.
    fn record_disk(&self, id: u64, name: &str, hangs: bool) {
        let mut hung = self.hung_disks();
        hung.remove(&id);
        hung.extend(hangs.then(|| (id, name.to_owned())));
    }

    /// How many more bytes of data this disk can hold, and on the leader those of all voters.
    pub fn disk_capacity(&self) -> u64 {
        self.log.data_capacity().min(self.voters_disk_capacity.load(Ordering::Relaxed))
    }

    /// Whether the node may stand for election now.
    pub(crate) fn may_stand(&self) -> bool {
        let others_had_time = || {
            let timeout = Duration::from_millis(self.options.election_timeout_max_ms);
            let since = self.leader_view.last_contact().max(Some(self.votes_withheld_until));
            since.is_none_or(|since| since.elapsed() >= CANDIDACY_DELAY_TIMEOUTS * timeout)
        };
        let disk_works = self.log.free_space_ok() && self.log.hung_for().is_none();
        self.may_lead() && (disk_works && self.stalled_for() < STUCK || others_had_time())
    }

    /// The ids and names of the members whose disks hang. Only the leader knows them.
    pub fn hung_disks(&self) -> MutexGuard<'_, BTreeMap<u64, String>> {
        self.hung_disks.lock()
    }
}
