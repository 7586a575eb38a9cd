//! The gRPC, Redis and HTTP ports on real sockets, and clients for them.

use std::{
    future::Future,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use hyper::{Request, Response, body::Incoming, client::conn::http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use larder::{
    admission::Admission,
    api::{grpc, http, redis},
    error::Result,
    net::{PortOptions, PortTls},
    observe::Metrics,
    proto::v1::{
        cache_client::CacheClient, cluster_client::ClusterClient, keyspaces_client::KeyspacesClient,
    },
    service::{Access, Cache, ClusterView, Consistency},
    time::SystemClock,
};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::oneshot,
    task::JoinHandle,
};
use tonic::{
    body::Body,
    codegen::Service,
    transport::{Channel, Endpoint},
};

/// A plain HTTP/2 connection as a gRPC transport.
#[derive(Clone)]
pub struct Patient(http2::SendRequest<Body>);

impl Service<Request<Body>> for Patient {
    type Response = Response<Incoming>;
    type Error = hyper::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Self::Error>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        Box::pin(self.0.send_request(request))
    }
}

/// How the ports differ from those of a node with default settings.
#[derive(Default)]
pub struct Options {
    pub limits: grpc::Limits,
    /// For the reads of Redis clients.
    pub consistency: Consistency,
    /// For gRPC clients.
    pub tls: Option<PortTls>,
}

/// The ports for clients and the HTTP port, all served.
pub struct Ports {
    /// What the ports count. The cache behind them has its own metrics.
    pub metrics: Arc<Metrics>,
    pub access: Arc<Access>,
    pub grpc_address: String,
    pub http_address: String,
    pub redis_address: String,
    /// For clients of Redis Cluster.
    pub cluster_address: String,
    cluster: Arc<dyn ClusterView>,
    stop: Vec<oneshot::Sender<()>>,
    tasks: Vec<JoinHandle<Result<()>>>,
}

impl Ports {
    pub async fn serve(
        cache: Arc<dyn Cache>,
        cluster: Arc<dyn ClusterView>,
        options: Options,
    ) -> Self {
        let Options { limits, consistency, tls } = options;
        let metrics = Arc::new(Metrics::new("test", grpc::request_methods()));
        let access = Access::open();
        let admission = Admission::new(&limits, Arc::clone(&metrics));
        let redis_deps = redis::Deps {
            cache: Arc::clone(&cache),
            cluster: Arc::clone(&cluster),
            metrics: Arc::clone(&metrics),
            admission: Arc::clone(&admission),
            access: Arc::clone(&access),
            runs_all_scripts: true,
            consistency,
            port: PortOptions {
                tls: None,
                connections: limits.connections,
                drain: limits.drain,
                group: admission.ports.clone(),
            },
        };
        let deps = grpc::Deps {
            cache: Arc::clone(&cache),
            cluster: Arc::clone(&cluster),
            metrics: Arc::clone(&metrics),
            admission,
            limits,
            tls,
            access: Arc::clone(&access),
            declared: Vec::new(),
        };
        let (grpc_listener, grpc_address) = listen().await;
        let (http_listener, http_address) = listen().await;
        let (redis_listener, redis_address) = listen().await;
        let (cluster_listener, cluster_address) = listen().await;
        let redis_listeners = redis::Listeners {
            usual: Some(redis_listener),
            cluster: Some((cluster_listener, cluster_address.parse().unwrap())),
        };
        let (stop_grpc, grpc_stopped) = stop_signal();
        let (stop_http, http_stopped) = stop_signal();
        let (stop_redis, redis_stopped) = stop_signal();
        let clock = Arc::new(SystemClock::new());
        let http_deps = http::Deps {
            cluster: Arc::clone(&cluster),
            metrics: Arc::clone(&metrics),
            access: Arc::clone(&access),
            heartbeat: larder::admission::Heartbeat::start(tokio::runtime::Handle::current()),
            clock,
        };
        let tasks = vec![
            tokio::spawn(grpc::serve(grpc_listener, deps, grpc_stopped)),
            tokio::spawn(async move {
                http::serve(http_listener, 64, http_deps, http_stopped).await;
                Ok(())
            }),
            tokio::spawn(async move {
                redis::serve(redis_listeners, redis_deps, Box::pin(redis_stopped)).await;
                Ok(())
            }),
        ];
        let stop = vec![stop_grpc, stop_http, stop_redis];
        Self {
            cluster,
            metrics,
            access,
            grpc_address,
            http_address,
            redis_address,
            cluster_address,
            stop,
            tasks,
        }
    }

    pub fn cluster_id(&self) -> String {
        self.cluster.cluster_id()
    }

    /// How many Redis commands have taken a route of `larder_redis_routes_total`.
    pub fn routed(&self, route: &str) -> usize {
        let name = format!("larder_redis_routes_total{{route=\"{route}\"}} ");
        let text = self.metrics.encode();
        text.lines().find_map(|line| line.strip_prefix(&name)).expect(route).parse().unwrap()
    }

    pub fn channel(&self) -> Channel {
        Endpoint::from_shared(format!("http://{}", self.grpc_address)).unwrap().connect_lazy()
    }

    pub fn cache_client(&self) -> CacheClient<Channel> {
        CacheClient::new(self.channel()).max_decoding_message_size(16 << 20)
    }

    /// A client that sends its deadline but does not enforce it, unlike tonic's channel.
    pub async fn patient_client(&self) -> CacheClient<Patient> {
        let stream = TcpStream::connect(&self.grpc_address).await.unwrap();
        let (sender, connection) =
            http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await.unwrap();
        tokio::spawn(connection);
        CacheClient::with_origin(
            Patient(sender),
            format!("http://{}", self.grpc_address).parse().unwrap(),
        )
    }

    pub fn keyspaces_client(&self) -> KeyspacesClient<Channel> {
        KeyspacesClient::new(self.channel())
    }

    pub fn cluster_client(&self) -> ClusterClient<Channel> {
        ClusterClient::new(self.channel())
    }

    /// Tells the ports to stop, without waiting.
    pub fn begin_stop(&mut self) {
        for stop in self.stop.drain(..) {
            let _ = stop.send(());
        }
    }

    /// Stops the ports and waits until all tasks have ended.
    pub async fn stop(mut self) {
        self.begin_stop();
        for task in self.tasks {
            task.await.unwrap().unwrap();
        }
    }
}

async fn listen() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    (listener, address)
}

fn stop_signal() -> (oneshot::Sender<()>, impl Future<Output = ()> + Send + 'static) {
    let (stop, stopped) = oneshot::channel();
    (stop, async move {
        let _ = stopped.await;
    })
}
