//! The event loop of a node: one thread that serves clients and Raft, and protects Raft from them.
//!
//! # Purpose
//! A request passes through several small tasks: its connection, the proposer, openraft, and the
//! connections to other nodes. Waking another thread costs more than any of them, so they share one
//! thread. The *pool* is the runtime that started the node. It has a thread for each CPU of the
//! cgroup's quota, and takes what the loop must not do.
//!
//! # Flow
//! Each task that works for clients is a `guest` of the loop. Between two polls it can move to the
//! pool and back, while the loop goes on watching its socket. `load` decides when guests leave.
//! Tasks that send batches first `gather` the requests that have arrived.
//!
//! Code that blocks, or runs for long, calls [`blocking`]. It keeps its thread, and the loop
//! continues on another one. That is why the loop is a multi-thread runtime with one worker: a
//! `current_thread` runtime cannot change its thread, so each such place would need an `await`.
//!
//! # Invariants
//! - Raft waits for guests at most for one iteration of `load`, and one more poll. A lock that is
//!   held across [`blocking`] is a [`LongMutex`].
//! - A guest is polled in the context of the pool, which gets its timers and whatever it spawns.
//!   Only [`spawn`] puts a task on the loop, as another guest. So no work of a client becomes a
//!   task of the loop that cannot leave.
//! - Nothing here has a timer, and a request that stays on the loop wakes no other thread.

mod gather;
mod guest;
mod load;
mod lock;
#[cfg(test)]
mod tests;

use std::{
    cell::OnceCell, future::poll_fn, io, net::SocketAddr, sync::Arc, thread::available_parallelism,
};

use futures::FutureExt;
use tokio::{
    net::{TcpListener, TcpStream},
    runtime::{Builder, Handle, Runtime, RuntimeFlavor},
    task::{AbortHandle, JoinSet, block_in_place},
};

pub use self::{
    gather::{gather_reads, gather_writes},
    guest::on_pool,
    lock::{LongMutex, lock},
};
use self::{guest::Guest, load::Load};

thread_local! {
    /// The loop that has started this thread.
    static OWNER: OnceCell<EventLoop> = const { OnceCell::new() };
}

/// A node's loop and its pool. Clones share them.
#[derive(Debug, Clone)]
pub struct EventLoop {
    own: Handle,
    pool: Handle,
    load: Arc<Load>,
}

impl EventLoop {
    /// Starts a loop whose pool is the current runtime. The loop ends with the returned runtime.
    ///
    /// # Errors
    /// If the process may have no more threads or files.
    pub fn start() -> io::Result<(Self, Runtime)> {
        Self::with_cpus(available_parallelism().map_or(1, usize::from))
    }

    fn with_cpus(cpus: usize) -> io::Result<(Self, Runtime)> {
        let (pool, load) = (Handle::current(), Arc::new(Load::new(cpus)));
        let (of_threads, parking) = ((pool.clone(), Arc::clone(&load)), Arc::clone(&load));
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("loop")
            .enable_all()
            .on_thread_start(move || {
                let (pool, load) = of_threads.clone();
                OWNER.with(|owner| drop(owner.set(Self { own: Handle::current(), pool, load })));
            })
            .on_thread_park(move || parking.end_iteration())
            .build()?;
        Ok((Self { own: runtime.handle().clone(), pool, load }, runtime))
    }

    /// Accepts a connection whose socket the loop watches, whichever thread serves it.
    ///
    /// # Errors
    /// As [`TcpListener::accept`].
    pub async fn accept(&self, listener: &TcpListener) -> io::Result<(TcpStream, SocketAddr)> {
        poll_fn(|context| {
            let _own = self.own.enter();
            listener.poll_accept(context)
        })
        .await
    }

    /// Runs work of clients as a guest: on the loop while that does no harm, and else on the pool.
    /// Aborting its task ends the work on either side.
    pub fn host(
        &self,
        tasks: &mut JoinSet<()>,
        work: impl Future<Output = ()> + Send + 'static,
    ) -> AbortHandle {
        tasks.spawn_on(Guest::new(self.clone(), work.boxed()).run(), &self.own)
    }
}

/// Spawns work of clients near its caller: as a guest if the caller is on a loop.
pub fn spawn(work: impl Future<Output = ()> + Send + 'static) {
    let work = work.boxed();
    OWNER.with(|owner| match owner.get() {
        Some(owner) => drop(owner.own.spawn(Guest::new(owner.clone(), work).run())),
        None => drop(tokio::spawn(work)),
    });
}

/// Whether this thread belongs to a loop.
pub fn is_on_loop() -> bool {
    OWNER.with(|owner| owner.get().is_some())
}

/// Runs `work`, which blocks or takes long, while another thread takes over the tasks of this one.
/// A guest that does this moves to the pool afterwards.
pub fn blocking<T>(work: impl FnOnce() -> T) -> T {
    let Ok(current) = Handle::try_current() else { return work() };
    if let Some(EventLoop { own, load, .. }) = OWNER.with(|owner| owner.get().cloned()) {
        load.leave_thread();
        // Tokio takes the next thread from the entered runtime, which for a guest is the pool.
        let _own = own.enter();
        let done = block_in_place(|| {
            let _current = current.enter();
            work()
        });
        guest::must_leave();
        return done;
    }
    match current.runtime_flavor() {
        RuntimeFlavor::MultiThread => block_in_place(work),
        _ => work(),
    }
}

/// As [`blocking`], for work that holds a lock which guests need. They wait for it on the pool.
pub fn blocking_guests<T>(work: impl FnOnce() -> T) -> T {
    let _closed = OWNER.with(|owner| owner.get().map(|owner| owner.load.close()));
    blocking(work)
}
