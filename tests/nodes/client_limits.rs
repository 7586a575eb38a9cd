//! The limits on connections and watches follow the memory limit, unless they are set.

use larder::proto::v1 as pb;

use crate::harness::{Cluster, Options, PATIENCE, within};

#[tokio::test(flavor = "multi_thread")]
async fn the_limits_of_clients_follow_memory_and_settings() {
    for (flag, name, expected) in [
        ("--memory-limit=1Gi", "watches", 4096),
        ("--max-watches=300", "watches", 300),
        ("--max-connections=128", "connections", 128),
    ] {
        let mut cluster = Cluster::prepare(&Options { nodes: 1, ..Options::default() });
        cluster.nodes[0].args.push(flag.into());
        cluster.start_all();
        cluster.wait_ready().await;
        let request = within(PATIENCE, pb::GetLimitsRequest::default());
        let limits = cluster.client(0).keyspaces().get_limits(request).await.unwrap().into_inner();
        let limit = limits.fixed.iter().find(|limit| limit.name == name).unwrap();
        assert_eq!(limit.value, expected, "{flag}");
    }
}
