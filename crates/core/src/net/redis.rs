//! A client's connection to a server that speaks RESP2, the protocol of Redis.
//!
//! The caller sees each reply in the read buffer, without a copy, so that a benchmark of the server
//! measures little of the client.

#[cfg(feature = "fuzz")]
pub mod fuzz;

use std::{
    future::{Future, poll_fn},
    io,
    pin::pin,
    task::Poll,
};

use bytes::{Buf as _, BufMut, BytesMut};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::Stream;

/// The least free space in the input buffer before a read.
const READ_BYTES: usize = 16 * 1024;
/// No line of the protocol is longer: it has a length, a number, a status or an error.
const MAX_LINE_BYTES: usize = 64 * 1024;
/// The end of a line, and of a bulk string.
const END: &[u8] = b"\r\n";

/// A reply. The elements of an array follow as replies of their own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RedisReply<'a> {
    /// A bulk string, a simple string, or the digits of an integer.
    Text(&'a [u8]),
    /// The length of a bulk string above the connection's limit. Its bytes are discarded.
    TooLong(usize),
    /// A null bulk string or a null array.
    Missing,
    /// The header of an array: the number of elements that follow.
    Array(usize),
    /// An error, which begins with its kind.
    Error(&'a [u8]),
}

/// A connection to a server. The caller keeps count of the replies that it waits for.
pub struct RedisConnection {
    stream: Stream,
    input: BytesMut,
    /// Requests that are not sent yet.
    output: BytesMut,
    /// The most bytes of a bulk string that is kept.
    longest: usize,
    /// The bytes of a too long bulk string that are still to be discarded.
    refused: usize,
}

impl RedisConnection {
    /// Speaks the protocol on a new connection.
    pub fn new(stream: Stream) -> Self {
        let (input, output) = (BytesMut::new(), BytesMut::new());
        Self { stream, input, output, longest: usize::MAX, refused: 0 }
    }

    /// Discards bulk strings of more than `longest` bytes, so that no reply takes much memory.
    #[must_use]
    pub fn with_longest_text(self, longest: usize) -> Self {
        Self { longest, ..self }
    }

    /// Adds a request. It is sent with the next wait for a reply.
    pub fn send(&mut self, words: &[&[u8]]) {
        redis_request(&mut self.output, words);
    }

    /// Waits for the next reply, and returns what `read` makes of it.
    ///
    /// # Errors
    /// If the connection ends. [`io::ErrorKind::InvalidData`] if the server has another protocol.
    pub async fn reply<R>(&mut self, read: impl Fn(RedisReply<'_>) -> R) -> io::Result<R> {
        loop {
            match self.arrived(&read)? {
                Some(reply) => return Ok(reply),
                None => self.transfer().await?,
            }
        }
    }

    /// Returns what `read` makes of the next reply, if that has arrived.
    ///
    /// # Errors
    /// As [`RedisConnection::reply`].
    pub fn arrived<R>(&mut self, read: impl Fn(RedisReply<'_>) -> R) -> io::Result<Option<R>> {
        let gone = self.refused.min(self.input.len());
        self.input.advance(gone);
        self.refused -= gone;
        if self.refused > 0 {
            return Ok(None);
        }
        let Some((length, reply)) = parse(&self.input, self.longest)? else { return Ok(None) };
        if let RedisReply::TooLong(length) = reply {
            self.refused = length.saturating_add(END.len());
        }
        let result = read(reply);
        self.input.advance(length);
        Ok(Some(result))
    }

    /// Writes pending requests until some input arrives. It reads and writes at once, because a
    /// server may stop reading from a client that does not read.
    async fn transfer(&mut self) -> io::Result<()> {
        let Self { stream, input, output, .. } = self;
        input.reserve(READ_BYTES);
        poll_fn(|context| {
            while !output.is_empty() {
                match pin!(stream.write_buf(output)).poll(context)? {
                    Poll::Ready(0) => return Err(io::ErrorKind::WriteZero.into()).into(),
                    Poll::Ready(_) => {}
                    Poll::Pending => break,
                }
            }
            let _ = pin!(stream.flush()).poll(context)?;
            pin!(stream.read_buf(input)).poll(context).map(|read| match read? {
                0 => Err(io::ErrorKind::UnexpectedEof.into()),
                _ => Ok(()),
            })
        })
        .await
    }
}

/// The number of bytes to consume, and the first reply. `None` if that reply is not complete.
fn parse(input: &[u8], longest: usize) -> io::Result<Option<(usize, RedisReply<'_>)>> {
    let wrong = || io::Error::new(io::ErrorKind::InvalidData, "this is not the protocol of Redis");
    let Some(end) = input.iter().take(MAX_LINE_BYTES).position(|byte| *byte == b'\n') else {
        return if input.len() < MAX_LINE_BYTES { Ok(None) } else { Err(wrong()) };
    };
    let (line, after) = (input[..end].trim_ascii_end(), end + 1);
    let (kind, text) = line.split_first().ok_or_else(wrong)?;
    let length = || str::from_utf8(text).ok().and_then(|text| text.parse::<usize>().ok());
    let reply = match (kind, text) {
        (b'+' | b':', _) => RedisReply::Text(text),
        (b'-', _) => RedisReply::Error(text),
        (b'$' | b'*', b"-1") => RedisReply::Missing,
        (b'*', _) => RedisReply::Array(length().ok_or_else(wrong)?),
        (b'$', _) => {
            let length = length().ok_or_else(wrong)?;
            if length > longest {
                return Ok(Some((after, RedisReply::TooLong(length))));
            }
            let end = after.saturating_add(length);
            if input.len() < end.saturating_add(END.len()) {
                return Ok(None);
            }
            return Ok(Some((end + END.len(), RedisReply::Text(&input[after..end]))));
        }
        _ => return Err(wrong()),
    };
    Ok(Some((after, reply)))
}

/// Appends a command to `requests`, as a RESP array of bulk strings.
pub fn redis_request(requests: &mut impl BufMut, words: &[&[u8]]) {
    let mut number = itoa::Buffer::new();
    let mut line = |mark, count: usize, requests: &mut _| {
        BufMut::put_u8(requests, mark);
        BufMut::put_slice(requests, number.format(count).as_bytes());
        BufMut::put_slice(requests, END);
    };
    line(b'*', words.len(), requests);
    for word in words {
        line(b'$', word.len(), requests);
        requests.put_slice(word);
        requests.put_slice(END);
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn replies_are_found_once_they_are_complete() {
        let replies: [(&[u8], RedisReply<'_>); 8] = [
            (b"+OK\r\n", RedisReply::Text(b"OK")),
            (b":12\r\n", RedisReply::Text(b"12")),
            (b"$-1\r\n", RedisReply::Missing),
            (b"*-1\r\n", RedisReply::Missing),
            (b"$0\r\n\r\n", RedisReply::Text(b"")),
            (b"$3\r\na\nb\r\n", RedisReply::Text(b"a\nb")),
            (b"*2\r\n", RedisReply::Array(2)),
            (b"-OOM command not allowed\r\n", RedisReply::Error(b"OOM command not allowed")),
        ];
        for (bytes, reply) in replies {
            for missing in 1..=bytes.len() {
                assert_eq!(parse(&bytes[..bytes.len() - missing], 9).unwrap(), None);
            }
            let more = [bytes, b"+"].concat();
            assert_eq!(parse(&more, 9).unwrap(), Some((bytes.len(), reply)));
        }
        for wrong in [&b"HTTP/1.1 400\r\n"[..], b"$x\r\n", b"*-2\r\n", b"\r\n", &[b'+'; 1 << 16]] {
            assert_eq!(parse(wrong, 9).unwrap_err().kind(), io::ErrorKind::InvalidData);
        }
    }

    #[tokio::test]
    async fn a_text_that_is_too_long_takes_no_memory() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let mut server = listener.accept().await.unwrap().0;
        let mut connection = RedisConnection::new(Stream::Left(client)).with_longest_text(3);
        let sent = tokio::spawn(async move {
            server.write_all(b"$3\r\nabc\r\n$5000000\r\n").await.unwrap();
            server.write_all(&vec![b'x'; 5_000_000]).await.unwrap();
            server.write_all(b"\r\n+last\r\n").await.unwrap();
            server
        });
        let mut next = async || connection.reply(|reply| format!("{reply:?}")).await.unwrap();
        assert_eq!(next().await, format!("{:?}", RedisReply::Text(b"abc")));
        assert_eq!(next().await, "TooLong(5000000)");
        assert_eq!(next().await, format!("{:?}", RedisReply::Text(b"last")));
        assert!(connection.input.capacity() < 1_000_000, "{}", connection.input.capacity());
        sent.await.unwrap();
    }
}
