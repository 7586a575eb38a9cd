//! Limits the memory of large requests that run, and of those that arrive without a loan.
//!
//! A request arrives in borrowed free memory (a *loan*) if there is any, so a slow client delays
//! nobody. It never runs on a loan: a longer queue before the log would only make requests time
//! out.
//!
//! A request asks for its whole size, and waits in order: first for its IP address's *share* (three
//! quarters of the budget), then for the node's budget. Meanwhile the node does not read it.
//! Smaller requests may instead use a separate *reserve*, which large ones cannot take. So a slow
//! upload of a large value does not delay them.
//!
//! A request waits for half of a unary call's deadline, or else up to 60 s, and is then refused.
//! Beyond 256 waiting requests, it may be refused at once. gRPC announces the size of a request.
//! For Redis, the node estimates it from the first arguments.
//!
//! # Invariants
//! - One request can always finish. One request at a time that outgrows its permit may exceed the
//!   budget (the *overdraft*). So requests that hold memory never wait for each other.
//! - A waiting request closes only connections that stall. These hold the memory that it waits for,
//!   or have unread replies while it yields to replies.

use std::{
    collections::HashMap,
    net::IpAddr,
    sync::{
        Arc, Weak,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use futures::future::OptionFuture;
use parking_lot::Mutex;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{sleep, timeout},
};

use super::{
    Connection, HeldRequest, Shortage, audit, permits::SMALL_BYTES, response_budget::ResponseBudget,
};
use crate::{
    error::{Error, Result},
    memory,
    observe::{Limit, Metrics, step},
};

/// How long a request without a deadline waits for memory.
pub const REQUEST_PATIENCE: Duration = Duration::from_secs(60);
/// About the most that a request has buffered by the time that it waits.
const WAITING_BYTES: usize = 64 * 1024;
/// The largest request that may use the reserve: 1 MiB of values in a thousand operations. A larger
/// one also asks the [`pool`](super::pool) while it arrives.
pub const MEDIUM_BYTES: usize = 1536 * 1024;
/// This many requests may always wait. More need free memory for their buffers.
const FEW_WAITING: usize = 256;

/// The bytes that the large requests of all clients may take.
#[derive(Debug)]
pub struct RequestBudget {
    bytes: usize,
    /// The node's budget, with a permit for each byte.
    free: Arc<Semaphore>,
    /// The share of each address that holds or waits for memory.
    shares: Mutex<HashMap<IpAddr, Weak<Semaphore>>>,
    /// The two pools of the reserve, for small and for medium requests, each with the size of its
    /// largest request. Small requests may use both.
    reserve: [(Arc<Semaphore>, usize); 2],
    /// The one overdraft.
    overdraft: Arc<Semaphore>,
    waiting: AtomicUsize,
    responses: ResponseBudget,
    metrics: Arc<Metrics>,
}

/// Memory for a request, until it is dropped.
pub struct RequestMemory {
    /// The permits of the address's share, and of the node's budget. Boxed, to keep an idle
    /// connection small.
    parts: Box<[OwnedSemaphorePermit; 2]>,
    /// The permit of the reserve, if the request uses that instead. `parts` are then empty.
    reserved: Option<OwnedSemaphorePermit>,
    overdraft: Option<OwnedSemaphorePermit>,
    _held: HeldRequest,
}

impl RequestMemory {
    /// Whether it is enough for a request of this size.
    pub fn covers(&self, bytes: usize) -> bool {
        let mut permits = self.reserved.iter().chain(&self.parts[1..]);
        self.overdraft.is_some() || permits.any(|permit| bytes <= permit.num_permits())
    }

    /// Whether it covers a request of the size from which memory is always needed.
    pub fn is_large(&self) -> bool {
        self.covers(SMALL_BYTES)
    }

    /// Gives back the overdraft, and all bytes beyond `bytes`.
    pub fn shrink(&mut self, bytes: usize) {
        self.overdraft = None;
        for part in self.parts.iter_mut().chain(&mut self.reserved) {
            drop(part.split(part.num_permits().saturating_sub(bytes)));
        }
    }

    fn add(memory: &mut Option<Self>, parts: [OwnedSemaphorePermit; 2], to: &Arc<Connection>) {
        audit::allow(parts[1].num_permits());
        match memory {
            Some(memory) => {
                memory.parts.iter_mut().zip(parts).for_each(|(own, more)| own.merge(more));
                memory.reserved = None;
            }
            None => {
                *memory = Some(Self {
                    parts: parts.into(),
                    reserved: None,
                    overdraft: None,
                    _held: to.hold_request(),
                })
            }
        }
    }
}

impl RequestBudget {
    /// A smaller request is part of what its connection costs.
    pub const TINY_BYTES: usize = 2 * 1024;

    pub(super) fn new(bytes: usize, responses: ResponseBudget, metrics: Arc<Metrics>) -> Self {
        let bytes = bytes.min(u32::MAX as usize);
        let quarter = bytes / 4 / 4;
        let [free, small, medium, overdraft] =
            [bytes, quarter, 3 * quarter, 1].map(|permits| Arc::new(Semaphore::new(permits)));
        let reserve = [(small, quarter / 2), (medium, MEDIUM_BYTES.min(3 * quarter))];
        let (shares, waiting) = Default::default();
        Self { bytes, free, shares, reserve, overdraft, waiting, responses, metrics }
    }

    /// Whether a request of this size needs memory. The number of requests bounds the small ones.
    pub fn is_needed(bytes: usize) -> bool {
        bytes >= SMALL_BYTES
    }

    /// Whether any request waits for memory.
    pub fn has_queue(&self) -> bool {
        self.waiting.load(Relaxed) > 0
    }

    /// Whether less than half of the budget is in use. Optional uses stop there, and leave the rest
    /// to requests that need it.
    pub fn has_spare(&self) -> bool {
        self.free.available_permits() > self.bytes / 2
    }

    /// Makes `memory` enough for a request of this size, if that needs no wait.
    pub fn try_reserve(
        &self,
        memory: &mut Option<RequestMemory>,
        bytes: usize,
        connection: &Arc<Connection>,
    ) -> bool {
        !Self::is_needed(bytes) || self.try_reserve_any(memory, bytes, connection)
    }

    /// Like [`Self::try_reserve`], but a small request takes memory too.
    pub fn try_reserve_any(
        &self,
        memory: &mut Option<RequestMemory>,
        bytes: usize,
        connection: &Arc<Connection>,
    ) -> bool {
        match memory {
            Some(memory) if memory.covers(bytes) => return true,
            None if self.must_yield() => return false,
            _ => {}
        }
        if let Some(parts) = self.try_take(memory.as_ref(), bytes, connection) {
            RequestMemory::add(memory, parts, connection);
            return true;
        }
        if memory.is_some() {
            return false;
        }
        let take = |part: Arc<Semaphore>| part.try_acquire_many_owned(bytes as u32).ok();
        let reserved = self.reserve_for(bytes).find_map(take);
        *memory = reserved.and_then(|reserved| self.in_reserve(reserved, connection));
        memory.is_some()
    }

    fn try_take(
        &self,
        memory: Option<&RequestMemory>,
        bytes: usize,
        connection: &Connection,
    ) -> Option<[OwnedSemaphorePermit; 2]> {
        let missing = self.missing(memory, bytes, connection);
        let [share, node] = missing.map(|(of, more)| of.try_acquire_many_owned(more).ok());
        Some([share?, node?])
    }

    /// The parts of the reserve that a request of this size may use.
    fn reserve_for(&self, bytes: usize) -> impl Iterator<Item = Arc<Semaphore>> {
        self.reserve.iter().filter(move |(_, most)| bytes <= *most).map(|(part, _)| part.clone())
    }

    /// The memory of a request that has a permit of the reserve.
    fn in_reserve(
        &self,
        reserved: OwnedSemaphorePermit,
        connection: &Arc<Connection>,
    ) -> Option<RequestMemory> {
        audit::allow(reserved.num_permits());
        let (parts, _held) = (self.try_take(None, 0, connection)?, connection.hold_request());
        Some(RequestMemory {
            parts: parts.into(),
            reserved: Some(reserved),
            overdraft: None,
            _held,
        })
    }

    /// Waits until `memory` is enough for a request of this size.
    ///
    /// # Errors
    /// `ResourceExhausted` after `patience`, or at once if the buffers of the waiting requests
    /// would make memory short.
    pub async fn reserve(
        &self,
        memory: &mut Option<RequestMemory>,
        bytes: usize,
        connection: &Arc<Connection>,
        patience: Duration,
    ) -> Result<()> {
        let _waiting = Waiting::join(&self.waiting, bytes).ok_or_else(|| self.refusal())?;
        let _step = step("admission");
        let grown = timeout(patience, self.grow(memory, bytes, connection)).await;
        grown.ok().flatten().ok_or_else(|| self.refusal())
    }

    /// Counts a refusal, and returns its error.
    pub fn refusal(&self) -> Error {
        self.metrics.refused_at(Limit::InFlightBytes);
        Error::ResourceExhausted(format!(
            "this node is at its limit of {} bytes in flight; nothing was applied; try again \
             later, or on another node",
            self.bytes
        ))
    }

    /// Waits for the first of three sources: the share and the budget; the reserve, for a request
    /// that holds no memory yet; or the overdraft, for a request that holds some.
    async fn grow(
        &self,
        memory: &mut Option<RequestMemory>,
        bytes: usize,
        connection: &Arc<Connection>,
    ) -> Option<()> {
        debug_assert!(
            memory.as_ref().is_none_or(|memory| memory.overdraft.is_none()),
            "the one request that can always finish waits for memory"
        );
        let [(share, share_permits), (node, node_permits)] =
            self.missing(memory.as_ref(), bytes, connection);
        let in_order = async {
            let holders = Some(connection.address().ip());
            let share = acquire(share, share_permits, holders, connection).await?;
            let node = acquire(node, node_permits, None, connection).await?;
            self.yield_to_replies(connection).await;
            Some([share, node])
        };
        let reserve = self.reserve_for(bytes).next().filter(|_| memory.is_none());
        let reserved = OptionFuture::from(reserve.map(|part| async move {
            let reserved = part.acquire_many_owned(bytes as u32).await.ok()?;
            self.yield_to_replies(connection).await;
            self.in_reserve(reserved, connection)
        }));
        let overdraft = acquire(Arc::clone(&self.overdraft), 1, None, connection);
        tokio::select! {
            parts = in_order => RequestMemory::add(memory, parts?, connection),
            Some(reserved) = reserved => *memory = Some(reserved?),
            overdraft = overdraft, if memory.is_some() => {
                let memory = memory.as_mut()?;
                (memory.overdraft, memory.reserved) = (overdraft, None);
            }
        }
        Some(())
    }

    /// Whether new requests must wait for replies to drain. Replies that wait for memory retain the
    /// values that further writes would replace.
    fn must_yield(&self) -> bool {
        self.responses.is_exhausted() && memory::is_short()
    }

    /// Waits while `must_yield`, and closes clients that do not read their replies. No reply may be
    /// waiting that would close them.
    async fn yield_to_replies(&self, connection: &Connection) {
        let yielded = async {
            while self.must_yield() {
                sleep(memory::POLL).await;
            }
        };
        tokio::select! {
            biased;
            () = yielded => {}
            never = connection.make_room(Shortage::Replies) => match never {},
        }
    }

    /// The semaphores of the address's share and of the budget, each with the permits that the
    /// request lacks. A request that is larger than one of them takes all of it.
    fn missing(
        &self,
        memory: Option<&RequestMemory>,
        bytes: usize,
        connection: &Connection,
    ) -> [(Arc<Semaphore>, u32); 2] {
        let lacks = |part: usize, most: usize| {
            let has = memory.map_or(0, |memory| memory.parts[part].num_permits());
            bytes.min(most).saturating_sub(has) as u32
        };
        let (address, share_bytes) = (connection.address().ip(), self.bytes - self.bytes / 4);
        let mut shares = self.shares.lock();
        let share = shares.get(&address).and_then(Weak::upgrade).unwrap_or_else(|| {
            let share = Arc::new(Semaphore::new(share_bytes));
            shares.retain(|_, share| share.strong_count() > 0);
            shares.insert(address, Arc::downgrade(&share));
            share
        });
        [(share, lacks(0, share_bytes)), (Arc::clone(&self.free), lacks(1, self.bytes))]
    }
}

/// Waits for permits, and meanwhile closes stalled clients that hold memory of requests: those of
/// the address `holders`, or of any address.
async fn acquire(
    semaphore: Arc<Semaphore>,
    permits: u32,
    holders: Option<IpAddr>,
    connection: &Connection,
) -> Option<OwnedSemaphorePermit> {
    tokio::select! {
        biased;
        permit = semaphore.acquire_many_owned(permits) => permit.ok(),
        never = connection.make_room(Shortage::Requests(holders)) => match never {},
    }
}

/// Counts a request that waits for memory.
pub(super) struct Waiting<'a>(&'a AtomicUsize);

impl<'a> Waiting<'a> {
    /// Joins the waiters in `count`. `None` if their buffers would make memory short, assuming that
    /// each request has `bytes`.
    pub(super) fn join(count: &'a AtomicUsize, bytes: usize) -> Option<Self> {
        let (ahead, waiting) = (count.fetch_add(1, Relaxed), Self(count));
        let buffered = ahead * bytes.min(WAITING_BYTES);
        (ahead < FEW_WAITING || !memory::would_be_short(buffered as u64)).then_some(waiting)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;

    use super::*;

    const PART: usize = SMALL_BYTES;

    fn budget(parts: usize) -> RequestBudget {
        let metrics = Arc::new(Metrics::new("test", []));
        RequestBudget::new(parts * PART, ResponseBudget::new(PART), metrics)
    }

    #[tokio::test(start_paused = true)]
    async fn requests_that_fill_the_budget_and_then_grow_all_finish() {
        let (budget, client) = (budget(8), Connection::alone());
        let request = async |_| {
            let mut memory = None;
            for parts in 1..=5 {
                if !budget.try_reserve(&mut memory, parts * PART, &client) {
                    let grown =
                        budget.reserve(&mut memory, parts * PART, &client, REQUEST_PATIENCE);
                    grown.await.unwrap();
                }
                tokio::task::yield_now().await;
            }
        };
        join_all((0..20).map(request)).await;
        assert_eq!(budget.free.available_permits(), 8 * PART);
    }

    #[tokio::test(start_paused = true)]
    async fn smaller_requests_pass_larger_ones() {
        let (budget, client) = (budget(512), Connection::alone());
        let [mut large, mut medium, mut next] = [None, None, None];
        assert!(budget.try_reserve(&mut large, 8 << 20, &client));
        assert!(!budget.try_reserve(&mut None, 2 << 20, &client));
        assert!(budget.try_reserve(&mut medium, 1 << 20, &client));
        let waiting = budget.reserve(&mut next, 1 << 20, &client, REQUEST_PATIENCE);
        let mut waiting = std::pin::pin!(waiting);
        assert!(futures::poll!(&mut waiting).is_pending());
        assert!(budget.try_reserve(&mut None, 256 << 10, &client));
        drop(medium);
        waiting.await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn the_queue_of_one_address_does_not_delay_another() {
        let (budget, mut held, mut next) = (budget(8), None, None);
        let [greedy, other] = [1, 2].map(|last| Connection::alone_from([10, 0, 0, last]));
        assert!(budget.try_reserve(&mut held, 6 * PART, &greedy));
        let (late, passed) =
            tokio::join!(budget.reserve(&mut next, 2 * PART, &greedy, REQUEST_PATIENCE), async {
                tokio::time::advance(REQUEST_PATIENCE / 2).await;
                budget.try_reserve(&mut None, 2 * PART, &other)
            });
        assert!(passed && matches!(late, Err(Error::ResourceExhausted(_))));
    }
}
