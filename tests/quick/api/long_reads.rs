//! Reads that take long do not delay other requests of their connection.

use std::cell::Cell;

use futures::future::{join, join_all};
use larder::{
    api::grpc::MAX_TIMEOUT,
    proto::v1::{self as pb, cache_client::CacheClient},
};
use larder_harness::{PATIENCE, eventually, within};
use tokio::task::yield_now;
use tonic::transport::Channel;

use super::node::Node;

const LOOKS: usize = 20;
const MEMBERS: usize = 10_000;

async fn fill(cache: &mut CacheClient<Channel>) {
    for part in (0..MEMBERS).collect::<Vec<_>>().chunks(10_000) {
        let elements = part.iter().map(|number| pb::Element {
            value: format!("m{number:06}").into(),
            score: *number as f64,
            ..Default::default()
        });
        let request = pb::EditRequest {
            key: "large".into(),
            r#type: pb::ElementsType::SortedSet.into(),
            edit: Some(pb::edit_request::Edit::Add(pb::ElementList {
                elements: elements.collect(),
            })),
            ..Default::default()
        };
        cache.edit(request).await.unwrap();
    }
}

fn look() -> pb::LookRequest {
    pb::LookRequest {
        key: "large".into(),
        r#type: pb::ElementsType::SortedSet.into(),
        look: Some(pb::look_request::Look::Part(pb::Part {
            part: Some(pb::part::Part::Places(pb::Places { first: 0, last: -1 })),
        })),
        ..Default::default()
    }
}

/// Sends large reads and then a small one. Returns how many were answered before the small one.
async fn race(cache: &CacheClient<Channel>) -> usize {
    let done = Cell::new(0);
    let large = (0..LOOKS).map(async |_| {
        let answer = cache.clone().look(within(MAX_TIMEOUT, look())).await.unwrap().into_inner();
        assert_eq!(answer.elements.len(), MEMBERS);
        done.set(done.get() + 1);
    });
    let small = async {
        // It is sent last, but polled first.
        yield_now().await;
        let get = pb::GetRequest { key: "small".into(), ..Default::default() };
        cache.clone().get(within(MAX_TIMEOUT, get)).await.unwrap();
        done.get()
    };
    join(small, join_all(large)).await.0
}

/// A busy host can delay the small read in any race. A server that answers in order loses them all.
/// The clients run on the test's thread, so that their decoding does not delay the server.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_small_read_overtakes_large_ones_of_its_connection() {
    let server = Node::start().await;
    let mut cache = CacheClient::new(server.channel());
    fill(&mut cache).await;
    eventually("a small read that overtakes", PATIENCE, async || match race(&cache).await {
        before if before < LOOKS / 2 => Ok(()),
        before => Err(format!("{before} large reads were answered first")),
    })
    .await;
    server.stop().await;
}
