//! Each read consistency on every node, and the answers of a former leader that does not know yet
//! that it was deposed.

use std::time::Duration;

use larder::proto::v1::{self as pb, Consistency};
use tokio::{task::JoinSet, time::Instant};
use tonic::Code;

use crate::harness::{
    Cluster, Failure, Options, Rpc, converges, eventually, only, signal, timed, timed_out,
};

const PATIENCE: Duration = Duration::from_secs(30);
const SHORT: Duration = Duration::from_secs(2);
/// The timeout of a read that must be answered, even after a stall and an election.
const DEADLINE: Duration = Duration::from_secs(5);

fn options(consistency: Consistency) -> pb::ReadOptions {
    pb::ReadOptions { consistency: consistency.into(), ..Default::default() }
}

async fn value(client: &Rpc, read: pb::ReadOptions) -> Result<String, Failure> {
    let answer = client.read("", "key", read, DEADLINE).await?;
    Ok(String::from_utf8(answer.value.to_vec()).unwrap())
}

async fn set(client: &Rpc, value: &str) -> Result<u64, Failure> {
    let request =
        pb::SetRequest { key: "key".into(), value: value.to_owned().into(), ..Default::default() };
    Ok(client.cache().set(timed(request)).await?.into_inner().header.unwrap().revision)
}

#[tokio::test(flavor = "multi_thread")]
async fn each_consistency_on_each_node() {
    let cluster = Cluster::start(&Options::default()).await;
    for round in 0..10 {
        for writer in 0..3 {
            let written = format!("{round} by {writer}");
            let revision = set(&cluster.client(writer), &written).await.unwrap();
            for (ordinal, node) in cluster.nodes.iter().enumerate() {
                let client = only(node);
                for consistency in
                    [Consistency::Unspecified, Consistency::Linearizable, Consistency::Lease]
                {
                    let read = value(&client, options(consistency)).await.unwrap();
                    assert_eq!(read, written, "{consistency:?} at node {ordinal}");
                }
                let local =
                    pb::ReadOptions { min_revision: revision, ..options(Consistency::Local) };
                assert_eq!(
                    value(&client, local).await.unwrap(),
                    written,
                    "at a revision at node {ordinal}"
                );
            }
        }
    }
    // A read at a later revision waits for it: it starts before the write, on every node, and
    // returns the written value.
    let before = set(&cluster.client(0), "before").await.unwrap();
    let mut waiting = JoinSet::new();
    for node in &cluster.nodes {
        let client = only(node);
        waiting.spawn(async move {
            let read = pb::ReadOptions { min_revision: before + 1, ..options(Consistency::Local) };
            client.read("", "key", read, PATIENCE).await.unwrap()
        });
    }
    for node in &cluster.nodes {
        let local = pb::ReadOptions { min_revision: before, ..options(Consistency::Local) };
        assert_eq!(value(&only(node), local).await.unwrap(), "before");
    }
    assert!(waiting.try_join_next().is_none(), "no node has that revision yet");
    let after = set(&cluster.client(1), "after").await.unwrap();
    assert_eq!(after, before + 1);
    while let Some(answer) = waiting.join_next().await {
        let answer = answer.unwrap();
        assert_eq!((&*answer.value, answer.header.unwrap().revision), (&b"after"[..], after));
    }
    // A read at a revision that never comes waits until its deadline.
    for node in &cluster.nodes {
        let read = pb::ReadOptions { min_revision: after + 1000, ..options(Consistency::Local) };
        let short = Duration::from_millis(300);
        let failure = only(node).read("", "key", read, short).await.unwrap_err();
        // The client's own timer was faster than the node's reply.
        if failure.code == Code::Cancelled {
            timed_out(failure);
        }
        assert!(matches!(failure.code, Code::Unavailable | Code::DeadlineExceeded), "{failure}");
    }
}

/// Reads with a staleness bound until the answer is as wanted: served or refused.
async fn fresh_enough(client: &Rpc, max_staleness_ms: i64, wanted: bool) {
    let read = pb::ReadOptions { max_staleness_ms, ..options(Consistency::Local) };
    converges(&format!("max_staleness to be met: {wanted}"), PATIENCE, async || {
        match (value(client, read).await, wanted) {
            (Ok(_), true) => Ok(()),
            (Err(failure), false) if failure.code == Code::Unavailable => Ok(()),
            (other, _) => Err(format!("{other:?}")),
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_isolated_node_refuses_bounded_staleness_but_serves_local_reads() {
    let cluster = Cluster::start(&Options::default()).await;
    set(&cluster.client(0), "written").await.unwrap();
    cluster.converged().await;
    for ordinal in 0..3 {
        let client = only(&cluster.nodes[ordinal]);
        fresh_enough(&client, 1_000, true).await;
        let others: Vec<u32> =
            (0..3).filter(|n| *n != ordinal).map(|n| cluster.nodes[n].pid()).collect();
        others.iter().for_each(|pid| signal("STOP", *pid));
        fresh_enough(&client, 1_000, false).await;
        // Once refused, the read stays refused: the data only gets older.
        let mut looks = tokio::time::interval(Duration::from_millis(20));
        for _ in 0..20 {
            looks.tick().await;
            let read = pb::ReadOptions { max_staleness_ms: 1_000, ..options(Consistency::Local) };
            assert_eq!(value(&client, read).await.unwrap_err().code, Code::Unavailable);
            assert_eq!(value(&client, options(Consistency::Local)).await.unwrap(), "written");
        }
        others.iter().for_each(|pid| signal("CONT", *pid));
        cluster.wait_ready().await;
        fresh_enough(&client, 1_000, true).await;
    }
}

/// Writes one key repeatedly, through any node that accepts the write, for as long as it is polled.
async fn keep_writing(mut client: Rpc, key: String) {
    loop {
        if client.set_all(vec![(key.clone().into(), vec![b'x'; 2000].into())]).await.is_err() {
            client.rotate();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_paused_leader_answers_no_stale_read_when_it_resumes() {
    pause_leaders(6).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "it takes long; the exhaustive run has it"]
async fn twenty_paused_leaders_answer_no_stale_read() {
    pause_leaders(20).await;
}

/// Pauses each leader until another one has written, and then reads from it at once.
///
/// A leader that is paused with entries in flight finds their acknowledgements when it resumes.
/// They do not prove that it still leads.
async fn pause_leaders(pauses: usize) {
    let args = [
        "--heartbeat-ms",
        "50",
        "--election-timeout-min-ms",
        "300",
        "--election-timeout-max-ms",
        "600",
    ];
    let options_of = Options { args: args.map(str::to_owned).to_vec(), ..Options::default() };
    let cluster = Cluster::start(&options_of).await;
    let (mut fresh, mut refused) = (0, 0);
    let mut others = JoinSet::new();
    for writer in 0..6 {
        others.spawn(keep_writing(cluster.client(writer), format!("other-{writer}")));
    }
    for pause in 0..pauses {
        let leader = cluster.leader().await;
        let old = only(&cluster.nodes[leader]);
        eventually("a lease", PATIENCE, async || {
            set(&old, &format!("old {pause}")).await.map_err(|e| e.to_string())?;
            value(&old, options(Consistency::Lease)).await.map_err(|e| e.to_string())
        })
        .await;
        let pid = cluster.nodes[leader].pid();
        // These reads wait in the paused leader's sockets, and are the first thing it sees when it
        // resumes.
        signal("STOP", pid);
        let (other, new) = (cluster.client(leader + 1), format!("new {pause}"));
        eventually("another leader to write", PATIENCE, async || {
            set(&other, &new).await.map_err(|e| e.to_string())
        })
        .await;
        let mut reads = JoinSet::new();
        for reader in 0..32 {
            let old = old.clone();
            let consistency = [Consistency::Linearizable, Consistency::Lease][reader % 2];
            reads.spawn(async move {
                let mut seen = Vec::new();
                let until = Instant::now() + Duration::from_secs(1);
                while seen.len() < 20 && Instant::now() < until {
                    seen.push(old.read("", "key", options(consistency), SHORT).await);
                }
                seen
            });
        }
        signal("CONT", pid);
        while let Some(seen) = reads.join_next().await {
            for answer in seen.unwrap() {
                match answer {
                    Ok(answer) => {
                        assert_eq!(answer.value, new.as_bytes(), "a stale value in pause {pause}");
                        fresh += 1;
                    }
                    Err(_) => refused += 1,
                }
            }
        }
        cluster.wait_ready().await;
    }
    println!("{pauses} pauses of the leader: {fresh} reads were fresh, {refused} were refused");
    assert!(fresh > 0);
}
