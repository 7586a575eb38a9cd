//! The response stream of a call to a node of another shard.
//!
//! tonic's decoder keeps the buffer of its largest message, and cannot wait for memory before it
//! takes the next one. Hundreds of forwarded watches would each hold megabytes.

use std::{future::poll_fn, marker::PhantomData};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use http_body_util::{BodyExt, Full};
use hyper::{
    HeaderMap, Request,
    header::{CONTENT_TYPE, HeaderValue, TE},
};
use parking_lot::Mutex;
use prost::Message;
use tonic::{Code, Status, body::Body, codegen::Service, transport::Channel};

/// The bytes before a message: one flag for compression, and the length in four bytes.
const PREFIX_BYTES: usize = 5;

/// Messages of the type `A`. After a method was cancelled, the stream must be dropped.
pub(super) struct RemoteStream<A> {
    /// `None` after the trailers. The mutex only makes it `Sync`.
    body: Option<Mutex<Body>>,
    /// The rest of the last frame.
    data: Bytes,
    answers: PhantomData<fn() -> A>,
}

impl<A: Message + Default> RemoteStream<A> {
    /// Calls a method with one request.
    pub(super) async fn open(
        mut channel: Channel,
        path: &'static str,
        mut headers: HeaderMap,
        message: &impl Message,
    ) -> Result<Self, Status> {
        let mut frame = vec![0];
        frame.put_u32(message.encoded_len() as u32);
        message.encode(&mut frame).map_err(broken)?;
        let body = Body::new(Full::new(Bytes::from(frame)));
        let mut request = Request::post(path).body(body).map_err(broken)?;
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        headers.insert(TE, HeaderValue::from_static("trailers"));
        *request.headers_mut() = headers;
        poll_fn(|cx| channel.poll_ready(cx)).await.map_err(broken)?;
        let response = channel.call(request).await;
        let (head, body) = response.map_err(|error| Status::from_error(error.into()))?.into_parts();
        let body = (!is_end(&head.headers)?).then(|| Mutex::new(body));
        Ok(Self { body, data: Bytes::new(), answers: PhantomData })
    }

    /// The next message; `None` at the end.
    pub(super) async fn message(&mut self) -> Result<Option<A>, Status> {
        Ok(self.message_after(|_| async {}).await?.map(|(message, ()): (A, ())| message))
    }

    /// The same, but the message stays in the stream's window until `admit` returns a permit.
    pub(super) async fn message_after<F: Future>(
        &mut self,
        admit: impl FnOnce(usize) -> F,
    ) -> Result<Option<(A, F::Output)>, Status> {
        if !self.has_data().await? {
            return Ok(None);
        }
        let mut prefix = self.take(PREFIX_BYTES).await?;
        let (0, length) = (prefix.get_u8(), prefix.get_u32() as usize) else {
            return Err(broken("a message is compressed"));
        };
        let permit = admit(length).await;
        A::decode(self.take(length).await?).map(|message| Some((message, permit))).map_err(broken)
    }

    async fn take(&mut self, length: usize) -> Result<Bytes, Status> {
        // A wrong length must not allocate gigabytes.
        let mut taken = BytesMut::with_capacity(length.min(8 << 20));
        while taken.len() < length {
            if !self.has_data().await? {
                return Err(broken("the stream has ended within a message"));
            }
            taken.put(self.data.split_to(self.data.len().min(length - taken.len())));
        }
        Ok(taken.freeze())
    }

    async fn has_data(&mut self) -> Result<bool, Status> {
        while self.data.is_empty() {
            let Some(body) = &mut self.body else { return Ok(false) };
            let frame = body
                .get_mut()
                .frame()
                .await
                .ok_or_else(|| broken("the stream has no status"))??;
            match frame.into_data() {
                Ok(data) => self.data = data,
                Err(last) if last.trailers_ref().map_or(Ok(false), is_end)? => self.body = None,
                Err(_) => {}
            }
        }
        Ok(true)
    }
}

/// Whether headers or trailers have the status OK. Any other one is the error.
fn is_end(headers: &HeaderMap) -> Result<bool, Status> {
    match Status::from_header_map(headers) {
        Some(status) if status.code() != Code::Ok => Err(status),
        status => Ok(status.is_some()),
    }
}

fn broken(why: impl std::fmt::Display) -> Status {
    Status::unavailable(why.to_string())
}
