//! Answers a group of reads from one state, on this shard or on the shard that has the keyspace.
//!
//! A small group is one query of the state, and a large one reads a frozen view. The *room* is the
//! number of bytes that the values of the answer may still have. A read that exceeds the room is
//! refused or *deferred* ([`Overflow`]): the caller runs that read and all later ones as a new
//! group. A read is also deferred if the request must restart as a long request.
//!
//! A *look* is a read of the elements of a collection ([`CollectionQuery`]).

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use tokio::{task::yield_now, time::Instant};

use crate::{
    admission::{WorkQuota, quota},
    error::{Error, Rejection, Result},
    service::{
        BatchResult, Completed, Consistency, Ctx, Frontend, KeyspaceName, Overflow, ValuePart,
        atomic_read::{AtomicRead, KeyRead},
        cross_shard::reads::ValueAllowance,
        queries::{GetValues, TypedAnswer},
        request::ReadScope,
        route, too_many_values,
    },
    state::{
        CollectionQuery, Elements, Extent, MAX_QUERY_KEYS, Outcome, PAGE_BYTES, Query, QueryCost,
        Right, ValueType, Versioned, View, partition,
    },
    threshold,
    time::UnixMillis,
};

/// The most bytes of values that a read of several keys returns.
pub const MAX_ATOMIC_READ_BYTES: usize = crate::state::LARGEST_VALUE_BYTES + 64 * 1024;

/// The most memory that the elements in the answer to one read take.
const MAX_LOOK_BYTES: usize = 128 * 1024 * 1024;

/// The least size of a field of a packed hash with its value, to estimate the number of fields.
const FIELD_BYTES: usize = 16;

threshold! {
    /// A group with more keys reads a frozen view.
    const QUERY_KEYS = MAX_QUERY_KEYS, at least 2;
}

/// The bytes of values that the answer may still have, and what happens to a read that exceeds
/// them.
pub(super) type Room<'a> = (&'a mut usize, Overflow);

/// The state from which a group is answered.
enum ReadSource {
    /// The value of each key of the group, and the elements of collections by the index of their
    /// key.
    Query(Vec<Option<Versioned>>, BTreeMap<usize, Elements>),
    View(Box<View>),
}

impl ReadSource {
    /// Whether a key or a field in it may have a TTL.
    fn may_expire(&self) -> bool {
        let lasts = |one: &Versioned| one.deadline.is_none() && one.value_type == ValueType::String;
        !matches!(self, Self::Query(values, _) if values.iter().flatten().all(lasts))
    }
}

impl Frontend {
    /// The results of these reads, up to the first deferred one, from whichever shard has them.
    pub(super) async fn read_anywhere(
        &self,
        of: ReadScope<'_>,
        reads: &[&AtomicRead],
        (value_bytes, overflow): Room<'_>,
        work: &mut WorkQuota,
        ctx: Ctx,
    ) -> Result<BatchResult> {
        let (begun, mut left) = (Instant::now(), ctx);
        route!(
            self.read_here(of, reads, (value_bytes, overflow), work, left).await,
            shard => {
                let room = ValueAllowance { value_bytes, overflow };
                let there = ctx.remaining(begun);
                let done = Box::pin(self.read_elsewhere(shard, of, reads, room, work, there)).await;
                left = ctx.remaining(begun);
                done
            }
        )
    }

    /// Answers the reads from this shard. Fails with `Elsewhere` if another shard has the keys.
    async fn read_here(
        &self,
        ReadScope { keyspace, consistency }: ReadScope<'_>,
        reads: &[&AtomicRead],
        room: Room<'_>,
        work: &mut WorkQuota,
        ctx: Ctx,
    ) -> Result<BatchResult> {
        let count = reads.iter().map(|read| read.keys().len()).sum();
        if QUERY_KEYS.reached_if(count > QUERY_KEYS.get()) {
            return Box::pin(self.read_view(keyspace, consistency, reads, room, work, ctx)).await;
        }
        let query = |keyspace| GetValues { keyspace, keys: keys_of(reads, count) };
        let (id, TypedAnswer { revision, clock, found }) =
            self.read_typed(keyspace, query, consistency, ctx).await?;
        debug_assert_eq!(found.values.len(), count, "the state returns a value for each key");
        let source = ReadSource::Query(found.values, found.elements);
        let results = work.enter(|| self.results(id, source, reads, clock, room));
        Ok(BatchResult::new(revision, clock, results))
    }

    /// Reads from a frozen view, because a query of many keys would lock the state for too long.
    async fn read_view(
        &self,
        keyspace: &KeyspaceName,
        consistency: Consistency,
        reads: &[&AtomicRead],
        room: Room<'_>,
        work: &mut WorkQuota,
        ctx: Ctx,
    ) -> Result<BatchResult> {
        if !self.cache.permissions().allows_all(ctx) {
            let id = self.keyspace(keyspace, ctx).await?;
            reads.iter().try_for_each(|read| self.check_read(id, read, ctx))?;
        }
        let keys = keys_of(reads, 0);
        let partitions = keys.iter().map(|key| partition(key)).collect();
        let (id, view) = self.frozen(keyspace, Some(partitions), consistency, ctx).await?;
        let (revision, clock) = (view.revision(), view.clock());
        let source = ReadSource::View(Box::new(view));
        let results = work.enter(|| self.results(id, source, reads, clock, room));
        if !results.is_empty() {
            // Only a query gives eviction its access hints, so query the keys too, and drop the
            // answers. Without a timeout, the query does not wait for a move.
            let at_once = Ctx { timeout: Duration::ZERO, ..ctx };
            for keys in keys.chunks(MAX_QUERY_KEYS) {
                let query = Query::Get { keyspace: id, keys: keys.to_vec() };
                drop(self.cache.read(query, Consistency::LOCAL, at_once).await);
                yield_now().await;
            }
        }
        Ok(BatchResult::new(revision, clock, results))
    }

    /// Checks that the caller may read each key of `read`.
    pub(super) fn check_read(&self, keyspace: u32, read: &AtomicRead, ctx: Ctx) -> Result<()> {
        let mut keys = read.keys().iter().map(|(key, ..)| Extent::key(key));
        keys.try_for_each(|key| {
            self.cache.permissions().check_right(keyspace, &key, Right::Read, ctx)
        })
    }

    /// The results up to the first deferred read. Counts their hits and misses.
    fn results(
        &self,
        keyspace: u32,
        source: ReadSource,
        reads: &[&AtomicRead],
        clock: UnixMillis,
        (value_bytes, overflow): Room<'_>,
    ) -> Vec<Completed> {
        let ttl_clock = if source.may_expire() { self.ttl_clock(clock) } else { clock };
        let mut tally = Tally { room: *value_bytes, hits: 0, misses: 0 };
        let mut reader = GroupReader { source, ttl_clock, overflow, may_defer: false, tally };
        let (mut results, mut index) = (Vec::with_capacity(reads.len()), 0);
        for read in reads {
            let result = match read.keys() {
                [only] => reader.one(index, only),
                several => reader.several(index, several),
            };
            let Some(result) = result else { break };
            results.push(result);
            index += read.keys().len();
            // Only finished reads count in the tally. The first read is not deferred for its size.
            (tally, reader.may_defer) = (reader.tally, overflow == Overflow::Defer);
        }
        *value_bytes = tally.room;
        self.metrics.reads.count(keyspace, tally.hits, tally.misses);
        results
    }
}

fn keys_of(reads: &[&AtomicRead], capacity: usize) -> Vec<Bytes> {
    let mut keys = Vec::with_capacity(capacity);
    for read in reads {
        keys.extend(read.keys().iter().map(|(key, ..)| key.clone()));
    }
    keys
}

/// The remaining room of the answer, and the hits and misses of the reads so far.
#[derive(Clone, Copy)]
struct Tally {
    room: usize,
    hits: u64,
    misses: u64,
}

/// Makes the results of a group. Its methods return `None` for a read that is deferred.
struct GroupReader {
    source: ReadSource,
    /// The time from which remaining TTLs count.
    ttl_clock: UnixMillis,
    overflow: Overflow,
    /// Whether a read without room is deferred. A large answer gets a group of its own.
    may_defer: bool,
    tally: Tally,
}

impl GroupReader {
    /// Reads one key, which has this `index` in the group, and subtracts its bytes from the room.
    fn one(&mut self, index: usize, (key, look, part): &KeyRead) -> Option<Completed> {
        let (found, elements) = match &mut self.source {
            ReadSource::Query(values, elements) => (values[index].take(), elements.remove(&index)),
            ReadSource::View(view) => match quota::step(1) {
                Ok(()) => view.get_with_elements(key),
                Err(error) => return self.completed(Err(error)),
            },
        };
        let (is_hit, room) = (found.is_some(), self.tally.room);
        let outcome = match look {
            Some(look) => {
                let cost = match (&found, &elements) {
                    (_, Some(elements)) => look.cost(elements),
                    // The answer shares the memory of the hash.
                    (Some(hash), None) => {
                        QueryCost { steps: hash.value.len() / FIELD_BYTES, bytes: 0 }
                    }
                    (None, None) => QueryCost::default(),
                };
                if self.may_defer && cost.bytes > room {
                    return None;
                }
                let room = (self.overflow == Overflow::Refuse).then_some(room);
                read_elements(look, cost, room, found, elements)
            }
            None if let copied @ PAGE_BYTES.. = part.copied_bytes(found.as_ref()) => {
                let done = quota::step(copied / quota::STEP_BYTES);
                let done = done.and_then(|()| quota::reserve(copied)).map(|()| part.of(found));
                done.and_then(|outcome| quota::keep().map(|()| outcome))
            }
            None if elements.is_none() || *part != ValuePart::Whole => Ok(part.of(found)),
            // A hash with elements is copied into one value.
            None => quota::check().and_then(|()| {
                let whole = found.map(|found| found.whole(elements.as_ref()));
                quota::keep().map(|()| Outcome::Got(whole))
            }),
        };
        let mut done = self.completed(outcome)?;
        let bytes = done.counted_bytes(self.overflow);
        if bytes > room {
            match (self.overflow, look) {
                (Overflow::Defer, _) if self.may_defer => return None,
                (Overflow::Defer, _) => {}
                (Overflow::Refuse, Some(_)) => {
                    done.outcome = Err(Rejection::AnswerTooLarge { limit: room as u64 }.into());
                }
                (Overflow::Refuse, None) => done.outcome = Err(too_many_values()),
            }
        }
        if done.outcome.is_ok() || look.is_some() {
            self.tally.room = room.saturating_sub(bytes);
            *(if is_hit { &mut self.tally.hits } else { &mut self.tally.misses }) += 1;
        }
        Some(done)
    }

    /// Reads the keys of one atomic read, from the index `first` on. If one key is deferred, the
    /// whole read is.
    fn several(&mut self, first: usize, keys: &[KeyRead]) -> Option<Completed> {
        let (mut results, mut bytes, mut shared) = (Vec::with_capacity(keys.len()), 0, 0);
        for (index, key) in (first..).zip(keys) {
            let done = self.one(index, key)?;
            bytes += done.memory_bytes();
            // Values share their memory with the state. Elements are copied.
            shared += if key.1.is_none() { done.memory_bytes() } else { 0 };
            results.push(match done.outcome {
                Ok(outcome) => outcome,
                Err(Error::Rejected(rejection)) => Outcome::Rejected(rejection),
                Err(_) => return Some(done),
            });
            if bytes > MAX_ATOMIC_READ_BYTES {
                return self.completed(Err(read_too_large()));
            }
            // Once the room is used up, only the quota limits the time of this loop.
            if self.tally.room == 0
                && let Err(error) = quota::check()
            {
                return self.completed(Err(error));
            }
        }
        let fits = if self.tally.room == 0 { quota::check_shared_reply(shared) } else { Ok(()) };
        self.completed(fits.map(|()| Outcome::Txn { succeeded: true, results }))
    }

    /// The result for an outcome. `None` if the read has failed and the request must restart.
    fn completed(&self, outcome: Result<Outcome>) -> Option<Completed> {
        let is_deferred = outcome.is_err() && quota::must_wait();
        (!is_deferred).then_some(Completed { outcome, ttl_clock: self.ttl_clock })
    }
}

/// Reads the elements of a key. An answer with more bytes of values than `room` will be refused.
fn read_elements(
    look: &CollectionQuery,
    cost: QueryCost,
    room: Option<usize>,
    found: Option<Versioned>,
    elements: Option<Elements>,
) -> Result<Outcome> {
    // The cost counts each element twice.
    quota::check_reply(|| room.unwrap_or(usize::MAX).min(cost.bytes / 2))?;
    let result = quota::pick(look.value_type, cost, MAX_LOOK_BYTES, |most_bytes| {
        Ok(match (&found, &elements) {
            (Some(found), None) if found.value_type == ValueType::Hash => {
                look.answer_packed(&found.value.clone().into_bytes(), most_bytes)
            }
            (Some(_), None) => Err(Rejection::WrongType),
            (_, elements) => look.answer(elements.as_ref(), most_bytes),
        }?)
    })?;
    quota::keep().map(|()| Outcome::Collection(result))
}

/// The error of a read that exceeds [`MAX_ATOMIC_READ_BYTES`].
pub fn read_too_large() -> Error {
    Error::Invalid("the values have more than 64 MiB; get them by several commands".into())
}
