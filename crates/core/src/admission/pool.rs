//! The pool: all free memory of a node, from which every large allocation takes a [`Permit`] first.
//!
//! The node measures what it has allocated. A permit stands for what the measurement cannot see
//! yet, so its owner drops it as soon as the memory is in use. What is free is therefore the top of
//! the pool, less the resident memory, less all permits. No two takers are promised the same bytes,
//! and memory that nobody has declared makes the pool smaller.
//!
//! | who asks | its top | without memory, it |
//! |---|---|---|
//! | [apply](for_apply) | all parts of the [`Layout`] | waits briefly, and then goes on |
//! | [`Rank::Write`] | half of Raft's unasked bytes lower | waits |
//! | [`Rank::Work`] | all of them lower, and lower by the waiting writes | fails, or begins again |
//!
//! # Invariants
//! - Nobody waits for the pool or for a client while holding a permit.
//! - Apply is never refused, because a node cannot skip an entry. For a command in pieces, it makes
//!   a [`claim`] long before.
//! - Small requests and replies do not wait here. Their queues bound them.
//! - A process without a memory limit gets every permit at once.

use std::{future::pending, time::Duration};

use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::{
    audit,
    layout::{Layout, UNASKED_BYTES},
    permits::SMALL_BYTES,
};
use crate::memory::{self, POLL, Watermarks};

/// For how long a [`claim`] holds. The leader may never send the rest of its command.
const CLAIM_TTL: Duration = Duration::from_secs(2);
/// The longest time for which apply waits for memory.
const APPLY_PATIENCE: Duration = Duration::from_secs(2);
/// After this wait, apply or a write starves.
const STARVING: Duration = Duration::from_secs(1);
/// Once so many bytes of a permit are given up, the last measurement is too old.
const NOTABLE_BYTES: u64 = 1 << 20;

static BOOKS: Mutex<Books> = Mutex::new(Books::EMPTY);

/// What a permit is for. It decides who gets the last free memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rank {
    /// A long request, or other work that can fail.
    Work,
    /// A request as it arrives, or a write on its way to the log.
    Write,
}

/// What the measurement does not show.
#[derive(Debug)]
struct Books {
    /// The bytes of all permits.
    permitted: u64,
    /// The bytes for which writes wait.
    wanted: u64,
    /// How many writes starve although it is their turn.
    starving: usize,
    claim: Option<Claim>,
    /// Since when apply waits, and for how many bytes.
    apply_waits: Option<(Instant, u64)>,
}

#[derive(Debug, Clone, Copy)]
struct Claim {
    bytes: u64,
    expires: Instant,
    /// Whether the bytes were not free when they were claimed.
    is_uncovered: bool,
}

impl Books {
    const EMPTY: Self =
        Self { permitted: 0, wanted: 0, starving: 0, claim: None, apply_waits: None };

    fn claim(&self) -> Option<Claim> {
        self.claim.filter(|claim| Instant::now() < claim.expires)
    }

    fn promised(&self) -> u64 {
        self.permitted + self.claim().map_or(0, |claim| claim.bytes)
    }

    fn free(&self, rank: Rank, marks: Watermarks, resident: u64) -> u64 {
        let (for_raft, wanted) = match rank {
            Rank::Work => (UNASKED_BYTES, self.wanted),
            // A write's own entries are among Raft's.
            Rank::Write => (UNASKED_BYTES / 2, 0),
        };
        let top = Layout::sum(marks.limit).saturating_sub(for_raft).min(marks.ceiling());
        top.saturating_sub(resident + self.promised() + wanted)
    }
}

/// The bytes that a permit of this rank could get now.
pub fn free(rank: Rank) -> u64 {
    let free = |marks| BOOKS.lock().free(rank, marks, memory::resident());
    memory::watermarks().map_or(u64::MAX, free)
}

/// The bytes of all permits and of the claim.
pub fn promised() -> u64 {
    BOOKS.lock().promised()
}

/// Whether the rest of a request may arrive now. Its client sets the pace, so it holds no permit,
/// and asks before each read.
pub fn may_arrive(rest: usize) -> bool {
    audit::allow(rest);
    rest as u64 <= free(Rank::Write)
}

/// Returns the allocator's free pages to the system, if the node will need them.
pub fn return_free_pages() {
    if memory::watermarks().is_some() {
        memory::return_free_pages(promised());
    }
}

/// The permission to allocate so many bytes. The default has none.
#[derive(Debug, Default)]
#[must_use]
pub struct Permit(u64);

impl Permit {
    /// Waits for the memory of a write. Meanwhile, work cannot take it, unless the write wants more
    /// than the pool of a full node has.
    pub async fn take(bytes: usize) -> Self {
        Self::wait(bytes, false).await
    }

    /// As [`Self::take`], for a write behind which others wait. If it starves, they
    /// [give way](needed_in_turn), because they may hold the memory that it lacks.
    pub async fn take_in_turn(bytes: usize) -> Self {
        Self::wait(bytes, true).await
    }

    /// As [`Self::take`], for a reply that cannot be refused any more, so it waits only briefly.
    /// The node closes stalled clients meanwhile.
    pub async fn take_for_reply(bytes: usize) -> Self {
        const PATIENCE: Duration = Duration::from_millis(500);
        match bytes {
            ..SMALL_BYTES => Self::default(),
            _ => Box::pin(timeout(PATIENCE, Self::take(bytes))).await.unwrap_or_default(),
        }
    }

    async fn wait(bytes: usize, has_turn: bool) -> Self {
        let (mut permit, mut waiter) = (Self::default(), None);
        while !permit.renew(bytes, Rank::Write) {
            let waiter = waiter.get_or_insert_with(|| Waiter::new(bytes as u64));
            // What snapshots retain comes back by itself.
            let is_late = waiter.since.elapsed() > STARVING && !memory::is_retained();
            waiter.set_starving(has_turn && waiter.bytes > 0 && is_late);
            return_free_pages();
            sleep(POLL).await;
        }
        permit
    }

    /// Notes that its bytes are in use by now, and asks for `bytes` more. Returns false if those
    /// are not free. The permit is then empty.
    pub fn renew(&mut self, bytes: usize, rank: Rank) -> bool {
        let bytes = bytes as u64;
        if let Some(marks) = memory::watermarks() {
            let mut books = BOOKS.lock();
            self.end(&mut books);
            if bytes > books.free(rank, marks, memory::resident()) {
                return false;
            }
            books.permitted += bytes;
            self.0 = bytes;
        }
        audit::allow(bytes as usize);
        true
    }

    fn end(&mut self, books: &mut Books) {
        if self.0 >= NOTABLE_BYTES {
            memory::measure_again();
        }
        books.permitted -= std::mem::take(&mut self.0);
    }
}

impl Drop for Permit {
    #[inline]
    fn drop(&mut self) {
        if self.0 > 0 {
            self.end(&mut BOOKS.lock());
        }
    }
}

/// Counts a waiting write until it is dropped.
struct Waiter {
    /// 0 if the layout does not assure it of its bytes.
    bytes: u64,
    since: Instant,
    is_starving: bool,
}

impl Waiter {
    fn new(bytes: u64) -> Self {
        let is_assured = memory::watermarks().is_some_and(|at| bytes <= Layout::of(at.limit).pool);
        let bytes = if is_assured { bytes } else { 0 };
        BOOKS.lock().wanted += bytes;
        Self { bytes, since: Instant::now(), is_starving: false }
    }

    fn set_starving(&mut self, is_starving: bool) {
        let starving = &mut BOOKS.lock().starving;
        *starving = *starving + usize::from(is_starving) - usize::from(self.is_starving);
        self.is_starving = is_starving;
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        self.set_starving(false);
        BOOKS.lock().wanted -= self.bytes;
    }
}

/// Keeps `bytes` for a large command that this node will have to apply. The claim replaces an
/// earlier one, and expires unless it is renewed.
pub fn claim(bytes: u64) {
    if memory::watermarks().is_some() {
        let mut books = BOOKS.lock();
        let is_uncovered = bytes > 0 && !memory::can_make_room_for(books.permitted + bytes);
        books.claim = Some(Claim { bytes, expires: Instant::now() + CLAIM_TTL, is_uncovered });
    }
}

/// Ends the [`claim`], and returns its bytes.
pub fn end_claim() -> u64 {
    BOOKS.lock().claim.take().map_or(0, |claim| claim.bytes)
}

/// The permit for an entry that allocates `bytes` in apply. It is never refused: others give way,
/// and apply waits briefly until they have.
pub async fn for_apply(bytes: u64) -> Permit {
    if memory::watermarks().is_none() {
        return Permit::default();
    }
    BOOKS.lock().permitted += bytes;
    let (begun, permit) = (Instant::now(), Permit(bytes));
    while !memory::can_make_room_for(BOOKS.lock().permitted) && begun.elapsed() < APPLY_PATIENCE {
        BOOKS.lock().apply_waits = Some((begun, bytes));
        sleep(POLL).await;
    }
    BOOKS.lock().apply_waits = None;
    permit
}

/// The bytes for which apply has waited long. The node then closes connections.
pub(super) fn starved_bytes() -> u64 {
    let is_starved = |(since, _): &(Instant, u64)| since.elapsed() > STARVING;
    BOOKS.lock().apply_waits.filter(is_starved).map_or(0, |(_, bytes)| bytes)
}

/// Returns once apply waits, or makes a [`claim`] for which too little memory is free. Requests
/// that hold much memory, and can still be refused, must then give way.
pub async fn needed_by_apply() {
    until(|books| books.apply_waits.is_some() || books.claim().is_some_and(|it| it.is_uncovered))
        .await;
}

/// Returns once a write starves [in its turn](Permit::take_in_turn).
pub async fn needed_in_turn() {
    until(|books| books.starving > 0).await;
}

async fn until(is_so: fn(&Books) -> bool) {
    if memory::watermarks().is_none() {
        return pending().await;
    }
    while !is_so(&BOOKS.lock()) {
        sleep(POLL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[tokio::test(start_paused = true)]
    async fn permits_and_claims_count_for_all_and_waiting_writes_for_work() {
        let free = |books: &Books| {
            let marks = Watermarks::of(512 * MIB);
            [Rank::Work, Rank::Write].map(|rank| books.free(rank, marks, 400 * MIB) / MIB)
        };
        assert_eq!(free(&Books::EMPTY), [80, 88]);
        assert_eq!(free(&Books { permitted: 30 * MIB, ..Books::EMPTY }), [50, 58]);
        assert_eq!(free(&Books { wanted: 90 * MIB, ..Books::EMPTY }), [0, 88]);
        let expires = Instant::now() + CLAIM_TTL;
        let claim = Some(Claim { bytes: 32 * MIB, expires, is_uncovered: false });
        let claimed = Books { claim, ..Books::EMPTY };
        assert_eq!(free(&claimed), [48, 56]);
        tokio::time::advance(CLAIM_TTL).await;
        assert_eq!(free(&claimed), [80, 88]);
    }
}
