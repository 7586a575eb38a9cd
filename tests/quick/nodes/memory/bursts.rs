//! A burst of messages disconnects no subscriber that reads.

use futures::future::join_all;
use tokio::time::timeout;

use super::{connect, one_node};
use crate::harness::{Cluster, PATIENCE};

const SUBSCRIBERS: usize = 150;
const MESSAGES: usize = 1000;

/// Checks that each subscriber gets the numbers below [`MESSAGES`], in order.
async fn assert_all_arrive(subscription: &[&str], burst: &[&str]) {
    let cluster = Cluster::start(&one_node("256Mi")).await;
    let mut subscribers = Vec::new();
    for _ in 0..SUBSCRIBERS {
        let mut subscriber = connect(&cluster).await;
        subscriber.ask(subscription).await.unwrap();
        subscribers.push(subscriber);
    }
    connect(&cluster).await.ask(burst).await.unwrap();
    let reading = subscribers.into_iter().map(async |mut subscriber| {
        for number in 0..MESSAGES {
            let message = subscriber.reply().await.unwrap();
            assert!(message.ends_with(&format!(" {number:03}]")), "{message}");
        }
    });
    timeout(PATIENCE, join_all(reading)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn of_notifications() {
    let keys: Vec<_> = (0..MESSAGES).map(|number| format!("{number:03}")).collect();
    let pairs = keys.iter().flat_map(|key| [key, "v"]);
    let burst: Vec<_> = std::iter::once("MSET").chain(pairs).collect();
    assert_all_arrive(&["SUBSCRIBE", "__keyevent@0__:set"], &burst).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn of_a_script_on_many_channels() {
    let script = "for n = 0, ARGV[1] - 1 do redis.call('PUBLISH', n, string.format('%03d', n)) end";
    assert_all_arrive(&["PSUBSCRIBE", "*"], &["EVAL", script, "0", &MESSAGES.to_string()]).await;
}
