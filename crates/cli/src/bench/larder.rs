//! Larder's gRPC API as a target of the load harness. It sends the generated messages over
//! [`GrpcConnection`], without the client library, so that the client costs as little as possible.
//! The library only finds the leader.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::join_all;
use prost::Message;
use tokio::time::{Instant, sleep, timeout};
use tonic::Code;

use super::{
    ErrorKind, GrpcConnection, GrpcMethod, GrpcStream, Operation, Other, Pipe, Routed, Routes,
    Target,
    leader::{self, LeaderFinder, Tracker},
    session::{Session, Write},
    workload::{CACHE_TTL_MS, LOCK_TTL_MS, SET_TTL_MS, WINDOW_MS},
};
use crate::{
    client::{ClientKeys, Endpoint},
    error::{Error, Result},
    proto::v1::{
        self as pb, BatchOperation, BatchRequest, BatchResponse, Consistency, GetRequest,
        PipelineRequest, PipelineResponse, ReadOptions, SetRequest,
        batch_operation::Operation as Wire, batch_result, pipeline_request, pipeline_response,
    },
    state::{SLOTS, partition_of_slot},
};

/// The pause before a write in a session is sent again.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// How long the first call for a lock waits. That call returns a token at once, with which a client
/// that gives up can leave the lock's queue.
const FIRST_WAIT_MS: i64 = 1;

/// A fill lease whose reply is lost in a failover blocks its key this long. The load has no loader,
/// so it needs less than the libraries' default.
const FILL_LEASE_MS: i64 = 1000;

/// How fresh reads must be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadConsistency {
    /// Includes every write acknowledged before the read.
    Linearizable,
    /// The same without asking a majority, as long as the nodes' clocks run at nearly the
    /// same speed.
    Lease,
    /// What the node has applied; may be stale.
    Local,
}

impl ReadConsistency {
    fn options(self) -> ReadOptions {
        let consistency = match self {
            Self::Linearizable => Consistency::Linearizable,
            Self::Lease => Consistency::Lease,
            Self::Local => Consistency::Local,
        };
        ReadOptions { consistency: consistency.into(), ..ReadOptions::default() }
    }
}

/// How to connect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LarderOptions {
    /// `host:port` or `http://host:port` of one or more nodes.
    pub endpoints: Vec<String>,
    /// The keyspace; empty for "default".
    pub keyspace: String,
    /// How many connections to open to each leader, at least 1.
    pub connections: usize,
    /// Spread the connections over all endpoints instead of using the keyspace's leader.
    pub spread: bool,
    /// How fresh reads must be.
    pub consistency: ReadConsistency,
    /// Time limit for one request.
    pub timeout: Duration,
    /// The client's keys; `None` connects without TLS.
    pub keys: Option<ClientKeys>,
}

/// Open connections.
#[derive(Debug)]
pub struct Connected {
    /// One sender for each connection.
    pub connections: Vec<LarderTarget>,
    /// Their description for the report.
    pub target: String,
    /// The nodes that take part: those of the keyspace's shards, and those with a connection.
    pub nodes: Vec<Endpoint>,
    /// Whether the keyspace is spread over shards.
    pub is_spread: bool,
}

/// Senders whose writes are applied exactly once, with a session for each connection.
///
/// As in the libraries, a call is sent again until its outcome is known or its time limit has
/// passed, and a miss of the workload `cache` takes a fill lease.
#[derive(Debug)]
pub struct Sessions {
    /// One sender for each connection.
    pub connections: Vec<LarderTarget>,
}

impl Sessions {
    /// Opens a session on each connection.
    ///
    /// # Errors
    /// [`Error::ResourceExhausted`] at the limit of sessions, and else [`Error::Unavailable`].
    pub async fn open(plain: &[LarderTarget]) -> Result<Self> {
        let method = GrpcMethod::new("/larder.v1.Cache/OpenSession");
        let mut sessions = Self { connections: Vec::new() };
        for mut connection in plain.iter().cloned() {
            let (targets, request) = (connection.targets_mut(), pb::OpenSessionRequest::default());
            let opened: pb::OpenSessionResponse = match targets[0].call(&method, &request).await {
                Ok(opened) => opened,
                Err(kind) => {
                    let (number, all) = (sessions.connections.len() + 1, plain.len());
                    let failed = format!("cannot open session {number} of {all} ({kind})");
                    sessions.close().await;
                    return Err(if kind == Code::ResourceExhausted.into() {
                        Error::ResourceExhausted(format!(
                            "{failed}; use fewer --connections, or see `larder session list`"
                        ))
                    } else if kind == Code::PermissionDenied.into() {
                        Error::PermissionDenied(format!("{failed}; use a role that may write"))
                    } else {
                        Error::Unavailable(format!("{failed}; see `larder status`"))
                    });
                }
            };
            // A session is valid on all shards.
            let session = Arc::new(Session::new(opened.session));
            targets.iter_mut().for_each(|target| target.session = Some(session.clone()));
            sessions.connections.push(connection);
        }
        Ok(sessions)
    }

    /// Closes the sessions. Returns how many stay open, until they expire after ten idle minutes.
    pub async fn close(&self) -> usize {
        let method = &GrpcMethod::new("/larder.v1.Cache/CloseSession");
        let closing = self.connections.iter().cloned().map(|mut connection| async move {
            let target = &mut connection.targets_mut()[0];
            let session = target.session.as_ref().map_or(0, |session| session.id);
            let request = pb::CloseSessionRequest { session };
            let closed = target.call::<_, pb::CloseSessionResponse>(method, &request).await;
            // ABORTED: the session has expired already.
            closed.is_err_and(|kind| kind != Code::Aborted.into())
        });
        join_all(closing).await.into_iter().filter(|is_open| *is_open).count()
    }
}

/// One sender, with a connection to each shard of the keyspace.
pub type LarderTarget = Routed<ShardTarget>;

/// One sender on one connection.
#[derive(Debug, Clone)]
pub struct ShardTarget {
    connection: GrpcConnection,
    messages: Messages,
    methods: Arc<Methods>,
    /// Keeps the connection on the leader, or on a node that is ready.
    tracker: Arc<Tracker>,
    session: Option<Arc<Session>>,
}

#[derive(Debug)]
struct Methods {
    set: GrpcMethod,
    get: GrpcMethod,
    increment: GrpcMethod,
    edit: GrpcMethod,
    take: GrpcMethod,
    batch: GrpcMethod,
    pipeline: GrpcMethod,
    lock: GrpcMethod,
    unlock: GrpcMethod,
}

/// Makes the requests of operations.
#[derive(Debug, Clone)]
struct Messages {
    keyspace: Arc<str>,
    read: ReadOptions,
}

impl Messages {
    /// The request of an operation. A `Get` has no read options yet, because a batch has them only
    /// once.
    fn of(&self, operation: Operation) -> Wire {
        let (keyspace, r#type) = (self.keyspace.to_string(), pb::ElementsType::List.into());
        match operation {
            Operation::Set { key, value } => {
                Wire::Set(SetRequest { keyspace, key, value, ..Default::default() })
            }
            Operation::Get { key } => Wire::Get(GetRequest { keyspace, key, ..Default::default() }),
            Operation::Other(other @ (Other::Fill | Other::SetWithTtl), key, value) => {
                let ttl_ms = Some(if other == Other::Fill { CACHE_TTL_MS } else { SET_TTL_MS });
                Wire::Set(SetRequest { keyspace, key, value, ttl_ms, ..Default::default() })
            }
            Operation::Other(other @ (Other::Increment | Other::Limit), key, _) => {
                let ttl_ms = (other == Other::Limit).then_some(WINDOW_MS);
                let by_one = pb::IncrementRequest { delta: 1, ..Default::default() };
                Wire::Increment(pb::IncrementRequest { keyspace, key, ttl_ms, ..by_one })
            }
            Operation::Other(Other::Push, key, value) => {
                let elements = vec![pb::Element { value, ..Default::default() }];
                let edit = Some(pb::edit_request::Edit::Add(pb::ElementList { elements }));
                Wire::Edit(pb::EditRequest { keyspace, key, r#type, edit, session: None })
            }
            Operation::Other(Other::Delete, key, _) => {
                Wire::Delete(pb::DeleteRequest { keyspace, key, ..Default::default() })
            }
            Operation::Other(Other::Pop, key, _) => {
                Wire::Take(pb::TakeRequest { keyspace, key, r#type, ..Default::default() })
            }
            Operation::Other(Other::Lock, ..) => unreachable!("validated: a lock goes alone"),
        }
    }

    fn with_options(&self, read: GetRequest) -> GetRequest {
        GetRequest { read: Some(self.read), ..read }
    }
}

/// Reports a read that found nothing as `MISS`, which the harness does not count as an error.
fn found(is_found: bool) -> Result<(), ErrorKind> {
    if is_found { Ok(()) } else { Err(ErrorKind::MISS) }
}

/// Opens the connections. Unless `spread` is set, they follow the leader of each shard.
///
/// # Errors
/// [`Error::Invalid`] for an invalid endpoint; [`Error::Unavailable`] if no node answers, or no
/// leader is found within ten seconds.
pub async fn connect(options: &LarderOptions) -> Result<Connected> {
    if options.endpoints.is_empty() || options.connections == 0 {
        return Err(Error::Invalid("at least one endpoint and one connection are needed".into()));
    }
    let parsed = options.endpoints.iter().map(|address| address.parse().map_err(leader::error));
    let endpoints: Vec<Endpoint> = parsed.collect::<Result<_>>()?;
    let finders =
        LeaderFinder::of_keyspace(endpoints.clone(), options.keys.clone(), &options.keyspace).await;
    let members: Vec<_> =
        finders.iter().flatten().flat_map(LeaderFinder::members).cloned().collect();
    let is_spread = finders.iter().flatten().any(|finder| !finder.partitions.is_empty());
    // `groups` has one item for each target of a sender: its endpoints, and what finds its leader.
    // With `options.spread`, a single group has all endpoints. `nodes` is for the report.
    let routes = Arc::new(Routes::default());
    let (groups, nodes) = if options.spread {
        // The nodes need not know each other.
        if let Err(error @ Error::Invalid(_)) = finders {
            return Err(error);
        }
        // Add the endpoints that are no members. If no endpoint matches a member, they are probably
        // other names of the members, and would count twice.
        let others = endpoints
            .iter()
            .filter(|_| members.is_empty() || members.iter().any(|it| endpoints.contains(it)));
        let others = others.filter(|endpoint| !members.contains(endpoint));
        let nodes = members.iter().chain(others).cloned().collect();
        (vec![(endpoints, None)], nodes)
    } else {
        let leaders = reachable_leaders(finders?).await?;
        // The first leader forwards the requests for a shard that this client cannot reach.
        let owner = |partition| leaders.iter().position(|(_, it)| it.partitions.has(partition));
        routes.set((0..SLOTS).map(|slot| owner(partition_of_slot(slot)).unwrap_or(0)).collect());
        (
            leaders.into_iter().map(|(leader, finder)| (vec![leader], Some(finder))).collect(),
            members,
        )
    };
    let (keyspace, read) = (options.keyspace.as_str().into(), options.consistency.options());
    let messages = Messages { keyspace, read };
    let methods = Arc::new(Methods {
        set: GrpcMethod::new("/larder.v1.Cache/Set"),
        get: GrpcMethod::new("/larder.v1.Cache/Get"),
        increment: GrpcMethod::new("/larder.v1.Cache/Increment"),
        edit: GrpcMethod::new("/larder.v1.Cache/Edit"),
        take: GrpcMethod::new("/larder.v1.Cache/Take"),
        batch: GrpcMethod::new("/larder.v1.Cache/Batch"),
        pipeline: GrpcMethod::new("/larder.v1.Cache/Pipeline"),
        lock: GrpcMethod::new("/larder.v1.Locks/Lock"),
        unlock: GrpcMethod::new("/larder.v1.Locks/Unlock"),
    });
    let places: Vec<_> =
        groups.iter().flat_map(|group| &group.0).map(Endpoint::to_string).collect();
    let mut senders = vec![Vec::new(); options.connections];
    for (endpoints, finder) in groups {
        let (mut connections, keys) = (Vec::new(), options.keys.as_ref());
        for endpoint in endpoints.iter().cycle().take(options.connections) {
            let address = endpoint.to_string();
            connections.push(GrpcConnection::open_with(&address, keys, options.timeout).await?);
        }
        let tracker = Arc::new(match finder {
            Some(finder) => finder.tracker(connections.clone()),
            None => Tracker::of_spread(&endpoints, options.keys.clone(), &connections)?,
        });
        for (targets, connection) in senders.iter_mut().zip(connections) {
            let (messages, methods, tracker) = (messages.clone(), methods.clone(), tracker.clone());
            targets.push(ShardTarget { connection, messages, methods, tracker, session: None });
        }
    }
    let connections = senders.into_iter().map(|targets| Routed::new(targets, routes.clone()));
    let which = if options.spread { "spread over" } else { "following the leader from" };
    let reads = match options.consistency {
        ReadConsistency::Linearizable => "linearizable",
        ReadConsistency::Lease => "lease",
        ReadConsistency::Local => "local",
    };
    let mut target = format!("larder, {which} {}, {reads} reads", places.join(" "));
    if !options.keyspace.is_empty() {
        target += &format!(", keyspace {}", options.keyspace);
    }
    Ok(Connected { connections: connections.collect(), target, nodes, is_spread })
}

/// Waits for the leader of each shard. Fails only if none is reached.
async fn reachable_leaders(
    mut finders: Vec<LeaderFinder>,
) -> Result<Vec<(Endpoint, LeaderFinder)>> {
    let searches: Vec<_> = finders.iter_mut().map(LeaderFinder::first_leader).collect();
    let (mut leaders, mut failure) = (Vec::new(), None);
    for (leader, finder) in join_all(searches).await.into_iter().zip(finders) {
        match leader {
            Ok(leader) => leaders.push((leader, finder)),
            Err(error) => failure = Some(error),
        }
    }
    failure.filter(|_| leaders.is_empty()).map_or(Ok(leaders), Err)
}

/// Whether a library would repeat a call after this error.
fn is_transient(kind: ErrorKind) -> bool {
    [Code::Unavailable, Code::Unknown, Code::DeadlineExceeded].map(ErrorKind::from).contains(&kind)
}

impl ShardTarget {
    /// Triggers a search for a better node if a call failed.
    fn report_failure<A>(&self, answer: Result<A, ErrorKind>) -> Result<A, ErrorKind> {
        if answer.is_err() {
            self.tracker.call_failed();
        }
        answer
    }

    async fn call<Q: Message, A: Message + Default>(
        &mut self,
        method: &GrpcMethod,
        request: &Q,
    ) -> Result<A, ErrorKind> {
        let answer = self.connection.unary(method, request).await;
        self.report_failure(answer)
    }

    /// As `call`. In a session, gives up once the connection moves, because its node may hang.
    async fn attempt<Q: Message, A: Message + Default>(
        &mut self,
        method: &GrpcMethod,
        request: &Q,
    ) -> Result<A, ErrorKind> {
        let (redirected, may_retry) = (self.connection.redirected(), self.session.is_some());
        tokio::select! {
            biased;
            answer = self.call(method, request) => answer,
            () = redirected, if may_retry => Err(Code::Unavailable.into()),
        }
    }

    /// Sends a write. In a session, repeats it with the same number until its outcome is known.
    async fn write<Q: Write, A: Message + Default>(
        &mut self,
        method: &GrpcMethod,
        mut request: Q,
    ) -> Result<A, ErrorKind> {
        let Some(session) = self.session.clone() else { return self.call(method, &request).await };
        let limit = self.connection.timeout();
        let attempts = async {
            let number = session.next_number().await;
            request.set_session(number.wire);
            self.attempts(method, &request).await
        };
        // Boxed, so that a run without sessions has smaller tasks.
        let answer = Box::pin(timeout(limit, attempts)).await;
        answer.unwrap_or_else(|_| self.report_failure(Err(ErrorKind::TIMEOUT)))
    }

    /// Sends a call that may be repeated. With a session, repeats it until it is answered.
    async fn repeat<Q: Message, A: Message + Default>(
        &mut self,
        method: &GrpcMethod,
        request: &Q,
    ) -> Result<A, ErrorKind> {
        if self.session.is_none() {
            return self.call(method, request).await;
        }
        let limit = self.connection.timeout();
        // Boxed, so that a run without sessions has smaller tasks.
        let answer = Box::pin(timeout(limit, self.attempts(method, request))).await;
        answer.unwrap_or_else(|_| self.report_failure(Err(ErrorKind::TIMEOUT)))
    }

    async fn attempts<Q: Message, A: Message + Default>(
        &mut self,
        method: &GrpcMethod,
        request: &Q,
    ) -> Result<A, ErrorKind> {
        loop {
            match self.attempt(method, request).await {
                Err(kind) if is_transient(kind) => sleep(RETRY_PAUSE).await,
                answer => return answer,
            }
        }
    }

    /// Stores a missing key under its fill lease, or waits for the client that has the lease.
    async fn fill(&mut self, key: Bytes, value: Bytes) -> Result<(), ErrorKind> {
        let (methods, keyspace) = (self.methods.clone(), self.messages.keyspace.to_string());
        let fill = Some(pb::Fill { lease_ms: FILL_LEASE_MS, refresh_ms: 0 });
        let get = GetRequest { keyspace: keyspace.clone(), key: key.clone(), read: None, fill };
        let pb::GetResponse { fill_token, .. } = self.repeat(&methods.get, &get).await?;
        if fill_token == 0 {
            return Ok(());
        }
        let condition = Some(pb::condition::Condition::FillToken(fill_token));
        let (condition, ttl_ms) = (Some(pb::Condition { condition }), Some(CACHE_TTL_MS));
        let set = SetRequest { keyspace, key, value, condition, ttl_ms, ..Default::default() };
        match self.repeat::<_, pb::SetResponse>(&methods.set, &set).await {
            // The lease has ended, also if an earlier attempt has used it.
            Err(kind) if kind == Code::FailedPrecondition.into() => Ok(()),
            stored => stored.map(drop),
        }
    }

    /// Acquires a lock as the libraries do, and releases it.
    async fn lock_and_unlock(&mut self, name: Bytes) -> Result<(), ErrorKind> {
        let (methods, keyspace) = (self.methods.clone(), self.messages.keyspace.to_string());
        let (limit, begun) = (self.connection.timeout(), Instant::now());
        let request = pb::LockRequest {
            name: name.clone(),
            keyspace: keyspace.clone(),
            ttl_ms: LOCK_TTL_MS,
            wait_ms: FIRST_WAIT_MS,
            ..Default::default()
        };
        let pb::LockResponse { mut held, token, .. } =
            self.write(&methods.lock, request.clone()).await?;
        // Having to wait for the lock counts as a miss.
        let mut outcome = found(held);
        while !held {
            // A part of the time limit, so that the response is not late.
            let wait_ms = limit.saturating_sub(begun.elapsed()).min(limit / 4).as_millis() as i64;
            let again = pb::LockRequest { token, wait_ms, ..request.clone() };
            let answer = match wait_ms {
                0 => Err(ErrorKind::TIMEOUT),
                _ => self.attempt::<_, pb::LockResponse>(&methods.lock, &again).await,
            };
            match answer {
                Ok(answer) => held = answer.held,
                Err(kind) if self.session.is_some() && wait_ms > 0 && is_transient(kind) => {
                    sleep(RETRY_PAUSE).await;
                }
                Err(kind) => {
                    outcome = Err(kind);
                    break;
                }
            }
        }
        // A client that gives up must leave the queue, or it would get the lock and block others.
        let unlock = pb::UnlockRequest { name, keyspace, token, session: None };
        let unlocked = self.write::<_, pb::UnlockResponse>(&methods.unlock, unlock).await;
        ErrorKind::worse(outcome, unlocked.map(drop))
    }

    /// Sends an operation as a call of its own.
    async fn unary(&mut self, operation: Operation) -> Result<(), ErrorKind> {
        let methods = self.methods.clone();
        let answer = match self.messages.of(operation) {
            Wire::Get(get) => {
                let get = self.messages.with_options(get);
                self.repeat(&methods.get, &get).await.map(|it: pb::GetResponse| it.found)
            }
            Wire::Set(set) => self.write(&methods.set, set).await.map(|_: pb::SetResponse| true),
            Wire::Increment(add) => {
                let answer = self.write(&methods.increment, add).await;
                answer.map(|_: pb::IncrementResponse| true)
            }
            Wire::Edit(edit) => {
                self.write(&methods.edit, edit).await.map(|_: pb::ElementsResponse| true)
            }
            Wire::Take(take) => {
                let answer = self.write(&methods.take, take).await;
                answer.map(|it: pb::ElementsResponse| !it.elements.is_empty())
            }
            _ => Err(Code::Unimplemented.into()),
        };
        found(answer?)
    }
}

impl Target for ShardTarget {
    async fn set(&mut self, key: Bytes, value: Bytes) -> Result<(), ErrorKind> {
        self.unary(Operation::Set { key, value }).await
    }

    async fn get(&mut self, key: Bytes) -> Result<(), ErrorKind> {
        self.unary(Operation::Get { key }).await
    }

    async fn other(&mut self, other: Other, key: Bytes, value: Bytes) -> Result<(), ErrorKind> {
        match other {
            Other::Lock => Box::pin(self.lock_and_unlock(key)).await,
            Other::Fill if self.session.is_some() => Box::pin(self.fill(key, value)).await,
            _ => self.unary(Operation::Other(other, key, value)).await,
        }
    }

    async fn batch(&mut self, operations: Vec<Operation>) -> Result<(), ErrorKind> {
        let asked = operations.len();
        let one = |operation| BatchOperation { operation: Some(self.messages.of(operation)) };
        let operations = operations.into_iter().map(one).collect();
        let request = BatchRequest { operations, read: Some(self.messages.read), session: None };
        let methods = self.methods.clone();
        let BatchResponse { results, .. } = self.write(&methods.batch, request).await?;
        if results.len() != asked {
            return Err(ErrorKind::BAD_ANSWER);
        }
        let result = |result: pb::BatchResult| match result.result {
            Some(batch_result::Result::Get(get)) => found(get.found),
            Some(batch_result::Result::Error(error)) => Err(Code::from(error.code).into()),
            Some(_) => Ok(()),
            None => Err(ErrorKind::BAD_ANSWER),
        };
        results.into_iter().map(result).fold(Ok(()), ErrorKind::worse)
    }

    async fn pipe(&mut self) -> Result<Box<dyn Pipe>, ErrorKind> {
        let stream = self.connection.stream(&self.methods.pipeline).await;
        Ok(Box::new(LarderPipe {
            stream: self.report_failure(stream)?,
            messages: self.messages.clone(),
            received: Vec::new(),
        }))
    }
}

struct LarderPipe {
    stream: GrpcStream,
    messages: Messages,
    received: Vec<PipelineResponse>,
}

#[async_trait]
impl Pipe for LarderPipe {
    fn is_left_behind(&self) -> bool {
        self.stream.is_left_behind()
    }

    fn send(&mut self, operations: Vec<(u64, Operation)>) -> Result<(), ErrorKind> {
        use pipeline_request::Operation as Piped;
        let request = |(id, operation)| PipelineRequest {
            id,
            operation: match self.messages.of(operation) {
                Wire::Get(get) => Some(Piped::Get(self.messages.with_options(get))),
                Wire::Set(set) => Some(Piped::Set(set)),
                Wire::Increment(add) => Some(Piped::Increment(add)),
                Wire::Edit(edit) => Some(Piped::Edit(edit)),
                Wire::Take(take) => Some(Piped::Take(take)),
                _ => None,
            },
        };
        let requests: Vec<_> = operations.into_iter().map(request).collect();
        self.stream.send(&requests)
    }

    async fn answers(
        &mut self,
        into: &mut Vec<(u64, Result<(), ErrorKind>)>,
    ) -> Result<(), ErrorKind> {
        self.stream.receive(&mut self.received).await?;
        into.extend(self.received.drain(..).map(|answer| {
            let result = match answer.result {
                Some(pipeline_response::Result::Get(get)) => found(get.found),
                Some(pipeline_response::Result::Error(error)) => Err(Code::from(error.code).into()),
                Some(_) => Ok(()),
                None => Err(ErrorKind::BAD_ANSWER),
            };
            (answer.id, result)
        }));
        Ok(())
    }
}
