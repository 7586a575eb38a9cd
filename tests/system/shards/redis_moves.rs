//! Redis clients keep their connections, and what they wait for, while their database moves.

use std::{cell::Cell, collections::BTreeSet};

use futures::future::join_all;

use super::{resp::Redis, support::*};

#[tokio::test(flavor = "multi_thread")]
async fn waiting_clients_get_what_is_written_after_a_move() {
    let all = two_shards().await;
    let mut writer = Redis::at(&all, 0, 1).await;
    writer.is("XGROUP CREATE jobs group $ MKSTREAM", "OK").await;
    writer.is("XADD log 1-1 too early", "1-1").await;
    for (id, target) in [(2, 0), (3, 1)] {
        let mut waiting = Vec::new();
        for wait in [
            "BLPOP queue 0",
            "XREAD BLOCK 0 STREAMS log $",
            "XREADGROUP GROUP group me COUNT 1 BLOCK 0 STREAMS jobs >",
        ] {
            for shard in 0..2 {
                let mut client = Redis::at(&all, shard, 1).await;
                client.send(wait).await;
                waiting.push(client);
            }
        }
        join_all(waiting.iter_mut().map(Redis::waits)).await;
        all.move_to("1", target).await;
        join_all(waiting.iter_mut().map(Redis::waits)).await;

        for write in ["RPUSH queue a b", "XADD log ID-1 f v", "XADD jobs ID-1 f v"] {
            writer.ask(&write.replace("ID", &id.to_string())).await;
        }
        writer.ask(&format!("XADD jobs {id}-2 f v")).await;
        let replies = join_all(waiting.iter_mut().map(Redis::next)).await;
        let mut replies: Vec<_> = replies.into_iter().map(|r| r.unwrap().to_string()).collect();
        replies.chunks_mut(2).for_each(<[_]>::sort);
        let entry = |stream, n| format!("[[{stream} [[{id}-{n} [f v]]]]]");
        let popped = ["[queue a]".to_owned(), "[queue b]".to_owned()];
        let read = [entry("log", 1), entry("log", 1), entry("jobs", 1), entry("jobs", 2)];
        assert_eq!(replies, [&popped[..], &read].concat());
    }
    // The entries that were delivered before the last move are still pending.
    writer.is("XPENDING jobs group", "[4 2-1 3-2 [[me 4]]]").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scan_returns_every_key_across_moves() {
    let all = two_shards().await;
    let names: BTreeSet<_> = (0..5000).map(|n| format!("name-{n}")).collect();
    let mut client = Redis::at(&all, 0, 1).await;
    let pairs: String = names.iter().map(|name| format!(" {name} 1")).collect();
    client.is(&format!("MSET{pairs}"), "OK").await;
    client.is(&format!("SADD set {}", Vec::from_iter(names.clone()).join(" ")), "5000").await;
    let mut owner = 1;
    for command in ["SCAN", "SSCAN set"] {
        let (mut cursor, mut found, mut pages) = ("0".to_owned(), BTreeSet::new(), 0);
        while pages == 0 || cursor != "0" {
            let page = client.reply(&format!("{command} {cursor} MATCH name-* COUNT 200")).await;
            cursor = page.items()[0].to_string();
            found.extend(page.items()[1].items().iter().map(ToString::to_string));
            pages += 1;
            assert!(pages < 100, "{command} does not end");
            if pages <= 3 {
                owner = 1 - owner;
                all.move_to("1", owner).await;
            }
        }
        assert!(pages > 3 && found == names, "{command}: {} names, {pages} pages", found.len());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_that_spans_a_move_misses_no_change() {
    let all = two_shards().await;
    let mut other = Redis::at(&all, 0, 1).await;
    for target in [0, 1] {
        other.is("MSET changed 1 deleted 1 plain 1", "OK").await;
        let mut watching = Vec::new();
        for (shard, key) in [(0, "changed"), (1, "changed"), (0, "deleted"), (1, "deleted")] {
            let mut client = Redis::at(&all, shard, 1).await;
            client.script(&format!("WATCH {key} => OK\nMULTI => OK\nSET wrong 1 => QUEUED")).await;
            watching.push(client);
        }
        let mut plain = Redis::at(&all, 1, 1).await;
        plain.script("MULTI => OK\nINCR plain => QUEUED").await;
        other.is("DEL deleted", "1").await;
        all.move_to("1", target).await;
        other.is("SET changed 2", "OK").await;
        for client in &mut watching {
            client.is("EXEC", "nil").await;
        }
        plain.script("INCR plain => QUEUED\nEXEC => [2 3]\nEXISTS wrong => 0").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_command_fails_or_counts_twice_while_its_database_moves() {
    let all = two_shards().await;
    let has_moved = Cell::new(false);
    let count = async |shard: u32| {
        let (mut client, mut sum) = (Redis::at(&all, shard, 1).await, 0);
        let round = format!(
            "INCR n{shard}\nEVAL \"return redis.call('INCR', KEYS[1])\" 1 n{shard}\n\
             MULTI\nINCR n{shard}\nEXEC\nGET n{shard}\n"
        );
        while !has_moved.get() {
            client.send(&round.repeat(5)).await;
            for _ in 0..5 {
                sum += 3;
                let replies = format!("{} {} OK QUEUED [{sum}] {sum}", sum - 2, sum - 1);
                for expected in replies.split(' ') {
                    client.gets(expected).await;
                }
            }
        }
    };
    let moving = async {
        for shard in [0, 1, 0, 1, 0, 1] {
            all.move_to("1", shard).await;
        }
        has_moved.set(true);
    };
    tokio::join!(count(0), count(1), moving);
}

/// A node that may have missed a change tells the client to drop its cache, or closes the
/// connection. Silence is the only wrong answer.
#[tokio::test(flavor = "multi_thread")]
async fn caches_and_subscribers_learn_of_a_change_after_a_move() {
    let all = two_shards().await;
    let mut writer = Redis::at(&all, 0, 1).await;
    for target in [0, 1] {
        let (key, mut listening) = (format!("key-{target}"), Vec::new());
        let channel = format!("__keyspace@1__:{key}");
        for shard in 0..2 {
            let mut cache = Redis::at(&all, shard, 1).await;
            cache.ask("HELLO 3").await;
            cache.script(&format!("CLIENT TRACKING ON => OK\nGET {key} => nil")).await;
            listening
                .push((cache, vec![format!("[invalidate [{key}]]"), "[invalidate nil]".into()]));
            let mut subscriber = Redis::connect(&all, shard).await;
            subscriber.ask(&format!("SUBSCRIBE {channel}")).await;
            listening.push((subscriber, vec![format!("[message {channel} set]")]));
        }
        all.move_to("1", target).await;
        writer.is(&format!("SET {key} value"), "OK").await;
        for (mut client, allowed) in listening {
            let found = client.next().await.map(|message| message.to_string());
            assert!(found.as_ref().is_none_or(|found| allowed.contains(found)), "{found:?}");
        }
    }
}
