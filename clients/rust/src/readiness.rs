//! Ends an attempt at a node that is silent or not ready, while another node is ready.
//!
//! A node without a quorum holds a call until its deadline, and still replies to pings. A shorter
//! limit for each attempt would also end calls that are only slow. So a call that has waited for a
//! while asks for the status of its node, and may then *leave* the node to try another. The call
//! stays if no other node of that shard is ready: the node's own error will say whether a write was
//! applied.

use std::{
    pin::pin,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use futures_util::future::{Either, select};
use tokio::{
    sync::Mutex,
    time::{Instant, sleep, timeout, timeout_at},
};

use super::{
    health::Unanswered,
    pool::{Pool, Prefer},
    remote::{Connection, Lane, Remote, ask},
};
use crate::proto::v1::{StatusRequest, StatusResponse};

/// How long an attempt waits before each check.
const INTERVAL: Duration = Duration::from_millis(500);

/// When a connection was last checked, and whether calls should leave it. All calls share a check.
#[derive(Debug, Default)]
pub(super) struct LastCheck(Mutex<Option<(Instant, bool)>>);

impl Pool {
    /// Waits for the result of an attempt. Returns `None` at `deadline`, or earlier if the call
    /// `may_leave` its node and should do so.
    pub(super) async fn wait_for_attempt<A>(
        self: &Arc<Self>,
        connection: &Connection,
        deadline: Instant,
        may_leave: bool,
        mut attempt: impl Future<Output = A> + Unpin,
    ) -> Option<A> {
        let unanswered = Unanswered::new(self, connection);
        let first_check = deadline.min(Instant::now() + INTERVAL);
        let answer = match timeout_at(first_check, &mut attempt).await {
            Ok(answer) => answer,
            Err(_) if first_check == deadline => return None,
            Err(_) => {
                // Boxed, because few calls get here.
                let must_leave = Box::pin(async {
                    loop {
                        self.suspect(connection);
                        if may_leave && self.should_leave(connection).await {
                            break;
                        }
                        sleep(INTERVAL).await;
                    }
                });
                match timeout_at(deadline, select(pin!(attempt), must_leave)).await {
                    Ok(Either::Left((answer, _))) => answer,
                    Ok(Either::Right(_)) | Err(_) => return None,
                }
            }
        };
        unanswered.answered();
        Some(answer)
    }

    /// Whether the node is unready or silent while another node is ready. The verdict is cached for
    /// `INTERVAL`.
    async fn should_leave(self: &Arc<Self>, connection: &Connection) -> bool {
        let mut last = connection.link().last_check.0.lock().await;
        if let Some((_, should_leave)) = last.filter(|(at, _)| at.elapsed() < INTERVAL) {
            return should_leave;
        }
        let should_leave = match self.status(connection).await {
            Some(own) => !own.ready && self.is_another_ready(connection, Some(own.shard)).await,
            // A slow upload is silent too, but its node responds on another connection.
            None => {
                connection.link().is_silent.load(Relaxed)
                    && self.other_status(&connection.remote, connection).await.is_none()
                    && self.is_another_ready(connection, None).await
            }
        };
        *last = Some((Instant::now(), should_leave));
        should_leave
    }

    /// Whether a ready node responds on any connection but `excluded`. With a `shard`, only its
    /// nodes count.
    async fn is_another_ready(self: &Arc<Self>, excluded: &Connection, shard: Option<u32>) -> bool {
        for remote in self.order(Prefer::Leader, "") {
            if let Some(other) = self.other_status(&remote, excluded).await
                && other.ready
                && shard.is_none_or(|shard| shard == other.shard)
            {
                return true;
            }
        }
        false
    }

    /// The status of the node at `remote`. `None` if it does not respond, or if `excluded` is still
    /// a current connection to `remote`.
    async fn other_status(
        self: &Arc<Self>,
        remote: &Arc<Remote>,
        excluded: &Connection,
    ) -> Option<StatusResponse> {
        if Arc::ptr_eq(remote, &excluded.remote) && excluded.is_current() {
            return None;
        }
        let other = timeout(self.max_silence(), self.connection(remote, Lane::Calls)).await;
        self.status(&other.ok()?.ok()?).await
    }

    async fn status(&self, connection: &Connection) -> Option<StatusResponse> {
        let asked = ask(connection.channel.clone(), &StatusRequest {});
        // Outlast the health check that began at the same time, so that `is_silent` is up to date.
        timeout(self.max_silence() + INTERVAL / 5, asked).await.ok()?.ok()
    }
}
