//! Reads that exceed the thresholds of a release build.

use super::judge::{Client, pair};
use crate::harness::{Cluster, Installation, Node, Options};

/// Judges large reads through each of these nodes.
async fn judge(nodes: &[&Node]) {
    let mut writer = Client::connect(nodes[0]).await;
    writer.ask(&format!("RPUSH {{foo}}long{}", " e".repeat(5000))).await;
    writer.ask(&format!("MSET {{foo}}page {0} {{b}}page {0}", "x".repeat(50_000))).await;
    let absent = |count| (0..count).map(|n| format!(" none{n}")).collect::<String>();
    let [a, b] = pair("present");
    let cases = [
        format!("MULTI; GET {a}; LRANGE {{foo}}long 0 -1; GET {b}; EXEC"),
        format!("MGET {a} {{b}}page {} {b}", "{foo}none ".repeat(100)),
        format!("MGET {a} {} {b}", absent(2000)),
        format!("MGET {a} {} {b}", "{foo}page ".repeat(90)),
        format!("EXISTS {a} {} {b}", "{foo}none ".repeat(5000)),
        // These reads join the log entry of the writes.
        format!("SET w 1; {} MGET {a} {b}", format!("MGET {a} {b}; SET w 1;").repeat(4)),
    ];
    let mut torn = Vec::new();
    for (index, node) in nodes.iter().enumerate() {
        let mut reader = Client::connect(node).await;
        for case in &cases {
            let verdict = writer.judge("present", 20, async || reader.ask(case).await).await;
            torn.extend(verdict.err().map(|why| format!("node {index}, {case:.50}: {why}")));
        }
        let too_many = format!("MGET {}; PING", "{foo}page ".repeat(1400));
        let replies = reader.replies(&too_many).await;
        assert!(replies[0].as_ref().is_err_and(|error| error.contains("more than 64 MiB")));
        assert_eq!(replies[1].as_deref(), Ok("PONG"));
    }
    assert!(torn.is_empty(), "{torn:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deletion_after_large_replies_is_atomic_for_its_slot() {
    let all = Installation::start(&[1, 1]).await;
    all.spread("default").await;
    let (mut writer, mut reader) =
        (Client::connect(all.node(0)).await, Client::connect(all.node(1)).await);
    let keys: String = (0..40).map(|n| format!(" {{foo}}{n} {{b}}{n}")).collect();
    writer.ask(&format!("SET {{foo}}large {}", "x".repeat(600_000))).await;
    let write = async {
        for _ in 0..8 {
            writer.ask(&format!("MSET {keys} {{foo}}0 1 {{foo}}39 1")).await;
            writer.ask(&format!("{} DEL {keys}", "GETEX {foo}large PERSIST;".repeat(3))).await;
        }
    };
    let read = async { while reader.ask("EXISTS {foo}0 {foo}39").await != ["1"] {} };
    tokio::select! {
        () = write => {}
        () = read => panic!("only one of two keys of a slot is deleted"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn large_reads_see_one_state() {
    let cluster = Cluster::start(&Options { nodes: 1, args: Vec::new() }).await;
    judge(&[&cluster.nodes[0]]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn large_reads_of_a_slot_see_one_state_in_a_spread_keyspace() {
    let all = Installation::start(&[1, 1]).await;
    all.spread("default").await;
    judge(&[all.node(1), all.node(0)]).await;
}
