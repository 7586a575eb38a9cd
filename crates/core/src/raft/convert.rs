//! Translates between openraft's types, the messages of the peer protocol, and the records of the
//! log.
//!
//! Data from a peer or from the disk is never trusted. Every conversion from there can fail, with a
//! sentence.

use std::collections::BTreeSet;

use bytes::Bytes;
use openraft::{
    EntryPayload, LogId as OpenLogId,
    raft::{AppendEntriesRequest, AppendError, VoteRequest, VoteResponse},
};

use super::types::{Entry, LogId, Membership, Proposal, StoredMembership, TypeConfig, Vote};
use crate::{
    error::{Error, NodeRef},
    proto::raft as pb,
    state::{self, LogPosition},
    store::{Position, Record, VoteRecord},
};

/// The kinds of log records, on disk and on the wire.
const BLANK: u8 = 0;
const COMMANDS: u8 = 1;
const MEMBERSHIP: u8 = 2;

/// A message or a record that makes no sense.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("malformed {what}: {why}")]
pub(crate) struct Malformed {
    what: &'static str,
    why: String,
}

fn malformed(what: &'static str, why: impl ToString) -> Malformed {
    Malformed { what, why: why.to_string() }
}

pub(crate) fn log_id(term: u64, index: u64) -> LogId {
    OpenLogId::new_term_index(term, index)
}

pub(crate) fn position(id: &LogId) -> Position {
    Position { term: id.leader_id.term, index: id.index }
}

pub(crate) fn from_position(at: Position) -> LogId {
    log_id(at.term, at.index)
}

pub(crate) fn state_position(id: &LogId) -> LogPosition {
    LogPosition { term: id.leader_id.term, index: id.index }
}

pub(crate) fn from_state_position(at: LogPosition) -> LogId {
    log_id(at.term, at.index)
}

// ---- votes

pub(crate) fn vote_record(vote: &Vote) -> VoteRecord {
    VoteRecord {
        term: vote.leader_id.term,
        node: vote.leader_id.voted_for,
        committed: vote.committed,
    }
}

pub(crate) fn from_vote_record(record: VoteRecord) -> Vote {
    if record.committed {
        Vote::new_committed(record.term, record.node)
    } else {
        Vote::new(record.term, record.node)
    }
}

pub(crate) fn vote_to_pb(vote: &Vote) -> pb::VoteId {
    pb::VoteId {
        term: vote.leader_id.term,
        node: vote.leader_id.voted_for,
        committed: vote.committed,
    }
}

pub(crate) fn vote_from_pb(vote: Option<pb::VoteId>) -> Result<Vote, Malformed> {
    let vote = vote.ok_or_else(|| malformed("vote", "it is missing"))?;
    Ok(from_vote_record(VoteRecord { term: vote.term, node: vote.node, committed: vote.committed }))
}

/// The vote of a node that claims to lead.
pub(crate) fn leaders_vote_from_pb(vote: Option<pb::VoteId>) -> Result<Vote, Malformed> {
    let vote = vote_from_pb(vote)?;
    if vote.committed {
        Ok(vote)
    } else {
        Err(malformed("vote", "the sender claims to lead, but no quorum granted its vote"))
    }
}

pub(crate) fn log_id_to_pb(id: &LogId) -> pb::LogId {
    pb::LogId { term: id.leader_id.term, index: id.index }
}

pub(crate) fn log_id_from_pb(id: pb::LogId) -> LogId {
    log_id(id.term, id.index)
}

pub(crate) fn vote_request_to_pb(
    request: &VoteRequest<TypeConfig>,
    header: pb::PeerHeader,
) -> pb::VoteRequest {
    pb::VoteRequest {
        header: Some(header),
        vote: Some(vote_to_pb(&request.vote)),
        last_log: request.last_log_id.as_ref().map(log_id_to_pb),
        leadership_transfer: request.leadership_transfer_from.is_some(),
    }
}

/// Decodes a candidate's request for a voter whose last vote is `own_vote`.
///
/// A leader transfer overrides only the lease of the leader that started it. The message has just a
/// flag, in every release, but its term identifies that leader: the target of a transfer campaigns
/// in the next term, and a term has at most one leader.
pub(crate) fn vote_request_from_pb(
    request: pb::VoteRequest,
    own_vote: Option<Vote>,
) -> Result<VoteRequest<TypeConfig>, Malformed> {
    let vote = vote_from_pb(request.vote)?;
    let previous_term = vote.leader_id.term.checked_sub(1);
    let previous_leader =
        own_vote.filter(|own| own.committed && Some(own.leader_id.term) == previous_term);
    Ok(VoteRequest {
        vote,
        last_log_id: request.last_log.map(log_id_from_pb),
        leadership_transfer_from: previous_leader.filter(|_| request.leadership_transfer),
    })
}

pub(crate) fn vote_response_to_pb(response: &VoteResponse<TypeConfig>) -> pb::VoteResponse {
    pb::VoteResponse {
        vote: Some(vote_to_pb(&response.vote)),
        granted: response.vote_granted,
        last_log: response.last_log_id.as_ref().map(log_id_to_pb),
        from: None,
    }
}

pub(crate) fn vote_response_from_pb(
    response: pb::VoteResponse,
) -> Result<VoteResponse<TypeConfig>, Malformed> {
    Ok(VoteResponse {
        vote: vote_from_pb(response.vote)?,
        vote_granted: response.granted,
        last_log_id: response.last_log.map(log_id_from_pb),
    })
}

// ---- membership

pub(crate) fn membership_to_state(membership: &Membership) -> state::Membership {
    state::Membership {
        configs: membership
            .get_joint_config()
            .iter()
            .map(|c| c.iter().copied().collect())
            .collect(),
        nodes: membership.nodes().map(|(id, node)| (*id, node.clone())).collect(),
    }
}

pub(crate) fn membership_from_state(
    membership: &state::Membership,
) -> Result<Membership, Malformed> {
    let configs: Vec<BTreeSet<u64>> =
        membership.configs.iter().map(|c| c.iter().copied().collect()).collect();
    Membership::new(configs, membership.nodes.clone()).map_err(|e| malformed("membership", e))
}

/// The membership of a state, in the form that openraft stores. Without `at`, the cluster has none
/// yet.
pub(crate) fn stored_membership(
    at: Option<LogPosition>,
    membership: &state::Membership,
) -> Result<StoredMembership, Malformed> {
    match at {
        None => Ok(StoredMembership::default()),
        Some(at) => Ok(StoredMembership::new(
            Some(from_state_position(at)),
            membership_from_state(membership)?,
        )),
    }
}

// ---- entries

fn parts_of(payload: EntryPayload<Proposal, Membership>) -> (u8, Bytes) {
    match payload {
        EntryPayload::Blank => (BLANK, Bytes::new()),
        EntryPayload::Normal(proposal) => (COMMANDS, proposal.0),
        EntryPayload::Membership(m) => {
            (MEMBERSHIP, state::codec::encode_membership(&membership_to_state(&m)))
        }
    }
}

fn payload_of(kind: u8, payload: Bytes) -> Result<EntryPayload<Proposal, Membership>, Malformed> {
    match kind {
        BLANK => Ok(EntryPayload::Blank),
        COMMANDS => Ok(EntryPayload::Normal(Proposal(payload, Default::default()))),
        MEMBERSHIP => {
            let membership = state::codec::decode_membership(payload)
                .map_err(|e| malformed("membership entry", e))?;
            Ok(EntryPayload::Membership(membership_from_state(&membership)?))
        }
        other => {
            Err(malformed("log entry", format!("this release does not know the kind {other}")))
        }
    }
}

pub(crate) fn record(entry: Entry) -> Record {
    let (kind, payload) = parts_of(entry.payload);
    Record { index: entry.log_id.index, term: entry.log_id.leader_id.term, kind, payload }
}

/// The number of commands in a record, for metrics.
pub(crate) fn commands_in(record: &Record) -> u64 {
    if record.kind == COMMANDS { state::codec::count_commands(&record.payload) } else { 0 }
}

pub(crate) fn entry(record: Record) -> Result<Entry, Malformed> {
    Ok(Entry {
        log_id: log_id(record.term, record.index),
        payload: payload_of(record.kind, record.payload)?,
    })
}

pub(crate) fn append_to_pb(
    request: AppendEntriesRequest<TypeConfig>,
    header: Option<pb::PeerHeader>,
) -> pb::AppendRequest {
    pb::AppendRequest {
        header,
        vote: Some(vote_to_pb(&request.vote)),
        previous: request.prev_log_id.as_ref().map(log_id_to_pb),
        entries: request
            .entries
            .into_iter()
            .map(|entry| {
                let id = Some(log_id_to_pb(&entry.log_id));
                let (kind, payload) = parts_of(entry.payload);
                pb::LogEntry { id, kind: kind.into(), payload }
            })
            .collect(),
        leader_commit: request.leader_commit.as_ref().map(log_id_to_pb),
        clock_ms: 0,
        date_ahead_ms: 0,
        quorum_age_ms: None,
        acknowledged_index: 0,
        refuses_writes: false,
        quorum_caught_up: None,
        quorum_silence_ms: 0,
        round_trip_us: None,
    }
}

pub(crate) fn append_from_pb(
    request: pb::AppendRequest,
) -> Result<AppendEntriesRequest<TypeConfig>, Malformed> {
    let entries = request
        .entries
        .into_iter()
        .map(|entry| {
            let id = entry.id.ok_or_else(|| malformed("log entry", "it has no id"))?;
            let kind = u8::try_from(entry.kind).map_err(|e| malformed("log entry", e))?;
            Ok(Entry { log_id: log_id_from_pb(id), payload: payload_of(kind, entry.payload)? })
        })
        .collect::<Result<Vec<_>, Malformed>>()?;
    // openraft assumes that entries are consecutive. A peer must not be able to break that.
    let mut next = request.previous.and_then(|id| id.index.checked_add(1));
    for entry in &entries {
        if next.is_some_and(|next| next != entry.log_id.index) {
            return Err(malformed(
                "append",
                format!("entry {} does not follow its predecessor", entry.log_id.index),
            ));
        }
        next = entry.log_id.index.checked_add(1);
    }
    Ok(AppendEntriesRequest {
        vote: leaders_vote_from_pb(request.vote)?,
        prev_log_id: request.previous.map(log_id_from_pb),
        entries,
        leader_commit: request.leader_commit.map(log_id_from_pb),
    })
}

pub(crate) type AppendResult = Result<Option<LogId>, AppendError<TypeConfig>>;

pub(crate) fn append_result_to_pb(result: &AppendResult) -> pb::AppendResponse {
    use pb::append_response::Result as R;
    let result = match result {
        Ok(last) => R::Matched(pb::Matched { last: last.as_ref().map(log_id_to_pb) }),
        Err(AppendError::Conflict { log_id, .. }) => R::Conflict(log_id_to_pb(log_id)),
        Err(AppendError::HigherVote(vote)) => R::HigherVote(vote_to_pb(vote)),
    };
    pb::AppendResponse { result: Some(result), ..pb::AppendResponse::default() }
}

pub(crate) fn append_result_from_pb(
    response: pb::AppendResponse,
) -> Result<AppendResult, Malformed> {
    use pb::append_response::Result as R;
    Ok(match response.result.ok_or_else(|| malformed("append response", "it is empty"))? {
        R::Matched(matched) => Ok(matched.last.map(log_id_from_pb)),
        R::Conflict(at) => Err(AppendError::Conflict { log_id: log_id_from_pb(at), hint: None }),
        R::HigherVote(vote) => Err(AppendError::HigherVote(vote_from_pb(Some(vote))?)),
    })
}

pub(crate) fn read_index_to_pb(index: u64) -> pb::ReadIndexResponse {
    pb::ReadIndexResponse { read_log: Some(pb::LogId { term: 0, index }), has_fenced: false }
}

// ---- errors

pub(crate) fn error_to_pb(error: &Error) -> pb::ForwardError {
    let leader = match error {
        Error::NotLeader { leader: Some(leader) } => leader.id,
        _ => 0,
    };
    let message = match error {
        Error::Unavailable(m)
        | Error::Starting(m)
        | Error::DeadlineExceeded(m)
        | Error::OutcomeUnknown(m)
        | Error::Invalid(m)
        | Error::Unauthenticated(m)
        | Error::PermissionDenied(m)
        | Error::Unimplemented(m)
        | Error::ResourceExhausted(m)
        | Error::Storage(m) => m.clone(),
        Error::NotLeader { .. }
        | Error::Rejected(_)
        | Error::PageExpired { .. }
        | Error::ForeignPosition(_)
        | Error::Compacted { .. }
        | Error::Shutdown => error.to_string(),
    };
    pb::ForwardError { reason: error.reason().into(), message, leader }
}

pub(crate) fn error_from_pb(
    error: pb::ForwardError,
    node: impl Fn(u64) -> Option<NodeRef>,
) -> Error {
    let message = error.message;
    match error.reason.as_str() {
        "NOT_LEADER" => Error::NotLeader { leader: node(error.leader) },
        "UNAVAILABLE" | "SHUTDOWN" => Error::Unavailable(message),
        "DEADLINE_EXCEEDED" => Error::DeadlineExceeded(message),
        "INVALID" => Error::Invalid(message),
        "UNAUTHENTICATED" => Error::Unauthenticated(message),
        "PERMISSION_DENIED" => Error::PermissionDenied(message),
        "UNIMPLEMENTED" => Error::Unimplemented(message),
        "RESOURCE_EXHAUSTED" => Error::ResourceExhausted(message),
        // A reason that only a later release knows proves nothing.
        _ => Error::OutcomeUnknown(message),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::raft::types::PeerNode;

    fn membership() -> Membership {
        let node = |name: &str, byte| PeerNode { name: name.into(), incarnation: [byte; 16] };
        Membership::new(
            vec![BTreeSet::from([1, 2, 3])],
            BTreeMap::from([(1, node("0", 1)), (2, node("1", 2)), (3, node("2", 3))]),
        )
        .unwrap()
    }

    fn request() -> AppendEntriesRequest<TypeConfig> {
        AppendEntriesRequest {
            vote: Vote::new_committed(3, 2),
            prev_log_id: Some(log_id(2, 6)),
            entries: vec![
                Entry { log_id: log_id(3, 7), payload: EntryPayload::Blank },
                Entry { log_id: log_id(3, 8), payload: EntryPayload::Membership(membership()) },
                Entry {
                    log_id: log_id(3, 9),
                    payload: EntryPayload::Normal(Proposal(
                        Bytes::from_static(b"x"),
                        Default::default(),
                    )),
                },
            ],
            leader_commit: Some(log_id(2, 5)),
        }
    }

    #[test]
    fn an_append_is_the_same_after_the_wire_and_the_disk() {
        let there = append_to_pb(request(), None);
        let back = append_from_pb(there).unwrap();
        assert_eq!(format!("{back:?}"), format!("{:?}", request()));
        for entry_before in request().entries {
            let entry_after = entry(record(entry_before.clone())).unwrap();
            assert_eq!(entry_after, entry_before);
        }
    }

    #[test]
    fn the_commands_of_a_record_are_counted_without_decoding_them() {
        let command = state::codec::encode_command(&state::Command::new(state::Operation::Open));
        let stamp = state::Stamp { access_hints: vec![1, 2], ..state::Stamp::default() };
        let entry_of = |count: usize| Record {
            index: 1,
            term: 1,
            kind: COMMANDS,
            payload: state::codec::encode_entry(&stamp, &vec![command.clone(); count]),
        };
        assert_eq!([0, 1, 200].map(|count| commands_in(&entry_of(count))), [0, 1, 200]);
        assert_eq!(commands_in(&Record { payload: Bytes::from_static(b"?"), ..entry_of(1) }), 0);
        assert_eq!(commands_in(&Record { kind: BLANK, ..entry_of(1) }), 0);
    }

    #[test]
    fn a_transfer_overrides_only_the_lease_of_the_leader_that_started_it() {
        let leader = Vote::new_committed(5, 1);
        let received = |leadership_transfer_from, own_vote| {
            let sent =
                VoteRequest { vote: Vote::new(6, 2), last_log_id: None, leadership_transfer_from };
            let message = vote_request_to_pb(&sent, pb::PeerHeader::default());
            assert_eq!(message.leadership_transfer, leadership_transfer_from.is_some());
            vote_request_from_pb(message, own_vote).unwrap().leadership_transfer_from
        };
        assert_eq!(received(Some(leader), Some(leader)), Some(leader));
        assert_eq!(received(None, Some(leader)), None);
        assert_eq!(received(Some(leader), None), None);
        for other in [Vote::new_committed(4, 3), Vote::new(5, 3), Vote::new_committed(6, 3)] {
            assert_eq!(received(Some(leader), Some(other)), None, "{other}");
        }
    }

    #[test]
    fn a_gap_between_entries_is_refused() {
        let mut there = append_to_pb(request(), None);
        there.entries.remove(1);
        let error = append_from_pb(there).unwrap_err().to_string();
        assert!(error.contains("does not follow"), "{error}");
    }

    #[test]
    fn an_unknown_kind_and_a_missing_vote_are_refused() {
        let mut there = append_to_pb(request(), None);
        there.entries[0].kind = 77;
        assert!(append_from_pb(there).is_err());
        let mut there = append_to_pb(request(), None);
        there.vote = None;
        assert!(append_from_pb(there).is_err());
    }
}
