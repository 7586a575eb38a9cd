//! The judge of eviction among the numbered databases. They stay within the max memory of
//! "default", and each takes writes although the others have filled it.
//!
//! Only keys with a TTL are evicted, and no other judge has such keys there.

use bytes::Bytes;
use larder::proto::v1 as pb;
use rand::random;

use super::{
    judges::{ATTEMPT, FULL, Step},
    pick,
    rig::CAP_BYTES,
};
use crate::{
    harness::{Rpc, within},
    shards::support::{HOUR_MS, ensure, set},
};

const MIB: u64 = 1 << 20;
/// The max memory of the other keyspaces. The group gets the rest of the total.
const CAPS: [(&str, u64); 3] = [("1", 9 * MIB), ("2", 3 * MIB), (FULL, CAP_BYTES.end)];
const TOTAL_BYTES: u64 = 16 * MIB;
const GROUP_BYTES: u64 = TOTAL_BYTES - CAPS[0].1 - CAPS[1].1 - CAPS[2].1;
const GROUP: [&str; 3] = ["default", "14", "15"];

/// Sets the limits, and fills the group.
pub async fn prepare(admin: &Rpc) {
    let change = |name: &str| pb::SetKeyspaceRequest { name: name.into(), ..Default::default() };
    for (name, cap_bytes) in CAPS {
        let request = pb::SetKeyspaceRequest { cap_bytes: Some(cap_bytes), ..change(name) };
        admin.call(request).await.unwrap();
    }
    let policy = pb::Policy::Volatile.into();
    admin.call(pb::SetKeyspaceRequest { policy, ..change(GROUP[0]) }).await.unwrap();
    admin.call(pb::SetLimitsRequest { cap_bytes: TOTAL_BYTES, evict: false }).await.unwrap();
    for number in 0..GROUP_BYTES / 100_000 {
        let request = set(GROUP[1], format!("first-{number}"), "x".repeat(100_000));
        admin.call(pb::SetRequest { ttl_ms: Some(HOUR_MS), ..request }).await.unwrap();
    }
}

/// A refused write gives no verdict, which fails the run once the faults have ended.
pub async fn judge(client: &Rpc, value: Bytes) -> Step {
    let (ttl_ms, key) = (Some(HOUR_MS), format!("evicted-{}", random::<u8>()));
    let request = pb::SetRequest { value, ttl_ms, ..set(pick(&GROUP), key, "") };
    client.send(within(ATTEMPT, request)).await.ok()?;
    let listed = client.send(within(ATTEMPT, pb::ListKeyspacesRequest {})).await.ok()?;
    let members = listed.keyspaces.iter().filter(|one| GROUP.contains(&one.name.as_str()));
    let bytes: u64 = members.map(|one| one.bytes).sum();
    Some(ensure(bytes <= GROUP_BYTES, format!("the databases have {bytes} of {GROUP_BYTES} bytes")))
}
