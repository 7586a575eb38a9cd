//! The judge of values. A write of any size is stored whole and unchanged, or not at all, and its
//! reply says which. Each value has its own key.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use larder::proto::v1 as pb;
use rand::{random_range, random_ratio};
use tokio::time::timeout;

use super::{
    judges::{ATTEMPT, Step},
    payload::Payload,
    scripts::Endpoint,
};
use crate::{
    harness::{Failure, PATIENCE, Rpc, converges, within},
    shards::{promises::Said, resp::Redis, support::*},
};

const KEYSPACE: &str = "2";
/// So many stored values stay, and pass through snapshots, restarts and moves.
const KEPT: usize = 6;
/// A larger value is deleted soon, because each snapshot and backup would copy it.
const LARGEST_KEPT_BYTES: usize = 100_000;

/// The writes whose keys may exist, in their order, each with what is known of its outcome.
#[derive(Default)]
struct Ledger {
    writes: BTreeMap<u64, (Payload, Said)>,
    count: u64,
    /// The sizes of the large values that are still to be written.
    large: Vec<usize>,
}

#[derive(Clone)]
pub struct Values(Arc<Mutex<Ledger>>);

impl Values {
    pub fn new(large: Vec<usize>) -> Self {
        Self(Arc::new(Mutex::new(Ledger { large, ..Ledger::default() })))
    }

    fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.0.lock().unwrap()
    }

    /// Writes a value, reads it at another node, and deletes an old one. The few large values of a
    /// run wait for faults.
    pub async fn judge(&self, writer: Endpoint<'_>, reader: &Rpc, has_faults: bool) -> Step {
        let large = (has_faults && random_ratio(1, 6)).then(|| self.ledger().large.pop());
        let payload = large.flatten().map_or_else(Payload::small, Payload::new);
        let write = match random_range(0..4) {
            0 => self.write_by_redis(writer.0, payload, 1).await?,
            1 => self.write_by_redis(writer.0, payload, random_range(2..30)).await?,
            _ => self.write(writer.1, payload, A_WHILE).await,
        };
        (self.ledger().writes[&write].1 == Said::Applied).then_some(())?;
        if let Err(wrong) = self.check(reader, write).await.ok()? {
            return Some(Err(wrong));
        }
        while let Some(old) = self.surplus() {
            if let Err(wrong) = self.check(reader, old).await.ok()? {
                return Some(Err(wrong));
            }
            self.delete(reader, old).await.ok()?;
        }
        Some(Ok(()))
    }

    /// Checks all keys that are left, and deletes them. The faults must have ended.
    pub async fn judge_final_state(&self, client: &Rpc) -> Result<(), String> {
        let writes: Vec<_> = self.ledger().writes.keys().copied().collect();
        for write in writes {
            let check = async || Ok(self.check(client, write).await?);
            converges("the last read of a value", PATIENCE, check).await?;
            // A scan takes no large value.
            if self.ledger().writes[&write].0.bytes > LARGEST_KEPT_BYTES {
                let delete = async || Ok(self.delete(client, write).await?);
                converges("the deletion of a value", PATIENCE, delete).await;
            }
        }
        Ok(())
    }

    /// Writes by gRPC, and returns the number of the write.
    pub async fn write(&self, client: &Rpc, payload: Payload, deadline: Duration) -> u64 {
        let write = self.begin(payload);
        let reply = client.send(within(deadline, set(KEYSPACE, key(write), payload.text()))).await;
        self.ledger().writes.insert(write, (payload, Said::of(&reply)));
        write
    }

    /// Sends one `SET`, or a transaction that appends the value in parts.
    async fn write_by_redis(&self, socket: &str, payload: Payload, parts: usize) -> Option<u64> {
        let mut redis = timeout(ATTEMPT, Redis::try_at(socket, KEYSPACE)).await.ok()??;
        let (write, value) = (self.begin(payload), payload.text());
        let commands = if parts == 1 {
            format!("SET {} {value}", key(write))
        } else {
            let append = |part: &[u8]| format!("APPEND {} {}\n", key(write), text(part));
            let parts = value.as_bytes().chunks(value.len().div_ceil(parts));
            format!("MULTI\n{}EXEC", parts.map(append).collect::<String>())
        };
        let reply = timeout(3 * ATTEMPT, redis.try_ask(&commands)).await.ok().flatten();
        self.ledger().writes.insert(write, (payload, Said::of_redis(reply.as_deref())));
        Some(write)
    }

    fn begin(&self, payload: Payload) -> u64 {
        let ledger = &mut *self.ledger();
        ledger.count += 1;
        ledger.writes.insert(ledger.count, (payload, Said::Unknown));
        ledger.count
    }

    /// A stored value that is too large or too old to stay.
    fn surplus(&self) -> Option<u64> {
        let ledger = self.ledger();
        let stored = ledger.writes.iter().filter(|(_, (_, said))| *said == Said::Applied);
        let mut newest_first = stored.rev().enumerate();
        let (_, (write, _)) = newest_first.find(|(rank, (_, (payload, _)))| {
            *rank >= KEPT || payload.bytes > LARGEST_KEPT_BYTES
        })?;
        Some(*write)
    }

    async fn check(&self, client: &Rpc, write: u64) -> Result<Result<(), String>, Failure> {
        let (payload, said) = self.ledger().writes[&write];
        let mut request = within(ATTEMPT, get(KEYSPACE, key(write)));
        request.metadata_mut().insert("larder-large-values", "1".parse().unwrap());
        let reply = client.send(request).await?;
        let verdict = match (said, reply.found) {
            (Said::Applied, false) => Err("it is missing".to_owned()),
            (Said::NotApplied, true) => Err("it exists".to_owned()),
            (_, true) => payload.check(&reply.value),
            (_, false) => Ok(()),
        };
        Ok(verdict.map_err(|wrong| format!("the write of {} was {said:?}: {wrong}", key(write))))
    }

    async fn delete(&self, client: &Rpc, write: u64) -> Result<(), Failure> {
        self.ledger().writes.entry(write).and_modify(|(_, said)| *said = Said::Unknown);
        let (keyspace, key) = (KEYSPACE.into(), bytes(key(write)));
        let request = pb::DeleteRequest { keyspace, key, ..Default::default() };
        client.send(within(ATTEMPT, request)).await?;
        self.ledger().writes.remove(&write);
        Ok(())
    }
}

fn key(write: u64) -> String {
    format!("value-{write}")
}
