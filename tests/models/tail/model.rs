//! Two nodes that can lead, their logs and tails, and the requests of clients.
//!
//! Raft is reduced to its guarantees, and the other voters have no state:
//! - **An election** needs a log with all committed entries. The old leader continues, and appends
//!   entries, until the new leader reaches it.
//! - **Only the latest leader** commits entries, and gets a confirmation from a quorum.
//! - **A node applies** the committed entries of its log at once. A delay allows no other reply.
//! - **A batch** has one transaction, which arrives just before the copy. An earlier arrival only
//!   allows more replies. Its entry reaches any node that believes that it leads, at any time.
//! - **Replies** of batches that only read are not part of the world. The properties judge each
//!   state in which the rules allow one.
//!
//! A restart only ends batches and drops the tail, because a restarted leader needs a new term.

use stateright::{Model, Property};

pub(crate) const WRONG_INPUT: &str = "an applied batch has read the state just before its entry";
pub(crate) const DIRTY: &str = "a reply shows a committed state";
pub(crate) const STALE: &str = "a reply includes every write committed before its request";
const ONCE: &str = "a batch takes effect at most once, and before its reply";

const NODES: usize = 2;
const KEYS: usize = 2;

/// A rule that does not hold.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Bug {
    /// A node that leads again extends the tail of its earlier term.
    TailAcrossTerms,
    /// A batch copies the tail before the tail covers the whole log.
    TailLags,
    /// The entry of a batch takes effect in any term.
    EntryWithoutTerm,
    /// The entry of a batch takes effect although a key has another version.
    EntryWithoutReadSet,
    /// A batch that only reads does not wait for a quorum.
    NoQuorum,
    /// A batch that only reads does not wait until its index is applied.
    NotApplied,
    /// A batch that only reads is answered although its node has applied a later term.
    NoFinalCheck,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Request {
    /// A plain write of a key.
    Set(usize),
    /// A batch that reads the first key, and writes the second one.
    Update(usize, usize),
    /// A batch that reads all keys.
    Read,
}

/// The bounds of one exploration.
#[derive(Clone, Copy)]
pub(crate) struct Tails {
    pub(crate) bug: Option<Bug>,
    /// One for each client.
    pub(crate) requests: &'static [Request],
    pub(crate) terms: usize,
    /// Whether a new leader appends a blank entry before any batch runs.
    pub(crate) blanks: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Record {
    version: usize,
    /// The client that has written the key.
    value: Option<usize>,
}

/// The state machine.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Store {
    revision: usize,
    records: [Record; KEYS],
}

impl Store {
    fn values(self) -> [Option<usize>; KEYS] {
        self.records.map(|record| record.value)
    }
}

/// The state after the first `index` entries of the log that a leader has in `term`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Tail {
    term: usize,
    index: usize,
    store: Store,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Condition {
    term: usize,
    key: usize,
    /// The state machine compares only the version. The value is for the properties.
    found: Record,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Write {
    client: usize,
    key: usize,
    /// `None` for a plain write.
    condition: Option<Condition>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Entry {
    term: usize,
    /// `None` for a blank entry.
    write: Option<Write>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct Node {
    term: usize,
    /// Whether the node believes that it leads its term.
    leads: bool,
    log: Vec<Entry>,
    tail: Option<Tail>,
}

/// A batch that only reads, after its run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct ReadBatch {
    node: usize,
    copy: Tail,
    /// The commit index at the arrival of its transaction. Only the properties know it.
    arrival: usize,
    /// The commit index that a quorum has confirmed since, for whichever leader.
    read_index: Option<usize>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Client {
    Waiting,
    Reading(ReadBatch),
    /// Its batch has run, and no log has the entry yet.
    Proposing(Write),
    /// If the entry is lost, the outcome stays unknown.
    Proposed,
    /// The entry has come too late for its term. A retry would be a new request.
    Refused,
    Done,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct World {
    /// The latest term that has a leader.
    term: usize,
    committed: Vec<Entry>,
    nodes: [Node; NODES],
    clients: Vec<Client>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    Elect(usize),
    /// The node follows the latest leader, and has at least so many entries of that leader's log.
    Follow(usize, usize),
    Commit,
    /// A batch copies the tail, and runs. The tail may be replaced by a new fork first.
    Run {
        client: usize,
        node: usize,
        forks: bool,
    },
    /// The node appends a plain write, or the entry of a batch.
    Append {
        client: usize,
        node: usize,
    },
    /// A batch that only reads gets a read index.
    Confirm {
        client: usize,
    },
}

fn last_term(entries: &[Entry]) -> usize {
    entries.last().map_or(1, |last| last.term)
}

impl World {
    fn leader(&self) -> &Node {
        let leader = self.nodes.iter().find(|node| node.leads && node.term == self.term);
        leader.expect("only a later term deposes a leader")
    }

    fn applied(&self, node: usize) -> usize {
        let pairs = self.nodes[node].log.iter().zip(&self.committed);
        pairs.take_while(|(own, committed)| own == committed).count()
    }
}

impl Tails {
    fn has(&self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    /// Applies an entry. Returns its write if that takes effect.
    fn execute(&self, store: &mut Store, entry: Entry) -> Option<Write> {
        let holds = |Condition { term, key, found }| {
            let is_unchanged = store.records[key].version == found.version;
            (term == entry.term || self.has(Bug::EntryWithoutTerm))
                && (is_unchanged || self.has(Bug::EntryWithoutReadSet))
        };
        let write = entry.write.filter(|write| write.condition.is_none_or(holds))?;
        store.revision += 1;
        let record = Record { version: store.revision, value: Some(write.client) };
        store.records[write.key] = record;
        Some(write)
    }

    fn replay(&self, mut store: Store, entries: &[Entry]) -> Store {
        for entry in entries {
            self.execute(&mut store, *entry);
        }
        store
    }

    /// The committed state after `index` entries.
    fn state_at(&self, world: &World, index: usize) -> Store {
        self.replay(Store::default(), &world.committed[..index])
    }

    /// Extends the node's tail to the end of its log, and returns a copy.
    fn copy(&self, world: &mut World, id: usize) -> Tail {
        let (index, store) = match world.nodes[id].tail {
            Some(tail) if self.has(Bug::TailLags) => return tail,
            Some(tail) => (tail.index, tail.store),
            None => (world.applied(id), self.state_at(world, world.applied(id))),
        };
        let node = &mut world.nodes[id];
        let store = self.replay(store, node.log.get(index..).unwrap_or_default());
        *node.tail.insert(Tail { term: node.term, index: node.log.len(), store })
    }

    fn enter_term(&self, node: &mut Node, term: usize, leads: bool) {
        (node.term, node.leads) = (term, leads);
        node.tail = node.tail.filter(|_| self.has(Bug::TailAcrossTerms));
    }

    fn run(&self, world: &mut World, client: usize, node: usize) -> Option<Client> {
        let copy = self.copy(world, node);
        match self.requests[client] {
            Request::Set(_) => None,
            Request::Update(read, key) => {
                let found = copy.store.records[read];
                let condition = Some(Condition { term: copy.term, key: read, found });
                Some(Client::Proposing(Write { client, key, condition }))
            }
            Request::Read => Some(Client::Reading(ReadBatch {
                node,
                copy,
                arrival: world.committed.len(),
                read_index: None,
            })),
        }
    }

    /// Commits the leader's next entry. Its batch is answered, or runs again.
    fn commit(&self, world: &mut World) -> Option<()> {
        let index = world.committed.len();
        let entry = *world.leader().log.get(index)?;
        let has_effect = self.execute(&mut self.state_at(world, index), entry).is_some();
        world.committed.push(entry);
        if let Some(write) = entry.write {
            world.clients[write.client] = match write.condition {
                Some(read) if !has_effect && read.term == entry.term => Client::Waiting,
                Some(_) if !has_effect => Client::Refused,
                _ => Client::Done,
            };
        }
        Some(())
    }

    /// Whether the client may send its request. Of equal ones that never run again, the first one
    /// begins first: the other orders differ only in the names of the clients.
    fn may_begin(&self, world: &World, client: usize) -> bool {
        let request = self.requests[client];
        let waits =
            |id: usize| self.requests[id] == request && world.clients[id] == Client::Waiting;
        waits(client) && (matches!(request, Request::Update(..)) || !(0..client).any(waits))
    }

    fn step(&self, world: &mut World, action: Action) -> Option<()> {
        match action {
            Action::Elect(id) => {
                world.term += 1;
                let (term, node) = (world.term, &mut world.nodes[id]);
                node.log.starts_with(&world.committed).then_some(())?;
                self.enter_term(node, term, true);
                node.log.extend(self.blanks.then_some(Entry { term, write: None }));
            }
            Action::Follow(id, length) => {
                let entries = world.leader().log[..length].to_vec();
                let node = &mut world.nodes[id];
                self.enter_term(node, world.term, false);
                if !node.log.starts_with(&entries) {
                    node.log = entries;
                }
            }
            Action::Commit => self.commit(world)?,
            Action::Run { client, node, forks } => {
                world.nodes[node].tail.take_if(|_| forks);
                world.clients[client] = self.run(world, client, node)?;
            }
            Action::Append { client, node } => {
                let (write, next) = match (world.clients[client], self.requests[client]) {
                    (Client::Proposing(write), _) => (write, Client::Proposed),
                    (Client::Waiting, Request::Set(key)) => {
                        (Write { client, key, condition: None }, Client::Done)
                    }
                    _ => return None,
                };
                let node = &mut world.nodes[node];
                node.log.push(Entry { term: node.term, write: Some(write) });
                world.clients[client] = next;
            }
            Action::Confirm { client } => {
                let Client::Reading(batch) = &mut world.clients[client] else { return None };
                // A leader gives none before it has committed an entry of its term.
                (last_term(&world.committed) == world.term).then_some(())?;
                batch.read_index.get_or_insert(world.committed.len());
            }
        }
        Some(())
    }

    /// The batches that only read, and that their nodes may answer now.
    fn replies<'a>(&'a self, world: &'a World) -> impl Iterator<Item = ReadBatch> + 'a {
        world.clients.iter().filter_map(move |client| {
            let Client::Reading(batch) = *client else { return None };
            let applied = world.applied(batch.node);
            let is_confirmed =
                batch.read_index.is_some_and(|index| applied >= index) || self.has(Bug::NoQuorum);
            let is_applied = applied >= batch.copy.index || self.has(Bug::NotApplied);
            let is_same_term = last_term(&world.committed[..applied]) == batch.copy.term
                || self.has(Bug::NoFinalCheck);
            (is_confirmed && is_applied && is_same_term).then_some(batch)
        })
    }

    /// The last committed index whose state has the values that the batch has read.
    fn linearization_point(&self, world: &World, batch: ReadBatch) -> Option<usize> {
        let values = batch.copy.store.values();
        (0..=world.committed.len()).rfind(|&index| self.state_at(world, index).values() == values)
    }

    /// The committed writes that take effect, each with the state before it.
    fn effects<'a>(&'a self, world: &'a World) -> impl Iterator<Item = (Store, Write)> + 'a {
        let mut store = Store::default();
        world.committed.iter().filter_map(move |entry| {
            let before = store;
            Some((before, self.execute(&mut store, *entry)?))
        })
    }

    fn inputs_are_right(&self, world: &World) -> bool {
        self.effects(world).all(|(before, write)| {
            write.condition.is_none_or(|read| before.records[read.key] == read.found)
        })
    }

    fn batches_apply_once(&self, world: &World) -> bool {
        world.clients.iter().enumerate().all(|(id, client)| {
            let effects = self.effects(world).filter(|(_, write)| write.client == id);
            let is_answered =
                *client == Client::Done && matches!(self.requests[id], Request::Update(..));
            (usize::from(is_answered)..=1).contains(&effects.count())
        })
    }
}

impl Model for Tails {
    type State = World;
    type Action = Action;

    fn init_states(&self) -> Vec<World> {
        let nodes = std::array::from_fn(|id| Node { term: 1, leads: id == 0, ..Node::default() });
        let clients = vec![Client::Waiting; self.requests.len()];
        vec![World { term: 1, committed: Vec::new(), nodes, clients }]
    }

    fn actions(&self, world: &World, actions: &mut Vec<Action>) {
        let mut offer = |action, possible: bool| actions.extend(possible.then_some(action));
        offer(Action::Commit, true);
        for (id, node) in world.nodes.iter().enumerate() {
            offer(Action::Elect(id), world.term < self.terms);
            for length in 0..=world.leader().log.len() {
                offer(Action::Follow(id, length), !node.leads || node.term < world.term);
            }
        }
        for (client, state) in world.clients.iter().enumerate() {
            let may_begin = self.may_begin(world, client);
            let is_plain = matches!(self.requests[client], Request::Set(_));
            let has_entry = (may_begin && is_plain) || matches!(state, Client::Proposing(_));
            offer(Action::Confirm { client }, matches!(state, Client::Reading(_)));
            for node in (0..NODES).filter(|node| world.nodes[*node].leads) {
                offer(Action::Append { client, node }, has_entry);
                for forks in [false, true] {
                    offer(Action::Run { client, node, forks }, may_begin && !is_plain);
                }
            }
        }
    }

    fn next_state(&self, world: &World, action: Action) -> Option<World> {
        let mut next = world.clone();
        self.step(&mut next, action).map(|()| next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut all = vec![
            Property::always(WRONG_INPUT, Self::inputs_are_right),
            Property::always(ONCE, Self::batches_apply_once),
            Property::always(DIRTY, |model: &Self, world| {
                model.replies(world).all(|batch| model.linearization_point(world, batch).is_some())
            }),
            Property::always(STALE, |model: &Self, world| {
                model.replies(world).all(|batch| {
                    let point = model.linearization_point(world, batch);
                    point.is_none_or(|index| index >= batch.arrival)
                })
            }),
        ];
        if self.requests.contains(&Request::Read) {
            all.push(Property::sometimes("a reply is from a tail", |model: &Self, world| {
                model
                    .replies(world)
                    .any(|batch| batch.copy.term == model.terms && batch.copy.index > batch.arrival)
            }));
        }
        if self.requests.iter().any(|request| matches!(request, Request::Update(..))) {
            all.push(Property::sometimes("a batch follows a write", |model: &Self, world| {
                let mut conditions = model.effects(world).filter_map(|(_, write)| write.condition);
                conditions.any(|read| read.term == model.terms && read.found.value.is_some())
            }));
            all.push(Property::sometimes("a batch is rejected", |model: &Self, world: &World| {
                let writes = world.committed.iter().filter_map(|entry| entry.write);
                writes.count() > model.effects(world).count()
            }));
        }
        all
    }
}
