//! Which shard should have each partition. Load and bytes play no part, so nothing can flap.

use std::sync::LazyLock;

use crate::{MAX_SHARDS, PARTITIONS};

/// The shard of each partition among the first `shards`.
///
/// Each further shard takes the highest partition of the fullest one until it has its share. So
/// counts differ by at most one, only necessary partitions move, and partition 0 stays on shard 0.
/// All releases must agree on this.
pub fn layout(shards: u32) -> &'static [u8; PARTITIONS] {
    static ALL: LazyLock<Vec<[u8; PARTITIONS]>> = LazyLock::new(|| {
        let (mut owners, mut counts) = ([0; PARTITIONS], vec![PARTITIONS]);
        let mut all = vec![owners];
        for new in 1..MAX_SHARDS as u8 {
            let share = PARTITIONS / (usize::from(new) + 1);
            for _ in 0..share {
                let fullest = (0..new).max_by_key(|shard| counts[usize::from(*shard)]).unwrap_or(0);
                counts[usize::from(fullest)] -= 1;
                owners
                    .iter_mut()
                    .rfind(|owner| **owner == fullest)
                    .into_iter()
                    .for_each(|owner| *owner = new);
            }
            counts.push(share);
            all.push(owners);
        }
        all
    });
    &ALL[shards.clamp(1, MAX_SHARDS) as usize - 1]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_are_equal_and_only_a_new_shard_gains() {
        for shards in 2..=MAX_SHARDS {
            let (before, after) = (layout(shards - 1), layout(shards));
            let share = PARTITIONS / shards as usize;
            for shard in 0..shards as u8 {
                let count = after.iter().filter(|owner| **owner == shard).count();
                assert!((share..=share + 1).contains(&count), "{shard} of {shards} has {count}");
            }
            let is_needed = |(old, new): (&u8, &u8)| old == new || u32::from(*new) == shards - 1;
            assert!(before.iter().zip(after).all(is_needed) && after[0] == 0);
        }
        let of_three = |shard| layout(3).iter().position(|owner| *owner == shard);
        assert_eq!([0, 1, 2].map(of_three), [Some(0), Some(128), Some(86)]);
    }
}
