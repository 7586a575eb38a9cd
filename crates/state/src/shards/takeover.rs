//! The times in a table that decide whether a recovered cluster may take over its shard. It must
//! not if the old cluster has served since the recovery, because those writes would be lost.
//!
//! The recovered cluster keeps the date of its recovery until all other shards have admitted it.
//! The other shards keep the time at which each cluster last began to serve them. Only
//! `crates/core/src/service/routing/takeover.rs` compares the two; no step of the state machine
//! depends on them.

use std::{collections::BTreeMap, sync::Arc};

use super::{ShardTable, TOMBSTONE_LEVEL};
use crate::{Machine, time::UnixMillis};

/// The part of a table about takeovers. Empty below [`TOMBSTONE_LEVEL`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct TakeoverTimes {
    /// By the survivor's wall clock.
    pub(super) recovered_at: Option<UnixMillis>,
    /// By shard and cluster, on this shard's replicated clock.
    pub(super) served_at: BTreeMap<(u32, [u8; 16]), UnixMillis>,
}

impl TakeoverTimes {
    pub(super) fn is_empty(&self) -> bool {
        self.recovered_at.is_none() && self.served_at.is_empty()
    }
}

impl ShardTable {
    /// As [`Self::FENCED`], for a recovered cluster that has given up its takeover.
    pub const ABANDONED: [u8; 16] = [0xfe; 16];

    /// The date of this cluster's recovery, as long as the cluster has never served.
    pub fn recovered_at(&self) -> Option<UnixMillis> {
        self.takeover.recovered_at
    }

    /// By shard and cluster, a time of this shard's replicated clock at which that cluster served.
    pub fn served_at(&self) -> &BTreeMap<(u32, [u8; 16]), UnixMillis> {
        &self.takeover.served_at
    }
}

impl Machine {
    /// Dates the result of [`Self::recovered`], if it must wait for other shards.
    pub fn date_recovery(&mut self, date: UnixMillis) {
        if let Some(table) = &mut self.shards
            && self.feature_level >= TOMBSTONE_LEVEL
            && !table.unheard().is_empty()
        {
            Arc::make_mut(table).takeover.recovered_at = Some(date);
        }
    }
}
