//! What a command is, and how it runs.
//!
//! Most commands only translate: they plan [`Operations`] of the service from their arguments, and
//! make a reply of the outcomes. Those that must read before they write plan a [`ReadModifyWrite`],
//! which runs on a frozen copy of the keyspace.

use std::ops::Range;

use bytes::Bytes;
use futures::future::BoxFuture;

use super::{
    arguments::{Arguments, check_arity},
    help::Subcommands,
    pubsub::{self, Topics},
};
use crate::{
    api::redis::{
        errors::WRONG_TYPE,
        scripting::caller::Caller,
        session::{client::Client, reply::Reply},
        values::waiting::Wait,
    },
    error::{Error, Rejection},
    service::{CheckedTxn, Completed, Published, ValuePart, wrong_outcome},
    state::{
        Compare, MAX_VALUE_BYTES, Operation, Outcome, TxnOperation, ValueType, Versioned,
        validate_key,
    },
    time::UnixMillis,
};

/// A command of the protocol.
pub(crate) struct Command {
    pub(crate) name: &'static str,
    /// The number of arguments with the name, as Redis counts: -2 means 2 or more.
    pub(crate) arity: i8,
    pub(crate) keys: Keys,
    pub(crate) run: Run,
    /// What it does, for `COMMAND DOCS` and the documentation.
    pub(crate) summary: &'static str,
    flags: &'static [Flag],
    /// How it runs in a script, if it is not about data. Others are refused there.
    pub(crate) in_script: Option<InScript>,
    /// Its subcommands and what they do, for `HELP`.
    pub(crate) subcommands: Subcommands,
}

/// What is special about a command. Most commands have no flag.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Flag {
    /// It may change data, although its row names no key that it writes.
    Writes,
    /// A client may run it before it shows a token, and during a pause.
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

/// Answers a script.
pub(crate) type InScript = fn(&mut Caller<'_>, &Arguments) -> Result<Reply, Reply>;

/// Which arguments are keys, and whether the command may change them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Keys {
    /// None, or their places depend on other arguments.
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
    /// Every other argument.
    WritePairs,
    /// All arguments but the last, which is a time.
    WriteButLast,
    /// As many as the argument at this place says, after it. If another argument precedes it and is
    /// no time, it is a key too.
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
    /// All arguments after the first, which is a word. The second one is written.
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

    /// How many keys a command names.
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

/// How a command runs.
#[derive(Clone, Copy)]
pub(crate) enum Run {
    /// On data, as planned. Plans depend only on the arguments.
    Data(fn(&Arguments) -> Result<Plan, Reply>),
    /// Takes elements, and may wait if there are none. In a transaction, it does not wait.
    Waiting(fn(&Arguments) -> Result<Wait, Reply>),
    /// At once, by what the node knows of the client.
    Client(fn(&mut Client, &Arguments) -> Result<Reply, Reply>),
    /// The same, and other members add to the reply. In a transaction, only this node does it.
    Cluster(fn(&mut Client, &Arguments) -> Result<Reply, Reply>),
    /// Alone, and not in a transaction.
    Node(for<'a> fn(&'a mut Client, &'a Arguments) -> BoxFuture<'a, Result<Reply, Reply>>),
    /// Sends a message.
    Publish(Topics),
    /// Alone, and not in a transaction. There is a reply for each name.
    Subscribe(Topics),
    Unsubscribe(Topics),
    /// Begins to queue commands.
    Multi,
    /// The commands that were queued since MULTI.
    Exec,
    /// A script of the client.
    Script(Source),
    /// As the subcommand runs.
    Subcommand(fn(&Arguments) -> Run),
}

impl Run {
    /// Plans a command on data, which does not wait then; `None` for others.
    pub(crate) fn plan(self, arguments: &Arguments) -> Option<Result<Plan, Reply>> {
        match self {
            Self::Data(plan) => Some(plan(arguments)),
            Self::Waiting(wait) => Some(wait(arguments).map(Wait::into_plan)),
            Self::Publish(topics) => Some(Ok(Plan::Publish(pubsub::message(topics, arguments)))),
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

/// What a command does with data.
pub(crate) enum Plan {
    Operations(Operations),
    Change(ReadModifyWrite),
    Publish(Published),
}

/// A change that depends on what it reads. It runs again if another client was faster.
pub(crate) type ReadModifyWrite =
    Box<dyn Fn(&mut CheckedTxn<'_>, &mut Caller<'_>) -> Result<Reply, Reply> + Send + Sync>;

/// Operations of the service. Neighbouring commands share log entries and queries.
pub(crate) struct Operations {
    pub(crate) list: Vec<TxnOperation>,
    /// If it is set, the operations are one transaction.
    pub(crate) transaction: Option<Transaction>,
    /// How much of their values the reads need.
    pub(crate) part: ValuePart,
    pub(crate) answer: Answer,
}

impl Operations {
    /// Whether it is one operation, or none.
    pub(crate) fn is_single(&self) -> bool {
        self.list.len() < 2 && self.transaction.is_none()
    }
}

/// How a transaction runs.
#[derive(Debug, Default)]
pub(crate) struct Transaction {
    /// What must hold. Otherwise there are no outcomes.
    pub(crate) compares: Vec<Compare>,
    /// Whether the others take effect if an operation is rejected.
    pub(crate) independent: bool,
    /// Whether it is one transaction for each slot, where the slot rule holds.
    pub(crate) splits: bool,
}

/// Makes a reply of the outcomes, which come in the order of the operations.
pub(crate) type Answer = Box<dyn FnOnce(Outcomes<'_>) -> Result<Reply, Reply> + Send>;
pub(crate) type Outcomes<'a> = &'a mut dyn Iterator<Item = Completed>;

impl Plan {
    /// Whether it has operations, and they are no transaction.
    pub(crate) fn is_plain(&self) -> bool {
        matches!(self, Self::Operations(one) if !one.list.is_empty() && one.transaction.is_none())
    }

    /// Operations that take effect one by one.
    pub(crate) fn operations(
        list: Vec<TxnOperation>,
        answer: impl FnOnce(Outcomes<'_>) -> Result<Reply, Reply> + Send + 'static,
    ) -> Self {
        let (part, answer) = (ValuePart::Whole, Box::new(answer));
        Self::Operations(Operations { list, transaction: None, part, answer })
    }

    /// Reads keys. `reply` gets what was found, and the time from which remaining times count.
    pub(crate) fn read_all(
        keys: &[Bytes],
        reply: impl FnOnce(Vec<Option<Versioned>>, UnixMillis) -> Reply + Send + 'static,
    ) -> Result<Self, Reply> {
        keys.iter().try_for_each(|key| validate_key(key))?;
        let (list, count) = (keys.iter().cloned().map(TxnOperation::Get).collect(), keys.len());
        Ok(Self::operations(list, move |outcomes| {
            let (mut values, mut now) = (Vec::with_capacity(count), UnixMillis::default());
            for _ in 0..count {
                let (outcome, clock) = next(outcomes)?;
                let Outcome::Got(found) = outcome else { return Err(wrong_outcome(None).into()) };
                values.push(found);
                now = clock;
            }
            Ok(reply(values, now))
        }))
    }

    /// Reads a key.
    pub(crate) fn read(
        key: &Bytes,
        reply: impl FnOnce(Option<Versioned>, UnixMillis) -> Reply + Send + 'static,
    ) -> Result<Self, Reply> {
        validate_key(key)?;
        let list = vec![TxnOperation::Get(key.clone())];
        Ok(Self::operations(list, |outcomes| {
            let (outcome, now) = next(outcomes)?;
            let Outcome::Got(found) = outcome else { return Err(wrong_outcome(None).into()) };
            Ok(reply(found, now))
        }))
    }

    /// The same for a `reply` that does not look at the value.
    pub(crate) fn read_head(
        key: &Bytes,
        reply: impl FnOnce(Option<Versioned>, UnixMillis) -> Reply + Send + 'static,
    ) -> Result<Self, Reply> {
        Ok(Self::read(key, reply)?.needing(ValuePart::Nothing))
    }

    /// Reads some bytes of a string. `reply` gets those that exist, and the string's length.
    pub(crate) fn read_bytes(
        key: &Bytes,
        bytes: Range<usize>,
        reply: impl FnOnce(Bytes, usize) -> Reply + Send + 'static,
    ) -> Result<Self, Reply> {
        validate_key(key)?;
        let [start, end] = [bytes.start, bytes.end].map(|at| at.min(MAX_VALUE_BYTES) as u32);
        let part = ValuePart::Bytes { start, end };
        let plan = Self::operations(vec![TxnOperation::Get(key.clone())], move |outcomes| {
            let outcome = match next(outcomes)?.0 {
                Outcome::Got(found) => part.of(found),
                result => result,
            };
            match outcome {
                Outcome::Collection(mut result) => {
                    let (bytes, _) = result.elements.pop().unwrap_or_default();
                    Ok(reply(bytes, result.first().unwrap_or(0) as usize))
                }
                Outcome::Got(None) => Ok(reply(Bytes::new(), 0)),
                _ => Err(Reply::error(WRONG_TYPE)),
            }
        });
        Ok(plan.needing(part))
    }

    /// Says that the reads need only a part of their values.
    pub(crate) fn needing(self, part: ValuePart) -> Self {
        let Self::Operations(operations) = self else { return self };
        Self::Operations(Operations { part, ..operations })
    }

    /// Reads a string. `reply` gets its value.
    pub(crate) fn read_string(
        key: &Bytes,
        reply: impl FnOnce(Option<Bytes>) -> Reply + Send + 'static,
    ) -> Result<Self, Reply> {
        Self::read(key, |found, _| string(found).map_or_else(|error| error, reply))
    }

    /// Writes a key. `reply` gets the outcome, which is a rejection if a condition did not hold.
    pub(crate) fn write(
        operation: Operation,
        reply: impl FnOnce(Outcome) -> Reply + Send + 'static,
    ) -> Result<Self, Reply> {
        if let Some(key) = operation.key() {
            validate_key(key)?;
        }
        let list = vec![TxnOperation::Write(operation)];
        Ok(Self::operations(list, |outcomes| Ok(reply(next(outcomes)?.0))))
    }

    /// Replaces the text of an error.
    pub(crate) fn renaming(self, from: &'static str, to: &'static str) -> Self {
        let Self::Operations(Operations { list, transaction, part, answer }) = self else {
            return self;
        };
        let answer: Answer = Box::new(move |outcomes| {
            answer(outcomes).map_err(|error| match error {
                Reply::Error(text) if text == from => Reply::error(to),
                error => error,
            })
        });
        Self::Operations(Operations { list, transaction, part, answer })
    }

    /// Changes keys depending on what they have.
    pub(crate) fn change<const N: usize>(
        keys: [&Bytes; N],
        change: impl Fn(&mut CheckedTxn<'_>) -> Result<Reply, Reply> + Send + Sync + 'static,
    ) -> Result<Self, Reply> {
        keys.iter().try_for_each(|key| validate_key(key))?;
        Ok(Self::Change(Box::new(move |txn, _| change(txn))))
    }
}

/// The value of a string that was read.
pub(crate) fn string(found: Option<Versioned>) -> Result<Option<Bytes>, Reply> {
    match found {
        Some(found) if found.value_type != ValueType::String => Err(Reply::error(WRONG_TYPE)),
        found => Ok(found.map(|found| found.value)),
    }
}

/// The next outcome, with the time from which remaining times in it count. The rejection of a
/// condition is an outcome too.
pub(crate) fn next(outcomes: Outcomes<'_>) -> Result<(Outcome, UnixMillis), Reply> {
    let Completed { outcome, ttl_clock } = outcomes.next().ok_or_else(|| wrong_outcome(None))?;
    match outcome {
        Ok(outcome) => Ok((outcome, ttl_clock)),
        Err(Error::Rejected(rejection @ Rejection::ConditionFailed { .. })) => {
            Ok((Outcome::Rejected(rejection), ttl_clock))
        }
        Err(error) => Err(error.into()),
    }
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
        let [first, last, step] = match self.keys {
            // The key to which it writes comes first.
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

/// Writes as part of a change. A refusal of the operation fails the change.
pub(crate) fn write(txn: &mut CheckedTxn<'_>, operation: Operation) -> Result<(), Reply> {
    Ok(txn.write(operation).map(drop)?)
}
