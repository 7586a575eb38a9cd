//! The numbered databases, which a list of keyspaces lacks until their first write.

use tonic::Code;

use crate::{
    client::{Client, ClientError, Keyspace},
    state::{DEFAULT_KEYSPACE_NAME, database_id},
};

/// Whether a keyspace that is not listed is a database that a write creates. It is not before the
/// upgrade is finished, if the settings declare it, or if the role may not read `prefix` there.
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

/// A listed keyspace, or an unused database with the policy and the free memory of "default".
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
