//! [`Finishing`]: work that must reach its end, even if its caller stops waiting.

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use futures::{FutureExt, future::BoxFuture};
use tokio::runtime::Handle;

/// A future that finishes in a new task if it is dropped, which then drops its result. Until then,
/// it costs no task.
pub struct Finishing<T: 'static>(Option<BoxFuture<'static, T>>);

impl<T> Finishing<T> {
    /// Wraps the work.
    pub fn new(work: impl Future<Output = T> + Send + 'static) -> Self {
        Self(Some(work.boxed()))
    }
}

impl<T> Future for Finishing<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        // Taken during the poll, so that work that panics is not polled again.
        let Some(mut work) = self.0.take() else { return Poll::Pending };
        let polled = work.poll_unpin(cx);
        self.0 = polled.is_pending().then_some(work);
        polled
    }
}

impl<T> Drop for Finishing<T> {
    fn drop(&mut self) {
        if let (Some(work), Ok(runtime)) = (self.0.take(), Handle::try_current()) {
            runtime.spawn(work.map(drop));
        }
    }
}
