//! Bugs that tests plant, to prove that they would find them.
//!
//! A build with debug assertions has the hidden flag `serve --plant BUG`. In a release build,
//! [`has`] is always false, and the compiler removes the bugs.

use std::sync::OnceLock;

/// The bugs. `tests/sim/bugs.rs` says which runs of the simulation can show each.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(debug_assertions, derive(clap::ValueEnum))]
pub enum Bug {
    /// A node that believes that it leads answers reads without asking a majority.
    LocalRead,
    /// Each key that a Redis command reads is a request of its own.
    TornReads,
    /// The log reports entries as durable before it syncs them.
    AckBeforeSync,
    /// The log ignores failed syncs.
    IgnoredSyncError,
    /// A start relies on entries that it finds only in the page cache.
    TrustedPageCache,
    /// Snapshots lack the session table.
    SnapshotWithoutSessions,
    /// Each node applies entries by its own wall clock.
    LocalClock,
    /// A write can take effect after its term. Its node may have sent it again by then.
    LateWrites,
    /// A keyspace that is frozen for its move still takes writes.
    FrozenWrites,
    /// The outcomes of sessions do not move with their keyspace.
    OutcomesStay,
    /// A keyspace moves without its last changes.
    IncompleteCopy,
    /// The leader commits entries that the holder of a read lease lacks.
    CommitBeforeHolders,
    /// The holder of a read lease ignores the entries that it has not applied.
    UnappliedIgnored,
    /// In a spread keyspace, each key of a hash slot is read on its own.
    TornSlots,
    /// Scripts and transactions expire keys by their node's estimate of the time.
    TwoClocks,
    /// Shards neither remember nor fence a cluster that was replaced.
    ReplacedReturns,
    /// A drop or a change of a keyspace is acknowledged before all its owners have it.
    UnconfirmedDrop,
    /// Only 64 databases get notifications.
    FewNotified,
    /// A new node answers local reads before it has caught up.
    EmptyLocalReads,
    /// The leader purges the entries that follow a snapshot in transfer.
    EarlyPurge,
    /// A search for places ends after its first page.
    FirstPageOnly,
    /// In a Redis pipeline, a read overtakes a search of a list that needs a new log entry.
    OvertakenSearch,
    /// The fingerprint of some elements has only their number and their size.
    WeakFingerprint,
    /// A node delivers each published message twice.
    RelayedTwice,
    /// In a gRPC pipeline, a read overtakes the operations that wait.
    OvertakingReads,
    /// A node makes a backup of its own state, without asking the leader.
    StaleBackup,
    /// A client's watch does not advance past the changes that it has sent.
    RepeatedChanges,
    /// The leader's batch runs commands without the permissions of their role.
    UncheckedBatch,
    /// A drop keeps the keyspace, and the next creation of its name returns it.
    KeptKeyspace,
    /// The status of a follower says that it leads.
    ClaimedLead,
    /// A full keyspace refuses new values, and evicts nothing for them.
    RefusedWhenFull,
    /// `MOVE` replies that it has done nothing, although it has moved the key.
    DeniedMove,
    /// `KEYS` skips the first key.
    SkippedKey,
    /// A gRPC read that asks for the level `linearizable` gets the level `local`.
    IgnoredLevel,
    /// A batch that only reads the leader's uncommitted writes is answered at once.
    DirtyRead,
    /// Each `Set` in pieces is stored with a wrong bit.
    WrongPiece,
    /// A watch ignores the position at which it should resume.
    IgnoredResume,
    /// An unknown outcome of the last step of a write in pieces is reported as "not applied".
    DeniedLastStep,
    /// A vote is not saved until its leader is elected.
    UnsavedVote,
    /// The leader's batch logs no reply above 16 KiB.
    UnloggedReplies,
    /// A node asks no survivor for the outcome of a write that it forwarded to another shard.
    UnaskedSurvivor,
    /// A follower keeps a leader that has no quorum.
    BelievedLeader,
    /// The install of a snapshot alters a value, and keeps the rolling hash.
    AlteredInstall,
    /// A scan whose view is not on the node continues at a later revision.
    LaterPage,
    /// A blocking pop does not check that the keys which it found missing are still missing.
    UnguardedPop,
    /// The first entry of a term also ends the writes of that term, which are then sent again.
    EarlyNever,
    /// A watch skips the change that did not fit into a full answer.
    SkippedChange,
    /// The renewal of a lock brings back a claim that has ended.
    RevivedLock,
    /// The leader's timestamps follow a wall clock that jumps ahead.
    SteppedClock,
    /// `RESTORE`, and `MOVE` and `COPY` across shards, lose an element after each full part.
    LostElement,
    /// The later rounds of a move skip a key of which only the deadline has changed.
    UnmovedDeadline,
    /// A write to a full keyspace evicts nothing.
    OverfullKeyspace,
    /// The numbered databases do not shrink to the max memory that they share.
    OverfullDatabases,
    /// A keyspace that adopts a numbered database begins empty.
    EmptyAdoption,
    /// `WATCH` watches nothing.
    IgnoredWatch,
    /// Each TTL lasts half a second longer.
    LateExpiry,
    /// The messages of a transaction are published after its commit, in no common order.
    UnorderedMessages,
    /// `SUBSCRIBE` does not wait until its node has caught up with the leader.
    EarlySubscription,
    /// A node stops waiting for the outcome of a pop at the deadline of its request.
    AbandonedPop,
    /// A job goes back without its key's deadline, and also after that deadline or a deletion.
    UnconditionalPutBack,
    /// An old command begins although its client has closed the connection.
    StaleCommands,
    /// Each job goes back by a write of its own, and a graceful stop does not wait for them.
    UnawaitedPutBacks,
    /// A follower does not fence the writes of a broken connection to the leader.
    UnfencedWrites,
    /// A transaction that aborts leaves its changes in the history that watches read.
    AbortedChanges,
    /// A move leaves the renewals of locks and fill leases behind.
    UnmovedRenewals,
    /// A new leader answers reads before it has applied an entry of its own term.
    EarlyReads,
    /// A key that a transaction deletes and writes again counts as new, so `SCAN` misses it.
    RenumberedKey,
    /// The reply to a unary gRPC call is built before it has a permit.
    UnpermittedReply,
    /// No bug, but a later release: the node knows one more feature level. The only feature of that
    /// level is the key `next-level`.
    NextLevel,
    /// No bug, but an earlier release: the node knows feature level 6 at most, and serves at every
    /// level.
    EarlierLevel,
    /// No bug, but an unfinished upgrade: the node stays at the level of the previous release.
    PreviousLevel,
}

static PLANTED: OnceLock<Bug> = OnceLock::new();

/// Plants a bug in this process, for good.
pub fn plant(bug: Bug) {
    // Only the start of a node plants one.
    let _ = PLANTED.set(bug);
}

/// Whether this process has the bug.
#[inline]
pub fn has(bug: Bug) -> bool {
    cfg!(debug_assertions) && PLANTED.get() == Some(&bug)
}
