//! A majority is lost for good. Nothing happens automatically. `larder recover` turns the survivor
//! into a new cluster with every acknowledged write, and no node rejoins it with old data.

use std::{process::Output, time::Duration};

use tokio::task::spawn_blocking;

use crate::harness::{Cluster, Node, Options, converges, copy_dir, eventually, larder, only, said};

/// The most time that any expected event may take.
const SOON: Duration = Duration::from_secs(30);

/// Runs `larder` with the endpoint of one node.
async fn cli(node: &Node, arguments: &[&str]) -> Output {
    let mut command = larder();
    command.args(["--endpoints", &node.endpoint()]).args(arguments);
    spawn_blocking(move || command.output().unwrap()).await.unwrap()
}

async fn cluster_id(cluster: &Cluster, ordinal: usize) -> String {
    cluster.status(ordinal).await.unwrap().header.unwrap().cluster_id
}

fn value(n: u32) -> String {
    format!("value-{n}-{}", "v".repeat(1000))
}

async fn write(cluster: &Cluster, ordinal: usize, from: u32, to: u32) {
    let pairs: Vec<_> = (from..to).map(|n| (n.to_string().into(), value(n).into())).collect();
    for batch in pairs.chunks(500) {
        eventually("a batch", SOON, async || {
            cluster.client(ordinal).set_all(batch.to_vec()).await.map_err(|e| e.to_string())
        })
        .await;
    }
}

async fn assert_all_there(node: &Node, to: u32) {
    let keys = (0..to).map(|n| n.to_string().into()).collect();
    let found = only(node).get_all(keys).await.unwrap();
    for (n, found) in (0..to).zip(found) {
        assert_eq!(found, Some(value(n).into()), "{n}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_survivor_of_three_recovers_after_two_are_lost_for_good() {
    // With snapshots and purged entries, so that recovery needs a snapshot and the log after it.
    let mut cluster = Cluster::start(&Options::with("--snapshot-log-bytes", 1 << 20)).await;
    write(&cluster, 0, 0, 2000).await;
    // The survivor is a follower. It may hold acknowledged entries that it does not know to be
    // committed.
    let leader = cluster.leader().await;
    let (survivor, lost) = ((leader + 1) % 3, [leader, (leader + 2) % 3]);
    let snapshots = async || match cluster.status(survivor).await?.snapshot_index {
        0 => Err("none yet".to_owned()),
        index => Ok(index),
    };
    let snapshot = eventually("a snapshot", SOON, snapshots).await;
    write(&cluster, survivor, 2000, 2500).await;
    cluster.converged().await;
    let before = cluster.status(survivor).await.unwrap();
    assert!(before.last_log_index > snapshot, "there are entries behind the snapshot");
    let old_id = cluster_id(&cluster, survivor).await;

    // A cluster with a leader has nothing to recover, and nothing changes.
    let refused = cli(&cluster.nodes[survivor], &["recover", "--confirm", &old_id]).await;
    assert_eq!(refused.status.code(), Some(1), "{}", said(&refused));
    assert!(said(&refused).contains("has a leader"), "{}", said(&refused));

    // A copy of one lost node's data, which reappears later.
    let fossil = cluster.folder("fossil");
    for ordinal in lost {
        cluster.nodes[ordinal].kill();
    }
    copy_dir(&cluster.nodes[lost[1]].data, &fossil);
    for ordinal in lost {
        cluster.nodes[ordinal].wipe();
        cluster.nodes[ordinal].start();
    }
    for ordinal in lost {
        let why = converges("a wiped node to wait and say why", SOON, async || {
            match cluster.nodes[ordinal].http("/readyz").await? {
                (503, body) => Ok(body),
                other => Err(format!("{other:?}")),
            }
        })
        .await;
        println!("wiped node {ordinal}: {}", why.trim());
    }
    let why = converges("the survivor to say why it is not ready", SOON, async || {
        match cluster.nodes[survivor].http("/readyz").await? {
            (503, body)
                if body.contains("[-]leader: no leader can be elected")
                    && body.contains("larder recover") =>
            {
                Ok(body)
            }
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    println!("the survivor: {}", why.trim());
    let no_write = cluster.client(survivor).set("key", "value").await.unwrap_err();
    println!("a write meanwhile: {no_write}");
    assert_eq!(cluster_id(&cluster, survivor).await, old_id, "nothing happens automatically");

    // Without a confirmation, the command changes nothing and says what to confirm. It refuses the
    // id of another cluster.
    let look = cli(&cluster.nodes[survivor], &["recover"]).await;
    assert_eq!(look.status.code(), Some(2), "{}", said(&look));
    assert!(said(&look).contains(&format!("--confirm {old_id}")), "{}", said(&look));
    let other = cli(&cluster.nodes[survivor], &["recover", "--confirm", &"0".repeat(32)]).await;
    assert_eq!(other.status.code(), Some(1), "{}", said(&other));
    assert!(said(&other).contains(&old_id), "{}", said(&other));
    assert_eq!(cluster_id(&cluster, survivor).await, old_id);

    let done = cli(&cluster.nodes[survivor], &["recover", "--confirm", &old_id]).await;
    assert_eq!(done.status.code(), Some(0), "{}", said(&done));
    println!("{}", said(&done));
    let new_id = String::from_utf8(done.stdout).unwrap().trim().to_owned();
    assert!(new_id.len() == 32 && new_id != old_id, "{new_id}");

    let recovered = converges("the survivor ready in the new cluster", SOON, async || {
        let status = cluster.status(survivor).await?;
        let id = status.header.as_ref().unwrap().cluster_id.clone();
        if status.ready && id == new_id {
            Ok(status)
        } else {
            Err(format!("{id} {:?}", status.not_ready_because))
        }
    })
    .await;
    let revision = recovered.header.as_ref().unwrap().revision;
    assert!(
        recovered.keys == 2500 && revision > 1 << 32,
        "{revision}: the lost ones may have given out some since"
    );
    assert_ne!(recovered.incarnation, before.incarnation);
    assert!(recovered.term > before.term && recovered.applied_index > before.applied_index);
    assert_all_there(&cluster.nodes[survivor], 2500).await;
    let client = only(&cluster.nodes[survivor]);
    assert_eq!(client.set("on", "we go").await.unwrap(), revision + 1, "revisions go on");

    // The recovery is on the disk, so it survives a crash.
    cluster.nodes[survivor].kill();
    cluster.nodes[survivor].start();
    cluster.nodes[survivor].wait_ready(SOON).await;
    assert_eq!(cluster_id(&cluster, survivor).await, new_id);
    assert_all_there(&cluster.nodes[survivor], 2500).await;

    // A lost node with an empty directory joins the new cluster as a new member.
    let joined = lost[0];
    cluster.nodes[joined].wait_ready(SOON * 2).await;
    assert_eq!(cluster_id(&cluster, joined).await, new_id);
    assert_all_there(&cluster.nodes[joined], 2500).await;

    // A lost node starts with its old data. It never joins the new cluster, and the survivor never
    // returns to the old one.
    cluster.nodes[lost[1]].kill();
    cluster.nodes[lost[1]].set_data_dir(&fossil);
    cluster.nodes[lost[1]].start();
    converges("the others to refuse the fossil", SOON, async || {
        let metrics = cluster.nodes[survivor].http("/metrics").await?.1;
        let refusals = metrics.lines().find(|line| {
            line.contains("refused") && line.contains("CLUSTER") && !line.ends_with(" 0")
        });
        refusals.map(ToOwned::to_owned).ok_or(metrics)
    })
    .await;
    let (code, body) = cluster.nodes[lost[1]].http("/readyz").await.unwrap();
    assert_eq!(code, 503, "{body}");
    assert_eq!(cluster_id(&cluster, lost[1]).await, old_id);
    client.set("on", "and on").await.unwrap();
    let status = cluster.status(survivor).await.unwrap();
    assert!(status.ready && status.header.unwrap().cluster_id == new_id);
}

#[tokio::test(flavor = "multi_thread")]
async fn recovery_is_refused_while_a_majority_answers() {
    let mut cluster = Cluster::start(&Options::default()).await;
    write(&cluster, 0, 0, 10).await;
    let old_id = cluster_id(&cluster, 0).await;
    // Stopped processes still have their data. The operator must confirm that they are lost before
    // the last one recovers.
    cluster.kill_all();
    cluster.nodes[0].start();
    cluster.nodes[1].start();
    eventually("a leader again", SOON, async || {
        cluster.client(0).set("again", "1").await.map_err(|e| e.to_string())
    })
    .await;
    let refused = cli(&cluster.nodes[0], &["recover", "--confirm", &old_id]).await;
    assert_eq!(refused.status.code(), Some(1), "{}", said(&refused));
    assert!(said(&refused).contains("nothing to recover"), "{}", said(&refused));
    // A cluster of one node always has its majority.
    let single = Cluster::start(&Options { nodes: 1, ..Options::default() }).await;
    let id = cluster_id(&single, 0).await;
    let refused = cli(&single.nodes[0], &["recover", "--confirm", &id]).await;
    assert_eq!(refused.status.code(), Some(1), "{}", said(&refused));
    assert_eq!(cluster_id(&single, 0).await, id);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_leader_that_lost_its_followers_is_recovered_too() {
    let mut cluster = Cluster::start(&Options::default()).await;
    write(&cluster, 0, 0, 100).await;
    let leader = cluster.leader().await;
    let old_id = cluster_id(&cluster, leader).await;
    for ordinal in (0..3).filter(|ordinal| *ordinal != leader) {
        cluster.nodes[ordinal].kill();
    }
    converges("the leader to say why it is not ready", SOON, async || {
        match cluster.nodes[leader].http("/readyz").await? {
            (503, body) if body.contains("[-]leader: no leader") => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    assert_eq!(
        cluster.nodes[leader].http("/livez").await.unwrap().0,
        200,
        "a waiting node is live"
    );
    // The leader still proposes, but no follower acknowledges. The outcome is unknown, so the write
    // may show up later.
    let unknown = only(&cluster.nodes[leader]).set("unknown", "maybe").await.unwrap_err();
    println!("a write meanwhile: {unknown}");
    let done = cli(&cluster.nodes[leader], &["recover", "--confirm", &old_id]).await;
    assert_eq!(done.status.code(), Some(0), "{}", said(&done));
    let new_id = String::from_utf8(done.stdout).unwrap().trim().to_owned();
    converges("the survivor ready in the new cluster", SOON, async || {
        let status = cluster.status(leader).await?;
        let id = status.header.as_ref().unwrap().cluster_id.clone();
        if status.ready && id == new_id {
            Ok(())
        } else {
            Err(format!("{id} {:?}", status.not_ready_because))
        }
    })
    .await;
    assert_all_there(&cluster.nodes[leader], 100).await;
    // The others were only stopped. They still form the old cluster under its id, separate from the
    // new one.
    cluster.start_all();
    let other = (leader + 1) % 3;
    eventually("the two others to lead the old cluster", SOON, async || {
        only(&cluster.nodes[other]).set("old", "cluster").await.map_err(|e| e.to_string())
    })
    .await;
    assert_eq!(cluster_id(&cluster, other).await, old_id);
    assert_eq!(only(&cluster.nodes[leader]).get("old").await.unwrap(), None);
    assert_all_there(&cluster.nodes[other], 100).await;
}
