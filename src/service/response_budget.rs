//! Limits the memory of responses that clients have not read.
//!
//! Only large responses take a part of the budget, because the number of requests already bounds
//! the small ones. A response that does not fit waits. If it waits for long, the client that has
//! not read its own for the longest loses its connection.

use std::{pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::sleep,
};

use super::admission::SMALL_BYTES;
use crate::net::Connection;

/// The unit in which the budget is counted, in bytes.
const UNIT: usize = 1024;
/// How long a response waits before a client that does not read loses its connection.
pub const PERMIT_TIMEOUT: Duration = Duration::from_secs(1);

/// The bytes that the unread responses of all clients may take.
#[derive(Debug, Clone)]
pub struct ResponseBudget {
    free: Arc<Semaphore>,
    units: usize,
}

impl ResponseBudget {
    pub(super) fn new(bytes: usize) -> Self {
        let units = bytes / UNIT;
        Self { free: Arc::new(Semaphore::new(units)), units }
    }

    /// The whole budget in bytes.
    pub fn bytes(&self) -> usize {
        self.units * UNIT
    }

    /// Waits until a response of this many bytes fits; `None` for a small one, which needs no
    /// permit. `connection` is one of the port whose clients may have to give way.
    pub async fn reserve(
        &self,
        bytes: usize,
        connection: Option<&Connection>,
    ) -> Option<ResponsePermit> {
        if !ResponsePermit::is_needed(bytes) {
            return None;
        }
        self.reserve_any(bytes, connection).await
    }

    /// The same, but a small one takes a permit too.
    pub(super) async fn reserve_any(
        &self,
        bytes: usize,
        connection: Option<&Connection>,
    ) -> Option<ResponsePermit> {
        let units = bytes.div_ceil(UNIT).min(self.units);
        if let Ok(permit) = Arc::clone(&self.free).try_acquire_many_owned(units as u32) {
            return Some(ResponsePermit(permit));
        }
        let mut permit = pin!(Arc::clone(&self.free).acquire_many_owned(units as u32));
        loop {
            tokio::select! {
                // The semaphore is never closed.
                permit = &mut permit => return permit.ok().map(ResponsePermit),
                () = sleep(PERMIT_TIMEOUT), if connection.is_some() => {
                    connection.into_iter().for_each(Connection::cut_least_active);
                }
            }
        }
    }

    /// Adds a permit to another one.
    pub fn merge(permit: &mut Option<ResponsePermit>, more: Option<ResponsePermit>) {
        match (permit.as_mut(), more) {
            (Some(permit), Some(more)) => permit.0.merge(more.0),
            (None, more) => *permit = more,
            (Some(_), None) => {}
        }
    }

    /// Changes a permit to this many bytes. Returns false if the budget has no more: then the
    /// permit stays as it was.
    pub fn resize(&self, permit: &mut Option<ResponsePermit>, bytes: usize) -> bool {
        let needed = if ResponsePermit::is_needed(bytes) { bytes.div_ceil(UNIT) } else { 0 };
        let needed = needed.min(self.units);
        let has = permit.as_ref().map_or(0, |permit| permit.0.num_permits());
        if needed <= has {
            drop(permit.as_mut().and_then(|permit| permit.0.split(has - needed)));
            return true;
        }
        let more = Arc::clone(&self.free).try_acquire_many_owned((needed - has) as u32);
        let Ok(more) = more else { return false };
        match permit {
            Some(permit) => permit.0.merge(more),
            None => *permit = Some(ResponsePermit(more)),
        }
        true
    }
}

/// A part of the budget, until it is dropped.
pub struct ResponsePermit(OwnedSemaphorePermit);

impl ResponsePermit {
    /// Whether a response of this many bytes needs one.
    pub fn is_needed(bytes: usize) -> bool {
        bytes >= SMALL_BYTES
    }

    /// How many bytes it is for.
    pub(super) fn bytes(&self) -> usize {
        self.0.num_permits() * UNIT
    }

    /// The response, which keeps its permit until it is written to the socket.
    pub fn hold(self, response: Bytes) -> Bytes {
        Bytes::from_owner(Held { response, _permits: self })
    }

    /// The same for several permits.
    pub(super) fn hold_all(permits: Vec<Self>, response: Bytes) -> Bytes {
        Bytes::from_owner(Held { response, _permits: permits })
    }
}

struct Held<P> {
    response: Bytes,
    _permits: P,
}

impl<P> AsRef<[u8]> for Held<P> {
    fn as_ref(&self) -> &[u8] {
        &self.response
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn large_responses_wait_for_those_that_are_not_read() {
        let budget = ResponseBudget::new(1024 * 1024);
        let (reads, waits) = (Connection::alone(), Connection::alone());
        assert!(budget.reserve(SMALL_BYTES - 1, Some(&reads)).await.is_none());
        // Larger than the budget: it takes all.
        let permit = budget.reserve(5 * 1024 * 1024, Some(&reads)).await.unwrap();
        let response = permit.hold(Bytes::from_static(b"response"));
        let mut next = pin!(budget.reserve(SMALL_BYTES, Some(&waits)));
        assert!(futures::poll!(next.as_mut()).is_pending());
        drop(response);
        assert!(next.await.is_some());
    }
}
