//! The owners of partitions, for clients that route their requests themselves.

use std::sync::Arc;

use super::Router;
use crate::{
    service::KeyspaceName,
    state::{Machine, PartitionMap, partition},
};

/// Which shard should get the requests for a key of a spread keyspace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyOwner {
    /// The shard of this node.
    Here,
    /// Another shard.
    Shard(u32),
    /// The key's partition is moving to this shard. The source may name this shard already.
    Arriving,
}

impl Router {
    /// Whether this node knows of a spread keyspace, and of other shards.
    pub fn has_spread_keyspaces(&self) -> bool {
        self.with_shards(|machine| machine.spread_keyspaces().next()).is_some()
    }

    /// The id and the partitions of a keyspace; `None` unless it is spread.
    pub fn partitions_of(&self, name: &KeyspaceName) -> Option<(u32, Arc<PartitionMap>)> {
        let machine = self.host.node()?.state().read();
        spread(&machine, name).map(|(id, map)| (id, Arc::clone(map)))
    }

    /// The owner of a key, as far as this node knows; `None` unless the keyspace is spread,
    /// and there are other shards.
    pub fn key_owner(&self, name: &KeyspaceName, key: &[u8]) -> Option<KeyOwner> {
        self.with_shards(|machine| {
            let ((id, map), partition) = (spread(machine, name)?, partition(key));
            Some(match map.owner(partition) {
                shard if shard == self.number => KeyOwner::Here,
                _ if machine.shard_table()?.copy_run(id, Some(partition)).is_some() => {
                    KeyOwner::Arriving
                }
                shard => KeyOwner::Shard(shard),
            })
        })
    }

    /// Looks at the state, if there are several shards.
    fn with_shards<T>(&self, look: impl FnOnce(&Machine) -> Option<T>) -> Option<T> {
        look(&self.host.node().filter(|_| self.are_several())?.state().read())
    }
}

fn spread<'a>(machine: &'a Machine, name: &KeyspaceName) -> Option<(u32, &'a Arc<PartitionMap>)> {
    let id = name.other().map_or(Some(0), |name| machine.keyspace_id(name))?;
    Some((id, machine.partition_map(id)?))
}
