//! The side of the client's node: sends commands to the leader's batch, or to a proxy session on
//! another shard.
//!
//! # The way of an EVAL to another shard
//! 1. `connection::dispatch` chooses the route, and queues the script for the leader's batch.
//!    Earlier plain commands of the connection finish first.
//! 2. `run_batched` encodes the queue with the client's role, one message for each owner. A long
//!    script travels as its SHA-1. If the leader lacks the text, the message is sent again with it.
//! 3. `service::routing` finds the keyspace's shard, numbers the call, and tries the shard's nodes,
//!    the leader first.
//! 4. There, `service::answering` takes the call. A follower forwards it to its leader, where
//!    `raft` passes it to a callback that `server` has registered.
//! 5. `run` decodes the message, and queues it for the keyspace's next batch (`service::txn`). The
//!    script runs on the batch's snapshot, and each key is checked against the role.
//! 6. The leader proposes the read set, the writes and the replies as one command. If the read set
//!    has changed, the batch runs again. If apply rejects the batch, each transaction gets a batch
//!    of its own.
//! 7. The reply returns. If it is lost, `service::routing::lost_replies` asks the shard's members
//!    for it.
//!
//! A script that is read-only or has large arguments runs solo instead, and so does one that the
//! batch hands back. `transact_anywhere` then sends it with its text and the client's settings to a
//! proxy session on the owner. That session offers a script that may write to a batch once more,
//! and otherwise runs it on a snapshot of its own. If the reply needs more memory than this node
//! has offered, nothing is applied, and the script runs again with a larger permit.

use bytes::Bytes;
use futures::future::join_all;
use tokio::time::Instant;

use super::{
    message::{Origin, RemoteCommand, RemoteCommands, RemoteReplies, RemoteStep},
    run::run_here,
};
use crate::{
    admission::WorkQuota,
    commands::table,
    error::{Error, Result},
    execution::{
        script_calls::{cached_script, source},
        slots::{is_survey, reach_of},
    },
    node::costs::CostClass,
    observe::RedisRoute,
    planning::command::Run,
    proto::link::redis_command::Work as Wanted,
    protocol::reply::Reply,
    scripting::stored_libraries::LibraryVersion,
    service::{Owner, Reach, Routable, TxnResult, only, run_anywhere},
    session::{caller::ReadModifyWrite, client::Client},
    shortcuts::Shortcut,
    threshold,
};

threshold! {
    /// A command runs solo if the client's node has added more bytes than this to it: watched
    /// fields, the replies of INFO, or the text of a function.
    const MAX_ADDED_BYTES = 256 * 1024, at least 64;
}

/// Commands for the leader that has a partition.
pub(crate) struct PartitionCommands {
    pub(crate) partition: u8,
    pub(crate) commands: Vec<RemoteCommand>,
}

impl Origin<'_> {
    /// Whether it is an EXEC after WATCH. A stale copy cannot tell that no key has changed.
    pub(crate) fn is_watched(&self) -> bool {
        matches!(self, Self::Remote(RemoteCommand::Transaction { watched, .. }) if !watched.is_empty())
    }

    /// The arguments, if this is a single KEYS, SCAN, DBSIZE or RANDOMKEY.
    fn survey(&self) -> Option<&[Bytes]> {
        let words = match self {
            Self::Command(words) => words,
            Self::Remote(RemoteCommand::One(RemoteStep::Words(words))) => &words[..],
            Self::Remote(_) => return None,
        };
        is_survey(words).then_some(words)
    }
}

impl RemoteCommand {
    /// Whether a batch may run the command.
    pub(crate) fn fits_batch(&self) -> bool {
        !MAX_ADDED_BYTES.reached_if(self.bytes().1 > MAX_ADDED_BYTES.get())
    }

    /// Whether it has a PUBLISH, whose reply counts the subscribers of the client's node.
    fn publishes(&self) -> bool {
        let publishes = |words: &[Bytes]| {
            table::find(&words[0]).is_some_and(|command| matches!(command.run, Run::Publish(_)))
        };
        self.steps().iter().any(|step| matches!(step, RemoteStep::Words(words) if publishes(words)))
    }
}

impl Client {
    /// Sends each piece to the batch of its partition's leader, all at the same time. Returns for
    /// each piece the replies of the commands that have run, and their revision; the batch may stop
    /// before the last command. None runs unless the `libraries` are
    /// [current](RemoteCommands::libraries).
    pub(crate) async fn run_batched(
        &mut self,
        pieces: Vec<PartitionCommands>,
        libraries: &[LibraryVersion],
    ) -> Vec<Result<(RemoteReplies, u64)>> {
        let (begun, this) = (Instant::now(), &*self);
        let send = async |PartitionCommands { partition, commands }: PartitionCommands| {
            let classes: Vec<_> =
                commands.iter().map(|command| CostClass::of_remote(this.role(), command)).collect();
            let is_expensive = Shortcut::Lanes.is_on()
                && classes.iter().any(|class| this.node.costs.is_expensive(*class));
            let libraries = libraries.to_vec();
            let message = RemoteCommands { is_expensive, libraries, ..this.message(commands) };
            Ok((classes, this.send(partition, message).await?))
        };
        let sent: Vec<Result<_>> = join_all(pieces.into_iter().map(send)).await;
        let mut commits = Vec::new();
        // Record each result: costs, metrics, written keys, and Pub/Sub messages of scripts.
        let mut note = |(classes, result): (Vec<CostClass>, TxnResult)| {
            let mut replies = RemoteReplies::decode(&result.answer);
            for (index, class) in (0..=u8::MAX).zip(classes).take(replies.replies.len()) {
                self.node.costs.note(class, replies.expensive.contains(&index));
            }
            if !replies.replies.is_empty() {
                self.node.metrics.redis.routed(RedisRoute::Batch, replies.replies.len());
                self.node.metrics.traffic.wrote(replies.replies.len(), begun.elapsed());
            }
            self.committed(result.revision, &replies.script_calls, &replies.written);
            if !replies.logged.channels.is_empty() {
                commits.push((std::mem::take(&mut replies.logged), result.revision));
            }
            (replies, result.revision)
        };
        let mut replies: Vec<_> = sent.into_iter().map(|one| one.map(&mut note)).collect();
        for (logged, revision) in commits {
            self.await_messages(&logged, revision).await;
        }
        // The commands of a piece with such messages have used no key, so they fail with them.
        for piece in &mut replies {
            if let Ok((done, _)) = piece
                && let Err(error) = self.publish_all(std::mem::take(&mut done.messages)).await
            {
                *piece = Err(error);
            }
        }
        replies
    }

    /// As [`Self::run_batched`] for one command. `None` if the command must run solo.
    pub(crate) async fn try_batched(&mut self, command: RemoteCommand) -> Result<Option<Bytes>> {
        self.try_batched_with(command, &[]).await
    }

    /// The same for a command that needs these versions of the libraries.
    pub(crate) async fn try_batched_with(
        &mut self,
        command: RemoteCommand,
        libraries: &[LibraryVersion],
    ) -> Result<Option<Bytes>> {
        let partition = command.reach().partitions().first().unwrap_or(0);
        let pieces = vec![PartitionCommands { partition, commands: vec![command] }];
        let done = Box::pin(self.run_batched(pieces, libraries)).await;
        Ok(only(done)??.0.replies.pop())
    }

    pub(super) fn message(&self, commands: Vec<RemoteCommand>) -> RemoteCommands {
        RemoteCommands {
            is_expensive: false,
            keyspace: self.keyspace.clone(),
            role: self.role_name(),
            version: self.version,
            names_written: self.wants_written_keys(),
            is_monitored: self.wants_script_calls(),
            libraries: Vec::new(),
            commands,
        }
    }

    /// Sends a message to the leader's batch. Uses a batch of this node instead if the message has
    /// a PUBLISH, or the leader runs no Redis commands.
    async fn send(&self, partition: u8, message: RemoteCommands) -> Result<TxnResult> {
        let (frontend, ctx) = (&self.node.frontend, self.ctx());
        frontend.check_keyspace(&self.keyspace, ctx).await?;
        let caller = self.caller_number();
        if !message.commands.iter().any(RemoteCommand::publishes) {
            let (keyspace, commands) = (&self.keyspace, message.encode());
            match frontend.run_on_leader(keyspace, partition, commands, caller, ctx).await {
                Err(Error::Unimplemented(_)) => {}
                result => return result,
            }
        }
        if caller.is_some() {
            // The caller of a proxy session finds a lost reply by its write number, which this
            // node's batch would not log.
            return Ok(TxnResult::FALLBACK);
        }
        Box::pin(run_here(&self.node, message, ctx)).await
    }

    /// Runs a transaction solo, on the shard that has the keyspace.
    pub(crate) async fn transact_anywhere(
        &mut self,
        change: &ReadModifyWrite,
        origin: &Origin<'_>,
        writes: bool,
        work: &mut WorkQuota,
    ) -> Result<Reply> {
        let (reach, class) = match origin {
            Origin::Command(words) => (reach_of(words), CostClass::of(self.role(), words)),
            Origin::Remote(command) => {
                (command.reach(), CostClass::of_remote(self.role(), command))
            }
        };
        if let Some(words) = origin.survey() {
            return Box::pin(self.survey(words, change, origin, work)).await;
        }
        let reach = &reach;
        run_anywhere(SoloTxn { client: self, change, origin, writes, reach, class, work }).await
    }

    /// Has a proxy session on the `owner` run the command. `None` if routing must begin again.
    async fn transact_at(
        &mut self,
        owner: Owner,
        origin: &Origin<'_>,
        writes: bool,
        work: &mut WorkQuota,
    ) -> Result<Option<Reply>> {
        self.node.metrics.redis.routed(RedisRoute::Proxy, 1);
        let mut command = origin.clone().into_remote();
        // The other shard may not know the scripts. If this node has dropped one, nothing runs.
        for step in command.steps_mut() {
            if let RemoteStep::Words(words) = step
                && source(words).is_some()
            {
                match cached_script(&self.node.scripts, words, || self.role_name()) {
                    Ok(script) => *step = RemoteStep::Script(script),
                    Err(error) => return Ok(Some(error)),
                }
            }
        }
        let wanted = Wanted::Commands(self.message(vec![command]).encode());
        let answer = self.forward(owner, wanted, writes, work).await;
        Ok(answer?.map(|answer| Reply::Encoded(answer.reply)))
    }
}

/// A solo transaction whose keys have one owner.
pub(super) struct SoloTxn<'a> {
    pub(super) client: &'a mut Client,
    pub(super) change: &'a ReadModifyWrite,
    /// What `change` was made of, for a proxy session.
    pub(super) origin: &'a Origin<'a>,
    pub(super) writes: bool,
    pub(super) reach: &'a Reach,
    pub(super) class: CostClass,
    pub(super) work: &'a mut WorkQuota,
}

impl Routable for SoloTxn<'_> {
    type Output = Reply;

    async fn run_here(&mut self) -> Result<Reply> {
        self.client.transact(self.change, self.reach, self.class, self.work).await
    }

    async fn run_at(&mut self, owner: Owner) -> Result<Option<Reply>> {
        Box::pin(self.client.transact_at(owner, self.origin, self.writes, self.work)).await
    }
}
