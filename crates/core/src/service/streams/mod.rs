//! Scans, watches and backups that a node of another shard makes, because it has the keys.
//!
//! This node checks the client's permissions, and calls the same gRPC method there as a node.
//! `remote_stream` reads the responses. `relay` passes them on to a client, `merged_scan` merges
//! the scans of a spread keyspace, and `backup` joins the backups of all shards.

mod backup;
mod merged_scan;
mod relay;
mod remote_stream;

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use hyper::{HeaderMap, header::HeaderValue};
use prost::Message;
use tokio::time::timeout;
use tonic::{Code, Status, metadata::MetadataMap};

pub use backup::BackupStream;
pub use merged_scan::{LocalScan, MergedScan, needs_elements};
pub use relay::{RelayAttempt, RelayError};

use self::remote_stream::RemoteStream;
use super::{ClusterView, Ctx, Frontend, Router};
use crate::{
    admission::Admission,
    error::{Error, Result},
    memory,
    proto::v1 as pb,
};

/// Marks a forwarded call, and has the number of the shard that it is for.
pub const SHARD_HEADER: &str = "larder-for-shard";
/// The header with the id of the cluster that the caller has admitted as that shard.
const CLUSTER_HEADER: &str = "larder-for-cluster";
/// The header that names the partitions which such a call is for.
pub const PARTITIONS_HEADER: &str = "larder-partitions";
/// With less free memory than this, streams get narrow HTTP/2 windows. The wide windows of all
/// scans together take half of this size.
const WIDE_MARGIN: u64 = 128 << 20;
/// The pause before another attempt.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// A gRPC request with a response stream, which this node can forward to another shard.
pub trait Forwarded: Message + Clone + 'static {
    /// A message of the response.
    type Answer: Message + Default + Unpin + 'static;
    /// The path of the gRPC method.
    const PATH: &'static str;

    /// The header of a message.
    fn header(answer: &mut Self::Answer) -> &mut Option<pb::ResponseHeader>;

    /// Whether any member may make the stream from its own state.
    fn is_local_read(&self) -> bool {
        false
    }
}

macro_rules! forwarded {
    ($($request:ident => $answer:ident, $path:literal $(, $read:ident)?;)+) => {$(
        impl Forwarded for pb::$request {
            type Answer = pb::$answer;
            const PATH: &'static str = $path;

            fn header(answer: &mut pb::$answer) -> &mut Option<pb::ResponseHeader> {
                &mut answer.header
            }

            $(fn is_local_read(&self) -> bool {
                self.$read.as_ref().is_some_and(|read| read.consistency() == pb::Consistency::Local)
            })?
        }
    )+};
}

forwarded! {
    ScanRequest => ScanResponse, "/larder.v1.Cache/Scan", read;
    WatchRequest => WatchResponse, "/larder.v1.Cache/Watch";
    BackupRequest => BackupResponse, "/larder.v1.Cluster/Backup";
}

/// Whether a status comes from Larder, and not from a broken connection.
fn has_details(status: &Status) -> bool {
    !status.details().is_empty()
}

/// The error for a stream of another shard that has failed.
fn failure(shard: u32, status: &Status) -> Error {
    let why = format!("shard {shard}: {}", status.message());
    match status.code() {
        Code::ResourceExhausted if has_details(status) => Error::ResourceExhausted(why),
        _ => Error::Unavailable(why),
    }
}

/// Opens streams on this shard and on the others.
pub struct ShardStreams {
    frontend: Arc<Frontend>,
    cluster: Arc<dyn ClusterView>,
    admission: Arc<Admission>,
    /// The most replaced data that a backup may keep in memory.
    view_bytes: u64,
    /// Set once the node belongs to a cluster.
    cluster_id: OnceLock<String>,
}

impl ShardStreams {
    /// Streams whose backups may each keep `view_bytes` of replaced data in memory.
    pub fn new(
        frontend: Arc<Frontend>,
        cluster: Arc<dyn ClusterView>,
        admission: Arc<Admission>,
        view_bytes: u64,
    ) -> Arc<Self> {
        Arc::new(Self { frontend, cluster, admission, view_bytes, cluster_id: OnceLock::new() })
    }

    /// The cluster's id; empty before the node belongs to one.
    pub fn cluster_id(&self) -> String {
        match self.cluster_id.get() {
            Some(id) => id.clone(),
            None => {
                let id = self.cluster.cluster_id();
                if !id.is_empty() {
                    // Another request may have set the same id meanwhile.
                    let _ = self.cluster_id.set(id.clone());
                }
                id
            }
        }
    }

    fn router(&self) -> Result<&Arc<Router>> {
        let none = || Error::Unimplemented("this server has no shards".into());
        self.cluster.router().ok_or_else(none)
    }

    /// The numbers of all shards, in order.
    fn shard_numbers(&self) -> Vec<u32> {
        self.frontend.sharded().map_or(vec![0], |router| router.numbers())
    }

    /// Checks that a forwarded call is for this node's shard and cluster. `meant` is the value of
    /// its [`SHARD_HEADER`].
    pub fn check_addressee(&self, meant: &HeaderValue, headers: &HeaderMap) -> Result<()> {
        let own = self.cluster.shard();
        if *meant != own.to_string() {
            return Err(Error::Unavailable(format!("this node belongs to shard {own}")));
        }
        let cluster = self.cluster.router().and_then(|router| router.own_cluster());
        match headers.get(CLUSTER_HEADER).zip(cluster) {
            Some((meant, own)) if *meant != own.to_string() => {
                Err(Error::Unavailable(format!("this node belongs to another cluster, {own}")))
            }
            _ => Ok(()),
        }
    }

    /// Opens a stream at a node of another shard, which gets `partitions` in
    /// [`PARTITIONS_HEADER`].
    async fn open_at<Q: Forwarded>(
        &self,
        shard: u32,
        request: &Q,
        partitions: Option<String>,
        ctx: Ctx,
    ) -> Result<RemoteStream<Q::Answer>, Status> {
        let router =
            self.frontend.sharded().ok_or_else(|| Status::unavailable("the shard is unknown"))?;
        // Under a memory limit, watches get narrow windows, because they are many and long-lived. A
        // scan is faster with a wide window.
        let is_narrow = memory::watermarks().is_some()
            && (Q::PATH == pb::WatchRequest::PATH || !memory::has_room_for(WIDE_MARGIN));
        let nearest =
            request.is_local_read().then(|| router.nearest_channel(shard, is_narrow)).flatten();
        let is_nearest = nearest.is_some();
        let channel = nearest
            .map_or_else(|| router.channel(shard, is_narrow), Ok)
            .map_err(|error| Status::unavailable(error.to_string()))?;
        let mut headers = MetadataMap::new();
        headers.insert(SHARD_HEADER, shard.into());
        // This node checks each response for its own client.
        headers.insert(crate::proto::LARGE_VALUES_HEADER, 1.into());
        if let Some(cluster) = router.admitted(shard).and_then(|id| id.to_string().parse().ok()) {
            headers.insert(CLUSTER_HEADER, cluster);
        }
        if let Some(text) = partitions {
            let text = text.parse().map_err(|_| Status::unavailable("a header is not ASCII"))?;
            headers.insert(PARTITIONS_HEADER, text);
        }
        let open = RemoteStream::open(channel, Q::PATH, headers.into_headers(), request);
        let late = |_| Status::unavailable("the shard is unreachable");
        let opened = timeout(ctx.timeout, open).await.map_err(late).and_then(|opened| opened);
        opened.inspect_err(|status| {
            if is_nearest && (status.code() == Code::Unavailable || !has_details(status)) {
                router.avoid_nearest(shard);
            }
        })
    }
}
