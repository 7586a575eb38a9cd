//! Activation: the moment when a new cluster starts to accept client writes.
//!
//! The leader proposes [`Operation::Open`] once every voter has acknowledged an entry from a
//! leader, as [`may_activate`] defines. The acknowledgements also carry each member's feature level
//! and memory limit, so the leader proposes the settings that follow from them first. The state
//! rejects client writes until activation.

use std::{sync::Arc, time::Duration};

use futures::TryFutureExt;
use tokio::time::Instant;

use super::decision::{FOUNDING_INDEX, may_activate};
use crate::{
    cluster::settings,
    error::{Error, Result},
    raft::Node,
    state::{Command, Operation, codec::encode_command},
};

/// How often the leader checks the voters before activation.
const ROUND: Duration = Duration::from_millis(20);
/// How long the proposal may take.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Returns once the cluster is active. Runs on every node, but only the leader acts.
///
/// `prepare` proposes further settings that must precede activation: those of the shard.
pub async fn run<F: Future<Output = Result<()>>>(node: Arc<Node>, prepare: impl Fn() -> F) {
    let mut rounds = tokio::time::interval(ROUND);
    rounds.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    while !node.state().read().is_open() {
        rounds.tick().await;
        if !node.is_leader() {
            continue;
        }
        let (voters, matched) = node.voters_and_matched();
        if !may_activate(&voters, &matched, FOUNDING_INDEX) {
            continue;
        }
        if let Err(error) = settings::propose_initial(&node).and_then(|()| prepare()).await {
            tracing::debug!(%error, "the settings are not ready for activation");
            continue;
        }
        let open = encode_command(&Command::new(Operation::Open));
        match node.propose_own(open, Instant::now() + TIMEOUT).await {
            Ok(_) => tracing::info!("the cluster is active and accepts client writes"),
            // The next round tries again, here or on the next leader.
            Err(Error::NotLeader { .. } | Error::Shutdown) => {}
            Err(error) => tracing::warn!(%error, "activation failed; retrying"),
        }
    }
}
