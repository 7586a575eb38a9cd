//! A cluster for the tests of the client: the real API on one state, and failures on demand.
//!
//! Each node has a relay in front, which passes on one gRPC message after the other. The relay can
//! refuse a request, lose its answer, and cut connections as a network or a dying process does. All
//! nodes share the state, as if every write were replicated at once.

pub(crate) use crate::api::support;

use std::{
    collections::{HashMap, VecDeque},
    convert::Infallible,
    future::{Future, pending, ready},
    net::SocketAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::{Buf, BufMut, Bytes};
use futures::{
    FutureExt, SinkExt, Stream, StreamExt, TryStreamExt, channel::mpsc, future::BoxFuture, stream,
    stream::BoxStream,
};
use hyper::{body::Incoming, http::uri::PathAndQuery, server::conn::http2, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo};
use larder::{
    proto::{Details, v1 as pb},
    state::{Command, Found, Operation, Query, SessionInfo, Ttl, ValueType, View},
};
use prost::Message;
use support::{FakeCluster, MachineCache, Server};
use tokio::{
    net::{TcpListener, TcpSocket, TcpStream},
    sync::Notify,
    task::AbortHandle,
};
use tokio_util::sync::CancellationToken;
use tonic::{
    Code, Extensions, Request, Response, Status, Streaming,
    body::Body,
    client,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
    metadata::MetadataMap,
    server::{self, StreamingService},
    transport::Channel,
};

/// What a relay does with a data request, or with an operation of a pipeline.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Fault {
    /// Passes it on.
    None,
    /// Refuses it with this code, reason and `applied` value. This ends a pipeline.
    Refuse(Code, &'static str, &'static str),
    /// Answers UNAVAILABLE without details, as a proxy would.
    Bare,
    /// Passes it on and never answers.
    ApplyThenHang,
    /// Neither passes it on nor answers.
    Hang,
    /// From now on, the node reports that it is not ready. It refuses the request at
    /// [`Node::give_up`].
    Isolate,
    /// Passes it on, then cuts the connections.
    ApplyThenCut,
    /// Cuts the connections without passing it on.
    Cut,
    /// Answers a Get as if the key did not exist.
    Lose,
    /// Ends a scan after this many keys, without `done`.
    CutScan(usize),
    /// Like `CutScan`, with the error that the read point has expired.
    ExpireScan(usize),
}

/// The cluster.
pub(crate) struct Cluster {
    /// The state.
    pub(crate) cache: Arc<MachineCache>,
    /// What the nodes tell about the cluster.
    pub(crate) view: Arc<FakeCluster>,
    pub(crate) nodes: Vec<Node>,
}

impl Cluster {
    /// Starts this many nodes, with ids from 1. `leader` is an index from 0.
    pub(crate) async fn start(count: usize, leader: usize) -> Self {
        Self::start_on(MachineCache::open(), count, leader).await
    }

    /// Like [`Self::start`], with a state.
    pub(crate) async fn start_on(cache: Arc<MachineCache>, count: usize, leader: usize) -> Self {
        let view = FakeCluster::of(count as u64, leader as u64 + 1);
        let mut nodes = Vec::new();
        for id in 1..=count as u64 {
            let server = Server::start_member(id, Arc::clone(&cache), Arc::clone(&view)).await;
            let node = Node::start(server).await;
            view.members.lock().unwrap()[nodes.len()].client_address = node.address.to_string();
            nodes.push(node);
        }
        Self { cache, view, nodes }
    }

    /// All endpoints, in the form of the command line's flag.
    pub(crate) fn endpoints(&self) -> String {
        let list: Vec<_> = self.nodes.iter().map(|node| node.address.to_string()).collect();
        list.join(",")
    }

    fn read(&self, query: &Query) -> Found {
        self.cache.machine.lock().unwrap().read(query).found
    }

    /// The entries of the default keyspace.
    pub(crate) fn entries(&self) -> View {
        let Found::View(view) = self.read(&Query::Scan { keyspace: 0 }) else { unreachable!() };
        *view
    }

    /// The value of a key.
    pub(crate) fn value(&self, key: &str) -> Option<Bytes> {
        self.entries().get(key.as_bytes()).map(|found| found.value.into_bytes())
    }

    /// Writes a key without a request.
    pub(crate) fn insert(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.cache.behind_its_back(Command::new(Operation::Set {
            key: key.into(),
            value: value.into(),
            value_type: ValueType::String,
            condition: Default::default(),
            ttl: Ttl::Never,
            return_previous: false,
        }));
    }

    /// The open sessions.
    pub(crate) fn sessions(&self) -> Vec<SessionInfo> {
        let Found::Sessions(sessions) = self.read(&Query::Sessions) else { unreachable!() };
        sessions
    }

    /// The number of calls that the state received for commands or queries that begin like this.
    pub(crate) fn calls(&self, begin: &str) -> usize {
        let calls = self.cache.calls.lock().unwrap();
        calls.iter().filter(|(call, _)| call.starts_with(begin)).count()
    }

    /// The names of the members. Learners have a question mark.
    pub(crate) fn names(&self) -> Vec<String> {
        let members = self.view.members.lock().unwrap();
        members
            .iter()
            .map(|member| format!("{}{}", member.node.name, if member.voter { "" } else { "?" }))
            .collect()
    }

    /// The number of data requests that each node received.
    pub(crate) fn requests(&self) -> Vec<u64> {
        self.nodes.iter().map(Node::requests).collect()
    }
}

/// A node behind its relay.
pub(crate) struct Node {
    pub(crate) address: SocketAddr,
    pub(crate) server: Server,
    relay: Arc<Relay>,
    listening: Mutex<AbortHandle>,
    /// Reserves the address of a killed node, so that no other test gets it.
    held: Mutex<Option<TcpSocket>>,
}

impl Node {
    async fn start(server: Server) -> Self {
        let relay = Arc::new(Relay {
            node: server.channel(),
            faults: Mutex::default(),
            requests: AtomicU64::new(0),
            is_isolated: AtomicBool::new(false),
            gives_up: Notify::new(),
            connections: Mutex::default(),
        });
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let listening = Mutex::new(Arc::clone(&relay).listen(listener));
        Self { address, server, relay, listening, held: Mutex::default() }
    }

    /// Queues faults, one for each of the next data requests.
    pub(crate) fn fail(&self, faults: impl IntoIterator<Item = Fault>) {
        self.relay.faults.lock().unwrap().extend(faults);
    }

    /// Refuses the request that [`Fault::Isolate`] holds.
    pub(crate) fn give_up(&self) {
        self.relay.gives_up.notify_one();
    }

    /// Removes the faults that are left.
    pub(crate) fn heal(&self) {
        self.relay.faults.lock().unwrap().clear();
    }

    /// The number of data requests received. Each operation of a pipeline counts.
    pub(crate) fn requests(&self) -> u64 {
        self.relay.requests.load(Ordering::SeqCst)
    }

    /// Cuts the node's connections.
    pub(crate) fn cut(&self) {
        self.relay.cut();
    }

    /// Kills the node: its address no longer answers.
    pub(crate) async fn kill(&self) {
        self.listening.lock().unwrap().abort();
        // Waits until the listener is gone.
        let held = loop {
            let socket = TcpSocket::new_v4().unwrap();
            socket.set_reuseaddr(true).unwrap();
            if TcpStream::connect(self.address).await.is_err() && socket.bind(self.address).is_ok()
            {
                break socket;
            }
            tokio::task::yield_now().await;
        };
        self.cut();
        *self.held.lock().unwrap() = Some(held);
    }

    /// Restarts the node at its old address.
    pub(crate) fn revive(&self) {
        let held = self.held.lock().unwrap().take().unwrap();
        *self.listening.lock().unwrap() = Arc::clone(&self.relay).listen(held.listen(64).unwrap());
    }
}

/// The messages of an answer.
type Answers = BoxStream<'static, Result<Bytes, Status>>;

struct Relay {
    node: Channel,
    faults: Mutex<VecDeque<Fault>>,
    requests: AtomicU64,
    is_isolated: AtomicBool,
    gives_up: Notify,
    /// Cancelled to cut the connections. Later ones get a new token.
    connections: Mutex<CancellationToken>,
}

impl Relay {
    fn listen(self: Arc<Self>, listener: TcpListener) -> AbortHandle {
        let accept = async move {
            while let Ok((client, _)) = listener.accept().await {
                let _ = client.set_nodelay(true);
                let (relay, cut) = (Arc::clone(&self), self.connections.lock().unwrap().clone());
                let answer = service_fn(move |request| Arc::clone(&relay).serve(request));
                let connection = http2::Builder::new(TokioExecutor::new())
                    .serve_connection(TokioIo::new(client), answer);
                tokio::spawn(async move { cut.run_until_cancelled(connection).await.map(drop) });
            }
        };
        tokio::spawn(accept).abort_handle()
    }

    fn cut(&self) {
        std::mem::take(&mut *self.connections.lock().unwrap()).cancel();
    }

    async fn serve(
        self: Arc<Self>,
        request: hyper::Request<Incoming>,
    ) -> Result<hyper::Response<Body>, Infallible> {
        let path = request.uri().path_and_query().unwrap().clone();
        let mut grpc = server::Grpc::new(Unread).max_decoding_message_size(usize::MAX);
        Ok(grpc.streaming(Call(self, path), request).await)
    }

    /// Passes a request on to the node.
    async fn ask(
        &self,
        path: PathAndQuery,
        metadata: MetadataMap,
        messages: impl Stream<Item = Bytes> + Send + 'static,
    ) -> Result<Answers, Status> {
        let mut node = client::Grpc::new(self.node.clone()).max_decoding_message_size(usize::MAX);
        node.ready().await.unwrap();
        let request = Request::from_parts(metadata, Extensions::default(), messages);
        Ok(node.streaming(request, path, Unread).await?.into_inner().boxed())
    }

    async fn answer(
        self: Arc<Self>,
        path: PathAndQuery,
        request: Request<Streaming<Bytes>>,
    ) -> Result<Answers, Status> {
        let (metadata, _, mut messages) = request.into_parts();
        let method = path.path().rsplit('/').next().unwrap().to_owned();
        if method == "Pipeline" && self.faults.lock().unwrap().is_empty() {
            let relay = Arc::clone(&self);
            let operations = messages.filter_map(move |operation| {
                relay.requests.fetch_add(1, Ordering::SeqCst);
                ready(operation.ok())
            });
            return self.ask(path, metadata, operations).await;
        }
        if method == "Pipeline" {
            return self.pipeline(path, metadata, messages).await;
        }
        let message = messages.message().await?.unwrap_or_default();
        // The server behind the relay has no placement, so the relay lists the only shard.
        if method == "ListShards" {
            let path = PathAndQuery::from_static("/larder.v1.Cluster/Members");
            let answers = self.ask(path, metadata, stream::once(ready(Bytes::new()))).await?;
            let listed = answers.map_ok(|answer| {
                let members = pb::MembersResponse::decode(answer).unwrap().members;
                let shards = vec![pb::Shard { answers: true, members, ..Default::default() }];
                pb::ListShardsResponse { shards, ..Default::default() }.encode_to_vec().into()
            });
            return Ok(listed.boxed());
        }
        let asked = self.ask(path, metadata, stream::once(ready(message)));
        match &method[..] {
            // In a message without fields, `ready` is false.
            "Status" if self.is_isolated.load(Ordering::SeqCst) => {
                Ok(stream::once(ready(Ok(Bytes::new()))).boxed())
            }
            // The client sends these on its own account, so tests cannot tell when.
            "Members" | "Status" | "OpenSession" | "CloseSession" => asked.await,
            _ => self.run(asked).await,
        }
    }

    /// Passes on each operation of a pipeline when the one before is answered, so that each fault
    /// hits one operation.
    async fn pipeline(
        self: Arc<Self>,
        path: PathAndQuery,
        metadata: MetadataMap,
        operations: Streaming<Bytes>,
    ) -> Result<Answers, Status> {
        let (send, sent) = mpsc::channel(1);
        let answers = self.ask(path, metadata, sent).await?;
        let state = (self, operations, send, answers);
        let each = stream::try_unfold(
            state,
            |(relay, mut operations, mut send, mut answers)| async move {
                let Some(operation) = operations.message().await? else { return Ok(None) };
                let asked = async {
                    let _ = send.send(operation).await;
                    Ok(stream::iter(answers.next().await).boxed())
                };
                let answer = relay.run(asked).await?;
                Ok::<_, Status>(Some((answer, (relay, operations, send, answers))))
            },
        );
        Ok(each.try_flatten().boxed())
    }

    /// Counts a data request, and passes it on unless a fault is queued.
    async fn run(
        &self,
        asked: impl Future<Output = Result<Answers, Status>>,
    ) -> Result<Answers, Status> {
        self.requests.fetch_add(1, Ordering::SeqCst);
        let fault = self.faults.lock().unwrap().pop_front().unwrap_or(Fault::None);
        match fault {
            Fault::None => return asked.await,
            Fault::Refuse(code, reason, applied) => return Err(refusal(code, reason, applied)),
            Fault::Isolate => {
                self.is_isolated.store(true, Ordering::SeqCst);
                self.gives_up.notified().await;
                return Err(refusal(Code::Unavailable, "UNAVAILABLE", "NO"));
            }
            Fault::Bare => return Err(Status::unavailable("no healthy upstream")),
            // A message without fields.
            Fault::Lose => return Ok(stream::once(ready(Ok(Bytes::new()))).boxed()),
            Fault::CutScan(keys) => return begin_scan(asked.await?, keys, None).await,
            Fault::ExpireScan(keys) => {
                let expired = refusal(Code::Aborted, "PAGE_EXPIRED", "NO");
                return begin_scan(asked.await?, keys, Some(expired)).await;
            }
            Fault::ApplyThenHang | Fault::ApplyThenCut => drop(asked.await),
            Fault::Hang | Fault::Cut => {}
        }
        if matches!(fault, Fault::Cut | Fault::ApplyThenCut) {
            self.cut();
        }
        pending().await
    }
}

/// A status with the details that a node sends.
fn refusal(code: Code, reason: &str, applied: &str) -> Status {
    let metadata = HashMap::from([("applied".to_owned(), applied.to_owned())]);
    let retry_after = (code == Code::ResourceExhausted).then_some(Duration::from_millis(5));
    Details { reason: reason.to_owned(), metadata, retry_after }
        .status(code, format!("{reason} as ordered"))
}

/// The first keys of a scan, and how it then ends.
async fn begin_scan(
    mut answers: Answers,
    keys: usize,
    end: Option<Status>,
) -> Result<Answers, Status> {
    let mut chunk = pb::ScanResponse::decode(answers.next().await.unwrap()?).unwrap();
    chunk.entries.truncate(keys);
    chunk.done = false;
    let chunk = Ok(chunk.encode_to_vec().into());
    Ok(stream::iter([chunk].into_iter().chain(end.map(Err))).boxed())
}

/// A request for this path.
struct Call(Arc<Relay>, PathAndQuery);

impl StreamingService<Bytes> for Call {
    type Response = Bytes;
    type ResponseStream = Answers;
    type Future = BoxFuture<'static, Result<Response<Answers>, Status>>;

    fn call(&mut self, request: Request<Streaming<Bytes>>) -> Self::Future {
        let answer = Arc::clone(&self.0).answer(self.1.clone(), request);
        answer.map(|answers| answers.map(Response::new)).boxed()
    }
}

/// Leaves messages as they are.
struct Unread;

impl Codec for Unread {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Unread {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, to: &mut EncodeBuf<'_>) -> Result<(), Status> {
        to.put(message);
        Ok(())
    }
}

impl Decoder for Unread {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(from.copy_to_bytes(from.remaining())))
    }
}
