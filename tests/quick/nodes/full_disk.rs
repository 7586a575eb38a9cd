//! A full disk can be emptied, and a move does not fill one.

use std::fs;

use larder::proto::v1 as pb;
use tokio::task::spawn_blocking;

use crate::harness::{
    Cluster, Installation, Options, PATIENCE, Redis, content, eventually, larder, said,
};

const VALUE_BYTES: usize = 250_000;

/// A command that creates a key, and commands that remove data from it.
const REMOVALS: [(&str, &[&str]); 6] = [
    (
        "MSET a 1 b 1 c 1 d 1 e 1",
        &["DEL a b", "UNLINK c", "GETDEL d", "EXPIRE e 999", "EXPIRE e 0"],
    ),
    ("HSET h a 1 b 1 c 1", &["HDEL h a", "HEXPIRE h 999 FIELDS 1 b"]),
    ("SADD s a b c", &["SREM s a", "SPOP s"]),
    (
        "ZADD z 1 a 2 b 3 c 4 d 5 e",
        &["ZREM z a", "ZPOPMIN z", "ZREMRANGEBYRANK z 0 0", "ZMPOP 1 z MAX"],
    ),
    ("RPUSH l a b c d e f", &["LPOP l", "BRPOP l 1", "LREM l 0 c", "LTRIM l 0 0"]),
    ("XADD x 2 f v", &["XDEL x 2", "XTRIM x MAXLEN 0"]),
];

fn words(command: &str) -> Vec<&str> {
    command.split(' ').collect()
}

/// Sends a command until it succeeds. Leadership may move while disks fill up.
async fn succeeds(cluster: &Cluster, command: &str) {
    eventually(command, PATIENCE, async || {
        Redis::connect(&cluster.nodes[0].socket(3)).await?.ask(&words(command)).await
    })
    .await;
}

async fn store(cluster: &Cluster, keys: u64) {
    for key in 0..keys {
        eventually("a write", PATIENCE, async || {
            Ok(cluster.client(0).set(key.to_string(), content(key, VALUE_BYTES)).await?)
        })
        .await;
    }
}

async fn refuses_writes(cluster: &Cluster) {
    eventually("a refused write", PATIENCE, async || match cluster.client(0).set("k", "v").await {
        Err(failure) if failure.reason == "RESOURCE_EXHAUSTED" => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
}

/// Takes disk space, as another application might.
fn occupy(cluster: &Cluster, mebibytes: usize) {
    for node in &cluster.nodes {
        fs::write(node.data.join("other"), content(0, 1 << 20).repeat(mebibytes)).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn removals_and_backups_work_without_any_free_space() {
    let cluster =
        Cluster::start(&Options { nodes: 1, ..Options::with("--disk-limit", "32Mi") }).await;
    store(&cluster, 4).await;
    for name in ["1", "2"] {
        let request = pb::CreateKeyspaceRequest {
            name: name.into(),
            cap_bytes: 1 << 20,
            ..Default::default()
        };
        cluster.client(0).call(request).await.unwrap();
    }
    let mut redis = Redis::connect(&cluster.nodes[0].socket(3)).await.unwrap();
    for database in ["0", "1", "2"] {
        redis.ask(&["SELECT", database]).await.unwrap();
        redis.ask(&words("XADD x 1 f v")).await.unwrap();
        for (creation, _) in REMOVALS {
            redis.ask(&words(creation)).await.unwrap();
        }
    }
    occupy(&cluster, 32);
    refuses_writes(&cluster).await;

    let file = cluster.home().join("backup");
    let cli = async |arguments: &[&str]| {
        let mut command = larder();
        command.args(["--endpoints", &cluster.nodes[0].endpoint()]).args(arguments);
        let output = spawn_blocking(move || command.output().unwrap()).await.unwrap();
        assert!(output.status.success(), "{}", said(&output));
    };
    cli(&["backup", file.to_str().unwrap()]).await;

    let mut commands = Vec::new();
    for removal in REMOVALS.iter().flat_map(|(_, removals)| *removals) {
        let in_pipeline = ["SELECT 0", "SET k v", removal, "SET k v"];
        commands.extend(in_pipeline.map(words));
        commands.extend(["SELECT 1", "MULTI", removal, "EXEC", "SELECT 2"].map(words));
        commands
            .push([vec!["EVAL", "return redis.call(unpack(ARGV))", "0"], words(removal)].concat());
    }
    // Messages must leave the last space to removals.
    commands.extend(["PUBLISH news x", "DEL a", "SPUBLISH news x"].map(words));
    let publishes = "redis.call('DEL', KEYS[1]) redis.call('PUBLISH', 'news', 'x')";
    commands.push(vec!["EVAL", publishes, "1", "x"]);
    commands.extend(["FLUSHDB", "FLUSHALL"].map(words));
    let replies = redis.pipeline(&commands).await;
    let wrong = commands.iter().zip(replies).enumerate();
    let grows = |command: &[&str]| command[0] == "SET" || command.concat().contains("PUBLISH");
    let wrong = wrong.filter(|(_, (command, reply))| reply.is_err() != grows(command));
    assert_eq!(wrong.collect::<Vec<_>>(), []);

    occupy(&cluster, 0);
    store(&cluster, 1).await;
    succeeds(&cluster, "FLUSHALL").await;
    cli(&["restore", file.to_str().unwrap()]).await;
    assert!(cluster.client(0).get("3").await.unwrap() == Some(content(3, VALUE_BYTES)));
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_work_without_any_free_space() {
    let cluster =
        Cluster::start(&Options { nodes: 1, ..Options::with("--disk-limit", "32Mi") }).await;
    let (client, name) = (cluster.client(0), || "job".repeat(300).into());
    let lock =
        |token| pb::LockRequest { name: name(), ttl_ms: 600_000, token, ..Default::default() };
    let token = client.call(lock(0)).await.unwrap().token;
    occupy(&cluster, 32);
    refuses_writes(&cluster).await;

    assert_eq!(client.call(lock(token)).await.unwrap().token, token);
    client.call(pb::UnlockRequest { name: name(), token, ..Default::default() }).await.unwrap();
    let next = client.call(lock(0)).await.unwrap().token;
    assert!(next > token);

    // These would use up the last space for removals.
    for _ in 0..300 {
        drop(client.call(lock(next)).await);
    }
    let mut redis = Redis::connect(&cluster.nodes[0].socket(3)).await.unwrap();
    redis.ask(&["DEL", &"k".repeat(2000)]).await.unwrap();
    refuses_writes(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_resume_after_half_of_the_keys_are_deleted() {
    let cluster = Cluster::start(&Options::with("--disk-limit", "48Mi")).await;
    store(&cluster, 40).await;
    cluster.converged().await;
    occupy(&cluster, 13);
    refuses_writes(&cluster).await;
    for key in 0..20 {
        succeeds(&cluster, &format!("DEL {key}")).await;
    }
    store(&cluster, 2).await;
    cluster.converged().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "it is slow; the long run has it"]
async fn a_follower_that_missed_the_flush_takes_the_snapshot_after_it() {
    let mut cluster = Cluster::start(&Options::with("--disk-limit", "72Mi")).await;
    store(&cluster, 72).await;
    cluster.converged().await;
    cluster.nodes[2].kill();
    for node in &cluster.nodes {
        // Less than half of the watermark stays free.
        let other = vec![1; (66 << 20) - node.disk_bytes() as usize];
        fs::write(node.data.join("other"), other).unwrap();
    }
    refuses_writes(&cluster).await;
    succeeds(&cluster, "FLUSHALL").await;
    succeeds(&cluster, "SET k v").await;
    cluster.nodes[2].start();
    cluster.converged().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_expire_one_by_one_while_writes_are_refused() {
    const KEYS: u64 = 40;
    let cluster =
        Cluster::start(&Options { nodes: 1, ..Options::with("--disk-limit", "72Mi") }).await;
    let mut redis = Redis::connect(&cluster.nodes[0].socket(3)).await.unwrap();
    let mut ask_for_each_key = async |command: fn(u64) -> String| {
        let commands: Vec<_> = (1..=KEYS).map(command).collect();
        let commands: Vec<_> = commands.iter().map(|command| words(command)).collect();
        assert!(redis.pipeline(&commands).await.iter().all(Result::is_ok));
    };
    ask_for_each_key(|key| format!("SET {key} 1")).await;
    occupy(&cluster, 66 - (cluster.nodes[0].disk_bytes() >> 20) as usize);
    refuses_writes(&cluster).await;

    ask_for_each_key(|key| format!("PEXPIRE {key} {}", 100 * key)).await;
    let before = cluster.status(0).await.unwrap().last_log_index;
    eventually("the last key to expire", PATIENCE, async || {
        let value = cluster.client(0).get(KEYS.to_string()).await?;
        value.is_none().then_some(()).ok_or("not yet".into())
    })
    .await;
    let ticks = cluster.status(0).await.unwrap().last_log_index - before;
    assert!(ticks >= KEYS / 5, "{KEYS} keys expired within 4 s, in only {ticks} ticks");
    refuses_writes(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_above_its_disk_limit_resumes_after_a_flush() {
    let mut cluster =
        Cluster::start(&Options { nodes: 1, ..Options::with("--disk-limit", "192Mi") }).await;
    store(&cluster, 140).await;
    cluster.kill_all();
    cluster.nodes[0].set_arg("--disk-limit", "32Mi".into());
    cluster.start_all();
    refuses_writes(&cluster).await;
    succeeds(&cluster, "FLUSHDB").await;
    succeeds(&cluster, "SET k v").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn data_moves_away_from_a_full_disk_but_does_not_fill_one() {
    let mut all = Installation::prepare(&[1, 1], &["--disk-limit", "64Mi"]).started().await;
    occupy(&all.shards[1], 41);
    all.create("1", 0).await;
    let mut redis = Redis::connect(&all.node(0).socket(3)).await.unwrap();
    redis.ask(&["SELECT", "1"]).await.unwrap();
    for key in 0..24 {
        redis.ask(&["SETRANGE", &key.to_string(), "250000", "x"]).await.unwrap();
    }
    // The target measures its disk at the start.
    all.shards[1].kill_all();
    all.start_all().await;
    eventually("a refused move", PATIENCE, async || {
        let why = all.begin_move("1", 1).await.expect_err("the keyspace does not fit").text;
        why.contains("disk space").then_some(()).ok_or(why)
    })
    .await;

    all.begin_spread("1").await.unwrap();
    eventually("a rebalance that waits", PATIENCE, async || {
        let spread = all.at(0).call(pb::ListShardsRequest {}).await?.spread;
        let waits = spread.iter().any(|keyspace| keyspace.waiting.contains("disk space"));
        waits.then_some(()).ok_or(format!("{spread:?}"))
    })
    .await;
    assert!(!all.node(1).output().contains("refusing writes"));

    occupy(&all.shards[0], 48);
    refuses_writes(&all.shards[0]).await;
    occupy(&all.shards[1], 0);
    let keys = async || all.shards[0].status(0).await.unwrap().keys;
    let before = keys().await;
    eventually("a move from the full shard", PATIENCE, async || {
        (keys().await < before).then_some(()).ok_or("no key has moved".into())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_show_the_space_until_writes_stop_and_refusals_of_redis_clients() {
    let options = ["--disk-limit", "72Mi", "--snapshot-log-bytes", "1Mi"].map(String::from);
    let cluster = Cluster::start(&Options { nodes: 1, args: options.into() }).await;
    let node = &cluster.nodes[0];
    let metric = async |name: &str| {
        let (_, all) = node.http("/metrics").await.unwrap();
        let value = all.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        value.unwrap_or_else(|| panic!("no {name}")).parse::<u64>().unwrap()
    };
    store(&cluster, 32).await;
    eventually("a gauge with the snapshot", PATIENCE, async || {
        let (shown, used) = (metric("larder_disk_bytes").await, node.disk_bytes());
        (shown.abs_diff(used) < 3 << 20).then_some(()).ok_or(format!("{shown} of {used} bytes"))
    })
    .await;
    assert!(metric("larder_disk_headroom_bytes").await > 0);
    occupy(&cluster, 56 - (node.disk_bytes() >> 20) as usize);
    eventually("a refusal", PATIENCE, async || {
        let _ = Redis::connect(&node.socket(3)).await?.ask(&["SET", "k", "v"]).await;
        (metric("larder_disk_refusals_total").await > 0).then_some(()).ok_or("none".into())
    })
    .await;
    assert!(metric("larder_disk_free_bytes").await > metric("larder_disk_headroom_bytes").await);
}
