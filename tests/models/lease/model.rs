//! One node that leads and grants leases, its followers, and the messages about leases.
//!
//! Raft is reduced to the cases that are worst for a lease:
//! - **Logs** are prefixes of the leader's. An acknowledgement arrives at once, because a late one
//!   only holds back more. It is released at any later time, or never.
//! - **An entry** is committed as soon as Raft has seen a quorum. The leader's view lags: it knows
//!   only that the first entry of its term is committed, and sees any membership of its log.
//! - **A heartbeat** takes no time. That gives the shortest promise and the longest leader lease.
//! - **A rival** collects its votes in one step, and commits a write that no holder receives. The
//!   old leader continues unless it has voted.
//! - **Messages** about leases arrive at any time, in any order, or never.
//! - **Clocks** gain 100 ms in each tick, or 90 ms if they are slow. Leases and promises last whole
//!   ticks of a fast clock, so a margin that is too small lets a slow clock use one more tick.
//! - **Reads** are not part of the world. One begins in every state, and is answered from every
//!   applied state that the rules allow.

use std::{collections::BTreeSet, time::Duration};

use stateright::{Model, Property};

use super::{
    bugs::Bug,
    rules::{Grants, Holder, Leading, Lease, Sequence, Time},
};

pub(crate) const STALE: &str = "a local read includes every write committed before it began";

pub(crate) const LEADER: usize = 0;
pub(crate) const TICK: Duration = Duration::from_millis(100);
/// How long a voter's promise lasts, and how long a restarted node neither votes nor stands.
pub(crate) const PROMISE: Duration = Duration::from_millis(200);
const FIRST_TERM: u64 = 2;
/// The term of the last entry of a diverged log.
const DIVERGED_TERM: u64 = FIRST_TERM - 1;
/// The index of that entry.
const DIVERGED_INDEX: u64 = 9;

/// One bit for each node. The leader's is the lowest.
pub(crate) type Nodes = u8;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Entry {
    /// Writes the key that is read.
    Write,
    Unrelated,
    Voters(Nodes),
    Joint(Nodes, Nodes),
}

/// What to explore.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Leases {
    pub(crate) bug: Option<Bug>,
    pub(crate) nodes: usize,
    /// The first membership.
    pub(crate) voters: Nodes,
    /// The entries that the leader appends.
    pub(crate) entries: &'static [Entry],
    /// The nodes that ask for leases.
    pub(crate) holders: Nodes,
    pub(crate) asks: u8,
    pub(crate) returns: u8,
    /// The limits on the length of a lease, in ticks. Each grant has one of them.
    pub(crate) longest: &'static [u8],
    pub(crate) ticks: u8,
    /// Whether any set of clocks can be slow.
    pub(crate) drift: bool,
    /// The nodes that can restart, once each.
    pub(crate) restarts: Nodes,
    /// How often the leader can be elected again.
    pub(crate) reelections: u64,
    /// Whether another node can be elected. If not, the leader's own lease never ends.
    pub(crate) rival: bool,
    pub(crate) transfer: bool,
    /// Whether the holders begin with entries of an earlier term, which the leader has dropped.
    pub(crate) diverged: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Node {
    /// The last entry that it shares with the leader.
    pub(crate) has: u8,
    diverged: bool,
    /// Its last acknowledgement that Raft has seen in this term.
    pub(crate) matched: u8,
    /// The tick of its last answer to a heartbeat in this term.
    answered: Option<u8>,
    /// The term and tick of its last promise.
    promised: Option<(u64, u8)>,
    /// The tick of its restart.
    restarted: Option<u8>,
    pub(crate) holder: Holder,
    /// Its last message about a lease.
    pub(crate) latest: Sequence,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Message {
    Ask(usize, Sequence),
    Answer(usize, Sequence, Lease),
    Return(usize, Sequence),
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct World {
    tick: u8,
    slow: Nodes,
    pub(crate) nodes: Vec<Node>,
    /// The leader's entries with their terms. The first one has index 0.
    log: Vec<(u64, Entry)>,
    committed: u8,
    pub(crate) term: u64,
    leads: bool,
    pub(crate) grants: Grants,
    /// The last term for which [`Grants::end_below`] has succeeded.
    ended_below: u64,
    /// The last term whose promises a transfer has released.
    transferred: u64,
    /// The rival that was elected.
    rival: Option<usize>,
    /// The nodes that have voted for it.
    deserted: Nodes,
    messages: BTreeSet<Message>,
    asks: u8,
    returns: u8,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Action {
    Tick,
    Append,
    /// A follower stores its next entry, and acknowledges it.
    Replicate(usize),
    /// Raft sees a follower's acknowledgement of this index.
    Release(usize, u8),
    /// The acknowledgement of a diverged log arrives.
    AcknowledgeLate(usize),
    Heartbeat(usize),
    Ask(usize),
    GiveBack(usize),
    /// A request arrives. The leader sees the membership at `view`.
    Grant {
        node: usize,
        sequence: Sequence,
        view: u8,
        longest: u8,
    },
    Accept(usize, Sequence, Lease),
    TakeBack(usize, Sequence),
    Restart(usize),
    /// The leader prepares a vote or a transfer.
    EndLeases,
    Transfer,
    /// The leader steps down if it still leads, and wins the next term.
    Reelect,
    /// A rival, and its voters.
    Elect(usize, Nodes),
}

fn contains(nodes: Nodes, node: usize) -> bool {
    nodes >> node & 1 == 1
}

impl Entry {
    pub(crate) fn is_membership(self) -> bool {
        matches!(self, Self::Voters(_) | Self::Joint(..))
    }

    fn halves(self) -> [Nodes; 2] {
        match self {
            Self::Voters(voters) => [voters; 2],
            Self::Joint(old, new) => [old, new],
            Self::Write | Self::Unrelated => unreachable!("not a membership"),
        }
    }
}

impl World {
    /// What a node's clock shows in a tick.
    fn clock(&self, node: usize, tick: u8) -> Time {
        let rate = if contains(self.slow, node) { TICK * 9 / 10 } else { TICK };
        rate * tick.into()
    }

    pub(crate) fn now(&self, node: usize) -> Time {
        self.clock(node, self.tick)
    }

    fn last(&self) -> u8 {
        self.log.len() as u8 - 1
    }

    fn at(&self, index: u8) -> (u64, Entry) {
        self.log[usize::from(index)]
    }

    /// The last entry of a kind up to `index`, or 0.
    fn find(&self, index: u8, kind: impl Fn(Entry) -> bool) -> u8 {
        (0..=index).rfind(|index| kind(self.at(*index).1)).unwrap_or(0)
    }

    /// The index of the membership that counts at `index`.
    pub(crate) fn membership(&self, index: u8) -> u8 {
        self.find(index, Entry::is_membership)
    }

    fn those(&self, test: impl Fn(usize, &Node) -> bool) -> Nodes {
        let nodes = self.nodes.iter().enumerate();
        nodes.map(|(id, node)| Nodes::from(test(id, node)) << id).sum()
    }

    /// Whether `nodes` are a quorum of the membership that counts at `index`.
    fn is_quorum(&self, index: u8, nodes: Nodes) -> bool {
        let halves = self.at(self.membership(index)).1.halves();
        halves.iter().all(|voters| 2 * (voters & nodes).count_ones() > voters.count_ones())
    }

    fn commit(&mut self) {
        for index in self.committed + 1..=self.last() {
            let nodes = self.those(|id, node| id == LEADER || node.matched >= index);
            if self.at(index).0 == self.term && self.is_quorum(self.last(), nodes) {
                self.committed = index;
            }
        }
    }

    /// When the leader sent the last heartbeat that a quorum of the membership at `index` answered.
    pub(crate) fn confirmed(&self, index: u8) -> Option<Time> {
        let since = |tick| self.those(|id, node| id == LEADER || node.answered >= Some(tick));
        let tick = (0..=self.tick).rfind(|tick| self.is_quorum(index, since(*tick)))?;
        Some(self.clock(LEADER, tick))
    }

    /// Whether a promise that a node made in this tick still binds it.
    fn binds(&self, node: usize, tick: u8) -> bool {
        self.now(node) < self.clock(node, tick) + PROMISE
    }

    fn has_just_started(&self, node: usize) -> bool {
        self.nodes[node].restarted.is_some_and(|tick| self.binds(node, tick))
    }
}

impl Leases {
    pub(crate) fn has(&self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    fn next_entry(&self, world: &World) -> Option<Entry> {
        let blanks = (world.term - FIRST_TERM) as usize + 1;
        self.entries.get(usize::from(world.last()) - blanks).copied()
    }

    fn leading(&self, world: &World, asker: usize, view: u8) -> Option<Leading> {
        let first = (0..=world.last()).find(|index| world.at(*index).0 == world.term)?;
        if world.committed < first && !self.has(Bug::GrantsBeforeCommit) {
            return None;
        }
        // The leader's lease may come from the membership in its view, or from that in its log.
        let sent = world.confirmed(view).max(world.confirmed(world.last()));
        let until = sent.map_or(Time::ZERO, |sent| sent + PROMISE * 9 / 10);
        let [old, new] = world.at(view).1.halves();
        Some(Leading {
            term: world.term,
            until: if self.rival { until } else { Time::MAX },
            committed: if world.committed < first { 0 } else { first.into() },
            membership: view.into(),
            is_joint: old != new,
            asker_votes: contains(old | new, asker),
        })
    }

    fn may_vote(&self, world: &World, node: usize) -> bool {
        if node == LEADER {
            return (world.ended_below > world.term || self.has(Bug::VotesWithLeases))
                && (!world.has_just_started(node) || self.has(Bug::RestartedLeaderVotes));
        }
        let is_released = |term| {
            term <= world.transferred || (world.transferred > 0 && self.has(Bug::LateTransfer))
        };
        let promise = world.nodes[node].promised;
        promise.is_none_or(|(term, tick)| is_released(term) || !world.binds(node, tick))
            && (!world.has_just_started(node) || self.has(Bug::RestartedFollowerVotes))
    }

    fn elections(&self, world: &World, actions: &mut Vec<Action>) {
        // A restart can cost the leader the entries that are not committed.
        let has = |id: usize| if id == LEADER { world.committed } else { world.nodes[id].has };
        let free = world.those(|id, _| self.may_vote(world, id));
        for rival in 1..self.nodes {
            let willing = free & world.those(|id, _| has(id) <= has(rival));
            let wins = |voters| contains(voters, rival) && world.is_quorum(has(rival), voters);
            let sets = (1..=willing).filter(|voters| voters & !willing == 0 && wins(*voters));
            // A further voter only takes a follower from the old leader.
            let is_minimal = |voters: &Nodes| {
                (0..self.nodes).all(|id| !contains(*voters, id) || !wins(voters ^ (1 << id)))
            };
            actions.extend(sets.filter(is_minimal).map(|voters| Action::Elect(rival, voters)));
        }
    }

    fn apply(&self, world: &mut World, action: Action) -> Option<()> {
        match action {
            Action::Tick => world.tick += 1,
            Action::Append => {
                let entry = self.next_entry(world)?;
                let may_change = world.membership(world.last()) <= world.committed
                    && world.at(world.committed).0 == world.term;
                (may_change || !entry.is_membership()).then_some(())?;
                world.log.push((world.term, entry));
                world.commit();
            }
            Action::Replicate(id) => {
                let node = &mut world.nodes[id];
                (node.has, node.diverged) = (node.has + 1, false);
                world.grants.acknowledge(world.term, id as u64, node.has.into());
            }
            Action::Release(id, index) => {
                self.release(world, index).ok()?;
                world.nodes[id].matched = index;
                world.commit();
            }
            Action::AcknowledgeLate(id) => {
                let term =
                    if self.has(Bug::OldAcknowledgement) { world.term } else { DIVERGED_TERM };
                world.grants.acknowledge(term, id as u64, DIVERGED_INDEX);
            }
            Action::Heartbeat(id) => {
                world.nodes[id].answered = Some(world.tick);
                world.nodes[id].promised = Some((world.term, world.tick));
            }
            Action::Ask(id) => {
                let (now, node) = (world.now(id), &mut world.nodes[id]);
                node.latest = node.holder.ask(now);
                world.messages.insert(Message::Ask(id, node.latest));
                world.asks += 1;
            }
            Action::GiveBack(id) => {
                let node = &mut world.nodes[id];
                node.latest = self.give_back(&mut node.holder);
                world.messages.insert(Message::Return(id, node.latest));
                world.returns += 1;
            }
            Action::Grant { node, sequence, view, longest } => {
                let leading = self.leading(world, node, view)?;
                let lease = self.grant(world, (node as u64, sequence), leading, longest)?;
                world.messages.remove(&Message::Ask(node, sequence));
                world.messages.insert(Message::Answer(node, sequence, lease));
            }
            Action::Accept(id, sequence, lease) => {
                world.messages.remove(&Message::Answer(id, sequence, lease));
                self.accept(world.now(id), &mut world.nodes[id], sequence, lease);
            }
            Action::TakeBack(id, sequence) => {
                world.messages.remove(&Message::Return(id, sequence));
                self.take_back(world, id, sequence);
            }
            Action::Restart(LEADER) => {
                (world.grants, world.ended_below) = (Grants::default(), 0);
                world.leads &= self.has(Bug::RestartedLeaderLeads);
                world.nodes[LEADER].restarted = Some(world.tick);
            }
            Action::Restart(id) => {
                let node = &mut world.nodes[id];
                (node.promised, node.restarted) = (None, Some(world.tick));
                self.restart(node);
            }
            Action::EndLeases => {
                if self.end_below(world, world.term + 1).is_ok() {
                    world.ended_below = world.term + 1;
                }
            }
            Action::Transfer => {
                (world.ended_below > world.term || self.has(Bug::TransfersWithLeases))
                    .then_some(())?;
                world.transferred = world.term;
            }
            Action::Reelect => {
                (!world.has_just_started(LEADER) || self.has(Bug::RestartedLeaderStands))
                    .then_some(())?;
                (world.term, world.leads) = (world.term + 1, true);
                if self.has(Bug::NewTermForgetsLeases) {
                    world.grants = Grants::default();
                }
                world.nodes.iter_mut().for_each(|node| (node.matched, node.answered) = (0, None));
                world.log.push((world.term, Entry::Unrelated));
                world.commit();
            }
            Action::Elect(rival, voters) => {
                (world.rival, world.deserted) = (Some(rival), voters);
                world.leads &= !contains(voters, LEADER);
            }
        }
        Some(())
    }

    /// The applied states that can answer a read which begins now, each as the last entry that it
    /// has from the leader's log. Entries that are committed later only make an answer newer.
    fn answers<'a>(&'a self, world: &'a World, id: usize) -> impl Iterator<Item = u8> + 'a {
        let node = &world.nodes[id];
        let last = if node.diverged {
            (DIVERGED_TERM, DIVERGED_INDEX)
        } else {
            (world.at(node.has).0, node.has.into())
        };
        // The log of a rival ends with an entry of its own term.
        let lease = self.valid(world, id, last).filter(|_| world.rival != Some(id));
        lease.into_iter().flat_map(move |lease| {
            let awaited = world.find(node.has, |entry| self.waits_for(entry));
            let applied = match world.rival.map(|rival| world.nodes[rival].has) {
                // The rival's unrelated entries can replace the awaited one.
                Some(kept) => awaited.min(kept)..=kept,
                None => awaited..=world.committed,
            };
            applied.filter(move |index| self.is_valid_in(&lease, world.membership(*index)))
        })
    }

    /// Whether a holder can answer a read from an applied state that passes `test`.
    fn can_answer(&self, world: &World, test: impl Fn(&Node, u8) -> bool) -> bool {
        let mut holders = (1..self.nodes).filter(|id| contains(self.holders, *id));
        holders.any(|id| self.answers(world, id).any(|applied| test(&world.nodes[id], applied)))
    }

    fn reads_are_new(&self, world: &World) -> bool {
        let written = world.find(world.committed, |entry| entry == Entry::Write);
        !self.can_answer(world, |_, applied| world.rival.is_some() || applied < written)
    }
}

impl Model for Leases {
    type State = World;
    type Action = Action;

    fn init_states(&self) -> Vec<World> {
        let mut grants = Grants::default();
        let node = |id| {
            let diverged = self.diverged && contains(self.holders, id);
            let has = u8::from(!diverged);
            if diverged {
                grants.acknowledge(DIVERGED_TERM, id as u64, DIVERGED_INDEX);
            }
            Node {
                has,
                diverged,
                matched: has,
                answered: None,
                promised: None,
                restarted: None,
                holder: Holder::new(0),
                latest: Sequence::default(),
            }
        };
        let nodes: Vec<_> = (0..self.nodes).map(node).collect();
        for (id, _) in nodes.iter().enumerate().skip(1).filter(|(_, node)| !node.diverged) {
            grants.acknowledge(FIRST_TERM, id as u64, 1);
        }
        grants.release(Time::ZERO, FIRST_TERM, 1).expect("there is no lease");
        let world = World {
            tick: 0,
            slow: 0,
            nodes,
            log: vec![(0, Entry::Voters(self.voters)), (FIRST_TERM, Entry::Unrelated)],
            committed: 1,
            term: FIRST_TERM,
            leads: true,
            grants,
            ended_below: 0,
            transferred: 0,
            rival: None,
            deserted: 0,
            messages: BTreeSet::new(),
            asks: 0,
            returns: 0,
        };
        // If all clocks are slow, none drifts.
        let sets = if self.drift { (1 << self.nodes) - 1 } else { 1 };
        (0..sets).map(|slow| World { slow, ..world.clone() }).collect()
    }

    fn actions(&self, world: &World, actions: &mut Vec<Action>) {
        let mut offer = |action, possible: bool| actions.extend(possible.then_some(action));
        let contested = self.rival && world.rival.is_none();
        let has_terms = world.term < FIRST_TERM + self.reelections;
        offer(Action::Tick, world.tick < self.ticks);
        offer(Action::Append, world.leads && world.rival.is_none());
        offer(Action::EndLeases, contested && world.ended_below <= world.term);
        offer(Action::Transfer, contested && self.transfer && world.leads);
        offer(Action::Reelect, has_terms && world.rival.is_none());
        for (id, node) in world.nodes.iter().enumerate() {
            offer(Action::Restart(id), contains(self.restarts, id) && node.restarted.is_none());
            if contains(self.holders, id) {
                offer(Action::Ask(id), world.asks < self.asks);
                offer(Action::GiveBack(id), world.returns < self.returns && world.asks > 0);
                offer(Action::AcknowledgeLate(id), self.diverged);
            }
            if id == LEADER {
                continue;
            }
            let follows = !contains(world.deserted, id);
            offer(Action::Replicate(id), follows && node.has < world.last());
            offer(Action::Heartbeat(id), follows && world.leads && self.rival);
            for index in node.matched + 1..=node.has {
                offer(Action::Release(id, index), world.leads && world.at(index).0 == world.term);
            }
        }
        for message in &world.messages {
            match *message {
                Message::Ask(node, sequence) => {
                    for view in (0..=world.last()).filter(|at| world.at(*at).1.is_membership()) {
                        for &longest in self.longest {
                            offer(Action::Grant { node, sequence, view, longest }, world.leads);
                        }
                    }
                }
                Message::Answer(id, sequence, lease) => {
                    offer(Action::Accept(id, sequence, lease), true);
                }
                Message::Return(id, sequence) => offer(Action::TakeBack(id, sequence), true),
            }
        }
        if contested {
            self.elections(world, actions);
        }
    }

    fn next_state(&self, world: &World, action: Action) -> Option<World> {
        let mut next = world.clone();
        self.apply(&mut next, action).map(|()| next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut all = vec![Property::always(STALE, Self::reads_are_new)];
        if self.bug.is_some() {
            return all;
        }
        all.push(Property::sometimes("a read is local", |model: &Self, world| {
            model.can_answer(world, |node, applied| applied <= node.has)
        }));
        if self.entries.contains(&Entry::Unrelated) {
            all.push(Property::sometimes("a read passes an entry", |model: &Self, world| {
                model.can_answer(world, |node, _| node.has > world.committed)
            }));
        }
        if self.entries.contains(&Entry::Write) {
            all.push(Property::sometimes("all is committed", |model: &Self, world: &World| {
                model.next_entry(world).is_none() && world.committed == world.last()
            }));
        }
        if self.reelections > 0 {
            all.push(Property::sometimes("a later term has leases", |model: &Self, world| {
                model.can_answer(world, |node, _| world.at(node.has).0 > FIRST_TERM)
            }));
        }
        if self.rival {
            all.push(Property::sometimes("a rival follows a lease", |_, world: &World| {
                let is_answer = |message: &Message| matches!(message, Message::Answer(..));
                world.rival.is_some() && world.messages.iter().any(is_answer)
            }));
        }
        all
    }
}
