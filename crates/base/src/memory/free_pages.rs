//! Makes jemalloc return free pages to the system sooner than its background thread would.
//!
//! jemalloc keeps freed pages for half a second, in which apply can replace most of the data. So
//! near its limit, a node returns them before each log entry.

use std::sync::Once;

use parking_lot::Mutex;
use tikv_jemalloc_ctl::{Access, AsName, Result, opt};

/// Held while decay times change, because `purge` restores them.
static DECAY: Mutex<()> = Mutex::new(());

/// From now on, a freed block of 8 MiB or more does not stay resident for reuse. That makes the
/// next allocation of that size slower.
pub fn return_large_blocks_at_once() {
    static ONCE: Once = Once::new();
    // It fails only if an operator has turned off the arena of these blocks.
    ONCE.call_once(|| _ = end_decay());
}

/// The setting for how long an arena keeps free pages. With 0, it returns them all at once.
fn decay_time(arena: u32) -> String {
    format!("arena.{arena}.dirty_decay_ms\0")
}

/// Sets the decay time of jemalloc's arena for oversized blocks to 0. The index of that arena is
/// `narenas`, after the usual arenas.
fn end_decay() -> Result<()> {
    let least: usize = b"opt.oversize_threshold\0".name().read()?;
    // The arena exists only after its first allocation.
    let _first = std::hint::black_box(Vec::<u8>::with_capacity(least));
    let _changing = DECAY.lock();
    decay_time(opt::narenas::read()?).as_bytes().name().write(0_isize)
}

/// Returns the free pages of all arenas. jemalloc's own call for that needs unsafe code.
pub(super) fn purge() {
    let _changing = DECAY.lock();
    for key in (0..=opt::narenas::read().unwrap_or(0)).map(decay_time) {
        let setting = key.as_bytes().name();
        // An unused arena has no setting.
        if let Ok(before) = Access::<isize>::read(setting) {
            let _ = setting.write(0_isize).and_then(|()| setting.write(before));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_allocator_has_an_arena_for_large_blocks() {
        end_decay().unwrap();
    }

    #[test]
    fn a_purge_keeps_the_decay_time() {
        let read = || -> isize { decay_time(0).as_bytes().name().read().unwrap() };
        let before = read();
        purge();
        assert!(before > 0 && read() == before, "{before}, {}", read());
    }
}
