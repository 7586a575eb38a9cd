//! Executes the requests of pipelines and gRPC batches in order, group by group.
//!
//! A *group* is a [`RequestBatch`]: consecutive requests that become one query or one command.
//! [`Frontend::execute`] runs one group. [`Frontend::batch`] divides a gRPC batch into groups, and
//! runs them all.
//!
//! A group may return fewer results than it has requests. The other requests are *deferred*: they
//! come back as new groups, which the caller executes next. That happens if the reply has no room
//! for more values, if a read must wait for its work quota, if apply has stopped a command, or if a
//! command was refused as a whole and its operations may succeed in smaller groups.
//!
//! A *Take* is a pop from a collection.

use std::{collections::VecDeque, iter::repeat_n, sync::Arc, time::Duration};

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::batch::{BatchItem, Operations, RequestBatch, Writes};
use crate::{
    admission::{Presence, WorkPool, WorkQuota, audit},
    error::{Error, Rejection, Result},
    raft::is_disk_full,
    service::{
        Completed, Consistency, Ctx,
        frontend::Frontend,
        request::{KeyspaceName, ReadScope, Request, Write},
        wrong_answer, wrong_outcome,
    },
    state::{
        ANY_ELEMENT_ROOM, Extent, Found, MAX_BATCH_BYTES, MAX_TXN_ANSWER_BYTES, Operation, Outcome,
        Query, Right, Touched, Txn, TxnOperation,
    },
    time::UnixMillis,
};

/// The most bytes of values in the answer to a batch. With its framing, the answer stays below the
/// 4 MiB that gRPC clients accept by default.
const MAX_BATCH_ANSWER_BYTES: usize = MAX_BATCH_BYTES - 64 * 1024;

/// The bytes that one result, such as an error, takes in that answer besides its values.
const RESULT_FRAME_BYTES: usize = 256;
/// The bytes that one element takes in that answer besides its value.
const ELEMENT_FRAME_BYTES: usize = 16;

/// What to do with a value that exceeds the remaining bytes of an answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Overflow {
    /// Refuse that read. Smaller values after it may still fit.
    Refuse,
    /// Leave that read and all after it to a second group: [`BatchResult::deferred`]. The first
    /// read of a group always fits.
    Defer,
}

/// The results of a group.
#[derive(Debug)]
pub struct BatchResult {
    /// The revision after the group.
    pub revision: u64,
    /// The replicated clock at that revision.
    pub clock: UnixMillis,
    /// In the order of the requests, without the deferred ones.
    pub results: Vec<Completed>,
    /// Groups that are still to be executed, for the remaining requests: see [`Overflow::Defer`],
    /// and [`WorkQuota::must_wait`].
    pub deferred: VecDeque<RequestBatch>,
    /// If the requests went to several shards: for each request, the revision of its shard, also
    /// for deferred writes. `revision` is then the highest.
    pub revisions: Vec<u64>,
}

impl BatchResult {
    /// The results of one shard.
    pub(crate) fn new(revision: u64, clock: UnixMillis, results: Vec<Completed>) -> Self {
        Self { revision, clock, results, deferred: VecDeque::new(), revisions: Vec::new() }
    }

    /// A result in which nothing was executed: all requests are in the `deferred` groups.
    pub(super) fn deferring(deferred: VecDeque<RequestBatch>) -> Self {
        Self { deferred, ..Self::new(0, UnixMillis::default(), Vec::new()) }
    }

    /// The revision of the shard that executed the request with this index.
    pub fn revision_at(&self, place: usize) -> u64 {
        self.revisions.get(place).copied().unwrap_or(self.revision)
    }

    /// What the values and the elements in the results take in memory.
    pub fn memory_bytes(&self) -> usize {
        self.results.iter().map(Completed::memory_bytes).sum()
    }
}

/// The results of a batch.
#[derive(Debug)]
pub struct BatchDone {
    /// The revision after the last group that was executed.
    pub revision: u64,
    /// The replicated clock at that revision.
    pub clock: UnixMillis,
    /// In the order of the requests.
    pub results: Vec<Completed>,
    /// Whether each request is a read. A client can ask for its result again.
    pub are_reads: Vec<bool>,
}

impl Frontend {
    /// Executes a group.
    ///
    /// `value_bytes` is how many bytes of values the answer may still have. The values returned
    /// are subtracted. A write always returns its values, even if they exceed the limit.
    ///
    /// If `work` [must wait](WorkQuota::must_wait) afterwards, the first deferred read is a long
    /// one.
    ///
    /// # Errors
    /// If the group failed as a whole. An operation that the state rejects has the rejection as its
    /// outcome, and the others are applied.
    pub async fn execute(
        &self,
        group: RequestBatch,
        value_bytes: &mut usize,
        overflow: Overflow,
        work: &mut WorkQuota,
        ctx: Ctx,
    ) -> Result<BatchResult> {
        if self.sharded().is_none() {
            return self.execute_whole(group, value_bytes, overflow, work, ctx).await;
        }
        Box::pin(self.execute_on_shards(group, (value_bytes, overflow), work, ctx)).await
    }

    /// As `execute`, for a group whose keys are all on one shard.
    pub(super) async fn execute_whole(
        &self,
        group: RequestBatch,
        value_bytes: &mut usize,
        overflow: Overflow,
        work: &mut WorkQuota,
        ctx: Ctx,
    ) -> Result<BatchResult> {
        let RequestBatch { keyspace, operations } = group;
        match operations {
            Operations::Done(done) => Ok(*done),
            Operations::Writes(writes) => {
                // Reads would otherwise copy the larger future of a write.
                Box::pin(self.execute_writes(keyspace, writes, value_bytes, overflow, ctx)).await
            }
            Operations::Reads { consistency, reads, .. } => {
                let check = |id, at: usize| self.check_read(id, &reads[at], ctx);
                let refused = self.refused(&keyspace, reads.len(), check, ctx).await?;
                let allowed: &[_] = match &reads[..] {
                    [only] => &[only],
                    several => &without(several.iter().collect(), &refused),
                };
                let of = ReadScope { keyspace: &keyspace, consistency };
                let limit = (value_bytes, overflow);
                let BatchResult { revision, clock, results, .. } =
                    self.read_anywhere(of, allowed, limit, work, ctx).await?;
                let results = merge(results, refused);
                let rest = &reads[results.len()..];
                let deferred = (!rest.is_empty()).then(|| RequestBatch {
                    keyspace,
                    operations: Operations::reads(consistency, rest.to_vec()),
                });
                let deferred = deferred.into_iter().collect();
                Ok(BatchResult { deferred, ..BatchResult::new(revision, clock, results) })
            }
        }
    }

    /// As `execute`, but checks the hash slots of writes first. If the first read is a long
    /// request, waits for its work quota, and runs it in a task of its own.
    ///
    /// # Errors
    /// As [`Self::execute`], `CrossSlot`, and if the node has too much other work.
    pub async fn execute_in_turn(
        self: &Arc<Self>,
        group: RequestBatch,
        value_bytes: &mut usize,
        overflow: Overflow,
        work: &mut WorkQuota,
        ctx: Ctx,
    ) -> Result<BatchResult> {
        if let Operations::Writes(writes) = &group.operations
            && writes.session.is_none()
            && let Err(refusal) = writes.operations.iter().try_for_each(|one| match one {
                BatchItem::Write(write) => self.check_slots(&group.keyspace, write, ctx),
                BatchItem::Read(_) => Ok(()),
            })
        {
            // Only the writes that span slots must fail, so each request gets a group of its own.
            let is_alone = writes.operations.len() == 1;
            let singly = || BatchResult::deferring(writes.clone().singly(&group.keyspace));
            return if is_alone { Err(refusal) } else { Ok(singly()) };
        }
        let mut done = self.execute(group, value_bytes, overflow, work, ctx).await?;
        if !done.results.is_empty() || !work.must_wait() {
            return Ok(done);
        }
        let mut group = done.deferred.pop_front().ok_or_else(wrong_answer)?;
        // The long read gets its own task, because this connection's task has other requests to
        // answer. The guard cancels that task if this future is dropped.
        let call = CancellationToken::new();
        let _ends = call.clone().drop_guard();
        let (frontend, mut own, mut left) = (Arc::clone(self), std::mem::take(work), *value_bytes);
        let mut client = Some(Presence::Call(call.clone()));
        let long = async move {
            let done = loop {
                if let Err(error) = own.wait(client.take(), None, ctx).await {
                    break Err(error);
                }
                match frontend.execute(group, &mut left, overflow, &mut own, ctx).await {
                    Ok(mut done) if done.results.is_empty() && own.must_wait() => {
                        group = done.deferred.pop_front()?;
                    }
                    done => break done,
                }
            };
            Some((done, own, left))
        };
        let long = tokio::spawn(async move { call.run_until_cancelled(long).await.flatten() });
        // Nobody cancels it before this future ends.
        let done;
        (done, *work, *value_bytes) = long.await.ok().flatten().ok_or_else(wrong_answer)?;
        audit::allow(work.permitted_bytes());
        // Long reads end at about the same time. Their connection would encode all responses
        // before it reads its next request.
        work.throttle().await;
        done
    }

    /// The permission errors of a group's `count` operations, each with its index. `check` gets the
    /// keyspace's id and an index. The permitted operations still run. A single operation is not
    /// checked here, but when it runs.
    ///
    /// # Errors
    /// The first refusal, if the caller may run none.
    async fn refused(
        &self,
        keyspace: &KeyspaceName,
        count: usize,
        check: impl Fn(u32, usize) -> Result<()>,
        ctx: Ctx,
    ) -> Result<Vec<(usize, Error)>> {
        if count == 1 || self.cache.permissions().allows_all(ctx) {
            return Ok(Vec::new());
        }
        let id = self.keyspace(keyspace, ctx).await?;
        let refused: Vec<_> =
            (0..count).filter_map(|at| Some((at, check(id, at).err()?))).collect();
        match refused.first() {
            Some((_, error)) if refused.len() == count => Err(error.clone()),
            _ => Ok(refused),
        }
    }

    fn check_one(&self, keyspace: u32, operation: &TxnOperation, ctx: Ctx) -> Result<()> {
        match operation {
            TxnOperation::Get(key) | TxnOperation::Query(key, _) => {
                self.cache.permissions().check_right(keyspace, &Extent::key(key), Right::Read, ctx)
            }
            TxnOperation::Write(write) => self.check_write(keyspace, write, ctx),
        }
    }

    fn check_write(&self, keyspace: u32, write: &Operation, ctx: Ctx) -> Result<()> {
        let mut checked = Ok(());
        // Only keys are checked: an operation that needs other rights never shares a command.
        write.touches(&mut |touched| {
            if let (Ok(()), Touched::Data(extent, right)) = (&checked, touched) {
                checked = self.cache.permissions().check_right(keyspace, &extent, right, ctx);
            }
        });
        checked
    }

    /// Checks that the caller may run all of these operations, because they belong together. A
    /// single operation is not checked here, but when it runs.
    ///
    /// # Errors
    /// The first refusal.
    pub async fn check(
        &self,
        keyspace: &KeyspaceName,
        operations: &[TxnOperation],
        ctx: Ctx,
    ) -> Result<()> {
        if operations.len() < 2 { Ok(()) } else { self.check_each(keyspace, operations, ctx).await }
    }

    /// As `check`, but also checks a single operation. For operations that run later, if at all.
    ///
    /// # Errors
    /// The first refusal.
    pub async fn check_each(
        &self,
        keyspace: &KeyspaceName,
        operations: &[TxnOperation],
        ctx: Ctx,
    ) -> Result<()> {
        if self.cache.permissions().allows_all(ctx) {
            return Ok(());
        }
        let id = self.keyspace(keyspace, ctx).await?;
        operations.iter().try_for_each(|operation| self.check_one(id, operation, ctx))
    }

    /// Writes the permitted operations of a group as one command, and turns its outcome into one
    /// result for each request.
    async fn execute_writes(
        &self,
        keyspace: KeyspaceName,
        writes: Writes,
        value_bytes: &mut usize,
        overflow: Overflow,
        ctx: Ctx,
    ) -> Result<BatchResult> {
        let check = |id, at: usize| match &writes.operations[at] {
            BatchItem::Read(read) => self.check_read(id, read, ctx),
            BatchItem::Write(write) => self.check_write(id, write, ctx),
        };
        let refused = self.refused(&keyspace, writes.operations.len(), check, ctx).await?;
        // The command consumes the operations. So keep a copy if they may have to run again:
        // - With reads, the command may be refused as a whole because of its size, or a full disk.
        // - During an upgrade, the cluster may not know all of its operations.
        // - A full disk accepts its removals, but not its other writes.
        // - Apply may stop before the end.
        let (may_stop, has_removals) = (writes.may_stop(), writes.mix_removals_with_growth());
        let may_run_again =
            writes.reads.is_some() || may_stop || has_removals || writes.are_of_several_levels();
        let copy = may_run_again.then(|| writes.clone());
        let Writes { session, operations, take_room, .. } = writes;
        let mut operations = without(operations, &refused);
        let has_reads = operations.iter().any(|one| matches!(one, BatchItem::Read(_)));
        for operation in &mut operations {
            if let BatchItem::Write(Operation::Take { take, .. }) = operation {
                take.most_bytes = take.most_bytes.min(take_room as u64);
            }
        }
        // A lone plain write that is refused fails its whole group. In a gRPC batch, the error must
        // be that request's result instead, so `as_command` wraps the write in a batch.
        let in_place = overflow == Overflow::Refuse;
        let sizes: Option<Vec<_>> =
            has_reads.then(|| operations.iter().map(BatchItem::size).collect());
        let (operation, count) = as_command(operations, in_place);
        let is_expected = operation.expected_outcome();
        let write = Write { keyspace: keyspace.clone(), session, operation };
        let written = match session {
            Some(_) => self.write(write, ctx).await,
            None => self.write_in_any_slots(write, ctx).await,
        };
        let ((id, applied), mut copy) = match (written, copy) {
            // A full disk refuses only the writes.
            (Err(Error::ResourceExhausted(_)), Some(writes)) if has_reads => {
                return Ok(BatchResult::deferring(writes.apart(&keyspace)));
            }
            (Err(error), Some(writes)) if has_removals && is_disk_full(&error) => {
                return Ok(BatchResult::deferring(writes.by_disk_use(&keyspace)));
            }
            // The cluster refuses only some of them, or so many together.
            (Err(error @ (Error::Unimplemented(_) | Error::Invalid(_))), Some(writes))
                if writes.operations.len() > 1 =>
            {
                return match (writes.clone().divided(&keyspace), error) {
                    (groups, _) if groups.len() > 1 => Ok(BatchResult::deferring(groups)),
                    (_, Error::Unimplemented(_)) => {
                        Ok(BatchResult::deferring(writes.singly(&keyspace)))
                    }
                    (_, error) => Err(error),
                };
            }
            (written, copy) => (written?, copy),
        };
        let (revision, clock) = (applied.revision, applied.clock);
        if let Some(writes) = copy.take_if(|_| has_reads) {
            if is_too_large(&applied.outcome) {
                let deferred = writes.apart(&keyspace);
                return Ok(BatchResult { revision, clock, ..BatchResult::deferring(deferred) });
            }
            self.note_reads(id, writes, ctx).await;
        }
        let mut outcomes = match (applied.outcome, count) {
            (Outcome::Batch(outcomes), Some(count)) if outcomes.len() == count => outcomes,
            (Outcome::Txn { results, .. }, Some(count)) if results.len() == count => {
                by_request(results, sizes)
            }
            // The state rejected the whole command.
            (Outcome::Rejected(rejection), Some(_))
            | (Outcome::Rejected(rejection @ (Rejection::NotOpen | Rejection::NoKeyspace)), None) =>
            {
                return Err(rejection.into());
            }
            (outcome @ Outcome::Rejected(_), None) => vec![outcome],
            (outcome, None) if is_expected(&outcome) => vec![outcome],
            _ => return Err(wrong_outcome(session)),
        };
        let is_stop = |one: &Outcome| {
            matches!(
                one,
                Outcome::Rejected(Rejection::AnswerTooLarge { .. } | Rejection::EntryFull)
            )
        };
        let stop = outcomes.iter().position(is_stop).filter(|_| may_stop && copy.is_some());
        let stop = stop.and_then(|place| outcomes.drain(place..).next());
        let results = outcomes.into_iter().map(|outcome| {
            let outcome = match outcome {
                Outcome::Rejected(rejection) => {
                    let error = rejection.into();
                    self.count_refusal(&error);
                    Err(error)
                }
                outcome => Ok(outcome),
            };
            let mut done = Completed { outcome, ttl_clock: clock };
            done.take_from(value_bytes, overflow);
            done
        });
        let (mut results, mut deferred) = (merge(results.collect(), refused), VecDeque::new());
        if let Some((stop, mut writes)) = stop.zip(copy) {
            let mut rest = writes.operations.split_off(results.len());
            // The result was too large. A Take runs again with the highest limit, unless it had
            // that already. Otherwise the operation fails.
            match rest.first().and_then(|one| one.with_room(ANY_ELEMENT_ROOM)) {
                _ if stop.is_postponed() => {}
                Some(wider) => rest[0] = wider,
                None => {
                    let limit = MAX_TXN_ANSWER_BYTES.min(take_room) as u64;
                    let error = Rejection::AnswerTooLarge { limit }.into();
                    self.count_refusal(&error);
                    results.push(Completed::failed(error));
                    rest = rest.split_off(1.min(rest.len()));
                }
            }
            writes.operations = rest;
            deferred = writes.divided(&keyspace);
        }
        Ok(BatchResult { deferred, ..BatchResult::new(revision, clock, results) })
    }

    /// Counts the reads of a command, and lets eviction know which keys were used.
    async fn note_reads(&self, keyspace: u32, writes: Writes, ctx: Ctx) {
        let reads = writes.operations.iter().flat_map(|item| match item {
            BatchItem::Read(read) => read.keys(),
            BatchItem::Write(_) => &[],
        });
        let keys = reads.map(|(key, ..)| key.clone());
        let query = Query::Get { keyspace, keys: keys.collect() };
        // It must not wait for a keyspace that has begun to move.
        let at_once = Ctx { timeout: Duration::ZERO, ..ctx };
        if let Ok(answer) = self.cache.read(query, Consistency::LOCAL, at_once).await
            && let Found::Values { values, .. } = answer.found
        {
            let hits = values.iter().flatten().count() as u64;
            self.metrics.reads.count(keyspace, hits, values.len() as u64 - hits);
        }
    }

    /// Executes a batch, group by group.
    ///
    /// If a group fails because its keyspace does not exist, the caller may not run it, or the
    /// cluster does not know it yet, its requests get that error and the batch continues. After any
    /// other failure nothing more is executed, and the remaining requests say so. The answer still
    /// has the results up to there. In a spread keyspace, only an unknown outcome ends the batch.
    ///
    /// A client cannot get what a write has removed a second time. So a Take for which the answer
    /// has no room takes nothing.
    ///
    /// # Errors
    /// If no group succeeded.
    pub async fn batch(
        self: &Arc<Self>,
        requests: Vec<Request>,
        pool: &Arc<WorkPool>,
        ctx: Ctx,
    ) -> Result<BatchDone> {
        let begun = Instant::now();
        let mut results = Vec::with_capacity(requests.len());
        let mut value_bytes = MAX_BATCH_ANSWER_BYTES;
        // The revision and the clock of the answer. `None` until a group has succeeded.
        let mut point = None;
        let mut rejected = None;
        let are_reads: Vec<_> =
            requests.iter().map(|one| matches!(one, Request::Read(_))).collect();
        // A Take may return what is left of `room` after the results so far (`used`), and after the
        // values that all other writes may return (`promised`).
        let room = MAX_BATCH_BYTES.saturating_sub(RESULT_FRAME_BYTES * requests.len());
        let (mut groups, mut used) = (groups(requests, self.has_slow_network()), 0);
        let promised: usize = groups.iter().map(RequestBatch::previous_bytes).sum();
        while let Some(mut group) = groups.pop_front() {
            group.limit_takes(room.saturating_sub(used + promised).min(MAX_TXN_ANSWER_BYTES));
            let (count, is_write) = (group.results(), group.is_write());
            let keyspace = group.keyspace.clone();
            let is_spread = || self.partition_map(&keyspace).is_some();
            let ctx = ctx.remaining(begun);
            let (overflow, work) = (Overflow::Refuse, &mut WorkQuota::new(pool));
            match self.execute_in_turn(group, &mut value_bytes, overflow, work, ctx).await {
                Ok(done) => {
                    // A shard may have applied writes whose results come later.
                    if !done.results.is_empty() || is_write && !done.revisions.is_empty() {
                        let highest = point.filter(|_| is_spread());
                        point = highest.max(Some((done.revision, done.clock)));
                    }
                    used += done.results.iter().map(Completed::answer_bytes).sum::<usize>();
                    // A later write must not overtake one that a shard may still apply.
                    let errors = done.results.iter().filter_map(|one| one.outcome.as_ref().err());
                    let unknown =
                        errors.filter(|error| error.applied().is_none()).map(skipped).next();
                    results.extend(done.results);
                    done.deferred.into_iter().rev().for_each(|group| groups.push_front(group));
                    if let Some(error) = unknown {
                        results.extend(groups.drain(..).flat_map(|group| group.refuse(&error)));
                    }
                }
                Err(
                    error @ (Error::Rejected(_)
                    | Error::PermissionDenied(_)
                    | Error::Unimplemented(_)),
                ) => {
                    results.extend(repeat_n(error.clone(), count).map(Completed::failed));
                    rejected.get_or_insert(error);
                }
                // The later requests may be for other shards.
                Err(error) if error.applied() == Some(false) && is_spread() => {
                    results.extend(repeat_n(error.clone(), count).map(Completed::failed));
                    rejected.get_or_insert(error);
                }
                Err(error) if point.is_none() => return Err(error),
                Err(error) => {
                    let skipped = skipped(&error);
                    results.extend(repeat_n(error, count).map(Completed::failed));
                    results.extend(groups.drain(..).flat_map(|group| group.refuse(&skipped)));
                }
            }
        }
        match (point, rejected) {
            (Some((revision, clock)), rejected) => {
                if let Some(error) = rejected {
                    self.count_refusal(&error);
                }
                Ok(BatchDone { revision, clock, results, are_reads })
            }
            (None, Some(error)) => Err(error),
            (None, None) => Err(Error::Invalid("the batch is empty; add an operation".into())),
        }
    }
}

impl Completed {
    /// What the values and the elements in the outcome take in memory.
    pub fn memory_bytes(&self) -> usize {
        fn of(outcome: &Outcome) -> usize {
            match outcome {
                Outcome::Collection(result) => result.memory_bytes(),
                Outcome::Txn { results, .. } => results.iter().map(of).sum(),
                outcome => outcome.value_bytes(),
            }
        }
        self.outcome.as_ref().map_or(0, of)
    }

    /// What the outcome takes of the `value_bytes` of [`Frontend::execute`].
    pub(super) fn counted_bytes(&self, overflow: Overflow) -> usize {
        match (&self.outcome, overflow) {
            (Ok(Outcome::Collection(_) | Outcome::Txn { .. }), Overflow::Defer) => {
                self.memory_bytes()
            }
            (Ok(outcome), Overflow::Defer) => outcome.memory_bytes(),
            (Ok(outcome), Overflow::Refuse) => outcome.value_bytes(),
            (Err(_), _) => 0,
        }
    }

    /// Subtracts the values of a result among writes. Only a read fails if they have no room.
    pub(super) fn take_from(&mut self, value_bytes: &mut usize, overflow: Overflow) {
        let bytes = self.counted_bytes(Overflow::Refuse);
        let is_read = matches!(self.outcome, Ok(Outcome::Got(_)));
        if is_read && overflow == Overflow::Refuse && bytes > *value_bytes {
            self.outcome = Err(too_many_values());
        } else {
            *value_bytes = value_bytes.saturating_sub(bytes);
        }
    }

    /// How many elements, numbers and results the outcome has.
    pub fn items(&self) -> usize {
        fn of(outcome: &Outcome) -> usize {
            match outcome {
                Outcome::Collection(result) => result.elements.len() + result.numbers.len(),
                Outcome::Txn { results, .. } => results.iter().map(|one| 1 + of(one)).sum(),
                _ => 0,
            }
        }
        self.outcome.as_ref().map_or(0, of)
    }

    /// What the values and the elements in the outcome take in the answer to a batch.
    fn answer_bytes(&self) -> usize {
        self.outcome.as_ref().map_or(0, Outcome::value_bytes) + self.items() * ELEMENT_FRAME_BYTES
    }

    /// A request that has this error.
    pub fn failed(error: Error) -> Self {
        Self { outcome: Err(error), ttl_clock: UnixMillis::default() }
    }
}

/// The error of a read for which the answer to its batch has no room.
pub fn too_many_values() -> Error {
    Error::ResourceExhausted(format!(
        "the batch's response would exceed {MAX_BATCH_ANSWER_BYTES} bytes of values; get this key \
         in another request, and a large value with its own Get or Look"
    ))
}

/// Whether the command was refused only because of all its operations together.
fn is_too_large(outcome: &Outcome) -> bool {
    matches!(
        outcome,
        Outcome::Rejected(
            Rejection::NoRoom { .. }
                | Rejection::AnswerTooLarge { .. }
                | Rejection::TooCostly { .. }
        )
    )
}

/// The command for these operations, and the number of its outcomes if it has a list of them. With
/// `in_place`, even a single plain write is wrapped in a batch.
fn as_command(items: Vec<BatchItem>, in_place: bool) -> (Operation, Option<usize>) {
    let count = items.iter().map(BatchItem::size).sum();
    if items.iter().any(|item| matches!(item, BatchItem::Read(_))) {
        let mut then = Vec::with_capacity(count);
        for item in items {
            match item {
                BatchItem::Read(read) => then.extend(read.operations()),
                BatchItem::Write(write) => then.push(TxnOperation::Write(write)),
            }
        }
        return (Operation::Txn(Txn { then, independent: true, ..Txn::default() }), Some(count));
    }
    let writes = items.into_iter().filter_map(|item| match item {
        BatchItem::Write(operation) => Some(operation),
        BatchItem::Read(_) => None,
    });
    let mut writes: Vec<_> = writes.collect();
    match writes.pop() {
        Some(Operation::Batch(operations)) if count == 1 => {
            let count = operations.len();
            (Operation::Batch(operations), Some(count))
        }
        Some(only) if count == 1 && !(in_place && only.is_plain()) => (only, None),
        last => {
            writes.extend(last);
            (Operation::Batch(writes), Some(count))
        }
    }
}

/// Turns the outcomes of a command's operations into one for each request of these sizes.
fn by_request(outcomes: Vec<Outcome>, sizes: Option<Vec<usize>>) -> Vec<Outcome> {
    let Some(sizes) = sizes.filter(|sizes| sizes.len() < outcomes.len()) else { return outcomes };
    let mut outcomes = outcomes.into_iter();
    let next = |size| match size {
        1 => outcomes.next(),
        _ => {
            Some(Outcome::Txn { succeeded: true, results: outcomes.by_ref().take(size).collect() })
        }
    };
    sizes.into_iter().filter_map(next).collect()
}

/// The items whose indexes are not in `refused`, which is sorted.
fn without<T>(mut items: Vec<T>, refused: &[(usize, Error)]) -> Vec<T> {
    let (mut places, mut refused) = (0.., refused.iter().peekable());
    if refused.peek().is_some() {
        items.retain(|_| {
            let here = places.next();
            refused.next_if(|(place, _)| Some(*place) == here).is_none()
        });
    }
    items
}

/// Puts each refusal in its place among the results of the others, up to the first missing result.
fn merge(results: Vec<Completed>, refused: Vec<(usize, Error)>) -> Vec<Completed> {
    if refused.is_empty() {
        return results;
    }
    let mut merged = Vec::with_capacity(results.len() + refused.len());
    let mut results = results.into_iter();
    for (place, error) in refused {
        merged.extend(results.by_ref().take(place - merged.len()));
        if merged.len() < place {
            return merged;
        }
        merged.push(Completed::failed(error));
    }
    merged.extend(results);
    merged
}

/// Divides the requests of a gRPC batch into groups, in order. A Take may fill the rest of the
/// answer, so a group has only one.
fn groups(requests: Vec<Request>, has_slow_network: bool) -> VecDeque<RequestBatch> {
    let mut groups: VecDeque<RequestBatch> = VecDeque::new();
    let mut requests = VecDeque::from(requests);
    while let Some(request) = requests.pop_front() {
        let takes =
            matches!(request, Request::Write(Write { operation: Operation::Take { .. }, .. }));
        let request = match groups.back_mut().filter(|group| !(takes && group.takes())) {
            Some(group) => group.add(request, requests.iter(), has_slow_network),
            None => Some(request),
        };
        let Some(mut group) = request.map(RequestBatch::new) else { continue };
        if let Operations::Reads { reads, .. } = &mut group.operations {
            let joins = |next: &&Request| match next {
                Request::Read(read) => read.keyspace == group.keyspace,
                Request::Write(_) => false,
            };
            reads.reserve_exact(requests.iter().take_while(joins).count());
        }
        groups.push_back(group);
    }
    groups
}

/// The error of the requests after a group that failed with `error`.
fn skipped(error: &Error) -> Error {
    if error.applied() == Some(false) {
        return error.clone();
    }
    Error::Unavailable("skipped, because an earlier operation of the batch failed".to_owned())
}
