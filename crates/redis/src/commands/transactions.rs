//! MULTI, DISCARD and WATCH, and the queue of a transaction. `execution::exec` runs the queue.
//!
//! A transaction that outgrows the usual limits becomes *large*, if the cluster allows that: its
//! queue then *packs* the commands on data into a compact form, and higher limits apply. A refused
//! command *breaks* the queue, so that EXEC fails.

use std::collections::HashSet;

use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};

use super::{scripts, table};
use crate::{
    error,
    planning::{
        command::{Command, Flag, Keys, Run},
        plan::Plan,
    },
    planted::{self, Bug},
    protocol::{
        arguments::{Arguments, number},
        reply::Reply,
        request::{ARGUMENT_BYTES, bytes_of_copy},
    },
    session::{
        client::Client,
        queue::{Queue, Transactions},
    },
    state::{
        Compare, Longest, MAX_BATCH_BYTES, MAX_TXN_OPERATIONS, TxnOperation, ValueLimit,
        validate_key,
    },
    values::operations::Operations,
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

/// The most memory of queued commands that are not packed.
const MAX_QUEUED_BYTES: usize = 2 * MAX_BATCH_BYTES;

/// Whether the command must be queued.
pub(crate) fn takes(transactions: &Transactions, command: &Command) -> bool {
    transactions.is_open() && !command.has(Flag::NotQueued)
}

/// Whether a command may not stand between MULTI and EXEC.
pub(crate) fn refuses(command: &Command, arguments: &Arguments) -> bool {
    match command.run_for(arguments) {
        Run::Node(_) => !scripts::runs_before_exec(arguments),
        Run::Multi | Run::Subscribe(_) | Run::Unsubscribe(_) => true,
        _ => command.has(Flag::NotInMulti),
    }
}

/// Whether a command is a SELECT that changes nothing.
fn selects(database: u32, command: &Command, arguments: &Arguments) -> bool {
    command.name == "select" && number(&arguments[1]) == Some(database.into())
}

/// Queues a command, or refuses it and breaks the queue. Returns the command's reply.
pub(crate) fn queue(client: &mut Client, command: &Command, arguments: &Arguments) -> Reply {
    let Some(queue) = &mut client.transactions.queue else {
        return Reply::error("ERR EXEC without MULTI");
    };
    if refuses(command, arguments) && !selects(client.database, command, arguments) {
        queue.break_off();
        return Reply::error("ERR Command not allowed inside a transaction");
    }
    if queue.is_broken {
        return Reply::Simple("QUEUED");
    }
    let limit = || client.node.frontend.value_limit();
    if let Err(error) = count(queue, command, arguments, limit) {
        queue.break_off();
        return error.into();
    }
    // `steps` counts the written keys, and `payload` the bytes of those keys and their values.
    let exceeds =
        |queue: &Queue, most: QueueLimit| queue.steps > most.keys || queue.payload > most.bytes;
    let usual = QueueLimit { keys: MAX_TXN_OPERATIONS, bytes: MAX_BATCH_BYTES };
    if !queue.is_large()
        && (exceeds(queue, usual) || queue.bytes + bytes_of_copy(arguments) > MAX_QUEUED_BYTES)
    {
        match limit() {
            limit if limit.allows_large() => queue.pack(limit, is_on_data),
            _ => return refuse(queue, usual),
        }
    }
    queue.push(arguments, queue.is_large() && is_on_data(arguments));
    // A large transaction has one limit for its data, and one for the rest of its memory.
    if let Some(packed) = &queue.packed {
        let most = QueueLimit { keys: packed.limit.txn_writes(), bytes: packed.limit.txn_bytes() };
        let data = packed.bytes + queue.script_bytes;
        if queue.bytes - data > MAX_QUEUED_BYTES {
            queue.break_off();
            return Reply::Error(format!(
                "ERR the scripts of a transaction, and its commands that use no data, may take \
                 {MAX_QUEUED_BYTES} bytes of memory; split it"
            ));
        }
        if exceeds(queue, most) || data > 2 * most.bytes {
            return refuse(queue, most);
        }
    }
    Reply::Simple("QUEUED")
}

/// The size up to which a transaction may grow.
#[derive(Clone, Copy)]
struct QueueLimit {
    keys: usize,
    /// Of keys and values.
    bytes: usize,
}

fn refuse(queue: &mut Queue, QueueLimit { keys, bytes }: QueueLimit) -> Reply {
    queue.break_off();
    Reply::Error(format!(
        "ERR a transaction may have {keys} keys, and {bytes} bytes of keys and values; split it"
    ))
}

/// Whether a queued command can be packed: it needs only its arguments until it runs.
fn is_on_data(arguments: &Arguments) -> bool {
    let run = table::find(&arguments[0]).map(|command| command.run_for(arguments));
    matches!(run, Some(Run::Data(_) | Run::Waiting(_) | Run::Publish(_)))
}

/// Adds the sizes of a command to those of its transaction.
///
/// # Errors
/// If it has a value that is too long.
fn count(
    queue: &mut Queue,
    command: &Command,
    arguments: &Arguments,
    limit: impl Fn() -> ValueLimit,
) -> error::Result<()> {
    let run = command.run_for(arguments);
    queue.arguments += arguments.len() - 1;
    queue.keys += command.keys.count(arguments);
    queue.writes |= command.may_write();
    if let Run::Script(_) = run {
        queue.script_bytes +=
            arguments[3..].iter().map(|one| ARGUMENT_BYTES + one.len()).sum::<usize>();
    }
    match command.may_write().then(|| run.plan(arguments)).flatten() {
        Some(Ok(Plan::Operations(Operations { list, .. }))) => {
            queue.steps += list.len();
            queue.payload += list.iter().map(TxnOperation::payload_bytes).sum::<usize>();
            let mut large = list.iter().map(TxnOperation::longest).filter(|one| one.is_large());
            large.try_for_each(|longest| limit().check(longest))?;
        }
        // Its writes depend on the values that it will read, so the arguments serve as an estimate.
        Some(Ok(Plan::Optimistic(_))) => {
            queue.steps += 1;
            queue.payload += arguments[1..].iter().map(Bytes::len).sum::<usize>();
            let bytes = arguments.iter().map(Bytes::len).max().unwrap_or(0);
            let longest = match command.keys {
                Keys::WritePairs => Longest::value(bytes),
                _ => Longest::element(bytes),
            };
            // The payload of RESTORE may have many elements.
            if longest.is_large() && command.name != "restore" {
                limit().check(longest)?;
            }
        }
        Some(Ok(Plan::Publish(_)) | Err(_)) | None => {}
    }
    Ok(())
}

/// Begins a transaction. Earlier commands need not finish first.
pub(crate) fn multi(client: &mut Client) -> Reply {
    if client.transactions.is_open() {
        return Reply::error("ERR MULTI calls can not be nested");
    }
    client.transactions.queue = Some(Queue::default());
    Reply::OK
}

fn discard(client: &mut Client, _: &Arguments) -> Result<Reply, Reply> {
    if !client.transactions.is_open() {
        return Err(Reply::error("ERR DISCARD without MULTI"));
    }
    client.transactions = Transactions::default();
    Ok(Reply::OK)
}

fn unwatch(client: &mut Client, _: &Arguments) -> Result<Reply, Reply> {
    client.transactions.watched = Vec::new();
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
        let mut known: HashSet<Bytes> = watched.iter().map(|one| one.key.clone()).collect();
        for Compare { key, test } in found {
            // The first WATCH of a key counts.
            if known.insert(key.clone()) && !planted::has(Bug::IgnoredWatch) {
                watched.push(Compare { key: Bytes::copy_from_slice(&key), test });
            }
        }
        Ok(Reply::OK)
    }
    .boxed()
}
