//! The unread data of a stream, in which [small frames](super::small_frames) are joined.
//!
//! The data count against the stream's window until the request reads them.

use std::{
    collections::VecDeque,
    task::{Context, Poll, Waker, ready},
};

use bytes::Bytes;
use h2::{Reason, RecvStream};

use super::{small_frames::SMALL_FRAME_BYTES, windows::Demand};

/// Frames are joined to chunks of up to this size.
const CHUNK_BYTES: usize = 16 * 1024;

pub(super) struct Inbox {
    /// The unread data are in `first`, `chunks` and `stream`, in this order. `first` holds a single
    /// frame without copying it.
    first: Bytes,
    chunks: VecDeque<Vec<u8>>,
    stream: RecvStream,
    /// The waker of the task that reads the body. `take_frame` polls with it too, because h2 keeps
    /// only the waker of the last poll.
    reader: Waker,
    /// Tells the connection how much this stream reads, so that it can choose the windows.
    demand: Demand,
    read_bytes: usize,
}

impl Inbox {
    pub(super) fn new(stream: RecvStream, demand: Demand) -> Self {
        let (first, chunks, reader) = (Bytes::new(), VecDeque::new(), Waker::noop().clone());
        Self { first, chunks, stream, reader, demand, read_bytes: 0 }
    }

    /// Takes the small frames with which a request begins. Returns the ID of its stream, unless the
    /// request is complete.
    pub(super) fn begin(&mut self) -> Option<u32> {
        loop {
            let taken = self.take_frame();
            if self.stream.is_end_stream() {
                return None;
            }
            if taken.is_none_or(|bytes| bytes >= SMALL_FRAME_BYTES) {
                return Some(self.stream.stream_id().as_u32());
            }
        }
    }

    /// Takes all frames out of h2, which has already woken the reader for them.
    pub(super) fn drain(&mut self) {
        while self.take_frame().is_some() {}
    }

    /// Moves the next frame out of h2, if there is one, and returns its length. Ignores the end of
    /// the stream and errors, because h2 repeats them to the reader.
    fn take_frame(&mut self) -> Option<usize> {
        let polled = self.stream.poll_data(&mut Context::from_waker(&self.reader));
        let Poll::Ready(Some(Ok(data))) = polled else { return None };
        let bytes = data.len();
        match self.chunks.back_mut() {
            _ if bytes == 0 => {}
            None if self.first.is_empty() => self.first = data,
            Some(last) if last.len() + bytes <= CHUNK_BYTES => last.extend_from_slice(&data),
            full => {
                full.into_iter().for_each(Vec::shrink_to_fit);
                self.chunks.push_back(data.to_vec());
            }
        }
        Some(bytes)
    }

    pub(super) fn poll_data(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<Bytes>, h2::Error>> {
        let data = if !self.first.is_empty() {
            std::mem::take(&mut self.first)
        } else if let Some(chunk) = self.chunks.pop_front() {
            chunk.into()
        } else {
            self.reader.clone_from(cx.waker());
            match ready!(self.stream.poll_data(cx)) {
                Some(Ok(data)) => data,
                Some(Err(error)) if error.reason() != Some(Reason::NO_ERROR) => {
                    return Poll::Ready(Err(error));
                }
                _ => return Poll::Ready(Ok(None)),
            }
        };
        let flow = self.stream.flow_control();
        // A stream that was reset has released everything.
        let _ = flow.release_capacity(data.len());
        self.demand.record_read(flow, self.read_bytes..self.read_bytes + data.len());
        self.read_bytes += data.len();
        Poll::Ready(Ok(Some(data)))
    }

    pub(super) fn is_at_end(&self) -> bool {
        self.first.is_empty() && self.chunks.is_empty() && self.stream.is_end_stream()
    }

    pub(super) fn demand(&self) -> &Demand {
        &self.demand
    }
}

impl Drop for Inbox {
    fn drop(&mut self) {
        self.demand.record_end(|| self.stream.stream_id(), self.read_bytes);
    }
}
