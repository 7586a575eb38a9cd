//! Exactly once: every increment counts once although answers get lost, leaders are killed, a node
//! loses its volume and recovers by snapshot, and all nodes restart.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use larder::client::{Client, Endpoint, Options as ClientOptions};
use larder::proto::v1::{self as pb, Role};
use tokio::task::JoinSet;
use tonic::{Code, Response};

use crate::harness::{
    Cluster, Options, Rpc, eventually,
    network::{Network, Way},
    timed,
};

const PATIENCE: Duration = Duration::from_secs(60);
const INCREMENTS: u64 = 10_000;
/// Increments in flight at once.
const IN_FLIGHT: u64 = 32;
/// Lost packets with answers, per thousand. One packet carries many answers, because writes of one
/// log entry are answered together.
const LOST_PER_MILLE: u32 = 80;

/// A cluster that gets every request through its network, but whose answers get lost.
async fn that_loses_answers(options: &Options, seed: u64) -> (Cluster, Network) {
    let mut cluster = Cluster::prepare(options);
    let network = Network::between(&mut cluster, seed);
    network.to_clients(Way::Lossy(LOST_PER_MILLE));
    cluster.start_all();
    cluster.wait_ready().await;
    (cluster, network)
}

#[tokio::test(flavor = "multi_thread")]
async fn ten_thousand_increments_count_exactly_although_answers_get_lost() {
    let options = Options::with("--snapshot-log-bytes", "1Mi");
    let (mut cluster, network) = that_loses_answers(&options, 11).await;
    let options = ClientOptions {
        timeout: PATIENCE,
        max_backoff: Duration::from_millis(100),
        // Connect only through the network.
        discover: false,
        ..ClientOptions::default()
    };
    let client =
        Client::new(Endpoint::list(&network.endpoints.join(",")).unwrap(), options).unwrap();
    let once = client.exactly_once();
    let (begun, done) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(0)));
    let mut workers = JoinSet::new();
    for _ in 0..IN_FLIGHT {
        let (once, begun, done) = (once.clone(), begun.clone(), done.clone());
        workers.spawn(async move {
            while begun.fetch_add(1, Ordering::Relaxed) < INCREMENTS {
                once.increment("counter", 1).await.unwrap();
                done.fetch_add(1, Ordering::Relaxed);
            }
        });
    }
    let reached = async |count: u64| {
        eventually("more increments", PATIENCE, async || match done.load(Ordering::Relaxed) {
            enough if enough >= count => Ok(()),
            done => Err(format!("{done} of {count}")),
        })
        .await;
    };

    for round in 1..=3 {
        reached(round * 1_000).await;
        let leader = cluster.leader().await;
        cluster.nodes[leader].kill();
        cluster.nodes[leader].start();
        cluster.wait_ready().await;
    }

    // A node that lost its volume gets the session table from a snapshot, and then becomes leader.
    reached(4_000).await;
    let wiped = (cluster.leader().await + 1) % 3;
    cluster.nodes[wiped].kill();
    cluster.nodes[wiped].wipe();
    purge(&cluster, wiped).await;
    cluster.nodes[wiped].start();
    cluster.wait_ready().await;
    eventually("the node that was wiped to lead", PATIENCE, async || {
        let status = cluster.status(wiped).await?;
        if status.role() == Role::Leader {
            assert!(status.snapshot_index > 0, "its data came from a snapshot: {status:?}");
            return Ok(());
        }
        let name = wiped.to_string();
        let request = timed(pb::TransferLeaderRequest { name });
        let asked = cluster.client(wiped).cluster().transfer_leader(request).await;
        Err(format!("{:?}: {asked:?}", status.role()))
    })
    .await;

    let restored = done.load(Ordering::Relaxed);
    reached((restored + 1_000).min(INCREMENTS)).await;
    cluster.kill_all();
    cluster.start_all();
    cluster.wait_ready().await;
    while let Some(ended) = workers.join_next().await {
        ended.unwrap();
    }

    let lost = network.hits();
    println!("{lost} answers were lost; {restored} increments were done when the wiped node led");
    assert!(lost >= 20, "{lost} answers were lost: that is not enough to show anything");
    assert!(restored < INCREMENTS - 1_000, "{restored} were done before the wiped node led");
    for ordinal in 0..3 {
        let value = cluster.client(ordinal).get("counter").await.unwrap();
        assert_eq!(value.as_deref(), Some(INCREMENTS.to_string().as_bytes()), "at node {ordinal}");
    }
    cluster.converged().await;
}

/// Writes until all nodes except one have purged the beginning of their logs.
async fn purge(cluster: &Cluster, but: usize) {
    let others: Vec<usize> = (0..3).filter(|ordinal| *ordinal != but).collect();
    let mut client = cluster.client(others[0]);
    eventually("the logs to be purged", PATIENCE, async || {
        for _ in 0..4 {
            let filler =
                (0..8).map(|n| (format!("filler-{n}").into(), Bytes::from(vec![7; 50_000])));
            if let Err(failure) = client.set_all(filler.collect()).await {
                client.rotate();
                return Err(failure.to_string());
            }
        }
        for ordinal in &others {
            let status = cluster.status(*ordinal).await?;
            if status.first_log_index <= 1 {
                return Err(format!("{status:?}"));
            }
        }
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_session_the_same_network_makes_increments_count_twice() {
    let (cluster, network) = that_loses_answers(&Options::default(), 12).await;
    let client = Rpc::new(network.endpoints.clone(), 0);
    let mut acknowledged = 0_u64;
    let (counted, unknown) = eventually("an increment that counts twice", PATIENCE, async || {
        let mut unknown = 0_u64;
        let mut workers = JoinSet::new();
        for _ in 0..IN_FLIGHT {
            let mut client = client.clone();
            workers.spawn(async move {
                let (mut done, mut unknown) = (0, 0);
                while done < 20 {
                    match client.increment("counter").await {
                        Ok(_) => done += 1,
                        // Retried, whatever happened to the first attempt.
                        Err(failure) => {
                            unknown += u64::from(!failure.surely_not_applied);
                            client.rotate();
                        }
                    }
                }
                (done, unknown)
            });
        }
        while let Some(ended) = workers.join_next().await {
            let (done, more) = ended.unwrap();
            acknowledged += done;
            unknown += more;
        }
        let value = cluster.client(0).get("counter").await.unwrap().unwrap();
        let counted: u64 = std::str::from_utf8(&value).unwrap().parse().unwrap();
        if counted > acknowledged {
            Ok((counted, unknown))
        } else {
            Err(format!("{counted} counted, {acknowledged} acknowledged, {unknown} unknown"))
        }
    })
    .await;
    println!(
        "{acknowledged} acknowledged, {unknown} unknown, {} answers lost: the counter holds {counted}",
        network.hits()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retried_write_keeps_its_first_outcome_even_if_it_no_longer_fits() {
    let cluster = Cluster::start(&Options { nodes: 1, ..Options::default() }).await;
    let client = cluster.client(0);
    let open = timed(pb::OpenSessionRequest { idle_ms: 0 });
    let session = client.cache().open_session(open).await.unwrap().into_inner().session;
    let set = async |sequence| {
        let request = pb::SetRequest {
            key: "key".into(),
            value: vec![7; 10_000].into(),
            session: Some(pb::Session { session, sequence, first_unacknowledged: 1 }),
            ..Default::default()
        };
        client.cache().set(timed(request)).await.map(Response::into_inner)
    };
    let first = set(1).await.unwrap();
    let lower = timed(pb::SetLimitsRequest { cap_bytes: 5_000, evict: true });
    client.keyspaces().set_limits(lower).await.unwrap();
    assert_eq!(set(1).await.unwrap(), first);
    assert_eq!(set(2).await.unwrap_err().code(), Code::ResourceExhausted);
}
