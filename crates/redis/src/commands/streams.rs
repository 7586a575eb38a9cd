//! Commands on streams, except those of consumer [`groups`](super::groups).
//!
//! A stream is a list of entries ([`EntryId`]), with its metadata before the first entry. It
//! remains if its last entry is deleted, because new entries must have higher IDs than that one.

use std::time::Duration;

use bytes::Bytes;

use crate::{
    admission::Collection,
    planning::{
        command::{Command, Keys, Run},
        plan::Plan,
        wait::{After, StreamRead, Wait, milliseconds},
    },
    protocol::{
        arguments::{Arguments, check_arity, integer},
        errors::SYNTAX,
        reply::{MAX_REPLY_BYTES, Reply},
    },
    service::CheckedTxn,
    state::{Edit, End, EntryId, Event, Operation, Removed, validate_key},
    values::{
        operations::write,
        stream_entries::{STREAM, bound, entries, find, id, last, lower_bound, stream},
        stream_metadata::{delete_entries, set_last},
    },
};

/// The commands of this file.
pub(crate) const COMMANDS: &[Command] = &[
    Command::new("xadd", -5, Keys::Write, Run::Data(xadd), "Appends an entry to a stream"),
    Command::new("xlen", 2, Keys::Read, Run::Data(xlen), "Counts the entries of a stream"),
    Command::new("xrange", -4, Keys::Read, Run::Data(xrange), "Returns a range of stream entries"),
    Command::new(
        "xrevrange",
        -4,
        Keys::Read,
        Run::Data(xrevrange),
        "Returns a range of stream entries, newest first",
    ),
    Command::new(
        "xread",
        -4,
        Keys::AfterStreams { writes: false },
        Run::Waiting(xread),
        "Reads the entries after an ID from streams, and can block",
    ),
    Command::new("xsetid", -3, Keys::Write, Run::Data(xsetid), "Sets the last ID of a stream"),
    Command::new("xdel", -3, Keys::Write, Run::Data(xdel), "Deletes stream entries"),
    Command::new(
        "xtrim",
        -4,
        Keys::Write,
        Run::Data(xtrim),
        "Trims the oldest entries of a stream",
    ),
];

/// Redis stores entries in blocks. These are the defaults of `stream-node-max-entries` and
/// `stream-node-max-bytes`.
const BLOCK_ENTRIES: u64 = 100;
const BLOCK_BYTES: usize = 4096;

/// The ID of a new entry.
enum NewId {
    /// `*`: the present time, or the next ID if the last one is not older.
    Next,
    /// `ms-*`: the next sequence number with this time.
    NextOf(u64),
    Given(EntryId),
}

impl NewId {
    fn parse(text: &[u8]) -> Result<Self, Reply> {
        match text {
            b"*" => Ok(Self::Next),
            [ms @ .., b'-', b'*'] => id(ms, 0).map(|id| Self::NextOf(id.ms)),
            text => id(text, 0).map(Self::Given),
        }
    }

    /// The ID after `last`, which is 0-0 in an empty stream.
    fn after(&self, last: EntryId, now_ms: u64) -> Result<EntryId, Reply> {
        let next = last.next().ok_or_else(|| {
            let why = "ERR The stream has exhausted the last possible ID, unable to add more items";
            Reply::error(why)
        })?;
        let new = match self {
            Self::Next => next.max(EntryId { ms: now_ms, number: 0 }),
            Self::NextOf(ms) if *ms == next.ms => next,
            Self::NextOf(ms) => EntryId { ms: *ms, number: 0 },
            Self::Given(id) => *id,
        };
        if new < next {
            return Err(Reply::error(
                "ERR The ID specified in XADD is equal or smaller than the target stream top item",
            ));
        }
        Ok(new)
    }
}

/// The validated trimming options of XADD or XTRIM.
#[derive(Clone, Copy)]
struct Trim {
    keep: Keep,
    /// `~`: a few more entries may stay.
    is_approximate: bool,
    /// LIMIT: the most entries that one command deletes.
    most: usize,
}

/// The entries that trimming keeps: MAXLEN (`Last`) or MINID (`From`).
#[derive(Clone, Copy)]
enum Keep {
    Last(usize),
    From(EntryId),
}

/// The options of XADD and XTRIM.
#[derive(Default)]
struct Options {
    keep: Option<Keep>,
    is_approximate: bool,
    limit: Option<usize>,
    /// NOMKSTREAM: a missing stream is not created.
    only_present: bool,
}

impl Options {
    /// Parses the options at the beginning, and returns what follows them.
    fn parse(mut rest: &[Bytes]) -> Result<(Self, &[Bytes]), Reply> {
        let mut options = Self::default();
        let count =
            |text: &Bytes, why| usize::try_from(integer(text)?).map_err(|_| Reply::error(why));
        while let [option, after @ ..] = rest {
            let name = option.to_ascii_lowercase();
            match (&name[..], after) {
                (b"nomkstream", _) => (options.only_present, rest) = (true, after),
                (b"maxlen" | b"minid", [_, ..]) => {
                    let (sign, after) = match after {
                        [sign, after @ ..] if matches!(&sign[..], b"~" | b"=") => {
                            (&sign[..], after)
                        }
                        _ => (&b""[..], after),
                    };
                    let [threshold, after @ ..] = after else { return Err(Reply::error(SYNTAX)) };
                    let keep = match &name[..] {
                        b"minid" => Keep::From(id(threshold, 0)?),
                        _ => Keep::Last(count(threshold, "ERR The MAXLEN argument must be >= 0.")?),
                    };
                    if options.keep.replace(keep).is_some() {
                        return Err(Reply::error(
                            "ERR syntax error, MAXLEN and MINID options at the same time are not \
                             compatible",
                        ));
                    }
                    options.is_approximate = sign == b"~";
                    rest = after;
                }
                (b"limit", [limit, after @ ..]) => {
                    let limit = count(limit, "ERR The LIMIT argument must be >= 0.")?;
                    (options.limit, rest) = (Some(limit), after);
                }
                _ => break,
            }
        }
        Ok((options, rest))
    }

    /// Validates the trimming options. `None` without MAXLEN and MINID.
    fn trim(&self) -> Result<Option<Trim>, Reply> {
        let why = match (self.keep, self.limit) {
            (None, Some(_)) => {
                "ERR syntax error, LIMIT cannot be used without specifying a trimming strategy"
            }
            (Some(_), Some(_)) if !self.is_approximate => {
                "ERR syntax error, LIMIT cannot be used without the special ~ option"
            }
            (keep, limit) => {
                let most = limit.filter(|limit| *limit > 0).unwrap_or(usize::MAX);
                let is_approximate = self.is_approximate;
                return Ok(keep.map(|keep| Trim { keep, is_approximate, most }));
            }
        };
        Err(Reply::error(why))
    }
}

impl Trim {
    /// Deletes the oldest entries, and returns how many.
    fn apply(self, key: &Bytes, txn: &mut CheckedTxn<'_>) -> Result<usize, Reply> {
        let Some(stream) = stream(txn, key)? else { return Ok(0) };
        let first = stream.first_entry();
        let surplus = match self.keep {
            Keep::Last(count) => (stream.len() - first).saturating_sub(count),
            Keep::From(id) => lower_bound(&stream, id) - first,
        };
        let surplus = surplus.min(self.most);
        // Redis deletes only whole blocks, whose ends are unknown here unless there is just one.
        // Exact trimming never keeps more.
        if self.is_approximate && first + surplus < stream.len() && is_one_block(&stream) {
            return Ok(0);
        }
        let places = first..first + surplus;
        txn.named(Event::XTrim, |txn| delete_entries(txn, key, stream, places, true))?;
        Ok(surplus)
    }
}

/// Whether Redis would have all entries that a stream ever had in one block.
fn is_one_block(stream: &Collection) -> bool {
    let entries = stream.first_entry()..stream.len();
    entries.len() as u64 + Removed::of(stream).count <= BLOCK_ENTRIES
        && stream.range(entries).map(<[u8]>::len).sum::<usize>() < BLOCK_BYTES
}

fn xadd(arguments: &Arguments) -> Result<Plan, Reply> {
    let key = arguments[1].clone();
    validate_key(&key)?;
    let (options, rest) = Options::parse(&arguments[2..])?;
    let [new_id, fields @ ..] = rest else { return Err(Reply::error(SYNTAX)) };
    let (new_id, trim) = (NewId::parse(new_id)?, options.trim()?);
    if fields.is_empty() || fields.len() % 2 == 1 {
        // The same error as for too few arguments.
        check_arity("xadd", -5, &arguments[..1])?;
    }
    if matches!(new_id, NewId::Given(EntryId { ms: 0, number: 0 })) {
        return Err(Reply::error("ERR The ID specified in XADD must be greater than 0-0"));
    }
    let fields = fields.to_vec();
    Ok(Plan::Optimistic(Box::new(move |txn, caller| {
        let last = stream(txn, &key)?.as_ref().map(last);
        if options.only_present && last.is_none() {
            return Ok(Reply::Null);
        }
        let id = new_id.after(last.unwrap_or_default(), caller.date_ms())?;
        let entry = id.entry(fields.chunks(2).map(|pair| (&pair[0][..], &pair[1][..])));
        let edit = Edit::Push { end: End::Last, elements: vec![entry], creates: true };
        write(txn, Operation::Edit { key: key.clone(), value_type: STREAM, edit })?;
        if let Some(trim) = trim {
            trim.apply(&key, txn)?;
        }
        Ok(Reply::bulk(id.text()))
    })))
}

fn xlen(arguments: &Arguments) -> Result<Plan, Reply> {
    let key = arguments[1].clone();
    Plan::optimistic([&arguments[1]], move |txn| {
        let entries = |stream: Collection| stream.len() - stream.first_entry();
        Ok(stream(txn, &key)?.map_or(0, entries).into())
    })
}

fn range(arguments: &Arguments, backwards: bool) -> Result<Plan, Reply> {
    let (first, end) = if backwards { (3, 2) } else { (2, 3) };
    let (first, end) = (bound(&arguments[first], false)?, bound(&arguments[end], true)?);
    let most = match &arguments[4..] {
        [] => usize::MAX,
        [option, count] if option.eq_ignore_ascii_case(b"count") => {
            usize::try_from(integer(count)?).unwrap_or(0)
        }
        _ => return Err(Reply::error(SYNTAX)),
    };
    let has_count = arguments.len() > 4;
    let key = arguments[1].clone();
    Plan::optimistic([&arguments[1]], move |txn| {
        let Some(stream) = stream(txn, &key)? else { return Ok(Reply::Array(Vec::new())) };
        if has_count && most == 0 {
            return Ok(Reply::NullArray);
        }
        let place = |id: Option<EntryId>| id.map_or(stream.len(), |id| lower_bound(&stream, id));
        let (places, room) = (place(first)..place(end), &mut { MAX_REPLY_BYTES });
        match backwards {
            true => entries(&stream, places.rev().take(most), room),
            false => entries(&stream, places.take(most), room),
        }
    })
}

fn xrange(arguments: &Arguments) -> Result<Plan, Reply> {
    range(arguments, false)
}

fn xrevrange(arguments: &Arguments) -> Result<Plan, Reply> {
    range(arguments, true)
}

fn xdel(arguments: &Arguments) -> Result<Plan, Reply> {
    let ids = arguments[2..].iter().map(|text| id(text, 0)).collect::<Result<Vec<_>, _>>()?;
    let key = arguments[1].clone();
    Plan::optimistic([&arguments[1]], move |txn| {
        let mut deleted = 0;
        for id in &ids {
            let Some(stream) = stream(txn, &key)? else { break };
            if let Some(at) = find(&stream, *id) {
                let event = if deleted == 0 { Event::XDel } else { Event::Silent };
                txn.named(event, |txn| delete_entries(txn, &key, stream, at..at + 1, false))?;
                deleted += 1;
            }
        }
        Ok(Reply::Integer(deleted))
    })
}

fn xsetid(arguments: &Arguments) -> Result<Plan, Reply> {
    let new = id(&arguments[2], 0)?;
    let (mut added, mut deleted) = (None, None);
    let mut rest = &arguments[3..];
    while let [option, value, after @ ..] = rest {
        match &option.to_ascii_lowercase()[..] {
            b"entriesadded" => {
                let count = usize::try_from(integer(value)?);
                added =
                    Some(count.map_err(|_| Reply::error("ERR entries_added must be positive"))?);
            }
            b"maxdeletedid" => deleted = Some(id(value, 0)?),
            _ => break,
        }
        rest = after;
    }
    if !rest.is_empty() {
        return Err(Reply::error(SYNTAX));
    }
    if deleted.is_some_and(|deleted| deleted > new) {
        return Err(Reply::error(
            "ERR The ID specified in XSETID is smaller than the provided max_deleted_entry_id",
        ));
    }
    let key = arguments[1].clone();
    Plan::optimistic([&arguments[1]], move |txn| {
        let stream = stream(txn, &key)?.ok_or_else(|| Reply::error("ERR no such key"))?;
        let count = stream.len() - stream.first_entry();
        let highest = stream.len().checked_sub(1).and_then(|at| stream.at(at)).map(EntryId::of);
        let mut removed = Removed::of(&stream);
        if highest.unwrap_or_default().max(removed.deleted) > new {
            return Err(Reply::error(
                "ERR The ID specified in XSETID is smaller than the target stream top item",
            ));
        }
        if let Some(added) = added {
            let gone = added.checked_sub(count).ok_or_else(|| {
                let why = "ERR The entries_added specified in XSETID is smaller than the target \
                           stream length";
                Reply::error(why)
            })?;
            removed.count = gone as u64;
        }
        removed.deleted = deleted.unwrap_or(removed.deleted);
        txn.named(Event::XSetId, |txn| set_last(txn, &key, &stream, new, &removed))?;
        Ok(Reply::OK)
    })
}

fn xtrim(arguments: &Arguments) -> Result<Plan, Reply> {
    let (options, rest) = Options::parse(&arguments[2..])?;
    let trim = options.trim()?.filter(|_| rest.is_empty() && !options.only_present);
    let trim = trim.ok_or_else(|| Reply::error(SYNTAX))?;
    let key = arguments[1].clone();
    Plan::optimistic([&arguments[1]], move |txn| Ok(trim.apply(&key, txn)?.into()))
}

/// The options of XREAD and XREADGROUP, in any order, and the streams after them.
#[derive(Default)]
pub(crate) struct Reading<'a> {
    /// COUNT: the most entries of each stream.
    pub(crate) most: Option<usize>,
    /// BLOCK: `Some(None)` waits for ever.
    pub(crate) block: Option<Option<Duration>>,
    /// The group, and the consumer.
    pub(crate) group: Option<(&'a Bytes, &'a Bytes)>,
    /// NOACK: the entries do not become pending.
    pub(crate) confirms: bool,
    pub(crate) keys: &'a [Bytes],
    /// For each key, the ID after which to read.
    pub(crate) after: &'a [Bytes],
}

impl<'a> Reading<'a> {
    pub(crate) fn parse(arguments: &'a Arguments) -> Result<Self, Reply> {
        let mut reading = Self::default();
        let mut rest = &arguments[1..];
        let streams = loop {
            let Some((option, after)) = rest.split_first() else {
                return Err(Reply::error(SYNTAX));
            };
            rest = match (&option.to_ascii_lowercase()[..], after) {
                (b"streams", _) => break after,
                (b"count", [count, after @ ..]) => {
                    // A COUNT of 0 or less means no limit.
                    let most = usize::try_from(integer(count)?.max(0)).unwrap_or(0);
                    reading.most = Some(most).filter(|most| *most > 0);
                    after
                }
                (b"block", [time, after @ ..]) => {
                    reading.block = Some(milliseconds(time)?);
                    after
                }
                (b"group", [group, consumer, after @ ..]) => {
                    reading.group = Some((group, consumer));
                    after
                }
                (b"noack", _) => {
                    reading.confirms = true;
                    after
                }
                _ => return Err(Reply::error(SYNTAX)),
            };
        };
        (reading.keys, reading.after) = streams.split_at(streams.len() / 2);
        if reading.keys.is_empty() || reading.keys.len() != reading.after.len() {
            // Redis 7.0 has the same text for XREADGROUP.
            return Err(Reply::error(
                "ERR Unbalanced XREAD list of streams: for each stream key an ID or '$' must be \
                 specified.",
            ));
        }
        Ok(reading)
    }
}

fn xread(arguments: &Arguments) -> Result<Wait, Reply> {
    let reading = Reading::parse(arguments)?;
    if reading.group.is_some() || reading.confirms {
        let option = if reading.group.is_some() { "GROUP" } else { "NOACK" };
        return Err(Reply::Error(format!(
            "ERR The {option} option is only supported by XREADGROUP. You called XREAD instead."
        )));
    }
    let after = reading.after.iter().map(|text| match &text[..] {
        b"$" => Ok(After::End),
        b"+" => Ok(After::AllButLast),
        b">" => Err(Reply::error(
            "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> \
             <consumer> option.",
        )),
        text => id(text, 0).map(After::Entry),
    });
    let newer = StreamRead {
        after: after.collect::<Result<_, _>>()?,
        most: reading.most.unwrap_or(usize::MAX),
    };
    Wait::read(reading.keys, newer, reading.block)
}
