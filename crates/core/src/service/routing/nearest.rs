//! Finds the nearest member of another shard, for `local` reads.
//!
//! A read replica measures its round trips to all members of the other shards. Any other node
//! begins to with the first `local` read that it forwards. Among members that are about equally
//! near, the order of `links` holds, so the choice is stable.
//!
//! # Invariants
//! - While the shard has a quorum, such a read sees all changes that this node has got from the
//!   shard. Blocked clients and client-side caches read a key only once after each change.

use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use futures::future::join_all;
use tokio::time::{Instant, sleep};
use tonic::transport::Channel;

use super::{
    Router,
    learning::POLL_INTERVAL,
    link::{Failed, Link},
    wire::consistency_of,
};
use crate::{
    error::{Error, Result},
    observe::step,
    proto::link::{Call, Freshness, Words, call::Request, redis_command::Work},
    service::{Consistency, Ctx},
    state::MAX_SHARDS,
    store::is_read_replica,
};

/// A member that takes longer for a probe gets no reads.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// How many round trips are kept. The shortest one is the member's distance.
const SAMPLES: usize = 16;
/// Fewer round trips say little: the first one includes the handshake.
const MIN_SAMPLES: usize = 3;
/// A member counts as near within twice the shortest distance, plus this.
const MARGIN: Duration = Duration::from_millis(1);

/// What a node keeps for `local` reads of other shards.
#[derive(Default)]
pub(super) struct LocalReads {
    /// Whether this node has forwarded a `local` read, and so measures round trips.
    are_used: AtomicBool,
    /// For each shard, the revision up to which this node has got changes.
    seen: [AtomicU64; MAX_SHARDS as usize],
}

/// The last round trips to a node since its last failure.
#[derive(Default)]
pub(super) struct RoundTrips(VecDeque<Duration>);

impl RoundTrips {
    fn add(&mut self, round_trip: Duration) {
        self.0.truncate(SAMPLES - 1);
        self.0.push_front(round_trip);
    }

    fn distance(&self) -> Option<Duration> {
        self.0.iter().min().copied().filter(|_| self.0.len() >= MIN_SAMPLES)
    }
}

impl Router {
    /// Measures the round trips to the members of the other shards, for ever.
    pub(crate) async fn measure_distances(&self) {
        loop {
            sleep(POLL_INTERVAL).await;
            let is_replica = is_read_replica(self.host.peers().local_node().incarnation);
            if is_replica || self.local_reads.are_used.load(Relaxed) {
                join_all(self.others().into_iter().map(|shard| self.measure(shard))).await;
            }
        }
    }

    async fn measure(&self, shard: u32) {
        let probe = |link: Arc<Link>| async move {
            // Every release answers this at once, also without a quorum.
            let call = self.addressed(shard, Request::Publish(Words::default()));
            let begun = Instant::now();
            if self.is_replicating(shard, &link)
                && link.call(self, call, begun + PROBE_TIMEOUT).await.is_ok()
            {
                link.round_trips.lock().add(begun.elapsed());
            } else {
                link.round_trips.lock().0.clear();
            }
        };
        join_all(self.links.all(shard).into_iter().map(probe)).await;
    }

    /// Whether a link leads to a member that its leader does not report as silent.
    fn is_replicating(&self, shard: u32, link: &Link) -> bool {
        self.heard.lock().get(&shard).is_some_and(|heard| {
            let mut members = heard.report.members.iter();
            let member = members.find(|member| member.client_address == link.address);
            member.is_some_and(|member| !heard.report.silent.contains(&member.name))
        })
    }

    /// The first link whose member counts as near. `None` while no member answers its probes.
    pub(super) fn nearest(&self, shard: u32) -> Option<Arc<Link>> {
        let links = self.links.all(shard);
        let distance = |link: &Arc<Link>| link.round_trips.lock().distance();
        let limit = 2 * links.iter().filter_map(distance).min()? + MARGIN;
        links.into_iter().find(|link| distance(link).is_some_and(|distance| distance <= limit))
    }

    /// As [`Self::channel`], to the nearest member; `None` if that is unknown.
    pub fn nearest_channel(&self, shard: u32, is_narrow: bool) -> Option<Channel> {
        self.local_reads.are_used.store(true, Relaxed);
        self.nearest(shard).map(|link| link.stream_channel(is_narrow))
    }

    /// Keeps reads away from the nearest member until it has answered further probes.
    pub fn avoid_nearest(&self, shard: u32) {
        if let Some(link) = self.nearest(shard) {
            link.round_trips.lock().0.clear();
        }
    }

    /// Notes that this node follows the changes of a shard from this revision on.
    pub(super) fn note_seen(&self, shard: u32, revision: u64) {
        if let Some(seen) = self.local_reads.seen.get(shard as usize) {
            seen.fetch_max(revision, Relaxed);
        }
    }

    /// Sends a `local` read to the nearest member. `None` if the caller must make an ordinary call:
    /// that member is unknown, has failed, or is the one that an ordinary call reaches too.
    pub(super) async fn read_nearby(
        &self,
        shard: u32,
        request: &Request,
        ctx: Ctx,
    ) -> Result<Option<Bytes>> {
        self.local_reads.are_used.store(true, Relaxed);
        let is_other = |link: &Arc<Link>| {
            !self.best_link(shard).is_ok_and(|(best, _)| Arc::ptr_eq(&best, link))
        };
        let Some(link) = self.nearest(shard).filter(is_other) else { return Ok(None) };
        let mut request = request.clone();
        let has_quorum = self.heard.lock().get(&shard).is_some_and(|heard| heard.outage.is_none());
        if let Some(seen) = self.local_reads.seen.get(shard as usize).filter(|_| has_quorum) {
            let seen = seen.load(Relaxed);
            raise_min_revision(&mut request, seen);
            debug_assert!(
                matches!(
                    consistency_of_request(&request),
                    Consistency::Local { min_revision, .. } if min_revision >= seen
                ),
                "a read of the nearest member may miss changes that this node has got"
            );
        }
        let step = step("another shard");
        step.set_number("larder.shard", shard);
        let call =
            Call { traceparent: step.parents().traceparent(), ..self.addressed(shard, request) };
        match link.call(self, call, Instant::now() + ctx.timeout / 2).await {
            Ok(answer) => Ok(Some(answer)),
            Err(Failed::Refused(error))
                if !matches!(error, Error::Unavailable(_) | Error::DeadlineExceeded(_)) =>
            {
                Err(error)
            }
            Err(_) => {
                link.round_trips.lock().0.clear();
                Ok(None)
            }
        }
    }
}

/// Whether any member may answer a request from its own state.
pub(super) fn is_local_read(request: &Request) -> bool {
    matches!(consistency_of_request(request), Consistency::Local { .. })
}

fn consistency_of_request(request: &Request) -> Consistency {
    let freshness = match request {
        Request::Read(read) | Request::Heads(read) => read.freshness,
        Request::Redis(command) => command.freshness,
        _ => None,
    };
    consistency_of(freshness)
}

fn raise_min_revision(request: &mut Request, revision: u64) {
    let raise = |freshness: &mut Option<Freshness>| {
        if let Some(freshness) = freshness {
            freshness.min_revision = freshness.min_revision.max(revision);
        }
    };
    match request {
        Request::Read(read) | Request::Heads(read) => raise(&mut read.freshness),
        Request::Redis(command) => {
            raise(&mut command.freshness);
            if let Some(Work::Wait(wait)) = &mut command.work {
                raise(&mut wait.freshness);
            }
        }
        _ => {}
    }
}
