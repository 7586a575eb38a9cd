//! Elects a new leader as soon as the lease of a leader whose process died is over.
//!
//! # Purpose
//! openraft starts an election when a leader has been silent for its lease plus a random election
//! timeout. That timeout keeps the followers from competing, and a busy leader from being replaced.
//! The death of a process is a stronger sign than silence, because its connections close. So a
//! follower whose stream from the leader has ended asks for votes when the lease is over. The
//! followers take turns instead of waiting for random times.
//!
//! # Invariants
//! - A closed connection proves nothing, so no node votes before the lease is over. openraft does
//!   not even start an election earlier.
//! - The pre-vote comes first. It changes nothing unless a majority has lost the leader, too.
//! - A node that may not stand for election ([`Node::may_stand`]) does not ask for votes.
//!
//! # Not here
//! A leader that falls silent while its connections stay open, as when its machine or network
//! fails. openraft's own timeouts detect that.

use std::{sync::Weak, time::Duration};

use openraft::async_runtime::WatchReceiver as _;
use tokio::{sync::watch, time::Instant};

use crate::raft::node::Node;

/// The extra wait after the lease, because other voters may have heard the leader a little later.
const GRACE: Duration = Duration::from_millis(15);
/// The time between the turns of two followers: longer than most elections take.
const TURN: Duration = Duration::from_millis(200);
/// The pause between two attempts in a turn. Asking while votes arrive would start another
/// election.
const RETRY_INTERVAL: Duration = Duration::from_millis(60);
/// Elections in one turn. Afterwards openraft's timeouts take over.
const ATTEMPTS: usize = 3;

/// Runs until the node is dropped. `stream_ended` reports the end of each stream from a leader.
pub(crate) async fn run(node: Weak<Node>, mut stream_ended: watch::Receiver<()>) {
    while stream_ended.changed().await.is_ok() {
        let Some(turn) = node.upgrade().and_then(|node| next_turn(&node)) else { continue };
        tokio::time::sleep_until(turn.at).await;
        for _ in 0..ATTEMPTS {
            let Some(node) = node.upgrade() else { return };
            // `elect(true)` begins with a pre-vote.
            if !may_replace_leader(&node, &turn) || node.raft().trigger().elect(true).await.is_err()
            {
                break;
            }
            drop(node);
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}

/// When a follower may ask for votes, unless it hears from a leader before.
struct ElectionTurn {
    /// The term of the leader that may be dead.
    term: u64,
    at: Instant,
}

fn leader_lease(node: &Node) -> Duration {
    Duration::from_millis(node.options().election_timeout_max_ms)
}

/// This node's turn. The voters other than the leader take turns in the order of their ids. `None`
/// if this node leads, does not vote, or has never heard a leader.
fn next_turn(node: &Node) -> Option<ElectionTurn> {
    let metrics = node.raft().metrics();
    let metrics = metrics.borrow_watched();
    let others =
        metrics.membership_config.voter_ids().filter(|id| Some(*id) != metrics.current_leader);
    let turn = others.enumerate().find_map(|(turn, id)| (id == metrics.id).then_some(turn))?;
    let at = node.leader_view().last_contact()?
        + leader_lease(node)
        + GRACE
        + TURN * u32::try_from(turn).ok()?;
    Some(ElectionTurn { term: metrics.current_term, at })
}

/// Whether the leader has been silent for its whole lease, and the term is still the same. A new
/// term means that this node has voted for a candidate.
fn may_replace_leader(node: &Node, turn: &ElectionTurn) -> bool {
    let silent = node.leader_view().silent_for().is_some_and(|silent| silent >= leader_lease(node));
    silent && node.may_stand() && node.raft().metrics().borrow_watched().current_term == turn.term
}
