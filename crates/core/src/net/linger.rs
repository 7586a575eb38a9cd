//! Closes a connection without losing the last responses.
//!
//! The kernel resets a connection if the socket is closed with unread data, or if data arrives
//! afterwards. A reset discards data on its way to the client. It also fails the client's next
//! write before the client has read the last responses, or the GOAWAY that tells which requests
//! were not accepted. So the server first ends its own side, and then reads and discards until the
//! client closes too.
//!
//! Time and bytes are limited: a client that stays connected, or keeps sending, is reset after all.

use std::time::Duration;

use tokio::{
    io::{self, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    time::{Instant, timeout_at},
};

/// How long a client may take to close: several round trips on a slow network, and a lost packet.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The most bytes to discard: what HTTP/2's window lets a client send, and as much for headers.
const MAX_BYTES: u64 = 8 * 1024 * 1024;

/// Closes a connection after its last response, at `deadline` at the latest.
pub(super) async fn close(mut stream: impl AsyncRead + AsyncWrite + Unpin, deadline: Instant) {
    let closing = async {
        // HTTP/2 has done this already, unless it failed.
        stream.shutdown().await?;
        io::copy(&mut stream.take(MAX_BYTES), &mut io::sink()).await
    };
    // After an error or the timeout, dropping the stream closes the socket.
    if let Ok(Err(error)) = timeout_at(deadline.min(Instant::now() + CLOSE_TIMEOUT), closing).await
    {
        tracing::debug!(%error, "a client connection was not closed cleanly");
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpSocket, TcpStream};

    use super::*;

    /// Both ends of a connection. The client's receive buffer is small.
    async fn pair() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = TcpSocket::new_v4().unwrap();
        client.set_recv_buffer_size(8 * 1024).unwrap();
        let connect = client.connect(listener.local_addr().unwrap());
        let (client, accepted) = tokio::join!(connect, listener.accept());
        (client.unwrap(), accepted.unwrap().0)
    }

    fn in_an_hour() -> Instant {
        Instant::now() + Duration::from_secs(3600)
    }

    #[tokio::test]
    async fn responses_arrive_although_a_request_was_not_read() {
        let (mut client, server) = pair().await;
        client.write_all(b"unread").await.unwrap();
        server.readable().await.unwrap();
        let mut sent = 0;
        // As much as the kernel takes, which is more than the client's buffer holds.
        server.writable().await.unwrap();
        while let Ok(more) = server.try_write(&[7; 4096]) {
            sent += more;
        }
        let closing = tokio::spawn(close(server, in_an_hour()));
        let mut received = Vec::new();
        client.read_to_end(&mut received).await.expect("no reset");
        assert_eq!(received.len(), sent);
        drop(client);
        closing.await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_client_is_closed_after_the_timeout_or_at_the_deadline() {
        for limit in [CLOSE_TIMEOUT / 4, CLOSE_TIMEOUT * 4] {
            let (_client, server) = pair().await;
            let begun = Instant::now();
            close(server, begun + limit).await;
            // The test's clock advances only while every task is idle.
            let (waited, due) = (begun.elapsed(), limit.min(CLOSE_TIMEOUT));
            assert!(
                waited >= due && waited < due + CLOSE_TIMEOUT / 4,
                "{waited:?} instead of {due:?}"
            );
        }
    }

    #[tokio::test]
    async fn a_client_that_never_stops_sending_is_cut_off() {
        let (mut client, server) = pair().await;
        let mut sent = 0;
        let flood = async {
            while let Ok(more) = client.write(&[7; 64 * 1024]).await {
                sent += more as u64;
            }
        };
        tokio::join!(flood, close(server, in_an_hour()));
        // The kernel's buffers on both sides take some more.
        assert!((MAX_BYTES..MAX_BYTES + (64 << 20)).contains(&sent), "{sent} bytes");
    }
}
