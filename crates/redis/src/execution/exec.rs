//! EXEC: plans the queued commands as one transaction of the service, which is atomic on all nodes.
//!
//! As in Redis, a command's own error does not undo the others. Any other error
//! [aborts](crate::error::Error::aborts) the transaction. If a command must read before it writes,
//! all commands first run on a copy of the keyspace ([`Plan::Optimistic`]).
//!
//! Each queued command becomes a *step*. A large transaction stores its commands on data *packed*,
//! and a run of those is one step. `plan` builds the steps twice: for this node, and as a
//! `RemoteCommand` in case another node runs the transaction.

use std::sync::Arc;

use bytes::Bytes;

use super::{
    prepared::Prepared,
    remote::message::{Origin, RemoteCommand, RemoteStep},
};
use crate::{
    admission::offload,
    commands::{scripts, table},
    node::script_cache::Script,
    planning::{
        command::{Run, Source},
        plan::Plan,
    },
    protocol::{
        arguments::Arguments,
        errors,
        reply::{MAX_REPLY_BYTES, Reply},
        words::unpack_words,
    },
    scripting::lua,
    service::{ValuePart, read_too_large},
    session::{
        caller::ReadModifyWrite,
        client::Client,
        queue::{Queue, Transactions},
    },
    state::{ANY_ELEMENT_ROOM, Compare, MAX_QUERY_KEYS, MAX_TXN_OPERATIONS, TxnOperation},
    values::operations::{Answer, Operations, Transaction},
};

/// The keys that the commands since MULTI read.
pub(crate) fn read_keys(transactions: &Transactions) -> Vec<Bytes> {
    let queued = transactions.queue.iter().flat_map(Queue::all);
    queued.flat_map(|arguments| table::read_keys(&arguments)).collect()
}

/// Whether a queued command needs nothing of its client, so that any node can run its words.
fn is_portable(arguments: &Arguments) -> bool {
    let run = table::find(&arguments[0]).map(|command| command.run_for(arguments));
    matches!(run, Some(Run::Data(_) | Run::Waiting(_) | Run::Script(Source::Text | Source::Sha1)))
}

/// Whether EXEC needs the replies to the commands before MULTI.
pub(crate) fn needs_earlier_replies(transactions: &Transactions) -> bool {
    let is_plain = |queue: &Queue| queue.commands.iter().all(|one| is_portable(one));
    let queue = transactions.queue.as_ref().filter(|queue| !queue.is_broken);
    transactions.is_watching() || !queue.is_some_and(is_plain)
}

/// Ends the client's transaction, and plans its commands as one. Sets `origin` to the form in which
/// another node can run them.
pub(crate) fn plan(
    client: &mut Client,
    prepared: Result<Prepared, Reply>,
    origin: &mut Origin<'_>,
) -> Result<Plan, Reply> {
    if !client.transactions.is_open() {
        return Err(Reply::error("ERR EXEC without MULTI"));
    }
    let Transactions { watched, queue } = std::mem::take(&mut client.transactions);
    let count = queue.as_ref().map_or(0, Queue::len);
    let Queue { commands, packed, is_broken, arguments, .. } = queue.unwrap_or_default();
    if is_broken {
        return Err(Reply::error("EXECABORT Transaction discarded because of previous errors."));
    }
    let uses_no_data = |arguments: &&Vec<Bytes>| {
        let run = table::find(&arguments[0]).map(|command| command.run_for(arguments));
        matches!(run, Some(Run::Client(_) | Run::Cluster(_)))
    };
    // Commands such as INFO run right here, so many of them leave the connection's thread.
    let many = commands.len() > FEW_COMMANDS;
    let weight = if many { commands.iter().filter(uses_no_data).count() * REPLY_WEIGHT } else { 0 };
    let steps = offload(weight, || steps_of(client, commands.clone(), prepared?))?;
    let remote = commands.into_iter().zip(&steps).map(|(words, step)| {
        match is_portable(&words) && !matches!(step, PreparedCommand::Replied(_)) {
            true => RemoteStep::Words(words),
            false => step.clone().into(),
        }
    });
    let (mut remote, mut steps): (Vec<_>, _) = (remote.collect(), steps);
    // Operations take memory outside the request's quota. So a large transaction runs on a copy if
    // it has more arguments than one command may have.
    let wants_copy = packed.as_ref().is_some_and(|packed| arguments > packed.limit.elements());
    if let Some(packed) = packed {
        let runs = packed.runs.into_iter();
        let runs: Vec<_> =
            runs.map(|(index, commands)| SharedRun { index, commands: commands.into() }).collect();
        remote = interleave(remote, &runs, RemoteStep::Packed);
        steps = interleave(steps, &runs, PreparedCommand::Packed);
    }
    let remote = RemoteCommand::Transaction { steps: remote, watched: watched.clone() };
    // A copy covers only one hash slot, so a transaction that is split by slot needs operations.
    let wants_copy = wants_copy
        && !(count <= MAX_TXN_OPERATIONS && client.splits_multi() && remote.slot().is_err());
    let joined = (!wants_copy).then(|| Joined::of(&steps)).flatten();
    let splits = client.check_transaction(&remote, joined.is_some())?;
    *origin = Origin::Remote(remote);
    // With more reads, the transaction runs on a copy, where its quota limits it.
    let has_few_reads = |joined: &Joined| match joined.writes() || !watched.is_empty() {
        true => joined.reads <= MAX_TXN_OPERATIONS,
        false => joined.reads <= MAX_QUERY_KEYS,
    };
    Ok(match joined.filter(|joined| splits || has_few_reads(joined)) {
        Some(joined) => as_operations(watched, joined, splits),
        None => Plan::Optimistic(as_txn(watched, steps)),
    })
}

/// A run of packed commands, which the steps for this node and for another one share.
struct SharedRun {
    /// The index of the step that follows the run.
    index: usize,
    commands: Arc<[Bytes]>,
}

/// Puts each run of packed commands before the step at its index.
fn interleave<T>(steps: Vec<T>, runs: &[SharedRun], packed: fn(Arc<[Bytes]>) -> T) -> Vec<T> {
    let (mut all, mut steps, mut done) = (Vec::new(), steps.into_iter(), 0);
    for SharedRun { index, commands } in runs {
        all.extend(steps.by_ref().take(index - done));
        all.push(packed(Arc::clone(commands)));
        done = *index;
    }
    all.extend(steps);
    all
}

/// Makes a step of each command. Commands that use no data run here, outside the request's quota,
/// because they cannot be restarted. So their replies have a limit of their own.
fn steps_of(
    client: &mut Client,
    commands: Vec<Vec<Bytes>>,
    mut prepared: Prepared,
) -> Result<Vec<PreparedCommand>, Reply> {
    let (mut steps, mut bytes) = (Vec::with_capacity(commands.len()), 0);
    for arguments in commands {
        // A reply such as that of ECHO is no larger than its command, which has been admitted.
        let own: usize = arguments.iter().map(|one| size_of::<Reply>() + one.len()).sum();
        let step = PreparedCommand::new(client, &mut prepared, arguments);
        if let PreparedCommand::Replied(reply) = &step {
            if bytes > MAX_REPLIED_BYTES {
                return Err(Reply::error(
                    "ERR commands such as INFO and COMMAND have more than 2 MiB of replies in this \
                     transaction, so no key was changed; send them outside of MULTI",
                ));
            }
            bytes += reply.value_bytes().saturating_sub(own);
        }
        steps.push(step);
    }
    Ok(steps)
}

/// The most bytes by which the replies of commands that use no data may exceed those commands.
const MAX_REPLIED_BYTES: usize = 2 * 1024 * 1024;

/// The cost of one command that uses no data, as bytes to copy.
const REPLY_WEIGHT: usize = 128 * 1024;
/// Up to this many commands, a transaction is prepared on the connection's thread.
const FEW_COMMANDS: usize = 8;

/// A queued command, as far as it can run before the transaction.
#[derive(Clone)]
pub(crate) enum PreparedCommand {
    Data(Run, Vec<Bytes>),
    Script(Script),
    Replied(Reply),
    /// Many commands on data, in a large transaction. Each has its own reply.
    Packed(Arc<[Bytes]>),
}

impl PreparedCommand {
    fn new(client: &mut Client, prepared: &mut Prepared, arguments: Vec<Bytes>) -> Self {
        // Only known commands are queued.
        let Some(command) = table::find(&arguments[0]) else {
            return Self::Replied(errors::unknown_command(&arguments));
        };
        match command.run_for(&arguments) {
            run @ (Run::Data(_) | Run::Waiting(_) | Run::Publish(_)) => Self::Data(run, arguments),
            Run::Client(run) | Run::Cluster(run) => {
                Self::Replied(run(client, &arguments).unwrap_or_else(|error| error))
            }
            Run::Script(_) => match prepared.script(client, &arguments) {
                Ok(script) => Self::Script(script),
                Err(error) => Self::Replied(error),
            },
            Run::Node(_) if scripts::runs_before_exec(&arguments) => {
                Self::Replied(prepared.early_replies.pop_front().unwrap_or(Reply::Null))
            }
            // SELECT of the client's own database.
            Run::Node(_) => Self::Replied(Reply::OK),
            // They are never queued.
            Run::Subscribe(_)
            | Run::Unsubscribe(_)
            | Run::Multi
            | Run::Exec
            | Run::Subcommand(_) => Self::Replied(Reply::Null),
        }
    }

    pub(crate) fn plan(&self) -> Plan {
        let replied = |reply: Reply| Plan::operations(Vec::new(), |_| Ok(reply));
        match self {
            Self::Data(run, arguments) => {
                let plan = run.plan(arguments).unwrap_or(Err(Reply::Null));
                plan.unwrap_or_else(replied)
            }
            Self::Script(script) => lua::plan(script.clone(), table::find),
            Self::Replied(reply) => replied(reply.clone()),
            Self::Packed(_) => Plan::Optimistic(as_txn(Vec::new(), vec![self.clone()])),
        }
    }

    /// The plan of each of its commands.
    fn plans(&self) -> impl Iterator<Item = Plan> {
        let packed = if let Self::Packed(all) = self { Some(all) } else { None };
        let unpacked = packed.into_iter().flat_map(|all| all.iter()).map(unpack_words);
        let step = |words: Vec<Bytes>| match table::find(&words[0]) {
            Some(command) => Self::Data(command.run_for(&words), words),
            None => Self::Replied(errors::unknown_command(&words)),
        };
        unpacked.map(move |words| step(words).plan()).chain(packed.is_none().then(|| self.plan()))
    }
}

impl From<PreparedCommand> for RemoteStep {
    fn from(step: PreparedCommand) -> Self {
        match step {
            PreparedCommand::Data(_, words) => Self::Words(words),
            PreparedCommand::Script(script) => Self::Script(script),
            PreparedCommand::Replied(reply) => Self::Replied(reply),
            PreparedCommand::Packed(all) => Self::Packed(all),
        }
    }
}

/// The operations of all commands, and the answer of each with the number of its operations.
#[derive(Default)]
struct Joined {
    list: Vec<TxnOperation>,
    answers: Vec<(usize, Answer)>,
    /// How much of their values the reads need.
    part: Option<ValuePart>,
    reads: usize,
}

impl Joined {
    /// `None` if a command needs a copy.
    fn of(steps: &[PreparedCommand]) -> Option<Self> {
        let mut all = Self::default();
        for plan in steps.iter().flat_map(PreparedCommand::plans) {
            let Plan::Operations(Operations { list, part, answer, .. }) = plan else { return None };
            all.reads += list.iter().filter(|one| !matches!(one, TxnOperation::Write(_))).count();
            let is_shared = all.part.is_none_or(|shared| shared == part);
            all.part = Some(if is_shared { part } else { ValuePart::Whole });
            all.answers.push((list.len(), answer));
            all.list.extend(list);
        }
        Some(all)
    }

    fn writes(&self) -> bool {
        self.list.len() > self.reads
    }
}

/// Plans the transaction as operations, which need no copy. With `splits`, each hash slot is a
/// transaction of its own.
fn as_operations(watched: Vec<Compare>, joined: Joined, splits: bool) -> Plan {
    let (writes, Joined { mut list, answers, part, .. }) = (joined.writes(), joined);
    if list.is_empty() {
        // The conditions count even without commands, and a transaction needs an operation.
        list.extend(watched.first().map(|compare| TxnOperation::Get(compare.key.clone())));
    }
    // A pop inside a transaction cannot be retried with a higher result limit, so it starts with
    // it.
    for one in &mut list {
        if let Some(wider) = one.with_room(ANY_ELEMENT_ROOM) {
            *one = wider;
        }
    }
    let transaction = (writes || !watched.is_empty()).then_some(Transaction {
        compares: watched,
        independent: true,
        splits,
    });
    let answer: Answer = Box::new(move |outcomes| {
        // With writes, apply has decided whether the transaction aborts.
        let mut failure = None;
        let mut outcomes = outcomes.inspect(|one| {
            let error = one
                .outcome
                .as_ref()
                .err()
                .filter(|error| !writes && (error.aborts() || **error == read_too_large()));
            failure = failure.take().or_else(|| error.cloned());
        });
        let replies = answers.into_iter().map(|(count, answer)| {
            let mut own = (&mut outcomes).take(count);
            let reply = answer(&mut own).unwrap_or_else(|error| error);
            own.for_each(drop);
            reply
        });
        let replies = replies.collect();
        failure.map_or(Ok(Reply::Array(replies)), |error| Err(error.into()))
    });
    Plan::Operations(Operations {
        list,
        transaction,
        part: part.unwrap_or(ValuePart::Whole),
        answer,
    })
}

/// Plans the steps as one transaction on a copy. If a watched key has changed, none runs.
pub(crate) fn as_txn(watched: Vec<Compare>, steps: Vec<PreparedCommand>) -> ReadModifyWrite {
    Box::new(move |txn, caller| {
        if !txn.holds(&watched)? {
            return Ok(Reply::NullArray);
        }
        let (mut replies, mut bytes) = (Vec::with_capacity(steps.len()), 0);
        for plan in steps.iter().flat_map(PreparedCommand::plans) {
            let reply = plan.run(txn, caller);
            bytes += reply.value_bytes();
            if bytes > MAX_REPLY_BYTES {
                txn.abort(read_too_large());
            }
            replies.push(reply);
            if let Some(error) = txn.failed() {
                return Err(error.into());
            }
        }
        Ok(Reply::Array(replies))
    })
}
