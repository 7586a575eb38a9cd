//! The adapters of bootstrap: the identity file as a [`BindingStore`], and the peer protocol and
//! the bootstrap record as a [`SeedClient`]. Also the two entry points that run the driver with
//! them: [`prepare`] and [`until_given_up`].
//!
//! The *bootstrap record* names the cluster that the seeds have bootstrapped before. It is a
//! ConfigMap if the node uses the Kubernetes API, else a file.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{
    decision::{FOUNDING_INDEX, JoinTarget, SeedReport},
    driver::{BindingStore, Bootstrap, FounderWatch, Options, SeedClient, watch_founder},
    record_file::RecordFile,
};
use crate::{
    admission::event_loop::blocking,
    cluster::replicas::ReplicaSource,
    error::{Error, Result},
    kubernetes::ApiError,
    raft::{self, JoinError, Node, hello, request_join},
    store::{Binding, ClusterId, Identity, IdentityFile},
};

/// How long a request to join may take. The leader adds one member at a time.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long an answer of the Kubernetes API stays valid. Waiting seeds ask for it in every round.
const RECORD_FRESH: Duration = Duration::from_secs(2);

/// The content of the bootstrap record if it exists, or why it could not be read.
type KnownRecord = Result<Option<String>, String>;

/// Queries other nodes over the peer protocol.
pub(super) struct RaftSeedClient {
    peers: Arc<raft::Peers>,
    replicas: Arc<ReplicaSource>,
    record_file: RecordFile,
    /// The last answer about the bootstrap record, and its time.
    bootstrap_record: Mutex<Option<(Instant, KnownRecord)>>,
}

impl RaftSeedClient {
    pub(super) fn new(
        peers: Arc<raft::Peers>,
        replicas: Arc<ReplicaSource>,
        record_file: RecordFile,
    ) -> Self {
        Self { peers, replicas, record_file, bootstrap_record: Mutex::new(None) }
    }

    async fn fetch_record(&self) -> KnownRecord {
        let Some(kubernetes) = self.replicas.kubernetes() else {
            return blocking(|| self.record_file.read());
        };
        match kubernetes.bootstrap_record().await {
            Ok(bootstrap_record) => Ok(bootstrap_record),
            // Continue without the record. If all seeds are wiped, they can then bootstrap a second
            // cluster while other members still hold data.
            Err(error @ ApiError::Denied(_)) => {
                tracing::warn!(
                    "cannot read the bootstrap record, so an earlier cluster goes unnoticed: \
                     {error}"
                );
                Ok(None)
            }
            Err(error @ ApiError::Unreachable(_)) => Err(error.to_string()),
        }
    }
}

#[async_trait]
impl SeedClient for RaftSeedClient {
    async fn hello(&self, name: &str) -> Result<SeedReport, String> {
        let answer = hello(&self.peers, name).await?;
        Ok(SeedReport {
            name: answer.from.name,
            incarnation: answer.from.incarnation,
            binding: answer.binding,
            seeds: answer.seeds,
        })
    }

    async fn join(&self, target: &JoinTarget) -> Result<ClusterId, JoinError> {
        request_join(&self.peers, &target.name, target.raft_id, Instant::now() + JOIN_TIMEOUT).await
    }

    async fn others(&self) -> Vec<String> {
        self.replicas.names().await
    }

    async fn bootstrap_record(&self) -> Result<Option<String>, String> {
        let known = self.bootstrap_record.lock().clone();
        if let Some((at, known)) = known
            && at.elapsed() < RECORD_FRESH
        {
            return known;
        }
        let answer = self.fetch_record().await;
        *self.bootstrap_record.lock() = Some((Instant::now(), answer.clone()));
        answer
    }

    fn delete_bootstrap_record_command(&self) -> String {
        let of_kubernetes =
            self.replicas.kubernetes().map(|api| api.delete_bootstrap_record_command());
        of_kubernetes.or_else(|| self.record_file.delete_command()).unwrap_or_default()
    }
}

impl BindingStore for IdentityFile {
    fn identity(&self) -> Identity {
        IdentityFile::identity(self).clone()
    }

    fn save(&mut self, binding: Binding) -> Result<()> {
        IdentityFile::save(self, binding).map_err(|e| Error::Storage(e.to_string()))
    }
}

/// Prepares the bootstrap of the node with this identity, among these seeds.
pub fn prepare(
    identity: IdentityFile,
    seeds: Vec<String>,
    peers: Arc<raft::Peers>,
    replicas: Arc<ReplicaSource>,
    record_file: RecordFile,
) -> Bootstrap<IdentityFile> {
    Bootstrap::new(
        identity,
        seeds,
        Arc::new(RaftSeedClient::new(peers, replicas, record_file)),
        Options::default(),
    )
}

/// Returns once this founder must give up its cluster: all other founders are gone, and its log has
/// only the first entry. Runs beside Raft, and never returns on any other node.
pub async fn until_given_up(
    identity: Identity,
    peers: Arc<raft::Peers>,
    replicas: Arc<ReplicaSource>,
    node: Arc<Node>,
) {
    let holds_data = || node.log().last().is_some_and(|last| last.index > FOUNDING_INDEX);
    match watch_founder(
        identity,
        // Watching a founder never asks for the record.
        &RaftSeedClient::new(peers, replicas, RecordFile::default()),
        Options::default(),
        holds_data,
    )
    .await
    {
        FounderWatch::GiveUp => {}
        FounderWatch::Settled => std::future::pending().await,
    }
}
