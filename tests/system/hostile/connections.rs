//! Attacks with many connections, or very slow ones.

use std::{convert::Infallible, future::pending, time::Duration};

use tokio::{
    io::{self, AsyncWriteExt},
    task::JoinSet,
};
use tonic_health::pb::HealthCheckRequest;

use super::{
    honest::{allow_files, attack, every, prepare, repeat, under_attack},
    http2::{CHECK, GET, call, dial, get, preface, send},
};
use crate::harness::{eventually, only};

const PATIENCE: Duration = Duration::from_secs(30);
/// Silent sockets for each port of a node.
const SILENT: u64 = 5000;

/// Makes one valid call, and then keeps the connection without using it.
async fn idle(port: String) -> io::Result<u64> {
    let check = call(1, CHECK, &HealthCheckRequest::default());
    io::copy(&mut send(&port, &check).await?, &mut io::sink()).await
}

/// Connects, and sends nothing.
async fn silent(port: String) -> io::Result<Infallible> {
    let _open = dial(&port).await?;
    pending().await
}

/// Starts `count` clients for each of these ports, ten in a millisecond. The kernel drops
/// connections that arrive faster than a node accepts them, and honest clients would notice that.
async fn start<F>(
    clients: &mut JoinSet<F::Output>,
    ports: &[String],
    count: u64,
    client: fn(String) -> F,
) where
    F: Future<Output: Send> + Send + 'static,
{
    let mut pause = every(Duration::from_millis(1));
    for _ in 0..count / 10 {
        pause.tick().await;
        for port in ports {
            (0..10).for_each(|_| drop(clients.spawn(client(port.clone()))));
        }
    }
}

/// A node needs files for its log and its snapshots. Without them it must stop.
#[tokio::test(flavor = "multi_thread")]
async fn connections_leave_files_for_the_node() {
    let mut cluster = prepare(&["--snapshot-log-bytes", "1Mi"]);
    for node in &mut cluster.nodes {
        let limited = ["sh", "-c", "ulimit -n 1024 && exec \"$@\"", "sh"];
        node.wrapper = limited.map(str::to_owned).to_vec();
    }
    cluster.start_all();
    cluster.wait_ready().await;
    let ports: Vec<String> = cluster.nodes.iter().map(|node| node.endpoint()).collect();
    let client = cluster.client(0);
    client.set("key", "value").await.unwrap();
    let before = cluster.converged().await;
    let mut clients = JoinSet::new();
    under_attack("connections_leave_files_for_the_node", &mut cluster, async |_| {
        start(&mut clients, &ports, 1100, idle).await;
        // Enough for a snapshot. If a write fails, the measurement tells more than its error.
        for _ in 0..8 {
            let pairs = (0..16).map(|n| (format!("key-{n}").into(), vec![7; 16 << 10].into()));
            drop(client.set_all(pairs.collect()).await);
        }
    })
    .await;
    for ordinal in 0..cluster.nodes.len() {
        eventually("a snapshot", PATIENCE, async || {
            match cluster.status(ordinal).await?.snapshot_index {
                index if index > before => Ok(()),
                index => Err(format!("the last snapshot has index {index}, not above {before}")),
            }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn silent_sockets() {
    let mut cluster = prepare(&["--max-connections", "4096"]);
    cluster.start_all();
    cluster.wait_ready().await;
    // The nodes are processes with the same limit, and each end of a socket is a file.
    let each = SILENT.min(allow_files() / 4);
    let mut sockets = JoinSet::new();
    under_attack("silent_sockets", &mut cluster, async |node| {
        let ports = [0, 1, 2].map(|kind| node.socket(kind));
        start(&mut sockets, &ports, each, silent).await;
    })
    .await;

    // Another node still reaches the peer port.
    let other = (cluster.leader().await + 1) % 3;
    cluster.nodes[other].kill();
    cluster.nodes[other].start();
    cluster.nodes[other].wait_ready(PATIENCE).await;
    only(&cluster.nodes[other]).set("key", "value").await.unwrap();
    drop(sockets);
}

/// A hundred clients send one byte a second. They begin at different places of the same request.
#[tokio::test(flavor = "multi_thread")]
async fn slow_bytes() {
    let bytes = [preface(), call(1, GET, &get("key"))].concat();
    attack("slow_bytes", async |node| {
        repeat(100, Duration::from_secs(1), async |number| {
            let (sent, rest) = bytes.split_at(bytes.len() * number / 100);
            let mut stream = dial(&node.endpoint()).await?;
            stream.write_all(sent).await?;
            let mut second = every(Duration::from_secs(1));
            for byte in rest {
                second.tick().await;
                stream.write_all(&[*byte]).await?;
            }
            io::Result::Ok(())
        })
        .await;
    })
    .await;
}
