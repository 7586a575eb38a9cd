//! Sends Raft's messages to the other members: openraft's network on the peer protocol.
//!
//! # Flow
//! openraft asks for one [`PeerNetwork`] for each member and kind of traffic. Entries travel in a
//! stream that openraft opens. All heartbeats to a member share one stream. Votes and leader
//! transfers are single calls. A snapshot is a stream of blocks.
//!
//! Each *frame*, an append or a heartbeat, also carries the leader's clock and the state of its
//! quorum. The answers bring back access hints and fingerprints of the state (`divergence`).
//!
//! The leader *forces* a purge of its log when it can no longer wait for slow members. A member
//! that lacks the entries to be purged is *too far behind*: its stream fails, and it gets a
//! snapshot.
//!
//! # Invariants
//! - Each request is counted before it leaves, and each answer belongs to one request (`acks`).
//! - A vote or an acknowledgement counts only from the node that was asked, not from a copy of its
//!   data.
//! - openraft sees an acknowledgement only once every holder of a read lease has the entry.
//!
//! # Not here
//! The receiving half (`node::peer_port`), and all calls that are not part of Raft
//! (`peers::client`).

use std::{
    future::Future,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    task::Poll,
    time::Duration,
};

use futures::{FutureExt, Stream, StreamExt, TryStreamExt, stream};
use openraft::{
    OptionalSend, RaftNetworkFactory,
    async_runtime::WatchReceiver as _,
    base::{BoxFuture, BoxStream},
    errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable},
    network::{RPCOption, RaftNetworkV2},
    raft::{
        AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest,
        TransferLeaderResponse, VoteRequest, VoteResponse,
    },
};
use parking_lot::Mutex;
use tokio::{
    sync::mpsc,
    time::{Instant, sleep, timeout, timeout_at},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, transport::Channel};
use uuid::Uuid;

use super::{
    access_hints::{AccessHints, MAX_ACCESS_HINTS},
    commit_news::CommitNews,
};
use crate::{
    proto::raft::{self as pb, peer_client::PeerClient},
    raft::{
        convert,
        peers::{Peers, TrafficClass, handshake::MemberCapabilities},
        reads::{
            acks::{Acks, Unanswered, quorum_silence},
            freshness::quorum_age,
            leases::grantor::Grantor,
        },
        storage::{
            snapshot_transfers::SnapshotTransfers,
            state_machine::{
                OnSnapshot, RaftSnapshot, SharedState, SnapshotEvent, SnapshotEventKind,
                membership_of,
            },
        },
        types::{Metrics, PeerNode, TypeConfig, Vote},
    },
    store::{SnapshotFile, is_read_replica},
    threshold,
};

/// The shortest timeout of a vote, or of opening a stream. A connection may have to be made first.
const MIN_CALL_TIMEOUT: Duration = Duration::from_millis(500);
threshold! {
    /// Blocks of a snapshot that are read ahead of the network.
    const SNAPSHOT_BLOCKS_AHEAD = 4, at least 1;
}
/// The failure of a snapshot transfer is logged if it has taken longer.
const LONG_TRANSFER: Duration = Duration::from_secs(1);
/// Heartbeats that a member may leave unanswered before its stream is reopened.
const MAX_UNANSWERED: usize = 64;

threshold! {
    /// Acknowledgements of one member that may wait for the holders of read leases.
    const MAX_HELD_BACK = 256, at least 2;
}

/// openraft's metrics, in a cell because openraft is built after its network.
pub(crate) type MetricsCell = Arc<OnceLock<Metrics>>;

/// What the messages to all members need.
#[derive(Clone)]
pub(crate) struct NetworkContext {
    pub(crate) peers: Arc<Peers>,
    /// Collects the hints that followers send.
    pub(crate) access_hints: Arc<AccessHints>,
    /// Filled once openraft is built.
    pub(crate) metrics_cell: MetricsCell,
    /// Records the members' answers, which prove the leader's lease.
    pub(crate) acks: Arc<Acks>,
    /// The read leases that this node has granted.
    pub(crate) grantor: Arc<Grantor>,
    /// Briefly holds back requests that only announce a commit.
    pub(crate) commit_news: Arc<CommitNews>,
    /// The replicated state, for its applied index and its fingerprints.
    pub(crate) state: Arc<SharedState>,
    /// Called after a snapshot was sent.
    pub(crate) on_snapshot: OnSnapshot,
    /// Tracks the receivers of snapshots, and forced purges.
    pub(crate) transfers: Arc<SnapshotTransfers>,
    /// See [`Node::refuses_writes`](crate::raft::node::Node::refuses_writes).
    pub(crate) majority_full: Arc<AtomicBool>,
    /// Whether a quorum of the voters is caught up (`lag`).
    pub(crate) quorum_caught_up: Arc<AtomicBool>,
}

impl NetworkContext {
    /// Checks a frame that is about to leave.
    fn assert_may_leave(&self, frame: &pb::AppendRequest) {
        debug_assert!(
            frame.leader_commit.as_ref().is_none_or(|last| last.index < self.acks.announced()),
            "a member learns of a commit that read indexes do not cover"
        );
        debug_assert!(
            frame.clock_ms == 0 || self.peers.clock().is_settled(),
            "a member hears a clock that no committed entry has used"
        );
    }
}

/// Makes a [`PeerNetwork`] for each target and kind of traffic.
pub(crate) struct NetworkFactory(Arc<NetworkContext>);

impl NetworkFactory {
    pub(crate) fn new(context: NetworkContext) -> Self {
        Self(Arc::new(context))
    }

    fn network(&self, target: u64, node: &PeerNode, class: TrafficClass) -> PeerNetwork {
        let is_replica = is_read_replica(Uuid::from_bytes(node.incarnation));
        let class = if is_replica && class != TrafficClass::Control {
            TrafficClass::Replica
        } else {
            class
        };
        PeerNetwork {
            context: self.0.clone(),
            target,
            name: node.name.clone(),
            class,
            heartbeats: Mutex::default(),
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for NetworkFactory {
    type Network = PeerNetwork;

    async fn new_client(&mut self, target: u64, node: &PeerNode) -> PeerNetwork {
        self.network(target, node, TrafficClass::Append)
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &PeerNode) -> PeerNetwork {
        self.network(target, node, TrafficClass::Control)
    }

    async fn new_snapshot_client(&mut self, target: u64, node: &PeerNode) -> PeerNetwork {
        self.network(target, node, TrafficClass::Snapshot)
    }
}

/// The connection to one member for one class of traffic.
pub(crate) struct PeerNetwork {
    context: Arc<NetworkContext>,
    target: u64,
    name: String,
    class: TrafficClass,
    /// Never locked. It is here because openraft needs a network that is `Sync`, and tonic's
    /// streams are not.
    heartbeats: Mutex<Option<Box<Heartbeats>>>,
}

/// The stream that all heartbeats to a member share.
///
/// openraft asks for a stream for each heartbeat. Opening a stream costs more than the message.
struct Heartbeats {
    frames: FrameBuilder,
    requests: mpsc::Sender<pb::AppendRequest>,
    answers: Answers,
}

/// A member's answers to one stream, in the order of the requests.
///
/// The outer error is a failed call, and the inner one Raft's rejection: a conflict or a higher
/// vote. `Ok(Ok(Some(last)))` acknowledges the log up to `last`.
type Answers = BoxStream<'static, Result<AppendResult<TypeConfig>, RpcError>>;

/// Builds the frames of one stream.
struct FrameBuilder {
    context: Arc<NetworkContext>,
    /// Only for the first frame.
    header: Option<pb::PeerHeader>,
    unanswered: Unanswered,
    /// The member, if the frames are heartbeats.
    heartbeats_to: Option<u64>,
}

impl FrameBuilder {
    /// Builds a frame with this moment's clock and age of the leader's data.
    fn next(&mut self, request: AppendEntriesRequest<TypeConfig>) -> pb::AppendRequest {
        let NetworkContext { peers, metrics_cell, acks, state, majority_full, .. } = &*self.context;
        let clock_ms = peers.clock().announce().map_or(0, |clock| clock.0);
        let date_ahead_ms = peers.clock().date_ahead_ms();
        let (age, silence) = metrics_cell.get().map_or((None, None), |metrics| {
            let metrics = metrics.borrow_watched();
            (quorum_age(&metrics, acks), quorum_silence(&metrics))
        });
        let millis = |time: Duration| u32::try_from(time.as_millis()).unwrap_or(u32::MAX);
        acks.announce(request.leader_commit.as_ref().map_or(0, |last| last.index + 1));
        // Read after the age, so that it covers every write that was acknowledged by then. Members
        // acknowledge the writes of their clients, too, once they know that these are committed.
        let acknowledged_index = state.applied().max(acks.announced()).saturating_sub(1);
        self.unanswered.sent(request.vote.leader_id.term);
        let round_trip_us = self.heartbeats_to.and_then(|member| {
            let metrics = metrics_cell.get()?.borrow_watched();
            let configs = metrics.membership_config.membership().get_joint_config();
            peers.round_trips().lead(metrics.id, configs, member)
        });
        let request = convert::append_to_pb(request, self.header.take());
        let refuses_writes = majority_full.load(Ordering::Relaxed);
        // Frames with entries reach a slow member too late for this.
        let quorum_caught_up =
            self.heartbeats_to.map(|_| self.context.quorum_caught_up.load(Ordering::Relaxed));
        pb::AppendRequest {
            clock_ms,
            date_ahead_ms,
            quorum_age_ms: age.map(millis),
            quorum_silence_ms: silence.map_or(u32::MAX, millis),
            acknowledged_index,
            refuses_writes,
            round_trip_us,
            quorum_caught_up,
            ..request
        }
    }
}

type RpcError = RPCError<TypeConfig>;

/// Reports a failed call as `Unreachable`, so that openraft backs off before it retries.
fn unreachable(why: impl ToString) -> RpcError {
    RPCError::Unreachable(Unreachable::from_string(why))
}

/// Converts a failed call, and drops the connection if it leads to the wrong node.
fn refused(peers: &Peers, name: &str, status: &Status) -> RpcError {
    peers.note_refusal(name, status);
    unreachable(format!("{:?}: {}", status.code(), status.message()))
}

fn call_timeout(option: &RPCOption) -> Duration {
    option.soft_ttl().max(MIN_CALL_TIMEOUT)
}

fn malformed_reply(error: &convert::Malformed) -> RpcError {
    RPCError::Network(NetworkError::new(error))
}

/// Ends a stream after its first error. openraft reads a closed stream to its end, and no reply may
/// count after a wrong sender or a malformed reply.
fn end_after_error(mut answers: Answers) -> Answers {
    let mut has_failed = false;
    let answers = stream::poll_fn(move |context| {
        if has_failed {
            return Poll::Ready(None);
        }
        let answer = answers.poll_next_unpin(context);
        has_failed = matches!(answer, Poll::Ready(Some(Err(_))));
        answer
    });
    answers.boxed()
}

impl Heartbeats {
    /// Waits for the answer to the last request. From `late` on, the answer to an earlier request
    /// will do.
    ///
    /// So heartbeats keep their interval on a slow network. With one heartbeat at a time, the lease
    /// would have to last two round trips. Reads do not rely on openraft's times (`acks`).
    async fn last_answer(&mut self, late: Instant) -> Result<AppendResult<TypeConfig>, RpcError> {
        let mut earlier = None;
        loop {
            let answer = match earlier {
                None => self.answers.next().await,
                Some(earlier) => match timeout_at(late, self.answers.next()).await {
                    Ok(answer) => answer,
                    Err(_) => return Ok(earlier),
                },
            };
            let answer =
                answer.unwrap_or_else(|| Err(unreachable("the heartbeat stream has ended")))?;
            if answer.is_err() || self.frames.unanswered.count() == 0 {
                return Ok(answer);
            }
            earlier = Some(answer);
        }
    }
}

impl PeerNetwork {
    /// A copy of this network without its stream of heartbeats.
    fn clone_without_stream(&self) -> Self {
        let (context, name) = (self.context.clone(), self.name.clone());
        Self { context, target: self.target, name, class: self.class, heartbeats: Mutex::default() }
    }

    fn client(&self, class: TrafficClass) -> Result<PeerClient<Channel>, RpcError> {
        self.context.peers.client(&self.name, class).map_err(unreachable)
    }

    /// A builder for the frames of a new stream.
    fn frames(&self) -> FrameBuilder {
        let (context, target) = (self.context.clone(), self.target);
        let header = Some(context.peers.header(target));
        let unanswered = Unanswered::new(context.acks.clone(), target);
        let heartbeats_to = (self.class == TrafficClass::Control).then_some(target);
        FrameBuilder { context, header, unanswered, heartbeats_to }
    }

    /// Opens a stream of appends, and checks and records each answer. `previous` is the index
    /// before the first entry; `None` for heartbeats.
    ///
    /// On a slow link, a new stream of entries waits behind the data of the previous stream, and
    /// each retry would add to that data. So opening a stream of entries has no timeout, unless the
    /// member is too far behind.
    async fn open(
        &self,
        requests: impl Stream<Item = pb::AppendRequest> + Send + 'static,
        unanswered: Unanswered,
        previous: Option<u64>,
        option: &RPCOption,
    ) -> Result<Answers, RpcError> {
        let checked = cfg!(debug_assertions).then(|| self.context.clone());
        let requests = requests.inspect(move |frame| {
            if let Some(context) = &checked {
                context.assert_may_leave(frame);
            }
        });
        let late = async {
            sleep(call_timeout(option)).await;
            if let Some(previous) = previous {
                let matched = AtomicU64::new(previous);
                self.context.transfers.until_too_far_behind(&matched).await;
            }
        };
        let call = self.context.peers.append(&self.name, self.class, requests);
        let answers = self.call_until(late, call.map_err(unreachable)?).await?;
        let (context, target, name) = (self.context.clone(), self.target, self.name.clone());
        let (mut first, is_heartbeat) = (true, self.class == TrafficClass::Control);
        let answers = answers.map(move |answer| {
            let mut answer = answer.map_err(|status| refused(&context.peers, &name, &status))?;
            if std::mem::take(&mut first) {
                context.peers.check_answer(target, answer.from.take()).map_err(unreachable)?;
                let capabilities = MemberCapabilities {
                    feature_level: answer.feature_level,
                    memory_limit_bytes: answer.memory_limit_bytes,
                };
                context.peers.boots().record_capabilities(target, capabilities);
            }
            answer
                .access_hints
                .iter()
                .take(MAX_ACCESS_HINTS)
                .for_each(|hint| context.access_hints.note(*hint));
            if let Some(metrics) = answer.state_hash.and(context.metrics_cell.get()) {
                let term = metrics.borrow_watched().current_term;
                context.state.comparison().compare(term, target, answer.state_hash, answer.digest);
            }
            let result = convert::append_result_from_pb(answer).map_err(|e| malformed_reply(&e))?;
            let sent = unanswered.answered(!matches!(result, Err(AppendError::HigherVote(_))));
            debug_assert!(sent.is_some(), "an answer belongs to no request that was counted");
            if let Some(sent) = sent.filter(|_| is_heartbeat) {
                context.peers.round_trips().record(target, sent.elapsed());
            }
            Ok(result)
        });
        Ok(end_after_error(answers.boxed()))
    }

    /// Fails a stream of entries that delays a forced purge. Its first entry follows `previous`.
    fn end_if_too_far_behind(&self, previous: u64, mut answers: Answers) -> Answers {
        let matched = Arc::new(AtomicU64::new(previous));
        let (transfers, watched) = (self.context.transfers.clone(), matched.clone());
        let mut behind =
            async move { transfers.until_too_far_behind(&watched).await }.boxed().fuse();
        let answers = stream::poll_fn(move |context| {
            if behind.poll_unpin(context).is_ready() {
                return Poll::Ready(Some(Err(unreachable("the member is too far behind"))));
            }
            let answer = answers.poll_next_unpin(context);
            if let Poll::Ready(Some(Ok(Ok(Some(last))))) = &answer {
                matched.fetch_max(last.index, Ordering::Relaxed);
            }
            answer
        });
        answers.boxed()
    }

    /// Holds back acknowledgements until every holder of a read lease has the entries.
    fn hold_back(&self, term: u64, answers: Answers) -> Answers {
        let (grantor, target) = (self.context.grantor.clone(), self.target);
        if !grantor.is_enabled() {
            return answers;
        }
        // Each answer that is held back has a clone.
        #[cfg(debug_assertions)]
        let held = Arc::new(());
        let released = answers.map(move |answer| {
            #[cfg(debug_assertions)]
            let held = Arc::clone(&held);
            let grantor = grantor.clone();
            async move {
                if let Ok(Ok(Some(last))) = &answer {
                    grantor.release(term, target, last.index).await;
                    #[cfg(debug_assertions)]
                    MAX_HELD_BACK.note_if(|| Arc::strong_count(&held) > MAX_HELD_BACK.get());
                }
                answer
            }
        });
        released.buffered(MAX_HELD_BACK.get()).boxed()
    }

    /// Sends a heartbeat and returns its answer.
    ///
    /// The caller drops this future after one heartbeat interval. The stream stays open, and a late
    /// answer still counts: the next heartbeat reads it first.
    async fn heartbeat(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        option: &RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RpcError> {
        let sent = match self.heartbeats() {
            Some(open) if open.frames.unanswered.count() < MAX_UNANSWERED => {
                let frame = open.frames.next(request);
                open.requests.try_send(frame).is_ok()
            }
            Some(_) => false,
            None => {
                let mut frames = self.frames();
                let (requests, queue) = mpsc::channel(MAX_UNANSWERED);
                let sent = requests.try_send(frames.next(request)).is_ok();
                // Reading the answers opens the stream. So it opens even if that takes longer than
                // the caller waits for this heartbeat.
                let (clone_without_stream, unanswered) =
                    (self.clone_without_stream(), frames.unanswered.clone());
                let option = option.clone();
                let opening = async move {
                    clone_without_stream
                        .open(ReceiverStream::new(queue), unanswered, None, &option)
                        .await
                };
                let answers = stream::once(opening).try_flatten().boxed();
                *self.heartbeats() = Some(Box::new(Heartbeats { frames, requests, answers }));
                sent
            }
        };
        let result = match self.heartbeats() {
            Some(open) if sent => open.last_answer(Instant::now() + option.soft_ttl()).await,
            _ => Err(unreachable("the member leaves too many heartbeats unanswered")),
        };
        // The member ends the stream after a refusal.
        if !matches!(result, Ok(Ok(_))) {
            *self.heartbeats() = None;
        }
        result
    }

    fn heartbeats(&mut self) -> &mut Option<Box<Heartbeats>> {
        self.heartbeats.get_mut()
    }

    /// Ends this node's leader lease in the terms below `term`, and waits until no follower holds a
    /// read lease of this node.
    async fn end_leases_below(&self, term: u64) {
        self.context.acks.end_leases_below(term);
        self.context.grantor.end_below(term).await;
    }

    /// The client and the message for a vote or a pre-vote. Sends nothing.
    fn prepare_vote_call(
        &self,
        request: &VoteRequest<TypeConfig>,
    ) -> Result<(PeerClient<Channel>, pb::VoteRequest), RpcError> {
        let message = convert::vote_request_to_pb(request, self.context.peers.header(self.target));
        Ok((self.client(TrafficClass::Control)?, message))
    }

    /// Checks the sender of a vote response, and decodes the response.
    fn decode_vote_response(
        &self,
        mut answer: pb::VoteResponse,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        self.context.peers.check_answer(self.target, answer.from.take()).map_err(unreachable)?;
        convert::vote_response_from_pb(answer).map_err(|e| malformed_reply(&e))
    }

    /// The response to a call, unless the call's timeout passes first.
    async fn call_with_timeout<T>(
        &self,
        option: &RPCOption,
        call: impl Future<Output = Result<tonic::Response<T>, Status>>,
    ) -> Result<T, RpcError> {
        self.call_until(sleep(call_timeout(option)), call).await
    }

    /// The response to a call, unless `late` is ready first.
    async fn call_until<T>(
        &self,
        late: impl Future<Output = ()>,
        call: impl Future<Output = Result<tonic::Response<T>, Status>>,
    ) -> Result<T, RpcError> {
        tokio::select! {
            biased;
            response = call => match response {
                Ok(response) => Ok(response.into_inner()),
                Err(status) => Err(refused(&self.context.peers, &self.name, &status)),
            },
            () = late => Err(unreachable("the member did not respond in time")),
        }
    }
}

impl RaftNetworkV2<TypeConfig> for PeerNetwork {
    type SnapshotData = SnapshotFile;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RpcError> {
        let mut answers = self.stream_append(stream::iter([request]), option).await?;
        match answers.next().await {
            Some(answer) => answer,
            None => Err(unreachable("the append stream ended without an answer")),
        }
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendResult<TypeConfig>, RpcError>>, RpcError>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        Box::pin(async move {
            let mut input = input;
            if self.class == TrafficClass::Control {
                let Some(request) = input.next().await else { return Ok(stream::empty().boxed()) };
                // openraft sends the next heartbeat only after this call has ended.
                let answer = timeout(option.hard_ttl(), self.heartbeat(request, &option)).await;
                let answer = answer.map_err(|_| unreachable("the heartbeat's reply is late"))??;
                return Ok(stream::once(std::future::ready(Ok(answer))).boxed());
            }
            let Some(first) = input.next().await else { return Ok(stream::empty().boxed()) };
            let mut frames = self.frames();
            let (unanswered, term) = (frames.unanswered.clone(), first.vote.leader_id.term);
            let previous = first.prev_log_id.map_or(0, |previous| previous.index);
            // openraft also tells a member of commits while it gets a snapshot. Such a stream must
            // not fail as too far behind: openraft's backoff would delay the entries after the
            // snapshot, until these are purged too.
            let only_commits =
                first.entries.is_empty() && self.context.transfers.is_too_far_behind(previous);
            let requests = stream::iter([first]).chain(self.context.commit_news.join(input));
            let requests = requests.map(move |request| {
                // `hold_back` does not hold the acknowledgements of an earlier term.
                debug_assert_eq!(request.vote.leader_id.term, term, "a stream outlives its term");
                frames.next(request)
            });
            let mut answers = self.open(requests, unanswered, Some(previous), &option).await?;
            if !only_commits {
                answers = end_after_error(self.end_if_too_far_behind(previous, answers));
            }
            answers = self.hold_back(term, answers);
            if cfg!(debug_assertions) {
                let grantor = self.context.grantor.clone();
                let checked = answers.inspect(move |answer| {
                    if let Ok(Ok(Some(last))) = answer {
                        grantor.assert_released(term, last.index);
                    }
                });
                answers = checked.boxed();
            }
            Ok(answers)
        })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        // A former leader's campaign releases the voters from their promise, as a transfer does.
        self.end_leases_below(request.vote.leader_id.term).await;
        let (mut client, message) = self.prepare_vote_call(&request)?;
        self.decode_vote_response(self.call_with_timeout(&option, client.vote(message)).await?)
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        let (mut client, message) = self.prepare_vote_call(&request)?;
        self.decode_vote_response(self.call_with_timeout(&option, client.pre_vote(message)).await?)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: RaftSnapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let unreachable = |why: String| StreamingError::Unreachable(Unreachable::from_string(why));
        let peers = &self.context.peers;
        let mut client = peers.client(&self.name, self.class).map_err(unreachable)?;
        let last = snapshot.meta.last_log_id.as_ref().map_or(0, |last| last.index);
        let _running = self.context.transfers.begin(self.target, last);
        let (membership_at, membership) = membership_of(&snapshot.meta);
        let head = pb::SnapshotHead {
            header: Some(peers.header(self.target)),
            vote: Some(convert::vote_to_pb(&vote)),
            last: snapshot.meta.last_log_id.as_ref().map(convert::log_id_to_pb),
            membership_id: membership_at
                .map(|at| convert::log_id_to_pb(&convert::from_position(at))),
            membership,
        };
        let (begun, bytes) = (Instant::now(), snapshot.snapshot.size());
        let (tx, rx) = mpsc::channel(SNAPSHOT_BLOCKS_AHEAD.get());
        let reader =
            tokio::task::spawn_blocking(move || send_blocks(head, &snapshot.snapshot, &tx));
        // No time limit: the connection to a dead member ends (`peers`), and a slow one may take
        // its time.
        let answer = tokio::select! {
            answer = client.snapshot(ReceiverStream::new(rx)) => answer,
            closed = cancel => return Err(StreamingError::Closed(closed)),
        };
        let read = reader.await.map_err(|e| StreamingError::Network(NetworkError::new(&e)))?;
        if let Err(error) = read {
            // The local file is damaged. That cause must not be hidden by the receiver's complaint.
            return Err(StreamingError::Network(NetworkError::new(&error)));
        }
        let answer = answer.map_err(|status| {
            peers.note_refusal(&self.name, &status);
            // A member that is down fails at once, again and again.
            if begun.elapsed() > LONG_TRANSFER {
                let (node, error) = (&self.name, status.message());
                tracing::warn!(node, error, "the transfer of a snapshot failed, and starts over");
            }
            unreachable(format!("{:?}: {}", status.code(), status.message()))
        })?;
        let answer = answer.into_inner();
        peers
            .check_answer(self.target, answer.from)
            .map_err(unreachable)
            .map_err(|error| unreachable(error.to_string()))?;
        let vote = convert::vote_from_pb(answer.vote)
            .map_err(|e| StreamingError::Network(NetworkError::new(&e)))?;
        self.context.transfers.arrived(self.target);
        // The simulation fails on this warning. It is no assertion, because a very long log may be
        // purged legitimately.
        if cfg!(debug_assertions) && self.context.transfers.is_purged_early(last) {
            tracing::warn!(last, "the entries after a snapshot were purged during its transfer");
        }
        let kind = SnapshotEventKind::Sent(self.name.clone());
        (self.context.on_snapshot)(SnapshotEvent { kind, bytes, duration: begun.elapsed() });
        Ok(SnapshotResponse::new(vote))
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RpcError> {
        // This message releases the voters from the promise that all leases rest on.
        self.end_leases_below(request.from_leader().leader_id.term + 1).await;
        let mut client = self.client(TrafficClass::Control)?;
        let message = pb::TimeoutNowRequest {
            header: Some(self.context.peers.header(self.target)),
            from_leader: Some(convert::vote_to_pb(request.from_leader())),
            to: *request.to_node_id(),
            last_log: request.last_log_id().map(convert::log_id_to_pb),
        };
        let answer = self.call_with_timeout(&option, client.timeout_now(message)).await?;
        if answer.refused.is_empty() {
            Ok(Ok(()))
        } else {
            Err(unreachable(format!(
                "the member refused to take over leadership: {}",
                answer.refused
            )))
        }
    }
}

/// Sends a snapshot's blocks into the stream. Ends early, without an error, if the stream does.
fn send_blocks(
    head: pb::SnapshotHead,
    file: &SnapshotFile,
    tx: &mpsc::Sender<pb::SnapshotChunk>,
) -> Result<(), crate::store::StoreError> {
    use pb::snapshot_chunk::Chunk;
    let send = |chunk| tx.blocking_send(pb::SnapshotChunk { chunk: Some(chunk) }).is_ok();
    if !send(Chunk::Head(head)) {
        return Ok(());
    }
    for block in file.raw_blocks() {
        SNAPSHOT_BLOCKS_AHEAD.note_if(|| tx.capacity() == 0);
        if !send(Chunk::Block(block?)) {
            return Ok(());
        }
    }
    let end = file.end();
    send(Chunk::End(pb::SnapshotEnd {
        blocks: end.blocks,
        crc32c: end.checksum,
        uncompressed: end.uncompressed,
    }));
    Ok(())
}

#[cfg(test)]
impl NetworkContext {
    /// The context of a node that has just started.
    pub(crate) fn started(peers: Arc<Peers>) -> Self {
        Self {
            peers,
            access_hints: Arc::new(AccessHints::new()),
            metrics_cell: MetricsCell::default(),
            acks: Arc::new(Acks::default()),
            grantor: Arc::new(Grantor::new(false)),
            commit_news: Arc::default(),
            state: SharedState::new(),
            on_snapshot: Arc::new(|_| ()),
            transfers: Arc::new(SnapshotTransfers::default()),
            majority_full: Arc::default(),
            quorum_caught_up: Arc::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;
    use crate::{
        net::TableResolver,
        raft::{
            lease_rules::{Leading, Sequence},
            peers::LocalNode,
        },
        time::{Clock, SystemClock},
    };

    fn context() -> NetworkContext {
        let local_node = LocalNode {
            name: "0".into(),
            incarnation: uuid::Uuid::nil(),
            raft_id: 1,
            boot_counter: 1,
            nonce: 1,
            client_address: String::new(),
            memory_limit_bytes: 0,
            seeds: Vec::new(),
        };
        let clock: Arc<dyn Clock> = Arc::new(SystemClock::new());
        let directory = Arc::new(BTreeMap::<String, String>::new());
        NetworkContext::started(Peers::new(
            local_node,
            clock,
            directory,
            Arc::new(TableResolver::new()),
        ))
    }

    #[tokio::test]
    async fn a_forced_purge_ends_only_the_streams_that_delay_it() {
        let context = context();
        let transfers = context.transfers.clone();
        let member = NetworkFactory::new(context).new_client(2, &PeerNode::default()).await;
        let [mut slow, mut fast] = [9, 10].map(|index| {
            let acknowledged = stream::iter([Ok(Ok(Some(convert::log_id(1, index))))]);
            member.end_if_too_far_behind(3, acknowledged.chain(stream::pending()).boxed())
        });
        transfers.purge_wanted(10);
        for answers in [&mut slow, &mut fast] {
            assert!(answers.next().await.unwrap().is_ok());
            assert!(answers.next().now_or_never().is_none(), "the purge may wait");
        }
        transfers.force_purge();
        assert!(slow.next().await.unwrap().is_err());
        assert!(fast.next().now_or_never().is_none());
    }

    #[tokio::test]
    async fn no_reply_is_read_after_an_error() {
        let answers = stream::iter([Ok(Ok(None)), Err(unreachable("a wrong sender"))]);
        let answers = answers.chain(stream::poll_fn(|_| panic!("the next reply was read")));
        assert_eq!(end_after_error(answers.boxed()).count().await, 2);
    }

    #[tokio::test(start_paused = true)]
    async fn a_former_leader_campaigns_only_after_its_read_leases_have_ended() {
        let (grantor, begun) = (Arc::new(Grantor::new(true)), Instant::now());
        let leading = Leading {
            term: 5,
            until: Duration::from_secs(1),
            committed: 1,
            membership: 0,
            is_joint: false,
            asker_votes: true,
        };
        let lease = grantor.grant(3, Sequence::default(), &leading).unwrap();
        let mut factory = NetworkFactory::new(NetworkContext { grantor, ..context() });
        let mut member = factory.new_client(2, &PeerNode::default()).await;
        let request = VoteRequest::new(Vote::new(7, 1), None);
        let reply = member.vote(request, RPCOption::new(Duration::from_secs(1))).await;
        assert!(reply.is_err(), "the member does not exist");
        assert_eq!(begun.elapsed(), lease.length);
    }

    /// The voters may elect another leader as soon as they have the message.
    #[tokio::test]
    async fn a_leader_transfer_ends_the_lease_before_its_message_leaves() {
        let context = context();
        let acks = context.acks.clone();
        let mut factory = NetworkFactory::new(context);
        let mut leads = openraft::metrics::RaftMetrics::<TypeConfig>::new_initial(1);
        leads.state = openraft::ServerState::Leader;
        leads.current_term = 5;
        leads.last_applied = Some(convert::log_id(5, 7));
        let alone = openraft::Membership::new(
            vec![BTreeSet::from([1])],
            BTreeMap::from([(1, PeerNode::default())]),
        );
        let alone = crate::raft::types::StoredMembership::new(None, alone.unwrap());
        leads.membership_config = Arc::new(alone);
        let read = || acks.read_index(&leads, 8, tokio::time::Instant::now());
        assert_eq!(read(), Some(7));
        let transfer = TransferLeaderRequest::new(Vote::new_committed(5, 1), 2, None);
        let option = RPCOption::new(Duration::from_secs(1));
        let mut member =
            factory.new_client(2, &PeerNode { name: "1".into(), ..PeerNode::default() }).await;
        assert!(
            member.transfer_leader(transfer, option).await.is_err(),
            "the member does not exist"
        );
        assert_eq!(read(), None);
    }
}
