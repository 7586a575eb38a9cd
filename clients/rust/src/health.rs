//! Health checks, which decide where new calls go.
//!
//! A call with a short deadline ends before it can tell a slow node from a paused one, and a
//! cancelled call learns nothing. So calls only raise a suspicion, and a task of its own checks the
//! connection with a Status request:
//!
//! | the node | its endpoint | its connections |
//! |---|---|---|
//! | is ready | is up | stay |
//! | does not reply in time, but sends other bytes | is as before | stay |
//! | is not ready | comes after the ready ones | are replaced, if it is the only endpoint |
//! | sends nothing | is down | are replaced |
//!
//! A new connection to the same address may lead to another node. While calls are made, checks also
//! find out when an endpoint has recovered, so no call has to try it.
//!
//! Not here: whether a call in progress leaves its node (`readiness`).

use std::{
    pin::pin,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use tokio::{runtime::Handle, time::timeout};

use super::{
    error::Failure,
    pool::Pool,
    remote::{ConnectFailure, Connection, Lane, Remote, ask},
};
use crate::proto::v1::StatusRequest;

/// The least time between two checks of a connection.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// A connection to an unready node stays this long. If no node has a quorum, clients must not
/// reconnect in a loop.
const LEAST_CONNECTION_AGE: Duration = Duration::from_secs(1);

/// A guard for an attempt in flight. If it is dropped before `answered` is called, the connection
/// gets a health check.
pub(super) struct Unanswered<'a>(Option<(&'a Arc<Pool>, &'a Connection)>);

impl<'a> Unanswered<'a> {
    pub(super) fn new(pool: &'a Arc<Pool>, connection: &'a Connection) -> Self {
        Self(Some((pool, connection)))
    }

    pub(super) fn answered(mut self) {
        self.0 = None;
    }
}

impl Drop for Unanswered<'_> {
    fn drop(&mut self) {
        if let Some((pool, connection)) = self.0 {
            pool.suspect(connection);
        }
    }
}

impl Pool {
    /// A node that sends nothing for this long counts as down.
    pub(super) fn max_silence(&self) -> Duration {
        self.options.connect_timeout / 2
    }

    /// Returns the next connection of an endpoint, and connects if necessary. The connecting task
    /// outlives a cancelled caller, so that later calls get the connection, or avoid the endpoint.
    pub(super) async fn connection(
        self: &Arc<Self>,
        remote: &Arc<Remote>,
        lane: Lane,
    ) -> Result<Connection, ConnectFailure> {
        let index = remote.next_index(lane);
        if let Some(connection) = remote.existing_at(index) {
            return Ok(connection);
        }
        let (pool, remote) = (Arc::clone(self), Arc::clone(remote));
        let connecting = tokio::spawn(async move {
            let mut connecting = pin!(pool.connect(&remote, index));
            if let Ok(connected) = timeout(pool.max_silence(), &mut connecting).await {
                return connected;
            }
            remote.mark_down();
            connecting.await
        });
        connecting.await.unwrap_or_else(|error| Err(ConnectFailure::Unreachable(error.to_string())))
    }

    /// Checks a connection in the background.
    pub(super) fn suspect(self: &Arc<Self>, connection: &Connection) {
        if let Ok(runtime) = Handle::try_current()
            && connection.link().begin_check(CHECK_INTERVAL)
        {
            let (pool, connection) = (Arc::clone(self), connection.clone());
            runtime.spawn(async move { pool.check(&connection).await });
        }
    }

    /// Checks in the background whether a down or unready endpoint has recovered, if that is due.
    pub(super) fn recheck(self: &Arc<Self>, remote: &Arc<Remote>) {
        if remote.begin_recheck() {
            let (pool, remote) = (Arc::clone(self), Arc::clone(remote));
            tokio::spawn(async move {
                if let Ok(connection) = pool.connection(&remote, Lane::Calls).await {
                    pool.check(&connection).await;
                }
            });
        }
    }

    /// Sends a Status request on a connection, and acts as the table in the module's head says.
    async fn check(&self, connection: &Connection) {
        let (link, remote) = (connection.link(), &connection.remote);
        let reads = link.reads.load(Relaxed);
        let status = ask(connection.channel.clone(), &StatusRequest {});
        let status = timeout(self.max_silence(), status).await;
        let is_silent = status.is_err() && link.reads.load(Relaxed) == reads;
        link.is_silent.store(is_silent, Relaxed);
        // A replaced connection says nothing about the node that now has the address.
        if !connection.is_current() {
            return;
        }
        match status {
            Ok(Ok(status)) if !status.ready => {
                remote.mark_checked(false);
                if remote.configured
                    && link.opened.elapsed() >= LEAST_CONNECTION_AGE
                    && self.configured().len() == 1
                {
                    remote.replace_connections();
                }
            }
            Ok(Ok(_) | Err(Failure::Answered(_))) => remote.mark_checked(true),
            Ok(Err(_)) => connection.discard(),
            Err(_) if is_silent => {
                remote.mark_down();
                remote.replace_connections();
                self.forget_leader(remote);
            }
            Err(_) => {}
        }
    }
}
