//! Buffers short writes to a socket, to save system calls.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll, ready},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The most bytes in the buffer.
const MAX_WAITING_BYTES: usize = 4 * 1024;

/// A stream that buffers short writes until it is flushed, or until a long write follows.
///
/// If a stream supports vectored writes, h2 makes one system call for each message of 256 bytes or
/// more, instead of one for all ready messages. So this stream does not announce that support. It
/// still sends its buffer and a long write in one vectored call.
#[derive(Debug)]
pub struct CoalescingWriter<S> {
    stream: S,
    /// The buffered bytes.
    waiting: Vec<u8>,
    /// How many bytes of `waiting` are written already.
    written: usize,
}

impl<S> CoalescingWriter<S> {
    /// Gathers the writes to `stream`.
    pub fn new(stream: S) -> Self {
        Self { stream, waiting: Vec::new(), written: 0 }
    }
}

impl<S: AsyncWrite + Unpin> CoalescingWriter<S> {
    /// Writes the whole buffer, and then a part or all of `data`. Returns the written bytes of
    /// `data`.
    fn poll_write_all(&mut self, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        while !self.waiting.is_empty() {
            let waiting = &self.waiting[self.written..];
            let (stream, left) = (Pin::new(&mut self.stream), waiting.len());
            let both = [IoSlice::new(waiting), IoSlice::new(data)];
            let written = ready!(stream.poll_write_vectored(cx, &both))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            if written < left {
                self.written += written;
                continue;
            }
            // An idle connection keeps no memory.
            (self.waiting, self.written) = (Vec::new(), 0);
            if written > left {
                return Poll::Ready(Ok(written - left));
            }
        }
        if data.is_empty() {
            return Poll::Ready(Ok(0));
        }
        Pin::new(&mut self.stream).poll_write(cx, data)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for CoalescingWriter<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, into)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for CoalescingWriter<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.waiting.len() + data.len() > MAX_WAITING_BYTES {
            return self.poll_write_all(cx, data);
        }
        self.waiting.extend_from_slice(data);
        Poll::Ready(Ok(data.len()))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_write_all(cx, &[]))?;
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_write_all(cx, &[]))?;
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    /// Keeps what arrives in each call.
    #[derive(Default)]
    struct Calls(Vec<Vec<u8>>);

    impl AsyncWrite for Calls {
        fn poll_write(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
            data: &[u8],
        ) -> Poll<io::Result<usize>> {
            self.0.push(data.to_vec());
            Poll::Ready(Ok(data.len()))
        }

        fn poll_write_vectored(
            self: Pin<&mut Self>,
            cx: &mut Context<'_>,
            parts: &[IoSlice<'_>],
        ) -> Poll<io::Result<usize>> {
            self.poll_write(cx, &parts.iter().flat_map(|part| part.to_vec()).collect::<Vec<u8>>())
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    #[tokio::test]
    async fn short_writes_and_the_long_one_after_them_are_one_call() {
        let mut stream = CoalescingWriter::new(Calls::default());
        for part in [&b"ab"[..], b"c", &[b'd'; 2 * MAX_WAITING_BYTES], b"e", b"f"] {
            stream.write_all(part).await.unwrap();
        }
        assert_eq!(stream.stream.0.len(), 1);
        stream.flush().await.unwrap();
        stream.flush().await.unwrap();
        let calls: Vec<_> = stream.stream.0.iter().map(|call| (call[0], call.len())).collect();
        assert_eq!(calls, [(b'a', 3 + 2 * MAX_WAITING_BYTES), (b'e', 2)]);
    }

    #[tokio::test]
    async fn everything_arrives_in_order_through_a_narrow_stream() {
        let (ours, mut theirs) = duplex(7);
        let lengths = [1, 100, 0, 5000, 3, MAX_WAITING_BYTES, 1, 2, 9000, 40];
        let sent: Vec<Vec<u8>> = (0..).zip(lengths).map(|(n, length)| vec![n; length]).collect();
        let expected = sent.concat();
        let writing = tokio::spawn(async move {
            let mut stream = CoalescingWriter::new(ours);
            for (number, part) in sent.iter().enumerate() {
                stream.write_all(part).await.unwrap();
                if number % 3 == 0 {
                    stream.flush().await.unwrap();
                }
            }
            stream.shutdown().await.unwrap();
        });
        let mut arrived = Vec::new();
        theirs.read_to_end(&mut arrived).await.unwrap();
        writing.await.unwrap();
        assert!(arrived == expected, "{} of {} bytes", arrived.len(), expected.len());
    }
}
