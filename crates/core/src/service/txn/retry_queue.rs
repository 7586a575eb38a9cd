//! Solo transactions that have conflicted retry one at a time, so they cannot conflict with each
//! other again. Each keyspace and role has its own queue: no role waits for another's long work.

use std::{
    collections::{HashMap, HashSet},
    sync::{Arc, Weak},
};

use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64;

use crate::{
    service::{RoleId, request::KeyspaceName},
    state::Compare,
};

/// The most keys that a queue remembers. Beyond that, a new transaction notices its conflict only
/// in the log.
const MAX_KEYS: usize = 16 * 1024;

pub(super) type QueueKey = (KeyspaceName, RoleId);

/// The queues of a node. A queue exists while a transaction holds it.
#[derive(Default)]
pub(crate) struct RetryQueues(Mutex<HashMap<QueueKey, Weak<RetryQueue>>>);

#[derive(Default)]
pub(super) struct RetryQueue {
    /// The transaction that retries holds this lock, which is granted in order of arrival.
    pub(super) head: tokio::sync::Mutex<()>,
    /// The hashes of the keys that the queued transactions have read.
    keys: Mutex<HashSet<u64>>,
}

impl RetryQueues {
    /// Whether a read set overlaps with that of a queued transaction.
    pub(super) fn overlaps(&self, key: &QueueKey, read_set: &[Compare]) -> bool {
        let Some(queue) = self.0.lock().get(key).and_then(Weak::upgrade) else { return false };
        let keys = queue.keys.lock();
        read_set.iter().any(|one| keys.contains(&xxh3_64(&one.key)))
    }

    /// The queue for a transaction with this read set.
    pub(super) fn join(&self, key: &QueueKey, read_set: &[Compare]) -> Arc<RetryQueue> {
        let mut queues = self.0.lock();
        let queue = queues.get(key).and_then(Weak::upgrade).unwrap_or_else(|| {
            let queue = Arc::default();
            queues.retain(|_, queue| queue.strong_count() > 0);
            queues.insert(key.clone(), Arc::downgrade(&queue));
            queue
        });
        drop(queues);
        let mut keys = queue.keys.lock();
        if keys.len() > MAX_KEYS {
            keys.clear();
        }
        keys.extend(read_set.iter().map(|one| xxh3_64(&one.key)));
        drop(keys);
        queue
    }
}
