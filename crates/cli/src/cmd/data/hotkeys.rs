//! `hotkeys`: shows the busiest and the largest keys.
//!
//! Each node counts only the key accesses of its own clients, so the command samples all nodes at
//! once and adds their counts. All members of a shard have the same keys, so only one node of each
//! shard scans the sizes.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    ffi::OsString,
    os::unix::ffi::OsStringExt,
    time::Duration,
};

use bytes::Bytes;
use clap::Args;
use futures::future::join_all;
use serde_json::{Map, Value, json};
use tonic::Code;

use crate::{
    client::{Client, ClientError, Endpoint, EndpointStatus, KeySample, LargeKey, Role},
    cmd::{
        Failure, InKeyspace, Printer,
        admin::status::{every_node, has_several_shards, name_of},
        output::{count, escaped, put_bytes, table},
        progress::size_cell,
    },
};

/// Show the busiest and the largest keys.
#[derive(Debug, Clone, Args)]
#[command(after_help = "\
Every node counts for some seconds which keys its clients name, in gRPC calls and Redis commands.
Meanwhile, one node of each shard looks at the sizes of the keys. The command needs the permission
to read the keyspace, or the whole prefix. It must reach every node.

Examples:
  larder hotkeys
  larder hotkeys user: --keyspace sessions --duration 30s --limit 20")]
pub struct HotkeysArgs {
    /// Only keys with this prefix.
    #[arg(default_value = "", hide_default_value = true)]
    pub prefix: OsString,
    /// How long to count: at most 30s.
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = sample_time)]
    pub duration: Duration,
    /// How many keys each list has.
    #[arg(long, value_name = "N", default_value = "10",
          value_parser = clap::value_parser!(u8).range(1..=100))]
    pub limit: u8,
    /// The keyspace.
    #[command(flatten)]
    pub keyspace: InKeyspace,
}

fn sample_time(text: &str) -> Result<Duration, String> {
    let is_valid = |time: &Duration| (1..=30_000).contains(&time.as_millis());
    let time = crate::cmd::duration(text)?;
    is_valid(&time).then_some(time).ok_or_else(|| "give from 1ms to 30s".into())
}

/// What all nodes have found.
#[derive(Default)]
struct Merged {
    /// The number of accesses to any key.
    uses: u64,
    /// The reads and the writes of each key.
    busy: BTreeMap<Bytes, [u64; 2]>,
    largest: Vec<LargeKey>,
    /// The number of keys whose size was scanned.
    examined: u64,
    /// Whether a scan of the sizes ran out of time or failed, so that other keys may be larger.
    is_incomplete: bool,
    /// The nodes that have not answered.
    unanswered: Vec<String>,
}

impl Merged {
    fn add(&mut self, sample: KeySample) {
        self.uses += sample.uses;
        for one in sample.busiest {
            let [reads, writes] = self.busy.entry(one.key).or_default();
            (*reads, *writes) = (*reads + one.reads, *writes + one.writes);
        }
        self.largest.extend(sample.largest);
        self.examined += sample.examined;
        self.is_incomplete |= sample.is_incomplete;
    }
}

/// Runs `hotkeys`.
pub(crate) async fn run(
    client: &Client,
    printer: Printer,
    args: HotkeysArgs,
) -> Result<(), Failure> {
    let mut all = every_node(client).await?;
    let (several, mut seen) = (has_several_shards(&all), BTreeSet::new());
    // The first node of each shard scans the sizes. So sort by (unreachable, not ready, leader),
    // which puts ready followers first.
    all.sort_by_key(|one| {
        one.result.as_ref().map_or((true, true, true), |status| {
            (false, !status.ready, status.raft.role == Role::Leader)
        })
    });
    // A node with several endpoints must count only once.
    all.retain(|one| one.node.as_ref().is_none_or(|node| seen.insert(node.id)));
    printer.note(&format!("sampling for {}", humantime::format_duration(args.duration)));
    let (client, mut shards) = (args.keyspace.of(client), BTreeSet::new());
    let prefix = Bytes::from(args.prefix.into_vec());
    let sample = async |one: &EndpointStatus, sizes| {
        one.result.as_ref().map_err(ClientError::clone)?;
        let endpoint: Endpoint = one.endpoint.parse()?;
        client.sample_keys(&endpoint, prefix.clone(), args.duration, sizes).await
    };
    // For each node, whether it scans the sizes.
    let sizes = Vec::from_iter(all.iter().map(|one| shards.insert(one.shard)));
    let samples = join_all(all.iter().zip(&sizes).map(|(one, sizes)| sample(one, *sizes))).await;
    if let Some(Err(error)) = samples.first().filter(|_| samples.iter().all(Result::is_err)) {
        if error.code() == Code::PermissionDenied {
            printer.note("a role that may read only a prefix must give it: larder hotkeys PREFIX");
        }
        return Err(error.clone().into());
    }
    let mut merged = Merged::default();
    for ((one, sample), sizes) in all.iter().zip(samples).zip(sizes) {
        let name = name_of(one, several).unwrap_or_else(|| one.endpoint.clone());
        match sample {
            Ok(sample) => merged.add(sample),
            Err(error) => {
                printer.warn(&format!("the clients of node {name} are not counted: {error}"));
                merged.is_incomplete |= sizes && one.shard.is_some();
                merged.unanswered.push(name);
            }
        }
    }
    print(printer, merged, args.duration, args.limit.into())
}

fn print(printer: Printer, merged: Merged, time: Duration, limit: usize) -> Result<(), Failure> {
    let Merged { uses, busy, mut largest, examined, is_incomplete, unanswered } = merged;
    let mut busiest = Vec::from_iter(busy);
    busiest.sort_by_key(|(_, [reads, writes])| Reverse(reads + writes));
    busiest.truncate(limit);
    largest.sort_by(|one, other| (other.bytes, &one.key).cmp(&(one.bytes, &other.key)));
    // A key that moves may be on two shards.
    largest.dedup_by(|one, other| one.key == other.key);
    largest.truncate(limit);
    if printer.is_json() {
        let with_key = |key: &[u8], rest: [(&str, Value); 2]| {
            let mut object = Map::from_iter(rest.map(|(name, value)| (name.to_owned(), value)));
            put_bytes(&mut object, "key", key);
            Value::Object(object)
        };
        let busiest = busiest.iter().map(|(key, [reads, writes])| {
            with_key(key, [("reads", json!(reads)), ("writes", json!(writes))])
        });
        let largest = largest.iter().map(|one| {
            with_key(&one.key, [("bytes", json!(one.bytes)), ("type", json!(one.type_name))])
        });
        return printer.json(&json!({
            "duration_ms": time.as_millis() as u64,
            "uses": uses,
            "busiest": Value::from_iter(busiest),
            "largest": Value::from_iter(largest),
            "examined": examined,
            "incomplete": is_incomplete,
            "unanswered": unanswered,
        }));
    }
    let numbers = ["READS/S", "WRITES/S", "SHARE", "BYTES"];
    let mut busy = table(&["READS/S", "WRITES/S", "SHARE", "BUSIEST KEY"], &numbers);
    for (key, [reads, writes]) in &busiest {
        let rate = |count: &u64| format!("{:.1}", *count as f64 / time.as_secs_f64());
        let share = format!("{:.1} %", 100.0 * (reads + writes) as f64 / uses as f64);
        busy.add_row([rate(reads), rate(writes), share, escaped(key)]);
    }
    let mut large = table(&["BYTES", "TYPE", "LARGEST KEY"], &numbers);
    for one in largest {
        large.add_row([size_cell(one.bytes), one.type_name, escaped(&one.key)]);
    }
    let tables = [busy, large].map(|table| table.to_string().trim_end().to_owned());
    printer.bytes(tables.join("\n\n").as_bytes())?;
    printer.note(&format!("counted {}; looked at {}", count(uses, "use"), count(examined, "key")));
    if is_incomplete && !unanswered.is_empty() {
        printer.warn("other keys may be larger, because nodes have not answered");
    } else if is_incomplete {
        printer.warn("other keys may be larger; give a longer --duration, or a prefix");
    }
    Ok(())
}
