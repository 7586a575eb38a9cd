//! Commands of Redis clients that no other row has, and writes that wait for a majority's disks.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use anyhow::{Context as _, Result};
use bytes::Bytes;
use larder::{
    bench::{ErrorKind, Operation, Target},
    net::{Connector, RedisConnection, RedisReply},
};
use tokio::{sync::Mutex, time::timeout};

use super::waitaof::WAITAOF;

/// Allows a client a number of requests per minute.
const LIMITER: &[u8] = b"local n = redis.call('INCR', KEYS[1]) \
    if n == 1 then redis.call('PEXPIRE', KEYS[1], ARGV[1]) end return n";

/// The same as a library.
const LIBRARY: &[u8] = b"#!lua name=limits\nredis.register_function('limit', function(keys, args) \
    local n = redis.call('INCR', keys[1]) \
    if n == 1 then redis.call('PEXPIRE', keys[1], args[1]) end return n end)";

/// The length of the values, if a command has any.
const SHORT: usize = 20;

/// What a client does with a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Command {
    Set,
    /// Adds an entry to the stream of all clients.
    Xadd,
    /// Adds an entry to it, takes the next one as a worker of a group, and confirms that.
    Job,
    Append,
    /// Sets ten keys.
    Mset,
    /// Counts a request of one of many users.
    Eval,
    /// A transaction of five commands.
    Multi,
    /// Sets one of many bits.
    Setbit,
    /// Counts an element in one of many counters.
    Pfadd,
    /// Adds a place.
    Geoadd,
    /// Counts a request as [`Self::Eval`], by a function.
    Fcall,
    /// Sets a field of a hash that expires.
    Hsetex,
}

/// One sender on one connection.
#[derive(Clone)]
pub(crate) struct CommandTarget {
    command: Command,
    /// Whether each write waits until a replica has it on disk, too.
    waits: bool,
    timeout: Duration,
    connection: Arc<Mutex<RedisConnection>>,
}

impl CommandTarget {
    pub(crate) async fn open(
        address: &str,
        command: Command,
        waits: bool,
        limit: Duration,
    ) -> Result<Self> {
        let stream = timeout(limit, Connector::system(address).open()).await??;
        let mut connection = RedisConnection::new(stream);
        if command == Command::Job {
            connection.send(&[b"XGROUP", b"CREATE", b"jobs", b"workers", b"0", b"MKSTREAM"]);
            // Another client may have made it.
            let made = connection.reply(|_| ());
            made.await.context("the group of workers")?;
        }
        if command == Command::Fcall {
            connection.send(&[b"FUNCTION", b"LOAD", b"REPLACE", LIBRARY]);
            connection.reply(|_| ()).await.context("the library")?;
        }
        let connection = Arc::new(Mutex::new(connection));
        Ok(Self { command, waits, timeout: limit, connection })
    }

    /// Sends the commands for a key, and returns their number.
    fn send(&self, connection: &mut RedisConnection, key: &[u8], value: &[u8]) -> usize {
        let short = &value[..SHORT.min(value.len())];
        match self.command {
            Command::Set => connection.send(&[b"SET", key, value]),
            // Without a limit, the stream of a long run would fill the memory.
            Command::Xadd => {
                let limit: [&[u8]; 5] = [b"XADD", b"events", b"MAXLEN", b"~", b"100000"];
                connection.send(&[&limit[..], &[b"*", b"field", short]].concat());
            }
            Command::Job => {
                let limit: [&[u8]; 5] = [b"XADD", b"jobs", b"MAXLEN", b"~", b"100000"];
                connection.send(&[&limit[..], &[b"*", b"field", short]].concat());
                let group: [&[u8]; 4] = [b"XREADGROUP", b"GROUP", b"workers", key];
                connection
                    .send(&[&group[..], &[b"COUNT", b"1", b"STREAMS", b"jobs", b">"]].concat());
                return 2;
            }
            Command::Append => connection.send(&[b"APPEND", &with(b"text:", key), b"xyz"]),
            Command::Mset => {
                let keys: Vec<_> = (0..10_u8).map(|one| with(&[b'0' + one, b':'], key)).collect();
                let pairs = keys.iter().flat_map(|key| [&key[..], short]);
                connection.send(&[&b"MSET"[..]].into_iter().chain(pairs).collect::<Vec<_>>());
            }
            Command::Eval => {
                connection.send(&[b"EVAL", LIMITER, b"1", &with(b"limit:", key), b"60000"]);
            }
            Command::Setbit => {
                let (number, bits) = (new_number(), with(b"bits:", key));
                let bit = if number / 1000 % 2 == 0 { b"1" } else { b"0" };
                connection.send(&[b"SETBIT", &bits, (number % 1000).to_string().as_bytes(), bit]);
            }
            Command::Pfadd => {
                let counter = with(b"seen:", key);
                connection.send(&[b"PFADD", &counter, &new_number().to_le_bytes()]);
            }
            Command::Geoadd => {
                let longitude = format!("13.{:03}", new_number() % 1000);
                connection.send(&[b"GEOADD", b"places", longitude.as_bytes(), b"38.11", key]);
            }
            Command::Fcall => {
                connection.send(&[b"FCALL", b"limit", b"1", &with(b"limit:", key), b"60000"]);
            }
            Command::Hsetex => {
                let expiry: [&[u8]; 6] = [b"EX", b"60", b"FIELDS", b"1", b"field", short];
                connection.send(&[&[&b"HSETEX"[..], &with(b"hash:", key)], &expiry[..]].concat());
            }
            Command::Multi => {
                connection.send(&[b"MULTI"]);
                connection.send(&[b"INCR", &with(b"count:", key)]);
                connection.send(&[b"SET", &with(b"state:", key), short]);
                connection.send(&[b"HSET", &with(b"hash:", key), b"field", short]);
                connection.send(&[b"LPUSH", &with(b"list:", key), short]);
                connection.send(&[b"EXPIRE", &with(b"state:", key), b"100"]);
                connection.send(&[b"EXEC"]);
                return 7;
            }
        }
        1
    }

    async fn run(&self, operations: &[Operation]) -> Result<(), ErrorKind> {
        let mut connection = self.connection.lock().await;
        let mut sent = 0;
        for operation in operations {
            sent += match operation {
                Operation::Set { key, value } => self.send(&mut connection, key, value),
                Operation::Get { key } => {
                    connection.send(&[b"GET", key]);
                    1
                }
                Operation::Other(..) => return Err(ErrorKind::BAD_ANSWER),
            };
        }
        let writes = operations.iter().any(|operation| matches!(operation, Operation::Set { .. }));
        let jobs = finish(&mut connection, sent, self.waits && writes).await?;
        if self.command == Command::Job {
            for id in &jobs {
                connection.send(&[b"XACK", b"jobs", b"workers", id]);
            }
            finish(&mut connection, jobs.len(), self.waits).await?;
        }
        Ok(())
    }
}

/// A number that no other command has, so that each one changes something.
pub(crate) fn new_number() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    NEXT.fetch_add(1, Relaxed)
}

fn with(prefix: &[u8], key: &[u8]) -> Vec<u8> {
    [prefix, key].concat()
}

/// As [`replies`]. With `waits`, the commands are followed by `WAITAOF`.
async fn finish(
    connection: &mut RedisConnection,
    count: usize,
    waits: bool,
) -> Result<Vec<Bytes>, ErrorKind> {
    if waits {
        connection.send(&WAITAOF);
    }
    let entries = replies(connection, count).await;
    replies(connection, usize::from(waits)).await?;
    entries
}

/// Waits for replies with all their parts. Returns the IDs of the entries in arrays.
async fn replies(connection: &mut RedisConnection, count: usize) -> Result<Vec<Bytes>, ErrorKind> {
    /// The place of the ID of a single entry that `XREADGROUP` returns, after the stream's name.
    const ID: usize = 1;
    let (mut entries, mut all) = (Vec::new(), Ok(()));
    for _ in 0..count {
        let (mut missing, mut arrays, mut texts) = (1, 0, 0);
        while missing > 0 {
            let is_id = arrays > 0 && texts == ID;
            let part = connection.reply(|reply| match reply {
                RedisReply::Array(parts) => (parts, None, true),
                RedisReply::Text(text) if is_id => (0, Some(Bytes::copy_from_slice(text)), true),
                RedisReply::Text(_) | RedisReply::Missing => (0, None, true),
                RedisReply::Error(_) | RedisReply::TooLong(_) => (0, None, false),
            });
            let (parts, id, is_right) = part.await.map_err(|_| ErrorKind("unavailable"))?;
            if !is_right {
                all = Err(ErrorKind::BAD_ANSWER);
            }
            missing = missing - 1 + parts;
            arrays += usize::from(parts > 0);
            texts += usize::from(parts == 0);
            entries.extend(id);
        }
    }
    all.map(|()| entries)
}

impl Target for CommandTarget {
    async fn set(&mut self, key: Bytes, value: Bytes) -> Result<(), ErrorKind> {
        self.batch(vec![Operation::Set { key, value }]).await
    }

    async fn get(&mut self, key: Bytes) -> Result<(), ErrorKind> {
        self.batch(vec![Operation::Get { key }]).await
    }

    /// Pipelined: sends all requests without waiting in between.
    async fn batch(&mut self, operations: Vec<Operation>) -> Result<(), ErrorKind> {
        timeout(self.timeout, self.run(&operations)).await.unwrap_or(Err(ErrorKind::TIMEOUT))
    }
}
