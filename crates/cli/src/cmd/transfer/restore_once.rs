//! The record that a cluster has been restored, for a Job that may run again.
//!
//! A second restore would revive the keys that clients have deleted since the first. The record is
//! an empty keyspace, because no flush or eviction removes one. No restore copies it from a backup.

use crate::{
    client::{Applied, Client, KeyspaceOptions, Policy},
    cmd::Failure,
    state::PLACEHOLDER_CAP,
};

/// The name of that keyspace.
pub(crate) const RESTORED_KEYSPACE: &str = "larder-restored";

/// Whether `restore --once` has completed in this cluster.
pub(super) async fn is_done(client: &Client) -> Result<bool, Failure> {
    let all = client.keyspaces().await?;
    if all.keyspaces.iter().any(|keyspace| keyspace.name == RESTORED_KEYSPACE) {
        return Ok(true);
    }
    match all.unanswered.is_empty() {
        true => Ok(false),
        false => Err(Failure::Unhealthy(format!(
            "cannot tell whether the cluster was restored, because {} did not answer; run the \
             command again once larder check passes",
            all.unanswered.join(", ")
        ))),
    }
}

/// Records that the restore is complete.
pub(super) async fn record(client: &Client) -> Result<(), Failure> {
    let options = KeyspaceOptions { cap_bytes: PLACEHOLDER_CAP, policy: Policy::NoEviction };
    match client.create_keyspace(RESTORED_KEYSPACE, options).await {
        Err(cause) if !cause.is_keyspace_exists() => {
            let message = format!(
                "the restore has ended, but the cluster cannot record that: {cause}; run the same \
                 command again before clients write"
            );
            Err(Failure::Stopped { cause, message })
        }
        _ => Ok(()),
    }
}

/// Fails unless `restore --once` has completed.
pub(super) async fn require(client: &Client) -> Result<(), Failure> {
    let message = "no backup was made, because the cluster waits for its restore; complete larder \
                   restore --once, or leave --after-restore out (in the chart: restore.enabled)";
    match is_done(client).await? {
        true => Ok(()),
        false => Err(Failure::Unmet { message: message.into(), applied: Applied::No }),
    }
}
