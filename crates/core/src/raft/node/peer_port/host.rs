//! This node as the peer service sees it: decides which calls of other nodes are admitted, and
//! holds the parts of the node that answer them.
//!
//! # Purpose
//! The peer port opens before the node belongs to a cluster, because bootstrap asks other nodes
//! over it. Until Raft runs, the node answers only Hello. A restarted member also answers Reads,
//! Events and Figures. It refuses all other calls.
//!
//! # Invariants
//! - The header of each call, and of the first frame of each stream, is checked before anything
//!   else of it is used ([`crate::raft::peers::handshake`]). Only `Hello` answers any caller.
//! - A refusal proves that nothing was done.
//!
//! # Not here
//! The calls (`peers::service`), and the bootstrap that publishes this node's identity (`cluster`).

use std::{
    collections::BTreeMap,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::{sync::watch, time::Instant};
use tonic::{Code, Status};

use crate::{
    history::History,
    observe::{LastHour, Reads},
    proto::{Details, raft as pb},
    raft::{
        node::Node,
        peers::{
            GROUP, Peers,
            handshake::{Header, HeaderCheck, MemberCapabilities, Refusal, SenderStatus},
            membership_request::Newcomer,
            messages::{MessageCall, Tagged},
        },
        storage::state_machine::SnapshotDir,
    },
    store::{Binding, Identity, Snapshots},
};

/// A refused node keeps calling. So each reason is a warning only once in this time.
const WARNING_PERIOD: Duration = Duration::from_secs(10);

/// Handles a call with Pub/Sub messages. Takes the sender's Raft id too.
type AnswerMessages = Box<
    dyn Fn(u64, MessageCall) -> BoxFuture<'static, crate::error::Result<Vec<Tagged>>> + Send + Sync,
>;
/// Answers an internal message to this node's Redis layer. Takes the sender's Raft id and the
/// message, a list of words like a Redis command.
pub type AnswerRedis = Box<dyn Fn(u64, &[Bytes]) -> Option<Vec<Bytes>> + Send + Sync>;

/// This node, as the peer service answers for it.
pub struct PeerHost {
    peers: Arc<Peers>,
    snapshots: Snapshots,
    node: OnceLock<Arc<Node>>,
    /// The identity on this node's disk.
    identity: watch::Receiver<Identity>,
    /// Counts a refused call by its reason.
    on_refused: Arc<dyn Fn(&'static str) + Send + Sync>,
    /// When each reason for a refusal was last logged as a warning.
    warned_at: Mutex<BTreeMap<&'static str, Instant>>,
    reads: Arc<Reads>,
    history: History,
    messages: OnceLock<AnswerMessages>,
    redis: OnceLock<AnswerRedis>,
    last_hour: Arc<LastHour>,
    active_shards: AtomicU32,
}

impl PeerHost {
    /// A host without a running node, until [`PeerHost::set_node`].
    pub fn new(
        peers: Arc<Peers>,
        snapshots: Snapshots,
        identity: watch::Receiver<Identity>,
        on_refused: Arc<dyn Fn(&'static str) + Send + Sync>,
        reads: Arc<Reads>,
        history: History,
        last_hour: Arc<LastHour>,
    ) -> Arc<Self> {
        let (node, messages, redis) = (OnceLock::new(), OnceLock::new(), OnceLock::new());
        Arc::new(Self {
            peers,
            snapshots,
            node,
            identity,
            on_refused,
            warned_at: Mutex::default(),
            reads,
            history,
            messages,
            redis,
            last_hour,
            active_shards: AtomicU32::new(0),
        })
    }

    /// Answers all calls from now on: Raft runs.
    pub fn set_node(&self, node: Arc<Node>) {
        let _ = self.node.set(node);
    }

    /// The running node; `None` until Raft runs.
    pub fn node(&self) -> Option<&Arc<Node>> {
        self.node.get()
    }

    /// The other nodes.
    pub fn peers(&self) -> &Arc<Peers> {
        &self.peers
    }

    /// The hits and misses of the reads that this node served.
    pub fn reads(&self) -> &Reads {
        &self.reads
    }

    /// How many shards should have data, by this node's settings; 0 until that is set.
    pub fn active_shards(&self) -> u32 {
        self.active_shards.load(Relaxed)
    }

    /// Sets [`Self::active_shards`].
    pub fn set_active_shards(&self, shards: u32) {
        self.active_shards.store(shards, Relaxed);
    }

    /// The event history of this node.
    pub fn history(&self) -> &History {
        &self.history
    }

    /// Sets the handler of calls with Pub/Sub messages. Only the first call counts.
    pub fn on_messages(&self, answer: AnswerMessages) {
        let _ = self.messages.set(answer);
    }

    /// Passes a call with Pub/Sub messages to that handler. Returns the messages of the reply.
    ///
    /// # Errors
    /// If the call is for the leader, and this node cannot order its messages.
    pub async fn answer_messages(
        &self,
        from: u64,
        call: MessageCall,
    ) -> crate::error::Result<Vec<Tagged>> {
        self.messages.get().ok_or(crate::error::Error::Shutdown)?(from, call).await
    }

    /// Sets the handler of other members' messages to the Redis layer. Only the first call counts.
    pub fn on_redis(&self, answer: AnswerRedis) {
        let _ = self.redis.set(answer);
    }

    /// The answer of this node's Redis port. `None` if it is closed, or does not know the words.
    pub fn answer_redis(&self, from: u64, words: &[Bytes]) -> Option<Vec<Bytes>> {
        self.redis.get()?(from, words)
    }

    /// The figures of this node's last hour.
    pub fn last_hour(&self) -> &LastHour {
        &self.last_hour
    }

    /// The cluster that this node is bound to.
    pub(crate) fn binding(&self) -> Binding {
        self.identity.borrow().binding.clone()
    }

    /// The directory for received snapshots.
    pub(crate) fn snapshots(&self) -> SnapshotDir {
        SnapshotDir { snapshots: self.snapshots.clone(), peers: self.peers.clone() }
    }

    /// This node's identity, for an answer that counts only from the right node.
    pub(crate) fn identity(&self) -> Option<pb::Identity> {
        Some(pb::Identity::from(&self.peers.identity()))
    }

    /// Returns once the data directory is durably marked as one that left its cluster.
    pub async fn left(&self) {
        let mut identity = self.identity.clone();
        let left = |identity: &Identity| matches!(identity.binding, Binding::Left { .. });
        // The identity closes when the node stops. Then no mark will come.
        if identity.wait_for(left).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Refuses a call for good, with a reason for metrics and the log.
    pub(crate) fn refuse(&self, reason: &'static str, sentence: String) -> Status {
        (self.on_refused)(reason);
        // During bootstrap, refusals are normal.
        if self.node().is_some() && self.is_warning_due(reason) {
            tracing::warn!(reason, "refused a call from another node: {sentence}");
        } else {
            tracing::debug!(reason, "refused a call from another node: {sentence}");
        }
        let metadata = [("applied".to_owned(), "NO".to_owned())].into();
        let details = Details { reason: reason.to_owned(), metadata, retry_after: None };
        details.status(Code::FailedPrecondition, sentence)
    }

    fn is_warning_due(&self, reason: &'static str) -> bool {
        let mut warned_at = self.warned_at.lock();
        warned_at.retain(|_, at| at.elapsed() < WARNING_PERIOD);
        let is_due = !warned_at.contains_key(reason);
        warned_at.entry(reason).or_insert_with(Instant::now);
        is_due
    }

    /// Refuses a call for a temporary reason, before anything was done.
    pub(crate) fn refuse_for_now(&self, sentence: &str) -> Status {
        Status::failed_precondition(sentence)
    }

    /// Checks a call's header against this node's identity, the members, and their latest starts.
    /// Also records a member's capabilities and client address from the header.
    pub(crate) fn admit(&self, header: Option<pb::PeerHeader>) -> Result<(), Status> {
        let Some(header) = header else {
            return Err(self.refuse("NO_HEADER", "the call has no header".into()));
        };
        let members = self.node().map(|node| node.effective_membership());
        let name_of = |id: &u64| members.as_ref()?.get_node(id).map(|node| node.name.as_str());
        let retired =
            |id: u64| self.node().is_some_and(|node| node.state().summary().retired.contains(&id));
        let header_check = self.header_check();
        let checked = Header::try_from(header).and_then(|header| {
            let known = |id: u64| match name_of(&id) {
                Some(name) => SenderStatus::Member(name),
                None if retired(id) => SenderStatus::Retired,
                None => SenderStatus::Unknown,
            };
            header_check.check(&header, known, self.peers.boots())?;
            Ok(header)
        });
        match checked {
            Ok(header) => {
                if name_of(&header.from.raft_id).is_some() {
                    let capabilities = MemberCapabilities {
                        feature_level: header.feature_level,
                        memory_limit_bytes: header.memory_limit_bytes,
                    };
                    self.peers.boots().record_capabilities(header.from.raft_id, capabilities);
                    self.peers.record_client_address(
                        header.from.raft_id,
                        &header.client_address,
                        |id| name_of(&id).is_some(),
                    );
                }
                Ok(())
            }
            Err(refusal) => Err(self.refuse(refusal.reason(), refusal.to_string())),
        }
    }

    /// Checks the header of a node that asks to join. It may ask only for itself.
    pub(crate) fn admit_newcomer(
        &self,
        header: Option<pb::PeerHeader>,
        newcomer: &Newcomer,
    ) -> Result<(), Status> {
        let checked = header
            .ok_or(Refusal::Malformed("it is missing"))
            .and_then(Header::try_from)
            .and_then(|header| {
                self.header_check().check_newcomer(&header)?;
                let from = &header.from;
                if (from.raft_id, &from.name) != (newcomer.raft_id, &newcomer.name) {
                    return Err(Refusal::Malformed("a node may ask to join only for itself"));
                }
                let needed = self.node().map_or(1, |node| node.state().summary().feature_level);
                if header.feature_level < needed {
                    return Err(Refusal::Outdated { offered: header.feature_level, needed });
                }
                Ok(())
            });
        checked.map_err(|refusal| self.refuse(refusal.reason(), refusal.to_string()))
    }

    fn header_check(&self) -> HeaderCheck {
        HeaderCheck { cluster: self.peers.cluster(), group: GROUP, me: self.peers.identity() }
    }

    /// The reason why this node refuses every other call of the sender for good: it was retired, or
    /// a later start of the same member is known.
    pub(crate) fn why_refused(&self, header: &Header) -> Option<&'static str> {
        let node = self.node()?;
        if header.cluster.is_none() || header.cluster != self.peers.cluster() {
            return None;
        }
        if node.state().summary().retired.contains(&header.from.raft_id) {
            let (name, raft_id) = (header.from.name.clone(), header.from.raft_id);
            return Some(Refusal::Retired { name, raft_id }.reason());
        }
        self.peers.boots().compare(&header.from).err().map(|refusal| refusal.reason())
    }

    /// The running node, or a refusal until Raft runs.
    pub(crate) fn running(&self) -> Result<&Arc<Node>, Status> {
        self.node()
            .ok_or_else(|| self.refuse_for_now("this node is not in its cluster yet; try again"))
    }

    /// The running node, if it may vote now.
    pub(crate) fn voting(&self) -> Result<&Arc<Node>, Status> {
        let node = self.running()?;
        if node.withholds_votes() {
            return Err(
                self.refuse_for_now("this node has just started and does not vote yet; try again")
            );
        }
        Ok(node)
    }
}
