//! One client's settings for client-side caching (CLIENT TRACKING and CLIENT CACHING). `tracking`
//! has the node's table of tracked keys, and `commands::client_tracking` the commands.

use std::{mem::take, sync::Arc};

use super::tracking::{Tracking, TrackingOptions};
use crate::node::clients::TrackingProfile;

/// What a prefix takes besides its bytes.
const PREFIX_BYTES: usize = 192;

/// How a client caches what it reads. The node stops tracking its keys when this is dropped.
pub(crate) struct Caching {
    tracking: Arc<Tracking>,
    id: u64,
    pub(crate) options: TrackingOptions,
    pub(crate) reads: CachedReads,
    /// Whether CLIENT CACHING was sent for the next command.
    pub(crate) is_chosen: bool,
    /// Whether its reads may have been stale.
    pub(crate) reads_locally: bool,
    /// Keeps the notifications running.
    _notified: Arc<()>,
}

/// Which reads a client caches.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum CachedReads {
    #[default]
    All,
    /// Those after CLIENT CACHING YES.
    OptIn,
    /// All but those after CLIENT CACHING NO.
    OptOut,
}

impl Caching {
    /// `notified` keeps the notifications running.
    pub(crate) fn new(
        tracking: Arc<Tracking>,
        id: u64,
        options: TrackingOptions,
        reads: CachedReads,
        notified: Arc<()>,
    ) -> Self {
        let (is_chosen, reads_locally, _notified) = (false, false, notified);
        Self { tracking, id, options, reads, is_chosen, reads_locally, _notified }
    }

    pub(crate) fn profile(&self) -> TrackingProfile {
        let target = self.options.target.as_ref();
        TrackingProfile {
            is_broadcast: self.options.prefixes.is_some(),
            target: target.map_or(0, |target| target.id),
            has_lost_target: target.is_some_and(|target| target.is_gone()),
        }
    }

    /// The memory that its prefixes take, here and in the node's table.
    pub(crate) fn kept_bytes(&self) -> usize {
        let prefixes = self.options.prefixes.iter().flatten();
        prefixes.map(|prefix| PREFIX_BYTES + prefix.len()).sum()
    }

    /// Whether to track the keys that the next command reads. Consumes a preceding CLIENT CACHING.
    /// Always false with BCAST, which tracks prefixes instead.
    pub(crate) fn takes_next(&mut self) -> bool {
        let is_chosen = take(&mut self.is_chosen);
        self.options.prefixes.is_none()
            && match self.reads {
                CachedReads::All => true,
                CachedReads::OptIn => is_chosen,
                CachedReads::OptOut => !is_chosen,
            }
    }
}

impl Drop for Caching {
    fn drop(&mut self) {
        self.tracking.remove(self.id);
    }
}
