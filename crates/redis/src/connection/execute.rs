//! Executes the commands that `dispatch` has collected, in their order.
//!
//! Commands wait in one of two queues. `pipeline` has operations, which run in groups that share a
//! read or a log entry. `for_leader` has commands for the leader's batch; on a slow network it also
//! *holds* plain commands, in case such a command follows. At other times it has `reads` that share
//! a snapshot. To *settle* a queue is to execute its commands and write their replies. A command
//! that fits neither runs *solo*, on its own snapshot.

use std::pin::pin;

use super::{Handler, ends::End};
use crate::{
    admission::pool::Permit,
    admission::{WorkQuota, run_with_restarts},
    error::Error,
    execution::remote::{
        message::{Origin, RemoteCommand},
        queue::{CommandOrReply, LeaderCommands},
        send::PartitionCommands,
    },
    node::pacing,
    observe::RedisRoute,
    planning::plan::Plan,
    protocol::reply::Reply,
    retries::continuing,
    session::{caller::ReadModifyWrite, client::ReadIndex},
    state::Right,
};

/// The error of commands whose client has left too many replies unread.
const UNREAD: &str = "refused, because too many replies are unread; read replies while you send, \
                      or send fewer commands at once";

impl Handler<'_> {
    /// Runs a command without a batch: operations join the pipeline, and a transaction runs solo.
    pub(super) async fn run_plan(
        &mut self,
        plan: Plan,
        origin: Origin<'_>,
        writes: bool,
    ) -> Result<(), End> {
        match plan {
            Plan::Operations(operations) => self.join(operations, origin).await,
            Plan::Optimistic(transaction) => {
                self.settle_pipeline().await?;
                // Boxed, or every MULTI and EXEC would copy its size.
                Box::pin(self.run_solo(&transaction, &origin, writes, false)).await?;
            }
            Plan::Publish(published) => {
                if let Err(error) = self.client.check_channel(&published.channel, Right::Write) {
                    self.pipeline.push_reply(error.into());
                    return Ok(());
                }
                if !self.node.cluster.relays() {
                    self.pipeline.push_publish(&self.client, published);
                    return Ok(());
                }
                if self.pipeline.has_requests() {
                    self.settle_pipeline().await?;
                }
                if let Err(error) = self.wire.check_present() {
                    self.pipeline.push_reply(error.into());
                    return Ok(());
                }
                self.pipeline.push_reply(self.node.channels.receivers(&published).into());
                if self.pipeline.push_relayed(published) {
                    self.settle_pipeline().await?;
                }
            }
        }
        Ok(())
    }

    /// Runs a transaction on its own snapshot, and replies. All earlier commands have their
    /// replies. A read that `is_confirmed` needs no read index. Returns whether the transaction has
    /// only read, and has met the consistency level on this node.
    pub(super) async fn run_solo(
        &mut self,
        transaction: &ReadModifyWrite,
        origin: &Origin<'_>,
        writes: bool,
        is_confirmed: bool,
    ) -> Result<bool, End> {
        self.node.metrics.redis.routed(RedisRoute::Solo, 1);
        self.has_executed = true;
        self.wire.send().await?;
        self.check_cut()?;
        self.timer.start();
        let only_reads = !writes && !origin.is_watched();
        self.client.read_index = match (only_reads, is_confirmed) {
            (true, true) => ReadIndex::Shared,
            (true, false) => ReadIndex::ByLevel,
            (false, _) => ReadIndex::Own,
        };
        let mut work = self.client.work();
        let reply = match self.may_begin() {
            Err(error) => Err(error),
            Ok(()) => run_with_restarts!(
                work,
                {
                    let pops = self.client.pops;
                    let run = self.client.transact_anywhere(transaction, origin, writes, &mut work);
                    self.wire.outlast(pops, pin!(run)).await
                },
                self.wait_for_turn(&mut work).await?
            ),
        };
        let read_index = std::mem::replace(&mut self.client.read_index, ReadIndex::Own);
        let reply = reply.unwrap_or_else(Reply::from);
        self.take_permit(&mut work, &reply);
        drop(work);
        self.answer(reply).await?;
        if pacing::is_over(pacing::CLOCK_WEIGHT) {
            self.throttle().await;
        }
        Ok(read_index == ReadIndex::Confirmed)
    }

    /// Runs a command solo although its plan has only operations.
    pub(super) async fn run_plain_solo(&mut self, command: RemoteCommand) -> Result<(), End> {
        match command.to_txn() {
            Ok(txn) => self.run_solo(&txn, &Origin::Remote(command), true, false).await.map(drop),
            Err(error) => self.answer(error.into()).await,
        }
    }

    /// Has the leader run the commands that wait for it, if any, and writes their replies.
    /// Commands that are only held join the pipeline, and `reads` run on this node.
    pub(super) async fn settle_leader(&mut self) -> Result<(), End> {
        match self.for_leader.is_empty() {
            true => Ok(()),
            false if self.for_leader.has_reads() => Box::pin(self.settle_reads()).await,
            false => Box::pin(self.ask_leader()).await,
        }
    }

    /// Empties `for_leader`. Sends its commands in one *piece* for each shard, and runs those here
    /// that the leader hands back.
    async fn ask_leader(&mut self) -> Result<(), End> {
        if !self.for_leader.needs_leader() {
            self.join_plain().await;
        }
        while !self.for_leader.is_empty() {
            if let Some((reply, revision)) = self.for_leader.next_reply() {
                self.client.last_write = revision;
                self.answer(reply).await?;
                continue;
            }
            let map = self.node.frontend.partition_map(self.client.keyspace());
            let pieces = self.for_leader.pieces(map.as_deref().filter(|map| map.has_slot_rule()));
            if pieces.is_empty() || !self.send_pieces(pieces).await? {
                self.run_next_here().await?;
            }
        }
        Ok(())
    }

    /// Sends each piece to its leader, and replaces the commands that have run with their replies.
    /// Returns false if the first command must run here.
    async fn send_pieces(&mut self, pieces: Vec<LeaderCommands>) -> Result<bool, End> {
        self.client.peer.check()?;
        if self.has_executed {
            self.wire.send().await?;
            self.check_cut()?;
        }
        self.has_executed = true;
        self.timer.start();
        let split = |LeaderCommands { places, partition, commands, .. }| {
            (places, PartitionCommands { partition, commands })
        };
        let (places, pieces): (Vec<_>, Vec<_>) = pieces.into_iter().map(split).unzip();
        let done = match self.may_begin() {
            Err(error) => places.iter().map(|_| Err(error.clone())).collect(),
            Ok(()) => {
                let pops = self.client.pops;
                self.wire.outlast(pops, pin!(self.client.run_batched(pieces, &[]))).await
            }
        };
        // An error also answers the commands. `needs_text`: the leader does not know a script.
        let first = done.first().and_then(|first| first.as_ref().ok());
        let (has_run, needs_text) =
            first.map_or((true, false), |(first, _)| (!first.replies.is_empty(), first.needs_text));
        for (places, done) in places.into_iter().zip(done) {
            let (replies, revision): (Vec<Reply>, _) = match done {
                Ok((done, at)) => (done.replies.into_iter().map(Reply::Encoded).collect(), at),
                Err(error) => (vec![error.into(); places.len()], 0),
            };
            for (place, reply) in places.into_iter().zip(replies) {
                self.for_leader.answer(place, reply, revision);
            }
        }
        while let Some((reply, revision)) = self.for_leader.next_reply() {
            self.client.last_write = revision;
            self.answer(reply).await?;
        }
        let scripts = &self.node.scripts;
        Ok(needs_text && self.for_leader.add_text(|sha1| scripts.text(sha1)) || has_run)
    }

    /// Runs a command that the leader has handed back, and the plain commands after it. The leader
    /// would probably hand those back too, for example for large values, each after a round trip.
    async fn run_next_here(&mut self) -> Result<(), End> {
        if let Some(CommandOrReply::Command(command, plan)) = self.for_leader.next() {
            self.run_plan(plan, Origin::Remote(command), true).await?;
            self.join_plain().await;
            self.settle_pipeline().await?;
        }
        Ok(())
    }

    /// Moves the next plain commands from the leader's queue to the pipeline.
    async fn join_plain(&mut self) {
        while let Some(next) = self.for_leader.next_plain() {
            match next {
                Ok((command, operations)) => self.join(operations, Origin::Remote(command)).await,
                Err((reply, revision)) => self.pipeline.push_answered(reply, revision),
            }
        }
    }

    /// Ends a connection that the port has cut off, and has only left running for its pop.
    pub(super) fn check_cut(&self) -> Result<(), End> {
        if self.client.pops && self.connection.is_cut() { Err(End::Left) } else { Ok(()) }
    }

    /// Refuses the next commands on data if the client has left, or does not read.
    pub(super) fn may_begin(&mut self) -> Result<(), Error> {
        self.wire.check_present()?;
        self.check_unread()
    }

    fn check_unread(&self) -> Result<(), Error> {
        if self.wire.is_over() { Err(Error::ResourceExhausted(UNREAD.into())) } else { Ok(()) }
    }

    /// Prepares for a command that runs alone, and may take long: the earlier ones are done, and
    /// their replies leave. Returns false if the command is refused, and has its reply.
    pub(super) async fn begin(&mut self) -> Result<bool, End> {
        self.planning = Permit::default();
        self.settle().await?;
        // A function library may be replaced meanwhile.
        self.client.libraries = None;
        self.has_executed = true;
        self.wire.send().await?;
        self.check_cut()?;
        self.timer.start();
        let Err(error) = self.wire.check_present() else { return Ok(true) };
        self.reply(error.into());
        Ok(false)
    }

    /// Waits until the request may restart as a long request. First sends the pending replies,
    /// which would take the memory for the next one.
    pub(super) async fn wait_for_turn(
        &mut self,
        work: &mut WorkQuota,
    ) -> Result<Result<(), Error>, End> {
        self.wire.send_all_but(0).await?;
        Ok(self.client.wait_for_turn(work, self.wire.presence()).await)
    }

    /// Executes the waiting commands and writes their replies.
    pub(super) async fn settle(&mut self) -> Result<(), End> {
        // At most one queue has commands. Held commands move to the pipeline, so that comes last.
        self.settle_leader().await?;
        self.settle_pipeline().await
    }

    /// Executes the pipeline group by group, and writes the replies after each group.
    pub(super) async fn settle_pipeline(&mut self) -> Result<(), End> {
        if let Some(messages) = self.pipeline.take_relayed() {
            self.timer.start();
            let is_heard =
                self.node.channels.has_subscribers(messages.iter().map(|it| &it.channel));
            self.node.cluster.relay(messages, is_heard).await;
        }
        let mut work = self.client.work();
        loop {
            if self.pipeline.has_reply() {
                self.write_replies(&mut work).await?;
            }
            // A command that has begun is finished, whatever happens to the connection.
            let is_in_command = self.pipeline.is_in_command();
            if !is_in_command {
                self.client.peer.check()?;
            }
            let Some(group) = self.pipeline.next_group(self.has_slow_network) else {
                return Ok(());
            };
            if self.has_executed && !is_in_command {
                self.wire.send().await?;
                self.check_cut()?;
            }
            self.has_executed = true;
            let begun = self.timer.start();
            if work.must_wait() {
                // Its earlier outcomes stay in memory, so it must not wait a second time.
                if self.pipeline.has_large_command() {
                    work.want_most();
                }
                if let Err(error) = self.wait_for_turn(&mut work).await? {
                    self.pipeline.refuse(group, &error);
                    continue;
                }
            }
            let goes_on = is_in_command && !self.wire.has_refused;
            let allowed = if goes_on { self.check_unread() } else { self.may_begin() };
            if let Err(error) = allowed {
                self.pipeline.refuse(group, &error);
            } else {
                let (frontend, weight) = (&self.node.frontend, group.size());
                let (pops, client) = (self.client.pops, &mut self.client);
                {
                    let run =
                        pin!(self.pipeline.execute(group, client, frontend, &mut work, begun));
                    self.wire.outlast(pops, pin!(continuing(is_in_command, run))).await;
                }
                // Large values divide a command into many groups, and local reads may never yield.
                if self.pipeline.is_in_command() && pacing::is_over(weight) {
                    self.throttle().await;
                }
            }
        }
    }
}
