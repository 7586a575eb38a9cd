//! Commands that read before they write run where their keyspace is, not where their client is.
//!
//! One `message` has the commands, the role and the watched keys. A connection collects such
//! commands in its `queue`, and `send` takes them to the keyspace's leader, on whichever shard. The
//! leader `run`s them in a batch of the [service](crate::service).
//!
//! Long work falls back to the client's node. If another shard has the keyspace, the same message
//! goes to a `proxy_session` for the client there.
//! A `survey` of a spread keyspace asks each shard for its partitions.

pub(crate) mod message;
pub(crate) mod proxy_session;
pub(crate) mod queue;
pub(crate) mod run;
pub(crate) mod send;
mod survey;
