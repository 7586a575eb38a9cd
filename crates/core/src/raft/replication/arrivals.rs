//! How much work has reached the proposer since its last entry.
//!
//! Small writes wait for the entry in flight, because a sync costs more than they do. Once they are
//! *ample*, applying them takes as long as a sync. Then waiting only leaves the disks or the CPU
//! idle, so their entry may follow at once.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use tokio::sync::Notify;

use crate::threshold;

threshold! {
    /// So many [steps](crate::state::Cost::steps) are ample.
    const AMPLE_STEPS = 384, at least 1;
}

#[derive(Debug, Default)]
pub(super) struct Arrivals {
    steps: AtomicUsize,
    became_ample: Notify,
}

impl Arrivals {
    /// Counts a queued command.
    pub(super) fn add(&self, steps: usize) {
        let (ample, steps) = (AMPLE_STEPS.get(), steps.min(AMPLE_STEPS.get()));
        let before = self.steps.fetch_add(steps, Relaxed);
        if AMPLE_STEPS.reached_if(before < ample && before + steps >= ample) {
            self.became_ample.notify_one();
        }
    }

    /// Notes that an entry takes the queued commands.
    pub(super) fn reset(&self) {
        self.steps.store(0, Relaxed);
    }

    /// The steps so far; `None` if they are ample.
    pub(super) fn few(&self) -> Option<usize> {
        Some(self.steps.load(Relaxed)).filter(|steps| *steps < AMPLE_STEPS.get())
    }

    pub(super) async fn until_ample(&self) {
        while self.few().is_some() {
            self.became_ample.notified().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn the_step_that_makes_them_ample_ends_the_wait_once() {
        let arrivals = Arrivals::default();
        let mut ample = arrivals.until_ample().boxed();
        arrivals.add(AMPLE_STEPS.get() - 1);
        assert_eq!((&mut ample).now_or_never(), None);
        arrivals.add(usize::MAX);
        assert_eq!((ample.now_or_never(), arrivals.few()), (Some(()), None));
        arrivals.reset();
        assert_eq!((arrivals.until_ample().now_or_never(), arrivals.few()), (None, Some(0)));
    }
}
