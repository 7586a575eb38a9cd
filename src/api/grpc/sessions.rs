//! Service `Sessions`: the sessions of all clients, for administrators.

use std::sync::Arc;

use futures::{StreamExt, stream};

use super::{context::Api, convert};
use crate::{
    error::{Error, Rejection, Result},
    proto::v1 as pb,
    service::{Ctx, queries::ListSessions},
    state::{MAX_SESSIONS, Operation, SessionInfo},
};

/// How many sessions are closed at once. They share log entries.
const AT_ONCE: usize = 256;

impl Api {
    pub(super) async fn list_sessions(
        self: Arc<Self>,
        _: pb::ListSessionsRequest,
        ctx: Ctx,
    ) -> Result<pb::ListSessionsResponse> {
        let answer = self.frontend.query(ListSessions {}, ctx).await?;
        let sessions = answer.found;
        let now = self.frontend.ttl_clock(answer.clock);
        let session = |SessionInfo { id, idle_ms, deadline, outcomes, bytes }| {
            let (role, address) = self.guard.opener(id).unzip();
            pb::OpenSession {
                session: id,
                idle_ms: i64::try_from(idle_ms).unwrap_or(i64::MAX),
                expires_ms: convert::ttl_ms(Some(deadline), now).unwrap_or_default(),
                outcomes,
                bytes,
                role: role.unwrap_or_default(),
                address: address.map(|address| address.to_string()).unwrap_or_default(),
            }
        };
        Ok(pb::ListSessionsResponse {
            header: self.header(answer.revision, answer.clock),
            sessions: sessions.into_iter().map(session).collect(),
        })
    }

    pub(super) async fn close_sessions(
        self: Arc<Self>,
        request: pb::CloseSessionsRequest,
        ctx: Ctx,
    ) -> Result<pb::CloseSessionsResponse> {
        let sessions = request.sessions;
        if sessions.len() > MAX_SESSIONS {
            return Err(Error::Invalid(format!(
                "the request has {} sessions; no more than {MAX_SESSIONS} can be open",
                sessions.len()
            )));
        }
        sessions.iter().try_for_each(|session| convert::validate_session_number(*session))?;
        let close = |session| self.frontend.command(Operation::CloseSession { session }, ctx);
        let mut closing = stream::iter(sessions).map(close).buffer_unordered(AT_ONCE);
        let mut closed = 0;
        while let Some(done) = closing.next().await {
            match done {
                Ok(_) => closed += 1,
                Err(Error::Rejected(Rejection::SessionExpired)) => {}
                // Closing a session again does no harm.
                Err(error) => return Err(error),
            }
        }
        drop(closing);
        Ok(pb::CloseSessionsResponse { header: self.current_header(), closed })
    }
}
