//! gRPC calls with one message each way.
//!
//! The code that tonic generates for a call depends on the types of its messages, so the binary has
//! all layers of a call once for each method. A call here takes and returns bytes, so its code does
//! not depend on the method.

use std::{error::Error, time::Duration};

use bytes::{Buf, BufMut, Bytes};
use tonic::{
    Request, Status,
    body::Body,
    client::{Grpc, GrpcService},
    codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
    codegen::http::uri::PathAndQuery,
};

use crate::{proto::Unary, terms::RESTORED_METADATA_HEADER};

/// A call that can be sent on any connection, and more than once.
#[derive(Clone)]
pub struct UnaryCall {
    path: &'static str,
    message: Bytes,
    max_answer_bytes: usize,
    restored_metadata: u32,
}

impl UnaryCall {
    /// An answer longer than `max_answer_bytes` is an error.
    pub fn new<Q: Unary>(request: &Q, max_answer_bytes: usize) -> Self {
        Self {
            path: Q::PATH,
            message: request.encode_to_vec().into(),
            max_answer_bytes,
            restored_metadata: 0,
        }
    }

    /// The same call with [`RESTORED_METADATA_HEADER`], unless `bytes` is 0.
    pub(crate) fn with_restored_metadata(self, bytes: u32) -> Self {
        Self { restored_metadata: bytes, ..self }
    }

    /// The size of the encoded request.
    pub fn request_bytes(&self) -> usize {
        self.message.len()
    }

    /// Sends the request and returns the encoded answer. The node learns the time limit, but the
    /// caller must watch it.
    ///
    /// # Errors
    /// The node's status, or one that tonic makes of a broken connection.
    pub async fn send<C>(self, channel: C, limit: Option<Duration>) -> Result<Bytes, Status>
    where
        C: GrpcService<Body>,
        C::ResponseBody: hyper::body::Body<Data = Bytes> + Send + 'static,
        <C::ResponseBody as hyper::body::Body>::Error: Into<Box<dyn Error + Send + Sync>> + Send,
    {
        let codec = RawBytesCodec { request_bytes: self.message.len() + PREFIX_BYTES };
        let mut request = Request::new(self.message);
        if let Some(limit) = limit {
            request.set_timeout(limit);
        }
        if self.restored_metadata > 0 {
            request.metadata_mut().insert(RESTORED_METADATA_HEADER, self.restored_metadata.into());
        }
        let mut grpc = Grpc::new(channel).max_decoding_message_size(self.max_answer_bytes);
        grpc.ready().await.map_err(|error| {
            Status::unknown(format!("the connection is not ready: {}", error.into()))
        })?;
        Ok(grpc.unary(request, PathAndQuery::from_static(self.path), codec).await?.into_inner())
    }
}

/// The flag and the length before each message.
const PREFIX_BYTES: usize = 5;

/// Leaves messages as they are.
#[derive(Clone, Copy)]
struct RawBytesCodec {
    request_bytes: usize,
}

impl Codec for RawBytesCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        *self
    }

    fn decoder(&mut self) -> Self {
        *self
    }
}

impl Encoder for RawBytesCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put(message);
        Ok(())
    }

    /// The buffer fits the request. The decoder keeps tonic's default.
    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(self.request_bytes, self.request_bytes)
    }
}

impl Decoder for RawBytesCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}
