//! The time and the memory that a large write needs.

use std::time::Duration;

use tokio::time::sleep;

use crate::{memory, state::MAX_VALUE_BYTES};

/// How much longer a write of `bytes` may take than a small one. That is enough for links of 100
/// Mbit/s, which the write crosses up to five times.
pub fn transfer_time(bytes: usize) -> Duration {
    const BYTES_PER_MS: usize = 2 * 1024;
    Duration::from_millis(if bytes > MAX_VALUE_BYTES { (bytes / BYTES_PER_MS) as u64 } else { 0 })
}

/// Waits until this node has so many bytes of memory for a large command.
pub async fn wait_for_memory(bytes: u64) {
    while !memory::has_room_to_write(bytes) {
        memory::return_free_pages();
        sleep(memory::POLL).await;
    }
}
