//! Attacks on the stream that is meant for the nodes of other shards. Without keys, any client can
//! open it, also on a cluster that is the only shard.

use std::time::Duration;

use bytes::Bytes;
use h2::client::SendRequest;
use hyper::Request;
use larder::{
    proto::link::{Call, Words, call},
    service::LINK_PATH,
    state::FEATURE_LEVEL,
};
use prost::Message;

use super::{
    honest::{attack, repeat},
    http2::connect,
};

const AGAIN: Duration = Duration::from_secs(1);

fn framed(request: call::Request) -> Vec<u8> {
    with_length(&Call { id: 1, request: Some(request), ..Call::default() }.encode_to_vec())
}

fn with_length(call: &[u8]) -> Vec<u8> {
    [&u32::try_from(call.len()).unwrap().to_be_bytes()[..], call].concat()
}

/// Sends these bytes on a new stream, and reads nothing until the node ends it.
async fn send_only(client: SendRequest<Bytes>, bytes: Bytes) -> anyhow::Result<()> {
    let request = Request::post(format!("http://larder{LINK_PATH}"));
    let request = request.header("larder-level", FEATURE_LEVEL).body(())?;
    let (_unread, mut sending) = client.ready().await?.send_request(request, false)?;
    sending.send_data(bytes, false)?;
    std::future::poll_fn(|cx| sending.poll_reset(cx)).await?;
    Ok(())
}

async fn each_sends(name: &str, clients: usize, bytes: Bytes) {
    attack(name, async |node| {
        let one = async |_| send_only(connect(&node.endpoint()).await?, bytes.clone()).await;
        repeat(clients, AGAIN, one).await;
    })
    .await;
}

/// They have 900 MB together.
#[tokio::test(flavor = "multi_thread")]
async fn calls_that_are_never_finished() {
    let mut bytes = framed(call::Request::Write(vec![7; 30_000_000].into()));
    bytes.pop();
    each_sends("calls_that_are_never_finished", 30, bytes.into()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_with_millions_of_empty_parts() {
    // An unoptimized encoder takes seconds for so many parts, so this repeats the bytes of one.
    let words = Words { tags: Bytes::new(), from: 0, words: vec![Bytes::new()] }
        .encode_to_vec()
        .repeat(15_000_000);
    let request = Some(call::Request::Publish(Words::default()));
    let mut publish = Call { request, ..Call::default() }.encode_to_vec();
    assert_eq!(publish.pop(), Some(0), "the length of the empty request");
    prost::encode_length_delimiter(words.len(), &mut publish).unwrap();
    let call = [Call { id: 1, ..Call::default() }.encode_to_vec(), publish, words].concat();
    let bytes = Bytes::from(with_length(&call));
    each_sends("a_call_with_millions_of_empty_parts", 2, bytes).await;
}
