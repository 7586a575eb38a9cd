//! Messages to clients: of channels, and about keys that have changed.
//!
//! `channels` knows the subscribers of this node, `subscriptions` those of the others, and `inbox`
//! has what waits for one of them. `tracking` knows which clients cache which keys, `caching` how a
//! client does it, and `invalidations` has what waits for one of them. `notifications` follows all
//! changes of keys for both, and `spread` those of a spread keyspace.

pub(crate) mod caching;
pub(crate) mod channels;
mod fanout;
pub(crate) mod inbox;
pub(crate) mod invalidations;
pub(crate) mod notifications;
mod spread;
pub(crate) mod subscriptions;
pub(crate) mod tracking;
