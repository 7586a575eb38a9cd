//! Random numbers without a crate: for backoff jitter, and for DNS queries that must be hard to
//! guess.

use std::hash::{BuildHasher, Hasher, RandomState};

/// A random number. The standard library gives each hasher keys that come from the system's random
/// numbers.
pub(crate) fn random() -> u64 {
    RandomState::new().build_hasher().finish()
}

/// A random number from 0 to below `limit`, which must not be 0.
pub(crate) fn below(limit: usize) -> usize {
    (random() % limit as u64) as usize
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn numbers_differ_and_cover_their_range() {
        let numbers: BTreeSet<u64> = (0..1000).map(|_| random()).collect();
        assert_eq!(numbers.len(), 1000);
        let bits = numbers.iter().fold((0, u64::MAX), |(any, all), n| (any | n, all & n));
        assert_eq!(bits, (u64::MAX, 0), "each bit is sometimes set and sometimes not");
        let below: BTreeSet<usize> = (0..1000).map(|_| below(5)).collect();
        assert_eq!(Vec::from_iter(below), [0, 1, 2, 3, 4]);
    }
}
