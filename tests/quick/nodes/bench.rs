//! `larder bench` loads real nodes as the libraries do, and leaves nothing behind.

use std::{
    process::{Command, Output, Stdio},
    time::Duration,
};

use larder::bench::{
    self, Distribution, LarderOptions, Mode, Pacing, ReadConsistency, Sessions, Workload,
    WorkloadKind,
};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio_util::sync::CancellationToken;

use crate::harness::{Cluster, Node, Options, PATIENCE, eventually, larder, only, said, signal};

const GRPC: u16 = 0;
const REDIS: u16 = 3;

/// Its limit for values is 8 MiB.
async fn one_node() -> Cluster {
    Cluster::start(&Options { nodes: 1, ..Options::with("--memory-limit", "512Mi") }).await
}

fn command(cluster: &Cluster, port: u16, arguments: &str) -> Command {
    let endpoints: Vec<_> = cluster.nodes.iter().map(|node| node.socket(port)).collect();
    let mut command = larder();
    command.args(arguments.split(' ')).args(["--timeout=60s", "--endpoints", &endpoints.join(",")]);
    command.args((port == REDIS).then_some("--protocol=redis"));
    command
}

async fn run(cluster: &Cluster, port: u16, arguments: &str) -> Output {
    let mut command = command(cluster, port, arguments);
    tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap()
}

async fn json(cluster: &Cluster, arguments: &str) -> Value {
    let output = run(cluster, GRPC, &format!("{arguments} --output json")).await;
    serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{}", said(&output)))
}

/// Repeats a run until the count at `pointer` is above 0, which a busy host may prevent. No run may
/// have an error.
async fn report(cluster: &Cluster, port: u16, flags: &str, pointer: &str) -> Value {
    let arguments = format!("bench {flags} --warm-up 0s --duration 500ms --output json");
    eventually(pointer, PATIENCE, async || {
        let output = run(cluster, port, &arguments).await;
        let report: Value =
            serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{}", said(&output)));
        assert_eq!(report["errors"], serde_json::json!({}), "{flags}: {}", said(&output));
        let count = report.pointer(pointer).and_then(Value::as_u64);
        if count > Some(0) { Ok(report) } else { Err(said(&output)) }
    })
    .await
}

async fn assert_nothing_is_left(cluster: &Cluster) {
    assert_eq!(run(cluster, GRPC, "scan").await.stdout, b"");
    assert_eq!(json(cluster, "session list").await["sessions"], serde_json::json!([]));
}

#[tokio::test(flavor = "multi_thread")]
async fn each_connection_writes_in_a_session_that_a_signal_closes() {
    let cluster = one_node().await;
    let arguments = "bench --exactly-once --clients 4 --connections 2 --warm-up 0s --duration 1h";
    let mut bench = command(&cluster, GRPC, arguments);
    let bench = bench.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    eventually("two sessions with outcomes", PATIENCE, async || {
        let listed = json(&cluster, "session list").await;
        let sessions = listed["sessions"].as_array().unwrap().iter();
        let used = sessions.filter(|session| session["outcomes"].as_u64() > Some(0)).count();
        if used == 2 { Ok(()) } else { Err(listed.to_string()) }
    })
    .await;
    kill_process(Pid::from_child(&bench), Signal::INT).unwrap();
    let output = tokio::task::spawn_blocking(|| bench.wait_with_output().unwrap()).await.unwrap();
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(report.contains("exactly-once writes"), "{report}");
    assert_nothing_is_left(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_kind_of_write_runs_in_a_session() {
    let cluster = one_node().await;
    for flags in [
        "--workload ycsb-a --keys 100",
        "--workload queue",
        "--workload lock",
        "--workload rate-limit --batch 8",
        // More writes than a session may have in flight.
        "--workload counter --clients 300 --connections 1",
    ] {
        let report =
            report(&cluster, GRPC, &format!("--exactly-once {flags}"), "/operations").await;
        assert_eq!(report["conditions"]["workload"]["exactly_once"], true);
    }
    assert_nothing_is_left(&cluster).await;
}

/// Runs a workload on one key in sessions, and ends the leader. No request may fail.
async fn with_a_failover(kind: WorkloadKind, end: fn(&mut Node)) -> (Cluster, bench::Report) {
    with_an_ended_node(kind, false, end).await
}

/// With `spread`, each node has a connection, and a follower ends instead.
async fn with_an_ended_node(
    kind: WorkloadKind,
    spread: bool,
    end: fn(&mut Node),
) -> (Cluster, bench::Report) {
    let mut cluster = Cluster::start(&Options::default()).await;
    let how = LarderOptions {
        endpoints: cluster.nodes.iter().map(Node::endpoint).collect(),
        keyspace: String::new(),
        connections: if spread { 3 } else { 2 },
        spread,
        consistency: ReadConsistency::Linearizable,
        timeout: PATIENCE,
        keys: None,
    };
    let workload = Workload {
        kind,
        get_ratio: 0.5,
        keys: 1,
        prefix: "key-".into(),
        distribution: Distribution::Uniform,
        value_bytes: 0,
        mode: Mode::Unary,
        exactly_once: true,
        sets_ttl: false,
        seed: 1,
    };
    let options = bench::Options {
        target: String::new(),
        workload,
        pacing: Pacing::Closed,
        clients: 16,
        warm_up: Duration::ZERO,
        duration: Duration::from_secs(3600),
        timeout: PATIENCE,
    };
    let leader = cluster.leader().await;
    let follower = only(&cluster.nodes[(leader + 1) % 3]);
    let grows = async || {
        let mut first = None;
        eventually("100 more log entries", PATIENCE, async || {
            let now = follower.status().await.map_err(|error| error.to_string())?.applied_index;
            if now >= *first.get_or_insert(now) + 100 { Ok(()) } else { Err(now.to_string()) }
        })
        .await;
    };
    let sessions = Sessions::open(&bench::connect(&how).await.unwrap().connections).await.unwrap();
    let (stop, on_progress) = (CancellationToken::new(), &mut |_: &bench::Progress| {});
    let failover = async {
        grows().await;
        end(&mut cluster.nodes[if spread { (leader + 2) % 3 } else { leader }]);
        grows().await;
        stop.cancel();
    };
    let load = bench::drive_until(&sessions.connections, &options, on_progress, &stop);
    let report = tokio::join!(load, failover).0.unwrap().unwrap();
    assert!(report.errors.is_empty(), "{report}");
    (cluster, report)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "it is slow; the long run has it"]
async fn no_increment_in_a_session_is_lost_or_repeated_when_the_leader_dies() {
    let (cluster, report) = with_a_failover(WorkloadKind::Counter, Node::kill).await;
    let get = format!("get {}", report.conditions.workload.key(0));
    let counter = String::from_utf8(run(&cluster, GRPC, &get).await.stdout).unwrap();
    assert_eq!(counter.trim(), report.latency_ms.count.to_string(), "{report}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "it is slow; the long run has it"]
async fn clients_in_a_session_keep_waiting_for_a_lock_when_the_leader_dies() {
    with_a_failover(WorkloadKind::Lock, Node::kill).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "it is slow; the long run has it"]
async fn writes_in_a_session_leave_a_leader_that_hangs() {
    with_a_failover(WorkloadKind::Counter, |leader| signal("STOP", leader.pid())).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "it is slow; the long run has it"]
async fn spread_reads_and_writes_leave_a_follower_that_dies_or_hangs() {
    with_an_ended_node(WorkloadKind::Mixed, true, Node::kill).await;
    with_an_ended_node(WorkloadKind::Counter, true, |node| signal("STOP", node.pid())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_report_warns_where_its_figures_mislead() {
    let cluster = one_node().await;
    run(&cluster, GRPC, "keyspace create small --max-memory 1MiB").await;
    let warns = async |flags: &str, text: &str| {
        let report = report(&cluster, GRPC, flags, "/operations").await;
        report["warnings"].to_string().contains(text)
    };
    assert!(warns("--workload cache --clients 4", "no fill lease").await);
    assert!(!warns("--workload cache --clients 4 --exactly-once", "no fill lease").await);
    assert!(warns("--rate 20", "do not extrapolate").await);
    assert!(warns("--keyspace small --keys 100000 --clients 4", "measures evictions").await);
    let cache = "--workload cache --keyspace small --keys 1000000 --clients 4 --evict";
    assert!(warns(cache, "measures evictions").await);
    assert!(!warns("--keyspace small --keys 100 --clients 4", "measures evictions").await);
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_wait_for_one_lock_and_release_it() {
    let cluster = one_node().await;
    for port in [GRPC, REDIS] {
        // The release of a lock that another client holds would be an error.
        let report =
            report(&cluster, port, "--workload lock --keys 1 --clients 4", "/misses").await;
        let locks = &report["latency_ms_by_request"]["lock and unlock"]["count"];
        assert!(locks.as_u64() > Some(1), "{report}");
    }
    assert_nothing_is_left(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn values_may_be_as_large_as_the_cluster_allows() {
    let cluster = one_node().await;
    for port in [GRPC, REDIS] {
        let refused = run(&cluster, port, "bench --value-size 8388609").await;
        assert_eq!(refused.status.code(), Some(2), "{}", said(&refused));
        assert!(said(&refused).contains("at most --value-size 8388608"), "{}", said(&refused));
        let flags = "--workload get --value-size 8MiB --keys 1 --clients 1";
        let report = report(&cluster, port, flags, "/latency_ms/count").await;
        assert_eq!(report["misses"], 0, "{report}");
        assert!(report["servers"]["bytes_per_key"].as_f64() >= Some(8_388_608.0), "{report}");
    }
    assert_nothing_is_left(&cluster).await;
}
