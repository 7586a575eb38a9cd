//! A client at a follower gets its reply, although the leader dies or is slow to answer.

use futures::future::join_all;
use larder::proto::v1 as pb;

use crate::harness::{
    Cluster, Options, PATIENCE, Redis, content, eventually,
    network::{Network, Way},
    only, within,
};

const POP: &str = "return redis.call('lpop', KEYS[1])";

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_at_a_follower_gets_the_job_that_a_dead_leader_has_popped() {
    for bytes in [10_000, 20_000, 60_000] {
        let mut cluster = Cluster::prepare(&Options::default());
        let network = Network::between(&mut cluster, 1);
        cluster.start_all();
        cluster.wait_ready().await;
        let leader = cluster.leader().await;
        let (own, other) = ((leader + 1) % 3, (leader + 2) % 3);
        let (job, address) = ("j".repeat(bytes), cluster.nodes[own].socket(3));
        let mut workers = Vec::new();
        for pop in [&["EVAL", POP, "1", "a"][..], &["LMPOP", "2", "none", "b", "LEFT"]] {
            let mut worker = Redis::connect(&address).await.unwrap();
            // The follower connects to the leader while it still can.
            assert_eq!(worker.ask(pop).await.unwrap(), "nothing");
            workers.push((worker, pop));
        }
        let mut producer = Redis::connect(&cluster.nodes[other].socket(3)).await.unwrap();
        for queue in ["a", "b"] {
            producer.ask(&["RPUSH", queue, &job]).await.unwrap();
        }
        cluster.converged().await;

        network.wire(leader, own).set(Way::Cut);
        let pops = join_all(workers.iter_mut().map(|(worker, pop)| worker.ask(pop)));
        let failure = async {
            // A second pop may wait at the follower for the reply to the first.
            eventually("a committed pop", PATIENCE, async || {
                let left = producer.ask(&["EXISTS", "a", "b"]).await?;
                (left != "2").then_some(()).ok_or(left)
            })
            .await;
            cluster.nodes[leader].kill();
        };
        for reply in tokio::join!(pops, failure).0 {
            assert!(reply.unwrap().contains(&job), "a job of {bytes} bytes is lost");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_write_waits_for_a_leader_behind_a_slow_link() {
    let mut cluster = Cluster::prepare(&Options::default());
    let network = Network::between(&mut cluster, 1);
    cluster.start_all();
    cluster.wait_ready().await;
    let leader = cluster.leader().await;
    let own = (leader + 1) % 3;
    network.wire(own, leader).set(Way::Slow);
    // The link takes 4 s for it, and a ping waits behind it.
    let value = content(0, 500_000);
    let set = pb::SetRequest { key: "key".into(), value, ..Default::default() };
    only(&cluster.nodes[own]).send(within(PATIENCE, set)).await.unwrap();
}
