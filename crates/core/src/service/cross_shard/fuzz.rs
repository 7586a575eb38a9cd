//! Fuzzes the frames between shards. The reference is a parser that sees the whole stream at once.

use std::{convert::Infallible, sync::Arc};

use bytes::Bytes;
use futures::stream;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use prost::Message;
use tokio::runtime::{Builder, Runtime};
use tonic::body::Body;

use super::reads::group_of;
use crate::{
    admission::Connection,
    error::{Error, Rejection},
    fuzz::{Harness, chunk_bytes, join, pieces, take, within},
    proto::{
        link::{self as pb, Call, Reply, call::Request, redis_command::Work},
        parts::has_more_parts,
    },
    service::routing::{
        frames::{Inbox, Outbox},
        inbound::{Capacity, Inbound, MAX_CALL_BYTES},
        wire::{reply, result_of},
    },
    state::{TxnOperation, codec::encode_txn_operation},
};

/// The input is the size of the chunks, and pieces. Each piece but the last is a message without
/// its length. The last piece is the rest of the stream.
pub const CALLS: Harness = Harness { corpus: calls, run: run_calls };
/// The same for the other direction.
pub const REPLIES: Harness = Harness { corpus: replies, run: run_replies };

/// The longest reply.
const MAX_REPLY_BYTES: usize = 256 * 1024 * 1024;
/// What a byte of a message may allocate. An empty part has two bytes.
const BYTES_PER_BYTE: usize = 256;

thread_local! {
    /// For the timeouts, which never elapse: the whole stream is ready.
    static RUNTIME: Runtime =
        Builder::new_current_thread().enable_time().build().expect("a runtime starts");
}

/// Inputs with each of these messages alone, and with all of them as an outbox sends them.
fn corpus(messages: &[impl Message]) -> Vec<Vec<u8>> {
    let outbox = Arc::<Outbox>::default();
    messages.iter().for_each(|message| outbox.push(message, None));
    outbox.close();
    let sent = RUNTIME.with(|runtime| runtime.block_on(outbox.body().collect()));
    let sent = sent.expect("an outbox does not fail").to_bytes().to_vec();
    let inputs = messages.iter().map(|message| join([message.encode_to_vec(), Vec::new()]));
    inputs.chain([sent]).map(|input| [&[2], &input[..]].concat()).collect()
}

/// The stream of an input, and a body that delivers it in chunks.
fn stream_of(mut input: &[u8]) -> (Bytes, Body) {
    let ([chunk], mut pieces, mut all) = (take(&mut input), pieces(input), Vec::new());
    let rest = pieces.pop().unwrap_or_default();
    for message in pieces {
        all.extend((message.len() as u32).to_be_bytes());
        all.extend(message);
    }
    let all = Bytes::from([&all, rest].concat());
    let chunk = if chunk == u8::MAX { usize::MAX } else { chunk_bytes(chunk, &all) };
    let frames = all.chunks(chunk).map(|part| Frame::data(all.slice_ref(part)));
    let frames: Vec<_> = frames.map(Ok::<_, Infallible>).collect();
    (all, Body::new(StreamBody::new(stream::iter(frames))))
}

/// Compares what `next` reads with the messages in the stream. Returns them if all are valid.
fn compare<M: Message + Default + PartialEq + std::fmt::Debug>(
    mut stream: &[u8],
    longest: usize,
    mut next: impl AsyncFnMut() -> Option<M>,
) -> Option<Vec<M>> {
    let mut messages = Vec::new();
    loop {
        let (is_over, has_length) = (stream.is_empty(), stream.len() >= 4);
        let length = u32::from_be_bytes(take(&mut stream)) as usize;
        // The reader allocates the announced length, if that is allowed.
        let announced = if length <= longest { 2 * length } else { 0 };
        let limit = 16 * 1024 + announced + BYTES_PER_BYTE * length.min(stream.len());
        let found = RUNTIME.with(|runtime| within(limit, || runtime.block_on(next())));
        let bytes = stream.split_off(..length).filter(|_| has_length);
        assert_eq!(found, bytes.and_then(|bytes| M::decode(bytes).ok()));
        match found {
            Some(message) => messages.push(message),
            None => return is_over.then_some(messages),
        }
    }
}

fn calls() -> Vec<Vec<u8>> {
    let key = Bytes::from_static(b"key");
    let words = pb::Words { tags: Bytes::new(), from: 1, words: vec![key.clone(); 2] };
    let get = encode_txn_operation(&TxnOperation::Get(key.clone()));
    let read = pb::Read {
        keyspace: "jobs".into(),
        freshness: Some(pb::Freshness { level: 2, min_revision: 5, max_staleness_ms: Some(9) }),
        reads: vec![get.clone(), Bytes::new(), get.clone(), get, Bytes::new()],
        ..Default::default()
    };
    let work = Work::Between(words.clone());
    let requests = [
        Request::Write(key),
        Request::Read(read),
        Request::Changes(pb::ReadChanges {
            ranges: vec![pb::Range::default()],
            ..Default::default()
        }),
        Request::Sessions(pb::AskSessions { used: vec![pb::Session::default()] }),
        Request::Redis(pb::RedisCommand { work: Some(work), ..Default::default() }),
        Request::Publish(words),
    ];
    corpus(&requests.map(|request| Call { id: 300, request: Some(request), ..Call::default() }))
}

fn run_calls(input: &[u8]) -> bool {
    let (stream, body) = stream_of(input);
    let mut arrivals = Inbound::new(body, Capacity::new(MAX_CALL_BYTES), Connection::alone());
    let next = async || {
        let arrival = arrivals.next().await?;
        Some(arrival.call.expect("the node has capacity for each call"))
    };
    // The count of parts bounds the memory, whatever the length is.
    for message in pieces(input.get(1..).unwrap_or_default()) {
        if !has_more_parts::<Call>(message, 16) {
            drop(within(16 * 1024 + 8 * message.len(), || Call::decode(message)));
        }
    }
    let Some(calls) = compare(&stream, MAX_CALL_BYTES, next) else { return false };
    for call in calls {
        let limit = BYTES_PER_BYTE * call.encoded_len();
        if let Some(Request::Read(read) | Request::Heads(read)) = call.request {
            drop(within(limit, || group_of(read)));
        }
    }
    true
}

fn replies() -> Vec<Vec<u8>> {
    let results = [
        Ok(Bytes::from_static(b"result")),
        Err(Error::Unavailable("why".into())),
        Err(Error::Compacted { oldest: 6 }),
        Err(Rejection::NoRoom { needed: 1, cap: 2 }.into()),
    ];
    corpus(&results.map(|result| reply(300, result)))
}

fn run_replies(input: &[u8]) -> bool {
    let (stream, body) = stream_of(input);
    let mut inbox = Inbox::new(body);
    let next = async || inbox.reply().await;
    let Some(replies) = compare::<Reply>(&stream, MAX_REPLY_BYTES, next) else { return false };
    for one in replies {
        let result = within(BYTES_PER_BYTE * one.encoded_len(), || result_of(one));
        // A node that forwards an error must not change whether the write was applied.
        let again = result_of(reply(0, result.clone()));
        assert_eq!(again.map_err(|error| error.applied()), result.map_err(|error| error.applied()));
    }
    true
}
