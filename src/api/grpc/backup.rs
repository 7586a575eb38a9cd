//! The method `Backup`: streams a backup of the cluster, only its head (date, revision and
//! keyspaces), or a backup of this node's own data, which needs no leader.

use std::{sync::Arc, time::Duration};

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
    backup::Lacking,
    error::{Error, Result},
    proto::v1 as pb,
    service::{Ctx, RunningBackup, record_command, streams::BackupStream},
};

/// The time between two empty responses while the node reads its own data. They keep the client
/// from giving up.
const SIGN_OF_LIFE: Duration = Duration::from_secs(5);

/// Begins the backup that the request asks for, and returns its stream.
pub(super) async fn start(
    caller: Caller,
    request: Request<pb::BackupRequest>,
) -> Result<Paced<AnswerStream<pb::BackupResponse>, pb::BackupResponse>> {
    let (metadata, _, request) = request.into_parts();
    let (api, ctx) = (Arc::clone(&caller.api), caller.ctx(&metadata)?);
    // A node of another shard says in a header which parts it expects. Clients send none.
    let lacking: Option<Lacking> = caller.partitions(&metadata)?;
    let scope = api.streams.backup_scope(&request, caller.is_node(), lacking)?;
    let source = if request.local || request.before_revision > 0 {
        let before = Some(request.before_revision).filter(|revision| *revision > 0);
        let begun = begin_own(Arc::clone(&api), api.admission.backup()?, before, ctx);
        Source::Reading(Mutex::new(begun.boxed()))
    } else if request.head_only {
        Source::Last(Some(api.streams.backup_head(&scope, ctx).await?))
    } else {
        let begun = api.streams.begin_backup(scope, api.admission.backup()?, ctx).await;
        let name = Method::Backup.name();
        // Record the command in the node's history, unless it was `Unavailable`: clients retry that
        // many times a second.
        if !matches!(begun, Err(Error::Unavailable(_))) {
            record_command(name, String::new(), ctx, &begun, &api.access, &*api.cluster);
        }
        Source::Running(begun?)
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

/// The stream of responses to one call.
struct Backup {
    api: Arc<Api>,
    source: Source,
}

/// Where the next bytes of a backup come from.
enum Source {
    /// The only response of a `head_only` call; `None` once it is sent.
    Last(Option<Vec<u8>>),
    /// The node still reads its own data, and then runs the backup. The mutex only makes the future
    /// `Sync`.
    Reading(Mutex<BoxFuture<'static, Result<RunningBackup>>>),
    Running(BackupStream),
}

impl Answers for Backup {
    type Answer = pb::BackupResponse;

    async fn next(&mut self) -> Result<Option<pb::BackupResponse>> {
        let data = match &mut self.source {
            Source::Last(last) => last.take().map(Into::into),
            Source::Reading(begun) => {
                if let Ok(backup) = timeout(SIGN_OF_LIFE, begun.get_mut()).await {
                    self.source = Source::Running(backup?.into());
                }
                Some(Bytes::new())
            }
            Source::Running(backup) => backup.next(&self.api.streams).await?,
        };
        Ok(data.map(|data| pb::BackupResponse { header: self.api.current_header(), data }))
    }
}
