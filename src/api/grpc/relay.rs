//! Relays a stream, such as a scan, from the shard that owns its keyspace to this node's client.
//!
//! The owner sees only this node, so this node checks the client's permissions: at the start, and
//! before each response. Each response gets this node's header, with the owner's revision and
//! clock.

use std::str::FromStr;

use futures::{
    StreamExt,
    stream::{self, unfold},
};
use tokio::time::Instant;
use tonic::metadata::MetadataMap;

use super::{paced::Caller, streams::AnswerStream};
use crate::{
    admission::Permit,
    error::{Error, Result},
    service::{
        Ctx, Owner, RoleId, WatchRange,
        streams::{Forwarded, PARTITIONS_HEADER, RelayAttempt, RelayError},
    },
    time::UnixMillis,
};

impl Caller {
    /// Whether the caller is a node of another shard.
    pub(super) fn is_node(&self) -> bool {
        self.login.role == RoleId::NODE
    }

    /// The partitions that a node of another shard names in its header. A client's is ignored.
    pub(super) fn partitions<T: FromStr>(&self, metadata: &MetadataMap) -> Result<Option<T>> {
        let header = metadata.get(PARTITIONS_HEADER).filter(|_| self.is_node());
        let parsed = header.map(|header| header.to_str().ok()?.parse().ok());
        let unreadable =
            || Error::Invalid(format!("the header {PARTITIONS_HEADER} cannot be read"));
        parsed.map(|parsed| parsed.ok_or_else(unreadable)).transpose()
    }

    /// Sends `request` to the owner, and returns its responses. The caller must be allowed to read
    /// `range`. The stream holds the result of `permit`. `None` if routing must begin again.
    pub(super) async fn relay<Q: Forwarded>(
        &self,
        owner: Owner,
        request: &Q,
        range: WatchRange,
        permit: impl FnOnce() -> Result<Permit>,
        ctx: Ctx,
    ) -> Result<Option<AnswerStream<Q::Answer>>> {
        let begun = Instant::now();
        self.api.frontend.check_range(&range.keyspace, range.keys.extent(), ctx).await?;
        let permit = permit()?;
        let relay = match self.api.streams.relay(owner, request, ctx, begun).await? {
            RelayAttempt::Opened(relay) => relay,
            RelayAttempt::Refused(status) => return Ok(Some(stream::iter([Err(status)]).boxed())),
            RelayAttempt::Retry => return Ok(None),
        };
        let state = (relay, self.ended(), self.clone(), range, permit);
        let answers = unfold(Some(state), move |state| async move {
            let (mut relay, mut ended, caller, range, permit) = state?;
            let Self { api, connection, permits, .. } = &caller;
            let admit = |bytes| api.admission.relayed.reserve_for(bytes, connection);
            let next = tokio::select! {
                next = relay.next(admit) => next.transpose()?.map_err(|error| match error {
                    RelayError::Ended(status) => status,
                    RelayError::Broken(error) => api.status(&error),
                }),
                error = &mut ended => Err(api.status(&error)),
            };
            // The caller may have lost its permission since the stream began.
            let allowed = api.frontend.check_range(&range.keyspace, range.keys.extent(), ctx).await;
            let status = match (next, allowed) {
                (Ok((mut answer, memory)), Ok(())) => {
                    permits.keep(memory);
                    let header = Q::header(&mut answer);
                    *header = header
                        .take()
                        .and_then(|of| api.header(of.revision, UnixMillis(of.clock_ms)));
                    return Some((Ok(answer), Some((relay, ended, caller, range, permit))));
                }
                (Err(status), _) => status,
                (_, Err(error)) => api.status(&error),
            };
            Some((Err(status), None))
        });
        Ok(Some(answers.boxed()))
    }
}
