//! Bounds the sockets' receive queues on a port whose protocol has no flow control (Redis).
//!
//! cgroup v2 charges them to the process, and thousands of clients can fill them faster than the
//! node reads. TCP cannot take back the window of its handshake, so the size is set on the
//! listener, from which new connections inherit it: see tcp(7). The more connections a port has,
//! the smaller is the queue of the next one. Their sum then grows with the logarithm of their
//! number, until a queue has its least size. A few connections that send much get the default size
//! back, as far as memory is free.

use std::sync::atomic::Ordering::Relaxed;

use socket2::SockRef;
use tokio::net::{TcpListener, TcpStream};

use super::{Connection, Footprint, footprint::AMPLE_LIMIT};
use crate::memory;

/// A queue has at most the memory limit divided by this, unless that is below `DEFAULT_BYTES`.
const LIMIT_DIVISOR: u64 = 2048;
/// The smallest queue: a few packets.
const LEAST_BYTES: u64 = 8 * 1024;
/// What Linux gives a new socket.
const DEFAULT_BYTES: u64 = 128 * 1024;
/// The most small queues, over all ports, that are later widened to `DEFAULT_BYTES`.
const MOST_WIDENED: usize = 128;
/// Linux doubles the size that is set, and by default allows no more than this: see socket(7).
const MOST_BYTES: u64 = 2 * 212_992;

/// Sizes the receive queues of the connections that a listener accepts.
pub(crate) struct ReceiveQueues {
    /// `None` if the kernel sizes them, however many there are.
    memory_limit: Option<u64>,
    /// The size that the listener has been given.
    bytes: Option<u64>,
}

impl ReceiveQueues {
    pub(crate) fn new(footprint: Option<Footprint>) -> Self {
        let are_bounded = footprint.is_some_and(|footprint| !footprint.has_flow_control);
        let marks = memory::watermarks().filter(|_| are_bounded);
        Self { memory_limit: marks.map(|marks| marks.limit), bytes: None }
    }

    /// Sizes the queue of the next connection, given the number of `open` connections.
    pub(crate) fn resize(&mut self, listener: &TcpListener, open: usize) {
        let Some(bytes) = self.next_bytes(open).filter(|bytes| self.bytes != Some(*bytes)) else {
            return;
        };
        self.bytes = Some(bytes);
        if let Err(error) = SockRef::from(listener).set_recv_buffer_size(bytes as usize / 2) {
            tracing::warn!(%error, "cannot bound the receive queues of connections");
        }
    }

    /// The queue size of the next connection; `None` leaves it to the kernel.
    fn next_bytes(&self, open: usize) -> Option<u64> {
        let limit = self.memory_limit?;
        // The n-th connection gets an n-th of limit / 16, rounded down to a power of two.
        let share = 1 << (limit / 16 / (open as u64 + 1)).max(LEAST_BYTES).ilog2();
        // Once the listener has a size, the kernel never sizes the queues again. So a large node
        // sets none until the share falls below the default.
        let is_ample = limit > AMPLE_LIMIT && share >= DEFAULT_BYTES && self.bytes.is_none();
        (!is_ample).then(|| (limit / LIMIT_DIVISOR).clamp(DEFAULT_BYTES, MOST_BYTES).min(share))
    }
}

impl Connection {
    /// Widens a small queue for the rest of the connection's life. At most half of what clients
    /// could borrow goes to such queues.
    pub fn widen_queue(&self, stream: &TcpStream) {
        let socket = SockRef::from(stream);
        let is_small =
            || socket.recv_buffer_size().is_ok_and(|bytes| (bytes as u64) < DEFAULT_BYTES);
        let fits = |count: usize| {
            self.port.group.budget.can_lend(2 * (count + 1) * DEFAULT_BYTES as usize)
        };
        let take = |count| (count < MOST_WIDENED && fits(count)).then_some(count + 1);
        if !self.is_widened.load(Relaxed)
            && is_small()
            && self.port.group.widened.try_update(Relaxed, Relaxed, take).is_ok()
        {
            self.is_widened.store(true, Relaxed);
            // If this fails, the queue only stays small.
            let _ = socket.set_recv_buffer_size(DEFAULT_BYTES as usize / 2);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::{Connections, PortGroup},
        *,
    };

    #[tokio::test]
    async fn queues_widen_as_far_as_memory_is_free() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        of(256).resize(&listener, 4000);
        let port = Connections::new(9, None, &PortGroup::lending(2 * DEFAULT_BYTES as usize));
        let widened = async || {
            let connect = TcpStream::connect(listener.local_addr().unwrap());
            let (stream, address) = tokio::join!(connect, listener.accept()).1.unwrap();
            let connection = port.open(address);
            connection.widen_queue(&stream);
            (SockRef::from(&stream).recv_buffer_size().unwrap() as u64 > LEAST_BYTES, connection)
        };
        let (first, second) = (widened().await, widened().await);
        first.1.closed();
        assert_eq!([first.0, second.0, widened().await.0], [true, false, true]);
    }

    fn of(limit_mib: u64) -> ReceiveQueues {
        ReceiveQueues { memory_limit: Some(limit_mib << 20), bytes: None }
    }

    #[test]
    fn the_queues_of_as_many_connections_as_a_node_admits_take_a_third_of_it_at_most() {
        for (limit_mib, connections) in [(256, 4096), (512, 5242), (1024, 10_485), (8192, 65_536)] {
            let queues = (0..connections).map(|open| of(limit_mib).next_bytes(open));
            let all: u64 = queues.map(|bytes| bytes.unwrap_or(DEFAULT_BYTES)).sum();
            assert!(all <= (limit_mib << 20) / 3, "{all} bytes of {limit_mib} MiB");
        }
    }

    #[tokio::test]
    async fn a_new_connection_has_a_large_queue_again_once_the_crowd_has_gone() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut queues = of(8192);
        assert_eq!(queues.next_bytes(100), None);
        let mut accept_beside = async |open| {
            queues.resize(&listener, open);
            let connect = TcpStream::connect(listener.local_addr().unwrap());
            let (_client, accepted) = tokio::join!(connect, listener.accept());
            SockRef::from(&accepted.unwrap().0).recv_buffer_size().unwrap() as u64
        };
        assert!(accept_beside(60_000).await <= LEAST_BYTES);
        assert!(accept_beside(0).await > DEFAULT_BYTES);
    }
}
