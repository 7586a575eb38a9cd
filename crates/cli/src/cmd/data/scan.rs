//! `scan` and `delete-prefix`: commands for a range of keys.

use std::{
    ffi::OsString,
    io::{self, BufWriter, Write},
    os::unix::ffi::OsStringExt,
};

use clap::Args;
use futures::TryStreamExt;
use serde_json::{Map, Value, json};

use crate::{
    client::{Client, ScanOptions},
    cmd::{
        Failure, Printer,
        flags::{InKeyspace, ReadFlags, ttl_ms},
        output::{any_text, count, escaped, no_wildcard, put_any, put_bytes, shown},
    },
};

/// List the keys of a range.
#[derive(Debug, Clone, Args)]
#[command(after_help = "\
Prints one line per key, in byte order and at one revision: the key, a tab, the value. A hash is
printed as {name: value, ...}, and a set, a sorted set or a list as [a, b, ...]. Tabs and
unprintable bytes are escaped; use larder dump for output that larder load can read. The exit code
is 0 even if no key is found.

Examples:
  larder scan user:
  larder scan user: --limit 10 --reverse        the last ten
  larder scan --start a --end n --keys-only     keys from a up to, but not including, n
  larder scan user: --output json               includes versions and TTLs")]
pub struct ScanArgs {
    /// Only keys with this prefix [default: all].
    #[arg(default_value = "", hide_default_value = true, allow_negative_numbers = true)]
    pub prefix: OsString,
    /// The maximum number of keys to print; 0 means all.
    #[arg(long, value_name = "N", default_value_t = 0, hide_default_value = true)]
    pub limit: u64,
    /// Print keys in descending order.
    #[arg(long)]
    pub reverse: bool,
    /// Omit the values.
    #[arg(long)]
    pub keys_only: bool,
    /// Only keys from this one on (inclusive).
    #[arg(long, value_name = "KEY", default_value = "", hide_default_value = true)]
    pub start: OsString,
    /// Only keys before this one (exclusive).
    #[arg(long, value_name = "KEY", default_value = "", hide_default_value = true)]
    pub end: OsString,
    /// The keyspace.
    #[command(flatten)]
    pub keyspace: InKeyspace,
    /// The read consistency.
    #[command(flatten)]
    pub read: ReadFlags,
}

/// Delete all keys with a prefix.
#[derive(Debug, Clone, Args)]
#[command(after_help = "\
Keys written during the command stay. The deletion is not atomic: others may see only some keys
gone. After an error, run the command again to delete the rest. To delete all keys, see larder
keyspace flush.

Examples:
  larder delete-prefix user:17:
  larder delete-prefix user: --keyspace sessions --timeout 1m")]
pub struct DeletePrefixArgs {
    /// The prefix, 1 to 4096 bytes.
    #[arg(allow_negative_numbers = true)]
    pub prefix: OsString,
    /// The keyspace.
    #[command(flatten)]
    pub keyspace: InKeyspace,
}

/// Runs `scan`.
pub(crate) async fn scan(client: &Client, printer: Printer, args: ScanArgs) -> Result<(), Failure> {
    let hint = no_wildcard(args.prefix.as_encoded_bytes());
    let mut entries = args.keyspace.of(client).scan_any(ScanOptions {
        prefix: args.prefix.into_vec().into(),
        start: args.start.into_vec().into(),
        end: args.end.into_vec().into(),
        limit: args.limit,
        reverse: args.reverse,
        keys_only: args.keys_only,
        consistency: args.read.consistency(false)?,
        ..ScanOptions::default()
    });
    let mut out = BufWriter::with_capacity(256 * 1024, io::stdout().lock());
    let (mut found, mut revision) = (0_u64, 0);
    while let Some(entry) = entries.try_next().await? {
        let line = if printer.is_json() {
            let mut object = Map::new();
            put_bytes(&mut object, "key", &entry.key);
            if !args.keys_only {
                put_any(&mut object, &entry.value);
            }
            object.insert("version".into(), entry.version.into());
            if let Some(ttl) = entry.ttl {
                object.insert("ttl_ms".into(), ttl_ms(ttl).into());
            }
            object.insert("revision".into(), entry.revision.into());
            Value::from(object).to_string()
        } else if args.keys_only {
            escaped(&entry.key)
        } else {
            format!("{}\t{}", escaped(&entry.key), any_text(&entry.value))
        };
        writeln!(out, "{line}").map_err(Failure::stdout)?;
        found += 1;
        revision = entry.revision;
    }
    out.flush().map_err(Failure::stdout)?;
    printer.note(&match (found, hint) {
        (0, None) => "no keys".into(),
        (0, Some(hint)) => format!("no keys; {hint}"),
        _ => format!("{} as of revision {revision}", count(found, "key")),
    });
    Ok(())
}

/// Runs `delete-prefix`.
pub(crate) async fn delete_prefix(
    client: &Client,
    printer: Printer,
    args: DeletePrefixArgs,
) -> Result<(), Failure> {
    let prefix = args.prefix.into_vec();
    let done = args.keyspace.of(client).delete_prefix(prefix.clone()).await?;
    if printer.is_json() {
        let mut object = Map::new();
        put_bytes(&mut object, "prefix", &prefix);
        object.insert("deleted".into(), done.deleted.into());
        object.insert("revision".into(), json!(done.header.revision));
        return printer.json(&object.into());
    }
    let deleted = count(done.deleted, "key");
    printer.note(&match no_wildcard(&prefix).filter(|_| done.deleted == 0) {
        Some(hint) => format!("deleted {deleted}; {hint}"),
        None => format!("deleted {deleted} that begin with {}", shown(&prefix)),
    });
    Ok(())
}
