//! Solo transactions: each runs on its own copy of the keyspace, outside any batch.
//!
//! This is the route for long work, which would delay a whole [batch](super::batch), and for
//! transactions that only read. They run on a node of the keyspace's shard: the client's node, or
//! the node whose proxy session serves a client of another shard.
//!
//! A transaction runs on a frozen copy, and proposes its writes with its read set as the condition.
//! After a conflict, it waits in a retry queue and runs again.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, timeout_at};

use super::{checked::CheckedTxn, reach::Reach, retry_queue::QueueKey};
use crate::{
    admission::{ITEM_BYTES, WorkQuota, offload, too_long, transfer_time},
    error::{Error, Rejection, Result},
    planted::{self, Bug},
    raft::number_forwarded,
    service::{
        Consistency, Ctx,
        frontend::Frontend,
        outcomes::{Accepted, CommitOutcome},
        queries::FreezePartitions,
        request::KeyspaceName,
    },
    shortcuts::Shortcut,
    state::{
        Command, Compare, DEFAULT_KEYSPACE_NAME, Extent, MAX_BATCH_BYTES, Operation, OptimisticTxn,
        Outcome, PartitionSet, ResultDigest, View, WriteNumber, partition,
    },
    time::UnixMillis,
};

/// A transaction that a node of another shard has numbered, so that its answer enters the log.
pub struct ForwardedTxn<'a, T> {
    /// The number.
    pub caller: WriteNumber,
    /// Encodes the transaction's result as its answer, which is not empty.
    pub answer: &'a (dyn Fn(&T) -> Bytes + Sync),
}

/// The result of one run of a transaction.
enum CommitResult<T> {
    /// The revision after the writes, or 0 without any, and what the transaction returned.
    Committed(u64, T),
    /// Another client writes a key of this read set.
    Conflict(Vec<Compare>),
}

/// Asserts in a debug build that apply has given the results of the copy.
pub(super) fn assert_repeated(digest: Option<ResultDigest>, results: &[Outcome]) {
    debug_assert!(
        digest.is_none_or(|digest| digest.into_results() == results),
        "a transaction has stored something else than it replies"
    );
}

/// One attempt of a solo transaction.
struct Attempt<'a> {
    /// The keyspace and the role, which name the retry queues.
    group: &'a QueueKey,
    reach: &'a Reach,
    /// Whether the transaction is the head of its retry queue.
    is_head: bool,
}

impl Frontend {
    /// Runs `transaction` on a copy of the keyspace, and proposes its write set. After a conflict,
    /// nothing is applied, and `transaction` runs again on the new state. `transaction` also gets
    /// the time from which remaining TTLs count.
    ///
    /// The caller's permissions are checked at each key. If one is missing, nothing is applied.
    ///
    /// If `work` [must wait](WorkQuota::must_wait) afterwards, nothing was applied, and the caller
    /// must run the transaction again.
    ///
    /// Returns the revision after the writes, or 0 if there were none, with what `transaction`
    /// returned.
    ///
    /// # Errors
    /// As [`Frontend::write`], and `ResourceExhausted` if conflicts last until the deadline.
    pub async fn run_solo<T>(
        &self,
        keyspace: &KeyspaceName,
        reach: &Reach,
        transaction: impl Fn(&mut CheckedTxn<'_>, UnixMillis) -> T,
        forwarded: Option<ForwardedTxn<'_, T>>,
        work: &mut WorkQuota,
        ctx: Ctx,
    ) -> Result<(u64, T)> {
        let begun = Instant::now();
        self.admit_solo(keyspace, ctx).await?;
        let key = (keyspace.clone(), ctx.role);
        let forwarded = forwarded.as_ref();
        let attempt = |is_head| Attempt { group: &key, reach, is_head };
        let first = self.run_once(attempt(false), &transaction, forwarded, work, ctx);
        let read_set = match first.await? {
            CommitResult::Committed(revision, done) => return Ok((revision, done)),
            CommitResult::Conflict(read_set) => read_set,
        };
        let contended = || {
            let why = "other clients kept changing the same keys, they kept expiring, or commits \
                       are slow; nothing was applied; try again";
            Error::ResourceExhausted(why.into())
        };
        work.forget_attempt();
        let ctx = work.extend(ctx);
        let queue = match Shortcut::RetryQueue.is_on() {
            true => self.retry_queues.join(&key, &read_set),
            false => Default::default(),
        };
        let head = timeout_at(ctx.remaining(begun).write_deadline().begin_by, queue.head.lock());
        let _head = head.await.map_err(|_| contended())?;
        while ctx.remaining(begun).has_time_to_commit() {
            let ctx = ctx.remaining(begun);
            let retried = self.run_once(attempt(true), &transaction, forwarded, work, ctx);
            if let CommitResult::Committed(revision, done) = retried.await? {
                return Ok((revision, done));
            }
            work.forget_attempt();
        }
        Err(contended())
    }

    /// As [`Frontend::run_solo`] for a transaction that only reads, on a copy with this
    /// consistency. That saves a follower the round trip for the lease. `None` if the transaction
    /// writes after all.
    ///
    /// # Errors
    /// As [`Frontend::read`].
    pub async fn read_solo<T>(
        &self,
        keyspace: &KeyspaceName,
        reach: &Reach,
        consistency: Consistency,
        transaction: impl Fn(&mut CheckedTxn<'_>, UnixMillis) -> T,
        work: &mut WorkQuota,
        ctx: Ctx,
    ) -> Result<Option<T>> {
        let (optimistic, done) =
            self.run_unproposed(keyspace, reach, consistency, transaction, work, ctx).await?;
        Ok(work.enter(|| optimistic.into_txn().is_none()).then_some(done))
    }

    /// The present state of the keys, as conditions that hold until a key is written.
    ///
    /// # Errors
    /// As [`Frontend::read`], and if the caller may not read a key.
    pub async fn read_set(
        &self,
        keyspace: &KeyspaceName,
        keys: &[Bytes],
        work: &mut WorkQuota,
        ctx: Ctx,
    ) -> Result<Vec<Compare>> {
        let read = |txn: &mut CheckedTxn<'_>, _| {
            keys.iter().try_for_each(|key| txn.get(key).map(drop))?;
            Ok(txn.watched().collect())
        };
        let (reach, consistency) = (Reach::of(keys), Consistency::Linearizable);
        let (optimistic, read_set) =
            self.run_unproposed(keyspace, &reach, consistency, read, work, ctx).await?;
        work.enter(|| drop(optimistic));
        read_set
    }

    /// Runs a transaction on a new copy, and returns the copy with the result.
    async fn run_unproposed<T>(
        &self,
        keyspace: &KeyspaceName,
        reach: &Reach,
        consistency: Consistency,
        transaction: impl Fn(&mut CheckedTxn<'_>, UnixMillis) -> T,
        work: &mut WorkQuota,
        ctx: Ctx,
    ) -> Result<(OptimisticTxn, T)> {
        self.admit_solo(keyspace, ctx).await?;
        let (id, view) = self.frozen_within(keyspace, reach, consistency, ctx).await?;
        work.begin_attempt().await;
        let mut optimistic = OptimisticTxn::new(view);
        let done = self.run_on_copy(id, reach, &mut optimistic, transaction, work, ctx)?;
        Ok((optimistic, done))
    }

    /// Refuses a role without any permission in "default", so that it cannot keep the node busy.
    /// For other keyspaces, the lookup of the name does that.
    pub(super) async fn admit_solo(&self, keyspace: &KeyspaceName, ctx: Ctx) -> Result<()> {
        if keyspace.other().is_none() {
            self.cache.keyspace(DEFAULT_KEYSPACE_NAME, ctx).await?;
        }
        Ok(())
    }

    /// Runs a transaction once. Unless it is the head of its retry queue, it does not overtake that
    /// queue.
    ///
    /// The first copy is as fresh as the leader's lease. That is enough for writes, because the log
    /// checks their read set. A quorum confirms any other result. Long work runs only once, and a
    /// retry must not see the same copy again, so their copies are confirmed at the beginning.
    async fn run_once<T>(
        &self,
        Attempt { group, reach, is_head }: Attempt<'_>,
        transaction: &impl Fn(&mut CheckedTxn<'_>, UnixMillis) -> T,
        forwarded: Option<&ForwardedTxn<'_, T>>,
        work: &mut WorkQuota,
        ctx: Ctx,
    ) -> Result<CommitResult<T>> {
        let (begun, keyspace, before) = (Instant::now(), &group.0, work.extend(ctx).timeout);
        let mut consistency =
            if is_head || work.is_long() { Consistency::Linearizable } else { Consistency::Lease };
        let (id, optimistic, done) = loop {
            let (id, view) =
                self.frozen_within(keyspace, reach, consistency, ctx.remaining(begun)).await?;
            work.begin_attempt().await;
            let mut optimistic = OptimisticTxn::new(view);
            let done = self.run_on_copy(id, reach, &mut optimistic, transaction, work, ctx)?;
            if consistency == Consistency::Linearizable {
                break (id, optimistic, done);
            }
            // The log checks what is in the read set, and only if the transaction writes. Otherwise
            // the transaction runs again, or a quorum confirms what it has read.
            consistency = Consistency::Linearizable;
            if !optimistic.is_complete() {
                continue;
            }
            let only_reads = !optimistic.needs_commit();
            let found: Vec<_> = if only_reads { optimistic.read().collect() } else { Vec::new() };
            let left = work.extend(ctx).remaining(begun);
            if !only_reads || self.read_set_holds(keyspace, &found, left).await? {
                break (id, optimistic, done);
            }
        };
        // Scripts can extend the deadline. Add only the extension from this attempt.
        let ctx = Ctx { timeout: ctx.timeout + (work.extend(ctx).timeout - before), ..ctx };
        // `into_txn` frees the copies of the written values. Without writes, the result stands even
        // if the deadline has passed.
        let digest = optimistic.digest();
        let txn = work.enter(|| {
            let txn = if is_head { optimistic.into_retried_txn() } else { optimistic.into_txn() };
            txn.map(|txn| crate::admission::quota::keep().map(|()| txn))
        });
        let Some(txn) = txn.transpose()? else { return Ok(CommitResult::Committed(0, done)) };
        if ctx.remaining(begun).timeout.is_zero()
            || is_head && !ctx.remaining(begun).has_time_to_commit()
        {
            // A retry has lost its time to conflicts. A first attempt has taken too long itself.
            let conflict = is_head.then_some(CommitResult::Conflict(txn.compares));
            return conflict.ok_or_else(|| too_long(ctx.timeout));
        }
        if !is_head && self.retry_queues.overlaps(group, &txn.compares) {
            return Ok(CommitResult::Conflict(txn.compares));
        }
        let found = txn.compares.clone();
        let operation = Operation::Txn(txn);
        // A short command may write much, so a large write gets more time, unless a node of another
        // shard is the caller: that node would not wait longer.
        let waits = !work.is_for_caller() && operation.payload_bytes() > MAX_BATCH_BYTES;
        let more = if waits { transfer_time(operation.payload_bytes()) } else { Duration::ZERO };
        let ctx = Ctx { timeout: ctx.timeout + more, ..ctx };
        // By its id: the read set says nothing about a keyspace that has got the name since.
        let mut command = Command { keyspace: id, ..Command::new(operation) };
        if let Some(ForwardedTxn { caller, answer }) = forwarded {
            number_forwarded(&mut command, *caller, answer(&done));
        }
        let applied = self.cache.write(command, ctx.remaining(begun)).await;
        let Accepted { revision, outcome: CommitOutcome { succeeded, results }, .. } =
            match applied.and_then(|applied| Accepted::of(applied, None)) {
                // The next attempt resolves the name again.
                Err(Error::Rejected(Rejection::NoKeyspace)) => {
                    return Ok(CommitResult::Conflict(found));
                }
                accepted => accepted?,
            };
        if !succeeded {
            return Ok(CommitResult::Conflict(found));
        }
        assert_repeated(digest, &results);
        Ok(CommitResult::Committed(revision, done))
    }

    /// Runs a transaction on a copy, and checks its caller's permissions. An error that aborts the
    /// transaction is returned even if `transaction` has ignored it.
    pub(super) fn run_on_copy<T>(
        &self,
        id: u32,
        reach: &Reach,
        optimistic: &mut OptimisticTxn,
        transaction: impl FnOnce(&mut CheckedTxn<'_>, UnixMillis) -> T,
        work: &mut WorkQuota,
        ctx: Ctx,
    ) -> Result<T> {
        let check =
            |part: &Extent<'_>, right| self.cache.permissions().check_right(id, part, right, ctx);
        let (now, mut aborted) = (optimistic.clock(), None);
        let done = work.run(|| {
            let txn = CheckedTxn::new(optimistic, &check, &mut aborted);
            transaction(&mut txn.within(reach).at(self), now)
        });
        aborted.map_or(done, Err)
    }

    /// Whether a read set still holds, by a linearizable read.
    pub(crate) async fn read_set_holds(
        &self,
        keyspace: &KeyspaceName,
        found: &[Compare],
        ctx: Ctx,
    ) -> Result<bool> {
        let is_spread = self.partition_map(keyspace).is_some();
        let partitions = match is_spread {
            true if found.is_empty() => return Ok(true),
            true => found.iter().map(|compare| partition(&compare.key)).collect(),
            false => PartitionSet::ALL,
        };
        let view = self.frozen(keyspace, Some(partitions), Consistency::Linearizable, ctx).await;
        let (id, view) = match view {
            // The next attempt finds out where the partitions are.
            Err(error) if error.apart().is_some() => return Ok(false),
            view => view?,
        };
        let mut optimistic = OptimisticTxn::new(view);
        Ok(offload(found.len() * ITEM_BYTES, || {
            found.iter().all(|compare| optimistic.holds(compare)) && self.are_untouched(id, found)
        }))
    }

    /// Whether the applied history of changes has no write that fails a condition of `WATCH`.
    pub(super) fn are_untouched(&self, keyspace: u32, compares: &[Compare]) -> bool {
        !compares.iter().any(Compare::needs_history)
            || self.cache.replica().are_untouched(keyspace, compares)
    }

    /// A frozen copy with the partitions that `reach` needs, and the keyspace's id.
    async fn frozen_within(
        &self,
        keyspace: &KeyspaceName,
        reach: &Reach,
        consistency: Consistency,
        ctx: Ctx,
    ) -> Result<(u32, View)> {
        let (id, view) = self.frozen(keyspace, Some(reach.partitions()), consistency, ctx).await?;
        // The view of a gathered keyspace has all partitions. Hide the others, which the caller may
        // read in another request.
        Ok((id, if let Reach::Partitions(only) = reach { view.within(*only) } else { view }))
    }

    /// The keyspace's id, and a frozen copy whose TTLs count from now. If keys must share a hash
    /// slot, the copy has only `partitions`; with `None`, all that this shard serves.
    pub async fn frozen(
        &self,
        keyspace: &KeyspaceName,
        partitions: Option<PartitionSet>,
        consistency: Consistency,
        ctx: Ctx,
    ) -> Result<(u32, View)> {
        let query = |keyspace| FreezePartitions { keyspace, partitions };
        let (id, answer) = self.read_typed(keyspace, query, consistency, ctx).await?;
        let view = answer.found;
        // The view's clock stands still while nothing is written, but TTLs must count from now.
        let now = self.ttl_clock(view.clock());
        if planted::has(Bug::TwoClocks) {
            return Ok((id, view.at(now)));
        }
        Ok((id, view.counting_ttls_from(now)))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    };

    use async_trait::async_trait;
    use futures::future::join_all;
    use parking_lot::Mutex;
    use tokio::task::yield_now;

    use super::*;
    use crate::{
        observe::Metrics,
        service::{Cache, Permissions, ReplicaInfo},
        state::{
            Answer, Applied, Condition, FEATURE_LEVEL, Found, LogPosition, MAX_BATCH_BYTES,
            Machine, Policy, Query, Right, Stamp, Test, TouchCondition, Ttl, TtlChange, ValueType,
        },
    };

    /// The state of a node.
    #[derive(Clone, Default)]
    pub(crate) struct Node {
        pub(crate) machine: Arc<Mutex<Machine>>,
        /// Whether reads from the lease see none of the writes, as if the assumptions about clocks
        /// did not hold.
        pub(crate) was_suspended: bool,
        pub(crate) writes: Arc<AtomicUsize>,
        /// The estimate of the present time.
        now: UnixMillis,
        /// There is no room for this key.
        pub(crate) full_at: Bytes,
        /// Nobody has a right to this key.
        hidden: Bytes,
    }

    impl Node {
        pub(crate) fn open() -> Self {
            let node = Self::default();
            node.apply(Operation::Open);
            node
        }

        pub(crate) fn apply(&self, operation: Operation) -> Applied {
            self.apply_in(0, operation)
        }

        fn apply_in(&self, keyspace: u32, operation: Operation) -> Applied {
            let mut machine = self.machine.lock();
            let index = machine.last_applied().map_or(0, |last| last.index + 1);
            let commands = vec![Command { keyspace, ..Command::new(operation) }];
            machine.apply(LogPosition { term: 1, index }, &Stamp::default(), commands).remove(0)
        }

        pub(crate) fn frontend(&self) -> Frontend {
            Frontend::new(Arc::new(self.clone()), Arc::new(Metrics::new("", [])), 0)
        }
    }

    #[async_trait]
    impl Cache for Node {
        async fn write(&self, command: Command, _: Ctx) -> Result<Applied> {
            self.writes.fetch_add(1, Relaxed);
            yield_now().await;
            if let Operation::Txn(txn) = &command.operation
                && txn.then.iter().any(|one| one.keys().any(|key| *key == self.full_at))
            {
                let outcome = Outcome::Rejected(Rejection::NoRoom { needed: 1, cap: 0 });
                return Ok(Applied { revision: 0, clock: UnixMillis(0), outcome });
            }
            Ok(self.apply_in(command.keyspace, command.operation))
        }

        async fn read(&self, query: Query, consistency: Consistency, _: Ctx) -> Result<Answer> {
            let is_old = self.was_suspended && consistency == Consistency::Lease;
            let node = if is_old { Self::open() } else { self.clone() };
            Ok(node.machine.lock().read(&query))
        }

        async fn keyspace(&self, name: &str, _: Ctx) -> Result<u32> {
            self.machine.lock().resolve(name).ok_or_else(|| Rejection::NoKeyspace.into())
        }

        fn replica(&self) -> &dyn ReplicaInfo {
            self
        }

        fn permissions(&self) -> &dyn Permissions {
            self
        }
    }

    impl Permissions for Node {
        fn check_right(&self, _: u32, part: &Extent<'_>, _: Right, _: Ctx) -> Result<()> {
            match *part == Extent::key(&self.hidden) {
                true => Err(Error::PermissionDenied("hidden".into())),
                false => Ok(()),
            }
        }
    }

    impl ReplicaInfo for Node {
        fn now(&self) -> Option<UnixMillis> {
            Some(self.now)
        }

        fn are_untouched(&self, keyspace: u32, compares: &[Compare]) -> bool {
            self.machine.lock().are_untouched(keyspace, compares)
        }
    }

    pub(crate) fn visit() -> Operation {
        Operation::Increment { key: "visits".into(), delta: 1, initial: 0, ttl_ms: None }
    }

    #[tokio::test]
    async fn nothing_depends_on_the_lease() {
        let node = Node { was_suspended: true, ..Node::open() };
        node.apply(visit());
        let (frontend, keyspace, ctx) = (node.frontend(), KeyspaceName::default(), Ctx::default());
        let exists = |optimistic: &mut CheckedTxn<'_>, _| optimistic.get(&"visits".into()).unwrap();
        assert!(
            frontend
                .run_solo(&keyspace, &Reach::NoKeys, exists, None, &mut WorkQuota::default(), ctx)
                .await
                .unwrap()
                .1
                .is_some()
        );
        let keys = |optimistic: &mut CheckedTxn<'_>, _| optimistic.keys().unwrap();
        assert_eq!(
            frontend
                .run_solo(&keyspace, &Reach::NoKeys, keys, None, &mut WorkQuota::default(), ctx)
                .await
                .unwrap()
                .1,
            1
        );
        let count = |optimistic: &mut CheckedTxn<'_>, _| optimistic.write(visit()).unwrap();
        let (revision, outcome) = frontend
            .run_solo(&keyspace, &Reach::NoKeys, count, None, &mut WorkQuota::default(), ctx)
            .await
            .unwrap();
        assert!(matches!(outcome, Outcome::Incremented { value: 2, .. }), "{outcome:?}");
        assert_eq!(revision, 2);
    }

    #[tokio::test]
    async fn times_to_live_count_from_now() {
        let node = Node { now: UnixMillis(3000), ..Node::open() };
        let ttl = Ttl::After(5000);
        let (value_type, condition) = (ValueType::String, Condition::None);
        let (key, value) = ("lock".into(), "me".into());
        node.apply(Operation::Set {
            key,
            value,
            value_type,
            condition,
            ttl,
            return_previous: false,
        });
        let (frontend, keyspace, ctx) = (node.frontend(), KeyspaceName::default(), Ctx::default());
        let renew = |optimistic: &mut CheckedTxn<'_>, _| {
            let (key, change) = ("lock".into(), TtlChange::Set(5000));
            let condition = TouchCondition::None;
            optimistic
                .write(Operation::Touch { key, change, condition, return_value: false })
                .unwrap()
        };
        let (_, outcome) = frontend
            .run_solo(&keyspace, &Reach::NoKeys, renew, None, &mut WorkQuota::default(), ctx)
            .await
            .unwrap();
        let deadline = Some(UnixMillis(8000));
        assert_eq!(outcome, Outcome::Touched { existed: true, deadline, value: None });
        assert_eq!(node.writes.load(Relaxed), 1, "the log gets it");
    }

    #[tokio::test]
    async fn a_transaction_runs_again_in_a_keyspace_that_has_replaced_its_own() {
        let node = Node::open();
        node.apply(Operation::RaiseLevel(FEATURE_LEVEL));
        let create = || {
            let (name, policy) = ("jobs".into(), Policy::default());
            node.apply(Operation::CreateKeyspace { name, cap: 0, policy });
            node.machine.lock().resolve("jobs").unwrap()
        };
        let keys: Vec<_> =
            (0..100).map(|key| Bytes::from(format!("visits of page {key}"))).collect();
        let add = |key: &Bytes, delta| Operation::Increment {
            key: key.clone(),
            delta,
            initial: 0,
            ttl_ms: None,
        };
        let (old, runs) = (create(), AtomicUsize::new(0));
        keys.iter().for_each(|key| drop(node.apply_in(old, add(key, 41))));
        let count = |txn: &mut CheckedTxn<'_>, _| {
            if runs.fetch_add(1, Relaxed) == 0 {
                node.apply_in(old, Operation::DropKeyspace);
                create();
            }
            keys.iter().map(|key| txn.write(add(key, 1)).unwrap()).collect::<Vec<_>>()
        };
        let (frontend, keyspace) = (node.frontend(), "jobs".to_owned().try_into().unwrap());
        let (mut work, ctx) = (WorkQuota::unlimited(), Ctx::default());
        let done = frontend.run_solo(&keyspace, &Reach::NoKeys, count, None, &mut work, ctx).await;
        let outcomes = done.unwrap().1;
        assert!(matches!(outcomes[0], Outcome::Incremented { value: 1, .. }), "{:?}", outcomes[0]);
    }

    /// Runs transactions at the same time. Each counts in one key, and then does something else.
    async fn run_together<T>(
        node: &Node,
        transactions: usize,
        then: impl Fn(usize, &mut CheckedTxn<'_>) -> T,
    ) -> Vec<Result<(i64, T)>> {
        let (frontend, keyspace) = (node.frontend(), KeyspaceName::default());
        let (frontend, keyspace, then) = (&frontend, &keyspace, &then);
        let done = join_all((0..transactions).map(|n| {
            let transaction =
                move |optimistic: &mut CheckedTxn<'_>, _| match optimistic.write(visit()) {
                    Ok(Outcome::Incremented { value, .. }) => (value, then(n, optimistic)),
                    other => panic!("{other:?}"),
                };
            async move {
                let (mut work, ctx) = (WorkQuota::unlimited(), Ctx::default());
                frontend.run_solo(keyspace, &Reach::NoKeys, transaction, None, &mut work, ctx).await
            }
        }));
        done.await.into_iter().map(|done| Ok(done?.1)).collect()
    }

    pub(crate) fn set(key: &str, bytes: usize) -> Operation {
        Operation::Set {
            key: Bytes::copy_from_slice(key.as_bytes()),
            value: vec![b'x'; bytes].into(),
            value_type: ValueType::String,
            condition: Condition::None,
            ttl: Ttl::Never,
            return_previous: false,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn transactions_of_one_key_conflict_only_once() {
        const TRANSACTIONS: usize = 100;
        let node = Node::open();
        let done = run_together(&node, TRANSACTIONS, |_, _| ()).await;
        let mut values: Vec<_> = done.into_iter().map(|done| done.unwrap().0).collect();
        values.sort_unstable();
        assert_eq!(values, (1..=TRANSACTIONS as i64).collect::<Vec<_>>());
        // All begin at the same time, so all but one conflict.
        assert_eq!(node.writes.load(Relaxed), 2 * TRANSACTIONS - 1);
    }

    #[tokio::test]
    async fn a_transaction_fails_without_others() {
        const TRANSACTIONS: usize = 20;
        let node = Node { full_at: "large".into(), hidden: "secret".into(), ..Node::open() };
        let done = run_together(&node, TRANSACTIONS, |n, optimistic| match n {
            7 => drop(optimistic.get(&"secret".into())),
            13 => drop(optimistic.write(set("large", 1)).unwrap()),
            // It fits into a transaction of its own.
            17 => (0..4).for_each(|n| {
                let key = format!("part {n}");
                drop(optimistic.write(set(&key, MAX_BATCH_BYTES / 4 - 15)));
            }),
            _ => {}
        })
        .await;
        for (n, done) in done.into_iter().enumerate() {
            match n {
                7 => assert!(matches!(done, Err(Error::PermissionDenied(_))), "{done:?}"),
                13 => assert!(matches!(done, Err(Error::Rejected(_))), "{done:?}"),
                _ => assert!(done.is_ok(), "{n}: {done:?}"),
            }
        }
        let keys = ["visits", "part 3", "large"].map(Bytes::from).to_vec();
        let Found::Values { values, .. } =
            node.machine.lock().read(&Query::Get { keyspace: 0, keys }).found
        else {
            panic!("no values");
        };
        let lengths: Vec<_> = values.iter().flatten().map(|found| found.value.len()).collect();
        assert_eq!(values[0].as_ref().unwrap().value, "18");
        assert_eq!(lengths.len(), 2);
    }

    #[tokio::test]
    async fn only_one_of_the_transactions_that_watch_a_key_commits() {
        let node = Node::open();
        let (frontend, keyspace) = (node.frontend(), KeyspaceName::default());
        let watched =
            Compare { key: "visits".into(), test: Test::Unchanged { version: 0, deadline: None } };
        let transaction = |optimistic: &mut CheckedTxn<'_>, _| {
            let holds = optimistic.holds(std::slice::from_ref(&watched)).unwrap();
            holds.then(|| optimistic.write(visit()).unwrap());
            holds
        };
        let done = join_all((0..20).map(async |_| {
            let (mut work, ctx) = (WorkQuota::default(), Ctx::default());
            frontend.run_solo(&keyspace, &Reach::NoKeys, transaction, None, &mut work, ctx).await
        }))
        .await;
        assert_eq!(done.into_iter().filter(|done| done.as_ref().unwrap().1).count(), 1);
    }
}
