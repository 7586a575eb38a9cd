//! The sessions of all clients, for administrators.

use std::time::Duration;

use super::{Client, ClientError, Header, pool::Prefer, retry::Kind};
use crate::proto::v1 as pb;

/// All open sessions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sessions {
    /// The node that answered.
    pub header: Header,
    /// Sorted by id.
    pub sessions: Vec<OpenSession>,
}

/// An open session of any client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenSession {
    /// Its id, which is a secret: each client that knows it can use the session.
    pub id: u64,
    /// After this time without use it expires.
    pub idle: Duration,
    /// The time until it expires, if it is not used.
    pub expires_in: Duration,
    /// The number of outcomes that it keeps.
    pub outcomes: u64,
    /// Its counted bytes, with these outcomes.
    pub bytes: u64,
    /// The role that opened it. Only the node through which it was opened knows it.
    pub role: Option<String>,
    /// The address from which it was opened, as far as it is known.
    pub address: Option<String>,
}

impl OpenSession {
    /// For how long it was not used, up to 1/16 of its idle time less or more.
    pub fn unused_for(&self) -> Duration {
        self.idle.saturating_sub(self.expires_in)
    }
}

impl Client {
    /// Lists the open sessions of all clients. Needs an administrator's token.
    ///
    /// # Errors
    /// If no node answers in time, or the token has no right.
    pub async fn sessions(&self) -> Result<Sessions, ClientError> {
        let answer = self.call(Kind::Read, Prefer::Leader, pb::ListSessionsRequest {}).await?;
        Ok(Sessions {
            header: answer.header.into(),
            sessions: answer.sessions.into_iter().map(OpenSession::from).collect(),
        })
    }

    /// Closes sessions of any client, which can no longer use them. Returns how many were open.
    /// Needs an administrator's token.
    ///
    /// # Errors
    /// If no node answers in time, or the token has no right. Some sessions may be closed then.
    pub async fn close_sessions(&self, ids: Vec<u64>) -> Result<u64, ClientError> {
        let request = pb::CloseSessionsRequest { sessions: ids };
        Ok(self.call(Kind::Write, Prefer::Leader, request).await?.closed)
    }
}

impl From<pb::OpenSession> for OpenSession {
    fn from(session: pb::OpenSession) -> Self {
        let millis = |ms: i64| Duration::from_millis(u64::try_from(ms).unwrap_or(0));
        let known = |text: String| Some(text).filter(|text| !text.is_empty());
        Self {
            id: session.session,
            idle: millis(session.idle_ms),
            expires_in: millis(session.expires_ms),
            outcomes: session.outcomes,
            bytes: session.bytes,
            role: known(session.role),
            address: known(session.address),
        }
    }
}
