//! Get and Scan.

use bytes::Bytes;

use super::{Convert, consistency};
use crate::{
    api::grpc::pieces::fields_of_string,
    error::{Error, Rejection, Result},
    proto::v1 as pb,
    service::{Consistency, KeyspaceName, Read, Scan, ValuePart},
    state::{Field, Fields, MAX_KEY_BYTES, PagedBytes, ValueType, Versioned, validate_key},
    time::UnixMillis,
};

/// The most keys in a page of a scan.
pub(in crate::api::grpc) const MAX_SCAN_PAGE: u64 = 10_000;

impl Convert for pb::GetRequest {
    type Request = Read;

    fn convert(self) -> Result<Read> {
        if self.fill.is_some() {
            let why = "`fill` is only for a call of Get, not for a part of another call; omit it";
            return Err(Error::Invalid(why.into()));
        }
        let keyspace = KeyspaceName::try_from(self.keyspace)?;
        validate_key(&self.key)?;
        let consistency = consistency(self.read)?;
        Ok(Read { keyspace, key: self.key, look: None, part: ValuePart::Whole, consistency })
    }
}

/// A checked scan request.
#[derive(Debug)]
pub(in crate::api::grpc) struct ScanRequest {
    pub(in crate::api::grpc) scan: Scan,
    /// Whether to return one page, with a token for the next.
    pub(in crate::api::grpc) page: bool,
    /// Empty for the first page.
    pub(in crate::api::grpc) page_token: Bytes,
}

impl TryFrom<pb::ScanRequest> for ScanRequest {
    type Error = Error;

    fn try_from(request: pb::ScanRequest) -> Result<Self> {
        let keyspace = KeyspaceName::try_from(request.keyspace)?;
        validate_bound("prefix", &request.prefix)?;
        validate_bound("start_after", &request.start_after)?;
        validate_bound("start", &request.start)?;
        validate_bound("end", &request.end)?;
        if request.page && !(1..=MAX_SCAN_PAGE).contains(&request.limit) {
            return Err(Error::Invalid(format!(
                "the limit is {}; with `page` it is the size of a page: choose 1 to \
                 {MAX_SCAN_PAGE} keys",
                request.limit
            )));
        }
        if !request.page && !request.page_token.is_empty() {
            return Err(Error::Invalid(
                "a page_token requires `page`; set it, as in the first request".into(),
            ));
        }
        let scan = Scan {
            keyspace,
            // All pages read the same revision as the first.
            consistency: if request.page_token.is_empty() {
                consistency(request.read)?
            } else {
                Consistency::LOCAL
            },
            prefix: request.prefix,
            start: request.start,
            end: request.end,
            start_after: request.start_after,
            reverse: request.reverse,
            limit: (request.limit != 0).then_some(request.limit),
            keys_only: request.keys_only,
            elements: request.elements,
            partitions: None,
        };
        Ok(Self { scan, page: request.page, page_token: request.page_token })
    }
}

/// Checks a prefix or a bound. Unlike a key it may be empty.
pub(in crate::api::grpc) fn validate_bound(name: &str, bound: &[u8]) -> Result<()> {
    if bound.len() <= MAX_KEY_BYTES {
        return Ok(());
    }
    Err(Error::Invalid(format!(
        "{name} has {} bytes, and the limit for keys is {MAX_KEY_BYTES}; shorten it",
        bound.len()
    )))
}

/// The response to a Get. The remaining TTL counts from `ttl_clock`.
pub(in crate::api::grpc) fn get_response(
    header: Option<pb::ResponseHeader>,
    found: Option<Versioned>,
    ttl_clock: UnixMillis,
) -> Result<pb::GetResponse> {
    Ok(match found {
        Some(found) => {
            let (value, hash) = value_or_hash(found.value, found.value_type)?;
            pb::GetResponse {
                header,
                found: true,
                ttl_ms: ttl_ms(found.deadline, ttl_clock),
                value,
                version: found.version,
                hash,
                fill_token: 0,
            }
        }
        None => pb::GetResponse { header, ..pb::GetResponse::default() },
    })
}

/// The fields of a response that hold the value. For the client, one of them stays empty.
pub(in crate::api::grpc) fn value_or_hash(
    value: PagedBytes,
    value_type: ValueType,
) -> Result<(Bytes, Option<pb::Hash>)> {
    match value_type {
        ValueType::String => return Ok(fields_of_string(value)),
        ValueType::Hash => {}
        // Only the key was wanted.
        _ if value.is_empty() => return Ok((Bytes::new(), None)),
        ValueType::LargeHash => return Err(Rejection::HashTooLarge.into()),
        ValueType::Set | ValueType::SortedSet | ValueType::List | ValueType::Stream => {
            return Err(Rejection::WrongType.into());
        }
    }
    let value = value.into_bytes();
    let field = |Field { name, value: text, .. }: Field<'_>| pb::HashField {
        name: value.slice_ref(name),
        value: value.slice_ref(text),
    };
    Ok((Bytes::new(), Some(pb::Hash { fields: Fields::new(&value).map(field).collect() })))
}

/// The remaining TTL of an existing key: at least 1 ms, because a key without time left would have
/// expired.
pub(in crate::api::grpc) fn ttl_ms(deadline: Option<UnixMillis>, clock: UnixMillis) -> Option<i64> {
    deadline.map(|deadline| deadline.0.saturating_sub(clock.0).max(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_remaining_ttl_is_positive_and_does_not_overflow() {
        let left = |deadline, clock| ttl_ms(Some(UnixMillis(deadline)), UnixMillis(clock));
        assert_eq!(ttl_ms(None, UnixMillis(5)), None);
        assert_eq!(
            (left(15, 5), left(6, 5), left(5, 5), left(1, 5)),
            (Some(10), Some(1), Some(1), Some(1))
        );
        assert_eq!(left(i64::MAX, i64::MIN), Some(i64::MAX));
    }
}
