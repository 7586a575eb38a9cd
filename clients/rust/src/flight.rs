//! What the callers of one client share while a key is missing: one request, and one load.
//!
//! The request for the value or the lease runs in a task of its own, because only its reply has the
//! lease's token. The lease goes to any caller that still waits, which then runs its own loader. If
//! that caller is dropped, another one does the same.
//!
//! An outcome counts only for the callers that asked before its request was sent, or its load
//! began. A later caller may have seen an invalidation that the outcome lacks. All such callers
//! share the next request and the next load, so none waits for more than two loads.

use std::{
    any::Any,
    collections::HashMap,
    fmt,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use tokio::{
    sync::Notify,
    time::{Instant, sleep},
};

use super::{
    Client, ClientError,
    claim::{Claim, is_outage},
    remote::lock,
};
use crate::proto::v1 as pb;

/// Pause before another request.
const PAUSE: Duration = Duration::from_millis(20);

/// A keyspace and a key.
pub(super) type FlightKey = (Arc<str>, Bytes);
/// The error of a loader, whose type only its callers know.
pub(super) type SharedError = Arc<dyn Any + Send + Sync>;

/// A flight lives as long as its callers and its request.
#[derive(Default)]
pub(super) struct Flights(pub(super) Mutex<HashMap<FlightKey, Flight>>);

impl fmt::Debug for Flights {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Flights").finish_non_exhaustive()
    }
}

/// A call that has joined flights. Each change of one wakes it.
#[derive(Default)]
pub(super) struct Waiter {
    pub(super) woken: Notify,
    /// The indexes of the keys whose flights have changed.
    pub(super) changed: Mutex<Vec<usize>>,
}

#[derive(Default)]
pub(super) struct Flight {
    /// By the address of its `Waiter`, each caller with the index of this key among its keys.
    pub(super) callers: HashMap<usize, (Arc<Waiter>, usize)>,
    /// With the time as of which it counts.
    pub(super) outcome: Option<(Instant, Outcome)>,
    pub(super) is_requesting: bool,
    /// Granted, and not yet taken by a caller.
    pub(super) lease: Option<Lease>,
    /// The caller that loads, and when the others stop waiting for it.
    pub(super) loader: Option<(usize, Instant)>,
    /// Since when the requests fail, and the latest error.
    pub(super) failure: Option<(Instant, ClientError)>,
}

/// The right to load a key. Dropping it lets the next client load at once.
pub(super) struct Lease {
    pub(super) claim: Claim,
    pub(super) duration: Duration,
    pub(super) granted: Instant,
}

#[derive(Clone)]
pub(super) enum Outcome {
    Value(Bytes),
    /// The loader of many keys has left this one out.
    Absent,
    /// The cluster has refused the request.
    Refused(ClientError),
    /// The loader has failed.
    Failed(SharedError),
    /// The loader has panicked.
    Aborted,
}

impl Flight {
    pub(super) fn is_loading(&self, now: Instant) -> bool {
        self.loader.is_some_and(|(_, until)| now < until)
    }

    /// Wakes the callers.
    pub(super) fn publish(&mut self, outcome: Option<(Instant, Outcome)>) {
        if let Some(new) = outcome
            && self.outcome.as_ref().is_none_or(|old| old.0 <= new.0)
        {
            self.outcome = Some(new);
        }
        for (caller, index) in self.callers.values() {
            lock(&caller.changed).push(*index);
            caller.woken.notify_one();
        }
    }
}

impl Flights {
    /// Removes a caller. The last one ends a lease that no caller has taken.
    pub(super) fn leave(&self, key: &FlightKey, caller: usize) {
        let mut flights = lock(&self.0);
        let Some(flight) = flights.get_mut(key) else { return };
        flight.callers.remove(&caller);
        if flight.loader.take_if(|(loader, _)| *loader == caller).is_some() {
            flight.publish(None);
        }
        if flight.callers.is_empty() && !flight.is_requesting {
            let ended = flights.remove(key);
            drop(flights);
            drop(ended);
        }
    }
}

/// The request of a flight. Dropping it tells the callers, also if the runtime stops.
pub(super) struct Request {
    pub(super) client: Client,
    pub(super) key: FlightKey,
}

impl Request {
    pub(super) async fn send(self, fill: pb::Fill) {
        let (client, key, sent) = (&self.client, &self.key.1, Instant::now());
        let keyspace = client.keyspace.to_string();
        let request = pb::GetRequest { key: key.clone(), keyspace, read: None, fill: Some(fill) };
        let reply = client.clone().get_with_fill(request).await;
        match reply {
            Ok(_) => client.replied(key),
            Err(_) => sleep(PAUSE).await,
        }
        let mut flights = lock(&client.local.flights.0);
        let Some(flight) = flights.get_mut(&self.key) else { return };
        let failing_since = flight.failure.take().map(|(since, _)| since);
        match reply {
            Ok((result, claim)) if claim.token == 0 => {
                let value = result.found.map(|found| found.value).unwrap_or_default();
                flight.publish(Some((sent, Outcome::Value(value))));
            }
            Ok((_, claim)) => {
                let duration = Duration::from_millis(fill.lease_ms.unsigned_abs());
                flight.lease = Some(Lease { claim, duration, granted: Instant::now() });
            }
            // Another client is still loading.
            Err(error) if error.is_deadline_exceeded() => {}
            Err(error) if is_outage(&error) => {
                // Only an unknown outcome ends the attempts early, and may follow a long wait.
                let since = if error.is_outcome_unknown() { Instant::now() } else { sent };
                flight.failure = Some((failing_since.unwrap_or(since), error));
            }
            Err(error) => flight.publish(Some((Instant::now(), Outcome::Refused(error)))),
        }
    }
}

impl Drop for Request {
    fn drop(&mut self) {
        let flights = &self.client.local.flights;
        if let Some(flight) = lock(&flights.0).get_mut(&self.key) {
            flight.is_requesting = false;
            flight.publish(None);
        }
        flights.leave(&self.key, 0);
    }
}
