//! Bounds the time and the memory of each request, whether its code cooperates or not.
//!
//! # Purpose
//! The task of a connection answers most requests within microseconds. A union of large sets or a
//! script takes as long as thousands of them, and may allocate far more than its arguments have. In
//! the same task, it would block the event loop, and with it Raft and all other clients.
//!
//! # Flow
//! 1. A request begins as short [`WorkQuota`], on the thread of its connection.
//! 2. At each checkpoint of the [`quota`], the work reads the clock and jemalloc's counters for
//!    the thread (`meter`). After a few milliseconds or megabytes it fails, and
//!    [`WorkQuota::must_wait`] says so. Nothing has been applied.
//! 3. [`WorkQuota::wait`] waits for memory and for a thread of the node's [`WorkPool`].
//!    Under `overload`, it also waits until it can probably finish.
//! 4. The request begins again as long work. It keeps its thread, while another one takes over the
//!    runtime's tasks. It runs in time `slices`, and its permit grows with what it allocates.
//!
//! `run_with_restarts!` is the loop around these steps. [`offload()`] is for large work that cannot
//! begin again, such as encoding a reply.
//!
//! A request's *permit* is memory from the budget of unread responses. If a request runs for
//! another node, that node is the *caller*. It needs memory for the reply too, so it *offers* a
//! size, which the reply must not exceed.
//!
//! A transaction or script whose copies exceed 3/4 of `answer_bytes`, and that finds no free
//! memory, waits and runs again until its deadline.
//!
//! # Invariants
//! - Short work waits for nothing. A request that waits for memory holds none, and no thread.
//! - A request has a permit for all that it keeps while it waits, beyond [`FEW_BYTES`].
//! - At most one request uses more memory than its permit, and only with permits of the pool.
//!   Otherwise a transaction waits and begins again. None uses more than `request_bytes`.
//! - Long work ends at its deadline, and soon after its client has gone.

mod meter;
mod offload;
mod overload;
mod pool;
mod presence;
pub mod quota;
mod restart;
mod slices;
#[cfg(test)]
mod tests;

use std::{sync::Arc, time::Duration};

use tokio::time::{Instant, timeout_at};

pub(super) use self::meter::allocated;
pub use self::restart::run_with_restarts;
pub use self::{
    meter::ThreadTime,
    offload::{ITEM_BYTES, is_large, offload, offload_polls},
    pool::WorkPool,
    presence::Presence,
};
use self::{
    pool::ThreadPermit,
    slices::{SLICE, Slice},
};
use super::{
    Connection, ResponsePermit, audit,
    event_loop::blocking,
    pool::{Permit, Rank, free},
    response_budget::SMALL_RESPONSE_BYTES,
};
use crate::{
    context::Ctx,
    error::{Error, Result},
    memory::Hold,
    threshold,
};

threshold! {
    /// The most steps of short work.
    const SHORT_STEPS = 4 * 1024, at least 2;
}
/// Short work may take this much real time, and then as much CPU time again. Only the second clock
/// needs a system call, and only the first one runs while the thread is preempted.
const SHORT_TIME: Duration = Duration::from_micros(1500);
threshold! {
    /// The most memory of short work. A transaction of the largest value copies it once or twice.
    const SHORT_BYTES = 4 * 1024 * 1024, at least 1024;
}
/// A request may keep this much without a permit. The limit on connections bounds the sum.
const FEW_BYTES: usize = 64 * 1024;
threshold! {
    /// The steps between two readings of the clock.
    const CLOCK_STEPS = 64, at least 1;
}
/// For this long, a closed connection does not end long work. A client may close its side after its
/// last command, and still wait for the reply.
const GRACE: Duration = Duration::from_secs(1);
/// The most extra time that the scripts of a request may get in all its attempts: for new keys, and
/// on a busy host.
const MAX_EARNED: Duration = Duration::from_secs(60);
/// The step by which the deadline of a script moves while the script has CPU time left.
const STARVED_TIME: Duration = Duration::from_secs(1);
/// How far it moves for that reason. An endless script must not keep a busy host busy for long.
const MAX_STARVED: Duration = Duration::from_secs(12);
/// How long work for another node waits for memory while that node holds a large permit. Two nodes
/// that ask each other would otherwise deadlock.
const CALLER_PATIENCE_MS: std::ops::Range<u64> = 100..400;

/// The time and the memory that one request has used and may use. The default has no pool, so it
/// cannot become long work, and takes no permit.
#[derive(Default)]
pub struct WorkQuota {
    pool: Option<Arc<WorkPool>>,
    /// The steps of this attempt. Only short work has a limit on them.
    steps: usize,
    /// The steps since the last reading of the clock.
    unclocked_steps: usize,
    /// When the present run of short work first read the clock.
    begun: Option<Instant>,
    /// When that run must end. Set once it has taken `SHORT_TIME` of real time.
    short_deadline: Option<ThreadTime>,
    /// When the running script must end.
    script_deadline: Option<ThreadTime>,
    /// The bytes that earlier runs have allocated and not freed.
    retained: i64,
    /// The thread's allocation counter when the present run began; `None` between runs.
    origin: Option<i64>,
    permit: Option<ResponsePermit>,
    /// The memory for which the request must wait.
    wanted: usize,
    /// For a request of another node: the bytes of reply for which that node has memory.
    caller_bytes: Option<usize>,
    /// The bytes for which that node must get memory before it asks again.
    caller_needs: Option<usize>,
    /// Whether requests like this one have taken long for short work.
    is_expensive: bool,
    /// Requests of one class take about as long as each other.
    class: Option<u64>,
    /// Whether the request has failed only to begin again after [`Self::wait`].
    must_wait: bool,
    /// Why the request must end.
    failed: Option<Error>,
    long: Option<Box<Long>>,
}

/// The additional state of long work.
struct Long {
    thread: Option<ThreadPermit>,
    slice: Option<Slice>,
    /// How long the request has run: the total length of its finished time slices.
    attained: Duration,
    begun: Instant,
    deadline: Instant,
    /// The part of the deadline that scripts have earned.
    earned: Duration,
    client: Option<Presence>,
    /// Whether it is a transaction, which keeps no results between its attempts, and so can wait
    /// for free memory.
    is_txn: bool,
    /// For what the present run is about to allocate beyond the largest permit.
    growth: Permit,
    /// The bytes for which an attempt has found no free memory.
    lacked: Option<usize>,
}

impl WorkQuota {
    /// Short work of a node.
    pub fn new(pool: &Arc<WorkPool>) -> Self {
        Self { pool: Some(Arc::clone(pool)), ..Self::default() }
    }

    /// Short work for another node, which has memory for a reply of `caller_bytes`. 0 means that
    /// it takes any reply.
    pub fn for_caller(pool: &Arc<WorkPool>, caller_bytes: u64) -> Self {
        let caller_bytes = usize::try_from(caller_bytes).ok().filter(|bytes| *bytes > 0);
        Self { caller_bytes, ..Self::new(pool) }
    }

    /// Short work of the same node, for a part of this request that runs beside others.
    pub(crate) fn sibling(&self) -> Self {
        Self { pool: self.pool.clone(), ..Self::default() }
    }

    /// Whether the request is short, and keeps too little to need a permit.
    pub(crate) fn is_fresh(&self) -> bool {
        !self.is_long() && self.bytes() <= FEW_BYTES
    }

    /// Notes that the request has dropped results, and now keeps at most `bytes`.
    pub(crate) fn keeps_at_most(&mut self, bytes: usize) {
        self.retained = self.retained.min(bytes as i64);
    }

    /// Names the requests that take about as long as this one. If they are expensive, short work
    /// waits for cheaper requests: see [`WorkPool::throttle`].
    pub fn set_class(&mut self, class: u64, is_expensive: bool) {
        (self.class, self.is_expensive) = (Some(class), is_expensive);
    }

    /// Comes before each attempt of a transaction. The previous attempt has been dropped.
    pub(crate) async fn begin_attempt(&mut self) {
        self.forget_attempt();
        if let Some(long) = &mut self.long {
            long.is_txn = true;
        }
        if let Some(pool) = self.pool.as_ref().filter(|_| self.is_expensive && !self.is_long()) {
            pool.throttle().await;
        }
    }

    /// Lets cheaper requests run first: see [`WorkPool::throttle`].
    pub(crate) async fn throttle(&self) {
        if let Some(pool) = &self.pool {
            pool.throttle().await;
        }
    }

    /// Notes that all results so far have been dropped.
    pub(crate) fn forget_attempt(&mut self) {
        (self.retained, self.steps) = (0, 0);
        if !self.is_long() {
            self.permit = None;
        }
    }

    /// Runs a part of the request within its [`quota`].
    ///
    /// # Errors
    /// If a checkpoint has failed, even if `run` has ignored that.
    pub fn run<T>(&mut self, run: impl FnOnce() -> T) -> Result<T> {
        self.enter(|| {
            quota::step(0)?;
            let done = run();
            quota::keep().map(|()| done)
        })
    }

    /// Like [`Self::run`], but `run` must look at the result of each checkpoint itself.
    pub(crate) fn enter<T>(&mut self, run: impl FnOnce() -> T) -> T {
        self.in_slice(|work| {
            (work.origin, work.begun, work.short_deadline) = (Some(meter::allocated()), None, None);
            let done = audit::measured(|| quota::lend(work, run));
            (work.retained, work.origin) = (work.net_bytes(), None);
            done
        })
    }

    /// Runs short work in place. Long work leaves the runtime, and runs in time slices.
    fn in_slice<T>(&mut self, run: impl FnOnce(&mut Self) -> T) -> T {
        if !self.is_long() {
            return run(self);
        }
        // Long work may read a frozen copy of the state, which retains replaced values.
        let _hold = Hold::frozen();
        blocking(|| {
            // A failure is stored, and the first checkpoint returns it.
            drop(self.next_slice());
            let done = run(self);
            if let (Some(pool), Some(long)) = (&self.pool, &mut self.long) {
                long.growth = Permit::default();
                long.end_slice().into_iter().for_each(|slice| pool.slices.end(slice));
                if let (Some(class), None) = (self.class, &self.failed) {
                    let bytes = self.permit.as_ref().map_or(0, ResponsePermit::bytes);
                    pool.overload.record_success(class, long.attained, bytes);
                }
            }
            done
        })
    }

    /// Ends the present time slice, and blocks until the next one or the deadline.
    fn next_slice(&mut self) -> Result<()> {
        let (Some(pool), Some(long)) = (&self.pool, &mut self.long) else { return Ok(()) };
        let ended = long.end_slice();
        long.slice = pool.slices.next(ended, long.attained, long.deadline);
        if long.slice.is_some() { Ok(()) } else { Err(self.fail_late()) }
    }

    /// Ends long work at its deadline.
    fn fail_late(&mut self) -> Error {
        let error = match self.long.as_deref() {
            Some(Long { lacked: Some(bytes), .. }) => Error::no_memory(*bytes),
            Some(long) if long.is_to_blame() => too_long(long.deadline - long.begun),
            long => self.miss(long.map_or(Duration::ZERO, |long| long.attained)),
        };
        self.fail(error)
    }

    /// Records that the request has run out of time because of other requests, after running for
    /// `attained`. Returns its error.
    fn miss(&self, attained: Duration) -> Error {
        if let Some((pool, class)) = self.pool.as_ref().zip(self.class) {
            pool.overload.record_miss(class, attained);
        }
        busy()
    }

    /// Counts steps and checks the memory. Checks the time only every `CLOCK_STEPS`.
    fn step(&mut self, steps: usize) -> Result<()> {
        self.steps = self.steps.saturating_add(steps);
        self.unclocked_steps = self.unclocked_steps.saturating_add(steps);
        CLOCK_STEPS.note_if(|| self.unclocked_steps >= CLOCK_STEPS.get());
        if self.unclocked_steps >= CLOCK_STEPS.get() { self.check() } else { self.reserve(0) }
    }

    /// The full checkpoint. Short work restarts at its limits. Long work fails at its deadline or
    /// without its client, and lets others run after each time slice.
    fn check(&mut self) -> Result<()> {
        self.reserve(0)?;
        self.unclocked_steps = 0;
        let now = Instant::now();
        let Some(long) = &self.long else {
            if self.short_deadline.is_none() && now >= *self.begun.get_or_insert(now) + SHORT_TIME {
                self.short_deadline = Some(ThreadTime::after(SHORT_TIME));
            }
            let is_over = self.short_deadline.is_some_and(ThreadTime::is_over);
            return if is_over || SHORT_STEPS.reached_if(self.steps > SHORT_STEPS.get()) {
                Err(self.restart(0))
            } else {
                Ok(())
            };
        };
        if now >= long.deadline {
            // On a busy host, the deadline comes before a script has had its CPU time.
            let is_starved =
                self.script_deadline.is_some() && long.is_to_blame() && long.earned < MAX_STARVED;
            if is_starved && !self.postpone(STARVED_TIME).is_zero() {
                return self.check();
            }
            return Err(self.fail_late());
        }
        if long.slice.is_none_or(|slice| now >= slice.begun + SLICE) {
            if now >= long.begun + GRACE && long.client.as_ref().is_some_and(Presence::has_gone) {
                return Err(self.fail(Error::Unavailable("the client has gone".into())));
            }
            self.next_slice()?;
        }
        if self.script_deadline.is_some_and(ThreadTime::is_over) {
            return Err(self.end_script());
        }
        Ok(())
    }

    /// Gives a script and its request more time.
    fn earn(&mut self, time: Duration) {
        let time = self.postpone(time);
        self.script_deadline = self.script_deadline.map(|deadline| deadline.later(time));
    }

    /// Postpones the deadline of long work by up to `time`, and returns by how much. Work for
    /// another node gets nothing, because that node would not wait longer.
    fn postpone(&mut self, time: Duration) -> Duration {
        let long = self.long.as_mut().filter(|_| self.caller_bytes.is_none());
        long.map_or(Duration::ZERO, |long| {
            let time = time.min(MAX_EARNED.saturating_sub(long.earned));
            (long.deadline, long.earned) = (long.deadline + time, long.earned + time);
            time
        })
    }

    /// Whether it is the work [for another node](Self::for_caller).
    pub(crate) fn is_for_caller(&self) -> bool {
        self.caller_bytes.is_some()
    }

    /// The context of the request, with the time that its scripts have earned.
    pub(crate) fn extend(&self, ctx: Ctx) -> Ctx {
        let earned = self.long.as_ref().map_or(Duration::ZERO, |long| long.earned);
        Ctx { timeout: ctx.timeout + earned, ..ctx }
    }

    /// The error of a script that is out of time. It is not stored, so only the script fails, not
    /// its transaction. The next step reads the clock again.
    fn end_script(&mut self) -> Error {
        self.unclocked_steps = CLOCK_STEPS.get();
        Error::Invalid("the script has no time for this".into())
    }

    fn net_bytes(&self) -> i64 {
        self.retained + self.origin.map_or(0, |origin| meter::allocated().wrapping_sub(origin))
    }

    /// The memory that the request has allocated and not freed.
    pub fn bytes(&self) -> usize {
        usize::try_from(self.net_bytes()).unwrap_or(0)
    }

    fn request_bytes(&self) -> usize {
        self.pool.as_ref().map_or(usize::MAX, |pool| pool.request_bytes)
    }

    /// Checks that the request may have `more` bytes than it has. Short work needs no permit while
    /// it runs, because only one request runs on each thread.
    fn reserve(&mut self, more: usize) -> Result<()> {
        if let Some(error) = &self.failed {
            return Err(error.clone());
        }
        let bytes = self.bytes().saturating_add(more);
        match self.is_long() {
            false if !SHORT_BYTES.reached_if(bytes > SHORT_BYTES.get()) => Ok(()),
            _ if bytes > self.request_bytes() => Err(self.fail(too_large(self.request_bytes()))),
            false => Err(self.restart(bytes)),
            true if !self.finds_memory(bytes, more) => Err(self.lack_memory(bytes)),
            true => self.cover(bytes),
        }
    }

    /// Ends an attempt for which the node has too little free memory now.
    fn lack_memory(&mut self, bytes: usize) -> Error {
        let Some(long) = self.long.as_mut().filter(|long| long.is_txn) else {
            return self.fail(Error::no_memory(bytes));
        };
        // More each time, so that a transaction that never fits begins again only a few times.
        long.lacked = Some(long.lacked.map_or(bytes, |before| bytes.max(before + before / 8)));
        self.restart(bytes)
    }

    /// Checks only that the node has `more` bytes free. They count towards no limit.
    pub(crate) fn expect(&mut self, more: usize) -> Result<()> {
        let bytes = self.bytes().saturating_add(more);
        if self.finds_memory(bytes, more) {
            Ok(())
        } else {
            Err(self.fail(Error::no_memory(bytes)))
        }
    }

    /// Whether the request may grow by `more` to a total of `bytes`. Beyond the largest permit, the
    /// pool must have `more` free. Long work keeps a permit for them until its next checkpoint.
    fn finds_memory(&mut self, bytes: usize, more: usize) -> bool {
        if self.pool.as_ref().is_none_or(|pool| bytes <= pool.largest_permit) {
            return true;
        }
        let mut short = Permit::default();
        let growth = self.long.as_mut().map_or(&mut short, |long| &mut long.growth);
        growth.renew(more, Rank::Work) && margin(bytes - more) <= free(Rank::Work)
    }

    /// Gets a permit for all that the request has allocated, because it keeps that after this run.
    fn keep(&mut self) -> Result<()> {
        self.reserve(0)?;
        self.cover(self.bytes())
    }

    /// Extends the permit to `bytes`, or restarts the request if that would have to wait.
    fn cover(&mut self, bytes: usize) -> Result<()> {
        let Some(pool) = self.pool.as_ref().filter(|_| bytes > FEW_BYTES) else { return Ok(()) };
        let needed = bytes.min(pool.largest_permit);
        let has = self.permitted_bytes();
        if has >= needed || pool.memory.resize(&mut self.permit, needed) {
            debug_assert!(
                self.covers(bytes) || !ResponsePermit::is_needed(needed),
                "a request keeps {bytes} bytes without a permit for them"
            );
            return Ok(());
        }
        Err(self.restart(bytes))
    }

    /// Ends the request, so that it begins again as long work with this much memory.
    fn restart(&mut self, bytes: usize) -> Error {
        (self.must_wait, self.wanted) = (true, bytes);
        self.fail(busy())
    }

    fn fail(&mut self, error: Error) -> Error {
        self.failed.get_or_insert(error).clone()
    }

    /// Long work that waits for nothing.
    #[cfg(any(test, feature = "fuzz"))]
    pub fn unlimited() -> Self {
        let long = Long::new(Duration::from_secs(3600), None);
        Self { long: Some(Box::new(long)), ..Self::default() }
    }

    /// How many steps the request has taken.
    #[cfg(any(test, feature = "fuzz"))]
    pub fn steps(&self) -> usize {
        self.steps
    }

    /// Whether the request must begin again after [`Self::wait`].
    pub fn must_wait(&self) -> bool {
        self.must_wait
    }

    /// Whether the request has waited, and has a thread of its own.
    pub fn is_long(&self) -> bool {
        self.long.is_some()
    }

    /// Makes a request that must wait for memory ask for the largest permit. It then never waits
    /// again, which matters if it keeps earlier results meanwhile.
    pub fn want_most(&mut self) {
        if self.wanted > FEW_BYTES {
            self.wanted = usize::MAX;
        }
    }

    /// Waits until the request may begin again as long work: for free memory if it lacked some, for
    /// admission under overload, for a permit, and for a thread. The timeout counts from the first
    /// call, and is for all of the work. `connection` is any one of the port.
    ///
    /// # Errors
    /// `ResourceExhausted` if the node has too much other work. The work is then short again.
    pub async fn wait(
        &mut self,
        client: Option<Presence>,
        connection: Option<&Connection>,
        ctx: Ctx,
    ) -> Result<()> {
        let Self { pool, long, permit, wanted, caller_bytes, class, .. } = std::mem::take(self);
        let pool = pool.ok_or_else(busy)?;
        let _step = crate::observe::step("admission");
        *self = Self { caller_bytes, class, ..Self::new(&pool) };
        let mut long = long.unwrap_or_else(|| Box::new(Long::new(ctx.timeout, client)));
        if let Some(class) = class {
            pool.overload.record_need(class, wanted);
        }
        let (estimate, end) = (|| pool.overload.estimate(class?, ctx.timeout), long.deadline);
        // The latest time at which the request can begin and probably still finish.
        let last_start = || estimate().map_or(end, |estimate| end - estimate.needed_time());
        let wanted = estimate().map_or(wanted, |estimate| estimate.bytes.max(wanted));
        let before = permit.map_or(0, |permit| permit.bytes());
        long.growth = Permit::default();
        // A request that waits for memory holds no thread.
        if wanted > FEW_BYTES {
            long.thread = None;
        }
        if let Some(bytes) = long.lacked {
            // Time that a script has earned is only for running.
            let freed = Permit::take(bytes + margin(bytes) as usize);
            let freed = Box::pin(timeout_at(end.min(Instant::now() + ctx.timeout), freed));
            drop(freed.await.map_err(|_| Error::no_memory(bytes))?);
        }
        if long.thread.is_none() && !pool.admit(estimate, end).await {
            return Err(self.miss(Duration::ZERO));
        }
        if wanted > FEW_BYTES {
            // Twice as much as before, so that a growing request begins again only a few times.
            let bytes = wanted.max(2 * before);
            let bytes = if bytes > pool.largest_permit / 2 { pool.largest_permit } else { bytes };
            // If the caller holds a large permit meanwhile, wait only briefly: see
            // `CALLER_PATIENCE_MS`.
            let held_by_caller = caller_bytes.filter(|bytes| *bytes > SMALL_RESPONSE_BYTES);
            let deadline = held_by_caller.map_or(last_start(), |_| {
                let patience = Duration::from_millis(rand::random_range(CALLER_PATIENCE_MS));
                last_start().min(Instant::now() + patience)
            });
            let permit = timeout_at(deadline, pool.permit(bytes, connection)).await;
            self.caller_needs = held_by_caller.filter(|_| permit.is_err());
            self.permit = permit.map_err(|_| self.miss(Duration::ZERO))?;
        }
        if long.thread.is_none() {
            let thread = timeout_at(last_start(), pool.thread(ctx.role)).await;
            long.thread = Some(thread.ok().flatten().ok_or_else(|| self.miss(Duration::ZERO))?);
        }
        self.long = Some(long);
        Ok(())
    }

    /// Gives long work a new timeout, for the next step of a command that has several.
    pub fn renew(&mut self, timeout: Duration) {
        if let Some(long) = &mut self.long {
            (long.begun, long.deadline) = (Instant::now(), Instant::now() + timeout);
        }
    }

    /// The bytes of the request's permit.
    pub(crate) fn permitted_bytes(&self) -> usize {
        self.permit.as_ref().map_or(0, ResponsePermit::bytes)
    }

    /// The permit for the reply, to keep until it is sent.
    pub fn take_permit(&mut self) -> Option<ResponsePermit> {
        self.retained = 0;
        self.permit.take()
    }

    /// Whether the request's permit is enough for a reply of this size.
    pub fn covers(&self, bytes: usize) -> bool {
        let both = self.permit.as_ref().zip(self.pool.as_ref());
        both.is_some_and(|(permit, pool)| permit.bytes() >= bytes.min(pool.largest_permit))
    }
}

/// Replies of other shards. The caller says for how many bytes it has memory. If the reply is
/// larger, the other node applies nothing and names the size, and the caller asks again.
impl WorkQuota {
    /// The bytes of a reply for which this request has memory. Takes a permit for a small reply
    /// first, if the budget has plenty.
    pub fn offer(&mut self) -> u64 {
        let Some(pool) = &self.pool else { return 0 };
        // This saves a round trip for any single value.
        if self.permit.is_none() && pool.memory.has_spare(SMALL_RESPONSE_BYTES) {
            pool.memory.resize(&mut self.permit, SMALL_RESPONSE_BYTES);
        }
        let has = self.permitted_bytes();
        let mut offer = has.saturating_sub(self.bytes()) as u64;
        if has >= pool.largest_permit {
            let allowed = pool.request_bytes.saturating_sub(self.bytes()) as u64;
            let left = free(Rank::Work).saturating_sub(margin(self.bytes()));
            offer = allowed.min(offer.max(left));
        }
        offer.max(FEW_BYTES as u64)
    }

    /// Gets memory for a reply of `bytes` that the other node has refused to send, when this
    /// request had `offered` memory for it.
    ///
    /// # Errors
    /// If the request must wait, the reply is too large, or this node has no memory for it.
    pub fn expect_reply(&mut self, bytes: u64, offered: u64) -> Result<()> {
        let more = usize::try_from(bytes).unwrap_or(usize::MAX);
        let all = self.bytes().saturating_add(more);
        if all > self.request_bytes() {
            return Err(self.fail(too_large(self.request_bytes())));
        }
        // If the offer was enough, the other node is short of memory itself, perhaps because it
        // waits for this one. A restart gives up this request's permit.
        if bytes <= offered {
            return Err(self.restart(all));
        }
        self.expect(more)?;
        // The link takes a permit of its own when the reply arrives.
        self.long.iter_mut().for_each(|long| long.growth = Permit::default());
        self.cover(all)
    }

    /// Counts a reply that has arrived, and gives back what was offered beyond it.
    pub fn received(&mut self, bytes: usize) {
        self.retained += bytes as i64;
        audit::allow(bytes);
        if let Some(pool) = self.pool.as_ref().filter(|_| !self.is_long()) {
            let bytes = self.bytes().min(pool.largest_permit);
            match bytes > FEW_BYTES {
                true => drop(pool.memory.resize(&mut self.permit, bytes)),
                false => self.permit = None,
            }
        }
    }

    /// Fails the request if its reply is larger than the caller has offered.
    pub(crate) fn check_reply(&mut self, bytes: impl FnOnce() -> usize) -> Result<()> {
        let bytes = self.caller_bytes.map(|most| (bytes(), most));
        let Some((bytes, _)) = bytes.filter(|(bytes, most)| bytes > most) else { return Ok(()) };
        self.caller_needs = Some(bytes);
        Err(self.fail(busy()))
    }

    /// After a failure of work [for a caller](Self::for_caller): for how many bytes the caller must
    /// get memory before it asks again. Nothing has been applied.
    pub fn caller_needs(&self) -> Option<u64> {
        self.caller_needs.map(|bytes| bytes as u64)
    }
}

impl Long {
    fn new(timeout: Duration, client: Option<Presence>) -> Self {
        let begun = Instant::now();
        let deadline = begun + timeout;
        let (thread, slice, attained, earned, is_txn, growth, lacked) = Default::default();
        Self { thread, slice, attained, begun, deadline, earned, client, is_txn, growth, lacked }
    }

    fn end_slice(&mut self) -> Option<Slice> {
        self.slice.take().inspect(|slice| self.attained += slice.begun.elapsed())
    }

    /// Whether a timeout is the request's own fault: it has run for at least half of its time, and
    /// has never lacked free memory.
    fn is_to_blame(&self) -> bool {
        let running = self.slice.map_or(Duration::ZERO, |slice| slice.begun.elapsed());
        self.lacked.is_none() && self.attained + running >= (self.deadline - self.begun) / 2
    }
}

/// The memory that must stay free for a request that has `bytes`: sending a reply copies a part.
fn margin(bytes: usize) -> u64 {
    bytes as u64 / 4
}

fn busy() -> Error {
    let why = "the node is busy with other long requests; nothing was applied; try again";
    Error::ResourceExhausted(why.into())
}

/// The error of a request that needs more time than it may have.
pub fn too_long(limit: Duration) -> Error {
    Error::Invalid(format!(
        "the request takes longer than {limit:?}, so nothing was applied; ask for less at once"
    ))
}

fn too_large(limit: usize) -> Error {
    Error::Invalid(format!(
        "the request needs more than {} MiB of memory, so nothing was applied; ask for less at \
         once, or raise the node's memory limit",
        limit >> 20
    ))
}
