//! Queries whose type names their response, so that callers need not match on [`Found`].

use bytes::Bytes;

use super::{Cache, Consistency, Ctx, wrong_answer};
use crate::{
    error::Result,
    state::{
        Answer, Found, KeyspaceInfo, Lease, LeaseKind, LimitsInfo, PartitionSet, Query,
        SessionInfo, Versioned, View,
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
