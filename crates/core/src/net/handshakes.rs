//! Lets the TLS handshakes of clients begin one at a time, the newest first.
//!
//! The first step of a handshake takes most of its CPU time. In the order of arrival, a storm would
//! delay each step until just before its client gives up, and no client would ever be served.

use std::{
    io,
    pin::pin,
    sync::atomic::{
        AtomicBool,
        Ordering::{Acquire, Release},
    },
    task::Poll,
    time::Duration,
};

use futures::poll;
use tokio::{net::TcpStream, sync::Notify, task::yield_now, time::timeout};

use super::{PortTls, Stream, is_closed_by_peer};

/// How often a handshake that waits looks whether its client has left.
const PATIENCE: Duration = Duration::from_secs(1);

static IS_TAKEN: AtomicBool = AtomicBool::new(false);
static FREED: Notify = Notify::const_new();

/// The permission to begin a handshake.
pub(super) struct Turn(());

impl Turn {
    /// Waits for the turn. Fails if the client has left by then.
    pub(super) async fn of(socket: &TcpStream) -> io::Result<Self> {
        let check_present = || match is_closed_by_peer(socket) {
            true => Err(io::Error::other("its client has left before the handshake")),
            false => Ok(()),
        };
        while IS_TAKEN.swap(true, Acquire) {
            let mut freed = pin!(FREED.notified());
            while timeout(PATIENCE, &mut freed).await.is_err() {
                check_present()?;
            }
        }
        let turn = Self(());
        check_present().map(|()| turn)
    }

    /// Runs the handshake. The next one begins after its first step, and after all other tasks that
    /// are ready.
    pub(super) async fn accept(self, tls: &PortTls, socket: TcpStream) -> io::Result<Stream> {
        let mut handshake = pin!(tls.accept(socket));
        if let Poll::Ready(ended) = poll!(&mut handshake) {
            return ended;
        }
        yield_now().await;
        drop(self);
        handshake.await
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        IS_TAKEN.store(false, Release);
        FREED.notify_last();
    }
}
