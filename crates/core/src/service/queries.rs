//! Queries whose type names their response, so that callers need not match on [`Found`].

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;

use super::{Cache, Consistency, Ctx, wrong_answer};
use crate::{
    error::{Error, Result},
    state::{
        AllLeases, Answer, Elements, Found, KeyChange, KeyspaceInfo, Lease, LeaseKind, LimitsInfo,
        PartitionSet, Position, Query, SessionInfo, Versioned, View, WatchedRange,
    },
    time::UnixMillis,
};

/// A [`Query`] with only one kind of result.
pub trait TypedQuery {
    /// The result.
    type Response;

    /// The query for the state.
    fn into_query(self) -> Query;

    /// `None` if the result is that of another query.
    fn response(found: Found) -> Option<Self::Response>;
}

/// The [`Answer`] to a [`TypedQuery`].
#[derive(Debug)]
pub struct TypedAnswer<T> {
    /// The state's revision.
    pub revision: u64,
    /// The replicated clock.
    pub clock: UnixMillis,
    /// The result.
    pub found: T,
}

/// Unpacks the answer to a query of the type `Q`.
pub(super) fn typed<Q: TypedQuery>(answer: Answer) -> Result<TypedAnswer<Q::Response>> {
    let Answer { revision, clock, found } = answer;
    Ok(TypedAnswer { revision, clock, found: Q::response(found).ok_or_else(wrong_answer)? })
}

/// As [`Cache::read`].
pub(super) async fn ask<Q: TypedQuery>(
    cache: &dyn Cache,
    query: Q,
    consistency: Consistency,
    ctx: Ctx,
) -> Result<TypedAnswer<Q::Response>> {
    typed::<Q>(cache.read(query.into_query(), consistency, ctx).await?)
}

macro_rules! typed_queries {
    ($(
        $(#[$doc:meta])+
        $name:ident $({ $($(#[$field_doc:meta])+ $field:ident: $type:ty,)+ })?
            = $query:ident -> $response:ty, $found:pat => $value:expr;
    )+) => {$(
        $(#[$doc])+
        #[derive(Debug)]
        pub struct $name { $($($(#[$field_doc])+ pub $field: $type,)+)? }

        impl TypedQuery for $name {
            type Response = $response;

            fn into_query(self) -> Query {
                Query::$query $({ $($field: self.$field),+ })?
            }

            fn response(found: Found) -> Option<$response> {
                if let $found = found { Some($value) } else { None }
            }
        }
    )+};
}

typed_queries! {
    /// All keyspaces, sorted by name.
    ListKeyspaces = Keyspaces -> Vec<KeyspaceInfo>, Found::Keyspaces(all) => all;

    /// The memory limits.
    GetLimits = Limits -> LimitsInfo, Found::Limits(limits) => limits;

    /// All sessions, sorted by id.
    ListSessions = Sessions -> Vec<SessionInfo>, Found::Sessions(all) => all;

    /// All locks and fill leases.
    ListLeases = Claims -> AllLeases, Found::Claims(all) => all;

    /// The values of some keys.
    GetValues {
        /// The keyspace's id.
        keyspace: u32,
        /// The keys, which may repeat.
        keys: Vec<Bytes>,
    } = Get -> Values, Found::Values { values, elements, .. } => Values { values, elements };

    /// Frozen views of all keyspaces at the same moment, for a backup.
    FreezeAll = Everything -> (Vec<(KeyspaceInfo, View)>, LimitsInfo),
        Found::Everything(all, limits) => (all, limits);

    /// A frozen view of some partitions, or of a whole keyspace that is not spread.
    FreezePartitions {
        /// The keyspace's id.
        keyspace: u32,
        /// `None` for all that the shard serves.
        partitions: Option<PartitionSet>,
    } = Partitions -> Box<View>, Found::View(view) => view;

    /// Who holds a lock or may fill a key, and the value of the key with that name.
    GetLease {
        /// The keyspace's id.
        keyspace: u32,
        /// A lock, or the right to fill a key.
        kind: LeaseKind,
        /// The lock's name, or the key.
        name: Bytes,
    } = Claim -> (Option<Lease>, Option<Versioned>),
        Found::Claim { claim, value } => (claim, value);
}

/// The response to [`GetValues`].
#[derive(Debug)]
pub struct Values {
    /// One for each key, in the order of the query; `None` if the key does not exist.
    pub values: Vec<Option<Versioned>>,
    /// The elements of the collections among them, by the index of their key.
    pub elements: BTreeMap<usize, Elements>,
}

/// A frozen view for a scan.
#[derive(Debug)]
pub enum FreezeForScan {
    /// All keys of the keyspace with this id.
    Keyspace(u32),
    /// Only some partitions.
    Partitions(FreezePartitions),
}

impl TypedQuery for FreezeForScan {
    type Response = Box<View>;

    fn into_query(self) -> Query {
        match self {
            Self::Keyspace(keyspace) => Query::Scan { keyspace },
            Self::Partitions(partitions) => partitions.into_query(),
        }
    }

    fn response(found: Found) -> Option<Box<View>> {
        FreezePartitions::response(found)
    }
}

/// The next changes of some keys.
#[derive(Debug)]
pub struct GetChanges {
    /// The keys.
    pub ranges: Arc<[WatchedRange]>,
    /// The position after which the changes begin.
    pub after: Position,
}

/// The response to [`GetChanges`].
#[derive(Debug)]
pub struct ChangePage {
    /// The changes, in order.
    pub changes: Vec<KeyChange>,
    /// The fields of large hashes, by the index of their change.
    pub hashes: BTreeMap<usize, Elements>,
    /// The position after the changes.
    pub position: Position,
    /// Whether the state has further changes.
    pub more: bool,
}

impl TypedQuery for GetChanges {
    /// [`Error::Compacted`] if the state no longer keeps the changes.
    type Response = Result<ChangePage>;

    fn into_query(self) -> Query {
        Query::Changes { ranges: self.ranges, after: Some(self.after) }
    }

    fn response(found: Found) -> Option<Self::Response> {
        match found {
            Found::Changes { changes, hashes, position, more } => {
                Some(Ok(ChangePage { changes, hashes, position, more }))
            }
            Found::Compacted { oldest } => Some(Err(Error::Compacted { oldest })),
            _ => None,
        }
    }
}
