//! Relocate: moves or copies a key to another keyspace of the same shard, at one revision.

use super::{Alone, AloneFacts, TableChange};
use crate::{
    CollectionResult, Command, Event, Operation, Outcome, PartitionSet, Right, Touched,
    apply::{Context, METERED_LEVEL, Shared},
    codec::{
        DecodeError,
        wire::{Reader, Writer},
    },
    command::{limits::validate_key, operation::row},
    error::{Rejection, Result},
    keyspace::databases::is_database,
};

/// What happens to the two keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Relocation {
    /// The source is deleted. Nothing happens if the target exists.
    Move,
    /// The source stays. Nothing happens if the target exists.
    Copy,
    /// The source stays, and replaces the target.
    Overwrite,
}

/// The outcome of an [`Operation::Relocate`]. Only `Done` has changed a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Relocated {
    /// The source is missing, or the target exists.
    Skipped,
    /// The target has the value.
    Done,
    /// This shard does not have the target's keyspace.
    Elsewhere,
    /// It has the keyspace, but does not serve it at the moment.
    Frozen,
}

impl Relocated {
    /// `None` for the outcome of another operation.
    pub fn of(outcome: &Outcome) -> Option<Self> {
        let Outcome::Collection(result) = outcome else { return None };
        let all = [Self::Skipped, Self::Done, Self::Elsewhere, Self::Frozen];
        all.into_iter().find(|one| result.first() == Some(*one as i64))
    }
}

impl<'a> Alone<'a> for row::Relocate<'a> {
    fn facts(&self) -> AloneFacts<'a> {
        let right = if *self.how == Relocation::Move { Right::Write } else { Right::Read };
        AloneFacts {
            touches: Touched::Across { from: (self.from, right), to: (*self.keyspace, self.to) },
            table_change: TableChange::None,
            payload_bytes: self.from.len() + self.to.len(),
        }
    }

    fn check(&self, _: &Command) -> Result<()> {
        validate_key(self.from)?;
        validate_key(self.to)
    }

    /// How (0 move, 1 copy, 2 overwrite), the target's keyspace, from, to.
    fn put(&self, out: &mut Writer) {
        out.u8(*self.how as u8);
        out.varint((*self.keyspace).into());
        out.bytes(self.from);
        out.bytes(self.to);
    }

    fn get(reader: &mut Reader, _: usize) -> Result<Operation, DecodeError> {
        let how = match reader.u8()? {
            0 => Relocation::Move,
            1 => Relocation::Copy,
            2 => Relocation::Overwrite,
            other => return Err(reader.unknown("relocation", other.into())),
        };
        let keyspace = reader.varint_u32()?;
        Ok(Operation::Relocate { how, keyspace, from: reader.bytes()?, to: reader.bytes()? })
    }

    fn apply(&self, context: Context<'_>) -> Result<Outcome, Rejection> {
        Ok(Outcome::Collection(CollectionResult::number(relocate(self, context)? as usize)))
    }
}

fn relocate(row: &row::Relocate<'_>, mut context: Context<'_>) -> Result<Relocated, Rejection> {
    let row::Relocate { from, keyspace: &target, to, how: &how, .. } = *row;
    // These cases are outcomes: a rejection would route the request to the target's shard.
    match context.machine.check_placement(target, || PartitionSet::of_key(to)) {
        Ok(()) if context.machine.visible(target).is_some() => {}
        Err(Rejection::Frozen | Rejection::AwaitingShards) => return Ok(Relocated::Frozen),
        _ => return Ok(Relocated::Elsewhere),
    }
    let source = context.keyspace;
    let mut change = context.change_of(source)?;
    let Some(record) = change.current(from) else { return Ok(Relocated::Skipped) };
    let tree = change.keyspace.tree(&record).cloned();

    let mut change = context.change_of(target)?;
    let replaced = change.current(to);
    if replaced.is_some() && how != Relocation::Overwrite {
        return Ok(Relocated::Skipped);
    }
    // A move between keyspaces that share their cap frees as much memory as it takes.
    let needs_room = how != Relocation::Move
        || to.len() > from.len()
        || [source, target].into_iter().any(|id| id != 0 && !is_database(id))
        || change.feature_level < METERED_LEVEL;
    if needs_room && record.summary().is_some() {
        let needed = change.bytes_of(Some(&record)) + to.len() as u64 - from.len() as u64;
        let before = change.bytes_of(replaced.as_ref());
        change.make_room_to_grow(needed.saturating_sub(before), before, replaced.as_ref())?;
    } else if needs_room {
        change.make_room(to.len() + record.value_len(), replaced.as_ref())?;
    }
    change.share(to, &record, tree);
    change.name_change(if how == Relocation::Move { Event::MoveTo } else { Event::CopyTo });

    if how == Relocation::Move {
        let mut change = context.change_of(source)?;
        // Within one keyspace, the new key may have evicted the source.
        let exists = change.keyspace.get(from).is_some();
        // The deletion shares the revision of the target's write.
        change.shared = Shared::Taken;
        change.delete(from, exists);
        if exists {
            change.name_change(Event::MoveFrom);
        }
    }
    Ok(Relocated::Done)
}
