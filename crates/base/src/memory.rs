//! The memory of this process, and backpressure before it reaches its limit.
//!
//! # Purpose
//! The data and the buffers have limits of their own (`admission::memory_budget`). All other memory
//! is measured (`admission::pool`). Memory is *short* above one of two [`Watermarks`].
//!
//! Snapshots, backups, moves, scans and long requests read copy-on-write copies of the state, which
//! retain the values that writes replace meanwhile. Such work has a [`Hold`] while it runs. A hold
//! is *in the way* if memory is short and the hold may retain more than its allowance.
//!
//! # Rules
//! - While memory [is short](is_short), background work is not throttled, and scans lose their
//!   views.
//! - Writes wait ([`backpressure`]) while a hold is in the way.
//! - Near the limit, [free pages](return_free_pages) go back to the system before each log entry.
//! - Clients may borrow free memory, and give it back under [`Pressure`]. While memory is short,
//!   their connections buffer little, and once it is [exhausted](exhaustion), they are closed.
//! - The owner of a hold never waits for a write or for a client. So the wait always ends.
//! - The hold of a copy has an allowance of 4 MiB. So a series of holds cannot stop all writes.
//!
//! Nothing here has an effect before [`set_limit`]. Several nodes in one process have no limit.

mod cgroup;
mod free_pages;
mod meter;

use std::{
    collections::BTreeMap,
    future::pending,
    ops::Range,
    sync::{
        OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use self::meter::Meter;
pub use self::{
    cgroup::Cgroup,
    free_pages::return_large_blocks_at_once,
    meter::{Usage, allocator_page_bytes},
};

const MIB: u64 = 1 << 20;
/// What a frozen copy may retain even while memory is short.
const LEAST_RETAINED_BYTES: u64 = 4 * MIB;
/// The level is `Tight`, and idle caches are freed, this far below the `used` watermark.
const TRIM_BYTES: u64 = 8 * MIB;
/// The range of the random pause before each check of `exhaustion`.
const EXHAUSTION_CHECK_MS: Range<u64> = 50..250;
/// How often waiting work looks at the memory again.
pub const POLL: Duration = Duration::from_millis(2);

/// The amounts at which a node acts, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Watermarks {
    /// The memory limit.
    pub limit: u64,
    /// Memory is short if the resident memory exceeds this. The rest of the limit is for buffers,
    /// which fill while writes wait.
    pub resident: u64,
    /// Memory is also short if the [memory in use](Usage::used) exceeds this. Resident memory does
    /// not fall when a snapshot frees single records, so this mark must usually come first.
    pub used: u64,
}

impl Watermarks {
    /// The watermarks for a memory limit.
    pub fn of(limit: u64) -> Self {
        let resident = limit.saturating_sub((limit / 16).max(32 * MIB));
        Self { limit, resident, used: resident.saturating_sub(8 * MIB + limit / 24) }
    }

    fn is_short(&self, usage: Usage) -> bool {
        usage.resident > self.resident || usage.used() > self.used
    }

    /// Requests may raise the resident memory halfway from its watermark to the limit.
    pub fn ceiling(&self) -> u64 {
        self.resident.midpoint(self.limit)
    }

    /// Whether a request may allocate `bytes`.
    fn has_room_for(&self, resident: u64, bytes: u64) -> bool {
        resident.saturating_add(bytes) <= self.ceiling()
    }

    /// The pressure at this usage.
    pub fn pressure(&self, usage: Usage) -> Pressure {
        let (resident, used) = (usage.resident, usage.used());
        let level = match resident > self.resident {
            true if !self.has_room_for(resident, 0) => Level::Critical,
            true => Level::Exhausted,
            false if used > self.used => Level::Short,
            false if used + TRIM_BYTES > self.used => Level::Tight,
            false => Level::Ample,
        };
        // Raft and snapshots need headroom below the watermarks, so clients cannot borrow it. It
        // equals the distance between the `resident` watermark and the limit.
        let reserve = self.limit - self.resident;
        let free = self.used.saturating_sub(reserve).saturating_sub(resident);
        let excess = used.saturating_sub(self.used).max(resident.saturating_sub(self.resident));
        Pressure { level, lendable: free / 2, tolerated: reserve / 4, excess }
    }
}

/// How near the process is to its limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// Far from the limit.
    #[default]
    Ample,
    /// Just below the watermark of the memory in use.
    Tight,
    /// Above the watermark of the memory in use.
    Short,
    /// Above the watermark of the resident memory.
    Exhausted,
    /// More than halfway from the watermark of the resident memory to the limit.
    Critical,
}

/// What the memory of the process means for its clients.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Pressure {
    /// How near the limit is.
    pub level: Level,
    /// The bytes that all clients together may borrow: half of what is free. The other half lets
    /// the data grow while loans come back.
    pub lendable: u64,
    /// The bytes of loans that are not recalled while memory is short. Without loans, the clients
    /// would have buffers of that size.
    pub tolerated: u64,
    /// The bytes above the watermarks.
    pub excess: u64,
}

/// The holds of a process.
#[derive(Debug, Default)]
struct Holds {
    /// The bytes that the state has replaced or removed since the process started. A hold may
    /// retain all that is released after it begins.
    released: AtomicU64,
    /// For each hold, by its number: the value of `released` at which its allowance is used up.
    all: Mutex<BTreeMap<u64, u64>>,
    /// The number of the next hold.
    next: AtomicU64,
}

impl Holds {
    fn all(&self) -> MutexGuard<'_, BTreeMap<u64, u64>> {
        self.all.lock()
    }

    /// Registers a hold with an allowance of `allowed` bytes. Returns its number.
    fn begin(&self, allowed: u64) -> u64 {
        let number = self.next.fetch_add(1, Relaxed);
        self.all().insert(number, self.released.load(Relaxed) + allowed);
        number
    }

    /// Whether any hold whose number `which` selects has used up its allowance.
    fn retain_much(&self, which: impl Fn(u64) -> bool) -> bool {
        let released = self.released.load(Relaxed);
        self.all().iter().any(|(number, most)| which(*number) && released >= *most)
    }
}

/// The memory accounting of this process. It exists only if the process has a limit.
#[derive(Debug)]
struct Process {
    marks: Watermarks,
    meter: Meter,
    holds: Holds,
    /// For how many microseconds writes have waited.
    waited_us: AtomicU64,
}

static PROCESS: OnceLock<Process> = OnceLock::new();

/// Sets the memory limit of this process, once. The limit of its control group applies too.
pub fn set_limit(limit: u64, group: Option<Cgroup>) {
    let (marks, meter) = (Watermarks::of(limit), Meter::with_limit(limit, group));
    let (holds, waited_us) = Default::default();
    PROCESS.get_or_init(|| Process { marks, meter, holds, waited_us });
}

/// The watermarks, if this process has a limit.
pub fn watermarks() -> Option<Watermarks> {
    PROCESS.get().map(|process| process.marks)
}

/// The memory in use, at most some milliseconds ago.
pub fn usage() -> Usage {
    PROCESS.get().map_or_else(|| Meter::new().usage(), |process| process.meter.usage())
}

/// Whether the process is above a watermark.
pub fn is_short() -> bool {
    would_be_short(0)
}

/// Whether the process would be above a watermark with `bytes` more.
pub fn would_be_short(bytes: u64) -> bool {
    PROCESS.get().is_some_and(|Process { marks, meter, .. }| {
        // The first reading is cheap, and enough for a node that is not full.
        meter.resident() + bytes > marks.used && {
            let usage = meter.usage();
            marks.is_short(Usage { resident: usage.resident + bytes, ..usage })
        }
    })
}

/// The present pressure, as if the process had `more` bytes. `None` if it has no limit.
pub fn pressure(more: u64) -> Option<Pressure> {
    let Process { marks, meter, .. } = PROCESS.get()?;
    // Far below the watermarks, skip the slower statistics of the allocator.
    let usage = match meter.resident() {
        resident if resident + more + TRIM_BYTES <= marks.used => {
            Usage { resident, ..Usage::default() }
        }
        _ => meter.usage(),
    };
    Some(marks.pressure(Usage { resident: usage.resident + more, ..usage }))
}

/// The resident memory of a process with a limit, at most a millisecond ago.
pub fn resident() -> u64 {
    PROCESS.get().map_or(0, |process| process.meter.resident())
}

/// Makes the next reading of the resident memory a new one.
pub fn measure_again() {
    PROCESS.get().iter().for_each(|process| process.meter.forget());
}

/// Whether a request may allocate `bytes` more.
pub fn has_room_for(bytes: u64) -> bool {
    PROCESS.get().is_none_or(|process| process.marks.has_room_for(process.meter.resident(), bytes))
}

/// As [`has_room_for`], once [`return_free_pages`] has run.
pub fn can_make_room_for(bytes: u64) -> bool {
    has_room_for(bytes)
        || PROCESS.get().is_some_and(|Process { marks, meter, .. }| {
            let Usage { resident, spare, .. } = meter.usage();
            spare > TRIM_BYTES && marks.has_room_for(resident.saturating_sub(spare), bytes)
        })
}

/// Counts bytes that the state has replaced or removed, and that holds may retain.
pub fn note_released(bytes: u64) {
    if let Some(process) = PROCESS.get() {
        process.holds.released.fetch_add(bytes, Relaxed);
    }
}

/// Whether any hold has used up its allowance. Its work will free that memory.
pub fn is_retained() -> bool {
    PROCESS.get().is_some_and(|process| process.holds.retain_much(|_| true))
}

/// Whether the state must not grow now.
pub fn must_wait() -> bool {
    is_retained() && is_short()
}

/// Returns free pages to the system if the process is near its limit, or will be with `more`
/// bytes. Comes before each log entry, and each section of a new state.
///
/// New values cannot reuse the pages of values of another size, and apply can replace the data
/// faster than the allocator returns pages by itself.
pub fn return_free_pages(more: u64) {
    if let Some(Process { marks, meter, .. }) = PROCESS.get()
        && meter.resident() + more > marks.used
        && meter.usage().spare > TRIM_BYTES
    {
        free_pages::purge();
    }
}

/// Waits until the memory in use exceeds both watermarks. A random pause precedes each check, so
/// that a client can make progress first, and so that callers give up their memory one by one.
pub async fn exhaustion() {
    let Some(Process { marks, meter, .. }) = PROCESS.get() else { return pending().await };
    loop {
        tokio::time::sleep(Duration::from_millis(rand::random_range(EXHAUSTION_CHECK_MS))).await;
        if meter.resident() > marks.resident && meter.usage().used() > marks.resident {
            return;
        }
    }
}

/// Waits until the state may grow.
pub async fn backpressure() {
    while let Some(process) = PROCESS.get().filter(|_| must_wait()) {
        let begun = Instant::now();
        tokio::time::sleep(POLL).await;
        process.waited_us.fetch_add(begun.elapsed().as_micros() as u64, Relaxed);
    }
}

/// For how long writes have waited in [`backpressure`].
pub fn waited() -> Duration {
    Duration::from_micros(PROCESS.get().map_or(0, |process| process.waited_us.load(Relaxed)))
}

/// The full queue of a socket, which counts as resident memory until this is dropped.
#[derive(Debug)]
pub struct SocketCharge(&'static AtomicU64, u64);

impl SocketCharge {
    /// `None` if this process has no limit.
    pub fn new(bytes: u64) -> Option<Self> {
        let all = &PROCESS.get()?.meter.socket_bytes;
        all.fetch_add(bytes, Relaxed);
        Some(Self(all, bytes))
    }
}

impl Drop for SocketCharge {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Relaxed);
    }
}

/// Registers work that retains memory, and will free it without a write. Contains the hold's
/// number, or `None` if the process has no limit.
#[derive(Debug)]
#[must_use]
pub struct Hold(Option<u64>);

impl Hold {
    /// For work that has just taken a frozen copy of the state.
    pub fn frozen() -> Self {
        Self(PROCESS.get().map(|process| process.holds.begin(LEAST_RETAINED_BYTES)))
    }

    /// For work that already has memory to free. This hold has no allowance.
    pub fn garbage() -> Self {
        Self(PROCESS.get().map(|process| process.holds.begin(0)))
    }

    /// Whether writes wait because of this hold.
    pub fn is_in_the_way(&self) -> bool {
        self.any_over_allowance(|number| Some(number) == self.0) && is_short()
    }

    /// Whether other work retains memory that it will free.
    pub fn others_retain(&self) -> bool {
        self.any_over_allowance(|number| Some(number) != self.0)
    }

    fn any_over_allowance(&self, which: impl Fn(u64) -> bool) -> bool {
        PROCESS.get().is_some_and(|process| process.holds.retain_much(which))
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        if let Some((process, number)) = PROCESS.get().zip(self.0) {
            process.holds.all().remove(&number);
        }
    }
}

/// Whether a frozen copy without a hold, such as a scan's idle view, must be dropped. `retained` is
/// the most bytes that it may be retaining.
pub fn must_drop(retained: u64) -> bool {
    retained > LEAST_RETAINED_BYTES && is_short()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_hold_lets_some_writes_pass() {
        let holds = Holds::default();
        holds.released.store(100 * MIB, Relaxed);
        let first = holds.begin(LEAST_RETAINED_BYTES);
        holds.released.fetch_add(LEAST_RETAINED_BYTES - 1, Relaxed);
        assert!(!holds.retain_much(|_| true));
        holds.released.fetch_add(1, Relaxed);
        holds.begin(LEAST_RETAINED_BYTES);
        assert!(holds.retain_much(|_| true) && !holds.retain_much(|number| number != first));
        holds.begin(0);
        assert!(holds.retain_much(|number| number != first), "garbage is in the way at once");
    }

    #[test]
    fn loans_end_before_pressure_begins() {
        let at = |mib| {
            let usage = Usage { resident: mib * MIB, ..Usage::default() };
            let Pressure { level, lendable, excess, .. } =
                Watermarks::of(512 * MIB).pressure(usage);
            (level, lendable / MIB, excess / MIB)
        };
        use Level::*;
        assert_eq!([40, 398, 420].map(at), [(Ample, 189, 0), (Ample, 10, 0), (Ample, 0, 0)]);
        assert_eq!([445, 460].map(at), [(Tight, 0, 0), (Short, 0, 9)]);
        assert_eq!([481, 497].map(at), [(Exhausted, 0, 30), (Critical, 0, 46)]);
    }

    #[test]
    fn either_watermark_makes_memory_short() {
        let marks = Watermarks::of(512 * MIB);
        let is_short = |resident, gaps| {
            marks.is_short(Usage { resident: resident * MIB, gaps: gaps * MIB, ..Usage::default() })
        };
        assert!(!is_short(480, 30) && is_short(481, 100) && is_short(460, 5));
        assert!(
            marks.has_room_for(400 * MIB, 96 * MIB) && !marks.has_room_for(400 * MIB, 97 * MIB)
        );
    }
}
