//! Commands on sorted sets.

use bytes::Bytes;

use super::{sorted_set_ranges as ranges, sorted_set_unions as unions};
use crate::{
    planning::{
        command::{Command, Flag, Keys, Run},
        elements::scan,
        plan::Plan,
        wait::{Wait, timeout},
    },
    protocol::{arguments::Arguments, errors::SYNTAX, reply::Reply},
    state::{CollectionResult, Edit, End, Score, ScoreRule, Span, ValueType, Wanted},
    values::{
        elements::{counted, members, positive, random, take},
        scores::{by_name, by_score, score, shown},
    },
};

const SORTED_SET: ValueType = ValueType::SortedSet;

/// The commands on sorted sets.
pub(crate) const COMMANDS: &[Command] = &[
    Command::new(
        "zadd",
        -4,
        Keys::Write,
        Run::Data(zadd),
        "Adds members to a sorted set, or updates their scores",
    ),
    Command::new("zincrby", 4, Keys::Write, Run::Data(zincrby), "Increments the score of a member"),
    Command::new("zrem", -3, Keys::Write, Run::Data(zrem), "Removes members from a sorted set"),
    Command::new("zcard", 2, Keys::Read, Run::Data(zcard), "Counts the members of a sorted set"),
    Command::new("zscore", 3, Keys::Read, Run::Data(zscore), "Returns the score of a member"),
    Command::new(
        "zmscore",
        -3,
        Keys::Read,
        Run::Data(zmscore),
        "Returns the scores of several members",
    ),
    Command::new(
        "zrank",
        -3,
        Keys::Read,
        Run::Data(zrank),
        "Returns a member's rank, lowest score first",
    ),
    Command::new(
        "zrevrank",
        -3,
        Keys::Read,
        Run::Data(zrevrank),
        "Returns a member's rank, highest score first",
    ),
    Command::new("zcount", 4, Keys::Read, Run::Data(zcount), "Counts the members in a score range"),
    Command::new(
        "zlexcount",
        4,
        Keys::Read,
        Run::Data(zlexcount),
        "Counts the members in a lexicographical range",
    ),
    Command::new(
        "zrange",
        -4,
        Keys::Read,
        Run::Data(ranges::zrange),
        "Returns a range of a sorted set",
    ),
    Command::new(
        "zrangestore",
        -5,
        Keys::WriteTwo,
        Run::Data(ranges::zrangestore),
        "Stores a range of a sorted set",
    ),
    Command::new("zrevrange", -4, Keys::Read, Run::Data(ranges::zrevrange), "ZRANGE with REV"),
    Command::new(
        "zrangebyscore",
        -4,
        Keys::Read,
        Run::Data(ranges::zrangebyscore),
        "ZRANGE with BYSCORE",
    ),
    Command::new(
        "zrevrangebyscore",
        -4,
        Keys::Read,
        Run::Data(ranges::zrevrangebyscore),
        "ZRANGE with BYSCORE and REV",
    ),
    Command::new(
        "zrangebylex",
        -4,
        Keys::Read,
        Run::Data(ranges::zrangebylex),
        "ZRANGE with BYLEX",
    ),
    Command::new(
        "zrevrangebylex",
        -4,
        Keys::Read,
        Run::Data(ranges::zrevrangebylex),
        "ZRANGE with BYLEX and REV",
    ),
    Command::new(
        "zremrangebyrank",
        4,
        Keys::Write,
        Run::Data(zremrangebyrank),
        "Removes the members in a rank range",
    ),
    Command::new(
        "zremrangebyscore",
        4,
        Keys::Write,
        Run::Data(zremrangebyscore),
        "Removes the members in a score range",
    ),
    Command::new(
        "zremrangebylex",
        4,
        Keys::Write,
        Run::Data(zremrangebylex),
        "Removes the members in a lexicographical range",
    ),
    Command::new(
        "zpopmin",
        -2,
        Keys::Write,
        Run::Data(zpopmin),
        "Pops the members with the lowest scores",
    )
    .with(&[Flag::Pops, Flag::GoesBack]),
    Command::new(
        "zpopmax",
        -2,
        Keys::Write,
        Run::Data(zpopmax),
        "Pops the members with the highest scores",
    )
    .with(&[Flag::Pops, Flag::GoesBack]),
    Command::new(
        "zrandmember",
        -2,
        Keys::Read,
        Run::Data(zrandmember),
        "Returns random members of a sorted set",
    ),
    Command::new(
        "zscan",
        -3,
        Keys::Read,
        Run::Data(zscan),
        "Iterates over the members of a sorted set",
    ),
    Command::new(
        "zunion",
        -3,
        Keys::Counted { at: 1, writes: false },
        Run::Data(unions::zunion),
        "Returns the union of sorted sets",
    ),
    Command::new(
        "zinter",
        -3,
        Keys::Counted { at: 1, writes: false },
        Run::Data(unions::zinter),
        "Returns the intersection of sorted sets",
    ),
    Command::new(
        "zdiff",
        -3,
        Keys::Counted { at: 1, writes: false },
        Run::Data(unions::zdiff),
        "Returns the difference of sorted sets",
    ),
    Command::new(
        "zintercard",
        -3,
        Keys::Counted { at: 1, writes: false },
        Run::Data(unions::zintercard),
        "Counts the members in the intersection of sorted sets",
    ),
    Command::new(
        "zunionstore",
        -4,
        Keys::Counted { at: 2, writes: true },
        Run::Data(unions::zunionstore),
        "Stores the union of sorted sets",
    ),
    Command::new(
        "zinterstore",
        -4,
        Keys::Counted { at: 2, writes: true },
        Run::Data(unions::zinterstore),
        "Stores the intersection of sorted sets",
    ),
    Command::new(
        "zdiffstore",
        -4,
        Keys::Counted { at: 2, writes: true },
        Run::Data(unions::zdiffstore),
        "Stores the difference of sorted sets",
    ),
    Command::new(
        "zmpop",
        -4,
        Keys::Counted { at: 1, writes: true },
        Run::Waiting(zmpop),
        "Pops members from the first non-empty sorted set",
    )
    .with(&[Flag::Pops, Flag::GoesBack]),
    Command::new(
        "bzpopmin",
        -3,
        Keys::WriteButLast,
        Run::Waiting(bzpopmin),
        "Blocking form of ZPOPMIN",
    )
    .with(&[Flag::Pops]),
    Command::new(
        "bzpopmax",
        -3,
        Keys::WriteButLast,
        Run::Waiting(bzpopmax),
        "Blocking form of ZPOPMAX",
    )
    .with(&[Flag::Pops]),
    Command::new(
        "bzmpop",
        -5,
        Keys::Counted { at: 2, writes: true },
        Run::Waiting(bzmpop),
        "Blocking form of ZMPOP",
    )
    .with(&[Flag::Pops]),
];

fn zadd(arguments: &Arguments) -> Result<Plan, Reply> {
    let (mut rule, mut counts_changed, mut adds) = (ScoreRule::default(), false, false);
    let mut rest = &arguments[2..];
    while let [option, after @ ..] = rest {
        match &option.to_ascii_lowercase()[..] {
            b"nx" => rule.if_absent = true,
            b"xx" => rule.if_present = true,
            b"gt" => rule.if_higher = true,
            b"lt" => rule.if_lower = true,
            b"ch" => counts_changed = true,
            b"incr" => adds = true,
            _ => break,
        }
        rest = after;
    }
    if rest.is_empty() || !rest.len().is_multiple_of(2) {
        return Err(Reply::error(SYNTAX));
    }
    let ScoreRule { if_absent, if_present, if_higher, if_lower } = rule;
    if if_absent && if_present {
        return Err(Reply::error("ERR XX and NX options at the same time are not compatible"));
    }
    if if_higher && if_lower || if_absent && (if_higher || if_lower) {
        let why = "ERR GT, LT, and/or NX options at the same time are not compatible";
        return Err(Reply::error(why));
    }
    if adds && rest.len() > 2 {
        return Err(Reply::error("ERR INCR option supports a single increment-element pair"));
    }
    // One bad score refuses all.
    let pairs = rest.as_chunks().0.iter().map(|[text, name]| Ok((name.clone(), score(text)?)));
    let mut pairs = pairs.collect::<Result<Vec<_>, Reply>>()?;
    match pairs.pop() {
        Some((member, by)) if adds => increment(&arguments[1], member, by, rule),
        last => {
            pairs.extend(last);
            add(&arguments[1], pairs, rule, counts_changed)
        }
    }
}

/// Adds members or sets their scores. Replies with the number of new ones, or of changed ones too.
pub(crate) fn add(
    key: &Bytes,
    members: Vec<(Bytes, Score)>,
    rule: ScoreRule,
    counts_changed: bool,
) -> Result<Plan, Reply> {
    Plan::edit(key, SORTED_SET, Edit::Score { members, rule }, move |result| {
        let number = result.numbers.get(usize::from(counts_changed)).copied().flatten();
        number.map_or(Reply::Null, Reply::Integer)
    })
}

fn zincrby(arguments: &Arguments) -> Result<Plan, Reply> {
    let by = score(&arguments[2])?;
    increment(&arguments[1], arguments[3].clone(), by, ScoreRule::default())
}

fn increment(key: &Bytes, member: Bytes, by: Score, rule: ScoreRule) -> Result<Plan, Reply> {
    let plan = Plan::edit(key, SORTED_SET, Edit::Increment { member, by, rule }, single_score)?;
    Ok(plan.with_error_text(
        "ERR increment or decrement would overflow",
        "ERR resulting score is not a number (NaN)",
    ))
}

/// The score of the only member.
fn single_score(result: CollectionResult) -> Reply {
    result.elements.first().map_or(Reply::Null, |(_, score)| Reply::Double(shown(*score)))
}

/// The reply with a score that the state returns as a number.
fn shown_number(number: i64) -> Reply {
    Score::from_sortable(number).map_or(Reply::Null, |score| Reply::Double(shown(score)))
}

fn zrem(arguments: &Arguments) -> Result<Plan, Reply> {
    Plan::edit(&arguments[1], SORTED_SET, Edit::Remove(arguments[2..].to_vec()), counted)
}

fn zcard(arguments: &Arguments) -> Result<Plan, Reply> {
    Plan::look(&arguments[1], SORTED_SET, Wanted::Count(Span::ALL), counted)
}

fn zscore(arguments: &Arguments) -> Result<Plan, Reply> {
    let wanted = Wanted::Members(vec![arguments[2].clone()]);
    Plan::look(&arguments[1], SORTED_SET, wanted, single_score)
}

fn zmscore(arguments: &Arguments) -> Result<Plan, Reply> {
    let wanted = Wanted::Scores(arguments[2..].to_vec());
    Plan::look(&arguments[1], SORTED_SET, wanted, |result| {
        let scores = result.numbers.into_iter();
        Reply::Array(scores.map(|score| score.map_or(Reply::Null, shown_number)).collect())
    })
}

fn rank(arguments: &Arguments, backwards: bool) -> Result<Plan, Reply> {
    let has_score = match &arguments[3..] {
        [] => false,
        [option] if option.eq_ignore_ascii_case(b"withscore") => true,
        _ => return Err(Reply::error(SYNTAX)),
    };
    let wanted = Wanted::Rank { member: arguments[2].clone(), backwards };
    Plan::look(&arguments[1], SORTED_SET, wanted, move |result| match result.first() {
        Some(rank) if has_score => Reply::Array(vec![Reply::Integer(rank), single_score(result)]),
        Some(rank) => Reply::Integer(rank),
        None if has_score => Reply::NullArray,
        None => Reply::Null,
    })
}

fn zrank(arguments: &Arguments) -> Result<Plan, Reply> {
    rank(arguments, false)
}

fn zrevrank(arguments: &Arguments) -> Result<Plan, Reply> {
    rank(arguments, true)
}

fn zcount(arguments: &Arguments) -> Result<Plan, Reply> {
    let span = by_score(&arguments[2], &arguments[3])?;
    Plan::look(&arguments[1], SORTED_SET, Wanted::Count(span), counted)
}

fn zlexcount(arguments: &Arguments) -> Result<Plan, Reply> {
    let span = by_name(&arguments[2], &arguments[3])?;
    Plan::look(&arguments[1], SORTED_SET, Wanted::Count(span), counted)
}

fn remove(key: &Bytes, span: Span) -> Result<Plan, Reply> {
    Plan::edit(key, SORTED_SET, Edit::RemoveSpan(span), counted)
}

fn zremrangebyrank(arguments: &Arguments) -> Result<Plan, Reply> {
    remove(&arguments[1], ranges::places(&arguments[2], &arguments[3])?)
}

fn zremrangebyscore(arguments: &Arguments) -> Result<Plan, Reply> {
    remove(&arguments[1], by_score(&arguments[2], &arguments[3])?)
}

fn zremrangebylex(arguments: &Arguments) -> Result<Plan, Reply> {
    remove(&arguments[1], by_name(&arguments[2], &arguments[3])?)
}

fn pop(arguments: &Arguments, end: End) -> Result<Plan, Reply> {
    match &arguments[2..] {
        // Without a count the reply is flat in both versions of the protocol.
        [] => Plan::take(&arguments[1], SORTED_SET, take(Some(end), 1), |result| {
            Reply::Array(flat(result))
        }),
        [count] => {
            let take = take(Some(end), positive(count)?);
            Plan::take(&arguments[1], SORTED_SET, take, |result| members(result.elements, true))
        }
        _ => Err(Reply::error(SYNTAX)),
    }
}

/// Members, each followed by its score.
fn flat(result: CollectionResult) -> Vec<Reply> {
    let pair = |(member, score)| [Reply::Bulk(member), Reply::Double(shown(score))];
    result.elements.into_iter().flat_map(pair).collect()
}

fn zpopmin(arguments: &Arguments) -> Result<Plan, Reply> {
    pop(arguments, End::First)
}

fn zpopmax(arguments: &Arguments) -> Result<Plan, Reply> {
    pop(arguments, End::Last)
}

fn zrandmember(arguments: &Arguments) -> Result<Plan, Reply> {
    let seed = rand::random();
    let (count, has_scores) = match &arguments[2..] {
        [] => {
            let wanted = Wanted::Random { seed, count: 1, repeats: false };
            return Plan::look(&arguments[1], SORTED_SET, wanted, |result| {
                flat(result).into_iter().next().unwrap_or(Reply::Null)
            });
        }
        [count] => (count, false),
        [count, option] if option.eq_ignore_ascii_case(b"withscores") => (count, true),
        _ => return Err(Reply::error(SYNTAX)),
    };
    let (count, repeats) = random(count)?;
    Plan::look(&arguments[1], SORTED_SET, Wanted::Random { seed, count, repeats }, move |result| {
        members(result.elements, has_scores)
    })
}

fn zscan(arguments: &Arguments) -> Result<Plan, Reply> {
    scan(arguments, SORTED_SET)
}

/// The reply to BZPOPMIN: the key, a member and its score.
fn with_key(key: &Bytes, result: CollectionResult) -> Reply {
    let mut reply = vec![Reply::Bulk(key.clone())];
    reply.extend(flat(result));
    Reply::Array(reply)
}

fn bzpopmin(arguments: &Arguments) -> Result<Wait, Reply> {
    Wait::pop(&arguments[1..], SORTED_SET, End::First, with_key)
}

fn bzpopmax(arguments: &Arguments) -> Result<Wait, Reply> {
    Wait::pop(&arguments[1..], SORTED_SET, End::Last, with_key)
}

/// An end in the arguments.
fn end(argument: &Bytes) -> Result<End, Reply> {
    match &argument.to_ascii_lowercase()[..] {
        b"min" => Ok(End::First),
        b"max" => Ok(End::Last),
        _ => Err(Reply::error(SYNTAX)),
    }
}

/// The reply to ZMPOP: the key, and an array of pairs.
fn pairs_with_key(key: &Bytes, result: CollectionResult) -> Reply {
    let pair =
        |(member, score)| Reply::Array(vec![Reply::Bulk(member), Reply::Double(shown(score))]);
    let pairs = result.elements.into_iter().map(pair).collect();
    Reply::Array(vec![Reply::Bulk(key.clone()), Reply::Array(pairs)])
}

fn zmpop(arguments: &Arguments) -> Result<Wait, Reply> {
    Ok(Wait::pop_several(&arguments[1..], SORTED_SET, end, None, pairs_with_key)?.non_blocking())
}

fn bzmpop(arguments: &Arguments) -> Result<Wait, Reply> {
    Wait::pop_several(&arguments[2..], SORTED_SET, end, timeout(&arguments[1])?, pairs_with_key)
}
