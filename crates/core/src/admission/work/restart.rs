//! The loop of a request that outgrows its quota: run, wait, run again.

/// Runs a request until it fits its quota: `run_with_restarts!(work, attempt, wait)`.
///
/// `attempt` runs the request within `work`, and is a `Result<T>`. If the work
/// [must wait](super::WorkQuota::must_wait) afterwards, the attempt had no effect, and its result
/// is dropped. `wait` then calls [`WorkQuota::wait`](super::WorkQuota::wait), and is a
/// `Result<()>`. The value is the result of the last attempt, or the error of `wait`.
///
/// A group of reads does not restart: it keeps its results, and resumes at the first deferred read.
///
/// This is a macro because both expressions borrow the caller's state mutably. With async closures,
/// the compiler cannot prove that the caller's future is `Send`.
#[macro_export]
macro_rules! run_with_restarts {
    ($work:ident, $attempt:expr, $wait:expr) => {
        loop {
            {
                let result: $crate::error::Result<_> = $attempt;
                if !$work.must_wait() {
                    break result;
                }
            }
            if let Err(error) = $wait {
                break Err(error);
            }
        }
    };
}
pub use run_with_restarts;
