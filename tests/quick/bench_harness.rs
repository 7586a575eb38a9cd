//! The load harness: the seed determines the load, latencies are those of a waiting client, and the
//! reports add up.

#[path = "../../benches/compare/bars.rs"]
mod bars;
#[path = "../../benches/compare/http.rs"]
mod http;
#[path = "../../benches/compare/ratio.rs"]
mod ratio;

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use crate::fake::{Cluster, Fault, support::MachineCache};
use bytes::Bytes;
use clap::Parser as _;
use larder::{
    bench::{
        Distribution, ErrorKind, GrpcConnection, GrpcMethod, LarderOptions, Mode, Operation,
        Options, Pacing, ReadConsistency, Report, Source, Target, Workload, WorkloadKind, connect,
        drive, load, run,
    },
    cmd::{Output, Printer},
    error::Error,
    proto::v1 as pb,
    service::Consistency,
    time::{Clock, SystemClock},
};
use larder_harness::{PATIENCE, eventually};
use tokio::{net::TcpListener, sync::watch};
use tonic::Code;

fn workload(kind: WorkloadKind) -> Workload {
    Workload {
        kind,
        get_ratio: 0.5,
        keys: 1000,
        prefix: "key-".into(),
        distribution: Distribution::Uniform,
        value_bytes: 100,
        mode: Mode::Unary,
        exactly_once: false,
        sets_ttl: false,
        seed: 7,
    }
}

fn options(workload: Workload, pacing: Pacing) -> Options {
    Options {
        target: "a test".into(),
        workload,
        pacing,
        clients: 4,
        warm_up: Duration::from_millis(20),
        duration: Duration::from_millis(200),
        timeout: Duration::from_secs(10),
    }
}

fn take(source: &Source, client: usize, count: usize) -> Vec<Operation> {
    let mut stream = source.stream(client);
    (0..count).map(|_| stream.next_operation()).collect()
}

fn key(operation: &Operation) -> Bytes {
    match operation {
        Operation::Set { key, .. } | Operation::Get { key } | Operation::Other(_, key, _) => {
            key.clone()
        }
    }
}

#[test]
fn a_stream_is_determined_by_workload_seed_and_client() {
    let source = || Source::new(workload(WorkloadKind::Mixed)).unwrap();
    let other_seed = Source::new(Workload { seed: 8, ..workload(WorkloadKind::Mixed) }).unwrap();
    let operations = take(&source(), 3, 500);
    assert_eq!(operations, take(&source(), 3, 500));
    assert_ne!(operations, take(&source(), 4, 500));
    assert_ne!(operations, take(&other_seed, 3, 500));
}

#[test]
fn the_mix_and_the_sizes_are_as_asked() {
    let operations = take(&Source::new(workload(WorkloadKind::Mixed)).unwrap(), 0, 10_000);
    let gets =
        operations.iter().filter(|operation| matches!(operation, Operation::Get { .. })).count();
    assert!((4_700..5_300).contains(&gets), "{gets} gets of 10,000 at a share of one half");
    for operation in &operations {
        assert_eq!(key(operation).len(), 16);
        if let Operation::Set { value, .. } = operation {
            assert_eq!(value.len(), 100);
        }
    }
    let only = |kind| take(&Source::new(workload(kind)).unwrap(), 0, 100);
    assert!(
        only(WorkloadKind::Set).iter().all(|operation| matches!(operation, Operation::Set { .. }))
    );
    assert!(
        only(WorkloadKind::Get).iter().all(|operation| matches!(operation, Operation::Get { .. }))
    );
}

#[test]
fn the_most_keys_still_have_names_of_their_own() {
    let most =
        Workload { keys: 1 << 30, prefix: "bench~abcd".into(), ..workload(WorkloadKind::Set) };
    most.validate().unwrap();
    let names = [0, 1 << 24, most.keys - 1].map(|number| most.key(number));
    assert_eq!(names, ["bench~abcd000000", "bench~abcd0g0000", "bench~abcdvvvvvv"]);
}

#[test]
fn zipf_prefers_few_keys_and_uniform_none() {
    let share_of_the_first = |distribution| {
        let source = Source::new(Workload { distribution, ..workload(WorkloadKind::Get) }).unwrap();
        let mut counts = BTreeMap::<Bytes, usize>::new();
        for operation in take(&source, 0, 20_000) {
            *counts.entry(key(&operation)).or_default() += 1;
        }
        let first = counts.get(&Bytes::from_static(b"key-000000000000")).copied().unwrap_or(0);
        (first, counts.len())
    };
    let (zipf_first, _) = share_of_the_first(Distribution::Zipf { theta: 0.99 });
    let (uniform_first, uniform_keys) = share_of_the_first(Distribution::Uniform);
    // The first key's share is 1 / H(1000, 0.99), about 13 %. A uniform choice draws it 20 times.
    assert!((2_000..3_400).contains(&zipf_first), "the first key was drawn {zipf_first} times");
    assert!(uniform_first < 60, "the first key was drawn {uniform_first} times");
    assert_eq!(uniform_keys, 1000);
}

#[test]
fn a_request_past_a_limit_gets_a_clear_error() {
    let base = || workload(WorkloadKind::Set);
    let wrong = [
        Workload { keys: 0, ..base() },
        Workload { keys: u64::MAX, ..base() },
        Workload { value_bytes: (64 << 20) + 1, ..base() },
        Workload { get_ratio: f64::NAN, ..base() },
        Workload { distribution: Distribution::Zipf { theta: -1.0 }, ..base() },
        Workload { distribution: Distribution::Zipf { theta: f64::INFINITY }, ..base() },
        Workload { mode: Mode::Batch { operations: 0 }, ..base() },
        Workload { mode: Mode::Batch { operations: 1024 }, value_bytes: 1 << 20, ..base() },
        Workload { mode: Mode::Pipeline { depth: 0 }, ..base() },
        Workload { mode: Mode::Pipeline { depth: 1025 }, ..base() },
    ];
    for workload in wrong {
        assert!(matches!(Source::new(workload.clone()), Err(Error::Invalid(_))), "{workload:?}");
    }
    for rate in [0.0, -1.0, f64::NAN, f64::INFINITY] {
        let pacing = Pacing::Open { rate, max_in_flight: 1 };
        assert!(matches!(options(base(), pacing).validate(), Err(Error::Invalid(_))), "{rate}");
    }
    let piped = Workload { mode: Mode::Pipeline { depth: 1 }, ..base() };
    let open = options(piped, Pacing::Open { rate: 1.0, max_in_flight: 1 });
    assert!(matches!(open.validate(), Err(Error::Invalid(text)) if text.contains("closed loop")));
    let no_clients = Options { clients: 0, ..options(base(), Pacing::Closed) };
    assert!(matches!(no_clients.validate(), Err(Error::Invalid(_))));
}

/// Answers at once, but blocks the whole runtime until `stalled_until`.
///
/// So server and sender stand still together. A closed loop hides such a stall.
#[derive(Clone)]
struct Stalling {
    clock: Arc<SystemClock>,
    stalled_until: Duration,
}

impl Target for Stalling {
    async fn set(&mut self, _: Bytes, _: Bytes) -> Result<(), ErrorKind> {
        while self.clock.monotonic() < self.stalled_until {
            std::hint::spin_loop();
        }
        Ok(())
    }

    async fn get(&mut self, _: Bytes) -> Result<(), ErrorKind> {
        Ok(())
    }

    async fn batch(&mut self, _: Vec<Operation>) -> Result<(), ErrorKind> {
        Ok(())
    }
}

#[tokio::test]
async fn the_open_loop_charges_a_stall_to_every_operation_it_delayed() {
    let clock = Arc::new(SystemClock::new());
    let stalled_until = clock.monotonic() + Duration::from_millis(400);
    let target = Stalling { clock, stalled_until };
    let pacing = Pacing::Open { rate: 1000.0, max_in_flight: 10_000 };
    let options = Options {
        clients: 1,
        warm_up: Duration::ZERO,
        duration: Duration::from_millis(800),
        ..options(workload(WorkloadKind::Set), pacing)
    };
    let report = run(&[target], &options, &mut |_| {}).await.unwrap();
    // About 400 operations were due during the stall and waited 0 to 400 ms. The other 400 did not
    // wait. Latencies measured from the actual send would show only one slow operation.
    let latency = report.latency_ms;
    assert!(latency.max >= 300.0, "{latency:?}");
    assert!(latency.p90 >= 150.0, "{latency:?}");
    assert!(latency.count >= 500, "{latency:?}");
    assert!(report.errors.is_empty(), "{:?}", report.errors);
    // No operation was answered during the stall, and the chart marks it.
    assert!(report.longest_gap_ms >= 300.0 && report.longest_gap_at_s < 0.1, "{report:?}");
    let picture = report.timeline_svg();
    assert!(
        picture.contains(&format!("no reply for {:.0} ms", report.longest_gap_ms)),
        "{picture}"
    );
    assert!(report.to_string().contains("longest gap between two answers"), "{report}");
}

/// Does not answer before `open`.
#[derive(Clone)]
struct Gate {
    open: watch::Receiver<bool>,
    sent: Arc<AtomicU64>,
}

impl Target for Gate {
    async fn set(&mut self, _: Bytes, _: Bytes) -> Result<(), ErrorKind> {
        self.sent.fetch_add(1, Ordering::Relaxed);
        self.open.wait_for(|open| *open).await.map(drop).map_err(|_| ErrorKind("closed"))
    }

    async fn get(&mut self, _: Bytes) -> Result<(), ErrorKind> {
        Ok(())
    }

    async fn batch(&mut self, _: Vec<Operation>) -> Result<(), ErrorKind> {
        Ok(())
    }
}

#[tokio::test]
async fn the_open_loop_bounds_what_is_in_flight_and_counts_the_rest_as_overload() {
    let (opener, open) = watch::channel(false);
    let gate = Gate { open, sent: Arc::default() };
    let sent = gate.sent.clone();
    let pacing = Pacing::Open { rate: 2000.0, max_in_flight: 10 };
    let options =
        Options { warm_up: Duration::ZERO, ..options(workload(WorkloadKind::Set), pacing) };
    let mut in_flight = 0;
    // The first progress report comes at the end of the measured time. It opens the gate.
    let report = run(&[gate], &options, &mut |_| {
        in_flight = sent.load(Ordering::Relaxed);
        opener.send_replace(true);
    })
    .await
    .unwrap();
    assert_eq!(in_flight, 10);
    assert_eq!(report.operations, 0, "nothing was done within the measured time");
    assert!(
        report.latency_ms.count >= 10,
        "those in flight at the end count in the latencies: {report:?}"
    );
    assert!(report.latency_ms.max >= 100.0, "{:?}", report.latency_ms);
    assert!(report.errors["overload"] > 20, "{:?}", report.errors);
}

#[tokio::test]
async fn unanswered_operations_are_counted_as_timeouts() {
    let (_opener, open) = watch::channel(false);
    let gate = Gate { open, sent: Arc::default() };
    let base = options(workload(WorkloadKind::Set), Pacing::Closed);
    let options = Options { timeout: Duration::ZERO, ..base };
    let report = run(&[gate], &options, &mut |_| {}).await.unwrap();
    assert_eq!(report.errors, BTreeMap::from([("timeout", 4)]));
    assert!(report.latency_ms.count == 4 && report.latency_ms.p50 >= 999.0, "{report}");
}

/// Refuses writes at once for a while, and has no keys.
#[derive(Clone)]
struct Refusing(tokio::time::Instant);

impl Target for Refusing {
    async fn set(&mut self, _: Bytes, _: Bytes) -> Result<(), ErrorKind> {
        if tokio::time::Instant::now() < self.0 { Err(Code::Unavailable.into()) } else { Ok(()) }
    }

    async fn get(&mut self, _: Bytes) -> Result<(), ErrorKind> {
        Err(ErrorKind::MISS)
    }

    async fn batch(&mut self, _: Vec<Operation>) -> Result<(), ErrorKind> {
        Ok(())
    }
}

#[tokio::test]
async fn quick_refusals_count_with_the_age_of_the_outage_and_misses_are_no_errors() {
    let open = |kind| Options {
        warm_up: Duration::ZERO,
        duration: Duration::from_secs(1),
        ..options(workload(kind), Pacing::Open { rate: 200.0, max_in_flight: 100 })
    };
    let target = [Refusing(tokio::time::Instant::now() + Duration::from_secs(3600))];
    let report = run(&target, &open(WorkloadKind::Set), &mut |_| {}).await.unwrap();
    assert!(report.latency_ms.p99 >= 500.0 && report.operations == 0, "{report}");
    let report = run(&target, &open(WorkloadKind::Get), &mut |_| {}).await.unwrap();
    assert!(report.errors.is_empty() && report.misses >= report.operations.max(1), "{report}");
}

fn larder(endpoints: Vec<String>) -> LarderOptions {
    LarderOptions {
        endpoints,
        keyspace: String::new(),
        connections: 2,
        spread: false,
        consistency: ReadConsistency::Linearizable,
        timeout: Duration::from_secs(10),
        keys: None,
    }
}

/// A node, and the options to connect to it.
async fn one_node() -> (Cluster, LarderOptions) {
    let cluster = Cluster::start(1, 0).await;
    let options = larder(vec![cluster.endpoints()]);
    (cluster, options)
}

/// As `run`, but repeats the measured time if a busy host has left it without operations. Also
/// returns the number of runs.
async fn measure<T: Target>(targets: &[T], options: &Options) -> (Report, u32) {
    if options.workload.reads() {
        load(targets, &options.workload).await.unwrap();
    }
    let mut runs = 0;
    eventually("a run with operations", PATIENCE, async || {
        runs += 1;
        let report = drive(targets, options, &mut |_| {}).await.unwrap();
        if report.operations > 0 { Ok((report, runs)) } else { Err(report.to_string()) }
    })
    .await
}

/// Refuses every third write from now on.
fn refuse_some(cache: &MachineCache) {
    let refused = Error::Unavailable("no leader".into());
    cache.script((1..100_000).map(|number| (number % 3 == 0).then(|| refused.clone())));
}

#[tokio::test]
async fn errors_are_counted_by_kind_and_the_load_continues() {
    let (cluster, how) = one_node().await;
    refuse_some(&cluster.cache);
    let connected = connect(&how).await.unwrap();
    let options = options(workload(WorkloadKind::Set), Pacing::Closed);
    let (report, reported) = eventually("operations and errors", PATIENCE, async || {
        let mut reported = 0;
        let report = run(&connected.connections, &options, &mut |_| reported += 1).await.unwrap();
        let has_both = report.operations > 0 && report.errors.values().any(|count| *count > 0);
        if has_both { Ok((report, reported)) } else { Err(report.to_string()) }
    })
    .await;
    assert_eq!(report.errors.keys().copied().collect::<Vec<_>>(), ["unavailable"]);
    assert!(reported >= 2, "the warm-up and the measured time are both reported");
}

#[tokio::test]
async fn gets_find_the_loaded_keys_with_the_requested_consistency() {
    for (consistency, expected) in [
        (ReadConsistency::Linearizable, Consistency::Linearizable),
        (ReadConsistency::Lease, Consistency::Lease),
        (ReadConsistency::Local, Consistency::LOCAL),
    ] {
        let (cluster, how) = one_node().await;
        let connected = connect(&LarderOptions { consistency, ..how }).await.unwrap();
        let options = options(workload(WorkloadKind::Get), Pacing::Closed);
        let (report, _) = measure(&connected.connections, &options).await;
        assert!(report.errors.is_empty(), "{:?}", report.errors);
        assert_eq!(cluster.entries().keys(), 1000);
        assert_eq!(cluster.calls("write Batch"), 16, "1,000 keys by 64");
        assert_gets_are(&cluster, expected);
    }
}

#[tokio::test]
async fn batches_are_counted_by_operation_and_named_as_such() {
    let (_cluster, how) = one_node().await;
    let connected = connect(&how).await.unwrap();
    let workload =
        Workload { mode: Mode::Batch { operations: 10 }, ..workload(WorkloadKind::Mixed) };
    let (report, _) = measure(&connected.connections, &options(workload, Pacing::Closed)).await;
    assert_eq!(report.name, "mixed-batch-10");
    assert_eq!(report.latency_ms_by_request.keys().copied().collect::<Vec<_>>(), ["batch"]);
    assert_eq!(report.operations % 10, 0);
    assert!(report.latency_ms.count >= report.operations && report.operations > 0, "{report:?}");
    assert_eq!(report.latency_ms.count % 10, 0, "each operation has the latency of its batch");
}

#[tokio::test]
async fn a_pipeline_has_a_stream_for_each_client_to_the_end() {
    let (cluster, how) = one_node().await;
    let connected = connect(&how).await.unwrap();
    let workload = Workload { mode: Mode::Pipeline { depth: 16 }, ..workload(WorkloadKind::Mixed) };
    let (report, runs) = measure(&connected.connections, &options(workload, Pacing::Closed)).await;
    assert_eq!(report.name, "mixed-pipeline-16");
    assert_eq!(report.latency_ms_by_request.keys().copied().collect::<Vec<_>>(), ["get", "set"]);
    assert!(report.operations > 0 && report.latency_ms.count >= report.operations, "{report:?}");
    assert!(report.errors.is_empty(), "{:?}", report.errors);
    assert!(report.to_string().contains("pipelines of depth 16"), "{report}");
    let json = serde_json::to_value(&report).unwrap();
    let workload = &json["conditions"]["workload"];
    assert_eq!((&workload["mode"], &workload["depth"]), (&"pipeline".into(), &16.into()));
    // The node counts a stream when it ends.
    let streams = || {
        let counted = cluster.nodes[0].server.metrics.encode();
        let ended = counted.lines().filter(|line| line.contains(r#"method="Pipeline""#));
        http::metric(&ended.collect::<Vec<_>>().join("\n"), "larder_requests_total")
    };
    let expected = Some(f64::from(4 * runs));
    while streams() < expected {
        tokio::task::yield_now().await;
    }
    assert_eq!(streams(), expected);
}

#[tokio::test]
async fn a_pipeline_keeps_as_many_operations_in_flight_as_its_depth_says() {
    let cluster = Cluster::start_on(MachineCache::gated(), 1, 0).await;
    let connected = connect(&larder(vec![cluster.endpoints()])).await.unwrap();
    let workload = Workload { mode: Mode::Pipeline { depth: 16 }, ..workload(WorkloadKind::Set) };
    let options = Options { warm_up: Duration::ZERO, ..options(workload, Pacing::Closed) };
    // The node answers nothing before the end of the measured time, and the clients send nothing
    // after it.
    let answer = &mut |_: &_| cluster.cache.gate.close();
    let report = run(&connected.connections, &options, answer).await.unwrap();
    assert_eq!((report.operations, report.latency_ms.count), (0, 4 * 16), "{report:?}");
}

#[tokio::test]
async fn pipeline_errors_are_counted_and_a_broken_stream_is_reopened() {
    let (cluster, how) = one_node().await;
    refuse_some(&cluster.cache);
    let end = Fault::Refuse(Code::Aborted, "ENOUGH", "NO");
    let faults = (1..100_000).map(|number| if number % 5 == 0 { end.clone() } else { Fault::None });
    cluster.nodes[0].fail(faults);
    let connected = connect(&how).await.unwrap();
    let workload = Workload { mode: Mode::Pipeline { depth: 8 }, ..workload(WorkloadKind::Set) };
    let duration = Duration::from_secs(1);
    let options = Options { clients: 1, duration, ..options(workload, Pacing::Closed) };
    let (report, _) = measure(&connected.connections, &options).await;
    // Counts refused operations and those in flight when a stream ended.
    assert_eq!(
        report.errors.keys().copied().collect::<Vec<_>>(),
        ["aborted", "unavailable"],
        "{report:?}"
    );
    assert!(cluster.requests()[0] > 5, "more than the first stream had");
}

#[tokio::test]
async fn the_leader_is_found_through_a_follower_and_past_a_dead_endpoint() {
    let cluster = Cluster::start(2, 0).await;
    let [leader, follower] = [0, 1].map(|node| cluster.nodes[node].address.to_string());
    // A socket that does not listen refuses connections, and keeps its port from other tests.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let dead = socket.local_addr().unwrap().to_string();
    let connected = connect(&larder(vec![dead, follower])).await.unwrap();
    assert!(connected.target.contains(&leader), "{}", connected.target);
    let options = options(workload(WorkloadKind::Set), Pacing::Closed);
    let report = run(&connected.connections, &options, &mut |_| {}).await.unwrap();
    assert!(report.operations > 0);
    assert_eq!(cluster.requests()[1], 0);
}

/// The old leader keeps answering and claims to lead, as it may during a leader transfer.
#[tokio::test]
async fn the_load_moves_to_the_leader_of_a_later_term() {
    for mode in [Mode::Unary, Mode::Pipeline { depth: 8 }] {
        // Node 0 has the first view of the cluster, and node 1 the second.
        let (first, second) = (Cluster::start(2, 0).await, Cluster::start(2, 0).await);
        let (old, new) = (&first.nodes[0], &second.nodes[1]);
        for cluster in [&first, &second] {
            let members = &mut *cluster.view.members.lock().unwrap();
            members[0].client_address = old.address.to_string();
            members[1].client_address = new.address.to_string();
        }
        let endpoints = vec![new.address.to_string(), old.address.to_string()];
        let connected = connect(&larder(endpoints)).await.unwrap();
        let workload = Workload { mode, ..workload(WorkloadKind::Set) };
        let endless =
            Options { duration: Duration::from_secs(3600), ..options(workload, Pacing::Closed) };
        let mut no_progress = |_: &_| {};
        let load = run(&connected.connections, &endless, &mut no_progress);
        let mut looks = tokio::time::interval(Duration::from_millis(5));
        let moved = async {
            while old.requests() == 0 {
                looks.tick().await;
            }
            assert_eq!(new.requests(), 0);
            second.view.lead(2);
            second.view.status.lock().unwrap().raft.term += 1;
            while new.requests() == 0 {
                looks.tick().await;
            }
        };
        tokio::select! {
            ended = load => panic!("the load ended: {ended:?}"),
            moved = tokio::time::timeout(Duration::from_secs(30), moved) => moved.unwrap(),
        }
    }
}

#[tokio::test]
async fn the_largest_values_pass_in_both_directions() {
    let (_cluster, how) = one_node().await;
    let connected = connect(&how).await.unwrap();
    let workload = Workload { value_bytes: 1 << 20, keys: 3, ..workload(WorkloadKind::Mixed) };
    let report =
        run(&connected.connections, &options(workload, Pacing::Closed), &mut |_| {}).await.unwrap();
    assert!(report.latency_ms.count > 0 && report.errors.is_empty(), "{report:?}");
}

#[tokio::test]
async fn a_broken_connection_is_replaced() {
    let cluster = Cluster::start(1, 0).await;
    let mut connection =
        GrpcConnection::open(&cluster.endpoints(), Duration::from_secs(10)).await.unwrap();
    let mut sibling = connection.clone();
    let get = GrpcMethod::new("/larder.v1.Cache/Get");
    let request = pb::GetRequest { key: Bytes::from_static(b"k"), ..Default::default() };
    connection.unary::<_, pb::GetResponse>(&get, &request).await.unwrap();
    cluster.nodes[0].cut();
    // The first call fails, or already uses the new connection if the closed one was noticed in
    // time.
    for (sender, calls) in [(&mut connection, 2), (&mut sibling, 2)] {
        let mut last = Err(ErrorKind::TIMEOUT);
        for _ in 0..calls {
            last = sender.unary::<_, pb::GetResponse>(&get, &request).await;
        }
        assert!(last.is_ok(), "{last:?}");
    }
    let unknown = GrpcMethod::new("/larder.v1.Cache/Unknown");
    let refused = connection.unary::<_, pb::GetResponse>(&unknown, &request).await;
    assert_eq!(refused, Err(ErrorKind("unimplemented")));
}

#[tokio::test]
async fn spread_connections_go_to_every_endpoint() {
    let cluster = Cluster::start(2, 0).await;
    let endpoints = cluster.nodes.iter().map(|node| node.address.to_string()).collect();
    let connected = connect(&LarderOptions { spread: true, ..larder(endpoints) }).await.unwrap();
    run(&connected.connections, &options(workload(WorkloadKind::Set), Pacing::Closed), &mut |_| {})
        .await
        .unwrap();
    assert!(cluster.requests().iter().all(|requests| *requests > 0));
}

#[tokio::test]
async fn a_wrong_endpoint_is_reported_at_once() {
    for wrong in ["", "127.0.0.1", "https://127.0.0.1:1", "a b:1"] {
        let result = connect(&larder(vec![wrong.to_owned()])).await;
        assert!(matches!(result, Err(Error::Invalid(_))), "{wrong:?}: {result:?}");
    }
}

#[tokio::test]
async fn the_report_has_the_promised_shape() {
    let (_cluster, how) = one_node().await;
    let connected = connect(&how).await.unwrap();
    let options = options(workload(WorkloadKind::Mixed), Pacing::Closed);
    let (report, _) = measure(&connected.connections, &options).await;
    let json = serde_json::to_value(&report).unwrap();
    assert_eq!(json["name"], "mixed");
    for number in ["throughput_ops_per_s", "measured_s", "longest_gap_ms"] {
        assert!(json[number].as_f64().unwrap() > 0.0, "{number}");
    }
    for field in ["count", "mean", "p50", "p90", "p99", "p99_9", "max"] {
        for latency in [
            &json["latency_ms"],
            &json["latency_ms_by_request"]["set"],
            &json["latency_ms_by_request"]["get"],
        ] {
            assert!(latency[field].is_number(), "{field} in {latency}");
        }
    }
    assert!(json["errors"].as_object().unwrap().is_empty());
    assert!(json["timeline"][0]["ops_per_s"].as_f64().unwrap() > 0.0);
    assert_eq!(json["conditions"]["workload"]["seed"], 7);
    assert_eq!(json["conditions"]["workload"]["distribution"], "uniform");
    assert_eq!(json["conditions"]["pacing"]["loop"], "closed");
    assert_eq!(json["conditions"]["duration"], 0.2);
    let table = report.to_string();
    for word in ["p99.9", "4 clients on 2 connections", "seed 7", "no errors"] {
        assert!(table.contains(word), "{word} in\n{table}");
    }
}

fn samples(pairs: Vec<[f64; 2]>) -> ratio::Samples {
    ratio::Samples {
        name: "set".into(),
        unit: "ops/s",
        clients: 64,
        peer_name: "etcd".into(),
        pairs,
    }
}

#[test]
fn a_ratio_is_the_median_of_those_of_neighbouring_slices() {
    // The machine becomes ten times slower, and one slice is disturbed.
    let entry =
        samples(vec![[300.0, 100.0], [30.0, 10.0], [3.0, 1.0], [3.0, 3.0]]).entry().unwrap();
    assert_eq!((entry.larder, entry.peer, entry.ratio), (16.5, 6.5, 3.0));
    assert_eq!(entry.spread, [1.0, 3.0]);
    let json = serde_json::to_value(&entry).unwrap();
    let fields: Vec<_> = json.as_object().unwrap().keys().map(String::as_str).collect();
    let mut expected = [
        "name",
        "unit",
        "clients",
        "larder",
        "peer",
        "peer_name",
        "ratio",
        "spread",
        "interval",
        "confidence",
        "pairs",
    ];
    expected.sort_unstable();
    assert_eq!(fields, expected);
    assert!(json["clients"].is_u64() && json["peer_name"] == "etcd");
    // Without measurements on one side there is no ratio.
    assert!(samples(vec![]).entry().is_none());
    let table = ratio::table(std::slice::from_ref(&entry)).to_string();
    assert!(table.contains("3.00 (1.00 to 3.00, 88 % sure)"), "{table}");
    let svg = ratio::chart(&[entry], "Clients connect to all nodes.");
    assert!(svg.starts_with("<svg") && svg.trim_end().ends_with("</svg>") && svg.contains("set"));
}

/// The ranks match published tables for the confidence interval of a median.
#[test]
fn the_interval_of_a_median_cuts_off_what_chance_allows() {
    for (count, ranks, confidence) in [
        (1, [1, 1], 0.0),
        (5, [1, 5], 0.9375),
        (6, [1, 6], 0.95),
        (9, [2, 8], 0.95),
        (20, [6, 15], 0.95),
        (50, [18, 33], 0.95),
        (1000, [469, 532], 0.95),
    ] {
        // The values are not in order, so they must be sorted.
        let pairs = (0..count).map(|number| [f64::from((number * 7) % count + 1), 1.0]).collect();
        let entry = samples(pairs).entry().unwrap();
        assert_eq!(
            (entry.interval, entry.confidence),
            (ranks.map(f64::from), confidence),
            "{count} pairs"
        );
    }
}

#[test]
fn each_bar_says_whether_it_is_reached() {
    let entry = |name: &str, unit, clients, peer: &str, ratio: f64| {
        let of = ratio::Samples {
            name: name.into(),
            unit,
            clients,
            peer_name: peer.into(),
            pairs: vec![[ratio, 1.0]],
        };
        of.entry().unwrap()
    };
    let entries = [
        entry("set", "ms", 1, "etcd", 0.7),
        entry("set", "ops/s", 64, "etcd", 2.49),
        entry("get", "ops/s", 64, "echo", 9.0),
        entry("get-lease", "ops/s", 64, "echo", 0.81),
    ];
    let alone = bars::Alone { idle_kb: Some(100.0), resident_mb: Some(89.9), ..Default::default() };
    let bars = bars::bars(&entries, &alone);
    let reached: Vec<_> = bars.iter().map(|bar| bar.reached).collect();
    let (yes, no) = (Some(true), Some(false));
    assert_eq!(
        reached,
        [yes, no, None, None, yes, None, None, None, None, None, None, None, None, no, None, yes]
    );
    let table = bars::table(&bars).to_string();
    assert!(table.contains("at least 2.5 times etcd") && table.contains("not measured"), "{table}");
}

#[derive(Debug, clap::Parser)]
struct CommandLine {
    #[command(flatten)]
    bench: larder::cmd::bench::Args,
}

#[tokio::test]
async fn the_command_runs_and_writes_its_report() {
    let cluster = Cluster::start(1, 0).await;
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("report.json");
    let mut line: Vec<_> =
        "bench --workload mixed --get-ratio 0.3 --keys 50 --value-size 10 --distribution zipf \
        --rate 100 --clients 3 --connections 1 --warm-up 10ms --duration 500ms --seed 9 \
        --consistency lease --evict --report"
            .split_whitespace()
            .map(str::to_owned)
            .collect();
    let picture = directory.path().join("timeline.svg");
    line.extend([file.display().to_string(), "--timeline".into(), picture.display().to_string()]);
    let args = CommandLine::try_parse_from(line).unwrap().bench;
    let (endpoints, timeout) = (vec![cluster.endpoints()], Duration::from_secs(10));
    let done =
        larder::cmd::bench::run(&args, endpoints, None, timeout, Printer::new(Output::Json)).await;
    let json: serde_json::Value = serde_json::from_slice(&std::fs::read(file).unwrap()).unwrap();
    // A busy machine may miss the rate.
    assert_eq!(json["rate_reached"], done.is_ok(), "{done:?}");
    assert_eq!(json["conditions"]["pacing"]["rate"], 100.0);
    assert_eq!(json["conditions"]["workload"]["distribution"], "zipf(0.99)");
    assert!(json["operations"].as_u64().unwrap() > 0);
    assert_gets_are(&cluster, Consistency::Lease);
    let picture = std::fs::read_to_string(picture).unwrap();
    assert!(picture.starts_with("<svg") && picture.trim_end().ends_with("</svg>"), "{picture}");
    // Flags for each mode, and the name in the report.
    for (flags, name) in [
        ("--mode unary", "set"),
        ("--mode pipeline --depth 3", "set-pipeline-3"),
        ("--mode batch --batch 5", "set-batch-5"),
        ("--batch 5", "set-batch-5"),
    ] {
        let line = format!("bench --clients 1 --warm-up 1ms --duration 20ms {flags}");
        let args = CommandLine::try_parse_from(line.split_whitespace()).unwrap().bench;
        assert_eq!(
            args.options(String::new(), Duration::from_secs(1)).unwrap().workload.name(),
            name
        );
    }
    for wrong in [
        "--depth 3",
        "--mode unary --batch 3",
        "--mode batch --depth 3",
        "--mode pipeline --batch 3",
    ] {
        let line = format!("bench {wrong}");
        let args = CommandLine::try_parse_from(line.split_whitespace()).unwrap().bench;
        let refused = args.options(String::new(), Duration::from_secs(1));
        assert!(
            matches!(&refused, Err(Error::Invalid(text)) if text.contains("requires --mode")),
            "{wrong}"
        );
    }
    // A combination that cannot work says what to do.
    for (wrong, advice) in [
        ("--exactly-once --protocol redis", "gRPC ports"),
        ("--exactly-once redis://127.0.0.1:0", "gRPC ports"),
        ("--exactly-once --workload get", "leave --exactly-once out"),
        ("--exactly-once --mode pipeline", "use the mode unary or batch"),
        ("--exactly-once --workload mixed --batch 5", "use the mode unary"),
        ("--exactly-once --workload queue --batch 5", "use the mode unary"),
        ("--exactly-once --workload queue --value-size 2MiB", "a smaller --value-size"),
        ("--workload lock --batch 5", "use the mode unary"),
        ("--workload lock --mode pipeline", "use the mode unary"),
        ("--workload lock --value-size 5", "leave --value-size out"),
        ("--value-size 2MiB --mode pipeline", "use the mode unary"),
        ("--value-size 65MiB", "at most 67108864 bytes"),
    ] {
        let args = CommandLine::try_parse_from(format!("bench {wrong}").split(' ')).unwrap().bench;
        let refused = args.options(String::new(), timeout).and_then(|options| options.validate());
        assert!(
            matches!(&refused, Err(Error::Invalid(text)) if text.contains(advice)),
            "{wrong}: {refused:?}"
        );
    }
    // A wrong flag is reported before the command connects.
    let args = CommandLine::try_parse_from(["bench", "--keys", "0"]).unwrap().bench;
    let (timeout, printer) = (Duration::from_secs(10), Printer::new(Output::Text));
    let wrong = larder::cmd::bench::run(&args, vec![], None, timeout, printer).await;
    let wrong = wrong.unwrap_err().to_string();
    assert!(wrong.contains("key count"), "{wrong}");
}

#[test]
fn metrics_are_summed_over_labels_and_not_over_names() {
    let text = "# TYPE larder_log_sync counter\nlarder_log_sync_total 3\nlarder_log_sync_commands_total 40\n\
                larder_requests_total{kind=\"set\",code=\"}\"} 5\nlarder_requests_total{kind=\"get\"} 2 1700000000\n";
    assert_eq!(http::metric(text, "larder_log_sync_total"), Some(3.0));
    assert_eq!(http::metric(text, "larder_requests_total"), Some(7.0));
    assert_eq!(http::metric(text, "larder_log_sync"), None);
}

#[test]
fn each_family_of_commands_has_a_row_in_the_comparison() {
    let lines = include_str!("../../benches/compare/families.txt").lines();
    let rows = lines.filter(|line| line.starts_with("read ") || line.starts_with("write "));
    let timed: Vec<_> = rows.flat_map(str::split_whitespace).collect();
    let table = larder::api::redis::documentation();
    for family in table.lines().skip(2).take_while(|line| !line.is_empty()) {
        let has_row = family.split('`').skip(1).step_by(2).any(|name| timed.contains(&name));
        assert!(has_row, "add a row to benches/compare/families.txt for {family}");
    }
}

#[tokio::test]
async fn a_node_answers_over_http() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let router = axum::Router::new().route("/readyz", axum::routing::get(|| async { "ready" }));
    tokio::spawn(async move { axum::serve(listener, router).await });
    assert_eq!(http::get(address, "/readyz").await.unwrap(), (200, "ready".to_owned()));
    assert_eq!(http::get(address, "/other").await.unwrap().0, 404);
}

/// Checks that there were Gets, and all with this consistency.
fn assert_gets_are(cluster: &Cluster, expected: Consistency) {
    for level in [Consistency::Linearizable, Consistency::Lease, Consistency::LOCAL] {
        let gets = cluster.calls(&format!("read {level:?} Get"));
        assert_eq!(gets > 0, level == expected, "{gets} with {level:?}");
    }
}
