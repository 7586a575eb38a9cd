//! The keys that a client must drop from its own cache, until its connection sends them.
//!
//! # Invariants
//! - Nobody waits for a client that does not read. If too many keys wait for it, they become one
//!   message that drops its whole cache.
//! - A key waits once, however often it changes.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::{
    admission::SoftLimit,
    protocol::reply::{Reply, Version},
};

/// The most bytes that wait for one client.
const MAX_BYTES: usize = 256 * 1024;
/// What a key takes besides its bytes.
const KEY_BYTES: usize = 96;
/// The Pub/Sub channel on which RESP2 clients get invalidations.
pub(crate) const INVALIDATION_CHANNEL: &[u8] = b"__redis__:invalidate";

/// What waits for one client.
pub(crate) struct Invalidations {
    waiting: Mutex<UnsentKeys>,
    arrived: Notify,
    /// Counts what waits for all clients.
    all: Arc<SoftLimit>,
}

#[derive(Default)]
struct UnsentKeys {
    /// With the revision of the change, if there was only one.
    keys: BTreeMap<Bytes, Option<u64>>,
    bytes: usize,
    /// Whether the client must drop all keys.
    drops_all: bool,
    /// The client to which this one had redirected its messages, if that one has gone.
    lost_target: Option<u64>,
}

impl UnsentKeys {
    fn is_empty(&self) -> bool {
        self.keys.is_empty() && !self.drops_all && self.lost_target.is_none()
    }
}

impl Invalidations {
    /// `all` counts what waits for all clients.
    pub(crate) fn new(all: &Arc<SoftLimit>) -> Self {
        let (waiting, arrived) = (Mutex::default(), Notify::new());
        Self { waiting, arrived, all: Arc::clone(all) }
    }

    fn clear_keys(&self, waiting: &mut UnsentKeys) {
        waiting.keys.clear();
        self.all.give_back(std::mem::take(&mut waiting.bytes));
    }

    /// Adds a key that has changed at this revision.
    pub(crate) fn push(&self, key: &Bytes, revision: u64) {
        let mut waiting = self.waiting.lock();
        if waiting.drops_all {
            return;
        }
        if let Some(changed) = waiting.keys.get_mut(key) {
            *changed = changed.filter(|changed| *changed == revision);
        } else {
            waiting.keys.insert(key.clone(), Some(revision));
            let bytes = KEY_BYTES + key.len();
            waiting.bytes += bytes;
            self.all.take(bytes);
            if waiting.bytes > MAX_BYTES || self.all.is_exceeded() {
                self.clear_keys(&mut waiting);
                waiting.drops_all = true;
            }
        }
        drop(waiting);
        self.arrived.notify_one();
    }

    /// Makes the client drop its whole cache.
    pub(crate) fn push_all(&self) {
        let mut waiting = self.waiting.lock();
        self.clear_keys(&mut waiting);
        waiting.drops_all = true;
        drop(waiting);
        self.arrived.notify_one();
    }

    /// Tells the client that its messages no longer arrive where it has redirected them.
    pub(crate) fn push_lost_target(&self, id: u64) {
        self.waiting.lock().lost_target = Some(id);
        self.arrived.notify_one();
    }

    /// Takes back a key that has changed at this revision, unless it has changed at others too.
    pub(crate) fn forget(&self, key: &Bytes, revision: u64) {
        let mut waiting = self.waiting.lock();
        if waiting.keys.get(key) == Some(&Some(revision)) {
            waiting.keys.remove(key);
            let bytes = KEY_BYTES + key.len();
            waiting.bytes -= bytes;
            self.all.give_back(bytes);
        }
    }

    /// Whether nothing waits.
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.lock().is_empty()
    }

    /// Returns once something waits.
    pub(crate) async fn arrived(&self) {
        while self.is_empty() {
            self.arrived.notified().await;
        }
    }

    /// Takes everything, as messages for the client. In version 2 of the protocol only a subscriber
    /// gets them.
    pub(crate) fn take(&self, version: Version, is_subscriber: bool) -> Vec<Reply> {
        let taken = std::mem::take(&mut *self.waiting.lock());
        self.all.give_back(taken.bytes);
        let keys = taken.keys.into_keys().map(|key| Reply::Array(vec![Reply::Bulk(key)]));
        let keys = taken.drops_all.then_some(Reply::Null).into_iter().chain(keys);
        let mut messages = Vec::new();
        if version == Version::Three {
            let name = "tracking-redir-broken";
            let lost = taken.lost_target.map(|id| vec![Reply::bulk(name), id_reply(id)]);
            messages.extend(lost.map(Reply::Push));
            messages.extend(keys.map(|keys| Reply::Push(vec![Reply::bulk("invalidate"), keys])));
        } else if is_subscriber {
            let message =
                |keys| vec![Reply::bulk("message"), Reply::bulk(INVALIDATION_CHANNEL), keys];
            messages.extend(keys.map(|keys| Reply::Push(message(keys))));
        }
        messages
    }
}

impl Drop for Invalidations {
    fn drop(&mut self) {
        self.all.give_back(self.waiting.lock().bytes);
    }
}

/// The id of a client, as a reply.
pub(crate) fn id_reply(id: u64) -> Reply {
    Reply::Integer(i64::try_from(id).unwrap_or(i64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: usize) -> Bytes {
        Bytes::from(format!("key{number}"))
    }

    #[test]
    fn a_client_that_does_not_read_drops_its_whole_cache_later() {
        let all = Arc::new(SoftLimit::new(MAX_BYTES + 1000));
        let [slow, other] = [(); 2].map(|()| Invalidations::new(&all));
        other.push(&key(0), 1);
        for number in 0..100_000 {
            slow.push(&key(number), 1);
            assert!(!all.is_exceeded());
        }
        let everything = Reply::Push(vec![Reply::bulk("invalidate"), Reply::Null]);
        assert_eq!(slow.take(Version::Three, false), [everything]);
        assert_eq!(other.take(Version::Three, false).len(), 1);
        assert_eq!(all.held(), 0);
    }

    #[test]
    fn a_key_waits_once_and_only_its_only_change_is_taken_back() {
        let one = Invalidations::new(&Arc::new(SoftLimit::new(MAX_BYTES)));
        one.push(&key(1), 5);
        one.push(&key(1), 7);
        one.forget(&key(1), 5);
        one.forget(&key(1), 7);
        let message = Reply::Push(vec![
            Reply::bulk("message"),
            Reply::bulk("__redis__:invalidate"),
            Reply::Array(vec![Reply::Bulk(key(1))]),
        ]);
        assert_eq!(one.take(Version::Two, true), [message]);
        one.push(&key(1), 7);
        one.forget(&key(1), 7);
        assert_eq!(one.take(Version::Two, true), []);
        one.push(&key(1), 8);
        assert_eq!(one.take(Version::Two, false), [], "it would look like a reply");
        assert_eq!(one.all.held(), 0);
    }
}
