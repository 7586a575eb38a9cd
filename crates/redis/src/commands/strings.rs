//! Commands on strings.

use std::ops::Range;

use bytes::Bytes;

use super::expiry::{Expiry, Unit};
use crate::{
    planning::{
        command::{Command, Flag, Keys, Run},
        plan::Plan,
    },
    protocol::{
        arguments::{Arguments, integer},
        errors::SYNTAX,
        reply::Reply,
    },
    service::{CheckedTxn, ValuePart},
    state::{
        Condition, Event, LARGEST_VALUE_BYTES, Operation, Outcome, PagedBytes, TouchCondition, Ttl,
        TtlChange, TxnOperation, ValueType, validate_value,
    },
    values::{
        decimal,
        operations::{Operations, Transaction, next, plain_set, string, write},
    },
};

/// The commands of this file.
pub(crate) const COMMANDS: &[Command] = &[
    Command::new("get", 2, Keys::Read, Run::Data(get), "Returns the string value of a key"),
    Command::new("mget", -2, Keys::ReadAll, Run::Data(mget), "Returns the values of several keys"),
    Command::new("strlen", 2, Keys::Read, Run::Data(strlen), "Returns the length of a string"),
    Command::new("getrange", 4, Keys::Read, Run::Data(getrange), "Returns a substring"),
    Command::new(
        "substr",
        4,
        Keys::Read,
        Run::Data(getrange),
        "Returns a substring; prefer GETRANGE",
    ),
    Command::new("set", -3, Keys::Write, Run::Data(set), "Sets the string value of a key"),
    Command::new("setnx", 3, Keys::Write, Run::Data(setnx), "Sets a key if it does not exist"),
    Command::new("setex", 4, Keys::Write, Run::Data(setex), "Sets a key with a TTL in seconds"),
    Command::new(
        "psetex",
        4,
        Keys::Write,
        Run::Data(psetex),
        "Sets a key with a TTL in milliseconds",
    ),
    Command::new(
        "getset",
        3,
        Keys::Write,
        Run::Data(getset),
        "Sets a key and returns its old value",
    ),
    Command::new(
        "getdel",
        2,
        Keys::Write,
        Run::Data(getdel),
        "Returns a string and deletes its key",
    )
    .with(&[Flag::Pops]),
    Command::new(
        "getex",
        -2,
        Keys::Write,
        Run::Data(getex),
        "Returns a string and can change its TTL",
    ),
    Command::new("mset", -3, Keys::WritePairs, Run::Data(mset), "Sets several keys atomically"),
    Command::new(
        "msetnx",
        -3,
        Keys::WritePairs,
        Run::Data(msetnx),
        "Sets several keys if none of them exists",
    ),
    Command::new("incr", 2, Keys::Write, Run::Data(incr), "Increments an integer by 1"),
    Command::new("decr", 2, Keys::Write, Run::Data(decr), "Decrements an integer by 1"),
    Command::new("incrby", 3, Keys::Write, Run::Data(incrby), "Increments an integer by an amount"),
    Command::new("decrby", 3, Keys::Write, Run::Data(decrby), "Decrements an integer by an amount"),
    Command::new(
        "incrbyfloat",
        3,
        Keys::Write,
        Run::Data(incrbyfloat),
        "Increments a number by a float",
    ),
    Command::new("append", 3, Keys::Write, Run::Data(append), "Appends to a string"),
    Command::new(
        "setrange",
        4,
        Keys::Write,
        Run::Data(setrange),
        "Overwrites a string from an offset",
    ),
    Command::new(
        "delex",
        -2,
        Keys::Write,
        Run::Data(delex),
        "Deletes a key if a condition on its value holds",
    ),
    Command::new(
        "delifeq",
        3,
        Keys::Write,
        Run::Data(delifeq),
        "Deletes a key if it has the given value",
    ),
];

fn get(arguments: &Arguments) -> Result<Plan, Reply> {
    Plan::read_string(&arguments[1], Reply::string)
}

fn mget(arguments: &Arguments) -> Result<Plan, Reply> {
    // MGET returns nil for a key of another type.
    let value = |found| Reply::string(string(found).unwrap_or_default());
    Plan::read_all(&arguments[1..], move |found, _| {
        Reply::Array(found.into_iter().map(value).collect())
    })
}

fn strlen(arguments: &Arguments) -> Result<Plan, Reply> {
    Plan::read_bytes(&arguments[1], 0..0, |_, length| length.into())
}

fn getrange(arguments: &Arguments) -> Result<Plan, Reply> {
    let (start, end) = (integer(&arguments[2])?, integer(&arguments[3])?);
    if start >= 0 && end >= 0 {
        let bytes = range(start, end, LARGEST_VALUE_BYTES);
        return Plan::read_bytes(&arguments[1], bytes, |bytes, _| Reply::string(Some(bytes)));
    }
    Plan::read_string(&arguments[1], move |value| {
        let value = value.unwrap_or_default();
        Reply::string(Some(value.slice(range(start, end, value.len()))))
    })
}

/// The bytes from `start` to `end`, which is included. Negative offsets count from the end.
fn range(start: i64, end: i64, length: usize) -> Range<usize> {
    if start < 0 && end < 0 && start > end {
        return 0..0;
    }
    let place = |at: i64| match usize::try_from(at) {
        Ok(at) => at,
        Err(_) => length.saturating_sub(at.unsigned_abs() as usize),
    };
    let end = place(end).saturating_add(1).min(length);
    place(start).min(end)..end
}

fn set(arguments: &Arguments) -> Result<Plan, Reply> {
    let options = SetOptions::parse(&arguments[3..])?;
    let key = arguments[1].clone();
    let returns_value = options.returns_value;
    let plain = options.expected.is_none();
    let set = Operation::Set {
        key: key.clone(),
        value: checked(&arguments[2])?,
        value_type: ValueType::String,
        condition: options.condition,
        ttl: options.ttl,
        return_previous: returns_value,
    };
    if plain && (options.condition == Condition::None || !returns_value) {
        return Plan::write(set, move |outcome| match outcome {
            Outcome::Set { previous, .. } if returns_value => {
                Reply::string(previous.map(|previous| previous.value))
            }
            Outcome::Set { .. } => Reply::OK,
            _ => Reply::Null,
        });
    }
    // IFEQ and IFNE must read the value first. So must GET with NX or XX: its reply has the old
    // value even if nothing is written.
    Plan::optimistic([&arguments[1]], move |txn| {
        let value = string(txn.get(&key)?)?;
        let holds = match (options.condition, &options.expected) {
            (_, Some(expected)) => expected.holds(value.as_ref()),
            (Condition::IfAbsent, None) => value.is_none(),
            (_, None) => value.is_some(),
        };
        if holds {
            write(txn, set.clone())?;
        }
        Ok(match holds {
            _ if returns_value => Reply::string(value),
            true => Reply::OK,
            false => Reply::Null,
        })
    })
}

/// The options of SET.
#[derive(Default)]
struct SetOptions {
    condition: Condition,
    expected: Option<Expected>,
    ttl: Ttl,
    returns_value: bool,
}

impl SetOptions {
    fn parse(arguments: &Arguments) -> Result<Self, Reply> {
        let (mut options, mut ttl) = (Self::default(), None);
        let mut rest = arguments.iter();
        while let Some(option) = rest.next() {
            let name = option.to_ascii_lowercase();
            let no_condition = options.condition == Condition::None && options.expected.is_none();
            match &name[..] {
                b"get" => options.returns_value = true,
                b"nx" if no_condition => options.condition = Condition::IfAbsent,
                b"xx" if no_condition => options.condition = Condition::IfPresent,
                b"ifeq" | b"ifne" if no_condition => {
                    options.expected = Some(Expected::parse(&name, rest.next())?);
                }
                b"keepttl" if ttl.is_none() => ttl = Some(Ttl::Keep),
                _ if ttl.is_none() => {
                    ttl = Some(Expiry::parse_option(&name, rest.next(), "set")?.ttl());
                }
                _ => return Err(Reply::error(SYNTAX)),
            }
        }
        options.ttl = ttl.unwrap_or_default();
        Ok(options)
    }
}

/// A value that a key must have, or must not have.
struct Expected {
    value: Bytes,
    is_equal: bool,
}

impl Expected {
    /// Reads `ifeq VALUE` or `ifne VALUE`.
    fn parse(option: &[u8], value: Option<&Bytes>) -> Result<Self, Reply> {
        match (option, value) {
            (b"ifeq" | b"ifne", Some(value)) => {
                Ok(Self { value: value.clone(), is_equal: option == b"ifeq" })
            }
            _ => Err(Reply::error(SYNTAX)),
        }
    }

    fn holds(&self, value: Option<&PagedBytes>) -> bool {
        value.is_some_and(|value| *value == self.value) == self.is_equal
    }
}

fn setnx(arguments: &Arguments) -> Result<Plan, Reply> {
    let set = simple_set(arguments, &arguments[2], Condition::IfAbsent, Ttl::Never, false)?;
    Plan::write(set, |outcome| matches!(outcome, Outcome::Set { .. }).into())
}

fn setex(arguments: &Arguments) -> Result<Plan, Reply> {
    set_for(arguments, Unit::Seconds, "setex")
}

fn psetex(arguments: &Arguments) -> Result<Plan, Reply> {
    set_for(arguments, Unit::Milliseconds, "psetex")
}

fn set_for(arguments: &Arguments, unit: Unit, name: &'static str) -> Result<Plan, Reply> {
    let expiry = Expiry::parse(unit, &arguments[2], name)?;
    let set = simple_set(arguments, &arguments[3], Condition::None, expiry.ttl(), false)?;
    Plan::write(set, |_| Reply::OK)
}

fn getset(arguments: &Arguments) -> Result<Plan, Reply> {
    let set = simple_set(arguments, &arguments[2], Condition::None, Ttl::Never, true)?;
    Plan::write(set, previous)
}

fn simple_set(
    arguments: &Arguments,
    value: &Bytes,
    condition: Condition,
    ttl: Ttl,
    return_previous: bool,
) -> Result<Operation, Reply> {
    let (key, value, value_type) = (arguments[1].clone(), checked(value)?, ValueType::String);
    Ok(Operation::Set { key, value, value_type, condition, ttl, return_previous })
}

fn getdel(arguments: &Arguments) -> Result<Plan, Reply> {
    let key = arguments[1].clone();
    Plan::write(Operation::Delete { key, if_version: None, return_previous: true }, previous)
}

fn getex(arguments: &Arguments) -> Result<Plan, Reply> {
    let change = match &arguments[2..] {
        [] => return get(arguments),
        [option] if option.eq_ignore_ascii_case(b"persist") => TtlChange::Remove,
        [option, time] => {
            Expiry::parse_option(&option.to_ascii_lowercase(), Some(time), "getex")?.change()
        }
        _ => return Err(Reply::error(SYNTAX)),
    };
    let (key, condition) = (arguments[1].clone(), TouchCondition::None);
    Plan::write(Operation::Touch { key, change, condition, return_value: true }, previous)
}

/// Reads `KEY VALUE ...`.
fn pairs(arguments: &Arguments) -> Result<Vec<Operation>, Reply> {
    let (pairs, rest) = arguments[1..].as_chunks();
    let name = || String::from_utf8_lossy(&arguments[0]).to_ascii_lowercase();
    if !rest.is_empty() {
        let why = format!("ERR wrong number of arguments for '{}' command", name());
        return Err(Reply::error(why));
    }
    pairs.iter().map(|[key, value]| plain_set(key, checked(value)?, Ttl::Never)).collect()
}

fn mset(arguments: &Arguments) -> Result<Plan, Reply> {
    let list: Vec<_> = pairs(arguments)?.into_iter().map(TxnOperation::Write).collect();
    Ok(Plan::Operations(Operations {
        list,
        transaction: Some(Transaction { splits: true, ..Transaction::default() }),
        part: ValuePart::Whole,
        answer: Box::new(|outcomes| next(outcomes).map(|_| Reply::OK)),
    }))
}

fn msetnx(arguments: &Arguments) -> Result<Plan, Reply> {
    let sets = pairs(arguments)?;
    Plan::optimistic([], move |txn| {
        for key in sets.iter().filter_map(Operation::key) {
            if txn.get(key)?.is_some() {
                return Ok(false.into());
            }
        }
        sets.iter().try_for_each(|set| write(txn, set.clone()))?;
        Ok(true.into())
    })
}

fn incr(arguments: &Arguments) -> Result<Plan, Reply> {
    increment(arguments, 1)
}

fn decr(arguments: &Arguments) -> Result<Plan, Reply> {
    increment(arguments, -1)
}

fn incrby(arguments: &Arguments) -> Result<Plan, Reply> {
    increment(arguments, integer(&arguments[2])?)
}

fn decrby(arguments: &Arguments) -> Result<Plan, Reply> {
    let delta = integer(&arguments[2])?.checked_neg();
    increment(arguments, delta.ok_or_else(|| Reply::error("ERR decrement would overflow"))?)
}

fn increment(arguments: &Arguments, delta: i64) -> Result<Plan, Reply> {
    let key = arguments[1].clone();
    let increment = Operation::Increment { key, delta, initial: 0, ttl_ms: None };
    Plan::write(increment, |outcome| match outcome {
        Outcome::Incremented { value, .. } => Reply::Integer(value),
        _ => Reply::Null,
    })
}

fn incrbyfloat(arguments: &Arguments) -> Result<Plan, Reply> {
    let (key, delta) = (arguments[1].clone(), arguments[2].clone());
    Plan::optimistic([&arguments[1]], move |txn| {
        let before = string(txn.get(&key)?)?.map(PagedBytes::into_bytes);
        let sum = Bytes::from(decimal::sum(before.as_deref().unwrap_or(b"0"), &delta)?);
        txn.named(Event::IncrByFloat, |txn| write(txn, plain_set(&key, sum.clone(), Ttl::Keep)?))?;
        Ok(Reply::Bulk(sum))
    })
}

fn append(arguments: &Arguments) -> Result<Plan, Reply> {
    let (key, more) = (arguments[1].clone(), arguments[2].clone());
    Plan::optimistic([&arguments[1]], move |txn| {
        let end = string(txn.get(&key)?)?.map_or(0, |found| found.len());
        txn.named(Event::Append, |txn| overwrite(txn, &key, end, &more))?;
        Ok((end + more.len()).into())
    })
}

fn setrange(arguments: &Arguments) -> Result<Plan, Reply> {
    let offset = integer(&arguments[2])?;
    let offset = usize::try_from(offset).map_err(|_| Reply::error("ERR offset is out of range"))?;
    let (key, part) = (arguments[1].clone(), arguments[3].clone());
    Plan::optimistic([&arguments[1]], move |txn| {
        let length = string(txn.get(&key)?)?.map_or(0, |found| found.len());
        if part.is_empty() {
            return Ok(length.into());
        }
        overwrite(txn, &key, offset, &part)?;
        Ok(length.max(offset + part.len()).into())
    })
}

/// Writes a value with some bytes replaced. Zeros fill a gap. Drop the old value first, so
/// that the transaction can change its pages in place.
pub(crate) fn overwrite(
    txn: &mut CheckedTxn<'_>,
    key: &Bytes,
    offset: usize,
    part: &Bytes,
) -> Result<(), Reply> {
    let end = offset.saturating_add(part.len());
    if end > LARGEST_VALUE_BYTES {
        return Err(Reply::Error(format!(
            "ERR string exceeds maximum allowed size (proto-max-bulk-len), which is {} bytes; \
             split it over several keys",
            txn.value_limit().bytes()
        )));
    }
    write(txn, Operation::Overwrite { key: key.clone(), at: offset as u64, part: part.clone() })
}

/// Replaces a value by another one that is as long or longer. Only what differs enters the log.
pub(crate) fn rewrite(
    txn: &mut CheckedTxn<'_>,
    key: &Bytes,
    old: &[u8],
    new: Vec<u8>,
) -> Result<(), Reply> {
    /// The values are compared in blocks of this many bytes. Adjacent changed blocks form one
    /// write.
    const GAP: usize = 32;
    let new = Bytes::from(new);
    let mut parts: Vec<Range<usize>> = Vec::new();
    let differs = |part: &Range<usize>| old.get(part.clone()) != Some(&new[part.clone()]);
    let blocks = |all: Range<usize>, bytes| {
        all.clone().step_by(bytes).map(move |start: usize| start..all.end.min(start + bytes))
    };
    // Most of the value is unchanged, and is skipped in larger blocks.
    for large in blocks(0..new.len(), 16 * GAP).filter(differs) {
        for block in blocks(large, GAP).filter(differs) {
            match parts.last_mut() {
                Some(last) if last.end == block.start => last.end = block.end,
                _ => parts.push(block),
            }
        }
    }
    parts.into_iter().try_for_each(|part| overwrite(txn, key, part.start, &new.slice(part)))
}

fn delex(arguments: &Arguments) -> Result<Plan, Reply> {
    match &arguments[2..] {
        [] => super::keys::delete(arguments),
        [option, value] => {
            delete_if(&arguments[1], Expected::parse(&option.to_ascii_lowercase(), Some(value))?)
        }
        _ => Err(Reply::error(SYNTAX)),
    }
}

fn delifeq(arguments: &Arguments) -> Result<Plan, Reply> {
    delete_if(&arguments[1], Expected { value: arguments[2].clone(), is_equal: true })
}

fn delete_if(key: &Bytes, expected: Expected) -> Result<Plan, Reply> {
    let deleted = key.clone();
    Plan::optimistic([key], move |txn| {
        let value = string(txn.get(&deleted)?)?;
        let holds = value.is_some() && expected.holds(value.as_ref());
        if holds {
            let key = deleted.clone();
            write(txn, Operation::Delete { key, if_version: None, return_previous: false })?;
        }
        Ok(holds.into())
    })
}

/// A value that is not too long.
pub(crate) fn checked(value: &Bytes) -> Result<Bytes, Reply> {
    validate_value(value)?;
    Ok(value.clone())
}

/// The value that a write returned.
fn previous(outcome: Outcome) -> Reply {
    match outcome {
        Outcome::Set { previous, .. }
        | Outcome::Deleted { previous, .. }
        | Outcome::Touched { value: previous, .. } => {
            Reply::string(previous.map(|previous| previous.value))
        }
        _ => Reply::Null,
    }
}
