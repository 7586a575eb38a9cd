//! The API over real sockets, in front of a real [`Node`]. Only tests that must control the cache
//! or the cluster use the fakes in [`support`].

mod bad_input;
mod batch;
mod claims;
mod events;
mod hashes;
mod http;
mod interference;
mod keyspaces;
mod large_strings;
mod large_values;
mod limits;
mod long_reads;
mod node;
mod operations;
mod pages;
mod pipeline;
mod ports;
mod redis;
mod redis_account;
mod redis_clients;
mod redis_cluster;
mod redis_departures;
mod redis_long;
mod redis_members;
mod redis_pipelines;
mod redis_roles;
mod redis_stats;
mod redis_waiting;
mod rights;
mod scan;
mod service;
mod shutdown;
mod small_frames;
pub mod support;
mod tokens;
mod watch;

use crate::conformance;
use node::Node;
use support::MachineCache;

/// The conformance suite on the state alone, as the reference for the API.
#[tokio::test]
async fn the_state_conforms() {
    let cache = MachineCache::open();
    conformance::all(&conformance::Local(&*cache), "state").await;
}

/// The same suite on a node.
#[tokio::test]
async fn a_node_conforms() {
    let node = Node::start().await;
    conformance::all(&conformance::Local(&*node.cache()), "node").await;
    node.stop().await;
}

/// The same suite through the gRPC API.
#[tokio::test]
async fn the_api_conforms() {
    let server = Node::start().await;
    conformance::all(&conformance::grpc::GrpcCache::new(server.channel()), "grpc").await;
    server.stop().await;
}
