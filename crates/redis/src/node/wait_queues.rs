//! The blocked clients of this node (`BLPOP`, `XREAD` and the like), in a FIFO queue for each key.
//!
//! A client joins the queues of its keys and gets a [`Ticket`]. The queues hold no elements: they
//! only decide which client to wake when a key changes. The woken client then *looks*, which means
//! that it reads its keys again, and leaves as many elements as the older clients want.

mod early_pops;

use std::{
    collections::{HashMap, HashSet, VecDeque},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use self::early_pops::EarlyPop;
use crate::state::{PartitionSet, Summary, ValueType, partition};

/// What a client waits for: the value type, and the consumer group for `XREADGROUP`. Clients of the
/// same kind get elements in the order of their arrival.
pub(crate) type WaitKind = (ValueType, Option<Bytes>);

/// The clients of this node that wait, in a queue for each key.
#[derive(Default)]
pub(crate) struct WaitQueues {
    /// By database and key.
    queues: Mutex<HashMap<(u32, Bytes), WaitQueue>>,
    /// The number of tickets. A client with several keys counts once.
    clients: AtomicUsize,
}

#[derive(Default)]
struct WaitQueue {
    /// The oldest first.
    waiting: VecDeque<WaitingClient>,
}

/// A client in a queue.
struct WaitingClient {
    kind: WaitKind,
    /// How many elements the client wants. 0 for `XREAD`, which takes none.
    wants: usize,
    early: EarlyPop,
    /// Shared with the client's ticket, so its address also identifies the client.
    wake: Arc<Notify>,
}

impl WaitQueue {
    /// The clients of this kind, the oldest first.
    fn waiting_for(&self, kind: &WaitKind) -> impl Iterator<Item = &WaitingClient> {
        self.waiting.iter().filter(move |client| client.kind == *kind)
    }

    /// Wakes the oldest client of this kind.
    fn wake_first(&self, kind: &WaitKind) {
        if let Some(first) = self.waiting_for(kind).next() {
            first.wake.notify_one();
        }
    }

    /// Wakes the clients that wait for stream entries: every `XREAD`, and the oldest consumer of
    /// each group. That consumer wakes the next one if there are more entries than it wants.
    fn wake_readers(&self) {
        let mut groups = HashSet::new();
        for WaitingClient { kind: (value_type, group), wake, .. } in &self.waiting {
            if *value_type == ValueType::Stream && (group.is_none() || groups.insert(group)) {
                wake.notify_one();
            }
        }
    }
}

/// A client's entries in the queues of its keys. Dropping the ticket removes them.
pub(crate) struct Ticket {
    queues: Arc<WaitQueues>,
    database: u32,
    keys: Vec<Bytes>,
    kind: WaitKind,
    wants: usize,
    wake: Arc<Notify>,
    /// How often the client has read its keys since it joined, or since `renew`.
    looks: AtomicUsize,
}

impl WaitQueues {
    fn lock(&self) -> MutexGuard<'_, HashMap<(u32, Bytes), WaitQueue>> {
        self.queues.lock()
    }

    /// Adds a client to the queue of each key. `wants` is the most elements that it takes of a key.
    pub(crate) fn join(
        self: &Arc<Self>,
        database: u32,
        keys: &[Bytes],
        kind: WaitKind,
        wants: usize,
    ) -> Ticket {
        let wake = Arc::new(Notify::new());
        let mut keys = keys.to_vec();
        keys.sort_unstable();
        keys.dedup();
        let mut queues = self.lock();
        for key in &keys {
            let queue = queues.entry((database, key.clone())).or_default();
            queue.waiting.push_back(WaitingClient {
                kind: kind.clone(),
                wants,
                early: EarlyPop::default(),
                wake: Arc::clone(&wake),
            });
        }
        drop(queues);
        self.clients.fetch_add(1, Relaxed);
        let (queues, looks) = (Arc::clone(self), AtomicUsize::new(0));
        Ticket { queues, database, keys, kind, wants, wake, looks }
    }

    /// The number of clients that wait.
    pub(crate) fn clients(&self) -> usize {
        self.clients.load(Relaxed)
    }

    /// The partitions of the keys for which clients wait in a database.
    pub(crate) fn partitions(&self, database: u32) -> PartitionSet {
        let queues = self.lock();
        queues.keys().filter(|(of, _)| *of == database).map(|(_, key)| partition(key)).collect()
    }

    /// Wakes all clients that wait in these partitions, because their keys may have changed.
    pub(crate) fn wake_all(&self, database: u32, partitions: PartitionSet) {
        for ((of, key), queue) in &*self.lock() {
            if *of == database && partitions.has(partition(key)) {
                queue.waiting.iter().for_each(|client| client.wake.notify_one());
            }
        }
    }

    /// Wakes the clients that are next in line for the type of a key's new `value`. Only the value
    /// of a collection, which is a `Summary`, wakes a client.
    pub(crate) fn changed(&self, database: u32, key: &[u8], value: Option<&[u8]>) {
        if self.clients() == 0 {
            return;
        }
        let Some(Summary { value_type, .. }) = value.and_then(Summary::decode) else { return };
        if let Some(queue) = self.lock().get(&(database, Bytes::copy_from_slice(key))) {
            match value_type {
                ValueType::Stream => queue.wake_readers(),
                _ => queue.wake_first(&(value_type, None)),
            }
        }
    }
}

impl Ticket {
    /// Returns once the client should look at its keys again.
    pub(crate) async fn woken(&self) {
        self.wake.notified().await;
    }

    /// The number of elements of `key` that the older clients of the same kind want in total.
    pub(crate) fn position(&self, key: &Bytes) -> usize {
        let queues = self.queues.lock();
        let Some(queue) = queues.get(&(self.database, key.clone())) else { return 0 };
        let older = queue.waiting_for(&self.kind).take_while(|one| !self.has(one));
        older.fold(0, |sum, one| sum.saturating_add(one.wants))
    }

    /// Wakes the next younger client of the same kind.
    pub(crate) fn wake_next(&self, key: &Bytes) {
        let queues = self.queues.lock();
        let Some(queue) = queues.get(&(self.database, key.clone())) else { return };
        if let Some(next) = queue.waiting_for(&self.kind).skip_while(|one| !self.has(one)).nth(1) {
            next.wake.notify_one();
        }
    }

    /// Whether this queue entry belongs to the ticket.
    fn has(&self, client: &WaitingClient) -> bool {
        Arc::ptr_eq(&client.wake, &self.wake)
    }

    /// Whether the client's first look is still to come. That look does more than later ones: it
    /// reports a key of the wrong type, or registers a consumer with its group.
    pub(crate) fn is_new(&self) -> bool {
        self.looks.load(Relaxed) == 0
    }

    /// Makes the next look count as the first one.
    pub(crate) fn renew(&self) {
        self.looks.store(0, Relaxed);
    }

    /// Counts a look.
    pub(crate) fn has_looked(&self) {
        self.looks.fetch_add(1, Relaxed);
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let mut queues = self.queues.lock();
        for key in &self.keys {
            let client = (self.database, key.clone());
            let Some(queue) = queues.get_mut(&client) else { continue };
            queue.waiting.retain(|client| !self.has(client));
            if self.wants > 0 {
                // The next client of this kind may have its turn now.
                queue.wake_first(&self.kind);
                queue.wake_early(&self.kind);
            }
            if queue.waiting.is_empty() {
                queues.remove(&client);
            }
        }
        drop(queues);
        self.queues.clients.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn the_oldest_clients_are_woken_first() {
        let lines = Arc::new(WaitQueues::default());
        let keys = [Bytes::from_static(b"a"), Bytes::from_static(b"b")];
        let join = |value_type, wants| lines.join(0, &keys, (value_type, None), wants);
        let mut tickets: Vec<_> = [1, 3, 1].map(|wants| join(ValueType::List, wants)).into();
        let woken = |tickets: &[Ticket]| {
            let is_woken = |ticket: &Ticket| ticket.woken().now_or_never().is_some();
            tickets.iter().map(is_woken).collect::<Vec<_>>()
        };
        let of = |count| {
            let value_type = ValueType::List;
            let list = Summary { value_type, count, counted: 0, digest: 0, soonest: None };
            list.encode(&mut Summary::buffer()).to_vec()
        };
        assert_eq!((lines.clients(), woken(&tickets)), (3, vec![false; 3]));
        lines.changed(1, b"a", Some(&of(3)));
        lines.changed(0, b"c", Some(&of(3)));
        lines.changed(0, b"a", None);
        assert_eq!(woken(&tickets), [false; 3]);
        lines.changed(0, b"a", Some(&of(2)));
        assert_eq!(woken(&tickets), [true, false, false]);
        tickets[0].wake_next(&keys[0]);
        assert_eq!(woken(&tickets), [false, true, false], "once the first has begun");
        let places = |tickets: &[Ticket]| {
            tickets.iter().map(|ticket| ticket.position(&keys[1])).collect::<Vec<_>>()
        };
        assert_eq!(places(&tickets), [0, 1, 4], "what the older ones want");
        let other = join(ValueType::SortedSet, 1);
        assert_eq!(other.position(&keys[0]), 0, "clients of another type do not count");
        drop(other);
        tickets.remove(0);
        assert_eq!(woken(&tickets), [true, false], "it is the first now");
        assert_eq!(places(&tickets), [0, 3]);
        tickets.clear();
        assert!(lines.clients() == 0 && lines.lock().is_empty());
    }
}
