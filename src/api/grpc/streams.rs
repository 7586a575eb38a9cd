//! The shared parts of the methods that respond with a stream.
//!
//! `Encoded` is the HTTP/2 body: it encodes the messages into frames, and ends with the status in
//! the trailers. `Answers` lets a method produce its messages with an `async fn`.

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use bytes::{Bytes, BytesMut};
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

use super::{
    paced::Caller,
    pieces::{self, MessageFrames},
};
use crate::{admission::ResponsePermit, error::Result};

/// Messages that are ready share a frame until it has this size.
const FRAME_BYTES: usize = 16 * 1024;

/// A method with a response stream: checks the request, and returns the stream.
pub(super) type Start<Q, F> = fn(Caller, Request<Q>) -> F;

/// The body of a stream. Unlike tonic's, it keeps no buffer between two frames.
pub(super) struct Encoded<S> {
    phase: Phase<S>,
    /// The rest of a large message.
    pieces: Option<Box<MessageFrames>>,
    caller: Caller,
}

/// What the body sends next.
enum Phase<S> {
    Messages(Pin<Box<S>>),
    Trailers(Status),
    End,
}

impl<A: Message + 'static, S: Stream<Item = Result<A, Status>>> Encoded<S> {
    pub(super) fn new(messages: S, caller: Caller) -> Self {
        Self { phase: Phase::Messages(Box::pin(messages)), pieces: None, caller }
    }

    /// The next frame: the small messages that are ready, or a part of a large message. `None` if
    /// no message is ready.
    fn next_data(&mut self, cx: &mut Context<'_>) -> Option<Bytes> {
        let (Self { phase, pieces, caller }, mut data) = (self, BytesMut::new());
        while pieces.is_none()
            && data.len() < FRAME_BYTES
            && let Phase::Messages(messages) = phase
            && let Poll::Ready(next) = messages.poll_next_unpin(cx)
        {
            let next = next.unwrap_or_else(|| Err(Status::ok("")));
            match next.map(|message| (message.encoded_len(), message)) {
                Ok((length, message)) if ResponsePermit::is_needed(length) => {
                    let (permits, client_wait) = (caller.permits.take(), caller.connection.wait());
                    *pieces = Some(MessageFrames::new(
                        data.split(),
                        message,
                        length,
                        permits,
                        client_wait,
                    ));
                }
                Ok((length, message)) => pieces::append(&mut data, message, length),
                Err(status) => *phase = Phase::Trailers(status),
            }
        }
        if let Some(frame) = pieces.as_mut().map(|pieces| pieces.next_frame()) {
            pieces.take_if(|pieces| pieces.is_empty());
            return Some(frame);
        }
        (!data.is_empty()).then(|| match caller.permits.take() {
            permits if permits.is_empty() => data.freeze(),
            permits => ResponsePermit::hold_all(permits, data.freeze()),
        })
    }
}

impl<A: Message + 'static, S: Stream<Item = Result<A, Status>>> Body for Encoded<S> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        if let Some(data) = this.next_data(cx) {
            return Poll::Ready(Some(Ok(Frame::data(data))));
        }
        match &this.phase {
            Phase::Messages(_) => Poll::Pending,
            Phase::Trailers(status) => {
                let mut trailers = HeaderMap::new();
                status.add_header(&mut trailers)?;
                this.phase = Phase::End;
                Poll::Ready(Some(Ok(Frame::trailers(trailers))))
            }
            Phase::End => Poll::Ready(None),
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
    /// The stream of these answers. It ends with the first error, or with that of `ended`.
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
