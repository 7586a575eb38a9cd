//! Tokio as openraft's runtime, with a cheaper watch channel.
//!
//! Tokio's watch channel has eight queues of waiters, for many receivers, and each send locks all
//! of them. openraft sends about 14 times for an entry, to few receivers. This channel has one.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use openraft::async_runtime::{
    AsyncRuntime, RecvError, Watch, WatchReceiver, WatchSender, watch::SendError,
};
use openraft_rt_tokio::TokioRuntime;
use parking_lot::{RwLock, RwLockReadGuard};
use tokio::{sync::Notify, task::coop::cooperative};

/// openraft's runtime.
#[derive(Debug)]
pub struct Runtime(TokioRuntime);

impl AsyncRuntime for Runtime {
    type JoinError = tokio::task::JoinError;
    type JoinHandle<T: Send + 'static> = tokio::task::JoinHandle<T>;
    type Sleep = tokio::time::Sleep;
    type Instant = openraft_rt_tokio::TokioInstant;
    type TimeoutError = tokio::time::error::Elapsed;
    type Timeout<R, T: Future<Output = R> + Send> = tokio::time::Timeout<T>;
    type ThreadLocalRng = <TokioRuntime as AsyncRuntime>::ThreadLocalRng;
    type Mpsc = openraft_rt_tokio::TokioMpsc;
    type Watch = Self;
    type Oneshot = openraft_rt_tokio::TokioOneshot;
    type Mutex<T: Send + 'static> = openraft_rt_tokio::TokioMutex<T>;

    fn spawn<T: Future<Output: Send> + Send + 'static>(future: T) -> Self::JoinHandle<T::Output> {
        TokioRuntime::spawn(future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        TokioRuntime::sleep_until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + Send>(limit: Duration, future: F) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(limit, future)
    }

    fn timeout_at<R, F: Future<Output = R> + Send>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(deadline, future)
    }

    fn is_panic(error: &Self::JoinError) -> bool {
        error.is_panic()
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        TokioRuntime::thread_rng()
    }

    fn new(threads: usize) -> Self {
        Self(TokioRuntime::new(threads))
    }

    fn block_on<F: Future<Output = T>, T>(&mut self, future: F) -> T {
        self.0.block_on(future)
    }
}

struct Channel<T> {
    value: RwLock<T>,
    /// Counts the changes. It rises only while `value` is locked for writing.
    version: AtomicU64,
    senders: AtomicUsize,
    receivers: AtomicUsize,
    changed: Notify,
}

/// The sender of a watch channel.
pub struct Sender<T>(Arc<Channel<T>>);

/// The receiver of a watch channel.
pub struct Receiver<T> {
    channel: Arc<Channel<T>>,
    seen: u64,
}

impl Watch for Runtime {
    type Sender<T: Send + Sync> = Sender<T>;
    type Receiver<T: Send + Sync> = Receiver<T>;
    type Ref<'a, T: Send + 'a> = RwLockReadGuard<'a, T>;

    fn channel<T: Send + Sync>(value: T) -> (Sender<T>, Receiver<T>) {
        let channel = Arc::new(Channel {
            value: RwLock::new(value),
            version: AtomicU64::new(0),
            senders: AtomicUsize::new(1),
            receivers: AtomicUsize::new(0),
            changed: Notify::new(),
        });
        let receiver = Receiver::new(&channel, 0);
        (Sender(channel), receiver)
    }
}

impl<T: Send + Sync> WatchSender<Runtime, T> for Sender<T> {
    fn send(&self, mut value: T) -> Result<(), SendError<T>> {
        if self.0.receivers.load(SeqCst) == 0 {
            return Err(SendError(value));
        }
        // The previous value is dropped outside the lock.
        self.send_if_modified(|held| {
            std::mem::swap(held, &mut value);
            true
        });
        Ok(())
    }

    fn send_if_modified<F: FnOnce(&mut T) -> bool>(&self, modify: F) -> bool {
        let mut value = self.0.value.write();
        if !modify(&mut value) {
            return false;
        }
        self.0.version.fetch_add(1, SeqCst);
        drop(value);
        self.0.changed.notify_waiters();
        true
    }

    fn borrow_watched(&self) -> RwLockReadGuard<'_, T> {
        self.0.value.read()
    }

    fn subscribe(&self) -> Receiver<T> {
        Receiver::new(&self.0, self.0.version.load(SeqCst))
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        self.0.senders.fetch_add(1, SeqCst);
        Self(Arc::clone(&self.0))
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        if self.0.senders.fetch_sub(1, SeqCst) == 1 {
            self.0.changed.notify_waiters();
        }
    }
}

impl<T> Receiver<T> {
    fn new(channel: &Arc<Channel<T>>, seen: u64) -> Self {
        channel.receivers.fetch_add(1, SeqCst);
        Self { channel: Arc::clone(channel), seen }
    }
}

impl<T: Send + Sync> WatchReceiver<Runtime, T> for Receiver<T> {
    async fn changed(&mut self) -> Result<(), RecvError> {
        let Self { channel, seen } = self;
        let changed = async {
            loop {
                // It gets every notification from here on, also before its first poll.
                let notified = channel.changed.notified();
                // Before the version, so that the last value of a closed channel is seen.
                let is_closed = channel.senders.load(SeqCst) == 0;
                let version = channel.version.load(SeqCst);
                if std::mem::replace(seen, version) != version {
                    return Ok(());
                }
                if is_closed {
                    return Err(RecvError(()));
                }
                notified.await;
            }
        };
        cooperative(changed).await
    }

    fn borrow_watched(&self) -> RwLockReadGuard<'_, T> {
        self.channel.value.read()
    }

    fn borrow_and_update(&mut self) -> RwLockReadGuard<'_, T> {
        let value = self.channel.value.read();
        self.seen = self.channel.version.load(SeqCst);
        value
    }
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        Self::new(&self.channel, self.seen)
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        self.channel.receivers.fetch_sub(1, SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use openraft_rt::testing::Suite;

    use super::*;

    /// The suite's other tests are for the parts that Tokio provides, and some measure time.
    #[tokio::test]
    async fn the_watch_channel_passes_the_suite_of_openraft() {
        type Tests = Suite<Runtime>;
        Tests::test_watch_init_value().await;
        Tests::test_watch_overwrite_init_value().await;
        Tests::test_watch_send_error_no_receiver().await;
        Tests::test_watch_send_if_modified().await;
        Tests::test_watch_wait_until_ge().await;
        Tests::test_watch_wait_until().await;
        Tests::test_watch_changed_marks_as_seen().await;
        Tests::test_watch_borrow_and_update_marks_seen().await;
        Tests::test_watch_changed_returns_immediately_when_unseen().await;
        Tests::test_watch_changed_reports_final_value_before_close().await;
        Tests::test_watch_multiple_borrow_then_changed().await;
        Tests::test_watch_wait_loop_pattern().await;
        Tests::test_watch_multiple_receivers().await;
        Tests::test_watch_subscribe().await;
        Tests::test_watch_send_if_different().await;
        Tests::test_watch_send_if_greater().await;
    }

    #[test]
    fn no_change_is_missed_between_two_threads() {
        const LAST: u32 = 20_000;
        let ((ping, mut pinged), (pong, mut ponged)) = (Runtime::channel(0), Runtime::channel(0));
        let mut runtime = Runtime::new(1);
        let played = runtime.block_on(async {
            tokio::spawn(async move {
                while pinged.changed().await.is_ok() {
                    pong.send(*pinged.borrow_and_update()).unwrap();
                }
            });
            let play = async {
                for number in 1..=LAST {
                    ping.send(number).unwrap();
                    ponged.changed().await.unwrap();
                    assert_eq!(*ponged.borrow_and_update(), number);
                }
                drop(ping);
                ponged.changed().await
            };
            tokio::time::timeout(Duration::from_secs(120), play).await
        });
        assert_eq!(played, Ok(Err(RecvError(()))));
    }
}
