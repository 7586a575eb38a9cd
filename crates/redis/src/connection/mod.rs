//! A connection: executes the commands of a client in order, and replies to them.
//!
//! Replies leave before the next commands begin. `departure` decides whether the client has left.
//! `ends` has all ways in which a connection ends, and what becomes of commands and replies then.
//!
//! # Flow
//! 1. `wire` reads and writes the socket.
//! 2. `admission` refuses a command that the client may not run now, and `redirect` sends a client
//!    of Redis Cluster to a leader. `transaction_memory` makes MULTI and EXEC wait for memory.
//! 3. `dispatch` plans the command, `route` chooses how it runs, and `execute` runs it. `pipeline`
//!    joins neighbouring operations, and `reads` neighbouring reads that need a copy. `steps`
//!    splits a command by hash slot, and `blocking` waits.
//! 4. `replies` writes the reply, and `command_timer` counts the command.

mod admission;
mod blocking;
pub(super) mod command_timer;
mod departure;
mod dispatch;
mod ends;
mod execute;
mod pipeline;
mod reads;
mod redirect;
mod replies;
mod route;
mod spares;
mod steps;
mod transaction_memory;
mod unsent_pops;
mod wire;

use std::{convert::Infallible, future::pending, io, net::SocketAddr, sync::Arc};

use bytes::Bytes;
use futures::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use tokio::time::{Instant, sleep_until};

use self::{
    command_timer::CommandTimer,
    ends::End,
    pipeline::Pipeline,
    wire::{ARRIVAL_TIMEOUT, BACKLOG_BYTES, IDLE_BYTES, Wire},
};
use super::{
    commands::table,
    execution::remote::queue::BatchQueue,
    node::{Node, messages::inbox::Inbox, pacing, topology::Port},
    protocol::{
        arguments::Arguments,
        reply::Reply,
        request::{ARGUMENT_BYTES, Broken, Parser, Request},
    },
    session::{client::Client, queue::Queue},
};
use crate::{
    admission::{
        Connection, ITEM_BYTES, MEDIUM_BYTES, ResponsePermit,
        audit::{self, audited},
        is_large, offload_polls,
        pool::Permit,
        socket,
    },
    net::Stream,
    observe::{Limit, StepSpans},
    service::DeletionWatch,
    state::{MAX_TXN_OPERATIONS, MAX_VALUE_BYTES},
};

/// Libraries know this error by its exact text, and connect again.
pub(super) const REFUSAL: &str = "-ERR max number of clients reached\r\n";

/// Serves a client until it leaves, its credentials become invalid, or the connection must end and
/// its commands are done.
pub(crate) async fn serve(
    stream: &mut Stream,
    node: Arc<Node>,
    connection: Arc<Connection>,
    port: Port,
) -> io::Result<()> {
    let _open = node.metrics.redis.connected();
    let peer = node.clients.add(&connection, local_address(stream));
    let mut handler = Handler {
        wire: Wire::new(stream, Arc::clone(&node), Arc::clone(&connection), Arc::clone(&peer)),
        client: Client::new(Arc::clone(&node), Arc::clone(&connection), Arc::clone(&peer), port),
        node,
        connection,
        parser: Parser::default(),
        pipeline: Pipeline::default(),
        for_leader: BatchQueue::default(),
        timer: CommandTimer::default(),
        present_pop: None,
        deletions: None,
        commands: 0,
        has_executed: false,
        has_slow_network: false,
        is_large: false,
        planning: Permit::default(),
        permit: None,
    };
    if !handler.connection.is_admitted() {
        handler.refuse();
    }
    let Err(end) = handler.serve().await;
    if matches!(end, End::Dismissed) && handler.connection.is_refused() {
        handler.refuse();
    }
    let finished = Box::pin(handler.wire.finish()).await;
    let why = match end {
        End::Lost(error) => return Err(error),
        End::Killed => "another client has sent CLIENT KILL",
        End::Dismissed if handler.client.term().is_some_and(|term| term.is_over()) => {
            "its credentials are no longer valid"
        }
        // The client has chosen so, or the port has logged its reason.
        End::Left | End::Dismissed => return finished,
    };
    handler.connection.log_closing(why);
    finished
}

fn local_address(stream: &Stream) -> SocketAddr {
    let unknown = SocketAddr::from(([0, 0, 0, 0], 0));
    socket(stream).local_addr().unwrap_or(unknown)
}

/// Returns once a message waits. A client without subscriptions gets none.
async fn arrived(inbox: Option<&Inbox>) {
    match inbox {
        Some(inbox) => inbox.arrived().await,
        None => pending().await,
    }
}

/// The bytes of a command's arguments if they exceed `MAX_VALUE_BYTES`; otherwise 0.
fn large_bytes(arguments: &Arguments) -> usize {
    let bytes = arguments.iter().map(Bytes::len).sum();
    if bytes > MAX_VALUE_BYTES { bytes } else { 0 }
}

/// Returns at this time; never if there is none.
async fn sleep_until_deadline(time: Option<Instant>) {
    match time {
        // Boxed, so that an idle connection does not keep its size.
        Some(time) => Box::pin(sleep_until(time)).await,
        None => pending().await,
    }
}

/// The state of one connection. Most submodules add methods to it.
struct Handler<'a> {
    wire: Wire<'a>,
    client: Client,
    node: Arc<Node>,
    connection: Arc<Connection>,
    parser: Parser,
    /// Commands that wait to run as operations. To *settle* is to run all waiting commands.
    pipeline: Pipeline,
    /// Commands that wait for a copy: that of the leader's batch, or one for `reads`. Empty unless
    /// `pipeline` is empty.
    for_leader: BatchQueue,
    timer: CommandTimer,
    /// The present command, if it is a pop that may go back.
    present_pop: Option<Box<[Bytes]>>,
    /// Watches the keys of such pops until all commands have their replies.
    deletions: Option<Arc<DeletionWatch>>,
    /// Counts the commands.
    commands: u64,
    /// Whether a group of the commands that were read together has been executed.
    has_executed: bool,
    /// Whether round trips to the leader were slow when the present commands arrived.
    has_slow_network: bool,
    /// Whether the present command has thousands of arguments.
    is_large: bool,
    /// For the plan of such a command, until it has one.
    planning: Permit,
    /// The permit for the next reply, if its work has got one.
    permit: Option<ResponsePermit>,
}

impl Drop for Handler<'_> {
    fn drop(&mut self) {
        self.node.clients.remove(self.client.peer.id);
    }
}

impl Handler<'_> {
    /// The main loop: waits for commands or messages, handles them, and sends the replies.
    async fn serve(&mut self) -> Result<Infallible, End> {
        // The deadline for the next bytes of an incomplete request.
        let mut due = None;
        // `FuturesUnordered` polls `ended` only when it is woken. Otherwise each request would lock
        // its three cancellation tokens several times.
        let mut ended = FuturesUnordered::from_iter([Box::pin(self.ended())]);
        let mut login = self.client.term().cloned();
        while !self.client.is_leaving() {
            // After a new login, watch the lifetime of the new credentials.
            if login.as_ref().map(Arc::as_ptr) != self.client.term().map(Arc::as_ptr) {
                login = self.client.term().cloned();
                ended = FuturesUnordered::from_iter([Box::pin(self.ended())]);
            }
            let inbox = self.client.subscriber.as_ref().map(|subscriber| subscriber.inbox.clone());
            // Messages wait in the inbox, which has its own limit.
            let takes_messages = self.takes_messages();
            let inbox = inbox.filter(|_| takes_messages);
            let peer = Arc::clone(&self.client.peer);
            let has_sent = tokio::select! {
                more = self.wire.read(self.parser.expects()) => match more? {
                    true => true,
                    false => return Err(End::Left),
                },
                () = sleep_until_deadline(due) => {
                    self.dismiss(Reply::Error(format!(
                        "ERR the rest of the command did not arrive within {ARRIVAL_TIMEOUT:?}; \
                         send it again"
                    )));
                    return Err(End::Left);
                }
                () = arrived(inbox.as_deref()) => false,
                () = peer.invalidations.arrived(), if takes_messages => false,
                Some(end) = ended.next() => return Err(end),
            };
            // A message that was published before a command comes before its reply.
            if let Some(inbox) = inbox {
                Box::pin(self.write_messages(&inbox)).await?;
            }
            self.invalidate();
            if has_sent {
                // Boxed, so that an idle connection does not keep its size.
                let done = Box::pin(audited(self.run_traced())).await;
                self.connection.defer_cut(false);
                done?;
                // Again, for the keys that the client itself has just written.
                self.invalidate();
            }
            self.wire.send().await?;
            self.check_cut()?;
            if has_sent {
                // Only now, because the node may not have read while it waited to send.
                due = self.is_in_request().then(|| Instant::now() + ARRIVAL_TIMEOUT);
            }
            if self.client.caching.is_some() {
                self.node.tracking.has_read(peer.id);
            }
        }
        Err(End::Left)
    }

    /// Returns once the connection must end while its client waits.
    fn ended(&self) -> impl Future<Output = End> + use<> {
        let (peer, term) = (Arc::clone(&self.client.peer), self.client.term().cloned());
        ends::ended(peer, term, Arc::clone(&self.connection))
    }

    /// The commands that were read together are one trace.
    async fn run_traced(&mut self) -> Result<(), End> {
        let is_incomplete = self.parser.expects() > self.wire.input.len();
        let step =
            if is_incomplete { StepSpans::default() } else { StepSpans::request("redis", None) };
        // A scope would copy the large future twice.
        let count = match step.parents() {
            parents if parents.is_empty() => self.run_commands().await?,
            parents => Box::pin(parents.scope(self.run_commands())).await?,
        };
        step.set_text("db.system.name", "redis");
        step.set_number("db.operation.batch.size", count);
        match (count, self.client.command) {
            (0, _) | (1, "") => {}
            (1, name) => step.rename(name),
            _ => step.rename("pipeline"),
        }
        Ok(())
    }

    /// Runs all commands that have arrived as a whole, and returns their number.
    async fn run_commands(&mut self) -> Result<u64, End> {
        let _busy = self.connection.request();
        if self.connection.is_refused() {
            return Err(End::Dismissed);
        }
        let before = self.commands;
        audit::allow(self.parser.estimate() + self.wire.input.len());
        self.pipeline.take_spare();
        // The timer has taken the lines of MONITOR for replies. Reset it.
        self.timer.settled(&self.client);
        self.has_executed = false;
        self.has_slow_network = self.node.frontend.has_slow_network();
        let mut arrivals = self.wire.arrivals;
        while !self.client.is_leaving() {
            // Only commands that had arrived may share a read of the function libraries.
            if std::mem::replace(&mut arrivals, self.wire.arrivals) != arrivals {
                self.client.libraries = None;
            }
            // Give back the extra memory of a finished transaction before the next command.
            if self.must_repay() {
                self.settle().await?;
                self.settle_reservation();
                continue;
            }
            let limit = || self.node.frontend.value_limit();
            match self.parser.next(&mut self.wire.input, self.client.is_stranger(), limit) {
                Ok(Some(Request::Command(mut arguments))) => {
                    // A request that has arrived in borrowed memory needs the request budget to
                    // run.
                    if !self.wire.has_arrived()
                        && let Err(error) = Box::pin(self.wire.admit()).await?
                    {
                        self.skip(error.into()).await?;
                        continue;
                    }
                    if self.client.transactions.is_queueing()
                        && !self.try_admit_in_transaction(&arguments)
                        && let Err(error) =
                            Box::pin(self.admit_in_transaction(&mut arguments)).await?
                    {
                        self.skip(error.into()).await?;
                        continue;
                    }
                    self.commands += 1;
                    let (count, weight) = (arguments.len(), self.weight_of(&arguments));
                    audit::allow(weight);
                    if is_large(weight) {
                        Box::pin(offload_polls(weight, self.run_large(arguments))).await?;
                    } else {
                        self.run(arguments).await?;
                    }
                    if pacing::is_over(count) {
                        self.throttle().await;
                    }
                }
                Ok(Some(Request::Skipped(error))) => self.skip(error).await?,
                Ok(None) => break,
                Err(Broken(why)) => {
                    self.settle_leader().await?;
                    self.connection.log_closing("its client does not speak the Redis protocol");
                    self.pipeline.push_reply(Reply::Error(why));
                    self.client.leave();
                }
            }
            if self.pipeline.is_full() {
                self.settle().await?;
            }
        }
        self.settle().await?;
        let active = self.timer.last_activity();
        self.timer.settled(&self.client);
        self.pipeline.give_back();
        self.deletions = None;
        self.client.libraries = None;
        self.connection.set_listening(self.client.is_listening());
        self.connection
            .set_reads_locally(self.client.has_local_reads() && self.client.subscriber.is_none());
        self.settle_reservation();
        // Update the client's line in CLIENT LIST.
        self.client.show_at(self.client.command, active);
        if self.commands > before {
            self.wire.release();
        }
        self.reserve().await.map(|()| self.commands - before)
    }

    /// Adjusts the client's memory reservation to what it retains. Ends the connection if that
    /// fails.
    fn settle_reservation(&mut self) {
        if let Err(error) = self.client.settle_reservation() {
            self.dismiss(error.into());
        }
    }

    /// Answers a request that does not run.
    async fn skip(&mut self, error: Reply) -> Result<(), End> {
        self.wire.release();
        self.settle_leader().await?;
        self.client.transactions.queue.iter_mut().for_each(Queue::break_off);
        self.pipeline.push_reply(error);
        self.timer.add(&self.client, None, true);
        Ok(())
    }

    /// What planning and encoding a command costs, as bytes to copy. After MULTI, a command without
    /// arguments is most likely EXEC.
    fn weight_of(&self, arguments: &Arguments) -> usize {
        let queue = self.queue_before(arguments);
        let queued = queue.map_or(0, |queue| queue.bytes / ARGUMENT_BYTES);
        (arguments.len() + queued) * ITEM_BYTES + large_bytes(arguments)
    }

    /// The MULTI queue, if the command has no arguments and so is probably EXEC.
    fn queue_before(&self, arguments: &Arguments) -> Option<&Queue> {
        self.client.transactions.queue.as_ref().filter(|_| arguments.len() == 1)
    }

    /// Runs a command with thousands of arguments or many bytes: alone, with a longer timeout, and
    /// never in the leader's batch.
    async fn run_large(&mut self, arguments: Vec<Bytes>) -> Result<(), End> {
        self.settle().await?;
        let _turn = match self.wait_for_keys(&arguments).await {
            Ok(turn) => turn,
            Err(error) => return self.skip(error.into()).await,
        };
        // The timeout grows with a large transaction, or with the key-value pairs of a large write.
        let packed = self.queue_before(&arguments).filter(|queue| queue.is_large());
        let own = arguments.len() / 2;
        let own = if own > MAX_TXN_OPERATIONS && table::may_write(&arguments) { own } else { 0 };
        let (bytes, commands) =
            packed.map_or((0, own), |queue| (queue.bytes, queue.len().max(queue.arguments / 2)));
        self.client.allow_time_for(bytes + large_bytes(&arguments), commands);
        self.is_large = true;
        let done = self.run(arguments).await;
        (self.is_large, self.planning) = (false, Permit::default());
        done?;
        let done = self.settle().await;
        self.client.allow_time_for(0, 0);
        done
    }

    /// Lets other connections run.
    fn throttle(&self) -> BoxFuture<'static, ()> {
        let pool = Arc::clone(&self.node.admission.work);
        async move { pool.throttle().await }.boxed()
    }

    /// Ends a connection that exceeds the connection limit.
    fn refuse(&mut self) {
        self.node.metrics.refused_at(Limit::Connections);
        self.dismiss(Reply::Error(REFUSAL[1..].trim_end().into()));
    }

    /// Ends the connection with an error.
    fn dismiss(&mut self, error: Reply) {
        if let Reply::Error(why) = &error {
            self.connection.log_closing(why);
        }
        self.reply(error);
        self.client.leave();
    }

    /// Whether a part of a request has arrived.
    fn is_in_request(&self) -> bool {
        self.parser.is_in_request() || !self.wire.input.is_empty()
    }

    /// Waits for the memory of a request that has not arrived as a whole, or else skips it.
    async fn reserve(&mut self) -> Result<(), End> {
        let held = self.parser.held();
        if held > 0 && held < IDLE_BYTES {
            self.parser.detach();
        }
        let bytes = held + if self.parser.expects() > 0 { 0 } else { self.wire.input.len() };
        let estimate = self.parser.estimate().max(bytes);
        let is_queued = self.client.transactions.is_queueing();
        let may_hold = match is_queued {
            true => self.may_hold_in_transaction(bytes),
            false => self.wire.may_hold(bytes, estimate),
        };
        let is_large = held > MEDIUM_BYTES;
        if may_hold && !is_large {
            return Ok(());
        }
        // Copy the partial request and the input, which may keep an earlier request's buffer alive.
        if held - self.parser.expects().min(held) < BACKLOG_BYTES && !may_hold {
            self.parser.detach();
            self.wire.input = self.wire.input[..].into();
        }
        let (ended, expected) = (self.ended(), self.parser.expects());
        let hold = Box::pin(async {
            let held = match (may_hold, is_queued) {
                (true, _) => Ok(()),
                (false, true) => {
                    self.wait_to_queue(bytes).await?.map(|()| self.wire.expect_rest(bytes))
                }
                (false, false) => self.wire.hold(estimate).await?,
            };
            Ok::<_, End>(if held.is_ok() && is_large {
                self.wire.grow(expected).await?
            } else {
                held
            })
        });
        let held = tokio::select! {
            biased;
            held = hold => held?,
            end = ended => return Err(end),
        };
        match held {
            Ok(()) => {}
            Err(error) if self.parser.is_in_request() => self.parser.skip(error.into()),
            // The rest of an inline command cannot be told from the next one.
            Err(error) => self.dismiss(error.into()),
        }
        Ok(())
    }
}
