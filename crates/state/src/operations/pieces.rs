//! The operations that carry a command that is too large for one log entry. Each Piece appends
//! bytes to the state's [`assembly`](crate::apply::assembly), and Assemble then applies the whole
//! command.

use super::{Alone, AloneFacts, TableChange};
use crate::{
    Command, Operation, Outcome, Touched,
    apply::{Context, assembly::Assembly},
    codec::{
        DecodeError,
        wire::{Reader, Writer},
    },
    command::operation::row,
    error::{Rejection, Result},
};

impl<'a> Alone<'a> for row::Piece<'a> {
    fn facts(&self) -> AloneFacts<'a> {
        AloneFacts {
            touches: Touched::SharedRoom,
            table_change: TableChange::None,
            payload_bytes: self.bytes.len(),
        }
    }

    fn check(&self, _: &Command) -> Result<()> {
        Ok(())
    }

    fn put(&self, out: &mut Writer) {
        for number in [self.id, self.at, self.length, self.memory] {
            out.varint(*number);
        }
        out.bytes(self.bytes);
    }

    fn get(reader: &mut Reader, _: usize) -> Result<Operation, DecodeError> {
        Ok(Operation::Piece {
            id: reader.varint()?,
            at: reader.varint()?,
            length: reader.varint()?,
            memory: reader.varint()?,
            bytes: reader.bytes()?,
        })
    }

    /// Rejects a piece that neither begins a command nor continues the present one.
    fn apply(&self, context: Context<'_>) -> Result<Outcome, Rejection> {
        let Context { machine, hash, .. } = context;
        hash.session(*self.id, b"piece");
        let expected = (*self.length).min(machine.value_limit.message_bytes() as u64) as usize;
        let before = machine.assembly.take();
        machine.assembly =
            Assembly::add(before, *self.id, *self.at, self.bytes, expected, machine.clock);
        machine.assembly.as_ref().map(|_| Outcome::Done).ok_or(Rejection::TooLate)
    }
}

impl<'a> Alone<'a> for row::Assemble<'a> {
    fn facts(&self) -> AloneFacts<'a> {
        AloneFacts::admin_only(0)
    }

    fn check(&self, _: &Command) -> Result<()> {
        Ok(())
    }

    fn put(&self, out: &mut Writer) {
        out.varint(*self.id);
        out.varint(*self.length);
    }

    fn get(reader: &mut Reader, _: usize) -> Result<Operation, DecodeError> {
        Ok(Operation::Assemble { id: reader.varint()?, length: reader.varint()? })
    }

    /// Runs only if the pieces form no valid command. Otherwise the machine has replaced this
    /// operation by the assembled command.
    fn apply(&self, _: Context<'_>) -> Result<Outcome, Rejection> {
        Err(Rejection::TooLate)
    }
}
