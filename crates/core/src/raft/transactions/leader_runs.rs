//! Transactions that the leader runs for the clients of all nodes, because they read before they
//! write.
//!
//! This module only passes them on, as opaque bytes. The client's protocol interprets them, and
//! registers its handler with [`Runner::set`].

use std::{fmt, sync::OnceLock};

use bytes::Bytes;
use futures::future::BoxFuture;

use crate::{
    context::WriteDeadline,
    error::{Error, Result},
    observe::Parents,
    state::WriteNumber,
};

/// A transaction of a client.
#[derive(Debug, Clone)]
pub struct NumberedTxn {
    /// The number by which the client's node finds the answer in the log.
    pub number: WriteNumber,
    /// What to do, in the encoding of the client's protocol.
    pub commands: Bytes,
    /// The trace of its request.
    pub parents: Parents,
}

/// What became of a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TxnResult {
    /// The revision after the transaction.
    pub revision: u64,
    /// The answer to its client. If it is empty, nothing was applied, and the client's node must
    /// run the transaction itself.
    pub answer: Bytes,
}

impl TxnResult {
    /// Nothing was applied, and the client's node must run the transaction itself.
    pub const FALLBACK: Self = Self { revision: 0, answer: Bytes::new() };
}

/// Runs transactions on this node, which must lead. Returns a result for each.
pub type RunTxns = Box<
    dyn Fn(Vec<NumberedTxn>, WriteDeadline) -> BoxFuture<'static, Vec<Result<TxnResult>>>
        + Send
        + Sync,
>;

/// Holds the handler that runs transactions on the leader.
#[derive(Default)]
pub struct Runner(OnceLock<RunTxns>);

impl Runner {
    /// Sets the handler. Only the first call counts.
    pub fn set(&self, run: RunTxns) {
        let _ = self.0.set(run);
    }

    /// Runs transactions, and returns a result for each.
    pub async fn run(
        &self,
        transactions: Vec<NumberedTxn>,
        deadline: WriteDeadline,
    ) -> Vec<Result<TxnResult>> {
        match self.0.get() {
            Some(run) => run(transactions, deadline).await,
            None => {
                let why = "the leader has no port for this protocol".to_owned();
                vec![Err(Error::Unimplemented(why)); transactions.len()]
            }
        }
    }
}

impl fmt::Debug for Runner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Runner").field(&self.0.get().is_some()).finish()
    }
}
