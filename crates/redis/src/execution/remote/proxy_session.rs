//! Runs a command for a client of another shard, because this shard has the command's keyspace.
//!
//! The connection stays with the client's node. Here, a proxy session with the same role runs the
//! one command, and answers with the bytes of the reply.

use std::sync::Arc;

use bytes::Bytes;

use super::message::{RemoteCommand, RemoteCommands, RemoteStep, encode_reply, unknown};
use crate::{
    admission::{
        Connection, ITEM_BYTES, WorkQuota, is_large, offload, pool::Permit, run_with_restarts,
    },
    commands::{databases::CrossDatabaseStep, table},
    error::Result,
    node::{Node, costs::CostClass, script_cache::Script},
    proto::link::{RedisAnswer, RedisCommand, redis_command::Work as Wanted},
    protocol::{
        databases::keyspace_of,
        reply::{Reply, Version},
    },
    service::{Ctx, Reach, consistency_of},
    session::{
        caller::ReadModifyWrite,
        client::{Client, ReadIndex},
        logged::{RemoteCaller, flatten_messages},
    },
    shortcuts::Shortcut,
    state::{PartitionSet, WriteNumber},
};

/// Runs a command for a client of another shard.
pub(crate) async fn run(
    node: Arc<Node>,
    command: RedisCommand,
    caller: Option<WriteNumber>,
    connection: Arc<Connection>,
    work: &mut WorkQuota,
    ctx: Ctx,
) -> Result<RedisAnswer> {
    let RedisCommand {
        database,
        role,
        is_three,
        names_written,
        is_monitored,
        partitions,
        freshness,
        work: wanted,
        ..
    } = command;
    let login = node.access.login_as(&role)?;
    let mut client = Client::proxy_session(node, connection, login, ctx);
    client.select(database, keyspace_of(database)?);
    client.default_consistency = consistency_of(freshness);
    if freshness.is_some() {
        client.read_index = ReadIndex::ByLevel;
    }
    client.version = if is_three { Version::Three } else { Version::Two };
    client.written_keys = names_written.then(Vec::new);
    client.script_calls = is_monitored.then(Vec::new);
    let (role, wanted) = (client.role(), wanted.ok_or_else(unknown)?);
    client.remote_caller = Some(Box::new(RemoteCaller::new(caller, &wanted)));
    // `reply` goes to the client. `words` is an intermediate result for the client's node.
    let (reply, words) = match wanted {
        Wanted::Commands(message) => {
            let command = RemoteCommands::decode(&message).and_then(|mut all| all.commands.pop());
            match (command.ok_or_else(unknown)?, PartitionSet::from_bytes(&partitions)) {
                // With a set of partitions, it is this shard's part of KEYS, SCAN, DBSIZE or
                // RANDOMKEY.
                (RemoteCommand::One(RemoteStep::Words(words)), Some(piece)) => {
                    let found = run_with_restarts!(
                        work,
                        client.scan_local_partitions(&words, piece, work).await,
                        client.wait_for_turn(work, None).await
                    )?;
                    found.map_or_else(|error| (Some(error), Vec::new()), |words| (None, words))
                }
                (command, _) => (Some(client.run_forwarded(command, work).await?), Vec::new()),
            }
        }
        Wanted::Wait(wait) => client.poll_for_remote_client(wait, work).await?,
        // One step of a command that uses two databases.
        Wanted::Between(step) => {
            let step = CrossDatabaseStep::of_words(&step.words).ok_or_else(unknown)?;
            let (reach, change) = (step.reach(), step.into_txn());
            let reply = client
                .transact_in_turn(&change, &reach, CrossDatabaseStep::class(role), work)
                .await?;
            match reply.into_words() {
                Ok(words) => (None, words),
                Err(error) => (Some(error), Vec::new()),
            }
        }
    };
    let caller = client.remote_caller.take();
    let bytes = reply.as_ref().map_or(0, Reply::value_bytes);
    let _permit = Permit::take_for_reply(bytes).await;
    let encode = |reply: Reply| offload(bytes, || encode_reply(reply, client.version));
    Ok(RedisAnswer {
        reply: reply.map(encode).unwrap_or_default(),
        needed_bytes: 0,
        logged: Bytes::new(),
        messages: flatten_messages(caller.map(|one| one.messages.into_inner()).unwrap_or_default()),
        revision: client.written(),
        written: client.written_keys.take().unwrap_or_default(),
        script_calls: client.script_calls.take().unwrap_or_default(),
        words,
    })
}

/// Whether a batch should run a command: it may write, and has few arguments.
fn suits_batch(command: &RemoteCommand) -> bool {
    let (mut writes, mut items) = (false, 0);
    for step in command.steps() {
        match step {
            RemoteStep::Words(words) => {
                (writes, items) = (writes || table::may_write(words), items + words.len());
            }
            RemoteStep::Script(Script { keys, arguments, only_reads, .. }) => {
                (writes, items) = (writes || !only_reads, items + keys.len() + arguments.len());
            }
            RemoteStep::Packed(_) => return false,
            RemoteStep::Replied(_) => {}
        }
    }
    writes && !is_large(items * ITEM_BYTES + command.bytes().0) && command.fits_batch()
}

impl Client {
    /// Runs a command in a batch if it suits one, and otherwise solo.
    async fn run_forwarded(
        &mut self,
        command: RemoteCommand,
        work: &mut WorkQuota,
    ) -> Result<Reply> {
        if let RemoteCommand::One(RemoteStep::Replied(reply)) = command {
            return Ok(reply);
        }
        let change = command.to_txn()?;
        let (reach, class) = (command.reach(), CostClass::of_remote(self.role(), &command));
        // The client's node may have been unable to reach a batch of this shard.
        if Shortcut::Batch.is_on()
            && suits_batch(&command)
            && let Some(reply) = self.try_batched(command).await?
        {
            return Ok(Reply::Encoded(reply));
        }
        self.transact_in_turn(&change, &reach, class, work).await
    }

    /// Runs a transaction solo, and restarts it as a long request if necessary.
    async fn transact_in_turn(
        &mut self,
        change: &ReadModifyWrite,
        reach: &Reach,
        class: CostClass,
        work: &mut WorkQuota,
    ) -> Result<Reply> {
        run_with_restarts!(
            work,
            self.transact(change, reach, class, work).await,
            self.wait_for_turn(work, None).await
        )
    }
}
