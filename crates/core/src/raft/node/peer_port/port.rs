//! The peer port: HTTP/2 for the calls of other nodes.

use std::{convert::Infallible, future::poll_fn, net::SocketAddr, sync::Arc, time::Duration};

use futures::{FutureExt, future::BoxFuture};
use hyper::{Request, Response, body::Incoming};
use tokio::net::TcpListener;
use tonic::{body::Body, codegen::Service};

use super::{host::PeerHost, service};
use crate::{
    admission::{Connection, audit::audited},
    net::{self, Handler, Http2, PortOptions},
    proto::raft::peer_server::PeerServer,
    raft::{peers::lifeline::MAX_DELAY, storage::summary::without_lock},
};

/// How long a connection may be silent before a ping.
const KEEPALIVE: Duration = Duration::from_secs(2);
/// How many bytes another node may send before this one has read them.
///
/// h2 closes a connection whose unread small frames take half as much memory. That bounds the
/// backlog of a stalled follower. The leader resumes after the last acknowledged entry.
const WINDOW_BYTES: u32 = 8 * 1024 * 1024;

/// The unary calls that share a connection, and so a task, with heartbeats.
const VITAL: [&str; 7] =
    ["Hello", "Vote", "PreVote", "TimeoutNow", "ReadIndex", "Term", "ReadLease"];

/// The calls that carry writes. Grants and Raft's own part of the memory cover them.
const WRITING: [&str; 5] = ["Append", "Snapshot", "Forward", "Run", "Publish"];

/// The address of the node that sent a request, as an extension of the request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Caller(pub(crate) SocketAddr);

/// Serves other nodes on a bound socket until `shutdown` is ready. Their streams never end on their
/// own, so no request is waited for. Connections end with the future.
pub async fn serve_peers(
    listener: TcpListener,
    host: Arc<PeerHost>,
    options: PortOptions,
    shutdown: impl Future<Output = ()>,
) {
    let mut builder = net::http2_builder();
    builder
        .keep_alive_interval(KEEPALIVE)
        .keep_alive_timeout(MAX_DELAY)
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(WINDOW_BYTES);
    let handler = Arc::new(Peers(service::service(host)));
    net::serve(listener, options, Http2 { builder, handler }, shutdown).await;
}

struct Peers(PeerServer<service::PeerService>);

impl Handler for Peers {
    type Body = Body;
    type Answer = BoxFuture<'static, Response<Body>>;

    fn answer(&self, mut request: Request<Incoming>, connection: &Arc<Connection>) -> Self::Answer {
        request.extensions_mut().insert(Caller(connection.address()));
        let method = request.uri().path().rsplit('/').next();
        let is_vital = method.is_some_and(|method| VITAL.contains(&method));
        let is_audited = cfg!(debug_assertions) && method.is_none_or(|it| !WRITING.contains(&it));
        let mut answer = self.0.clone().call(request);
        let answer = poll_fn(move |cx| match is_vital {
            true => without_lock(|| answer.poll_unpin(cx)),
            false => answer.poll_unpin(cx),
        });
        let answer = answer.map(|answer| answer.unwrap_or_else(|never: Infallible| match never {}));
        if is_audited { audited(answer).boxed() } else { answer.boxed() }
    }
}
