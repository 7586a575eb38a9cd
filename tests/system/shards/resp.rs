//! A Redis client that shows replies as short texts.

use std::{fmt, time::Duration};

use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::TcpStream,
    time::timeout,
};

use super::support::{assert_waits, ensure, text};
use crate::harness::{Installation, PATIENCE, converges};

/// How long a reply may take.
const REPLY_TIME: Duration = Duration::from_secs(20);

/// A reply. As a text, an error begins with `-`, and arrays, maps and pushes are `[a b c]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    Text(String),
    List(Vec<Reply>),
}

impl Reply {
    pub fn items(&self) -> &[Self] {
        match self {
            Self::List(items) => items,
            Self::Text(text) => panic!("expected an array, and got {text}"),
        }
    }
}

impl fmt::Display for Reply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Text(text) => f.write_str(text),
            Self::List(items) => {
                write!(f, "[{}]", items.iter().map(Self::to_string).collect::<Vec<_>>().join(" "))
            }
        }
    }
}

/// One connection.
pub struct Redis(BufReader<TcpStream>);

impl Redis {
    /// Connects to a node of this shard.
    pub async fn connect(all: &Installation, shard: u32) -> Self {
        let stream = TcpStream::connect(all.node(shard).socket(3)).await.unwrap();
        stream.set_nodelay(true).unwrap();
        Self(BufReader::new(stream))
    }

    /// Connects to a node of this shard, and selects a database.
    pub async fn at(all: &Installation, shard: u32, database: u32) -> Self {
        let mut client = Self::connect(all, shard).await;
        client.is(&format!("SELECT {database}"), "OK").await;
        client
    }

    /// Connects to a socket, and selects a database. `None` if the node does not serve.
    pub async fn try_at(socket: &str, database: &str) -> Option<Self> {
        let stream = TcpStream::connect(socket).await.ok()?;
        stream.set_nodelay(true).ok()?;
        let mut client = Self(BufReader::new(stream));
        (client.try_ask(&format!("SELECT {database}")).await? == "OK").then_some(client)
    }

    /// Sends each line as a command. Returns the last reply; `None` if the connection breaks.
    pub async fn try_ask(&mut self, lines: &str) -> Option<String> {
        Some(self.try_all(lines).await?.pop()?.to_string())
    }

    /// The same with all replies.
    pub async fn try_all(&mut self, lines: &str) -> Option<Vec<Reply>> {
        let request: String = lines.lines().map(|l| encode(&shlex::split(l).unwrap())).collect();
        self.0.write_all(request.as_bytes()).await.ok()?;
        let mut replies = Vec::new();
        for _ in lines.lines() {
            replies.push(self.read().await?);
        }
        Some(replies)
    }

    /// The reply to one command, whose words may have several lines.
    #[allow(dead_code, reason = "tests/sim uses it")]
    pub async fn try_words(&mut self, words: &[&str]) -> Option<Reply> {
        self.0.write_all(encode(words).as_bytes()).await.ok()?;
        self.read().await
    }

    /// Sends each line as a command, all at once. Quotes work as in a shell.
    pub async fn send(&mut self, lines: &str) {
        let request: String = lines.lines().map(|l| encode(&shlex::split(l).unwrap())).collect();
        self.0.write_all(request.as_bytes()).await.unwrap();
    }

    /// Closes the client's side of the connection. It can still read.
    pub async fn half_close(&mut self) {
        // The node may have closed the connection already.
        drop(self.0.shutdown().await);
    }

    /// Sends one command, whose words may have several lines.
    pub async fn send_words(&mut self, words: &[&str]) {
        self.0.write_all(encode(words).as_bytes()).await.unwrap();
    }

    /// The next reply or message. `None` if the node has closed the connection.
    pub async fn next(&mut self) -> Option<Reply> {
        timeout(REPLY_TIME, self.read()).await.expect("a reply comes")
    }

    /// The same without a timeout.
    pub async fn read(&mut self) -> Option<Reply> {
        let mut line = String::new();
        self.0.read_line(&mut line).await.ok().filter(|count| *count > 0)?;
        let (kind, rest) = line.trim_end().split_at(1);
        Some(match (kind, rest) {
            ("_", _) | ("$" | "*", "-1") => Reply::Text("nil".into()),
            ("-", _) => Reply::Text(format!("-{rest}")),
            ("$" | "=", _) => {
                let mut content = vec![0; rest.parse::<usize>().unwrap() + 2];
                self.0.read_exact(&mut content).await.ok()?;
                Reply::Text(text(&content[..content.len() - 2]))
            }
            ("*" | "~" | ">" | "%", _) => {
                let mut items = Vec::new();
                for _ in 0..rest.parse::<usize>().unwrap() * if kind == "%" { 2 } else { 1 } {
                    items.push(Box::pin(self.read()).await?);
                }
                Reply::List(items)
            }
            _ => Reply::Text(rest.into()),
        })
    }

    pub async fn reply(&mut self, command: &str) -> Reply {
        self.send(command).await;
        self.next().await.unwrap_or_else(|| panic!("{command}: the connection is closed"))
    }

    pub async fn ask(&mut self, command: &str) -> String {
        self.reply(command).await.to_string()
    }

    /// Checks the reply to a command. Of an error, only the beginning is compared.
    pub async fn is(&mut self, command: &str, expected: &str) {
        let found = self.ask(command).await;
        let is_the_error = expected.starts_with('-') && found.starts_with(expected);
        assert!(found == expected || is_the_error, "{command}: got {found}, expected {expected}");
    }

    /// Reads a tracked key, so that only its next change invalidates it. A key that changes before
    /// the node has noted the reply as sent stays tracked, and `PING` waits for that note.
    pub async fn caches(&mut self, key: &str, expected: &str) {
        self.is(&format!("GET {key}"), expected).await;
        self.is("PING", "PONG").await;
    }

    /// Runs lines of the form `COMMAND => REPLY`.
    pub async fn script(&mut self, lines: &str) {
        for line in lines.lines().map(str::trim).filter(|line| !line.is_empty()) {
            let (command, expected) = line.split_once(" => ").unwrap();
            self.is(command, expected).await;
        }
    }

    /// Repeats a command until it has this reply.
    pub async fn becomes(&mut self, command: &str, expected: &str) {
        converges(&format!("{command} => {expected}"), PATIENCE, async || {
            let found = self.ask(command).await;
            ensure(found == expected, found)
        })
        .await;
    }

    /// Checks the next reply or message.
    pub async fn gets(&mut self, expected: &str) {
        assert_eq!(self.next().await.map(|reply| reply.to_string()).as_deref(), Some(expected));
    }

    /// Checks that nothing arrives for a moment.
    pub async fn waits(&mut self) {
        assert_waits(async { self.0.fill_buf().await.map(text) }).await;
    }
}

fn encode(words: &[impl AsRef<str>]) -> String {
    let encoded = words.iter().map(AsRef::as_ref).map(|w| format!("${}\r\n{w}\r\n", w.len()));
    format!("*{}\r\n{}", words.len(), encoded.collect::<String>())
}
