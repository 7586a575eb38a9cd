//! Settings of keyspaces that are valid, and most likely a mistake.

use crate::{
    client::{Keyspace, Policy},
    cmd::transfer::restore_once::RESTORED_KEYSPACE,
    service::{FUNCTIONS_KEYSPACE, SCRIPTS_KEYSPACE},
    state::{DEFAULT_KEYSPACE_NAME, database_id},
    units::ByteSize,
};

/// A max memory below this many bytes holds few keys, so its number was probably meant as MiB.
const TINY_BYTES: u64 = 16 * 1024;

/// Warns of a max memory that seems to lack its unit. `what` names its owner.
pub(super) fn missing_unit(what: &str, ByteSize(bytes): ByteSize) -> Option<String> {
    (1..TINY_BYTES).contains(&bytes).then(|| {
        format!(
            "{what} has a max memory of only {bytes} bytes; a size without a unit counts bytes, so \
             write {bytes}MiB if you mean that"
        )
    })
}

/// Warns of the keyspace "0", which is not the Redis database 0.
pub(super) fn named_zero(name: &str, policy: Option<Policy>) -> Option<String> {
    (name == "0").then(|| {
        format!(
            "no Redis client reaches the keyspace 0, and its max memory is taken from database 0, \
             which is the keyspace {DEFAULT_KEYSPACE_NAME}; for that database, run `larder \
             keyspace set {DEFAULT_KEYSPACE_NAME} --policy {}`, and drop the keyspace 0",
            policy.map_or("POLICY", Policy::as_str)
        )
    })
}

/// The warnings for an existing keyspace.
pub(super) fn of_existing(keyspace: &Keyspace) -> impl Iterator<Item = String> {
    let Keyspace { name, cap_bytes, policy, .. } = keyspace;
    let is_managed =
        [FUNCTIONS_KEYSPACE, SCRIPTS_KEYSPACE, RESTORED_KEYSPACE].contains(&name.as_str());
    let tiny = missing_unit(&format!("the keyspace {name}"), ByteSize(*cap_bytes));
    named_zero(name, *policy).into_iter().chain(tiny.filter(|_| !is_managed))
}

/// Warns if a drop turns a database that evicts nothing into one that evicts. `all` are the
/// keyspaces before the drop.
pub(super) fn evicts_after_drop(name: &str, all: &[Keyspace]) -> Option<String> {
    let policy = |name: &str| all.iter().find(|keyspace| keyspace.name == name)?.policy;
    let shared = database_id(name).and(policy(DEFAULT_KEYSPACE_NAME))?;
    (policy(name)? == Policy::NoEviction && shared != Policy::NoEviction).then(|| {
        format!(
            "the database {name} now has the policy {shared} of {DEFAULT_KEYSPACE_NAME}, and may \
             evict keys; if clients still use it, run `larder keyspace create {name} --max-memory \
             SIZE --policy noeviction`"
        )
    })
}
