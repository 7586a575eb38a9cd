//! The compared systems: real processes on loopback, started together, monitored, and ended by
//! their process ids.

use std::{
    fmt, fs,
    io::Write as _,
    net::{Ipv4Addr, SocketAddr, TcpListener},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

use anyhow::{Context as _, Result, bail};
use larder::{
    bench::{GrpcConnection, GrpcMethod, RedisTarget},
    client::ClientKeys,
    credentials::KeyFiles,
    proto::v1::{Role, StatusRequest, StatusResponse},
};
use serde::{Serialize, Serializer};
use tokio::{
    net::TcpStream,
    time::{Instant, sleep},
};

use super::{
    TIMEOUT,
    delay::Proxy,
    etcd, http, process,
    redis::{REDIS, Server},
    rows::Protocol,
};

/// The heartbeat of Larder and etcd.
const HEARTBEAT_MS: u32 = 100;

/// The election timeout of Larder and etcd. etcd picks a random time between one and two of these,
/// so Larder is configured the same way.
const ELECTION_MS: u32 = 1000;

/// Time limit for a system to become ready.
const READY_WITHIN: Duration = Duration::from_secs(60);

/// The settings of a Redis server that syncs each write to disk before it answers.
const SYNCED: [&str; 4] = ["--appendonly", "yes", "--appendfsync", "always"];

/// Pause between two readiness checks.
const LOOK_AGAIN: Duration = Duration::from_millis(100);

/// A system to compare.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum System {
    /// Three nodes of this release.
    Larder,
    /// The same, whose clients connect to all nodes in turn, and not to the leader.
    Spread,
    /// The same, whose Redis clients read by lease.
    Leased,
    /// The same with `--read-leases`, whose Redis clients read by lease at all nodes in turn.
    ReadLeases,
    /// The same with keys: TLS between the nodes and with clients, which show a token.
    Secured,
    /// Three nodes of another Larder binary.
    Before,
    /// Three nodes of etcd.
    Etcd,
    /// Three servers of Valkey, the first of which is the primary. All sync each write to disk.
    Valkey,
    /// One Redis server that syncs each write to disk.
    Redis,
    /// One Redis server that writes nothing to disk.
    Memory,
    /// One process that answers gRPC calls and does nothing else.
    Echo,
}

impl System {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Larder => "larder",
            Self::Spread => "larder-any-node",
            Self::Leased => "larder-lease",
            Self::ReadLeases => "larder-read-leases",
            Self::Secured => "larder-tls",
            Self::Before => "before",
            Self::Etcd => "etcd",
            Self::Valkey => "valkey",
            Self::Redis => "redis",
            Self::Memory => "redis-memory",
            Self::Echo => "echo",
        }
    }

    fn nodes(self) -> usize {
        match self {
            Self::Larder | Self::Spread | Self::Leased | Self::Secured | Self::Before => 3,
            Self::ReadLeases | Self::Etcd | Self::Valkey => 3,
            Self::Redis | Self::Memory | Self::Echo => 1,
        }
    }
}

impl fmt::Display for System {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

impl Serialize for System {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name())
    }
}

/// The paths of the programs.
#[derive(Debug, Clone)]
pub(crate) struct Programs {
    pub(crate) larder: PathBuf,
    /// More flags for the nodes of [`System::Larder`] and [`System::Spread`].
    pub(crate) larder_flags: Vec<&'static str>,
    pub(crate) before: Option<PathBuf>,
    pub(crate) etcd: PathBuf,
    pub(crate) valkey: Option<PathBuf>,
}

/// One process.
pub(crate) struct Node {
    /// `None` if another part of this program ends it.
    child: Option<Child>,
    pub(crate) pid: u32,
    log: PathBuf,
    pub(crate) data: PathBuf,
    ports: Ports,
}

/// The addresses of a node.
#[derive(Debug, Clone, Copy)]
struct Ports {
    client: SocketAddr,
    peer: SocketAddr,
    /// Where the other nodes connect: `peer`, or a proxy in front of it.
    advertised: SocketAddr,
    http: SocketAddr,
    redis: SocketAddr,
}

/// A running system.
pub(crate) struct Running {
    pub(crate) system: System,
    /// The keys for its clients.
    pub(crate) keys: Option<ClientKeys>,
    pub(crate) nodes: Vec<Node>,
}

/// All systems. Dropping them ends their processes and deletes their data.
pub(crate) struct Systems {
    pub(crate) running: Vec<Running>,
    /// End with their owner.
    redis: Vec<Server>,
    _proxies: Vec<Proxy>,
    state: PathBuf,
}

impl Systems {
    /// Starts the systems with empty data directories under `state`, and waits until all are ready.
    /// Leaves out Redis if it is not installed. With `round_trip`, proxies delay the peer traffic
    /// of Larder, etcd and Valkey.
    pub(crate) async fn start(
        wanted: &[System],
        programs: &Programs,
        state: &Path,
        round_trip: Option<Duration>,
    ) -> Result<Self> {
        // Reserve all ports at once, so that they differ.
        let nodes = wanted.iter().map(|system| system.nodes()).sum();
        let (mut ports, _proxies) = ports(nodes, round_trip)?;
        let mut systems =
            Self { running: Vec::new(), redis: Vec::new(), _proxies, state: state.to_owned() };
        for &system in wanted {
            let own: Vec<_> = ports.drain(..system.nodes()).collect();
            systems.spawn(system, programs, &own)?;
        }
        for running in &mut systems.running {
            running.wait_until_ready().await?;
        }
        Ok(systems)
    }

    fn spawn(&mut self, system: System, programs: &Programs, ports: &[Ports]) -> Result<()> {
        let keys = match system {
            System::Secured => Some(ClientKeys::open(&self.keys()?, ClientKeys::DEFAULT_NAME)?),
            _ => None,
        };
        self.running.push(Running { system, keys, nodes: Vec::new() });
        for (number, own) in ports.iter().enumerate() {
            let data = self.state.join(format!("{system}-{number}"));
            fs::create_dir_all(&data).with_context(|| format!("cannot make {}", data.display()))?;
            let log = self.state.join(format!("{system}-{number}.log"));
            let mut command = match system {
                System::Larder | System::Spread => {
                    let mut command = larder_command(&programs.larder, number, ports, &data);
                    command.args(&programs.larder_flags);
                    command
                }
                System::Leased => {
                    let mut command = larder_command(&programs.larder, number, ports, &data);
                    command.args(["--redis-consistency", "lease"]);
                    command
                }
                System::ReadLeases => {
                    let mut command = larder_command(&programs.larder, number, ports, &data);
                    command.args(["--read-leases", "--redis-consistency", "lease"]);
                    command
                }
                System::Secured => {
                    let mut command = larder_command(&programs.larder, number, ports, &data);
                    command.arg("--keys-dir").arg(self.keys()?);
                    command
                }
                System::Before => {
                    let binary =
                        programs.before.as_ref().context("the binary of before is not given")?;
                    larder_command(binary, number, ports, &data)
                }
                System::Etcd => etcd_command(&programs.etcd, number, ports, &data),
                System::Echo => {
                    let mut command = Command::new(std::env::current_exe()?);
                    command.args(["--echo", &own.client.to_string()]);
                    command
                }
                System::Valkey => {
                    let Some(valkey) = &programs.valkey else {
                        println!("\nNO FIGURES OF VALKEY: it is not installed; see --help\n");
                        self.running.pop();
                        return Ok(());
                    };
                    let primary = ports[0].advertised.port().to_string();
                    let mut settings = SYNCED.to_vec();
                    settings.extend(["--repl-diskless-sync-delay", "0"]);
                    if number > 0 {
                        settings.extend(["--replicaof", "127.0.0.1", &primary]);
                    }
                    self.start_redis(valkey, &settings, *own, log, data)?;
                    continue;
                }
                System::Redis => {
                    return self.start_redis(Path::new(REDIS), &SYNCED, *own, log, data);
                }
                System::Memory => {
                    return self.start_redis(Path::new(REDIS), &[], *own, log, data);
                }
            };
            // Use equal settings, whatever variables the caller has set.
            for (name, _) in std::env::vars_os() {
                let text = name.to_string_lossy();
                if text.starts_with("LARDER_") || text.starts_with("ETCD_") {
                    command.env_remove(&name);
                }
            }
            let output = fs::File::options().create(true).append(true).open(&log)?;
            command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output);
            let child =
                command.spawn().with_context(|| format!("a node of {system} does not start"))?;
            let pid = child.id();
            self.add(Node { child: Some(child), pid, log, data, ports: *own })?;
        }
        Ok(())
    }

    /// The directory of keys, which the first call makes.
    fn keys(&self) -> Result<PathBuf> {
        let dir = self.state.join("keys");
        if !dir.exists() {
            KeyFiles::make(ClientKeys::DEFAULT_NAME)?.write_new(&dir)?;
        }
        Ok(dir)
    }

    fn start_redis(
        &mut self,
        program: &Path,
        settings: &[&str],
        ports: Ports,
        log: PathBuf,
        data: PathBuf,
    ) -> Result<()> {
        let directory = data.to_str().context("the directory's name is not UTF-8")?;
        let settings = [settings, &["--dir", directory]].concat();
        // Clients and replicas share one port. Replicas connect to its advertised address.
        let client = ports.peer;
        let Some(server) = Server::start(program, client.port(), &settings)? else {
            self.running.pop();
            return Ok(());
        };
        let pid = server.id();
        self.redis.push(server);
        let ports = Ports { client, redis: client, ..ports };
        self.add(Node { child: None, pid, log, data, ports })
    }

    /// Adds a node and writes down its process id. If this program is killed, the script that
    /// started it ends the node.
    fn add(&mut self, node: Node) -> Result<()> {
        let pid = node.pid;
        self.running.last_mut().context("a system is being started")?.nodes.push(node);
        let mut pids =
            fs::File::options().create(true).append(true).open(self.state.join("pids"))?;
        Ok(writeln!(pids, "{pid}")?)
    }

    /// A system, if it runs.
    pub(crate) fn get(&self, system: System) -> Option<&Running> {
        self.running.iter().find(|running| running.system == system)
    }

    /// The CPU time that each node of each system has used so far.
    pub(crate) fn cpu(&self) -> Vec<Vec<Duration>> {
        let of =
            |running: &Running| running.nodes.iter().map(|node| process::cpu(node.pid)).collect();
        self.running.iter().map(of).collect()
    }
}

impl Drop for Systems {
    fn drop(&mut self) {
        let nodes = self.running.iter_mut().flat_map(|running| &mut running.nodes);
        let mut children: Vec<_> = nodes.filter_map(|node| node.child.as_mut()).collect();
        for child in &mut children {
            // An error means that the process has already ended.
            let _ = child.kill();
        }
        for child in &mut children {
            let _ = child.wait();
        }
        self.redis.clear();
        let _ = fs::remove_file(self.state.join("pids"));
        let _ = fs::remove_dir_all(self.state.join("keys"));
        for node in self.running.iter().flat_map(|running| &running.nodes) {
            let _ = fs::remove_dir_all(&node.data);
        }
    }
}

impl Running {
    async fn wait_until_ready(&mut self) -> Result<()> {
        let until = Instant::now() + READY_WITHIN;
        let mut missing = 0;
        while let Some(node) = self.nodes.get_mut(missing) {
            if let Some(status) = node.child.as_mut().map(Child::try_wait).transpose()?.flatten() {
                bail!("a node of {} ended ({status}); see {}", self.system, node.log.display());
            }
            let ready = match self.system {
                System::Larder
                | System::Spread
                | System::Leased
                | System::ReadLeases
                | System::Secured
                | System::Before => {
                    matches!(http::get(node.ports.http, "/readyz").await, Ok((200, _)))
                }
                System::Etcd => {
                    let health = http::get(node.ports.client, "/health").await;
                    matches!(health, Ok((200, body)) if body.contains("true"))
                }
                System::Valkey if missing == 0 => {
                    let info = redis_info(&node.ports.client.to_string(), "replication").await;
                    info.is_ok_and(|info| info.matches("state=online").count() == 2)
                }
                System::Valkey | System::Redis | System::Memory | System::Echo => {
                    TcpStream::connect(node.ports.client).await.is_ok()
                }
            };
            if ready {
                missing += 1;
            } else if Instant::now() > until {
                bail!(
                    "a node of {} is not ready after {READY_WITHIN:?}; see {}",
                    self.system,
                    node.log.display()
                );
            } else {
                sleep(LOOK_AGAIN).await;
            }
        }
        Ok(())
    }

    /// The index of the leader.
    pub(crate) async fn leader(&self) -> Result<usize> {
        let until = Instant::now() + READY_WITHIN;
        while Instant::now() < until {
            for (number, node) in self.nodes.iter().enumerate() {
                let address = node.ports.client.to_string();
                let leads = match self.system {
                    System::Larder
                    | System::Spread
                    | System::Leased
                    | System::ReadLeases
                    | System::Secured
                    | System::Before => self.larder_status(&address).await?.role() == Role::Leader,
                    System::Etcd => etcd::status(&address, TIMEOUT).await?.leads(),
                    // The first server of Valkey is the primary.
                    System::Valkey | System::Redis | System::Memory | System::Echo => true,
                };
                if leads {
                    return Ok(number);
                }
            }
            sleep(LOOK_AGAIN).await;
        }
        bail!(
            "{} has no leader after {READY_WITHIN:?}; see {}",
            self.system,
            self.nodes[0].log.display()
        )
    }

    /// The system's name and release, as a node reports it.
    pub(crate) async fn release(&self) -> Result<String> {
        let address = self.client(0);
        let release = match self.system {
            System::Larder
            | System::Spread
            | System::Leased
            | System::ReadLeases
            | System::Secured
            | System::Before => self.larder_status(&address).await?.release,
            System::Etcd => etcd::status(&address, TIMEOUT).await?.version,
            System::Valkey | System::Redis | System::Memory => redis_version(&address).await?,
            System::Echo => return Ok("tonic".into()),
        };
        Ok(format!("{} {release}", self.system))
    }

    async fn larder_status(&self, address: &str) -> Result<StatusResponse> {
        let mut connection =
            GrpcConnection::open_with(address, self.keys.as_ref(), TIMEOUT).await?;
        let method = GrpcMethod::new("/larder.v1.Cluster/Status");
        let status = connection.unary(&method, &StatusRequest {}).await;
        status.map_err(|kind| anyhow::anyhow!("the status of {address}: {kind}"))
    }

    /// `host:port` of a node's client port.
    pub(crate) fn client(&self, node: usize) -> String {
        self.nodes[node].ports.client.to_string()
    }

    /// `host:port` of a node's port for Redis clients.
    pub(crate) fn redis(&self, node: usize) -> String {
        self.nodes[node].ports.redis.to_string()
    }

    /// Whether clients use the protocol of Redis, if those of Larder use `protocol`.
    pub(crate) fn speaks_redis(&self, protocol: Protocol) -> bool {
        match self.system {
            System::Valkey | System::Redis | System::Memory => true,
            System::Etcd | System::Echo => false,
            System::Larder
            | System::Spread
            | System::Leased
            | System::ReadLeases
            | System::Secured
            | System::Before => !matches!(protocol, Protocol::Grpc(_) | Protocol::Calls(_)),
        }
    }

    /// A node's metrics. Only Larder's are read.
    pub(crate) async fn metrics(&self, node: usize) -> Result<String> {
        let (code, text) = http::get(self.nodes[node].ports.http, "/metrics").await?;
        if code != 200 {
            bail!("/metrics of node {node} of {} answered {code}", self.system);
        }
        Ok(text)
    }
}

/// A section of a Redis server's `INFO`.
async fn redis_info(address: &str, section: &str) -> Result<String> {
    let target = RedisTarget::open(address, None, TIMEOUT).await?;
    let info = target.ask(&[b"INFO", section.as_bytes()]).await;
    let info = info.map_err(|kind| anyhow::anyhow!("Redis' INFO: {kind}"))?;
    Ok(String::from_utf8_lossy(&info).into_owned())
}

/// The release of a Redis server.
async fn redis_version(address: &str) -> Result<String> {
    let info = redis_info(address, "server").await?;
    // Valkey also names the release of Redis that it resembles.
    let release = |name: &str| info.lines().find_map(|line| line.strip_prefix(name));
    let line = release("valkey_version:").or_else(|| release("redis_version:"));
    Ok(line.context("Redis does not tell its release")?.trim().to_owned())
}

/// Finds free ports for this many nodes by binding all of them at once and releasing them. With
/// `round_trip`, starts a proxy for each peer port before that, so that it takes none of them.
fn ports(nodes: usize, round_trip: Option<Duration>) -> std::io::Result<(Vec<Ports>, Vec<Proxy>)> {
    let listeners = (0..4 * nodes)
        .map(|_| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)))
        .collect::<std::io::Result<Vec<_>>>()?;
    let addresses =
        listeners.iter().map(TcpListener::local_addr).collect::<std::io::Result<Vec<_>>>()?;
    let (mut ports, mut proxies) = (Vec::new(), Vec::new());
    for &[client, peer, http, redis] in addresses.as_chunks().0 {
        let proxy = round_trip.map(|round_trip| Proxy::start(peer, round_trip)).transpose()?;
        let advertised = proxy.as_ref().map_or(peer, |proxy| proxy.address);
        ports.push(Ports { client, peer, advertised, http, redis });
        proxies.extend(proxy);
    }
    Ok((ports, proxies))
}

fn larder_command(binary: &Path, number: usize, ports: &[Ports], data: &Path) -> Command {
    let peers: Vec<_> = ports
        .iter()
        .enumerate()
        .map(|(member, ports)| format!("{member}={}", ports.advertised))
        .collect();
    let mut command = Command::new(binary);
    command
        .arg("serve")
        .arg("--data-dir")
        .arg(data)
        .args(["--name", &number.to_string()])
        .args(["--peers", &peers.join(",")])
        .args(["--client-addr", &ports[number].client.to_string()])
        .args(["--peer-addr", &ports[number].peer.to_string()])
        .args(["--http-addr", &ports[number].http.to_string()])
        .args(["--redis-addr", &ports[number].redis.to_string()])
        .args(["--advertise-client", &ports[number].client.to_string()])
        .args(["--heartbeat-ms", &HEARTBEAT_MS.to_string()])
        .args(["--election-timeout-min-ms", &ELECTION_MS.to_string()])
        .args(["--election-timeout-max-ms", &(2 * ELECTION_MS).to_string()])
        .args(["--log-level", "warn"]);
    command
}

/// etcd with its defaults. Only the addresses are set, and the two times explicitly to their
/// defaults.
fn etcd_command(binary: &Path, number: usize, ports: &[Ports], data: &Path) -> Command {
    let peers: Vec<_> = ports
        .iter()
        .enumerate()
        .map(|(member, ports)| format!("node{member}=http://{}", ports.advertised))
        .collect();
    let client = format!("http://{}", ports[number].client);
    let peer = format!("http://{}", ports[number].peer);
    let advertised = format!("http://{}", ports[number].advertised);
    let mut command = Command::new(binary);
    command
        .arg("--data-dir")
        .arg(data)
        .args(["--name", &format!("node{number}")])
        .args(["--initial-cluster", &peers.join(",")])
        .args(["--initial-cluster-state", "new"])
        .args(["--initial-cluster-token", "compare"])
        .args(["--listen-client-urls", &client, "--advertise-client-urls", &client])
        .args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &advertised])
        .args(["--heartbeat-interval", &HEARTBEAT_MS.to_string()])
        .args(["--election-timeout", &ELECTION_MS.to_string()])
        .args(["--log-level", "warn"]);
    command
}
