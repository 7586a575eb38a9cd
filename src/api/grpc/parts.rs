//! Limits the parts of a request before it is decoded. See [`crate::proto::parts::has_more_parts`].

use bytes::Buf;
use prost::Name;

use super::errors;
use crate::{
    error::{Error, Result},
    proto::parts::has_more_parts,
};

/// The most parts of a request: enough for the largest transaction, whose operations have up to
/// three parts each, and for 6 hashes with as many fields as possible.
pub(super) const MAX_PARTS: usize = 70_000;

/// Decodes a message that does not have too many parts.
pub(super) fn decode<Q: Name + Default>(message: impl Buf) -> Result<Q> {
    if has_more_parts::<Q>(message.chunk(), MAX_PARTS) {
        return Err(Error::Invalid(format!(
            "the request has more than {MAX_PARTS} parts (operations, fields of hashes, and other \
             nested messages); split it"
        )));
    }
    Q::decode(message).map_err(|error| errors::unreadable(&error.to_string()))
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use crate::proto::v1::{self as pb, batch_operation::Operation};

    fn hash(fields: usize) -> pb::SetRequest {
        let hash = pb::Hash { fields: vec![pb::HashField::default(); fields] };
        pb::SetRequest { hash: Some(hash), ..Default::default() }
    }

    #[test]
    fn parts_are_counted_at_every_depth() {
        let set = |fields| pb::BatchOperation { operation: Some(Operation::Set(hash(fields))) };
        let batch = pb::BatchRequest { operations: vec![set(3), set(5)], ..Default::default() };
        let bytes = batch.encode_to_vec();
        // Each operation has itself, its `set` and its `hash`.
        let has_more = |most| has_more_parts::<pb::BatchRequest>(&bytes, most);
        assert_eq!([13, 14].map(has_more), [true, false]);
        assert_eq!(decode::<pb::BatchRequest>(&bytes[..]).unwrap(), batch);
    }

    #[test]
    fn a_request_with_too_many_parts_is_refused() {
        // One part is the hash.
        let most = hash(MAX_PARTS - 1);
        assert_eq!(decode::<pb::SetRequest>(&most.encode_to_vec()[..]).unwrap(), most);
        let refused = decode::<pb::SetRequest>(&hash(MAX_PARTS).encode_to_vec()[..]).unwrap_err();
        assert!(refused.to_string().contains("more than 70000 parts"), "{refused}");
    }

    #[test]
    fn an_unreadable_message_is_refused_by_its_error() {
        let mut cut = hash(MAX_PARTS - 1).encode_to_vec();
        cut.pop();
        let refused = decode::<pb::SetRequest>(&cut[..]).unwrap_err();
        assert!(refused.to_string().contains("cannot be read"), "{refused}");
    }
}
