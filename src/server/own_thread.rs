//! The runtimes that a node owns: its [event loop](crate::admission::event_loop), and a thread for
//! probes, which answers even if the loop does not.

use tokio::{
    net::TcpListener,
    runtime::{Builder, Handle, Runtime},
};

use crate::{
    admission::EventLoop,
    error::{Error, Result},
};

/// A runtime with one thread. Ends with its owner, without waiting for tasks.
pub(super) struct OwnThread {
    handle: Handle,
    /// `None` only while it is dropped.
    runtime: Option<Runtime>,
}

impl OwnThread {
    /// Starts a thread with this name.
    ///
    /// # Errors
    /// `Unavailable` if the process may have no more threads.
    pub(super) fn start(name: &str) -> Result<Self> {
        // A `current_thread` runtime would need a thread that drives it.
        let runtime =
            Builder::new_multi_thread().worker_threads(1).thread_name(name).enable_all().build();
        runtime.map(Self::of).map_err(|error| cannot_start(name, &error))
    }

    /// Starts an event loop, whose pool is the current runtime.
    ///
    /// # Errors
    /// As [`Self::start`].
    pub(super) fn start_loop() -> Result<(Self, EventLoop)> {
        let (event_loop, runtime) =
            EventLoop::start().map_err(|error| cannot_start("loop", &error))?;
        Ok((Self::of(runtime), event_loop))
    }

    fn of(runtime: Runtime) -> Self {
        Self { handle: runtime.handle().clone(), runtime: Some(runtime) }
    }

    /// Where the tasks of this thread are spawned.
    pub(super) fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Makes this thread notice new connections. Otherwise they wait for the runtime that bound the
    /// socket.
    ///
    /// # Errors
    /// `Unavailable` if the socket cannot be watched.
    pub(super) fn adopt(&self, listener: TcpListener) -> Result<TcpListener> {
        let _context = self.handle.enter();
        let adopted = listener.into_std().and_then(TcpListener::from_std);
        adopted.map_err(|error| Error::Unavailable(format!("cannot watch a socket: {error}")))
    }
}

fn cannot_start(name: &str, error: &std::io::Error) -> Error {
    Error::Unavailable(format!(
        "cannot start the thread {name:?}: {error}; raise the limit on threads"
    ))
}

impl Drop for OwnThread {
    fn drop(&mut self) {
        // A runtime that waits for its tasks must not be dropped by a task.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{io::Read, net::TcpStream, sync::mpsc, time::Duration};

    use tokio::io::AsyncWriteExt;

    use super::*;

    #[test]
    fn a_port_answers_while_the_threads_of_clients_are_busy() {
        let clients = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let listener = clients.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let address = listener.local_addr().unwrap();
        let probes = OwnThread::start("probes").unwrap();
        let listener = probes.adopt(listener).unwrap();
        let (free, busy) = mpsc::channel::<()>();
        let (begun, has_begun) = mpsc::channel();
        clients.spawn(async move {
            begun.send(()).unwrap();
            let _ = busy.recv();
        });
        has_begun.recv().unwrap();
        probes.handle().spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.write_all(b"ok").await.unwrap();
        });
        let mut stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        assert_eq!(answer, "ok");
        drop(free);
    }
}
