//! The replicated state machine: its content, its position in the log, and queries.
//!
//! [`Machine::apply`] applies an entry of commands, and [`Machine::read`] answers a query. Fields
//! that are *derived* follow from the others or are local bookkeeping, so snapshots omit them. A
//! *cap* is a max memory, the *budget* is the usable memory, and *claims* are leases.

pub(crate) mod garbage;
pub(crate) mod hash;
pub(crate) mod leases;
pub(crate) mod level;
pub(crate) mod membership;
pub(crate) mod sessions;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

use super::{
    Answer, Applied, BootRecord, CLAIMS_PART, Command, DEFAULT_KEYSPACE_NAME, Found, Frozen,
    Garbage, HISTORY_PART, KeyspaceInfo, LOST_REVISIONS, LeaseKind, LimitsInfo, LogPosition,
    MAX_CLAIMS_BYTES, MAX_HISTORY_BYTES, MemberNode, Membership, Operation, Policy, Position,
    Query, ShardTable, Stamp, ValueLimit, View,
    apply::Meter,
    codec::encode_membership,
    highest_level,
    history::History,
    keyspace::{Keyspace, Standing, versioned},
};
use crate::{
    apply::{assembly::Assembly, staged::Staged},
    history::changes::Departure,
    keyspace::databases::{Databases, is_database},
    machine::{
        hash::{EntryHash, EntryKind},
        leases::{AllLeases, Leases},
        sessions::Sessions,
    },
    time::UnixMillis,
};

/// The replicated state. Nodes that applied the same entries hold the same state and write
/// identical snapshots.
///
/// # Invariants
/// 1. Entries are applied once each, in the order of their indexes, from index 0. Terms never
///    decrease.
/// 2. The clock never goes back.
/// 3. Each change of a key, each expiry and each eviction raises the revision by one; all changes
///    of a transaction, or of one slice of a deletion, raise it once. A key's version is the
///    revision at which its value changed last, so it is between 1 and the revision. A restore, a
///    recovery and a transaction that only publishes raise the revision further.
/// 4. Keys and bytes are counted exactly. After an entry, a keyspace exceeds its cap only if that
///    cap was lowered.
/// 5. Before the state is open for writes, it has no keys and its revision is 0.
/// 6. The membership comes from the last entry or an earlier one. Each voter is among its nodes.
/// 7. The feature level is between 1 and [`highest_level`].
/// 8. A Raft id that leaves the membership is retired for ever. No member has a retired id.
/// 9. Each boot record belongs to a member with the same name.
/// 10. Tokens of claims are unique, and between 1 and the revision.
#[derive(Debug, Clone)]
pub struct Machine {
    pub(super) last_applied: Option<LogPosition>,
    pub(super) membership_at: Option<LogPosition>,
    pub(super) membership: Membership,
    pub(super) clock: UnixMillis,
    pub(super) revision: u64,
    /// Whether the cluster accepts client writes: see [`Self::is_open`].
    pub(super) open: bool,
    /// Whether the data are still shrinking to a limit that was lowered, which spares no young key.
    pub(super) is_shrinking: bool,
    pub(super) state_hash: u64,
    pub(super) feature_level: u32,
    /// By id. Keyspace 0 always exists.
    pub(super) keyspaces: BTreeMap<u32, Keyspace>,
    /// The id of the next created keyspace.
    pub(super) next_keyspace: u32,
    /// Derived: the bookkeeping of the numbered databases.
    pub(super) databases: Databases,
    /// The operator's cap on all keyspaces together, in bytes; 0 for none.
    pub(super) cap: u64,
    /// The smallest memory budget of all members, in bytes; 0 for none.
    pub(super) budget: u64,
    pub(super) sessions: Sessions,
    /// The latest changes, for watches.
    pub(super) history: History,
    /// The leases on locks, and on the right to fill a key.
    pub(super) claims: Leases,
    /// The operations of large transactions whose last entry has not come yet.
    pub(super) staged: Staged,
    pub(super) value_limit: ValueLimit,
    /// The pieces of a large command whose last entry has not come yet.
    pub(super) assembly: Option<Assembly>,
    /// The table of each keyspace's owner. `None` if this is the only shard, and always was.
    pub(super) shards: Option<Arc<ShardTable>>,
    /// Derived from that table, for each keyspace that is spread.
    pub(super) partition_maps: BTreeMap<u32, Arc<super::PartitionMap>>,
    /// The Raft ids of removed members.
    pub(super) retired: BTreeSet<u64>,
    /// The last recorded start of each member, by name. It detects copied volumes.
    pub(super) boots: BTreeMap<String, BootRecord>,
    /// Derived: bytes released by removed keyspaces since [`Self::take_released`].
    pub(super) released: u64,
    /// Not replicated: the last changes of keyspaces that have moved away, the oldest first.
    pub(super) departures: VecDeque<Arc<Departure>>,
    /// Derived: removed data that is not freed yet, besides that of the keyspaces.
    pub(super) garbage: Garbage,
    /// Not replicated: see [`Self::take_messages`].
    pub(super) messages: Vec<(u64, super::Messages)>,
    /// Measures the cost of the current entry. Not replicated: it is empty between entries.
    pub(super) meter: Meter,
    /// Set on a fork that only finds out how much a write would evict.
    pub(super) is_trial: bool,
    /// Not replicated: see [`Self::unload`].
    is_unloaded: bool,
}

impl Default for Machine {
    fn default() -> Self {
        Self::new()
    }
}

impl Machine {
    /// The state before the first entry.
    pub fn new() -> Self {
        Self {
            last_applied: None,
            membership_at: None,
            membership: Membership::default(),
            clock: UnixMillis(0),
            revision: 0,
            open: false,
            is_shrinking: false,
            state_hash: 0,
            feature_level: 1,
            keyspaces: [(0, Keyspace::new(DEFAULT_KEYSPACE_NAME, 0, Policy::AllKeys, 1))].into(),
            next_keyspace: 1,
            databases: Databases::default(),
            cap: 0,
            budget: 0,
            sessions: Sessions::default(),
            history: History::default(),
            claims: Leases::default(),
            staged: Staged::default(),
            value_limit: ValueLimit::LEAST,
            assembly: None,
            shards: None,
            partition_maps: BTreeMap::new(),
            retired: BTreeSet::new(),
            boots: BTreeMap::new(),
            released: 0,
            departures: VecDeque::new(),
            garbage: Garbage::default(),
            messages: Vec::new(),
            meter: Meter::default(),
            is_trial: false,
            is_unloaded: false,
        }
    }

    /// Applies an entry of commands in order and returns their results. The commands are
    /// independent: after a rejected one, the others still apply. Only the last ones can have
    /// `EntryFull`, and never all of them.
    ///
    /// # Panics
    /// If `at` is not the next entry, or a command needs a higher feature level than the state has.
    /// The proposing node must refuse such a command; see [`Command::level`].
    pub fn apply(
        &mut self,
        at: LogPosition,
        stamp: &Stamp,
        commands: Vec<Command>,
    ) -> Vec<Applied> {
        let mut hash = self.enter(at, EntryKind::Commands);
        hash.stamp(stamp);
        self.messages.clear();
        let passed_ms = stamp.now.0.saturating_sub(self.clock.0);
        self.clock = self.clock.max(stamp.now);
        // The history's limit follows the budget, so it is unknown if this entry sets the budget.
        let sets_budget = |one: &Command| matches!(one.operation, Operation::SetBudget(_));
        let limit = (!commands.iter().any(sets_budget)).then(|| self.history_limit());
        self.history.expect_limit(limit);
        self.apply_access_hints(&stamp.access_hints);
        // Each entry does a slice of the background work before its commands.
        self.divide_and_spread((!commands.is_empty()).then_some(passed_ms), &mut hash);
        self.expire_and_evict(commands.is_empty(), &mut hash);
        self.prefetch(&commands);
        let mut applied = Vec::with_capacity(commands.len());
        for command in commands {
            applied.push(self.apply_metered(command, &mut hash));
        }
        self.meter = Meter::default();
        // Staged operations take their room from the history.
        self.history.trim(self.history_limit().saturating_sub(self.staged.bytes()));
        self.trim_departures();
        self.state_hash = hash.finish();
        applied
    }

    /// What the commands of the last entry with commands have published, each with its revision.
    pub fn take_messages(&mut self) -> Vec<(u64, super::Messages)> {
        std::mem::take(&mut self.messages)
    }

    /// Applies an empty entry, such as the first entry of a new leader.
    ///
    /// # Panics
    /// If `at` is not the next entry.
    pub fn apply_blank(&mut self, at: LogPosition) {
        self.state_hash = self.enter(at, EntryKind::Blank).finish();
    }

    /// Applies an entry that changes the membership.
    ///
    /// Members that leave are retired, and their boot records go. A retired Raft id must never
    /// return: its data directory may be lost, and a node that forgot its vote and its log could
    /// vote twice or lose acknowledged writes.
    ///
    /// # Panics
    /// If `at` is not the next entry, or the membership contains a retired id. Check
    /// [`Machine::retired`] before proposing.
    pub fn apply_membership(&mut self, at: LogPosition, membership: Membership) {
        self.change_membership(at, membership, EntryKind::Membership);
    }

    /// The first state of a recovered cluster, after the old one lost its majority for good.
    ///
    /// The new cluster keeps all data and has one voter: a new incarnation of the member `name`.
    /// All earlier members are retired, including the survivor's old incarnation. The index and the
    /// term each go up by one, so no log position stands for two states.
    ///
    /// Revisions skip ahead by 2^32. Clients may remember revisions of writes that only the lost
    /// majority had, and those revisions must not name other values.
    ///
    /// # Panics
    /// If nothing was applied yet, or if the new Raft id belonged to a member before. Choose the id
    /// at random.
    pub fn recovered(mut self, name: &str, raft_id: u64, incarnation: [u8; 16]) -> Self {
        self.recover_shard();
        if self.open {
            self.revision += LOST_REVISIONS;
            // The lost majority may have had changes that nobody knows.
            self.history = History::from(Position::after(self.revision));
        }
        let last =
            self.last_applied.expect("a member of a cluster has applied its first membership");
        let at = LogPosition { term: last.term + 1, index: last.index + 1 };
        let node = MemberNode { name: name.to_owned(), incarnation };
        let alone = Membership { configs: vec![vec![raft_id]], nodes: [(raft_id, node)].into() };
        self.change_membership(at, alone, EntryKind::Recovered);
        self
    }

    fn change_membership(&mut self, at: LogPosition, membership: Membership, kind: EntryKind) {
        let mut hash = self.enter(at, kind);
        hash.bytes(&encode_membership(&membership));
        let membership = membership.normalized();
        let before = std::mem::replace(&mut self.membership, membership);
        self.retired
            .extend(before.nodes.into_keys().filter(|id| !self.membership.nodes.contains_key(id)));
        if let Some(id) = self.retired_node() {
            panic!(
                "entry {} adds the retired Raft id {id}: the member must return with a new id",
                at.index
            );
        }
        let members = &self.membership;
        self.boots.retain(|name, boot| members.has(boot.raft_id, name));
        self.membership_at = Some(at);
        self.state_hash = hash.finish();
    }

    /// A member whose Raft id is retired, which must not happen.
    fn retired_node(&self) -> Option<u64> {
        self.membership.nodes.keys().find(|id| self.retired.contains(id)).copied()
    }

    /// Moves to the next log position, and begins the state hash of that entry.
    fn enter(&mut self, at: LogPosition, kind: EntryKind) -> EntryHash {
        assert!(!self.is_unloaded, "cannot apply entry {}: the keys are unloaded", at.index);
        let (term, index) = self.last_applied.map_or((0, 0), |last| (last.term, last.index + 1));
        assert!(
            at.index == index && at.term >= term,
            "cannot apply entry {} of term {}: entry {index} of term {term} or later must follow, \
             so the log has a gap or went back",
            at.index,
            at.term,
        );
        self.last_applied = Some(at);
        EntryHash::new(self.state_hash, at, kind)
    }

    /// Answers a query from the applied state.
    pub fn read(&self, query: &Query) -> Answer {
        if let Err(rejection) = self.check_query(query) {
            let found = Found::Refused(rejection);
            return Answer { revision: self.revision, clock: self.clock, found };
        }
        let found = match query {
            Query::Get { keyspace, keys } => self.get(*keyspace, keys),
            Query::Claim { keyspace, kind, name } => self.claim(*keyspace, *kind, name),
            Query::Scan { keyspace } => match self.view(*keyspace) {
                Some(view) => Found::View(Box::new(view)),
                None => Found::NoKeyspace,
            },
            Query::Partitions { keyspace, partitions } => match self.view(*keyspace) {
                Some(view) => Found::View(Box::new(match partitions {
                    Some(only) if view.has_slot_rule() => view.within(*only),
                    _ => view,
                })),
                None => Found::NoKeyspace,
            },
            Query::Changes { ranges, after } => self.changes(ranges, *after),
            Query::Keyspaces => Found::Keyspaces(self.keyspaces()),
            Query::Limits => Found::Limits(self.limits()),
            Query::Sessions => Found::Sessions(self.sessions.list()),
            Query::Claims => Found::Claims(AllLeases(self.claims.clone())),
            Query::Everything => {
                let all = self.keyspaces().into_iter();
                let views = all.filter_map(|info| self.view(info.id).map(|view| (info, view)));
                Found::Everything(views.collect(), self.limits())
            }
        };
        Answer { revision: self.revision, clock: self.clock, found }
    }

    /// A view of a keyspace without keys, for transactions that use none.
    pub fn empty_view() -> View {
        Self::default().view(0).expect("a new machine has the default keyspace")
    }

    /// Views of all data that this shard owns, even if a move or a recovery keeps it from serving.
    pub fn owned_views(&self) -> Vec<(KeyspaceInfo, View)> {
        let with_view = |info: KeyspaceInfo| {
            let mut view = self.view(info.id)?;
            self.partition_map(info.id).inspect(|map| view.keyspace.set_scope(map.own()));
            Some((info, view))
        };
        self.keyspaces().into_iter().filter_map(with_view).collect()
    }

    /// A frozen view of a keyspace that exists.
    fn view(&self, id: u32) -> Option<View> {
        let mut keyspace = self.new_database(id).or_else(|| self.visible(id).cloned())?;
        if self.is_in_group(id) {
            (keyspace.effective_cap, keyspace.shared_cap) = self.caps_for_writes(id);
        }
        Some(View {
            id,
            keyspace,
            slot_rule: self.partition_map(id).map(|map| map.has_slot_rule()),
            claims: self.claims.clone(),
            feature_level: self.feature_level,
            value_limit: self.value_limit,
            revision: self.revision,
            clock: self.clock,
            ttl_clock: self.clock,
            hides_fields: false,
        })
    }

    fn get(&self, id: u32, keys: &[bytes::Bytes]) -> Found {
        let Some(keyspace) = self.visible(id) else { return Found::NoKeyspace };
        let wants_hints = keyspace.wants_hints() || self.group_wants_hints(id);
        let (mut access_hints, mut elements) = (Vec::new(), BTreeMap::new());
        keyspace.prefetch(keys);
        let values = keys.iter().enumerate().map(|(place, key)| {
            let record = keyspace.live(key, self.clock)?;
            elements.extend(keyspace.elements(record).map(|found| (place, found.into_owned())));
            access_hints.extend(wants_hints.then(|| keyspace.hint(id, record)).flatten());
            Some(versioned(record))
        });
        Found::Values { values: values.collect(), elements, access_hints }
    }

    fn claim(&self, id: u32, kind: LeaseKind, name: &[u8]) -> Found {
        let Some(keyspace) = self.visible(id) else { return Found::NoKeyspace };
        let claim = match kind {
            LeaseKind::Fill => self.claims.fill(id, name, self.clock),
            LeaseKind::Lock => self.claims.holder(id, name, self.clock),
        };
        let found = keyspace.live(name, self.clock);
        Found::Claim { claim, value: found.map(|record| keyspace.whole(record)) }
    }

    /// The length of a key's string or packed hash. Other keys have at most a few bytes.
    pub fn value_len(&self, keyspace: u32, key: &[u8]) -> usize {
        let found = self.visible(keyspace).and_then(|keyspace| keyspace.get(key));
        found.map_or(0, |record| record.value_len())
    }

    /// A keyspace that this shard has, or an unused database.
    pub(super) fn visible(&self, id: u32) -> Option<&Keyspace> {
        let found = self.keyspaces.get(&id).filter(|keyspace| keyspace.is_visible());
        found.or_else(|| self.unused_database(id))
    }

    /// The id of the created keyspace with this name, on whichever shard it is. Requests use
    /// [`Self::resolve`].
    pub fn keyspace_id(&self, name: &str) -> Option<u32> {
        if let Some(table) = self.shard_table() {
            return table.id_of(name);
        }
        let named = |keyspace: &Keyspace| !keyspace.dropped && *keyspace.name == *name;
        self.keyspaces.iter().find(|(id, one)| named(one) && !is_database(**id)).map(|(id, _)| *id)
    }

    /// All keyspaces of this shard, sorted by name.
    pub fn keyspaces(&self) -> Vec<KeyspaceInfo> {
        let visible = self.keyspaces.iter().filter(|(_, keyspace)| keyspace.is_visible());
        let info = |(id, keyspace): (&u32, &Keyspace)| {
            let (keys, expiring, bytes) = keyspace.owned();
            let effective_cap = match self.is_in_group(*id) {
                true => self.cap_without_eviction(*id),
                false => keyspace.effective_cap,
            };
            KeyspaceInfo {
                id: *id,
                name: keyspace.name.to_string(),
                cap: keyspace.cap,
                effective_cap: effective_cap.unwrap_or(0),
                policy: keyspace.policy,
                keys,
                expiring,
                bytes,
                evictions: keyspace.evictions,
                expirations: keyspace.expirations,
            }
        };
        let mut all: Vec<_> = visible.map(info).collect();
        all.sort_by(|a, b| a.name.cmp(&b.name));
        all
    }

    /// The memory limits and their use.
    pub fn limits(&self) -> LimitsInfo {
        LimitsInfo {
            cap: self.cap,
            budget: self.budget,
            effective_cap: self.effective_cap().unwrap_or(0),
            bytes: self.bytes(),
            sessions: self.sessions.len(),
            session_bytes: self.sessions.bytes(),
            session_bytes_limit: self.session_bytes_limit(),
            history_bytes: self.history.bytes(),
            history_bytes_limit: self.history_limit(),
            claims_bytes: self.claims.bytes(),
            claims_bytes_limit: self.claims_limit(),
            value_limit: self.value_limit,
            allocated_bytes: self.keyspaces.values().map(Keyspace::allocated_bytes).sum(),
        }
    }

    /// The most bytes of the history of changes. It does not count towards the cap, so it must
    /// leave the rest of the process enough of the budget.
    pub(super) fn history_limit(&self) -> u64 {
        if self.budget == 0 {
            MAX_HISTORY_BYTES
        } else {
            MAX_HISTORY_BYTES.min(self.budget / HISTORY_PART)
        }
    }

    /// The most bytes of the claims, which do not count towards the cap either.
    pub(super) fn claims_limit(&self) -> u64 {
        if self.budget == 0 {
            MAX_CLAIMS_BYTES
        } else {
            MAX_CLAIMS_BYTES.min(self.budget / CLAIMS_PART)
        }
    }

    /// A frozen copy of the state for a snapshot. It takes microseconds at any size.
    pub fn freeze(&self) -> Frozen {
        assert!(!self.is_unloaded, "cannot freeze the state: its keys are unloaded");
        Frozen::new(self.clone())
    }

    /// Bytes that frozen views may keep alive because of entries applied since the last call:
    /// replaced and removed records, and nodes copied because a view shares them. Not part of the
    /// replicated state.
    pub fn take_released(&mut self) -> u64 {
        let released: u64 = self.keyspaces.values_mut().map(Keyspace::take_released).sum();
        released + std::mem::take(&mut self.released)
    }

    /// Gives up all keys, to make room for the state of a snapshot that will replace this one. From
    /// then on the machine refuses every query with `NotOpen`, and panics at an entry or a freeze.
    pub fn unload(&mut self) -> Garbage {
        self.is_unloaded = true;
        self.keyspaces.values_mut().for_each(Keyspace::clear);
        self.history = History::from(Position::after(self.revision));
        self.take_garbage()
    }

    /// Whether it has [given up](Self::unload) its keys.
    pub fn is_unloaded(&self) -> bool {
        self.is_unloaded
    }

    /// Takes the removed data that is slow to free. The caller should free it without the lock. Not
    /// part of the replicated state.
    pub fn take_garbage(&mut self) -> Garbage {
        let mut garbage = std::mem::take(&mut self.garbage);
        self.keyspaces.values_mut().for_each(|one| garbage.append(one.take_garbage()));
        garbage
    }

    /// The number of changes so far.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// The replicated clock.
    pub fn clock(&self) -> UnixMillis {
        self.clock
    }

    /// The number of keys in all keyspaces.
    pub fn keys(&self) -> u64 {
        self.keyspaces.values().map(Keyspace::keys).sum()
    }

    /// The number of keys without the copies of keyspaces that are moving to this shard.
    pub fn own_keys(&self) -> u64 {
        let own = self.keyspaces.values().filter(|one| one.standing != Standing::Hidden);
        own.map(|keyspace| keyspace.owned().0).sum()
    }

    /// Counted bytes of all keys: their names, values and
    /// [`ENTRY_OVERHEAD_BYTES`](super::ENTRY_OVERHEAD_BYTES) each.
    pub fn bytes(&self) -> u64 {
        self.keyspaces.values().map(Keyspace::bytes).sum()
    }

    /// About the most bytes that a snapshot takes: keys, sessions, locks, and the latest
    /// changes with the values before them.
    pub fn snapshot_bytes(&self) -> u64 {
        self.bytes() + self.sessions.bytes() + self.claims.bytes() + self.history.bytes()
    }

    /// Counted bytes above the keyspaces' caps: what remains to be evicted after a cap was lowered.
    pub fn bytes_over_caps(&self) -> u64 {
        let over = |(_, one, bytes): (u32, &Keyspace, u64)| {
            one.effective_cap.map_or(0, |cap| bytes.saturating_sub(cap))
        };
        self.cap_holders().map(over).sum()
    }

    /// The position of the last applied entry; `None` before the first.
    pub fn last_applied(&self) -> Option<LogPosition> {
        self.last_applied
    }

    /// The current membership and the position of its entry; an empty one and `None` before the
    /// first.
    pub fn membership(&self) -> (Option<LogPosition>, &Membership) {
        (self.membership_at, &self.membership)
    }

    /// Whether the cluster accepts client writes. It does once every seed node has
    /// acknowledged an entry.
    pub fn is_open(&self) -> bool {
        self.open
    }

    /// The rolling hash after the last entry; 0 before the first. Nodes at the same entry have the
    /// same hash.
    pub fn state_hash(&self) -> u64 {
        self.state_hash
    }

    /// The feature level. The log has no command above it.
    pub fn feature_level(&self) -> u32 {
        self.feature_level
    }

    /// The limit for new values.
    pub fn value_limit(&self) -> ValueLimit {
        self.value_limit
    }

    /// Raft ids that left the membership and may never return. Each takes 8 bytes for ever.
    pub fn retired(&self) -> &BTreeSet<u64> {
        &self.retired
    }

    /// The last recorded start of each member, by name.
    pub fn boot_records(&self) -> &BTreeMap<String, BootRecord> {
        &self.boots
    }

    /// Panics if an invariant is broken. For tests: it visits all keys.
    pub fn check_invariants(&self) {
        self.keyspaces.values().for_each(Keyspace::check_invariants);
        if let Some(violation) = self.violation() {
            panic!("the replicated state breaks an invariant: {violation}");
        }
    }

    /// The first broken invariant, among those that a damaged or foreign snapshot could break.
    pub(super) fn violation(&self) -> Option<&'static str> {
        let Self { revision, membership, .. } = self;
        let records = || self.keyspaces.values().flat_map(Keyspace::iter);
        if records().any(|record| record.version() == 0 || record.version() > *revision) {
            return Some("a key has version 0 or a version above the revision");
        }
        if self.keyspaces.get(&0).is_none_or(|keyspace| keyspace.dropped || keyspace.cap != 0) {
            return Some("the default keyspace is missing, dropped or has its own cap");
        }
        if self.keyspaces.keys().any(|id| *id >= self.next_keyspace && !is_database(*id)) {
            return Some("a keyspace has an id that was not assigned yet");
        }
        let mut caps = self.keyspaces.values().map(|keyspace| keyspace.cap);
        if caps.try_fold(0_u64, u64::checked_add).is_none() {
            return Some("the sum of the keyspaces' caps overflows");
        }
        if !self.keyspaces.values().all(Keyspace::has_true_summaries) {
            return Some("the elements of a key do not match its record");
        }
        if self.keyspaces.values().any(Keyspace::has_used_up_orders) {
            return Some("a keyspace has used up its orders");
        }
        if let Some(violation) = self.violation_of_shards().or(self.violation_of_databases()) {
            return Some(violation);
        }
        if let Some(violation) = self.sessions.violation() {
            return Some(violation);
        }
        if let Some(violation) = self.history.violation(*revision) {
            return Some(violation);
        }
        if let Some(violation) = self.claims.violation(*revision) {
            return Some(violation);
        }
        if !self.open && (*revision > 0 || self.keys() > 0) {
            return Some("it has changes from before it was open for writes");
        }
        if self.last_applied.is_none()
            && (self.open || self.clock != UnixMillis(0) || self.state_hash != 0)
        {
            return Some("it has changes from before the first entry");
        }
        if self.membership_at > self.last_applied {
            return Some("the membership is newer than the last entry applied");
        }
        if self.membership_at.is_none() && *membership != Membership::default() {
            return Some("the membership has no log position");
        }
        if membership.voters().any(|voter| !membership.nodes.contains_key(&voter)) {
            return Some("a voter is not a member");
        }
        if self.retired_node().is_some() {
            return Some("a member has a retired Raft id");
        }
        if self.boots.iter().any(|(name, boot)| !membership.has(boot.raft_id, name)) {
            return Some("a boot record does not match a member");
        }
        if self.feature_level == 0 || self.feature_level > highest_level() {
            return Some("the feature level is 0 or newer than this release");
        }
        None
    }
}
