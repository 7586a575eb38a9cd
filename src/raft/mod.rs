//! The Raft node: openraft between the state and the disk. No other module names openraft.
//!
//! # Reading order
//!
//! | part | its job |
//! |---|---|
//! | `types`, `runtime`, `options`, `convert` | openraft's types, settings and encodings |
//! | `node`, `start`, `status` | one running node, how it starts, and its status |
//! | `storage` | openraft's log and state machine, snapshots, and full disks |
//! | `replication` | the way of a write: group commit, the network, and its outcome |
//! | `reads` | read indexes, leader leases, read leases, and the staleness of followers |
//! | `clock` | the replicated clock |
//! | `leadership` | who leads, failover, and leadership transfer |
//! | `members` | membership changes, and recovery from a lost quorum |
//! | `divergence` | finding members whose states differ |
//! | `peers` | connections to the other nodes, and both ends of their calls |
//! | `error_texts` | the causes that peers tell each other only by text |
//! | `milestones` | the moments at which the simulation strikes |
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
mod members;
mod milestones;
mod node;
mod options;
mod peers;
mod reads;
mod replication;
mod runtime;
mod start;
mod status;
mod storage;
mod types;

pub use clock::date::TOLERANCE_MS as DATE_TOLERANCE_MS;
pub use clock::record::keep_clock;
pub use clock::{ClockSample, SlewedClock};
pub use divergence::comparison::{DifferingMember, FingerprintKind};
pub use divergence::digest::StateDigest;
pub use error_texts::is_disk_full;
pub use larder_client::node::{Member, RaftStatus, Role};
pub use leadership::view::{LeaderTransfer, LeaderView, Leadership, LeadershipChanges};
pub use members::membership::{JoinError, MemberProgress, MembershipView, request_join};
pub use members::recover::{NETWORK_DELAY, Recovered};
pub use members::request::{MembershipRequest, Newcomer, PendingRequest};
pub use node::Node;
pub use options::{Options, founders};
pub use peers::client::{EncodedCommand, MemberClient};
pub use peers::handshake;
pub use peers::hello::{HelloAnswer, hello};
pub use peers::host::{AnswerRedis, Deliver, PeerHost};
pub use peers::port::serve_peers;
pub use peers::relay::{Published, Relay};
pub use peers::round_trips::RoundTrips;
pub use peers::service::MAX_FORWARDED;
pub use peers::{Directory, GROUP, LocalNode, Peers};
pub use reads::acks::Witness;
pub use reads::reader::{ReadIndex, ReadIndexRound};
pub use replication::access_hints::AccessHints;
pub use replication::kept_outcomes::{
    FIRST_FORWARDED, KeptOutcome, KeptOutcomes, Verdict, number_forwarded,
};
pub use replication::leader_runs::{NumberedTxn, RunTxns, TxnResult};
pub use replication::own_writes::{OwnWrite, WriteOutcome};
pub use replication::pieces::wait_for_memory_in_turn;
pub use replication::proposer::DispatchState;
pub use replication::tail::Tail;
pub use replication::turns::Turn;
pub use replication::window::{Slot, Window};
pub use start::Hooks;
pub use storage::gaps::Gaps;
pub use storage::replay::{Replayed, replay};
pub use storage::state_machine::{SharedState, SnapshotEvent, SnapshotEventKind};
pub use types::{Outcomes, PeerNode, Proposal, TypeConfig};
