//! The writes of one key, and DeletePrefix.

use bytes::Bytes;

use super::{Convert, elements::pack_elements, session, ttl, ttl_ms};
use crate::{
    error::{Error, Result},
    proto::v1 as pb,
    service::{
        KeyspaceName, Write,
        outcomes::{DeleteOutcome, IncrementOutcome, SetOutcome, TouchOutcome},
    },
    state::{
        Condition, Fields, MAX_KEY_BYTES, Operation, TouchCondition, Ttl, TtlChange, ValueType,
        Versioned, validate_key, validate_value,
    },
    time::UnixMillis,
};

/// The TTL of a loader's value that names none: 30 days. The policy `volatile` can then evict the
/// value, so that cache-aside never fills a keyspace.
const LOADED_TTL_MS: u64 = 30 * 24 * 60 * 60 * 1000;

fn condition(condition: Option<pb::Condition>) -> Result<Condition> {
    use pb::condition::Condition as Wire;
    let must_be_true = |name: &str| {
        Error::Invalid(format!(
            "{name} must be true if it is set; omit the condition to write always"
        ))
    };
    match condition.and_then(|c| c.condition) {
        None => Ok(Condition::None),
        Some(Wire::IfAbsent(true)) => Ok(Condition::IfAbsent),
        Some(Wire::IfPresent(true)) => Ok(Condition::IfPresent),
        Some(Wire::IfAbsent(false)) => Err(must_be_true("if_absent")),
        Some(Wire::IfPresent(false)) => Err(must_be_true("if_present")),
        Some(Wire::IfVersion(0)) => Err(Error::Invalid(
            "if_version must be 1 or more; use if_absent if the key must not exist".into(),
        )),
        Some(Wire::IfVersion(version)) => Ok(Condition::IfVersion(version)),
        Some(Wire::FillToken(token)) => Ok(Condition::IfFilling(token)),
    }
}

fn pack(hash: &pb::Hash) -> Result<Bytes> {
    let mut names: Vec<_> = hash.fields.iter().map(|field| &field.name[..]).collect();
    names.sort_unstable();
    if names.is_empty() || names.array_windows().any(|[name, next]| name == next) {
        return Err(Error::Invalid(
            "a hash needs one or more fields with different names; to remove the last field, \
             delete the key"
                .into(),
        ));
    }
    Ok(Fields::pack(hash.fields.iter().map(|field| (&field.name[..], &field.value[..]))))
}

impl Convert for pb::SetRequest {
    type Request = Write;

    fn convert(self) -> Result<Write> {
        let keyspace = KeyspaceName::try_from(self.keyspace)?;
        validate_key(&self.key)?;
        let (value, value_type) = match (self.hash, self.elements) {
            (None, None) => (self.value, ValueType::String),
            (Some(hash), None) if self.value.is_empty() => (pack(&hash)?, ValueType::Hash),
            (None, Some(elements)) if self.value.is_empty() => pack_elements(&elements)?,
            _ => {
                return Err(Error::Invalid(
                    "only one of value, hash and elements may be set; leave the others out".into(),
                ));
            }
        };
        if !value_type.has_elements() {
            validate_value(&value)?;
        }
        let condition = condition(self.condition)?;
        let ttl = match (self.ttl_ms, self.keep_ttl) {
            (None, false) if matches!(condition, Condition::IfFilling(_)) => {
                Ttl::After(LOADED_TTL_MS)
            }
            (None, false) => Ttl::Never,
            (None, true) => Ttl::Keep,
            (Some(ms), false) => Ttl::After(ttl("ttl_ms", ms)?),
            (Some(_), true) => {
                return Err(Error::Invalid(
                    "ttl_ms and keep_ttl contradict each other; set only one".into(),
                ));
            }
        };
        Ok(Write {
            keyspace,
            session: session(self.session)?,
            operation: Operation::Set {
                condition,
                key: self.key,
                value,
                value_type,
                ttl,
                return_previous: self.return_previous,
            },
        })
    }
}

impl Convert for pb::DeleteRequest {
    type Request = Write;

    fn convert(self) -> Result<Write> {
        let keyspace = KeyspaceName::try_from(self.keyspace)?;
        validate_key(&self.key)?;
        Ok(Write {
            keyspace,
            session: session(self.session)?,
            operation: Operation::Delete {
                key: self.key,
                if_version: (self.if_version != 0).then_some(self.if_version),
                return_previous: self.return_previous,
            },
        })
    }
}

impl Convert for pb::IncrementRequest {
    type Request = Write;

    fn convert(self) -> Result<Write> {
        let keyspace = KeyspaceName::try_from(self.keyspace)?;
        validate_key(&self.key)?;
        Ok(Write {
            keyspace,
            session: session(self.session)?,
            operation: Operation::Increment {
                key: self.key,
                delta: self.delta,
                initial: self.initial.unwrap_or(0),
                ttl_ms: self.ttl_ms.map(|ms| ttl("ttl_ms", ms)).transpose()?,
            },
        })
    }
}

impl Convert for pb::TouchRequest {
    type Request = Write;

    fn convert(self) -> Result<Write> {
        use pb::touch_request::Change;
        let keyspace = KeyspaceName::try_from(self.keyspace)?;
        validate_key(&self.key)?;
        let change = match self.change {
            Some(Change::SetTtlMs(ms)) => TtlChange::Set(ttl("set_ttl_ms", ms)?),
            Some(Change::ExtendMs(ms)) => TtlChange::Extend(ttl("extend_ms", ms)?),
            Some(Change::Remove(true)) => TtlChange::Remove,
            Some(Change::Remove(false)) => {
                return Err(Error::Invalid(
                    "remove must be true if it is set; otherwise set set_ttl_ms or extend_ms"
                        .into(),
                ));
            }
            None => {
                return Err(Error::Invalid(
                    "the touch changes nothing; set one of set_ttl_ms, extend_ms, remove".into(),
                ));
            }
        };
        Ok(Write {
            keyspace,
            session: session(self.session)?,
            operation: Operation::Touch {
                key: self.key,
                change,
                condition: TouchCondition::None,
                return_value: self.return_value,
            },
        })
    }
}

/// The keyspace and prefix of a DeletePrefix.
pub(in crate::api::grpc) fn delete_prefix(
    request: pb::DeletePrefixRequest,
) -> Result<(KeyspaceName, Bytes)> {
    let keyspace = KeyspaceName::try_from(request.keyspace)?;
    match request.prefix.len() {
        0 => Err(Error::Invalid(
            "the prefix is empty, which would mean all keys; to delete them all, flush the keyspace"
                .into(),
        )),
        1..=MAX_KEY_BYTES => Ok((keyspace, request.prefix)),
        actual => Err(Error::Invalid(format!(
            "the prefix has {actual} bytes, and the limit for keys is {MAX_KEY_BYTES}; shorten it"
        ))),
    }
}

fn previous(previous: Option<Versioned>) -> Option<pb::Previous> {
    previous.map(|p| pb::Previous { value: p.value.into_bytes(), version: p.version })
}

/// The response to a Set.
pub(in crate::api::grpc) fn set_response(
    header: Option<pb::ResponseHeader>,
    outcome: SetOutcome,
    _: UnixMillis,
) -> pb::SetResponse {
    pb::SetResponse { header, version: outcome.version, previous: previous(outcome.previous) }
}

/// The response to a Delete.
pub(in crate::api::grpc) fn delete_response(
    header: Option<pb::ResponseHeader>,
    outcome: DeleteOutcome,
    _: UnixMillis,
) -> pb::DeleteResponse {
    pb::DeleteResponse { header, deleted: outcome.existed, previous: previous(outcome.previous) }
}

/// The response to an Increment.
pub(in crate::api::grpc) fn increment_response(
    header: Option<pb::ResponseHeader>,
    IncrementOutcome { value, version }: IncrementOutcome,
    _: UnixMillis,
) -> pb::IncrementResponse {
    pb::IncrementResponse { header, value, version }
}

/// The response to a Touch. The remaining TTL counts from `clock`.
pub(in crate::api::grpc) fn touch_response(
    header: Option<pb::ResponseHeader>,
    TouchOutcome { existed, deadline, value }: TouchOutcome,
    clock: UnixMillis,
) -> pb::TouchResponse {
    let (value, version) =
        value.map(|found| (found.value.into_bytes(), found.version)).unwrap_or_default();
    pb::TouchResponse { header, found: existed, ttl_ms: ttl_ms(deadline, clock), value, version }
}
