//! Lets the leader's batches of transactions go first in a log entry.
//!
//! A batch conflicts with whatever enters the log between its copy of the state and its own
//! command. During a *turn*, the proposer waits before its next entry, and then puts the batches in
//! front of the other commands. Those are concurrent with them, so any order is correct.
//!
//! # Invariants
//! - Only speed depends on a turn: the log still checks the read set of each batch.
//! - Other commands get at least every second entry. No turn takes longer than [`MAX_TURN`].

use std::time::Duration;

use tokio::{
    sync::{mpsc, oneshot},
    time::timeout,
};

/// A turn ends after this time, even if its batch still runs.
const MAX_TURN: Duration = Duration::from_millis(20);
/// How long a batch waits for its turn. Without a quorum, the proposer begins no entry.
const WAIT_TIMEOUT: Duration = Duration::from_secs(1);
/// The most requests that wait. Those of batches that have given up stay until the next turn.
const MAX_REQUESTS: usize = 1024;

/// The proposer waits until this is dropped. All its earlier entries are in the log.
#[derive(Debug)]
pub struct Turn {
    _open: mpsc::Sender<()>,
}

pub(super) type TurnRequest = oneshot::Sender<Turn>;

/// The side of the batches.
#[derive(Debug, Clone)]
pub(crate) struct Turns(mpsc::Sender<TurnRequest>);

/// The side of the proposer.
pub(super) struct TurnRequests(mpsc::Receiver<TurnRequest>);

pub(super) fn channel() -> (Turns, TurnRequests) {
    let (turns, requests) = mpsc::channel(MAX_REQUESTS);
    (Turns(turns), TurnRequests(requests))
}

impl Turns {
    /// Waits for a turn. `None` if none comes soon.
    pub(super) async fn take(&self) -> Option<Turn> {
        let (request, turn) = oneshot::channel();
        self.0.try_send(request).ok()?;
        timeout(WAIT_TIMEOUT, turn).await.ok()?.ok()
    }
}

impl TurnRequests {
    pub(super) async fn next(&mut self) -> Option<TurnRequest> {
        self.0.recv().await
    }

    /// Gives a turn to all who wait, and returns when it is over.
    pub(super) async fn grant(&mut self, first: TurnRequest) {
        let (open, mut closed) = mpsc::channel(1);
        for request in std::iter::once(first).chain(std::iter::from_fn(|| self.0.try_recv().ok())) {
            // A batch that has given up ends its turn at once.
            drop(request.send(Turn { _open: open.clone() }));
        }
        drop(open);
        let _ = timeout(MAX_TURN, closed.recv()).await;
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_turn_lasts_until_it_is_dropped_but_not_for_long() {
        let (turns, mut requests) = channel();
        for (is_kept, lasts) in [(false, Duration::ZERO), (true, MAX_TURN)] {
            let begun = Instant::now();
            let proposer = async {
                let first = requests.next().await.unwrap();
                requests.grant(first).await;
            };
            let batch = async { is_kept.then_some(turns.take().await.unwrap()) };
            tokio::join!(batch, proposer);
            assert_eq!(begun.elapsed(), lasts);
        }
        assert!(turns.take().await.is_none(), "the proposer is busy");
    }

    #[tokio::test(start_paused = true)]
    async fn requests_do_not_pile_up_while_the_proposer_is_stuck() {
        let (turns, mut requests) = channel();
        for _ in 0..2 * MAX_REQUESTS {
            assert!(turns.take().await.is_none());
        }
        assert_eq!(requests.0.len(), MAX_REQUESTS);
        let first = requests.next().await.unwrap();
        requests.grant(first).await;
        assert!(requests.0.is_empty());
    }
}
