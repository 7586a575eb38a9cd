//! Backups without a quorum: of a directory, of one node, without a shard, and before a revision.

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    time::SystemTime,
};

use futures::future::join_all;
use larder::{
    proto::v1 as pb,
    time::{Clock, SystemClock},
};

use super::{backup::contents, output::*, resp::Redis, support::*};
use crate::harness::{Installation, Node, PATIENCE, eventually, only, said, within};

fn file(all: &Installation, name: &str) -> String {
    all.shards[0].home().join(name).to_str().unwrap().to_owned()
}

/// Every file below a directory, with its content and the time of its last change.
fn files(dir: &Path) -> BTreeMap<PathBuf, (Vec<u8>, SystemTime)> {
    let mut all = BTreeMap::new();
    for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        let changed = path.metadata().unwrap().modified().unwrap();
        if path.is_dir() {
            all.extend(files(&path));
        }
        all.insert(path.clone(), (fs::read(&path).unwrap_or_default(), changed));
    }
    all
}

/// A new node with the keys of these backups.
async fn restored(files: &[&str]) -> Installation {
    let new = Installation::start(&[1]).await;
    for file in files {
        cli(new.node(0), &["restore", file]).await;
    }
    new
}

/// The revision that the events name for a flush.
async fn flush_revision(node: &Node, suffix: &str) -> String {
    eventually("the event of the flush", PATIENCE, async || {
        let events = text(&cli(node, &["events"]).await.stdout);
        let found = events.split("at revision ").skip(1).find_map(|rest| {
            let (revision, rest) = rest.split_at(rest.find(|c: char| !c.is_ascii_digit())?);
            rest.starts_with(suffix).then(|| revision.to_owned())
        });
        found.ok_or(events)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_a_leader_and_its_directory_have_all_acknowledged_writes() {
    let args = ["--snapshot-log-bytes=1Mi"];
    let mut all = Installation::prepare(&[3], &args).started().await;
    let leader = all.shards[0].leader().await;
    fill(&all.at(0), "", 700).await;
    eventually("the leader's snapshot", PATIENCE, async || {
        ensure(all.shards[0].status(leader).await?.snapshot_index > 0, "it has none")
    })
    .await;
    Redis::connect(&all, 0).await.script("SET timed 1 EX 3600 => OK\nRPUSH list a b => 2").await;
    let begun = SystemClock::new().wall().0;
    only(&all.shards[0].nodes[leader]).set("last", "acknowledged").await.unwrap();
    let expected = contents(&all.at(0), "").await;
    all.nodes_mut().filter(|node| node.ordinal != leader).for_each(Node::kill);

    let (local, of_dir) = (file(&all, "local"), file(&all, "of-dir"));
    let made = cli_json(all.node(0), &["backup", &local, "--local"]).await;
    let until = made["complete_until_ms"].as_i64().unwrap();
    assert!((begun - 2000..=SystemClock::new().wall().0).contains(&until), "{made} at {begun}");
    all.shards[0].kill_all();
    let node = &all.shards[0].nodes[leader];
    let (dir, before) = (node.data.to_str().unwrap(), files(&node.data));
    let made = said(&cli(node, &["backup", &of_dir, "--from-dir", dir]).await);
    assert!(made.contains("every write that was acknowledged before 20"), "{made}");
    cli_refuses(node, &["backup", dir, "--from-dir", dir], "must not change").await;
    cli_refuses(node, &["backup", &local, "--from-dir", "/"], "no data directory").await;
    let early = ["backup", &local, "--from-dir", dir, "--before-revision", "1"];
    cli_refuses(node, &early, "its snapshot has replaced the earlier log").await;
    let rotated = all.shards[0].home().to_str().unwrap();
    for flags in [&["--from-dir", dir][..], &["--local"], &["--without-shard=1"]] {
        cli_refuses(node, &[&["backup", rotated], flags].concat(), "name a file").await;
    }
    assert!(files(&node.data) == before, "the directory has changed");
    for file in [local, of_dir] {
        assert_same(&contents(&restored(&[&file]).await.at(0), "").await, &expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_stops_between_any_two_writes_of_one_entry() {
    const WRITES: u64 = 40;
    let all = Installation::start(&[1]).await;
    let client = all.at(0);
    let writes = (0..WRITES).map(|key| client.send(within(PATIENCE, set("", key, ""))));
    let first = join_all(writes).await.into_iter().map(|done| done.unwrap().version).min().unwrap();
    let (node, file) = (all.node(0), file(&all, "undo"));
    for kept in 0..=WRITES {
        let revision = (first + kept).to_string();
        let made = cli_json(node, &["backup", &file, "--before-revision", &revision]).await;
        assert_eq!(
            (made["keys"].as_u64(), made["revision"].as_u64()),
            (Some(kept), Some(first + kept - 1))
        );
    }
    let future = (first + WRITES + 1).to_string();
    cli_refuses(node, &["backup", &file, "--before-revision", &future], "has only reached").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flush_of_a_spread_keyspace_can_be_undone_after_further_writes() {
    let all = Installation::start(&[1, 1]).await;
    all.spread("").await;
    fill(&all.at(0), "", 600).await;
    let expected = contents(&all.at(0), "").await;
    Redis::connect(&all, 1).await.is("FLUSHALL", "OK").await;
    fill(&all.at(0), "", 10).await;
    let (node, files) = (all.node(0), [0, 1].map(|shard| file(&all, &format!("undo-{shard}"))));
    cli_refuses(node, &["backup", &files[0], "--before-revision", "9"], "--shard N").await;
    for (shard, file) in ["0", "1"].into_iter().zip(&files) {
        let revision = flush_revision(node, &format!(" of shard {shard}")).await;
        cli(node, &["backup", file, "--shard", shard, "--before-revision", &revision]).await;
        cli(node, &["restore", file]).await;
    }
    assert_same(&contents(&all.at(0), "").await, &expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_move_without_a_revision_counts_in_a_backup_before_a_later_flush() {
    let all = two_shards().await;
    fill(&all.at(0), "", 10).await;
    fill(&all.at(0), "2", 20).await;
    all.move_to("2", 1).await;
    cli(all.node(0), &["keyspace", "flush", "default"]).await;
    let (node, file) = (all.node(0), file(&all, "undo"));
    let revision = flush_revision(node, " of shard 0").await;
    let made =
        cli_json(node, &["backup", &file, "--shard=0", "--before-revision", &revision]).await;
    assert_eq!(made["keys"], 10, "it has an old copy of the keyspace that has moved");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_never_had_data_replaces_no_backup() {
    let mut all = Installation::prepare(&[3], &[]);
    let file = file(&all, "good");
    fs::write(&file, "earlier").unwrap();
    all.shards[0].nodes[0].start();
    let node = all.node(0);
    eventually("the node to listen", PATIENCE, async || node.http("/readyz").await).await;
    let dir = node.data.to_str().unwrap();
    cli_refuses(node, &["backup", &file, "--from-dir", dir], "has never received data").await;
    cli_refuses(node, &["backup", &file, "--local", "--timeout=1s"], "larder: ").await;
    assert_eq!(fs::read(&file).unwrap(), b"earlier");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flush_postpones_the_next_snapshot() {
    /// Each entry of `fill` has 128 keys. Half of the data are the interval of snapshots.
    const ENTRIES: u64 = 12;
    let all = Installation::prepare(&[1], &["--snapshot-log-bytes=1Mi"]).started().await;
    let client = all.at(0);
    let indexes = async || {
        let status = client.status().await.unwrap();
        (status.snapshot_index, status.last_log_index)
    };
    // A node samples the size of its data. The second pass has a snapshot of their full size.
    for _ in 0..2 {
        fill(&client, "", 128 * ENTRIES as usize).await;
    }
    let before = eventually("no snapshot to be due", PATIENCE, async || {
        let (snapshot, last) = indexes().await;
        ensure(last - snapshot <= ENTRIES / 2, snapshot).map(|()| snapshot)
    })
    .await;
    Redis::connect(&all, 0).await.is("FLUSHALL", "OK").await;
    let next = eventually("the next snapshot", PATIENCE, async || {
        fill(&client, "", 128).await;
        Some(indexes().await.0).filter(|snapshot| *snapshot > before).ok_or("none".to_owned())
    })
    .await;
    assert!(next - before >= ENTRIES, "snapshots at {before} and {next}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_without_a_shard_and_one_of_its_directory_have_everything() {
    for lost in [1, 0] {
        let mut all = two_shards().await;
        all.spread("").await;
        let mut expected = Vec::new();
        for name in ["", "1", "2"] {
            fill(&all.at(0), name, 100).await;
            expected.push((name, contents(&all.at(0), name).await));
        }
        all.shards[lost].kill_all();
        let (node, rest, of_dir) = (all.node(1 - lost as u32), file(&all, "a"), file(&all, "b"));
        cli_refuses(node, &["backup", &rest, "--without-shard", "7"], "no shard 7").await;
        let made = cli_json(node, &["backup", &rest, "--without-shard", &lost.to_string()]).await;
        assert!((101..200).contains(&made["keys"].as_u64().unwrap()), "{made}");
        let shown = said(&cli(node, &["backup", "--show", &rest]).await);
        assert!(shown.contains(&format!("lacks all keys of shard {lost}")), "{shown}");
        let dir = all.shards[lost].nodes[0].data.to_str().unwrap();
        let made = cli_json(node, &["backup", &of_dir, "--from-dir", dir]).await;
        assert_eq!(made["only_shard"], lost);

        let new = Installation::start(&[1, 1]).await;
        for file in [&rest, &of_dir] {
            cli(new.node(0), &["restore", file]).await;
        }
        for (name, expected) in &expected {
            assert_same(&contents(&new.at(0), name).await, expected);
        }
        let spread = new.at(0).call(pb::ListShardsRequest {}).await.unwrap().spread;
        assert_eq!(spread.len(), 1, "{spread:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_log_is_refused_with_the_revision_up_to_which_it_is_intact() {
    let mut all = Installation::start(&[1]).await;
    for key in ["first", "second", "the damaged key", "last"] {
        all.at(0).set(key, "value").await.unwrap();
    }
    all.node(0).terminate();
    let node = &mut all.shards[0].nodes[0];
    node.exit(PATIENCE).await;
    for (path, (bytes, _)) in files(&node.data.join("log")) {
        if let Some(at) = bytes.windows(7).position(|word| word == b"damaged") {
            let file = fs::File::options().write(true).open(path).unwrap();
            file.write_all_at(b"X", at as u64).unwrap();
        }
    }
    let (node, file) = (&all.shards[0].nodes[0], file(&all, "intact"));
    let backup = ["backup", &file, "--from-dir", node.data.to_str().unwrap()];
    cli_refuses(node, &backup, "--before-revision 3").await;
    assert!(!Path::new(&file).exists());
    assert_eq!(
        cli_json(node, &[&backup[..], &["--before-revision", "3"]].concat()).await["keys"],
        2
    );
}
