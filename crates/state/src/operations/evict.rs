//! Evict: removes one slice of keys before a large write, so that no single entry evicts very many.
//! [`early_eviction`](crate::eviction::early_eviction) plans these operations.

use super::{Alone, AloneFacts};
use crate::{
    CollectionResult, Command, ENTRY_OVERHEAD_BYTES, Operation, Outcome,
    apply::Context,
    codec::{
        DecodeError,
        wire::{Reader, Writer},
    },
    command::operation::row,
    error::{Rejection, Result},
    eviction::{EVICTION_SLICE, group::Demand},
    hash_of_key,
    keyspace::{Standing, youth::YOUTH_LEVEL},
    map::Record,
};

impl<'a> Alone<'a> for row::Evict<'a> {
    fn facts(&self) -> AloneFacts<'a> {
        AloneFacts::admin_only(size_of_val(&self.spared[..]))
    }

    fn check(&self, _: &Command) -> Result<()> {
        Ok(())
    }

    /// Keyspace, free bytes, count, hashes (4 bytes each).
    fn put(&self, out: &mut Writer) {
        out.varint((*self.keyspace).into());
        out.varint(*self.free);
        out.varint(self.spared.len() as u64);
        self.spared.iter().for_each(|hash| out.u32_le(*hash));
    }

    fn get(reader: &mut Reader, _: usize) -> Result<Operation, DecodeError> {
        let (keyspace, free) = (reader.varint_u32()?, reader.varint()?);
        let spared =
            (0..reader.count(4)?).map(|_| reader.u32_le()).collect::<Result<Vec<_>, _>>()?;
        if !spared.is_sorted() {
            return Err(reader.inconsistent("the spared keys are not in order"));
        }
        Ok(Operation::Evict { keyspace, free, spared })
    }

    /// Removes up to [`EVICTION_SLICE`] keys, until `free` bytes below the cap are free. Returns
    /// the number of removed keys if another slice is needed, else `Done`.
    fn apply(&self, context: Context<'_>) -> Result<Outcome, Rejection> {
        let (Context { machine, hash, .. }, id) = (context, *self.keyspace);
        let is_served = machine.visible(id).is_some_and(|all| all.standing == Standing::Served);
        let Some(fill) = machine.fill(id).filter(|_| is_served) else { return Ok(Outcome::Done) };
        let (goal, before) = (fill.cap.saturating_sub(*self.free), machine.revision);
        // Other writes have come since the plan, and the large write no longer fits.
        if goal < fill.kept && machine.feature_level >= YOUTH_LEVEL {
            return Ok(Outcome::Done);
        }
        let is_spared = |record: &Record| {
            self.spared.binary_search(&(hash_of_key(id, record.key()) as u32)).is_ok()
        };
        // "default" and the numbered databases share one cap, and evict as a group.
        if machine.is_in_group(id) {
            let demand =
                Demand { bytes: fill.bytes.saturating_sub(goal), removals: EVICTION_SLICE };
            machine.shrink_group(demand, is_spared, hash);
        } else {
            let mut change = machine.change(id, 0, hash)?;
            loop {
                // `shrink` takes a size, not a number of keys. Each removal takes one revision, and
                // frees at least the overhead of a key. So the size `to` needs at most `left`
                // removals.
                let left = (before + EVICTION_SLICE as u64).saturating_sub(*change.revision);
                let bytes = change.keyspace.bytes();
                let to = goal.max(bytes.saturating_sub(left * ENTRY_OVERHEAD_BYTES));
                if to >= bytes || !change.shrink(to, is_spared, self.spared.len()) {
                    break;
                }
            }
        }
        let removed = (machine.revision - before) as usize;
        Ok(match removed > 0 && machine.fill(id).is_some_and(|fill| fill.bytes > goal) {
            true => Outcome::Collection(CollectionResult::number(removed)),
            false => Outcome::Done,
        })
    }
}
