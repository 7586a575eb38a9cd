//! Limits the memory of responses that clients have not read.
//!
//! Only large responses take a part of the budget, because the number of requests already bounds
//! the small ones. A response that does not fit waits. If it waits for long, the client that has
//! not read its own for the longest loses its connection.
//!
//! Responses wait in their order, so one that needs the whole budget makes all later ones wait.
//! Small responses therefore have a reserve besides the budget.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future::{OptionFuture, join};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::admission::SMALL_BYTES;
use crate::{
    net::{Connection, Shortage},
    observe::step,
};

/// The unit in which the budget is counted, in bytes.
const UNIT: usize = 1024;
/// How long a response waits before a client that does not read loses its connection.
pub const PERMIT_TIMEOUT: Duration = Duration::from_secs(1);

/// The largest response that may use the reserve. It has room for any single value.
pub(crate) const SMALL_RESPONSE_BYTES: usize = 1280 * 1024;

/// The bytes that the unread responses of all clients may take.
#[derive(Debug, Clone)]
pub struct ResponseBudget {
    free: Arc<Semaphore>,
    units: usize,
    reserve: Arc<Semaphore>,
    /// The most units of a response that may use the reserve.
    small_units: usize,
}

impl ResponseBudget {
    pub(crate) fn new(bytes: usize) -> Self {
        let units = bytes / UNIT;
        let [free, reserve] = [units, 0].map(|units| Arc::new(Semaphore::new(units)));
        Self { free, units, reserve, small_units: 0 }
    }

    /// A budget with a reserve of another quarter.
    pub(crate) fn with_reserve(bytes: usize) -> Self {
        let (budget, reserved) = (Self::new(bytes), bytes / 4 / UNIT);
        budget.reserve.add_permits(reserved);
        Self { small_units: reserved.min(SMALL_RESPONSE_BYTES / UNIT), ..budget }
    }

    /// Whether a response of this many bytes may use the reserve.
    pub(crate) fn is_small(&self, bytes: usize) -> bool {
        bytes.div_ceil(UNIT) <= self.small_units
    }

    /// Whether half of the budget would stay free without this many bytes.
    pub(crate) fn has_spare(&self, bytes: usize) -> bool {
        self.free.available_permits() >= self.units / 2 + bytes / UNIT
    }

    /// Whether further responses must wait.
    pub(super) fn is_exhausted(&self) -> bool {
        self.free.available_permits() == 0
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
    pub(crate) async fn reserve_any(
        &self,
        bytes: usize,
        connection: Option<&Connection>,
    ) -> Option<ResponsePermit> {
        let units = bytes.div_ceil(UNIT).min(self.units);
        let is_small = self.is_small(bytes);
        if let Some(permit) = self.try_take(units, is_small) {
            return Some(permit);
        }
        let _step = step("admission");
        let [shared, reserved] = [&self.free, &self.reserve]
            .map(|pool| Box::pin(Arc::clone(pool).acquire_many_owned(units as u32)));
        let pressure =
            connection.map(|one| Box::pin(join(one.give_way(), one.make_room(Shortage::Replies))));
        tokio::select! {
            Some((never, _)) = OptionFuture::from(pressure) => match never {},
            // The semaphores are never closed.
            permit = shared => Some(ResponsePermit([permit.ok(), None])),
            permit = reserved, if is_small => Some(ResponsePermit([None, permit.ok()])),
        }
    }

    fn try_take(&self, units: usize, is_small: bool) -> Option<ResponsePermit> {
        let take = |pool: &Arc<Semaphore>| Arc::clone(pool).try_acquire_many_owned(units as u32);
        match take(&self.free) {
            Ok(shared) => Some(ResponsePermit([Some(shared), None])),
            Err(_) if is_small => Some(ResponsePermit([None, Some(take(&self.reserve).ok()?)])),
            Err(_) => None,
        }
    }

    /// Adds a permit to another one.
    pub fn merge(permit: &mut Option<ResponsePermit>, more: Option<ResponsePermit>) {
        let Some(ResponsePermit(parts)) = permit else { return *permit = more };
        for (part, more) in parts.iter_mut().zip(more.into_iter().flat_map(|more| more.0)) {
            match (part.as_mut(), more) {
                (Some(part), Some(more)) => part.merge(more),
                (None, more) => *part = more,
                (Some(_), None) => {}
            }
        }
    }

    /// Changes a permit to this many bytes. Returns false if the budget has no more: then the
    /// permit stays as it was.
    pub fn resize(&self, permit: &mut Option<ResponsePermit>, bytes: usize) -> bool {
        let needed = if ResponsePermit::is_needed(bytes) { bytes.div_ceil(UNIT) } else { 0 };
        let needed = needed.min(self.units);
        let has = permit.as_ref().map_or(0, ResponsePermit::bytes) / UNIT;
        if needed <= has {
            // The reserve gets its part back first.
            let mut excess = has - needed;
            for part in permit.iter_mut().flat_map(|permit| permit.0.iter_mut().rev().flatten()) {
                let units = excess.min(part.num_permits());
                drop(part.split(units));
                excess -= units;
            }
            return true;
        }
        let more = self.try_take(needed - has, self.is_small(bytes));
        more.map(|more| Self::merge(permit, Some(more))).is_some()
    }
}

/// A part of the budget, and one of the reserve, until it is dropped.
pub struct ResponsePermit([Option<OwnedSemaphorePermit>; 2]);

impl ResponsePermit {
    /// Whether a response of this many bytes needs one.
    pub fn is_needed(bytes: usize) -> bool {
        bytes >= SMALL_BYTES
    }

    /// How many bytes it is for.
    pub(crate) fn bytes(&self) -> usize {
        self.0.iter().flatten().map(OwnedSemaphorePermit::num_permits).sum::<usize>() * UNIT
    }

    /// The response, which keeps its permit until it is written to the socket.
    pub fn hold(self, response: Bytes) -> Bytes {
        Bytes::from_owner(Held { response, _permits: self })
    }

    /// The same for several permits.
    pub(crate) fn hold_all(permits: Vec<Self>, response: Bytes) -> Bytes {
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
    use std::pin::pin;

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
