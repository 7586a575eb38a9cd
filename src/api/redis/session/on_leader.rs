//! Runs commands of clients on the leader, for all nodes.
//!
//! The leader runs them in [rounds](crate::service), and answers with the bytes of the replies. It
//! checks no rights, because only nodes of clients who may do everything ask it.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future::join_all;
use tokio::time::Instant;

use super::{
    caller::Caller,
    command::Run,
    node::Node,
    remote::{RemoteCommand, RemoteCommands, RemoteReplies},
    reply::{Output, Reply},
    table,
    transactions::{self, Step},
};
use crate::{
    error::{Error, Result},
    service::{
        self, CheckedDraft, KeyspaceName, MAX_RUN_ANSWER_BYTES, NumberedChange, Published, Ran,
        RoundPart, Work,
    },
    state::{Draft, Extent},
    time::UnixMillis,
};

/// After so much time, the remaining commands of a client wait for the next round.
const LONGEST: Duration = Duration::from_millis(2);

/// Why the leader does not run a command.
enum Refusal {
    /// The client's node must do it.
    Apart,
    /// There is no room beside the writes of others.
    Full,
    /// It does not know the script.
    NeedsText,
}

/// Runs changes of clients. Returns a result for each.
pub(crate) async fn run(
    node: Arc<Node>,
    changes: Vec<NumberedChange>,
    deadline: Instant,
) -> Vec<Result<Ran>> {
    let count = changes.len();
    // Nearly always there is only one keyspace.
    let mut lines: Vec<(KeyspaceName, Vec<usize>, Vec<RoundPart>)> = Vec::new();
    for (place, NumberedChange { number, commands }) in changes.into_iter().enumerate() {
        let Some(commands) = RemoteCommands::decode(&commands) else { continue };
        let keyspace = commands.keyspace.clone();
        let node = Arc::clone(&node);
        let run = Box::new(move |draft: &mut Draft, now| run_all(&node, &commands, draft, now));
        let part = RoundPart { number, run };
        match lines.iter_mut().find(|(name, ..)| *name == keyspace) {
            Some((_, places, parts)) => {
                places.push(place);
                parts.push(part);
            }
            None => lines.push((keyspace, vec![place], vec![part])),
        }
    }
    let malformed = || Err(Error::Invalid("the keyspace has no valid name".into()));
    let mut results: Vec<Result<Ran>> = (0..count).map(|_| malformed()).collect();
    let done = lines.into_iter().map(async |(keyspace, places, parts)| {
        (places, node.frontend.run_changes(&keyspace, parts, deadline).await)
    });
    for (places, done) in join_all(done).await {
        for (place, result) in places.into_iter().zip(done) {
            results[place] = result;
        }
    }
    results
}

/// Runs the commands of a client one after another, as far as the leader does it now.
fn run_all(node: &Node, all: &RemoteCommands, draft: &mut Draft, now: UnixMillis) -> service::Step {
    let (mut answer, begun, mut bytes) = (RemoteReplies::default(), Instant::now(), 0);
    // Without credentials there is only one role, whichever release the client's node runs.
    let role = all.role.as_deref().or_else(|| node.access.only_role());
    for command in &all.commands {
        let others = draft.writes();
        let done = draft.attempt(|draft| {
            let (reply, messages) = run_one(node, command, role, draft, now)?;
            let mut output = Output::default();
            output.write(all.version, reply);
            let reply = output.into_bytes();
            // The first one may be this large.
            if bytes + reply.len() > MAX_RUN_ANSWER_BYTES {
                return Err(Refusal::Apart);
            }
            Ok((reply, messages))
        });
        match done {
            Ok((reply, messages)) => {
                bytes += reply.len();
                answer.replies.push(reply);
                answer.messages.extend(messages);
            }
            Err(Refusal::Full) if answer.replies.is_empty() => return service::Step::Full,
            Err(Refusal::NeedsText) => {
                answer.needs_text = true;
                break;
            }
            Err(_) if answer.replies.is_empty() => return service::Step::Apart,
            Err(_) => break,
        }
        if all.names_written {
            answer.written.extend(draft.written(others).cloned());
        }
        if begun.elapsed() >= LONGEST {
            break;
        }
    }
    service::Step::Done(answer.encode())
}

type Done = (Reply, Vec<Published>);

fn run_one(
    node: &Node,
    command: &RemoteCommand,
    role: Option<&str>,
    draft: &mut Draft,
    now: UnixMillis,
) -> std::result::Result<Done, Refusal> {
    let plan = match command {
        // The client's node has checked the arguments, and finds out what is wrong.
        RemoteCommand::One(words) => step(node, words)?.plan(),
        RemoteCommand::Transaction(queued) => {
            let steps = queued.iter().map(|words| step(node, words));
            let steps = steps.collect::<std::result::Result<_, _>>()?;
            transactions::as_change(Vec::new(), steps)
        }
    };
    let (mut work, mut denied) = (Work::default(), None);
    let allow = |_: &Extent<'_>, _| Ok(());
    let mut caller = Caller::on_leader(now, &node.channels, role);
    caller.date_ahead_ms = node.frontend.date_ahead_ms();
    let mut checked = CheckedDraft::new(draft, &allow, &mut denied, &mut work);
    let reply = transactions::run(plan, &mut checked, &mut caller);
    let messages = std::mem::take(&mut caller.messages);
    if draft.is_full() {
        return Err(Refusal::Full);
    }
    if caller.needs_client || work.failed().is_some() {
        return Err(Refusal::Apart);
    }
    Ok((reply, messages))
}

/// A command as a step of a transaction.
fn step(node: &Node, words: &[Bytes]) -> std::result::Result<Step, Refusal> {
    if let Some(step) = data_step(words) {
        return Ok(step);
    }
    let command = words.first().and_then(|name| table::find(name)).ok_or(Refusal::Apart)?;
    command.check(words).map_err(|_| Refusal::Apart)?;
    let Run::Script(_) = command.run_for(words) else { return Err(Refusal::Apart) };
    node.scripts.of_command(words, String::new).map(Step::Script).map_err(|_| Refusal::NeedsText)
}

/// The same for a command that needs no script; `None` for others.
pub(crate) fn data_step(words: &[Bytes]) -> Option<Step> {
    let command = table::find(words.first()?).filter(|command| command.check(words).is_ok())?;
    let run = command.run_for(words);
    matches!(run, Run::Data(_) | Run::Waiting(_) | Run::Publish(_))
        .then(|| Step::Data(run, words.to_vec()))
}
