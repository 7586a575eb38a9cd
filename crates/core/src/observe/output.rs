//! Output that never blocks its callers, because a thread of its own writes it. The log uses it for
//! standard error.
//!
//! Writing to a full pipe, a hung log driver or a terminal after Ctrl-S blocks until the output is
//! read. A node must go on meanwhile, and SIGTERM must end it. So the node's threads only append to
//! a bounded buffer, and drop each text that does not fit.

use std::{
    io::{self, ErrorKind, Write},
    mem,
    sync::Arc,
    thread,
    time::Duration,
};

use parking_lot::{Condvar, Mutex, MutexGuard};
use prometheus_client::metrics::counter::Counter;

/// The most bytes that wait for a reader.
const BUFFER_BYTES: usize = 1024 * 1024;
/// The pause before another attempt to write to a full pipe whose owner has made it non-blocking.
const FULL_PAUSE: Duration = Duration::from_millis(10);

/// A handle to the buffer and its writer thread.
#[derive(Debug, Clone)]
pub(super) struct Output {
    shared: Arc<Shared>,
    /// Texts that were dropped.
    pub(super) lost: Counter,
}

#[derive(Debug, Default)]
struct Shared {
    waiting: Mutex<Waiting>,
    changed: Condvar,
}

/// The buffer that the writer thread has not taken yet.
#[derive(Debug, Default)]
struct Waiting {
    text: Vec<u8>,
    /// How many texts were dropped since the last successful write.
    lost: u64,
    /// Whether the thread is writing.
    busy: bool,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock()
    }
}

impl Output {
    /// Starts the thread, which runs as long as the process. It calls `on_loss` with the number of
    /// dropped texts once it can write again.
    ///
    /// # Errors
    /// If the process may have no more threads.
    pub(super) fn start(
        to: impl Write + Send + 'static,
        on_loss: impl Fn(u64) + Send + 'static,
    ) -> io::Result<Self> {
        let output = Self { shared: Arc::default(), lost: Counter::default() };
        let shared = Arc::clone(&output.shared);
        thread::Builder::new().name("output".into()).spawn(move || run(&shared, to, on_loss))?;
        Ok(output)
    }

    /// Adds a text, or drops and counts it.
    pub(super) fn write(&self, text: &[u8]) {
        let mut waiting = self.shared.lock();
        if !waiting.text.is_empty() && waiting.text.len() + text.len() > BUFFER_BYTES {
            waiting.lost += 1;
            self.lost.inc();
            return;
        }
        waiting.text.extend_from_slice(text);
        self.shared.changed.notify_all();
    }

    /// Waits until the buffer is written, for at most `patience`.
    pub(super) fn flush(&self, patience: Duration) {
        let unwritten = |waiting: &mut Waiting| waiting.busy || !waiting.text.is_empty();
        self.shared.changed.wait_while_for(&mut self.shared.lock(), unwritten, patience);
    }
}

/// The writer thread: swaps the buffer for an empty one, and writes it without the lock.
fn run(shared: &Shared, mut to: impl Write, on_loss: impl Fn(u64)) {
    let mut text = Vec::new();
    loop {
        let nothing = |waiting: &mut Waiting| waiting.text.is_empty();
        let mut waiting = shared.lock();
        shared.changed.wait_while(&mut waiting, nothing);
        waiting.busy = true;
        mem::swap(&mut waiting.text, &mut text);
        drop(waiting);

        let written = write_all(&mut to, &text);
        text.clear();
        // A flood must not keep its memory for good.
        text.shrink_to(BUFFER_BYTES / 16);
        // After a failed write, a report of lost texts would be lost too. So the count stays.
        let lost = if written.is_ok() { mem::take(&mut shared.lock().lost) } else { 0 };
        if lost > 0 {
            on_loss(lost);
        }
        shared.lock().busy = false;
        shared.changed.notify_all();
    }
}

/// Like [`Write::write_all`], but also waits for a reader if the file is non-blocking.
fn write_all(to: &mut impl Write, mut text: &[u8]) -> io::Result<()> {
    while !text.is_empty() {
        match to.write(text) {
            Ok(0) => return Err(ErrorKind::WriteZero.into()),
            Ok(written) => text = &text[written..],
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) if error.kind() == ErrorKind::WouldBlock => thread::sleep(FULL_PAUSE),
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::{
        io::{PipeReader, Read, pipe},
        sync::mpsc,
    };

    use super::*;

    const LONG: Duration = Duration::from_secs(60);

    /// Reads until the text ends like this.
    fn read_until(reader: &mut PipeReader, end: &str) -> String {
        let (mut text, mut part) = (Vec::new(), [0; 64 * 1024]);
        while !text.ends_with(end.as_bytes()) {
            let read = reader.read(&mut part).unwrap();
            assert!(read > 0, "{}", String::from_utf8_lossy(&text));
            text.extend_from_slice(&part[..read]);
        }
        String::from_utf8(text).unwrap()
    }

    #[test]
    fn without_a_reader_nobody_waits_and_the_loss_is_told_later() {
        let (mut reader, writer) = pipe().unwrap();
        let (lost, told) = mpsc::channel();
        let output = Output::start(writer, move |count| lost.send(count).unwrap()).unwrap();
        let line = |number: usize| format!("{number:0>1023}\n");
        let count = 4 * BUFFER_BYTES / 1024;
        // A thread that starts late makes room again after the first loss.
        let is_kept = |number: &usize| {
            let before = output.lost.get();
            output.write(line(*number).as_bytes());
            output.lost.get() == before
        };
        let kept: Vec<_> = (0..count).filter(is_kept).map(line).collect();
        output.flush(Duration::from_millis(1));
        let mut dropped = output.lost.get();
        assert!((1..count as u64).contains(&dropped), "{dropped} of {count}");

        let text = read_until(&mut reader, kept.last().unwrap());
        assert_eq!(text, kept.concat(), "the other lines are whole");
        while dropped > 0 {
            dropped -= told.recv_timeout(LONG).unwrap();
        }
        output.write(b"again\n");
        output.flush(LONG);
        assert_eq!(read_until(&mut reader, "again\n"), "again\n");
    }
}
