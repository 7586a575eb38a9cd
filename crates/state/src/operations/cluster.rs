//! Operations on cluster-wide state: the revision, the usable memory (`budget`), the value limit,
//! the surcharge for the allocator's rounding, the watch history, the feature level, the opening
//! for client writes, and the members' boot records.
//!
//! The variants of [`Operation`] say what each does. `hash` is the entry's part of the state hash.

use super::{Alone, AloneFacts};
use crate::{
    Command, MAX_RAISED_REVISION, Operation, Outcome, Policy, ValueLimit,
    apply::Context,
    codec::{
        DecodeError, get_boot, put_boot,
        wire::{Reader, Writer},
    },
    command::operation::row,
    error::{Error, Rejection, Result},
    highest_level,
    history::trimmed::FLOORS_LEVEL,
    is_database,
    keyspace::youth::YOUTH_LEVEL,
};

impl<'a> Alone<'a> for row::RaiseRevision<'a> {
    fn facts(&self) -> AloneFacts<'a> {
        AloneFacts::admin_only(0)
    }

    fn check(&self, _: &Command) -> Result<()> {
        if *self.revision <= MAX_RAISED_REVISION {
            return Ok(());
        }
        Err(Error::Invalid(format!(
            "the revision is {} and the limit is {MAX_RAISED_REVISION}; name one that a cluster \
             has reached",
            self.revision
        )))
    }

    fn put(&self, out: &mut Writer) {
        out.varint(*self.revision);
    }

    fn get(reader: &mut Reader, _: usize) -> Result<Operation, DecodeError> {
        reader.varint().map(Operation::RaiseRevision)
    }

    fn apply(&self, context: Context<'_>) -> Result<Outcome, Rejection> {
        let Context { machine, hash, .. } = context;
        machine.revision = machine.revision.max(*self.revision);
        hash.raised(machine.revision);
        Ok(Outcome::Done)
    }
}

impl<'a> Alone<'a> for row::SetBudget<'a> {
    fn facts(&self) -> AloneFacts<'a> {
        AloneFacts::admin_only(0)
    }

    fn check(&self, _: &Command) -> Result<()> {
        Ok(())
    }

    fn put(&self, out: &mut Writer) {
        out.varint(*self.bytes);
    }

    fn get(reader: &mut Reader, _: usize) -> Result<Operation, DecodeError> {
        reader.varint().map(Operation::SetBudget)
    }

    fn apply(&self, context: Context<'_>) -> Result<Outcome, Rejection> {
        let Context { machine, hash, .. } = context;
        let before = machine.effective_cap();
        machine.budget = *self.bytes;
        hash.limits(machine.cap, machine.budget);
        machine.distribute_cap();
        machine.note_limit(before, machine.effective_cap());
        Ok(Outcome::Done)
    }
}

impl<'a> Alone<'a> for row::SetValueLimit<'a> {
    fn facts(&self) -> AloneFacts<'a> {
        AloneFacts::admin_only(0)
    }

    fn check(&self, _: &Command) -> Result<()> {
        Ok(())
    }

    fn put(&self, out: &mut Writer) {
        out.varint(*self.bytes);
    }

    fn get(reader: &mut Reader, _: usize) -> Result<Operation, DecodeError> {
        reader.varint().map(Operation::SetValueLimit)
    }

    fn apply(&self, context: Context<'_>) -> Result<Outcome, Rejection> {
        context.machine.value_limit = ValueLimit::new(*self.bytes);
        context.hash.session(*self.bytes, b"value limit");
        Ok(Outcome::Done)
    }
}

impl<'a> Alone<'a> for row::SetSurcharge<'a> {
    fn facts(&self) -> AloneFacts<'a> {
        AloneFacts::admin_only(0)
    }

    fn check(&self, _: &Command) -> Result<()> {
        Ok(())
    }

    fn put(&self, out: &mut Writer) {
        out.varint((*self.keyspace).into());
        out.varint(*self.bytes);
    }

    fn get(reader: &mut Reader, _: usize) -> Result<Operation, DecodeError> {
        Ok(Operation::SetSurcharge { keyspace: reader.varint_u32()?, bytes: reader.varint()? })
    }

    fn apply(&self, context: Context<'_>) -> Result<Outcome, Rejection> {
        let Context { machine, hash, .. } = context;
        let keyspace = machine.keyspaces.get_mut(self.keyspace);
        let keyspace = keyspace.filter(|_| !is_database(*self.keyspace));
        keyspace.ok_or(Rejection::NoKeyspace)?.surcharge = *self.bytes;
        hash.keyspace(*self.keyspace, &[b"surcharge", &self.bytes.to_le_bytes()[..]].concat());
        machine.distribute_cap();
        Ok(Outcome::Done)
    }
}

impl<'a> Alone<'a> for row::TrimHistory<'a> {
    fn facts(&self) -> AloneFacts<'a> {
        AloneFacts::admin_only(0)
    }

    fn check(&self, _: &Command) -> Result<()> {
        Ok(())
    }

    fn put(&self, out: &mut Writer) {
        out.varint(*self.revision);
    }

    fn get(reader: &mut Reader, _: usize) -> Result<Operation, DecodeError> {
        reader.varint().map(Operation::TrimHistory)
    }

    fn apply(&self, context: Context<'_>) -> Result<Outcome, Rejection> {
        context.machine.history.trim_through(*self.revision);
        Ok(Outcome::Done)
    }
}

impl<'a> Alone<'a> for row::RaiseLevel<'a> {
    fn facts(&self) -> AloneFacts<'a> {
        AloneFacts::admin_only(0)
    }

    fn check(&self, _: &Command) -> Result<()> {
        let (level, highest) = (self.level, highest_level());
        if *level <= highest {
            return Ok(());
        }
        Err(Error::Invalid(format!(
            "feature level {level} is above {highest}, the highest of this release; use a newer \
             release"
        )))
    }

    fn put(&self, out: &mut Writer) {
        out.varint((*self.level).into());
    }

    fn get(reader: &mut Reader, _: usize) -> Result<Operation, DecodeError> {
        reader.varint_u32().map(Operation::RaiseLevel)
    }

    /// A repeated proposal changes nothing.
    fn apply(&self, context: Context<'_>) -> Result<Outcome, Rejection> {
        let (Context { machine, hash, .. }, level) = (context, *self.level);
        if level > machine.feature_level {
            assert!(level <= highest_level(), "feature level {level} is newer than this release");
            // A floor is the last change of a keyspace that the history has dropped. Below
            // `FLOORS_LEVEL`, floors depend on the snapshot that a node has loaded, so all nodes
            // reset them here.
            if machine.feature_level < FLOORS_LEVEL {
                machine.history.reset_floors();
            }
            machine.feature_level = level;
            machine.keyspaces.values_mut().for_each(|keyspace| keyspace.feature_level = level);
            machine.follow_table();
            hash.level(level);
        }
        Ok(Outcome::Done)
    }
}

impl<'a> Alone<'a> for row::Open<'a> {
    fn facts(&self) -> AloneFacts<'a> {
        AloneFacts::admin_only(0)
    }

    fn check(&self, _: &Command) -> Result<()> {
        Ok(())
    }

    fn put(&self, _: &mut Writer) {}

    fn get(_: &mut Reader, _: usize) -> Result<Operation, DecodeError> {
        Ok(Operation::Open)
    }

    fn apply(&self, context: Context<'_>) -> Result<Outcome, Rejection> {
        let Context { machine, hash, .. } = context;
        // The initial state has `allkeys`, because the logs of earlier releases replay on it.
        let is_new = !machine.open && machine.feature_level >= YOUTH_LEVEL;
        if let Some(default) = machine.keyspaces.get_mut(&0).filter(|_| is_new) {
            default.policy = Policy::Volatile;
            machine.hash_keyspace(0, hash);
        }
        machine.open = true;
        hash.opened();
        Ok(Outcome::Opened)
    }
}

impl<'a> Alone<'a> for row::RecordBoot<'a> {
    fn facts(&self) -> AloneFacts<'a> {
        AloneFacts::admin_only(self.member.len())
    }

    fn check(&self, _: &Command) -> Result<()> {
        Ok(())
    }

    /// Name, Raft id, incarnation (16 bytes), boot counter, nonce (8 bytes).
    fn put(&self, out: &mut Writer) {
        put_boot(out, self.member, self.boot);
    }

    fn get(reader: &mut Reader, _: usize) -> Result<Operation, DecodeError> {
        let (member, boot) = get_boot(reader)?;
        Ok(Operation::RecordBoot { member, boot })
    }

    /// Records the start, and answers whether it is on record now. The start must match the
    /// member's id, name and incarnation, and must be later than the recorded one. The recorded
    /// start itself is accepted again, so a leader may repeat its proposal.
    fn apply(&self, context: Context<'_>) -> Result<Outcome, Rejection> {
        let Context { machine, hash, .. } = context;
        let Self { member: name, boot, .. } = *self;
        let member = machine.membership.nodes.get(&boot.raft_id);
        let recorded = machine.boots.get(name);
        let is_member =
            member.is_some_and(|node| node.name == *name && node.incarnation == boot.incarnation);
        let is_repeated = recorded == Some(boot);
        let is_late = recorded.is_some_and(|last| {
            last.raft_id == boot.raft_id && last.boot_counter >= boot.boot_counter
        });
        let accepted = is_member && (is_repeated || !is_late);
        if accepted && !is_repeated {
            hash.booted(name, boot);
            machine.boots.insert(name.clone(), boot.clone());
        }
        Ok(Outcome::BootRecorded { accepted })
    }
}
