//! Reads of keyspaces that are on other shards: both ends of each call.

use bytes::Bytes;
use tokio::time::Instant;

use super::{
    Repeat, Shards, consistency_of, freshness, route, unreadable,
    wire::{decode, decode_outcome, encode, encode_outcome, reply, result_of},
};
use crate::{
    error::Result,
    proto::link::{self as pb, call::Request},
    service::{
        BatchResult, Completed, Consistency, Ctx, Frontend, KeyspaceName, Overflow, RequestBatch,
        ValuePart, WorkBudget, offload,
        operations::batch::{KeyRead, Operations},
        request::head,
        wrong_answer,
    },
    state::{
        Answer, Applied, CollectionQuery, Found, Lease, LeaseKind, MAX_QUERY_KEYS, Outcome, Query,
        TxnOperation, Versioned,
        codec::{decode_applied, decode_txn_operation, encode_applied, encode_txn_operation},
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
    (
        BatchResult::new(revision, clock, results.into_iter().map(result).collect()),
        value_bytes as usize,
    )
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
}
