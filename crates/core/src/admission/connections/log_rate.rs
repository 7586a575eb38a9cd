//! Limits log lines that clients can cause as fast as they can connect.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The most lines in each period.
const LINES: u32 = 100;
const PERIOD: Duration = Duration::from_secs(10);

/// The beginning of the present period, its lines, and the lines omitted since the last one.
#[derive(Debug, Default)]
pub(super) struct LogRate(Mutex<(Option<Instant>, u32, u64)>);

impl LogRate {
    /// `None` if a line must be omitted now. Otherwise how many were omitted before it.
    pub(super) fn admit(&self, now: Instant) -> Option<u64> {
        let (begun, lines, omitted) = &mut *self.0.lock();
        if begun.is_none_or(|begun| now >= begun + PERIOD) {
            (*begun, *lines) = (Some(now), 0);
        }
        if *lines == LINES {
            *omitted += 1;
            return None;
        }
        *lines += 1;
        Some(std::mem::take(omitted))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_is_counted_in_the_next_line() {
        let (rate, now) = (LogRate::default(), Instant::now());
        assert_eq!((0..LINES + 7).filter_map(|_| rate.admit(now)).count(), LINES as usize);
        assert_eq!([rate.admit(now + PERIOD), rate.admit(now + PERIOD)], [Some(7), Some(0)]);
    }
}
