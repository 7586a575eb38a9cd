//! Plans each command, and sends it on its [route](super::route).
//!
//! A command that does not run at once waits in one of two queues: `pipeline` collects operations
//! for the log, and `for_leader` commands for the leader's batch. To *settle* is to execute the
//! waiting commands and write their replies. `begin` settles before a command that runs alone.

use std::{pin::pin, sync::Arc};

use bytes::Bytes;
use futures::future::OptionFuture;

use super::{
    Handler,
    command_timer::count_queued,
    ends::End,
    route::{Facts, Kind, Route, choose},
};
use crate::{
    admission::pool::Permit,
    commands::{client_command, help::other_subcommand, monitor, pubsub, table, transactions},
    execution::{
        exec,
        function_calls::{self, CachedCall},
        prepared::Prepared,
        remote::{
            message::{Origin, RemoteCommand, RemoteStep},
            queue::short_script,
        },
        script_calls,
    },
    node::pacing,
    observe::{RedisRoute, SlowRequest},
    planning::{
        command::{Command, Flag, Keys, Run},
        plan::Plan,
        topics,
        wait::Wait,
    },
    protocol::{arguments::Arguments, reply::Reply, request::copied},
    scripting::lua,
    session::queue::Queue,
    shortcuts::Shortcut,
    values::operations::Operations,
};

/// Parses the arguments of a blocking command.
type WaitParser = fn(&Arguments) -> Result<Wait, Reply>;

impl Handler<'_> {
    /// Admits a command, and queues or runs it.
    ///
    /// Most commands only join the pipeline, and await nothing. The other paths have large futures,
    /// which are boxed so that these commands do not copy them.
    pub(super) async fn run(&mut self, arguments: Vec<Bytes>) -> Result<(), End> {
        self.node.metrics.redis.commands.inc();
        let admitted = self.client.admit(&arguments);
        self.client.pops &= !self.pipeline.is_empty() || !self.for_leader.is_empty();
        if let Ok(command) = admitted {
            self.client.pops |= command.has(Flag::Pops);
            self.present_pop = command.has(Flag::GoesBack).then(|| arguments[..].into());
            if self.present_pop.is_some() {
                self.watch_deletions(&arguments);
            }
            if self.present_pop.is_some() || !self.client.pops {
                self.connection.defer_cut(self.client.pops);
            }
            monitor::show(&self.client, command, &arguments);
            if self.node.metrics.key_samples.is_active() {
                self.sample(command, &arguments);
            }
        }
        // The fast path: a command on data.
        if let Ok(command) = admitted
            && let Run::Data(plan) = command.run_for(&arguments)
            && !self.is_paused(command)
        {
            self.client.note_reads(Some(command), &arguments);
            let (writes, origin) = (command.may_write(), Origin::Command(&arguments));
            match plan(&arguments) {
                Ok(Plan::Operations(one))
                    if self.for_leader.is_empty()
                        && one.is_single()
                        && self.route(Kind::Plain, writes, true, false) == Route::Log =>
                {
                    self.push(one, origin);
                }
                plan => Box::pin(self.schedule(origin, command, plan, writes)).await?,
            }
            self.time(Some(command), arguments);
            return Ok(());
        }
        match admitted {
            Ok(command) => Box::pin(self.run_other(arguments, command)).await?,
            // It is queued, or refused.
            Err(reply) => {
                self.client.note_reads(None, &arguments);
                self.push_reply(reply);
                self.time(None, arguments);
            }
        }
        // The cost of these commands does not depend on their arguments, so each has a fixed
        // weight.
        if pacing::is_over(pacing::CLOCK_WEIGHT / 4) {
            self.throttle().await;
        }
        Ok(())
    }

    /// Begins to watch the keys of a pop that may go back.
    fn watch_deletions(&mut self, arguments: &Arguments) {
        if self.deletions.is_none() {
            self.deletions = self.node.frontend.deletion_watch().map(Arc::new);
        }
        if let Some(watch) = &self.deletions {
            watch.add(&table::keys_of(arguments).unwrap_or_default());
        }
    }

    /// Counts the keys of a command for `larder hotkeys`. Queued commands count at their EXEC.
    fn sample(&self, command: &Command, arguments: &Arguments) {
        let queue = self.client.transactions.queue.iter();
        let queued =
            queue.filter(|_| matches!(command.run, Run::Exec)).flat_map(|queue| queue.all());
        for words in queued.chain([arguments.into()]) {
            let words = &*words;
            let (keyspace, is_write) = (self.client.keyspace().other(), table::may_write(words));
            let mut keys = table::keys_of(words).unwrap_or_default();
            // Count only the source of COPY: the destination may be in another keyspace.
            if words[0].eq_ignore_ascii_case(b"copy") {
                keys.truncate(1);
            }
            for key in keys {
                self.node.metrics.key_samples.count(keyspace, &key, is_write);
            }
        }
    }

    /// Runs a command outside the fast path of `run`, and waits if it is a blocking command.
    async fn run_other(
        &mut self,
        arguments: Vec<Bytes>,
        command: &'static Command,
    ) -> Result<(), End> {
        let Some(wait) = self.start(&arguments, command).await? else {
            self.time(Some(command), arguments);
            return Ok(());
        };
        // Such a command keeps its elements in another way: see `wait_for`.
        (self.present_pop, self.deletions) = (None, None);
        // Copy the arguments: they share the read buffer, which a long wait must not keep alive.
        let (own, shown) = (copied(&arguments), SlowRequest::shorten(&arguments));
        drop(arguments);
        match wait(&own) {
            Ok(wait) => {
                // As in Redis, the time in which a client is blocked is not counted.
                if wait.waits {
                    self.timer.flush(&self.client);
                    self.timer.skip();
                }
                Box::pin(self.wait_for(wait.with_command(own))).await?;
            }
            Err(error) => self.reply(error),
        }
        self.time(Some(command), shown);
        Ok(())
    }

    /// Gives the timer the present command, once it has run or has joined others.
    fn time(&mut self, command: Option<&'static Command>, arguments: Vec<Bytes>) {
        self.present_pop = None;
        let waits = !self.pipeline.is_empty() || !self.for_leader.is_empty();
        self.timer.add(&self.client, command.map(|command| (command, arguments)), waits);
    }

    /// Queues or runs a command. For a blocking command, returns its parser instead.
    async fn start(
        &mut self,
        arguments: &Arguments,
        command: &'static Command,
    ) -> Result<Option<WaitParser>, End> {
        self.wait_for_pause(command).await?;
        self.client.note_reads(Some(command), arguments);
        let mut writes = command.may_write();
        let mut origin = Origin::Command(arguments);
        // For FCALL: the arguments of the equivalent EVALSHA.
        let mut call = Ok(None);
        let plan = match command.run_for(arguments) {
            Run::Data(plan) => plan(arguments),
            Run::Waiting(begin) => match begin(arguments) {
                Ok(wait) if !wait.waits && (writes || self.is_in_pipeline()) => {
                    Ok(wait.into_plan())
                }
                _ => return Ok(self.begin().await?.then_some(begin)),
            },
            Run::Exec => {
                let queue = self.client.transactions.queue.iter();
                queue.for_each(|queue| count_queued(&self.node.command_stats, queue));
                let mut queued = self.client.transactions.queue.iter().flat_map(Queue::all);
                self.client.pops |= queued.any(|words| table::pops(&words));
                drop(queued);
                if exec::needs_earlier_replies(&self.client.transactions) {
                    self.settle().await?;
                }
                let prepared = Prepared::of(&mut self.client).await;
                writes = self.client.transactions.writes();
                exec::plan(&mut self.client, prepared, &mut origin)
            }
            Run::Publish(topics) => Ok(Plan::Publish(topics::message(topics, arguments))),
            Run::Script(_) => {
                if self.run_cached_call(arguments).await? {
                    return Ok(None);
                }
                call = function_calls::as_script(&mut self.client, arguments).await;
                match &call {
                    Err(error) => Err(error.clone()),
                    Ok(call) => {
                        let arguments = call.as_deref().unwrap_or(arguments);
                        let script = script_calls::find(&self.client, arguments).await;
                        script.map(|script| {
                            writes = !script.only_reads;
                            lua::plan(script, table::find)
                        })
                    }
                }
            }
            Run::Subscribe(topics) => {
                if !self.begin().await? {
                    return Ok(None);
                }
                let replies = pubsub::subscribe(&mut self.client, topics, arguments).await;
                self.write_subscription_replies(replies.unwrap_or_else(|error| vec![error]))
                    .await?;
                return Ok(None);
            }
            Run::Unsubscribe(topics) => {
                if !self.begin().await? {
                    return Ok(None);
                }
                let replies = pubsub::unsubscribe(&mut self.client, topics, arguments);
                self.write_subscription_replies(replies).await?;
                return Ok(None);
            }
            Run::Multi => {
                let reply = transactions::multi(&mut self.client);
                self.push_reply(reply);
                return Ok(None);
            }
            Run::Client(run) => {
                self.settle().await?;
                // INFO shows the commands before it.
                self.timer.flush(&self.client);
                self.timer.start();
                let reply = match self.wire.check_present() {
                    Ok(()) => run(&mut self.client, arguments),
                    Err(error) => Err(error.into()),
                };
                self.answer(reply.unwrap_or_else(|error| error)).await?;
                return Ok(None);
            }
            Run::Cluster(run) => {
                if !self.begin().await? {
                    return Ok(None);
                }
                let node = Arc::clone(&self.node);
                // Kept until the reply has its memory.
                let turn = client_command::is_list(arguments).then(|| node.lists.turn());
                let _turn = OptionFuture::from(turn).await;
                let reply = self.wire.check_present().map_err(Reply::from);
                let reply = reply.and_then(|()| run(&mut self.client, arguments));
                let reply =
                    client_command::merge_member_replies(&self.client, arguments, reply).await;
                self.answer(reply.unwrap_or_else(|error| error)).await?;
                return Ok(None);
            }
            Run::Node(run) => {
                if !self.begin().await? {
                    return Ok(None);
                }
                let reply = self.wire.attend(pin!(self.client.run_steps(run, arguments))).await;
                if let Some(mut work) = self.client.work_of_reply.take() {
                    self.take_permit(&mut work, &reply);
                }
                self.answer(reply).await?;
                return Ok(None);
            }
            // `run_for` resolves known subcommands, so this one is unknown.
            Run::Subcommand(_) => Err(other_subcommand(command.subcommands, arguments)),
        };
        let origin = call.as_ref().ok().and_then(Option::as_deref).map_or(origin, Origin::Command);
        self.schedule(origin, command, plan, writes).await?;
        Ok(None)
    }

    /// Runs a lone `FCALL` without a read of the libraries, and returns whether it has a reply.
    async fn run_cached_call(&mut self, arguments: &Arguments) -> Result<bool, End> {
        let is_chosen =
            self.route(Kind::Call, true, true, false) == Route::CachedCall && !self.wire.is_over();
        let Some(call) = is_chosen.then(|| CachedCall::of(&self.client, arguments)).flatten()
        else {
            return Ok(false);
        };
        if !self.begin().await? {
            return Ok(true);
        }
        let reply = self.wire.attend(Box::pin(call.run(&mut self.client)).as_mut()).await;
        let Some(reply) = reply else { return Ok(false) };
        self.node.metrics.redis.routed(RedisRoute::CachedCall, 1);
        self.answer(reply).await.map(|()| true)
    }

    /// Writes the replies to a command about subscriptions.
    async fn write_subscription_replies(&mut self, replies: Vec<Reply>) -> Result<(), End> {
        for reply in replies {
            self.reply(reply);
            self.send_if_backlogged().await;
        }
        Ok(())
    }

    /// Chooses the route of a planned command, and queues or runs the command accordingly.
    async fn schedule(
        &mut self,
        origin: Origin<'_>,
        command: &Command,
        plan: Result<Plan, Reply>,
        writes: bool,
    ) -> Result<(), End> {
        self.planning = Permit::default();
        let plan = match plan {
            Ok(plan) => plan,
            Err(error) => {
                self.push_reply(error);
                return Ok(());
            }
        };
        let kind = match &plan {
            Plan::Operations(operations) => Kind::of(operations),
            Plan::Optimistic(_) => Kind::Optimistic,
            Plan::Publish(_) => Kind::Empty,
        };
        // A cursor of SCAN needs the orders that apply gives to the keys of earlier commands.
        let sees_all = command.keys == Keys::None && matches!(command.run, Run::Data(_));
        let fits_batch = !sees_all && !matches!(&origin, Origin::Remote(one) if !one.fits_batch());
        let may_share = !writes && self.may_share_copy(command, &origin);
        let route = self.route(kind, writes, fits_batch, may_share);
        if self.for_leader.has_reads() != (route == Route::Reads) {
            self.settle_leader().await?;
        }
        match route {
            Route::Reads => {
                self.settle_pipeline().await?;
                self.for_leader.push_read(origin.into_remote(), plan);
                if self.for_leader.is_full() { self.settle().await } else { Ok(()) }
            }
            Route::Batch | Route::CachedCall => {
                let remote = match origin {
                    Origin::Command(words) if matches!(command.run, Run::Script(_)) => {
                        RemoteCommand::One(RemoteStep::Words(short_script(
                            &self.node.scripts,
                            words,
                        )))
                    }
                    other => other.into_remote(),
                };
                self.settle_pipeline().await?;
                self.for_leader.push(remote, plan);
                if self.for_leader.is_full() { self.settle().await } else { Ok(()) }
            }
            Route::Held => {
                self.node.metrics.redis.routed(RedisRoute::Held, 1);
                self.for_leader.hold(origin.into_remote(), plan);
                Ok(())
            }
            // Operations take this route only if the log route is switched off.
            Route::Solo if kind != Kind::Optimistic && !self.needs_several_slots(&origin) => {
                drop(plan);
                self.settle().await?;
                Box::pin(self.run_plain_solo(origin.into_remote())).await
            }
            Route::Log | Route::Solo => {
                self.settle_leader().await?;
                self.run_plan(plan, origin, writes).await
            }
        }
    }

    /// Adds a reply behind the commands that wait.
    fn push_reply(&mut self, reply: Reply) {
        match self.for_leader.is_empty() {
            true => self.pipeline.push_reply(reply),
            false => self.for_leader.push_reply(reply),
        }
    }

    /// Whether later commands have arrived, or earlier ones wait for a copy.
    fn is_in_pipeline(&self) -> bool {
        !self.wire.input.is_empty() || self.for_leader.has_reads()
    }

    /// The route of the present command.
    fn route(&self, kind: Kind, writes: bool, fits_batch: bool, may_share: bool) -> Route {
        // On a node without a quorum, a local read must not join a batch: it would fail with it.
        let stays = || !writes && self.client.has_local_reads() && self.node.cluster.is_cut_off();
        let facts = Facts {
            kind,
            writes,
            fits_batch: fits_batch && !self.is_large,
            has_earlier: !self.pipeline.is_empty() || !self.for_leader.is_empty(),
            follows_batch: self.for_leader.needs_leader() && !stays(),
            may_share,
            follows_reads: self.for_leader.has_reads(),
            has_later: !self.wire.input.is_empty(),
            may_hold: self.has_slow_network
                && self.pipeline.is_empty()
                && self.for_leader.may_hold()
                && !self.client.transactions.is_watching()
                // With NOLOOP, a batch would invalidate the client's own writes.
                && self.client.caching.is_none()
                && !self.client.has_local_reads(),
        };
        choose(facts, Shortcut::is_on)
    }

    /// Whether the command's keys are in several hash slots of a keyspace that forbids that in one
    /// transaction.
    fn needs_several_slots(&self, origin: &Origin<'_>) -> bool {
        let map = self.node.frontend.partition_map(self.client.keyspace());
        map.is_some_and(|map| map.has_slot_rule()) && origin.clone().into_remote().slot().is_err()
    }

    /// Checks the permissions for all operations of a command, and adds them to the pipeline.
    pub(super) async fn join(&mut self, operations: Operations, origin: Origin<'_>) {
        // Check all before any runs, so that a refused command has no effect.
        let (keyspace, ctx) = (self.client.keyspace(), self.client.ctx());
        match self.node.frontend.check(keyspace, &operations.list, ctx).await {
            Ok(()) => self.push(operations, origin),
            Err(error) => self.pipeline.push_reply(error.into()),
        }
    }

    /// Adds operations to the pipeline. If the log may refuse them for their size, keeps the
    /// command, so that it can run solo instead.
    fn push(&mut self, operations: Operations, origin: Origin<'_>) {
        let may_exceed_log = operations.may_exceed_log();
        let searches = may_exceed_log && operations.has_limited_searches();
        self.pipeline.push(&self.client, operations);
        if may_exceed_log {
            self.pipeline.allow_hand_on(origin.into_remote(), searches);
        }
    }
}
