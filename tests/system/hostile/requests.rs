//! Attacks with requests that are valid, but too many, incomplete, or not read.

use std::time::Duration;

use bytes::Bytes;
use futures::future::{join, try_join_all};
use larder::proto::v1::{self as pb, batch_operation::Operation};
use tokio::io;
use tonic_health::pb::HealthCheckRequest;

use super::{
    honest::{attack, every, repeat},
    http2::{
        BATCH, EVENTS, GET, PIPELINE, REFLECTION, SETTINGS, WATCH, WATCH_KEYS, ask, begin, call,
        connect, ended, enveloped, flood, for_streams, frame, get, send,
    },
};
use crate::harness::only;

/// How often a client attacks at most.
const AGAIN: Duration = Duration::from_secs(1);

/// Sends these bytes, and never reads.
async fn send_only(target: &str, bytes: &[u8]) -> io::Result<()> {
    ended(&send(target, bytes).await?).await
}

/// The answers have 3 GB together. The clients leave their windows at 64 KiB.
#[tokio::test(flavor = "multi_thread")]
async fn unread_answers_stay_within_the_memory_limit() {
    let calls = for_streams(1000, |stream| call(stream, GET, &get("large")));
    attack("unread_answers_stay_within_the_memory_limit", async |node| {
        only(node).set("large", vec![7; 1 << 20]).await.unwrap();
        repeat(3, AGAIN, async |_| send_only(&node.endpoint(), &calls).await).await;
    })
    .await;
}

/// Almost twice as many as a node executes at the same time. Further ones take any room that is
/// left.
#[tokio::test(flavor = "multi_thread")]
async fn requests_that_never_arrive() {
    let calls = for_streams(900, |stream| begin(stream, GET));
    attack("requests_that_never_arrive", async |node| {
        repeat(8, AGAIN, async |_| {
            let mut further = (2 * 900 + 1..).step_by(2).map(|stream| begin(stream, GET));
            flood(&node.endpoint(), &calls, || further.next().unwrap()).await
        })
        .await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn zero_windows() {
    // SETTINGS_INITIAL_WINDOW_SIZE is 4.
    let no_window = frame(SETTINGS, 0, 0, &[0, 4, 0, 0, 0, 0]);
    let calls = for_streams(1000, |stream| call(stream, GET, &get("key")));
    let calls = [no_window, calls].concat();
    attack("zero_windows", async |node| {
        repeat(50, AGAIN, async |_| send_only(&node.endpoint(), &calls).await).await;
    })
    .await;
}

/// A thousand watches that are never read, while a value of 1 MiB changes ten times per second.
#[tokio::test(flavor = "multi_thread")]
async fn watches_that_are_never_read() {
    let ranges = vec![pb::WatchRange::default()];
    let request = pb::WatchRequest { ranges, previous: true, ..Default::default() };
    let watches = for_streams(250, |stream| call(stream, WATCH_KEYS, &request));
    // Only the window of each stream limits what the node may send. WINDOW_UPDATE is 8.
    let watches = [frame(8, 0, 0, &(1_u32 << 30).to_be_bytes()), watches].concat();
    attack("watches_that_are_never_read", async |node| {
        let writer = only(node);
        let write = async {
            let mut pause = every(Duration::from_millis(100));
            for number in (0..=u8::MAX).cycle() {
                pause.tick().await;
                // A refusal only means that the node is busy.
                drop(writer.set("large", vec![number; 1 << 20]).await);
            }
        };
        join(repeat(4, AGAIN, async |_| send_only(&node.endpoint(), &watches).await), write).await;
    })
    .await;
}

/// Five thousand streams of the health service, and a thousand of each other service that has some.
#[tokio::test(flavor = "multi_thread")]
async fn health_watches() {
    let events = pb::EventsRequest { follow: true, ..Default::default() };
    let watches = for_streams(1000, |stream| call(stream, WATCH, &HealthCheckRequest::default()));
    let others = [
        for_streams(1000, |stream| call(stream, EVENTS, &events)),
        for_streams(1000, |stream| begin(stream, REFLECTION)),
    ];
    attack("health_watches", async |node| {
        repeat(7, AGAIN, async |number| {
            send_only(&node.endpoint(), others.get(number).unwrap_or(&watches)).await
        })
        .await;
    })
    .await;
}

/// The operations are empty. Each takes two bytes in the request, and a hundred times that when it
/// is decoded.
#[tokio::test(flavor = "multi_thread")]
async fn millions_of_empty_parts() {
    let operations = vec![pb::BatchOperation::default(); 2 << 20];
    let batch = pb::BatchRequest { operations, ..Default::default() };
    let unary = Bytes::from(enveloped(&batch));
    let operation = Some(pb::pipeline_request::Operation::Batch(batch));
    let streamed = Bytes::from(enveloped(&pb::PipelineRequest { id: 1, operation }));
    attack("millions_of_empty_parts", async |node| {
        repeat(8, AGAIN, async |number| -> anyhow::Result<()> {
            let (path, message) = [(BATCH, &unary), (PIPELINE, &streamed)][number % 2];
            let connection = connect(&node.endpoint()).await?;
            let mut pause = every(Duration::from_millis(250));
            loop {
                pause.tick().await;
                ask(&connection, path, "", message.clone()).await?;
            }
        })
        .await;
    })
    .await;
}

/// Few bytes, but much work for every node. Each client waits for the answer of a batch before it
/// sends the next one.
#[tokio::test(flavor = "multi_thread")]
async fn many_tiny_deletes() {
    let delete = |number: u32| {
        let delete = pb::DeleteRequest { key: number.to_string().into(), ..Default::default() };
        pb::BatchOperation { operation: Some(Operation::Delete(delete)) }
    };
    let operations = (0..1024).map(delete).collect();
    let batch = enveloped(&pb::BatchRequest { operations, ..Default::default() });
    let batch = Bytes::from(batch);
    attack("many_tiny_deletes", async |node| {
        repeat(4, AGAIN, async |_| {
            let connection = connect(&node.endpoint()).await?;
            let client = async |_| -> anyhow::Result<()> {
                let mut pause = every(Duration::from_millis(250));
                loop {
                    pause.tick().await;
                    ask(&connection, BATCH, "", batch.clone()).await?;
                }
            };
            try_join_all((0..128).map(client)).await
        })
        .await;
    })
    .await;
}
