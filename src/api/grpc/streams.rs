//! Methods that answer with a stream.

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use bytes::{BufMut, Bytes, BytesMut};
use futures::{
    Stream, StreamExt,
    stream::{BoxStream, unfold},
};
use hyper::{
    HeaderMap,
    body::{Body, Frame},
};
use prost::Message;
use tonic::{Request, Status};

use super::{paced::Caller, requests::PREFIX_BYTES};
use crate::error::Result;

/// Messages that are ready share a frame until it has this size.
const FRAME_BYTES: usize = 16 * 1024;

/// Checks the request and returns the stream. It is the whole method.
pub(super) type Start<Q, F> = fn(Caller, Request<Q>) -> F;

/// The body of a stream. Unlike tonic's, it keeps no buffer between two frames.
pub(super) enum Encoded<S> {
    Messages(S),
    Trailers(Status),
    End,
}

impl<A: Message, S: Stream<Item = Result<A, Status>> + Unpin> Body for Encoded<S> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let (this, mut data) = (self.get_mut(), BytesMut::new());
        while data.len() < FRAME_BYTES
            && let Self::Messages(messages) = this
            && let Poll::Ready(next) = messages.poll_next_unpin(cx)
        {
            match next.unwrap_or_else(|| Err(Status::ok(""))) {
                Ok(message) => {
                    let length = message.encoded_len();
                    data.reserve(PREFIX_BYTES + length);
                    data.put_u8(0);
                    data.put_u32(length as u32);
                    message.encode(&mut data).expect("the buffer has room for the message");
                }
                Err(status) => *this = Self::Trailers(status),
            }
        }
        match this {
            _ if !data.is_empty() => Poll::Ready(Some(Ok(Frame::data(data.freeze())))),
            Self::Messages(_) => Poll::Pending,
            Self::Trailers(status) => {
                let mut trailers = HeaderMap::new();
                status.add_header(&mut trailers)?;
                *this = Self::End;
                Poll::Ready(Some(Ok(Frame::trailers(trailers))))
            }
            Self::End => Poll::Ready(None),
        }
    }
}

/// The answers of a stream, each made when the client takes it.
pub(super) trait Answers: Send + 'static {
    type Answer;

    /// The next answer; `None` at the end.
    fn next(&mut self) -> impl Future<Output = Result<Option<Self::Answer>>> + Send;
}

impl Caller {
    /// The stream of these answers. It ends with the first error, and when the caller must go.
    pub(super) fn stream<S: Answers>(&self, answers: S) -> AnswerStream<S::Answer> {
        let state = Some((answers, self.ended(), self.api.clone()));
        unfold(state, |state| async move {
            let (mut answers, mut ended, api) = state?;
            let next = tokio::select! {
                next = answers.next() => next,
                error = &mut ended => Err(error),
            };
            match next.transpose()? {
                Ok(answer) => Some((Ok(answer), Some((answers, ended, api)))),
                Err(error) => Some((Err(api.status(&error)), None)),
            }
        })
        .boxed()
    }
}

/// A stream as tonic expects it.
pub(super) type AnswerStream<A> = BoxStream<'static, Result<A, Status>>;
