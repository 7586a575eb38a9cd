//! DUMP and RESTORE: a value with its type as bytes, in Redis's RDB format.
//!
//! A payload has expiry times as Unix time, which is `date_ahead_ms` ahead of the replicated clock.

use bytes::Bytes;

use crate::{
    admission::{Collection, quota},
    planning::{
        command::{Command, Flag, Keys, Run},
        plan::Plan,
    },
    planted::{self, Bug},
    protocol::{
        arguments::{Arguments, integer},
        errors::SYNTAX,
        reply::Reply,
    },
    service::CheckedTxn,
    state::{
        Edit, End, Event, Field, Fields, HashEdit, MAX_TTL_MS, Operation, Score, ScoreRule,
        TouchCondition, Ttl, TtlChange, ValueType, Versioned, validate_key,
    },
    time::UnixMillis,
    values::{
        date::date_of,
        operations::{plain_set, write},
        rdb::{self, Value},
    },
};

/// The commands of this file.
pub(crate) const COMMANDS: &[Command] = &[
    Command::new("dump", 2, Keys::Read, Run::Data(dump), "Returns the serialized value of a key"),
    Command::new(
        "restore",
        -4,
        Keys::Write,
        Run::Data(restore),
        "Creates a key from a DUMP payload",
    )
    .with(&[Flag::Dangerous]),
    Command::new("restore-asking", -4, Keys::Write, Run::Data(restore), "The same as RESTORE")
        .with(&[Flag::Dangerous]),
];

/// The most bytes of elements in one operation.
const PART_BYTES: usize = 1024 * 1024;

fn dump(arguments: &Arguments) -> Result<Plan, Reply> {
    let key = arguments[1].clone();
    validate_key(&key)?;
    Ok(Plan::Optimistic(Box::new(move |txn, caller| {
        let Some(found) = txn.get(&key)? else { return Ok(Reply::Null) };
        let value = read_whole_value(txn, &key, found, caller.date_ahead_ms)?;
        Ok(Reply::Bulk(encode(&value)?))
    })))
}

/// Encodes a value as a payload, and charges the request's quota for it.
pub(super) fn encode(value: &Value) -> Result<Bytes, Reply> {
    quota::reserve(value.bytes() + value.scratch_bytes())?;
    quota::step(value.bytes() / rdb::CHECKSUM_STEP_BYTES)?;
    Ok(rdb::encode(value))
}

/// Reads the whole value of `key`, whose record is `found`, with all its elements.
pub(super) fn read_whole_value(
    txn: &mut CheckedTxn<'_>,
    key: &Bytes,
    found: Versioned,
    date_ahead_ms: i64,
) -> Result<Value, Reply> {
    let copied = Bytes::copy_from_slice;
    if !found.value_type.has_elements() {
        // The pages of a string are joined.
        quota::reserve(found.value.len())?;
        let value = found.value.into_bytes();
        return Ok(match found.value_type {
            ValueType::Hash => {
                let fields = Fields::new(&value);
                Value::Hash(fields.map(|one| (copied(one.name), copied(one.value))).collect())
            }
            _ => Value::String(value),
        });
    }
    let Some(all) = txn.elements(key)? else { return Ok(Value::String(Bytes::new())) };
    let names = || whole(&all, |element, _| Some(copied(element)));
    Ok(match found.value_type {
        ValueType::List => Value::List(names()?),
        ValueType::Set => Value::Set(names()?),
        ValueType::SortedSet => {
            Value::SortedSet(whole(&all, |member, score| Some((copied(member), score)))?)
        }
        ValueType::Stream => Value::Stream(names()?),
        ValueType::LargeHash if all.has_deadlines() => {
            let field = |one: Field<'_>| {
                let deadline = all.field_deadline(one.name).flatten();
                let expires = deadline.map(|at| date_of(at, date_ahead_ms));
                (copied(one.name), copied(one.value), expires)
            };
            Value::ExpiringHash(whole(&all, |element, _| Fields::new(element).next().map(field))?)
        }
        ValueType::LargeHash | ValueType::Hash | ValueType::String => {
            let field = |one: Field<'_>| (copied(one.name), copied(one.value));
            Value::Hash(whole(&all, |element, _| Fields::new(element).next().map(field))?)
        }
    })
}

/// Converts all elements of a collection.
fn whole<T>(
    all: &Collection,
    convert: impl Fn(&[u8], Score) -> Option<T>,
) -> Result<Vec<T>, Reply> {
    quota::reserve(all.len() * size_of::<T>())?;
    let mut converted = Vec::with_capacity(all.len());
    converted.extend(all.iter().filter_map(|(element, score)| convert(element, score)));
    Ok(converted)
}

fn restore(arguments: &Arguments) -> Result<Plan, Reply> {
    let ttl = u64::try_from(integer(&arguments[2])?);
    let ttl = ttl.map_err(|_| Reply::error("ERR Invalid TTL value, must be >= 0"))?;
    let (mut replaces, mut is_date) = (false, false);
    let mut rest = arguments[4..].iter();
    while let Some(option) = rest.next() {
        match &option.to_ascii_lowercase()[..] {
            b"replace" => replaces = true,
            b"absttl" => is_date = true,
            // Accepted and ignored: Larder's eviction uses neither idle times nor frequencies.
            b"idletime" | b"freq" if rest.next().is_some_and(|value| integer(value).is_ok()) => {}
            _ => return Err(Reply::error(SYNTAX)),
        }
    }
    let (key, payload) = (arguments[1].clone(), arguments[3].clone());
    validate_key(&key)?;
    Ok(Plan::Optimistic(Box::new(move |txn, caller| {
        if txn.get(&key)?.is_some() && !replaces {
            return Err(Reply::error("BUSYKEY Target key name already exists."));
        }
        let delete =
            Operation::Delete { key: key.clone(), if_version: None, return_previous: false };
        let change = match (ttl, is_date) {
            (0, _) => None,
            (ms, false) => Some(TtlChange::Set(ms.min(MAX_TTL_MS))),
            (date, true) => {
                Some(TtlChange::At(UnixMillis((date as i64).saturating_sub(caller.date_ahead_ms))))
            }
        };
        // This checks the permission to write, before the payload costs anything.
        if matches!(change, Some(TtlChange::At(at)) if at <= caller.now) {
            write(txn, delete)?;
            rdb::decode(&payload)?;
            return Ok(Reply::OK);
        }
        txn.named(Event::Silent, |txn| write(txn, delete))?;
        put(txn, &key, &rdb::decode(&payload)?, change, caller.date_ahead_ms)?;
        Ok(Reply::OK)
    })))
}

/// Splits elements into parts that are small enough for one operation each.
fn parts<T>(all: &[T], bytes: impl Fn(&T) -> usize) -> Vec<&[T]> {
    /// The most elements of a part.
    const MOST: usize = 1000;
    let (mut parts, mut from, mut sum) = (Vec::new(), 0, 0);
    for (at, one) in all.iter().enumerate() {
        sum += bytes(one);
        if sum > PART_BYTES || at - from == MOST {
            parts.push(&all[from..at]);
            (from, sum) = (at + usize::from(planted::has(Bug::LostElement)), bytes(one));
        }
    }
    parts.push(&all[from..]);
    parts.retain(|part| !part.is_empty());
    parts
}

/// Writes a value and its TTL to a key that is missing.
pub(super) fn put(
    txn: &mut CheckedTxn<'_>,
    key: &Bytes,
    value: &Value,
    ttl: Option<TtlChange>,
    date_ahead_ms: i64,
) -> Result<(), Reply> {
    txn.named(Event::Restore, |txn| {
        put_value(txn, key, value, date_ahead_ms)?;
        let Some(change) = ttl else { return Ok(()) };
        let (key, condition) = (key.clone(), TouchCondition::None);
        write(txn, Operation::Touch { key, change, condition, return_value: false })
    })
}

fn put_value(
    txn: &mut CheckedTxn<'_>,
    key: &Bytes,
    value: &Value,
    date_ahead_ms: i64,
) -> Result<(), Reply> {
    let mut edit =
        |value_type, edit| write(txn, Operation::Edit { key: key.clone(), value_type, edit });
    let push = |elements: &[Bytes]| Edit::Push {
        end: End::Last,
        elements: elements.to_vec(),
        creates: true,
    };
    match value {
        Value::String(text) => {
            super::strings::checked(text)?;
            write(txn, plain_set(key, text.clone(), Ttl::Never)?)
        }
        Value::Hash(fields) => {
            let size = |(name, value): &(Bytes, Bytes)| name.len() + value.len();
            parts(fields, size).into_iter().try_for_each(|part| {
                let edit = HashEdit::Set { fields: part.to_vec(), if_absent: false };
                write(txn, Operation::EditHash { key: key.clone(), edit })
            })
        }
        Value::ExpiringHash(fields) => {
            let size = |(name, value, _): &(Bytes, Bytes, _)| name.len() + value.len();
            parts(fields, size).into_iter().try_for_each(|part| {
                let fields = part.iter().cloned().map(|(name, value, expires)| {
                    let at = |date: UnixMillis| date.0.saturating_sub(date_ahead_ms);
                    let ttl = expires.map_or(Ttl::Never, |date| Ttl::At(UnixMillis(at(date))));
                    (name, Some(value), ttl)
                });
                let edit = HashEdit::Put(fields.collect());
                write(txn, Operation::EditHash { key: key.clone(), edit })
            })
        }
        Value::List(all) => {
            let mut parts = parts(all, Bytes::len).into_iter();
            parts.try_for_each(|part| edit(ValueType::List, push(part)))
        }
        Value::Stream(all) => {
            let mut parts = parts(all, Bytes::len).into_iter();
            parts.try_for_each(|part| edit(ValueType::Stream, push(part)))
        }
        Value::Set(all) => {
            let mut parts = parts(all, Bytes::len).into_iter();
            parts.try_for_each(|part| edit(ValueType::Set, Edit::Add(part.to_vec())))
        }
        Value::SortedSet(members) => {
            let size = |(member, _): &(Bytes, Score)| member.len();
            let mut parts = parts(members, size).into_iter();
            parts.try_for_each(|part| {
                let (members, rule) = (part.to_vec(), ScoreRule::default());
                edit(ValueType::SortedSet, Edit::Score { members, rule })
            })
        }
    }
}
