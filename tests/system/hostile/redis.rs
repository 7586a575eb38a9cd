//! Attacks of Redis clients that make a node hold much memory.

use std::time::Duration;

use bytes::Bytes;
use larder::net::redis_request;
use tokio::{io::AsyncWriteExt, net::TcpStream, task::JoinSet, time::timeout};

use super::{
    honest::{prepare, under_attack},
    http2::dial,
};
use crate::harness::only;

const CLIENTS: usize = 4000;
/// The clients that send at the same time.
const AT_ONCE: usize = 64;
/// A node that has no room does not read on.
const PATIENCE: Duration = Duration::from_secs(1);
/// What most clients try to leave in the node: three times its memory, all together.
const BYTES: usize = 400_000;

/// Requests, one after another.
fn requests(all: &[Vec<Vec<u8>>]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for words in all {
        redis_request(&mut bytes, &words.iter().map(|word| &**word).collect::<Vec<_>>());
    }
    bytes
}

fn words(text: &str) -> Vec<Vec<u8>> {
    text.split(' ').map(|word| word.as_bytes().to_vec()).collect()
}

fn with(text: &str, more: impl IntoIterator<Item = Vec<u8>>) -> Vec<Vec<u8>> {
    words(text).into_iter().chain(more).collect()
}

/// What each kind of client sends before it falls silent.
fn kinds() -> Vec<Bytes> {
    let large = || [vec![b'x'; BYTES]];
    let names = |count: usize| {
        (0..count).map(|number| [number.to_string().as_bytes(), &[b'x'; 4000]].concat())
    };
    let prefixes = names(BYTES / 4000).flat_map(|name| [b"PREFIX".to_vec(), name]);
    let unfinished = requests(&[with("SET a", large())]);
    let values = "MGET ".to_owned() + &["value"; 60].join(" ");
    [
        requests(&[words("MULTI"), with("SET a", large())]),
        requests(&[with("CLIENT SETINFO LIB-NAME", large())]),
        requests(&[with("CLIENT SETNAME", large())]),
        requests(&[with("WATCH", names(BYTES / 4000))]),
        requests(&[words("HELLO 3"), with("CLIENT TRACKING ON BCAST", prefixes)]),
        requests(&[with("BLPOP", names(BYTES / 4000).chain([b"0".to_vec()]))]),
        unfinished[..unfinished.len() - 10].to_vec(),
        // The replies have 240 KB together, and nobody reads them.
        requests(&[words(&values)]),
        // As much as a connection reads at once, and then a little more.
        requests(&vec![words("PING"); 5000]),
    ]
    .map(Bytes::from)
    .into()
}

/// Sends these requests, and keeps the connection without reading.
async fn hold(port: String, requests: Bytes) -> Option<TcpStream> {
    let mut stream = dial(&port).await.ok()?;
    let _ = timeout(PATIENCE, stream.write_all(&requests)).await;
    Some(stream)
}

#[tokio::test(flavor = "multi_thread")]
async fn redis_clients_that_hold_much() {
    let mut cluster = prepare(&[]);
    cluster.start_all();
    cluster.wait_ready().await;
    let node = &cluster.nodes[cluster.leader().await];
    only(node).set("value", vec![7; 4000]).await.unwrap();
    let (kinds, mut sending, mut open) = (kinds(), JoinSet::new(), Vec::new());
    for number in 0..CLIENTS {
        if sending.len() >= AT_ONCE {
            open.extend(sending.join_next().await);
        }
        sending.spawn(hold(node.socket(3), kinds[number % kinds.len()].clone()));
    }
    open.extend(sending.join_all().await.into_iter().map(Ok));
    under_attack("redis_clients_that_hold_much", &mut cluster, async |_| {}).await;
    drop(open);
}
