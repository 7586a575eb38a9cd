//! The nodes of the cluster, and the commands that stop and start them.

use std::{future::pending, time::Duration};

use futures::{
    FutureExt,
    future::{join_all, select_all},
};
use tokio::time::{interval, timeout};

use super::{NodeName, port_of};
use crate::{
    cmd::{node, output::table},
    config::ServeConfig,
    error::Result,
    server::{Server, StopReason},
    service::{ClusterView, Role},
};

/// How long a command waits until the cluster has settled.
const PATIENCE: Duration = Duration::from_secs(30);
/// How often it looks for the next leader.
const LOOK: Duration = Duration::from_millis(50);

/// The answer to anything else.
const COMMANDS: &str = "type stop 1, start 1 or status; Ctrl-C stops the cluster";

/// A node, and its server unless it is stopped.
struct Node {
    place: NodeName,
    config: ServeConfig,
    server: Option<Server>,
}

impl Node {
    async fn restart(&mut self) -> Result<()> {
        if let Some(server) = self.server.take() {
            server.shutdown(false).await?;
        }
        self.server = Some(node::start(self.config.clone()).await?);
        Ok(())
    }
}

/// All nodes of all shards.
pub(super) struct Nodes(Vec<Node>);

impl Nodes {
    /// Starts a node with each of these configurations.
    ///
    /// # Errors
    /// If one cannot start.
    pub(super) async fn start(configs: Vec<(NodeName, ServeConfig)>) -> Result<Self> {
        let mut nodes = Vec::new();
        for (place, config) in configs {
            let server = Some(node::start(config.clone()).await?);
            nodes.push(Node { place, config, server });
        }
        Ok(Self(nodes))
    }

    /// The nodes that run.
    pub(super) fn running(&self) -> impl Iterator<Item = (NodeName, &Server)> {
        self.0.iter().filter_map(|node| Some((node.place, node.server.as_ref()?)))
    }

    /// The nodes of one shard that run.
    fn running_in(&self, shard: u8) -> impl Iterator<Item = &Server> {
        self.running().filter_map(move |(place, server)| (place.shard == shard).then_some(server))
    }

    fn has_several_shards(&self) -> bool {
        self.0.iter().any(|node| node.place.shard > 0)
    }

    /// The nodes that run, to stop them.
    pub(super) fn into_running(self) -> impl Iterator<Item = Server> {
        self.0.into_iter().filter_map(|node| node.server)
    }

    /// Waits until all nodes that run are ready.
    pub(super) async fn ready(&self) {
        join_all(self.running().map(|(_, server)| server.ready())).await;
    }

    /// Waits for the first node that ends by itself. Returns its index and the reason.
    pub(super) async fn any_ends(&self) -> (usize, StopReason) {
        let running = self.0.iter().enumerate();
        let running = running.filter_map(|(index, node)| Some((index, node.server.as_ref()?)));
        let ends =
            running.map(|(index, server)| async move { (index, server.ended().await) }.boxed());
        let ends: Vec<_> = ends.collect();
        if ends.is_empty() { pending().await } else { select_all(ends).await.0 }
    }

    /// Starts a node again that must restart, for example because it was retired while it was
    /// stopped.
    ///
    /// # Errors
    /// If it ended for another reason, or cannot start.
    pub(super) async fn restart(&mut self, index: usize, reason: StopReason) -> Result<()> {
        match reason {
            StopReason::Failed(error) => Err(error),
            StopReason::Restart { .. } => self.0[index].restart().await,
        }
    }

    /// What each node does, and its addresses.
    pub(super) fn table(&self) -> String {
        let columns = ["NAME", "ROLE", "CLIENTS (GRPC)", "CLIENTS (REDIS)", "PEERS", "STATUS PAGE"];
        let columns = [&["SHARD"][..], &columns].concat();
        // The first column is left out with one shard.
        let first = usize::from(!self.has_several_shards());
        let mut table = table(&columns[first..], &[]);
        for Node { place, config, server } in &self.0 {
            let role = server.as_ref().map(|server| server.view().status().raft.role);
            let address = |kind| format!("127.0.0.1:{}", port_of(config, kind));
            let row = [
                place.shard.to_string(),
                place.name.to_string(),
                match role {
                    None => "stopped",
                    Some(Role::Leader) => "leader",
                    Some(_) => "follower",
                }
                .to_owned(),
                address(0),
                address(3),
                address(1),
                format!("http://{}/", address(2)),
            ];
            table.add_row(row.into_iter().skip(first));
        }
        table.to_string()
    }

    /// Carries out a typed line. Returns the answer for the person; none to an empty line.
    pub(super) async fn execute_line(&mut self, line: &str) -> Option<String> {
        let words: Vec<&str> = line.split_whitespace().collect();
        Some(match words[..] {
            [] => return None,
            ["status"] => self.table(),
            [verb @ ("stop" | "start"), _, ..] => {
                let name = words[1..].join(" ");
                match self.0.iter().position(|node| node.place.is_named(&name)) {
                    Some(index) if verb == "stop" => self.stop_one(index).await,
                    Some(index) => self.start_one(index).await,
                    None => format!("there is no node {name:?}; {COMMANDS}"),
                }
            }
            _ => format!("{:?} is no command; {COMMANDS}", line.trim()),
        })
    }

    /// Whether a majority of this shard's nodes runs.
    fn has_majority(&self, shard: u8) -> bool {
        let all = self.0.iter().filter(|node| node.place.shard == shard).count();
        2 * self.running_in(shard).count() > all
    }

    async fn stop_one(&mut self, index: usize) -> String {
        let (name, typed) = (self.0[index].place, self.0[index].place.typed());
        let Some(server) = self.0[index].server.take() else {
            return format!("node {name} is stopped already; start {typed} brings it back");
        };
        if let Err(error) = server.kill().await {
            return format!("node {name} has stopped with an error: {error}");
        }
        let gone = format!("node {name} is gone, as after kill -9");
        let back = format!("start {typed} brings it back");
        if !self.has_majority(name.shard) {
            let requests = match self.has_several_shards() {
                true => format!("requests for the keyspaces of shard {}", name.shard),
                false => "all requests".to_owned(),
            };
            return format!("{gone}; no majority is left, so {requests} fail; {back}");
        }
        match timeout(PATIENCE, self.next_leader(name)).await {
            Ok(leader) => {
                format!("{gone}; node {leader} leads, and the cluster keeps serving; {back}")
            }
            Err(_) => format!("{gone}; the others have no leader yet; {back}"),
        }
    }

    /// Waits until the other nodes of the shard have a leader, and returns it.
    async fn next_leader(&self, gone: NodeName) -> NodeName {
        let mut looks = interval(LOOK);
        loop {
            looks.tick().await;
            let servers = self.running_in(gone.shard);
            let leaders = servers.filter_map(|server| server.view().present_leader().ok()?);
            let mut names = leaders.filter_map(|leader| leader.name.parse().ok());
            if let Some(name) = names.find(|name| *name != gone.name) {
                return NodeName { name, ..gone };
            }
        }
    }

    async fn start_one(&mut self, index: usize) -> String {
        let (name, typed) = (self.0[index].place, self.0[index].place.typed());
        if self.0[index].server.is_some() {
            return format!("node {name} runs already; stop {typed} stops it");
        }
        if let Err(error) = self.0[index].restart().await {
            return format!("node {name} cannot start: {error}");
        }
        if !self.has_majority(name.shard) {
            return format!("node {name} runs; start another one, for a majority");
        }
        match timeout(PATIENCE, join_all(self.running_in(name.shard).map(Server::ready))).await {
            Ok(_) => format!("node {name} is back, with all data"),
            Err(_) => format!("node {name} runs, and still catches up"),
        }
    }
}
