//! Notices when the threads that serve clients are blocked.
//!
//! Health probes have a thread of their own, so they get responses even when clients get none. A
//! task therefore visits the pool and the event loop at regular intervals and records the time. The
//! probes check its age.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{
    runtime::Handle,
    time::{Instant, sleep},
};

const INTERVAL: Duration = Duration::from_millis(500);
/// Most Redis clients have given up after this time.
const NOT_READY: Duration = Duration::from_secs(3);
/// After this time, only a restart helps. Load alone never delays a task for so long.
const NOT_ALIVE: Duration = Duration::from_secs(60);

/// The time at which both runtimes last ran a task.
#[derive(Debug, Clone)]
pub struct Heartbeat(Arc<Mutex<Instant>>);

impl Heartbeat {
    /// Watches the current runtime and another one. The task ends with the last clone of the
    /// result.
    pub fn start(other: Handle) -> Self {
        let last = Arc::new(Mutex::new(Instant::now()));
        let weak = Arc::downgrade(&last);
        tokio::spawn(async move {
            while other.spawn(async {}).await.is_ok()
                && let Some(last) = weak.upgrade()
            {
                *last.lock() = Instant::now();
                drop(last);
                sleep(INTERVAL).await;
            }
        });
        Self(last)
    }

    fn silence(&self) -> Duration {
        self.0.lock().elapsed()
    }

    /// Why clients should use another node, if they should.
    pub fn why_not_ready(&self) -> Option<String> {
        let silence = Some(self.silence()).filter(|silence| *silence > NOT_READY)?;
        Some(format!(
            "the threads that serve clients have been blocked for {} s; check the node's CPU limit \
             and its load",
            silence.as_secs()
        ))
    }

    /// Why the process must restart, if it must.
    pub fn why_not_alive(&self) -> Option<String> {
        let silence = Some(self.silence()).filter(|silence| *silence >= NOT_ALIVE)?;
        Some(format!("no thread for clients has worked for {} s", silence.as_secs()))
    }
}

#[cfg(test)]
mod tests {
    use tokio::{runtime::Builder, task::yield_now, time::advance};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_process_whose_threads_hang_is_not_alive() {
        let without_task = Heartbeat(Arc::new(Mutex::new(Instant::now())));
        advance(Duration::from_secs(59)).await;
        assert_eq!(without_task.why_not_alive(), None);
        advance(Duration::from_secs(1)).await;
        assert!(without_task.why_not_alive().is_some());
    }

    #[test]
    fn a_blocked_runtime_is_noticed_and_so_is_its_recovery() {
        let clients = Builder::new_current_thread().enable_time().build().unwrap();
        let heartbeat = clients.block_on(async { Heartbeat::start(Handle::current()) });
        assert_eq!(heartbeat.why_not_ready(), None);
        // No thread drives the runtime meanwhile.
        while heartbeat.why_not_ready().is_none() {
            std::thread::park_timeout(INTERVAL);
        }
        while heartbeat.why_not_ready().is_some() {
            clients.block_on(yield_now());
        }
    }
}
