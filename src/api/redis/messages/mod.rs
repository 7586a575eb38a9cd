//! Messages to clients: of channels, and about keys that have changed.
//!
//! `channels` knows the subscribers of this node, `subscriptions` those of the others, and `inbox`
//! has what waits for one of them. `tracking` knows which clients cache which keys, `caching` how a
//! client does it, and `invalidations` has what waits for one of them. `notifications` follows all
//! changes of keys for both, and `spread` those of a spread keyspace.

pub(super) mod caching;
pub(super) mod channels;
pub(super) mod inbox;
pub(super) mod invalidations;
pub(super) mod notifications;
mod spread;
pub(super) mod subscriptions;
pub(super) mod tracking;
