//! The judge of numbered databases. A keyspace that adopts one loses none of its writes.

use std::cell::Cell;

use larder::{proto::v1 as pb, state::DATABASES};
use rand::{random, random_ratio};

use super::judges::{ATTEMPT, Step};
use crate::{
    harness::{Rpc, within},
    shards::support::increment,
};

/// Counts in a database, and sometimes creates its keyspace meanwhile. `unused` is the next number
/// that has none. No keyspace is dropped, because a drop without a reply may take effect later.
pub async fn judge(unused: &Cell<u32>, [admin, one, other]: [&Rpc; 3]) -> Step {
    let name = unused.get().min(DATABASES - 1).to_string();
    let key = format!("adopted-{}", random::<u64>());
    let count = async |client: &Rpc| {
        Some(client.send(within(ATTEMPT, increment(&name, &key, None))).await.ok()?.value)
    };
    let first = count(one).await?;
    let adopt = async {
        if unused.get() < DATABASES && random_ratio(1, 10) {
            unused.set(unused.get() + 1);
            let policy = pb::Policy::NoEviction.into();
            let request =
                pb::CreateKeyspaceRequest { name: name.clone(), policy, ..Default::default() };
            drop(admin.send(within(ATTEMPT, request)).await);
        }
    };
    let (second, ()) = tokio::join!(count(other), adopt);
    Some(match [first, second?, count(one).await?] {
        [1, 2, 3] => Ok(()),
        sums => Err(format!("three increments in database {name} got the sums {sums:?}")),
    })
}
