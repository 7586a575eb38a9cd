//! Shards that stop, lose all volumes, or are recovered from one node.

use std::{
    collections::BTreeSet,
    io::{BufRead, BufReader},
    process::Stdio,
};

use larder::proto::v1 as pb;

use super::{resp::Redis, support::*};
use crate::harness::{Installation, PATIENCE, converges, eventually, larder, network::Way, within};

/// The keyspace of each shard.
const NAMES: [&str; 3] = ["on-0", "on-1", "on-2"];

/// Starts three shards, each with a keyspace that has a key. The keyspace of shard 1 has moved
/// there. Returns the version of each key.
async fn three_shards(sizes: [usize; 3]) -> (Installation, Vec<u64>) {
    let (all, mut versions) = (Installation::start(&sizes).await, Vec::new());
    for (name, shard) in NAMES.into_iter().zip([0, 0, 2]) {
        all.create(name, shard).await;
    }
    all.move_to("on-1", 1).await;
    for name in NAMES {
        fill(&all.at(0), name, 100).await;
        versions.push(all.at(0).call(set(name, "key", "before")).await.unwrap().version);
    }
    (all, versions)
}

async fn installation_id(all: &Installation, shard: u32) -> String {
    all.at(shard).status().await.unwrap().header.unwrap().cluster_id
}

/// Checks that a shard with a leader serves nothing, and says so.
async fn assert_holds_back(all: &Installation, shard: u32) {
    all.shards[shard as usize].leader().await;
    let (client, name) = (all.at(shard), NAMES[shard as usize]);
    let read = client.send(within(A_WHILE, get(name, "key")));
    let write = client.send(within(A_WHILE, set(name, "early", "value")));
    let (read, write) = tokio::join!(read, write);
    assert!(read.is_err() && write.is_err(), "{read:?} {write:?}");
    converges("the shard's problem", PATIENCE, async || {
        let shards = all.list(shard).await?;
        let found = shards.iter().find(|found| found.number == shard);
        ensure(found.is_some_and(|found| !found.problem.is_empty()), format!("{shards:?}"))
    })
    .await;
}

/// Waits until all shards serve, and checks that the installation works as a whole.
async fn assert_whole(all: &Installation, id: &str, renewed: u32, versions: &[u64]) {
    for shard in 0..3 {
        eventually("all shards to serve", PATIENCE, async || {
            let shards = all.list(shard).await?;
            let is_well = shards.iter().all(|found| found.answers && found.problem.is_empty());
            ensure(is_well && shards.len() == 3, format!("{shards:?}"))
        })
        .await;
        assert_eq!(installation_id(all, shard).await, id);
        let own = all.at(renewed).status().await.unwrap().shard_cluster_id;
        assert_eq!(all.list(shard).await.unwrap()[renewed as usize].cluster_id, own);
    }
    for (shard, name) in (0..).zip(NAMES) {
        let found = keyspace(&all.at(renewed), name).await;
        assert_eq!((found.shard, found.policy()), (shard, pb::Policy::NoEviction));
        if shard != renewed {
            assert_everywhere(all, name, "key", Some("before")).await;
        }
        let session = nth(open_session(&all.at(renewed)).await, 1);
        let write = pb::SetRequest { session, ..set(name, "key", "after") };
        let version = all.at((shard + 1) % 3).call(write).await.unwrap().version;
        assert!(version > versions[shard as usize], "{name}: {version} after {versions:?}");
    }
    // A new keyspace is not mistaken for an earlier one.
    all.create("new", renewed).await;
    assert_everywhere(all, "new", "key", None).await;
    all.move_to("on-2", renewed).await;
    all.move_to(NAMES[renewed as usize], 2).await;
    for name in NAMES {
        assert_everywhere(all, name, "key", Some("after")).await;
    }
    all.converged().await;
}

async fn loses_all_volumes(lost: u32) {
    let (mut all, versions) = three_shards([1, 1, 1]).await;
    let id = installation_id(&all, 0).await;
    all.shards[2].kill_all();
    let shard = &mut all.shards[lost as usize];
    shard.kill_all();
    shard.nodes[0].wipe();
    shard.start_all();
    // The stopped shard may know of a move that the others do not.
    assert_holds_back(&all, lost).await;

    all.start_all().await;
    let name = NAMES[lost as usize];
    for shard in 0..3 {
        let found = converges("the empty keyspace", PATIENCE, async || {
            Ok(value(&all.at(shard), name, "key").await?)
        });
        assert_eq!(found.await, None);
    }
    let lost_names = if lost == 0 { &["default", name][..] } else { &[name] };
    assert_losses_are_told(&all, lost, lost_names).await;
    assert_whole(&all, &id, lost, &versions).await;
}

/// Checks that the events and the log of a shard name exactly these keyspaces as lost.
pub async fn assert_losses_are_told(all: &Installation, shard: u32, names: &[&str]) {
    converges("the events of the losses", PATIENCE, async || {
        let events = text(&cli(all.node(shard), &["events"]).await.stdout);
        let told = events.lines().filter_map(|line| line.split_once(" begins empty"));
        let told: BTreeSet<_> = told.filter_map(|(line, _)| line.rsplit(' ').next()).collect();
        ensure(told.iter().eq(names), &events)
    })
    .await;
    assert!(all.node(shard).output().contains("a keyspace begins empty"));
}

#[tokio::test(flavor = "multi_thread")]
async fn recover_names_a_keyspace_whose_move_the_survivor_has_missed() {
    let mut all = Installation::start(&[1, 3]).await;
    for (name, shard, keys) in [("came", 0, 20), ("kept", 1, 3)] {
        all.create(name, shard).await;
        fill(&all.at(0), name, keys).await;
    }
    all.shards[1].converged().await;
    let own_id = all.at(1).status().await.unwrap().shard_cluster_id;
    let survivor = (all.shards[1].leader().await + 1) % 3;
    all.shards[1].nodes[survivor].kill();
    all.move_to("came", 1).await;
    all.shards[1].kill_all();
    all.shards[1].nodes[survivor].start();
    converges("the survivor to miss the others", PATIENCE, async || {
        let (_, body) = all.node(1).http("/readyz").await?;
        ensure(body.contains("is unreachable"), body)
    })
    .await;

    let asked =
        larder().args(["--endpoints", &all.node(1).endpoint(), "recover"]).output().unwrap();
    let warned = text(&asked.stderr);
    assert!(warned.contains("keyspace came will begin EMPTY"), "{warned}");
    assert!(!warned.contains("keyspace kept"), "{warned}");
    let done = cli(all.node(1), &["recover", "--confirm", &own_id, "--output", "json"]).await;
    let done: serde_json::Value = serde_json::from_slice(&done.stdout).unwrap();
    assert!(done["keys"] == 3 && done["empty_keyspaces"] == serde_json::json!(["came"]), "{done}");
    converges("the keyspace to be served", PATIENCE, async || {
        Ok(value(&all.at(1), "kept", "key-00000").await?)
    })
    .await;
    assert_losses_are_told(&all, 1, &["came"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shard_that_has_lost_all_volumes_serves_again() {
    loses_all_volumes(1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shard_that_has_lost_all_volumes_keeps_the_max_memory() {
    let (mut all, cap_bytes) = (Installation::start(&[1, 1]).await, 64 << 20);
    all.at(0)
        .send(within(PATIENCE, pb::SetLimitsRequest { cap_bytes, evict: false }))
        .await
        .unwrap();
    for lost in [1, 0] {
        all.shards[lost].kill_all();
        all.shards[lost].nodes[0].wipe();
        all.start_all().await;
        assert_eq!(all.list(lost as u32).await.unwrap()[lost].cap_bytes, cap_bytes, "shard {lost}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_other_shards_keep_their_data_if_shard_0_loses_all_volumes() {
    loses_all_volumes(0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recovered_shard_does_not_serve_a_keyspace_that_has_left_it() {
    let (mut all, versions) = three_shards([1, 3, 1]).await;
    let id = installation_id(&all, 0).await;
    all.create("left", 1).await;
    all.at(1).call(set("left", "key", "stale")).await.unwrap();
    all.shards[1].converged().await;
    let own_id = all.at(1).status().await.unwrap().shard_cluster_id;

    // The survivor misses the move.
    let survivor = (all.shards[1].leader().await + 1) % 3;
    all.shards[1].nodes[survivor].kill();
    all.move_to("left", 2).await;
    all.at(2).call(set("left", "key", "current")).await.unwrap();
    all.shards[1].kill_all();
    all.shards[2].kill_all();
    all.shards[1].nodes[survivor].start();
    converges("the survivor to miss the others", PATIENCE, async || {
        let (_, body) = all.node(1).http("/readyz").await?;
        ensure(body.contains("is unreachable"), body)
    })
    .await;
    let recover = pb::RecoverRequest { cluster_id: own_id.clone() };
    all.at(1).send(within(PATIENCE, recover)).await.unwrap();
    converges("the new cluster", PATIENCE, async || {
        let found = all.at(1).status().await?.shard_cluster_id;
        ensure(!found.is_empty() && found != own_id, found)
    })
    .await;
    assert_holds_back(&all, 1).await;
    let early = all.at(1).send(within(A_WHILE, get("left", "key"))).await;
    assert!(early.is_err(), "{early:?}");

    all.shards[2].start_all();
    for (name, expected) in [("left", "current"), ("on-1", "before")] {
        for shard in [1, 0, 2] {
            let found = converges("the keyspace to be served", PATIENCE, async || {
                Ok(value(&all.at(shard), name, "key").await?)
            });
            assert_eq!(found.await.as_deref(), Some(expected), "through shard {shard}");
        }
    }
    assert_whole(&all, &id, 1, &versions).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_command_line_recovers_a_shard_by_its_own_id() {
    let mut all = Installation::start(&[1, 3]).await;
    all.create("1", 1).await;
    all.at(0).call(set("1", "key", "value")).await.unwrap();
    all.shards[1].converged().await;
    let own_id = all.at(1).status().await.unwrap().shard_cluster_id;
    all.shards[1].nodes[1..].iter_mut().for_each(|node| node.kill());
    converges("the survivor to miss the others", PATIENCE, async || {
        let (_, body) = all.node(1).http("/readyz").await?;
        ensure(body.contains("is unreachable"), body)
    })
    .await;
    cli(all.node(1), &["recover", "--confirm", &own_id]).await;
    let found = converges("the keyspace to be served", PATIENCE, async || {
        Ok(value(&all.at(0), "1", "key").await?)
    });
    assert_eq!(found.await.as_deref(), Some("value"));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_data_of_other_shards_do_not_need_shard_0() {
    let mut all = Installation::start(&[1, 1, 1]).await;
    all.create("1", 1).await;
    let session = open_session(&all.at(2)).await;
    all.at(2).call(increment("1", "n", nth(session, 1))).await.unwrap();
    all.shards[0].kill_all();

    let (client, mut sum) = (all.at(2), 1);
    throughout("ready nodes that serve", 2 * A_WHILE, async || {
        sum += 1;
        assert_eq!(client.call(increment("1", "n", nth(session, sum))).await?.value, sum as i64);
        all.node(1).ready().await
    })
    .await;
    let create = pb::CreateKeyspaceRequest { name: "new".into(), shard: 1, ..Default::default() };
    let (read, opened, created) = tokio::join!(
        client.send(within(A_WHILE, get("", "key"))),
        client.send(within(A_WHILE, pb::OpenSessionRequest::default())),
        client.send(within(A_WHILE, create)),
    );
    assert!(
        read.is_err() && opened.is_err() && created.is_err(),
        "{read:?} {opened:?} {created:?}"
    );

    // A node also restarts without shard 0.
    all.shards[1].kill_all();
    all.shards[1].start_all();
    all.shards[1].wait_ready().await;
    Redis::at(&all, 2, 1).await.becomes("GET n", &sum.to_string()).await;
    let listed = all.list(2).await.unwrap();
    assert!(!listed[0].answers && listed[1].answers, "{listed:?}");

    all.start_all().await;
    converges("shard 0 to serve", PATIENCE, async || Ok(client.call(get("", "key")).await?)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_listed_address_of_a_shard_is_enough_to_find_its_other_nodes() {
    let mut all = Installation::prepare(&[1, 3], &[]);
    let [first, second] = [0, 1].map(|shard| all.shards[shard].nodes[0].endpoint());
    all.nodes_mut().for_each(|node| node.set_arg("--shards", format!("0={first},1={second}")));
    all.start_all().await;
    all.create("1", 1).await;
    all.at(0).call(set("1", "key", "value")).await.unwrap();
    converges("the addresses of all members", PATIENCE, async || {
        let members = all.list(0).await?.remove(1).members;
        let known = members.iter().filter(|member| !member.client_address.is_empty()).count();
        ensure(known == 3, format!("{members:?}"))
    })
    .await;
    all.shards[1].nodes[0].kill();
    Redis::at(&all, 0, 1).await.becomes("GET key", "value").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shard_that_is_being_founded_does_not_answer_for_shard_0() {
    let mut all = Installation::start(&[1, 3]).await;
    all.at(0).call(set("", "key", "value")).await.unwrap();
    all.shards[1].kill_all();
    all.shards[1].nodes.iter_mut().for_each(|node| node.wipe());
    all.shards[1].start_all();
    let first_answer = async |node| {
        let (client, mut ticks) = (all.shards[1].client(node), pace(2));
        loop {
            if let Ok(found) = value(&client, "", "key").await {
                return found;
            }
            ticks.tick().await;
        }
    };
    let answers = futures::future::join_all((0..3).map(first_answer));
    for found in tokio::time::timeout(PATIENCE, answers).await.unwrap() {
        assert_eq!(found.as_deref(), Some("value"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn operators_see_what_is_outdated_while_a_shard_is_down() {
    let mut all = Installation::start(&[1, 1]).await;
    all.create("here", 0).await;
    all.create("there", 1).await;
    all.shards[1].kill_all();
    let node = &all.shards[0].nodes[0];
    let said = text(&cli(node, &["keyspace", "list"]).await.stderr);
    assert!(said.contains("shard 1 is unreachable: its keyspaces and their counts"), "{said}");
    assert!(!said.contains("nodes of shard"), "{said}");
    let request = pb::MoveKeyspaceRequest { name: "here".into(), shard: 1, cancel: false };
    let refused = all.at(0).call(request).await.unwrap_err();
    assert!(refused.text.contains("the move has not begun"), "{refused}");
    let (_, page) = node.http("/status.json").await.unwrap();
    let silent = &serde_json::from_str::<serde_json::Value>(&page).unwrap()["shards"][1];
    assert!(silent["answers"] == false && silent["leader"].is_null(), "{silent}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dump_leaves_out_no_database_of_a_silent_shard_silently() {
    let mut all = two_shards().await;
    all.at(0).call(set("1", "key", "value")).await.unwrap();
    // The restarted node has never heard how many keys the database has.
    all.shards.iter_mut().for_each(|shard| shard.kill_all());
    all.shards[0].start_all();
    all.shards[0].wait_ready().await;
    let warned = text(&cli(all.node(0), &["dump"]).await.stderr);
    assert!(warned.contains("not in this dump: the keyspace 1;"), "{warned}");
    let arguments = ["--timeout", "1s", "dump", "--redis", "--all"];
    let dumped = larder().args(["--endpoints", &all.node(0).endpoint()]).args(arguments).output();
    assert!(dumped.as_ref().is_ok_and(|output| output.status.code() == Some(1)), "{dumped:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dump_leaves_out_no_database_that_its_shard_has_missed() {
    let all = Installation::prepare(&[1, 1], &[]).with_network(1).started().await;
    all.create("1", 1).await;
    all.at(1).call(set("1", "key", "value")).await.unwrap();
    all.answers_of(0).set(Way::Cut);
    let create = pb::CreateKeyspaceRequest { name: "5".into(), ..Default::default() };
    all.at(0).send(within(PATIENCE, create)).await.unwrap();
    all.at(0).call(set("5", "missed", "value")).await.unwrap();
    let noted = text(&cli(all.node(1), &["keyspace", "list"]).await.stderr);
    assert!(noted.contains("new keyspaces may be missing"), "{noted}");
    let warned = text(&cli(all.node(1), &["dump", "--keyspace", "1"]).await.stderr);
    assert!(warned.contains("there may be further keyspaces"), "{warned}");

    let arguments = ["--endpoints", &all.node(1).endpoint(), "dump", "--redis", "--all"];
    let mut dump =
        larder().args(arguments).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    // Its first note follows the list of keyspaces.
    let mut notes = BufReader::new(dump.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert!(notes.next().unwrap().contains("database 1"));
    all.set_wires(Way::Open);
    let (notes, dumped) = (String::from_iter(notes), dump.wait_with_output().unwrap());
    match dumped.status.success() {
        true => assert!(text(&dumped.stdout).contains("missed"), "{notes}"),
        false => assert!(notes.contains("the dump may lack databases"), "{notes}"),
    }
}
