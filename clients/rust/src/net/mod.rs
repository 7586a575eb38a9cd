//! Name resolution and connections to nodes.
//!
//! # Purpose
//! The address behind a name changes: a restarted pod gets a new one. So Larder stores names and
//! resolves them for every connection. It does not use the C library's resolver, which does not
//! work in a statically linked binary.
//!
//! # Reading order
//! - [`HostPort`]: an address as configured.
//! - [`Resolver`]: the interface. [`SystemResolver`] uses `/etc/hosts` and DNS; [`TableResolver`]
//!   is a table for tests.
//! - [`Connector`]: opens connections for tonic. Nodes call each other with it, too. [`UnaryCall`]
//!   is a call on such a connection.
//!
//! # Invariants
//! - Nothing is cached between connections, neither addresses nor failures.
//! - Every wait has a timeout: the lookup, and the connection to each address.
//!
//! # Not here
//! The decision when to reconnect (tonic and its callers).

mod address;
mod coalescing;
mod connector;
mod dns;
mod system;
mod table;
mod tls;
mod unary;

use std::{fmt::Debug, net::SocketAddr};

use async_trait::async_trait;

pub use address::HostPort;
pub use coalescing::CoalescingWriter;
pub use connector::{Connector, DialError};
pub use system::SystemResolver;
pub use table::TableResolver;
pub use tls::{ClientTls, DialTls, Stream};
pub use unary::UnaryCall;

/// Resolves names to addresses. Called for every connection, and must return within two seconds,
/// even if only with an error.
#[async_trait]
pub trait Resolver: Debug + Send + Sync + 'static {
    /// The addresses of `host`, best first, each with `port`. An IP address resolves to itself.
    /// Never empty.
    ///
    /// # Errors
    /// Why the name has no address, as a phrase that follows "does not resolve: ".
    async fn resolve(&self, host: &str, port: u16) -> Result<Vec<SocketAddr>, String>;
}
