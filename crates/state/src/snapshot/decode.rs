//! Reads a snapshot section by section into a new state.
//!
//! The parent module describes the format. Each `take_*` function reads one kind of section or
//! item, and refuses all that could break an invariant of the state. Lists must be strictly
//! ascending across sections, so the decoder remembers the last item of each. A *place* is such a
//! sort key, or the partition of a key.

use bytes::Bytes;

use super::{
    ASSEMBLY, BOOTS, CAUSE_BITS, CHANGES, CLAIMS, DIVIDED, DROPPED, ELEMENTS, END, ENTRIES, FLOORS,
    FRAGMENT, GHOST, GROUP, HAD_VALUE, HAS_DEADLINE, HAS_EVENT, HAS_LAST_APPLIED,
    HAS_MEMBERSHIP_ENTRY, HAS_SURCHARGE, HEADER, IN_PARTITION, IS_COLLECTION, IS_HASH, IS_LAST,
    IS_OPEN, IS_PACKED, IS_SHRINKING, KEYSPACES, LIMITS, MAGIC, MARK_SHIFT, OUTCOME, POSITION,
    RETIRED, SESSION, SESSIONS, SHARDS, STAGED, STATE, SnapshotError, USUAL_SECTION_BYTES, VERSION,
    section::{Section, announced_bytes, chain},
};
use crate::{
    Cause, DATABASES, DATABASES_LEVEL, DEFAULT_KEYSPACE_NAME, DecodeError, Event, Fields,
    KeyChange, LARGE_VALUES_LEVEL, LARGEST_VALUE_BYTES, Lease, LogPosition, MAX_KEY_BYTES,
    MAX_KEYSPACES, MAX_SESSION_OUTCOMES, MAX_SESSIONS, Machine, PartitionSet, Policy, Position,
    SPREAD_LEVEL, Summary, ValueLimit, ValueType,
    apply::assembly::Assembly,
    codec::{
        decode_applied, decode_membership, decode_table, decode_txn_operation, flag, get_boot,
        get_policy, wire::Reader,
    },
    eviction::{ghost::Ghost, surcharge::SURCHARGE_LEVEL},
    highest_level,
    history::{
        History,
        trimmed::{FLOORS_LEVEL, Floors},
    },
    keyspace::{Arrival, Keyspace, MARK_MAX, MAX_ORDER, TreeGroup},
    machine::{
        leases::MAX_PLACE_BYTES,
        sessions::{MAX_CLOSED, Session},
    },
    map::Record,
    partition,
    planted::{self, Bug},
    time::UnixMillis,
    validate_keyspace_name,
};
use std::{collections::BTreeMap, sync::Arc};

/// No state has more bytes of elements. Below this size, no sum of counted bytes overflows.
const MAX_ELEMENT_BYTES: u64 = 1 << 48;

/// Reads a snapshot section by section. [`SnapshotDecoder::finish`] returns the state only if it is
/// complete.
#[derive(Debug, Default)]
pub struct SnapshotDecoder {
    /// The state so far.
    machine: Machine,
    /// The last known kind of section; 0 before the first.
    last: u16,
    /// Number of sections so far, including skipped ones.
    sections: u64,
    /// The checksum over the checksums of these sections.
    chain: u32,
    /// Keys and bytes per keyspace, as announced by the keyspaces section.
    announced: BTreeMap<u32, (u64, u64)>,
    /// The bytes of elements that the summaries of all entries so far announce.
    element_bytes: u64,
    /// The keyspace, the partition and the key of the last entry.
    last_entry: (u32, TreeGroup, Bytes),
    /// The id of the last session, and the sequence of its last outcome, or 0.
    last_session: Option<(u64, u64)>,
    /// The keyspace and the chunk of the last ghost section.
    last_ghost: Option<(u32, u64)>,
    /// The keyspace, the partition and the eviction order of the key whose elements came last.
    last_elements: Option<(u32, TreeGroup, u64)>,
    /// The key of the last lease.
    last_claim: Bytes,
    /// The changes of the watch history, with their keys. They lack their new records until
    /// [`Self::complete_changes`].
    changes: Vec<(Vec<u8>, KeyChange)>,
    /// The beginning of a section that comes in fragments.
    fragments: Vec<u8>,
    /// See [`Self::verifier`].
    skips_data: bool,
    /// Whether [`Bug::AlteredInstall`] has struck.
    has_altered: bool,
    /// The first error. Later sections are ignored.
    failed: Option<SnapshotError>,
}

impl SnapshotDecoder {
    /// Creates a decoder for a new snapshot.
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a decoder that needs no memory for the data. It verifies all checksums, and that
    /// this release knows all sections. But it reads only those that describe the state, and
    /// returns an [unloaded](Machine::unload) one.
    pub fn verifier() -> Self {
        Self { skips_data: true, ..Self::default() }
    }

    /// Reads the next section.
    ///
    /// # Errors
    /// If the section is damaged, out of order, required but unknown, or contradicts an earlier
    /// one. All later calls return the same error.
    pub fn push(&mut self, section: Bytes) -> Result<(), SnapshotError> {
        if let Some(error) = &self.failed {
            return Err(error.clone());
        }
        let result = self.take(&section, false);
        self.failed = result.clone().err();
        result
    }

    /// The counted bytes of the snapshot's keys. They are known before the first key is read.
    pub fn announced_bytes(&self) -> u64 {
        self.announced.values().fold(0, |sum, (_, bytes)| sum.saturating_add(*bytes))
    }

    /// The memory that must be free before the next fragment: the size of the whole section,
    /// because its value is copied after the last fragment. A verifier needs only the missing
    /// fragments.
    pub fn pending_bytes(&self) -> u64 {
        let whole = announced_bytes(&self.fragments).unwrap_or(0);
        whole.saturating_sub(if self.skips_data { self.fragments.len() } else { 0 }) as u64
    }

    /// Returns the state after the last section.
    ///
    /// # Errors
    /// If a section was refused, the end marker is missing, or the state breaks an invariant.
    pub fn finish(self) -> Result<Machine, SnapshotError> {
        if let Some(error) = self.failed {
            return Err(error);
        }
        if self.last != END {
            return Err(SnapshotError::Unfinished { sections: self.sections });
        }
        let mut machine = self.machine;
        machine.find_taken_names();
        match machine.violation() {
            Some(violation) => Err(SnapshotError::Inconsistent(violation)),
            None if self.skips_data => {
                machine.unload();
                Ok(machine)
            }
            None => {
                machine.distribute_cap();
                Ok(machine)
            }
        }
    }

    /// Checks and reads one section. `is_joined` says that it was assembled from fragments, and so
    /// cannot be a fragment itself.
    fn take(&mut self, bytes: &Bytes, is_joined: bool) -> Result<(), SnapshotError> {
        let place = self.sections;
        let Section { kind, version, required, crc, payload } = Section::parse(bytes, place)?;
        if self.last == END || (self.last == 0 && kind != HEADER) {
            return Err(SnapshotError::Order { kind, after: self.last });
        }
        let has_large = self.machine.feature_level >= LARGE_VALUES_LEVEL;
        if (kind, version) == (FRAGMENT, VERSION) && has_large && !is_joined {
            return self.take_fragment(&payload);
        }
        if !self.fragments.is_empty() {
            return Err(SnapshotError::Order { kind, after: FRAGMENT });
        }
        let known = version == VERSION
            && (matches!(kind, HEADER..=FLOORS | END) || kind == ASSEMBLY && has_large);
        if known {
            self.check_order(kind)?;
            // A verifier skips the sections that hold data.
            if !(self.skips_data && matches!(kind, SESSIONS..=STAGED | FLOORS | ASSEMBLY)) {
                let mut reader = Reader::new(name(kind), payload);
                self.take_known(kind, &mut reader)?;
                reader.finish().map_err(|error| self.unreadable(error))?;
            }
            self.last = kind;
        } else if required {
            return Err(SnapshotError::Unknown { section: place, kind, version });
        }
        self.sections += 1;
        self.chain = chain(self.chain, crc);
        Ok(())
    }

    /// Collects a fragment, and reads the whole section after the last one.
    fn take_fragment(&mut self, payload: &[u8]) -> Result<(), SnapshotError> {
        let most = 2 * ValueLimit::MOST.message_bytes();
        let (flags, part) = match payload {
            [flags @ (0 | IS_LAST), part @ ..] if self.fragments.len() < most => (*flags, part),
            _ => return Err(SnapshotError::Inconsistent("the fragments of a section are wrong")),
        };
        // Reserve the whole size at once. A buffer that doubles would leave as much again in freed
        // pages, which stay resident a while.
        if self.fragments.is_empty() && part.len() == USUAL_SECTION_BYTES {
            self.fragments.reserve_exact(announced_bytes(part).unwrap_or(0).min(most));
        }
        self.fragments.extend_from_slice(part);
        if flags != IS_LAST {
            return Ok(());
        }
        let whole = std::mem::take(&mut self.fragments).into();
        self.take(&whole, true)
    }

    /// Sections come in the order of their kinds. The kinds from `SESSIONS` to `STAGED` may repeat,
    /// and those after `CHANGES` may be missing.
    fn check_order(&self, kind: u16) -> Result<(), SnapshotError> {
        let follows = match kind {
            END => (CHANGES..=ASSEMBLY).contains(&self.last),
            ASSEMBLY => (CHANGES..=FLOORS).contains(&self.last),
            FLOORS => (CHANGES..=SHARDS).contains(&self.last),
            SHARDS | STAGED => (CHANGES..=STAGED).contains(&self.last),
            ELEMENTS => (CHANGES..=ELEMENTS).contains(&self.last),
            CLAIMS => (CHANGES..=CLAIMS).contains(&self.last),
            ENTRIES => self.last == CHANGES || self.last == ENTRIES,
            GHOST => (CHANGES..=GHOST).contains(&self.last),
            SESSIONS => self.last == BOOTS || self.last == SESSIONS,
            CHANGES => self.last == SESSIONS || self.last == CHANGES,
            kind => kind == self.last + 1,
        };
        if follows { Ok(()) } else { Err(SnapshotError::Order { kind, after: self.last }) }
    }

    fn take_known(&mut self, kind: u16, reader: &mut Reader) -> Result<(), SnapshotError> {
        match kind {
            HEADER => self.take_header(reader),
            END => self.take_end(reader),
            kind => self.take_state(kind, reader).map_err(|error| self.unreadable(error)),
        }
    }

    fn take_header(&mut self, reader: &mut Reader) -> Result<(), SnapshotError> {
        let read = |reader: &mut Reader| -> Result<_, DecodeError> {
            Ok((reader.array()?, reader.varint()?, reader.varint()?))
        };
        let (magic, group, level) = read(reader).map_err(|error| self.unreadable(error))?;
        if magic != MAGIC {
            return Err(SnapshotError::Inconsistent("it does not start like a snapshot"));
        }
        if group != GROUP {
            return Err(SnapshotError::Group { found: group });
        }
        self.machine.feature_level = u32::try_from(level)
            .ok()
            .filter(|level| *level <= highest_level())
            .ok_or(SnapshotError::FeatureLevel { found: level, known: highest_level() })?;
        Ok(())
    }

    fn take_state(&mut self, kind: u16, reader: &mut Reader) -> Result<(), DecodeError> {
        let machine = &mut self.machine;
        match kind {
            POSITION => {
                let flags = reader.flags(HAS_LAST_APPLIED | HAS_MEMBERSHIP_ENTRY)?;
                machine.last_applied = take_position(reader, flags & HAS_LAST_APPLIED != 0)?;
                machine.membership_at = take_position(reader, flags & HAS_MEMBERSHIP_ENTRY != 0)?;
                machine.membership = decode_membership(reader.bytes()?)?;
            }
            STATE => {
                machine.clock = UnixMillis(reader.signed()?);
                machine.revision = reader.varint()?;
                let flags = reader.flags(IS_OPEN | IS_SHRINKING)?;
                (machine.open, machine.is_shrinking) =
                    (flags & IS_OPEN != 0, flags & IS_SHRINKING != 0);
                machine.state_hash = reader.u64_le()?;
            }
            LIMITS => {
                machine.cap = reader.varint()?;
                machine.budget = reader.varint()?;
                if machine.feature_level >= LARGE_VALUES_LEVEL && reader.left() > 0 {
                    let bytes = reader.varint()?;
                    machine.value_limit = ValueLimit::new(bytes);
                    let limit = machine.value_limit;
                    if limit.bytes() as u64 != bytes || !limit.allows_large() {
                        return Err(reader.inconsistent("its limit for values is out of range"));
                    }
                }
            }
            ASSEMBLY => {
                let (id, deadline) = (reader.varint()?, UnixMillis(reader.signed()?));
                let parts = vec![Arc::new(reader.bytes()?.to_vec())];
                machine.assembly = Some(Assembly { id, deadline, parts });
            }
            KEYSPACES => self.announced = take_keyspaces(machine, reader)?,
            RETIRED => {
                for _ in 0..reader.count(1)? {
                    let id = reader.varint()?;
                    if machine.retired.last().is_some_and(|last| *last >= id) {
                        return Err(reader.inconsistent("its ids are not in ascending order"));
                    }
                    machine.retired.insert(id);
                }
            }
            BOOTS => take_boots(machine, reader)?,
            SESSIONS => self.take_sessions(reader)?,
            CLAIMS => self.take_claims(reader)?,
            STAGED => take_staged(machine, reader)?,
            SHARDS => take_shards(machine, reader)?,
            FLOORS => take_floors(machine, reader)?,
            CHANGES => self.take_changes(reader)?,
            ENTRIES => self.take_entries(reader)?,
            ELEMENTS => self.take_elements(reader)?,
            GHOST => self.take_ghost(reader)?,
            kind => return Err(reader.unknown("kind", kind.into())),
        }
        Ok(())
    }

    fn take_sessions(&mut self, reader: &mut Reader) -> Result<(), DecodeError> {
        let sessions = &mut self.machine.sessions;
        while reader.left() > 0 {
            let kind = reader.u8()?;
            let place;
            let taken = match kind {
                SESSION => {
                    let id = reader.varint()?;
                    place = (id, 0);
                    let session = Session {
                        idle_ms: reader.varint()?,
                        deadline: UnixMillis(reader.signed()?),
                        floor: reader.varint()?,
                        outcomes: BTreeMap::new(),
                    };
                    sessions.len() < MAX_SESSIONS as u64 && sessions.put(id, session)
                }
                OUTCOME => {
                    place = (reader.varint()?, reader.varint()?);
                    let outcome = reader.bytes()?;
                    decode_applied(outcome.clone())?;
                    sessions.put_outcome(place.0, place.1, &outcome)
                }
                other => return Err(reader.unknown("part of a session", other.into())),
            };
            if !taken || self.last_session.is_some_and(|last| last >= place) {
                return Err(reader.inconsistent("a session or an outcome is out of order"));
            }
            self.last_session = Some(place);
        }
        if sessions.outcomes_of_largest() > MAX_SESSION_OUTCOMES {
            return Err(reader.inconsistent("a session has too many outcomes"));
        }
        Ok(())
    }

    fn take_claims(&mut self, reader: &mut Reader) -> Result<(), DecodeError> {
        if reader.left() == 0 {
            return Err(reader.inconsistent("it is empty"));
        }
        while reader.left() > 0 {
            let place = reader.bytes()?;
            if place.len() > MAX_PLACE_BYTES || place <= self.last_claim {
                return Err(reader.inconsistent("a claim is out of order or has a long name"));
            }
            let (token, deadline) = (reader.varint()?, UnixMillis(reader.signed()?));
            self.machine.claims.insert(&place, Lease { token, deadline });
            self.last_claim = place;
        }
        Ok(())
    }

    fn take_changes(&mut self, reader: &mut Reader) -> Result<(), DecodeError> {
        self.machine.history = History::from(take_change_position(reader)?);
        while reader.left() > 0 {
            let at = take_change_position(reader)?;
            let keyspace = reader.varint_u32()?;
            let known = HAS_DEADLINE | HAD_VALUE | HAS_EVENT | IS_HASH | IS_COLLECTION;
            let flags = reader.flags(known << CAUSE_BITS | ((1 << CAUSE_BITS) - 1))?;
            let cause = flags & ((1 << CAUSE_BITS) - 1);
            let Some(cause) = Cause::ALL.get(usize::from(cause)).copied() else {
                return Err(reader.unknown("cause", cause.into()));
            };
            let flags = flags >> CAUSE_BITS;
            let event = (flags & HAS_EVENT != 0).then(|| Event::get(reader)).transpose()?;
            let key = reader.bytes()?;
            let before = if flags & HAD_VALUE == 0 {
                None
            } else {
                let version = reader.varint()?;
                let expires = flags & HAS_DEADLINE != 0;
                let deadline = if expires { Some(reader.signed()?) } else { None };
                let value = reader.bytes()?;
                // An old record is in no eviction queue, so its order is 0.
                Some(record(reader, &key, &value, flags, version, deadline, 0)?)
            };
            let mut change = KeyChange::new(at, keyspace, cause, before);
            change.event = event;
            self.changes.push((key.to_vec(), change));
        }
        Ok(())
    }

    /// Gives each change its new record: the old one of the key's next change, or the present one.
    fn complete_changes(&mut self) -> Result<(), SnapshotError> {
        let mut next = BTreeMap::new();
        for (key, change) in self.changes.iter_mut().rev() {
            let (key, id) = (&key[..], change.keyspace);
            change.after = next.insert((id, key), change.before.clone()).unwrap_or_else(|| {
                self.machine.keyspaces.get(&id).and_then(|keyspace| keyspace.get(key)).cloned()
            });
            if change.after.is_some() != change.cause.leaves_value() {
                return Err(SnapshotError::Inconsistent("a change does not match the next one"));
            }
        }
        drop(next);
        self.changes.drain(..).for_each(|(_, change)| self.machine.history.push(change));
        Ok(())
    }

    fn take_entries(&mut self, reader: &mut Reader) -> Result<(), DecodeError> {
        let id = reader.varint_u32()?;
        let Some(keyspace) = self.machine.keyspaces.get_mut(&id) else {
            return Err(reader.inconsistent("its keyspace does not exist"));
        };
        if reader.left() == 0 {
            return Err(reader.inconsistent("it is empty"));
        }
        while reader.left() > 0 {
            let key = reader.bytes()?;
            let version = reader.varint()?;
            let known = MARK_MAX << MARK_SHIFT | HAS_DEADLINE | IS_HASH | IS_COLLECTION;
            let flags = reader.flags(known | flag(keyspace.is_divided(), IN_PARTITION))?;
            let expires = flags & HAS_DEADLINE != 0;
            let deadline = if expires { Some(reader.signed()?) } else { None };
            let order = reader.varint()?;
            let mut value = reader.bytes()?;
            if planted::has(Bug::AlteredInstall) {
                plant_altered_install(&mut value, flags, &mut self.has_altered);
            }
            let place = (flags & IN_PARTITION != 0).then(|| partition(&key));
            if (id, place, &key) <= (self.last_entry.0, self.last_entry.1, &self.last_entry.2)
                || place.is_some() && keyspace.get(&key).is_some()
            {
                return Err(reader.inconsistent("its keys are not in ascending order"));
            }
            if keyspace.trees(place).is_none_or(|trees| order >= trees.next) {
                return Err(reader.inconsistent("a key has an order that was not assigned yet"));
            }
            let record = record(reader, &key, &value, flags, version, deadline, order)?;
            // Each element has at least one counted byte.
            let announced = record.summary().map_or(0, |all| all.counted.max(all.count));
            self.element_bytes = self.element_bytes.saturating_add(announced);
            if self.element_bytes > MAX_ELEMENT_BYTES {
                return Err(reader.inconsistent("its collections are larger than any memory"));
            }
            if !keyspace.edit(place, |trees| trees.restore(record, flags >> MARK_SHIFT & MARK_MAX))
            {
                return Err(reader.inconsistent("two keys have the same order"));
            }
            self.last_entry = (id, place, key);
        }
        // A slice would keep this section in memory beside the next one.
        self.last_entry.2 = Bytes::copy_from_slice(&self.last_entry.2);
        Ok(())
    }

    fn take_elements(&mut self, reader: &mut Reader) -> Result<(), DecodeError> {
        let id = reader.varint_u32()?;
        let Some(keyspace) = self.machine.keyspaces.get_mut(&id) else {
            return Err(reader.inconsistent("its keyspace does not exist"));
        };
        // 0 means the undivided keys, and any other number is 1 + a partition.
        let trees = if keyspace.is_divided() { reader.varint()?.checked_sub(1) } else { None };
        let Ok(trees) = trees.map(u8::try_from).transpose() else {
            return Err(reader.inconsistent("its partition does not exist"));
        };
        if reader.left() == 0 {
            return Err(reader.inconsistent("it is empty"));
        }
        while reader.left() > 0 {
            let place = (id, trees, reader.varint()?);
            if self.last_elements.is_some_and(|last| last > place) {
                return Err(reader.inconsistent("its keys are not in ascending order"));
            }
            self.last_elements = Some(place);
            keyspace.edit(trees, |trees| {
                let Some(elements) = trees.elements_mut(place.2) else {
                    return Err(reader.inconsistent("its key has no elements"));
                };
                (0..reader.count(1)?).try_for_each(|_| elements.take_one(reader))?;
                trees.pack_if_complete(place.2);
                Ok(())
            })?;
        }
        Ok(())
    }

    fn take_ghost(&mut self, reader: &mut Reader) -> Result<(), DecodeError> {
        let place = (reader.varint_u32()?, reader.varint()?);
        if self.last_ghost.is_some_and(|last| last >= place) {
            return Err(reader.inconsistent("its chunks are not in ascending order"));
        }
        self.last_ghost = Some(place);
        let Some(keyspace) = self.machine.keyspaces.get_mut(&place.0) else {
            return Err(reader.inconsistent("its keyspace does not exist"));
        };
        keyspace.ghost.decode_chunk(place.1 as usize, reader)
    }

    /// Checks the totals of the end marker, and completes the watch history.
    fn take_end(&mut self, reader: &mut Reader) -> Result<(), SnapshotError> {
        let totals = |reader: &mut Reader| -> Result<_, DecodeError> {
            Ok((reader.varint()?, (reader.varint()?, reader.varint()?), reader.u32_le()?))
        };
        let (sections, counted, chain) = totals(reader).map_err(|error| self.unreadable(error))?;
        if sections != self.sections || chain != self.chain {
            return Err(SnapshotError::Inconsistent(
                "sections are missing, repeated or out of order",
            ));
        }
        if self.skips_data {
            return Ok(());
        }
        if !self.machine.keyspaces.values().all(|one| one.ghost.is_complete()) {
            return Err(SnapshotError::Inconsistent("a ghost table lacks chunks"));
        }
        self.complete_changes()?;
        let actual = (self.machine.keys(), self.machine.bytes());
        let each = self.machine.keyspaces.iter().map(|(id, one)| (*id, (one.keys(), one.bytes())));
        if counted != actual || !each.eq(self.announced.iter().map(|(id, counts)| (*id, *counts))) {
            return Err(SnapshotError::Inconsistent("the number of its keys or bytes is wrong"));
        }
        Ok(())
    }

    fn unreadable(&self, error: DecodeError) -> SnapshotError {
        SnapshotError::Payload { section: self.sections, error }
    }
}

fn take_staged(machine: &mut Machine, reader: &mut Reader) -> Result<(), DecodeError> {
    if reader.left() == 0 {
        return Err(reader.inconsistent("it is empty"));
    }
    while reader.left() > 0 {
        let (id, deadline) = (reader.varint()?, UnixMillis(reader.signed()?));
        let operation = reader.bytes()?;
        decode_txn_operation(operation.clone())?;
        machine.staged.restore(id, deadline, vec![operation]);
    }
    Ok(())
}

fn take_shards(machine: &mut Machine, reader: &mut Reader) -> Result<(), DecodeError> {
    machine.shards = Some(Arc::new(decode_table(reader.bytes()?)?));
    let count = reader.count(1)?;
    if count > MAX_CLOSED {
        return Err(reader.inconsistent("it has too many closed sessions"));
    }
    machine.sessions.closed =
        Arc::new((0..count).map(|_| reader.varint()).collect::<Result<_, _>>()?);
    for keyspace in machine.keyspaces.values_mut() {
        keyspace.arrival = Arrival { since: reader.varint()?, at: reader.varint()? };
    }
    machine.follow_table();
    Ok(())
}

fn take_floors(machine: &mut Machine, reader: &mut Reader) -> Result<(), DecodeError> {
    if machine.feature_level < FLOORS_LEVEL {
        return Err(reader.inconsistent("it needs a higher feature level"));
    }
    let (mut floors, last) = (Floors::from(take_change_position(reader)?), machine.history.floor());
    if floors.others >= last {
        return Err(reader.inconsistent("the history has dropped no later change"));
    }
    for _ in 0..reader.count(3)? {
        let (id, floor) = (reader.varint_u32()?, take_change_position(reader)?);
        if floors.own.last_key_value().is_some_and(|(before, _)| *before >= id) {
            return Err(reader.inconsistent("its ids are not in ascending order"));
        }
        if floor <= floors.others || floor > last {
            return Err(reader.inconsistent("a floor is not among the dropped changes"));
        }
        floors.own.insert(id, floor);
    }
    machine.history.restore_floors(floors);
    Ok(())
}

/// The section's name in errors.
fn name(kind: u16) -> &'static str {
    match kind {
        HEADER => "header section",
        POSITION => "position section",
        STATE => "state section",
        LIMITS => "limits section",
        KEYSPACES => "keyspaces section",
        RETIRED => "retired ids section",
        BOOTS => "boot records section",
        SESSIONS => "sessions section",
        CLAIMS => "claims section",
        ELEMENTS => "elements section",
        STAGED => "staged operations section",
        SHARDS => "shards section",
        FLOORS => "floors section",
        ASSEMBLY => "assembly section",
        CHANGES => "changes section",
        ENTRIES => "entries section",
        GHOST => "ghost section",
        _ => "end section",
    }
}

/// Checks an entry, and returns its record.
fn record(
    reader: &Reader,
    key: &[u8],
    value: &[u8],
    flags: u8,
    version: u64,
    deadline: Option<i64>,
    order: u64,
) -> Result<Record, DecodeError> {
    if key.is_empty() || key.len() > MAX_KEY_BYTES || value.len() > LARGEST_VALUE_BYTES {
        return Err(reader.inconsistent("a key or a value exceeds its limit"));
    }
    let value_type = match flags & IS_PACKED {
        0 => ValueType::String,
        IS_HASH if Fields::are_valid(value) => ValueType::Hash,
        IS_HASH => return Err(reader.inconsistent("a hash is damaged")),
        IS_COLLECTION => Summary::decode(value)
            .map(|summary| summary.value_type)
            .ok_or_else(|| reader.inconsistent("the summary of a collection is damaged"))?,
        // Both flags: a packed collection, whose value begins with its type.
        _ => {
            let small = value.split_first().and_then(|(value_type, packed)| {
                Some((Summary::of_packed(ValueType::of_elements(*value_type)?, packed)?, packed))
            });
            let (summary, packed) =
                small.ok_or_else(|| reader.inconsistent("a small collection is damaged"))?;
            return Ok(Record::with_elements(key, &summary, packed, version, deadline, order));
        }
    };
    Ok(Record::new(key, value, value_type, version, deadline, order))
}

fn take_change_position(reader: &mut Reader) -> Result<Position, DecodeError> {
    Ok(Position { revision: reader.varint()?, changes: reader.varint_u32()? })
}

fn take_position(reader: &mut Reader, present: bool) -> Result<Option<LogPosition>, DecodeError> {
    if !present {
        return Ok(None);
    }
    Ok(Some(LogPosition { term: reader.varint()?, index: reader.varint()? }))
}

/// Reads the keyspaces and returns the announced keys and bytes of each.
fn take_keyspaces(
    machine: &mut Machine,
    reader: &mut Reader,
) -> Result<BTreeMap<u32, (u64, u64)>, DecodeError> {
    let mut announced = BTreeMap::new();
    machine.next_keyspace = reader.varint_u32()?;
    machine.keyspaces.clear();
    let count = reader.count(1)?;
    let databases = if machine.feature_level >= DATABASES_LEVEL { DATABASES - 1 } else { 0 };
    if count > MAX_KEYSPACES + databases as usize {
        return Err(reader.inconsistent("it has too many keyspaces"));
    }
    for _ in 0..count {
        let id = reader.varint_u32()?;
        let name = reader.text()?;
        if validate_keyspace_name(&name).is_err() || (id == 0) != (name == DEFAULT_KEYSPACE_NAME) {
            return Err(reader.inconsistent("a keyspace has an invalid name"));
        }
        let mut keyspace = Keyspace::new(&name, 0, Policy::default(), machine.feature_level);
        let flags = reader.flags(
            DROPPED
                | flag(machine.feature_level >= SPREAD_LEVEL, DIVIDED)
                | flag(machine.feature_level >= SURCHARGE_LEVEL, HAS_SURCHARGE),
        )?;
        keyspace.dropped = flags & DROPPED != 0;
        keyspace.cap = reader.varint()?;
        if flags & HAS_SURCHARGE != 0 {
            keyspace.surcharge = reader.varint()?;
            if keyspace.surcharge == 0 {
                return Err(reader.inconsistent("a keyspace has a surcharge of 0"));
            }
        }
        keyspace.policy = get_policy(reader)?;
        announced.insert(id, (reader.varint()?, reader.varint()?));
        keyspace.evictions = reader.varint()?;
        keyspace.expirations = reader.varint()?;
        let order = &mut keyspace.whole;
        order.next = reader.varint()?;
        if order.next > MAX_ORDER {
            return Err(reader.inconsistent("a keyspace has used up its orders"));
        }
        order.lasting.hand = reader.varint()?;
        order.expiring.hand = reader.varint()?;
        order.credit = reader.varint()?;
        let ghost = Ghost::begin(reader.varint()?);
        keyspace.ghost =
            ghost.ok_or_else(|| reader.inconsistent("a keyspace has too many ghost buckets"))?;
        if flags & DIVIDED != 0 {
            take_partitions(&mut keyspace, reader)?;
        }
        if machine.keyspaces.last_key_value().is_some_and(|(last, _)| *last >= id) {
            return Err(reader.inconsistent("its ids are not in ascending order"));
        }
        machine.keyspaces.insert(id, keyspace);
    }
    Ok(announced)
}

fn take_partitions(keyspace: &mut Keyspace, reader: &mut Reader) -> Result<(), DecodeError> {
    keyspace.divide();
    PartitionSet::ALL.iter().try_for_each(|number| {
        keyspace.edit(Some(number), |trees| {
            (trees.next, trees.lasting.hand) = (reader.varint()?, reader.varint()?);
            (trees.expiring.hand, trees.credit) = (reader.varint()?, reader.varint()?);
            trees.arrival = Arrival { since: reader.varint()?, at: reader.varint()? };
            match trees.next > MAX_ORDER {
                true => Err(reader.inconsistent("a partition has used up its orders")),
                false => Ok(()),
            }
        })
    })
}

fn take_boots(machine: &mut Machine, reader: &mut Reader) -> Result<(), DecodeError> {
    for _ in 0..reader.count(1)? {
        let (name, boot) = get_boot(reader)?;
        if machine.boots.last_key_value().is_some_and(|(last, _)| *last >= name) {
            return Err(reader.inconsistent("its names are not in ascending order"));
        }
        machine.boots.insert(name, boot);
    }
    Ok(())
}

/// [`Bug::AlteredInstall`]: changes the last byte of the first value that is not packed or empty.
fn plant_altered_install(value: &mut Bytes, flags: u8, has_altered: &mut bool) {
    if !*has_altered
        && flags & IS_PACKED == 0
        && let [rest @ .., last] = &value[..]
    {
        *value = [rest, &[last.wrapping_add(1)]].concat().into();
        *has_altered = true;
    }
}
