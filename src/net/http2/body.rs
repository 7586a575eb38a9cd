//! The body of a request, which tells the connection what window it needs.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use h2::{Reason, RecvStream};
use hyper::body::{Body, Frame};

use super::windows::Demand;

/// The data of a request. Its trailers are ignored.
pub struct RequestBody {
    stream: RecvStream,
    demand: Demand,
    received: usize,
}

impl RequestBody {
    pub(super) fn new(stream: RecvStream, demand: Demand) -> Self {
        Self { stream, demand, received: 0 }
    }

    /// Shrinks the connection's windows until the result is dropped, while the request waits for
    /// memory.
    pub fn pause(&self) -> impl Send + use<> {
        self.demand.pause()
    }

    /// Notes that the node has no time for this request, so that the next ones send less.
    pub fn record_refusal(&self) {
        self.demand.record_refusal();
    }

    /// The next data; `None` at the end.
    pub fn poll_data(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, h2::Error>> {
        let data = match ready!(self.stream.poll_data(cx)) {
            Some(Ok(data)) => data,
            Some(Err(error)) if error.reason() != Some(Reason::NO_ERROR) => {
                return Poll::Ready(Err(error));
            }
            _ => return Poll::Ready(Ok(None)),
        };
        let flow = self.stream.flow_control();
        // A stream that was reset has released everything.
        let _ = flow.release_capacity(data.len());
        self.demand.record_read(flow, self.received..self.received + data.len());
        self.received += data.len();
        Poll::Ready(Ok(Some(data)))
    }
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        self.demand.record_end(|| self.stream.stream_id(), self.received);
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = h2::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, h2::Error>>> {
        self.poll_data(cx).map(|data| data.map(|data| data.map(Frame::data)).transpose())
    }

    fn is_end_stream(&self) -> bool {
        self.stream.is_end_stream()
    }
}
