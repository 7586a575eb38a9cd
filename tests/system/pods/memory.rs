//! Settings and events that follow from the members and from time, on complete nodes: the feature
//! level, the memory budget, expiry without writes, and access hints from followers.

use std::time::Duration;

use bytes::Bytes;
use larder::{
    admission::memory_budget::MemoryBudget,
    error::Result,
    service::{Consistency, Ctx},
    state::{
        Applied, Command, Condition, FEATURE_LEVEL, Found, LimitsInfo, Operation, Policy, Query,
        Ttl, ValueType,
    },
};

use super::fleet::{Fleet, Options, SOON, converges, stays};

const MIB: u64 = 1 << 20;
const SOON_ENOUGH: Ctx = Ctx::within(SOON);

async fn set(fleet: &Fleet, ordinal: u32, key: &str, bytes: usize, ttl: Ttl) -> Result<Applied> {
    let operation = Operation::Set {
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: vec![7; bytes].into(),
        condition: Condition::None,
        ttl,
        value_type: ValueType::String,
        return_previous: false,
    };
    fleet.cache(ordinal).write(Command::new(operation), SOON_ENOUGH).await
}

/// Returns for each key whether a node holds it.
async fn held(fleet: &Fleet, ordinal: u32, keys: &[String], consistency: Consistency) -> Vec<bool> {
    let keys = keys.iter().map(|key| Bytes::copy_from_slice(key.as_bytes())).collect();
    let answer =
        fleet.cache(ordinal).read(Query::Get { keyspace: 0, keys }, consistency, SOON_ENOUGH).await;
    match answer.unwrap().found {
        Found::Values { values, .. } => values.iter().map(Option::is_some).collect(),
        other => panic!("{other:?}"),
    }
}

async fn limits(fleet: &Fleet, ordinal: u32) -> LimitsInfo {
    let answer =
        fleet.cache(ordinal).read(Query::Limits, Consistency::Linearizable, SOON_ENOUGH).await;
    match answer.unwrap().found {
        Found::Limits(limits) => limits,
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_has_the_level_and_the_smallest_budget_of_its_members() {
    let memory = [(0, 1024 * MIB), (1, 256 * MIB)].into();
    let mut fleet = Fleet::formed(Options { memory, ..Options::replicas(3) }).await;
    // Node 2 has no limit. The leader set both values before activation, so before any write.
    for ordinal in 0..3 {
        assert_eq!(limits(&fleet, ordinal).await.budget, MemoryBudget::of(256 * MIB).entries);
        assert_eq!(fleet.status(ordinal).feature_level, FEATURE_LEVEL);
    }
    // A member restarts with less memory, and then with more.
    for (ordinal, memory, budget) in [(2, 128 * MIB, 128 * MIB), (2, 512 * MIB, 256 * MIB)] {
        fleet.stop(&[ordinal]).await;
        fleet.set_memory(ordinal, memory);
        fleet.start(ordinal).await;
        converges("the budget of the smallest", async || match limits(&fleet, 0).await.budget {
            found if found == MemoryBudget::of(budget).entries => Ok(()),
            found => Err(format!("{found}")),
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_expire_without_client_writes_and_an_idle_cluster_writes_nothing() {
    let fleet = Fleet::formed(Options::replicas(3)).await;
    for ordinal in 0..3 {
        set(&fleet, ordinal, &format!("short-{ordinal}"), 10, Ttl::After(300)).await.unwrap();
    }
    set(&fleet, 0, "long", 10, Ttl::After(3_600_000)).await.unwrap();
    set(&fleet, 0, "for ever", 10, Ttl::Never).await.unwrap();
    for ordinal in 0..3 {
        converges("the short ones to be removed", async || match fleet.status(ordinal).keys {
            2 => Ok(()),
            keys => Err(format!("{keys} keys on node {ordinal}")),
        })
        .await;
    }
    let before = converges("all that was to be written", async || {
        let at = [0, 1, 2].map(|ordinal| fleet.status(ordinal).raft.last_log_index);
        if at[0] == at[1] && at[1] == at[2] { Ok(at) } else { Err(format!("{at:?}")) }
    })
    .await;
    stays("an idle cluster writes nothing", || {
        match [0, 1, 2].map(|ordinal| fleet.status(ordinal).raft.last_log_index) {
            at if at == before => Ok(()),
            at => Err(format!("{at:?} after {before:?}")),
        }
    })
    .await;
    // After an idle hour, the long-lived key expires without a client write too.
    fleet.world.pass(Duration::from_secs(3600));
    for ordinal in 0..3 {
        converges("the long one to be removed", async || match fleet.status(ordinal).keys {
            1 => Ok(()),
            keys => Err(format!("{keys} keys on node {ordinal}")),
        })
        .await;
    }
    let hashes = converges("one applied index", async || {
        let statuses = [0, 1, 2].map(|ordinal| fleet.status(ordinal));
        match statuses.each_ref().map(|status| status.raft.applied_index) {
            at if at == [at[0]; 3] => Ok(statuses.map(|status| status.state_hash)),
            at => Err(format!("{at:?}")),
        }
    })
    .await;
    assert_eq!(hashes, [hashes[0]; 3]);
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_read_only_on_followers_are_not_evicted() {
    let fleet = Fleet::formed(Options::replicas(3)).await;
    let leader = fleet.leader().await;
    let followers: Vec<u32> = (0..3).filter(|ordinal| *ordinal != leader).collect();
    let name = |n: usize| format!("key-{n:04}");
    for n in 0..100 {
        set(&fleet, leader, &name(n), 10_000, Ttl::Never).await.unwrap();
    }
    let allkeys = Operation::SetKeyspace { cap: None, policy: Some(Policy::AllKeys), evict: false };
    fleet.cache(leader).write(Command::new(allkeys), SOON_ENOUGH).await.unwrap();
    let cap = limits(&fleet, leader).await.bytes;
    let limit = Command::new(Operation::SetLimits { cap, evict: true });
    fleet.cache(leader).write(limit, SOON_ENOUGH).await.unwrap();

    let hot: Vec<String> = (0..10).map(|n| name(n * 10)).collect();
    for n in 100..250 {
        for follower in &followers {
            held(&fleet, *follower, &hot, Consistency::LOCAL).await;
        }
        set(&fleet, leader, &name(n), 10_000, Ttl::Never).await.unwrap();
    }
    let there = |held: Vec<bool>| held.iter().filter(|held| **held).count();
    let cold: Vec<String> = (0..10).map(|n| name(n * 10 + 1)).collect();
    let (hot, cold) = (
        there(held(&fleet, leader, &hot, Consistency::Linearizable).await),
        there(held(&fleet, leader, &cold, Consistency::Linearizable).await),
    );
    assert!(
        hot >= 9 && cold <= 3,
        "{hot} of 10 that were read stayed, and {cold} of 10 that were not"
    );
}
