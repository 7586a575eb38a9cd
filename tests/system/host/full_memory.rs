//! Full nodes that clients overwrite at full speed stay below their memory limit, whatever else
//! they do meanwhile. Each node runs in a control group if the machine has them. Its peak resident
//! memory is checked in any case.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use larder::{admission::memory_budget::MemoryBudget, memory::Watermarks, proto::v1 as pb};
use pb::batch_operation::Operation;
use rand::RngExt;
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufStream},
    net::TcpStream,
    task::JoinSet,
};

use super::{
    cgroup::{Group, LIMIT, Version},
    harness::{
        Cluster, Installation, Node, Options, Redis, Rpc, eventually, larder, only, said, within,
    },
};

const MIB: u64 = 1 << 20;
pub const PATIENCE: Duration = Duration::from_secs(120);

fn usable() -> u64 {
    MemoryBudget::of(LIMIT).entries
}

/// Gives each node a memory limit. The groups must outlive the nodes.
pub fn limit<'a>(bytes: u64, nodes: impl Iterator<Item = &'a mut Node>) -> Vec<Group> {
    let confine = |node: &mut Node| {
        node.args.extend(["--memory-limit".to_owned(), bytes.to_string()]);
        let group =
            Group::make(Version::Two, bytes).or_else(|_| Group::make(Version::One, bytes)).ok()?;
        node.wrapper = group.wrapper();
        Some(group)
    };
    nodes.filter_map(confine).collect()
}

pub fn assert_below<'a>(limit: u64, when: &str, nodes: impl Iterator<Item = &'a mut Node>) {
    for node in nodes {
        assert!(!node.ended(), "{when}: node {} has ended: {}", node.ordinal, node.output());
        let most = node.most_resident_bytes();
        println!("{when}: node {} had at most {} MiB", node.ordinal, most / MIB);
        assert!(most < limit, "{when}: node {} had {most} bytes", node.ordinal);
    }
}

/// Values that do not compress, so that snapshots take their time.
pub fn noise(bytes: usize) -> Bytes {
    let mut noise = vec![0_u8; bytes];
    rand::rng().fill(&mut noise[..]);
    noise.into()
}

pub fn set(keyspace: &str, key: String, value: Bytes) -> Operation {
    let (keyspace, key) = (keyspace.into(), key.into());
    Operation::Set(pb::SetRequest { keyspace, key, value, ..Default::default() })
}

/// Writers of as many keys as fill a node, who visit them in a scattered order again and again.
struct Writers {
    _tasks: JoinSet<()>,
    /// Counted bytes.
    written: Arc<AtomicU64>,
}

impl Writers {
    fn start(client: &Rpc, keyspace: &'static str, value_bytes: usize, full: u64) -> Self {
        let counted = value_bytes as u64 + 110;
        let (keys, batch) = (full / counted, (MIB / counted).clamp(1, 1000));
        let (next, written) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(0)));
        let (values, mut tasks) = (noise(batch as usize * value_bytes), JoinSet::new());
        for _ in 0..4 {
            let (mut client, values) = (client.clone(), values.clone());
            let (next, written) = (next.clone(), written.clone());
            tasks.spawn(async move {
                loop {
                    let first = next.fetch_add(batch, Relaxed);
                    let one = |at: u64| {
                        let key = format!("{value_bytes}-{}", (first + at) * 1_000_003 % keys);
                        let start = at as usize * value_bytes;
                        set(keyspace, key, values.slice(start..start + value_bytes))
                    };
                    match client.batch((0..batch).map(one).collect(), PATIENCE).await {
                        Ok(_) => drop(written.fetch_add(batch * counted, Relaxed)),
                        Err(_) => client.rotate(),
                    }
                }
            });
        }
        Self { _tasks: tasks, written }
    }

    async fn write(&self, bytes: u64) {
        let enough = self.written.load(Relaxed) + bytes;
        eventually("the writers to go on", PATIENCE, async || {
            let written = self.written.load(Relaxed);
            if written >= enough { Ok(()) } else { Err(format!("{written} of {enough} bytes")) }
        })
        .await;
    }
}

/// The smallest values take most of the time, because so many of them fill a node.
pub async fn snapshots_scans_a_backup_and_an_install(smallest_bytes: usize) {
    let mut cluster = Cluster::prepare(&Options::with("--snapshot-log-bytes", "16Mi"));
    let _groups = limit(LIMIT, cluster.nodes.iter_mut());
    cluster.start_all();
    cluster.wait_ready().await;
    cluster.client(0).evict_any_key().await;
    let leader = cluster.leader().await;
    let (client, late) = (cluster.client(leader), (leader + 1) % 3);
    for value_bytes in [smallest_bytes, 2100, MIB as usize] {
        let writers = Writers::start(&client, "", value_bytes, usable());
        writers.write(usable()).await;
        // Nobody reads these scans.
        let mut scans = Vec::new();
        for node in &cluster.nodes {
            let scan = within(PATIENCE, pb::ScanRequest::default());
            scans.push(only(node).cache().scan(scan).await.unwrap());
        }
        let (mut backup, file) = (larder(), cluster.folder("backups").join("backup"));
        backup.args(["backup", "--endpoints", &cluster.nodes[leader].endpoint()]).arg(&file);
        let backup = tokio::task::spawn_blocking(move || backup.output()).await.unwrap().unwrap();
        assert!(backup.status.success(), "{}", said(&backup));
        std::fs::remove_file(file).unwrap();
        writers.write(usable() / 2).await;
        assert_below(LIMIT, &format!("values of {value_bytes} bytes"), cluster.nodes.iter_mut());
    }

    // A full follower misses so much that it needs a snapshot.
    let writers = Writers::start(&client, "", 4000, usable());
    cluster.nodes[late].kill();
    writers.write(2 * usable()).await;
    cluster.nodes[late].start();
    eventually("the install of a snapshot", PATIENCE, async || {
        let (_, metrics) = cluster.nodes[late].http("/metrics").await?;
        let installs = r#"larder_snapshots_total{kind="installed"} "#;
        let count = metrics.lines().find_map(|line| line.strip_prefix(installs));
        count.filter(|count| *count != "0").map(drop).ok_or(format!("{count:?} so far"))
    })
    .await;
    drop(writers);
    cluster.converged().await;
    assert_below(LIMIT, "an install", cluster.nodes.iter_mut());
    assert!(cluster.status(late).await.unwrap().bytes > usable() * 9 / 10);
    cluster.kill_all();
}

pub async fn a_move() {
    let mut shards = Installation::prepare(&[1, 1], &[]);
    let _groups = limit(LIMIT, shards.nodes_mut());
    shards.start_all().await;
    let (name, policy, cap_bytes) = ("moving", pb::Policy::AllKeys.into(), usable() / 8 * 7);
    let create = pb::CreateKeyspaceRequest { name: name.into(), shard: 0, policy, cap_bytes };
    shards.at(0).call(create).await.unwrap();
    shards.settled(name, 0).await;
    let writers = Writers::start(&shards.at(0), name, 4000, cap_bytes);
    writers.write(cap_bytes).await;
    shards.move_to(name, 1).await;
    writers.write(cap_bytes / 4).await;
    assert_below(LIMIT, "a move", shards.nodes_mut());
    shards.shards.iter_mut().for_each(Cluster::kill_all);
}

/// Fills `usable` bytes with small values, deletes most of them, and writes `large_bytes` of large
/// ones. Each page of the allocator keeps a few small values, and large ones cannot use the gaps.
/// Returns the small value, which the key `800` still has.
async fn leave_gaps(client: &Rpc, usable: u64, large_bytes: u64) -> Bytes {
    let (small, large) = (noise(450), noise(2100));
    let keys: Vec<u64> = (0..usable / 560).collect();
    let few_stay = |n: &&u64| !n.is_multiple_of(8);
    for part in keys.chunks(1000) {
        let all = part.iter().map(|n| set("", n.to_string(), small.clone()));
        client.batch(all.collect(), PATIENCE).await.unwrap();
    }
    for part in keys.chunks(1000) {
        let delete =
            |n: &u64| pb::DeleteRequest { key: n.to_string().into(), ..Default::default() };
        let most = part.iter().filter(few_stay).map(delete).map(Operation::Delete);
        client.batch(most.collect(), PATIENCE).await.unwrap();
    }
    for n in 0..large_bytes / 1_100_000 {
        let all = (0..500).map(|at| set("", format!("large-{n}-{at}"), large.clone()));
        client.batch(all.collect(), PATIENCE).await.unwrap();
    }
    small
}

pub async fn large_values_follow_scattered_small_ones() {
    let mut cluster = Cluster::prepare(&Options { nodes: 1, args: Vec::new() });
    let _groups = limit(LIMIT, cluster.nodes.iter_mut());
    cluster.start_all();
    cluster.wait_ready().await;
    cluster.client(0).evict_any_key().await;
    let client = cluster.client(0);
    let small = leave_gaps(&client, usable(), usable() * 7 / 10).await;
    eventually("the gaps to go", PATIENCE, async || {
        let memory = client.call(pb::GetLimitsRequest {}).await?.memory;
        let gaps = memory.iter().find(|part| part.name == "gaps").unwrap().value;
        if gaps < usable() / 4 { Ok(()) } else { Err(format!("{memory:?}")) }
    })
    .await;
    assert_below(LIMIT, "gaps", cluster.nodes.iter_mut());
    // A pass that keeps both copies of the large values exceeds the limit only now and then.
    let (most, mark) = (cluster.nodes[0].most_resident_bytes(), Watermarks::of(LIMIT).resident);
    assert!(most < mark.midpoint(LIMIT), "the node had {most} bytes");
    assert_eq!(client.get("800").await.unwrap(), Some(small));
    cluster.kill_all();
}

/// The node writes no snapshot, so its restart passes through the same states.
pub async fn a_replay_fills_its_gaps() {
    const LIMIT: u64 = 512 * MIB;
    let args = vec!["--snapshot-log-bytes=1Gi".to_owned()];
    let mut cluster = Cluster::prepare(&Options { nodes: 1, args });
    let _groups = limit(LIMIT, cluster.nodes.iter_mut());
    cluster.start_all();
    cluster.wait_ready().await;
    cluster.client(0).evict_any_key().await;
    let usable = MemoryBudget::of(LIMIT).entries;
    let small = leave_gaps(&cluster.client(0), usable, usable * 8 / 10).await;
    assert_below(LIMIT, "gaps", cluster.nodes.iter_mut());
    cluster.kill_all();
    cluster.start_all();
    cluster.wait_ready().await;
    assert_below(LIMIT, "the replay", cluster.nodes.iter_mut());
    assert_eq!(cluster.client(0).get("800").await.unwrap(), Some(small));
    cluster.kill_all();
}

/// Short commands replace all data by values of another size, which cannot reuse the freed pages.
/// The replay after a restart does so even faster.
pub async fn the_size_of_values_changes_at_full_speed() {
    const LIMIT: u64 = 512 * MIB;
    let mut cluster = Cluster::prepare(&Options { nodes: 1, args: Vec::new() });
    let _groups = limit(LIMIT, cluster.nodes.iter_mut());
    cluster.start_all();
    cluster.wait_ready().await;
    cluster.client(0).evict_any_key().await;
    let mut redis = Redis::connect(&cluster.nodes[0].socket(3)).await.unwrap();
    for bytes in [225_000, 1_000_000, 8 * MIB, 125_000, 8 * MIB, 1_000_000] {
        let last_bit = (8 * bytes - 1).to_string();
        let keys: Vec<_> = (0..LIMIT / bytes).map(|n| format!("{bytes}-{n}")).collect();
        let mut left: Vec<_> = keys.iter().map(|key| vec!["SETBIT", key, &last_bit, "1"]).collect();
        // A busy node may refuse some. Together they have more bytes than the cache.
        eventually(&format!("all values of {bytes} bytes to be written"), PATIENCE, async || {
            let replies = redis.pipeline(&left).await;
            let mut refused = replies.iter().map(Result::is_err);
            left.retain(|_| refused.next().unwrap());
            replies.into_iter().try_for_each(|reply| reply.map(drop))
        })
        .await;
        assert_below(LIMIT, &format!("values of {bytes} bytes"), cluster.nodes.iter_mut());
    }
    cluster.kill_all();
    cluster.start_all();
    cluster.wait_ready().await;
    assert_below(LIMIT, "the replay", cluster.nodes.iter_mut());
    cluster.kill_all();
}

/// Sends a Redis command, and returns the first line of its reply.
async fn ask(node: &Node, command: &str) -> String {
    let mut redis = BufStream::new(TcpStream::connect(node.socket(3)).await.unwrap());
    redis.write_all(format!("{command}\r\n").as_bytes()).await.unwrap();
    redis.flush().await.unwrap();
    let mut line = String::new();
    redis.read_line(&mut line).await.unwrap();
    line
}

pub async fn huge_replies_and_clients_that_never_read() {
    let mut cluster = Cluster::prepare(&Options { nodes: 1, args: Vec::new() });
    let _groups = limit(LIMIT, cluster.nodes.iter_mut());
    cluster.start_all();
    cluster.wait_ready().await;
    cluster.client(0).evict_any_key().await;
    for part in 0..280_u64 {
        let members: String =
            (part * 2000..(part + 1) * 2000).map(|n| format!(" {n} m{n}")).collect();
        assert_eq!(ask(&cluster.nodes[0], &format!("ZADD scores{members}")).await, ":2000\r\n");
    }
    Writers::start(&cluster.client(0), "", 15_000, usable() / 2).write(usable() / 2).await;
    for read in ["ZSCAN scores 0 COUNT 1000000", "ZRANGE scores 0 -1 WITHSCORES"] {
        let reply = ask(&cluster.nodes[0], read).await;
        assert!(reply.contains("ask for less at once"), "{reply}");
        assert_eq!(reply.starts_with("-TRYAGAIN"), reply.contains("free memory"), "{reply}");
    }
    assert_eq!(ask(&cluster.nodes[0], "ZRANGE scores 1 100000").await, "*100000\r\n");
    assert_below(LIMIT, "huge replies", cluster.nodes.iter_mut());

    let (gets, mut clients): (String, _) =
        ((0..600).map(|n| format!("GET 15000-{n}\r\n")).collect(), Vec::new());
    for _ in 0..500 {
        let mut client = TcpStream::connect(cluster.nodes[0].socket(3)).await.unwrap();
        client.write_all(gets.as_bytes()).await.unwrap();
        clients.push(client);
    }
    // Each has its first replies, or was closed.
    for client in &clients {
        client.readable().await.unwrap();
    }
    assert_eq!(ask(&cluster.nodes[0], "ZCARD scores").await, ":560000\r\n");
    assert_below(LIMIT, "unread replies", cluster.nodes.iter_mut());
    cluster.kill_all();
}
