//! SIGTERM: the node transfers its leadership, finishes requests in flight, and exits with 0. Other
//! signals do no harm.

use std::{os::fd::AsRawFd, time::Duration};

use crate::harness::{Cluster, Load, Options, Workload, converges, eventually, full_pipe, signal};

#[tokio::test(flavor = "multi_thread")]
async fn a_rolling_restart_fails_no_request() {
    let mut cluster = Cluster::start(&Options::default()).await;
    let load = Load::start(&cluster, Workload { seed: 5, ..Workload::default() });
    // Stops the leader each time. One more round than there are nodes ensures that a transfer is
    // seen.
    for _ in 0..4 {
        load.more("before", 100).await;
        let leader = cluster.leader().await;
        let term = cluster.status(leader).await.unwrap().term;
        cluster.nodes[leader].terminate();
        let other = (leader + 1) % 3;
        eventually("another leader", Duration::from_secs(10), async || {
            let status = cluster.status(other).await?;
            match status.leader {
                Some(l) if l.name != leader.to_string() => Ok(()),
                known => Err(format!("{known:?} in term {}", status.term)),
            }
        })
        .await;
        let exit = cluster.nodes[leader].exit(Duration::from_secs(15)).await;
        assert_eq!(exit.code, Some(0), "said: {}", exit.log);
        // Otherwise the others would have had to wait for an election timeout.
        assert!(exit.log.contains("leadership transferred"), "term {term}: {}", exit.log);
        load.more("with two", 100).await;
        cluster.nodes[leader].start();
        cluster.nodes[leader].wait_ready(Duration::from_secs(30)).await;
    }
    load.more("after", 100).await;
    let seen = load.finish(&cluster).await;
    println!("{} operations, {} retryable failures", seen.ops.len(), seen.failures.len());
    let worse: Vec<_> = seen.failures.iter().filter(|f| !f.surely_not_applied).collect();
    assert!(
        worse.is_empty(),
        "{} failures are not simply to be retried: {}",
        worse.len(),
        worse[0]
    );
    cluster.converged().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_a_cluster_stops_too() {
    let mut cluster = Cluster::prepare(&Options::default());
    cluster.nodes[0].start();
    eventually("the node to wait for its seeds", Duration::from_secs(10), async || {
        match cluster.nodes[0].http("/readyz").await? {
            (503, _) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    cluster.nodes[0].terminate();
    let exit = cluster.nodes[0].exit(Duration::from_secs(10)).await;
    assert_eq!(exit.code, Some(0), "said: {}", exit.log);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_log_that_nobody_reads_stops_neither_writes_nor_the_node() {
    let (_reader, writer) = full_pipe();
    let mut cluster = Cluster::prepare(&Options::default());
    let pipe = format!("/proc/{}/fd/{}", std::process::id(), writer.as_raw_fd());
    for node in &mut cluster.nodes {
        node.wrapper = ["sh", "-c", "exec \"$@\" >\"$0\" 2>&1", &pipe].map(str::to_owned).into();
    }
    cluster.start_all();
    cluster.wait_ready().await;
    cluster.client(0).set("key", "value").await.unwrap();
    for node in &mut cluster.nodes {
        node.terminate();
        assert_eq!(node.exit(Duration::from_secs(20)).await.code, Some(0));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn signals_that_mean_nothing_to_a_node_do_no_harm() {
    let mut cluster = Cluster::start(&Options { nodes: 1, ..Options::default() }).await;
    let harmless = ["HUP", "USR1", "USR2", "ALRM", "VTALRM", "PROF", "IO", "XFSZ", "34", "64"];
    for name in harmless {
        signal(name, cluster.nodes[0].pid());
    }
    for name in ["SIGHUP", "SIGUSR1", "SIGUSR2"] {
        converges("a line in the log", Duration::from_secs(10), async || {
            let log = cluster.nodes[0].output();
            log.contains(&format!("{name}: ignored")).then_some(()).ok_or(log)
        })
        .await;
    }
    cluster.client(0).set("key", "value").await.unwrap();
    signal("QUIT", cluster.nodes[0].pid());
    let exit = cluster.nodes[0].exit(Duration::from_secs(15)).await;
    assert_eq!(exit.code, Some(0), "said: {}", exit.log);
}
