//! `larder hotkeys` counts the clients of all nodes, and finds the largest keys of all shards.

use larder::proto::v1::{self as pb, batch_operation::Operation};
use serde_json::Value;

use super::{output::*, resp::Redis, support::*};
use crate::harness::{Installation, PATIENCE, only};

#[tokio::test(flavor = "multi_thread")]
async fn keys_of_both_protocols_and_all_nodes_count() {
    let all = Installation::start(&[2, 1]).await;
    all.create("1", 1).await;
    all.spread("").await;
    fill(&all.at(0), "", 200).await;
    let mut redis = Redis::connect(&all, 1).await;
    redis.is(&format!("RPUSH long{}", " element".repeat(3000)), "3000").await;
    all.at(0).set("wide", "x".repeat(100_000)).await.unwrap();
    // The load must add no key, because the sizes are those of some moment during it.
    redis.is("MSET counter 0 batched 0", "OK").await;
    // A follower looks at the sizes, and these reads wait until it has applied all writes.
    for node in &all.shards[0].nodes {
        for key in ["counter", "batched", "wide", "b"] {
            only(node).get(key).await.unwrap();
        }
    }
    let grpc = only(&all.shards[0].nodes[1]);
    let load = async {
        loop {
            redis.try_ask("GET shared\nINCR counter\nMULTI\nLLEN queued\nEXEC").await.unwrap();
            grpc.get("shared").await.unwrap();
            grpc.batch(vec![Operation::Set(set("", "batched", ""))], PATIENCE).await.unwrap();
            grpc.call(get("1", "elsewhere")).await.unwrap();
        }
    };
    let found = tokio::select! {
        found = cli_json(all.node(0), &["hotkeys", "--duration", "2s"]) => found,
        never = load => never,
    };
    let busiest = found["busiest"].as_array().unwrap().iter();
    let kinds =
        |one: &Value| format!("{} {} {}", one["key"], one["reads"] != 0, one["writes"] != 0);
    let mut busiest = Vec::from_iter(busiest.map(kinds));
    busiest[1..].sort();
    let expected = [
        r#""shared" true false"#,
        r#""batched" false true"#,
        r#""counter" false true"#,
        r#""queued" true false"#,
    ];
    assert_eq!(busiest, expected, "{found}");
    let largest = &found["largest"];
    assert_eq!([&largest[0]["type"], &largest[1]["key"]], ["list", "wide"], "{found}");
    assert_eq!(largest[0]["bytes"].to_string(), redis_size(&all, "long").await);
    assert_eq!(found["examined"], 204);

    let found =
        cli_json(all.node(1), &["hotkeys", "key-0000", "--duration=1ms", "--limit=3"]).await;
    assert_eq!((&found["examined"], found["largest"].as_array().unwrap().len()), (&10.into(), 3));
    cli_refuses(all.node(0), &["hotkeys", "--keyspace", "missing"], "missing").await;
    let long = pb::SampleKeysRequest { duration_ms: 31_000, ..Default::default() };
    assert_eq!(all.at(0).call(long).await.unwrap_err().code, tonic::Code::InvalidArgument);
}

async fn redis_size(all: &Installation, key: &str) -> String {
    Redis::connect(all, 0).await.ask(&format!("MEMORY USAGE {key}")).await
}
