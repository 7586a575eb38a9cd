//! The outcomes of operations as types, so that callers need not match on [`Outcome`].
//!
//! A caller names the type that its operation returns. Only this module handles an outcome of
//! another kind.

use bytes::Bytes;

use super::response::{accepted, wrong_outcome};
use crate::{
    error::Result,
    state::{Applied, CollectionResult, Outcome, SessionId, Versioned},
    time::UnixMillis,
};

/// What one kind of operation returns.
pub trait TypedOutcome: Sized {
    /// `None` if the outcome is that of another operation, or a rejection.
    fn from_outcome(outcome: Outcome) -> Option<Self>;
}

/// Unpacks an outcome that is known to be no rejection.
///
/// # Errors
/// If the outcome is of another kind.
pub fn typed<T: TypedOutcome>(outcome: Outcome) -> Result<T> {
    typed_in(None, outcome)
}

/// The same for the outcome of a write that was part of `session`.
///
/// # Errors
/// If the outcome is of another kind. A session keeps the outcome of another operation if its
/// client has used a sequence number twice.
pub fn typed_in<T: TypedOutcome>(session: Option<SessionId>, outcome: Outcome) -> Result<T> {
    T::from_outcome(outcome).ok_or_else(|| wrong_outcome(session))
}

/// The result of a write that the state has accepted.
#[derive(Debug)]
pub struct Accepted<T> {
    /// The revision after the write.
    pub revision: u64,
    /// The replicated clock at that point.
    pub clock: UnixMillis,
    /// The result.
    pub outcome: T,
}

impl<T: TypedOutcome> Accepted<T> {
    /// Unpacks the result of a write, which was part of `session`.
    ///
    /// # Errors
    /// If the state has rejected the write, and as [`typed_in`].
    pub fn of(applied: Applied, session: Option<SessionId>) -> Result<Self> {
        let Applied { revision, clock, outcome } = accepted(applied)?;
        Ok(Self { revision, clock, outcome: typed_in(session, outcome)? })
    }
}

macro_rules! typed_outcomes {
    ($(
        $(#[$doc:meta])+
        $name:ident = $variant:ident { $($(#[$field_doc:meta])+ $field:ident: $type:ty,)+ }
    )+) => {$(
        $(#[$doc])+
        #[derive(Debug)]
        pub struct $name { $($(#[$field_doc])+ pub $field: $type,)+ }

        impl TypedOutcome for $name {
            fn from_outcome(outcome: Outcome) -> Option<Self> {
                let Outcome::$variant { $($field),+ } = outcome else { return None };
                Some(Self { $($field),+ })
            }
        }
    )+};
}

typed_outcomes! {
    /// The outcome of a Set.
    SetOutcome = Set {
        /// The key's new version.
        version: u64,
        /// The previous value, if requested.
        previous: Option<Versioned>,
    }

    /// The outcome of a Delete.
    DeleteOutcome = Deleted {
        /// Whether the key existed.
        existed: bool,
        /// The previous value, if requested.
        previous: Option<Versioned>,
    }

    /// The outcome of an Increment.
    IncrementOutcome = Incremented {
        /// The new number.
        value: i64,
        /// The key's new version.
        version: u64,
    }

    /// The outcome of a Touch.
    TouchOutcome = Touched {
        /// Whether the key existed.
        existed: bool,
        /// The new deadline; `None` if the key does not expire.
        deadline: Option<UnixMillis>,
        /// The value, if requested.
        value: Option<Versioned>,
    }

    /// The outcome of an edit of a hash.
    HashOutcome = HashEdited {
        /// The number of new or deleted fields; for an increment, the sum.
        result: i64,
    }

    /// The outcome of an operation that takes or renews a lock or a fill lease.
    LeaseOutcome = Claimed {
        /// The fencing token.
        token: u64,
        /// Whether the caller holds the lease, and does not only wait for it.
        held: bool,
    }

    /// The outcome of a transaction in the log.
    CommitOutcome = Txn {
        /// Whether all comparisons held.
        succeeded: bool,
        /// One for each operation of the branch that ran.
        results: Vec<Outcome>,
    }

    /// The outcome of one slice of a deletion by prefix.
    SliceOutcome = SliceDeleted {
        /// How many keys the slice has deleted.
        deleted: u64,
        /// The key after which the next slice begins; `None` after the last slice.
        next: Option<Bytes>,
        /// The `up_to` of the next slice.
        up_to: u64,
    }

    /// The outcome of opening a session.
    SessionOutcome = SessionOpened {
        /// The session's id.
        session: u64,
    }
}

/// The outcome of a Get: the value, if the key exists.
#[derive(Debug)]
pub struct GetOutcome(pub Option<Versioned>);

impl TypedOutcome for GetOutcome {
    fn from_outcome(outcome: Outcome) -> Option<Self> {
        if let Outcome::Got(found) = outcome { Some(Self(found)) } else { None }
    }
}

impl TypedOutcome for CollectionResult {
    fn from_outcome(outcome: Outcome) -> Option<Self> {
        if let Outcome::Collection(result) = outcome { Some(result) } else { None }
    }
}

/// The outcome of an operation on the elements of any collection, which may be a hash.
#[derive(Debug)]
pub enum ElementsOutcome {
    /// Of a read of any collection, or of a write of one that is no hash.
    Collection(CollectionResult),
    /// Of an edit of a hash.
    Hash(HashOutcome),
}

impl TypedOutcome for ElementsOutcome {
    fn from_outcome(outcome: Outcome) -> Option<Self> {
        match outcome {
            Outcome::Collection(result) => Some(Self::Collection(result)),
            other => HashOutcome::from_outcome(other).map(Self::Hash),
        }
    }
}

/// The outcome of any operation on one key, for callers that mix them.
#[derive(Debug)]
pub enum KeyOutcome {
    /// Of a Get.
    Get(Option<Versioned>),
    /// Of a Set.
    Set(SetOutcome),
    /// Of a Delete.
    Delete(DeleteOutcome),
    /// Of an Increment.
    Increment(IncrementOutcome),
    /// Of a Touch.
    Touch(TouchOutcome),
    /// Of an operation on elements.
    Elements(ElementsOutcome),
}

impl TypedOutcome for KeyOutcome {
    fn from_outcome(outcome: Outcome) -> Option<Self> {
        match outcome {
            Outcome::Got(found) => Some(Self::Get(found)),
            Outcome::Set { .. } => TypedOutcome::from_outcome(outcome).map(Self::Set),
            Outcome::Deleted { .. } => TypedOutcome::from_outcome(outcome).map(Self::Delete),
            Outcome::Incremented { .. } => TypedOutcome::from_outcome(outcome).map(Self::Increment),
            Outcome::Touched { .. } => TypedOutcome::from_outcome(outcome).map(Self::Touch),
            other => TypedOutcome::from_outcome(other).map(Self::Elements),
        }
    }
}
