//! Random choices that are the same on every node: they follow from a seed in the command.

use std::collections::BTreeSet;

/// SplitMix64 (Steele, Lea and Flood, OOPSLA 2014).
pub(super) struct Random(pub(super) u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        mix(self.0)
    }

    /// A number below `end`, which is not 0.
    pub(super) fn below(&mut self, end: usize) -> usize {
        ((u128::from(self.next()) * end as u128) >> 64) as usize
    }

    /// Places below `len`. Without repeats there are at most `len`.
    pub(super) fn places(&mut self, count: usize, repeats: bool, len: usize) -> Vec<usize> {
        match repeats {
            true if len == 0 => Vec::new(),
            true => (0..count).map(|_| self.below(len)).collect(),
            false => self.distinct(count, len).into_iter().collect(),
        }
    }

    /// Different numbers below `end`, in ascending order. All sets of `count` numbers are equally
    /// likely (Floyd's algorithm).
    pub(super) fn distinct(&mut self, count: usize, end: usize) -> BTreeSet<usize> {
        let mut chosen = BTreeSet::new();
        for last in end - count.min(end)..end {
            let any = self.below(last + 1);
            if !chosen.insert(any) {
                chosen.insert(last);
            }
        }
        chosen
    }
}

/// Spreads each bit of a number over all bits.
pub(super) fn mix(mut number: u64) -> u64 {
    number = (number ^ number >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    number = (number ^ number >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ number >> 31
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn choices_are_fair_and_follow_from_the_seed() {
        let mut chosen = [0; 10];
        for seed in 0..10_000 {
            for number in Random(seed).distinct(3, 10) {
                chosen[number] += 1;
            }
        }
        assert!(chosen.iter().all(|times| (2800..3200).contains(times)), "{chosen:?}");
        assert_eq!(Random(7).distinct(20, 4), BTreeSet::from([0, 1, 2, 3]));
        let known: Vec<_> = (0..4).map(|seed| Random(seed).below(1000)).collect();
        assert_eq!(known, [883, 566, 591, 113]);
    }
}
