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
    /// How many writes the request has made, each with any number of attempts.
    writes: Cell<usize>,
    /// Whether the first write was refused before it began.
    is_cancelled: Cell<bool>,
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

/// Awaits a request. If it `continues` a command, the earlier part counts as a write.
pub fn continuing<F: Future>(
    mut continues: bool,
    mut request: Pin<&mut F>,
) -> impl Future<Output = F::Output> {
    poll_fn(move |cx| {
        if std::mem::take(&mut continues) {
            drop(note_write());
        }
        request.as_mut().poll(cx)
    })
}

/// Counts a write of the present request. Refuses it if the first one could not begin.
pub(crate) fn note_write() -> Result<()> {
    let refusal = QUESTION.try_with(|question| {
        question.writes.update(|count| count + 1);
        question.refusal.get().filter(|_| question.is_cancelled.get()).cloned()
    });
    refusal.ok().flatten().map_or(Ok(()), |error| Err(*error))
}

/// Asks whether a write may begin after a wait. It may if the request has other writes, because a
/// command that has begun is finished.
pub(crate) async fn may_begin() -> Result<()> {
    match QUESTION.try_with(|question| question.writes.get()) {
        Ok(1) => may_retry().await.inspect_err(|_| QUESTION.with(|it| it.is_cancelled.set(true))),
        _ => Ok(()),
    }
}

/// Asks whether another attempt may begin, after one that had no effect. Outside of [`checking`],
/// it may.
pub(crate) async fn may_retry() -> Result<()> {
    if QUESTION.try_with(|question| question.is_asked.set(true)).is_ok() {
        yield_now().await;
    }
    let refusal = QUESTION.try_with(|question| question.refusal.get().cloned());
    refusal.ok().flatten().map_or(Ok(()), |error| Err(*error))
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use super::*;

    #[tokio::test]
    async fn only_a_command_that_has_not_begun_is_refused_after_a_wait() {
        for (continues, writes, is_refused) in
            [(false, 1, true), (false, 2, false), (true, 1, false)]
        {
            let request = pin!(async {
                (0..writes).for_each(|_| note_write().unwrap());
                [may_begin().await.is_err(), note_write().is_err()]
            });
            let request = pin!(continuing(continues, request));
            let refused = checking(request, || Err(Error::Shutdown)).await;
            assert_eq!(refused, [is_refused; 2], "{continues}, {writes}");
        }
    }
}
