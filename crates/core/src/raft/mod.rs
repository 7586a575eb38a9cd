//! The Raft node: openraft between the state and the disk. No other module names openraft.
//!
//! # Reading order
//! Each part imports only from the rows above it. `tests/quick/layers.rs` holds that order.
//!
//! | part | its job |
//! |---|---|
//! | `types`, `runtime`, `options`, `convert` | openraft's types, settings and encodings |
//! | `quorum`, `lease_rules`, `window` | witnesses, the rules of read leases, and backpressure |
//! | `error_texts`, `milestones` | causes that peers tell by text; moments for the simulation |
//! | `clock` | the replicated clock |
//! | `transactions` | the outcomes, key locks and messages of writes in flight |
//! | `divergence` | finding members whose states differ |
//! | `peers` | connections and calls to the other nodes |
//! | `storage` | openraft's log and state machine, and snapshots |
//! | `reads` | read indexes, leader leases, read leases, and the staleness of followers |
//! | `replication` | the way of a write: group commit, and the network |
//! | `leadership` | who leads, and whether the leader has a quorum |
//! | `node` | one running node: its start, its tasks, its port for peers, and its operations |
//!
//! # What Larder adds to openraft
//! Check this list at each upgrade of openraft. The reasons hold for 0.10.2.
//!
//! - Larder keeps its own times of acknowledgements (`reads::acks`), because heartbeats overlap,
//!   and acknowledgements are held back for read leases.
//! - A restarted node neither votes nor campaigns for one election timeout (`node::start`).
//!   openraft renews the lease of a restarted follower, but not that of a restarted leader, whose
//!   read leases may still run.
//! - The channel to the state machine is large (`node::start`). Apply may wait for memory, and with
//!   a full channel the node would reply to no heartbeat.
//! - A panic in apply ends the node (`storage::state_machine`). openraft does not watch its worker,
//!   so an idle leader would continue.
//! - The watch channel has one queue of waiters (`runtime`), which makes each send cheaper.
//! - Commits still go to a member that gets a snapshot (`replication::network`). A failed stream
//!   starts a backoff, which would delay the entries after the snapshot.
//!
//! # Invariants
//! - An acknowledged write is on disk at a majority. `store` reports an entry only after its sync,
//!   and openraft commits only what a quorum has reported.
//! - A write is proposed again only if it surely was not appended.
//! - A quorum confirms each read index after the read began, or the leader's lease does.
//!
//! # Not here
//! Which cluster a node belongs to (`cluster`), forwarding (`service`), and the meaning of commands
//! (`state`).

mod clock;
mod convert;
mod divergence;
pub(crate) mod error_texts;
mod leadership;
mod lease_rules;
mod milestones;
mod node;
mod options;
mod peers;
mod quorum;
mod reads;
mod replication;
mod runtime;
mod storage;
mod transactions;
mod types;
mod window;

pub(crate) use crate::proto::raft::ForwardId;
pub use clock::date::TOLERANCE_MS as DATE_TOLERANCE_MS;
pub use clock::record::keep_clock;
pub use clock::{ClockSample, SlewedClock};
pub use divergence::comparison::{DifferingMember, FingerprintKind};
pub use divergence::digest::StateDigest;
pub use error_texts::is_disk_full;
pub use larder_client::node::{Member, RaftStatus, Role};
pub use leadership::view::{LeaderTransfer, LeaderView, Leadership, LeadershipChanges};
pub use node::Node;
pub use node::membership::{JoinError, MemberProgress, MembershipView, request_join};
pub use node::peer_port::host::{AnswerRedis, PeerHost};
pub use node::peer_port::port::serve_peers;
pub use node::peer_port::service::{MAX_FORWARDED, MAX_FORWARDED_ANSWER_BYTES};
pub use node::pieces::{giving_way, permit_in_turn};
pub use node::recover::{NETWORK_DELAY, Recovered};
pub use node::start::Hooks;
pub use options::{Options, founders};
pub use peers::client::{EncodedCommand, Grant, MemberClient, Wanted};
pub use peers::handshake;
pub use peers::hello::{HelloAnswer, hello};
pub use peers::membership_request::{MembershipRequest, Newcomer, PendingRequest};
pub use peers::messages::{
    MessageCall, MessageId, Purpose, Rank, Tag, Tagged, pack_tags, with_tags,
};
pub use peers::round_trips::RoundTrips;
pub use peers::{Directory, GROUP, LocalNode, Peers};
pub use quorum::Witness;
pub use reads::reader::{ReadIndex, ReadIndexRound};
pub use replication::access_hints::AccessHints;
pub use replication::proposer::DispatchState;
pub use replication::tail::Tail;
pub use replication::turns::Turn;
pub use storage::gaps::Gaps;
pub use storage::replay::{Replayed, replay};
pub use storage::state_machine::{SharedState, SnapshotEvent, SnapshotEventKind};
pub(crate) use storage::summary::without_lock;
pub use transactions::applied_messages::{AppliedMessages, Delivered};
pub use transactions::committed_messages::{Committed, CommittedMessages};
pub use transactions::deletions::{DeletionWatch, Deletions, WatchedWrites};
pub use transactions::kept_outcomes::{
    FIRST_FORWARDED, KeptOutcome, KeptOutcomes, Verdict, number_forwarded,
};
pub use transactions::leader_runs::{NumberedTxn, RunTxns, TxnResult};
pub use transactions::own_writes::{OwnWrite, WriteOutcome};
pub use types::{Outcomes, PeerNode, Proposal, TypeConfig};
pub use window::{Slot, Window};
