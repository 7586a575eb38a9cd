//! Until a wiped node has caught up, its shard has two members with its address.

use std::collections::BTreeSet;

use super::{
    resp::Redis,
    support::{ensure, set},
};
use crate::harness::{
    Installation, PATIENCE, content, converges,
    network::{Network, Way},
};

const WIPED: usize = 2;
/// The slow link takes over a minute for these values.
const VALUES: u64 = 10;
const VALUE_BYTES: usize = 900_000;

/// Whether shard 0 knows two members of shard 1 with one address.
async fn shares_its_address(all: &Installation) -> Result<(), String> {
    let members = all.list(0).await?.swap_remove(1).members;
    let addresses: BTreeSet<_> = members.iter().map(|one| one.client_address.as_str()).collect();
    let is_shared = addresses.len() < members.len() && !addresses.contains("");
    ensure(is_shared, format!("{members:?}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn other_shards_reach_a_wiped_node_once() {
    let mut all = Installation::prepare(&[1, 3], &[]);
    let network = Network::between(&mut all.shards[1], 1);
    all.start_all().await;
    all.create("far", 1).await;
    for number in 0..VALUES {
        let mut request = set("far", number, "");
        request.value = content(number, VALUE_BYTES);
        all.at(0).call(request).await.unwrap();
    }
    let node = &mut all.shards[1].nodes[WIPED];
    node.kill();
    node.wipe();
    network.set_incoming(WIPED, Way::Slow);
    node.start();
    let socket = node.socket(3);
    converges("the new member beside the old one", PATIENCE, async || {
        shares_its_address(&all).await
    })
    .await;

    let mut subscriber = converges("a connection to the wiped node", PATIENCE, async || {
        Redis::try_at(&socket, "0").await.ok_or("it does not serve".into())
    })
    .await;
    subscriber.is("CLIENT SETNAME listener", "OK").await;
    let mut other = Redis::connect(&all, 0).await;
    let listed = converges("the subscriber in CLIENT LIST", PATIENCE, async || {
        let count = other.ask("CLIENT LIST").await.matches("name=listener").count();
        ensure(count > 0, "it is missing").map(|()| count)
    })
    .await;
    // The node would still apply messages from before the subscription.
    let refusal = subscriber.ask("SUBSCRIBE news").await;
    assert!(refusal.starts_with("-MASTERDOWN"), "{refusal}");
    assert_eq!(listed, 1, "the lines of the subscriber in CLIENT LIST");
    shares_its_address(&all).await.expect("the wiped node is still catching up");
}
