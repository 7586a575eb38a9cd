//! Notices when a client deletes a key from which a pop is in progress, so that the popped elements
//! do not go back.
//!
//! The state cannot tell that afterwards: a deleted list looks like a drained one, and deleting a
//! missing key changes nothing. So the node looks at the commands that it applies, or forwards to
//! another shard. It remembers a deletion only while a pop watches the key. For as long, it
//! follows the key's deadline (`deadlines`).

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use bytes::Bytes;
use parking_lot::Mutex;

use super::deadlines::{Deadlines, Sighting};
use crate::{
    state::{
        Applied, Command, Machine, Operation, Outcome, PartitionSet, TouchCondition, TtlChange,
        TxnOperation, partition,
    },
    time::UnixMillis,
};

/// The most keys of one pop that are watched. Each takes memory, and time under a lock of apply.
const MAX_KEYS: usize = 1024;
/// The capacity that the table of watched keys keeps while it is empty.
const IDLE_CAPACITY: usize = 64;

/// The watched keys of a node, in all keyspaces.
#[derive(Debug, Default)]
pub struct Deletions(Mutex<HashMap<Bytes, WatchedKey>>);

#[derive(Debug, Default)]
struct WatchedKey {
    watches: usize,
    /// By keyspace: the pops up to this revision precede a deletion.
    deleted: HashMap<u32, u64>,
    /// By keyspace.
    deadlines: HashMap<u32, Deadlines>,
}

/// What some commands that are about to be applied do with watched keys.
#[derive(Debug, Default)]
pub struct WatchedWrites {
    commands: Vec<CommandSteps>,
    /// By keyspace and key.
    sightings: HashMap<(u32, Bytes), Sighting>,
}

impl WatchedWrites {
    /// Looks up the keys. The node that applies the commands calls this before and after.
    pub fn look(&mut self, machine: &Machine) {
        for ((keyspace, key), sighting) in &mut self.sightings {
            sighting.look(machine, *keyspace, key);
        }
    }
}

#[derive(Debug)]
struct CommandSteps {
    /// The index of the command in its entry.
    index: usize,
    keyspace: u32,
    steps: Vec<(Place, Bytes, Step)>,
}

/// Where a write is in its command.
#[derive(Debug, Clone, Copy, Default)]
struct Place {
    /// The index of its part of a batch.
    part: Option<usize>,
    /// In a transaction, whether its conditions must hold or fail.
    branch: Option<bool>,
}

impl Place {
    /// Whether the write has run, in a command with this outcome.
    fn has_run(self, outcome: &Outcome) -> bool {
        let own = match (outcome, self.part) {
            (Outcome::Batch(all), Some(part)) => all.get(part).unwrap_or(outcome),
            _ => outcome,
        };
        match own {
            Outcome::Txn { succeeded, .. } => self.branch == Some(*succeeded),
            other => !matches!(other, Outcome::Rejected(_)),
        }
    }
}

/// What a write does with a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Deletes,
    /// Changes its deadline. If that has no condition, a time that has passed deletes the key.
    Retimes(Option<UnixMillis>),
    Pops,
    /// Any other write, which may add elements.
    Fills,
}

/// What a command does with a key after it has deleted the key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Sequel {
    Nothing,
    Fills,
    FillsAndPops,
}

impl Deletions {
    /// The writes of watched keys among some commands.
    pub fn among(&self, commands: &[Command]) -> WatchedWrites {
        let (watched, mut found) = (self.0.lock(), WatchedWrites::default());
        if watched.is_empty() {
            return found;
        }
        for (index, &Command { keyspace, ref operation, .. }) in commands.iter().enumerate() {
            let mut steps = Vec::new();
            add_steps(operation, Place::default(), &watched, &mut steps);
            for (_, key, step) in steps.iter().filter(|(.., step)| *step != Step::Deletes) {
                let sighting = found.sightings.entry((keyspace, key.clone())).or_default();
                sighting.is_retimed |= matches!(step, Step::Retimes(_));
            }
            if !steps.is_empty() {
                found.commands.push(CommandSteps { index, keyspace, steps });
            }
        }
        found
    }

    /// Records the writes that have taken effect. `outcomes` has one element for each command.
    pub fn applied(&self, writes: WatchedWrites, outcomes: &[Applied]) {
        for ((keyspace, key), sighting) in writes.sightings {
            if let Some(watched) = self.0.lock().get_mut(&key) {
                watched.deadlines.entry(keyspace).or_default().add(&sighting);
            }
        }
        for CommandSteps { index, keyspace, mut steps } in writes.commands {
            let Some(Applied { revision, clock, outcome }) = outcomes.get(index) else { continue };
            steps.retain(|(place, ..)| place.has_run(outcome));
            for (key, sequel) in deleted_by(steps, *clock) {
                let mut all = self.0.lock();
                let Some(watched) = all.get_mut(&key) else { continue };
                // The pops of a command know only its last revision. If one of them follows the
                // deletion, all go back.
                let revision = revision.saturating_sub((sequel == Sequel::FillsAndPops).into());
                let last = watched.deleted.entry(keyspace).or_default();
                *last = revision.max(*last);
            }
        }
    }
}

/// Adds what a write does with watched keys.
fn add_steps(
    write: &Operation,
    place: Place,
    watched: &HashMap<Bytes, WatchedKey>,
    steps: &mut Vec<(Place, Bytes, Step)>,
) {
    let mut flush = |partitions: PartitionSet, prefix: &[u8]| {
        let is_flushed = |key: &&Bytes| key.starts_with(prefix) && partitions.has(partition(key));
        steps.extend(
            watched.keys().filter(is_flushed).map(|key| (place, key.clone(), Step::Deletes)),
        );
    };
    let step = match write {
        Operation::Batch(all) => {
            let add = |(at, one)| add_steps(one, Place { part: Some(at), ..place }, watched, steps);
            return all.iter().enumerate().for_each(add);
        }
        Operation::Txn(txn) => {
            for (holds, branch) in [(true, &txn.then), (false, &txn.otherwise)] {
                let place = Place { branch: Some(holds), ..place };
                let writes = branch.iter().filter_map(TxnOperation::write);
                writes.for_each(|write| add_steps(write, place, watched, steps));
            }
            return;
        }
        // Only the first slice of a flush counts: later ones spare keys that were written since.
        Operation::DeleteSlice { prefix, up_to: 0, .. } => return flush(PartitionSet::ALL, prefix),
        Operation::DeleteSliceOf { partitions, prefix, up_to: 0, .. } => {
            return flush(*partitions, prefix);
        }
        // A deletion with the name of another command, such as RENAME, does not count.
        Operation::Named { write, .. } if !matches!(**write, Operation::Delete { .. }) => {
            return add_steps(write, place, watched, steps);
        }
        Operation::Delete { if_version: None, .. } => Step::Deletes,
        Operation::Touch { change: TtlChange::At(at), condition: TouchCondition::None, .. } => {
            Step::Retimes(Some(*at))
        }
        Operation::Touch { .. } => Step::Retimes(None),
        // A move fills its target, and its element never goes back.
        Operation::Take { take, .. } if take.to.is_none() => Step::Pops,
        _ => Step::Fills,
    };
    let keys = write.keys().filter_map(|key| watched.get_key_value(key));
    steps.extend(keys.map(|(key, _)| (place, key.clone(), step)));
}

/// The keys that the steps of a command delete, if it is applied at this time.
fn deleted_by(steps: Vec<(Place, Bytes, Step)>, clock: UnixMillis) -> HashMap<Bytes, Sequel> {
    let mut deleted = HashMap::new();
    for (_, key, step) in steps {
        let sequel = match (deleted.get(&key), step) {
            (_, Step::Deletes) => Sequel::Nothing,
            (_, Step::Retimes(Some(at))) if at <= clock => Sequel::Nothing,
            (Some(Sequel::Nothing), Step::Fills) => Sequel::Fills,
            (Some(Sequel::Fills), Step::Pops) => Sequel::FillsAndPops,
            _ => continue,
        };
        deleted.insert(key, sequel);
    }
    deleted
}

/// Watches the keys of some pops, until it is dropped.
#[derive(Debug)]
pub struct DeletionWatch {
    all: Arc<Deletions>,
    keys: Mutex<HashSet<Bytes>>,
}

impl DeletionWatch {
    /// A watch without keys.
    pub fn new(all: Arc<Deletions>) -> Self {
        Self { all, keys: Mutex::default() }
    }

    /// Adds the keys of a pop, before it is sent.
    pub fn add(&self, of_pop: &[Bytes]) {
        let mut keys = self.keys.lock();
        for key in of_pop.iter().take(MAX_KEYS) {
            if !keys.contains(key) {
                // The key may share a connection's read buffer.
                let key = Bytes::copy_from_slice(key);
                self.all.0.lock().entry(key.clone()).or_default().watches += 1;
                keys.insert(key);
            }
        }
    }

    /// Whether this node has seen a deletion of the key after the pop at `revision`.
    pub fn is_deleted_after(&self, keyspace: u32, key: &[u8], revision: u64) -> bool {
        let all = self.all.0.lock();
        all.get(key).and_then(|key| key.deleted.get(&keyspace)).is_some_and(|at| *at >= revision)
    }

    /// The last deadline that the key of the pop at `revision` had, which may be none. `None` if
    /// this node has not applied the pop, or has forgotten it.
    pub fn deadline(&self, keyspace: u32, key: &[u8], revision: u64) -> Option<Option<UnixMillis>> {
        self.all.0.lock().get(key)?.deadlines.get(&keyspace)?.at(revision)
    }
}

impl Drop for DeletionWatch {
    fn drop(&mut self) {
        let mut all = self.all.0.lock();
        for key in self.keys.get_mut().drain() {
            match all.get_mut(&key) {
                Some(WatchedKey { watches: watches @ 2.., .. }) => *watches -= 1,
                _ => drop(all.remove(&key)),
            }
        }
        if all.is_empty() {
            all.shrink_to(IDLE_CAPACITY);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{error::Rejection, state::Txn};

    #[test]
    fn a_deletion_in_a_batch_counts_if_it_has_run() {
        let delete = |key: &'static str| Operation::Delete {
            key: key.into(),
            if_version: None,
            return_previous: false,
        };
        let multi = |key| {
            Operation::Txn(Txn { then: vec![TxnOperation::Write(delete(key))], ..Txn::default() })
        };
        let ran = |succeeded| Outcome::Txn { succeeded, results: Vec::new() };
        let batch = Operation::Batch(vec![multi("a"), multi("b"), delete("c"), delete("d")]);
        let stopped = Outcome::Rejected(Rejection::EntryFull);
        let outcome = Outcome::Batch(vec![ran(true), ran(false), Outcome::Done, stopped]);

        let (all, keys) = (Arc::new(Deletions::default()), ["a", "b", "c", "d"].map(Bytes::from));
        let watch = DeletionWatch::new(Arc::clone(&all));
        watch.add(&keys);
        let applied = Applied { revision: 2, clock: UnixMillis(0), outcome };
        all.applied(all.among(&[Command::new(batch)]), &[applied]);
        assert_eq!(keys.map(|key| watch.is_deleted_after(0, &key, 1)), [true, false, true, false]);
    }
}
