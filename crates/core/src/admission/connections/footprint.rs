//! The memory of client connections and their sockets, on a node with a memory limit. A port is
//! *crowded* if that memory allows it no more connections.
//!
//! cgroup v2 charges the queues of sockets to the process. So this module bounds the send queues,
//! and counts a full one (a *backlog*) as memory in use.
//!
//! Connections may always take a sixth of the memory limit. Beyond that, a port admits one only if
//! memory would not be short even if every connection took its footprint once more. The margin is
//! for connections that are still silent, and so have allocated nothing yet. While apply
//! starves, they keep only a sixteenth.

use std::{
    io,
    pin::Pin,
    sync::atomic::Ordering::Relaxed,
    task::{Context, Poll},
    time::Duration,
};

use larder_client::net::Stream;
use socket2::SockRef;
use tokio::{io::AsyncWrite, net::TcpStream};
use tokio_rustls::TlsStream;

use super::{Connection, Connections, stalls::PROGRESS_BYTES};
use crate::{
    admission::{pool, socket},
    memory::{self, SocketCharge},
};

/// What TLS adds to an idle connection.
const TLS_BYTES: usize = 13 * 1024;
/// The largest record of TLS. By default, rustls buffers four.
const TLS_RECORD_BYTES: usize = 16 * 1024;
/// A socket takes no more data while it has this much that it cannot send. Data in flight do not
/// count, so a distant client is no slower.
const UNSENT_BYTES: u32 = 32 * 1024;
/// The memory of a full send queue. The kernel still fills its last segment beyond `UNSENT_BYTES`.
const BACKLOG_BYTES: u64 = UNSENT_BYTES as u64 + 64 * 1024;
/// Above this memory limit, the kernel and TLS size their buffers, unless a port is crowded.
pub(super) const AMPLE_LIMIT: u64 = 4 << 30;

/// What a connection of a client port costs.
#[derive(Debug, Clone, Copy)]
pub struct Footprint {
    /// The memory of a connection without large messages, with its socket.
    pub idle_bytes: usize,
    /// Whether the protocol can make a client wait while the node reads on. Otherwise, a request
    /// that waits for memory fills the receive queue.
    pub has_flow_control: bool,
    /// After so long without a request, a connection may end for a new one.
    pub replaceable_after: Duration,
}

impl Footprint {
    pub(crate) fn with_tls(self, has_tls: bool) -> Self {
        Self { idle_bytes: self.idle_bytes + if has_tls { TLS_BYTES } else { 0 }, ..self }
    }

    pub(crate) fn bound_send_queue(stream: &TcpStream) -> io::Result<()> {
        #[cfg(target_os = "linux")]
        if memory::watermarks().is_some() {
            SockRef::from(stream).set_tcp_notsent_lowat(UNSENT_BYTES)?;
        }
        Ok(())
    }

    /// Bounds what TLS buffers while the send queue is full.
    pub(crate) fn bound_tls(stream: &mut Stream) {
        if let Stream::Right(tls) = stream
            && let TlsStream::Server(tls) = &mut **tls
            && memory::watermarks().is_some_and(|marks| marks.limit <= AMPLE_LIMIT)
        {
            tls.get_mut().1.set_buffer_limit(Some(TLS_RECORD_BYTES));
        }
    }
}

impl Connections {
    /// Whether this port would be crowded with `more` further connections. All of these must hold:
    /// - The connections of all ports exceed their part of the memory limit.
    /// - This port's connections take at least the average memory of a port.
    /// - Memory would be short if all connections took their footprint once more. That margin is
    ///   for connections that are still silent, and so have allocated nothing.
    pub(super) fn is_crowded(&self, more: usize) -> bool {
        let Some(marks) = memory::watermarks().filter(|_| self.footprint.is_some()) else {
            return false;
        };
        let ports = self.group.ports();
        let present: u64 = ports.iter().map(|port| port.bytes_of(port.staying())).sum();
        let all = present + self.bytes_of(more);
        let starved = pool::starved_bytes();
        all > marks.limit / if starved > 0 { 16 } else { 6 }
            && self.bytes_of(self.staying() + more) * ports.len() as u64 >= all
            && memory::usage().used() + starved + all > marks.used
    }

    /// The memory of `count` idle connections of this port. If the port has TLS, each counts with
    /// it until its first byte shows otherwise.
    fn bytes_of(&self, count: usize) -> u64 {
        let saved = self.declining_tls.load(Relaxed).min(count) * TLS_BYTES;
        self.footprint.map_or(0, |footprint| (count * footprint.idle_bytes - saved) as u64)
    }
}

impl Connection {
    /// Records the result of a write to the socket.
    pub fn record_write(&self, written: &Poll<io::Result<usize>>) {
        self.record_backlog(written.is_pending());
        if let Poll::Ready(Ok(bytes)) = written {
            self.record_transfer(*bytes);
        }
    }

    /// Flushes the connection's stream, and records the result. TLS has a buffer, so it accepts
    /// writes while the send queue is full, and only the flush waits.
    pub fn poll_flush(&self, stream: &mut Stream, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.has_tls() {
            return Pin::new(stream).poll_flush(cx);
        }
        // A full socket becomes writable once it has sent half of `UNSENT_BYTES`.
        if self.has_backlog() && socket(stream).poll_write_ready(cx).is_ready() {
            self.record_transfer(PROGRESS_BYTES);
        }
        let flushed = Pin::new(stream).poll_flush(cx);
        self.record_backlog(flushed.is_pending());
        flushed
    }

    fn record_backlog(&self, is_full: bool) {
        *self.backlog.lock() = is_full.then(|| SocketCharge::new(BACKLOG_BYTES)).flatten();
    }

    /// Whether the send queue is full, and counts as memory in use.
    pub(crate) fn has_backlog(&self) -> bool {
        self.backlog.lock().is_some()
    }

    /// The memory of the send queue, if it is full.
    pub fn backlog_bytes(&self) -> u64 {
        if self.has_backlog() { BACKLOG_BYTES } else { 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admission::PortGroup;

    #[test]
    fn only_connections_that_may_use_tls_are_charged_for_it() {
        let footprint = Footprint {
            idle_bytes: 1000,
            has_flow_control: false,
            replaceable_after: Duration::MAX,
        };
        let port = Connections::new(32, Some(footprint.with_tls(true)), &PortGroup::default());
        let all = [(); 3].map(|()| port.open(([127, 0, 0, 1], 1).into()));
        let charged = || port.bytes_of(port.staying()) as usize;
        assert_eq!(charged(), 3 * (1000 + TLS_BYTES), "they have not sent their first byte");
        all[..2].iter().for_each(|one| one.declines_tls());
        assert_eq!(charged(), 3000 + TLS_BYTES);
        all[0].closed();
        assert_eq!(charged(), 2000 + TLS_BYTES);
    }
}
