//! The state of one client, and what a command can do in the client's name. It has no socket.
//!
//! - `client` has the state, and `queue` the watched keys and the commands since MULTI.
//! - `solo` runs a read-modify-write on this node, which sees the client as a `caller`.
//!   `forward` translates a command for a proxy session, where its `remote_replies` are `logged`.
//! - `messaging` publishes and subscribes, and `monitoring` feeds MONITOR.

pub(super) mod caller;
pub(super) mod client;
pub(super) mod forward;
pub(super) mod logged;
mod messaging;
pub(super) mod monitoring;
pub(super) mod queue;
pub(super) mod remote_replies;
mod solo;
