//! Scripts of Redis clients that change keys which others write all the time.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufStream},
    net::TcpStream,
    task::JoinSet,
};

use crate::harness::{Cluster, Options, eventually};

/// Sends a command again and again, and counts its replies. Each must be a number.
async fn repeat(address: String, command: String, replies: Arc<AtomicU64>, stop: Arc<AtomicBool>) {
    let mut redis = BufStream::new(TcpStream::connect(address).await.unwrap());
    while !stop.load(Ordering::Relaxed) {
        redis.write_all(command.as_bytes()).await.unwrap();
        redis.flush().await.unwrap();
        let mut reply = String::new();
        redis.read_line(&mut reply).await.unwrap();
        assert!(reply.starts_with(':'), "{command} got {reply}");
        replies.fetch_add(1, Ordering::Relaxed);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn scripts_succeed_although_others_write_their_key_all_the_time() {
    const SCRIPT: &str = "EVAL \"return redis.call('incr', KEYS[1])\" 1 visits\r\n";
    let cluster = Cluster::start(&Options::default()).await;
    let stop = Arc::new(AtomicBool::new(false));
    let mut clients = JoinSet::new();
    // By node: scripts, and plain writes.
    let counts: Vec<[Arc<AtomicU64>; 2]> = (0..3).map(|_| Default::default()).collect();
    for (node, replies) in cluster.nodes.iter().zip(&counts) {
        for (command, replies) in [SCRIPT, "INCR visits\r\n"].into_iter().zip(replies) {
            for _ in 0..5 {
                let (replies, stop) = (Arc::clone(replies), Arc::clone(&stop));
                clients.spawn(repeat(node.socket(3), command.into(), replies, stop));
            }
        }
    }
    let count = |count: &Arc<AtomicU64>| count.load(Ordering::Relaxed);
    eventually("scripts and writes on all nodes", Duration::from_secs(60), async || {
        let counts: Vec<_> = counts.iter().map(|replies| replies.each_ref().map(count)).collect();
        match counts.iter().flatten().all(|count| *count >= 200) {
            true => Ok(()),
            false => Err(format!("{counts:?}")),
        }
    })
    .await;
    stop.store(true, Ordering::Relaxed);
    while let Some(client) = clients.join_next().await {
        client.unwrap();
    }
    let replies: u64 = counts.iter().flatten().map(count).sum();
    let visits = cluster.client(0).increment("visits").await.unwrap();
    assert_eq!(visits as u64, replies + 1);
}
