//! The plan of a blocking command, such as BLPOP or XREAD: its keys, what it takes or reads from
//! them, and its timeout.
//!
//! `execution::blocking` does the waiting. In a transaction or a script, [`Wait::into_plan`] runs
//! the command once, without blocking.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;

use super::plan::Plan;
use crate::{
    admission::Collection,
    node::wait_queues::WaitKind,
    protocol::{
        arguments::number,
        errors::SYNTAX,
        reply::{MAX_REPLY_BYTES, Reply},
    },
    service::outcomes::typed,
    state::{
        CollectionQuery, CollectionResult, Edit, End, EntryId, Operation, Span, Take, TxnOperation,
        ValueType, Wanted, validate_key,
    },
    values::{
        elements::{at_least_one, counted_keys, take},
        group_reads::GroupRead,
        stream_entries::{entries, lower_bound, stream},
    },
};

/// What a client waits for.
pub(crate) struct Wait {
    pub(crate) keys: Vec<Bytes>,
    pub(crate) value_type: ValueType,
    pub(crate) aim: Aim,
    /// `None` to wait for ever.
    pub(crate) timeout: Option<Duration>,
    /// The reply if the keys have nothing for the client, and the command does not block.
    pub(crate) nothing: Reply,
    /// Whether the command blocks. False for XREAD without BLOCK, for example.
    pub(crate) waits: bool,
    /// The command's name and arguments, if it may have to be forwarded to another shard.
    pub(crate) command: Vec<Bytes>,
}

/// What the command does with its keys.
pub(crate) enum Aim {
    /// Pops elements. The function makes the reply from the key and the popped elements.
    Take(Take, fn(&Bytes, CollectionResult) -> Reply),
    /// XREAD.
    Read(StreamRead),
    /// XREADGROUP.
    ReadGroup(Arc<GroupRead>),
}

/// Where XREAD starts in a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum After {
    /// After this ID.
    Entry(EntryId),
    /// `$`: only entries that are added from now on.
    End,
    /// `+`: at the last entry, or at the next one if the stream is empty.
    AllButLast,
}

/// The options of XREAD.
pub(crate) struct StreamRead {
    /// The start in each stream, in the order of the keys.
    pub(crate) after: Vec<After>,
    /// COUNT: the most entries of each stream.
    pub(crate) most: usize,
}

impl StreamRead {
    /// The reply with the entries of the streams, if there are any.
    pub(crate) fn reply(
        &self,
        keys: &[Bytes],
        streams: Vec<Option<Collection>>,
    ) -> Result<Option<Reply>, Reply> {
        let (mut found, mut capacity) = (Vec::new(), MAX_REPLY_BYTES);
        for ((key, after), stream) in keys.iter().zip(&self.after).zip(streams) {
            let Some(stream) = stream else { continue };
            let first = match after {
                After::Entry(id) => {
                    id.next().map_or(stream.len(), |next| lower_bound(&stream, next))
                }
                After::End => stream.len(),
                After::AllButLast => (stream.len().max(1) - 1).max(stream.first_entry()),
            };
            if first < stream.len() {
                let indexes = (first..stream.len()).take(self.most);
                let entries = entries(&stream, indexes, &mut capacity)?;
                found.push((Reply::Bulk(key.clone()), entries));
            }
        }
        Ok((!found.is_empty()).then_some(Reply::Entries(found)))
    }
}

/// Parses a timeout in milliseconds. 0 means no timeout, and gives `None`.
pub(crate) fn milliseconds(argument: &Bytes) -> Result<Option<Duration>, Reply> {
    let ms = number(argument)
        .ok_or_else(|| Reply::error("ERR timeout is not an integer or out of range"))?;
    let ms = u64::try_from(ms).map_err(|_| Reply::error("ERR timeout is negative"))?;
    Ok((ms > 0).then(|| Duration::from_millis(ms)))
}

/// Parses a timeout in seconds. 0 means no timeout, and gives `None`.
pub(crate) fn timeout(argument: &Bytes) -> Result<Option<Duration>, Reply> {
    let seconds = std::str::from_utf8(argument).ok().and_then(|text| text.parse::<f64>().ok());
    match seconds {
        Some(seconds) if seconds < 0.0 => Err(Reply::error("ERR timeout is negative")),
        Some(0.0) => Ok(None),
        Some(seconds) => Duration::try_from_secs_f64(seconds)
            .map(Some)
            .map_err(|_| Reply::error("ERR timeout is out of range")),
        None => Err(Reply::error("ERR timeout is not a float or out of range")),
    }
}

impl Wait {
    pub(crate) fn new(
        keys: &[Bytes],
        value_type: ValueType,
        take: Take,
        timeout: Option<Duration>,
        reply: fn(&Bytes, CollectionResult) -> Reply,
    ) -> Result<Self, Reply> {
        keys.iter().try_for_each(|key| validate_key(key))?;
        let (keys, nothing, aim) = (keys.to_vec(), Reply::NullArray, Aim::Take(take, reply));
        Ok(Self { keys, value_type, aim, timeout, nothing, waits: true, command: Vec::new() })
    }

    /// XREAD. `block` is the BLOCK option: `None` does not block, and `Some(None)` blocks for ever.
    pub(crate) fn read(
        keys: &[Bytes],
        newer: StreamRead,
        block: Option<Option<Duration>>,
    ) -> Result<Self, Reply> {
        Self::on_streams(keys, Aim::Read(newer), block)
    }

    /// XREADGROUP. `block` is as in `read`.
    pub(crate) fn read_group(
        keys: &[Bytes],
        read: GroupRead,
        block: Option<Option<Duration>>,
    ) -> Result<Self, Reply> {
        Self::on_streams(keys, Aim::ReadGroup(Arc::new(read)), block)
    }

    fn on_streams(
        keys: &[Bytes],
        aim: Aim,
        block: Option<Option<Duration>>,
    ) -> Result<Self, Reply> {
        keys.iter().try_for_each(|key| validate_key(key))?;
        let (waits, timeout) = (block.is_some(), block.flatten());
        let (keys, value_type, nothing) = (keys.to_vec(), ValueType::Stream, Reply::NullArray);
        Ok(Self { keys, value_type, aim, timeout, nothing, waits, command: Vec::new() })
    }

    /// A command whose arguments are keys and then a timeout, such as BLPOP.
    pub(crate) fn pop(
        arguments: &[Bytes],
        value_type: ValueType,
        end: End,
        reply: fn(&Bytes, CollectionResult) -> Reply,
    ) -> Result<Self, Reply> {
        let (last, keys) = arguments.split_last().ok_or_else(|| Reply::error(SYNTAX))?;
        Self::new(keys, value_type, take(Some(end), 1), timeout(last)?, reply)
    }

    /// A command with the number of its keys, the keys, an end and perhaps a count, such as BLMPOP.
    pub(crate) fn pop_several(
        arguments: &[Bytes],
        value_type: ValueType,
        end: fn(&Bytes) -> Result<End, Reply>,
        timeout: Option<Duration>,
        reply: fn(&Bytes, CollectionResult) -> Reply,
    ) -> Result<Self, Reply> {
        let (keys, options) = counted_keys(arguments)?;
        let (end, count) = match options {
            [side] => (end(side)?, 1),
            [side, count, number] if count.eq_ignore_ascii_case(b"count") => {
                (end(side)?, at_least_one(number)?)
            }
            _ => return Err(Reply::error(SYNTAX)),
        };
        Self::new(keys, value_type, take(Some(end), count), timeout, reply)
    }

    /// For a command that replies with a single element: finding nothing gives a null bulk string.
    pub(crate) fn with_null_reply(self) -> Self {
        Self { nothing: Reply::Null, ..self }
    }

    /// Sets the command's name and arguments.
    pub(crate) fn with_command(self, command: Vec<Bytes>) -> Self {
        Self { command, ..self }
    }

    /// Whether it reads entries of streams.
    pub(crate) fn is_on_streams(&self) -> bool {
        !matches!(self.aim, Aim::Take(..))
    }

    /// Where XREAD starts in each stream. Empty for other commands.
    pub(crate) fn after(&self) -> &[After] {
        if let Aim::Read(newer) = &self.aim { &newer.after } else { &[] }
    }

    pub(crate) fn after_mut(&mut self) -> &mut [After] {
        if let Aim::Read(newer) = &mut self.aim { &mut newer.after } else { &mut [] }
    }

    /// For a command that never blocks, such as LMPOP.
    pub(crate) fn non_blocking(self) -> Self {
        Self { waits: false, ..self }
    }

    /// An operation for each key that needs the same permission as the command. They only serve to
    /// check permissions, and never run.
    pub(crate) fn operations(&self) -> Vec<TxnOperation> {
        let operation = |key: &Bytes| match &self.aim {
            Aim::Take(take, _) => TxnOperation::Write(self.operation(key, take)),
            Aim::Read(_) => {
                let query = CollectionQuery {
                    value_type: self.value_type,
                    wanted: Wanted::Count(Span::ALL),
                };
                TxnOperation::Query(key.clone(), query)
            }
            Aim::ReadGroup(_) => {
                let edit = Edit::Splice { at: 0, removed: 0, elements: Vec::new() };
                let (key, value_type) = (key.clone(), self.value_type);
                TxnOperation::Write(Operation::Edit { key, value_type, edit })
            }
        };
        self.keys.iter().map(operation).collect()
    }

    fn operation(&self, key: &Bytes, take: &Take) -> Operation {
        let (key, value_type, take) = (key.clone(), self.value_type, take.clone());
        Operation::Take { key, value_type, take }
    }

    /// How many elements the client wants of a key. 0 for XREAD, which takes none.
    pub(crate) fn wants(&self) -> usize {
        match &self.aim {
            Aim::Take(take, _) => usize::try_from(take.count).unwrap_or(usize::MAX),
            Aim::Read(_) => 0,
            Aim::ReadGroup(read) => read.most.unwrap_or(usize::MAX),
        }
    }

    /// The client's kind in the wait queues. Clients of one kind are served in order.
    pub(crate) fn kind(&self) -> WaitKind {
        let group = match &self.aim {
            Aim::ReadGroup(read) => Some(read.group.clone()),
            Aim::Take(..) | Aim::Read(_) => None,
        };
        (self.value_type, group)
    }

    /// The same command without waiting, as in a transaction or a script.
    pub(crate) fn into_plan(self) -> Plan {
        Plan::Optimistic(Box::new(move |txn, caller| {
            let (take, reply) = match &self.aim {
                Aim::Take(take, reply) => (take, reply),
                Aim::Read(newer) => {
                    let streams = self.keys.iter().map(|key| stream(txn, key));
                    let streams = streams.collect::<Result<_, _>>()?;
                    let found = newer.reply(&self.keys, streams)?;
                    return Ok(found.unwrap_or_else(|| self.nothing.clone()));
                }
                Aim::ReadGroup(read) => {
                    return Ok(read
                        .run(txn, caller.date_ms())?
                        .unwrap_or_else(|| self.nothing.clone()));
                }
            };
            for key in &self.keys {
                let picked: CollectionResult = typed(txn.write(self.operation(key, take))?)?;
                if !picked.elements.is_empty() {
                    return Ok(reply(key, picked));
                }
            }
            Ok(self.nothing.clone())
        }))
    }
}
