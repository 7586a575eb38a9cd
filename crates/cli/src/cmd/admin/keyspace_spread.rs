//! `keyspace spread`: spreads a keyspace over the shards, and follows its partitions to the end.
//!
//! The shards drive the moves. This command only watches the list of shards, so it may end at any
//! time.

use std::time::Duration;

use clap::Args;
use rustix::process::Signal;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::{keyspace::explain_unknown, keyspace_move::CERTAIN_AFTER, shards::spread_json};
use crate::{
    client::{Client, SpreadOptions, SpreadProgress},
    cmd::{
        Failure, Printer,
        output::count,
        progress::{Progress, Unit},
        signals::{Signals, ended_by},
    },
};

/// The pause between two lists of the shards.
const PAUSE: Duration = Duration::from_millis(250);
/// How long the moves must wait before a stall is reported. The shards need a moment to learn a
/// new plan.
const STALLED_AFTER: Duration = Duration::from_secs(2);

/// Spread a keyspace over all shards, while clients use it.
#[derive(Debug, Clone, Args)]
#[command(after_help = "\
The keyspace gets 256 partitions, and the active shards own equal numbers of them. From then on,
a request that must be atomic needs keys of one hash slot, such as {user7}:a and {user7}:b. Others
fail with CROSSSLOT. The max memory applies on each shard.

The command waits until all partitions have moved, and says why if they are stalled. Ctrl-C ends
only the command: the moves continue, and larder shards shows them.

Examples:
  larder keyspace spread default
  larder keyspace spread 1 --split-multi     the Redis database 1, for Django's cache
  larder keyspace move default --shard 0     gather all partitions on one shard again")]
pub struct SpreadArgs {
    /// The name of the keyspace.
    pub name: String,
    /// Spread it even if nodes have counted requests in it that span hash slots.
    #[arg(long)]
    pub force: bool,
    /// Run a MULTI of plain commands in several slots like MSET, atomic for each slot, instead of
    /// refusing it. --split-multi=false turns that off again.
    #[arg(
        long,
        value_name = "BOOL",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true"
    )]
    pub split_multi: Option<bool>,
    /// Return once the spread is requested, without waiting for it to finish.
    #[arg(long)]
    pub no_wait: bool,
}

/// Runs `keyspace spread`.
pub(crate) async fn run(
    client: &Client,
    printer: Printer,
    args: SpreadArgs,
) -> Result<(), Failure> {
    let SpreadArgs { name, force, split_multi, no_wait } = args;
    let mut signals = Signals::of([Signal::INT, Signal::TERM])?;
    let work = async {
        let asked = client.spread_keyspace(&name, SpreadOptions { force, split_multi }).await;
        let begun = explain_unknown(asked, "larder shards")?;
        if no_wait { Ok(begun) } else { follow(client, printer, &begun.name, None).await }
    };
    let reached = tokio::select! {
        reached = work => reached?,
        signal = signals.next() => {
            printer.note("no longer waiting; a spread that has begun continues: see larder shards");
            return Err(ended_by(signal.as_raw()));
        }
    };
    if printer.is_json() {
        let verb = if reached.done { "spread" } else { "spreading" };
        return printer.json(&json!({ verb: name, "progress": spread_json(&reached) }));
    }
    printer.note(&match reached.done {
        true => describe(&reached),
        false => format!("keyspace {name} is being spread; see larder shards"),
    });
    Ok(())
}

/// Waits until all partitions are gathered on the shard `target`, or are spread if it is `None`.
///
/// # Errors
/// If another command has changed the plan, or the keyspace was dropped.
pub(in crate::cmd) async fn follow(
    client: &Client,
    printer: Printer,
    name: &str,
    target: Option<u32>,
) -> Result<SpreadProgress, Failure> {
    let mut display = Progress::new(printer, Unit::Partitions, None, 0);
    // `said`: the last printed reason for a stall. `most_left`: the total of the progress bar.
    // `last_seen`: when a list last showed the requested plan. `last_moving`: when the moves last
    // had no reason to wait.
    let (mut said, mut most_left, mut last_seen) = (String::new(), 0, Instant::now());
    let mut last_moving = Instant::now();
    loop {
        let found = match client.shards().await {
            Ok(answer) => answer.spread.into_iter().find(|one| one.name == name),
            // An unavailable cluster counts as a stall of the same plan.
            Err(error) if error.is_unavailable() => {
                let waiting = error.to_string();
                Some(SpreadProgress { waiting, gathers_at: target, ..SpreadProgress::default() })
            }
            Err(error) => return Err(error.into()),
        };
        match found {
            Some(found) if found.gathers_at == target && found.done => return Ok(found),
            Some(found) if found.gathers_at == target => {
                most_left = most_left.max(found.moves_left);
                display.set_total(most_left.into());
                let doing = found.undivided_keys.map(|keys| count(keys, "key") + " to divide");
                display.set((most_left - found.moves_left).into(), doing.unwrap_or("moved".into()));
                last_seen = Instant::now();
                if found.waiting.is_empty() {
                    (said, last_moving) = (String::new(), last_seen);
                } else if found.waiting != said && last_moving.elapsed() >= STALLED_AFTER {
                    display.note(&format!("the moves are stalled: {}", found.waiting));
                    said = found.waiting;
                }
            }
            // Another plan, or no keyspace. The list may be stale, so do not fail at once.
            _ if last_seen.elapsed() < CERTAIN_AFTER => {}
            Some(found) => {
                return Err(Failure::Unhealthy(format!(
                    "the plan has changed: {}; look at larder events, and run the command again",
                    describe(&found)
                )));
            }
            None => {
                return Err(Failure::NotFound(format!(
                    "no shard that answers has the keyspace {name} any more; larder shards shows \
                     the shards, and larder events who dropped the keyspace"
                )));
            }
        }
        sleep(PAUSE).await;
    }
}

/// Says how far a keyspace is spread or gathered, and why it waits.
pub(in crate::cmd) fn describe(progress: &SpreadProgress) -> String {
    let SpreadProgress { name, done, moves_left, waiting, active_shards, .. } = progress;
    let shards = count(u64::from(*active_shards), "shard");
    let left = count(u64::from(*moves_left), "move");
    let state = match (progress.undivided_keys, progress.gathers_at) {
        (Some(keys), _) => format!("is being divided into partitions: {} left", count(keys, "key")),
        (None, Some(shard)) if *done => format!("is gathered on shard {shard}"),
        (None, Some(shard)) => format!("is being gathered on shard {shard}: {left} left"),
        (None, None) if *done => format!("is spread over {shards}"),
        (None, None) if *moves_left == 0 => {
            "is spread; its next moves are not planned yet".to_owned()
        }
        (None, None) => format!("is being spread over {shards}: {left} left"),
    };
    let why = if waiting.is_empty() { String::new() } else { format!("; waits: {waiting}") };
    let multi = if progress.split_multi { " (with --split-multi)" } else { "" };
    format!("keyspace {name} {state}{multi}{why}")
}
