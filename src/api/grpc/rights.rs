//! Who calls, and whether the caller may call a method.
//!
//! [`Guard`](crate::service::Guard) checks the rights to data. Both checks come before a request
//! has any effect, and this one before its message is read.

use hyper::{HeaderMap, header::AUTHORIZATION};

use super::{context::Api, methods::Method, paced::Caller};
use crate::{
    admission::Connection,
    error::{Error, Result},
    observe::{Denial, Limit},
    service::{Login, Refusal, streams::SHARD_HEADER},
};

impl Api {
    /// What a request's sender has proved.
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
    /// `PermissionDenied`.
    pub(super) fn authorize(&self, method: Method) -> Result<()> {
        if method.needs_place() && !self.is_node() && !self.connection.is_admitted() {
            return Err(self.turn_away());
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

    fn turn_away(&self) -> Error {
        self.connection.turn_away();
        self.api.metrics.refused_at(Limit::Connections);
        Error::ResourceExhausted(
            "this node is at its limit of connections; nothing was applied; try again later, or \
             on another node"
                .into(),
        )
    }
}
