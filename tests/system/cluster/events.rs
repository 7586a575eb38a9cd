//! "What happened last night?": `larder events` on real nodes that were killed, restarted and
//! stopped.

use std::{
    io::{BufRead, BufReader},
    process::{Child, Stdio},
    sync::{Arc, Mutex},
    thread,
    time::Duration,
};

use serde_json::Value;
use tokio::task::spawn_blocking;

use crate::harness::{Cluster, Node, Options, converges, eventually, larder, said};

/// The most time that any expected event may take.
const SOON: Duration = Duration::from_secs(30);

fn endpoints(cluster: &Cluster) -> String {
    cluster.nodes.iter().map(Node::endpoint).collect::<Vec<_>>().join(",")
}

/// All events that `larder events` prints.
pub(super) async fn events(cluster: &Cluster) -> Vec<Value> {
    let mut command = larder();
    command.args([
        "--endpoints",
        &endpoints(cluster),
        "--output",
        "json",
        "events",
        "--since",
        "1h",
    ]);
    let output = spawn_blocking(move || command.output().unwrap()).await.unwrap();
    assert!(output.status.success(), "{}", said(&output));
    let text = String::from_utf8(output.stdout).unwrap();
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

fn is(event: &Value, node: usize, kind: &str) -> bool {
    event["node"].as_str() == Some(&node.to_string()) && event["kind"] == kind
}

/// The first event of this node and kind whose details have these fields.
fn find<'a>(
    events: &'a [Value],
    node: usize,
    kind: &str,
    details: &[(&str, Value)],
) -> Option<&'a Value> {
    let fits = |event: &Value| details.iter().all(|(name, value)| event["details"][name] == *value);
    events.iter().find(|event| is(event, node, kind) && fits(event))
}

/// Waits until such an event exists.
async fn told(cluster: &Cluster, node: usize, kind: &str, details: &[(&str, Value)]) -> Value {
    converges(&format!("node {node} to tell {kind} {details:?}"), SOON, async || {
        let events = events(cluster).await;
        find(&events, node, kind, details).cloned().ok_or_else(|| {
            let lines: Vec<_> = events.iter().map(|event| format!("{event}\n")).collect();
            lines.concat()
        })
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn events_survive_a_restart_of_every_node() {
    let mut cluster = Cluster::start(&Options::default()).await;
    let lost = cluster.leader().await;
    cluster.nodes[lost].kill();
    let winner = cluster.leader().await;
    let previous = [("previous_leader", lost.to_string().into()), ("reason", "silence".into())];
    let won = told(&cluster, winner, "leadership_won", &previous).await;
    assert!(won["details"]["silent_ms"].as_u64().unwrap() > 0, "{won}");
    assert!(won["message"].as_str().unwrap().contains(&format!("node {lost}")), "{won}");
    let silent = events(&cluster).await;
    assert!(find(&silent, lost, "unanswered", &[]).is_some(), "{silent:?}");

    cluster.nodes[lost].start();
    cluster.nodes[lost].wait_ready(SOON).await;
    told(&cluster, lost, "unclean_stop", &[]).await;
    let (endpoint, target) = (cluster.nodes[lost].endpoint(), lost.to_string());
    // The leader refuses it until it knows that the node is ready.
    eventually("the transfer", SOON, async || {
        let mut transfer = larder();
        transfer.args(["--endpoints", &endpoint, "transfer-leader", &target]);
        let output = spawn_blocking(move || transfer.output().unwrap()).await.unwrap();
        if output.status.success() { Ok(()) } else { Err(said(&output)) }
    })
    .await;
    // The client sends the command to the leader.
    let done = [("command", "TransferLeader".into()), ("outcome", "done".into())];
    let command = told(&cluster, winner, "command", &done).await;
    assert!(command["details"]["from"].as_str().unwrap().starts_with("127."), "{command}");
    told(&cluster, winner, "leadership_lost", &[("reason", "transfer".into())]).await;
    told(&cluster, lost, "leadership_won", &[("reason", "transfer".into())]).await;

    for node in &mut cluster.nodes {
        node.terminate();
        assert_eq!(node.exit(SOON).await.code, Some(0));
    }
    cluster.start_all();
    cluster.wait_ready().await;
    let events = events(&cluster).await;
    assert!(events.contains(&won), "{won} is gone: {events:?}");
    let times: Vec<_> = events.iter().map(|event| event["time_ms"].as_i64().unwrap()).collect();
    assert!(times.is_sorted(), "{times:?}");
    for node in 0..3 {
        let count = |kind| events.iter().filter(|event| is(event, node, kind)).count();
        assert_eq!(count("started"), if node == lost { 3 } else { 2 }, "{events:?}");
        assert_eq!(count("unclean_stop"), usize::from(node == lost), "{events:?}");
        assert_eq!(count("stopped"), 1, "{events:?}");
        assert!(
            find(&events, node, "stopping", &[("reason", "SIGTERM".into())]).is_some(),
            "{events:?}"
        );
    }
    // Prints what users see, for the documentation.
    let mut command = larder();
    command.args(["--endpoints", &endpoints(&cluster), "events", "--since", "1h"]);
    let output = spawn_blocking(move || command.output().unwrap()).await.unwrap();
    println!("{}", String::from_utf8_lossy(&output.stdout));
}

/// A running `larder events --follow`, and the lines it has printed.
struct Follower {
    child: Child,
    lines: Arc<Mutex<Vec<String>>>,
}

impl Follower {
    fn start(endpoints: &str) -> Self {
        let mut command = larder();
        command.args(["--endpoints", endpoints, "events", "--follow"]).stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let lines = Arc::<Mutex<Vec<String>>>::default();
        let (output, seen) = (BufReader::new(child.stdout.take().unwrap()), lines.clone());
        thread::spawn(move || {
            output.lines().map_while(Result::ok).for_each(|line| seen.lock().unwrap().push(line));
        });
        Self { child, lines }
    }

    /// Waits until this event of this node was printed `times` times.
    async fn saw(&self, node: usize, kind: &str, times: usize) {
        converges(&format!("{kind} of node {node}, {times} times"), SOON, async || {
            let lines = self.lines.lock().unwrap();
            let is_it = |line: &&String| {
                let mut words = line.split_whitespace().skip(1);
                words.next() == Some(&node.to_string()) && words.next() == Some(kind)
            };
            match lines.iter().filter(is_it).count() {
                count if count == times => Ok(()),
                _ => Err(lines.join("\n")),
            }
        })
        .await;
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_outlives_the_node_that_serves_it() {
    let mut cluster = Cluster::start(&Options::default()).await;
    let follower = Follower::start(&endpoints(&cluster));
    for node in 0..3 {
        follower.saw(node, "started", 1).await;
    }
    // The first endpoint serves the stream.
    for round in 0..2 {
        if round == 0 {
            cluster.nodes[0].kill();
        } else {
            cluster.nodes[0].terminate();
            cluster.nodes[0].exit(SOON).await;
        }
        cluster.nodes[0].start();
        cluster.nodes[0].wait_ready(SOON).await;
        follower.saw(0, "started", 2 + round).await;
    }
    follower.saw(0, "unclean_stop", 1).await;
    follower.saw(0, "stopped", 1).await;
    for node in 1..3 {
        follower.saw(node, "started", 1).await;
    }
}
