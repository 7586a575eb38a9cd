//! Writes a snapshot section by section, in the order of the sections.
//!
//! The parent module describes the format. The first seven sections occur once and describe the
//! machine. Most of the others hold as many items of a long list as fit, so a list takes several
//! sections.

use std::{
    iter::{self, FusedIterator},
    sync::Arc,
};

use bytes::Bytes;

use super::{
    ASSEMBLY, BOOTS, CAUSE_BITS, CHANGES, CLAIMS, DIVIDED, DROPPED, ELEMENTS, END, ENTRIES, FLOORS,
    FRAGMENT, GHOST, GROUP, HAD_VALUE, HAS_DEADLINE, HAS_EVENT, HAS_LAST_APPLIED,
    HAS_MEMBERSHIP_ENTRY, HAS_SURCHARGE, HEADER, IN_PARTITION, IS_COLLECTION, IS_HASH, IS_LAST,
    IS_OPEN, IS_PACKED, IS_SHRINKING, KEYSPACES, LIMITS, MAGIC, MARK_SHIFT, MAX_SECTION_BYTES,
    OUTCOME, POSITION, RETIRED, SECTION_BYTES, SESSION, SESSIONS, SHARDS, STAGED, STATE,
    USUAL_SECTION_BYTES, VERSION,
    section::{SectionWriter, chain},
};
use crate::{
    LARGE_VALUES_LEVEL, LogPosition, Machine, PartitionSet, Position, ValueType,
    codec::{encode_membership, encode_table, flag, put_boot, put_policy, wire::Writer},
    elements::collections::Collections,
    eviction::ghost::Ghost,
    history::{
        History,
        trimmed::{FLOORS_LEVEL, Floors},
    },
    keyspace::{Keyspace, PACKED_LEVEL, Parts, TreeGroup, Trees, unpack},
    machine::{leases::Leases, sessions::Session},
    map::{Record, pairs},
    planted::{self, Bug},
};

/// An iterator over the encoded sections of a snapshot. Each is encoded when requested, and the
/// iterator retains only the data of later ones.
pub struct Sections {
    /// All sections but the end marker.
    parts: Box<dyn Iterator<Item = SectionWriter>>,
    /// The keys and the bytes of the state.
    totals: [u64; 2],
    /// The rest of a section that comes in fragments.
    rest: Bytes,
    /// A section above this size comes in fragments.
    most_bytes: usize,
    /// Whether the end marker is encoded.
    ended: bool,
    /// The number of sections so far.
    written: u64,
    /// The checksum over their checksums.
    chain: u32,
}

impl std::fmt::Debug for Sections {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Sections").field("written", &self.written).finish_non_exhaustive()
    }
}

impl Sections {
    pub(super) fn new(machine: Machine) -> Self {
        let single = SINGLE_SECTIONS.map(|(kind, put)| {
            let mut section = SectionWriter::new(kind, VERSION, 256);
            put(&machine, &mut section.out);
            section
        });
        let (totals, shards) = ([machine.keys(), machine.bytes()], shards(&machine));
        let (sessions, staged, floors) = (sessions(&machine), staged(&machine), floors(&machine));
        let has_fragments = machine.feature_level >= LARGE_VALUES_LEVEL;
        let most_bytes = if has_fragments { MAX_SECTION_BYTES } else { usize::MAX };
        let assembly = machine.assembly.into_iter().map(|pieces| {
            let mut section = SectionWriter::new(ASSEMBLY, VERSION, pieces.len() + 32);
            section.out.varint(pieces.id);
            section.out.signed(pieces.deadline.0);
            section.out.varint(pieces.len() as u64);
            pieces.parts.iter().for_each(|part| section.out.raw(part));
            section
        });
        // Whether a small collection is written inside its entry. Below `PACKED_LEVEL`, its
        // elements go into the elements sections, like those of a tree.
        let packs = machine.feature_level >= PACKED_LEVEL;
        // One lazy iterator of sections for each keyspace or partition.
        let (mut of_entries, mut of_ghosts, mut of_elements) = (vec![], vec![], vec![]);
        for (id, mut keyspace) in machine.keyspaces {
            let mut small = if packs { Vec::new() } else { packed_records(&keyspace) };
            let is_divided = keyspace.is_divided();
            of_ghosts.push(ghosts(id, std::mem::take(&mut keyspace.ghost)));
            for Parts { place, records, trees } in keyspace.into_parts() {
                of_entries.push(entries(id, place, records, packs));
                // 0 means the undivided keys, and any other number is 1 + a partition.
                let place = is_divided.then(|| place.map_or(0, |number| 1 + u64::from(number)));
                of_elements.push(elements(id, place, trees, std::mem::take(&mut small)));
            }
        }
        let parts = single
            .into_iter()
            .chain(sessions)
            .chain(changes(machine.history))
            .chain(of_entries.into_iter().flatten())
            .chain(of_ghosts.into_iter().flatten())
            .chain(claims(machine.claims))
            .chain(of_elements.into_iter().flatten())
            .chain(staged)
            .chain(shards)
            .chain(floors)
            .chain(assembly);
        let (parts, rest) = (Box::new(parts), Bytes::new());
        Self { parts, totals, rest, most_bytes, ended: false, written: 0, chain: 0 }
    }

    fn next_fragment(&mut self) -> Bytes {
        let part = self.rest.split_to(self.rest.len().min(USUAL_SECTION_BYTES));
        let mut fragment = SectionWriter::new(FRAGMENT, VERSION, 1 + part.len());
        fragment.out.u8(flag(self.rest.is_empty(), IS_LAST));
        fragment.out.raw(&part);
        fragment.finish().0
    }

    fn end(&self) -> SectionWriter {
        let mut section = SectionWriter::new(END, VERSION, 64);
        section.out.varint(self.written);
        self.totals.into_iter().for_each(|total| section.out.varint(total));
        section.out.u32_le(self.chain);
        section
    }
}

impl Iterator for Sections {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        if !self.rest.is_empty() {
            return Some(self.next_fragment());
        }
        // An empty slice could still retain the buffer of a large section.
        self.rest = Bytes::new();
        if self.ended {
            return None;
        }
        let section = self.parts.next().unwrap_or_else(|| {
            self.ended = true;
            self.end()
        });
        let (section, crc) = section.finish();
        self.written += 1;
        self.chain = chain(self.chain, crc);
        if section.len() <= self.most_bytes {
            return Some(section);
        }
        self.rest = section;
        Some(self.next_fragment())
    }
}

impl FusedIterator for Sections {}

/// Writes the payload of a section that occurs once.
type PutSingle = fn(&Machine, &mut Writer);

const SINGLE_SECTIONS: [(u16, PutSingle); 7] = [
    (HEADER, put_header),
    (POSITION, put_position),
    (STATE, put_state),
    (LIMITS, put_limits),
    (KEYSPACES, put_keyspaces),
    (RETIRED, put_retired),
    (BOOTS, put_boots),
];

fn put_header(machine: &Machine, out: &mut Writer) {
    out.raw(&MAGIC);
    out.varint(GROUP);
    out.varint(machine.feature_level.into());
}

fn put_position(machine: &Machine, out: &mut Writer) {
    let flag = |position: Option<LogPosition>, flag| if position.is_some() { flag } else { 0 };
    out.u8(flag(machine.last_applied, HAS_LAST_APPLIED)
        | flag(machine.membership_at, HAS_MEMBERSHIP_ENTRY));
    for LogPosition { term, index } in
        [machine.last_applied, machine.membership_at].into_iter().flatten()
    {
        out.varint(term);
        out.varint(index);
    }
    out.bytes(&encode_membership(&machine.membership));
}

fn put_state(machine: &Machine, out: &mut Writer) {
    out.signed(machine.clock.0);
    out.varint(machine.revision);
    out.u8(flag(machine.open, IS_OPEN) | flag(machine.is_shrinking, IS_SHRINKING));
    out.u64_le(machine.state_hash);
}

fn put_limits(machine: &Machine, out: &mut Writer) {
    out.varint(machine.cap);
    out.varint(machine.budget);
    if machine.value_limit.allows_large() {
        out.varint(machine.value_limit.bytes() as u64);
    }
}

fn put_keyspaces(machine: &Machine, out: &mut Writer) {
    out.varint(machine.next_keyspace.into());
    out.varint(machine.keyspaces.len() as u64);
    for (id, keyspace) in &machine.keyspaces {
        out.varint((*id).into());
        out.bytes(keyspace.name.as_bytes());
        out.u8(flag(keyspace.dropped, DROPPED)
            | flag(keyspace.is_divided(), DIVIDED)
            | flag(keyspace.surcharge > 0, HAS_SURCHARGE));
        out.varint(keyspace.cap);
        if keyspace.surcharge > 0 {
            out.varint(keyspace.surcharge);
        }
        put_policy(out, keyspace.policy);
        let order = &keyspace.whole;
        for number in [
            keyspace.keys(),
            keyspace.bytes(),
            keyspace.evictions,
            keyspace.expirations,
            order.next,
            order.lasting.hand,
            order.expiring.hand,
            order.credit,
            keyspace.ghost.buckets(),
        ] {
            out.varint(number);
        }
        // The eviction state of each partition. The first place is the undivided keys, written
        // above.
        let new = keyspace.new_trees();
        for place in keyspace.places(PartitionSet::ALL).skip(1) {
            let Trees { next, lasting, expiring, credit, arrival, .. } =
                keyspace.trees(place).unwrap_or(&new);
            for number in [*next, lasting.hand, expiring.hand, *credit, arrival.since, arrival.at] {
                out.varint(number);
            }
        }
    }
}

fn put_retired(machine: &Machine, out: &mut Writer) {
    out.varint(machine.retired.len() as u64);
    machine.retired.iter().for_each(|id| out.varint(*id));
}

fn put_boots(machine: &Machine, out: &mut Writer) {
    out.varint(machine.boots.len() as u64);
    machine.boots.iter().for_each(|(name, boot)| put_boot(out, name, boot));
}

/// Puts items into sections that `begin` creates. A section takes another item while `has_room`
/// says so. The first section is written even without items if `even_empty` is set.
fn pack<'a, T: 'a>(
    items: impl Iterator<Item = T> + 'a,
    even_empty: bool,
    begin: impl Fn() -> SectionWriter + 'a,
    has_room: impl Fn(&SectionWriter, &T) -> bool + 'a,
    put: impl Fn(&mut Writer, T) + 'a,
) -> impl Iterator<Item = SectionWriter> + 'a {
    let mut items = items.peekable();
    let mut is_needed = even_empty;
    iter::from_fn(move || {
        if !std::mem::take(&mut is_needed) {
            items.peek()?;
        }
        let mut section = begin();
        while let Some(item) = items.next_if(|item| has_room(&section, item)) {
            put(&mut section.out, item);
        }
        Some(section)
    })
}

/// The usual rule: a section ends with the item that crosses the limit.
fn is_short<T>(section: &SectionWriter, _: &T) -> bool {
    !SECTION_BYTES.reached_if(section.len() >= SECTION_BYTES.get())
}

/// The session table, in one or more sections: each session, followed by its outcomes.
fn sessions(machine: &Machine) -> impl Iterator<Item = SectionWriter> + use<> {
    let mut all = machine.sessions.all();
    if planted::has(Bug::SnapshotWithoutSessions) {
        all.clear();
    }
    /// A session, or its outcome with this sequence.
    type Item = (u64, Arc<Session>, Option<u64>);
    let items = all.into_iter().flat_map(|(id, session)| {
        let outcomes: Vec<_> = session.outcomes.keys().copied().map(Some).collect();
        let parts = iter::once(None).chain(outcomes);
        parts.map(move |sequence| -> Item { (id, Arc::clone(&session), sequence) })
    });
    // An outcome can be as long as a section. If it does not fit, it starts a new one, unless this
    // section is nearly empty (64 bytes).
    let has_room = |section: &SectionWriter, (_, session, sequence): &Item| {
        let outcome = sequence.map_or(0, |sequence| session.outcomes[&sequence].len());
        let fits = section.len() <= 64 || section.len() + outcome <= SECTION_BYTES.get();
        section.len() < SECTION_BYTES.get() / 2 && fits
    };
    let begin = || SectionWriter::new(SESSIONS, VERSION, 256);
    pack(items, true, begin, has_room, |out, (id, session, sequence)| match sequence {
        None => {
            out.u8(SESSION);
            out.varint(id);
            out.varint(session.idle_ms);
            out.signed(session.deadline.0);
            out.varint(session.floor);
        }
        Some(sequence) => {
            out.u8(OUTCOME);
            out.varint(id);
            out.varint(sequence);
            out.bytes(&session.outcomes[&sequence]);
        }
    })
}

/// The history of changes, in one or more sections. The new record of a change is not written: it
/// is the old one of the key's next change, or the present one.
fn changes(history: History) -> impl Iterator<Item = SectionWriter> {
    let floor = history.floor();
    let begin = move || {
        let mut section = SectionWriter::new(CHANGES, VERSION, 256);
        put_change_position(&mut section.out, floor);
        section
    };
    pack(history.into_changes(), true, begin, is_short, |out, change| {
        put_change_position(out, change.at);
        out.varint(change.keyspace.into());
        let flags = change.before.as_ref().map_or(0, |old| HAD_VALUE | type_flags(old, true));
        out.u8(change.cause as u8 | (flags | flag(change.event.is_some(), HAS_EVENT)) << CAUSE_BITS);
        change.event.iter().for_each(|event| out.u8(*event as u8));
        out.bytes(change.key());
        if let Some(old) = &change.before {
            out.varint(old.version());
            if let Some(deadline) = old.deadline() {
                out.signed(deadline);
            }
            put_value(out, old, true);
        }
    })
}

/// The last change of each keyspace that the history has dropped; `None` if the floor of the whole
/// history says as much.
fn floors(machine: &Machine) -> Option<SectionWriter> {
    let Floors { own, others } = machine.history.floors();
    if machine.feature_level < FLOORS_LEVEL || *others == machine.history.floor() {
        return None;
    }
    let mut section = SectionWriter::new(FLOORS, VERSION, 256);
    put_change_position(&mut section.out, *others);
    section.out.varint(own.len() as u64);
    for (id, floor) in own {
        section.out.varint((*id).into());
        put_change_position(&mut section.out, *floor);
    }
    Some(section)
}

fn put_change_position(out: &mut Writer, position: Position) {
    out.varint(position.revision);
    out.varint(position.changes.into());
}

/// The flags for a record's deadline and type. With `packs`, a small collection is written with its
/// elements.
fn type_flags(record: &Record, packs: bool) -> u8 {
    let expires = if record.deadline().is_some() { HAS_DEADLINE } else { 0 };
    let kind = match record.value_type() {
        ValueType::String => 0,
        ValueType::Hash => IS_HASH,
        _ if packs && record.packed().is_some() => IS_PACKED,
        _ => IS_COLLECTION,
    };
    expires | kind
}

fn put_value(out: &mut Writer, record: &Record, packs: bool) {
    let Some(packed) = record.packed().filter(|_| packs) else { return out.value_of(record) };
    out.varint(1 + packed.len() as u64);
    out.u8(record.value_type() as u8);
    out.raw(packed);
}

/// The keys of a keyspace or a partition with their SIEVE marks, in any number of sections.
fn entries(
    id: u32,
    place: TreeGroup,
    records: impl Iterator<Item = (Record, u8)> + 'static,
    packs: bool,
) -> impl Iterator<Item = SectionWriter> {
    let begin = move || {
        let mut section = SectionWriter::new(ENTRIES, VERSION, SECTION_BYTES.get() + 8 * 1024);
        section.out.varint(id.into());
        section
    };
    pack(records, false, begin, is_short, move |out, (record, mark)| {
        out.bytes(record.key());
        out.varint(record.version());
        let flags = flag(place.is_some(), IN_PARTITION) | type_flags(&record, packs);
        out.u8(mark << MARK_SHIFT | flags);
        if let Some(deadline) = record.deadline() {
            out.signed(deadline);
        }
        out.varint(record.order());
        put_value(out, &record, packs);
    })
}

/// The records of small collections, by ascending eviction order.
fn packed_records(keyspace: &Keyspace) -> Vec<Record> {
    let packed = keyspace.before(None, u64::MAX).filter(|record| record.packed().is_some());
    let mut records: Vec<_> = packed.cloned().collect();
    records.reverse();
    records
}

/// The elements of the collections in `trees` and in the packed `records`, merged by the eviction
/// order of their keys. A collection takes as many sections as it needs.
fn elements(
    id: u32,
    place: Option<u64>,
    mut trees: Collections,
    records: Vec<Record>,
) -> impl Iterator<Item = SectionWriter> {
    let trees = iter::from_fn(move || trees.pop_first());
    let packed = records.into_iter().filter_map(|one| Some((one.order(), unpack(&one)?)));
    let all = pairs(trees, packed, |one, other| one.0.cmp(&other.0));
    let all = all.filter_map(|(tree, packed)| tree.or(packed));
    let mut collections = all.map(|(order, all)| (order, all, 0)).peekable();
    // A collection that continues in the next section: its order, its elements, and the next index.
    let mut rest = None;
    iter::from_fn(move || {
        rest.as_ref().or_else(|| collections.peek())?;
        let mut section = SectionWriter::new(ELEMENTS, VERSION, SECTION_BYTES.get() + 8 * 1024);
        section.out.varint(id.into());
        place.into_iter().for_each(|place| section.out.varint(place));
        while section.len() < SECTION_BYTES.get()
            && let Some((order, all, from)) = rest.take().or_else(|| collections.next())
        {
            let end = all.end_of_part(from, SECTION_BYTES.get() - section.len());
            section.out.varint(order);
            section.out.varint((end - from) as u64);
            all.put_part(from..end, &mut section.out);
            rest = (end < all.len()).then_some((order, all, end));
        }
        Some(section)
    })
}

/// The ghost table of a keyspace, with one section per chunk.
fn ghosts(id: u32, ghost: Ghost) -> impl Iterator<Item = SectionWriter> {
    (0..ghost.chunks()).map(move |chunk| {
        let mut section = SectionWriter::new(GHOST, VERSION, 20 * 1024);
        section.out.varint(id.into());
        section.out.varint(chunk as u64);
        ghost.encode_chunk(chunk, &mut section.out);
        section
    })
}

/// The lock leases and fill leases, in any number of sections.
fn claims(claims: Leases) -> impl Iterator<Item = SectionWriter> {
    let begin = || SectionWriter::new(CLAIMS, VERSION, 256);
    pack(claims.into_records(), false, begin, is_short, |out, claim| {
        out.bytes(claim.key());
        out.varint(claim.version());
        out.signed(claim.deadline().unwrap_or_default());
    })
}

/// The operations of transactions that are not complete, in any number of sections.
fn staged(machine: &Machine) -> impl Iterator<Item = SectionWriter> + use<> {
    let begin = || SectionWriter::new(STAGED, VERSION, SECTION_BYTES.get());
    let all: Vec<_> = machine.staged.iter().map(|(id, at, one)| (id, at, one.clone())).collect();
    pack(all.into_iter(), false, begin, is_short, |out, (id, deadline, operation)| {
        out.varint(id);
        out.signed(deadline.0);
        out.bytes(&operation);
    })
}

/// The table of shards, the closed sessions, and the arrival of each keyspace; `None` without a
/// table.
fn shards(machine: &Machine) -> Option<SectionWriter> {
    let mut section = SectionWriter::new(SHARDS, VERSION, 256);
    let (out, closed) = (&mut section.out, &machine.sessions.closed);
    out.bytes(&encode_table(machine.shard_table()?));
    out.varint(closed.len() as u64);
    closed.iter().for_each(|session| out.varint(*session));
    for keyspace in machine.keyspaces.values() {
        out.varint(keyspace.arrival.since);
        out.varint(keyspace.arrival.at);
    }
    Some(section)
}
