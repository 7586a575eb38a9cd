//! XREADGROUP: delivers the entries of streams to a consumer of a [`ConsumerGroup`].

use bytes::Bytes;

use super::{
    consumer_group::{ConsumerGroup, last_of},
    pending::search,
    stream_entries::{ENTRY_STEPS, entry_within, find, lower_bound},
};
use crate::{
    admission::{Collection, quota},
    protocol::reply::{MAX_REPLY_BYTES, Reply, TOO_MANY_VALUES},
    service::CheckedTxn,
    state::{EntryId, Pending},
};

/// What a pending entry has besides the names of the group and the consumer, at most.
const METADATA_BYTES: usize = 200;

/// How much XREADGROUP may still deliver.
struct DeliveryCapacity {
    reply_bytes: usize,
    /// Without a count, a command delivers what fits into its keyspace, one write and one reply.
    /// This is what is left. With a count, it delivers all that was asked for, or fails.
    metadata_bytes: Option<usize>,
}

impl DeliveryCapacity {
    /// Returns the entry at index `at` as a reply, and deducts it from the capacity. `None` if it
    /// must wait for the next command. `names` is the length of the group's name plus that of the
    /// consumer's.
    fn entry(
        &mut self,
        stream: &Collection,
        at: usize,
        names: usize,
    ) -> Result<Option<Reply>, Reply> {
        let Some(left) = &mut self.metadata_bytes else {
            let entry = entry_within(stream, at, &mut self.reply_bytes);
            return entry.ok_or_else(|| Reply::error(TOO_MANY_VALUES)).map(Some);
        };
        // The metadata of the first entry always fits, however long the names are.
        let fits = *left > 0;
        *left = left.saturating_sub(METADATA_BYTES + names);
        Ok(fits.then(|| entry_within(stream, at, &mut self.reply_bytes)).flatten())
    }
}

/// The arguments of XREADGROUP.
#[derive(Clone)]
pub(crate) struct GroupRead {
    pub(crate) keys: Vec<Bytes>,
    pub(crate) group: Bytes,
    pub(crate) consumer: Bytes,
    /// For each key: `None` for new entries (`>`), or the ID after which the consumer's pending
    /// entries are delivered again.
    pub(crate) after: Vec<Option<EntryId>>,
    /// COUNT: the most entries of each stream.
    pub(crate) most: Option<usize>,
    /// NOACK: whether new entries count as acknowledged, and do not become pending.
    pub(crate) confirms: bool,
}

impl GroupRead {
    /// How many entries of a stream the group has not delivered yet. `usize::MAX` if the group is
    /// missing, so that every waiting consumer runs the read and gets the error.
    pub(crate) fn new_entries(&self, stream: &Collection) -> usize {
        let Some(last) = last_of(stream, &self.group) else { return usize::MAX };
        last.next().map_or(0, |next| stream.len() - lower_bound(stream, next))
    }

    /// Gives entries to the consumer. `None` if there are no new ones.
    pub(crate) fn run(
        &self,
        txn: &mut CheckedTxn<'_>,
        now_ms: u64,
    ) -> Result<Option<Reply>, Reply> {
        let fitting = || txn.metadata_capacity().clamp(1, txn.value_limit().txn_bytes() / 2);
        let metadata_bytes = self.most.is_none().then(fitting);
        let mut capacity = DeliveryCapacity { metadata_bytes, reply_bytes: MAX_REPLY_BYTES };
        let mut found = Vec::new();
        // Nothing is delivered unless all streams have the group.
        if self.keys.len() > 1 {
            self.keys.iter().try_for_each(|key| self.group_of(txn, key).map(drop))?;
        }
        for (key, after) in self.keys.iter().zip(&self.after) {
            let mut group = self.group_of(txn, key)?;
            group.see(&self.consumer, now_ms);
            let entries = match after {
                Some(after) => {
                    Some(self.deliver_pending(&mut group, *after, now_ms, &mut capacity)?)
                }
                None => self.deliver_new(&mut group, now_ms, &mut capacity)?,
            };
            group.write(txn)?;
            found.extend(entries.map(|entries| (Reply::Bulk(key.clone()), entries)));
        }
        Ok((!found.is_empty()).then_some(Reply::Entries(found)))
    }

    fn group_of<'a>(
        &'a self,
        txn: &mut CheckedTxn<'_>,
        key: &'a Bytes,
    ) -> Result<ConsumerGroup<'a>, Reply> {
        ConsumerGroup::find(txn, key, &self.group)?.ok_or_else(|| {
            let [key, group] = [key, &self.group].map(|text| String::from_utf8_lossy(text));
            Reply::Error(format!(
                "NOGROUP No such key '{key}' or consumer group '{group}' in XREADGROUP with GROUP \
                 option"
            ))
        })
    }

    /// Delivers new entries, which become pending unless NOACK is set.
    fn deliver_new(
        &self,
        group: &mut ConsumerGroup<'_>,
        now_ms: u64,
        capacity: &mut DeliveryCapacity,
    ) -> Result<Option<Reply>, Reply> {
        let stream = group.stream.clone();
        let first = group.last.next().map_or(stream.len(), |next| lower_bound(&stream, next));
        let (mut replies, names) = (Vec::new(), self.group.len() + self.consumer.len());
        let mut last = None;
        for at in (first..stream.len()).take(self.most.unwrap_or(usize::MAX)) {
            quota::step(1)?;
            let Some(reply) = capacity.entry(&stream, at, names)? else { break };
            quota::push(&mut replies, reply)?;
            let id = stream.at(at).map_or(EntryId::default(), EntryId::of);
            last = Some(id);
            if !self.confirms {
                let consumer = &self.consumer[..];
                group.set_pending(Pending { id, consumer, delivered_ms: now_ms, deliveries: 1 });
            }
        }
        Ok(last.map(|last| {
            group.set_last(last);
            Reply::Array(replies)
        }))
    }

    /// Delivers the consumer's pending entries after the ID `after` again.
    fn deliver_pending(
        &self,
        group: &mut ConsumerGroup<'_>,
        after: EntryId,
        now_ms: u64,
        capacity: &mut DeliveryCapacity,
    ) -> Result<Reply, Reply> {
        let (stream, mut replies) = (group.stream.clone(), Vec::new());
        let names = self.group.len() + self.consumer.len();
        let indexes = after.next().map_or(0..0, |next| stream.pending_of(&self.group, next));
        search(&stream, indexes, Some(&self.consumer), |one| {
            if Some(replies.len()) == self.most {
                return Ok(false);
            }
            quota::step(ENTRY_STEPS)?;
            let Some(at) = find(&stream, one.id) else {
                quota::push(&mut replies, deleted(one.id))?;
                return Ok(true);
            };
            let Some(reply) = capacity.entry(&stream, at, names)? else { return Ok(false) };
            quota::push(&mut replies, reply)?;
            let deliveries = one.deliveries.saturating_add(1);
            group.set_pending(Pending { delivered_ms: now_ms, deliveries, ..one });
            Ok(true)
        })?;
        Ok(Reply::Array(replies))
    }
}

/// What a consumer gets in place of an entry that was deleted.
fn deleted(id: EntryId) -> Reply {
    Reply::Array(vec![Reply::bulk(id.to_string()), Reply::NullArray])
}
