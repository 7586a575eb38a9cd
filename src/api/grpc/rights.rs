//! Authenticates a gRPC request, and checks that its caller may call the method.
//!
//! Both happen before the request's message is read. Later, but before the request has any effect,
//! [`Guard`](crate::service::Guard) checks the permissions on its keys.

use hyper::{HeaderMap, header::AUTHORIZATION};

use super::{context::Api, methods::Method, paced::Caller};
use crate::{
    admission::Connection,
    error::{Error, Result},
    observe::{Denial, Limit},
    service::{Login, Refusal, streams::SHARD_HEADER},
};

impl Api {
    /// Authenticates the sender: a client by its bearer token, or a node of another shard, whose
    /// request has `SHARD_HEADER`.
    ///
    /// # Errors
    /// `Unauthenticated` without a valid token, or if an administrator's token came over a network
    /// in plain text.
    pub(super) fn identify(&self, headers: &HeaderMap, connection: &Connection) -> Result<Login> {
        if let Some(meant) = headers.get(SHARD_HEADER) {
            let login = self.access.admit_node(connection, &self.metrics)?;
            return self.streams.check_addressee(meant, headers).map(|()| login);
        }
        let token = headers.get(AUTHORIZATION).map(|header| {
            // Schemes are case-insensitive.
            let token = header.as_bytes().split_at_checked(7);
            let token = token.filter(|(scheme, _)| scheme.eq_ignore_ascii_case(b"bearer "));
            token.map_or(&b""[..], |(_, token)| token)
        });
        self.access.admit(token, connection, &self.metrics)
    }
}

impl Caller {
    /// Checks that the caller may call a method.
    ///
    /// # Errors
    /// `PermissionDenied`, or `ResourceExhausted` if the connection is beyond the port's limit.
    pub(super) fn authorize(&self, method: Method) -> Result<()> {
        if method.needs_admitted_connection() && !self.is_node() && !self.connection.is_admitted() {
            return Err(self.refuse_connection());
        }
        let (access, role) = (&self.api.access, self.login.role);
        if !method.needs_admin() || access.is_admin(role) {
            return Ok(());
        }
        let (what, from) = (method.name(), Some(self.connection.address()));
        let refusal = Refusal { role, what, from, why: Denial::NoRight };
        access.refused(&self.api.metrics, refusal);
        Err(Error::PermissionDenied(format!(
            "the role {} may not call {what}; use a token of an administrator",
            access.name(role)
        )))
    }

    /// Ends a connection beyond the port's limit, and returns the error for its call.
    fn refuse_connection(&self) -> Error {
        self.connection.refuse();
        self.api.metrics.refused_at(Limit::Connections);
        Error::ResourceExhausted(
            "this node is at its limit of connections; nothing was applied; try again later, or \
             on another node"
                .into(),
        )
    }
}
