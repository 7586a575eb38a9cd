//! Elements that were popped for a blocked client. They reach the client, or go back to their key.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};
use tokio::{runtime::Handle, task::JoinHandle, time::sleep};

use super::guards::Guards;
use crate::{
    error::{Error, Rejection, Result},
    node::{Node, messages::tracking::WrittenKey},
    service::{Ctx, KeyspaceName, Write, outcomes::typed},
    state::{
        ANY_ELEMENT_ROOM, CollectionResult, Edit, End, Operation, Outcome, ScoreRule, Take,
        ValueType,
    },
};

/// The pause between two attempts to put elements back after a refusal.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Elements on their way to a client. If this is dropped before they arrive, they go back.
pub(crate) struct Taken {
    writer: Writer,
    pub(super) key: Bytes,
    pub(super) revision: u64,
    pub(super) picked: CollectionResult,
    /// The write that undoes the pop. `None` once that is not needed, or has begun.
    put_back: Option<Operation>,
}

impl Taken {
    /// The client has the reply.
    pub(crate) fn arrived(mut self) {
        self.put_back = None;
    }

    /// The client will not get the reply.
    pub(crate) async fn put_back(mut self) {
        if let Some(work) = self.go_back() {
            // It has logged its error.
            let _ = work.await;
        }
    }

    /// Begins to put the elements back. The work goes on if the connection is cut off meanwhile.
    fn go_back(&mut self) -> Option<JoinHandle<()>> {
        let (operation, runtime) = (self.put_back.take()?, Handle::try_current().ok()?);
        let writer = self.writer.clone();
        Some(runtime.spawn(async move { writer.put_back(operation).await }))
    }
}

impl Drop for Taken {
    fn drop(&mut self) {
        drop(self.go_back());
    }
}

/// Writes for a client that has waited, also after its connection has ended.
#[derive(Clone)]
pub(super) struct Writer {
    pub(super) node: Arc<Node>,
    pub(super) keyspace: KeyspaceName,
    pub(super) database: u32,
    pub(super) client: u64,
    pub(super) ctx: Ctx,
}

impl Writer {
    /// Writes, and returns the revision and the outcome. `None` if one of the `guards` fails.
    async fn write(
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

    /// Wraps elements that were popped at `revision`, with the write that puts them back.
    pub(super) fn taken(
        self,
        key: Bytes,
        value_type: ValueType,
        take: &Take,
        revision: u64,
        picked: CollectionResult,
    ) -> Taken {
        let (end, is_moved) = (take.from.unwrap_or(End::Last), take.to.is_some());
        let mut elements = picked.elements.clone();
        // An element that was moved is in the other list.
        let put_back = (!is_moved && !elements.is_empty()).then(|| {
            let edit = if value_type == ValueType::SortedSet {
                // Another client may have given the member a new score meanwhile.
                let rule = ScoreRule { if_absent: true, ..ScoreRule::default() };
                Edit::Score { members: elements, rule }
            } else {
                elements.reverse();
                let elements = elements.into_iter().map(|(element, _)| element).collect();
                Edit::Push { end, elements, creates: true }
            };
            Operation::Edit { key: key.clone(), value_type, edit }
        });
        Taken { writer: self, key, revision, picked, put_back }
    }

    /// Returns elements to where they were, even if the client has lost its rights.
    async fn put_back(self, operation: Operation) {
        if self.try_put_back(&operation).await {
            return;
        }
        // A full disk accepts a pop, but no push. The connection does not wait for disk space.
        tokio::spawn(async move {
            while !self.try_put_back(&operation).await {
                sleep(RETRY_PAUSE).await;
            }
        });
    }

    /// Returns false if the write must be repeated, because it had no effect and may succeed later.
    async fn try_put_back(&self, operation: &Operation) -> bool {
        let ctx = Ctx { puts_back: true, pops: true, ..Ctx::default() };
        if let Err(error) = self.write(operation.clone(), &Guards::default(), ctx).await {
            if matches!(
                error,
                Error::NotLeader { .. }
                    | Error::Unavailable(_)
                    | Error::DeadlineExceeded(_)
                    | Error::ResourceExhausted(_)
            ) {
                return false;
            }
            tracing::warn!(%error, "an element was taken for a client that has gone, and is lost");
        }
        true
    }
}

/// A pop in progress. If dropped, it finishes in a new task, because its write may be in flight.
/// Dropping the result there puts the elements back.
pub(super) struct Taking(pub(super) Option<BoxFuture<'static, Result<Option<Taken>>>>);

impl Future for Taking {
    type Output = Result<Option<Taken>>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let Some(work) = &mut self.0 else { return Poll::Pending };
        let taken = ready!(work.poll_unpin(cx));
        self.0 = None;
        Poll::Ready(taken)
    }
}

impl Drop for Taking {
    fn drop(&mut self) {
        if let (Some(work), Ok(runtime)) = (self.0.take(), Handle::try_current()) {
            runtime.spawn(work.map(drop));
        }
    }
}
