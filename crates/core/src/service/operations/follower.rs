//! Watches many partitions of a spread keyspace, on whichever shards they are.
//!
//! The revisions of two shards have no common order, but those of one partition rise from owner to
//! owner. So the watcher keeps a position for each partition. A new partition has no position until
//! its first read returns the shard's present one.
//!
//! The watcher reads in *pieces*: one watch for some partitions of one shard. A piece is split when
//! its shard refuses it, and the pieces of one shard are merged again.
//!
//! # Invariants
//! 1. Each wanted partition is in exactly one piece.
//! 2. A piece reads from the lowest position of its partitions, and a change counts only if it
//!    follows the position of its own partition. So no split or merge can skip or repeat a change.
//! 3. Positions advance only when changes are returned, so a read may be cancelled at any time.

use std::{future::poll_fn, mem::take, sync::Arc, task::Poll, time::Duration};

use futures::{FutureExt, future::BoxFuture};
use tokio::time::{Instant, sleep};

use crate::{
    error::{Error, Rejection, Result},
    service::{Changes, Ctx, Frontend},
    state::{Cause, KeyChange, PARTITIONS, PartitionSet, Position, WatchedRange, partition},
};

/// How often a piece without changes reports its position, and how often pieces are merged.
const ROUND: Duration = Duration::from_secs(1);
/// The pause after a failed read.
const FAILURE_PAUSE: Duration = Duration::from_millis(200);

/// The changes of some partitions of one keyspace, as [events](WatchedRange::events_only).
pub struct PartitionWatcher {
    frontend: Arc<Frontend>,
    keyspace: u32,
    ctx: Ctx,
    wanted: PartitionSet,
    /// For each partition, the position up to which its changes were returned. `None` until it has
    /// a start position.
    positions: Box<[Option<Position>; PARTITIONS]>,
    /// The partitions that miss changes until they get a start position. `has_missed` reports that.
    gaps: PartitionSet,
    pieces: Vec<Piece>,
    merged_at: Instant,
}

/// The result of one read: the next changes of some partitions, or a failure.
#[derive(Debug)]
pub struct PartitionUpdate {
    /// The partitions.
    pub partitions: PartitionSet,
    /// Their next changes, in order for each partition.
    pub changes: Vec<KeyChange>,
    /// Whether these were made on another shard than this node's.
    pub is_remote: bool,
    /// The position after the changes, on the shard of these partitions. `None` if the read has
    /// failed and is retried: the shard is unavailable, or its history no longer has the changes.
    pub position: Option<Position>,
    /// Whether earlier changes were missed. All later ones follow.
    pub has_missed: bool,
}

/// A piece with its pending read. Either all of its partitions have a position, or none has.
struct Piece {
    partitions: PartitionSet,
    /// The piece's lowest position at the last `merge`. `None` if the piece is newer.
    previous: Option<Position>,
    /// The start position if the first read fails, from the shard's last report.
    fallback: Option<Position>,
    read: BoxFuture<'static, Result<Changes>>,
}

impl PartitionWatcher {
    /// Follows no partition yet. `ctx` is for each read.
    pub fn new(frontend: Arc<Frontend>, keyspace: u32, ctx: Ctx) -> Self {
        Self {
            frontend,
            keyspace,
            ctx,
            wanted: PartitionSet::EMPTY,
            positions: Box::new([None; PARTITIONS]),
            gaps: PartitionSet::EMPTY,
            pieces: Vec::new(),
            merged_at: Instant::now(),
        }
    }

    /// Follows these partitions and no others. New partitions start after `after`. Without it, they
    /// start at their shard's present position, before [`Self::next`] first names them.
    pub fn follow(&mut self, wanted: PartitionSet, after: Option<Position>) {
        let (new, gone) = (wanted - self.wanted, self.wanted - wanted);
        self.wanted = wanted;
        self.gaps -= gone;
        new.iter().for_each(|one| self.positions[usize::from(one)] = after);
        for piece in take(&mut self.pieces) {
            if (piece.partitions & gone).is_empty() {
                self.pieces.push(piece);
            } else {
                self.start(piece.partitions - gone, Duration::ZERO);
            }
        }
        self.start(new, Duration::ZERO);
    }

    /// Waits for the next changes, or for news of a shard. The call may be cancelled.
    ///
    /// # Errors
    /// `NoKeyspace` once the keyspace is dropped.
    pub async fn next(&mut self) -> Result<PartitionUpdate> {
        loop {
            if self.merged_at.elapsed() >= ROUND {
                self.merge();
            }
            let (at, read) = poll_fn(|cx| {
                let mut reads = self.pieces.iter_mut().map(|piece| piece.read.poll_unpin(cx));
                let done = (0..).zip(&mut reads).find(|(_, read)| read.is_ready());
                done.map_or(Poll::Pending, |(at, read)| read.map(|read| (at, read)))
            })
            .await;
            // The piece's next read is queued last, so that a busy shard delays no other.
            let piece = self.pieces.remove(at);
            let followed = match read {
                Ok(found) => Some(self.advance(&piece, found)),
                Err(error @ Error::Rejected(Rejection::NoKeyspace)) => return Err(error),
                Err(error) => self.recover(&piece, &error),
            };
            debug_assert!(
                (piece.partitions - self.covered()).is_empty(),
                "a wanted partition is in no piece"
            );
            if let Some(followed) = followed {
                return Ok(followed);
            }
        }
    }

    /// Drops the changes that were already returned, raises the piece's positions, and starts its
    /// next read.
    fn advance(&mut self, piece: &Piece, found: Changes) -> PartitionUpdate {
        let (partitions, Changes { mut changes, position, is_remote, .. }) =
            (piece.partitions, found);
        changes.retain(|change| {
            let known = match change.cause() {
                Cause::Cleared => self.position_of(partitions),
                _ => self.positions[usize::from(partition(change.key()))],
            };
            known < Some(change.position())
        });
        let has_missed = self.raise_positions(partitions, position);
        let read = self.read(partitions, false);
        self.add(Piece { partitions, previous: piece.previous, fallback: None, read });
        PartitionUpdate { partitions, changes, is_remote, position: Some(position), has_missed }
    }

    /// Raises the positions of some partitions. Returns whether that closes a gap.
    fn raise_positions(&mut self, partitions: PartitionSet, position: Position) -> bool {
        for one in partitions.iter() {
            let known = &mut self.positions[usize::from(one)];
            *known = Some(position).max(*known);
        }
        let had_gap = !(self.gaps & partitions).is_empty();
        self.gaps -= partitions;
        had_gap
    }

    /// Replaces a piece whose read has failed. `None` if the caller need not know.
    fn recover(&mut self, piece: &Piece, error: &Error) -> Option<PartitionUpdate> {
        let (mut partitions, mut has_missed) = (piece.partitions, false);
        // The partitions that get a piece of their own.
        let split_off = match error {
            Error::Rejected(Rejection::Apart { partition }) => PartitionSet::of(*partition),
            // The changes may be on an earlier owner, which only a piece of one partition asks. So
            // halve the piece.
            Error::Compacted { .. } => partitions.iter().take(partitions.len() / 2).collect(),
            _ => PartitionSet::EMPTY,
        } & partitions;
        if !split_off.is_empty() && split_off != partitions {
            self.start(split_off, Duration::ZERO);
            self.start(partitions - split_off, Duration::ZERO);
            return None;
        }
        if matches!(error, Error::Compacted { .. }) {
            // The changes are lost. Restart all partitions at their present positions: otherwise
            // each would report a gap of its own, one after the other.
            (partitions, self.gaps) = (self.wanted, self.wanted);
            self.positions.fill(None);
            self.pieces.clear();
            self.start(partitions, Duration::ZERO);
        } else {
            tracing::debug!(%error, ?partitions, "the changes of partitions are delayed");
            match piece.fallback {
                Some(position) => has_missed = self.raise_positions(partitions, position),
                None if self.position_of(partitions).is_none() => self.gaps |= partitions,
                None => {}
            }
            self.start(partitions, FAILURE_PAUSE);
        }
        Some(PartitionUpdate {
            partitions,
            changes: Vec::new(),
            is_remote: false,
            position: None,
            has_missed,
        })
    }

    /// For each shard, merges the pieces that have reached the highest position that any of its
    /// pieces had in the last round. A merged piece reads from its lowest position. With a piece
    /// that is further behind, that could be from before another piece's partitions moved to this
    /// shard, which has no history of them there.
    fn merge(&mut self) {
        self.merged_at = Instant::now();
        for owned in self.by_owner(self.wanted) {
            let is_owned = |piece: &Piece| (piece.partitions - owned).is_empty();
            let of_shard = || self.pieces.iter().filter(|piece| is_owned(piece));
            let passed = of_shard().filter_map(|piece| piece.previous).max();
            let has_caught_up = |piece: &&Piece| {
                piece.previous.is_some() && self.position_of(piece.partitions) >= passed
            };
            let caught_up: Vec<_> =
                of_shard().filter(has_caught_up).map(|one| one.partitions).collect();
            if caught_up.len() > 1 {
                self.pieces.retain(|piece| !caught_up.contains(&piece.partitions));
                let all = caught_up.into_iter().fold(PartitionSet::EMPTY, |all, one| all | one);
                self.start(all, Duration::ZERO);
            }
        }
        for at in 0..self.pieces.len() {
            self.pieces[at].previous = self.position_of(self.pieces[at].partitions);
        }
    }

    /// Adds a piece for each shard that owns some of these partitions. Its first read starts after
    /// `pause`, and returns even if there are no changes.
    fn start(&mut self, partitions: PartitionSet, pause: Duration) {
        for partitions in self.by_owner(partitions) {
            let router = self.frontend.sharded().filter(|_| self.position_of(partitions).is_none());
            let fallback = router.and_then(|all| all.reported_position(self.keyspace, partitions));
            let mut read = self.read(partitions, true);
            if !pause.is_zero() {
                read = sleep(pause).then(|()| read).boxed();
            }
            self.add(Piece { partitions, previous: None, fallback, read });
        }
    }

    fn add(&mut self, piece: Piece) {
        debug_assert!(
            (piece.partitions - self.wanted).is_empty(),
            "a piece reads an unwanted partition"
        );
        debug_assert!(
            (piece.partitions & self.covered()).is_empty(),
            "a partition is in two pieces"
        );
        self.pieces.push(piece);
    }

    /// The partitions of all pieces.
    fn covered(&self) -> PartitionSet {
        self.pieces.iter().fold(PartitionSet::EMPTY, |all, piece| all | piece.partitions)
    }

    /// Divides partitions by the shard that owns them, as far as this node knows.
    fn by_owner(&self, partitions: PartitionSet) -> Vec<PartitionSet> {
        match self.frontend.sharded().and_then(|router| router.partition_map(self.keyspace)) {
            Some(map) => map.pieces(partitions).into_iter().map(|(_, piece)| piece).collect(),
            None => Some(partitions).filter(|all| !all.is_empty()).into_iter().collect(),
        }
    }

    /// The lowest position of some partitions; `None` if one of them has no position yet.
    fn position_of(&self, partitions: PartitionSet) -> Option<Position> {
        partitions.iter().map(|one| self.positions[usize::from(one)]).min().flatten()
    }

    /// Reads the next changes of some partitions, or their start position if they have none. With
    /// `at_once`, the read returns even if there are no changes.
    fn read(&self, partitions: PartitionSet, at_once: bool) -> BoxFuture<'static, Result<Changes>> {
        let (keyspace, ctx) = (self.keyspace, self.ctx);
        let range = WatchedRange {
            keyspace,
            partitions: Some(partitions),
            events_only: true,
            ..Default::default()
        };
        let (frontend, ranges) = (Arc::clone(&self.frontend), Arc::from([range]));
        let Some(position) = self.position_of(partitions) else {
            return async move { frontend.present_position(&ranges, ctx).await }.boxed();
        };
        let mut watch = frontend.resume_watch(ranges, position, ROUND, ctx);
        if at_once {
            // The position stays the same. Rewinding only makes the watch report without waiting.
            watch.rewind(position);
        }
        async move {
            // Only `next` also asks earlier owners for the changes from before a move.
            match partitions.len() {
                1 => watch.next().await,
                _ => watch.next_of_owner().await,
            }
        }
        .boxed()
    }
}
