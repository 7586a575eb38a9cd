//! `events`: shows the event history of the nodes.

use std::time::{Duration, UNIX_EPOCH};

use clap::Args;
use futures::{StreamExt, TryStreamExt};
use serde_json::{Map, Value};

use super::{
    events_of_shards,
    shard_choice::{self, Chosen},
};
use crate::{
    client::{Client, Event, EventsItem, EventsOptions},
    cmd::{Failure, Printer},
    time::{Clock, SystemClock},
};

/// Show the event history of the nodes.
#[derive(Debug, Clone, Args)]
#[command(after_help = "\
Shows starts and stops, elections, membership changes, snapshots, slow disks, reached limits, and
commands with their senders. Each node keeps its own history on disk; this command merges them by
time. A line has the time in UTC, the node, the kind of event, and a description. Unreachable
nodes are named on standard error. With several shards, each line names its shard.

Examples:
  larder events                               the last 24 hours
  larder events --since 1h
  larder events --since 2026-12-17T02:00:00Z
  larder events --shard 1
  larder events --follow                      keep printing new events
  larder events --output json | jq 'select(.kind == \"leadership_won\")'")]
pub struct EventsArgs {
    /// How far to go back: 30m, 12h, 7days, or a time such as 2026-12-17T02:00:00+01:00.
    #[arg(long, value_name = "TIME", default_value = "24h", value_parser = since)]
    pub since: Since,
    /// Keep printing new events until Ctrl-C.
    #[arg(long)]
    pub follow: bool,
    /// Show only the nodes of this shard [default: all shards].
    #[arg(long, value_name = "N")]
    pub shard: Option<u32>,
}

/// The start of the requested time range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Since {
    /// This long before now.
    Ago(Duration),
    /// At this time, in milliseconds since 1970.
    At(i64),
    /// At a time without a time zone, if that is UTC.
    Utc(i64),
}

fn millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

/// Splits `+01:00` from the end of a time, and returns it in milliseconds.
fn offset(text: &str) -> Option<(&str, i64)> {
    if let Some(time) = text.strip_suffix(['Z', 'z']) {
        return Some((time, 0));
    }
    let (time, offset) = text.split_at_checked(text.len().checked_sub("+01:00".len())?)?;
    let (hours, minutes) = offset.split_once(':')?;
    let (hours, minutes): (i64, i64) = (hours.parse().ok()?, minutes.parse().ok()?);
    let is_valid = offset.starts_with(['+', '-']) && hours.abs() < 24 && (0..60).contains(&minutes);
    let minutes = if offset.starts_with('-') { -minutes } else { minutes };
    is_valid.then_some((time, (hours * 60 + minutes) * 60_000))
}

/// A time such as `2026-12-17 02:00`, in milliseconds since 1970.
fn date(text: &str) -> Option<i64> {
    let seconds = if text.len() == "2026-12-17 02:00".len() { ":00" } else { "" };
    let time = humantime::parse_rfc3339_weak(&format!("{text}{seconds}")).ok()?;
    Some(time.duration_since(UNIX_EPOCH).map_or(0, millis))
}

fn since(text: &str) -> Result<Since, String> {
    if let Some((time, ahead_ms)) = offset(text)
        && let Some(ms) = date(time)
    {
        return Ok(Since::At(ms.saturating_sub(ahead_ms)));
    }
    if let Some(ms) = date(text) {
        return Ok(Since::Utc(ms));
    }
    humantime::parse_duration(text)
        .map(Since::Ago)
        .map_err(|error| format!("{error}; write it as 30m, 12h, 7days or 2026-12-17T02:00:00Z"))
}

/// Runs `events`.
pub(crate) async fn run(
    client: &Client,
    printer: Printer,
    args: EventsArgs,
) -> Result<(), Failure> {
    let now_ms = SystemClock::new().wall().0;
    let since_ms = match args.since {
        Since::Ago(ago) => now_ms.saturating_sub(millis(ago)),
        Since::At(ms) => ms,
        Since::Utc(ms) => {
            printer.note("--since has no time zone, so it counts as UTC; add one, such as +01:00");
            ms
        }
    };
    let options = EventsOptions { since_ms, follow: args.follow };
    let mut events = match shard_choice::choose(client, args.shard).await? {
        Chosen::Only => client.events(options).map_ok(|item| (None, item)).boxed(),
        Chosen::Among(shards) => {
            let merged = events_of_shards::merged(shards, options).await?;
            merged.map(|(shard, item)| Ok((Some(shard), item))).boxed()
        }
    };
    let (mut count, mut width) = (0_u64, 1);
    while let Some((shard, item)) = events.try_next().await? {
        let of_shard = || shard.map(|shard| format!(" of shard {shard}")).unwrap_or_default();
        match item {
            EventsItem::Event(event) => {
                count += 1;
                width = width.max(event.node.chars().count());
                let line = if printer.is_json() {
                    json(&event, shard)
                } else {
                    line(&event, shard, width)
                };
                printer.bytes(line.as_bytes())?;
            }
            EventsItem::Unanswered { node, message } if printer.is_json() => {
                printer.bytes(json(&unanswered(node, message), shard).as_bytes())?;
            }
            EventsItem::Unanswered { node, message } => {
                let whose = match node.as_str() {
                    events_of_shards::ALL_NODES => "all nodes".to_owned(),
                    node => format!("node {node}"),
                };
                printer
                    .note(&format!("the history of {whose}{} is missing: {message}", of_shard()));
            }
            EventsItem::Interrupted(error) => {
                printer.note(&format!("no node{} is reachable, retrying: {error}", of_shard()))
            }
        }
    }
    if count == 0 {
        printer.note("no events; look further back with --since");
    }
    Ok(())
}

/// Formats an event for people. The columns widen with the longest node name so far.
fn line(event: &Event, shard: Option<u32>, width: usize) -> String {
    let shard = shard.map(|shard| format!("shard {shard}  ")).unwrap_or_default();
    format!("{}  {shard}{:width$}  {:18}  {}", event.time(), event.node, event.kind, event.message)
}

/// Formats an event for programs, with its shard if there are several.
fn json(event: &Event, shard: Option<u32>) -> String {
    let line = event.to_json();
    match (shard, line.strip_prefix('{')) {
        (Some(shard), Some(fields)) => format!("{{\"shard\":{shard},{fields}"),
        _ => line,
    }
}

/// Formats a node that does not answer as an event, so that programs have to parse only one kind of
/// line.
fn unanswered(node: String, message: String) -> Event {
    Event {
        time_ms: SystemClock::new().wall().0,
        node,
        incarnation: String::new(),
        boot: 0,
        sequence: 0,
        kind: "unanswered".into(),
        details: Map::from_iter([("message".to_owned(), Value::from(message.clone()))]),
        message,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn since_is_a_duration_or_a_time() {
        assert_eq!(since("90m"), Ok(Since::Ago(Duration::from_secs(5400))));
        assert_eq!(since("7days"), Ok(Since::Ago(Duration::from_secs(7 * 86_400))));
        assert_eq!(since("1970-01-01T00:00:02Z"), Ok(Since::At(2000)));
        assert_eq!(since("1970-01-01 00:00:02"), Ok(Since::Utc(2000)));
        assert_eq!(since("1970-01-01 01:01"), Ok(Since::Utc(3_660_000)));
        for east in ["1970-01-02T01:00:00+01:00", "1970-01-01 18:30-05:30", "1970-01-02 00:00Z"] {
            assert_eq!(since(east), Ok(Since::At(86_400_000)), "{east}");
        }
        assert!(since("1970-01-02T01:00:00+1:00").is_err() && since("1970-01-02+01:00").is_err());
        assert!(since("yesterday").unwrap_err().contains("12h"));
    }
}
