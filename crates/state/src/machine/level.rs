//! Feature levels: which features of newer releases the log may use.
//!
//! The level is part of the replicated state, and never falls. A release refuses a state or a log
//! of a higher level than it knows. So the level also says to which releases a cluster can go back.

use crate::planted::{self, Bug};

/// The highest feature level of this release.
pub const FEATURE_LEVEL: u32 = 8;

/// The lowest feature level at which a node serves applications: that of the previous release.
const MIN_SERVING_LEVEL: u32 = 7;

/// The first release of each level, from level 1 on.
const RELEASES: [&str; FEATURE_LEVEL as usize] =
    ["0.1.0", "0.2.0", "0.3.0", "0.4.0", "0.5.0", "0.6.0", "0.7.0", "0.8.0"];

/// The highest feature level that this process knows: [`FEATURE_LEVEL`], unless a test has it run
/// as another release.
pub fn highest_level() -> u32 {
    match planted::has(Bug::EarlierLevel) {
        true => MIN_SERVING_LEVEL - 1,
        false if planted::has(Bug::PreviousLevel) => MIN_SERVING_LEVEL,
        false => FEATURE_LEVEL + u32::from(planted::has(Bug::NextLevel)),
    }
}

/// The lowest feature level at which this process serves applications. Only apply and the leader's
/// own proposals must work below it.
pub fn min_serving_level() -> u32 {
    if planted::has(Bug::EarlierLevel) { 1 } else { MIN_SERVING_LEVEL }
}

/// The first release that knows this level. `None` if only later releases know it.
pub fn first_release(level: u32) -> Option<&'static str> {
    RELEASES.get((level as usize).checked_sub(1)?).copied()
}

/// The notice for operators that a cluster at this level can still roll back. `highest` is the
/// highest level that a node supports. `None` if the cluster cannot roll back.
pub fn way_back(level: u32, highest: u32) -> Option<String> {
    if level == 0 || level >= highest {
        return None;
    }
    let release = first_release(level)
        .map_or("an earlier release".into(), |first| format!("release {first} or later"));
    let advice = match level < MIN_SERVING_LEVEL && highest > MIN_SERVING_LEVEL {
        true => "the new release serves no application until all members of all shards run it",
        false => "run `larder upgrade finish` to use all features of the new release instead",
    };
    Some(format!("this cluster can still roll back to {release}; {advice}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_known_level_has_a_release() {
        assert_eq!((first_release(0), first_release(1)), (None, Some("0.1.0")));
        assert_eq!((first_release(2), first_release(3)), (Some("0.2.0"), Some("0.3.0")));
        assert_eq!(first_release(FEATURE_LEVEL + 1), None);
    }

    #[test]
    fn only_a_cluster_below_its_releases_level_can_go_back() {
        assert_eq!((way_back(0, 1), way_back(1, 1), way_back(2, 1)), (None, None, None));
        let said = way_back(1, 2).unwrap();
        for part in ["release 0.1.0 or later;", "larder upgrade finish"] {
            assert!(said.contains(part), "{said}");
        }
        assert!(way_back(7, 8).unwrap().contains("larder upgrade finish"));
        assert!(way_back(6, 8).unwrap().contains("serves no application"));
        assert!(way_back(98, 99).unwrap().contains("an earlier release"));
    }
}
