//! HTTP/2 for hostile clients: a writer of raw frames, and a client that follows the protocol.

use std::{net::SocketAddr, time::Duration};

use bytes::Bytes;
use h2::client::SendRequest;
use hyper::{Request, StatusCode};
use larder::proto::v1 as pb;
use prost::Message;
use tokio::{
    io::{self, AsyncWriteExt, Interest},
    net::{TcpSocket, TcpStream},
};

use super::honest::every;

/// Types of frames.
pub const DATA: u8 = 0;
pub const HEADERS: u8 = 1;
pub const PRIORITY: u8 = 2;
pub const RST_STREAM: u8 = 3;
pub const SETTINGS: u8 = 4;
pub const PING: u8 = 6;
pub const WINDOW_UPDATE: u8 = 8;
pub const CONTINUATION: u8 = 9;

/// Flags of frames.
pub const END_STREAM: u8 = 1;
pub const END_HEADERS: u8 = 4;

/// The methods that are called.
pub const GET: &str = "/larder.v1.Cache/Get";
pub const BATCH: &str = "/larder.v1.Cache/Batch";
pub const PIPELINE: &str = "/larder.v1.Cache/Pipeline";
pub const EVENTS: &str = "/larder.v1.Cluster/Events";
pub const CHECK: &str = "/grpc.health.v1.Health/Check";
pub const WATCH: &str = "/grpc.health.v1.Health/Watch";
pub const WATCH_KEYS: &str = "/larder.v1.Cache/Watch";
pub const REFLECTION: &str = "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo";

/// The network that all attacks come from. A node gives one address only a share of its room.
const ATTACKER: [u8; 3] = [127, 66, 6];

/// The pause of a flood. Without one, the attacker would take the processors from the nodes.
const PAUSE: Duration = Duration::from_millis(1);

/// One frame.
pub fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// A header field for HPACK, literal and without indexing. Name and value are shorter than 127
/// bytes.
pub fn field(name: &str, value: &str) -> Vec<u8> {
    let length = |text: &str| [u8::try_from(text.len()).unwrap()];
    [&[0], &length(name)[..], name.as_bytes(), &length(value), value.as_bytes()].concat()
}

/// The header fields of a call.
pub fn fields(path: &str) -> Vec<u8> {
    let fields = [
        (":method", "POST"),
        (":scheme", "http"),
        (":path", path),
        ("content-type", "application/grpc"),
        ("te", "trailers"),
    ];
    fields.iter().flat_map(|(name, value)| field(name, value)).collect()
}

/// The frame that opens a call. The client can still send messages.
pub fn begin(stream: u32, path: &str) -> Vec<u8> {
    frame(HEADERS, END_HEADERS, stream, &fields(path))
}

/// The frames of a complete call with one message.
pub fn call(stream: u32, path: &str, message: &impl Message) -> Vec<u8> {
    [begin(stream, path), frame(DATA, END_STREAM, stream, &enveloped(message))].concat()
}

/// A message with gRPC's prefix.
pub fn enveloped(message: &impl Message) -> Vec<u8> {
    let length = u32::try_from(message.encoded_len()).unwrap().to_be_bytes();
    [&[0], &length[..], &message.encode_to_vec()].concat()
}

/// A request for one key.
pub fn get(key: &'static str) -> pb::GetRequest {
    pb::GetRequest { key: key.into(), ..Default::default() }
}

/// The frames for each of a client's first streams.
pub fn for_streams(count: u32, frames: impl Fn(u32) -> Vec<u8>) -> Vec<u8> {
    (0..count).flat_map(|number| frames(2 * number + 1)).collect()
}

/// How every connection begins.
pub fn preface() -> Vec<u8> {
    [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", &frame(SETTINGS, 0, 0, &[])[..]].concat()
}

/// Connects, and sends these bytes after the preface.
pub async fn send(target: &str, bytes: &[u8]) -> io::Result<TcpStream> {
    let mut stream = dial(target).await?;
    stream.write_all(&[&preface(), bytes].concat()).await?;
    Ok(stream)
}

/// Waits until the server ends the connection, without reading what it sends.
pub async fn ended(stream: &TcpStream) -> io::Result<()> {
    let mut pause = every(Duration::from_millis(50));
    while !stream.ready(Interest::READABLE).await?.is_read_closed() {
        pause.tick().await;
    }
    Ok(())
}

/// Sends what `burst` returns, again and again, and never reads. Ends when the server ends the
/// connection.
pub async fn flood(
    target: &str,
    first: &[u8],
    mut burst: impl FnMut() -> Vec<u8>,
) -> io::Result<()> {
    let mut stream = send(target, first).await?;
    let mut pause = every(PAUSE);
    let either = Interest::READABLE | Interest::WRITABLE;
    while !stream.ready(either).await?.is_read_closed() {
        stream.write_all(&burst()).await?;
        pause.tick().await;
    }
    Ok(())
}

/// The window of a client that reads its answers.
const WINDOW: u32 = 16 << 20;

/// Opens a connection from the attacker's own address.
pub async fn dial(target: &str) -> std::io::Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    let target: SocketAddr = target.parse().map_err(std::io::Error::other)?;
    // One address for each port: the kernel takes long to find a free port among many thousands.
    let [a, b, c] = ATTACKER;
    socket.bind(([a, b, c, 1 + (target.port() % 100) as u8], 0).into())?;
    socket.connect(target).await
}

/// Connects as a client that follows the protocol, until all clones are dropped.
pub async fn connect(target: &str) -> anyhow::Result<SendRequest<Bytes>> {
    let mut settings = h2::client::Builder::new();
    settings.initial_window_size(WINDOW).initial_connection_window_size(WINDOW);
    let stream = dial(target).await?;
    let (client, connection) = settings.handshake(stream).await?;
    tokio::spawn(connection);
    Ok(client)
}

/// Makes a call that follows the protocol, and reads the whole answer. `metadata` is the value of
/// an additional header. Returns whether the call was accepted. Fails if the connection ends.
pub async fn ask(
    client: &SendRequest<Bytes>,
    path: &str,
    metadata: &str,
    message: Bytes,
) -> anyhow::Result<bool> {
    let request = Request::post(format!("http://larder{path}"))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .header("metadata", metadata)
        .body(())?;
    let (answer, mut sending) = client.clone().ready().await?.send_request(request, false)?;
    sending.send_data(message, true)?;
    let (head, mut body) = answer.await?.into_parts();
    while let Some(data) = body.data().await {
        body.flow_control().release_capacity(data?.len())?;
    }
    // A refused call has its status in the headers, any other one in the trailers.
    Ok(head.status == StatusCode::OK && !head.headers.contains_key("grpc-status"))
}
