//! Moves the misplaced partitions of this shard to their shards. This runs on the leader.
//!
//! There is no scheduler. The shard table says where each partition should be, and each leader
//! sends its misplaced ones, one after the other. A new leader simply continues. This file chooses
//! the next partition, or records the obstacle that keeps it here. `mover` carries out the move.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep},
};

use super::{
    PlacementDriver,
    mover::{FAILURE_PAUSE, Moved, Throttle, obstacle},
};
use crate::{
    error::{Error, Rejection},
    history::size,
    raft::Node,
    service::routing::{learning::POLL_INTERVAL, obstacles::Obstacle, reports::Heard},
    state::{Placement, Policy, ShardTable},
};

/// The most shards from which a shard receives partitions at a time.
const MAX_SOURCES: usize = 2;
/// Moves leave 1/10 of the max memory of a keyspace that cannot evict free for clients.
const FREE_DIVISOR: u64 = 10;

/// The pause after a copy has not fitted into its target, where it may have evicted keys.
const NO_ROOM_PAUSE: Duration = Duration::from_secs(10);

/// For a keyspace and a target shard: the time of the next attempt, and why the last one failed.
type Failures = BTreeMap<(u32, u32), (Instant, String)>;

impl PlacementDriver {
    /// Moves misplaced partitions while this node leads. Never returns. A copy must hold `turn`.
    pub(super) async fn move_partitions(&self, turn: &Semaphore) {
        let sending = Mutex::new(None);
        tokio::join!(self.send_partitions(turn, &sending), self.decide_partitions(&sending));
    }

    /// Moves one partition after the other. `sending` names the one in progress.
    async fn send_partitions(&self, turn: &Semaphore, sending: &Mutex<Option<Moved>>) {
        let mut failures = Failures::new();
        loop {
            let node = self.router.next_round_as_leader().await;
            while let Some((moved, target)) = self.next_partition(node, &mut failures) {
                // Does not queue for the turn, so that a whole keyspace moves first.
                let Ok(_turn) = turn.try_acquire() else { break };
                *sending.lock() = Some(moved);
                let sent = self.copy(node, moved, target, &mut Throttle::first()).await;
                *sending.lock() = None;
                if let Err(error) = sent {
                    let is_full = matches!(error, Error::Rejected(Rejection::NoRoom { .. }));
                    let next = Instant::now() + if is_full { NO_ROOM_PAUSE } else { FAILURE_PAUSE };
                    failures.insert((moved.keyspace, target), (next, obstacle(target, error)));
                }
            }
        }
    }

    /// Has the targets decide the partitions that an earlier leader or a failed attempt left
    /// frozen.
    async fn decide_partitions(&self, sending: &Mutex<Option<Moved>>) {
        let frozen = |table: &ShardTable| {
            let all = table.spread_keyspaces().flat_map(|id| table.partitions(id));
            let all = all.filter_map(|one| Some((moved(&one), one.frozen?)));
            // A decision before the last chunk would leave the partition here.
            all.filter(|(one, _)| Some(*one) != *sending.lock()).collect::<Vec<_>>()
        };
        let decide = |(moved, (number, target)): (Moved, (u64, u32))| async move {
            match self.decide(moved, number, target).await {
                Ok(()) => self.router.spread(target).await,
                Err(error) => {
                    self.note_obstacle(moved.keyspace, Obstacle::stalled(obstacle(target, error)))
                }
            }
        };
        loop {
            let node = self.router.next_round_as_leader().await;
            while let Some(all) = self.router.with_table(frozen).filter(|all| !all.is_empty())
                && node.is_leader()
            {
                join_all(all.into_iter().map(decide)).await;
                sleep(POLL_INTERVAL / 10).await;
            }
        }
    }

    /// The first misplaced partition that can move now, and its target. Notes why others cannot.
    fn next_partition(&self, node: &Node, failures: &mut Failures) -> Option<(Moved, u32)> {
        failures.retain(|_, (next, _)| Instant::now() < *next);
        let is_misplaced =
            |one: &Placement<'_>| one.shard == self.router.number && one.target().is_some();
        // Copy the table if there is work, and forget the obstacles of spread keyspaces without
        // any.
        let table = self.router.with_table(|table| {
            let has_work =
                |id| node.is_leader() && table.partitions(id).any(|it| is_misplaced(&it));
            let busy: Vec<u32> = table.spread_keyspaces().filter(|id| has_work(*id)).collect();
            self.router
                .obstacles
                .moves
                .lock()
                .retain(|id, _| busy.contains(id) || table.placement(*id).is_some());
            (!busy.is_empty() && table.unheard().is_empty()).then(|| table.clone())
        })??;
        for id in table.spread_keyspaces() {
            let (mut obstacles, mut drains) = (Vec::new(), BTreeMap::new());
            for one in table.partitions(id).filter(|one| is_misplaced(one) && one.frozen.is_none())
            {
                let (target, partition) = one.wanted.zip(one.partition)?;
                let bytes = node.state().read().bytes_of_partition(id, partition);
                let failed =
                    failures.get(&(id, target)).map(|(_, why)| Obstacle::stalled(why.clone()));
                let checked = check_move(&table, &self.router.heard.lock(), &one, target, bytes);
                let check_drain = || self.check_drain(node, &table, id, target);
                let checked =
                    checked.and_then(|()| drains.entry(target).or_insert_with(check_drain).clone());
                match checked.err().or(failed) {
                    Some(obstacle) => obstacles.push(obstacle),
                    None => return Some((moved(&one), target)),
                }
            }
            if let Some(worst) = obstacles.into_iter().min_by_key(|it| !it.is_stalled) {
                self.note_obstacle(id, worst);
            }
        }
        None
    }

    /// Records why a keyspace's partitions wait. Logs the first obstacle, and the change to a
    /// stall.
    fn note_obstacle(&self, id: u32, obstacle: Obstacle) {
        let (why, is_stalled) = (obstacle.why.clone(), obstacle.is_stalled);
        if self
            .router
            .obstacles
            .moves
            .lock()
            .insert(id, obstacle)
            .is_none_or(|last| is_stalled && !last.is_stalled)
        {
            let keyspace =
                self.router.with_table(|table| table.name(id).map(str::to_owned)).flatten();
            tracing::info!(keyspace, why, "the partitions of a keyspace wait for their moves");
        }
    }
}

fn moved(placement: &Placement<'_>) -> Moved {
    Moved { keyspace: placement.id, partition: placement.partition }
}

/// The most bytes to which moves fill a keyspace that cannot evict.
pub(super) fn usable(cap: u64) -> u64 {
    if cap == 0 { u64::MAX } else { cap - cap / FREE_DIVISOR }
}

/// Checks that the partition `one`, of size `bytes`, may begin to move to `target`. `heard` has the
/// last reports of the other shards. `Err` says why not, for operators.
fn check_move(
    own: &ShardTable,
    heard: &BTreeMap<u32, Heard>,
    one: &Placement<'_>,
    target: u32,
    bytes: u64,
) -> Result<(), Obstacle> {
    let there = heard
        .get(&target)
        .ok_or_else(|| Obstacle::stalled(format!("shard {target} has not responded")))?;
    let told =
        there.serving().map_err(|why| Obstacle::stalled(format!("shard {target}: {why}")))?;
    let differs = |other: &ShardTable| {
        !other.is_spread(one.id) || other.active_shards() != own.active_shards()
    };
    let mut serving = heard.values().filter_map(|heard| heard.serving().ok());
    let behind = serving.find(|other| differs(other));
    if let Some(other) = behind.or(Some(told).filter(|told| !own.agrees_with(told, one.id))) {
        return Err(Obstacle::queued(format!(
            "shard {} and this one do not have the same plan yet",
            other.shard()
        )));
    }
    // A source that already has a copy on the target continues, so that sources never wait for each
    // other.
    let copies = told.copies().filter_map(|(id, partition, _)| told.placement_at(id, partition));
    let sources: BTreeSet<u32> = copies.map(|copy| copy.shard).collect();
    let serves = |shard: &&u32| heard.get(shard).is_some_and(|heard| heard.serving().is_ok());
    if !sources.contains(&own.shard()) && sources.iter().filter(serves).count() >= MAX_SOURCES {
        return Err(Obstacle::queued(format!(
            "shard {target} receives data from {MAX_SOURCES} other shards first"
        )));
    }
    // A new run replaces what is left of an earlier one.
    let replaces = told.copy_run(one.id, one.partition).is_some();
    let counts = there.report.keyspaces.iter().filter(|counts| counts.id == one.id);
    let used: u64 = counts.filter(|it| !(it.is_copy && replaces)).map(|it| it.bytes).sum();
    let cap = there.spread(one.id).map_or(0, |spread| spread.cap);
    if one.policy == Policy::NoEviction && bytes > 0 && used + bytes > usable(cap) {
        return Err(Obstacle::stalled(format!(
            "the keyspace cannot evict, and a partition of {} would leave less than a tenth of \
             its max memory of {} free on shard {target}; delete keys, raise the max memory, or \
             use more shards",
            size(bytes),
            size(cap)
        )));
    }
    // Its copy would evict all other keys there, and then fail.
    if bytes > usable(cap) {
        return Err(Obstacle::stalled(format!(
            "partition {} has {}, too much for the keyspace's max memory of {} on shard {target}; \
             give that shard more memory, or delete the partition's large keys",
            one.partition.unwrap_or(0),
            size(bytes),
            size(cap)
        )));
    }
    Ok(())
}
