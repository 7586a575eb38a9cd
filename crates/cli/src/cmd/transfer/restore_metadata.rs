//! Lets a restore exceed a max memory by the stream metadata that it brings.
//!
//! Consumers may take a keyspace up to 1/32 beyond its max memory, and a backup of it must fit into
//! the same settings. So each write says how much metadata its keyspace has received. That is never
//! too late, because the metadata of a stream precede its entries.

use std::{collections::BTreeMap, sync::Arc};

use super::{bulk::Bulk, bulk_key::empty_size};
use crate::{
    backup::{BackupKey, BackupValue, Head},
    client::{Client, ClientError, ElementsType},
    state::{DEFAULT_KEYSPACE_NAME, EntryId, ValueType},
};

/// The stream metadata that a restore has met so far.
pub(super) struct RestoredMetadata {
    client: Client,
    /// For each keyspace of the backup, the one whose max memory it had.
    owners: Vec<Arc<str>>,
    /// The counted bytes, by owner.
    bytes: BTreeMap<Arc<str>, u64>,
    /// What the client sends now.
    announced: u64,
}

impl RestoredMetadata {
    pub(super) fn new(client: &Client, head: &Head) -> Self {
        let owners = head.keyspaces.iter().map(|keyspace| match keyspace.database {
            true => DEFAULT_KEYSPACE_NAME.into(),
            false => keyspace.name.as_str().into(),
        });
        Self {
            client: client.clone(),
            owners: owners.collect(),
            bytes: BTreeMap::new(),
            announced: 0,
        }
    }

    /// Counts the metadata of a key in the backup's keyspace with this index. Call it before the
    /// key is written, and also if an earlier run has written it.
    ///
    /// # Errors
    /// As [`Bulk::settle`].
    pub(super) async fn count(
        &mut self,
        keyspace: usize,
        key: &BackupKey,
        bulk: &mut Bulk,
    ) -> Result<(), ClientError> {
        let Some(owner) = self.owners.get(keyspace) else { return Ok(()) };
        let bytes = self.bytes.entry(Arc::clone(owner)).or_default();
        *bytes += metadata_bytes(key);
        if *bytes < self.announced {
            // Writes to the previous keyspace may still need its number.
            bulk.settle().await?;
        } else if *bytes > self.announced {
            // A batch with the lower number would not fit after a later one has overtaken it.
            bulk.await_answers().await?;
        }
        self.announced = *bytes;
        self.client.set_restored_metadata(u32::try_from(*bytes).unwrap_or(u32::MAX));
        Ok(())
    }
}

/// How many more bytes a stream, or a part of one, counts because of its metadata.
fn metadata_bytes(BackupKey { key, value, .. }: &BackupKey) -> u64 {
    let BackupValue::Elements { value_type: ValueType::Stream, elements, .. } = value else {
        return 0;
    };
    let [mut all, mut entries] = [empty_size(ElementsType::Stream); 2];
    for (element, _) in elements {
        all.add_element(element.len());
        if EntryId::of(element) >= EntryId::MIN {
            entries.add_element(element.len());
        }
    }
    // A stream without entries exists only because of its metadata.
    let has_entries = elements.last().is_some_and(|(last, _)| EntryId::of(last) >= EntryId::MIN);
    let without = if has_entries { entries.counted(key) } else { 0 };
    all.counted(key).saturating_sub(without)
}
