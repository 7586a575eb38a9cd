//! A connection to the source, and what its errors mean.

use std::{io, path::PathBuf, sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::time::timeout;

use super::{
    address::Address,
    condition::{Condition, EvictionGuard},
};
use crate::{
    client::ClientError,
    cmd::Failure,
    net::{Connector, HostPort, RedisConnection, RedisReply},
    state::LARGEST_VALUE_BYTES,
};

/// How long a reply may take. A server that saves or deletes much answers late.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);

/// The error of a step of an import, by whether a retry can help.
#[derive(Debug)]
pub(super) enum Trouble {
    /// A failure of the source that may be transient, so `--follow` retries. The text says what is
    /// wrong, and what to do.
    Source(String),
    /// Trying again does not help.
    Final(Failure),
}

impl From<Failure> for Trouble {
    fn from(failure: Failure) -> Self {
        Self::Final(failure)
    }
}

impl From<ClientError> for Trouble {
    fn from(error: ClientError) -> Self {
        Self::Final(error.into())
    }
}

impl From<Trouble> for Failure {
    fn from(trouble: Trouble) -> Self {
        match trouble {
            Trouble::Source(why) => Self::Source(format!(
                "{why}. What was copied stays; run the same command again, which is safe"
            )),
            Trouble::Final(failure) => failure,
        }
    }
}

/// A server that keys come from.
#[derive(Debug, Clone)]
pub(super) struct Source {
    pub(super) address: Address,
    /// The file with the CA certificates, from `--source-ca`.
    authorities: Option<PathBuf>,
    connector: Connector,
    pub(super) guard: Arc<EvictionGuard>,
}

impl Source {
    /// `authorities` are as for [`Address::connector`].
    pub(super) fn new(
        address: Address,
        authorities: Option<PathBuf>,
        guard: Arc<EvictionGuard>,
    ) -> Result<Self, Failure> {
        let connector = address.connector(authorities.as_deref())?;
        Ok(Self { address, authorities, connector, guard })
    }

    /// Another server with the same credentials. Its certificate must have the name `certified`.
    pub(super) fn at(&self, server: HostPort, certified: &str) -> Result<Self, Failure> {
        let address = Address { server, ..self.address.clone() };
        let connector = address.connector_to(certified, self.authorities.as_deref())?;
        Ok(Self { address, connector, ..self.clone() })
    }

    /// Opens a connection to the database.
    pub(super) async fn connect(&self) -> Result<Link, Trouble> {
        let Address { server, user, password, database, .. } = &self.address;
        let stream = self.connector.open().await.map_err(|error| {
            let flag =
                if self.address.tls { ", or pass its CA certificate with --source-ca" } else { "" };
            Trouble::Source(format!(
                "the source {server} cannot be reached ({error}): check the address{flag}"
            ))
        })?;
        let connection = RedisConnection::new(stream).with_longest_text(LARGEST_VALUE_BYTES);
        let mut link = Link {
            connection,
            source: self.clone(),
            has_field_ttls: true,
            condition: Condition::default(),
        };
        if let Some(password) = password {
            let mut words: Vec<&[u8]> = vec![b"AUTH"];
            words.extend(user.as_ref().map(String::as_bytes));
            words.push(password.as_bytes());
            link.ask(&words).await?;
        }
        link.ask(&[b"SELECT", database.to_string().as_bytes()]).await?;
        // These are optional, so errors are ignored. SETNAME labels the connection, NO-TOUCH keeps
        // reads from changing the eviction order, and READONLY lets a cluster's replica serve
        // reads.
        let courtesies: [&[&[u8]]; 3] = [
            &[b"CLIENT", b"SETNAME", b"larder-import"],
            &[b"CLIENT", b"NO-TOUCH", b"on"],
            &[b"READONLY"],
        ];
        for words in courtesies {
            link.send(words);
        }
        for _ in courtesies {
            link.reply().await?;
        }
        Ok(link)
    }
}

/// An owned [`RedisReply`]. The elements of an array follow as replies of their own.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Reply {
    Text(Bytes),
    TooLong(usize),
    Missing,
    Array(usize),
    Error(String),
}

impl Reply {
    pub(super) fn copied(reply: RedisReply<'_>) -> Self {
        match reply {
            RedisReply::Text(text) => Self::Text(Bytes::copy_from_slice(text)),
            RedisReply::TooLong(length) => Self::TooLong(length),
            RedisReply::Missing => Self::Missing,
            RedisReply::Array(length) => Self::Array(length),
            RedisReply::Error(text) => Self::Error(String::from_utf8_lossy(text).into_owned()),
        }
    }

    /// The reply as a number. Anything else is none.
    pub(super) fn number(&self) -> Option<i64> {
        let Self::Text(text) = self else { return None };
        number(text)
    }
}

fn number(text: &[u8]) -> Option<i64> {
    str::from_utf8(text).ok()?.parse().ok()
}

/// An open, pipelined connection to one server of the source.
pub(super) struct Link {
    connection: RedisConnection,
    pub(super) source: Source,
    /// Whether the server may support TTLs of hash fields. True until it rejects `HPTTL`.
    pub(super) has_field_ttls: bool,
    pub(super) condition: Condition,
}

impl Link {
    /// Buffers a request. The next wait for a reply sends it.
    pub(super) fn send(&mut self, words: &[&[u8]]) {
        self.connection.send(words);
    }

    /// Waits for the next reply, or for the next part of one.
    pub(super) async fn reply(&mut self) -> Result<Reply, Trouble> {
        self.reply_as(Reply::copied).await
    }

    /// Waits for the next reply, which should be a number. The inner error is any other reply.
    pub(super) async fn number(&mut self) -> Result<Result<i64, Reply>, Trouble> {
        let number = |reply: RedisReply<'_>| match reply {
            RedisReply::Text(text) => number(text).ok_or_else(|| Reply::copied(reply)),
            _ => Err(Reply::copied(reply)),
        };
        self.reply_as(number).await
    }

    /// Waits for the next reply, and returns what `read` makes of it.
    pub(super) async fn reply_as<R>(
        &mut self,
        read: impl Fn(RedisReply<'_>) -> R,
    ) -> Result<R, Trouble> {
        // Most replies of a pipeline have arrived, and need no timer.
        if let Some(reply) = self.connection.arrived(&read).map_err(|error| self.broken(&error))? {
            return Ok(reply);
        }
        let reply = self.connection.reply(read);
        let Ok(reply) = timeout(ANSWER_TIMEOUT, reply).await else {
            return Err(Trouble::Source(format!(
                "the source {} has not responded for {ANSWER_TIMEOUT:?}: see its log",
                self.source.address.server
            )));
        };
        reply.map_err(|error| self.broken(&error))
    }

    /// Waits for a reply without a time limit.
    pub(super) async fn next(&mut self) -> Result<Reply, Trouble> {
        self.connection.reply(Reply::copied).await.map_err(|error| self.broken(&error))
    }

    /// Sends a request and waits for its reply, or the first part of it.
    ///
    /// # Errors
    /// Also if the reply is an error.
    pub(super) async fn ask(&mut self, words: &[&[u8]]) -> Result<Reply, Trouble> {
        self.send(words);
        match self.reply().await? {
            Reply::Error(text) => {
                let command = words.first().copied().unwrap_or_default();
                Err(self.refused(&String::from_utf8_lossy(command), &text))
            }
            reply => Ok(reply),
        }
    }

    fn broken(&self, error: &io::Error) -> Trouble {
        let server = &self.source.address.server;
        match error.kind() {
            io::ErrorKind::InvalidData => Trouble::Final(Failure::Source(format!(
                "{server} does not speak the protocol of Redis; check the port, and write \
                 rediss:// if it needs TLS"
            ))),
            io::ErrorKind::UnexpectedEof => Trouble::Source(format!(
                "the source {server} has closed the connection: check the port, and see its log"
            )),
            _ => Trouble::Source(format!("the connection to the source {server} broke ({error})")),
        }
    }

    /// A reply that the protocol does not allow here.
    pub(super) fn unexpected(&self, command: &str) -> Trouble {
        Trouble::Final(Failure::Source(format!(
            "the source {} gave an unknown reply to {command}; is it a Redis server, and not a \
             proxy?",
            self.source.address.server
        )))
    }

    /// The error for the error reply `text` to `command`.
    pub(super) fn refused(&self, command: &str, text: &str) -> Trouble {
        explain(&self.source.address.server.to_string(), command, text)
    }
}

/// Explains an error by its kind. A reply to AUTH may repeat the password, so it is never shown.
fn explain(server: &str, command: &str, text: &str) -> Trouble {
    let kind = text.split(' ').next().unwrap_or_default();
    let what = match kind {
        "LOADING" => {
            return Trouble::Source(format!(
                "the source {server} is still loading its data: wait until redis-cli PING \
                 replies PONG"
            ));
        }
        "MASTERDOWN" => {
            return Trouble::Source(format!(
                "the source {server} is a replica that has lost its primary: use the primary"
            ));
        }
        "NOAUTH" => {
            "requires a password; put it into the environment variable LARDER_IMPORT_PASSWORD, or \
             write redis://USER:PASSWORD@HOST"
                .to_owned()
        }
        "WRONGPASS" => "refuses the password or the user; check both with redis-cli".to_owned(),
        "MOVED" | "ASK" => {
            let owner = text.rsplit(' ').next().unwrap_or_default();
            return Trouble::Source(format!(
                "the source {server} belongs to a cluster that is moving keys to {owner}; wait \
                 until redis-cli --cluster check finds no open slot"
            ));
        }
        "CLUSTERDOWN" => {
            return Trouble::Source(format!(
                "the source {server} belongs to a cluster that is down; wait until redis-cli \
                 CLUSTER INFO shows cluster_state:ok"
            ));
        }
        "NOPERM" => format!(
            "does not let this user run {command}; as an administrator, run ACL SETUSER NAME \
             ~* +@read +@connection +@transaction +info, for --follow also &* +psubscribe +config, \
             and on each node of a Redis Cluster also +cluster|nodes"
        ),
        "DENIED" => {
            "is in protected mode; run the command on the source's host, or give the source a \
             password"
                .to_owned()
        }
        _ if command == "AUTH" => {
            "refuses AUTH; check the password with redis-cli, or leave it out if the server has \
             none"
                .to_owned()
        }
        _ => format!("refuses {command} ({text}); see its log"),
    };
    Trouble::Final(Failure::Source(format!("the source {server} {what}")))
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::TcpListener,
    };

    use super::*;
    use crate::cmd::transfer::import::address::SourceAddress;

    /// Connects to a server that gives this reply to everything, or closes the connection.
    async fn connect(reply: &'static str) -> Result<(), Failure> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = format!("redis://:s3cret@{}", listener.local_addr().unwrap());
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = [0; 1024];
            while !reply.is_empty() && stream.read(&mut request).await.unwrap_or_default() > 0 {
                stream.write_all(reply.as_bytes()).await.unwrap();
            }
        });
        let address: SourceAddress = address.parse().unwrap();
        let source = Source::new(address.parse()?, None, Arc::default())?;
        source.connect().await.map(drop).map_err(Failure::from)
    }

    #[test]
    fn errors_of_single_commands_say_what_to_do() {
        for (text, part) in [
            ("MOVED 3999 10.0.0.7:6381", "moving keys to 10.0.0.7:6381; wait"),
            ("ASK 3999 10.0.0.7:6381", "finds no open slot"),
            ("CLUSTERDOWN The cluster is down", "cluster_state:ok"),
            (
                "NOPERM this user has no permissions",
                "run TYPE; as an administrator, run ACL SETUSER",
            ),
            ("MASTERDOWN Link with MASTER is down", "use the primary"),
            ("ERR something new", "refuses TYPE (ERR something new)"),
        ] {
            let message = Failure::from(explain("cache:6379", "TYPE", text)).to_string();
            assert!(message.contains(part), "{text}: {message}");
        }
    }

    #[tokio::test]
    async fn each_refusal_says_what_to_do_and_hides_the_password() {
        for (reply, part) in [
            ("-LOADING Redis is loading the dataset in memory\r\n", "replies PONG"),
            ("-NOAUTH Authentication required.\r\n", "LARDER_IMPORT_PASSWORD"),
            ("-WRONGPASS invalid username-password pair\r\n", "refuses the password"),
            ("-ERR unknown command 'AUTH', with args beginning with: 's3cret'\r\n", "leave it out"),
            ("-DENIED Redis is running in protected mode\r\n", "on the source's host"),
            ("HTTP/1.1 400 Bad Request\r\n", "check the port"),
            ("", "run the same command again"),
        ] {
            let message = connect(reply).await.unwrap_err().to_string();
            assert!(message.contains(part), "{reply}: {message}");
            assert!(!message.contains("s3cret"), "{message}");
        }
    }
}
