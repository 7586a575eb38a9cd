//! etcd as a target: the few required messages of its API, declared by hand, over the same client
//! code as for Larder.

use std::time::Duration;

use anyhow::{Result, anyhow};
use bytes::Bytes;
use larder::bench::{ErrorKind, GrpcConnection, GrpcMethod, Operation, Target};

#[derive(Clone, PartialEq, prost::Message)]
struct PutRequest {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
struct PutResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<ResponseHeader>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct RangeRequest {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(int64, tag = "3")]
    limit: i64,
    /// False, the default, means linearizable.
    #[prost(bool, tag = "7")]
    serializable: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
struct RangeResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<ResponseHeader>,
    #[prost(message, repeated, tag = "2")]
    kvs: Vec<KeyValue>,
    #[prost(int64, tag = "4")]
    count: i64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct KeyValue {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "5")]
    value: Bytes,
}

/// Comparisons and the failure branch are omitted, because they are not used.
#[derive(Clone, PartialEq, prost::Message)]
struct TxnRequest {
    #[prost(message, repeated, tag = "2")]
    success: Vec<RequestOp>,
}

/// Exactly one is set.
#[derive(Clone, PartialEq, prost::Message)]
struct RequestOp {
    #[prost(message, optional, tag = "1")]
    range: Option<RangeRequest>,
    #[prost(message, optional, tag = "2")]
    put: Option<PutRequest>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct TxnResponse {
    #[prost(bool, tag = "2")]
    succeeded: bool,
    #[prost(message, repeated, tag = "3")]
    responses: Vec<ResponseOp>,
}

/// The answers to puts are omitted, because they have no useful data.
#[derive(Clone, PartialEq, prost::Message)]
struct ResponseOp {
    #[prost(message, optional, tag = "1")]
    range: Option<RangeResponse>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct CompactionRequest {
    #[prost(int64, tag = "1")]
    revision: i64,
    /// Wait until the old revisions are deleted from the disk.
    #[prost(bool, tag = "2")]
    physical: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
struct CompactionResponse {}

#[derive(Clone, PartialEq, prost::Message)]
struct ResponseHeader {
    #[prost(uint64, tag = "1")]
    cluster_id: u64,
    #[prost(uint64, tag = "2")]
    member_id: u64,
    #[prost(int64, tag = "3")]
    revision: i64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct StatusRequest {}

/// The status of a member.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct StatusResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<ResponseHeader>,
    #[prost(string, tag = "2")]
    pub(crate) version: String,
    #[prost(uint64, tag = "4")]
    leader: u64,
}

impl StatusResponse {
    /// Whether this member is the leader.
    pub(crate) fn leads(&self) -> bool {
        self.leader != 0
            && self.header.as_ref().is_some_and(|header| header.member_id == self.leader)
    }
}

/// One sender on one connection.
#[derive(Clone)]
pub(crate) struct EtcdTarget {
    connection: GrpcConnection,
    put: GrpcMethod,
    range: GrpcMethod,
    txn: GrpcMethod,
}

/// Opens one connection to `host:port`.
pub(crate) async fn connect(address: &str, timeout: Duration) -> Result<EtcdTarget> {
    let connection = GrpcConnection::open(address, timeout).await?;
    Ok(EtcdTarget {
        connection,
        put: GrpcMethod::new("/etcdserverpb.KV/Put"),
        range: GrpcMethod::new("/etcdserverpb.KV/Range"),
        txn: GrpcMethod::new("/etcdserverpb.KV/Txn"),
    })
}

/// Gets the status of a member.
pub(crate) async fn status(address: &str, timeout: Duration) -> Result<StatusResponse> {
    let mut connection = GrpcConnection::open(address, timeout).await?;
    let status = GrpcMethod::new("/etcdserverpb.Maintenance/Status");
    connection
        .unary(&status, &StatusRequest {})
        .await
        .map_err(|kind| anyhow!("etcd's status: {kind}"))
}

/// Deletes the history of all keys. Otherwise it would grow with each write until etcd rejects
/// writes.
pub(crate) async fn compact(address: &str, timeout: Duration) -> Result<()> {
    let revision = status(address, timeout).await?.header.map_or(0, |header| header.revision);
    let mut connection = GrpcConnection::open(address, timeout).await?;
    let method = GrpcMethod::new("/etcdserverpb.KV/Compact");
    let request = CompactionRequest { revision, physical: true };
    match connection.unary::<_, CompactionResponse>(&method, &request).await {
        // Out of range means that nothing was written since the last compaction.
        Ok(_) | Err(ErrorKind("out_of_range")) => Ok(()),
        Err(kind) => Err(anyhow!("etcd's compaction: {kind}")),
    }
}

impl Target for EtcdTarget {
    async fn set(&mut self, key: Bytes, value: Bytes) -> Result<(), ErrorKind> {
        let _: PutResponse = self.connection.unary(&self.put, &PutRequest { key, value }).await?;
        Ok(())
    }

    async fn get(&mut self, key: Bytes) -> Result<(), ErrorKind> {
        let request = RangeRequest { key, limit: 0, serializable: false };
        let response: RangeResponse = self.connection.unary(&self.range, &request).await?;
        if response.count == 1 { Ok(()) } else { Err(ErrorKind::MISS) }
    }

    /// Uses one transaction.
    async fn batch(&mut self, mut operations: Vec<Operation>) -> Result<(), ErrorKind> {
        // etcd rejects a transaction that writes a key twice, so the second write is left out.
        let key = |operation: &Operation| match operation {
            Operation::Set { key, .. } | Operation::Get { key } | Operation::Other(_, key, _) => {
                key.clone()
            }
        };
        operations.sort_by_key(key);
        operations.dedup_by_key(|operation| key(operation));
        let success = operations.into_iter().map(|operation| match operation {
            Operation::Set { key, value } => {
                RequestOp { range: None, put: Some(PutRequest { key, value }) }
            }
            Operation::Get { key } => RequestOp {
                range: Some(RangeRequest { key, limit: 0, serializable: false }),
                put: None,
            },
            Operation::Other(..) => unreachable!("no row with etcd has such a workload"),
        });
        let request = TxnRequest { success: success.collect() };
        let response: TxnResponse = self.connection.unary(&self.txn, &request).await?;
        let found =
            |answer: &ResponseOp| answer.range.as_ref().is_none_or(|range| range.count == 1);
        match response.succeeded {
            false => Err(ErrorKind::BAD_ANSWER),
            true if response.responses.iter().all(found) => Ok(()),
            true => Err(ErrorKind::MISS),
        }
    }
}
