//! Transfer: renames or copies a key within its keyspace, as `RENAME` and `COPY` do. The target
//! shares the source's value. The result is 0 if the source is missing, else 1.

use super::{KeyFacts, OnKeys, Returned};
use crate::{
    CollectionResult, Longest, Operation, Outcome, Policy, Right,
    apply::{Change, Forecast, METERED_LEVEL, Shared},
    codec::{
        DecodeError,
        wire::{Reader, Writer},
    },
    command::operation::row,
    error::{Rejection, Result},
    map::Record,
};

impl<'a> OnKeys<'a> for row::Transfer<'a> {
    fn facts(&self) -> KeyFacts<'a> {
        KeyFacts {
            key: Some((self.from, if *self.copies { Right::Read } else { Right::Write })),
            other: Some((self.to, Right::Write)),
            returned: Returned::Nothing,
            fills: None,
        }
    }

    fn value_bytes(&self) -> usize {
        0
    }

    fn longest(&self) -> Longest {
        Longest::default()
    }

    fn check(&self) -> Result<()> {
        Ok(())
    }

    /// Flags (1: copies), from, to.
    fn put(&self, out: &mut Writer) {
        out.u8(u8::from(*self.copies));
        out.bytes(self.from);
        out.bytes(self.to);
    }

    fn get(reader: &mut Reader) -> Result<Operation, DecodeError> {
        let copies = reader.flags(1)? != 0;
        Ok(Operation::Transfer { copies, from: reader.bytes()?, to: reader.bytes()? })
    }

    fn expected_outcome(&self) -> fn(&Outcome) -> bool {
        |outcome| matches!(outcome, Outcome::Collection(_))
    }

    fn forecast(&self, forecast: &mut Forecast<'a>, _: Option<&Record>, _: u64) {
        // The effect is not predicted, so a transaction must be able to roll back.
        forecast.is_unbounded = true;
    }

    fn apply(&self, change: &mut Change<'_>) -> Result<Outcome, Rejection> {
        let Self { from, to, copies, .. } = *self;
        let Some(source) = change.current(from) else {
            return Ok(Outcome::Collection(CollectionResult::number(0)));
        };
        if from == to {
            return Ok(Outcome::Collection(CollectionResult::number(1)));
        }
        // Making room may evict the target.
        change.keyspace.reserve_order(to);
        let tree = change.keyspace.tree(&source).cloned();
        let counted = change.keyspace.bytes_of(&source);
        let needed = counted + to.len() as u64 - from.len() as u64;
        // The target's old value counts as freed only without eviction. Otherwise, making room
        // might evict that value first.
        let replaced = match change.keyspace.policy {
            Policy::NoEviction => {
                change.current(to).map_or(0, |old| change.keyspace.bytes_of(&old))
            }
            _ => 0,
        };
        // The bytes that the operation frees.
        let gone = replaced + if *copies { 0 } else { counted };
        // A transaction makes room after its last operation. The call is still needed for a
        // collection, whose size it checks against the cap.
        if change.shared == Shared::No
            || source.summary().is_some()
            || change.feature_level < METERED_LEVEL
        {
            change.make_room_to_grow(needed.saturating_sub(gone), gone, Some(&source))?;
        }
        if let Some(tree) = tree.as_ref().filter(|tree| *copies && !tree.value_type().is_list()) {
            change.meter.count_index(to, tree.len());
        }
        change.at_one_revision(|change| {
            if !copies {
                change.delete(from, true);
            }
            change.share(to, &source, tree);
        });
        Ok(Outcome::Collection(CollectionResult::number(1)))
    }
}
