//! What the client observes of one connection: its age, socket reads, streams and last checks.
//!
//! `health` and `readiness` use these observations to tell a silent node from a slow one.

use std::{
    io,
    pin::Pin,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    task::{Context, Poll},
    time::Duration,
};

use futures_util::{FutureExt, TryFutureExt, future::BoxFuture};
use hyper::rt::{Read, ReadBufCursor, Write};
use tokio::time::Instant;
use tonic::transport::Uri;
use tower_service::Service;

use super::{readiness::LastCheck, remote::lock};
use crate::net::{Connector, DialError};

/// The observations, which all calls on the connection share.
#[derive(Debug)]
pub(super) struct Link {
    pub(super) opened: Instant,
    /// The number of reads from the socket. It grows during a slow download, too.
    pub(super) reads: AtomicU64,
    /// The number of streams that the node has accepted.
    pub(super) streams: AtomicU64,
    /// Whether the last health check has received nothing at all.
    pub(super) is_silent: AtomicBool,
    /// The last verdict of `readiness` on whether calls should leave this connection.
    pub(super) last_check: LastCheck,
    /// When the last health check began.
    health_checked_at: Mutex<Option<Instant>>,
}

impl Link {
    pub(super) fn new() -> Self {
        Self {
            opened: Instant::now(),
            reads: AtomicU64::new(0),
            streams: AtomicU64::new(0),
            is_silent: AtomicBool::new(false),
            last_check: LastCheck::default(),
            health_checked_at: Mutex::default(),
        }
    }

    /// Whether a health check may begin: at most one does in each `interval`.
    pub(super) fn begin_check(&self, interval: Duration) -> bool {
        let mut health_checked_at = lock(&self.health_checked_at);
        let is_due = health_checked_at.is_none_or(|at| at.elapsed() >= interval);
        if is_due {
            *health_checked_at = Some(Instant::now());
        }
        is_due
    }
}

/// A connector, or one of its sockets, that counts [`Link::reads`].
pub(super) struct Observed<T>(pub(super) T, pub(super) Arc<Link>);

impl Service<Uri> for Observed<Connector> {
    type Response = Observed<<Connector as Service<Uri>>::Response>;
    type Error = DialError;
    type Future = BoxFuture<'static, Result<Self::Response, DialError>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), DialError>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let link = Arc::clone(&self.1);
        self.0.call(uri).map_ok(|socket| Observed(socket, link)).boxed()
    }
}

impl<T: Read + Unpin> Read for Observed<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, into).map_ok(|()| {
            self.1.reads.fetch_add(1, Relaxed);
        })
    }
}

impl<T: Write + Unpin> Write for Observed<T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, data)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
