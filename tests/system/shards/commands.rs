//! Every command of `larder`, on each topology, from one table.

use std::{collections::BTreeSet, fs};

use clap::CommandFactory;
use larder::cmd::Cli;
use tokio::task::spawn_blocking;

use super::support::*;
use crate::harness::{Installation, PATIENCE, eventually, larder, said};

/// The commands in their order, each with a part of its output. One that must fail has `!` before
/// that. `a | b` is `a` with one shard, and `b` with several. `KS` stands for `--keyspace data`.
const TABLE: &[(&str, &str)] = &[
    ("set greeting hello KS", ""),
    ("get greeting KS", "hello"),
    ("incr {one}counter KS", "1"),
    ("touch greeting --ttl 1h KS", ""),
    ("txn FOLDER/txn KS", "1"),
    ("load FOLDER/lines KS", "100 lines"),
    ("scan line- KS", "line-99"),
    ("watch {one} --present --limit 1 KS", "{one}counter"),
    ("lock name KS -- echo locked", "locked"),
    ("lock name --holder KS", "!nobody holds the lock"),
    ("hotkeys --duration 10ms KS", "looked at 102 keys"),
    ("dump KS", "102 keys"),
    ("backup FOLDER/backup", "backed up 102 keys"),
    ("backup --show FOLDER/backup", "complete and intact"),
    ("backup FOLDER/local --local", "every write that was acknowledged before"),
    ("del greeting KS", ""),
    ("get greeting KS", "!greeting"),
    ("delete-prefix line- KS", "100"),
    ("restore FOLDER/backup", "101 keys"),
    ("select-backups FOLDER/txn FOLDER/chosen", "!has no backup with keys"),
    ("import SOURCE KS", "1 key"),
    ("get imported KS", "from the source"),
    ("keyspace list", "103"),
    ("keyspace flush data", "103"),
    ("keyspace set data --max-memory 8MiB", ""),
    ("bench --keys 100 --clients 2 --warm-up 1ms --duration 300ms KS", "bottleneck"),
    ("keyspace create other --max-memory 1MiB", ""),
    ("keyspace move other --shard 1", "!shard | shard 1"),
    ("keyspace spread other", "other"),
    ("keyspace drop other", ""),
    ("shards", "data"),
    ("limits set --max-memory 64MiB", ""),
    ("limits get", "value_bytes"),
    ("session list", ""),
    ("session close --unused-for 1h", "0 sessions"),
    ("status", "leader"),
    ("events", "delete all keys of keyspace data, at revision"),
    ("member list", "VOTER"),
    ("member promote 9 --shard 0", "!9"),
    ("member retire 9 --shard 0", "!9"),
    ("transfer-leader 0 --shard 0", "0"),
    ("upgrade status", env!("CARGO_PKG_VERSION")),
    ("upgrade finish", ""),
    ("recover --confirm 00000000000000000000000000000000", "!larder: "),
    ("check --timeout 60s", "[+]data"),
    ("healthcheck --http-addr HTTP", ""),
];

/// Commands that run a node or ask none, so that no topology concerns them. `prestop` needs a pod.
const WITHOUT_TOPOLOGY: [&str; 8] =
    ["serve", "dev", "lock-guard", "prestop", "init-keys", "init-dir", "completions", "man"];

#[test]
fn the_table_has_every_command() {
    let mut missing = BTreeSet::new();
    for command in Cli::command().get_subcommands() {
        let (name, verbs) = (command.get_name(), command.get_subcommands());
        missing.extend(verbs.map(|verb| format!("{name} {}", verb.get_name())));
        missing.insert(name.to_owned());
    }
    let is_run = |name: &str| {
        TABLE.iter().any(|(line, _)| format!("{line} ").starts_with(&format!("{name} ")))
    };
    missing.retain(|name| !is_run(name) && !WITHOUT_TOPOLOGY.contains(&&**name));
    assert_eq!(missing, BTreeSet::new());
}

/// Runs the table through the last node of shard 0. The keyspace begins on the last shard.
async fn run_table(voters: &[usize], replicas: usize, is_spread: bool) {
    let sizes = Vec::from_iter(voters.iter().map(|voters| voters + replicas));
    let mut all = Installation::prepare(&sizes, &[]);
    for (shard, voters) in all.shards.iter_mut().zip(voters).filter(|_| replicas > 0) {
        let seeds = Vec::from_iter((0..*voters).map(|name| name.to_string())).join(",");
        shard.nodes.iter_mut().for_each(|node| node.args.push(format!("--seeds={seeds}")));
        shard.nodes[*voters..].iter_mut().for_each(|node| node.args.push("--read-replica".into()));
    }
    let (all, source) = tokio::join!(all.started(), Installation::start(&[1]));
    source.at(0).set("imported", "from the source").await.unwrap();
    all.create("data", sizes.len() as u32 - 1).await;
    if is_spread {
        all.spread("data").await;
    }
    let (node, folder) = (all.shards[0].nodes.last().unwrap(), all.shards[0].folder("commands"));
    let lines = (0..100).map(|number| format!("{{\"key\":\"line-{number}\",\"value\":\"1\"}}\n"));
    fs::write(folder.join("lines"), String::from_iter(lines)).unwrap();
    fs::write(folder.join("txn"), "if {one}counter exists\nthen get {one}counter\n").unwrap();
    let mut wrong = Vec::new();
    for (line, expected) in TABLE {
        let words = line
            .replace("KS", "--keyspace data")
            .replace("HTTP", &node.socket(2))
            .replace("SOURCE", &format!("redis://{}", source.node(0).socket(3)))
            .replace("FOLDER", folder.to_str().unwrap());
        let words = Vec::from_iter(words.split(' '));
        let output = eventually("a bench with operations", PATIENCE, async || {
            let mut command = larder();
            command.env("LARDER_ENDPOINTS", node.endpoint()).args(&words);
            let output = spawn_blocking(move || command.output().unwrap()).await.unwrap();
            // On a busy host, a bench may complete no operation in its time.
            ensure(!said(&output).contains("no operation succeeded"), line).map(|()| output)
        })
        .await;
        let (single, several) = expected.split_once(" | ").unwrap_or((expected, expected));
        let expected = if sizes.len() == 1 { single } else { several };
        let (part, shown) =
            (expected.trim_start_matches('!'), text(&output.stdout) + &said(&output));
        if output.status.success() != (part == expected) || !shown.contains(part) {
            wrong.push(format!("larder {line}: expected {expected:?}, {}: {shown}", output.status));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

macro_rules! topologies {
    ($($name:ident: $voters:expr, $replicas:expr, $is_spread:expr;)+) => {$(
        #[tokio::test(flavor = "multi_thread")]
        async fn $name() {
            run_table(&$voters, $replicas, $is_spread).await;
        }
    )+};
}

// The columns: the voters of each shard, its read replicas, and whether the keyspace is spread.
topologies! {
    on_one_node: [1], 0, false;
    on_three_nodes: [3], 0, false;
    on_a_read_replica: [1], 1, false;
    on_another_shard: [1, 1], 0, false;
    on_a_spread_keyspace: [1, 1], 0, true;
    on_a_read_replica_of_a_spread_keyspace: [1, 1], 1, true;
}
