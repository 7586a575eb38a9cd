//! Lets concurrent runs of `larder bench` share the free memory of a keyspace.
//!
//! A run writes the bytes that it needs into one of a few well-known keys, and then reads the
//! others. So of two runs that begin together, at least one sees the other. The key has a TTL,
//! which frees the reservation of a run that was killed.

use std::{convert::Infallible, time::Duration};

use bytes::Bytes;
use tokio::time::sleep;

use super::PREFIX;
use crate::{
    bench::{ErrorKind, RedisTarget, Routed},
    client::{Client, Condition, SetOptions},
    state::ENTRY_OVERHEAD_BYTES,
};

/// The most runs that have a reservation at the same time.
const SLOTS: usize = 32;
const TTL: Duration = Duration::from_secs(60);
/// More than the key of a reservation takes.
pub(super) const RESERVATION_BYTES: u64 = ENTRY_OVERHEAD_BYTES + 64;

/// The keyspace or the database of a run.
pub(super) enum Store {
    Grpc(Client),
    Redis(Routed<RedisTarget>),
}

impl Store {
    /// Returns false if the key must be absent, and is not.
    async fn set(&self, key: &str, value: u64, if_absent: bool) -> Result<bool, String> {
        let value = value.to_string();
        match self {
            Self::Grpc(client) => {
                let condition = if if_absent { Condition::IfAbsent } else { Condition::None };
                let options = SetOptions { condition, ttl: TTL.into(), return_previous: false };
                match client.set_with(key.to_owned(), value, options).await {
                    Err(error) if error.is_condition_failed() => Ok(false),
                    set => set.map(|_| true).map_err(|error| error.to_string()),
                }
            }
            Self::Redis(server) => {
                let seconds = TTL.as_secs().to_string();
                let words = ["SET", key, &value, "EX", &seconds, "NX"].map(str::as_bytes);
                Ok(ask(server, &words[..5 + usize::from(if_absent)]).await?.is_some())
            }
        }
    }

    /// The bytes that a key reserves.
    async fn get(&self, key: &str) -> Result<u64, String> {
        let value = match self {
            Self::Grpc(client) => {
                let got = client.get(key.to_owned()).await.map_err(|error| error.to_string())?;
                got.found.map(|found| found.value)
            }
            Self::Redis(server) => ask(server, &[b"GET", key.as_bytes()]).await?,
        };
        Ok(value.and_then(|value| str::from_utf8(&value).ok()?.parse().ok()).unwrap_or(0))
    }
}

/// Sends a command whose first argument is its key.
async fn ask(server: &Routed<RedisTarget>, words: &[&[u8]]) -> Result<Option<Bytes>, String> {
    match server.target(words[1]).ask(words).await {
        Err(kind) if kind == ErrorKind::MISS => Ok(None),
        reply => reply.map(Some).map_err(|kind| kind.to_string()),
    }
}

/// The memory that this run may fill.
pub(super) struct Reservation {
    store: Store,
    key: String,
    bytes: u64,
}

impl Reservation {
    /// Also returns the bytes that other runs have reserved.
    pub(super) async fn new(store: Store, bytes: u64) -> Result<(Self, u64), String> {
        let keys: Vec<_> = (0..SLOTS).map(|slot| format!("{PREFIX}-run-{slot}")).collect();
        for key in &keys {
            if store.set(key, bytes, true).await? {
                let mut others = 0u64;
                for other in keys.iter().filter(|other| *other != key) {
                    others = others.saturating_add(store.get(other).await?);
                }
                return Ok((Self { store, key: key.clone(), bytes }, others));
            }
        }
        Err(format!("{SLOTS} other runs use this keyspace"))
    }

    /// Holds a reservation, if there is one, while `run` lasts.
    pub(super) async fn hold<T>(reservation: Option<Self>, run: impl Future<Output = T>) -> T {
        let Some(reservation) = reservation else { return run.await };
        let done = tokio::select! {
            done = run => done,
            never = reservation.renew() => match never {},
        };
        reservation.release().await;
        done
    }

    async fn renew(&self) -> Infallible {
        loop {
            sleep(TTL / 6).await;
            // The load may have stalled the server. The next renewal comes in time.
            drop(self.store.set(&self.key, self.bytes, false).await);
        }
    }

    /// If this fails or takes long, the TTL ends the reservation.
    pub(super) async fn release(self) {
        let delete = async {
            match &self.store {
                Store::Grpc(client) => drop(client.delete(self.key.clone()).await),
                Store::Redis(server) => drop(ask(server, &[b"DEL", self.key.as_bytes()]).await),
            }
        };
        let _ = tokio::time::timeout(Duration::from_secs(2), delete).await;
    }
}
