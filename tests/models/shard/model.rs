//! Shards, one keyspace that moves between them, and every message that was ever sent.
//!
//! The model allows at least everything that can really happen:
//! - **Drivers** are not part of the world. Each step of a move can happen at any time or never. So
//!   a driver can stop anywhere, and several can act at once.
//! - **Messages** stay in the world for ever. Each can arrive at any time, in any order, repeatedly
//!   or never. A deposed leader with an old view of its shard can say no more than that.
//! - **A shard** can lose its data. It is then recovered from any earlier state, or founded again.
//!   That state may include a step that was never committed: see [`Uncommitted`].
//! - **A lost cluster** can come back at any time, and claim to replace its successor.
//! - **Clients** write and delete keys, and read them from any shard at any time.
//! - **Records** can be divided on any shard at any time, even during a move.

use std::{collections::BTreeSet, ops::Range};

use stateright::{Model, Property};

use super::{
    bugs::Bug,
    heal,
    judge::Promise,
    rules::{Access, Answer, Chunk, Claim, LOST_REVISIONS, News, Partition, Proposal, Sender},
    shard_state::{KEYS, Shard, Values, WHOLE, cluster, covers, id, index},
};

pub(crate) const TWO_OWNERS: &str = "never two shards that serve a key";
pub(crate) const LOST: &str = "acknowledged writes are never lost";
pub(crate) const OLD: &str = "linearizable reads never return an old value";
pub(crate) const TWICE: &str = "a repeated write is never applied twice";
pub(crate) const FELL: &str = "versions never fall";
pub(crate) const REVERTED: &str = "a replaced cluster is never admitted again";
pub(crate) const STUCK: &str = "a key can always be served, and moved, again";

/// What may happen to the keyspace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Keyspace {
    /// It moves as a whole. It has one key.
    Ordinary,
    /// It moves as a whole, is spread, and then its partitions move.
    Spreading,
    /// Only its partitions move. A shard that is founded has its row from the start.
    Default,
}

/// What to explore.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Moves {
    pub(crate) bug: Option<Bug>,
    pub(crate) keyspace: Keyspace,
    pub(crate) shards: usize,
    pub(crate) writes: u8,
    /// The number of freezes.
    pub(crate) freezes: usize,
    /// The number of times that a leader begins to copy.
    pub(crate) runs: usize,
    /// The number of chunks in each run.
    pub(crate) chunks: usize,
    /// The shards that can lose their data, in this order.
    pub(crate) losses: &'static [usize],
    /// This shard begins at a far higher revision than the others.
    pub(crate) far: Option<usize>,
    /// Checks only this property.
    pub(crate) only: Option<&'static str>,
}

/// A leader that copies the keyspace, or a partition.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Run {
    source: Sender,
    part: Partition,
    /// The records after each chunk. The last one after a freeze has its number, and the outcomes.
    views: Vec<(Values, Option<(u64, u8)>)>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct World {
    pub(crate) shards: Vec<Shard>,
    writes: u8,
    pub(crate) promises: [Promise; KEYS],
    runs: Vec<Run>,
    proposals: BTreeSet<Proposal>,
    /// The freezes so far. A spread can give one of them several proposals.
    freezes: usize,
    news: BTreeSet<News>,
    claims: BTreeSet<(usize, Claim)>,
    answers: BTreeSet<Answer>,
    /// An earlier state of the shard that can lose its data next.
    survivor: Option<Shard>,
    losses: usize,
    /// Whether a shard has admitted a cluster that it had replaced.
    has_reverted: bool,
}

/// A step that one node appends, and that is never committed.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Uncommitted {
    Decision(Proposal),
    /// The records are divided, and the keyspace is spread.
    Spread,
    /// The records are divided, and the shard learns of a spread.
    News(News),
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Action {
    /// Shard and key.
    Write(usize, usize),
    /// A leader begins to copy.
    Begin(usize, Partition),
    /// That leader looks at the records again.
    View(usize),
    /// A chunk arrives: shard, run, index.
    Copy(usize, usize, usize),
    /// The shard drops its copy.
    Drop(usize, Partition),
    /// Source and target.
    Freeze(usize, usize, Partition),
    Decide(usize, Proposal),
    Learn(usize, News),
    /// The source ends a freeze by itself. Only some planted bugs do that.
    Thaw(usize, Partition),
    Divide(usize),
    Spread(usize),
    /// A node falls behind.
    Lag(Option<Uncommitted>),
    /// That node alone survives.
    Recover,
    /// No node survives.
    FoundAgain,
    /// The first shard, which is new, reports to the second one.
    Claim(usize, usize),
    Admit(usize, Claim),
    /// A lost cluster that this shard once knew runs again, and reports to it.
    Return(usize, Sender),
    Hear(usize, Answer),
}

impl World {
    fn new(model: &Moves) -> Self {
        // A keyspace is spread with its data.
        let value = if model.spreads() { u8::MAX } else { 0 };
        let shards = (0..model.shards).map(|number| {
            let mut shard = Shard::found(Sender { shard: id(number), cluster: cluster(number, 0) });
            let others = (0..model.shards).filter(|other| *other != number);
            shard.table.clusters = others.map(|other| (id(other), cluster(other, 0))).collect();
            shard.list();
            shard.revision = model.first_revision(number);
            shard.values = [if number == 0 { value } else { 0 }; KEYS];
            shard
        });
        Self {
            shards: shards.collect(),
            writes: 0,
            promises: std::array::from_fn(|_| Promise::new(value)),
            runs: Vec::new(),
            proposals: BTreeSet::new(),
            freezes: 0,
            news: BTreeSet::new(),
            claims: BTreeSet::new(),
            answers: BTreeSet::new(),
            survivor: None,
            losses: 0,
            has_reverted: false,
        }
    }

    /// The rows of a shard have changed. Others can hear of it from now on.
    fn tell(&mut self, shard: usize) {
        let shard = &self.shards[shard];
        self.news.extend(shard.news());
        self.proposals.extend(shard.parts().into_iter().filter_map(|part| shard.proposal(part)));
    }

    /// The clusters that the present cluster of a shard has admitted so far.
    fn once_admitted(&self, model: &Moves, shard: usize) -> impl Iterator<Item = Sender> {
        let me = self.shards[shard].table.me;
        let is_known = move |other: &usize| *other != shard && me.cluster == cluster(shard, 0);
        let first = (0..model.shards).filter(is_known).map(|other| cluster(other, 0));
        let later = self.answers.iter().filter(move |answer| answer.from == me);
        let all = first.chain(later.map(|answer| answer.to));
        all.map(|cluster| Sender { shard: cluster[0].into(), cluster })
    }

    /// A shard begins a new life in this state.
    fn lose(&mut self, model: &Moves, mut state: Shard) {
        let shard = model.losses[self.losses];
        self.losses += 1;
        for key in model.keys() {
            // If the shard is lost again, only messages may know its last decision.
            let told = self.news.iter().flat_map(|news| &news.owners);
            let told = told.filter(|(part, _)| covers(*part, key)).map(|(_, owner)| *owner);
            let rows = self.shards.iter().filter_map(|shard| shard.owner(key));
            self.promises[key].weaken(&state, key, &told.chain(rows).collect::<Vec<_>>());
        }
        let others = (0..model.shards).filter(|other| *other != shard).map(id).collect();
        let others = if model.bug == Some(Bug::ServesAtOnce) { BTreeSet::new() } else { others };
        state.table = state.table.recover(cluster(shard, self.losses), others);
        if model.bug != Some(Bug::SurvivorSkipsNothing) {
            state.revision += LOST_REVISIONS;
        }
        self.shards[shard] = state;
        self.survivor = None;
    }
}

impl Moves {
    pub(crate) fn spreads(&self) -> bool {
        self.keyspace != Keyspace::Ordinary
    }

    pub(crate) fn keys(&self) -> Range<usize> {
        0..if self.spreads() { KEYS } else { 1 }
    }

    pub(crate) fn may_move(&self, part: Partition) -> bool {
        self.keyspace != Keyspace::Default || part != WHOLE
    }

    fn first_revision(&self, shard: usize) -> u64 {
        if self.far == Some(shard) { 2 * LOST_REVISIONS } else { 0 }
    }

    fn write(&self, world: &mut World, shard: usize, key: usize) -> bool {
        if !self.writes_at(&world.shards[shard], key) {
            return false;
        }
        world.writes += 1;
        let state = &mut world.shards[shard];
        state.revision += 1;
        // Every second write deletes its key.
        state.values[key] = if world.writes % 2 == 1 { world.writes } else { 0 };
        state.outcomes |= 1 << world.writes;
        world.promises[key].acknowledge(state, key);
        true
    }

    /// A leader takes a view of the records, and sends what is new in it.
    fn view(&self, world: &mut World, run: usize) -> bool {
        let Run { source, part, views } = &mut world.runs[run];
        let shard = &world.shards[index(source.shard)];
        if shard.table.me != *source || !shard.has(*part) {
            return false;
        }
        let complete = shard.proposal(*part).map(|one| (one.freeze.number, shard.outcomes));
        let view = (shard.view(*part), complete);
        if views.last() == Some(&view) {
            return false;
        }
        views.push(view);
        true
    }

    fn copy(&self, world: &mut World, shard: usize, run: usize, index: usize) -> bool {
        let Run { part, ref views, .. } = world.runs[run];
        let (view, last) = views[index];
        let before = index.checked_sub(1).map_or([0; KEYS], |before| views[before].0);
        let complete = last.map(|(freeze, _)| freeze);
        let chunk = Chunk { part, run: run as u64, index: index as u64, complete };
        let state = &mut world.shards[shard];
        if !Bug::copy(self.bug, &mut state.table, chunk) {
            return false;
        }
        if index == 0 && self.bug != Some(Bug::CopyNotEmptied) {
            state.clear(part);
        }
        state.store(part, before, view);
        match (last, self.bug) {
            (None, _) | (_, Some(Bug::OutcomesStay)) => {}
            (Some((_, outcomes)), Some(Bug::OutcomesReplaced)) => state.outcomes = outcomes,
            (Some((_, outcomes)), _) => state.outcomes |= outcomes,
        }
        true
    }

    fn lag(&self, world: &mut World, step: Option<Uncommitted>) -> bool {
        let mut survivor = world.shards[self.losses[world.losses]].clone();
        let was_spread = survivor.is_spread();
        let lags = match step {
            None => true,
            Some(Uncommitted::Decision(proposal)) => Bug::decide(self.bug, &mut survivor, proposal),
            Some(Uncommitted::Spread) => {
                survivor.divide();
                Bug::spread(self.bug, &mut survivor)
            }
            Some(Uncommitted::News(news)) => {
                survivor.divide();
                Bug::learn(self.bug, &mut survivor, news) && survivor.is_spread() != was_spread
            }
        };
        world.survivor = Some(survivor);
        lags
    }

    /// Applies an action. Returns `false` if it changes nothing.
    fn apply(&self, world: &mut World, action: Action) -> bool {
        let (shard, changed) = match action {
            Action::Write(shard, key) => return self.write(world, shard, key),
            Action::Begin(shard, part) => {
                let source = world.shards[shard].table.me;
                world.runs.push(Run { source, part, views: Vec::new() });
                return self.view(world, world.runs.len() - 1);
            }
            Action::View(run) => return self.view(world, run),
            Action::Copy(shard, run, index) => return self.copy(world, shard, run, index),
            Action::Drop(shard, part) => {
                return Bug::drop_copy(self.bug, &mut world.shards[shard], part);
            }
            Action::Freeze(shard, target, part) => {
                // The target named its revision when the copy began.
                let (state, far) = (&mut world.shards[shard], self.first_revision(target));
                let frozen = Bug::freeze(self.bug, state, part, id(target), far);
                world.proposals.extend(state.proposal(part));
                world.freezes += 1;
                return frozen;
            }
            Action::Divide(shard) => return world.shards[shard].divide(),
            Action::Lag(step) => return self.lag(world, step),
            Action::Recover => {
                let Some(survivor) = world.survivor.take() else { return false };
                world.lose(self, survivor);
                return true;
            }
            Action::FoundAgain => {
                let mut shard = Shard::found(world.shards[self.losses[world.losses]].table.me);
                if self.keyspace == Keyspace::Default {
                    shard.list();
                }
                world.lose(self, shard);
                return true;
            }
            Action::Claim(shard, to) => {
                let (from, to_table) = (&world.shards[shard].table, &world.shards[to].table);
                let replaces = to_table.clusters.get(&id(shard)).copied();
                if replaces == Some(from.me.cluster) && !from.unheard.contains(&id(to)) {
                    return false;
                }
                let claim = Claim { from: from.me, replaces };
                return world.claims.insert((to, claim));
            }
            Action::Return(shard, from) => {
                let state = &mut world.shards[shard];
                let replaces = state.table.clusters.get(&from.shard).copied();
                world.has_reverted = replaces != Some(from.cluster)
                    && Bug::admit(self.bug, state, Claim { from, replaces });
                return world.has_reverted;
            }
            Action::Admit(shard, claim) => {
                let state = &mut world.shards[shard];
                return Bug::admit(self.bug, state, claim)
                    && world
                        .answers
                        .insert(state.table.answer(claim.from.cluster, state.revision));
            }
            Action::Decide(shard, proposal) => {
                (shard, Bug::decide(self.bug, &mut world.shards[shard], proposal))
            }
            Action::Learn(shard, news) => {
                (shard, Bug::learn(self.bug, &mut world.shards[shard], news))
            }
            Action::Thaw(shard, part) => {
                (shard, Bug::thaw(self.bug, &mut world.shards, shard, part))
            }
            Action::Spread(shard) => (shard, Bug::spread(self.bug, &mut world.shards[shard])),
            Action::Hear(shard, answer) => {
                (shard, Bug::hear(self.bug, &mut world.shards[shard], answer))
            }
        };
        if changed {
            world.tell(shard);
        }
        changed
    }

    fn actions_of(&self, world: &World, shard: usize, actions: &mut Vec<Action>) {
        let others = (0..self.shards).filter(|other| *other != shard);
        if world.writes < self.writes {
            actions.extend(self.keys().map(|key| Action::Write(shard, key)));
        }
        for part in world.shards[shard].parts().into_iter().filter(|part| self.may_move(*part)) {
            if world.runs.len() < self.runs {
                actions.push(Action::Begin(shard, part));
            }
            if world.freezes < self.freezes {
                actions.extend(others.clone().map(|target| Action::Freeze(shard, target, part)));
            }
            actions.extend([Action::Drop(shard, part), Action::Thaw(shard, part)]);
        }
        for (run, views) in world.runs.iter().enumerate() {
            actions.extend((0..views.views.len()).map(|index| Action::Copy(shard, run, index)));
        }
        actions.extend(world.proposals.iter().map(|one| Action::Decide(shard, *one)));
        actions.extend(world.news.iter().map(|news| Action::Learn(shard, news.clone())));
        if self.spreads() {
            actions.extend([Action::Divide(shard), Action::Spread(shard)]);
        }
        if world.losses > 0 {
            actions.extend(others.map(|to| Action::Claim(shard, to)));
            actions
                .extend(world.once_admitted(self, shard).map(|from| Action::Return(shard, from)));
            actions.extend(world.answers.iter().map(|one| Action::Hear(shard, one.clone())));
        }
    }
}

impl Model for Moves {
    type State = World;
    type Action = Action;

    fn init_states(&self) -> Vec<World> {
        vec![World::new(self)]
    }

    fn actions(&self, world: &World, actions: &mut Vec<Action>) {
        if world.has_reverted || !self.is_sound(world) {
            return;
        }
        (0..self.shards).for_each(|shard| self.actions_of(world, shard, actions));
        actions.extend(world.claims.iter().map(|(to, claim)| Action::Admit(*to, *claim)));
        let runs = world.runs.iter().enumerate();
        let runs = runs.filter(|(_, run)| run.views.len() < self.chunks);
        actions.extend(runs.map(|(run, _)| Action::View(run)));
        let Some(next) = self.losses.get(world.losses) else { return };
        // If all shards are lost at once, nobody knows that there was a keyspace.
        let mut others = world.shards.iter().filter(|shard| shard.table.me.shard != id(*next));
        if others.all(|shard| shard.table.unheard.is_empty()) {
            actions.extend([Action::Recover, Action::FoundAgain]);
        }
        if world.survivor.is_none() {
            let mut steps: Vec<_> =
                world.proposals.iter().copied().map(Uncommitted::Decision).collect();
            if self.spreads() {
                steps.push(Uncommitted::Spread);
                steps.extend(world.news.iter().cloned().map(Uncommitted::News));
            }
            actions.extend(steps.into_iter().map(Some).chain([None]).map(Action::Lag));
        }
    }

    fn next_state(&self, world: &World, action: Action) -> Option<World> {
        let mut next = world.clone();
        self.apply(&mut next, action).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut all = vec![
            Property::always(TWO_OWNERS, Self::has_one_owner),
            Property::always(LOST, Self::keeps_writes),
            Property::always(OLD, Self::reads_are_new),
            Property::always(TWICE, Self::knows_outcomes),
            Property::always(FELL, Self::versions_rise),
            Property::always(REVERTED, |_, world: &World| !world.has_reverted),
            Property::always(STUCK, heal::heals),
        ];
        if self.runs > 0 {
            all.push(Property::sometimes("a key leaves", |model: &Self, world: &World| {
                world.shards[1].access(0) == Access::Here && world.writes == model.writes
            }));
        }
        if self.freezes > 1 && self.runs > 1 {
            all.push(Property::sometimes("a key returns", |_, world: &World| {
                let number = world.shards[0].owner(0).map(|owner| owner.number);
                world.shards[0].access(0) == Access::Here
                    && number.is_some_and(|number| !number.stayed && number.freeze > 0)
            }));
        }
        if self.spreads() && self.runs > 0 {
            all.push(Property::sometimes("two shards serve the keyspace", |_, world: &World| {
                (0..KEYS).all(|key| world.shards[key].access(key) == Access::Here)
            }));
        }
        if !self.losses.is_empty() {
            all.push(Property::sometimes("a new cluster serves", |model: &Self, world: &World| {
                world.losses > 0 && world.shards[model.losses[0]].access(0) == Access::Here
            }));
        }
        all.retain(|property| self.only.is_none_or(|only| property.name == only));
        all
    }
}
