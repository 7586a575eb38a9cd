//! EXEC: plans the queued commands as one transaction of the service, which is atomic on all nodes.
//!
//! As in Redis, a command that fails does not undo the others. If a command must read before it
//! writes, all commands first run on a copy of the keyspace ([`Plan::Change`]).

use std::sync::Arc;

use bytes::Bytes;

use super::{
    function_calls,
    remote::message::{Origin, RemoteCommand, RemoteStep},
    script_calls::cached_script,
};
use crate::{
    api::redis::{
        commands::{scripts, table},
        node::script_cache::Script,
        planning::{
            command::{Run, Source},
            plan::Plan,
        },
        protocol::{
            arguments::Arguments,
            errors::{self, is_of_cluster},
            reply::{MAX_REPLY_BYTES, Reply, TOO_MANY_VALUES},
            words::unpack_words,
        },
        scripting::lua,
        session::{
            client::Client,
            queue::{Queue, Transactions},
        },
        values::operations::{Answer, Operations, Transaction},
    },
    service::{ValuePart, offload},
    state::{
        ANY_ELEMENT_ROOM, Compare, MAX_BATCH_BYTES, MAX_QUERY_KEYS, MAX_TXN_OPERATIONS,
        TxnOperation,
    },
};

/// The keys that the commands since MULTI read.
pub(crate) fn read_keys(transactions: &Transactions) -> Vec<Bytes> {
    let queued = transactions.queue.iter().flat_map(Queue::all);
    queued.flat_map(|arguments| table::read_keys(&arguments)).collect()
}

/// Runs what the commands since MULTI need of the cluster, apart from their keyspace.
pub(crate) async fn prepare(client: &mut Client) {
    function_calls::prepare(client).await;
    let queue = client.transactions.queue.iter().filter(|queue| !queue.is_broken);
    let early =
        queue.flat_map(|queue| &queue.commands).filter(|one| scripts::runs_before_exec(one));
    let mut replies = Vec::new();
    for arguments in early.cloned().collect::<Vec<_>>() {
        replies.push(scripts::script(client, &arguments).await.unwrap_or_else(|error| error));
    }
    client.transactions.queue.iter_mut().for_each(|queue| queue.early_replies.append(&mut replies));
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

/// Plans the commands since MULTI as one, and sets what the plan is made of.
pub(crate) fn plan(client: &mut Client, origin: &mut Origin<'_>) -> Result<Plan, Reply> {
    if !client.transactions.is_open() {
        return Err(Reply::error("ERR EXEC without MULTI"));
    }
    let Transactions { watched, fields, queue } = std::mem::take(&mut client.transactions);
    let Queue { commands, packed, is_broken, payload, early_replies, .. } =
        queue.unwrap_or_default();
    let capacity = MAX_BATCH_BYTES.saturating_sub(payload);
    let watched = fields.conditions(watched, capacity, || client.node.frontend.feature_level());
    if is_broken {
        return Err(Reply::error("EXECABORT Transaction discarded because of previous errors."));
    }
    let uses_no_data = |arguments: &&Vec<Bytes>| {
        let run = table::find(&arguments[0]).map(|command| command.run_for(arguments));
        matches!(run, Some(Run::Client(_) | Run::Cluster(_)))
    };
    let many = commands.len() > FEW_COMMANDS;
    let weight = if many { commands.iter().filter(uses_no_data).count() * REPLY_WEIGHT } else { 0 };
    let steps = offload(weight, || steps_of(client, commands.clone(), early_replies))?;
    let remote = commands.into_iter().zip(&steps).map(|(words, step)| match is_portable(&words) {
        true => RemoteStep::Words(words),
        false => step.clone().into(),
    });
    let remote: Vec<_> = remote.collect();
    if let Some(packed) = packed {
        let runs: Vec<(_, Arc<[Bytes]>)> =
            packed.runs.into_iter().map(|(place, run)| (place, run.into())).collect();
        let remote = interleave(remote, &runs, RemoteStep::Packed);
        let remote = RemoteCommand::Transaction { steps: remote, watched: watched.clone() };
        let (splits, steps) =
            (client.check_transaction(&remote, true)?, interleave(steps, &runs, Step::Packed));
        *origin = Origin::Remote(remote);
        return if splits { in_slots(&steps) } else { Ok(as_change(watched, steps)) };
    }
    let remote = RemoteCommand::Transaction { steps: remote, watched: watched.clone() };
    let planned = |step: &Step| match step.plan() {
        Plan::Operations(planned) => Some(planned),
        Plan::Change(_) | Plan::Publish(_) => None,
    };
    let operations: Option<Vec<_>> = steps.iter().map(planned).collect();
    let splits = client.check_transaction(&remote, operations.is_some())?;
    *origin = Origin::Remote(remote);
    let Some(operations) = operations else { return Ok(as_change(watched, steps)) };
    let list = || operations.iter().flat_map(|planned| &planned.list);
    let writes = list().any(|operation| matches!(operation, TxnOperation::Write(_)));
    // So many commands make their replies within the budget.
    if !writes && !splits && watched.is_empty() && list().count() > MAX_QUERY_KEYS {
        return Ok(as_change(watched, steps));
    }
    Ok(as_operations(watched, operations, splits))
}

/// Plans a large transaction that runs slot by slot, in a keyspace with `--split-multi`.
fn in_slots(steps: &[Step]) -> Result<Plan, Reply> {
    let mut operations = Vec::new();
    for plan in steps.iter().flat_map(Step::plans) {
        match plan {
            Plan::Operations(planned) if operations.len() < MAX_TXN_OPERATIONS => {
                operations.push(planned);
            }
            _ => {
                return Err(Reply::Error(format!(
                    "CROSSSLOT a transaction with keys in several hash slots may have \
                     {MAX_TXN_OPERATIONS} commands, and only plain ones; split it"
                )));
            }
        }
    }
    Ok(as_operations(Vec::new(), operations, true))
}

/// Puts each run of packed commands before the step at its place.
fn interleave<T>(
    steps: Vec<T>,
    runs: &[(usize, Arc<[Bytes]>)],
    packed: fn(Arc<[Bytes]>) -> T,
) -> Vec<T> {
    let (mut all, mut steps, mut done) = (Vec::new(), steps.into_iter(), 0);
    for (place, run) in runs {
        all.extend(steps.by_ref().take(place - done));
        all.push(packed(Arc::clone(run)));
        done = *place;
    }
    all.extend(steps);
    all
}

/// Commands that use no data run here, outside the budget, because they cannot begin again. So
/// their replies have a limit of their own.
fn steps_of(
    client: &mut Client,
    commands: Vec<Vec<Bytes>>,
    early_replies: Vec<Reply>,
) -> Result<Vec<Step>, Reply> {
    let mut early_replies = early_replies.into_iter();
    let (mut steps, mut bytes) = (Vec::with_capacity(commands.len()), 0);
    for arguments in commands {
        // A reply such as that of ECHO is no larger than its command, which has been admitted.
        let own: usize = arguments.iter().map(|one| size_of::<Reply>() + one.len()).sum();
        let step = match scripts::runs_before_exec(&arguments) {
            true => Step::Replied(early_replies.next().unwrap_or(Reply::Null)),
            false => Step::new(client, arguments),
        };
        if let Step::Replied(reply) = &step {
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

/// See [`steps_of`].
const MAX_REPLIED_BYTES: usize = 2 * 1024 * 1024;

/// What such a reply may cost, as bytes that could be copied meanwhile. A few need no thread.
const REPLY_WEIGHT: usize = 128 * 1024;
const FEW_COMMANDS: usize = 8;

/// A queued command, as far as it can run before the transaction.
#[derive(Clone)]
pub(crate) enum Step {
    Data(Run, Vec<Bytes>),
    Script(Script),
    Replied(Reply),
    /// Many commands on data, in a large transaction. Each has its own reply.
    Packed(Arc<[Bytes]>),
}

impl Step {
    pub(crate) fn new(client: &mut Client, arguments: Vec<Bytes>) -> Self {
        // Only known commands are queued.
        let Some(command) = table::find(&arguments[0]) else {
            return Self::Replied(errors::unknown_command(&arguments));
        };
        match command.run_for(&arguments) {
            run @ (Run::Data(_) | Run::Waiting(_) | Run::Publish(_)) => Self::Data(run, arguments),
            Run::Client(run) | Run::Cluster(run) => {
                Self::Replied(run(client, &arguments).unwrap_or_else(|error| error))
            }
            Run::Script(_) => match queued_script(client, &arguments) {
                Ok(script) => Self::Script(script),
                Err(error) => Self::Replied(error),
            },
            // They are never queued.
            Run::Node(_)
            | Run::Subscribe(_)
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
            Self::Script(script) => lua::plan(script, table::find),
            Self::Replied(reply) => replied(reply.clone()),
            Self::Packed(_) => as_change(Vec::new(), vec![self.clone()]),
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

impl From<Step> for RemoteStep {
    fn from(step: Step) -> Self {
        match step {
            Step::Data(_, words) => Self::Words(words),
            Step::Script(script) => Self::Script(script),
            Step::Replied(reply) => Self::Replied(reply),
            Step::Packed(all) => Self::Packed(all),
        }
    }
}

/// The script of EVAL or EVALSHA, if this node knows it.
fn queued_script(client: &Client, arguments: &Arguments) -> Result<Script, Reply> {
    scripts::check_reader(client)?;
    let call = function_calls::as_known_script(client, arguments)?;
    let arguments = call.as_deref().unwrap_or(arguments);
    cached_script(&client.node.scripts, arguments, || client.role_name())
}

fn as_operations(watched: Vec<Compare>, commands: Vec<Operations>, splits: bool) -> Plan {
    let mut list = Vec::new();
    let mut answers: Vec<(usize, Answer)> = Vec::with_capacity(commands.len());
    let shared = commands.first().map(|first| first.part);
    let part = shared.filter(|part| commands.iter().all(|one| one.part == *part));
    for command in commands {
        answers.push((command.list.len(), command.answer));
        list.extend(command.list);
    }
    if list.is_empty() {
        // The conditions count even without commands, and a transaction needs an operation.
        list.extend(watched.first().map(|compare| TxnOperation::Get(compare.key.clone())));
    }
    // Nothing of a transaction runs again, so it needs all its room at once.
    for one in &mut list {
        if let Some(wider) = one.with_room(ANY_ELEMENT_ROOM) {
            *one = wider;
        }
    }
    let writes = list.iter().any(|operation| matches!(operation, TxnOperation::Write(_)));
    let transaction = (writes || !watched.is_empty()).then_some(Transaction {
        compares: watched,
        independent: true,
        splits,
    });
    let answer: Answer = Box::new(|outcomes| {
        // A failure of the cluster is one of the whole transaction. Clients do not look for it in
        // the array.
        let mut failure = None;
        let mut outcomes = outcomes.inspect(|one| {
            let error = one.outcome.as_ref().err().filter(|error| is_of_cluster(error));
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

/// Plans steps as one change, if the watched keys are still the same.
pub(crate) fn as_change(watched: Vec<Compare>, steps: Vec<Step>) -> Plan {
    Plan::Change(Box::new(move |txn, caller| {
        for compare in &watched {
            if !txn.holds(compare)? {
                return Ok(Reply::NullArray);
            }
        }
        txn.attempt(|txn| {
            let (mut replies, mut bytes) = (Vec::with_capacity(steps.len()), 0);
            for plan in steps.iter().flat_map(Step::plans) {
                let reply = plan.run(txn, caller);
                bytes += reply.value_bytes();
                if bytes > MAX_REPLY_BYTES {
                    return Err(Reply::error(TOO_MANY_VALUES));
                }
                replies.push(reply);
                if let Some(error) = txn.failed().or_else(|| txn.overflow()) {
                    return Err(error.into());
                }
            }
            Ok(Reply::Array(replies))
        })
    }))
}
