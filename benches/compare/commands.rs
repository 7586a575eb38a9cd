//! Sends the commands of a template, and makes Valkey's writes wait for a majority's disks.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use anyhow::{Context as _, Result, anyhow};
use bytes::Bytes;
use larder::{
    bench::{ErrorKind, Operation, Target},
    client::{Client, Options},
    net::{Connector, RedisConnection, RedisReply},
};
use tokio::{sync::Mutex, time::timeout};

use super::{
    TIMEOUT, calls,
    template::{Fillers, Template},
    waitaof::WAITAOF,
};

/// The library for `FCALL limit`, which allows a client a number of requests per minute.
const LIBRARY: &[u8] = b"#!lua name=limits\nredis.register_function('limit', function(keys, args) \
    local n = redis.call('INCR', keys[1]) \
    if n == 1 then redis.call('PEXPIRE', keys[1], args[1]) end return n end)";

/// The operations that [`repeat`] sends at once.
const REPEATED_TOGETHER: u64 = 50;

/// The templates for the Sets and the Gets of a workload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Commands {
    set: &'static str,
    get: &'static str,
}

impl Commands {
    pub(crate) const PLAIN: Self = Self { set: "SET <key> <value>", get: "GET <key>" };

    /// The same commands for every operation.
    pub(crate) fn of(template: &'static str) -> Self {
        Self { set: template, get: template }
    }
}

/// Where a client's commands go.
pub(crate) enum Link {
    /// With `waits`, each write waits until a replica has it on disk, too.
    Redis {
        connection: RedisConnection,
        waits: bool,
    },
    Grpc(Client),
}

impl Link {
    pub(crate) async fn redis(address: &str, waits: bool) -> Result<Self> {
        Ok(Self::Redis { connection: connect(address).await?, waits })
    }

    pub(crate) fn grpc(address: &str) -> Result<Self> {
        let options = Options { timeout: TIMEOUT, ..Options::default() };
        Ok(Self::Grpc(Client::new(vec![address.parse()?], options)?))
    }

    /// Sends commands together, and waits for their replies.
    async fn run(&mut self, commands: &[Vec<Bytes>], writes: bool) -> Result<(), ErrorKind> {
        let (connection, waits) = match self {
            Self::Redis { connection, waits } => (connection, *waits && writes),
            Self::Grpc(client) => return calls::call(client, commands).await,
        };
        for command in commands {
            connection.send(&command.iter().map(|word| &word[..]).collect::<Vec<_>>());
        }
        if waits {
            connection.send(&WAITAOF);
        }
        let (mut missing, mut result) = (commands.len() + usize::from(waits), Ok(()));
        while missing > 0 {
            let parts = connection.reply(|reply| match reply {
                RedisReply::Array(parts) => Ok(parts),
                RedisReply::Text(_) | RedisReply::Missing => Ok(0),
                RedisReply::Error(_) | RedisReply::TooLong(_) => Err(ErrorKind::BAD_ANSWER),
            });
            let parts = parts.await.map_err(|_| ErrorKind("unavailable"))?;
            (missing, result) = (missing - 1 + parts.unwrap_or(0), result.and(parts.map(drop)));
        }
        result
    }
}

pub(crate) async fn connect(address: &str) -> Result<RedisConnection> {
    Ok(RedisConnection::new(timeout(TIMEOUT, Connector::system(address).open()).await??))
}

/// Runs a template with each number below `count`, and returns the connection.
pub(crate) async fn repeat(address: &str, text: &str, count: u64) -> Result<Link> {
    let (template, mut link) = (Template::parse(text)?, Link::redis(address, false).await?);
    for first in (0..count).step_by(REPEATED_TOGETHER as usize) {
        let numbers = first..count.min(first + REPEATED_TOGETHER);
        let each =
            numbers.flat_map(|number| template.fill(&Fillers { number, ..Fillers::default() }));
        let done = timeout(TIMEOUT, link.run(&each.collect::<Vec<_>>(), false)).await?;
        done.map_err(|kind| anyhow!("{text} at {address}: {kind}"))?;
    }
    Ok(link)
}

/// One client on its own connection.
#[derive(Clone)]
pub(crate) struct CommandTarget {
    /// For a Set, and for a Get.
    templates: Arc<[Template; 2]>,
    client: usize,
    link: Arc<Mutex<Link>>,
}

impl CommandTarget {
    pub(crate) async fn new(mut link: Link, commands: Commands, client: usize) -> Result<Self> {
        if let Link::Redis { connection, .. } = &mut link
            && commands.set.starts_with("FCALL")
        {
            connection.send(&[b"FUNCTION", b"LOAD", b"REPLACE", LIBRARY]);
            connection.reply(|_| ()).await.context("the library")?;
        }
        let templates = Arc::new([Template::parse(commands.set)?, Template::parse(commands.get)?]);
        Ok(Self { templates, client, link: Arc::new(Mutex::new(link)) })
    }
}

/// A number that no other command has, so that each one changes something.
pub(crate) fn new_number() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    NEXT.fetch_add(1, Relaxed)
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
        let ([set, get], client) = (&*self.templates, self.client);
        let writes = operations.iter().any(|operation| matches!(operation, Operation::Set { .. }));
        let mut commands = Vec::with_capacity(operations.len());
        for operation in operations {
            let (template, key, value) = match operation {
                Operation::Set { key, value } => (set, key, value),
                Operation::Get { key } => (get, key, Bytes::new()),
                Operation::Other(..) => return Err(ErrorKind::BAD_ANSWER),
            };
            commands.extend(template.fill(&Fillers { key, value, number: new_number(), client }));
        }
        let mut link = self.link.lock().await;
        timeout(TIMEOUT, link.run(&commands, writes)).await.unwrap_or(Err(ErrorKind::TIMEOUT))
    }
}
