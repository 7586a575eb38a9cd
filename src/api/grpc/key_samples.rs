//! SampleKeys: the busiest keys of this node's clients, and the largest ones of its shard.
//!
//! A *sample* counts the accesses to each key for the requested time. gRPC requests report their
//! keys through `sample`, `sample_read` and `sample_write`. If the client asks for `sizes`, the
//! call meanwhile scans a local view for the largest keys.

use std::{cmp::Reverse, collections::BinaryHeap, sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::{
    task::yield_now,
    time::{Instant, sleep_until},
};

use super::context::Api;
use crate::{
    error::{Error, Result},
    memory::Hold,
    observe::MAX_KEY_SAMPLES,
    proto::v1 as pb,
    service::{Ctx, KeyspaceName, Request, Write},
    state::{Extent, MAX_KEY_BYTES, Range, Right, Touched, View},
};

/// The longest sample that a client may ask for.
const MAX_SAMPLE_TIME: Duration = Duration::from_secs(30);
/// The scan for the largest keys may take this long, even if the sample is shorter.
const MIN_SCAN_TIME: Duration = Duration::from_millis(500);
/// A call takes at least this long, and holds one of the node's few samples meanwhile. That bounds
/// how fast unread replies can pile up.
const MIN_CALL_TIME: Duration = Duration::from_millis(100);
/// The most hot keys in a response.
const MOST_BUSIEST: usize = 256;
/// The most large keys in a response.
const MOST_LARGEST: usize = 100;
/// The scan yields to other requests after each slice of this many keys.
const SLICE_KEYS: usize = 2048;

impl Api {
    pub(super) async fn sample_keys(
        self: Arc<Self>,
        request: pb::SampleKeysRequest,
        ctx: Ctx,
    ) -> Result<pb::SampleKeysResponse> {
        let pb::SampleKeysRequest { keyspace, prefix, duration_ms, sizes } = request;
        let (keyspace, begun) = (KeyspaceName::try_from(keyspace)?, Instant::now());
        let time = Duration::from_millis(duration_ms.into());
        if time > MAX_SAMPLE_TIME.min(ctx.timeout) || prefix.len() > MAX_KEY_BYTES {
            return Err(Error::Invalid(format!(
                "a sample lasts at most {MAX_SAMPLE_TIME:?} and less than its deadline, and its \
                 prefix has at most {MAX_KEY_BYTES} bytes"
            )));
        }
        let may_read = || self.frontend.check_range(&keyspace, Extent::prefix(&prefix), ctx);
        may_read().await?;
        let sample = self.metrics.key_samples.begin(
            keyspace.other(),
            &prefix,
            self.access.is_admin(ctx.role),
        );
        let sample = sample.ok_or_else(|| {
            Error::ResourceExhausted(format!(
                "this node takes {MAX_KEY_SAMPLES} samples of keys at once, and keeps one of \
                 them for administrators; try again later"
            ))
        })?;
        let mut response = pb::SampleKeysResponse::default();
        let wait = async {
            if sizes && let Some(view) = self.frontend.local_view(&keyspace, ctx).await? {
                response = largest(view, &prefix, begun + time.max(MIN_SCAN_TIME)).await;
            }
            Ok(())
        };
        let count = async {
            sleep_until(begun + time).await;
            let counted = sample.take();
            sleep_until(begun + MIN_CALL_TIME).await;
            Ok(counted)
        };
        // `uses` counts all accesses. `keys` has the counts by key, the busiest first.
        let ((), (uses, keys)) =
            self.until_stopped(async { tokio::try_join!(wait, count) }).await?;
        // The caller may have lost its permission during the sample.
        may_read().await?;
        let busiest = keys.into_iter().filter(|(key, _)| key.len() <= MAX_KEY_BYTES);
        let busiest = busiest.take(MOST_BUSIEST).map(|(key, uses)| pb::BusyKey {
            key: key.into(),
            reads: uses.reads,
            writes: uses.writes,
        });
        let header = self.current_header();
        Ok(pb::SampleKeysResponse { header, uses, busiest: busiest.collect(), ..response })
    }

    /// Counts the keys of a client's request for the samples.
    pub(super) fn sample(&self, request: &Request) {
        match request {
            _ if !self.metrics.key_samples.is_active() => {}
            Request::Read(read) => {
                read.read.keys().iter().for_each(|(key, ..)| self.sample_read(&read.keyspace, key));
            }
            Request::Write(write) => self.sample_write(write),
        }
    }

    pub(super) fn sample_read(&self, keyspace: &KeyspaceName, key: &[u8]) {
        self.metrics.key_samples.count(keyspace.other(), key, false);
    }

    pub(super) fn sample_write(&self, write: &Write) {
        let samples = &self.metrics.key_samples;
        if !samples.is_active() {
            return;
        }
        // `touches` reports each permission that the write needs, so it may name a key for reading
        // and again for writing. A single operation counts that key once, as a write.
        let mut last = None;
        write.operation.touches(&mut |touched| {
            let (key, right) = match touched {
                Touched::Data(extent, right) => (extent.only_key(), right),
                Touched::Across { from: (key, right), .. } => (Some(key), right),
                _ => return,
            };
            let is_repeated = write.operation.count() == 1 && last == key;
            if let Some(key) = key.filter(|_| !is_repeated) {
                let is_write = right == Right::Write || write.operation.count() == 1;
                samples.count(write.keyspace.other(), key, is_write);
            }
            last = key;
        });
    }
}

/// Finds the largest keys with this prefix. Stops early at the deadline, or when writes need the
/// memory that the view retains.
async fn largest(view: View, prefix: &[u8], deadline: Instant) -> pb::SampleKeysResponse {
    let (hold, mut found) = (Hold::frozen(), pb::SampleKeysResponse::default());
    // A min-heap of (bytes, key, type name).
    let mut largest = BinaryHeap::<Reverse<(u64, &[u8], &str)>>::new();
    for entry in view.range(Range { prefix, ..Range::default() }) {
        if found.examined % SLICE_KEYS as u64 == SLICE_KEYS as u64 - 1 {
            yield_now().await;
            found.incomplete = Instant::now() >= deadline || hold.is_in_the_way();
            if found.incomplete {
                break;
            }
        }
        found.examined += 1;
        let bytes = view.bytes_of(&entry);
        if largest.len() < MOST_LARGEST || largest.peek().is_some_and(|least| least.0.0 < bytes) {
            largest.push(Reverse((bytes, entry.key(), entry.value_type().name())));
            if largest.len() > MOST_LARGEST {
                largest.pop();
            }
        }
    }
    let largest = largest.into_sorted_vec().into_iter().map(|Reverse((bytes, key, name))| {
        pb::LargeKey { key: Bytes::copy_from_slice(key), bytes, r#type: name.into() }
    });
    pb::SampleKeysResponse { largest: largest.collect(), ..found }
}
