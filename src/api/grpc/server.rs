//! The client port: HTTP/2, with the limits of this node.

use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use super::{Deps, dispatch::Dispatch};
use crate::{
    error::Result,
    net::{self, ClientHttp2},
};

/// Serves the client API on a bound socket until `shutdown` is ready, then drains.
///
/// # Errors
/// `Invalid` if the compiled-in descriptors cannot be read. Errors of clients do not end the
/// server.
pub async fn serve(
    listener: TcpListener,
    deps: Deps,
    shutdown: impl Future<Output = ()> + Send,
) -> Result<()> {
    let limits = deps.limits.clone();
    let options = net::PortOptions {
        tls: deps.tls.clone(),
        connections: limits.connections,
        drain: limits.drain,
        group: deps.admission.ports.clone(),
    };
    let stopping = CancellationToken::new();
    let dispatch = Dispatch::new(deps, stopping.clone())?;
    let stopped = async {
        shutdown.await;
        stopping.cancel();
    };
    let protocol = ClientHttp2::new(dispatch, limits.streams_per_connection);
    net::serve(listener, options, protocol, stopped).await;
    Ok(())
}
