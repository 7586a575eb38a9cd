//! The `larder` binary against a cluster that fails on demand: exit codes, and the exact bytes of
//! both outputs.

use std::{
    io::{BufRead, BufReader, Write},
    os::unix::fs::MetadataExt,
    path::Path,
    process::{Command, Output, Stdio},
    time::Duration,
};

use crate::fake::{
    Cluster, Fault,
    support::{CLUSTER_ID, node},
};
use larder::{
    history::Event,
    service::Consistency,
    state::{self, ENTRY_OVERHEAD_BYTES, Operation, Range, database_id},
};
use larder_harness::{ApiServer, PATIENCE, eventually};
use serde_json::{Value, json};
use tonic::Code;

/// The binary, without `LARDER_*` variables in its environment.
fn larder(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_larder"));
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("LARDER_") {
            command.env_remove(name);
        }
    }
    command.args(arguments);
    command
}

/// A cluster, and ways to run commands on it.
struct Bed {
    cluster: Cluster,
    endpoints: String,
}

impl Bed {
    async fn new(nodes: usize) -> Self {
        let cluster = Cluster::start(nodes, 0).await;
        let endpoints = cluster.endpoints();
        Self { cluster, endpoints }
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = larder(arguments);
        command.env("LARDER_ENDPOINTS", &self.endpoints);
        command
    }

    fn run(&self, arguments: &[&str]) -> Output {
        self.command(arguments).stdin(Stdio::null()).output().unwrap()
    }

    /// Runs a command with this standard input.
    fn feed(&self, arguments: &[&str], input: &[u8]) -> Output {
        let mut command = self.command(arguments);
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        child.stdin.take().unwrap().write_all(input).unwrap();
        child.wait_with_output().unwrap()
    }

    /// Runs a command that must succeed, and returns its standard output.
    fn ok(&self, arguments: &[&str]) -> Vec<u8> {
        let output = self.run(arguments);
        assert_eq!(exit(&output), 0, "{arguments:?}: {}", stderr(&output));
        output.stdout
    }

    fn json(&self, arguments: &[&str]) -> Value {
        let output = self.ok(&[arguments, &["--output", "json"]].concat());
        serde_json::from_slice(&output).unwrap()
    }
}

fn exit(output: &Output) -> i32 {
    output.status.code().unwrap()
}

fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

fn error_json(output: &Output) -> Value {
    let value: Value = serde_json::from_slice(&output.stderr).unwrap();
    assert!(output.stdout.is_empty(), "{output:?}");
    value["error"].clone()
}

fn path(path: &Path) -> &str {
    path.to_str().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn get_writes_the_value_and_one_newline_and_nothing_else() {
    let bed = Bed::new(1).await;
    let set = bed.run(&["set", "greeting", "hello"]);
    assert_eq!((exit(&set), set.stdout.as_slice()), (0, &b""[..]));
    assert_eq!(stderr(&set), "set greeting at version 1\n");
    let got = bed.run(&["get", "greeting"]);
    assert_eq!(
        (exit(&got), got.stdout.as_slice(), got.stderr.as_slice()),
        (0, &b"hello\n"[..], &b""[..])
    );
    assert_eq!(
        bed.json(&["get", "greeting"]),
        json!({"key": "greeting", "value": "hello", "version": 1, "revision": 1})
    );
    assert_eq!(bed.ok(&["get", "greeting", "--local"]), b"hello\n");
    // Keys and values are bytes, not text.
    let bytes = [&b"\xff\x00\n"[..], &[7; 70_000]].concat();
    assert_eq!(exit(&bed.feed(&["set", "bytes", "-"], &bytes)), 0);
    assert_eq!(bed.ok(&["get", "bytes"]), [&bytes[..], b"\n"].concat());
    assert_eq!(exit(&bed.feed(&["set", "small", "-"], b"\xff")), 0);
    assert_eq!(bed.json(&["get", "small"])["value_base64"], "/w==");
    assert_eq!(exit(&bed.feed(&["set", "big", "-"], &vec![0; (1 << 20) + 1])), 1);
    assert_eq!(bed.ok(&["get", "bytes", "--raw"]), bytes);
    // Arguments that begin with a dash. A negative number cannot be a flag.
    assert_eq!(exit(&bed.run(&["set", "balance", "-5"])), 0);
    assert_eq!(bed.ok(&["get", "balance"]), b"-5\n");
    assert_eq!(exit(&bed.run(&["set", "--", "-k", "-v"])), 0);
    assert_eq!(bed.ok(&["get", "--", "-k"]), b"-v\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn several_keys_are_read_and_deleted_in_order_and_missing_ones_are_named() {
    let bed = Bed::new(1).await;
    for (key, value) in [("a", "1"), ("b", "2"), ("c", "")] {
        bed.ok(&["set", key, value]);
    }
    assert_eq!(bed.ok(&["get", "c", "b", "a", "b"]), b"\n2\n1\n2\n");
    assert_eq!(bed.ok(&["get", "a", "c", "b", "--raw"]), b"12");
    let names: Vec<_> = (0..20).map(|n| format!("many-{n}")).collect();
    for name in &names {
        bed.ok(&["set", name, name]);
    }
    let many: Vec<_> = names.iter().map(String::as_str).collect();
    let read = String::from_utf8(bed.ok(&[&["get"][..], &many].concat())).unwrap();
    assert_eq!(read.lines().collect::<Vec<_>>(), many);

    let partly = bed.run(&["get", "a", "x", "b", "y"]);
    assert_eq!((exit(&partly), partly.stdout.as_slice()), (3, &b"1\n2\n"[..]));
    assert_eq!(stderr(&partly), "larder: these keys do not exist: x, y\n");
    let partly = bed.run(&["get", "a", "x", "b", "--output", "json"]);
    assert_eq!(exit(&partly), 3);
    let lines = String::from_utf8(partly.stdout).unwrap();
    let keys = lines.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    assert_eq!(keys.map(|found| found["key"].clone()).collect::<Vec<_>>(), ["a", "b"]);
    let error: Value = serde_json::from_slice(&partly.stderr).unwrap();
    assert_eq!(error["error"]["message"], "the key x does not exist");

    let refused = bed.run(&["del", "a", "b", "--if-version", "1"]);
    assert_eq!(exit(&refused), 2, "{}", stderr(&refused));
    let partly = bed.run(&["del", "a", "x", "b"]);
    assert_eq!((exit(&partly), partly.stdout.as_slice()), (3, &b""[..]));
    let said = stderr(&partly);
    assert!(said.starts_with("deleted a at ") && said.contains("\ndeleted b at "), "{said}");
    assert!(said.ends_with("larder: the key x does not exist\n"), "{said}");
    assert_eq!(exit(&bed.run(&["get", "a"])), 3);
    assert_eq!(bed.json(&["del", "c"])["deleted"], true);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_missing_key_and_a_failed_condition_are_exit_code_3() {
    let bed = Bed::new(1).await;
    let missing = bed.run(&["get", "nothing"]);
    assert_eq!((exit(&missing), missing.stdout.as_slice()), (3, &b""[..]));
    assert_eq!(stderr(&missing), "larder: the key nothing does not exist\n");
    let missing = bed.run(&["get", "nothing", "--output", "json"]);
    assert_eq!(exit(&missing), 3);
    assert_eq!(
        error_json(&missing),
        json!({"code": "NOT_FOUND", "reason": "NOT_FOUND", "message": "the key nothing does not exist", "applied": "NO"})
    );
    assert_eq!(exit(&bed.run(&["del", "nothing"])), 3);
    assert_eq!(exit(&bed.run(&["set", "a", "1", "--if-present"])), 3);
    bed.ok(&["set", "a", "1", "--if-absent"]);
    let failed = bed.run(&["set", "a", "2", "--if-absent", "--output", "json"]);
    assert_eq!(exit(&failed), 3);
    assert_eq!(error_json(&failed)["reason"], "CONDITION_FAILED");
    assert_eq!(exit(&bed.run(&["set", "a", "2", "--if-version", "9"])), 3);
    assert_eq!(bed.ok(&["set", "a", "2", "--if-version", "1", "--return-previous"]), b"1\n");
    let set = bed.json(&["set", "a", "3", "--return-previous"]);
    assert_eq!(
        set,
        json!({"key": "a", "version": 3, "revision": 3, "previous": {"value": "2", "version": 2}})
    );
    assert_eq!(bed.json(&["set", "b", "3", "--return-previous"])["previous"], Value::Null);
    assert_eq!(exit(&bed.run(&["del", "a", "--if-version", "1"])), 3);
    assert_eq!(bed.json(&["del", "a", "--if-version", "3"])["deleted"], true);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn incr_writes_the_sum() {
    let bed = Bed::new(1).await;
    assert_eq!(bed.ok(&["incr", "n"]), b"1\n");
    assert_eq!(bed.ok(&["incr", "n", "-5"]), b"-4\n");
    assert_eq!(bed.ok(&["incr", "m", "2", "--initial", "-10"]), b"-8\n");
    assert_eq!(
        bed.json(&["incr", "n", "10"]),
        json!({"key": "n", "value": 6, "version": 4, "revision": 4})
    );
    bed.ok(&["set", "text", "x"]);
    let failed = bed.run(&["incr", "text", "--output", "json"]);
    assert_eq!((exit(&failed), error_json(&failed)["reason"].as_str()), (1, Some("NOT_A_NUMBER")));
    assert_eq!(exit(&bed.run(&["incr", "n", "much"])), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn errors_say_whether_the_write_was_applied() {
    let bed = Bed::new(1).await;
    bed.cluster.nodes[0].fail([Fault::ApplyThenCut]);
    let unknown = bed.run(&["incr", "n", "--output", "json"]);
    assert_eq!(exit(&unknown), 1);
    let error = error_json(&unknown);
    assert_eq!((&error["code"], &error["applied"]), (&json!("UNKNOWN"), &json!("UNKNOWN")));
    assert_eq!(bed.ok(&["get", "n"]), b"1\n");
    bed.cluster.nodes[0].fail([Fault::Refuse(Code::InvalidArgument, "INVALID", "NO")]);
    let invalid = bed.run(&["set", "k", "v", "--output", "json"]);
    assert_eq!((exit(&invalid), error_json(&invalid)["applied"].as_str()), (1, Some("NO")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ttls_are_set_changed_and_returned() {
    let bed = Bed::new(1).await;
    bed.ok(&["set", "a", "1", "--ttl", "300ms"]);
    assert_eq!(bed.json(&["get", "a"])["ttl_ms"], 300);
    assert_eq!(bed.ok(&["get", "a"]), b"1\n");
    let told = bed.run(&["get", "a", "--verbose"]);
    assert_eq!(
        (told.stdout.as_slice(), stderr(&told).as_str()),
        (&b"1\n"[..], "a: version 1, expires in 300ms; at revision 1\n")
    );
    bed.ok(&["set", "a", "2", "--keep-ttl"]);
    assert_eq!(bed.json(&["get", "a"])["ttl_ms"], 300);

    let touched = bed.run(&["touch", "a", "--ttl", "5m"]);
    assert_eq!((exit(&touched), stderr(&touched).as_str()), (0, "a expires in 5m\n"));
    assert_eq!(bed.ok(&["touch", "a", "--extend", "1m", "--value"]), b"2\n");
    assert_eq!(
        bed.json(&["touch", "a", "--ttl", "1s", "--value"]),
        json!({"key": "a", "value": "2", "version": 2, "ttl_ms": 1000, "revision": 5})
    );
    assert_eq!(
        bed.json(&["touch", "a", "--remove"]),
        json!({"key": "a", "ttl_ms": null, "revision": 6})
    );
    assert_eq!(bed.json(&["get", "a"]).get("ttl_ms"), None);
    assert_eq!(exit(&bed.run(&["touch", "nothing", "--remove"])), 3);
    bed.ok(&["incr", "n", "--ttl", "2s"]);
    assert_eq!(bed.json(&["get", "n"])["ttl_ms"], 2000);

    let second = Some(Duration::from_secs(1));
    for (arguments, consistency) in [
        (&["get", "n"][..], Consistency::Linearizable),
        (&["get", "n", "--consistency", "lease"], Consistency::Lease),
        (
            &["get", "n", "--local", "--min-revision", "2"],
            Consistency::Local { min_revision: 2, max_staleness: None },
        ),
        (
            &["get", "n", "--consistency", "local", "--max-staleness", "1s"],
            Consistency::Local { min_revision: 0, max_staleness: second },
        ),
    ] {
        let begin = format!("read {consistency:?} ");
        let before = bed.cluster.calls(&begin);
        bed.ok(arguments);
        assert_eq!(bed.cluster.calls(&begin), before + 1, "{arguments:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keyspaces_are_created_listed_changed_and_dropped() {
    let bed = Bed::new(1).await;
    let made =
        bed.run(&["keyspace", "create", "s", "--max-memory", "64MiB", "--policy", "volatile-ttl"]);
    assert_eq!((exit(&made), stderr(&made).as_str()), (0, "keyspace s created\n"));
    let again = bed.run(&["keyspace", "create", "s", "--output", "json"]);
    assert_eq!((exit(&again), error_json(&again)["reason"].as_str()), (1, Some("KEYSPACE_EXISTS")));
    bed.ok(&["set", "a", "there", "--keyspace", "s"]);
    bed.ok(&["set", "a", "here"]);
    assert_eq!(bed.ok(&["get", "a", "--keyspace", "s"]), b"there\n");
    assert_eq!(bed.ok(&["get", "a"]), b"here\n");
    assert_eq!(bed.ok(&["incr", "n", "--keyspace", "s"]), b"1\n");
    assert_eq!(bed.ok(&["scan", "--keyspace", "s"]), b"a\tthere\nn\t1\n");
    assert_eq!(
        bed.ok(&["dump", "--keyspace", "s", "--limit", "1"]),
        b"{\"key\":\"a\",\"value\":\"there\"}\n"
    );
    let loaded = bed.feed(&["load", "-", "--keyspace", "s"], b"{\"key\":\"b\",\"value\":\"x\"}\n");
    assert_eq!(exit(&loaded), 0, "{}", stderr(&loaded));
    assert_eq!(bed.ok(&["delete", "b", "--keyspace", "s"]), b"");
    for arguments in [
        &["get", "a", "--keyspace", "other"][..],
        &["set", "a", "b", "--keyspace", "other"],
        &["scan", "--keyspace", "other"],
        &["keyspace", "drop", "other"],
    ] {
        let missing = bed.run(&[arguments, &["--output", "json"]].concat());
        let error = error_json(&missing);
        assert_eq!((exit(&missing), error["reason"].as_str()), (1, Some("NO_KEYSPACE")));
        let message = error["message"].as_str().unwrap();
        assert!(message.starts_with("there is no keyspace \"other\""), "{arguments:?}: {message}");
    }

    let text = String::from_utf8(bed.ok(&["keyspace", "list"])).unwrap();
    let rows: Vec<Vec<_>> = text.lines().map(|line| line.split_whitespace().collect()).collect();
    let bytes = |keys: u64, payload: u64| format!("{}B", keys * ENTRY_OVERHEAD_BYTES + payload);
    assert_eq!(
        rows,
        [
            [
                "NAME",
                "KEYS",
                "BYTES",
                "MAXMEMORY",
                "POLICY",
                "HITS",
                "MISSES",
                "EVICTED",
                "EXPIRED"
            ],
            ["default", "1", &bytes(1, 5), "-", "allkeys", "0", "0", "0", "0"],
            ["s", "2", &bytes(2, 8), "64.00MiB", "volatile-ttl", "0", "0", "0", "0"],
        ]
    );
    assert_eq!(bed.json(&["keyspace", "list"])["keyspaces"][1]["policy"], "volatile-ttl");
    let low = bed.run(&["keyspace", "set", "s", "--max-memory", "50", "--output", "json"]);
    assert_eq!((exit(&low), error_json(&low)["reason"].as_str()), (1, Some("CAP_BELOW_USAGE")));
    bed.ok(&["keyspace", "set", "s", "--max-memory", "50", "--evict"]);
    bed.ok(&["keyspace", "set", "s", "--policy", "noeviction"]);
    let keyspace = bed.json(&["keyspace", "list"])["keyspaces"][1].clone();
    assert_eq!((&keyspace["cap_bytes"], &keyspace["policy"]), (&json!(50), &json!("noeviction")));
    assert_eq!(bed.json(&["keyspace", "flush", "s"])["deleted"], 2);
    // For a keyspace change of unknown outcome, the message points to the list of keyspaces, not to
    // a key.
    bed.cluster.nodes[0].fail([Fault::ApplyThenCut]);
    let cut = bed.run(&["keyspace", "drop", "s"]);
    let said = stderr(&cut);
    assert!(said.contains("larder keyspace list") && !said.contains("read the key"), "{said}");
    assert_eq!(exit(&bed.run(&["keyspace", "drop", "s"])), 1);
    assert_eq!(bed.ok(&["get", "a"]), b"here\n");

    assert_eq!(exit(&bed.run(&["limits", "set", "--max-memory", "10"])), 1);
    let set = bed.run(&["limits", "set", "--max-memory", "1GiB"]);
    assert_eq!((exit(&set), stderr(&set).as_str()), (0, "the total max memory is now 1 GiB\n"));
    let text = String::from_utf8(bed.ok(&["limits", "get"])).unwrap();
    assert!(
        text.contains("cap_bytes") && text.contains("1073741824") && text.contains("key_bytes"),
        "{text}"
    );
    let limits = bed.json(&["limits", "get"]);
    assert_eq!(
        (&limits["cap_bytes"], &limits["fixed"]["key_bytes"]),
        (&json!(1_073_741_824), &json!(4096))
    );
    for name in limits["fixed"].as_object().unwrap().keys() {
        let row = text.lines().find(|row| row.starts_with(&format!("{name} "))).unwrap();
        assert!(row.split_whitespace().count() > 3, "this limit is not explained: {row}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scan_writes_a_line_a_key_and_finding_nothing_is_no_error() {
    let bed = Bed::new(1).await;
    for (key, value) in [("user:1", "ann"), ("user:2", "b\tob\n"), ("user:3", "cid"), ("x", "y")] {
        bed.ok(&["set", key, value]);
    }
    let found = bed.run(&["scan", "user:"]);
    assert_eq!(
        String::from_utf8_lossy(&found.stdout),
        "user:1\tann\nuser:2\tb\\tob\\n\nuser:3\tcid\n"
    );
    assert_eq!(stderr(&found), "3 keys as of revision 4\n");
    assert_eq!(bed.ok(&["scan", "user:", "--limit", "2", "--keys-only"]), b"user:1\nuser:2\n");
    assert_eq!(bed.ok(&["scan", "--reverse", "--limit", "1"]), b"x\ty\n");
    assert_eq!(
        bed.ok(&["scan", "--start", "user:2", "--end", "user:3", "--keys-only"]),
        b"user:2\n"
    );
    bed.ok(&["touch", "x", "--ttl", "1s"]);
    assert_eq!(
        bed.json(&["scan", "x"]),
        json!({"key": "x", "value": "y", "version": 4, "ttl_ms": 1000, "revision": 5})
    );
    let nothing = bed.run(&["scan", "nothing:"]);
    assert_eq!(
        (exit(&nothing), nothing.stdout.as_slice(), stderr(&nothing).as_str()),
        (0, &b""[..], "no keys\n")
    );
    let deleted = bed.run(&["delete-prefix", "user:"]);
    assert_eq!(
        (exit(&deleted), stderr(&deleted).as_str()),
        (0, "deleted 3 keys that begin with user:\n")
    );
    assert_eq!(
        bed.json(&["delete-prefix", "user:"]),
        json!({"prefix": "user:", "deleted": 0, "revision": 6})
    );
    // A scan that was cut off does not look complete.
    bed.cluster.nodes[0].fail([Fault::CutScan(0)]);
    assert_eq!(exit(&bed.run(&["scan"])), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_is_read_from_a_file_and_says_by_the_exit_code_which_list_was_done() {
    let bed = Bed::new(1).await;
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("take.txn");
    std::fs::write(
        &file,
        "if lock absent  # the lock is free\nthen set lock me ttl 30s\nthen incr n\nelse get lock\n",
    )
    .unwrap();
    let done = bed.run(&["txn", path(&file)]);
    assert_eq!(
        (exit(&done), stderr(&done).as_str()),
        (0, "all conditions hold; `then` ran at revision 1\n")
    );
    let rows: Vec<_> = String::from_utf8_lossy(&done.stdout).lines().map(str::to_owned).collect();
    let words = |row: &str| row.split_whitespace().map(str::to_owned).collect::<Vec<_>>().join(" ");
    assert_eq!(
        rows.iter().map(|row| words(row)).collect::<Vec<_>>(),
        ["OPERATION KEY RESULT", "set lock version 1", "incr n 1"]
    );
    let taken = bed.run(&["txn", path(&file), "--output", "json"]);
    assert_eq!(exit(&taken), 3);
    let said: Value = serde_json::from_slice(&taken.stdout).unwrap();
    assert_eq!(
        said,
        json!({"succeeded": false, "revision": 1, "results": [
            {"operation": "get", "key": "lock", "found": true, "value": "me", "version": 1, "ttl_ms": 30000}
        ]})
    );
    let error = error_json_beside(&taken);
    assert_eq!((&error["reason"], &error["applied"]), (&json!("CONDITION_FAILED"), &json!("NO")));
    let other = bed.feed(&["txn", "-", "--output", "json"], b"if lock absent\nelse delete lock\n");
    assert_eq!((exit(&other), error_json_beside(&other)["applied"].as_str()), (3, Some("YES")));
    assert_eq!(bed.cluster.value("lock"), None);

    let wrong = bed.feed(&["txn", "-"], b"then get a\nthen put a b\n");
    assert_eq!((exit(&wrong), wrong.stdout.as_slice()), (1, &b""[..]));
    assert!(
        stderr(&wrong).contains("standard input: line 2: \"put\" is not allowed here"),
        "{}",
        stderr(&wrong)
    );
    assert_eq!(exit(&bed.run(&["txn", "/nowhere/file"])), 1);
    // Only the cluster limits a transaction.
    std::fs::write(&file, format!("then get a\n# {}\n", "x".repeat(17 << 20))).unwrap();
    assert_eq!(exit(&bed.run(&["txn", path(&file)])), 0);
}

#[test]
fn usage_and_help() {
    for arguments in [
        &["get"][..],
        &["set", "a", "b", "--if-absent", "--if-present"],
        &["set", "a", "b", "--if-version", "0"],
        &["get", "a", "--endpoints", "nowhere"],
        &["get", "a", "--min-revision", "3"],
        &["get", "a", "--consistency", "lease", "--max-staleness", "1s"],
        &["set", "a", "b", "--ttl", "0s"],
        &["set", "a", "b", "--ttl", "soon"],
        &["set", "a", "b", "--ttl", "1s", "--keep-ttl"],
        &["touch", "a"],
        &["touch", "a", "--ttl", "1s", "--remove"],
        &["scan", "a", "b"],
        &["delete-prefix"],
        &["txn"],
        &["limits"],
        &["limits", "set"],
        &["limits", "set", "--max-memory", "much"],
        &["keyspace", "create", "a", "--policy", "lru"],
        &["keyspace", "set", "a"],
        &["get", "a", "--timeout", "0s"],
        &["dev", "--nodes", "2"],
        &["member"],
        &["member", "retire"],
        &["prestop", "--statefulset", "larder"],
        &["prestop", "--client-addr", "7400"],
        &["healthcheck", "--ready", "--live"],
        &["healthcheck", "--http-addr", "nowhere"],
        &["healthcheck", "--endpoints", "127.0.0.1:7400"],
        &["--endpoints", "127.0.0.1:7400", "healthcheck"],
        &["init-dir", "/tmp"],
        &["init-dir", "/tmp", "--owner", "larder"],
        &["check", "--expect-voters", "0"],
        &["dev", "--base-port", "65530"],
        &["serve", "--heartbeat-ms", "fast"],
        &["frobnicate"],
        &[],
    ] {
        let output = larder(arguments).output().unwrap();
        assert_eq!(exit(&output), 2, "{arguments:?}");
        assert!(output.stdout.is_empty() && !output.stderr.is_empty(), "{arguments:?}");
    }
    let wrong =
        larder(&["get", "a", "--endpoints", "nowhere", "--output", "json"]).output().unwrap();
    let error = error_json(&wrong);
    assert_eq!((exit(&wrong), error["reason"].as_str()), (2, Some("USAGE")));
    assert!(error["message"].as_str().unwrap().contains("host:port"), "{error}");
    let wrong = larder(&["get", "a"]).env("LARDER_TIMEOUT", "soon").output().unwrap();
    assert_eq!(exit(&wrong), 2);
    for arguments in [&["--help"][..], &["load", "--help"], &["--version"]] {
        let output = larder(arguments).output().unwrap();
        assert_eq!(exit(&output), 0);
        assert!(!output.stdout.is_empty());
    }
    let help = String::from_utf8(larder(&["--help"]).output().unwrap().stdout).unwrap();
    assert!(help.contains("Exit codes: 0 success, 1 error, 2 wrong usage, 3 not found"), "{help}");
}

#[test]
fn an_unreachable_endpoint_is_named_at_once_with_exit_code_1() {
    let held = tokio::net::TcpSocket::new_v4().unwrap();
    held.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let endpoint = held.local_addr().unwrap().to_string();
    for arguments in [&["get", "a"][..], &["set", "a", "1"], &["status"], &["member", "list"]] {
        let output = larder(arguments).env("LARDER_ENDPOINTS", &endpoint).output().unwrap();
        assert_eq!(exit(&output), 1, "{arguments:?}");
        assert!(stderr(&output).contains(&endpoint), "{arguments:?}: {}", stderr(&output));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn variables_are_read_and_unknown_ones_are_a_warning_at_most() {
    let bed = Bed::new(1).await;
    bed.ok(&["set", "a", "1"]);
    let output = bed.command(&["get", "a"]).env("LARDER_OUTPUT", "json").output().unwrap();
    assert!(output.stdout.starts_with(b"{"));
    let output = bed
        .command(&["get", "a"])
        .env("LARDER_TIMEOT", "5s")
        .env("LARDER_PORT", "tcp://10.0.0.1:7400")
        .env("LARDER_SERVICE_HOST", "10.0.0.1")
        .env("LARDER_0_PORT_7400_TCP", "tcp://10.0.0.2:7400")
        .output()
        .unwrap();
    assert_eq!((exit(&output), output.stdout.as_slice()), (0, &b"1\n"[..]));
    let warnings = stderr(&output);
    assert_eq!(warnings.lines().count(), 1, "{warnings}");
    assert!(warnings.contains("LARDER_TIMEOT"), "{warnings}");
}

/// Sets every variable of the command line to nothing, as `NAME: ${NAME}` in a compose file does.
fn with_empty_variables(command: &mut Command) -> &mut Command {
    fn names(command: &clap::Command) -> Vec<std::ffi::OsString> {
        let own = command.get_arguments().filter_map(|argument| argument.get_env());
        let own = own.map(std::ffi::OsStr::to_owned);
        own.chain(command.get_subcommands().flat_map(names)).collect()
    }
    let all = names(&<larder::cmd::Cli as clap::CommandFactory>::command());
    assert!(all.len() > 33);
    command.envs(all.into_iter().map(|name| (name, ""))).env("LARDER_TOKEN", "")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_variable_is_an_unset_one() {
    let bed = Bed::new(1).await;
    bed.cluster.view.histories.lock().unwrap().insert("0".into(), Vec::new());
    let endpoint = ["--endpoints", &*bed.endpoints];
    for (arguments, said) in [
        (&["set", "a", "1"][..], "set a at version 1\n"),
        (&["get", "a"], ""),
        (&["touch", "a", "--ttl", "5s"], "a expires in 5s\n"),
        (&["scan", "a"], "1 key as of revision 2\n"),
        (&["dump"], "1 key as of revision 2\n"),
        (&["incr", "n"], ""),
        (&["del", "n"], "deleted n at revision 4\n"),
        (&["keyspace", "create", "s"], "keyspace s created\n"),
        (&["limits", "get"], ""),
        (&["events"], "no events; look further back with --since\n"),
        (&["check"], ""),
        (&["status"], ""),
    ] {
        let mut command = larder(&[&endpoint, arguments].concat());
        let output = with_empty_variables(&mut command).output().unwrap();
        assert_eq!((exit(&output), stderr(&output).as_str()), (0, said), "{arguments:?}");
    }
    // A node gets as far as without these variables.
    let serve = ["serve", "--name", "0", "--peers", "0=127.0.0.1:1"];
    let (plain, mut empty) = (larder(&serve).output().unwrap(), larder(&serve));
    let output = with_empty_variables(&mut empty).output().unwrap();
    assert_eq!((exit(&output), stderr(&output)), (2, stderr(&plain)));
    assert!(stderr(&output).contains("data_dir is missing"), "{}", stderr(&output));
    // Help names all variables.
    let help = with_empty_variables(&mut larder(&["serve", "--help"])).output().unwrap();
    assert!(String::from_utf8_lossy(&help.stdout).contains("LARDER_MEMORY_LIMIT"));
}

#[test]
fn journald_gets_the_priority_of_each_line() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("journal");
    let journal = std::fs::File::create(&path).unwrap();
    let about = journal.metadata().unwrap();
    let stream = format!("{}:{}", about.dev(), about.ino());
    let mut serve = larder(&["serve", "--name", "0", "--peers", "nonsense"]);
    serve.env("JOURNAL_STREAM", stream).stderr(journal);
    assert_eq!(serve.status().unwrap().code(), Some(2));
    let said = std::fs::read_to_string(&path).unwrap();
    assert!(said.starts_with("<3>larder: peers"), "{said}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dump_to_a_terminal_has_only_keys() {
    let bed = Bed::new(1).await;
    bed.ok(&["set", "a", "1"]);
    // `kubectl exec -it` gives both outputs one terminal.
    let dump = format!("{} dump", env!("CARGO_BIN_EXE_larder"));
    let mut terminal = Command::new("script");
    terminal.args(["-qec", &dump, "/dev/null"]).env("LARDER_ENDPOINTS", &bed.endpoints);
    terminal.env_remove("LARDER_BIN").env_remove("LARDER_TOOL_CACHE");
    let dumped = terminal.stdin(Stdio::null()).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&dumped.stdout), "{\"key\":\"a\",\"value\":\"1\"}\r\n");
}

#[test]
fn a_flag_overrides_a_variable_and_that_one_the_file() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("larder.toml");
    std::fs::write(&file, "max_voters = 4\nname = 0\npeers = \"0=127.0.0.1:1\"\n").unwrap();
    let said = |variable: &str, flags: &[&str]| {
        let mut serve = larder(&["serve", "--data-dir", "/nonexistent", "--config", path(&file)]);
        let output = serve.args(flags).env("LARDER_MAX_VOTERS", variable).output().unwrap();
        assert_eq!(exit(&output), 2);
        stderr(&output)
    };
    for (variable, flags, voters) in [
        ("", &[][..], 4),
        ("6", &[], 6),
        ("6", &["--max-voters", "8"], 8),
        ("", &["--max-voters=8"], 8),
    ] {
        let said = said(variable, flags);
        assert!(said.contains(&format!("max_voters = {voters}: give an odd number")), "{said}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn files_are_read_however_an_editor_has_saved_them() {
    let bed = Bed::new(1).await;
    let utf16 = |text: &str, unit: fn(u16) -> [u8; 2]| -> Vec<u8> {
        text.encode_utf16().flat_map(unit).collect()
    };
    let forms: [fn(&str) -> Vec<u8>; 4] = [
        |text| text.into(),
        |text| format!("\u{feff}{text}").into(),
        |text| format!("\u{feff}{text}").replace('\n', " \r\n").into(),
        |text| text.trim_end().into(),
    ];
    let marked = |text: &str| format!("\u{feff}{text}");
    let windows = |text: &str| -> Vec<u8> { utf16(&marked(text), u16::to_le_bytes) };
    let other = |text: &str| -> Vec<u8> { utf16(&marked(text), u16::to_be_bytes) };
    let save = |text: &str| {
        forms.iter().map(|form| form(text)).chain([windows(text), other(text)]).collect::<Vec<_>>()
    };

    let keys = "{\"key\":\"caf\u{e9}\",\"value\":\"1\"}\n\n{\"key\":\"b\",\"value\":\"2\"}\n";
    for text in save(keys) {
        bed.ok(&["keyspace", "flush", "default"]);
        let output = bed.feed(&["load", "-"], &text);
        assert_eq!((exit(&output), stderr(&output).as_str()), (0, "loaded 3 lines\n"), "{text:x?}");
        assert_eq!(bed.ok(&["scan"]), "b\t2\ncaf\u{e9}\t1\n".as_bytes());
    }
    for text in save("# two steps\nif b exists\nthen set caf\u{e9} 'a b'\n") {
        bed.ok(&["set", "caf\u{e9}", "old"]);
        let output = bed.feed(&["txn", "-"], &text);
        assert_eq!(exit(&output), 0, "{text:x?}: {}", stderr(&output));
        assert_eq!(bed.ok(&["get", "caf\u{e9}"]), b"a b\n");
    }
    assert_eq!(exit(&bed.feed(&["txn", "-"], b"then set a 1 # first\rthen set z 2\r")), 0);
    assert_eq!(bed.ok(&["get", "z"]), b"2\n");
    let latin = bed.feed(&["txn", "-"], b"then set a 1\nthen set z caf\xe9\n");
    assert!(stderr(&latin).contains("line 2 has a character that is not UTF-8"), "{latin:?}");
    assert_eq!((exit(&latin), bed.ok(&["get", "z"])), (1, b"2\n".to_vec()));
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("larder.toml");
    for text in save("name = \"caf\u{e9}\"\npeers = \"0=127.0.0.1:1\"\n") {
        std::fs::write(&file, &text).unwrap();
        let output = larder(&["serve", "--config", path(&file)]).output().unwrap();
        assert!(stderr(&output).contains("caf\u{e9}"), "{text:x?}: {}", stderr(&output));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pattern_typed_as_a_prefix_gets_a_hint() {
    let bed = Bed::new(1).await;
    bed.ok(&["set", "user:1", "ann"]);
    for arguments in [["scan", "user:*"], ["delete-prefix", "user:*"], ["dump", "--prefix=user:*"]]
    {
        let output = bed.run(&arguments);
        assert_eq!((exit(&output), output.stdout.as_slice()), (0, &b""[..]));
        assert!(stderr(&output).contains("no wildcards; try user:\n"), "{}", stderr(&output));
    }
    let missing = bed.run(&["get", "user:*"]);
    assert_eq!(exit(&missing), 3);
    assert!(stderr(&missing).contains("larder scan"), "{}", stderr(&missing));
    assert_eq!(bed.ok(&["scan"]), b"user:1\tann\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_shows_every_node_even_unreachable_ones() {
    let mut bed = Bed::new(3).await;
    bed.endpoints = bed.cluster.nodes[1].address.to_string();
    bed.cluster.nodes[2].kill().await;
    let output = bed.run(&["status"]);
    assert_eq!(exit(&output), 0);
    let text = String::from_utf8(output.stdout.clone()).unwrap();
    let rows: Vec<Vec<_>> = text.lines().map(|line| line.split_whitespace().collect()).collect();
    assert_eq!(
        rows[0],
        ["NAME", "ID", "ROLE", "TERM", "APPLIED", "LAG", "KEYS", "BYTES", "READY", "ENDPOINT"],
        "{text}"
    );
    let address = |node: usize| bed.cluster.nodes[node].address.to_string();
    assert_eq!(rows[1], ["0", "1", "leader", "7", "9", "2", "4", "400B", "yes", &address(0)]);
    assert_eq!(rows[2], ["1", "2", "follower", "7", "9", "2", "4", "400B", "yes", &address(1)]);
    assert_eq!(rows[3], ["2", "3", "unreachable", "-", "-", "-", "-", "-", "no", &address(2)]);
    assert!(stderr(&output).contains("2 is unreachable"), "{}", stderr(&output));
    let value = bed.json(&["status"]);
    assert_eq!(value["cluster_id"], CLUSTER_ID);
    let reachable: Vec<_> =
        value["nodes"].as_array().unwrap().iter().map(|node| &node["reachable"]).collect();
    assert_eq!(reachable, [true, true, false]);

    let members = String::from_utf8(bed.ok(&["member", "list"])).unwrap();
    assert_eq!(members.lines().count(), 4, "{members}");
    assert!(members.contains("n3:7401"), "{members}");
    assert_eq!(bed.json(&["member", "list"])["members"][0]["leader"], true);
    let moved = bed.run(&["transfer-leader", "1"]);
    assert_eq!((exit(&moved), stderr(&moved).as_str()), (0, "node 1 (id 2) is now the leader\n"));
    assert_eq!(bed.json(&["transfer-leader", "0"]), json!({"leader": {"name": "0", "id": 1}}));
    assert_eq!(exit(&bed.run(&["transfer-leader", "9"])), 1);
}

/// Adds an event to the history of a member.
fn tell(cluster: &Cluster, (sequence, node, kind, message): (u64, &str, &str, &str)) {
    let event = Event {
        time_ms: 1_766_000_000_000 + sequence as i64,
        node: node.into(),
        incarnation: "5f1c0e6d-0c0b-4f5e-8a9b-7c6d5e4f3a2b".into(),
        boot: 1,
        sequence,
        kind: kind.into(),
        message: message.into(),
        details: serde_json::Map::from_iter([("term".to_owned(), json!(4))]),
    };
    cluster.view.histories.lock().unwrap().entry(node.to_owned()).or_default().push(event);
}

const EVENTS: [(u64, &str, &str, &str); 4] = [
    (1, "0", "started", "started with release 0.1.0"),
    (2, "10", "leadership_won", "leads term 4"),
    (3, "0", "stopping", "is stopping: SIGTERM"),
    (4, "10", "stopped", "stopped cleanly"),
];

/// Three nodes named 0, 10 and 2. The last one does not tell its history.
async fn bed_with_events(count: usize) -> Bed {
    let bed = Bed::new(3).await;
    bed.cluster.view.members.lock().unwrap()[1].node = node(11);
    EVENTS[..count].iter().for_each(|event| tell(&bed.cluster, *event));
    bed
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn events_are_lines_and_a_silent_node_is_named() {
    let bed = bed_with_events(4).await;
    let output = bed.run(&["events", "--since", "50years"]);
    assert_eq!(exit(&output), 0, "{}", stderr(&output));
    let text = String::from_utf8(output.stdout.clone()).unwrap();
    assert_eq!(
        text,
        "2025-12-17T19:33:20.001Z  0  started             started with release 0.1.0\n\
         2025-12-17T19:33:20.002Z  10  leadership_won      leads term 4\n\
         2025-12-17T19:33:20.003Z  0   stopping            is stopping: SIGTERM\n\
         2025-12-17T19:33:20.004Z  10  stopped             stopped cleanly\n"
    );
    assert_eq!(
        stderr(&output),
        "the history of node 2 is missing: unavailable: node 2 does not answer\n"
    );
    let output = bed.run(&["events", "--since", "50years", "--output", "json"]);
    let lines: Vec<Value> = String::from_utf8(output.stdout.clone())
        .unwrap()
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    let kinds: Vec<_> = lines.iter().map(|line| line["kind"].as_str().unwrap()).collect();
    assert_eq!(kinds, ["started", "leadership_won", "stopping", "stopped", "unanswered"]);
    assert_eq!((&lines[1]["details"]["term"], &lines[4]["node"]), (&json!(4), &json!("2")));
    assert_eq!(exit(&bed.run(&["events", "--since", "yesterday"])), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn followed_events_continue_where_the_stream_broke() {
    let bed = bed_with_events(2).await;
    let mut following = bed
        .command(&["events", "--follow", "--since", "50years"])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let lines = BufReader::new(following.stdout.take().unwrap()).lines();
    let mut kinds =
        lines.map(|line| line.unwrap().split_whitespace().nth(2).unwrap().to_owned()).take(4);
    assert_eq!([kinds.next().unwrap(), kinds.next().unwrap()], ["started", "leadership_won"]);
    bed.cluster.nodes.iter().for_each(crate::fake::Node::cut);
    EVENTS[2..].iter().for_each(|event| tell(&bed.cluster, *event));
    let rest: Vec<_> = kinds.collect();
    following.kill().unwrap();
    following.wait().unwrap();
    assert_eq!(rest, ["stopping", "stopped"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_are_retired_and_promoted_by_name() {
    let bed = Bed::new(3).await;
    bed.cluster.view.members.lock().unwrap()[1].voter = false;
    let promoted = bed.run(&["member", "promote", "1"]);
    assert_eq!((exit(&promoted), stderr(&promoted).as_str()), (0, "node 1 is now a voter\n"));
    assert_eq!(bed.json(&["member", "retire", "2"]), json!({"retired": "2"}));
    assert_eq!(bed.cluster.names(), ["0", "1"]);
    let unknown = bed.run(&["member", "retire", "2", "--output", "json"]);
    assert_eq!(
        (exit(&unknown), error_json(&unknown)["code"].as_str()),
        (1, Some("INVALID_ARGUMENT"))
    );
    // For a membership change of unknown outcome, the message points to the list of members.
    bed.cluster.nodes[0].fail([Fault::ApplyThenCut]);
    let cut = bed.run(&["member", "retire", "1"]);
    assert_eq!(exit(&cut), 1);
    let said = stderr(&cut);
    assert!(said.contains("larder member list") && !said.contains("read the key"), "{said}");
    assert_eq!(bed.cluster.names(), ["0"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upgrade_can_go_back_until_it_is_finished() {
    let bed = Bed::new(3).await;
    bed.cluster.view.status.lock().unwrap().feature_level_offered = 2;
    let back = "this cluster can still roll back to release 0.1.0 or later; run `larder upgrade \
                finish` to use all features of the new release instead\n";
    for command in [&["status"][..], &["upgrade", "status"]] {
        let output = bed.run(command);
        assert_eq!((exit(&output), stderr(&output).as_str()), (0, back), "{command:?}");
    }
    let checked = String::from_utf8(bed.ok(&["check"])).unwrap();
    assert!(checked.ends_with(&format!("[+]upgrade: {back}")), "{checked}");
    let status = bed.json(&["upgrade", "status"]);
    assert_eq!(
        (&status["can_go_back"], &status["nodes"][2]["feature_level"]),
        (&json!(true), &json!(1))
    );

    assert_eq!(bed.json(&["upgrade", "finish"]), json!({"finished": true}));
    assert_eq!(stderr(&bed.run(&["status"])), "");
    assert_eq!(stderr(&bed.run(&["upgrade", "status"])), "there is no upgrade to finish\n");
    assert_eq!(bed.json(&["upgrade", "status"])["can_go_back"], false);
    assert!(!String::from_utf8(bed.ok(&["check"])).unwrap().contains("upgrade"));
    // Again, without an effect.
    assert_eq!(exit(&bed.run(&["upgrade", "finish"])), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn check_looks_at_every_node_and_leaves_nothing_behind() {
    let bed = Bed::new(3).await;
    let text = String::from_utf8(bed.ok(&["check", "--expect-voters", "3"])).unwrap();
    assert_eq!(text.lines().filter(|line| line.starts_with("[+]")).count(), 5, "{text}");
    assert!(text.contains("read from 3 members"), "{text}");
    assert_eq!(bed.cluster.entries().keys(), 0);
    assert!(bed.cluster.cache.revision() >= 2, "a key was written and deleted");
    // `check` reads from each member, not only from the leader, and names the one that lacks the
    // key.
    eventually("a check that reaches the read, and deletes its key", PATIENCE, async || {
        bed.cluster.nodes[2].heal();
        bed.cluster.nodes[2].fail([Fault::Lose]);
        let keys = bed.cluster.entries().keys();
        // Too short for a second attempt.
        let lost = bed.run(&["check", "--timeout", "240ms"]);
        assert_eq!(exit(&lost), 1, "{}", stderr(&lost));
        let text = String::from_utf8(lost.stdout).unwrap();
        let is_named = text.contains("[-]data: node 2 does not return the written key");
        (is_named && bed.cluster.entries().keys() == keys).then_some(()).ok_or(text)
    })
    .await;
    // `check` retries until it succeeds.
    bed.cluster.nodes[1].fail([Fault::Lose]);
    assert_eq!(bed.json(&["check"])["healthy"], true);

    let four = bed.run(&["check", "--expect-voters", "4", "--timeout", "1s"]);
    assert_eq!(exit(&four), 1);
    assert!(
        String::from_utf8_lossy(&four.stdout)
            .contains("[-]voters: 3 of 3 members vote; expected 4")
    );
    assert!(stderr(&four).contains("(voters, data)"), "{}", stderr(&four));
    bed.cluster.nodes[2].kill().await;
    let missing = bed.run(&["check", "--timeout", "1s", "--output", "json"]);
    assert_eq!(
        (exit(&missing), error_json_beside(&missing)["reason"].as_str()),
        (1, Some("UNHEALTHY"))
    );
    let said: Value = serde_json::from_slice(&missing.stdout).unwrap();
    assert_eq!((&said["healthy"], &said["findings"][0]["name"]), (&json!(false), &json!("nodes")));
    assert!(
        said["findings"][0]["text"].as_str().unwrap().contains("node 2 is unreachable"),
        "{said}"
    );
}

/// The error on standard error, of a command that also printed a result.
fn error_json_beside(output: &Output) -> Value {
    serde_json::from_slice::<Value>(&output.stderr).unwrap()["error"].clone()
}

/// Serves these paths on a free port, and returns `address:port`.
async fn http(app: axum::Router) -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move { axum::serve(listener, app).await });
    address
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn healthcheck_turns_the_probes_answer_into_an_exit_code() {
    use axum::{http::StatusCode, routing::get};
    let body = "[+]running ok\n[-]leader: no leader is known\nnot ready\n";
    let app = axum::Router::new()
        .route("/livez", get(async || "ok\n"))
        .route("/readyz", get(async move || (StatusCode::SERVICE_UNAVAILABLE, body)));
    let address = http(app).await;
    let run = |arguments: &[&str]| {
        larder(&[&["healthcheck"], arguments].concat())
            .env("LARDER_HTTP_ADDR", &address)
            // Every node of compose.yaml has it, for the other commands.
            .env("LARDER_ENDPOINTS", "other:7400")
            .output()
            .unwrap()
    };
    let live = run(&["--live"]);
    assert_eq!((exit(&live), live.stdout.as_slice()), (0, &b"ok\n"[..]));
    for arguments in [&["--ready"][..], &[]] {
        let ready = run(arguments);
        let said = "larder: the node is not healthy: leader: no leader is known\n";
        assert_eq!((exit(&ready), stderr(&ready).as_str()), (1, said));
    }
    let broken = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&broken, "http_adr = 1").unwrap();
    assert_eq!(exit(&run(&["--live", "--config", path(broken.path())])), 0, "it has the address");
    let unknown = larder(&["healthcheck", "--config", path(broken.path())]).output().unwrap();
    assert!(exit(&unknown) == 1 && stderr(&unknown).contains("address is unknown"), "{unknown:?}");
    let held = tokio::net::TcpSocket::new_v4().unwrap();
    held.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let nobody = run(&["--http-addr", &held.local_addr().unwrap().to_string()]);
    assert_eq!(exit(&nobody), 1);
    assert!(stderr(&nobody).contains("does not respond to /readyz"), "{}", stderr(&nobody));
    // A listener that never answers.
    let silent = held.listen(8).unwrap();
    let address = silent.local_addr().unwrap().to_string();
    let late = run(&["--timeout", "200ms", "--http-addr", &address]);
    assert_eq!(exit(&late), 1);
    assert!(stderr(&late).contains("no response within 200ms"), "{}", stderr(&late));
}

/// The pods of the StatefulSet `cache/larder`, one for each node.
struct Pod<'a> {
    bed: &'a Bed,
    api: ApiServer,
}

impl<'a> Pod<'a> {
    /// Starts an API server that reports this number of replicas, or refuses the request without
    /// one.
    async fn new(bed: &'a Bed, replicas: Option<u32>) -> Self {
        use axum::{http::StatusCode, routing::get};
        let failure = |code: StatusCode, reason: &str, message: &str| {
            let status = json!({
                "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure",
                "message": message, "reason": reason, "code": code.as_u16(),
            });
            (code, status.to_string())
        };
        let statefulset = |replicas: u32| {
            json!({
                "kind": "StatefulSet", "apiVersion": "apps/v1",
                "metadata": {"name": "larder", "namespace": "cache", "uid": "u"},
                "spec": {"replicas": replicas, "serviceName": "s", "selector": {}, "template": {}},
            })
        };
        let answer = match replicas {
            Some(replicas) => (StatusCode::OK, statefulset(replicas).to_string()),
            None => failure(StatusCode::FORBIDDEN, "Forbidden", "the account may not"),
        };
        let missing = failure(StatusCode::NOT_FOUND, "NotFound", "no such StatefulSet");
        let app = axum::Router::new()
            .route(
                "/apis/apps/v1/namespaces/cache/statefulsets/larder",
                get(async move || answer.clone()),
            )
            .fallback(async move || missing.clone());
        Self { bed, api: ApiServer::start(app).await }
    }

    fn prestop(&self, name: usize, arguments: &[&str]) -> Output {
        larder(&[&["prestop", "--drain", "0s"], arguments].concat())
            .env("LARDER_NAME", name.to_string())
            .env("LARDER_CLIENT_ADDR", self.bed.cluster.nodes[name].address.to_string())
            .env("KUBERNETES_SERVICE_HOST", self.api.address.ip().to_string())
            .env("KUBERNETES_SERVICE_PORT", self.api.address.port().to_string())
            .env("LARDER_SERVICE_ACCOUNT_DIR", self.api.account())
            .output()
            .unwrap()
    }

    /// The index of the leader.
    fn leads(&self) -> usize {
        let members = self.bed.cluster.view.members.lock().unwrap();
        members.iter().position(|member| member.leader).unwrap()
    }
}

const STATEFULSET: &[&str] = &["--statefulset", "cache/larder"];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prestop_leaves_when_scaled_down_and_only_then() {
    let bed = Bed::new(5).await;
    // Restarts of a follower and of the leader, and a deleted StatefulSet.
    let pod = Pod::new(&bed, Some(5)).await;
    let follower = pod.prestop(4, STATEFULSET);
    assert_eq!((exit(&follower), pod.leads()), (0, 0));
    assert!(
        stderr(&follower).starts_with("prestop: restart: 5 replicas are desired"),
        "{}",
        stderr(&follower)
    );
    let leader = pod.prestop(0, STATEFULSET);
    assert_eq!((exit(&leader), pod.leads()), (0, 1), "{}", stderr(&leader));
    assert!(stderr(&leader).contains("node 1 leads now"), "{}", stderr(&leader));
    let gone = pod.prestop(4, &["--statefulset", "cache/other"]);
    assert!(stderr(&gone).contains("restart: the StatefulSet is deleted"), "{}", stderr(&gone));
    // Scaled to zero, and an API server that refuses the request.
    for (replicas, why) in [(Some(0), "scaled to 0"), (None, "the account may not")] {
        let output = Pod::new(&bed, replicas).await.prestop(4, STATEFULSET);
        assert_eq!(exit(&output), 0);
        assert!(stderr(&output).contains("prestop: restart: "), "{}", stderr(&output));
        assert!(stderr(&output).contains(why), "{}", stderr(&output));
    }
    // Without an API server, and then with a scale file instead.
    assert!(stderr(&pod.prestop(4, &[])).contains("restart: no source"));
    let scale = pod.api.account().join("scale.toml");
    let by_file = ["--scale-file", path(&scale)];
    assert!(
        stderr(&pod.prestop(4, &by_file))
            .contains("restart: the desired number of nodes is unknown")
    );
    std::fs::write(&scale, "seeds = \"0,1,2\"\nreplicas = 5\n").unwrap();
    assert!(stderr(&pod.prestop(4, &by_file)).contains("restart: 5 replicas are desired"));
    assert_eq!(bed.cluster.names(), ["0", "1", "2", "3", "4"], "no member has left so far");
    std::fs::write(&scale, "seeds = \"0,1,2\"\nreplicas = 4\n").unwrap();
    assert!(stderr(&pod.prestop(4, &by_file)).contains("the node has left the cluster"));
    assert_eq!(bed.cluster.names(), ["0", "1", "2", "3"]);

    let pod = Pod::new(&bed, Some(3)).await;
    let left = pod.prestop(3, &[STATEFULSET, &["--output", "json"]].concat());
    let said: Value = serde_json::from_slice(&left.stdout).unwrap();
    assert_eq!((&said["decision"], &said["done"]), (&json!("leave"), &json!(true)), "{said}");
    assert_eq!(exit(&pod.prestop(2, STATEFULSET)), 0);
    assert_eq!(bed.cluster.names(), ["0", "1", "2"], "only what is above the replicas");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prestop_always_exits_with_0() {
    let bed = Bed::new(3).await;
    let pod = Pod::new(&bed, Some(1)).await;
    // A new leader appears in time.
    bed.cluster.nodes[2].fail(vec![Fault::Refuse(Code::Unavailable, "UNAVAILABLE", "NO"); 3]);
    assert_eq!(exit(&pod.prestop(2, STATEFULSET)), 0);
    assert_eq!(bed.cluster.names(), ["0", "1"]);
    // No leader appears in time.
    bed.cluster.nodes[1].fail(vec![Fault::Hang; 3]);
    let late = pod.prestop(1, &[STATEFULSET, &["--leave-timeout", "1200ms"]].concat());
    assert_eq!(exit(&late), 0);
    assert!(
        stderr(&late).contains("failed: it is unknown whether the node has left"),
        "{}",
        stderr(&late)
    );
    // The pod's own node is down. The command asks no other node.
    bed.cluster.nodes[1].kill().await;
    let down = pod.prestop(1, STATEFULSET);
    assert_eq!(exit(&down), 0);
    assert!(stderr(&down).contains("the leader removes the member once"), "{}", stderr(&down));
    assert_eq!(bed.cluster.names(), ["0", "1"]);
}

#[test]
fn init_dir_makes_a_directory_and_refuses_a_link() {
    use std::os::unix::fs::{MetadataExt, symlink};
    let root = tempfile::tempdir().unwrap();
    let own = std::fs::metadata(root.path()).unwrap();
    let owner = format!("{}:{}", own.uid(), own.gid());
    let dir = root.path().join("data");
    for said in ["belongs to", "already belongs to"] {
        let output = larder(&["init-dir", path(&dir), "--owner", &owner]).output().unwrap();
        assert_eq!(exit(&output), 0, "{}", stderr(&output));
        assert!(stderr(&output).contains(said), "{}", stderr(&output));
        assert_eq!(std::fs::metadata(&dir).unwrap().mode() & 0o7777, 0o700);
    }
    let link = root.path().join("link");
    symlink(&dir, &link).unwrap();
    let refused = larder(&["init-dir", path(&link), "--owner", &owner]).output().unwrap();
    assert_eq!(exit(&refused), 1);
    assert!(stderr(&refused).contains("a symbolic link"), "{}", stderr(&refused));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dump_can_be_loaded_byte_for_byte() {
    let from = Bed::new(1).await;
    for (key, value) in
        [("a", "text \" \u{2603}\n"), ("b", ""), ("c", "x"), ("d", "y"), ("user:1", "z")]
    {
        from.ok(&["set", key, value]);
    }
    assert_eq!(exit(&from.feed(&["set", "bytes", "-"], b"\xff\x00\x80")), 0);
    from.cluster.insert(&b"\xfekey\x00"[..], "v");
    from.ok(&["touch", "d", "--ttl", "7s"]);
    // The scan is cut off once on the way.
    from.cluster.nodes[0].fail([Fault::CutScan(3)]);
    let dumped = from.ok(&["dump"]);
    assert_eq!(dumped.iter().filter(|byte| **byte == b'\n').count(), 7);
    let to = Bed::new(1).await;
    let loaded = to.feed(&["load", "-"], &dumped);
    assert_eq!(exit(&loaded), 0, "{}", stderr(&loaded));
    assert_eq!(stderr(&loaded), "loaded 7 lines\n");
    let values = |bed: &Bed| -> Vec<_> {
        let entries = bed.cluster.entries();
        let all = entries.range(Range::default());
        all.map(|one| (one.key().to_vec(), one.value().to_vec(), one.deadline())).collect()
    };
    assert_eq!(values(&from), values(&to));
    assert_eq!(to.ok(&["dump"]), dumped);
    assert_eq!(to.ok(&["dump", "--prefix", "user:"]), b"{\"key\":\"user:1\",\"value\":\"z\"}\n");
    assert_eq!(to.ok(&["dump", "--keys-only", "--limit", "1"]), b"{\"key\":\"a\"}\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_closed_pipe_is_not_an_error() {
    let bed = Bed::new(1).await;
    for number in 0..2000_u32 {
        bed.cluster.insert(number.to_be_bytes().to_vec(), vec![b'v'; 1000]);
    }
    let bench = ["bench", "--clients", "2", "--warm-up", "1ms", "--duration", "50ms"];
    for (arguments, reads_errors) in [(&["dump"][..], true), (&bench, false)] {
        let output = eventually("a run with operations", PATIENCE, async || {
            let mut command = bed.command(arguments);
            let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
            drop(child.stdout.take());
            if !reads_errors {
                drop(child.stderr.take());
            }
            let output = child.wait_with_output().unwrap();
            // On a busy host, a bench may complete no operation in its time.
            let is_empty = arguments == bench && exit(&output) == 1;
            if is_empty { Err("exit code 1".into()) } else { Ok(output) }
        })
        .await;
        assert_eq!((exit(&output), stderr(&output).as_str()), (0, ""), "{arguments:?}");
    }
}

fn lines(count: usize) -> String {
    (1..=count)
        .map(|number| format!("{{\"key\":\"k{number}\",\"value\":\"v{number}\"}}\n"))
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wrong_line_is_named_and_the_lines_before_it_are_written() {
    let bed = Bed::new(1).await;
    let input = format!("{}\n{{\"key\":\"bad\"}}\n{}", lines(3), lines(5));
    let output = bed.feed(&["load", "-", "--output", "json"], input.as_bytes());
    let error = error_json(&output);
    assert_eq!((exit(&output), error["code"].as_str()), (1, Some("INVALID_ARGUMENT")));
    assert!(error["message"].as_str().unwrap().starts_with("line 5: neither value"), "{error}");
    assert_eq!(bed.cluster.entries().keys(), 3);
    assert_eq!(exit(&bed.run(&["load", "/nowhere/file"])), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_of_several_lines_for_a_key_counts() {
    let bed = Bed::new(1).await;
    let input: String =
        (0..100).map(|number| format!("{{\"key\":\"k\",\"value\":\"{number}\"}}\n")).collect();
    for batch in ["1", "7", "256"] {
        let output = bed.feed(&["load", "-", "--batch", batch], input.as_bytes());
        assert_eq!(exit(&output), 0);
        assert_eq!(bed.cluster.value("k").unwrap(), "99");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopped_load_continues_where_it_was() {
    let bed = Bed::new(1).await;
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("keys.jsonl");
    let progress = directory.path().join("keys.jsonl.larder-progress");
    std::fs::write(&file, lines(100)).unwrap();
    let load = &["load", path(&file), "--batch", "10", "--in-flight", "1"][..];
    // The cluster tells its evictions, accepts three batches, and refuses the fourth.
    let refused = Fault::Refuse(Code::PermissionDenied, "PERMISSION_DENIED", "NO");
    bed.cluster.nodes[0].fail([
        Fault::None,
        Fault::None,
        Fault::None,
        Fault::None,
        refused.clone(),
    ]);
    let output = bed.run(load);
    assert_eq!(exit(&output), 1);
    assert!(stderr(&output).contains("stopped after line 30"), "{}", stderr(&output));
    assert!(progress.exists());
    assert_eq!(bed.cluster.cache.revision(), 30);

    let output = bed.run(load);
    assert_eq!(
        (exit(&output), stderr(&output).as_str()),
        (0, "continuing after line 30\nloaded 70 lines\n")
    );
    assert_eq!(bed.cluster.cache.revision(), 100);
    assert!(!progress.exists());

    // Loading starts over if the file's content or the cluster has changed, if the saved position
    // is damaged, and with `--restart`.
    for how in ["file", "cluster", "restart", "damaged"] {
        bed.cluster.nodes[0].fail([Fault::None, Fault::None, refused.clone()]);
        assert_eq!(exit(&bed.run(load)), 1);
        assert!(progress.exists());
        let before = bed.cluster.cache.revision();
        match how {
            "file" => std::fs::write(&file, lines(101)).unwrap(),
            "damaged" => std::fs::write(&progress, "{").unwrap(),
            _ => {}
        }
        if how == "cluster" {
            let other = Cluster::start(1, 0).await;
            *other.view.cluster_id.lock().unwrap() = "ee".repeat(16);
            let output = larder(load).env("LARDER_ENDPOINTS", other.endpoints()).output().unwrap();
            assert!(
                stderr(&output).contains("because it belongs to the cluster"),
                "{}",
                stderr(&output)
            );
            assert_eq!((exit(&output), other.cache.revision()), (0, 101));
            continue;
        }
        let restart = [load, &["--restart"]].concat();
        let output = bed.run(if how == "restart" { &restart } else { load });
        assert_eq!(exit(&output), 0, "{how}: {}", stderr(&output));
        assert_eq!(bed.cluster.cache.revision(), before + 101, "{how}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_load_retries_unknown_and_temporarily_refused_writes() {
    let bed = Bed::new(3).await;
    bed.cluster.nodes[0].fail([
        Fault::None,
        Fault::ApplyThenCut,
        Fault::Refuse(Code::Unknown, "OUTCOME_UNKNOWN", "UNKNOWN"),
        Fault::Refuse(Code::Unavailable, "UNAVAILABLE", "NO"),
        Fault::Bare,
    ]);
    let output = bed.feed(&["load", "-", "--batch", "10"], lines(55).as_bytes());
    assert_eq!(exit(&output), 0, "{}", stderr(&output));
    let entries = bed.cluster.entries();
    assert_eq!(entries.keys(), 55);
    assert!(entries.range(Range::default()).all(|one| one.key()[1..] == one.value()[1..]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recover_asks_for_a_confirmation_and_for_one_node() {
    let bed = Bed::new(1).await;
    let look = bed.run(&["recover"]);
    let said = stderr(&look);
    assert_eq!((exit(&look), look.stdout.as_slice()), (2, &b""[..]), "{said}");
    let present = bed.json(&["status"])["cluster_id"].as_str().unwrap().to_owned();
    assert!(
        said.contains("nothing was changed")
            && said.contains(&format!(
                "larder --endpoints {} recover --confirm {present}",
                bed.endpoints
            )),
        "{said}"
    );
    assert!(said.contains("keys at revision"), "{said}");

    let wrong = bed.run(&["recover", "--confirm", "another"]);
    assert_eq!(exit(&wrong), 1, "{}", stderr(&wrong));

    let done = bed.run(&["recover", "--confirm", &present]);
    assert_eq!((exit(&done), done.stdout), (0, format!("{}\n", "ab".repeat(16)).into_bytes()));
    assert_eq!(
        bed.json(&["recover", "--confirm", &present]),
        json!({
            "former_cluster_id": present, "cluster_id": "ab".repeat(16), "revision": 3, "keys": 2,
            "last_log_index": 12, "empty_keyspaces": [], "silent_shards": [],
            "staleness_ms": null
        })
    );

    let three = Bed::new(3).await;
    let many = three.run(&["recover", "--confirm", &present]);
    assert_eq!(exit(&many), 2);
    assert!(stderr(&many).contains("--endpoints"), "{}", stderr(&many));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bench_report_is_one_line_of_json() {
    let bed = Bed::new(1).await;
    let bench =
        ["bench", "--clients", "2", "--warm-up", "1ms", "--duration", "50ms", "--output", "json"];
    let output = eventually("a run with operations", PATIENCE, async || match bed.run(&bench) {
        output if exit(&output) == 0 => Ok(output),
        output => Err(stderr(&output)),
    })
    .await;
    let line = String::from_utf8(output.stdout).unwrap();
    assert_eq!(line.lines().count(), 1, "{line}");
    let report: Value = serde_json::from_str(&line).unwrap();
    assert!(report["operations"].as_u64().unwrap() > 0, "{line}");
    assert_eq!(bed.cluster.entries().keys(), 0, "its keys are gone");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dump_names_the_keyspaces_that_it_leaves_out() {
    let bed = Bed::new(1).await;
    for name in ["3", "empty", "named"] {
        bed.ok(&["keyspace", "create", name]);
    }
    for name in ["default", "3", "named"] {
        bed.ok(&["set", "key", "value", "--keyspace", name]);
    }
    for (arguments, part) in [
        (&["dump"][..], "dump: the keyspace 3 with 1 key, the keyspace named with 1 key; use"),
        (
            &["dump", "--output", "json"],
            r#"{"warning":{"message":"not in this dump: the keyspace 3"#,
        ),
        (&["dump", "--redis", "--keyspace", "3"], "no SELECT; pipe them to redis-cli -n 3"),
        (&["dump", "--redis", "--all"], "dump: the keyspace named with 1 key; Redis has only"),
    ] {
        let output = bed.run(arguments);
        assert!(exit(&output) == 0 && stderr(&output).contains(part), "{output:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_that_the_cluster_refuses_is_named_and_stops_no_other() {
    use larder::{
        backup::{Head, KeyspaceHead, Writer, key_parts},
        state::{Found, LogPosition, Machine, Query, Stamp, Ttl, ValueType},
    };
    // Apply checks no limit, so this state has a value that no cluster takes.
    let set = |(key, bytes): (&'static str, usize)| Operation::Set {
        key: key.into(),
        value: vec![0; bytes].into(),
        value_type: ValueType::String,
        condition: Default::default(),
        ttl: Ttl::Never,
        return_previous: false,
    };
    let sets = [("a", 1), ("large", state::MAX_VALUE_BYTES + 1), ("z", 1)].map(set);
    let commands = [Operation::Open].into_iter().chain(sets).map(state::Command::new).collect();
    let (mut machine, stamp) = (Machine::new(), Stamp::default());
    machine.apply(LogPosition::default(), &stamp, commands);
    let Found::Everything(all, _) = machine.read(&Query::Everything).found else { panic!() };
    let (name, policy) = ("default".into(), "allkeys".into());
    let keyspaces = vec![KeyspaceHead { name, policy, ..KeyspaceHead::default() }];
    let mut backup = Vec::new();
    let mut writer = Writer::begin(&mut backup, &Head { keyspaces, ..Head::default() }).unwrap();
    key_parts(0, all[0].1.clone(), 0).for_each(|part| writer.keys(&part).unwrap());
    writer.finish().unwrap();

    let bed = Bed::new(1).await;
    let output = bed.feed(&["restore", "-", "--lower-revision", "--output", "json"], &backup);
    assert_eq!(exit(&output), 3, "{output:?}");
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!((&report["restored"], &report["skipped"][0]["key"]), (&json!(2), &json!("large")));
    let again = bed.feed(&["restore", "-", "--lower-revision"], &backup);
    assert!(stderr(&again).contains("skipped large of the keyspace default"), "{again:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_load_says_that_the_keyspace_has_evicted_keys() {
    let bed = Bed::new(1).await;
    bed.ok(&["keyspace", "create", "small", "--max-memory", "1MiB", "--policy", "allkeys"]);
    let line = |key| format!("{}\n", json!({ "key": key, "value": "x".repeat(300_000) }));
    let input = ["a", "b", "c", "d", "e"].map(line).concat();
    let output = bed.feed(&["load", "-", "--keyspace", "small"], input.as_bytes());
    assert!(exit(&output) == 0 && stderr(&output).contains("has evicted 2 keys"), "{output:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_load_takes_scores_as_numbers() {
    let bed = Bed::new(1).await;
    let members = [
        r#"{"value":"score","score":12.5}"#,
        r#"{"score" : -3e2 ,"value":"\"score\":1"}"#,
        r#"{"value":"exact","score":0.21291890726713458}"#,
        r#"{"value":"text","score":"inf"}"#,
    ];
    let line = format!(r#"{{"key":"k","sorted_set":[{}]}}"#, members.join(","));
    let output = bed.feed(&["load", "-"], line.as_bytes());
    assert_eq!(exit(&output), 0, "{output:?}");
    let found = String::from_utf8(bed.feed(&["get", "k"], b"").stdout).unwrap();
    assert_eq!(found, "\"score\":1: -300\nexact: 0.21291890726713458\nscore: 12.5\ntext: inf\n");
}

/// A cluster whose max memory of 1 MiB is full, and whose database 1 has only a lock.
async fn full_cache_with_a_lock() -> Bed {
    let bed = Bed::new(1).await;
    bed.ok(&["limits", "set", "--max-memory", "1MiB"]);
    bed.cluster.insert("key", vec![0; (1 << 20) - 3 - ENTRY_OVERHEAD_BYTES as usize]);
    let lock = Operation::Lock { name: "lock".into(), ttl_ms: 60_000, queue: false };
    let keyspace = database_id("1").unwrap();
    bed.cluster.cache.behind_its_back(state::Command { keyspace, ..state::Command::new(lock) });
    assert!(has_lock(&bed));
    bed
}

fn has_lock(bed: &Bed) -> bool {
    let machine = bed.cluster.cache.machine.lock().unwrap();
    let (keyspace, kind) = (machine.resolve("1").unwrap(), state::LeaseKind::Lock);
    let found = machine.read(&state::Query::Claim { keyspace, kind, name: "lock".into() }).found;
    matches!(found, state::Found::Claim { claim: Some(_), .. })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn creating_a_keyspace_that_cannot_fit_changes_nothing() {
    let bed = full_cache_with_a_lock().await;
    let before = bed.json(&["keyspace", "list"]);
    for name in ["1", "2", "new"] {
        let refused = bed.run(&["keyspace", "create", name, "--max-memory", "2MiB", "--evict"]);
        assert_eq!(exit(&refused), 1);
        assert!(has_lock(&bed), "{name}");
        assert_eq!(bed.json(&["keyspace", "list"]), before, "{name}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn creating_a_keyspace_keeps_an_adopted_lock_if_its_last_step_fails() {
    for (code, reason) in [
        (Code::FailedPrecondition, "CAPS_TOO_LARGE"),
        (Code::InvalidArgument, "INVALID"),
        (Code::PermissionDenied, "PERMISSION_DENIED"),
    ] {
        let bed = full_cache_with_a_lock().await;
        bed.cluster.nodes[0].fail([Fault::None, Fault::None, Fault::Refuse(code, reason, "NO")]);
        let settings = ["--max-memory", "64KiB", "--policy", "allkeys", "--evict"];
        let failed = bed.run(&[&["keyspace", "create", "1"], &settings[..]].concat());
        assert!(exit(&failed) == 1 && has_lock(&bed), "{reason}");
        let said = stderr(&failed);
        assert!(said.contains("larder keyspace set 1 --max-memory SIZE --evict"), "{said}");
        bed.ok(&["keyspace", "set", "1", "--max-memory", "64KiB", "--evict"]);
        assert!(has_lock(&bed));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dry_run_of_an_import_fails_if_it_cannot_read_the_limit_for_values() {
    let (source, bed) = (Cluster::start(1, 0).await, Bed::new(1).await);
    source.cache.behind_its_back(state::Command::new(Operation::SetValueLimit(8 << 20)));
    source.insert("large", vec![0; 2 << 20]);
    let url = format!("redis://{}", source.nodes[0].server.redis_address);
    let informed = bed.run(&["import", "--dry-run", &url]);
    assert_eq!(exit(&informed), 3, "{}", stderr(&informed));

    bed.cluster.nodes[0].fail([Fault::Refuse(Code::PermissionDenied, "PERMISSION_DENIED", "NO")]);
    let failed = bed.run(&["import", "--dry-run", &url]);
    let said = stderr(&failed);
    assert!(exit(&failed) == 1 && said.contains("cannot read the limit for values"), "{said}");
}
