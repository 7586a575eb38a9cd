//! Ends an attempt at a node that is not ready, while another node is.
//!
//! A node without a quorum holds a call until its deadline, and still replies to pings. A shorter
//! limit for each attempt would also end calls that are only slow. So a call that has waited for
//! a second asks for the status of its node. It stays if no other node of that shard is ready: the
//! node's own error will say whether a write was applied.

use std::{pin::pin, sync::Arc, time::Duration};

use futures_util::future::{Either, select};
use tokio::{
    sync::Mutex,
    time::{Instant, sleep, timeout, timeout_at},
};

use super::{
    pool::{Pool, Prefer},
    remote::{Connection, ask},
};
use crate::proto::v1::{StatusRequest, StatusResponse};

/// How long an attempt waits before each check.
const INTERVAL: Duration = Duration::from_secs(1);

/// When an endpoint was last checked, and whether calls should leave it. All calls share a check.
#[derive(Debug, Default)]
pub(super) struct LastCheck(Mutex<Option<(Instant, bool)>>);

impl Pool {
    /// Waits for an attempt until `limit`, or until its node should be left.
    pub(super) async fn while_ready<A>(
        &self,
        connection: &Connection,
        limit: Instant,
        mut attempt: impl Future<Output = A> + Unpin,
    ) -> Option<A> {
        if let Ok(answer) = timeout_at(limit.min(Instant::now() + INTERVAL), &mut attempt).await {
            return Some(answer);
        }
        if Instant::now() >= limit {
            return None;
        }
        // Boxed, because few calls get here.
        let is_unready = Box::pin(async {
            while !self.should_leave(connection).await {
                sleep(INTERVAL).await;
            }
        });
        match timeout_at(limit, select(pin!(attempt), is_unready)).await {
            Ok(Either::Left((answer, _))) => Some(answer),
            Ok(Either::Right(_)) | Err(_) => None,
        }
    }

    async fn should_leave(&self, connection: &Connection) -> bool {
        let mut last = connection.remote.last_check.0.lock().await;
        if let Some((_, should_leave)) = last.filter(|(at, _)| at.elapsed() < INTERVAL) {
            return should_leave;
        }
        let should_leave = match self.status(connection).await {
            Some(own) if !own.ready => self.is_another_ready(connection, own.shard).await,
            _ => false,
        };
        *last = Some((Instant::now(), should_leave));
        should_leave
    }

    async fn is_another_ready(&self, than: &Connection, shard: u32) -> bool {
        for remote in self.order(Prefer::First, "") {
            if !Arc::ptr_eq(&remote, &than.remote)
                && let Ok(other) = self.connection(&remote).await
                && self.status(&other).await.is_some_and(|one| one.ready && one.shard == shard)
            {
                return true;
            }
        }
        false
    }

    async fn status(&self, connection: &Connection) -> Option<StatusResponse> {
        let asked = ask(connection.channel.clone(), &StatusRequest {});
        timeout(self.options.connect_timeout, asked).await.ok()?.ok()
    }
}
