//! Makes jemalloc return freed blocks of 8 MiB or more to the system at once.

use std::sync::Once;

use tikv_jemalloc_ctl::{Access, AsName, Result, opt};

/// From now on, a freed block of 8 MiB or more does not stay resident for reuse. That makes the
/// next allocation of that size slower.
pub fn return_large_blocks_at_once() {
    static ONCE: Once = Once::new();
    // It fails only if an operator has turned off the arena of these blocks.
    ONCE.call_once(|| _ = end_decay());
}

/// Sets the decay time of jemalloc's arena for oversized blocks to 0. The index of that arena is
/// `narenas`, after the usual arenas.
fn end_decay() -> Result<()> {
    let least: usize = b"opt.oversize_threshold\0".name().read()?;
    // The arena exists only after its first allocation.
    let _first = std::hint::black_box(Vec::<u8>::with_capacity(least));
    let key = format!("arena.{}.dirty_decay_ms\0", opt::narenas::read()?);
    key.as_bytes().name().write(0_isize)
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_allocator_has_an_arena_for_large_blocks() {
        super::end_decay().unwrap();
    }
}
