//! The judge of renewals. Holders take a short lock or fill lease, and renew it for longer. Once
//! the first TTL is over, they must still have it, even if their keyspace has moved meanwhile.

use std::time::Duration;

use futures::future::join_all;
use larder::proto::v1::{self as pb, keep_fill_request::Action};
use rand::{random, random_range};
use tokio::time::Instant;

use super::judges::{ATTEMPT, Step};
use crate::{
    harness::{Failure, Rpc, within},
    shards::{promises::earliest_expiry, support::*},
};

const KEYSPACE: &str = "1";
/// The shortest TTL of a lock.
const FIRST_TTL_MS: i64 = 1000;
const RENEWED_TTL_MS: i64 = 5000;
/// So many holders renew at different times, because a move has only brief rounds.
const HOLDERS: usize = 12;

struct Claim {
    is_lock: bool,
    name: String,
    token: u64,
}

impl Claim {
    async fn take(client: &Rpc, is_lock: bool) -> Option<Self> {
        let name = format!("renewed-{}", random::<u64>());
        let token = if is_lock {
            let request = pb::LockRequest { ttl_ms: FIRST_TTL_MS, ..lock(KEYSPACE, &name, 0) };
            client.send(within(ATTEMPT, request)).await.ok()?.token
        } else {
            let fill = Some(pb::Fill { lease_ms: FIRST_TTL_MS, refresh_ms: 0 });
            let request = pb::GetRequest { fill, ..get(KEYSPACE, &name) };
            client.send(within(ATTEMPT, request)).await.ok()?.fill_token
        };
        Some(Self { is_lock, name, token })
    }

    async fn renew(&self, client: &Rpc, ttl_ms: i64) -> Result<(), Failure> {
        let (keyspace, name, token) = (KEYSPACE.into(), bytes(&self.name), self.token);
        if self.is_lock {
            let request = pb::KeepAliveRequest { keyspace, name, token, ttl_ms };
            return client.send(within(ATTEMPT, request)).await.map(drop);
        }
        let action = Some(Action::LeaseMs(ttl_ms));
        let request = pb::KeepFillRequest { keyspace, key: name, fill_token: token, action };
        client.send(within(ATTEMPT, request)).await.map(drop)
    }
}

/// Each request of a holder goes to another node.
pub async fn judge(clients: [&Rpc; 3]) -> Step {
    let steps = join_all((0..HOLDERS).map(|holder| hold(clients, holder % 2 == 0))).await;
    steps.into_iter().flatten().reduce(Result::and)
}

async fn hold([first, second, third]: [&Rpc; 3], is_lock: bool) -> Step {
    endure(Duration::from_millis(random_range(0..1500))).await;
    let claim = Claim::take(first, is_lock).await?;
    endure(Duration::from_millis(random_range(0..800))).await;
    let renewed = Instant::now();
    claim.renew(second, RENEWED_TTL_MS).await.ok()?;
    endure(Duration::from_millis(FIRST_TTL_MS as u64 + 200)).await;
    let Err(failure) = claim.renew(third, FIRST_TTL_MS).await else { return Some(Ok(())) };
    let (after, ttl) = (renewed.elapsed(), Duration::from_millis(RENEWED_TTL_MS as u64));
    let is_lost = failure.reason == "NOT_HELD" && after < earliest_expiry(ttl);
    let what = if is_lock { "lock" } else { "fill lease" };
    is_lost.then(|| Err(format!("a {what} has ended {after:?} after its renewal for {ttl:?}")))
}
