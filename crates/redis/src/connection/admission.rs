//! The checks before a command runs: its name and arity, the login, the hash slots, a redirect, and
//! the memory that it will retain. Inside MULTI, an admitted command is queued.
//!
//! This file also records the keys that a command reads, for client-side caching (CLIENT TRACKING).
//! A *stranger* is an unauthenticated client.

use tokio::time::Instant;

use super::command_timer::count_rejected;
use crate::{
    commands::{
        table,
        transactions::{queue, takes},
    },
    error::Error,
    execution::exec::read_keys,
    node::topology::Port,
    observe::Denial,
    planning::command::{Command, Flag, Run},
    protocol::{arguments::Arguments, errors, reply::Reply, request::bytes_of_copy},
    service::Consistency,
    session::{
        client::{Client, Replies},
        queue::Transactions,
    },
};

impl Client {
    /// Finds the command, and checks whether the client may run it now. `Err` has the reply of a
    /// command that does not run: an error, or `QUEUED` inside MULTI.
    pub(crate) fn admit(&mut self, arguments: &Arguments) -> Result<&'static Command, Reply> {
        let found = self.find(arguments).and_then(|command| {
            let run = command.run_for(arguments);
            // The relay does not pass the cache, which refuses all other requests below the level.
            if matches!(run, Run::Publish(_) | Run::Subscribe(_)) {
                self.node.cluster.check_level()?;
            }
            self.note_quorum_need(run);
            self.check_slots(command, arguments)?;
            self.redirect(command, arguments)?;
            self.reserve_memory(command, arguments)?;
            Ok(command)
        });
        match found {
            Ok(command) if takes(&self.transactions, command) => {
                Err(queue(self, command, arguments))
            }
            Ok(command) => Ok(command),
            Err(error) => {
                count_rejected(&self.node.command_stats, arguments);
                let refusal = self.transactions.refuse(arguments, error);
                // The refusal has emptied the queue. Free its memory now, for other transactions.
                if self.transactions.is_open() {
                    drop(self.settle_reservation());
                }
                Err(refusal)
            }
        }
    }

    fn find(&mut self, arguments: &Arguments) -> Result<&'static Command, Reply> {
        let Some(command) = table::find(&arguments[0]) else {
            // A web page can make a browser send these. What follows may look like commands.
            if [&b"post"[..], b"host:"].iter().any(|word| arguments[0].eq_ignore_ascii_case(word)) {
                self.connection.log_closing("its client speaks HTTP on the Redis port");
                self.replies = Replies::None;
                self.leave();
            }
            return Err(errors::unknown_command(arguments));
        };
        command.check(arguments)?;
        if self.is_stranger() && !command.has(Flag::BeforeLogin) {
            self.refused(command.name, Denial::NoToken);
            return Err(Reply::error("NOAUTH Authentication required."));
        }
        self.check_subscriber(command)?;
        self.command = command.name;
        Ok(command)
    }

    /// Marks the connection as one that must end if the node loses its quorum, so that the client
    /// tries another node. A client of Redis Cluster does that by itself, unless it subscribes.
    fn note_quorum_need(&self, run: Run) {
        let needs_quorum = match run {
            Run::Subscribe(_) => true,
            Run::Data(_) | Run::Waiting(_) | Run::Publish(_) | Run::Script(_) => {
                self.port == Port::Usual
            }
            _ => false,
        };
        if needs_quorum {
            self.connection.needs_quorum(Instant::now);
        }
    }

    /// Remembers the keys that a command is about to read, if the client caches them. `command` is
    /// `None` if it was queued or refused.
    pub(crate) fn note_reads(&mut self, command: Option<&Command>, arguments: &Arguments) {
        let is_in_transaction = self.transactions.is_open();
        let is_local = matches!(self.consistency(), Consistency::Local { .. });
        let Some(caching) = &mut self.caching else { return };
        if is_local && !caching.reads_locally {
            caching.reads_locally = true;
            self.node.tracking.reads_locally(self.peer.id);
        }
        // CLIENT CACHING is for the next command, or for the whole transaction.
        let keys = match command {
            Some(Command { run: Run::Multi, .. }) => return,
            Some(command) if command.has(Flag::ManagesClients) => return,
            None if is_in_transaction => return,
            _ if !caching.takes_next() => return,
            None => return,
            Some(command) if matches!(command.run, Run::Exec) => read_keys(&self.transactions),
            Some(_) => table::read_keys(arguments),
        };
        if !keys.is_empty() {
            self.node.tracking.reads(&self.peer, self.database, &keys);
        }
    }

    /// Checks that a subscriber may run the command.
    fn check_subscriber(&self, command: &Command) -> Result<(), Reply> {
        let is_about_topics = matches!(command.run, Run::Subscribe(_) | Run::Unsubscribe(_));
        if !self.only_listens() || is_about_topics || command.has(Flag::ForSubscribers) {
            return Ok(());
        }
        Err(Reply::Error(format!(
            "ERR Can't execute '{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET \
             are allowed in this context",
            command.name
        )))
    }

    /// Reserves memory for what a command may make the node keep, before it runs.
    fn reserve_memory(&mut self, command: &Command, arguments: &Arguments) -> Result<(), Error> {
        /// The overhead of a subscription, a watched key, or a position in the wait queue of a key.
        const ARGUMENT_BYTES: usize = 256;
        /// Commands that keep at most a short name must always run.
        const FEW_BYTES: usize = 1024;
        let bytes = match command.run {
            _ if takes(&self.transactions, command) => match &self.transactions.queue {
                Some(queue) if queue.is_broken => 0,
                _ => return self.grow_reservation(bytes_of_copy(arguments)),
            },
            Run::Node(_) if command.name == "select" => 0,
            Run::Waiting(_) | Run::Node(_) | Run::Subscribe(_) => {
                bytes_of_copy(arguments) + ARGUMENT_BYTES * (arguments.len() - 1)
            }
            Run::Client(_) | Run::Cluster(_) | Run::Subcommand(_) => {
                Some(bytes_of_copy(arguments)).filter(|bytes| *bytes > FEW_BYTES).unwrap_or(0)
            }
            Run::Data(_)
            | Run::Publish(_)
            | Run::Unsubscribe(_)
            | Run::Multi
            | Run::Exec
            | Run::Script(_) => 0,
        };
        // A command without arguments retains nothing, and neither does a stranger.
        if bytes == 0 || arguments.len() == 1 || self.is_stranger() {
            return Ok(());
        }
        // Libraries often ignore the reply to a setup command, so its failure ends the connection.
        let sets_up = match command.run {
            Run::Subscribe(_) => self.subscriber.is_none(),
            _ => command.has(Flag::BeforeLogin) || command.has(Flag::ManagesClients),
        };
        self.grow_reservation(bytes)
            .map_err(|error| if sets_up { self.fail_setup(error) } else { error })
    }
}

impl Transactions {
    /// Notes that a command was refused, and returns its reply. A refused EXEC ends the
    /// transaction.
    fn refuse(&mut self, arguments: &Arguments, error: Reply) -> Reply {
        let is_exec = || matches!(table::find(&arguments[0]), Some(Command { run: Run::Exec, .. }));
        match (&mut self.queue, &error) {
            (_, Reply::Error(why)) if is_exec() => {
                *self = Self::default();
                let why = why.trim_start_matches("ERR ");
                Reply::Error(format!("EXECABORT Transaction discarded because of: {why}"))
            }
            (Some(queue), _) => {
                queue.break_off();
                error
            }
            (None, _) => error,
        }
    }
}
