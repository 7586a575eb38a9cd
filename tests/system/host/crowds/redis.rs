//! The Redis protocol, as far as the clients of a crowd need it.

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use larder::net::{Stream, redis_request};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};

use super::{
    clients::{LARGE, Manner, Open},
    ports::Ports,
};

/// What a Redis client gets that is not admitted.
pub const REFUSAL: &str = "ERR max number of clients reached";

/// An error after which a client may try again: a request has reached a limit of time or memory, or
/// the port its limit of connections.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Refused(pub String);

pub fn command(name: &str, arguments: impl IntoIterator<Item = Bytes>) -> Vec<u8> {
    let words: Vec<Bytes> = [name.to_owned().into()].into_iter().chain(arguments).collect();
    let mut request = Vec::new();
    redis_request(&mut request, &Vec::from_iter(words.iter().map(|word| &**word)));
    request
}

pub async fn redis(
    ports: &Ports,
    mut request: Vec<u8>,
    commands: usize,
    manner: Manner,
) -> Result<Open> {
    let mut stream = ports.redis().await?;
    let is_write = request.len() > LARGE.len();
    if manner == Manner::Stalled && is_write {
        request.pop();
    }
    send(&mut stream, &request).await?;
    if manner.reads() {
        read_replies(&mut stream, commands, is_write).await?;
    }
    Ok(Box::new(stream))
}

/// The same for a write that is so large that a node may refuse it while it has others.
pub async fn in_turn(
    ports: &Ports,
    mut request: Vec<u8>,
    commands: usize,
    manner: Manner,
) -> Result<Open> {
    let mut stream = ports.redis().await?;
    request.truncate(request.len() - usize::from(!manner.reads()));
    send(&mut stream, &request).await?;
    read_replies(&mut stream, if manner.reads() { commands } else { 0 }, false).await?;
    Ok(Box::new(stream))
}

pub async fn send(stream: &mut BufReader<Stream>, request: &[u8]) -> Result<()> {
    stream.write_all(request).await?;
    Ok(stream.flush().await?)
}

/// Opens a connection, and sends commands of which the first must succeed.
pub async fn begin(ports: &Ports, commands: &[Vec<u8>]) -> Result<BufReader<Stream>> {
    let mut stream = ports.redis().await?;
    send(&mut stream, &commands.concat()).await?;
    read_replies(&mut stream, 1, true).await.map(|()| stream)
}

pub async fn read_replies(
    stream: &mut BufReader<Stream>,
    mut replies: usize,
    must_succeed: bool,
) -> Result<()> {
    while replies > 0 {
        let mut line = String::new();
        ensure!(stream.read_line(&mut line).await? > 0, "the node has closed the connection");
        let (mark, length) = line.trim_end().split_at(1);
        match (mark, length.parse::<usize>()) {
            ("*" | ">", Ok(count)) => replies += count,
            ("%", Ok(count)) => replies += 2 * count,
            ("$", Ok(bytes)) => drop(stream.read_exact(&mut vec![0; bytes + 2]).await?),
            ("-", _) => {
                let is_at_limit =
                    ["TRYAGAIN", "ask for less", REFUSAL].iter().any(|it| line.contains(it));
                ensure!(is_at_limit && !must_succeed, "{line}");
                bail!(Refused(line));
            }
            _ => {}
        }
        replies -= 1;
    }
    Ok(())
}
