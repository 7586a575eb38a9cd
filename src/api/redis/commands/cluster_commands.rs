//! Commands about the nodes, for clients of Redis Cluster.

use futures::{FutureExt, future::BoxFuture};

use super::{
    arguments::{Arguments, check_arity, subcommand},
    command::{Command, Flag, Keys, Run},
    help::{self, other_subcommand},
};
use crate::{
    api::redis::{
        session::{client::Client, reply::Reply},
        topology::{ClusterNode, Port, Topology},
    },
    net::HostPort,
    service::ClusterView,
    state::{SLOTS, slot},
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

    /// The section of INFO.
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
        // A node may have died a moment ago.
        topology.ask(cluster).await;
        describe(topology, cluster, arguments)
    }
    .boxed()
}

fn describe(
    topology: &Topology,
    cluster: &dyn ClusterView,
    arguments: &Arguments,
) -> Result<Reply, Reply> {
    let name = subcommand(arguments);
    let arity = |count| check_arity(&format!("cluster|{name}"), count, arguments);
    let reply = match name.as_str() {
        "keyslot" => {
            arity(3)?;
            return Ok(Reply::Integer(slot(&arguments[2]).into()));
        }
        "replicas" | "slaves" => {
            arity(3)?;
            let cluster_nodes = topology.cluster_nodes(cluster);
            let wanted = |cluster_node: &ClusterNode| {
                arguments[2].eq_ignore_ascii_case(node_id(cluster_node).as_bytes())
            };
            if !wanted(&cluster_nodes[0]) {
                let is_known = cluster_nodes.iter().any(wanted);
                return Err(Reply::error(match is_known {
                    true => "ERR The specified node is not a master".to_owned(),
                    false => format!("ERR Unknown node {}", String::from_utf8_lossy(&arguments[2])),
                }));
            }
            let lines = lines(cluster, &cluster_nodes);
            return Ok(Reply::Array(lines.into_iter().skip(1).map(Reply::bulk).collect()));
        }
        "slots" => slots(&topology.cluster_nodes(cluster)),
        "shards" => shards(&topology.cluster_nodes(cluster)),
        "nodes" => {
            let lines = lines(cluster, &topology.cluster_nodes(cluster));
            Reply::text(lines.into_iter().map(|line| line + "\n").collect())
        }
        "info" => Reply::text(info(cluster, topology)),
        "myid" => Reply::bulk(id_of(cluster.node().id)),
        "myshardid" => Reply::bulk(format!("{:0>40}", cluster.cluster_id())),
        "countkeysinslot" | "getkeysinslot" | "links" => {
            let instead = if name == "links" { "larder status" } else { "SCAN or DBSIZE" };
            return Err(Reply::Error(format!(
                "ERR unknown subcommand '{}'. Try CLUSTER HELP. Larder's primary has all slots; \
                 use {instead}",
                String::from_utf8_lossy(&arguments[1])
            )));
        }
        _ => return Err(other_subcommand(arguments)),
    };
    arity(2)?;
    Ok(reply)
}

/// A node's id as Redis writes it.
fn id_of(id: u64) -> String {
    format!("{id:040x}")
}

fn node_id(cluster_node: &ClusterNode) -> String {
    id_of(cluster_node.id)
}

/// All slots, with the primary and its replicas.
fn slots(cluster_nodes: &[ClusterNode]) -> Reply {
    let node = |cluster_node: &ClusterNode| {
        let (host, port) = (Reply::bulk(&*cluster_node.address.host), cluster_node.address.port);
        let more = Reply::Map(Vec::new());
        Reply::Array(vec![
            host,
            Reply::Integer(port.into()),
            Reply::bulk(node_id(cluster_node)),
            more,
        ])
    };
    let range = [0, SLOTS - 1].map(|slot| Reply::Integer(slot.into()));
    Reply::Array(vec![Reply::Array(
        range.into_iter().chain(cluster_nodes.iter().map(node)).collect(),
    )])
}

fn map<const N: usize>(pairs: [(&str, Reply); N]) -> Reply {
    Reply::Map(pairs.map(|(name, value)| (Reply::bulk(name), value)).into())
}

fn shards(cluster_nodes: &[ClusterNode]) -> Reply {
    let node = |(at, cluster_node): (usize, &ClusterNode)| {
        let host = || Reply::bulk(&*cluster_node.address.host);
        let port = || Reply::Integer(cluster_node.address.port.into());
        map([
            ("id", Reply::bulk(node_id(cluster_node))),
            // The same port speaks TLS.
            ("port", port()),
            ("tls-port", port()),
            ("ip", host()),
            ("endpoint", host()),
            ("role", Reply::bulk(if at == 0 { "master" } else { "replica" })),
            ("replication-offset", Reply::Integer(0)),
            ("health", Reply::bulk("online")),
        ])
    };
    let range = [0, SLOTS - 1].map(|slot| Reply::Integer(slot.into()));
    Reply::Array(vec![map([
        ("slots", Reply::Array(range.into())),
        ("nodes", Reply::Array(cluster_nodes.iter().enumerate().map(node).collect())),
    ])])
}

/// A line for each node, as CLUSTER NODES has them. The members have no second port for clients to
/// know, and do not ping each other as those of Redis do.
fn lines(cluster: &dyn ClusterView, cluster_nodes: &[ClusterNode]) -> Vec<String> {
    let (me, epoch) = (cluster.node().id, cluster.status().raft.term);
    let line = |(at, cluster_node): (usize, &ClusterNode)| {
        let myself = if cluster_node.id == me { "myself," } else { "" };
        let (role, primary, slots) = match at {
            0 => ("master", "-".to_owned(), format!(" 0-{}", SLOTS - 1)),
            _ => ("slave", node_id(&cluster_nodes[0]), String::new()),
        };
        let (id, address) = (node_id(cluster_node), &cluster_node.address);
        let (host, port) = (&address.host, address.port);
        format!("{id} {host}:{port}@0 {myself}{role} {primary} 0 0 {epoch} connected{slots}")
    };
    cluster_nodes.iter().enumerate().map(line).collect()
}

fn info(cluster: &dyn ClusterView, topology: &Topology) -> String {
    let state = if cluster.present_leader().is_ok() { "ok" } else { "fail" };
    let (nodes, epoch) = (topology.cluster_nodes(cluster).len(), cluster.status().raft.term);
    format!(
        "cluster_state:{state}\r\n\
         cluster_slots_assigned:{SLOTS}\r\n\
         cluster_slots_ok:{SLOTS}\r\n\
         cluster_slots_pfail:0\r\n\
         cluster_slots_fail:0\r\n\
         cluster_known_nodes:{nodes}\r\n\
         cluster_size:1\r\n\
         cluster_current_epoch:{epoch}\r\n\
         cluster_my_epoch:{epoch}\r\n"
    )
}

/// No slot ever moves, so no node sends `ASK`.
fn asking(client: &mut Client, _: &Arguments) -> Result<Reply, Reply> {
    topology(client).map(|_| Reply::OK)
}

/// On the port for Redis Cluster, reads are as fresh as on the leader.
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
