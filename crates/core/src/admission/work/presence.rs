//! Tells long work whether its client is still connected.

use std::{io, net::TcpStream, os::fd::AsFd};

use tokio_util::sync::CancellationToken;

/// A client whose connection is not served while its request runs.
pub enum Presence {
    /// Its connection.
    Socket(TcpStream),
    /// Its call, whose end cancels this token.
    Call(CancellationToken),
}

impl Presence {
    /// `None` if the process has too many open files.
    pub fn of(socket: &impl AsFd) -> Option<Self> {
        Some(Self::Socket(socket.as_fd().try_clone_to_owned().ok()?.into()))
    }

    pub(super) fn has_gone(&self) -> bool {
        match self {
            Self::Socket(socket) => match socket.peek(&mut [0]) {
                Ok(waiting) => waiting == 0,
                Err(error) => error.kind() != io::ErrorKind::WouldBlock,
            },
            Self::Call(ended) => ended.is_cancelled(),
        }
    }
}
