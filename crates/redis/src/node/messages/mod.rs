//! Messages that a node pushes to its clients.
//!
//! - Pub/Sub: `channels` has the subscribers of this node, and `subscriptions` those of other
//!   members. `inbox` queues the messages of one subscriber, and `fanout` lets inboxes share them.
//! - Client-side caching: `tracking` knows which clients cache which keys. `caching` has one
//!   client's settings, and `invalidations` its unsent messages.
//! - `notifications` watches the changes of keys for both, and for blocked clients. `spread` does
//!   so for a spread keyspace.

pub(crate) mod caching;
pub(crate) mod channels;
mod fanout;
pub(crate) mod inbox;
pub(crate) mod invalidations;
pub(crate) mod notifications;
mod spread;
pub(crate) mod subscriptions;
pub(crate) mod tracking;
