//! [`Frontend`]: the operations that every protocol offers, on top of [`Cache`].
//!
//! A protocol translates its messages into [requests](super::request) and calls the frontend. The
//! frontend resolves the keyspace's name, retries where a keyspace was replaced meanwhile, and
//! counts hits, misses and refusals.
//!
//! More of its methods are in `operations`, `txn` and `cross_shard`.

use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt;
use tokio::time::Instant;

use super::{
    BatchResult, Cache, Completed, Consistency, Ctx, DeletionWatch, Overflow, TxnResult, ValuePart,
    cross_shard::reads::{ReadAnywhere, ValueAllowance},
    operations::scan_views::ScanViews,
    queries::{GetValues, TypedAnswer, TypedQuery, Values, ask, typed},
    request::{KeyspaceName, NO_KEYSPACE, Read, ReadScope, Write},
    response::{accepted, only, wrong_answer},
    route,
    txn::{batch_queues::BatchQueues, retry_queue::RetryQueues},
};
use crate::{
    admission::WorkQuota,
    error::{Bounded, Error, Rejection, Result},
    observe::{Limit, Metrics},
    state::{
        Answer, Applied, Command, DEFAULT_KEYSPACE_NAME, Operation, Outcome, Query, ValueLimit,
        Versioned, WriteNumber, database_id, is_database,
    },
    time::UnixMillis,
};

/// A cache, as protocols use it.
pub struct Frontend {
    pub(crate) cache: Arc<dyn Cache>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) views: Arc<ScanViews>,
    /// Each caller that waits for changes holds a clone, so the reference count is their number.
    pub(crate) waiting: Arc<()>,
    pub(crate) retry_queues: RetryQueues,
    pub(crate) batch_queues: BatchQueues,
}

/// The answer to a [`Read`].
#[derive(Debug)]
pub struct GetResult {
    /// The state's revision.
    pub revision: u64,
    /// The replicated clock at that revision.
    pub clock: UnixMillis,
    /// The time from which the key's remaining TTL counts.
    pub ttl_clock: UnixMillis,
    /// The value; `None` if the key does not exist.
    pub found: Option<Versioned>,
}

impl Frontend {
    /// A frontend whose scans may keep up to `scan_view_bytes` of replaced data in memory.
    pub fn new(cache: Arc<dyn Cache>, metrics: Arc<Metrics>, scan_view_bytes: u64) -> Self {
        Self {
            cache,
            metrics,
            views: ScanViews::new(scan_view_bytes),
            waiting: Arc::default(),
            retry_queues: RetryQueues::default(),
            batch_queues: BatchQueues::default(),
        }
    }

    /// Runs a query that belongs to no keyspace.
    ///
    /// # Errors
    /// As [`Cache::read`].
    pub async fn query<Q: TypedQuery>(
        &self,
        query: Q,
        ctx: Ctx,
    ) -> Result<TypedAnswer<Q::Response>> {
        self.query_with(query, Consistency::Linearizable, ctx).await
    }

    /// The same with a consistency of the caller's choice.
    ///
    /// # Errors
    /// As [`Cache::read`].
    pub async fn query_with<Q: TypedQuery>(
        &self,
        query: Q,
        consistency: Consistency,
        ctx: Ctx,
    ) -> Result<TypedAnswer<Q::Response>> {
        ask(&*self.cache, query, consistency, ctx).await
    }

    /// Runs an operation that belongs to no keyspace.
    ///
    /// # Errors
    /// As [`Cache::write`], and if the state rejects the operation.
    pub async fn command(&self, operation: Operation, ctx: Ctx) -> Result<Applied> {
        accepted(self.cache.write(Command::new(operation), ctx).await?)
    }

    /// Fails if the caller has no permission at all in a keyspace. Such a caller must not keep a
    /// batch busy.
    ///
    /// # Errors
    /// As [`Cache::keyspace`].
    pub async fn check_keyspace(&self, keyspace: &KeyspaceName, ctx: Ctx) -> Result<()> {
        if !self.cache.permissions().allows_all(ctx) {
            self.cache.keyspace(keyspace.other().unwrap_or(DEFAULT_KEYSPACE_NAME), ctx).await?;
        }
        Ok(())
    }

    /// Has the leader of a keyspace's shard run transactions in its next batch. If the keyspace is
    /// spread, the shard is that of `partition`. `caller` is the write's exactly-once number, if a
    /// node of another shard has sent it.
    ///
    /// # Errors
    /// As [`Cache::run_on_leader`].
    pub async fn run_on_leader(
        &self,
        keyspace: &KeyspaceName,
        partition: u8,
        commands: Bytes,
        caller: Option<WriteNumber>,
        ctx: Ctx,
    ) -> Result<TxnResult> {
        // A write from another shard is not forwarded again: its node looks for the outcome here.
        if let Some(router) = self.sharded().filter(|_| caller.is_none()) {
            let id = self.keyspace(keyspace, ctx).await?;
            let elsewhere = router.run_elsewhere(id, partition, &commands, ctx);
            if let Some(ran) = Box::pin(elsewhere).await? {
                return Ok(ran);
            }
        }
        self.cache.run_on_leader(commands, caller, ctx).await
    }

    /// Changes or drops a keyspace.
    ///
    /// # Errors
    /// As [`Cache::write`], and if the state rejects the change.
    pub async fn change_keyspace(&self, write: Write, ctx: Ctx) -> Result<Applied> {
        // Refuses an invalid change even if the keyspace does not exist. The rules differ only
        // between "default" and the others, so any other number will do.
        let keyspace = u32::from(write.keyspace.other().is_some());
        Command { keyspace, ..Command::new(write.operation.clone()) }.validate()?;
        let (changed, drops) = (write.keyspace.clone(), write.operation == Operation::DropKeyspace);
        let begun = Instant::now();
        let done = self.write(write, ctx).await.and_then(|(_, applied)| accepted(applied));
        let is_missing = done.as_ref().is_err_and(is_no_keyspace);
        // A numbered database has no settings of its own. This call fails with the error that says
        // so.
        if is_missing && !drops && changed.other().and_then(database_id).is_some() {
            self.created_keyspace(&changed, ctx.remaining(begun)).await?;
        }
        // A client that retries a drop takes `NoKeyspace` to mean that the drop is complete. So
        // first finish it on all shards.
        if is_missing
            && let Some(name) = changed.other().filter(|_| drops)
            && let Some(router) = self.sharded()
        {
            Box::pin(router.finish_drop(name, ctx.remaining(begun))).await?;
        }
        done
    }

    /// Writes, and returns the keyspace's number with the result.
    ///
    /// If the keyspace was dropped and created again meanwhile, the write is retried once in the
    /// new one, after this node has caught up with the leader. A write of a session is not retried,
    /// because the state keeps its first outcome. The exception is a write to a numbered database,
    /// which a keyspace may have adopted.
    ///
    /// # Errors
    /// As [`Cache::write`], [`Rejection::NoKeyspace`], and [`Rejection::CrossSlot`].
    pub async fn write(&self, write: Write, ctx: Ctx) -> Result<(u32, Applied)> {
        match self.check_slots(&write.keyspace, &write.operation, ctx) {
            Ok(()) => self.write_in_any_slots(write, ctx).await,
            Err(refusal) if write.session.is_none() => Err(refusal),
            Err(refusal) => Box::pin(self.outcome_before_spread(write, refusal, ctx)).await,
        }
    }

    /// The outcome of a write in a session that breaks the slot rule. An earlier attempt may have
    /// been applied before the keyspace was spread.
    ///
    /// # Errors
    /// `refusal` if none was.
    async fn outcome_before_spread(
        &self,
        Write { keyspace, session, operation }: Write,
        refusal: Error,
        ctx: Ctx,
    ) -> Result<(u32, Applied)> {
        let (begun, id) = (Instant::now(), self.keyspace(&keyspace, ctx).await?);
        // Without a keyspace it changes nothing, and gets the outcome that the session has kept.
        let command = Command { keyspace: NO_KEYSPACE, session, ..Command::new(operation) };
        match self.cache.write(command, ctx.remaining(begun)).await {
            Err(error) if is_no_keyspace(&error) => Err(refusal),
            Ok(Applied { outcome: Outcome::Rejected(Rejection::NoKeyspace), .. }) => Err(refusal),
            written => Ok((id, written?)),
        }
    }

    /// As `write`, for a caller that has already checked the hash slots (`check_slots`).
    pub fn write_in_any_slots(
        &self,
        write: Write,
        ctx: Ctx,
    ) -> impl Future<Output = Result<(u32, Applied)>> {
        Self::write_to(&*self.cache, write, ctx)
    }

    /// As `write_in_any_slots`, for a task that outlives its request and has only the cache.
    pub(crate) fn write_to(
        cache: &dyn Cache,
        Write { keyspace, session, operation }: Write,
        ctx: Ctx,
    ) -> impl Future<Output = Result<(u32, Applied)>> {
        let Ctx { restored_metadata, .. } = ctx;
        let command = Command { session, restored_metadata, ..Command::new(operation) };
        Self::write_command(cache, keyspace, command, ctx)
    }

    /// Resolves the keyspace's name, and writes `command` there. Retries as `write` describes.
    async fn write_command(
        cache: &dyn Cache,
        name: KeyspaceName,
        mut command: Command,
        ctx: Ctx,
    ) -> Result<(u32, Applied)> {
        let Some(name) = name.other() else { return Ok((0, cache.write(command, ctx).await?)) };
        let (begun, session) = (Instant::now(), command.session);
        let keyspace = match cache.keyspace(name, ctx).await {
            // An earlier attempt may have been applied before the keyspace was dropped. The
            // session in the state knows.
            Err(error) if session.is_some() && is_no_keyspace(&error) => NO_KEYSPACE,
            found => found?,
        };
        command.keyspace = keyspace;
        let again = (session.is_none() || is_database(keyspace)).then(|| command.clone());
        let written = cache.write(command, ctx.remaining(begun)).await;
        let gone = match &written {
            Ok(applied) => applied.outcome == Outcome::Rejected(Rejection::NoKeyspace),
            Err(error) => is_no_keyspace(error),
        };
        let Some(again) = again.filter(|_| gone) else { return Ok((keyspace, written?)) };
        // This read only makes the node catch up with the leader.
        cache.read(Query::Limits, Consistency::Linearizable, ctx.remaining(begun)).await?;
        let current = cache.keyspace(name, ctx.remaining(begun)).await?;
        if current == keyspace {
            return Ok((keyspace, written?));
        }
        let again = Command { keyspace: current, ..again };
        Ok((current, cache.write(again, ctx.remaining(begun)).await?))
    }

    /// Reads, and returns the keyspace's number with the answer.
    ///
    /// If the keyspace was dropped meanwhile, its name is resolved once more.
    ///
    /// # Errors
    /// As [`Cache::read`], and [`Rejection::NoKeyspace`].
    pub async fn read(
        &self,
        name: &KeyspaceName,
        query: impl Fn(u32) -> Query,
        consistency: Consistency,
        ctx: Ctx,
    ) -> Result<(u32, Answer)> {
        let cache = &self.cache;
        let Some(name) = name.other() else {
            return Ok((0, cache.read(query(0), consistency, ctx).await?));
        };
        let begun = Instant::now();
        let keyspace = cache.keyspace(name, ctx).await?;
        let read = cache.read(query(keyspace), consistency, ctx.remaining(begun)).await;
        if !read.as_ref().is_err_and(is_no_keyspace) {
            return Ok((keyspace, read?));
        }
        let current = cache.keyspace(name, ctx.remaining(begun)).await?;
        Ok((current, cache.read(query(current), consistency, ctx.remaining(begun)).await?))
    }

    /// As `read`, for a query whose type names its response.
    pub fn read_typed<Q: TypedQuery>(
        &self,
        name: &KeyspaceName,
        query: impl Fn(u32) -> Q,
        consistency: Consistency,
        ctx: Ctx,
    ) -> impl Future<Output = Result<(u32, TypedAnswer<Q::Response>)>> {
        let read = self.read(name, move |id| query(id).into_query(), consistency, ctx);
        read.map(|read| read.and_then(|(id, answer)| Ok((id, typed::<Q>(answer)?))))
    }

    /// As `read_typed`, but linearizable, and if possible of the state at the time of the call.
    ///
    /// # Errors
    /// As [`Frontend::read`].
    pub async fn read_at_call<Q: TypedQuery>(
        &self,
        name: &KeyspaceName,
        query: impl Fn(u32) -> Q,
        ctx: Ctx,
    ) -> Result<TypedAnswer<Q::Response>> {
        let query = move |id| query(id).into_query();
        let read = self.cache.read_at_call(query(self.keyspace(name, ctx).await?), ctx).await;
        if !read.as_ref().is_err_and(is_no_keyspace) {
            return typed::<Q>(read?);
        }
        typed::<Q>(self.read(name, query, Consistency::Linearizable, ctx).await?.1)
    }

    /// The number of a keyspace.
    ///
    /// # Errors
    /// As [`Cache::keyspace`].
    pub async fn keyspace(&self, name: &KeyspaceName, ctx: Ctx) -> Result<u32> {
        match name.other() {
            Some(name) => self.cache.keyspace(name, ctx).await,
            None => Ok(0),
        }
    }

    /// Reads one key.
    ///
    /// # Errors
    /// As [`Frontend::read`].
    pub async fn get(&self, read: Read, ctx: Ctx) -> Result<GetResult> {
        let Read { keyspace, key, consistency, .. } = read;
        let query = |keyspace| GetValues { keyspace, keys: vec![key.clone()] };
        let (begun, mut left) = (Instant::now(), ctx);
        let read = route!(
            self.read_typed(&keyspace, query, consistency, left).await.map(ReadAnywhere::Here),
            shard => {
                let one = (key.clone(), None, ValuePart::Whole).into();
                let (of, reads) = (ReadScope { keyspace: &keyspace, consistency }, [&one]);
                // One value has a limit of its own.
                let (mut all, mut work) = (usize::MAX, WorkQuota::default());
                let limit = ValueAllowance { value_bytes: &mut all, overflow: Overflow::Refuse };
                let read = self.read_elsewhere(shard, of, &reads, limit, &mut work, left);
                let done = Box::pin(read).await?;
                left = ctx.remaining(begun);
                Ok(done.map(ReadAnywhere::Elsewhere))
            }
        );
        let (keyspace, answer) = match read? {
            ReadAnywhere::Here(read) => read,
            ReadAnywhere::Elsewhere(done) => return got_elsewhere(done),
        };
        let TypedAnswer { revision, clock, found: Values { values, elements } } = answer;
        let found = only(values)?.map(|found| found.whole(elements.get(&0)));
        Ok(self.got(keyspace, revision, clock, found))
    }

    /// The answer to a read. Counts a hit or a miss.
    pub(crate) fn got(
        &self,
        keyspace: u32,
        revision: u64,
        clock: UnixMillis,
        found: Option<Versioned>,
    ) -> GetResult {
        let hit = u64::from(found.is_some());
        self.metrics.reads.count(keyspace, hit, 1 - hit);
        let expires = found.as_ref().is_some_and(|found| found.deadline.is_some());
        let ttl_clock = if expires { self.ttl_clock(clock) } else { clock };
        GetResult { revision, clock, ttl_clock, found }
    }

    /// The time from which remaining TTLs count, for a read answered at `clock`.
    ///
    /// The replicated clock stands still while nothing is written, so this estimates its current
    /// value.
    pub fn ttl_clock(&self, clock: UnixMillis) -> UnixMillis {
        self.cache.replica().now().map_or(clock, |now| now.max(clock))
    }

    /// How far the date is ahead of the replicated clock, in milliseconds. Absolute times of
    /// clients count by the date.
    pub fn date_ahead_ms(&self) -> i64 {
        self.cache.replica().date_ahead_ms()
    }

    /// The same for the shard of a key.
    pub fn date_ahead_ms_of(&self, keyspace: &KeyspaceName, key: &[u8]) -> i64 {
        let elsewhere = self.sharded().and_then(|router| router.date_ahead_ms(keyspace, key));
        elsewhere.unwrap_or_else(|| self.date_ahead_ms())
    }

    /// The limit for new values on this shard. It needs a lock, so only large requests ask.
    pub fn value_limit(&self) -> ValueLimit {
        self.cache.replica().value_limit()
    }

    /// See [`ReplicaInfo::has_slow_network`](super::ReplicaInfo::has_slow_network).
    pub fn has_slow_network(&self) -> bool {
        self.cache.replica().has_slow_network()
    }

    /// A new watch for deletions of keys. `None` until the node runs.
    pub fn deletion_watch(&self) -> Option<DeletionWatch> {
        self.cache.replica().deletions().cloned().map(DeletionWatch::new)
    }

    /// Counts the write if `error` says that the state refused it at a limit.
    pub fn count_refusal(&self, error: &Error) {
        let Error::Rejected(rejection) = error else { return };
        let rejection =
            if let Rejection::Txn { rejection, .. } = rejection { rejection } else { rejection };
        self.metrics.refused_at(match rejection {
            Rejection::NoRoom { .. } => Limit::Cap,
            Rejection::TooMany { what: Bounded::Sessions, .. } => Limit::Sessions,
            Rejection::TooMany { what: Bounded::SessionOutcomes, .. } => Limit::SessionOutcomes,
            Rejection::TooMany { what: Bounded::SessionBytes, .. } => Limit::SessionBytes,
            Rejection::TooMany { what: Bounded::Keyspaces, .. } => Limit::Keyspaces,
            Rejection::TooMany { what: Bounded::ClaimBytes, .. } => Limit::ClaimBytes,
            _ => return,
        });
    }
}

/// The answer of another shard to the read of one key.
fn got_elsewhere(
    BatchResult { revision, clock, mut results, .. }: BatchResult,
) -> Result<GetResult> {
    let Completed { outcome, ttl_clock } = results.pop().ok_or_else(wrong_answer)?;
    let Outcome::Got(found) = outcome? else { return Err(wrong_answer()) };
    Ok(GetResult { revision, clock, ttl_clock, found })
}

fn is_no_keyspace(error: &Error) -> bool {
    *error == Error::Rejected(Rejection::NoKeyspace)
}
