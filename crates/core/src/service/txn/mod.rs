//! Optimistic transactions: commands that read before they write, such as scripts.
//!
//! A transaction runs on a copy of its keyspace. Its writes enter the log with the condition that
//! no key of its read set has changed.
//!
//! ```text
//!   client's node                  leader of the keyspace's shard
//!
//!   commands, role,  ----------->  batch: many transactions   --+
//!   watched keys                   on one copy, in one entry    |
//!                                     |                         +--> log
//!   solo: one transaction  <----------+ fallback: long work,    |
//!   on its own copy                     or a denied key         |
//!      +--------------------------------------------------------+
//! ```
//!
//! `checked` checks each key against the caller's role, in both cases. A transaction that only
//! reads runs solo at once, or with its neighbours on a `shared_copy`. `retry_queue` orders the
//! solo transactions that conflict. Transactions wait in `batch_queues`, and `overlap` has the
//! batches in flight. In a spread keyspace, a transaction stays within its `reach`.

pub(super) mod batch;
pub(super) mod batch_queues;
pub(super) mod checked;
mod overlap;
pub(super) mod reach;
pub(super) mod retry_queue;
pub(super) mod shared_copy;
pub(super) mod solo;
