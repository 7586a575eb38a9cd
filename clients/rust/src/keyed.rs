//! Finds the key that decides to which shard's leader a request goes.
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
    TakeRequest.key,
    LookRequest.key,
    MoveRequest.from,
    KeepFillRequest.key,
    LockRequest.name,
    UnlockRequest.name,
    KeepAliveRequest.name
);

/// Any node splits a batch by shard.
impl Keyed for pb::BatchRequest {
    fn key(&self) -> Option<&Bytes> {
        None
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
}
