//! Where the keyspaces and partitions live, if there are several shards: the leader to prefer.
//!
//! This is only a preference. Every node serves every keyspace, so stale knowledge costs one hop.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use super::{Member, PlacedKeyspace, Shard, remote::Remote};

/// What a pool knows of the shards. Empty with one shard.
#[derive(Debug, Default)]
pub(super) struct Placement {
    /// The shard of each keyspace. Unknown keyspaces count as those of shard 0, as `default` is.
    keyspaces: HashMap<String, u32>,
    /// For each spread keyspace, the shard of each partition.
    partitions: HashMap<String, BTreeMap<u8, u32>>,
    /// The shard of each node, by its id.
    nodes: HashMap<u64, u32>,
    /// The known leaders, by shard.
    leaders: BTreeMap<u32, Arc<Remote>>,
}

impl Placement {
    /// Takes the keyspaces and members from a list of shards, and no leader yet.
    pub(super) fn new(shards: &[Shard]) -> Self {
        let mut placement = Self::default();
        // A shard that does not answer may list a keyspace that has left it.
        for answers in [false, true] {
            for shard in shards.iter().filter(|shard| shard.answers == answers) {
                shard.keyspaces.iter().for_each(|keyspace| placement.add(keyspace, shard.number));
                let id = |member: &Member| (member.node.id, shard.number);
                placement.nodes.extend(shard.members.iter().map(id));
            }
        }
        placement
    }

    fn add(&mut self, keyspace: &PlacedKeyspace, shard: u32) {
        let PlacedKeyspace { name, partitions, .. } = keyspace;
        // The owner of partition 0 also has the settings of a spread keyspace.
        if partitions.is_empty() || partitions.contains(&0) {
            self.keyspaces.insert(name.clone(), shard);
        }
        if !partitions.is_empty() {
            let owners = self.partitions.entry(name.clone()).or_default();
            owners.extend(partitions.iter().map(|partition| (*partition, shard)));
        }
    }

    /// The leader of the shard that has this keyspace, or this partition of a spread one.
    pub(super) fn leader(&self, keyspace: &str, partition: Option<u8>) -> Option<&Arc<Remote>> {
        if self.leaders.is_empty() {
            return None;
        }
        self.leaders.get(&self.shard(keyspace, partition))
    }

    /// The shard that has this keyspace, or this partition of a spread one.
    pub(super) fn shard(&self, keyspace: &str, partition: Option<u8>) -> u32 {
        let keyspace = if keyspace.is_empty() { "default" } else { keyspace };
        let owner = partition.and_then(|one| self.partitions.get(keyspace)?.get(&one));
        *owner.or_else(|| self.keyspaces.get(keyspace)).unwrap_or(&0)
    }

    /// Stores that the node with this id leads its shard. Ignores an unknown node.
    pub(super) fn set_leader(&mut self, id: u64, remote: &Arc<Remote>) {
        if let Some(shard) = self.nodes.get(&id) {
            self.leaders.insert(*shard, Arc::clone(remote));
        }
    }

    /// Stops preferring this endpoint. Returns whether it was a leader.
    pub(super) fn forget(&mut self, remote: &Arc<Remote>) -> bool {
        let before = self.leaders.len();
        self.leaders.retain(|_, leader| !Arc::ptr_eq(leader, remote));
        self.leaders.len() < before
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::NodeRef;

    /// A shard with one keyspace, and one member whose id is 10 above the shard's number.
    fn shard(number: u32, keyspace: &str, answers: bool) -> Shard {
        let member = Member {
            node: NodeRef { id: 10 + u64::from(number), name: "0".into() },
            voter: true,
            read_replica: false,
            leader: true,
            peer_address: String::new(),
            client_address: String::new(),
            last_ip: None,
            matched_index: None,
        };
        let keyspace = PlacedKeyspace { name: keyspace.into(), ..PlacedKeyspace::default() };
        let (members, keyspaces) = (vec![member], vec![keyspace]);
        Shard { number, answers, members, keyspaces, ..Shard::default() }
    }

    #[test]
    fn a_keyspace_prefers_the_leader_of_the_answering_shard_that_has_it() {
        let shards = [shard(0, "default", true), shard(1, "a", true), shard(2, "a", false)];
        let mut placement = Placement::new(&shards);
        let remotes = ["h:10", "h:11", "h:12", "h:13"]
            .map(|address| Arc::new(Remote::new(address.parse().unwrap(), false, 1)));
        for (id, remote) in (10..).zip(&remotes) {
            placement.set_leader(id, remote);
        }
        for (keyspace, leader) in [("a", 1), ("default", 0), ("", 0), ("unknown", 0)] {
            assert!(Arc::ptr_eq(placement.leader(keyspace, Some(7)).unwrap(), &remotes[leader]));
        }
        assert!(placement.forget(&remotes[1]) && !placement.forget(&remotes[3]));
        assert!(placement.leader("a", None).is_none());
    }

    #[test]
    fn a_partition_prefers_the_leader_of_the_answering_shard_that_has_it() {
        let mut shards = [(0, true), (1, true), (2, false)].map(|(n, is)| shard(n, "default", is));
        for (shard, partitions) in shards.iter_mut().zip([[1, 2], [0, 3], [3, 4]]) {
            shard.keyspaces[0].partitions = partitions.into();
        }
        let mut placement = Placement::new(&shards);
        let remotes = ["h:10", "h:11", "h:12"]
            .map(|address| Arc::new(Remote::new(address.parse().unwrap(), false, 1)));
        (10..).zip(&remotes).for_each(|(id, remote)| placement.set_leader(id, remote));
        for (partition, leader) in
            [(Some(2), 0), (Some(3), 1), (Some(4), 2), (Some(9), 1), (None, 1)]
        {
            for name in ["default", ""] {
                assert!(Arc::ptr_eq(placement.leader(name, partition).unwrap(), &remotes[leader]));
            }
        }
    }
}
