//! The tables that all clients share: sessions, and claims to locks and keys. No caller can fill
//! one ([`Quota`]).

use std::{
    collections::HashSet,
    net::IpAddr,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use futures::FutureExt;

use super::quota::{Level, Quota};
use crate::{
    context::Owner,
    error::{Error, Result},
    observe::{Limit, Metrics},
    service::{
        Cache, Consistency, Ctx, RoleId,
        queries::{GetLimits, ListLeases, ListSessions, ask},
    },
    state::{Applied, Command, LimitsInfo, MAX_SESSIONS, Operation, Outcome, TableChange},
};

/// What the callers of this node hold.
pub(crate) struct Tables {
    /// By the ids of the sessions.
    sessions: Table,
    /// Bytes, by the tokens of the claims.
    claims: Table,
    /// The number of the next claim that has no token yet.
    next_claim: AtomicU64,
}

struct Table {
    shares: Quota,
    /// Each caller may hold so much without a look at the state.
    few: u64,
    limit: Limit,
    kind: TableKind,
    level: fn(&LimitsInfo) -> Level,
    /// What the table has, and how to get room.
    what: &'static str,
}

#[derive(Clone, Copy)]
enum TableKind {
    Sessions,
    Claims,
}

/// What an operation will open in a table.
struct Opening {
    number: u64,
    /// In the unit of the table: sessions, or bytes.
    amount: u64,
}

/// What an operation does to a table.
pub(crate) enum Effect<'a> {
    None,
    /// It opens something with this number, which already counts.
    Opens(&'a Quota, u64),
    Ends(&'a Quota, u64),
}

impl Default for Tables {
    fn default() -> Self {
        Self {
            sessions: Table {
                shares: Quota::default(),
                few: 64,
                limit: Limit::Sessions,
                kind: TableKind::Sessions,
                level: |limits| Level { used: limits.sessions, limit: MAX_SESSIONS as u64 },
                what: "sessions; close some",
            },
            claims: Table {
                shares: Quota::default(),
                few: 16 * 1024,
                limit: Limit::ClaimBytes,
                kind: TableKind::Claims,
                level: |limits| Level {
                    used: limits.claims_bytes,
                    limit: limits.claims_bytes_limit,
                },
                what: "locks and fill leases; release some",
            },
            // Tokens are revisions, which never get there.
            next_claim: AtomicU64::new(1 << 63),
        }
    }
}

impl Tables {
    /// Counts what an operation will open, for its caller.
    ///
    /// # Errors
    /// `ResourceExhausted` beyond the caller's share.
    pub(crate) async fn enter(
        &self,
        Command { operation, keyspace, .. }: &Command,
        ctx: Ctx,
        cache: &dyn Cache,
        metrics: &Metrics,
    ) -> Result<Effect<'_>> {
        let (table, number, amount) = match operation.table_change() {
            TableChange::OpensSession(session) => (&self.sessions, session, 1),
            TableChange::AddsClaim(bytes) => {
                (&self.claims, self.next_claim.fetch_add(1, Relaxed), bytes)
            }
            TableChange::ClosesSession(session) => {
                return Ok(Effect::Ends(&self.sessions.shares, session));
            }
            TableChange::EndsClaim(token) => {
                return Ok(Effect::Ends(&self.claims.shares, token));
            }
            // Caps limit what other operations write, or only administrators may send them.
            TableChange::None => {
                if let Operation::KeepLock { token, ttl_ms, .. }
                | Operation::KeepFill { token, ttl_ms: Some(ttl_ms), .. } = operation
                    && is_elsewhere(cache, *keyspace)
                {
                    self.claims.shares.count_for(*token, Duration::from_millis(*ttl_ms));
                }
                return Ok(Effect::None);
            }
        };
        let Some(owner) = Owner::of(ctx) else { return Ok(Effect::None) };
        // Boxed, because most writes do not need its room.
        table
            .take(owner, Opening { number, amount }, *keyspace, ctx, cache, metrics)
            .boxed()
            .await?;
        if let Operation::Lock { ttl_ms, .. } | Operation::ClaimFill { ttl_ms, .. } = operation
            && is_elsewhere(cache, *keyspace)
        {
            table.shares.count_for(number, Duration::from_millis(*ttl_ms));
        }
        Ok(Effect::Opens(&table.shares, number))
    }

    /// The role and address that have opened a session, as far as this node knows.
    pub(crate) fn opener(&self, session: u64) -> Option<(RoleId, IpAddr)> {
        self.sessions.shares.owner(session).map(|owner| (owner.role, owner.address))
    }
}

impl Table {
    async fn take(
        &self,
        owner: Owner,
        Opening { number, amount }: Opening,
        keyspace: u32,
        ctx: Ctx,
        cache: &dyn Cache,
        metrics: &Metrics,
    ) -> Result<()> {
        if self.shares.take_few(owner, number, amount, self.few) {
            return Ok(());
        }
        if self.shares.may_look() {
            let open = self.kind.open(cache, ctx).await?;
            self.shares.retain(|number| open.contains(&number));
        }
        let own = Ctx::within(ctx.timeout);
        let limits = ask(cache, GetLimits {}, Consistency::LOCAL, own).await?.found;
        let limits =
            cache.sharded().and_then(|router| router.limits_for(keyspace)).unwrap_or(limits);
        if self.shares.take(owner, number, amount, (self.level)(&limits)) {
            return Ok(());
        }
        metrics.refused_at(self.limit);
        Err(Error::ResourceExhausted(format!(
            "this client's role and address have their share of all {}, or wait until some expire; \
             nothing was applied",
            self.what
        )))
    }
}

/// Whether another shard may have the claims of a keyspace.
fn is_elsewhere(cache: &dyn Cache, keyspace: u32) -> bool {
    cache.sharded().is_some_and(|router| {
        router.partition_map(keyspace).is_some() || router.shard_of(keyspace) != router.number()
    })
}

impl TableKind {
    /// The numbers of all that is open. Asks this node's own state, whatever the caller's rights.
    async fn open(self, cache: &dyn Cache, ctx: Ctx) -> Result<HashSet<u64>> {
        let own = Ctx::within(ctx.timeout);
        Ok(match self {
            Self::Sessions => {
                let sessions = ask(cache, ListSessions {}, Consistency::LOCAL, own).await?.found;
                sessions.iter().map(|session| session.id).collect()
            }
            Self::Claims => {
                ask(cache, ListLeases {}, Consistency::LOCAL, own).await?.found.tokens().collect()
            }
        })
    }
}

impl Effect<'_> {
    /// Counts what the operation has done.
    pub(crate) fn settle(self, written: &Result<Applied>) {
        let outcome = written.as_ref().map(|applied| &applied.outcome);
        match (self, outcome) {
            (Self::Opens(shares, number), Ok(Outcome::Claimed { token, .. })) => {
                shares.renumber(number, *token);
            }
            (Self::Opens(shares, number), Ok(Outcome::Rejected(_))) => shares.release(number),
            (Self::Opens(shares, number), Err(error)) if error.applied() == Some(false) => {
                shares.release(number);
            }
            (Self::Ends(..), Ok(Outcome::Rejected(_)) | Err(_)) => {}
            (Self::Ends(shares, number), Ok(_)) => shares.release(number),
            (Self::Opens(..) | Self::None, _) => {}
        }
    }
}
