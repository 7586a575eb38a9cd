//! Commands on the fields of hashes.

use bytes::Bytes;

use crate::{
    planning::{
        command::{Command, Keys, Run},
        plan::Plan,
    },
    protocol::{
        arguments::{Arguments, integer},
        errors::{NOT_AN_INTEGER, SYNTAX},
        reply::Reply,
    },
    service::outcomes::HashOutcome,
    state::{
        CollectionQuery, CollectionResult, Event, Field, Fields, HashEdit, Operation, Span, Ttl,
        TxnOperation, ValueType, Wanted, validate_key,
    },
    values::{
        decimal,
        elements::{ElementScan, counted, random},
        operations::{next_typed, write},
        pattern::Pattern,
    },
};

/// The commands of this file.
pub(crate) const COMMANDS: &[Command] = &[
    Command::new("hget", 3, Keys::Read, Run::Data(hget), "Returns the value of a hash field"),
    Command::new(
        "hmget",
        -3,
        Keys::Read,
        Run::Data(hmget),
        "Returns the values of several hash fields",
    ),
    Command::new(
        "hgetall",
        2,
        Keys::Read,
        Run::Data(hgetall),
        "Returns all fields and values of a hash",
    ),
    Command::new("hkeys", 2, Keys::Read, Run::Data(hkeys), "Returns all field names of a hash"),
    Command::new("hvals", 2, Keys::Read, Run::Data(hvals), "Returns all values of a hash"),
    Command::new("hlen", 2, Keys::Read, Run::Data(hlen), "Counts the fields of a hash"),
    Command::new(
        "hexists",
        3,
        Keys::Read,
        Run::Data(hexists),
        "Checks whether a hash field exists",
    ),
    Command::new(
        "hstrlen",
        3,
        Keys::Read,
        Run::Data(hstrlen),
        "Returns the length of a hash field's value",
    ),
    Command::new(
        "hrandfield",
        -2,
        Keys::Read,
        Run::Data(hrandfield),
        "Returns random fields of a hash",
    ),
    Command::new("hscan", -3, Keys::Read, Run::Data(hscan), "Iterates over the fields of a hash"),
    Command::new("hset", -4, Keys::Write, Run::Data(hset), "Sets hash fields"),
    Command::new("hmset", -4, Keys::Write, Run::Data(hmset), "Sets hash fields; prefer HSET"),
    Command::new(
        "hsetnx",
        4,
        Keys::Write,
        Run::Data(hsetnx),
        "Sets a hash field if it does not exist",
    ),
    Command::new("hdel", -3, Keys::Write, Run::Data(hdel), "Deletes hash fields"),
    Command::new(
        "hincrby",
        4,
        Keys::Write,
        Run::Data(hincrby),
        "Increments a hash field by an integer",
    ),
    Command::new(
        "hincrbyfloat",
        4,
        Keys::Write,
        Run::Data(hincrbyfloat),
        "Increments a hash field by a float",
    ),
];

const HASH: ValueType = ValueType::Hash;
const ALL: Wanted = Wanted::Elements { span: Span::ALL, backwards: false, skip: 0, most: u64::MAX };

/// The names and values of packed fields, whose memory they share.
fn fields(picked: &CollectionResult) -> impl Iterator<Item = (Reply, Reply)> {
    picked.elements.iter().filter_map(|(packed, _)| {
        let Field { name, value, .. } = Fields::new(packed).next()?;
        Some((Reply::Bulk(packed.slice_ref(name)), Reply::Bulk(packed.slice_ref(value))))
    })
}

/// A reply for each field, in a vector that never doubles.
fn each_field<T>(picked: &CollectionResult, reply: impl Fn((Reply, Reply)) -> T) -> Vec<T> {
    let mut all = Vec::with_capacity(picked.elements.len());
    all.extend(fields(picked).map(reply));
    all
}

/// The value of the only field that was asked for.
fn value(mut picked: CollectionResult) -> Option<Bytes> {
    picked.elements.pop().map(|(value, _)| value)
}

/// Reads a field.
fn read(
    arguments: &Arguments,
    reply: impl FnOnce(Option<Bytes>) -> Reply + Send + 'static,
) -> Result<Plan, Reply> {
    let wanted = Wanted::Fields(vec![arguments[2].clone()]);
    Plan::look(&arguments[1], HASH, wanted, |picked| reply(value(picked)))
}

fn hget(arguments: &Arguments) -> Result<Plan, Reply> {
    read(arguments, Reply::value)
}

fn hmget(arguments: &Arguments) -> Result<Plan, Reply> {
    Plan::look(&arguments[1], HASH, Wanted::Fields(arguments[2..].to_vec()), |picked| {
        let CollectionResult { numbers, elements } = picked;
        let mut values = elements.into_iter().map(|(value, _)| value);
        let value = |exists: Option<i64>| Reply::value(exists.and_then(|_| values.next()));
        Reply::Array(numbers.into_iter().map(value).collect())
    })
}

fn hgetall(arguments: &Arguments) -> Result<Plan, Reply> {
    Plan::look(&arguments[1], HASH, ALL, |picked| Reply::Map(each_field(&picked, |both| both)))
}

fn hkeys(arguments: &Arguments) -> Result<Plan, Reply> {
    Plan::look(&arguments[1], HASH, ALL, |picked| {
        Reply::Array(each_field(&picked, |(name, _)| name))
    })
}

fn hvals(arguments: &Arguments) -> Result<Plan, Reply> {
    Plan::look(&arguments[1], HASH, ALL, |picked| {
        Reply::Array(each_field(&picked, |(_, value)| value))
    })
}

fn hlen(arguments: &Arguments) -> Result<Plan, Reply> {
    Plan::look(&arguments[1], HASH, Wanted::Count(Span::ALL), counted)
}

fn hexists(arguments: &Arguments) -> Result<Plan, Reply> {
    read(arguments, |value| value.is_some().into())
}

fn hstrlen(arguments: &Arguments) -> Result<Plan, Reply> {
    read(arguments, |value| value.map_or(0, |value| value.len()).into())
}

fn hrandfield(arguments: &Arguments) -> Result<Plan, Reply> {
    let seed = rand::random();
    let Some(count) = arguments.get(2) else {
        let wanted = Wanted::Random { seed, count: 1, repeats: false };
        return Plan::look(&arguments[1], HASH, wanted, |picked| {
            fields(&picked).next().map_or(Reply::Null, |(name, _)| name)
        });
    };
    let (count, repeats) = random(count)?;
    let has_values = match &arguments[3..] {
        [] => false,
        [option] if option.eq_ignore_ascii_case(b"withvalues") => true,
        _ => return Err(Reply::error(SYNTAX)),
    };
    Plan::look(&arguments[1], HASH, Wanted::Random { seed, count, repeats }, move |picked| {
        if has_values {
            Reply::Pairs(each_field(&picked, |both| both))
        } else {
            Reply::Array(each_field(&picked, |(name, _)| name))
        }
    })
}

/// Returns all fields of a small hash at once, as Redis does.
fn hscan(arguments: &Arguments) -> Result<Plan, Reply> {
    let mut scan = ElementScan::new(&arguments[2])?;
    let (mut pattern, mut has_values) = (Pattern::all(), true);
    let mut rest = arguments[3..].iter();
    while let Some(option) = rest.next() {
        match &option.to_ascii_lowercase()[..] {
            b"novalues" => has_values = false,
            name => match (name, rest.next()) {
                (b"match", Some(value)) => pattern = Pattern::new(value)?,
                (b"count", Some(value)) => match integer(value)? {
                    wanted @ 1.. => scan.count = wanted.unsigned_abs(),
                    _ => return Err(Reply::error(SYNTAX)),
                },
                _ => return Err(Reply::error(SYNTAX)),
            },
        }
    }
    Plan::scan(&arguments[1], HASH, scan, pattern, move |picked, pattern| {
        let mut found = Vec::with_capacity((1 + usize::from(has_values)) * picked.elements.len());
        for (name, value) in fields(&picked) {
            if matches!(&name, Reply::Bulk(name) if pattern.matches(name)) {
                found.push(name);
                found.extend(has_values.then_some(value));
            }
        }
        scan.reply(picked.first(), found)
    })
}

/// Edits a hash. `reply` gets the result.
fn edit(
    key: &Bytes,
    edit: HashEdit,
    reply: impl FnOnce(i64) -> Reply + Send + 'static,
) -> Result<Plan, Reply> {
    validate_key(key)?;
    let list = vec![TxnOperation::Write(Operation::EditHash { key: key.clone(), edit })];
    Ok(Plan::operations(list, |outcomes| match next_typed(outcomes) {
        Ok((HashOutcome { result }, _)) => Ok(reply(result)),
        Err(error) if error == Reply::error(NOT_AN_INTEGER) => {
            Err(Reply::error("ERR hash value is not an integer"))
        }
        Err(error) => Err(error),
    }))
}

fn hset(arguments: &Arguments) -> Result<Plan, Reply> {
    set(arguments, Reply::Integer)
}

fn hmset(arguments: &Arguments) -> Result<Plan, Reply> {
    set(arguments, |_| Reply::OK)
}

fn set(arguments: &Arguments, reply: fn(i64) -> Reply) -> Result<Plan, Reply> {
    let (fields, rest) = arguments[2..].as_chunks::<2>();
    if !rest.is_empty() {
        let name = String::from_utf8_lossy(&arguments[0]).to_ascii_lowercase();
        return Err(Reply::error(format!("ERR wrong number of arguments for '{name}' command")));
    }
    let fields = fields.iter().map(|field| (field[0].clone(), field[1].clone())).collect();
    edit(&arguments[1], HashEdit::Set { fields, if_absent: false }, reply)
}

fn hsetnx(arguments: &Arguments) -> Result<Plan, Reply> {
    let fields = vec![(arguments[2].clone(), arguments[3].clone())];
    edit(&arguments[1], HashEdit::Set { fields, if_absent: true }, Reply::Integer)
}

fn hdel(arguments: &Arguments) -> Result<Plan, Reply> {
    edit(&arguments[1], HashEdit::Delete(arguments[2..].to_vec()), Reply::Integer)
}

fn hincrby(arguments: &Arguments) -> Result<Plan, Reply> {
    let (field, delta) = (arguments[2].clone(), integer(&arguments[3])?);
    edit(&arguments[1], HashEdit::Increment { field, delta }, Reply::Integer)
}

fn hincrbyfloat(arguments: &Arguments) -> Result<Plan, Reply> {
    let [_, key, field, delta] = arguments else { return Err(Reply::error(SYNTAX)) };
    // Only checks that the increment is a float.
    decimal::sum(b"0", delta)?;
    let (edited, field, delta) = (key.clone(), field.clone(), delta.clone());
    Plan::optimistic([key], move |txn| {
        let wanted = Wanted::Fields(vec![field.clone()]);
        let look = CollectionQuery { value_type: HASH, wanted };
        let before = value(txn.query(&edited, &look)?);
        let before = before.as_deref().unwrap_or(b"0");
        decimal::sum(before, b"0").map_err(|_| Reply::error("ERR hash value is not a float"))?;
        let sum = Bytes::from(decimal::sum(before, &delta)?);
        let (name, value) = (field.clone(), sum.clone());
        // The increment keeps the field's TTL.
        let edit = HashEdit::Put(vec![(name, Some(value), Ttl::Keep)]);
        let edit = Operation::EditHash { key: edited.clone(), edit };
        txn.named(Event::HIncrByFloat, |txn| write(txn, edit))?;
        Ok(Reply::Bulk(sum))
    })
}
