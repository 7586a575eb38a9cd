//! A minimal Redis client, which shows replies as text.

use std::time::Duration;

use futures::{FutureExt, future::BoxFuture};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufStream},
    net::TcpStream,
    time::timeout,
};

/// How long a command may take.
const PATIENCE: Duration = Duration::from_secs(10);

/// A connection to the Redis port of one node.
pub struct Redis(BufStream<TcpStream>);

impl Redis {
    pub async fn connect(address: &str) -> Result<Self, String> {
        let mut client = Self::open(address).await?;
        // A node soon closes a new connection that sends nothing.
        client.ask(&["PING"]).await?;
        Ok(client)
    }

    /// Connects without a command, so also to a node that is loading.
    pub async fn open(address: &str) -> Result<Self, String> {
        let stream = TcpStream::connect(address).await.map_err(|e| format!("{address}: {e}"))?;
        Ok(Self(BufStream::new(stream)))
    }

    /// As [`Self::ask_all`], on a connection that must not fail.
    pub async fn pipeline(&mut self, commands: &[Vec<&str>]) -> Vec<Result<String, String>> {
        self.ask_all(&commands.iter().map(Vec::as_slice).collect::<Vec<_>>()).await.unwrap()
    }

    /// Sends a command, and returns its reply. An error reply is an error.
    pub async fn ask(&mut self, command: &[&str]) -> Result<String, String> {
        let reply = self.ask_all(&[command]).await.and_then(|mut replies| replies.remove(0));
        reply.map_err(|error| format!("{}: {error}", command.join(" ")))
    }

    /// Sends a command, and does not wait for its reply.
    pub async fn send(&mut self, command: &[&str]) -> std::io::Result<()> {
        self.0.write_all(encode(command).as_bytes()).await?;
        self.0.flush().await
    }

    /// Sends commands as a pipeline, and returns their replies.
    pub async fn ask_all(
        &mut self,
        commands: &[&[&str]],
    ) -> Result<Vec<Result<String, String>>, String> {
        let request: String = commands.iter().map(|command| encode(command)).collect();
        let asked = async {
            self.0.write_all(request.as_bytes()).await.map_err(|e| e.to_string())?;
            self.0.flush().await.map_err(|e| e.to_string())?;
            let mut replies = Vec::new();
            for _ in commands {
                replies.push(self.reply().await);
            }
            Ok(replies)
        };
        timeout(PATIENCE, asked).await.unwrap_or_else(|_| Err("no reply".into()))
    }

    /// Reads the next reply or Pub/Sub message, without a timeout.
    pub fn reply(&mut self) -> BoxFuture<'_, Result<String, String>> {
        async move {
            let mut line = String::new();
            self.0.read_line(&mut line).await.map_err(|e| e.to_string())?;
            let line = line.trim_end();
            let Some((kind, rest)) = line.split_at_checked(1) else {
                return Err("the connection ended".into());
            };
            match (kind, rest.parse::<usize>()) {
                ("-", _) => Err(rest.to_owned()),
                ("$", Ok(length)) => {
                    let mut text = vec![0; length + 2];
                    self.0.read_exact(&mut text).await.map_err(|e| e.to_string())?;
                    Ok(text[..length].escape_ascii().to_string())
                }
                ("*", Ok(count)) => {
                    let mut items = Vec::new();
                    for _ in 0..count {
                        items.push(self.reply().await);
                    }
                    let items: Vec<_> = items.into_iter().collect::<Result<_, _>>()?;
                    Ok(format!("[{}]", items.join(", ")))
                }
                ("$" | "*", Err(_)) => Ok("nothing".into()),
                _ => Ok(rest.to_owned()),
            }
        }
        .boxed()
    }
}

fn encode(command: &[&str]) -> String {
    let parts = command.iter().map(|part| format!("${}\r\n{part}\r\n", part.len()));
    format!("*{}\r\n{}", command.len(), parts.collect::<String>())
}
