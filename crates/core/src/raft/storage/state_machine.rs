//! openraft's state machine on [`state::Machine`], and its snapshots.
//!
//! `SharedState` holds the machine for the whole node: reads lock it, and wait for an applied
//! index. `Change` is a decoded log entry, which restarts, backups and the leader's tail apply too.
//!
//! # Flow
//! openraft streams committed entries to [`StateMachine::apply`]. Each entry is applied under one
//! short lock. Its outcomes go to the proposer, and tasks that wait for its index wake up.
//!
//! A snapshot freezes the machine under the lock, which takes microseconds, and is encoded outside
//! the async runtime. A received snapshot is verified block by block on its way to the disk
//! (`peers::streams`). Then the machine gives up its keys, and the decoded file replaces it. So
//! the data is never in memory twice. After a crash in between, the node starts from the file.

use std::{
    io,
    sync::{
        Arc,
        atomic::{
            AtomicU64,
            Ordering::{Acquire, Relaxed, Release},
        },
    },
    time::Duration,
};

use futures::{Stream, StreamExt};
use openraft::{
    OptionalSend, RaftSnapshotBuilder, Snapshot,
    entry::RaftEntry,
    storage::{EntryResponder, RaftStateMachine},
};
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use tokio::{sync::watch, task::yield_now, time::Instant};

use super::{
    freeing::Freeing,
    log::{MAX_APPEND_BYTES, PayloadReader},
    oversized, pauses, restore,
    summary::{Summary, assert_may_lock},
};
use crate::{
    admission::{
        event_loop::{blocking_guests, lock},
        pool,
    },
    memory::{self, Hold},
    planted::{self, Bug},
    raft::{
        convert,
        divergence::{comparison::Comparison, digest::DigestRequest},
        milestones::Milestone,
        peers::{GROUP, Peers},
        transactions::{
            applied_messages::AppliedMessages,
            committed_messages::CommittedMessages,
            deletions::Deletions,
            kept_outcomes::{Forwarded, KeptOutcomes},
            key_locks::{KeyLocks, RetryableTxn},
            own_writes::OwnWrites,
        },
        types::{Entry, LogId, Outcomes, SnapshotMeta, StoredMembership, TypeConfig},
    },
    state::{
        self, Applied, Command, Defragmentation, Footprint, Frozen, Garbage, LogPosition, Machine,
        Operation, Outcome, SnapshotDecoder, Stamp, highest_level,
    },
    store::{self, Log, SnapshotFile, Snapshots, Throttle},
    threshold,
    time::{Clock, SystemClock, UnixMillis},
};

// A node that cannot write a snapshot stops, and would stop again after each start.
const _: () = assert!(state::MAX_SECTION_BYTES <= store::MAX_SECTION_BYTES);

threshold! {
    /// An entry with more [steps](state::Cost::steps) is applied beside the event loop. The
    /// proposer fills entries only half as far, so this takes a large command.
    const LONG_STEPS = state::LONG_STEPS, at least 8;
    /// After so many steps of a backlog, the other tasks of the event loop run.
    const SLICE_STEPS = 1024, at least 1;
}

/// The machine, shared by apply, reads, status and snapshots.
#[derive(Debug)]
pub struct SharedState {
    machine: RwLock<Machine>,
    summary: RwLock<Arc<Summary>>,
    /// The number of applied entries: the index of the last one, plus one.
    applied: watch::Sender<u64>,
    /// See [`Self::released`].
    released: watch::Sender<u64>,
    own_writes: Arc<OwnWrites>,
    /// Held from the moment that an entry counts as applied until `own_writes` has its outcomes.
    reporting: Mutex<()>,
    deletions: Arc<Deletions>,
    kept_outcomes: KeptOutcomes,
    applied_messages: AppliedMessages,
    messages_for_shards: CommittedMessages,
    messages_for_relay: CommittedMessages,
    key_locks: Arc<KeyLocks>,
    freeing: Freeing,
    /// The size of the entries that were applied since this node started.
    applied_bytes: Arc<AtomicU64>,
    /// See [`Self::apply_time`].
    apply_nanos: AtomicU64,
    /// See [`Self::stamped_term`].
    stamped_term: AtomicU64,
    restore_peak_bytes: AtomicU64,
    /// Each [`SnapshotBuilder`] has a clone, so the reference count shows whether one is running.
    builders: Arc<()>,
    comparison: Comparison,
    digest_request: DigestRequest,
}

impl SharedState {
    /// An empty machine.
    pub fn new() -> Arc<Self> {
        let (applied, released) = (watch::Sender::new(0), watch::Sender::new(0));
        let (machine, own_writes) = (RwLock::new(Machine::new()), OwnWrites::new());
        let (key_locks, applied_bytes) = (Arc::default(), Arc::default());
        let freeing = Freeing::new(Arc::clone(&applied_bytes));
        let summary = RwLock::new(Arc::new(Summary::of(&machine.read())));
        Arc::new(Self {
            machine,
            summary,
            applied,
            released,
            own_writes,
            reporting: Mutex::default(),
            deletions: Arc::default(),
            kept_outcomes: KeptOutcomes::default(),
            applied_messages: AppliedMessages::default(),
            messages_for_shards: CommittedMessages::default(),
            messages_for_relay: CommittedMessages::default(),
            key_locks,
            freeing,
            applied_bytes,
            apply_nanos: AtomicU64::new(0),
            stamped_term: AtomicU64::new(0),
            restore_peak_bytes: AtomicU64::new(0),
            builders: Arc::default(),
            comparison: Comparison::default(),
            digest_request: DigestRequest::default(),
        })
    }

    /// Whether this node is writing a snapshot of its own state.
    pub fn is_writing_snapshot(&self) -> bool {
        Arc::strong_count(&self.builders) > 1
    }

    /// The most counted bytes that the state had while this node started.
    pub fn restore_peak_bytes(&self) -> u64 {
        self.restore_peak_bytes.load(Relaxed)
    }

    /// How long apply has taken since this node started, with the replay at that start.
    pub fn apply_time(&self) -> Duration {
        Duration::from_nanos(self.apply_nanos.load(Relaxed))
    }

    fn count_apply_time(&self, time: Duration) {
        self.apply_nanos.fetch_add(time.as_nanos() as u64, Relaxed);
    }

    /// The term of the last entry with a timestamp that was applied since this node started.
    pub(crate) fn stamped_term(&self) -> u64 {
        self.stamped_term.load(Acquire)
    }

    /// Frees data soon, so that clients do not notice it.
    pub fn free(&self, garbage: Garbage) {
        self.freeing.free(garbage);
    }

    /// The numbered writes of this node's clients that wait for their outcomes in the log.
    pub(crate) fn own_writes(&self) -> &Arc<OwnWrites> {
        &self.own_writes
    }

    /// The deletions of keys from which this node's clients are popping.
    pub(crate) fn deletions(&self) -> &Arc<Deletions> {
        &self.deletions
    }

    /// The outcomes of writes that other shards have forwarded, kept in case a reply is lost.
    pub fn kept_outcomes(&self) -> &KeptOutcomes {
        &self.kept_outcomes
    }

    /// The Pub/Sub messages for the subscribers on this node.
    pub fn applied_messages(&self) -> &AppliedMessages {
        &self.applied_messages
    }

    /// The Pub/Sub messages that the leader passes to the other shards.
    pub fn messages_for_shards(&self) -> &CommittedMessages {
        &self.messages_for_shards
    }

    /// The Pub/Sub messages that the leader relays to all nodes at feature level 7.
    pub fn messages_for_relay(&self) -> &CommittedMessages {
        &self.messages_for_relay
    }

    /// Where new messages wait until the leader sends them. `None` if it sends none.
    pub(crate) fn outgoing_messages(&self) -> Option<&CommittedMessages> {
        let machine = self.read();
        if machine.feature_level() < state::PUBLISH_LEVEL {
            return Some(&self.messages_for_relay);
        }
        let has_others = machine.shard_table().is_some_and(|table| table.addresses().len() > 1);
        has_others.then_some(&self.messages_for_shards)
    }

    /// The keys that the leader holds for transactions.
    pub(crate) fn key_locks(&self) -> &Arc<KeyLocks> {
        &self.key_locks
    }

    /// The recent hashes of this state, and the members whose states differ from it.
    pub(crate) fn comparison(&self) -> &Comparison {
        &self.comparison
    }

    /// The request for a digest of this state.
    pub(crate) fn digest_request(&self) -> &DigestRequest {
        &self.digest_request
    }

    /// Locks the machine for reading. Never hold the lock across an await.
    pub fn read(&self) -> RwLockReadGuard<'_, Machine> {
        assert_may_lock();
        // A panic in apply ends the node. Until then, reads may see an entry applied in part.
        lock(|time| self.machine.try_read_for(time), || self.machine.read())
    }

    /// The same without waiting.
    pub(crate) fn try_read(&self) -> Option<RwLockReadGuard<'_, Machine>> {
        self.machine.try_read()
    }

    /// Some facts of the machine after its last change. Waits for no lock of the state.
    pub(crate) fn summary(&self) -> Arc<Summary> {
        Arc::clone(&self.summary.read())
    }

    /// Changes the machine under its lock.
    fn change<T>(&self, change: impl FnOnce(&mut Machine) -> T) -> T {
        let mut machine = lock(|time| self.machine.try_write_for(time), || self.machine.write());
        let done = change(&mut machine);
        if !self.summary.read().describes(&machine) {
            *self.summary.write() = Arc::new(Summary::of(&machine));
        }
        done
    }

    /// Waits until the entry at `index` is applied.
    pub async fn wait_applied(&self, index: u64) {
        // The common case for reads, which must be fast.
        if *self.applied.borrow() > index {
            return;
        }
        let mut applied = self.applied.subscribe();
        // The sender lives as long as self: waiting cannot fail.
        let _ = applied.wait_for(|count| *count > index).await;
    }

    /// Waits until this node's writes in the entries up to `index` have their outcomes.
    pub(crate) async fn wait_reported(&self, index: u64) {
        self.wait_applied(index).await;
        drop(self.reporting.lock());
    }

    /// Waits until the state has this revision.
    pub async fn wait_revision(&self, revision: u64) {
        if self.read().revision() >= revision {
            return;
        }
        let mut applied = self.applied.subscribe();
        while self.read().revision() < revision {
            // The sender lives as long as self: waiting cannot fail.
            let _ = applied.changed().await;
        }
    }

    /// Waits until the state has its keys again, after the install of a snapshot.
    pub async fn wait_loaded(&self) {
        let mut applied = self.applied.subscribe();
        while self.summary().is_unloaded {
            // The sender lives as long as self: waiting cannot fail.
            let _ = applied.changed().await;
        }
    }

    /// Moves the next slice of the data to new allocations. Returns `false` at the end of the pass.
    pub fn defragment(&self, pass: &mut Defragmentation) -> bool {
        let (old, released) =
            self.change(|machine| (machine.defragment(pass), machine.take_released()));
        self.release(released);
        old.map(|old| self.free(old)).is_some()
    }

    /// The number of applied entries: the index of the last one, plus one.
    pub fn applied(&self) -> u64 {
        *self.applied.borrow()
    }

    /// Changes with each applied entry.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.applied.subscribe()
    }

    /// The bytes that the state has released since this node started. See
    /// [`Machine::take_released`].
    pub fn released(&self) -> watch::Receiver<u64> {
        self.released.subscribe()
    }

    /// Adds `bytes` to the count of `Self::released`.
    fn release(&self, bytes: u64) {
        memory::note_released(bytes);
        self.released.send_if_modified(|released| {
            *released += bytes;
            bytes > 0
        });
    }

    /// Raises the applied index to `at`, and wakes the tasks that wait for it.
    fn publish(&self, at: &LogId) {
        self.applied.send_if_modified(|count| {
            let changed = *count <= at.index;
            *count = (*count).max(at.index + 1);
            changed
        });
    }
}

/// A snapshot, as openraft passes it on.
pub(crate) type RaftSnapshot = openraft::type_config::alias::SnapshotOf<TypeConfig, SnapshotFile>;

/// openraft with this state machine.
pub(crate) type Raft = openraft::Raft<TypeConfig, StateMachine>;

/// The state machine, for openraft.
pub(crate) struct StateMachine {
    shared: Arc<SharedState>,
    log: Log,
    snapshots: SnapshotDir,
    on_snapshot: OnSnapshot,
}

/// A snapshot was built, installed or sent. For metrics and the event history.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotEvent {
    /// What happened.
    pub kind: SnapshotEventKind,
    /// The size of its file.
    pub bytes: u64,
    /// How long it took.
    pub duration: Duration,
}

/// Receives each [`SnapshotEvent`].
pub(crate) type OnSnapshot = Arc<dyn Fn(SnapshotEvent) + Send + Sync>;

/// What happened to a snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SnapshotEventKind {
    /// This node wrote it.
    Built,
    /// The leader sent it, and it replaced the state.
    Installed,
    /// This node sent it to the member of this name.
    Sent(String),
}

fn failed(error: impl std::error::Error + Send + Sync + 'static) -> io::Error {
    io::Error::other(error)
}

/// A broken invariant must end the node at once. openraft does not watch its worker, and an idle
/// leader would continue.
fn catch_panic<T>(work: impl FnOnce() -> T) -> io::Result<T> {
    std::panic::catch_unwind(std::panic::AssertUnwindSafe(work)).map_err(|_| {
        io::Error::other("an entry broke an invariant of the state; see the panic above")
    })
}

async fn off_the_runtime<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(io::Error::other)?
}

impl StateMachine {
    pub(crate) fn new(
        shared: Arc<SharedState>,
        log: Log,
        snapshots: SnapshotDir,
        on_snapshot: OnSnapshot,
    ) -> Self {
        Self { shared, log, snapshots, on_snapshot }
    }

    /// Restores the committed state from the newest snapshot and the log after it.
    ///
    /// openraft could do that, too. But it holds 64 entries in memory at a time, which may be 256
    /// MiB.
    ///
    /// # Errors
    /// If the snapshot or the log cannot be read, or do not fit into memory.
    pub(crate) async fn restore(&self) -> io::Result<()> {
        let (log, snapshots) = (self.log.clone(), self.snapshots.snapshots.clone());
        let restore::Loaded { machine, peak_bytes, replay_time } =
            off_the_runtime(move || restore::load(&snapshots, &log)).await?;
        self.shared.restore_peak_bytes.store(peak_bytes, Relaxed);
        self.shared.count_apply_time(replay_time);
        self.replace(machine);
        Ok(())
    }

    /// Installs `machine` in place of the current state, which must be new or unloaded.
    fn replace(&self, mut machine: Machine) {
        machine.reset_queue_evictions();
        let (last, clock) = (machine.last_applied(), machine.clock());
        self.shared.own_writes.replaced(last.map_or(0, |at| at.term));
        self.shared.kept_outcomes.replaced(last);
        self.shared.comparison.applied(&machine);
        if machine.feature_level() >= state::PUBLISH_LEVEL {
            self.shared.applied_messages.skip();
        }
        let old = self.shared.change(|present| std::mem::replace(present, machine));
        debug_assert!(
            old.is_unloaded() || old.last_applied().is_none(),
            "the data is in memory twice"
        );
        self.snapshots.peers.clock().applied(clock, None);
        if let Some(last) = last {
            self.shared.publish(&convert::from_state_position(last));
        }
    }

    /// Decodes an entry, and returns it with its [oversized bytes](Change::oversized_bytes) and its
    /// [needs](Change::needs).
    fn prepare(&self, entry: Entry) -> io::Result<(Change, u64, Needs)> {
        if let openraft::EntryPayload::Normal(proposal) = &entry.payload {
            self.shared.applied_bytes.fetch_add(proposal.0.len() as u64, Relaxed);
        }
        let change = Change::decode(entry)?;
        let machine = self.shared.read();
        let (bytes, needs) = (change.oversized_bytes(&machine), change.needs(&machine));
        Ok((change, bytes, needs))
    }

    /// Applies one entry under the lock, and then notifies everything that waits for it. `leads` is
    /// true if this node has proposed the entry and waits for its outcomes.
    fn apply_one(&self, log_id: LogId, change: Change, leads: bool) -> Outcomes {
        let term = log_id.leader_id.term;
        let stamped_in = change.is_stamped().then_some(term);
        let commands = change.commands();
        // Apply consumes the commands, so first note what the notifications below need of them.
        let own_writes = self.shared.own_writes.among(commands);
        let forwarded = Forwarded::among(commands);
        let mut watched = self.shared.deletions.among(commands);
        let to_keep = memory_to_keep(commands);
        let dependent = if leads { RetryableTxn::among(commands) } else { Vec::new() };
        let late = cfg!(debug_assertions).then(|| LateWrites::among(commands, term));
        pool::return_free_pages();
        let (outcomes, clock, released, garbage, messages) = self.shared.change(|machine| {
            let before = cfg!(debug_assertions).then(|| Progress::of(machine));
            let begun = Instant::now();
            watched.look(machine);
            let outcomes = change.apply(machine);
            watched.look(machine);
            self.shared.count_apply_time(begun.elapsed());
            if let Some(before) = before {
                before.assert_kept_by(machine);
            }
            let (released, garbage) = (machine.take_released(), machine.take_garbage());
            self.shared.comparison.applied(machine);
            self.shared.digest_request.applied(machine);
            // Under the lock, so that a publisher that finds its revision can wait for them.
            let messages = machine.take_messages();
            if !messages.is_empty() && machine.feature_level() >= state::PUBLISH_LEVEL {
                self.shared.applied_messages.add(messages.iter().flat_map(|(_, all)| all.logged()));
            }
            (outcomes, machine.clock(), released, garbage, messages)
        });
        if let Some(late) = late {
            late.assert_refused(&outcomes);
        }
        to_keep.into_iter().for_each(pool::claim);
        self.shared.free(garbage);
        self.shared.release(released);
        // Before `publish`: a message of the relay that waits for this entry must find these.
        for (revision, messages) in messages {
            let outgoing = match messages {
                state::Messages::Logged(_) => self.shared.outgoing_messages(),
                state::Messages::Deferred => Some(&self.shared.messages_for_relay),
            };
            let Some(outgoing) = outgoing else { continue };
            let age = if leads { Duration::ZERO } else { self.age_of(clock) };
            outgoing.add(revision, &messages, leads.then_some(term), age);
        }
        self.shared.deletions.applied(watched, &outcomes);
        let reporting = self.shared.reporting.lock();
        self.shared.publish(&log_id);
        // After `publish`: a read that waits for the clock or for the stamped term must then find
        // the entry's index as applied.
        self.snapshots.peers.clock().applied(clock, stamped_in);
        if let Some(term) = stamped_in {
            self.shared.stamped_term.store(term, Release);
        }
        // Clients get their outcomes after `publish` too, because reads under a lease rely on the
        // published index to cover every acknowledged write.
        let begins_term = self.shared.own_writes.term_from(0) < term;
        self.shared.own_writes.applied(term, own_writes, &outcomes);
        drop(reporting);
        if begins_term {
            self.shared.messages_for_shards.begin_term();
            self.shared.messages_for_relay.begin_term();
        }
        let at = state::LogPosition { term, index: log_id.index };
        let value_limit = || self.shared.read().value_limit();
        self.shared.kept_outcomes.applied(at, forwarded, &outcomes, value_limit);
        self.shared.key_locks.applied(dependent, &outcomes);
        Outcomes(outcomes)
    }

    /// How long ago the replicated clock showed this time. For ever, if this node cannot tell.
    fn age_of(&self, time: UnixMillis) -> Duration {
        let age = |now: UnixMillis| Duration::from_millis((now.0 - time.0).max(0) as u64);
        self.snapshots.peers.clock().estimate().map_or(Duration::MAX, age)
    }
}

/// The values of a state that no entry may lower, for debug assertions.
struct Progress {
    revision: u64,
    clock: UnixMillis,
    level: u32,
}

impl Progress {
    fn of(machine: &Machine) -> Self {
        Self {
            revision: machine.revision(),
            clock: machine.clock(),
            level: machine.feature_level(),
        }
    }

    fn assert_kept_by(&self, machine: &Machine) {
        debug_assert!(machine.revision() >= self.revision, "an entry lowers the revision");
        debug_assert!(machine.clock() >= self.clock, "an entry turns the replicated clock back");
        debug_assert!(machine.feature_level() >= self.level, "an entry lowers the feature level");
    }
}

/// For debug assertions: the indexes of an entry's commands that were numbered for another term.
/// Apply must reject them, because their nodes may have sent them again (`own_writes`).
struct LateWrites(Vec<usize>);

impl LateWrites {
    fn among(commands: &[Command], term: u64) -> Self {
        let is_late = |place: &usize| commands[*place].number.is_some_and(|one| one.term != term);
        Self((0..commands.len()).filter(is_late).collect())
    }

    fn assert_refused(&self, outcomes: &[Applied]) {
        let is_refused = |place: &usize| matches!(outcomes[*place].outcome, Outcome::Rejected(_));
        debug_assert!(
            self.0.iter().all(is_refused) || planted::has(Bug::LateWrites),
            "a write takes effect outside the term of its number"
        );
    }
}

/// What an entry takes in apply.
struct Needs {
    /// Its time, as a number of plain operations.
    steps: usize,
    /// The bytes that it allocates.
    memory: u64,
}

/// An entry that allocates no more needs no permit.
const UNASKED_BYTES: u64 = 6 * 1024 * 1024;

/// A decoded entry.
pub(crate) struct Change {
    at: LogPosition,
    kind: ChangeKind,
}

enum ChangeKind {
    Blank,
    Commands(Stamp, Vec<Command>),
    Membership(state::Membership),
}

/// Refuses an entry that raises the cluster above the feature level of this release. This node
/// cannot apply the entries that follow.
fn check_known_level(command: &Command) -> io::Result<()> {
    match command.operation {
        Operation::RaiseLevel(level) if level > highest_level() => Err(io::Error::other(format!(
            "the cluster is at feature level {level}, and this release knows levels up to {}; \
             start the node with the release of the other members",
            highest_level()
        ))),
        _ => Ok(()),
    }
}

impl Change {
    /// # Errors
    /// If the entry cannot be read by this release.
    pub(crate) fn decode(entry: Entry) -> io::Result<Self> {
        let kind = match entry.payload {
            openraft::EntryPayload::Blank => ChangeKind::Blank,
            openraft::EntryPayload::Normal(proposal) => {
                let (mut stamp, commands) =
                    state::codec::decode_entry(proposal.0).map_err(failed)?;
                if planted::has(Bug::LocalClock) {
                    stamp.now = SystemClock::new().wall();
                }
                commands.iter().try_for_each(check_known_level)?;
                ChangeKind::Commands(stamp, commands)
            }
            openraft::EntryPayload::Membership(membership) => {
                ChangeKind::Membership(convert::membership_to_state(&membership))
            }
        };
        Ok(Self { at: convert::state_position(&entry.log_id), kind })
    }

    fn commands(&self) -> &[Command] {
        match &self.kind {
            ChangeKind::Commands(_, commands) => commands,
            _ => &[],
        }
    }

    /// The keys that the entry may write, and its timestamp.
    pub(crate) fn effect(&self) -> (Footprint, UnixMillis) {
        match &self.kind {
            ChangeKind::Commands(stamp, commands) => (Footprint::of(commands), stamp.now),
            ChangeKind::Blank | ChangeKind::Membership(_) => {
                (Footprint::Everything, UnixMillis::default())
            }
        }
    }

    /// The [work](state::Cost::work) of its commands. `None` for any other kind of entry.
    pub(crate) fn work(&self, machine: &Machine) -> Option<usize> {
        let all = state::Cost::of_entry(self.commands(), machine).map(|cost| cost.work);
        self.is_stamped().then(|| all.fold(0, usize::saturating_add))
    }

    /// Estimates the entry just before it is applied.
    fn needs(&self, machine: &Machine) -> Needs {
        /// Filling so many bytes of memory takes as long as an operation.
        const STEP_BYTES: usize = 4096;
        let (mut needs, limit) = (Needs { steps: 1, memory: 0 }, machine.value_limit());
        let costs = state::Cost::of_entry(self.commands(), machine);
        for (command, cost) in self.commands().iter().zip(costs) {
            needs.steps = needs.steps.saturating_add(match &command.operation {
                // Earlier entries have its operations.
                Operation::Txn(txn) if txn.staged.is_some() => usize::MAX,
                _ => cost.steps + cost.memory / STEP_BYTES,
            });
            needs.memory += match command.operation {
                Operation::Piece { at: 0, length, .. } => length,
                Operation::Assemble { .. } => pool::end_claim() + machine.bytes_to_join(),
                // The meter postpones the commands behind a full entry.
                _ if needs.memory > limit.allowance() => 0,
                _ => cost.created_bytes(limit),
            };
        }
        needs
    }

    /// The memory for applying the entry's commands that were admitted under a higher value limit
    /// than this node's.
    pub(super) fn oversized_bytes(&self, machine: &Machine) -> u64 {
        machine.memory_beyond(oversized::own_limit(), self.commands())
    }

    /// Whether the entry carries its leader's clock.
    fn is_stamped(&self) -> bool {
        matches!(self.kind, ChangeKind::Commands(..))
    }

    pub(crate) fn apply(self, machine: &mut Machine) -> Vec<Applied> {
        match self.kind {
            ChangeKind::Blank => machine.apply_blank(self.at),
            ChangeKind::Commands(stamp, commands) => {
                return machine.apply(self.at, &stamp, commands);
            }
            ChangeKind::Membership(membership) => machine.apply_membership(self.at, membership),
        }
        Vec::new()
    }

    /// Applies the entry's first commands, as long as the revision stays at or below `last`.
    /// Returns whether anything was left out.
    pub(super) fn apply_up_to(self, machine: &mut Machine, last: u64) -> bool {
        let ChangeKind::Commands(stamp, mut commands) = self.kind else {
            self.apply(machine);
            return false;
        };
        let before = machine.clone();
        let applied = machine.apply(self.at, &stamp, commands.clone());
        if machine.revision() <= last {
            return false;
        }
        *machine = before;
        commands.truncate(applied.iter().take_while(|one| one.revision <= last).count());
        // Without commands, an entry would remove more expired keys than this one did.
        if !commands.is_empty() {
            machine.apply(self.at, &stamp, commands);
        }
        true
    }
}

/// Applies the entries of the log below index `to`. Only a slice of them is in memory at a time.
pub(crate) fn apply_log(machine: Machine, log: &Log, to: u64) -> io::Result<Machine> {
    apply_log_with(machine, log, to, |_, _| Ok(()))
}

/// As `apply_log`, but calls `check` before each entry.
pub(super) fn apply_log_with(
    mut machine: Machine,
    log: &Log,
    to: u64,
    mut check: impl FnMut(&mut Machine, &Change) -> io::Result<()>,
) -> io::Result<Machine> {
    if machine.is_unloaded() {
        return Err(io::Error::other("this node is installing a snapshot; try again afterwards"));
    }
    loop {
        let next = machine.last_applied().map_or(0, |last| last.index + 1);
        let records = log.read(next, to, MAX_APPEND_BYTES.get())?;
        if records.is_empty() {
            return Ok(machine);
        }
        for record in records {
            let entry = convert::entry(record).map_err(failed)?;
            let change = Change::decode(entry)?;
            pool::return_free_pages();
            check(&mut machine, &change)?;
            change.apply(&mut machine);
            machine.take_garbage();
        }
    }
}

/// Decodes a snapshot file, and verifies every block and section. `rest` is called after each.
pub(crate) fn decode_snapshot(
    file: &SnapshotFile,
    mut decoder: SnapshotDecoder,
    mut rest: impl FnMut(&SnapshotDecoder) -> io::Result<()>,
) -> io::Result<Machine> {
    for section in file.sections() {
        decoder.push(section.map_err(failed)?).map_err(failed)?;
        rest(&decoder)?;
    }
    decoder.finish().map_err(failed)
}

/// Frees the keys of the state, and decodes the snapshot that will replace it.
fn unload_and_decode(shared: &SharedState, file: &SnapshotFile) -> io::Result<Machine> {
    let (garbage, released) = shared.change(|machine| (machine.unload(), machine.take_released()));
    shared.release(released);
    garbage.free(&mut || {});
    decode_snapshot(file, SnapshotDecoder::new(), |decoder| {
        pool::return_free_pages();
        // A snapshot or a backup of the old state may still be in progress.
        while memory::must_wait() {
            std::thread::sleep(memory::POLL);
        }
        oversized::wait_for_room(decoder.pending_bytes(), || shared.is_writing_snapshot())
    })
}

pub(crate) fn meta_of(machine: &Machine) -> io::Result<SnapshotMeta> {
    let (at, membership) = machine.membership();
    Ok(SnapshotMeta {
        last_log_id: machine.last_applied().map(convert::from_state_position),
        last_membership: convert::stored_membership(at, membership).map_err(failed)?,
    })
}

/// The head of a snapshot file, as openraft's metadata.
pub(crate) fn meta_of_file(meta: &store::SnapshotMeta) -> io::Result<SnapshotMeta> {
    let membership = match meta.membership_at {
        None => StoredMembership::default(),
        Some(at) => {
            let membership =
                state::codec::decode_membership(meta.membership.clone()).map_err(failed)?;
            let at = state::LogPosition { term: at.term, index: at.index };
            convert::stored_membership(Some(at), &membership).map_err(failed)?
        }
    };
    Ok(SnapshotMeta {
        last_log_id: meta.last.map(convert::from_position),
        last_membership: membership,
    })
}

/// The encoded membership in a snapshot's metadata, and the position of its entry.
pub(crate) fn membership_of(meta: &SnapshotMeta) -> (Option<store::Position>, bytes::Bytes) {
    match meta.last_membership.log_id() {
        None => (None, bytes::Bytes::new()),
        Some(at) => {
            let membership = convert::membership_to_state(meta.last_membership.membership());
            (Some(convert::position(at)), state::codec::encode_membership(&membership))
        }
    }
}

/// The directory of this node's snapshot files.
#[derive(Debug, Clone)]
pub(crate) struct SnapshotDir {
    pub(crate) snapshots: Snapshots,
    pub(crate) peers: Arc<Peers>,
}

impl SnapshotDir {
    /// The head of a new snapshot file.
    ///
    /// # Errors
    /// If the node is not bound to a cluster yet.
    pub(crate) fn head(
        &self,
        last: Option<store::Position>,
        membership_at: Option<store::Position>,
        membership: bytes::Bytes,
    ) -> io::Result<store::SnapshotMeta> {
        let cluster = self
            .peers
            .cluster()
            .ok_or_else(|| io::Error::other("a node without a cluster has no snapshots"))?;
        let incarnation = self.peers.local_node().incarnation;
        Ok(store::SnapshotMeta {
            cluster,
            incarnation,
            group: GROUP,
            last,
            membership_at,
            membership,
        })
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let meta = meta_of(&self.shared.read())?;
        Ok((meta.last_log_id, meta.last_membership))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let mut payloads = PayloadReader::new(&self.log);
        let mut slice = 0_usize;
        while let Some(next) = entries.next().await {
            if SLICE_STEPS.reached_if(slice > SLICE_STEPS.get()) {
                slice = 0;
                yield_now().await;
            }
            let (mut entry, responder) = next?;
            tracing::trace!(index = entry.index(), "apply");
            // The leader's proposer has waited already.
            if responder.is_none() {
                memory::backpressure().await;
            }
            self.shared.applied_messages.wait_for_capacity().await;
            pauses::take(|| self.shared.machine.write()).await;
            payloads.fill(&mut entry, entries.size_hint().0)?;
            let log_id = entry.log_id;
            let (change, bytes, Needs { steps, memory }) = catch_panic(|| self.prepare(entry))??;
            if oversized::is_oversized(bytes) {
                let shared = Arc::clone(&self.shared);
                let wait = move || oversized::wait_for_room(bytes, || shared.is_writing_snapshot());
                off_the_runtime(wait).await?;
            }
            let _permit = match memory > UNASKED_BYTES {
                true => Some(Box::pin(pool::for_apply(memory)).await),
                false => None,
            };
            let apply = || catch_panic(|| self.apply_one(log_id, change, responder.is_some()));
            let is_long = LONG_STEPS.reached_if(steps > LONG_STEPS.get());
            let outcomes = if is_long { blocking_guests(apply) } else { apply() }?;
            slice = slice.saturating_add(steps);
            if let Some(responder) = responder {
                responder.send(outcomes);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder {
            frozen: Some((Hold::frozen(), self.shared.read().freeze())),
            shared: Arc::clone(&self.shared),
            snapshots: self.snapshots.clone(),
            on_snapshot: self.on_snapshot.clone(),
            _counted: Arc::clone(&self.shared.builders),
        }
    }

    async fn install_snapshot(
        &mut self,
        _meta: &SnapshotMeta,
        file: SnapshotFile,
    ) -> Result<(), io::Error> {
        assert!(
            file.meta().last.map(|at| at.index)
                >= self.shared.read().last_applied().map(|at| at.index),
            "a snapshot replaces a newer state"
        );
        Milestone::Install.report();
        let (begun, bytes) = (Instant::now(), file.size());
        let shared = Arc::clone(&self.shared);
        self.replace(off_the_runtime(move || unload_and_decode(&shared, &file)).await?);
        let kind = SnapshotEventKind::Installed;
        (self.on_snapshot)(SnapshotEvent { kind, bytes, duration: begun.elapsed() });
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<RaftSnapshot>, io::Error> {
        let snapshots = self.snapshots.clone();
        let newest = off_the_runtime(move || snapshots.snapshots.newest().map_err(failed)).await?;
        newest
            .map(|file| Ok(Snapshot { meta: meta_of_file(file.meta())?, snapshot: file }))
            .transpose()
    }
}

/// Writes one frozen state to a snapshot file.
pub(crate) struct SnapshotBuilder {
    frozen: Option<(Hold, Frozen)>,
    shared: Arc<SharedState>,
    snapshots: SnapshotDir,
    on_snapshot: OnSnapshot,
    _counted: Arc<()>,
}

/// Whether the snapshot writer must stop throttling. `arrived_bytes` is the size of the entries
/// applied since it began. The log keeps these entries, and the frozen state keeps the values that
/// they replace, so both may grow only by a sixteenth of the snapshot.
fn is_behind(written_bytes: u64, arrived_bytes: u64) -> bool {
    arrived_bytes > written_bytes / 16
}

/// Writes the frozen state to a new file, throttled unless `is_behind`.
fn write_snapshot(
    dir: &SnapshotDir,
    hold: Hold,
    frozen: Frozen,
    shared: &SharedState,
) -> Result<(SnapshotMeta, SnapshotFile), io::Error> {
    let (at, membership) = frozen.membership();
    let meta = SnapshotMeta {
        last_log_id: frozen.last_applied().map(convert::from_state_position),
        last_membership: convert::stored_membership(at, membership).map_err(failed)?,
    };
    let (membership_at, membership) = membership_of(&meta);
    let head =
        dir.head(meta.last_log_id.as_ref().map(convert::position), membership_at, membership)?;
    let (mut throttle, mut written, before) =
        (Throttle::begin(), 0, shared.applied_bytes.load(Relaxed));
    let mut rest = |bytes: usize| {
        written += bytes as u64;
        throttle.rest(|| is_behind(written, shared.applied_bytes.load(Relaxed) - before));
    };
    let sections = frozen.into_sections().inspect(|section| rest(section.len()));
    // Drops the hold after the last section, so that writes need not wait for the final sync.
    let mut hold = Some(hold);
    let sections = sections.chain(std::iter::from_fn(|| hold.take().and(None)));
    Ok((meta, write_sections(&dir.snapshots, head, sections)?))
}

/// Writes the sections of a frozen state behind the head that describes it.
pub(crate) fn write_sections(
    snapshots: &Snapshots,
    head: store::SnapshotMeta,
    sections: impl Iterator<Item = bytes::Bytes>,
) -> io::Result<SnapshotFile> {
    let mut writer = snapshots.begin(head).map_err(failed)?;
    for section in sections {
        writer.write_section(section).map_err(failed)?;
    }
    writer.finish().map_err(failed)
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(&mut self) -> Result<RaftSnapshot, io::Error> {
        let (hold, frozen) =
            self.frozen.take().ok_or_else(|| io::Error::other("a snapshot builder builds once"))?;
        let (begun, snapshots) = (Instant::now(), self.snapshots.clone());
        let shared = Arc::clone(&self.shared);
        let (meta, snapshot) =
            off_the_runtime(move || write_snapshot(&snapshots, hold, frozen, &shared)).await?;
        let (kind, bytes) = (SnapshotEventKind::Built, snapshot.size());
        (self.on_snapshot)(SnapshotEvent { kind, bytes, duration: begun.elapsed() });
        tracing::info!(last = ?meta.last_log_id, "snapshot written");
        Ok(Snapshot { meta, snapshot })
    }
}

#[cfg(test)]
impl SharedState {
    /// Applies an entry, without a node around the state.
    pub(crate) fn apply_alone(&self, entry: Entry) {
        let count = entry.log_id.index + 1;
        self.change(|machine| Change::decode(entry).unwrap().apply(machine));
        self.applied.send_replace(count);
    }
}

/// How much memory the node must keep free after an entry with these commands; `None` if that does
/// not change. A follower cannot refuse a write, so its own clients must give way in time.
fn memory_to_keep(commands: &[Command]) -> Option<u64> {
    commands.iter().rev().find_map(|command| match command.operation {
        // The earlier pieces are in memory already.
        Operation::Piece { memory, at, .. } => Some(memory.saturating_sub(at)),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{raft::types::Proposal, state::FEATURE_LEVEL};

    fn entry_of(operation: Operation) -> Entry {
        let command = state::codec::encode_command(&Command::new(operation));
        let payload = state::codec::encode_entry(&Stamp::default(), &[command]);
        Entry {
            log_id: convert::log_id(1, 1),
            payload: openraft::EntryPayload::Normal(Proposal(payload, Default::default())),
        }
    }

    #[test]
    fn a_release_below_the_feature_level_of_the_cluster_stops() {
        assert!(Change::decode(entry_of(Operation::RaiseLevel(FEATURE_LEVEL))).is_ok());
        let refused = Change::decode(entry_of(Operation::RaiseLevel(FEATURE_LEVEL + 1)));
        let why = refused.err().map(|error| error.to_string()).unwrap_or_default();
        let (needed, known) = (FEATURE_LEVEL + 1, FEATURE_LEVEL);
        assert!(why.contains(&format!("at feature level {needed}")), "{why}");
        assert!(why.contains(&format!("knows levels up to {known}")), "{why}");
    }
}
