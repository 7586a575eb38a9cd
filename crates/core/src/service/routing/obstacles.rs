//! The reasons why moves and drains wait. Placement records them here for this shard's report.

use std::collections::BTreeMap;

use parking_lot::Mutex;

/// What holds up the placement of keyspaces on this node.
#[derive(Default)]
pub(crate) struct Obstacles {
    /// Why moves do not go on, by keyspace.
    pub(crate) moves: Mutex<BTreeMap<u32, Obstacle>>,
    /// On the leader of shard 0, why the number of active shards does not follow the setting. On
    /// the leader of an inactive shard, why its keyspaces stay.
    pub(crate) drain: Mutex<Option<String>>,
    /// The keyspaces that are declared as spread and are not, each with the reason.
    pub(crate) unspread: Mutex<BTreeMap<String, String>>,
}

/// Why a move does not go on, for operators.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Obstacle {
    pub(crate) why: String,
    /// False if the move only waits for its turn.
    pub(crate) is_stalled: bool,
}

impl Obstacle {
    pub(crate) fn stalled(why: String) -> Self {
        Self { why, is_stalled: true }
    }

    pub(crate) fn queued(why: String) -> Self {
        Self { why, is_stalled: false }
    }
}

/// Precedes the name of a key at the end of an [`Obstacle`], which other shards get as text.
pub(crate) const KEY_FOLLOWS: &str = "; the key is ";

/// Removes the name of a key from the reason why a move waits.
pub(crate) fn hide_key(why: &mut String) {
    why.truncate(why.find(KEY_FOLLOWS).unwrap_or(why.len()));
}
