//! Every node is a proxy for a spread keyspace: what works across slots, and what is refused.

use std::{cell::Cell, collections::BTreeSet, time::Duration};

use larder::{
    proto::v1::{self as pb, batch_operation::Operation, batch_result::Result as One},
    state::{layout, partition},
};
use tokio::time::Instant;

use super::{
    resp::{Redis, Reply},
    support::*,
};
use crate::harness::{Installation, PATIENCE, converges};

/// A key that this one of two shards owns.
fn key_on(shard: u8, name: &str) -> String {
    let mut keys = (0..).map(|n| format!("{name}{n}"));
    keys.find(|key| layout(2)[usize::from(partition(key.as_bytes()))] == shard).unwrap()
}

fn sorted(keys: &Reply) -> Vec<String> {
    let mut keys: Vec<_> = keys.items().iter().map(Reply::to_string).collect();
    keys.sort();
    keys
}

async fn scan(client: &mut Redis, options: &str) -> Vec<String> {
    let (mut cursor, mut found) = (None, Vec::new());
    while cursor.as_deref() != Some("0") {
        let command = format!("SCAN {} {options}", cursor.as_deref().unwrap_or("0"));
        let page = client.reply(&command).await;
        cursor = Some(page.items()[0].to_string());
        found.extend_from_slice(page.items()[1].items());
    }
    sorted(&Reply::List(found))
}

/// The same on one shard as on several, and through each of them.
async fn the_slot_rule_holds(client: &mut Redis) {
    let (a, b) = (key_on(0, "a"), key_on(1, "b"));
    let script = r#"
        FLUSHDB => OK
        MSET A 1 B 2 {A}x 3 => OK
        MGET B A {A}x none => [2 1 3 nil]
        EXISTS A B none => 2
        RENAME A B => -CROSSSLOT the keys "A" and "B" are in different hash slots
        MSETNX A 5 B 5 => -CROSSSLOT
        SINTER A B => -CROSSSLOT
        BLPOP A B 0 => -CROSSSLOT
        WATCH A B => -CROSSSLOT
        SORT A STORE B => -CROSSSLOT
        EVAL "return 1" 2 A B => -CROSSSLOT
        EVAL "redis.call('INCR', KEYS[1]) return redis.pcall('INCR', ARGV[1])" 1 B A => -CROSSSLOT
        EVAL "return redis.call('GET', ARGV[1])" 0 A => -CROSSSLOT the script uses the key "A"
        EVAL "return redis.call('INCR', '{' .. KEYS[1] .. '}y')" 1 B => 1
        EVAL "return #redis.call('KEYS', '{' .. KEYS[1] .. '}*')" 1 B => 1
        EVAL "return redis.call('KEYS', '*')" 1 B => -CROSSSLOT the script looks at all keys
        EVAL "return redis.call('KEYS', '{other}*')" 1 B => -CROSSSLOT the script looks at all keys
        EVAL "return redis.call('SCAN', 0)" 1 B => -CROSSSLOT the script looks at all keys
        EVAL "return redis.call('DBSIZE')" 1 B => -CROSSSLOT the script looks at all keys
        EVAL "return redis.call('RANDOMKEY')" 1 B => -CROSSSLOT the script looks at all keys
        EVAL "return redis.call('KEYS', '*')" 0 => -CROSSSLOT the script looks at all keys
        EVAL "return redis.pcall('DBSIZE')" 0 => -CROSSSLOT the script looks at all keys
        EVAL "return 7" 0 => 7
        RENAME {B}y {B}z => OK
        MULTI => OK
        INCR A => QUEUED
        INCR B => QUEUED
        EXEC => -CROSSSLOT
        MULTI => OK
        DBSIZE => QUEUED
        EXEC => -CROSSSLOT
        WATCH A => OK
        MULTI => OK
        INCR B => QUEUED
        EXEC => -CROSSSLOT
        WATCH B => OK
        MULTI => OK
        INCR B => QUEUED
        APPEND {B}z x => QUEUED
        EXEC => [3 2]
        MGET A B => [1 3]
        DBSIZE => 4
        DEL A B none => 2
        DBSIZE => 2
        FLUSHDB => OK
        RANDOMKEY => nil
        SET B 1 => OK
        RANDOMKEY => B"#;
    let named = |word: &str| match word {
        "A" => a.clone(),
        "B" => b.clone(),
        word => word.to_owned(),
    };
    let mut lines = String::new();
    for piece in script.split_inclusive(|c: char| !c.is_alphanumeric()) {
        let word = piece.trim_end_matches(|c: char| !c.is_alphanumeric());
        lines += &(named(word) + &piece[word.len()..]);
    }
    client.script(&lines).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_shard_has_the_slot_rule_too() {
    let all = Installation::start(&[1]).await;
    let mut client = Redis::connect(&all, 0).await;
    client.script("MSET a 1 b 2 => OK\nDEL a b => 2\nMGET a b => [nil nil]").await;
    let careful =
        |name: &str| pb::SpreadKeyspaceRequest { name: name.into(), ..Default::default() };
    all.create("1", 0).await;
    Redis::at(&all, 0, 1).await.is("SINTER a b", "[]").await;
    assert!(all.at(0).call(careful("1")).await.is_err(), "SINTER would fail from now on");
    all.at(0).call(careful("default")).await.unwrap();
    all.balanced("default").await;
    the_slot_rule_holds(&mut client).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_are_split_by_shard_and_only_those_of_a_dead_shard_fail() {
    let mut all = Installation::start(&[1, 1]).await;
    let txn = pb::TxnRequest {
        then: operations(&[0, 1].map(|on| Operation::Set(set("", key_on(on, "early"), "x")))),
        session: nth(open_session(&all.at(0)).await, 1),
        ..Default::default()
    };
    let first = all.at(0).call(txn.clone()).await.unwrap();
    no_command_fails_while_the_keyspace_is_spread(&all).await;
    for shard in 0..2 {
        let retried = all.at(shard).call(txn.clone()).await.unwrap();
        assert_eq!(retried.results, first.results, "it was applied before the slot rule began");
        let mut client = Redis::connect(&all, shard).await;
        the_slot_rule_holds(&mut client).await;
        surveys_find_each_key_once(&mut client).await;
        large_values_keep_their_order(&mut client).await;
        grpc_has_the_rule(&all, shard).await;
    }
    a_pipeline_is_one_command_for_each_shard(&all).await;

    let (a, b) = (key_on(0, "a"), key_on(1, "b"));
    let request = pb::SpreadKeyspaceRequest { split_multi: Some(true), ..Default::default() };
    all.at(0).call(request).await.unwrap();
    let mut client = Redis::connect(&all, 0).await;
    let multi = format!("MULTI\nSET {a} x\nSET {b} 1\nINCR {a}\nINCR {b}\nGET {a}\nEXEC");
    let replies = client.try_ask(&multi).await.unwrap();
    assert_eq!(replies, "[OK OK -ERR value is not an integer or out of range 2 x]");

    all.shards[1].kill_all();
    converges("a quick refusal", PATIENCE, async || {
        let begun = Instant::now();
        let reply = client.ask(&format!("GET {b}")).await;
        ensure(reply.starts_with("-MASTERDOWN") && begun.elapsed() < A_WHILE, reply)
    })
    .await;
    let replies = client.try_all(&format!("SET {b} 1\nSET {a} 1\nINCR {b}\nINCR {a}")).await;
    let replies: Vec<_> =
        replies.unwrap().iter().map(|one| format!("{:.11}", one.to_string())).collect();
    assert_eq!(replies, ["-MASTERDOWN", "OK", "-MASTERDOWN", "2"]);
    let script = format!(
        "MSET {a} 5 {b} 5 => -OUTCOMEUNKNOWN\nDEL {b} {a} => -OUTCOMEUNKNOWN\nDEL {b} {{{b}}} => \
         -MASTERDOWN\nMGET {a} {b} => -MASTERDOWN\nDBSIZE => -MASTERDOWN\nGET {a} => nil"
    );
    client.script(&script).await;
    let batch = vec![Operation::Get(get("", &b)), Operation::Set(set("", &a, 7))];
    let results = all.at(0).batch(batch, PATIENCE).await.unwrap();
    let results: Vec<_> = results.into_iter().flat_map(|one| one.result).collect();
    assert!(matches!(results[..], [One::Error(_), One::Set(_)]), "{results:?}");
}

fn operations(all: &[Operation]) -> Vec<pb::BatchOperation> {
    all.iter().cloned().map(|one| pb::BatchOperation { operation: Some(one) }).collect()
}

/// Each call takes a while, so a proxy that reads key by key misses the deadline.
#[tokio::test(flavor = "multi_thread")]
async fn many_values_take_few_calls_on_a_small_node() {
    const KEYS: usize = 3000;
    let all = Installation::prepare(&[1, 1], &["--memory-limit", "256MiB"]);
    let all = all.with_network(1).started().await;
    all.spread("default").await;
    let value = |n: usize| format!("{n:8000}");
    let writes: Vec<_> = (0..KEYS).map(|n| Operation::Set(set("", n, value(n)))).collect();
    for writes in writes.chunks(100) {
        all.at(0).batch(writes.to_vec(), PATIENCE).await.unwrap();
    }
    all.calls_to(1).set_latency(Duration::from_millis(100));
    let keys: String = (0..KEYS).map(|n| format!(" {n}")).collect();
    let values = Redis::connect(&all, 0).await.reply(&format!("MGET{keys}")).await;
    assert!(values.items().iter().map(Reply::to_string).eq((0..KEYS).map(value)));

    // Half of them exceed the answer of a batch.
    let reads = (0..1000).map(|n| Operation::Get(get("", n))).collect();
    let results = all.at(0).batch(reads, PATIENCE).await.unwrap();
    let is_read = |(n, one): &(usize, pb::BatchResult)| match one.result.as_ref().unwrap() {
        One::Get(got) => got.value == value(*n),
        One::Error(error) if error.message.contains("in another request") => false,
        other => panic!("{other:?}"),
    };
    assert!((480..530).contains(&results.into_iter().enumerate().filter(is_read).count()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_script_with_many_writes_evicts_in_a_spread_keyspace() {
    let all = Installation::start(&[1, 1]).await;
    cli(all.node(0), &["keyspace", "create", "1", "--max-memory", "2MiB"]).await;
    cli(all.node(0), &["keyspace", "set", "1", "--policy", "allkeys"]).await;
    all.spread("1").await;
    let mut client = Redis::at(&all, 0, 1).await;
    let script = "for n = 1, 2000 do redis.call('SET', KEYS[1] .. n, string.rep('x', 300)) end";
    for round in 0..6 {
        client.is(&format!("EVAL \"{script} return 1\" 1 {{a}}{round}-"), "1").await;
    }
    assert!(client.ask("DBSIZE").await.parse::<u32>().unwrap() < 6000);
}

async fn no_command_fails_while_the_keyspace_is_spread(all: &Installation) {
    let is_spread = Cell::new(false);
    let count = async |shard: u32| {
        let (mut client, mut round) = (Redis::connect(all, shard).await, 0);
        let keys: Vec<_> = (0..40).map(|n| format!("n{shard}-{n}")).collect();
        while !is_spread.get() {
            let (mut lines, mut expected) = (String::new(), Vec::new());
            let mut each = |command: &str, reply: u64| {
                keys.iter().for_each(|key| lines += &command.replace("KEY ", &format!("{key} ")));
                expected.extend(keys.iter().map(|_| reply.to_string()));
            };
            each("INCR KEY \n", round + 1);
            each("GET KEY \n", round + 1);
            each("EVAL \"return redis.call('INCR', KEYS[1])\" 1 KEY \n", round + 2);
            round += 10;
            let pairs: String = keys.iter().map(|key| format!(" {key} {round}")).collect();
            lines += &format!("MSET{pairs}\nEXISTS {}\n", keys.join(" "));
            expected.extend(["OK".to_owned(), keys.len().to_string()]);
            let replies = client.try_all(&lines).await.unwrap();
            assert_eq!(replies.iter().map(Reply::to_string).collect::<Vec<_>>(), expected);
            assert_eq!(client.reply(&format!("KEYS n{shard}-*")).await.items().len(), keys.len());
        }
    };
    let spreading = async {
        all.spread("default").await;
        is_spread.set(true);
    };
    tokio::join!(count(0), count(1), spreading);
}

async fn surveys_find_each_key_once(client: &mut Redis) {
    let names: BTreeSet<_> = (0..600).map(|n| format!("{}{n}", ["x", "y", "{t}"][n % 3])).collect();
    let pairs: String = names.iter().map(|name| format!(" {name} 1")).collect();
    client.script(&format!("FLUSHDB => OK\nMSET{pairs} => OK\nDBSIZE => 600")).await;
    for prefix in ["", "x", "{t}", "none"] {
        let expected: Vec<_> =
            names.iter().filter(|one| one.starts_with(prefix)).cloned().collect();
        assert_eq!(scan(client, &format!("MATCH {prefix}* COUNT 37")).await, expected);
        assert_eq!(sorted(&client.reply(&format!("KEYS {prefix}*")).await), expected);
    }
}

/// The replies do not fit into one group, so each shard defers some reads.
async fn large_values_keep_their_order(client: &mut Redis) {
    let keys: Vec<_> = (0..12).map(|n| key_on(n % 2, &format!("large{n}-"))).collect();
    let (mut lines, mut expected) = (String::new(), Vec::new());
    for (n, key) in keys.iter().enumerate() {
        client.is(&format!("SETRANGE {key} {} x", 900_000 + n), &(900_001 + n).to_string()).await;
        lines += &format!("INCR {{{key}}}\nGET {key}\n");
        expected.extend([1, 900_001 + n]);
    }
    let lengths = |replies: &[Reply]| Vec::from_iter(replies.iter().map(|r| r.to_string().len()));
    assert_eq!(lengths(&client.try_all(&lines).await.unwrap()), expected);
    let values = client.reply(&format!("MGET {}", keys.join(" "))).await;
    assert_eq!(lengths(values.items()), (900_001..900_013).collect::<Vec<_>>());
    let counters: String = keys.iter().map(|key| format!(" {{{key}}}")).collect();
    client.is(&format!("MGET{counters}"), "[1 1 1 1 1 1 1 1 1 1 1 1]").await;
    client.is("FLUSHDB", "OK").await;
}

async fn grpc_has_the_rule(all: &Installation, shard: u32) {
    let (client, a, b) = (all.at(shard), key_on(0, "g"), key_on(1, "g"));
    let writes = || [&a, &b].map(|key| Operation::Set(set("", key, shard)));
    let txn = pb::TxnRequest { then: operations(&writes()), ..Default::default() };
    assert_eq!(client.call(txn).await.unwrap_err().reason, "CROSS_SLOT");
    let session = nth(open_session(&client).await, 1);
    let batch = pb::BatchRequest { operations: operations(&writes()), session, read: None };
    assert_eq!(client.call(batch).await.unwrap_err().reason, "CROSS_SLOT");
    assert_everywhere(all, "", &a, None).await;

    let reads = [&b, &a].map(|key| Operation::Get(get("", key)));
    let results = client.batch([writes(), reads].concat(), PATIENCE).await.unwrap();
    for result in &results[2..] {
        let value = shard.to_string();
        assert!(matches!(&result.result, Some(One::Get(got)) if got.value == value), "{results:?}");
    }
    // Whichever shard has the last operation, the header has the highest revision.
    for (written, read) in [(&a, &b), (&b, &a)] {
        let both = [Operation::Set(set("", written, 1)), Operation::Get(get("", read))];
        let batch = pb::BatchRequest { operations: operations(&both), ..Default::default() };
        let done = client.call(batch).await.unwrap();
        let Some(One::Set(first)) = &done.results[0].result else { panic!("{done:?}") };
        assert!(done.header.unwrap().revision >= first.version);
    }
    let delete = pb::DeletePrefixRequest { prefix: "g".into(), ..Default::default() };
    assert_eq!(client.call(delete).await.unwrap().deleted, 2);
}

async fn a_pipeline_is_one_command_for_each_shard(all: &Installation) {
    let entries = async || {
        let status = async |shard| all.at(shard).status().await.unwrap().applied_index;
        [status(0).await, status(1).await]
    };
    let mut client = Redis::connect(all, 0).await;
    let lines: String = (0..32).map(|n| format!("SET random{n} 1\n")).collect();
    // The shards also have entries of their own now and then.
    converges("one entry on each shard", PATIENCE, async || {
        let before = entries().await;
        client.try_all(&lines).await.unwrap();
        let after = entries().await;
        ensure(after == before.map(|index| index + 1), format!("{before:?}, then {after:?}"))
    })
    .await;
}
