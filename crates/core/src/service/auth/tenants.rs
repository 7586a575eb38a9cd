//! Warns if roles write to different numbered databases, as if these isolated tenants.
//!
//! The numbered databases share one max memory with "default", so each of these roles can evict the
//! keys of the others.

use std::sync::Arc;

use crate::{
    service::{Access, Router, routing::learning::STEP_CTX},
    state::DEFAULT_KEYSPACE_NAME,
};

/// Logs each new warning on the leader of shard 0, until the task is aborted.
pub async fn warn_of_shared_databases(router: Arc<Router>, access: Arc<Access>) {
    let mut warned = None;
    loop {
        router.next_round_as_leader().await;
        // A new leader may not have applied the creation of a keyspace yet.
        if shared_databases(&router, &access) == warned || router.catch_up(STEP_CTX).await.is_err()
        {
            continue;
        }
        warned = shared_databases(&router, &access);
        warned.iter().for_each(|warning| tracing::warn!("{warning}"));
    }
}

/// The warning, if any. It names each role that writes to databases of the shared group, while
/// another role writes only to other databases of that group.
fn shared_databases(router: &Router, access: &Access) -> Option<String> {
    let numbered = router.implicit_databases().into_iter().map(|number| number.to_string());
    let sharing: Vec<_> = numbered.chain([DEFAULT_KEYSPACE_NAME.to_owned()]).collect();
    let writers = access.writers_of(&sharing);
    let is_apart = |own: &[String]| {
        writers.iter().any(|(_, other)| other.iter().all(|name| !own.contains(name)))
    };
    let apart = writers.iter().filter(|(_, own)| is_apart(own));
    let apart: Vec<_> = apart.map(|(role, own)| format!("{role} ({})", own.join(", "))).collect();
    (!apart.is_empty()).then(|| {
        format!(
            "the roles {} write to different databases that share one max memory, so each \
                 can evict the keys of the others, or fill their memory; give each numbered \
                 database its own with `larder keyspace create NAME --max-memory SIZE`, or in the \
                 setting `keyspaces`",
            apart.join(", ")
        )
    })
}
