//! The display of a long transfer: how much is done, and the time left.
//!
//! On a terminal it is a line that changes. Elsewhere, for example in the log of a job, it is a new
//! line from time to time. With `--output json` there is none, because the result has all
//! information.

use std::{
    fmt::Display,
    io::{self, IsTerminal, Write},
    time::Duration,
};

use tokio::time::Instant;

use super::{Printer, output::count};

/// The time between two lines on a terminal.
const TERMINAL_PERIOD: Duration = Duration::from_millis(100);
/// The time between two lines in a file or a pipe.
const LOG_PERIOD: Duration = Duration::from_secs(30);
/// Returns to the beginning of the line and clears it.
const CLEAR: &str = "\r\x1b[K";
/// Turns the terminal's line wrapping off, so that a long line is truncated.
const WRAP_OFF: &str = "\x1b[?7l";
/// Turns line wrapping on again.
const WRAP_ON: &str = "\x1b[?7h";

/// What the length of a transfer is measured in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unit {
    /// Bytes of the input or the output.
    Bytes,
    /// Keys.
    Keys,
    /// Partitions of a keyspace.
    Partitions,
}

/// The display of one transfer. Dropping it clears the line on a terminal.
#[derive(Debug)]
pub(crate) struct Progress {
    printer: Printer,
    is_terminal: bool,
    unit: Unit,
    total: Option<u64>,
    /// When this run began, and how much earlier runs have transferred.
    begun: (Instant, u64),
    printed: Instant,
}

impl Progress {
    /// Begins the display. `total` is the whole length, if it is known, and `done` is what an
    /// earlier run has transferred.
    pub(crate) fn new(printer: Printer, unit: Unit, total: Option<u64>, done: u64) -> Self {
        let now = Instant::now();
        let is_terminal = !printer.is_json() && io::stderr().is_terminal();
        Self { printer, is_terminal, unit, total, begun: (now, done), printed: now }
    }

    /// Changes the whole length, for a transfer of data that change meanwhile.
    pub(crate) fn set_total(&mut self, total: u64) {
        self.total = Some(total);
    }

    /// Shows the amount `done`, unless the last line is too recent. `details` is a few words, such
    /// as the number of keys.
    pub(crate) fn set(&mut self, done: u64, details: impl Display) {
        let period = if self.is_terminal { TERMINAL_PERIOD } else { LOG_PERIOD };
        if self.printed.elapsed() < period {
            return;
        }
        self.printed = Instant::now();
        let line = self.line(done, &details.to_string());
        if self.is_terminal {
            show(&format!("{CLEAR}{WRAP_OFF}{line}{WRAP_ON}"));
        } else {
            self.printer.note(&line);
        }
    }

    /// Prints a message on a line of its own.
    pub(crate) fn note(&self, message: &str) {
        self.clear();
        self.printer.note(message);
    }

    fn clear(&self) {
        if self.is_terminal {
            show(CLEAR);
        }
    }

    fn line(&self, done: u64, details: &str) -> String {
        let shown = |amount: u64| match self.unit {
            Unit::Bytes => size(amount),
            Unit::Keys => count(amount, "key"),
            Unit::Partitions => count(amount, "partition"),
        };
        let Some(total) = self.total else { return format!("{}, {details}", shown(done)) };
        let (begun, before) = self.begun;
        if done <= before {
            // There is no speed yet.
            return format!("{} of {}, {details}", shown(done), shown(total));
        }
        let share = total.saturating_sub(done) as f64 / (done - before) as f64;
        let left = (begun.elapsed().as_secs_f64() * share).min(1e9) as u64;
        let left = humantime::format_duration(Duration::from_secs(left));
        format!("{} of {}, {details}, {left} left", shown(done), shown(total))
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.clear();
    }
}

fn show(text: &str) {
    let mut out = io::stderr().lock();
    // A closed terminal is no reason to stop.
    let _ = out.write_all(text.as_bytes()).and_then(|()| out.flush());
}

/// Formats a number of bytes: 16 B, 1.25 GiB.
pub(crate) fn size(bytes: u64) -> String {
    let units = ["KiB", "MiB", "GiB", "TiB"];
    let mut amount = bytes as f64 / 1024.0;
    let mut unit = 0;
    while amount >= 1024.0 && unit + 1 < units.len() {
        amount /= 1024.0;
        unit += 1;
    }
    if bytes < 1024 { format!("{bytes} B") } else { format!("{amount:.2} {}", units[unit]) }
}

/// A size for a table. It has no space, so that the columns can be split at spaces.
pub(crate) fn size_cell(bytes: u64) -> String {
    size(bytes).replace(' ', "")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cmd::Output;

    #[tokio::test(start_paused = true)]
    async fn a_line_says_how_much_is_done_and_how_much_is_left() {
        let printer = Printer::new(Output::Json);
        let progress = Progress::new(printer, Unit::Bytes, Some(4096), 1024);
        tokio::time::advance(Duration::from_secs(70)).await;
        assert_eq!(progress.line(2048, "7 keys"), "2.00 KiB of 4.00 KiB, 7 keys, 2m 20s left");
        assert_eq!(progress.line(1024, "0 keys"), "1.00 KiB of 4.00 KiB, 0 keys");
        let progress = Progress::new(printer, Unit::Keys, None, 0);
        assert_eq!(progress.line(1, "3 expired"), "1 key, 3 expired");
    }

    #[test]
    fn sizes_have_a_fitting_unit() {
        let sizes = [0, 1023, 1024, 1_310_720, 5 << 40, u64::MAX].map(size);
        let expected = ["0 B", "1023 B", "1.00 KiB", "1.25 MiB", "5.00 TiB", "16777216.00 TiB"];
        assert_eq!(sizes, expected);
    }
}
