//! Rapid writes, for the moments in which a fault strikes or a keyspace moves. The other
//! clients are too slow to meet a window of milliseconds.

use std::time::Duration;

use larder::proto::{
    Unary,
    v1::{self as pb, touch_request::Change},
};
use rand::{random, random_range};

use crate::{
    harness::{PATIENCE, Rpc, within},
    shards::support::*,
};

/// Far longer than a run.
const DAY_MS: i64 = 24 * HOUR_MS;

/// Increments a new key in a session. Each sum must be the next one, and a retry must get its own.
pub async fn count(mut client: Rpc, keyspace: String, writes: u64) {
    let Some(session) = open(&client).await else { return };
    let key = format!("burst-{}", random::<u32>());
    for sequence in (1..=writes).chain([1]) {
        if sequence == writes {
            // By then, the move has ended or a new leader is elected.
            endure(A_WHILE).await;
        }
        let request = increment(&keyspace, &key, nth(session, sequence));
        let sum = send(&mut client, &key, request).await.value;
        assert!(sum == sequence as i64, "increment {sequence} of {key} got the sum {sum}");
    }
}

/// Extends the TTL of a new key by a day each time. That changes neither its value nor its version.
pub async fn extend(mut client: Rpc, keyspace: String, writes: u64) {
    let Some(session) = open(&client).await else { return };
    let key = format!("burst-{}", random::<u32>());
    let first = set(&keyspace, &key, "");
    let first = pb::SetRequest { ttl_ms: Some(DAY_MS), session: nth(session, 1), ..first };
    send(&mut client, &key, first).await;
    for sequence in 2..=writes {
        if sequence == writes {
            endure(A_WHILE).await;
        }
        let request = pb::TouchRequest {
            key: bytes(&key),
            keyspace: keyspace.clone(),
            change: Some(Change::ExtendMs(DAY_MS)),
            session: nth(session, sequence),
            ..Default::default()
        };
        let ttl_ms = send(&mut client, &key, request).await.ttl_ms.unwrap_or(0);
        let days = (ttl_ms + DAY_MS / 2) / DAY_MS;
        assert!(days == sequence as i64, "the TTL of {key} has {days} days, not {sequence}");
    }
}

async fn open(client: &Rpc) -> Option<u64> {
    Some(client.call(pb::OpenSessionRequest { idle_ms: HOUR_MS }).await.ok()?.session)
}

/// Sends a write of a session until it has a reply.
async fn send<M: Unary + Clone + 'static>(client: &mut Rpc, key: &str, request: M) -> M::Answer {
    endure(Duration::from_millis(random_range(0..5))).await;
    let patience = Patience::new(2 * PATIENCE);
    loop {
        match client.send(within(2 * A_WHILE, request.clone())).await {
            Ok(reply) => return reply,
            Err(failure) => assert!(patience.lasts(), "{key} takes no write: {failure}"),
        }
        client.rotate();
        endure(Duration::from_millis(200)).await;
        back_off().await;
    }
}
