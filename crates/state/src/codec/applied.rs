//! Encodes the results of commands, for the node that received them and for the session table.

use bytes::Bytes;

use super::{
    DecodeError, VERSION,
    elements::{collection_type, get_result, put_result},
    wire::{Reader, Writer},
};
use crate::{
    Applied, MAX_BATCH_OPERATIONS, MAX_TXN_OPERATIONS, Outcome, ValueType, Versioned,
    error::{Bounded, Rejection},
    time::UnixMillis,
};

// Tags of outcomes.
const SET: u8 = 1;
const DELETED: u8 = 2;
const INCREMENTED: u8 = 3;
const BATCH: u8 = 4;
const OPENED: u8 = 5;
const REJECTED: u8 = 6;
const BOOT_RECORDED: u8 = 7;
const TOUCHED: u8 = 8;
const TXN: u8 = 9;
const GOT: u8 = 10;
const SLICE_DELETED: u8 = 11;
const SESSION_OPENED: u8 = 12;
const KEYSPACE_CREATED: u8 = 13;
const DONE: u8 = 14;
const HASH_EDITED: u8 = 15;
const CLAIMED: u8 = 16;
const COLLECTION: u8 = 17;

// Tags of rejections.
const CONDITION_FAILED: u8 = 1;
const NOT_A_NUMBER: u8 = 2;
const OUT_OF_RANGE: u8 = 3;
const NOT_OPEN: u8 = 4;
const NO_ROOM: u8 = 5;
const NO_KEYSPACE: u8 = 6;
const KEYSPACE_EXISTS: u8 = 7;
const CAPS_TOO_LARGE: u8 = 8;
const CAP_BELOW_USAGE: u8 = 9;
const SESSION_EXPIRED: u8 = 10;
const SEQUENCE_EXPIRED: u8 = 11;
const TOO_MANY: u8 = 12;
const IN_TXN: u8 = 13;
const ANSWER_TOO_LARGE: u8 = 14;
const SESSION_EXISTS: u8 = 15;
const WRONG_TYPE: u8 = 16;
const HASH_TOO_LARGE: u8 = 17;
const HELD: u8 = 18;
const NOT_HELD: u8 = 19;
const TOO_LATE: u8 = 20;
const ELSEWHERE: u8 = 21;
const FROZEN: u8 = 22;
const AWAITING_SHARDS: u8 = 23;
const OUT_OF_STEP: u8 = 24;
const APART: u8 = 25;
const CROSS_SLOT: u8 = 26;
const TOO_COSTLY: u8 = 27;
const ENTRY_FULL: u8 = 28;
const WRITE_TOO_LARGE: u8 = 29;

// Flags. Each belongs to the flag byte of certain outcomes, of a rejection or of a value, so their
// numbers overlap.
const HAS_PREVIOUS: u8 = 1;
const EXISTED: u8 = 2;
const EXISTS: u8 = 1;
const ACCEPTED: u8 = 1;
/// Flag of Claimed.
const IS_HOLDER: u8 = 1;
const HAS_DEADLINE: u8 = 1;
const IS_HASH: u8 = 2;
/// The value is a summary, which begins with its type.
const IS_COLLECTION: u8 = 4;
/// Flag of Touched, besides [`HAS_PREVIOUS`] and [`EXISTED`].
const EXPIRES: u8 = 4;
const SUCCEEDED: u8 = 1;
const HAS_NEXT: u8 = 1;

const LEAST_OUTCOME_BYTES: u64 = 1;

/// Encodes the result of a command.
pub fn encode_applied(applied: &Applied) -> Bytes {
    let values = applied.outcome.value_bytes();
    let outcomes = match &applied.outcome {
        Outcome::Batch(outcomes) | Outcome::Txn { results: outcomes, .. } => outcomes.len(),
        _ => usize::from(values > 0),
    };
    let mut out = Writer::with_capacity(32 + 56 * outcomes + values);
    out.u8(VERSION);
    out.varint(applied.revision);
    out.signed(applied.clock.0);
    put_outcome(&mut out, &applied.outcome);
    out.finish()
}

/// Decodes the result of a command. Values share the buffer.
///
/// # Errors
/// If the bytes are not exactly one result of a known version.
pub fn decode_applied(bytes: Bytes) -> Result<Applied, DecodeError> {
    let mut reader = Reader::new("outcome", bytes);
    reader.version(VERSION)?;
    let revision = reader.varint()?;
    let clock = UnixMillis(reader.signed()?);
    let outcome = match reader.u8()? {
        BATCH => {
            let count = reader.count(LEAST_OUTCOME_BYTES)?;
            // Outcomes are larger in memory than encoded, so limit what the count may allocate.
            let mut outcomes = Vec::with_capacity(count.min(MAX_BATCH_OPERATIONS));
            for _ in 0..count {
                outcomes.push(match reader.u8()? {
                    TXN => get_txn(&mut reader)?,
                    tag => get_plain_outcome(&mut reader, tag)?,
                });
            }
            Outcome::Batch(outcomes)
        }
        TXN => get_txn(&mut reader)?,
        tag => get_plain_outcome(&mut reader, tag)?,
    };
    reader.finish()?;
    Ok(Applied { revision, clock, outcome })
}

fn put_outcome(out: &mut Writer, outcome: &Outcome) {
    match outcome {
        Outcome::Set { version, previous } => {
            out.u8(SET);
            out.u8(if previous.is_some() { HAS_PREVIOUS } else { 0 });
            out.varint(*version);
            put_previous(out, previous.as_ref());
        }
        Outcome::Deleted { existed, previous } => {
            out.u8(DELETED);
            out.u8(if previous.is_some() { HAS_PREVIOUS } else { 0 }
                | if *existed { EXISTED } else { 0 });
            put_previous(out, previous.as_ref());
        }
        Outcome::Incremented { value, version } => {
            out.u8(INCREMENTED);
            out.signed(*value);
            out.varint(*version);
        }
        Outcome::Batch(outcomes) => {
            out.u8(BATCH);
            out.varint(outcomes.len() as u64);
            for outcome in outcomes {
                put_outcome(out, outcome);
            }
        }
        Outcome::Opened => out.u8(OPENED),
        Outcome::BootRecorded { accepted } => {
            out.u8(BOOT_RECORDED);
            out.u8(if *accepted { ACCEPTED } else { 0 });
        }
        Outcome::Touched { existed, deadline, value } => {
            out.u8(TOUCHED);
            out.u8(flag(value.is_some(), HAS_PREVIOUS)
                | flag(*existed, EXISTED)
                | flag(deadline.is_some(), EXPIRES));
            if let Some(deadline) = deadline {
                out.signed(deadline.0);
            }
            put_previous(out, value.as_ref());
        }
        Outcome::Txn { succeeded, results } => {
            out.u8(TXN);
            out.u8(flag(*succeeded, SUCCEEDED));
            out.varint(results.len() as u64);
            for result in results {
                put_outcome(out, result);
            }
        }
        Outcome::Got(found) => {
            out.u8(GOT);
            out.u8(flag(found.is_some(), HAS_PREVIOUS));
            put_previous(out, found.as_ref());
        }
        Outcome::SliceDeleted { deleted, next, up_to } => {
            out.u8(SLICE_DELETED);
            out.u8(flag(next.is_some(), HAS_NEXT));
            out.varint(*deleted);
            out.varint(*up_to);
            if let Some(next) = next {
                out.bytes(next);
            }
        }
        Outcome::SessionOpened { session } => {
            out.u8(SESSION_OPENED);
            out.varint(*session);
        }
        Outcome::KeyspaceCreated { id } => {
            out.u8(KEYSPACE_CREATED);
            out.varint((*id).into());
        }
        Outcome::Done => out.u8(DONE),
        Outcome::HashEdited { result } => {
            out.u8(HASH_EDITED);
            out.signed(*result);
        }
        Outcome::Collection(picked) => {
            out.u8(COLLECTION);
            put_result(out, picked);
        }
        Outcome::Claimed { token, held } => {
            out.u8(CLAIMED);
            out.u8(flag(*held, IS_HOLDER));
            out.varint(*token);
        }
        Outcome::Rejected(rejection) => {
            out.u8(REJECTED);
            put_rejection(out, rejection);
        }
    }
}

fn get_txn(reader: &mut Reader) -> Result<Outcome, DecodeError> {
    let succeeded = reader.flags(SUCCEEDED)? & SUCCEEDED != 0;
    let count = reader.count(LEAST_OUTCOME_BYTES)?;
    let mut results = Vec::with_capacity(count.min(MAX_TXN_OPERATIONS));
    for _ in 0..count {
        let tag = reader.u8()?;
        results.push(get_plain_outcome(reader, tag)?);
    }
    Ok(Outcome::Txn { succeeded, results })
}

/// Reads an outcome that may be part of a transaction.
fn get_plain_outcome(reader: &mut Reader, tag: u8) -> Result<Outcome, DecodeError> {
    match tag {
        SET => {
            let flags = reader.flags(HAS_PREVIOUS)?;
            Ok(Outcome::Set { version: reader.varint()?, previous: get_previous(reader, flags)? })
        }
        DELETED => {
            let flags = reader.flags(HAS_PREVIOUS | EXISTED)?;
            Ok(Outcome::Deleted {
                existed: flags & EXISTED != 0,
                previous: get_previous(reader, flags)?,
            })
        }
        INCREMENTED => {
            Ok(Outcome::Incremented { value: reader.signed()?, version: reader.varint()? })
        }
        OPENED => Ok(Outcome::Opened),
        BOOT_RECORDED => {
            Ok(Outcome::BootRecorded { accepted: reader.flags(ACCEPTED)? & ACCEPTED != 0 })
        }
        REJECTED => get_rejection(reader).map(Outcome::Rejected),
        TOUCHED => {
            let flags = reader.flags(HAS_PREVIOUS | EXISTED | EXPIRES)?;
            let deadline =
                if flags & EXPIRES != 0 { Some(UnixMillis(reader.signed()?)) } else { None };
            Ok(Outcome::Touched {
                existed: flags & EXISTED != 0,
                deadline,
                value: get_previous(reader, flags)?,
            })
        }
        GOT => {
            let flags = reader.flags(HAS_PREVIOUS)?;
            get_previous(reader, flags).map(Outcome::Got)
        }
        SLICE_DELETED => {
            let flags = reader.flags(HAS_NEXT)?;
            Ok(Outcome::SliceDeleted {
                deleted: reader.varint()?,
                up_to: reader.varint()?,
                next: if flags & HAS_NEXT != 0 { Some(reader.bytes()?) } else { None },
            })
        }
        SESSION_OPENED => Ok(Outcome::SessionOpened { session: reader.varint()? }),
        KEYSPACE_CREATED => Ok(Outcome::KeyspaceCreated { id: reader.varint_u32()? }),
        DONE => Ok(Outcome::Done),
        COLLECTION => get_result(reader).map(Outcome::Collection),
        HASH_EDITED => Ok(Outcome::HashEdited { result: reader.signed()? }),
        CLAIMED => {
            let held = reader.flags(IS_HOLDER)? & IS_HOLDER != 0;
            Ok(Outcome::Claimed { held, token: reader.varint()? })
        }
        BATCH | TXN => Err(DecodeError::NestedBatch),
        tag => Err(reader.unknown("result", tag.into())),
    }
}

fn put_rejection(out: &mut Writer, rejection: &Rejection) {
    match rejection {
        Rejection::ConditionFailed { current } => {
            out.u8(CONDITION_FAILED);
            out.u8(if current.is_some() { EXISTS } else { 0 });
            if let Some(version) = current {
                out.varint(*version);
            }
        }
        Rejection::NotANumber => out.u8(NOT_A_NUMBER),
        Rejection::OutOfRange => out.u8(OUT_OF_RANGE),
        Rejection::WrongType => out.u8(WRONG_TYPE),
        Rejection::HashTooLarge => out.u8(HASH_TOO_LARGE),
        Rejection::Held => out.u8(HELD),
        Rejection::NotHeld => out.u8(NOT_HELD),
        Rejection::TooLate => out.u8(TOO_LATE),
        Rejection::Elsewhere { shard } => {
            out.u8(ELSEWHERE);
            out.varint((*shard).into());
        }
        Rejection::Apart { partition } => out.raw(&[APART, *partition]),
        Rejection::CrossSlot(which) => {
            out.u8(CROSS_SLOT);
            out.bytes(which.as_bytes());
        }
        Rejection::Frozen => out.u8(FROZEN),
        Rejection::AwaitingShards => out.u8(AWAITING_SHARDS),
        Rejection::OutOfStep => out.u8(OUT_OF_STEP),
        Rejection::NotOpen => out.u8(NOT_OPEN),
        Rejection::NoRoom { needed, cap } => {
            out.u8(NO_ROOM);
            out.varint(*needed);
            out.varint(*cap);
        }
        Rejection::NoKeyspace => out.u8(NO_KEYSPACE),
        Rejection::KeyspaceExists => out.u8(KEYSPACE_EXISTS),
        Rejection::CapsTooLarge { available } => {
            out.u8(CAPS_TOO_LARGE);
            out.varint(*available);
        }
        Rejection::CapBelowUsage { stored, cap, excess } => {
            out.u8(CAP_BELOW_USAGE);
            out.varint(*stored);
            out.varint(*cap);
            out.varint(*excess);
        }
        Rejection::SessionExists => out.u8(SESSION_EXISTS),
        Rejection::SessionExpired => out.u8(SESSION_EXPIRED),
        Rejection::SequenceExpired => out.u8(SEQUENCE_EXPIRED),
        Rejection::TooMany { what, limit } => {
            out.u8(TOO_MANY);
            out.u8(match what {
                Bounded::Sessions => 1,
                Bounded::SessionOutcomes => 2,
                Bounded::SessionBytes => 3,
                Bounded::Keyspaces => 4,
                Bounded::ClaimBytes => 5,
                Bounded::Spread => 6,
            });
            out.varint(*limit);
        }
        Rejection::Txn { index, rejection } => {
            out.u8(IN_TXN);
            out.varint((*index).into());
            put_rejection(out, rejection);
        }
        Rejection::EntryFull => out.u8(ENTRY_FULL),
        Rejection::WriteTooLarge { count, bytes } => {
            out.u8(WRITE_TOO_LARGE);
            out.varint(*count);
            out.varint(*bytes);
        }
        Rejection::TooCostly { limit } => {
            out.u8(TOO_COSTLY);
            out.varint(*limit);
        }
        Rejection::AnswerTooLarge { limit } => {
            out.u8(ANSWER_TOO_LARGE);
            out.varint(*limit);
        }
    }
}

fn get_rejection(reader: &mut Reader) -> Result<Rejection, DecodeError> {
    match reader.u8()? {
        IN_TXN => {
            let index = reader.varint_u32()?;
            let tag = reader.u8()?;
            Ok(Rejection::Txn { index, rejection: Box::new(get_plain_rejection(reader, tag)?) })
        }
        tag => get_plain_rejection(reader, tag),
    }
}

/// Reads a rejection that may be part of a transaction's rejection. These do not nest further.
fn get_plain_rejection(reader: &mut Reader, tag: u8) -> Result<Rejection, DecodeError> {
    match tag {
        CONDITION_FAILED => {
            let exists = reader.flags(EXISTS)? & EXISTS != 0;
            let current = if exists { Some(reader.varint()?) } else { None };
            Ok(Rejection::ConditionFailed { current })
        }
        NOT_A_NUMBER => Ok(Rejection::NotANumber),
        OUT_OF_RANGE => Ok(Rejection::OutOfRange),
        WRONG_TYPE => Ok(Rejection::WrongType),
        HASH_TOO_LARGE => Ok(Rejection::HashTooLarge),
        HELD => Ok(Rejection::Held),
        NOT_HELD => Ok(Rejection::NotHeld),
        TOO_LATE => Ok(Rejection::TooLate),
        ELSEWHERE => Ok(Rejection::Elsewhere { shard: reader.varint_u32()? }),
        APART => Ok(Rejection::Apart { partition: reader.u8()? }),
        CROSS_SLOT => Ok(Rejection::CrossSlot(reader.text()?.into())),
        FROZEN => Ok(Rejection::Frozen),
        AWAITING_SHARDS => Ok(Rejection::AwaitingShards),
        OUT_OF_STEP => Ok(Rejection::OutOfStep),
        NOT_OPEN => Ok(Rejection::NotOpen),
        NO_ROOM => Ok(Rejection::NoRoom { needed: reader.varint()?, cap: reader.varint()? }),
        NO_KEYSPACE => Ok(Rejection::NoKeyspace),
        KEYSPACE_EXISTS => Ok(Rejection::KeyspaceExists),
        CAPS_TOO_LARGE => Ok(Rejection::CapsTooLarge { available: reader.varint()? }),
        CAP_BELOW_USAGE => Ok(Rejection::CapBelowUsage {
            stored: reader.varint()?,
            cap: reader.varint()?,
            excess: reader.varint()?,
        }),
        SESSION_EXISTS => Ok(Rejection::SessionExists),
        SESSION_EXPIRED => Ok(Rejection::SessionExpired),
        SEQUENCE_EXPIRED => Ok(Rejection::SequenceExpired),
        TOO_MANY => {
            let what = match reader.u8()? {
                1 => Bounded::Sessions,
                2 => Bounded::SessionOutcomes,
                3 => Bounded::SessionBytes,
                4 => Bounded::Keyspaces,
                5 => Bounded::ClaimBytes,
                6 => Bounded::Spread,
                tag => return Err(reader.unknown("bound", tag.into())),
            };
            Ok(Rejection::TooMany { what, limit: reader.varint()? })
        }
        ENTRY_FULL => Ok(Rejection::EntryFull),
        WRITE_TOO_LARGE => {
            Ok(Rejection::WriteTooLarge { count: reader.varint()?, bytes: reader.varint()? })
        }
        TOO_COSTLY => Ok(Rejection::TooCostly { limit: reader.varint()? }),
        ANSWER_TOO_LARGE => Ok(Rejection::AnswerTooLarge { limit: reader.varint()? }),
        tag => Err(reader.unknown("rejection", tag.into())),
    }
}

/// Writes a value that an outcome returns, if any. The outcome's flags say whether one follows.
fn put_previous(out: &mut Writer, previous: Option<&Versioned>) {
    if let Some(Versioned { value, value_type, version, deadline }) = previous {
        out.u8(flag(deadline.is_some(), HAS_DEADLINE)
            | flag(*value_type == ValueType::Hash, IS_HASH)
            | flag(value_type.has_elements(), IS_COLLECTION));
        out.varint(*version);
        if let Some(deadline) = deadline {
            out.signed(deadline.0);
        }
        out.paged(value);
    }
}

fn get_previous(reader: &mut Reader, outcome_flags: u8) -> Result<Option<Versioned>, DecodeError> {
    if outcome_flags & HAS_PREVIOUS == 0 {
        return Ok(None);
    }
    let flags = reader.flags(HAS_DEADLINE | IS_HASH | IS_COLLECTION)?;
    let version = reader.varint()?;
    let deadline =
        if flags & HAS_DEADLINE != 0 { Some(UnixMillis(reader.signed()?)) } else { None };
    let value = reader.bytes()?;
    let value_type = match flags & (IS_HASH | IS_COLLECTION) {
        0 => ValueType::String,
        IS_HASH => ValueType::Hash,
        IS_COLLECTION => collection_type(reader, value.first().copied().unwrap_or(0))?,
        both => return Err(reader.unknown("flags", both.into())),
    };
    Ok(Some(Versioned { value: value.into(), value_type, version, deadline }))
}

fn flag(set: bool, flag: u8) -> u8 {
    if set { flag } else { 0 }
}
