//! Gives a new leader its first reading of the replicated clock, if no leader has sent it one.
//!
//! # Flow
//! A task beside each node waits until the node leads without an anchor (see `clock`). Then it asks
//! all members at once, by Hello, which every node answers. Their readings give the clock its
//! start. The proposer stamps no entry before. Afterwards the leader commits an entry, if necessary
//! an empty one, so that the clock survives this node.
//!
//! # Invariants
//! - A majority of the voters must have answered, this node included. One wrong wall clock must not
//!   set the time of a cluster.
//! - The leader waits for silent members until the deadline, unless one member knows the clock. All
//!   members that know it agree.
//!
//! # Not here
//! How the readings are combined (`clock::initial_clock`).

use std::{
    collections::BTreeSet,
    sync::{Arc, Weak},
    time::Duration,
};

use futures::{StreamExt, stream::FuturesUnordered};
use openraft::{ServerState, async_runtime::WatchReceiver};
use tokio::time::{Instant, timeout_at};

use crate::{
    raft::{clock::initial_clock, node::Node, peers::hello::hello},
    state::has_quorum,
    time::UnixMillis,
};

/// The pause before the members are asked again.
const PAUSE: Duration = Duration::from_millis(50);

/// Anchors the node's clock whenever the node leads without an anchor. Ends with the node, or once
/// the cluster uses an anchor, because a node never loses that one.
pub(crate) async fn run(node: Weak<Node>) {
    let Some(mut metrics) = node.upgrade().map(|node| node.raft().metrics()) else { return };
    loop {
        let Some(running) = node.upgrade() else { return };
        let clock = running.peers().clock();
        if clock.is_settled() {
            return;
        }
        let (state, term) = {
            let metrics = metrics.borrow_watched();
            (metrics.state, metrics.current_term)
        };
        if state == ServerState::Leader {
            if clock.counts_in(term) {
                running.propose_empty();
            } else if let Some(reading) = ask(&running).await {
                clock.begin(reading, term);
                continue;
            }
            tokio::time::sleep(PAUSE).await;
            continue;
        }
        drop(running);
        if metrics.changed().await.is_err() {
            return;
        }
    }
}

/// Asks every member once; `None` if no majority answered.
async fn ask(node: &Arc<Node>) -> Option<UnixMillis> {
    let peers = node.peers();
    let me = peers.local_node().raft_id;
    let configs = node.membership().configs;
    let timeout = Duration::from_millis(node.options().election_timeout_max_ms);
    let deadline = Instant::now() + timeout;
    let mut asked: FuturesUnordered<_> = node
        .leader_view()
        .member_names()
        .into_iter()
        .filter(|(id, _)| *id != me)
        .map(|(id, name)| async move { (id, hello(peers, &name).await) })
        .collect();
    let mut answered = BTreeSet::from([me]);
    let mut samples = Vec::new();
    let majority = |answered: &BTreeSet<u64>| has_quorum(&configs, |id| answered.contains(id));
    while let Ok(Some((id, answer))) = timeout_at(deadline, asked.next()).await {
        match answer {
            Ok(answer) if answer.from.raft_id == id => {
                answered.insert(id);
                samples.push((answer.time, Instant::now()));
            }
            Ok(_) | Err(_) => {}
        }
        if majority(&answered) && samples.iter().any(|(sample, _)| sample.estimate.is_some()) {
            break;
        }
    }
    // The wait for a silent member counts, too.
    let samples = samples.into_iter().map(|(sample, at)| sample.after(at.elapsed()));
    let samples: Vec<_> = samples.chain([peers.clock().sample()]).collect();
    let applied = node.state().read().clock();
    let reading = majority(&answered).then(|| initial_clock(&samples, applied))?;
    tracing::info!(clock_ms = reading.0, ?samples, "the new leader set the replicated clock");
    Some(reading)
}
