//! Expiry, eviction, and the division of max memory (the *cap*) among keyspaces. All depend only on
//! the replicated state, so every node removes the same keys, and caps hold at every log index.
//!
//! - The methods of `Change` make room for one write, whose size bounds that work. They never evict
//!   *spared* keys, such as those of the write itself. They evict
//!   [young keys](crate::keyspace::youth) last, and under `volatile` not at all.
//! - `Machine::expire_and_evict` removes up to [`ENTRY_REMOVALS`] due keys and sessions in each
//!   entry. Below feature level 3, a *tick* (an entry without commands) removes up to
//!   [`TICK_REMOVALS`].
//! - `Machine::distribute_cap` gives each keyspace its part of the total cap. "default" and the
//!   numbered databases share one part, as the *group*.
//!
//! The removal of an expired key never changes an answer, because commands and reads no longer see
//! the key. An expired field of a hash exists until it is removed: at once, unless thousands expire
//! in the same moment.

pub(crate) mod early_eviction;
pub(crate) mod ghost;
pub(crate) mod group;
pub(crate) mod surcharge;

use std::collections::BTreeSet;

use super::{
    Cause, MAX_SESSIONS_BYTES, METERED_LEVEL, Machine, Operation, Policy, SESSIONS_PART,
    TxnOperation,
    apply::{Change, Pass, Shared},
    keyspace::{
        Keyspace, SURELY_SPARED, Standing,
        youth::{YOUTH_LEVEL, young_last},
    },
    map::Record,
};
use crate::{
    error::Rejection,
    eviction::{early_eviction::SLICE_BYTES, group::SharedCap},
    keyspace::databases::{from_hint_id, is_database},
    machine::hash::{EntryHash, Gone},
    planted::{self, Bug},
    time::UnixMillis,
};

/// The most removals in an entry, besides those that its commands need.
const ENTRY_REMOVALS: usize = 1024;
/// The most removals in a tick, up to feature level 2. The next writes wait for that work, so later
/// levels use `ENTRY_REMOVALS` for ticks too.
const TICK_REMOVALS: usize = 8192;
/// The most removals of an [`Operation::Evict`].
pub(super) const EVICTION_SLICE: usize = 10_000;
/// This many expired fields of a hash count as one removal.
const FIELDS_IN_STEP: usize = 8;
/// Keyspaces without their own cap share at least this fraction of the total (1/16).
const SHARED_PART: u64 = 16;
/// Stream metadata, such as pending entries, may exceed a cap by this fraction (1/32).
pub(crate) const STREAM_METADATA_PART: u64 = 32;
/// The feature level from which a restore may exceed a cap by the stream metadata that it brings.
pub const RESTORED_METADATA_LEVEL: u32 = 7;

impl Change<'_> {
    pub(super) fn expire(&mut self, record: &Record) {
        debug_assert!(
            self.shared == Shared::No,
            "a transaction removes expired keys before its branch runs"
        );
        *self.revision += 1;
        self.hash.gone(Gone::Expired, self.id, record.key(), *self.revision);
        self.keyspace.remove(record.key());
        self.keyspace.expirations += 1;
        self.note(Cause::Expired, Some(record.clone()), None);
    }

    pub(super) fn evict(&mut self, victim: &Record) {
        *self.revision += 1;
        self.hash.gone(Gone::Evicted, self.id, victim.key(), *self.revision);
        self.keyspace.evict(victim);
        self.note(Cause::Evicted, Some(victim.clone()), None);
    }

    /// Removes the key with the earliest deadline if it has expired.
    fn expire_first(&mut self) -> bool {
        let Some(record) = self.keyspace.first_due(self.clock).cloned() else { return false };
        self.expire(&record);
        true
    }

    /// Makes room for a key that replaces `current`, and has `payload` bytes with its value.
    pub(super) fn make_room(
        &mut self,
        payload: usize,
        current: Option<&Record>,
    ) -> Result<(), Rejection> {
        let Some(cap) = self.keyspace.effective_cap else { return Ok(()) };
        let needed = Keyspace::counted(payload);
        if needed > self.shared_cap(cap).cap
            || planted::has(Bug::RefusedWhenFull) && self.keyspace.bytes() + needed > cap
        {
            return Err(Rejection::NoRoom { needed, cap });
        }
        let gone = self.bytes_of(current);
        self.shrink_for(needed.saturating_sub(gone), needed, cap, current)
    }

    /// Makes room for `growth` more bytes of a collection that had `before` bytes. Does not evict
    /// `spared`.
    pub(super) fn make_room_to_grow(
        &mut self,
        growth: u64,
        before: u64,
        spared: Option<&Record>,
    ) -> Result<(), Rejection> {
        let Some(cap) = self.keyspace.effective_cap.filter(|_| growth > 0) else { return Ok(()) };
        let (needed, most) = (before + growth, self.max_collection_bytes(cap));
        if needed > most {
            return Err(Rejection::NoRoom { needed, cap: most });
        }
        // A transaction makes room after its last operation.
        match self.shared {
            Shared::No => self.shrink_for(growth, needed, cap, spared),
            Shared::Coming | Shared::Taken => Ok(()),
        }
    }

    /// Whether `make_room_to_grow` would succeed without removing a key.
    pub(super) fn has_room_to_grow(&self, growth: u64, before: u64) -> bool {
        self.keyspace.effective_cap.is_none_or(|cap| {
            before + growth <= self.max_collection_bytes(cap)
                && self.keyspace.bytes() + growth <= cap
        })
    }

    /// The cap of the keyspace's group, or else its own `cap`.
    fn shared_cap(&self, cap: u64) -> SharedCap {
        self.keyspace.shared_cap.unwrap_or(SharedCap { cap, pinned: 0, young: 0 })
    }

    /// The most bytes of one collection. If the policy evicts, that is half of the cap: otherwise a
    /// collection that nobody empties would evict all other keys first.
    fn max_collection_bytes(&self, cap: u64) -> u64 {
        let cap = self.shared_cap(cap).cap;
        if self.keyspace.policy == Policy::NoEviction { cap } else { cap / 2 }
    }

    /// Makes room for `growth` more bytes of a key, which will have `needed` bytes. `spared` stays,
    /// because the caller is about to change it.
    fn shrink_for(
        &mut self,
        growth: u64,
        needed: u64,
        cap: u64,
        spared: Option<&Record>,
    ) -> Result<(), Rejection> {
        let bound = self.bound(cap).checked_sub(growth).ok_or(Rejection::NoRoom { needed, cap })?;
        // A record's order (its number in the eviction queue) is unique only within a partition.
        let is_spared = |record: &Record| {
            spared.is_some_and(|one| one.order() == record.order() && one.key() == record.key())
        };
        // A write that does not fit must not evict anything.
        if growth == 0 || planted::has(Bug::OverfullKeyspace) {
            return Ok(());
        }
        self.expire_before_check(bound);
        let enough = self.keyspace.can_shrink(bound, spared) && self.shrink(bound, is_spared, 1);
        if enough { Ok(()) } else { Err(Rejection::NoRoom { needed, cap }) }
    }

    /// Removes expired keys down to `to` bytes, so that `can_shrink` takes none of them for young.
    fn expire_before_check(&mut self, to: u64) {
        let is_needed = self.feature_level >= YOUTH_LEVEL && !self.is_trial;
        while is_needed && self.keyspace.bytes() > to && self.expire_first() {}
    }

    /// Shrinks the keyspace to `bound` bytes after the branch of a transaction, but keeps the keys
    /// that it wrote. A branch that only reads and splices streams may exceed the cap a little:
    /// otherwise consumers could not empty a stream in a full keyspace.
    pub(super) fn make_room_after(
        &mut self,
        branch: &[TxnOperation],
        bound: u64,
    ) -> Result<(), Rejection> {
        let Some(cap) = self.keyspace.effective_cap else { return Ok(()) };
        let (version, empties) = (*self.revision, branch.iter().all(TxnOperation::may_exceed));
        // Without this check, a transaction that cannot fit evicts all keys before its rollback,
        // and its trial run succeeds.
        let unchecked = match self.feature_level {
            YOUTH_LEVEL.. => 0,
            METERED_LEVEL.. => SLICE_BYTES,
            _ => u64::MAX,
        };
        self.expire_before_check(bound);
        if self.keyspace.bytes().saturating_sub(bound) > unchecked && !empties {
            let keys: BTreeSet<_> = branch.iter().flat_map(TxnOperation::keys).collect();
            let named = keys.into_iter().filter_map(|key| self.keyspace.get(key));
            if !self.keyspace.can_shrink(bound, named.filter(|record| record.version() == version))
            {
                return Err(Rejection::NoRoom { needed: self.keyspace.bytes(), cap });
            }
        }
        let SharedCap { cap: whole, pinned, .. } = self.shared_cap(cap);
        if self.shrink(bound, |record| record.version() == version, 2 * branch.len())
            || empties && pinned + self.keyspace.bytes() <= whole + whole / STREAM_METADATA_PART
        {
            return Ok(());
        }
        // All other keys are gone, and the transaction still does not fit.
        Err(Rejection::NoRoom { needed: self.keyspace.bytes(), cap })
    }

    /// The most bytes that the keyspace may have after a write. Normally this is its cap. While the
    /// keyspace is above a lowered cap, this is its current size: writes succeed at once, each
    /// removes as much as it adds, and the keyspace only shrinks.
    pub(super) fn bound(&self, cap: u64) -> u64 {
        cap.max(self.keyspace.bytes())
    }

    /// Removes expired keys, then victims of the policy, until at most `to` bytes are left. Skips
    /// spared keys, at most `spared_keys` of them. Returns `false` if the rest is still too large.
    pub(super) fn shrink(
        &mut self,
        to: u64,
        spared: impl Fn(&Record) -> bool + Copy,
        spared_keys: usize,
    ) -> bool {
        // A trial run on a fork only measures the growth of a write.
        if self.is_trial && self.keyspace.policy != Policy::NoEviction {
            return true;
        }
        while self.keyspace.bytes() > to && self.expire_first() {}
        if self.keyspace.policy == Policy::VolatileTtl {
            // One pass: the spared keys may come first.
            let excess = self.keyspace.bytes().saturating_sub(to);
            for victim in self.keyspace.next_to_expire(excess, spared) {
                self.evict(&victim);
            }
            return self.keyspace.bytes() <= to;
        }
        // Each try continues where the last one gave up.
        let tries =
            if self.feature_level < METERED_LEVEL { 1 } else { 1 + spared_keys / SURELY_SPARED };
        for allowance in young_last(self.keyspace.young_allowance(), self.keyspace.policy, false) {
            while self.keyspace.bytes() > to
                && let Some(victim) =
                    (0..tries).find_map(|_| self.keyspace.victim(allowance, spared))
            {
                self.evict(&victim);
            }
        }
        self.keyspace.bytes() <= to
    }
}

/// The most that the caps of all keyspaces may add up to.
pub fn most_given(whole: u64) -> u64 {
    whole - whole / SHARED_PART
}

/// Whether keys may expire or be evicted.
fn may_change(keyspace: &Keyspace) -> bool {
    keyspace.standing == Standing::Served
}

fn is_over(keyspace: &Keyspace, is_shrinking: bool) -> bool {
    keyspace.is_over() && keyspace.has_victims(keyspace.young_allowance(), is_shrinking)
}

impl Machine {
    /// How many lists, streams and sorted sets without a TTL this copy of the state has evicted
    /// from a keyspace. Such a key is often a whole queue of jobs. Not part of the replicated
    /// state.
    ///
    /// Those of the databases count for "default", whose policy has evicted them.
    pub fn queue_evictions(&self, keyspace: u32) -> u64 {
        let own = self.keyspaces.get_key_value(&keyspace).filter(|_| !is_database(keyspace));
        let databases = self.used_databases().filter(|_| keyspace == 0);
        own.into_iter().chain(databases).map(|(_, one)| one.queue_evictions).sum()
    }

    /// The bytes of a keyspace that its policy cannot evict, and its cap. `None` without a cap, and
    /// for a database: those count for "default".
    pub fn unevictable_bytes(&self, keyspace: u32) -> Option<(u64, u64)> {
        let fill = self.fill(keyspace).filter(|_| !is_database(keyspace))?;
        Some((fill.pinned, fill.cap))
    }

    /// Begins those counts anew, so that a replay reports no eviction a second time.
    pub fn reset_queue_evictions(&mut self) {
        self.keyspaces.values_mut().for_each(|keyspace| keyspace.queue_evictions = 0);
    }

    /// Whether an entry stamped `now` would remove anything. If no writes arrive, the leader
    /// proposes a tick for it.
    pub fn is_due(&self, now: UnixMillis) -> bool {
        self.sessions.is_due(now)
            || self.staged.is_due(now)
            || self.assembly.as_ref().is_some_and(|pieces| pieces.deadline <= now)
            || self.claims.is_due(now)
            || self.has_keys_to_divide()
            || self.is_over()
            || self.keyspaces.values().filter(|one| one.dropped || may_change(one)).any(
                |keyspace| {
                    keyspace.dropped
                        || keyspace.first_due(now).is_some()
                        || keyspace.first_due_field(now).is_some()
                },
            )
    }

    /// Whether a keyspace or the group is above its cap, and can evict.
    fn is_over(&self) -> bool {
        let evicts_alone = |id: u32| !self.has_databases() || id != 0 && !is_database(id);
        self.group_is_over()
            || self.keyspaces.iter().any(|(id, one)| {
                may_change(one) && is_over(one, self.is_shrinking) && evicts_alone(*id)
            })
    }

    /// Notes that a limit has changed from `before` to `after`, where `None` is no limit.
    pub(crate) fn note_limit(&mut self, before: Option<u64>, after: Option<u64>) {
        let is_lower = after.is_some_and(|after| before.is_none_or(|before| after < before));
        self.is_shrinking |= is_lower && self.feature_level >= YOUTH_LEVEL;
        self.is_shrinking = self.is_shrinking && self.is_over();
    }

    /// Removes one slice of expired sessions, expired keys, keys above a cap and dropped keyspaces.
    /// `idle` means that the entry has no commands.
    pub(super) fn expire_and_evict(&mut self, idle: bool, hash: &mut EntryHash) {
        self.is_shrinking = self.is_shrinking && self.is_over();
        if !self.is_due(self.clock) {
            return;
        }
        let is_shrinking = self.is_shrinking;
        let has_small_ticks = self.feature_level >= 3;
        let mut steps = if idle && !has_small_ticks { TICK_REMOVALS } else { ENTRY_REMOVALS };
        while steps > 0
            && let Some(session) = self.sessions.expire_next_session(self.clock)
        {
            hash.session(session, b"aged");
            steps -= 1;
        }
        self.staged.expire(self.clock);
        self.assembly.take_if(|pieces| pieces.deadline <= self.clock);
        while steps > 0 && self.claims.expire_first(self.clock) {
            steps -= 1;
        }
        let mut empty = Vec::new();
        let claims_limit = self.claims_limit();
        let (feature_level, has_group) = (self.feature_level, self.has_databases());
        for (id, keyspace) in
            self.keyspaces.iter_mut().filter(|(_, one)| one.dropped || may_change(one))
        {
            let (revision, clock) = (&mut self.revision, self.clock);
            let dropped = keyspace.dropped;
            let mut change = Change {
                id: *id,
                keyspace,
                revision,
                clock,
                ttl_clock: clock,
                hash,
                history: &mut self.history,
                meter: &mut self.meter,
                claims: &mut self.claims,
                claims_limit,
                feature_level,
                shared: Shared::No,
                pass: Pass::Only,
                is_trial: false,
                answer_limit: 0,
            };
            while steps > 0 && !dropped && change.expire_first() {
                steps -= 1;
            }
            while steps > 0 && !dropped {
                match change.expire_fields(steps * FIELDS_IN_STEP) {
                    0 => break,
                    fields => steps = steps.saturating_sub(fields.div_ceil(FIELDS_IN_STEP)),
                }
            }
            // The members of the group evict together, after this loop.
            let evicts_alone = !(has_group && (*id == 0 || is_database(*id)));
            while steps > 0 && !dropped && evicts_alone && is_over(change.keyspace, is_shrinking) {
                steps -= 1;
                let (allowance, policy) =
                    (change.keyspace.young_allowance(), change.keyspace.policy);
                let mut allowances = young_last(allowance, policy, is_shrinking);
                match allowances.find_map(|allowance| change.keyspace.victim(allowance, |_| false))
                {
                    Some(victim) => change.evict(&victim),
                    None => break,
                }
            }
            // From level 3 on, a dropped keyspace goes at once. Below it, each step removes a key.
            if dropped && feature_level >= 3 {
                change.keyspace.clear();
            }
            while steps > 0 && dropped {
                steps -= 1;
                let Some(first) = change.keyspace.iter().next().cloned() else {
                    empty.push(*id);
                    break;
                };
                change.keyspace.remove(first.key());
            }
        }
        self.evict_from_group(steps, hash);
        self.is_shrinking = is_shrinking && self.is_over();
        if !empty.is_empty() {
            for mut gone in empty.iter().filter_map(|id| self.keyspaces.remove(id)) {
                self.released += gone.take_released();
                self.garbage.append(gone.take_garbage());
            }
            self.distribute_cap();
        }
    }

    /// The cap on all keyspaces together: the operator's cap or the members' budget, whichever is
    /// smaller.
    pub(super) fn effective_cap(&self) -> Option<u64> {
        [self.cap, self.budget].into_iter().filter(|cap| *cap > 0).min()
    }

    /// Runs a write of a restore, with a cap that is higher by the restored stream `metadata`.
    pub(super) fn with_restored_metadata<T>(
        &mut self,
        keyspace: u32,
        metadata: u32,
        write: impl FnOnce(&mut Self) -> T,
    ) -> T {
        let holder = if self.is_in_group(keyspace) { 0 } else { keyspace };
        let cap = self.keyspaces.get(&holder).and_then(|holder| holder.effective_cap);
        let Some(cap) = cap else { return write(self) };
        let set_cap = |machine: &mut Self, cap: u64| {
            if let Some(holder) = machine.keyspaces.get_mut(&holder) {
                holder.effective_cap = Some(cap);
            }
            machine.share_with_databases();
        };
        set_cap(self, cap.saturating_add(u64::from(metadata).min(cap / STREAM_METADATA_PART)));
        let done = write(self);
        set_cap(self, cap);
        done
    }

    /// Recomputes the cap in force of every keyspace. Those without their own cap, such as
    /// "default", share the remainder equally. If a member with less memory joined and the caps no
    /// longer fit, each capped keyspace gets a proportional part.
    pub(super) fn distribute_cap(&mut self) {
        let cap_in_force = self.caps_within(self.effective_cap());
        for keyspace in self.keyspaces.values_mut() {
            keyspace.effective_cap =
                cap_in_force(keyspace.cap).map(|cap| keyspace.after_surcharge(cap));
        }
        self.share_with_databases();
    }

    /// Returns a function from a keyspace's configured cap (0 for none) to its cap in force, if the
    /// total cap is `whole`.
    pub(super) fn caps_within(&self, whole: Option<u64>) -> impl Fn(u64) -> Option<u64> + use<> {
        let given = self.assigned_caps(None);
        let sharing =
            self.cap_holders().filter(|(_, keyspace, _)| keyspace.cap == 0).count() as u64;
        move |cap| match (whole, cap) {
            (None, cap) => Some(cap).filter(|cap| *cap > 0),
            (Some(whole), 0) => Some((whole - given.min(most_given(whole))) / sharing),
            (Some(whole), cap) if given <= most_given(whole) => Some(cap),
            (Some(whole), cap) => {
                let part = u128::from(cap) * u128::from(most_given(whole)) / u128::from(given);
                Some(part as u64)
            }
        }
    }

    /// Whether this budget (usable memory) would lower no keyspace's cap below its size.
    pub fn fits_budget(&self, budget: u64) -> bool {
        self.evicted_by(budget).next().is_none()
    }

    /// The keyspaces whose cap this budget would lower below their keys. "default" stands for the
    /// databases, too.
    pub fn evicted_by(&self, budget: u64) -> impl Iterator<Item = u32> {
        let share = self.caps_within(Some(budget));
        let is_lower = self.effective_cap().is_none_or(|present| budget < present);
        self.cap_holders().filter_map(move |(id, keyspace, bytes)| {
            let needed = bytes.min(keyspace.effective_cap.unwrap_or(u64::MAX));
            (is_lower && keyspace.after_surcharge(share(keyspace.cap)?) < needed).then_some(id)
        })
    }

    /// The largest cap that one more keyspace can have without evictions; `None` if there is no cap
    /// on all of them.
    pub fn available_bytes(&self) -> Option<u64> {
        let (whole, given) = (self.effective_cap()?, self.assigned_caps(None));
        // Keyspaces without a cap have equal shares of the rest, so the largest one counts.
        let sharing = || self.cap_holders().filter(|(_, keyspace, _)| keyspace.cap == 0);
        let largest =
            sharing().map(|(_, keyspace, bytes)| bytes.saturating_add(keyspace.surcharge));
        let shared = largest.max().unwrap_or(0).saturating_mul(sharing().count() as u64);
        Some(most_given(whole).min(whole.saturating_sub(shared)).saturating_sub(given))
    }

    /// The most bytes of the session table. Sessions do not count towards the cap, so they must
    /// leave the rest of the process enough of the budget.
    pub(super) fn session_bytes_limit(&self) -> u64 {
        if self.budget == 0 {
            MAX_SESSIONS_BYTES
        } else {
            MAX_SESSIONS_BYTES.min(self.budget / SESSIONS_PART)
        }
    }

    /// The sum of the keyspaces' configured caps, without that of `except`.
    pub(super) fn assigned_caps(&self, except: Option<u32>) -> u64 {
        self.keyspaces.iter().filter(|(id, _)| Some(**id) != except).map(|(_, one)| one.cap).sum()
    }

    /// Whether an entry with this hint would raise the mark of a key.
    pub fn is_news(&self, hint: super::AccessHint) -> bool {
        let (id, order) = Keyspace::of_hint(hint);
        let keyspace = self.keyspaces.get(&from_hint_id(id, self.feature_level));
        keyspace.is_some_and(|keyspace| keyspace.would_raise(order))
    }

    /// Raises the SIEVE marks of the keys that were read.
    pub(super) fn apply_access_hints(&mut self, hints: &[super::AccessHint]) {
        for hint in hints {
            let (id, order) = Keyspace::of_hint(*hint);
            if let Some(keyspace) = self.keyspaces.get_mut(&from_hint_id(id, self.feature_level)) {
                keyspace.touched(order);
            }
        }
    }
}

impl Machine {
    /// The counted bytes and the cap of a Set that is larger than its keyspace's cap; `None` if the
    /// operation may fit. Such a Set is refused before it enters the log.
    pub fn exceeds_cap(&self, keyspace: u32, operation: &Operation) -> Option<(u64, u64)> {
        let keyspace = self.keyspaces.get(&keyspace)?;
        let cap = keyspace.effective_cap?;
        let Operation::Set { key, value, .. } = operation else { return None };
        let needed = Keyspace::counted(key.len() + value.len());
        (needed > cap).then_some((needed, cap))
    }
}
