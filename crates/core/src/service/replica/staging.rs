//! Below feature level 5, splits a transaction that is too large for one log entry.
//!
//! Its operations are *staged* in several entries, and a last command applies them together. From
//! level 5 on, the leader cuts any large command into pieces instead.

use crate::{
    error::Result,
    service::{Cache, Ctx},
    state::{Command, MAX_TXN_OPERATIONS, Operation, Outcome, codec::encode_txn_operation},
};

/// The most bytes of operations in an entry.
const MAX_BYTES: usize = 2 * 1024 * 1024;

/// Whether a transaction is too large for one entry, and may come in several.
fn needs_stage(command: &Command) -> bool {
    let Operation::Txn(txn) = &command.operation else { return false };
    txn.hashed_reads.is_some()
        && txn.staged.is_none()
        && (txn.then.len() > MAX_TXN_OPERATIONS || command.operation.payload_bytes() > MAX_BYTES)
}

/// Stages the operations of a large transaction, and returns the command that lets them take
/// effect.
///
/// # Errors
/// As [`Cache::write`]. Staged operations then end without an effect.
pub async fn stage<C: Cache + ?Sized>(
    cache: &C,
    mut command: Command,
    ctx: Ctx,
) -> Result<Command> {
    if !needs_stage(&command) || cache.replica().value_limit().allows_large() {
        return Ok(command);
    }
    let Operation::Txn(txn) = &mut command.operation else { return Ok(command) };
    let (id, mut part, mut bytes) = (rand::random(), Vec::new(), 0);
    let mut rest = std::mem::take(&mut txn.then).into_iter().peekable();
    while let Some(operation) = rest.next() {
        let operation = encode_txn_operation(&operation);
        bytes += operation.len();
        part.push(operation);
        if rest.peek().is_none() || bytes > MAX_BYTES || part.len() == MAX_TXN_OPERATIONS {
            bytes = 0;
            let operations = std::mem::take(&mut part);
            let stage = Command {
                keyspace: command.keyspace,
                ..Command::new(Operation::Stage { id, operations })
            };
            let staged = cache.write(stage, ctx).await?;
            if let Outcome::Rejected(rejection) = staged.outcome {
                return Err(rejection.into());
            }
        }
    }
    txn.staged = Some(id);
    command.validate()?;
    Ok(command)
}
