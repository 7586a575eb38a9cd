//! Finds the key that decides to which shard's leader a request goes, and all that it writes.
//!
//! In a spread keyspace, all keys of an atomic request are in one hash slot, so any one key will
//! do.

use bytes::Bytes;

use super::pool::Prefer;
use crate::proto::v1::{self as pb, batch_operation::Operation};

/// A request on data.
pub(super) trait Keyed {
    /// One of its keys; `None` if they may belong to several shards.
    fn key(&self) -> Option<&Bytes>;

    /// The keys that it may write, or the name of its lock.
    fn keys(&self) -> Vec<Bytes> {
        self.key().into_iter().cloned().collect()
    }

    /// The preference for the leader of the shard that owns the request's keys.
    fn leader(&self) -> Prefer {
        self.key().map_or(Prefer::Leader, |key| Prefer::owner_of(key))
    }
}

macro_rules! keyed {
    ($($request:ident.$field:ident),*) => {
        $(impl Keyed for pb::$request {
            fn key(&self) -> Option<&Bytes> {
                Some(&self.$field)
            }
        })*
    };
}

keyed!(
    GetRequest.key,
    SetRequest.key,
    DeleteRequest.key,
    IncrementRequest.key,
    TouchRequest.key,
    EditRequest.key,
    LookRequest.key,
    KeepFillRequest.key,
    LockRequest.name,
    UnlockRequest.name,
    KeepAliveRequest.name
);

impl Keyed for pb::TakeRequest {
    fn key(&self) -> Option<&Bytes> {
        Some(&self.key)
    }

    fn keys(&self) -> Vec<Bytes> {
        vec![self.key.clone(), self.to.clone()]
    }
}

impl Keyed for pb::MoveRequest {
    fn key(&self) -> Option<&Bytes> {
        Some(&self.from)
    }

    fn keys(&self) -> Vec<Bytes> {
        vec![self.from.clone(), self.to.clone()]
    }
}

fn written_keys(operation: &pb::BatchOperation) -> impl Iterator<Item = Bytes> {
    let (key, other) = match &operation.operation {
        None | Some(Operation::Get(_) | Operation::Look(_)) => (None, None),
        Some(Operation::Set(request)) => (request.key(), None),
        Some(Operation::Delete(request)) => (request.key(), None),
        Some(Operation::Increment(request)) => (request.key(), None),
        Some(Operation::Touch(request)) => (request.key(), None),
        Some(Operation::Edit(request)) => (request.key(), None),
        Some(Operation::Take(request)) => (request.key(), Some(&request.to)),
        Some(Operation::Move(request)) => (request.key(), Some(&request.to)),
    };
    key.into_iter().chain(other).cloned()
}

/// Any node splits a batch by shard.
impl Keyed for pb::BatchRequest {
    fn key(&self) -> Option<&Bytes> {
        None
    }

    fn keys(&self) -> Vec<Bytes> {
        self.operations.iter().flat_map(written_keys).collect()
    }
}

impl Keyed for pb::TxnRequest {
    fn key(&self) -> Option<&Bytes> {
        let of_operation =
            || match self.then.first().or(self.otherwise.first())?.operation.as_ref()? {
                Operation::Get(request) => request.key(),
                Operation::Set(request) => request.key(),
                Operation::Delete(request) => request.key(),
                Operation::Increment(request) => request.key(),
                Operation::Touch(request) => request.key(),
                Operation::Edit(request) => request.key(),
                Operation::Take(request) => request.key(),
                Operation::Look(request) => request.key(),
                Operation::Move(request) => request.key(),
            };
        self.compares.first().map(|compare| &compare.key).or_else(of_operation)
    }

    fn keys(&self) -> Vec<Bytes> {
        self.then.iter().chain(&self.otherwise).flat_map(written_keys).collect()
    }
}
