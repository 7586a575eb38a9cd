//! Computes a digest of the state, at an index that all members choose alike.
//!
//! # Flow
//! The caller gives every member the same time of the replicated clock, a moment ahead. Each member
//! freezes its state after the first entry that reaches this time. In an idle cluster no such entry
//! comes, and the members freeze their current states, which have the same index too. If a write
//! comes just then, the indexes differ, and the caller asks again.
//!
//! The frozen state is hashed in the way in which a snapshot is written: throttled, outside the
//! async runtime, and under a [`Hold`], which registers it with the memory accounting.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{sync::oneshot, time::sleep};

use crate::{
    error::{Error, Result},
    memory::{self, Hold},
    raft::node::Node,
    state::{Frozen, Machine},
    store::Throttle,
    time::UnixMillis,
};

/// How long a node waits for the entry that reaches the caller's time.
const ENTRY_TIMEOUT: Duration = Duration::from_secs(2);

/// A digest of the whole replicated state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StateDigest {
    /// The index of the state's last entry.
    pub index: u64,
    /// Equal on all members at this index.
    pub value: u64,
}

type HeldState = (Hold, Frozen);

/// The one request for a digest that a node serves at a time.
#[derive(Debug, Default)]
pub(crate) struct DigestRequest {
    /// Locked while a digest is in progress.
    turn: Arc<tokio::sync::Mutex<()>>,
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
    fn begin(&self, machine: &Machine, time: UnixMillis) -> Result<oneshot::Receiver<HeldState>> {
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

impl Node {
    /// Computes the digest of the state after the first entry that reaches `time`. Without such an
    /// entry, it takes the current state. Dropping the future ends the work.
    ///
    /// # Errors
    /// `Unavailable` if the clock has passed `time`, another digest is in progress, or the node has
    /// no state now. `ResourceExhausted` if the memory runs out.
    pub async fn digest(&self, time: UnixMillis) -> Result<StateDigest> {
        let turn = self.state().digest_request().turn.clone().try_lock_owned().map_err(|_| {
            Error::Unavailable("the node is computing another digest; try again later".into())
        })?;
        let (hold, frozen) = self.freeze_at(time).await?;
        let index = frozen.last_applied().map_or(0, |last| last.index);
        // A section has a copy of its largest value.
        let section_bytes = self.state().read().value_limit().bytes() as u64;
        // Dropped with this future, which tells the blocking task to stop.
        let caller = Arc::new(());
        let waiting = Arc::downgrade(&caller);
        let work = tokio::task::spawn_blocking(move || {
            let (_turn, _hold, mut throttle) = (turn, hold, Throttle::begin());
            frozen.digest(&mut || {
                throttle.rest(|| false);
                waiting.strong_count() > 0 && memory::has_unpromised_room_for(section_bytes)
            })
        });
        let value = work.await.map_err(|_| Error::Shutdown)?.ok_or_else(|| {
            Error::ResourceExhausted(
                "the node has too little free memory for a digest; try again under less load"
                    .into(),
            )
        })?;
        self.state().comparison().record_digest(index, value);
        Ok(StateDigest { index, value })
    }

    /// Freezes the state after the first entry that reaches `time`, or the current state if no such
    /// entry comes.
    async fn freeze_at(&self, time: UnixMillis) -> Result<HeldState> {
        let state = self.state();
        let mut frozen = state.digest_request().begin(&state.read(), time)?;
        let idle = async {
            sleep(ENTRY_TIMEOUT).await;
            // The entry may be among those that this node has yet to apply.
            let committed = state.wait_applied(self.raft_status().committed_index);
            drop(tokio::time::timeout(ENTRY_TIMEOUT, committed).await);
        };
        tokio::select! {
            biased;
            Ok(held) = &mut frozen => return Ok(held),
            () = idle => {}
        }
        // The lock keeps apply out, so the awaited entry has either sent its state or is not
        // applied yet.
        let machine = state.read();
        if let Ok(held) = frozen.try_recv() {
            return Ok(held);
        }
        if machine.is_unloaded() || machine.last_applied().is_none() {
            return Err(Error::Unavailable("the node is loading its data; try again later".into()));
        }
        Ok((Hold::frozen(), machine.freeze()))
    }
}
