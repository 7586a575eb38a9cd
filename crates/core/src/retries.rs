//! Lets a protocol refuse the retries of a request, because its client has left.
//!
//! A late retry could overwrite what that client has written since at another node. Only the
//! protocol can tell, and it has the socket. So a retry asks the future that polls it, through a
//! task-local variable. A request without a retry asks nothing.

use std::{
    cell::{Cell, OnceCell},
    future::poll_fn,
    pin::Pin,
};

use tokio::task::yield_now;

use crate::error::{Error, Result};

#[derive(Default)]
struct Question {
    is_asked: Cell<bool>,
    refusal: OnceCell<Box<Error>>,
}

tokio::task_local! {
    static QUESTION: Question;
}

/// Awaits a request. Before each of its retries, `check` may end it with an error.
pub fn checking<T>(
    mut request: Pin<&mut impl Future<Output = T>>,
    mut check: impl FnMut() -> Result<()>,
) -> impl Future<Output = T> {
    let answering = poll_fn(move |cx| {
        let polled = request.as_mut().poll(cx);
        QUESTION.with(|question| {
            if question.is_asked.take()
                && let Err(error) = check()
            {
                question.refusal.get_or_init(|| error.into());
            }
        });
        polled
    });
    QUESTION.scope(Question::default(), answering)
}

/// Asks whether an attempt may begin, after a wait or after one that had no effect. Outside of
/// [`checking`], it may.
pub(crate) async fn may_retry() -> Result<()> {
    if QUESTION.try_with(|question| question.is_asked.set(true)).is_ok() {
        yield_now().await;
    }
    let refusal = QUESTION.try_with(|question| question.refusal.get().cloned());
    refusal.ok().flatten().map_or(Ok(()), |error| Err(*error))
}
