//! Limits the memory of responses that clients have not read.
//!
//! Large responses count, and small ones of gRPC that pile up (`Admission::counted_reply_bytes`). A
//! client's response first tries to borrow free memory (a *loan*). Otherwise it takes from this
//! budget, the *guaranteed part*, and waits if that is full. During a long wait, the node closes a
//! client that does not read.
//!
//! Responses wait in their order, so one that needs the whole budget makes all later ones wait.
//! Responses of up to 1.25 MiB therefore have a *reserve* besides the budget.
//!
//! The reply to a write cannot wait for memory before it exists, and a tiny request can return a
//! large value. So replies share large values with the state, or are made only once they have a
//! permit.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future::{OptionFuture, join};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::{Connection, HeldReply, Loan, Shortage, audit, permits::SMALL_BYTES};
use crate::observe::step;

/// The unit in which the budget is counted, in bytes.
const UNIT: usize = 1024;
/// How long a response waits before a client that does not read loses its connection.
pub const PERMIT_TIMEOUT: Duration = Duration::from_secs(1);

/// The largest response that may use the reserve. It has room for any single value.
pub(crate) const SMALL_RESPONSE_BYTES: usize = 1280 * 1024;

/// The bytes that are guaranteed to the unread responses of all clients.
#[derive(Debug, Clone)]
pub struct ResponseBudget {
    /// The guaranteed part, with a permit for each `UNIT`.
    free: Arc<Semaphore>,
    /// The size of the guaranteed part.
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

    /// A budget with a reserve for small responses.
    pub(crate) fn with_reserve(bytes: usize) -> Self {
        let (budget, reserved) = (Self::new(bytes), bytes / 4 / UNIT);
        budget.reserve.add_permits(reserved);
        Self { small_units: reserved.min(SMALL_RESPONSE_BYTES / UNIT), ..budget }
    }

    /// Whether a response of this many bytes may use the reserve.
    pub(crate) fn is_small(&self, bytes: usize) -> bool {
        bytes.div_ceil(UNIT) <= self.small_units
    }

    /// Whether half of the budget would stay free after taking `bytes`.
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

    /// Borrows the memory for a client's response of `bytes`, or else waits for it. `None` below 16
    /// KiB, which needs no permit.
    pub async fn reserve_for(
        &self,
        bytes: usize,
        connection: &Arc<Connection>,
    ) -> Option<ResponsePermit> {
        let mut loan = None;
        if ResponsePermit::is_needed(bytes) && connection.resize_loan(&mut loan, bytes) {
            return Some(ResponsePermit { loan, ..ResponsePermit::default() });
        }
        let permit = self.reserve(bytes, Some(connection)).await?;
        Some(ResponsePermit { holder: Some(connection.hold_reply()), ..permit })
    }

    /// Like [`Self::reserve_for`] without a loan. During the wait, the node may close `connection`,
    /// and stalled clients of its ports.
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

    /// Like [`Self::reserve`], but a response below 16 KiB takes a permit too.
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
            permit = shared => Some(ResponsePermit::of([permit.ok(), None])),
            permit = reserved, if is_small => Some(ResponsePermit::of([None, permit.ok()])),
        }
    }

    fn try_take(&self, units: usize, is_small: bool) -> Option<ResponsePermit> {
        let take = |pool: &Arc<Semaphore>| Arc::clone(pool).try_acquire_many_owned(units as u32);
        match take(&self.free) {
            Ok(shared) => Some(ResponsePermit::of([Some(shared), None])),
            Err(_) if is_small => Some(ResponsePermit::of([None, Some(take(&self.reserve).ok()?)])),
            Err(_) => None,
        }
    }

    /// Adds a permit to another one.
    pub fn merge(permit: &mut Option<ResponsePermit>, more: Option<ResponsePermit>) {
        let Some(ResponsePermit { parts, loan, holder }) = permit else { return *permit = more };
        let more = more.unwrap_or_default();
        Loan::merge(loan, more.loan);
        *holder = holder.take().or(more.holder);
        for (part, more) in parts.iter_mut().zip(more.parts) {
            match (part.as_mut(), more) {
                (Some(part), Some(more)) => part.merge(more),
                (None, more) => *part = more,
                (Some(_), None) => {}
            }
        }
    }

    /// Changes a client's permit to this many bytes, on loan as far as possible. Returns false if
    /// the node has no more: then only its loan may have changed.
    pub fn resize_for(
        &self,
        permit: &mut Option<ResponsePermit>,
        bytes: usize,
        connection: &Arc<Connection>,
    ) -> bool {
        let mut loan = permit.as_mut().and_then(|permit| permit.loan.take());
        connection.resize_loan(&mut loan, if ResponsePermit::is_needed(bytes) { bytes } else { 0 });
        let fits = self.resize(permit, bytes - Loan::bytes_of(&loan));
        if loan.is_some() {
            permit.get_or_insert_default().loan = loan;
        }
        if let Some(permit) = permit {
            let holder = permit.holder.take();
            permit.holder =
                (permit.units() > 0).then(|| holder.unwrap_or_else(|| connection.hold_reply()));
        }
        fits
    }

    /// Changes the guaranteed part of a permit to `bytes`, without waiting. Returns false, and
    /// changes nothing, if the budget has too little.
    pub fn resize(&self, permit: &mut Option<ResponsePermit>, bytes: usize) -> bool {
        let needed = if ResponsePermit::is_needed(bytes) { bytes.div_ceil(UNIT) } else { 0 };
        let needed = needed.min(self.units);
        let has = permit.as_ref().map_or(0, ResponsePermit::units);
        if needed <= has {
            // The reserve gets its part back first.
            let mut excess = has - needed;
            for part in permit.iter_mut().flat_map(|permit| permit.parts.iter_mut().rev().flatten())
            {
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

/// Memory for a response, until it is dropped.
#[derive(Default)]
pub struct ResponsePermit {
    /// Of the guaranteed part, and of its reserve.
    parts: [Option<OwnedSemaphorePermit>; 2],
    loan: Option<Loan>,
    /// Marks the connection as a holder of guaranteed memory, which is closed first if it stalls.
    holder: Option<HeldReply>,
}

impl ResponsePermit {
    fn of(parts: [Option<OwnedSemaphorePermit>; 2]) -> Self {
        let permit = Self { parts, ..Self::default() };
        audit::allow(permit.bytes());
        permit
    }

    /// Whether a response of this many bytes needs one.
    pub fn is_needed(bytes: usize) -> bool {
        bytes >= SMALL_BYTES
    }

    /// How many bytes it is for.
    pub fn bytes(&self) -> usize {
        self.units() * UNIT + self.borrowed_bytes()
    }

    /// How many of them are borrowed.
    pub fn borrowed_bytes(&self) -> usize {
        Loan::bytes_of(&self.loan)
    }

    fn units(&self) -> usize {
        self.parts.iter().flatten().map(OwnedSemaphorePermit::num_permits).sum()
    }

    /// The response, which keeps its permit until it is written to the socket.
    pub fn hold(self, response: Bytes) -> Bytes {
        Bytes::from_owner(Held { response, _permits: self })
    }

    /// The same for several permits, or whatever else must last as long.
    pub fn hold_all(permits: impl Send + 'static, response: Bytes) -> Bytes {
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
    use crate::admission::PortGroup;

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

    #[tokio::test]
    async fn an_unread_response_moves_to_free_memory_as_far_as_there_is_any() {
        const PART: usize = SMALL_BYTES;
        let budget = ResponseBudget::new(4 * PART);
        let client = Connection::alone_in(&PortGroup::lending(16 * PART), [10, 0, 0, 1]);
        let mut permit = budget.reserve(4 * PART, None).await;
        let mut resize = |parts| {
            let fits = budget.resize_for(&mut permit, parts * PART, &client);
            let permit = permit.as_ref().unwrap();
            (fits, permit.borrowed_bytes() / PART, permit.bytes() / PART)
        };
        assert_eq!([4, 12, 14].map(&mut resize), [(true, 4, 4), (true, 12, 12), (true, 12, 14)]);
        let _other = budget.reserve_for(2 * PART, &client).await;
        assert!(budget.is_exhausted());
        assert_eq!([15, 5, 0].map(&mut resize), [(false, 12, 14), (true, 5, 5), (true, 0, 0)]);
    }
}
