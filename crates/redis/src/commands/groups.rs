//! The commands of consumer groups, which share the entries of a stream.
//!
//! Each entry goes to one consumer of a group. It stays in the pending entries list (PEL) until the
//! consumer acknowledges it, so another consumer can claim it if the first has died. A stream is a
//! list: groups, consumers and pending entries are [`StreamMetadata`] elements (*marks*) before the
//! entries.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::{
    group_claims::{xautoclaim, xclaim},
    help::{self, other_subcommand},
    stream_info,
    streams::Reading,
};
use crate::{
    admission::{Collection, quota},
    planning::{
        command::{Command, Keys, Run},
        plan::Plan,
        wait::Wait,
    },
    protocol::{
        arguments::{Arguments, check_arity, integer, subcommand},
        errors::SYNTAX,
        reply::Reply,
    },
    service::CheckedTxn,
    state::{Edit, End, EntryId, Event, Operation, StreamMetadata, validate_key},
    values::{
        consumer_group::{ConsumerGroup, idle, last_of, no_group},
        group_reads::GroupRead,
        operations::write,
        pending::{count, pending, pending_one, search},
        stream_entries::{ENTRY_STEPS, STREAM, bound, id, last, stream},
        stream_metadata::{MetadataChanges, splice},
    },
};

/// The commands of this file, and XCLAIM, XAUTOCLAIM and XINFO.
pub(crate) const COMMANDS: &[Command] = &[
    Command::new(
        "xgroup",
        -2,
        Keys::AfterWord { writes: true },
        Run::Data(xgroup),
        "Manages the consumer groups of a stream",
    )
    .subcommands(help::XGROUP),
    Command::new(
        "xreadgroup",
        -7,
        Keys::AfterStreams { writes: true },
        Run::Waiting(xreadgroup),
        "Reads stream entries as a member of a consumer group, and can block",
    ),
    Command::new(
        "xack",
        -4,
        Keys::Write,
        Run::Data(xack),
        "Acknowledges pending entries of a consumer group",
    ),
    Command::new(
        "xpending",
        -3,
        Keys::Read,
        Run::Data(xpending),
        "Returns the pending entries (PEL) of a consumer group",
    ),
    Command::new(
        "xclaim",
        -6,
        Keys::Write,
        Run::Data(xclaim),
        "Transfers pending entries to another consumer",
    ),
    Command::new(
        "xautoclaim",
        -6,
        Keys::Write,
        Run::Data(xautoclaim),
        "Finds idle pending entries and transfers them to a consumer",
    ),
    Command::new(
        "xinfo",
        -2,
        Keys::AfterWord { writes: false },
        Run::Data(stream_info::xinfo),
        "Describes a stream, its consumer groups, or their consumers",
    )
    .subcommands(help::XINFO),
];

/// The ID in an argument; `None` for `$`, the stream's last ID.
fn id_or_last(text: &[u8]) -> Result<Option<EntryId>, Reply> {
    if text == b"$" { Ok(None) } else { id(text, 0).map(Some) }
}

fn xgroup(arguments: &Arguments) -> Result<Plan, Reply> {
    let name = subcommand(arguments);
    let arity = match name.as_str() {
        "create" | "setid" => -5,
        "destroy" => 4,
        "createconsumer" | "delconsumer" => 5,
        _ => return Err(other_subcommand(help::XGROUP, arguments)),
    };
    check_arity(&format!("xgroup|{name}"), arity, arguments)?;
    let [key, group] = [2, 3].map(|at| arguments[at].clone());
    validate_key(&key)?;
    let (mut creates, mut rest) = (false, arguments.get(5..).unwrap_or_default());
    while let [option, after @ ..] = rest {
        rest = match (&option.to_ascii_lowercase()[..], after) {
            (b"mkstream", _) if name == "create" => {
                creates = true;
                after
            }
            // Accepted and ignored: XINFO computes the number of read entries.
            (b"entriesread", [count, after @ ..]) if integer(count)? >= -1 => after,
            (b"entriesread", [_, ..]) => {
                return Err(Reply::error("ERR value for ENTRIESREAD must be positive or -1"));
            }
            _ => {
                let sub = String::from_utf8_lossy(&arguments[1]);
                return Err(Reply::Error(format!(
                    "ERR unknown subcommand or wrong number of arguments for '{sub}'. Try XGROUP \
                     HELP."
                )));
            }
        };
    }
    Ok(Plan::Optimistic(match name.as_str() {
        "create" => {
            let from = id_or_last(&arguments[4])?;
            Box::new(move |txn, _| create(txn, &key, &group, from, creates))
        }
        "setid" => {
            let from = match &arguments[4][..] {
                b"-" => Some(EntryId::default()),
                b"+" => Some(EntryId::MAX),
                id => id_or_last(id)?,
            };
            Box::new(move |txn, _| {
                let mut found = require_group(txn, &key, &group)?;
                found.set_last(from.unwrap_or_else(|| last(&found.stream)));
                txn.named(Event::XGroupSetId, |txn| found.write(txn))?;
                Ok(Reply::OK)
            })
        }
        "destroy" => Box::new(move |txn, _| {
            let stream = require_stream(txn, &key)?;
            let indexes = stream.marks_of(&group);
            let exists = !indexes.is_empty();
            txn.named(Event::XGroupDestroy, |txn| splice(txn, &key, indexes, Vec::new()))?;
            Ok(exists.into())
        }),
        "createconsumer" => {
            let consumer = arguments[4].clone();
            Box::new(move |txn, caller| {
                let mut found = require_group(txn, &key, &group)?;
                let is_new = found.see(&consumer, caller.date_ms());
                found.write(txn)?;
                Ok(is_new.into())
            })
        }
        _ => {
            let consumer = arguments[4].clone();
            Box::new(move |txn, _| {
                let mut found = require_group(txn, &key, &group)?;
                // DELCONSUMER also drops the consumer's pending entries, and counts them.
                let mut count = 0;
                let stream = found.stream.clone();
                for entry in pending(&stream, &group, EntryId::MIN) {
                    if entry.consumer == consumer {
                        found.confirm(entry);
                        count += 1;
                    }
                }
                found.changes.remove(&StreamMetadata::Consumer {
                    group: &group,
                    name: &consumer,
                    seen_ms: 0,
                });
                txn.named(Event::XGroupDelConsumer, |txn| found.write(txn))?;
                Ok(Reply::Integer(count))
            })
        }
    }))
}

/// The stream at `key`, or XGROUP's error for a missing key.
fn require_stream(txn: &mut CheckedTxn<'_>, key: &Bytes) -> Result<Collection, Reply> {
    stream(txn, key)?.ok_or_else(|| {
        Reply::error(
            "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may \
             want to use the MKSTREAM option to create an empty stream automatically.",
        )
    })
}

/// The consumer group, or XGROUP's error for a missing key or group.
fn require_group<'a>(
    txn: &mut CheckedTxn<'_>,
    key: &'a Bytes,
    group: &'a Bytes,
) -> Result<ConsumerGroup<'a>, Reply> {
    require_stream(txn, key)?;
    ConsumerGroup::find(txn, key, group)?.ok_or_else(|| no_group(key, group))
}

/// Creates a group that gets the entries after `from`, or after the last one. `creates` is
/// MKSTREAM.
fn create(
    txn: &mut CheckedTxn<'_>,
    key: &Bytes,
    group: &Bytes,
    from: Option<EntryId>,
    creates: bool,
) -> Result<Reply, Reply> {
    if creates && stream(txn, key)?.is_none() {
        // An empty stream has one element: the mark with its last ID.
        let elements = vec![StreamMetadata::Last(EntryId::default()).element()];
        let edit = Edit::Push { end: End::Last, elements, creates };
        let push = Operation::Edit { key: key.clone(), value_type: STREAM, edit };
        txn.named(Event::Silent, |txn| write(txn, push))?;
    }
    let stream = require_stream(txn, key)?;
    if last_of(&stream, group).is_some() {
        return Err(Reply::error("BUSYGROUP Consumer Group name already exists"));
    }
    let mut marks = MetadataChanges::default();
    marks.set(&StreamMetadata::Group { group, last: from.unwrap_or_else(|| last(&stream)) });
    txn.named(Event::XGroupCreate, |txn| marks.write(txn, key, stream))?;
    Ok(Reply::OK)
}

fn xack(arguments: &Arguments) -> Result<Plan, Reply> {
    let ids = arguments[3..].iter().map(|text| id(text, 0)).collect::<Result<BTreeSet<_>, _>>()?;
    let [key, name] = [1, 2].map(|at| arguments[at].clone());
    Plan::optimistic([&arguments[1]], move |txn| {
        let Some(mut group) = ConsumerGroup::find(txn, &key, &name)? else {
            return Ok(Reply::Integer(0));
        };
        let (stream, mut confirmed) = (group.stream.clone(), 0);
        for id in &ids {
            quota::step(ENTRY_STEPS)?;
            if let Some(entry) = pending_one(&stream, &name, *id) {
                group.confirm(entry);
                confirmed += 1;
            }
        }
        drop(stream);
        group.write(txn)?;
        Ok(Reply::Integer(confirmed))
    })
}

fn xpending(arguments: &Arguments) -> Result<Plan, Reply> {
    let [key, name] = [1, 2].map(|at| arguments[at].clone());
    let rest = &arguments[3..];
    if rest.is_empty() {
        return Plan::optimistic([&arguments[1]], move |txn| {
            let ConsumerGroup { stream, .. } = ConsumerGroup::expect(txn, &key, &name)?;
            summary(&stream, &name)
        });
    }
    let (idle_ms, rest) = match rest {
        [option, ms, rest @ ..] if option.eq_ignore_ascii_case(b"idle") => (integer(ms)?, rest),
        rest => (0, rest),
    };
    let ([first, end, count] | [first, end, count, _]) = rest else {
        return Err(Reply::error(SYNTAX));
    };
    let count = usize::try_from(integer(count)?).unwrap_or(0);
    let (first, end) = (bound(first, false)?, bound(end, true)?);
    let consumer = rest.get(3).cloned();
    validate_key(&key)?;
    Ok(Plan::Optimistic(Box::new(move |txn, caller| {
        let (ConsumerGroup { stream, .. }, now_ms) =
            (ConsumerGroup::expect(txn, &key, &name)?, caller.date_ms());
        let Some(first) = first else { return Ok(Reply::Array(Vec::new())) };
        let mut found = Vec::new();
        let indexes = stream.pending_of(&name, first);
        let indexes =
            indexes.start..end.map_or(indexes.end, |end| stream.pending_of(&name, end).start);
        search(&stream, indexes, consumer.as_deref(), |entry| {
            if found.len() < count && idle(&entry, now_ms) >= idle_ms {
                quota::step(ENTRY_STEPS)?;
                found.push(Reply::Array(vec![
                    Reply::bulk(entry.id.to_string()),
                    Reply::bulk(entry.consumer),
                    Reply::Integer(idle(&entry, now_ms)),
                    Reply::Integer(i64::try_from(entry.deliveries).unwrap_or(i64::MAX)),
                ]));
            }
            Ok(found.len() < count)
        })?;
        Ok(Reply::Array(found))
    })))
}

/// How many entries are pending, the first and the last of them, and how many each consumer has.
fn summary(stream: &Collection, group: &[u8]) -> Result<Reply, Reply> {
    let indexes = stream.pending_of(group, EntryId::MIN);
    let id = |at: usize| match stream
        .at(at)
        .filter(|_| indexes.contains(&at))
        .and_then(StreamMetadata::of)
    {
        Some(StreamMetadata::Pending { entry, .. }) => Reply::bulk(entry.id.to_string()),
        _ => Reply::Null,
    };
    let consumers = count(stream, group)?;
    let consumer = |(name, count): (&[u8], u64)| {
        Reply::Array(vec![Reply::bulk(name), Reply::bulk(count.to_string())])
    };
    let consumers = match indexes.is_empty() {
        true => Reply::NullArray,
        false => Reply::Array(consumers.into_iter().map(consumer).collect()),
    };
    let last = indexes.end.saturating_sub(1);
    Ok(Reply::Array(vec![indexes.len().into(), id(indexes.start), id(last), consumers]))
}

pub(crate) fn xreadgroup(arguments: &Arguments) -> Result<Wait, Reply> {
    let reading = Reading::parse(arguments)?;
    let (group, consumer) =
        reading.group.ok_or_else(|| Reply::error("ERR Missing GROUP option for XREADGROUP"))?;
    let after = reading.after.iter().map(|text| match &text[..] {
        b">" => Ok(None),
        b"$" => Err(Reply::error(
            "ERR The $ ID is meaningless in the context of XREADGROUP: you want to read the \
             history of this consumer by specifying a proper ID, or use the > ID to get new \
             messages. The $ ID would just return an empty result set.",
        )),
        text => id(text, 0).map(Some),
    });
    let read = GroupRead {
        keys: reading.keys.to_vec(),
        group: group.clone(),
        consumer: consumer.clone(),
        after: after.collect::<Result<_, _>>()?,
        most: reading.most,
        confirms: reading.confirms,
    };
    Wait::read_group(reading.keys, read, reading.block)
}
