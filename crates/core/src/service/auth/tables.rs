//! Applies the per-client quotas ([`Quota`]) to writes that open or end a session or a lease.
//!
//! The replicated state has one *table* of sessions, and one of *claims*: the leases of locks and
//! of missing keys that are being filled. All clients share them. `Tables::enter` counts what a
//! write will open before it is sent, and `Effect::settle` corrects the count by its outcome.

use std::{
    collections::HashSet,
    net::IpAddr,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use futures::FutureExt;

use super::quota::{Quota, TableUsage};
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

/// The sessions and claims that this node's clients hold.
pub(crate) struct Tables {
    /// Counts sessions, by their ids.
    sessions: Table,
    /// Counts the bytes of claims, by their tokens.
    claims: Table,
    /// The provisional number for the next claim, which has no token until it is applied.
    next_claim: AtomicU64,
}

/// The quota of one table, with its settings.
struct Table {
    shares: Quota,
    /// The amount that each client may hold without a check of the table's usage.
    unchecked_amount: u64,
    /// The label under which the metrics count a refusal.
    limit: Limit,
    kind: TableKind,
    /// Picks the table's usage from the limits of the state.
    usage: fn(&LimitsInfo) -> TableUsage,
    /// For the error message: what the table holds, and how to free some.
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
    /// The operation opens the session or claim with this number, which is already counted.
    Opens(&'a Quota, u64),
    /// The operation ends the session or claim with this number.
    Ends(&'a Quota, u64),
}

impl Default for Tables {
    fn default() -> Self {
        Self {
            sessions: Table {
                shares: Quota::default(),
                unchecked_amount: 64,
                limit: Limit::Sessions,
                kind: TableKind::Sessions,
                usage: |limits| TableUsage { used: limits.sessions, limit: MAX_SESSIONS as u64 },
                what: "sessions; close some",
            },
            claims: Table {
                shares: Quota::default(),
                unchecked_amount: 16 * 1024,
                limit: Limit::ClaimBytes,
                kind: TableKind::Claims,
                usage: |limits| TableUsage {
                    used: limits.claims_bytes,
                    limit: limits.claims_bytes_limit,
                },
                what: "locks and fill leases; release some",
            },
            // Tokens are revisions, which never reach this value, so the numbers do not collide.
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
            // Max memory limits what other operations write, or only administrators may send them.
            // The renewal of a claim on another shard only moves its expiry.
            TableChange::None => {
                if let Operation::KeepLock { token, ttl_ms, .. }
                | Operation::KeepFill { token, ttl_ms: Some(ttl_ms), .. } = operation
                    && is_elsewhere(cache, *keyspace)
                {
                    self.claims.shares.expire_after(*token, Duration::from_millis(*ttl_ms));
                }
                return Ok(Effect::None);
            }
        };
        let Some(owner) = Owner::of(ctx) else { return Ok(Effect::None) };
        // Boxed, so that this large future does not enlarge that of every write.
        table
            .take(owner, Opening { number, amount }, *keyspace, ctx, cache, metrics)
            .boxed()
            .await?;
        if let Operation::Lock { ttl_ms, .. } | Operation::ClaimFill { ttl_ms, .. } = operation
            && is_elsewhere(cache, *keyspace)
        {
            table.shares.expire_after(number, Duration::from_millis(*ttl_ms));
        }
        Ok(Effect::Opens(&table.shares, number))
    }

    /// The role and address that have opened a session, as far as this node knows.
    pub(crate) fn opener(&self, session: u64) -> Option<(RoleId, IpAddr)> {
        self.sessions.shares.owner(session).map(|owner| (owner.role, owner.address))
    }

    /// The same for the claim with this token.
    pub(crate) fn claimant(&self, token: u64) -> Option<(RoleId, IpAddr)> {
        self.claims.shares.owner(token).map(|owner| (owner.role, owner.address))
    }
}

impl Table {
    /// Counts a new session or claim for its owner. Beyond a small amount, first removes those that
    /// have ended, and checks the table's usage.
    async fn take(
        &self,
        owner: Owner,
        Opening { number, amount }: Opening,
        keyspace: u32,
        ctx: Ctx,
        cache: &dyn Cache,
        metrics: &Metrics,
    ) -> Result<()> {
        if self.shares.take_if_small(owner, number, amount, self.unchecked_amount) {
            return Ok(());
        }
        if self.shares.begin_sweep_if_due() {
            let open = self.kind.open(cache, ctx).await?;
            self.shares.retain(|number| open.contains(&number));
        }
        let own = Ctx::within(ctx.timeout);
        let limits = ask(cache, GetLimits {}, Consistency::LOCAL, own).await?.found;
        let limits =
            cache.sharded().and_then(|router| router.limits_for(keyspace)).unwrap_or(limits);
        if self.shares.take(owner, number, amount, (self.usage)(&limits)) {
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
    /// Corrects the count by the result of the write. After an unknown outcome, the session or
    /// claim keeps counting.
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
