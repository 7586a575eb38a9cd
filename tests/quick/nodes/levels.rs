//! A new cluster runs at its release's feature level before the first write.

use std::time::Duration;

use larder::{proto::v1 as pb, state::FEATURE_LEVEL};

use crate::harness::{Cluster, Options, converges, timed};

#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_has_its_releases_feature_level_before_the_first_write() {
    let mut cluster = Cluster::start(&Options::default()).await;
    // All nodes are ready, and no client has written yet.
    for ordinal in 0..3 {
        let status = cluster.status(ordinal).await.unwrap();
        assert_eq!(
            (status.feature_level, status.feature_level_offered, status.keys),
            (FEATURE_LEVEL, FEATURE_LEVEL, 0),
            "{status:?}"
        );
    }
    cluster.converged().await;
    // So the first write may need that level, through any node.
    for ordinal in 0..3 {
        let set = pb::SetRequest {
            key: format!("first-{ordinal}").into(),
            ttl_ms: Some(3_600_000),
            ..Default::default()
        };
        cluster.client(ordinal).cache().set(timed(set)).await.unwrap();
    }
    cluster.converged().await;
    cluster.kill_all();
    cluster.start_all();
    cluster.wait_ready().await;
    cluster.converged().await;
    for ordinal in 0..3 {
        converges("the level after a restart", Duration::from_secs(60), async || {
            match cluster.status(ordinal).await? {
                status if (status.feature_level, status.keys) == (FEATURE_LEVEL, 3) => Ok(()),
                status => Err(format!("{status:?}")),
            }
        })
        .await;
    }
}
