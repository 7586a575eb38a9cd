//! Sessions, rate limits, locks and job queues: the kinds of commands and scripts that libraries
//! for these uses send. No library runs here. docs/benchmarks.md describes each use.

use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow};
use bytes::Bytes;
use larder::{
    bench::{ErrorKind, Operation, Target},
    net::{RedisConnection, RedisReply},
};
use tokio::{sync::Mutex, time::timeout};

use super::{
    TIMEOUT,
    commands::{connect, new_number},
    waitaof::WAITAOF,
};

/// Counts a request in a fixed window. Returns the count and the rest of the window.
const COUNT_REQUEST: &str = "
local count = redis.call('INCR', KEYS[1])
if count == 1 then redis.call('PEXPIRE', KEYS[1], ARGV[1]) end
return {count, redis.call('PTTL', KEYS[1])}";

/// Releases a lock. Fails if the caller does not hold it.
const RELEASE_LOCK: &str = "
local holder = redis.call('GET', KEYS[1])
if holder ~= ARGV[1] then return redis.error_reply('ERR the lock is lost') end
return redis.call('DEL', KEYS[1])";

/// The keys of all scripts of the job queue. The scripts derive the keys of a job from its ID.
const QUEUE_KEYS: [&[u8]; 4] = [b"queue:last", b"queue:ready", b"queue:running", b"queue:log"];

/// Stores a job and queues its ID.
const ADD_JOB: &str = "
local id = tostring(redis.call('INCR', KEYS[1]))
redis.call('HSET', 'queue:job:' .. id, 'payload', ARGV[1], 'attempts', 0)
redis.call('RPUSH', KEYS[2], id)
redis.call('XADD', KEYS[4], 'MAXLEN', '~', 10000, '*', 'added', id)
return id";

/// Leases the oldest job to a worker. Returns its ID and its payload.
const TAKE_JOB: &str = "
local id = redis.call('LMOVE', KEYS[2], KEYS[3], 'LEFT', 'RIGHT')
if not id then return redis.error_reply('ERR the queue is empty') end
redis.call('SET', 'queue:lease:' .. id, ARGV[1], 'PX', 30000)
redis.call('HINCRBY', 'queue:job:' .. id, 'attempts', 1)
redis.call('XADD', KEYS[4], 'MAXLEN', '~', 10000, '*', 'taken', id)
return {id, redis.call('HGET', 'queue:job:' .. id, 'payload')}";

/// Deletes a job. Fails if the worker does not hold its lease.
const FINISH_JOB: &str = "
local id, lease = ARGV[2], 'queue:lease:' .. ARGV[2]
if redis.call('GET', lease) ~= ARGV[1] then return redis.error_reply('ERR the lease is lost') end
redis.call('LREM', KEYS[3], 1, id)
redis.call('DEL', lease, 'queue:job:' .. id)
return redis.call('XADD', KEYS[4], 'MAXLEN', '~', 10000, '*', 'finished', id)";

/// The TTL of a session in seconds: longer than any run.
const SESSION_TTL: &[u8] = b"86400";

/// One of so many requests changes its session. The others only renew the TTL.
const SESSION_CHANGES_EVERY: u64 = 10;

/// What a client does in one operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Use {
    /// Loads a session, then saves or renews it.
    Session,
    /// Loads and renews a session by one `GETEX`, then sometimes saves it.
    GetexSession,
    /// Counts a request of one of many users.
    RateLimit,
    /// Counts a request in one key for all clients.
    HotRateLimit,
    /// Acquires a free lock, then releases it.
    Lock,
    /// Adds, takes and finishes a job in one queue, with a script for each step.
    ScriptQueue,
    /// Adds, reads and acknowledges an entry of one stream with one consumer group.
    StreamQueue,
}

impl Use {
    fn scripts(self) -> &'static [&'static str] {
        match self {
            Self::Session | Self::GetexSession | Self::StreamQueue => &[],
            Self::RateLimit | Self::HotRateLimit => &[COUNT_REQUEST],
            Self::Lock => &[RELEASE_LOCK],
            Self::ScriptQueue => &[ADD_JOB, TAKE_JOB, FINISH_JOB],
        }
    }
}

/// One client on its own connection. Each `set` is one operation of its use.
#[derive(Clone)]
pub(crate) struct UseTarget(Arc<Mutex<UseClient>>);

struct UseClient {
    usage: Use,
    connection: RedisConnection,
    /// Whether `WAITAOF` follows each write.
    waits: bool,
    /// Unique among all clients: the token of its locks, and its name as a consumer.
    name: Bytes,
    /// The SHA-1 of each of [`Use::scripts`].
    digests: Vec<Bytes>,
}

impl UseTarget {
    pub(crate) async fn open(address: &str, usage: Use, waits: bool) -> Result<Self> {
        let mut connection = connect(address).await?;
        let mut digests = Vec::new();
        for script in usage.scripts() {
            connection.send(&[b"SCRIPT", b"LOAD", script.as_bytes()]);
            let digest = texts(&mut connection).await;
            digests.extend(digest.map_err(|kind| anyhow!("SCRIPT LOAD at {address}: {kind}"))?);
        }
        if usage == Use::StreamQueue {
            connection.send(&[b"XGROUP", b"CREATE", b"tasks", b"workers", b"0", b"MKSTREAM"]);
            // The reply is an error for all clients but the first.
            connection.reply(|_| ()).await.context("cannot create the consumer group")?;
        }
        let name = format!("client-{}", new_number()).into();
        Ok(Self(Arc::new(Mutex::new(UseClient { usage, connection, waits, name, digests }))))
    }
}

impl UseClient {
    async fn run(&mut self, key: &[u8], value: &[u8]) -> Result<(), ErrorKind> {
        let name = self.name.clone();
        match self.usage {
            Use::Session => {
                self.connection.send(&[b"GET", key]);
                texts(&mut self.connection).await?;
                if new_number().is_multiple_of(SESSION_CHANGES_EVERY) {
                    self.write(&[b"SET", key, value, b"EX", SESSION_TTL]).await?;
                } else {
                    self.write(&[b"EXPIRE", key, SESSION_TTL]).await?;
                }
            }
            Use::GetexSession => {
                self.write(&[b"GETEX", key, b"EX", SESSION_TTL]).await?;
                if new_number().is_multiple_of(SESSION_CHANGES_EVERY) {
                    self.write(&[b"SET", key, value, b"EX", SESSION_TTL]).await?;
                }
            }
            Use::RateLimit => {
                self.script(0, &[&[b"rate:", key].concat()], &[b"60000"]).await?;
            }
            Use::HotRateLimit => {
                self.script(0, &[b"rate:all"], &[b"60000"]).await?;
            }
            Use::Lock => {
                let lock = [&b"lock:"[..], &name, b":", key].concat();
                self.write(&[b"SET", &lock, &name, b"NX", b"PX", b"30000"]).await?;
                self.script(0, &[&lock], &[&name]).await?;
            }
            // Each client adds a job before it takes one, so neither queue is ever empty.
            Use::ScriptQueue => {
                self.script(0, &QUEUE_KEYS, &[value]).await?;
                let job = self.script(1, &QUEUE_KEYS, &[&name]).await?;
                let id = job.first().ok_or(ErrorKind::BAD_ANSWER)?;
                self.script(2, &QUEUE_KEYS, &[&name, id]).await?;
            }
            Use::StreamQueue => {
                self.write(&[b"XADD", b"tasks", b"MAXLEN", b"~", b"10000", b"*", b"job", value])
                    .await?;
                let group: [&[u8]; 4] = [b"XREADGROUP", b"GROUP", b"workers", &name];
                let read = [&group[..], &[b"COUNT", b"1", b"STREAMS", b"tasks", b">"]].concat();
                let entry = self.write(&read).await?;
                // The ID follows the name of the stream.
                let id = entry.get(1).ok_or(ErrorKind::BAD_ANSWER)?;
                self.write(&[b"XACK", b"tasks", b"workers", id]).await?;
            }
        }
        Ok(())
    }

    /// Runs the script with this index in [`Use::scripts`].
    async fn script(
        &mut self,
        index: usize,
        keys: &[&[u8]],
        arguments: &[&[u8]],
    ) -> Result<Vec<Bytes>, ErrorKind> {
        let (digest, count) = (self.digests[index].clone(), keys.len().to_string());
        let command: [&[u8]; 3] = [b"EVALSHA", &digest, count.as_bytes()];
        self.write(&[&command[..], keys, arguments].concat()).await
    }

    /// Runs a command, and returns once a majority has it on disk.
    async fn write(&mut self, command: &[&[u8]]) -> Result<Vec<Bytes>, ErrorKind> {
        self.connection.send(command);
        if self.waits {
            self.connection.send(&WAITAOF);
        }
        let reply = texts(&mut self.connection).await;
        if self.waits {
            texts(&mut self.connection).await?;
        }
        reply
    }
}

/// Reads one reply, and returns its strings and numbers in order. No use expects a null reply.
async fn texts(connection: &mut RedisConnection) -> Result<Vec<Bytes>, ErrorKind> {
    let (mut texts, mut missing, mut result) = (Vec::new(), 1, Ok(()));
    while missing > 0 {
        let part = connection.reply(|reply| match reply {
            RedisReply::Array(elements) => Some((elements, None)),
            RedisReply::Text(text) => Some((0, Some(Bytes::copy_from_slice(text)))),
            RedisReply::Missing | RedisReply::Error(_) | RedisReply::TooLong(_) => None,
        });
        missing -= 1;
        match part.await.map_err(|_| ErrorKind("unavailable"))? {
            Some((elements, text)) => {
                missing += elements;
                texts.extend(text);
            }
            None => result = Err(ErrorKind::BAD_ANSWER),
        }
    }
    result.map(|()| texts)
}

impl Target for UseTarget {
    async fn set(&mut self, key: Bytes, value: Bytes) -> Result<(), ErrorKind> {
        let mut client = self.0.lock().await;
        timeout(TIMEOUT, client.run(&key, &value)).await.unwrap_or(Err(ErrorKind::TIMEOUT))
    }

    async fn get(&mut self, _: Bytes) -> Result<(), ErrorKind> {
        unreachable!("the workload of a use has only Sets")
    }

    async fn batch(&mut self, _: Vec<Operation>) -> Result<(), ErrorKind> {
        unreachable!("no use is pipelined")
    }
}
