//! `keyspace move`: requests or cancels a move, and polls the list of shards until the move ends.
//!
//! The shards drive the move. This command only watches the list of shards, so it may end at any
//! time. Each shard reports for itself, so a list may show a keyspace twice or not at all for a
//! moment.

use std::time::Duration;

use clap::Args;
use rustix::process::Signal;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::{keyspace::explain_unknown, keyspace_spread, shards::problem};
use crate::{
    client::{Client, KeyspaceMove, Shard},
    cmd::{
        Failure, Printer,
        progress::{Progress, Unit},
        signals::{Signals, ended_by},
    },
};

/// The pause between two lists of the shards.
const PAUSE: Duration = Duration::from_millis(100);
/// How long the lists must keep showing a failure before it is reported. One list may be stale.
pub(super) const CERTAIN_AFTER: Duration = Duration::from_secs(5);

/// Move a keyspace to another shard, while clients use it.
#[derive(Debug, Clone, Args)]
#[command(after_help = "\
The command waits until the keyspace has arrived, and says why if the move is stalled. Ctrl-C
ends only the command: the move continues, and larder shards shows it. \"default\" stays on shard
0, unless it is spread. A spread keyspace is gathered: all its partitions move to the shard, and
until the last one has arrived, requests that span hash slots are refused. That cannot be
cancelled, but larder keyspace spread reverses it.

Examples:
  larder keyspace move sessions --shard 1
  larder keyspace move 1 --shard 2 --no-wait     the Redis database 1
  larder keyspace move sessions --cancel         cancel; the keyspace stays where it is")]
pub struct MoveArgs {
    /// The name of the keyspace.
    pub name: String,
    /// The shard to move it to; see larder shards.
    #[arg(long, value_name = "N", required_unless_present = "cancel", conflicts_with = "cancel")]
    pub shard: Option<u32>,
    /// Cancel the move. A move that is nearly complete may still finish.
    #[arg(long)]
    pub cancel: bool,
    /// Return once the move is requested, without waiting for it to finish.
    #[arg(long)]
    pub no_wait: bool,
}

/// What one list of the shards says about a keyspace.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Location {
    /// Only this reachable shard has the keyspace, and does not move it.
    Resting(u32),
    /// The keyspace moves. The number is its size in bytes.
    Moving(KeyspaceMove, u64),
    /// Several shards list it, because one of them has not learned the decision yet.
    Twice,
    /// No reachable shard has the keyspace, but some shards have the problems in this text.
    Hidden(String),
    /// All shards answer, and none has it.
    Missing,
}

fn locate(shards: &[Shard], name: &str) -> Location {
    let answering = shards.iter().filter(|shard| shard.answers);
    let mut found = answering.filter_map(|shard| {
        Some((shard.number, shard.keyspaces.iter().find(|keyspace| keyspace.name == name)?))
    });
    match (found.next(), found.next()) {
        (Some(_), Some(_)) => Location::Twice,
        (Some((shard, keyspace)), None) => match &keyspace.moving {
            Some(moving) => Location::Moving(moving.clone(), keyspace.bytes),
            None => Location::Resting(shard),
        },
        (None, _) => match shards.iter().filter_map(problem).collect::<Vec<_>>() {
            problems if problems.is_empty() => Location::Missing,
            problems => Location::Hidden(problems.join("; ")),
        },
    }
}

/// Runs `keyspace move`.
pub(crate) async fn run(client: &Client, printer: Printer, args: MoveArgs) -> Result<(), Failure> {
    let MoveArgs { name, shard: target, no_wait, .. } = args;
    let mut signals = Signals::of([Signal::INT, Signal::TERM])?;
    let work = async {
        let asked = match target {
            Some(target) => client.move_keyspace(&name, target).await,
            None => client.cancel_move(&name).await,
        };
        explain_unknown(asked, "larder shards")?;
        if no_wait { Ok(None) } else { follow(client, printer, &name, target).await.map(Some) }
    };
    let rests_on = tokio::select! {
        rests_on = work => rests_on?,
        signal = signals.next() => {
            printer.note(&format!(
                "no longer waiting; a move that has begun continues: see larder shards, or cancel \
                 it with larder keyspace move {name} --cancel, unless the keyspace is spread"
            ));
            return Err(ended_by(signal.as_raw()));
        }
    };
    let (verb, what) = match (target, rests_on) {
        (Some(_), Some(shard)) => ("moved", format!("is on shard {shard}")),
        (Some(shard), None) => ("moving", format!("moves to shard {shard}; see larder shards")),
        (None, Some(shard)) => ("cancelled", format!("is on shard {shard}, and does not move")),
        (None, None) => ("cancelled", "stops moving; see larder shards".to_owned()),
    };
    if printer.is_json() {
        return printer.json(&json!({ verb: name, "shard": rests_on.or(target) }));
    }
    printer.note(&format!("keyspace {name} {what}"));
    Ok(())
}

/// Waits until the keyspace is on `target` and does not move. `None` accepts any shard, as after a
/// cancellation. Returns the keyspace's shard.
///
/// # Errors
/// If the move was cancelled, or the keyspace was dropped.
async fn follow(
    client: &Client,
    printer: Printer,
    name: &str,
    target: Option<u32>,
) -> Result<u32, Failure> {
    let mut progress = Progress::new(printer, Unit::Bytes, None, 0);
    // `said` is the last reason for a stall. A reason is printed only when it changes.
    let (mut said, mut failing_since) = (String::new(), None);
    loop {
        let seen = match client.shards().await {
            // A spread keyspace moves partition by partition: it is gathered on the target.
            Ok(answer) if answer.spread.iter().any(|one| one.name == name) => {
                drop(progress);
                let gathered = keyspace_spread::follow(client, printer, name, target).await?;
                return Ok(gathered.gathers_at.unwrap_or(0));
            }
            Ok(answer) => locate(&answer.shards, name),
            Err(error) if error.is_unavailable() => Location::Hidden(error.to_string()),
            Err(error) => return Err(error.into()),
        };
        let (mut waiting, mut failure) = (String::new(), None);
        match seen {
            Location::Resting(shard) if target.is_none_or(|target| target == shard) => {
                return Ok(shard);
            }
            Location::Resting(shard) => {
                failure = Some(given_up(name, &format!("is on shard {shard}")))
            }
            Location::Moving(moving, _) if target.is_some_and(|target| target != moving.target) => {
                failure = Some(given_up(name, &format!("moves to shard {}", moving.target)));
            }
            Location::Moving(moving, bytes) => {
                progress.set_total(bytes);
                progress.set(moving.copied_bytes.min(bytes), format!("to shard {}", moving.target));
                waiting = moving.waiting;
            }
            Location::Twice => {}
            Location::Hidden(why) => waiting = why,
            Location::Missing => {
                failure = Some(Failure::NotFound(format!(
                    "the move has ended, because no shard has the keyspace {name} any more; \
                     larder events shows who dropped it"
                )));
            }
        }
        if !waiting.is_empty() && waiting != said {
            progress.note(&format!("the move is stalled: {waiting}"));
        }
        said = waiting;
        match failure {
            Some(failure) => {
                if failing_since.get_or_insert_with(Instant::now).elapsed() >= CERTAIN_AFTER {
                    return Err(failure);
                }
            }
            None => failing_since = None,
        }
        sleep(PAUSE).await;
    }
}

fn given_up(name: &str, instead: &str) -> Failure {
    Failure::Unhealthy(format!(
        "the move was cancelled: the keyspace {name} {instead}; look at larder events, and run the \
         command again"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::PlacedKeyspace;

    /// A shard that answers or not, and has the keyspace "a" or not.
    fn shard(number: u32, answers: bool, has: bool) -> Shard {
        let keyspace = PlacedKeyspace { name: "a".into(), bytes: 7, ..Default::default() };
        let keyspaces = has.then_some(keyspace).into_iter().collect();
        Shard { number, answers, keyspaces, ..Shard::default() }
    }

    #[test]
    fn a_keyspace_rests_once_exactly_one_answering_shard_has_it() {
        let hidden = Location::Hidden("shard 1 is unreachable".into());
        for (source, target, seen) in [
            ((true, true), (true, false), Location::Resting(0)),
            ((true, true), (true, true), Location::Twice),
            ((true, false), (true, true), Location::Resting(1)),
            ((false, true), (true, true), Location::Resting(1)),
            ((true, false), (false, true), hidden),
            ((true, false), (true, false), Location::Missing),
        ] {
            let shards = [shard(0, source.0, source.1), shard(1, target.0, target.1)];
            assert_eq!(locate(&shards, "a"), seen, "{source:?} {target:?}");
        }
        let (mut source, moving) = (shard(0, true, true), KeyspaceMove::default());
        source.keyspaces[0].moving = Some(moving.clone());
        assert_eq!(locate(&[source, shard(1, false, false)], "a"), Location::Moving(moving, 7));
    }
}
