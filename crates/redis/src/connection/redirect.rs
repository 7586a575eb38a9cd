//! Whether a node runs a command of a Redis Cluster client, or replies `MOVED`.
//!
//! # Invariants
//! - `MOVED` only saves a hop. A node that knows no live leader for the command's first key acts as
//!   a proxy, and the command waits for the next leader. So clients need not know of an election.
//! - No node replies `ASK`. Commands wait while their partition is frozen.
//! - The source of a moving partition may learn of the new owner before the target's nodes do. So
//!   these act as proxies, and never send a client back to the source.
//! - A transaction stays on the node on which it has begun.

use crate::{
    commands::table,
    net::HostPort,
    node::{
        Node,
        topology::{ClusterNode, Port},
    },
    planning::command::Command,
    protocol::{arguments::Arguments, reply::Reply},
    service::{Consistency, KeyOwner},
    session::client::Client,
    state::{DEFAULT_KEYSPACE_NAME, slot},
};

impl Client {
    /// Sends a client of Redis Cluster to the leader of the first key's shard, unless this node
    /// runs the command.
    pub(super) fn redirect(&self, command: &Command, arguments: &Arguments) -> Result<(), Reply> {
        let Node { topology, cluster, .. } = &*self.node;
        let (Port::Cluster { reads_here }, Some(topology)) = (self.port, topology) else {
            return Ok(());
        };
        // Only with a spread keyspace can the owner be another shard. `own_leader` is `None` if
        // this node leads, or knows no live leader.
        let router = cluster.router().filter(|router| router.has_spread_keyspaces());
        let own_leader = topology.leader_elsewhere(&**cluster);
        if router.is_none() && own_leader.is_none() && !cluster.is_cut_off() {
            return Ok(());
        }
        // A command without keys runs on every node.
        let keys = table::keys_of(arguments).unwrap_or_default();
        let Some(key) = keys.first() else { return Ok(()) };
        let leader = match router.and_then(|router| router.key_owner(&self.keyspace, key)) {
            Some(KeyOwner::Shard(shard)) => topology.other_shards.leader(shard),
            Some(KeyOwner::Arriving) => None,
            _ if self.is_down(command) => {
                return Err(Reply::error("CLUSTERDOWN this node has no quorum; ask another one"));
            }
            _ => own_leader.filter(|_| !reads_here || command.may_write()),
        };
        let has_begun =
            self.transactions.is_watching() || self.transactions.queued().is_some_and(|n| n > 0);
        match leader.filter(|_| !has_begun) {
            Some(ClusterNode { address: HostPort { host, port }, .. }) => {
                Err(Reply::Error(format!("MOVED {} {host}:{port}", slot(key))))
            }
            None => Ok(()),
        }
    }

    /// Whether a command with keys needs the quorum that this node has lost.
    fn is_down(&self, command: &Command) -> bool {
        let Node { cluster, consistency, .. } = &*self.node;
        let name = self.keyspace.other().unwrap_or(DEFAULT_KEYSPACE_NAME);
        // A numbered database that was never used is not listed, but belongs to shard 0.
        let is_unused_here = || {
            let first = cluster.router().filter(|router| router.number() == 0);
            first.is_some_and(|router| router.implicit_databases().contains(&self.database))
        };
        let is_here = || cluster.keyspaces().iter().any(|keyspace| keyspace.name == name);
        cluster.is_cut_off()
            && (command.may_write() || !matches!(consistency, Consistency::Local { .. }))
            // Another shard may still have its quorum.
            && (is_here() || is_unused_here())
    }
}
