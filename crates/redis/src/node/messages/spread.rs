//! Notifications of a spread database, whose partitions are on several shards. To *follow* a
//! partition is to watch its changes, on whichever shard owns it.
//!
//! The changes of all partitions are the writes of all shards. So the node follows them all only
//! while a client subscribes or tracks keys. For blocked clients, it follows only the partitions of
//! their keys.

use std::{collections::BTreeMap, mem::take, sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::{sync::watch, time::interval};

use super::notifications::{Notifications, SHARD_PATIENCE};
use crate::{
    service::{Ctx, PartitionUpdate, PartitionWatcher},
    state::{PartitionSet, Position, partition},
};

/// How long a partition is followed at least after a client has waited there. A worker soon blocks
/// again.
const LINGER: Duration = Duration::from_secs(2);

/// Which partitions the clients need, for each spread database.
#[derive(Default)]
pub(super) struct Demand(watch::Sender<BTreeMap<u32, Needed>>);

#[derive(Default)]
struct Needed {
    /// The partitions in which a client has blocked since the last `LINGER` tick.
    recent: PartitionSet,
    /// The partitions that are followed: each later change arrives, or is reported as missed.
    begun: PartitionSet,
}

impl Demand {
    /// Returns once all partitions are followed. The caller must already count as a listener.
    pub(super) async fn all(&self) {
        let have_begun =
            |all: &BTreeMap<u32, Needed>| all.values().all(|one| one.begun == PartitionSet::ALL);
        if self.0.send_if_modified(|all| !have_begun(all)) {
            // The sender outlives this call.
            let _ = self.0.subscribe().wait_for(have_begun).await;
        }
    }

    /// Asks for the partitions of these keys to be followed, if the database is spread.
    pub(super) fn keys(&self, database: u32, keys: &[Bytes]) {
        self.0.send_if_modified(|all| {
            let Some(Needed { recent, .. }) = all.get_mut(&database) else { return false };
            let before = *recent;
            *recent |= keys.iter().map(|key| partition(key)).collect();
            *recent != before
        });
    }

    /// Forgets all databases, because the notifications have ended.
    pub(super) fn clear(&self) {
        self.0.send_modify(BTreeMap::clear);
    }

    /// Runs `change` under the lock. Wakes the callers of `all` if `begun` has grown.
    fn update(&self, database: u32, change: impl FnOnce(&mut Needed)) {
        self.0.send_if_modified(|all| {
            let Some(needed) = all.get_mut(&database) else { return false };
            let before = needed.begun;
            change(needed);
            !(needed.begun - before).is_empty()
        });
    }
}

/// Turns the changes of a spread database into messages.
pub(super) struct SpreadNotifier {
    shared: Arc<Notifications>,
    database: u32,
    follower: PartitionWatcher,
    /// The partitions that blocked clients need.
    awaited: PartitionSet,
    /// The partitions whose changes arrive now.
    arriving: PartitionSet,
}

impl SpreadNotifier {
    /// Begins after a position at which one shard had the whole keyspace, or else now.
    pub(super) fn new(
        shared: &Arc<Notifications>,
        database: u32,
        keyspace: u32,
        after: Option<Position>,
    ) -> Self {
        // Register before reading the wait queues, so that a client that blocks meanwhile is not
        // missed.
        shared.demand.0.send_modify(|all| _ = all.insert(database, Needed::default()));
        let ctx = Ctx::within(SHARD_PATIENCE);
        let mut new = Self {
            shared: Arc::clone(shared),
            database,
            follower: PartitionWatcher::new(Arc::clone(&shared.frontend), keyspace, ctx),
            awaited: shared.wait_queues.partitions(database),
            arriving: PartitionSet::EMPTY,
        };
        new.meet_demand(after);
        new
    }

    /// Notifies until the database is dropped.
    pub(super) async fn run(mut self) {
        let (mut demand, mut ticks) = (self.shared.demand.0.subscribe(), interval(LINGER));
        loop {
            tokio::select! {
                followed = self.follower.next() => match followed {
                    Ok(followed) => {
                        self.notify(followed);
                        self.shared.channels.pace_notifications().await;
                        continue;
                    }
                    Err(_) => break,
                },
                _ = demand.changed() => {}
                _ = ticks.tick() => {
                    let recent = |needed: &mut Needed| self.awaited = take(&mut needed.recent);
                    self.shared.demand.update(self.database, recent);
                    self.awaited |= self.shared.wait_queues.partitions(self.database);
                }
            }
            self.meet_demand(None);
        }
        self.shared.tracking.lose(&[self.database], PartitionSet::ALL);
        self.shared.demand.0.send_modify(|all| _ = all.remove(&self.database));
    }

    /// Follows the partitions that clients need now.
    fn meet_demand(&mut self, after: Option<Position>) {
        let mut wanted = PartitionSet::ALL;
        // Under the lock, a new listener either counts here or sees that partitions are missing.
        self.shared.demand.update(self.database, |needed| {
            if !self.shared.has_listeners() {
                wanted = self.awaited | needed.recent;
            }
            needed.begun = needed.begun & wanted;
        });
        self.shared.tracking.lose(&[self.database], PartitionSet::ALL - wanted);
        self.arriving = self.arriving & wanted;
        self.follower.follow(wanted, after);
    }

    fn notify(&mut self, followed: PartitionUpdate) {
        let PartitionUpdate { partitions, changes, is_remote, position, has_missed } = followed;
        let (shared, database) = (&self.shared, self.database);
        if has_missed {
            shared.channels.lose_notifications(&[database]);
        }
        changes.iter().for_each(|change| shared.notify(database, change, is_remote));
        match position {
            Some(position) => {
                shared.follow(&[database], partitions, position);
                // Blocked clients may have missed changes of partitions that only now arrive.
                let new = partitions - self.arriving;
                if !new.is_empty() {
                    shared.wait_queues.wake_all(database, new);
                }
                self.arriving |= partitions;
            }
            // The shard of these partitions is unavailable.
            None => {
                shared.tracking.lose(&[database], partitions);
                self.arriving -= partitions;
            }
        }
        shared.demand.update(database, |needed| needed.begun |= partitions);
    }
}
