//! The options and results of data operations, and their conversions to and from protobuf messages.

use std::time::Duration;

use bytes::Bytes;

use super::{
    Applied, ClientError, Condition, Consistency, Element, ElementsType, NodeRef, Refusal,
    elements::whole,
};
use crate::proto::v1 as pb;

/// The revision of an answer and the node that gave it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Header {
    /// The revision of the state that was read or written.
    pub revision: u64,
    /// The cluster's id: 32 hexadecimal digits; empty before the cluster is bootstrapped.
    pub cluster_id: String,
    /// The node that answered.
    pub node: NodeRef,
    /// The replicated clock at that revision, in milliseconds since 1970-01-01 UTC.
    pub clock_ms: i64,
}

/// The TTL of a written key.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Ttl {
    /// The key does not expire. Removes an earlier TTL.
    #[default]
    Never,
    /// The key expires after this time: 1 ms to 100 years, rounded up to a millisecond.
    After(Duration),
    /// The key keeps its expiry. A new key does not expire.
    Keep,
}

impl From<Duration> for Ttl {
    fn from(ttl: Duration) -> Self {
        Self::After(ttl)
    }
}

/// How a Touch changes the expiry of a key. Times are 1 ms to 100 years, rounded up to a
/// millisecond.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TtlChange {
    /// Expire this long from now.
    Set(Duration),
    /// Expire this much later. A key without a TTL still does not expire.
    Extend(Duration),
    /// Do not expire.
    Remove,
}

impl From<Duration> for TtlChange {
    fn from(ttl: Duration) -> Self {
        Self::Set(ttl)
    }
}

/// Options of a Set.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SetOptions {
    /// The condition.
    pub condition: Condition,
    /// The key's TTL.
    pub ttl: Ttl,
    /// Whether to return the previous value.
    pub return_previous: bool,
}

/// Options of a Delete.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DeleteOptions {
    /// Delete only this version (1 or more). A missing key or another version fails the condition.
    pub if_version: Option<u64>,
    /// Whether to return the previous value.
    pub return_previous: bool,
}

/// Options of an Increment.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct IncrementOptions {
    /// The value of a missing key before adding; 0 by default.
    pub initial: Option<i64>,
    /// The TTL of a key that is created. An existing key keeps its expiry.
    pub ttl: Option<Duration>,
}

/// Options of a Scan.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ScanOptions {
    /// Only keys with this prefix; empty means all.
    pub prefix: Bytes,
    /// Only keys from this one on (inclusive); empty means from the first.
    pub start: Bytes,
    /// Only keys before this one (exclusive); empty means to the last.
    pub end: Bytes,
    /// Continue after this key, or before it with `reverse`; empty means from the first.
    pub start_after: Bytes,
    /// Return keys in descending order.
    pub reverse: bool,
    /// The most keys to return; 0 means all. For [`Client::scan_page`](super::Client::scan_page),
    /// the keys per page: 1 to 10,000.
    pub limit: u64,
    /// Return keys without values.
    pub keys_only: bool,
    /// How fresh the result must be.
    pub consistency: Consistency,
    /// Resume after the last key if the scan is cut off. Later keys then have a later
    /// [`Entry::revision`]. Otherwise a cut is an error.
    pub resume: bool,
}

/// One operation of a batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Operation {
    /// Reads a key.
    Get {
        /// The key.
        key: Bytes,
    },
    /// Writes a key.
    Set {
        /// The key.
        key: Bytes,
        /// Its new value.
        value: Bytes,
        /// The options.
        options: SetOptions,
    },
    /// Writes a hash, as Redis clients do with HSET.
    SetHash {
        /// The key.
        key: Bytes,
        /// One or more fields, which replace all others.
        hash: Hash,
        /// The options.
        options: SetOptions,
    },
    /// Writes a set, a sorted set or a list.
    SetElements {
        /// The key.
        key: Bytes,
        /// The type of the value.
        kind: ElementsType,
        /// One or more elements, which replace all others.
        elements: Vec<Element>,
        /// The options.
        options: SetOptions,
    },
    /// Removes a key.
    Delete {
        /// The key.
        key: Bytes,
        /// The options.
        options: DeleteOptions,
    },
    /// Adds to a number.
    Increment {
        /// The key.
        key: Bytes,
        /// The number to add.
        delta: i64,
        /// The options.
        options: IncrementOptions,
    },
    /// Changes when a key expires.
    Touch {
        /// The key.
        key: Bytes,
        /// The new expiry.
        change: TtlChange,
        /// Whether to return the value.
        return_value: bool,
    },
}

impl Operation {
    /// A Get.
    pub fn get(key: impl Into<Bytes>) -> Self {
        Self::Get { key: key.into() }
    }

    /// A Set with default options.
    pub fn set(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        Self::set_with(key, value, SetOptions::default())
    }

    /// A Set with options.
    pub fn set_with(key: impl Into<Bytes>, value: impl Into<Bytes>, options: SetOptions) -> Self {
        Self::Set { key: key.into(), value: value.into(), options }
    }

    /// A Delete of any version.
    pub fn delete(key: impl Into<Bytes>) -> Self {
        Self::Delete { key: key.into(), options: DeleteOptions::default() }
    }

    /// An Increment. A missing key counts as 0.
    pub fn increment(key: impl Into<Bytes>, delta: i64) -> Self {
        Self::Increment { key: key.into(), delta, options: IncrementOptions::default() }
    }

    /// A Touch that does not return the value.
    pub fn touch(key: impl Into<Bytes>, change: impl Into<TtlChange>) -> Self {
        Self::Touch { key: key.into(), change: change.into(), return_value: false }
    }

    /// Whether the operation may change something.
    pub fn is_write(&self) -> bool {
        !matches!(self, Self::Get { .. })
    }
}

/// The names and values of a hash, in the order in which they were added.
pub type Hash = Vec<(Bytes, Bytes)>;

/// A value and its version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Versioned {
    /// The value; empty for a hash.
    pub value: Bytes,
    /// The fields, if the key is a hash.
    pub hash: Option<Hash>,
    /// The revision of the value's last change.
    pub version: u64,
}

/// The result of a Get.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GetResult {
    /// The revision and node of the answer.
    pub header: Header,
    /// The value; `None` if the key does not exist.
    pub found: Option<Versioned>,
    /// The time until the key expires; `None` if it does not.
    pub ttl: Option<Duration>,
}

/// The result of a Set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SetResult {
    /// The revision and node of the answer.
    pub header: Header,
    /// The key's new version.
    pub version: u64,
    /// The previous value, if requested.
    pub previous: Option<Versioned>,
}

/// The result of a Delete.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeleteResult {
    /// The revision and node of the answer.
    pub header: Header,
    /// Whether the key existed.
    pub deleted: bool,
    /// The previous value, if requested.
    pub previous: Option<Versioned>,
}

/// The result of an Increment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IncrementResult {
    /// The revision and node of the answer.
    pub header: Header,
    /// The sum.
    pub value: i64,
    /// The key's new version.
    pub version: u64,
}

/// The result of a Touch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TouchResult {
    /// The revision and node of the answer.
    pub header: Header,
    /// Whether the key exists.
    pub found: bool,
    /// The new time until the key expires; `None` if it does not.
    pub ttl: Option<Duration>,
    /// The value, if requested. A Touch does not change the version.
    pub value: Option<Versioned>,
}

/// The result of a DeletePrefix or FlushKeyspace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeletedMany {
    /// The revision of the last deletion.
    pub header: Header,
    /// Number of deleted keys.
    pub deleted: u64,
}

/// The result of a Batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BatchResult {
    /// The revision and node of the answer.
    pub header: Header,
    /// One outcome for each operation, in order. All carry the batch's header.
    pub results: Vec<Result<BatchOutcome, ClientError>>,
}

/// The outcome of one operation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BatchOutcome {
    /// Result of a Get.
    Get(GetResult),
    /// Result of a Set.
    Set(SetResult),
    /// Result of a Delete.
    Delete(DeleteResult),
    /// Result of an Increment.
    Increment(IncrementResult),
    /// Result of a Touch.
    Touch(TouchResult),
}

/// One key of a scan.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The key.
    pub key: Bytes,
    /// Its value; empty for a hash or a collection, or if only keys were requested.
    pub value: Bytes,
    /// The fields, if the key is a hash.
    pub hash: Option<Hash>,
    /// The type and the elements, if a scan with values finds a set, a sorted set, a list, a stream
    /// or a hash above 1 MiB.
    pub collection: Option<(ElementsType, Vec<Element>)>,
    /// The revision of its last change.
    pub version: u64,
    /// The time until the key expires, as of that revision; `None` if it does not.
    pub ttl: Option<Duration>,
    /// The revision that the scan read. The same for all entries, unless the scan resumed.
    pub revision: u64,
}

impl From<pb::Node> for NodeRef {
    fn from(node: pb::Node) -> Self {
        Self { id: node.id, name: node.name }
    }
}

impl From<Option<pb::ResponseHeader>> for Header {
    fn from(header: Option<pb::ResponseHeader>) -> Self {
        let header = header.unwrap_or_default();
        Self {
            revision: header.revision,
            cluster_id: header.cluster_id,
            node: header.node.unwrap_or_default().into(),
            clock_ms: header.clock_ms,
        }
    }
}

impl From<pb::Previous> for Versioned {
    fn from(previous: pb::Previous) -> Self {
        Self { value: previous.value, hash: None, version: previous.version }
    }
}

impl From<pb::GetResponse> for GetResult {
    fn from(answer: pb::GetResponse) -> Self {
        let found = answer.found.then(|| Versioned {
            value: answer.value,
            hash: answer.hash.map(from_wire),
            version: answer.version,
        });
        Self { header: answer.header.into(), found, ttl: left(answer.ttl_ms) }
    }
}

impl From<pb::SetResponse> for SetResult {
    fn from(answer: pb::SetResponse) -> Self {
        Self {
            header: answer.header.into(),
            version: answer.version,
            previous: answer.previous.map(Versioned::from),
        }
    }
}

impl From<pb::DeleteResponse> for DeleteResult {
    fn from(answer: pb::DeleteResponse) -> Self {
        Self {
            header: answer.header.into(),
            deleted: answer.deleted,
            previous: answer.previous.map(Versioned::from),
        }
    }
}

impl From<pb::IncrementResponse> for IncrementResult {
    fn from(answer: pb::IncrementResponse) -> Self {
        Self { header: answer.header.into(), value: answer.value, version: answer.version }
    }
}

impl TouchResult {
    /// Converts the answer. It has a value only if the request asked for one.
    pub(super) fn from_wire(answer: pb::TouchResponse, return_value: bool) -> Self {
        let value = (answer.found && return_value).then_some(Versioned {
            value: answer.value,
            hash: None,
            version: answer.version,
        });
        Self { header: answer.header.into(), found: answer.found, ttl: left(answer.ttl_ms), value }
    }
}

/// Converts the fields of a hash.
pub(super) fn from_wire(hash: pb::Hash) -> Hash {
    hash.fields.into_iter().map(|field| (field.name, field.value)).collect()
}

/// Converts the remaining TTL.
pub(super) fn left(ttl_ms: Option<i64>) -> Option<Duration> {
    ttl_ms.map(|ms| Duration::from_millis(ms.max(0).unsigned_abs()))
}

/// Converts a duration to whole milliseconds, rounded up so that nothing expires early.
///
/// # Errors
/// [`ClientError::Invalid`] for 0, which has another meaning on the wire, and for a time that
/// overflows an `i64`. The node checks the limit of 100 years.
pub(super) fn millis(what: &str, time: Duration) -> Result<i64, ClientError> {
    if time.is_zero() {
        return Err(ClientError::Invalid(format!("{what} is 0; give 1 ms or more")));
    }
    i64::try_from(time.as_nanos().div_ceil(1_000_000))
        .map_err(|_| ClientError::Invalid(format!("{what} is {time:?}; give at most 100 years")))
}

/// Builds the read options.
///
/// # Errors
/// [`ClientError::Invalid`] for a staleness of 0.
pub(super) fn read_options(
    consistency: Consistency,
) -> Result<Option<pb::ReadOptions>, ClientError> {
    let options = match consistency {
        Consistency::Linearizable => pb::ReadOptions {
            consistency: pb::Consistency::Linearizable.into(),
            ..Default::default()
        },
        Consistency::Lease => {
            pb::ReadOptions { consistency: pb::Consistency::Lease.into(), ..Default::default() }
        }
        Consistency::Local { min_revision, max_staleness } => pb::ReadOptions {
            consistency: pb::Consistency::Local.into(),
            min_revision,
            max_staleness_ms: match max_staleness {
                Some(time) => millis("the staleness", time)?,
                None => 0,
            },
        },
    };
    Ok(Some(options))
}

/// Builds a Set request.
///
/// # Errors
/// [`ClientError::Invalid`] for a TTL of 0.
pub(super) fn set_request(
    keyspace: &str,
    key: Bytes,
    value: Bytes,
    options: SetOptions,
) -> Result<pb::SetRequest, ClientError> {
    use pb::condition::Condition as Wire;
    let condition = match options.condition {
        Condition::None => None,
        Condition::IfAbsent => Some(Wire::IfAbsent(true)),
        Condition::IfPresent => Some(Wire::IfPresent(true)),
        Condition::IfVersion(version) => Some(Wire::IfVersion(version)),
        Condition::IfFilling(token) => Some(Wire::FillToken(token)),
    };
    let ttl_ms = match options.ttl {
        Ttl::After(ttl) => Some(millis(TTL, ttl)?),
        Ttl::Never | Ttl::Keep => None,
    };
    Ok(pb::SetRequest {
        key,
        value,
        keyspace: keyspace.to_owned(),
        condition: condition.map(|condition| pb::Condition { condition: Some(condition) }),
        return_previous: options.return_previous,
        ttl_ms,
        keep_ttl: options.ttl == Ttl::Keep,
        session: None,
        hash: None,
        elements: None,
    })
}

/// Builds a Delete request.
///
/// # Errors
/// [`ClientError::Invalid`] for version 0, which means "any version" on the wire.
pub(super) fn delete_request(
    keyspace: &str,
    key: Bytes,
    options: DeleteOptions,
) -> Result<pb::DeleteRequest, ClientError> {
    if options.if_version == Some(0) {
        return Err(ClientError::Invalid(
            "no key has version 0; pass the version that Get returned".into(),
        ));
    }
    Ok(pb::DeleteRequest {
        key,
        keyspace: keyspace.to_owned(),
        if_version: options.if_version.unwrap_or(0),
        return_previous: options.return_previous,
        session: None,
    })
}

/// Builds an Increment request.
///
/// # Errors
/// [`ClientError::Invalid`] for a TTL of 0.
pub(super) fn increment_request(
    keyspace: &str,
    key: Bytes,
    delta: i64,
    options: IncrementOptions,
) -> Result<pb::IncrementRequest, ClientError> {
    let ttl_ms = options.ttl.map(|ttl| millis(TTL, ttl)).transpose()?;
    Ok(pb::IncrementRequest {
        key,
        keyspace: keyspace.to_owned(),
        delta,
        initial: options.initial,
        ttl_ms,
        session: None,
    })
}

/// Builds a Touch request.
///
/// # Errors
/// [`ClientError::Invalid`] for a time of 0.
pub(super) fn touch_request(
    keyspace: &str,
    key: Bytes,
    change: TtlChange,
    return_value: bool,
) -> Result<pb::TouchRequest, ClientError> {
    use pb::touch_request::Change as Wire;
    let change = match change {
        TtlChange::Set(ttl) => Wire::SetTtlMs(millis(TTL, ttl)?),
        TtlChange::Extend(time) => Wire::ExtendMs(millis("the time to extend by", time)?),
        TtlChange::Remove => Wire::Remove(true),
    };
    Ok(pb::TouchRequest {
        key,
        keyspace: keyspace.to_owned(),
        change: Some(change),
        return_value,
        session: None,
    })
}

/// How the errors of `millis` name a TTL.
const TTL: &str = "the TTL";

/// Builds an operation of a batch. In a transaction, `keyspace` is empty.
///
/// # Errors
/// As for the single requests.
pub(super) fn batch_operation(
    keyspace: &str,
    operation: Operation,
) -> Result<pb::BatchOperation, ClientError> {
    use pb::batch_operation::Operation as Wire;
    let operation = match operation {
        Operation::Get { key } => {
            Wire::Get(pb::GetRequest { key, keyspace: keyspace.to_owned(), ..Default::default() })
        }
        Operation::Set { key, value, options } => {
            Wire::Set(set_request(keyspace, key, value, options)?)
        }
        Operation::SetHash { key, hash, options } => {
            let field = |(name, value)| pb::HashField { name, value };
            let hash = pb::Hash { fields: hash.into_iter().map(field).collect() };
            let request = set_request(keyspace, key, Bytes::new(), options)?;
            Wire::Set(pb::SetRequest { hash: Some(hash), ..request })
        }
        Operation::SetElements { key, kind, elements, options } => {
            let request = set_request(keyspace, key, Bytes::new(), options)?;
            Wire::Set(pb::SetRequest { elements: Some(whole(kind, elements)), ..request })
        }
        Operation::Delete { key, options } => Wire::Delete(delete_request(keyspace, key, options)?),
        Operation::Increment { key, delta, options } => {
            Wire::Increment(increment_request(keyspace, key, delta, options)?)
        }
        Operation::Touch { key, change, return_value } => {
            Wire::Touch(touch_request(keyspace, key, change, return_value)?)
        }
    };
    Ok(pb::BatchOperation { operation: Some(operation) })
}

/// For each operation of a batch or a branch, whether it is a Touch that returns the value. The
/// response alone does not show this.
pub(super) struct Expected(Vec<bool>);

impl Expected {
    pub(super) fn of(operations: &[Operation]) -> Self {
        let returns_value =
            |one: &Operation| matches!(one, Operation::Touch { return_value: true, .. });
        Self(operations.iter().map(returns_value).collect())
    }

    /// Converts the results of the operations. All get the header of the whole answer.
    ///
    /// # Errors
    /// If there is not one result for each operation.
    pub(super) fn read(
        &self,
        results: Vec<pb::BatchResult>,
        header: &Header,
    ) -> Result<Vec<Result<BatchOutcome, ClientError>>, ClientError> {
        if results.len() != self.0.len() {
            return Err(ClientError::BadAnswer(format!(
                "the node returned {} results for {} operations; read the keys before writing \
                 again",
                results.len(),
                self.0.len()
            )));
        }
        let results = results.into_iter().zip(&self.0);
        Ok(results.map(|(result, value)| batch_outcome(result, header, *value)).collect())
    }
}

/// Converts the outcome of one operation, with the batch's header.
fn batch_outcome(
    result: pb::BatchResult,
    header: &Header,
    returns_value: bool,
) -> Result<BatchOutcome, ClientError> {
    use pb::batch_result::Result as Wire;
    let header = header.clone();
    match result.result {
        Some(Wire::Get(answer)) => Ok(BatchOutcome::Get(GetResult { header, ..answer.into() })),
        Some(Wire::Set(answer)) => Ok(BatchOutcome::Set(SetResult { header, ..answer.into() })),
        Some(Wire::Delete(answer)) => {
            Ok(BatchOutcome::Delete(DeleteResult { header, ..answer.into() }))
        }
        Some(Wire::Increment(answer)) => {
            Ok(BatchOutcome::Increment(IncrementResult { header, ..answer.into() }))
        }
        Some(Wire::Error(error)) => Err(batch_error(error)),
        Some(Wire::Touch(answer)) => Ok(BatchOutcome::Touch(TouchResult {
            header,
            ..TouchResult::from_wire(answer, returns_value)
        })),
        Some(Wire::Elements(_)) | None => Err(ClientError::BadAnswer(
            "the node returned an empty result for an operation of the batch; read the key before \
             writing again"
                .into(),
        )),
    }
}

/// Converts the error of one operation. Its code tells whether it was applied, see the head of
/// `cache.proto`.
fn batch_error(error: pb::BatchError) -> ClientError {
    use tonic::Code;
    let code = Code::from_i32(error.code);
    let applied = match code {
        Code::InvalidArgument
        | Code::FailedPrecondition
        | Code::NotFound
        | Code::AlreadyExists
        | Code::Aborted
        | Code::ResourceExhausted
        | Code::Unavailable
        | Code::DeadlineExceeded
        | Code::Unimplemented => Applied::No,
        _ => Applied::Unknown,
    };
    ClientError::Refused(Box::new(Refusal {
        code,
        reason: error.reason,
        applied,
        message: error.message,
        leader: None,
        retry_after: None,
    }))
}
