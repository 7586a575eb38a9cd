//! Which reads a log entry may change, as far as the entry shows before it is applied.
//!
//! Eviction is not included: its victims depend on the state.

use crate::{
    Answer, Command, Found, Operation, Query, Right, Touched, hash_of_key, time::UnixMillis,
};

/// The keys that an entry may write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Footprint {
    /// Only those with these [hashes](hash_of_key), in ascending order.
    Keys(Vec<u64>),
    /// Any key, or more than keys.
    Everything,
}

impl Footprint {
    /// The footprint of an entry with these commands.
    pub fn of(commands: &[Command]) -> Self {
        let (mut keys, mut is_bounded) = (Vec::new(), true);
        for Command { keyspace, operation, .. } in commands {
            // Earlier entries have the operations of a staged transaction, so its keys are unknown.
            is_bounded &= !matches!(operation, Operation::Txn(txn) if txn.staged.is_some());
            operation.touches(&mut |touched| match touched {
                Touched::Data(_, Right::Read) | Touched::Nothing | Touched::SharedRoom => {}
                Touched::Data(extent, Right::Write) => match extent.only_key() {
                    Some(key) => keys.push(hash_of_key(*keyspace, key)),
                    None => is_bounded = false,
                },
                Touched::Across { from: (from, _), to: (other, to) } => {
                    keys.extend([hash_of_key(*keyspace, from), hash_of_key(other, to)]);
                }
                Touched::Everything => is_bounded = false,
            });
        }
        keys.sort_unstable();
        if is_bounded { Self::Keys(keys) } else { Self::Everything }
    }

    /// Whether the entry's commands may change the answer to a query. Its timestamp may do so, too:
    /// see [`Answer::may_expire_by`].
    pub fn affects(&self, query: &Query) -> bool {
        match (self, query) {
            (Self::Keys(written), Query::Get { keyspace, keys }) => {
                keys.iter().any(|key| written.binary_search(&hash_of_key(*keyspace, key)).is_ok())
            }
            _ => true,
        }
    }
}

impl Answer {
    /// Whether a key that was found, or one of its fields, may expire by this time.
    pub fn may_expire_by(&self, time: UnixMillis) -> bool {
        let Found::Values { values, elements, .. } = &self.found else { return false };
        values.iter().flatten().any(|value| value.deadline.is_some_and(|at| at <= time))
            || elements.values().any(|fields| fields.expired(time) > 0)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::{
        Machine, Range,
        codec::decode_command,
        fuzz::{MACHINES, apply, golden_commands},
    };

    fn keys_of(machine: &Machine) -> Vec<(u32, Bytes)> {
        let Found::Everything(views, _) = machine.read(&Query::Everything).found else {
            return Vec::new();
        };
        let keys = views.iter().flat_map(|(keyspace, view)| {
            view.range(Range::default()).map(|one| (keyspace.id, Bytes::copy_from_slice(one.key())))
        });
        keys.collect()
    }

    fn shown(answer: Answer) -> String {
        match answer.found {
            Found::Values { values, elements, .. } => format!("{values:?} {elements:?}"),
            other => format!("{other:?}"),
        }
    }

    /// Every operation has a golden record, so this covers those that are added later.
    #[test]
    fn an_entry_changes_no_read_outside_its_footprint() {
        let evictions = |machine: &Machine| -> u64 {
            machine.keyspaces.values().map(|keyspace| keyspace.evictions).sum()
        };
        let (mut changed, mut spared) = (0, 0);
        for record in golden_commands() {
            for before in MACHINES.iter() {
                let mut command = decode_command(record.clone()).unwrap();
                if !before.keyspaces.contains_key(&command.keyspace) {
                    command.keyspace = 0;
                }
                let is_valid = command.validate().is_ok() && !command.operation.is_leaders_own();
                if !is_valid || command.level() > before.feature_level() {
                    continue;
                }
                let footprint = Footprint::of(std::slice::from_ref(&command));
                let mut after = before.clone();
                apply(&mut after, command.clone());
                if evictions(&after) != evictions(before) {
                    continue;
                }
                for (keyspace, key) in [keys_of(before), keys_of(&after)].concat() {
                    let query = Query::Get { keyspace, keys: vec![key] };
                    let answer = before.read(&query);
                    let waits = footprint.affects(&query) || answer.may_expire_by(after.clock());
                    let differs = shown(answer) != shown(after.read(&query));
                    assert!(waits || !differs, "{command:?} changes {query:?}");
                    changed += usize::from(differs);
                    spared += usize::from(!waits);
                }
            }
        }
        assert!(changed > 100 && spared > 100, "{changed} reads changed, {spared} need not wait");
    }

    #[test]
    fn a_staged_transaction_may_write_any_key() {
        let commands = golden_commands().into_iter().map(|one| decode_command(one).unwrap());
        let staged: Vec<_> = commands
            .filter(|one| matches!(&one.operation, Operation::Txn(txn) if txn.staged.is_some()))
            .collect();
        assert_eq!(Footprint::of(&staged), Footprint::Everything);
    }
}
