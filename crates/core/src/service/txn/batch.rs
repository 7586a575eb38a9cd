//! Group commit for optimistic transactions: many run on one copy, and share one log entry.
//!
//! # Purpose
//! If each node ran transactions on its own copy, those of a hot key would conflict, and most would
//! run again. So the leader runs the transactions of all nodes one after another on a single copy
//! ([`OptimisticTxn`]). Only their writes enter the log. Another node runs a batch only for
//! transactions that the leader cannot take, as during an upgrade.
//!
//! # Flow
//! 1. Transactions wait in the queue of their keyspace.
//! 2. A batch takes all that wait, and copies the state.
//! 3. Each transaction sees the writes of those before it. Cheap transactions and
//!    expensive ones get equal shares of the batch's time.
//! 4. All writes become one log entry, with the read set of the batch as its condition. After a
//!    conflict with a plain write, the batch runs again.
//! 5. Once the entry is applied, each client gets its reply, and the next batch begins. On a slow
//!    network, the next batch [does not wait](super::overlap) for that.
//!
//! After a conflict, the next batches of the keyspace avoid further ones. Each takes a [`Turn`], so
//! that no write comes between its copy and its entry. And it copies the [`Tail`], which has the
//! writes in flight.
//!
//! # Invariants
//! - A transaction sees every write that was acknowledged before it arrived, because the copy is
//!   made later.
//! - No client learns a result before the whole batch is applied, and all that it has read.
//! - If the leader dies before it replies, the client's node finds the reply in the log.
//! - No result depends on the leader's lease: a quorum confirms a batch that only reads.
//! - A transaction that has not begun shortly before its deadline is refused, and not applied.
//! - No transaction of a batch takes long. Long work runs solo ([`TxnOutcome::Fallback`]).

use std::{
    collections::{HashSet, VecDeque},
    panic::AssertUnwindSafe,
    sync::Arc,
    task::Poll,
    time::Duration,
};

use bytes::Bytes;
use futures::{
    FutureExt as _,
    future::{BoxFuture, join_all},
};
use tokio::{
    sync::{Notify, oneshot},
    task::yield_now,
    time::{Instant, timeout_at},
};

use super::{batch_queues::WaitingTxn, overlap::Overlap, solo::assert_repeated};
use crate::{
    admission::event_loop,
    context::WriteDeadline,
    error::{Error, Rejection, Result},
    observe::Parents,
    planted::{self, Bug},
    raft::{Tail, Turn, is_disk_full},
    service::{
        Consistency, Ctx, MAX_RUN_ANSWER_BYTES, TxnResult, frontend::Frontend,
        request::KeyspaceName,
    },
    shortcuts::Shortcut,
    state::{
        Command, LogPosition, LoggedAnswer, Operation, OptimisticTxn, Outcome, View, WriteNumber,
    },
    threshold,
};

/// How long a batch starts further transactions. The rest wait for the next batch.
const MAX_BATCH_TIME: Duration = Duration::from_millis(10);
/// The same during a turn, for which plain writes wait too.
const MAX_TURN_TIME: Duration = Duration::from_millis(5);
/// The least share of that time for a transaction with several commands.
const LEAST_SHARE: Duration = Duration::from_millis(2);
/// The time slice of a batch. After it, other tasks of the thread run.
const TIME_SLICE: Duration = Duration::from_micros(500);
threshold! {
    /// A batch ends once its answers in the log exceed so many bytes.
    const MAX_ALL_LOGGED = 1024 * 1024, at least 64;
}

/// The transaction of a client.
pub struct QueuedTxn {
    /// The number by which the client's node finds the reply in the log. `None` if the client is on
    /// this node, which then need not lead.
    pub number: Option<WriteNumber>,
    /// Whether transactions like it have taken long.
    pub is_expensive: bool,
    /// Runs the transaction.
    pub run: RunTxn,
    /// The trace of its request.
    pub parents: Parents,
}

/// Runs a transaction on a copy of its keyspace, perhaps several times.
pub type RunTxn = Box<dyn FnMut(&mut OptimisticTxn, Share) -> TxnOutcome + Send>;

/// A transaction's share of its batch's time, and the batch's position in the log.
#[derive(Debug, Clone, Copy)]
pub struct Share {
    /// After this time, its remaining commands should wait for the next batch.
    pub time: Duration,
    /// Whether the batch has a turn, so that its writes precede all that this node proposes from
    /// now on.
    pub goes_first: bool,
}

/// The result of a transaction on a copy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TxnOutcome {
    /// The answer to the client, once the writes are applied. It is not empty.
    Done(Bytes),
    /// The node of the client must run the transaction. What it did on the copy is forgotten.
    Fallback,
}

/// The batches in flight. Each returns its transactions that must run again.
type InFlight = Overlap<VecDeque<WaitingTxn>>;

/// The transactions of a batch that have not run: the cheap ones, and the expensive ones.
struct Lanes {
    waiting: [VecDeque<WaitingTxn>; 2],
    /// The time that each lane has had.
    used: [Duration; 2],
}

impl Lanes {
    fn of(txns: VecDeque<WaitingTxn>) -> Self {
        let waiting = txns.into_iter().partition(|one| !one.txn.is_expensive);
        Self { waiting: <[_; 2]>::from(waiting), used: Default::default() }
    }

    /// The next transaction of the lane that has had less time.
    fn next(&mut self) -> Option<WaitingTxn> {
        let behind = usize::from(self.used[1] < self.used[0]);
        self.waiting[behind].pop_front().or_else(|| self.waiting[1 - behind].pop_front())
    }

    fn len(&self) -> usize {
        self.waiting.iter().map(VecDeque::len).sum()
    }

    fn put_back(&mut self, one: WaitingTxn) {
        self.waiting[usize::from(one.txn.is_expensive)].push_front(one);
    }

    /// Runs transactions on the copy until the batch is full, its time is over, or its first
    /// transaction `conflicts` with a batch in flight. Refuses those that were numbered before
    /// `term`. Returns the transactions that ran, and the bytes of their answers.
    async fn run(
        &mut self,
        optimistic: &mut OptimisticTxn,
        term: Option<u64>,
        has_turn: bool,
        conflicts: impl Fn(&OptimisticTxn) -> bool,
    ) -> (ExecutedTxns, usize) {
        let (begun, longest) =
            (Instant::now(), if has_turn { MAX_TURN_TIME } else { MAX_BATCH_TIME });
        let (mut ran, mut slice, mut answered) = (ExecutedTxns::new(), begun, 0);
        while let Some(mut next) = self.next() {
            let started = Instant::now();
            // If the first transaction uses a hot key, the others would probably run in vain too.
            let is_over = started - begun >= longest
                || !optimistic.has_room()
                || ran.len() == 1 && conflicts(optimistic);
            if !ran.is_empty()
                && (is_over || MAX_ALL_LOGGED.reached_if(answered > MAX_ALL_LOGGED.get()))
            {
                self.put_back(next);
                break;
            }
            if next.txn.number.is_some_and(|number| Some(number.term) < term) {
                next.answer(Err(Error::NotLeader { leader: None }));
                continue;
            }
            let left = longest.saturating_sub(started - begun);
            let time = LEAST_SHARE.max(left / (self.len() as u32 + 1));
            let share = Share { time, goes_first: has_turn };
            let done = optimistic.attempt(|optimistic| match (next.txn.run)(optimistic, share) {
                // A reply that the log cannot hold would be lost with this leader.
                TxnOutcome::Done(answer) if answer.len() <= MAX_RUN_ANSWER_BYTES => Ok(answer),
                TxnOutcome::Done(_) | TxnOutcome::Fallback => Err(()),
            });
            let ended = Instant::now();
            self.used[usize::from(next.txn.is_expensive)] += ended - started;
            match done {
                Ok(answer) => {
                    answered += answer.len();
                    ran.push_back((next, answer));
                }
                Err(()) => next.fall_back(),
            }
            // The checks above end no batch without results. End it here, so that newer
            // transactions get their chance.
            if ran.is_empty() && ended - begun >= longest {
                break;
            }
            if ended - slice >= TIME_SLICE {
                yield_now().await;
                slice = Instant::now();
            }
        }
        (ran, answered)
    }
}

/// The transactions that have run, with their answers.
type ExecutedTxns = VecDeque<(WaitingTxn, Bytes)>;

/// How a batch without writes proves that its copy was current.
enum Proof {
    /// A quorum has confirmed it already.
    Quorum,
    /// The copy relies on the leader's lease. A quorum must confirm the read set.
    Lease,
    /// The copy is the tail at this position, which must be applied. A quorum must confirm its
    /// term.
    Tail(Arc<Tail>, LogPosition),
}

/// Answers the transactions of a batch. Returns an empty queue, because none must run again.
fn reply(ran: ExecutedTxns, revision: &Result<u64>) -> VecDeque<WaitingTxn> {
    for (waiting, answer) in ran {
        waiting.answer(revision.clone().map(|revision| TxnResult { revision, answer }));
    }
    VecDeque::new()
}

/// Drops the answers, and returns the transactions to run again.
fn to_retry(ran: ExecutedTxns) -> VecDeque<WaitingTxn> {
    ran.into_iter().map(|(one, _)| one).collect()
}

impl Frontend {
    /// Runs transactions in their order, together with those of others. Returns a result for each.
    pub async fn run_batched(
        self: &Arc<Self>,
        keyspace: &KeyspaceName,
        txns: Vec<QueuedTxn>,
        deadline: WriteDeadline,
    ) -> Vec<Result<TxnResult>> {
        let (replies, answers): (Vec<_>, Vec<_>) = txns.iter().map(|_| oneshot::channel()).unzip();
        let begin_by = deadline.begin_by;
        let waiting = txns.into_iter().zip(replies).map(|(txn, reply)| WaitingTxn {
            step: txn.parents.step("transaction"),
            txn,
            begin_by,
            deadline,
            reply,
            goes_alone: false,
            needs_quorum: false,
        });
        if let Some(arrived) = self.batch_queues.join(keyspace, waiting) {
            event_loop::spawn(Arc::clone(self).run_queue(keyspace.clone(), arrived));
        }
        let unknown = |why: &str| Err(Error::OutcomeUnknown(why.into()));
        let answers = answers.into_iter().map(async |mut answer| {
            let mut answered = timeout_at(begin_by, &mut answer).await;
            if answered.is_err() {
                // The present batch may wait for a quorum, so that no next one begins.
                self.batch_queues.expire(keyspace);
                answered = timeout_at(deadline.end, answer).await;
            }
            match answered {
                Ok(Ok(result)) => result,
                Ok(Err(_)) => unknown("the node stopped after the write was sent"),
                Err(_) => unknown("the deadline passed after the write was sent"),
            }
        });
        join_all(answers).await
    }

    /// The worker of a keyspace: runs batches until no transaction is left.
    async fn run_queue(self: Arc<Self>, keyspace: KeyspaceName, arrived: Arc<Notify>) {
        let (queues, mut in_flight) = (&self.batch_queues, InFlight::default());
        loop {
            // In this order: collect a finished batch, wait for a free slot, start the next batch,
            // stop if idle, or wait. `to_retry` are the transactions that must run again.
            let to_retry = if let Some(to_retry) = in_flight.next().now_or_never().flatten() {
                to_retry
            } else if in_flight.is_full() {
                in_flight.next().await.unwrap_or_default()
            } else if let Some((txns, turn)) =
                self.next_batch(&keyspace, in_flight.is_empty()).await
            {
                // A panic ends the transactions of one batch. Without the next one, all that come
                // later would wait for ever.
                let batch = AssertUnwindSafe(self.run_batch(&keyspace, txns, turn, &mut in_flight));
                batch.catch_unwind().await.unwrap_or_default()
            } else if in_flight.is_empty() {
                return;
            } else {
                tokio::select! {
                    to_retry = in_flight.next() => to_retry.unwrap_or_default(),
                    () = arrived.notified() => continue,
                }
            };
            if !to_retry.is_empty() {
                queues.note_conflict(&keyspace);
                queues.put_back(&keyspace, to_retry);
            }
        }
    }

    /// The transactions of the next batch, and its turn if it needs one.
    async fn next_batch(
        &self,
        keyspace: &KeyspaceName,
        is_idle: bool,
    ) -> Option<(VecDeque<WaitingTxn>, Option<Turn>)> {
        event_loop::gather_writes(|| self.batch_queues.waiting(keyspace)).await;
        let turn = match self.cache.replica().tail() {
            Some(tail) if Shortcut::Turns.is_on() && self.batch_queues.wants_turn(keyspace) => {
                tail.turn().await
            }
            _ => None,
        };
        Some((self.batch_queues.next(keyspace, is_idle)?, turn))
    }

    /// The keyspace's id, its copy for a batch, and how to prove that the copy was current. With
    /// `tail_term`, the copy is the tail of that term, if one is available.
    async fn copy(
        &self,
        keyspace: &KeyspaceName,
        tail_term: Option<u64>,
        needs_quorum: bool,
        ctx: Ctx,
    ) -> Result<(u32, View, Proof)> {
        if let Some((tail, term)) = self.cache.replica().tail().zip(tail_term) {
            // This checks that the shard serves the keyspace.
            let (id, _) = self.frozen(keyspace, None, Consistency::Lease, ctx).await?;
            if let Some((view, at)) = tail.view(id, term) {
                let now = self.ttl_clock(view.clock());
                return Ok((id, view.counting_ttls_from(now), Proof::Tail(Arc::clone(tail), at)));
            }
        }
        let (consistency, proof) = match needs_quorum {
            true => (Consistency::Linearizable, Proof::Quorum),
            false => (Consistency::Lease, Proof::Lease),
        };
        let (id, view) = self.frozen(keyspace, None, consistency, ctx).await?;
        Ok((id, view, proof))
    }

    /// Runs some transactions together. Returns those that must run again, in their order.
    async fn run_batch(
        self: &Arc<Self>,
        keyspace: &KeyspaceName,
        mut txns: VecDeque<WaitingTxn>,
        turn: Option<Turn>,
        in_flight: &mut InFlight,
    ) -> VecDeque<WaitingTxn> {
        // `None` if all clients are on this node, which then need not lead.
        let term = txns.iter().filter_map(|one| Some(one.txn.number?.term)).max();
        let now = Instant::now();
        // Nothing begins for a client that has gone.
        txns.retain(|one| !one.reply.is_closed());
        let last = txns.iter().map(|one| one.deadline.due).max().unwrap_or(now);
        let pops = txns.iter().any(|one| one.deadline.outlasts_request());
        let ctx = Ctx { pops, ..Ctx::within(last.saturating_duration_since(now)) };
        let (tail_term, needs_quorum) =
            (term.filter(|_| turn.is_some()), txns.iter().any(|one| one.needs_quorum));
        let (id, view, proof) = match self.copy(keyspace, tail_term, needs_quorum, ctx).await {
            Ok(found) => found,
            // Hand the transactions back. The client's node meets the same rejection, and checks
            // whether the client may see it.
            Err(Error::Rejected(
                Rejection::NoKeyspace | Rejection::Elsewhere { .. } | Rejection::Apart { .. },
            )) => {
                txns.into_iter().for_each(WaitingTxn::fall_back);
                return VecDeque::new();
            }
            Err(error) => {
                txns.into_iter().for_each(|one| one.answer(Err(error.clone())));
                return VecDeque::new();
            }
        };
        let is_tail = matches!(proof, Proof::Tail(..));
        let turn = turn.filter(|_| is_tail);
        let conflicts = |copy: &OptimisticTxn| !is_tail && in_flight.conflicts_with(copy);
        let (mut optimistic, mut lanes) = (OptimisticTxn::new(view), Lanes::of(txns));
        let (ran, answered) = lanes.run(&mut optimistic, term, is_tail, conflicts).await;
        self.batch_queues.put_back(keyspace, lanes.waiting.into_iter().flatten().collect());
        // The batch may have read a key that a batch in flight writes, so it must run again. After
        // the leader's first conflict, the retry takes a turn. Otherwise wait for those batches.
        if conflicts(&optimistic) {
            drop(optimistic);
            let may_take_turn = term.is_some() && !self.batch_queues.is_contended(keyspace);
            self.batch_queues.note_conflict(keyspace);
            self.batch_queues.put_back(keyspace, to_retry(ran));
            while !may_take_turn && let Some(to_retry) = in_flight.next().await {
                self.batch_queues.put_back(keyspace, to_retry);
            }
            return VecDeque::new();
        }
        // Whether the next batch may begin while this one is in flight.
        let overlaps = Shortcut::Overlap.is_on()
            && optimistic.is_small()
            && answered < MAX_ALL_LOGGED.get() / 8
            && (is_tail || optimistic.is_complete() && self.has_slow_network());
        let written: Option<HashSet<_>> =
            overlaps.then(|| optimistic.written(0).cloned().collect());
        let (frontend, name) = (Arc::clone(self), keyspace.clone());
        let mut finish: BoxFuture<'static, _> = match optimistic.needs_commit() {
            false => {
                async move { frontend.confirm(&name, optimistic, ran, proof, ctx).await }.boxed()
            }
            true => async move { frontend.commit(id, optimistic, ran, term, ctx).await }.boxed(),
        };
        // The first poll queues the batch's command, which must happen before its turn ends.
        if let Poll::Ready(to_retry) = futures::poll!(&mut finish) {
            return to_retry;
        }
        drop(turn);
        let Some(written) = written else { return finish.await };
        in_flight.start(written, finish);
        VecDeque::new()
    }

    /// Answers the transactions of a batch without writes, if its copy proves to be current.
    /// Returns those that must run again.
    async fn confirm(
        &self,
        keyspace: &KeyspaceName,
        optimistic: OptimisticTxn,
        ran: ExecutedTxns,
        proof: Proof,
        ctx: Ctx,
    ) -> VecDeque<WaitingTxn> {
        debug_assert!(
            !matches!(proof, Proof::Lease) || ran.iter().all(|(one, _)| !one.needs_quorum),
            "a transaction that needs a quorum ran on a copy that rests on the lease"
        );
        let (id, read) = (optimistic.keyspace(), Vec::from_iter(optimistic.read()));
        let is_complete = optimistic.is_complete();
        drop(optimistic);
        let deadline = Instant::now() + ctx.timeout;
        let confirmed = match proof {
            _ if ran.is_empty() => Ok(true),
            Proof::Quorum => Ok(true),
            Proof::Tail(..) if planted::has(Bug::DirtyRead) => Ok(true),
            // If a later leader confirms this read, its entries get applied, and the term changes.
            Proof::Tail(tail, at) => {
                match self.frozen(keyspace, None, Consistency::Linearizable, ctx).await.map(drop) {
                    // Only now does the history have the tail's writes.
                    Ok(()) => {
                        Ok(tail.is_applied(at, deadline).await && self.are_untouched(id, &read))
                    }
                    Err(error) => Err(error),
                }
            }
            Proof::Lease if is_complete => self.read_set_holds(keyspace, &read, ctx).await,
            Proof::Lease => Ok(false),
        };
        match confirmed {
            Ok(true) => reply(ran, &Ok(0)),
            // The next batch finds out where the keyspace is.
            Ok(false) | Err(Error::Rejected(_)) => {
                ran.into_iter().map(|(one, _)| WaitingTxn { needs_quorum: true, ..one }).collect()
            }
            Err(error) => reply(ran, &Err(error)),
        }
    }

    /// Proposes the writes of a batch, and answers its transactions. Returns those that must run
    /// again.
    async fn commit(
        &self,
        id: u32,
        optimistic: OptimisticTxn,
        ran: ExecutedTxns,
        term: Option<u64>,
        ctx: Ctx,
    ) -> VecDeque<WaitingTxn> {
        debug_assert!(
            ran.iter().filter_map(|(one, _)| one.txn.number).all(|one| Some(one.term) == term),
            "a transaction is proposed outside the term of its number"
        );
        let (digest, txn) = (optimistic.digest(), optimistic.into_txn());
        debug_assert!(txn.is_some(), "a batch that only reads is answered without a quorum");
        let Some(txn) = txn else { return reply(ran, &Ok(0)) };
        let logged = |(waiting, answer): &(WaitingTxn, Bytes)| {
            let WriteNumber { start, number, .. } = waiting.txn.number?;
            let answer = match planted::has(Bug::UnloggedReplies) {
                true => plant_unlogged_reply(answer),
                false => answer.clone(),
            };
            Some(LoggedAnswer { start, number, answer })
        };
        let answers = ran.iter().filter_map(logged).collect();
        let batch = Command { keyspace: id, answers, ..Command::new(Operation::Txn(txn)) };
        let parents: Vec<_> = ran.iter().map(|(waiting, _)| waiting.step.parents()).collect();
        let written = Parents::join(&parents).scope(async {
            match term {
                Some(term) => self.cache.commit_batch(batch, term, ctx).await,
                None => self.cache.write(batch, ctx).await,
            }
        });
        let applied = match written.await {
            Ok(applied) => applied,
            Err(error) if error.apart().is_some() => return to_retry(ran),
            // A full disk still accepts removals, and a limit may concern only one transaction. So
            // the client's node runs each alone.
            Err(error) if is_disk_full(&error) || matches!(error, Error::Invalid(_)) => {
                ran.into_iter().for_each(|(waiting, _)| waiting.fall_back());
                return VecDeque::new();
            }
            Err(error) => return reply(ran, &Err(error)),
        };
        let is_shared = ran.len() > 1;
        match applied.outcome {
            Outcome::Txn { succeeded: true, results } => {
                assert_repeated(digest, &results);
                reply(ran, &Ok(applied.revision))
            }
            // A plain write was faster.
            Outcome::Txn { succeeded: false, .. } => to_retry(ran),
            // The next batch leaves out the partition that has begun to move.
            Outcome::Rejected(Rejection::Apart { .. }) => to_retry(ran),
            // The batch was rejected. Retry each transaction separately.
            _ if is_shared => {
                ran.into_iter().map(|(one, _)| WaitingTxn { goes_alone: true, ..one }).collect()
            }
            // The client's node finds out why.
            _ => {
                ran.into_iter().for_each(|(one, _)| one.fall_back());
                VecDeque::new()
            }
        }
    }
}

/// [`Bug::UnloggedReplies`]: leaves a large reply out of the log.
fn plant_unlogged_reply(reply: &Bytes) -> Bytes {
    if reply.len() > 16 * 1024 { Bytes::new() } else { reply.clone() }
}

#[cfg(test)]
mod tests {
    use std::sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    };

    use super::*;
    use crate::{
        service::{
            CheckedTxn,
            txn::solo::tests::{Node, set, visit},
        },
        state::{Compare, FEATURE_LEVEL, Test},
    };

    const FOREVER: Duration = Duration::from_secs(60);

    fn txn(number: u64, term: u64, run: RunTxn) -> QueuedTxn {
        QueuedTxn {
            number: Some(WriteNumber { start: 1, number, term }),
            is_expensive: false,
            run,
            parents: Parents::default(),
        }
    }

    /// Counts in a key that all transactions use.
    fn count(optimistic: &mut OptimisticTxn) -> TxnOutcome {
        match optimistic.write(visit()) {
            Ok(Outcome::Incremented { value, .. }) => TxnOutcome::Done(value.to_string().into()),
            other => panic!("{other:?}"),
        }
    }

    async fn run(node: &Node, txns: Vec<QueuedTxn>) -> Vec<Result<TxnResult>> {
        let deadline = WriteDeadline::at(Instant::now() + FOREVER);
        Arc::new(node.frontend()).run_batched(&KeyspaceName::default(), txns, deadline).await
    }

    fn answers(results: Vec<Result<TxnResult>>) -> Vec<Bytes> {
        results.into_iter().map(|result| result.unwrap().answer).collect()
    }

    // A batch lasts at most 10 ms, so the clock stands still on a busy machine.
    #[tokio::test(start_paused = true)]
    async fn transactions_run_in_their_order_and_share_an_entry() {
        let node = Node::open();
        let txns =
            (0..100).map(|n| txn(n, 1, Box::new(|optimistic, _| count(optimistic)))).collect();
        let expected: Vec<_> = (1..=100).map(|value| Bytes::from(value.to_string())).collect();
        assert_eq!(answers(run(&node, txns).await), expected);
        assert_eq!(node.writes.load(Relaxed), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn transactions_run_again_if_a_plain_write_was_faster() {
        let (node, runs) = (Node::open(), Arc::new(AtomicUsize::new(0)));
        let (other, ran) = (node.clone(), Arc::clone(&runs));
        let disturbed = txn(
            0,
            1,
            Box::new(move |optimistic, _| {
                let step = count(optimistic);
                if ran.fetch_add(1, Relaxed) == 0 {
                    other.apply(visit());
                }
                step
            }),
        );
        let next = txn(1, 1, Box::new(|optimistic, _| count(optimistic)));
        assert_eq!(answers(run(&node, vec![disturbed, next]).await), ["2", "3"]);
        assert_eq!((runs.load(Relaxed), node.writes.load(Relaxed)), (2, 2));
    }

    #[tokio::test(start_paused = true)]
    async fn watching_transactions_share_an_entry_and_abort_as_in_redis() {
        let node = Node::open();
        node.apply(Operation::RaiseLevel(FEATURE_LEVEL));
        let delete = |key: &'static str| Operation::Delete {
            key: key.into(),
            if_version: None,
            return_previous: false,
        };
        // Each of these keys is missing when it is watched, and again when its EXEC runs.
        let keys = ["before", "within", "meanwhile", "deleted", "unused"];
        node.apply(set("before", 1));
        node.apply(delete("before"));
        let (other, mut has_run) = (node.clone(), false);
        let writer = move |optimistic: &mut OptimisticTxn, _| {
            for write in [set("within", 1), delete("within"), delete("deleted")] {
                optimistic.write(write).unwrap();
            }
            count(optimistic)
        };
        // It comes after the transactions have asked the history.
        let late_writer = move |optimistic: &mut OptimisticTxn, _| {
            if !std::mem::replace(&mut has_run, true) {
                other.apply(set("meanwhile", 1));
                other.apply(delete("meanwhile"));
            }
            count(optimistic)
        };
        let watching = keys.map(|key| -> RunTxn {
            let test = Test::Untouched { version: 0, deadline: None, since: 0 };
            let (frontend, watched) = (node.frontend(), [Compare { key: key.into(), test }]);
            Box::new(move |optimistic, _| {
                let mut aborted = None;
                let txn = CheckedTxn::new(optimistic, &|_, _| Ok(()), &mut aborted);
                match txn.at(&frontend).holds(&watched).unwrap() {
                    true => count(optimistic),
                    false => TxnOutcome::Done("nil".into()),
                }
            })
        });
        let all = [Box::new(writer) as RunTxn].into_iter().chain(watching);
        let all = all.chain([Box::new(late_writer) as RunTxn]);
        let txns = (0..).zip(all).map(|(n, run)| txn(n, 1, run)).collect();
        assert_eq!(answers(run(&node, txns).await), ["1", "nil", "nil", "nil", "2", "3", "4"]);
        assert_eq!(node.writes.load(Relaxed), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn a_transaction_without_room_does_not_stop_the_others() {
        let mut node = Node::open();
        node.full_at = "large".into();
        let txns = (0..5).map(|n| {
            let run = move |optimistic: &mut OptimisticTxn, _| {
                let step = count(optimistic);
                if n == 2 {
                    drop(optimistic.write(set("large", 1)));
                }
                step
            };
            txn(n, 1, Box::new(run))
        });
        // The node of its client runs it, and finds out why it fails.
        assert_eq!(answers(run(&node, txns.collect()).await), ["1", "2", "", "3", "4"]);
    }

    #[tokio::test(start_paused = true)]
    async fn what_a_transaction_has_done_before_it_gave_up_is_forgotten() {
        let node = Node::open();
        let apart = |optimistic: &mut OptimisticTxn, _| {
            count(optimistic);
            TxnOutcome::Fallback
        };
        let txns = vec![
            txn(0, 1, Box::new(apart)),
            txn(1, 1, Box::new(|optimistic, _| count(optimistic))),
        ];
        assert_eq!(answers(run(&node, txns).await), ["", "1"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_transaction_whose_reply_exceeds_the_log_runs_on_the_node_of_its_client() {
        let large = |optimistic: &mut OptimisticTxn, _| {
            count(optimistic);
            TxnOutcome::Done(vec![b'x'; MAX_RUN_ANSWER_BYTES + 1].into())
        };
        let txns = vec![
            txn(0, 1, Box::new(large)),
            txn(1, 1, Box::new(|optimistic, _| count(optimistic))),
        ];
        assert_eq!(answers(run(&Node::open(), txns).await), ["", "1"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_transaction_that_panics_does_not_stop_later_ones() {
        let frontend = Arc::new(Node::open().frontend());
        let run = async |run: RunTxn| {
            let (keyspace, deadline) =
                (KeyspaceName::default(), WriteDeadline::at(Instant::now() + FOREVER));
            frontend.run_batched(&keyspace, vec![txn(0, 1, run)], deadline).await.remove(0)
        };
        let failed = run(Box::new(|_, _| panic!("a broken invariant"))).await;
        assert!(matches!(failed, Err(Error::OutcomeUnknown(_))), "{failed:?}");
        assert_eq!(run(Box::new(|optimistic, _| count(optimistic))).await.unwrap().answer, "1");
    }

    #[tokio::test(start_paused = true)]
    async fn nothing_depends_on_the_lease() {
        let ways: [fn(&mut OptimisticTxn) -> bool; 4] = [
            |optimistic| optimistic.get(&"visits".into()).is_some(),
            |optimistic| optimistic.view().keys() == 1,
            |optimistic| optimistic.elements(&"visits".into()).is_err(),
            |optimistic| {
                optimistic.holds(&Compare { key: "visits".into(), test: Test::Exists(true) })
            },
        ];
        for sees_the_key in ways {
            let mut node = Node::open();
            node.was_suspended = true;
            node.apply(visit());
            let read = move |optimistic: &mut OptimisticTxn, _| {
                TxnOutcome::Done(sees_the_key(optimistic).to_string().into())
            };
            assert_eq!(answers(run(&node, vec![txn(0, 1, Box::new(read))]).await), ["true"]);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_cheap_transaction_passes_expensive_ones() {
        let counting = |n| QueuedTxn {
            is_expensive: n < 9,
            ..txn(n, 1, Box::new(|optimistic, _| count(optimistic)))
        };
        assert_eq!(answers(run(&Node::open(), (0..10).map(counting).collect()).await)[9], "1");
    }

    #[tokio::test(start_paused = true)]
    async fn a_transaction_that_never_ran_is_refused_before_its_deadline() {
        let (frontend, keyspace) = (Arc::new(Node::open().frontend()), KeyspaceName::default());
        // As if a batch waited for a quorum.
        frontend.batch_queues.join(&keyspace, std::iter::empty());
        let (deadline, waits) = (
            WriteDeadline::at(Instant::now() + FOREVER),
            Box::new(|_: &mut OptimisticTxn, _| panic!()),
        );
        let refused = frontend.run_batched(&keyspace, vec![txn(0, 1, waits)], deadline).await;
        assert!(matches!(refused[..], [Err(Error::ResourceExhausted(_))]), "{refused:?}");
        assert!(Instant::now() < deadline.due);
    }

    #[tokio::test(start_paused = true)]
    async fn one_of_the_transactions_that_watch_a_key_commits() {
        // The key is missing at first, and then has the latest revision.
        let node = Node::open();
        for version in 0..3 {
            let test = Test::Unchanged { version, deadline: None };
            let watched = Compare { key: "visits".into(), test };
            let watching = |n| {
                let watched = watched.clone();
                let run = move |copy: &mut OptimisticTxn, _| match copy.holds(&watched) {
                    true => count(copy),
                    false => TxnOutcome::Done("aborted".into()),
                };
                // As on a node that does not lead.
                QueuedTxn { number: None, ..txn(n, 1, Box::new(run)) }
            };
            let results = run(&node, (0..3).map(watching).collect()).await;
            assert_eq!(answers(results), [&(version + 1).to_string(), "aborted", "aborted"]);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_transaction_of_an_older_term_does_not_run() {
        let node = Node::open();
        let txns = [1, 2].map(|term| txn(term, term, Box::new(|optimistic, _| count(optimistic))));
        let results = run(&node, txns.into()).await;
        assert!(matches!(results[0], Err(Error::NotLeader { .. })), "{:?}", results[0]);
        assert_eq!(results[1].as_ref().unwrap().answer, "1");
    }
}
