//! Elements that were popped for a blocked client. They reach the client, or go back to their key.

use std::sync::Arc;

use bytes::Bytes;

use super::{
    guards::Guards,
    put_back::{PutBack, put_back},
};
use crate::{
    error::{Error, Rejection, Result},
    node::{Node, messages::tracking::WrittenKey, stopping::PendingPop},
    service::{Ctx, DeletionWatch, KeyspaceName, Write, outcomes::typed},
    state::{ANY_ELEMENT_ROOM, CollectionResult, End, Operation, Outcome, Take, ValueType},
};

/// Elements on their way to a client. If this is dropped before they arrive, they go back.
pub(crate) struct Taken {
    pub(super) key: Bytes,
    pub(super) revision: u64,
    pub(super) picked: CollectionResult,
    /// `None` if the pop is final.
    pub(super) put_back: Option<PutBack>,
}

impl Taken {
    /// The client has the reply.
    pub(crate) fn arrived(mut self) {
        self.put_back = None;
    }

    /// The client will not get the reply. Waits for one attempt, so that a worker that reconnects
    /// finds its job.
    pub(crate) async fn put_back(mut self) {
        if let Some(attempt) = put_back(self.put_back.take().into_iter()) {
            // It has logged its error.
            let _ = attempt.await;
        }
    }

    /// Whether dropping this undoes the pop.
    pub(crate) fn can_go_back(&self) -> bool {
        self.put_back.is_some()
    }
}

impl Drop for Taken {
    fn drop(&mut self) {
        if let Some(pop) = self.put_back.take() {
            put_back(std::iter::once(pop));
        }
    }
}

/// Pops for a client and puts back, also after its connection has ended.
pub(super) struct Writer {
    pub(super) node: Arc<Node>,
    pub(super) keyspace: KeyspaceName,
    pub(super) database: u32,
    pub(super) client: u64,
    pub(super) ctx: Ctx,
    /// Has watched the keys since before the pop.
    pub(super) deletions: Option<Arc<DeletionWatch>>,
    pub(super) _pending: PendingPop,
}

impl Writer {
    /// Writes, and returns the revision and the outcome. `None` if one of the `guards` fails.
    pub(super) async fn write(
        &self,
        operation: Operation,
        guards: &Guards,
        ctx: Ctx,
    ) -> Result<Option<(u64, Outcome)>> {
        let written = operation.keys().map(|key| WrittenKey { key: key.clone(), version: None });
        let (written, frontend) = (written.collect(), &self.node.frontend);
        frontend.check_slots(&self.keyspace, &operation, ctx)?;
        let operation = guards.around(operation);
        let write = Write { keyspace: self.keyspace.clone(), session: None, operation };
        // The command has passed the slot rule with all its keys.
        let (_, applied) = frontend.write_in_any_slots(write, ctx).await?;
        let Some(outcome) = guards.outcome(applied.outcome) else { return Ok(None) };
        self.node.tracking.wrote(self.client, self.database, written, applied.revision);
        match outcome {
            Outcome::Rejected(rejection) => Err(rejection.into()),
            outcome => Ok(Some((applied.revision, outcome))),
        }
    }

    /// Takes elements of a key. `None` if one of the `guards` fails.
    pub(super) async fn take(
        self,
        key: Bytes,
        value_type: ValueType,
        take: Take,
        guards: Guards,
    ) -> Result<Option<Taken>> {
        let mut operation = Operation::Take { key: key.clone(), value_type, take: take.clone() };
        let (revision, picked) = loop {
            match self.write(operation.clone(), &guards, self.ctx).await {
                Ok(Some((revision, outcome))) => break (revision, typed(outcome)?),
                Ok(None) => return Ok(None),
                // Retry with a result limit that admits one element of any size.
                Err(error @ Error::Rejected(Rejection::AnswerTooLarge { .. })) => {
                    operation = operation.with_room(ANY_ELEMENT_ROOM).ok_or(error)?;
                }
                Err(error) => return Err(error),
            }
        };
        Ok(Some(self.taken(key, value_type, &take, revision, picked)))
    }

    /// Wraps elements that were popped at `revision`.
    pub(super) fn taken(
        self,
        key: Bytes,
        value_type: ValueType,
        take: &Take,
        revision: u64,
        picked: CollectionResult,
    ) -> Taken {
        // An element that was moved is in the other list.
        let put_back = (take.to.is_none() && !picked.elements.is_empty()).then(|| {
            let (end, elements) = (take.from.unwrap_or(End::Last), picked.elements.clone());
            PutBack {
                writer: self,
                key: key.clone(),
                value_type,
                end,
                revision,
                later_pops: 0,
                elements,
            }
        });
        Taken { key, revision, picked, put_back }
    }
}
