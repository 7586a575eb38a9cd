//! Reads and writes an internal keyspace in which the nodes keep scripts or libraries.
//!
//! A node does so for a client, but with its own permissions. The first write creates the keyspace,
//! and a write that does not fit raises its *cap* (its max memory). In a full cache, the keyspace
//! is created with a placeholder cap, and other keyspaces then evict keys for a real one.

use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;

use crate::{
    error::{Error, Rejection, Result},
    service::{
        Consistency, Ctx, KeyspaceName, Read, RoleId, ValuePart, Write,
        outcomes::{CommitOutcome, typed},
        queries::ListKeyspaces,
    },
    session::client::Client,
    state::{
        Compare, KeyspaceInfo, MAX_VALUE_BYTES, Operation, Outcome, PLACEHOLDER_CAP, Policy,
        Relation, Test, Txn, TxnOperation, Versioned, is_database,
    },
};

/// In a full cache, the cap is the stored or available bytes divided by this. See `reduced_cap`.
const FULL_CACHE_PART: u64 = 16;
/// How often a write is repeated after its keyspace was created or enlarged.
const MAX_RETRIES: usize = 4;

/// The name and the settings of an internal keyspace.
pub(crate) struct NodeKeyspace {
    pub(crate) name: &'static str,
    /// The initial cap. If the keyspace evicts nothing, the cap grows as needed: the quotas of the
    /// roles limit it.
    pub(crate) cap: u64,
    pub(crate) policy: Policy,
}

impl NodeKeyspace {
    fn name(&self) -> Result<KeyspaceName> {
        self.name.to_owned().try_into()
    }

    /// Whether a local read finds no such keyspace. The lookup of its name would ask the leader.
    async fn is_missing(&self, client: &Client, consistency: Consistency) -> Result<bool> {
        if !matches!(consistency, Consistency::Local { .. }) {
            return Ok(false);
        }
        let read = client.node.frontend.query_with(ListKeyspaces {}, consistency, as_node(client));
        Ok(read.await?.found.iter().all(|one| one.name != self.name))
    }

    pub(crate) async fn get(
        &self,
        client: &Client,
        key: &[u8],
        consistency: Consistency,
    ) -> Result<Option<Versioned>> {
        let consistency = with_own_writes(client, consistency);
        if self.is_missing(client, consistency).await? {
            return Ok(None);
        }
        let (keyspace, key) = (self.name()?, Bytes::copy_from_slice(key));
        let read = Read { keyspace, key, look: None, part: ValuePart::Whole, consistency };
        let got = client.node.frontend.get(read, as_node(client)).await;
        Ok(if_exists(got)?.and_then(|got| got.found))
    }

    /// The versions of keys, without their values. A missing key has the version 0.
    pub(crate) async fn versions(
        &self,
        client: &Client,
        keys: &[Bytes],
        consistency: Consistency,
    ) -> Result<Vec<u64>> {
        let consistency = with_own_writes(client, consistency);
        if self.is_missing(client, consistency).await? {
            return Ok(vec![0; keys.len()]);
        }
        let (frontend, name) = (&client.node.frontend, self.name()?);
        let heads = frontend.heads(&name, keys, consistency, as_node(client)).await;
        let heads = if_exists(heads)?.unwrap_or_else(|| vec![None; keys.len()]);
        Ok(heads.into_iter().map(|head| head.map_or(0, |head| head.version)).collect())
    }

    /// Applies all writes if the keys still have these `versions`. Returns whether they had.
    pub(crate) async fn write_if(
        &self,
        client: &Client,
        versions: impl IntoIterator<Item = (Bytes, u64)>,
        writes: Vec<Operation>,
    ) -> Result<bool> {
        let compare =
            |(key, version)| Compare { key, test: Test::Version(Relation::Equal, version) };
        let compares = versions.into_iter().map(compare).collect();
        let then = writes.into_iter().map(TxnOperation::Write).collect();
        let txn = Operation::Txn(Txn { compares, then, ..Txn::default() });
        let mut written = self.write(client, txn.clone()).await;
        for _ in 0..MAX_RETRIES {
            match &written {
                Err(Error::Rejected(rejection)) if self.prepare(client, rejection).await? => {}
                _ => break,
            }
            written = self.write(client, txn.clone()).await;
        }
        Ok(typed::<CommitOutcome>(written?)?.succeeded)
    }

    /// Creates the keyspace or raises its cap, if that is why a write was rejected. Returns whether
    /// to retry the write.
    async fn prepare(&self, client: &Client, rejection: &Rejection) -> Result<bool> {
        match rejection {
            Rejection::NoKeyspace => {
                let mut created = self.create(client, self.cap).await;
                if reduced_cap(&created).is_some() {
                    created = self.create(client, PLACEHOLDER_CAP).await;
                }
                created.map(|()| true)
            }
            Rejection::NoRoom { needed, cap } => self.enlarge(client, *cap, *needed).await,
            Rejection::Txn { rejection, .. } => Box::pin(self.prepare(client, rejection)).await,
            _ => Ok(false),
        }
    }

    async fn create(&self, client: &Client, cap: u64) -> Result<()> {
        let create = Operation::CreateKeyspace { name: self.name.into(), cap, policy: self.policy };
        match client.node.frontend.command(create, as_node(client)).await {
            Ok(_) | Err(Error::Rejected(Rejection::KeyspaceExists)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Raises the current `cap`, which is too small for `needed` bytes. Returns whether it did.
    ///
    /// In a full cache, "default" evicts keys for the new cap. If it cannot, the state refuses the
    /// cap with `NoRoom`. At feature level 7 it does not, so a library then gets only free memory.
    async fn enlarge(&self, client: &Client, cap: u64, needed: u64) -> Result<bool> {
        let grows = self.policy == Policy::NoEviction;
        let wanted = match cap < self.cap {
            true => self.cap,
            // Enough for another value of the largest size, with its key.
            false if grows => cap + MAX_VALUE_BYTES as u64 * 9 / 8,
            false => return Ok(false),
        };
        // The rejection names the effective cap, which a lower max memory may have scaled down.
        // `wanted` must not lower the configured cap.
        let keyspaces = keyspaces(client).await?;
        if keyspaces.iter().any(|one| one.name == self.name && one.cap > wanted) {
            return Ok(false);
        }
        let raise = |cap, evict| Operation::SetKeyspace { cap: Some(cap), policy: None, evict };
        let raised = self.write(client, raise(wanted, false)).await;
        let Some(reduced) = reduced_cap(&raised) else { return raised.map(|_| true) };
        let evicts = !grows || default_evicts(&keyspaces);
        let raised = self.write(client, raise(reduced.max(cap + needed).min(wanted), evicts)).await;
        if reduced_cap(&raised).is_some() { Ok(false) } else { raised.map(|_| true) }
    }

    async fn write(&self, client: &Client, operation: Operation) -> Result<Outcome> {
        let write = Write { keyspace: self.name()?, session: None, operation };
        let (_, applied) = client.node.frontend.write(write, as_node(client)).await?;
        client.scripts_revision.fetch_max(applied.revision, Relaxed);
        match applied.outcome {
            Outcome::Rejected(rejection) => Err(rejection.into()),
            outcome => Ok(outcome),
        }
    }

    /// Deletes all keys.
    pub(crate) async fn clear(&self, client: &Client) -> Result<()> {
        let frontend = &client.node.frontend;
        let deleted = frontend.delete_prefix(self.name()?, Bytes::new(), as_node(client)).await;
        let revision = if_exists(deleted)?.map_or(0, |deleted| deleted.revision);
        client.scripts_revision.fetch_max(revision, Relaxed);
        Ok(())
    }
}

/// Makes a local read see what the client has loaded or deleted.
fn with_own_writes(client: &Client, mut consistency: Consistency) -> Consistency {
    if let Consistency::Local { min_revision, .. } = &mut consistency {
        *min_revision = client.scripts_revision.load(Relaxed);
    }
    consistency
}

/// If a cap was rejected for lack of free memory: the cap to begin with instead.
fn reduced_cap<T>(result: &Result<T>) -> Option<u64> {
    match result {
        Err(Error::Rejected(
            Rejection::CapBelowUsage { stored: bytes, .. }
            | Rejection::CapsTooLarge { available: bytes },
        )) => Some(bytes / FULL_CACHE_PART),
        _ => None,
    }
}

async fn keyspaces(client: &Client) -> Result<Vec<KeyspaceInfo>> {
    let keyspaces = client.node.frontend.query(ListKeyspaces {}, as_node(client)).await?.found;
    Ok(keyspaces)
}

/// Whether "default" and the databases that share its memory can give up memory by evicting keys.
fn default_evicts(keyspaces: &[KeyspaceInfo]) -> bool {
    let mut group = keyspaces.iter().filter(|one| one.id == 0 || is_database(one.id)).peekable();
    group.peek().is_none()
        || group.any(|member| match member.policy {
            Policy::AllKeys => true,
            Policy::Volatile | Policy::VolatileTtl => member.expiring > 0,
            Policy::NoEviction => false,
        })
}

/// `None` if the keyspace was never created.
fn if_exists<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(Error::Rejected(Rejection::NoKeyspace)) => Ok(None),
        result => result.map(Some),
    }
}

fn as_node(client: &Client) -> Ctx {
    Ctx { role: RoleId::NODE, ..client.ctx() }
}
