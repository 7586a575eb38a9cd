//! ZRANGE and its older forms.

use bytes::Bytes;

use crate::{
    planning::plan::Plan,
    protocol::{
        arguments::{Arguments, integer},
        errors::SYNTAX,
        reply::Reply,
    },
    state::{CollectionQuery, Event, Span, ValueType, Wanted},
    values::{
        elements::{members, store},
        scores::{by_name, by_score},
    },
};

const SORTED_SET: ValueType = ValueType::SortedSet;

/// What the bounds of a range are: ranks (`Place`), scores (BYSCORE) or members (BYLEX).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RangeKind {
    Place,
    Score,
    Name,
}

/// Parses a range of ranks.
pub(crate) fn places(first: &Bytes, last: &Bytes) -> Result<Span, Reply> {
    Ok(Span::Places(integer(first)?, integer(last)?))
}

/// Parses the bounds and options of a range. Returns the query, and whether WITHSCORES is given.
/// The older commands, such as ZREVRANGE, imply `by` and `backwards`, and refuse these options.
fn parse(
    arguments: &[Bytes],
    by: Option<RangeKind>,
    backwards: bool,
) -> Result<(Wanted, bool), Reply> {
    let (mut chosen, mut reversed, mut limit, mut has_scores) = (by, backwards, None, false);
    let is_general = by.is_none() && !backwards;
    let mut rest = &arguments[2..];
    while let [option, after @ ..] = rest {
        rest = after;
        match (&option.to_ascii_lowercase()[..], after) {
            (b"withscores", _) => has_scores = true,
            (b"limit", [skip, count, after @ ..]) => {
                limit = Some((integer(skip)?, integer(count)?));
                rest = after;
            }
            (b"byscore", _) if is_general => chosen = Some(RangeKind::Score),
            (b"bylex", _) if is_general => chosen = Some(RangeKind::Name),
            (b"rev", _) if is_general => reversed = true,
            _ => return Err(Reply::error(SYNTAX)),
        }
    }
    let by = chosen.unwrap_or(RangeKind::Place);
    if limit.is_some() && by == RangeKind::Place {
        return Err(Reply::error(
            "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX",
        ));
    }
    if has_scores && by == RangeKind::Name {
        return Err(Reply::error(
            "ERR syntax error, WITHSCORES not supported in combination with BYLEX",
        ));
    }
    // With REV, the higher score or member comes first. Ranks count from the other end instead.
    let (low, high) = match (reversed, by) {
        (true, RangeKind::Score | RangeKind::Name) => (&arguments[1], &arguments[0]),
        _ => (&arguments[0], &arguments[1]),
    };
    let span = match by {
        RangeKind::Place => places(low, high)?,
        RangeKind::Score => by_score(low, high)?,
        RangeKind::Name => by_name(low, high)?,
    };
    let (skip, most) = match limit {
        None => (0, u64::MAX),
        // A negative offset finds nothing, and a negative count means all.
        Some((skip, _)) if skip < 0 => (0, 0),
        Some((skip, count)) => (skip as u64, u64::try_from(count).unwrap_or(u64::MAX)),
    };
    Ok((Wanted::Elements { span, backwards: reversed, skip, most }, has_scores))
}

fn range(arguments: &Arguments, by: Option<RangeKind>, backwards: bool) -> Result<Plan, Reply> {
    let (wanted, has_scores) = parse(&arguments[2..], by, backwards)?;
    Plan::look(&arguments[1], SORTED_SET, wanted, move |picked| {
        members(picked.elements, has_scores)
    })
}

pub(crate) fn zrange(arguments: &Arguments) -> Result<Plan, Reply> {
    range(arguments, None, false)
}

pub(crate) fn zrevrange(arguments: &Arguments) -> Result<Plan, Reply> {
    range(arguments, Some(RangeKind::Place), true)
}

pub(crate) fn zrangebyscore(arguments: &Arguments) -> Result<Plan, Reply> {
    range(arguments, Some(RangeKind::Score), false)
}

pub(crate) fn zrevrangebyscore(arguments: &Arguments) -> Result<Plan, Reply> {
    range(arguments, Some(RangeKind::Score), true)
}

pub(crate) fn zrangebylex(arguments: &Arguments) -> Result<Plan, Reply> {
    range(arguments, Some(RangeKind::Name), false)
}

pub(crate) fn zrevrangebylex(arguments: &Arguments) -> Result<Plan, Reply> {
    range(arguments, Some(RangeKind::Name), true)
}

pub(crate) fn zrangestore(arguments: &Arguments) -> Result<Plan, Reply> {
    let (wanted, has_scores) = parse(&arguments[3..], None, false)?;
    if has_scores {
        return Err(Reply::error(SYNTAX));
    }
    let (to, from) = (arguments[1].clone(), arguments[2].clone());
    Plan::optimistic([&arguments[1], &arguments[2]], move |txn| {
        let look = CollectionQuery { value_type: SORTED_SET, wanted: wanted.clone() };
        let elements = txn.query(&from, &look)?.elements;
        let elements = elements.iter().map(|(member, score)| (&member[..], *score));
        store(txn, &to, SORTED_SET, Event::ZRangeStore, elements)
    })
}
