//! Scan of a spread keyspace: a stream from each shard, merged in key order.
//!
//! Each stream is a *piece*: a frozen view of some partitions. A shard says which of the wanted
//! partitions its piece has, and the others are asked for again. So each partition is in exactly
//! one piece, however many move meanwhile. A piece that breaks is opened again after the last key.
//!
//! # Memory
//! A piece holds one small chunk and the window of its stream. Two of them count as one scan.

use std::{collections::VecDeque, sync::Arc};

use bytes::Bytes;
use futures::future::join_all;
use prost::Message;
use tokio::time::{Instant, sleep, timeout};

use super::{RETRY_PAUSE, ShardStreams, failure, remote_stream::RemoteStream};
use crate::{
    admission::Permit,
    error::{Error, Rejection, Result},
    proto::v1 as pb,
    service::{
        ChunkEnd, Consistency, Ctx, Frontend, MAX_CHUNK_BYTES, MAX_CHUNK_ENTRIES, RunningScan, Scan,
    },
    state::PartitionSet,
    time::UnixMillis,
};

/// The most failures of pieces between two returned keys.
const MOST_BREAKS: usize = 8;

/// The scan of this node's own shard, with entries as the other shards send them.
pub trait LocalScan: Sized + Send {
    /// Scans those of these partitions that this shard serves. A collection whose elements were not
    /// asked for is no error here: its entry has an empty list of them.
    fn open(
        frontend: &Frontend,
        request: pb::ScanRequest,
        partitions: PartitionSet,
        ctx: Ctx,
    ) -> impl Future<Output = Result<Self>> + Send;

    /// The scan on this shard.
    fn scan(&self) -> &RunningScan;

    /// The next entries, and why they end there.
    fn next_chunk(&mut self) -> Result<(Vec<pb::Entry>, ChunkEnd)>;
}

/// A scan in progress.
pub struct MergedScan<L> {
    streams: Arc<ShardStreams>,
    ctx: Ctx,
    /// The request for a piece. Its `start_after` is the last key that was returned.
    request: pb::ScanRequest,
    scan: Scan,
    keyspace: u32,
    /// Whether the client asked for one page.
    is_page: bool,
    /// How many more keys to return; `None` for all.
    left: Option<u64>,
    pieces: Vec<ShardScan<L>>,
    /// One scan permit for every two pieces.
    permits: Vec<Permit>,
    /// The highest revision of a piece, with its clock.
    latest: (u64, UnixMillis),
    /// Whether the last returned key has more elements. A piece cannot be opened again within a
    /// key.
    is_within_key: bool,
    /// The failures of pieces since the last returned key.
    breaks: usize,
}

/// A piece: the scan of some partitions on one shard.
struct ShardScan<L> {
    partitions: PartitionSet,
    /// The revision and the clock of its view.
    point: (u64, UnixMillis),
    source: Source<L>,
    /// Read, but not returned yet.
    entries: VecDeque<pb::Entry>,
    /// Whether `entries` are the last ones of the piece.
    is_done: bool,
}

enum Source<L> {
    Own(Box<L>),
    Other(u32, Box<RemoteStream<pb::ScanResponse>>),
}

impl<L: LocalScan> MergedScan<L> {
    /// Begins a scan. `scan` is what `request` asks for, which has neither `page` nor a token.
    /// `keyspace_of_token` is set if the scan continues after a page.
    pub async fn begin(
        streams: &Arc<ShardStreams>,
        request: pb::ScanRequest,
        scan: Scan,
        is_page: bool,
        keyspace_of_token: Option<u32>,
        permit: Permit,
        ctx: Ctx,
    ) -> Result<Self> {
        let (keyspace, keys) = (streams.frontend.keyspace(&scan.keyspace, ctx).await?, scan.keys());
        streams.frontend.check_range(&scan.keyspace, keys.extent(), ctx).await?;
        if keyspace_of_token.is_some_and(|id| id != keyspace) {
            return Err(Rejection::NoKeyspace.into());
        }
        let mut merged = Self {
            streams: Arc::clone(streams),
            ctx,
            request,
            left: scan.limit,
            scan,
            keyspace,
            is_page,
            pieces: Vec::new(),
            permits: vec![permit],
            latest: (0, UnixMillis(0)),
            is_within_key: false,
            breaks: 0,
        };
        merged.open(keys.needed_partitions()).await?;
        Ok(merged)
    }

    /// The next entries, and why they end there.
    pub async fn next(&mut self) -> Result<(Vec<pb::Entry>, ChunkEnd)> {
        let (entries, end) = self.chunk().await?;
        // The caller may have lost its rights since.
        let (keyspace, keys) = (&self.scan.keyspace, self.scan.keys());
        self.streams.frontend.check_range(keyspace, keys.extent(), self.ctx).await?;
        if end != ChunkEnd::Full {
            self.pieces.clear();
        }
        Ok((entries, end))
    }

    /// The id of the keyspace, and the last key that was returned.
    pub fn position(&self) -> (u32, Bytes) {
        (self.keyspace, self.request.start_after.clone())
    }

    /// The highest revision of a piece, with its clock.
    pub fn latest(&self) -> (u64, UnixMillis) {
        self.latest
    }

    /// Opens pieces until they cover the `lacking` partitions. Retries while partitions move.
    async fn open(&mut self, mut lacking: PartitionSet) -> Result<()> {
        let (streams, begun) = (Arc::clone(&self.streams), Instant::now());
        let router = streams.router()?;
        // One more key tells whether another page follows.
        let further = u64::from(self.is_page);
        self.request.limit = self.left.map_or(0, |left| left.saturating_add(further));
        loop {
            let ctx = self.ctx.remaining(begun);
            if streams.frontend.keyspace(&self.scan.keyspace, ctx).await? != self.keyspace {
                return Err(Rejection::NoKeyspace.into());
            }
            if router.partition_map(self.keyspace).is_none() {
                // The page token comes from a node that learned of the spread before this one. One
                // shard that answers is enough.
                drop(router.learn_from_all(ctx).await);
            }
            let map = router.partition_map(self.keyspace).ok_or(Rejection::OutOfStep)?;
            let asked = map.pieces(lacking);
            while 2 * self.permits.len() < self.pieces.len() + asked.len() {
                self.permits.push(streams.admission.scan(ctx)?);
            }
            let needs_quorum = !matches!(self.scan.consistency, Consistency::Local { .. });
            for (shard, _) in asked.iter().filter(|(shard, _)| *shard != router.number()) {
                router.check_up(*shard, needs_quorum).await?;
            }
            let opened = asked.iter().map(|&(shard, wanted)| {
                ShardScan::<L>::open(&streams, shard, wanted, &self.request, ctx)
            });
            let mut obstacle = Error::from(Rejection::Frozen);
            for opened in join_all(opened).await {
                match opened {
                    Ok(piece) if piece.partitions.is_empty() => {}
                    Ok(piece) => {
                        lacking -= piece.partitions;
                        self.latest = self.latest.max(piece.point);
                        self.pieces.push(piece);
                    }
                    // Retry. The caller would take this for a redirect of the whole keyspace.
                    Err(error) if error.elsewhere().is_some() => {}
                    Err(error) if may_retry(&error) => obstacle = error,
                    Err(error) => return Err(error),
                }
            }
            if lacking.is_empty() {
                return Ok(());
            }
            if self.ctx.remaining(begun).timeout <= 2 * RETRY_PAUSE {
                return Err(obstacle);
            }
            sleep(RETRY_PAUSE).await;
            let (refusing, ctx) = (map.pieces(lacking).into_iter(), self.ctx.remaining(begun));
            // If a shard does not answer, the next attempt says why.
            join_all(refusing.map(|(shard, _)| router.learn_from(shard, ctx))).await;
        }
    }

    /// Reads until each piece has an entry. Removes the finished pieces, and reopens broken ones.
    async fn fill(&mut self) -> Result<()> {
        while let Some(at) = self.pieces.iter().position(|piece| piece.entries.is_empty()) {
            if self.pieces[at].is_done {
                self.pieces.swap_remove(at);
            } else if let Err(error) = self.pieces[at].read(self.ctx).await {
                self.breaks += 1;
                if !may_retry(&error) || self.is_within_key || self.breaks > MOST_BREAKS {
                    return Err(error);
                }
                let partitions = self.pieces.swap_remove(at).partitions;
                self.open(partitions).await?;
            }
        }
        Ok(())
    }

    /// The entries of the piece whose key is next in the scan's order. No piece may be empty.
    fn first(&mut self) -> Option<&mut VecDeque<pb::Entry>> {
        let all = self.pieces.iter_mut().map(|piece| &mut piece.entries);
        match self.request.reverse {
            true => all.max_by(|one, other| one[0].key.cmp(&other[0].key)),
            false => all.min_by(|one, other| one[0].key.cmp(&other[0].key)),
        }
    }

    /// Merges the next entries.
    async fn chunk(&mut self) -> Result<(Vec<pb::Entry>, ChunkEnd)> {
        let (mut entries, mut bytes) = (Vec::new(), 0);
        loop {
            if self.left == Some(0) && !self.is_page {
                return Ok((entries, ChunkEnd::Limit));
            }
            self.fill().await?;
            let is_at_limit = self.left == Some(0);
            let Some(first) = self.first() else { return Ok((entries, ChunkEnd::Exhausted)) };
            if is_at_limit {
                return Ok((entries, ChunkEnd::Limit));
            }
            bytes += first[0].encoded_len();
            let is_full = bytes > MAX_CHUNK_BYTES || entries.len() == MAX_CHUNK_ENTRIES;
            let fits = !is_full || entries.is_empty();
            let Some(entry) = fits.then(|| first.pop_front()).flatten() else {
                return Ok((entries, ChunkEnd::Full));
            };
            if entry.elements.is_some() && !self.request.elements {
                return Err(needs_elements(&entry.key));
            }
            self.is_within_key = entry.continues;
            if entry.continues {
                entries.push(entry);
                return Ok((entries, ChunkEnd::Full));
            }
            (self.request.start_after, self.breaks) = (entry.key.clone(), 0);
            self.left = self.left.map(|left| left - 1);
            entries.push(entry);
        }
    }
}

/// Whether another attempt may open or continue a piece.
fn may_retry(error: &Error) -> bool {
    match error {
        Error::Rejected(rejection) => rejection.is_transient(),
        error => matches!(error, Error::Unavailable(_) | Error::PageExpired { .. }),
    }
}

impl<L: LocalScan> ShardScan<L> {
    /// Opens a piece with those of these partitions that the shard serves.
    async fn open(
        streams: &ShardStreams,
        shard: u32,
        wanted: PartitionSet,
        request: &pb::ScanRequest,
        ctx: Ctx,
    ) -> Result<Self> {
        let (partitions, point, source) = if shard == streams.cluster.shard() {
            let chunks = L::open(&streams.frontend, request.clone(), wanted, ctx).await?;
            let (partitions, point) = (chunks.scan().partitions(), chunks.scan().point());
            (partitions, (point.revision, point.clock), Source::Own(Box::new(chunks)))
        } else {
            let opened = streams.open_at(shard, request, Some(wanted.to_string()), ctx).await;
            let mut stream = Box::new(opened.map_err(|status| failure(shard, &status))?);
            // The first response has no entries. Its page token names the partitions of the piece.
            let first = receive(shard, &mut stream, ctx).await?;
            let partitions = PartitionSet::from_bytes(&first.next_page_token)
                .filter(|partitions| (*partitions - wanted).is_empty())
                .ok_or_else(|| broken(shard, "it has not named its partitions"))?;
            let pb::ResponseHeader { revision, clock_ms, .. } = first.header.unwrap_or_default();
            (partitions, (revision, UnixMillis(clock_ms)), Source::Other(shard, stream))
        };
        Ok(Self { partitions, point, source, entries: VecDeque::new(), is_done: false })
    }

    /// Reads the next chunk.
    async fn read(&mut self, ctx: Ctx) -> Result<()> {
        let entries;
        (entries, self.is_done) = match &mut self.source {
            Source::Own(chunks) => {
                chunks.next_chunk().map(|(all, end)| (all, end != ChunkEnd::Full))?
            }
            Source::Other(shard, stream) => {
                receive(*shard, stream, ctx).await.map(|next| (next.entries, next.done))?
            }
        };
        self.entries = entries.into();
        Ok(())
    }
}

async fn receive(
    shard: u32,
    stream: &mut RemoteStream<pb::ScanResponse>,
    ctx: Ctx,
) -> Result<pb::ScanResponse> {
    let next = timeout(ctx.timeout, stream.message()).await;
    let next = next.map_err(|_| broken(shard, "it has sent nothing in time"))?;
    next.map_err(|status| failure(shard, &status))?.ok_or_else(|| broken(shard, "it ended early"))
}

fn broken(shard: u32, why: &str) -> Error {
    Error::Unavailable(format!("the scan of shard {shard} has failed: {why}"))
}

/// The error for a collection in a scan without `elements`. An older client would take its key for
/// an empty string.
pub fn needs_elements(key: &[u8]) -> Error {
    Error::Unimplemented(format!(
        "the key {:?} has a set, a sorted set, a list or a hash above 1 MiB; ask for `elements`, \
         or only for keys",
        String::from_utf8_lossy(key)
    ))
}
