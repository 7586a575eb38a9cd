//! Executes a group of requests when there are several shards.
//!
//! A group that one shard can serve runs whole. In a spread keyspace, the group is split into
//! *pieces*: each piece is a set of partitions of one shard. This file runs the pieces, and merges
//! their results. A request's *place* is its index in the group. The *room* is the number of bytes
//! that the values of the answer may still have. A *deferred* request is returned to the caller,
//! which executes it in a later group.
//!
//! # Invariants
//! - The requests of a partition are in one piece, so they keep their order.
//! - The results have the order of the requests. They end at the first request that is deferred.
//!   Later reads are read again, and later writes keep their results ([`Operations::Done`]).
//! - An [`AtomicRead`] is one request, so the keys of a slot come from one state.
//! - A shard that fails gives its error only to its own requests.

use std::collections::VecDeque;

use tokio::time::Instant;

use super::{
    batch::{BatchItem, Operations, RequestBatch, Writes},
    reading::Room,
};
use crate::{
    admission::WorkQuota,
    error::{Error, Result},
    service::{
        AtomicRead, BatchResult, Completed, Consistency, Ctx, Frontend, KeyspaceName,
        MAX_ATOMIC_READ_BYTES, Overflow, PendingPartitions, read_too_large,
    },
    state::PartitionSet,
};

/// The partition of each request of a group.
struct RequestPartitions(Vec<u8>);

impl RequestPartitions {
    fn partitions(&self) -> PartitionSet {
        self.0.iter().copied().collect()
    }

    /// The places of the requests of a piece.
    fn of(&self, piece: PartitionSet) -> Vec<usize> {
        (0..self.0.len()).filter(|place| piece.has(self.0[*place])).collect()
    }

    /// Puts the results of the pieces in the order of the requests, with `None` for a deferred
    /// request. The `BatchResult` beside them has only the clock and the revisions.
    ///
    /// # Errors
    /// If all pieces have failed in the same way.
    fn gather(
        &self,
        pieces: Vec<(PartitionSet, Result<BatchResult>)>,
    ) -> Result<(Vec<Option<Completed>>, BatchResult)> {
        if let Some((_, Err(first))) = pieces.first()
            && pieces.iter().all(|(_, done)| done.as_ref().is_err_and(|error| error == first))
        {
            return Err(first.clone());
        }
        let mut results: Vec<Option<Completed>> = self.0.iter().map(|_| None).collect();
        let mut all = BatchResult::deferring(VecDeque::new());
        all.revisions = vec![0; results.len()];
        for (piece, done) in pieces {
            let places = self.of(piece);
            debug_assert!(
                places.iter().all(|place| results[*place].is_none()),
                "a request has run in two pieces"
            );
            let done = done.unwrap_or_else(|error| failed(&error, places.len()));
            (all.revision, all.clock) = (all.revision, all.clock).max((done.revision, done.clock));
            places.iter().for_each(|place| all.revisions[*place] = done.revision);
            places.into_iter().zip(done.results).for_each(|(at, one)| results[at] = Some(one));
        }
        Ok((results, all))
    }

    /// Gathers the results of reads, up to the first one that is deferred or exceeds the room.
    fn first_that_fit(
        &self,
        pieces: Vec<(PartitionSet, Result<BatchResult>)>,
        (value_bytes, overflow): Room<'_>,
    ) -> Result<BatchResult> {
        let (results, mut all) = self.gather(pieces)?;
        for one in results.into_iter().map_while(|one| one) {
            let bytes = one.counted_bytes(overflow);
            // A large read gets a group of its own.
            if bytes > *value_bytes && !(overflow == Overflow::Defer && all.results.is_empty()) {
                break;
            }
            *value_bytes = value_bytes.saturating_sub(bytes);
            all.results.push(one);
        }
        Ok(all)
    }
}

/// The reads of a group.
struct Reads<'a> {
    keyspace: &'a KeyspaceName,
    consistency: Consistency,
    all: &'a [AtomicRead],
    places: RequestPartitions,
}

impl<'a> Reads<'a> {
    fn new(keyspace: &'a KeyspaceName, consistency: Consistency, all: &'a [AtomicRead]) -> Self {
        debug_assert!(
            all.iter().all(|read| read.partitions().len() <= 1),
            "a read of several partitions goes to the shard of only one"
        );
        let places = all.iter().map(|read| read.partitions().first().unwrap_or(0));
        Self { keyspace, consistency, all, places: RequestPartitions(places.collect()) }
    }

    /// A group of the reads at these places.
    fn at(&self, places: impl IntoIterator<Item = usize>) -> RequestBatch {
        let reads = places.into_iter().map(|place| self.all[place].clone()).collect();
        let operations = Operations::reads(self.consistency, reads);
        RequestBatch { keyspace: self.keyspace.clone(), operations }
    }

    /// The part of the room for the reads at these places, in proportion to their number.
    fn share(&self, room: usize, places: &[usize]) -> usize {
        room / self.all.len() * places.len()
    }
}

/// The result of `count` requests that have all failed with `error`.
fn failed(error: &Error, count: usize) -> BatchResult {
    let results = (0..count).map(|_| Completed::failed(error.clone())).collect();
    BatchResult::new(0, Default::default(), results)
}

fn partition_of(item: &BatchItem) -> u8 {
    let partitions = match item {
        BatchItem::Read(read) => read.partitions(),
        BatchItem::Write(write) => write.partitions(),
    };
    partitions.first().unwrap_or(0)
}

/// Whether a read needs several partitions: its caller did not know that the keyspace is spread.
fn has_wide_read(operations: &Operations) -> bool {
    let is_wide = |read: &AtomicRead| read.keys().len() > 1 && read.partitions().len() > 1;
    match operations {
        Operations::Reads { reads, .. } => reads.iter().any(is_wide),
        Operations::Writes(writes) => writes
            .operations
            .iter()
            .any(|item| matches!(item, BatchItem::Read(read) if is_wide(read))),
        Operations::Done(_) => false,
    }
}

impl Frontend {
    /// As [`Self::execute`], where there are several shards.
    pub(super) async fn execute_on_shards(
        &self,
        group: RequestBatch,
        (value_bytes, overflow): Room<'_>,
        work: &mut WorkQuota,
        ctx: Ctx,
    ) -> Result<BatchResult> {
        let (begun, RequestBatch { keyspace, operations }) = (Instant::now(), group);
        // Messages pass through this node's shard, so they share a command only with its writes.
        if let Operations::Writes(writes) = &operations
            && writes.operations.iter().any(BatchItem::publishes)
        {
            if writes.operations.iter().all(BatchItem::publishes) {
                let whole = RequestBatch { keyspace, operations };
                return self.execute_whole(whole, value_bytes, overflow, work, ctx).await;
            }
            if !self.sharded().is_some_and(|router| router.has_whole(&keyspace)) {
                return Ok(BatchResult::deferring(writes.by_messages(&keyspace)));
            }
        }
        // Executing the group consumes it, so keep a copy of a group that can be split.
        let copy = match &operations {
            Operations::Reads { consistency, reads, keys: 2.. } => {
                Some(Operations::reads(*consistency, reads.clone()))
            }
            Operations::Writes(writes) if writes.operations.len() > 1 => {
                Some(Operations::Writes(writes.clone()))
            }
            _ => None,
        };
        // A single read of one partition needs no split.
        let is_one_slot = || {
            matches!(&operations, Operations::Reads { reads, .. } if reads.len() == 1)
                && !has_wide_read(&operations)
        };
        // Unless the group is known to need a split, try it whole. The owner may know before this
        // node that the keyspace is spread, and then refuses with `Apart`.
        if copy.is_none()
            || self.partition_map(&keyspace).is_none_or(|map| !map.has_slot_rule())
            || is_one_slot()
        {
            let whole = RequestBatch { keyspace: keyspace.clone(), operations };
            match self.execute_whole(whole, value_bytes, overflow, work, ctx).await {
                Err(error) if error.apart().is_some() && copy.is_some() => {}
                done => return done,
            }
        }
        let (room, ctx) = ((value_bytes, overflow), ctx.remaining(begun));
        match copy {
            Some(Operations::Reads { consistency, reads, .. }) if reads.len() == 1 => {
                Box::pin(self.read_by_slot(keyspace, consistency, &reads[0], room, work, ctx)).await
            }
            // Each request runs alone next, so that the wide read takes the arm above.
            Some(operations) if has_wide_read(&operations) => {
                Ok(BatchResult::deferring(RequestBatch { keyspace, operations }.singly()))
            }
            Some(Operations::Reads { consistency, reads, .. }) => {
                let reads = Reads::new(&keyspace, consistency, &reads);
                Box::pin(self.scatter_reads(reads, room, work, ctx)).await
            }
            Some(Operations::Writes(writes)) => {
                Box::pin(self.scatter_writes(&keyspace, &writes, room, ctx)).await
            }
            Some(Operations::Done(_)) | None => unreachable!("it was executed whole"),
        }
    }

    /// Answers a read of several slots that was planned before the keyspace was spread.
    async fn read_by_slot(
        &self,
        keyspace: KeyspaceName,
        consistency: Consistency,
        read: &AtomicRead,
        (value_bytes, overflow): Room<'_>,
        work: &mut WorkQuota,
        ctx: Ctx,
    ) -> Result<BatchResult> {
        let (begun, (slots, order)) = (Instant::now(), read.by_slot());
        let (mut results, mut bytes, mut point) = (Vec::new(), 0, Default::default());
        while results.len() < slots.len() {
            let rest = Reads::new(&keyspace, consistency, &slots[results.len()..]);
            let (mut room, ctx) = (*value_bytes, ctx.remaining(begun));
            let done = self.scatter_reads(rest, (&mut room, overflow), work, ctx).await?;
            if work.must_wait() {
                work.want_most();
                let operations = Operations::reads(consistency, vec![read.clone()]);
                return Ok(BatchResult::deferring([RequestBatch { keyspace, operations }].into()));
            }
            bytes += done.memory_bytes();
            if bytes > MAX_ATOMIC_READ_BYTES {
                return Err(read_too_large());
            }
            point = (done.revision, done.clock).max(point);
            results.extend(done.results);
        }
        *value_bytes = value_bytes.saturating_sub(bytes);
        let result = Completed::of_keys(order.restore(results.into_iter()).collect());
        Ok(BatchResult::new(point.0, point.1, vec![result]))
    }

    /// Runs the pieces of a group of writes on all shards at once.
    async fn scatter_writes(
        &self,
        keyspace: &KeyspaceName,
        writes: &Writes,
        (value_bytes, overflow): Room<'_>,
        ctx: Ctx,
    ) -> Result<BatchResult> {
        let places = RequestPartitions(writes.operations.iter().map(partition_of).collect());
        let (begun, room) = (Instant::now(), *value_bytes);
        let run = async |piece| {
            let (own, mut left) = (places.of(piece), room);
            let mut some = writes.at(&own);
            // A `Take` (a pop) cannot put back elements that exceed the room, so the pieces divide
            // its limit between them.
            some.take_room = writes.take_room / writes.takes().max(1) * some.takes().max(1);
            let group =
                RequestBatch { keyspace: keyspace.clone(), operations: Operations::Writes(some) };
            let (work, ctx) = (&mut WorkQuota::default(), ctx.remaining(begun));
            self.execute_whole(group, &mut left, overflow, work, ctx).await
        };
        let mut pieces = self.split(keyspace, places.partitions(), run).await;
        // The requests that the pieces have deferred, each as a group at its place.
        let mut deferred: Vec<Option<RequestBatch>> = places.0.iter().map(|_| None).collect();
        for (piece, done) in &mut pieces {
            let Ok(done) = done else { continue };
            let rest = done.deferred.drain(..).flat_map(RequestBatch::singly);
            let places = places.of(*piece).into_iter().skip(done.results.len());
            places.zip(rest).for_each(|(place, one)| deferred[place] = Some(one));
        }
        let (results, mut all) = places.gather(pieces)?;
        for (place, (result, deferred)) in results.into_iter().zip(deferred).enumerate() {
            let Some(mut result) = result else {
                debug_assert!(deferred.is_some(), "a request has no result, and is not deferred");
                all.deferred.extend(deferred);
                continue;
            };
            result.take_from(value_bytes, overflow);
            if all.deferred.is_empty() {
                all.results.push(result);
            } else {
                // This write is applied, but its result must follow an earlier deferred request.
                let done = BatchResult::new(all.revisions[place], all.clock, vec![result]);
                let operations = Operations::Done(Box::new(done));
                all.deferred.push_back(RequestBatch { keyspace: keyspace.clone(), operations });
            }
        }
        Ok(all)
    }

    /// Runs the pieces of a group of reads, and defers the reads that do not fit.
    ///
    /// A request that holds little memory asks all shards at once. Otherwise, or if that yields no
    /// result, it asks them in turn within its own quota: while the request holds a memory permit,
    /// its pieces might not get permits of their own.
    async fn scatter_reads(
        &self,
        reads: Reads<'_>,
        (value_bytes, overflow): Room<'_>,
        work: &mut WorkQuota,
        ctx: Ctx,
    ) -> Result<BatchResult> {
        let (begun, places, before) = (Instant::now(), &reads.places, work.bytes());
        let mut all = BatchResult::deferring(VecDeque::new());
        if work.is_fresh() {
            let (room, parent) = (*value_bytes, &*work);
            let run = async |piece| {
                let (own, ctx) = (places.of(piece), ctx.remaining(begun));
                let (share, work) = (&mut reads.share(room, &own), &mut parent.sibling());
                self.execute_whole(reads.at(own), share, Overflow::Defer, work, ctx).await
            };
            let pieces = self.split(reads.keyspace, places.partitions(), run).await;
            all = places.first_that_fit(pieces, (value_bytes, overflow))?;
            work.received(all.memory_bytes());
        }
        if all.results.is_empty() {
            let pieces =
                self.read_in_turn(&reads, *value_bytes, overflow, work, ctx.remaining(begun)).await;
            all = places.first_that_fit(pieces, (value_bytes, overflow))?;
            work.keeps_at_most(before + all.memory_bytes());
        }
        // The first read runs alone if it did not fit, so that the group makes progress.
        if all.results.is_empty() && !work.must_wait() {
            let (first, ctx) = (reads.at(0..1), ctx.remaining(begun));
            let done = self.execute_whole(first, value_bytes, overflow, work, ctx).await;
            all = done.unwrap_or_else(|error| failed(&error, 1));
        }
        let rest = all.results.len()..places.0.len();
        all.deferred = (!rest.is_empty()).then(|| reads.at(rest)).into_iter().collect();
        Ok(all)
    }

    /// Reads one piece after the other, in the order of their first reads. A read after a deferred
    /// one is left out.
    async fn read_in_turn(
        &self,
        reads: &Reads<'_>,
        mut room: usize,
        overflow: Overflow,
        work: &mut WorkQuota,
        ctx: Ctx,
    ) -> Vec<(PartitionSet, Result<BatchResult>)> {
        let (begun, places, mut pieces) = (Instant::now(), &reads.places, Vec::new());
        // `left` are the unread partitions, and `alone` those that a shard wants in a request of
        // their own. `end` is the place of the first deferred read.
        let (mut left, mut alone, mut end) =
            (places.partitions(), PartitionSet::EMPTY, places.0.len());
        while let Some(&first) = places.0[..end].iter().find(|one| left.has(**one))
            && !work.must_wait()
        {
            let mut of_shards =
                PendingPartitions::of(left - alone, self.partition_map(reads.keyspace).as_deref());
            let piece = of_shards.find(|one| one.has(first)).unwrap_or(PartitionSet::of(first));
            let mut own = places.of(piece);
            own.retain(|place| *place < end);
            let share = match overflow {
                Overflow::Defer => &mut reads.share(room, &own),
                Overflow::Refuse => &mut room,
            };
            let (group, ctx) = (reads.at(own.clone()), ctx.remaining(begun));
            let done = self.execute_whole(group, share, overflow, work, ctx).await;
            let apart = done.as_ref().err().and_then(Error::apart);
            if let Some(apart) = apart.filter(|one| piece.has(*one) && piece.len() > 1) {
                alone |= PartitionSet::of(apart);
                continue;
            }
            end = done
                .as_ref()
                .ok()
                .and_then(|done| own.get(done.results.len()))
                .map_or(end, |at| *at);
            left -= piece;
            pieces.push((piece, done));
        }
        pieces
    }
}
