//! Numbered databases: the keyspaces "1" to "15", which need no creation.
//!
//! Each has a fixed id, which is known before the first write. So a read or a watch of an unused
//! database needs no log entry: the state answers it as an empty keyspace. The first write inserts
//! the keyspace. It shares the cap and the policy of "default": see [`crate::eviction::group`].
//!
//! A created keyspace with such a name takes the database's place, and adopts its keys under an
//! ordinary id. The fixed id is then refused with `NoKeyspace`, until that keyspace is dropped. So
//! a node that lags resolves the name again, and never reads an empty database.
//!
//! # Invariants
//! 1. Databases exist only from [`DATABASES_LEVEL`] on, and only on shard 0. The table of shards
//!    does not list them.
//! 2. No database has the name of a created keyspace, on any shard.
//! 3. A database has no cap and no surcharge, and is never divided or marked as dropped.

use std::sync::LazyLock;

use crate::{
    Cause, Machine, Outcome, PLACEHOLDER_CAP, Policy,
    error::Rejection,
    eviction::group::GroupChange,
    keyspace::Keyspace,
    machine::hash::EntryHash,
    planted::{self, Bug},
};

/// The feature level from which databases need no creation.
pub const DATABASES_LEVEL: u32 = 5;
/// The number of databases, with "default" as database 0.
pub const DATABASES: u32 = 16;
/// The id of a database is this plus its number. No keyspace has the id `u32::MAX`.
pub(crate) const BASE_ID: u32 = u32::MAX - DATABASES;
/// The id of a database in an access hint is this plus its number. A hint has 16 bits for the id.
const BASE_HINT: u32 = (1 << 16) - DATABASES;

/// What reads find in an unused database.
static EMPTY: LazyLock<Keyspace> =
    LazyLock::new(|| Keyspace::new("", 0, Policy::default(), DATABASES_LEVEL));

/// The fixed id for a name from "1" to "15".
pub fn database_id(name: &str) -> Option<u32> {
    match *name.as_bytes() {
        [digit @ b'1'..=b'9'] => Some(BASE_ID + u32::from(digit - b'0')),
        [b'1', digit @ b'0'..=b'5'] => Some(BASE_ID + 10 + u32::from(digit - b'0')),
        _ => None,
    }
}

/// The number of the database with this fixed id; `None` for any other id.
pub fn database_number(id: u32) -> Option<u32> {
    id.checked_sub(BASE_ID).filter(|number| (1..DATABASES).contains(number))
}

/// Whether this is the fixed id of a database.
pub fn is_database(id: u32) -> bool {
    database_number(id).is_some()
}

/// The id of a keyspace in access hints; `None` if it gets no hints.
pub(crate) fn to_hint_id(id: u32, feature_level: u32) -> Option<u16> {
    match database_number(id) {
        Some(number) => u16::try_from(BASE_HINT + number).ok(),
        None if id > BASE_HINT && feature_level >= DATABASES_LEVEL => None,
        None => u16::try_from(id).ok(),
    }
}

/// The keyspace with this id in access hints.
pub(crate) fn from_hint_id(id: u32, feature_level: u32) -> u32 {
    match id > BASE_HINT && feature_level >= DATABASES_LEVEL {
        true => BASE_ID + (id - BASE_HINT),
        false => id,
    }
}

/// The machine's bookkeeping for databases. It is derived, so snapshots do not contain it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Databases {
    /// One bit for each number that is the name of a created keyspace.
    taken: u16,
    /// Set only while a command changes "default" or a database, which share one cap.
    pub(crate) change: Option<GroupChange>,
}

impl Machine {
    /// The id that requests use for a name: that of a created keyspace, or else that of a database.
    pub fn resolve(&self, name: &str) -> Option<u32> {
        match database_id(name) {
            Some(id) if self.offers_database(id) => Some(id),
            _ => self.keyspace_id(name),
        }
    }

    /// Whether this is the id of a database whose name no created keyspace has.
    fn offers_database(&self, id: u32) -> bool {
        let is_free = |number: u32| self.databases.taken & (1 << number) == 0;
        database_number(id).is_some_and(is_free) && self.feature_level >= DATABASES_LEVEL
    }

    /// Whether this is the id of a database, and a created keyspace has taken its place.
    pub(crate) fn is_replaced_database(&self, id: u32) -> bool {
        is_database(id) && self.feature_level >= DATABASES_LEVEL && !self.offers_database(id)
    }

    /// The databases that have had a write, by id.
    pub(crate) fn used_databases(&self) -> impl Iterator<Item = (&u32, &Keyspace)> + Clone {
        self.keyspaces.range(BASE_ID..)
    }

    /// Whether this is the id of a database that has had a write.
    pub fn is_used_database(&self, id: u32) -> bool {
        is_database(id) && self.keyspaces.contains_key(&id)
    }

    /// Whether any database has had a write.
    pub(crate) fn has_databases(&self) -> bool {
        self.keyspaces.last_key_value().is_some_and(|(id, _)| *id > BASE_ID)
    }

    /// The empty keyspace that stands for a database without writes. `None` except on shard 0.
    pub(crate) fn unused_database(&self, id: u32) -> Option<&Keyspace> {
        let is_unused = self.offers_database(id) && !self.keyspaces.contains_key(&id);
        (is_unused && self.check_shard_zero().is_ok()).then(|| &*EMPTY)
    }

    /// The keyspace with which an unused database begins.
    pub(crate) fn new_database(&self, id: u32) -> Option<Keyspace> {
        self.unused_database(id)?;
        let (name, default) = (database_number(id)?.to_string(), self.keyspaces.get(&0)?);
        let mut new = Keyspace::new(&name, 0, default.policy, self.feature_level);
        new.effective_cap = default.effective_cap;
        Some(new)
    }

    /// Turns a used database into the created keyspace `id`, which takes over its keys, leases and
    /// history. Returns the keyspace's cap.
    pub(crate) fn adopt_database(
        &mut self,
        database: u32,
        id: u32,
        cap: u64,
        policy: Policy,
    ) -> Result<u64, Rejection> {
        // `PLACEHOLDER_CAP` lets a client create a keyspace in a full cache. Raise it to the
        // database's size, so that no adopted key is evicted.
        let is_placeholder = cap == PLACEHOLDER_CAP;
        let bytes = self.keyspaces.get(&database).map_or(0, Keyspace::bytes);
        let cap = if is_placeholder { cap.max(bytes) } else { cap };
        self.check_new_cap(id, cap)?;
        if cap != 0 && cap < bytes {
            return Err(Rejection::CapBelowUsage { stored: bytes, cap, excess: bytes - cap });
        }
        self.try_change_caps(is_placeholder, cap, |machine| {
            if let Some(mut adopted) = machine.keyspaces.remove(&database) {
                if planted::has(Bug::EmptyAdoption) {
                    adopted = Keyspace::new(&adopted.name, cap, policy, machine.feature_level);
                }
                (adopted.cap, adopted.policy) = (cap, policy);
                machine.keyspaces.insert(id, adopted);
            }
        })?;
        self.hand_over(database, id);
        Ok(cap)
    }

    /// Gives the leases and the history of a database to the keyspace that has its keys now.
    fn hand_over(&mut self, database: u32, id: u32) {
        self.claims.rename_keyspace(database, id);
        self.history.rename_keyspace(database, id);
    }

    /// Refuses the name of a database that has keys or leases. This guards the creation of a
    /// keyspace on another shard, which cannot adopt them.
    pub(crate) fn check_nothing_to_adopt(&self, name: &str) -> Result<(), Rejection> {
        let has_data = |id: u32| {
            self.keyspaces.get(&id).is_some_and(|one| one.keys() > 0 || self.claims.has_any(id))
        };
        if database_id(name).is_some_and(has_data) {
            return Err(Rejection::KeyspaceExists);
        }
        Ok(())
    }

    /// Makes a used database an unused one.
    pub(crate) fn drop_database(
        &mut self,
        id: u32,
        hash: &mut EntryHash,
    ) -> Result<Outcome, Rejection> {
        self.keyspaces.get(&id).ok_or(Rejection::NoKeyspace)?;
        self.discard_keyspace(id);
        self.note_emptied(id, hash);
        Ok(Outcome::Done)
    }

    /// Tells the watches and transactions of a database that its earlier keys are gone. Its id
    /// stays valid, so they would not notice otherwise.
    fn note_emptied(&mut self, id: u32, hash: &mut EntryHash) {
        self.revision += 1;
        hash.cleared(id, self.revision);
        self.history.note(self.revision, id, None, Cause::Cleared, None, None);
    }

    /// Derives which names created keyspaces have. A dropped one keeps its name while other shards
    /// may still serve it.
    pub(crate) fn find_taken_names(&mut self) {
        let is_taken = |number: &u32| {
            let name = number.to_string();
            self.keyspace_id(&name).is_some()
                || self.shard_table().is_some_and(|table| table.pending_drop(&name).is_some())
        };
        let taken = (1..DATABASES).filter(is_taken).fold(0, |all, number| all | (1 << number));
        self.databases.taken = taken;
    }

    /// Updates `taken`. Removes each database whose name a created keyspace has just taken, and
    /// restarts as empty each database whose name has become free.
    pub(crate) fn update_taken_names(&mut self, hash: &mut EntryHash) {
        let before = self.databases.taken;
        self.find_taken_names();
        if self.feature_level < DATABASES_LEVEL || !self.open || self.check_shard_zero().is_err() {
            return;
        }
        let changed = before ^ self.databases.taken;
        for number in (1..DATABASES).filter(|number| changed & (1 << number) != 0) {
            match before & (1 << number) {
                0 => self.replace_database(number),
                _ => self.note_emptied(BASE_ID + number, hash),
            }
        }
    }

    /// Removes a database whose name a keyspace has taken. If it still has keys, this is a
    /// recovered cluster that lacked the adoption. The keyspace then gets the keys of the
    /// partitions that this shard has. The other keys are stale copies, which
    /// [`RecoveryPreview::stale_keys`](crate::RecoveryPreview::stale_keys) reports.
    fn replace_database(&mut self, number: u32) {
        let database = BASE_ID + number;
        if !self.keyspaces.contains_key(&database) {
            return;
        }
        let heir = self.keyspace_id(&number.to_string());
        let Some((id, heir)) = heir.and_then(|id| Some((id, self.keyspaces.get(&id)?.clone())))
        else {
            return self.discard_keyspace(database);
        };
        debug_assert_eq!(heir.keys(), 0, "a keyspace has keys beside the database of its name");
        self.discard_keyspace(id);
        if let Some(mut adopted) = self.keyspaces.remove(&database) {
            (adopted.cap, adopted.policy, adopted.arrival) = (heir.cap, heir.policy, heir.arrival);
            self.keyspaces.insert(id, adopted);
        }
        self.hand_over(database, id);
        if heir.is_divided() {
            self.divide_adopted(id, &heir);
        }
    }

    /// The first broken invariant of this module.
    pub(crate) fn violation_of_databases(&self) -> Option<&'static str> {
        let is_valid = |(id, one): (&u32, &Keyspace)| {
            database_id(&one.name) == Some(*id)
                && self.offers_database(*id)
                && (one.cap, one.surcharge) == (0, 0)
                && !(one.dropped || one.is_divided())
        };
        let is_wrong = self.has_databases()
            && (self.check_shard_zero().is_err() || !self.used_databases().all(is_valid));
        is_wrong.then_some("a numbered database is in the wrong place, or has its own settings")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_numbers_from_1_to_15_have_fixed_ids() {
        for number in 1..DATABASES {
            let id = database_id(&number.to_string()).unwrap();
            assert_eq!(database_number(id), Some(number));
            assert_eq!(from_hint_id(to_hint_id(id, 5).unwrap().into(), 5), id);
        }
        assert_eq!(["0", "16", "01", "+1", "", "default"].map(database_id), [None; 6]);
        assert_eq!([0, 1, BASE_ID, u32::MAX].map(database_number), [None; 4]);
    }

    #[test]
    fn other_keyspaces_keep_their_hints_below_the_level() {
        assert_eq!((to_hint_id(0xFFF1, 4), from_hint_id(0xFFF1, 4)), (Some(0xFFF1), 0xFFF1));
        assert_eq!((to_hint_id(0xFFF1, 5), to_hint_id(0xFFF0, 5)), (None, Some(0xFFF0)));
    }
}
