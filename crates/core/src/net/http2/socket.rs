//! The socket under h2. It reads through the `FrameGate`, and records its traffic in its
//! [`Connection`], so that admission control can find stalled clients and grown buffers.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::small_frames::{FrameGate, GateLatch};
use crate::{
    admission::{ClientWait, Connection},
    net::Stream,
};

/// The initial size of h2's read buffer. h2 never shrinks a buffer that has grown beyond it.
const FIRST_BUFFER_BYTES: usize = 8 * 1024;

pub(super) struct Socket<'a> {
    stream: &'a mut Stream,
    connection: Arc<Connection>,
    gate: FrameGate,
    /// Set while a flush is pending: TLS has buffered data that the socket does not take. h2 counts
    /// that data as sent, so this guard records that the node still waits for the client.
    unflushed: Option<ClientWait>,
}

impl<'a> Socket<'a> {
    pub(super) fn new(
        stream: &'a mut Stream,
        connection: Arc<Connection>,
        latch: GateLatch,
    ) -> Self {
        Self { stream, connection, gate: FrameGate::new(latch), unflushed: None }
    }

    fn record_write(&mut self, written: &Poll<io::Result<usize>>) {
        self.connection.record_write(written);
        self.unflushed.take_if(|_| written.is_ready());
    }
}

impl AsyncRead for Socket<'_> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = into.filled().len();
        let Self { stream, gate, .. } = &mut *self;
        let read = gate.poll_read(stream, cx, into);
        if into.capacity() > FIRST_BUFFER_BYTES {
            self.connection.mark_as_grown();
        }
        read.map_ok(|()| self.connection.record_transfer(into.filled().len() - before))
    }
}

impl AsyncWrite for Socket<'_> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut *self.stream).poll_write(cx, data);
        self.record_write(&written);
        written
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut *self.stream).poll_write_vectored(cx, parts);
        self.record_write(&written);
        written
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self { stream, connection, unflushed, .. } = self.get_mut();
        let flushed = connection.poll_flush(stream, cx);
        *unflushed =
            flushed.is_pending().then(|| unflushed.take().unwrap_or_else(|| connection.wait()));
        flushed
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.stream).poll_shutdown(cx)
    }
}
