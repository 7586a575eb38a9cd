//! The group: "default" and the used [databases](crate::keyspace::databases), which share one cap.
//!
//! The group counts as one keyspace when the total cap (max memory) is distributed, and evicts as
//! one. Its keyspaces are its *members*. SIEVE keeps keys in a queue, numbered by their *order*.
//! Each use raises a key's *mark*, and a *hand* lowers the marks as it looks for a victim.
//!
//! A command changes one member, and a failed transaction rolls back only that member. So the
//! command runs with a cap of its own: the group's cap less what the other members cannot evict.
//! Whatever fits there also fits into the group, which shrinks after the command. Limits that
//! are a fraction of the cap follow the group's cap, so they are the same in every member.
//!
//! Each member has its own SIEVE queues. The group moves one hand by one key at a time, and chooses
//! the member in proportion to its evictable keys. So every key is visited equally often, as in one
//! queue. Taking whole victims in that proportion would evict the hot keys of a small database.
//! A victim may still give way to an [older key](older_victim) of another queue.
//!
//! The members divide the bytes of [young keys](crate::keyspace::youth) by max-min fairness: all
//! get the same allowance, which grows by what the small ones do not use. So a small database of
//! locks beside a large cache is young as a whole.
//!
//! # Invariants
//! - Between commands, each member has the group's cap as its effective cap, and one policy.
//! - Without a used database, nothing here has an effect.

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::{
    ENTRY_OVERHEAD_BYTES, METERED_LEVEL, Machine, Policy,
    keyspace::{
        Keyspace, MARK_MAX, Standing,
        databases::{BASE_ID, is_database},
        older_victim,
        youth::young_last,
    },
    machine::hash::EntryHash,
    map::Record,
    planted::{self, Bug},
};

/// The hands pass at most this many marked keys for one victim. Then the next key is evicted,
/// whatever its mark.
const MAX_PASSED: usize = 1024;
/// This many steps of a hand count as one removal, so that the search is bounded too.
const STEPS_PER_REMOVAL: u64 = 64;

/// The state before a command changed the group.
#[derive(Debug, Clone, Copy)]
pub(crate) struct GroupChange {
    cap: Option<u64>,
    bytes: u64,
    revision: u64,
    /// The allowance of each member for its young keys.
    young: u64,
    /// The database that the command has inserted.
    inserted: Option<u32>,
}

/// The group's cap, as a write to one member sees it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SharedCap {
    pub(crate) cap: u64,
    /// The bytes that the other members cannot evict. They may exceed the cap.
    pub(crate) pinned: u64,
    /// The allowance of each member for its young keys.
    pub(crate) young: u64,
}

/// A member that may give victims.
struct Candidate {
    id: u32,
    /// Its evictable keys, which are its weight in the random choice.
    keys: u64,
    /// How many spared keys its hands have met since its last victim.
    spared: u64,
}

/// What an eviction must still free, and how many keys it may still remove.
pub(crate) struct Demand {
    pub(crate) bytes: u64,
    pub(crate) removals: usize,
}

/// How full a keyspace is, or the group that it belongs to.
pub(crate) struct Fill {
    pub(crate) cap: u64,
    pub(crate) bytes: u64,
    /// The number of keys that the policy may evict.
    pub(crate) evictable: u64,
    /// The bytes that the policy may not evict.
    pub(crate) pinned: u64,
    /// The bytes that no write may evict: also those of young keys, under `volatile`.
    pub(crate) kept: u64,
}

impl Demand {
    fn is_unmet(&self) -> bool {
        self.bytes > 0 && self.removals > 0
    }

    /// Records one removal, which freed `freed` bytes.
    fn count(&mut self, freed: u64) {
        self.bytes = self.bytes.saturating_sub(freed);
        self.removals = self.removals.saturating_sub(1);
    }
}

fn is_served(keyspace: &Keyspace) -> bool {
    keyspace.standing == Standing::Served
}

/// The bytes of a member that no write may evict, under this allowance for young keys.
fn kept_bytes(member: &Keyspace, allowance: u64) -> u64 {
    if is_served(member) { member.kept_bytes(allowance, 0) } else { member.bytes() }
}

impl Machine {
    /// Whether a keyspace shares its cap now, or will with its first write.
    pub(crate) fn is_in_group(&self, id: u32) -> bool {
        is_database(id) || id == 0 && self.has_databases()
    }

    fn members(&self) -> impl Iterator<Item = (&u32, &Keyspace)> + Clone {
        self.keyspaces.get_key_value(&0).into_iter().chain(self.used_databases())
    }

    fn group_cap(&self) -> Option<u64> {
        match self.databases.change {
            Some(change) => change.cap,
            None => self.keyspaces.get(&0)?.effective_cap,
        }
    }

    fn group_bytes(&self) -> u64 {
        self.members().map(|(_, member)| member.bytes()).sum()
    }

    /// The allowance of each member for its young keys. It stays the same during a command.
    fn group_allowance(&self) -> u64 {
        if let Some(change) = self.databases.change {
            return change.young;
        }
        let default = self.keyspaces.get(&0).zip(self.group_cap());
        let (total, mut allowance) = (default.map_or(0, |(one, cap)| one.young_part(cap)), 0);
        loop {
            let sizes = self.served_members().map(|(_, member)| member.evictable_bytes());
            let (left, large) = sizes.fold((total, 0), |(left, large), size| {
                if size <= allowance { (left - size, large) } else { (left, large + 1) }
            });
            match left.checked_div(large) {
                None => return total,
                Some(more) if more > allowance => allowance = more,
                Some(_) => return allowance,
            }
        }
    }

    /// How full the keyspace or its group is; `None` without a cap.
    pub(crate) fn fill(&self, id: u32) -> Option<Fill> {
        if self.is_in_group(id) {
            let evictable = self.served_members().map(|(_, member)| member.evictable()).sum();
            let [pinned, kept] = [0, self.group_allowance()]
                .map(|young| self.members().map(|(_, member)| kept_bytes(member, young)).sum());
            let (cap, bytes) = (self.group_cap()?, self.group_bytes());
            return Some(Fill { cap, bytes, evictable, pinned, kept });
        }
        let own = self.visible(id)?;
        let (cap, bytes, evictable) = (own.effective_cap?, own.bytes(), own.evictable());
        let [pinned, kept] = [0, own.young_allowance()].map(|young| own.kept_bytes(young, 0));
        Some(Fill { cap, bytes, evictable, pinned, kept })
    }

    /// The keyspaces among which the total cap is distributed, each with the counted bytes under
    /// its cap. "default" stands for the group.
    pub(crate) fn cap_holders(&self) -> impl Iterator<Item = (u32, &Keyspace, u64)> {
        self.keyspaces.range(..BASE_ID).map(|(id, keyspace)| {
            (*id, keyspace, if *id == 0 { self.group_bytes() } else { keyspace.bytes() })
        })
    }

    /// The sum of `bytes` over all members except `id`.
    fn bytes_of_others(&self, id: u32, bytes: impl Fn(&Keyspace) -> u64) -> u64 {
        self.members().filter(|(other, _)| **other != id).map(|(_, other)| bytes(other)).sum()
    }

    /// The most bytes that a member can have, once the others have evicted all that they may.
    /// From [`METERED_LEVEL`] on, also returns the group's cap.
    pub(crate) fn caps_for_writes(&self, id: u32) -> (Option<u64>, Option<SharedCap>) {
        let Some(cap) = self.group_cap() else { return (None, None) };
        let young = self.group_allowance();
        let pinned = self.bytes_of_others(id, |other| kept_bytes(other, young));
        let shared =
            (self.feature_level >= METERED_LEVEL).then_some(SharedCap { cap, pinned, young });
        (Some(cap.saturating_sub(pinned)), shared)
    }

    /// The most bytes that a member can have without an eviction. At least 1, because clients take
    /// 0 for no cap.
    pub(crate) fn cap_without_eviction(&self, id: u32) -> Option<u64> {
        Some(self.group_cap()?.saturating_sub(self.bytes_of_others(id, Keyspace::bytes)).max(1))
    }

    /// Whether the reads of a keyspace should produce access hints because of its group.
    pub(crate) fn group_wants_hints(&self, id: u32) -> bool {
        self.is_in_group(id) && self.group_cap().is_some_and(|cap| self.group_bytes() >= cap / 2)
    }

    /// Gives the databases the cap in force and the policy of "default".
    pub(crate) fn share_with_databases(&mut self) {
        let Some(default) = self.keyspaces.get(&0) else { return };
        let shared = (default.effective_cap, default.policy);
        for (_, database) in self.keyspaces.range_mut(BASE_ID..) {
            (database.effective_cap, database.policy) = shared;
            database.shared_cap = None;
        }
    }

    /// Prepares a member for a command, and inserts it if it is an unused database.
    /// [`Self::leave_group`] must follow.
    pub(crate) fn enter_group(&mut self, id: u32) {
        let (cap, bytes, revision) = (self.group_cap(), self.group_bytes(), self.revision);
        let (young, new) = (self.group_allowance(), self.new_database(id));
        let change = self.databases.change.get_or_insert(GroupChange {
            cap,
            bytes,
            revision,
            young,
            inserted: None,
        });
        if let Some(new) = new {
            change.inserted = Some(id);
            self.keyspaces.insert(id, new);
        }
        let caps = self.caps_for_writes(id);
        if let Some(member) = self.keyspaces.get_mut(&id) {
            (member.effective_cap, member.shared_cap) = caps;
        }
    }

    /// Shrinks the group after a command, but keeps the keys that the command has written.
    pub(crate) fn leave_group(&mut self, before: GroupChange, hash: &mut EntryHash) {
        // A command without an effect creates no database.
        if let Some(id) = before.inserted.filter(|_| self.revision == before.revision) {
            self.keyspaces.remove(&id);
        }
        if let Some(default) = self.keyspaces.get_mut(&0) {
            (default.effective_cap, default.shared_cap) = (before.cap, None);
        }
        self.share_with_databases();
        // Above a lowered cap, a write removes only as much as it adds.
        let Some(bound) = before.cap.filter(|_| !self.is_trial).map(|cap| cap.max(before.bytes))
        else {
            return;
        };
        if planted::has(Bug::OverfullDatabases) {
            return;
        }
        let demand =
            Demand { bytes: self.group_bytes().saturating_sub(bound), removals: usize::MAX };
        self.shrink_members(
            demand,
            (before.young, false),
            |record| record.version() > before.revision,
            hash,
        );
    }

    /// Whether the group is above a lowered cap, and can evict.
    pub(crate) fn group_is_over(&self) -> bool {
        self.has_databases() && self.group_cap().is_some_and(|cap| self.group_bytes() > cap) && {
            let young = self.group_allowance();
            self.served_members().any(|(_, one)| one.has_victims(young, self.is_shrinking))
        }
    }

    /// Removes up to `removals` keys while the group is above a lowered cap.
    pub(crate) fn evict_from_group(&mut self, removals: usize, hash: &mut EntryHash) {
        if let Some(cap) = self.group_cap().filter(|_| self.group_is_over()) {
            let demand = Demand { bytes: self.group_bytes() - cap, removals };
            self.shrink_members(
                demand,
                (self.group_allowance(), self.is_shrinking),
                |_| false,
                hash,
            );
        }
    }

    /// Removes expired keys, and then victims of the policy.
    pub(crate) fn shrink_group(
        &mut self,
        demand: Demand,
        spared: impl Fn(&Record) -> bool + Copy,
        hash: &mut EntryHash,
    ) {
        self.shrink_members(demand, (self.group_allowance(), false), spared, hash);
    }

    /// `allowance` and `is_shrinking` are those of [`young_last`].
    fn shrink_members(
        &mut self,
        mut demand: Demand,
        (allowance, is_shrinking): (u64, bool),
        spared: impl Fn(&Record) -> bool + Copy,
        hash: &mut EntryHash,
    ) {
        while demand.is_unmet()
            && let Some((id, expired)) = self.first_expired()
            && let Ok(mut change) = self.change_without_group(id, 0, hash)
        {
            demand.count(change.keyspace.bytes_of(&expired));
            change.expire(&expired);
        }
        if !demand.is_unmet() {
            return;
        }
        match self.keyspaces.get(&0).map(|default| default.policy) {
            Some(policy @ (Policy::AllKeys | Policy::Volatile)) => {
                young_last(allowance, policy, is_shrinking)
                    .for_each(|allowance| self.evict_by_sieve(&mut demand, allowance, spared, hash))
            }
            Some(Policy::VolatileTtl) => self.evict_by_deadline(demand, spared, hash),
            Some(Policy::NoEviction) | None => {}
        }
    }

    fn served_members(&self) -> impl Iterator<Item = (u32, &Keyspace)> + Clone {
        self.members().filter(|(_, member)| is_served(member)).map(|(id, member)| (*id, member))
    }

    fn first_expired(&self) -> Option<(u32, Record)> {
        self.served_members().find_map(|(id, one)| Some((id, one.first_due(self.clock)?.clone())))
    }

    /// Evicts a key from a member, and returns the freed bytes.
    fn evict_member(&mut self, id: u32, victim: &Record, hash: &mut EntryHash) -> u64 {
        let Ok(mut change) = self.change_without_group(id, 0, hash) else { return 0 };
        let bytes = change.keyspace.bytes_of(victim);
        change.evict(victim);
        bytes
    }

    /// Evicts the keys with the nearest deadlines, across all members.
    fn evict_by_deadline(
        &mut self,
        mut demand: Demand,
        spared: impl Fn(&Record) -> bool + Copy,
        hash: &mut EntryHash,
    ) {
        while demand.is_unmet() {
            // Each key counts at least `ENTRY_OVERHEAD_BYTES`, so this many bytes give no member
            // more victims than the remaining removals.
            let most = (demand.removals as u64).saturating_mul(ENTRY_OVERHEAD_BYTES);
            let (bytes, mut victims) = (demand.bytes.min(most), Vec::new());
            for (id, member) in self.served_members() {
                let next = member.next_to_expire(bytes, spared);
                victims.extend(next.into_iter().map(|victim| (id, victim)));
            }
            if victims.is_empty() {
                return;
            }
            victims.sort_by_key(|(_, victim)| victim.deadline());
            let rest = demand.bytes - bytes;
            for (id, victim) in victims {
                if demand.bytes <= rest {
                    break;
                }
                demand.count(self.evict_member(id, &victim, hash));
            }
        }
    }

    fn evict_by_sieve(
        &mut self,
        demand: &mut Demand,
        allowance: u64,
        spared: impl Fn(&Record) -> bool + Copy,
        hash: &mut EntryHash,
    ) {
        let candidate =
            |(id, one): (u32, &Keyspace)| Candidate { id, keys: one.evictable(), spared: 0 };
        let mut candidates: Vec<_> = self.served_members().map(candidate).collect();
        let (mut step, mut passed) = (0_u64, 0);
        while demand.is_unmet() {
            step += 1;
            if step.is_multiple_of(STEPS_PER_REMOVAL) {
                demand.count(0);
            }
            let random = xxh3_64_with_seed(&step.to_le_bytes(), self.revision);
            let Some((chosen, nth)) = choose(&mut candidates, random) else { return };
            let Some(member) = self.keyspaces.get_mut(&chosen.id) else { return };
            if allowance > 0 && member.evictable_bytes() <= allowance {
                // All of its keys are young.
                chosen.keys = 0;
                continue;
            }
            match member.step_hand(allowance, nth, random >> 32, passed >= MAX_PASSED) {
                None => passed += 1,
                Some(victim) if spared(&victim) => {
                    chosen.spared += 1;
                    // All of its keys are spared. Its cap ensures that the others have enough.
                    if chosen.spared > chosen.keys * (u64::from(MARK_MAX) + 1) {
                        chosen.keys = 0;
                    }
                }
                Some(victim) => {
                    (chosen.spared, passed) = (0, 0);
                    let (id, victim) = self.victim_or_older(chosen.id, victim, allowance, spared);
                    demand.count(self.evict_member(id, &victim, hash));
                    if let Some(evicting) = candidates.iter_mut().find(|one| one.id == id) {
                        evicting.keys = evicting.keys.saturating_sub(1);
                    }
                }
            }
        }
    }

    /// The key to evict, and its member, after the hand of member `id` has passed `victim`.
    fn victim_or_older(
        &mut self,
        id: u32,
        victim: Record,
        allowance: u64,
        spared: impl Fn(&Record) -> bool,
    ) -> (u32, Record) {
        let older = older_victim(self.served_members(), id, &victim, allowance, spared);
        if let Some(member) = self.keyspaces.get_mut(&id).filter(|_| older.is_some()) {
            member.hold_hand(&victim);
        }
        older.unwrap_or((id, victim))
    }
}

/// Chooses one of all evictable keys. Returns its member, and its number there.
fn choose(candidates: &mut [Candidate], random: u64) -> Option<(&mut Candidate, u64)> {
    let mut nth = random.checked_rem(candidates.iter().map(|one| one.keys).sum())?;
    let is_chosen =
        |one: &&mut Candidate| nth.checked_sub(one.keys).map(|rest| nth = rest).is_none();
    let chosen = candidates.iter_mut().find(is_chosen)?;
    Some((chosen, nth))
}
