//! Watches the changes of keys, and turns them into keyspace notifications. The same changes
//! invalidate client-side caches (`Tracking`) and wake blocked clients (`WaitQueues`).
//!
//! # Purpose
//! Every node knows all changes of all keys, in order ([`Frontend::watch`]). So each node notifies
//! its own subscribers, whichever node the change came from. The channel `__keyspace@0__:KEY` gets
//! the name of the event, and `__keyevent@0__:EVENT` gets the key.
//!
//! Changes on several shards have no common order. Then each database has a watch of its own, which
//! follows it from shard to shard. A spread database has [several](super::spread). An unused one
//! has none, because each watch costs shard 0 work at every write.
//!
//! # Invariants
//! - The node watches the changes only while a client subscribes to such a channel, tracks keys, or
//!   is blocked.
//! - A subscriber gets all notifications of the changes after its subscription, or it loses its
//!   connection. While the node hears from no leader, the notifications wait.
//! - A watch that begins late begins at a known position (`WatchStarts`), or its subscribers lose
//!   their connections.
//! - Lost changes of one database do not affect the subscribers of other databases.
//!
//! [`Frontend::watch`]: crate::service::Frontend::watch

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future::join_all;
use tokio::{
    sync::Mutex,
    task::{JoinHandle, yield_now},
    time::{self, Instant, sleep},
};

use super::{
    channels::{Channels, Notice},
    spread::{Demand, SpreadNotifier},
    tracking::{Tracking, keyspace_name},
};
use crate::{
    error::{Error, Rejection, Result},
    node::wait_queues::WaitQueues,
    planted::{self, Bug},
    protocol::{arguments::number, databases::keyspace_of},
    service::{
        ClusterView, Ctx, Frontend, Published, RunningWatch, Watch, WatchRange, WatchStarts,
    },
    state::{KeyChange, PartitionSet, Position, WatchedRange, database_number, is_database},
};

/// How often to look for new databases.
const DATABASES_PAUSE: Duration = Duration::from_secs(1);
/// How long a client waits for the watches of all databases. A shard that is down has no changes.
pub(super) const SHARD_PATIENCE: Duration = Duration::from_secs(1);
/// The pause after a failed look for changes.
const FAILURE_PAUSE: Duration = Duration::from_millis(200);

/// Whether the notifications run, and what they need.
pub(crate) struct Notifications {
    pub(super) frontend: Arc<Frontend>,
    cluster: Arc<dyn ClusterView>,
    pub(super) channels: Arc<Channels>,
    pub(super) tracking: Arc<Tracking>,
    pub(super) wait_queues: Arc<WaitQueues>,
    /// A reference count: each client that subscribes or tracks keys holds a clone.
    listeners: Arc<()>,
    /// The same for blocked clients, which need only the changes of their keys.
    waiters: Arc<()>,
    /// The partitions of spread databases that clients need.
    pub(super) demand: Demand,
    /// Whether a task watches the changes. Locked while that task begins or ends.
    is_running: Mutex<bool>,
}

impl Notifications {
    pub(crate) fn new(
        frontend: Arc<Frontend>,
        cluster: Arc<dyn ClusterView>,
        channels: Arc<Channels>,
        tracking: Arc<Tracking>,
        wait_queues: Arc<WaitQueues>,
    ) -> Arc<Self> {
        let (listeners, waiters, demand, is_running) = Default::default();
        Arc::new(Self {
            frontend,
            cluster,
            channels,
            tracking,
            wait_queues,
            listeners,
            waiters,
            demand,
            is_running,
        })
    }

    /// Lets notifications run at least until the result is dropped. All changes after this call
    /// count.
    pub(crate) async fn begin(self: &Arc<Self>, timeout: Duration) -> Result<Arc<()>> {
        let (wanted, deadline) = (Arc::clone(&self.listeners), Instant::now() + timeout);
        self.start(timeout).await?;
        time::timeout_at(deadline, self.demand.all()).await.map_err(|_| not_yet())?;
        Ok(wanted)
    }

    /// The same for a client that has joined the queues of these keys. It is woken if it may have
    /// missed a change.
    pub(crate) async fn begin_for(
        self: &Arc<Self>,
        database: u32,
        keys: &[Bytes],
        timeout: Duration,
    ) -> Result<Arc<()>> {
        let wanted = Arc::clone(&self.waiters);
        self.demand.keys(database, keys);
        self.start(timeout).await.map(|()| wanted)
    }

    /// Whether a client needs the changes of all keys.
    pub(super) fn has_listeners(&self) -> bool {
        Arc::strong_count(&self.listeners) > 1
    }

    /// Spawns the task that watches the changes, unless it runs already.
    async fn start(self: &Arc<Self>, timeout: Duration) -> Result<()> {
        let turn = time::timeout(timeout, self.is_running.lock()).await;
        let mut is_running = turn.map_err(|_| not_yet())?;
        if !*is_running {
            if !self.frontend.has_common_change_order() {
                let mut apart = PerDatabaseWatches::new(self, WatchStarts::default());
                apart.add(timeout.min(SHARD_PATIENCE)).await;
                tokio::spawn(apart.run());
            } else {
                let notifier = Notifier::new(self, self.databases(), None, timeout).await?;
                notifier.follow(notifier.watch.position());
                tokio::spawn(notifier.run());
            }
            *is_running = true;
        }
        Ok(())
    }

    /// The numbers that SELECT takes now.
    fn databases(&self) -> Vec<u32> {
        let mut all: Vec<_> = self.keyspaces().into_iter().map(|(database, _)| database).collect();
        all.extend(self.cluster.implicit_databases());
        all.sort_unstable();
        all.dedup();
        all
    }

    /// The number and the keyspace id of each database that has been created or used.
    fn keyspaces(&self) -> Vec<(u32, u32)> {
        let keyspaces = self.cluster.all_keyspaces();
        let numbers = keyspaces.iter().filter_map(|keyspace| {
            let database = u32::try_from(number(keyspace.name.as_bytes())?).ok();
            Some((database.filter(|number| *number > 0)?, keyspace.id))
        });
        let most = if planted::has(Bug::FewNotified) { 64 } else { usize::MAX };
        std::iter::once((0, 0)).chain(numbers).take(most).collect()
    }

    /// Returns true, after calling `end`, if no client needs the notifications any more. A client
    /// that begins meanwhile waits for the lock.
    async fn end_if_unused(&self, end: impl FnOnce()) -> bool {
        let mut is_running = self.is_running.lock().await;
        *is_running = self.has_listeners() || Arc::strong_count(&self.waiters) > 1;
        if !*is_running {
            end();
        }
        !*is_running
    }

    /// Tells the clients that cache keys how far the changes have arrived.
    pub(super) fn follow(&self, databases: &[u32], partitions: PartitionSet, position: Position) {
        let is_complete = position == Position::after(position.revision);
        self.tracking.follow(databases, partitions, position.revision - u64::from(!is_complete));
    }

    /// Tells caches, blocked clients and subscribers of a change. With `is_elsewhere`, another
    /// shard of a spread database has made it, and tells its own clients of Redis Cluster.
    pub(super) fn notify(&self, database: u32, change: &KeyChange, is_elsewhere: bool) {
        self.tracking.changed(database, change);
        let after = change.after().filter(|after| after.value_type.has_elements());
        let after = after.map(|after| after.value.into_bytes());
        self.wait_queues.changed(database, change.key(), after.as_deref());
        let (keyspace, key) = (keyspace_name(database), change.key());
        for event in change.event_names() {
            let of_key = [format!("__keyspace@{database}__:").as_bytes(), key].concat();
            let of_event = format!("__keyevent@{database}__:{event}");
            for published in [
                Published { channel: of_key.into(), message: Bytes::from_static(event.as_bytes()) },
                Published { channel: of_event.into(), message: Bytes::copy_from_slice(key) },
            ] {
                self.channels.deliver(
                    &Notice::notification(&published, &keyspace, key).elsewhere(is_elsewhere),
                );
            }
        }
    }
}

fn not_yet() -> Error {
    Error::Unavailable("this node cannot send keyspace notifications yet; try again".into())
}

/// One watch for each database, for a cluster with several shards.
struct PerDatabaseWatches {
    shared: Arc<Notifications>,
    /// The task of each database, by its number. It ends when the database is dropped.
    tasks: BTreeMap<u32, JoinHandle<()>>,
    /// The position at which the watch of each new keyspace must begin.
    starts: WatchStarts,
}

impl PerDatabaseWatches {
    fn new(shared: &Arc<Notifications>, starts: WatchStarts) -> Self {
        Self { shared: Arc::clone(shared), tasks: BTreeMap::new(), starts }
    }

    /// Watches the databases that have no watch, as far as that is possible now.
    async fn add(&mut self, timeout: Duration) {
        self.tasks.retain(|_, task| !task.is_finished());
        // No client has subscribed before the first look, so its watches begin now.
        let (all, is_first) = (self.shared.keyspaces(), self.starts.is_before_first_look());
        self.starts.look(&self.shared.frontend);
        let new = all.into_iter().filter(|(database, _)| !self.tasks.contains_key(database));
        let (shared, starts) = (&self.shared, &mut self.starts);
        let (spread, new): (Vec<_>, Vec<_>) =
            new.partition(|(_, id)| shared.frontend.needs_partition_followers(*id));
        for (database, id) in spread {
            let after = starts.take(id).unwrap_or(Position::after(0));
            let notifier = SpreadNotifier::new(shared, database, id, (!is_first).then_some(after));
            self.tasks.insert(database, tokio::spawn(notifier.run()));
        }
        let begin = async |(database, id): (u32, u32)| {
            let after = starts.get(id).filter(|_| !is_first);
            (id, after, Notifier::new(shared, vec![database], after, timeout).await)
        };
        for (id, after, begun) in join_all(new.into_iter().map(begin)).await {
            let notifier = match begun {
                Ok(notifier) if notifier.numbers.contains_key(&id) => notifier,
                // The position is that of another cluster.
                Err(Error::Invalid(_)) => {
                    starts.take(id);
                    continue;
                }
                // The next look tries again, or finds the keyspace that has the name now.
                Ok(_) | Err(_) => continue,
            };
            starts.take(id);
            // The start is unknown, so changes may have been missed.
            if after.is_none() {
                shared.channels.lose_notifications(&notifier.databases);
            }
            notifier.follow(notifier.watch.position());
            self.tasks.insert(notifier.databases[0], tokio::spawn(notifier.run_alone()));
        }
    }

    /// Notifies until no client wants it.
    async fn run(mut self) {
        loop {
            sleep(FAILURE_PAUSE).await;
            let end = || {
                self.tasks.values().for_each(JoinHandle::abort);
                self.shared.demand.clear();
                let databases: Vec<_> = self.tasks.keys().copied().collect();
                self.shared.tracking.lose(&databases, PartitionSet::ALL);
            };
            if self.shared.end_if_unused(end).await {
                return;
            }
            self.add(SHARD_PATIENCE).await;
        }
    }
}

/// One watch, whose changes it turns into messages: of all databases, or of one with several
/// shards.
struct Notifier {
    shared: Arc<Notifications>,
    /// The numbers of the databases that it watches.
    databases: Vec<u32>,
    /// The database number of each watched keyspace id.
    numbers: BTreeMap<u32, u32>,
    watch: RunningWatch,
    /// The time and the position of the last check for new databases. A database that is created
    /// later has no changes before this position.
    looked_at: (Instant, Position),
    /// The `numbers` and the position of the previous watch. A restarted watch begins earlier, and
    /// skips the changes of these keyspaces up to this position.
    known: (BTreeMap<u32, u32>, Position),
    /// Whether a shard has said that a database is spread, which this node may not know yet.
    is_spread: bool,
}

impl Notifier {
    /// Watches some databases, from a position or from now on.
    async fn new(
        shared: &Arc<Notifications>,
        databases: Vec<u32>,
        after: Option<Position>,
        timeout: Duration,
    ) -> Result<Self> {
        let range = |number: &u32| {
            let keys = WatchedRange {
                partitions: Some(PartitionSet::ALL),
                events_only: true,
                ..Default::default()
            };
            Ok(WatchRange { keyspace: keyspace_of(*number)?, keys })
        };
        let ranges = databases.iter().map(range).collect::<Result<_>>()?;
        // The subscribers' own rights count when a message is delivered.
        let watch = shared
            .frontend
            .internal_watch(Watch { ranges, after, ..Watch::default() }, Ctx::within(timeout))
            .await?;
        let ids = watch.ranges().iter().map(|range| range.keyspace);
        let numbers = ids.zip(databases.iter().copied()).collect();
        let looked_at = (Instant::now(), watch.position());
        let (shared, known) = (Arc::clone(shared), Default::default());
        Ok(Self { shared, databases, numbers, watch, looked_at, known, is_spread: false })
    }

    /// Notifies of all databases until no client wants it.
    async fn run(mut self) {
        loop {
            // The cluster has become sharded: go on with one watch for each database.
            if !self.shared.frontend.has_common_change_order() {
                let starts = WatchStarts::after_common_watch(
                    &self.shared.frontend,
                    self.looked_at.1,
                    self.numbers.keys().copied(),
                    self.watch.position(),
                );
                let mut apart = PerDatabaseWatches::new(&self.shared, starts);
                apart.add(Ctx::DEFAULT_TIMEOUT).await;
                drop(self);
                return apart.run().await;
            }
            let has_dropped = !self.notify_next().await;
            if self.shared.end_if_unused(|| self.lose()).await {
                return;
            }
            if has_dropped || self.looked_at.0.elapsed() >= DATABASES_PAUSE {
                let (position, databases) = (self.watch.position(), self.shared.databases());
                if has_dropped || databases != self.databases {
                    self.restart(databases, Some(self.looked_at.1)).await;
                } else {
                    self.looked_at = (Instant::now(), position);
                }
            }
        }
    }

    /// Notifies of its only database until that is dropped.
    async fn run_alone(mut self) {
        while self.notify_next().await || self.follow_adoption().await {
            let (database, id) = (self.databases[0], self.watch.ranges()[0].keyspace);
            if self.is_spread || self.shared.frontend.needs_partition_followers(id) {
                let after = Some(self.watch.position());
                let next = SpreadNotifier::new(&self.shared, database, id, after);
                drop(self);
                return next.run().await;
            }
        }
    }

    /// If a created keyspace has replaced (*adopted*) the watched database, watches that keyspace,
    /// which has the earlier changes too. Returns whether it does.
    async fn follow_adoption(&mut self) -> bool {
        if !is_database(self.watch.ranges()[0].keyspace) {
            return false;
        }
        let Some(next) = self.successor(self.databases.clone(), Some(self.watch.position())).await
        else {
            return false;
        };
        let id = next.watch.ranges()[0].keyspace;
        let is_adopted = self.shared.frontend.may_have_adopted_database(id);
        if is_adopted {
            *self = next;
        }
        is_adopted
    }

    /// Notifies of the next changes. Returns false if a database was dropped.
    async fn notify_next(&mut self) -> bool {
        let error = match self.watch.next().await {
            Ok(found) => {
                found.changes.iter().for_each(|change| self.notify(change));
                self.follow(found.position);
                drop(found);
                self.shared.channels.pace_notifications().await;
                return true;
            }
            Err(error)
                if error.apart().is_some() && !self.shared.frontend.has_common_change_order() =>
            {
                self.is_spread = true;
                return true;
            }
            Err(error) => error,
        };
        self.lose();
        match error {
            Error::Rejected(Rejection::NoKeyspace) => return false,
            Error::Compacted { .. } => self.skip_gap().await,
            error => {
                tracing::debug!(%error, "keyspace notifications are delayed");
                sleep(FAILURE_PAUSE).await;
            }
        }
        true
    }

    /// Replaces the watch with one of these databases. If that fails, `run` tries again later.
    async fn restart(&mut self, databases: Vec<u32>, after: Option<Position>) {
        if let Some(next) = self.successor(databases, after).await {
            let mut known = std::mem::take(&mut self.numbers);
            // A keyspace has the changes of the database that it has adopted.
            let implicit: Vec<_> = known.keys().copied().filter_map(database_number).collect();
            known.extend(next.numbers.iter().filter(|(_, number)| implicit.contains(number)));
            *self = Self { known: (known, self.watch.position()), ..next };
        }
    }

    /// A new notifier for these databases; `None`, after a pause, if its watch cannot begin.
    async fn successor(&self, databases: Vec<u32>, after: Option<Position>) -> Option<Self> {
        let next = Self::new(&self.shared, databases, after, Ctx::DEFAULT_TIMEOUT).await;
        if let Err(error) = &next {
            tracing::debug!(%error, "keyspace notifications cannot resume yet");
            sleep(FAILURE_PAUSE).await;
        }
        next.ok()
    }

    /// Goes on from the present after the history has dropped changes. Disconnects the subscribers
    /// of the affected databases. Later subscribers miss nothing, because the new watch has begun.
    async fn skip_gap(&mut self) {
        let Some(next) = self.successor(self.databases.clone(), None).await else { return };
        let mut lost = self.salvage(next.watch.position()).await;
        if self.shared.frontend.has_common_change_order() {
            // The first changes of a new database may be in the gap.
            let all = self.shared.databases().into_iter();
            lost.extend(all.filter(|database| !self.databases.contains(database)));
        }
        self.shared.channels.lose_notifications(&lost);
        *self = next;
    }

    /// Notifies up to `end` for each database whose changes the history still has. Returns the
    /// other databases, which it finds by bisection.
    async fn salvage(&self, end: Position) -> Vec<u32> {
        let mut failed = vec![(self.watch.ranges(), self.watch.position())];
        let mut lost = Vec::new();
        while let Some((ranges, position)) = failed.pop() {
            if let [only] = ranges {
                lost.extend(self.numbers.get(&only.keyspace));
                continue;
            }
            for half in ranges.chunks(ranges.len().div_ceil(2)) {
                let reached = self.notify_between(half, position, end).await;
                failed.extend((reached < end).then_some((half, reached)));
            }
        }
        lost
    }

    /// Notifies of the changes in some ranges up to `end`. Returns how far that was possible.
    async fn notify_between(
        &self,
        ranges: &[WatchedRange],
        mut after: Position,
        end: Position,
    ) -> Position {
        if ranges.iter().all(|range| self.known.0.contains_key(&range.keyspace)) {
            after = after.max(self.known.1);
        }
        let frontend = &self.shared.frontend;
        let mut watch = frontend.resume_watch(ranges.into(), after, Duration::ZERO, Ctx::default());
        while watch.position() < end
            && let Ok(found) = watch.next().await
        {
            let changes = found.changes.iter().filter(|change| change.position() <= end);
            changes.for_each(|change| self.notify(change));
            yield_now().await;
        }
        watch.position()
    }

    fn follow(&self, position: Position) {
        self.shared.follow(&self.databases, PartitionSet::ALL, position);
    }

    /// Tells client-side caching that changes may be missed from now on.
    fn lose(&self) {
        self.shared.tracking.lose(&self.databases, PartitionSet::ALL);
    }

    fn notify(&self, change: &KeyChange) {
        let (keyspaces, position) = &self.known;
        if change.position() <= *position && keyspaces.contains_key(&change.keyspace()) {
            return;
        }
        if let Some(database) = self.numbers.get(&change.keyspace()) {
            self.shared.notify(*database, change, false);
        }
    }
}
