//! The ports of a node: accepts connections and serves them.
//!
//! [`serve`] accepts connections on a port. `http` and `http2` speak HTTP on them, and `linger`
//! closes them without losing answers.
//!
//! Connections in the other direction come from the client's crate: [`Connector`] and
//! [`UnaryCall`], with a [`Resolver`] for the names. [`RedisConnection`] speaks the protocol of
//! Redis on one.
//!
//! # Not here
//! The DNS name of each node (`cluster::discovery`), and which connection gives way when there are
//! too many ([`admission`](crate::admission)).

mod closed;
mod handshakes;
mod http;
mod http2;
mod linger;
mod one_task;
mod port;
mod redis;
mod tls;
mod when_woken;

pub use larder_client::net::{
    ClientTls, CoalescingWriter, Connector, DialError, DialTls, HostPort, Resolver, Stream,
    SystemResolver, TableResolver, UnaryCall,
};

pub use closed::is_closed_by_peer;
pub use http::{Handler, Http1, Http2, Protocol, http2_builder};
pub use http2::{ClientHttp2, RequestBody};
pub use one_task::InPlace;
pub use port::{Options as PortOptions, serve};
#[cfg(feature = "fuzz")]
pub use redis::fuzz;
pub use redis::{RedisConnection, RedisReply, redis_request};
pub use tls::{IsNode, PortTls, Refusal};
