//! Helpers for commands that may name one of the Redis databases 1 to 15.
//!
//! Such a database needs no creation, and shares the max memory and the policy of "default". The
//! list of keyspaces omits it until its first write. Until then it is *unused*.

use tonic::Code;

use crate::{
    client::{Client, ClientError, Keyspace},
    state::{DEFAULT_KEYSPACE_NAME, database_id},
};

/// Whether the unlisted keyspace `name` is an unused database, which its first write creates.
///
/// Probes the keyspace with a read of `prefix`. The result is false if the upgrade is not finished,
/// if the settings declare a keyspace of this name, or if the role may not read `prefix` there.
pub(crate) async fn is_unused_database(
    client: &Client,
    name: &str,
    prefix: &[u8],
) -> Result<bool, ClientError> {
    if database_id(name).is_none() {
        return Ok(false);
    }
    let key = if prefix.is_empty() { b"key" } else { prefix };
    match client.keyspace(name).get(key.to_vec()).await {
        Err(error) if error.is_no_keyspace() || error.code() == Code::PermissionDenied => Ok(false),
        read => read.map(|_| true),
    }
}

/// Finds a keyspace in the list. For an unused database, returns an empty keyspace with the policy
/// of "default", whose max memory is the free memory of "default" (at least 1: 0 means no limit).
pub(crate) fn find_keyspace(all: &[Keyspace], name: &str) -> Option<Keyspace> {
    let listed = |name: &str| all.iter().find(|keyspace| keyspace.name == name).cloned();
    listed(name).or_else(|| {
        let mut unused = database_id(name).and(listed(DEFAULT_KEYSPACE_NAME))?;
        if unused.effective_cap_bytes > 0 {
            unused.effective_cap_bytes =
                unused.effective_cap_bytes.saturating_sub(unused.bytes).max(1);
        }
        (unused.name, unused.spread, unused.shard) = (name.to_owned(), false, 0);
        (unused.keys, unused.bytes, unused.evictions) = (0, 0, 0);
        Some(unused)
    })
}

/// Whether a keyspace is "default", or a database without a max memory of its own.
pub(crate) fn shares_default_memory(keyspace: &Keyspace) -> bool {
    keyspace.name == DEFAULT_KEYSPACE_NAME
        || keyspace.cap_bytes == 0 && database_id(&keyspace.name).is_some()
}
