//! Backups of whole clusters, and what becomes of them in others.

use std::{
    collections::BTreeMap,
    fs,
    path::Path,
    process::{Command, Output, Stdio},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use larder::{
    backup::{BackupSection, BackupValue, Decoder},
    client::{Client, Endpoint, Operation, Options as ClientOptions},
};
use serde_json::Value;

use crate::harness::{Cluster, Options, converges, eventually, larder, said};

const PATIENCE: Duration = Duration::from_secs(30);

fn command(cluster: &Cluster, arguments: &[&str]) -> Command {
    let mut command = larder();
    let endpoints: Vec<_> = cluster.nodes.iter().map(|node| node.endpoint()).collect();
    command.args(arguments).env("LARDER_ENDPOINTS", endpoints.join(","));
    // No command of these tests may look at it.
    command.env("LARDER_KEYSPACE", "elsewhere");
    command
}

fn run(cluster: &Cluster, arguments: &[&str]) -> Output {
    command(cluster, arguments).output().unwrap()
}

fn ok(cluster: &Cluster, arguments: &[&str]) -> String {
    let output = run(cluster, arguments);
    assert!(output.status.success(), "{arguments:?}: {}", said(&output));
    let said = said(&output);
    String::from_utf8(output.stdout).unwrap() + &said
}

fn refused(cluster: &Cluster, arguments: &[&str], parts: &[&str]) {
    let output = run(cluster, arguments);
    let said = said(&output);
    assert!(!output.status.success(), "{arguments:?}: {said}");
    assert!(parts.iter().all(|part| said.contains(part)), "{arguments:?}: {said}");
}

fn client(cluster: &Cluster) -> Client {
    let endpoints = cluster.nodes.iter().map(|node| node.endpoint()).collect::<Vec<_>>().join(",");
    let options = ClientOptions { timeout: PATIENCE, ..ClientOptions::default() };
    Client::new(Endpoint::list(&endpoints).unwrap(), options).unwrap()
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// All strings in a backup, by keyspace and key.
fn strings(path: &Path) -> BTreeMap<(String, String), String> {
    let (mut decoder, mut names, mut found) = (Decoder::default(), Vec::new(), BTreeMap::new());
    decoder.push(&fs::read(path).unwrap());
    while let Some(part) = decoder.next_part().unwrap() {
        match part {
            BackupSection::Head(head) => names = head.keyspaces,
            BackupSection::Keys(keys) => {
                for key in keys.read().unwrap() {
                    let BackupValue::String(value) = key.value else { continue };
                    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
                    let place = (names[keys.keyspace].name.clone(), text(&key.key));
                    found.insert(place, text(&value));
                }
            }
        }
    }
    decoder.finish().unwrap();
    found
}

#[tokio::test(flavor = "multi_thread")]
async fn everything_is_lost_installed_again_and_restored() {
    let lost = Cluster::start(&Options::default()).await;
    let folder = lost.folder("backup");
    ok(&lost, &["limits", "set", "--max-memory", "64MiB"]);
    ok(&lost, &["keyspace", "set", "default", "--policy", "noeviction"]);
    let sessions = ["--max-memory", "8MiB", "--policy", "volatile-ttl"];
    ok(&lost, &[&["keyspace", "create", "sessions"], &sessions[..]].concat());
    let before = client(&lost);
    let hash = vec![("name".into(), "Ada".into()), ("".into(), vec![255].into())];
    let writes = vec![
        Operation::set("empty", ""),
        Operation::SetHash { key: "hash".into(), hash: hash.clone(), options: Default::default() },
    ];
    assert!(before.batch(writes).await.unwrap().results.iter().all(Result::is_ok));
    let in_sessions = before.keyspace("sessions");
    in_sessions.set("s", "1").await.unwrap();
    in_sessions.touch("s", Duration::from_secs(3600)).await.unwrap();
    // The revision of the new cluster must not fall behind.
    before.raise_revision(1 << 40).await.unwrap();
    before.increment("count", 1).await.unwrap();
    in_sessions.set("brief", "1").await.unwrap();
    in_sessions.touch("brief", Duration::from_secs(10)).await.unwrap();
    let file = folder.join("all.backup");
    let made = ok(&lost, &["backup", text(&file)]);
    assert!(made.contains("backed up 5 keys"), "{made}");
    let revision = before.get("count").await.unwrap().header.revision;
    let shown: Value =
        serde_json::from_str(&ok(&lost, &["backup", "--show", text(&file), "--output", "json"]))
            .unwrap();
    assert_eq!((&shown["keys"], &shown["release"]), (&5.into(), &env!("CARGO_PKG_VERSION").into()));
    converges("the end of the brief key", PATIENCE, async || {
        let found = in_sessions.get("brief").await.map_err(|e| e.to_string())?.found;
        found.map_or(Ok(()), |_| Err("it is still there".to_owned()))
    })
    .await;

    let new = Cluster::start(&Options::default()).await;
    let restored = ok(&new, &["restore", text(&file)]);
    assert!(restored.contains("restored 4 keys; 1 key expired"), "{restored}");
    let after = client(&new);
    let found = after.get("hash").await.unwrap();
    // Clients may remember revisions from the time after the backup.
    let least = revision + (1 << 32);
    assert!(found.header.revision > least, "{} > {least}", found.header.revision);
    assert_eq!(found.found.unwrap().hash, Some(hash));
    assert_eq!(after.get("count").await.unwrap().found.unwrap().value, "1");
    assert_eq!(after.get("empty").await.unwrap().found.unwrap().value, "");
    let s = after.keyspace("sessions").get("s").await.unwrap();
    let left = s.ttl.unwrap().as_secs();
    assert!((3000..=3600).contains(&left), "{left}");
    let keyspaces = after.keyspaces().await.unwrap().keyspaces;
    let settings = |client: &[larder::client::Keyspace]| {
        let one = |k: &larder::client::Keyspace| (k.name.clone(), k.cap_bytes, k.policy, k.keys);
        client.iter().map(one).collect::<Vec<_>>()
    };
    assert_eq!(settings(&keyspaces), settings(&before.keyspaces().await.unwrap().keyspaces));
    assert_eq!(after.limits().await.unwrap().cap_bytes, 64 << 20);
    assert!(!folder.join("all.backup.larder-progress").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_waits_until_a_new_cluster_has_formed() {
    let lost = Cluster::start(&Options::default()).await;
    ok(&lost, &["set", "--keyspace", "default", "greeting", "hello"]);
    let file = lost.home().join("monday.backup");
    ok(&lost, &["backup", text(&file)]);

    let mut new = Cluster::prepare(&Options::default());
    new.nodes[0].start();
    new.nodes[1].start();
    converges("an answer to `upgrade finish`", PATIENCE, async || {
        let output = run(&new, &["upgrade", "finish"]);
        assert!(!output.status.success(), "there is no cluster: {}", said(&output));
        let said = said(&output);
        if said.contains("no node belongs to a cluster yet") { Ok(()) } else { Err(said) }
    })
    .await;
    new.nodes[2].start();
    ok(&new, &["restore", text(&file)]);
    assert!(ok(&new, &["get", "--keyspace", "default", "greeting"]).contains("hello"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_keeps_what_is_there_unless_told_otherwise() {
    let cluster = Cluster::start(&Options { nodes: 1, ..Options::default() }).await;
    let (folder, client) = (cluster.folder("backup"), client(&cluster));
    let file = folder.join("b");
    for key in ["a:1", "a:2", "b:1"] {
        client.set(key, "old").await.unwrap();
    }
    ok(&cluster, &["backup", text(&file)]);
    client.set("a:1", "new").await.unwrap();
    client.delete("a:2").await.unwrap();
    client.set("c", "new").await.unwrap();
    let value = async |client: &Client, key: &str| {
        let found = client.get(key.to_owned()).await.unwrap().found;
        found.map(|found| String::from_utf8(found.value.to_vec()).unwrap()).unwrap_or_default()
    };
    let said = ok(&cluster, &["restore", text(&file)]);
    assert!(said.contains("restored 1 key; 2 keys existed"), "{said}");
    assert_eq!(value(&client, "a:1").await, "new");
    assert_eq!(value(&client, "a:2").await, "old");
    ok(&cluster, &["restore", text(&file), "--replace", "--prefix", "a:"]);
    assert_eq!((&*value(&client, "a:1").await, &*value(&client, "c").await), ("old", "new"));
    ok(&cluster, &["keyspace", "create", "copy", "--max-memory", "1MiB"]);
    ok(&cluster, &["restore", text(&file), "--keyspace", "default=copy", "--prefix", "b"]);
    let copy = client.keyspace("copy");
    assert_eq!((&*value(&copy, "b:1").await, &*value(&copy, "a:1").await), ("old", ""));
    refused(&cluster, &["restore", text(&file), "--keyspace", "none"], &["\"none\"", "default"]);
    // A keyspace without room evicts nothing.
    ok(&cluster, &["keyspace", "create", "tiny", "--max-memory", "250", "--policy", "allkeys"]);
    let tiny = ["restore", text(&file), "--keyspace", "default=tiny"];
    refused(&cluster, &tiny, &["\"tiny\" is full", "--evict", "run the same command"]);
    ok(&cluster, &[&tiny[..], &["--evict"]].concat());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_shows_one_moment_of_all_keyspaces() {
    const TOTAL: i64 = 1_000_000;
    let cluster = Cluster::start(&Options::default()).await;
    let folder = cluster.folder("backup");
    ok(&cluster, &["keyspace", "create", "other", "--max-memory", "8MiB"]);
    let client = client(&cluster);
    // Enough that a backup takes a while.
    for start in (0..50_000).step_by(1000) {
        let filler = |i: i32| Operation::set(format!("m{:06}", start + i), vec![b'x'; 100]);
        client.batch((0..1000).map(filler).collect()).await.unwrap();
    }
    // Clients move amounts between the first and the last key, in one transaction each. A third key
    // in another keyspace follows every move: its number is never ahead, and never left behind by
    // a move that was acknowledged before the backup.
    client
        .batch(vec![Operation::increment("a", TOTAL), Operation::increment("z", 0)])
        .await
        .unwrap();
    let (stop, moved) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
    let mover = {
        let (client, stop, moved) = (client.clone(), Arc::clone(&stop), Arc::clone(&moved));
        tokio::spawn(async move {
            while !stop.load(Ordering::Relaxed) {
                let txn = larder::client::Txn::new()
                    .then(Operation::increment("a", -1))
                    .then(Operation::increment("z", 1));
                client.txn(txn).await.unwrap();
                client.keyspace("other").increment("moves", 1).await.unwrap();
                moved.fetch_add(1, Ordering::SeqCst);
            }
        })
    };
    for round in 0..10 {
        eventually("some moves", PATIENCE, async || {
            let enough = moved.load(Ordering::SeqCst) > 20 * round;
            if enough { Ok(()) } else { Err("too few".to_owned()) }
        })
        .await;
        let acknowledged = moved.load(Ordering::SeqCst) as i64;
        let file = folder.join(round.to_string());
        ok(&cluster, &["backup", text(&file)]);
        let found = strings(&file);
        let number = |space: &str, key: &str| -> i64 {
            found[&(space.to_owned(), key.to_owned())].parse().unwrap()
        };
        let (a, z, moves) =
            (number("default", "a"), number("default", "z"), number("other", "moves"));
        assert_eq!(a + z, TOTAL, "round {round}");
        assert!(
            acknowledged <= moves && moves <= z && z <= moves + 1,
            "{acknowledged} {moves} {z}"
        );
        assert_eq!(found.len(), 50_003);
    }
    stop.store(true, Ordering::Relaxed);
    mover.await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_files_change_nothing_and_an_interrupted_restore_goes_on() {
    let cluster = Cluster::start(&Options { nodes: 1, ..Options::default() }).await;
    let (folder, client) = (cluster.folder("backup"), client(&cluster));
    for start in (0..100_000).step_by(1000) {
        let set = |i: i32| Operation::set(format!("{:06}", start + i), vec![b'x'; 100]);
        client.batch((0..1000).map(set).collect()).await.unwrap();
    }
    let file = folder.join("b");
    ok(&cluster, &["backup", text(&file)]);
    ok(&cluster, &["keyspace", "flush", "default"]);
    let whole = fs::read(&file).unwrap();
    let bad = folder.join("bad");
    let mut altered = whole.clone();
    altered[whole.len() / 2] ^= 1;
    let cases: [(&[u8], &str); 4] = [
        (&whole[..whole.len() / 2], "truncated"),
        (&altered, "damaged at byte"),
        (b"", "not a backup"),
        (b"{\"key\":\"k\"}", "larder load"),
    ];
    for (content, why) in cases {
        fs::write(&bad, content).unwrap();
        refused(&cluster, &["restore", text(&bad)], &[why]);
        refused(&cluster, &["backup", "--show", text(&bad)], &[why]);
    }
    assert_eq!(client.keyspaces().await.unwrap().keyspaces[0].keys, 0);
    // A pipe is verified as it comes.
    let mut half = command(&cluster, &["restore", "-"]).stdin(Stdio::piped()).spawn().unwrap();
    let mut input = half.stdin.take().unwrap();
    std::io::Write::write_all(&mut input, &whole[..whole.len() / 2]).unwrap();
    drop(input);
    assert!(!half.wait().unwrap().success());
    let keys = client.keyspaces().await.unwrap().keyspaces[0].keys;
    assert!(keys > 1000 && keys < 100_000, "{keys}");
    ok(&cluster, &["keyspace", "flush", "default"]);

    let mut restore = command(&cluster, &["restore", text(&file)]).spawn().unwrap();
    eventually("some restored keys", PATIENCE, async || {
        let keys = client.keyspaces().await.map_err(|e| e.to_string())?.keyspaces[0].keys;
        if keys > 1000 { Ok(()) } else { Err(format!("{keys}")) }
    })
    .await;
    restore.kill().unwrap();
    restore.wait().unwrap();
    ok(&cluster, &["restore", text(&file)]);
    assert_eq!(client.keyspaces().await.unwrap().keyspaces[0].keys, 100_000);
    let again = folder.join("again");
    ok(&cluster, &["backup", text(&again)]);
    assert_eq!(strings(&again), strings(&file));
}
