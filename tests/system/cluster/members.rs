//! Members that are lost, wiped, cloned or rolled back, after failures that users reported for
//! other systems. No node returns under another's identity, and no acknowledged write is lost.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    path::{Path, PathBuf},
    process::{Child, Output},
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use larder::proto::v1::{MembersRequest, Role};
use tokio::{
    task::{AbortHandle, spawn_blocking},
    time::Instant,
};

use super::events::events;
use crate::harness::{
    Cluster, Load, Node, Options, Rpc, Workload, converges, copy_dir, eventually, history::Action,
    larder, only, said, signal,
};

/// The most time that any expected event may take.
const SOON: Duration = Duration::from_secs(30);
/// Successful operations before, during and after each fault.
const ENOUGH: u64 = 100;

/// A member as the membership lists it.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Member {
    name: String,
    id: u64,
    voter: bool,
}

/// The membership as this node knows it.
async fn members(cluster: &Cluster, asked: usize) -> Result<Vec<Member>, String> {
    let answer = cluster.client(asked).cluster().members(MembersRequest {}).await;
    let members = answer.map_err(|e| e.to_string())?.into_inner().members;
    Ok(members
        .into_iter()
        .map(|member| {
            let node = member.node.unwrap();
            Member { name: node.name, id: node.id, voter: member.voter }
        })
        .collect())
}

/// The Raft id of this node.
async fn id_of(cluster: &Cluster, ordinal: usize) -> u64 {
    let status = cluster.status(ordinal).await.unwrap();
    status.header.unwrap().node.unwrap().id
}

/// Waits until every running node sees exactly one voter for each name.
async fn all_vote(cluster: &Cluster) -> Vec<Member> {
    let want: BTreeSet<String> =
        cluster.nodes.iter().map(|node| node.ordinal.to_string()).collect();
    let running = cluster.running();
    converges("one voter of each name", SOON * 2, async || {
        let first = members(cluster, running[0]).await?;
        for &ordinal in &running {
            let seen = members(cluster, ordinal).await?;
            let voters = seen.iter().filter(|member| member.voter);
            if seen != first
                || seen.len() != want.len()
                || voters.map(|member| member.name.clone()).collect::<BTreeSet<_>>() != want
            {
                return Err(format!("node {ordinal} sees {seen:?}"));
            }
        }
        Ok(first)
    })
    .await
}

/// Runs `larder` with the endpoints of these nodes.
async fn cli(nodes: &[Node], arguments: &[&str]) -> Output {
    let endpoints: Vec<_> = nodes.iter().map(Node::endpoint).collect();
    let mut command = larder();
    command.args(["--endpoints", &endpoints.join(",")]).args(arguments);
    spawn_blocking(move || command.output().unwrap()).await.unwrap()
}

/// Waits until the node's `/readyz` answers 503 and names the reason.
async fn waits_because(node: &Node, reason: &str) -> String {
    converges(&format!("node {} to wait because {reason:?}", node.ordinal), SOON, async || {
        match node.http("/readyz").await? {
            (503, body) if body.contains(reason) => Ok(body),
            (code, body) => Err(format!("{code} {body}")),
        }
    })
    .await
}

/// Retries a write until it is acknowledged.
async fn set_surely(client: &Rpc, key: &str, value: &str) {
    eventually(&format!("{key} to be acknowledged"), SOON, async || {
        client.set(key.to_owned(), value.to_owned()).await.map_err(|e| e.to_string())
    })
    .await;
}

/// Reads these keys through one node.
async fn assert_there(
    cluster: &Cluster,
    ordinal: usize,
    wanted: impl IntoIterator<Item = (impl Into<Bytes>, impl Into<Bytes>)>,
) {
    let wanted = wanted.into_iter().map(|(key, value)| (key.into(), value.into()));
    let (keys, values): (Vec<Bytes>, Vec<Bytes>) = wanted.unzip();
    let client = only(&cluster.nodes[ordinal]);
    let found = eventually("an answer", SOON, async || client.get_all(keys.clone()).await).await;
    for ((key, value), found) in keys.iter().zip(values).zip(found) {
        assert_eq!(found, Some(value), "{key:?} at node {ordinal}");
    }
}

// A wiped pod returns under its old id: etcd#11410, bitnami/charts#15783.

#[tokio::test(flavor = "multi_thread")]
async fn a_wiped_voter_returns_as_a_new_member_and_no_acknowledged_write_is_lost() {
    let mut cluster = Cluster::start(&Options::default()).await;
    let load = Load::start(&cluster, Workload { seed: 21, ..Workload::default() });
    let leader = cluster.leader().await;
    let mut old_ids = BTreeSet::new();
    // First wipes a follower, then the leader.
    for wiped in [Some((leader + 1) % 3), None] {
        load.more("before", ENOUGH).await;
        let wiped = match wiped {
            Some(ordinal) => ordinal,
            None => cluster.leader().await,
        };
        let old = id_of(&cluster, wiped).await;
        old_ids.insert(old);
        cluster.nodes[wiped].kill();
        cluster.nodes[wiped].wipe();
        let lost = Instant::now();
        cluster.nodes[wiped].start();
        cluster.nodes[wiped].wait_ready(SOON).await;
        let members = all_vote(&cluster).await;
        println!(
            "node {wiped} (id {old}) wiped: another voter {:?} later: {members:?}",
            lost.elapsed()
        );
        assert!(
            members.iter().all(|m| !old_ids.contains(&m.id)),
            "{old_ids:?} are gone: {members:?}"
        );
        load.more("after", ENOUGH).await;
    }
    load.finish(&cluster).await;
    cluster.converged().await;
}

/// The faults of five nodes, once three of them have a write.
#[derive(Debug, Clone, Copy)]
enum Event {
    /// One of the three loses its data and restarts.
    Wipe,
    /// Another one of the three crashes.
    Crash,
    /// The two nodes without the write return.
    Return,
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_of_three_in_five_survive_a_wipe_and_a_crash_in_any_order() {
    use Event::{Crash, Return, Wipe};
    let mut cluster = Cluster::start(&Options { nodes: 5, ..Options::default() }).await;
    all_vote(&cluster).await;
    // Which of the three nodes with the write is wiped and which crashes, as distances from the
    // leader. One of them is the leader, so there is an election. The last value says whether the
    // two other nodes are only paused, so that messages sent to them may still arrive.
    let rounds = [
        ([Wipe, Crash, Return], 1, 0, false),
        ([Wipe, Return, Crash], 1, 0, false),
        ([Crash, Wipe, Return], 0, 1, false),
        ([Crash, Return, Wipe], 1, 0, false),
        ([Return, Wipe, Crash], 0, 1, true),
        ([Return, Crash, Wipe], 2, 0, true),
        ([Wipe, Crash, Return], 0, 1, true),
    ];
    let mut written: Vec<(Bytes, Bytes)> = Vec::new();
    for (round, (events, wiped, crashed, paused)) in rounds.into_iter().enumerate() {
        let leader = cluster.leader().await;
        let ordinal = |distance: usize| (leader + distance) % 5;
        let (wiped, crashed, away) = (ordinal(wiped), ordinal(crashed), [ordinal(3), ordinal(4)]);
        let old = id_of(&cluster, wiped).await;
        let term = cluster.status(leader).await.unwrap().term;
        for &ordinal in &away {
            if paused {
                signal("STOP", cluster.nodes[ordinal].pid())
            } else {
                cluster.nodes[ordinal].kill()
            }
        }
        let client = only(&cluster.nodes[leader]);
        for n in 0..20 {
            let key = Bytes::from(format!("{round}-{n}"));
            let value = Bytes::from(format!("value {n} of round {round}"));
            client.set(key.clone(), value.clone()).await.unwrap();
            written.push((key, value));
        }
        let began = Instant::now();
        for event in events {
            match event {
                Wipe => {
                    cluster.nodes[wiped].kill();
                    cluster.nodes[wiped].wipe();
                    cluster.nodes[wiped].start();
                }
                Crash => cluster.nodes[crashed].kill(),
                Return => {
                    for &ordinal in &away {
                        if paused {
                            signal("CONT", cluster.nodes[ordinal].pid());
                        } else {
                            cluster.nodes[ordinal].start();
                        }
                    }
                }
            }
        }
        // Without the crashed node, only one of the three original copies is left.
        let back = ordinal(3);
        assert_there(&cluster, back, written.clone()).await;
        let now = cluster.status(back).await.unwrap().term;
        assert!(now > term, "an election: term {term} before, {now} after");
        println!(
            "{events:?}, leader {leader}, wiped {wiped}, crashed {crashed}: all read {:?} later",
            began.elapsed()
        );
        cluster.start_all();
        cluster.wait_ready().await;
        let members = all_vote(&cluster).await;
        assert!(members.iter().all(|member| member.id != old), "{old} is gone: {members:?}");
        for ordinal in 0..5 {
            assert_there(&cluster, ordinal, written.clone()).await;
        }
        cluster.converged().await;
    }
}

// Readiness that never catches a moving target: qdrant#6431.

#[tokio::test(flavor = "multi_thread")]
async fn a_returning_node_is_ready_in_bounded_time_under_writes() {
    // The log is purged after snapshots. So a node without data first needs a snapshot, and then
    // the entries written in the meantime.
    let mut cluster = Cluster::start(&Options::with("--snapshot-log-bytes", 1 << 20)).await;
    let workload =
        Workload { seed: 23, reads_percent: 0, keys: 200, clients: 16, ..Workload::default() };
    let load = Load::start(&cluster, workload);
    for wiped in [false, true] {
        load.more("before", 5 * ENOUGH).await;
        let away = (cluster.leader().await + 1) % 3;
        cluster.nodes[away].kill();
        if wiped {
            cluster.nodes[away].wipe();
        }
        load.more("while it is away", 5 * ENOUGH).await;
        let (before, back) = (load.succeeded(), Instant::now());
        cluster.nodes[away].start();
        cluster.nodes[away].wait_ready(SOON).await;
        let meanwhile = load.succeeded() - before;
        println!(
            "away {away}, wiped {wiped}: ready {:?} and {meanwhile} writes later",
            back.elapsed()
        );
        all_vote(&cluster).await;
        // The load writes before and after the restart.
        load.more("after", ENOUGH).await;
    }
    load.finish(&cluster).await;
    cluster.converged().await;
}

// Liveness that kills a recovering node: etcd#14497.

#[tokio::test(flavor = "multi_thread")]
async fn a_waiting_node_is_live_and_says_what_it_waits_for() {
    let mut cluster = Cluster::prepare(&Options { nodes: 4, ..Options::default() });
    let alive = async |node: &Node| {
        let (code, body) = node.http("/livez").await.unwrap();
        assert_eq!(code, 200, "a waiting node is live: {body}");
    };
    // This node waits to found a cluster.
    cluster.nodes[0].start();
    println!("bootstrap: {}", waits_because(&cluster.nodes[0], "no cluster yet").await);
    alive(&cluster.nodes[0]).await;
    // This node waits to join a cluster that does not exist yet.
    cluster.nodes[3].start();
    println!("no door: {}", waits_because(&cluster.nodes[3], "cluster").await);
    alive(&cluster.nodes[3]).await;
    cluster.start_all();
    cluster.wait_ready().await;
    set_surely(&cluster.client(0), "key", "value").await;

    // Without a quorum: one voter, and one node that wants to join.
    for ordinal in [0, 1] {
        cluster.nodes[ordinal].kill();
    }
    cluster.nodes[3].kill();
    cluster.nodes[3].wipe();
    cluster.nodes[3].start();
    println!("no quorum: {}", waits_because(&cluster.nodes[2], "no leader").await);
    println!("no quorum to join: {}", waits_because(&cluster.nodes[3], "joining cluster").await);
    for ordinal in [2, 3] {
        alive(&cluster.nodes[ordinal]).await;
        let refused = only(&cluster.nodes[ordinal]).set("key", "other").await.unwrap_err();
        println!("a write at {ordinal}: {refused}");
    }
    cluster.start_all();
    cluster.wait_ready().await;
    set_surely(&cluster.client(3), "key", "again").await;
}

// Volumes that are cloned or rolled back: kubernetes#64869.

/// Asks all nodes all the time for the leader and its term.
struct Terms {
    leaders: Arc<Mutex<BTreeMap<u64, BTreeSet<String>>>>,
    looking: AbortHandle,
}

impl Terms {
    fn watch(nodes: Vec<(String, Rpc)>) -> Self {
        let leaders = Arc::<Mutex<BTreeMap<u64, BTreeSet<String>>>>::default();
        let seen = leaders.clone();
        let looking = tokio::spawn(async move {
            let mut ticks = tokio::time::interval(Duration::from_millis(20));
            loop {
                ticks.tick().await;
                for (name, client) in &nodes {
                    if let Ok(status) = client.status().await
                        && status.role() == Role::Leader
                    {
                        seen.lock().unwrap().entry(status.term).or_default().insert(name.clone());
                    }
                }
            }
        });
        Self { leaders, looking: looking.abort_handle() }
    }

    /// The last term in which a leader was seen.
    fn last(&self) -> Option<u64> {
        self.leaders.lock().unwrap().keys().last().copied()
    }

    /// Waits for a leader in a later term than `before`.
    async fn later_than(&self, before: Option<u64>) {
        eventually("a leader of a later term", SOON, async || match self.last() {
            now if now > before => Ok(()),
            now => Err(format!("the last term with a leader is {now:?}")),
        })
        .await;
    }

    /// Checks that each term had at most one leader.
    fn judge(self) {
        self.looking.abort();
        let leaders = self.leaders.lock().unwrap();
        println!("leaders by term: {leaders:?}");
        assert!(leaders.values().all(|one| one.len() == 1), "{leaders:?}");
    }
}

/// Starts a second node with the same name on a copy of its data directory. Other nodes dial only
/// the original's address. The returned one-node cluster keeps the copy's address reserved.
fn clone_of(cluster: &Cluster, ordinal: usize) -> (Cluster, Node) {
    let elsewhere = Cluster::prepare(&Options { nodes: 1, ..Options::default() });
    let address = elsewhere.nodes[0].address.clone();
    let peers: Vec<_> = cluster
        .nodes
        .iter()
        .map(|node| {
            let at = if node.ordinal == ordinal { &address } else { &node.address };
            format!("{}={at}:{}", node.ordinal, Node::port(node.ordinal, 1))
        })
        .collect();
    let node = Node::new(ordinal, &address, elsewhere.home(), &peers.join(","), &[]);
    copy_dir(&cluster.nodes[ordinal].data, &node.data);
    (elsewhere, node)
}

/// The node stopped with the named error, and does not start again.
async fn is_superseded(node: &mut Node, names: &[&str]) {
    let exit = node.exit(SOON).await;
    println!("node {}: {}", node.ordinal, exit.log.lines().last().unwrap_or_default());
    assert_eq!(exit.code, Some(1), "{}", exit.log);
    assert!(names.iter().any(|name| exit.log.contains(name)), "{names:?}: {}", exit.log);
    node.start();
    let again = node.exit(SOON).await;
    assert_eq!(again.code, Some(1), "{}", again.log);
    assert!(
        again.log.contains("never copy a data directory or roll it back")
            && again.log.contains("empty directory"),
        "{}",
        again.log
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn of_two_processes_on_copies_of_one_directory_one_stops_for_good() {
    let mut cluster = Cluster::start(&Options::default()).await;
    let load = Load::start(&cluster, Workload { seed: 25, ..Workload::default() });
    load.more("before", ENOUGH).await;
    let leader = cluster.leader().await;
    let ordinal = (leader + 1) % 3;
    cluster.nodes[ordinal].kill();
    let (_elsewhere, mut copy) = clone_of(&cluster, ordinal);
    load.more("that the copy lacks", ENOUGH).await;
    let mut clients: Vec<_> =
        cluster.nodes.iter().map(|node| (node.ordinal.to_string(), only(node))).collect();
    clients.push((format!("the copy of {ordinal}"), only(&copy)));
    let terms = Terms::watch(clients);
    terms.later_than(None).await;

    // Both run at once, with an election while both may vote.
    cluster.nodes[ordinal].start();
    copy.start();
    let before = terms.last();
    cluster.nodes[leader].kill();
    let original_ended = converges("one of the two to end", SOON, async || {
        match (cluster.nodes[ordinal].ended(), copy.ended()) {
            (false, false) => Err("both run".to_owned()),
            (original, _) => Ok(original),
        }
    })
    .await;
    let names = ["CLONED", "STALE_BOOT"];
    if original_ended {
        // The copy lacks these writes, and no node dials it, so it cannot lead. Only the third node
        // is left.
        println!("the original was refused");
        is_superseded(&mut cluster.nodes[ordinal], &names).await;
    } else {
        println!("the copy was refused");
        is_superseded(&mut copy, &names).await;
        terms.later_than(before).await;
    }
    cluster.nodes[leader].start();
    load.more("with one of them refused", ENOUGH).await;

    // As the error message says: with an empty directory the original becomes a new member, once
    // the copy is gone.
    if original_ended {
        copy.kill();
        cluster.nodes[ordinal].wipe();
        cluster.nodes[ordinal].start();
    }
    cluster.wait_ready().await;
    all_vote(&cluster).await;

    // A copy that starts late, while the original serves.
    cluster.nodes[ordinal].kill();
    let (_elsewhere, mut late) = clone_of(&cluster, ordinal);
    cluster.nodes[ordinal].start();
    cluster.nodes[ordinal].wait_ready(SOON).await;
    load.more("before the late copy", ENOUGH).await;
    late.start();
    is_superseded(&mut late, &names).await;
    cluster.nodes[ordinal].wait_ready(SOON).await;

    load.more("after it all", ENOUGH).await;
    load.finish(&cluster).await;
    cluster.converged().await;
    terms.judge();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_volume_that_was_rolled_back_is_refused_and_the_cluster_goes_on() {
    let mut cluster = Cluster::start(&Options::default()).await;
    set_surely(&cluster.client(0), "old", "value").await;
    let ordinal = (cluster.leader().await + 1) % 3;
    let data = cluster.nodes[ordinal].data.clone();
    let mut written = Vec::new();
    for all_restart in [false, true] {
        cluster.nodes[ordinal].kill();
        let backup = cluster.home().join(format!("backup-{all_restart}"));
        copy_dir(&data, &backup);
        // Restarts twice, with writes after each start.
        for n in 0..2 {
            cluster.nodes[ordinal].start();
            cluster.nodes[ordinal].wait_ready(SOON).await;
            let key = format!("key-{all_restart}-{n}");
            set_surely(&only(&cluster.nodes[ordinal]), &key, "value").await;
            written.push((key, "value"));
            cluster.converged().await;
            cluster.nodes[ordinal].kill();
        }
        // If all nodes restart, none has heard from another. The replicated state then knows the
        // last boot of each.
        if all_restart {
            cluster.kill_all();
        }
        cluster.nodes[ordinal].wipe();
        copy_dir(&backup, &data);
        cluster.start_all();
        // A node that knows the last boot finds this one stale. A node that knows only the boot
        // before it takes this one for a clone.
        is_superseded(&mut cluster.nodes[ordinal], &["STALE_BOOT", "CLONED"]).await;
        let key = format!("on-{all_restart}");
        set_surely(&cluster.client((ordinal + 1) % 3), &key, "and on").await;
        written.push((key, "and on"));

        // As the error message says: with an empty directory the node becomes a new member.
        cluster.nodes[ordinal].wipe();
        cluster.start_all();
        cluster.wait_ready().await;
        all_vote(&cluster).await;
        assert_there(&cluster, ordinal, written.clone()).await;
    }
    cluster.converged().await;
}

// What operators do by hand.

#[tokio::test(flavor = "multi_thread")]
async fn only_a_dead_member_can_be_retired_and_it_returns_as_a_new_one() {
    let mut cluster = Cluster::start(&Options::default()).await;
    set_surely(&cluster.client(0), "key", "value").await;
    let gone = (cluster.leader().await + 1) % 3;
    let (name, old) = (gone.to_string(), id_of(&cluster, gone).await);
    let refused = cli(&cluster.nodes, &["member", "retire", &name]).await;
    assert_eq!(refused.status.code(), Some(1), "{}", said(&refused));
    assert!(
        said(&refused).contains(&format!("node {gone} is running; stop it first")),
        "{}",
        said(&refused)
    );
    let nobody = cli(&cluster.nodes, &["member", "retire", "9"]).await;
    assert_eq!(nobody.status.code(), Some(1), "{}", said(&nobody));
    assert!(said(&nobody).contains("the members are 0, 1, 2"), "{}", said(&nobody));
    assert_eq!(all_vote(&cluster).await.len(), 3);

    cluster.nodes[gone].kill();
    // For a moment after its end, the member still counts as answering.
    eventually("the dead member to be retired", SOON, async || {
        let done = cli(&cluster.nodes, &["member", "retire", &name]).await;
        match done.status.code() {
            Some(0) => Ok(()),
            code => Err(format!("{code:?}: {}", said(&done))),
        }
    })
    .await;
    let asked = (gone + 1) % 3;
    let left = members(&cluster, asked).await.unwrap();
    assert!(left.len() == 2 && left.iter().all(|member| member.id != old), "{left:?}");
    set_surely(&cluster.client(asked), "on", "and on").await;

    cluster.nodes[gone].start();
    cluster.nodes[gone].wait_ready(SOON).await;
    let now = all_vote(&cluster).await;
    assert!(now.iter().all(|member| member.id != old), "{old} is gone: {now:?}");
    assert_ne!(id_of(&cluster, gone).await, old);
    assert_there(&cluster, gone, [("key", "value"), ("on", "and on")]).await;
    cluster.converged().await;
}

/// The names of the voters and of the learners, as `larder member list` prints them.
async fn listed(nodes: &[Node]) -> (Vec<String>, Vec<String>) {
    let output = cli(nodes, &["--output", "json", "member", "list"]).await;
    assert_eq!(output.status.code(), Some(0), "{}", said(&output));
    let list: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    let members = list["members"].as_array().unwrap();
    let of = |voter: bool| -> Vec<String> {
        let mut ordinals: Vec<_> = members
            .iter()
            .filter(|member| member["voter"] == voter)
            .map(|member| member["name"].as_str().unwrap().to_owned())
            .collect();
        ordinals.sort();
        ordinals
    };
    (of(true), of(false))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_learner_replaces_a_dead_voter_but_is_not_promoted_past_the_limit() {
    let mut cluster =
        Cluster::start(&Options { nodes: 4, ..Options::with("--max-voters", 3) }).await;
    let of = |ordinals: &[&str]| {
        ordinals.iter().map(|ordinal| (*ordinal).to_owned()).collect::<Vec<_>>()
    };
    assert_eq!(listed(&cluster.nodes).await, (of(&["0", "1", "2"]), of(&["3"])));
    // The command retries until its deadline, which may end an attempt before its reply.
    let why = eventually("a refusal", SOON, async || {
        let refused = cli(&cluster.nodes, &["member", "promote", "3"]).await;
        let why = said(&refused);
        assert!(!refused.status.success(), "{why}");
        if why.contains("outcome of the change is unknown") {
            return Err(why);
        }
        assert_eq!(refused.status.code(), Some(1), "{why}");
        Ok(why)
    })
    .await;
    assert!(why.contains("node 3 is not promoted") && why.contains("raise --max-voters"), "{why}");
    assert_eq!(listed(&cluster.nodes).await, (of(&["0", "1", "2"]), of(&["3"])));

    let dead = (cluster.leader().await + 1) % 3;
    cluster.nodes[dead].kill();
    eventually("the learner to vote", SOON, async || {
        let done = cli(&cluster.nodes, &["member", "promote", "3"]).await;
        match done.status.code() {
            Some(0) => Ok(()),
            code => Err(format!("{code:?}: {}", said(&done))),
        }
    })
    .await;
    let mut voters = of(&["0", "1", "2", "3"]);
    voters.remove(dead);
    assert_eq!(listed(&cluster.nodes).await, (voters.clone(), vec![dead.to_string()]));
    let table = cli(&cluster.nodes, &["member", "list"]).await;
    println!("{}", String::from_utf8_lossy(&table.stdout));

    // The new voter counts: with another voter down, it completes the majority.
    let leader = cluster.leader().await;
    let other = (0..3).find(|ordinal| *ordinal != leader && *ordinal != dead).unwrap();
    cluster.nodes[other].kill();
    set_surely(&only(&cluster.nodes[leader]), "key", "value").await;
    cluster.start_all();
    cluster.wait_ready().await;
    // The dead voter is a learner now.
    assert_eq!(listed(&cluster.nodes).await, (voters, vec![dead.to_string()]));
    cluster.converged().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_memory_limit_is_in_the_status() {
    let cluster =
        Cluster::start(&Options { nodes: 1, ..Options::with("--memory-limit", "1Gi") }).await;
    let output = cli(&cluster.nodes, &["status", "--output", "json"]).await;
    assert_eq!(output.status.code(), Some(0), "{}", said(&output));
    let status: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(status["nodes"][0]["memory_limit_bytes"], 1_u64 << 30, "{status}");
}

// A rolling upgrade that loses writes: bitnami-docker-etcd#10.

#[tokio::test(flavor = "multi_thread")]
async fn a_rolling_restart_with_the_stop_hook_fails_no_write() {
    let mut cluster = Cluster::start(&Options::default()).await;
    let scale = cluster.home().join("scale.toml").display().to_string();
    std::fs::write(&scale, "seeds = \"0,1,2\"\nreplicas = 3\n").unwrap();
    let before = members(&cluster, 0).await.unwrap();
    let load = Load::start(&cluster, Workload { seed: 29, ..Workload::default() });
    // From the highest name down, as a StatefulSet does. One of the three is the leader.
    for ordinal in [2, 1, 0] {
        load.more("before", ENOUGH).await;
        let mut hook = larder();
        hook.args([
            "prestop",
            "--drain",
            "500ms",
            "--name",
            &ordinal.to_string(),
            "--scale-file",
            &scale,
        ]);
        hook.args(["--client-addr", &cluster.nodes[ordinal].endpoint()]);
        let hook = spawn_blocking(move || hook.output().unwrap()).await.unwrap();
        println!("{}", said(&hook).trim());
        assert_eq!(hook.status.code(), Some(0), "{}", said(&hook));
        assert!(
            said(&hook).contains("prestop: restart") && !said(&hook).contains("prestop: failed"),
            "{}",
            said(&hook)
        );
        let status = cluster.status(ordinal).await.unwrap();
        assert_ne!(status.role(), Role::Leader, "node {ordinal} transferred its leadership");
        cluster.nodes[ordinal].terminate();
        let exit = cluster.nodes[ordinal].exit(Duration::from_secs(15)).await;
        assert_eq!(exit.code, Some(0), "said: {}", exit.log);
        load.more("with two", ENOUGH).await;
        cluster.nodes[ordinal].start();
        cluster.nodes[ordinal].wait_ready(SOON).await;
    }
    load.more("after", ENOUGH).await;
    let seen = load.finish(&cluster).await;
    let mut written: Vec<_> = seen
        .ops
        .iter()
        .filter(|op| matches!(op.action, Action::Write(_)))
        .map(|op| op.end)
        .collect();
    written.sort();
    let gap = written.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap();
    println!(
        "{} writes; longest time without one {gap:?}; {} retried",
        written.len(),
        seen.failures.len()
    );
    let worse: Vec<_> =
        seen.failures.iter().filter(|failure| !failure.surely_not_applied).collect();
    assert!(
        worse.is_empty(),
        "{} failures are not simply to be retried: {}",
        worse.len(),
        worse[0]
    );
    // Every leader since the first one took over by a transfer, without an election timeout.
    let events = events(&cluster).await;
    let won: Vec<_> = events.iter().filter(|event| event["kind"] == "leadership_won").collect();
    let transferred = won.iter().filter(|event| event["details"]["reason"] == "transfer").count();
    assert!(won.len() > 1 && transferred == won.len() - 1, "{won:?}");
    assert_eq!(members(&cluster, 0).await.unwrap(), before, "a restart removes no member");
    cluster.converged().await;
}

/// A running preStop hook, and the file with its messages.
struct Hook(Child, PathBuf);

impl Hook {
    fn start(node: &Node, scale: &Path, grace_period_seconds: u32) -> Self {
        let said = scale.with_extension("said");
        let mut hook = larder();
        hook.args(["prestop", "--drain", "0s", "--name", &node.ordinal.to_string()])
            .args(["--client-addr", &node.endpoint()])
            .arg("--scale-file")
            .arg(scale)
            .env("LARDER_GRACE_PERIOD_SECONDS", grace_period_seconds.to_string())
            .stderr(File::create(&said).unwrap());
        Self(hook.spawn().unwrap(), said)
    }

    fn said(&self) -> String {
        std::fs::read_to_string(&self.1).unwrap()
    }

    /// Waits for the end of the hook, and returns its messages.
    async fn end(mut self) -> String {
        let status = eventually("the hook to end", SOON, async || {
            self.0.try_wait().unwrap().ok_or_else(|| self.said())
        })
        .await;
        assert_eq!(status.code(), Some(0), "{}", self.said());
        self.said()
    }
}

// `helm upgrade` stops the highest pod although another one is down.
#[tokio::test(flavor = "multi_thread")]
async fn a_pod_stops_once_the_others_can_do_without_it() {
    let mut cluster = Cluster::start(&Options::default()).await;
    let scale = cluster.folder("hook").join("scale.toml");
    let replicas =
        |count| std::fs::write(&scale, format!("seeds = \"0,1,2\"\nreplicas = {count}\n")).unwrap();
    replicas(3);
    let healthy = Hook::start(&cluster.nodes[2], &scale, 600).end().await;
    assert!(!healthy.contains("stopping although"), "{healthy}");

    cluster.nodes[0].kill();
    let mut hook = Hook::start(&cluster.nodes[2], &scale, 600);
    converges("the hook to wait", SOON, async || match hook.said() {
        said if said.contains("majority without this node: node 0 is unreachable") => Ok(()),
        said => Err(said),
    })
    .await;
    cluster.accepts_write(1).await;
    assert!(hook.0.try_wait().unwrap().is_none(), "{}", hook.said());
    cluster.nodes[0].start();
    let said = hook.end().await;
    cluster.nodes[0].ready().await.unwrap();
    assert!(!said.contains("stopping although"), "{said}");

    // Kubernetes kills the pod in the end, and all pods may stop together.
    cluster.nodes[0].kill();
    let late = Hook::start(&cluster.nodes[2], &scale, 4).end().await;
    assert!(late.contains("stopping although the others need this node: node 0"), "{late}");
    replicas(0);
    let all = Hook::start(&cluster.nodes[2], &scale, 600).end().await;
    assert!(all.contains("scaled to 0") && !all.contains("waiting"), "{all}");
}

// Bad input.

#[tokio::test(flavor = "multi_thread")]
async fn a_second_node_of_a_name_waits_until_the_first_is_gone() {
    let cluster = Cluster::start(&Options::default()).await;
    set_surely(&cluster.client(0), "key", "value").await;
    let ordinal = (cluster.leader().await + 1) % 3;
    let old = id_of(&cluster, ordinal).await;
    let (_elsewhere, mut second) = clone_of(&cluster, ordinal);
    std::fs::remove_dir_all(&second.data).unwrap();
    second.start();
    let body = waits_because(&second, &format!("the name {ordinal} is taken")).await;
    println!("{body}");
    assert!(body.contains("stop one of the two"), "{body}");
    assert_eq!(second.http("/livez").await.unwrap().0, 200);
    cluster.nodes[ordinal].ready().await.unwrap();
    assert_eq!(id_of(&cluster, ordinal).await, old);
    second.kill();
    cluster.converged().await;
}
