//! Values that check themselves: a number and a length determine all their bytes.

use std::sync::LazyLock;

use rand::{RngExt, SeedableRng, distr::Alphanumeric, random, random_range, rngs::StdRng};

use crate::shards::support::ensure;

/// A prime, so that pieces which swap their places change the value.
const PERIOD: usize = 65_521;

static LETTERS: LazyLock<String> = LazyLock::new(|| {
    StdRng::seed_from_u64(1).sample_iter(Alphanumeric).take(PERIOD).map(char::from).collect()
});

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Payload {
    pub number: u64,
    pub bytes: usize,
}

impl Payload {
    pub fn new(bytes: usize) -> Self {
        Self { number: random(), bytes }
    }

    /// From 16 bytes to 64 KiB. Each order of magnitude is equally likely.
    pub fn small() -> Self {
        let least = 1_usize << random_range(4..16);
        Self::new(random_range(least..=2 * least))
    }

    /// Letters and digits.
    pub fn text(self) -> String {
        let (mut text, mut start) = (String::new(), self.number as usize % PERIOD);
        while text.len() < self.bytes {
            text += &LETTERS[start..PERIOD.min(start + self.bytes - text.len())];
            start = 0;
        }
        text
    }

    /// Says where `found` differs, without printing megabytes.
    pub fn check(self, found: &[u8]) -> Result<(), String> {
        let (sent, length) = (self.text(), found.len());
        ensure(length == self.bytes, format!("it has {length} of {} bytes", self.bytes))?;
        if found == sent.as_bytes() {
            return Ok(());
        }
        let equal = found.iter().zip(sent.as_bytes()).take_while(|(a, b)| a == b).count();
        Err(format!("byte {equal} of {length} is wrong"))
    }
}
