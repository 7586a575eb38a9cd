//! Encodes operations on sets, sorted sets and lists, and their results.

use std::ops::Bound;

use bytes::Bytes;

use super::{
    DecodeError,
    wire::{Reader, Writer},
};
use crate::{
    CollectionQuery, CollectionResult, Edit, End, Score, ScoreRule, Span, Take, ValueType, Wanted,
};

// Tags of `Edit`.
const ADD: u8 = 1;
const REMOVE: u8 = 2;
const SCORE: u8 = 3;
const INCREMENT: u8 = 4;
const REMOVE_SPAN: u8 = 5;
const TRIM: u8 = 6;
const PUSH: u8 = 7;
const REPLACE: u8 = 8;
const INSERT: u8 = 9;
const REMOVE_EQUAL: u8 = 10;
const SPLICE: u8 = 11;

// Flags of `ScoreRule`.
const IF_ABSENT: u8 = 1;
const IF_PRESENT: u8 = 2;
const IF_HIGHER: u8 = 4;
const IF_LOWER: u8 = 8;

// Tags of `Wanted`.
const COUNT: u8 = 1;
const ELEMENTS: u8 = 2;
const SCORES: u8 = 3;
const RANK: u8 = 4;
const FIND: u8 = 5;
const RANDOM: u8 = 6;
const SCAN: u8 = 7;
const MEMBERS: u8 = 8;
const FIELDS: u8 = 9;
const DEADLINES: u8 = 10;

// Tags of `Span`.
const PLACES: u8 = 1;
const BY_SCORE: u8 = 2;
const BY_NAME: u8 = 3;

// Tags of `Bound`.
const UNBOUNDED: u8 = 0;
const INCLUDED: u8 = 1;
const EXCLUDED: u8 = 2;

/// Smallest encoded score with its member: an empty name.
const LEAST_SCORED_BYTES: u64 = 9;

/// The type of a collection.
pub(crate) fn collection_type(reader: &Reader, number: u8) -> Result<ValueType, DecodeError> {
    ValueType::of_elements(number).ok_or_else(|| reader.unknown("type", number.into()))
}

pub(crate) fn put_elements_edit(out: &mut Writer, edit: &Edit) {
    match edit {
        Edit::Add(members) => {
            out.u8(ADD);
            put_all(out, members);
        }
        Edit::Remove(members) => {
            out.u8(REMOVE);
            put_all(out, members);
        }
        Edit::Score { members, rule } => {
            out.u8(SCORE);
            put_rule(out, *rule);
            out.varint(members.len() as u64);
            members.iter().for_each(|(member, score)| put_scored(out, member, *score));
        }
        Edit::Increment { member, by, rule } => {
            out.u8(INCREMENT);
            put_rule(out, *rule);
            put_scored(out, member, *by);
        }
        Edit::RemoveSpan(span) => {
            out.u8(REMOVE_SPAN);
            put_span(out, span);
        }
        Edit::Trim(first, last) => {
            out.u8(TRIM);
            out.signed(*first);
            out.signed(*last);
        }
        Edit::Push { end, elements, creates } => {
            out.u8(PUSH);
            put_end(out, *end);
            out.u8(u8::from(*creates));
            put_all(out, elements);
        }
        Edit::Replace { at, element } => {
            out.u8(REPLACE);
            out.signed(*at);
            out.bytes(element);
        }
        Edit::Insert { beside, after, element } => {
            out.u8(INSERT);
            out.u8(u8::from(*after));
            out.bytes(beside);
            out.bytes(element);
        }
        Edit::RemoveEqual { element, count } => {
            out.u8(REMOVE_EQUAL);
            out.signed(*count);
            out.bytes(element);
        }
        Edit::Splice { at, removed, elements } => {
            out.u8(SPLICE);
            out.varint(*at);
            out.varint(*removed);
            put_all(out, elements);
        }
    }
}

pub(crate) fn get_elements_edit(reader: &mut Reader) -> Result<Edit, DecodeError> {
    Ok(match reader.u8()? {
        ADD => Edit::Add(get_all(reader)?),
        REMOVE => Edit::Remove(get_all(reader)?),
        SCORE => {
            let rule = get_rule(reader)?;
            let count = reader.count(LEAST_SCORED_BYTES)?;
            let members = (0..count).map(|_| get_scored(reader)).collect::<Result<_, _>>()?;
            Edit::Score { members, rule }
        }
        INCREMENT => {
            let rule = get_rule(reader)?;
            let (member, by) = get_scored(reader)?;
            Edit::Increment { member, by, rule }
        }
        REMOVE_SPAN => Edit::RemoveSpan(get_span(reader)?),
        TRIM => Edit::Trim(reader.signed()?, reader.signed()?),
        PUSH => Edit::Push {
            end: get_end(reader)?,
            creates: get_bool(reader)?,
            elements: get_all(reader)?,
        },
        REPLACE => Edit::Replace { at: reader.signed()?, element: reader.bytes()? },
        INSERT => Edit::Insert {
            after: get_bool(reader)?,
            beside: reader.bytes()?,
            element: reader.bytes()?,
        },
        REMOVE_EQUAL => Edit::RemoveEqual { count: reader.signed()?, element: reader.bytes()? },
        SPLICE => Edit::Splice {
            at: reader.varint()?,
            removed: reader.varint()?,
            elements: get_all(reader)?,
        },
        tag => return Err(reader.unknown("edit of elements", tag.into())),
    })
}

pub(crate) fn put_take(out: &mut Writer, take: &Take) {
    let Take { from, count, seed, most_bytes, to } = take;
    put_optional_end(out, *from);
    for number in [*count, *seed, *most_bytes] {
        out.varint(number);
    }
    put_optional_end(out, to.as_ref().map(|(_, end)| *end));
    if let Some((to, _)) = to {
        out.bytes(to);
    }
}

pub(crate) fn get_take(reader: &mut Reader) -> Result<Take, DecodeError> {
    Ok(Take {
        from: get_optional_end(reader)?,
        count: reader.varint()?,
        seed: reader.varint()?,
        most_bytes: reader.varint()?,
        to: match get_optional_end(reader)? {
            Some(end) => Some((reader.bytes()?, end)),
            None => None,
        },
    })
}

pub(crate) fn put_query(out: &mut Writer, query: &CollectionQuery) {
    out.u8(query.value_type as u8);
    match &query.wanted {
        Wanted::Count(span) => {
            out.u8(COUNT);
            put_span(out, span);
        }
        Wanted::Elements { span, backwards, skip, most } => {
            out.u8(ELEMENTS);
            put_span(out, span);
            out.u8(u8::from(*backwards));
            out.varint(*skip);
            out.varint(*most);
        }
        Wanted::Scores(members) => {
            out.u8(SCORES);
            put_all(out, members);
        }
        Wanted::Members(members) => {
            out.u8(MEMBERS);
            put_all(out, members);
        }
        Wanted::Fields(names) => {
            out.u8(FIELDS);
            put_all(out, names);
        }
        Wanted::Deadlines(names) => {
            out.u8(DEADLINES);
            put_all(out, names);
        }
        Wanted::Rank { member, backwards } => {
            out.u8(RANK);
            out.u8(u8::from(*backwards));
            out.bytes(member);
        }
        Wanted::Find { element, from, most, compared } => {
            out.u8(FIND);
            out.signed(*from);
            out.varint(*most);
            out.varint(*compared);
            out.bytes(element);
        }
        Wanted::Random { seed, count, repeats } => {
            out.u8(RANDOM);
            out.u8(u8::from(*repeats));
            out.varint(*seed);
            out.varint(*count);
        }
        Wanted::Scan { from, count } => {
            out.u8(SCAN);
            out.varint(*from);
            out.varint(*count);
        }
    }
}

pub(crate) fn get_query(reader: &mut Reader) -> Result<CollectionQuery, DecodeError> {
    let number = reader.u8()?;
    let value_type = ValueType::of_queried(number);
    let value_type = value_type.ok_or_else(|| reader.unknown("type", number.into()))?;
    let wanted = match reader.u8()? {
        COUNT => Wanted::Count(get_span(reader)?),
        ELEMENTS => Wanted::Elements {
            span: get_span(reader)?,
            backwards: get_bool(reader)?,
            skip: reader.varint()?,
            most: reader.varint()?,
        },
        SCORES => Wanted::Scores(get_all(reader)?),
        RANK => Wanted::Rank { backwards: get_bool(reader)?, member: reader.bytes()? },
        FIND => Wanted::Find {
            from: reader.signed()?,
            most: reader.varint()?,
            compared: reader.varint()?,
            element: reader.bytes()?,
        },
        RANDOM => Wanted::Random {
            repeats: get_bool(reader)?,
            seed: reader.varint()?,
            count: reader.varint()?,
        },
        MEMBERS => Wanted::Members(get_all(reader)?),
        FIELDS => Wanted::Fields(get_all(reader)?),
        DEADLINES => Wanted::Deadlines(get_all(reader)?),
        SCAN => Wanted::Scan { from: reader.varint()?, count: reader.varint()? },
        tag => return Err(reader.unknown("read of elements", tag.into())),
    };
    Ok(CollectionQuery { value_type, wanted })
}

pub(super) fn put_result(out: &mut Writer, result: &CollectionResult) {
    out.varint(result.numbers.len() as u64);
    for number in &result.numbers {
        out.u8(u8::from(number.is_some()));
        if let Some(number) = number {
            out.signed(*number);
        }
    }
    out.varint(result.elements.len() as u64);
    result.elements.iter().for_each(|(element, score)| put_scored(out, element, *score));
}

pub(super) fn get_result(reader: &mut Reader) -> Result<CollectionResult, DecodeError> {
    let mut numbers = Vec::new();
    for _ in 0..reader.count(1)? {
        numbers.push(if get_bool(reader)? { Some(reader.signed()?) } else { None });
    }
    let mut elements = Vec::new();
    for _ in 0..reader.count(LEAST_SCORED_BYTES)? {
        elements.push(get_scored(reader)?);
    }
    Ok(CollectionResult { numbers, elements })
}

fn put_all(out: &mut Writer, elements: &[Bytes]) {
    out.varint(elements.len() as u64);
    elements.iter().for_each(|element| out.bytes(element));
}

fn get_all(reader: &mut Reader) -> Result<Vec<Bytes>, DecodeError> {
    (0..reader.count(1)?).map(|_| reader.bytes()).collect()
}

/// Writes a score with a fixed width: as a varint, most scores would be longer.
fn put_score(out: &mut Writer, score: Score) {
    out.u64_le(score.sortable() as u64);
}

fn get_score(reader: &mut Reader) -> Result<Score, DecodeError> {
    let number = reader.u64_le()? as i64;
    Score::from_sortable(number).ok_or_else(|| reader.inconsistent("a score is no number"))
}

fn put_scored(out: &mut Writer, element: &[u8], score: Score) {
    put_score(out, score);
    out.bytes(element);
}

fn get_scored(reader: &mut Reader) -> Result<(Bytes, Score), DecodeError> {
    let score = get_score(reader)?;
    Ok((reader.bytes()?, score))
}

fn put_rule(out: &mut Writer, rule: ScoreRule) {
    let ScoreRule { if_absent, if_present, if_higher, if_lower } = rule;
    let flags = [
        (if_absent, IF_ABSENT),
        (if_present, IF_PRESENT),
        (if_higher, IF_HIGHER),
        (if_lower, IF_LOWER),
    ];
    out.u8(flags.into_iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| flag).sum());
}

fn get_rule(reader: &mut Reader) -> Result<ScoreRule, DecodeError> {
    let flags = reader.flags(IF_ABSENT | IF_PRESENT | IF_HIGHER | IF_LOWER)?;
    Ok(ScoreRule {
        if_absent: flags & IF_ABSENT != 0,
        if_present: flags & IF_PRESENT != 0,
        if_higher: flags & IF_HIGHER != 0,
        if_lower: flags & IF_LOWER != 0,
    })
}

fn put_span(out: &mut Writer, span: &Span) {
    match span {
        Span::Places(first, last) => {
            out.u8(PLACES);
            out.signed(*first);
            out.signed(*last);
        }
        Span::Scores(low, high) => {
            out.u8(BY_SCORE);
            put_bound(out, low, |out, score| put_score(out, *score));
            put_bound(out, high, |out, score| put_score(out, *score));
        }
        Span::Names(low, high) => {
            out.u8(BY_NAME);
            put_bound(out, low, |out, name| out.bytes(name));
            put_bound(out, high, |out, name| out.bytes(name));
        }
    }
}

fn get_span(reader: &mut Reader) -> Result<Span, DecodeError> {
    Ok(match reader.u8()? {
        PLACES => Span::Places(reader.signed()?, reader.signed()?),
        BY_SCORE => Span::Scores(get_bound(reader, get_score)?, get_bound(reader, get_score)?),
        BY_NAME => {
            Span::Names(get_bound(reader, Reader::bytes)?, get_bound(reader, Reader::bytes)?)
        }
        tag => return Err(reader.unknown("span", tag.into())),
    })
}

fn put_bound<T>(out: &mut Writer, bound: &Bound<T>, put: impl Fn(&mut Writer, &T)) {
    let (tag, bound) = match bound {
        Bound::Unbounded => (UNBOUNDED, None),
        Bound::Included(bound) => (INCLUDED, Some(bound)),
        Bound::Excluded(bound) => (EXCLUDED, Some(bound)),
    };
    out.u8(tag);
    if let Some(bound) = bound {
        put(out, bound);
    }
}

fn get_bound<T>(
    reader: &mut Reader,
    get: impl Fn(&mut Reader) -> Result<T, DecodeError>,
) -> Result<Bound<T>, DecodeError> {
    Ok(match reader.u8()? {
        UNBOUNDED => Bound::Unbounded,
        INCLUDED => Bound::Included(get(reader)?),
        EXCLUDED => Bound::Excluded(get(reader)?),
        tag => return Err(reader.unknown("bound", tag.into())),
    })
}

fn get_bool(reader: &mut Reader) -> Result<bool, DecodeError> {
    Ok(reader.flags(1)? != 0)
}

fn put_end(out: &mut Writer, end: End) {
    put_optional_end(out, Some(end));
}

fn get_end(reader: &mut Reader) -> Result<End, DecodeError> {
    get_optional_end(reader)?.ok_or_else(|| reader.unknown("end", 0))
}

fn put_optional_end(out: &mut Writer, end: Option<End>) {
    out.u8(match end {
        None => 0,
        Some(End::First) => 1,
        Some(End::Last) => 2,
    });
}

fn get_optional_end(reader: &mut Reader) -> Result<Option<End>, DecodeError> {
    Ok(match reader.u8()? {
        0 => None,
        1 => Some(End::First),
        2 => Some(End::Last),
        tag => return Err(reader.unknown("end", tag.into())),
    })
}
