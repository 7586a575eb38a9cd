//! gRPC clients with many small messages. They use h2 directly, to choose frames and windows.

use anyhow::{Context, Result, ensure};
use bytes::{Buf, Bytes, BytesMut};
use futures::future::try_join_all;
use h2::{
    RecvStream,
    client::{ResponseFuture, SendRequest},
};
use hyper::Request;
use larder::proto::v1::{self as pb, pipeline_request::Operation};
use prost::Message;
use tokio::sync::Barrier;

use super::{
    clients::{LARGE, Manner, Open},
    ports::Ports,
};

/// Sends `count` tiny writes on one pipeline. Each has its own frame, as with gRPC for Go.
pub async fn pipeline(ports: &Ports, count: u64, all: &Barrier, manner: Manner) -> Result<Open> {
    let client = ports.http2().await;
    all.wait().await;
    let set = pb::SetRequest { key: "k".into(), value: LARGE.slice(..8), ..Default::default() };
    let request = |id| pb::PipelineRequest { id, operation: Some(Operation::Set(set.clone())) };
    let mut body = call(&client?, "Pipeline", (1..=count).map(request)).await?.await?.into_body();
    let mut data = BytesMut::new();
    for id in (1..=count).filter(|_| manner.reads()) {
        let response: pb::PipelineResponse = next_message(&mut body, &mut data).await?;
        let is_set = matches!(response.result, Some(pb::pipeline_response::Result::Set(_)));
        ensure!(response.id == id && is_set, "{response:?}");
    }
    Ok(Box::new(body))
}

/// Makes 500 concurrent calls for a value of so many bytes.
pub async fn gets(ports: &Ports, bytes: usize, manner: Manner) -> Result<Open> {
    let (client, key, value) = (ports.http2().await?, Bytes::from("medium"), LARGE.slice(..bytes));
    let set = pb::SetRequest { key: key.clone(), value: value.clone(), ..Default::default() };
    call(&client, "Set", [set]).await?.await?;
    let (get, mut calls) = (pb::GetRequest { key, ..Default::default() }, Vec::new());
    for _ in 0..500 {
        calls.push(call(&client, "Get", [get.clone()]).await?);
    }
    let finish = async |call: ResponseFuture| {
        let mut body = call.await?.into_body();
        if manner.reads() {
            let got: pb::GetResponse = next_message(&mut body, &mut BytesMut::new()).await?;
            ensure!(got.value == value, "the value differs");
        }
        anyhow::Ok(body)
    };
    Ok(Box::new(try_join_all(calls.into_iter().map(finish)).await?))
}

async fn call(
    client: &SendRequest<Bytes>,
    method: &str,
    messages: impl IntoIterator<Item = impl Message>,
) -> Result<ResponseFuture> {
    let request = Request::post(format!("http://larder/larder.v1.Cache/{method}"))
        .header("content-type", "application/grpc")
        .body(())?;
    let (response, mut stream) = client.clone().ready().await?.send_request(request, false)?;
    for message in messages {
        let length = u32::try_from(message.encoded_len())?.to_be_bytes();
        stream.send_data([&[0], &length[..], &message.encode_to_vec()].concat().into(), false)?;
    }
    stream.send_data(Bytes::new(), true)?;
    Ok(response)
}

/// `data` has the bytes that arrived after the previous message.
async fn next_message<M: Message + Default>(
    body: &mut RecvStream,
    data: &mut BytesMut,
) -> Result<M> {
    loop {
        let end = data.get(1..5).map(|mut length| 5 + length.get_u32() as usize);
        if let Some(end) = end.filter(|end| *end <= data.len()) {
            return Ok(M::decode(&data.split_to(end)[5..])?);
        }
        let frame = body.data().await.context("the call has ended without its response")??;
        body.flow_control().release_capacity(frame.len())?;
        data.extend_from_slice(&frame);
    }
}
