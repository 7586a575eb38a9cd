//! The Kubernetes API, as far as Larder needs it: the desired number of pods in its StatefulSet,
//! the bootstrap record, the ConfigMap of the shards in use, and the Secret with the credentials.
//!
//! The *bootstrap record* is a ConfigMap called `NAME-cluster`. It holds the id of the cluster that
//! runs in the StatefulSet `NAME`, which owns it, so both are deleted together. A seed with an
//! empty directory that finds the record waits, and does not bootstrap a second cluster.
//!
//! # Invariants
//! * A node leaves its cluster only if the API server said so: [`leaving`] needs an answer, and an
//!   error is not an answer.
//! * The bootstrap record and the Secret are created once. Later the record only changes its owner,
//!   because operators replace a StatefulSet to enlarge its volumes. The Secret only has its
//!   `password` added or corrected.
//! * Every request ends within [`CALL_TIMEOUT`]. A failed request is retried only for callers that
//!   would not ask again themselves (`rest`).
//!
//! # Flow
//! `cluster` and `cmd::prestop` use the trait [`Kubernetes`]. [`Api`] implements it with HTTPS
//! requests (`rest`) to the API server, as the pod's service account (`account`). [`Fake`]
//! implements it for tests. `server` uses [`KeysSecret`], which [`Secret`] implements, and
//! [`Issuer`], which checks the tokens of service accounts.
//!
//! # Not here
//! The decisions that follow from an answer (`cluster`, `cmd`), and the permissions. The chart
//! grants them: read these three objects, create ConfigMaps and Secrets in the namespace, and patch
//! both ConfigMaps and the Secret.

mod account;
mod api;
mod fake;
mod rest;
mod secret;
mod tokens;

use std::{fmt, str::FromStr, time::Duration};

use async_trait::async_trait;

use crate::error::Error;

pub use api::Api;
pub use fake::Fake;
pub use secret::{KeysSecret, Secret};
#[cfg(any(test, fuzzing))]
pub(crate) use tokens::fuzz;
pub use tokens::{Issuer, ServiceAccount};

/// The timeout of one request, including its connection.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The longest name of a namespace or an object, in bytes. Pods are named after their StatefulSet,
/// so it must be a DNS label.
const MAX_NAME_BYTES: usize = 63;

/// The desired state of the StatefulSet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Desired {
    /// Whether the StatefulSet exists.
    pub exists: bool,
    /// Whether it is being deleted.
    pub deleting: bool,
    /// The lowest ordinal.
    pub start: u32,
    /// The desired number of pods. Their ordinals follow each other from `start` on.
    pub replicas: u32,
    /// Whether its pods are being replaced by those of a newer template.
    pub updating: bool,
}

impl Desired {
    /// A StatefulSet that does not exist.
    pub const ABSENT: Self =
        Self { exists: false, deleting: false, start: 0, replicas: 0, updating: false };

    /// An existing StatefulSet with this many pods, from ordinal 0 on.
    pub fn replicas(replicas: u32) -> Self {
        Self { exists: true, replicas, ..Self::ABSENT }
    }

    /// Whether all pods stop, to return later or never: the StatefulSet is deleted or scaled to 0.
    pub fn all_stop(&self) -> bool {
        !self.exists || self.deleting || self.replicas == 0
    }
}

/// Whether the pod with this ordinal must leave its cluster, rather than stop and return later.
///
/// Only scaling down makes a member leave. Deleting the StatefulSet or scaling it to 0 does not,
/// because operators stop a cluster that way and keep its data.
pub fn leaving(ordinal: u32, desired: &Desired) -> bool {
    let Desired { start, replicas, .. } = *desired;
    !desired.all_stop() && ordinal.checked_sub(start).is_none_or(|nth| nth >= replicas)
}

/// Why a request to the API server failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ApiError {
    /// Status 401 or 403: the pod's service account or its role is missing.
    #[error(
        "the Kubernetes API denied the request: {0}; give the pod's service account the \
         Role of the chart (rbac.create)"
    )]
    Denied(String),
    /// Any other failure: no configuration, no connection, a timeout or an invalid response.
    #[error("the Kubernetes API request failed: {0}")]
    Unreachable(String),
}

/// The part of the Kubernetes API that a node uses.
#[async_trait]
pub trait Kubernetes: Send + Sync + fmt::Debug {
    /// Reads the desired state of the StatefulSet. A missing StatefulSet is an answer, not an
    /// error.
    ///
    /// # Errors
    /// The request failed or was denied.
    async fn desired(&self) -> Result<Desired, ApiError>;

    /// Reads the cluster id from the bootstrap record, if the bootstrap record exists.
    ///
    /// # Errors
    /// As for [`Self::desired`]. Also fails if the ConfigMap holds no cluster id.
    async fn bootstrap_record(&self) -> Result<Option<String>, ApiError>;

    /// Creates the bootstrap record, owned by the StatefulSet. Succeeds without a change if the
    /// record exists, whatever it holds.
    ///
    /// # Errors
    /// As for [`Self::desired`]. Also fails if the StatefulSet does not exist.
    async fn create_bootstrap_record(&self, cluster_id: &str) -> Result<(), ApiError>;

    /// Makes the StatefulSet the owner of the bootstrap record, if the record exists without an
    /// owner. Returns whether it did.
    ///
    /// # Errors
    /// As for [`Self::desired`].
    async fn adopt_bootstrap_record(&self) -> Result<bool, ApiError>;

    /// Writes the numbers of the shards in use, such as `0,2`, to the ConfigMap `NAME-shards`. The
    /// chart creates it, and reads it to keep these shards.
    ///
    /// # Errors
    /// As for [`Self::desired`]. Also fails if the ConfigMap does not exist.
    async fn note_used_shards(&self, used: &str) -> Result<(), ApiError>;

    /// The command with which an operator deletes the bootstrap record.
    fn delete_bootstrap_record_command(&self) -> String;
}

/// The name of an object: `NAMESPACE/NAME`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObjectName {
    /// The namespace.
    pub namespace: String,
    /// The name in the namespace.
    pub name: String,
}

impl fmt::Display for ObjectName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

impl FromStr for ObjectName {
    type Err = Error;

    /// Parses `NAMESPACE/NAME`.
    fn from_str(text: &str) -> Result<Self, Error> {
        match text.split_once('/') {
            Some((namespace, name)) if is_label(namespace) && is_label(name) => {
                Ok(Self { namespace: namespace.to_owned(), name: name.to_owned() })
            }
            _ => Err(Error::Invalid(format!(
                "{text:?} is not the name of an object: write NAMESPACE/NAME, each 1 to \
                 {MAX_NAME_BYTES} characters of a-z, 0-9 and '-', for example default/larder"
            ))),
        }
    }
}

/// Whether Kubernetes accepts this name for all objects.
fn is_label(text: &str) -> bool {
    (1..=MAX_NAME_BYTES).contains(&text.len())
        && text.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-')
        && !text.starts_with('-')
        && !text.ends_with('-')
}

#[cfg(test)]
mod tests;
