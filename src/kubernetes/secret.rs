//! The Kubernetes Secret with the credentials of a cluster.

use std::{collections::BTreeMap, fmt};

use async_trait::async_trait;
use base64::{Engine, engine::general_purpose::STANDARD};
use serde::Deserialize;
use serde_json::json;

use super::{ApiError, ObjectName, rest::Client};
use crate::credentials::KeyFiles;

/// Storage for the credentials that all nodes share.
#[async_trait]
pub trait KeysSecret: Send + Sync + fmt::Debug {
    /// Reads the credentials, if the Secret exists. Adds the file `password` to the Secret if it
    /// lacks that, as those of earlier releases do.
    ///
    /// # Errors
    /// The request failed or was denied, or the Secret holds no text.
    async fn read(&self) -> Result<Option<KeyFiles>, ApiError>;

    /// Creates the Secret. Succeeds without a change if it exists, whatever it holds.
    ///
    /// # Errors
    /// The request failed or was denied.
    async fn create(&self, keys: &KeyFiles) -> Result<(), ApiError>;

    /// Replaces the Secret's files, if they are still those of `before`.
    ///
    /// # Errors
    /// The request failed or was denied, or another node was faster.
    async fn replace(&self, before: &KeyFiles, after: &KeyFiles) -> Result<(), ApiError>;
}

/// A Secret in Kubernetes. No other object owns it, so the credentials remain when the cluster is
/// deleted, like its volumes. A new cluster of that name uses both again.
#[derive(Debug)]
pub struct Secret {
    name: ObjectName,
    /// Does not retry: `server` itself repeats a failed request.
    client: Client,
}

/// The fields that matter here.
#[derive(Deserialize)]
struct Object {
    metadata: Metadata,
    /// In Base64.
    #[serde(default)]
    data: BTreeMap<String, String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Metadata {
    resource_version: String,
}

impl Secret {
    /// The Secret of this name, with the pod's service account.
    pub fn new(name: ObjectName) -> Self {
        Self { name, client: Client::default() }
    }

    /// The same with another client.
    #[cfg(test)]
    pub(super) fn with(name: ObjectName, client: Client) -> Self {
        Self { name, client }
    }

    /// The path of all Secrets in the namespace.
    fn all(&self) -> String {
        format!("/api/v1/namespaces/{}/secrets", self.name.namespace)
    }
}

fn encoded(keys: &KeyFiles) -> BTreeMap<&str, String> {
    keys.texts().iter().map(|(name, text)| (name.as_str(), STANDARD.encode(text))).collect()
}

#[async_trait]
impl KeysSecret for Secret {
    async fn read(&self) -> Result<Option<KeyFiles>, ApiError> {
        let path = format!("{}/{}", self.all(), self.name.name);
        let Some(Object { metadata, data }) = self.client.get(&path).await? else {
            return Ok(None);
        };
        let decode = |(name, base64): (String, String)| {
            let text = STANDARD.decode(base64).ok().and_then(|bytes| String::from_utf8(bytes).ok());
            text.map(|text| (name, text))
        };
        let files: Option<KeyFiles> = data.into_iter().map(decode).collect();
        let files = files.ok_or_else(|| {
            ApiError::Unreachable(format!(
                "the Secret {} has a value that is not text; delete it",
                self.name
            ))
        })?;
        let complete = files.clone().with_password();
        if complete != files {
            // Another node may have been faster. Whatever fails is tried again at the next read.
            let change = json!({
                "metadata": { "resourceVersion": metadata.resource_version },
                "data": encoded(&complete),
            });
            if let Err(error) = self.client.patch(&path, &change).await {
                tracing::debug!(%error, "cannot add the password to the Secret with the \
                                         credentials");
            }
        }
        Ok(Some(complete))
    }

    async fn replace(&self, before: &KeyFiles, after: &KeyFiles) -> Result<(), ApiError> {
        let (path, before) = (format!("{}/{}", self.all(), self.name.name), encoded(before));
        let Some(Object { metadata, data }) = self.client.get(&path).await? else { return Ok(()) };
        if !data
            .iter()
            .map(|(name, text)| (&**name, text))
            .eq(before.iter().map(|(name, text)| (*name, text)))
        {
            return Ok(());
        }
        // In a merge patch, null removes a key.
        let mut data: BTreeMap<_, _> = before.into_keys().map(|name| (name, None)).collect();
        data.extend(encoded(after).into_iter().map(|(name, text)| (name, Some(text))));
        let change =
            json!({ "metadata": { "resourceVersion": metadata.resource_version }, "data": data });
        self.client.patch(&path, &change).await
    }

    async fn create(&self, keys: &KeyFiles) -> Result<(), ApiError> {
        let secret = json!({
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": {
                "name": self.name.name,
                "labels": { "app.kubernetes.io/managed-by": "larder" },
            },
            "data": encoded(keys),
        });
        self.client.create(&self.all(), &secret).await
    }
}
