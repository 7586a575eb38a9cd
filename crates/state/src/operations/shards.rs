//! Operations of an installation with several shards. [`shards`](crate::shards) has their
//! effects and their bytes.

use super::{Alone, AloneFacts};
use crate::{
    Command, Operation, Outcome, SPREAD_LEVEL, ShardStep, TOMBSTONE_LEVEL,
    apply::Context,
    codec::{
        DecodeError,
        wire::{Reader, Writer},
    },
    command::{operation::row, write_size::validate_payload},
    error::{Error, Rejection, Result},
    shards::{
        RESIDENT_LEVEL,
        codec::{
            get_addresses, get_chunk, get_shard, get_step, put_addresses, put_chunk, put_step,
        },
    },
};

impl<'a> Alone<'a> for row::SetShards<'a> {
    fn facts(&self) -> AloneFacts<'a> {
        AloneFacts::admin_only(0)
    }

    fn check(&self, _: &Command) -> Result<()> {
        Ok(())
    }

    /// Shard, cluster (16 bytes), addresses.
    fn put(&self, out: &mut Writer) {
        out.varint((*self.shard).into());
        out.raw(self.cluster);
        put_addresses(out, self.addresses);
    }

    fn get(reader: &mut Reader, _: usize) -> Result<Operation, DecodeError> {
        Ok(Operation::SetShards {
            shard: get_shard(reader)?,
            cluster: reader.array()?,
            addresses: get_addresses(reader)?,
        })
    }

    fn apply(&self, context: Context<'_>) -> Result<Outcome, Rejection> {
        context.machine.set_shards(*self.shard, *self.cluster, self.addresses, context.hash)
    }
}

impl<'a> Alone<'a> for row::Step<'a> {
    fn level_of_parts(&self) -> u32 {
        match self.step {
            ShardStep::Learn(remote) if remote.has_resident() => RESIDENT_LEVEL,
            ShardStep::Learn(remote) if remote.has_tombstones() => TOMBSTONE_LEVEL,
            ShardStep::Served { .. } => TOMBSTONE_LEVEL,
            step if step.concerns_partitions() => SPREAD_LEVEL,
            _ => 1,
        }
    }

    fn facts(&self) -> AloneFacts<'a> {
        AloneFacts::admin_only(0)
    }

    fn check(&self, command: &Command) -> Result<()> {
        check_no_session(command)
    }

    fn put(&self, out: &mut Writer) {
        put_step(out, self.step);
    }

    fn get(reader: &mut Reader, _: usize) -> Result<Operation, DecodeError> {
        get_step(reader).map(Operation::Step)
    }

    fn apply(&self, context: Context<'_>) -> Result<Outcome, Rejection> {
        context.machine.take_step(self.step, context.hash)
    }
}

impl<'a> Alone<'a> for row::Copy<'a> {
    fn form(&self) -> usize {
        self.chunk.partition().is_some().into()
    }

    fn level_of_parts(&self) -> u32 {
        self.chunk.partition().map_or(1, |_| SPREAD_LEVEL)
    }

    fn facts(&self) -> AloneFacts<'a> {
        AloneFacts::admin_only(self.chunk.bytes())
    }

    fn longest(&self) -> crate::Longest {
        self.chunk.longest()
    }

    fn check(&self, command: &Command) -> Result<()> {
        validate_payload("copy", self.chunk.bytes(), self.chunk.longest())?;
        check_no_session(command)
    }

    fn put(&self, out: &mut Writer) {
        put_chunk(out, self.chunk);
    }

    fn get(reader: &mut Reader, form: usize) -> Result<Operation, DecodeError> {
        get_chunk(reader, form == 1).map(|chunk| Operation::Copy(Box::new(chunk)))
    }

    fn apply(&self, context: Context<'_>) -> Result<Outcome, Rejection> {
        context.machine.store_chunk(self.chunk, context.hash)
    }
}

fn check_no_session(command: &Command) -> Result<()> {
    match command.session {
        None => Ok(()),
        Some(_) => Err(Error::Invalid("a step between shards cannot have a session".into())),
    }
}
