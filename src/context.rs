//! [`Ctx`]: who sends a request, and how long the caller waits.

use std::{
    net::{IpAddr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use tokio::time::Instant;

/// What a request carries besides its content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ctx {
    /// How long the caller still waits. A forwarded request takes the remaining time along.
    pub timeout: Duration,
    /// The caller's role.
    pub role: RoleId,
    /// The caller's address; `None` for this node's own requests.
    pub from: Option<SocketAddr>,
    /// False for a gRPC client that may refuse a response with a large value.
    pub takes_large_values: bool,
    /// Whether the write puts back elements that a blocking pop has taken. They were stored before,
    /// so the cluster's current value limit does not apply.
    pub puts_back: bool,
    /// Set if the write must not overtake this node's earlier in-order writes on its way to the
    /// leader. The number estimates the most bytes of its answer.
    pub in_order: Option<u32>,
}

impl Ctx {
    /// The timeout of a request without a deadline.
    pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

    /// The context of this node's own requests.
    pub const fn within(timeout: Duration) -> Self {
        Self {
            timeout,
            role: RoleId::NODE,
            from: None,
            takes_large_values: true,
            puts_back: false,
            in_order: None,
        }
    }

    /// The context for the next step of a request that started at `begun`.
    pub fn remaining(self, begun: Instant) -> Self {
        Self { timeout: self.timeout.saturating_sub(begun.elapsed()), ..self }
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
