//! A counter that many clients increment while leaders are killed. No client repeats a write, and
//! the clients of the living nodes learn the outcome of each.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use tokio::task::JoinSet;

use crate::harness::{Cluster, Options, eventually};

#[tokio::test(flavor = "multi_thread")]
async fn a_counter_counts_each_increment_once_while_leaders_are_killed() {
    let mut cluster = Cluster::start(&Options::default()).await;
    let stop = Arc::new(AtomicBool::new(false));
    let acknowledged = Arc::new(AtomicU64::new(0));
    // By the node of the client.
    let unknown: Arc<[AtomicU64; 3]> = Arc::default();
    let mut clients = JoinSet::new();
    for number in 0..16 {
        let client = cluster.client(number % 3);
        let (stop, acknowledged, unknown) = (stop.clone(), acknowledged.clone(), unknown.clone());
        clients.spawn(async move {
            let mut patience = tokio::time::interval(Duration::from_millis(20));
            while !stop.load(Ordering::Relaxed) {
                match client.increment("counter").await {
                    Ok(_) => {
                        acknowledged.fetch_add(1, Ordering::Relaxed);
                        continue;
                    }
                    Err(failure) if failure.surely_not_applied => {}
                    Err(_) => {
                        unknown[number % 3].fetch_add(1, Ordering::Relaxed);
                    }
                }
                patience.tick().await;
            }
        });
    }
    let more = async |count: u64| {
        let from = acknowledged.load(Ordering::Relaxed);
        eventually("more increments", Duration::from_secs(60), async || {
            let done = acknowledged.load(Ordering::Relaxed) - from;
            if done >= count { Ok(()) } else { Err(format!("{done} of {count}")) }
        })
        .await;
    };
    let unknown = || unknown.iter().map(|count| count.load(Ordering::Relaxed)).collect::<Vec<_>>();
    for _ in 0..3 {
        more(300).await;
        let (leader, before) = (cluster.leader().await, unknown());
        cluster.nodes[leader].kill();
        more(300).await;
        cluster.nodes[leader].start();
        cluster.wait_ready().await;
        let mut after = unknown();
        after[leader] = before[leader];
        assert_eq!(after, before, "the nodes that live know what became of their writes");
    }
    stop.store(true, Ordering::Relaxed);
    while let Some(ended) = clients.join_next().await {
        ended.unwrap();
    }

    let value = cluster.client(0).get("counter").await.unwrap().unwrap();
    let value: u64 = std::str::from_utf8(&value).unwrap().parse().unwrap();
    let (acknowledged, unknown) = (acknowledged.load(Ordering::Relaxed), unknown());
    println!("{acknowledged} acknowledged, {unknown:?} unknown, the counter holds {value}");
    assert!(
        (acknowledged..=acknowledged + unknown.iter().sum::<u64>()).contains(&value),
        "{acknowledged} increments were acknowledged and {unknown:?} are unknown, but the counter \
         holds {value}"
    );
}
