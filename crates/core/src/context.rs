//! [`Ctx`]: who sends a request, and how long the caller waits. [`WriteDeadline`]: what that means
//! for a write.

use std::{
    net::{IpAddr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use tokio::time::Instant;

use crate::planted::{self, Bug};

/// An attempt of a write needs this much time left, or a fifth of its request's timeout if that is
/// less. Otherwise its outcome would stay unknown, and so would a refusal that arrives too late.
const COMMIT_TIME: Duration = Duration::from_millis(400);
/// How long the client of a pop that was sent waits for its outcome.
pub const POP_TIMEOUT: Duration = Duration::from_secs(60);
/// Its node waits for as long as the pop may still be applied, so that the job can go back.
const OUTCOME_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// What a request carries besides its content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ctx {
    /// How long the caller still waits. A forwarded request takes the remaining time along.
    pub timeout: Duration,
    /// How long the caller has waited for the earlier steps of the request.
    pub spent: Duration,
    /// Whether the request pops, so that an unknown outcome would lose a job. `timeout` then
    /// decides only whether its write is sent.
    pub pops: bool,
    /// The caller's role.
    pub role: RoleId,
    /// The caller's address; `None` for this node's own requests.
    pub from: Option<SocketAddr>,
    /// False for a gRPC client that may refuse a response with a large value.
    pub takes_large_values: bool,
    /// Whether the write puts back elements that a blocking pop has taken. They were stored before,
    /// so the cluster's current value limit does not apply.
    pub puts_back: bool,
    /// For the write of a restore, the bytes of stream metadata by which it may exceed the cap.
    pub restored_metadata: u32,
    /// Whether the write must not overtake this node's earlier in-order writes on its way to the
    /// leader.
    pub in_order: bool,
}

impl Ctx {
    /// The timeout of a request without a deadline.
    pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

    /// The context of this node's own requests.
    pub const fn within(timeout: Duration) -> Self {
        Self {
            timeout,
            spent: Duration::ZERO,
            pops: false,
            role: RoleId::NODE,
            from: None,
            takes_large_values: true,
            puts_back: false,
            restored_metadata: 0,
            in_order: false,
        }
    }

    /// The context for the next step of a request that started at `begun`.
    pub fn remaining(self, begun: Instant) -> Self {
        let elapsed = begun.elapsed();
        Self { timeout: self.timeout.saturating_sub(elapsed), spent: self.spent + elapsed, ..self }
    }

    /// The same after a wait that the caller has asked for, and which leaves the time for one
    /// write.
    pub fn after_wait(self, begun: Instant) -> Self {
        Self { spent: Duration::ZERO, ..self.remaining(begun) }
    }

    /// Whether an attempt that begins now has the time to commit.
    pub fn has_time_to_commit(self) -> bool {
        self.timeout > self.commit_time()
    }

    fn commit_time(self) -> Duration {
        COMMIT_TIME.min((self.spent + self.timeout) / 5)
    }

    /// The deadline of a write that begins now.
    pub fn write_deadline(self) -> WriteDeadline {
        let now = Instant::now();
        let (due, begin_by) =
            (now + self.timeout, now + self.timeout.saturating_sub(self.commit_time()));
        let waits = self.pops && !planted::has(Bug::AbandonedPop);
        let end = if waits { due.max(now + OUTCOME_TIMEOUT) } else { due };
        WriteDeadline { begin_by, due, end }
    }
}

/// The times that bound a write, in their order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WriteDeadline {
    /// A write that is still queued at this time is refused, and surely not applied.
    pub begin_by: Instant,
    /// The deadline of its request, which the next node on its way gets.
    pub due: Instant,
    /// When the caller stops waiting for the outcome of a write that was sent.
    pub end: Instant,
}

impl WriteDeadline {
    /// For a write that is due at this time.
    pub fn at(due: Instant) -> Self {
        Ctx::within(due.saturating_duration_since(Instant::now())).write_deadline()
    }

    /// The same for a write of another node. That node may pop, or fence the write, so the outcome
    /// is always awaited.
    pub fn forwarded(due: Instant) -> Self {
        let timeout = due.saturating_duration_since(Instant::now());
        Ctx { pops: true, ..Ctx::within(timeout) }.write_deadline()
    }

    /// Whether the caller waits for the outcome beyond the deadline of its request.
    pub fn outlasts_request(&self) -> bool {
        self.end > self.due
    }
}

impl Default for Ctx {
    fn default() -> Self {
        Self::within(Self::DEFAULT_TIMEOUT)
    }
}

/// Identifies a role together with the proof by which a client has authenticated: one token,
/// certificate or service account. It has the role's present permissions, and none once the proof
/// is gone.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct RoleId(pub(crate) u64);

impl RoleId {
    /// This node itself.
    pub const NODE: Self = Self(0);
    /// An unauthenticated client.
    pub const STRANGER: Self = Self(u64::MAX);

    /// The id as a number.
    pub fn number(self) -> u64 {
        self.0
    }
}

/// One client, as limits count it: a role at an IP address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Owner {
    pub(crate) role: RoleId,
    pub(crate) address: IpAddr,
}

impl Owner {
    /// The owner of what a request opens; `None` for this node itself.
    pub(crate) fn of(ctx: Ctx) -> Option<Self> {
        let address = match ctx.from?.ip().to_canonical() {
            // One client usually has a whole /64 network.
            IpAddr::V6(address) => {
                let network = address.to_bits() >> 64 << 64;
                IpAddr::V6(Ipv6Addr::from_bits(network))
            }
            address => address,
        };
        Some(Self { role: ctx.role, address })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_time_to_commit_does_not_shrink_with_the_time_that_is_left() {
        for (timeout_ms, commit_ms) in [(2800, 400), (100, 20)] {
            let [timeout, commit] = [timeout_ms, commit_ms].map(Duration::from_millis);
            let (mut ctx, last) = (Ctx::within(timeout), Instant::now() + timeout - commit);
            while ctx.has_time_to_commit() {
                assert_eq!(ctx.write_deadline().begin_by, last);
                let begun = Instant::now();
                tokio::time::advance(Duration::from_millis(10)).await;
                ctx = ctx.remaining(begun);
            }
            assert_eq!(Instant::now(), last);
        }
    }
}
