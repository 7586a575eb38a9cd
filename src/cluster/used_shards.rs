//! Publishes the numbers of the shards in use in a ConfigMap, so that the Helm chart does not
//! remove these shards.
//!
//! A shard is in use if it has data, or is the target of a move. The leader of shard 0 writes the
//! list, called the *note*. The cluster works without it, so a failure is only logged.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use tokio::time::{Instant, MissedTickBehavior, interval};

use super::replicas::ReplicaSource;
use crate::{kubernetes::Kubernetes, raft::Node};

/// How often the leader looks for a change.
const ROUND: Duration = Duration::from_millis(500);
/// How often it writes an unchanged note again. The ConfigMap may have been replaced.
const REWRITE: Duration = Duration::from_secs(30);
/// How soon it retries after a failure.
const RETRY: Duration = Duration::from_secs(2);

/// Runs until the task is aborted. Without the Kubernetes API, returns at once.
///
/// `used` returns the numbers of the shards in use. The set is empty if this node must not write
/// the note: there is only one shard, or the node does not belong to shard 0.
pub async fn keep(
    node: Arc<Node>,
    replicas: Arc<ReplicaSource>,
    used: impl Fn() -> BTreeSet<u32> + Send,
) {
    let Some(kubernetes) = replicas.kubernetes() else { return };
    let (mut rounds, mut note) = (interval(ROUND), Note::default());
    rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        rounds.tick().await;
        let shards = if node.is_leader() { used() } else { BTreeSet::new() };
        note.update(&**kubernetes, shards).await;
    }
}

/// The last attempt to write the note.
#[derive(Debug, Default)]
struct Note {
    shards: BTreeSet<u32>,
    /// When to write the note again, even if `shards` is unchanged. `None` means at once.
    again_at: Option<Instant>,
    has_failed: bool,
}

impl Note {
    /// Writes the note if it has changed, or is due.
    async fn update(&mut self, kubernetes: &dyn Kubernetes, shards: BTreeSet<u32>) {
        if shards.is_empty() {
            // This node is not the writer now. Another leader may change the note meanwhile.
            self.again_at = None;
            return;
        }
        if shards == self.shards && self.again_at.is_some_and(|at| Instant::now() < at) {
            return;
        }
        let text = shards.iter().map(u32::to_string).collect::<Vec<_>>().join(",");
        let written = kubernetes.note_used_shards(&text).await;
        match (&written, self.has_failed) {
            (Err(error), false) => tracing::warn!(
                "cannot note the shards in use ({text}): {error}; the chart may remove them \
                 with their data, so look at `larder shards` before you lower their number"
            ),
            (Ok(()), true) => tracing::info!("the shards in use ({text}) are noted again"),
            _ => {}
        }
        let has_failed = written.is_err();
        let again_at = Some(Instant::now() + if has_failed { RETRY } else { REWRITE });
        *self = Self { shards, again_at, has_failed };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kubernetes::{ApiError, Desired, Fake};

    #[tokio::test(start_paused = true)]
    async fn a_change_is_noted_at_once_and_a_failure_is_retried() {
        let (fake, mut note) = (Fake::new(Desired::replicas(3)), Note::default());
        note.update(&fake, BTreeSet::new()).await;
        assert_eq!(fake.used_shards(), None);
        note.update(&fake, [2, 0].into()).await;
        assert_eq!(fake.used_shards().as_deref(), Some("0,2"));
        fake.fail(Some(ApiError::Denied("no role".into())));
        note.update(&fake, [0].into()).await;
        fake.fail(None);
        note.update(&fake, [0].into()).await;
        assert_eq!(fake.used_shards().as_deref(), Some("0,2"));
        tokio::time::advance(RETRY).await;
        note.update(&fake, [0].into()).await;
        assert_eq!(fake.used_shards().as_deref(), Some("0"));
    }
}
