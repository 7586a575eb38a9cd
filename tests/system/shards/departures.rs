//! No job is lost, and nothing stale is written, if clients leave, nodes stop, or a connection to
//! the leader breaks.

use std::{cell::Cell, time::Duration};

use futures::future::join_all;

use super::{
    departing::{Link, Meanwhile, POPS, Verdict},
    resp::Redis,
    support::{endure, ensure},
};
use crate::harness::{Cluster, Options, PATIENCE, eventually, network::Network, signal};

struct Stage {
    cluster: Cluster,
    network: Network,
}

impl Stage {
    async fn start() -> Self {
        let mut cluster = Cluster::prepare(&Options::default());
        let network = Network::between(&mut cluster, 1);
        cluster.start_all();
        Self { cluster, network }
    }

    /// Plays a scene, again if its fault has missed the command. Returns the follower.
    async fn play(&self, scene: impl AsyncFn(&Link<'_>) -> Verdict) -> usize {
        for _ in 0..5 {
            self.cluster.wait_ready().await;
            let (nodes, at) = (&self.cluster.nodes, self.cluster.leader().await);
            let (leader, follower) = (&nodes[at], &nodes[(at + 1) % 3]);
            let link = Link { network: &self.network, leader, follower, database: "0" };
            if let Some(verdict) = scene(&link).await {
                verdict.unwrap();
                return follower.ordinal;
            }
        }
        panic!("the fault never meets the command");
    }

    async fn client(&self, node: usize) -> Redis {
        Redis::try_at(&self.cluster.nodes[node].socket(3), "0").await.unwrap()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_goes_back_with_its_deadline_and_not_into_a_key_that_is_gone() {
    let stage = Stage::start().await;
    for meanwhile in [Meanwhile::Nothing, Meanwhile::QueueExpires, Meanwhile::QueueIsDeleted] {
        for (pop, count) in POPS.into_iter().zip([3, 1, 1]) {
            stage.play(async |link| link.give_up((pop, count), meanwhile, count > 1).await).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_graceful_stop_waits_for_the_jobs_that_go_back() {
    let mut stage = Stage::start().await;
    let scene =
        async |link: &Link<'_>| link.give_up((POPS[0], 50), Meanwhile::NodeStops, false).await;
    let stopped = stage.play(scene).await;
    stage.cluster.nodes[stopped].exit(PATIENCE).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_write_of_a_client_that_went_elsewhere_does_not_begin() {
    Stage::start().await.play(async |link| link.reconnect().await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_write_of_a_client_that_went_elsewhere_is_not_sent_again() {
    let stage = Stage::start().await;
    // They take the log, the leader's batch, and a route of their own.
    for write in ["SET KEY old", "APPEND KEY old", "FLUSHDB"] {
        stage.play(async |link| link.break_after_leaving(write).await).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broken_connection_to_the_leader_delays_no_pop() {
    let stage = Stage::start().await;
    for (pop, loses_reply) in POPS.into_iter().flat_map(|pop| [(pop, false), (pop, true)]) {
        stage.play(async |link| link.break_during(pop, loses_reply).await).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pop_that_has_waited_for_a_paused_node_takes_no_job() {
    let stage = Stage::start().await;
    stage.cluster.wait_ready().await;
    let leader = stage.cluster.leader().await;
    let (mut other, mut worker) =
        (stage.client(leader).await, stage.client((leader + 1) % 3).await);
    worker.is("RPUSH queue job", "1").await;
    let pid = stage.cluster.nodes[(leader + 1) % 3].pid();
    signal("STOP", pid);
    worker.send("RPOP queue").await;
    endure(Duration::from_millis(1500)).await;
    worker.half_close().await;
    signal("CONT", pid);
    let reply = worker.next().await.unwrap().to_string();
    assert!(reply.starts_with("-TRYAGAIN"), "{reply}");
    other.is("LLEN queue", "1").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_job_is_lost_if_all_nodes_stop_at_once() {
    const JOBS: usize = 10_000;
    let mut stage = Stage::start().await;
    stage.cluster.wait_ready().await;
    let push = format!("RPUSH queue{}", " job".repeat(JOBS));
    stage.client(0).await.is(&push, &JOBS.to_string()).await;
    let (done, is_stopping) = (Cell::new(0), Cell::new(false));
    let work = join_all((0..27).map(async |worker| {
        let (mut client, pop) = (stage.client(worker % 3).await, POPS[worker / 9]);
        while let Some(reply) = client.try_ask(&pop.replace("KEY", "queue")).await {
            done.set(done.get() + usize::from(reply.contains("job") && !reply.starts_with('-')));
            // The leader serves for another second, in which it looks for a successor.
            if is_stopping.get() {
                endure(Duration::from_millis(100)).await;
            }
        }
    }));
    let stop = async {
        eventually("busy workers", PATIENCE, async || ensure(done.get() > 200, "few jobs")).await;
        stage.cluster.nodes.iter().for_each(|node| node.terminate());
        is_stopping.set(true);
    };
    tokio::join!(work, stop);
    for node in &mut stage.cluster.nodes {
        node.exit(PATIENCE).await;
    }
    stage.cluster.start_all();
    stage.cluster.wait_ready().await;
    stage.client(0).await.is("LLEN queue", &(JOBS - done.get()).to_string()).await;
}
