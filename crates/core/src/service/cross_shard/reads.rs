//! Reads of keyspaces on other shards: how the client's node encodes and sends each call, and how
//! the owner decodes it and encodes the reply.
//!
//! There are three calls: `Read` for values and elements, `Heads` for the *head* of a key (its
//! metadata without the value), and `Claim` for the holder of a lock or a fill lease.
//!
//! In a call, an empty item of `reads` stands before and after the keys of an [`AtomicRead`] that
//! has several.

use bytes::Bytes;
use tokio::time::Instant;

use crate::{
    admission::{WorkQuota, offload, quota},
    error::Result,
    proto::link::{self as pb, call::Request},
    service::{
        AtomicRead, BatchResult, Completed, Consistency, Ctx, Frontend, KeyspaceName, Overflow,
        Repeat, RequestBatch, ValuePart,
        atomic_read::KeyRead,
        consistency_of, freshness,
        operations::batch::Operations,
        queries::{GetLease, GetValues, TypedAnswer, Values},
        request::{ReadScope, head},
        route,
        routing::{
            unreadable,
            wire::{decode, decode_outcome, encode, encode_outcome, reply, result_of},
        },
        wrong_answer,
    },
    state::{
        Applied, Compare, LeaseKind, MAX_QUERY_KEYS, Outcome, Test, TxnOperation, Versioned,
        WATCH_LEVEL,
        codec::{decode_txn_operation, encode_applied, encode_txn_operation},
    },
    time::UnixMillis,
};

/// The answer to a read of keys, from whichever shard has them.
pub(crate) enum ReadAnywhere {
    /// From this shard: the keyspace's id, and the answer.
    Here((u32, TypedAnswer<Values>)),
    Elsewhere(BatchResult),
}

/// How many bytes of values a read may return, as for [`Frontend::execute`].
pub(crate) struct ValueAllowance<'a> {
    /// The bytes that are left. The read subtracts its own.
    pub(crate) value_bytes: &'a mut usize,
    pub(crate) overflow: Overflow,
}

/// Encodes reads as a call. `parts` names, by index, the items that want less than the whole value.
fn read_request(
    keyspace: &KeyspaceName,
    consistency: Consistency,
    reads: &[&AtomicRead],
) -> pb::Read {
    let (mut items, mut parts) = (Vec::with_capacity(reads.len()), Vec::new());
    for read in reads {
        let bracket = (read.keys().len() > 1).then(Bytes::new);
        items.extend(bracket.clone());
        for (operation, (.., part)) in read.operations().zip(read.keys()) {
            let read = items.len() as u32;
            parts.extend(match *part {
                ValuePart::Whole => None,
                ValuePart::Nothing => Some(pb::ValuePart { read, start: None, end: 0 }),
                ValuePart::Bytes { start, end } => {
                    Some(pb::ValuePart { read, start: Some(start), end })
                }
            });
            items.push(encode_txn_operation(&operation));
        }
        items.extend(bracket);
    }
    pb::Read {
        keyspace: keyspace.other().unwrap_or_default().to_owned(),
        freshness: freshness(consistency),
        reads: items,
        parts,
        ..pb::Read::default()
    }
}

fn heads_request(keyspace: &KeyspaceName, consistency: Consistency, keys: &[Bytes]) -> Request {
    let reads = keys.iter().map(|key| encode_txn_operation(&TxnOperation::Get(key.clone())));
    Request::Heads(pb::Read { reads: reads.collect(), ..read_request(keyspace, consistency, &[]) })
}

/// Decodes the reads of a call. The reverse of `read_request`.
pub(crate) fn group_of(read: pb::Read) -> Result<RequestBatch> {
    let mut parts = vec![ValuePart::Whole; read.reads.len()];
    for pb::ValuePart { read, start, end } in read.parts {
        let part = parts.get_mut(read as usize).ok_or_else(|| unreadable("no such read"))?;
        *part = start.map_or(ValuePart::Nothing, |start| ValuePart::Bytes { start, end });
    }
    let key = |(bytes, part)| -> Result<KeyRead> {
        match decode_txn_operation(bytes).map_err(unreadable)? {
            TxnOperation::Get(key) => Ok((key, None, part)),
            TxnOperation::Query(key, look) => Ok((key, Some(look), part)),
            TxnOperation::Write(_) => Err(unreadable("a read writes")),
        }
    };
    let (mut items, mut reads) = (read.reads.into_iter().zip(parts), Vec::new());
    while let Some(item) = items.next() {
        reads.push(if item.0.is_empty() {
            let keys = items.by_ref().take_while(|(bytes, _)| !bytes.is_empty()).map(key);
            AtomicRead::new(keys.collect::<Result<_>>()?)
                .ok_or_else(|| unreadable("a read has no key"))?
        } else {
            key(item)?.into()
        });
    }
    let operations = Operations::reads(consistency_of(read.freshness), reads);
    Ok(RequestBatch { keyspace: read.keyspace.try_into()?, operations })
}

/// Encodes the results of a call. `value_bytes` is the rest of the caller's allowance.
pub(crate) fn read_answer(done: BatchResult, value_bytes: usize) -> Bytes {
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
fn batch_result_of(answer: pb::ReadAnswer) -> (BatchResult, usize) {
    let pb::ReadAnswer { revision, clock_ms, ttl_clock_ms, results, value_bytes, .. } = answer;
    let (clock, ttl_clock) = (UnixMillis(clock_ms), UnixMillis(ttl_clock_ms));
    let result = |one| Completed { outcome: result_of(one).and_then(decode_outcome), ttl_clock };
    (
        BatchResult::new(revision, clock, results.into_iter().map(result).collect()),
        value_bytes as usize,
    )
}

fn heads_in(found: Values) -> Vec<Option<Versioned>> {
    found.values.into_iter().map(|found| found.map(head)).collect()
}

/// The heads of some keys, and the revision of the read if their shard has [`WATCH_LEVEL`].
type Heads = (Vec<Option<Versioned>>, Option<u64>);

fn decode_heads(answer: Bytes) -> Result<Heads> {
    let found = |one: Completed| match one.outcome? {
        Outcome::Got(found) => Ok(found),
        _ => Err(wrong_answer()),
    };
    let BatchResult { revision, results, .. } = batch_result_of(decode(answer)?).0;
    let heads = results.into_iter().map(found).collect::<Result<_>>()?;
    Ok((heads, (revision > 0).then_some(revision)))
}

/// The memory of the objects that this node builds for its replies to reads of elements.
fn object_bytes(reads: &[&AtomicRead], done: &BatchResult) -> usize {
    let of_read = |(read, result): (&&AtomicRead, &Completed)| {
        let queries = read.keys().iter().filter_map(|(_, query, _)| query.as_ref());
        let each = queries.map(|query| quota::object_bytes(query.value_type)).max();
        each.unwrap_or(0) * result.items()
    };
    reads.iter().zip(&done.results).map(of_read).sum()
}

impl Frontend {
    /// Reads keys on another shard; `None` if the keyspace has moved to this one. There are no
    /// results if `work` must wait for the memory that they need.
    ///
    /// It offers the memory that `work` has for the reply. If the owner replies only with
    /// `needed_bytes`, it gets that memory and sends the reads again.
    pub(crate) async fn read_elsewhere(
        &self,
        shard: u32,
        ReadScope { keyspace, consistency }: ReadScope<'_>,
        reads: &[&AtomicRead],
        ValueAllowance { value_bytes, overflow }: ValueAllowance<'_>,
        work: &mut WorkQuota,
        ctx: Ctx,
    ) -> Result<Option<BatchResult>> {
        let begun = Instant::now();
        let mut request = Request::Read(pb::Read {
            value_bytes: *value_bytes as u64,
            defers: overflow == Overflow::Defer,
            ..read_request(keyspace, consistency, reads)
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
                (done, *value_bytes) = offload(8 * bytes, || batch_result_of(answer));
                work.received(done.memory_bytes());
                work.expect(object_bytes(reads, &done))?;
                return Ok(Some(done));
            }
            match work.expect_reply(answer.needed_bytes, offered) {
                Ok(()) => {}
                Err(_) if work.must_wait() => return Ok(Some(batch_result_of(answer).0)),
                Err(error) => return Err(error),
            }
        }
    }

    /// The heads of keys, from whichever shard has them: their metadata without the values. A
    /// collection keeps its summary as its value.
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
        Ok(self.heads_at(keyspace, keys, consistency, ctx).await?.0)
    }

    /// As [`Self::read_set`], for keys on any shard.
    ///
    /// # Errors
    /// As [`Self::heads`].
    pub async fn read_set_anywhere(
        &self,
        keyspace: &KeyspaceName,
        keys: &[Bytes],
        ctx: Ctx,
    ) -> Result<Vec<Compare>> {
        let (heads, since) = self.heads_at(keyspace, keys, Consistency::Linearizable, ctx).await?;
        let compare = |(key, found): (&Bytes, Option<Versioned>)| {
            let (version, deadline) = found.map_or((0, None), |one| (one.version, one.deadline));
            let test =
                since.into_iter().fold(Test::Unchanged { version, deadline }, Test::watched_since);
            Compare { key: key.clone(), test }
        };
        Ok(keys.iter().zip(heads).map(compare).collect())
    }

    /// As [`Self::heads`], with the revision of the first read.
    async fn heads_at(
        &self,
        keyspace: &KeyspaceName,
        keys: &[Bytes],
        consistency: Consistency,
        ctx: Ctx,
    ) -> Result<Heads> {
        let (begun, mut all, mut first) = (Instant::now(), Vec::with_capacity(keys.len()), None);
        let shown =
            |revision| (self.cache.replica().feature_level() >= WATCH_LEVEL).then_some(revision);
        for keys in keys.chunks(MAX_QUERY_KEYS) {
            let query = |keyspace| GetValues { keyspace, keys: keys.to_vec() };
            let here = || self.read_typed(keyspace, query, consistency, ctx.remaining(begun));
            let (heads, revision): Heads = route!(
                here().await.map(|(_, answer)| (heads_in(answer.found), shown(answer.revision))),
                shard => {
                    let request = heads_request(keyspace, consistency, keys);
                    let answer = self.forward(shard, &request, Repeat::Safe, ctx.remaining(begun));
                    Box::pin(answer).await?.map(decode_heads).transpose()
                }
            )?;
            all.extend(heads);
            first = first.or(revision);
        }
        Ok((all, first))
    }

    /// Answers the call `Heads` of another shard.
    pub(crate) async fn answer_heads(&self, read: pb::Read, ctx: Ctx) -> Result<Bytes> {
        let RequestBatch { keyspace, operations: Operations::Reads { consistency, reads, .. } } =
            group_of(read)?
        else {
            return Err(wrong_answer());
        };
        let keys: Vec<_> =
            reads.iter().flat_map(AtomicRead::keys).map(|(key, ..)| key.clone()).collect();
        let (found, revision) = self.heads_at(&keyspace, &keys, consistency, ctx).await?;
        let results = found.into_iter().map(|one| reply(0, Ok(encode_outcome(Outcome::Got(one)))));
        let (results, revision) = (results.collect(), revision.unwrap_or(0));
        Ok(encode(&pb::ReadAnswer { results, revision, ..Default::default() }))
    }

    /// Answers the call `Claim` of another shard: who holds a lock or a fill lease.
    pub(crate) async fn answer_claim(&self, read: pb::ReadClaim, ctx: Ctx) -> Result<Bytes> {
        let pb::ReadClaim { keyspace, freshness, is_lock, name } = read;
        let kind = if is_lock { LeaseKind::Lock } else { LeaseKind::Fill };
        let query = GetLease { keyspace, kind, name };
        let TypedAnswer { revision, clock, found: (claim, value) } =
            self.query_with(query, consistency_of(freshness), ctx).await?;
        // A client that waits for a lock does not need the value of a key with the same name.
        let outcome = Outcome::Got(value.filter(|_| !is_lock));
        Ok(encode(&pb::ClaimAnswer {
            value: encode_applied(&Applied { revision, clock, outcome }),
            token: claim.map_or(0, |claim| claim.token),
            deadline_ms: claim.map_or(0, |claim| claim.deadline.0),
        }))
    }
}
