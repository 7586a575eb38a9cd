//! Finds hot keys: counts how often clients use each key, while `larder hotkeys` takes a sample.
//!
//! A sample keeps a bounded table (Misra and Gries, "Finding repeated elements", 1982). Each use
//! gives a key in the table one *credit*. A new key that finds the table full instead takes one
//! credit from every key, and keys without credit leave. So a key with more than a thousandth of
//! all uses stays, unless long keys fill the table first.

use std::{
    cmp::Reverse,
    collections::HashMap,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};

use parking_lot::Mutex;

/// How many samples a node takes at once.
pub const MAX_KEY_SAMPLES: usize = 4;
/// The most keys in a table.
const MOST_KEYS: usize = 1024;
/// The most bytes of all keys in a table.
const MOST_BYTES: usize = 256 * 1024;

/// The samples in progress.
#[derive(Debug, Default)]
pub struct KeySamples {
    is_active: AtomicBool,
    tables: Mutex<[Option<Table>; MAX_KEY_SAMPLES]>,
}

/// How often a key was used since it entered the table.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct KeyUses {
    /// By reads.
    pub reads: u64,
    /// By writes.
    pub writes: u64,
    /// The key leaves the table when this falls to 0.
    credit: u64,
}

/// The counts of one sample, which covers the keys with `prefix` in `keyspace`.
#[derive(Debug, Default)]
struct Table {
    /// `None` for `default`.
    keyspace: Option<String>,
    prefix: Vec<u8>,
    /// The uses of all such keys, also of keys that are not in the table.
    uses: u64,
    keys: HashMap<Vec<u8>, KeyUses>,
    /// The total length of the keys in `keys`.
    bytes: usize,
}

impl Table {
    fn count(&mut self, key: &[u8], is_write: bool) {
        self.uses += 1;
        if !self.keys.contains_key(key) {
            if self.keys.len() >= MOST_KEYS || self.bytes + key.len() > MOST_BYTES {
                self.keys.retain(|key, uses| {
                    uses.credit -= 1;
                    self.bytes -= if uses.credit == 0 { key.len() } else { 0 };
                    uses.credit > 0
                });
                return;
            }
            self.bytes += key.len();
            self.keys.insert(key.to_vec(), KeyUses::default());
        }
        if let Some(uses) = self.keys.get_mut(key) {
            *(if is_write { &mut uses.writes } else { &mut uses.reads }) += 1;
            uses.credit += 1;
        }
    }
}

impl KeySamples {
    /// Whether any sample is in progress. Otherwise nobody needs to find the keys of a request.
    pub fn is_active(&self) -> bool {
        self.is_active.load(Relaxed)
    }

    /// Counts the use of a key.
    pub fn count(&self, keyspace: Option<&str>, key: &[u8], is_write: bool) {
        if !self.is_active() {
            return;
        }
        for table in self.tables.lock().iter_mut().flatten() {
            if table.keyspace.as_deref() == keyspace && key.starts_with(&table.prefix) {
                table.count(key, is_write);
            }
        }
    }

    /// Begins a sample; `None` if all slots are taken. The last slot is reserved for
    /// administrators.
    pub fn begin(
        &self,
        keyspace: Option<&str>,
        prefix: &[u8],
        is_admin: bool,
    ) -> Option<KeySample<'_>> {
        let mut tables = self.tables.lock();
        let place =
            tables[..MAX_KEY_SAMPLES - usize::from(!is_admin)].iter().position(Option::is_none)?;
        let (keyspace, prefix) = (keyspace.map(str::to_owned), prefix.to_vec());
        tables[place] = Some(Table { keyspace, prefix, ..Table::default() });
        self.is_active.store(true, Relaxed);
        Some(KeySample { all: self, place })
    }
}

/// A sample, which lasts until it is dropped.
pub struct KeySample<'a> {
    all: &'a KeySamples,
    /// The index of the sample's slot in `tables`.
    place: usize,
}

impl KeySample<'_> {
    /// Returns the number of all uses, and the keys, the hottest first. Call it only once: it also
    /// resets the table's keyspace and prefix.
    pub fn take(&self) -> (u64, Vec<(Vec<u8>, KeyUses)>) {
        let table = self.all.tables.lock()[self.place].as_mut().map(std::mem::take);
        let Table { uses, keys, .. } = table.unwrap_or_default();
        let mut keys = Vec::from_iter(keys);
        keys.sort_unstable_by_key(|(_, uses)| Reverse(uses.reads + uses.writes));
        (uses, keys)
    }
}

impl Drop for KeySample<'_> {
    fn drop(&mut self) {
        let mut tables = self.all.tables.lock();
        tables[self.place] = None;
        self.all.is_active.store(tables.iter().any(Option::is_some), Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_key_stands_out_of_many_others_in_bounded_memory() {
        let samples = KeySamples::default();
        let sample = samples.begin(None, b"k", false).unwrap();
        for number in 0..100_000 {
            samples.count(None, format!("k{number:0>200}").as_bytes(), false);
            if number % 100 == 99 {
                samples.count(None, b"k-busy", true);
                samples.count(None, b"other prefix", true);
                samples.count(Some("other"), b"k-busy", false);
            }
        }
        let (uses, keys) = sample.take();
        drop(sample);
        let (key, busy) = &keys[0];
        assert_eq!((uses, &key[..], busy.reads), (101_000, &b"k-busy"[..], 0));
        assert!((1000 - uses / 1000..=1000).contains(&busy.writes), "{busy:?}");
        assert!(keys.len() <= MOST_KEYS && !samples.is_active());
    }

    #[test]
    fn a_place_is_kept_for_administrators_and_free_again_after_a_sample() {
        let samples = KeySamples::default();
        let mut all = Vec::from_iter(std::iter::from_fn(|| samples.begin(None, b"", false)));
        assert_eq!(all.len(), MAX_KEY_SAMPLES - 1);
        assert!(samples.begin(None, b"", true).is_some());
        all.pop();
        assert!(samples.is_active() && samples.begin(None, b"", false).is_some());
    }
}
