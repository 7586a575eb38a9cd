//! The members of the cluster, as recorded in the log.

use std::collections::BTreeMap;

/// A member's name and incarnation. Its Raft id is the key in [`Membership::nodes`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MemberNode {
    /// The stable member name, which also gives its address.
    pub name: String,
    /// Identity of its data directory.
    pub incarnation: [u8; 16],
}

/// The last recorded start of a member. It tells two copies of one volume apart.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BootRecord {
    /// Its Raft id.
    pub raft_id: u64,
    /// Identity of its data directory.
    pub incarnation: [u8; 16],
    /// Number of starts so far.
    pub boot_counter: u64,
    /// A random number, drawn at each start.
    pub nonce: u64,
}

/// The voters and learners of the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Membership {
    /// The voters' Raft ids, ascending. One list normally; two during a membership change, when
    /// decisions need a majority of both; none before the cluster's bootstrap.
    pub configs: Vec<Vec<u64>>,
    /// All members by Raft id. Those in no config are learners.
    pub nodes: BTreeMap<u64, MemberNode>,
}

/// Whether `count` is more than half of `voters`. An empty set of voters has no majority.
pub fn is_majority(count: usize, voters: usize) -> bool {
    2 * count > voters
}

/// Whether `counts` is true for a majority of the voters. During a membership change, `configs`
/// holds two sets of voters, and each needs its majority. Without voters there is no quorum.
pub fn has_quorum<C>(configs: &[C], counts: impl Fn(&u64) -> bool) -> bool
where
    for<'a> &'a C: IntoIterator<Item = &'a u64>,
{
    let majority = |config: &C| {
        let (count, voters) = config
            .into_iter()
            .fold((0, 0), |(count, voters), id| (count + usize::from(counts(id)), voters + 1));
        is_majority(count, voters)
    };
    !configs.is_empty() && configs.iter().all(majority)
}

impl Membership {
    /// The voters of all configs. During a change, an id may appear twice.
    pub fn voters(&self) -> impl Iterator<Item = u64> + '_ {
        self.configs.iter().flatten().copied()
    }

    /// Whether a member has this Raft id and this name.
    pub fn has(&self, raft_id: u64, name: &str) -> bool {
        self.nodes.get(&raft_id).is_some_and(|node| node.name == name)
    }

    /// The canonical form for encoding: ids ascending, without duplicates.
    pub(crate) fn normalized(mut self) -> Self {
        for config in &mut self.configs {
            config.sort_unstable();
            config.dedup();
        }
        self
    }
}
