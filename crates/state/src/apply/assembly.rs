//! A command that is too large for one log entry, while its pieces arrive.
//!
//! The leader [cuts](in_pieces) the encoded command, and proposes one piece after the other, so
//! other commands go between them. The pieces change no key. The last command joins them, and the
//! whole command then takes effect at once. A leader sends one such command at a time, so the first
//! piece of another one replaces whatever is left.
//!
//! [`Machine::memory_beyond`] estimates the memory for applying commands that are too large for
//! this node's own value limit.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;

use crate::{
    Command, LARGEST_VALUE_BYTES, Machine, Operation, TxnOperation, ValueLimit, ValueType,
    codec::{decode_command, encode_command},
    time::UnixMillis,
};

/// The collected pieces are dropped if no further piece comes for this long. The deadline is
/// replicated state.
const PIECE_TIMEOUT_MS: i64 = 30_000;

/// The pieces so far. A clone is a cheap, frozen copy.
#[derive(Debug, Clone)]
pub(crate) struct Assembly {
    /// Identifies the command. All its pieces carry this id.
    pub(crate) id: u64,
    /// When the pieces are dropped, unless another one arrives.
    pub(crate) deadline: UnixMillis,
    /// Usually one part has all pieces. While a frozen copy shares that, each further piece is a
    /// part, or every such copy would keep the earlier pieces once more.
    pub(crate) parts: Vec<Arc<Vec<u8>>>,
}

impl Assembly {
    /// Appends a piece that begins at byte `at`, and reserves `expected` bytes for the whole
    /// command. `None` if the earlier pieces are gone.
    pub(crate) fn add(
        before: Option<Self>,
        id: u64,
        at: u64,
        piece: &[u8],
        expected: usize,
        clock: UnixMillis,
    ) -> Option<Self> {
        let before = before.filter(|one| one.id == id && one.len() as u64 == at);
        let first = || (at == 0).then(|| vec![Arc::default()]);
        let mut parts = before.map(|one| one.parts).or_else(first)?;
        let later = parts.split_off(1);
        if let Some(all) = Arc::get_mut(&mut parts[0]) {
            all.reserve_exact(expected.saturating_sub(all.len()));
            later.into_iter().for_each(|part| all.extend_from_slice(&part));
            all.extend_from_slice(piece);
        } else {
            parts.extend(later.into_iter().chain([Arc::new(piece.to_vec())]));
        }
        Some(Self { id, deadline: UnixMillis(clock.0.saturating_add(PIECE_TIMEOUT_MS)), parts })
    }

    /// The bytes of all pieces so far.
    pub(crate) fn len(&self) -> usize {
        self.parts.iter().map(|part| part.len()).sum()
    }

    /// The whole command; `None` unless these are all of its pieces.
    pub(crate) fn into_command(self, id: u64, length: u64) -> Option<Command> {
        let (bytes, mut parts) = (self.len(), self.parts.into_iter());
        let first = parts.next().filter(|_| self.id == id && bytes as u64 == length)?;
        let mut all = Arc::try_unwrap(first).unwrap_or_else(|shared| {
            let mut copy = Vec::with_capacity(bytes);
            copy.extend_from_slice(&shared);
            copy
        });
        all.reserve_exact(bytes - all.len());
        parts.for_each(|part| all.extend_from_slice(&part));
        decode_command(all.into()).ok()
    }
}

/// A part of an [`Assembly`], to decode it without a copy.
struct Shared(Arc<Vec<u8>>);

impl AsRef<[u8]> for Shared {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Machine {
    /// The memory for applying the commands that were admitted under a higher value limit than
    /// `own`, the limit that this node's memory allows. It covers commands in pieces, and edits
    /// that rebuild a large string.
    pub fn memory_beyond(&self, own: ValueLimit, commands: &[Command]) -> u64 {
        // The history keeps one old value of each key that a command rebuilds.
        let (mut of_pieces, mut rebuilt) = (0, BTreeMap::new());
        for (index, command) in commands.iter().enumerate() {
            match command.operation {
                Operation::Piece { length, .. } | Operation::Assemble { length, .. }
                    if length <= own.message_bytes() as u64 => {}
                Operation::Piece { length, .. } => of_pieces = length,
                Operation::Assemble { length, .. } if self.assembles_strings() => {
                    of_pieces = length
                }
                // Elements may be packed before they are stored.
                Operation::Assemble { length, .. } => of_pieces = 2 * length,
                _ if self.value_limit > own => {
                    for write in writes_of(&command.operation) {
                        if let Operation::Overwrite { key, .. } | Operation::Patch { key, .. } =
                            write
                        {
                            let bytes =
                                self.value_len(command.keyspace, key).max(write.longest().value);
                            let most = rebuilt.entry((index, key)).or_insert(0);
                            *most = bytes.min(LARGEST_VALUE_BYTES).max(*most);
                        }
                    }
                }
                _ => {}
            }
        }
        of_pieces + (rebuilt.values().sum::<usize>() as u64).min(self.value_limit.allowance())
    }

    /// The bytes that joining the pieces would copy now, because frozen copies have shared them.
    pub fn bytes_to_join(&self) -> u64 {
        let is_own = |parts: &[_]| matches!(parts, [only] if Arc::strong_count(only) == 1);
        self.assembly.as_ref().filter(|all| !is_own(&all.parts)).map_or(0, |all| all.len() as u64)
    }

    /// Whether the pieces are one part, and form a command that only sets strings, changes TTLs and
    /// deletes keys.
    fn assembles_strings(&self) -> bool {
        let Some([only]) = self.assembly.as_ref().map(|all| &all.parts[..]) else { return false };
        let whole = decode_command(Bytes::from_owner(Shared(Arc::clone(only))));
        let is_plain = |write: &&Operation| match write {
            Operation::Set { value_type, .. } => *value_type == ValueType::String,
            other => matches!(other, Operation::Touch { .. } | Operation::Delete { .. }),
        };
        whole.is_ok_and(|all| writes_of(&all.operation).iter().all(is_plain))
    }
}

/// The writes in a batch or a transaction, or else the operation itself.
fn writes_of(operation: &Operation) -> Vec<&Operation> {
    match operation {
        Operation::Batch(all) => all.iter().flat_map(writes_of).collect(),
        Operation::Txn(txn) => {
            let writes = txn.then.iter().chain(&txn.otherwise).filter_map(|part| match part {
                TxnOperation::Write(write) => Some(write.unnamed()),
                TxnOperation::Get(_) | TxnOperation::Query(..) => None,
            });
            writes.collect()
        }
        other => vec![other],
    }
}

/// Cuts `whole`, the encoding of `command`, into pieces of `piece_bytes`. Returns the encoded
/// `Piece` commands, and the final `Assemble` command, whose outcome is that of `command`. `memory`
/// is the memory in the command's [`Cost`](crate::Cost).
pub fn in_pieces(
    command: Command,
    whole: Bytes,
    id: u64,
    piece_bytes: usize,
    memory: u64,
) -> (impl Iterator<Item = Bytes>, Bytes) {
    // The last command carries the number and the replies, by which nodes find their own writes.
    let Command { keyspace, number, answers, .. } = command;
    let length = whole.len() as u64;
    let operation = Operation::Assemble { id, length };
    let last = encode_command(&Command { keyspace, number, answers, ..Command::new(operation) });
    let pieces = (0..whole.len()).step_by(piece_bytes).map(move |at| {
        let bytes = whole.slice(at..whole.len().min(at + piece_bytes));
        encode_command(&Command::new(Operation::Piece { id, at: at as u64, length, memory, bytes }))
    });
    (pieces, last)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frozen_copies_share_the_pieces() {
        let command = Command::new(Operation::RaiseRevision(u64::MAX));
        let (whole, mut assembly, mut frozen) = (encode_command(&command), None, Vec::new());
        for (at, piece) in whole.chunks(1).enumerate() {
            assembly = Assembly::add(assembly, 7, at as u64, piece, whole.len(), UnixMillis(0));
            frozen.extend(assembly.clone());
        }
        let parts = frozen.iter().flat_map(|copy| &copy.parts);
        let lengths = BTreeMap::from_iter(parts.map(|part| (Arc::as_ptr(part), part.len())));
        assert_eq!(lengths.values().sum::<usize>(), whole.len());
        assert_eq!(assembly.unwrap().into_command(7, whole.len() as u64), Some(command));
    }
}
