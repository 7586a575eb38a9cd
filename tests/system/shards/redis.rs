//! Redis clients use a database of another shard as if it were on their node.
//!
//! Database 1 is on shard 1. Databases 0 and 2 are on shard 0.

use larder::proto::v1 as pb;

use super::{resp::Redis, support::*};
use crate::harness::{PATIENCE, converges};

/// The pairs of a client's shard and a database that lives on another one.
const REMOTE: [(u32, u32); 3] = [(0, 1), (1, 2), (1, 0)];

#[tokio::test(flavor = "multi_thread")]
async fn commands_of_all_families_work_through_another_shard() {
    let all = two_shards().await;
    let commands = "SET key value EX 1000 => OK
        APPEND key s => 6
        GETRANGE key 1 3 => alu
        PERSIST key => 1
        INCR key => -ERR value is not an integer
        LPUSH key a => -WRONGTYPE
        MSET a 1 b 2 => OK
        MGET a missing b => [1 nil 2]
        INCRBYFLOAT a 0.5 => 1.5
        RENAME b c => OK
        SETBIT bits 7 1 => 0
        BITCOUNT bits => 1
        PFADD visitors x y => 1
        PFCOUNT visitors => 2
        HSET hash f 1 g 2 => 2
        HINCRBY hash f 2 => 3
        HGETALL hash => [f 3 g 2]
        RPUSH list 3 1 2 => 3
        SORT list => [1 2 3]
        LMOVE list other LEFT RIGHT => 3
        SADD one a b => 2
        SADD two b c => 2
        SINTER one two => [b]
        SUNIONSTORE both one two => 3
        ZADD sorted 1 a 2 b => 2
        ZRANGE sorted 0 -1 WITHSCORES => [a 1 b 2]
        ZPOPMIN sorted => [a 1]
        XADD stream 1-1 f v => 1-1
        XGROUP CREATE stream group 0 => OK
        XREADGROUP GROUP group me STREAMS stream > => [[stream [[1-1 [f v]]]]]
        XPENDING stream group => [1 1-1 1-1 [[me 1]]]
        XACK stream group 1-1 => 1
        XRANGE stream - + => [[1-1 [f v]]]
        TYPE stream => stream
        KEYS s* => [sorted stream]
        DBSIZE => 13";
    for (shard, database) in REMOTE {
        let mut client = Redis::at(&all, shard, database).await;
        client.script(commands).await;
        Redis::at(&all, 1 - shard, database).await.is("GET key", "values").await;
        client.script("FLUSHDB => OK\nRANDOMKEY => nil").await;
    }
    assert_eq!(keyspace(&all.at(0), "1").await.shard, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn one_connection_changes_between_shards_in_a_pipeline() {
    let all = two_shards().await;
    for shard in 0..2 {
        let mut client = Redis::connect(&all, shard).await;
        let round = |n| format!("SELECT {n}\nINCR n{shard}\nGET n{shard}\n");
        client.send(&[round(1), round(0), round(2)].concat().repeat(30)).await;
        for sum in (1..=30).flat_map(|sum: u32| [sum; 3]) {
            for expected in ["OK", &sum.to_string(), &sum.to_string()] {
                client.gets(expected).await;
            }
        }
        // The name and the protocol belong to the connection.
        client.script("CLIENT SETNAME mine => OK\nSELECT 1 => OK\nSELECT 16 => -ERR").await;
        client.script("HSET hash f v => 1\nCLIENT GETNAME => mine").await;
        client.script("ZADD sorted 1.5 a => 1\nZRANGE sorted 0 0 WITHSCORES => [a 1.5]").await;
        client.ask("HELLO 3").await;
        client.script("ZRANGE sorted 0 0 WITHSCORES => [[a 1.5]]\nDEL sorted => 1").await;
        client.script("RESET => RESET\nEXISTS hash => 0\nSELECT 1 => OK\nDEL hash => 1").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn transactions_see_the_writes_of_other_shards() {
    let all = two_shards().await;
    for (shard, database) in REMOTE {
        let mut client = Redis::at(&all, shard, database).await;
        let mut owner = Redis::at(&all, 1 - shard, database).await;
        let untouched = "WATCH n => OK
            MULTI => OK
            INCR n => QUEUED
            LPUSH n a => QUEUED
            GET n => QUEUED";
        client.script(untouched).await;
        let replies = client.ask("EXEC").await;
        assert!(replies.starts_with("[1 -WRONGTYPE") && replies.ends_with(" 1]"), "{replies}");

        client.script("WATCH n => OK\nMULTI => OK\nINCR n => QUEUED").await;
        owner.is("SET n 10", "OK").await;
        client.script("EXEC => nil\nGET n => 10").await;
        client.script("MULTI => OK\nINCR n => QUEUED\nNONSENSE => -ERR\nEXEC => -EXECABORT").await;
        owner.is("GET n", "10").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn scripts_and_functions_are_known_on_all_shards() {
    let all = two_shards().await;
    for (shard, database) in REMOTE {
        let mut loader = Redis::at(&all, shard, database).await;
        loader.is(r#"EVAL "return redis.call('DECR', KEYS[1]) + 2" 1 evaluated"#, "1").await;
        let sha = loader.ask(r#"SCRIPT LOAD "return redis.call('INCR', KEYS[1])""#).await;
        let library = "#!lua name=counting\n\
            redis.register_function('count', function(k) return redis.call('INCR', k[1]) end)";
        loader.send_words(&["FUNCTION", "LOAD", library]).await;
        loader.gets("counting").await;

        for (through, used) in [(0, 1), (1, 1), (0, 2), (1, 2)] {
            let mut client = Redis::at(&all, through, used).await;
            client.is(&format!("SCRIPT EXISTS {sha}"), "[1]").await;
            client.is(&format!("EVALSHA {sha} 1 n"), "1").await;
            client.script("FCALL count 1 n => 2\nDEL n => 1").await;
        }
        loader.script("FUNCTION DELETE counting => OK\nSCRIPT FLUSH => OK").await;
        // Other nodes may still remember the script, as within one shard.
        loader.is(&format!("SCRIPT EXISTS {sha}"), "[0]").await;
        for through in 0..2 {
            let mut client = Redis::at(&all, through, 1).await;

            client.is("FCALL count 1 n", "-ERR Function not found").await;
        }
    }
    for name in ["redis-scripts", "redis-functions"] {
        assert_eq!(keyspace(&all.at(1), name).await.shard, 0);
        let refused = all.begin_move(name, 1).await.unwrap_err();
        assert_eq!(refused.code, tonic::Code::InvalidArgument, "{refused}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_waits_through_another_shard() {
    let all = two_shards().await;
    let (mut waiting, mut owner) = (Redis::at(&all, 0, 1).await, Redis::at(&all, 1, 1).await);
    waiting.is("BLPOP queue 0.1", "nil").await;
    for (wait, write, reply) in [
        ("BLPOP other queue 0", "RPUSH queue job", "[queue job]"),
        ("BZPOPMIN sorted 0", "ZADD sorted 1 job", "[sorted job 1]"),
        ("XREAD BLOCK 0 STREAMS stream $", "XADD stream 1-1 f v", "[[stream [[1-1 [f v]]]]]"),
    ] {
        waiting.send(wait).await;
        waiting.waits().await;
        owner.ask(write).await;
        waiting.gets(reply).await;
    }

    // A client that has left takes nothing.
    waiting.send("CLIENT SETNAME leaving\nBLPOP queue 0").await;
    waiting.gets("OK").await;
    waiting.waits().await;
    drop(waiting);
    let mut neighbour = Redis::at(&all, 0, 1).await;
    converges("the client to be gone", PATIENCE, async || {
        let list = neighbour.ask("CLIENT LIST").await;
        ensure(!list.contains("name=leaving"), list)
    })
    .await;
    owner.is("RPUSH queue job", "1").await;
    neighbour.is("BLPOP queue 5", "[queue job]").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_reach_the_subscribers_of_all_shards_once() {
    let all = two_shards().await;
    let mut subscribers = Vec::new();
    for (shard, database) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
        let mut subscriber = Redis::at(&all, shard, database).await;
        subscriber.is("SUBSCRIBE news", "[subscribe news 1]").await;
        subscribers.push(subscriber);
    }
    for (shard, database) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
        let mut publisher = Redis::at(&all, shard, database).await;
        publisher.becomes("PUBSUB NUMSUB news", "[news 4]").await;
        publisher.script("PUBLISH news plain => 4\nPUBLISH other unheard => 0").await;
        publisher.script("MULTI => OK\nINCR n => QUEUED\nPUBLISH news queued => QUEUED").await;
        assert!(publisher.ask("EXEC").await.ends_with(" 4]"));
        publisher.is(r#"EVAL "return redis.call('PUBLISH', 'news', 'scripted')" 0"#, "4").await;
        for subscriber in &mut subscribers {
            // Messages that take different ways may overtake each other.
            let mut found = Vec::new();
            for _ in 0..3 {
                found.push(subscriber.next().await.unwrap().items()[2].to_string());
            }
            found.sort();
            assert_eq!(found, ["plain", "queued", "scripted"], "from {shard}, {database}");
        }
    }
    subscribers[3].waits().await;
    subscribers.truncate(2);
    Redis::connect(&all, 0).await.becomes("PUBLISH news fewer", "2").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_of_keys_are_reported_on_all_shards() {
    let all = two_shards().await;
    for (shard, database) in REMOTE {
        let (mut subscriber, channel) =
            (Redis::connect(&all, shard).await, format!("__keyspace@{database}__:key"));
        subscriber.is(&format!("SUBSCRIBE {channel}"), &format!("[subscribe {channel} 1]")).await;
        let mut owner = Redis::at(&all, 1 - shard, database).await;
        owner.script("RPUSH key a => 1\nDEL key => 1\nSET key value PX 100 => OK").await;
        for event in ["rpush", "del", "set", "expire", "expired"] {
            subscriber.gets(&format!("[message {channel} {event}]")).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cached_key_of_another_shard_is_invalidated() {
    let all = two_shards().await;
    for (shard, database) in REMOTE {
        let mut owner = Redis::at(&all, 1 - shard, database).await;
        let mut client = Redis::at(&all, shard, database).await;
        client.ask("HELLO 3").await;
        client.script(&format!("CLIENT TRACKING ON => OK\nGET key-{database} => nil")).await;
        owner.is(&format!("SET key-{database} value"), "OK").await;
        client.gets(&format!("[invalidate [key-{database}]]")).await;

        client
            .script("CLIENT TRACKING OFF => OK\nCLIENT TRACKING ON BCAST PREFIX user: => OK")
            .await;
        owner.is("SET user:1 value", "OK").await;
        client.gets("[invalidate [user:1]]").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_are_moved_and_copied_between_shards() {
    let all = two_shards().await;
    let commands = "SELECT 2 => OK
        SET key value EX 1000 => OK
        RPUSH list a b => 2
        MOVE key 1 => 1
        EXISTS key => 0
        COPY list copy DB 1 => 1
        COPY list copy DB 1 => 0
        SELECT 1 => OK
        GET key => value
        PERSIST key => 1
        RPUSH copy c => 3
        COPY copy list DB 2 REPLACE => 1
        RENAME key list => OK
        MOVE list 2 => 0
        MOVE list 0 => 1
        SELECT 2 => OK
        LRANGE list 0 -1 => [a b c]
        SELECT 0 => OK
        GET list => value
        FLUSHALL => OK";
    for shard in 0..2 {
        Redis::connect(&all, shard).await.script(commands).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn info_flushall_and_the_list_of_clients_concern_all_shards() {
    let all = two_shards().await;
    all.create("no-database", 1).await;
    all.at(0).call(set("no-database", "key", "stays")).await.unwrap();
    let mut clients = [Redis::at(&all, 0, 1).await, Redis::at(&all, 1, 2).await];
    clients[0].is("CLIENT SETNAME first", "OK").await;
    clients[1].is("CLIENT SETNAME second", "OK").await;
    for shard in 0..2 {
        clients[0].script("SET a 1 EX 1000 => OK\nSET b 2 => OK").await;
        clients[1].is("SET a 1", "OK").await;
        let mut asking = Redis::connect(&all, shard).await;
        converges("all databases and clients", PATIENCE, async || {
            let (info, list) = (asking.ask("INFO keyspace").await, asking.ask("CLIENT LIST").await);
            let has_keys = info.contains("db1:keys=2,expires=1") && info.contains("db2:keys=1,");
            let is_once = |name| list.matches(name).count() == 1;
            ensure(has_keys && is_once("name=first") && is_once("name=second"), info + &list)
        })
        .await;
        asking.is("FLUSHALL", "OK").await;
        for client in &mut clients {
            client.is("DBSIZE", "0").await;
        }
    }
    assert_everywhere(&all, "no-database", "key", Some("stays")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_change_in_a_new_database_is_reported() {
    let all = two_shards().await;
    let mut subscriber = Redis::connect(&all, 0).await;
    subscriber.is("PSUBSCRIBE __keyspace@*", "[psubscribe __keyspace@* 1]").await;
    for (database, shard) in [("7", 0), ("8", 1)] {
        let create =
            pb::CreateKeyspaceRequest { name: database.into(), shard, ..Default::default() };
        all.at(0).call(create).await.unwrap();
        all.at(0).call(set(database, "key", "value")).await.unwrap();
        subscriber.gets(&format!("[pmessage __keyspace@* __keyspace@{database}__:key set]")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_that_never_read_stop_nobody_on_either_shard() {
    let (all, value) = (two_shards().await, "v".repeat(1 << 20));
    all.at(1).call(set("1", "large", &value)).await.unwrap();
    let (mut other, mut deaf) = (Redis::at(&all, 0, 1).await, Vec::new());
    for count in 1..=200 {
        let mut client = Redis::at(&all, 0, 1).await;
        client.send(&["GET large"; 20].join("\n")).await;
        deaf.push(client);
        other.is("INCR count", &count.to_string()).await;
    }
    drop(deaf);
    for shard in 0..2 {
        let mut client = Redis::at(&all, shard, 1).await;
        converges("a large reply", PATIENCE, async || {
            ensure(client.ask("GET large").await == value, "another reply")
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn parts_of_a_large_value_and_large_replies_are_the_same_through_another_shard() {
    let all = two_shards().await;
    let (mut near, mut far) = (Redis::at(&all, 1, 1).await, Redis::at(&all, 0, 1).await);
    near.script("SETRANGE big 0 start => 5\nSETRANGE big 999997 end => 1000000").await;
    near.script("RPUSH list a => 1\nSET empty '' => OK").await;
    let fill = "for n = 1, 12 do redis.call('rpush', 'large', ('x'):rep(5e5)) end return 1";
    near.is(&format!("EVAL \"{fill}\" 0"), "1").await;
    for key in ["big", "list", "empty", "missing"] {
        for command in [
            "GETBIT # 1",
            "GETBIT # 7999997",
            "GETBIT # 8000000",
            "GETRANGE # 1 3",
            "GETRANGE # -3 -1",
            "GETRANGE # 999998 2000000",
            "GETRANGE # 3 1",
            "GETRANGE # 2 -999996",
            "BITFIELD_RO # GET u8 4 GET i16 7999980 GET u8 7999999",
            "STRLEN #",
            "EXISTS #",
            "TYPE #",
            "TTL #",
        ] {
            let command = command.replace('#', key);
            assert_eq!(far.ask(&command).await, near.ask(&command).await, "{command}");
        }
    }
    let many = format!("MGET {}", "big ".repeat(20));
    for command in ["LRANGE large 0 -1", "SORT_RO large ALPHA", &many] {
        let reply = far.ask(command).await;
        assert!(reply.len() > 5_000_000 && reply == near.ask(command).await, "{reply:.100}");
    }
}
