//! Background tasks of a node:
//!
//! - `compact_log` writes snapshots and purges the log. Every node decides that on its own.
//! - `evict_old_entries` drops applied log entries from memory.
//! - `advance_clock` has the leader propose empty entries while something is due, such as expiry.
//! - `discover_client_addresses` asks the members for their client addresses.
//!
//! Every node writes snapshots and purges its log on its own. The leader advances the replicated
//! clock while something is due.

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;

use super::{
    reclaim::GarbageEstimate,
    replay_time::{ReplayTime, longest_replay},
    restart_peak::RestartPeak,
};
use crate::raft::{Node, PeerHost, hello};

/// How often the tasks check whether something is due.
const ROUND: Duration = Duration::from_millis(50);
/// How often the leader advances the clock while more keys are due than one entry removes.
const QUICK_ROUND: Duration = Duration::from_millis(5);
/// How often the leader advances the clock while its disk is too full for removals.
const LOW_DISK_TICK: Duration = Duration::from_secs(1);
/// How late the snapshot interval follows a state that shrinks. When a keyspace has moved away, a
/// snapshot would be due at once. It waits until the clients are served and the keyspace is freed.
const SETTLING: Duration = Duration::from_secs(2);
/// Applied entries stay in memory for one or two of these rounds.
const TAIL_ROUND: Duration = Duration::from_secs(10);
/// Applied entries are dropped from memory only once they add up to this many bytes.
const LEAST_TAIL_BYTES: u64 = 1 << 20;
/// How often members with an unknown client address are asked.
const LEARN_ROUND: Duration = Duration::from_millis(500);

/// Writes snapshots and purges the log behind them. Runs until the task is aborted.
pub async fn compact_log(node: Arc<Node>) {
    let mut rounds = tokio::time::interval(ROUND);
    rounds.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let newest = node.snapshot_and_purged().0;
    let peak = RestartPeak::new(newest, node.state().restore_peak_bytes());
    let mut compaction =
        Compaction { peak, replay: ReplayTime::new(newest), ..Compaction::default() };
    loop {
        rounds.tick().await;
        load_boot_records(&node);
        compact(&node, &mut compaction).await;
    }
}

/// Frees log entries that were applied some time ago, and their outcomes. A leader keeps entries
/// that a member lacks, so that replication does not depend on its disk. Runs until it is aborted.
pub async fn evict_old_entries(node: Arc<Node>) {
    let mut evicted = 0;
    loop {
        let applied = node.state().read().last_applied().map_or(0, |position| position.index);
        tokio::time::sleep(TAIL_ROUND).await;
        node.state().kept_outcomes().drop_old();
        let followers = node.members().into_iter().filter(|one| node.is_leader() && !one.leader);
        let below = followers.map(|one| one.matched_index.unwrap_or(0)).fold(applied, u64::min);
        let log = node.log();
        if log.bytes_since(evicted).saturating_sub(log.bytes_since(below)) >= LEAST_TAIL_BYTES {
            log.evict_below(below);
            evicted = below;
        }
    }
}

/// Advances the replicated clock on the leader while something is due: an expired key or session, a
/// lowered cap, a dropped keyspace, or access hints. Runs until the task is aborted.
///
/// Every entry carries the time, so this proposes an empty entry only if there are no writes. While
/// nothing is due the leader writes nothing.
pub async fn advance_clock(node: Arc<Node>) {
    let mut has_hints = false;
    loop {
        let is_behind = {
            let state = node.state().read();
            state.is_due(state.clock())
        };
        let round = if is_behind || has_hints { QUICK_ROUND } else { ROUND };
        tokio::time::sleep(round).await;
        node.leader_view().check_quorum();
        // A tick removes data, so it may use the same space as a deletion.
        let pause = if node.log().space().allows_removals() { round } else { LOW_DISK_TICK };
        if !node.is_leader() || node.proposed_nothing_for() < pause {
            // The last tick may have begun late. Writes take the hints themselves.
            has_hints &= node.is_leader() && node.proposed_nothing_for() >= pause / 2;
            continue;
        }
        let now = node.clock_estimate();
        let state = node.state().read();
        has_hints = !node.refuses_writes() && node.access_hints().sift(|hint| state.is_news(hint));
        if has_hints || state.is_due(now) {
            node.propose_empty();
        }
    }
}

/// Loads the members' latest starts from the state, so that a node that has just started also
/// refuses a member on an outdated copy of its volume.
pub fn load_boot_records(node: &Node) {
    for boot in node.state().read().boot_records().values() {
        node.peers().boots().record(boot.raft_id, boot.boot_counter, boot.nonce);
    }
}

/// Asks members for their client addresses, because heartbeats carry only the leader's. Runs until
/// the task is aborted.
pub async fn discover_client_addresses(host: Arc<PeerHost>, node: Arc<Node>) {
    let mut rounds = tokio::time::interval(LEARN_ROUND);
    rounds.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        rounds.tick().await;
        for member in node.members() {
            if host.peers().client_address_of(member.node.id).is_empty()
                && let Ok(answer) = hello(node.peers(), &member.node.name).await
                && answer.from.raft_id == member.node.id
            {
                node.record_client_address(member.node.id, &answer.client_address);
            }
        }
    }
}

/// The snapshot interval, in bytes of log: half the size of the state, but at least the configured
/// number.
///
/// So snapshots of a large state cause few writes compared with the log. The log keeps the entries
/// of two such intervals, which must fit into `log_max`.
fn snapshot_every(configured: u64, state: u64, log_max: u64) -> u64 {
    configured.max(state / 2).min(log_max / 2)
}

/// Shortens the snapshot interval by less than a quarter, and differently for each member.
///
/// With equal intervals, all members would write their snapshots at once, and every quorum would be
/// slow. Different intervals also separate members that start from the same snapshot.
fn staggered(every: u64, rank: usize, members: usize) -> u64 {
    every - every / (4 * members.max(1) as u64) * rank as u64
}

/// What a node remembers from one round of [`compact`] to the next.
#[derive(Default)]
struct Compaction {
    last_request: SnapshotRequest,
    /// Whether the last snapshot that was due did not fit on the disk.
    no_room: bool,
    /// The index of a purge that is still to be done, for example because the receiver of a
    /// snapshot has delayed it.
    delayed_purge: Option<u64>,
    size: SettledSize,
    garbage: GarbageEstimate,
    peak: RestartPeak,
    replay: ReplayTime,
    /// The index of the newest snapshot when a full disk asked for the next one.
    full_since: Option<u64>,
}

/// The last request for a snapshot: the index of the snapshot before it, and when the request was
/// made or the writer was last seen running.
///
/// A request may lead to nothing. openraft ignores it while it builds another snapshot, and that
/// may be older than one which the leader has sent meanwhile.
#[derive(Default)]
struct SnapshotRequest(Option<(u64, Instant)>);

impl SnapshotRequest {
    /// How long openraft may take to begin a snapshot, and to report one.
    const PATIENCE: Duration = Duration::from_secs(1);

    /// Whether a successor of the snapshot at `newest` is still to be expected.
    fn is_pending(&mut self, newest: u64, is_writing: bool) -> bool {
        if let Some((_, seen)) = self.0.as_mut().filter(|_| is_writing) {
            *seen = Instant::now();
        }
        self.0.is_some_and(|(before, seen)| before == newest && seen.elapsed() < Self::PATIENCE)
    }
}

/// The size of the state for the snapshot interval, and when it was taken. It grows at once, but
/// shrinks only after [`SETTLING`].
#[derive(Default)]
struct SettledSize(Option<(u64, Instant)>);

impl SettledSize {
    fn of(&mut self, bytes: u64) -> u64 {
        let earlier = self.0.filter(|(more, at)| *more > bytes && at.elapsed() < SETTLING);
        self.0.insert(earlier.unwrap_or((bytes, Instant::now()))).0
    }
}

/// Writes a snapshot if the log has grown enough, or is slow to replay. Then purges the entries up
/// to the *previous* snapshot, so that a follower that is slightly behind still finds its entries.
///
/// A full disk gets its snapshot early, and keeps no entries that a snapshot covers.
async fn compact(node: &Node, compaction: &mut Compaction) {
    let Compaction {
        last_request,
        no_room,
        delayed_purge,
        size: late,
        garbage,
        peak,
        replay,
        full_since,
    } = compaction;
    let (snapshot, purged) = node.snapshot_and_purged();
    let (applied, state, size) = {
        let state = node.state().read();
        // A keyspace that arrives from another shard is as large in the log as in the state, so
        // snapshots during the move would save nothing. Its bytes count three more times in
        // `state`, which lengthens the interval. `size` estimates the snapshot file.
        let arriving: u64 = state.copies().map(|(_, bytes)| bytes).sum();
        (state.last_applied(), state.bytes() + 3 * arriving, state.snapshot_bytes())
    };
    let log = node.log().clone();
    log.space().reserve_for_snapshot(size);
    garbage.record_newest(snapshot);
    let is_full = !log.free_space_ok();
    // The snapshot itself may have freed this disk. A follower that is still full takes no entries,
    // and gets the snapshot only once they are purged.
    let was_full = full_since.take_if(|before| snapshot > Some(*before)).is_some() || is_full;
    if was_full && snapshot > purged {
        *delayed_purge = snapshot;
    }
    // First the purge: do a delayed one now if disk space is short, and force it on slow members.
    let log_fits = log.bytes_since(purged.unwrap_or(0)) <= log.max_bytes();
    // A full disk takes no writes, so there may be no next snapshot to purge at.
    let is_short = was_full || !log_fits || !log.has_ample_room() || *no_room;
    if let Some(upto) = delayed_purge.take_if(|_| is_short) {
        node.purge_to(upto).await;
        node.force_purge();
    } else if !log_fits {
        node.force_purge();
    }
    // Then decide whether a snapshot is due.
    let since = snapshot.unwrap_or(0);
    let is_pending = last_request.is_pending(since, node.state().is_writing_snapshot());
    if !is_pending {
        log.expect_snapshot(0);
    }
    // True if max memory was lowered, and a restart from the old snapshot would far exceed it.
    let has_shrunk = peak.observe(snapshot, &node.state().read());
    let every = |state| snapshot_every(node.options().snapshot_log_bytes, state, log.max_bytes());
    // A backup can undo a mass deletion until the next snapshot. So that snapshot waits for up to
    // two intervals of the state before the deletion.
    let postponed = peak.peak_before_mass_deletion().map_or(0, |state| 2 * every(state));
    let (members, own_id) = (node.members(), node.peers().local_node().raft_id);
    let rank = members.iter().position(|member| member.node.id == own_id).unwrap_or(0);
    let every = staggered(every(late.of(state)), rank, members.len());
    let every = every.max(postponed.min(log.max_bytes() / 2));
    let grown = log.bytes_since(since);
    let longest = longest_replay(size, node.options().snapshot_log_bytes).as_millis() as u64;
    // The staggering shortens, so start above the least time.
    let longest = Duration::from_millis(staggered(longest / 3 * 4, rank, members.len()));
    let is_slow = replay.observe(snapshot, node.state().apply_time()) > longest && postponed == 0;
    let due = (grown >= every
        || is_slow
        || has_shrunk
        || is_full && garbage.is_worth_a_snapshot(size, grown))
        && applied.is_some_and(|applied| applied.index > since);
    if !due || is_pending {
        return;
    }
    // A snapshot that fills the disk would stop the node, and again at every start. The disk must
    // hold both snapshots until the new one is complete.
    let fits = move || {
        log.has_room_for(size) || is_full && log.has_spare() && log.space().barely_fits(size)
    };
    if !tokio::task::spawn_blocking(fits).await.unwrap_or(false) {
        if !std::mem::replace(no_room, true) {
            tracing::warn!(
                bytes = size,
                "cannot write a snapshot, because the disk has too little space; free some, or the \
                 log keeps growing"
            );
        }
        return;
    }
    // Request the snapshot, and purge the log up to the previous one.
    *no_room = false;
    garbage.record_request(size);
    peak.record_request();
    *full_since = is_full.then_some(since);
    *last_request = SnapshotRequest(Some((since, Instant::now())));
    node.log().expect_snapshot(size);
    if node.trigger_snapshot().await.is_ok() && snapshot > purged {
        // A member that is receiving a snapshot needs the entries after it. If they are too many,
        // the member gets a newer snapshot instead.
        let upto = if log_fits { node.purgeable(since) } else { since };
        *delayed_purge = (upto < since).then_some(since);
        if Some(upto) > purged {
            node.purge_to(upto).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_state_counts_as_large_for_a_while_after_it_has_shrunk() {
        let mut late = SettledSize::default();
        assert_eq!([5, 900, 7].map(|bytes| late.of(bytes)), [5, 900, 900]);
        tokio::time::advance(SETTLING).await;
        assert_eq!(late.of(7), 7);
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_that_leads_to_no_snapshot_is_made_again() {
        let mut last_request = SnapshotRequest(Some((484, Instant::now())));
        for _ in 0..10 {
            tokio::time::advance(SnapshotRequest::PATIENCE).await;
            assert!(last_request.is_pending(484, true), "an older snapshot is being written");
        }
        assert!(last_request.is_pending(484, false) && !last_request.is_pending(550, false));
        tokio::time::advance(SnapshotRequest::PATIENCE).await;
        assert!(!last_request.is_pending(484, false));
    }

    #[test]
    fn each_member_has_its_own_interval_and_none_is_longer() {
        const EVERY: u64 = 1 << 20;
        for members in 1..=20 {
            let intervals =
                Vec::from_iter((0..members).map(|rank| staggered(EVERY, rank, members)));
            assert!(intervals.is_sorted_by(|longer, shorter| longer > shorter), "{intervals:?}");
            assert!(intervals[0] == EVERY && intervals[members - 1] > EVERY / 4 * 3);
        }
        assert_eq!(staggered(EVERY, 0, 0), EVERY, "a node that has not joined");
    }

    #[test]
    fn the_snapshot_interval_follows_the_sizes_of_state_and_disk() {
        const MIB: u64 = 1 << 20;
        assert_eq!(snapshot_every(64 * MIB, 3 * MIB, 10_000 * MIB), 64 * MIB);
        assert_eq!(snapshot_every(64 * MIB, 2_000 * MIB, 10_000 * MIB), 1_000 * MIB);
        assert_eq!(snapshot_every(64 * MIB, 2_000 * MIB, 500 * MIB), 250 * MIB, "a small disk");
        assert_eq!(snapshot_every(64 * MIB, MIB, 32 * MIB), 16 * MIB, "a volume of 128 MiB");
    }
}
