//! The side of the client's node: sends commands to the leader's batch, or to a stand-in on another
//! shard.

use bytes::Bytes;
use prost::Message;
use tokio::time::Instant;

use super::{
    message::{RemoteCommand, RemoteCommands, RemoteReplies, RemoteStep},
    release_0_3,
    run::run_here,
};
use crate::{
    api::redis::{
        commands::{
            command::{ReadModifyWrite, Run},
            table,
            transactions::Step,
        },
        node::Node,
        session::{
            client::Client,
            costs::CostClass,
            reply::{Reply, Version},
        },
    },
    error::{Error, Result},
    proto::link::{RedisAnswer, RedisCommand, call::Request, redis_command::Work as Wanted},
    service::{Repeat, TxnResult, WorkBudget, route, wrong_answer},
};

/// A command runs solo if the client's node has added more to it: watched fields, the replies of
/// INFO, or the text of a function.
const MAX_ADDED_BYTES: usize = 256 * 1024;

/// What a plan was made of, in case another node must run it.
pub(crate) enum Origin<'a> {
    Command(&'a [Bytes]),
    Remote(RemoteCommand),
}

impl RemoteCommand {
    /// Whether a batch may run the command.
    pub(crate) fn fits_batch(&self) -> bool {
        self.bytes().1 <= MAX_ADDED_BYTES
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
    /// Runs commands in a batch, as far as the batch takes them. Returns the replies to those that
    /// have run.
    pub(crate) async fn run_batched(
        &mut self,
        commands: Vec<RemoteCommand>,
    ) -> Result<RemoteReplies> {
        // They may read any field of a watched hash.
        self.transactions.fields.need_versions(&self.transactions.watched);
        let begun = Instant::now();
        let classes: Vec<_> =
            commands.iter().map(|command| CostClass::of_remote(self.role(), command)).collect();
        let is_expensive = classes.iter().any(|class| self.node.costs.is_expensive(*class));
        let result = self.send(RemoteCommands { is_expensive, ..self.message(commands) }).await?;
        let replies = RemoteReplies::decode(&result.answer);
        for (index, class) in (0..=u8::MAX).zip(classes).take(replies.replies.len()) {
            self.node.costs.note(class, replies.expensive.contains(&index));
        }
        if !replies.replies.is_empty() {
            self.node.metrics.traffic.wrote(replies.replies.len(), begun.elapsed());
        }
        self.committed(result.revision, &replies.script_calls, &replies.written, &replies.messages);
        Ok(replies)
    }

    /// As [`Self::run_batched`] for one command. `None` if the command must run solo.
    pub(crate) async fn try_batched(&mut self, command: RemoteCommand) -> Result<Option<Bytes>> {
        Ok(Box::pin(self.run_batched(vec![command])).await?.replies.pop())
    }

    fn message(&self, commands: Vec<RemoteCommand>) -> RemoteCommands {
        RemoteCommands {
            is_expensive: false,
            keyspace: self.keyspace.clone(),
            role: Some(self.role_name()),
            version: self.version,
            names_written: self.wants_written_keys(),
            is_monitored: self.wants_script_calls(),
            commands,
        }
    }

    /// Sends a message to the leader's batch, or else to that of this node.
    async fn send(&self, message: RemoteCommands) -> Result<TxnResult> {
        let (frontend, ctx) = (&self.node.frontend, self.ctx());
        frontend.check_keyspace(&self.keyspace, ctx).await?;
        if !message.commands.iter().any(RemoteCommand::publishes) {
            let is_checked = !message.commands.iter().all(release_0_3::leader_understands);
            match frontend.run_on_leader(&self.keyspace, message.encode(), is_checked, ctx).await {
                Err(Error::Unimplemented(_)) => {}
                result => return result,
            }
        }
        Box::pin(run_here(&self.node, message, ctx)).await
    }

    /// Runs a transaction solo, on the shard that has the keyspace.
    pub(crate) async fn change_anywhere(
        &mut self,
        change: &ReadModifyWrite,
        (origin, writes): (&Origin<'_>, bool),
        work: &mut WorkBudget,
    ) -> Result<Reply> {
        let class = match origin {
            Origin::Command(words) => CostClass::of(self.role(), words),
            Origin::Remote(command) => CostClass::of_remote(self.role(), command),
        };
        route!(
            self.change(change, class, work).await,
            shard => Box::pin(self.change_elsewhere(shard, origin, writes, work)).await
        )
    }

    async fn change_elsewhere(
        &mut self,
        shard: u32,
        origin: &Origin<'_>,
        writes: bool,
        work: &mut WorkBudget,
    ) -> Result<Option<Reply>> {
        let mut command = match origin {
            Origin::Command(words) => RemoteCommand::One(RemoteStep::Words(words.to_vec())),
            Origin::Remote(command) => command.clone(),
        };
        // The other shard may not know the scripts.
        for step in command.steps_mut() {
            if let RemoteStep::Words(words) = step {
                *step = Step::new(self, std::mem::take(words)).into();
            }
        }
        let message = self.message(vec![command]);
        let wanted = Wanted::Commands(message.encode());
        let answer = match self.forward(shard, wanted, writes, work).await {
            Err(Error::Unimplemented(_)) => {
                let wanted = release_0_3::encode(&message.commands[0], self.version);
                self.forward(shard, wanted, writes, work).await
            }
            answer => answer,
        };
        Ok(answer?.map(|answer| Reply::Encoded(answer.reply)))
    }

    /// Has a stand-in on another shard do something. `None` if the keyspace has come here. If
    /// `work` must wait for the memory of the reply, nothing was applied.
    pub(crate) async fn forward(
        &mut self,
        shard: u32,
        wanted: Wanted,
        writes: bool,
        work: &mut WorkBudget,
    ) -> Result<Option<RedisAnswer>> {
        let Node { frontend, access, tracking, channels, .. } = &*self.node;
        let mut request = Request::Redis(RedisCommand {
            database: self.database,
            role: access.name(self.role()),
            is_three: self.version == Version::Three,
            names_written: tracking.is_active(),
            work: Some(wanted),
            offered_bytes: 0,
            partitions: Bytes::new(),
            is_monitored: channels.is_monitored(),
        });
        let repeat = if writes { Repeat::Never } else { Repeat::Safe };
        let answer = loop {
            let offered = work.offer();
            if let Request::Redis(command) = &mut request {
                command.offered_bytes = offered;
            }
            // The command runs again if the offer was too small, and needs its whole time again.
            let ctx = self.ctx();
            let Some(answer) = frontend.forward(shard, &request, repeat, ctx).await? else {
                return Ok(None);
            };
            let bytes = answer.len();
            let answer = RedisAnswer::decode(answer).map_err(|_| wrong_answer())?;
            if answer.needed_bytes == 0 {
                work.received(bytes);
                break answer;
            }
            work.expect_reply(answer.needed_bytes, offered)?;
        };
        self.committed(answer.revision, &answer.script_calls, &answer.written, &[]);
        Ok(Some(answer))
    }
}
