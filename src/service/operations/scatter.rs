//! Executes a group in a spread keyspace: one piece on each shard, all at the same time.
//!
//! # Invariants
//! - The requests of a partition are in one piece, so they keep their order.
//! - The results have the order of the requests. They end at the first request that is deferred.
//!   Later reads are read again, and later writes keep their results ([`Operations::Done`]).
//! - A shard that fails gives its error only to its own requests.

use std::collections::VecDeque;

use tokio::time::Instant;

use super::batch::{KeyRead, Operations, RequestBatch, Writes};
use crate::{
    error::{Error, Result},
    service::{
        BatchResult, Completed, Consistency, Ctx, Frontend, KeyspaceName, Overflow, WorkBudget,
    },
    state::{PartitionSet, TxnOperation, partition},
};

/// As `value_bytes` and `overflow` of [`Frontend::execute`].
type Room<'a> = (&'a mut usize, Overflow);

/// The partition of each request of a group.
struct Places(Vec<u8>);

impl Places {
    fn partitions(&self) -> PartitionSet {
        self.0.iter().copied().collect()
    }

    /// The places of the requests of a piece.
    fn of(&self, piece: PartitionSet) -> Vec<usize> {
        (0..self.0.len()).filter(|place| piece.has(self.0[*place])).collect()
    }

    /// Puts the results of the pieces in the order of the requests. `None` for a deferred request.
    /// The second value has the rest: the clock and the revisions.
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
        let mut results: Vec<_> = self.0.iter().map(|_| None).collect();
        let mut all = BatchResult::deferring(VecDeque::new());
        all.revisions = vec![0; results.len()];
        for (piece, done) in pieces {
            let places = self.of(piece);
            let done = done.unwrap_or_else(|error| failed(&error, places.len()));
            (all.revision, all.clock) = (all.revision, all.clock).max((done.revision, done.clock));
            places.iter().for_each(|place| all.revisions[*place] = done.revision);
            places.into_iter().zip(done.results).for_each(|(at, one)| results[at] = Some(one));
        }
        Ok((results, all))
    }
}

fn failed(error: &Error, count: usize) -> BatchResult {
    let results = (0..count).map(|_| Completed::failed(error.clone())).collect();
    BatchResult::new(0, Default::default(), results)
}

fn partition_of(operation: &TxnOperation) -> u8 {
    match operation {
        TxnOperation::Get(key) | TxnOperation::Query(key, _) => partition(key),
        TxnOperation::Write(write) => write.partitions().first().unwrap_or(0),
    }
}

impl Frontend {
    /// As [`Self::execute`], where there are several shards.
    pub(super) async fn execute_on_shards(
        &self,
        group: RequestBatch,
        (value_bytes, overflow): Room<'_>,
        work: &mut WorkBudget,
        ctx: Ctx,
    ) -> Result<BatchResult> {
        let (begun, RequestBatch { keyspace, operations }) = (Instant::now(), group);
        let copy = match &operations {
            Operations::Reads { consistency, reads } if reads.len() > 1 => {
                Some(Operations::Reads { consistency: *consistency, reads: reads.clone() })
            }
            Operations::Writes(writes) if writes.operations.len() > 1 => {
                Some(Operations::Writes(writes.clone()))
            }
            _ => None,
        };
        // The owner of a keyspace may know before this node that it is spread.
        if copy.is_none() || self.partition_map(&keyspace).is_none_or(|map| !map.has_slot_rule()) {
            let whole = RequestBatch { keyspace: keyspace.clone(), operations };
            match self.execute_whole(whole, value_bytes, overflow, work, ctx).await {
                Err(error) if error.apart().is_some() && copy.is_some() => {}
                done => return done,
            }
        }
        let (room, ctx) = ((value_bytes, overflow), ctx.remaining(begun));
        match copy {
            Some(Operations::Reads { consistency, reads }) => {
                Box::pin(self.scatter_reads((&keyspace, consistency), &reads, room, work, ctx))
                    .await
            }
            Some(Operations::Writes(writes)) => {
                Box::pin(self.scatter_writes(&keyspace, &writes, room, ctx)).await
            }
            Some(Operations::Done(_)) | None => unreachable!("it was executed whole"),
        }
    }

    async fn scatter_writes(
        &self,
        keyspace: &KeyspaceName,
        writes: &Writes,
        (value_bytes, overflow): Room<'_>,
        ctx: Ctx,
    ) -> Result<BatchResult> {
        let places = Places(writes.operations.iter().map(partition_of).collect());
        let (begun, room) = (Instant::now(), *value_bytes);
        let run = async |piece| {
            let (own, mut left) = (places.of(piece), room);
            let mut some = writes.at(&own);
            // A Take cannot give back what the answer has no room for.
            some.take_room = writes.take_room / writes.takes().max(1) * some.takes().max(1);
            let group =
                RequestBatch { keyspace: keyspace.clone(), operations: Operations::Writes(some) };
            let (work, ctx) = (&mut WorkBudget::default(), ctx.remaining(begun));
            self.execute_whole(group, &mut left, overflow, work, ctx).await
        };
        let mut pieces = self.split(keyspace, places.partitions(), run).await;
        // What each piece has deferred, by the place of its first request.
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
                all.deferred.extend(deferred);
                continue;
            };
            result.take_from(value_bytes, overflow);
            if all.deferred.is_empty() {
                all.results.push(result);
            } else {
                let done = BatchResult::new(all.revisions[place], all.clock, vec![result]);
                let operations = Operations::Done(Box::new(done));
                all.deferred.push_back(RequestBatch { keyspace: keyspace.clone(), operations });
            }
        }
        Ok(all)
    }

    async fn scatter_reads(
        &self,
        (keyspace, consistency): (&KeyspaceName, Consistency),
        reads: &[KeyRead],
        (value_bytes, overflow): Room<'_>,
        work: &mut WorkBudget,
        ctx: Ctx,
    ) -> Result<BatchResult> {
        let group = |reads: Vec<KeyRead>| {
            let operations = Operations::Reads { consistency, reads };
            RequestBatch { keyspace: keyspace.clone(), operations }
        };
        let (begun, places) =
            (Instant::now(), Places(reads.iter().map(|(key, ..)| partition(key)).collect()));
        let mut all = BatchResult::deferring(VecDeque::new());
        if !work.is_long() {
            let (room, parent) = (*value_bytes, &*work);
            let run = async |piece| {
                let own: Vec<_> =
                    places.of(piece).into_iter().map(|at| reads[at].clone()).collect();
                let mut share = room / reads.len() * own.len();
                let (work, ctx) = (&mut parent.sibling(), ctx.remaining(begun));
                self.execute_whole(group(own), &mut share, Overflow::Defer, work, ctx).await
            };
            let results;
            (results, all) = places.gather(self.split(keyspace, places.partitions(), run).await)?;
            let fits = |one: Option<Completed>| {
                let one = one?;
                *value_bytes = value_bytes.checked_sub(one.counted_bytes(overflow))?;
                Some(one)
            };
            all.results = results.into_iter().map_while(fits).collect();
            work.received(all.memory_bytes());
        }
        // The first read is large or long, so it gets all the room, and the request's own budget.
        if all.results.is_empty() {
            let run = places.0.iter().take_while(|one| **one == places.0[0]).count();
            let (first, ctx) = (group(reads[..run].to_vec()), ctx.remaining(begun));
            let done = self.execute_whole(first, value_bytes, overflow, work, ctx).await;
            all = done.unwrap_or_else(|error| failed(&error, run));
        }
        let rest = &reads[all.results.len()..];
        all.deferred = (!rest.is_empty()).then(|| group(rest.to_vec())).into_iter().collect();
        Ok(all)
    }
}
