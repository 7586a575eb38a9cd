//! The Rust client sends a call with one hash slot to the leader that owns it.
//!
//! `tests/compat/redis/test_spread.py` shows the same for clients of Redis Cluster.

use std::time::Duration;

use larder::{
    client::{Client, ClientError, Endpoint, Operation, Options, Txn},
    state::partition,
};

use crate::harness::{Installation, PATIENCE, converges};

/// A key of each of three shards.
const KEYS: [&str; 3] = ["b", "foo", "c"];

/// The nodes that answer a write, a read, a transaction and a write in a session.
async fn answering(client: &Client, key: &'static str) -> Result<[u64; 4], ClientError> {
    let txn = Txn::new().then(Operation::increment(key, 1));
    let headers = [
        client.set(key, "1").await?.header,
        client.get(key).await?.header,
        client.txn(txn).await?.header,
        client.exactly_once().increment(key, 1).await?.header,
    ];
    assert_eq!(client.get(key).await?.found.unwrap().value, "3");
    Ok(headers.map(|header| header.node.id))
}

/// Waits until each key's calls go to the leader of its shard. Returns these shards.
async fn goes_straight(client: &Client) -> Vec<u32> {
    converges("calls that go to the owners", PATIENCE, async || {
        let shards = client.shards().await.map_err(|error| error.to_string())?.shards;
        let mut owners = Vec::new();
        for key in KEYS {
            let partition = partition(key.as_bytes());
            let owner = shards.iter().find(|shard| {
                shard.keyspaces.iter().any(|keyspace| keyspace.partitions.contains(&partition))
            });
            let owner = owner.ok_or("no owner")?;
            let leader = owner.members.iter().find(|member| member.leader).ok_or("no leader")?;
            // With a stale map, the calls succeed too.
            let found = answering(client, key).await.unwrap();
            if found != [leader.node.id; 4] {
                return Err(format!("{found:?} answer for {key}, and not {:?}", leader.node));
            }
            owners.push(owner.number);
        }
        Ok(owners)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_client_follows_the_owners_of_partitions() {
    let all = Installation::start(&[1, 1, 1]).await;
    let endpoints = Endpoint::list(&all.node(0).endpoint()).unwrap();
    let options = Options { refresh: Duration::from_millis(250), ..Options::default() };
    let client = Client::new(endpoints, options).unwrap();
    client.set("first", "call").await.unwrap();
    all.spread("default").await;
    assert_eq!(goes_straight(&client).await, [0, 1, 2]);
    let batch = client.batch(KEYS.map(Operation::get).into()).await.unwrap();
    assert!(batch.results.iter().all(Result::is_ok), "{batch:?}");

    all.begin_move("default", 1).await.unwrap();
    all.balanced("default").await;
    assert_eq!(goes_straight(&client).await, [1, 1, 1]);
}
