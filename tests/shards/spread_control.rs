//! What operators do with a spread keyspace: spread, rebalance, gather and drain it.

use larder::{
    proto::v1::{self as pb, batch_operation::Operation},
    state::layout,
};

use crate::{
    harness::{Installation, PATIENCE},
    support::*,
};

/// Checks that each shard lists the partitions of the layout. Returns the keys of each shard.
async fn assert_layout(all: &Installation, name: &str, active: u32) -> Vec<u64> {
    let shards = all.list(0).await.unwrap();
    let places = Installation::places(&shards, name);
    assert_eq!(places.len(), active as usize, "{shards:?}");
    for (shard, found) in &places {
        let wanted = (0..=u8::MAX).filter(|one| layout(active)[usize::from(*one)] == *shard as u8);
        assert_eq!(found.partitions, wanted.collect::<Vec<_>>(), "shard {shard}");
        assert_eq!((found.moves_left, &found.moving), (0, &None::<pb::KeyspaceMove>));
    }
    places.iter().map(|(_, found)| found.keys).collect()
}

/// Writes small keys, each with its number as the value.
async fn write_keys(all: &Installation, keyspace: &str, count: usize) {
    let writes: Vec<_> = (0..count).map(|n| Operation::Set(set(keyspace, n, n))).collect();
    for writes in writes.chunks(1000) {
        all.at(0).batch(writes.to_vec(), PATIENCE).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn default_is_spread_over_three_shards_with_its_data() {
    let all = Installation::start(&[1, 1, 1]).await;
    write_keys(&all, "", 3000).await;
    all.spread("default").await;
    let keys = assert_layout(&all, "default", 3).await;
    assert!(keys.iter().sum::<u64>() == 3000 && keys.iter().all(|keys| *keys > 900), "{keys:?}");
    for shard in 0..3 {
        let listed = keyspace(&all.at(shard), "default").await;
        assert_eq!((listed.keys, listed.spread), (3000, true));
    }
    all.converged().await;
}
