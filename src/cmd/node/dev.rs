//! `dev`: runs a whole cluster in one process on loopback.
//!
//! The command starts all nodes, waits until they are ready, and prints their addresses. It then
//! executes the lines that the user types (`stop 1`, `start 1`, `status`) until a stop signal.

mod nodes;
mod places;
mod typed;

use std::{
    future::pending,
    io::{self, IsTerminal, Write},
    net::{Ipv4Addr, TcpListener},
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use clap::Args;
use tokio::time::sleep;

use self::{nodes::Nodes, places::NodeName};
use super::StopSignal;
use crate::{
    cmd::{Failure, Global, output::complain},
    config::{Machine, ServeConfig, Settings, TimeSpan},
    error::Error,
    history::Kind,
    observe::tracing,
    service::ClusterView,
};

/// Distance between the ports of two nodes. Each uses five: clients, peers (+1), HTTP (+2), Redis
/// clients (+3) and clients of Redis Cluster (+4).
pub const PORT_STEP: u16 = 10;

/// The highest base port that leaves room for three nodes.
const MAX_BASE_PORT: i64 = 65_535 - 2 * PORT_STEP as i64 - 4;

/// How long the nodes may take to start before the command says what they wait for.
const PATIENCE: Duration = Duration::from_secs(5);

/// Run a whole cluster in one process on this host, to try things.
#[derive(Debug, Clone, Args)]
#[command(after_help = "\
Clients connect to 127.0.0.1 on ports 7400, 7410 and 7420. Each node's peer port is one higher,
its HTTP port two higher, its Redis port three higher, and its Redis Cluster port four higher.
Without --data-dir, the data is deleted at the end. Not for production.

While the cluster runs, type stop 1 to kill node 1, start 1 to restart it, or status.

With --shards, type stop 1 --shard 1 for a node of shard 1. Its ports are 30 above those of shard 0,
and so on.

Examples:
  larder dev
  larder dev --nodes 1 --base-port 9000
  larder dev --shards 2                   six nodes; see docs/shards.md
  larder dev --data-dir ./larder-data     keep the data
  larder dev --keys-dir keys              with TLS and tokens that larder init-keys made")]
pub struct DevArgs {
    /// Number of nodes in each shard: 1 or 3.
    #[arg(long, value_name = "N", default_value = "3", value_parser = node_count)]
    pub nodes: u8,
    /// Number of shards: 1 to 8.
    #[arg(long, value_name = "N", default_value = "1",
          value_parser = clap::value_parser!(u8).range(1..=8))]
    pub shards: u8,
    /// The client port of the first node. Each further node's port is 10 higher.
    #[arg(long, value_name = "PORT", default_value_t = 7400,
          value_parser = clap::value_parser!(u16).range(1..=MAX_BASE_PORT))]
    pub base_port: u16,
    /// Keep the data in this directory, with a subdirectory for each node.
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Let Redis clients run any Lua script, as larder serve does with the same flag.
    #[arg(long, env = "LARDER_REDIS_SCRIPTS", value_name = "true|false", num_args = 0..=1,
          require_equals = true,
          default_missing_value = "true")]
    pub redis_scripts: Option<bool>,
}

fn node_count(text: &str) -> Result<u8, String> {
    match text {
        "1" => Ok(1),
        "3" => Ok(3),
        _ => Err("give 1 or 3".into()),
    }
}

/// Runs the cluster until it receives a stop signal.
///
/// # Errors
/// If a port is in use, a directory cannot be used, or a node fails.
pub async fn run(args: DevArgs, global: &Global) -> Result<(), Failure> {
    // openraft complains when a node dies, which is what people do here. The nodes report the rest.
    super::traces::start_with_log("warn,openraft=off", tracing::LogFormat::Text)?;
    // Also stop on SIGHUP: once the terminal is closed, nobody else would stop the cluster.
    let mut stop = StopSignal::listen(true)?;
    places::check(&args)?;
    check_ports(&args)?;
    let keys_dir = keys_dir(global);
    let temporary = match &args.data_dir {
        Some(_) => None,
        None => Some(Temporary::new()?),
    };
    let dir = args
        .data_dir
        .clone()
        .or_else(|| temporary.as_ref().map(|t| t.0.clone()))
        .unwrap_or_default();
    let mut nodes = Nodes::start(configs(&args, &dir, keys_dir, global)?).await?;
    loop {
        tokio::select! {
            signal = stop.received() => return shut_down(nodes, signal).await,
            (index, reason) = nodes.any_ends() => nodes.restart(index, reason).await?,
            () = nodes.ready() => break,
            () = explain_slow_start(&args, &nodes) => {}
        }
    }
    announce(&args, &nodes, &dir, keys_dir);
    let mut lines = typed::lines();
    loop {
        let line = tokio::select! {
            signal = stop.received() => return shut_down(nodes, signal).await,
            (index, reason) = nodes.any_ends() => {
                nodes.restart(index, reason).await?;
                continue;
            }
            Some(line) = lines.recv() => line,
        };
        tokio::select! {
            signal = stop.received() => return shut_down(nodes, signal).await,
            answer = nodes.execute_line(&line) => answer.iter().for_each(|answer| say(answer)),
        }
    }
}

/// Prints a line for the person who runs the cluster.
///
/// On a thread of its own: a terminal that is paused must not keep the cluster from stopping. A
/// write error is ignored.
fn say(text: &str) {
    let text = format!("{text}\n");
    thread::spawn(move || drop(io::stdout().write_all(text.as_bytes())));
}

/// A node's port. `offset` is its distance from the node's client port: see `PORT_STEP`.
fn port(args: &DevArgs, place: NodeName, offset: u16) -> u16 {
    args.base_port + place.port_offset() + offset
}

/// The port of a node: kind 0 for clients, 1 for peers, 2 for HTTP, 3 for Redis clients.
fn port_of(config: &ServeConfig, kind: u16) -> u16 {
    config.client_addr.port() + kind
}

/// Checks that all ports are free. A node's own error would name a flag of `serve`, instead of
/// `--base-port`.
fn check_ports(args: &DevArgs) -> Result<(), Error> {
    let ports =
        places::all(args).flat_map(|place| (0..5).map(move |offset| port(args, place, offset)));
    for port in ports {
        TcpListener::bind((Ipv4Addr::LOCALHOST, port)).map_err(|error| {
            Error::Unavailable(format!(
                "cannot listen on 127.0.0.1:{port}: {error}; choose other ports with --base-port, \
                 or stop the process that uses it"
            ))
        })?;
    }
    Ok(())
}

/// The credentials directory of the nodes. `LARDER_KEYS_DIR` may instead name a client's directory,
/// which lacks the nodes' private key. Such a directory is ignored with a warning.
fn keys_dir(global: &Global) -> Option<&Path> {
    let dir = global.keys_dir.as_deref()?;
    if global.keys_dir_typed || dir.join("tls.key").exists() {
        return Some(dir);
    }
    complain(&format!(
        "{} has no node credentials, so the cluster runs without TLS; larder init-keys creates \
         them",
        dir.display()
    ));
    None
}

/// Says what the nodes wait for if they take long, and never returns.
async fn explain_slow_start(args: &DevArgs, nodes: &Nodes) {
    sleep(PATIENCE).await;
    for (name, server) in nodes.running() {
        for why in server.view().checks().into_iter().filter_map(|check| check.failing) {
            complain(&format!("node {name} is not ready yet: {why}"));
        }
    }
    // Names count from 0. So a directory named like the node count is left from a larger cluster.
    let other = args.data_dir.as_ref().filter(|dir| dir.join(args.nodes.to_string()).exists());
    if let Some(dir) = other {
        complain(&format!(
            "{dir} has the data of three nodes, and one of them has no majority: run larder dev \
             --nodes 3 --data-dir {dir}, or choose another directory",
            dir = dir.display()
        ));
    }
    pending().await
}

fn configs(
    args: &DevArgs,
    dir: &Path,
    keys_dir: Option<&Path>,
    global: &Global,
) -> Result<Vec<(NodeName, ServeConfig)>, Error> {
    let local = |place: NodeName, offset: u16| format!("127.0.0.1:{}", port(args, place, offset));
    let shards: Vec<String> =
        places::all(args).map(|place| format!("{}={}", place.shard, local(place, 0))).collect();
    places::all(args)
        .map(|place| {
            let peers = places::all(args).filter(|peer| peer.shard == place.shard);
            let peers: Vec<_> =
                peers.map(|peer| format!("{}={}", peer.name, local(peer, 1))).collect();
            let defaults = Settings::default();
            let settings = Settings {
                name: Some(place.name.to_string()),
                shard: place.shard.into(),
                shards: (args.shards > 1).then(|| shards.join(",")),
                peers: Some(peers.join(",")),
                data_dir: Some(dir.join(place.directory())),
                client_addr: Some(local(place, 0)),
                peer_addr: Some(local(place, 1)),
                http_addr: Some(local(place, 2)),
                redis_addr: Some(local(place, 3)),
                redis_cluster_addr: Some(local(place, 4)),
                redis_scripts: args.redis_scripts.unwrap_or(defaults.redis_scripts),
                keys_dir: keys_dir.map(Path::to_owned),
                tls_name: global.tls_name.clone(),
                // All nodes are upgraded at once.
                upgrade_hold: TimeSpan(Duration::ZERO),
                ..defaults
            };
            Ok((place, ServeConfig::new(settings, &Machine::default())?))
        })
        .collect()
}

/// Stops all nodes at once, without leader transfer: no node remains to lead.
async fn shut_down(nodes: Nodes, signal: &str) -> Result<(), Failure> {
    for (_, server) in nodes.running() {
        server.history().record(Kind::Stopping { reason: signal.to_owned() });
    }
    let all = nodes.into_running().map(|server| server.shutdown(false));
    for result in futures::future::join_all(all).await {
        result?;
    }
    Ok(())
}

/// Prints the nodes and some commands to try.
fn announce(args: &DevArgs, nodes: &Nodes, dir: &Path, keys_dir: Option<&Path>) {
    let kept = if args.data_dir.is_some() {
        "kept"
    } else {
        "deleted at the end; use --data-dir to keep it"
    };
    let mut flags = match args.base_port {
        7400 => String::new(),
        port => format!("--endpoints 127.0.0.1:{port} "),
    };
    if let Some(dir) = keys_dir {
        flags.push_str(&format!("--keys-dir {} ", dir.display()));
    }
    let larder = std::env::args().next().unwrap_or_else(|| "larder".into());
    let typed = if io::stdin().is_terminal() {
        "\n\nType stop 1 here to kill node 1, and start 1 to bring it back."
    } else {
        ""
    };
    let shards = match args.shards {
        1 => String::new(),
        _ => [
            "keyspace create sessions --max-memory 64MiB",
            "keyspace move sessions --shard 1",
            "shards",
        ]
        .map(|command| format!("\n  {larder} {flags}{command}"))
        .concat(),
    };
    say(&format!(
        "{}\n\nThe data is in {} ({kept}). Ctrl-C stops the cluster.\n\nTry, in another \
         terminal:\n  \
         {larder} {flags}set greeting 'hello, world'\n  {larder} {flags}get greeting\n  \
         {larder} {flags}status{shards}{typed}",
        nodes.table(),
        dir.display()
    ));
    if cfg!(debug_assertions) {
        say("\nThis build is not optimized. To measure speed, use cargo run --release -- dev.");
    }
}

/// A directory that is deleted with the cluster.
struct Temporary(PathBuf);

impl Temporary {
    fn new() -> Result<Self, Error> {
        let dir = std::env::temp_dir().join(format!("larder-dev-{}", uuid::Uuid::new_v4()));
        std::fs::create_dir_all(&dir).map_err(|e| {
            Error::Storage(format!("cannot create {}: {e}; give a --data-dir", dir.display()))
        })?;
        Ok(Self(dir))
    }
}

impl Drop for Temporary {
    fn drop(&mut self) {
        // If this fails, the system cleans up its temporary directory.
        let _ = std::fs::remove_dir_all(&self.0);
    }
}
