//! Backup: the state of the whole cluster as a stream of bytes.
//!
//! Of several shards, this node reads one backup after the other, and joins them. Then it looks for
//! the keyspaces and partitions that have moved meanwhile to a shard whose turn was over.

use std::{
    collections::{BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tonic::Request;

use super::{
    context::Api,
    elsewhere::{RETRY_PAUSE, failure},
    methods::Method,
    paced::{Caller, Paced},
    remote_stream::RemoteStream,
    streams::{AnswerStream, Answers},
};
use crate::{
    admission::Permit,
    backup::{BackupSection, Decoder, Head, Joining, Lacking, Writer, join_heads},
    error::{Error, Rejection, Result},
    proto::v1 as pb,
    service::{Ctx, KeyspaceName, RunningBackup, Shards, record_command, spread_over},
    state::PartitionSet,
};

/// How often the node asks all shards for their heads while keyspaces move.
const MOST_LOOKS: usize = 3;
/// The time between two empty responses, which keep a client from giving up.
const SIGN_OF_LIFE: Duration = Duration::from_secs(5);

pub(super) async fn start(
    caller: Caller,
    request: Request<pb::BackupRequest>,
) -> Result<Paced<AnswerStream<pb::BackupResponse>, pb::BackupResponse>> {
    let (metadata, _, request) = request.into_parts();
    let (api, ctx) = (Arc::clone(&caller.api), caller.ctx(&metadata)?);
    let shards = api.frontend.shards().filter(|_| !caller.is_node());
    // A node of release 0.3 sends no header.
    let lacking: Option<Lacking> = caller.partitions(&metadata)?;
    let without = check_left_out(&api, &request)?;
    let source = if request.local || request.before_revision > 0 {
        let before = Some(request.before_revision).filter(|revision| *revision > 0);
        let begun = begin_own(Arc::clone(&api), api.admission.backup()?, before, ctx);
        Source::Reading(Mutex::new(begun.boxed()))
    } else if request.head_only {
        let head = match shards {
            Some(shards) => head_of_all(&api, shards, &without, ctx).await?,
            None => api.frontend.freeze(api.cluster_id(), 0, lacking.as_ref(), ctx).await?.head,
        };
        let mut bytes = Vec::new();
        // Memory does not fail.
        Writer::begin(&mut bytes, &head).map_err(broken)?;
        Source::Last(Some(bytes))
    } else {
        let permit = api.admission.backup()?;
        let begun = match shards {
            Some(shards) => AllShards::begin(&api, shards, without, permit, ctx)
                .await
                .map(Box::new)
                .map(Source::All),
            None => begin(&api, permit, lacking.as_ref(), ctx).await.map(Source::Whole),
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

async fn begin(
    api: &Api,
    permit: Permit,
    lacking: Option<&Lacking>,
    ctx: Ctx,
) -> Result<RunningBackup> {
    let view_bytes = api.limits.scan_view_bytes;
    let state = api.frontend.freeze(api.cluster_id(), view_bytes, lacking, ctx).await?;
    let scratch = api.cluster.scratch(state.bytes());
    RunningBackup::start(state, scratch, permit)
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
    let all = api.frontend.shards().map_or(vec![0], |shards| shards.numbers());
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

/// The partitions of a keyspace that are on these shards, as far as this node knows.
fn partitions_on(shards: &Shards, id: u32, numbers: &[u32]) -> PartitionSet {
    match shards.partition_map(id) {
        Some(map) => numbers.iter().flat_map(|shard| map.of_shard(*shard).iter()).collect(),
        None if numbers.contains(&shards.shard_of(id)) => PartitionSet::ALL,
        None => PartitionSet::EMPTY,
    }
}

fn broken(error: impl std::fmt::Display) -> Error {
    Error::Unavailable(format!("the backup has failed: {error}"))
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
            Source::All(all) => match all.next(&self.api).await? {
                None => match std::mem::replace(&mut self.source, Source::Last(None)) {
                    Source::All(all) => Some(all.joining.finish().map_err(broken)?.into()),
                    _ => None,
                },
                data => data,
            },
        };
        Ok(data.map(|data| pb::BackupResponse { header: self.api.current_header(), data }))
    }
}

/// The shards that a backup has.
async fn included(shards: &Shards, without: &[u32], ctx: Ctx) -> Result<Vec<u32>> {
    // Only shard 0 knows for sure which are drained.
    let mut all =
        if without.contains(&0) { shards.numbers() } else { shards.undrained(ctx).await? };
    all.retain(|shard| !without.contains(shard));
    Ok(all)
}

/// The head with the keyspaces of all shards that are not left out.
async fn head_of_all(api: &Api, shards: &Shards, without: &[u32], ctx: Ctx) -> Result<Head> {
    let everything = Lacking::default();
    for _ in 0..MOST_LOOKS {
        let (before, mut heads) = (api.cluster.all_keyspaces(), Vec::new());
        for shard in included(shards, without, ctx).await? {
            heads.push(match shard == shards.number() {
                true => {
                    api.frontend.freeze(api.cluster_id(), 0, Some(&everything), ctx).await?.head
                }
                false => head_of(api, shard, ctx).await?,
            });
        }
        let mut head = Head { without_shards: without.to_vec(), ..join_heads(heads) };
        // One that has moved between two questions is in neither answer.
        let mut is_whole = true;
        for known in &before {
            let left_out = partitions_on(shards, known.id, without);
            let found = head.keyspaces.iter_mut().find(|one| one.name == known.name);
            is_whole &= found.is_some() || left_out == PartitionSet::ALL;
            if let Some((found, map)) = found.zip(shards.partition_map(known.id))
                && !left_out.is_empty()
            {
                found.spread_over = spread_over(&map);
            }
        }
        if is_whole {
            return Ok(head);
        }
    }
    Err(keep_moving())
}

async fn head_of(api: &Api, shard: u32, ctx: Ctx) -> Result<Head> {
    let mut backup = OfShard::open(api, shard, true, &Lacking::default(), ctx).await?;
    let mut decoder = Decoder::default();
    while let Some(bytes) = backup.next().await? {
        decoder.push(&bytes);
    }
    match decoder.next_part().map_err(broken)? {
        Some(BackupSection::Head(head)) => Ok(head),
        _ => Err(broken(format!("shard {shard} has sent no head"))),
    }
}

fn keep_moving() -> Error {
    broken(
        "keyspaces keep moving between the shards; repeat the backup when no move is in progress",
    )
}

/// The backup of one shard.
enum OfShard {
    Own(RunningBackup),
    Other(u32, Box<RemoteStream<pb::BackupResponse>>),
}

impl OfShard {
    async fn open(
        api: &Api,
        shard: u32,
        head_only: bool,
        lacking: &Lacking,
        ctx: Ctx,
    ) -> Result<Self> {
        api.installation()?.check_up(shard, true).await?;
        let request = pb::BackupRequest { head_only, ..Default::default() };
        let opened = api.open_at(shard, &request, Some(lacking.to_string()), ctx).await;
        Ok(Self::Other(shard, Box::new(opened.map_err(|status| failure(shard, &status))?)))
    }

    async fn next(&mut self) -> Result<Option<Bytes>> {
        match self {
            Self::Own(backup) => backup.next().await,
            Self::Other(shard, stream) => {
                let next = stream.message().await.map_err(|status| failure(*shard, &status))?;
                Ok(next.map(|response| response.data))
            }
        }
    }
}

/// The backup of all shards.
struct AllShards {
    joining: Joining,
    present: Option<OfShard>,
    /// The shards whose turn has not come.
    later: VecDeque<u32>,
    without: Vec<u32>,
    /// How many partitions were missing at the last look, and since when.
    stalled: Option<(usize, Instant)>,
    ctx: Ctx,
}

impl AllShards {
    async fn begin(
        api: &Api,
        shards: &Shards,
        without: Vec<u32>,
        permit: Permit,
        ctx: Ctx,
    ) -> Result<Self> {
        let joining =
            Joining::begin(head_of_all(api, shards, &without, ctx).await?).map_err(broken)?;
        let present = Some(OfShard::Own(begin(api, permit, Some(&joining.lacking()), ctx).await?));
        let all = included(shards, &without, ctx).await?.into_iter();
        let later = all.filter(|shard| *shard != shards.number()).collect();
        Ok(Self { joining, present, later, without, stalled: None, ctx })
    }

    /// The next bytes, or `None` if only the end is missing.
    async fn next(&mut self, api: &Api) -> Result<Option<Bytes>> {
        loop {
            let Some(present) = &mut self.present else {
                let Some((shard, lacking)) = self.next_shard(api).await? else { return Ok(None) };
                self.present = Some(match shard == api.cluster.shard() {
                    true => {
                        let permit = api.admission.backup()?;
                        OfShard::Own(begin(api, permit, Some(&lacking), self.ctx).await?)
                    }
                    false => OfShard::open(api, shard, false, &lacking, self.ctx).await?,
                });
                continue;
            };
            match present.next().await? {
                Some(bytes) => self.joining.push(&bytes).map_err(broken)?,
                None => {
                    self.joining.end_shard().map_err(broken)?;
                    self.present = None;
                }
            }
            let bytes = self.joining.take();
            if !bytes.is_empty() {
                return Ok(Some(bytes.into()));
            }
        }
    }

    /// The next shard, and what to ask of it. After all shards, those come again to which a missing
    /// keyspace or partition has moved.
    async fn next_shard(&mut self, api: &Api) -> Result<Option<(u32, Lacking)>> {
        if let Some(shard) = self.later.pop_front() {
            return Ok(Some((shard, self.joining.lacking())));
        }
        let (shards, known) = (api.installation()?, api.cluster.all_keyspaces());
        let missing = self.joining.missing().map(|(name, all)| {
            let id = known.iter().find(|one| one.name == name).map(|one| one.id);
            let left_out = id.map(|id| partitions_on(shards, id, &self.without));
            (name.to_owned(), all - left_out.unwrap_or(PartitionSet::EMPTY))
        });
        let missing: Vec<_> = missing.filter(|(_, all)| !all.is_empty()).collect();
        if missing.is_empty() {
            return Ok(None);
        }
        self.wait_if_stalled(missing.iter().map(|(_, all)| all.len()).sum()).await?;
        shards.learn_from_all_but(&self.without, self.ctx).await?;
        let (mut next, mut names) = (None, Vec::new());
        for (name, partitions) in missing {
            let id = api.frontend.keyspace(&KeyspaceName::try_from(name.clone())?, self.ctx).await;
            let id = match id {
                // It was dropped, and the backup has no more of it.
                Err(Error::Rejected(Rejection::NoKeyspace)) => continue,
                id => id?,
            };
            let shard = match shards.partition_map(id).zip(partitions.first()) {
                Some((map, partition)) => map.owner(partition),
                None => shards.shard_of(id),
            };
            if *next.get_or_insert(shard) == shard {
                names.push(name);
            }
        }
        Ok(next.map(|shard| (shard, self.joining.lacking_of(&names))))
    }

    /// Pauses if the last look has found nothing, as for a partition that is frozen.
    async fn wait_if_stalled(&mut self, missing: usize) -> Result<()> {
        match self.stalled.filter(|(before, _)| *before == missing) {
            Some((_, since)) if since.elapsed() >= self.ctx.timeout => return Err(keep_moving()),
            Some((_, since)) => sleep(RETRY_PAUSE.max(since.elapsed() / 2)).await,
            None => self.stalled = Some((missing, Instant::now())),
        }
        Ok(())
    }
}
