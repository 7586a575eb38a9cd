//! The scripts that SCRIPT LOAD has stored in the cluster, by their SHA-1.
//!
//! Without roles, the keyspace evicts unused scripts. With roles, an index in the same keyspace
//! records which role has stored which script. When the scripts exceed their limit, the role with
//! the most bytes loses its oldest script. So no role can displace the scripts of a role that
//! stores less, even through several nodes.

use std::collections::HashMap;

use bytes::Bytes;
use tokio::time::timeout;

use super::{members, node_keyspace::NodeKeyspace};
use crate::{
    error::{Error, Rejection},
    node::script_cache::sha1,
    protocol::reply::Reply,
    service::{Consistency, SCRIPTS_KEYSPACE},
    session::client::{Client, TIMEOUT},
    state::{Fields, Operation, Policy, Ttl},
    values::operations::plain_set,
};

pub(crate) const KEYSPACE: NodeKeyspace =
    NodeKeyspace { name: SCRIPTS_KEYSPACE, cap: 4 * 1024 * 1024, policy: Policy::AllKeys };
/// The most bytes of the scripts in the index. The keyspace then has no reason to evict.
const MAX_BYTES: usize = 3 * 1024 * 1024;
/// What a script counts besides its text. This also bounds the size of the index.
const SCRIPT_BYTES: usize = 1024;
/// The most bytes of one script. The rest of the keyspace is for its key and the index.
const MAX_SCRIPT_BYTES: usize = KEYSPACE.cap as usize - SCRIPT_BYTES;
const SHA1_DIGITS: usize = 40;
/// The key of the index. The key of a script is its SHA-1.
const INDEX: Bytes = Bytes::from_static(b"index");
/// How often storing begins again because another node has changed the index.
const MAX_ATTEMPTS: usize = 20;

/// The stored scripts with their roles, the oldest first. Each is one of the value's [`Fields`]:
/// the name is the role, and the value is the SHA-1 and the text's length in four bytes,
/// little-endian.
#[derive(Debug, Default, PartialEq, Eq)]
struct Index(Vec<IndexEntry>);

#[derive(Debug, Clone, PartialEq, Eq)]
struct IndexEntry {
    role: Bytes,
    sha1: Bytes,
    bytes: u32,
}

impl Index {
    fn decode(value: &Bytes) -> Self {
        let entries = Fields::new(value).filter_map(|field| {
            let (sha1, bytes) = field.value.split_last_chunk()?;
            let [role, sha1] = [field.name, sha1].map(|part| value.slice_ref(part));
            Some(IndexEntry { role, sha1, bytes: u32::from_le_bytes(*bytes) })
        });
        Self(entries.collect())
    }

    fn encode(&self) -> Bytes {
        let value = |one: &IndexEntry| [&one.sha1[..], &one.bytes.to_le_bytes()].concat();
        let values: Vec<_> = self.0.iter().map(value).collect();
        Fields::pack(self.0.iter().zip(&values).map(|(one, value)| (&one.role[..], &value[..])))
    }

    /// Adds a script, and evicts older ones down to `MAX_BYTES`. Returns the SHA-1 of each evicted
    /// script that no other role has stored.
    fn add(&mut self, new: IndexEntry) -> Vec<Bytes> {
        let counted = |one: &IndexEntry| SCRIPT_BYTES + one.bytes as usize;
        self.0.push(new);
        let mut sums = HashMap::<Bytes, usize>::new();
        self.0.iter().for_each(|one| *sums.entry(one.role.clone()).or_default() += counted(one));
        let mut removed = Vec::new();
        while sums.values().sum::<usize>() > MAX_BYTES {
            // Of equal entries `max_by_key` takes the last, which is the oldest one here.
            let older = (0..self.0.len() - 1).rev();
            let Some(at) = older.max_by_key(|at| sums[&self.0[*at].role]) else { break };
            let gone = self.0.remove(at);
            sums.entry(gone.role.clone()).and_modify(|sum| *sum -= counted(&gone));
            removed.push(gone.sha1);
        }
        removed.retain(|sha1| self.0.iter().all(|one| one.sha1 != *sha1));
        removed
    }
}

/// A script that some client has loaded.
pub(crate) async fn find(client: &Client, wanted: &str) -> Result<Option<Bytes>, Reply> {
    if wanted.len() != SHA1_DIGITS {
        return Ok(None);
    }
    let mut found = KEYSPACE.get(client, wanted.as_bytes(), client.consistency()).await?;
    if found.is_none() && client.confirms_misses() {
        found = KEYSPACE.get(client, wanted.as_bytes(), Consistency::Linearizable).await?;
    }
    // Others may write to the keyspace too.
    Ok(found.map(|found| found.value.into_bytes()).filter(|text| sha1(text) == wanted))
}

/// Refuses a script that is too large for the keyspace, however much memory is free.
pub(crate) fn check_size(text: &[u8]) -> Result<(), Reply> {
    if text.len() <= MAX_SCRIPT_BYTES {
        return Ok(());
    }
    Err(Reply::Error(format!(
        "ERR the script has {} bytes, and SCRIPT LOAD stores at most {MAX_SCRIPT_BYTES}; send it \
         with EVAL, or pass its data as arguments",
        text.len()
    )))
}

/// Keeps a script where all nodes find it.
pub(crate) async fn store(client: &Client, sha1: &str, text: &Bytes) -> Result<(), Reply> {
    let (role, sha1) = (client.role_name().into(), Bytes::from(sha1.to_owned()));
    let set = plain_set(&sha1, text.clone(), Ttl::Never)?;
    let entry = IndexEntry { role, sha1, bytes: text.len() as u32 };
    let busy = || Error::ResourceExhausted("other clients keep loading scripts; try again".into());
    let mut turn = None;
    for _ in 0..MAX_ATTEMPTS {
        // Without roles, there is no index.
        if !client.node.access.needs_token() {
            return write_if(client, text, None, vec![set]).await.map(drop);
        }
        let found = KEYSPACE.get(client, &INDEX, Consistency::Linearizable).await?;
        let (version, mut index) = found
            .map(|found| (found.version, Index::decode(&found.value.into_bytes())))
            .unwrap_or_default();
        let mut writes = vec![set.clone()];
        if !index.0.contains(&entry) {
            // The clients of this node change the index in turn, so that they do not conflict.
            // After waiting for the lock, read the index again.
            if turn.is_none() {
                let storing = timeout(TIMEOUT, client.node.scripts.storing.lock()).await;
                turn = Some(storing.map_err(|_| busy())?);
                continue;
            }
            let delete = |key| Operation::Delete { key, if_version: None, return_previous: false };
            writes.extend(index.add(entry.clone()).into_iter().map(delete));
            writes.push(plain_set(&INDEX, index.encode(), Ttl::Never)?);
        }
        if write_if(client, text, Some((INDEX, version)), writes).await? {
            return Ok(());
        }
    }
    Err(busy().into())
}

/// As [`NodeKeyspace::write_if`]. Workers need their scripts to drain a full database, so a script
/// without room in the keyspace goes to the caches of the nodes.
async fn write_if(
    client: &Client,
    text: &Bytes,
    version: Option<(Bytes, u64)>,
    writes: Vec<Operation>,
) -> Result<bool, Reply> {
    match KEYSPACE.write_if(client, version, writes).await {
        Err(Error::Rejected(Rejection::NoRoom { .. })) => {
            members::cache_everywhere(client, text).await;
            Ok(true)
        }
        written => Ok(written?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_format_of_the_index_stays() {
        let index = Index(vec![IndexEntry { role: "cart".into(), sha1: "ab".into(), bytes: 258 }]);
        let golden = Bytes::from_static(b"\x04cart\x06ab\x02\x01\0\0");
        assert_eq!((index.encode(), Index::decode(&golden)), (golden, index));
    }
}
