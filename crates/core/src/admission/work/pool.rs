//! The resources that the long requests of a node share: threads, time slices, and memory.

use std::{collections::HashMap, sync::Arc, thread::available_parallelism};

use parking_lot::Mutex;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    task::yield_now,
    time::{Instant, sleep},
};

use super::{
    overload::{Estimate, Overload},
    slices::TimeSlices,
};
use crate::{
    admission::{Connection, ResponseBudget, ResponsePermit},
    context::RoleId,
};

/// The most long requests that have begun. Each may keep a thread, and the runtime has 512.
const THREADS: usize = 128;
/// The most of one role, so that other roles always find a thread.
pub(super) const THREADS_OF_ROLE: usize = THREADS / 2;

/// The resources for the [`WorkQuota`](super::WorkQuota) of a node.
#[derive(Debug)]
pub struct WorkPool {
    threads: Arc<Semaphore>,
    threads_of_roles: Mutex<HashMap<RoleId, Arc<Semaphore>>>,
    pub(super) slices: TimeSlices,
    pub(super) overload: Overload,
    /// See [`Self::throttle`].
    throttled: Semaphore,
    /// The budget of unread responses, from which requests take their permits too.
    pub(super) memory: ResponseBudget,
    /// The largest permit of a request. Only one request can have it, so only one at a time uses
    /// more memory than its permit says.
    pub(super) largest_permit: usize,
    /// The most memory that one request may use.
    pub(super) request_bytes: usize,
    /// A lock for large and one for small permits. Only its holder waits in the queue of `memory`.
    /// So finished responses, which hold memory already, wait behind few new requests.
    entrances: [tokio::sync::Mutex<()>; 2],
}

/// The permission to keep a thread: a permit of the role, and one of the node.
pub(super) type ThreadPermit = [OwnedSemaphorePermit; 2];

impl WorkPool {
    pub(crate) fn new(memory: ResponseBudget, request_bytes: usize) -> Arc<Self> {
        let cpus = available_parallelism().map_or(1, usize::from);
        Arc::new(Self {
            threads: Arc::new(Semaphore::new(THREADS)),
            threads_of_roles: Mutex::default(),
            slices: TimeSlices::new(cpus.div_ceil(2)),
            overload: Overload::default(),
            throttled: Semaphore::new(cpus),
            largest_permit: memory.bytes() / 4 * 3,
            memory,
            request_bytes,
            entrances: Default::default(),
        })
    }

    /// Under overload, waits until few enough long requests run. False if too little time is left
    /// before the deadline.
    pub(super) async fn admit(
        &self,
        estimate: impl Fn() -> Option<Estimate>,
        deadline: Instant,
    ) -> bool {
        while let Some(estimate) = estimate()
            && !estimate.allows(THREADS - self.threads.available_permits(), self.slices.cpus)
        {
            if Instant::now() + estimate.needed_time() >= deadline {
                return false;
            }
            sleep(estimate.pause()).await;
        }
        true
    }

    /// Waits until a request of this role may keep a thread. The semaphores are never closed.
    pub(super) async fn thread(&self, role: RoleId) -> Option<ThreadPermit> {
        let of_role = {
            let mut all = self.threads_of_roles.lock();
            all.retain(|_, semaphore| Arc::strong_count(semaphore) > 1);
            Arc::clone(all.entry(role).or_insert_with(|| Semaphore::new(THREADS_OF_ROLE).into()))
        };
        let of_role = of_role.acquire_owned().await.ok()?;
        Some([of_role, Arc::clone(&self.threads).acquire_owned().await.ok()?])
    }

    /// Waits for memory. `connection` is one of the port whose clients may have to give way.
    pub(super) async fn permit(
        &self,
        bytes: usize,
        connection: Option<&Connection>,
    ) -> Option<ResponsePermit> {
        let _first = self.entrances[usize::from(self.memory.is_small(bytes))].lock().await;
        self.memory.reserve(bytes, connection).await
    }

    /// Lets all other tasks run first. Tasks call this before work that is short but not cheap.
    /// Only one of them for each CPU is in the runtime's queue, so a cheap request waits for a few
    /// of them and not for all.
    pub async fn throttle(&self) {
        let _queued = self.throttled.acquire().await;
        yield_now().await;
    }
}
