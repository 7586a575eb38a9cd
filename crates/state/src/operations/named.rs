//! Named: an operation on keys, with the [`Event`] of the Redis command that it belongs to.

use super::{KeyFacts, OnKeys};
use crate::{
    Command, Event, Longest, Operation, Outcome,
    apply::{Change, Forecast},
    codec::{
        DecodeError,
        wire::{Reader, Writer},
    },
    command::operation::{Row, get_on_keys, row},
    error::{Error, Rejection, Result},
    map::Record,
};

impl Operation {
    /// The operation inside an [`Operation::Named`], or else itself.
    pub(crate) fn unnamed(&self) -> &Self {
        if let Self::Named { write, .. } = self { write } else { self }
    }

    /// As [`Self::unnamed`].
    pub(crate) fn unnamed_mut(&mut self) -> &mut Self {
        if let Self::Named { write, .. } = self { write } else { self }
    }

    /// The same operation, whose changes have this event if there is one.
    pub(crate) fn named(self, event: Option<Event>) -> Self {
        match event {
            Some(event) => Self::Named { event, write: Box::new(self) },
            None => self,
        }
    }
}

impl<'a> OnKeys<'a> for row::Named<'a> {
    fn facts(&self) -> KeyFacts<'a> {
        self.write.facts().expect("only an operation on keys gets a name")
    }

    fn value_bytes(&self) -> usize {
        self.write.payload_bytes() - self.write.keys().map(|key| key.len()).sum::<usize>()
    }

    fn longest(&self) -> Longest {
        self.write.longest()
    }

    fn level_of_parts(&self) -> u32 {
        self.write.level()
    }

    fn check(&self) -> Result<()> {
        if matches!(**self.write, Operation::Named { .. }) {
            return Err(Error::Invalid("the operation has two events; give it one".into()));
        }
        // The checks of an operation on keys do not depend on its command.
        self.write.check(&Command::new(Operation::Open))
    }

    /// Event, operation.
    fn put(&self, out: &mut Writer) {
        out.u8(*self.event as u8);
        self.write.put(out);
    }

    fn get(reader: &mut Reader) -> Result<Operation, DecodeError> {
        let (event, number) = (Event::get(reader)?, reader.u8()?);
        if Self::NUMBERS.contains(&number) {
            return Err(DecodeError::NestedBatch);
        }
        Ok(get_on_keys(reader, number)?.named(Some(event)))
    }

    fn expected_outcome(&self) -> fn(&Outcome) -> bool {
        self.write.expected_outcome()
    }

    fn forecast(&self, forecast: &mut Forecast<'a>, found: Option<&Record>, size: u64) {
        self.write.forecast(forecast, found, size);
    }

    fn apply(&self, change: &mut Change<'_>) -> Result<Outcome, Rejection> {
        if *self.event == Event::Renewed {
            self.write.keys().for_each(|key| change.keyspace.release_order(key));
        }
        change.operate(self.write)
    }
}
