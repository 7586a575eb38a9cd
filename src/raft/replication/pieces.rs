//! Proposes a command that is too large for one log entry in pieces.
//!
//! A large entry would delay all commands behind it, and on a slow link also the answers that keep
//! the leader's lease. So each piece waits until the previous one is applied, and other commands
//! join its entry. The state has room for the pieces of one command, so such commands take turns.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep, timeout_at};

use super::key_locks::Dependent;
use crate::{
    error::{Error, Result},
    memory,
    raft::Node,
    state::{
        Applied, Command, LARGE_VALUES_LEVEL, MAX_BATCH_BYTES, MAX_VALUE_BYTES, Operation, Outcome,
        codec::{apply_cost, decode_command},
        in_pieces, memory_to_apply,
    },
    threshold,
};

threshold! {
    /// The most bytes of a command that is not cut.
    const WHOLE_BYTES = USUAL_WHOLE_BYTES, at least 1024;
}
const USUAL_WHOLE_BYTES: usize = MAX_BATCH_BYTES + 256 * 1024;
/// A piece has this part of those bytes.
const PIECES: usize = 4;
/// A command with more bytes and a higher [cost](apply_cost) takes much memory, so it is cut too.
const MANY_OPERATIONS: (usize, usize) = (256 * 1024, 100_000);
/// How often a command looks whether its keys are still held for another one.
const HELD_PAUSE: Duration = Duration::from_millis(20);

/// How much longer a write of so many bytes may take than a small one. That is enough for links of
/// 100 Mbit/s, which it crosses up to five times.
pub fn transfer_time(bytes: usize) -> Duration {
    const BYTES_PER_MS: usize = 2 * 1024;
    Duration::from_millis(if bytes > MAX_VALUE_BYTES { (bytes / BYTES_PER_MS) as u64 } else { 0 })
}

/// Waits until this node has so many bytes of memory for a large command.
pub async fn wait_for_memory(bytes: u64) {
    while !memory::has_unpromised_room_for(bytes) {
        sleep(memory::POLL).await;
    }
}

/// How much memory the node must keep free after an entry with these commands; `None` if that does
/// not change. A follower cannot refuse a write, so its own clients must give way in time.
pub(crate) fn memory_to_keep(commands: &[Command]) -> Option<u64> {
    commands.iter().rev().find_map(|command| match command.operation {
        Operation::Piece { memory, .. } => Some(memory),
        Operation::Assemble { .. } => Some(0),
        _ => None,
    })
}

impl Node {
    /// Whether this encoded command must come in pieces.
    pub(crate) fn needs_pieces(&self, command: &Bytes) -> bool {
        let is_large = command.len() > WHOLE_BYTES.get()
            || command.len() > MANY_OPERATIONS.0 && apply_cost(command) > MANY_OPERATIONS.1;
        WHOLE_BYTES
            .reached_if(is_large && self.state().read().feature_level() >= LARGE_VALUES_LEVEL)
    }

    /// As [`Self::propose`]. Only the last step can have an unknown outcome.
    pub(crate) async fn propose_in_pieces(
        &self,
        command: Bytes,
        deadline: Instant,
    ) -> Result<Applied> {
        let key_locks = self.state().key_locks();
        let turn = async {
            // The proposer cannot see the keys in pieces.
            while key_locks.stop(&command) {
                sleep(HELD_PAUSE).await;
            }
            self.turn_of_pieces.lock().await
        };
        let late =
            |_| Error::DeadlineExceeded("the large write was still waiting for its turn".into());
        let _turn = timeout_at(deadline, turn).await.map_err(late)?;
        let whole = decode_command(command.clone());
        let whole = whole.map_err(|error| Error::Invalid(error.to_string()))?;
        let dependent = Dependent::among(std::slice::from_ref(&whole));
        let needed = memory_to_apply(whole.operation.count(), command.len());
        let piece_bytes = piece_bytes(command.len(), WHOLE_BYTES.get());
        let (pieces, last) = in_pieces((whole, command), rand::random(), piece_bytes);
        timeout_at(deadline, wait_for_memory(needed)).await.map_err(late)?;
        for piece in pieces {
            match self.proposer.propose(piece, deadline).await {
                Ok(Applied { outcome: Outcome::Done, .. }) => {}
                Ok(_) | Err(Error::OutcomeUnknown(_)) => return Err(interrupted(deadline)),
                Err(error) => return Err(error),
            }
        }
        let applied = self.proposer.propose(last, deadline).await?;
        key_locks.applied(dependent, std::slice::from_ref(&applied));
        Ok(applied)
    }
}

/// The size of the pieces of a command, if commands above `whole_bytes` are cut. Each piece takes a
/// commit, so a shrunk threshold must not multiply them: the write would miss its deadline.
fn piece_bytes(command_bytes: usize, whole_bytes: usize) -> usize {
    command_bytes.div_ceil(PIECES).clamp(whole_bytes / PIECES, USUAL_WHOLE_BYTES / PIECES)
}

/// The error of a command whose last step was never proposed.
fn interrupted(deadline: Instant) -> Error {
    match Instant::now() < deadline {
        true => Error::NotLeader { leader: None },
        false => Error::DeadlineExceeded("only a part of the large write was replicated".into()),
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
        for bytes in [MANY_OPERATIONS.0, 8 << 20] {
            assert_eq!(piece_bytes(bytes, USUAL_WHOLE_BYTES), USUAL_WHOLE_BYTES / PIECES);
        }
    }
}
