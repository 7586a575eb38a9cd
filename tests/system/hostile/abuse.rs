//! Attacks that break the rules of HTTP/2, or use frames that cost the client nothing.

use std::{cell::Cell, time::Duration};

use tokio::io::{self, AsyncWriteExt};

use super::{
    honest::{attack, repeat},
    http2::{
        CONTINUATION, DATA, END_HEADERS, END_STREAM, GET, HEADERS, PING, PRIORITY, RST_STREAM,
        SETTINGS, WINDOW_UPDATE, ask, begin, call, connect, ended, enveloped, field, fields, flood,
        frame, get, send,
    },
};

/// How often a client attacks at most.
const AGAIN: Duration = Duration::from_millis(50);
/// The frames of a flood between two pauses.
const BURST: usize = 50;

fn reset(stream: u32) -> Vec<u8> {
    frame(RST_STREAM, 0, stream, &8_u32.to_be_bytes())
}

#[tokio::test(flavor = "multi_thread")]
async fn rapid_resets() {
    attack("rapid_resets", async |node| {
        repeat(4, AGAIN, async |_| {
            let mut calls =
                (1..).step_by(2).map(|stream| [begin(stream, GET), reset(stream)].concat());
            flood(&node.endpoint(), &[], || calls.by_ref().take(BURST).flatten().collect()).await
        })
        .await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn endless_headers() {
    let first = frame(HEADERS, 0, 1, &fields(GET));
    let more = frame(CONTINUATION, 0, 1, &field("name", &"x".repeat(100)).repeat(100));
    let ended = Cell::new(0);
    attack("endless_headers", async |node| {
        repeat(4, AGAIN, async |_| {
            let end = flood(&node.endpoint(), &first, || more.clone()).await;
            ended.set(ended.get() + 1);
            end
        })
        .await;
    })
    .await;
    assert!(ended.get() > 0, "the server reads headers without an end");
}

/// Each kind of frame is valid on the open stream 1, or on the connection.
#[tokio::test(flavor = "multi_thread")]
async fn floods() {
    let bursts = [
        frame(PING, 0, 0, &[0; 8]),
        frame(SETTINGS, 0, 0, &[]),
        frame(DATA, 0, 1, &[]),
        frame(WINDOW_UPDATE, 0, 0, &[0, 0, 0, 1]),
        frame(PRIORITY, 0, 1, &[0, 0, 0, 0, 16]),
    ]
    .map(|frame| frame.repeat(BURST));
    attack("floods", async |node| {
        repeat(bursts.len(), AGAIN, async |kind| {
            flood(&node.endpoint(), &begin(1, GET), || bursts[kind].clone()).await
        })
        .await;
    })
    .await;
}

/// A megabyte of headers for each request.
#[tokio::test(flavor = "multi_thread")]
async fn huge_metadata() {
    let metadata = field("name", &"x".repeat(100)).repeat(100);
    let complete = [
        frame(HEADERS, 0, 1, &fields(GET)),
        frame(CONTINUATION, 0, 1, &metadata).repeat(100),
        frame(CONTINUATION, END_HEADERS, 1, &metadata),
        frame(DATA, END_STREAM, 1, &enveloped(&get("key"))),
    ]
    .concat();
    let mut accepted = None;
    attack("huge_metadata", async |node| {
        let client = connect(&node.endpoint()).await.unwrap();
        let metadata = "x".repeat(1 << 20);
        accepted = Some(ask(&client, GET, &metadata, enveloped(&get("key")).into()).await);
        repeat(4, AGAIN, async |_| ended(&send(&node.endpoint(), &complete).await?).await).await;
    })
    .await;
    assert!(
        !accepted.expect("the server answers").unwrap_or(false),
        "1 MiB of headers is accepted"
    );
}

/// Streams that end in every state, and connections that end in the middle of a frame.
#[tokio::test(flavor = "multi_thread")]
async fn half_closed() {
    let (open, complete) = (begin(1, GET), call(1, GET, &get("key")));
    let message = enveloped(&get("key"));
    let (part, rest) = message.split_at(message.len() / 2);
    let (part, rest) = (frame(DATA, 0, 1, part), frame(DATA, END_STREAM, 1, rest));
    let endings = [
        // Reset before it began, without a message, within one, and after it.
        reset(1),
        [&open[..], &reset(1)].concat(),
        [&open[..], &part, &reset(1)].concat(),
        [&complete[..], &reset(1)].concat(),
        // Closed without a message, and within one.
        frame(HEADERS, END_HEADERS | END_STREAM, 1, &fields(GET)),
        [&open[..], &part, &frame(DATA, END_STREAM, 1, &[])].concat(),
        // More frames after the end.
        [&complete[..], &rest].concat(),
        [&complete[..], &complete].concat(),
        [&open[..], &reset(1), &rest].concat(),
        // Parts of a frame.
        complete[..5].to_vec(),
        complete[..open.len() - 5].to_vec(),
        complete[..complete.len() - 5].to_vec(),
    ];
    attack("half_closed", async |node| {
        // One client reads what the server answers. The other one is gone at once.
        repeat(2 * endings.len(), AGAIN, async |number| {
            let mut stream = send(&node.endpoint(), &endings[number / 2]).await?;
            if number % 2 == 0 {
                stream.shutdown().await?;
                io::copy(&mut stream, &mut io::sink()).await?;
            }
            io::Result::Ok(())
        })
        .await;
    })
    .await;
}
