//! [`Api`]: the state and helpers that the methods of all gRPC services share. Also turns a
//! client's `grpc-timeout` into the timeout of its request.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status, metadata::MetadataMap};

use super::{Deps, Limits, MAX_TIMEOUT, errors, methods::Method};
use crate::{
    admission::{Admission, Connection, StreamPlace},
    error::{Error, Result},
    observe::{Limit, Metrics, SlowRequest},
    proto::{RESTORED_METADATA_HEADER, v1 as pb},
    service::{Access, ClusterView, Ctx, DeclaredKeyspace, Frontend, Guard, streams::ShardStreams},
    time::UnixMillis,
};

/// The most time by which a request is answered before its client's deadline.
const ANSWER_MARGIN: Duration = Duration::from_millis(100);

/// The client API's methods are functions of this type, from a message to a message. They are in
/// the files of their services.
pub(super) struct Api {
    pub(super) frontend: Arc<Frontend>,
    /// The layer below the frontend, which checks permissions.
    pub(super) guard: Arc<Guard>,
    pub(super) streams: Arc<ShardStreams>,
    pub(super) cluster: Arc<dyn ClusterView>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) limits: Limits,
    pub(super) admission: Arc<Admission>,
    pub(super) access: Arc<Access>,
    pub(super) declared: Vec<DeclaredKeyspace>,
    /// Cancelled when the server must stop.
    pub(super) stopping: CancellationToken,
    node: pb::Node,
}

impl Api {
    pub(super) fn new(deps: Deps, stopping: CancellationToken) -> Self {
        let Deps { cache, cluster, metrics, limits, admission, access, declared, .. } = deps;
        let guard = Guard::new(cache, Arc::clone(&access), Arc::clone(&metrics));
        let node = cluster.node();
        let frontend =
            Arc::new(Frontend::new(guard.clone(), Arc::clone(&metrics), limits.scan_view_bytes));
        let streams = ShardStreams::new(
            Arc::clone(&frontend),
            Arc::clone(&cluster),
            Arc::clone(&admission),
            limits.scan_view_bytes,
        );
        Self {
            frontend,
            streams,
            guard,
            admission,
            access,
            cluster,
            metrics,
            limits,
            declared,
            stopping,
            node: pb::Node { id: node.id, name: node.name },
        }
    }

    /// The cluster's id; empty before the node belongs to one.
    pub(super) fn cluster_id(&self) -> String {
        self.streams.cluster_id()
    }

    /// The header of an answer at this revision and time.
    pub(super) fn header(&self, revision: u64, clock: UnixMillis) -> Option<pb::ResponseHeader> {
        let (cluster_id, node) = (self.cluster_id(), Some(self.node.clone()));
        Some(pb::ResponseHeader { revision, cluster_id, node, clock_ms: clock.0 })
    }

    /// The status for an error that ends a request. Counts a refusal.
    pub(super) fn status(&self, error: &Error) -> Status {
        self.frontend.count_refusal(error);
        errors::status(error, &*self.cluster)
    }

    /// Counts a request that began at `begun` and has ended.
    pub(super) fn count(&self, method: Method, code: Code, begun: Instant) {
        self.metrics.request(method as usize, code as u8, begun.elapsed());
    }

    /// Adds a request to the slow log, if it belongs there.
    pub(super) fn log_if_slow(&self, method: Method, took: Duration, ctx: Ctx) {
        if let (true, Some(address)) = (self.metrics.slow_log.is_slow(took), ctx.from) {
            self.metrics.slow_log.add(SlowRequest {
                took,
                arguments: vec!["grpc".into(), method.name().into()],
                address,
                client: Bytes::new(),
                role: self.access.name(ctx.role),
            });
        }
    }

    /// Counts a call that stays open. Such calls may take only 15/16 of a connection's streams,
    /// because HTTP/2 would otherwise make all other calls wait, without an error.
    pub(super) fn stay_open(&self, connection: &Arc<Connection>) -> Result<StreamPlace> {
        let limit = self.limits.streams_per_connection as usize * 15 / 16;
        connection.take_stream(limit).ok_or_else(|| {
            self.metrics.refused_at(Limit::ConnectionStreams);
            Error::ResourceExhausted(format!(
                "this connection has {limit} open streams and waiting calls, which is the limit; \
                 open another channel, or watch several ranges in one call"
            ))
        })
    }
}

/// The number in [`RESTORED_METADATA_HEADER`]; 0 without that header.
pub(super) fn restored_metadata(metadata: &MetadataMap) -> Result<u32> {
    let Some(value) = metadata.get(RESTORED_METADATA_HEADER) else { return Ok(0) };
    value.to_str().ok().and_then(|text| text.parse().ok()).ok_or_else(|| {
        Error::Invalid(format!(
            "the header {RESTORED_METADATA_HEADER} is not a number of bytes; leave it out"
        ))
    })
}

/// How long a request may take, by its client's deadline.
pub(super) fn timeout(metadata: &MetadataMap) -> Result<Duration> {
    Ok(match client_timeout(metadata)?.map(|timeout| timeout.min(MAX_TIMEOUT)) {
        // Reply just before the client's own timer ends, because the server's error says more.
        Some(timeout) => timeout - (timeout / 10).min(ANSWER_MARGIN),
        None => Ctx::DEFAULT_TIMEOUT,
    })
}

/// How long the client waits, if it says so.
pub(super) fn client_timeout(metadata: &MetadataMap) -> Result<Option<Duration>> {
    let Some(timeout) = metadata.get("grpc-timeout") else { return Ok(None) };
    let timeout = timeout.to_str().ok().and_then(parse_timeout).ok_or_else(|| {
        Error::Invalid(
            "grpc-timeout must be one to eight digits and a unit: H, M, S, m, u or n".to_owned(),
        )
    })?;
    Ok(Some(timeout))
}

/// Parses the value of a `grpc-timeout` header, as defined by gRPC over HTTP/2.
fn parse_timeout(text: &str) -> Option<Duration> {
    let unit = text.chars().last()?;
    let digits = text.strip_suffix(unit)?;
    if !(1..=8).contains(&digits.len()) || !digits.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    let amount: u64 = digits.parse().ok()?;
    Some(match unit {
        'H' => Duration::from_secs(amount * 3600),
        'M' => Duration::from_secs(amount * 60),
        'S' => Duration::from_secs(amount),
        'm' => Duration::from_millis(amount),
        'u' => Duration::from_micros(amount),
        'n' => Duration::from_nanos(amount),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grpc_timeouts_are_parsed() {
        assert_eq!(parse_timeout("1S"), Some(Duration::from_secs(1)));
        assert_eq!(parse_timeout("1500m"), Some(Duration::from_millis(1500)));
        assert_eq!(parse_timeout("7u"), Some(Duration::from_micros(7)));
        assert_eq!(parse_timeout("99999999H"), Some(Duration::from_secs(99_999_999 * 3600)));
        for bad in ["", "S", "1", "1s", "-1S", "123456789S", "1.5S", "1é", "+1S"] {
            assert_eq!(parse_timeout(bad), None, "{bad}");
        }
    }

    #[test]
    fn deadlines_are_capped_and_invalid_ones_refused() {
        let mut metadata = MetadataMap::new();
        assert_eq!(timeout(&metadata), Ok(Ctx::DEFAULT_TIMEOUT));
        metadata.insert("grpc-timeout", "2H".parse().unwrap());
        assert_eq!(timeout(&metadata), Ok(MAX_TIMEOUT - ANSWER_MARGIN));
        metadata.insert("grpc-timeout", "100m".parse().unwrap());
        assert_eq!(timeout(&metadata), Ok(Duration::from_millis(90)));
        metadata.insert("grpc-timeout", "soon".parse().unwrap());
        assert!(matches!(timeout(&metadata), Err(Error::Invalid(_))));
    }
}
