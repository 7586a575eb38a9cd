//! Admission control: all limits on the connections, the memory and the CPU time of clients.
//!
//! | module | what it limits |
//! |---|---|
//! | [`layout`] | the four parts of the memory limit |
//! | [`memory_budget`] | the part of the data: keys, the watch history, sessions and locks |
//! | [`pool`] | every large allocation of the rest |
//! | [`audit`] | nothing; it notices an allocation without a permit |
//! | `connections` | open connections, and the loans of free memory that they share |
//! | `permits` | [`Admission`]: concurrent requests and streams. It owns the budgets below |
//! | `request_budget`, `backlog` | large requests that have arrived and have not run |
//! | `overdraft` | open transactions |
//! | `response_budget` | responses that clients have not read |
//! | `soft_limit` | what a node can drop: messages, tracked keys and invalidations |
//! | `work`, `collection` | the time and the memory of one running request |
//! | [`event_loop`] | the time that clients take from Raft on the thread that they share |
//! | `large_writes` | the time of a large write |
//! | `heartbeat` | nothing; it notices when the threads that serve clients are blocked |
//!
//! # Invariants
//! - Requests, replies and the state of connections have a queue each. One queue for all could
//!   deadlock, because a request keeps its memory while it waits for that of its reply.
//!
//! # Not here
//! The measurement of free memory ([`memory`](crate::memory)), the max memory of keys
//! ([`state`](crate::state)), and full disks ([`raft`](crate::raft)).

pub mod audit;
mod backlog;
mod collection;
mod connections;
pub mod event_loop;
mod heartbeat;
mod large_writes;
pub mod layout;
pub mod memory_budget;
mod overdraft;
mod permits;
pub mod pool;
mod request_budget;
mod response_budget;
mod soft_limit;
mod work;

pub use collection::Collection;
pub use connections::{
    AddressPlace, ClientWait, Connection, FileShare, Footprint, HeldReply, HeldRequest, InProgress,
    Loan, PortGroup, Shortage, StreamPlace, socket,
};
pub(crate) use connections::{Connections, ReceiveQueues};
pub use event_loop::EventLoop;
pub use heartbeat::Heartbeat;
pub use large_writes::transfer_time;
pub use permits::{
    Admission, BACKUPS, EVENT_STREAMS, Kept, Limits, MAX_OPERATIONS, Permit, RequestPermit,
};
pub use request_budget::{MEDIUM_BYTES, REQUEST_PATIENCE, RequestBudget, RequestMemory};
pub use response_budget::{PERMIT_TIMEOUT, ResponseBudget, ResponsePermit};
pub use soft_limit::SoftLimit;
pub use work::{
    ITEM_BYTES, Presence, ThreadTime, WorkPool, WorkQuota, is_large, offload, offload_polls, quota,
};
pub use work::{run_with_restarts, too_long};
