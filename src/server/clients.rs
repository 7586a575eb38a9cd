//! The ports for clients: gRPC and Redis, with common limits.

use std::sync::Arc;

use futures::future::{OptionFuture, join};
use tokio::{net::TcpListener, sync::watch};

use super::{DRAIN, files::Connections, security::Security, stopped};
use crate::{
    admission::{Admission, EventLoop},
    api,
    config::ServeConfig,
    error::Result,
    net::PortOptions,
    observe::Metrics,
    service::{Cache, ClusterView},
};

/// By default, a node has one watch for so many bytes of its memory limit.
const BYTES_PER_WATCH: u64 = 256 * 1024;
/// More would slow down writes.
const MOST_WATCHES: usize = 16_384;

/// What the ports serve.
pub(super) struct Served {
    pub(super) cache: Arc<dyn Cache>,
    pub(super) cluster: Arc<dyn ClusterView>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) security: Security,
    /// The most connections to each port.
    pub(super) connections: Connections,
    pub(super) event_loop: EventLoop,
}

/// Serves the ports until `stop` is set.
pub(super) fn serve(
    config: &ServeConfig,
    served: Served,
    grpc: TcpListener,
    redis: api::redis::Listeners,
    stop: &watch::Sender<bool>,
) -> impl Future<Output = Result<()>> + Send + use<> {
    let Served { cache, cluster, metrics, security, connections, event_loop } = served;
    let Security { access, client_port: tls, .. } = security;
    let Connections { clients: connections, share, .. } = connections;
    let limits = limits(config, connections);
    let admission = Admission::new(&limits, metrics.clone());
    let group = admission.ports.clone();
    group.share_files(share);
    group.serve_on(event_loop);
    let view = cluster.clone();
    let pressure = group.clone().follow_memory();
    let isolation = group.clone().disconnect_while(move || view.is_cut_off());
    let of_redis = api::redis::Deps {
        cache: cache.clone(),
        cluster: cluster.clone(),
        metrics: metrics.clone(),
        admission: admission.clone(),
        access: access.clone(),
        runs_all_scripts: config.settings.redis_scripts,
        consistency: config.redis_consistency,
        port: PortOptions { tls: tls.clone(), connections, drain: DRAIN, group },
    };
    let declared = config.keyspaces.clone();
    let of_grpc =
        api::grpc::Deps { cache, cluster, metrics, limits, admission, tls, access, declared };
    let grpc = api::grpc::serve(grpc, of_grpc, stopped(stop));
    let has_redis = redis.usual.is_some() || redis.cluster.is_some();
    let redis = has_redis.then(|| api::redis::serve(redis, of_redis, Box::pin(stopped(stop))));
    async move {
        tokio::select! {
            // The first clients must find the free memory measured, or they could borrow none.
            biased;
            never = pressure => match never {},
            never = isolation => match never {},
            (served, _) = join(grpc, OptionFuture::from(redis)) => served,
        }
    }
}

/// The usual limits, or less on a node with little memory.
fn limits(config: &ServeConfig, connections: usize) -> api::grpc::Limits {
    let usual = api::grpc::Limits::of_memory(config.memory_limit_bytes);
    let watches = match (config.settings.max_watches, config.memory_limit_bytes) {
        (0, None) => usual.watches,
        (0, Some(limit)) => ((limit / BYTES_PER_WATCH) as usize).clamp(usual.watches, MOST_WATCHES),
        (chosen, _) => chosen as usize,
    };
    api::grpc::Limits {
        watches,
        drain: DRAIN,
        connection_age: Some(config.settings.max_connection_age.0).filter(|age| !age.is_zero()),
        connections,
        ..usual
    }
}
