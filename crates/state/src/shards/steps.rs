//! The commands that change the table of shards, and what they do to the keyspaces.
//!
//! [`rules`] decides who has a keyspace. This file adds what the rules leave to their caller: names
//! and settings, drops, the records, and sessions.
//!
//! [`Machine::take_step`] applies a [`ShardStep`]: it changes a draft of the table, adopts or drops
//! records as the rules say, and installs the draft. A new or recovered cluster *waits*: it serves
//! nothing until it has *heard* every other shard, that is, learned that shard's table.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use super::{
    RESIDENT_LEVEL, TOMBSTONE_LEVEL,
    codec::encode_table,
    partitions_at,
    resident::Resident,
    rules::{
        self, Answer, Freeze, News, Number, Owner, Partition, Proposal, Records, Row, Sender, Table,
    },
    table::{Listed, ShardTable, part},
    takeover::TakeoverTimes,
};
use crate::{
    DROP_REVISION_LEVEL, MAX_KEYSPACES, Machine, Outcome, PartitionSet, Policy, Position,
    error::{Bounded, Rejection},
    history::History,
    is_database,
    keyspace::{Arrival, Keyspace},
    machine::hash::EntryHash,
    planted::{self, Bug},
    time::UnixMillis,
};

/// A step of a shard's leader, or of another shard. Each may be repeated at any time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ShardStep {
    /// Accept a cluster as the present one of another shard.
    Admit {
        /// The number of the shard.
        shard: u32,
        /// The cluster that has answered at its address.
        cluster: [u8; 16],
        /// The cluster that this shard knew under that number before it asked.
        replaces: Option<[u8; 16]>,
    },
    /// Merge another shard's table into this one.
    Learn(Box<ShardTable>),
    /// Serve nothing until all other shards are heard again, because one of them knows an earlier
    /// cluster of this shard.
    Withdraw,
    /// Create a keyspace that begins on another shard.
    Create {
        /// Its name.
        name: String,
        /// Its cap in bytes; 0 for none.
        cap: u64,
        /// Its eviction policy.
        policy: Policy,
        /// The shard.
        shard: u32,
    },
    /// Request or cancel the move of a keyspace of this shard.
    Want {
        /// The keyspace.
        keyspace: u32,
        /// The target; `None` cancels the move.
        target: Option<u32>,
    },
    /// Stop serving a keyspace until the target has decided.
    Freeze {
        /// The keyspace.
        keyspace: u32,
        /// Its partition, if it is spread.
        partition: Option<u8>,
        /// The shard to which it should move.
        target: u32,
        /// A recent revision of that shard.
        target_revision: u64,
    },
    /// Decide a move to this shard.
    Decide {
        /// The keyspace.
        keyspace: u32,
        /// Its partition, if it is spread.
        partition: Option<u8>,
        /// The number of its freeze.
        number: u64,
        /// The source.
        shard: u32,
        /// The source's cluster.
        cluster: [u8; 16],
    },
    /// Drop a copy that nobody continues.
    DropCopy {
        /// The keyspace.
        keyspace: u32,
        /// Its partition, if it is spread.
        partition: Option<u8>,
        /// The run to which the copy belongs.
        run: u64,
    },
    /// Accept writes of a session that is open on shard 0.
    AdoptSession {
        /// Its id.
        session: u64,
        /// Its idle time in milliseconds.
        idle_ms: u64,
    },
    /// Close sessions that shard 0 has closed.
    ForgetSessions(Vec<u64>),
    /// Keep sessions open that are used on other shards: the id of each, and a time in
    /// milliseconds.
    KeepSessions(Vec<(u64, u64)>),
    /// Begin to spread a keyspace of this shard.
    Divide {
        /// The keyspace.
        keyspace: u32,
        /// See [`PartitionMap::splits_multi`](super::PartitionMap::splits_multi).
        splits_multi: bool,
    },
    /// Change the settings of a spread keyspace, on the shard with its partition 0.
    SetSpread {
        /// The keyspace.
        keyspace: u32,
        /// See [`PartitionMap::splits_multi`](super::PartitionMap::splits_multi).
        splits_multi: bool,
        /// The shard to which all partitions should move; `None` to spread them again.
        gathers_at: Option<u32>,
    },
    /// Set how many shards should have data. Only shard 0 accepts this.
    SetActive(u32),
    /// Give a cluster without other shards a table, for the rows of partitions. The field is the
    /// cluster's id.
    BeginTable([u8; 16]),
    /// Note that the cluster of another shard has served this one.
    Served {
        /// The number of the shard.
        shard: u32,
        /// Its cluster.
        cluster: [u8; 16],
        /// When, by this shard's replicated clock.
        at: UnixMillis,
    },
}

impl ShardStep {
    /// The partition of a step of a move.
    pub(super) fn partition(&self) -> Option<u8> {
        match self {
            Self::Freeze { partition, .. }
            | Self::Decide { partition, .. }
            | Self::DropCopy { partition, .. } => *partition,
            _ => None,
        }
    }

    /// Whether it needs [`SPREAD_LEVEL`](crate::SPREAD_LEVEL).
    pub(crate) fn concerns_partitions(&self) -> bool {
        match self {
            Self::Divide { .. } | Self::SetSpread { .. } | Self::SetActive(_) => true,
            Self::BeginTable(_) => true,
            Self::Learn(remote) => remote.concerns_partitions(),
            _ => self.partition().is_some(),
        }
    }
}

impl From<rules::Refusal> for Rejection {
    fn from(refusal: rules::Refusal) -> Self {
        match refusal {
            rules::Refusal::Closed => Self::AwaitingShards,
            _ => Self::OutOfStep,
        }
    }
}

impl ShardTable {
    /// Gives the table this cluster id, and makes it wait for all other shards.
    pub(super) fn await_other_shards(&mut self, cluster: [u8; 16]) {
        let others = self.addresses.keys().copied().filter(|other| *other != self.shard());
        self.rules = self.rules.clone().recover(cluster, others.collect());
    }

    /// Adds a new keyspace, which `shard` owns.
    fn list(&mut self, id: u32, name: &str, cap: u64, policy: Policy, shard: u32) {
        let owner = Owner { shard, number: Number::default() };
        self.rules.rows.insert(part(id, None), Row { owner, freeze: None });
        let name = name.to_owned();
        self.listed.insert(id, Listed { name, cap, policy, wanted: None, spread: None });
    }

    /// Removes a keyspace with its rows and copies.
    fn unlist(&mut self, id: u32) {
        self.listed.remove(&id);
        self.dividing.remove(&id);
        self.rules.rows.retain(|of, _| of.keyspace != id);
        self.rules.copies.retain(|of, _| of.keyspace != id);
    }

    /// Checks that this shard may learn a table. It must come from another shard of this
    /// installation. Unless this cluster waits for that shard, the sender must be admitted, and
    /// must not wait itself.
    fn check_may_learn(&self, remote: &Self) -> Result<(), Rejection> {
        let (from, me) = (remote.rules.me, self.rules.me);
        let is_awaited = self.unheard().contains(&from.shard);
        let is_foreign = self.installation.zip(remote.installation).is_some_and(|(a, b)| a != b);
        let may_learn = match is_awaited {
            // Only shard 0 can name a new installation.
            true => remote.installation.is_some() || from.shard != 0,
            // A cluster that waits may have steps that were never committed.
            false => {
                remote.unheard().is_empty() && self.cluster_of(from.shard) == Some(from.cluster)
            }
        };
        if is_foreign || !may_learn || from.shard == me.shard {
            return Err(Rejection::OutOfStep);
        }
        Ok(())
    }

    /// Merges another shard's table into this one. Returns what happens to the records of
    /// keyspaces.
    pub(super) fn learn(
        &mut self,
        remote: &Self,
        revision: &mut u64,
    ) -> Result<Vec<(Partition, Records)>, Rejection> {
        self.check_may_learn(remote)?;
        let (from, me) = (remote.rules.me, self.rules.me);
        let is_awaited = self.unheard().contains(&from.shard);
        // A keyspace is gone if the sender has seen its id and no longer lists it. It is also gone
        // if an awaited sender has another name for the id: a survivor of shard 0 may have given
        // that id to a keyspace that was never committed.
        let is_gone = |id: &u32, name: &str| {
            remote
                .listed
                .get(id)
                .map_or(remote.has_seen(*id), |theirs| is_awaited && theirs.name != name)
        };
        let gone = self.listed.iter().filter(|(id, listed)| **id != 0 && is_gone(id, &listed.name));
        let gone: BTreeSet<u32> = gone.map(|(id, _)| *id).collect();
        // Ignore the sender's rows of keyspaces that this shard knows as dropped.
        let exists = |id: u32| id == 0 || self.listed.contains_key(&id) || !self.has_seen(id);
        let owners = remote.rules.rows.iter().filter(|(part, _)| exists(part.keyspace));
        let owners: Vec<_> = owners.map(|(part, row)| (*part, row.owner)).collect();
        self.learn_tombstones(remote);
        gone.iter().for_each(|id| self.unlist(*id));
        remote.spread_keyspaces().for_each(|id| self.give_default_a_row(id));

        let news = if is_awaited {
            let to = remote.cluster_of(me.shard).ok_or(Rejection::OutOfStep)?;
            let answer = Answer { from, to, owners: owners.clone(), revision: remote.revision };
            self.rules.hear(&answer, revision)?
        } else {
            self.rules.learn(&News { from, owners: owners.clone() })?
        };
        // Take over new keyspaces and later settings, but keep a move that was requested here.
        for id in owners.iter().map(|(part, _)| part.keyspace).collect::<BTreeSet<_>>() {
            let Some(theirs) = remote.listed.get(&id) else { continue };
            let own = self.listed.get(&id);
            if own.is_none() || self.lacks_settings_of(remote, id) {
                let wanted = own.and_then(|own| own.wanted).filter(|_| theirs.spread.is_none());
                self.listed.insert(id, Listed { wanted, ..theirs.clone() });
            }
        }
        if self.lacks_resident_of(remote) {
            self.resident = remote.resident;
        }
        self.active = self.active.max(remote.active);
        self.next_keyspace = self.next_keyspace.max(remote.next_keyspace);
        self.installation = self.installation.or(remote.installation);
        for shard in self.used_shards() {
            if let Some(addresses) = remote.addresses.get(&shard) {
                self.addresses.entry(shard).or_insert_with(|| addresses.clone());
            }
        }
        Ok(gone.into_iter().map(|id| (part(id, None), Records::Drop)).chain(news).collect())
    }
}

impl Machine {
    /// A copy of the table, to change it. [`Self::install_table`] installs the result.
    pub(super) fn draft_table(&self) -> Result<ShardTable, Rejection> {
        self.shard_table().cloned().ok_or(Rejection::OutOfStep)
    }

    /// Installs a changed table in the state, and updates all that derives from it.
    pub(super) fn install_table(&mut self, table: ShardTable, hash: &mut EntryHash) {
        let mut table = table.at_level(self.feature_level);
        table.forget_complete_drops();
        if table.unheard().is_empty() {
            table.takeover.recovered_at = None;
        }
        if table.shard() == 0 && table.unheard().is_empty() {
            table.installation.get_or_insert(table.cluster());
        }
        hash.shards(&encode_table(&table), self.revision);
        self.next_keyspace = table.next_keyspace;
        self.shards = Some(Arc::new(table));
        self.update_taken_names(hash);
        self.follow_table();
        self.distribute_cap();
    }

    /// Makes this cluster a shard, or changes the addresses of the shards.
    pub(crate) fn set_shards(
        &mut self,
        shard: u32,
        cluster: [u8; 16],
        addresses: &BTreeMap<u32, Vec<String>>,
        hash: &mut EntryHash,
    ) -> Result<Outcome, Rejection> {
        // A cluster that has served alone is shard 0.
        let number = self.shard_table().map(ShardTable::shard).or(self.open.then_some(0));
        if number.is_some_and(|number| number != shard) {
            return Err(Rejection::OutOfStep);
        }
        let mut table =
            self.draft_table().unwrap_or_else(|_| self.first_table(Sender { shard, cluster }));
        table.addresses = table.addresses_with(addresses);
        let ShardTable { rules, addresses, .. } = &mut table;
        rules.clusters.retain(|other, _| addresses.contains_key(other));
        rules.unheard.retain(|other| addresses.contains_key(other));
        // A new cluster, or one with a new id, must first hear all other shards.
        if !self.open || table.cluster() != cluster {
            table.await_other_shards(cluster);
        }
        self.install_table(table, hash);
        Ok(Outcome::Done)
    }

    /// The first table of a cluster, which owns all its keyspaces.
    fn first_table(&self, me: Sender) -> ShardTable {
        let mut table = ShardTable {
            rules: Table::found(me, BTreeSet::new()),
            installation: None,
            addresses: BTreeMap::new(),
            listed: BTreeMap::new(),
            dividing: BTreeMap::new(),
            drops: BTreeMap::new(),
            takeover: TakeoverTimes::default(),
            resident: Resident::default(),
            active: None,
            next_keyspace: self.next_keyspace,
            revision: 0,
        };
        let created = self.keyspaces.iter().filter(|(id, _)| **id != 0 && !is_database(**id));
        for (id, one) in created.filter(|(_, one)| !one.dropped) {
            table.list(*id, &one.name, one.cap, one.policy, me.shard);
        }
        table
    }

    /// Lets a recovered cluster wait for the other shards. Its leader proposes its new id.
    pub(crate) fn recover_shard(&mut self) {
        let Some(table) = &mut self.shards else { return };
        let (lost, table) = (table.cluster(), Arc::make_mut(table));
        let has_id = lost != ShardTable::RECOVERED && !table.is_fenced();
        if has_id && self.feature_level >= TOMBSTONE_LEVEL && !planted::has(Bug::ReplacedReturns) {
            table.rules.replaced.insert(lost);
        }
        table.await_other_shards(ShardTable::RECOVERED);
        if self.open {
            self.revision += rules::LOST_REVISIONS;
        }
        self.follow_table();
    }

    /// Checks that this state may create a keyspace.
    pub(crate) fn check_creation(&self, name: &str) -> Result<(), Rejection> {
        self.check_shard_zero()?;
        let table = self.shard_table();
        if table.is_some_and(|table| !table.unheard().is_empty()) {
            return Err(Rejection::AwaitingShards);
        }
        if self.keyspace_id(name).is_some() {
            return Err(Rejection::KeyspaceExists);
        }
        if table.is_some_and(|table| table.pending_drop(name).is_some()) {
            return Err(Rejection::AwaitingShards);
        }
        let listed = table.map_or(0, |table| table.listed.range(1..).count() + 1);
        if (self.keyspaces.len() - self.used_databases().count()).max(listed) >= MAX_KEYSPACES {
            return Err(Rejection::TooMany {
                what: Bounded::Keyspaces,
                limit: MAX_KEYSPACES as u64,
            });
        }
        Ok(())
    }

    /// Gives a new keyspace the next id, and a row if there is a table.
    pub(crate) fn register_keyspace(
        &mut self,
        name: &str,
        cap: u64,
        policy: Policy,
        shard: u32,
        hash: &mut EntryHash,
    ) {
        let id = self.next_keyspace;
        self.next_keyspace += 1;
        if let Ok(mut table) = self.draft_table() {
            table.list(id, name, cap, policy, shard);
            table.next_keyspace = self.next_keyspace;
            self.install_table(table, hash);
        } else {
            self.update_taken_names(hash);
        }
    }

    /// Removes the row of a keyspace that was dropped, if there is a table.
    pub(crate) fn unregister_keyspace(&mut self, id: u32, hash: &mut EntryHash) {
        if let Ok(mut table) = self.draft_table() {
            table.await_drop(id);
            table.unlist(id);
            self.discard_keyspace(id);
            self.install_table(table, hash);
        } else {
            self.update_taken_names(hash);
        }
    }

    /// Removes a keyspace or its copy at once, because the next entry may bring the same id back.
    pub(crate) fn discard_keyspace(&mut self, id: u32) {
        let Some(mut gone) = self.keyspaces.remove(&id) else { return };
        gone.clear();
        self.released += gone.take_released();
        self.garbage.append(gone.take_garbage());
        self.garbage.add(0, self.history.forget_keyspace(id));
        self.claims.forget(id, PartitionSet::ALL);
    }

    /// Removes the records and leases of a keyspace, or of one of its partitions.
    pub(super) fn discard(&mut self, Partition { keyspace: id, part: place }: Partition) {
        let Some(number) = place else { return self.discard_keyspace(id) };
        let Some(keyspace) = self.keyspaces.get_mut(&id) else { return };
        // A copy has no changes, and the walk through the history takes a while.
        if self.partition_maps.get(&id).is_none_or(|map| map.owned.has(number)) {
            self.garbage.add(0, self.history.forget(id, partitions_at(place)));
        }
        keyspace.discard_partition(number);
        self.claims.forget(id, partitions_at(place));
    }

    /// Removes a spread keyspace of which nothing is left here, so that it takes none of the cap.
    pub(super) fn discard_if_unused(&mut self, table: &ShardTable, id: u32) {
        if id != 0 && !table.rules.holds(id) {
            self.discard_keyspace(id);
        }
    }

    /// Fails the hashed read sets from before a partition came, left or was frozen. Hashes do not
    /// show which partitions a transaction has read.
    fn fail_hashed_reads(&mut self, of: Partition) {
        if let Some(keyspace) = self.keyspaces.get_mut(&of.keyspace).filter(|_| of.part.is_some()) {
            keyspace.arrival.since = self.revision;
        }
    }

    /// Keeps, adopts or drops the records of a keyspace or a partition, as the rules have decided.
    /// If this shard becomes the owner, it records the revision of the arrival.
    fn settle_records(&mut self, table: &mut ShardTable, of: Partition, records: Records) {
        let (id, at) = (of.keyspace, self.revision);
        if records == Records::Drop {
            // Watches still need the last changes before the freeze.
            self.keep_departure(id, of.part);
            self.discard(of);
        }
        let has = table.has(id, of.part);
        let Some(listed) = table.listed.get_mut(&id).filter(|_| records != Records::Keep) else {
            return;
        };
        listed.wanted = None;
        if has {
            let (level, is_empty) = (self.feature_level, records == Records::Drop);
            let is_empty = is_empty || !self.keyspaces.contains_key(&id);
            let empty = || Keyspace::new(&listed.name, listed.cap, listed.policy, level);
            let keyspace = self.keyspaces.entry(id).or_insert_with(empty);
            if of.part.is_some() {
                keyspace.divide();
            }
            keyspace.change_arrival(of.part, |arrival| {
                *arrival = Arrival { since: if is_empty { at } else { arrival.since }, at };
            });
        }
        self.fail_hashed_reads(of);
    }

    /// Applies a step.
    pub(crate) fn take_step(
        &mut self,
        step: &ShardStep,
        hash: &mut EntryHash,
    ) -> Result<Outcome, Rejection> {
        if let Some(done) = self.apply_session_step(step, hash) {
            return done.map(|()| Outcome::Done);
        }
        // Only an open cluster without a table begins one, as shard 0.
        if let (&ShardStep::BeginTable(cluster), None, true) = (step, &self.shards, self.open) {
            return self.set_shards(0, cluster, &BTreeMap::new(), hash);
        }
        let (mut table, mut revision) = (self.draft_table()?, self.revision);
        // Whether this cluster learns here that it replaces a lost one.
        let hears_of_a_loss =
            matches!(step, ShardStep::Learn(remote) if table.is_replacement(remote));
        // A recovery, and the first news of a loss, raise the revision.
        let is_new = self.revision < rules::LOST_REVISIONS;
        // The keyspaces and partitions whose records must follow the table.
        let mut changed = Vec::new();
        match step {
            &ShardStep::Admit { shard, cluster, replaces } => {
                let claim = rules::Claim { from: Sender { shard, cluster }, replaces };
                table.rules.admit(&claim, &mut revision)?;
                if planted::has(Bug::ReplacedReturns) {
                    table.rules.replaced.clear();
                }
            }
            ShardStep::Learn(remote) => {
                table.check_may_learn(remote)?;
                // Undivided keys come first. A repetition of this step then learns the table.
                if self.divide_before_learning(&mut table, remote) {
                    self.install_table(table, hash);
                    return Ok(Outcome::Done);
                }
                changed = table.learn(remote, &mut revision)?;
                // The drop of a spread keyspace takes a revision here too, so that a backup can
                // stop before it.
                let drops = self.partition_maps.keys().any(|id| table.has_dropped(*id));
                revision += u64::from(drops && self.feature_level >= DROP_REVISION_LEVEL);
                for id in remote.spread_keyspaces() {
                    if table.is_spread(id) && self.partition_map(id).is_none() {
                        self.finish_spread(&mut table, id);
                    }
                }
            }
            &ShardStep::Divide { keyspace, splits_multi } => {
                self.begin_spread(&mut table, keyspace, splits_multi)?;
            }
            &ShardStep::SetSpread { keyspace, splits_multi, gathers_at } => {
                self.check_placement(keyspace, || PartitionSet::of(0))?;
                Self::change_spread(&mut table, keyspace, &mut revision, |spread| {
                    (spread.splits_multi, spread.gathers_at) = (splits_multi, gathers_at);
                })?;
            }
            &ShardStep::SetActive(shards) => {
                self.check_shard_zero()?;
                if !table.unheard().is_empty() {
                    return Err(Rejection::AwaitingShards);
                }
                revision = table.active.map_or(0, |(last, _)| last).max(revision) + 1;
                table.active = Some((revision, shards));
            }
            &ShardStep::Served { shard, cluster, at } => {
                let known = table.takeover.served_at.entry((shard, cluster)).or_insert(at);
                *known = at.max(*known);
            }
            ShardStep::Withdraw => table.await_other_shards(table.cluster()),
            ShardStep::Create { name, cap, policy, shard } => {
                self.check_creation(name)?;
                self.check_nothing_to_adopt(name)?;
                // The owner must be another, admitted shard. A keyspace on shard 0 is created by
                // `CreateKeyspace`, which also checks the memory.
                table.cluster_of(*shard).ok_or(Rejection::OutOfStep)?;
                let id = self.next_keyspace;
                self.register_keyspace(name, *cap, *policy, *shard, hash);
                return Ok(Outcome::KeyspaceCreated { id });
            }
            &ShardStep::Want { keyspace, target } => {
                if table.is_spread(keyspace) || table.is_dividing(keyspace) && target.is_some() {
                    return Err(Rejection::OutOfStep);
                }
                // A move can be cancelled even after its freeze.
                match table.check_placement(keyspace) {
                    Err(Rejection::Frozen) if target.is_none() => {}
                    checked => checked?,
                }
                let is_known = target.is_none_or(|target| table.cluster_of(target).is_some());
                let listed = table.listed.get_mut(&keyspace).ok_or(Rejection::NoKeyspace)?;
                if !is_known || listed.wanted.zip(target).is_some_and(|(old, new)| old != new) {
                    return Err(Rejection::OutOfStep);
                }
                listed.wanted = target;
            }
            &ShardStep::Freeze { keyspace, partition, target, target_revision } => {
                let placement = table.placement_at(keyspace, partition);
                if placement.is_none_or(|one| one.wanted != Some(target)) {
                    return Err(Rejection::OutOfStep);
                }
                let of = part(keyspace, partition);
                table.rules.freeze(of, target, target_revision, &mut revision)?;
                self.revision = revision;
                self.fail_hashed_reads(of);
            }
            &ShardStep::Decide { keyspace, partition, number, shard, cluster } => {
                // The keyspace must exist.
                table.listed.get(&keyspace).ok_or(Rejection::OutOfStep)?;
                let (source, freeze) =
                    (Sender { shard, cluster }, Freeze { number, target: table.shard() });
                let proposal = Proposal { part: part(keyspace, partition), source, freeze };
                let had = table.has(keyspace, partition);
                let records = table.rules.decide(&proposal, &mut revision)?;
                // A keyspace can be frozen elsewhere before this shard has learned that it left.
                changed.push((proposal.part, if had { Records::Drop } else { records }));
            }
            &ShardStep::DropCopy { keyspace, partition, run } => {
                if table.copy_run(keyspace, partition) != Some(run) {
                    return Err(Rejection::OutOfStep);
                }
                table.rules.drop_copy(part(keyspace, partition))?;
                changed.push((part(keyspace, partition), Records::Drop));
            }
            ShardStep::BeginTable(_)
            | ShardStep::AdoptSession { .. }
            | ShardStep::ForgetSessions(_)
            | ShardStep::KeepSessions(_) => {}
        }
        self.revision = revision;
        // End the watches of the lost cluster. A keyspace that moved here ends them by its arrival,
        // but "default" has none.
        if hears_of_a_loss && self.feature_level >= 4 {
            self.history = History::from(Position::after(revision));
        }
        for (of, records) in changed {
            self.settle_records(&mut table, of, records);
        }
        if let ShardStep::Learn(remote) = step
            && hears_of_a_loss
            && self.feature_level >= RESIDENT_LEVEL
        {
            self.keep_stricter_policies(&mut table, remote, is_new);
        }
        table.spread_keyspaces().for_each(|id| self.discard_if_unused(&table, id));
        self.install_table(table, hash);
        Ok(Outcome::Done)
    }

    /// Applies a step that concerns sessions; `None` for others.
    fn apply_session_step(
        &mut self,
        step: &ShardStep,
        hash: &mut EntryHash,
    ) -> Option<Result<(), Rejection>> {
        let (clock, limit) = (self.clock, self.session_bytes_limit());
        match step {
            &ShardStep::AdoptSession { session, idle_ms } => {
                if let Err(rejection) = self.sessions.adopt(session, idle_ms, clock, limit) {
                    return Some(Err(rejection));
                }
                hash.session(session, b"adopted");
            }
            ShardStep::ForgetSessions(sessions) => {
                for session in sessions {
                    self.sessions.forget(*session);
                    hash.session(*session, b"closed");
                }
            }
            ShardStep::KeepSessions(sessions) => {
                for (session, left_ms) in sessions {
                    self.sessions.prolong(*session, *left_ms, clock);
                    hash.session(*session, &left_ms.to_le_bytes());
                }
            }
            _ => return None,
        }
        Some(Ok(()))
    }
}
