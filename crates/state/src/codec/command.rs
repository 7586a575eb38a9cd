//! Encodes commands, and the log entries that carry many of them.

use bytes::Bytes;

use super::{
    DecodeError, VERSION,
    wire::{MAX_VARINT_BYTES, Reader, Writer},
};
use crate::{
    Command, Edit, LoggedAnswer, MAX_EDIT_ELEMENTS, Operation, Policy, SessionId, Stamp,
    TxnOperation, WriteNumber, command::operation::get_operation, time::UnixMillis,
};

/// Flags of a command.
const HAS_SESSION: u8 = 1;
/// The operation edits a hash. The decoder checks this against the operation.
const EDITS_HASHES: u8 = 2;
/// The operation's `weight` follows the keyspace.
const HAS_ELEMENTS: u8 = 4;
/// The write's number follows the session.
const HAS_NUMBER: u8 = 8;
/// Answers to clients follow the operation.
const HAS_ANSWERS: u8 = 16;
/// The bytes of restored stream metadata precede the operation.
const RESTORES: u8 = 32;

/// Smallest encoded answer: two numbers and an empty answer.
const LEAST_ANSWER_BYTES: u64 = 10;
/// Smallest encoded command with its length: length, version, flags, keyspace and tag.
const LEAST_COMMAND_BYTES: u64 = 5;

/// Encodes a command, once, on the node that receives it. [`Command::validate`] must check it
/// first.
pub fn encode_command(command: &Command) -> Bytes {
    let Command { operation, answers, .. } = command;
    let answered: usize = answers.iter().map(|one| 24 + one.answer.len()).sum();
    let room = 32 + 48 * operation.count() + operation.payload_bytes() + answered;
    let mut out = Writer::with_capacity(room);
    out.u8(VERSION);
    let elements = weight(operation);
    out.u8(flag(command.session.is_some(), HAS_SESSION)
        | flag(edits_hashes(operation), EDITS_HASHES)
        | flag(elements > 0, HAS_ELEMENTS)
        | flag(command.number.is_some(), HAS_NUMBER)
        | flag(!answers.is_empty(), HAS_ANSWERS)
        | flag(command.restored_metadata > 0, RESTORES));
    out.varint(command.keyspace.into());
    if elements > 0 {
        out.varint(elements as u64);
    }
    if let Some(session) = &command.session {
        out.varint(session.session);
        out.varint(session.sequence);
        out.varint(session.first_unacknowledged);
    }
    if let Some(number) = &command.number {
        out.u64_le(number.start);
        out.varint(number.number);
        out.varint(number.term);
    }
    if command.restored_metadata > 0 {
        out.varint(command.restored_metadata.into());
    }
    command.operation.put(&mut out);
    if !answers.is_empty() {
        out.varint(answers.len() as u64);
        for LoggedAnswer { start, number, answer } in answers {
            out.u64_le(*start);
            out.varint(*number);
            out.bytes(answer);
        }
    }
    out.finish()
}

/// Decodes a command. Its keys and values share the buffer.
///
/// # Errors
/// If the bytes are not exactly one command of a known version. Limits are not checked: call
/// [`Command::validate`] before proposing a command from another node.
pub fn decode_command(bytes: Bytes) -> Result<Command, DecodeError> {
    let mut reader = Reader::new("command", bytes);
    let head = Head::read(&mut reader)?;
    let Head { edits_hashes, elements, keyspace, session, number, restored_metadata, has_answers } =
        head;
    let operation = get_operation(&mut reader)?;
    let answers = if has_answers { get_answers(&mut reader)? } else { Vec::new() };
    if has_answers && answers.is_empty() {
        return Err(reader.inconsistent("it announces answers and has none"));
    }
    if self::edits_hashes(&operation) != edits_hashes || weight(&operation) != elements {
        return Err(reader.inconsistent("its flags do not match its operation"));
    }
    reader.finish()?;
    Ok(Command { keyspace, session, number, operation, answers, restored_metadata })
}

/// A number in the head of a command, which every release checks against the operation. It is a
/// part of the format, and nothing else depends on it.
fn weight(operation: &Operation) -> usize {
    let of_branch = |branch: &[TxnOperation]| {
        let of_part = |part: &TxnOperation| match part {
            TxnOperation::Get(_) => 0,
            TxnOperation::Query(..) => 1024,
            TxnOperation::Write(write) => weight(write),
        };
        branch.iter().map(of_part).sum::<usize>()
    };
    let of_joined = |one: &Operation| match one {
        Operation::Txn(txn) => weight(one) + 4 * txn.count(),
        _ => weight(one),
    };
    match operation.unnamed() {
        Operation::Set { value, value_type, .. } if value_type.has_elements() => {
            2 + value.len() / 16
        }
        Operation::Edit { edit, .. } if edit.is_search() => 1024,
        Operation::Edit { edit: Edit::RemoveSpan(_), .. } => 1024,
        Operation::Edit { edit, .. } => 2 + edit.count(),
        Operation::Take { take, .. } => {
            2 + take.count.min(take.most_bytes).min(MAX_EDIT_ELEMENTS as u64) as usize
        }
        Operation::Transfer { .. } => 2,
        Operation::Overwrite { .. } | Operation::Patch { .. } => 16,
        Operation::Batch(all) => all.iter().map(of_joined).sum(),
        Operation::Txn(txn) => of_branch(&txn.then).max(of_branch(&txn.otherwise)),
        _ => 0,
    }
}

/// A flag of the same kind: whether the operation edits a hash, or one in it does.
fn edits_hashes(operation: &Operation) -> bool {
    match operation.unnamed() {
        Operation::Batch(all) => all.iter().any(edits_hashes),
        Operation::Txn(txn) => txn.operations().filter_map(TxnOperation::write).any(edits_hashes),
        other => matches!(other, Operation::EditHash { .. }),
    }
}

/// What precedes a command's operation.
struct Head {
    edits_hashes: bool,
    elements: usize,
    keyspace: u32,
    session: Option<SessionId>,
    number: Option<WriteNumber>,
    restored_metadata: u32,
    has_answers: bool,
}

impl Head {
    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        reader.version(VERSION)?;
        let known = HAS_SESSION | EDITS_HASHES | HAS_ELEMENTS | HAS_NUMBER | HAS_ANSWERS | RESTORES;
        let flags = reader.flags(known)?;
        let has = |flag| flags & flag != 0;
        let head = Self {
            edits_hashes: has(EDITS_HASHES),
            keyspace: reader.varint_u32()?,
            elements: if has(HAS_ELEMENTS) { reader.varint_u32()? as usize } else { 0 },
            session: has(HAS_SESSION).then(|| get_session(reader)).transpose()?,
            number: has(HAS_NUMBER).then(|| get_number(reader)).transpose()?,
            restored_metadata: if has(RESTORES) { reader.varint_u32()? } else { 0 },
            has_answers: has(HAS_ANSWERS),
        };
        if has(HAS_ELEMENTS) && head.elements == 0 {
            return Err(reader.inconsistent("it announces elements and has none"));
        }
        if has(RESTORES) && head.restored_metadata == 0 {
            return Err(reader.inconsistent("it announces restored metadata and has none"));
        }
        Ok(head)
    }
}

fn get_session(reader: &mut Reader) -> Result<SessionId, DecodeError> {
    Ok(SessionId {
        session: reader.varint()?,
        sequence: reader.varint()?,
        first_unacknowledged: reader.varint()?,
    })
}

fn get_number(reader: &mut Reader) -> Result<WriteNumber, DecodeError> {
    Ok(WriteNumber { start: reader.u64_le()?, number: reader.varint()?, term: reader.varint()? })
}

fn get_answers(reader: &mut Reader) -> Result<Vec<LoggedAnswer>, DecodeError> {
    let answer = |reader: &mut Reader| {
        let (start, number) = (reader.u64_le()?, reader.varint()?);
        Ok(LoggedAnswer { start, number, answer: reader.bytes()? })
    };
    (0..reader.count(LEAST_ANSWER_BYTES)?).map(|_| answer(reader)).collect()
}

/// Encodes a log entry: a stamp and commands from [`encode_command`], which are copied as they are.
pub fn encode_entry(stamp: &Stamp, commands: &[Bytes]) -> Bytes {
    let payload: usize = commands.iter().map(|command| command.len() + 4).sum();
    let mut out =
        Writer::with_capacity(1 + 3 * MAX_VARINT_BYTES + 8 * stamp.access_hints.len() + payload);
    out.u8(VERSION);
    out.signed(stamp.now.0);
    out.varint(stamp.access_hints.len() as u64);
    for hint in &stamp.access_hints {
        out.u64_le(*hint);
    }
    out.varint(commands.len() as u64);
    for command in commands {
        out.bytes(command);
    }
    out.finish()
}

/// Decodes a log entry into its stamp and commands. Keys and values share the buffer.
///
/// # Errors
/// If the bytes are not exactly one entry of a known version with valid commands.
pub fn decode_entry(bytes: Bytes) -> Result<(Stamp, Vec<Command>), DecodeError> {
    split_entry(bytes, decode_command)
}

/// Reads a log entry, and passes the bytes of each command to `decode`.
fn split_entry<T>(
    bytes: Bytes,
    decode: impl Fn(Bytes) -> Result<T, DecodeError>,
) -> Result<(Stamp, Vec<T>), DecodeError> {
    let mut reader = Reader::new("log entry", bytes);
    reader.version(VERSION)?;
    let now = UnixMillis(reader.signed()?);
    let count = reader.count(8)?;
    let access_hints = (0..count).map(|_| reader.u64_le()).collect::<Result<_, _>>()?;
    let count = reader.count(LEAST_COMMAND_BYTES)?;
    let mut commands = Vec::with_capacity(count);
    for _ in 0..count {
        commands.push(decode(reader.bytes()?)?);
    }
    reader.finish()?;
    Ok((Stamp { now, access_hints }, commands))
}

/// The same entry without its first `skipped` commands and its access hints.
///
/// # Errors
/// As [`decode_entry`].
pub fn rest_of_entry(entry: Bytes, skipped: usize) -> Result<Bytes, DecodeError> {
    let (Stamp { now, .. }, commands) = split_entry(entry, Ok)?;
    let stamp = Stamp { now, access_hints: Vec::new() };
    Ok(encode_entry(&stamp, commands.get(skipped..).unwrap_or_default()))
}

/// Counts the commands in a log entry without decoding them, for metrics. An unreadable entry
/// counts 0.
pub fn count_commands(entry: &Bytes) -> u64 {
    let mut reader = Reader::new("log entry", entry.clone());
    let mut count = || -> Result<usize, DecodeError> {
        reader.version(VERSION)?;
        reader.signed()?;
        for _ in 0..reader.count(8)? {
            reader.u64_le()?;
        }
        reader.count(LEAST_COMMAND_BYTES)
    };
    count().map_or(0, |count| count as u64)
}

/// Writes an eviction policy, in commands and snapshots.
pub(crate) fn put_policy(out: &mut Writer, policy: Policy) {
    out.u8(match policy {
        Policy::NoEviction => 0,
        Policy::AllKeys => 1,
        Policy::Volatile => 2,
        Policy::VolatileTtl => 3,
    });
}

/// Reads an eviction policy.
pub(crate) fn get_policy(reader: &mut Reader) -> Result<Policy, DecodeError> {
    Ok(match reader.u8()? {
        0 => Policy::NoEviction,
        1 => Policy::AllKeys,
        2 => Policy::Volatile,
        3 => Policy::VolatileTtl,
        tag => return Err(reader.unknown("policy", tag.into())),
    })
}

pub(crate) fn flag(set: bool, flag: u8) -> u8 {
    if set { flag } else { 0 }
}

/// Writes the number, if any. The caller records its presence in a flag.
pub(crate) fn put_optional(out: &mut Writer, value: Option<u64>) {
    if let Some(value) = value {
        out.varint(value);
    }
}

pub(crate) fn get_optional(reader: &mut Reader, present: bool) -> Result<Option<u64>, DecodeError> {
    if present { reader.varint().map(Some) } else { Ok(None) }
}
