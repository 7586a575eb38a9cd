//! A minimal client on the generated code. It never retries, and its failures tell whether a write
//! can have been applied.

use std::{fmt, sync::OnceLock, time::Duration};

use bytes::Bytes;
use larder_client::{
    never_taken,
    proto::{
        Unary,
        v1::{
            self as pb, cache_client::CacheClient, cluster_client::ClusterClient,
            keyspaces_client::KeyspacesClient,
        },
    },
};
use larder_state::MAX_BATCH_OPERATIONS;
use tonic::{
    Code, Request, Status,
    client::Grpc,
    codegen::http::uri::PathAndQuery,
    transport::{Channel, Endpoint},
};
use tonic_prost::ProstCodec;
use tonic_types::StatusExt;

/// The timeout of a request.
const DEADLINE: Duration = Duration::from_secs(5);

static DEFAULT_TOKEN: OnceLock<String> = OnceLock::new();

/// Why a request failed.
#[derive(Debug, Clone)]
pub struct Failure {
    /// Whether the write was certainly not applied: the node said so, or never received the
    /// request.
    pub surely_not_applied: bool,
    /// The gRPC status code.
    pub code: Code,
    /// The reason in the ErrorInfo. Empty for failures of the transport.
    pub reason: String,
    /// The complete error.
    pub text: String,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} {} {}", self.code, self.reason, self.text)
    }
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        let info = status.get_details_error_info();
        let applied = info.as_ref().and_then(|i| i.metadata.get("applied").cloned());
        Self {
            // The history check relies on this conclusion, and finds a write that was applied
            // nevertheless.
            surely_not_applied: applied.as_deref() == Some("NO") || never_taken(&status),
            code: status.code(),
            reason: info.map(|i| i.reason).unwrap_or_default(),
            text: format!("{} {:?}", status.message(), std::error::Error::source(&status)),
        }
    }
}

impl From<Failure> for String {
    fn from(failure: Failure) -> Self {
        failure.to_string()
    }
}

/// A client with a connection to each node, which uses one node until [`rotate`](Self::rotate).
#[derive(Debug, Clone)]
pub struct Rpc {
    channels: Vec<Channel>,
    at: usize,
}

impl Rpc {
    /// A client of these `host:port` addresses that starts with the one at `first`. Connects on
    /// first use.
    pub fn new(endpoints: Vec<String>, first: usize) -> Self {
        let channel = |endpoint: &String| {
            Endpoint::from_shared(format!("http://{endpoint}"))
                .unwrap()
                .connect_timeout(Duration::from_secs(2))
                .tcp_nodelay(true)
                .connect_lazy()
        };
        Self { channels: endpoints.iter().map(channel).collect(), at: first % endpoints.len() }
    }

    /// Switches to the next node.
    pub fn rotate(&mut self) {
        self.at = (self.at + 1) % self.channels.len();
    }

    /// The index of the current node.
    pub fn at(&self) -> usize {
        self.at
    }

    /// The `Cache` client of the current node.
    pub fn cache(&self) -> CacheClient<Channel> {
        CacheClient::new(self.channels[self.at].clone()).max_decoding_message_size(16 << 20)
    }

    /// The `Cluster` client of the current node.
    pub fn cluster(&self) -> ClusterClient<Channel> {
        ClusterClient::new(self.channels[self.at].clone())
    }

    /// The `Keyspaces` client of the current node.
    pub fn keyspaces(&self) -> KeyspacesClient<Channel> {
        KeyspacesClient::new(self.channels[self.at].clone())
    }

    /// Calls the method of this message on the current node.
    pub async fn call<M: Unary + 'static>(&self, message: M) -> Result<M::Answer, Failure> {
        self.send(timed(message)).await
    }

    /// Like [`Self::call`], for a request with its own timeout or metadata.
    pub async fn send<M: Unary + 'static>(
        &self,
        request: Request<M>,
    ) -> Result<M::Answer, Failure> {
        let mut grpc =
            Grpc::new(self.channels[self.at].clone()).max_decoding_message_size(16 << 20);
        grpc.ready().await.map_err(|error| Status::from_error(error.into()))?;
        let path = PathAndQuery::from_static(M::PATH);
        Ok(grpc.unary(request, path, ProstCodec::default()).await?.into_inner())
    }

    /// Lets "default" and the numbered databases evict keys without a TTL, too.
    pub async fn evict_any_key(&self) {
        self.call(allkeys()).await.unwrap();
    }

    /// Sets a key without a condition. Returns the new version.
    pub async fn set(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Result<u64, Failure> {
        let request = pb::SetRequest { key: key.into(), value: value.into(), ..Default::default() };
        Ok(self.cache().set(timed(request)).await?.into_inner().version)
    }

    /// Reads a key with linearizable consistency. `None` if the key does not exist.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<Bytes>, Failure> {
        let request = pb::GetRequest { key: key.into(), ..Default::default() };
        let answer = self.cache().get(timed(request)).await?.into_inner();
        Ok(answer.found.then_some(answer.value))
    }

    /// Reads many keys with linearizable consistency, in as few batches as possible.
    pub async fn get_all(&self, keys: Vec<Bytes>) -> Result<Vec<Option<Bytes>>, String> {
        let mut found = Vec::with_capacity(keys.len());
        for keys in keys.chunks(MAX_BATCH_OPERATIONS) {
            let get = |key: &Bytes| {
                let get = pb::GetRequest { key: key.clone(), ..Default::default() };
                pb::batch_operation::Operation::Get(get)
            };
            for result in self.batch(keys.iter().map(get).collect(), DEADLINE).await? {
                match result.result {
                    Some(pb::batch_result::Result::Get(get)) => {
                        found.push(get.found.then_some(get.value));
                    }
                    other => return Err(format!("{other:?}")),
                }
            }
        }
        Ok(found)
    }

    /// Increments a key by one. Returns the sum.
    pub async fn increment(&self, key: impl Into<Bytes>) -> Result<i64, Failure> {
        let request = pb::IncrementRequest { key: key.into(), delta: 1, ..Default::default() };
        Ok(self.cache().increment(timed(request)).await?.into_inner().value)
    }

    /// Sets all pairs in one batch. Panics if an operation is rejected.
    pub async fn set_all(&self, pairs: Vec<(Bytes, Bytes)>) -> Result<(), Failure> {
        let set = |(key, value)| pb::BatchOperation {
            operation: Some(pb::batch_operation::Operation::Set(pb::SetRequest {
                key,
                value,
                ..Default::default()
            })),
        };
        let operations = pairs.into_iter().map(set).collect();
        let request = pb::BatchRequest { operations, ..Default::default() };
        let answer = self.cache().batch(timed(request)).await?.into_inner();
        for result in answer.results {
            if let Some(pb::batch_result::Result::Error(error)) = result.result {
                panic!("an operation of a batch was refused: {error:?}");
            }
        }
        Ok(())
    }

    /// Reads a key with these options. Returns the whole answer.
    pub async fn read(
        &self,
        keyspace: &str,
        key: impl Into<Bytes>,
        read: pb::ReadOptions,
        deadline: Duration,
    ) -> Result<pb::GetResponse, Failure> {
        let request = pb::GetRequest {
            key: key.into(),
            keyspace: keyspace.into(),
            read: Some(read),
            ..Default::default()
        };
        Ok(self.cache().get(within(deadline, request)).await?.into_inner())
    }

    /// Scans all entries, or one page. Returns them with the last chunk. Fails if the stream is cut
    /// off.
    pub async fn scan(
        &self,
        request: pb::ScanRequest,
        deadline: Duration,
    ) -> Result<(Vec<pb::Entry>, pb::ScanResponse), Failure> {
        let mut chunks = self.cache().scan(within(deadline, request)).await?.into_inner();
        let mut entries = Vec::new();
        while let Some(mut chunk) = chunks.message().await? {
            entries.append(&mut chunk.entries);
            if chunk.done {
                return Ok((entries, chunk));
            }
        }
        Err(Status::unavailable("the stream ended without its last chunk").into())
    }

    /// Runs a batch. Returns the results of its operations.
    pub async fn batch(
        &self,
        operations: Vec<pb::batch_operation::Operation>,
        deadline: Duration,
    ) -> Result<Vec<pb::BatchResult>, Failure> {
        let operations = operations
            .into_iter()
            .map(|operation| pb::BatchOperation { operation: Some(operation) });
        let request = pb::BatchRequest { operations: operations.collect(), ..Default::default() };
        Ok(self.cache().batch(within(deadline, request)).await?.into_inner().results)
    }

    /// Returns the status of the current node.
    pub async fn status(&self) -> Result<pb::StatusResponse, Failure> {
        Ok(self.cluster().status(timed(pb::StatusRequest {})).await?.into_inner())
    }
}

/// A request with the default timeout.
pub fn timed<T>(message: T) -> Request<T> {
    within(DEADLINE, message)
}

/// A request with this timeout.
pub fn within<T>(deadline: Duration, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(deadline);
    match DEFAULT_TOKEN.get() {
        Some(token) => with_token(token, request),
        None => request,
    }
}

/// The request with this token.
pub fn with_token<T>(token: &str, mut request: Request<T>) -> Request<T> {
    request.metadata_mut().insert("authorization", format!("Bearer {token}").parse().unwrap());
    request
}

/// Gives all later requests of this process a token. Only for a test that has its own process.
pub fn set_default_token(token: &str) {
    DEFAULT_TOKEN.set(token.to_owned()).unwrap();
}

/// The request that gives "default" the policy `allkeys`.
pub fn allkeys() -> pb::SetKeyspaceRequest {
    let (name, policy) = ("default".into(), pb::Policy::AllKeys.into());
    pb::SetKeyspaceRequest { name, policy, ..Default::default() }
}
