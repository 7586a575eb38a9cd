//! A row of the command table: a Redis command's name, arity, key positions, flags and handler.

use bytes::Bytes;
use futures::future::BoxFuture;

use super::{
    plan::Plan,
    topics::{Topics, message},
    wait::Wait,
};
use crate::{
    protocol::{
        arguments::{Arguments, check_arity},
        reply::Reply,
    },
    session::{caller::Caller, client::Client},
};

/// A command of the protocol.
pub(crate) struct Command {
    pub(crate) name: &'static str,
    /// The number of arguments with the name, as Redis counts: -2 means 2 or more.
    pub(crate) arity: i8,
    pub(crate) keys: Keys,
    /// The handler.
    pub(crate) run: Run,
    /// What it does, for `COMMAND DOCS` and the documentation.
    pub(crate) summary: &'static str,
    flags: &'static [Flag],
    /// The handler inside a script, for a command that is not about data. Without one, a script may
    /// not call such a command.
    pub(crate) in_script: Option<InScript>,
    /// Its subcommands and what they do, for `HELP`.
    pub(crate) subcommands: Subcommands,
}

/// What is special about a command. Most commands have no flag.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Flag {
    /// It may change data, although its row names no key that it writes.
    Writes,
    /// Its reply has what it has removed, so it [waits longer](crate::service::Ctx::pops) for its
    /// outcome.
    Pops,
    /// It pops without blocking, and the elements go back unless its reply is sent.
    GoesBack,
    /// A client may run it before it authenticates, and during `CLIENT PAUSE`.
    BeforeLogin,
    /// It manages clients. A pause does not stop it, and it leaves the choice of CLIENT CACHING to
    /// the next command.
    ManagesClients,
    /// Subscribers may run it in version 2 of the protocol, where a message looks like a reply.
    ForSubscribers,
    /// It runs at once after MULTI, and is not queued.
    NotQueued,
    /// It is refused after MULTI, because it would take effect before the queued commands.
    NotInMulti,
    /// It may disturb other clients, so tools warn before they send it.
    Dangerous,
}

/// Subcommands, and what they do.
pub(crate) type Subcommands = &'static [(&'static str, &'static str)];

/// The handler of a command that a script calls, if the command is not about data.
pub(crate) type InScript = fn(&mut Caller<'_>, &Arguments) -> Result<Reply, Reply>;

/// Which arguments are keys, and whether the command may change them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Keys {
    /// No keys, or their positions depend on other arguments.
    None,
    /// The first argument.
    Read,
    Write,
    /// All arguments.
    ReadAll,
    WriteAll,
    /// The first two arguments.
    ReadTwo,
    WriteTwo,
    /// Every second argument, as in `MSET`.
    WritePairs,
    /// All arguments but the last, which is a timeout, as in `BLPOP`.
    WriteButLast,
    /// The argument at index `at` is `numkeys`, and the keys follow it. With `at: 2`, the first
    /// argument is the destination key (`ZUNIONSTORE`), or the timeout of a blocking command
    /// (`BLMPOP`).
    Counted {
        at: u8,
        writes: bool,
    },
    /// The first half of the arguments after STREAMS.
    AfterStreams {
        writes: bool,
    },
    /// The second argument, after a subcommand. Not all subcommands have a key.
    AfterWord {
        writes: bool,
    },
    /// All arguments after the first, as in `BITOP`. The first of these keys is written.
    AllAfterWord,
}

impl Keys {
    /// Whether the command may change them.
    pub(crate) fn are_written(self) -> bool {
        match self {
            Self::Write
            | Self::WriteAll
            | Self::WriteTwo
            | Self::WritePairs
            | Self::WriteButLast
            | Self::AllAfterWord => true,
            Self::Counted { writes, .. }
            | Self::AfterStreams { writes }
            | Self::AfterWord { writes } => writes,
            Self::None | Self::Read | Self::ReadTwo | Self::ReadAll => false,
        }
    }

    /// How many keys a command names. For `Counted` this is an upper bound, which includes the
    /// options.
    pub(crate) fn count(self, arguments: &Arguments) -> usize {
        match self {
            Self::None => 0,
            Self::Read | Self::Write => 1,
            Self::ReadTwo | Self::WriteTwo => 2,
            Self::ReadAll | Self::WriteAll => arguments.len() - 1,
            Self::WritePairs => arguments.len() / 2,
            Self::WriteButLast | Self::AllAfterWord => arguments.len() - 2,
            Self::Counted { .. } => arguments.len() - 2,
            Self::AfterStreams { .. } => after_streams(arguments).len(),
            Self::AfterWord { .. } => usize::from(arguments.len() > 2),
        }
    }
}

/// The keys of XREAD and XREADGROUP.
pub(crate) fn after_streams(arguments: &Arguments) -> &[Bytes] {
    // A group or a consumer may have any name.
    let options = match arguments {
        [_, group, _, _, rest @ ..] if group.eq_ignore_ascii_case(b"group") => rest,
        _ => arguments,
    };
    let streams = options.iter().position(|one| one.eq_ignore_ascii_case(b"streams"));
    let rest = streams.map_or(&[][..], |at| &options[at + 1..]);
    &rest[..rest.len() / 2]
}

/// A command's handler. The variant decides how the connection runs the command.
#[derive(Clone, Copy)]
pub(crate) enum Run {
    /// Reads or writes keys by a plan, which depends only on the arguments.
    Data(fn(&Arguments) -> Result<Plan, Reply>),
    /// A blocking command. In a transaction, it does not block.
    Waiting(fn(&Arguments) -> Result<Wait, Reply>),
    /// Uses no keys, and replies at once from the state of the client or the node.
    Client(fn(&mut Client, &Arguments) -> Result<Reply, Reply>),
    /// As `Client`, but the other members add to the reply, as for `CLIENT LIST`. In a transaction,
    /// only this node replies.
    Cluster(fn(&mut Client, &Arguments) -> Result<Reply, Reply>),
    /// An async handler. It runs on its own, and not in a transaction.
    Node(for<'a> fn(&'a mut Client, &'a Arguments) -> BoxFuture<'a, Result<Reply, Reply>>),
    /// Publishes a Pub/Sub message.
    Publish(Topics),
    /// Runs on its own, and not in a transaction. Each channel or pattern gets a reply.
    Subscribe(Topics),
    Unsubscribe(Topics),
    /// Begins to queue commands.
    Multi,
    /// Runs the commands that were queued since MULTI.
    Exec,
    /// Runs a Lua script or function.
    Script(Source),
    /// Chooses the handler by the subcommand.
    Subcommand(fn(&Arguments) -> Run),
}

impl Run {
    /// Plans a command that reads, writes or publishes; `None` for any other. The plan of a
    /// blocking command does not block.
    pub(crate) fn plan(self, arguments: &Arguments) -> Option<Result<Plan, Reply>> {
        match self {
            Self::Data(plan) => Some(plan(arguments)),
            Self::Waiting(wait) => Some(wait(arguments).map(Wait::into_plan)),
            Self::Publish(topics) => Some(Ok(Plan::Publish(message(topics, arguments)))),
            _ => None,
        }
    }
}

/// How a command names its script.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Source {
    Text,
    Sha1,
    /// By a function of a library.
    Function,
}

impl Command {
    pub(crate) const fn new(
        name: &'static str,
        arity: i8,
        keys: Keys,
        run: Run,
        summary: &'static str,
    ) -> Self {
        let (flags, in_script, subcommands) = (&[], None, &[]);
        Self { name, arity, keys, run, summary, flags, in_script, subcommands }
    }

    pub(crate) const fn with(self, flags: &'static [Flag]) -> Self {
        Self { flags, ..self }
    }

    pub(crate) const fn in_script(self, run: InScript) -> Self {
        Self { in_script: Some(run), ..self }
    }

    pub(crate) const fn subcommands(self, subcommands: Subcommands) -> Self {
        Self { subcommands, ..self }
    }

    pub(crate) fn has(&self, flag: Flag) -> bool {
        self.flags.contains(&flag)
    }

    /// Whether it may change data.
    pub(crate) fn may_write(&self) -> bool {
        self.keys.are_written() || self.has(Flag::Writes)
    }

    /// How it runs with these arguments.
    pub(crate) fn run_for(&self, arguments: &Arguments) -> Run {
        match self.run {
            Run::Subcommand(run) => run(arguments),
            run => run,
        }
    }

    /// Checks the number of arguments.
    pub(crate) fn check(&self, arguments: &Arguments) -> Result<(), Reply> {
        check_arity(self.name, self.arity, arguments)
    }

    /// The description in the reply to COMMAND.
    pub(crate) fn describe(&self) -> Reply {
        // The positions of the first and the last key, and the step between keys.
        let [first, last, step] = match self.keys {
            // Only the destination key has a fixed position.
            Keys::Counted { at: 2, .. } if !matches!(self.run, Run::Waiting(_)) => [1, 1, 1],
            Keys::None | Keys::Counted { .. } | Keys::AfterStreams { .. } => [0, 0, 0],
            Keys::AfterWord { .. } => [2, 2, 1],
            Keys::WriteButLast => [1, -2, 1],
            Keys::Read | Keys::Write => [1, 1, 1],
            Keys::ReadAll | Keys::WriteAll => [1, -1, 1],
            Keys::ReadTwo | Keys::WriteTwo => [1, 2, 1],
            Keys::AllAfterWord => [2, -1, 1],
            Keys::WritePairs => [1, -1, 2],
        };
        let mut flags = match self.keys {
            Keys::None => vec![],
            keys if keys.are_written() => vec![Reply::Simple("write")],
            _ => vec![Reply::Simple("readonly")],
        };
        // Clients then ask for the keys by COMMAND GETKEYS.
        let is_counted = matches!(self.keys, Keys::Counted { .. } | Keys::AfterStreams { .. });
        if is_counted || matches!(self.run, Run::Script(_)) {
            flags.push(Reply::Simple("movablekeys"));
        }
        if matches!(self.run, Run::Publish(_) | Run::Subscribe(_) | Run::Unsubscribe(_)) {
            flags.push(Reply::Simple("pubsub"));
        }
        let mut parts = vec![
            Reply::bulk(self.name),
            Reply::Integer(self.arity.into()),
            Reply::Set(flags),
            Reply::Integer(first),
            Reply::Integer(last),
            Reply::Integer(step),
            // Categories for access lists.
            Reply::Set(Vec::new()),
        ];
        // Tips, key specifications and subcommands.
        parts.extend([const { Reply::Array(Vec::new()) }; 3]);
        Reply::Array(parts)
    }
}
