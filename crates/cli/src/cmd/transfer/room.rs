//! Keeps the writes of [`Bulk`](super::bulk::Bulk) to one keyspace from evicting keys.
//!
//! Asking the cluster for its free memory before each batch would be slow. So each answer yields an
//! *allowance*, from which later writes are deducted. Once that is spent, the writer asks again,
//! and checks its batch key by key. Sizes are *counted* bytes, as max memory counts them.
//!
//! Clients that fill the same keyspace meanwhile may still cause evictions.

use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use tonic::Code;

use super::{
    bulk_key::{BulkKey, Expiry, grown, size},
    capacity::Capacity,
    scan_parts::Scanner,
};
use crate::{
    client::{AnyValue, Applied, Client, ClientError, ElementsType, Look, Part, Refusal},
    state::ValueSize,
};

/// The most concurrent checks whether keys exist, if a keyspace is nearly full.
const READS_IN_FLIGHT: usize = 32;
/// The most concurrent reads of whole values, each of which may have the largest size.
const VALUES_IN_FLIGHT: usize = 2;

/// What is known about the free memory of a keyspace.
pub(super) struct Room {
    client: Client,
    scanner: Scanner,
    keyspace: Arc<str>,
    may_evict: bool,
    /// The cluster's last answer, less the writes that were admitted with that answer.
    capacity: Option<Capacity>,
    /// The bytes that may be sent before the cluster is asked again. This is only half of the free
    /// memory, because the allocator's rounding of new keys may lower the cap.
    allowance: u64,
}

impl Room {
    /// With `may_evict`, every write is admitted.
    pub(super) fn new(
        client: &Client,
        scanner: &Scanner,
        keyspace: &Arc<str>,
        may_evict: bool,
    ) -> Self {
        let scanner = scanner.keyspace(keyspace);
        let (client, keyspace) = (client.keyspace(keyspace), Arc::clone(keyspace));
        Self { client, scanner, keyspace, may_evict, capacity: None, allowance: 0 }
    }

    /// Makes the next write ask the cluster.
    pub(super) fn forget(&mut self) {
        self.allowance = 0;
    }

    /// Deducts these keys from the allowance. Returns false if it does not cover them: then
    /// [`Self::admit`] must decide.
    pub(super) fn spend_allowance(&mut self, keys: &[BulkKey]) -> bool {
        if self.may_evict {
            return true;
        }
        self.deduct(keys.iter().map(|one| size(&one.value).counted(&one.key)).sum())
    }

    /// Asks the cluster, and returns for each key whether it fits after those before it. No write
    /// may be in flight.
    pub(super) async fn admit(
        &mut self,
        keys: &[BulkKey],
        replace: bool,
    ) -> Result<Vec<bool>, ClientError> {
        let mut capacity = self.fetch_capacity().await?;
        let sizes = || keys.iter().map(|one| (&one.key, size(&one.value).counted(&one.key)));
        // First assume that all keys are new. A keyspace that does not evict refuses keys itself.
        let mut if_new = capacity.clone();
        if !capacity.evicts || sizes().all(|(key, bytes)| if_new.take(key, bytes, 0)) {
            self.set_capacity(if_new);
            return Ok(vec![true; keys.len()]);
        }
        // Only the cluster knows by how much stream metadata may exceed the max memory.
        if !capacity.has_victims && keys.iter().all(|one| one.expiry == Expiry::Never) {
            (self.capacity, self.allowance) = (Some(capacity), 0);
            return Ok(vec![true; keys.len()]);
        }
        // The keyspace is nearly full, so find out how many bytes each write frees.
        let (client, scanner) = (&self.client, &self.scanner);
        let freed = sizes().map(|(key, bytes)| async move {
            match replace {
                true => stored_bytes(scanner, key).await,
                // A key that keeps its value needs no memory.
                false => exists(client, key).await.map(|exists| if exists { bytes } else { 0 }),
            }
        });
        let at_once = if replace { VALUES_IN_FLIGHT } else { READS_IN_FLIGHT };
        let freed: Vec<u64> = stream::iter(freed).buffered(at_once).try_collect().await?;
        let fits = sizes().zip(freed).map(|((key, bytes), freed)| capacity.take(key, bytes, freed));
        let fits = fits.collect();
        self.set_capacity(capacity);
        Ok(fits)
    }

    /// Reserves memory for a key to grow by `growth` bytes. `expires` says that the key has a TTL,
    /// or gets one. No write may be in flight.
    ///
    /// # Errors
    /// NO_ROOM if it would evict keys.
    pub(super) async fn reserve(
        &mut self,
        key: &[u8],
        growth: u64,
        expires: bool,
    ) -> Result<(), ClientError> {
        if self.may_evict || self.deduct(growth) {
            return Ok(());
        }
        let mut capacity = self.fetch_capacity().await?;
        let fits = !capacity.evicts || capacity.take(key, growth, 0);
        let is_harmless = !capacity.has_victims && !expires;
        self.set_capacity(capacity);
        if !fits {
            self.forget();
        }
        if fits || is_harmless { Ok(()) } else { Err(self.no_room(key)) }
    }

    /// Whether a value fits only once the key's present value is gone.
    pub(super) async fn fits_only_after_delete(
        &mut self,
        key: &Bytes,
        size: ValueSize,
    ) -> Result<bool, ClientError> {
        let mut capacity = self.fetch_capacity().await?;
        let needed = size.counted(key);
        self.forget();
        Ok(!capacity.take(key, needed, 0)
            && capacity.take(key, needed, stored_bytes(&self.scanner, key).await?))
    }

    /// Why a key would not fit even if the keyspace were empty; `None` if it would.
    pub(super) async fn why_too_large(
        &mut self,
        key: &[u8],
        size: ValueSize,
    ) -> Result<Option<String>, ClientError> {
        if self.capacity.is_none() {
            self.capacity = Some(self.fetch_capacity().await?);
        }
        Ok(self.capacity.as_ref().and_then(|capacity| capacity.check(key, size).err()))
    }

    /// The error for a key that finds the keyspace full.
    pub(super) fn no_room(&self, key: &[u8]) -> ClientError {
        let share = self.capacity.as_ref().and_then(|capacity| capacity.share(key));
        let cap = share.map(|share| format!(" ({} bytes)", share.cap)).unwrap_or_default();
        let evicts = self.capacity.as_ref().is_some_and(|one| one.evicts && one.has_victims);
        let (effect, flag) = match evicts && !self.may_evict {
            true => (", and the next keys would evict others", ", or allow it with --evict"),
            false => ("", ""),
        };
        ClientError::Refused(Box::new(Refusal {
            code: Code::ResourceExhausted,
            reason: "NO_ROOM".into(),
            applied: Applied::No,
            message: format!(
                "the keyspace {:?} is full{cap}{effect}; give it more memory (larder keyspace set, \
                 larder limits set) or more shards (larder keyspace spread){flag}",
                self.keyspace
            ),
            leader: None,
            retry_after: None,
        }))
    }

    /// Asks the cluster. A missing keyspace counts as unlimited, because the write reports it.
    async fn fetch_capacity(&self) -> Result<Capacity, ClientError> {
        Ok(Capacity::of(&self.client, &self.keyspace).await?.unwrap_or_default())
    }

    /// Stores a capacity, and derives the allowance from it.
    fn set_capacity(&mut self, capacity: Capacity) {
        // The next keys may all go to the fullest shard.
        let least = capacity.shares.iter().map(|share| share.free / 2).min();
        self.allowance = least.filter(|_| capacity.evicts).unwrap_or(u64::MAX);
        self.capacity = Some(capacity);
    }

    fn deduct(&mut self, bytes: u64) -> bool {
        let left = self.allowance.checked_sub(bytes);
        self.allowance = left.unwrap_or(0);
        left.is_some()
    }
}

/// Whether a key exists. A count of elements tells that for every type, without the value.
pub(super) async fn exists(client: &Client, key: &Bytes) -> Result<bool, ClientError> {
    match client.look(key.clone(), ElementsType::List, Look::Count(Part::ALL)).await {
        Err(error) if error.is_wrong_type() => Ok(true),
        counted => Ok(counted?.number.is_some_and(|elements| elements > 0)),
    }
}

/// A lower bound of the counted bytes of a key's present value; 0 if it has none.
async fn stored_bytes(scanner: &Scanner, key: &Bytes) -> Result<u64, ClientError> {
    let (mut parts, mut total) = (scanner.parts_of(key), None);
    while let Some(part) = parts.next().await? {
        total = Some(match (total, &part.entry.value) {
            (Some(total), AnyValue::Elements(kind, more)) => grown(total, *kind, more),
            (_, value) => size(value),
        });
    }
    Ok(total.map_or(0, |total| total.counted(key)))
}
