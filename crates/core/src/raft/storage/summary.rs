//! The few facts of the state that heartbeats, votes and probes need.
//!
//! A large command holds the state's lock for seconds. So each change of the state also updates a
//! [`Summary`], which is read without that lock.

use std::{cell::Cell, collections::BTreeSet, sync::Arc};

use crate::state::{LogPosition, Machine, ShardTable};

/// Each field is the result of the [`Machine`]'s method with its name.
#[derive(Debug)]
pub(crate) struct Summary {
    pub(crate) is_open: bool,
    pub(crate) is_unloaded: bool,
    pub(crate) feature_level: u32,
    /// The entry of the applied membership.
    pub(crate) membership: Option<LogPosition>,
    pub(crate) retired: BTreeSet<u64>,
    pub(crate) shard_table: Option<Arc<ShardTable>>,
}

impl Summary {
    pub(super) fn of(machine: &Machine) -> Self {
        Self {
            is_open: machine.is_open(),
            is_unloaded: machine.is_unloaded(),
            feature_level: machine.feature_level(),
            membership: machine.membership().0,
            retired: machine.retired().clone(),
            shard_table: machine.shared_shard_table().cloned(),
        }
    }

    pub(super) fn describes(&self, machine: &Machine) -> bool {
        let Self { is_open, is_unloaded, feature_level, membership, retired, shard_table } = self;
        *is_open == machine.is_open()
            && *is_unloaded == machine.is_unloaded()
            && *feature_level == machine.feature_level()
            && *membership == machine.membership().0
            && retired == machine.retired()
            && shard_table.as_ref().map(Arc::as_ptr)
                == machine.shared_shard_table().map(Arc::as_ptr)
    }
}

thread_local! {
    static MAY_LOCK: Cell<bool> = const { Cell::new(true) };
}

/// Runs work that must not wait for the state's lock. A debug build panics if it takes that lock.
pub(crate) fn without_lock<T>(work: impl FnOnce() -> T) -> T {
    let before = MAY_LOCK.replace(false);
    let done = work();
    MAY_LOCK.set(before);
    done
}

pub(super) fn assert_may_lock() {
    debug_assert!(MAY_LOCK.get(), "a heartbeat, a vote or a probe waits for the state's lock");
}
