//! The scenarios that planted bugs prove. Each returns what a client saw that it must never see.

use std::time::Duration;

use larder::proto::v1 as pb;

use super::{Verdict, rig::Rig};
use crate::harness::{
    Rpc, converges, eventually, machine::Syncs, network::Way, only, timed, within,
};

const PATIENCE: Duration = Duration::from_secs(30);
/// The timeout of a request that should not succeed.
const SHORT: Duration = Duration::from_secs(1);

/// Whether a write succeeds in a short time.
async fn set_soon(client: &Rpc, value: &str) -> bool {
    let value = value.to_owned().into();
    let request = pb::SetRequest { key: "key".into(), value, ..Default::default() };
    client.cache().set(within(SHORT, request)).await.is_ok()
}

/// Cuts the leader from its peers, but not from its clients (F05). Another node then leads.
pub async fn a_leader_without_its_peers(rig: &mut Rig) -> Verdict {
    let leader = rig.cluster.leader().await;
    let old = only(&rig.cluster.nodes[leader]);
    let other = rig.cluster.client((leader + 1) % 3);
    old.set("key", "old").await.unwrap();
    rig.network.around(leader, Way::Cut);
    eventually("another leader to write", PATIENCE, async || {
        other.set("key", "new").await.map_err(|e| e.to_string())
    })
    .await;
    for consistency in [pb::Consistency::Linearizable, pb::Consistency::Lease] {
        let read = pb::ReadOptions { consistency: consistency.into(), ..Default::default() };
        if let Ok(answer) = old.read("", "key", read, SHORT).await {
            return Err(format!("a stale {consistency:?} read by the old leader: {answer:?}"));
        }
    }
    if set_soon(&old, "lost").await {
        return Err("the old leader acknowledged a write without a majority".into());
    }
    assert!(rig.network.hits() > 0, "the network held nothing back");
    rig.network.heal();
    rig.cluster.converged().await;
    let value = old.get("key").await.unwrap();
    assert_eq!(value.as_deref(), Some(b"new".as_slice()), "after healing");
    Ok(())
}

/// Lets the syncs of all nodes hang.
pub async fn disks_that_hang(rig: &mut Rig) -> Verdict {
    let client = rig.cluster.client(0);
    client.set("key", "before").await.unwrap();
    rig.machines.iter().for_each(|machine| machine.set_syncs(Syncs::Hang));
    if set_soon(&client, "meanwhile").await {
        return Err("a write was acknowledged before any disk had it".into());
    }
    eventually("every disk to hang", PATIENCE, async || {
        let works = rig.machines.iter().position(|machine| machine.hits() == 0);
        works.map_or(Ok(()), |node| Err(format!("no sync of node {node} hangs")))
    })
    .await;
    rig.machines.iter().for_each(|machine| machine.set_syncs(Syncs::Work));
    eventually("a write after the disks recovered", PATIENCE, async || {
        client.set("key", "after").await.map_err(|e| e.to_string())
    })
    .await;
    Ok(())
}

/// Lets a sync of the leader fail (F15). What it had written may be lost, so it must stop.
pub async fn a_disk_that_fails(rig: &mut Rig) -> Verdict {
    let leader = rig.cluster.leader().await;
    let other = rig.cluster.client((leader + 1) % 3);
    rig.machines[leader].set_syncs(Syncs::Fail);
    while !rig.cluster.nodes[leader].ended() {
        // The outcome does not matter: each write needs a sync.
        let _ = other.set("key", "value").await;
        if rig.machines[leader].hits() > 50 {
            return Err("the node goes on although its syncs fail".into());
        }
    }
    let exit = rig.cluster.nodes[leader].exit(PATIENCE).await;
    assert_eq!(exit.code, Some(1), "{}", exit.log);
    assert!(exit.log.contains("Input/output error"), "it says why: {}", exit.log);
    eventually("a write without the node", PATIENCE, async || {
        other.set("key", "value").await.map_err(|e| e.to_string())
    })
    .await;
    rig.machines[leader].set_syncs(Syncs::Work);
    rig.cluster.start_all();
    rig.cluster.wait_ready().await;
    Ok(())
}

/// Sends a write of a session again, after all nodes have restarted from a snapshot (F28).
pub async fn a_retry_after_a_snapshot(rig: &mut Rig) -> Verdict {
    let client = rig.cluster.client(0);
    let open = timed(pb::OpenSessionRequest::default());
    let session = client.cache().open_session(open).await.unwrap().into_inner().session;
    let increment = async || {
        let request = pb::IncrementRequest {
            key: "counter".into(),
            delta: 1,
            session: Some(pb::Session { session, sequence: 1, first_unacknowledged: 1 }),
            ..Default::default()
        };
        client.cache().increment(timed(request)).await.map(|answer| answer.into_inner().value)
    };
    assert_eq!(increment().await.unwrap(), 1);
    let written = rig.cluster.converged().await;
    eventually("a snapshot of every node", PATIENCE, async || {
        client.set("other", vec![0; 200_000]).await?;
        for ordinal in 0..3 {
            let status = rig.cluster.status(ordinal).await?;
            if status.snapshot_index < written {
                return Err(format!("node {ordinal} has one at {}", status.snapshot_index));
            }
        }
        Ok(())
    })
    .await;
    rig.cluster.kill_all();
    rig.cluster.start_all();
    rig.cluster.wait_ready().await;
    match increment().await {
        Ok(1) => Ok(()),
        other => Err(format!("the retry did not get the first outcome, 1: {other:?}")),
    }
}

/// Holds back a write on its way to the leader. Its node sends it to the next leader instead. Then
/// the first one leads again, and gets the write.
pub async fn a_write_that_arrives_late(rig: &mut Rig) -> Verdict {
    let leader = rig.cluster.leader().await;
    let [node, next] = [1, 2].map(|other| (leader + other) % 3);
    let client = rig.cluster.client(node);
    // Opens the connection on which the node forwards writes.
    client.set("counter", "0").await.unwrap();
    let forwarded = async || {
        let (_, metrics) = rig.cluster.nodes[node].http("/metrics").await?;
        let line = metrics.lines().find(|line| line.starts_with("larder_forwarded_total "));
        line.map(str::to_owned).ok_or(metrics)
    };
    let before = forwarded().await.unwrap();
    rig.network.wire(node, leader).set(Way::Cut);
    let increment = tokio::spawn(async move { client.increment("counter").await });
    eventually("the write to be on its way", PATIENCE, async || match forwarded().await? {
        now if now == before => Err(now),
        _ => Ok(()),
    })
    .await;
    let transfer = async |from: usize, to: usize| {
        eventually("another leader", PATIENCE, async || {
            let request = timed(pb::TransferLeaderRequest { name: to.to_string() });
            let asked = rig.cluster.client(from).cluster().transfer_leader(request).await;
            asked.map(drop).map_err(|status| status.to_string())
        })
        .await;
    };
    transfer(leader, next).await;
    assert_eq!(increment.await.unwrap().unwrap(), 1, "the next leader has it");
    transfer(next, leader).await;
    rig.network.heal();
    // Later writes take the same connection, so the old one has arrived before them.
    rig.cluster.client(node).set("later", "").await.unwrap();
    match rig.cluster.client(leader).get("counter").await.unwrap().as_deref() {
        Some(b"1") => Ok(()),
        other => Err(format!("the write counts twice: {other:?}")),
    }
}

/// Moves the wall clock of one node an hour ahead, and of another an hour back (F29).
pub async fn wrong_wall_clocks(rig: &mut Rig) -> Verdict {
    let set = async |key: &str, ttl_ms| {
        let request = pb::SetRequest {
            key: key.to_owned().into(),
            ttl_ms: Some(ttl_ms),
            ..Default::default()
        };
        rig.cluster.client(0).cache().set(timed(request)).await.unwrap();
    };
    set("long", 600_000).await;
    // A node that answers has applied the write by the right clock.
    for node in &rig.cluster.nodes {
        assert!(only(node).get("long").await.unwrap().is_some());
    }
    rig.machines[1].set_clock(3600);
    rig.machines[2].set_clock(-3600);
    set("short", 500).await;
    for node in &rig.cluster.nodes {
        if only(node).get("long").await.unwrap().is_none() {
            return Err(format!("a key is gone too early at node {}", node.ordinal));
        }
    }
    for node in &rig.cluster.nodes {
        converges("the end of a short TTL", Duration::from_secs(5), async || {
            match only(node).get("short").await? {
                None => Ok(()),
                Some(_) => Err(format!("the key is still at node {}", node.ordinal)),
            }
        })
        .await;
    }
    Ok(())
}
