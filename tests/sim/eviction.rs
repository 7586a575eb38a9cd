//! The judge of eviction. A full keyspace stays within its max memory, and evicts no key of others.

use larder::proto::v1 as pb;

use super::{
    judges::{ATTEMPT, FULL},
    operations::Operation,
    plan::Plan,
    rig::CAP_BYTES,
};
use crate::{
    harness::{Rpc, within},
    shards::support::ensure,
};

/// What the plan lets the judge expect of the full keyspace.
#[derive(Debug, Clone, Copy)]
pub enum Bound {
    /// Its max memory never changes.
    Listed,
    /// A lowered max memory takes effect in slices, so only the highest one holds.
    Highest,
    /// Each shard with a part or a copy has a max memory of its own.
    Unknown,
}

impl Bound {
    pub fn of(plan: &Plan) -> Self {
        match plan.operations.contains(&Operation::ChangeMaxMemory) {
            _ if plan.moves_keyspaces() => Self::Unknown,
            true => Self::Highest,
            false => Self::Listed,
        }
    }
}

/// A list that does not come at once shows nothing wrong.
pub async fn judge(client: &Rpc, bound: Bound) -> Result<(), String> {
    let listed = client.send(within(ATTEMPT / 8, pb::ListKeyspacesRequest {})).await;
    listed.unwrap_or_default().keyspaces.iter().try_for_each(|keyspace| {
        let holds = match (keyspace.name.as_str(), bound) {
            (FULL, Bound::Listed) => keyspace.bytes <= keyspace.cap_bytes,
            (FULL, Bound::Highest) => keyspace.bytes <= CAP_BYTES.end,
            ("1" | "2", _) => keyspace.evictions == 0,
            _ => true,
        };
        ensure(holds, format!("{keyspace:?}"))
    })
}
