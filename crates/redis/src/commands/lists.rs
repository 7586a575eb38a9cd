//! Commands on lists.

use bytes::Bytes;

use crate::{
    planning::{
        command::{Command, Flag, Keys, Run},
        plan::Plan,
        wait::{Wait, timeout},
    },
    protocol::{
        arguments::{Arguments, check_arity, integer},
        errors::{SYNTAX, WRONG_TYPE},
        reply::Reply,
    },
    state::{CollectionResult, Edit, End, Span, Take, ValueType, Wanted},
    values::elements::{counted, names, positive, take},
};

const LIST: ValueType = ValueType::List;

/// The commands of this file.
pub(crate) const COMMANDS: &[Command] = &[
    Command::new(
        "lpush",
        -3,
        Keys::Write,
        Run::Data(lpush),
        "Pushes elements to the head of a list",
    ),
    Command::new(
        "rpush",
        -3,
        Keys::Write,
        Run::Data(rpush),
        "Pushes elements to the tail of a list",
    ),
    Command::new(
        "lpushx",
        -3,
        Keys::Write,
        Run::Data(lpushx),
        "Pushes to the head of a list that exists",
    ),
    Command::new(
        "rpushx",
        -3,
        Keys::Write,
        Run::Data(rpushx),
        "Pushes to the tail of a list that exists",
    ),
    Command::new("lpop", -2, Keys::Write, Run::Data(lpop), "Pops elements from the head of a list")
        .with(&[Flag::Pops, Flag::GoesBack]),
    Command::new("rpop", -2, Keys::Write, Run::Data(rpop), "Pops elements from the tail of a list")
        .with(&[Flag::Pops, Flag::GoesBack]),
    Command::new("llen", 2, Keys::Read, Run::Data(llen), "Returns the length of a list"),
    Command::new(
        "lindex",
        3,
        Keys::Read,
        Run::Data(lindex),
        "Returns the list element at an index",
    ),
    Command::new("lrange", 4, Keys::Read, Run::Data(lrange), "Returns a range of list elements"),
    Command::new("lpos", -3, Keys::Read, Run::Data(lpos), "Returns the index of a list element"),
    Command::new("lset", 4, Keys::Write, Run::Data(lset), "Replaces the list element at an index"),
    Command::new(
        "linsert",
        5,
        Keys::Write,
        Run::Data(linsert),
        "Inserts before or after a list element",
    ),
    Command::new("lrem", 4, Keys::Write, Run::Data(lrem), "Removes list elements by value"),
    Command::new("ltrim", 4, Keys::Write, Run::Data(ltrim), "Trims a list to a range"),
    Command::new("lmove", 5, Keys::WriteTwo, Run::Data(lmove), "Moves an element to another list")
        .with(&[Flag::Pops]),
    Command::new(
        "rpoplpush",
        3,
        Keys::WriteTwo,
        Run::Data(rpoplpush),
        "Moves the last element to another list",
    )
    .with(&[Flag::Pops]),
    Command::new(
        "lmpop",
        -4,
        Keys::Counted { at: 1, writes: true },
        Run::Waiting(lmpop),
        "Pops elements from the first non-empty list",
    )
    .with(&[Flag::Pops, Flag::GoesBack]),
    Command::new("blpop", -3, Keys::WriteButLast, Run::Waiting(blpop), "Blocking form of LPOP")
        .with(&[Flag::Pops]),
    Command::new("brpop", -3, Keys::WriteButLast, Run::Waiting(brpop), "Blocking form of RPOP")
        .with(&[Flag::Pops]),
    Command::new("blmove", 6, Keys::WriteTwo, Run::Waiting(blmove), "Blocking form of LMOVE")
        .with(&[Flag::Pops]),
    Command::new(
        "brpoplpush",
        4,
        Keys::WriteTwo,
        Run::Waiting(brpoplpush),
        "Blocking form of RPOPLPUSH",
    )
    .with(&[Flag::Pops]),
    Command::new(
        "blmpop",
        -5,
        Keys::Counted { at: 2, writes: true },
        Run::Waiting(blmpop),
        "Blocking form of LMPOP",
    )
    .with(&[Flag::Pops]),
];

fn push(arguments: &Arguments, end: End, creates: bool) -> Result<Plan, Reply> {
    let edit = Edit::Push { end, elements: arguments[2..].to_vec(), creates };
    Plan::edit(&arguments[1], LIST, edit, counted)
}

fn lpush(arguments: &Arguments) -> Result<Plan, Reply> {
    push(arguments, End::First, true)
}

fn rpush(arguments: &Arguments) -> Result<Plan, Reply> {
    push(arguments, End::Last, true)
}

fn lpushx(arguments: &Arguments) -> Result<Plan, Reply> {
    push(arguments, End::First, false)
}

fn rpushx(arguments: &Arguments) -> Result<Plan, Reply> {
    push(arguments, End::Last, false)
}

fn pop(arguments: &Arguments, end: End) -> Result<Plan, Reply> {
    if arguments.len() > 2 {
        check_arity(if end == End::First { "lpop" } else { "rpop" }, 3, arguments)?;
    }
    match arguments.get(2) {
        None => Plan::take(&arguments[1], LIST, take(Some(end), 1), single),
        Some(count) => {
            Plan::take(&arguments[1], LIST, take(Some(end), positive(count)?), |result| {
                match result.first() {
                    // Without a list there is no array, not even an empty one.
                    None | Some(0) => Reply::NullArray,
                    Some(_) => Reply::Array(names(result)),
                }
            })
        }
    }
}

/// The only element, or nothing.
fn single(result: CollectionResult) -> Reply {
    names(result).pop().unwrap_or(Reply::Null)
}

fn lpop(arguments: &Arguments) -> Result<Plan, Reply> {
    pop(arguments, End::First)
}

fn rpop(arguments: &Arguments) -> Result<Plan, Reply> {
    pop(arguments, End::Last)
}

fn llen(arguments: &Arguments) -> Result<Plan, Reply> {
    Plan::look(&arguments[1], LIST, Wanted::Count(Span::ALL), counted)
}

fn lindex(arguments: &Arguments) -> Result<Plan, Reply> {
    match integer(&arguments[2]) {
        Ok(at) => Plan::look(&arguments[1], LIST, elements(Span::Places(at, at)), single),
        Err(error) => wrong_index(&arguments[1], error, Reply::Null),
    }
}

/// Redis looks at the key before it reports this error.
fn wrong_index(key: &Bytes, error: Reply, if_missing: Reply) -> Result<Plan, Reply> {
    Plan::read_head(key, |found, _| match found {
        None => if_missing,
        Some(other) if other.value_type != LIST => Reply::error(WRONG_TYPE),
        Some(_) => error,
    })
}

fn lrange(arguments: &Arguments) -> Result<Plan, Reply> {
    let span = Span::Places(integer(&arguments[2])?, integer(&arguments[3])?);
    Plan::look(&arguments[1], LIST, elements(span), |result| Reply::Array(names(result)))
}

fn elements(span: Span) -> Wanted {
    Wanted::Elements { span, backwards: false, skip: 0, most: u64::MAX }
}

fn lpos(arguments: &Arguments) -> Result<Plan, Reply> {
    let (mut from, mut count, mut compared) = (1, None, 0);
    for option in arguments[3..].chunks(2) {
        let [name, value] = option else { return Err(Reply::error(SYNTAX)) };
        let positive = |why| positive(value).map_err(|_| Reply::error(why));
        match &name.to_ascii_lowercase()[..] {
            b"rank" => match integer(value)? {
                0 => {
                    return Err(Reply::error(
                        "ERR RANK can't be zero: use 1 to start from the first match, 2 from the \
                         second ... or use negative to start from the end of the list",
                    ));
                }
                i64::MIN => return Err(Reply::error("ERR value is out of range")),
                rank => from = rank,
            },
            b"count" => count = Some(positive("ERR COUNT can't be negative")?),
            b"maxlen" => compared = positive("ERR MAXLEN can't be negative")?,
            _ => return Err(Reply::error(SYNTAX)),
        }
    }
    let all = |number: u64| if number == 0 { u64::MAX } else { number };
    let wanted = Wanted::Find {
        element: arguments[2].clone(),
        from,
        most: all(count.unwrap_or(1)),
        compared: all(compared),
    };
    Plan::look(&arguments[1], LIST, wanted, move |result| match count {
        None => counted(result),
        Some(_) => Reply::Array(result.numbers.into_iter().flatten().map(Reply::Integer).collect()),
    })
}

fn lset(arguments: &Arguments) -> Result<Plan, Reply> {
    let at = match integer(&arguments[2]) {
        Ok(at) => at,
        Err(error) => return wrong_index(&arguments[1], error, Reply::error("ERR no such key")),
    };
    let edit = Edit::Replace { at, element: arguments[3].clone() };
    Plan::edit(&arguments[1], LIST, edit, |result| match result.first() {
        None => Reply::error("ERR no such key"),
        Some(0) => Reply::error("ERR index out of range"),
        Some(_) => Reply::OK,
    })
}

fn linsert(arguments: &Arguments) -> Result<Plan, Reply> {
    let after = match &arguments[2].to_ascii_lowercase()[..] {
        b"before" => false,
        b"after" => true,
        _ => return Err(Reply::error(SYNTAX)),
    };
    let (beside, element) = (arguments[3].clone(), arguments[4].clone());
    Plan::edit(&arguments[1], LIST, Edit::Insert { beside, after, element }, counted)
}

fn lrem(arguments: &Arguments) -> Result<Plan, Reply> {
    let edit = Edit::RemoveEqual { count: integer(&arguments[2])?, element: arguments[3].clone() };
    Plan::edit(&arguments[1], LIST, edit, counted)
}

fn ltrim(arguments: &Arguments) -> Result<Plan, Reply> {
    let edit = Edit::Trim(integer(&arguments[2])?, integer(&arguments[3])?);
    Plan::edit(&arguments[1], LIST, edit, |_| Reply::OK)
}

/// An end in the arguments.
fn end(argument: &Bytes) -> Result<End, Reply> {
    match &argument.to_ascii_lowercase()[..] {
        b"left" => Ok(End::First),
        b"right" => Ok(End::Last),
        _ => Err(Reply::error(SYNTAX)),
    }
}

fn moving(to: &Bytes, from: End, end: End) -> Take {
    Take { to: Some((to.clone(), end)), ..take(Some(from), 1) }
}

fn lmove(arguments: &Arguments) -> Result<Plan, Reply> {
    let take = moving(&arguments[2], end(&arguments[3])?, end(&arguments[4])?);
    Plan::take(&arguments[1], LIST, take, single)
}

fn rpoplpush(arguments: &Arguments) -> Result<Plan, Reply> {
    Plan::take(&arguments[1], LIST, moving(&arguments[2], End::Last, End::First), single)
}

/// The reply to BLPOP: the key and its element.
fn with_key(key: &Bytes, result: CollectionResult) -> Reply {
    let mut reply = vec![Reply::Bulk(key.clone())];
    reply.extend(names(result));
    Reply::Array(reply)
}

/// The reply to LMPOP: the key and an array.
fn array_with_key(key: &Bytes, result: CollectionResult) -> Reply {
    Reply::Array(vec![Reply::Bulk(key.clone()), Reply::Array(names(result))])
}

fn blpop(arguments: &Arguments) -> Result<Wait, Reply> {
    Wait::pop(&arguments[1..], LIST, End::First, with_key)
}

fn brpop(arguments: &Arguments) -> Result<Wait, Reply> {
    Wait::pop(&arguments[1..], LIST, End::Last, with_key)
}

fn blmove(arguments: &Arguments) -> Result<Wait, Reply> {
    let take = moving(&arguments[2], end(&arguments[3])?, end(&arguments[4])?);
    let timeout = timeout(&arguments[5])?;
    Ok(Wait::new(&arguments[1..2], LIST, take, timeout, |_, result| single(result))?
        .with_null_reply())
}

fn brpoplpush(arguments: &Arguments) -> Result<Wait, Reply> {
    let take = moving(&arguments[2], End::Last, End::First);
    let timeout = timeout(&arguments[3])?;
    Ok(Wait::new(&arguments[1..2], LIST, take, timeout, |_, result| single(result))?
        .with_null_reply())
}

fn lmpop(arguments: &Arguments) -> Result<Wait, Reply> {
    Ok(Wait::pop_several(&arguments[1..], LIST, end, None, array_with_key)?.non_blocking())
}

fn blmpop(arguments: &Arguments) -> Result<Wait, Reply> {
    Wait::pop_several(&arguments[2..], LIST, end, timeout(&arguments[1])?, array_with_key)
}
