//! Proves until when a leader surely led, from the messages that a majority has answered.
//!
//! # Purpose
//! A leader led at a given moment if a majority has answered messages that it sent later. openraft
//! keeps such times, too. But heartbeats overlap on a slow network, and `network` then gives
//! openraft an earlier heartbeat's reply. It also holds acknowledgements back for read leases.
//!
//! A leader that was paused, and replaced meanwhile, finds old acknowledgements when it wakes up.
//! With openraft's times it would answer stale reads. So this module keeps its own: a stream's
//! answers come in the order of its requests, one for each.
//!
//! # Invariants
//! - Each time belongs to a message that its receiver answered as a follower in the leader's term.
//!   The first answer in a later term drops all earlier times.
//! - [`Acks::read_index`] covers every entry that a follower knows to be committed. The count rises
//!   before the message leaves.
//! - A node that votes, or starts a leader transfer, first ends its own leases
//!   ([`Acks::end_leases_below`]). So a lease that is found valid was valid before another node
//!   could be elected, however late openraft's metrics are.
//!
//! # Not here
//! Sending (`network`), and the reads that wait (`reader`).

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use openraft::{ServerState, async_runtime::Instant as _, metrics::RaftMetrics};
use openraft_rt_tokio::TokioInstant;
use parking_lot::Mutex;
use tokio::{sync::watch, time::Instant};

use crate::planted::{self, Bug};
use crate::{
    raft::quorum::Witness,
    raft::types::TypeConfig,
    state::{has_quorum, is_majority},
};

/// The leader's record of acknowledgements: when it sent the latest message that each member has
/// answered, and which commits it has announced.
#[derive(Debug, Default)]
pub(crate) struct Acks {
    answered: Mutex<Answered>,
    /// Notified at each answer.
    changed: watch::Sender<()>,
    /// The number of entries that members may know to be committed.
    announced: AtomicU64,
    /// This node's leases have ended for good in all terms below this one.
    leases_ended_below: AtomicU64,
}

/// The acknowledgements of one term.
#[derive(Debug, Default)]
struct Answered {
    term: u64,
    /// When the latest answered message was sent, by the member's Raft id.
    sent: BTreeMap<u64, Instant>,
}

impl Acks {
    /// Records that a member answered a message that the leader of `term` sent at `sent`.
    fn note(&self, term: u64, member: u64, sent: Instant) {
        {
            let mut answered = self.answered.lock();
            if term < answered.term {
                return;
            }
            if term > answered.term {
                *answered = Answered { term, sent: BTreeMap::new() };
            }
            let last = answered.sent.entry(member).or_insert(sent);
            *last = sent.max(*last);
        }
        // A reader subscribes before it looks, so a reader that missed this answer counts as a
        // receiver.
        if self.changed.receiver_count() > 0 {
            self.changed.send_replace(());
        }
    }

    /// Reports every answer. Subscribe before you call [`Self::led_at`].
    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// The last moment at which this node surely led in its present term; `now` if it is the only
    /// voter. `None` if it does not lead, or if no majority has answered yet.
    pub(crate) fn led_at(
        &self,
        metrics: &RaftMetrics<TypeConfig>,
        now: Instant,
    ) -> Option<Instant> {
        if metrics.state != ServerState::Leader {
            return None;
        }
        let answered = self.answered.lock();
        let sent = |id: &u64| match answered.sent.get(id) {
            _ if *id == metrics.id => Some(now),
            sent => sent.copied().filter(|_| answered.term == metrics.current_term),
        };
        let configs = metrics.membership_config.membership().get_joint_config();
        configs.iter().map(|voters| reached_by_majority(voters, sent)).min().flatten()
    }

    /// The index that a read must wait for, if no round is needed. `None` unless this node surely
    /// led at `since` or later.
    ///
    /// `applied` is the number of entries that this leader had applied before the call. They
    /// include every write that it acknowledged. The entries that members know to be committed
    /// count as well: a follower may have applied one, and answered reads from it, before the
    /// leader does. The proof of leadership comes after both counts. It rules out that a later
    /// leader had acknowledged anything by then.
    pub(crate) fn read_index(
        &self,
        metrics: &RaftMetrics<TypeConfig>,
        applied: u64,
        since: Instant,
    ) -> Option<u64> {
        let index = self.last_acknowledged(metrics, applied)?;
        let led_at = self.led_at(metrics, Instant::now())?;
        (led_at >= since && !self.lease_has_ended(metrics.current_term)).then_some(index)
    }

    /// As [`Self::read_index`], if this leader and the witnesses are a quorum.
    ///
    /// A later leader needs a vote from this quorum. So no later leader existed when the read
    /// began.
    pub(crate) fn witnessed_index(
        &self,
        metrics: &RaftMetrics<TypeConfig>,
        applied: u64,
        witnesses: &[Witness],
    ) -> Option<u64> {
        let (index, term) = (self.last_acknowledged(metrics, applied)?, metrics.current_term);
        let confirms = |id: &u64| {
            *id == metrics.id || witnesses.iter().any(|one| one.member == *id && one.term <= term)
        };
        let configs = metrics.membership_config.membership().get_joint_config();
        let leads = metrics.state == ServerState::Leader && !self.lease_has_ended(term);
        (leads && has_quorum(configs, confirms)).then_some(index)
    }

    /// The last entry that a client may have seen, unless a later leader exists.
    fn last_acknowledged(&self, metrics: &RaftMetrics<TypeConfig>, applied: u64) -> Option<u64> {
        // Until a leader has applied an entry of its own term, it may miss writes that an earlier
        // leader acknowledged.
        let is_own = |term| term == metrics.current_term || planted::has(Bug::EarlyReads);
        metrics.last_applied.as_ref().filter(|last| is_own(last.leader_id.term))?;
        Some(applied.max(self.announced()).saturating_sub(1))
    }

    /// Records that members are about to learn that the first `committed` entries are committed.
    pub(crate) fn announce(&self, committed: u64) {
        self.announced.fetch_max(committed, Ordering::AcqRel);
    }

    /// The number of entries of which a member may know that they are committed.
    pub(crate) fn announced(&self) -> u64 {
        self.announced.load(Ordering::Acquire)
    }

    /// Ends this node's leases in the terms below `term`, for good. Call this before the voters are
    /// released from their promise, and before this node votes for another candidate.
    pub(crate) fn end_leases_below(&self, term: u64) {
        self.leases_ended_below.fetch_max(term, Ordering::AcqRel);
    }

    /// Whether this node's lease in `term` has ended for good.
    pub(crate) fn lease_has_ended(&self, term: u64) -> bool {
        term < self.leases_ended_below.load(Ordering::Acquire)
    }
}

/// For how long no quorum has replied to this leader. `None` on a follower, and before the first
/// replies. It uses openraft's times, so it shows a sign of life, and proves no lease.
pub(crate) fn quorum_silence(metrics: &RaftMetrics<TypeConfig>) -> Option<Duration> {
    let (replies, now) = (metrics.heartbeat.as_ref()?, TokioInstant::now());
    let replied = |id: &u64| match replies.get(id) {
        _ if *id == metrics.id => Some(now),
        reply => reply?.as_deref().copied(),
    };
    let configs = metrics.membership_config.membership().get_joint_config();
    let at = configs.iter().map(|voters| reached_by_majority(voters, replied)).min()??;
    Some(now.saturating_duration_since(at))
}

/// The latest time that a majority of the voters has reached.
fn reached_by_majority<T: Ord + Copy>(
    voters: &BTreeSet<u64>,
    sent: impl Fn(&u64) -> Option<T>,
) -> Option<T> {
    // Quadratic, but for at most nine voters and without allocating: every read under a lease runs
    // this.
    let reached = |time: T| {
        let count = voters.iter().filter(|id| sent(id).is_some_and(|other| other >= time)).count();
        is_majority(count, voters.len())
    };
    voters.iter().filter_map(&sent).filter(|time| reached(*time)).max()
}

/// The requests of one stream to a member that have no answer yet.
#[derive(Debug, Clone)]
pub(crate) struct Unanswered {
    acks: Arc<Acks>,
    member: u64,
    /// The leader's term and the send time of each request, the oldest first.
    requests: Arc<Mutex<VecDeque<(u64, Instant)>>>,
}

impl Unanswered {
    pub(crate) fn new(acks: Arc<Acks>, member: u64) -> Self {
        Self { acks, member, requests: Arc::default() }
    }

    /// Records a request that the leader of `term` sends now.
    pub(crate) fn sent(&self, term: u64) {
        self.requests().push_back((term, Instant::now()));
    }

    /// Records the answer to the oldest request. It counts only if the member answered
    /// `as_follower`, not if it knows a later leader. Returns when the request was sent.
    pub(crate) fn answered(&self, as_follower: bool) -> Option<Instant> {
        let (term, sent) = self.requests().pop_front()?;
        if as_follower {
            self.acks.note(term, self.member, sent);
        }
        Some(sent)
    }

    /// The number of requests without an answer.
    pub(crate) fn count(&self) -> usize {
        self.requests().len()
    }

    fn requests(&self) -> parking_lot::MutexGuard<'_, VecDeque<(u64, Instant)>> {
        self.requests.lock()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use openraft::type_config::alias::StoredMembershipOf;

    use super::*;
    use crate::raft::types::PeerNode;

    fn leader(term: u64, configs: Vec<BTreeSet<u64>>) -> RaftMetrics<TypeConfig> {
        let nodes: BTreeMap<u64, PeerNode> =
            configs.iter().flatten().map(|id| (*id, PeerNode::default())).collect();
        let membership = openraft::Membership::new(configs, nodes).unwrap();
        let mut metrics = RaftMetrics::new_initial(1);
        metrics.state = ServerState::Leader;
        metrics.current_term = term;
        metrics.membership_config =
            Arc::new(StoredMembershipOf::<TypeConfig>::new(None, membership));
        metrics
    }

    impl Acks {
        fn led(&self, metrics: &RaftMetrics<TypeConfig>) -> Option<Instant> {
            self.led_at(metrics, Instant::now())
        }
    }

    fn three() -> Vec<BTreeSet<u64>> {
        vec![[1, 2, 3].into()]
    }

    #[tokio::test(start_paused = true)]
    async fn an_acknowledgement_counts_only_for_its_own_message() {
        let acks = Arc::new(Acks::default());
        let metrics = leader(5, three());
        let stream = Unanswered::new(acks.clone(), 2);
        assert_eq!(acks.led(&metrics), None);
        let entry = Instant::now();
        stream.sent(5);
        tokio::time::advance(Duration::from_secs(3)).await;
        stream.sent(5);
        stream.answered(true);
        assert_eq!(
            acks.led(&metrics),
            Some(entry),
            "the leader was paused since, and may have been replaced"
        );
        stream.answered(true);
        assert_eq!(acks.led(&metrics), Some(entry + Duration::from_secs(3)));
        assert_eq!(acks.led(&RaftMetrics { state: ServerState::Follower, ..metrics }), None);
    }

    #[tokio::test(start_paused = true)]
    async fn each_majority_of_a_joint_membership_counts() {
        let acks = Arc::new(Acks::default());
        let begin = Instant::now();
        let answer = async |member, term| {
            tokio::time::advance(Duration::from_secs(1)).await;
            let stream = Unanswered::new(acks.clone(), member);
            stream.sent(term);
            stream.answered(true);
        };
        let joint = leader(5, vec![[1, 2, 3].into(), [3, 4, 5].into()]);
        answer(2, 5).await;
        assert_eq!(acks.led(&leader(5, three())), Some(begin + Duration::from_secs(1)));
        assert_eq!(acks.led(&joint), None);
        answer(4, 5).await;
        assert_eq!(acks.led(&joint), None);
        answer(5, 5).await;
        assert_eq!(acks.led(&joint), Some(begin + Duration::from_secs(1)));
        // Answers of an earlier term do not count, not even when they arrive late.
        assert_eq!(acks.led(&leader(6, three())), None);
        answer(3, 6).await;
        answer(2, 5).await;
        assert_eq!(acks.led(&leader(6, three())), Some(begin + Duration::from_secs(4)));
        assert_eq!(acks.led(&leader(5, three())), None);
        assert_eq!(
            acks.led(&leader(7, vec![[1].into()])),
            Some(Instant::now()),
            "it is the only voter"
        );
    }

    /// A leader of term 5 that has applied this entry, and holds a lease since now.
    fn leases(acks: &Arc<Acks>, term: u64, index: u64) -> RaftMetrics<TypeConfig> {
        let stream = Unanswered::new(acks.clone(), 2);
        stream.sent(5);
        stream.answered(true);
        let mut metrics = leader(5, three());
        metrics.last_applied = Some(openraft::LogId::new_term_index(term, index));
        metrics
    }

    #[tokio::test(start_paused = true)]
    async fn a_read_without_a_round_needs_a_leader_that_led_just_now() {
        let acks = Arc::new(Acks::default());
        let begin = Instant::now();
        let lease = Duration::from_secs(1);
        let read = |metrics: &_| {
            acks.read_index(metrics, 8, Instant::now().checked_sub(lease).unwrap_or(begin))
        };
        let metrics = leases(&acks, 5, 7);
        assert_eq!(read(&metrics), Some(7));
        assert_eq!(read(&leases(&acks, 4, 7)), None, "it has applied nothing of its own term");
        // A follower may have applied these entries, and answered reads from them.
        acks.announce(10);
        acks.announce(9);
        assert_eq!(read(&metrics), Some(9));
        // While the leader was paused, the others may have elected a new one.
        tokio::time::advance(lease + Duration::from_millis(1)).await;
        let since = Instant::now() - lease;
        assert_eq!(acks.read_index(&metrics, 8, since), None);
        assert_eq!(acks.read_index(&leases(&acks, 5, 7), 8, since), Some(9));
    }

    #[tokio::test]
    async fn an_ended_lease_does_not_come_back_in_its_term() {
        let acks = Arc::new(Acks::default());
        let since = Instant::now();
        let mut metrics = leases(&acks, 5, 7);
        acks.end_leases_below(5);
        assert_eq!(
            acks.read_index(&metrics, 8, since),
            Some(7),
            "it voted for itself, in its own term"
        );
        acks.end_leases_below(6);
        acks.end_leases_below(3);
        assert_eq!(acks.read_index(&metrics, 8, since), None);
        // This holds even for the only voter of a cluster.
        metrics.membership_config = leader(5, vec![[1].into()]).membership_config;
        assert_eq!(acks.read_index(&metrics, 8, since), None);
    }

    #[tokio::test]
    async fn a_leader_and_its_witnesses_confirm_a_read_only_as_a_quorum() {
        let acks = Acks::default();
        let led = |configs| {
            let last_applied = Some(openraft::LogId::new_term_index(5, 7));
            RaftMetrics { last_applied, ..leader(5, configs) }
        };
        let read = |metrics: &_, witnesses: &[(u64, u64)]| {
            let witnesses: Vec<_> =
                witnesses.iter().map(|&(member, term)| Witness { member, term }).collect();
            acks.witnessed_index(metrics, 8, &witnesses)
        };
        let metrics = led(three());
        assert_eq!(read(&metrics, &[(2, 5)]), Some(7));
        assert_eq!(read(&metrics, &[]), None);
        assert_eq!(read(&metrics, &[(2, 6)]), None, "it may have elected another leader");
        assert_eq!(read(&metrics, &[(4, 5)]), None, "it is no voter");
        let five = led(vec![[1, 2, 3, 4, 5].into()]);
        assert_eq!(read(&five, &[(2, 5), (2, 5)]), None);
        assert_eq!(read(&five, &[(2, 5), (3, 6), (4, 4)]), Some(7));
        let joint = led(vec![[1, 2, 3].into(), [1, 3, 4].into()]);
        assert_eq!([2, 3].map(|id| read(&joint, &[(id, 5)])), [None, Some(7)]);
        assert_eq!(read(&leader(5, three()), &[(2, 5)]), None, "nothing of its term is applied");
        let deposed = RaftMetrics { state: ServerState::Follower, ..led(three()) };
        assert_eq!(read(&deposed, &[(2, 5)]), None);
        acks.announce(10);
        assert_eq!(read(&metrics, &[(2, 5)]), Some(9));
        acks.end_leases_below(6);
        assert_eq!(read(&metrics, &[(2, 5)]), None, "it has voted for another candidate");
    }

    #[tokio::test]
    async fn an_answer_from_a_member_with_a_later_leader_does_not_count() {
        let acks = Arc::new(Acks::default());
        let stream = Unanswered::new(acks.clone(), 2);
        stream.sent(5);
        stream.answered(false);
        assert_eq!(acks.led(&leader(5, three())), None);
        assert!(!acks.changes().has_changed().unwrap());
    }
}
