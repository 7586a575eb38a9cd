//! Locks, values that are loaded once, and near caches, on whole clusters.

use std::{
    process::Stdio,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use larder::client::{
    Client, ClientError, Compare, Endpoint, FillOptions, LockOptions, NearOptions, Operation,
    Options as ClientOptions, Txn,
};
use tokio::{
    sync::{Notify, watch},
    task::JoinSet,
    time::Instant,
};

use super::watch::kill_leaders;
use crate::harness::{Cluster, Node, Options, converges, eventually, larder, signal};

const PATIENCE: Duration = Duration::from_secs(60);

fn client(cluster: &Cluster) -> Client {
    let endpoints: Vec<_> = cluster.nodes.iter().map(Node::endpoint).collect();
    let options = ClientOptions { timeout: PATIENCE, ..ClientOptions::default() };
    Client::new(Endpoint::list(&endpoints.join(",")).unwrap(), options).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_thousand_clients_load_a_missing_key_once_while_the_leader_is_killed() {
    let mut cluster = Cluster::start(&Options::default()).await;
    let client = client(&cluster);
    let (loads, begun) = (Arc::new(AtomicUsize::new(0)), Arc::new(Notify::new()));
    let (kill, killed) = watch::channel(false);
    let mut callers = JoinSet::new();
    for _ in 0..1000 {
        let (client, loads) = (client.clone(), Arc::clone(&loads));
        let (begun, killed) = (Arc::clone(&begun), killed.clone());
        callers.spawn(async move {
            let options = FillOptions { lease: PATIENCE, ..FillOptions::default() };
            client
                .get_or_load("slow", options, || async {
                    loads.fetch_add(1, Ordering::Relaxed);
                    begun.notify_one();
                    killed.clone().wait_for(|killed| *killed).await.unwrap();
                    Ok::<_, ClientError>("loaded")
                })
                .await
        });
    }
    begun.notified().await;
    let leader = cluster.leader().await;
    cluster.nodes[leader].kill();
    kill.send(true).unwrap();
    let begun = Instant::now();
    for value in callers.join_all().await {
        assert_eq!(value.unwrap(), "loaded");
    }
    println!("1,000 clients had the value {:?} after the leader was killed", begun.elapsed());
    assert_eq!(loads.load(Ordering::Relaxed), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn loading_thousands_of_keys_takes_rounds_and_stores_all() {
    let cluster = Cluster::start(&Options::default()).await;
    let client = client(&cluster);
    let keys = |prefix: &'static str| (0..2000).map(move |number| format!("{prefix}{number}"));
    let load = |keys: Vec<_>| async move {
        Ok::<_, ClientError>(keys.into_iter().map(|key| (key, "loaded")).collect::<Vec<_>>())
    };
    let options = FillOptions { lease: PATIENCE, ..FillOptions::default() };
    for _ in 0..2 {
        assert_eq!(client.get_or_load_many(keys("a"), options, load).await.unwrap().len(), 2000);
    }
    assert_eq!(client.load_stats().hits, 2000);

    // No node grants that many leases within a third of this one.
    let options = FillOptions { lease: Duration::from_millis(3), ..options };
    let fail = |keys: Vec<_>| async move {
        Err::<Vec<(String, String)>, _>(ClientError::Invalid(keys.len().to_string()))
    };
    let first = client.get_or_load_many(keys("b"), options, fail).await.unwrap_err();
    assert!(first.to_string().parse::<usize>().unwrap() < 2000, "{first}");
}

// On one thread, a caller that has counted its miss has also joined the load.
#[tokio::test]
async fn loading_shares_a_panic_and_refuses_a_loader_its_own_key() {
    let cluster = Cluster::start(&Options::default()).await;
    let client = client(&cluster);
    let options = FillOptions { lease: PATIENCE, ..FillOptions::default() };
    let mut callers = JoinSet::new();
    for _ in 0..8 {
        let client = client.clone();
        callers.spawn(async move {
            let load = || async {
                while client.load_stats().misses < 8 {
                    tokio::task::yield_now().await;
                }
                assert!(client.load_stats().misses < 8, "this loader panics");
                Ok::<_, ClientError>("loaded")
            };
            client.get_or_load_shared("panics", options, load).await
        });
    }
    while let Some(ended) = callers.join_next().await {
        if let Ok(result) = ended {
            assert_eq!(result.unwrap_err().reason(), "LOAD_ABORTED");
        }
    }
    let stats = client.load_stats();
    assert!(stats.loads <= 2 && stats.load_errors == stats.loads, "{stats:?}");

    let own = || client.get_or_load("own", options, || async { Ok::<_, ClientError>("inner") });
    let error = client.get_or_load("own", options, own).await.unwrap_err();
    assert!(error.to_string().contains("would wait for itself"), "{error}");
    assert_eq!(client.get_or_load("other", options, own).await.unwrap(), "inner");
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_exclude_each_other_while_leaders_are_killed() {
    let mut cluster = Cluster::start(&Options::default()).await;
    let client = client(&cluster);
    let (done, last) = (Arc::new(AtomicU64::new(0)), Arc::new(Mutex::new(0)));
    let stop = Arc::new(AtomicBool::new(false));
    let mut holders = JoinSet::new();
    for _ in 0..8 {
        let (client, done) = (client.clone(), Arc::clone(&done));
        let (stop, last) = (Arc::clone(&stop), Arc::clone(&last));
        holders.spawn(async move {
            // A kill must not hide whether a write was applied.
            let once = client.exactly_once();
            while !stop.load(Ordering::Relaxed) {
                let options = LockOptions { ttl: Duration::from_secs(5), wait: PATIENCE };
                let lock = once.lock("counter", options).await.unwrap();
                // Tokens rise from holder to holder.
                let before = std::mem::replace(&mut *last.lock().unwrap(), lock.token());
                assert!(lock.token() > before, "{} after {before}", lock.token());
                // Without the lock, increments would be lost between the read and the write.
                let found = client.get("sum").await.unwrap().found;
                let sum = found.map_or(0, |found| {
                    std::str::from_utf8(&found.value).unwrap().parse::<u64>().unwrap()
                });
                let write = Operation::set("sum", (sum + 1).to_string());
                let txn = Txn::new().when(lock.is_mine()).then(write);
                if once.txn(txn).await.unwrap().succeeded {
                    done.fetch_add(1, Ordering::Relaxed);
                }
                // An answer can be lost together with its node.
                let _ = lock.unlock().await;
            }
        });
    }
    kill_leaders(&mut cluster, 2, 50, &done).await;
    stop.store(true, Ordering::Relaxed);
    holders.join_all().await;
    let sum = client.get("sum").await.unwrap().found.unwrap().value;
    assert_eq!(sum, done.load(Ordering::Relaxed).to_string());
    println!("{} holders in turn, while 2 leaders were killed", done.load(Ordering::Relaxed));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_write_of_a_paused_holder_is_refused_and_its_command_ends() {
    let cluster = Cluster::start(&Options::default()).await;
    let client = client(&cluster);
    let note = cluster.folder("lock").join("token");
    let script = format!(
        "trap 'kill $!; exit 7' TERM; sleep 600 & \
         echo $LARDER_LOCK_TOKEN > {0}.new; mv {0}.new {0}; wait",
        note.display()
    );
    let mut holder = larder()
        .args(["--endpoints", &cluster.nodes[0].endpoint(), "lock", "job", "--ttl", "6s", "--"])
        .args(["sh", "-c", &script])
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let token: u64 = eventually("the command to begin", PATIENCE, async || {
        let text = std::fs::read_to_string(&note).map_err(|error| error.to_string())?;
        text.trim().parse().map_err(|error| format!("{text:?}: {error}"))
    })
    .await;
    let write = |token| {
        let txn = Txn::new().when(Compare::locked("job", token));
        txn.then(Operation::set("guarded", "x"))
    };
    assert!(client.txn(write(token)).await.unwrap().succeeded);
    signal("STOP", holder.id());
    let options = LockOptions { ttl: PATIENCE, wait: PATIENCE };
    let lock = client.lock("job", options).await.unwrap();
    assert!(lock.token() > token && lock.is_held());
    assert!(!client.txn(write(token)).await.unwrap().succeeded, "the paused holder could write");
    signal("CONT", holder.id());
    let exit = converges("the command to end", PATIENCE, async || {
        holder.try_wait().unwrap().ok_or_else(|| "it still runs".to_owned())
    })
    .await;
    assert_eq!(exit.code(), Some(7), "the command got SIGTERM");
    // One that does not want to wait learns that the lock is taken.
    let busy = larder()
        .args(["--endpoints", &cluster.nodes[0].endpoint(), "lock", "job", "--wait", "0s", "--"])
        .arg("true")
        .output()
        .unwrap();
    assert_eq!(busy.status.code(), Some(3), "{busy:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_near_cache_is_never_staler_than_its_caller_allows() {
    const STALENESS: Duration = Duration::from_millis(500);
    let mut cluster = Cluster::start(&Options::default()).await;
    // The cache learns of another client's writes only by its watch.
    let (once, client) = (client(&cluster).exactly_once(), client(&cluster));
    let options =
        NearOptions { prefix: "n".into(), max_staleness: STALENESS, ..Default::default() };
    let near = Arc::new(client.near_cache(options).await.unwrap());
    // The times at which the counter's values were acknowledged.
    let written = Arc::new(Mutex::new(vec![Instant::now()]));
    client.set("n", "0").await.unwrap();
    let stop = Arc::new(AtomicBool::new(false));
    let reader = tokio::spawn({
        let (near, written, stop) = (Arc::clone(&near), Arc::clone(&written), Arc::clone(&stop));
        async move {
            let mut hit = Duration::MAX;
            while !stop.load(Ordering::Relaxed) {
                let (begun, hits) = (Instant::now(), near.stats().hits);
                let value = near.get("n").await.unwrap().unwrap();
                if near.stats().hits > hits {
                    hit = hit.min(begun.elapsed());
                }
                let value: usize = std::str::from_utf8(&value.value).unwrap().parse().unwrap();
                let next = written.lock().unwrap().get(value + 1).copied();
                let age = next.map_or(Duration::ZERO, |next| begun.saturating_duration_since(next));
                assert!(age <= STALENESS, "{value} was replaced {age:?} ago");
                tokio::task::yield_now().await;
            }
            hit
        }
    });
    for value in 1..=60 {
        if value == 30 {
            let leader = cluster.leader().await;
            cluster.nodes[leader].kill();
        }
        once.set("n", value.to_string()).await.unwrap();
        written.lock().unwrap().push(Instant::now());
        // Some values live longer, so that there is something to hit.
        let hits = near.stats().hits;
        eventually("a hit", PATIENCE, async || match near.stats().hits {
            more if more > hits => Ok(()),
            _ => Err("none since the last write".to_owned()),
        })
        .await;
    }
    stop.store(true, Ordering::Relaxed);
    let fastest = reader.await.unwrap();
    let stats = near.stats();
    let ratio = stats.hits as f64 * 100.0 / (stats.hits + stats.misses) as f64;
    println!(
        "{} hits, {} misses: {ratio:.2} % hits, the fastest in {fastest:?}",
        stats.hits, stats.misses
    );
    assert!(ratio > 90.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_command_lock_leaves_no_session() {
    let cluster = Cluster::start(&Options { nodes: 1, ..Options::default() }).await;
    for (command, code) in [("true", 0), ("false", 1), ("/no/such/program", 1)].repeat(3) {
        let lock = ["--endpoints", &cluster.nodes[0].endpoint(), "lock", "job", "--", command];
        assert_eq!(larder().args(lock).output().unwrap().status.code(), Some(code));
    }
    assert_eq!(client(&cluster).limits().await.unwrap().sessions, 0);
}
