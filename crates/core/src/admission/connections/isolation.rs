//! Disconnects the clients of a node that is cut off from its quorum.
//!
//! A load balancer chooses a node only for new connections. So clients would stay on a node that
//! cannot serve them. Those that need no quorum stay: admins, and readers of `local`.

use std::{
    convert::Infallible,
    future::pending,
    sync::{
        OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::time::{Instant, sleep};

use super::{Connection, PortGroup};

/// The time between two checks of the quorum. The count of these intervals is also a coarse clock,
/// which is cheap to read for each request.
pub(super) const INTERVAL: Duration = Duration::from_millis(250);
/// Clients are disconnected only once the node has been cut off for more intervals than this. After
/// a pause of its own process, a node needs a moment to hear the leader.
const CONFIRMATIONS: usize = 4;
/// For how many intervals a client stays after a successful request on data. On a node that is cut
/// off, a success shows that the client's reads are `local`.
const SERVED_INTERVALS: u64 = 20;
/// How long a client stays after it first needs a quorum. If no node has a quorum, clients must not
/// reconnect in a loop.
const GRACE: Duration = Duration::from_secs(4);

/// Whether a connection needs its node to have a quorum.
#[derive(Default)]
pub(super) struct Needs {
    /// When the client first sent a request that needs a quorum.
    quorum_since: OnceLock<Instant>,
    reads_locally: AtomicBool,
    /// Until which interval it stays, because a request on data has succeeded.
    stays_until: AtomicU64,
    /// Whether the connection was asked to end because the node is cut off.
    is_sent_away: AtomicBool,
}

impl Needs {
    /// Whether the connection must end in this interval, if the node is cut off.
    fn are_unmet(&self, interval: u64) -> bool {
        self.quorum_since.get().is_some_and(|since| since.elapsed() >= GRACE)
            && !self.reads_locally.load(Relaxed)
            && interval >= self.stays_until.load(Relaxed)
    }
}

impl PortGroup {
    /// Ends the connections that need a quorum, whenever the node `is_cut_off`.
    pub async fn disconnect_while(self, is_cut_off: impl Fn() -> bool) -> Infallible {
        // The consecutive intervals in which the node has been cut off.
        let mut intervals = 0;
        loop {
            sleep(INTERVAL).await;
            let interval = self.0.intervals.fetch_add(1, Relaxed);
            intervals = if is_cut_off() { intervals + 1 } else { 0 };
            for port in self.0.ports().iter().filter(|_| intervals > CONFIRMATIONS) {
                for connection in port.lock().connections.values().filter(|one| !one.is_link()) {
                    let needs = &connection.needs;
                    if needs.are_unmet(interval) {
                        needs.is_sent_away.store(true, Relaxed);
                        connection.end("this node has no leader, so its client should try another");
                    }
                }
            }
        }
    }
}

impl Connection {
    /// Notes that the client needs a quorum. The first call says since when.
    pub fn needs_quorum(&self, since: impl FnOnce() -> Instant) {
        self.needs.quorum_since.get_or_init(since);
    }

    /// Notes whether all reads of the client are `local`.
    pub fn set_reads_locally(&self, reads_locally: bool) {
        self.needs.reads_locally.store(reads_locally, Relaxed);
    }

    /// Notes that a request on data has succeeded.
    pub fn mark_as_served(&self) {
        let interval = self.port.group.intervals.load(Relaxed);
        self.needs.stays_until.store(interval + SERVED_INTERVALS, Relaxed);
    }

    /// Whether it ends because the node is cut off.
    pub(crate) fn is_sent_away(&self) -> bool {
        self.needs.is_sent_away.load(Relaxed)
    }

    /// Returns once it ends because the node is cut off.
    pub async fn sent_away(&self) {
        self.ended().await;
        if !self.is_sent_away() {
            pending::<()>().await;
        }
    }
}
