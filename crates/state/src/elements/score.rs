//! Scores of sorted sets.

use std::num::NonZeroI64;

/// A score: a float of 64 bits, as an integer with the same order. It is never NaN.
///
/// This is the only float in the replicated state. All processors add two of them to the same sum,
/// which IEEE 754 prescribes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Score(i64);

impl Score {
    /// The lowest one, which is infinite.
    pub const MIN: Self = Self(flip(f64::NEG_INFINITY.to_bits() as i64));
    /// The highest one, which is infinite, too.
    pub const MAX: Self = Self(flip(f64::INFINITY.to_bits() as i64));

    /// The score with this value; `None` for NaN. There is only one zero.
    pub fn new(value: f64) -> Option<Self> {
        (!value.is_nan()).then(|| Self(flip((value + 0.0).to_bits() as i64)))
    }

    /// Its value.
    pub fn value(self) -> f64 {
        f64::from_bits(flip(self.0) as u64)
    }

    /// The sum; `None` if it is no number.
    pub(super) fn plus(self, other: Self) -> Option<Self> {
        Self::new(self.value() + other.value())
    }

    /// The score that is higher by 1.
    pub(super) fn next(self) -> Self {
        Self::new(self.value() + 1.0).unwrap_or(self)
    }

    /// An integer with the same order.
    pub fn sortable(self) -> i64 {
        self.0
    }

    /// An unsigned integer with the same order.
    pub(super) fn order(self) -> u64 {
        self.0.cast_unsigned() ^ 1 << 63
    }

    /// The score with this integer; `None` if it has none.
    pub fn from_sortable(number: i64) -> Option<Self> {
        Self::new(Self(number).value()).filter(|score| score.0 == number)
    }
}

/// A score with a niche for the tag of an enum. It stores the inverted bits, which are 0 only for
/// -0.0, and no score is -0.0.
#[derive(Clone, Copy)]
pub(super) struct StoredScore(NonZeroI64);

impl From<Score> for StoredScore {
    fn from(score: Score) -> Self {
        Self(NonZeroI64::new(!score.0).expect("there is only one zero"))
    }
}

impl From<StoredScore> for Score {
    fn from(stored: StoredScore) -> Self {
        Self(!stored.0.get())
    }
}

/// Converts the bits of a float into an integer with the same order, and back. The bits of negative
/// floats grow as their value falls, so all but the sign are inverted.
const fn flip(bits: i64) -> i64 {
    bits ^ ((bits >> 63) as u64 >> 1) as i64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scores_have_the_order_of_their_values() {
        let values = [f64::NEG_INFINITY, -1e300, -1.5, -1e-300, 0.0, 1e-300, 1.5, f64::INFINITY];
        let scores = values.map(|value| Score::new(value).unwrap());
        assert!(scores.is_sorted_by(|a, b| a < b));
        assert_eq!(scores.map(Score::value), values);
        assert_eq!((scores[0], scores[7]), (Score::MIN, Score::MAX));
        assert_eq!((Score::new(-0.0), Score::new(f64::NAN)), (Some(Score::default()), None));
        assert_eq!(Score::MIN.plus(Score::MAX), None);
        for score in scores {
            assert_eq!(Score::from_sortable(score.sortable()), Some(score));
        }
        assert_eq!(Score::from_sortable(i64::MAX), None, "it would be no number");
        assert_eq!(Score::from_sortable(-1), None, "there is only one zero");
    }

    #[test]
    fn sums_are_those_of_all_processors() {
        let sum = |a: f64, b: f64| Score::new(a).unwrap().plus(Score::new(b).unwrap()).unwrap();
        assert_eq!(sum(0.1, 0.2).sortable(), 0x3fd3_3333_3333_3334);
        assert_eq!(sum(1e16, 1.0).sortable(), 0x4341_c379_37e0_8000);
        assert_eq!(sum(-0.1, -0.2).sortable(), flip(0xbfd3_3333_3333_3334_u64 as i64));
    }
}
