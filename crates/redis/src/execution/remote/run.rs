//! The side of the leader: runs the messages of all nodes in batches.
//!
//! Each key and each Pub/Sub channel is checked against the client's role. A command that aborts
//! falls back to the client's node, which makes the error and the audit record.
//!
//! `run` decodes each message, and queues it as one transaction for the batch of its keyspace. The
//! batch calls `run_all` with its snapshot (`OptimisticTxn`), and `run_one` executes each command.
//! A *fallback* hands commands back unapplied, and the client's node runs them in another way.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future::join_all;
use tokio::time::Instant;

use super::message::{
    RemoteCommand, RemoteCommands, RemoteReplies, RemoteStep, encode_reply, unknown,
};
use crate::{
    admission::WorkQuota,
    commands::table,
    context::WriteDeadline,
    error::{Error, Result},
    execution::{
        exec::{PreparedCommand, as_txn},
        script_calls::cached_script,
    },
    node::{Node, costs::CHEAP, script_cache::Script},
    observe::{Parents, RedisRoute},
    planning::{command::Run, plan::Plan},
    planted::{self, Bug},
    protocol::{databases::database_of_keyspace, reply::Reply},
    scripting::{
        lua,
        stored_libraries::{self, LibraryVersion},
    },
    service::{
        self, CheckedTxn, Consistency, Ctx, KeyspaceName, MAX_RUN_ANSWER_BYTES, NumberedTxn,
        Published, QueuedTxn, RoleId, Share, TxnResult,
    },
    session::{
        caller::{Caller, ReadModifyWrite, ScriptCalls},
        remote_replies::LoggedMessages,
    },
    shortcuts::Shortcut,
    state::{DEFAULT_KEYSPACE_NAME, Extent, Messages, OptimisticTxn, WriteNumber},
    threshold,
    time::UnixMillis,
};

threshold! {
    /// A command falls back if the replies to its message would exceed this size. The rest of the
    /// answer is for their framing.
    const MAX_REPLY_BYTES = MAX_RUN_ANSWER_BYTES - 4096, at least 64;
}

/// Why a batch does not run a command.
enum Refusal {
    /// The command must run solo.
    Fallback,
    /// This node does not know the script.
    NeedsText,
}

/// Runs the messages of all nodes, as the leader. Returns a result for each.
pub(crate) async fn run(
    node: Arc<Node>,
    messages: Vec<NumberedTxn>,
    deadline: WriteDeadline,
) -> Vec<Result<TxnResult>> {
    let count = messages.len();
    // For each keyspace: the indexes of its messages, and their transactions. Nearly always there
    // is only one keyspace.
    let mut queues: Vec<(KeyspaceName, Vec<usize>, Vec<QueuedTxn>)> = Vec::new();
    // The library versions that were last found current, and the messages that depend on some.
    let (mut libraries, mut callers) = (Vec::new(), Vec::new());
    let are_current = async |libraries: &[LibraryVersion], consistency| {
        let ctx = Ctx::within(deadline.due.saturating_duration_since(Instant::now()));
        Box::pin(stored_libraries::are_current(&node, libraries, consistency, ctx)).await
    };
    for (index, NumberedTxn { number, commands, parents }) in messages.into_iter().enumerate() {
        let Some(commands) = RemoteCommands::decode(&commands) else { continue };
        let keyspace = commands.keyspace.clone();
        let role = node.access.login_as(&commands.role).ok().map(|login| login.role);
        let mut is_outdated = false;
        if !commands.libraries.is_empty() {
            // A lease read is enough: the batch's commit in the message's term confirms the lease.
            is_outdated = commands.libraries != libraries
                && !are_current(&commands.libraries, Consistency::Lease).await;
            if !is_outdated {
                libraries.clone_from(&commands.libraries);
                callers.push((index, commands.libraries.clone()));
            }
        }
        let txn = match role {
            Some(role) if !is_outdated => queued(&node, commands, role, Some(number), parents),
            _ => falling_back(number, parents),
        };
        match queues.iter_mut().find(|(name, ..)| *name == keyspace) {
            Some((_, indexes, txns)) => {
                indexes.push(index);
                txns.push(txn);
            }
            None => queues.push((keyspace, vec![index], vec![txn])),
        }
    }
    let malformed = || {
        Err(Error::Invalid(
            "the leader cannot read the transaction; this is a bug in Larder".into(),
        ))
    };
    let mut results: Vec<Result<TxnResult>> = (0..count).map(|_| malformed()).collect();
    let done = queues.into_iter().map(async |(keyspace, indexes, txns)| {
        (indexes, node.frontend.run_batched(&keyspace, txns, deadline).await)
    });
    for (indexes, done) in join_all(done).await {
        for (index, result) in indexes.into_iter().zip(done) {
            results[index] = result;
        }
    }
    // A batch without writes has no commit, so a linearizable read must confirm its libraries.
    callers.retain(|(index, _)| results[*index].as_ref().is_ok_and(|ran| ran.revision == 0));
    let confirmed = callers.iter().map(|(_, all)| are_current(all, Consistency::Linearizable));
    for ((index, _), is_confirmed) in callers.iter().zip(join_all(confirmed).await) {
        if !is_confirmed {
            results[*index] = Ok(TxnResult::FALLBACK);
        }
    }
    results
}

/// Runs a message of a client of this node in a batch of this node, which need not lead.
pub(super) async fn run_here(
    node: &Arc<Node>,
    message: RemoteCommands,
    ctx: Ctx,
) -> Result<TxnResult> {
    if !message.libraries.is_empty() || !Shortcut::LocalBatch.is_on() {
        return Ok(TxnResult::FALLBACK);
    }
    node.metrics.redis.routed(RedisRoute::LocalBatch, message.commands.len());
    let (keyspace, deadline) = (message.keyspace.clone(), ctx.write_deadline());
    let txn = queued(node, message, ctx.role, None, Parents::current());
    match node.frontend.run_batched(&keyspace, vec![txn], deadline).await.pop() {
        // The batch also had transactions for this node as the leader. Nothing was applied.
        Some(Err(Error::NotLeader { .. })) | None => Ok(TxnResult::FALLBACK),
        Some(result) => result,
    }
}

/// Wraps a message as a transaction for a batch, which runs it with the permissions of `role`.
fn queued(
    node: &Arc<Node>,
    message: RemoteCommands,
    role: RoleId,
    number: Option<WriteNumber>,
    parents: Parents,
) -> QueuedTxn {
    let (node, is_expensive) = (Arc::clone(node), message.is_expensive);
    let run = Box::new(move |optimistic: &mut OptimisticTxn, share| {
        run_all(&node, &message, role, optimistic, share)
    });
    QueuedTxn { number, is_expensive, run, parents }
}

/// A transaction that its client's node must run: the leader does not know its role, or has newer
/// function libraries.
fn falling_back(number: WriteNumber, parents: Parents) -> QueuedTxn {
    let run = Box::new(|_: &mut OptimisticTxn, _| service::TxnOutcome::Fallback);
    QueuedTxn { number: Some(number), is_expensive: false, run, parents }
}

/// Runs the commands of a client one after another, as far as the batch takes them. After its
/// `share` of the batch's time, the remaining ones wait for the next batch.
fn run_all(
    node: &Node,
    all: &RemoteCommands,
    role: RoleId,
    optimistic: &mut OptimisticTxn,
    share: Share,
) -> service::TxnOutcome {
    let (mut answer, begun, mut bytes) = (RemoteReplies::default(), Instant::now(), 0);
    let (mut elapsed, now) = (Duration::ZERO, optimistic.clock());
    for (index, command) in (0..=u8::MAX).zip(&all.commands) {
        // The number of writes in the batch before this command.
        let others = optimistic.writes();
        let done = optimistic.attempt(|optimistic| {
            let (reply, messages, calls) = run_one(node, command, all, role, optimistic, now)?;
            // The parts of a reply may share memory, so check its size before encoding copies them.
            if MAX_REPLY_BYTES.reached_if(reply.encoded_bytes() > 2 * MAX_REPLY_BYTES.get()) {
                return Err(Refusal::Fallback);
            }
            let reply = encode_reply(reply, all.version);
            let more = reply.len()
                + Published::bytes_of(&messages)
                + calls.iter().map(Bytes::len).sum::<usize>();
            if MAX_REPLY_BYTES.reached_if(bytes + more > MAX_REPLY_BYTES.get()) {
                return Err(Refusal::Fallback);
            }
            Ok((reply, messages, calls, more))
        });
        match done {
            Ok((reply, messages, calls, more)) => {
                optimistic.end_command();
                bytes += more;
                answer.script_calls.extend(calls);
                answer.replies.push(reply);
                answer.messages.extend(messages);
            }
            Err(Refusal::NeedsText) => {
                answer.needs_text = true;
                break;
            }
            Err(_) if answer.replies.is_empty() => return service::TxnOutcome::Fallback,
            Err(_) => break,
        }
        // Early pops: if no later proposal can overtake this batch, blocked clients pop at once.
        if share.goes_first
            && Shortcut::EarlyPops.is_on()
            && node.wait_queues.clients() > 0
            && node.frontend.has_slow_network()
        {
            wake_blocked(node, &all.keyspace, optimistic, others);
        }
        if all.names_written {
            answer.written.extend(optimistic.written(others).cloned());
        }
        let before = std::mem::replace(&mut elapsed, begun.elapsed());
        answer.expensive.extend((elapsed - before > CHEAP).then_some(index));
        if elapsed >= share.time {
            break;
        }
    }
    // Messages that depend on no key need no commit. They go the way of PUBLISH.
    if !answer.messages.is_empty()
        && optimistic.uses_keys()
        && let Some(source) = node.cluster.log_source()
    {
        answer.logged = LoggedMessages::of(source, &answer.messages);
        optimistic.publish(Messages::Logged(std::mem::take(&mut answer.messages)));
    }
    service::TxnOutcome::Done(answer.encode())
}

/// Lets blocked clients pop what a command has written. `others` counts the writes before its own.
fn wake_blocked(
    node: &Node,
    keyspace: &KeyspaceName,
    optimistic: &mut OptimisticTxn,
    others: usize,
) {
    let Some(database) = keyspace.other().map_or(Some(0), database_of_keyspace) else { return };
    for key in optimistic.written(others).cloned().collect::<BTreeSet<_>>() {
        node.wait_queues.expect(database, &key, || optimistic.get(&key)?.summary());
    }
}

/// The reply, the messages, and the commands that scripts have called.
type Done = (Reply, Vec<Published>, Vec<Bytes>);

/// Runs one command of the message `all` on the batch's snapshot, and checks its permissions.
fn run_one(
    node: &Node,
    command: &RemoteCommand,
    all: &RemoteCommands,
    role_id: RoleId,
    optimistic: &mut OptimisticTxn,
    now: UnixMillis,
) -> std::result::Result<Done, Refusal> {
    let role = all.role.as_str();
    let plan = match command {
        // If the arguments are invalid, the command falls back, and the client's node makes the
        // error.
        RemoteCommand::One(RemoteStep::Words(words)) => match checked_run(words) {
            Some(Run::Script(_)) => lua::plan(script(node, words, role)?, table::find),
            run => {
                let plan = run.and_then(|run| run.plan(words)).ok_or(Refusal::Fallback)?;
                plan.unwrap_or_else(|error| PreparedCommand::Replied(error).plan())
            }
        },
        RemoteCommand::One(one) => step(node, one, role)?.plan(),
        RemoteCommand::Transaction { steps, watched } => {
            let steps = steps.iter().map(|one| step(node, one, role));
            let steps = steps.collect::<std::result::Result<_, _>>()?;
            Plan::Optimistic(as_txn(watched.clone(), steps))
        }
    };
    let keyspace = all.keyspace.other().unwrap_or(DEFAULT_KEYSPACE_NAME);
    let allows_all = node.access.allows_all(role_id) || planted::has(Bug::UncheckedBatch);
    let mut aborted = None;
    // In a spread keyspace, this shard must serve the partition of the command's keys.
    let spread = optimistic.spread().filter(|(_, has_slot_rule)| *has_slot_rule);
    let reach = spread.map(|(served, _)| (served, command.reach()));
    if reach.as_ref().is_some_and(|(served, reach)| !(reach.partitions() - *served).is_empty()) {
        return Err(Refusal::Fallback);
    }
    let allow = |keys: &Extent<'_>, right| {
        let is_allowed = allows_all || node.access.allows(role_id, keyspace, [keys.clone()], right);
        is_allowed.then_some(()).ok_or_else(|| Error::PermissionDenied(String::new()))
    };
    let mut caller = Caller::on_leader(now, &node.channels, role_id, Some(role));
    caller.date_ahead_ms = node.frontend.date_ahead_ms();
    caller.script_calls = all.is_monitored.then(ScriptCalls::default);
    let mut checked = CheckedTxn::new(optimistic, &allow, &mut aborted).at(&node.frontend);
    if let Some((_, reach)) = &reach {
        checked = checked.within(reach);
    }
    let reply = WorkQuota::default().run(|| plan.run(&mut checked, &mut caller));
    // A read of a range must see one partition, but the batch's snapshot has many.
    if aborted.is_some() || reach.is_some() && !optimistic.is_complete() {
        return Err(Refusal::Fallback);
    }
    let reply = reply.ok().filter(|_| !caller.needs_client).ok_or(Refusal::Fallback)?;
    Ok((reply, caller.messages, caller.script_calls.unwrap_or_default().shown))
}

impl RemoteCommand {
    /// A new plan for a plain command, whose first plan a run has used up.
    pub(crate) fn plan_again(&self) -> Plan {
        let step = self.steps().first().and_then(resolved_step);
        step.unwrap_or_else(|| PreparedCommand::Replied(unknown().into())).plan()
    }

    /// The command as one change on a copy. Its scripts must have been resolved.
    pub(crate) fn to_txn(&self) -> Result<ReadModifyWrite> {
        let step = |step: &RemoteStep| resolved_step(step).ok_or_else(unknown);
        Ok(match self {
            Self::One(one) => {
                let step = step(one)?;
                Box::new(move |txn, caller| Ok(step.plan().run(txn, caller)))
            }
            Self::Transaction { steps, watched } => {
                as_txn(watched.clone(), steps.iter().map(step).collect::<Result<_>>()?)
            }
        })
    }
}

/// Prepares a step, and finds its script in this node's cache if it names one.
fn step(
    node: &Node,
    step: &RemoteStep,
    role: &str,
) -> std::result::Result<PreparedCommand, Refusal> {
    if let Some(step) = resolved_step(step) {
        return Ok(step);
    }
    let RemoteStep::Words(words) = step else { return Err(Refusal::Fallback) };
    let Some(Run::Script(_)) = checked_run(words) else { return Err(Refusal::Fallback) };
    script(node, words, role).map(PreparedCommand::Script)
}

/// The script of a command, from this node's cache.
fn script(node: &Node, words: &[Bytes], role: &str) -> std::result::Result<Script, Refusal> {
    cached_script(&node.scripts, words, || role.to_owned()).map_err(|_| Refusal::NeedsText)
}

/// How a command runs; `None` if it is unknown, or has a wrong number of arguments.
fn checked_run(words: &[Bytes]) -> Option<Run> {
    let command = table::find(words.first()?).filter(|command| command.check(words).is_ok())?;
    Some(command.run_for(words))
}

/// Prepares a step that needs no lookup of a script; `None` for any other step, or an invalid one.
pub(super) fn resolved_step(step: &RemoteStep) -> Option<PreparedCommand> {
    let words = match step {
        RemoteStep::Words(words) => words,
        RemoteStep::Script(script) => return Some(PreparedCommand::Script(script.clone())),
        RemoteStep::Packed(all) => return Some(PreparedCommand::Packed(Arc::clone(all))),
        RemoteStep::Replied(reply) => return Some(PreparedCommand::Replied(reply.clone())),
    };
    let run = checked_run(words)?;
    matches!(run, Run::Data(_) | Run::Waiting(_) | Run::Publish(_))
        .then(|| PreparedCommand::Data(run, words.clone()))
}
