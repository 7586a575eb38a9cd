//! Sends a stream of appends without a copy of its large entries.
//!
//! tonic encodes messages into a buffer that keeps its largest size. A leader would then have
//! several MiB for each member. Here, all members share the bytes that the log has.

use std::{
    convert::Infallible,
    mem::take,
    task::{Context, Poll},
};

use bytes::{BufMut, Bytes, BytesMut};
use futures::{Stream, StreamExt, stream};
use http_body_util::StreamBody;
use hyper::{Request, body::Frame};
use prost::{
    Message,
    encoding::{WireType, encode_key, encode_varint},
};
use tonic::{Response, Status, Streaming, body::Body, codegen::Service, transport::Channel};

use super::{MAX_MESSAGE_BYTES, Peers, TrafficClass};
use crate::{
    proto::raft::{self as pb, peer_client::PeerClient},
    threshold,
};

threshold! {
    /// A payload of this size is not copied. It takes frames of HTTP/2 of its own.
    const SHARED_BYTES = 32 * 1024, at least 256;
}
/// The numbers of the fields `AppendRequest.entries` and `LogEntry.payload`.
const ENTRIES: u32 = 4;
const PAYLOAD: u32 = 3;
/// The flag and the length before each message of gRPC.
const PREFIX_BYTES: usize = 5;

type Answers = Response<Streaming<pb::AppendResponse>>;

impl Peers {
    /// The call that opens a stream of appends to a node.
    pub(crate) fn append<S: Stream<Item = pb::AppendRequest> + Send + 'static>(
        &self,
        name: &str,
        class: TrafficClass,
        requests: S,
    ) -> Result<impl Future<Output = Result<Answers, Status>> + use<S>, String> {
        let chunks = requests.flat_map(|request| stream::iter(encode(request)));
        let body = StreamBody::new(chunks.map(|chunk| Ok::<_, Infallible>(Frame::data(chunk))));
        let call = WithBody(self.connection(name, class)?.channel.clone(), Body::new(body));
        let mut client = PeerClient::new(call).max_decoding_message_size(MAX_MESSAGE_BYTES);
        Ok(async move { client.append(stream::empty()).await })
    }
}

/// The chunks of one message of gRPC.
fn encode(mut request: pb::AppendRequest) -> Vec<Bytes> {
    let is_shared = |entry: &&pb::LogEntry| entry.payload.len() >= SHARED_BYTES.get();
    let shared: usize = request.entries.iter().filter(is_shared).map(|one| one.payload.len()).sum();
    let (length, entries) = (request.encoded_len(), take(&mut request.entries));
    let (mut chunks, mut out) =
        (Vec::new(), BytesMut::with_capacity(PREFIX_BYTES + length - shared));
    let begin_field = |number, length: usize, out: &mut BytesMut| {
        encode_key(number, WireType::LengthDelimited, out);
        encode_varint(length as u64, out);
    };
    out.put_u8(0);
    out.put_u32(length as u32);
    request.encode_raw(&mut out);
    for mut entry in entries {
        begin_field(ENTRIES, entry.encoded_len(), &mut out);
        let payload = SHARED_BYTES.reached_if(is_shared(&&entry)).then(|| take(&mut entry.payload));
        entry.encode_raw(&mut out);
        if let Some(payload) = payload {
            begin_field(PAYLOAD, payload.len(), &mut out);
            chunks.extend([out.split().freeze(), payload]);
        }
    }
    chunks.extend((!out.is_empty()).then(|| out.freeze()));
    chunks
}

/// A channel that sends this body in place of tonic's.
struct WithBody(Channel, Body);

impl Service<Request<Body>> for WithBody {
    type Response = <Channel as Service<Request<Body>>>::Response;
    type Error = <Channel as Service<Request<Body>>>::Error;
    type Future = <Channel as Service<Request<Body>>>::Future;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        self.0.call(request.map(|_| take(&mut self.1)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_mix_of_entries_decodes_and_shares_its_large_payloads() {
        let sizes = [0, 1, SHARED_BYTES.get() - 1, SHARED_BYTES.get(), 1 << 21];
        let entry = |(index, size): (u64, usize)| pb::LogEntry {
            id: Some(pb::LogId { index, ..Default::default() }),
            kind: 1,
            payload: vec![index as u8; size].into(),
        };
        for count in 0..4 {
            for choice in 0..sizes.len().pow(count) {
                let chosen = (0..count).map(|at| sizes[choice / sizes.len().pow(at) % sizes.len()]);
                let entries = (0..).zip(chosen).map(entry).collect();
                let request = pb::AppendRequest { entries, clock_ms: 7, ..Default::default() };
                let chunks = encode(request.clone());
                let (all, length) = (chunks.concat(), request.encoded_len() as u32);
                assert_eq!(all[..PREFIX_BYTES], [&[0][..], &length.to_be_bytes()].concat());
                assert!(pb::AppendRequest::decode(&all[PREFIX_BYTES..]).unwrap() == request);
                for pb::LogEntry { payload, .. } in &request.entries {
                    let is_shared = chunks.iter().any(|chunk| chunk.as_ptr() == payload.as_ptr());
                    assert_eq!(is_shared, payload.len() >= SHARED_BYTES.get());
                }
            }
        }
    }
}
