//! While memory is free, clients get more than their guaranteed parts: 8 to 16 MiB on these nodes.

use futures::future::join_all;
use larder::net::redis_request;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};

use super::{connect, one_node};
use crate::harness::{Cluster, PATIENCE, only};

const CLIENTS: usize = 16;
const VALUE_BYTES: usize = 1_000_000;

fn request(words: &[&str]) -> Vec<u8> {
    let mut request = Vec::new();
    redis_request(&mut request, &Vec::from_iter(words.iter().map(|word| word.as_bytes())));
    request
}

/// Clients that have all sent these bytes.
async fn send(cluster: &Cluster, bytes: &[u8]) -> Vec<TcpStream> {
    let clients = (0..CLIENTS).map(async |_| {
        let mut client = TcpStream::connect(cluster.nodes[0].socket(3)).await.unwrap();
        client.write_all(bytes).await.unwrap();
        client
    });
    timeout(PATIENCE, join_all(clients)).await.unwrap()
}

async fn assert_reads(client: &mut TcpStream, expected: &[u8]) {
    let mut read = vec![0; expected.len()];
    timeout(PATIENCE, client.read_exact(&mut read)).await.unwrap().unwrap();
    assert!(read == expected, "{}", read[..read.len().min(100)].escape_ascii());
}

#[tokio::test(flavor = "multi_thread")]
async fn unfinished_requests_neither_delay_others_nor_lose_their_connections() {
    let cluster = Cluster::start(&one_node("512Mi")).await;
    let value = "v".repeat(VALUE_BYTES);
    // A missing key keeps it out of the log, so a busy machine is no reason to time out.
    let whole = request(&["LREM", "absent", "0", &value]);
    let (most, last) = whole.split_at(whole.len() - 1);
    let clients = send(&cluster, most).await;
    connect(&cluster).await.ask(&["LREM", "absent", "0", &value]).await.unwrap();
    let finish = clients.into_iter().map(async |mut client| {
        client.write_all(last).await.unwrap();
        assert_reads(&mut client, b":0\r\n").await;
    });
    join_all(finish).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_replies_neither_delay_others_nor_lose_their_connections() {
    let cluster = Cluster::start(&one_node("512Mi")).await;
    let value = "v".repeat(VALUE_BYTES);
    only(&cluster.nodes[0]).set("key", value.clone()).await.unwrap();
    let clients = send(&cluster, &request(&["GET", "key"])).await;
    for client in &clients {
        timeout(PATIENCE, client.readable()).await.unwrap().unwrap();
    }
    assert!(only(&cluster.nodes[0]).get("key").await.unwrap().unwrap() == value);
    for mut client in clients {
        assert_reads(&mut client, format!("${VALUE_BYTES}\r\n{value}\r\n").as_bytes()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn open_transactions_use_free_memory() {
    let cluster = Cluster::start(&one_node("512Mi")).await;
    let (value, mut clients) = ("v".repeat(VALUE_BYTES), Vec::new());
    for _ in 0..2 * CLIENTS {
        let mut client = connect(&cluster).await;
        client.ask(&["MULTI"]).await.unwrap();
        assert_eq!(client.ask(&["SET", "key", &value]).await.ok().as_deref(), Some("QUEUED"));
        clients.push(client);
    }
}
