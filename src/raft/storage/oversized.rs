//! Keeps a node within its memory limit beside values that were written under a higher one.
//!
//! The reserve of every node has room for one copy of the largest value, but not for several. So a
//! step that is larger than this node's limit admits waits until the memory is free. If it does not
//! become free, the step fails before it allocates. Nothing here affects other steps.

use std::{io, time::Duration};

use tokio::time::Instant;

use crate::{
    memory,
    state::{LARGEST_VALUE_BYTES, ValueLimit},
};

const MIB: u64 = 1 << 20;
/// In this time, clients give way and the allocator returns its free pages.
const PATIENCE: Duration = Duration::from_secs(5);
/// Beside a snapshot, a step also copies the frozen pieces of its command, and then moves them.
const COPIES_BESIDE_SNAPSHOT: u64 = 3;

/// The limit for values that this node's memory allows.
pub(super) fn own_limit() -> ValueLimit {
    ValueLimit::of_memory(memory::watermarks().map_or(0, |marks| marks.limit))
}

/// Whether a step that allocates so many bytes needs [`wait_for_room`].
pub(super) fn is_oversized(bytes: u64) -> bool {
    bytes > own_limit().message_bytes() as u64
}

/// Blocks the thread until an oversized step may allocate so many bytes.
///
/// # Errors
/// Of the kind `OutOfMemory`, with the memory limit that this node needs.
pub(in crate::raft) fn wait_for_room(
    bytes: u64,
    is_writing_snapshot: impl Fn() -> bool,
) -> io::Result<()> {
    let Some(marks) = memory::watermarks().filter(|_| is_oversized(bytes)) else { return Ok(()) };
    memory::return_large_blocks_at_once();
    let beside_snapshot = COPIES_BESIDE_SNAPSHOT * bytes + LARGEST_VALUE_BYTES as u64;
    while is_writing_snapshot() && !memory::has_room_for(beside_snapshot) {
        std::thread::sleep(memory::POLL);
    }
    let begun = Instant::now();
    while !memory::has_room_for(bytes) {
        if begun.elapsed() > PATIENCE {
            let needed = (memory::usage().resident + bytes) * 3 / 2;
            let message = format!(
                "values that were written under a higher limit do not fit into the memory limit of \
                 {}Mi; start this node with that limit, or about {}Mi, and then follow \"Lower the \
                 memory limit\" in docs/sizing.md",
                marks.limit / MIB,
                needed / MIB
            );
            return Err(io::Error::new(io::ErrorKind::OutOfMemory, message));
        }
        memory::promise(bytes);
        std::thread::sleep(memory::POLL);
    }
    Ok(())
}
