//! Writes of every kind. Afterwards a data directory holds everything that Larder can store.
//!
//! Secrets such as the tokens of locks are stored as keys with the prefix `known/`. So `facts` can
//! ask for what they stand for, on any later day and with any later release.

use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join_all;
use larder::proto::v1::{
    self as pb, Policy, batch_operation::Operation, cache_client::CacheClient,
    condition::Condition, keyspaces_client::KeyspacesClient, locks_client::LocksClient,
    touch_request::Change,
};
use tonic::{
    Code, Status,
    transport::{Channel, Endpoint},
};

use crate::{
    harness::Redis,
    harness::{Node, timed},
};

const HOUR_MS: i64 = 60 * 60 * 1000;
const DAY_MS: i64 = 24 * HOUR_MS;
/// The longest time to live: 100 years.
const LONGEST_MS: i64 = 3_162_240_000_000;
/// The year 2100, in seconds since 1970.
const YEAR_2100: &str = "4102444800";
/// The longest key.
const KEY_BYTES: usize = 4096;
/// The largest value.
const VALUE_BYTES: usize = 1 << 20;
/// The most fields of a hash.
const FIELDS: usize = 10_000;

/// A script that changes keys.
pub const SCRIPT: &str = "redis.call('set', KEYS[1], ARGV[1]) return redis.call('incr', KEYS[2])";

/// Its SHA-1, by which clients call it.
pub const SCRIPT_SHA1: &str = "7195b9cdbf4803fbb9b50d477b46a84486cd153a";

/// Clients of one node.
pub struct Clients {
    pub cache: CacheClient<Channel>,
    pub keyspaces: KeyspacesClient<Channel>,
    pub locks: LocksClient<Channel>,
    pub redis: Redis,
}

fn text(status: Status) -> String {
    format!("{:?}: {}", status.code(), status.message())
}

/// A write that must succeed, except for this refusal.
fn unless<T>(code: Code, done: Result<T, Status>) -> Result<(), String> {
    done.map(drop).or_else(|status| if status.code() == code { Ok(()) } else { Err(text(status)) })
}

fn set(key: impl Into<Bytes>, value: impl Into<Bytes>) -> pb::SetRequest {
    pb::SetRequest { key: key.into(), value: value.into(), ..Default::default() }
}

fn hash(fields: impl Iterator<Item = (String, Vec<u8>)>) -> Option<pb::Hash> {
    let field =
        |(name, value): (String, Vec<u8>)| pb::HashField { name: name.into(), value: value.into() };
    Some(pb::Hash { fields: fields.map(field).collect() })
}

impl Clients {
    pub async fn of(node: &Node) -> Result<Self, String> {
        let channel = Endpoint::from_shared(format!("http://{}", node.endpoint()))
            .unwrap()
            .connect_timeout(Duration::from_secs(2))
            .connect_lazy();
        Ok(Self {
            cache: CacheClient::new(channel.clone()),
            keyspaces: KeyspacesClient::new(channel.clone()),
            locks: LocksClient::new(channel),
            redis: Redis::connect(&node.socket(3)).await?,
        })
    }

    /// Writes everything. Can be repeated.
    pub async fn write_everything(&mut self) -> Result<(), String> {
        self.keyspaces().await?;
        self.strings().await?;
        self.times().await?;
        self.conditions().await?;
        self.redis().await?;
        self.evictions().await?;
        self.session().await?;
        self.claims().await
    }

    /// Writes a few changes, for a log behind the last snapshot.
    pub async fn write_a_little(&mut self) -> Result<(), String> {
        self.times().await?;
        self.conditions().await?;
        self.redis().await
    }

    /// Writes a key.
    pub async fn set(&mut self, request: pb::SetRequest) -> Result<u64, String> {
        Ok(self.cache.set(timed(request)).await.map_err(text)?.into_inner().version)
    }

    /// Keeps a number under which `facts` find something.
    pub async fn know(&mut self, name: &str, number: u64) -> Result<(), String> {
        self.set(set(format!("known/{name}"), number.to_string())).await.map(drop)
    }

    /// The number that was stored under this name.
    pub async fn known(&mut self, name: &str) -> Result<u64, String> {
        let key = format!("known/{name}").into();
        let request = pb::GetRequest { key, ..Default::default() };
        let found = self.cache.get(timed(request)).await.map_err(text)?.into_inner().value;
        String::from_utf8_lossy(&found).parse().map_err(|error| format!("{name}: {error}"))
    }

    /// Keeps a lock, and says whether the client has it.
    pub async fn keep(&mut self, name: &'static str, token: u64) -> String {
        let request = pb::KeepAliveRequest {
            name: name.into(),
            token,
            ttl_ms: HOUR_MS,
            ..Default::default()
        };
        match self.locks.keep_alive(timed(request)).await {
            Ok(kept) if kept.get_ref().held => "has it".into(),
            Ok(_) => "waits".into(),
            Err(status) => text(status),
        }
    }

    /// Gives a lock back, or leaves its queue.
    pub async fn unlock(&mut self, name: &'static str, token: u64) -> Result<(), String> {
        let request = pb::UnlockRequest { name: name.into(), token, ..Default::default() };
        self.locks.unlock(timed(request)).await.map(drop).map_err(text)
    }

    async fn keyspaces(&mut self) -> Result<(), String> {
        let limits = pb::SetLimitsRequest { cap_bytes: 48 << 20, evict: true };
        self.keyspaces.set_limits(timed(limits)).await.map_err(text)?;
        for (name, cap_bytes, policy) in [
            ("web.sessions", 8 << 20, Policy::VolatileTtl),
            ("full", 128 << 10, Policy::AllKeys),
            ("strict", 1 << 20, Policy::NoEviction),
            ("dropped", 1 << 20, Policy::Volatile),
        ] {
            let name = name.to_owned();
            let drop = pb::DropKeyspaceRequest { name: name.clone() };
            unless(Code::NotFound, self.keyspaces.drop_keyspace(timed(drop)).await)?;
            let create = pb::CreateKeyspaceRequest {
                name: name.clone(),
                cap_bytes,
                policy: policy.into(),
                shard: 0,
            };
            self.keyspaces.create_keyspace(timed(create)).await.map_err(text)?;
            self.set(pb::SetRequest { keyspace: name, ..set("first", "1") }).await?;
        }
        let change = pb::SetKeyspaceRequest {
            name: "strict".into(),
            cap_bytes: Some(2 << 20),
            ..Default::default()
        };
        self.keyspaces.set_keyspace(timed(change)).await.map_err(text)?;
        let flush = pb::FlushKeyspaceRequest { name: "strict".into() };
        self.keyspaces.flush_keyspace(timed(flush)).await.map_err(text)?;
        let drop = pb::DropKeyspaceRequest { name: "dropped".into() };
        self.keyspaces.drop_keyspace(timed(drop)).await.map_err(text)?;
        Ok(())
    }

    /// Writes the largest value.
    pub async fn write_the_largest(&mut self) -> Result<(), String> {
        self.set(set("largest", vec![0xfe; VALUE_BYTES])).await.map(drop)
    }

    async fn strings(&mut self) -> Result<(), String> {
        self.set(set("string", "a value")).await?;
        self.set(set("empty", "")).await?;
        self.set(set(vec![0, 0xff, b'\n'], vec![0xff, 0, b'\r'])).await?;
        self.set(set(vec![b'k'; KEY_BYTES], "the longest key")).await?;
        self.write_the_largest().await?;
        let zeros = set("largest", vec![0; VALUE_BYTES]);
        self.set(pb::SetRequest { keyspace: "strict".into(), ..zeros }).await?;
        let fields = [("b", "2"), ("a", "1"), ("", "")];
        let fields = fields.map(|(name, value)| (name.to_owned(), value.into()));
        let small = hash(fields.into_iter());
        self.set(pb::SetRequest { hash: small, ..set("hash/small", "") }).await?;
        let many = hash((0..FIELDS).map(|n| (n.to_string(), Vec::new())));
        self.set(pb::SetRequest { hash: many, ..set("hash/many-fields", "") }).await?;
        let large = hash((0..15).map(|n| (n.to_string(), vec![n; 64 << 10])));
        self.set(pb::SetRequest { hash: large, ..set("hash/large", "") }).await?;
        Ok(())
    }

    async fn times(&mut self) -> Result<(), String> {
        for (key, ttl_ms) in [("hour", HOUR_MS), ("month", 30 * DAY_MS), ("longest", LONGEST_MS)] {
            for keyspace in ["", "web.sessions"] {
                let (keyspace, ttl_ms) = (keyspace.to_owned(), Some(ttl_ms));
                let key = format!("ttl/{key}");
                self.set(pb::SetRequest { keyspace, ttl_ms, ..set(key, "expires") }).await?;
            }
        }
        for (key, change) in [
            ("touched", Change::SetTtlMs(2 * DAY_MS)),
            ("extended", Change::ExtendMs(DAY_MS)),
            ("kept-for-ever", Change::Remove(true)),
        ] {
            let key = Bytes::from(format!("ttl/{key}"));
            let before = pb::SetRequest { ttl_ms: Some(DAY_MS), ..set(key.clone(), "before") };
            self.set(before).await?;
            self.set(pb::SetRequest { keep_ttl: true, ..set(key.clone(), "after") }).await?;
            let touch = pb::TouchRequest { key, change: Some(change), ..Default::default() };
            self.cache.touch(timed(touch)).await.map_err(text)?;
        }
        self.set(pb::SetRequest { ttl_ms: Some(1), ..set("ttl/over", "expired") }).await?;
        Ok(())
    }

    async fn conditions(&mut self) -> Result<(), String> {
        let key = || Bytes::from_static(b"counter");
        let absent = Some(pb::Condition { condition: Some(Condition::IfAbsent(true)) });
        let absent = pb::SetRequest { condition: absent, ..set("string", "refused") };
        let refused = self.cache.set(timed(absent)).await;
        if !refused.as_ref().is_err_and(|status| status.code() == Code::FailedPrecondition) {
            return Err(format!("a condition that does not hold: {refused:?}"));
        }
        let delete = pb::DeleteRequest { key: key(), ..Default::default() };
        self.cache.delete(timed(delete)).await.map_err(text)?;
        let increment = pb::IncrementRequest {
            key: key(),
            delta: -7,
            initial: Some(3),
            ttl_ms: Some(DAY_MS),
            ..Default::default()
        };
        self.cache.increment(timed(increment.clone())).await.map_err(text)?;
        let operation = |operation| pb::BatchOperation { operation: Some(operation) };
        let operations = vec![
            operation(Operation::Increment(increment)),
            operation(Operation::Set(set("batch/set", "1"))),
            operation(Operation::Set(set("batch/deleted", "1"))),
            operation(Operation::Delete(pb::DeleteRequest {
                key: "batch/deleted".into(),
                ..Default::default()
            })),
        ];
        let batch = pb::BatchRequest { operations, ..Default::default() };
        self.cache.batch(timed(batch)).await.map_err(text)?;
        for exists in [true, false] {
            let test = Some(pb::compare::Test::Exists(exists));
            let compare = pb::Compare { key: key(), test, ..Default::default() };
            let txn = pb::TxnRequest {
                compares: vec![compare],
                then: vec![operation(Operation::Set(set("txn/then", "applied")))],
                otherwise: vec![operation(Operation::Set(set("txn/otherwise", "applied")))],
                ..Default::default()
            };
            self.cache.txn(timed(txn)).await.map_err(text)?;
        }
        for n in 0..20 {
            self.set(set(format!("gone/{n}"), "deleted with its prefix")).await?;
        }
        let delete = pb::DeletePrefixRequest { prefix: "gone/".into(), ..Default::default() };
        self.cache.delete_prefix(timed(delete)).await.map_err(text)?;
        Ok(())
    }

    async fn redis(&mut self) -> Result<(), String> {
        for command in [
            &["SET", "redis/absolute", "v", "EXAT", YEAR_2100][..],
            &["MSET", "redis/a", "1", "redis/b", "2", "redis/c", "3"],
            &["EXPIREAT", "redis/a", YEAR_2100],
            &["EXPIRE", "redis/b", "86400", "NX"],
            &["APPEND", "redis/c", "45"],
            &["INCRBYFLOAT", "redis/c", "0.5"],
            &["DEL", "redis/hash", "redis/copy"],
            &["HSET", "redis/hash", "one", "1", "two", "2", "three", "3"],
            &["HINCRBY", "redis/hash", "one", "41"],
            &["HDEL", "redis/hash", "two"],
            &["COPY", "redis/hash", "redis/copy"],
            &["SCRIPT", "LOAD", SCRIPT],
            &["EVAL", SCRIPT, "2", "redis/script", "redis/runs", "set by a script"],
        ] {
            self.redis.ask(command).await?;
        }
        Ok(())
    }

    /// Writes more to a keyspace than it holds.
    async fn evictions(&mut self) -> Result<(), String> {
        for first in (0..200_usize).step_by(20) {
            let writes = (first..first + 20).map(|n| {
                let request = set(format!("{n:03}"), vec![b'a' + (n % 26) as u8; 1000]);
                let request = pb::SetRequest { keyspace: "full".into(), ..request };
                let mut cache = self.cache.clone();
                async move { cache.set(timed(request)).await.map_err(text) }
            });
            try_join_all(writes).await?;
        }
        Ok(())
    }

    /// Makes a session with outcomes that its client has not acknowledged.
    async fn session(&mut self) -> Result<(), String> {
        let open = pb::OpenSessionRequest { idle_ms: DAY_MS };
        let open = self.cache.open_session(timed(open)).await.map_err(text)?;
        let session = open.into_inner().session;
        self.know("session", session).await?;
        self.write_in_session(session).await.map(drop)
    }

    /// The writes of the session. Their outcomes are the same, however often they are sent.
    pub async fn write_in_session(&mut self, session: u64) -> Result<Vec<String>, String> {
        let of = |sequence| Some(pb::Session { session, sequence, first_unacknowledged: 1 });
        let written = pb::SetRequest {
            return_previous: true,
            session: of(1),
            ..set("session/string", "once")
        };
        let written = self.cache.set(timed(written)).await.map_err(text)?.into_inner();
        let count = pb::IncrementRequest {
            key: "session/counter".into(),
            delta: 5,
            session: of(2),
            ..Default::default()
        };
        let count = self.cache.increment(timed(count)).await.map_err(text)?.into_inner();
        let refused = pb::IncrementRequest {
            key: "string".into(),
            delta: 1,
            session: of(3),
            ..Default::default()
        };
        let refused = self.cache.increment(timed(refused)).await.map(drop).map_err(text);
        Ok(vec![
            format!("a set gave version {}, before: {:?}", written.version, written.previous),
            format!("an increment gave {} with version {}", count.value, count.version),
            format!("an increment of a text gave {refused:?}"),
        ])
    }

    /// Leaves a lock with a holder and a waiting client, and a key that a client may fill.
    async fn claims(&mut self) -> Result<(), String> {
        let lock = |name: &'static str, wait_ms| pb::LockRequest {
            name: name.into(),
            ttl_ms: HOUR_MS,
            wait_ms,
            ..Default::default()
        };
        // Those of the last time.
        for name in ["lock-held", "lock-waits"] {
            if let Ok(token) = self.known(name).await {
                let _ = self.unlock("lock/held", token).await;
            }
        }
        let returned =
            self.locks.lock(timed(lock("lock/returned", 0))).await.map_err(text)?.into_inner();
        self.unlock("lock/returned", returned.token).await?;
        let held = self.locks.lock(timed(lock("lock/held", 0))).await.map_err(text)?.into_inner();
        let waits = self.locks.lock(timed(lock("lock/held", 1))).await.map_err(text)?.into_inner();
        if !held.held || waits.held {
            return Err(format!("{held:?}, and the next client: {waits:?}"));
        }
        self.know("lock-held", held.token).await?;
        self.know("lock-waits", waits.token).await?;
        let fill = Some(pb::Fill { lease_ms: HOUR_MS, refresh_ms: 0 });
        let delete = pb::DeleteRequest { key: "filled".into(), ..Default::default() };
        self.cache.delete(timed(delete)).await.map_err(text)?;
        let fill = pb::GetRequest { key: "filled".into(), fill, ..Default::default() };
        let fill = self.cache.get(timed(fill)).await.map_err(text)?.into_inner();
        self.know("fill", fill.fill_token).await
    }
}
