//! The databases 1 to 15 need no creation, through any shard.

use std::{
    fs,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};

use larder::proto::v1 as pb;
use ring::digest::{SHA256, digest};

use super::{backup::contents, resp::Redis, support::*};
use crate::harness::{Installation, PATIENCE, converges, larder, said};

async fn listed(all: &Installation, shard: u32) -> Vec<String> {
    keyspaces(&all.at(shard)).await.into_iter().map(|keyspace| keyspace.name).collect()
}

async fn refusal(all: &Installation, shard: u32, command: &str) -> String {
    let output = try_cli(all.node(shard), &command.split(' ').collect::<Vec<_>>()).await;
    assert!(!output.status.success(), "{command}: {}", said(&output));
    text(&output.stderr)
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_create_no_database_and_writes_do_through_any_shard() {
    let all = Installation::start(&[1, 1]).await;
    for shard in 0..2 {
        let reads = "GET key => nil\nDBSIZE => 0\nSCAN 0 => [0 []]\nDEL key => 0\nFLUSHDB => OK
            CONFIG GET maxmemory-policy => [maxmemory-policy volatile-lru]
            SELECT 16 => -ERR DB index is out of range";
        Redis::at(&all, shard, 15).await.script(reads).await;
        assert_eq!(value(&all.at(shard), "15", "key").await.unwrap(), None);
        assert_eq!(listed(&all, shard).await, ["default"]);
    }
    let writes = r#"SET key one => OK
        COPY key key DB 2 => 1
        MOVE key 3 => 1
        SELECT 4 => OK
        EVAL "return redis.call('INCR', 'key')" 0 => 1"#;
    let mut client = Redis::at(&all, 1, 1).await;
    client.script(writes).await;
    assert_everywhere(&all, "3", "key", Some("one")).await;
    assert_eq!(listed(&all, 1).await, ["1", "2", "3", "4", "default"]);
    assert!(client.ask("INFO keyspace").await.contains("db3:keys=1"));

    for command in ["set 3 --policy volatile", "move 3 --shard 1", "spread 3"] {
        let why = refusal(&all, 1, &format!("keyspace {command}")).await;
        assert!(why.contains("larder keyspace create 3"), "{command}: {why}");
    }
    let why = refusal(&all, 1, "keyspace create 3 --shard 1").await;
    assert!(why.contains("larder keyspace move 3 --shard 1"), "{why}");
    cli(all.node(1), &["keyspace", "drop", "3"]).await;
    assert_everywhere(&all, "3", "key", None).await;

    Redis::at(&all, 0, 9).await.is("SET key unheard", "OK").await;
    client.is("FLUSHALL", "OK").await;
    assert!(keyspaces(&all.at(0)).await.iter().all(|keyspace| keyspace.keys == 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn waiters_and_subscribers_get_the_first_write_and_outlast_an_adoption() {
    for sizes in [&[3][..], &[1, 1]] {
        let (all, last) = (Installation::start(sizes).await, sizes.len() as u32 - 1);
        let mut subscriber = Redis::connect(&all, last).await;
        subscriber.is("SUBSCRIBE __keyevent@5__:set", "[subscribe __keyevent@5__:set 1]").await;
        let (mut worker, mut writer) =
            (Redis::at(&all, last, 5).await, Redis::at(&all, 0, 5).await);
        let mut watcher = Redis::at(&all, last, 5).await;
        watcher.is("WATCH first", "OK").await;
        for round in ["first", "second"] {
            worker.send("BLPOP jobs 0").await;
            worker.waits().await;
            writer.is(&format!("SET {round} value"), "OK").await;
            if round == "second" {
                all.create("5", 0).await;
            }
            writer.is(&format!("RPUSH jobs {round}"), "1").await;
            worker.gets(&format!("[jobs {round}]")).await;
            subscriber.gets(&format!("[message __keyevent@5__:set {round}]")).await;
        }
        writer.is("SET last value", "OK").await;
        subscriber.gets("[message __keyevent@5__:set last]").await;
        watcher.script("MULTI => OK\nSET first other => QUEUED\nEXEC => nil").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_write_fails_or_is_lost_through_an_adoption() {
    let all = Installation::start(&[3, 1]).await;
    let is_adopted = AtomicBool::new(false);
    let held = all.at(1).call(lock("1", "lock", 0)).await.unwrap();
    let count = async |shard, command: &str| {
        let (mut client, mut count) = (Redis::at(&all, shard, 1).await, 0);
        while !is_adopted.load(Relaxed) {
            count += 1;
            client.is(command, &count.to_string()).await;
        }
    };
    let count_in_session = async {
        let (client, mut count) = (all.at(1), 0);
        let session = open_session(&client).await;
        while !is_adopted.load(Relaxed) {
            count += 1;
            let id = pb::Session { session, sequence: count, first_unacknowledged: count };
            let found = client.call(increment("1", "session", Some(id))).await.unwrap();
            assert_eq!(found.value, count as i64);
        }
    };
    let adopt = async {
        converges("all counters", PATIENCE, async || {
            let keys = keyspace(&all.at(0), "1").await.keys;
            ensure(keys == 4, keys)
        })
        .await;
        cli(all.node(1), &["keyspace", "create", "1", "--max-memory", "1MiB"]).await;
        cli(all.node(1), &["keyspace", "move", "1", "--shard", "1"]).await;
        is_adopted.store(true, Relaxed);
    };
    let script = r#"EVAL "return redis.call('INCR', 'script')" 0"#;
    let counters = async { tokio::join!(count(0, "INCR a"), count(1, "INCR b"), count(1, script)) };
    tokio::join!(counters, count_in_session, adopt);
    let found = keyspace(&all.at(0), "1").await;
    assert_eq!((found.keys, found.cap_bytes, found.shard), (4, 1 << 20, 1));
    assert_eq!(all.at(0).call(lock("1", "lock", 0)).await.unwrap_err().reason, "HELD");
    all.at(0).call(unlock("1", "lock", held.token)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn they_share_the_max_memory_until_a_keyspace_takes_its_own() {
    const MAX_MEMORY: u64 = 1 << 20;
    let all = Installation::start(&[3]).await;
    all.at(0).evict_any_key().await;
    cli(all.node(0), &["limits", "set", "--max-memory", "1MiB"]).await;
    fill(&all.at(0), "default", 300).await;
    fill(&all.at(0), "1", 100).await;
    let [first, default] = &keyspaces(&all.at(0)).await[..] else { panic!("not two keyspaces") };
    assert!(first.keys > 50 && first.bytes + default.bytes <= MAX_MEMORY, "{first:?} {default:?}");
    assert_eq!(first.effective_cap_bytes, MAX_MEMORY - default.bytes);
    for database in 0..3 {
        let mut client = Redis::at(&all, 0, database).await;
        client.becomes("CONFIG GET maxmemory", &format!("[maxmemory {MAX_MEMORY}]")).await;
    }

    let why = refusal(&all, 0, "keyspace create 1 --max-memory 600KiB").await;
    assert!(why.contains("--evict"), "{why}");
    cli(all.node(0), &["keyspace", "create", "1", "--max-memory", "600KiB", "--evict"]).await;
    let adopted = keyspace(&all.at(0), "1").await;
    assert_eq!((adopted.keys, adopted.cap_bytes), (first.keys, 600 << 10));
    all.converged().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_settings_adopt_a_used_database_and_keep_writes_from_creating_one() {
    let mut all = Installation::prepare(&[1], &["--keyspaces", "9:1Mi:allkeys"]).started().await;
    all.at(0).call(set("1", "key", "value")).await.unwrap();
    all.shards[0].kill_all();
    // There is no shard 3.
    all.shards[0].nodes[0].set_arg("--keyspaces", "2:1Mi:allkeys:3,1:1Mi:noeviction".into());
    all.start_all().await;
    converges("the adoption", PATIENCE, async || {
        let found = keyspace(&all.at(0), "1").await;
        ensure((found.keys, found.policy()) == (1, pb::Policy::NoEviction), format!("{found:?}"))
    })
    .await;
    let refused = all.at(0).call(set("2", "key", "value")).await.unwrap_err();
    assert_eq!(refused.reason, "NO_KEYSPACE");
    Redis::connect(&all, 0).await.script("SELECT 2 => OK\nSET key value => -ERR").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_a_load_and_an_import_keep_them_as_databases() {
    let all = Installation::start(&[1, 1]).await;
    for database in [0, 1, 12] {
        let data = format!("SET key {database} => OK\nRPUSH list a {database} => 2");
        Redis::at(&all, 1, database).await.script(&data).await;
    }
    let path = |name: &str| all.shards[0].home().join(name).to_str().unwrap().to_owned();
    let (backup, lines) = (path("backup"), path("lines"));
    cli(all.node(1), &["backup", &backup]).await;
    fs::write(&lines, cli(all.node(1), &["dump", "--keyspace", "12"]).await.stdout).unwrap();

    // Under a total max memory, a keyspace without its own cannot be created.
    let target = Installation::prepare(&[1], &["--memory-limit", "512Mi"]).started().await;
    cli(target.node(0), &["restore", &backup]).await;
    cli(target.node(0), &["restore", &backup, "--keyspace", "12=2"]).await;
    cli(target.node(0), &["load", &lines, "--keyspace", "3"]).await;
    for (from, to) in [("default", "default"), ("1", "1"), ("12", "12"), ("12", "2"), ("12", "3")] {
        assert_same(&contents(&target.at(0), to).await, &contents(&all.at(0), from).await);
    }
    for database in ["1", "12"] {
        cli(target.node(0), &["keyspace", "drop", database]).await;
    }
    let source = format!("redis://{}", all.node(0).socket(3));
    cli(target.node(0), &["import", "--all", &source]).await;
    assert_same(&contents(&target.at(0), "12").await, &contents(&all.at(0), "12").await);
    assert!(keyspaces(&target.at(0)).await.iter().all(|keyspace| keyspace.cap_bytes == 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_role_creates_only_the_databases_that_it_may_write() {
    const TOKEN: &str = "the-token-of-the-role-shop";
    let home = tempfile::tempdir().unwrap();
    let (keys, access) = (home.path().join("keys"), home.path().join("access.toml"));
    let made = larder().arg("init-keys").arg(&keys).output().unwrap();
    assert!(made.status.success(), "{}", said(&made));
    let hash = digest(&SHA256, TOKEN.as_bytes());
    let hash: String = hash.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
    let rights = "write = [\"1\"]\nread = [\"2\"]";
    fs::write(&access, format!("[roles.shop]\ntokens = [\"sha256:{hash}\"]\n{rights}\n")).unwrap();
    let (keys, access) = (keys.to_str().unwrap(), access.to_str().unwrap());
    let args = ["--keys-dir", keys, "--access-file", access, "--plaintext", "clients"];
    let all = Installation::prepare(&[1, 1], &args).started().await;
    for shard in 0..2 {
        let commands = format!(
            "AUTH {TOKEN} => OK
            SELECT 3 => -ERR DB index is out of range
            SELECT 2 => OK
            GET key => nil
            SET key value => -NOPERM
            SELECT 1 => OK
            SET key value => OK
            COPY key key DB 2 => -NOPERM"
        );
        Redis::connect(&all, shard).await.script(&commands).await;
    }
    let list = cli(all.node(0), &["--keys-dir", keys, "keyspace", "list"]).await.stdout;
    let list = text(&list);
    let names: Vec<_> = list.lines().filter_map(|line| line.split_whitespace().next()).collect();
    assert_eq!(names, ["NAME", "1", "default"]);
}
