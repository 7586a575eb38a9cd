//! Bulk deletions: all keys with a prefix, a flush, and the drop of a keyspace.
//!
//! Keys are deleted in *slices*: commands that each visit a bounded number of keys, so that no log
//! entry takes long to apply. A spread keyspace is first split into *pieces*, the partitions of one
//! shard each. The pieces run at the same time, each slice by slice.
//!
//! The deletion is not atomic: if a slice fails, the earlier ones stay deleted, and the error says
//! how many keys are gone. Keys written after the first slice are kept, so the deletion ends even
//! while others write.
//!
//! A flush and a drop also return the *subject* of their audit event, such as "keyspace jobs, at
//! revision 7". A backup that stops before that revision undoes the deletion.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{
    error::{Error, Result},
    service::{
        Ctx,
        frontend::Frontend,
        outcomes::{Accepted, SliceOutcome},
        request::{KeyspaceName, Write},
    },
    state::{Applied, Command, DEFAULT_KEYSPACE_NAME, Operation, PartitionSet, is_database},
    time::UnixMillis,
};

/// The result of a bulk deletion.
#[derive(Debug)]
pub struct BulkDeleted {
    /// The revision after the last slice.
    pub revision: u64,
    /// The replicated clock at that revision.
    pub clock: UnixMillis,
    /// The number of deleted keys.
    pub deleted: u64,
}

/// What a deletion has done so far.
#[derive(Default)]
struct Progress {
    deleted: AtomicU64,
    /// The revision of the first slice on each shard.
    began_at: Mutex<BTreeMap<u32, u64>>,
}

impl Frontend {
    /// Deletes all keys with a prefix. An empty prefix means all keys.
    ///
    /// # Errors
    /// The error of the first slice; [`Error::OutcomeUnknown`] if a later one fails, because some
    /// keys are deleted then.
    pub async fn delete_prefix(
        &self,
        keyspace: KeyspaceName,
        prefix: Bytes,
        ctx: Ctx,
    ) -> Result<BulkDeleted> {
        self.delete_pieces(&keyspace, prefix, &Progress::default(), ctx).await
    }

    /// Deletes all keys. Returns the subject of the audit event, even after an error, and the
    /// result.
    pub async fn flush(&self, keyspace: &KeyspaceName, ctx: Ctx) -> (String, Result<BulkDeleted>) {
        // The owner of each partition, to notice a move during the flush.
        let owners = || {
            let (router, all) = (self.sharded()?, PartitionSet::ALL.iter());
            let id = router.id_of(keyspace)?;
            Some(Vec::from_iter(all.map(|partition| router.owner_of(id, partition))))
        };
        let (before, progress) = (owners(), Progress::default());
        let done = self.delete_pieces(keyspace, Bytes::new(), &progress, ctx).await;
        if progress.deleted.into_inner() == 0 {
            return (self.subject(keyspace, BTreeMap::new()), done);
        }
        let mut subject = self.subject(keyspace, progress.began_at.into_inner());
        if before.is_some() && before != owners() {
            subject += ", while it moved between shards";
        }
        (subject, done)
    }

    /// Drops a keyspace. Returns the subject of the audit event and the result, as [`Self::flush`]
    /// does.
    pub async fn drop_keyspace(
        &self,
        keyspace: &KeyspaceName,
        ctx: Ctx,
    ) -> (String, Result<Applied>) {
        let begun = Instant::now();
        // `first` is the number of the shard that commits the drop, or `None` if that is unknown.
        // The other owners of partitions learn of the drop at unknown revisions, so the event names
        // their next revisions.
        let (first, mut revisions) = match self.sharded().map(|all| (all, all.id_of(keyspace))) {
            None => (Some(0), BTreeMap::new()),
            Some((_, None)) => (None, BTreeMap::new()),
            Some((router, Some(id))) => {
                (Some(router.first_owner(id)), Box::pin(router.next_revisions(id, ctx)).await)
            }
        };
        let (operation, session) = (Operation::DropKeyspace, None);
        let write = Write { keyspace: keyspace.clone(), session, operation };
        let done = self.change_keyspace(write, ctx.remaining(begun)).await;
        match (first, &done) {
            (Some(first), Ok(applied)) => revisions.extend([(first, applied.revision)]),
            _ => revisions.clear(),
        }
        (self.subject(keyspace, revisions), done)
    }

    /// The subject of an audit event. `revisions` has a revision for each shard that is named.
    fn subject(&self, keyspace: &KeyspaceName, revisions: BTreeMap<u32, u64>) -> String {
        let mut subject = format!("keyspace {}", keyspace.other().unwrap_or(DEFAULT_KEYSPACE_NAME));
        for (shard, revision) in revisions {
            subject += &format!(", at revision {revision}");
            subject.extend(self.sharded().map(|_| format!(" of shard {shard}")));
        }
        subject
    }

    /// Deletes the keys with a prefix on all shards that have some. Of several errors, prefers one
    /// after which keys may have been deleted.
    async fn delete_pieces(
        &self,
        keyspace: &KeyspaceName,
        prefix: Bytes,
        progress: &Progress,
        ctx: Ctx,
    ) -> Result<BulkDeleted> {
        let (begun, is_spread) = (Instant::now(), self.partition_map(keyspace).is_some());
        let partitions =
            if is_spread { PartitionSet::of_prefix(&prefix) } else { PartitionSet::ALL };
        let run =
            |piece| self.delete_slices(keyspace, piece, &prefix, progress, ctx.remaining(begun));
        let pieces = self.split(keyspace, partitions, run).await;
        let deleted = progress.deleted.load(Relaxed);
        let errors = pieces.iter().filter_map(|(_, done)| done.as_ref().err());
        if let Some(error) = errors.max_by_key(|error| error.applied() != Some(false)) {
            return Err(interrupted(deleted, error));
        }
        let highest = pieces.into_iter().filter_map(|(_, done)| done.ok()).max();
        let (revision, clock) = highest.unwrap_or_default();
        Ok(BulkDeleted { revision, clock, deleted })
    }

    /// Deletes the keys with a prefix in one piece, slice by slice, and counts them in `progress`.
    /// Returns the revision and the clock after the last slice.
    async fn delete_slices(
        &self,
        keyspace: &KeyspaceName,
        partitions: PartitionSet,
        prefix: &Bytes,
        progress: &Progress,
        ctx: Ctx,
    ) -> Result<(u64, UnixMillis)> {
        let begun = Instant::now();
        let slice = |after, up_to| match (partitions, prefix.clone()) {
            (PartitionSet::ALL, prefix) => Operation::DeleteSlice { prefix, after, up_to },
            (_, prefix) => Operation::DeleteSliceOf { partitions, prefix, after, up_to },
        };
        let name = keyspace;
        let by_name = |operation| Write { keyspace: name.clone(), session: None, operation };
        // The first slice starts at the first key. Its `up_to` of 0 stands for the current
        // revision, which the outcome returns as the version limit for the later slices.
        let (mut keyspace, mut applied) = self.write(by_name(slice(Bytes::new(), 0)), ctx).await?;
        let first = partitions.first().unwrap_or(0);
        let shard = self.sharded().map_or(0, |router| router.owner_of(keyspace, first));
        loop {
            let Accepted { revision, clock, outcome } = Accepted::of(applied, None)?;
            let SliceOutcome { deleted, next, up_to } = outcome;
            progress.deleted.fetch_add(deleted, Relaxed);
            progress.began_at.lock().entry(shard).or_insert(up_to + 1);
            let Some(after) = next else { return Ok((revision, clock)) };
            let ctx = ctx.remaining(begun);
            if ctx.timeout.is_zero() {
                return Err(Error::DeadlineExceeded("more keys remain".into()));
            }
            if is_database(keyspace) {
                // By name, because a created keyspace may adopt the database under a new id.
                (keyspace, applied) = self.write(by_name(slice(after, up_to)), ctx).await?;
                continue;
            }
            let command = Command { keyspace, ..Command::new(slice(after, up_to)) };
            applied = self.cache.write(command, ctx).await?;
        }
    }
}

/// The error for a slice that failed after `deleted` keys were deleted.
fn interrupted(deleted: u64, error: &Error) -> Error {
    if deleted == 0 {
        return error.clone();
    }
    Error::OutcomeUnknown(format!(
        "{deleted} keys were deleted before this error: {error}; send the same request again to \
         delete the rest"
    ))
}
