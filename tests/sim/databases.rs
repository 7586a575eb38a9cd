//! The judge of eviction among the numbered databases. They stay within the max memory of
//! "default", and each takes writes although the others have filled it.
//!
//! Only keys with a TTL are evicted, and no other judge has such keys there.

use bytes::Bytes;
use larder::proto::v1 as pb;
use rand::random;

use super::{
    judges::{ATTEMPT, Step},
    pick,
};
use crate::{
    harness::{Rpc, within},
    shards::support::{HOUR_MS, ensure, set},
};

const CAP_BYTES: u64 = 1 << 20;
const GROUP: [&str; 3] = ["default", "14", "15"];

pub async fn prepare(admin: &Rpc) {
    let (cap_bytes, policy) = (Some(CAP_BYTES), pb::Policy::Volatile.into());
    let request = pb::SetKeyspaceRequest { name: GROUP[0].into(), cap_bytes, policy, evict: true };
    admin.call(request).await.unwrap();
}

/// A refused write gives no verdict, which fails the run once the faults have ended.
pub async fn judge(client: &Rpc, value: Bytes) -> Step {
    let (ttl_ms, key) = (Some(HOUR_MS), format!("evicted-{}", random::<u8>()));
    let request = pb::SetRequest { value, ttl_ms, ..set(pick(&GROUP), key, "") };
    client.send(within(ATTEMPT, request)).await.ok()?;
    let listed = client.send(within(ATTEMPT, pb::ListKeyspacesRequest {})).await.ok()?;
    let members = listed.keyspaces.iter().filter(|one| GROUP.contains(&one.name.as_str()));
    let bytes: u64 = members.map(|one| one.bytes).sum();
    Some(ensure(bytes <= CAP_BYTES, format!("the databases have {bytes} of {CAP_BYTES} bytes")))
}
