//! A backup of the whole cluster, as one node streams it.

use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use tokio::time::timeout;
use tonic::Streaming;

use super::{
    Client, ClientError, Header,
    error::{Failure, classify},
    pool::Prefer,
    remote::MAX_ANSWER_BYTES,
    retry::Kind,
};
use crate::proto::v1::{self as pb, cluster_client::ClusterClient};

/// The shortest wait for the next bytes. The node's disk may be busy.
const MIN_TIMEOUT: Duration = Duration::from_secs(30);

/// What a backup has.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum BackupScope {
    /// All shards but these.
    WithoutShards(Vec<u32>),
    /// The data of the first node that answers. It needs no leader.
    Node,
    /// The same before this revision of the node's shard.
    BeforeRevision(u64),
}

/// A backup that arrives: the bytes of a file that `larder restore` reads.
#[derive(Debug)]
pub struct Backup {
    stream: Streaming<pb::BackupResponse>,
    timeout: Duration,
}

impl Client {
    /// Begins a backup: all keyspaces with their settings, the limits, and all keys, as of one
    /// moment. With `head_only`, it ends before the keys.
    ///
    /// # Errors
    /// If no node can make one.
    pub async fn backup(&self, head_only: bool) -> Result<Backup, ClientError> {
        self.begin_backup(pb::BackupRequest { head_only, ..Default::default() }).await
    }

    /// Begins a backup of a part of the installation.
    ///
    /// # Errors
    /// As [`Client::backup`].
    pub async fn backup_of(&self, scope: BackupScope) -> Result<Backup, ClientError> {
        let mut request = pb::BackupRequest::default();
        match scope {
            BackupScope::WithoutShards(shards) => request.without_shards = shards,
            BackupScope::Node => request.local = true,
            BackupScope::BeforeRevision(revision) => {
                (request.local, request.before_revision) = (true, revision.max(1));
            }
        }
        self.begin_backup(request).await
    }

    async fn begin_backup(&self, request: pb::BackupRequest) -> Result<Backup, ClientError> {
        let send = |channel| {
            let request = request.clone();
            let mut stub = ClusterClient::new(channel).max_decoding_message_size(MAX_ANSWER_BYTES);
            async move { stub.backup(request).await }.boxed()
        };
        let stream = self.open(Prefer::First, send).await?;
        Ok(Backup { stream, timeout: self.timeout.max(MIN_TIMEOUT) })
    }

    /// Raises the cluster's revision to at least this one. Nothing else changes. Clients that
    /// remember revisions of another cluster then never take a new value for an old one.
    ///
    /// # Errors
    /// If no node accepts the request.
    pub async fn raise_revision(&self, revision: u64) -> Result<Header, ClientError> {
        let request = pb::RaiseRevisionRequest { revision };
        // A repetition changes nothing.
        Ok(self.call(Kind::Read, Prefer::Leader, request).await?.header.into())
    }
}

impl Backup {
    /// The next bytes; `None` after the last ones.
    ///
    /// # Errors
    /// If the node has stopped the backup, or sends nothing for 30 s or the client's timeout. No
    /// other node can continue it: begin a new one.
    pub async fn next(&mut self) -> Result<Option<Bytes>, ClientError> {
        match timeout(self.timeout, self.stream.message()).await {
            Ok(Ok(response)) => Ok(response.map(|response| response.data)),
            Ok(Err(status)) => Err(match classify(&status) {
                Failure::Answered(refusal) => ClientError::Refused(Box::new(refusal)),
                Failure::NotSent(why) | Failure::Broken(why) => {
                    ClientError::Broken(format!("the connection broke during the backup: {why}"))
                }
                Failure::TimedOut => {
                    ClientError::DeadlineExceeded("the node sent nothing more in time".into())
                }
            }),
            Err(_) => Err(ClientError::DeadlineExceeded(format!(
                "the node sent nothing for {:?}",
                self.timeout
            ))),
        }
    }
}
