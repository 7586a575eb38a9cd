//! Reads a client's [`Catalog`] of function libraries from their internal keyspace.
//!
//! The keyspace has one *value* with the libraries of each role that owns some, and one with the
//! shared libraries. The node caches decoded values by version, so it usually reads only versions.

use std::sync::Arc;

use bytes::Bytes;

use super::node_keyspace::NodeKeyspace;
use crate::{
    node::{
        Node,
        catalog::{Catalog, SHARED_KEY, StoredLibraries},
        library,
    },
    protocol::reply::Reply,
    service::{Consistency, Ctx, FUNCTIONS_KEYSPACE},
    session::client::Client,
    state::{MAX_VALUE_BYTES, Policy},
};

/// Its cap grows with the roles that have libraries.
pub(crate) const KEYSPACE: NodeKeyspace = NodeKeyspace {
    name: FUNCTIONS_KEYSPACE,
    cap: 2 * MAX_VALUE_BYTES as u64,
    policy: Policy::NoEviction,
};

/// The name, the owner and the code of each library in a stored value.
pub fn libraries_in(value: &[u8]) -> Vec<(String, Option<String>, Bytes)> {
    let all = library::decode(&Bytes::copy_from_slice(value)).into_iter();
    all.map(|library| (library.name.clone(), library.owner.clone(), library.code.clone())).collect()
}

/// Adds the libraries of the value `saved` to the value `present`. A library of the same name
/// stays, unless `replace` is set. Also returns the names of the libraries that are left out
/// because another one has a function of theirs.
pub fn merge_libraries(present: &Bytes, saved: &Bytes, replace: bool) -> (Bytes, Vec<String>) {
    let (mut all, mut clashes) = (library::decode(present), Vec::new());
    for new in library::decode(saved) {
        let namesake = all.iter().position(|one| one.name == new.name);
        let mut functions =
            all.iter().filter(|one| one.name != new.name).flat_map(|one| &one.functions);
        let is_taken = functions.any(|taken| {
            new.functions.iter().any(|own| own.name.eq_ignore_ascii_case(&taken.name))
        });
        match namesake {
            Some(_) if !replace => {}
            _ if is_taken => clashes.push(new.name.clone()),
            Some(at) => all[at] = new,
            None => all.push(new),
        }
    }
    (library::encode(&all), clashes)
}

/// Copies a small value, which may be a slice of a far larger reply of another shard.
fn detached(value: Bytes) -> Bytes {
    if value.len() < MAX_VALUE_BYTES / 16 { Bytes::copy_from_slice(&value) } else { value }
}

fn key_of(role: &str) -> Bytes {
    format!("role:{role}").into()
}

/// The keys of the values that a catalog with these owners has.
fn keys_of(owners: &[String]) -> impl Iterator<Item = Bytes> {
    owners.iter().map(|role| key_of(role)).chain([Bytes::from_static(SHARED_KEY)])
}

/// The version of a value of [`KEYSPACE`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LibraryVersion {
    pub(crate) key: Bytes,
    /// 0 if the key does not exist.
    pub(crate) version: u64,
}

/// Whether the keys of [`KEYSPACE`] still have these versions. False if the read fails, or the
/// cluster is sharded.
pub(crate) async fn are_current(
    node: &Node,
    versions: &[LibraryVersion],
    consistency: Consistency,
    ctx: Ctx,
) -> bool {
    let name = FUNCTIONS_KEYSPACE.to_owned().try_into().ok();
    let Some(name) = name.filter(|_| node.frontend.has_all_keyspaces()) else { return false };
    let keys: Vec<_> = versions.iter().map(|value| value.key.clone()).collect();
    node.frontend.heads(&name, &keys, consistency, ctx).await.is_ok_and(|heads| {
        let found = heads.iter().map(|head| head.as_ref().map_or(0, |head| head.version));
        found.eq(versions.iter().map(|value| value.version))
    })
}

impl Catalog {
    /// The libraries that a client may call, as this node has read them last.
    pub(crate) fn cached_for_calls(client: &Client) -> Option<Self> {
        let Node { access, libraries, .. } = &*client.node;
        let owners = access.trusted_by(client.role());
        let values = keys_of(&owners).map(|key| libraries.latest(&key)).collect::<Option<_>>()?;
        let owner = (!access.allows_all(client.role())).then(|| client.role_name());
        Some(Self { owner, owners, values, may_be_stale: true })
    }

    /// The libraries that a client may call.
    pub(crate) async fn for_calls(
        client: &Client,
        consistency: Consistency,
    ) -> Result<Self, Reply> {
        Self::read(client, client.node.access.trusted_by(client.role()), consistency).await
    }

    /// The libraries that a client may list. With the permission to write everything, it sees all.
    pub(crate) async fn for_administration(
        client: &Client,
        consistency: Consistency,
    ) -> Result<Self, Reply> {
        let access = &client.node.access;
        if access.allows_all(client.role()) {
            return Self::read(client, access.defined_roles(), consistency).await;
        }
        Self::for_calls(client, consistency).await
    }

    /// Reads the libraries of the roles in `owners`, and the shared ones.
    async fn read(
        client: &Client,
        owners: Vec<String>,
        consistency: Consistency,
    ) -> Result<Self, Reply> {
        let keys: Vec<Bytes> = keys_of(&owners).collect();
        let (cache, mut values) = (&client.node.libraries, Vec::with_capacity(keys.len()));
        let versions = KEYSPACE.versions(client, &keys, consistency).await?;
        for (version, key) in versions.into_iter().zip(keys) {
            if let Some(known) = cache.get(&key, version) {
                values.push(known);
                continue;
            }
            let found =
                if version == 0 { None } else { KEYSPACE.get(client, &key, consistency).await? };
            let (version, libraries) = found
                .map(|found| (found.version, library::decode(&detached(found.value.into_bytes()))))
                .unwrap_or_default();
            let value = Arc::new(StoredLibraries { key, version, libraries });
            cache.insert(Arc::clone(&value));
            values.push(value);
        }
        let owner = (!client.node.access.allows_all(client.role())).then(|| client.role_name());
        let may_be_stale = matches!(consistency, Consistency::Local { .. });
        Ok(Self { owner, owners, values, may_be_stale })
    }
}
