//! Keeps a backlog of costly writes at the node of their clients.
//!
//! The queues on the way to the log keep their order. So only a few entries' worth of a node's
//! costly writes may enter them, and other writes never wait behind more. The backlog waits here in
//! its order. Only this node can tell that a client has left meanwhile.

use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::{Instant, timeout_at},
};

use crate::{
    error::{Error, Result},
    observe::step,
    retries::may_begin,
    threshold,
};

threshold! {
    /// A write of so many [steps](crate::state::Cost::steps) is costly.
    const COSTLY_STEPS = 256, at least 2;
    /// The steps of costly writes that are in flight for each round trip: four full entries.
    const STEPS_IN_FLIGHT = 16 * 1024, at least 2;
}
/// So many bytes fill as much of an entry as a step.
const STEP_BYTES: usize = 1024;

/// The costly writes of a node.
pub(super) struct CostlyWrites(Semaphore);

impl CostlyWrites {
    pub(super) fn new() -> Self {
        Self(Semaphore::new(STEPS_IN_FLIGHT.get()))
    }

    /// The weight of a write, if it is costly. On a slow network, `overlap` entries are in flight.
    pub(super) fn weight(steps: usize, bytes: usize, overlap: usize) -> Option<u32> {
        let steps = steps.max(bytes / STEP_BYTES);
        let weight = || steps.min(STEPS_IN_FLIGHT.get()).div_ceil(overlap) as u32;
        COSTLY_STEPS.reached_if(steps >= COSTLY_STEPS.get()).then(weight)
    }

    /// Waits until a write may go on. The caller keeps the permit until it has the outcome.
    pub(super) async fn turn(&self, weight: u32, deadline: Instant) -> Result<SemaphorePermit<'_>> {
        if let Ok(permit) = self.0.try_acquire_many(weight) {
            return Ok(permit);
        }
        STEPS_IN_FLIGHT.note_if(|| true);
        let _step = step("admission");
        let why = "the write was still queued behind other large writes; try again";
        let permit = timeout_at(deadline, self.0.acquire_many(weight)).await;
        let permit = permit.map_err(|_| Error::DeadlineExceeded(why.into()))?;
        may_begin().await?;
        permit.map_err(|_| Error::Shutdown)
    }
}
