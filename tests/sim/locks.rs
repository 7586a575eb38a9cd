//! The judge of locks that expire. A holder never renews its lock, and two clients wait for it. One
//! gets it after the TTL, with a higher token. The token of the old holder then opens nothing.

use std::time::Duration;

use larder::proto::{
    Unary,
    v1::{self as pb, compare::Test},
};
use rand::random;
use tokio::time::Instant;

use super::judges::{ATTEMPT, Step};
use crate::{
    harness::{Rpc, within},
    shards::{promises::earliest_expiry, support::*},
};

const KEYSPACE: &str = "1";
/// The shortest TTL of a lock.
const OLD_TTL_MS: i64 = 1000;
/// The longest step. The new holder's lock lasts much longer.
pub const STEP: Duration = Duration::from_secs(10);
const NEW_TTL_MS: i64 = 30_000;

async fn send<M: Unary + 'static>(client: &Rpc, message: M) -> Option<M::Answer> {
    client.send(within(ATTEMPT, message)).await.ok()
}

/// Each client has its own node. The caller must end the step after [`STEP`].
pub async fn judge([old, first, second]: [&Rpc; 3]) -> Step {
    let (name, sent) = (format!("expiring-lock-{}", random::<u64>()), Instant::now());
    let request = pb::LockRequest { ttl_ms: OLD_TTL_MS, ..lock(KEYSPACE, &name, 0) };
    let old_token = send(old, request).await?.token;
    let contend = async |client| {
        let request = pb::LockRequest { ttl_ms: NEW_TTL_MS, ..lock(KEYSPACE, &name, 1500) };
        let reply = send(client, request).await.filter(|reply| reply.held)?;
        Some((reply.token, sent.elapsed()))
    };
    let (token, after) = match tokio::join!(contend(first), contend(second)) {
        (Some(one), Some(other)) => return Some(Err(format!("two holders: {one:?}, {other:?}"))),
        (one, other) => one.or(other)?,
    };
    if token <= old_token || after < earliest_expiry(Duration::from_millis(OLD_TTL_MS as u64)) {
        return Some(Err(format!("token {token} holds the lock {after:?} after {old_token}")));
    }
    if let Some(what) = success_of_old_holder(old, &name, old_token).await {
        return Some(Err(format!("{what} with token {old_token} succeeds beside token {token}")));
    }
    let write = send(first, guarded(KEYSPACE, &name, Test::LockToken(token), "new")).await?;
    Some(ensure(write.succeeded, format!("token {token} has lost its lock")))
}

/// The first request that accepts the old token.
async fn success_of_old_holder(client: &Rpc, name: &str, token: u64) -> Option<&'static str> {
    let write = send(client, guarded(KEYSPACE, name, Test::LockToken(token), "old")).await;
    if write.is_some_and(|write| write.succeeded) {
        return Some("a write");
    }
    let keyspace = KEYSPACE.into();
    let renewal = pb::KeepAliveRequest { keyspace, name: bytes(name), token, ttl_ms: OLD_TTL_MS };
    if send(client, renewal).await.is_some() {
        return Some("KeepAlive");
    }
    send(client, unlock(KEYSPACE, name, token)).await.map(|_| "Unlock")
}
