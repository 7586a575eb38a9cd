//! Keys with values of any type.

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream::BoxStream};
use std::time::Duration;

use super::{
    Client, ClientError, Consistency, Element, ElementsType, GetResult, Hash, ScanOptions,
    Versioned, scan::entry_of,
};
use crate::proto::v1 as pb;

/// A value of any type.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AnyValue {
    /// A string.
    String(Bytes),
    /// A hash.
    Hash(Hash),
    /// A set, a sorted set, a list, or a hash with fields that expire.
    Elements(ElementsType, Vec<Element>),
}

/// A key with its value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AnyEntry {
    /// The key.
    pub key: Bytes,
    /// Its value; an empty string if only keys were requested.
    pub value: AnyValue,
    /// The revision of its last change.
    pub version: u64,
    /// The time until the key expires; `None` if it does not.
    pub ttl: Option<Duration>,
    /// The revision of the answer.
    pub revision: u64,
}

impl AnyEntry {
    /// The key with this answer; `None` if it does not exist.
    pub fn of(key: Bytes, answer: GetResult) -> Option<Self> {
        let found = answer.found?;
        Some(Self {
            key,
            value: found.hash.map_or(AnyValue::String(found.value), AnyValue::Hash),
            version: found.version,
            ttl: answer.ttl,
            revision: answer.header.revision,
        })
    }

    pub(super) fn from_wire(mut entry: pb::Entry, revision: u64) -> Self {
        let elements = entry.elements.take();
        let entry = entry_of(entry, revision);
        let value = match (elements, entry.hash) {
            (Some(elements), _)
                if elements.r#type() == pb::ElementsType::Hash
                    && elements.elements.iter().all(|one| one.score == 0.0) =>
            {
                let field = |one: pb::Element| (one.name, one.value);
                AnyValue::Hash(elements.elements.into_iter().map(field).collect())
            }
            (Some(elements), _) => {
                let kind = elements.r#type().into();
                let elements = elements.elements.into_iter().map(Element::from).collect();
                AnyValue::Elements(kind, elements)
            }
            (None, Some(hash)) => AnyValue::Hash(hash),
            (None, None) => AnyValue::String(entry.value),
        };
        Self { key: entry.key, value, version: entry.version, ttl: entry.ttl, revision }
    }
}

impl Client {
    /// Reads a key of any type, however many elements it has.
    ///
    /// # Errors
    /// As [`Client::get`].
    pub async fn get_any(
        &self,
        key: impl Into<Bytes>,
        consistency: Consistency,
    ) -> Result<Option<AnyEntry>, ClientError> {
        let key = key.into();
        match self.get_with(key.clone(), consistency).await {
            Err(error) if error.is_wrong_type() || error.is_hash_too_large() => {}
            // Only a scan returns when the fields of a hash expire.
            Ok(GetResult { found: Some(Versioned { hash: Some(_), .. }), .. }) => {}
            answer => return Ok(AnyEntry::of(key, answer?)),
        }
        // The key comes before all others that begin with it.
        let only = ScanOptions {
            prefix: key.clone(),
            limit: 1,
            resume: true,
            consistency,
            ..ScanOptions::default()
        };
        Ok(self.scan_any(only).try_next().await?.filter(|entry| entry.key == key))
    }

    /// As [`Client::scan`], with values of every type. A key with many elements takes as much
    /// memory as all of them.
    pub fn scan_any(
        &self,
        options: ScanOptions,
    ) -> BoxStream<'static, Result<AnyEntry, ClientError>> {
        self.entries(options, true)
            .map_ok(|(entry, revision)| AnyEntry::from_wire(entry, revision))
            .boxed()
    }
}
