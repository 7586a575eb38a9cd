//! Calls to another member, most of them to the leader.
//!
//! # Flow
//! [`Node::client`](crate::raft::Node::client) gives a [`MemberClient`] for one member. Each method
//! sends one request and waits for the answer until the deadline. The receiver does not pass a
//! request on, except a newcomer's request to join, which may need one more hop to the leader.
//!
//! # Invariants
//! - Every failed call goes through [`Peers::note_refusal`]. It drops a connection that leads to
//!   the wrong node by now.
//! - A forwarded command counts as "not applied" only if the leader refused it before it proposed
//!   anything, or if nothing was sent ([`failed_forward`]). Otherwise its outcome is unknown.
//!
//! # Not here
//! The messages of Raft itself (`network`), and Hello, which must reach nodes that are no members
//! yet (`hello`).

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use openraft::async_runtime::WatchReceiver as _;
use tokio::time::{Instant, timeout_at};
use tonic::{Code, Status};

use super::{
    Peers, TrafficClass,
    connection::{Connection, Streamed},
    membership_request::{self, MembershipRequest},
    messages::{MessageCall, Tagged},
};
use crate::{
    context::WriteDeadline,
    error::{Error, NodeRef, Result},
    history::{Event, Page, Position},
    observe::{Figures, MAX_SAMPLES, Parents, ReadCount},
    proto::{
        Unary,
        raft::{self as pb, peer_client::PeerClient},
    },
    raft::{
        convert,
        lease_rules::{Lease, Sequence},
        peers,
        quorum::Witness,
        transactions::leader_runs::{NumberedTxn, TxnResult},
        types::Metrics,
    },
    state::{self, Applied, WriteNumber},
};

/// A command that a node forwards to the leader.
#[derive(Debug, Clone)]
pub struct EncodedCommand {
    /// The command, as the log has it.
    pub bytes: Bytes,
    /// The trace of its request.
    pub parents: Parents,
    /// Whether its message may wait for a [grant](crate::raft::Node::grant). Not if the command has
    /// one, or if later commands must not overtake it.
    pub may_wait: bool,
}

/// What a [grant](crate::raft::Node::grant) is for, with its bytes.
#[derive(Debug, Clone, Copy)]
pub enum Wanted {
    /// One large command, with the memory of its [`Cost`](crate::state::Cost).
    Command(usize),
    /// A message with other writes.
    Message(usize),
}

/// The permission to send, until it is dropped.
pub type Grant = Box<dyn Send>;

/// The most bytes in a member's figures: an hour of samples, and hits and misses of the most
/// keyspaces.
const MAX_FIGURES_BYTES: usize = 512 * 1024;

/// A client for one other member.
#[derive(Clone, Copy)]
pub struct MemberClient<'a> {
    peers: &'a Peers,
    to: &'a NodeRef,
    /// Gives names to the Raft ids in answers; `None` before this node is a member.
    members: Option<&'a Metrics>,
}

impl<'a> MemberClient<'a> {
    pub(crate) fn new(peers: &'a Peers, to: &'a NodeRef, members: Option<&'a Metrics>) -> Self {
        Self { peers, to, members }
    }

    /// Asks the leader for a read index. With `lease`, the leader's lease is enough; without it, a
    /// quorum confirms the leader. This node counts towards that quorum with `term`, the
    /// [term](crate::raft::Node::saved_term) that it had after the reads began.
    ///
    /// # Errors
    /// `Unavailable` if the member does not lead any more, or does not answer in time.
    pub async fn read_index(&self, lease: bool, term: u64, deadline: Instant) -> Result<u64> {
        self.ask_read_index(lease, term, None, deadline).await.map(|(index, _)| index)
    }

    /// As [`Self::read_index`], but the index covers all writes of a message that ever take effect
    /// (`fences`). `None` if the leader runs release 0.7, which has no fences.
    pub(crate) async fn fence(
        &self,
        message: pb::ForwardId,
        term: u64,
        deadline: Instant,
    ) -> Result<Option<u64>> {
        let (index, has_fenced) = self.ask_read_index(false, term, Some(message), deadline).await?;
        Ok(has_fenced.then_some(index))
    }

    async fn ask_read_index(
        &self,
        lease: bool,
        term: u64,
        fence: Option<pb::ForwardId>,
        deadline: Instant,
    ) -> Result<(u64, bool)> {
        let (header, timeout_ms) = (self.header(), millis_left(deadline));
        let request = pb::ReadIndexRequest { header, timeout_ms, lease, term: Some(term), fence };
        let answer = self.confirm(request, deadline).await?;
        answer
            .read_log
            .map(|id| (id.index, answer.has_fenced))
            .ok_or_else(|| Error::Unavailable(format!("{} answered without a read index", self.to)))
    }

    /// Asks the member for its term.
    pub(crate) async fn term(&self, deadline: Instant) -> Result<Witness> {
        let answer = self.confirm(pb::TermRequest { header: self.header() }, deadline).await?;
        self.peers.check_answer(self.to.id, answer.from).map_err(Error::Unavailable)?;
        Ok(Witness { member: self.to.id, term: answer.term })
    }

    /// Sends a request that confirms reads, on the shared stream of the control connection.
    async fn confirm<Q: Streamed>(&self, request: Q, deadline: Instant) -> Result<Q::Answer> {
        let call = self.connection(TrafficClass::Control)?.call(request, 0);
        self.until(deadline, call).await?.map_err(|status| self.unavailable(&status))
    }

    /// Asks the leader for a read lease. With `returns`, gives the lease back instead.
    pub(crate) async fn read_lease(
        &self,
        Sequence { boot, number }: Sequence,
        returns: bool,
        deadline: Instant,
    ) -> Result<Option<Lease>> {
        let request =
            pb::ReadLeaseRequest { header: self.header(), boot_counter: boot, number, returns };
        let answer = self.ask(TrafficClass::Control, &request, deadline).await?;
        self.peers.check_answer(self.to.id, answer.from).map_err(Error::Unavailable)?;
        Ok(answer.lease.map(|pb::Lease { term, index, membership, length_us }| Lease {
            term,
            index,
            membership,
            length: Duration::from_micros(length_us.into()),
        }))
    }

    /// Waits until the leader has the memory for a write that is due at this time.
    pub(crate) async fn grant(self, wanted: Wanted, due: Instant) -> Result<Grant> {
        let (Wanted::Command(bytes) | Wanted::Message(bytes)) = wanted;
        let request = pb::GrantRequest {
            header: self.header(),
            bytes: bytes.try_into().unwrap_or(u32::MAX),
            is_command: matches!(wanted, Wanted::Command(_)),
            timeout_ms: millis_left(due),
        };
        let channel = self.connection(TrafficClass::Forward)?.channel.clone();
        match self.received(PeerClient::new(channel).grant(request).await) {
            Ok(call) => Ok(Box::new(call)),
            // Release 0.7 takes all writes unasked.
            Err(status) if status.code() == Code::Unimplemented => Ok(Box::new(())),
            Err(status) => Err(self.unavailable(&status)),
        }
    }

    /// Sends encoded commands to the leader in one message. Returns one result for each command.
    /// `answer_bytes` is about what they have together.
    pub async fn forward(
        &self,
        id: pb::ForwardId,
        commands: Vec<EncodedCommand>,
        answer_bytes: usize,
        deadline: WriteDeadline,
    ) -> Vec<Result<Applied>> {
        let count = commands.len();
        let all = |error: Error| vec![Err(error); count];
        let is_traced = commands.iter().any(|command| !command.parents.is_empty());
        let traced = commands.iter().filter(|_| is_traced);
        let request = pb::ForwardRequest {
            id: Some(id),
            header: self.header(),
            traceparents: traced.map(|command| command.parents.traceparent()).collect(),
            commands: commands.into_iter().map(|command| command.bytes).collect(),
            timeout_ms: millis_left(deadline.due),
        };
        let answer = match self.ask_leader(request, answer_bytes, deadline.end).await {
            Ok(answer) => answer,
            Err(error) => return all(error),
        };
        if answer.results.len() != count {
            return all(self.wrong_count(count, answer.results.len()));
        }
        answer.results.into_iter().map(|result| self.forwarded(result)).collect()
    }

    /// Has the leader run transactions. Returns one result for each, as [`Self::forward`] does.
    pub async fn run(
        &self,
        id: pb::ForwardId,
        transactions: Vec<NumberedTxn>,
        answer_bytes: usize,
        deadline: WriteDeadline,
    ) -> Vec<Result<TxnResult>> {
        let count = transactions.len();
        let all = |error: Error| vec![Err(error); count];
        let encode = |NumberedTxn { number, commands, parents }| {
            let WriteNumber { start, number, term } = number;
            pb::NumberedChange { start, number, term, commands, traceparent: parents.traceparent() }
        };
        let request = pb::RunRequest {
            id: Some(id),
            header: self.header(),
            changes: transactions.into_iter().map(encode).collect(),
            timeout_ms: millis_left(deadline.due),
        };
        let answer = match self.ask_leader(request, answer_bytes, deadline.end).await {
            Ok(answer) => answer,
            Err(error) => return all(error),
        };
        if answer.results.len() != count {
            return all(self.wrong_count(count, answer.results.len()));
        }
        let result = |pb::RunResult { error, revision, answer }| match error {
            Some(error) => Err(convert::error_from_pb(error, |id| self.node_ref(id))),
            None => Ok(TxnResult { revision, answer }),
        };
        answer.results.into_iter().map(result).collect()
    }

    /// Sends a message with writes to the leader.
    async fn ask_leader<Q: Streamed>(
        &self,
        request: Q,
        answer_bytes: usize,
        deadline: Instant,
    ) -> Result<Q::Answer> {
        let call = self.connection(TrafficClass::Forward)?.call(request, answer_bytes);
        match timeout_at(deadline, call).await {
            Ok(answer) => self.received(answer).map_err(|status| failed_forward(self.to, &status)),
            Err(_) => Err(Error::OutcomeUnknown(format!("{} did not respond in time", self.to))),
        }
    }

    fn wrong_count(&self, expected: usize, got: usize) -> Error {
        Error::OutcomeUnknown(format!(
            "{} answered {expected} commands with {got} results",
            self.to
        ))
    }

    /// Decodes the leader's result for one forwarded command.
    fn forwarded(&self, result: pb::ForwardResult) -> Result<Applied> {
        use pb::forward_result::Result as R;
        match result.result {
            Some(R::Applied(applied)) => state::codec::decode_applied(applied).map_err(|e| {
                Error::OutcomeUnknown(format!("the result from {} cannot be read: {e}", self.to))
            }),
            Some(R::Error(error)) => Err(convert::error_from_pb(error, |id| self.node_ref(id))),
            None => Err(Error::OutcomeUnknown(format!("the result from {} is empty", self.to))),
        }
    }

    /// Asks the leader to transfer leadership, and returns the new leader. See
    /// [`Node::transfer_leader`](crate::raft::Node::transfer_leader).
    ///
    /// # Errors
    /// `Invalid` if the leader rejects `name`, otherwise `Unavailable`.
    pub async fn transfer_leader(&self, name: &str) -> Result<NodeRef> {
        let request = pb::TransferLeaderRequest { header: self.header(), name: name.into() };
        let channel = self.connection(TrafficClass::Other)?.channel.clone();
        // The leader limits the time of a transfer.
        let answer = self.received(peers::call(channel, &request).await);
        let id = answer.map_err(|status| match status.code() {
            Code::InvalidArgument => Error::Invalid(status.message().into()),
            _ => self.unavailable(&status),
        })?;
        self.node_ref(id.leader).ok_or_else(|| {
            Error::Unavailable(format!("the new leader, id {}, is not a member here", id.leader))
        })
    }

    /// Asks for the hits and misses of the reads that the member served, by keyspace number.
    ///
    /// # Errors
    /// `Unavailable` if the member does not answer in time.
    pub async fn reads(&self, deadline: Instant) -> Result<Vec<(u32, ReadCount)>> {
        let request = pb::ReadsRequest { header: self.header() };
        let answer = self.ask(TrafficClass::Other, &request, deadline).await?;
        let count = |one: pb::KeyspaceReads| {
            let pb::KeyspaceReads { keyspace, hits, misses, cross_slot } = one;
            (keyspace, ReadCount { hits, misses, cross_slot })
        };
        Ok(answer.keyspaces.into_iter().map(count).collect())
    }

    /// Asks for the next page of the member's event history.
    ///
    /// Events travel as JSON, so this node can also pass on kinds that only a later release knows.
    ///
    /// # Errors
    /// `Unavailable` if the member does not answer in time, or cannot read its history.
    pub async fn events(&self, from: Position, deadline: Instant) -> Result<Page> {
        let request =
            pb::EventsRequest { header: self.header(), since_ms: from.since.0, after: from.after };
        let answer = self.ask(TrafficClass::Other, &request, deadline).await?;
        let pb::EventsResponse { events, next, more } = answer;
        let read = |bytes: &Bytes| serde_json::from_slice::<Event>(bytes).ok();
        Ok(Page { events: events.iter().filter_map(read).collect(), next, more })
    }

    /// Sends Pub/Sub messages to the member, and returns those of its reply.
    ///
    /// # Errors
    /// `Unavailable` if it does not answer in time, or refuses a call for the leader.
    pub async fn publish(&self, call: MessageCall, deadline: Instant) -> Result<Vec<Tagged>> {
        let request = pb::PublishRequest { header: self.header(), ..call.into() };
        self.ask(TrafficClass::Other, &request, deadline).await.map(Into::into)
    }

    /// Sends an internal message to the member's Redis layer, and returns the answer. Both are
    /// lists of words, like a Redis command.
    ///
    /// # Errors
    /// `Unavailable` if the member does not answer in time, or does not know the first word.
    pub async fn ask_redis(&self, words: Vec<Bytes>, deadline: Instant) -> Result<Vec<Bytes>> {
        let request = pb::RedisRequest { header: self.header(), words };
        self.ask(TrafficClass::Other, &request, deadline).await.map(|answer| answer.words)
    }

    /// Asks for the figures of the member's last hour, with the samples that ended after a time.
    ///
    /// # Errors
    /// `Unavailable` if the member does not answer in time, or with too much.
    pub async fn figures(&self, after_ms: u64, deadline: Instant) -> Result<Figures> {
        let request = pb::FiguresRequest { header: self.header(), after_ms };
        let answer = self.ask(TrafficClass::Other, &request, deadline).await?;
        Some(&answer.figures)
            .filter(|figures| figures.len() <= MAX_FIGURES_BYTES)
            .and_then(|figures| serde_json::from_slice::<Figures>(figures).ok())
            .filter(|figures| figures.samples.len() <= MAX_SAMPLES)
            .ok_or_else(|| {
                Error::Unavailable(format!("the statistics of {} cannot be read", self.to))
            })
    }

    /// Asks the leader, or a member that passes it on, to change the membership.
    pub(crate) async fn change_member(
        &self,
        request: &MembershipRequest,
        deadline: Instant,
    ) -> Result<pb::ChangeMemberResponse> {
        let request = pb::ChangeMemberRequest {
            header: self.header(),
            change: Some(membership_request::to_pb(request)),
            newcomer_memory_limit_bytes: match request {
                MembershipRequest::Join { memory_limit_bytes, .. } => *memory_limit_bytes,
                _ => 0,
            },
            timeout_ms: millis_left(deadline),
        };
        let reply = self.call(TrafficClass::Other, &request, deadline).await?;
        reply.map_err(|status| self.unavailable(&status))
    }

    fn header(&self) -> Option<pb::PeerHeader> {
        Some(self.peers.header(self.to.id))
    }

    fn connection(&self, class: TrafficClass) -> Result<Arc<Connection>> {
        // A request may have waited for the leader until this node became it.
        if self.to.id == self.peers.local_node().raft_id {
            return Err(Error::NotLeader { leader: Some(self.to.clone()) });
        }
        self.peers.connection(&self.to.name, class).map_err(Error::Unavailable)
    }

    fn node_ref(&self, id: u64) -> Option<NodeRef> {
        let metrics = self.members?.borrow_watched();
        Some(NodeRef { id, name: metrics.membership_config.get_node(&id)?.name.clone() })
    }

    /// Sends a request and waits for the answer until the deadline.
    async fn ask<Q: Unary>(
        &self,
        class: TrafficClass,
        request: &Q,
        deadline: Instant,
    ) -> Result<Q::Answer> {
        self.call(class, request, deadline).await?.map_err(|status| self.unavailable(&status))
    }

    /// As [`Self::ask`], but keeps the status of a failed call.
    async fn call<Q: Unary>(
        &self,
        class: TrafficClass,
        request: &Q,
        deadline: Instant,
    ) -> Result<std::result::Result<Q::Answer, Status>> {
        let channel = self.connection(class)?.channel.clone();
        self.until(deadline, peers::call(channel, request)).await
    }

    /// Awaits a call until the deadline. The outer error is the timeout, the inner one the call's
    /// own failure.
    async fn until<T>(
        &self,
        deadline: Instant,
        call: impl Future<Output = std::result::Result<T, Status>>,
    ) -> Result<std::result::Result<T, Status>> {
        match timeout_at(deadline, call).await {
            Ok(answer) => Ok(self.received(answer)),
            Err(_) => Err(Error::Unavailable(format!("{} did not respond in time", self.to))),
        }
    }

    /// Every answer passes here, so that a connection to the wrong node is dropped.
    fn received<T>(
        &self,
        answer: std::result::Result<T, Status>,
    ) -> std::result::Result<T, Status> {
        answer.inspect_err(|status| self.peers.note_refusal(&self.to.name, status))
    }

    fn unavailable(&self, status: &Status) -> Error {
        Error::Unavailable(format!("{}: {}", self.to, status.message()))
    }
}

fn millis_left(deadline: Instant) -> u32 {
    let left = deadline.saturating_duration_since(Instant::now());
    u32::try_from(left.as_millis()).unwrap_or(u32::MAX)
}

/// The error that a failed forward proves: `Unavailable` if surely nothing was proposed, otherwise
/// `OutcomeUnknown`. When a connection breaks, the message may have arrived.
fn failed_forward(leader: &NodeRef, status: &Status) -> Error {
    let why = format!("{leader}: {}", status.message());
    match status.code() {
        // The peer service refused the call: handshake, not started, stopping. tonic never uses
        // these codes for a broken connection.
        Code::FailedPrecondition | Code::Unauthenticated => Error::Unavailable(why),
        _ if was_not_sent(status) => Error::Unavailable(why),
        _ => Error::OutcomeUnknown(why),
    }
}

/// Whether a call failed because no connection could be made. Then nothing was sent.
fn was_not_sent(status: &Status) -> bool {
    let mut source = std::error::Error::source(status);
    while let Some(error) = source {
        if error.downcast_ref::<tonic::ConnectError>().is_some() {
            return true;
        }
        source = error.source();
    }
    false
}
