//! The operations on data. A [`Client`] returns their results. A [`Pipeline`] has the same methods,
//! and each returns a future for the result once the operation is sent.

use std::sync::Arc;

use bytes::Bytes;

use super::{
    BatchResult, Client, ClientError, Consistency, DeleteOptions, DeleteResult, DeletedMany,
    GetResult, Header, IncrementOptions, IncrementResult, Operation, Pipeline, Sent, SetOptions,
    SetResult, TouchResult, TtlChange, Txn, TxnResult,
    near::Written,
    pipeline::Piped,
    pool::Prefer,
    remote::{Channel, MAX_ANSWER_BYTES},
    retry::Kind,
    session::Write,
    types::{
        Expected, batch_operation, delete_request, increment_request, read_options, set_request,
        touch_request,
    },
};
use crate::proto::v1::{self as pb, cache_client::CacheClient};

/// The gRPC stub for a connection. Creating it is free.
pub(super) fn stub(channel: Channel) -> CacheClient<Channel> {
    CacheClient::new(channel).max_decoding_message_size(MAX_ANSWER_BYTES)
}

/// What a request does with the data.
#[derive(Debug, Clone, Copy)]
pub(super) enum Access {
    /// Only reads, with this consistency.
    Read(Consistency),
    /// May change something.
    Write,
    /// A batch with both reads and writes. A transaction with both counts as `Write`.
    Mixed,
}

impl Access {
    /// What a batch does.
    fn of(operations: &[Operation]) -> Self {
        match operations.iter().filter(|operation| operation.is_write()).count() {
            0 => Self::Read(Consistency::Linearizable),
            writes if writes == operations.len() => Self::Write,
            _ => Self::Mixed,
        }
    }

    pub(super) fn kind(self) -> Kind {
        match self {
            Self::Read(_) => Kind::Read,
            Self::Write | Self::Mixed => Kind::Write,
        }
    }
}

/// The type that a client's method returns.
macro_rules! result {
    ($result:ty) => {
        $result
    };
}

/// The type that a pipeline's method returns.
macro_rules! sent {
    ($result:ty) => { Sent<$result> };
}

/// Implements the operations for `$sender`, which has the methods `keyspace_name` and `send`.
/// `$returned` is one of the two macros above.
macro_rules! operations {
    ($sender:ident, $returned:ident) => {
        impl $sender {
            /// Reads a key (1 to 4,096 bytes). The result includes every write acknowledged before
            /// the call. A missing key is not an error.
            ///
            /// # Errors
            /// If no node can answer in time, or the key has an invalid length.
            pub async fn get(
                &self,
                key: impl Into<Bytes>,
            ) -> Result<$returned!(GetResult), ClientError> {
                self.get_with(key, Consistency::Linearizable).await
            }

            /// Reads a key with the given consistency.
            ///
            /// # Errors
            /// As [`Self::get`].
            pub async fn get_with(
                &self,
                key: impl Into<Bytes>,
                consistency: Consistency,
            ) -> Result<$returned!(GetResult), ClientError> {
                let request = pb::GetRequest {
                    key: key.into(),
                    keyspace: self.keyspace_name().to_string(),
                    read: read_options(consistency)?,
                    fill: None,
                };
                self.send(Access::Read(consistency), request, |answer| Ok(answer.into())).await
            }

            /// Sets a key (1 to 4,096 bytes) to a value, which may be empty and must be within the
            /// cluster's value limit. The result arrives once a majority has the write on disk.
            ///
            /// # Errors
            /// [`ClientError::OutcomeUnknown`] if the write may have been applied. Any other error
            /// means that it was not.
            pub async fn set(
                &self,
                key: impl Into<Bytes>,
                value: impl Into<Bytes>,
            ) -> Result<$returned!(SetResult), ClientError> {
                self.set_with(key, value, SetOptions::default()).await
            }

            /// Sets a key with a TTL, on a condition, or returning the previous value.
            ///
            /// # Errors
            /// As [`Self::set`], and [`ClientError::is_condition_failed`].
            pub async fn set_with(
                &self,
                key: impl Into<Bytes>,
                value: impl Into<Bytes>,
                options: SetOptions,
            ) -> Result<$returned!(SetResult), ClientError> {
                let keyspace = self.keyspace_name();
                let request = set_request(keyspace, key.into(), value.into(), options)?;
                self.send(Access::Write, request, |answer| Ok(answer.into())).await
            }

            /// Deletes a key. A missing key is not an error.
            ///
            /// # Errors
            /// As [`Self::set`].
            pub async fn delete(
                &self,
                key: impl Into<Bytes>,
            ) -> Result<$returned!(DeleteResult), ClientError> {
                self.delete_with(key, DeleteOptions::default()).await
            }

            /// Deletes a key on a condition, or returning the previous value.
            ///
            /// # Errors
            /// As [`Self::set`], and [`ClientError::is_condition_failed`].
            pub async fn delete_with(
                &self,
                key: impl Into<Bytes>,
                options: DeleteOptions,
            ) -> Result<$returned!(DeleteResult), ClientError> {
                let request = delete_request(self.keyspace_name(), key.into(), options)?;
                self.send(Access::Write, request, |answer| Ok(answer.into())).await
            }

            /// Adds to a number stored as decimal text. A missing key counts as 0.
            ///
            /// # Errors
            /// As [`Self::set`], and [`ClientError::is_not_a_number`],
            /// [`ClientError::is_out_of_range`].
            pub async fn increment(
                &self,
                key: impl Into<Bytes>,
                delta: i64,
            ) -> Result<$returned!(IncrementResult), ClientError> {
                self.increment_with(key, delta, IncrementOptions::default()).await
            }

            /// Adds to a number. The options give the initial value and the TTL of a missing key.
            ///
            /// # Errors
            /// As [`Self::increment`].
            pub async fn increment_with(
                &self,
                key: impl Into<Bytes>,
                delta: i64,
                options: IncrementOptions,
            ) -> Result<$returned!(IncrementResult), ClientError> {
                let request = increment_request(self.keyspace_name(), key.into(), delta, options)?;
                self.send(Access::Write, request, |answer| Ok(answer.into())).await
            }

            /// Changes when a key expires: after a [`Duration`](std::time::Duration) from now,
            /// later than before, or never. The value and version stay the same. A missing key is
            /// not an error.
            ///
            /// # Errors
            /// As [`Self::set`].
            pub async fn touch(
                &self,
                key: impl Into<Bytes>,
                change: impl Into<TtlChange>,
            ) -> Result<$returned!(TouchResult), ClientError> {
                self.touch_with(key.into(), change.into(), false).await
            }

            /// Like [`Self::touch`], and returns the value.
            ///
            /// # Errors
            /// As [`Self::set`].
            pub async fn get_and_touch(
                &self,
                key: impl Into<Bytes>,
                change: impl Into<TtlChange>,
            ) -> Result<$returned!(TouchResult), ClientError> {
                self.touch_with(key.into(), change.into(), true).await
            }

            async fn touch_with(
                &self,
                key: Bytes,
                change: TtlChange,
                return_value: bool,
            ) -> Result<$returned!(TouchResult), ClientError> {
                let request = touch_request(self.keyspace_name(), key, change, return_value)?;
                let read = move |answer| Ok(TouchResult::from_wire(answer, return_value));
                self.send(Access::Write, request, read).await
            }

            /// Runs a transaction. A compare that does not hold is not an error.
            ///
            /// # Errors
            /// As [`Self::set`]. If one operation is rejected, the transaction is rejected and
            /// nothing is applied.
            pub async fn txn(&self, txn: Txn) -> Result<$returned!(TxnResult), ClientError> {
                let (access, expected) = (txn.access(), txn.expected());
                let request = txn.request(self.keyspace_name())?;
                self.send(access, request, move |answer| expected.read(answer)).await
            }

            /// Runs independent operations in one round trip, in order, each with its own outcome.
            ///
            /// A batch has 1 to 1,024 operations with at most 4 MiB of keys and values. It is not
            /// atomic. With [`Client::exactly_once`], it must have only writes or only reads, and
            /// at most one write that returns a value. In a pipeline, it is no faster than separate
            /// writes, which share log entries too.
            ///
            /// # Errors
            /// [`ClientError::OutcomeUnknown`] if some of the writes may have been applied. Any
            /// other error means that none was. Errors of single operations are in the result.
            pub async fn batch(
                &self,
                operations: Vec<Operation>,
            ) -> Result<$returned!(BatchResult), ClientError> {
                let keyspace = Arc::clone(self.keyspace_name());
                let (access, expected) = (Access::of(&operations), Expected::of(&operations));
                let operations = operations.into_iter().map(|one| batch_operation(&keyspace, one));
                let operations = operations.collect::<Result<_, _>>()?;
                let request = pb::BatchRequest { operations, read: None, session: None };
                let read = move |answer: pb::BatchResponse| {
                    let header = Header::from(answer.header);
                    let results = expected.read(answer.results, &header)?.into_iter();
                    let results = results.map(|one| one.map_err(|error| error.naming(&keyspace)));
                    let results = results.collect();
                    Ok(BatchResult { header, results })
                };
                self.send(access, request, read).await
            }
        }
    };
}

operations!(Client, result);
operations!(Pipeline, sent);

impl Client {
    fn keyspace_name(&self) -> &Arc<str> {
        &self.keyspace
    }

    /// Which node a read prefers. `leader` is the leader that has its keys.
    pub(super) fn prefer(&self, consistency: Consistency, leader: Prefer) -> Prefer {
        match consistency {
            Consistency::Local { .. } => Prefer::First,
            _ if self.pool.options.spread_reads => Prefer::Any,
            Consistency::Linearizable | Consistency::Lease => leader,
        }
    }

    /// Sends a request with retries, and converts its response by `read`.
    pub(super) async fn send<Q: Piped + Write, T>(
        &self,
        access: Access,
        request: Q,
        read: impl FnOnce(Q::Answer) -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        read(match access {
            Access::Read(consistency) => {
                self.call(Kind::Read, self.prefer(consistency, request.leader()), request).await?
            }
            Access::Mixed if self.session.is_some() => {
                return Err(ClientError::Invalid(
                    "an exactly-once batch cannot mix writes and reads; send the reads in a \
                     separate batch"
                        .into(),
                ));
            }
            Access::Write | Access::Mixed => self.write(request).await?,
        })
    }

    /// Deletes all keys with a prefix (1 to 4,096 bytes), except those written after the call
    /// began.
    ///
    /// This is not atomic: after an error some keys may be gone, and a repeated call deletes the
    /// rest. To delete all keys, see [`Client::flush_keyspace`].
    ///
    /// # Errors
    /// As [`Client::set`].
    pub async fn delete_prefix(
        &self,
        prefix: impl Into<Bytes>,
    ) -> Result<DeletedMany, ClientError> {
        let request =
            pb::DeletePrefixRequest { prefix: prefix.into(), keyspace: self.keyspace.to_string() };
        let _own_write = self.own_write(Written::Prefix(request.prefix.clone()));
        let answer = self.call(Kind::Write, Prefer::Leader, request).await?;
        Ok(DeletedMany { header: answer.header.into(), deleted: answer.deleted })
    }
}
