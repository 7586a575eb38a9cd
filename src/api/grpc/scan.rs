//! Scan: a stream of chunks. The service reads a chunk when HTTP/2 has room for it.
//!
//! A scan takes one of three paths:
//! - This shard has the keyspace: `ScanStream` reads a view of it.
//! - Another shard has the keyspace: this node relays that shard's stream.
//! - The keyspace is spread: `MergedAnswers` merges one *piece* from each owner, a scan of that
//!   owner's partitions. `start_piece` serves a piece to a node of another shard.
//!
//! If the client asks for a page, the last response has the token for the next page.

use std::{
    pin::Pin,
    sync::Arc,
    task::{self, Poll},
};

use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use tokio::time::Instant;
use tonic::{Code, Request, Status};

use super::{
    context::Api,
    convert::{self, ScanRequest},
    methods::Method,
    paced::Caller,
    page_token::{PageToken, scan_hash},
    streams::{AnswerStream, Answers},
};
use crate::{
    admission::Permit,
    error::Result,
    proto::v1 as pb,
    service::{
        ChunkEnd, Ctx, Frontend, Owner, Routable, RunningScan, Scan, ScanEntry, WatchRange,
        run_anywhere,
        streams::{LocalScan, MergedScan, needs_elements},
    },
    state::{PartitionSet, ValueType},
    time::UnixMillis,
};

type Responses = AnswerStream<pb::ScanResponse>;

pub(super) async fn start(caller: Caller, request: Request<pb::ScanRequest>) -> Result<Responses> {
    let (metadata, _, request) = request.into_parts();
    let (ctx, begun) = (caller.ctx(&metadata)?, Instant::now());
    if let Some(partitions) = caller.partitions(&metadata)? {
        return start_piece(&caller, request, partitions, ctx).await;
    }
    run_anywhere(ScanCall { caller: &caller, request: &request, ctx, begun }).await
}

/// A call whose stream has not begun.
struct ScanCall<'a> {
    caller: &'a Caller,
    request: &'a pb::ScanRequest,
    ctx: Ctx,
    begun: Instant,
}

impl Routable for ScanCall<'_> {
    type Output = Responses;

    async fn run_here(&mut self) -> Result<Responses> {
        start_here(self.caller, self.request, self.ctx.remaining(self.begun)).await
    }

    /// A call from another shard is not forwarded again: that node finds the owner itself.
    fn is_forwardable(&self) -> bool {
        !self.caller.is_node()
    }

    async fn run_at(&mut self, owner: Owner) -> Result<Option<Responses>> {
        let Self { caller, request, ctx, begun } = *self;
        let ScanRequest { scan, .. } = request.clone().try_into()?;
        let range = WatchRange { keys: scan.keys(), keyspace: scan.keyspace };
        let permit = || caller.api.admission.scan(ctx);
        let stream = caller.relay(owner, request, range, permit, ctx.remaining(begun)).await?;
        Ok(stream.inspect(|_| caller.api.count(Method::Scan, Code::Ok, begun)))
    }
}

/// Scans this shard, or all shards of a spread keyspace.
async fn start_here(caller: &Caller, request: &pb::ScanRequest, ctx: Ctx) -> Result<Responses> {
    let (ScanRequest { scan, page, page_token }, api) = (request.clone().try_into()?, &caller.api);
    let (permit, begun) = (api.admission.scan(ctx)?, Instant::now());
    let hash = scan_hash(&api.cluster_id(), &scan);
    let token =
        (!page_token.is_empty()).then(|| PageToken::decode(&page_token, hash)).transpose()?;
    let (paged_scan_hash, elements) = (page.then_some(hash), scan.elements);
    let has_slot_rule =
        api.frontend.partition_map(&scan.keyspace).is_some_and(|map| map.has_slot_rule());
    // The scan of this shard alone; `None` if the keyspace is spread, and needs a merged scan.
    let here = match token.clone() {
        Some(token) if token.is_of_spread() => None,
        Some(PageToken { point, after, .. }) => {
            Some(api.frontend.resume_scan(scan, point, after, ctx).await?)
        }
        None if caller.is_node() => Some(api.frontend.scan(scan, ctx).await?),
        None if has_slot_rule => None,
        None => match api.frontend.scan(scan, ctx).await {
            // This node has just learned of the spread.
            Err(refusal) if refusal.apart().is_some() => None,
            scan => Some(scan?),
        },
    };
    let Some(scan) = here else {
        let merged =
            MergedAnswers::begin(api, request, paged_scan_hash, token, permit, ctx).await?;
        api.count(Method::Scan, Code::Ok, begun);
        return Ok(caller.pace(caller.stream(merged)).boxed());
    };
    let mut stream =
        ScanStream::new(api, Chunks::new(&api.frontend, scan, elements), permit, begun);
    stream.paged_scan_hash = paged_scan_hash;
    Ok(caller.pace(stream).boxed())
}

/// Scans some partitions for a node of another shard. The first response has no entries. Its
/// `next_page_token` names the partitions that follow, which are those that this shard serves.
async fn start_piece(
    caller: &Caller,
    request: pb::ScanRequest,
    partitions: PartitionSet,
    ctx: Ctx,
) -> Result<Responses> {
    let (api, begun) = (&caller.api, Instant::now());
    let permit = api.admission.scan(ctx)?;
    let chunks = Chunks::open(&api.frontend, request, partitions, ctx).await?;
    let next_page_token = chunks.scan.partitions().to_bytes().to_vec().into();
    let rest = ScanStream::new(api, chunks, permit, begun);
    let header = rest.header.clone();
    let first = pb::ScanResponse { header, next_page_token, ..Default::default() };
    Ok(stream::iter([Ok(first)]).chain(caller.pace(rest)).boxed())
}

/// The entries of a scan of this shard.
struct Chunks {
    scan: RunningScan,
    /// Whether the client asked for the elements of collections.
    elements: bool,
    /// Whether it is a piece of a merged scan, which may end before some of these entries.
    is_piece: bool,
    /// The time from which remaining TTLs count.
    ttl_clock: UnixMillis,
}

impl Chunks {
    fn new(frontend: &Frontend, scan: RunningScan, elements: bool) -> Self {
        let ttl_clock = frontend.ttl_clock(scan.point().clock);
        Self { scan, elements, is_piece: false, ttl_clock }
    }

    fn entry(&self, entry: ScanEntry) -> Result<pb::Entry> {
        let ScanEntry { key, value, value_type, version, deadline, elements, continues } = entry;
        let ttl_ms = convert::ttl_ms(deadline, self.ttl_clock);
        if value_type == ValueType::String {
            let ((value, hash), elements) = (super::pieces::fields_of_string(value), None);
            return Ok(pb::Entry { key, value, version, ttl_ms, hash, elements, continues });
        }
        let entry = pb::Entry { key, version, ttl_ms, ..Default::default() };
        if self.elements && value_type.has_elements() {
            let elements = Some(convert::elements(value_type, elements, self.ttl_clock));
            return Ok(pb::Entry { elements, continues, ..entry });
        }
        match convert::value_or_hash(value, value_type) {
            Ok((value, hash)) => Ok(pb::Entry { value, hash, ..entry }),
            // Empty `elements` mark the collection. The merged scan fails only if it gets this far.
            Err(_) if self.is_piece => {
                Ok(pb::Entry { elements: Some(Default::default()), ..entry })
            }
            Err(_) => Err(needs_elements(&entry.key)),
        }
    }
}

impl LocalScan for Chunks {
    async fn open(
        frontend: &Frontend,
        request: pb::ScanRequest,
        partitions: PartitionSet,
        ctx: Ctx,
    ) -> Result<Self> {
        let scan = Scan { partitions: Some(partitions), ..ScanRequest::try_from(request)?.scan };
        let elements = scan.elements;
        let scan = frontend.scan(scan, ctx).await?;
        Ok(Self { is_piece: true, ..Self::new(frontend, scan, elements) })
    }

    fn scan(&self) -> &RunningScan {
        &self.scan
    }

    fn next_chunk(&mut self) -> Result<(Vec<pb::Entry>, ChunkEnd)> {
        let chunk = self.scan.next_chunk()?;
        let mut entries = Vec::with_capacity(chunk.entries.len());
        for entry in chunk.entries {
            entries.push(self.entry(entry)?);
        }
        Ok((entries, chunk.end))
    }
}

/// The responses of a scan of a spread keyspace.
struct MergedAnswers {
    api: Arc<Api>,
    merged: MergedScan<Chunks>,
    /// The scan's hash if the client asked for one page, for the token of the next.
    paged_scan_hash: Option<u64>,
    is_done: bool,
}

impl MergedAnswers {
    /// Begins a scan, or the page after a token.
    async fn begin(
        api: &Arc<Api>,
        request: &pb::ScanRequest,
        paged_scan_hash: Option<u64>,
        token: Option<PageToken>,
        permit: Permit,
        ctx: Ctx,
    ) -> Result<Self> {
        let mut request =
            pb::ScanRequest { page: false, page_token: Bytes::new(), ..request.clone() };
        let scan = ScanRequest::try_from(request.clone())?.scan;
        let (is_page, keyspace) =
            (paged_scan_hash.is_some(), token.as_ref().map(|it| it.point.keyspace));
        if let Some(token) = token {
            request.start_after = token.after;
        }
        let merged = MergedScan::begin(&api.streams, request, scan, is_page, keyspace, permit, ctx);
        Ok(Self { merged: merged.await?, api: Arc::clone(api), paged_scan_hash, is_done: false })
    }
}

impl Answers for MergedAnswers {
    type Answer = pb::ScanResponse;

    async fn next(&mut self) -> Result<Option<pb::ScanResponse>> {
        if self.is_done {
            return Ok(None);
        }
        let (entries, end) = self.merged.next().await?;
        let next_page_token = match (end, self.paged_scan_hash) {
            (ChunkEnd::Limit, Some(scan)) => {
                let (keyspace, after) = self.merged.position();
                PageToken::of_spread(keyspace, scan, after).encode()
            }
            _ => Bytes::new(),
        };
        self.is_done = end != ChunkEnd::Full;
        let (revision, clock) = self.merged.latest();
        let header = self.api.header(revision, clock);
        Ok(Some(pb::ScanResponse { header, entries, done: self.is_done, next_page_token }))
    }
}

/// The responses of a scan of this shard. Counts the call in the metrics when it is dropped.
struct ScanStream {
    chunks: Chunks,
    /// The scan's hash if the client asked for one page, for the token of the next.
    paged_scan_hash: Option<u64>,
    header: Option<pb::ResponseHeader>,
    /// The final code, once the stream has ended.
    ended: Option<Code>,
    begun: Instant,
    api: Arc<Api>,
    _permit: Permit,
}

impl ScanStream {
    fn new(api: &Arc<Api>, chunks: Chunks, _permit: Permit, begun: Instant) -> Self {
        let point = chunks.scan.point();
        let (header, api) = (api.header(point.revision, point.clock), Arc::clone(api));
        Self { chunks, paged_scan_hash: None, header, ended: None, begun, api, _permit }
    }

    fn respond(&mut self) -> Result<pb::ScanResponse> {
        let (entries, end) = self.chunks.next_chunk()?;
        let next_page_token = match (end, self.paged_scan_hash) {
            (ChunkEnd::Limit, Some(scan)) => {
                let after = self.chunks.scan.pause();
                PageToken { point: self.chunks.scan.point(), scan, after }.encode()
            }
            _ => Bytes::new(),
        };
        let (header, done) = (self.header.clone(), end != ChunkEnd::Full);
        Ok(pb::ScanResponse { header, entries, done, next_page_token })
    }
}

impl Stream for ScanStream {
    type Item = Result<pb::ScanResponse, Status>;

    fn poll_next(self: Pin<&mut Self>, _: &mut task::Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        if this.ended.is_some() {
            return Poll::Ready(None);
        }
        let response = this.respond().map_err(|error| this.api.status(&error));
        this.ended = match &response {
            Ok(response) => response.done.then_some(Code::Ok),
            Err(status) => Some(status.code()),
        };
        Poll::Ready(Some(response))
    }
}

impl Drop for ScanStream {
    fn drop(&mut self) {
        self.api.count(Method::Scan, self.ended.unwrap_or(Code::Cancelled), self.begun);
    }
}
