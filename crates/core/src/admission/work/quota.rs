//! Checkpoints on the time and the memory of the request that this thread runs.
//!
//! The quota belongs to the thread while [`WorkQuota::run`] lasts, so any code can reach it: an
//! iterator, a pattern, a function that Lua calls. Each function here is a checkpoint. It compares
//! the request's *measured* time and memory with its limits, so it also notices what the code
//! before it has used without telling. Every access to a key and every element of a
//! [`Collection`](crate::admission::Collection) is such a checkpoint. A command needs one of its
//! own only in a loop that has neither.
//!
//! Once a checkpoint fails, all later ones do, and `WorkQuota::run` discards the result. Outside
//! of `WorkQuota::run` they all succeed.
//!
//! A checkpoint sees an allocation only after it is made. So a request asks for free memory before
//! each step that the data can make large: before a vector doubles, before a transaction builds the
//! tree of new elements, and before a reply gets an object for each element.

use std::{
    cell::RefCell,
    cmp::Ordering,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    time::Duration,
};

use bytes::Bytes;

use super::{FEW_BYTES, ThreadTime, WorkQuota};
use crate::{
    error::{Error, Rejection, Result},
    state::{CollectionResult, QueryCost, ValueType},
};

/// Reading, copying or hashing this many bytes counts as one step.
pub const STEP_BYTES: usize = 256;

thread_local! {
    /// The quota of this thread, and whether a request has lent it. Otherwise it is a placeholder.
    static RUNNING: RefCell<(WorkQuota, bool)> = RefCell::default();
}

/// Gives the quota of `work` to this thread while `run` lasts.
pub(super) fn lend<T>(work: &mut WorkQuota, run: impl FnOnce() -> T) -> T {
    /// Takes the quota back, also after a panic.
    struct Loan<'a>(&'a mut WorkQuota, bool);
    impl Loan<'_> {
        fn swap(&mut self) {
            RUNNING.with_borrow_mut(|(work, is_lent)| {
                std::mem::swap(work, self.0);
                std::mem::swap(is_lent, &mut self.1);
            });
        }
    }
    impl Drop for Loan<'_> {
        fn drop(&mut self) {
            self.swap();
        }
    }
    let mut loan = Loan(work, true);
    loan.swap();
    run()
}

/// Calls `use_it` on the quota of the running request. Returns `outside` if there is none.
fn with<T>(outside: T, use_it: impl FnOnce(&mut WorkQuota) -> T) -> T {
    RUNNING.with_borrow_mut(|(work, is_lent)| if *is_lent { use_it(work) } else { outside })
}

/// Counts steps before they are taken. A step visits an element or a key, which takes some 100 ns.
///
/// # Errors
/// If the request must end: it must begin again as long work, it needs too much time or memory, or
/// its client has gone.
pub fn step(steps: usize) -> Result<()> {
    with(Ok(()), |work| work.step(steps))
}

/// A checkpoint that always reads the clock, after work of unknown length.
///
/// # Errors
/// As [`step`].
pub fn check() -> Result<()> {
    with(Ok(()), WorkQuota::check)
}

/// Asks for memory before it is allocated in one piece.
///
/// # Errors
/// As [`step`].
pub fn reserve(bytes: usize) -> Result<()> {
    with(Ok(()), |work| work.reserve(bytes))
}

/// Gets a permit for what the request has allocated, because it will keep that while it waits.
///
/// # Errors
/// As [`step`].
pub(crate) fn keep() -> Result<()> {
    with(Ok(()), WorkQuota::keep)
}

/// If another node has sent the request, checks that it has memory for a reply of `bytes`.
///
/// # Errors
/// If it has not: see [`WorkQuota::caller_needs`].
pub fn check_reply(bytes: impl FnOnce() -> usize) -> Result<()> {
    with(Ok(()), |work| work.check_reply(bytes))
}

/// As [`check_reply`] for values that share the memory of the state. Encoding them for the other
/// node copies them twice, so this node needs free memory too.
pub(crate) fn check_shared_reply(bytes: usize) -> Result<()> {
    with(Ok(()), |work| match work.caller_bytes {
        Some(_) => work.check_reply(|| bytes).and_then(|()| work.expect(2 * bytes)),
        None => Ok(()),
    })
}

/// Whether the request must begin again as long work.
pub(crate) fn must_wait() -> bool {
    with(false, |work| work.must_wait)
}

/// Why the request must end, if it must.
pub fn failure() -> Option<Error> {
    with(None, |work| work.failed.clone())
}

/// Limits the CPU time of a script that begins; `None` after a script. Beyond the limit, [`check`]
/// fails until the script has ended. Short work ends long before any such limit.
pub fn limit_script(time: Option<Duration>) {
    with((), |work| work.script_deadline = time.filter(|_| work.is_long()).map(ThreadTime::after));
}

/// Gives the running script and its request more time, because the script makes progress.
pub fn earn(time: Duration) {
    with((), |work| work.earn(time));
}

/// Copies bytes within the quota.
///
/// # Errors
/// As [`step`].
pub fn copy(bytes: &[u8]) -> Result<Bytes> {
    step(1 + bytes.len() / STEP_BYTES)?;
    Ok(Bytes::copy_from_slice(bytes))
}

/// Appends an item within the quota. A full vector doubles and is copied in one piece, which the
/// next checkpoint would notice too late. Use this wherever the data decide the number of items.
///
/// # Errors
/// As [`step`].
pub fn push<T>(all: &mut Vec<T>, item: T) -> Result<()> {
    if all.len() == all.capacity() {
        reserve(size_of_val(all.as_slice()))?;
    }
    all.push(item);
    Ok(())
}

/// Collects items within the quota.
///
/// # Errors
/// As [`step`], or the first error among the items.
pub fn collect<T, E: From<Error>>(
    items: impl IntoIterator<Item = std::result::Result<T, E>>,
) -> std::result::Result<Vec<T>, E> {
    let mut all = Vec::new();
    for item in items {
        step(1)?;
        push(&mut all, item?)?;
    }
    Ok(all)
}

/// A stable sort within the quota. `bytes` says how many bytes a comparison reads of an item.
///
/// # Errors
/// As [`step`]. The order of the items is then unspecified.
pub fn sort_by<T>(
    items: &mut [T],
    bytes: impl Fn(&T) -> usize,
    compare: impl Fn(&T, &T) -> Ordering,
) -> Result<()> {
    /// This many comparisons of small items count as one step.
    const COMPARISONS: usize = 8;
    /// A comparison cannot fail, so it unwinds with this. That does not run the panic hook.
    struct Stop(Error);
    // The sort's scratch space.
    reserve(size_of_val(items) / 2)?;
    let mut read = 0;
    let checked = |one: &T, other: &T| {
        read += STEP_BYTES / COMPARISONS + bytes(one).min(bytes(other));
        if read >= COMPARISONS * STEP_BYTES
            && let Err(error) = step(std::mem::take(&mut read) / STEP_BYTES)
        {
            resume_unwind(Box::new(Stop(error)));
        }
        compare(one, other)
    };
    catch_unwind(AssertUnwindSafe(|| items.sort_by(checked))).map_err(|payload| {
        payload.downcast::<Stop>().map_or_else(|panic| resume_unwind(panic), |stop| stop.0)
    })
}

/// The bytes of a reply's objects for each element of a type, with its score or value.
pub(crate) fn object_bytes(value_type: ValueType) -> usize {
    match value_type {
        ValueType::SortedSet => 192,
        ValueType::Hash => 96,
        _ => 48,
    }
}

/// Checks that the node has memory for a reply of so many elements, and `bytes` besides. A reply is
/// built after the last checkpoint.
pub fn expect_reply_of(value_type: ValueType, elements: usize, bytes: usize) -> Result<()> {
    let all = elements.saturating_mul(object_bytes(value_type)).saturating_add(bytes);
    with(Ok(()), |work| work.expect(all))
}

/// Runs a query on a collection within the quota, with a reply of at most `most_bytes`. The cost
/// comes from [`CollectionQuery::cost`](crate::state::CollectionQuery::cost), and a few large
/// elements can exceed its estimate by far. So `answer` gets the bytes that it may copy, and runs
/// again with four times as many if it refuses.
pub(crate) fn pick(
    value_type: ValueType,
    cost @ QueryCost { steps, bytes: estimate }: QueryCost,
    most_bytes: usize,
    mut answer: impl FnMut(usize) -> Result<CollectionResult>,
) -> Result<CollectionResult> {
    let most_bytes = most_bytes.min(with(usize::MAX, |work| work.request_bytes() / 4 * 3));
    step(steps)?;
    let mut allowed = estimate.max(FEW_BYTES).min(most_bytes);
    reserve(estimate.min(most_bytes))?;
    // Otherwise `answer` refuses before it allocates.
    if cost.may_fit(most_bytes) {
        // The estimate counts each element twice. A higher one means a refusal or short elements.
        let bytes = if estimate / 2 <= most_bytes { estimate } else { most_bytes };
        expect_reply_of(value_type, steps, bytes)?;
    }
    loop {
        match answer(allowed) {
            Err(Error::Rejected(Rejection::AnswerTooLarge { .. })) if allowed < most_bytes => {
                allowed = allowed.saturating_mul(4).min(most_bytes);
                reserve(allowed)?;
            }
            answered => return answered,
        }
    }
}
