//! Reads the changes for a watch from another shard, and converts the messages of these calls.
//!
//! Also finds the *last changes* of a keyspace that has moved. The watch history stays on the
//! former shard, so a watch that lags gets the changes before the move from there.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{StreamExt, stream::FuturesUnordered};

use super::{
    Router,
    learning::STEP_CTX,
    link::Repeat,
    unreadable,
    wire::{decode, encode},
};
use crate::{
    error::{Error, Result},
    proto::link::{self as pb, call::Request},
    service::{Changes, Ctx, wrong_answer},
    state::{
        Answer, Found, PartitionSet, Position, ShardTable, WatchedRange,
        codec::{decode_changes, encode_changes},
    },
    time::UnixMillis,
};

impl Router {
    /// Asks another shard for the changes after a position, or for its present one. The shard waits
    /// up to `wait` for the first change. `None` if the keyspaces have come here.
    pub(crate) async fn changes_elsewhere(
        &self,
        shard: u32,
        ranges: &[WatchedRange],
        after: Option<Position>,
        wait: Duration,
        ctx: Ctx,
    ) -> Result<Option<Changes>> {
        let shards: BTreeSet<u32> = ranges.iter().map(|one| self.shard_of_range(one)).collect();
        if shards.len() > 1 {
            return Err(Error::Invalid(
                "the keyspaces of the watch are on several shards, whose changes have no common \
                 order; watch those of each shard in a call of its own"
                    .into(),
            ));
        }
        let read = read_changes(ranges, after);
        let request =
            Request::Changes(pb::ReadChanges { wait_ms: wait.as_millis() as u64, ..read });
        let ctx = Ctx { timeout: ctx.timeout + wait, ..ctx };
        match self.forward(shard, &request, Repeat::Safe, ctx).await? {
            Some(answer) => changes_in(answer)?.map(Some).ok_or_else(wrong_answer),
            None => Ok(None),
        }
    }

    /// The shard that has the keys of a watch, as far as this node knows.
    fn shard_of_range(&self, range: &WatchedRange) -> u32 {
        match self.partition_map(range.keyspace).zip(range.needed_partitions().first()) {
            Some((map, partition)) => map.owner(partition),
            None => self.shard_of(range.keyspace),
        }
    }

    /// A position from which a watch misses no future change of these partitions, taken from their
    /// shard's last report without a call. `None` unless one shard had them all.
    pub(crate) fn reported_position(
        &self,
        keyspace: u32,
        partitions: PartitionSet,
    ) -> Option<Position> {
        let position = |table: &ShardTable, revision| {
            let has_all = (partitions - table.partition_map(keyspace)?.own()).is_empty();
            // After a freeze, the revisions of the target count, so stay at or before each freeze.
            let freezes = partitions.iter().filter_map(|one| table.freeze(keyspace, Some(one)));
            let revision = freezes.map(|(number, _)| number).fold(revision, u64::min);
            has_all.then(|| Position::after(revision))
        };
        let shard = self.partition_map(keyspace)?.owner(partitions.first()?);
        if shard == self.number {
            let machine = self.host.node()?.state().read();
            return position(machine.shard_table()?, machine.revision());
        }
        let heard = self.heard.lock();
        let table = heard.get(&shard)?.table.as_ref()?;
        self.note_seen(shard, table.revision());
        position(table, table.revision())
    }

    /// The changes after a position that a keyspace had on an earlier shard; `None` if no shard has
    /// kept them.
    pub(crate) async fn last_changes(
        &self,
        ranges: &[WatchedRange],
        after: Position,
    ) -> Option<Changes> {
        if let Some(changes) = self.own_last_changes(ranges, after) {
            return Some(changes);
        }
        let request = &Request::LastChanges(read_changes(ranges, Some(after)));
        let ask = |shard| self.call(shard, request, Repeat::Safe, STEP_CTX);
        let mut answers: FuturesUnordered<_> = self.others().into_iter().map(ask).collect();
        while let Some(answer) = answers.next().await {
            if let Ok(Some(changes)) = answer.and_then(changes_in) {
                return Some(changes);
            }
        }
        None
    }

    /// Answers another node's request for last changes. That node may know of a freeze that this
    /// node has not applied yet, so this node catches up before it answers `None`.
    pub(crate) async fn last_changes_for(
        &self,
        read: &pb::ReadChanges,
        ctx: Ctx,
    ) -> Result<Option<Changes>> {
        let after = position_of(read.after.unwrap_or_default());
        let own = || self.own_last_changes(&ranges_of(read), after);
        match own() {
            None => self.catch_up(ctx).await.map(|()| own()),
            found => Ok(found),
        }
    }

    /// The last changes that this shard has kept of a keyspace that has left.
    fn own_last_changes(&self, ranges: &[WatchedRange], after: Position) -> Option<Changes> {
        let answer = self.host.node()?.state().read().last_changes(ranges, after)?;
        let Answer { revision, clock, found } = answer;
        let Found::Changes { changes, hashes, position, .. } = found else { return None };
        Some(Changes { changes, hashes, position, revision, clock, is_remote: false })
    }
}

/// The request for the changes of `ranges` after `at`.
fn read_changes(ranges: &[WatchedRange], at: Option<Position>) -> pb::ReadChanges {
    let range = |range: &WatchedRange| {
        let WatchedRange { keyspace, prefix, start, end, partitions, .. } = range.clone();
        let partitions = partitions.map(|set| set.to_bytes().to_vec().into()).unwrap_or_default();
        pb::Range { keyspace, prefix, start, end, partitions }
    };
    let after = at.map(|at| pb::Position { revision: at.revision, changes: at.changes });
    let keys_only = ranges.iter().all(|range| range.events_only);
    pb::ReadChanges { ranges: ranges.iter().map(range).collect(), after, wait_ms: 0, keys_only }
}

pub(crate) fn ranges_of(read: &pb::ReadChanges) -> Arc<[WatchedRange]> {
    let range = |range: &pb::Range| {
        let pb::Range { keyspace, prefix, start, end, partitions } = range.clone();
        let partitions = PartitionSet::from_bytes(&partitions);
        WatchedRange { keyspace, prefix, start, end, partitions, events_only: read.keys_only }
    };
    read.ranges.iter().map(range).collect()
}

/// The changes in an answer; `None` if it has no position.
fn changes_in(answer: Bytes) -> Result<Option<Changes>> {
    let pb::ChangesAnswer { revision, clock_ms, changes, position } = decode(answer)?;
    let Some(position) = position.map(position_of) else { return Ok(None) };
    let (changes, clock) = (decode_changes(changes).map_err(unreadable)?, UnixMillis(clock_ms));
    let hashes = Default::default();
    Ok(Some(Changes { changes, hashes, position, revision, clock, is_remote: true }))
}

pub(crate) fn position_of(position: pb::Position) -> Position {
    Position { revision: position.revision, changes: position.changes }
}

/// The answer with these changes.
pub(crate) fn changes_answer(found: &Changes, keys_only: bool) -> Bytes {
    let Changes {
        changes,
        hashes,
        position: Position { revision: at, changes: count },
        revision,
        clock,
        ..
    } = found;
    encode(&pb::ChangesAnswer {
        revision: *revision,
        clock_ms: clock.0,
        changes: encode_changes(changes, hashes, keys_only),
        position: Some(pb::Position { revision: *at, changes: *count }),
    })
}
