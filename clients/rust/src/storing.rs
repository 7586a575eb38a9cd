//! Stores the values of a load in batches, and ends the leases of the keys without one.

use std::{collections::BTreeMap, mem, sync::Arc};

use bytes::Bytes;
use tokio::{sync::Semaphore, task::JoinHandle};

use super::{
    Client, Condition, Operation, SetOptions, Ttl,
    claim::{Claim, Renewal, is_outage},
    keyed::Keyed,
    near::Written,
    retry::Kind,
    types::{batch_operation, set_request},
    window::MAX_IN_FLIGHT,
};
use crate::proto::v1::{self as pb, batch_result::Result as Reply};

/// The most values in a batch, and their most bytes.
const MAX_STORES: usize = 256;
const MAX_BYTES: usize = 1 << 20;

/// A lease with its value.
pub(super) struct Loaded {
    pub(super) claim: Claim,
    pub(super) renewal: Renewal,
    pub(super) value: Bytes,
}

/// The tasks continue if the caller is dropped.
pub(super) fn settle(
    client: &Client,
    loaded: Vec<Loaded>,
    unused: Vec<Claim>,
    ttl: Ttl,
) -> Vec<JoinHandle<()>> {
    let mut shards = BTreeMap::<_, Vec<_>>::new();
    for one in loaded {
        let shard = client.pool.shard_of(&client.keyspace, &one.claim.name);
        shards.entry(shard).or_default().push(one);
    }
    let (slots, mut tasks) = (Arc::new(Semaphore::new(MAX_IN_FLIGHT)), Vec::new());
    for batch in shards.into_values().flat_map(batches) {
        let (client, slots) = (client.clone(), Arc::clone(&slots));
        tasks.push(tokio::spawn(async move {
            let _slot = slots.acquire().await;
            store_all(&client, batch, ttl).await;
        }));
    }
    for claim in unused {
        let slots = Arc::clone(&slots);
        tasks.push(tokio::spawn(async move {
            let _slot = slots.acquire().await;
            let _ = claim.release().await;
        }));
    }
    tasks
}

fn batches(loaded: Vec<Loaded>) -> Vec<Vec<Loaded>> {
    let (mut batches, mut batch, mut bytes) = (Vec::new(), Vec::new(), 0);
    for one in loaded {
        let more = one.claim.name.len() + one.value.len();
        if batch.len() == MAX_STORES || !batch.is_empty() && bytes + more > MAX_BYTES {
            batches.push(mem::take(&mut batch));
            bytes = 0;
        }
        bytes += more;
        batch.push(one);
    }
    batches.push(batch);
    batches
}

fn set_options(claim: &Claim, ttl: Ttl) -> SetOptions {
    SetOptions { condition: Condition::IfFilling(claim.token), ttl, ..SetOptions::default() }
}

/// Each value that the batch does not store is sent alone, which also reports its error.
async fn store_all(client: &Client, mut batch: Vec<Loaded>, ttl: Ttl) {
    let set = |Loaded { claim, value, .. }: &Loaded| {
        let set = Operation::set_with(claim.name.clone(), value.clone(), set_options(claim, ttl));
        batch_operation(&client.keyspace, set)
    };
    let mut results = Vec::new();
    if batch.len() > 1
        && let Ok(operations) = batch.iter().map(set).collect()
    {
        let keys = batch.iter().map(|one| one.claim.name.clone()).collect();
        let _own_write = client.own_write(Written::Keys(keys));
        let request = pb::BatchRequest { operations, read: None, session: None };
        // Another attempt does no harm, because each token counts only once.
        match client.call(Kind::Read, request.leader(), request).await {
            Ok(response) => results = response.results,
            Err(error) if is_outage(&error) => {
                tracing::warn!(key = ?batch[0].claim.name, %error, "cannot store loaded values");
                for one in &mut batch {
                    one.claim.take();
                }
                return;
            }
            Err(_) => {}
        }
    }
    let mut results = results.into_iter();
    for mut one in batch {
        if matches!(results.next().and_then(|reply| reply.result), Some(Reply::Set(_))) {
            one.claim.take();
        } else {
            store(client, one, ttl).await;
        }
    }
}

/// Writes a loaded value. If that fails, ends the lease.
async fn store(client: &Client, Loaded { mut claim, renewal, value }: Loaded, ttl: Ttl) {
    let (key, options) = (claim.name.clone(), set_options(&claim, ttl));
    let own_write = client.own_write(Written::Keys(vec![key.clone()]));
    let stored = match set_request(&client.keyspace, key.clone(), value, options) {
        // Another attempt does no harm, because the token counts only once.
        Ok(request) => client.call(Kind::Read, request.leader(), request).await.map(drop),
        Err(error) => Err(error),
    };
    drop((renewal, own_write));
    match stored {
        Err(error) if !error.is_not_held() => {
            tracing::warn!(?key, %error, "cannot store a loaded value");
            let _ = claim.release().await;
            return;
        }
        Err(_) => tracing::debug!(?key, "the lease has ended before its value was stored"),
        Ok(()) => {}
    }
    claim.take();
}
