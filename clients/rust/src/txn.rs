//! Transactions: compares, and the operations for either result.

use bytes::Bytes;

use super::{
    BatchOutcome, ClientError, Consistency, Header, Operation, Relation,
    ops::Access,
    types::{Expected, batch_operation},
};
use crate::proto::v1::{self as pb, compare::Test};

/// A condition on one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Compare {
    key: Bytes,
    test: Test,
    relation: pb::Relation,
}

impl Compare {
    /// Holds if the key exists.
    pub fn exists(key: impl Into<Bytes>) -> Self {
        Self::new(key, Test::Exists(true), pb::Relation::Unspecified)
    }

    /// Holds if the key does not exist.
    pub fn absent(key: impl Into<Bytes>) -> Self {
        Self::new(key, Test::Exists(false), pb::Relation::Unspecified)
    }

    /// Compares the key's version. A missing key has version 0.
    pub fn version(key: impl Into<Bytes>, relation: Relation, version: u64) -> Self {
        Self::new(key, Test::Version(version), relation.into())
    }

    /// Compares the key's value. This never holds for a missing key, not even with
    /// [`Relation::NotEqual`].
    pub fn value(key: impl Into<Bytes>, relation: Relation, value: impl Into<Bytes>) -> Self {
        Self::new(key, Test::Value(value.into()), relation.into())
    }

    /// Holds if this token holds the lock. See [`Client::lock`](super::Client::lock).
    pub fn locked(name: impl Into<Bytes>, token: u64) -> Self {
        Self::new(name, Test::LockToken(token), pb::Relation::Unspecified)
    }

    fn new(key: impl Into<Bytes>, test: Test, relation: pb::Relation) -> Self {
        Self { key: key.into(), test, relation }
    }
}

/// A transaction: one list of operations runs if all compares hold, the other list if not.
///
/// It is atomic and has one revision. If an operation is rejected, nothing is applied.
///
/// ```
/// use larder_client::{Compare, Operation, Txn};
///
/// let txn = Txn::new()
///     .when(Compare::absent("lock"))
///     .then(Operation::set("lock", "me"))
///     .otherwise(Operation::get("lock"));
/// # let _ = txn;
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[must_use]
pub struct Txn {
    compares: Vec<Compare>,
    then: Vec<Operation>,
    otherwise: Vec<Operation>,
}

impl Txn {
    /// An empty transaction. Without compares, the `then` operations run.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a compare. At most 10,000.
    pub fn when(mut self, compare: Compare) -> Self {
        self.compares.push(compare);
        self
    }

    /// Adds an operation that runs if all compares hold. At most 10,000, and 4 MiB of keys and
    /// values in the whole transaction.
    pub fn then(mut self, operation: Operation) -> Self {
        self.then.push(operation);
        self
    }

    /// Adds an operation that runs if a compare does not hold. The same limits apply.
    pub fn otherwise(mut self, operation: Operation) -> Self {
        self.otherwise.push(operation);
        self
    }

    /// The compares.
    pub fn compares(&self) -> &[Compare] {
        &self.compares
    }

    /// The operations that run if the compares hold (`true`) or do not (`false`).
    pub fn branch(&self, succeeded: bool) -> &[Operation] {
        if succeeded { &self.then } else { &self.otherwise }
    }
}

/// The result of a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TxnResult {
    /// The revision and node of the answer.
    pub header: Header,
    /// Whether the compares held, which decides the operations that ran.
    pub succeeded: bool,
    /// One outcome for each of those operations, in order.
    pub results: Vec<BatchOutcome>,
}

impl Txn {
    /// What the transaction does with the data.
    pub(super) fn access(&self) -> Access {
        if self.then.iter().chain(&self.otherwise).any(Operation::is_write) {
            Access::Write
        } else {
            Access::Read(Consistency::Linearizable)
        }
    }

    /// What is needed to read the answer.
    pub(super) fn expected(&self) -> ExpectedBranch {
        ExpectedBranch([Expected::of(&self.otherwise), Expected::of(&self.then)])
    }

    /// Converts to the wire format.
    ///
    /// # Errors
    /// If an operation is invalid.
    pub(super) fn request(self, keyspace: &str) -> Result<pb::TxnRequest, ClientError> {
        // The operations use the transaction's keyspace.
        let branch = |operations: Vec<Operation>| {
            operations
                .into_iter()
                .map(|one| batch_operation("", one))
                .collect::<Result<Vec<_>, _>>()
        };
        Ok(pb::TxnRequest {
            keyspace: keyspace.to_owned(),
            compares: self.compares.into_iter().map(pb::Compare::from).collect(),
            then: branch(self.then)?,
            otherwise: branch(self.otherwise)?,
            session: None,
        })
    }
}

/// The expected results of the `otherwise` and the `then` branch.
pub(super) struct ExpectedBranch([Expected; 2]);

impl ExpectedBranch {
    /// Converts the answer.
    ///
    /// # Errors
    /// If the answer does not match the transaction.
    pub(super) fn read(self, answer: pb::TxnResponse) -> Result<TxnResult, ClientError> {
        let (header, succeeded) = (Header::from(answer.header), answer.succeeded);
        let results = self.0[usize::from(succeeded)].read(answer.results, &header)?;
        let results = results.into_iter().collect::<Result<_, _>>()?;
        Ok(TxnResult { header, succeeded, results })
    }
}

impl From<Relation> for pb::Relation {
    fn from(relation: Relation) -> Self {
        match relation {
            Relation::Equal => Self::Equal,
            Relation::NotEqual => Self::NotEqual,
            Relation::Less => Self::Less,
            Relation::Greater => Self::Greater,
        }
    }
}

impl From<Compare> for pb::Compare {
    fn from(Compare { key, test, relation }: Compare) -> Self {
        Self { key, test: Some(test), relation: relation.into() }
    }
}
