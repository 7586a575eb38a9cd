//! Commands against real nodes.

use std::{
    fs,
    io::Write,
    path::Path,
    process::{Child, Command, Output, Stdio},
    time::Duration,
};

use serde_json::{Value, json};

use crate::harness::{Cluster, Options, converges, eventually, larder, said, signal};

/// How long anything may take.
const PATIENCE: Duration = Duration::from_secs(30);

async fn one_node() -> Cluster {
    Cluster::start(&Options { nodes: 1, ..Options::default() }).await
}

fn command(cluster: &Cluster, arguments: &[&str]) -> Command {
    let mut command = larder();
    command.args(arguments).env("LARDER_ENDPOINTS", cluster.nodes[0].endpoint());
    command
}

fn run(cluster: &Cluster, arguments: &[&str]) -> Output {
    command(cluster, arguments).output().unwrap()
}

fn feed(cluster: &Cluster, arguments: &[&str], input: &[u8]) -> Output {
    let mut command = command(cluster, arguments);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    child.stdin.take().unwrap().write_all(input).unwrap();
    child.wait_with_output().unwrap()
}

fn ok(cluster: &Cluster, arguments: &[&str]) -> String {
    let output = run(cluster, arguments);
    assert!(output.status.success(), "{arguments:?}: {}", said(&output));
    String::from_utf8(output.stdout).unwrap()
}

/// Whether a process runs. One that has ended and that nobody waits for counts as gone.
fn runs(pid: u32) -> bool {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit_once(") ").is_some_and(|(_, state)| !state.starts_with(['Z', 'X']))
}

/// Starts `larder lock` with a command that has started another process. Returns both their ids,
/// too.
async fn locked(cluster: &Cluster, ttl: &str, note: &Path) -> (Child, Vec<u32>) {
    let _ = fs::remove_file(note);
    let note = note.display();
    let script = format!("sleep 600 & echo $$ $! > {note}.new; mv {note}.new {note}; wait");
    let lock = ["lock", "job", "--ttl", ttl, "--", "sh", "-c", &script];
    let holder = command(cluster, &lock).stderr(Stdio::null()).spawn().unwrap();
    let pids = eventually("the command to begin", PATIENCE, async || {
        let text = fs::read_to_string(note.to_string()).map_err(|error| error.to_string())?;
        Ok(text.split_whitespace().map(|pid| pid.parse().unwrap()).collect::<Vec<u32>>())
    })
    .await;
    assert!(pids.len() == 2 && pids.iter().all(|pid| runs(*pid)), "{pids:?}");
    (holder, pids)
}

async fn gone(why: &str, pids: &[u32]) {
    converges(&format!("the end of the command after {why}"), PATIENCE, async || {
        match pids.iter().find(|pid| runs(**pid)) {
            Some(pid) => Err(format!("process {pid} still runs")),
            None => Ok(()),
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_shows_who_holds_a_lock() {
    let cluster = Cluster::start(&Options::default()).await;
    let show = ["lock", "job", "--holder", "--output", "json"];
    assert_eq!(run(&cluster, &show).status.code(), Some(3), "the lock is free");
    let (mut holder, _) = locked(&cluster, "1m", &cluster.folder("lock").join("pids")).await;
    for node in &cluster.nodes {
        let output = larder().args(show).env("LARDER_ENDPOINTS", node.endpoint()).output().unwrap();
        let shown: Value = serde_json::from_slice(&output.stdout).unwrap();
        assert!(shown["address"].as_str().is_some_and(|ip| ip.starts_with("127.")), "{shown}");
        assert!(shown["token"].as_u64() > Some(0), "{shown}");
        assert!((1..=60_000).contains(&shown["expires_ms"].as_u64().unwrap()), "{shown}");
    }
    signal("TERM", holder.id());
    holder.wait().unwrap();
    assert_eq!(run(&cluster, &show).status.code(), Some(3), "the lock is free again");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_never_outlives_its_lock() {
    let cluster = one_node().await;
    let note = cluster.folder("lock").join("pids");
    let ending = [("HUP", 1), ("INT", 2), ("QUIT", 3), ("USR1", 10), ("USR2", 12), ("ALRM", 14)];
    for (name, number) in ending.into_iter().chain([("TERM", 15), ("PROF", 27), ("PWR", 30)]) {
        let (mut holder, pids) = locked(&cluster, "1m", &note).await;
        signal(name, holder.id());
        let exit = tokio::task::spawn_blocking(move || holder.wait().unwrap()).await.unwrap();
        assert_eq!(exit.code(), Some(128 + number), "{name}: the exit code of the command");
        assert!(pids.iter().all(|pid| !runs(*pid)), "{name}: all ended before larder did");
        // The lock is free.
        ok(&cluster, &["lock", "job", "--wait", "0s", "--", "true"]);
    }
    // Nothing can catch these. A real-time signal stands for all that larder does not know.
    for name in ["KILL", "34", "STOP"] {
        let (mut holder, pids) = locked(&cluster, "5s", &note).await;
        signal(name, holder.id());
        gone(name, &pids).await;
        if name == "STOP" {
            signal("CONT", holder.id());
        }
        holder.wait().unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_lock_stops_its_command_and_both_go_on_together() {
    let cluster = one_node().await;
    // Longer than this test stops it.
    let note = cluster.folder("lock").join("pids");
    let (mut holder, pids) = locked(&cluster, "1m", &note).await;
    let state = |pid: u32| {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        stat.rsplit_once(") ").and_then(|(_, rest)| rest.chars().next())
    };
    let all = [pids[0], pids[1], holder.id()];
    for (name, stopped) in [("TSTP", true), ("CONT", false)] {
        signal(name, holder.id());
        converges(name, PATIENCE, async || {
            let states = all.map(state);
            let done = states.iter().all(|state| (*state == Some('T')) == stopped);
            if done { Ok(()) } else { Err(format!("{states:?}")) }
        })
        .await;
    }
    signal("TERM", holder.id());
    holder.wait().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn hashes_are_shown_and_every_dump_can_be_loaded() {
    let cluster = one_node().await;
    let hash = r#"{"key":"h","hash":[{"name":"a","value":"1"},{"name":"b","value":""}]}"#;
    assert!(feed(&cluster, &["load", "-"], hash.as_bytes()).status.success());
    assert_eq!(ok(&cluster, &["scan", "h"]), "h\t{a: 1, b: }\n");
    let watch = ["watch", "h", "--present", "--limit", "1"];
    assert_eq!(ok(&cluster, &watch), "present\th\t{a: 1, b: }\n");
    let fields = json!([{"name": "a", "value": "1"}, {"name": "b", "value": ""}]);
    for command in [&["scan", "h"][..], &watch] {
        let line = ok(&cluster, &[command, &["--output", "json"]].concat());
        let object: Value = serde_json::from_str(&line).unwrap();
        assert_eq!((&object["hash"], object.get("value")), (&fields, None), "{command:?}: {line}");
    }
    ok(&cluster, &["set", "h", "text"]);

    // More fields than a request may have, and a time to live beyond what a write may set.
    let field = |number: u32| json!({"name": number.to_string(), "value": ""});
    let fields: Vec<_> = (0..10_000).map(field).collect();
    let lines: String = (0..8)
        .map(|key| json!({"key": format!("h{key}"), "hash": fields}).to_string() + "\n")
        .collect();
    let loaded = feed(&cluster, &["load", "-"], lines.as_bytes());
    assert!(loaded.status.success(), "{}", said(&loaded));
    ok(&cluster, &["touch", "h", "--ttl", "99years"]);
    ok(&cluster, &["touch", "h", "--extend", "99years"]);
    let dumped = ok(&cluster, &["dump"]);
    assert_eq!(dumped.lines().count(), 9);
    ok(&cluster, &["keyspace", "flush", "default"]);
    let loaded = feed(&cluster, &["load", "-"], dumped.as_bytes());
    assert!(loaded.status.success(), "{}", said(&loaded));
    let without_ttl = |dump: &str| -> Vec<Value> {
        let objects = dump.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
        objects
            .map(|mut object| {
                object["ttl_ms"] = Value::Null;
                object
            })
            .collect()
    };
    assert_eq!(without_ttl(&ok(&cluster, &["dump"])), without_ttl(&dumped));
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_majority_an_error_says_so() {
    let mut cluster = Cluster::start(&Options::default()).await;
    let leader = cluster.leader().await;
    // The survivor has followed the leader, and still knows it.
    let survivor = (leader + 1) % 3;
    for ordinal in (0..3).filter(|ordinal| *ordinal != survivor) {
        cluster.nodes[ordinal].kill();
    }
    for arguments in [["set", "a", "1"].as_slice(), &["get", "a"]] {
        // It takes some time until the survivor knows that the leader is gone.
        converges("the reason", PATIENCE, async || {
            let mut command = larder();
            command.args(arguments).args(["--endpoints", &cluster.nodes[survivor].endpoint()]);
            let output = command.output().unwrap();
            assert_eq!(output.status.code(), Some(1));
            let said = said(&output);
            if said.contains("a majority of the members") { Ok(()) } else { Err(said) }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bench_leaves_nothing_behind() {
    let cluster = one_node().await;
    ok(&cluster, &["set", "key-000000000001", "mine"]);
    let bench = |flags: &str| {
        let flags: Vec<_> = "bench --clients 2 --keys 700 --warm-up 10ms"
            .split(' ')
            .chain(flags.split(' '))
            .map(str::to_owned)
            .collect();
        let mut command = command(&cluster, &[]);
        command.args(flags).stdout(Stdio::null()).stderr(Stdio::piped());
        command
    };
    let redis =
        format!("--duration 100ms --protocol redis --endpoints {}", cluster.nodes[0].socket(3));
    for flags in ["--duration 100ms --workload mixed", &redis] {
        // On a busy disk, no operation may end in so short a time. The command then fails.
        eventually("a run with operations", PATIENCE, async || {
            let output = bench(flags).output().unwrap();
            if output.status.success() { Ok(()) } else { Err(said(&output)) }
        })
        .await;
        assert_eq!(ok(&cluster, &["scan"]), "key-000000000001\tmine\n", "{flags}");
    }
    // Ctrl-C does not leave keys either.
    let mut running = bench("--duration 1h").spawn().unwrap();
    eventually("keys of the run", PATIENCE, async || {
        let keys = ok(&cluster, &["scan", "bench~", "--limit", "1"]);
        if keys.is_empty() { Err("none yet".into()) } else { Ok(()) }
    })
    .await;
    signal("INT", running.id());
    assert_eq!(running.wait().unwrap().code(), Some(130));
    assert_eq!(ok(&cluster, &["scan"]), "key-000000000001\tmine\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_alone_is_enough_on_the_same_machine() {
    let home = tempfile::tempdir().unwrap();
    let keys = home.path().join("keys");
    assert!(larder().arg("init-keys").arg(&keys).output().unwrap().status.success());
    let token = fs::read_to_string(keys.join("token")).unwrap();
    let keys = keys.display().to_string();
    let with_tls = ["--keys-dir", &keys].map(str::to_owned);
    let both = ["--keys-dir", &keys, "--plaintext", "clients"].map(str::to_owned);
    for args in [with_tls.to_vec(), both.to_vec(), Vec::new()] {
        let cluster = Cluster::start(&Options { nodes: 1, args: args.clone() }).await;
        let run = |arguments: &[&str], token: &str| {
            command(&cluster, arguments).env("LARDER_TOKEN", token).output().unwrap()
        };
        let set = run(&["set", "a", "1"], &token);
        assert!(set.status.success(), "{args:?}: {}", said(&set));
        let redis = cluster.nodes[0].socket(3);
        let bench = "bench --protocol redis --clients 1 --warm-up 1ms --duration 3s --endpoints";
        let bench: Vec<_> = bench.split(' ').chain([&*redis]).collect();
        let bench = run(&bench, &token);
        assert!(args.is_empty() || bench.status.success(), "{args:?}: {}", said(&bench));
        if args.is_empty() {
            continue;
        }
        let refused = run(&["set", "a", "1", "--output", "json"], "0123456789abcdef");
        let error: Value = serde_json::from_slice(&refused.stderr).unwrap();
        assert_eq!(error["error"]["code"], "UNAUTHENTICATED", "{error}");
        assert!(!said(&refused).contains("could be reached"), "{error}");
    }
}
