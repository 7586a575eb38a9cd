//! Relays a stream of another shard to a client, because only that shard has a view of the keys.

use std::str::FromStr;

use futures::{StreamExt, stream::unfold};
use tokio::time::{Instant, sleep};
use tonic::{Code, metadata::MetadataMap};

use super::{paced::Caller, streams::AnswerStream};
use crate::{
    admission::Permit,
    error::{Error, Rejection, Result},
    service::{
        Ctx, KeyspaceName, RoleId,
        streams::{Forwarded, PARTITIONS_HEADER, RETRY_PAUSE, failure, has_details},
    },
    state::WatchedRange,
    time::UnixMillis,
};

impl Caller {
    /// Whether it is a node of another shard.
    pub(super) fn is_node(&self) -> bool {
        self.login.role == RoleId::NODE
    }

    /// The partitions that a node of another shard asks for. Those of a client are ignored.
    pub(super) fn partitions<T: FromStr>(&self, metadata: &MetadataMap) -> Result<Option<T>> {
        let header = metadata.get(PARTITIONS_HEADER).filter(|_| self.is_node());
        let parsed = header.map(|header| header.to_str().ok()?.parse().ok());
        let unreadable =
            || Error::Invalid(format!("the header {PARTITIONS_HEADER} cannot be read"));
        parsed.map(|parsed| parsed.ok_or_else(unreadable)).transpose()
    }

    /// Has another shard make a stream. `None` if the caller should try again, because the keyspace
    /// may have moved.
    pub(super) async fn forward<Q: Forwarded>(
        &self,
        shard: u32,
        request: &Q,
        (keyspace, keys): (&KeyspaceName, &WatchedRange),
        permit: impl FnOnce() -> Result<Permit>,
        ctx: Ctx,
    ) -> Result<Option<AnswerStream<Q::Answer>>> {
        if self.is_node() {
            return Err(Rejection::Elsewhere { shard }.into());
        }
        let begun = Instant::now();
        self.api.frontend.check_range(keyspace, keys.extent(), ctx).await?;
        let permit = permit()?;
        let stream = match self.api.streams.open_at(shard, request, None, ctx).await {
            Err(status) if status.code() == Code::Unavailable || !has_details(&status) => {
                if ctx.remaining(begun).timeout <= 2 * RETRY_PAUSE {
                    return Err(failure(shard, &status));
                }
                sleep(RETRY_PAUSE).await;
                return Ok(None);
            }
            opened => opened,
        };
        let (caller, range) = (self.clone(), (keyspace.clone(), keys.clone()));
        let answers =
            unfold(Some((stream, self.ended(), caller, range, permit)), move |state| async move {
                let (stream, mut ended, caller, range, permit) = state?;
                let mut stream = match stream {
                    Ok(stream) => stream,
                    Err(status) => return Some((Err(status), None)),
                };
                let Self { api, connection, permits, .. } = &caller;
                let admit = |bytes| api.admission.relayed.reserve_for(bytes, connection);
                let next = tokio::select! {
                    next = stream.message_after(admit) => next.transpose()?,
                    error = &mut ended => Err(api.status(&error)),
                };
                // The caller may have lost its rights since.
                let allowed = api.frontend.check_range(&range.0, range.1.extent(), ctx).await;
                let status = match (next, allowed) {
                    (Ok((mut answer, memory)), Ok(())) => {
                        permits.keep(memory);
                        let header = Q::header(&mut answer);
                        *header = header
                            .take()
                            .and_then(|of| api.header(of.revision, UnixMillis(of.clock_ms)));
                        return Some((
                            Ok(answer),
                            Some((Ok(stream), ended, caller, range, permit)),
                        ));
                    }
                    (Err(status), _) if has_details(&status) => status,
                    (Err(status), _) => api.status(&failure(shard, &status)),
                    (_, Err(error)) => api.status(&error),
                };
                Some((Err(status), None))
            });
        Ok(Some(answers.boxed()))
    }
}
