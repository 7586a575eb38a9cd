//! Checked requests, as each protocol passes them to the [`Frontend`](super::Frontend).
//!
//! A keyspace is still a name here. Only the state knows its number.

use bytes::Bytes;

use super::{AtomicRead, Consistency};
use crate::{
    error::{Error, Result},
    state::{
        CollectionQuery, CollectionResult, DEFAULT_KEYSPACE_NAME, Fields, Operation, Outcome,
        Score, SessionId, TxnOperation, ValueType, Versioned, validate_keyspace_name,
    },
};

/// The name of a keyspace.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct KeyspaceName(Option<String>);

impl KeyspaceName {
    /// The name, or `None` for "default", whose number is always 0.
    pub fn other(&self) -> Option<&str> {
        self.0.as_deref()
    }
}

impl TryFrom<String> for KeyspaceName {
    type Error = Error;

    /// Checks a name. An empty one means "default".
    fn try_from(name: String) -> Result<Self> {
        if name.is_empty() || name == DEFAULT_KEYSPACE_NAME {
            return Ok(Self(None));
        }
        validate_keyspace_name(&name)?;
        Ok(Self(Some(name)))
    }
}

/// Where some keys are read, and how fresh they must be.
#[derive(Clone, Copy)]
pub(crate) struct ReadScope<'a> {
    pub(crate) keyspace: &'a KeyspaceName,
    pub(crate) consistency: Consistency,
}

/// A read of one key.
#[derive(Debug)]
pub struct Read {
    /// The keyspace.
    pub keyspace: KeyspaceName,
    /// The key.
    pub key: Bytes,
    /// Which of its elements to read; `None` for the value.
    pub look: Option<CollectionQuery>,
    /// How much of the value the caller needs.
    pub part: ValuePart,
    /// How fresh the answer must be.
    pub consistency: Consistency,
}

/// A read of one or more keys at one state.
#[derive(Debug)]
pub struct ReadKeys {
    /// The keyspace.
    pub keyspace: KeyspaceName,
    /// The keys, and what to read of each.
    pub read: AtomicRead,
    /// How fresh the answer must be.
    pub consistency: Consistency,
}

/// How much of a value a caller needs, so that another shard need not send the rest. This is only a
/// hint: the caller may still get the whole value.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ValuePart {
    /// All of it.
    #[default]
    Whole,
    /// Only its type, its version and its deadline.
    Nothing,
    /// These bytes of a string. The outcome is then [`Outcome::Collection`], with the string's
    /// length as its number, and the bytes as its element.
    Bytes {
        /// The first one.
        start: u32,
        /// The one after the last.
        end: u32,
    },
}

impl ValuePart {
    /// The most bytes that [`Self::of`] copies, if they are in several pages of a string.
    pub(crate) fn copied_bytes(self, found: Option<&Versioned>) -> usize {
        let Self::Bytes { start, end } = self else { return 0 };
        found.map_or(0, |found| found.value.len().min(end as usize).saturating_sub(start as usize))
    }

    /// The outcome of a read that has found this.
    pub fn of(self, found: Option<Versioned>) -> Outcome {
        match (self, found) {
            (Self::Bytes { start, end }, Some(found)) if found.value_type == ValueType::String => {
                let length = found.value.len();
                let part = found.value.slice(start as usize..end as usize).into_bytes();
                let elements = vec![(part, Score::default())];
                Outcome::Collection(CollectionResult {
                    numbers: vec![Some(length as i64)],
                    elements,
                })
            }
            (Self::Whole, found) => Outcome::Got(found),
            (_, found) => Outcome::Got(found.map(head)),
        }
    }
}

/// What was found, without its value. A collection keeps its summary, which has its type.
pub(crate) fn head(found: Versioned) -> Versioned {
    let value = if found.value_type.has_elements() { found.value } else { Default::default() };
    Versioned { value, ..found }
}

/// A write.
#[derive(Debug)]
pub struct Write {
    /// The keyspace.
    pub keyspace: KeyspaceName,
    /// The write's number in its session, if it belongs to one.
    pub session: Option<SessionId>,
    /// The operation.
    pub operation: Operation,
}

/// One request of a batch or a pipeline.
#[derive(Debug)]
pub enum Request {
    /// Read.
    Read(ReadKeys),
    /// Write.
    Write(Write),
}

impl Request {
    /// The request for an operation that belongs to no transaction and no session.
    pub fn new(
        keyspace: KeyspaceName,
        operation: TxnOperation,
        part: ValuePart,
        consistency: Consistency,
    ) -> Self {
        let (key, look) = match operation {
            TxnOperation::Get(key) => (key, None),
            TxnOperation::Query(key, look) => (key, Some(look)),
            TxnOperation::Write(operation) => {
                return Self::Write(Write { keyspace, session: None, operation });
            }
        };
        Self::read(Read { keyspace, key, look, part, consistency })
    }

    /// The request to read one key.
    pub fn read(Read { keyspace, key, look, part, consistency }: Read) -> Self {
        Self::Read(ReadKeys { keyspace, read: (key, look, part).into(), consistency })
    }
}

/// A number that no keyspace ever gets: they are assigned from 0 up and never reused.
pub(crate) const NO_KEYSPACE: u32 = u32::MAX;
/// The name of the first of the [`Fields`] of an encoded transaction, if transactions like it have
/// taken long.
pub const EXPENSIVE: &[u8] = b"x";

/// Whether an encoded transaction is marked as [`EXPENSIVE`].
pub fn is_expensive(message: &[u8]) -> bool {
    Fields::new(message).next().is_some_and(|first| first.name == EXPENSIVE)
}
