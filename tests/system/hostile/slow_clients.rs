//! Slow transfers of the largest values delay no request or reply below 1 MiB.

use std::time::Duration;

use larder::net::redis_request;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    sync::watch,
    task::JoinSet,
    time::{interval, timeout},
};

use super::waiting::full_node;
use crate::harness::{Cluster, PATIENCE, Redis, only, timed_out};

const LARGE_BYTES: usize = 8 << 20;
/// A slow client moves so many bytes in each step. A large value then takes 13 s.
const STEP_BYTES: usize = 32 * 1024;
const STEP_INTERVAL: Duration = Duration::from_millis(50);

fn request(words: &[&str]) -> Vec<u8> {
    let mut request = Vec::new();
    redis_request(&mut request, &Vec::from_iter(words.iter().map(|word| word.as_bytes())));
    request
}

/// Sends a request and reads a large reply, and counts the steps.
async fn transfer(address: String, request: Vec<u8>, steps: watch::Sender<usize>) -> Option<()> {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let (mut pace, mut buffer) = (interval(STEP_INTERVAL), vec![0; STEP_BYTES]);
    let mut parts = request.chunks(STEP_BYTES);
    for _ in 0..LARGE_BYTES / STEP_BYTES {
        pace.tick().await;
        match parts.next() {
            Some(part) => stream.write_all(part).await.ok()?,
            None => stream.read_exact(&mut buffer).await.map(drop).ok()?,
        }
        steps.send_modify(|steps| *steps += 1);
    }
    Some(())
}

async fn write_and_read(cluster: &Cluster, key: String, bytes: usize) {
    let mut redis = Redis::connect(&cluster.nodes[0].socket(3)).await.unwrap();
    let value = "v".repeat(bytes);
    let set = vec!["SET", &key, &value, "EX", "600"];
    let reads = [vec!["GET", &key], vec!["GETEX", &key, "EX", "600"]];
    for reply in redis.pipeline(&[set.clone(), vec!["MULTI"], set, vec!["EXEC"]]).await {
        reply.unwrap();
    }
    for read in reads {
        assert!(redis.ask(&read).await.unwrap() == value);
    }
    let grpc = only(&cluster.nodes[0]);
    grpc.set(key.clone(), value.clone()).await.unwrap();
    assert!(grpc.get(key).await.unwrap().unwrap() == value);
}

/// All clients have the same role and address, so no share protects the prompt ones.
#[tokio::test(flavor = "multi_thread")]
async fn on_a_full_node() {
    let cluster = full_node("512Mi", 1330).await;
    let large = "v".repeat(LARGE_BYTES);
    only(&cluster.nodes[0]).set("large", large.clone()).await.unwrap();
    let set = request(&["SET", "other", &large]);
    for (name, request) in [
        ("SET", set.clone()),
        ("MULTI", [request(&["MULTI"]), set].concat()),
        ("GET", request(&["GET", "large"])),
        ("GETEX", request(&["GETEX", "large", "EX", "600"])),
    ] {
        let (mut slow, (steps, mut progress)) = (JoinSet::new(), watch::channel(0));
        for _ in 0..6 {
            slow.spawn(transfer(cluster.nodes[0].socket(3), request.clone(), steps.clone()));
        }
        timeout(PATIENCE, progress.wait_for(|steps| *steps >= 18)).await.unwrap().unwrap();
        let prompt = [20_000, 300_000, 1_000_000, (1 << 20) - 1]
            .map(|bytes| write_and_read(&cluster, bytes.to_string(), bytes));
        tokio::select! {
            _ = futures::future::join_all(prompt) => {}
            _ = slow.join_next() => timed_out(format!("others have waited for a slow {name}")),
        }
        if cluster.nodes[0].output().contains("other clients need the memory") {
            timed_out(format!("others have waited until a slow {name} was closed"));
        }
    }
}
