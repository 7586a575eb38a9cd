//! The unary methods of the gRPC service `Cache`. Each converts its message, calls the frontend,
//! and converts the result. Keys are also sampled for `larder hotkeys`, and large values go only to
//! clients that accept them.

use std::{iter::once, sync::Arc};

use super::{
    context::Api,
    convert::{self, Batch, Convert},
    large_values,
    lazy::{Lazy, Written, hash_bytes, joined_bytes},
};
use crate::{
    admission::{Connection, WorkQuota},
    error::Result,
    proto::v1 as pb,
    service::{
        BatchDone, BulkDeleted, Completed, Ctx, GetResult, Overflow, Read, Request, RequestBatch,
        Write, only,
        outcomes::{Accepted, SessionOutcome, TypedOutcome, typed},
    },
    state::{
        ANY_ELEMENT_ROOM, LARGEST_ELEMENT_BYTES, MAX_TXN_ANSWER_BYTES, MAX_VALUE_BYTES, Operation,
        Outcome,
    },
    time::UnixMillis,
};

impl Api {
    pub(super) async fn get(
        self: Arc<Self>,
        request: pb::GetRequest,
        ctx: Ctx,
        connection: Arc<Connection>,
    ) -> Result<Written<pb::GetResponse>> {
        if let Some(fill) = request.fill {
            // Boxed: its future is several times as large as that of a plain Get, which is copied
            // for each call.
            return Ok(Lazy::Ready(
                Box::pin(self.get_or_fill(request, fill, ctx, &connection)).await,
            ));
        }
        let read: Read = request.convert()?;
        self.sample_read(&read.keyspace, &read.key);
        let GetResult { revision, clock, ttl_clock, found } = self.frontend.get(read, ctx).await?;
        large_values::check_read(found.as_ref().map_or(0, |found| found.value.len()), ctx)?;
        let (header, bytes) = (self.header(revision, clock), found.as_ref().and_then(hash_bytes));
        Ok(Lazy::new(bytes, move || convert::get_response(header, found, ttl_clock)))
    }

    pub(super) async fn set(
        self: Arc<Self>,
        request: pb::SetRequest,
        ctx: Ctx,
    ) -> Result<Written<pb::SetResponse>> {
        self.write(request.convert(), ctx, convert::set_response).await
    }

    pub(super) async fn delete(
        self: Arc<Self>,
        request: pb::DeleteRequest,
        ctx: Ctx,
    ) -> Result<Written<pb::DeleteResponse>> {
        self.write(request.convert(), ctx, convert::delete_response).await
    }

    pub(super) async fn increment(
        self: Arc<Self>,
        request: pb::IncrementRequest,
        ctx: Ctx,
    ) -> Result<Written<pb::IncrementResponse>> {
        self.write(request.convert(), ctx, convert::increment_response).await
    }

    pub(super) async fn touch(
        self: Arc<Self>,
        request: pb::TouchRequest,
        ctx: Ctx,
    ) -> Result<Written<pb::TouchResponse>> {
        self.write(request.convert(), ctx, convert::touch_response).await
    }

    pub(super) async fn edit(
        self: Arc<Self>,
        request: pb::EditRequest,
        ctx: Ctx,
    ) -> Result<Written<pb::ElementsResponse>> {
        self.write(request.convert(), ctx, convert::elements_response).await
    }

    pub(super) async fn take(
        self: Arc<Self>,
        request: pb::TakeRequest,
        ctx: Ctx,
    ) -> Result<Written<pb::ElementsResponse>> {
        // A Take removes what it returns. So it may return a large element only if the client
        // accepts one, and no session must store the outcome.
        let with_room = |write: Write| {
            let takes_any = ctx.takes_large_values && write.session.is_none();
            let wider = write.operation.with_room(ANY_ELEMENT_ROOM).filter(|_| takes_any);
            Write { operation: wider.unwrap_or(write.operation), ..write }
        };
        self.write(request.convert().map(with_room), ctx, convert::elements_response).await
    }

    /// The method `Move`, whose name is a keyword in Rust.
    pub(super) async fn rename(
        self: Arc<Self>,
        request: pb::MoveRequest,
        ctx: Ctx,
    ) -> Result<Written<pb::ElementsResponse>> {
        self.write(request.convert(), ctx, convert::elements_response).await
    }

    /// Reads elements of a collection, as a batch of one read.
    pub(super) async fn look(
        self: Arc<Self>,
        request: pb::LookRequest,
        ctx: Ctx,
    ) -> Result<pb::ElementsResponse> {
        let request = Request::read(request.convert()?);
        self.sample(&request);
        let group = RequestBatch::new(request);
        let large_bytes = if ctx.takes_large_values { LARGEST_ELEMENT_BYTES } else { 0 };
        let mut value_bytes = MAX_TXN_ANSWER_BYTES + large_bytes;
        let (overflow, work) = (Overflow::Refuse, &mut WorkQuota::new(&self.admission.work));
        let done = self.frontend.execute_in_turn(group, &mut value_bytes, overflow, work, ctx);
        let done = done.await?;
        let header = self.header(done.revision, done.clock);
        let Completed { outcome, ttl_clock } = only(done.results)?;
        Ok(convert::elements_response(header, typed(outcome?)?, ttl_clock))
    }

    pub(super) async fn txn(
        self: Arc<Self>,
        request: pb::TxnRequest,
        ctx: Ctx,
    ) -> Result<Written<pb::TxnResponse>> {
        let write: Write = request.convert()?;
        let session = write.session;
        let render =
            move |header, outcome, clock| convert::txn_response(header, outcome, session, clock);
        Ok(self.write(Ok(write), ctx, render).await?.map(Result::flatten))
    }

    /// Writes, and renders the outcome with `render`.
    async fn write<O: TypedOutcome + Send + 'static, T: 'static>(
        &self,
        write: Result<Write>,
        ctx: Ctx,
        render: impl FnOnce(Option<pb::ResponseHeader>, O, UnixMillis) -> T + Send + 'static,
    ) -> Result<Written<T>> {
        let write = write?;
        self.sample_write(&write);
        let _permit = self.admission.operations(write.operation.count(), ctx).await?;
        let session = write.session;
        let (_, applied) = self.frontend.write(write, ctx).await?;
        large_values::check_write(applied.outcome.value_bytes(), ctx)?;
        let bytes = joined_bytes(once(&applied.outcome));
        let Accepted { revision, clock, outcome } = Accepted::of(applied, session)?;
        let header = self.header(revision, clock);
        Ok(Lazy::new(bytes, move || Ok(render(header, outcome, clock))))
    }

    pub(super) async fn batch(
        self: Arc<Self>,
        request: pb::BatchRequest,
        ctx: Ctx,
    ) -> Result<Written<pb::BatchResponse>> {
        Ok(self.batch_response(self.run_batch(request.try_into()?, ctx).await?).map(Ok))
    }

    /// Executes a batch, on its own or in a pipeline.
    pub(super) async fn run_batch(&self, batch: Batch, ctx: Ctx) -> Result<BatchDone> {
        batch.requests.iter().for_each(|request| self.sample(request));
        // An invalid batch changes nothing.
        for request in &batch.requests {
            if let Request::Write(write) = request
                && write.operation.longest().is_large()
            {
                self.frontend.value_limit().check(write.operation.longest())?;
            }
        }
        let _permit = self.admission.operations(batch.operations, ctx).await?;
        let mut done = self.frontend.batch(batch.requests, &self.admission.work, ctx).await?;
        // Only large previous values can make the response too large. Replace such results by
        // errors until the rest fits, so that the client still gets the other results.
        let bytes_of = |one: &Completed| one.outcome.as_ref().map_or(0, Outcome::value_bytes);
        let writes = done.results.iter().zip(&done.are_reads).filter(|(_, is_read)| !**is_read);
        let mut bytes: usize = writes.map(|(one, _)| bytes_of(one)).sum();
        for one in &mut done.results {
            let is_large = matches!(
                &one.outcome,
                Ok(Outcome::Set { .. } | Outcome::Deleted { .. } | Outcome::Touched { .. })
            ) && bytes_of(one) > MAX_VALUE_BYTES;
            if is_large && let Err(error) = large_values::check_write(bytes, ctx) {
                bytes -= bytes_of(one);
                one.outcome = Err(error);
            }
        }
        Ok(done)
    }

    pub(super) fn batch_response(&self, done: BatchDone) -> Lazy<pb::BatchResponse> {
        let bytes = joined_bytes(done.results.iter().flat_map(|one| &one.outcome));
        let header = self.header(done.revision, done.clock);
        Lazy::new(bytes, move || {
            let results = convert::batch_results(done.results, &done.are_reads);
            pb::BatchResponse { header, results }
        })
    }

    pub(super) async fn delete_prefix(
        self: Arc<Self>,
        request: pb::DeletePrefixRequest,
        ctx: Ctx,
    ) -> Result<pb::DeletePrefixResponse> {
        let (keyspace, prefix) = convert::delete_prefix(request)?;
        let BulkDeleted { revision, clock, deleted } =
            self.frontend.delete_prefix(keyspace, prefix, ctx).await?;
        Ok(pb::DeletePrefixResponse { header: self.header(revision, clock), deleted })
    }

    pub(super) async fn open_session(
        self: Arc<Self>,
        request: pb::OpenSessionRequest,
        ctx: Ctx,
    ) -> Result<pb::OpenSessionResponse> {
        let opened = self.frontend.command(convert::open_session(request)?, ctx).await?;
        let Accepted { revision, clock, outcome: SessionOutcome { session } } =
            Accepted::of(opened, None)?;
        Ok(pb::OpenSessionResponse { header: self.header(revision, clock), session })
    }

    pub(super) async fn close_session(
        self: Arc<Self>,
        request: pb::CloseSessionRequest,
        ctx: Ctx,
    ) -> Result<pb::CloseSessionResponse> {
        let pb::CloseSessionRequest { session } = request;
        convert::validate_session_number(session)?;
        let closed = self.frontend.command(Operation::CloseSession { session }, ctx).await?;
        Ok(pb::CloseSessionResponse { header: self.header(closed.revision, closed.clock) })
    }
}
