//! What a [`Frontend`] knows of other shards, and how it forwards a request to one.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;

use crate::{
    admission::WorkQuota,
    error::{Error, Rejection, Result},
    proto::link::{RedisAnswer, RedisCommand, call::Request},
    service::{Consistency, Ctx, Frontend, KeyspaceName, Owner, Repeat, Router, wrong_answer},
    state::{View, partition},
};

impl Frontend {
    /// All shards, if there are several and this frontend forwards requests to them.
    pub(in crate::service) fn sharded(&self) -> Option<&Arc<Router>> {
        self.cache.sharded()
    }

    /// Whether there are several shards, and this frontend forwards requests to them.
    pub fn is_sharded(&self) -> bool {
        self.sharded().is_some()
    }

    /// Whether this node's replica has every keyspace, so that work on one can read any other.
    pub fn has_all_keyspaces(&self) -> bool {
        !self.is_sharded()
    }

    /// False for a key of a spread keyspace whose partition this node's replica does not have.
    pub fn has_partition_of(&self, keyspace: &KeyspaceName, key: &[u8]) -> bool {
        self.partition_map(keyspace).is_none_or(|map| map.own().has(partition(key)))
    }

    /// A view of the keys that this node's replica has. `None` if it does not have the keyspace.
    pub async fn local_view(&self, keyspace: &KeyspaceName, ctx: Ctx) -> Result<Option<View>> {
        match self.frozen(keyspace, None, Consistency::LOCAL, ctx).await {
            Err(Error::Rejected(Rejection::Elsewhere { .. })) => Ok(None),
            frozen => frozen.map(|(_, view)| Some(view)),
        }
    }

    /// Runs a Redis client's command in a proxy session on the shard that owns its keyspace. `None`
    /// if the keyspace has moved to this shard.
    ///
    /// The call offers the memory that `work` has for the reply. If the reply needs more, the owner
    /// applies nothing and returns the size. The call is then repeated with a larger offer, or
    /// fails if `work` must wait for that memory.
    ///
    /// # Errors
    /// That of the shard, or [`Rejection::Elsewhere`] if this frontend does not forward.
    pub async fn call_proxy_session(
        &self,
        Owner(shard): Owner,
        command: RedisCommand,
        writes: bool,
        work: &mut WorkQuota,
        ctx: Ctx,
    ) -> Result<Option<RedisAnswer>> {
        let mut request = Request::Redis(command);
        let repeat = if writes { Repeat::Never } else { Repeat::Safe };
        loop {
            let offered = work.offer();
            if let Request::Redis(command) = &mut request {
                command.offered_bytes = offered;
            }
            // The command runs again if the offer was too small, and needs its whole time again.
            let Some(answer) = self.forward(shard, &request, repeat, ctx).await? else {
                return Ok(None);
            };
            let bytes = answer.len();
            let answer = RedisAnswer::decode(answer).map_err(|_| wrong_answer())?;
            if answer.needed_bytes == 0 {
                work.received(bytes);
                return Ok(Some(answer));
            }
            work.expect_reply(answer.needed_bytes, offered)?;
        }
    }

    /// As [`Router::forward`]. The caller has checked the client's permissions.
    ///
    /// # Errors
    /// That of the shard, or [`Rejection::Elsewhere`] if this frontend does not forward.
    pub(in crate::service) async fn forward(
        &self,
        shard: u32,
        request: &Request,
        repeat: Repeat,
        ctx: Ctx,
    ) -> Result<Option<Bytes>> {
        let router = self.sharded().ok_or(Rejection::Elsewhere { shard })?;
        router.forward(shard, request, repeat, ctx).await
    }
}
