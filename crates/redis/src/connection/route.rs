//! Chooses the route of a command on data. Every route gives the same result.
//!
//! A route that cannot take a command hands it on, unapplied:
//!
//! ```text
//!   cached call --> batch --> log --> solo
//!                     |                ^
//!                     +----------------+  if it must read before it writes
//! ```
//!
//! The log hands on a command whose reply exceeds 4 MiB, because every member would build that
//! reply. A batch hands on whatever takes over 2 ms, replies with over 60 KiB, lacks a permission
//! or aborts, because all clients wait for a batch. Apply and a run on a snapshot both ask `aborts`
//! whether an error ends the transaction, so no command or script can ignore such an error.
//!
//! `reads` hands on a long read, and one whose keys another shard has.
//!
//! The client's node runs a batch itself for a PUBLISH in MULTI, whose reply counts that node's
//! subscribers.
//!
//! A cached call carries the versions of the function libraries that its node knows, and the leader
//! compares them. The calls of a pipeline, and calls on several shards, use a linearizable read of
//! the libraries instead.

use crate::{shortcuts::Shortcut, values::operations::Operations};

/// How a command runs. A *copy* is a copy-on-write snapshot of the keyspace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Route {
    /// As operations, which share a read or a log entry with their neighbours.
    Log,
    /// Like `Log`, but held back: it joins a batch if a later command of its pipeline needs one.
    Held,
    /// On the leader's copy, together with the transactions of other clients.
    Batch,
    /// Like `Batch`, for FCALL with the node's cached function libraries, which saves a read.
    CachedCall,
    /// On a copy that it shares with the reads beside it.
    Reads,
    /// On its own copy.
    Solo,
}

/// What a command needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// No keys.
    Empty,
    /// Operations.
    Plain,
    /// Operations in a transaction.
    Transaction,
    /// A copy, because it reads before it writes.
    Optimistic,
    /// FCALL: a copy, and before that its function's library.
    Call,
}

impl Kind {
    pub(super) fn of(Operations { list, transaction, .. }: &Operations) -> Self {
        match transaction {
            _ if list.is_empty() => Self::Empty,
            None => Self::Plain,
            Some(_) => Self::Transaction,
        }
    }
}

/// All that the route depends on.
#[derive(Debug, Clone, Copy)]
pub(super) struct Facts {
    pub(super) kind: Kind,
    pub(super) writes: bool,
    /// Whether it is small enough for a batch.
    pub(super) fits_batch: bool,
    /// Whether earlier commands of the client have not run yet.
    pub(super) has_earlier: bool,
    /// Whether those earlier commands go to a batch, and this command may join them.
    pub(super) follows_batch: bool,
    /// Whether it is a single command that may share a copy with other reads.
    pub(super) may_share: bool,
    /// Whether the earlier commands are such reads.
    pub(super) follows_reads: bool,
    /// Whether later commands have arrived.
    pub(super) has_later: bool,
    /// Whether the network is slow, and the client's plain commands may join a batch.
    pub(super) may_hold: bool,
}

/// `is_on` tells which routes `--routes-off` has left on.
pub(super) fn choose(facts: Facts, is_on: impl Fn(Shortcut) -> bool) -> Route {
    let Facts { kind, writes, fits_batch, has_earlier, follows_batch, has_later, may_hold, .. } =
        facts;
    let may_share = facts.may_share && !writes && fits_batch;
    let may_batch = fits_batch && is_on(Shortcut::Batch);
    let needs_copy =
        matches!(kind, Kind::Optimistic | Kind::Call) || writes && !is_on(Shortcut::Log);
    match kind {
        Kind::Empty => Route::Log,
        // The calls of a pipeline share one read of the libraries instead.
        Kind::Call if may_batch && !has_earlier && !has_later && is_on(Shortcut::CachedCall) => {
            Route::CachedCall
        }
        _ if may_batch && (follows_batch || needs_copy && writes) => Route::Batch,
        Kind::Plain | Kind::Optimistic if may_share && facts.follows_reads => Route::Reads,
        Kind::Optimistic if may_share && has_later => Route::Reads,
        _ if needs_copy => Route::Solo,
        Kind::Plain if may_batch && may_hold && has_later && is_on(Shortcut::Held) => Route::Held,
        _ => Route::Log,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_write_can_be_forced_to_a_batch_or_solo_and_no_optimistic_one_goes_to_the_log() {
        let kinds = [Kind::Plain, Kind::Transaction, Kind::Optimistic, Kind::Call];
        for (kind, bits) in kinds.into_iter().flat_map(|kind| (0..32).map(move |bits| (kind, bits)))
        {
            let [fits_batch, has_earlier, follows_batch, has_later, may_hold] =
                [0, 1, 2, 3, 4].map(|bit| bits >> bit & 1 == 1);
            let facts = Facts {
                kind,
                writes: true,
                fits_batch,
                has_earlier,
                follows_batch,
                may_share: true,
                follows_reads: has_earlier && !follows_batch,
                has_later,
                may_hold,
            };
            let only = |on| choose(facts, |shortcut| Some(shortcut) == on);
            let is_optimistic = matches!(kind, Kind::Optimistic | Kind::Call);
            assert_eq!(only(None), Route::Solo);
            assert_eq!(only(Some(Shortcut::Batch)) == Route::Batch, fits_batch, "{facts:?}");
            assert_eq!(only(Some(Shortcut::Log)) == Route::Solo, is_optimistic, "{facts:?}");
            assert!(!is_optimistic || !matches!(choose(facts, |_| true), Route::Log | Route::Held));
        }
    }
}
