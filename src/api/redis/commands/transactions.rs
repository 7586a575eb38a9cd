//! MULTI, EXEC and WATCH.
//!
//! EXEC is one transaction of the service, so it is atomic on all nodes. As in Redis, a command
//! that fails does not undo the others. If a command must read before it writes, all of them first
//! run on a copy of the keyspace ([`ReadModifyWrite`](super::command::ReadModifyWrite)).

use std::collections::HashSet;

use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};

use super::{
    arguments::Arguments,
    command::{Answer, Command, Flag, Keys, Operations, Plan, Run, Source, Transaction},
    functions, scripts, table,
};
use crate::{
    api::redis::{
        errors,
        remote::{
            message::{RemoteCommand, RemoteStep},
            send::Origin,
        },
        scripting::{caller::Caller, lua, script::Script},
        session::{
            client::Client,
            pipeline::{MAX_REPLY_BYTES, TOO_MANY_VALUES},
            queue::{Queue, Transactions},
            reply::Reply,
            request::{bytes_of_copy, copied},
        },
    },
    error::Error,
    service::{CheckedTxn, Completed, ValuePart, budget, offload},
    state::{
        Compare, MAX_BATCH_BYTES, MAX_QUERY_KEYS, MAX_TXN_ANSWER_BYTES, MAX_TXN_OPERATIONS,
        Outcome, TxnOperation, validate_key,
    },
};

/// The commands of this file.
pub(crate) const COMMANDS: &[Command] = &[
    Command::new("multi", 1, Keys::None, Run::Multi, "Begins a transaction")
        .with(&[Flag::NotQueued]),
    Command::new("exec", 1, Keys::None, Run::Exec, "Runs the queued commands atomically")
        .with(&[Flag::NotQueued]),
    Command::new("discard", 1, Keys::None, Run::Client(discard), "Discards the queued commands")
        .with(&[Flag::NotQueued]),
    Command::new(
        "watch",
        -2,
        Keys::ReadAll,
        Run::Node(watch),
        "Watches keys: EXEC aborts if one changes",
    )
    .with(&[Flag::NotQueued]),
    Command::new("unwatch", 1, Keys::None, Run::Client(unwatch), "Stops watching all keys"),
];

/// The most memory that the commands of a transaction take: enough for as many as it may have.
const MAX_QUEUED_BYTES: usize = 2 * MAX_BATCH_BYTES;

/// Whether the command must be queued.
pub(crate) fn takes(transactions: &Transactions, command: &Command) -> bool {
    transactions.is_open() && !command.has(Flag::NotQueued)
}

/// The keys that the commands since MULTI read.
pub(crate) fn read_keys(transactions: &Transactions) -> Vec<Bytes> {
    let queued = transactions.queue.iter().flat_map(|queue| &queue.commands);
    queued.flat_map(|arguments| table::read_keys(arguments)).collect()
}

/// Whether a command may not stand between MULTI and EXEC.
pub(crate) fn refuses(command: &Command, arguments: &Arguments) -> bool {
    match command.run_for(arguments) {
        Run::Node(_) => !scripts::runs_before_exec(arguments),
        Run::Multi | Run::Subscribe(_) | Run::Unsubscribe(_) => true,
        _ => command.has(Flag::NotInMulti),
    }
}

/// Runs what the commands since MULTI need of the cluster, apart from their keyspace.
pub(crate) async fn prepare(client: &mut Client) {
    functions::prepare(client).await;
    let queue = client.transactions.queue.iter().filter(|queue| !queue.is_broken);
    let early =
        queue.flat_map(|queue| &queue.commands).filter(|one| scripts::runs_before_exec(one));
    let mut replies = Vec::new();
    for arguments in early.cloned().collect::<Vec<_>>() {
        replies.push(scripts::script(client, &arguments).await.unwrap_or_else(|error| error));
    }
    client.transactions.queue.iter_mut().for_each(|queue| queue.early_replies.append(&mut replies));
}

/// Queues a command, or refuses it.
pub(crate) fn queue(
    transactions: &mut Transactions,
    command: &Command,
    arguments: &Arguments,
) -> Reply {
    let Some(queue) = &mut transactions.queue else {
        return Reply::error("ERR EXEC without MULTI");
    };
    if refuses(command, arguments) {
        queue.break_off();
        return Reply::error("ERR Command not allowed inside a transaction");
    }
    queue.bytes += bytes_of_copy(arguments);
    queue.steps += command.keys.count(arguments);
    queue.payload += payload(command, arguments);
    queue.writes |= command.may_write();
    // Reads alone are no entry of the log.
    let is_logged = queue.writes || !transactions.watched.is_empty();
    let is_too_large = queue.steps > MAX_TXN_OPERATIONS || queue.payload > MAX_BATCH_BYTES;
    if queue.bytes > MAX_QUEUED_BYTES || is_logged && is_too_large {
        queue.break_off();
        return Reply::Error(format!(
            "ERR a transaction may have {MAX_TXN_OPERATIONS} keys, and {MAX_BATCH_BYTES} bytes \
             of keys and values; split it"
        ));
    }
    if !queue.is_broken {
        // The arguments share a buffer with everything that was read beside them.
        queue.commands.push(copied(arguments));
    }
    Reply::Simple("QUEUED")
}

/// The bytes of a command's keys and values.
fn payload(command: &Command, arguments: &Arguments) -> usize {
    let Some(plan) = command.run.plan(arguments) else { return 0 };
    match plan {
        Ok(Plan::Operations(Operations { list, .. })) => {
            list.iter().map(TxnOperation::payload_bytes).sum()
        }
        // It depends on what the keys have.
        Ok(Plan::Change(_)) => arguments[1..].iter().map(Bytes::len).sum(),
        Ok(Plan::Publish(_)) | Err(_) => 0,
    }
}

/// Begins a transaction. The commands before it may still be waiting.
pub(crate) fn multi(client: &mut Client) -> Result<Plan, Reply> {
    if client.transactions.is_open() {
        return Err(Reply::error("ERR MULTI calls can not be nested"));
    }
    client.transactions.queue = Some(Queue::default());
    Ok(Plan::operations(Vec::new(), |_| Ok(Reply::OK)))
}

fn discard(client: &mut Client, _: &Arguments) -> Result<Reply, Reply> {
    if !client.transactions.is_open() {
        return Err(Reply::error("ERR DISCARD without MULTI"));
    }
    client.transactions = Transactions::default();
    Ok(Reply::OK)
}

fn unwatch(client: &mut Client, _: &Arguments) -> Result<Reply, Reply> {
    (client.transactions.watched, client.transactions.fields) = Default::default();
    Ok(Reply::OK)
}

fn watch<'a>(
    client: &'a mut Client,
    arguments: &'a Arguments,
) -> BoxFuture<'a, Result<Reply, Reply>> {
    async move {
        if client.transactions.is_open() {
            return Err(Reply::error("ERR WATCH inside MULTI is not allowed"));
        }
        let keys = &arguments[1..];
        keys.iter().try_for_each(|key| validate_key(key))?;
        if client.transactions.watched.len() + keys.len() > MAX_TXN_OPERATIONS {
            return Err(Reply::Error(format!(
                "ERR a client may watch {MAX_TXN_OPERATIONS} keys; split the transaction"
            )));
        }
        let found = client.watch(keys).await?;
        let watched = &mut client.transactions.watched;
        let known: HashSet<Bytes> = watched.iter().map(|one| one.key.clone()).collect();
        for Compare { key, test } in found {
            // The first WATCH of a key counts.
            if !known.contains(&key) {
                watched.push(Compare { key: Bytes::copy_from_slice(&key), test });
            }
        }
        Ok(Reply::OK)
    }
    .boxed()
}

/// Whether a queued command needs nothing of its client, so that any node can run its words.
fn is_portable(arguments: &Arguments) -> bool {
    let run = table::find(&arguments[0]).map(|command| command.run_for(arguments));
    matches!(run, Some(Run::Data(_) | Run::Waiting(_) | Run::Script(Source::Text | Source::Sha1)))
}

/// Whether EXEC needs the replies to the commands before MULTI.
pub(crate) fn needs_earlier_replies(transactions: &Transactions) -> bool {
    let is_plain = |queue: &Queue| queue.commands.iter().all(|one| is_portable(one));
    let queue = transactions.queue.as_ref().filter(|queue| !queue.is_broken);
    transactions.is_watching() || !queue.is_some_and(is_plain)
}

/// Plans the commands since MULTI as one, and sets what the plan is made of.
pub(crate) fn exec(client: &mut Client, origin: &mut Origin<'_>) -> Result<Plan, Reply> {
    if !client.transactions.is_open() {
        return Err(Reply::error("ERR EXEC without MULTI"));
    }
    let Transactions { watched, fields, queue } = std::mem::take(&mut client.transactions);
    let Queue { commands, is_broken, payload, early_replies, .. } = queue.unwrap_or_default();
    let room = MAX_BATCH_BYTES.saturating_sub(payload);
    let watched = fields.conditions(watched, room, || client.node.frontend.feature_level());
    if is_broken {
        return Err(Reply::error("EXECABORT Transaction discarded because of previous errors."));
    }
    let uses_no_data = |arguments: &&Vec<Bytes>| {
        let run = table::find(&arguments[0]).map(|command| command.run_for(arguments));
        matches!(run, Some(Run::Client(_) | Run::Cluster(_)))
    };
    let many = commands.len() > FEW_COMMANDS;
    let weight = if many { commands.iter().filter(uses_no_data).count() * REPLY_WEIGHT } else { 0 };
    let steps = offload(weight, || steps_of(client, commands.clone(), early_replies))?;
    let remote = commands.into_iter().zip(&steps).map(|(words, step)| match is_portable(&words) {
        true => RemoteStep::Words(words),
        false => step.clone().into(),
    });
    let remote = RemoteCommand::Transaction { steps: remote.collect(), watched: watched.clone() };
    let planned = |step: &Step| match step.plan() {
        Plan::Operations(planned) => Some(planned),
        Plan::Change(_) | Plan::Publish(_) => None,
    };
    let operations: Option<Vec<_>> = steps.iter().map(planned).collect();
    let splits = client.check_transaction(&remote, operations.is_some())?;
    *origin = Origin::Remote(remote);
    let Some(operations) = operations else { return Ok(as_change(watched, steps)) };
    let list = || operations.iter().flat_map(|planned| &planned.list);
    let writes = list().any(|operation| matches!(operation, TxnOperation::Write(_)));
    // One query would not read all of them at the same state.
    if !writes && !splits && watched.is_empty() && list().count() > MAX_QUERY_KEYS {
        return Ok(as_change(watched, steps));
    }
    Ok(as_operations(watched, operations, splits))
}

/// Commands that use no data run here, outside the budget, because they cannot begin again. So
/// their replies have a limit of their own.
fn steps_of(
    client: &mut Client,
    commands: Vec<Vec<Bytes>>,
    early_replies: Vec<Reply>,
) -> Result<Vec<Step>, Reply> {
    let mut early_replies = early_replies.into_iter();
    let (mut steps, mut bytes) = (Vec::with_capacity(commands.len()), 0);
    for arguments in commands {
        // A reply such as that of ECHO is no larger than its command, which has been admitted.
        let own: usize = arguments.iter().map(|one| size_of::<Reply>() + one.len()).sum();
        let step = match scripts::runs_before_exec(&arguments) {
            true => Step::Replied(early_replies.next().unwrap_or(Reply::Null)),
            false => Step::new(client, arguments),
        };
        if let Step::Replied(reply) = &step {
            if bytes > MAX_REPLIED_BYTES {
                return Err(Reply::error(
                    "ERR commands such as INFO and COMMAND have more than 2 MiB of replies in this \
                     transaction, so no key was changed; send them outside of MULTI",
                ));
            }
            bytes += reply.value_bytes().saturating_sub(own);
        }
        steps.push(step);
    }
    Ok(steps)
}

/// See [`steps_of`].
const MAX_REPLIED_BYTES: usize = 2 * 1024 * 1024;
/// What such a reply may cost, as bytes that could be copied meanwhile. A few need no thread.
const REPLY_WEIGHT: usize = 128 * 1024;
const FEW_COMMANDS: usize = 8;

/// A queued command, as far as it can run before the transaction.
#[derive(Clone)]
pub(crate) enum Step {
    Data(Run, Vec<Bytes>),
    Script(Script),
    Replied(Reply),
}

impl Step {
    pub(crate) fn new(client: &mut Client, arguments: Vec<Bytes>) -> Self {
        // Only known commands are queued.
        let Some(command) = table::find(&arguments[0]) else {
            return Self::Replied(errors::unknown_command(&arguments));
        };
        match command.run_for(&arguments) {
            run @ (Run::Data(_) | Run::Waiting(_) | Run::Publish(_)) => Self::Data(run, arguments),
            Run::Client(run) | Run::Cluster(run) => {
                Self::Replied(run(client, &arguments).unwrap_or_else(|error| error))
            }
            Run::Script(_) => match scripts::prepare(client, &arguments) {
                Ok(script) => Self::Script(script),
                Err(error) => Self::Replied(error),
            },
            // They are never queued.
            Run::Node(_)
            | Run::Subscribe(_)
            | Run::Unsubscribe(_)
            | Run::Multi
            | Run::Exec
            | Run::Subcommand(_) => Self::Replied(Reply::Null),
        }
    }

    pub(crate) fn plan(&self) -> Plan {
        let replied = |reply: Reply| Plan::operations(Vec::new(), |_| Ok(reply));
        match self {
            Self::Data(run, arguments) => {
                let plan = run.plan(arguments).unwrap_or(Err(Reply::Null));
                plan.unwrap_or_else(replied)
            }
            Self::Script(script) => lua::plan(script),
            Self::Replied(reply) => replied(reply.clone()),
        }
    }
}

fn as_operations(watched: Vec<Compare>, commands: Vec<Operations>, splits: bool) -> Plan {
    let mut list = Vec::new();
    let mut answers: Vec<(usize, Answer)> = Vec::with_capacity(commands.len());
    let shared = commands.first().map(|first| first.part);
    let part = shared.filter(|part| commands.iter().all(|one| one.part == *part));
    for command in commands {
        answers.push((command.list.len(), command.answer));
        list.extend(command.list);
    }
    if list.is_empty() {
        // The conditions count even without commands, and a transaction needs an operation.
        list.extend(watched.first().map(|compare| TxnOperation::Get(compare.key.clone())));
    }
    // Nothing of a transaction runs again, so it needs all its room at once.
    for one in &mut list {
        if let Some(wider) = one.with_room(MAX_TXN_ANSWER_BYTES) {
            *one = wider;
        }
    }
    let writes = list.iter().any(|operation| matches!(operation, TxnOperation::Write(_)));
    let transaction = (writes || !watched.is_empty()).then_some(Transaction {
        compares: watched,
        independent: true,
        splits,
    });
    let answer: Answer = Box::new(|outcomes| {
        // A failure of the cluster is one of the whole transaction. Clients do not look for it in
        // the array.
        let mut failure = None;
        let mut outcomes = outcomes.inspect(|one| {
            let error = one.outcome.as_ref().err().filter(|error| is_of_cluster(error));
            failure = failure.take().or_else(|| error.cloned());
        });
        let replies = answers.into_iter().map(|(count, answer)| {
            let mut own = (&mut outcomes).take(count);
            let reply = answer(&mut own).unwrap_or_else(|error| error);
            own.for_each(drop);
            reply
        });
        let replies = replies.collect();
        failure.map_or(Ok(Reply::Array(replies)), |error| Err(error.into()))
    });
    Plan::Operations(Operations {
        list,
        transaction,
        part: part.unwrap_or(ValuePart::Whole),
        answer,
    })
}

/// Whether an error has nothing to do with its command. Those within a transaction of the log are
/// rejections that stay.
pub(crate) fn is_of_cluster(error: &Error) -> bool {
    match error {
        Error::Rejected(rejection) => rejection.passes(),
        Error::Invalid(_) | Error::PermissionDenied(_) | Error::Unimplemented(_) => false,
        _ => true,
    }
}

/// Plans steps as one change, if the watched keys are still the same.
pub(crate) fn as_change(watched: Vec<Compare>, steps: Vec<Step>) -> Plan {
    Plan::Change(Box::new(move |txn, caller| {
        for compare in &watched {
            if !txn.holds(compare)? {
                return Ok(Reply::NullArray);
            }
        }
        txn.attempt(|txn| {
            let (mut replies, mut bytes) = (Vec::with_capacity(steps.len()), 0);
            for step in &steps {
                let reply = run(step.plan(), txn, caller);
                bytes += reply.value_bytes();
                if bytes > MAX_REPLY_BYTES {
                    return Err(Reply::error(TOO_MANY_VALUES));
                }
                replies.push(reply);
                if let Some(error) = txn.failed().or_else(|| txn.overflow()) {
                    return Err(error.into());
                }
            }
            Ok(Reply::Array(replies))
        })
    }))
}

/// Runs a command on a copy of the keyspace.
pub(crate) fn run(plan: Plan, txn: &mut CheckedTxn<'_>, caller: &mut Caller<'_>) -> Reply {
    // Whatever the command before this one has done, it has been measured now.
    if let Err(error) = budget::check() {
        return error.into();
    }
    let reply = match plan {
        Plan::Publish(published) => caller.publish(published),
        Plan::Change(change) => {
            let before = caller.messages.len();
            // A command that fails midway changes nothing, and a script publishes nothing.
            let done = txn.attempt(|txn| change(txn, caller));
            done.inspect_err(|_| caller.messages.truncate(before))
        }
        Plan::Operations(operations) => {
            let Operations { list, answer, .. } = operations.by_date(caller.date_ahead_ms);
            let outcome = |operation| match operation {
                TxnOperation::Get(key) => txn.get(&key).map(Outcome::Got),
                TxnOperation::Query(key, look) => {
                    txn.query(&key, &look, MAX_REPLY_BYTES).map(Outcome::Collection)
                }
                TxnOperation::Write(operation) => txn.write(operation),
            };
            let list =
                list.into_iter().map(|one| one.with_room(MAX_TXN_ANSWER_BYTES).unwrap_or(one));
            let ttl_clock = caller.now;
            let completed = |outcome| Completed { outcome, ttl_clock };
            let outcomes: Vec<_> = list.map(outcome).map(completed).collect();
            // An answer has no checkpoints. Its time grows with the elements that it gets.
            let steps = outcomes.iter().map(Completed::items).sum();
            budget::step(steps)
                .map_err(Reply::from)
                .and_then(|()| answer(&mut outcomes.into_iter()))
        }
    };
    reply.unwrap_or_else(|error| error)
}
