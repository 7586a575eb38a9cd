//! Rapid writes, for the moments in which a fault strikes or a keyspace moves. The other
//! clients are too slow to meet a window of milliseconds.

use std::time::Duration;

use larder::proto::v1 as pb;
use rand::{random, random_range};

use crate::{
    harness::{PATIENCE, Rpc, within},
    shards::support::*,
};

/// Increments a new key in a session. Each sum must be the next one, and a retry must get its own.
pub async fn run(mut client: Rpc, keyspace: String, writes: u64) {
    let opened = client.call(pb::OpenSessionRequest { idle_ms: HOUR_MS }).await;
    let Ok(pb::OpenSessionResponse { session, .. }) = opened else { return };
    let key = format!("burst-{}", random::<u32>());
    for sequence in (1..=writes).chain([1]) {
        if sequence == writes {
            // By then, the move has ended or a new leader is elected.
            endure(A_WHILE).await;
        }
        let request = increment(&keyspace, &key, nth(session, sequence));
        endure(Duration::from_millis(random_range(0..5))).await;
        let patience = Patience::new(2 * PATIENCE);
        let sum = loop {
            match client.send(within(2 * A_WHILE, request.clone())).await {
                Ok(reply) => break reply.value,
                Err(failure) => assert!(patience.lasts(), "{key} takes no write: {failure}"),
            }
            client.rotate();
            endure(Duration::from_millis(200)).await;
            back_off().await;
        };
        assert!(sum == sequence as i64, "increment {sequence} of {key} got the sum {sum}");
    }
}
