//! `watch`: prints the changes of keys as they happen.

use std::{ffi::OsString, os::unix::ffi::OsStringExt};

use clap::Args;
use futures::TryStreamExt;
use serde_json::{Map, Value};

use crate::{
    client::{Change, Client, Entry, Origin, Position, Reason, WatchOptions},
    cmd::{
        Failure, Printer,
        flags::{InKeyspace, ttl_ms},
        output::{escaped, no_wildcard, put_bytes, put_value, value_text},
    },
};

/// Print changes to keys as they happen.
#[derive(Debug, Clone, Args)]
#[command(after_help = "\
Prints one line per change, in order: the reason, the key, and the value if there is one, with
tabs between them. A hash is printed as {name: value, ...}. The reasons are set, touched (only
the TTL changed), deleted, expired and evicted. A set, a list or another collection has no value,
and its reason is changed instead of set. The command runs until Ctrl-C, also when nodes fail: no
change is missed or repeated. In a spread keyspace, the prefix needs a whole hash tag: {user7}:

Examples:
  larder watch user:
  larder watch user: --present             first the keys that are there, with the reason present
  larder watch --after 1207                continue after this revision
  larder watch job: --present --limit 1    wait until a key with this prefix exists
  larder watch user: --output json         includes positions, versions and TTLs")]
pub struct WatchArgs {
    /// Only keys with this prefix [default: all].
    #[arg(default_value = "", hide_default_value = true, allow_negative_numbers = true)]
    pub prefix: OsString,
    /// Begin with the existing keys.
    #[arg(long, conflicts_with = "after")]
    pub present: bool,
    /// Begin after this revision, or after a position that --output json printed, instead of now. A
    /// resume_token from that output also detects a replaced cluster.
    #[arg(long, value_name = "POSITION", value_parser = resume_token)]
    pub after: Option<(Position, Origin)>,
    /// End after this many changes; 0 means never.
    #[arg(long, value_name = "N", default_value_t = 0, hide_default_value = true)]
    pub limit: u64,
    /// Also print the value before the change; only with --output json.
    #[arg(long)]
    pub previous: bool,
    /// The keyspace.
    #[command(flatten)]
    pub keyspace: InKeyspace,
}

/// Reads `POSITION[@ORIGIN]`.
fn resume_token(text: &str) -> Result<(Position, Origin), String> {
    match text.split_once('@') {
        Some((position, origin)) => Ok((position.parse()?, origin.parse()?)),
        None => Ok((text.parse()?, Origin::default())),
    }
}

/// Runs `watch`.
pub(crate) async fn run(client: &Client, printer: Printer, args: WatchArgs) -> Result<(), Failure> {
    // Such a key may exist, but then the message does no harm.
    if let Some(hint) = no_wildcard(args.prefix.as_encoded_bytes()) {
        printer.note(&hint);
    }
    let options = WatchOptions {
        prefix: args.prefix.into_vec().into(),
        present: args.present,
        after: args.after.map(|(position, _)| position),
        origin: args.after.map(|(_, origin)| origin).unwrap_or_default(),
        collections: true,
        previous: args.previous,
        ..WatchOptions::default()
    };
    let mut changes = args.keyspace.of(client).watch(options).await?;
    let mut count = 0;
    while let Some(change) = changes.try_next().await? {
        let line = if printer.is_json() { json(&change) } else { line(&change) };
        printer.bytes(line.as_bytes())?;
        count += 1;
        if count == args.limit {
            break;
        }
    }
    Ok(())
}

fn reason(change: &Change) -> &'static str {
    match change.reason {
        Reason::Set if change.is_collection => "changed",
        other => other.as_str(),
    }
}

fn line(change: &Change) -> String {
    let (reason, key) = (reason(change), escaped(&change.key));
    match change.entry.as_ref().filter(|_| !change.is_collection) {
        Some(entry) => {
            format!("{reason}\t{key}\t{}", value_text(&entry.value, entry.hash.as_ref()))
        }
        None => format!("{reason}\t{key}"),
    }
}

fn json(change: &Change) -> String {
    let mut object = Map::new();
    object.insert("reason".into(), reason(change).into());
    put_bytes(&mut object, "key", &change.key);
    if let Some(entry) = &change.entry {
        put_entry(&mut object, entry);
    }
    if change.is_collection {
        object.remove("value");
        object.insert("collection".into(), true.into());
    }
    if let Some(previous) = &change.previous {
        let mut before = Map::new();
        put_entry(&mut before, previous);
        object.insert("previous".into(), before.into());
    }
    if let Some(position) = change.position {
        object.insert("position".into(), position.to_string().into());
        object.insert("resume_token".into(), format!("{position}@{}", change.origin).into());
    }
    Value::from(object).to_string()
}

fn put_entry(object: &mut Map<String, Value>, entry: &Entry) {
    put_value(object, &entry.value, entry.hash.as_ref());
    object.insert("version".into(), entry.version.into());
    if let Some(ttl) = entry.ttl {
        object.insert("ttl_ms".into(), ttl_ms(ttl).into());
    }
}
