//! A consumer group of a stream, with its consumers and pending entries.

use bytes::Bytes;

use super::{stream_entries::stream, stream_metadata::MetadataChanges};
use crate::{
    admission::Collection,
    protocol::reply::Reply,
    service::CheckedTxn,
    state::{EntryId, Event, Pending, StreamMetadata},
};

/// A group of a stream, with changes that are not written yet.
pub(crate) struct ConsumerGroup<'a> {
    key: &'a Bytes,
    pub(crate) name: &'a Bytes,
    /// The stream, without the changes.
    pub(crate) stream: Collection,
    /// The group's last delivered ID, without the changes.
    pub(crate) last: EntryId,
    pub(crate) changes: MetadataChanges,
    /// Whether the changes create a consumer.
    has_new_consumer: bool,
}

impl<'a> ConsumerGroup<'a> {
    /// Finds a group. `None` if it or the stream is missing.
    pub(crate) fn find(
        txn: &mut CheckedTxn<'_>,
        key: &'a Bytes,
        name: &'a Bytes,
    ) -> Result<Option<Self>, Reply> {
        let Some(stream) = stream(txn, key)? else { return Ok(None) };
        let last = last_of(&stream, name);
        let changes = MetadataChanges::default();
        Ok(last.map(|last| Self { key, name, stream, last, changes, has_new_consumer: false }))
    }

    /// The same. A missing group is an error.
    pub(crate) fn expect(
        txn: &mut CheckedTxn<'_>,
        key: &'a Bytes,
        name: &'a Bytes,
    ) -> Result<Self, Reply> {
        Self::find(txn, key, name)?.ok_or_else(|| {
            let [key, name] = [key, name].map(|text| String::from_utf8_lossy(text));
            Reply::Error(format!("NOGROUP No such key '{key}' or consumer group '{name}'"))
        })
    }

    /// Sets the group's last delivered ID.
    pub(crate) fn set_last(&mut self, last: EntryId) {
        self.changes.set(&StreamMetadata::Group { group: self.name, last });
    }

    /// Notes that an entry is pending.
    pub(crate) fn set_pending(&mut self, entry: Pending<'_>) {
        self.changes.set(&StreamMetadata::Pending { group: self.name, entry });
    }

    /// Removes an entry from the pending entries (PEL).
    pub(crate) fn confirm(&mut self, entry: Pending<'_>) {
        self.changes.remove(&StreamMetadata::Pending { group: self.name, entry });
    }

    /// Creates a consumer, or updates the time when it was last seen. Returns whether it is new.
    pub(crate) fn see(&mut self, name: &[u8], now_ms: u64) -> bool {
        /// The precision of that time, so that a consumer that polls often does not write each
        /// time.
        const EXACT_MS: u64 = 5000;
        let new = StreamMetadata::Consumer { group: self.name, name, seen_ms: now_ms };
        let known = self.stream.find_mark(&new).ok();
        match known.and_then(|at| self.stream.at(at)).and_then(StreamMetadata::of) {
            Some(StreamMetadata::Consumer { seen_ms, .. })
                if now_ms.abs_diff(seen_ms) < EXACT_MS => {}
            _ => self.changes.set(&new),
        }
        self.has_new_consumer |= known.is_none();
        known.is_none()
    }

    /// Writes the changes.
    pub(crate) fn write(self, txn: &mut CheckedTxn<'_>) -> Result<(), Reply> {
        let write = |txn: &mut CheckedTxn<'_>| self.changes.write(txn, self.key, self.stream);
        if self.has_new_consumer {
            txn.named(Event::XGroupCreateConsumer, write)
        } else {
            write(txn)
        }
    }
}

/// A group's last delivered ID. `None` if there is no such group.
pub(crate) fn last_of(stream: &Collection, group: &[u8]) -> Option<EntryId> {
    let at = stream.find_mark(&StreamMetadata::Group { group, last: EntryId::default() }).ok()?;
    match StreamMetadata::of(stream.at(at)?)? {
        StreamMetadata::Group { last, .. } => Some(last),
        _ => None,
    }
}

pub(crate) fn no_group(key: &[u8], group: &[u8]) -> Reply {
    let [key, group] = [key, group].map(|text| String::from_utf8_lossy(text));
    Reply::Error(format!("NOGROUP No such consumer group '{group}' for key name '{key}'"))
}

/// How long ago an entry was delivered, in milliseconds.
pub(crate) fn idle(entry: &Pending<'_>, now_ms: u64) -> i64 {
    i64::try_from(now_ms.saturating_sub(entry.delivered_ms)).unwrap_or(i64::MAX)
}
