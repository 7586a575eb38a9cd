//! Which shard has a keyspace, and how a keyspace moves to another shard.
//!
//! A shard is a cluster with its own log. The replicated state of each shard has a [`Table`], which
//! says for each keyspace which shard has it. These functions are the only ones that change it.
//! They are commands in the shard's log, so all nodes of a shard agree, but two shards may differ.
//!
//! # A move
//! 1. The source's leader sends the records to the target, in any number of chunks
//!    ([`Table::copy`]).
//! 2. The source stops serving the keyspace ([`Table::freeze`]). This gives the move its number.
//! 3. The leader sends the last chunk.
//! 4. The target decides ([`Table::decide`]). With a complete copy it serves the keyspace from now
//!    on. Without one, the keyspace stays at the source. So this step also gives up a move.
//! 5. The source, and every other shard, learns the decision ([`Table::learn`]).
//!
//! Every step may be repeated, by any node and at any time, and every message may be late or lost.
//! The leader remembers nothing that matters. No step depends on a clock.
//!
//! # Why there is one owner
//! Of two owners that shards name, the one with the higher [`Number`] counts. Only the owner can
//! freeze a keyspace, and only once. Only the target that it then names can decide, and only once.
//! A frozen keyspace is served again only after that decision.
//!
//! # A shard that lost its data
//! A shard that was recovered from one survivor, or bootstrapped again, may lack steps that others
//! have seen. It may also have steps that were never committed, because a survivor keeps its whole
//! log. Such a shard is a new cluster. It serves, copies, freezes and decides nothing until every
//! other shard has admitted it ([`Table::admit`]), and it has heard what they know
//! ([`Table::hear`]). From then on, the other shards refuse what the lost cluster sent.
//!
//! The lost cluster may only have been without power. Each shard keeps the ids of replaced
//! clusters, and never admits one of them again.
//!
//! # A spread keyspace
//! [`Table::spread`] replaces the row of a keyspace by an equal row for each partition. Each
//! partition then moves by the rules above. A table that hears of a partition does the same to its
//! own row and copy. News of the whole keyspace is news of each partition. So a spread changes no
//! owner and no number, and needs no order among the shards. It is never undone.
//!
//! Chunks and proposals are refused unless both shards have the same *form* of rows: one for the
//! whole keyspace, or one for each partition.
//!
//! The caller has one duty: a step that spreads a table must not be applied while the shard holds
//! undivided records of the keyspace ([`Table::holds`]). A partition would move without them.

use std::collections::{BTreeMap, BTreeSet};

/// The number of a shard in its installation.
pub(crate) type ShardId = u32;
/// The id of the cluster that a shard is at present.
pub(crate) type ClusterId = [u8; 16];

/// The most changes of a lost cluster that all other shards may have missed. The new cluster skips
/// their revisions, so that a version never names two values.
///
/// A single cluster skips 2^32 after a recovery, because its survivor was hardly behind. Here the
/// other shards only know the revision of the last move. At 100,000 changes per second, 2^40 last
/// for four months.
pub const LOST_REVISIONS: u64 = 1 << 40;

/// What a row of the table is about: a whole keyspace, or a partition of a spread one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Partition {
    /// The keyspace.
    pub(crate) keyspace: u32,
    /// The number of the partition; `None` for the whole keyspace.
    pub(crate) part: Option<u8>,
}

impl Partition {
    /// The row of a keyspace that is not spread.
    pub(crate) const fn whole(keyspace: u32) -> Self {
        Self { keyspace, part: None }
    }
}

/// Orders the owners of a keyspace. The highest number counts.
///
/// A new keyspace has the number 0. After a move, its number is that of the freeze. If both results
/// of one move are known, the keyspace stayed. That happens only if the target lost its majority:
/// its survivor may have accepted the keyspace in an entry that was never committed, while the
/// target refused it and the source has served it since.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Number {
    /// The revision that the last decided freeze took.
    pub(crate) freeze: u64,
    /// Whether the keyspace stayed at the source.
    pub(crate) stayed: bool,
}

/// The shard that has a keyspace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Owner {
    /// The shard.
    pub(crate) shard: ShardId,
    /// The move that made or confirmed it as the owner.
    pub(crate) number: Number,
}

/// The source has stopped serving a keyspace, and waits for the target's decision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Freeze {
    /// The number of the move. It is a revision of the source.
    pub(crate) number: u64,
    /// The only shard that may decide.
    pub(crate) target: ShardId,
}

/// What a shard knows about a keyspace.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Row {
    /// The owner with the highest number.
    pub(crate) owner: Owner,
    /// Set at the owner only.
    pub(crate) freeze: Option<Freeze>,
}

/// How far the copy of another shard's keyspace is.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Progress {
    /// The run that the copy belongs to.
    pub(crate) run: u64,
    /// The number of chunks that are stored.
    pub(crate) chunks: u64,
    /// The freeze whose records the copy has, if it is complete.
    pub(crate) complete: Option<u64>,
}

/// The cluster that sent a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Sender {
    /// Its shard.
    pub(crate) shard: ShardId,
    /// Its id.
    pub(crate) cluster: ClusterId,
}

/// The header of a chunk of records.
///
/// A leader that begins to copy begins a run, with an id that no other run has. The first chunks
/// of a run are one view of the keyspace, and the next ones are the difference to a later view.
/// A leader that does not know whether a chunk was stored sends the same chunk again. It never
/// sends other records under the same number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Chunk {
    /// The keyspace.
    pub(crate) part: Partition,
    /// The run.
    pub(crate) run: u64,
    /// The number of chunks before this one in the run.
    pub(crate) index: u64,
    /// Set in the last chunk after a freeze: the freeze's number. With this chunk, the copy also
    /// has the final leases and outcomes of sessions.
    pub(crate) complete: Option<u64>,
}

/// Asks the target of a move to decide.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Proposal {
    /// The keyspace.
    pub(crate) part: Partition,
    /// The source.
    pub(crate) source: Sender,
    /// The freeze, as the source's table has it.
    pub(crate) freeze: Freeze,
}

/// Rows of another shard's table.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct News {
    /// The shard that has these rows.
    pub(crate) from: Sender,
    /// Of each keyspace, all rows or none.
    pub(crate) owners: Vec<(Partition, Owner)>,
}

/// A new cluster asks another shard to admit it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Claim {
    /// The new cluster.
    pub(crate) from: Sender,
    /// The cluster that the other shard knows under this shard's number. The new cluster learns it
    /// from [`Refusal::OtherCluster`]. Before it claims again, a majority of it must confirm that
    /// it still exists.
    pub(crate) replaces: Option<ClusterId>,
}

/// The answer to a claim: the whole table of the shard that has admitted the new cluster.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Answer {
    /// The shard that answers.
    pub(crate) from: Sender,
    /// The cluster that it has admitted.
    pub(crate) to: ClusterId,
    /// All rows.
    pub(crate) owners: Vec<(Partition, Owner)>,
    /// Its revision after the admission.
    pub(crate) revision: u64,
}

/// What a shard does with a request for a keyspace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    /// It serves the request.
    Here,
    /// The request waits until the move is decided. Nothing in the keyspace may change, not even by
    /// expiry or eviction, and linearizable reads wait, too.
    Frozen,
    /// It passes the request to this shard.
    At(ShardId),
    /// It does not know the keyspace.
    Unknown,
    /// The request waits until every other shard has admitted this cluster.
    Closed,
}

/// What happens to the records of a keyspace after a decision.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Records {
    /// They stay as they are.
    Keep,
    /// The copy becomes the keyspace.
    Adopt,
    /// They go. If the shard now has the keyspace, it begins empty.
    Drop,
}

/// Why a step changed nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Refusal {
    /// A copy would overwrite the shard's own records.
    #[error("this shard has the keyspace")]
    Owned,
    /// Another shard has the keyspace.
    #[error("this shard does not have the keyspace")]
    NotOwned,
    /// An earlier move is not decided.
    #[error("the keyspace is frozen by another move; finish that one first")]
    Frozen,
    /// The source must begin a new run.
    #[error("the copy does not end where this chunk begins")]
    OutOfOrder,
    /// A keyspace cannot move to the shard that has it.
    #[error("the target is not another shard")]
    WrongTarget,
    /// One shard must learn of the spread from the other.
    #[error("only one of the two shards knows that the keyspace is spread")]
    OtherForm,
    /// The move is decided already, and this shard's row has the result.
    #[error("this shard knows a decision with this number or a higher one")]
    Decided,
    /// The sender's data was lost since, or this shard does not know the sender yet.
    #[error("the sender is not the cluster that this shard knows under its number")]
    OtherCluster(Option<ClusterId>),
    /// The sender lacks the writes that its successor has acknowledged.
    #[error("another cluster has replaced the sender")]
    Replaced,
    /// The answer is late, or a repetition.
    #[error("this cluster does not wait for this answer")]
    NotAwaited,
    /// The shard was recovered or bootstrapped.
    #[error("this cluster waits until every other shard has admitted it")]
    Closed,
}

/// The owners of all keyspaces, as one shard knows them.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Table {
    /// This shard.
    pub(crate) me: Sender,
    /// The owner of each keyspace or partition.
    pub(crate) rows: BTreeMap<Partition, Row>,
    /// The keyspaces that are being copied to this shard. Nobody sees their records.
    pub(crate) copies: BTreeMap<Partition, Progress>,
    /// The present cluster of each other shard.
    pub(crate) clusters: BTreeMap<ShardId, ClusterId>,
    /// The shards that this cluster has not heard from since it began.
    pub(crate) unheard: BTreeSet<ShardId>,
    /// The former clusters of all shards.
    pub(crate) replaced: BTreeSet<ClusterId>,
}

impl Table {
    /// The table of a shard that is bootstrapped, for the first time or again.
    ///
    /// `others` are all other shards of the installation. An operator can leave out shards that are
    /// lost for good.
    pub(crate) fn found(me: Sender, others: BTreeSet<ShardId>) -> Self {
        Self {
            me,
            rows: BTreeMap::new(),
            copies: BTreeMap::new(),
            clusters: BTreeMap::new(),
            unheard: others,
            replaced: BTreeSet::new(),
        }
    }

    /// The table of a shard that is recovered from this state of a survivor.
    ///
    /// The state's revision must skip [`LOST_REVISIONS`]. A freeze remains: the new cluster asks
    /// its target again.
    pub(crate) fn recover(self, cluster: ClusterId, others: BTreeSet<ShardId>) -> Self {
        let me = Sender { cluster, ..self.me };
        let Self { rows, copies, replaced, .. } = self;
        Self { rows, copies, replaced, ..Self::found(me, others) }
    }

    /// What the shard does with a request for this keyspace.
    pub(crate) fn access(&self, part: Partition) -> Access {
        match self.rows.get(&part) {
            _ if !self.unheard.is_empty() => Access::Closed,
            None => Access::Unknown,
            Some(row) if row.owner.shard != self.me.shard => Access::At(row.owner.shard),
            Some(Row { freeze: Some(_), .. }) => Access::Frozen,
            Some(_) => Access::Here,
        }
    }

    /// Stores a chunk of records in a copy. Before the first chunk of a run, the caller empties the
    /// copy.
    ///
    /// Only the next chunk of the same run continues a copy. So a copy always is what one leader
    /// believes it to be. Revisions do not ensure that: a difference can take several chunks, and
    /// two leaders may divide it at different keys.
    ///
    /// # Errors
    /// If the shard has the keyspace, even a frozen one, if another chunk is the next one, or if
    /// the rows have another form. Also if this is a new cluster that waits: its survivor's copy
    /// may be the only one that is left.
    pub(crate) fn copy(&mut self, chunk: &Chunk) -> Result<(), Refusal> {
        if !self.unheard.is_empty() {
            return Err(Refusal::Closed);
        }
        self.check_form(chunk.part)?;
        if self.has(chunk.part) {
            return Err(Refusal::Owned);
        }
        let copy = self.copies.get(&chunk.part);
        let is_next = match copy.filter(|copy| copy.run == chunk.run) {
            Some(copy) => copy.chunks == chunk.index,
            None => chunk.index == 0,
        };
        if !is_next {
            return Err(Refusal::OutOfOrder);
        }
        let Chunk { run, index, complete, .. } = *chunk;
        self.copies.insert(chunk.part, Progress { run, chunks: index + 1, complete });
        Ok(())
    }

    /// Forgets a copy, whose records the caller drops. The target may do so at any time.
    ///
    /// # Errors
    /// If this is a new cluster that waits, as for [`Self::copy`].
    pub(crate) fn drop_copy(&mut self, part: Partition) -> Result<(), Refusal> {
        if !self.unheard.is_empty() {
            return Err(Refusal::Closed);
        }
        self.copies.remove(&part);
        Ok(())
    }

    /// Stops serving a keyspace until `target` has decided.
    ///
    /// The freeze takes a new revision, above the one that the target named last. Versions
    /// therefore rise from owner to owner. If the target loses its data later, the source knows
    /// about how high its revisions were.
    ///
    /// # Errors
    /// If the shard does not serve the keyspace.
    pub(crate) fn freeze(
        &mut self,
        part: Partition,
        target: ShardId,
        target_revision: u64,
        revision: &mut u64,
    ) -> Result<Freeze, Refusal> {
        self.check_served(part)?;
        if target == self.me.shard {
            return Err(Refusal::WrongTarget);
        }
        *revision = target_revision.max(*revision) + 1;
        let freeze = Freeze { number: *revision, target };
        self.rows.entry(part).and_modify(|row| row.freeze = Some(freeze));
        Ok(freeze)
    }

    /// Decides a move, for good. With a complete copy the keyspace moves to this shard, and the
    /// copy becomes the keyspace. Otherwise it stays at the source.
    ///
    /// The answer to the source is this shard's row in any case, even after a refusal. It must not
    /// be whether this shard has the keyspace now, because that may have moved on.
    ///
    /// # Errors
    /// If the move is decided, if another shard decides it, if the source lost its data since, or
    /// if the rows have another form.
    pub(crate) fn decide(
        &mut self,
        proposal: &Proposal,
        revision: &mut u64,
    ) -> Result<Records, Refusal> {
        let Proposal { part, source, freeze } = *proposal;
        if !self.unheard.is_empty() {
            return Err(Refusal::Closed);
        }
        self.check(source)?;
        self.check_form(part)?;
        if freeze.target != self.me.shard {
            return Err(Refusal::WrongTarget);
        }
        if self.rows.get(&part).is_some_and(|row| row.owner.number.freeze >= freeze.number) {
            return Err(Refusal::Decided);
        }
        let moves = self.has_complete_copy(part, freeze.number);
        let shard = if moves { self.me.shard } else { source.shard };
        let number = Number { freeze: freeze.number, stayed: !moves };
        self.rows.insert(part, Row { owner: Owner { shard, number }, freeze: None });
        // Also if the keyspace stays: a source that loses its data learns from here how high its
        // numbers were.
        *revision = freeze.number.max(*revision);
        if !moves {
            return Ok(Records::Keep);
        }
        self.copies.remove(&part);
        Ok(Records::Adopt)
    }

    /// Gives each partition from 0 to `last` the row of the keyspace.
    ///
    /// # Errors
    /// If the shard does not serve the whole keyspace.
    pub(crate) fn spread(&mut self, keyspace: u32, last: u8) -> Result<(), Refusal> {
        let whole = Partition::whole(keyspace);
        self.check_form(whole)?;
        self.check_served(whole)?;
        self.split(keyspace, (0..=last).map(|part| Partition { keyspace, part: Some(part) }));
        Ok(())
    }

    /// Whether the keyspace has a row for each partition.
    pub(crate) fn is_spread(&self, keyspace: u32) -> bool {
        self.rows.contains_key(&Partition { keyspace, part: Some(0) })
    }

    /// Whether the shard has any part of a keyspace, or a copy of one.
    pub(crate) fn holds(&self, keyspace: u32) -> bool {
        self.parts(keyspace).any(|part| self.has(part) || self.copies.contains_key(&part))
    }

    /// Takes over what another shard knows about keyspaces. This ends a freeze.
    ///
    /// A new keyspace comes the same way: shard 0 names its first owner, with the number 0.
    ///
    /// Returns what happens to the records of each keyspace whose row has changed.
    ///
    /// # Errors
    /// If the sender lost its data since.
    pub(crate) fn learn(&mut self, news: &News) -> Result<Vec<(Partition, Records)>, Refusal> {
        self.check(news.from)?;
        Ok(self.take_over_all(&news.owners))
    }

    /// Admits the new cluster of another shard. From now on, this shard refuses the cluster that it
    /// replaces. The caller then sends [`Self::answer`].
    ///
    /// A claim names the cluster that it replaces. So a late claim of a cluster that has been lost,
    /// too, changes nothing.
    ///
    /// If it replaces one, this shard's revision skips [`LOST_REVISIONS`], and the new cluster
    /// begins there. The skip is made here because this shard remembers it if the new cluster is
    /// lost, too.
    ///
    /// # Errors
    /// If this shard knows another cluster than the one to replace, or if the sender was replaced.
    pub(crate) fn admit(&mut self, claim: &Claim, revision: &mut u64) -> Result<(), Refusal> {
        self.check_not_replaced(claim.from)?;
        let known = self.clusters.get(&claim.from.shard).copied();
        if known == Some(claim.from.cluster) {
            return Ok(());
        }
        if known != claim.replaces {
            return Err(Refusal::OtherCluster(known));
        }
        if let Some(former) = self.clusters.insert(claim.from.shard, claim.from.cluster) {
            self.replaced.insert(former);
            *revision += LOST_REVISIONS;
        }
        Ok(())
    }

    /// The answer to a cluster that this shard has admitted.
    #[allow(dead_code, reason = "a shard tells its whole table, and the reader takes this part")]
    pub(crate) fn answer(&self, to: ClusterId, revision: u64) -> Answer {
        let owners = self.rows.iter().map(|(part, row)| (*part, row.owner)).collect();
        Answer { from: self.me, to, owners, revision }
    }

    /// Takes over all that another shard knows, after it has admitted this cluster. After the last
    /// answer, this shard serves its keyspaces.
    ///
    /// Returns what happens to the records of each keyspace whose row has changed.
    ///
    /// # Errors
    /// If the answer is meant for an earlier cluster of this shard, or if its sender lost its data
    /// since.
    pub(crate) fn hear(
        &mut self,
        answer: &Answer,
        revision: &mut u64,
    ) -> Result<Vec<(Partition, Records)>, Refusal> {
        let Answer { from, to, ref owners, revision: theirs } = *answer;
        if to != self.me.cluster || !self.unheard.contains(&from.shard) {
            return Err(Refusal::NotAwaited);
        }
        self.check_not_replaced(from)?;
        if self.clusters.contains_key(&from.shard) {
            self.check(from)?;
        }
        self.clusters.insert(from.shard, from.cluster);
        self.unheard.remove(&from.shard);
        *revision = theirs.max(*revision);
        Ok(self.take_over_all(owners))
    }

    /// The rows of a keyspace.
    pub(crate) fn parts(&self, keyspace: u32) -> impl Iterator<Item = Partition> {
        let all = Partition::whole(keyspace)..=Partition { keyspace, part: Some(u8::MAX) };
        self.rows.range(all).map(|(part, _)| *part)
    }

    /// Gives each of these partitions the row and the copy of the whole keyspace, if there are any.
    fn split(&mut self, keyspace: u32, parts: impl Iterator<Item = Partition> + Clone) {
        let whole = Partition::whole(keyspace);
        if let Some(row) = self.rows.remove(&whole) {
            self.rows.extend(parts.clone().map(|part| (part, row.clone())));
        }
        if let Some(copy) = self.copies.remove(&whole) {
            self.copies.extend(parts.map(|part| (part, copy.clone())));
        }
    }

    /// Refuses a partition of a keyspace that is not spread here, and the whole of one that is.
    fn check_form(&self, part: Partition) -> Result<(), Refusal> {
        let fits = self.is_spread(part.keyspace) == part.part.is_some();
        if fits { Ok(()) } else { Err(Refusal::OtherForm) }
    }

    fn check_served(&self, part: Partition) -> Result<(), Refusal> {
        match self.access(part) {
            Access::Here => Ok(()),
            Access::Frozen => Err(Refusal::Frozen),
            Access::At(_) | Access::Unknown => Err(Refusal::NotOwned),
            Access::Closed => Err(Refusal::Closed),
        }
    }

    fn has(&self, part: Partition) -> bool {
        self.rows.get(&part).is_some_and(|row| row.owner.shard == self.me.shard)
    }

    fn has_complete_copy(&self, part: Partition, freeze: u64) -> bool {
        self.copies.get(&part).is_some_and(|copy| copy.complete == Some(freeze))
    }

    /// Refuses a sender that is not the present cluster of its shard.
    fn check(&self, sender: Sender) -> Result<(), Refusal> {
        self.check_not_replaced(sender)?;
        let known = self.clusters.get(&sender.shard).copied();
        if known == Some(sender.cluster) { Ok(()) } else { Err(Refusal::OtherCluster(known)) }
    }

    fn check_not_replaced(&self, sender: Sender) -> Result<(), Refusal> {
        if self.replaced.contains(&sender.cluster) { Err(Refusal::Replaced) } else { Ok(()) }
    }

    /// Takes over another shard's rows. If only one of the two tables has a keyspace spread, the
    /// whole row stands for each partition.
    fn take_over_all(&mut self, owners: &[(Partition, Owner)]) -> Vec<(Partition, Records)> {
        let mut news = Vec::new();
        for &(told, owner) in owners {
            let keyspace = told.keyspace;
            if told.part.is_some() {
                let all = owners.iter().map(|(part, _)| *part);
                self.split(keyspace, all.filter(|part| part.keyspace == keyspace));
            }
            let is_about_all = told.part.is_none() && self.is_spread(keyspace);
            let parts = if is_about_all { self.parts(keyspace).collect() } else { vec![told] };
            for part in parts {
                news.extend(self.take_over(part, owner).map(|records| (part, records)));
            }
        }
        news
    }

    /// Takes over one row; `None` unless its number is higher than the known one.
    fn take_over(&mut self, part: Partition, owner: Owner) -> Option<Records> {
        if self.rows.get(&part).is_some_and(|row| row.owner.number >= owner.number) {
            return None;
        }
        let (had, has) = (self.has(part), owner.shard == self.me.shard);
        self.rows.insert(part, Row { owner, freeze: None });
        if had == has {
            return Some(Records::Keep);
        }
        // A survivor may lack the decision and still have the complete copy, while the source has
        // dropped its records. If the shard froze the keyspace since, it stayed, with a later
        // number.
        let copied = self.copies.remove(&part).and_then(|copy| copy.complete);
        let adopts = has
            && copied.is_some_and(|freeze| {
                freeze == owner.number.freeze || owner.number.stayed && freeze < owner.number.freeze
            });
        Some(if adopts { Records::Adopt } else { Records::Drop })
    }
}
