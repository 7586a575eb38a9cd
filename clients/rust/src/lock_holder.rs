//! Who holds a lock, as one node knows it.

use std::time::Duration;

use bytes::Bytes;

use super::{Client, ClientError, Endpoint, retry::Kind};
use crate::proto::v1 as pb;

/// The client that holds a lock.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct LockHolder {
    /// Its fencing token.
    pub token: u64,
    /// When it loses the lock, unless it renews it.
    pub expires_in: Duration,
    /// Its role. Only the node that took its first call knows that, until the node restarts.
    pub role: Option<String>,
    /// Its IP address, which the same node knows.
    pub address: Option<String>,
}

impl Client {
    /// Asks one node who holds a lock; `None` if the lock is free. Needs an administrator's token.
    ///
    /// # Errors
    /// If the node refuses or cannot be reached.
    pub async fn lock_holder(
        &self,
        endpoint: &Endpoint,
        name: Bytes,
    ) -> Result<Option<LockHolder>, ClientError> {
        let request = pb::GetHolderRequest { name, keyspace: self.keyspace.to_string() };
        let answer = self.ask_one(endpoint, Kind::Read, request).await;
        let answer = answer.map_err(|error| error.naming(&self.keyspace))?;
        let known = |text: String| Some(text).filter(|text| !text.is_empty());
        let holder = LockHolder {
            token: answer.token,
            expires_in: Duration::from_millis(u64::try_from(answer.expires_ms).unwrap_or(0)),
            role: known(answer.role),
            address: known(answer.address),
        };
        Ok(Some(holder).filter(|holder| holder.token != 0))
    }
}
