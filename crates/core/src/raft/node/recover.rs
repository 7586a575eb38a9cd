//! Turns the data of a survivor into the start of a new cluster, after a majority was lost for
//! good. The same state also serves a preview of the recovery, and a backup without a quorum.
//!
//! All entries of the log are applied, also those that are not known to be committed. The lost
//! majority may have acknowledged them, and an acknowledged write must not disappear.
//! [`Machine::recovered`] makes the new state, which is written as a snapshot and read back, before
//! anything of the old member is given up.
//!
//! Not here: whether a recovery is allowed (`cluster`), and how the data directory switches to the
//! new state (`store`).

use std::{io, time::Duration};

use uuid::Uuid;

use super::Node;
use crate::{
    error::{Error, Rejection, Result},
    raft::{
        peers::GROUP,
        storage::{
            replay::{Replayed, without_data},
            state_machine::{apply_log, decode_snapshot, write_sections},
        },
    },
    state::{LogPosition, Machine, SnapshotDecoder, codec::encode_membership},
    store::{self, ClusterId, Position, SnapshotMeta, Snapshots},
    time::UnixMillis,
};

/// The most time that a leader's heartbeat travels; after a longer delay, its connection closes. A
/// node's staleness excludes this time, so add it for an upper bound.
pub const NETWORK_DELAY: Duration = Duration::from_secs(1);

/// The start of a new cluster with one member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Recovered {
    /// The new cluster.
    pub cluster: ClusterId,
    /// The revision of the state, unchanged.
    pub revision: u64,
    /// The number of keys, without the copies of keyspaces that were moving here.
    pub keys: u64,
    /// The index at which the new cluster's log begins.
    pub last_log_index: u64,
}

impl Node {
    /// Applies the whole log to a copy of the state, and calls `look` on the result: the state that
    /// a recovery would begin with. Nothing changes.
    ///
    /// # Errors
    /// `Unavailable` if the log cannot be applied, for example because it changes meanwhile.
    pub async fn after_whole_log<T: Send + 'static>(
        &self,
        look: impl FnOnce(&Machine) -> T + Send + 'static,
    ) -> Result<T> {
        let held = (self.turn_of_replay.clone().lock_owned().await, crate::memory::Hold::frozen());
        let (machine, log) = (self.state().read().clone(), self.log().clone());
        let applied = move || {
            let _held = held;
            apply_log(machine, &log, u64::MAX).map(|machine| look(&machine))
        };
        let done = tokio::task::spawn_blocking(applied).await;
        let done = done.unwrap_or_else(|panic| Err(io::Error::other(panic)));
        done.map_err(|why| Error::Unavailable(format!("the log cannot be applied: {why}")))
    }

    /// The state after the whole log, for a backup without a quorum.
    ///
    /// # Errors
    /// As [`Self::after_whole_log`], and `Invalid` if the node has no data.
    pub async fn replayed(&self) -> Result<Replayed> {
        let cluster = self.peers().cluster().ok_or(Rejection::NotOpen)?;
        // The backup has every write that was acknowledged by `complete_until`: the present time
        // less the staleness, or the state's clock if that is later.
        let age = self.leader_view().staleness().map(|age| (age + NETWORK_DELAY).as_millis());
        let heard = age.map(|age| UnixMillis(self.clock_estimate().0.saturating_sub(age as i64)));
        let complete_until = self.state().read().clock().max(heard.unwrap_or_default());
        let machine = self.after_whole_log(Machine::clone).await?;
        let name = self.peers().local_node().name.clone();
        if !machine.is_open() {
            return Err(without_data(&name));
        }
        Ok(Replayed {
            machine,
            name,
            before_revision: None,
            cluster,
            complete_until,
            date_ahead_ms: self.peers().clock().date_ahead_ms(),
        })
    }

    /// Stops Raft for good, and writes this node's data as a snapshot into `into`. The snapshot
    /// belongs to the only member of the new `cluster`, whose incarnation is `fresh`. The log is
    /// closed afterwards. Nothing of the old member has changed.
    ///
    /// # Errors
    /// `Storage` if Raft does not stop, the log cannot be read or applied, or the snapshot cannot
    /// be written and read back. The node must then restart as the old member.
    pub async fn write_recovered(
        &self,
        fresh: Uuid,
        cluster: ClusterId,
        into: Snapshots,
    ) -> Result<Recovered> {
        self.stop_raft().await?;
        let (machine, log) = (self.state().read().clone(), self.log().clone());
        let name = self.peers().local_node().name.clone();
        let date = self.peers().clock().wall();
        let write = move || -> io::Result<Recovered> {
            let machine = apply_log(machine, &log, u64::MAX)?;
            debug_assert!(
                log.last() == log.purged()
                    || machine.last_applied().map(|at| at.index) >= log.last().map(|at| at.index),
                "a recovery drops entries that may have been acknowledged"
            );
            let mut machine = machine.recovered(&name, store::raft_id(fresh), *fresh.as_bytes());
            machine.date_recovery(date);
            let recovered = write(&machine, fresh, cluster, &into)?;
            log.close()?;
            Ok(recovered)
        };
        // An entry that breaks an invariant ends this attempt, not the process. It may never have
        // been committed.
        let failed = |why: String| {
            Error::Storage(format!("this node's data cannot be written as a new snapshot: {why}"))
        };
        tokio::task::spawn_blocking(write)
            .await
            .map_err(|e| failed(e.to_string()))?
            .map_err(|e| failed(e.to_string()))
    }
}

/// Writes `machine` as a snapshot, and verifies the file by reading it back.
fn write(
    machine: &Machine,
    fresh: Uuid,
    cluster: ClusterId,
    into: &Snapshots,
) -> io::Result<Recovered> {
    let position = |at: LogPosition| Position { term: at.term, index: at.index };
    let (membership_at, membership) = machine.membership();
    let head = SnapshotMeta {
        cluster,
        incarnation: fresh,
        group: GROUP,
        last: machine.last_applied().map(position),
        membership_at: membership_at.map(position),
        membership: encode_membership(membership),
    };
    let file = write_sections(into, head, machine.freeze().sections())?;
    let read = decode_snapshot(&file, SnapshotDecoder::verifier(), |_| Ok(()))?;
    let essence = |one: &Machine| (one.state_hash(), one.last_applied(), one.revision());
    if essence(&read) != essence(machine) {
        return Err(io::Error::other(
            "the snapshot differs from the state that it was written from",
        ));
    }
    Ok(Recovered {
        cluster,
        revision: machine.revision(),
        keys: machine.own_keys(),
        last_log_index: machine.last_applied().map_or(0, |last| last.index),
    })
}
