//! Counts and times the commands of a connection, for metrics, `INFO` and the slow log.
//!
//! A command's time includes its wait for the quorum. Commands that run together, as those of a
//! pipeline do, each get the time of all. So the clock is read twice for each group.

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;
use tokio::time::Instant;

use crate::{
    commands::table::{self, FAMILIES},
    node::command_stats::{CommandStats, Name, Sums},
    observe::{RequestKind, SlowRequest},
    planning::command::{Command, Flag, Run},
    protocol::arguments::Arguments,
    session::{client::Client, monitoring::redacted, queue::Queue},
};

/// The most commands of a group in the slow log. A long pipeline would push out all others, and
/// under load every group is slow.
const MAX_SLOW_OF_GROUP: usize = 2;

/// The capacity that `unanswered` keeps while the client is idle.
const IDLE_CAPACITY: usize = 32;

fn subcommands(command: &Command) -> impl Iterator<Item = &'static str> + use<> {
    command.subcommands.iter().filter_map(|(usage, _)| usage.split(' ').next())
}

fn name_of(command: &Command, arguments: &Arguments) -> Name {
    let is_given = |name: &&str| {
        arguments.get(1).is_some_and(|given| given.eq_ignore_ascii_case(name.as_bytes()))
    };
    (command.name, subcommands(command).find(is_given).unwrap_or_default())
}

/// A transaction usually writes.
fn kind_of(command: &Command, arguments: &Arguments) -> RequestKind {
    match command.run_for(arguments) {
        Run::Exec => RequestKind::Write,
        _ if command.may_write() => RequestKind::Write,
        Run::Data(_) | Run::Waiting(_) | Run::Script(_) => RequestKind::Read,
        _ => RequestKind::Other,
    }
}

/// The names of all commands and subcommands.
pub(crate) fn command_names() -> impl Iterator<Item = Name> {
    let commands = FAMILIES.iter().flat_map(|(_, commands)| *commands);
    commands.flat_map(|command| {
        subcommands(command).chain([""]).map(|subcommand| (command.name, subcommand))
    })
}

/// Counts a command that was refused before it ran.
pub(super) fn count_rejected(stats: &CommandStats, arguments: &Arguments) {
    if let Some(command) = table::find(&arguments[0]) {
        stats.add_rejected(name_of(command, arguments));
    }
}

/// Counts the commands of a transaction. EXEC has their time.
pub(super) fn count_queued(stats: &CommandStats, queue: &Queue) {
    for arguments in queue.all() {
        if let Some(command) = table::find(&arguments[0]) {
            stats.add(Sums { name: name_of(command, &arguments), calls: 1, ..Sums::default() });
        }
    }
}

/// A command that was read. `None` stands for one that is not counted: it was refused or queued.
type Read = Option<(&'static Command, Vec<Bytes>)>;

/// Matches the replies of a connection with their commands, and counts each pair.
///
/// A command that runs at once replies first, and is added afterwards. A command that joins a group
/// is added first, and gets its reply later.
#[derive(Default)]
pub(crate) struct CommandTimer {
    /// The earlier commands that have no reply yet, in their order.
    unanswered: VecDeque<Read>,
    /// Set if the present command has replied before it was added: whether the reply is an error.
    present_failed: Option<bool>,
    /// When the work began that the next reply waits for.
    started: Option<Instant>,
    /// When the work before the last reply ended.
    stopped: Option<Instant>,
    /// The duration of the work before the last reply.
    took: Duration,
    /// How many commands of the present group are in the slow log.
    slow_of_group: usize,
    /// Consecutive calls with the same name and duration, which are not in the node's counters yet.
    sums: Sums,
    /// The kind of the commands in `sums`, and the duration of each.
    summed: Option<(RequestKind, Duration)>,
}

impl CommandTimer {
    /// Notes that a group of commands begins, or a command that runs alone. Returns when the work
    /// for the next reply began.
    pub(crate) fn start(&mut self) -> Instant {
        *self.started.get_or_insert_with(Instant::now)
    }

    /// Leaves out the time so far, in which the client has only waited.
    pub(crate) fn skip(&mut self) {
        (self.started, self.stopped, self.took) = (None, None, Duration::ZERO);
    }

    fn stop(&mut self) {
        if let Some(started) = self.started.take() {
            let now = Instant::now();
            (self.took, self.slow_of_group, self.stopped) = (now - started, 0, Some(now));
        }
    }

    /// When the last timed command ended, or else the present time.
    pub(crate) fn last_activity(&self) -> Instant {
        self.stopped.unwrap_or_else(Instant::now)
    }

    /// The command that the next reply answers; `None` if that is the present one.
    pub(crate) fn next_unanswered(&self) -> Option<&Read> {
        self.unanswered.front()
    }

    /// Notes the reply to the oldest command that has none.
    pub(crate) fn replied(&mut self, client: &Client, failed: bool) {
        self.stop();
        match self.unanswered.pop_front() {
            Some(read) => self.count(client, read, failed),
            None => self.present_failed = Some(failed),
        }
    }

    /// Adds the present command after it has run, or has joined a group. `waits` says whether the
    /// connection has commands that have not run yet.
    pub(crate) fn add(&mut self, client: &Client, read: Read, waits: bool) {
        match self.present_failed.take() {
            None if waits => self.unanswered.push_back(read),
            failed => {
                self.stop();
                self.count(client, read, failed == Some(true));
            }
        }
    }

    fn count(&mut self, client: &Client, read: Read, failed: bool) {
        let Some((command, arguments)) = read else { return };
        let (node, name) = (&client.node, name_of(command, &arguments));
        // All names come from the command table, so their addresses identify them. Comparing their
        // bytes would take 3 % of a pipelined GET.
        let is_same = |one: &str, other: &str| std::ptr::eq(one, other);
        if !(is_same(name.0, self.sums.name.0) && is_same(name.1, self.sums.name.1))
            || self.summed.is_none_or(|(_, took)| took != self.took)
        {
            self.flush(client);
            (self.sums.name, self.summed) = (name, Some((kind_of(command, &arguments), self.took)));
        }
        self.sums.calls += 1;
        self.sums.micros += self.took.as_micros() as u64;
        self.sums.failed += u64::from(failed);
        // Commands before a login may have credentials.
        if node.metrics.slow_log.is_slow(self.took)
            && self.slow_of_group < MAX_SLOW_OF_GROUP
            && !command.has(Flag::BeforeLogin)
        {
            self.slow_of_group += 1;
            node.metrics.slow_log.add(SlowRequest {
                took: self.took,
                arguments: SlowRequest::shorten(&redacted(&arguments)),
                address: client.peer.address,
                client: Bytes::copy_from_slice(&client.name[..client.name.len().min(128)]),
                role: client.role_name(),
            });
        }
    }

    /// Adds the calls so far to the node's counters.
    pub(crate) fn flush(&mut self, client: &Client) {
        if let Some((kind, took)) = self.summed.take() {
            client.node.metrics.redis.observe(kind, took, self.sums.calls);
            client.node.command_stats.add(std::mem::take(&mut self.sums));
        }
    }

    /// Notes that all commands have their replies.
    pub(crate) fn settled(&mut self, client: &Client) {
        self.flush(client);
        self.unanswered.clear();
        self.unanswered.shrink_to(IDLE_CAPACITY);
        self.present_failed = None;
        self.skip();
    }
}
