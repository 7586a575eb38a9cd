//! A real node in the test's process: the only voter of its cluster, with Raft and a log on disk.
//!
//! It differs from `larder serve` in two ways. Its clock stands still until a test lets time
//! [pass](Node::pass), so times to live are exact. And the test serves the [`Ports`] in front of
//! it, so it can choose their limits and tokens.

use std::{
    ops::Deref,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    time::Duration,
};

use larder::{
    api::grpc::Limits,
    config::{ByteSize, Machine, ServeConfig, Settings},
    server::{Environment, Listeners, Server},
    service::{Administration, Cache, ClusterView, Ctx},
    state::{Command, FEATURE_LEVEL, Operation, Outcome},
    time::{Clock, UnixMillis},
};
use larder_harness::{PATIENCE, eventually};
use tempfile::TempDir;
use tokio::net::TcpListener;

use super::ports::{Options, Ports};

/// The start value of the replicated clock, in milliseconds.
pub const START_MS: i64 = 1_000_000;

/// The clocks of a machine on which time passes only when a test says so.
#[derive(Debug, Default)]
struct ManualClock {
    passed_ms: AtomicU64,
}

impl Clock for ManualClock {
    fn wall(&self) -> UnixMillis {
        UnixMillis(START_MS + self.passed_ms.load(SeqCst).cast_signed())
    }

    fn monotonic(&self) -> Duration {
        Duration::from_millis(self.passed_ms.load(SeqCst))
    }
}

/// See the module's head.
pub struct Node {
    ports: Ports,
    server: Server,
    clock: Arc<ManualClock>,
    _data: TempDir,
}

impl Node {
    pub async fn start() -> Self {
        Self::serve(Options::default(), None).await
    }

    /// Starts a node with the lowest memory limit, which allows values of 2 MiB.
    pub async fn smallest() -> Self {
        Self::serve(Options::default(), Some(128 << 20)).await
    }

    pub async fn start_with(limits: Limits) -> Self {
        Self::serve(Options { limits, ..Options::default() }, None).await
    }

    /// Starts a node, and returns once it is ready. Its limit for values follows from
    /// `memory_limit_bytes`.
    pub async fn serve(options: Options, memory_limit_bytes: Option<u64>) -> Self {
        let bind = async || TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (client, peer, http) = (bind().await, bind().await, bind().await);
        let address = |listener: &TcpListener| listener.local_addr().unwrap().to_string();
        let data = tempfile::tempdir().unwrap();
        let settings = Settings {
            name: Some("0".into()),
            peers: Some(format!("0={}", address(&peer))),
            data_dir: Some(data.path().into()),
            client_addr: Some(address(&client)),
            peer_addr: Some(address(&peer)),
            http_addr: Some(address(&http)),
            // The first Redis port of a node runs its batches. That must be the test's.
            redis_addr: Some("none".into()),
            memory_limit: memory_limit_bytes.map(ByteSize),
            ..Settings::default()
        };
        let config = ServeConfig::new(settings, &Machine::default()).unwrap();
        let clock = Arc::<ManualClock>::default();
        let environment = Environment { clock: clock.clone(), ..Environment::system(&config) };
        let listeners = Listeners { client, peer, http, redis: None, redis_cluster: None };
        let server = Server::start(config, listeners, environment).await.unwrap();
        eventually("the node is ready", PATIENCE, async || {
            let mut checks = server.view().checks().into_iter();
            checks.find_map(|check| check.failing).map_or(Ok(()), Err)
        })
        .await;
        assert_eq!(server.cache().replica().feature_level(), FEATURE_LEVEL);
        let ports = Ports::serve(server.cache(), server.view().clone(), options).await;
        Self { ports, server, clock, _data: data }
    }

    /// The cache behind the ports, which checks no permissions.
    pub fn cache(&self) -> Arc<dyn Cache> {
        self.server.cache()
    }

    /// Applies a command without going through the ports, as a client of another node would.
    pub async fn write(&self, command: Command) -> Outcome {
        self.cache().write(command, Ctx::within(PATIENCE)).await.unwrap().outcome
    }

    /// Advances the clock. Returns once the replicated clock has followed, and keys have expired.
    pub async fn pass(&self, ms: u64) {
        self.clock.passed_ms.fetch_add(ms, SeqCst);
        // Every entry carries the time. This one changes nothing else, because the state is open.
        self.write(Command::new(Operation::Open)).await;
        assert_eq!(self.server.view().status().clock_ms, self.clock.wall().0);
    }

    pub fn id(&self) -> u64 {
        self.server.view().node().id
    }

    pub fn revision(&self) -> u64 {
        self.server.view().status().revision
    }

    /// A hash that changes with every entry of the log.
    pub async fn state_hash(&self) -> u64 {
        // A new node also logs its own start. The task that does so answers this request later.
        self.server.view().promote("0", Ctx::within(PATIENCE)).await.unwrap();
        self.server.view().status().state_hash
    }

    /// Stops the ports and the node, and waits until their tasks have ended.
    pub async fn stop(self) {
        self.ports.stop().await;
        self.server.shutdown(false).await.unwrap();
    }
}

impl Deref for Node {
    type Target = Ports;

    fn deref(&self) -> &Ports {
        &self.ports
    }
}
