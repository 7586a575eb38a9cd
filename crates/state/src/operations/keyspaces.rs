//! Operations on whole keyspaces: create, configure and drop them, set the total max memory, and
//! delete all keys with a prefix, one slice at a time.
//!
//! A *cap* is a max memory in bytes, and 0 means none. The caps of keyspaces must fit into the
//! total, and "default" (id 0) gets the rest.

use std::ops::Bound;

use bytes::Bytes;

use super::{Alone, AloneFacts, TableChange};
use crate::{
    Cause, Command, DEFAULT_KEYSPACE_NAME, DELETE_SLICE, FUNCTIONS_KEYSPACE, MAX_KEY_BYTES,
    Machine, Operation, Outcome, PartitionSet, Right, SCRIPTS_KEYSPACE, Touched,
    apply::{Change, Context, Shared},
    codec::{
        DecodeError, flag, get_optional, get_policy, put_optional, put_policy,
        wire::{Reader, Writer},
    },
    command::{limits::validate_keyspace_name, operation::row, touches::Extent},
    database_id,
    error::{Error, Rejection, Result},
    eviction::most_given,
    is_database,
    keyspace::{Keyspace, is_live, view::after_prefix, youth::YOUTH_LEVEL},
    machine::hash::EntryHash,
    map::Record,
    partition,
    planted::{self, Bug},
};

/// Flags of SetKeyspace and SetLimits.
const HAS_CAP: u8 = 1;
const HAS_POLICY: u8 = 2;
const EVICT: u8 = 4;

/// A keyspace with this cap can be created in a full cache, at the cost of at most one key of each
/// keyspace without a cap. [`Operation::SetKeyspace`] can then evict keys for a real cap.
pub const PLACEHOLDER_CAP: u64 = 1;
/// From this feature level on, creating a keyspace with [`PLACEHOLDER_CAP`] may evict keys.
const PLACEHOLDER_LEVEL: u32 = 5;
/// From this feature level on, each drop takes a revision, so that a backup can stop before it.
pub const DROP_REVISION_LEVEL: u32 = 6;

impl<'a> Alone<'a> for row::CreateKeyspace<'a> {
    fn facts(&self) -> AloneFacts<'a> {
        AloneFacts::admin_only(self.name.len())
    }

    fn check(&self, _: &Command) -> Result<()> {
        validate_keyspace_name(self.name)
    }

    fn put(&self, out: &mut Writer) {
        out.bytes(self.name.as_bytes());
        out.varint(*self.cap);
        put_policy(out, *self.policy);
    }

    fn get(reader: &mut Reader, _: usize) -> Result<Operation, DecodeError> {
        Ok(Operation::CreateKeyspace {
            name: reader.text()?,
            cap: reader.varint()?,
            policy: get_policy(reader)?,
        })
    }

    fn apply(&self, context: Context<'_>) -> Result<Outcome, Rejection> {
        let (Context { machine, hash, .. }, mut cap) = (context, *self.cap);
        if planted::has(Bug::KeptKeyspace)
            && let Some(id) = machine.keyspace_id(self.name)
        {
            return Ok(Outcome::KeyspaceCreated { id });
        }
        machine.check_creation(self.name)?;
        let id = machine.next_keyspace;
        // A keyspace with the name of a used numbered database takes over its keys.
        if let Some(used) = database_id(self.name).filter(|id| machine.keyspaces.contains_key(id)) {
            cap = machine.adopt_database(used, id, cap, *self.policy)?;
        } else {
            machine.check_new_cap(id, cap)?;
            // A new keyspace shrinks the share of "default", which must not evict keys.
            let new = Keyspace::new(self.name, cap, *self.policy, machine.feature_level);
            let evicts = cap == PLACEHOLDER_CAP && machine.feature_level >= PLACEHOLDER_LEVEL;
            machine
                .try_change_caps(evicts, cap, |machine| drop(machine.keyspaces.insert(id, new)))?;
        }
        machine.register_keyspace(self.name, cap, *self.policy, 0, hash);
        hash.keyspace(id, self.name.as_bytes());
        machine.hash_keyspace(id, hash);
        Ok(Outcome::KeyspaceCreated { id })
    }
}

impl<'a> Alone<'a> for row::SetKeyspace<'a> {
    fn facts(&self) -> AloneFacts<'a> {
        AloneFacts::admin_only(0)
    }

    fn check(&self, command: &Command) -> Result<()> {
        if command.keyspace != 0 || self.cap.is_none() {
            return Ok(());
        }
        Err(Error::Invalid(format!(
            "the keyspace \"{DEFAULT_KEYSPACE_NAME}\" cannot have its own max memory: it gets the \
             memory that the other keyspaces leave; set the total max memory instead"
        )))
    }

    /// Flags (1: cap, 2: policy, 4: evict), \[cap\], \[policy\].
    fn put(&self, out: &mut Writer) {
        out.u8(flag(self.cap.is_some(), HAS_CAP)
            | flag(self.policy.is_some(), HAS_POLICY)
            | flag(*self.evict, EVICT));
        put_optional(out, *self.cap);
        if let Some(policy) = self.policy {
            put_policy(out, *policy);
        }
    }

    fn get(reader: &mut Reader, _: usize) -> Result<Operation, DecodeError> {
        let flags = reader.flags(HAS_CAP | HAS_POLICY | EVICT)?;
        Ok(Operation::SetKeyspace {
            cap: get_optional(reader, flags & HAS_CAP != 0)?,
            policy: if flags & HAS_POLICY != 0 { Some(get_policy(reader)?) } else { None },
            evict: flags & EVICT != 0,
        })
    }

    fn apply(&self, context: Context<'_>) -> Result<Outcome, Rejection> {
        let Context { machine, keyspace: id, hash, .. } = context;
        let Self { cap, policy, evict, .. } = *self;
        let keyspace = machine.keyspaces.get(&id).filter(|keyspace| !keyspace.dropped);
        // A database has no settings of its own.
        let before = keyspace.filter(|_| !is_database(id)).ok_or(Rejection::NoKeyspace)?.cap;
        if let Some(cap) = *cap {
            machine.check_new_cap(id, cap)?;
        }
        machine.try_change_caps(*evict, cap.unwrap_or(0), |machine| {
            if let Some(keyspace) = machine.keyspaces.get_mut(&id) {
                keyspace.cap = cap.unwrap_or(keyspace.cap);
                keyspace.policy = policy.unwrap_or(keyspace.policy);
            }
        })?;
        machine.note_limit(Some(before).filter(|cap| *cap > 0), *cap);
        machine.publish_settings(id, hash);
        machine.hash_keyspace(id, hash);
        Ok(Outcome::Done)
    }
}

impl<'a> Alone<'a> for row::DropKeyspace<'a> {
    fn facts(&self) -> AloneFacts<'a> {
        AloneFacts::admin_only(0)
    }

    fn check(&self, command: &Command) -> Result<()> {
        if command.keyspace != 0 {
            return Ok(());
        }
        Err(Error::Invalid(format!(
            "the keyspace \"{DEFAULT_KEYSPACE_NAME}\" cannot be dropped; flush it to delete its \
             keys"
        )))
    }

    fn put(&self, _: &mut Writer) {}

    fn get(_: &mut Reader, _: usize) -> Result<Operation, DecodeError> {
        Ok(Operation::DropKeyspace)
    }

    fn apply(&self, context: Context<'_>) -> Result<Outcome, Rejection> {
        let Context { machine, keyspace: id, hash, .. } = context;
        if planted::has(Bug::KeptKeyspace) {
            return Ok(Outcome::Done);
        }
        if is_database(id) {
            return machine.drop_database(id, hash);
        }
        let keyspace = machine.keyspaces.get_mut(&id).filter(|keyspace| !keyspace.dropped);
        keyspace.ok_or(Rejection::NoKeyspace)?.dropped = true;
        machine.revision += u64::from(machine.feature_level >= DROP_REVISION_LEVEL);
        let changes = machine.history.forget_keyspace(id);
        machine.garbage.add(0, changes);
        hash.keyspace(id, b"dropped");
        machine.unregister_keyspace(id, hash);
        Ok(Outcome::Done)
    }
}

impl<'a> Alone<'a> for row::SetLimits<'a> {
    fn facts(&self) -> AloneFacts<'a> {
        AloneFacts::admin_only(0)
    }

    fn check(&self, _: &Command) -> Result<()> {
        Ok(())
    }

    /// Flags (4: evict), cap.
    fn put(&self, out: &mut Writer) {
        out.u8(flag(*self.evict, EVICT));
        out.varint(*self.cap);
    }

    fn get(reader: &mut Reader, _: usize) -> Result<Operation, DecodeError> {
        let evict = reader.flags(EVICT)? & EVICT != 0;
        Ok(Operation::SetLimits { evict, cap: reader.varint()? })
    }

    fn apply(&self, context: Context<'_>) -> Result<Outcome, Rejection> {
        let (Context { machine, hash, .. }, cap) = (context, *self.cap);
        if cap != 0 && machine.assigned_caps(None) > most_given(cap) {
            return Err(Rejection::CapsTooLarge { available: most_given(cap) });
        }
        let before = machine.effective_cap();
        machine.try_change_caps(*self.evict, cap, |machine| machine.cap = cap)?;
        machine.note_limit(before, machine.effective_cap());
        hash.limits(machine.cap, machine.budget);
        Ok(Outcome::Done)
    }
}

impl<'a> Alone<'a> for row::DeleteSlice<'a> {
    fn facts(&self) -> AloneFacts<'a> {
        facts_of_slice(self.prefix, self.after)
    }

    fn check(&self, _: &Command) -> Result<()> {
        check_slice(self.prefix, self.after)
    }

    fn put(&self, out: &mut Writer) {
        out.varint(*self.up_to);
        out.bytes(self.prefix);
        out.bytes(self.after);
    }

    fn get(reader: &mut Reader, _: usize) -> Result<Operation, DecodeError> {
        Ok(Operation::DeleteSlice {
            up_to: reader.varint()?,
            prefix: reader.bytes()?,
            after: reader.bytes()?,
        })
    }

    fn apply(&self, context: Context<'_>) -> Result<Outcome, Rejection> {
        Ok(context.change()?.delete_slice(self.prefix, self.after, *self.up_to))
    }
}

impl<'a> Alone<'a> for row::DeleteSliceOf<'a> {
    fn facts(&self) -> AloneFacts<'a> {
        facts_of_slice(self.prefix, self.after)
    }

    fn check(&self, _: &Command) -> Result<()> {
        check_slice(self.prefix, self.after)
    }

    /// The partitions (32 bytes), and the fields of a slice.
    fn put(&self, out: &mut Writer) {
        out.raw(&self.partitions.to_bytes());
        out.varint(*self.up_to);
        out.bytes(self.prefix);
        out.bytes(self.after);
    }

    fn get(reader: &mut Reader, _: usize) -> Result<Operation, DecodeError> {
        Ok(Operation::DeleteSliceOf {
            partitions: PartitionSet::from_bytes(&reader.array::<32>()?).unwrap_or_default(),
            up_to: reader.varint()?,
            prefix: reader.bytes()?,
            after: reader.bytes()?,
        })
    }

    fn apply(&self, context: Context<'_>) -> Result<Outcome, Rejection> {
        // The keyspace must be spread. Only a recovered cluster can have forgotten that.
        context.machine.partition_map(context.keyspace).ok_or(Rejection::OutOfStep)?;
        let mut change = context.change()?;
        // The scope is the set of partitions that the deletion sees.
        let served = change.keyspace.scope();
        change.keyspace.set_scope(served & *self.partitions);
        let outcome = change.delete_slice(self.prefix, self.after, *self.up_to);
        change.keyspace.set_scope(served);
        Ok(outcome)
    }
}

fn facts_of_slice<'a>(prefix: &'a [u8], after: &[u8]) -> AloneFacts<'a> {
    AloneFacts {
        touches: Touched::Data(Extent::prefix(prefix), Right::Write),
        table_change: TableChange::None,
        payload_bytes: prefix.len() + after.len(),
    }
}

fn check_slice(prefix: &[u8], after: &[u8]) -> Result<()> {
    let longest = prefix.len().max(after.len());
    if longest <= MAX_KEY_BYTES {
        return Ok(());
    }
    Err(Error::Invalid(format!(
        "the prefix has {longest} bytes and the limit is {MAX_KEY_BYTES}, the longest key; use a \
         shorter prefix"
    )))
}

impl Change<'_> {
    /// Ends the fill lease of a key, if the key's partition is in the keyspace's scope.
    fn end_fill_in_scope(&mut self, key: &[u8]) {
        if self.keyspace.scope().has(partition(key)) {
            self.claims.end_fill(self.id, key);
        }
    }

    /// Deletes one slice of the keys with a prefix, and ends the fill leases of such keys. All
    /// deletions share one revision.
    fn delete_slice(&mut self, prefix: &[u8], after: &[u8], up_to: u64) -> Outcome {
        let up_to = if up_to == 0 { *self.revision } else { up_to };
        if prefix.is_empty() && after.is_empty() && self.can_clear() {
            return Outcome::SliceDeleted { deleted: self.clear(), next: None, up_to };
        }
        let start = if after < prefix { Bound::Included(prefix) } else { Bound::Excluded(after) };
        let end = after_prefix(prefix);
        let end = end.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        // A client's cursor may lie after the prefix. Then no key is left to delete.
        if matches!((start, end), (Bound::Excluded(a), Bound::Excluded(b)) if a >= b) {
            return Outcome::SliceDeleted { deleted: 0, next: None, up_to };
        }
        let visited: Vec<Record> =
            self.keyspace.range(start, end).take(DELETE_SLICE).cloned().collect();
        let fills = self.claims.fills(self.id, prefix, start).take(DELETE_SLICE);
        let fills: Vec<Bytes> = fills.map(Bytes::copy_from_slice).collect();
        // The slice ends where the first of the two lists is full. `next` is the cursor for the
        // next slice, or `None` after the last one.
        let last = DELETE_SLICE - 1;
        let next = visited.get(last).map(Record::key).into_iter();
        let next = next.chain(fills.get(last).map(|key| &key[..])).min();
        let next = next.map(Bytes::copy_from_slice);
        let is_within = |key: &[u8]| next.as_ref().is_none_or(|next| *key <= **next);
        for key in fills.iter().filter(|key| is_within(key)) {
            self.end_fill_in_scope(key);
        }
        self.shared = Shared::Coming;
        let mut deleted = 0;
        for record in visited.into_iter().filter(|record| is_within(record.key())) {
            if is_live(&record, self.clock) && record.version() <= up_to {
                let revision = self.take_revision();
                self.keyspace.remove(record.key());
                self.hash.removed(record.key(), revision);
                self.note(Cause::Deleted, Some(record), None);
                deleted += 1;
            }
        }
        Outcome::SliceDeleted { deleted, next, up_to }
    }

    /// Whether a flush should drop all keys at once, which ends the keyspace's watches. Up to one
    /// slice of keys is deleted one by one instead, so that watches can report each key.
    fn can_clear(&self) -> bool {
        self.feature_level >= 3
            && self.keyspace.keys_in_scope() > DELETE_SLICE as u64
            && self.claims.fills(self.id, b"", Bound::Unbounded).nth(DELETE_SLICE).is_none()
    }

    /// Deletes all keys in the scope, and ends their fill leases. Returns the number of live keys.
    fn clear(&mut self) -> u64 {
        let fills = self.claims.fills(self.id, b"", Bound::Unbounded);
        let fills: Vec<Bytes> = fills.map(Bytes::copy_from_slice).collect();
        for key in &fills {
            self.end_fill_in_scope(key);
        }
        let deleted = self.keyspace.keys_in_scope() - self.keyspace.count_expired(self.clock);
        let revision = self.take_revision();
        let scope = self.keyspace.scope();
        self.keyspace.clear_partitions(scope);
        self.hash.cleared(self.id, revision);
        let changes = self.history.forget(self.id, scope);
        self.keyspace.free(changes);
        self.note(Cause::Cleared, None, None);
        deleted
    }
}

impl Machine {
    /// Adds a keyspace's cap and policy to the state hash.
    pub(super) fn hash_keyspace(&self, id: u32, hash: &mut EntryHash) {
        let Some(keyspace) = self.keyspaces.get(&id) else { return };
        let mut what = keyspace.cap.to_le_bytes().to_vec();
        what.push(keyspace.policy as u8);
        hash.keyspace(id, &what);
    }

    /// Checks a keyspace's new cap. All caps must fit into the total, and if the total has a cap,
    /// each keyspace but "default" needs one.
    pub(crate) fn check_new_cap(&self, id: u32, cap: u64) -> Result<(), Rejection> {
        let others = self.assigned_caps(Some(id));
        let available = self.effective_cap().map_or(u64::MAX, most_given).saturating_sub(others);
        let missing = cap == 0 && id != 0 && self.effective_cap().is_some();
        // Lowering a cap is allowed even while all caps together exceed a reduced total.
        let lowered = self.keyspaces.get(&id).is_some_and(|keyspace| cap <= keyspace.cap);
        if missing || (cap > available && !lowered) {
            Err(Rejection::CapsTooLarge { available })
        } else {
            Ok(())
        }
    }

    /// Changes caps and distributes the total again. Rolls back if the change would evict more data
    /// and `evict` is not set. `cap` is the new value, for the error.
    ///
    /// No operator has asked for the memory of Lua code. So that code gets only what the other
    /// keyspaces can evict, and takes none of them above its cap.
    pub(crate) fn try_change_caps(
        &mut self,
        evict: bool,
        cap: u64,
        change: impl FnOnce(&mut Self),
    ) -> Result<(), Rejection> {
        let before = (self.cap, self.keyspaces.clone());
        let (excess_before, kept_before) = (self.bytes_over_caps(), self.kept_over_caps());
        let of_code = self.caps_of_lua_code();
        change(self);
        self.distribute_cap();
        let excess = self.bytes_over_caps();
        let overfills = self.feature_level >= YOUTH_LEVEL
            && self.caps_of_lua_code() > of_code
            && self.kept_over_caps() > kept_before;
        if evict && !overfills || excess <= excess_before {
            return Ok(());
        }
        (self.cap, self.keyspaces) = before;
        Err(match evict {
            true => Rejection::NoRoom { needed: cap, cap: of_code },
            false => Rejection::CapBelowUsage { stored: self.bytes(), cap, excess },
        })
    }

    /// The bytes above the caps that no write may evict.
    fn kept_over_caps(&self) -> u64 {
        let fills = self.cap_holders().filter_map(|(id, ..)| self.fill(id));
        fills.map(|fill| fill.kept.saturating_sub(fill.cap)).sum()
    }

    /// The memory that is reserved for stored scripts and functions.
    fn caps_of_lua_code(&self) -> u64 {
        let has_code =
            |one: &&Keyspace| [SCRIPTS_KEYSPACE, FUNCTIONS_KEYSPACE].contains(&&*one.name);
        self.keyspaces.values().filter(has_code).fold(0, |sum, one| sum.saturating_add(one.cap))
    }
}
