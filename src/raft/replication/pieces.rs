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
        Applied, LARGE_VALUES_LEVEL, MAX_BATCH_BYTES, MAX_VALUE_BYTES, Outcome,
        codec::decode_command, in_pieces,
    },
    threshold,
};

threshold! {
    /// The most bytes of a command that is not cut.
    const WHOLE_BYTES = MAX_BATCH_BYTES + 256 * 1024, at least 1024;
}
/// A piece has this part of those bytes.
const PIECES: usize = 4;
/// Sending or applying the command allocates about so many times its size.
const COPIES: u64 = 3;
/// How often a command looks whether its keys are still held for another one.
const HELD_PAUSE: Duration = Duration::from_millis(20);

/// How much longer a write of so many bytes may take than a small one. That is enough for links of
/// 100 Mbit/s, which it crosses up to five times.
pub fn transfer_time(bytes: usize) -> Duration {
    const BYTES_PER_MS: usize = 2 * 1024;
    Duration::from_millis(if bytes > MAX_VALUE_BYTES { (bytes / BYTES_PER_MS) as u64 } else { 0 })
}

/// Waits until this node has memory to send or apply a large command of so many bytes.
pub async fn wait_for_memory(bytes: usize) {
    while !memory::has_room_for(COPIES * bytes as u64) {
        sleep(memory::POLL).await;
    }
}

impl Node {
    /// Whether this encoded command must come in pieces.
    pub(crate) fn needs_pieces(&self, command: &Bytes) -> bool {
        WHOLE_BYTES.reached_if(
            command.len() > WHOLE_BYTES.get()
                && self.state().read().feature_level() >= LARGE_VALUES_LEVEL,
        )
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
            let turn = self.turn_of_pieces.lock().await;
            wait_for_memory(command.len()).await;
            turn
        };
        let _turn = timeout_at(deadline, turn).await.map_err(|_| {
            Error::DeadlineExceeded("the large write was still waiting for its turn".into())
        })?;
        let whole = decode_command(command.clone());
        let whole = whole.map_err(|error| Error::Invalid(error.to_string()))?;
        let dependent = Dependent::among(std::slice::from_ref(&whole));
        let (pieces, last) =
            in_pieces((whole, command), rand::random(), WHOLE_BYTES.get() / PIECES);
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

/// The error of a command whose last step was never proposed.
fn interrupted(deadline: Instant) -> Error {
    match Instant::now() < deadline {
        true => Error::NotLeader { leader: None },
        false => Error::DeadlineExceeded("only a part of the large write was replicated".into()),
    }
}
