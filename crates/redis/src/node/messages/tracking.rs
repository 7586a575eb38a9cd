//! Which clients may have cached which keys, so that they learn of changes (CLIENT TRACKING).
//!
//! # Purpose
//! A client that caches values asks the node to tell it when their keys change. The node remembers
//! the keys that the client reads, or the prefixes that it names. It learns of changes twice:
//! - [`Tracking::wrote`]: a Redis client of this node has written. All clients of this node are
//!   notified before the writer gets its reply, as in Redis.
//! - [`Tracking::changed`]: a key has changed, whatever the reason and the node. These changes come
//!   from the [notifications](super::notifications), a little later.
//!
//! # Invariants
//! - A key is remembered before it is read, and until the reply has been sent. So no change after
//!   the read is missed.
//! - A client drops at once what it reads in a database, or in a partition of a spread one, whose
//!   changes this node does not follow.
//! - A revision is compared only with others of the same key. Those rise from shard to shard.
//! - If this node may have missed changes, its clients drop everything.
//! - A client learns only of keys that its role may read.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};

use crate::{
    admission::SoftLimit,
    node::clients::ClientHandle,
    service::Access,
    state::{Cause, DEFAULT_KEYSPACE_NAME, Extent, KeyChange, PartitionSet, Right, partition},
};

/// What a key takes in the table besides its bytes, and what each of its readers takes.
const KEY_BYTES: usize = 192;
const READER_BYTES: usize = size_of::<u64>();
/// The most keys that the table looks at to make room for a new one.
const MAX_TRIES: usize = 64;
/// The most entries of `Table::notified`. Beyond that, a client may be notified twice of a change.
const MAX_NOTIFIED: usize = 2000;

/// A key with the number of its database.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct TrackedKey {
    database: u32,
    key: Bytes,
}

/// The keyspace of a database.
pub(crate) fn keyspace_name(database: u32) -> String {
    match database {
        0 => DEFAULT_KEYSPACE_NAME.to_owned(),
        number => number.to_string(),
    }
}

/// The clients of this node that track keys.
pub(crate) struct Tracking {
    access: Arc<Access>,
    table: Mutex<Table>,
    /// The number of clients, which commands read without a lock.
    clients: AtomicUsize,
}

#[derive(Default)]
struct Table {
    clients: BTreeMap<u64, Tracker>,
    /// For each key, the sorted ids of the clients that may have cached it.
    readers: BTreeMap<TrackedKey, Vec<u64>>,
    /// For each BCAST prefix, the ids of its clients.
    prefixes: BTreeMap<Bytes, BTreeSet<u64>>,
    /// Counts the bytes of `readers`.
    held: Arc<SoftLimit>,
    /// The clock hand of `make_room`: the key that it has tried to evict last.
    hand: Option<TrackedKey>,
    /// The *followed* partitions of each database: those whose changes arrive at this node.
    databases: BTreeMap<u32, PartitionSet>,
    /// The last change of each key that clients were notified of. A local write is reported by
    /// `wrote` and by `changed`, in any order, and this suppresses the second message.
    notified: BTreeMap<TrackedKey, NotifiedRevision>,
}

/// How far the clients know the changes of a key.
struct NotifiedRevision {
    revision: u64,
    /// Whether the notifications have passed that revision.
    has_arrived: bool,
}

/// Whether a key is in one of these partitions.
fn is_in(partitions: PartitionSet, key: &[u8]) -> bool {
    partitions == PartitionSet::ALL || partitions.has(partition(key))
}

/// A client that tracks keys.
struct Tracker {
    peer: Arc<ClientHandle>,
    options: TrackingOptions,
    /// The keys that it has read and whose replies are on their way.
    reading: BTreeSet<TrackedKey>,
    /// What it reads in databases that are not followed.
    uncacheable: Vec<Bytes>,
    /// Whether its reads may be stale. Then it may have read the old value after it was told of a
    /// change, and must be told again once this node has applied it.
    reads_locally: bool,
}

/// What a client wants to know.
#[derive(Clone, Default)]
pub(crate) struct TrackingOptions {
    /// REDIRECT: the client that gets the messages, if it is another one.
    pub(crate) target: Option<Arc<ClientHandle>>,
    /// BCAST: the client wants to know of all keys with these prefixes, whatever it reads.
    pub(crate) prefixes: Option<BTreeSet<Bytes>>,
    /// NOLOOP: the client does not want to know of its own writes.
    pub(crate) skips_own: bool,
}

/// A key that a client has written.
pub(crate) struct WrittenKey {
    pub(crate) key: Bytes,
    /// The revision of exactly this write, if it is known.
    pub(crate) version: Option<u64>,
}

impl Tracker {
    /// Tells the client that a key has changed.
    fn notify(&self, access: &Access, TrackedKey { database, key }: &TrackedKey, revision: u64) {
        let recipient = self.options.recipient(&self.peer);
        if recipient.is_gone() {
            return self.peer.invalidations.push_lost_target(recipient.id);
        }
        let extents = [Extent::key(key)];
        if access.allows(recipient.role(), &keyspace_name(*database), extents, Right::Read) {
            recipient.invalidations.push(key, revision);
        } else if self.options.prefixes.is_none() {
            // It could read the key earlier, and may still have it.
            recipient.invalidations.push_all();
        }
    }

    fn invalidate_all(&self) {
        let recipient = self.options.recipient(&self.peer);
        recipient.invalidations.push_all();
    }

    /// Whether the client needs no message about a change. `notified` is the revision up to which
    /// clients know the changes of the key.
    fn knows(
        &self,
        id: u64,
        TrackedKey { key, .. }: &TrackedKey,
        revision: u64,
        notified: u64,
        author: Author,
    ) -> bool {
        let skips_own = self.options.skips_own;
        match author {
            Author::Client(writer, true) if writer == id && skips_own => {
                // The notifications may have been faster.
                self.options.recipient(&self.peer).invalidations.forget(key, revision);
                true
            }
            Author::Client(..) | Author::Anyone if !self.reads_locally => {
                // With NOLOOP, the client got no message if the later change was its own.
                if skips_own { notified == revision } else { notified >= revision }
            }
            _ => false,
        }
    }
}

/// Who has changed a key.
#[derive(Clone, Copy)]
enum Author {
    /// This client of this node, and whether the revision is exactly that of its write.
    Client(u64, bool),
    /// Any client of any node.
    Anyone,
    /// Nobody: the key has expired, or it was evicted.
    Nobody,
    /// The key has not changed, but the table needs its room.
    Table,
}

impl Table {
    /// Tells all clients that may have cached a key.
    fn notify(&mut self, access: &Access, key: &TrackedKey, revision: u64, author: Author) {
        let mut has_any = false;
        let known = self.notified.get(key).map_or(0, |notified| notified.revision);
        let Self { clients, readers, prefixes, held, .. } = self;
        // Notifies one client, and returns whether it stays a reader of the key. `has_read` is
        // false for a client that only has a matching prefix.
        let notify = |id: u64, has_read: bool| {
            let Some(tracker) = clients.get(&id) else { return false };
            if has_read && tracker.options.prefixes.is_some() {
                return false;
            }
            if tracker.knows(id, key, revision, known, author) {
                return true;
            }
            tracker.notify(access, key, revision);
            // Without messages about its own writes, a client may cache a key that it has not read.
            tracker.reading.contains(key)
                || tracker.options.skips_own && !matches!(author, Author::Table)
        };
        if let Some(all) = readers.get_mut(key) {
            has_any = true;
            let before = all.len();
            all.retain(|id| notify(*id, true));
            held.give_back((before - all.len()) * READER_BYTES);
            if all.is_empty() {
                readers.remove(key);
                held.give_back(KEY_BYTES + key.key.len());
            }
        }
        for (prefix, ids) in prefixes.iter() {
            if key.key.starts_with(prefix) && !matches!(author, Author::Table) {
                ids.iter().for_each(|id| _ = notify(*id, false));
                has_any = true;
            }
        }
        let is_write = matches!(author, Author::Client(..) | Author::Anyone);
        if has_any && is_write && revision > known && self.notified.len() < MAX_NOTIFIED {
            self.notified.insert(key.clone(), NotifiedRevision { revision, has_arrived: false });
        }
    }

    /// Evicts keys until the table is within its limit, and invalidates them at their readers.
    /// Tries at most `tries` keys. A key whose reply is unsent must stay; after `passes` of those,
    /// it stops.
    fn make_room(&mut self, access: &Access, tries: usize, mut passes: usize) {
        for _ in 0..tries {
            if passes == 0 || !self.held.is_exceeded() {
                return;
            }
            let after = self.hand.take().map_or(Bound::Unbounded, Bound::Excluded);
            let next = self.readers.range((after, Bound::Unbounded)).next();
            let Some((key, _)) = next else { continue };
            let (key, before) = (key.clone(), self.readers.len());
            self.notify(access, &key, u64::MAX, Author::Table);
            passes -= usize::from(self.readers.len() == before);
            self.hand = Some(key);
        }
    }
}

impl Tracking {
    /// `held` counts the bytes of the table.
    pub(crate) fn new(access: Arc<Access>, held: Arc<SoftLimit>) -> Arc<Self> {
        let table = Mutex::new(Table { held, ..Table::default() });
        Arc::new(Self { access, table, clients: AtomicUsize::new(0) })
    }

    fn lock(&self) -> MutexGuard<'_, Table> {
        self.table.lock()
    }

    /// Forgets some keys, if the table has more than the node has memory for.
    pub(crate) fn trim(&self) {
        /// The most keys for one call. Writes wait meanwhile, for some 5 ms.
        const KEYS: usize = 10_000;
        self.lock().make_room(&self.access, KEYS, KEYS);
    }

    /// Whether any client tracks keys.
    pub(crate) fn is_active(&self) -> bool {
        self.clients.load(Relaxed) > 0
    }

    /// Begins to track keys for a client, or changes how.
    pub(crate) fn set(&self, peer: &Arc<ClientHandle>, options: TrackingOptions) {
        let mut table = self.lock();
        for prefix in options.prefixes.iter().flatten() {
            table.prefixes.entry(prefix.clone()).or_default().insert(peer.id);
        }
        match table.clients.get_mut(&peer.id) {
            Some(tracker) => tracker.options = options,
            None => {
                let (peer, uncacheable) = (Arc::clone(peer), Vec::new());
                let (reading, reads_locally) = (BTreeSet::new(), false);
                let tracker = Tracker { peer, options, reading, uncacheable, reads_locally };
                table.clients.insert(tracker.peer.id, tracker);
            }
        }
        self.clients.store(table.clients.len(), Relaxed);
    }

    /// Ends the tracking for a client. The keys that it has read go when they change, or with the
    /// last client.
    pub(crate) fn remove(&self, id: u64) {
        let mut table = self.lock();
        let Some(tracker) = table.clients.remove(&id) else { return };
        for prefix in tracker.options.prefixes.iter().flatten() {
            if let Some(ids) = table.prefixes.get_mut(prefix) {
                ids.remove(&id);
                if ids.is_empty() {
                    table.prefixes.remove(prefix);
                }
            }
        }
        self.clients.store(table.clients.len(), Relaxed);
        if table.clients.is_empty() {
            let all = std::mem::take(&mut table.readers);
            table.held.give_back(table.held.held());
            table.hand = None;
            // Unlock first: freeing a large table takes time.
            drop(table);
            drop(all);
        }
    }

    /// Notes that the reads of a client may be stale from now on.
    pub(crate) fn reads_locally(&self, id: u64) {
        if let Some(tracker) = self.lock().clients.get_mut(&id) {
            tracker.reads_locally = true;
        }
    }

    /// Remembers that a client is about to read these keys.
    pub(crate) fn reads(&self, peer: &ClientHandle, database: u32, keys: &[Bytes]) {
        let keyspace = keyspace_name(database);
        let may_read = |key: &&Bytes| {
            self.access.allows(peer.role(), &keyspace, [Extent::key(key)], Right::Read)
        };
        let keys = keys.iter().filter(may_read).map(|key| Bytes::copy_from_slice(key));
        let mut table = self.lock();
        let Table { clients, readers, held, databases, .. } = &mut *table;
        let Some(tracker) = clients.get_mut(&peer.id) else { return };
        let (followed, mut count) = (databases.get(&database).copied().unwrap_or_default(), 0);
        for key in keys {
            if !is_in(followed, &key) {
                tracker.uncacheable.push(key);
                continue;
            }
            count += 1;
            let (length, key) = (key.len(), TrackedKey { database, key });
            tracker.reading.insert(key.clone());
            let all = readers.entry(key).or_default();
            if all.is_empty() {
                held.take(KEY_BYTES + length);
            }
            if let Err(at) = all.binary_search(&peer.id) {
                all.insert(at, peer.id);
                held.take(READER_BYTES);
            }
        }
        table.make_room(&self.access, count * MAX_TRIES, count + MAX_TRIES);
    }

    /// Notes that a client's replies have been sent. Invalidates the keys that it must not cache.
    pub(crate) fn has_read(&self, id: u64) {
        let mut table = self.lock();
        let Some(tracker) = table.clients.get_mut(&id) else { return };
        tracker.reading.clear();
        for key in std::mem::take(&mut tracker.uncacheable) {
            tracker.options.recipient(&tracker.peer).invalidations.push(&key, 0);
        }
    }

    /// Tells the clients of this node that one of them has written these keys. `revision` is that
    /// of the last write, on the shard that has them all.
    pub(crate) fn wrote(&self, id: u64, database: u32, keys: Vec<WrittenKey>, revision: u64) {
        let mut table = self.lock();
        for WrittenKey { key, version } in keys {
            let key = TrackedKey { database, key: Bytes::copy_from_slice(&key) };
            let (revision, author) =
                (version.unwrap_or(revision), Author::Client(id, version.is_some()));
            table.notify(&self.access, &key, revision, author);
        }
    }

    /// Tells the clients that a key has changed.
    pub(crate) fn changed(&self, database: u32, change: &KeyChange) {
        if !self.is_active() {
            return;
        }
        let key = TrackedKey { database, key: Bytes::copy_from_slice(change.key()) };
        let author = match change.cause() {
            Cause::Cleared => return self.changed_all(),
            Cause::Set | Cause::Touched | Cause::Deleted => Author::Anyone,
            Cause::Expired | Cause::Evicted => Author::Nobody,
        };
        self.lock().notify(&self.access, &key, change.position().revision, author);
    }

    /// Notes that the changes in these partitions of some databases arrive, and have arrived up to
    /// this revision of their shard.
    pub(crate) fn follow(&self, databases: &[u32], partitions: PartitionSet, revision: u64) {
        let mut table = self.lock();
        let mut before = databases.iter().filter_map(|one| table.databases.get(one));
        if !before.any(|followed| (partitions - *followed).is_empty()) {
            // Changes were not followed until now, so BCAST clients may have cached stale keys.
            let all = table.clients.values();
            all.filter(|one| one.options.prefixes.is_some()).for_each(Tracker::invalidate_all);
        }
        // Drop an entry only when it is passed for the second time: its writer may not have called
        // `wrote` yet.
        let Table { notified, databases: followed, .. } = &mut *table;
        notified.retain(|TrackedKey { database, key }, notified| {
            if !followed.get(database).is_some_and(|followed| is_in(*followed, key)) {
                return false;
            }
            let is_passed = notified.revision <= revision
                && databases.contains(database)
                && is_in(partitions, key);
            !(is_passed && std::mem::replace(&mut notified.has_arrived, true))
        });
        databases.iter().for_each(|database| *followed.entry(*database).or_default() |= partitions);
    }

    /// Makes all clients drop everything, because many keys have changed.
    pub(crate) fn changed_all(&self) {
        self.lock().clients.values().for_each(Tracker::invalidate_all);
    }

    /// Makes all clients drop everything, because changes in these partitions of some databases
    /// may be missing from now on.
    pub(crate) fn lose(&self, databases: &[u32], partitions: PartitionSet) {
        let (mut table, mut has_lost) = (self.lock(), false);
        for database in databases {
            let Some(followed) = table.databases.remove(database) else { continue };
            let left = followed - partitions;
            has_lost |= left != followed;
            table.databases.extend((!left.is_empty()).then_some((*database, left)));
        }
        if has_lost {
            table.clients.values().for_each(Tracker::invalidate_all);
        }
    }
}

impl TrackingOptions {
    /// Who gets the messages for this client.
    fn recipient<'a>(&'a self, peer: &'a Arc<ClientHandle>) -> &'a Arc<ClientHandle> {
        self.target.as_ref().unwrap_or(peer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        admission::Connection, node::clients::Clients, protocol::reply::Version, service::RoleId,
    };

    const MAX: usize = 64 * 1024;

    fn client(
        clients: &Clients,
        tracking: &Tracking,
        options: TrackingOptions,
    ) -> Arc<ClientHandle> {
        let connection = Connection::alone();
        let peer = clients.add(&connection, connection.address());
        peer.set_profile(crate::node::clients::Profile {
            role: RoleId::NODE,
            ..Default::default()
        });
        tracking.set(&peer, options);
        peer
    }

    fn write(tracking: &Tracking, id: u64, key: &'static str, revision: u64) {
        let key = Bytes::from_static(key.as_bytes());
        let written = vec![WrittenKey { key, version: Some(revision) }];
        tracking.wrote(id, 0, written, revision);
    }

    fn both() -> (Clients, Arc<Tracking>) {
        let [invalidations, keys] = [(); 2].map(|()| Arc::new(SoftLimit::new(MAX)));
        (Clients::new(0, invalidations), Tracking::new(Access::open(), keys))
    }

    fn received(peer: &ClientHandle) -> usize {
        peer.invalidations.take(Version::Three, false).len()
    }

    #[test]
    fn a_key_stays_known_while_its_reply_is_on_its_way() {
        let (clients, tracking) = both();
        tracking.follow(&[0], PartitionSet::ALL, 1);
        let peer = client(&clients, &tracking, TrackingOptions::default());
        let key = [Bytes::from_static(b"a")];
        tracking.reads(&peer, 0, &key);
        write(&tracking, 99, "a", 2);
        assert_eq!(received(&peer), 1);
        // The client may have read the value after that write.
        write(&tracking, 99, "a", 3);
        assert_eq!(received(&peer), 1);
        tracking.has_read(peer.id);
        write(&tracking, 99, "a", 4);
        assert_eq!(received(&peer), 1);
        write(&tracking, 99, "a", 5);
        assert_eq!(received(&peer), 0, "it has dropped the key");
        // A database that is not followed, and changes that are missing
        tracking.reads(&peer, 3, &key);
        assert_eq!(received(&peer), 0, "the reply comes first");
        tracking.has_read(peer.id);
        assert_eq!(received(&peer), 1);
        tracking.lose(&[0], PartitionSet::ALL);
        assert_eq!(received(&peer), 1);
        tracking.reads(&peer, 0, &key);
        tracking.has_read(peer.id);
        assert_eq!(received(&peer), 1);
        tracking.remove(peer.id);
        assert!(!tracking.is_active() && tracking.lock().readers.is_empty());
    }

    #[test]
    fn a_shard_that_is_not_followed_concerns_only_its_partitions() {
        let (clients, tracking) = both();
        let ([a, b], of_a) = (["a", "b"].map(|key| [Bytes::from(key)]), PartitionSet::of_key(b"a"));
        tracking.follow(&[0], PartitionSet::ALL, 1);
        let peer = client(&clients, &tracking, TrackingOptions::default());
        tracking.lose(&[0], of_a);
        assert_eq!(received(&peer), 1, "it drops everything");
        tracking.lose(&[0], of_a);
        assert_eq!(received(&peer), 0, "only once");
        for (key, dropped) in [(&a, 1), (&b, 0)] {
            tracking.reads(&peer, 0, key);
            tracking.has_read(peer.id);
            assert_eq!(received(&peer), dropped, "{key:?}");
        }
        // The revisions of the other shard say nothing about this write.
        write(&tracking, 99, "b", 5);
        (0..3).for_each(|_| tracking.follow(&[0], of_a, 1 << 40));
        assert_eq!(tracking.lock().notified.len(), 1);
        (0..2).for_each(|_| tracking.follow(&[0], PartitionSet::ALL - of_a, 5));
        assert!(tracking.lock().notified.is_empty());
    }

    #[test]
    fn a_read_looks_at_few_keys_whose_replies_are_on_their_way() {
        let (clients, tracking) = both();
        tracking.follow(&[0], PartitionSet::ALL, 1);
        let [waiting, next] = [(); 2].map(|()| client(&clients, &tracking, Default::default()));
        let keys = |name, count| Vec::from_iter((0..count).map(|n| format!("{name}{n:05}").into()));
        tracking.reads(&waiting, 0, &keys("a", 20_000));
        tracking.lock().hand = None;
        tracking.reads(&next, 0, &keys("b", 100));
        let last_seen = tracking.lock().hand.clone().unwrap().key;
        assert!(last_seen < "a00200", "{last_seen:?}");
    }

    #[test]
    fn the_table_has_a_limit_and_what_it_forgets_is_dropped() {
        let (clients, tracking) = both();
        tracking.follow(&[0], PartitionSet::ALL, 1);
        for skips_own in [false, true] {
            let options = TrackingOptions { skips_own, ..TrackingOptions::default() };
            let peer = client(&clients, &tracking, options);
            let mut dropped = 0;
            for number in 0..1000 {
                tracking.reads(&peer, 0, &[Bytes::from(format!("key{number}"))]);
                tracking.has_read(peer.id);
                dropped += received(&peer);
                assert!(tracking.lock().held.held() <= MAX + 2 * KEY_BYTES);
            }
            let kept = tracking.lock().readers.len();
            assert_eq!((kept + dropped, dropped > 500), (1000, true));
            tracking.remove(peer.id);
            assert_eq!(tracking.lock().held.held(), 0);
        }
    }
}
