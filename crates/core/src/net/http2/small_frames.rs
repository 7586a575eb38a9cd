//! Keeps small DATA frames from piling up in h2.
//!
//! Flow control counts bytes, but h2 takes some 256 more for each buffered frame, and keeps that
//! memory until the connection ends. gRPC for Go sends a frame for each message, so a window of
//! small messages would take ten times its size. And h2 reads until the socket is empty.
//!
//! So [`FrameGate`] stops h2 after a few small frames. The connection then moves their data to the
//! [bodies](super::body) of their requests, and opens the gate again.

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, ReadBuf};

/// A frame with a shorter payload is small.
pub(super) const SMALL_FRAME_BYTES: usize = 2048;
/// The most small frames in h2, besides the last frame of each stream.
const MAX_FRAMES: usize = 32;

// See RFC 9113, sections 3.4, 4.1 and 6.1.
const PREFACE_BYTES: usize = 24;
const HEADER_BYTES: usize = 9;
const DATA: u8 = 0;
const END_STREAM: u8 = 1;

/// The IDs of the streams whose frames have closed a gate. Empty while the gate is open.
#[derive(Clone, Default)]
pub(super) struct GateLatch(Arc<Mutex<Vec<u32>>>);

impl GateLatch {
    /// Opens the gate, and returns the streams to drain. If there are any, the caller must poll h2
    /// again: a closed gate wakes no task.
    pub(super) fn open(&self) -> Vec<u32> {
        std::mem::take(&mut self.0.lock())
    }
}

/// Parses the headers of the frames that a client sends, to count the small DATA frames. It changes
/// no byte, and leaves all validation to h2.
pub(super) struct FrameGate {
    latch: GateLatch,
    /// Whether the gate was closed at the last read. While it is false, the latch needs no lock.
    has_closed: bool,
    /// The bytes that were read after the last admitted frame.
    withheld: Bytes,
    /// The next frame's header, of which `header_bytes` have arrived.
    header: [u8; HEADER_BYTES],
    header_bytes: usize,
    /// The bytes until the next header.
    remaining: usize,
    /// The stream of each small frame since the gate last closed.
    streams: Vec<u32>,
}

impl FrameGate {
    pub(super) fn new(latch: GateLatch) -> Self {
        Self {
            latch,
            has_closed: false,
            withheld: Bytes::new(),
            header: [0; HEADER_BYTES],
            header_bytes: 0,
            remaining: PREFACE_BYTES,
            streams: Vec::new(),
        }
    }

    /// Reads from `socket`, unless the gate is closed.
    pub(super) fn poll_read(
        &mut self,
        socket: &mut (impl AsyncRead + Unpin),
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // Close the gate only now: h2 reads again only after it has processed all earlier frames.
        if self.is_full() {
            self.streams.dedup();
            self.latch.0.lock().append(&mut self.streams);
            self.has_closed = true;
        }
        self.has_closed = self.has_closed && !self.latch.0.lock().is_empty();
        if self.has_closed {
            return Poll::Pending;
        }
        let withheld = std::mem::take(&mut self.withheld);
        if withheld.is_empty() {
            let start = into.filled().len();
            ready!(Pin::new(socket).poll_read(cx, into))?;
            let end = start + self.admit(&into.filled()[start..]);
            self.withheld = Bytes::copy_from_slice(&into.filled()[end..]);
            into.set_filled(end);
        } else {
            let end = self.admit(&withheld[..withheld.len().min(into.remaining())]);
            into.put_slice(&withheld[..end]);
            self.withheld = withheld.slice(end..);
        }
        Poll::Ready(Ok(()))
    }

    fn is_full(&self) -> bool {
        self.streams.len() == MAX_FRAMES && self.remaining == 0
    }

    /// Returns how many of these bytes h2 may have now.
    fn admit(&mut self, data: &[u8]) -> usize {
        let mut rest = data;
        loop {
            let skipped = self.remaining.min(rest.len());
            (self.remaining, rest) = (self.remaining - skipped, &rest[skipped..]);
            if rest.is_empty() || self.is_full() {
                return data.len() - rest.len();
            }
            let count = rest.len().min(HEADER_BYTES - self.header_bytes);
            self.header[self.header_bytes..][..count].copy_from_slice(&rest[..count]);
            (self.header_bytes, rest) = (self.header_bytes + count, &rest[count..]);
            if self.header_bytes == HEADER_BYTES {
                self.begin_frame();
            }
        }
    }

    fn begin_frame(&mut self) {
        let [high, middle, low, kind, flags, stream @ ..] = self.header;
        self.header_bytes = 0;
        self.remaining = u32::from_be_bytes([0, high, middle, low]) as usize;
        if kind == DATA && flags & END_STREAM == 0 && self.remaining < SMALL_FRAME_BYTES {
            // The highest bit is reserved.
            self.streams.push(u32::from_be_bytes(stream) & (u32::MAX >> 1));
        }
    }
}
