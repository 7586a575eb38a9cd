//! What operators do with a spread keyspace: spread, rebalance, gather and drain it.

use std::{cell::Cell, fs};

use larder::{
    proto::v1::{self as pb, batch_operation::Operation},
    state::layout,
};
use serde_json::{Value, json};

use super::{resp::Redis, support::*};
use crate::harness::{
    Cluster, Installation, Node, Options, PATIENCE, Rpc, converges, eventually, larder, said,
    within,
};

const MIB: u64 = 1 << 20;
const COUNTERS: usize = 20;

/// Checks that each shard lists the partitions of the layout. Returns the keys of each shard.
async fn assert_layout(all: &Installation, name: &str, active: u32) -> Vec<u64> {
    let shards = all.list(0).await.unwrap();
    let places = Installation::places(&shards, name);
    assert_eq!(places.len(), active as usize, "{shards:?}");
    for (shard, found) in &places {
        let wanted = (0..=u8::MAX).filter(|one| layout(active)[usize::from(*one)] == *shard as u8);
        assert_eq!(found.partitions, wanted.collect::<Vec<_>>(), "shard {shard}");
        assert_eq!((found.moves_left, &found.moving), (0, &None::<pb::KeyspaceMove>));
    }
    places.iter().map(|(_, found)| found.keys).collect()
}

/// Writes small keys, each with its number as the value.
async fn write_keys(all: &Installation, keyspace: &str, count: usize) {
    let writes: Vec<_> = (0..count).map(|n| Operation::Set(set(keyspace, n, n))).collect();
    for writes in writes.chunks(1000) {
        all.at(0).batch(writes.to_vec(), PATIENCE).await.unwrap();
    }
}

async fn restart(node: &mut Node) {
    node.terminate();
    node.exit(PATIENCE).await;
    node.start();
    node.wait_ready(PATIENCE).await;
}

/// Runs `larder`. The command must succeed. Returns all that it prints.
async fn says(node: &Node, command: &str) -> String {
    let output = cli(node, &command.split(' ').collect::<Vec<_>>()).await;
    text(&output.stdout) + &said(&output)
}

/// Drains all shards into shard 0, which has one node.
async fn drain(all: &mut Installation) {
    all.shards[0].nodes[0].args.extend(["--active-shards", "1"].map(str::to_owned));
    restart(&mut all.shards[0].nodes[0]).await;
}

async fn json_of(node: &Node, command: &str) -> Value {
    let arguments: Vec<_> = command.split(' ').chain(["--output", "json"]).collect();
    serde_json::from_slice(&cli(node, &arguments).await.stdout).unwrap()
}

/// Checks that a command fails, and says why.
fn assert_refused(node: &Node, command: &str, why: &str) {
    let mut larder = larder();
    let output = larder.args(["--endpoints", &node.endpoint()]).args(command.split(' ')).output();
    let output = output.unwrap();
    assert!(
        !output.status.success() && said(&output).contains(why),
        "{command}: {}",
        said(&output)
    );
}

/// Waits until a command prints this text. Returns all that it prints.
async fn comes_to_say(node: &Node, command: &str, text: &str) -> String {
    let mut ticks = pace(250);
    eventually(&format!("larder {command} to say {text}"), 4 * PATIENCE, async || {
        ticks.tick().await;
        let said = says(node, command).await;
        if said.contains(text) { Ok(said) } else { Err(said) }
    })
    .await
}

/// Waits until "default" is spread over so many shards.
async fn rebalanced(all: &Installation, active: u32) {
    comes_to_say(all.node(0), "shards", &format!("spread over {active} shard")).await;
    all.balanced("default").await;
}

/// Increments counters in many partitions until some work ends. No increment fails or is lost.
async fn count_during(client: &Rpc, counters: &mut [i64], work: impl Future) {
    let (has_ended, mut ticks) = (Cell::new(false), pace(20));
    let count = async {
        while !has_ended.get() {
            for (number, counter) in counters.iter_mut().enumerate() {
                ticks.tick().await;
                *counter += 1;
                let found =
                    client.send(within(PATIENCE, increment("", &format!("n{number}"), None))).await;
                assert_eq!(found.unwrap().value, *counter, "counter {number}");
            }
        }
    };
    tokio::join!(count, async {
        work.await;
        has_ended.set(true);
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn default_goes_from_one_shard_to_three_and_back_while_clients_use_it() {
    let new = || Cluster::prepare(&Options { nodes: 1, ..Options::default() });
    let mut all = Installation::of(Vec::new());
    all.shards.push(new());
    all.start_all().await;
    all.at(0).call(pb::SetLimitsRequest { cap_bytes: 64 * MIB, evict: false }).await.unwrap();
    write_keys(&all, "", 3000).await;
    let before = dump(&all.at(0), "").await;
    all.spread("default").await;
    assert_eq!(assert_layout(&all, "default", 1).await, [3000]);

    let mut all = Installation::of(vec![all.shards.remove(0), new(), new()]);
    restart(&mut all.shards[0].nodes[0]).await;
    all.start_all().await;
    let mut counters = [0; COUNTERS];
    count_during(&all.at(1), &mut counters, rebalanced(&all, 3)).await;
    let keys = assert_layout(&all, "default", 3).await;
    let sum: u64 = keys.iter().sum();
    assert!(sum == 3000 + COUNTERS as u64 && keys.iter().all(|keys| *keys > 900), "{keys:?}");
    for shard in all.list(0).await.unwrap() {
        let listed = keyspace(&all.at(shard.number), "default").await;
        assert_eq!((listed.keys, listed.spread, shard.cap_bytes), (sum, true, 64 * MIB));
    }

    drain(&mut all).await;
    count_during(&all.at(2), &mut counters, rebalanced(&all, 1)).await;
    assert_eq!(assert_layout(&all, "default", 1).await, [sum]);
    emptied(&all, 1).await;
    emptied(&all, 2).await;
    let mut after = dump(&all.at(0), "").await;
    after.retain(|entry| entry.key.iter().all(u8::is_ascii_digit));
    assert_same(&after, &before);
    all.converged().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_spreads_a_keyspace_on_the_only_shard() {
    let cluster = Cluster::start(&Options::default()).await;
    let follower = &cluster.nodes[(cluster.leader().await + 1) % 3];
    let said = says(follower, "keyspace spread default").await;
    assert_eq!(said.trim(), "keyspace default is spread over 1 shard");
    let mut redis = Redis::try_at(&follower.socket(3), "0").await.unwrap();
    redis.script("SET {a}1 1 => OK\nRENAME {a}1 {a}2 => OK\nRENAME {a}2 b => -CROSSSLOT").await;
    cluster.converged().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shard_is_drained_once_all_voters_of_shard_0_agree() {
    let mut all = Installation::prepare(&[3, 1], &[]);
    let files = [0, 1, 2].map(|node| all.shards[0].home().join(format!("scale-{node}")));
    let scale = |node: usize, active: u32| {
        fs::write(&files[node], format!("seeds = \"0,1,2\"\nactive_shards = {active}\n")).unwrap();
    };
    for (number, node) in all.shards[0].nodes.iter_mut().enumerate() {
        scale(number, 2);
        node.args.extend(["--scale-file".into(), files[number].display().to_string()]);
    }
    all.start_all().await;
    all.create("jobs", 1).await;
    all.at(0).call(set("jobs", "key", "value")).await.unwrap();

    let leader = all.shards[0].leader().await;
    scale(leader, 1);
    let leader = &all.shards[0].nodes[leader];
    let said = comes_to_say(leader, "shards", "need the same setting `active_shards`").await;
    assert!(!said.contains("draining"), "{said}");
    (0..3).for_each(|node| scale(node, 1));
    all.settled("jobs", 0).await;
    assert_everywhere(&all, "jobs", "key", Some("value")).await;
    comes_to_say(all.node(1), "shards", "drained").await;
    for command in ["keyspace move jobs --shard 1", "keyspace create new --shard 1"] {
        assert_refused(all.node(1), command, "not among the 1 active shards");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_spread_keyspace_has_one_set_of_settings_and_waits_for_memory() {
    let mut all = Installation::start(&[1, 1]).await;
    let (first, second) = (all.node(0), all.node(1));
    says(first, "keyspace create 1 --max-memory 1MiB --policy noeviction --shard 1").await;
    says(first, "keyspace create redis-scripts").await;
    assert_refused(second, "keyspace spread redis-scripts", "every node reads it on shard 0");
    assert_refused(second, "keyspace spread none", "none");

    // The node that counts has nothing of the keyspace, and is not the one that is asked.
    let mut redis = Redis::at(&all, 0, 1).await;
    redis.script("SET a 1 => OK\nRENAME a b => OK\nDEL b => 1").await;
    assert_refused(second, "keyspace spread 1 --split-multi", "repeat the command with --force");
    assert!(!keyspace(&all.at(1), "1").await.spread);
    let spread = json_of(second, "keyspace spread 1 --force --split-multi").await;
    let progress = json!({
        "name": "1", "done": true, "undivided_keys": null, "moves_left": 0, "waiting": "",
        "active_shards": 2, "gathers_at": null, "split_multi": true,
    });
    assert_eq!(spread, json!({ "spread": "1", "progress": progress }));
    assert_eq!(json_of(first, "keyspace spread 1").await, spread, "nothing changes");
    assert!(says(first, "shards").await.contains("over 2 shards (with --split-multi)"));
    assert_refused(first, "keyspace move 1 --cancel", "cannot be cancelled");

    // Each shard adds room.
    fill(&all.at(0), "1", 300).await;
    assert_eq!(assert_layout(&all, "1", 2).await.iter().sum::<u64>(), 300);
    for key in 0..10 {
        assert_everywhere(&all, "1", &format!("none-{key}"), None).await;
    }
    for node in [first, second] {
        let listed = &json_of(node, "keyspace list").await["keyspaces"][0];
        let found = ["keys", "misses", "cap_bytes", "effective_cap_bytes"].map(|it| &listed[it]);
        assert_eq!(found, [300, 20, MIB, 2 * MIB], "{listed}");
    }
    assert_refused(first, "keyspace move 1 --shard 0", "less than a tenth");
    assert_refused(first, "keyspace set 1 --max-memory 100KiB", "would evict");

    drain(&mut all).await;
    let (first, second) = (all.node(0), all.node(1));
    let said = comes_to_say(first, "shards", "would leave less than a tenth").await;
    assert!(said.contains("PARTITIONS") && said.contains("draining"), "{said}");
    converges("the metric of the stalled move", PATIENCE, async || {
        let (_, metrics) = first.http("/metrics").await?;
        assert!(!metrics.contains("partition="), "{metrics}");
        ensure(metrics.contains("larder_keyspace_move_waiting{keyspace=\"1\"} 1"), "it is not 1")
    })
    .await;
    let page: Value = serde_json::from_str(&first.http("/status.json").await.unwrap().1).unwrap();
    let drained = &page["shards"][1];
    assert!(drained["draining"] == true && drained["keyspaces"][0]["moves_left"] != 0, "{drained}");
    assert!(all.list(0).await.unwrap()[0].bytes <= MIB - MIB / 10);

    says(second, "keyspace set 1 --max-memory 1100KiB").await;
    let shards = all.list(1).await.unwrap();
    let caps = Installation::places(&shards, "1").into_iter().map(|(_, found)| found.cap_bytes);
    assert_eq!(caps.collect::<Vec<_>>(), [1100 << 10; 2]);
    assert_eq!(dump(&all.at(1), "1").await.len(), 300);
    says(second, "keyspace drop 1").await;
    emptied(&all, 0).await;
    emptied(&all, 1).await;
    all.converged().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_loss_names_its_partitions_and_a_gathered_keyspace_has_all_commands() {
    let mut all = Installation::start(&[1, 1]).await;
    write_keys(&all, "", 500).await;
    all.spread("default").await;
    let kept = assert_layout(&all, "default", 2).await[0];
    comes_to_say(all.node(0), "events", "keyspace default is spread over 2 shards").await;

    all.shards[1].kill_all();
    all.shards[1].nodes[0].wipe();
    all.start_all().await;
    comes_to_say(all.node(1), "events", "partitions 128-255 of keyspace default begin empty").await;

    let gathered = json_of(all.node(1), "keyspace move default --shard 0").await;
    assert_eq!(gathered, json!({ "moved": "default", "shard": 0 }));
    assert_eq!(assert_layout(&all, "default", 1).await, [kept]);
    let events = comes_to_say(all.node(0), "events", "default has moved to shard 0").await;
    assert_eq!(events.matches("is spread over").count(), 1, "{events}");
    let mut redis = Redis::at(&all, 1, 0).await;
    redis.script("SET a 1 => OK\nRENAME a b => OK").await;

    assert_refused(all.node(0), "keyspace spread default", "--force");
    says(all.node(0), "keyspace spread default --force --no-wait").await;
    redis.is("RENAME b a", "-CROSSSLOT").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_keeps_a_keyspace_gathered_and_passes_one_that_fits_nowhere() {
    let mut all = Installation::start(&[1, 1]).await;
    let first = all.node(0);
    says(first, "limits set --max-memory 64MiB").await;
    says(first, "keyspace create large --max-memory 40MiB --shard 1").await;
    says(first, "keyspace create small --max-memory 1MiB --shard 1").await;
    says(first, "keyspace create other --max-memory 40MiB").await;
    says(first, "keyspace spread default --split-multi").await;
    says(first, "keyspace move default --shard 1").await;

    drain(&mut all).await;
    all.settled("small", 0).await;
    comes_to_say(all.node(0), "shards", "too little free memory for the keyspace large").await;
    comes_to_say(all.node(0), "events", "default has moved to shard 0").await;
    let mut redis = Redis::at(&all, 1, 0).await;
    redis.becomes("MSETNX a 1 b 2", "1").await;

    all.shards[0].nodes[0].set_arg("--active-shards", "2".into());
    restart(&mut all.shards[0].nodes[0]).await;
    converges("two active shards", PATIENCE, async || {
        let progress = json_of(all.node(0), "shards").await["spread"][0].clone();
        assert_eq!(progress["gathers_at"], 0, "{progress}");
        ensure(progress["active_shards"] == 2, progress)
    })
    .await;
    redis.is("RENAME a b", "OK").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_that_does_not_fit_leaves_room_for_clients() {
    let mut all = Installation::start(&[1, 1]).await;
    let first = all.node(0);
    // Keys without a TTL cannot be evicted.
    says(first, "keyspace create 1 --max-memory 1MiB --policy volatile").await;
    says(first, "keyspace spread 1").await;
    fill(&all.at(0), "1", 300).await;
    drain(&mut all).await;
    comes_to_say(all.node(0), "shards", "is at its max memory on shard 0").await;
    assert!(all.list(0).await.unwrap()[0].bytes <= MIB - MIB / 20);
    // This key is in partition 51.
    all.at(1).call(set("1", "b", "x".repeat(20_000))).await.unwrap();
    assert_eq!(dump(&all.at(1), "1").await.len(), 301);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_max_memory_must_fit_on_each_shard_and_four_keyspaces_are_spread() {
    let all = Installation::start(&[1, 1]).await;
    let first = all.node(0);
    says(first, "limits set --max-memory 64MiB").await;
    says(first, "keyspace create large --max-memory 40MiB --shard 1").await;
    for (name, shard) in [("a", 0), ("b", 1), ("c", 0), ("d", 1)] {
        says(first, &format!("keyspace create {name} --max-memory 1MiB --shard {shard}")).await;
        says(first, &format!("keyspace spread {name} --no-wait")).await;
    }
    assert_refused(first, "keyspace spread large", "4");
    all.balanced("a").await;
    assert_refused(first, "keyspace set a --max-memory 30MiB --evict", "available");
    says(first, "keyspace set a --max-memory 10MiB --evict").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_spreads_what_was_spread_and_a_gather_evicts_nothing() {
    let (old, new) = tokio::join!(Installation::start(&[1, 1]), Installation::start(&[1, 1]));
    let backup = old.shards[0].home().join("spread.backup").display().to_string();
    says(old.node(0), "keyspace create 1 --max-memory 1MiB --policy allkeys").await;
    for name in ["default", "1"] {
        old.spread(name).await;
        fill(&old.at(0), name, 300).await;
    }
    assert_refused(old.node(0), "keyspace move 1 --shard 0", "would evict keys");
    let refused = Redis::connect(&old, 0).await.try_ask("MULTI\nSET a 1\nSET b 1\nEXEC").await;
    assert!(refused.unwrap().contains("--split-multi"));
    says(old.node(0), &format!("backup {backup}")).await;

    says(new.node(0), &format!("restore {backup}")).await;
    for name in ["default", "1"] {
        assert_eq!(assert_layout(&new, name, 2).await.iter().sum::<u64>(), 300);
    }
    assert_eq!(keyspace(&new.at(0), "1").await.cap_bytes, MIB);
    says(new.node(0), "keyspace create plain --max-memory 8MiB").await;
    let said = says(new.node(0), &format!("restore {backup} --keyspace 1=plain")).await;
    assert!(said.contains("larder keyspace spread plain"), "{said}");
    assert!(!keyspace(&new.at(0), "plain").await.spread);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_partition_that_cannot_fit_evicts_nothing() {
    let mut all = Installation::start(&[1, 1]).await;
    all.at(0).evict_any_key().await;
    says(all.node(0), "limits set --max-memory 8MiB").await;
    says(all.node(0), "keyspace create large --max-memory 7MiB").await;
    all.spread("default").await;
    fill(&all.at(0), "", 100).await;
    // These keys are in partition 190, on shard 1.
    for key in 0..3 {
        all.at(1).call(set("", format!("{{foo}}{key}"), "x".repeat(500_000))).await.unwrap();
    }
    drain(&mut all).await;
    comes_to_say(all.node(0), "shards", "partition 190 has").await;
    let found = keyspace(&all.at(0), "default").await;
    assert_eq!((found.keys, found.evictions), (103, 0));
}
