//! The protocols: adapters between the wire and the [`service`](crate::service).
//!
//! An adapter translates requests and responses. It refuses only requests that can never work, and
//! those beyond a limit. The protocols do not depend on each other.
//!
//! Reading order: [`grpc`] (the client API, health, reflection), [`redis`] (the commands of Redis),
//! [`http`] (probes, metrics and the status page).

pub mod grpc;
pub mod http;

#[doc(inline)]
pub use larder_redis as redis;
