//! Reads of keyspaces that are on other shards: both ends of each call.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{StreamExt, stream::FuturesUnordered};
use tokio::time::Instant;

use super::{
    Repeat, Shards, consistency_of, freshness,
    keeper::STEP,
    route, unreadable,
    wire::{decode, decode_outcome, encode, encode_outcome, reply, result_of},
};
use crate::{
    error::{Error, Result},
    proto::link::{self as pb, call::Request},
    service::{
        BatchResult, Changes, Completed, Consistency, Ctx, Frontend, KeyspaceName, Overflow,
        RequestBatch, ValuePart, WorkBudget, offload,
        operations::batch::{KeyRead, Operations},
        request::head,
        wrong_answer,
    },
    state::{
        Answer, Applied, CollectionQuery, Found, Lease, LeaseKind, MAX_QUERY_KEYS, Outcome,
        Position, Query, TxnOperation, Versioned, WatchedRange,
        codec::{
            decode_applied, decode_changes, decode_txn_operation, encode_applied, encode_changes,
            encode_txn_operation,
        },
    },
    time::UnixMillis,
};

/// The answer to a read of keys, from whichever shard has them.
pub(crate) enum ReadAnywhere {
    Here((u32, Answer)),
    Elsewhere(BatchResult),
}

fn read_request<'a>(
    keyspace: &KeyspaceName,
    consistency: Consistency,
    reads: impl Iterator<Item = (&'a Bytes, Option<&'a CollectionQuery>)>,
) -> pb::Read {
    let encode = |(key, look): (&Bytes, Option<&CollectionQuery>)| {
        encode_txn_operation(&match look {
            Some(look) => TxnOperation::Query(key.clone(), look.clone()),
            None => TxnOperation::Get(key.clone()),
        })
    };
    pb::Read {
        keyspace: keyspace.other().unwrap_or_default().to_owned(),
        freshness: freshness(consistency),
        reads: reads.map(encode).collect(),
        ..pb::Read::default()
    }
}

/// The reads of a call.
pub(super) fn group_of(read: pb::Read) -> Result<RequestBatch> {
    let one = |bytes| match decode_txn_operation(bytes).map_err(unreadable)? {
        TxnOperation::Get(key) => Ok((key, None, ValuePart::Whole)),
        TxnOperation::Query(key, look) => Ok((key, Some(look), ValuePart::Whole)),
        TxnOperation::Write(_) => Err(unreadable("a read writes")),
    };
    let mut reads: Vec<KeyRead> = read.reads.into_iter().map(one).collect::<Result<_>>()?;
    for pb::ValuePart { read, start, end } in read.parts {
        let (.., part) = reads.get_mut(read as usize).ok_or_else(|| unreadable("no such read"))?;
        *part = start.map_or(ValuePart::Nothing, |start| ValuePart::Bytes { start, end });
    }
    let operations = Operations::Reads { consistency: consistency_of(read.freshness), reads };
    Ok(RequestBatch { keyspace: read.keyspace.try_into()?, operations })
}

/// The answer to these reads.
pub(super) fn read_answer(done: BatchResult, value_bytes: usize) -> Bytes {
    let ttl_clock = done.results.first().map_or(done.clock, |first| first.ttl_clock);
    let result = |one: Completed| reply(0, one.outcome.map(encode_outcome));
    encode(&pb::ReadAnswer {
        revision: done.revision,
        clock_ms: done.clock.0,
        ttl_clock_ms: ttl_clock.0,
        results: done.results.into_iter().map(result).collect(),
        value_bytes: value_bytes as u64,
        needed_bytes: 0,
    })
}

/// The results in an answer, and the bytes of values that are left.
fn done_of(answer: pb::ReadAnswer) -> (BatchResult, usize) {
    let pb::ReadAnswer { revision, clock_ms, ttl_clock_ms, results, value_bytes, .. } = answer;
    let (clock, ttl_clock) = (UnixMillis(clock_ms), UnixMillis(ttl_clock_ms));
    let result = |one| Completed { outcome: result_of(one).and_then(decode_outcome), ttl_clock };
    let (results, deferred) = (results.into_iter().map(result).collect(), Default::default());
    (BatchResult { revision, clock, results, deferred }, value_bytes as usize)
}

fn heads_in((_, answer): (u32, Answer)) -> Result<Vec<Option<Versioned>>> {
    let Found::Values { values, .. } = answer.found else { return Err(wrong_answer()) };
    Ok(values.into_iter().map(|found| found.map(head)).collect())
}

fn decode_heads(answer: Bytes) -> Result<Vec<Option<Versioned>>> {
    let found = |one: Completed| match one.outcome? {
        Outcome::Got(found) => Ok(found),
        _ => Err(wrong_answer()),
    };
    done_of(decode(answer)?).0.results.into_iter().map(found).collect()
}

impl Frontend {
    /// Reads keys on another shard; `None` if the keyspace has come to this one. `value_bytes` and
    /// `overflow` are as for [`Self::execute`]. There are no results if `work` must wait for the
    /// memory that they need.
    pub(crate) async fn read_elsewhere(
        &self,
        shard: u32,
        (keyspace, consistency): (&KeyspaceName, Consistency),
        reads: &[&KeyRead],
        (value_bytes, overflow): (&mut usize, Overflow),
        work: &mut WorkBudget,
        ctx: Ctx,
    ) -> Result<Option<BatchResult>> {
        let begun = Instant::now();
        let all = reads.iter().map(|(key, look, _)| (key, look.as_ref()));
        let parts = (0..).zip(reads).filter_map(|(read, (.., part))| match *part {
            ValuePart::Whole => None,
            ValuePart::Nothing => Some(pb::ValuePart { read, start: None, end: 0 }),
            ValuePart::Bytes { start, end } => {
                Some(pb::ValuePart { read, start: Some(start), end })
            }
        });
        let mut request = Request::Read(pb::Read {
            value_bytes: *value_bytes as u64,
            defers: overflow == Overflow::Defer,
            parts: parts.collect(),
            ..read_request(keyspace, consistency, all)
        });
        loop {
            let offered = work.offer();
            if let Request::Read(read) = &mut request {
                read.offered_bytes = offered;
            }
            let answer = self.forward(shard, &request, Repeat::Safe, ctx.remaining(begun));
            let Some(answer) = answer.await? else { return Ok(None) };
            let bytes = answer.len();
            let answer: pb::ReadAnswer = decode(answer)?;
            if answer.needed_bytes == 0 {
                let done;
                (done, *value_bytes) = offload(8 * bytes, || done_of(answer));
                work.received(done.memory_bytes());
                return Ok(Some(done));
            }
            match work.expect_reply(answer.needed_bytes, offered) {
                Ok(()) => {}
                Err(_) if work.must_wait() => return Ok(Some(done_of(answer).0)),
                Err(error) => return Err(error),
            }
        }
    }

    /// What keys have, on whichever shard. Only collections have a value: their summary.
    ///
    /// # Errors
    /// As [`Frontend::read`].
    pub async fn heads(
        &self,
        keyspace: &KeyspaceName,
        keys: &[Bytes],
        consistency: Consistency,
        ctx: Ctx,
    ) -> Result<Vec<Option<Versioned>>> {
        let (begun, mut all) = (Instant::now(), Vec::with_capacity(keys.len()));
        for keys in keys.chunks(MAX_QUERY_KEYS) {
            let query = |keyspace| Query::Get { keyspace, keys: keys.to_vec() };
            let here = || self.read(keyspace, query, consistency, ctx.remaining(begun));
            all.extend(route!(
                here().await.and_then(heads_in),
                shard => {
                    let reads = keys.iter().map(|key| (key, None));
                    let request = Request::Heads(read_request(keyspace, consistency, reads));
                    let answer = self.forward(shard, &request, Repeat::Safe, ctx.remaining(begun));
                    Box::pin(answer).await?.map(decode_heads).transpose()
                }
            )?);
        }
        Ok(all)
    }

    /// Answers the same for another node.
    pub(super) async fn answer_heads(&self, read: pb::Read, ctx: Ctx) -> Result<Bytes> {
        let RequestBatch { keyspace, operations: Operations::Reads { consistency, reads } } =
            group_of(read)?
        else {
            return Err(wrong_answer());
        };
        let keys: Vec<_> = reads.into_iter().map(|(key, ..)| key).collect();
        let found = self.heads(&keyspace, &keys, consistency, ctx).await?;
        let results = found.into_iter().map(|one| reply(0, Ok(encode_outcome(Outcome::Got(one)))));
        Ok(encode(&pb::ReadAnswer { results: results.collect(), ..Default::default() }))
    }

    /// Answers who has a claim, for another node.
    pub(super) async fn answer_claim(&self, read: pb::ReadClaim, ctx: Ctx) -> Result<Bytes> {
        let pb::ReadClaim { keyspace, freshness, is_lock, name } = read;
        let kind = if is_lock { LeaseKind::Lock } else { LeaseKind::Fill };
        let query = Query::Claim { keyspace, kind, name };
        let Answer { revision, clock, found } =
            self.cache.read(query, consistency_of(freshness), ctx).await?;
        let Found::Claim { claim, value } = found else { return Err(wrong_answer()) };
        // Who waits for a lock has no use for a value with its name.
        let outcome = Outcome::Got(value.filter(|_| !is_lock));
        Ok(encode(&pb::ClaimAnswer {
            value: encode_applied(&Applied { revision, clock, outcome }),
            token: claim.map_or(0, |claim| claim.token),
            deadline_ms: claim.map_or(0, |claim| claim.deadline.0),
        }))
    }
}

impl Shards {
    /// Asks another shard who has a claim; `None` if the keyspace has come here.
    pub(super) async fn claim_elsewhere(
        &self,
        shard: u32,
        query: &Query,
        consistency: Consistency,
        ctx: Ctx,
    ) -> Result<Option<Answer>> {
        let Query::Claim { keyspace, kind, name } = query.clone() else {
            return Err(wrong_answer());
        };
        let (freshness, is_lock) = (freshness(consistency), kind == LeaseKind::Lock);
        let request = Request::Claim(pb::ReadClaim { keyspace, freshness, is_lock, name });
        let Some(answer) = self.forward(shard, &request, Repeat::Safe, ctx).await? else {
            return Ok(None);
        };
        let pb::ClaimAnswer { value, token, deadline_ms } = decode(answer)?;
        let applied = decode_applied(value).map_err(unreadable)?;
        let Outcome::Got(value) = applied.outcome else { return Err(wrong_answer()) };
        let claim = (token != 0).then_some(Lease { token, deadline: UnixMillis(deadline_ms) });
        let found = Found::Claim { claim, value };
        Ok(Some(Answer { revision: applied.revision, clock: applied.clock, found }))
    }

    /// Asks another shard for the changes after a position, or for its present one. It waits so
    /// long for the first change. `None` if the keyspaces have come here.
    pub(crate) async fn changes_elsewhere(
        &self,
        shard: u32,
        (ranges, keys_only): (&[WatchedRange], bool),
        after: Option<(Position, Duration)>,
        ctx: Ctx,
    ) -> Result<Option<Changes>> {
        let shards: BTreeSet<u32> = ranges.iter().map(|one| self.shard_of(one.keyspace)).collect();
        if shards.len() > 1 {
            return Err(Error::Invalid(
                "the keyspaces of the watch are on several shards, whose changes have no common \
                 order; watch those of each shard in a call of its own"
                    .into(),
            ));
        }
        let wait = after.map_or(Duration::ZERO, |(_, wait)| wait);
        let read = read_changes(ranges, keys_only, after.map(|(position, _)| position));
        let request =
            Request::Changes(pb::ReadChanges { wait_ms: wait.as_millis() as u64, ..read });
        let ctx = Ctx { timeout: ctx.timeout + wait, ..ctx };
        match self.forward(shard, &request, Repeat::Safe, ctx).await? {
            Some(answer) => changes_in(answer)?.map(Some).ok_or_else(wrong_answer),
            None => Ok(None),
        }
    }

    /// The changes after a position that a keyspace had on an earlier shard; `None` if no shard has
    /// kept them.
    pub(crate) async fn last_changes(
        &self,
        (ranges, keys_only): (&[WatchedRange], bool),
        after: Position,
    ) -> Option<Changes> {
        if let Some(changes) = self.own_last_changes(ranges, after) {
            return Some(changes);
        }
        let request = &Request::LastChanges(read_changes(ranges, keys_only, Some(after)));
        let ask = |shard| self.call(shard, request, Repeat::Safe, STEP);
        let mut answers: FuturesUnordered<_> = self.others().into_iter().map(ask).collect();
        while let Some(answer) = answers.next().await {
            if let Ok(Some(changes)) = answer.and_then(changes_in) {
                return Some(changes);
            }
        }
        None
    }

    /// The same for another node, which may know of a freeze that this one has not applied yet.
    pub(super) async fn last_changes_for(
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

    fn own_last_changes(&self, ranges: &[WatchedRange], after: Position) -> Option<Changes> {
        let answer = self.host.node()?.state().read().last_changes(ranges, after)?;
        let Answer { revision, clock, found } = answer;
        let Found::Changes { changes, hashes, position, .. } = found else { return None };
        Some(Changes { changes, hashes, position, revision, clock })
    }
}

fn read_changes(ranges: &[WatchedRange], keys_only: bool, at: Option<Position>) -> pb::ReadChanges {
    let range = |range: &WatchedRange| {
        let WatchedRange { keyspace, prefix, start, end, .. } = range.clone();
        pb::Range { keyspace, prefix, start, end }
    };
    let after = at.map(|at| pb::Position { revision: at.revision, changes: at.changes });
    pb::ReadChanges { ranges: ranges.iter().map(range).collect(), after, wait_ms: 0, keys_only }
}

fn ranges_of(read: &pb::ReadChanges) -> Arc<[WatchedRange]> {
    let range = |range: &pb::Range| {
        let pb::Range { keyspace, prefix, start, end } = range.clone();
        WatchedRange { keyspace, prefix, start, end, partitions: None }
    };
    read.ranges.iter().map(range).collect()
}

/// The changes in an answer; `None` if it has no position.
fn changes_in(answer: Bytes) -> Result<Option<Changes>> {
    let pb::ChangesAnswer { revision, clock_ms, changes, position } = decode(answer)?;
    let Some(position) = position.map(position_of) else { return Ok(None) };
    let (changes, clock) = (decode_changes(changes).map_err(unreadable)?, UnixMillis(clock_ms));
    Ok(Some(Changes { changes, hashes: Default::default(), position, revision, clock }))
}

fn position_of(position: pb::Position) -> Position {
    Position { revision: position.revision, changes: position.changes }
}

impl Frontend {
    /// The changes that another node asks for.
    pub(super) async fn changes_for(&self, read: &pb::ReadChanges, ctx: Ctx) -> Result<Changes> {
        let ranges = ranges_of(read);
        match read.after.map(position_of) {
            Some(after) => {
                let wait = Duration::from_millis(read.wait_ms).min(ctx.timeout);
                self.resume_watch(ranges, after, wait, ctx).next().await
            }
            None => self.present_position(&ranges, ctx).await,
        }
    }
}

/// The answer with these changes.
pub(super) fn changes_answer(found: &Changes, keys_only: bool) -> Bytes {
    let Changes {
        changes,
        hashes,
        position: Position { revision: at, changes: count },
        revision,
        clock,
    } = found;
    encode(&pb::ChangesAnswer {
        revision: *revision,
        clock_ms: clock.0,
        changes: encode_changes(changes, hashes, keys_only),
        position: Some(pb::Position { revision: *at, changes: *count }),
    })
}
