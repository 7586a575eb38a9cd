//! What a [`Frontend`] knows of other shards, and how it forwards a request to one.

use std::sync::Arc;

use bytes::Bytes;

use crate::{
    error::{Rejection, Result},
    proto::link::call::Request,
    service::{Ctx, Frontend, Repeat, Router},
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

    /// As [`Router::forward`]. The caller has checked the client's permissions.
    ///
    /// # Errors
    /// That of the shard, or [`Rejection::Elsewhere`] if this frontend does not forward.
    pub(crate) async fn forward(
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
