//! What reads many partitions of a spread keyspace, or follows one over time: watches,
//! notifications, scans and backups. None may miss or repeat anything while partitions move, or
//! compare the revisions of two shards.

use std::{cell::Cell, collections::BTreeSet, time::Duration};

use futures::future::join_all;
use larder::{
    backup::{BackupSection, Decoder},
    client::{Client, NearOptions, Options},
    proto::v1::{self as pb, batch_operation::Operation},
    state::partition,
};
use tokio::{
    task::spawn_blocking,
    time::{Instant, timeout},
};
use tonic::Streaming;

use super::{resp::Redis, support::*};
use crate::harness::{
    Failure, Installation, PATIENCE, Rpc, assert_in_time, converges, larder, released, said,
};

/// How many keys [`fill`] writes. Each shard has more than one chunk of them.
const KEYS: usize = 300;
/// How many hash tags the writer uses.
const TAGS: usize = 32;

type Changes = Streaming<pb::WatchResponse>;

/// A hash tag, with its braces, whose partition is on this shard.
async fn tag_on(all: &Installation, shard: u32) -> String {
    let shards = all.list(shard).await.unwrap();
    let places = Installation::places(&shards, "default");
    let owned = &places.iter().find(|(at, _)| *at == shard).unwrap().1.partitions;
    let mut tags = (0..).map(|number| format!("{{{number}}}"));
    tags.find(|tag| owned.contains(&partition(tag.as_bytes()))).unwrap()
}

/// Takes the revision of one shard far beyond those of the others. Each move brings two shards
/// level, and `RaiseRevision` all of them.
async fn run_ahead(all: &Installation, shard: u32) {
    let name = format!("ahead-{shard}");
    if keyspaces(&all.at(0)).await.iter().all(|keyspace| keyspace.name != name) {
        all.create(&name, shard).await;
    }
    let mut highest = 0;
    for other in 0..all.shards.len() as u32 {
        highest = highest.max(all.at(other).status().await.unwrap().header.unwrap().revision);
    }
    while all.at(shard).status().await.unwrap().header.unwrap().revision < highest + 5000 {
        let writes = vec![Operation::Increment(increment(&name, "n", None)); 1024];
        all.at(shard).batch(writes, PATIENCE).await.unwrap();
    }
}

fn of_prefix(prefix: &str) -> pb::WatchRequest {
    let range = pb::WatchRange { prefix: bytes(prefix), ..Default::default() };
    pb::WatchRequest { ranges: vec![range], report_ms: 100, ..Default::default() }
}

async fn next(changes: &mut Changes) -> Result<pb::WatchResponse, Failure> {
    let next = timeout(PATIENCE, changes.message()).await.expect("a watch reports its position");
    Ok(next?.expect("a watch ends only with an error"))
}

/// Starts a watch, and returns it with its first response.
async fn watch(
    client: &Rpc,
    request: pb::WatchRequest,
) -> Result<(Changes, pb::WatchResponse), Failure> {
    let mut changes = client.cache().watch(request).await?.into_inner();
    let first = next(&mut changes).await?;
    Ok((changes, first))
}

/// The key of a tag in a round of the writer.
fn written(tag: usize, round: usize) -> String {
    format!("{{w{tag}}}:{round:05}")
}

/// Checks that a watch of one tag gets the key of each round once.
async fn watch_rounds(start: (Changes, pb::WatchResponse), tag: usize, rounds: &Cell<usize>) {
    let ((mut changes, mut response), mut round) = (start, 0);
    loop {
        for change in response.changes {
            assert_eq!(text(&change.entry.unwrap().key), written(tag, round));
            round += 1;
        }
        if round >= rounds.get() {
            return;
        }
        response = next(&mut changes).await.unwrap();
    }
}

async fn subscribe(all: &Installation, shard: u32) -> Redis {
    let mut subscriber = Redis::connect(all, shard).await;
    subscriber.is("SUBSCRIBE __keyevent@0__:set", "[subscribe __keyevent@0__:set 1]").await;
    subscriber
}

/// Checks that a subscriber gets the key of each tag and round once, in the order of the rounds.
async fn hear_rounds(mut subscriber: Redis, rounds: &Cell<usize>) {
    let mut next = [0; TAGS];
    while next.iter().any(|round| *round < rounds.get()) {
        let message = subscriber.next().await.expect("the subscriber stays connected");
        let key = message.items()[2].to_string();
        let tag: usize = key[2..key.find('}').unwrap()].parse().unwrap();
        assert_eq!(key, written(tag, next[tag]));
        next[tag] += 1;
    }
}

/// The keys of [`fill`] by one scan, or in pages through all shards in turn.
async fn scanned(all: &Installation, request: pb::ScanRequest, mut shard: usize) -> Vec<String> {
    let (mut request, mut keys) = (pb::ScanRequest { prefix: "key-".into(), ..request }, vec![]);
    loop {
        let client = all.at((shard % all.shards.len()) as u32);
        let (entries, last) = client.scan(request.clone(), PATIENCE).await.unwrap();
        assert!(entries.iter().all(|one| request.keys_only || one.value.len() == VALUE_BYTES));
        keys.extend(entries.iter().map(|entry| text(&entry.key)));
        if last.next_page_token.is_empty() {
            return keys;
        }
        assert_eq!(entries.len() as u64, request.limit, "only the last page is short");
        (request.page_token, shard) = (last.next_page_token, shard + 1);
    }
}

/// Scans in each direction, with and without pages.
async fn assert_scans(all: &Installation, shard: usize) {
    let keys = || (0..KEYS).map(|number| format!("key-{number:05}"));
    let whole = pb::ScanRequest::default;
    assert_eq!(scanned(all, whole(), shard).await, Vec::from_iter(keys()));
    let pages = pb::ScanRequest { page: true, limit: 80, keys_only: true, ..whole() };
    assert_eq!(scanned(all, pages.clone(), shard).await, Vec::from_iter(keys()));
    let back = pb::ScanRequest { reverse: true, start_after: "key-00200".into(), ..pages };
    assert_eq!(scanned(all, back, shard).await, Vec::from_iter(keys().take(200).rev()));
    let few = pb::ScanRequest { limit: 7, start: "key-00100".into(), ..whole() };
    assert_eq!(scanned(all, few, shard).await, Vec::from_iter(keys().skip(100).take(7)));
}

/// Checks that a backup has no key of "default" twice, and all those of [`fill`].
async fn assert_backup(client: &Rpc) {
    let request = pb::BackupRequest::default();
    let mut stream = client.cluster().backup(request).await.unwrap().into_inner();
    let (mut decoder, mut keys, mut default) = (Decoder::default(), BTreeSet::new(), None);
    while let Some(response) = stream.message().await.unwrap() {
        decoder.push(&response.data);
    }
    while let Some(part) = decoder.next_part().unwrap() {
        match part {
            BackupSection::Head(head) => {
                assert!(head.keyspaces.iter().all(|one| one.partitions.is_none()), "{head:?}");
                default = head.keyspaces.iter().position(|one| one.name == "default");
            }
            BackupSection::Keys(some) if Some(some.keyspace) == default => {
                for one in some.read().unwrap() {
                    assert!(keys.insert(text(&one.key)), "{:?} comes twice", one.key);
                }
            }
            BackupSection::Keys(_) => {}
        }
    }
    decoder.finish().unwrap();
    assert_eq!(keys.iter().filter(|key| key.starts_with("key-")).count(), KEYS);
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_missed_or_repeated_while_partitions_move() {
    let mut all = Installation::start(&[1, 1, 1]).await;
    fill(&all.at(0), "", KEYS).await;
    run_ahead(&all, 2).await;
    let (mut whole, _) = watch(&all.at(1), of_prefix("other")).await.unwrap();
    let (mut watches, mut waiters) = (Vec::new(), Vec::new());
    for tag in 0..9 {
        let request = pb::WatchRequest { present: tag > 5, ..of_prefix(&format!("{{w{tag}}}")) };
        watches.push((watch(&all.at(tag as u32 % 3), request).await.unwrap(), tag));
        let mut waiter = Redis::connect(&all, tag as u32 % 3).await;
        waiter.send(&format!("BLPOP jobs-{tag} 0")).await;
        waiters.push(waiter);
    }
    let before = watch(&all.at(0), of_prefix("{w0}")).await.unwrap().1.position;
    let subscribers = [subscribe(&all, 0).await, subscribe(&all, 2).await];

    let (has_moved, rounds, begun) = (Cell::new(false), Cell::new(usize::MAX), Instant::now());
    let moving = async {
        all.begin_spread("default").await.unwrap();
        // A debug build is too slow for all moves under load.
        let (most_left, mut ticks) = (if released() { 0 } else { 150 }, pace(250));
        while !has_moved.get() {
            ticks.tick().await;
            let spread = all.at(0).call(pb::ListShardsRequest {}).await.unwrap().spread;
            assert!(begun.elapsed() < 5 * PATIENCE, "the moves do not end: {spread:?}");
            let is_far = |one: &pb::SpreadProgress| (1..=most_left).contains(&one.moves_left);
            has_moved.set(spread.iter().any(|one| one.done || is_far(one)));
        }
    };
    let writing = async {
        let (writer, mut ticks) = (all.at(1), pace(100));
        for round in 0.. {
            ticks.tick().await;
            if has_moved.get() {
                rounds.set(round + 1);
            }
            let sets = (0..TAGS).map(|tag| Operation::Set(set("", written(tag, round), "value")));
            for done in writer.batch(sets.collect(), PATIENCE).await.unwrap() {
                assert!(matches!(done.result, Some(pb::batch_result::Result::Set(_))), "{done:?}");
            }
            if round + 1 == rounds.get() {
                return;
            }
        }
    };
    let reading = async {
        let (mut round, mut ticks) = (0, pace(300));
        while !has_moved.get() {
            ticks.tick().await;
            assert_backup(&all.at(round as u32 % 3)).await;
            if keyspace(&all.at(round as u32 % 3), "default").await.spread {
                assert_scans(&all, round).await;
            }
            round += 1;
        }
    };
    let watching = watches.into_iter().map(|(start, tag)| watch_rounds(start, tag, &rounds));
    let hearing = subscribers.map(|subscriber| hear_rounds(subscriber, &rounds));
    let ending = async {
        loop {
            if let Err(end) = next(&mut whole).await {
                return assert_eq!(end.reason, "CROSS_SLOT", "{end}");
            }
        }
    };
    tokio::join!(moving, writing, reading, join_all(watching), join_all(hearing), ending);
    all.balanced("default").await;

    let mut pusher = Redis::connect(&all, 0).await;
    for (tag, waiter) in waiters.iter_mut().enumerate() {
        pusher.is(&format!("RPUSH jobs-{tag} job"), "1").await;
        waiter.gets(&format!("[jobs-{tag} job]")).await;
    }
    // The source of a move keeps the last changes only for a while.
    let resumed = watch(&all.at(1), pb::WatchRequest { after: before, ..of_prefix("{w0}") }).await;
    match resumed {
        Ok(start) => watch_rounds(start, 0, &rounds).await,
        Err(end) => assert_eq!(end.reason, "COMPACTED", "{end}"),
    }

    watches_need_one_slot(&all).await;
    blocked_clients_are_woken(&all).await;
    caches_follow_each_shard(&all).await;
    let backup = tools_cover_all_shards(&all).await;
    a_dead_shard_delays_no_other(&mut all).await;
    a_restore_evicts_on_no_shard(&all, &backup).await;
    all.converged().await;
}

async fn watches_need_one_slot(all: &Installation) {
    let tag = tag_on(all, 1).await;
    let range = |keyspace: &str, key: &str| {
        let (keyspace, key) = (keyspace.into(), bytes(key));
        pb::WatchRange { keyspace, key, ..Default::default() }
    };
    let of_keys = |ranges| pb::WatchRequest { ranges, ..Default::default() };
    for shard in 0..3 {
        for request in [
            of_prefix(""),
            of_prefix("{open"),
            pb::WatchRequest { present: true, ..of_prefix("key-") },
            of_keys(vec![range("", "a"), range("", "b")]),
            of_keys(vec![range("ahead-2", "a"), range("", "a")]),
        ] {
            let refused = watch(&all.at(shard), request.clone()).await.unwrap_err();
            assert_eq!(refused.reason, "CROSS_SLOT", "{request:?} at shard {shard}: {refused}");
        }
        let key = format!("{tag}watched-{shard}");
        all.at(0).call(set("", &key, "old")).await.unwrap();
        let one = pb::WatchRequest { present: true, ..of_keys(vec![range("", &key)]) };
        let (_, first) = watch(&all.at(shard), one).await.unwrap();
        assert_eq!(first.changes[0].entry.as_ref().unwrap().value, "old");
        let both = of_keys(vec![range("", &key), range("", &tag)]);
        let (mut changes, _) = watch(&all.at(shard), both).await.unwrap();
        all.at(0).call(set("", &key, "new")).await.unwrap();
        while next(&mut changes).await.unwrap().changes.is_empty() {}
    }
}

/// A blocked client also looks once a second, so only the time shows that it was woken.
async fn blocked_clients_are_woken(all: &Installation) {
    const JOBS: u32 = 12;
    let (mut waiter, mut pusher) = (Redis::connect(all, 0).await, Redis::connect(all, 0).await);
    let tags = [tag_on(all, 0).await, tag_on(all, 1).await, tag_on(all, 2).await];
    let begun = Instant::now();
    for job in 0..JOBS {
        let tag = &tags[job as usize % 3];
        let (wait, add, reply) = match job % 2 {
            0 => (format!("BLPOP {tag}a {tag}b 0"), format!("RPUSH {tag}b job"), "job"),
            _ => (format!("XREAD BLOCK 0 STREAMS {tag}s $"), format!("XADD {tag}s * f v"), "[f v]"),
        };
        waiter.send(&wait).await;
        converges("a blocked client", PATIENCE, async || {
            let info = pusher.ask("INFO clients").await;
            ensure(info.contains("blocked_clients:1"), info)
        })
        .await;
        pusher.ask(&add).await;
        let found = waiter.next().await.unwrap().to_string();
        assert!(found.contains(reply), "{wait}: {found}");
    }
    assert_in_time("waking clients", begun.elapsed(), JOBS * Duration::from_millis(600));

    let (name, client) = (format!("{}lock", tags[2]), all.at(1));
    let token = client.call(lock("", &name, 0)).await.unwrap().token;
    let mut waiting = std::pin::pin!(client.call(lock("", &name, HOUR_MS)));
    assert_waits(&mut waiting).await;
    client.call(unlock("", &name, token)).await.unwrap();
    assert!(waiting.await.unwrap().token > token);
}

async fn caches_follow_each_shard(all: &Installation) {
    let tags = [tag_on(all, 0).await, tag_on(all, 1).await, tag_on(all, 2).await];
    let client =
        Client::new(vec![all.node(0).endpoint().parse().unwrap()], Options::default()).unwrap();
    assert!(client.near_cache(NearOptions::default()).await.unwrap_err().is_cross_slot());
    let (mut cache, mut writer) = (Redis::connect(all, 0).await, Redis::connect(all, 0).await);
    // A write that is just older than a read could still cause an invalidation.
    for tag in &tags {
        writer.is(&format!("SET {tag}low first"), "OK").await;
    }
    cache.ask("HELLO 3").await;
    cache.is("CLIENT TRACKING ON", "OK").await;
    for (ahead, behind) in [(2, 1), (0, 2)] {
        run_ahead(all, ahead).await;
        let high = format!("{}high", tags[ahead as usize]);
        let low = format!("{}low", tags[behind as usize]);
        // One pipeline writes on both shards. The next change of `low` has a far lower revision
        // than the other shard had then.
        let mut owner = Redis::connect(all, behind).await;
        cache.caches(&low, "first").await;
        writer.send(&format!("SET {high} value\nDEL {low}")).await;
        writer.gets("OK").await;
        writer.gets("1").await;
        cache.gets(&format!("[invalidate [{low}]]")).await;
        cache.caches(&low, "nil").await;
        owner.is(&format!("SET {low} second"), "OK").await;
        cache.gets(&format!("[invalidate [{low}]]")).await;

        let prefix = bytes(&tags[behind as usize]);
        let near = client.near_cache(NearOptions { prefix, ..Default::default() }).await.unwrap();
        for value in ["second", "third"] {
            owner.is(&format!("SET {low} {value}"), "OK").await;
            converges("a hit with the new value", PATIENCE, async || {
                let hits = near.stats().hits;
                let found = near.get(low.clone()).await.unwrap().unwrap().value;
                ensure(found == value && near.stats().hits > hits, text(&found))
            })
            .await;
        }
    }
}

/// The entries of a keyspace without their versions, which a restore does not keep.
async fn contents(client: &Rpc) -> Vec<pb::Entry> {
    dump(client, "").await.into_iter().map(|entry| pb::Entry { version: 0, ..entry }).collect()
}

/// Returns the path of a backup.
async fn tools_cover_all_shards(all: &Installation) -> String {
    let mut redis = Redis::connect(all, 0).await;
    redis.is("FLUSHDB", "OK").await;
    fill(&all.at(0), "", KEYS).await;
    // It needs several requests, and several parts of a scan.
    for part in 0..3 {
        let elements = part * 12_000..(part + 1) * 12_000;
        all.at(0).call(add("", "large", pb::ElementsType::List, elements)).await.unwrap();
    }
    redis.is("SET expiring value EX 3600", "OK").await;
    let expected = contents(&all.at(0)).await;
    assert_eq!(expected.len(), KEYS + 2);
    // A collection fails a scan without `elements` only if the scan gets there.
    let first = |limit| pb::ScanRequest { limit, ..Default::default() };
    all.at(1).scan(first(KEYS as u64 + 1), PATIENCE).await.unwrap();
    let refused = all.at(1).scan(first(KEYS as u64 + 2), PATIENCE).await.unwrap_err();
    assert!(refused.text.contains("\"large\""), "{refused}");

    let [backup, lines] = ["spread.backup", "spread.jsonl"]
        .map(|name| all.shards[0].home().join(name).to_str().unwrap().to_owned());
    cli(all.node(1), &["backup", &backup]).await;
    std::fs::write(&lines, cli(all.node(2), &["dump"]).await.stdout).unwrap();
    for command in [["restore", &backup], ["load", &lines]] {
        redis.is("FLUSHDB", "OK").await;
        cli(all.node(1), &command).await;
        assert_same(&contents(&all.at(2)).await, &expected);
    }
    redis.is("FLUSHDB", "OK").await;
    backup
}

/// Shard 0 has too little memory left for its keys, though all shards together have enough.
async fn a_restore_evicts_on_no_shard(all: &Installation, backup: &str) {
    all.at(0).evict_any_key().await;
    cli(all.node(0), &["limits", "set", "--max-memory", "5MiB"]).await;
    let cap_bytes = (5 << 20) - 320 * 1024;
    let large = pb::CreateKeyspaceRequest { name: "large".into(), cap_bytes, ..Default::default() };
    all.at(0).call(large).await.unwrap();
    let mut restore = larder();
    restore.args(["--endpoints", &all.node(1).endpoint(), "restore", backup]);
    let refused = spawn_blocking(move || restore.output().unwrap()).await.unwrap();
    assert!(said(&refused).contains("would evict"), "{}", said(&refused));
    assert_eq!(keyspace(&all.at(0), "default").await.evictions, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn one_shard_has_the_same_rules() {
    let single = Installation::start(&[1]).await;
    fill(&single.at(0), "", KEYS).await;
    let mut subscriber = subscribe(&single, 0).await;
    watch(&single.at(0), of_prefix("")).await.unwrap();
    let gently = pb::SpreadKeyspaceRequest::default();
    let refused = single.at(0).call(gently).await.expect_err("a watch would end");
    assert!(refused.text.contains("--force"), "{refused}");
    single.spread("default").await;
    single.at(0).call(set("", "expiring", "other")).await.unwrap();
    subscriber.gets("[message __keyevent@0__:set expiring]").await;
    let refused = watch(&single.at(0), of_prefix("")).await.unwrap_err();
    assert_eq!(refused.reason, "CROSS_SLOT", "{refused}");
    assert_scans(&single, 0).await;
    // Pages need no read point, so writes between them do no harm.
    let mut redis = Redis::connect(&single, 0).await;
    redis.is("MSET {t}a 1 {t}b 2", "OK").await;
    let page = pb::ScanRequest { prefix: "{t}".into(), page: true, limit: 1, ..Default::default() };
    let page_token = single.at(0).scan(page.clone(), PATIENCE).await.unwrap().1.next_page_token;
    redis.is("SET {t}b 3", "OK").await;
    let second = single.at(0).scan(pb::ScanRequest { page_token, ..page }, PATIENCE).await;
    assert_eq!(second.unwrap().0[0].value, "3");
    assert_backup(&single.at(0)).await;
}

async fn a_dead_shard_delays_no_other(all: &mut Installation) {
    let [alive, dead] = [tag_on(all, 0).await, tag_on(all, 2).await];
    // The subscriber will begin at the last report of the dead shard. This listing renews it.
    all.list(1).await.unwrap();
    all.shards[2].kill_all();
    let mut clients = [Redis::connect(all, 1).await, Redis::connect(all, 1).await];
    let mut subscriber = subscribe(all, 1).await;
    clients[0].send(&format!("BLPOP {dead}late 0")).await;
    clients[1].send(&format!("BLPOP {alive}late 0")).await;
    let mut writer = Redis::connect(all, 0).await;
    writer.script(&format!("SET {alive} value => OK\nRPUSH {alive}late job => 1")).await;
    subscriber.gets(&format!("[message __keyevent@0__:set {alive}]")).await;
    clients[1].gets(&format!("[{alive}late job]")).await;
    let (client, patience) = (all.at(1), Duration::from_secs(1));
    let tagged = pb::ScanRequest { prefix: bytes(&alive), keys_only: true, ..Default::default() };
    assert_eq!(client.scan(tagged.clone(), PATIENCE).await.unwrap().0.len(), 1);
    client.scan(pb::ScanRequest { prefix: "".into(), ..tagged }, patience).await.unwrap_err();

    // The subscriber came while the shard was down, and gets its first change.
    all.start_all().await;
    let mut owner = Redis::connect(all, 2).await;
    owner.script(&format!("SET {dead} value => OK\nRPUSH {dead}late job => 1")).await;
    subscriber.gets(&format!("[message __keyevent@0__:set {dead}]")).await;
    clients[0].gets(&format!("[{dead}late job]")).await;
}
