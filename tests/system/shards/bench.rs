//! `larder bench` runs each workload by both protocols on another shard, and explains its result.

use std::{
    fs,
    process::{Child, Stdio},
};

use larder::proto::v1 as pb;
use serde_json::Value;
use tokio::task::spawn_blocking;

use super::support::*;
use crate::harness::{Installation, PATIENCE, eventually, larder, said, signal};

const SHORT: &str = "--clients 4 --warm-up 50ms --duration 500ms --output json";

/// Runs the command through shard 0. Returns its exit code, its report and its messages.
async fn bench(all: &Installation, arguments: &str) -> (Option<i32>, Value, String) {
    let mut command = larder();
    command.args(["--endpoints", &all.node(0).endpoint(), "bench"]);
    command.args(arguments.split(' ')).args(SHORT.split(' '));
    let output = spawn_blocking(move || command.output().unwrap()).await.unwrap();
    (
        output.status.code(),
        serde_json::from_slice(&output.stdout).unwrap_or_default(),
        said(&output),
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn each_workload_runs_in_a_keyspace_of_another_shard_and_leaves_no_key() {
    let all = two_shards().await;
    all.at(0).call(set("1", "mine", "kept")).await.unwrap();
    let redis = format!("redis://{}/1", all.node(1).socket(3));
    for (workload, requests) in [
        ("ycsb-a", &["get", "set"][..]),
        ("ycsb-c", &["get"]),
        ("cache", &["get", "miss and fill"]),
        ("counter", &["increment"]),
        ("rate-limit", &["increment"]),
        ("rate-limit --mode pipeline --depth 3", &["increment"]),
        ("queue", &["pop", "push"]),
        ("queue --batch 4", &["batch"]),
    ] {
        for place in ["--keyspace 1", &redis] {
            let keys = if workload == "cache" { 5000 } else { 20 };
            let arguments = format!("{place} --keys {keys} --workload {workload}");
            let (code, report, said) = bench(&all, &arguments).await;
            let kinds = report["latency_ms_by_request"].as_object().into_iter().flatten();
            assert!(
                code == Some(0) && kinds.map(|kind| kind.0).eq(requests),
                "{arguments}: {said}"
            );
            assert_eq!(report["misses"] != 0, workload == "cache", "{arguments}: {said}");
            let [node] = &report["servers"]["nodes"].as_array().unwrap()[..] else {
                panic!("{said}")
            };
            assert!(node["cpu"].as_f64() > Some(0.0) && said.contains("bottleneck: "), "{said}");
            assert_eq!(node["commands_per_entry"].is_f64(), workload != "ycsb-c", "{said}");
            if workload == "ycsb-c" {
                // The key, the value, and what each key costs besides.
                assert_eq!(report["servers"]["bytes_per_key"], 16 + 1000 + 96, "{said}");
                assert_eq!(report["servers"]["hit_ratio"], 1.0, "{said}");
            }
        }
    }
    assert_eq!(dump(&all.at(0), "1").await.len(), 1);
    assert_eq!(keyspace(&all.at(0), "default").await.keys, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn mistakes_name_their_cause_before_the_run() {
    let all = two_shards().await;
    let redis = all.node(0).socket(3);
    for (arguments, cause) in [
        ("--keyspace missing".to_owned(), "there is no keyspace"),
        ("--report /nowhere/report.json".into(), "cannot write /nowhere"),
        ("--workload cache --batch 2".into(), "use the mode unary"),
        (format!("redis://{redis}/16"), "DB index is out of range"),
        (format!("redis://{redis} --keyspace jobs"), "whose names are numbers"),
        (format!("redis://me:secret@{redis}"), &redis),
    ] {
        let (code, _, said) = bench(&all, &arguments).await;
        assert!(code != Some(0) && said.contains(cause), "{arguments}: {said}");
        assert!(!said.contains("ops/s") && !said.contains("secret"), "{arguments}: {said}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_search_reports_its_best_step_and_draws_all() {
    let (all, home) = (two_shards().await, tempfile::tempdir().unwrap());
    let chart = home.path().join("search.svg");
    let arguments = format!("--max-p99 400ms --max-in-flight 64 --chart {}", chart.display());
    let (code, report, said) = bench(&all, &arguments).await;
    let (search, steps) = (&report["search"], report["search"]["steps"].as_array().unwrap());
    assert!(steps.iter().any(|step| step["passed"] == false), "{said}");
    assert_eq!(fs::read_to_string(chart).unwrap().matches("<circle").count(), 2 * steps.len());
    // On a very busy machine, no rate is fast enough.
    assert_eq!(code, Some(if search["rate"].is_null() { 3 } else { 0 }), "{said}");
    assert_eq!(report["conditions"]["pacing"]["rate"], search["rate"], "{said}");
    let (code, report, said) = bench(&all, "--max-p99 1ns").await;
    let verdict = report["servers"]["verdict"].as_str().unwrap();
    assert!(code == Some(3) && verdict.contains("at 10 requests per second"), "{said}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_signal_ends_a_run_with_its_report() {
    let (all, home) = (two_shards().await, tempfile::tempdir().unwrap());
    let (log, file) = (home.path().join("log"), home.path().join("report.json"));
    let mut command = larder();
    command.args(["--endpoints", &all.node(0).endpoint(), "bench", "--clients", "2"]);
    command.args(["--warm-up", "0s", "--duration", "2m", "--report"]).arg(&file);
    let run =
        command.stdout(Stdio::piped()).stderr(fs::File::create(&log).unwrap()).spawn().unwrap();
    eventually("a measured second", PATIENCE, async || {
        ensure(fs::read_to_string(&log).unwrap().contains("ops/s"), "none")
    })
    .await;
    signal("INT", run.id());
    let output = spawn_blocking(|| run.wait_with_output().unwrap()).await.unwrap();
    assert!(
        output.status.code() == Some(130) && text(&output.stdout).contains("p99.9"),
        "{output:?}"
    );
    let report: Value = serde_json::from_slice(&fs::read(file).unwrap()).unwrap();
    assert!(report["measured_s"].as_f64() < Some(100.0) && report["operations"] != 0, "{report}");
    assert_eq!(keyspace(&all.at(0), "default").await.keys, 0);
}

/// Shards that also have the port for Redis Cluster clients.
async fn with_cluster_ports(sizes: &[usize]) -> Installation {
    let mut all = Installation::prepare(sizes, &[]);
    for node in all.nodes_mut() {
        let address = node.socket(4);
        node.args.extend(["--redis-cluster-addr".into(), address]);
    }
    all.started().await
}

/// Runs until the report passes a check: on a busy machine, a node may reply too late for one run.
async fn bench_until(all: &Installation, arguments: &str, check: impl Fn(&Value) -> bool) {
    eventually(arguments, PATIENCE, async || {
        let (code, report, said) = bench(all, arguments).await;
        ensure(code == Some(0) && !said.contains("keys are left") && check(&report), said)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_spread_keyspace_is_loaded_and_measured_on_all_shards_without_an_eviction() {
    let all = with_cluster_ports(&[1, 1]).await;
    all.spread("default").await;
    cli(all.node(0), &["limits", "set", "--max-memory", "4MiB"]).await;
    cli(all.node(0), &["keyspace", "create", "other", "--max-memory", "3MiB", "--shard", "1"])
        .await;
    fill(&all.at(0), "default", 300).await;
    eventually("the counts of both shards", PATIENCE, async || {
        let sums = keyspace(&all.at(0), "default").await;
        ensure((sums.keys, sums.effective_cap_bytes) == (300, 5 << 20), format!("{sums:?}"))
    })
    .await;
    let [plain, cluster] = [3, 4].map(|port| format!("redis://{}", all.node(0).socket(port)));
    let targets = ["--protocol grpc", &cluster, &plain];
    for target in targets {
        // These keys fit into the sum of both shards, but their half does not fit on shard 1.
        let (code, _, said) = bench(&all, &format!("{target} --workload ycsb-c --keys 2000")).await;
        assert!(code == Some(3) && said.contains("on one shard"), "{target}: {said}");
    }
    for target in targets {
        let is_fitted =
            |report: &Value| report["conditions"]["workload"]["keys"].as_u64() < Some(800);
        bench_until(&all, &format!("{target} --workload ycsb-c"), is_fitted).await;
    }
    let has_both_shards = |report: &Value| {
        let nodes = report["servers"]["nodes"].as_array().unwrap().iter();
        let busy = nodes.filter(|node| {
            node["commands_per_entry"].is_f64() && node["cpu_us_per_operation"].is_f64()
        });
        let target = report["conditions"]["target"].as_str().unwrap();
        let is_direct = [0, 4].iter().any(|port| target.contains(&all.node(1).socket(*port)));
        busy.count() == 2 && is_direct && report["errors"].as_object().unwrap().is_empty()
    };
    for target in &targets[..2] {
        for workload in ["rate-limit", "mixed --batch 8", "mixed --mode pipeline --depth 8"] {
            let arguments = format!("{target} --keys 50 --workload {workload}");
            bench_until(&all, &arguments, has_both_shards).await;
        }
    }
    let entries = dump(&all.at(0), "default").await;
    assert_eq!(entries.iter().filter(|entry| entry.key.starts_with(b"key-")).count(), 300);
}

/// Kills a run when its test ends.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_run_on_the_cluster_port_follows_moved_and_a_failover() {
    let (mut all, home) = (with_cluster_ports(&[3]).await, tempfile::tempdir().unwrap());
    let logs = ["unary", "batch", "pipeline"].map(|mode| (mode, home.path().join(mode)));
    let socket = all.node(0).socket(4);
    let mut runs = Vec::new();
    for (mode, log) in &logs {
        let mut command = larder();
        command.args(["bench", &format!("redis://{socket}"), "--mode", mode]);
        command.args("--keys 20 --clients 1 --warm-up 0s --duration 10m".split(' '));
        // A busy node may be missing from CLUSTER NODES.
        let start = eventually("a run that knows all nodes", PATIENCE, async || {
            command.stdout(Stdio::null()).stderr(fs::File::create(log).unwrap());
            let mut run = Running(command.spawn().unwrap());
            let said = eventually("its first second", PATIENCE, async || {
                let said = fs::read_to_string(log).unwrap();
                let has_ended = run.0.try_wait().unwrap().is_some();
                ensure(has_ended || said.contains("ops/s"), &said).map(|()| said)
            })
            .await;
            let knows_all = all.nodes().all(|node| said.contains(&node.socket(4)));
            ensure(knows_all && said.contains("ops/s"), said).map(|()| run)
        });
        runs.push(start.await);
    }
    let all_work = async || {
        let seen = logs.each_ref().map(|(_, log)| fs::read_to_string(log).unwrap().lines().count());
        for ((mode, log), seen) in logs.iter().zip(seen) {
            eventually(&format!("a second of {mode} without errors"), PATIENCE, async || {
                let log = fs::read_to_string(log).unwrap();
                let works = |line: &str| line.ends_with(" 0 errors") && !line.contains(" 0 ops/s");
                ensure(log.lines().skip(seen + 1).any(works), &log)
            })
            .await;
        }
    };
    all_work().await;
    eventually("another leader", PATIENCE, async || {
        all.at(0).call(pb::TransferLeaderRequest::default()).await?;
        Ok(())
    })
    .await;
    all_work().await;
    let leader = all.shards[0].leader().await;
    all.shards[0].nodes[leader].kill();
    all_work().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missed_rate_is_no_success() {
    let all = Installation::start(&[1]).await;
    let (code, report, said) = eventually("a run with a reply", PATIENCE, async || {
        let done = bench(&all, "--rate 50000 --max-in-flight 1 --timeout 20s").await;
        let has_both =
            done.1["operations"] != 0 && done.1["errors"]["overload"].as_u64() > Some(999);
        ensure(has_both, &done.2).map(|()| done)
    })
    .await;
    assert!(code == Some(3) && said.contains("the rate was not reached"), "{said}");
    assert!(report["rate_reached"] == false && report["servers"]["bottleneck"] != "none", "{said}");
    assert!(report["latency_ms"]["p90"].as_f64() >= Some(19_000.0), "unsent requests: {said}");
}
