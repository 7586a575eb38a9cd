//! `larder bench` during a failover: the load continues at the new leader, and the report shows the
//! gap.

use std::{fs::File, process::Stdio, time::Duration};

use serde_json::Value;

use crate::harness::{Cluster, Node, Options, assert_in_time, eventually, larder, said, timed_out};

#[tokio::test(flavor = "multi_thread")]
async fn the_load_follows_the_leader_and_the_report_shows_the_gap() {
    let mut cluster = Cluster::start(&Options::default()).await;
    let leader = cluster.leader().await;
    let endpoints: Vec<_> = cluster.nodes.iter().map(Node::endpoint).collect();
    let (log, picture) = (cluster.home().join("bench.log"), cluster.home().join("failover.svg"));
    let mut command = larder();
    command
        .args([
            "bench",
            "--clients",
            "8",
            "--duration",
            "12s",
            "--warm-up",
            "100ms",
            "--output",
            "json",
        ])
        .args(["--endpoints", &endpoints.join(","), "--timeline"])
        .arg(&picture)
        .stdout(Stdio::piped())
        .stderr(File::create(&log).unwrap());
    let bench = command.spawn().unwrap();
    eventually("a measured second", Duration::from_secs(30), async || {
        let log = std::fs::read_to_string(&log).unwrap();
        // The end of the last line may still be missing, and with it the word "warm-up".
        let (whole, _) = log.rsplit_once('\n').unwrap_or_default();
        let measured =
            whole.lines().any(|line| line.contains("ops/s") && !line.contains("warm-up"));
        if measured { Ok(()) } else { Err(log) }
    })
    .await;
    cluster.nodes[leader].kill();
    let output = tokio::task::spawn_blocking(|| bench.wait_with_output().unwrap()).await.unwrap();
    let said = std::fs::read_to_string(&log).unwrap();
    assert!(output.status.success(), "{said}");
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    println!("longest gap {} ms", report["longest_gap_ms"]);
    // No voter elects another leader before the old leader's lease has ended.
    let (gap, at) =
        (report["longest_gap_ms"].as_f64().unwrap(), report["longest_gap_at_s"].as_f64().unwrap());
    assert!(gap >= 100.0, "a gap of {gap} ms at {at} s\n{said}");
    // A stall of the machine, at the start or at the end, can be longer than the failover.
    if at < 0.9 {
        timed_out(format!("a gap of {gap} ms at {at} s, before the kill\n{said}"));
    }
    assert_in_time("the failover", Duration::from_secs_f64(gap / 1e3), Duration::from_secs(10));
    let after = at + gap / 1e3 + 1.0;
    let seconds = report["timeline"].as_array().unwrap();
    let went_on = |second: &Value| {
        second["at_s"].as_f64().unwrap() > after && second["ops_per_s"].as_f64().unwrap() > 0.0
    };
    if !seconds.iter().any(went_on) {
        timed_out(format!("nothing was done after the gap\n{said}"));
    }
    assert!(seconds.iter().any(|second| second["errors"].as_u64().unwrap() > 0), "{said}");
    let picture = std::fs::read_to_string(picture).unwrap();
    assert!(picture.contains(&format!("no reply for {gap:.0} ms")), "{picture}");
}

#[tokio::test(flavor = "multi_thread")]
async fn redis_clients_are_measured_with_tls_and_a_token() {
    let home = tempfile::tempdir().unwrap();
    let keys = home.path().join("keys");
    let made = larder().arg("init-keys").arg(&keys).output().unwrap();
    assert!(made.status.success(), "{}", said(&made));
    let cluster = Cluster::start(&Options::with("--keys-dir", keys.display())).await;
    let bench = async |kind: u16, flags: &str| {
        let endpoints: Vec<_> = cluster.nodes.iter().map(|node| node.socket(kind)).collect();
        let mut command = larder();
        command
            .args(["bench", "--protocol", "redis", "--endpoints", &endpoints.join(",")])
            .args("--clients 4 --keys 100 --warm-up 50ms --duration 2s".split(' '))
            .args(flags.split_whitespace())
            .args(["--output", "json", "--keys-dir"])
            .arg(&keys);
        tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap()
    };
    for flags in [
        "--workload mixed",
        "--workload mixed --mode batch --batch 32 --connections 2",
        "--workload get --mode pipeline --depth 16",
    ] {
        let output = bench(3, flags).await;
        assert!(output.status.success(), "{flags}: {}", said(&output));
        let report: Value = serde_json::from_slice(&output.stdout).unwrap();
        let (done, errors) = (report["operations"].as_u64().unwrap(), &report["errors"]);
        assert!(done > 0 && errors.as_object().unwrap().is_empty(), "{flags}: {report}");
    }
    let refused = bench(0, "").await;
    assert!(!refused.status.success() && said(&refused).contains("Redis port"), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_run_evicts_no_key_of_others_unless_it_is_told_to() {
    let cluster = Cluster::start(&Options { nodes: 1, ..Options::default() }).await;
    let run = async |kind: u16, arguments: &str| {
        let mut command = larder();
        command.args(arguments.split(' ')).args(["--endpoints", &cluster.nodes[0].socket(kind)]);
        tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap()
    };
    for arguments in
        ["limits set --max-memory 2MiB", "keyspace create other --max-memory 1MiB", "set mine kept"]
    {
        assert!(run(0, arguments).await.status.success(), "{arguments}");
    }
    let bench = "bench --workload get --clients 2 --value-size 1024 --warm-up 1ms --duration 500ms";
    for (kind, protocol) in [(0, "grpc"), (3, "redis")] {
        let refused = run(kind, &format!("{bench} --protocol {protocol} --keys 2000")).await;
        assert_eq!(refused.status.code(), Some(3), "{}", said(&refused));
        assert!(said(&refused).contains("use at most --keys 922"), "{}", said(&refused));
        let fitting = run(kind, &format!("{bench} --protocol {protocol} --keys 922")).await;
        assert!(fitting.status.success(), "{}", said(&fitting));
    }
    // Each of them would fit alone.
    let [grpc, redis] =
        ["grpc", "redis"].map(|name| format!("{bench} --protocol {name} --keys 900"));
    let (a, b, c, d) = tokio::join!(run(0, &grpc), run(0, &grpc), run(3, &redis), run(3, &redis));
    for output in [a, b, c, d] {
        let is_refused = output.status.code() == Some(3) && said(&output).contains("--evict");
        assert!(output.status.success() || is_refused, "{}", said(&output));
    }
    let left = String::from_utf8(run(0, "scan").await.stdout).unwrap();
    assert!(!left.contains("-run-"), "a reservation is left: {left}");
    assert_eq!(run(0, "get mine").await.stdout, b"kept\n");
    let forced = run(0, &format!("{bench} --keys 2000 --evict")).await;
    assert!(!said(&forced).contains("nothing was written"), "{}", said(&forced));
    // Under the default policy, the keys of a run that overflows must evict each other.
    for (kind, protocol) in [(0, "grpc"), (3, "redis")] {
        let writes = bench.replace("get", "mixed");
        let line = format!("{writes} --protocol {protocol} --keys 2000 --evict --output json");
        let report: serde_json::Value =
            serde_json::from_slice(&run(kind, &line).await.stdout).unwrap();
        assert!(report["servers"]["evictions"].as_u64() > Some(500), "{report}");
    }
    assert_eq!(run(0, "get mine").await.stdout, b"kept\n");
}
