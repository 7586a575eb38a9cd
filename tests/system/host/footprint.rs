//! What a node counts as memory in use, and how little it keeps when it is idle.

use std::{path::Path, process::Command};

use larder::proto::v1::{self as pb, cache_client::CacheClient};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::{
    cgroup::LIMIT,
    full_memory::{PATIENCE, limit, noise, set},
    harness::{Cluster, Node, Options, Redis, eventually, only},
};

const MIB: u64 = 1 << 20;
const ONE_NODE: Options = Options { nodes: 1, args: Vec::new() };

/// A line of the memory table of `larder limits get`.
async fn part(node: &Node, name: &str) -> u64 {
    let parts = only(node).call(pb::GetLimitsRequest::default()).await.unwrap().memory;
    parts.into_iter().find(|part| part.name == name).unwrap().value
}

pub async fn files_in_ram_count_and_the_page_cache_does_not() {
    let mut cluster = Cluster::prepare(&ONE_NODE);
    let groups = limit(LIMIT, cluster.nodes.iter_mut());
    cluster.start_all();
    cluster.wait_ready().await;
    let (node, wrapper) = (&cluster.nodes[0], groups[0].wrapper());
    let write_in_group = |directory: &Path, mib: u64| {
        let file = tempfile::NamedTempFile::new_in(directory).unwrap();
        let mut dd = Command::new(&wrapper[0]);
        dd.args(&wrapper[1..]).args(["dd", "if=/dev/zero", "bs=1M", "status=none"]);
        dd.args([format!("count={mib}"), format!("of={}", file.path().display())]);
        assert!(dd.status().unwrap().success());
        file
    };
    let _cached = write_in_group(Path::new(env!("CARGO_TARGET_TMPDIR")), 64);
    let _in_ram = write_in_group(Path::new("/dev/shm"), 32);
    eventually("the file to count", PATIENCE, async || {
        let foreign = part(node, "resident").await.saturating_sub(node.resident_bytes()) / MIB;
        (24..48).contains(&foreign).then_some(()).ok_or(format!("{foreign} MiB count"))
    })
    .await;
    cluster.kill_all();
}

/// Waits until each of many connections takes at most so many bytes.
async fn assert_idle_bytes<T>(most: u64, connect: impl AsyncFn(&Node) -> T) {
    const FIRST: u64 = 200;
    /// The resident memory varies by about 300 KB for other reasons.
    const MORE: u64 = 7500;
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).unwrap();
    let cluster = Cluster::start(&ONE_NODE).await;
    let (node, mut clients, mut before) = (&cluster.nodes[0], Vec::new(), 0);
    for number in 0..FIRST + MORE {
        if number == FIRST {
            before = node.resident_bytes();
        }
        clients.push(connect(node).await);
    }
    let each = eventually("small connections", PATIENCE / 4, async || {
        let each = node.resident_bytes().saturating_sub(before) / MORE;
        (each <= most).then_some(each).ok_or(format!("each has {each} bytes"))
    });
    println!("each connection has {} bytes", each.await);
}

pub async fn an_idle_redis_connection_is_small() {
    assert_idle_bytes(6000, async |node| {
        let mut client = Redis::open(&node.socket(3)).await.unwrap();
        client.ask(&["GET", "absent"]).await.unwrap();
        client.ask(&["ECHO", &"x".repeat(3000)]).await.unwrap();
        client
    })
    .await;
}

/// Half of it are three buffers of h2, of which a page each is resident.
pub async fn an_idle_grpc_connection_is_small() {
    assert_idle_bytes(24_000, async |node| {
        let mut client = CacheClient::connect(format!("http://{}", node.endpoint())).await.unwrap();
        client.get(pb::GetRequest { key: "absent".into(), ..Default::default() }).await.unwrap();
        client
    })
    .await;
}

pub async fn an_idle_node_frees_its_log() {
    let cluster = Cluster::start(&ONE_NODE).await;
    let (node, value) = (&cluster.nodes[0], noise(500_000));
    for number in 0..40 {
        let one = set("", number.to_string(), value.clone());
        only(node).batch(vec![one], PATIENCE).await.unwrap();
    }
    let before = part(node, "buffers").await;
    eventually("the log to leave the memory", PATIENCE, async || {
        let now = part(node, "buffers").await;
        (now + 12 * MIB < before).then_some(()).ok_or(format!("{now} of {before} bytes are left"))
    })
    .await;
}
