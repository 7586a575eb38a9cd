//! Makes a transaction, or a command with very many keys, wait for its memory.
//!
//! Between MULTI and EXEC, commands arrive and stay in the memory that the client keeps. EXEC then
//! waits for the request budget with the size of the whole queue, like any other write.

use bytes::Bytes;
use tokio::sync::OwnedMutexGuard;

use super::{Handler, ends::End, wire::BACKLOG_BYTES};
use crate::{
    admission::RequestBudget,
    commands::{table, transactions::takes},
    error,
    planning::command::Run,
    protocol::{
        arguments::Arguments,
        request::{OPERATION_BYTES, bytes_of_copy, copied},
    },
    session::{client::TIMEOUT, queue::Transactions},
};

fn is_exec(arguments: &Arguments) -> bool {
    matches!(arguments, [name] if name.eq_ignore_ascii_case(b"exec"))
}

impl Handler<'_> {
    /// Takes the memory for a command after MULTI. Returns false if the command must
    /// [wait](Self::admit_in_transaction).
    pub(super) fn try_admit_in_transaction(&mut self, arguments: &Arguments) -> bool {
        if is_exec(arguments) {
            self.client.reservation.kept.finish_transaction();
            return self.wire.try_reserve(self.bytes_to_write());
        }
        self.client.try_reserve_next(bytes_of_copy(arguments))
            || !table::find(&arguments[0]).is_some_and(|one| takes(&self.client.transactions, one))
    }

    /// Waits for the memory of a command after MULTI. A refused EXEC ends its transaction.
    pub(super) async fn admit_in_transaction(
        &mut self,
        arguments: &mut Vec<Bytes>,
    ) -> Result<error::Result<()>, End> {
        // Earlier commands must not hold memory meanwhile, nor keep their buffer alive.
        self.settle().await?;
        self.wire.input = self.wire.input[..].into();
        let bytes = bytes_of_copy(arguments);
        if bytes < BACKLOG_BYTES {
            *arguments = copied(arguments);
        }
        if !is_exec(arguments) {
            return self.wait_to_queue(bytes).await;
        }
        self.wire.release();
        let reserved = self.wire.reserve(self.bytes_to_write()).await?;
        Ok(reserved.inspect_err(|_| self.client.transactions = Transactions::default()))
    }

    /// Takes the memory for an incomplete command after MULTI. Returns false if it must wait.
    pub(super) fn may_hold_in_transaction(&mut self, bytes: usize) -> bool {
        // A tiny one may be EXEC, which frees memory.
        let may = bytes < RequestBudget::TINY_BYTES || self.client.try_reserve_next(bytes);
        if may {
            self.wire.expect_rest(bytes);
        }
        may
    }

    /// Waits until the transaction's queue may grow by `bytes`.
    pub(super) async fn wait_to_queue(&mut self, bytes: usize) -> Result<error::Result<()>, End> {
        self.wire.release();
        let _queue = self.wire.charge_receive_queue(bytes.max(BACKLOG_BYTES));
        Ok(self.wire.send_during(self.client.reserve_next(bytes)).await?)
    }

    /// Waits for the memory to plan the keys of a large command or EXEC. The largest commands run
    /// one at a time, and get a guard for their *turn*. A refused EXEC ends its transaction.
    pub(super) async fn wait_for_keys(
        &mut self,
        arguments: &Arguments,
    ) -> error::Result<Option<OwnedMutexGuard<()>>> {
        let command = table::find(&arguments[0]).filter(|one| one.check(arguments).is_ok());
        let queue = self.client.transactions.queue.as_ref();
        let keys = match queue.filter(|queue| is_exec(arguments) && !queue.is_broken) {
            // With more keys, EXEC runs on a snapshot, and plans one command at a time.
            Some(queue) => queue.keys.min(self.node.frontend.value_limit().elements()),
            None => command.map_or(0, |command| command.keys.count(arguments)),
        };
        let turn = self.node.admission.turn_for_keys(keys, TIMEOUT).await;
        if turn.is_err() && is_exec(arguments) {
            self.client.transactions = Transactions::default();
        }
        // A command that may block for ever must not keep the turn. Its keys count for its client.
        let may_block = command.is_some_and(|one| matches!(one.run, Run::Waiting(_)));
        let (turn, permit) = turn?;
        self.planning = permit;
        Ok(turn.filter(|_| !may_block))
    }

    /// Whether the client still holds the memory beyond its limit (the overdraft) of a transaction
    /// that has ended.
    pub(super) fn must_repay(&self) -> bool {
        self.client.reservation.kept.overdraws() && !self.client.transactions.is_queueing()
    }

    /// What EXEC needs of the request budget; 0 if the transaction only reads.
    fn bytes_to_write(&self) -> usize {
        let queue = self.client.transactions.queue.as_ref();
        queue.filter(|queue| queue.writes).map_or(0, |queue| {
            queue.bytes + if queue.is_large() { queue.steps * OPERATION_BYTES } else { 0 }
        })
    }
}
