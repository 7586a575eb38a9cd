//! An exactly-once session, which the clients of one connection share as the tasks of a library's
//! client do.
//!
//! Each write takes the next sequence number, and reports the lowest one in flight. The cluster
//! keeps a limited number of outcomes, so a write waits while its number would be too far ahead.

use std::{collections::BTreeSet, fmt, sync::Arc};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::{proto::v1 as pb, state::MAX_SESSION_OUTCOMES};

pub(super) struct Session {
    /// A secret, because each client that knows it can use the session.
    pub(super) id: u64,
    numbers: Mutex<Numbers>,
    /// One permit for each outcome that the cluster keeps.
    window: Arc<Semaphore>,
}

#[derive(Default)]
struct Numbers {
    last: u64,
    in_flight: BTreeSet<u64>,
    /// One permit for each number from the lowest in flight to `last`.
    permits: Vec<OwnedSemaphorePermit>,
}

impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Session").finish_non_exhaustive()
    }
}

impl Session {
    pub(super) fn new(id: u64) -> Self {
        let window = Arc::new(Semaphore::new(MAX_SESSION_OUTCOMES));
        Self { id, numbers: Mutex::default(), window }
    }

    /// Takes the number for a write.
    pub(super) async fn next_number(&self) -> SequenceNumber<'_> {
        let permit = self.window.clone().acquire_owned().await;
        let mut numbers = self.numbers.lock();
        numbers.permits.push(permit.expect("the semaphore is never closed"));
        numbers.last += 1;
        let sequence = numbers.last;
        numbers.in_flight.insert(sequence);
        let first_unacknowledged = numbers.in_flight.first().copied().unwrap_or(sequence);
        let wire = pb::Session { session: self.id, sequence, first_unacknowledged };
        SequenceNumber { session: self, wire }
    }
}

/// The number of one write. Dropping it acknowledges the outcome.
pub(super) struct SequenceNumber<'a> {
    session: &'a Session,
    pub(super) wire: pb::Session,
}

impl Drop for SequenceNumber<'_> {
    fn drop(&mut self) {
        let mut numbers = self.session.numbers.lock();
        numbers.in_flight.remove(&self.wire.sequence);
        let kept = numbers.in_flight.first().map_or(0, |lowest| numbers.last - lowest + 1);
        numbers.permits.truncate(kept as usize);
    }
}

/// A request that can carry a session.
pub(super) trait Write: prost::Message {
    fn set_session(&mut self, session: pb::Session);
}

macro_rules! writes {
    ($($request:ident),*) => {
        $(impl Write for pb::$request {
            fn set_session(&mut self, session: pb::Session) {
                self.session = Some(session);
            }
        })*
    };
}

writes!(
    SetRequest,
    IncrementRequest,
    EditRequest,
    TakeRequest,
    BatchRequest,
    LockRequest,
    UnlockRequest
);

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn a_slow_write_holds_back_those_beyond_the_window() {
        let session = Session::new(7);
        let next = || session.next_number().now_or_never();
        let slow = next().unwrap();
        for sequence in 2..=MAX_SESSION_OUTCOMES as u64 {
            let wire = next().unwrap().wire;
            assert_eq!((wire.sequence, wire.first_unacknowledged), (sequence, 1));
        }
        assert!(next().is_none());
        drop(slow);
        let wire = next().unwrap().wire;
        assert_eq!(wire.first_unacknowledged, wire.sequence);
    }
}
