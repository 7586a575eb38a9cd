//! Warns if the keyspace may evict keys that the source never would, such as the jobs of a queue.

use crate::{client::Policy, state::database_id};

/// The warning for a source with this `maxmemory-policy`, if one is due.
pub(super) fn warning(source: &str, keyspace: &str, policy: Policy) -> Option<String> {
    let (keys, wanted) = match (source, policy) {
        ("noeviction", Policy::AllKeys) => ("any key", "noeviction"),
        ("noeviction", Policy::Volatile | Policy::VolatileTtl) => ("keys with a TTL", "noeviction"),
        ("volatile-ttl", Policy::AllKeys) => ("keys without a TTL", "volatile-ttl"),
        (_, Policy::AllKeys) if source.starts_with("volatile-") => {
            ("keys without a TTL", "volatile")
        }
        _ => return None,
    };
    // A numbered database has the policy of "default" until it is created.
    let otherwise = match database_id(keyspace) {
        Some(_) => " (or the same for default, if the keyspace was never created)",
        None => "",
    };
    Some(format!(
        "the source has the eviction policy {source}, but the keyspace {keyspace} may evict {keys} \
         once it is full; unless the data are only a cache, run larder keyspace set {keyspace} \
         --policy {wanted}{otherwise}"
    ))
}
