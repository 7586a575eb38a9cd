//! The Raft node: openraft between the state and the disk. No other module names openraft.
//!
//! # Reading order
//!
//! | file | its job |
//! |---|---|
//! | `types`, `options` | openraft's type parameters; the settings of a node |
//! | `convert` | translates between openraft's types, messages and log records |
//! | `log_storage` | openraft's log on `store::Log` |
//! | `state_machine` | applies committed entries to `state::Machine`; writes and loads snapshots |
//! | `clock`, `clock_bootstrap` | the replicated clock, and its first reading on a new leader |
//! | `clock_record`, `clock_date` | the clock over a restart of all nodes; the corrected date |
//! | `proposer`, `proposal_queue` | put many commands into one log entry |
//! | `held_keys` | lets changes succeed whose keys others write all the time |
//! | `own_writes` | what became of this node's writes |
//! | `leader_runs` | changes that the leader runs for the clients of all nodes |
//! | `acks`, `reader` | prove that a leader still leads; read indexes and leases |
//! | `access_hints` | tell the leader which keys were read, for eviction |
//! | `freshness` | how stale a follower's data is |
//! | `snapshot_transfers` | keeps log entries that the receivers of snapshots still need |
//! | `handshake` | checks the header of each call between nodes |
//! | `peers` | addresses and connections of the other nodes |
//! | `network` | sends Raft's messages |
//! | `commit_news` | lets the news of a commit travel with the next entry |
//! | `leader_view` | the leader, as this node knows it |
//! | `member_client` | calls to other members |
//! | `relay` | messages that clients publish, for the subscribers on other members |
//! | `node`, `start`, `status` | one running node, how it starts, and its condition |
//! | `hello` | asks any node for its identity and state |
//! | `failover`, `leader_transfer` | replace a dead leader; transfer leadership on purpose |
//! | `freeing` | frees large deleted data slowly, so that clients do not notice it |
//! | `full_disk` | who leads, and whether writes are accepted, while disks are nearly full |
//! | `membership_request`, `membership` | requests to change the membership, and the changes |
//! | `recover` | turns a survivor's data into the start of a new cluster |
//! | `peer_host`, `peer_service`, `peer_streams` | admit and answer the calls of other nodes |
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

mod access_hints;
mod acks;
mod clock;
mod clock_bootstrap;
mod clock_date;
mod clock_record;
mod commit_news;
mod convert;
mod failover;
mod freeing;
mod freshness;
mod full_disk;
pub mod handshake;
mod held_keys;
mod hello;
mod leader_runs;
mod leader_transfer;
mod leader_view;
mod log_storage;
mod member_client;
mod membership;
mod membership_request;
mod network;
mod node;
mod options;
mod own_writes;
mod peer_host;
mod peer_port;
mod peer_service;
mod peer_streams;
mod peers;
mod proposal_queue;
mod proposer;
mod reader;
mod recover;
mod relay;
mod snapshot_transfers;
mod start;
mod state_machine;
mod status;
mod types;

pub use access_hints::AccessHints;
pub use clock::{ClockSample, SlewedClock};
pub use clock_record::keep_clock;
pub use hello::{HelloAnswer, hello};
pub use larder_client::node::{Member, RaftStatus, Role};
pub use leader_runs::{NumberedChange, Ran, RunChanges};
pub use leader_view::{LeaderTransfer, LeaderView, Leadership, LeadershipChanges};
pub use member_client::MemberClient;
pub use membership::{JoinError, MemberProgress, MembershipView, request_join};
pub use membership_request::{MembershipRequest, Newcomer, PendingRequest};
pub use node::Node;
pub use options::{Options, founders};
pub use own_writes::{Fate, OwnWrite};
pub use peer_host::{AnswerRedis, Deliver, PeerHost};
pub use peer_port::serve_peers;
pub use peer_service::MAX_FORWARDED;
pub use peers::{Directory, GROUP, LocalNode, Peers};
pub use proposer::DispatchState;
pub use reader::{ReadIndex, Round};
pub use recover::Recovered;
pub use relay::{Published, Relay};
pub use start::Hooks;
pub use state_machine::{SharedState, SnapshotEvent, SnapshotEventKind};
pub use types::{Outcomes, PeerNode, Proposal, TypeConfig};
