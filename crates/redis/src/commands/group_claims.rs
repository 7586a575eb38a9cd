//! XCLAIM and XAUTOCLAIM, which transfer pending entries to another consumer.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::{
    admission::{Collection, quota},
    planning::plan::Plan,
    protocol::{
        arguments::{Arguments, integer},
        errors::SYNTAX,
        reply::{MAX_REPLY_BYTES, Reply, TOO_MANY_VALUES},
    },
    state::{EntryId, Pending, validate_key},
    values::{
        consumer_group::{ConsumerGroup, idle},
        pending::{pending, pending_one},
        stream_entries::{ENTRY_STEPS, bound, entry_within, find, id},
    },
};

/// How pending entries go to another consumer.
struct ClaimOptions {
    consumer: Bytes,
    /// Only entries that have been idle for at least this long are claimed.
    min_idle_ms: i64,
    /// The new delivery time, from TIME or IDLE. The default is now.
    delivered: Option<Delivered>,
    /// The new delivery count, from RETRYCOUNT. By default, the count rises by one.
    deliveries: Option<u64>,
    /// JUSTID: the reply has no fields, and the delivery count does not rise.
    only_ids: bool,
}

#[derive(Clone, Copy)]
enum Delivered {
    At(i64),
    Ago(i64),
}

impl ClaimOptions {
    fn new(consumer: &Bytes, min_idle: &[u8], command: &str) -> Result<Self, Reply> {
        let min_idle_ms = integer(min_idle).map_err(|_| {
            Reply::Error(format!("ERR Invalid min-idle-time argument for {command}"))
        })?;
        let consumer = consumer.clone();
        Ok(Self { consumer, min_idle_ms, delivered: None, deliveries: None, only_ids: false })
    }

    /// Gives an entry to the consumer.
    fn give(&self, group: &mut ConsumerGroup<'_>, entry: Pending<'_>, now_ms: u64) {
        let delivered_ms = match self.delivered {
            None => now_ms,
            Some(Delivered::At(ms)) => u64::try_from(ms).map_or(now_ms, |ms| ms.min(now_ms)),
            Some(Delivered::Ago(ms)) => {
                u64::try_from(ms).map_or(now_ms, |ms| now_ms.saturating_sub(ms))
            }
        };
        let once_more = entry.deliveries.saturating_add(u64::from(!self.only_ids));
        let deliveries = self.deliveries.unwrap_or(once_more);
        let consumer = &self.consumer[..];
        group.set_pending(Pending { consumer, delivered_ms, deliveries, ..entry });
    }

    /// The reply for the entry at index `at` of the stream, whose bytes are deducted from
    /// `capacity`.
    fn reply(&self, stream: &Collection, at: usize, capacity: &mut usize) -> Result<Reply, Reply> {
        match stream.at(at).filter(|_| self.only_ids) {
            Some(entry) => Ok(Reply::bulk(EntryId::of(entry).to_string())),
            None => entry_within(stream, at, capacity).ok_or_else(|| Reply::error(TOO_MANY_VALUES)),
        }
    }
}

pub(crate) fn xclaim(arguments: &Arguments) -> Result<Plan, Reply> {
    let [key, name] = [1, 2].map(|at| arguments[at].clone());
    let mut claim = ClaimOptions::new(&arguments[3], &arguments[4], "XCLAIM")?;
    let ids: Vec<EntryId> = arguments[5..].iter().map_while(|text| id(text, 0).ok()).collect();
    let mut rest = &arguments[5 + ids.len()..];
    let (mut last, mut forces) = (None, false);
    while let [option, after @ ..] = rest {
        let number = |text: &Bytes, option| {
            let why = || Reply::Error(format!("ERR Invalid {option} option argument for XCLAIM"));
            integer(text).map_err(|_| why())
        };
        rest = match (&option.to_ascii_lowercase()[..], after) {
            (b"force", _) => {
                forces = true;
                after
            }
            (b"justid", _) => {
                claim.only_ids = true;
                after
            }
            (b"idle", [ms, after @ ..]) => {
                claim.delivered = Some(Delivered::Ago(number(ms, "IDLE")?));
                after
            }
            (b"time", [ms, after @ ..]) => {
                claim.delivered = Some(Delivered::At(number(ms, "TIME")?));
                after
            }
            (b"retrycount", [count, after @ ..]) => {
                claim.deliveries = Some(u64::try_from(number(count, "RETRYCOUNT")?).unwrap_or(0));
                after
            }
            (b"lastid", [text, after @ ..]) => {
                last = Some(id(text, 0)?);
                after
            }
            _ => {
                let option = String::from_utf8_lossy(option);
                return Err(Reply::Error(format!("ERR Unrecognized XCLAIM option '{option}'")));
            }
        };
    }
    validate_key(&key)?;
    Ok(Plan::Optimistic(Box::new(move |txn, caller| {
        let (mut group, now_ms) = (ConsumerGroup::expect(txn, &key, &name)?, caller.date_ms());
        let (stream, mut replies, mut capacity) =
            (group.stream.clone(), Vec::new(), MAX_REPLY_BYTES);
        if let Some(last) = last.filter(|last| *last > group.last) {
            group.set_last(last);
        }
        group.see(&claim.consumer, now_ms);
        let mut claimed = BTreeSet::new();
        for id in &ids {
            quota::step(ENTRY_STEPS)?;
            let entry = pending_one(&stream, &name, *id);
            let Some(at) = find(&stream, *id) else {
                // The entry is not in the stream, so it leaves the PEL.
                entry.into_iter().for_each(|entry| group.confirm(entry));
                continue;
            };
            // FORCE adds an entry that is not pending to the PEL.
            let new = Pending { id: *id, consumer: b"", delivered_ms: 0, deliveries: 1 };
            let Some(entry) = entry.or(forces.then_some(new)) else { continue };
            // An ID that the command repeats has just been delivered, so it is not idle.
            let is_recent = idle(&entry, now_ms) < claim.min_idle_ms || !claimed.insert(*id);
            if entry != new && claim.min_idle_ms > 0 && is_recent {
                continue;
            }
            let reply = claim.reply(&stream, at, &mut capacity)?;
            claim.give(&mut group, entry, now_ms);
            replies.push(reply);
        }
        group.write(txn)?;
        Ok(Reply::Array(replies))
    })))
}

pub(crate) fn xautoclaim(arguments: &Arguments) -> Result<Plan, Reply> {
    /// The default of COUNT, as in Redis.
    const COUNT: usize = 100;
    /// As in Redis, the command examines at most this many pending entries for each of COUNT.
    const ATTEMPTS_PER_CLAIM: usize = 10;
    let [key, name] = [1, 2].map(|at| arguments[at].clone());
    let mut claim = ClaimOptions::new(&arguments[3], &arguments[4], "XAUTOCLAIM")?;
    let (first, mut count, mut rest) = (bound(&arguments[5], false)?, COUNT, &arguments[6..]);
    while let [option, after @ ..] = rest {
        rest = match (&option.to_ascii_lowercase()[..], after) {
            (b"justid", _) => {
                claim.only_ids = true;
                after
            }
            (b"count", [number, after @ ..]) => {
                count = usize::try_from(integer(number)?).unwrap_or(0);
                if count == 0 {
                    return Err(Reply::error("ERR COUNT must be > 0"));
                }
                after
            }
            _ => return Err(Reply::error(SYNTAX)),
        };
    }
    validate_key(&key)?;
    Ok(Plan::Optimistic(Box::new(move |txn, caller| {
        let (mut group, now_ms) = (ConsumerGroup::expect(txn, &key, &name)?, caller.date_ms());
        let (stream, mut capacity) = (group.stream.clone(), MAX_REPLY_BYTES);
        group.see(&claim.consumer, now_ms);
        let (mut claimed, mut gone, mut left) = (Vec::new(), Vec::new(), count);
        let entries = first.into_iter().flat_map(|first| pending(&stream, &name, first));
        let (mut next, mut attempts_left) =
            (EntryId::default(), count.saturating_mul(ATTEMPTS_PER_CLAIM));
        for entry in entries {
            if left == 0 || attempts_left == 0 {
                next = entry.id;
                break;
            }
            attempts_left -= 1;
            quota::step(ENTRY_STEPS)?;
            match find(&stream, entry.id) {
                None => {
                    group.confirm(entry);
                    quota::push(&mut gone, Reply::bulk(entry.id.to_string()))?;
                }
                Some(_) if idle(&entry, now_ms) < claim.min_idle_ms => continue,
                Some(at) => {
                    let reply = claim.reply(&stream, at, &mut capacity)?;
                    claim.give(&mut group, entry, now_ms);
                    quota::push(&mut claimed, reply)?;
                }
            }
            left -= 1;
        }
        group.write(txn)?;
        let next = Reply::bulk(next.to_string());
        Ok(Reply::Array(vec![next, Reply::Array(claimed), Reply::Array(gone)]))
    })))
}
