//! Streams a backup: that of one shard, or one that joins the backups of all shards.
//!
//! The client's node first collects the *head*, which lists the keyspaces of all shards. It then
//! reads the shards' backups one after the other, and asks each only for the keyspaces and
//! partitions that it still lacks. At last it fetches those that have meanwhile moved to a shard
//! that it had already read.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use tokio::time::{Instant, sleep};

use super::{RETRY_PAUSE, ShardStreams, failure, remote_stream::RemoteStream};
use crate::{
    admission::Permit,
    backup::{BackupSection, Decoder, Head, Joining, Lacking, Writer, join_heads},
    error::{Error, Rejection, Result},
    proto::v1 as pb,
    service::{Ctx, KeyspaceName, Router, RunningBackup, spread_over},
    state::PartitionSet,
};

/// The most attempts to collect a complete head while keyspaces move.
const MAX_HEAD_ATTEMPTS: usize = 3;

/// Which shards and keyspaces a backup covers.
pub struct BackupScope {
    /// Whether this node joins the backups of several shards.
    is_of_all: bool,
    /// The shards that are left out.
    without: Vec<u32>,
    /// If a joining node asks for this shard's backup: the keyspaces and partitions that it needs.
    lacking: Option<Lacking>,
}

/// The bytes of a backup.
pub struct BackupStream(Source);

enum Source {
    OneShard(RunningBackup),
    /// `None` after the last bytes.
    AllShards(Option<Box<AllShards>>),
}

impl From<RunningBackup> for BackupStream {
    fn from(backup: RunningBackup) -> Self {
        Self(Source::OneShard(backup))
    }
}

impl BackupStream {
    /// The next bytes; `None` at the end.
    pub async fn next(&mut self, streams: &ShardStreams) -> Result<Option<Bytes>> {
        match &mut self.0 {
            Source::OneShard(backup) => backup.next().await,
            Source::AllShards(unfinished) => {
                let Some(all) = unfinished else { return Ok(None) };
                match all.next(streams).await? {
                    None => unfinished.take().map(|all| all.finish()).transpose(),
                    bytes => Ok(bytes),
                }
            }
        }
    }
}

impl ShardStreams {
    /// Checks a request, and returns its scope. With `is_for_node`, the caller is a node that joins
    /// the backups itself, so it gets only this shard.
    pub fn backup_scope(
        &self,
        request: &pb::BackupRequest,
        is_for_node: bool,
        lacking: Option<Lacking>,
    ) -> Result<BackupScope> {
        let is_of_all = self.frontend.is_sharded() && !is_for_node;
        Ok(BackupScope { is_of_all, without: self.check_left_out(request)?, lacking })
    }

    /// The shards that a request leaves out.
    fn check_left_out(&self, request: &pb::BackupRequest) -> Result<Vec<u32>> {
        let without = BTreeSet::from_iter(request.without_shards.iter().copied());
        if (request.local || request.before_revision > 0)
            && (request.head_only || !without.is_empty())
        {
            let why = "a backup of one node has its whole shard; omit head_only and without_shards";
            return Err(Error::Invalid(why.into()));
        }
        let all = self.shard_numbers();
        if let Some(unknown) = without.iter().find(|shard| !all.contains(shard)) {
            return Err(Error::Invalid(format!("there is no shard {unknown}; see larder shards")));
        }
        match self.cluster.shard() {
            own if without.contains(&own) => Err(Error::Invalid(format!(
                "this node belongs to shard {own}, which is to be left out; name a node of another \
                 shard with --endpoints"
            ))),
            _ => Ok(Vec::from_iter(without)),
        }
    }

    /// The first bytes of a backup, which list its keyspaces.
    pub async fn backup_head(&self, scope: &BackupScope, ctx: Ctx) -> Result<Vec<u8>> {
        let lacking = scope.lacking.as_ref();
        let head = match scope.is_of_all {
            true => head_of_all(self, &scope.without, ctx).await?,
            false => self.frontend.freeze(self.cluster_id(), 0, lacking, ctx).await?.head,
        };
        let mut bytes = Vec::new();
        // Writing to memory cannot fail.
        Writer::begin(&mut bytes, &head).map_err(backup_failed)?;
        Ok(bytes)
    }

    /// Begins a backup of the present state.
    pub async fn begin_backup(
        &self,
        scope: BackupScope,
        permit: Permit,
        ctx: Ctx,
    ) -> Result<BackupStream> {
        if !scope.is_of_all {
            return Ok(self.begin_shard_backup(permit, scope.lacking.as_ref(), ctx).await?.into());
        }
        let all = AllShards::begin(self, scope.without, permit, ctx).await?;
        Ok(BackupStream(Source::AllShards(Some(Box::new(all)))))
    }

    /// Begins a backup of this node's shard.
    async fn begin_shard_backup(
        &self,
        permit: Permit,
        lacking: Option<&Lacking>,
        ctx: Ctx,
    ) -> Result<RunningBackup> {
        let state = self.frontend.freeze(self.cluster_id(), self.view_bytes, lacking, ctx).await?;
        let scratch = self.cluster.scratch(state.bytes());
        RunningBackup::start(state, scratch, permit)
    }
}

/// The partitions of a keyspace that are on these shards, as far as this node knows.
fn partitions_on(router: &Router, id: u32, numbers: &[u32]) -> PartitionSet {
    match router.partition_map(id) {
        Some(map) => numbers.iter().flat_map(|shard| map.of_shard(*shard).iter()).collect(),
        None if numbers.contains(&router.shard_of(id)) => PartitionSet::ALL,
        None => PartitionSet::EMPTY,
    }
}

fn backup_failed(error: impl std::fmt::Display) -> Error {
    Error::Unavailable(format!("the backup has failed: {error}"))
}

/// The shards that a backup has.
async fn included(router: &Router, without: &[u32], ctx: Ctx) -> Result<Vec<u32>> {
    // Only shard 0 knows for sure which are drained.
    let mut all =
        if without.contains(&0) { router.numbers() } else { router.undrained(ctx).await? };
    all.retain(|shard| !without.contains(shard));
    Ok(all)
}

/// The head with the keyspaces of all shards that are not left out.
async fn head_of_all(streams: &ShardStreams, without: &[u32], ctx: Ctx) -> Result<Head> {
    let router = streams.router()?;
    let everything = Lacking::default();
    for _ in 0..MAX_HEAD_ATTEMPTS {
        let (before, mut heads) = (streams.cluster.all_keyspaces(), Vec::new());
        for shard in included(router, without, ctx).await? {
            heads.push(match shard == router.number() {
                true => {
                    streams
                        .frontend
                        .freeze(streams.cluster_id(), 0, Some(&everything), ctx)
                        .await?
                        .head
                }
                false => head_of(streams, shard, ctx).await?,
            });
        }
        let mut head = Head { without_shards: without.to_vec(), ..join_heads(heads) };
        // A keyspace that moved between the requests to two shards is in neither head. Try again
        // then.
        let mut is_whole = true;
        for known in &before {
            let left_out = partitions_on(router, known.id, without);
            let found = head.keyspaces.iter_mut().find(|one| one.name == known.name);
            is_whole &= found.is_some() || left_out == PartitionSet::ALL;
            if let Some((found, map)) = found.zip(router.partition_map(known.id))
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

/// Asks another shard for the head of its backup.
async fn head_of(streams: &ShardStreams, shard: u32, ctx: Ctx) -> Result<Head> {
    let mut backup = ShardBackup::open(streams, shard, true, &Lacking::default(), ctx).await?;
    let mut decoder = Decoder::default();
    while let Some(bytes) = backup.next().await? {
        decoder.push(&bytes);
    }
    match decoder.next_part().map_err(backup_failed)? {
        Some(BackupSection::Head(head)) => Ok(head),
        _ => Err(backup_failed(format!("shard {shard} has sent no head"))),
    }
}

fn keep_moving() -> Error {
    backup_failed(
        "keyspaces keep moving between the shards; repeat the backup when no move is in progress",
    )
}

/// The backup of one shard.
enum ShardBackup {
    Own(RunningBackup),
    /// The number of another shard, and its stream.
    Other(u32, Box<RemoteStream<pb::BackupResponse>>),
}

impl ShardBackup {
    async fn open(
        streams: &ShardStreams,
        shard: u32,
        head_only: bool,
        lacking: &Lacking,
        ctx: Ctx,
    ) -> Result<Self> {
        streams.router()?.check_up(shard, true).await?;
        let request = pb::BackupRequest { head_only, ..Default::default() };
        let opened = streams.open_at(shard, &request, Some(lacking.to_string()), ctx).await;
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
    /// Merges the shards' backups into one, and tracks what is still missing.
    joining: Joining,
    /// The backup that is being read.
    present: Option<ShardBackup>,
    /// The shards whose turn has not come.
    later: VecDeque<u32>,
    without: Vec<u32>,
    /// How many partitions were missing at the last check, and since when that number is unchanged.
    stalled: Option<(usize, Instant)>,
    ctx: Ctx,
}

impl AllShards {
    /// The last bytes, after [`Self::next`] has returned `None`.
    fn finish(self) -> Result<Bytes> {
        Ok(self.joining.finish().map_err(backup_failed)?.into())
    }

    async fn begin(
        streams: &ShardStreams,
        without: Vec<u32>,
        permit: Permit,
        ctx: Ctx,
    ) -> Result<Self> {
        let router = streams.router()?;
        let joining =
            Joining::begin(head_of_all(streams, &without, ctx).await?).map_err(backup_failed)?;
        let present = Some(ShardBackup::Own(
            streams.begin_shard_backup(permit, Some(&joining.lacking()), ctx).await?,
        ));
        let all = included(router, &without, ctx).await?.into_iter();
        let later = all.filter(|shard| *shard != router.number()).collect();
        Ok(Self { joining, present, later, without, stalled: None, ctx })
    }

    /// The next bytes, or `None` if only the end is missing.
    async fn next(&mut self, streams: &ShardStreams) -> Result<Option<Bytes>> {
        loop {
            let Some(present) = &mut self.present else {
                let Some((shard, lacking)) = self.next_shard(streams).await? else {
                    return Ok(None);
                };
                self.present = Some(match shard == streams.cluster.shard() {
                    true => {
                        let permit = streams.admission.backup()?;
                        ShardBackup::Own(
                            streams.begin_shard_backup(permit, Some(&lacking), self.ctx).await?,
                        )
                    }
                    false => ShardBackup::open(streams, shard, false, &lacking, self.ctx).await?,
                });
                continue;
            };
            match present.next().await? {
                Some(bytes) => self.joining.push(&bytes).map_err(backup_failed)?,
                None => {
                    self.joining.end_shard().map_err(backup_failed)?;
                    self.present = None;
                }
            }
            let bytes = self.joining.take();
            if !bytes.is_empty() {
                return Ok(Some(bytes.into()));
            }
        }
    }

    /// The next shard to read, and what to ask of it. After each shard has had its turn, this is
    /// the present owner of a missing keyspace or partition. `None` if nothing is missing.
    async fn next_shard(&mut self, streams: &ShardStreams) -> Result<Option<(u32, Lacking)>> {
        if let Some(shard) = self.later.pop_front() {
            return Ok(Some((shard, self.joining.lacking())));
        }
        let (router, known) = (streams.router()?, streams.cluster.all_keyspaces());
        let missing = self.joining.missing().map(|(name, all)| {
            let id = known.iter().find(|one| one.name == name).map(|one| one.id);
            let left_out = id.map(|id| partitions_on(router, id, &self.without));
            (name.to_owned(), all - left_out.unwrap_or(PartitionSet::EMPTY))
        });
        let missing: Vec<_> = missing.filter(|(_, all)| !all.is_empty()).collect();
        if missing.is_empty() {
            return Ok(None);
        }
        self.wait_if_stalled(missing.iter().map(|(_, all)| all.len()).sum()).await?;
        router.learn_from_all_but(&self.without, self.ctx).await?;
        let (mut next, mut names) = (None, Vec::new());
        for (name, partitions) in missing {
            let id =
                streams.frontend.keyspace(&KeyspaceName::try_from(name.clone())?, self.ctx).await;
            let id = match id {
                // It was dropped, and the backup has no more of it.
                Err(Error::Rejected(Rejection::NoKeyspace)) => continue,
                id => id?,
            };
            let shard = match router.partition_map(id).zip(partitions.first()) {
                Some((map, partition)) => map.owner(partition),
                None => router.shard_of(id),
            };
            if *next.get_or_insert(shard) == shard {
                names.push(name);
            }
        }
        Ok(next.map(|shard| (shard, self.joining.lacking_of(&names))))
    }

    /// Pauses if the number of `missing` partitions is unchanged, for example because one is
    /// frozen. Fails once that has lasted for the request's timeout.
    async fn wait_if_stalled(&mut self, missing: usize) -> Result<()> {
        match self.stalled.filter(|(before, _)| *before == missing) {
            Some((_, since)) if since.elapsed() >= self.ctx.timeout => return Err(keep_moving()),
            Some((_, since)) => sleep(RETRY_PAUSE.max(since.elapsed() / 2)).await,
            None => self.stalled = Some((missing, Instant::now())),
        }
        Ok(())
    }
}
