//! Watch: a stream of changes.
//!
//! If the client asks for the present entries, a scan returns them first. The changes after the
//! scan's revision follow. Each response is made when the client takes it.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use tokio::time::Instant;
use tonic::Request;

use super::{
    convert::{self, validate_bound},
    paced::Caller,
    streams::{AnswerStream, Answers},
    watch_origin::Origin,
};
use crate::{
    admission::Permit,
    error::{Error, Result},
    planted::{self, Bug},
    proto::v1::{self as pb, ChangeReason},
    service::{
        Changes, ChunkEnd, Ctx, KeyspaceName, MAX_CHUNK_BYTES, Owner, Routable, RunningScan,
        RunningWatch, Scan, ScanEntry, Watch, WatchRange, run_anywhere,
    },
    state::{
        Cause, DEFAULT_KEYSPACE_NAME, Elements, KeyChange, Position, ValueType, Versioned,
        WatchedRange, validate_key,
    },
    time::UnixMillis,
};

pub(super) async fn start(
    caller: Caller,
    request: Request<pb::WatchRequest>,
) -> Result<AnswerStream<pb::WatchResponse>> {
    let (metadata, _, request) = request.into_parts();
    let (ctx, begun) = (caller.ctx(&metadata)?, Instant::now());
    run_anywhere(WatchCall { caller: &caller, request: &request, ctx, begun }).await
}

/// A call whose stream has not begun.
struct WatchCall<'a> {
    caller: &'a Caller,
    request: &'a pb::WatchRequest,
    ctx: Ctx,
    begun: Instant,
}

impl Routable for WatchCall<'_> {
    type Output = AnswerStream<pb::WatchResponse>;

    async fn run_here(&mut self) -> Result<Self::Output> {
        let Self { caller, request, ctx, begun } = *self;
        start_here(caller, request.clone(), ctx.remaining(begun), ctx).await
    }

    /// Only a watch with `present` is relayed, because its scan needs a view on the owner. A call
    /// from another shard is not forwarded again: that node finds the owner itself.
    fn is_forwardable(&self) -> bool {
        self.request.present && !self.request.ranges.is_empty() && !self.caller.is_node()
    }

    async fn run_at(&mut self, owner: Owner) -> Result<Option<Self::Output>> {
        let Self { caller, request, ctx, begun } = *self;
        let range = range(request.ranges[0].clone())?;
        let permit = || caller.api.admission.watch(1, ctx);
        caller.relay(owner, request, range, permit, ctx.remaining(begun)).await
    }
}

/// Starts a watch on this node. `first` is the context for the scan of the present entries, and
/// `ctx` that for each poll for changes.
async fn start_here(
    caller: &Caller,
    request: pb::WatchRequest,
    first: Ctx,
    ctx: Ctx,
) -> Result<AnswerStream<pb::WatchResponse>> {
    let api = &caller.api;
    let permit = api.admission.watch(request.ranges.len(), ctx)?;
    let pb::WatchRequest { ranges, after, present, previous, keys_only, report_ms, collections } =
        request;
    let report_ms = convert::time("report_ms", report_ms)?;
    if present && (ranges.len() != 1 || after.is_some()) {
        return Err(Error::Invalid(
            "`present` needs exactly one range, and no position; watch other ranges in another call"
                .to_owned(),
        ));
    }
    let ranges = ranges.into_iter().map(range).collect::<Result<Vec<_>>>()?;
    let name = |range: &WatchRange| range.keyspace.other().unwrap_or(DEFAULT_KEYSPACE_NAME).into();
    let names: Vec<_> = ranges.iter().map(name).collect();
    let scan = match &ranges[..] {
        [range] if present => match scan(caller, range, keys_only, first).await {
            // The range has several partitions of a spread keyspace. Starting a watch gives the
            // error that explains this.
            Err(refusal) if refusal.apart().is_some() => {
                let watch = Watch { ranges, ..Watch::default() };
                return Err(api.frontend.watch(watch, first).await.err().unwrap_or(refusal));
            }
            scan => Some(scan?),
        },
        _ => None,
    };
    let position = match &scan {
        Some((scan, _)) => Some(Position::after(scan.point().revision)),
        None => after.filter(|_| !planted::has(Bug::IgnoredResume)).map(Position::from),
    };
    // A position from an earlier response has an origin, so its `keyspaces` is not 0.
    let is_resumed = after.is_some_and(|after| after.keyspaces != 0);
    let watch = Watch { ranges, after: position, is_resumed, report_ms };
    let watch = api.frontend.watch(watch, ctx).await;
    // A position from another cluster is reported before the watch's own error, which may only be
    // its consequence: a missing keyspace or revision.
    let origin = Origin::of_cluster(&api.cluster_id());
    origin.check(after)?;
    let watch = watch?;
    let origin = origin.with_keyspaces(&names, watch.ranges());
    origin.check(after)?;
    Ok(caller.stream(WatchAnswers {
        caller: caller.clone(),
        scan,
        watch,
        names,
        origin,
        previous,
        keys_only,
        collections,
        has_begun: false,
        _permit: permit,
    }))
}

/// Begins to read the present entries of a range.
async fn scan(
    caller: &Caller,
    WatchRange { keyspace, keys }: &WatchRange,
    keys_only: bool,
    ctx: Ctx,
) -> Result<(RunningScan, Permit)> {
    let permit = caller.api.admission.scan(ctx)?;
    let (prefix, start, end) = (keys.prefix.clone(), keys.start.clone(), keys.end.clone());
    let keyspace = keyspace.clone();
    let scan = Scan { keyspace, prefix, start, end, keys_only, ..Scan::default() };
    Ok((caller.api.frontend.scan(scan, ctx).await?, permit))
}

/// The responses of a watch.
struct WatchAnswers {
    caller: Caller,
    /// Reads the present entries, until all are sent.
    scan: Option<(RunningScan, Permit)>,
    watch: RunningWatch,
    /// The name of each range's keyspace.
    names: Vec<String>,
    /// The cluster and the keyspaces, which each position names.
    origin: Origin,
    /// Whether a change also has the key's previous value.
    previous: bool,
    keys_only: bool,
    /// Whether collections are reported, without their elements. If not, they look like missing
    /// keys.
    collections: bool,
    /// Whether the first response with changes was requested. Only later ones end at the
    /// connection's maximum age.
    has_begun: bool,
    _permit: Permit,
}

impl Answers for WatchAnswers {
    type Answer = pb::WatchResponse;

    async fn next(&mut self) -> Result<Option<pb::WatchResponse>> {
        match self.scan.take() {
            Some((scan, permit)) => self.present_entries(scan, permit).await.map(Some),
            None => {
                let connection = Arc::clone(&self.caller.connection);
                // The first response has the position from which the client resumes.
                let has_position = std::mem::replace(&mut self.has_begun, true);
                tokio::select! {
                    biased;
                    () = connection.aged(), if has_position => Err(Error::Unavailable(
                        "the connection has reached its maximum age; watch again after the last \
                         position"
                            .into(),
                    )),
                    changes = self.changes() => changes.map(Some),
                }
            }
        }
    }
}

impl WatchAnswers {
    /// The next present entries. Only the last response has a position.
    async fn present_entries(
        &mut self,
        mut scan: RunningScan,
        permit: Permit,
    ) -> Result<pb::WatchResponse> {
        self.caller.permits.keep(self.caller.reserve(MAX_CHUNK_BYTES).await);
        let (chunk, point) = (scan.next_chunk()?, scan.point());
        let clock = self.caller.api.frontend.ttl_clock(point.clock);
        let is_reported = |entry: &ScanEntry| self.collections || !entry.value_type.has_elements();
        let entries = chunk.entries.into_iter().filter(is_reported);
        let changes = entries.map(|entry| self.present(entry, clock)).collect();
        let is_last = chunk.end == ChunkEnd::Exhausted;
        if !is_last {
            self.scan = Some((scan, permit));
        }
        Ok(pb::WatchResponse {
            header: self.caller.api.header(point.revision, point.clock),
            changes,
            position: is_last.then(|| self.origin.position(Position::after(point.revision))),
        })
    }

    /// Waits for the next changes, and for a permit if they are large.
    ///
    /// A response that waits for its permit would keep old values in memory after other clients
    /// have replaced them. So it is dropped, and made again once there is a permit.
    async fn changes(&mut self) -> Result<pb::WatchResponse> {
        let (mut permit, mut permitted_bytes) = (None, 0);
        loop {
            let before = self.watch.position();
            let changes = self.watch.next().await?;
            // A large flush does not list its keys, so the client must read the present ones again.
            if changes.changes.iter().any(|change| change.cause() == Cause::Cleared) {
                return Err(Error::Compacted { oldest: changes.position.revision });
            }
            let response = self.response(changes);
            if planted::has(Bug::RepeatedChanges) && !response.changes.is_empty() {
                self.watch.rewind(before);
            }
            let bytes = response.encoded_len();
            if bytes <= permitted_bytes || !self.caller.needs_permit(bytes) {
                self.caller.permits.keep(permit);
                return Ok(response);
            }
            drop((response, permit));
            self.watch.rewind(before);
            (permit, permitted_bytes) = (self.caller.reserve(bytes).await, bytes);
        }
    }

    fn response(&self, changes: Changes) -> pb::WatchResponse {
        let Changes { changes, hashes, position, revision, clock, .. } = changes;
        let ttl_clock = self.caller.api.frontend.ttl_clock(clock);
        pb::WatchResponse {
            header: self.caller.api.header(revision, clock),
            changes: changes
                .iter()
                .enumerate()
                .filter_map(|(place, change)| self.change(change, hashes.get(&place), ttl_clock))
                .collect(),
            position: Some(self.origin.position(position)),
        }
    }

    fn present(&self, entry: ScanEntry, clock: UnixMillis) -> pb::WatchedChange {
        let ScanEntry { key, value, value_type, version, deadline, .. } = entry;
        pb::WatchedChange {
            reason: ChangeReason::Present.into(),
            keyspace: self.names.first().cloned().unwrap_or_default(),
            entry: Some(self.entry(key, Versioned { value, value_type, version, deadline }, clock)),
            is_collection: value_type.has_elements(),
            ..Default::default()
        }
    }

    /// The change for the client. `fields` are those of a large hash. Only the latest change of
    /// such a hash has them, and an earlier change yields `None`.
    fn change(
        &self,
        change: &KeyChange,
        fields: Option<&Elements>,
        clock: UnixMillis,
    ) -> Option<pb::WatchedChange> {
        let is_large = |value: &Versioned| value.value_type == ValueType::LargeHash;
        let after = change.after();
        if fields.is_none() && after.as_ref().is_some_and(is_large) {
            return None;
        }
        // A client that has not asked for collections sees such a key as deleted.
        let is_collection = |value: &Versioned| value.value_type.has_elements();
        let after = after.map(|after| after.whole(fields));
        let after = after.filter(|after| self.collections || !is_collection(after));
        let has_elements = after.as_ref().is_some_and(is_collection);
        let reason = match change.cause() {
            Cause::Set | Cause::Touched if after.is_none() => ChangeReason::Deleted,
            Cause::Set if has_elements => ChangeReason::Elements,
            Cause::Set => ChangeReason::Set,
            Cause::Touched => ChangeReason::Touched,
            Cause::Deleted | Cause::Cleared => ChangeReason::Deleted,
            Cause::Expired => ChangeReason::Expired,
            Cause::Evicted => ChangeReason::Evicted,
        };
        let names = self.watch.ranges().iter().zip(&self.names);
        let mut names = names.filter(|(range, _)| range.keyspace == change.keyspace());
        let key = Bytes::copy_from_slice(change.key());
        let before = change.before().filter(|_| self.previous);
        let is_omitted = |old: &Versioned| is_large(old) || self.collections && is_collection(old);
        let previous_omitted = before.as_ref().is_some_and(is_omitted);
        let before = before.filter(|before| !is_collection(before));
        Some(pb::WatchedChange {
            reason: reason.into(),
            keyspace: names.next().map(|(_, name)| name.clone()).unwrap_or_default(),
            previous: before.map(|before| self.entry(key.clone(), before, clock)),
            entry: Some(match after {
                Some(after) => self.entry(key, after, clock),
                None => pb::Entry { key, ..Default::default() },
            }),
            position: Some(self.origin.position(change.position())),
            previous_omitted,
            is_collection: has_elements,
        })
    }

    fn entry(&self, key: Bytes, found: Versioned, clock: UnixMillis) -> pb::Entry {
        let Versioned { value, value_type, version, deadline } = found;
        let value = if self.keys_only { Default::default() } else { value };
        let shown = (!value_type.has_elements()).then(|| convert::value_or_hash(value, value_type));
        let (value, hash) = shown.map(|shown| shown.unwrap_or_default()).unwrap_or_default();
        let ttl_ms = convert::ttl_ms(deadline, clock);
        pb::Entry { key, value, version, ttl_ms, hash, ..Default::default() }
    }
}

/// Checks a range.
fn range(range: pb::WatchRange) -> Result<WatchRange> {
    let pb::WatchRange { keyspace, prefix, start, end, key } = range;
    let keyspace = KeyspaceName::try_from(keyspace)?;
    let bounds = [("prefix", &prefix), ("start", &start), ("end", &end)];
    bounds.into_iter().try_for_each(|(name, bound)| validate_bound(name, bound))?;
    let keys = if key.is_empty() {
        WatchedRange { prefix, start, end, ..WatchedRange::default() }
    } else if bounds.iter().all(|(_, bound)| bound.is_empty()) {
        validate_key(&key)?;
        // No other key lies between a key and the same one with a zero byte.
        let end = [&key[..], &[0]].concat().into();
        WatchedRange { start: key, end, ..WatchedRange::default() }
    } else {
        return Err(Error::Invalid(
            "the range has both `key` and a bound; omit one of them".to_owned(),
        ));
    };
    Ok(WatchRange { keyspace, keys })
}
