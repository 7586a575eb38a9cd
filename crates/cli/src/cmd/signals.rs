//! Signals that would end this process, and what they do instead.

use std::{fs, future::poll_fn, io, task::Poll};

use rustix::process::Signal;
use tokio::signal::unix::{self, SignalKind, signal};

use super::Failure;

/// The signals that end a process by default, except for those of a crash.
const ENDING: [(Signal, &str); 14] = [
    (Signal::TERM, "SIGTERM"),
    (Signal::INT, "SIGINT"),
    (Signal::QUIT, "SIGQUIT"),
    (Signal::HUP, "SIGHUP"),
    (Signal::USR1, "SIGUSR1"),
    (Signal::USR2, "SIGUSR2"),
    (Signal::ALARM, "SIGALRM"),
    (Signal::VTALARM, "SIGVTALRM"),
    (Signal::PROF, "SIGPROF"),
    (Signal::IO, "SIGIO"),
    (Signal::STKFLT, "SIGSTKFLT"),
    (Signal::POWER, "SIGPWR"),
    (Signal::XCPU, "SIGXCPU"),
    (Signal::XFSZ, "SIGXFSZ"),
];

/// Received signals. From the first call on, they no longer end the process.
pub struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    /// Listens for all signals that would end the process.
    ///
    /// A signal that the process ignores from its start stays ignored, as `nohup` wants. The
    /// exceptions are SIGTERM and SIGINT: scripts start background commands without the latter.
    pub fn ending() -> Result<Self, Failure> {
        let ignored = ignored();
        let wanted = ENDING.map(|(signal, _)| signal).into_iter().filter(|signal| {
            matches!(*signal, Signal::TERM | Signal::INT)
                || ignored & (1 << (signal.as_raw() - 1)) == 0
        });
        Self::of(wanted)
    }

    /// Listens for these signals.
    pub(crate) fn of(signals: impl IntoIterator<Item = Signal>) -> Result<Self, Failure> {
        let listen = |kind: Signal| Ok((kind, signal(SignalKind::from_raw(kind.as_raw()))?));
        let all: io::Result<_> = signals.into_iter().map(listen).collect();
        all.map(Self)
            .map_err(|error| Failure::Io { what: "cannot listen for signals".into(), error })
    }

    /// Waits for the next signal.
    pub async fn next(&mut self) -> Signal {
        poll_fn(|context| {
            let mut all = self.0.iter_mut();
            let came = all
                .find_map(|(kind, signals)| signals.poll_recv(context).is_ready().then_some(*kind));
            came.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}

/// The result of a command that this signal has ended, as a shell reports it.
pub(crate) fn ended_by(signal: i32) -> Failure {
    Failure::Command(u8::try_from(128 + signal).unwrap_or(1))
}

/// The signal's name, as in `kill -l`.
pub fn name(signal: Signal) -> &'static str {
    ENDING.iter().find(|(other, _)| *other == signal).map_or("a signal", |(_, name)| name)
}

/// A bit for each signal that this process ignores. Reading it by a system call would be unsafe.
fn ignored() -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or_default()
}
