//! Commands on the TTLs of hash fields: HEXPIRE and its family, HGETEX, HSETEX and HGETDEL.
//!
//! A *date* is Unix time, and a *deadline* is an expiry time by the replicated clock. Writes use
//! `HashEdit::Put` with (name, value, TTL) for each field. A value of `None` changes only the TTL.

use std::collections::{HashMap, HashSet}; // lookup only: by the names in a command

use bytes::Bytes;

use crate::{
    planning::{
        command::{Command, Flag, Keys, Run},
        plan::Plan,
    },
    protocol::{
        arguments::{Arguments, integer, number},
        reply::Reply,
    },
    service::CheckedTxn,
    session::caller::Caller,
    state::{
        CollectionQuery, CollectionResult, HashEdit, Operation, TouchCondition, Ttl, TxnOperation,
        ValueType, Wanted, validate_key,
    },
    time::UnixMillis,
    values::operations::{next_typed, write},
};

/// The commands of this file.
pub(crate) const COMMANDS: &[Command] = &[
    Command::new(
        "hexpire",
        -6,
        Keys::Write,
        Run::Data(hexpire),
        "Sets the TTL of hash fields in seconds",
    ),
    Command::new(
        "hpexpire",
        -6,
        Keys::Write,
        Run::Data(hpexpire),
        "Sets the TTL of hash fields in milliseconds",
    ),
    Command::new(
        "hexpireat",
        -6,
        Keys::Write,
        Run::Data(hexpireat),
        "Sets the expiry of hash fields as Unix time in seconds",
    ),
    Command::new(
        "hpexpireat",
        -6,
        Keys::Write,
        Run::Data(hpexpireat),
        "Sets the expiry of hash fields as Unix time in milliseconds",
    ),
    Command::new(
        "hpersist",
        -5,
        Keys::Write,
        Run::Data(hpersist),
        "Removes the TTL of hash fields",
    ),
    Command::new(
        "httl",
        -5,
        Keys::Read,
        Run::Data(httl),
        "Returns the TTL of hash fields in seconds",
    ),
    Command::new(
        "hpttl",
        -5,
        Keys::Read,
        Run::Data(hpttl),
        "Returns the TTL of hash fields in milliseconds",
    ),
    Command::new(
        "hexpiretime",
        -5,
        Keys::Read,
        Run::Data(hexpiretime),
        "Returns the expiry of hash fields as Unix time in seconds",
    ),
    Command::new(
        "hpexpiretime",
        -5,
        Keys::Read,
        Run::Data(hpexpiretime),
        "Returns the expiry of hash fields as Unix time in milliseconds",
    ),
    Command::new(
        "hgetex",
        -5,
        Keys::Write,
        Run::Data(hgetex),
        "Returns hash fields and can change their TTL",
    ),
    Command::new("hsetex", -6, Keys::Write, Run::Data(hsetex), "Sets hash fields and their TTL"),
    Command::new(
        "hgetdel",
        -5,
        Keys::Write,
        Run::Data(hgetdel),
        "Returns hash fields and deletes them",
    )
    .with(&[Flag::Pops]),
];

const HASH: ValueType = ValueType::Hash;
/// The latest date that Redis takes for a field, in milliseconds.
const LAST_DATE_MS: i64 = 0xffff_ffff_fffe >> 2;

/// A time as a command names it.
#[derive(Clone, Copy)]
enum Time {
    /// Milliseconds from now.
    In(i64),
    /// A date in milliseconds.
    At(i64),
}

impl Time {
    /// Parses a time that counts in units of `unit_ms` milliseconds.
    fn read(argument: &[u8], unit_ms: i64, is_date: bool, command: &str) -> Result<Self, Reply> {
        let time = integer(argument)?;
        if time < 0 {
            return Err(Reply::error("ERR invalid expire time, must be >= 0"));
        }
        let invalid = || Reply::Error(format!("ERR invalid expire time in '{command}' command"));
        let ms = time.checked_mul(unit_ms).filter(|ms| *ms <= LAST_DATE_MS).ok_or_else(invalid)?;
        Ok(if is_date { Self::At(ms) } else { Self::In(ms) })
    }

    /// The TTL to store. A relative one counts from the commit.
    fn ttl(self, caller: &Caller<'_>) -> Ttl {
        match self {
            Self::In(ms @ 1..) => Ttl::After(ms.unsigned_abs()),
            _ => Ttl::At(self.deadline(caller)),
        }
    }

    /// The time by the replicated clock.
    fn deadline(self, caller: &Caller<'_>) -> UnixMillis {
        UnixMillis(match self {
            Self::In(ms) => caller.now.0.saturating_add(ms),
            Self::At(date) => date.saturating_sub(caller.date_ahead_ms),
        })
    }
}

/// The deadline of each field: `None` for a missing field, and -1 for one that does not expire.
fn deadlines(
    txn: &mut CheckedTxn<'_>,
    key: &Bytes,
    fields: &[Bytes],
) -> Result<Vec<Option<i64>>, Reply> {
    let query = CollectionQuery { value_type: HASH, wanted: Wanted::Deadlines(fields.to_vec()) };
    Ok(txn.query(key, &query)?.numbers)
}

/// Converts a number from `deadlines`; `None` if the field does not expire.
fn deadline(found: i64) -> Option<UnixMillis> {
    (found >= 0).then_some(UnixMillis(found))
}

/// The values of some fields.
fn values(
    txn: &mut CheckedTxn<'_>,
    key: &Bytes,
    fields: &[Bytes],
) -> Result<Vec<Option<Bytes>>, Reply> {
    let query = CollectionQuery { value_type: HASH, wanted: Wanted::Fields(fields.to_vec()) };
    let CollectionResult { numbers, elements } = txn.query(key, &query)?;
    let mut values = elements.into_iter().map(|(value, _)| value);
    Ok(numbers.into_iter().map(|exists| exists.and_then(|_| values.next())).collect())
}

fn edit(txn: &mut CheckedTxn<'_>, key: &Bytes, edit: HashEdit) -> Result<(), Reply> {
    if matches!(&edit, HashEdit::Put(fields) if fields.is_empty()) {
        return Ok(());
    }
    write(txn, Operation::EditHash { key: key.clone(), edit })
}

/// Parses `FIELDS numfields field ...` directly after the key, and returns the fields.
fn only_fields(arguments: &Arguments) -> Result<&[Bytes], Reply> {
    if !arguments[2].eq_ignore_ascii_case(b"fields") {
        return Err(Reply::error(
            "ERR Mandatory argument FIELDS is missing or not at the right position",
        ));
    }
    let count = number(&arguments[3]).filter(|count| *count > 0);
    let count =
        count.ok_or_else(|| Reply::error("ERR Number of fields must be a positive integer"))?;
    if count != arguments.len() as i64 - 4 {
        return Err(Reply::error(
            "ERR The `numfields` parameter must match the number of arguments",
        ));
    }
    Ok(&arguments[4..])
}

/// Parses options and `FIELDS numfields ...` in any order. Returns the arguments of the fields,
/// `width` for each field. `no_count` is the error for an invalid `numfields`.
///
/// `option` gets each option's name and the arguments after it. It returns how many arguments it
/// has consumed, or `None` for an unknown option.
fn parse_options<'a>(
    rest: &'a [Bytes],
    width: usize,
    no_count: &'static str,
    mut option: impl FnMut(&[u8], &'a [Bytes]) -> Result<Option<usize>, Reply>,
) -> Result<&'a [Bytes], Reply> {
    let (mut at, mut fields) = (0, None);
    while let Some(argument) = rest.get(at) {
        let name = argument.to_ascii_lowercase();
        at += 1;
        if name != b"fields" {
            let taken = option(&name, &rest[at..])?;
            at += taken.ok_or_else(|| {
                let argument = String::from_utf8_lossy(argument);
                Reply::Error(format!("ERR unknown argument: {argument}"))
            })?;
            continue;
        }
        if fields.is_some() {
            return Err(Reply::error("ERR FIELDS keyword specified multiple times"));
        }
        let count = rest.get(at).and_then(|count| number(count)).filter(|count| *count > 0);
        let count = count.ok_or_else(|| Reply::error(no_count))?;
        let count = usize::try_from(count).ok().and_then(|count| count.checked_mul(width));
        at += 1;
        let found = count.and_then(|count| rest.get(at..)?.get(..count));
        let found = found.ok_or_else(|| Reply::error("ERR wrong number of arguments"))?;
        at += found.len();
        fields = Some(found);
    }
    fields.ok_or_else(|| Reply::error("ERR missing FIELDS argument"))
}

fn hexpire(arguments: &Arguments) -> Result<Plan, Reply> {
    expire(arguments, Time::read(&arguments[2], 1000, false, "hexpire")?)
}

fn hpexpire(arguments: &Arguments) -> Result<Plan, Reply> {
    expire(arguments, Time::read(&arguments[2], 1, false, "hpexpire")?)
}

fn hexpireat(arguments: &Arguments) -> Result<Plan, Reply> {
    expire(arguments, Time::read(&arguments[2], 1000, true, "hexpireat")?)
}

fn hpexpireat(arguments: &Arguments) -> Result<Plan, Reply> {
    expire(arguments, Time::read(&arguments[2], 1, true, "hpexpireat")?)
}

/// Plans HEXPIRE and its variants. The reply for each field is -2 if the field is missing, 0 if the
/// condition fails, 1 if the TTL is set, and 2 if the time has passed and the field is deleted.
fn expire(arguments: &Arguments, time: Time) -> Result<Plan, Reply> {
    const NO_COUNT: &str = "ERR Parameter `numFields` should be greater than 0";
    let mut conditions = Vec::new();
    let fields = parse_options(&arguments[3..], 1, NO_COUNT, |name, _| {
        conditions.push(match name {
            b"nx" => TouchCondition::IfLasting,
            b"xx" => TouchCondition::IfExpiring,
            b"gt" => TouchCondition::IfLater,
            b"lt" => TouchCondition::IfEarlier,
            _ => return Ok(None),
        });
        Ok(Some(0))
    })?;
    if conditions.iter().any(|one| *one != conditions[0]) {
        return Err(Reply::error("ERR Multiple condition flags specified"));
    }
    let condition = conditions.pop().unwrap_or_default();
    let (key, fields) = (arguments[1].clone(), fields.to_vec());
    validate_key(&key)?;
    Ok(Plan::Optimistic(Box::new(move |txn, caller| {
        let at = time.deadline(caller);
        let found = deadlines(txn, &key, &fields)?;
        // A field may be named several times.
        let mut known: HashMap<_, _> = fields.iter().zip(found).collect(); // lookup only
        let (mut changed, mut replies) = (Vec::new(), Vec::with_capacity(fields.len()));
        for name in &fields {
            let before = known.get(name).copied().flatten();
            replies.push(Reply::Integer(match before {
                None => -2,
                Some(before) if !condition.allows(deadline(before), Some(at)) => 0,
                Some(_) => {
                    changed.push((name.clone(), None, time.ttl(caller)));
                    let is_over = at <= caller.now;
                    known.insert(name, (!is_over).then_some(at.0));
                    if is_over { 2 } else { 1 }
                }
            }));
        }
        edit(txn, &key, HashEdit::Put(changed))?;
        Ok(Reply::Array(replies))
    })))
}

fn hpersist(arguments: &Arguments) -> Result<Plan, Reply> {
    let (key, fields) = (arguments[1].clone(), only_fields(arguments)?.to_vec());
    Plan::optimistic([&arguments[1]], move |txn| {
        let found = deadlines(txn, &key, &fields)?;
        let mut known: HashMap<_, _> = fields.iter().zip(found).collect(); // lookup only
        let (mut changed, mut replies) = (Vec::new(), Vec::with_capacity(fields.len()));
        for name in &fields {
            replies.push(Reply::Integer(match known.get(name).copied().flatten() {
                None => -2,
                Some(..0) => -1,
                Some(_) => {
                    changed.push((name.clone(), None, Ttl::Never));
                    known.insert(name, Some(-1));
                    1
                }
            }));
        }
        edit(txn, &key, HashEdit::Put(changed))?;
        Ok(Reply::Array(replies))
    })
}

fn httl(arguments: &Arguments) -> Result<Plan, Reply> {
    plan_expiry_read(arguments, |at, now| (at - now + 999) / 1000)
}

fn hpttl(arguments: &Arguments) -> Result<Plan, Reply> {
    plan_expiry_read(arguments, |at, now| at - now)
}

fn hexpiretime(arguments: &Arguments) -> Result<Plan, Reply> {
    plan_expiry_read(arguments, |at, _| (at + 999) / 1000)
}

fn hpexpiretime(arguments: &Arguments) -> Result<Plan, Reply> {
    plan_expiry_read(arguments, |at, _| at)
}

/// Plans HTTL and its variants. `shown` makes a field's reply from its expiry time and the present
/// time, both in milliseconds.
fn plan_expiry_read(arguments: &Arguments, shown: fn(i64, i64) -> i64) -> Result<Plan, Reply> {
    let (key, fields) = (arguments[1].clone(), only_fields(arguments)?.to_vec());
    validate_key(&key)?;
    let query = CollectionQuery { value_type: HASH, wanted: Wanted::Deadlines(fields) };
    Ok(Plan::operations(vec![TxnOperation::Query(key, query)], move |outcomes| {
        let (result, now) = next_typed::<CollectionResult>(outcomes)?;
        let reply = |found: Option<i64>| match found {
            None => Reply::Integer(-2),
            Some(..0) => Reply::Integer(-1),
            Some(at) => Reply::Integer(shown(at, now.0).max(0)),
        };
        Ok(Reply::Array(result.numbers.into_iter().map(reply).collect()))
    }))
}

/// What HGETEX and HSETEX do with the time to live.
#[derive(Clone, Copy)]
enum Change {
    Set(Time),
    Persist,
    Keep,
}

/// Parses a TTL option into `chosen`, as a callback of `parse_options`: EX, PX, EXAT, PXAT, or
/// `word` (PERSIST or KEEPTTL), which takes no time and stands for `meaning`.
fn parse_ttl_option(
    name: &[u8],
    rest: &[Bytes],
    command: &str,
    word: &str,
    meaning: Change,
    chosen: &mut Option<Change>,
) -> Result<Option<usize>, Reply> {
    let (unit, is_date) = match name {
        b"ex" => (1000, false),
        b"px" => (1, false),
        b"exat" => (1000, true),
        b"pxat" => (1, true),
        _ if name == word.as_bytes() => (0, false),
        _ => return Ok(None),
    };
    if chosen.is_some() {
        let word = word.to_ascii_uppercase();
        return Err(Reply::Error(format!(
            "ERR Only one of EX, PX, EXAT, PXAT or {word} arguments can be specified"
        )));
    }
    if unit == 0 {
        *chosen = Some(meaning);
        return Ok(Some(0));
    }
    let time = rest.first().ok_or_else(|| Reply::error("ERR missing expire time"))?;
    *chosen = Some(Change::Set(Time::read(time, unit, is_date, command)?));
    Ok(Some(1))
}

const NO_COUNT: &str = "ERR invalid number of fields";

fn hgetex(arguments: &Arguments) -> Result<Plan, Reply> {
    let mut chosen = None;
    let fields = parse_options(&arguments[2..], 1, NO_COUNT, |name, rest| {
        parse_ttl_option(name, rest, "hgetex", "persist", Change::Persist, &mut chosen)
    })?;
    let (key, fields) = (arguments[1].clone(), fields.to_vec());
    validate_key(&key)?;
    Ok(Plan::Optimistic(Box::new(move |txn, caller| {
        let found = values(txn, &key, &fields)?;
        let ttl = match chosen {
            Some(Change::Set(time)) => Some(time.ttl(caller)),
            Some(Change::Persist) => Some(Ttl::Never),
            Some(Change::Keep) | None => None,
        };
        if let Some(ttl) = ttl {
            let present = fields.iter().zip(&found).filter(|(_, value)| value.is_some());
            let changed = present.map(|(name, _)| (name.clone(), None, ttl)).collect();
            edit(txn, &key, HashEdit::Put(changed))?;
        }
        Ok(Reply::Array(found.into_iter().map(Reply::value).collect()))
    })))
}

fn hsetex(arguments: &Arguments) -> Result<Plan, Reply> {
    let (mut chosen, mut must_exist) = (None, None);
    let fields = parse_options(&arguments[2..], 2, NO_COUNT, |name, rest| match name {
        b"fxx" | b"fnx" if must_exist.is_some() => {
            Err(Reply::error("ERR Only one of FXX or FNX arguments can be specified"))
        }
        b"fxx" | b"fnx" => {
            must_exist = Some(name == b"fxx");
            Ok(Some(0))
        }
        name => parse_ttl_option(name, rest, "hsetex", "keepttl", Change::Keep, &mut chosen),
    })?;
    let names: Vec<_> = fields.iter().step_by(2).cloned().collect();
    let fields: Vec<_> =
        fields.as_chunks().0.iter().map(|[name, value]| (name.clone(), value.clone())).collect();
    let key = arguments[1].clone();
    validate_key(&key)?;
    Ok(Plan::Optimistic(Box::new(move |txn, caller| {
        if let Some(must_exist) = must_exist {
            let found = deadlines(txn, &key, &names)?;
            if found.iter().any(|found| found.is_some() != must_exist) {
                return Ok(Reply::Integer(0));
            }
        }
        let ttl = match chosen {
            Some(Change::Set(time)) => time.ttl(caller),
            Some(Change::Keep) => Ttl::Keep,
            Some(Change::Persist) | None => Ttl::Never,
        };
        let fields = fields.iter().cloned().map(|(name, value)| (name, Some(value), ttl));
        edit(txn, &key, HashEdit::Put(fields.collect()))?;
        Ok(Reply::Integer(1))
    })))
}

fn hgetdel(arguments: &Arguments) -> Result<Plan, Reply> {
    let (key, fields) = (arguments[1].clone(), only_fields(arguments)?.to_vec());
    Plan::optimistic([&arguments[1]], move |txn| {
        let mut found = values(txn, &key, &fields)?;
        edit(txn, &key, HashEdit::Delete(fields.clone()))?;
        // If a field is named twice, only its first reply has the value.
        let mut taken = HashSet::new(); // lookup only: by name
        for (name, value) in fields.iter().zip(&mut found) {
            if !taken.insert(name) {
                *value = None;
            }
        }
        Ok(Reply::Array(found.into_iter().map(Reply::value).collect()))
    })
}
