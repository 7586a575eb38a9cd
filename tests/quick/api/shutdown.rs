//! How connections end when the node stops, frame by frame. The client speaks raw HTTP/2, so it can
//! send and read in the worst possible order.

use larder::{api::grpc::Limits, proto::v1 as pb};
use prost::Message;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, Interest},
    net::TcpStream,
};

use super::support::{MachineCache, Server};

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
/// END_STREAM of DATA and HEADERS frames, ACK of SETTINGS and PING frames.
const LAST: u8 = 1;
const END_HEADERS: u8 = 4;

/// A received frame.
#[derive(Debug)]
struct Frame {
    kind: u8,
    flags: u8,
    stream: u32,
    payload: Vec<u8>,
}

/// A client that sends nothing unless told to.
struct Wire(TcpStream);

impl Wire {
    async fn connect(server: &Server) -> Self {
        let mut wire = Self(TcpStream::connect(&server.grpc_address).await.unwrap());
        wire.0.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.unwrap();
        wire.send(SETTINGS, 0, 0, &[]).await;
        wire
    }

    async fn send(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        let mut bytes = u32::try_from(payload.len()).unwrap().to_be_bytes()[1..].to_vec();
        bytes.extend([kind, flags]);
        bytes.extend(stream.to_be_bytes());
        bytes.extend(payload);
        let sent = self.0.write_all(&bytes).await;
        sent.unwrap_or_else(|error| {
            panic!("frame {kind} of stream {stream} cannot be sent: {error}")
        });
    }

    /// Sends a Set in two frames.
    async fn set(&mut self, stream: u32, key: &str) {
        // `POST`, `http` and the names of the path and authority headers come from HPACK's static
        // table.
        let mut head = vec![0x83, 0x86];
        let mut field = |name: &[u8], value: &str| {
            head.extend(name);
            head.push(u8::try_from(value.len()).unwrap());
            head.extend(value.bytes());
        };
        field(&[4], "/larder.v1.Cache/Set");
        field(&[1], "node");
        field(b"\x00\x0ccontent-type", "application/grpc");
        field(b"\x00\x02te", "trailers");
        self.send(HEADERS, END_HEADERS, stream, &head).await;
        let message =
            pb::SetRequest { key: key.to_owned().into(), value: "v".into(), ..Default::default() }
                .encode_to_vec();
        let mut body = vec![0];
        body.extend(u32::try_from(message.len()).unwrap().to_be_bytes());
        body.extend(message);
        self.send(DATA, LAST, stream, &body).await;
    }

    /// The next frame, or `None` at the end of the connection. A reset fails the test.
    async fn next(&mut self) -> Option<Frame> {
        let mut head = [0; 9];
        let mut have = 0;
        while have < head.len() {
            match self
                .0
                .read(&mut head[have..])
                .await
                .expect("the connection ends without an error")
            {
                0 if have == 0 => return None,
                0 => panic!("the connection ended within a frame"),
                more => have += more,
            }
        }
        let mut payload =
            vec![0; usize::from(head[0]) << 16 | usize::from(head[1]) << 8 | usize::from(head[2])];
        self.0.read_exact(&mut payload).await.expect("a frame is whole");
        Some(Frame { kind: head[3], flags: head[4], stream: number(&head[5..]), payload })
    }

    /// Waits until the server has closed its side, without reading what it sent.
    async fn end_came(&self) {
        while !self.0.ready(Interest::READABLE).await.unwrap().is_read_closed() {
            tokio::task::yield_now().await;
        }
    }
}

fn number(bytes: &[u8]) -> u32 {
    u32::from_be_bytes(bytes[..4].try_into().unwrap())
}

/// A client may have a request in flight when the node's last GOAWAY arrives.
///
/// It must then be able to send the rest of the request and to read that the node did not process
/// it. A connection reset would leave the client with an unknown outcome.
#[tokio::test]
async fn requests_in_flight_keep_their_answers_when_a_node_closes() {
    let mut server = Server::start_with(MachineCache::gated(), Limits::default()).await;
    let mut client = Wire::connect(&server).await;
    client.set(1, "taken").await;
    server.cache.entered.subscribe().wait_for(|entered| *entered == 1).await.unwrap();

    server.begin_stop();
    let ping = loop {
        let frame = client.next().await.unwrap();
        if frame.kind == PING {
            break frame;
        }
    };
    client.send(PING, LAST, 0, &ping.payload).await;
    server.cache.gate.close();
    client.end_came().await;

    // If the server closed its socket with this request unread or still to come, the kernel would
    // answer with a reset.
    client.set(3, "late").await;
    client.send(PING, 0, 0, b"anybody?").await;
    let mut frames = Vec::new();
    while let Some(frame) = client.next().await {
        frames.push(frame);
    }
    let answered =
        |frame: &Frame| frame.kind == HEADERS && frame.flags & LAST != 0 && frame.stream == 1;
    assert!(frames.iter().any(answered), "{frames:?}");
    let goaway = frames.iter().rfind(|frame| frame.kind == GOAWAY).unwrap();
    let (last_taken, code) = (number(&goaway.payload), number(&goaway.payload[4..]));
    assert_eq!((last_taken, code), (1, 0), "the second request was not taken");

    drop(client);
    let cache = std::sync::Arc::clone(&server.cache);
    server.stop().await;
    assert_eq!(cache.calls.lock().unwrap().len(), 1);
    assert_eq!(cache.revision(), 1);
}
