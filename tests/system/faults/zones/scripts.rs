//! The round trips of scripts, functions, blocked workers and publishers.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, interval};

use super::{ROUND_TRIP, SAMPLES, start};
use crate::harness::{
    Cluster, PATIENCE, Redis,
    wait::{assert_in_time, eventually},
};

const COUNT: &str = "return redis.call('INCR', KEYS[1])";

async fn connect(cluster: &Cluster, node: usize) -> Redis {
    Redis::connect(&cluster.nodes[node % 3].socket(3)).await.unwrap()
}

/// Returns a reply, and how long it took.
async fn timed(client: &mut Redis, command: &[&str]) -> (String, Duration) {
    let begun = Instant::now();
    (client.ask(command).await.unwrap(), begun.elapsed())
}

fn assert_round_trips(what: &str, mut times: Vec<Duration>, most: f64) {
    times.sort();
    let median = times[times.len() / 2];
    println!("{what}: {:.2} round trips", median.div_duration_f64(ROUND_TRIP));
    assert!(times[0] >= ROUND_TRIP, "{what} did not wait for a quorum");
    assert_in_time(what, median, ROUND_TRIP.mul_f64(most));
}

#[tokio::test(flavor = "multi_thread")]
async fn scripts_wait_for_no_round_trips_of_others() {
    let (cluster, _network) = start().await;
    cluster.accepts_write(0).await;
    let leader = cluster.leader().await;
    conflicts(&cluster, leader).await;
    pipeline(&cluster, leader).await;
    functions(&cluster, leader).await;
    busy_worker(&cluster, leader).await;
    workers(&cluster, leader).await;
    publisher(&cluster, leader).await;
}

/// A follower's client publishes, while the leader always has other messages on their way to it.
/// Like any write there, that takes a round trip to the leader, and one for the commit.
async fn publisher(cluster: &Cluster, leader: usize) {
    const PUBLISH: &[&str] = &["PUBLISH", "news", "hello"];
    let (mut other, mut client) =
        tokio::join!(connect(cluster, leader), connect(cluster, leader + 1));
    let others = async {
        let mut spacing = interval(ROUND_TRIP / 8);
        loop {
            spacing.tick().await;
            other.ask(PUBLISH).await.unwrap();
        }
    };
    let mut times = Vec::new();
    let measure = async {
        for _ in 0..2 * SAMPLES {
            times.push(timed(&mut client, PUBLISH).await.1);
        }
    };
    tokio::select! {
        () = measure => assert_round_trips("PUBLISH at a follower", times, 2.3),
        () = others => {}
    }
}

/// Scripts and plain writes count in one key, and other scripts read it or have their own.
async fn conflicts(cluster: &Cluster, leader: usize) {
    const KINDS: [(&str, &[&str]); 4] = [
        ("a script on a hot key", &["EVAL", COUNT, "1", "hot"]),
        ("a plain write of a hot key", &["INCR", "hot"]),
        ("a script that reads a hot key", &["EVAL", "return redis.call('GET', 'hot')", "0"]),
        ("a script on its own key", &["EVAL", COUNT, "1", "own"]),
    ];
    const CLIENTS: u32 = 13;
    let (mut clients, mut spacing) = (Vec::new(), interval(ROUND_TRIP / CLIENTS));
    for number in 0..CLIENTS {
        // One client has the last kind. All begin at different times, as real ones do.
        let kind = if number == 0 { 3 } else { number as usize % 3 };
        let (mut client, mut done) = (connect(cluster, leader).await, Vec::new());
        spacing.tick().await;
        clients.push(tokio::spawn(async move {
            for _ in 0..2 * SAMPLES {
                done.push((kind, timed(&mut client, KINDS[kind].1).await));
            }
            done
        }));
    }
    let done: Vec<_> = join_all(clients).await.into_iter().flat_map(Result::unwrap).collect();
    let counts = done.iter().filter(|(kind, _)| *kind < 2);
    let mut counts: Vec<usize> = counts.map(|(_, (reply, _))| reply.parse().unwrap()).collect();
    counts.sort_unstable();
    assert_eq!(counts, Vec::from_iter(1..=8 * 2 * SAMPLES));
    for (kind, (what, _)) in KINDS.iter().enumerate() {
        let times = done.iter().filter(|(of, _)| *of == kind).map(|(_, (_, took))| *took);
        assert_round_trips(what, times.collect(), 1.5);
    }
}

async fn pipeline(cluster: &Cluster, leader: usize) {
    let (mut client, mut times) = (connect(cluster, leader).await, Vec::new());
    let commands = vec![vec!["EVAL", COUNT, "1", "piped"]; 250];
    for sample in 1..=3 {
        let begun = Instant::now();
        assert_eq!(client.pipeline(&commands).await.pop(), Some(Ok((250 * sample).to_string())));
        times.push(begun.elapsed());
    }
    assert_round_trips("250 scripts in a pipeline", times, 4.0);
}

async fn functions(cluster: &Cluster, leader: usize) {
    let mut clients = join_all((leader..leader + 3).map(|node| connect(cluster, node))).await;
    let mut times = Vec::new();
    for version in ["1", "2"] {
        let library = format!(
            "#!lua name=l\nredis.register_function('f', function(keys, arguments) \
             if arguments[1] == 'writes' then redis.call('INCR', keys[1]) end return {version} end)"
        );
        clients[2].ask(&["FUNCTION", "LOAD", "REPLACE", &library]).await.unwrap();
        // Both nodes still know the previous version.
        for (client, what) in clients.iter_mut().zip(["writes", "reads"]) {
            assert_eq!(client.ask(&["FCALL", "f", "1", "called", what]).await.unwrap(), version);
        }
        for _ in 0..SAMPLES {
            // On a slow machine, lone calls take so long that the function counts as expensive.
            let call = ["FCALL", "f", "1", "k", "writes"];
            assert!(clients[0].pipeline(&vec![call.to_vec(); 10]).await.iter().all(Result::is_ok));
            let (reply, took) = timed(&mut clients[0], &call).await;
            assert_eq!(reply, version);
            times.push(took);
        }
    }
    assert_eq!(clients[0].ask(&["GET", "called"]).await.unwrap(), "2");
    assert_round_trips("FCALL", times, 1.2);
}

/// A lone worker finds a job each time that it asks.
async fn busy_worker(cluster: &Cluster, leader: usize) {
    let mut worker = connect(cluster, leader).await;
    let mut jobs = vec![vec!["XGROUP", "CREATE", "stream", "g", "0", "MKSTREAM"]];
    for _ in 0..3 {
        jobs.extend([vec!["RPUSH", "list", "job"], vec!["XADD", "stream", "*", "job", "1"]]);
    }
    assert!(worker.pipeline(&jobs).await.iter().all(Result::is_ok));
    for command in ["BLPOP list 5", "XREADGROUP GROUP g c COUNT 1 BLOCK 5000 STREAMS stream >"] {
        let (words, mut times) = (Vec::from_iter(command.split(' ')), Vec::new());
        for _ in 0..3 {
            let (reply, took) = timed(&mut worker, &words).await;
            assert!(reply.contains("job"), "{reply}");
            times.push(took);
            // The node stops its notifications once a change finds nobody waiting.
            worker.ask(&["RPUSH", "list", "job"]).await.unwrap();
        }
        assert_round_trips(words[0], times, 1.4);
    }
}

/// Workers wait at a follower, and get the jobs in their order.
async fn workers(cluster: &Cluster, leader: usize) {
    let (mut observer, mut workers) = (connect(cluster, leader + 1).await, Vec::new());
    let jobs: Vec<_> = (0..50).map(|job| job.to_string()).collect();
    for waiting in 1..=jobs.len() {
        let mut worker = connect(cluster, leader + 1).await;
        workers.push(tokio::spawn(async move { worker.ask(&["BRPOP", "jobs", "0"]).await }));
        eventually("the worker waits", PATIENCE, async || {
            let info = observer.ask(&["INFO", "clients"]).await?;
            info.contains(&format!("blocked_clients:{waiting}\\r")).then_some(()).ok_or(info)
        })
        .await;
    }
    let push: Vec<_> =
        ["LPUSH", "jobs"].into_iter().chain(jobs.iter().map(String::as_str)).collect();
    let (mut producer, begun) = (connect(cluster, leader).await, Instant::now());
    producer.ask(&push).await.unwrap();
    for (worker, job) in workers.into_iter().zip(&jobs) {
        assert_eq!(worker.await.unwrap(), Ok(format!("[jobs, {job}]")));
    }
    assert_round_trips("50 workers at a follower", vec![begun.elapsed()], 5.0);
}
