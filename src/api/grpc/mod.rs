//! The client API over gRPC: the services of `larder.v1`, health and reflection.
//!
//! # Flow
//! 1. `server` opens the port. [`net`](crate::net) accepts connections and speaks HTTP/2.
//! 2. `dispatch` routes each request by its path to a method of the table in `methods`.
//!    [`Admission`] refuses it if the node is at a limit.
//! 3. `requests` reads the messages. `unary` and `streams` write the responses, large ones in
//!    `pieces`.
//! 4. `convert` turns the message into a request of the [`service`](crate::service), or refuses it.
//! 5. The methods call the service: `cache`, `locks`, `keyspaces`, `cluster`, `shards`, `sessions`,
//!    and the streams `scan`, `watch`, `pipeline`, `events` and `backup`. `context` has their
//!    shared state. `relay` forwards a stream that the service has opened at another node.
//! 6. `convert` turns the outcome into a message, and `errors` an error into a status.
//!
//! # Invariants
//! * Every response has the header. Every error has its reason, and says whether the request was
//!   applied.
//! * An invalid request is refused before any part of it is executed.
//! * Everything is bounded: connections, streams, requests and bytes in flight, message sizes.
//!
//! # Why not tonic's server
//! tonic's `Server` ends a call at its `grpc-timeout` with DEADLINE_EXCEEDED and no details, even
//! if a write was proposed already. In Larder that code means "certainly not applied". So the
//! deadline goes down to the service, which knows how far the request got. This also saves several
//! boxed layers for each request.

mod backup;
mod cache;
mod cluster;
mod context;
mod convert;
mod dispatch;
mod errors;
mod events;
mod health;
mod key_samples;
mod keyspaces;
mod large_values;
mod lazy;
mod locks;
mod methods;
mod paced;
mod page_token;
mod parts;
mod pieces;
mod pipeline;
mod relay;
mod requests;
mod rights;
mod scan;
mod server;
mod sessions;
mod shards;
mod streams;
mod unary;
mod watch;
mod watch_origin;

use std::{sync::Arc, time::Duration};

use crate::{
    admission::Admission,
    net::PortTls,
    observe::Metrics,
    service::{Access, Cache, ClusterView, DeclaredKeyspace},
    state::MAX_BATCH_BYTES,
};

pub use crate::admission::Limits;
pub use methods::request_methods;
pub use server::serve;

/// The most bytes of a request message: a full batch and its framing. A single value above its own
/// limit still fits, so that the error can name that limit.
pub const MAX_REQUEST_BYTES: usize = MAX_BATCH_BYTES + 512 * 1024;
/// The longest deadline of a request. A client's longer one is cut to this.
pub const MAX_TIMEOUT: Duration = Duration::from_secs(60);

/// What the server works on.
#[derive(Clone)]
pub struct Deps {
    /// The cache.
    pub cache: Arc<dyn Cache>,
    /// The node and its cluster.
    pub cluster: Arc<dyn ClusterView>,
    /// The node's metrics.
    pub metrics: Arc<Metrics>,
    /// The node's limits.
    pub limits: Limits,
    /// Counts the work in progress of all protocols.
    pub admission: Arc<Admission>,
    /// TLS; `None` for plain text only.
    pub tls: Option<PortTls>,
    /// The permissions of clients.
    pub access: Arc<Access>,
    /// The keyspaces that the node's configuration declares.
    pub declared: Vec<DeclaredKeyspace>,
}
