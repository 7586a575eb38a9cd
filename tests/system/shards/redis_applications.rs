//! What the test suites of libraries expect of Redis. `tests/compat/redis/test_spread.py` has the
//! cluster port.

use std::collections::HashMap;

use super::resp::Redis;
use crate::harness::Installation;

async fn start() -> (Installation, Redis) {
    let all = Installation::start(&[1]).await;
    let client = Redis::connect(&all, 0).await;
    (all, client)
}

#[tokio::test(flavor = "multi_thread")]
async fn approximate_trimming_keeps_no_more_than_redis() {
    let (_all, mut client) = start().await;
    // Redis 8 has so many entries in a block, and deletes only whole blocks.
    for (bytes, block) in [(1, 100), (25, 100), (1000, 4), (100_000, 1)] {
        let add = format!("XADD s{bytes} MAXLEN ~ 5 * field {}", "x".repeat(bytes));
        for added in 1..=210 {
            client.reply(&add).await;
            let length: usize = client.ask(&format!("XLEN s{bytes}")).await.parse().unwrap();
            let least = added.min(5);
            let of_redis = least + (added - least) % block;
            assert!((least..=of_redis).contains(&length), "{length} of {added} with {bytes} bytes");
        }
    }
    client
        .script(
            "XADD small 1-1 a b => 1-1
             XADD small MAXLEN ~ 1 1-2 a b => 1-2
             XTRIM small MAXLEN ~ 1 => 0
             XTRIM small MAXLEN ~ 0 LIMIT 1 => 0
             XTRIM small MAXLEN ~ 0 => 2
             XTRIM s100000 MAXLEN ~ 1 LIMIT 3 => 3
             XTRIM s100000 MINID ~ 99999999999999 => 2",
        )
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn info_has_what_dashboards_read() {
    let (_all, mut client) = start().await;
    client.script("SETRANGE large 524288 x => 524289").await;
    let used = client.ask("MEMORY USAGE large").await;
    let stats = client.ask("MEMORY STATS").await;
    assert!(stats.contains(&format!("total.allocated {used} keys.count 1 ")), "{stats}");
    client.is("DEL large", "1").await;
    let before: u64 = client.ask("LASTSAVE").await.parse().unwrap();
    let info = client.ask("INFO").await;
    let now: u64 = client.reply("TIME").await.items()[0].to_string().parse().unwrap();
    let info: HashMap<_, _> = info.lines().filter_map(|line| line.split_once(':')).collect();
    assert_eq!([info["used_memory_human"], info["used_memory_peak_human"]], ["0B", "512.10K"]);
    assert_eq!(info["used_memory_peak_perc"], "0.00%");
    assert!((before..=now).contains(&info["rdb_last_save_time"].parse().unwrap()));
    assert!(now - before < 60, "saved at {before}, and it is {now}");
    let bytes = |name| info[name].parse::<u64>().unwrap();
    assert!(bytes("total_system_memory") > bytes("used_memory_rss"));
    assert!(info["mem_fragmentation_ratio"].parse::<f64>().unwrap() >= 1.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn garbage_does_not_count_against_a_script() {
    let (_all, mut client) = start().await;
    let script = |kept: u32| {
        format!(
            "EVAL \"local kept = {{}} for n = 1, {kept} do kept[n] = ('x'):rep(100000) .. n end \
             for n = 1, 150 do local garbage = kept[1] .. n end return #kept\" 0"
        )
    };
    client.is(&script(130), "130").await;
    client.is(&script(170), "-ERR the script needs more than 16 MiB").await;
    let joined = "local t = {} for n = 1, 9600 do t[n] = ('x'):rep(1000) .. n end \
                  local large = table.concat(t, '', 1, 400) \
                  for n = 1, 100 do local garbage = large .. n end return #t";
    client.is(&format!("EVAL \"{joined}\" 0"), "9600").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_packed_collection_is_scanned_in_one_call() {
    let (_all, mut client) = start().await;
    for count in 1..=513 {
        client.is(&format!("SADD set member-{count}"), "1").await;
        client.is(&format!("ZADD sorted 1 member-{count}"), "1").await;
        for (scan, width) in [("SSCAN set 0", 1), ("ZSCAN sorted 0 MATCH *e*e* COUNT 5", 2)] {
            let reply = client.reply(scan).await;
            let [cursor, found] = reply.items() else { panic!("{reply}") };
            let is_whole = cursor.to_string() == "0" && found.items().len() == count * width;
            assert_eq!(is_whole, count <= 512, "{scan} of {count}: {reply}");
        }
        if count == 20 {
            let logged = client.try_all("MULTI\nINCR n\nSSCAN set 0\nEXEC").await.unwrap();
            assert_eq!(logged[3].items()[1].items()[1].items().len(), count);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rare_forms_of_commands_work_as_in_redis() {
    let (_all, mut client) = start().await;
    client
        .script(
            r#"LSET list x v => -ERR no such key
               MSET text 1 t 1 => OK
               LSET text x v => -WRONGTYPE
               LINDEX list x => nil
               LINDEX text x => -WRONGTYPE
               RPUSH list a => 1
               LSET list x v => -ERR value is not an integer
               EVAL "return redis.call('RESTORE-ASKING', 'b', 0, redis.call('DUMP', 't'))" 0 => OK
               GET b => 1
               EVAL "local text = table.concat({{}})" 0 => -ERR user_script:1: invalid value
               EVAL "return redis.call('PUBSUB', 'NUMSUB', 'news')" 0 => [news 0]"#,
        )
        .await;
    client.send_words(&["EVAL", "#!lua flags=\"no-writes\"\nreturn 1", "0"]).await;
    client.gets("1").await;
    let long = format!("#!lua{}\nreturn 1", " flags=".repeat(3000));
    let too_long = "-ERR the shebang line has 21005 bytes and the limit is 16384; begin the code \
                    on a new line";
    client.send_words(&["EVAL", &long, "0"]).await;
    client.gets(too_long).await;
    client.send_words(&["FUNCTION", "LOAD", &long]).await;
    client.gets(too_long).await;
    let code = "#!lua NAME=\"b\"\nredis.register_function{function_name = 'f', \
                callback = function() end, flags = {'allow-stale', 'no-writes', 'allow-oom'}}";
    client.send_words(&["FUNCTION", "LOAD", code]).await;
    client.gets("b").await;
    let listed = client.ask("FUNCTION LIST").await;
    assert!(
        listed.contains("[name f description nil flags [no-writes allow-oom allow-stale]]"),
        "{listed}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_small_sorted_set_and_the_databases_are_listed_in_order() {
    let (_all, mut client) = start().await;
    let commands = "ZADD z 3 a 2 c 2 b -1 d 10 e => 5
        ZSCAN z 0 COUNT 1 => [0 [d -1 b 2 c 2 a 3 e 10]]
        COPY z z DB 10 => 1
        COPY z z DB 2 => 1";
    client.script(commands).await;
    let info = client.ask("INFO keyspace").await;
    assert!(["db0:", "db2:", "db10:"].map(|name| info.find(name).unwrap()).is_sorted(), "{info}");
}
