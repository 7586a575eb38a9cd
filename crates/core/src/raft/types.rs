//! openraft's type parameters, and short names for its types.

use std::fmt;

use bytes::Bytes;
use openraft::{
    OptionalSend, RaftTypeConfig,
    errors::ForwardToLeader,
    impls::{BoxedErrorSource, InlineBatch, leader_id_std},
    metrics::RaftMetrics,
    raft::responder::Responder,
    type_config::alias::WatchReceiverOf,
    vote::RaftLeaderId,
};

pub use crate::state::MemberNode as PeerNode;
use crate::{
    error::NodeRef,
    observe::{Parents, StepSpans},
    state::Applied,
};

/// The payload of a command entry, as [`encode_entry`](crate::state::codec::encode_entry) writes
/// it. On the leader, it has the traces of its commands until it is appended.
#[derive(Clone, PartialEq, Eq)]
pub struct Proposal(pub Bytes, pub Parents);

impl fmt::Debug for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Proposal({} bytes)", self.0.len())
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The outcomes of one entry's commands, in their order.
#[derive(Default, Clone, PartialEq, Eq)]
pub struct Outcomes(pub Vec<Applied>);

impl fmt::Debug for Outcomes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Outcomes({} commands)", self.0.len())
    }
}

/// Passes on the outcome of a proposal. openraft calls it in its own task, and drops it uncalled if
/// its core stops.
pub struct Reply<T> {
    answer: Box<dyn FnOnce(T) + Send>,
    parents: Parents,
    /// What the proposal waits for.
    step: StepSpans,
}

impl<T> Reply<T> {
    /// `answer` must not block: the next entry is applied only after it returns.
    pub(crate) fn new(parents: Parents, answer: impl FnOnce(T) + Send + 'static) -> Self {
        Self { answer: Box::new(answer), step: parents.step("quorum"), parents }
    }
}

impl<T: OptionalSend + 'static> Responder<TypeConfig, T> for Reply<T> {
    fn on_commit(&mut self, _: LogId) {
        self.step = self.parents.step("apply");
    }

    fn on_complete(self, result: T) {
        drop(self.step);
        (self.answer)(result);
    }
}

/// openraft's parameters.
#[derive(Debug, Clone, Copy, Default, Eq, PartialEq, Ord, PartialOrd)]
pub struct TypeConfig;

impl RaftTypeConfig for TypeConfig {
    type D = Proposal;
    type R = Outcomes;
    type NodeId = u64;
    type Node = PeerNode;
    type Term = u64;
    // At most one leader per term, so term and index identify an entry, also on disk.
    type LeaderId = leader_id_std::LeaderId<u64, u64>;
    type Vote = openraft::impls::Vote<Self::LeaderId>;
    type Membership = Membership;
    type MembershipEdit = openraft::ChangeMembers<u64, PeerNode>;
    type Payload = openraft::EntryPayload<Proposal, Membership>;
    type Entry = openraft::Entry<<Self::LeaderId as RaftLeaderId>::Committed, Self::Payload>;
    type AsyncRuntime = super::runtime::Runtime;
    type Responder<T>
        = Reply<T>
    where
        T: OptionalSend + 'static;
    type Batch<T>
        = InlineBatch<T>
    where
        T: OptionalSend + 'static;
    type ErrorSource = BoxedErrorSource;
}

/// openraft's metrics after the last round of its core. Borrow them only briefly: the core waits.
pub(crate) type Metrics = WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>;
pub(crate) type LogId = openraft::type_config::alias::LogIdOf<TypeConfig>;
pub(crate) type Entry = openraft::type_config::alias::EntryOf<TypeConfig>;
pub(crate) type Vote = openraft::type_config::alias::VoteOf<TypeConfig>;
pub(crate) type StoredMembership = openraft::type_config::alias::StoredMembershipOf<TypeConfig>;
pub(crate) type Membership = openraft::Membership<u64, PeerNode>;
pub(crate) type SnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<TypeConfig>;

/// The leader that openraft knows.
pub(crate) fn leader_in(metrics: &RaftMetrics<TypeConfig>) -> Option<NodeRef> {
    let id = metrics.current_leader?;
    let node = metrics.membership_config.get_node(&id)?;
    Some(NodeRef { id, name: node.name.clone() })
}

/// The leader that openraft names in a refusal.
pub(crate) fn leader_of(forward: &ForwardToLeader<TypeConfig>) -> Option<NodeRef> {
    let node = forward.leader_node.as_ref()?;
    Some(NodeRef { id: forward.leader_id?, name: node.name.clone() })
}
