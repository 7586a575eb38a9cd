//! Responses that are made only once they have their permit.
//!
//! A response shares the values of reads with the state (`pieces`). But a string that a write
//! returns has one field, so its pages must be joined, and a hash gets an object for each field.
//! Those copies must not wait for memory.

use prost::Message;

use crate::{
    error::Result,
    state::{Outcome, PAGE_BYTES, ValueType, Versioned},
};

/// The most bytes of a result besides its values, also if it is an error.
const RESULT_BYTES: usize = 256;

/// A response, or the way to make it.
pub(super) enum Lazy<A> {
    Ready(A),
    /// The response has at most so many bytes.
    Later(usize, Box<dyn FnOnce() -> A + Send>),
}

impl<A: 'static> Lazy<A> {
    /// `bytes` is the result of [`joined_bytes`] or [`hash_bytes`].
    pub(super) fn new(bytes: Option<usize>, make: impl FnOnce() -> A + Send + 'static) -> Self {
        match bytes {
            Some(bytes) => Self::Later(bytes, Box::new(make)),
            None => Self::Ready(make()),
        }
    }

    pub(super) fn map<B>(self, then: impl FnOnce(A) -> B + Send + 'static) -> Lazy<B> {
        match self {
            Self::Ready(answer) => Lazy::Ready(then(answer)),
            Self::Later(bytes, make) => Lazy::Later(bytes, Box::new(|| then(make()))),
        }
    }

    pub(super) fn make(self) -> A {
        match self {
            Self::Ready(answer) => answer,
            Self::Later(_, make) => make(),
        }
    }
}

/// The most bytes of the response with these outcomes, if making it joins the pages of a string.
pub(super) fn joined_bytes<'a>(all: impl Iterator<Item = &'a Outcome> + Clone) -> Option<usize> {
    let parts = all.flat_map(|outcome| match outcome {
        Outcome::Txn { results, .. } => &results[..],
        other => std::slice::from_ref(other),
    });
    let joins = |one: &Outcome| {
        matches!(one, Outcome::Set { .. } | Outcome::Deleted { .. } | Outcome::Touched { .. })
            && one.value_bytes() > PAGE_BYTES
    };
    parts.clone().any(joins).then(|| parts.map(|one| one.heap_bytes() + RESULT_BYTES).sum())
}

/// About the memory of the response with this value, if it is a large hash.
pub(super) fn hash_bytes(found: &Versioned) -> Option<usize> {
    /// The object of a field is several times as large as a usual field.
    const GROWTH: usize = 8;
    let is_large = found.value_type == ValueType::Hash && found.value.len() > PAGE_BYTES;
    is_large.then(|| GROWTH * found.value.len())
}

/// What a unary method returns: its response, or a [`Written`].
pub(super) trait Respond: Send + 'static {
    type Message: Message + 'static;

    fn into_lazy(self) -> Written<Self::Message>;
}

/// The response to a write.
pub(super) type Written<M> = Lazy<Result<M>>;

impl<M: Message + 'static> Respond for M {
    type Message = M;

    fn into_lazy(self) -> Written<M> {
        Lazy::Ready(Ok(self))
    }
}

impl<M: Message + 'static> Respond for Written<M> {
    type Message = M;

    fn into_lazy(self) -> Self {
        self
    }
}
