//! The composition root: builds a node, and starts and stops its parts in order.
//!
//! # Startup
//! 1. Open the identity, which is on disk before any other node can ask for it.
//! 2. Open the log and the snapshots.
//! 3. Serve the ports. Bootstrap needs the peer port, and Kubernetes the HTTP port. Clients
//!    are refused with the reason until the node has joined its cluster.
//! 4. Bootstrap or join the cluster, and start Raft.
//!
//! # Shutdown
//! 1. Report that the node is not ready.
//! 2. Transfer leadership, and begin no more elections.
//! 3. Finish the requests in flight, close the ports, and wait for popped jobs that go back.
//! 4. Stop Raft and sync the log.
//!
//! The caller owns the sockets and the stop signal, so tests can bind port 0.

mod clients;
mod credentials_secret;
pub mod files;
mod lifecycle;
mod own_thread;
mod security;

use std::{future::pending, net::SocketAddr, path::Path, sync::Arc, time::Duration};

use tokio::{
    net::{TcpListener, TcpSocket},
    sync::{mpsc, watch},
    task::{JoinHandle, JoinSet},
};

use self::{lifecycle::Lifecycle, own_thread::OwnThread, security::Security};
use crate::{
    admission::{Heartbeat, Limits, PortGroup, event_loop::blocking, layout::queue_bytes},
    api,
    cluster::{self, ReplicaSource, bootstrap::record_file::RecordFile, self_check::MissingVoters},
    config::{MIN_HISTORY_BYTES, ServeConfig, Settings},
    error::{Error, Result},
    history::{self, History, Kind},
    kubernetes::{self, Kubernetes},
    net::{PortOptions, Resolver, SystemResolver},
    observe::Metrics,
    raft::{self, LocalNode, PeerHost, Peers},
    service::{
        Cache, ClusterView, NodeView, PlacementDriver, Routed, Router, Sampler, ShardOptions,
        warn_of_shared_databases,
    },
    store::{
        self, Binding, ClockRecord, IdentityFile, Log, LogOptions, MemberKind, Snapshots,
        disk::DiskLimit,
    },
    time::{Clock, SystemClock},
};

/// How often [`Server::ready`] polls the readiness checks.
const READY_POLL: Duration = Duration::from_millis(20);
/// The event history takes at most the disk's size divided by this, unless that is below its
/// minimum size.
const HISTORY_SHARE: u64 = 32;
/// How long a shutdown waits for requests in flight.
const DRAIN: Duration = Duration::from_secs(5);

/// How many connections may wait to be accepted on a port. With fewer, a burst makes clients wait a
/// second, until they try again.
const WAITING_CONNECTIONS: u32 = 1024;

/// The sockets that a node serves.
#[derive(Debug)]
pub struct Listeners {
    /// For clients.
    pub client: TcpListener,
    /// For other nodes.
    pub peer: TcpListener,
    /// For probes and metrics.
    pub http: TcpListener,
    /// For Redis clients, unless the node serves none.
    pub redis: Option<TcpListener>,
    /// For clients of Redis Cluster, if the node serves them.
    pub redis_cluster: Option<TcpListener>,
}

impl Listeners {
    /// Binds the configured addresses. If the default port for Redis clients is taken, the node
    /// serves none.
    ///
    /// # Errors
    /// `Unavailable` if an address is in use or does not belong to this machine.
    pub async fn bind(config: &ServeConfig) -> Result<Self> {
        Ok(Self {
            client: bind(config.client_addr, "--client-addr").await?,
            peer: bind(config.peer_addr, "--peer-addr").await?,
            http: bind(config.http_addr, "--http-addr").await?,
            redis: match config.redis_addr {
                Some(address) => match bind(address, "--redis-addr").await {
                    Err(error) if config.redis_is_optional => {
                        tracing::warn!(%error, "this node serves no Redis clients");
                        None
                    }
                    bound => Some(bound?),
                },
                None => None,
            },
            redis_cluster: match config.redis_cluster_addr {
                Some(address) => Some(bind(address, "--redis-cluster-addr").await?),
                None => None,
            },
        })
    }
}

async fn bind(address: SocketAddr, flag: &str) -> Result<TcpListener> {
    let listen = || {
        let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        // Connections of an earlier process may still be closing.
        socket.set_reuseaddr(true)?;
        socket.bind(address)?;
        socket.listen(WAITING_CONNECTIONS)
    };
    listen().map_err(|e| {
        Error::Unavailable(format!(
            "cannot listen on {address}: {e}; choose another address with {flag}, or stop the \
             process that uses it"
        ))
    })
}

/// The outside world, as a node sees it. Tests replace it.
#[derive(Debug, Clone)]
pub struct Environment {
    /// The clocks.
    pub clock: Arc<dyn Clock>,
    /// Resolves the names of other nodes.
    pub resolver: Arc<dyn Resolver>,
    /// The Kubernetes API, if the node is a pod of a StatefulSet.
    pub kubernetes: Option<Arc<dyn Kubernetes>>,
}

impl Environment {
    /// The real one. Includes the Kubernetes API if the configuration names a StatefulSet.
    pub fn system(config: &ServeConfig) -> Self {
        let statefulset = config.statefulset.clone();
        let kubernetes =
            statefulset.map(|name| Arc::new(kubernetes::Api::new(name)) as Arc<dyn Kubernetes>);
        Self {
            clock: Arc::new(SystemClock::new()),
            resolver: Arc::new(SystemResolver::default()),
            kubernetes,
        }
    }
}

/// Why a node has stopped without being asked to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StopReason {
    /// The disk failed, data cannot be read, or an invariant is broken.
    Failed(Error),
    /// The node must start again, because its identity or its cluster has changed.
    Restart {
        /// The reason, for the log.
        why: &'static str,
    },
}

/// A started node.
pub struct Server {
    view: Arc<NodeView>,
    cache: Arc<Routed>,
    /// Serves the peer port, and has the Raft node once that runs.
    host: Arc<PeerHost>,
    history: History,
    log: Log,
    /// Runs bootstrap, Raft and maintenance.
    joining: JoinHandle<()>,
    /// The peer port, the HTTP port, and the background tasks that need no Raft node.
    serving: JoinSet<()>,
    serving_clients: JoinHandle<Result<()>>,
    stop_clients: watch::Sender<bool>,
    /// Set when `joining` ends on its own.
    ended: watch::Receiver<Option<StopReason>>,
    /// Runs `joining`, the port for other nodes, and the connections of clients.
    _event_loop: OwnThread,
    /// Runs the port for probes.
    _probes: OwnThread,
}

/// A future that completes once `signal` is true.
fn stopped(signal: &watch::Sender<bool>) -> impl Future<Output = ()> + Send + use<> {
    let mut signal = signal.subscribe();
    async move {
        // A dropped sender also means stop.
        let _ = signal.wait_for(|stop| *stop).await;
    }
}

fn storage(error: impl std::fmt::Display) -> Error {
    Error::Storage(error.to_string())
}

/// Everything that is opened before a port answers.
struct Opened {
    identity: IdentityFile,
    history: History,
    seeds: Vec<String>,
    log: Log,
    snapshots: Snapshots,
    /// The record of the replicated clock from the last run, if any.
    clock: Option<ClockRecord>,
}

/// Opens the data directory. Blocks. A failure after the identity is recorded in the history.
fn open(config: &ServeConfig, metrics: &Arc<Metrics>, clock: Arc<dyn Clock>) -> Result<Opened> {
    let dir: &Path = &config.data_dir;
    let open = if config.settings.ephemeral {
        IdentityFile::format_anew
    } else {
        IdentityFile::open_or_format
    };
    let (identity, _) = open(dir, &config.name, new_incarnation(config)).map_err(storage)?;
    let history = open_history(config, metrics, identity.identity(), clock);
    let opened = open_data(config, metrics, identity, history.clone());
    opened.inspect_err(|error| {
        history.record(Kind::Failed { error: error.to_string() });
        history.close();
    })
}

fn new_incarnation(config: &ServeConfig) -> uuid::Uuid {
    let is_replica = config.settings.read_replica;
    if is_replica { MemberKind::ReadReplica } else { MemberKind::Regular }.new_incarnation()
}

/// Refuses a start with another role than the data directory has, and a read replica as a seed.
fn check_kind(config: &ServeConfig, identity: &store::Identity, seeds: &[String]) -> Result<()> {
    let (dir, name) = (config.data_dir.display(), &config.name);
    let refuse = |why: String| Err(Error::Invalid(why));
    match (MemberKind::of(identity.incarnation), config.settings.read_replica) {
        (MemberKind::Regular, true) => refuse(format!(
            "{dir} belongs to a voter or a learner; start without --read-replica, or with an empty \
             data directory"
        )),
        (MemberKind::ReadReplica, false) => refuse(format!(
            "{dir} belongs to a read replica; start with --read-replica, or with an empty data \
             directory"
        )),
        (MemberKind::ReadReplica, true) if seeds.contains(name) => refuse(format!(
            "node {name} is a seed, which a read replica cannot be; give it another name, or name \
             one voter or three with --seeds"
        )),
        (MemberKind::RecoveredReplica, true) => {
            tracing::warn!("this read replica was recovered and votes now; remove --read-replica");
            Ok(())
        }
        _ => Ok(()),
    }
}

/// Opens the node's history, and records the start.
fn open_history(
    config: &ServeConfig,
    metrics: &Metrics,
    identity: &store::Identity,
    clock: Arc<dyn Clock>,
) -> History {
    // Leaves most of a small volume for the data. It may even be in memory.
    let disk = DiskLimit(config.settings.disk_limit.map(|size| size.0));
    let share = disk.total_bytes(&config.data_dir).map_or(u64::MAX, |total| total / HISTORY_SHARE);
    let history = History::open(history::Options {
        node: config.name.clone(),
        incarnation: identity.incarnation.to_string(),
        boot: identity.boot_counter,
        max_bytes: config.settings.history_bytes.0.min(share.max(MIN_HISTORY_BYTES)),
        max_age: Duration::from_secs(u64::from(config.settings.history_days) * 24 * 60 * 60),
        lost: metrics.history_lost.clone(),
        space_probe: disk.probe(),
        ..history::Options::new(config.data_dir.join("history"), clock)
    });
    history.record(Kind::Started { release: env!("CARGO_PKG_VERSION").to_owned() });
    history
}

/// Opens the log and the snapshots. First gives the node a new identity if it has left its cluster,
/// or changes between read replica and voter before it has any data.
fn open_data(
    config: &ServeConfig,
    metrics: &Arc<Metrics>,
    mut identity: IdentityFile,
    history: History,
) -> Result<Opened> {
    let dir: &Path = &config.data_dir;
    if let Binding::Left { cluster } = identity.identity().binding {
        tracing::info!(%cluster, "this node has left its cluster and starts as a new member");
        record_file(config).delete();
        identity.reformat(new_incarnation(config)).map_err(storage)?;
    }
    let is_replica = store::is_read_replica(identity.identity().incarnation);
    if identity.identity().binding == Binding::Formatted
        && is_replica != config.settings.read_replica
    {
        // It has no data yet, so its role may change.
        identity.reformat(new_incarnation(config)).map_err(storage)?;
    }
    if let Binding::Superseded { cluster } = identity.identity().binding {
        return Err(storage(store::StoreError::Superseded { dir: dir.to_owned(), cluster }));
    }
    // A node that belongs to a cluster does not need the seeds.
    let is_bound = matches!(identity.identity().binding, Binding::Bound { .. });
    let seeds = match config.seeds() {
        Ok(seeds) if is_bound && is_replica && seeds.contains(&config.name) => Vec::new(),
        Ok(seeds) => seeds,
        Err(error) if is_bound => {
            tracing::warn!(
                %error,
                "cannot determine the seeds; starting without them, because this node belongs to a \
                 cluster"
            );
            Vec::new()
        }
        Err(error) => return Err(error),
    };
    check_kind(config, identity.identity(), &seeds)?;
    let incarnation = identity.identity().incarnation;
    let counted = metrics.clone();
    let defaults = LogOptions::new(dir, incarnation);
    let options = LogOptions {
        on_sync: Some(Arc::new(move |sync: store::SyncReport| {
            counted.log_sync.observe(sync.records, sync.bytes, sync.duration);
        })),
        on_wait: |wait| blocking(wait),
        group: raft::GROUP,
        disk_limit: DiskLimit(config.settings.disk_limit.map(|size| size.0)),
        tail_bytes: queue_bytes(config.memory_limit_bytes).min(defaults.tail_bytes),
        waiting_bytes: queue_bytes(config.memory_limit_bytes),
        ..defaults
    };
    let work = options.disk_work.clone();
    let (log, _) = Log::open(options).map_err(storage)?;
    let snapshots = Snapshots::open(dir, incarnation, raft::GROUP).map_err(storage)?;
    let snapshots = snapshots.announce_to(work);
    let clock = ClockRecord::read(dir);
    Ok(Opened { identity, history, seeds, log, snapshots, clock })
}

/// The file outside the data directory that records the cluster that this host has joined. An
/// ephemeral node has none.
fn record_file(config: &ServeConfig) -> RecordFile {
    let Settings { ephemeral, bootstrap_record, .. } = &config.settings;
    RecordFile(bootstrap_record.clone().filter(|_| !ephemeral))
}

fn local_node(config: &ServeConfig, identity: &store::Identity, seeds: Vec<String>) -> LocalNode {
    LocalNode {
        name: config.name.clone(),
        incarnation: identity.incarnation,
        raft_id: identity.raft_id(),
        boot_counter: identity.boot_counter,
        nonce: rand::random(),
        client_address: config.advertised_client(),
        memory_limit_bytes: config.memory_limit_bytes.unwrap_or(0),
        seeds,
    }
}

impl Server {
    /// Opens the data directory and serves the ports. Then joins or bootstraps the cluster in the
    /// background.
    ///
    /// # Errors
    /// If the data directory is damaged, in use, or belongs to another node or a newer release.
    pub async fn start(
        mut config: ServeConfig,
        listeners: Listeners,
        environment: Environment,
    ) -> Result<Self> {
        let Environment { clock, resolver, kubernetes } = environment;
        // Port 0 in the configuration means any free port.
        config.client_addr = listeners.client.local_addr().unwrap_or(config.client_addr);
        let methods = api::grpc::request_methods();
        let metrics = Arc::new(Metrics::new(env!("CARGO_PKG_VERSION"), methods));
        // Before the data directory is opened, so that the history records no start that fails
        // because of a wrong security setting.
        let mut serving = JoinSet::new();
        let security = Security::open(&config, &metrics, &mut serving).await?;
        let for_open = (config.clone(), metrics.clone(), clock.clone());
        let opening =
            tokio::task::spawn_blocking(move || open(&for_open.0, &for_open.1, for_open.2));
        let Opened { identity, history, seeds, log, snapshots, clock: recorded } =
            opening.await.map_err(storage)??;

        let me = local_node(&config, identity.identity(), seeds.clone());
        tracing::info!(
            node = me.name,
            id = me.raft_id,
            incarnation = %me.incarnation,
            boot = me.boot_counter,
            "starting"
        );
        let booted_before = me.boot_counter > 1;
        let peers =
            Peers::new(me, clock.clone(), Arc::new(config.discovery.clone()), resolver.clone());
        recorded.into_iter().for_each(|record| peers.clock().resume(record));
        if let Some(tls) = security.to_peers.clone() {
            peers.use_tls(tls);
        }
        if let Binding::Bound { cluster, .. } = &identity.identity().binding {
            peers.bind(*cluster);
        }
        let configured = config.clone();
        let configured = Arc::new(move || configured.wanted_replicas());
        let replicas = ReplicaSource::new(kubernetes, configured, config.discovery.listed());
        let place = identity.place().map_err(storage)?;
        let record_file = record_file(&config);
        let bootstrap =
            cluster::prepare(identity, seeds, peers.clone(), replicas.clone(), record_file.clone());
        let refused = metrics.clone();
        let on_refused = Arc::new(move |reason| refused.peer_refused(reason));
        let host = PeerHost::new(
            peers.clone(),
            snapshots.clone(),
            bootstrap.published(),
            on_refused,
            metrics.reads.clone(),
            history.clone(),
            metrics.last_hour.clone(),
        );
        // Why the cluster has no leader. The self-check writes it, and the readiness check reads
        // it.
        let leaderless = watch::Sender::new(MissingVoters::default().sentence(0));
        // Holds one request, so a second one is refused.
        let (recoveries, recovery_asked) = mpsc::channel(1);
        let configured = config.clone();
        let options = ShardOptions {
            drain_evicts: config.settings.drain_evicts,
            declared: config.keyspaces.iter().map(|keyspace| keyspace.name.clone()).collect(),
            number: config.settings.shard,
            addresses: config.shards.clone(),
            resolver,
            tls: security.to_peers.clone(),
            message_bytes: 2 * Limits::of_memory(config.memory_limit_bytes).answer_bytes,
            history: history.clone(),
        };
        let router = Router::new(options, host.clone(), bootstrap.waiting());
        let active_shards = Arc::new(move || configured.active_shards());
        let placement = PlacementDriver::new(router.clone(), active_shards);
        serving.spawn(placement.clone().run());
        if router.number() == 0 && config.settings.access_file.is_some() {
            serving.spawn(warn_of_shared_databases(router.clone(), security.access.clone()));
        }
        let routed = Routed::new(router);
        let ((raft, event_loop), probes) = (OwnThread::start_loop()?, OwnThread::start("probes")?);
        peers.run_on(raft.handle().clone());
        let heartbeat = Heartbeat::start(raft.handle().clone());
        let view = NodeView::new(
            host.clone(),
            peers.clone(),
            bootstrap.waiting(),
            leaderless.subscribe(),
            recoveries,
            placement.clone(),
            heartbeat.clone(),
        );

        let stop_clients = watch::Sender::new(false);
        // The client ports: gRPC, Redis, and perhaps Redis Cluster.
        let ports = 2 + usize::from(listeners.redis_cluster.is_some());
        let connections = files::connections(&config, ports);
        let peer_options = PortOptions {
            tls: security.peer_port.clone(),
            connections: connections.others,
            // The streams of other nodes never end on their own.
            drain: Duration::ZERO,
            group: PortGroup::default(),
        };
        let Listeners { client, peer, http, redis, redis_cluster } = listeners;
        let serving_peers =
            raft::serve_peers(raft.adopt(peer)?, host.clone(), peer_options, pending());
        serving.spawn_on(serving_peers, raft.handle());
        let sampler = Sampler::new(
            view.clone(),
            metrics.clone(),
            clock.clone(),
            config.data_dir.clone(),
            DiskLimit(config.settings.disk_limit.map(|size| size.0)),
            http.local_addr().map_or(0, |address| address.port()),
        );
        serving.spawn(sampler.run());
        let deps = api::http::Deps {
            cluster: view.clone(),
            metrics: metrics.clone(),
            access: security.access.clone(),
            clock,
            heartbeat,
        };
        let http = api::http::serve(probes.adopt(http)?, connections.others, deps, pending());
        serving.spawn_on(http, probes.handle());
        let served = clients::Served {
            cache: routed.clone(),
            cluster: view.clone(),
            metrics: metrics.clone(),
            security,
            connections,
            event_loop,
        };
        let of_cluster = redis_cluster.map(|listener| {
            let port = listener.local_addr().map_or(0, |address| address.port());
            (listener, config.advertised(port))
        });
        let redis = api::redis::Listeners { usual: redis, cluster: of_cluster };
        let serving_clients =
            tokio::spawn(clients::serve(&config, served, client, redis, &stop_clients));

        let (end, ended) = watch::channel(None);

        let lifecycle = Lifecycle {
            config,
            peers,
            replicas,
            place,
            record_file,
            leaderless,
            host: host.clone(),
            log: log.clone(),
            snapshots,
            metrics,
            history: history.clone(),
            placement,
            pubsub: view.pubsub().clone(),
            booted_before,
            recovery_asked,
        };
        let ending = history.clone();
        let joining = raft.handle().spawn(async move {
            let how = lifecycle.run(bootstrap).await.unwrap_or_else(StopReason::Failed);
            record_end(ending, &how).await;
            end.send_replace(Some(how));
        });
        Ok(Self {
            view,
            cache: routed,
            host,
            history,
            log,
            joining,
            serving,
            serving_clients,
            stop_clients,
            ended,
            _event_loop: raft,
            _probes: probes,
        })
    }

    /// The node's view of its cluster.
    pub fn view(&self) -> &Arc<NodeView> {
        &self.view
    }

    /// The node's history.
    pub fn history(&self) -> &History {
        &self.history
    }

    /// The cache that the node serves.
    pub fn cache(&self) -> Arc<dyn Cache> {
        self.cache.clone()
    }

    /// Waits until every readiness check passes.
    pub async fn ready(&self) {
        let mut polls = tokio::time::interval(READY_POLL);
        while self.view.checks().iter().any(|check| check.failing.is_some()) {
            polls.tick().await;
        }
    }

    /// Waits until the node stops without being asked to.
    pub async fn ended(&self) -> StopReason {
        let mut ended = self.ended.clone();
        match ended.wait_for(Option::is_some).await.map(|how| how.clone()) {
            Ok(Some(how)) => how,
            Ok(None) | Err(_) => {
                StopReason::Failed(Error::Storage("the node stopped for an unknown reason".into()))
            }
        }
    }

    /// Ends the node as `kill -9` would, but leaves the process running: the node's connections
    /// close at once, no other node is told, and its history records no stop. The node can start
    /// again from its directory.
    ///
    /// # Errors
    /// If the last sync fails.
    pub async fn kill(mut self) -> Result<()> {
        self.serving_clients.abort();
        self.serving.abort_all();
        self.joining.abort();
        let _ = (&mut self.serving_clients).await;
        self.serving.shutdown().await;
        // As in `shutdown`, for the lock of the data directory.
        let _ = (&mut self.joining).await;
        let stopped = close_log(&self.host, self.log).await;
        drop(tokio::task::spawn_blocking(move || self.history.close()).await);
        stopped
    }

    /// Stops the node, in the order at the head of this file. Acknowledged writes are on disk in
    /// any case.
    ///
    /// Set `transfer_leader` if only this node stops. If all nodes stop at once, no other node can
    /// lead.
    ///
    /// # Errors
    /// If the last sync fails.
    pub async fn shutdown(mut self, transfer_leader: bool) -> Result<()> {
        self.view.stop();
        if let Some(node) = self.host.node() {
            node.step_down(transfer_leader).await;
        }
        self.joining.abort();
        // The task holds the lock of the data directory. It is released with the task's last write.
        let _ = (&mut self.joining).await;
        self.stop_clients.send_replace(true);
        // The requests in flight get `DRAIN`. Popped jobs that go back may take longer.
        let _ = (&mut self.serving_clients).await;
        // The streams of other nodes never end on their own.
        self.serving.shutdown().await;
        let stopped = close_log(&self.host, self.log).await;
        let last = match &stopped {
            Ok(()) => Kind::Stopped,
            Err(error) => Kind::Failed { error: error.to_string() },
        };
        close_history(self.history, last).await;
        stopped
    }
}

/// Stops Raft, and closes the log.
async fn close_log(host: &PeerHost, log: Log) -> Result<()> {
    match host.node() {
        Some(node) => node.shutdown().await,
        None => {
            let closing = tokio::task::spawn_blocking(move || log.close());
            closing.await.map_err(storage)?.map_err(storage)
        }
    }
}

/// Records why the node has stopped. After a failure the history is closed at once, because the
/// process may end at any moment.
async fn record_end(history: History, how: &StopReason) {
    match how {
        StopReason::Failed(error) => {
            close_history(history, Kind::Failed { error: error.to_string() }).await
        }
        StopReason::Restart { why } => history.record(Kind::Stopping { reason: (*why).to_owned() }),
    }
}

/// Records the last event, and closes the history.
async fn close_history(history: History, last: Kind) {
    history.record(last);
    let closing = tokio::task::spawn_blocking(move || history.close());
    // An error in the history must not fail the shutdown.
    drop(closing.await);
}
