//! Computes this node's digest, and names the members whose states differ. `divergence` has the
//! rules.
//!
//! The frozen state is hashed in the way in which a snapshot is written: throttled, outside the
//! async runtime, and under a [`Hold`], which registers it with the memory accounting.

use std::{sync::Arc, time::Duration};

use tokio::time::sleep;

use super::Node;
use crate::{
    admission::pool::{Permit, Rank},
    error::{Error, NodeRef, Result},
    memory::Hold,
    raft::divergence::{
        comparison::DifferingMember,
        digest::{HeldState, StateDigest},
    },
    store::Throttle,
    time::UnixMillis,
};

/// How long a node waits for the entry that reaches the caller's time.
const ENTRY_TIMEOUT: Duration = Duration::from_secs(2);

impl Node {
    /// The members whose states differ from that of this node. Empty unless this node leads.
    pub fn differing_members(&self) -> Vec<DifferingMember> {
        if !self.is_leader() {
            return Vec::new();
        }
        let (term, members) = (self.saved_term(), self.effective_membership());
        let differing = members.nodes().filter_map(|(&id, peer)| {
            let (kind, index) = self.state().comparison().difference(term, id)?;
            Some(DifferingMember { node: NodeRef { id, name: peer.name.clone() }, kind, index })
        });
        differing.collect()
    }

    /// Computes the digest of the state after the first entry that reaches `time`. Without such an
    /// entry, it takes the current state. Dropping the future ends the work.
    ///
    /// # Errors
    /// `Unavailable` if the clock has passed `time`, another digest is in progress, or the node has
    /// no state now. `ResourceExhausted` if the memory runs out.
    pub async fn digest(&self, time: UnixMillis) -> Result<StateDigest> {
        let running =
            self.state().digest_request().running.clone().try_lock_owned().map_err(|_| {
                Error::Unavailable("the node is computing another digest; try again later".into())
            })?;
        let (hold, frozen) = self.freeze_at(time).await?;
        let index = frozen.last_applied().map_or(0, |last| last.index);
        // A section has a copy of its largest value.
        let section_bytes = self.state().read().value_limit().bytes();
        // Dropped with this future, which tells the blocking task to stop.
        let caller = Arc::new(());
        let waiting = Arc::downgrade(&caller);
        let work = tokio::task::spawn_blocking(move || {
            let (_running, _hold, mut throttle) = (running, hold, Throttle::begin());
            let mut permit = Permit::default();
            frozen.digest(&mut || {
                throttle.rest(|| false);
                waiting.strong_count() > 0 && permit.renew(section_bytes, Rank::Work)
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
