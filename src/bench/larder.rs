//! Larder as a target. It sends the generated messages over [`GrpcConnection`], without the client
//! library, so that the client costs as little as possible. The library only finds the leader.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::join_all;

use super::{
    ErrorKind, GrpcConnection, GrpcMethod, GrpcStream, Operation, Other, Pipe, Routed, Routes,
    Target,
    leader::{self, Guide, Scout},
    workload::{CACHE_TTL_MS, WINDOW_MS},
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
}

/// One sender, with a connection to each shard of the keyspace.
pub type LarderTarget = Routed<ShardTarget>;

/// One sender on one connection.
#[derive(Debug, Clone)]
pub struct ShardTarget {
    connection: GrpcConnection,
    messages: Messages,
    methods: Arc<Methods>,
    /// Keeps the connection on the leader; `None` if it stays on its node.
    guide: Option<Arc<Guide>>,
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
}

/// Makes the requests of operations.
#[derive(Debug, Clone)]
struct Messages {
    keyspace: Arc<str>,
    read: ReadOptions,
}

impl Messages {
    /// A read has no options, as in a batch.
    fn of(&self, operation: Operation) -> Wire {
        let (keyspace, r#type) = (self.keyspace.to_string(), pb::ElementsType::List.into());
        match operation {
            Operation::Set { key, value } => {
                Wire::Set(SetRequest { keyspace, key, value, ..Default::default() })
            }
            Operation::Get { key } => Wire::Get(GetRequest { keyspace, key, ..Default::default() }),
            Operation::Other(Other::Fill, key, value) => {
                let ttl_ms = Some(CACHE_TTL_MS);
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
        }
    }

    fn with_options(&self, read: GetRequest) -> GetRequest {
        GetRequest { read: Some(self.read), ..read }
    }
}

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
    let scouts =
        Scout::of_keyspace(endpoints.clone(), options.keys.clone(), &options.keyspace).await;
    let members: Vec<_> = scouts.iter().flatten().flat_map(Scout::members).cloned().collect();
    let routes = Arc::new(Routes::default());
    let (groups, nodes) = if options.spread {
        // The nodes need not know each other.
        if let Err(error @ Error::Invalid(_)) = scouts {
            return Err(error);
        }
        // A member may have another name than that in the endpoints.
        let others = endpoints
            .iter()
            .filter(|_| members.is_empty() || members.iter().any(|it| endpoints.contains(it)));
        let others = others.filter(|endpoint| !members.contains(endpoint));
        let nodes = members.iter().chain(others).cloned().collect();
        (vec![(endpoints, None)], nodes)
    } else {
        let leaders = reachable_leaders(scouts?).await?;
        // The first leader forwards the requests for a shard that this client cannot reach.
        let owner = |partition| leaders.iter().position(|(_, it)| it.partitions.has(partition));
        routes.set((0..SLOTS).map(|slot| owner(partition_of_slot(slot)).unwrap_or(0)).collect());
        (leaders.into_iter().map(|(leader, scout)| (vec![leader], Some(scout))).collect(), members)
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
    });
    let places: Vec<_> =
        groups.iter().flat_map(|group| &group.0).map(Endpoint::to_string).collect();
    let mut senders = vec![Vec::new(); options.connections];
    for (endpoints, scout) in groups {
        let (mut connections, keys) = (Vec::new(), options.keys.as_ref());
        for endpoint in endpoints.iter().cycle().take(options.connections) {
            let address = endpoint.to_string();
            connections.push(GrpcConnection::open_with(&address, keys, options.timeout).await?);
        }
        let guide = scout.map(|scout| Arc::new(scout.guide(connections.clone())));
        for (targets, connection) in senders.iter_mut().zip(connections) {
            let (messages, methods, guide) = (messages.clone(), methods.clone(), guide.clone());
            targets.push(ShardTarget { connection, messages, methods, guide });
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
    Ok(Connected { connections: connections.collect(), target, nodes })
}

/// Waits for the leader of each shard. Fails only if none is reached.
async fn reachable_leaders(mut scouts: Vec<Scout>) -> Result<Vec<(Endpoint, Scout)>> {
    let searches: Vec<_> = scouts.iter_mut().map(Scout::first_leader).collect();
    let (mut leaders, mut failure) = (Vec::new(), None);
    for (leader, scout) in join_all(searches).await.into_iter().zip(scouts) {
        match leader {
            Ok(leader) => leaders.push((leader, scout)),
            Err(error) => failure = Some(error),
        }
    }
    failure.filter(|_| leaders.is_empty()).map_or(Ok(leaders), Err)
}

impl ShardTarget {
    /// Triggers a search for the leader if a call failed.
    fn noted<A>(&self, answer: Result<A, ErrorKind>) -> Result<A, ErrorKind> {
        if let (Err(_), Some(guide)) = (&answer, &self.guide) {
            guide.call_failed();
        }
        answer
    }

    /// Sends an operation as a call of its own.
    async fn unary(&mut self, operation: Operation) -> Result<(), ErrorKind> {
        let Self { connection, messages, methods, .. } = self;
        let answer = match messages.of(operation) {
            Wire::Get(get) => {
                let get = messages.with_options(get);
                connection.unary(&methods.get, &get).await.map(|it: pb::GetResponse| it.found)
            }
            Wire::Set(set) => {
                connection.unary(&methods.set, &set).await.map(|_: pb::SetResponse| true)
            }
            Wire::Increment(add) => {
                let answer = connection.unary(&methods.increment, &add).await;
                answer.map(|_: pb::IncrementResponse| true)
            }
            Wire::Edit(edit) => {
                connection.unary(&methods.edit, &edit).await.map(|_: pb::ElementsResponse| true)
            }
            Wire::Take(take) => {
                let answer = connection.unary(&methods.take, &take).await;
                answer.map(|it: pb::ElementsResponse| !it.elements.is_empty())
            }
            _ => Err(tonic::Code::Unimplemented.into()),
        };
        found(self.noted(answer)?)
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
        self.unary(Operation::Other(other, key, value)).await
    }

    async fn batch(&mut self, operations: Vec<Operation>) -> Result<(), ErrorKind> {
        let asked = operations.len();
        let one = |operation| BatchOperation { operation: Some(self.messages.of(operation)) };
        let operations = operations.into_iter().map(one).collect();
        let request = BatchRequest { operations, read: Some(self.messages.read), session: None };
        let answer = self.connection.unary(&self.methods.batch, &request).await;
        let BatchResponse { results, .. } = self.noted(answer)?;
        if results.len() != asked {
            return Err(ErrorKind::BAD_ANSWER);
        }
        let result = |result: pb::BatchResult| match result.result {
            Some(batch_result::Result::Get(get)) => found(get.found),
            Some(batch_result::Result::Error(error)) => Err(tonic::Code::from(error.code).into()),
            Some(_) => Ok(()),
            None => Err(ErrorKind::BAD_ANSWER),
        };
        results.into_iter().map(result).fold(Ok(()), ErrorKind::worse)
    }

    async fn pipe(&mut self) -> Result<Box<dyn Pipe>, ErrorKind> {
        let stream = self.connection.stream(&self.methods.pipeline).await;
        Ok(Box::new(LarderPipe {
            stream: self.noted(stream)?,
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
                Some(pipeline_response::Result::Error(error)) => {
                    Err(tonic::Code::from(error.code).into())
                }
                Some(_) => Ok(()),
                None => Err(ErrorKind::BAD_ANSWER),
            };
            (answer.id, result)
        }));
        Ok(())
    }
}
