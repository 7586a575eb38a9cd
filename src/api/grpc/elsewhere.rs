//! Streams that a node of another shard makes, because they need a view of its keys.
//!
//! This node checks the client's rights, and calls the same method there as a node.

use std::{str::FromStr, time::Duration};

use futures::{StreamExt, stream::unfold};
use prost::Message;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status, metadata::MetadataMap};

use super::{context::Api, paced::Caller, remote_stream::RemoteStream, streams::AnswerStream};
use crate::{
    admission::Permit,
    error::{Error, Rejection, Result},
    memory,
    proto::v1 as pb,
    service::{Ctx, KeyspaceName, RoleId},
    state::WatchedRange,
    time::UnixMillis,
};

/// The header of such a call, with the number of the shard that is meant.
pub(super) const SHARD_HEADER: &str = "larder-for-shard";
/// The header with the id of the cluster that the caller has admitted as that shard.
pub(super) const CLUSTER_HEADER: &str = "larder-for-cluster";
/// The header that names the partitions which such a call is for.
const PARTITIONS_HEADER: &str = "larder-partitions";
/// With less free memory, streams get narrow windows. The wide ones of all scans take half of it.
const WIDE_MARGIN: u64 = 128 << 20;
/// The pause before another attempt.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// A request whose stream another shard can make.
pub(super) trait Forwarded: Message + Clone + 'static {
    type Answer: Message + Default + Unpin + 'static;
    const PATH: &'static str;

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
pub(super) fn failure(shard: u32, status: &Status) -> Error {
    let why = format!("shard {shard}: {}", status.message());
    match status.code() {
        Code::ResourceExhausted if has_details(status) => Error::ResourceExhausted(why),
        _ => Error::Unavailable(why),
    }
}

impl Api {
    /// Opens a stream at a node of another shard, which gets `partitions` from
    /// [`Caller::partitions`].
    pub(super) async fn open_at<Q: Forwarded>(
        &self,
        shard: u32,
        request: &Q,
        partitions: Option<String>,
        ctx: Ctx,
    ) -> Result<RemoteStream<Q::Answer>, Status> {
        let shards =
            self.frontend.shards().ok_or_else(|| Status::unavailable("the shard is unknown"))?;
        // Watches are many, and last. A scan is faster with a wide window.
        let is_narrow = memory::watermarks().is_some()
            && (Q::PATH == pb::WatchRequest::PATH || !memory::has_room_for(WIDE_MARGIN));
        let nearest =
            request.is_local_read().then(|| shards.nearest_channel(shard, is_narrow)).flatten();
        let is_nearest = nearest.is_some();
        let channel = nearest
            .map_or_else(|| shards.channel(shard, is_narrow), Ok)
            .map_err(|error| Status::unavailable(error.to_string()))?;
        let mut headers = MetadataMap::new();
        headers.insert(SHARD_HEADER, shard.into());
        // This node checks each response for its own client.
        headers.insert(crate::proto::LARGE_VALUES_HEADER, 1.into());
        if let Some(cluster) = shards.admitted(shard).and_then(|id| id.to_string().parse().ok()) {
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
                shards.avoid_nearest(shard);
            }
        })
    }
}

impl Caller {
    /// Whether it is a node of another shard.
    pub(super) fn is_node(&self) -> bool {
        self.login.role == RoleId::NODE
    }

    /// The partitions that a node of another shard asks for. Those of a client are ignored.
    pub(super) fn partitions<T: FromStr>(&self, metadata: &MetadataMap) -> Result<Option<T>> {
        let header = metadata.get(PARTITIONS_HEADER).filter(|_| self.is_node());
        let parsed = header.map(|header| header.to_str().ok()?.parse().ok());
        let unreadable =
            || Error::Invalid(format!("the header {PARTITIONS_HEADER} cannot be read"));
        parsed.map(|parsed| parsed.ok_or_else(unreadable)).transpose()
    }

    /// Has another shard make a stream. `None` if the caller should try again, because the keyspace
    /// may have moved.
    pub(super) async fn forward<Q: Forwarded>(
        &self,
        shard: u32,
        request: &Q,
        (keyspace, keys): (&KeyspaceName, &WatchedRange),
        permit: impl FnOnce() -> Result<Permit>,
        ctx: Ctx,
    ) -> Result<Option<AnswerStream<Q::Answer>>> {
        if self.is_node() {
            return Err(Rejection::Elsewhere { shard }.into());
        }
        let begun = Instant::now();
        self.api.frontend.check_range(keyspace, keys.extent(), ctx).await?;
        let permit = permit()?;
        let stream = match self.api.open_at(shard, request, None, ctx).await {
            Err(status) if status.code() == Code::Unavailable || !has_details(&status) => {
                if ctx.remaining(begun).timeout <= 2 * RETRY_PAUSE {
                    return Err(failure(shard, &status));
                }
                sleep(RETRY_PAUSE).await;
                return Ok(None);
            }
            opened => opened,
        };
        let (caller, range) = (self.clone(), (keyspace.clone(), keys.clone()));
        let answers =
            unfold(Some((stream, self.ended(), caller, range, permit)), move |state| async move {
                let (stream, mut ended, caller, range, permit) = state?;
                let mut stream = match stream {
                    Ok(stream) => stream,
                    Err(status) => return Some((Err(status), None)),
                };
                let Self { api, connection, permits, .. } = &caller;
                let admit = |bytes| api.admission.relayed.reserve_for(bytes, connection);
                let next = tokio::select! {
                    next = stream.message_after(admit) => next.transpose()?,
                    error = &mut ended => Err(api.status(&error)),
                };
                // The caller may have lost its rights since.
                let allowed = api.frontend.check_range(&range.0, range.1.extent(), ctx).await;
                let status = match (next, allowed) {
                    (Ok((mut answer, memory)), Ok(())) => {
                        permits.keep(memory);
                        let header = Q::header(&mut answer);
                        *header = header
                            .take()
                            .and_then(|of| api.header(of.revision, UnixMillis(of.clock_ms)));
                        return Some((
                            Ok(answer),
                            Some((Ok(stream), ended, caller, range, permit)),
                        ));
                    }
                    (Err(status), _) if has_details(&status) => status,
                    (Err(status), _) => api.status(&failure(shard, &status)),
                    (_, Err(error)) => api.status(&error),
                };
                Some((Err(status), None))
            });
        Ok(Some(answers.boxed()))
    }
}
