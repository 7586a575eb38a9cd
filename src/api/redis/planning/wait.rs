//! What a blocking command, such as BLPOP or XREAD, waits for.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;

use super::plan::Plan;
use crate::{
    admission::Collection,
    api::redis::{
        node::wait_queues::WaitKind,
        protocol::{
            arguments::number,
            errors::SYNTAX,
            reply::{MAX_REPLY_BYTES, Reply},
        },
        values::{
            elements::{at_least_one, counted_keys, take},
            group_reads::GroupRead,
            stream_entries::{entries, lower_bound, stream},
        },
    },
    service::outcomes::typed,
    state::{
        CollectionQuery, CollectionResult, Edit, End, EntryId, Operation, Span, Take, TxnOperation,
        ValueType, Wanted, validate_key,
    },
};

/// What a client waits for.
pub(crate) struct Wait {
    pub(crate) keys: Vec<Bytes>,
    pub(crate) value_type: ValueType,
    pub(crate) aim: Aim,
    /// `None` to wait for ever.
    pub(crate) timeout: Option<Duration>,
    /// The reply if there is nothing, and the command may not wait.
    pub(crate) nothing: Reply,
    /// Whether the command waits.
    pub(crate) waits: bool,
    /// Its words, if another shard may need them.
    pub(crate) command: Vec<Bytes>,
}

pub(crate) enum Aim {
    /// Elements, and the reply with them.
    Take(Take, fn(&Bytes, CollectionResult) -> Reply),
    /// Entries of streams.
    Read(Newer),
    /// Entries for a consumer of a group.
    ReadGroup(Arc<GroupRead>),
}

/// Which entries of a stream are wanted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum After {
    /// Those after this one.
    Entry(EntryId),
    /// Those that come from now on.
    End,
    /// The last one, or the next if there is none.
    AllButLast,
}

/// The later entries of some streams.
pub(crate) struct Newer {
    /// After which entry of each key.
    pub(crate) after: Vec<After>,
    /// The most entries of each.
    pub(crate) most: usize,
}

impl Newer {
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

/// The time in an argument, in milliseconds. 0 is for ever.
pub(crate) fn milliseconds(argument: &Bytes) -> Result<Option<Duration>, Reply> {
    let ms = number(argument)
        .ok_or_else(|| Reply::error("ERR timeout is not an integer or out of range"))?;
    let ms = u64::try_from(ms).map_err(|_| Reply::error("ERR timeout is negative"))?;
    Ok((ms > 0).then(|| Duration::from_millis(ms)))
}

/// The time in the arguments of a command, in seconds. 0 is for ever.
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

    /// XREAD. Without `block` it does not wait.
    pub(crate) fn read(
        keys: &[Bytes],
        newer: Newer,
        block: Option<Option<Duration>>,
    ) -> Result<Self, Reply> {
        Self::on_streams(keys, Aim::Read(newer), block)
    }

    /// XREADGROUP. Without `block` it does not wait.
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

    /// A command with some keys and a time, such as BLPOP.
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

    /// The same for a command whose reply is a single element.
    pub(crate) fn of_one(self) -> Self {
        Self { nothing: Reply::Null, ..self }
    }

    /// The same with the words of its command.
    pub(crate) fn of_command(self, command: Vec<Bytes>) -> Self {
        Self { command, ..self }
    }

    /// Whether it reads entries of streams.
    pub(crate) fn is_on_streams(&self) -> bool {
        !matches!(self.aim, Aim::Take(..))
    }

    /// After which entries XREAD reads.
    pub(crate) fn after(&self) -> &[After] {
        if let Aim::Read(newer) = &self.aim { &newer.after } else { &[] }
    }

    pub(crate) fn after_mut(&mut self) -> &mut [After] {
        if let Aim::Read(newer) = &mut self.aim { &mut newer.after } else { &mut [] }
    }

    /// The same for a command that never waits.
    pub(crate) fn at_once(self) -> Self {
        Self { waits: false, ..self }
    }

    /// What the command does with each key.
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

    /// How many elements the client wants of a key. A reader leaves all to others.
    pub(crate) fn wants(&self) -> usize {
        match &self.aim {
            Aim::Take(take, _) => usize::try_from(take.count).unwrap_or(usize::MAX),
            Aim::Read(_) => 0,
            Aim::ReadGroup(read) => read.most,
        }
    }

    /// What the clients have in common that get elements one after another.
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
