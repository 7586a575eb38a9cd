//! Writes a collection with more elements than a request can have.
//!
//! They gather under another key, so that nobody sees a part of them. That key expires if the
//! writer does not go on. It has the hash slot of the target, because a spread keyspace renames
//! only within a slot.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

use super::{bulk::ELEMENT_OVERHEAD_BYTES, long_ttl};
use crate::{
    client::{Client, ClientError, Edit, Element, ElementsType, Look, Part, SetOptions, TtlChange},
    state::{MAX_HASH_FIELDS, slot},
};

/// How long the other key stays after the last elements.
const PATIENCE: Duration = Duration::from_secs(60 * 60);

/// Send the next elements at this size. One more still fits below the limits of a request.
const REQUEST_BYTES: usize = 1024 * 1024;

/// Elements on their way to their key.
#[derive(Debug)]
pub(crate) struct Gathering {
    /// The key of these elements in the end.
    target: Bytes,
    /// Where they are until then.
    key: Bytes,
    kind: ElementsType,
    written: usize,
}

/// Hash tags of four letters. Each slot has one of them.
fn tags() -> impl Iterator<Item = [u8; 4]> {
    let tag = |number: u32| [0, 1, 2, 3].map(|at| b'a' + (number / 26_u32.pow(at) % 26) as u8);
    (0..26_u32.pow(4)).map(tag)
}

impl Gathering {
    pub(crate) fn new(target: Bytes, kind: ElementsType) -> Self {
        let wanted = slot(&target);
        let tag = tags().find(|tag| slot(tag) == wanted).unwrap_or_default();
        let tag = tag.escape_ascii();
        let key = format!("larder-restore:{{{tag}}}{:016x}", xxh3_64(&target)).into();
        Self { target, key, kind, written: 0 }
    }

    /// Writes the next elements, in as many requests as they need.
    pub(crate) async fn add(
        &mut self,
        client: &Client,
        elements: Vec<Element>,
    ) -> Result<(), ClientError> {
        let (mut next, mut bytes) = (Vec::new(), 0);
        for element in elements {
            bytes += ELEMENT_OVERHEAD_BYTES + element.name.len() + element.value.len();
            next.push(element);
            if bytes >= REQUEST_BYTES || next.len() == MAX_HASH_FIELDS {
                self.send(client, std::mem::take(&mut next)).await?;
                bytes = 0;
            }
        }
        if next.is_empty() { Ok(()) } else { self.send(client, next).await }
    }

    async fn send(&mut self, client: &Client, elements: Vec<Element>) -> Result<(), ClientError> {
        let (key, is_first) = (self.key.clone(), self.written == 0);
        self.written += elements.len();
        if is_first {
            let options = SetOptions { ttl: PATIENCE.into(), ..SetOptions::default() };
            client.set_elements(key, self.kind, elements, options).await?;
        } else {
            client.edit(key.clone(), self.kind, Edit::Add(elements)).await?;
            client.touch(key, PATIENCE).await?;
        }
        Ok(())
    }

    /// Gives all elements to their key. Without `replace`, a key that exists keeps its value.
    /// Returns its new version; `None` if it was kept.
    pub(crate) async fn finish(
        &self,
        client: &Client,
        expires: Option<Instant>,
        replace: bool,
    ) -> Result<Option<u64>, ClientError> {
        self.make_sure_of_all(client).await?;
        let ttl = expires.map(|at| at.saturating_duration_since(Instant::now()));
        let change = match ttl {
            None => TtlChange::Remove,
            Some(left) => TtlChange::Set(long_ttl::first(left).max(Duration::from_millis(1))),
        };
        client.touch(self.key.clone(), change).await?;
        long_ttl::extend(client, &self.key, ttl.unwrap_or_default()).await?;
        let version = client.rename_if(self.key.clone(), self.target.clone(), replace).await?;
        if version.is_none() {
            self.make_sure_of_all(client).await?;
            client.delete(self.key.clone()).await?;
        }
        Ok(version)
    }

    /// Fails if elements were evicted meanwhile.
    async fn make_sure_of_all(&self, client: &Client) -> Result<(), ClientError> {
        let all = Look::Count(Part::ALL);
        let found = client.look(self.key.clone(), self.kind, all).await?.number;
        if found == i64::try_from(self.written).ok() {
            return Ok(());
        }
        Err(ClientError::Broken(
            "other keys have evicted elements of a large key; give the keyspace more memory".into(),
        ))
    }

    /// Writes all elements of a key, as [`Self::add`] and [`Self::finish`] do.
    /// An error leaves none.
    pub(crate) async fn write(
        mut self,
        client: &Client,
        elements: Vec<Element>,
        expires: Option<Instant>,
        replace: bool,
    ) -> Result<Option<u64>, ClientError> {
        let written = match self.add(client, elements).await {
            Ok(()) => self.finish(client, expires, replace).await,
            Err(error) => Err(error),
        };
        if written.is_err() {
            self.give_up(client).await;
        }
        written
    }

    /// Deletes what was written, after an error. It would take memory until it expires.
    pub(crate) async fn give_up(&self, client: &Client) {
        // The first error says more than a second one.
        let _ = client.delete(self.key.clone()).await;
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
        for target in ["list", "{user7}:list", "a}b", "{}", "{"] {
            let Gathering { target, key, .. } = Gathering::new(target.into(), ElementsType::List);
            assert_eq!(slot(&key), slot(&target), "{key:?}");
        }
    }
}
