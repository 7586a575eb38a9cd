//! Writes for one named shard, or for all shards. The caller has checked the permissions.

use futures::future::join_all;
use tokio::time::Instant;

use super::{
    Router,
    link::Repeat,
    reports::{REPORT_TIMEOUT, limits_of},
    unreadable,
};
use crate::{
    error::{Error, Rejection, Result},
    proto::link::call::Request,
    service::{Ctx, response::accepted},
    state::{
        Applied, Command, Operation, ShardStep,
        codec::{decode_applied, encode_command},
    },
};

impl Router {
    /// Writes on a shard, whichever keyspaces it has. A rejection is an error.
    pub(crate) async fn write_on(
        &self,
        shard: u32,
        command: Command,
        repeat: Repeat,
        ctx: Ctx,
    ) -> Result<Applied> {
        if shard == self.number {
            return accepted(self.local()?.write(command, ctx).await?);
        }
        command.validate()?;
        let request = Request::Write(encode_command(&command));
        drop(command);
        accepted(
            decode_applied(self.call(shard, &request, repeat, ctx).await?).map_err(unreadable)?,
        )
    }

    /// Commits a step, which changes the shard table, in the log of `shard`.
    pub(crate) async fn step_on(&self, shard: u32, step: ShardStep, ctx: Ctx) -> Result<Applied> {
        let repeat =
            if matches!(step, ShardStep::Create { .. }) { Repeat::Never } else { Repeat::Safe };
        self.write_on(shard, Command::new(Operation::Step(step)), repeat, ctx).await
    }

    /// Writes on one shard after the other. Returns the result with the highest revision.
    pub(super) async fn write_everywhere(&self, command: Command, ctx: Ctx) -> Result<Applied> {
        let (begun, mut others) = (Instant::now(), self.others());
        if matches!(command.operation, Operation::RaiseRevision(_)) {
            // A restore writes nothing to a drained shard, which may be stopped.
            others = self.undrained(ctx).await?;
            others.retain(|shard| *shard != self.number);
        }
        // Before anything changes, check that each shard serves and would accept the command.
        for shard in &others {
            let limits = limits_of(&self.fresh_report(*shard, ctx.remaining(begun)).await?);
            if let Operation::SetLimits { cap: cap @ 1.., evict: false } = command.operation
                && limits.bytes > cap
            {
                let (stored, excess) = (limits.bytes, limits.bytes - cap);
                return Err(Rejection::CapBelowUsage { stored, cap, excess }.into());
            }
        }
        let mut highest =
            self.write_on(self.number, command.clone(), Repeat::Safe, ctx.remaining(begun)).await?;
        for shard in others {
            let written = self.write_on(shard, command.clone(), Repeat::Safe, ctx.remaining(begun));
            let applied = written.await.map_err(|error| {
                Error::OutcomeUnknown(format!(
                    "only some shards have the change, because of this error on shard {shard}: \
                     {error}; send the request again"
                ))
            })?;
            highest = std::cmp::max_by_key(highest, applied, |one| one.revision);
        }
        Ok(highest)
    }

    /// Whether other shards should learn of an operation before its caller does.
    pub(super) fn concerns_all(operation: &Operation) -> bool {
        matches!(
            operation,
            Operation::CreateKeyspace { .. }
                | Operation::DropKeyspace
                | Operation::CloseSession { .. }
        )
    }

    /// Tells the other shards of such an operation. Those that do not answer learn it later.
    pub(super) async fn announce(&self, operation: &Operation) {
        let Operation::CloseSession { session } = operation else {
            return self.spread(self.number).await;
        };
        let forget = |shard| {
            self.step_on(
                shard,
                ShardStep::ForgetSessions(vec![*session]),
                Ctx::within(REPORT_TIMEOUT),
            )
        };
        join_all(self.others().into_iter().map(forget)).await;
    }
}
