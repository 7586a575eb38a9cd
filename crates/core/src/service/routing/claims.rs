//! Asks another shard who holds a lease.

use super::{
    Router,
    link::Repeat,
    unreadable,
    wire::{decode, freshness},
};
use crate::{
    error::Result,
    proto::link::{self as pb, call::Request},
    service::{Consistency, Ctx, wrong_answer},
    state::{Answer, Found, Lease, LeaseKind, Outcome, Query, codec::decode_applied},
    time::UnixMillis,
};

impl Router {
    /// Asks another shard who has a claim; `None` if the keyspace has come here.
    pub(super) async fn claim_elsewhere(
        &self,
        shard: u32,
        query: &Query,
        consistency: Consistency,
        ctx: Ctx,
    ) -> Result<Option<Answer>> {
        let Query::Claim { keyspace, kind, name } = query.clone() else {
            return Err(wrong_answer());
        };
        let (freshness, is_lock) = (freshness(consistency), kind == LeaseKind::Lock);
        let request = Request::Claim(pb::ReadClaim { keyspace, freshness, is_lock, name });
        let Some(answer) = self.forward(shard, &request, Repeat::Safe, ctx).await? else {
            return Ok(None);
        };
        let pb::ClaimAnswer { value, token, deadline_ms } = decode(answer)?;
        let applied = decode_applied(value).map_err(unreadable)?;
        let Outcome::Got(value) = applied.outcome else { return Err(wrong_answer()) };
        let claim = (token != 0).then_some(Lease { token, deadline: UnixMillis(deadline_ms) });
        let found = Found::Claim { claim, value };
        Ok(Some(Answer { revision: applied.revision, clock: applied.clock, found }))
    }
}
