//! Serves the calls that nodes of other shards send to this shard: forwarded reads and writes,
//! Redis commands, watches, Pub/Sub messages and status reports.
//!
//! # Flow
//! 1. `serve` takes one HTTP/2 stream from one node, and spawns a task for each call in it.
//! 2. `reply` checks that the call is meant for this shard and this *installation*: the shards that
//!    belong together, identified by the first cluster of shard 0.
//! 3. `run` executes the call on this shard. A call is never forwarded to a third shard.
//! 4. A large reply gets a permit from the response budget, and keeps it while it is queued.
//!
//! With a read or a Redis command, the caller says for how many bytes of reply it has memory
//! (`offered_bytes`). If the reply is larger, the caller gets only `needed_bytes`, and calls again.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use prost::Message;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tonic::body::Body;

use crate::{
    admission::{
        Admission, Connection, ITEM_BYTES, ResponsePermit, WorkQuota,
        audit::{self, audited},
        event_loop, offload,
    },
    error::{Error, Rejection, Result},
    observe::{Metrics, Parents},
    proto::link::{self as pb, Call, Reply, call::Request},
    raft::number_forwarded,
    raft::{MessageCall, Purpose, with_tags},
    service::{
        BatchResult, Changes, ClusterView, Ctx, Frontend, Overflow, Published, Routed, Router,
        TxnResult,
        cross_shard::reads::{group_of, read_answer},
        routing::{
            changes::{changes_answer, position_of, ranges_of},
            frames::Outbox,
            inbound::{CALL_BYTES, Inbound, InboundCall},
            link::{CLUSTER_HEADER, LEVEL_HEADER, LOG_END_HEADER},
            reports::add_reads,
            unreadable,
            wire::{encode, misdirected_reply, reply},
        },
    },
    state::{
        KeyChange, Operation, Outcome, WriteNumber,
        codec::{decode_command, encode_applied},
        min_serving_level,
    },
    store::ClusterId,
};

/// The most time for a call: that of a request, and as much to wait for changes.
const MAX_TIMEOUT: Duration = Duration::from_secs(120);

/// Answers the nodes of other shards.
pub struct Answering {
    router: Arc<Router>,
    cluster: Arc<dyn ClusterView>,
    /// Checks no permissions, because the caller's node has done so. Forwards to no other shard.
    frontend: Arc<Frontend>,
    admission: Arc<Admission>,
    /// Cancelled when the node stops.
    stopping: CancellationToken,
}

/// The stream of replies to one calling node. It ends with the last reference.
struct ReplyStream {
    outbox: Arc<Outbox>,
    connection: Arc<Connection>,
    /// The highest feature level that the node knows; 0 if it does not say.
    level: u32,
}

impl Drop for ReplyStream {
    fn drop(&mut self) {
        self.outbox.close();
    }
}

/// An encoded result, with its permit from the response budget. A result of up to `CALL_BYTES`
/// needs none, because the permit of its call covers it.
type EncodedResult = (Bytes, Option<ResponsePermit>);

impl Answering {
    /// Answers for the node behind `cluster`; `None` if that knows no shards.
    pub fn new(
        cluster: &Arc<dyn ClusterView>,
        metrics: &Arc<Metrics>,
        admission: &Arc<Admission>,
        stopping: CancellationToken,
    ) -> Option<Arc<Self>> {
        let router = Arc::clone(cluster.router()?);
        let cache = Routed::for_calls(Arc::clone(&router));
        let frontend = Arc::new(Frontend::new(cache, Arc::clone(metrics), 0));
        let (cluster, admission) = (Arc::clone(cluster), Arc::clone(admission));
        Some(Arc::new(Self { router, cluster, frontend, admission, stopping }))
    }

    /// Answers the calls in a request. Returns the response with the replies.
    pub fn serve(
        self: &Arc<Self>,
        request: hyper::Request<Body>,
        connection: Arc<Connection>,
    ) -> hyper::Response<Body> {
        let (head, calls) = request.into_parts();
        let level =
            head.headers.get(LEVEL_HEADER).and_then(|text| text.to_str().ok()?.parse().ok());
        let level = level.unwrap_or(0);
        connection.mark_as_link();
        let stream = Arc::new(ReplyStream { outbox: Arc::default(), connection, level });
        let mut replies = hyper::Response::new(Arc::clone(&stream.outbox).body());
        let cluster = self.router.own_cluster().map(|id| id.to_string()).unwrap_or_default();
        if let Ok(cluster) = cluster.parse() {
            replies.headers_mut().insert(CLUSTER_HEADER, cluster);
        }
        if let Some(pb::LogEnd { term, applied }) = self.router.log_end()
            && let Ok(end) = format!("{term}/{applied}").parse()
        {
            replies.headers_mut().insert(LOG_END_HEADER, end);
        }
        let receive = {
            let (this, stream) = (Arc::clone(self), Arc::clone(&stream));
            let mut arrivals =
                Inbound::new(calls, self.router.calls.clone(), Arc::clone(&stream.connection));
            async move {
                while let Some(arrival) = arrivals.next().await {
                    let (this, stream) = (Arc::clone(&this), Arc::clone(&stream));
                    event_loop::spawn(audited(async move { this.reply(arrival, &stream).await }));
                }
            }
        };
        let stopping = self.stopping.child_token();
        event_loop::spawn(async move {
            let announce = async {
                stopping.cancelled().await;
                // A reply with id 0 tells the caller that this node is stopping.
                stream.outbox.push(&Reply::default(), None);
                std::future::pending().await
            };
            tokio::select! {
                () = receive => {}
                () = announce => {}
            }
        });
        replies
    }

    /// Checks and runs one call, and queues its reply.
    async fn reply(&self, arrival: InboundCall, stream: &ReplyStream) {
        let InboundCall { id, mut call, permit, length } = arrival;
        audit::allow(length);
        let installation = self.router.installation();
        if let Some(owner) = call.as_ref().ok().and_then(|call| self.mismatch(call, installation)) {
            stream.outbox.push(&misdirected_reply(id, &owner), [permit]);
            return;
        }
        let traceparent = call.as_mut().map(|call| std::mem::take(&mut call.traceparent));
        let parents = Parents::of_traceparent(traceparent.unwrap_or_default());
        let call = call.and_then(|call| self.check(&call, installation).map(|()| call));
        let (answer, more) = match parents.scope(self.run(call, stream)).await {
            Ok((answer, more)) => (Ok(answer), more),
            Err(error) => (Err(error), None),
        };
        let (bytes, permits) =
            (answer.as_ref().map_or(0, Bytes::len), more.into_iter().chain([permit]));
        let reply = Reply { log_end: self.router.log_end(), ..reply(id, answer) };
        offload(bytes, move || stream.outbox.push(&reply, permits));
    }

    /// Executes a call within its timeout, and encodes the result.
    async fn run(&self, call: Result<Call>, stream: &ReplyStream) -> Result<EncodedResult> {
        debug_assert!(self.frontend.sharded().is_none(), "a node may pass on a call");
        let call = call?;
        if stream.level < min_serving_level() {
            let why =
                "its release does not serve nodes of 0.6 and earlier; upgrade the calling node";
            return Err(Error::Unavailable(why.into()));
        }
        let timeout = Duration::from_millis(call.timeout_ms).min(MAX_TIMEOUT);
        let ctx = Ctx { pops: call.pops, ..Ctx::within(timeout) };
        let write_number =
            call.number.map(|number| self.router.check_number(number)).transpose()?;
        match call.request {
            // Only the write is not boxed: the other futures are several times as large.
            Some(Request::Write(command)) => self.write(command, write_number, stream, ctx).await,
            Some(Request::Read(read)) => Box::pin(self.read(read, stream, ctx)).await,
            Some(other) => Box::pin(self.answer(other, write_number, stream, ctx)).await,
            None => Err(Error::Unimplemented("this release does not know the call".into())),
        }
    }

    /// Names this node's shard or installation, if the call is meant for another one.
    fn mismatch(&self, call: &Call, installation: Option<[u8; 16]>) -> Option<String> {
        let (number, theirs) = (self.router.number, &call.installation);
        if call.shard != number {
            return Some(format!("shard {number}"));
        }
        let own = installation.filter(|own| !theirs.is_empty() && own[..] != theirs[..])?;
        Some(format!("another installation, {}", ClusterId(own)))
    }

    /// Checks that the call is for this node, that this cluster is not fenced, and that both shards
    /// know their common installation. A report needs only the first: shards learn of each other
    /// from reports.
    fn check(&self, call: &Call, installation: Option<[u8; 16]>) -> Result<()> {
        let own_id = || self.router.host.peers().local_node().raft_id;
        if let Some(id) = call.node.filter(|id| *id != own_id()) {
            return Err(Error::Unavailable(format!("the call is for another node, with id {id}")));
        }
        if !matches!(call.request, Some(Request::Report(_))) {
            self.router.check_fence()?;
        }
        match installation {
            Some(own) if own[..] == call.installation[..] => Ok(()),
            _ if matches!(call.request, Some(Request::Report(_))) => Ok(()),
            // An upgrade can finish before a new shard has heard from the others.
            _ if matches!(call.request, Some(Request::FinishUpgrade(_)))
                && self.router.are_several() =>
            {
                Ok(())
            }
            _ => {
                Err(Error::Unavailable("the two shards have not heard from each other yet".into()))
            }
        }
    }

    /// Waits for the permit for a reply of `bytes`. `None` if the reply needs none.
    async fn reserve(&self, bytes: usize, stream: &ReplyStream) -> Option<ResponsePermit> {
        if bytes <= CALL_BYTES {
            return None;
        }
        Box::pin(self.admission.responses.reserve_any(bytes, Some(&stream.connection))).await
    }

    async fn write(
        &self,
        command: Bytes,
        write_number: Option<WriteNumber>,
        stream: &ReplyStream,
        ctx: Ctx,
    ) -> Result<EncodedResult> {
        let mut command =
            decode_command(command).map_err(|error| Error::Invalid(error.to_string()))?;
        if let Some(write_number) = write_number {
            number_forwarded(&mut command, write_number, Bytes::new());
        }
        if let Operation::Copy(batch) = &command.operation {
            self.router.check_own_disks(batch.bytes() as u64)?;
        }
        // Estimates the values that the write returns. Elements of collections do not count: they
        // leave the state, or stay shared with it.
        let node = self.router.host.node().filter(|_| command.operation.answer_limit() > 0);
        let expected = node.map_or(0, |node| node.cost_of(&command).returned_values);
        let begun = Instant::now();
        let mut permit = None;
        if ResponsePermit::is_needed(expected) {
            // An outcome may keep a value that the write has replaced, so it must not wait for
            // memory: all calls could do that at once.
            let why = "too many large replies are waiting for other shards; nothing was applied; \
                       try again";
            let reserved = Box::pin(timeout(ctx.timeout / 2, self.reserve(expected, stream))).await;
            permit = reserved.map_err(|_| Error::ResourceExhausted(why.into()))?;
        }
        let applied = self.frontend.cache.write(command, ctx.remaining(begun)).await?;
        if applied.outcome == Outcome::Rejected(Rejection::NoKeyspace) {
            return Err(Rejection::NoKeyspace.into());
        }
        let bytes = applied.outcome.value_bytes();
        if permit.is_none() || bytes > expected {
            // Nobody may hold memory while waiting for more.
            drop(permit);
            permit = self.reserve(bytes, stream).await;
        }
        Ok((encode_applied(&applied), permit))
    }

    async fn read(&self, read: pb::Read, stream: &ReplyStream, ctx: Ctx) -> Result<EncodedResult> {
        let overflow = if read.defers { Overflow::Defer } else { Overflow::Refuse };
        let mut left = read.value_bytes as usize;
        let mut work = WorkQuota::for_caller(&self.admission.work, read.offered_bytes);
        let weight = read.reads.len() * ITEM_BYTES;
        let group = offload(weight, || group_of(read))?;
        let done = self.frontend.execute_in_turn(group, &mut left, overflow, &mut work, ctx).await;
        let bytes = done.as_ref().map_or(0, BatchResult::memory_bytes);
        // If reads were deferred, the caller keeps these values while it asks for the rest. So it
        // must have twice the memory now, because it must not wait for memory while it holds some.
        let has_more = done.as_ref().is_ok_and(|done| !done.deferred.is_empty());
        drop(work.check_reply(|| if has_more { 2 * bytes } else { bytes }));
        if let Some(needed_bytes) = work.caller_needs() {
            return Ok((encode(&pb::ReadAnswer { needed_bytes, ..Default::default() }), None));
        }
        let (done, permit) = (done?, self.permit_for(bytes, &mut work, stream).await);
        Ok((offload(weight + 4 * bytes, || read_answer(done, left)), permit))
    }

    /// The permit for a reply of `bytes`: that of `work` if it is large enough, or else a new one.
    async fn permit_for(
        &self,
        bytes: usize,
        work: &mut WorkQuota,
        stream: &ReplyStream,
    ) -> Option<ResponsePermit> {
        let is_covered = work.covers(bytes);
        match work.take_permit().filter(|_| is_covered) {
            Some(permit) => Some(permit),
            None => self.reserve(bytes, stream).await,
        }
    }

    /// Executes any call other than a plain read or write.
    async fn answer(
        &self,
        request: Request,
        write_number: Option<WriteNumber>,
        stream: &ReplyStream,
        ctx: Ctx,
    ) -> Result<EncodedResult> {
        let Self { router, frontend, .. } = self;
        let answer = match request {
            Request::Write(_) | Request::Read(_) => return Err(unreadable("it has two kinds")),
            Request::Heads(read) => frontend.answer_heads(read, ctx).await?,
            Request::Claim(read) => frontend.answer_claim(read, ctx).await?,
            Request::Changes(read) => {
                let changes = self.stopping.run_until_cancelled(frontend.changes_for(&read, ctx));
                let changes = changes.await.ok_or(Error::Shutdown)??;
                return Ok(self.changes(&changes, read.keys_only, stream).await);
            }
            Request::LastChanges(read) => match router.last_changes_for(&read, ctx).await? {
                Some(changes) => return Ok(self.changes(&changes, read.keys_only, stream).await),
                None => Bytes::new(),
            },
            Request::Report(asked) if asked.only_clock => encode(&router.clock_report(ctx).await?),
            Request::Report(asked) => self.report(asked.with_reads, ctx).await?,
            Request::Outcome(asked) => {
                let outcome = self.stopping.run_until_cancelled(router.answer_outcome(asked, ctx));
                outcome.await.ok_or(Error::Shutdown)??
            }
            Request::Sessions(asked) => router.answer_sessions(asked.used, ctx).await?,
            Request::RunOnLeader(commands) | Request::RunChecked(commands) => {
                let TxnResult { revision, answer } =
                    frontend.cache.run_on_leader(commands, write_number, ctx).await?;
                encode(&pb::Ran { revision, answer })
            }
            Request::Redis(command) => {
                let run = router.run_redis.get().ok_or_else(|| {
                    Error::Unavailable("the node serves no Redis clients; give it a port".into())
                })?;
                let mut work = WorkQuota::for_caller(&self.admission.work, command.offered_bytes);
                let connection = Arc::clone(&stream.connection);
                let answer = run(command, write_number, connection, &mut work, ctx).await;
                debug_assert!(
                    work.caller_needs().is_none()
                        || !answer.as_ref().is_ok_and(|answer| answer.revision > 0),
                    "a command has written, and its caller is told to send it again"
                );
                let answer = match work.caller_needs() {
                    Some(needed_bytes) => pb::RedisAnswer { needed_bytes, ..Default::default() },
                    None => answer?,
                };
                let bytes = answer.encoded_len();
                let permit = self.permit_for(bytes, &mut work, stream).await;
                return Ok((offload(bytes, move || encode(&answer)), permit));
            }
            Request::Words(pb::Words { from, words, .. }) => {
                let unknown = || Error::Unavailable("the node does not know these words".into());
                let words = router.host.answer_redis(from, &words).ok_or_else(unknown)?;
                encode(&pb::Words { words, ..Default::default() })
            }
            Request::Publish(pb::Words { from, words, tags }) => {
                let mut words = words.into_iter();
                let next = || Some(Published { channel: words.next()?, message: words.next()? });
                let messages = with_tags(std::iter::from_fn(next), &tags);
                let call = MessageCall { purpose: Purpose::Deliver, messages };
                router.host.answer_messages(from, call).await?;
                Bytes::new()
            }
            Request::LearnFrom(shard) => {
                router.learn_from(shard, ctx).await.map(|()| Bytes::new())?
            }
            Request::FinishUpgrade(_) => {
                self.cluster.finish_upgrade(ctx).await.map(|()| Bytes::new())?
            }
        };
        let permit = self.reserve(answer.len(), stream).await;
        Ok((answer, permit))
    }

    /// Encodes the changes for a watch, with a permit for their values.
    async fn changes(
        &self,
        changes: &Changes,
        keys_only: bool,
        stream: &ReplyStream,
    ) -> EncodedResult {
        let bytes = |change: &KeyChange| change.after().map_or(0, |after| after.value.len());
        let bytes = if keys_only { 0 } else { changes.changes.iter().map(bytes).sum() };
        let permit = self.reserve(bytes, stream).await;
        (changes_answer(changes, keys_only), permit)
    }

    /// Encodes this shard's status report. It is *confirmed* if a quorum was reached within half of
    /// the timeout. `with_reads` adds the hits and misses.
    async fn report(&self, with_reads: bool, ctx: Ctx) -> Result<Bytes> {
        let (begun, half) = (Instant::now(), Ctx::within(ctx.timeout / 2));
        let has_leader = self.router.node()?.live_leader().is_some();
        let is_confirmed = has_leader && self.router.catch_up(half).await.is_ok();
        let mut report = self.router.report(is_confirmed)?;
        if !is_confirmed && report.problem.is_empty() {
            report.problem = "no majority of its nodes is reachable".into();
        }
        report.http_port = self.frontend.metrics.last_hour.http_port().into();
        if with_reads {
            let reads = self.cluster.reads(half.remaining(begun)).await;
            add_reads(&mut report, reads);
        }
        Ok(encode(&report))
    }
}

impl Frontend {
    /// The changes that another node asks for.
    async fn changes_for(&self, read: &pb::ReadChanges, ctx: Ctx) -> Result<Changes> {
        let ranges = ranges_of(read);
        match read.after.map(position_of) {
            Some(after) => {
                let wait = Duration::from_millis(read.wait_ms).min(ctx.timeout);
                self.resume_watch(ranges, after, wait, ctx).next().await
            }
            None => self.present_position(&ranges, ctx).await,
        }
    }
}
