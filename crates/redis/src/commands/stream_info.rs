//! XINFO STREAM, GROUPS and CONSUMERS.
//!
//! A stream is a list whose metadata (*marks*) precedes the entries: the last ID, and then each
//! consumer group with its consumers and its pending entries (PEL).

use std::collections::BTreeMap;

use bytes::Bytes;

use super::help::{self, other_subcommand};
use crate::{
    admission::{Collection, quota},
    planning::plan::Plan,
    protocol::{
        arguments::{Arguments, check_arity, integer, subcommand},
        errors::SYNTAX,
        reply::{MAX_REPLY_BYTES, Reply, TOO_MANY_VALUES},
    },
    state::{EntryId, Pending, Removed, StreamMetadata, validate_key},
    values::{
        consumer_group::{last_of, no_group},
        pending::{self, pending},
        stream_entries::{entries, entry, last, lower_bound, stream},
    },
};

/// The steps of the request's quota that describing one consumer group costs.
const STEPS_PER_GROUP: usize = 64;

/// The form of XINFO.
enum Subcommand {
    Stream,
    /// STREAM FULL, with its COUNT: the most entries, and the most pending entries in each list.
    Full(usize),
    Groups,
    /// The consumers of this group.
    Consumers(Bytes),
}

pub(crate) fn xinfo(arguments: &Arguments) -> Result<Plan, Reply> {
    /// How many entries FULL returns without COUNT.
    const USUAL_COUNT: i64 = 10;
    let name = subcommand(arguments);
    let arity = match name.as_str() {
        "stream" => -3,
        "groups" => 3,
        "consumers" => 4,
        _ => return Err(other_subcommand(help::XINFO, arguments)),
    };
    check_arity(&format!("xinfo|{name}"), arity, arguments)?;
    let is = |word: &Bytes, name: &str| word.eq_ignore_ascii_case(name.as_bytes());
    let what = match &arguments[3..] {
        [group] if name == "consumers" => Subcommand::Consumers(group.clone()),
        [] if name == "groups" => Subcommand::Groups,
        [] => Subcommand::Stream,
        [full, count @ ..] if is(full, "full") => {
            let most = match count {
                [] => USUAL_COUNT,
                [count, number] if is(count, "count") => integer(number)?,
                _ => return Err(Reply::error(SYNTAX)),
            };
            // A COUNT of 0 or less means no limit.
            Subcommand::Full(
                usize::try_from(most).ok().filter(|most| *most > 0).unwrap_or(usize::MAX),
            )
        }
        _ => return Err(Reply::error(SYNTAX)),
    };
    let key = arguments[2].clone();
    validate_key(&key)?;
    Ok(Plan::Optimistic(Box::new(move |txn, caller| {
        let stream = stream(txn, &key)?.ok_or_else(|| Reply::error("ERR no such key"))?;
        match &what {
            Subcommand::Stream => Ok(stream_summary(&stream)),
            Subcommand::Full(most) => full(&stream, *most),
            Subcommand::Groups => {
                let group = |(name, last)| group(&stream, name, last);
                Ok(Reply::Array(groups(&stream).map(group).collect()))
            }
            Subcommand::Consumers(group) if last_of(&stream, group).is_none() => {
                Err(no_group(&key, group))
            }
            Subcommand::Consumers(group) => consumers(&stream, group, caller.date_ms()),
        }
    })))
}

fn map(fields: impl IntoIterator<Item = (&'static str, Reply)>) -> Reply {
    Reply::Map(fields.into_iter().map(|(name, value)| (Reply::bulk(name), value)).collect())
}

fn count(number: u64) -> Reply {
    Reply::Integer(i64::try_from(number).unwrap_or(i64::MAX))
}

/// What both forms of XINFO STREAM begin with.
fn common_fields(stream: &Collection) -> [(&'static str, Reply); 7] {
    let (first, removed) = (stream.first_entry(), Removed::of(stream));
    let id = |id: EntryId| Reply::bulk(id.to_string());
    [
        ("length", (stream.len() - first).into()),
        // Larder has no radix tree, but clients expect these fields.
        ("radix-tree-keys", Reply::Integer(0)),
        ("radix-tree-nodes", Reply::Integer(0)),
        ("last-generated-id", id(last(stream))),
        ("max-deleted-entry-id", id(removed.deleted)),
        ("entries-added", count(added(stream))),
        ("recorded-first-entry-id", id(stream.at(first).map_or(EntryId::default(), EntryId::of))),
    ]
}

/// How many entries were ever added.
fn added(stream: &Collection) -> u64 {
    (stream.len() - stream.first_entry()) as u64 + Removed::of(stream).count
}

/// The reply to XINFO STREAM without FULL.
fn stream_summary(stream: &Collection) -> Reply {
    let first = stream.first_entry();
    let shown = |at: usize| stream.at(at).filter(|_| at >= first).map_or(Reply::Null, entry);
    map(common_fields(stream).into_iter().chain([
        ("groups", groups(stream).count().into()),
        ("first-entry", shown(first)),
        ("last-entry", shown(stream.len() - 1)),
    ]))
}

fn full(stream: &Collection, most: usize) -> Result<Reply, Reply> {
    let groups = groups(stream).map(|(name, last)| full_group(stream, name, last, most));
    let groups = Reply::Array(groups.collect::<Result<_, _>>()?);
    let first = stream.first_entry();
    let mut room = MAX_REPLY_BYTES;
    room = room.checked_sub(groups.value_bytes()).ok_or_else(|| Reply::error(TOO_MANY_VALUES))?;
    Ok(map(common_fields(stream).into_iter().chain([
        ("entries", entries(stream, (first..stream.len()).take(most), &mut room)?),
        ("groups", groups),
    ])))
}

/// The name and the last delivered ID of each consumer group. Like the iterators of a
/// [`Collection`], this one stops early if the request's quota runs out.
fn groups(stream: &Collection) -> impl Iterator<Item = (&[u8], EntryId)> {
    let first = stream.at(0).and_then(StreamMetadata::of);
    let mut at = usize::from(matches!(first, Some(StreamMetadata::Last(_))));
    std::iter::from_fn(move || match stream.at(at).and_then(StreamMetadata::of)? {
        StreamMetadata::Group { group, last } => {
            quota::step(STEPS_PER_GROUP + group.len() / quota::STEP_BYTES).ok()?;
            at = stream.marks_of(group).end;
            Some((group, last))
        }
        _ => None,
    })
}

/// The fields `entries-read` and `lag` of a group whose last delivered ID is `last`.
fn progress(stream: &Collection, last: EntryId) -> [(&'static str, Reply); 2] {
    let lag = last.next().map_or(0, |next| stream.len() - lower_bound(stream, next));
    [("entries-read", count(added(stream).saturating_sub(lag as u64))), ("lag", lag.into())]
}

fn group(stream: &Collection, name: &[u8], last: EntryId) -> Reply {
    let fields = [
        ("name", Reply::bulk(name)),
        ("consumers", stream.consumers_of(name).len().into()),
        ("pending", stream.pending_of(name, EntryId::MIN).len().into()),
        ("last-delivered-id", Reply::bulk(last.to_string())),
    ];
    map(fields.into_iter().chain(progress(stream, last)))
}

/// The name of each consumer of a group, and when it was last seen, in Unix milliseconds.
fn consumers_with_seen_time<'a>(
    stream: &'a Collection,
    group: &[u8],
) -> impl Iterator<Item = (&'a [u8], u64)> {
    let marks = stream.range(stream.consumers_of(group)).filter_map(StreamMetadata::of);
    marks.filter_map(|mark| match mark {
        StreamMetadata::Consumer { name, seen_ms, .. } => Some((name, seen_ms)),
        _ => None,
    })
}

/// When each consumer got the latest of its pending entries. A stream does not keep the time of
/// acknowledged ones, so a consumer without any counts as active when it was last seen.
fn last_deliveries<'a>(stream: &'a Collection, group: &[u8]) -> BTreeMap<&'a [u8], u64> {
    /// Only the newest entries count, so that a long backlog does not make XINFO slow.
    const NEWEST: usize = 1024;
    let (mut latest, all) = (BTreeMap::new(), stream.pending_of(group, EntryId::MIN));
    for mark in stream.range(all.end.saturating_sub(NEWEST).max(all.start)..all.end) {
        if let Some(StreamMetadata::Pending { entry, .. }) = StreamMetadata::of(mark) {
            let time = latest.entry(entry.consumer).or_default();
            *time = entry.delivered_ms.max(*time);
        }
    }
    latest
}

/// A group in the reply to FULL. Its PEL and that of each consumer show at most `most` entries.
fn full_group(
    stream: &Collection,
    name: &[u8],
    last: EntryId,
    most: usize,
) -> Result<Reply, Reply> {
    let (mut all, mut total) = (Vec::new(), 0_usize);
    // For each consumer: the number of its pending entries, and the replies for the first ones.
    let mut of_consumers = BTreeMap::<&[u8], (usize, Vec<Reply>)>::new();
    for Pending { id, consumer, delivered_ms, deliveries } in pending(stream, name, EntryId::MIN) {
        let id = || Reply::bulk(id.to_string());
        let (time, times) = (|| count(delivered_ms), || count(deliveries));
        total += 1;
        if total <= most {
            let entry = vec![id(), Reply::bulk(consumer), time(), times()];
            quota::push(&mut all, Reply::Array(entry))?;
        }
        let (count, own) = of_consumers.entry(consumer).or_default();
        *count += 1;
        if *count <= most {
            quota::push(own, Reply::Array(vec![id(), time(), times()]))?;
        }
    }
    let deliveries = last_deliveries(stream, name);
    let consumers = consumers_with_seen_time(stream, name).map(|(name, seen_ms)| {
        let (count_of_own, own) = of_consumers.remove(name).unwrap_or_default();
        map([
            ("name", Reply::bulk(name)),
            ("seen-time", count(seen_ms)),
            ("active-time", count(deliveries.get(name).copied().unwrap_or(seen_ms))),
            ("pel-count", count_of_own.into()),
            ("pending", Reply::Array(own)),
        ])
    });
    let consumers = Reply::Array(consumers.collect());
    let id = Reply::bulk(last.to_string());
    let fields = [("name", Reply::bulk(name)), ("last-delivered-id", id)];
    Ok(map(fields.into_iter().chain(progress(stream, last)).chain([
        ("pel-count", total.into()),
        ("pending", Reply::Array(all)),
        ("consumers", consumers),
    ])))
}

fn consumers(stream: &Collection, group: &[u8], now_ms: u64) -> Result<Reply, Reply> {
    let counts = pending::count(stream, group)?;
    let deliveries = last_deliveries(stream, group);
    let consumer = |(name, seen_ms)| {
        let active_ms = deliveries.get(name).copied().unwrap_or(seen_ms);
        map([
            ("name", Reply::bulk(name)),
            ("pending", count(counts.get(name).copied().unwrap_or(0))),
            ("idle", count(now_ms.saturating_sub(seen_ms.max(active_ms)))),
            ("inactive", count(now_ms.saturating_sub(active_ms))),
        ])
    };
    Ok(Reply::Array(consumers_with_seen_time(stream, group).map(consumer).collect()))
}
