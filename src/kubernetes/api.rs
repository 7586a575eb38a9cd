//! Implements `Kubernetes` on the API server: reads the StatefulSet, and maintains two ConfigMaps.
//! `NAME-cluster` is the *bootstrap record*, which holds the cluster's id, and `NAME-shards` lists
//! the shards in use.

use std::{collections::BTreeMap, time::Duration};

use async_trait::async_trait;
use serde::{Deserialize, de::IgnoredAny};
use serde_json::{Value, json};

use super::{ApiError, Desired, Kubernetes, ObjectName, rest::Client};

/// The key of the cluster id in the bootstrap record's ConfigMap.
const CLUSTER_ID: &str = "cluster-id";

/// A client of the API server for one StatefulSet and its bootstrap record.
#[derive(Debug, Clone)]
pub struct Api {
    name: ObjectName,
    client: Client,
}

/// The fields of a StatefulSet that matter here.
#[derive(Debug, Deserialize)]
struct StatefulSet {
    metadata: Metadata,
    #[serde(default)]
    spec: Spec,
    #[serde(default)]
    status: Status,
}

/// What the StatefulSet's controller has seen and done.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Status {
    observed_generation: i64,
    current_revision: String,
    update_revision: String,
}

impl StatefulSet {
    fn is_updating(&self) -> bool {
        let Status { observed_generation, current_revision, update_revision } = &self.status;
        *observed_generation != self.metadata.generation || current_revision != update_revision
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Metadata {
    uid: String,
    generation: i64,
    resource_version: String,
    deletion_timestamp: Option<String>,
    owner_references: Vec<IgnoredAny>,
}

#[derive(Debug, Default, Deserialize)]
struct Spec {
    replicas: Option<u32>,
    ordinals: Option<Ordinals>,
}

#[derive(Debug, Deserialize)]
struct Ordinals {
    #[serde(default)]
    start: u32,
}

#[derive(Debug, Deserialize)]
struct ConfigMap {
    #[serde(default)]
    metadata: Metadata,
    #[serde(default)]
    data: BTreeMap<String, String>,
}

impl Api {
    /// Creates a client that uses the pod's service account.
    pub fn new(name: ObjectName) -> Self {
        Self { name, client: Client::default() }
    }

    /// Creates a client that sends its requests through `client`.
    #[cfg(test)]
    pub(super) fn with(name: ObjectName, client: Client) -> Self {
        Self { name, client }
    }

    /// Repeats failed requests for this long, if another attempt may succeed.
    #[must_use]
    pub fn patient(mut self, patience: Duration) -> Self {
        self.client.patience = patience;
        self
    }

    /// The path of the ConfigMaps in the namespace.
    fn config_maps(&self) -> String {
        format!("/api/v1/namespaces/{}/configmaps", self.name.namespace)
    }

    /// The name of the bootstrap record's ConfigMap.
    fn bootstrap_record_name(&self) -> String {
        format!("{}-cluster", self.name.name)
    }

    /// The path of the bootstrap record.
    fn bootstrap_record_path(&self) -> String {
        format!("{}/{}", self.config_maps(), self.bootstrap_record_name())
    }

    /// The `ownerReferences` of the bootstrap record. No `blockOwnerDeletion`, because that needs a
    /// permission on the owner's finalizers.
    fn owned_by(&self, owner: &StatefulSet) -> Value {
        json!([{
            "apiVersion": "apps/v1",
            "kind": "StatefulSet",
            "name": self.name.name,
            "uid": owner.metadata.uid,
        }])
    }

    /// Reads the StatefulSet, or returns `None` if it does not exist.
    async fn stateful_set(&self) -> Result<Option<StatefulSet>, ApiError> {
        let ObjectName { namespace, name } = &self.name;
        let path = format!("/apis/apps/v1/namespaces/{namespace}/statefulsets/{name}");
        self.client.get(&path).await
    }
}

#[async_trait]
impl Kubernetes for Api {
    async fn desired(&self) -> Result<Desired, ApiError> {
        Ok(self.stateful_set().await?.map_or(Desired::ABSENT, |found| Desired {
            exists: true,
            updating: found.is_updating(),
            deleting: found.metadata.deletion_timestamp.is_some(),
            start: found.spec.ordinals.map_or(0, |ordinals| ordinals.start),
            // The API server's default.
            replicas: found.spec.replicas.unwrap_or(1),
        }))
    }

    async fn bootstrap_record(&self) -> Result<Option<String>, ApiError> {
        let path = self.bootstrap_record_path();
        let found = self.client.get::<ConfigMap>(&path).await?;
        let Some(mut found) = found else { return Ok(None) };
        match found.data.remove(CLUSTER_ID).filter(|id| !id.is_empty()) {
            Some(id) => Ok(Some(id)),
            None => Err(ApiError::Unreachable(format!(
                "the ConfigMap {}/{} holds no {CLUSTER_ID}, so Larder did not create it; delete it \
                 with `{}`",
                self.name.namespace,
                self.bootstrap_record_name(),
                self.delete_bootstrap_record_command()
            ))),
        }
    }

    async fn create_bootstrap_record(&self, cluster_id: &str) -> Result<(), ApiError> {
        let Some(owner) = self.stateful_set().await? else {
            return Err(ApiError::Unreachable(format!(
                "there is no StatefulSet {} to own the bootstrap record",
                self.name
            )));
        };
        let bootstrap_record = json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {
                "name": self.bootstrap_record_name(),
                "labels": { "app.kubernetes.io/managed-by": "larder" },
                "ownerReferences": self.owned_by(&owner),
            },
            "data": { CLUSTER_ID: cluster_id },
        });
        self.client.create(&self.config_maps(), &bootstrap_record).await
    }

    async fn adopt_bootstrap_record(&self) -> Result<bool, ApiError> {
        let path = self.bootstrap_record_path();
        let found = self.client.get::<ConfigMap>(&path).await?;
        let Some(ConfigMap { metadata: record, .. }) = found else { return Ok(false) };
        if !record.owner_references.is_empty() {
            return Ok(false);
        }
        let owner = self.stateful_set().await?;
        let Some(owner) = owner.filter(|owner| owner.metadata.deletion_timestamp.is_none()) else {
            return Ok(false);
        };
        // With the version, a change by someone else in between is not undone.
        let change = json!({ "metadata": {
            "resourceVersion": record.resource_version,
            "ownerReferences": self.owned_by(&owner),
        }});
        self.client.patch(&path, &change).await?;
        Ok(true)
    }

    async fn note_used_shards(&self, used: &str) -> Result<(), ApiError> {
        let path = format!("{}/{}-shards", self.config_maps(), self.name.name);
        self.client.patch(&path, &json!({ "data": { "used": used } })).await
    }

    fn delete_bootstrap_record_command(&self) -> String {
        let (namespace, name) = (&self.name.namespace, self.bootstrap_record_name());
        format!("kubectl --namespace {namespace} delete configmap {name}")
    }
}
