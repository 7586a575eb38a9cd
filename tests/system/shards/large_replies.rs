//! Writes that return large values to another shard, over a link that is slower than they are.

use futures::future::join_all;

use crate::harness::{Installation, Redis, network::Way};

const CLIENTS: usize = 300;
const VALUE_BYTES: usize = 1_000_000;

#[tokio::test(flavor = "multi_thread")]
async fn their_outcomes_do_not_pile_up_at_the_owner() {
    let prepared = Installation::prepare(&[1, 1], &["--memory-limit=512Mi"]);
    let all = prepared.with_network(1).started().await;
    let (owner, value) = (all.node(0), "v".repeat(VALUE_BYTES));
    let mut writer = Redis::connect(&owner.socket(3)).await.unwrap();
    writer.ask(&["SET", "value", &value]).await.unwrap();
    writer.ask(&["RPUSH", "ring", &value]).await.unwrap();
    let (before, address) = (owner.most_resident_bytes(), all.node(1).socket(3));
    all.answers_of(0).set(Way::Narrow);

    // Each request is tiny, and leaves an outcome of 1 MB.
    let ask = async |number: usize| {
        let seconds = (1000 + number).to_string();
        let commands = [&["GETEX", "value", "EX", &seconds][..], &["RPOPLPUSH", "ring", "ring"]];
        Redis::open(&address).await?.ask(commands[number % 2]).await
    };
    let replies = join_all((0..2 * CLIENTS).map(ask)).await;
    assert!(replies.contains(&Ok(value)), "none was served: {:?}", replies[0]);
    let growth = owner.most_resident_bytes() - before;
    assert!(growth < (CLIENTS * VALUE_BYTES / 2) as u64, "the owner has grown by {growth} bytes");
}
