//! Planted bugs, one for each rule. A bug changes what the rules see, and never the rules.

use super::{
    rules::{
        Answer, Chunk, Claim, News, Number, Owner, Partition, Proposal, Records, Refusal, ShardId,
        Table,
    },
    shard_state::{KEYS, KEYSPACE, Shard, WHOLE, index},
};

/// A rule that does not hold.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Bug {
    /// A shard stores a copy over its own records.
    CopyOverOwned,
    /// A copy begins with what an earlier one left.
    CopyNotEmptied,
    /// A chunk can be missing.
    ChunkSkipped,
    /// Two leaders continue each other's copies.
    RunsMixed,
    /// The outcomes of writes stay at the source.
    OutcomesStay,
    /// A second driver freezes the keyspace again.
    FrozenTwice,
    /// A shard freezes what it no longer has.
    FrozenElsewhere,
    /// A freeze takes no new revision.
    OldNumber,
    /// A freeze does not respect the target's revision.
    BelowTarget,
    FrozenWrites,
    FrozenReads,
    /// Any shard decides a move.
    AnyoneDecides,
    /// A move is decided again.
    DecidedTwice,
    /// A target accepts the keyspace before it has all.
    IncompleteCopy,
    /// The target serves the keyspace at its own revision.
    TargetStaysBelow,
    /// The target answers whether it has the keyspace now.
    AnswersPresent,
    /// The source waits for some time only.
    DecidedByTime,
    /// A shard believes the last speaker.
    OlderNews,
    /// A move that was never committed outranks the committed refusal.
    MovedOutranksStayed,
    /// A new cluster serves at once.
    ServesAtOnce,
    /// Shards listen to a cluster that was replaced.
    OldClusterHeard,
    /// A recovered shard continues at the survivor's revision.
    SurvivorSkipsNothing,
    /// A shard founded again continues at the revision of the others.
    AdmissionSkipsNothing,
    /// A late claim brings a lost cluster back, at a feature level without tombstones.
    LateClaim,
    /// A shard forgets the clusters that it has replaced.
    ReplacedForgotten,
    /// A new cluster takes the answer to an earlier one.
    LateAnswer,
    /// A new cluster drops a copy before it has heard whose the keyspace is.
    CopyDroppedEarly,
    /// The owner spreads the keyspace before its records are divided.
    SpreadUndivided,
    /// A shard learns of a spread, and keeps undivided records.
    LearnedUndivided,
    /// A shard that learns of a spread forgets its copy of the whole keyspace.
    CopyNotSpread,
    /// News of the whole keyspace counts for partition 0 only.
    WholeIsFirst,
    /// The outcomes that a partition brings along replace those of the other one.
    OutcomesReplaced,
    /// A new shard 0 serves "default" before it has heard the others.
    DefaultNeverWaits,
}

type Owners = Vec<(Partition, Owner)>;

fn forget_numbers(table: &mut Table) {
    table.rows.values_mut().for_each(|row| row.owner.number = Number::default());
}

impl Bug {
    pub(crate) fn copy(bug: Option<Self>, table: &mut Table, mut chunk: Chunk) -> bool {
        let part = chunk.part;
        let row = table.rows.get(&part).cloned();
        if bug == Some(Self::CopyOverOwned) {
            table.rows.remove(&part);
        }
        if let Some(copy) = table.copies.get_mut(&part)
            && chunk.index > 0
        {
            if bug == Some(Self::ChunkSkipped) && chunk.run == copy.run {
                chunk.index = chunk.index.max(copy.chunks);
                copy.chunks = chunk.index;
            }
            if bug == Some(Self::RunsMixed) {
                copy.run = chunk.run;
            }
        }
        let stored = table.copy(&chunk).is_ok();
        table.rows.extend(row.map(|row| (part, row)));
        stored
    }

    pub(crate) fn drop_copy(bug: Option<Self>, shard: &mut Shard, part: Partition) -> bool {
        let dropped = match bug {
            Some(Self::CopyDroppedEarly) => shard.table.copies.remove(&part).is_some(),
            _ => shard.table.copies.contains_key(&part) && shard.table.drop_copy(part).is_ok(),
        };
        if dropped && bug != Some(Self::CopyNotEmptied) {
            shard.clear(part);
        }
        dropped
    }

    pub(crate) fn freeze(
        bug: Option<Self>,
        shard: &mut Shard,
        part: Partition,
        target: ShardId,
        target_revision: u64,
    ) -> bool {
        let (before, me) = (shard.revision, shard.table.me.shard);
        let owner = shard.row(part).map(|row| row.owner);
        let far = if bug == Some(Self::BelowTarget) { 0 } else { target_revision };
        shard.table.rows.entry(part).and_modify(|row| match bug {
            Some(Self::FrozenTwice) => row.freeze = None,
            Some(Self::FrozenElsewhere) => row.owner.shard = me,
            _ => {}
        });
        let frozen = shard.table.freeze(part, target, far, &mut shard.revision).is_ok();
        shard.table.rows.entry(part).and_modify(|row| {
            row.owner = owner.expect("there is a row");
            if let Some(freeze) = &mut row.freeze
                && bug == Some(Self::OldNumber)
            {
                (freeze.number, shard.revision) = (before, before);
            }
        });
        frozen
    }

    pub(crate) fn decide(bug: Option<Self>, shard: &mut Shard, mut proposal: Proposal) -> bool {
        let (me, table) = (shard.table.me.shard, &mut shard.table);
        match bug {
            Some(Self::AnyoneDecides) if proposal.source.shard != me => proposal.freeze.target = me,
            Some(Self::DecidedTwice) => forget_numbers(table),
            Some(Self::IncompleteCopy) => {
                let complete = Some(proposal.freeze.number);
                table.copies.entry(proposal.part).and_modify(|copy| copy.complete = complete);
            }
            Some(Self::OldClusterHeard) => {
                let known = table.clusters.get(&proposal.source.shard);
                proposal.source.cluster = known.copied().unwrap_or(proposal.source.cluster);
            }
            _ => {}
        }
        let before = shard.revision;
        let Ok(records) = table.decide(&proposal, &mut shard.revision) else { return false };
        if bug == Some(Self::TargetStaysBelow) {
            shard.revision = before;
        }
        shard.settle(proposal.part, records);
        true
    }

    pub(crate) fn spread(bug: Option<Self>, shard: &mut Shard) -> bool {
        (shard.divided || bug == Some(Self::SpreadUndivided))
            && shard.table.spread(KEYSPACE, KEYS as u8 - 1).is_ok()
    }

    pub(crate) fn learn(bug: Option<Self>, shard: &mut Shard, news: News) -> bool {
        let mut from = news.from;
        if bug == Some(Self::OldClusterHeard) {
            from.cluster = shard.table.clusters.get(&from.shard).copied().unwrap_or(from.cluster);
        }
        Self::take_over(bug, shard, news.owners, |shard, owners| {
            if bug == Some(Self::OlderNews) {
                forget_numbers(&mut shard.table);
            }
            shard.table.learn(&News { from, owners })
        })
    }

    pub(crate) fn hear(bug: Option<Self>, shard: &mut Shard, mut answer: Answer) -> bool {
        let table = &shard.table;
        match bug {
            Some(Self::LateAnswer) if table.me.shard != answer.from.shard => {
                answer.to = table.me.cluster;
            }
            Some(Self::OldClusterHeard) => {
                let known = table.clusters.get(&answer.from.shard);
                answer.from.cluster = known.copied().unwrap_or(answer.from.cluster);
            }
            _ => {}
        }
        Self::take_over(bug, shard, answer.owners.clone(), |shard, owners| {
            shard.table.hear(&Answer { owners, ..answer }, &mut shard.revision)
        })
    }

    /// Applies a step that takes over the rows of another shard. Returns whether that changed
    /// anything.
    fn take_over(
        bug: Option<Self>,
        shard: &mut Shard,
        mut owners: Owners,
        step: impl FnOnce(&mut Shard, Owners) -> Result<Vec<(Partition, Records)>, Refusal>,
    ) -> bool {
        let mut draft = shard.clone();
        let tells_of_a_spread = owners.iter().any(|(part, _)| *part != WHOLE);
        match bug {
            Some(Self::MovedOutranksStayed) => owners.retain(|(part, owner)| {
                draft.row(*part).is_none_or(|row| row.owner.number.freeze != owner.number.freeze)
            }),
            Some(Self::WholeIsFirst) if !tells_of_a_spread => {
                owners.iter_mut().for_each(|(part, _)| *part = draft.part(0));
            }
            Some(Self::CopyNotSpread) if tells_of_a_spread => {
                draft.table.copies.remove(&WHOLE);
            }
            _ => {}
        }
        let Ok(news) = step(&mut draft, owners) else { return false };
        if draft.is_spread() && !shard.is_spread() && !draft.divided {
            if !shard.table.holds(KEYSPACE) || !draft.table.holds(KEYSPACE) {
                draft.clear(WHOLE);
                draft.divided = true;
            } else if bug != Some(Self::LearnedUndivided) {
                return false;
            }
        }
        news.into_iter().for_each(|(part, records)| draft.settle(part, records));
        std::mem::replace(shard, draft) != *shard
    }

    /// Ends a freeze without the target's decision.
    pub(crate) fn thaw(
        bug: Option<Self>,
        shards: &mut [Shard],
        source: usize,
        part: Partition,
    ) -> bool {
        let Some(proposal) = shards[source].proposal(part) else { return false };
        let target = &shards[index(proposal.freeze.target)];
        let thaws = match bug {
            Some(Self::DecidedByTime) => true,
            Some(Self::AnswersPresent) => target.row(part).is_some_and(|row| {
                row.owner.shard != target.table.me.shard
                    && row.owner.number.freeze >= proposal.freeze.number
            }),
            _ => false,
        };
        if thaws {
            shards[source].table.rows.entry(part).and_modify(|row| {
                row.owner.number = Number { freeze: proposal.freeze.number, stayed: true };
                row.freeze = None;
            });
        }
        thaws
    }

    pub(crate) fn admit(bug: Option<Self>, shard: &mut Shard, mut claim: Claim) -> bool {
        if bug == Some(Self::LateClaim) {
            claim.replaces = shard.table.clusters.get(&claim.from.shard).copied();
        }
        let before = shard.revision;
        let admitted = shard.table.admit(&claim, &mut shard.revision).is_ok();
        if matches!(bug, Some(Self::LateClaim | Self::ReplacedForgotten)) {
            shard.table.replaced.clear();
        }
        if bug == Some(Self::AdmissionSkipsNothing) {
            shard.revision = before;
        }
        admitted
    }
}
