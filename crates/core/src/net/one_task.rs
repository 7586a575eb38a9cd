//! Answers the requests of an HTTP/2 connection in the task of that connection.
//!
//! # Purpose
//! hyper hands each request to an executor, which usually spawns a task. Most of Larder's answers
//! take less time than such a task and its wake-ups. So a connection and all its answers are one
//! task here: it reads every request that has arrived, answers them, and writes the answers at
//! once.
//!
//! # Flow
//! The task has two *parts*, each with a waker of its own: the connection, and the futures that
//! answer its requests. A wake-up marks its part as *due*. Each *round* polls the parts that are
//! due.
//!
//! # Invariants
//! - Only an outside event wakes the task. If one part wakes the other, the next round polls that
//!   part before the task sleeps.
//! - The answers of a connection end with it. A panic ends only the answer in which it happens.

use std::{
    cell::RefCell,
    panic::AssertUnwindSafe,
    pin::Pin,
    sync::{
        Arc,
        atomic::{
            AtomicU8,
            Ordering::{AcqRel, Relaxed},
        },
    },
    task::{Context, Poll, Wake, Waker},
};

use futures::{FutureExt, StreamExt, stream::FuturesUnordered, task::AtomicWaker};
use hyper::rt::Executor;

/// The most rounds in one poll of the task. Then the task yields to other tasks.
const MAX_ROUNDS: usize = 4;
/// The most answers that are finished in a round. They are written before the next ones, so a
/// client that sends many requests at once delays others only for a moment.
const MAX_ANSWERS: usize = 32;

/// The future that handles one request and sends its response.
type Answer = Pin<Box<dyn Future<Output = ()> + Send>>;

thread_local! {
    /// The answers that began during the present poll of a connection on this thread.
    static BEGUN: RefCell<Vec<Answer>> = const { RefCell::new(Vec::new()) };
}

/// An executor that spawns nothing: it hands each answer to the `OneTask` that is polling the
/// connection. Only ports of this module use it.
#[derive(Debug, Clone, Copy)]
pub struct InPlace;

impl<F> Executor<F> for InPlace
where
    F: Future<Output = ()> + Send + 'static,
{
    fn execute(&self, answer: F) {
        let answer = AssertUnwindSafe(answer).catch_unwind().map(drop);
        BEGUN.with_borrow_mut(|begun| begun.push(Box::pin(answer)));
    }
}

/// A connection with its answers. The connection must use [`InPlace`].
pub struct OneTask<C> {
    connection: C,
    answers: FuturesUnordered<Answer>,
    due: Arc<Due>,
    wakes_connection: Waker,
    wakes_answers: Waker,
}

/// The parts that the task must poll, and the task's waker.
struct Due {
    /// [`CONNECTION`], [`ANSWERS`] and [`RUNNING`].
    parts: AtomicU8,
    task: AtomicWaker,
}

/// The connection must be polled.
const CONNECTION: u8 = 1;
/// Answers must be polled.
const ANSWERS: u8 = 2;
/// The task is running. It looks for due parts before it sleeps, so nobody needs to wake it.
const RUNNING: u8 = 4;

/// Makes a part due.
struct PartWaker<const PART: u8>(Arc<Due>);

impl<const PART: u8> Wake for PartWaker<PART> {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        // With any bit set, the task is running or has been woken already.
        if self.0.parts.fetch_or(PART, AcqRel) == 0 {
            self.0.task.wake();
        }
    }
}

impl<C: Unpin> OneTask<C> {
    pub fn new(connection: C) -> Self {
        let due = Arc::new(Due { parts: AtomicU8::new(CONNECTION), task: AtomicWaker::new() });
        Self {
            connection,
            answers: FuturesUnordered::new(),
            wakes_connection: Arc::new(PartWaker::<CONNECTION>(Arc::clone(&due))).into(),
            wakes_answers: Arc::new(PartWaker::<ANSWERS>(Arc::clone(&due))).into(),
            due,
        }
    }

    /// The connection, to change it. It is polled afterwards.
    pub fn connection(self: Pin<&mut Self>) -> Pin<&mut C> {
        self.due.parts.fetch_or(CONNECTION, AcqRel);
        Pin::new(&mut self.get_mut().connection)
    }
}

impl<C: Future + Unpin> Future for OneTask<C> {
    type Output = C::Output;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<C::Output> {
        let this = self.get_mut();
        let parts = &this.due.parts;
        this.due.task.register(cx.waker());
        for _ in 0..MAX_ROUNDS {
            let mut due = parts.swap(RUNNING, AcqRel);
            if due & CONNECTION != 0 {
                let mut cx = Context::from_waker(&this.wakes_connection);
                let ended = this.connection.poll_unpin(&mut cx);
                let begun = BEGUN.take();
                if ended.is_ready() {
                    return ended;
                }
                if !begun.is_empty() {
                    this.answers.extend(begun);
                    due |= ANSWERS;
                }
            }
            if due & ANSWERS != 0 {
                let mut cx = Context::from_waker(&this.wakes_answers);
                let mut finish = || this.answers.poll_next_unpin(&mut cx) == Poll::Ready(Some(()));
                // At the limit, more answers may be ready, so they stay due.
                if (0..MAX_ANSWERS).all(|_| finish()) {
                    parts.fetch_or(ANSWERS, AcqRel);
                }
            }
            // Sleep only if no part became due during this round.
            if parts.compare_exchange(RUNNING, 0, AcqRel, Relaxed).is_ok() {
                return Poll::Pending;
            }
        }
        // Work remains after the last round: yield, and ask to be polled again.
        parts.fetch_and(!RUNNING, AcqRel);
        cx.waker().wake_by_ref();
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use std::{convert::Infallible, future::poll_fn, sync::atomic::AtomicUsize, time::Duration};

    use futures::future::join_all;
    use hyper::{Request, Response, client, server::conn::http2, service::service_fn};
    use hyper_util::rt::{TokioExecutor, TokioIo};
    use tokio::task;

    use super::*;

    /// Sends many requests at once. Each goes through `answer` with its number. Returns the status
    /// codes, and 0 for a request without an answer.
    async fn ask<F>(requests: u16, answer: impl Fn(u16) -> F + Clone + Send + 'static) -> Vec<u16>
    where
        F: Future<Output = u16> + Send + 'static,
    {
        let (client, server) = tokio::io::duplex(64 * 1024);
        let service = service_fn(move |request: Request<_>| {
            let _: &hyper::body::Incoming = request.body();
            let number = request.uri().path()[1..].parse().expect("a number");
            let answer = answer(number);
            async move {
                let mut response = Response::new(String::new());
                *response.status_mut() = answer.await.try_into().expect("a status code");
                Ok::<_, Infallible>(response)
            }
        });
        let mut http = http2::Builder::new(InPlace);
        http.max_concurrent_streams(None);
        let serving = http.serve_connection(TokioIo::new(server), service);
        let server = task::spawn(OneTask::new(serving));
        let (sender, connection) =
            client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(client))
                .await
                .expect("the server answers");
        task::spawn(connection);
        let answers = (0..requests).map(|number| {
            let request = Request::get(format!("http://larder/{number}")).body(String::new());
            let answer = sender.clone().send_request(request.expect("a valid request"));
            answer.map(|answer| answer.map_or(0, |answer| answer.status().as_u16()))
        });
        let answers = join_all(answers).await;
        drop(sender);
        server.await.expect("no panic").expect("an orderly end");
        answers
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn answers_that_wait_for_other_threads_share_the_task_of_their_connection() {
        for _ in 0..20 {
            let tasks = Arc::new(parking_lot::Mutex::new(std::collections::BTreeSet::new()));
            let seen = Arc::clone(&tasks);
            let answers = ask(500, move |number| {
                let seen = Arc::clone(&seen);
                async move {
                    for _ in 0..number % 7 {
                        task::spawn(task::yield_now()).await.expect("no panic");
                        seen.lock().insert(task::id().to_string());
                    }
                    200 + number % 3
                }
            });
            let answers = tokio::time::timeout(Duration::from_secs(60), answers).await;
            let expected: Vec<u16> = (0..500).map(|number| 200 + number % 3).collect();
            assert_eq!(answers.expect("no wake-up is lost"), expected);
            assert_eq!(tasks.lock().len(), 1);
        }
    }

    #[tokio::test]
    async fn a_thousand_answers_at_once_let_other_tasks_take_turns() {
        let answered = Arc::new(AtomicUsize::new(0));
        let (arrived, seen) = (Arc::new(AtomicUsize::new(0)), Arc::clone(&answered));
        let (open, gate) = futures::channel::oneshot::channel::<()>();
        let (open, gate) = (Arc::new(parking_lot::Mutex::new(Some(open))), gate.shared());
        let other = task::spawn(async move {
            let (mut most, mut before) = (0, 0);
            while before < 1000 {
                let mut waited = false;
                poll_fn(|cx| {
                    cx.waker().wake_by_ref();
                    if std::mem::replace(&mut waited, true) {
                        Poll::Ready(())
                    } else {
                        Poll::Pending
                    }
                })
                .await;
                let now = seen.load(Relaxed);
                (most, before) = (most.max(now - before), now);
            }
            most
        });
        let answers = ask(1000, move |_| {
            let (answered, gate) = (Arc::clone(&answered), gate.clone());
            if arrived.fetch_add(1, Relaxed) == 999 {
                drop(open.lock().take());
            }
            async move {
                let _ = gate.await;
                answered.fetch_add(1, Relaxed);
                200
            }
        });
        assert_eq!(answers.await, [200; 1000]);
        let most = other.await.expect("no panic");
        assert!(most <= MAX_ROUNDS * MAX_ANSWERS, "{most} answers in one poll");
    }

    #[tokio::test]
    async fn a_panic_ends_only_its_own_answer() {
        let answers = ask(10, |number| async move {
            assert!(number != 3, "this answer panics");
            200
        });
        assert_eq!(answers.await, [200, 200, 200, 0, 200, 200, 200, 200, 200, 200]);
    }
}
