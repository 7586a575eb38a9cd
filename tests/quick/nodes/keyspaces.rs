//! The node that serves a read counts the hit or miss. Every node shows the sum of all members.

use std::time::Duration;

use larder::proto::v1 as pb;

use crate::harness::{Cluster, Options, PATIENCE, eventually};

#[tokio::test(flavor = "multi_thread")]
async fn hits_and_misses_are_summed_and_silent_members_are_named() {
    let mut cluster = Cluster::start(&Options::default()).await;
    cluster.client(0).set("k", "v").await.unwrap();
    for ordinal in 0..3 {
        for _ in 0..=ordinal {
            cluster.client(ordinal).get("k").await.unwrap();
        }
        cluster.client(ordinal).get("missing").await.unwrap();
    }
    for ordinal in 0..3 {
        assert_eq!(counts(&cluster, ordinal, &[]).await, (6, 3), "as node {ordinal} says");
    }
    cluster.nodes[2].kill();
    assert_eq!(counts(&cluster, 0, &["2"]).await, (3, 2));
}

/// Hits and misses, once only these members are silent. On a busy host, others may be late.
async fn counts(cluster: &Cluster, ordinal: usize, silent: &[&str]) -> (u64, u64) {
    eventually("the counts of all running members", PATIENCE, async || {
        let (hits, misses, unanswered) = list(cluster, ordinal).await?;
        (unanswered == silent).then_some((hits, misses)).ok_or(format!("{unanswered:?} are silent"))
    })
    .await
}

/// Hits and misses of the keyspace "default", and the members that did not answer.
async fn list(cluster: &Cluster, ordinal: usize) -> Result<(u64, u64, Vec<String>), String> {
    let mut request = tonic::Request::new(pb::ListKeyspacesRequest {});
    request.set_timeout(Duration::from_secs(5));
    let answer = cluster.client(ordinal).keyspaces().list_keyspaces(request).await;
    let answer = answer.map_err(|status| format!("{status:?}"))?.into_inner();
    let [default] = &answer.keyspaces[..] else { return Err(format!("{answer:?}")) };
    assert_eq!((default.name.as_str(), default.keys), ("default", 1));
    Ok((default.hits, default.misses, answer.unanswered))
}
