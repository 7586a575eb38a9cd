//! The time that a large write needs.

use std::time::Duration;

use crate::state::MAX_VALUE_BYTES;

/// How much longer a write of `bytes` may take than a small one. That is enough for links of 100
/// Mbit/s, which the write crosses up to five times.
pub fn transfer_time(bytes: usize) -> Duration {
    const BYTES_PER_MS: usize = 2 * 1024;
    Duration::from_millis(if bytes > MAX_VALUE_BYTES { (bytes / BYTES_PER_MS) as u64 } else { 0 })
}
