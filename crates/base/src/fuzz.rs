//! What the fuzz targets share. Only tests and `tests/generative/fuzz/run` compile them.
//!
//! Each parser has a [`Harness`] in a file `fuzz.rs` beside it. `fuzzer` lists the harnesses and
//! runs them. A harness repairs the checksums of its format, so that a mutated input reaches the
//! decoder behind them.

use std::{
    fs,
    hint::black_box,
    path::{Path, PathBuf},
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use alloc_tracker::Session;

/// Tests one parser.
pub struct Harness {
    /// Makes valid inputs.
    pub corpus: fn() -> Vec<Vec<u8>>,
    /// Parses an input, and panics at a fault. Returns whether the parser accepted the input.
    pub run: fn(&[u8]) -> bool,
}

/// What any parser may allocate for an error, or for an empty result.
const BASE_BYTES: usize = 4 * 1024;

/// Runs a parser, and panics if it allocates more than `limit` bytes, plus 4 KiB.
///
/// Freed bytes count too, so the limit bounds the peak, and also repeated copies. A growing `Vec`
/// counts up to four times its length.
#[track_caller]
pub fn within<T>(limit: usize, parse: impl FnOnce() -> T) -> T {
    let (limit, session) = (limit + BASE_BYTES, Session::new().no_stdout().no_file());
    let span = session.operation("").measure_thread().iterations(1);
    let parsed = parse();
    drop(span);
    let report = session.to_report();
    let allocated: u64 = report.operations().map(|(_, span)| span.total_bytes_allocated()).sum();
    let allocated = allocated as usize;
    assert!(allocated <= limit, "the parser allocated {allocated} bytes; its limit is {limit}");
    // libFuzzer counts these rounds as coverage, so it keeps inputs that come closer to the limit.
    for round in 0..128 * allocated / limit {
        black_box(round);
    }
    parsed
}

/// Takes the first bytes of an input. Missing bytes are zeros.
pub fn take<const N: usize>(input: &mut &[u8]) -> [u8; N] {
    let (taken, rest) = input.split_at(input.len().min(N));
    *input = rest;
    let mut array = [0; N];
    array[..taken.len()].copy_from_slice(taken);
    array
}

/// Separates the pieces of an input. Lengths would break whenever a mutation inserts a byte.
const SEPARATOR: &[u8] = b"\xfa\xce\xd0";
/// The most pieces of an input. Others are ignored.
const MAX_PIECES: usize = 64;

/// The pieces of an input: the records, sections or arguments that the harness makes of it.
pub fn pieces(mut input: &[u8]) -> Vec<&[u8]> {
    let mut pieces = Vec::new();
    while let Some(end) = input.windows(SEPARATOR.len()).position(|bytes| bytes == SEPARATOR) {
        pieces.push(&input[..end]);
        input = &input[end + SEPARATOR.len()..];
    }
    pieces.push(input);
    pieces.truncate(MAX_PIECES);
    pieces
}

/// The input with these pieces.
pub fn join(pieces: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Vec<u8> {
    let pieces: Vec<_> = pieces.into_iter().map(|piece| piece.as_ref().to_vec()).collect();
    pieces.join(SEPARATOR)
}

/// The size of the chunks in which a stream arrives, chosen by a byte of the input. A long stream
/// has at most 256 chunks, because parsers search an incomplete line again after each.
pub fn chunk_bytes(choice: u8, stream: &[u8]) -> usize {
    1 + usize::from(choice) + stream.len() / 256
}

/// An empty directory, which is removed when it is dropped.
pub struct TempDir(pub PathBuf);

impl TempDir {
    /// Prefers a file system in memory, where a sync takes no time.
    pub fn create() -> Self {
        static COUNT: AtomicU64 = AtomicU64::new(0);
        let name = format!("larder-fuzz-{}-{}", std::process::id(), COUNT.fetch_add(1, Relaxed));
        let paths = [Path::new("/dev/shm").join(&name), std::env::temp_dir().join(&name)];
        let created = paths.into_iter().find(|path| fs::create_dir(path).is_ok());
        Self(created.expect("a temporary directory can be created"))
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        drop(fs::remove_dir_all(&self.0));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic(expected = "its limit is")]
    fn the_memory_limit_counts_what_a_parser_has_freed() {
        within(1000, || drop(black_box(vec![1_u8; 100_000])));
    }
}
