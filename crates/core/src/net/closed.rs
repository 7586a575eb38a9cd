//! Whether the other end has closed a socket, even if its last bytes are still unread.

use tokio::net::TcpStream;

/// Asks the kernel. What the runtime knows of a socket is old if the process has just been stalled.
#[cfg(target_os = "linux")]
pub fn is_closed_by_peer(socket: &TcpStream) -> bool {
    use rustix::event::{PollFd, PollFlags, Timespec, poll};
    poll(&mut [PollFd::new(socket, PollFlags::RDHUP)], Some(&Timespec::default())) == Ok(1)
}

/// Asks the runtime.
#[cfg(not(target_os = "linux"))]
pub fn is_closed_by_peer(socket: &TcpStream) -> bool {
    use futures::FutureExt;
    use tokio::io::{Interest, Ready};
    let ready = socket.ready(Interest::READABLE).now_or_never();
    ready.is_some_and(|ready| ready.is_ok_and(Ready::is_read_closed))
}
