//! [`ReplicatedCache`]: the cache of a running node.
//!
//! - **Writes** are checked against the cluster's limits, and go to the leader over at most one
//!   hop. A deposed leader rejects a write before proposing it, so the node can look for the new
//!   leader and retry until the deadline. Each attempt has a number that is valid in one term. If
//!   an answer is lost, this node fences the attempt, and finds the outcome by that number in its
//!   own log. A write with an unknown outcome is never retried. [`WriteDeadline`] says when an
//!   attempt may begin, and how long its outcome is awaited.
//! - **Transactions** for the leader's batch travel the same way (`run_on_leader`). The leader
//!   proposes each batch with `commit_batch`.
//! - **Linearizable reads** get a read index from the leader, which a quorum or the leader's lease
//!   confirms. The node answers once it has applied that index.
//! - **Lease reads** do the same, unless this node holds a read lease.
//! - **Local reads** involve no other node. Without a leader, they hide the keys that have expired.
//!   A new node refuses them until it has caught up once.
//!
//! Below [`min_serving_level`], all writes and all reads of keys are refused: see
//! `routing::level_gate`.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use futures::{
    FutureExt,
    future::{Either, OptionFuture},
};
use parking_lot::RwLockReadGuard;
use tokio::{
    sync::{Mutex, MutexGuard, watch},
    time::{Instant, timeout_at},
};

use super::{
    costly::CostlyWrites,
    forwarding::{FENCED, Forwarder},
};
use crate::{
    admission::{
        ITEM_BYTES, offload,
        pool::{self, Permit},
    },
    context::{POP_TIMEOUT, WriteDeadline},
    error::{Error, Rejection, Result},
    observe::{Parents, step},
    raft::{
        Deletions, EncodedCommand, Grant, Node, NumberedTxn, OwnWrite, ReadIndex, Tail, TxnResult,
        Wanted, WriteOutcome, error_texts::is_outcome_in_log, giving_way, permit_in_turn,
    },
    retries::{may_begin, may_retry},
    service::{Cache, Consistency, Ctx, ReplicaInfo, is_expensive, only, stage, wrong_outcome},
    state::{
        Answer, Applied, Command, Compare, Cost, FEATURE_LEVEL, Found, LONG_STEPS, MAX_BATCH_BYTES,
        MAX_TXN_ANSWER_BYTES, MAX_TXN_OPERATIONS, Machine, Operation, Outcome, Query,
        STOPPING_LEVEL, ValueLimit, WriteNumber,
        codec::{decode_command, encode_command},
        min_serving_level,
    },
    time::UnixMillis,
};

/// The pause before another attempt to reach the leader.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// Writes of this size are checked against the keyspace's cap before they enter the log. The state
/// checks smaller ones when it applies them.
const LARGE_BYTES: usize = 16 * 1024;
/// The most elements of lists that a transaction compares. That takes some tenths of a second, in
/// which all other requests wait.
const MAX_COMPARED: usize = 20_000_000;
/// The most bytes of the answer to a transaction that the leader runs, and logs. With more, the
/// client's node runs it.
pub const MAX_RUN_ANSWER_BYTES: usize = 64 * 1024;
/// After a lost answer without a fence, how long to wait for the write in the log while its leader
/// still leads.
pub(crate) const LOST_ANSWER: Duration = Duration::from_millis(500);

/// The cache that a member of a cluster serves.
pub struct ReplicatedCache {
    node: Arc<Node>,
    forward: Forwarder<EncodedCommand>,
    /// For [optimistic transactions](crate::state::Txn::is_optimistic).
    /// The leader may hold back other commands until one
    /// of these has arrived, so they need messages of their own.
    forward_optimistic: Forwarder<EncodedCommand>,
    /// For commands that must stay [in order](Ctx::in_order).
    forward_in_order: Forwarder<EncodedCommand>,
    /// For commands that are too large to share a message.
    forward_large: Forwarder<EncodedCommand>,
    /// Held during a large write, so that this node encodes and sends one at a time.
    turn_of_large: Mutex<()>,
    costly: CostlyWrites,
    /// For cheap transactions, and for expensive ones. A message is answered when its last
    /// transaction is.
    forward_txns: [Forwarder<NumberedTxn>; 2],
    /// Requests for the leader's read index, each shared by many reads.
    remote_rounds: ReadIndex,
    /// The same for reads under the leader's lease.
    remote_leases: ReadIndex,
    on_forward: Arc<dyn Fn() + Send + Sync>,
    /// The last known feature level of the cluster. It never falls.
    level: AtomicU32,
}

/// A command as it goes into the log.
struct Encoded {
    bytes: Bytes,
    cost: Cost,
    /// The bytes that its answer would have now.
    answer_bytes: usize,
    /// Whether the leader may hold keys for it, so that it must not queue behind held writes.
    is_optimistic: bool,
    /// See [`Ctx::in_order`].
    is_in_order: bool,
    is_granted: bool,
    /// See [`Ctx::pops`]. Pops and put-backs keep their order.
    pops: bool,
}

/// The size of an answer without its values, in bytes. The limit on operations bounds the answers
/// of batches and transactions.
const SMALL_ANSWER_BYTES: usize = 64;

impl ReplicatedCache {
    /// A cache on a running node. `on_forward` is called for each command sent to the leader.
    pub fn new(node: Arc<Node>, on_forward: Arc<dyn Fn() + Send + Sync>) -> Arc<Self> {
        let (forward, forward_optimistic) =
            (Forwarder::start(node.clone()), Forwarder::start(node.clone()));
        let forward_txns = [(); 2].map(|()| Forwarder::start(node.clone()));
        let remote = |lease: bool| {
            let asking = node.clone();
            ReadIndex::start(
                node.peers().clone(),
                Arc::new(move |deadline| {
                    let node = asking.clone();
                    Box::pin(async move {
                        let leader = node.leader().ok_or(Error::NotLeader { leader: None })?;
                        node.client(&leader).read_index(lease, node.saved_term(), deadline).await
                    })
                }),
            )
        };
        let (remote_rounds, remote_leases) = (remote(false), remote(true));
        Arc::new(Self {
            forward_in_order: Forwarder::start_in_order(node.clone()),
            forward_large: Forwarder::start(node.clone()),
            turn_of_large: Mutex::default(),
            costly: CostlyWrites::new(),
            node,
            forward,
            forward_optimistic,
            forward_txns,
            remote_rounds,
            remote_leases,
            on_forward,
            level: AtomicU32::new(0),
        })
    }

    /// A node that is cut off sends no write, so that its client learns that none was applied.
    fn check_quorum(&self) -> Result<()> {
        match self.node.leader_view().is_cut_off() {
            true => Err(Error::NotLeader { leader: None }),
            false => Ok(()),
        }
    }

    /// Proposes a command or forwards it to the leader, without a retry.
    async fn write_once(&self, command: Encoded, deadline: WriteDeadline) -> Result<Applied> {
        self.check_quorum()?;
        if self.node.is_leader() {
            return self.node.propose(command.bytes, &command.cost, deadline).await;
        }
        // Boxed, so that the future stays small on the leader.
        self.forward(command, deadline).boxed().await
    }

    /// Sends a command to the leader, and returns its outcome.
    async fn forward(&self, command: Encoded, deadline: WriteDeadline) -> Result<Applied> {
        if self.node.leader().is_none() {
            return Err(Error::NotLeader { leader: None });
        }
        (self.on_forward)();
        let queue = match command.is_optimistic {
            _ if command.is_granted || command.bytes.len() > MAX_BATCH_BYTES => &self.forward_large,
            true => &self.forward_optimistic,
            false if command.is_in_order => &self.forward_in_order,
            false => &self.forward,
        };
        let step = step("forward");
        let Encoded { bytes, is_granted, pops, answer_bytes, .. } = command;
        let encoded =
            EncodedCommand { bytes, parents: step.parents(), may_wait: !is_granted && !pops };
        queue.send(encoded, answer_bytes, deadline).await
    }

    /// Sends a numbered write to the leader. Takes the outcome from the answer or from this node's
    /// log, whichever comes first.
    ///
    /// # Errors
    /// As [`Cache::write`]. `NotLeader` if the write has not taken effect and never will.
    async fn write_numbered(
        &self,
        command: Encoded,
        write: &mut OwnWrite,
        deadline: WriteDeadline,
    ) -> Result<Applied> {
        let never = || Err(Error::NotLeader { leader: None });
        let outcome_in_log = tokio::select! {
            biased;
            answer = self.write_once(command, deadline) => match answer {
                // The write reached the log after its term had ended.
                Ok(applied) if applied.outcome == Outcome::Rejected(Rejection::TooLate) => {
                    return never();
                }
                // The leader has applied the write, and leaves the outcome to this node's log.
                Err(Error::OutcomeUnknown(why)) if is_outcome_in_log(&why) => {
                    let in_log = timeout_at(deadline.end, write.outcome_in_log()).boxed().await;
                    in_log.ok().flatten().ok_or(Error::OutcomeUnknown(why))?
                }
                Err(Error::OutcomeUnknown(why)) => self.recover(why, write, deadline).boxed().await?,
                answer => return answer,
            },
            Some(outcome_in_log) = write.outcome_in_log() => outcome_in_log,
        };
        match outcome_in_log {
            WriteOutcome::Applied(Applied {
                outcome: Outcome::Rejected(Rejection::TooLate),
                ..
            })
            | WriteOutcome::Never => never(),
            WriteOutcome::Applied(applied) => Ok(applied),
            // Only transactions of the leader's batch have a logged answer.
            WriteOutcome::Answered(_) => Err(wrong_outcome(None)),
        }
    }

    /// Has the leader run a transaction, which may be this node.
    async fn run_once(
        &self,
        transaction: &NumberedTxn,
        deadline: WriteDeadline,
    ) -> Result<TxnResult> {
        self.check_quorum()?;
        if self.node.is_leader() {
            let runner = self.node.peers().runner();
            return only(runner.run(vec![transaction.clone()], deadline).await)?;
        }
        if self.node.leader().is_none() {
            return Err(Error::NotLeader { leader: None });
        }
        (self.on_forward)();
        let queue = &self.forward_txns[usize::from(is_expensive(&transaction.commands))];
        let step = step("forward");
        queue
            .send(
                NumberedTxn { parents: step.parents(), ..transaction.clone() },
                MAX_RUN_ANSWER_BYTES,
                deadline,
            )
            .await
    }

    /// Has the leader run a numbered transaction. If its answer is lost, finds it in the log.
    async fn run_numbered(
        &self,
        transaction: &NumberedTxn,
        write: &mut OwnWrite,
        deadline: WriteDeadline,
    ) -> Result<TxnResult> {
        let outcome_in_log = tokio::select! {
            biased;
            answer = self.run_once(transaction, deadline) => match answer {
                Err(Error::OutcomeUnknown(why)) => self.recover(why, write, deadline).await?,
                answer => return answer,
            },
            Some(outcome_in_log) = write.outcome_in_log() => outcome_in_log,
        };
        match outcome_in_log {
            WriteOutcome::Answered(ran) => Ok(ran),
            WriteOutcome::Never => Err(Error::NotLeader { leader: None }),
            WriteOutcome::Applied(_) => Err(wrong_outcome(None)),
        }
    }

    /// What became of a write whose answer is lost for the reason `why`.
    async fn recover(
        &self,
        why: String,
        write: &mut OwnWrite,
        deadline: WriteDeadline,
    ) -> Result<WriteOutcome> {
        let outcome = match why == FENCED {
            true => write.outcome_after_fence(),
            false => self.outcome_in_log(write, deadline).await,
        };
        outcome.ok_or(Error::OutcomeUnknown(why))
    }

    /// Waits until the log shows what became of a write without a fence: its leader has changed, or
    /// runs release 0.7. `None` if the log does not show it.
    async fn outcome_in_log(
        &self,
        write: &mut OwnWrite,
        deadline: WriteDeadline,
    ) -> Option<WriteOutcome> {
        loop {
            let next = deadline.end.min(Instant::now() + LOST_ANSWER);
            match timeout_at(next, write.outcome_in_log()).await {
                Ok(outcome_in_log) => return outcome_in_log,
                Err(_) if next == deadline.end => return None,
                // A slow disk may be the reason, and a job is worth the wait.
                Err(_) if deadline.outlasts_request() && next < deadline.due + POP_TIMEOUT => {}
                Err(_) if deadline.outlasts_request() && self.has_unapplied_entries() => {}
                // Only the connection broke. If the leader had the write, it would probably be
                // applied by now.
                Err(_) if self.node.is_led_in(write.number().term) => return None,
                Err(_) => {}
            }
        }
    }

    fn has_unapplied_entries(&self) -> bool {
        self.node.log().last().is_some_and(|last| last.index >= self.node.state().applied())
    }

    /// The state of this node.
    pub(crate) fn state(&self) -> RwLockReadGuard<'_, Machine> {
        self.node.state().read()
    }

    /// Gets the read index from the leader, with retries. With `lease`, the leader may rely on its
    /// lease instead of a quorum.
    async fn read_index(&self, lease: bool, deadline: Instant) -> Result<u64> {
        let _step = step("read index");
        loop {
            let tried = match (self.node.is_leader(), lease) {
                (true, _) => self.node.leader_view().read_index(lease, None, deadline).await,
                // The round in flight may still wait for the former leader.
                (false, _) if !self.node.leader_view().knows_leader() => {
                    Err(Error::NotLeader { leader: None })
                }
                (false, false) => self.remote_rounds.index(deadline).await,
                (false, true) => self.remote_leases.index(deadline).await,
            };
            match tried {
                Err(error @ (Error::NotLeader { .. } | Error::Unavailable(_))) => {
                    self.node.note_failed_read();
                    self.pause(deadline, error).await?;
                }
                other => return other,
            }
        }
    }

    /// Waits until this node has applied every write acknowledged before this call.
    async fn catch_up(&self, lease: bool, deadline: Instant) -> Result<()> {
        let index = self.read_index(lease, deadline).await?;
        self.apply_up_to(index, deadline).await?;
        self.node.leader_view().record_caught_up();
        Ok(())
    }

    /// Waits until this node has applied the entry at this index.
    async fn apply_up_to(&self, index: u64, deadline: Instant) -> Result<()> {
        let state = self.node.state();
        if state.applied() > index {
            return Ok(());
        }
        let _step = step("apply");
        timeout_at(deadline, state.wait_applied(index)).await.map_err(|_| {
            Error::Unavailable(
                "this node is behind the leader and did not catch up in time; ask another node"
                    .into(),
            )
        })
    }

    /// Waits until this node has applied a revision.
    async fn wait_for_revision(&self, revision: u64, deadline: Instant) -> Result<()> {
        let state = self.node.state();
        timeout_at(deadline, state.wait_revision(revision)).await.map_err(|_| {
            let applied = state.read().revision();
            Error::Unavailable(format!(
                "this node did not reach revision {revision} in time; it has applied {applied}; \
                 ask another node"
            ))
        })
    }

    /// Refuses a local read on a node that has never caught up.
    fn check_caught_up(&self, query: &Query) -> Result<()> {
        // Writes use these queries only to estimate their quotas, so stale answers will do.
        let is_estimate = matches!(query, Query::Limits | Query::Sessions | Query::Claims);
        if is_estimate { Ok(()) } else { self.node.leader_view().check_caught_up() }
    }

    /// Refuses the read if this node's data is staler than `limit`.
    fn check_freshness(&self, limit: Option<Duration>) -> Result<()> {
        let Some(limit) = limit else { return Ok(()) };
        match self.node.leader_view().staleness() {
            Some(age) if age <= limit => Ok(()),
            Some(age) => Err(too_stale(age, limit)),
            None => Err(Error::Unavailable(format!(
                "this node cannot tell how stale its data is, because no leader has reported it \
                 since startup; the read allows {} ms; ask another node",
                limit.as_millis(),
            ))),
        }
    }

    /// Whether the cluster has a feature level. Needs no lock once it has.
    fn has_level(&self, needed: u32) -> bool {
        if needed > self.level.load(Ordering::Relaxed) {
            let level = self.node.state().summary().feature_level;
            self.level.fetch_max(level, Ordering::Relaxed);
            return needed <= level;
        }
        true
    }

    /// Refuses a request while this node's state is below the lowest serving level.
    fn check_level(&self) -> Result<()> {
        if self.has_level(min_serving_level()) {
            return Ok(());
        }
        why_below_level(&self.node).map_or(Ok(()), |why| Err(Error::Unavailable(why)))
    }

    /// The same for a write. A node that has not applied its cluster's first entries does not know
    /// the level, so it catches up first.
    async fn check_level_to_write(&self, ctx: Ctx) -> Result<()> {
        // Every write has a number, also if a test has lowered the serving level.
        let needed = min_serving_level().max(WriteNumber::LEVEL);
        if self.has_level(needed) {
            return Ok(());
        }
        self.check_level()?;
        self.catch_up(false, Instant::now() + ctx.timeout).boxed().await?;
        self.check_level()?;
        self.has_level(needed).then_some(()).ok_or(Rejection::NotOpen.into())
    }

    /// Waits until no other large command is being sent, and both the leader and this node have
    /// memory for this one, which has `count` operations. Sending takes as much as applying.
    async fn turn_to_send(
        &self,
        count: usize,
        cost: &Cost,
        ctx: Ctx,
        deadline: WriteDeadline,
    ) -> Result<((MutexGuard<'_, ()>, Grant), Permit)> {
        let turns = async {
            let late = "the large write was still waiting for its turn";
            let turn = timeout_at(deadline.begin_by, self.turn_of_large.lock()).await;
            let turn = turn.map_err(|_| Error::DeadlineExceeded(late.into()))?;
            self.check_quorum()?;
            Ok::<_, Error>((turn, self.node.grant(Wanted::Command(cost.memory), deadline).await?))
        };
        let turns = tokio::select! {
            biased;
            turns = turns => turns?,
            // A job that goes back must not lose its place.
            () = pool::needed_in_turn(), if !ctx.puts_back => {
                return Err(Error::no_memory(cost.memory));
            }
        };
        // The operations are in memory already, and are freed once the command is encoded.
        let more = cost.memory.saturating_sub(count * size_of::<Operation>());
        let permit = permit_in_turn(more, cost, deadline.begin_by).await?;
        may_begin().await.map(|()| (turns, permit))
    }

    /// Checks a command against the limits of this cluster. Only a large one needs a lock for this.
    fn validate(&self, command: &Command, ctx: Ctx) -> Result<()> {
        if !command.depends_on_value_limit() && command.validate().is_ok() {
            return Ok(());
        }
        let limit = if ctx.puts_back { ValueLimit::MOST } else { self.value_limit() };
        command.validate_write(limit)
    }

    /// Refuses some commands that the state would reject, before they enter the log. Small commands
    /// need no lock for this.
    fn check(&self, command: &Command, cost: &Cost) -> Result<()> {
        let needed = command.level().max(if must_stop(command, cost) { STOPPING_LEVEL } else { 1 });
        if !self.has_level(needed) {
            let level = self.level.load(Ordering::Relaxed);
            return Err(Error::Unimplemented(format!(
                "the request needs feature level {needed}, and the cluster stays at {level} as \
                 long as it can roll back to an earlier release; once all nodes run this release, \
                 run `larder upgrade finish`",
            )));
        }
        // A single search cannot be split, so the limit applies only to two or more.
        if let (compared, Operation::Txn(txn)) = (cost.compared, &command.operation)
            && compared > MAX_COMPARED
            && txn.operations().filter(|one| one.is_search()).nth(1).is_some()
        {
            return Err(Error::Invalid(format!(
                "the transaction would compare {compared} elements of lists and the limit is \
                 {MAX_COMPARED}; split it"
            )));
        }
        // A write in a session may be the retry of one that was applied. Only the state knows.
        if command.session.is_none()
            && command.operation.payload_bytes() >= LARGE_BYTES
            && let Some((needed, cap)) =
                self.node.state().read().exceeds_cap(command.keyspace, &command.operation)
        {
            return Err(Rejection::NoRoom { needed, cap }.into());
        }
        Ok(())
    }

    /// As [`pause`], but fails at once on a node that has left its cluster: a retry cannot help.
    async fn pause(&self, deadline: Instant, error: Error) -> Result<()> {
        if self.node.has_left() {
            return Err(Error::Shutdown);
        }
        // A dead leader stays known until the next one is elected. "No leader" tells the client
        // more than "unreachable".
        let leads_no_more =
            matches!(error, Error::Unavailable(_)) && self.node.live_leader().is_none();
        let error = if leads_no_more { Error::NotLeader { leader: None } } else { error };
        pause(deadline, error).await
    }
}

/// Why a node serves no application at the feature level of its state. `None` if it does, and
/// before its cluster is open: a new cluster gets its level first.
pub(crate) fn why_below_level(node: &Node) -> Option<String> {
    let (summary, needed) = (node.state().summary(), min_serving_level());
    let level = summary.feature_level;
    (summary.is_open && level < needed).then(|| {
        format!(
            "this node has applied feature level {level}, and serves no application below level \
             {needed}; the level rises once all members of all shards run this release, so upgrade \
             them, and remove lost ones with `larder member retire`, or with `larder recover` if \
             they are the majority"
        )
    })
}

/// Whether a command is a batch that would return or compare too much, if it could not
/// [stop](STOPPING_LEVEL).
fn must_stop(command: &Command, cost: &Cost) -> bool {
    let Operation::Batch(all) = &command.operation else { return false };
    let may_fill = |one: &Operation| match one {
        Operation::Txn(txn) => {
            one.answer_limit() >= MAX_TXN_ANSWER_BYTES || txn.operations().any(|it| it.is_search())
        }
        _ => false,
    };
    let compares_much = cost.compared > 0 && cost.steps > LONG_STEPS;
    command.session.is_none()
        && (command.operation.answer_limit() > MAX_BATCH_BYTES
            || all.iter().any(may_fill)
            || compares_much && all.len() > 1)
}

/// Whether operators need a query to inspect or back up a cluster that does not serve.
fn is_administrative(query: &Query) -> bool {
    matches!(
        query,
        Query::Limits | Query::Keyspaces | Query::Sessions | Query::Claims | Query::Everything
    )
}

/// The deadline of a write, unless the earlier steps of its request have left too little time.
fn deadline_to_commit(ctx: Ctx) -> Result<WriteDeadline> {
    let why = "too little time was left to commit the write; try again";
    let late = || Error::DeadlineExceeded(why.into());
    ctx.has_time_to_commit().then(|| ctx.write_deadline()).ok_or_else(late)
}

/// The error of a write from another shard that needs a new number.
pub(crate) fn term_is_over() -> Error {
    Error::Unavailable("the leader has changed; nothing was applied; try again".into())
}

/// Whether the state has refused a read because it waits for a snapshot to replace it.
fn is_unloaded(answer: &Answer) -> bool {
    matches!(answer.found, Found::Refused(Rejection::NotOpen))
}

/// The error for a read that allows data of the age `limit`, which is less than `age`.
fn too_stale(age: Duration, limit: Duration) -> Error {
    Error::Unavailable(format!(
        "this node's data is {} ms stale, and the read allows {} ms; ask another node, or allow \
         more",
        // Rounded up. Otherwise the message could name the same number twice.
        age.as_micros().div_ceil(1000),
        limit.as_millis(),
    ))
}

/// Waits before the next attempt, or returns the error if no time is left for one. Also fails if
/// the client has left by then.
async fn pause(deadline: Instant, error: Error) -> Result<()> {
    if Instant::now() + RETRY_PAUSE >= deadline {
        return Err(match error {
            Error::NotLeader { leader: None } => Error::Unavailable(
                "no leader is known; make sure that a majority of the members runs and can connect"
                    .into(),
            ),
            other => other,
        });
    }
    let _step = step("wait for a leader");
    tokio::time::sleep(RETRY_PAUSE).await;
    may_retry().await
}

#[async_trait]
impl Cache for ReplicatedCache {
    async fn write(&self, mut command: Command, ctx: Ctx) -> Result<Applied> {
        self.check_level_to_write(ctx).await?;
        self.validate(&command, ctx)?;
        let cost = self.node.cost_of(&command);
        self.check(&command, &cost)?;
        let deadline = deadline_to_commit(ctx)?;
        let (count, bytes) = (command.operation.count(), command.operation.payload_bytes());
        let is_large = bytes > MAX_BATCH_BYTES || count > 3 * MAX_TXN_OPERATIONS;
        command = stage(self, command, ctx).await?;
        let is_optimistic = matches!(&command.operation, Operation::Txn(txn) if txn.is_retryable());
        let overlap = self.node.peers().round_trips().overlap();
        // Pops and put-backs keep their order. The leader may hold keys for a transaction.
        let must_not_wait = ctx.pops || ctx.puts_back || ctx.in_order || is_optimistic;
        let _costly = match CostlyWrites::weight(cost.steps, bytes, overlap) {
            Some(weight) if !is_large && !must_not_wait => {
                Some(self.costly.turn(weight, deadline.begin_by).boxed().await?)
            }
            _ => None,
        };
        let expected = cost.returned_values + cost.returned_elements;
        let answer_bytes = SMALL_ANSWER_BYTES + command.operation.answer_limit().min(expected);
        // Only a write from another shard has a number already. It must stay within that term.
        let only_term = command.number.map(|caller| caller.term);
        loop {
            let turn = || giving_way(&cost, self.turn_to_send(count, &cost, ctx, deadline)).boxed();
            let (turn, permit) = match OptionFuture::from(is_large.then(turn)).await.transpose() {
                Err(error @ (Error::NotLeader { .. } | Error::Unavailable(_))) => {
                    self.pause(deadline.begin_by, error).boxed().await?;
                    continue;
                }
                turn => turn?.unzip(),
            };
            let mut own = self.node.begin_write();
            command.number = Some(own.number());
            if only_term.is_some_and(|term| term != own.number().term) {
                return Err(term_is_over());
            }
            let encoded = {
                let (bytes, is_in_order) = (encode_command(&command), ctx.in_order);
                let (is_granted, pops) = (turn.is_some(), ctx.pops || ctx.in_order);
                Encoded { bytes, cost, answer_bytes, is_optimistic, is_in_order, is_granted, pops }
            };
            drop(permit);
            // One form stays for the next attempt. The values of a large command are those of its
            // request, which stays in any case. So its encoding is freed before apply needs memory.
            let kept = match is_large && !cost.has_many_operations() {
                true => Either::Left(Box::new(command)),
                false => {
                    drop(command);
                    Either::Right(encoded.bytes.clone())
                }
            };
            match self.write_numbered(encoded, &mut own, deadline).await {
                // These errors mean that the write had no effect.
                Err(error @ (Error::NotLeader { .. } | Error::Unavailable(_))) => {
                    self.pause(deadline.begin_by, error).boxed().await?;
                }
                other => return other,
            }
            // The next attempt needs a number of its own, and perhaps another term.
            command = match kept {
                Either::Left(command) => *command,
                Either::Right(bytes) => {
                    decode_command(bytes).map_err(|e| Error::Invalid(e.to_string()))?
                }
            };
        }
    }

    async fn run_on_leader(
        &self,
        commands: Bytes,
        caller: Option<WriteNumber>,
        ctx: Ctx,
    ) -> Result<TxnResult> {
        self.check_level_to_write(ctx).await?;
        let deadline = deadline_to_commit(ctx)?;
        loop {
            let mut own = match caller {
                Some(number) => self.node.begin_write_as(number).ok_or_else(term_is_over)?,
                None => self.node.begin_write(),
            };
            let transaction = NumberedTxn {
                number: own.number(),
                commands: commands.clone(),
                parents: Parents::current(),
            };
            match self.run_numbered(&transaction, &mut own, deadline).await {
                // These errors mean that the transaction had no effect.
                Err(error @ (Error::NotLeader { .. } | Error::Unavailable(_))) => {
                    self.pause(deadline.begin_by, error).boxed().await?;
                }
                other => return other,
            }
        }
    }

    async fn commit_batch(&self, mut round: Command, term: u64, ctx: Ctx) -> Result<Applied> {
        self.check_level_to_write(ctx).await?;
        self.validate(&round, ctx)?;
        let deadline = deadline_to_commit(ctx)?;
        round = stage(self, round, ctx).await?;
        let own = self.node.begin_write();
        if own.number().term != term {
            return Err(Error::NotLeader { leader: None });
        }
        round.number = Some(own.number());
        let applied = self.node.propose_batch(&round, deadline).await?;
        match applied.outcome {
            Outcome::Rejected(Rejection::TooLate) => Err(Error::NotLeader { leader: None }),
            _ => Ok(applied),
        }
    }

    async fn read(&self, query: Query, consistency: Consistency, ctx: Ctx) -> Result<Answer> {
        query.validate()?;
        let deadline = Instant::now() + ctx.timeout;
        let check_level = || if is_administrative(&query) { Ok(()) } else { self.check_level() };
        check_level()?;
        let mut leased = None;
        match consistency {
            Consistency::Linearizable => self.catch_up(false, deadline).await?,
            Consistency::Lease => {
                leased = self.node.read_under_lease(&query, deadline).await;
                leased.take_if(|answer| is_unloaded(answer));
                if leased.is_none() {
                    self.catch_up(true, deadline).await?;
                }
            }
            Consistency::Local { min_revision, max_staleness } => {
                self.check_caught_up(&query)?;
                self.wait_for_revision(min_revision, deadline).await?;
                self.check_freshness(max_staleness)?;
                if max_staleness.is_some()
                    && let Some(index) = self.node.leader_view().reported_index()
                {
                    self.apply_up_to(index, deadline).await?;
                }
            }
        }
        let mut answer = leased.unwrap_or_else(|| self.state().read(&query));
        while is_unloaded(&answer) {
            timeout_at(deadline, self.node.state().wait_loaded()).await.map_err(|_| {
                Error::Unavailable("this node is installing a snapshot; ask another node".into())
            })?;
            answer = self.state().read(&query);
        }
        // The node may have applied the log of an earlier release meanwhile.
        check_level()?;
        if matches!(consistency, Consistency::Local { .. }) && answer.may_be_overdue() {
            let clock = self.node.leader_view().local_clock(answer.clock);
            offload(answer.overdue_fields(clock) * ITEM_BYTES, || answer.hide_overdue(clock));
        }
        match &answer.found {
            Found::NoKeyspace => return Err(Rejection::NoKeyspace.into()),
            Found::Refused(rejection) => return Err(rejection.clone().into()),
            Found::Values { access_hints, .. } => {
                access_hints.iter().for_each(|hint| self.node.access_hints().note(*hint))
            }
            _ => {}
        }
        Ok(answer)
    }

    async fn read_at_call(&self, query: Query, ctx: Ctx) -> Result<Answer> {
        query.validate()?;
        let deadline = Instant::now() + ctx.timeout;
        // Read first. The answer stands if the read index shows that the state was current.
        let (applied, answer) = {
            let machine = self.state();
            (machine.last_applied(), machine.read(&query))
        };
        if !is_administrative(&query) {
            self.check_level()?;
        }
        let index = self.read_index(false, deadline).await?;
        let was_current = applied.is_some_and(|applied| applied.index >= index);
        if was_current && !matches!(answer.found, Found::NoKeyspace | Found::Refused(_)) {
            return Ok(answer);
        }
        self.apply_up_to(index, deadline).await?;
        self.node.leader_view().record_caught_up();
        self.read(query, Consistency::LOCAL, ctx).await
    }

    async fn keyspace(&self, name: &str, ctx: Ctx) -> Result<u32> {
        let known = || self.node.state().read().resolve(name);
        if let Some(id) = known() {
            return Ok(id);
        }
        self.catch_up(false, Instant::now() + ctx.timeout).await?;
        known().ok_or_else(|| Rejection::NoKeyspace.into())
    }

    fn replica(&self) -> &dyn ReplicaInfo {
        self
    }
}

impl ReplicaInfo for ReplicatedCache {
    fn now(&self) -> Option<UnixMillis> {
        Some(self.node.clock_estimate())
    }

    fn date_ahead_ms(&self) -> i64 {
        self.node.peers().clock().date_ahead_ms()
    }

    fn feature_level(&self) -> u32 {
        // Refreshes `self.level`.
        self.has_level(FEATURE_LEVEL);
        self.level.load(Ordering::Relaxed)
    }

    fn are_untouched(&self, keyspace: u32, compares: &[Compare]) -> bool {
        self.state().are_untouched(keyspace, compares)
    }

    fn value_limit(&self) -> ValueLimit {
        self.state().value_limit()
    }

    fn tail(&self) -> Option<&Arc<Tail>> {
        Some(self.node.tail())
    }

    fn deletions(&self) -> Option<&Arc<Deletions>> {
        Some(self.node.state().deletions())
    }

    fn has_slow_network(&self) -> bool {
        self.node.peers().round_trips().are_slow()
    }

    fn changes(&self) -> Option<watch::Receiver<u64>> {
        Some(self.node.state().changes())
    }

    fn released(&self) -> Option<watch::Receiver<u64>> {
        Some(self.node.state().released())
    }
}
