//! Keeps the log entries that the receivers of snapshots still need.
//!
//! A member that receives a snapshot also needs the entries behind it, and some are written while
//! the snapshot travels. If they were purged meanwhile, the member would need another snapshot.
//! Under load it might never catch up.
//!
//! But no member may fill the leader's disk, and openraft purges no entry that it is still sending.
//! So once the log is too long or the disk too full, `service::maintenance` *forces* the purge: a
//! member that lacks the purged entries loses its replication stream, and gets a snapshot instead.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{sync::watch, time::Instant};

use crate::planted::{self, Bug};

/// A receiver that has acknowledged nothing for this time no longer delays a purge.
const STALL: Duration = Duration::from_secs(10);

/// The receiver of a snapshot.
#[derive(Debug)]
struct Receiver {
    /// The last index that it has, or will have after the transfer.
    index: u64,
    /// Alive during the transfer.
    transfer: Weak<()>,
    /// When it last acknowledged the snapshot or an entry.
    progressed: Option<Instant>,
}

/// The members that delay a purge.
#[derive(Debug, Default)]
pub(crate) struct SnapshotTransfers {
    /// By Raft id, the members to which this leader has sent a snapshot, until they have caught up.
    receivers: Mutex<BTreeMap<u64, Receiver>>,
    /// The highest index up to which a purge was requested.
    wanted: AtomicU64,
    /// The index of the last forced purge.
    forced: watch::Sender<u64>,
}

impl SnapshotTransfers {
    /// Records that a purge up to `index` was requested.
    pub(crate) fn purge_wanted(&self, index: u64) {
        self.wanted.fetch_max(index, Relaxed);
    }

    /// Forces the last requested purge: it no longer waits for any member.
    pub(crate) fn force_purge(&self) {
        let wanted = self.wanted.load(Relaxed);
        self.forced.send_if_modified(|forced| std::mem::replace(forced, wanted) != wanted);
    }

    /// Whether a member with this last entry must get a snapshot instead of entries.
    pub(crate) fn is_too_far_behind(&self, matched: u64) -> bool {
        matched < *self.forced.borrow()
    }

    /// Returns once a member must get a snapshot instead of entries. `matched` is its last entry.
    pub(crate) async fn until_too_far_behind(&self, matched: &AtomicU64) {
        // The sender lives as long as self: waiting cannot fail.
        let _ = self.forced.subscribe().wait_for(|forced| matched.load(Relaxed) < *forced).await;
    }

    /// Records that a member is being sent a snapshot up to `index`, until the result is dropped.
    pub(crate) fn begin(&self, member: u64, index: u64) -> Arc<()> {
        let running = Arc::new(());
        let receiver = Receiver { index, transfer: Arc::downgrade(&running), progressed: None };
        self.receivers.lock().insert(member, receiver);
        running
    }

    /// Records that a member has acknowledged its snapshot.
    pub(crate) fn arrived(&self, member: u64) {
        if let Some(receiver) = self.receivers.lock().get_mut(&member) {
            receiver.progressed = Some(Instant::now());
        }
    }

    /// Whether a purge of entries after `index` was requested without being forced.
    pub(crate) fn is_purged_early(&self, index: u64) -> bool {
        self.wanted.load(Relaxed) > index && *self.forced.borrow() <= index
    }

    /// The index up to which the log may be purged, at most `wanted`. `matched` holds the last
    /// entry that each member is known to have. A member beyond `wanted` has caught up.
    pub(crate) fn allow(&self, wanted: u64, matched: &BTreeMap<u64, Option<u64>>) -> u64 {
        let mut receivers = self.receivers.lock();
        receivers.retain(|member, receiver| {
            // The receiver is no member any more, or this node does not lead any more.
            let Some(matched) = matched.get(member) else { return false };
            if let Some(index) = matched.filter(|index| *index > receiver.index) {
                (receiver.index, receiver.progressed) = (index, Some(Instant::now()));
            }
            if planted::has(Bug::EarlyPurge) {
                return receiver.index < wanted;
            }
            let is_active = receiver.transfer.strong_count() > 0
                || receiver.progressed.is_some_and(|at| at.elapsed() < STALL);
            is_active && *matched <= Some(wanted)
        });
        receivers.values().map(|receiver| receiver.index).fold(wanted, u64::min)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn matched(index: u64) -> BTreeMap<u64, Option<u64>> {
        BTreeMap::from([(2, Some(index)), (3, None)])
    }

    #[tokio::test(start_paused = true)]
    async fn entries_behind_a_snapshot_are_kept_until_its_receiver_has_them() {
        let transfers = SnapshotTransfers::default();
        assert_eq!(transfers.allow(40, &matched(10)), 40, "no snapshot was sent");
        let running = transfers.begin(2, 50);
        assert_eq!(transfers.allow(50, &matched(10)), 50);
        tokio::time::advance(2 * STALL).await;
        assert_eq!(transfers.allow(80, &matched(10)), 50, "it is on its way");
        transfers.arrived(2);
        drop(running);
        assert_eq!(transfers.allow(85, &matched(50)), 50, "it was installed");
        tokio::time::advance(2 * STALL).await;
        assert_eq!(transfers.allow(90, &matched(70)), 70);
        assert_eq!(transfers.allow(92, &matched(95)), 92);
        assert_eq!(transfers.allow(200, &matched(95)), 200, "it has caught up");
    }

    #[tokio::test(start_paused = true)]
    async fn a_receiver_without_progress_keeps_no_entries() {
        let transfers = SnapshotTransfers::default();
        drop(transfers.begin(2, 50));
        assert_eq!(transfers.allow(90, &matched(10)), 90, "the transfer has failed");
        drop(transfers.begin(2, 50));
        transfers.arrived(2);
        tokio::time::advance(STALL).await;
        assert_eq!(transfers.allow(90, &matched(50)), 90, "it has stalled");
        let _running = transfers.begin(2, 50);
        assert_eq!(transfers.allow(90, &BTreeMap::new()), 90, "this node does not lead any more");
    }
}
