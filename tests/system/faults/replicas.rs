//! A read replica in another region: far away, behind a slow link, and the last survivor.

use std::{collections::BTreeSet, future::pending, process::Output, time::Duration};

use larder::proto::v1 as pb;
use tokio::{
    task::spawn_blocking,
    time::{MissedTickBehavior, interval, timeout},
};

use super::slow_voters::purge;
use crate::harness::{
    Cluster, Node, Options, PATIENCE, Redis, content, converges, eventually, larder,
    machine::{Machine, Syncs},
    network::{Network, Way},
    only, said,
};

const REPLICA: usize = 3;
const FLAG: &str = "--read-replica";
/// One way. The round trip is longer than the interval of heartbeats.
const BETWEEN_REGIONS: Duration = Duration::from_millis(75);

async fn start(args: &[&str]) -> (Cluster, Network, Machine) {
    let args = args.iter().map(|arg| (*arg).to_owned()).collect();
    let mut cluster = Cluster::prepare(&Options { nodes: 4, args });
    let network = Network::between(&mut cluster, 1);
    for voter in 0..REPLICA {
        network.wire(voter, REPLICA).set_latency(BETWEEN_REGIONS);
        network.wire(REPLICA, voter).set_latency(BETWEEN_REGIONS);
    }
    cluster.nodes[REPLICA].args.push(FLAG.into());
    let machine = Machine::below(&mut cluster.nodes[REPLICA]);
    cluster.start_all();
    cluster.wait_ready().await;
    (cluster, network, machine)
}

async fn cli(node: &Node, arguments: &[&str]) -> Output {
    let mut command = larder();
    command.args(["--endpoints", &node.endpoint()]).args(arguments);
    spawn_blocking(move || command.output().unwrap()).await.unwrap()
}

async fn assert_refused(node: &Node, arguments: &[&str], why: &str) {
    let refused = cli(node, arguments).await;
    assert!(!refused.status.success() && said(&refused).contains(why), "{}", said(&refused));
}

async fn assert_no_start(node: &mut Node, why: &str) {
    node.start();
    let exit = node.exit(PATIENCE).await;
    assert!(exit.code.is_some_and(|code| code != 0) && exit.log.contains(why), "{}", exit.log);
}

/// A constant delay does not show in the replication lag.
#[tokio::test(flavor = "multi_thread")]
async fn a_read_replica_is_unready_while_its_reads_time_out() {
    let (cluster, network, _machine) = start(&[]).await;
    let set_latency = |latency| {
        for voter in 0..REPLICA {
            network.wire(voter, REPLICA).set_latency(latency);
            network.wire(REPLICA, voter).set_latency(latency);
        }
    };
    let replica = &cluster.nodes[REPLICA];
    let mut redis = Redis::connect(&replica.socket(3)).await.unwrap();
    set_latency(Duration::from_millis(1500));
    converges("an unready replica", PATIENCE, async || {
        let reply = redis.ask(&["GET", "key"]).await;
        let (code, why) = replica.http("/readyz").await?;
        (code == 503 && why.contains("lags behind"))
            .then_some(())
            .ok_or(format!("{reply:?}, {why}"))
    })
    .await;
    // No client reads at an unready node.
    set_latency(BETWEEN_REGIONS);
    replica.wait_ready(PATIENCE).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_voter_returns_as_a_read_replica_only_once_it_is_retired() {
    let mut cluster = Cluster::prepare(&Options { nodes: 5, args: Vec::new() });
    cluster.start_all();
    let client = cluster.client(0);
    let has = async |count, voters| {
        let members = client.call(pb::MembersRequest {}).await?.members;
        let found = (members.len(), members.iter().filter(|member| member.voter).count());
        (found == (count, voters)).then_some(()).ok_or(format!("{members:?}"))
    };
    converges("five voters", PATIENCE, async || has(5, 5).await).await;
    let node = &mut cluster.nodes[4];
    node.kill();
    node.wipe();
    node.args.push(FLAG.into());
    node.start();
    converges("the refusal", PATIENCE, async || {
        let output = node.output();
        assert!(!output.contains("joined as a learner"), "{output}");
        output.contains("run `larder member retire 4`").then_some(()).ok_or(output)
    })
    .await;
    let retire = pb::RetireMemberRequest { name: "4".into() };
    converges("the retirement", PATIENCE, async || Ok(client.call(retire.clone()).await?)).await;
    node.wait_ready(PATIENCE).await;
    converges("three voters", PATIENCE, async || has(5, 3).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_replica_never_votes_and_recovers_a_lost_region() {
    let (mut cluster, _network, _machine) = start(&[]).await;
    let replica = only(&cluster.nodes[REPLICA]);
    replica.set("key", "value").await.unwrap();
    assert_eq!(replica.get("key").await.unwrap().unwrap(), "value");
    let listed =
        String::from_utf8(cli(&cluster.nodes[0], &["member", "list"]).await.stdout).unwrap();
    assert_eq!(listed.matches("replica").count(), 1, "{listed}");
    let status = String::from_utf8(cli(&cluster.nodes[0], &["status"]).await.stdout).unwrap();
    assert!(!status.contains("learner"), "{status}");
    assert_refused(&cluster.nodes[0], &["member", "promote", "3"], "never votes").await;

    // It does not stop a rolling update.
    cluster.nodes[REPLICA].kill();
    let checked = cli(&cluster.nodes[0], &["check", "--expect-voters", "3"]).await;
    let findings = String::from_utf8_lossy(&checked.stdout);
    assert!(checked.status.success() && findings.contains("node 3 is unreachable"), "{findings}");
    cluster.start_all();
    cluster.wait_ready().await;

    // Two voters and a learner would be three voters again.
    cluster.nodes[2].kill();
    let notes = eventually("the removal of a voter", PATIENCE, async || {
        let retired = cli(&cluster.nodes[0], &["member", "retire", "2"]).await;
        retired.status.success().then(|| said(&retired)).ok_or_else(|| said(&retired))
    })
    .await;
    assert!(notes.contains("survives no failure"), "{notes}");
    cluster.converged().await;
    let members = replica.call(pb::MembersRequest {}).await.unwrap().members;
    assert_eq!(members.iter().filter(|member| member.voter).count(), 1, "{members:?}");
    assert!(members.iter().any(|member| member.read_replica && !member.voter), "{members:?}");

    // A data directory keeps its role.
    cluster.nodes[..2].iter_mut().for_each(Node::kill);
    cluster.nodes[1].args.push(FLAG.into());
    assert_no_start(&mut cluster.nodes[1], "start without --read-replica").await;
    let node = &mut cluster.nodes[REPLICA];
    node.kill();
    node.args.pop();
    assert_no_start(node, "start with --read-replica").await;
    node.args.push(FLAG.into());
    node.start();

    let local =
        pb::ReadOptions { consistency: pb::Consistency::Local.into(), ..Default::default() };
    let found = eventually("a local read without any voter", PATIENCE, async || {
        replica.read("", "key", local, PATIENCE).await.map_err(|error| error.to_string())
    })
    .await;
    assert_eq!(found.value, "value");
    assert_refused(node, &["recover"], "all writes that were acknowledged until 2").await;
    let id = found.header.unwrap().cluster_id;
    let done = cli(node, &["recover", "--confirm", &id]).await;
    assert!(done.status.success(), "{}", said(&done));
    eventually("a write to the recovered node", PATIENCE, async || {
        replica.set("other", "value").await.map_err(|error| error.to_string())
    })
    .await;
    assert_eq!(replica.get("key").await.unwrap().unwrap(), "value");

    // The former voters return in their own region, and are the majority.
    cluster.nodes[1].args.pop();
    cluster.nodes[..2].iter_mut().for_each(|node| {
        node.wipe();
        node.start();
    });
    eventually("three voters", PATIENCE, async || {
        let members = replica.call(pb::MembersRequest {}).await.map_err(|e| e.to_string())?.members;
        let voters = members.iter().filter(|member| member.voter).count();
        (voters == 3).then_some(()).ok_or(format!("{members:?}"))
    })
    .await;
    // Without entries, only heartbeats keep the leader's quorum.
    let _ = timeout(Duration::from_secs(2), pending::<()>()).await;
    converges("a write to the distant leader", PATIENCE, async || {
        replica.set("other", "again").await.map_err(|error| error.to_string())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_replica_that_has_joined_ignores_the_seeds() {
    let mut cluster = Cluster::prepare(&Options::default());
    cluster.nodes[2].args.push(FLAG.into());
    cluster.nodes.iter_mut().for_each(|node| node.args.push("--seeds=0".into()));
    cluster.start_all();
    let node = &mut cluster.nodes[2];
    node.wait_ready(PATIENCE).await;
    node.kill();
    node.args.pop();
    node.start();
    node.wait_ready(PATIENCE).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_start_leaves_a_new_data_directory_usable() {
    let mut cluster = Cluster::prepare(&Options::default());
    cluster.nodes[2].args.push(FLAG.into());
    assert_no_start(&mut cluster.nodes[2], "is a seed").await;
    cluster.nodes[2].args.pop();
    cluster.start_all();
    cluster.wait_ready().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_replica_copies_a_snapshot_over_a_slow_link() {
    let (mut cluster, network, _machine) =
        start(&["--snapshot-log-bytes", "1Mi", "--memory-limit", "256Mi"]).await;
    cluster.nodes[REPLICA].kill();
    cluster.nodes[REPLICA].wipe();
    let leader = cluster.leader().await;
    // The link takes some seconds for the value, and the snapshot compresses its earlier versions.
    let client = only(&cluster.nodes[leader]);
    client.set("key", content(1, 600_000)).await.unwrap();
    eventually("a purged log", PATIENCE, async || {
        client.set("other", vec![0; 500_000]).await.map_err(|error| error.to_string())?;
        let first = cluster.status(leader).await?.first_log_index;
        (first > 0).then_some(()).ok_or("not yet".into())
    })
    .await;
    network.set_incoming(REPLICA, Way::Slow);
    cluster.nodes[REPLICA].start();
    eventually("the snapshot to arrive", PATIENCE, async || {
        let snapshot = cluster.status(REPLICA).await?.snapshot_index;
        (snapshot > 0).then_some(()).ok_or("not yet".into())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_leader_keeps_the_log_that_follows_a_snapshot_in_transfer() {
    let (mut cluster, network, _machine) =
        start(&["--snapshot-log-bytes", "1Mi", "--memory-limit", "256Mi"]).await;
    cluster.nodes[REPLICA].kill();
    let leader = cluster.leader().await;
    let write_through_snapshots = async |cluster: &Cluster, count: usize| {
        let mut seen = BTreeSet::new();
        eventually("snapshots", PATIENCE, async || {
            cluster.client(leader).set("other", vec![0; 500_000]).await?;
            let status = cluster.status(leader).await?;
            seen.insert(status.snapshot_index);
            (seen.len() > count).then_some(status).ok_or("not yet".into())
        })
        .await
    };
    // The slow link takes 20 s for them.
    for number in 0..3 {
        cluster.client(leader).set(number.to_string(), content(number, 900_000)).await.unwrap();
    }
    write_through_snapshots(&cluster, 3).await;
    network.set_incoming(REPLICA, Way::Slow);
    cluster.nodes[REPLICA].start();
    eventually("the transfer", PATIENCE, async || {
        cluster.nodes[REPLICA].writes_snapshot().then_some(()).ok_or("not yet".into())
    })
    .await;
    let sent = cluster.status(leader).await.unwrap().snapshot_index;
    let first = write_through_snapshots(&cluster, 3).await.first_log_index;
    let has = cluster.status(REPLICA).await.unwrap().last_log_index;
    assert!(first <= sent.max(has) + 1, "the log begins at {first}, the snapshot ends at {sent}");

    cluster.nodes[REPLICA].kill();
    converges("a purge without the replica", PATIENCE, async || {
        let now = write_through_snapshots(&cluster, 1).await.first_log_index;
        (now > first).then_some(()).ok_or("not yet".into())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_replica_behind_a_slow_link_becomes_ready_during_writes() {
    let (mut cluster, network, _machine) =
        start(&["--snapshot-log-bytes", "1Mi", "--memory-limit", "256Mi"]).await;
    cluster.nodes[REPLICA].kill();
    let leader = cluster.leader().await;
    let client = cluster.client(leader);
    // The slow link takes 20 s for them. Meanwhile, the writes add more than 1 MiB to the log.
    for number in 0..3 {
        client.set(number.to_string(), content(number, 900_000)).await.unwrap();
    }
    purge(&cluster, leader).await;
    network.set_incoming(REPLICA, Way::Slow);
    cluster.nodes[REPLICA].start();

    // They take half of the link.
    let writes = async {
        let mut ticks = interval(Duration::from_millis(200));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        for number in 0..u64::MAX {
            ticks.tick().await;
            eventually("a write", PATIENCE, async || {
                Ok(client.set("other", content(number, 12_500)).await?)
            })
            .await;
        }
    };
    let replica = &cluster.nodes[REPLICA];
    let reader = only(replica);
    let ready = eventually("a ready replica that serves a read", 3 * PATIENCE, async || {
        replica.ready().await?;
        Ok(reader.get("2").await?)
    });
    tokio::select! {
        () = writes => unreachable!("the writes never end"),
        found = ready => assert!(found == Some(content(2, 900_000)), "a stale read"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_read_replica_does_not_fill_the_disk_of_the_leader() {
    let (cluster, network, machine) =
        start(&["--disk-limit", "64Mi", "--memory-limit", "256Mi"]).await;
    let leader = only(&cluster.nodes[cluster.leader().await]);
    let fill_then_heal = async |from: u64| {
        for number in from..from + 150 {
            // On a busy machine, the snapshot that allows a purge may be late.
            converges("room for a write", PATIENCE, async || {
                leader.set("key", content(number, 500_000)).await.map_err(|e| e.to_string())
            })
            .await;
        }
        network.heal();
        machine.set_syncs(Syncs::Work);
        converges("the replica to catch up", PATIENCE, async || {
            let found =
                only(&cluster.nodes[REPLICA]).get("key").await.map_err(|e| e.to_string())?;
            assert!(found == Some(content(from + 149, 500_000)), "a stale read");
            Ok(())
        })
        .await;
    };
    cluster.converged().await;
    // Its connection stays open, and it acknowledges nothing.
    machine.set_syncs(Syncs::Hang);
    fill_then_heal(0).await;
    network.set_incoming(REPLICA, Way::Slow);
    fill_then_heal(1000).await;
}

/// The replica still replies to heartbeats.
#[tokio::test(flavor = "multi_thread")]
async fn a_read_replica_with_a_hung_disk_can_be_removed() {
    let (cluster, _network, machine) = start(&[]).await;
    machine.set_syncs(Syncs::Hang);
    eventually("the removal of the replica", PATIENCE, async || {
        cluster.client(0).set("key", "value").await?;
        let request = pb::RetireMemberRequest { name: REPLICA.to_string() };
        cluster.client(0).call(request).await.map_err(|error| error.to_string())
    })
    .await;
}
