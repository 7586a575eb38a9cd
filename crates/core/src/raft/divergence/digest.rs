//! Freezes the state for a digest, at an index that all members choose alike.
//!
//! # Flow
//! The caller gives every member the same time of the replicated clock, a moment ahead. Each member
//! freezes its state after the first entry that reaches this time. In an idle cluster no such entry
//! comes, and the members freeze their current states, which have the same index too. If a write
//! comes just then, the indexes differ, and the caller asks again.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::{
    error::{Error, Result},
    memory::Hold,
    state::{Frozen, Machine},
    time::UnixMillis,
};

/// A digest of the whole replicated state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StateDigest {
    /// The index of the state's last entry.
    pub index: u64,
    /// Equal on all members at this index.
    pub value: u64,
}

pub(crate) type HeldState = (Hold, Frozen);

/// The one request for a digest that a node serves at a time.
#[derive(Debug, Default)]
pub(crate) struct DigestRequest {
    /// Locked while a digest is in progress.
    pub(crate) running: Arc<tokio::sync::Mutex<()>>,
    /// The caller's time, and the receiver of the state.
    waiting: Mutex<Option<(UnixMillis, oneshot::Sender<HeldState>)>>,
}

impl DigestRequest {
    /// Freezes the state after an entry, if a request waits for that entry.
    pub(crate) fn applied(&self, machine: &Machine) {
        let reached = self.waiting.lock().take_if(|(time, _)| machine.clock() >= *time);
        if let Some((_, request)) = reached {
            // The request may have ended.
            drop(request.send((Hold::frozen(), machine.freeze())));
        }
    }

    /// Registers a request. The receiver gets the state after the first entry that reaches `time`.
    pub(crate) fn begin(
        &self,
        machine: &Machine,
        time: UnixMillis,
    ) -> Result<oneshot::Receiver<HeldState>> {
        if machine.clock() >= time {
            return Err(Error::Unavailable(format!(
                "the replicated clock has passed the time {} of the digest; ask for a later one",
                time.0
            )));
        }
        let (sender, receiver) = oneshot::channel();
        *self.waiting.lock() = Some((time, sender));
        Ok(receiver)
    }
}
