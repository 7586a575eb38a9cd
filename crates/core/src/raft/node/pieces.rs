//! Proposes a large command in steps: its pieces, the evictions that it needs, and the command.
//!
//! A large entry would delay all commands behind it, and on a slow link also the answers that keep
//! the leader's lease. So each piece waits until the previous one is applied, and other commands
//! join its entry. The state has room for the pieces of one command, so such commands take turns.
//!
//! Only the leader cuts, so no writers compete for the memory of pieces. If the leader changes
//! before the last entry, nothing is applied, and the client's node sends the command again.
//!
//! A follower cannot refuse to apply a write. So each piece says about how much memory the command
//! will take, and every node claims that much of its pool. A command with tens of thousands of
//! operations is cut for this reason, even if it would fit into one entry.
//! If a node's clients have that memory already, their waiting commands are refused.

use std::time::Duration;

use bytes::Bytes;
use tokio::{
    sync::MutexGuard,
    task::spawn_blocking,
    time::{Instant, error::Elapsed, sleep, timeout_at},
};

use crate::{
    admission::pool::{self, Permit},
    context::WriteDeadline,
    error::{Error, Result},
    memory,
    planted::{self, Bug},
    raft::{
        Node, milestones::Milestone, replication::proposal_queue::Priority,
        transactions::key_locks::RetryableTxn,
    },
    state::{
        Applied, Command, Cost, EvictionPlan, LARGE_VALUES_LEVEL, MAX_BATCH_BYTES, Operation,
        Outcome,
        codec::{decode_command, encode_command},
        in_pieces,
    },
    threshold,
};

threshold! {
    /// The most bytes of a command that is not cut.
    const WHOLE_BYTES = USUAL_WHOLE_BYTES, at least 1024;
}
/// The value of `WHOLE_BYTES` unless a test shrinks it: 4.25 MiB.
const USUAL_WHOLE_BYTES: usize = MAX_BATCH_BYTES + 256 * 1024;
/// A piece has at most `USUAL_WHOLE_BYTES` divided by this number: about 1 MiB.
const PIECES: usize = 4;
/// A command with [many operations](Cost::has_many_operations) is cut too, if it has more bytes
/// than this.
const MANY_OPERATIONS_BYTES: usize = 256 * 1024;
/// The longest wait for free memory of such a command.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a command checks whether its keys are still held for a transaction (`key_locks`).
const HELD_PAUSE: Duration = Duration::from_millis(20);

/// Waits for `bytes` of free memory for a command with this cost, while other large commands wait
/// behind it. A command with very many operations has a long timeout, but that is meant for running
/// them, so such a command waits only briefly.
///
/// # Errors
/// `ResourceExhausted` if the memory does not come.
pub async fn permit_in_turn(bytes: usize, cost: &Cost, deadline: Instant) -> Result<Permit> {
    let has_many = cost.has_many_operations();
    let end = if has_many { deadline.min(Instant::now() + MEMORY_TIMEOUT) } else { deadline };
    timeout_at(end, Permit::take_in_turn(bytes)).await.map_err(|_| Error::no_memory(bytes))
}

/// Awaits the turn or the memory of a command with this cost. Very many operations hold much memory
/// meanwhile, so such a command gives way to one whose pieces have begun to arrive.
///
/// # Errors
/// `ResourceExhausted` if the command has given way, and those of `wait`.
pub async fn giving_way<T>(cost: &Cost, wait: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::select! {
        biased;
        ended = wait => ended,
        () = pool::needed_by_apply(), if cost.has_many_operations() => {
            Err(Error::no_memory(cost.memory))
        }
    }
}

impl Node {
    /// Whether this encoded command must come in pieces.
    pub(crate) fn needs_pieces(&self, command: &Bytes, cost: &Cost) -> bool {
        let is_large = command.len() > WHOLE_BYTES.get()
            || command.len() > MANY_OPERATIONS_BYTES && cost.has_many_operations();
        WHOLE_BYTES
            .reached_if(is_large && self.state().read().feature_level() >= LARGE_VALUES_LEVEL)
    }

    /// Whether this encoded command may evict too many keys for one entry.
    pub(crate) fn evicts_many(&self, command: &Bytes, cost: &Cost) -> bool {
        cost.grows_much()
            && decoded(command).is_ok_and(|command| {
                self.state().read().may_evict_many(&command, cost.growth as u64)
            })
    }

    /// Waits until this leader may decode a forwarded command. A large one takes about twice its
    /// bytes then, for which there is no room while another one is applied.
    pub(crate) async fn turn_to_decode(
        &self,
        command: &Bytes,
        deadline: Instant,
    ) -> Result<Option<MutexGuard<'_, ()>>> {
        if command.len() <= USUAL_WHOLE_BYTES {
            return Ok(None);
        }
        let turn = timeout_at(deadline, self.turn_of_pieces.lock()).await.map_err(still_waiting)?;
        pool::return_free_pages();
        Ok(Some(turn))
    }

    /// As [`Self::propose`], for a command that needs pieces or evictions first. Only the last step
    /// can have an unknown outcome.
    pub(crate) async fn propose_in_steps(
        &self,
        command: Bytes,
        cost: &Cost,
        of_last_step: WriteDeadline,
    ) -> Result<Applied> {
        let (key_locks, deadline) = (self.state().key_locks(), of_last_step.due);
        let turn = async {
            // The proposer cannot see the keys in pieces.
            while key_locks.must_wait(&command) {
                sleep(HELD_PAUSE).await;
            }
            let turn = self.turn_of_pieces.lock().await;
            // The previous command may have outlived its turn, or its leader. It needs the same
            // memory until it is applied.
            let end = self.log().last().map_or(0, |last| last.index + 1);
            while self.is_leader() && self.state().applied() < end {
                sleep(memory::POLL).await;
            }
            turn
        };
        let turn = async { timeout_at(deadline, turn).await.map_err(still_waiting) };
        let _turn = giving_way(cost, turn).await?;
        let is_cut = self.needs_pieces(&command, cost);
        // The command itself is freed after its last piece, unless its caller keeps it.
        let freed = if is_cut && command.is_unique() { command.len() } else { 0 };
        let permit = permit_in_turn(cost.memory.saturating_sub(freed), cost, deadline).await?;
        // An entry that is not cut is among those that Raft takes without asking.
        drop(permit);
        if is_cut && self.is_leader() {
            // Otherwise this node's clients could take the memory before the first piece applies.
            pool::claim(cost.memory as u64);
        }
        let plan = self.plan_eviction(&command, cost).await;
        // The last step: the command itself, or the `Assemble` that applies its pieces.
        let (mut last, mut dependent) = (command, Vec::new());
        if is_cut {
            let mut whole = decoded(&last)?;
            if planted::has(Bug::WrongPiece) {
                plant_wrong_piece(&mut whole, &mut last);
            }
            dependent = RetryableTxn::among(std::slice::from_ref(&whole));
            let piece_bytes = piece_bytes(last.len(), WHOLE_BYTES.get());
            let (pieces, assemble) =
                in_pieces(whole, last, rand::random(), piece_bytes, cost.memory as u64);
            last = assemble;
            for piece in pieces {
                if self.prepare(piece, deadline).await? != Outcome::Done {
                    return Err(interrupted(deadline));
                }
            }
        }
        // After the pieces, so that other writes have little time to use the free memory.
        if let Some(EvictionPlan { slice, slices }) = plan {
            let slice = encode_command(&Command::new(slice));
            for _ in 0..slices {
                // `Collection` means that the slice has evicted keys, and more must go.
                let Outcome::Collection(_) = self.prepare(slice.clone(), deadline).await? else {
                    break;
                };
            }
        }
        if is_cut {
            Milestone::LastPiece.report();
        }
        let applied = match self.propose_step(last, of_last_step).await {
            Err(Error::OutcomeUnknown(_)) if planted::has(Bug::DeniedLastStep) => {
                return Err(interrupted(deadline));
            }
            applied => applied?,
        };
        // Apply has seen only pieces, so report the outcome of a cut transaction here.
        key_locks.applied(dependent, std::slice::from_ref(&applied));
        Ok(applied)
    }

    /// Plans the evictions for a command on a fork of the state. `None` if it needs no such plan.
    async fn plan_eviction(&self, command: &Bytes, cost: &Cost) -> Option<EvictionPlan> {
        let command = cost.grows_much().then(|| decoded(command).ok())??;
        let (fork, hold) = {
            let state = self.state().read();
            let is_needed = state.may_evict_many(&command, cost.growth as u64);
            is_needed.then(|| (state.clone(), memory::Hold::frozen()))?
        };
        let plan = spawn_blocking(move || fork.plan_eviction(command)).await;
        drop(hold);
        plan.ok()?
    }

    /// Proposes a step before the last one. Even if the step's outcome is unknown, the command
    /// itself was surely not applied.
    async fn prepare(&self, step: Bytes, deadline: Instant) -> Result<Outcome> {
        match self.propose_step(step, WriteDeadline::at(deadline)).await {
            Err(Error::OutcomeUnknown(_)) => Err(interrupted(deadline)),
            applied => Ok(applied?.outcome),
        }
    }

    async fn propose_step(&self, step: Bytes, deadline: WriteDeadline) -> Result<Applied> {
        let steps = self.cost_of(&decoded(&step)?).steps;
        self.proposer.propose(step, steps, Priority::Client, deadline).await
    }
}

fn still_waiting(_: Elapsed) -> Error {
    Error::DeadlineExceeded("the large write was still waiting for its turn".into())
}

pub(crate) fn decoded(command: &Bytes) -> Result<Command> {
    decode_command(command.clone()).map_err(|error| Error::Invalid(error.to_string()))
}

/// The size of the pieces of a command, if commands above `whole_bytes` are cut. Each piece takes a
/// commit, so a shrunk threshold must not multiply them: the write would miss its deadline.
fn piece_bytes(command_bytes: usize, whole_bytes: usize) -> usize {
    command_bytes.div_ceil(PIECES).clamp(whole_bytes / PIECES, USUAL_WHOLE_BYTES / PIECES)
}

/// The error of a command whose last step was never proposed. Before the deadline it is
/// `NotLeader`, so that the command is sent again.
fn interrupted(deadline: Instant) -> Error {
    match Instant::now() < deadline {
        true => Error::NotLeader { leader: None },
        false => Error::DeadlineExceeded("only a part of the large write was replicated".into()),
    }
}

/// [`Bug::WrongPiece`]: flips a bit in the value of a `Set`, and in the encoded command.
fn plant_wrong_piece(command: &mut Command, encoded: &mut Bytes) {
    if let Operation::Set { value, .. } = &mut command.operation
        && let [most @ .., end] = &value[..]
    {
        *value = [most, &[end ^ 1]].concat().into();
        *encoded = encode_command(command);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shrunk_threshold_cuts_small_commands_into_few_pieces() {
        let pieces = |bytes: usize, whole| bytes.div_ceil(piece_bytes(bytes, whole));
        assert_eq!([1025, 60_000, 1 << 20].map(|bytes| pieces(bytes, 1024)), [4; 3]);
        assert_eq!(pieces(8 << 20, 1024), pieces(8 << 20, USUAL_WHOLE_BYTES));
        for bytes in [MANY_OPERATIONS_BYTES, 8 << 20] {
            assert_eq!(piece_bytes(bytes, USUAL_WHOLE_BYTES), USUAL_WHOLE_BYTES / PIECES);
        }
    }
}
