//! Streams with more small DATA frames than h2 buffers by default.

use bytes::Bytes;
use futures::{TryStreamExt, future::join_all};
use hyper::Request;
use larder::{
    client::{Client, Endpoint, Options, WatchOptions},
    proto::v1 as pb,
};
use prost::Message;
use tokio::net::TcpStream;

use super::node::Node;

#[tokio::test]
async fn interleaved_requests_arrive_whole_in_frames_of_any_size() {
    let server = Node::start().await;
    let socket = TcpStream::connect(&server.grpc_address).await.unwrap();
    let (client, connection) = h2::client::handshake(socket).await.unwrap();
    tokio::spawn(connection);
    let value = Bytes::from_iter((0..10_000_u32).flat_map(u32::to_be_bytes));
    let write = async |sizes: &[usize]| {
        let key = Bytes::from(format!("{sizes:?}"));
        let set = pb::SetRequest { key: key.clone(), value: value.clone(), ..Default::default() };
        let length = u32::try_from(set.encoded_len()).unwrap().to_be_bytes();
        let mut rest = Bytes::from([&[0], &length[..], &set.encode_to_vec()].concat());
        let request = Request::post("http://larder/larder.v1.Cache/Set").body(()).unwrap();
        let mut client = client.clone().ready().await.unwrap();
        let (response, mut stream) = client.send_request(request, false).unwrap();
        let mut sizes = sizes.iter().cycle();
        while !rest.is_empty() {
            let frame = rest.split_to(rest.len().min(*sizes.next().unwrap()));
            stream.send_data(frame, rest.is_empty()).unwrap();
        }
        assert_eq!(response.await.unwrap().headers().get("grpc-message"), None);
        let got = server.cache_client().get(pb::GetRequest { key, ..Default::default() }).await;
        assert_eq!(got.unwrap().into_inner().value, value);
    };
    write(&[1]).await;
    let sizes: [&[usize]; 5] = [&[7], &[30, 300], &[2047, 2048], &[1, 1, 5000], &[16_384, 3]];
    join_all(sizes.map(write)).await;
}

#[tokio::test]
async fn unread_watches_do_not_break_the_connection_of_the_rust_client() {
    const WRITES: usize = 400;
    let server = Node::start().await;
    let options = Options { discover: false, ..Options::default() };
    let client = Client::new(Endpoint::list(&server.grpc_address).unwrap(), options).unwrap();
    let watches = join_all((0..64).map(|_| client.watch(WatchOptions::default()))).await;
    for number in 0..WRITES {
        client.set(number.to_string(), "v").await.unwrap();
    }
    // A watch that had lost its connection could not resume now.
    server.stop().await;
    for mut watch in watches.into_iter().map(Result::unwrap) {
        // The server need not have sent the last changes.
        for number in 0..WRITES * 3 / 4 {
            assert_eq!(watch.try_next().await.unwrap().unwrap().key, number.to_string());
        }
    }
}
