//! A bounded LRU cache of the values with function libraries.

use std::{collections::HashMap, sync::Arc};

use bytes::Bytes;
use parking_lot::Mutex;

use super::catalog::StoredLibraries;

/// The most memory of all entries. A single entry always fits.
const MAX_BYTES: usize = 8 * 1024 * 1024;
/// What an entry takes besides its libraries.
const ENTRY_BYTES: usize = 256;

/// The values as this node has read them last.
#[derive(Default)]
pub(crate) struct CatalogCache(Mutex<CacheEntries>);

#[derive(Default)]
struct CacheEntries {
    by_key: HashMap<Bytes, CacheEntry>,
    /// How often any entry was used.
    uses: u64,
    /// The same at the last trim.
    uses_at_trim: u64,
}

struct CacheEntry {
    value: Arc<StoredLibraries>,
    bytes: usize,
    last_use: u64,
}

impl CatalogCache {
    pub(crate) fn get(&self, key: &Bytes, version: u64) -> Option<Arc<StoredLibraries>> {
        self.latest(key).filter(|value| value.version == version)
    }

    /// The value as it was read last, which may be outdated.
    pub(crate) fn latest(&self, key: &Bytes) -> Option<Arc<StoredLibraries>> {
        let CacheEntries { by_key, uses, .. } = &mut *self.0.lock();
        let entry = by_key.get_mut(key)?;
        *uses += 1;
        entry.last_use = *uses;
        Some(Arc::clone(&entry.value))
    }

    pub(crate) fn insert(&self, value: Arc<StoredLibraries>) {
        let libraries: usize = value.libraries.iter().map(|library| library.bytes()).sum();
        let CacheEntries { by_key, uses, .. } = &mut *self.0.lock();
        by_key.remove(&value.key);
        let bytes = ENTRY_BYTES + libraries;
        let mut total = bytes + by_key.values().map(|entry| entry.bytes).sum::<usize>();
        while total > MAX_BYTES
            && let Some(oldest) = by_key.values().min_by_key(|entry| entry.last_use)
        {
            total -= oldest.bytes;
            let key = oldest.value.key.clone();
            by_key.remove(&key);
        }
        *uses += 1;
        by_key.insert(value.key.clone(), CacheEntry { value, bytes, last_use: *uses });
    }

    /// Drops the entries that were not used since the last call.
    pub(crate) fn trim(&self) {
        let CacheEntries { by_key, uses, uses_at_trim } = &mut *self.0.lock();
        let before = std::mem::replace(uses_at_trim, *uses);
        by_key.retain(|_, entry| entry.last_use > before);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::library::Library;

    #[test]
    fn the_least_recently_used_values_are_evicted() {
        let (cache, key) = (CatalogCache::default(), |role: u8| Bytes::from(vec![role]));
        let library = Arc::new(Library::new("a".into(), None, vec![0; 1_000_000].into()));
        for role in 0..40 {
            let libraries = vec![Arc::clone(&library)];
            cache.insert(Arc::new(StoredLibraries { key: key(role), version: 1, libraries }));
            assert!(cache.get(&key(0), 1).is_some() && cache.get(&key(role), 2).is_none());
        }
        assert_eq!((0..40).filter_map(|role| cache.get(&key(role), 1)).count(), 8);
        cache.trim();
        assert!(cache.get(&key(39), 1).is_some());
        cache.trim();
        assert_eq!((0..40).filter_map(|role| cache.get(&key(role), 1)).count(), 1, "it is in use");
    }
}
