//! Transactions.

use super::{
    Convert,
    batch::{batch_operation, operation_result},
    check_unset, prefixed, session,
};
use crate::{
    error::{Error, Result},
    proto::v1 as pb,
    service::{
        KeyspaceName, Write,
        outcomes::{CommitOutcome, typed_in},
    },
    state::{
        Command, Compare, Operation, Relation, SessionId, Test, Txn, TxnOperation, validate_key,
        validate_value,
    },
    time::UnixMillis,
};

impl Convert for pb::TxnRequest {
    type Request = Write;

    fn convert(self) -> Result<Write> {
        let keyspace = KeyspaceName::try_from(self.keyspace)?;
        let session = session(self.session)?;
        let compares = self.compares.into_iter().enumerate().map(|(i, compare)| {
            self::compare(compare).map_err(|error| {
                prefixed(error, &format!("compare {i} of the transaction (counted from 0): "))
            })
        });
        let operation = Operation::Txn(Txn {
            compares: compares.collect::<Result<_>>()?,
            then: branch("then", self.then)?,
            otherwise: branch("otherwise", self.otherwise)?,
            ..Txn::default()
        });
        // Checks the number of operations and their total size.
        let command = Command { session, ..Command::new(operation) };
        command.validate()?;
        Ok(Write { keyspace, session, operation: command.operation })
    }
}

fn compare(compare: pb::Compare) -> Result<Compare> {
    use pb::compare::Test as Wire;
    validate_key(&compare.key)?;
    let relation = match pb::Relation::try_from(compare.relation) {
        Ok(pb::Relation::Unspecified | pb::Relation::Equal) => Relation::Equal,
        Ok(pb::Relation::NotEqual) => Relation::NotEqual,
        Ok(pb::Relation::Less) => Relation::Less,
        Ok(pb::Relation::Greater) => Relation::Greater,
        Err(_) => {
            return Err(Error::Invalid(format!(
                "unknown relation {}; choose EQUAL, NOT_EQUAL, LESS or GREATER",
                compare.relation
            )));
        }
    };
    let test = match compare.test {
        Some(Wire::Exists(exists)) if compare.relation() == pb::Relation::Unspecified => {
            Test::Exists(exists)
        }
        Some(Wire::LockToken(token)) if compare.relation() == pb::Relation::Unspecified => {
            Test::Locked(token)
        }
        Some(Wire::Exists(_) | Wire::LockToken(_)) => {
            return Err(Error::Invalid(
                "`relation` cannot be combined with `exists` and `lock_token`; omit it".into(),
            ));
        }
        Some(Wire::Version(version)) => Test::Version(relation, version),
        Some(Wire::Value(value)) => {
            validate_value(&value)?;
            Test::Value(relation, value)
        }
        None => {
            return Err(Error::Invalid(
                "it has no test; set one of exists, version, value, lock_token".into(),
            ));
        }
    };
    Ok(Compare { key: compare.key, test })
}

fn branch(branch: &str, operations: Vec<pb::BatchOperation>) -> Result<Vec<TxnOperation>> {
    let operations = operations.into_iter().enumerate().map(|(i, operation)| {
        check_unset(names_keyspace(&operation), "keyspace", "transaction")
            .and_then(|()| batch_operation(operation, "transaction"))
            .map(|(_, operation)| operation)
            .map_err(|error| {
                prefixed(error, &format!("operation {i} of `{branch}` (counted from 0): "))
            })
    });
    operations.collect()
}

fn names_keyspace(operation: &pb::BatchOperation) -> bool {
    use pb::batch_operation::Operation as Wire;
    let keyspace = match &operation.operation {
        Some(Wire::Get(request)) => &request.keyspace,
        Some(Wire::Set(request)) => &request.keyspace,
        Some(Wire::Delete(request)) => &request.keyspace,
        Some(Wire::Increment(request)) => &request.keyspace,
        Some(Wire::Touch(request)) => &request.keyspace,
        Some(Wire::Edit(request)) => &request.keyspace,
        Some(Wire::Take(request)) => &request.keyspace,
        Some(Wire::Look(request)) => &request.keyspace,
        Some(Wire::Move(request)) => &request.keyspace,
        None => return false,
    };
    !keyspace.is_empty()
}

/// The response to a Txn, which was part of `session`. Remaining TTLs count from `clock`.
pub(in crate::api::grpc) fn txn_response(
    header: Option<pb::ResponseHeader>,
    CommitOutcome { succeeded, results }: CommitOutcome,
    session: Option<SessionId>,
    clock: UnixMillis,
) -> Result<pb::TxnResponse> {
    let results = results.into_iter().map(|outcome| {
        let result = operation_result(typed_in(session, outcome)?, clock)?;
        Ok(pb::BatchResult { result: Some(result) })
    });
    Ok(pb::TxnResponse { header, succeeded, results: results.collect::<Result<_>>()? })
}
