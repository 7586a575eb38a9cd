//! Creates the keyspaces of the setting `keyspaces`, and keeps their caps and policies.
//!
//! Only the leader of shard 0 acts, so during a rolling update its setting counts. Nothing here
//! deletes a key: a keyspace that the setting no longer has stays, and so does a cap that would
//! evict.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tokio::time::{Instant, sleep};

use crate::{
    error::{Error, Rejection, Result},
    raft::Node,
    service::{Consistency, Ctx, Frontend, PlacementDriver, Write, queries::ListKeyspaces},
    state::{DEFAULT_KEYSPACE_NAME, KeyspaceInfo, Operation, Policy, is_database},
};

/// The pause between two comparisons. They read only this node's state.
const ROUND: Duration = Duration::from_millis(200);
/// The pause after a refusal. Each attempt may be an entry of the log.
const REFUSAL_PAUSE: Duration = Duration::from_secs(10);

/// A keyspace as the settings have it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeclaredKeyspace {
    /// Its name.
    pub name: String,
    /// Its cap in bytes; 0 for none.
    pub cap: u64,
    /// Its eviction policy.
    pub policy: Policy,
    /// The shard on which it is created. It may move afterwards.
    pub shard: u32,
}

impl DeclaredKeyspace {
    /// Refuses a change that [`keep_declared`] would undo.
    ///
    /// # Errors
    /// `Invalid`, which names the setting.
    pub fn check(&self, change: &Write) -> Result<()> {
        let Operation::SetKeyspace { cap, policy, .. } = change.operation else { return Ok(()) };
        let is_this = change.keyspace.other().unwrap_or(DEFAULT_KEYSPACE_NAME) == self.name;
        let differs = cap.is_some_and(|cap| cap != self.cap)
            || policy.is_some_and(|policy| policy != self.policy);
        if is_this && differs {
            return Err(Error::Invalid(format!(
                "the max memory and the eviction policy of the keyspace {} come from the setting \
                 `keyspaces`; change them there (in the chart: the value keyspaces)",
                self.name
            )));
        }
        Ok(())
    }
}

/// Runs on the nodes of shard 0, until the task is aborted.
pub async fn keep_declared(
    node: Arc<Node>,
    frontend: Frontend,
    placement: Arc<PlacementDriver>,
    declared: Vec<DeclaredKeyspace>,
) {
    let mut refused = BTreeMap::<&str, Instant>::new();
    loop {
        sleep(ROUND).await;
        if !node.is_leader() {
            continue;
        }
        let Ok(existing) = existing(&frontend).await else { continue };
        for wanted in &declared {
            if refused.get(&*wanted.name).is_some_and(|at| at.elapsed() < REFUSAL_PAUSE) {
                continue;
            }
            let found = existing.iter().find(|one| one.name == wanted.name && !is_database(one.id));
            let aligned = align(&frontend, &placement, wanted, found).await;
            if let Some(router) = frontend.cache.router() {
                router.note_refusal(&wanted.name, aligned.as_ref().err());
            }
            match aligned {
                Ok(()) | Err(Error::Rejected(Rejection::KeyspaceExists)) => {}
                Err(error) if error.is_retryable() => {}
                Err(error) => {
                    refused.insert(&wanted.name, Instant::now());
                    let keyspace = &wanted.name;
                    tracing::warn!(keyspace, %error, "cannot apply the setting `keyspaces`");
                }
            }
        }
    }
}

async fn existing(frontend: &Frontend) -> Result<Vec<KeyspaceInfo>> {
    Ok(frontend.query_with(ListKeyspaces {}, Consistency::LOCAL, Ctx::default()).await?.found)
}

async fn align(
    frontend: &Frontend,
    placement: &PlacementDriver,
    wanted: &DeclaredKeyspace,
    found: Option<&KeyspaceInfo>,
) -> Result<()> {
    let (DeclaredKeyspace { name, cap, policy, shard }, ctx) = (wanted.clone(), Ctx::default());
    let Some(found) = found else {
        let create = Operation::CreateKeyspace { name, cap, policy };
        match (shard, frontend.is_sharded()) {
            (0, _) => frontend.command(create, ctx).await?,
            (_, true) => placement.create_on(shard, create, ctx).await?,
            (_, false) => return Err(Error::Invalid(format!("there is no shard {shard}"))),
        };
        tracing::info!(keyspace = wanted.name, "created a keyspace of the setting `keyspaces`");
        return Ok(());
    };
    // One after the other, so that a cap that is refused does not hold up the policy.
    let changes = [(None, Some(policy)), (Some(cap), None)];
    for ((cap, policy), differs) in
        changes.into_iter().zip([found.policy != policy, found.cap != cap])
    {
        if differs {
            let operation = Operation::SetKeyspace { cap, policy, evict: false };
            let write = Write { keyspace: name.clone().try_into()?, session: None, operation };
            frontend.set_keyspace(write, ctx).await?;
            tracing::info!(keyspace = name, "changed a keyspace as the setting `keyspaces` says");
        }
    }
    Ok(())
}
