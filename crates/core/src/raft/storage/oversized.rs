//! Keeps a node within its memory limit when it must load or apply values that were written under a
//! higher memory limit.
//!
//! A *step* is the apply of one entry, or the decoding of one section of a snapshot. It is
//! *oversized* if it allocates more than the largest message that this node's limit admits. The
//! node's pool holds one copy of the largest value, but not several. So an oversized step waits
//! until its memory is free, or else fails before it allocates. Other steps never wait here.

use std::{io, time::Duration};

use tokio::time::Instant;

use crate::{
    admission::pool,
    memory,
    state::{LARGEST_VALUE_BYTES, ValueLimit},
};

const MIB: u64 = 1 << 20;
/// How long a step waits for memory. In this time, clients release memory and the allocator returns
/// its free pages.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(5);
/// While a snapshot is written, a step needs this multiple of its bytes: it also copies the frozen
/// pieces of its command, and then moves them.
const COPIES_BESIDE_SNAPSHOT: u64 = 3;

/// The limit for values that this node's memory allows.
pub(in crate::raft) fn own_limit() -> ValueLimit {
    ValueLimit::of_memory(memory::watermarks().map_or(0, |marks| marks.limit))
}

/// Whether a step that allocates `bytes` needs [`wait_for_room`].
pub(super) fn is_oversized(bytes: u64) -> bool {
    bytes > own_limit().message_bytes() as u64
}

/// Blocks the thread until a step may allocate `bytes`. Returns at once unless it is oversized.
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
        if begun.elapsed() > MEMORY_TIMEOUT {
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
        // Reserves the memory, so that clients do not take it meanwhile.
        pool::claim(bytes);
        std::thread::sleep(memory::POLL);
    }
    Ok(())
}
