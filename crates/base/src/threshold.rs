//! Internal thresholds, which tests shrink so that tiny data take the slow paths.
//!
//! A threshold decides how a node does its work: when it splits, defers or restarts a request. It
//! never changes a result, so a documented limit or a rule of the replicated state is no threshold.
//!
//! A build with debug assertions has the hidden flag `serve --threshold-seed N`. Seed 0 gives each
//! threshold its least value, and any other seed shrinks about half of them. In a release build,
//! [`Threshold::get`] is a constant.
//!
//! The slow path of each threshold says that it was reached, by [`Threshold::reached_if`] or
//! [`Threshold::note_if`]. `tests/quick/layers.rs` checks that it does, and the simulation counts
//! it.

use std::{
    collections::BTreeSet,
    fs::File,
    io::Write,
    path::{Path, PathBuf},
    sync::OnceLock,
};

use parking_lot::Mutex;

/// Declares a [`Threshold`] with its value, and the least value with which Larder is still correct.
///
/// ```text
/// threshold! {
///     /// The most steps of short work.
///     const SHORT_STEPS = 4 * 1024, at least 1;
/// }
/// ```
#[macro_export]
macro_rules! threshold {
    ($($(#[$doc:meta])* $vis:vis const $name:ident = $value:expr, at least $least:expr;)+) => {$(
        $(#[$doc])*
        $vis const $name: $crate::threshold::Threshold = $crate::threshold::Threshold::new(
            concat!(module_path!(), "::", stringify!($name)),
            $value,
            $least,
        );
    )+};
}

static SEED: OnceLock<u64> = OnceLock::new();

/// Shrinks the thresholds of this process, for good.
pub fn shrink(seed: u64) {
    // Only the start of a node sets a seed.
    let _ = SEED.set(seed);
}

static REPORT: OnceLock<PathBuf> = OnceLock::new();
static REPORTED: Mutex<BTreeSet<u64>> = Mutex::new(BTreeSet::new());

/// Appends the name of each threshold to this file, when this process first takes its slow path.
pub fn report_to(path: impl Into<PathBuf>) {
    // Only the start of a node sets a file.
    let _ = REPORT.set(path.into());
}

/// A size or a count at which a node takes a slower path.
#[derive(Debug, Clone, Copy)]
pub struct Threshold {
    name: &'static str,
    /// A hash of the name, so that a new threshold does not change what a seed does to the others.
    id: u64,
    value: usize,
    least: usize,
}

impl Threshold {
    /// Only for the macro.
    ///
    /// # Panics
    /// At compile time, if `least` exceeds `value`.
    #[doc(hidden)]
    pub const fn new(name: &'static str, value: usize, least: usize) -> Self {
        assert!(least <= value, "the least value of a threshold exceeds its value");
        let (mut id, mut rest) = (0, name.as_bytes());
        while let [byte, later @ ..] = rest {
            (id, rest) = (mix(id ^ *byte as u64), later);
        }
        Self { name, id, value, least }
    }

    /// The value in this process.
    #[inline]
    pub fn get(self) -> usize {
        if cfg!(debug_assertions)
            && let Some(seed) = SEED.get()
        {
            return self.shrunk(*seed);
        }
        self.value
    }

    /// Returns `is_reached`, the condition of the slow path, and notes if it holds.
    #[inline]
    #[must_use]
    pub fn reached_if(self, is_reached: bool) -> bool {
        self.note_if(|| is_reached);
        is_reached
    }

    /// Notes that the slow path was reached, if so. Only the simulation calls `is_reached`.
    #[inline]
    pub fn note_if(self, is_reached: impl FnOnce() -> bool) {
        if cfg!(debug_assertions)
            && let Some(path) = REPORT.get()
            && is_reached()
        {
            self.report(path);
        }
    }

    fn report(self, path: &Path) {
        let is_first = REPORTED.lock().insert(self.id);
        if is_first && let Ok(mut file) = File::options().create(true).append(true).open(path) {
            // One write, because all nodes share the file. A lost line counts as not reached.
            let _ = file.write_all(format!("{}\n", self.name).as_bytes());
        }
    }

    /// The value for a seed. Seed 0 gives the least value. With any other seed, the value stays in
    /// half of the cases, and else shrinks so that each order of magnitude is equally likely.
    fn shrunk(self, seed: u64) -> usize {
        let (random, span) = (mix(self.id ^ mix(seed)), self.value - self.least);
        match span.checked_ilog2().filter(|_| seed != 0) {
            None => self.least,
            Some(_) if random & 1 == 0 => self.value,
            Some(bits) => self.least + ((span / 2) >> ((random >> 1) % u64::from(bits + 1))),
        }
    }
}

/// One step of the generator `SplitMix64`.
const fn mix(state: u64) -> u64 {
    let bits = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ (bits >> 31)
}

#[cfg(test)]
mod tests {
    threshold! {
        const STEPS = 4096, at least 2;
        const KEYS = 4096, at least 2;
    }

    #[test]
    fn seeds_shrink_each_threshold_on_its_own_and_within_its_range() {
        assert_eq!((STEPS.get(), STEPS.shrunk(0)), (4096, 2));
        let values: Vec<_> =
            (1..1000).map(|seed| (STEPS.shrunk(seed), KEYS.shrunk(seed))).collect();
        assert!(values.iter().all(|(steps, _)| (2..=4096).contains(steps)));
        assert!(values.contains(&(2, 4096)) && values.contains(&(4096, 2)));
    }
}
