//! Notices a large allocation without a permit, in a build with debug assertions.
//!
//! Each request of a client, of another shard and of an operator runs in [`audited`]. That reads
//! the allocator's counters for the thread after each poll, and before each permit. If a poll has
//! kept more than the request's permits [`allow`], the node logs an error. A request's
//! [quota](super::quota) does its own measuring. `tests/generative/amplify/test_permits.py` sends
//! every command and method to such a node.

use std::cell::Cell;

use super::work::allocated;

/// What a poll may keep without a permit: the buffers of a connection, and small replies.
const FEW_BYTES: i64 = 1 << 20;
/// A permit covers so many copies of its bytes. A request is parsed, planned and encoded.
const COPIES: i64 = 3;

thread_local! {
    /// Set while this thread polls an audited future.
    static POLL: Cell<Option<Poll>> = const { Cell::new(None) };
}

#[derive(Debug, Clone, Copy)]
struct Poll {
    /// The thread's counter when the poll began; `None` while a quota measures.
    origin: Option<i64>,
    /// What the request's permits cover so far.
    allowed: i64,
    /// The most bytes that it has had beyond that.
    excess: i64,
}

impl Poll {
    fn checked(self) -> Self {
        let kept = self.origin.map_or(0, |origin| allocated().wrapping_sub(origin));
        Self { excess: self.excess.max(kept - self.allowed - FEW_BYTES), ..self }
    }

    fn allowing(self, bytes: i64) -> Self {
        Self { allowed: self.allowed.saturating_add(COPIES * bytes.clamp(0, 1 << 40)), ..self }
    }
}

/// Notes that the running request has got a permit for `bytes`.
#[inline]
pub fn allow(bytes: usize) {
    if cfg!(debug_assertions) {
        POLL.set(POLL.get().map(|poll| poll.checked().allowing(bytes as i64)));
    }
}

/// Runs work whose allocations a quota measures.
#[inline]
pub(super) fn measured<T>(work: impl FnOnce() -> T) -> T {
    let Some(before) = cfg!(debug_assertions).then(|| POLL.get()).flatten() else { return work() };
    let begun = allocated();
    POLL.set(Some(Poll { origin: None, ..before.checked() }));
    let done = work();
    let kept = allocated().wrapping_sub(begun);
    POLL.set(POLL.get().map(|poll| Poll { origin: before.origin, ..poll.allowing(kept) }));
    done
}

/// Audits a request.
#[cfg(debug_assertions)]
pub fn audited<F: Future>(request: F) -> impl Future<Output = F::Output> + Unpin {
    let (mut request, mut allowed) = (Box::pin(request), 0);
    std::future::poll_fn(move |context| {
        let (polled, excess) = audit(&mut allowed, || request.as_mut().poll(context));
        if excess > 0 {
            let bytes = excess + FEW_BYTES;
            tracing::error!(bytes, "a request has allocated without a permit; this is a bug");
        }
        polled
    })
}

/// Does nothing in this build.
#[cfg(not(debug_assertions))]
#[inline]
pub fn audited<F: Future>(request: F) -> F {
    request
}

/// Runs one poll. Also returns the bytes that it has had beyond its permits and `FEW_BYTES`.
#[cfg(debug_assertions)]
fn audit<T>(allowed: &mut i64, poll: impl FnOnce() -> T) -> (T, i64) {
    let begun = Poll { origin: Some(allocated()), allowed: *allowed, excess: 0 };
    let (outer, polled) = (POLL.replace(Some(begun)), poll());
    let ended = POLL.replace(outer).unwrap_or(begun).checked();
    *allowed = ended.allowed;
    (polled, ended.excess)
}

#[cfg(all(test, debug_assertions))]
mod tests {
    use super::*;

    const LARGE: usize = 2 * FEW_BYTES as usize;

    #[test]
    fn a_large_allocation_needs_its_permit_first() {
        let is_noticed = |poll: fn() -> Vec<u8>| audit(&mut 0, poll).1 > 0;
        assert!(is_noticed(|| vec![1; LARGE]));
        assert!(is_noticed(|| (vec![1; LARGE], allow(LARGE)).0));
        assert!(!is_noticed(|| (allow(LARGE), vec![1; LARGE]).1));
        assert!(!is_noticed(|| measured(|| vec![1; LARGE])));
        assert!(!is_noticed(|| vec![1; LARGE / 4]));
    }
}
