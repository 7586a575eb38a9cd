//! Keyspaces on every node, across elections and restarts: created, listed, changed and dropped,
//! each with its own cap and counters.

use std::{collections::BTreeMap, time::Duration};

use futures::future::try_join_all;
use larder::proto::v1::{self as pb, Policy, batch_operation::Operation as Op};
use tonic::Code;

use crate::harness::{Cluster, Failure, Options, Rpc, converges, eventually, timed};

const PATIENCE: Duration = Duration::from_secs(30);
/// Bytes that an entry counts besides its key and value.
const OVERHEAD: u64 = 96;

async fn list(client: &Rpc) -> Result<BTreeMap<String, pb::Keyspace>, Failure> {
    let answer =
        client.keyspaces().list_keyspaces(timed(pb::ListKeyspacesRequest {})).await?.into_inner();
    assert_eq!(answer.unanswered, Vec::<String>::new());
    Ok(answer.keyspaces.into_iter().map(|keyspace| (keyspace.name.clone(), keyspace)).collect())
}

async fn create(client: &Rpc, name: &str, cap_bytes: u64, policy: Policy) -> Result<(), Failure> {
    let request =
        pb::CreateKeyspaceRequest { name: name.into(), cap_bytes, policy: policy.into(), shard: 0 };
    client.keyspaces().create_keyspace(timed(request)).await?;
    Ok(())
}

async fn set_in(client: &Rpc, keyspace: &str, key: String, value: Vec<u8>) -> Result<(), Failure> {
    let request = pb::SetRequest {
        key: key.into(),
        value: value.into(),
        keyspace: keyspace.into(),
        ..Default::default()
    };
    client.cache().set(timed(request)).await?;
    Ok(())
}

async fn get_in(client: &Rpc, keyspace: &str, key: &str) -> Result<Option<Vec<u8>>, Failure> {
    let answer =
        client.read(keyspace, key.to_owned(), pb::ReadOptions::default(), PATIENCE).await?;
    Ok(answer.found.then(|| answer.value.to_vec()))
}

/// Waits until every node lists the same keyspaces, and returns them.
async fn same_everywhere(cluster: &Cluster) -> BTreeMap<String, pb::Keyspace> {
    let mut all = Vec::new();
    for ordinal in 0..cluster.nodes.len() {
        all.push(list(&cluster.client(ordinal)).await.unwrap());
    }
    for other in &all[1..] {
        assert_eq!(*other, all[0]);
    }
    all.swap_remove(0)
}

#[tokio::test(flavor = "multi_thread")]
async fn each_node_makes_changes_and_drops_keyspaces_also_after_elections_and_restarts() {
    let mut cluster = Cluster::start(&Options::default()).await;
    for round in 0..3 {
        for ordinal in 0..3 {
            let client = cluster.client(ordinal);
            let name = format!("of-{ordinal}.{round}");
            create(&client, &name, 1 << 20, Policy::NoEviction).await.unwrap();
            let again = create(&client, &name, 1 << 20, Policy::NoEviction).await.unwrap_err();
            assert_eq!(
                (again.code, &*again.reason),
                (Code::AlreadyExists, "KEYSPACE_EXISTS"),
                "{again}"
            );
            // The new keyspace is visible through every node at once.
            let other = cluster.client(ordinal + 1);
            set_in(&other, &name, "key".into(), name.clone().into_bytes()).await.unwrap();
            for ordinal in 0..3 {
                let found = get_in(&cluster.client(ordinal), &name, "key").await.unwrap();
                assert_eq!(found, Some(name.clone().into_bytes()));
                assert_eq!(
                    get_in(&cluster.client(ordinal), "", "key").await.unwrap(),
                    None,
                    "it is not in default"
                );
            }
            let change = pb::SetKeyspaceRequest {
                name: name.clone(),
                cap_bytes: Some(2 << 20),
                policy: Policy::VolatileTtl.into(),
                evict: false,
            };
            client.keyspaces().set_keyspace(timed(change)).await.unwrap();
            if ordinal == 2 {
                let drop = pb::DropKeyspaceRequest { name: name.clone() };
                client.keyspaces().drop_keyspace(timed(drop)).await.unwrap();
                for ordinal in 0..3 {
                    let gone = get_in(&cluster.client(ordinal), &name, "key").await.unwrap_err();
                    assert_eq!(
                        (gone.code, &*gone.reason),
                        (Code::NotFound, "NO_KEYSPACE"),
                        "{gone}"
                    );
                }
            }
        }
        let before = same_everywhere(&cluster).await;
        assert_eq!(before.len(), 1 + 2 * (round + 1), "{before:?}");
        for keyspace in before.values().filter(|keyspace| keyspace.name != "default") {
            let expected =
                (2 << 20, Policy::VolatileTtl, 1, 3 + keyspace.name.len() as u64 + OVERHEAD);
            let found = (keyspace.cap_bytes, keyspace.policy(), keyspace.keys, keyspace.bytes);
            assert_eq!(found, expected, "{keyspace:?}");
        }
        // Kills the leader, and then restarts all nodes.
        let leader = cluster.leader().await;
        cluster.nodes[leader].kill();
        let client = cluster.client(leader + 1);
        converges("another leader to know the keyspaces", PATIENCE, async || {
            let found = get_in(&client, &format!("of-0.{round}"), "key")
                .await
                .map_err(|e| e.to_string())?;
            assert!(found.is_some());
            Ok(())
        })
        .await;
        cluster.nodes[leader].start();
        if round == 1 {
            cluster.kill_all();
            cluster.start_all();
        }
        cluster.wait_ready().await;
        let without_reads = |keyspaces: BTreeMap<String, pb::Keyspace>| -> Vec<pb::Keyspace> {
            keyspaces
                .into_values()
                .map(|keyspace| pb::Keyspace { hits: 0, misses: 0, ..keyspace })
                .collect()
        };
        let after = same_everywhere(&cluster).await;
        assert_eq!(without_reads(after), without_reads(before));
        cluster.converged().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_keyspace_at_its_cap_evicts_nothing_of_another_and_the_counters_are_exact_on_every_node()
{
    let mut cluster = Cluster::start(&Options::default()).await;
    let client = cluster.client(0);
    let limits = pb::SetLimitsRequest { cap_bytes: 32 << 20, evict: false };
    client.keyspaces().set_limits(timed(limits)).await.unwrap();
    create(&client, "calm", 1 << 20, Policy::AllKeys).await.unwrap();
    create(&client, "busy", 2 << 20, Policy::AllKeys).await.unwrap();
    create(&client, "strict", 1 << 20, Policy::NoEviction).await.unwrap();
    let value = vec![7; 1000];
    let each = OVERHEAD + 1000 + 8;
    let name = |n: u64| format!("key-{n:04}");
    let fill = async |keyspace: &str, count: u64| {
        for first in (0..count).step_by(20) {
            let set = |n| set_in(&client, keyspace, name(n), value.clone());
            try_join_all((first..count.min(first + 20)).map(set)).await.unwrap();
        }
    };
    fill("calm", 500).await;

    // Writes five times its cap into the busy keyspace through all nodes, while the leader changes.
    let (mut written, mut unknown) = (0_u64, 0_u64);
    for round in 0..10 {
        if round == 5 {
            let leader = cluster.leader().await;
            cluster.nodes[leader].kill();
            cluster.nodes[leader].start();
        }
        let mut client = cluster.client(round);
        for batch in 0..10 {
            let first = (round as u64 * 10 + batch) * 100;
            eventually("a batch to be written", PATIENCE, async || {
                let set = |n| {
                    Op::Set(pb::SetRequest {
                        key: name(n).into(),
                        value: value.clone().into(),
                        keyspace: "busy".into(),
                        ..Default::default()
                    })
                };
                match client.batch((first..first + 100).map(set).collect(), PATIENCE).await {
                    Ok(_) => Ok(()),
                    Err(failure) => {
                        unknown += 100 * u64::from(!failure.surely_not_applied);
                        client.rotate();
                        Err(failure.to_string())
                    }
                }
            })
            .await;
            written += 100;
        }
    }
    // The strict keyspace takes what fits and refuses the rest. Its contents stay.
    let fits = (1 << 20) / each;
    fill("strict", fits - 50).await;
    for n in fits - 50..fits + 3 {
        let set = set_in(&client, "strict", name(n), value.clone()).await;
        if n < fits {
            set.unwrap();
        } else {
            let failure = set.unwrap_err();
            assert_eq!(
                (failure.code, &*failure.reason),
                (Code::ResourceExhausted, "NO_ROOM"),
                "{failure}"
            );
            assert!(failure.surely_not_applied);
        }
    }

    cluster.wait_ready().await;
    cluster.converged().await;
    let keyspaces = same_everywhere(&cluster).await;
    println!("{written} written, {unknown} unknown: {keyspaces:?}");
    let counted = |name: &str| {
        let found = &keyspaces[name];
        (found.keys, found.bytes, found.evictions, found.expirations)
    };
    assert_eq!(counted("calm"), (500, 500 * each, 0, 0));
    assert_eq!(counted("strict"), (fits, fits * each, 0, 0));
    let (keys, bytes, evictions, expirations) = counted("busy");
    assert_eq!((bytes, expirations), (keys * each, 0));
    assert!(bytes <= 2 << 20 && bytes + 2 * each > 2 << 20, "{bytes}");
    // A batch of unknown outcome that was applied was written twice. Its keys may have been evicted
    // in between.
    assert!(
        (written..=written + unknown).contains(&(keys + evictions)),
        "{keys} + {evictions} of {written}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn hits_and_misses_are_summed_over_the_nodes_that_served_the_reads() {
    let cluster = Cluster::start(&Options::default()).await;
    create(&cluster.client(0), "read", 0, Policy::AllKeys).await.unwrap();
    set_in(&cluster.client(0), "read", "there".into(), vec![1]).await.unwrap();
    for ordinal in 0..3 {
        let client = cluster.client(ordinal);
        for _ in 0..=ordinal {
            assert!(get_in(&client, "read", "there").await.unwrap().is_some());
        }
        for _ in 0..10 {
            assert!(get_in(&client, "read", "not there").await.unwrap().is_none());
        }
        assert!(get_in(&client, "", "there").await.unwrap().is_none());
    }
    let keyspaces = same_everywhere(&cluster).await;
    let counted = |name: &str| (keyspaces[name].hits, keyspaces[name].misses);
    assert_eq!((counted("read"), counted("default")), ((1 + 2 + 3, 30), (0, 3)));
}
