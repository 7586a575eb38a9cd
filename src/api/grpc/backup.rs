//! Backup: the state of the whole cluster as a stream of bytes.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};
use parking_lot::Mutex;
use tokio::time::timeout;
use tonic::Request;

use super::{
    context::Api,
    methods::Method,
    paced::{Caller, Paced},
    streams::{AnswerStream, Answers},
};
use crate::{
    admission::Permit,
    backup::{Lacking, Writer},
    error::{Error, Result},
    proto::v1 as pb,
    service::{
        Ctx, RunningBackup, record_command,
        streams::{AllShards, backup_failed},
    },
};

/// The time between two empty responses, which keep a client from giving up.
const SIGN_OF_LIFE: Duration = Duration::from_secs(5);

pub(super) async fn start(
    caller: Caller,
    request: Request<pb::BackupRequest>,
) -> Result<Paced<AnswerStream<pb::BackupResponse>, pb::BackupResponse>> {
    let (metadata, _, request) = request.into_parts();
    let (api, ctx) = (Arc::clone(&caller.api), caller.ctx(&metadata)?);
    let is_of_all = api.frontend.is_sharded() && !caller.is_node();
    // A node of release 0.3 sends no header.
    let lacking: Option<Lacking> = caller.partitions(&metadata)?;
    let without = check_left_out(&api, &request)?;
    let source = if request.local || request.before_revision > 0 {
        let before = Some(request.before_revision).filter(|revision| *revision > 0);
        let begun = begin_own(Arc::clone(&api), api.admission.backup()?, before, ctx);
        Source::Reading(Mutex::new(begun.boxed()))
    } else if request.head_only {
        let head = match is_of_all {
            true => AllShards::head(&api.streams, &without, ctx).await?,
            false => api.frontend.freeze(api.cluster_id(), 0, lacking.as_ref(), ctx).await?.head,
        };
        let mut bytes = Vec::new();
        // Memory does not fail.
        Writer::begin(&mut bytes, &head).map_err(backup_failed)?;
        Source::Last(Some(bytes))
    } else {
        let permit = api.admission.backup()?;
        let begun = match is_of_all {
            true => AllShards::begin(&api.streams, without, permit, ctx)
                .await
                .map(Box::new)
                .map(Source::All),
            false => {
                api.streams.begin_backup(permit, lacking.as_ref(), ctx).await.map(Source::Whole)
            }
        };
        let name = Method::Backup.name();
        // Clients repeat such a call many times a second.
        if !matches!(begun, Err(Error::Unavailable(_))) {
            record_command(name, String::new(), ctx, &begun, &api.access, &*api.cluster);
        }
        begun?
    };
    Ok(caller.pace(caller.stream(Backup { api, source })))
}

/// Begins a backup of this node's own data.
async fn begin_own(
    api: Arc<Api>,
    permit: Permit,
    before_revision: Option<u64>,
    ctx: Ctx,
) -> Result<RunningBackup> {
    let begun = api.cluster.freeze_own(before_revision).await.and_then(|state| {
        let scratch = api.cluster.scratch(state.bytes());
        RunningBackup::start(state, scratch, permit)
    });
    let (name, subject) = (Method::Backup.name(), "of this node".into());
    record_command(name, subject, ctx, &begun, &api.access, &*api.cluster);
    begun
}

/// The shards that a request leaves out.
fn check_left_out(api: &Api, request: &pb::BackupRequest) -> Result<Vec<u32>> {
    let without = BTreeSet::from_iter(request.without_shards.iter().copied());
    if (request.local || request.before_revision > 0) && (request.head_only || !without.is_empty())
    {
        let why = "a backup of one node has its whole shard; omit head_only and without_shards";
        return Err(Error::Invalid(why.into()));
    }
    let all = api.streams.shard_numbers();
    if let Some(unknown) = without.iter().find(|shard| !all.contains(shard)) {
        return Err(Error::Invalid(format!("there is no shard {unknown}; see larder shards")));
    }
    match api.cluster.shard() {
        own if without.contains(&own) => Err(Error::Invalid(format!(
            "this node belongs to shard {own}, which is to be left out; name a node of another \
             shard with --endpoints"
        ))),
        _ => Ok(Vec::from_iter(without)),
    }
}

/// The bytes of a client's call.
struct Backup {
    api: Arc<Api>,
    source: Source,
}

enum Source {
    /// Bytes after which nothing follows.
    Last(Option<Vec<u8>>),
    /// The node reads its own data. The mutex only makes it `Sync`.
    Reading(Mutex<BoxFuture<'static, Result<RunningBackup>>>),
    Whole(RunningBackup),
    All(Box<AllShards>),
}

impl Answers for Backup {
    type Answer = pb::BackupResponse;

    async fn next(&mut self) -> Result<Option<pb::BackupResponse>> {
        let data = match &mut self.source {
            Source::Last(last) => last.take().map(Into::into),
            Source::Reading(begun) => {
                if let Ok(backup) = timeout(SIGN_OF_LIFE, begun.get_mut()).await {
                    self.source = Source::Whole(backup?);
                }
                Some(Bytes::new())
            }
            Source::Whole(backup) => backup.next().await?,
            Source::All(all) => match all.next(&self.api.streams).await? {
                None => match std::mem::replace(&mut self.source, Source::Last(None)) {
                    Source::All(all) => Some(all.finish()?),
                    _ => None,
                },
                data => data,
            },
        };
        Ok(data.map(|data| pb::BackupResponse { header: self.api.current_header(), data }))
    }
}
