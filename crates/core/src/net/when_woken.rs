//! A future that is polled only after its own waker was called.
//!
//! `select!` polls all of its branches whenever one is woken. A connection waits for several rare
//! events beside its requests, and each poll of a cancellation token takes two locks.

use std::{
    future::poll_fn,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Wake, Waker},
};

use futures::FutureExt;

/// Wakes a task, and notes that it has.
struct Signal {
    is_woken: AtomicBool,
    task: Waker,
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Ordering::Release);
        self.task.wake_by_ref();
    }
}

/// The output of a future that is rarely ready. The caller pins it, or it would be stored twice.
pub(super) fn when_woken<F: Future + Unpin>(mut future: F) -> impl Future<Output = F::Output> {
    let mut last = None::<Arc<Signal>>;
    poll_fn(move |context| {
        let still_waits = |signal: &Signal| {
            !signal.is_woken.load(Ordering::Acquire) && signal.task.will_wake(context.waker())
        };
        if last.as_deref().is_some_and(still_waits) {
            return Poll::Pending;
        }
        let signal = Signal { is_woken: false.into(), task: context.waker().clone() };
        let waker = Waker::from(Arc::clone(last.insert(signal.into())));
        future.poll_unpin(&mut Context::from_waker(&waker))
    })
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn it_is_polled_only_for_its_own_event_or_a_new_task() {
        let ((sender, mut event), polls) = (oneshot::channel(), Arc::new(AtomicUsize::new(0)));
        let counted = Arc::clone(&polls);
        let mut waiting = Box::pin(when_woken(poll_fn(move |context| {
            counted.fetch_add(1, Ordering::Relaxed);
            event.poll_unpin(context)
        })));
        waiting = tokio::spawn(async {
            for _ in 0..10 {
                assert!(futures::poll!(&mut waiting).is_pending());
            }
            [waiting]
        })
        .map(|moved| moved.map(|[waiting]| waiting).unwrap())
        .await;
        assert_eq!(polls.load(Ordering::Relaxed), 1);
        let other_task = tokio::spawn(waiting);
        while polls.load(Ordering::Relaxed) < 2 {
            tokio::task::yield_now().await;
        }
        sender.send(7).unwrap();
        assert_eq!(other_task.await.unwrap(), Ok(7));
    }
}
