//! Reads that take long do not delay other requests of their connection.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

use larder::{
    api::grpc::MAX_TIMEOUT,
    proto::v1::{self as pb, cache_client::CacheClient},
};
use larder_harness::within;
use tonic::transport::Channel;

use super::support::Server;

const LOOKS: usize = 20;
const MEMBERS: usize = 40_000;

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

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_small_read_overtakes_large_ones_of_its_connection() {
    let server = Server::start().await;
    let mut cache = CacheClient::new(server.channel());
    fill(&mut cache).await;
    let done = Arc::new(AtomicUsize::new(0));
    // Each in a task of its own, so that they end in the order of the answers.
    let looks: Vec<_> = (0..LOOKS)
        .map(|_| {
            let (mut cache, done) = (cache.clone(), Arc::clone(&done));
            tokio::spawn(async move {
                let answer = cache.look(within(MAX_TIMEOUT, look())).await.unwrap().into_inner();
                assert_eq!(answer.elements.len(), MEMBERS);
                done.fetch_add(1, Relaxed);
            })
        })
        .collect();
    let small = tokio::spawn(async move {
        cache.get(pb::GetRequest { key: "small".into(), ..Default::default() }).await.unwrap();
        done.load(Relaxed)
    });
    let before = small.await.unwrap();
    assert!(before < LOOKS / 2, "{before} large reads were answered first");
    for look in looks {
        look.await.unwrap();
    }
    server.stop().await;
}
