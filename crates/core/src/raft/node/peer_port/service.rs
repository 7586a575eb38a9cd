//! The receiving half of the peer protocol: one method for each call.
//!
//! Each method checks the sender, translates the request, and asks the node. Not here: who is
//! admitted (`peers::host`), the streams of entries and snapshots (`peers::streams`), the sending
//! half (`network` for Raft's own messages, `peers::client` for the rest).

use std::iter::repeat;
use std::{
    sync::Arc,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    time::Duration,
};

use futures::{StreamExt, TryStreamExt, stream::BoxStream};
use openraft::raft::{TransferLeaderRequest, VoteRequest, VoteResponse};
use tokio::time::{Instant, sleep_until, timeout_at};
use tonic::{Request, Response, Status, Streaming, metadata::MetadataValue};

use super::{
    hello,
    host::PeerHost,
    port::Caller,
    streams::{self, internal, malformed},
};
use crate::{
    context::WriteDeadline,
    error::{Error, NodeRef, Result},
    history::{Event, Position},
    memory,
    observe::{Parents, ReadCount},
    proto::raft::{self as pb, peer_server},
    raft::{
        convert,
        error_texts::OUTCOME_IN_LOG,
        leadership::view::LeaderTransfer,
        lease_rules::{Lease, Sequence},
        milestones::Milestone,
        node::Node,
        peers::{
            MAX_MESSAGE_BYTES, calls,
            client::Wanted,
            connection::TAKES_WRITES,
            handshake::Header,
            membership_request::{self, MembershipRequest},
        },
        quorum::Witness,
        transactions::leader_runs::{NumberedTxn, TxnResult},
        types::TypeConfig,
    },
    state,
    time::UnixMillis,
};

/// The most commands in one forwarded message.
pub const MAX_FORWARDED: usize = 1024;
/// The most bytes of values in the response to such a message, which must fit into a peer message.
pub const MAX_FORWARDED_ANSWER_BYTES: usize = MAX_MESSAGE_BYTES / 2;
/// A copy of this many results of a transaction takes a few MiB.
const MANY_RESULTS: usize = 3 * state::MAX_TXN_OPERATIONS;
/// The longest that a call may wait, whatever its sender asks for.
const MAX_TIMEOUT: Duration = Duration::from_secs(60);

/// The tonic service for the peer port.
pub(crate) fn service(host: Arc<PeerHost>) -> peer_server::PeerServer<PeerService> {
    // A forwarded command may be as large as this node's own memory allows.
    let largest = state::ValueLimit::of_memory(host.peers().local_node().memory_limit_bytes);
    peer_server::PeerServer::new(PeerService { host })
        .max_decoding_message_size(MAX_MESSAGE_BYTES.max(largest.message_bytes()))
        .max_encoding_message_size(MAX_MESSAGE_BYTES)
}

/// Answers the calls of other nodes.
#[derive(Clone)]
pub(crate) struct PeerService {
    host: Arc<PeerHost>,
}

impl PeerService {
    /// The message of a call, if its header shows a sender that this node answers.
    fn admit<Q>(
        &self,
        request: Request<Q>,
        header: fn(&mut Q) -> &mut Option<pb::PeerHeader>,
    ) -> Result<Q, Status> {
        let mut request = request.into_inner();
        self.host.admit(header(&mut request).take())?;
        Ok(request)
    }

    /// The request of an admitted candidate, and the node if it may vote now.
    fn admit_candidate(
        &self,
        request: Request<pb::VoteRequest>,
    ) -> Result<(&Arc<Node>, VoteRequest<TypeConfig>), Status> {
        let request = self.admit(request, |it| &mut it.header)?;
        let node = self.host.voting()?;
        let own_vote = node.log().vote().map(convert::from_vote_record);
        Ok((node, convert::vote_request_from_pb(request, own_vote).map_err(malformed)?))
    }

    /// Runs the writes of a message, unless its sender has fenced it.
    async fn unless_fenced<T: 'static>(
        &self,
        id: Option<pb::ForwardId>,
        writes: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, Status> {
        let done = self.host.peers().fences().run(id, writes).await;
        done.ok_or_else(|| {
            Status::failed_precondition("the write was sent before a broken connection")
        })
    }

    fn vote_response(&self, answer: &VoteResponse<TypeConfig>) -> Response<pb::VoteResponse> {
        let from = self.host.identity();
        Response::new(pb::VoteResponse { from, ..convert::vote_response_to_pb(answer) })
    }
}

fn not_leader(error: Error) -> Status {
    Status::failed_precondition(error.to_string())
}

#[tonic::async_trait]
impl peer_server::Peer for PeerService {
    /// Answers any node, also one of another cluster: a caller learns here that it reached the
    /// wrong one.
    async fn hello(
        &self,
        request: Request<pb::HelloRequest>,
    ) -> Result<Response<pb::HelloResponse>, Status> {
        let from = request.extensions().get::<Caller>().copied();
        let mut answer = hello::answer(
            self.host.peers().header(0),
            &self.host.binding(),
            &self.host.peers().local_node().seeds,
            self.host.node().map(|n| &**n),
        );
        answer.active_shards = self.host.active_shards();
        if let Some(Ok(header)) = request.into_inner().header.map(Header::try_from) {
            answer.refused = self.host.why_refused(&header).unwrap_or_default().into();
            // A node of another cluster may have the name of a member.
            let clusters = header.cluster.zip(self.host.peers().cluster());
            if let Some(Caller(from)) =
                from.filter(|_| clusters.is_none_or(|(one, own)| one == own))
            {
                self.host.peers().record_caller(&header.from.name, from.ip());
            }
        }
        Ok(Response::new(answer))
    }

    type AppendStream = BoxStream<'static, Result<pb::AppendResponse, Status>>;

    async fn append(
        &self,
        request: Request<Streaming<pb::AppendRequest>>,
    ) -> Result<Response<Self::AppendStream>, Status> {
        let host = self.host.clone();
        // The sender may wait for response headers before it sends the first frame. So the wait for
        // that frame is part of the answer.
        let answers =
            futures::stream::once(async move { streams::append(host, request.into_inner()).await })
                .try_flatten();
        Ok(Response::new(answers.boxed()))
    }

    type CallsStream = BoxStream<'static, Result<pb::CallResult, Status>>;

    async fn calls(
        &self,
        request: Request<Streaming<pb::Call>>,
    ) -> Result<Response<Self::CallsStream>, Status> {
        let mut response = Response::new(calls::answer(self.clone(), request.into_inner()).boxed());
        response.metadata_mut().insert(TAKES_WRITES, MetadataValue::from_static("1"));
        Ok(response)
    }

    async fn vote(
        &self,
        request: Request<pb::VoteRequest>,
    ) -> Result<Response<pb::VoteResponse>, Status> {
        let (node, vote) = self.admit_candidate(request)?;
        let term = vote.vote.leader_id.term;
        node.leader_view()
            .before_voting(term, vote.leadership_transfer_from.is_some())
            .map_err(|error| self.host.refuse_for_now(&error.to_string()))?;
        let answer = node.raft().vote(vote).await.map_err(internal)?;
        assert!(
            !(answer.vote_granted && node.withholds_votes()),
            "a node votes right after its restart"
        );
        debug_assert!(
            !answer.vote_granted || node.leader_view().has_ended_leases_below(term),
            "a node votes before it has ended its own leases"
        );
        if answer.vote_granted {
            Milestone::Vote { member: node.peers().local_node().raft_id, term }.report();
        }
        Ok(self.vote_response(&answer))
    }

    async fn pre_vote(
        &self,
        request: Request<pb::VoteRequest>,
    ) -> Result<Response<pb::VoteResponse>, Status> {
        let (node, vote) = self.admit_candidate(request)?;
        node.leader_view().note_candidate();
        let answer = node.raft().pre_vote(vote).await.map_err(internal)?;
        Ok(self.vote_response(&answer))
    }

    async fn snapshot(
        &self,
        request: Request<Streaming<pb::SnapshotChunk>>,
    ) -> Result<Response<pb::SnapshotResponse>, Status> {
        let vote = streams::receive_snapshot(&self.host, request.into_inner()).await?;
        Ok(Response::new(pb::SnapshotResponse { vote: Some(vote), from: self.host.identity() }))
    }

    async fn timeout_now(
        &self,
        request: Request<pb::TimeoutNowRequest>,
    ) -> Result<Response<pb::TimeoutNowResponse>, Status> {
        let request = self.admit(request, |it| &mut it.header)?;
        let node = self.host.running()?;
        if !node.may_lead() {
            return Err(self.host.refuse_for_now(
                "this node has just started, or is stopping, and may not lead now",
            ));
        }
        let from = convert::vote_from_pb(request.from_leader).map_err(malformed)?;
        let me = self.host.peers().local_node();
        if request.to == me.raft_id {
            let to = NodeRef { id: me.raft_id, name: me.name.clone() };
            node.leader_view().record_transfer(LeaderTransfer { term: from.leader_id.term, to });
        }
        let last = request.last_log.map(convert::log_id_from_pb);
        let transfer = TransferLeaderRequest::<TypeConfig>::new(from, request.to, last);
        let answer = node.raft().handle_transfer_leader(transfer).await.map_err(internal)?;
        let refused = answer.err().map(|e| e.to_string()).unwrap_or_default();
        Ok(Response::new(pb::TimeoutNowResponse { refused }))
    }

    async fn forward(
        &self,
        request: Request<pb::ForwardRequest>,
    ) -> Result<Response<pb::ForwardResponse>, Status> {
        let request = self.admit(request, |it| &mut it.header)?;
        let node = self.host.running()?;
        if request.commands.len() > MAX_FORWARDED {
            return Err(self.host.refuse(
                "TOO_MANY",
                format!(
                    "a message forwards {} commands, and at most {MAX_FORWARDED} are allowed",
                    request.commands.len()
                ),
            ));
        }
        let deadline = WriteDeadline::forwarded(deadline(request.timeout_ms));
        let (id, node) = (request.id, Arc::clone(node));
        let results = self.unless_fenced(id, propose_all(node, request, deadline)).await?;
        Ok(Response::new(pb::ForwardResponse { results }))
    }

    type GrantStream = BoxStream<'static, Result<pb::GrantResponse, Status>>;

    async fn grant(
        &self,
        request: Request<pb::GrantRequest>,
    ) -> Result<Response<Self::GrantStream>, Status> {
        let request = self.admit(request, |it| &mut it.header)?;
        let wanted = if request.is_command { Wanted::Command } else { Wanted::Message };
        let granted = self.host.running()?.grant_to_member(wanted(request.bytes as usize));
        let deadline = deadline(request.timeout_ms);
        let late = |_| Status::unavailable("the leader has no memory for the write");
        let grant = timeout_at(deadline, granted).await.map_err(late)?.map_err(not_leader)?;
        let until_deadline = futures::stream::unfold(grant, move |grant| async move {
            sleep_until(deadline).await;
            drop(grant);
            None
        });
        Ok(Response::new(until_deadline.boxed()))
    }

    async fn run(
        &self,
        request: Request<pb::RunRequest>,
    ) -> Result<Response<pb::RunResponse>, Status> {
        let request = self.admit(request, |it| &mut it.header)?;
        self.host.running()?;
        if request.changes.len() > MAX_FORWARDED {
            let (count, most) = (request.changes.len(), MAX_FORWARDED);
            let why = format!("a message has {count} changes, and at most {most} are allowed");
            return Err(self.host.refuse("TOO_MANY", why));
        }
        let decode = |transaction: pb::NumberedChange| {
            let pb::NumberedChange { start, number, term, commands, traceparent } = transaction;
            let parents = Parents::of_traceparent(traceparent);
            NumberedTxn { number: state::WriteNumber { start, number, term }, commands, parents }
        };
        let (transactions, deadline) =
            (request.changes.into_iter().map(decode).collect(), deadline(request.timeout_ms));
        let (peers, deadline) = (Arc::clone(self.host.peers()), WriteDeadline::forwarded(deadline));
        let run = async move { peers.runner().run(transactions, deadline).await };
        let results = self.unless_fenced(request.id, run).await?;
        let result = |result| match result {
            Ok(TxnResult { revision, answer }) => pb::RunResult { error: None, revision, answer },
            Err(error) => {
                let error = Some(convert::error_to_pb(&error));
                pb::RunResult { error, ..pb::RunResult::default() }
            }
        };
        Ok(Response::new(pb::RunResponse { results: results.into_iter().map(result).collect() }))
    }

    async fn read_index(
        &self,
        request: Request<pb::ReadIndexRequest>,
    ) -> Result<Response<pb::ReadIndexResponse>, Status> {
        let member = sender(request.get_ref().header.as_ref());
        let request = self.admit(request, |it| &mut it.header)?;
        let node = self.host.running()?;
        let deadline = deadline(request.timeout_ms);
        if let Some(message) = request.fence {
            let fenced = timeout_at(deadline, node.peers().fences().fence(message)).await;
            fenced.map_err(|_| Status::unavailable("the fenced writes are not committed yet"))?;
        }
        let witness = request.term.map(|term| Witness { member, term });
        let index = node.leader_view().read_index(request.lease, witness, deadline).await;
        // The member answers the read once it knows that the entry is committed.
        node.commit_news.wanted();
        let response = convert::read_index_to_pb(index.map_err(not_leader)?);
        Ok(Response::new(pb::ReadIndexResponse { has_fenced: request.fence.is_some(), ..response }))
    }

    async fn term(
        &self,
        request: Request<pb::TermRequest>,
    ) -> Result<Response<pb::TermResponse>, Status> {
        self.admit(request, |it| &mut it.header)?;
        let node = self.host.running()?;
        // Otherwise a leader that can commit no expiry would go on serving reads.
        if node.leader_view().refuses_leader() {
            return Err(Status::unavailable("this node has left a leader without a quorum"));
        }
        let term = node.saved_term();
        Ok(Response::new(pb::TermResponse { from: self.host.identity(), term }))
    }

    async fn read_lease(
        &self,
        request: Request<pb::ReadLeaseRequest>,
    ) -> Result<Response<pb::ReadLeaseResponse>, Status> {
        let follower = sender(request.get_ref().header.as_ref());
        let request = self.admit(request, |it| &mut it.header)?;
        let leader = self.host.running()?.leader_view();
        let sequence = Sequence { boot: request.boot_counter, number: request.number };
        let lease = if request.returns {
            leader.grantor().take_back(follower, sequence);
            None
        } else {
            leader.grant_read_lease(follower, sequence)
        };
        let lease = lease.map(|Lease { term, index, membership, length }| {
            let length_us = u32::try_from(length.as_micros()).unwrap_or(u32::MAX);
            pb::Lease { term, index, membership, length_us }
        });
        Ok(Response::new(pb::ReadLeaseResponse { from: self.host.identity(), lease }))
    }

    async fn change_member(
        &self,
        request: Request<pb::ChangeMemberRequest>,
    ) -> Result<Response<pb::ChangeMemberResponse>, Status> {
        let mut request = request.into_inner();
        let change = request.change.take().ok_or_else(membership_request::unknown_change)?;
        let change = membership_request::from_pb(change, request.newcomer_memory_limit_bytes)
            .map_err(malformed)?;
        // A newcomer belongs to no cluster yet. Every other request comes from a member.
        let header = request.header.take();
        let first_hop = header.as_ref().is_some_and(|header| header.cluster_id.is_empty());
        match (&change, first_hop) {
            (MembershipRequest::Join { newcomer, .. }, true) => {
                self.host.admit_newcomer(header, newcomer)?
            }
            _ => self.host.admit(header)?,
        }
        let node = self.host.running()?;
        let deadline = deadline(request.timeout_ms);
        let cluster_id =
            self.host.peers().cluster().map(|id| id.0.to_vec().into()).unwrap_or_default();
        if let MembershipRequest::Join { newcomer, .. } = &change
            && node.state().summary().retired.contains(&newcomer.raft_id)
        {
            return Ok(Response::new(pb::ChangeMemberResponse {
                cluster_id,
                error: None,
                retired: true,
            }));
        }
        // Only a newcomer's request is forwarded to the leader. A member has sent its request to
        // the leader already.
        let done = if first_hop {
            node.change_membership(change, deadline).await
        } else {
            node.submit_to_reconciler(change, deadline).await
        };
        let error = done.err().map(|error| convert::error_to_pb(&error));
        Ok(Response::new(pb::ChangeMemberResponse { cluster_id, error, retired: false }))
    }

    async fn reads(
        &self,
        request: Request<pb::ReadsRequest>,
    ) -> Result<Response<pb::ReadsResponse>, Status> {
        self.admit(request, |it| &mut it.header)?;
        let keyspace = |(keyspace, count): (u32, ReadCount)| pb::KeyspaceReads {
            keyspace,
            hits: count.hits,
            misses: count.misses,
            cross_slot: count.cross_slot,
        };
        let keyspaces = self.host.reads().all().into_iter().map(keyspace).collect();
        Ok(Response::new(pb::ReadsResponse { keyspaces }))
    }

    async fn events(
        &self,
        request: Request<pb::EventsRequest>,
    ) -> Result<Response<pb::EventsResponse>, Status> {
        let request = self.admit(request, |it| &mut it.header)?;
        let from = Position { since: UnixMillis(request.since_ms), after: request.after };
        let page = self.host.history().read(from).await;
        let page = page.map_err(|error| Status::unavailable(error.to_string()))?;
        let json = |event: &Event| serde_json::to_vec(event).ok().map(bytes::Bytes::from);
        let events = page.events.iter().filter_map(json).collect();
        Ok(Response::new(pb::EventsResponse { events, next: page.next, more: page.more }))
    }

    async fn publish(
        &self,
        request: Request<pb::PublishRequest>,
    ) -> Result<Response<pb::PublishResponse>, Status> {
        let from = sender(request.get_ref().header.as_ref());
        let request = self.admit(request, |it| &mut it.header)?;
        let reply = self.host.answer_messages(from, request.into()).await;
        let reply = reply.map_err(|error| self.host.refuse_for_now(&error.to_string()))?;
        Ok(Response::new(reply.into()))
    }

    async fn redis(
        &self,
        request: Request<pb::RedisRequest>,
    ) -> Result<Response<pb::RedisResponse>, Status> {
        let from = sender(request.get_ref().header.as_ref());
        let request = self.admit(request, |it| &mut it.header)?;
        let words = self.host.answer_redis(from, &request.words);
        let words = words.ok_or_else(|| Status::unimplemented("this node has no answer"))?;
        Ok(Response::new(pb::RedisResponse { words }))
    }

    async fn figures(
        &self,
        request: Request<pb::FiguresRequest>,
    ) -> Result<Response<pb::FiguresResponse>, Status> {
        let request = self.admit(request, |it| &mut it.header)?;
        let figures = serde_json::to_vec(&self.host.last_hour().since(request.after_ms));
        let figures = figures.map_err(|error| Status::internal(error.to_string()))?.into();
        Ok(Response::new(pb::FiguresResponse { figures }))
    }

    async fn transfer_leader(
        &self,
        request: Request<pb::TransferLeaderRequest>,
    ) -> Result<Response<pb::TransferLeaderResponse>, Status> {
        let request = self.admit(request, |it| &mut it.header)?;
        let node = self.host.running()?;
        match node.transfer_leader(&request.name).await {
            Ok(leader) => Ok(Response::new(pb::TransferLeaderResponse { leader: leader.id })),
            Err(Error::Invalid(why)) => Err(Status::invalid_argument(why)),
            Err(other) => Err(not_leader(other)),
        }
    }
}

/// Proposes the commands of a follower, and returns a result for each.
async fn propose_all(
    node: Arc<Node>,
    request: pb::ForwardRequest,
    deadline: WriteDeadline,
) -> Vec<pb::ForwardResult> {
    let (node, answered) = (&node, &AtomicUsize::new(0));
    let traced = request.traceparents.into_iter().map(Parents::of_traceparent);
    let commands = request.commands.into_iter().zip(traced.chain(repeat(Parents::default())));
    let proposals = commands.map(|(command, parents)| async move {
        let turn = node.turn_to_decode(&command, deadline.due).await?;
        // Every node must be able to read the log, so a member's command is checked like a
        // client's.
        let decoded = state::codec::decode_command(command.clone())
            .map_err(|e| Error::Invalid(e.to_string()))?;
        decoded.validate_write(state::ValueLimit::MOST)?;
        if decoded.operation.is_leaders_own() {
            return Err(Error::Invalid(
                "this command cannot be forwarded: only the leader itself may propose it".into(),
            ));
        }
        let most_bytes = decoded.operation.answer_limit().max(state::MAX_VALUE_BYTES);
        let is_numbered = decoded.number.is_some();
        let cost = node.cost_of(&decoded);
        drop((decoded, turn));
        node.grants.arrived(cost.memory);
        let applied = parents.scope(node.propose(command, &cost, deadline)).await?;
        // The sender applies the command too, so it need not get a copy of a large outcome.
        let bytes = applied.outcome.value_bytes();
        let is_large = bytes > most_bytes
            || bytes > 0 && answered.fetch_add(bytes, Relaxed) + bytes > MAX_FORWARDED_ANSWER_BYTES
            || is_numbered && has_no_room_for_results(&applied.outcome, &cost);
        match is_large {
            true => Err(Error::OutcomeUnknown(OUTCOME_IN_LOG.into())),
            false => Ok(applied),
        }
    });
    futures::future::join_all(proposals).await.iter().map(forward_result).collect()
}

/// Whether the sender of a transaction lacks the memory to decode these results while it applies
/// the transaction itself. It has the same data as this node, so this node's memory tells.
fn has_no_room_for_results(outcome: &state::Outcome, cost: &state::Cost) -> bool {
    matches!(outcome, state::Outcome::Txn { results, .. } if results.len() > MANY_RESULTS)
        && memory::would_be_short(cost.memory as u64)
}

/// The Raft id in a header. It counts only once the call is admitted.
fn sender(header: Option<&pb::PeerHeader>) -> u64 {
    header.and_then(|header| header.from.as_ref()).map_or(0, |identity| identity.raft_id)
}

/// The deadline of a call, from the time that its sender has left.
fn deadline(timeout_ms: u32) -> Instant {
    Instant::now() + Duration::from_millis(timeout_ms.into()).min(MAX_TIMEOUT)
}

fn forward_result(result: &Result<state::Applied>) -> pb::ForwardResult {
    use pb::forward_result::Result as R;
    let result = match result {
        Ok(applied) => R::Applied(state::codec::encode_applied(applied)),
        Err(error) => R::Error(convert::error_to_pb(error)),
    };
    pb::ForwardResult { result: Some(result) }
}
