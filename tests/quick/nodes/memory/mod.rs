//! A node with a memory limit.

mod bursts;
mod default_policy;
mod full_cache;
#[cfg(target_os = "linux")]
mod huge_pages;
mod libraries;
mod loans;
mod lower_limit;
mod queues;
mod reads_without_writes;
mod rounding;

use larder::proto::v1 as pb;

use crate::harness::{Cluster, Options, PATIENCE, Redis, eventually, larder, said};

fn one_node(memory_limit: &str) -> Options {
    Options { nodes: 1, ..Options::with("--memory-limit", memory_limit) }
}

async fn connect(cluster: &Cluster) -> Redis {
    Redis::connect(&cluster.nodes[0].socket(3)).await.unwrap()
}

/// Runs the command line.
fn run(cluster: &Cluster, command: &str) -> Result<(), String> {
    let flags = ["--endpoints", &cluster.nodes[0].endpoint(), "--timeout", "60s"];
    let output = larder().args(flags).args(command.split(' ')).output().unwrap();
    output.status.success().then_some(()).ok_or_else(|| said(&output))
}

/// Writes keys with names of 8 bytes. The log entries are small, whatever the values' size.
async fn fill(cluster: &Cluster, database: &str, keys: std::ops::Range<usize>, bytes: usize) {
    let keys: Vec<_> = keys.map(|key| format!("{key:08}")).collect();
    let offset = (bytes - 1).to_string();
    for keys in keys.chunks((2_000_000 / bytes).clamp(1, 200)) {
        let commands: Vec<_> = keys.iter().map(|key| ["SETRANGE", key, &offset, "x"]).collect();
        let commands: Vec<_> = commands.iter().map(|command| &command[..]).collect();
        eventually("writes", PATIENCE, async || {
            let mut redis = Redis::connect(&cluster.nodes[0].socket(3)).await?;
            redis.ask(&["SELECT", database]).await?;
            redis.ask_all(&commands).await?.into_iter().try_for_each(|reply| reply.map(drop))
        })
        .await;
    }
}

async fn keyspace(cluster: &Cluster, name: &str) -> pb::Keyspace {
    let list = async || Ok(cluster.client(0).call(pb::ListKeyspacesRequest {}).await?);
    let all = eventually("the keyspaces", PATIENCE, list).await.keyspaces;
    all.into_iter().find(|keyspace| keyspace.name == name).unwrap()
}
