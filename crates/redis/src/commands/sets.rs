//! Commands on sets.

use bytes::Bytes;

use crate::{
    admission::Collection,
    planning::{
        command::{Command, Flag, Keys, Run},
        elements::{count_common, scan},
        plan::Plan,
    },
    protocol::{arguments::Arguments, errors::SYNTAX, reply::Reply},
    state::{Edit, Event, Operation, Score, Span, ValueType, Wanted},
    values::{
        combine::{Combination, all_elements, combined, elements_of, share},
        elements::{counted, counted_keys, names, positive, random, set_members, store, take},
        operations::write,
    },
};

const SET: ValueType = ValueType::Set;

/// The commands of this file.
pub(crate) const COMMANDS: &[Command] = &[
    Command::new("sadd", -3, Keys::Write, Run::Data(sadd), "Adds members to a set"),
    Command::new("srem", -3, Keys::Write, Run::Data(srem), "Removes members from a set"),
    Command::new("scard", 2, Keys::Read, Run::Data(scard), "Counts the members of a set"),
    Command::new(
        "sismember",
        3,
        Keys::Read,
        Run::Data(sismember),
        "Checks whether a set has a member",
    ),
    Command::new(
        "smismember",
        -3,
        Keys::Read,
        Run::Data(smismember),
        "Checks a set for several members",
    ),
    Command::new("smembers", 2, Keys::Read, Run::Data(smembers), "Returns all members of a set"),
    Command::new(
        "srandmember",
        -2,
        Keys::Read,
        Run::Data(srandmember),
        "Returns random members of a set",
    ),
    Command::new("spop", -2, Keys::Write, Run::Data(spop), "Pops random members from a set")
        .with(&[Flag::Pops]),
    Command::new("smove", 4, Keys::WriteTwo, Run::Data(smove), "Moves a member to another set"),
    Command::new("sscan", -3, Keys::Read, Run::Data(sscan), "Iterates over the members of a set"),
    Command::new(
        "sinter",
        -2,
        Keys::ReadAll,
        Run::Data(sinter),
        "Returns the intersection of sets",
    ),
    Command::new("sunion", -2, Keys::ReadAll, Run::Data(sunion), "Returns the union of sets"),
    Command::new("sdiff", -2, Keys::ReadAll, Run::Data(sdiff), "Returns the difference of sets"),
    Command::new(
        "sintercard",
        -3,
        Keys::Counted { at: 1, writes: false },
        Run::Data(sintercard),
        "Counts the members in the intersection of sets",
    ),
    Command::new(
        "sinterstore",
        -3,
        Keys::WriteAll,
        Run::Data(sinterstore),
        "Stores the intersection of sets",
    ),
    Command::new(
        "sunionstore",
        -3,
        Keys::WriteAll,
        Run::Data(sunionstore),
        "Stores the union of sets",
    ),
    Command::new(
        "sdiffstore",
        -3,
        Keys::WriteAll,
        Run::Data(sdiffstore),
        "Stores the difference of sets",
    ),
];

fn sadd(arguments: &Arguments) -> Result<Plan, Reply> {
    Plan::edit(&arguments[1], SET, Edit::Add(arguments[2..].to_vec()), counted)
}

fn srem(arguments: &Arguments) -> Result<Plan, Reply> {
    Plan::edit(&arguments[1], SET, Edit::Remove(arguments[2..].to_vec()), counted)
}

fn scard(arguments: &Arguments) -> Result<Plan, Reply> {
    Plan::look(&arguments[1], SET, Wanted::Count(Span::ALL), counted)
}

fn sismember(arguments: &Arguments) -> Result<Plan, Reply> {
    let wanted = Wanted::Scores(vec![arguments[2].clone()]);
    Plan::look(&arguments[1], SET, wanted, |picked| picked.first().is_some().into())
}

fn smismember(arguments: &Arguments) -> Result<Plan, Reply> {
    Plan::look(&arguments[1], SET, Wanted::Scores(arguments[2..].to_vec()), |picked| {
        Reply::Array(picked.numbers.iter().map(|score| score.is_some().into()).collect())
    })
}

fn smembers(arguments: &Arguments) -> Result<Plan, Reply> {
    let wanted = Wanted::Elements { span: Span::ALL, backwards: false, skip: 0, most: u64::MAX };
    Plan::look(&arguments[1], SET, wanted, |picked| Reply::Set(set_members(picked.elements)))
}

fn srandmember(arguments: &Arguments) -> Result<Plan, Reply> {
    let seed = rand::random();
    match &arguments[2..] {
        [] => {
            let wanted = Wanted::Random { seed, count: 1, repeats: false };
            Plan::look(&arguments[1], SET, wanted, |picked| {
                names(picked).pop().unwrap_or(Reply::Null)
            })
        }
        [count] => {
            let (count, repeats) = random(count)?;
            let wanted = Wanted::Random { seed, count, repeats };
            Plan::look(&arguments[1], SET, wanted, |picked| Reply::Array(names(picked)))
        }
        _ => Err(Reply::error(SYNTAX)),
    }
}

fn spop(arguments: &Arguments) -> Result<Plan, Reply> {
    match &arguments[2..] {
        [] => Plan::take(&arguments[1], SET, take(None, 1), |picked| {
            names(picked).pop().unwrap_or(Reply::Null)
        }),
        [count] => {
            let take = take(None, positive(count)?);
            Plan::take(&arguments[1], SET, take, |picked| Reply::Set(names(picked)))
        }
        _ => Err(Reply::error(SYNTAX)),
    }
}

fn smove(arguments: &Arguments) -> Result<Plan, Reply> {
    let (from, to) = (arguments[1].clone(), arguments[2].clone());
    let member = arguments[3].clone();
    Plan::optimistic([&arguments[1], &arguments[2]], move |txn| {
        let Some(source) = elements_of(txn, &from, SET)? else { return Ok(Reply::Integer(0)) };
        elements_of(txn, &to, SET)?;
        let has_member = source.score(&member).is_some();
        if has_member && from != to {
            let edit = |key: &Bytes, edit| {
                let key = key.clone();
                Operation::Edit { key, value_type: SET, edit }
            };
            write(txn, edit(&from, Edit::Remove(vec![member.clone()])))?;
            write(txn, edit(&to, Edit::Add(vec![member.clone()])))?;
        }
        Ok(has_member.into())
    })
}

fn sscan(arguments: &Arguments) -> Result<Plan, Reply> {
    scan(arguments, SET)
}

/// The members of a combination of sets.
fn members_of(how: Combination, sets: &[Option<Collection>]) -> Result<Vec<(&[u8], Score)>, Reply> {
    combined(how, sets, usize::MAX, |_, _| Score::default())
}

fn combine(how: Combination, keys: &[Bytes]) -> Result<Plan, Reply> {
    let keys = keys.to_vec();
    Plan::optimistic([], move |txn| {
        let sets = all_elements(txn, &keys, &[SET])?;
        let members = share(&members_of(how, &sets)?, false)?;
        Ok(Reply::Set(set_members(members)))
    })
}

fn sinter(arguments: &Arguments) -> Result<Plan, Reply> {
    combine(Combination::Intersection, &arguments[1..])
}

fn sunion(arguments: &Arguments) -> Result<Plan, Reply> {
    combine(Combination::Union, &arguments[1..])
}

fn sdiff(arguments: &Arguments) -> Result<Plan, Reply> {
    combine(Combination::Difference, &arguments[1..])
}

fn combine_and_store(how: Combination, arguments: &Arguments) -> Result<Plan, Reply> {
    let (to, keys) = (arguments[1].clone(), arguments[2..].to_vec());
    Plan::optimistic([&arguments[1]], move |txn| {
        let sets = all_elements(txn, &keys, &[SET])?;
        let members = members_of(how, &sets)?;
        let event = match how {
            Combination::Intersection => Event::SInterStore,
            Combination::Union => Event::SUnionStore,
            Combination::Difference => Event::SDiffStore,
        };
        store(txn, &to, SET, event, members.into_iter())
    })
}

fn sinterstore(arguments: &Arguments) -> Result<Plan, Reply> {
    combine_and_store(Combination::Intersection, arguments)
}

fn sunionstore(arguments: &Arguments) -> Result<Plan, Reply> {
    combine_and_store(Combination::Union, arguments)
}

fn sdiffstore(arguments: &Arguments) -> Result<Plan, Reply> {
    combine_and_store(Combination::Difference, arguments)
}

fn sintercard(arguments: &Arguments) -> Result<Plan, Reply> {
    let (keys, options) = counted_keys(&arguments[1..]).map_err(|error| match error {
        error if error == Reply::error(SYNTAX) => {
            Reply::error("ERR Number of keys can't be greater than number of args")
        }
        error => error,
    })?;
    count_common(keys, options, &[SET])
}
