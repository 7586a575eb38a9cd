//! Calls with one message each way.
//!
//! tonic treats every call as a stream, with a decoder and an encoder that have buffers of 8 KiB
//! each, and several layers of futures. A unary call needs none of that: this module reads the
//! message straight from the body, and answers with its data and the trailers.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::{Bytes, BytesMut};
use hyper::{
    HeaderMap, Request, Response,
    body::Frame,
    header::{CONTENT_TYPE, HeaderValue},
};
use prost::{Message, Name};
use tonic::{Code, Status, body::Body, metadata::MetadataMap};

use super::{
    context::Api,
    errors,
    lazy::{Lazy, Respond},
    paced::Caller,
    parts,
    pieces::{self, MessageFrames},
    requests::{Received, Requests},
};
use crate::{
    admission::{AddressPlace, RequestMemory, RequestPermit, StreamPlace},
    error::{Error, Result},
    net::RequestBody,
    planted::{self, Bug},
    service::Ctx,
};

/// The status code of a response, and the response.
pub(super) type Answer = (Code, Response<Reply>);

/// Reads the request, calls `method`, and makes the response. Without a permit, the call also works
/// on an overloaded node.
///
/// This function is compiled once for each method, so the code that needs no message type is in
/// other functions.
pub(super) async fn call<Q, A, F>(
    caller: Caller,
    request: Request<RequestBody>,
    needs_permit: bool,
    method: impl FnOnce(Arc<Api>, Q, Ctx) -> F,
) -> Answer
where
    Q: Name + Default,
    A: Respond,
    F: Future<Output = Result<A>>,
{
    let done = async {
        let arrived = arrive(&caller, request, needs_permit).await?;
        method(Arc::clone(&caller.api), parts::decode(arrived.message)?, arrived.ctx).await
    };
    let answer = match done.await {
        Ok(answer) if planted::has(Bug::UnpermittedReply) => Lazy::Ready(answer.into_lazy().make()),
        Ok(answer) => answer.into_lazy(),
        Err(error) => return refuse(&caller.api, &error),
    };
    let bytes = match &answer {
        Lazy::Ready(answer) => answer.as_ref().map_or(0, Message::encoded_len),
        Lazy::Later(bytes, _) => *bytes,
    };
    // A large response waits for the response budget, which bounds the unread responses.
    let (is_exact, permit) = (matches!(answer, Lazy::Ready(_)), caller.reserve(bytes).await);
    match answer.make() {
        Ok(answer) => {
            let length = if is_exact { bytes } else { answer.encoded_len() };
            let reply = if let Some(permit) = permit {
                let client_wait = caller.connection.wait();
                Reply::MessageFrames(MessageFrames::new(
                    BytesMut::new(),
                    answer,
                    length,
                    vec![permit],
                    client_wait,
                ))
            } else {
                let mut data = BytesMut::new();
                pieces::append(&mut data, answer, length);
                Reply::Message(data.freeze())
            };
            (Code::Ok, response(reply))
        }
        Err(error) => refuse(&caller.api, &error),
    }
}

fn refuse(api: &Api, error: &Error) -> Answer {
    (errors::code(error), api.status(error).into_http().map(Reply::tonic))
}

/// A request that has arrived whole.
struct Arrived {
    message: Bytes,
    ctx: Ctx,
    _memory: Option<RequestMemory>,
    _permit: Option<RequestPermit>,
}

/// Reads the request's message, and then takes a permit for a request in flight.
async fn arrive(
    caller: &Caller,
    request: Request<RequestBody>,
    needs_permit: bool,
) -> Result<Arrived> {
    let Caller { api, connection, .. } = caller;
    let (head, body) = request.into_parts();
    let metadata = MetadataMap::from_headers(head.headers);
    let mut ctx = caller.ctx(&metadata)?;
    let Received { message, memory } =
        Requests::new(body, &metadata).read_single(caller, &mut ctx.timeout).await?;
    // The permit comes last, so that a client that withholds its message holds none.
    let permit = needs_permit.then(|| api.admission.request(connection)).transpose()?;
    Ok(Arrived { message, ctx, _memory: memory, _permit: permit })
}

/// The response of a call that has begun well.
pub(super) fn response<B>(body: B) -> Response<B> {
    let mut response = Response::new(body);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    response
}

/// The body of a response.
pub(super) enum Reply {
    /// Send this message, then the trailers.
    Message(Bytes),
    /// The same for a large one.
    MessageFrames(Box<MessageFrames>),
    /// Send the trailers.
    Trailers,
    /// Everything has been sent.
    End,
    /// A stream or an error. Until it is dropped, a stream counts toward the limits of its client's
    /// address and connection through `_place`.
    Tonic { body: Body, _place: Option<(AddressPlace, Option<StreamPlace>)> },
}

impl Reply {
    pub(super) fn tonic(body: Body) -> Self {
        Self::Tonic { body, _place: None }
    }
}

impl hyper::body::Body for Reply {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        let (next, frame) = match this {
            Self::Message(message) => (Self::Trailers, Frame::data(std::mem::take(message))),
            Self::MessageFrames(pieces) => {
                let frame = Frame::data(pieces.next_frame());
                if !pieces.is_empty() {
                    return Poll::Ready(Some(Ok(frame)));
                }
                (Self::Trailers, frame)
            }
            Self::Trailers => {
                let mut trailers = HeaderMap::with_capacity(1);
                trailers.insert(Status::GRPC_STATUS, HeaderValue::from_static("0"));
                (Self::End, Frame::trailers(trailers))
            }
            Self::End => return Poll::Ready(None),
            Self::Tonic { body, .. } => return Pin::new(body).poll_frame(cx),
        };
        *this = next;
        Poll::Ready(Some(Ok(frame)))
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Message(_) | Self::MessageFrames(_) | Self::Trailers => false,
            Self::End => true,
            Self::Tonic { body, .. } => body.is_end_stream(),
        }
    }
}
