//! Writes a collection with more elements than a request can have.
//!
//! The elements *gather* under a temporary key, which is renamed to the target key at the end. So
//! no client sees a partial collection. The temporary key expires if the writer stops. It has the
//! hash slot of the target, because a spread keyspace renames only within a slot.
//!
//! The last element is added by the transaction that renames the key. An element counts more bytes
//! than the temporary key's name has, so a new collection never needs more memory than in the end.

use std::{mem, time::Duration};

use bytes::Bytes;
use tokio::time::Instant;
use tonic::Code;
use xxhash_rust::xxh3::xxh3_64;

use super::{
    bulk::BulkOptions,
    bulk_key::{BulkKey, Expiry, element_bytes, empty_size, grown, size},
    long_ttl,
    room::{Room, exists},
    sending::{KeyOutcome, KeyResult, Sender, is_due_to_key},
};
use crate::{
    client::{
        AnyValue, ClientError, Edit, Element, ElementsType, Look, Part, SetOptions, Ttl, TtlChange,
    },
    state::{MAX_HASH_FIELDS, ValueSize, slot},
};

/// The TTL of the temporary key. Each write of elements renews it.
const TEMPORARY_TTL: Duration = Duration::from_secs(60 * 60);

/// A request is sent once its elements reach this size. One more element still fits below the
/// limits of a request.
const REQUEST_BYTES: usize = 1024 * 1024;

/// A TTL may end this much earlier in the cluster than by the clock of this process.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(1);

/// A large collection that is being written.
pub(super) struct Gathering {
    sender: Sender,
    options: BulkOptions,
    /// The collection's final key.
    target: Bytes,
    expiry: Expiry,
    /// Whether the target's present value stays until the rename, so that both values need memory.
    needs_both: bool,
    /// The temporary key.
    key: Bytes,
    /// Whether the temporary key has its TTL.
    expires: bool,
    kind: ElementsType,
    /// The size of all elements so far, also of those that are not written.
    size: ValueSize,
    /// The counted bytes that were reserved for the temporary key.
    reserved: u64,
    /// The number of elements that were sent to the temporary key.
    written: usize,
    /// When the written fields of a hash expire, if that may be before the rename.
    field_expiries: Vec<Instant>,
    /// Set once the target is known to be kept or refused. No further element is written then.
    outcome: Option<KeyOutcome>,
}

/// All hash tags of four lowercase letters. They cover every hash slot.
fn tags() -> impl Iterator<Item = [u8; 4]> {
    let tag = |number: u32| [0, 1, 2, 3].map(|at| b'a' + (number / 26_u32.pow(at) % 26) as u8);
    (0..26_u32.pow(4)).map(tag)
}

/// The temporary key of a target. It is the same in every run.
fn temporary_key(target: &[u8]) -> Bytes {
    let wanted = slot(target);
    let tag = tags().find(|tag| slot(tag) == wanted).unwrap_or_default();
    format!("larder-restore:{{{}}}{:016x}", tag.escape_ascii(), xxh3_64(target)).into()
}

/// The TTL of a hash's field, if it may end while the hash gathers.
fn short_ttl(kind: ElementsType, element: &Element) -> Option<Duration> {
    let ttl = Duration::try_from_secs_f64(element.score / 1000.0).ok()?;
    (kind == ElementsType::Hash && !ttl.is_zero() && ttl < TEMPORARY_TTL).then_some(ttl)
}

fn prefix_denied() -> ClientError {
    ClientError::Invalid(
        "a large collection is written under the prefix larder-restore: first, and the role may \
         not write there; grant it that prefix, or use another role"
            .into(),
    )
}

fn elements_missing() -> ClientError {
    ClientError::Invalid(
        "other keys have evicted elements of a large key, or it has an element twice; give the \
         keyspace more memory, or correct the input"
            .into(),
    )
}

impl Gathering {
    /// Prepares for a key, and writes no element yet. [`BulkOptions::deletes_first`] needs the
    /// size of the `whole` collection, unless `first` has all elements.
    pub(super) async fn begin(
        sender: Sender,
        room: &mut Room,
        first: &BulkKey,
        whole: Option<ValueSize>,
        options: BulkOptions,
    ) -> Result<Self, ClientError> {
        let AnyValue::Elements(kind, _) = first.value else {
            return Err(ClientError::Invalid("only a collection is written in parts".into()));
        };
        let client = &sender.once;
        // The name may share its buffer with a large element.
        let (target, key) = (Bytes::copy_from_slice(&first.key), temporary_key(&first.key));
        // Delete the leftovers of an interrupted run, which take the memory that this one needs.
        // This also shows whether the role may write the temporary key.
        let is_denied = match client.delete(key.clone()).await {
            Err(error) if error.code() == Code::PermissionDenied => true,
            deleted => deleted.map(|_| false)?,
        };
        let exists = exists(client, &target).await?;
        let outcome = match exists && !options.replace {
            true => Some(KeyOutcome::Kept),
            false => is_denied.then(|| KeyOutcome::Refused(prefix_denied())),
        };
        if exists
            && !is_denied
            && options.deletes_first
            && room
                .fits_only_after_delete(&target, whole.unwrap_or_else(|| size(&first.value)))
                .await?
        {
            client.delete(target.clone()).await?;
        }
        Ok(Self {
            sender,
            options,
            target,
            expiry: first.expiry,
            needs_both: exists && !options.deletes_first,
            key,
            expires: true,
            kind,
            size: empty_size(kind),
            reserved: 0,
            written: 0,
            field_expiries: Vec::new(),
            outcome,
        })
    }

    /// Writes the next elements, which are not the last ones.
    pub(super) async fn add(
        &mut self,
        room: &mut Room,
        elements: Vec<Element>,
    ) -> Result<(), ClientError> {
        self.size = grown(self.size, self.kind, &elements);
        if self.outcome.is_none()
            && let Err(error) = self.write(room, elements).await
        {
            self.outcome = Some(self.give_up(error).await?);
        }
        Ok(())
    }

    /// Writes the last elements, and renames the temporary key to the target.
    pub(super) async fn finish(
        &mut self,
        room: &mut Room,
        mut elements: Vec<Element>,
        expiry: Expiry,
    ) -> Result<KeyResult, ClientError> {
        self.expiry = expiry;
        let last = elements.pop();
        self.add(room, elements).await?;
        self.size = grown(self.size, self.kind, last.as_slice());
        let mut outcome = match self.outcome.take() {
            Some(outcome) => outcome,
            None => match self.rename(room, last).await {
                Ok(outcome) => outcome,
                Err(error) => self.give_up(error).await?,
            },
        };
        if self.needs_both
            && matches!(&outcome, KeyOutcome::Refused(error) if error.is_no_room())
            && room.why_too_large(&self.target, self.size).await?.is_none()
        {
            outcome = KeyOutcome::Refused(ClientError::Invalid(
                "the key keeps its value, because a large collection needs memory beside the one \
                 that it replaces; delete the key, or give the keyspace more memory"
                    .into(),
            ));
        }
        Ok(KeyResult { key: self.target.clone(), size: self.size, outcome })
    }

    /// Deletes the temporary key. If that fails, the key expires.
    pub(super) async fn abandon(&self) {
        let _ = self.sender.once.delete(self.key.clone()).await;
    }

    /// Reserves memory for the temporary key. Stream metadata may take a keyspace beyond its max
    /// memory, where a key with a TTL is evicted. So a key that does not fit loses its TTL first.
    async fn reserve(&mut self, room: &mut Room, growth: u64) -> Result<(), ClientError> {
        let will_expire = self.expiry != Expiry::Never;
        match room.reserve(&self.key, growth, self.expires).await {
            Err(error) if error.is_no_room() && self.expires && !will_expire => {
                self.expires = false;
                self.sender.once.touch(self.key.clone(), TtlChange::Remove).await?;
                room.reserve(&self.key, growth, false).await
            }
            reserved => reserved,
        }
    }

    /// Reserves memory for the elements, and sends them in as many requests as they need.
    async fn write(&mut self, room: &mut Room, elements: Vec<Element>) -> Result<(), ClientError> {
        let counted = self.size.counted(&self.key);
        let growth = counted - mem::replace(&mut self.reserved, counted);
        self.reserve(room, growth).await?;
        let (mut next, mut bytes) = (Vec::new(), 0);
        for element in elements {
            bytes += element_bytes(&element);
            next.push(element);
            if bytes >= REQUEST_BYTES || next.len() == MAX_HASH_FIELDS {
                self.send(mem::take(&mut next)).await?;
                bytes = 0;
            }
        }
        if next.is_empty() { Ok(()) } else { self.send(next).await }
    }

    /// Creates the temporary key with these elements, or adds them to it.
    async fn send(&mut self, elements: Vec<Element>) -> Result<(), ClientError> {
        let (key, is_first) = (self.key.clone(), self.written == 0);
        self.written += elements.len();
        let (kind, now) = (self.kind, Instant::now());
        let ttls = elements.iter().filter_map(|element| short_ttl(kind, element));
        self.field_expiries.extend(ttls.map(|ttl| now + ttl));
        if is_first {
            let ttl = if self.expires { TEMPORARY_TTL.into() } else { Ttl::Never };
            let options = SetOptions { ttl, ..SetOptions::default() };
            self.sender.once.set_elements(key, self.kind, elements, options).await?;
        } else {
            self.sender.once.edit(key.clone(), self.kind, Edit::Add(elements)).await?;
            if self.expires {
                self.sender.once.touch(key, TEMPORARY_TTL).await?;
            }
        }
        Ok(())
    }

    /// Gives the temporary key the target's TTL. Then renames it and adds `last`, atomically.
    async fn rename(
        &mut self,
        room: &mut Room,
        last: Option<Element>,
    ) -> Result<KeyOutcome, ClientError> {
        let counted = self.size.counted(&self.target);
        self.reserve(room, counted.saturating_sub(self.reserved)).await?;
        self.check_element_count().await?;
        let begun = Instant::now();
        let ttl = self.expiry.ttl(begun);
        let change = match ttl {
            None => TtlChange::Remove,
            Some(left) => TtlChange::Set(long_ttl::first(left).max(Duration::from_millis(1))),
        };
        self.sender.once.touch(self.key.clone(), change).await?;
        long_ttl::extend(&self.sender.once, &self.key, ttl.unwrap_or_default()).await?;
        let keys = (self.key.clone(), self.target.clone());
        let added = last.clone().map(|element| (self.kind, element));
        if let Some(version) =
            self.sender.once.rename_and_add(keys, self.options.replace, added).await?
        {
            return Ok(KeyOutcome::Written(version));
        }
        // Nothing was renamed. Either the temporary key is gone (it or all its fields have expired,
        // or it was evicted), or the target exists and must not be replaced.
        if !exists(&self.sender.once, &self.key).await? {
            let has_passed = |ttl: Duration| ttl <= begun.elapsed() + CLOCK_TOLERANCE;
            if !ttl.is_some_and(has_passed) {
                return match last.filter(|_| self.expired_fields() == self.written) {
                    Some(last) => self.write_alone(last).await,
                    None => Err(elements_missing()),
                };
            }
            // A former value must not outlive the one that replaces it.
            if self.options.replace {
                self.sender.once.delete(self.target.clone()).await?;
            }
            return Ok(KeyOutcome::Expired);
        }
        self.sender.once.delete(self.key.clone()).await?;
        Ok(KeyOutcome::Kept)
    }

    /// Writes the last field of a hash whose other fields have all expired.
    async fn write_alone(&self, last: Element) -> Result<KeyOutcome, ClientError> {
        let value = AnyValue::Elements(self.kind, vec![last]);
        let key = BulkKey { key: self.target.clone(), value, expiry: self.expiry };
        let mut results = self.sender.store(vec![key], self.options.replace).await?;
        results.pop().map(|result| result.outcome).ok_or_else(elements_missing)
    }

    /// Fails unless the temporary key has all written elements, except for expired fields. An
    /// eviction or a duplicate element lowers the count.
    async fn check_element_count(&self) -> Result<(), ClientError> {
        let all = Look::Count(Part::ALL);
        let found = self.sender.once.look(self.key.clone(), self.kind, all).await?.number;
        let expected = self.written - self.expired_fields()..=self.written;
        match usize::try_from(found.unwrap_or(0)) {
            Ok(found) if expected.contains(&found) => Ok(()),
            _ => Err(elements_missing()),
        }
    }

    /// How many of the written fields may have expired.
    fn expired_fields(&self) -> usize {
        let now = Instant::now() + CLOCK_TOLERANCE;
        self.field_expiries.iter().filter(|at| **at <= now).count()
    }

    /// Deletes the temporary key after an error, and returns the target as refused.
    ///
    /// # Errors
    /// `error` itself, unless it is due to this key.
    async fn give_up(&self, error: ClientError) -> Result<KeyOutcome, ClientError> {
        self.abandon().await;
        if is_due_to_key(&error) { Ok(KeyOutcome::Refused(error)) } else { Err(error) }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::state::SLOTS;

    #[test]
    fn the_elements_gather_in_the_slot_of_their_key() {
        assert_eq!(tags().map(|tag| slot(&tag)).collect::<BTreeSet<_>>().len(), usize::from(SLOTS));
        for target in ["list", "{user7}:list", "a}b", "{}", "{"].map(str::as_bytes) {
            assert_eq!(slot(&temporary_key(target)), slot(target), "{target:?}");
        }
    }
}
