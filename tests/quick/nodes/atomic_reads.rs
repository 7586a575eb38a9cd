//! All reads of a command or a transaction see one state, even with the least thresholds.
//! `tests/system/shards/atomic_reads` judges every command, large reads and spread keyspaces.

#[path = "../../system/shards/atomic_reads/judge.rs"]
mod judge;

use self::judge::{Client, pair};
use crate::harness::{Cluster, Options, released};

#[tokio::test(flavor = "multi_thread")]
async fn a_command_and_a_transaction_see_one_state() {
    // A release build has no seed.
    let args = if released() { Vec::new() } else { vec!["--threshold-seed=0".into()] };
    let cluster = Cluster::start(&Options { nodes: 1, args }).await;
    let mut writer = Client::connect(&cluster.nodes[0]).await;
    let mut reader = Client::connect(&cluster.nodes[0]).await;
    let [a, b] = pair("present");
    for case in [
        format!("MGET {a} none none none {b}"),
        format!("SET w 1; EXISTS {a} none none none {b}"),
        format!("MULTI; GET {a}; LRANGE none 0 -1; GET {b}; EXEC"),
    ] {
        let verdict = writer.judge("present", 20, async || reader.ask(&case).await).await;
        assert_eq!(verdict, Ok(()), "{case}");
    }
}
