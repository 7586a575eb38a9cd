//! Starts and runs the Redis server: the usual port, and the one for clients of Redis Cluster.
//!
//! `serve` builds the `Node`, which all connections share, registers the handlers for calls from
//! other nodes, and then accepts connections and runs the node's background tasks.

use std::{
    io,
    pin::Pin,
    sync::{Arc, atomic::AtomicBool},
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use futures::{
    FutureExt,
    future::{BoxFuture, OptionFuture},
    join,
};
use tokio::{net::TcpListener, time::Instant};

use super::{
    commands::client_command::{self, CLIENT},
    connection::{self, command_timer::command_names},
    execution::remote,
    node::{
        Node, Rates,
        catalog_cache::CatalogCache,
        clients::Clients,
        command_stats::CommandStats,
        costs::Costs,
        messages::{
            channels::Channels, notifications::Notifications, subscriptions::SUBSCRIPTIONS,
            tracking::Tracking,
        },
        pacing,
        pause::Pauses,
        script_cache::Scripts,
        stalls::Stalls,
        stopping::{NEEDS_QUORUM, PendingPops},
        topology::{ADDRESS, Port, Topology},
        wait_queues::WaitQueues,
    },
    scripting::members::{self, FORGET_SCRIPTS, SCRIPTS},
};
use crate::{
    admission::{Admission, Connection, Footprint},
    error::Error,
    net::{self, HostPort, PortOptions, Protocol, Stream},
    observe::{Limit, Metrics},
    service::{Access, Cache, ClusterView, Consistency, Frontend, Guard},
};

/// What the server works on.
#[derive(Clone)]
pub struct Deps {
    /// The cache.
    pub cache: Arc<dyn Cache>,
    /// The node and its cluster.
    pub cluster: Arc<dyn ClusterView>,
    /// The node's metrics.
    pub metrics: Arc<Metrics>,
    /// Counts the work in progress of all protocols.
    pub admission: Arc<Admission>,
    /// The rights of clients.
    pub access: Arc<Access>,
    /// Whether clients may run any script, and not only those of known libraries.
    pub runs_all_scripts: bool,
    /// How fresh reads are, except after READONLY.
    pub consistency: Consistency,
    /// The rules of the port.
    pub port: PortOptions,
}

/// The bound sockets of the server.
#[derive(Debug, Default)]
pub struct Listeners {
    /// For all clients.
    pub usual: Option<TcpListener>,
    /// For clients of Redis Cluster, with the address at which they reach this node.
    pub cluster: Option<(TcpListener, HostPort)>,
}

/// Serves clients until `shutdown` is ready, then lets the commands in progress finish, and popped
/// jobs go back. Errors of clients do not end the server.
///
/// The futures are boxed, so that this crate compiles the server, and not the caller.
pub fn serve(
    listeners: Listeners,
    deps: Deps,
    shutdown: BoxFuture<'static, ()>,
) -> BoxFuture<'static, ()> {
    run(listeners, deps, shutdown).boxed()
}

async fn run(listeners: Listeners, deps: Deps, shutdown: BoxFuture<'static, ()>) {
    let Listeners { usual, cluster: of_cluster } = listeners;
    let (of_cluster, address) = of_cluster.unzip();
    let Deps { cache, cluster, metrics, admission, access, runs_all_scripts, consistency, port } =
        deps;
    let cache = Guard::new(cache, Arc::clone(&access), Arc::clone(&metrics));
    let channels = Channels::new(Arc::clone(&access), Arc::clone(&admission.messages));
    let wait_queues = Arc::<WaitQueues>::default();
    let tracking = Tracking::new(Arc::clone(&access), Arc::clone(&admission.tracked_keys));
    let subscribers = Arc::clone(&channels);
    cluster.on_published(Box::new(move |item| Box::pin(Arc::clone(&subscribers).receive(item))));
    // The views of this protocol end with their command, so they need no memory of their own.
    let frontend = Arc::new(Frontend::new(cache, Arc::clone(&metrics), 0));
    let notifications = Notifications::new(
        Arc::clone(&frontend),
        Arc::clone(&cluster),
        Arc::clone(&channels),
        Arc::clone(&tracking),
        Arc::clone(&wait_queues),
    );
    let member = cluster.node().id;
    let clients = Clients::new(member, Arc::clone(&admission.invalidations));
    let node = Node {
        frontend,
        cluster,
        metrics,
        admission,
        access,
        scripts: Scripts::new(runs_all_scripts),
        libraries: CatalogCache::default(),
        costs: Costs::default(),
        command_stats: CommandStats::new(command_names()),
        channels,
        notifications,
        clients,
        tracking,
        wait_queues,
        pauses: Pauses::new(),
        stalls: Stalls::new(),
        pending_pops: PendingPops::default(),
        consistency,
        connections: port.connections,
        topology: address.map(Topology::new),
        lists: crate::node::client_lists::ClientLists::new(),
        started: Instant::now(),
        rates: Rates::default(),
        peak_bytes: 0.into(),
        has_begun: AtomicBool::new(false),
    };
    let node = Arc::new(node);
    // The handlers for other nodes hold weak references, because the node owns `cluster`.
    let answering = Arc::downgrade(&node);
    node.cluster
        .on_redis(Box::new(move |from, words| answer_member(&*answering.upgrade()?, from, words)));
    let running = Arc::downgrade(&node);
    node.cluster.on_run(Box::new(move |transactions, deadline| {
        let (running, count) = (running.upgrade(), transactions.len());
        async move {
            match running {
                Some(node) => remote::run::run(node, transactions, deadline).await,
                None => vec![Err(Error::Shutdown); count],
            }
        }
        .boxed()
    }));
    let running = Arc::downgrade(&node);
    node.cluster.on_proxy_session(Box::new(move |command, caller, connection, work, ctx| {
        let node = running.upgrade().ok_or(Error::Shutdown);
        let run = remote::proxy_session::run;
        async move { run(node?, command, caller, connection, work, ctx).await }.boxed()
    }));
    let stop_begun = shutdown.map(|()| Instant::now()).shared();
    let serve = |listener: Option<TcpListener>, kind| {
        let protocol = Redis(Arc::clone(&node), kind);
        let shutdown = stop_begun.clone().map(drop);
        let served = listener.map(|one| net::serve(one, port.clone(), protocol, shutdown));
        OptionFuture::from(served)
    };
    let topology = node.topology.as_ref().map(|topology| topology.follow(&*node.cluster));
    // The background tasks never end. They are dropped once both ports have shut down.
    tokio::select! {
        _ = async { join!(serve(usual, Port::Usual), serve(of_cluster, Port::CLUSTER)) } => {}
        () = stop_begun.clone().then(|begun| node.give_up_on_pops(begun, port.drain)) => {}
        Some(()) = OptionFuture::from(topology) => {}
        () = node.measure() => {}
        () = node.stalls.watch() => {}
        () = node.trim() => {}
        () = node.channels.all_subscriptions.tell(&*node.cluster) => {}
    }
    node.finish_pops(stop_begun.peek().copied().unwrap_or_else(Instant::now), port.drain).await;
}

/// The protocol on one of the ports.
struct Redis(Arc<Node>, Port);

impl Protocol for Redis {
    type Error = io::Error;
    type Connection<'a> = ServedConnection<'a>;

    const FOOTPRINT: Option<Footprint> = Some(Footprint {
        idle_bytes: 17 * 1024,
        has_flow_control: false,
        replaceable_after: Duration::from_secs(60),
    });

    fn connection<'a>(
        &self,
        stream: &'a mut Stream,
        connection: &Arc<Connection>,
    ) -> ServedConnection<'a> {
        let (node, connection) = (Arc::clone(&self.0), Arc::clone(connection));
        ServedConnection(connection::serve(stream, node, connection, self.1).boxed())
    }

    fn needs_tls(&self) -> &'static [u8] {
        b"-ERR this port needs TLS, and a token as the password: redis-cli --tls --cacert KEYS/ca.crt \
          --pass TOKEN; see docs/redis.md\r\n"
    }

    fn refuse(&self) -> &'static [u8] {
        self.0.metrics.refused_at(Limit::Connections);
        connection::REFUSAL.as_bytes()
    }

    /// Does nothing: a Redis connection has no maximum age, and notices all other reasons to end
    /// itself.
    fn finish(&self, _: Pin<&mut ServedConnection<'_>>) {}
}

/// A connection in progress.
struct ServedConnection<'a>(BoxFuture<'a, io::Result<()>>);

impl Future for ServedConnection<'_> {
    type Output = io::Result<()>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        pacing::begin_poll();
        self.0.poll_unpin(cx)
    }
}

/// Handles a message from the member `from`, by its first word. `None` if this node has no reply,
/// for example because this release does not know the word.
fn answer_member(node: &Node, from: u64, words: &[Bytes]) -> Option<Vec<Bytes>> {
    match &words.first()?[..] {
        SUBSCRIPTIONS => {
            let last = node.channels.all_subscriptions.hear(from, &words[1..])?;
            Some(vec![last.to_string().into()])
        }
        CLIENT => client_command::for_member(node, words),
        SCRIPTS => Some(members::texts_for_member(node, &words[1..])),
        members::CACHE_SCRIPT => members::cache_for_member(node, &words[1..]),
        NEEDS_QUORUM => Some(node.needs_quorum_to_stop().then(Bytes::new).into_iter().collect()),
        FORGET_SCRIPTS => {
            node.scripts.forget();
            Some(Vec::new())
        }
        // Other nodes must not send clients here.
        ADDRESS if node.cluster.is_loading() || node.cluster.is_lagging() => None,
        ADDRESS => Some(node.topology.as_ref()?.announcement(&*node.cluster)),
        _ => None,
    }
}
