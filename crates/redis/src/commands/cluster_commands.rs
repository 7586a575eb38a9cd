//! CLUSTER, ASKING, READONLY and READWRITE, and the replication role in ROLE, INFO and HELLO.
//!
//! On the Redis Cluster port, each shard appears as a primary with replicas, and its partitions as
//! ranges of hash slots. The first of a shard's `nodes` is the primary, normally its leader. On the
//! *usual* Redis port, every node appears as a standalone primary.

use bytes::Bytes;
use futures::{
    FutureExt,
    future::{BoxFuture, OptionFuture, join},
};

use super::{
    help::{self, other_subcommand},
    keys::MAX_KEYS_BYTES,
};
use crate::{
    admission::{quota, run_with_restarts},
    error::{Error, Rejection},
    net::HostPort,
    node::topology::{ClusterNode, ClusterShard, Port, Topology},
    planning::command::{Command, Flag, Keys, Run},
    protocol::{
        arguments::{Arguments, check_arity, integer, subcommand},
        reply::Reply,
    },
    service::{ClusterView, queries::FreezePartitions},
    session::client::Client,
    state::{
        DEFAULT_KEYSPACE_NAME, PartitionMap, PartitionSet, Range, Right, SLOTS, SLOTS_OF_PARTITION,
        View, partition_of_slot, slot,
    },
};

/// The commands of this file.
pub(crate) const COMMANDS: &[Command] = &[
    Command::new(
        "cluster",
        -2,
        Keys::None,
        Run::Node(cluster),
        "Describes the cluster topology, on the Redis Cluster port",
    )
    .subcommands(help::CLUSTER),
    Command::new(
        "asking",
        1,
        Keys::None,
        Run::Client(asking),
        "Has no effect; accepted on the Redis Cluster port",
    ),
    Command::new(
        "readonly",
        1,
        Keys::None,
        Run::Client(readonly),
        "Allows stale reads on this connection",
    )
    .with(&[Flag::NotInMulti]),
    Command::new(
        "readwrite",
        1,
        Keys::None,
        Run::Client(readwrite),
        "Turns READONLY off for this connection",
    )
    .with(&[Flag::NotInMulti]),
];

/// Clients take this reply to mean that one address is enough.
const DISABLED: &str = "ERR This instance has cluster support disabled";

/// What the node knows of the others, if the client has connected to the port for Redis Cluster.
fn topology(client: &Client) -> Result<&Topology, Reply> {
    let topology = client.node.topology.as_ref().filter(|_| client.port != Port::Usual);
    topology.ok_or_else(|| Reply::error(DISABLED))
}

/// The mode in the replies to HELLO and INFO.
pub(crate) fn mode(client: &Client) -> &'static str {
    if client.port == Port::Usual { "standalone" } else { "cluster" }
}

/// The role of this node, the same in ROLE, INFO and HELLO.
pub(crate) enum Replication {
    /// With its replicas. On the usual port, every node is a primary without any.
    Primary(Vec<HostPort>),
    /// With its primary.
    Replica(HostPort),
}

impl Replication {
    pub(crate) fn of(client: &Client) -> Self {
        let mut cluster_nodes = client.cluster_nodes().unwrap_or_default().into_iter();
        match cluster_nodes.next() {
            Some(first) if first.id != client.node.cluster.node().id => {
                Self::Replica(first.address)
            }
            _ => Self::Primary(cluster_nodes.map(|cluster_node| cluster_node.address).collect()),
        }
    }

    /// The word in the reply to HELLO.
    pub(crate) fn name(&self) -> &'static str {
        if matches!(self, Self::Primary(_)) { "master" } else { "replica" }
    }

    /// The reply to ROLE.
    pub(crate) fn reply(self) -> Reply {
        let replica = |HostPort { host, port }: HostPort| {
            Reply::Array(vec![Reply::bulk(&*host), Reply::bulk(port.to_string()), Reply::bulk("0")])
        };
        Reply::Array(match self {
            Self::Primary(replicas) => {
                let replicas = Reply::Array(replicas.into_iter().map(replica).collect());
                vec![Reply::bulk("master"), Reply::Integer(0), replicas]
            }
            Self::Replica(HostPort { host, port }) => vec![
                Reply::bulk("slave"),
                Reply::bulk(&*host),
                Reply::Integer(port.into()),
                Reply::bulk("connected"),
                Reply::Integer(0),
            ],
        })
    }

    /// The Replication section of INFO. `is_cut_off` shows the link to the primary as down.
    pub(crate) fn info(self, is_cut_off: bool) -> Vec<(String, String)> {
        let line = |name: &str, value: &dyn ToString| (name.to_owned(), value.to_string());
        match self {
            Self::Primary(replicas) => {
                let head = [line("role", &"master"), line("connected_slaves", &replicas.len())];
                let each = replicas.iter().enumerate().map(|(at, HostPort { host, port })| {
                    let value = format!("ip={host},port={port},state=online,offset=0,lag=0");
                    (format!("slave{at}"), value)
                });
                head.into_iter().chain(each).collect()
            }
            Self::Replica(HostPort { host, port }) => vec![
                line("role", &"slave"),
                line("master_host", &host),
                line("master_port", &port),
                line("master_link_status", &if is_cut_off { "down" } else { "up" }),
                line("connected_slaves", &0),
            ],
        }
    }
}

fn cluster<'a>(
    client: &'a mut Client,
    arguments: &'a Arguments,
) -> BoxFuture<'a, Result<Reply, Reply>> {
    async move {
        let (topology, cluster) = (topology(client)?, &*client.node.cluster);
        let spread = || cluster.router()?.partitions_of(client.keyspace());
        let name = subcommand(arguments);
        if matches!(name.as_str(), "countkeysinslot" | "getkeysinslot") {
            let id = spread().map(|(id, _)| id);
            return keys_in_slot(client, id, &name, arguments).await;
        }
        // Refreshes the topology first, because a node may have died a moment ago.
        let others = OptionFuture::from(spread().map(|_| topology.other_shards.ask(cluster)));
        join(topology.ask(cluster), others).await;
        describe(topology, cluster, spread().map(|(_, map)| map).as_deref(), arguments)
    }
    .boxed()
}

/// Replies to the subcommands of CLUSTER that read no keys. `map` is set if the client's keyspace
/// is spread.
fn describe(
    topology: &Topology,
    cluster: &dyn ClusterView,
    map: Option<&PartitionMap>,
    arguments: &Arguments,
) -> Result<Reply, Reply> {
    let name = subcommand(arguments);
    let arity = |count| check_arity(&format!("cluster|{name}"), count, arguments);
    // This node's id if it is loading. No other node can be: a loading node announces no address.
    let loading = cluster.is_loading().then(|| cluster.node().id);
    let all = || {
        let mut all = topology.cluster_shards(cluster, map);
        // A new node that knows no other member is a primary without slots, as in Redis.
        for shard in all.iter_mut().filter(|shard| Some(shard.nodes[0].id) == loading) {
            shard.partitions = PartitionSet::default();
        }
        all
    };
    let reply = match name.as_str() {
        "keyslot" => {
            arity(3)?;
            return Ok(Reply::Integer(slot(&arguments[2]).into()));
        }
        "replicas" | "slaves" => {
            arity(3)?;
            return replicas(cluster, &all(), &arguments[2]);
        }
        "slots" => slots(&all(), loading),
        "shards" => Reply::Array(all().iter().map(|one| shard(one, loading)).collect()),
        "nodes" => {
            let lines = lines(cluster, &all());
            Reply::text(lines.into_iter().map(|line| line + "\n").collect())
        }
        "info" => Reply::text(info(cluster, &all())),
        "myid" => Reply::bulk(id_of(cluster.node().id)),
        "myshardid" => {
            let number = map.map_or(0, |_| cluster.shard());
            Reply::bulk(format!("{number:08x}{:0>32}", cluster.cluster_id()))
        }
        "links" => {
            return Err(Reply::Error(format!(
                "ERR unknown subcommand '{}'. Try CLUSTER HELP. Larder has `larder status`",
                String::from_utf8_lossy(&arguments[1])
            )));
        }
        _ => return Err(other_subcommand(help::CLUSTER, arguments)),
    };
    arity(2)?;
    Ok(reply)
}

/// COUNTKEYSINSLOT and GETKEYSINSLOT. As in Redis, a node has no keys in the slots of other shards.
/// `spread` is the ID of the client's keyspace, if that is spread. Otherwise all keys are visited.
async fn keys_in_slot(
    client: &mut Client,
    spread: Option<u32>,
    name: &str,
    arguments: &Arguments,
) -> Result<Reply, Reply> {
    let is_count = name == "countkeysinslot";
    check_arity(&format!("cluster|{name}"), if is_count { 3 } else { 4 }, arguments)?;
    let wanted = u16::try_from(integer(&arguments[2])?).ok().filter(|slot| *slot < SLOTS);
    let most = if is_count { Some(0) } else { usize::try_from(integer(&arguments[3])?).ok() };
    let (Some(wanted), Some(most)) = (wanted, most) else {
        let or_count = if is_count { "" } else { " or number of keys" };
        return Err(Reply::Error(format!("ERR Invalid slot{or_count}")));
    };
    client.check_right(client.keyspace().other().unwrap_or(DEFAULT_KEYSPACE_NAME), Right::Read)?;
    let reply = |view: Option<View>| {
        let (mut count, mut keys, mut bytes) = (0_usize, Vec::new(), 0);
        // Keys with a popular hash tag make a partition large.
        for entry in view.iter().flat_map(|view| view.range(Range::default())) {
            quota::step(1 + entry.key().len() / 256)?;
            if slot(entry.key()) != wanted {
                continue;
            }
            count += 1;
            if !is_count {
                if count > most {
                    break;
                }
                bytes += entry.key().len() + size_of::<Reply>();
                if bytes > MAX_KEYS_BYTES {
                    return Err(Reply::error("ERR the slot has too many keys; ask for fewer"));
                }
                quota::push(&mut keys, Reply::bulk(entry.key()))?;
            }
        }
        if is_count { Ok(count.into()) } else { Reply::Array(keys).within_quota() }
    };
    let mut work = client.work();
    let done = run_with_restarts!(
        work,
        {
            let view = match spread {
                Some(keyspace) => {
                    own_partition(client, keyspace, partition_of_slot(wanted)).await?
                }
                None => Some(whole_keyspace(client).await?),
            };
            Ok(work.run(|| reply(view)))
        },
        client.wait_for_turn(&mut work, None).await
    )?;
    client.work_of_reply = Some(Box::new(work));
    done?
}

/// The keys of a keyspace that is not spread.
async fn whole_keyspace(client: &Client) -> Result<View, Reply> {
    let (name, consistency) = (client.keyspace(), client.own_consistency());
    match client.node.frontend.frozen(name, None, consistency, client.ctx()).await {
        Ok((_, view)) => Ok(view),
        Err(Error::Rejected(Rejection::Elsewhere { shard })) => Err(Reply::Error(format!(
            "ERR this database is on shard {shard}; send the command to a node of that shard"
        ))),
        Err(error) => Err(error.into()),
    }
}

/// The keys of a partition; `None` if another shard has it.
async fn own_partition(
    client: &Client,
    keyspace: u32,
    partition: u8,
) -> Result<Option<View>, Error> {
    let only = PartitionSet::of(partition);
    let query = FreezePartitions { keyspace, partitions: Some(only) };
    let read = client.node.frontend.query_with(query, client.own_consistency(), client.ctx());
    match read.await.map(|answer| answer.found) {
        Ok(view) => Ok(Some(view.within(only))),
        Err(Error::Rejected(Rejection::Elsewhere { .. })) => Ok(None),
        Err(error) => Err(error),
    }
}

/// The lines of CLUSTER NODES for the replicas of a primary.
fn replicas(cluster: &dyn ClusterView, all: &[ClusterShard], id: &Bytes) -> Result<Reply, Reply> {
    let is_wanted = |node: &ClusterNode| id.eq_ignore_ascii_case(node_id(node).as_bytes());
    let Some(at) = all.iter().position(|shard| shard.nodes.iter().any(is_wanted)) else {
        return Err(Reply::Error(format!("ERR Unknown node {}", String::from_utf8_lossy(id))));
    };
    if !is_wanted(&all[at].nodes[0]) {
        return Err(Reply::error("ERR The specified node is not a master"));
    }
    Ok(Reply::Array(lines(cluster, &all[at..=at]).into_iter().skip(1).map(Reply::bulk).collect()))
}

/// The first and the last slot of each of a shard's ranges.
fn ranges(shard: &ClusterShard) -> impl Iterator<Item = [u16; 2]> {
    let start = |partition: u8| u16::from(partition) * SLOTS_OF_PARTITION;
    let range = move |(first, last)| [start(first), start(last) + SLOTS_OF_PARTITION - 1];
    shard.partitions.runs().into_iter().map(range)
}

/// A node's id as Redis writes it.
fn id_of(id: u64) -> String {
    format!("{id:040x}")
}

fn node_id(cluster_node: &ClusterNode) -> String {
    id_of(cluster_node.id)
}

/// Each range of slots, with its primary and the replicas.
fn slots(all: &[ClusterShard], loading: Option<u64>) -> Reply {
    let node = |cluster_node: &ClusterNode| {
        let (host, port) = (Reply::bulk(&*cluster_node.address.host), cluster_node.address.port);
        // Redis has further metadata here, such as the hostname.
        let more = Reply::Map(Vec::new());
        Reply::Array(vec![
            host,
            Reply::Integer(port.into()),
            Reply::bulk(node_id(cluster_node)),
            more,
        ])
    };
    let mut all: Vec<_> =
        all.iter().flat_map(|shard| ranges(shard).map(move |range| (range, shard))).collect();
    all.sort_by_key(|(range, _)| *range);
    let entry = |(range, shard): ([u16; 2], &ClusterShard)| {
        let range = range.into_iter().map(|slot| Reply::Integer(slot.into()));
        let replicas = shard.nodes[1..].iter().filter(|one| Some(one.id) != loading);
        Reply::Array(range.chain(shard.nodes[..1].iter().chain(replicas).map(node)).collect())
    };
    Reply::Array(all.into_iter().map(entry).collect())
}

fn map<const N: usize>(pairs: [(&str, Reply); N]) -> Reply {
    Reply::Map(pairs.map(|(name, value)| (Reply::bulk(name), value)).into())
}

/// An element of CLUSTER SHARDS.
fn shard(shard: &ClusterShard, loading: Option<u64>) -> Reply {
    let node = |(at, cluster_node): (usize, &ClusterNode)| {
        let host = || Reply::bulk(&*cluster_node.address.host);
        let port = || Reply::Integer(cluster_node.address.port.into());
        let health = if Some(cluster_node.id) == loading { "loading" } else { "online" };
        map([
            ("id", Reply::bulk(node_id(cluster_node))),
            // The same port speaks TLS.
            ("port", port()),
            ("tls-port", port()),
            ("ip", host()),
            ("endpoint", host()),
            ("role", Reply::bulk(if at == 0 { "master" } else { "replica" })),
            ("replication-offset", Reply::Integer(0)),
            ("health", Reply::bulk(health)),
        ])
    };
    let slots = ranges(shard).flatten().map(|slot| Reply::Integer(slot.into()));
    map([
        ("slots", Reply::Array(slots.collect())),
        ("nodes", Reply::Array(shard.nodes.iter().enumerate().map(node).collect())),
    ])
}

/// A line for each node, as CLUSTER NODES has them. The bus port and the ping times are 0, because
/// Larder has no cluster bus. Redis has no flag for a loading node.
fn lines(cluster: &dyn ClusterView, all: &[ClusterShard]) -> Vec<String> {
    let (me, epoch) = (cluster.node().id, cluster.status().raft.term);
    let line = |(shard, at): (&ClusterShard, usize)| {
        let cluster_node = &shard.nodes[at];
        let range = |[first, last]: [u16; 2]| format!(" {first}-{last}");
        let myself = if cluster_node.id == me { "myself," } else { "" };
        let (role, primary, slots) = match at {
            0 => ("master", "-".to_owned(), ranges(shard).map(range).collect()),
            _ => ("slave", node_id(&shard.nodes[0]), String::new()),
        };
        let (id, address) = (node_id(cluster_node), &cluster_node.address);
        let (host, port) = (&address.host, address.port);
        format!("{id} {host}:{port}@0 {myself}{role} {primary} 0 0 {epoch} connected{slots}")
    };
    all.iter()
        .flat_map(|shard| (0..shard.nodes.len()).map(move |at| (shard, at)))
        .map(line)
        .collect()
}

fn info(cluster: &dyn ClusterView, all: &[ClusterShard]) -> String {
    let state = if cluster.present_leader().is_ok() { "ok" } else { "fail" };
    let nodes: usize = all.iter().map(|shard| shard.nodes.len()).sum();
    let size = all.iter().filter(|shard| !shard.partitions.is_empty()).count();
    let epoch = cluster.status().raft.term;
    format!(
        "cluster_state:{state}\r\n\
         cluster_slots_assigned:{SLOTS}\r\n\
         cluster_slots_ok:{SLOTS}\r\n\
         cluster_slots_pfail:0\r\n\
         cluster_slots_fail:0\r\n\
         cluster_known_nodes:{nodes}\r\n\
         cluster_size:{size}\r\n\
         cluster_current_epoch:{epoch}\r\n\
         cluster_my_epoch:{epoch}\r\n"
    )
}

/// No node sends `ASK`.
fn asking(client: &mut Client, _: &Arguments) -> Result<Reply, Reply> {
    topology(client).map(|_| Reply::OK)
}

/// READONLY. On the Redis Cluster port, this node then serves reads without a redirect, and as
/// fresh as before. On the usual port, reads become `local`, and may be stale.
fn readonly(client: &mut Client, _: &Arguments) -> Result<Reply, Reply> {
    match &mut client.port {
        Port::Cluster { reads_here } => *reads_here = true,
        Port::Usual => client.reads_locally = true,
    }
    Ok(Reply::OK)
}

fn readwrite(client: &mut Client, _: &Arguments) -> Result<Reply, Reply> {
    match &mut client.port {
        Port::Cluster { reads_here } => *reads_here = false,
        Port::Usual => client.reads_locally = false,
    }
    Ok(Reply::OK)
}
