//! Writes that exceed the budgets of a node wait, and are not refused.

use futures::future::join_all;

use crate::harness::{Cluster, Options, Redis, timed_out};

/// One node with so many values of 225 kB.
pub(super) async fn full_node(memory_limit: &str, values: usize) -> Cluster {
    let options = Options { nodes: 1, ..Options::with("--memory-limit", memory_limit) };
    let cluster = Cluster::start(&options).await;
    cluster.client(0).evict_any_key().await;
    let mut redis = Redis::connect(&cluster.nodes[0].socket(3)).await.unwrap();
    for key in 0..values {
        redis.ask(&["SETRANGE", &key.to_string(), "224999", "x"]).await.unwrap();
    }
    cluster
}

/// Sends the commands from so many clients at once, which use all nodes.
async fn assert_all_succeed(cluster: &Cluster, clients: usize, commands: &[Vec<&str>]) {
    let nodes = cluster.nodes.iter().cycle().take(clients);
    let clients = join_all(nodes.map(async |node| Redis::connect(&node.socket(3)).await)).await;
    let commands = Vec::from_iter(commands.iter().map(Vec::as_slice));
    let replies = clients.into_iter().map(async |client| {
        client.unwrap().ask_all(&commands).await.unwrap_or_else(|error| timed_out(error))
    });
    let errors = join_all(replies).await.into_iter().flatten().filter_map(Result::err);
    let (late, refusals): (Vec<_>, Vec<_>) =
        errors.partition(|error| error.contains("deadline") || error.contains("in time"));
    assert!(refusals.is_empty(), "{} errors, such as {}", refusals.len(), refusals[0]);
    if let Some(error) = late.first() {
        timed_out(error);
    }
}

fn transaction(commands: Vec<Vec<&str>>) -> Vec<Vec<&str>> {
    [vec![vec!["MULTI"]], commands, vec![vec!["EXEC"]]].concat()
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_of_all_members_wait_at_the_leader() {
    let cluster = Cluster::start(&Options::with("--memory-limit", "512Mi")).await;
    let value = "v".repeat(500_000);
    let set = vec!["SET", "key", &value];
    let both = transaction(vec![set.clone(), vec!["EXPIRE", "key", "60"]]);
    assert_all_succeed(&cluster, 50, &both).await;
    assert_all_succeed(&cluster, 50, &[set]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn half_sent_transactions_all_finish_on_a_full_node() {
    let cluster = full_node("256Mi", 500).await;
    for (count, bytes) in [(1000, 1000), (3, 300_000)] {
        let value = "v".repeat(bytes);
        let one = transaction(vec![vec!["SET", "key", &value]; count]);
        assert_all_succeed(&cluster, 24, &[one.clone(), one].concat()).await;
    }
    assert!(cluster.nodes[0].most_resident_bytes() < 256 << 20);
}
