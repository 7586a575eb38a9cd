//! The Redis protocol as a target: Larder's Redis port, or a Redis server.
//!
//! A request is written into the connection's buffer, and a reply is only scanned, so that the
//! client costs as little as possible.

use std::{collections::VecDeque, io, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use tokio::{
    sync::Mutex,
    time::{Instant, sleep, timeout},
};
use tonic::Code;

use super::{
    ErrorKind, Info, Operation, Other, Pipe, Target, leader,
    workload::{CACHE_TTL_MS, LOCK_TTL_MS, SET_TTL_MS, WINDOW_MS},
};
use crate::{
    client::{ClientKeys, Endpoint},
    error::{Error, Result},
    net::{Connector, RedisConnection, RedisReply},
};

/// Releases a lock, and returns 0 if its token has changed.
const UNLOCK: &[u8] =
    b"if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end return 0";

/// The pause between two attempts to acquire a lock. Redis has no queue for locks.
const LOCK_RETRY: Duration = Duration::from_millis(10);

/// One sender on one connection. Clones take turns.
///
/// A broken connection fails its requests. The next request opens a new one.
#[derive(Clone)]
pub struct RedisTarget {
    server: Arc<Server>,
    /// `None` while the connection is in use, and if it is broken.
    connection: Arc<Mutex<Option<Connection>>>,
}

struct Server {
    connector: Connector,
    login: RedisLogin,
    timeout: Duration,
}

/// What a new connection sends first.
#[derive(Clone, Default)]
pub struct RedisLogin {
    /// Only with a password.
    pub user: Option<String>,
    /// The password, or a token of Larder.
    pub password: Option<String>,
    /// The database to select.
    pub database: u32,
}

impl RedisTarget {
    /// Connects to `host:port`. With certificates, it uses TLS. A token is sent as the password.
    /// Connecting takes at most `timeout`, and so does each request.
    ///
    /// # Errors
    /// As [`Self::open_as`].
    pub async fn open(address: &str, keys: Option<&ClientKeys>, timeout: Duration) -> Result<Self> {
        Self::open_as(address, keys, RedisLogin::default(), timeout).await
    }

    /// As `open`, with a login. Its password takes precedence over the token.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the address or the keys cannot be used, and as [`Self::open_by`].
    pub async fn open_as(
        address: &str,
        keys: Option<&ClientKeys>,
        mut login: RedisLogin,
        timeout: Duration,
    ) -> Result<Self> {
        let endpoint: Endpoint = address.parse().map_err(leader::error)?;
        let token = keys.map(ClientKeys::token).transpose().map_err(leader::error)?.flatten();
        login.password = login.password.or(token);
        // A token without certificates works only on this host. It is tried without TLS first.
        let alone = keys.filter(|keys| keys.stay_here());
        if alone.is_some() && !endpoint.is_local() {
            let why = "a token without TLS works only for nodes on this host; give --keys-dir";
            return Err(Error::Invalid(format!("{endpoint}: {why}")));
        }
        let connect = async |tls: Option<&ClientKeys>| {
            let tls = tls.map(ClientKeys::to_node).transpose().map_err(leader::error)?;
            let connector = Connector::system(&endpoint.to_string()).with_tls(tls);
            Self::open_by(connector, address, login.clone(), timeout).await
        };
        match (connect(keys.filter(|keys| !keys.stay_here())).await, alone) {
            // A Redis server might wait for the end of a line, so TLS comes second.
            (Err(first), Some(keys)) => connect(Some(keys)).await.map_err(|second| match second {
                Error::Unavailable(_) => first,
                refusal => refusal,
            }),
            (connected, _) => connected,
        }
    }

    /// Connects through `connector`. `address` only names the server in errors.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if no server answers there in the Redis protocol; [`Error::Invalid`]
    /// if it refuses the login.
    pub async fn open_by(
        connector: Connector,
        address: &str,
        login: RedisLogin,
        limit: Duration,
    ) -> Result<Self> {
        let server = Arc::new(Server { connector, login, timeout: limit });
        let greeted = timeout(limit, server.greet(true)).await;
        match greeted.unwrap_or(Err((ErrorKind::TIMEOUT, None))) {
            Ok(connection) => Ok(Self { server, connection: Arc::new(Some(connection).into()) }),
            Err((kind, Some(reply))) if kind == Code::Unauthenticated.into() => {
                Err(Error::Invalid(format!(
                    "{address} refuses the credentials ({reply}); check the token, or the password \
                     in the URL"
                )))
            }
            Err((_, Some(reply))) => Err(Error::Invalid(format!("{address} replies: {reply}"))),
            Err((kind, None)) => Err(Error::Unavailable(format!(
                "{address} does not reply to a Redis client ({kind}); give the nodes' Redis port, \
                 which is 6379 by default"
            ))),
        }
    }

    /// Another sender to the same server. It opens a connection of its own when it is used.
    #[must_use]
    pub fn beside(&self) -> Self {
        Self { server: Arc::clone(&self.server), connection: Arc::default() }
    }

    /// Sends INFO.
    ///
    /// # Errors
    /// The kind of error for the report.
    pub async fn info(&self) -> Result<Info, ErrorKind> {
        let text = self.ask(&[b"INFO"]).await?;
        Ok(Info::parse(&String::from_utf8_lossy(&text), self.server.login.database))
    }

    /// Sends one request and returns the text of its reply.
    ///
    /// # Errors
    /// The kind of error for the report.
    pub async fn ask(&self, words: &[&[u8]]) -> Result<Bytes, ErrorKind> {
        let asked = self.with_connection(async |connection| {
            connection.wire.send(words);
            connection.text().await
        });
        asked.await?
    }

    /// The most bytes of a value. `None` if the server refuses `CONFIG GET`.
    pub async fn value_limit(&self) -> Option<u64> {
        let asked = self.with_connection(async |connection| {
            connection.wire.send(&[b"CONFIG", b"GET", b"proto-max-bulk-len"]);
            let head = connection.wire.reply(scan).await.map_err(|error| broken(&error))??;
            let mut value = Bytes::new();
            for _ in 0..head.1 {
                value = connection.text().await??;
            }
            Ok(value)
        });
        str::from_utf8(&asked.await.ok()?).ok()?.parse().ok()
    }

    /// Acquires a lock by `SET NX PX` with a token, and releases it by a script.
    async fn lock_and_unlock(&self, name: &[u8]) -> Result<(), ErrorKind> {
        let (token, ttl) = (format!("{:016x}", rand::random::<u64>()), LOCK_TTL_MS.to_string());
        let (deadline, mut outcome) = (Instant::now() + self.server.timeout, Ok(()));
        loop {
            match self.ask(&[b"SET", name, token.as_bytes(), b"NX", b"PX", ttl.as_bytes()]).await {
                Ok(_) => break,
                Err(ErrorKind::MISS) if Instant::now() + LOCK_RETRY < deadline => {
                    outcome = Err(ErrorKind::MISS);
                    sleep(LOCK_RETRY).await;
                }
                Err(ErrorKind::MISS) => return Err(ErrorKind::TIMEOUT),
                Err(kind) => return Err(kind),
            }
        }
        match self.ask(&[b"EVAL", UNLOCK, b"1", name, token.as_bytes()]).await {
            // As NOT_HELD in gRPC.
            Ok(deleted) if deleted == "0" => Err(Code::FailedPrecondition.into()),
            Ok(_) => outcome,
            // After a redirect, the operation would wait for its own lock.
            Err(ErrorKind::MOVED) => Err(Code::Unavailable.into()),
            Err(kind) => Err(kind),
        }
    }

    /// Sends all operations at once, and waits for their replies.
    async fn exchange(&self, operations: &[Operation]) -> Result<(), ErrorKind> {
        let exchanged = self.with_connection(async |connection| {
            operations.iter().for_each(|operation| connection.send(operation));
            let mut all = Ok(());
            for _ in operations {
                all = ErrorKind::worse(all, connection.outcome().await?);
            }
            Ok(all)
        });
        exchanged.await?
    }

    /// Uses the connection alone. If `exchange` fails or takes too long, the connection is closed,
    /// because the replies on their way belong to no request.
    async fn with_connection<A>(
        &self,
        exchange: impl AsyncFnOnce(&mut Connection) -> Result<A, ErrorKind>,
    ) -> Result<A, ErrorKind> {
        let exchange = async {
            let mut place = self.connection.lock().await;
            let mut connection = match place.take() {
                Some(connection) => connection,
                None => self.server.connect().await?,
            };
            let done = exchange(&mut connection).await?;
            *place = Some(connection);
            Ok(done)
        };
        timeout(self.server.timeout, exchange).await.unwrap_or(Err(ErrorKind::TIMEOUT))
    }
}

impl Server {
    async fn connect(&self) -> Result<Connection, ErrorKind> {
        self.greet(false).await.map_err(|(kind, _)| kind)
    }

    /// Opens a connection, logs in, selects the database, and sends PING if `pings` is set. An
    /// error has the server's reply, if there was one.
    async fn greet(&self, pings: bool) -> Result<Connection, (ErrorKind, Option<String>)> {
        let stream = self.connector.open().await.map_err(|_| (Code::Unavailable.into(), None))?;
        let mut wire = RedisConnection::new(stream);
        let RedisLogin { user, password, database } = &self.login;
        let (database, user) = (database.to_string(), user.as_deref());
        let auth = password.as_deref().map(|password| [Some("AUTH"), user, Some(password)]);
        let select = (database != "0").then_some([Some("SELECT"), Some(&*database), None]);
        for words in [auth, select, pings.then_some([Some("PING"), None, None])].iter().flatten() {
            wire.send(&words.iter().flatten().map(|word| word.as_bytes()).collect::<Vec<_>>());
            let check = |reply: RedisReply<'_>| match reply {
                RedisReply::Error(text) => {
                    Err((kind(text), Some(String::from_utf8_lossy(text).into_owned())))
                }
                _ => Ok(()),
            };
            wire.reply(check).await.map_err(|error| (broken(&error), None))??;
        }
        Ok(Connection { wire, awaited: VecDeque::new(), so_far: Ok(()) })
    }
}

impl Target for RedisTarget {
    async fn set(&mut self, key: Bytes, value: Bytes) -> Result<(), ErrorKind> {
        self.exchange(&[Operation::Set { key, value }]).await
    }

    async fn get(&mut self, key: Bytes) -> Result<(), ErrorKind> {
        self.exchange(&[Operation::Get { key }]).await
    }

    async fn other(&mut self, other: Other, key: Bytes, value: Bytes) -> Result<(), ErrorKind> {
        match other {
            Other::Lock => self.lock_and_unlock(&key).await,
            _ => self.exchange(&[Operation::Other(other, key, value)]).await,
        }
    }

    /// Pipelined: sends all requests without waiting in between.
    async fn batch(&mut self, operations: Vec<Operation>) -> Result<(), ErrorKind> {
        self.exchange(&operations).await
    }

    /// Each pipe has its own connection.
    async fn pipe(&mut self) -> Result<Box<dyn Pipe>, ErrorKind> {
        let limit = self.server.timeout;
        let free = self.connection.lock().await.take();
        let connection = match free {
            Some(connection) => connection,
            None => {
                timeout(limit, self.server.connect()).await.unwrap_or(Err(ErrorKind::TIMEOUT))?
            }
        };
        Ok(Box::new(RedisPipe { connection, waiting: VecDeque::new(), limit }))
    }
}

struct RedisPipe {
    connection: Connection,
    /// The operations without a reply, in their order.
    waiting: VecDeque<u64>,
    limit: Duration,
}

#[async_trait]
impl Pipe for RedisPipe {
    fn send(&mut self, operations: Vec<(u64, Operation)>) -> Result<(), ErrorKind> {
        for (id, operation) in operations {
            self.connection.send(&operation);
            self.waiting.push_back(id);
        }
        Ok(())
    }

    async fn answers(
        &mut self,
        into: &mut Vec<(u64, Result<(), ErrorKind>)>,
    ) -> Result<(), ErrorKind> {
        let first = timeout(self.limit, self.connection.outcome()).await;
        let mut next = Some(first.unwrap_or(Err(ErrorKind::TIMEOUT))?);
        while let Some(result) = next {
            let id = self.waiting.pop_front().ok_or(ErrorKind::BAD_ANSWER)?;
            into.push((id, result));
            next = self.connection.arrived()?;
        }
        Ok(())
    }
}

/// The outcome of an operation on a connection that still works.
type Outcome<T> = Result<T, ErrorKind>;

/// A connection that matches replies to operations. An operation may send several commands.
struct Connection {
    wire: RedisConnection,
    /// For each operation without an outcome, how many of its replies are to come.
    awaited: VecDeque<usize>,
    /// The worst outcome among the replies so far to the oldest of these operations.
    so_far: Outcome<()>,
}

/// The outcome of a reply, and the number of replies that follow as its elements.
fn scan(reply: RedisReply<'_>) -> Result<(Outcome<()>, usize), ErrorKind> {
    match reply {
        RedisReply::Array(elements) => Ok((Ok(()), elements)),
        other => Ok((text(other)?.map(drop), 0)),
    }
}

impl Connection {
    fn send(&mut self, operation: &Operation) {
        let mut replies = 0;
        let mut send = |words: &[&[u8]]| {
            replies += 1;
            self.wire.send(words);
        };
        match operation {
            Operation::Set { key, value } => send(&[b"SET", key, value]),
            Operation::Get { key } => send(&[b"GET", key]),
            Operation::Other(other @ (Other::Fill | Other::SetWithTtl), key, value) => {
                let ttl_ms = if *other == Other::Fill { CACHE_TTL_MS } else { SET_TTL_MS };
                send(&[b"SET", key, value, b"PX", ttl_ms.to_string().as_bytes()]);
            }
            Operation::Other(Other::Increment, key, _) => send(&[b"INCR", key]),
            Operation::Other(Other::Limit, key, _) => {
                send(&[b"MULTI"]);
                send(&[b"INCR", key]);
                send(&[b"PEXPIRE", key, WINDOW_MS.to_string().as_bytes(), b"NX"]);
                send(&[b"EXEC"]);
            }
            Operation::Other(Other::Push, key, value) => send(&[b"RPUSH", key, value]),
            Operation::Other(Other::Pop, key, _) => send(&[b"LPOP", key]),
            Operation::Other(Other::Delete, key, _) => send(&[b"DEL", key]),
            Operation::Other(Other::Lock, ..) => unreachable!("validated: a lock goes alone"),
        }
        self.awaited.push_back(replies);
    }

    /// Counts a result of `scan` towards the oldest operation. Returns the operation's outcome if
    /// this was its last reply.
    fn count(
        &mut self,
        (one, more): (Outcome<()>, usize),
    ) -> Result<Option<Outcome<()>>, ErrorKind> {
        let left = self.awaited.front_mut().ok_or(ErrorKind::BAD_ANSWER)?;
        (*left, self.so_far) = (*left + more - 1, ErrorKind::worse(self.so_far, one));
        if *left > 0 {
            return Ok(None);
        }
        self.awaited.pop_front();
        Ok(Some(std::mem::replace(&mut self.so_far, Ok(()))))
    }

    /// Waits for the outcome of the next operation. The outer error means that the connection is
    /// broken.
    async fn outcome(&mut self) -> Result<Outcome<()>, ErrorKind> {
        loop {
            let reply = self.wire.reply(scan).await.map_err(|error| broken(&error))??;
            if let Some(outcome) = self.count(reply)? {
                return Ok(outcome);
            }
        }
    }

    /// As `outcome`, but returns `None` instead of waiting.
    fn arrived(&mut self) -> Result<Option<Outcome<()>>, ErrorKind> {
        while let Some(reply) = self.wire.arrived(scan).map_err(|error| broken(&error))? {
            if let Some(outcome) = self.count(reply?)? {
                return Ok(Some(outcome));
            }
        }
        Ok(None)
    }

    /// Waits for the next reply, and returns its text.
    async fn text(&mut self) -> Result<Outcome<Bytes>, ErrorKind> {
        let copied = |reply: RedisReply<'_>| Ok(text(reply)?.map(Bytes::copy_from_slice));
        self.wire.reply(copied).await.map_err(|error| broken(&error))?
    }
}

fn broken(error: &io::Error) -> ErrorKind {
    match error.kind() {
        io::ErrorKind::InvalidData => ErrorKind::BAD_ANSWER,
        _ => Code::Unavailable.into(),
    }
}

/// The text of a reply, or the kind of its error.
///
/// # Errors
/// [`ErrorKind::BAD_ANSWER`] for an array, or a text that is too long.
fn text(reply: RedisReply<'_>) -> Result<Outcome<&[u8]>, ErrorKind> {
    match reply {
        RedisReply::Text(text) => Ok(Ok(text)),
        RedisReply::Missing => Ok(Err(ErrorKind::MISS)),
        RedisReply::Error(text) => Ok(Err(kind(text))),
        RedisReply::TooLong(_) | RedisReply::Array(_) => Err(ErrorKind::BAD_ANSWER),
    }
}

/// The kind of an error by its first word. The words are those of Larder's Redis port.
fn kind(error: &[u8]) -> ErrorKind {
    let code = match error.split(|byte| *byte == b' ').next().unwrap_or_default() {
        b"OUTCOMEUNKNOWN" => Code::Unknown,
        b"MASTERDOWN" | b"CLUSTERDOWN" | b"LOADING" => Code::Unavailable,
        b"TRYAGAIN" | b"OOM" => Code::ResourceExhausted,
        b"MOVED" | b"ASK" => return ErrorKind::MOVED,
        b"NOPERM" => Code::PermissionDenied,
        b"NOAUTH" | b"WRONGPASS" => Code::Unauthenticated,
        _ => Code::InvalidArgument,
    };
    code.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_are_outcomes() {
        for (reply, outcome) in [
            (RedisReply::Text(b"OK"), Ok(Ok(&b"OK"[..]))),
            (RedisReply::Missing, Ok(Err(ErrorKind::MISS))),
            (RedisReply::Error(b"OOM no room"), Ok(Err(Code::ResourceExhausted.into()))),
            (RedisReply::Error(b"ERR no"), Ok(Err(Code::InvalidArgument.into()))),
            (RedisReply::Array(1), Err(ErrorKind::BAD_ANSWER)),
        ] {
            assert_eq!(text(reply), outcome);
        }
    }
}
