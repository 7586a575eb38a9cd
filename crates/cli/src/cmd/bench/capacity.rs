//! Keeps `larder bench` from evicting existing keys: checks that its own keys fit the free memory.
//!
//! Each shard evicts by itself, so the keys must fit on each shard that gets some of them.
//! `Capacity` has the free memory of these shards, and `Cost` estimates the bytes of a run. `fit`
//! lowers the default number of keys. `reserve` refuses a run that does not fit, and announces its
//! bytes to concurrent runs.

use super::{
    redis_servers::RedisServers,
    reservation::{RESERVATION_BYTES, Reservation, Store},
};
use crate::{
    bench::{MemoryUse, Options, Pacing, WorkloadKind},
    client::{Applied, Client, Policy},
    cmd::{
        Failure,
        databases::{find_keyspace, shares_default_memory},
        output::{complain, count},
    },
    state::{ENTRY_OVERHEAD_BYTES, PartitionSet, SLOTS, partition_of_slot, slot},
};

/// The longest counter, in bytes.
const COUNTER_BYTES: u64 = 20;
/// More than a list takes besides its elements, in bytes.
const LIST_BYTES: u64 = 1024;

/// The token of a lock in the Redis protocol, in bytes.
const TOKEN_BYTES: u64 = 16;
/// The workload `cache` evicts on purpose. Its keys may take so many times the max memory.
const CACHE_EXCESS: u64 = 10;

/// The shards on which a run could evict keys of its keyspace or database.
#[derive(Debug, Default)]
pub(super) struct Capacity {
    owners: Vec<Owner>,
    /// The max memory of all shards that evict, also of those without keys. 0 if there is none.
    max_bytes: u64,
}

/// A shard, or a Redis server, that owns some hash slots and has keys that a run could evict.
#[derive(Debug)]
struct Owner {
    /// For each hash slot, whether this owner has it.
    slots: Vec<bool>,
    /// The number of existing keys, which a run could evict.
    keys: u64,
    free_bytes: u64,
}

impl Capacity {
    /// Reads the capacity of a keyspace by gRPC. Empty if the keyspace is unknown or never evicts.
    pub(super) async fn of_keyspace(client: &Client, name: &str) -> Result<Self, Failure> {
        let (mut capacity, all) = (Self::default(), client.keyspaces().await?.keyspaces);
        let found = find_keyspace(&all, name);
        let Some(whole) = found.filter(|it| it.policy != Some(Policy::NoEviction)) else {
            return Ok(capacity);
        };
        let memory = |keys, bytes, max_bytes| MemoryUse { keys, bytes, max_bytes };
        if !whole.spread {
            // A run in "default" or in a database also evicts the keys of the others.
            let group = all.iter().filter(|one| shares_default_memory(one)).map(|one| one.keys);
            let keys = if shares_default_memory(&whole) { group.sum() } else { whole.keys };
            capacity.add(memory(keys, whole.bytes, whole.effective_cap_bytes), |_| true);
            return Ok(capacity);
        }
        let placed = client.shards().await?.shards.into_iter().flat_map(|shard| shard.keyspaces);
        for part in placed.filter(|placed| placed.name == name) {
            let used = memory(part.keys, part.bytes, part.effective_cap_bytes);
            capacity.add_shard(part.partitions.into_iter().collect(), used);
        }
        Ok(capacity)
    }

    /// Reads the capacity from each server's `INFO`, in which a Larder node may list its shards.
    pub(super) async fn of_redis(all: &RedisServers) -> Result<Self, Failure> {
        let mut capacity = Self::default();
        for (index, (endpoint, server)) in all.servers.iter().enumerate() {
            let info = server.info().await.map_err(|kind| {
                refusal(format!(
                    "the free memory of {endpoint} is unknown, because INFO failed ({kind})"
                ))
            })?;
            if info.text("maxmemory_policy") == Some("noeviction") {
                continue;
            }
            let shards = info.memory_by_shard();
            if shards.is_empty() {
                let has_slot = |slot| !all.is_cluster() || all.routes.owner(slot) == index;
                capacity.add(info.memory(), has_slot);
            }
            shards.into_iter().for_each(|(partitions, used)| capacity.add_shard(partitions, used));
        }
        Ok(capacity)
    }

    /// Adds the shard that owns these partitions. An empty set means the whole keyspace.
    fn add_shard(&mut self, partitions: PartitionSet, used: MemoryUse) {
        self.add(used, |slot| partitions.is_empty() || partitions.has(partition_of_slot(slot)));
    }

    /// Adds an owner, unless it has no keys to evict, no max memory, or no hash slot.
    fn add(&mut self, used: MemoryUse, has_slot: impl Fn(u16) -> bool) {
        let (MemoryUse { keys, bytes, max_bytes }, slots) = (used, (0..SLOTS).map(has_slot));
        let slots: Vec<_> = slots.collect();
        self.max_bytes += if slots.contains(&true) { max_bytes } else { 0 };
        if keys > 0 && max_bytes > 0 && slots.contains(&true) {
            self.owners.push(Owner { slots, keys, free_bytes: max_bytes.saturating_sub(bytes) });
        }
    }

    /// Lowers the workload's number of keys to the number that fits, unless not even one key fits.
    pub(super) fn fit(&self, options: &mut Options) {
        let keys = self.fitting_keys(Cost::of(options));
        if (1..options.workload.keys).contains(&keys) {
            complain(&format!("using {}, because more could evict others", count(keys, "key")));
            options.workload.keys = keys;
        }
    }

    /// A warning if the run would evict its own keys, beyond what its workload intends.
    pub(super) fn excess(&self, options: &Options) -> Option<String> {
        let (Cost { per_key, .. }, workload) = (Cost::of(options), &options.workload);
        let (needed, max_bytes) = (workload.keys.saturating_mul(per_key), self.max_bytes);
        let (factor, other) = match workload.kind {
            WorkloadKind::Cache => (CACHE_EXCESS, "more memory"),
            _ => (1, "--workload cache"),
        };
        let most_bytes = max_bytes.saturating_mul(factor);
        (1..needed).contains(&most_bytes).then(|| {
            format!(
                "the keys of this run take {needed} bytes, and the max memory is {max_bytes}, so \
                 the run measures evictions and misses; use at most --keys {}, or {other}",
                most_bytes / per_key
            )
        })
    }

    /// How many keys a run may have in total, whichever hash slots its random prefix leads to.
    fn fitting_keys(&self, cost: Cost) -> u64 {
        let fitting = |owner: &Owner| {
            let spare = owner.free_bytes.checked_sub(cost.fixed);
            let keys = spare.map_or(0, |spare| spare.checked_div(cost.per_key).unwrap_or(u64::MAX));
            let slots = owner.slots.iter().filter(|has| **has).count() as u64;
            // `keys` fit on this owner, which gets only the share of its slots. That share varies,
            // so allow for four standard deviations before scaling up to all slots.
            let mean = keys.saturating_sub(4 * keys.isqrt());
            keys.max(mean.saturating_mul(SLOTS.into()) / slots)
        };
        self.owners.iter().map(fitting).min().unwrap_or(u64::MAX)
    }

    /// Reserves memory for the keys of a run. `None` if the run has nothing to evict.
    ///
    /// Fails if the run could evict existing keys, alone or together with concurrent runs.
    pub(super) async fn reserve(
        &self,
        options: &Options,
        store: Store,
    ) -> Result<Option<Reservation>, Failure> {
        let needs = self.needs(options);
        let spare = |(owner, needed): &&(&Owner, u64)| owner.free_bytes.checked_sub(*needed);
        let Some(&(fullest, needed)) = needs.iter().min_by_key(spare) else { return Ok(None) };
        let free = fullest.free_bytes;
        let scope = if fullest.slots.contains(&false) { " on one shard" } else { "" };
        let taken = format!("the keys of this run take {needed} bytes{scope}");
        if needed > free {
            let less = match self.fitting_keys(Cost::of(options)) {
                0 => "a smaller --value-size, fewer --clients".to_owned(),
                keys => format!("at most --keys {keys}"),
            };
            return Err(refusal(format!(
                "{taken}, and {free} are free beside {} of others; use {less}, or an empty \
                 --keyspace",
                count(fullest.keys, "key"),
            )));
        }
        // A reservation is one number that counts on every shard, so reserve the largest need.
        let most = needs.iter().map(|(_, needed)| *needed).fold(0, u64::max);
        let failed = |why| refusal(format!("the memory for this run cannot be reserved ({why})"));
        let (reservation, others) = Reservation::new(store, most).await.map_err(failed)?;
        if needed.saturating_add(others) <= free {
            return Ok(Some(reservation));
        }
        reservation.release().await;
        Err(refusal(format!(
            "{taken}, {free} are free, and other runs of `larder bench` have reserved {others}; \
             wait for those runs, or use an empty --keyspace"
        )))
    }

    /// The bytes that a run takes on each owner.
    fn needs(&self, options: &Options) -> Vec<(&Owner, u64)> {
        let (workload, cost) = (&options.workload, Cost::of(options));
        // The run's keys in each hash slot. They are counted only if some owner lacks a slot.
        let mut by_slot = vec![0_u64; SLOTS.into()];
        if self.owners.iter().any(|owner| owner.slots.contains(&false)) {
            for number in 0..workload.keys {
                by_slot[usize::from(slot(workload.key(number).as_bytes()))] += 1;
            }
        }
        let needed = |owner: &Owner| {
            let elsewhere = by_slot.iter().zip(&owner.slots).filter(|(_, has)| !**has);
            let keys = workload.keys - elsewhere.map(|(keys, _)| keys).sum::<u64>();
            keys * cost.per_key + cost.fixed
        };
        self.owners.iter().map(|owner| (owner, needed(owner))).collect()
    }
}

/// The bytes that a run takes.
#[derive(Clone, Copy)]
struct Cost {
    per_key: u64,
    /// The bytes that do not grow with the number of keys: queued jobs, held locks, and the key of
    /// the reservation.
    fixed: u64,
}

impl Cost {
    fn of(options: &Options) -> Self {
        let (workload, value) = (&options.workload, options.workload.value_bytes as u64);
        let in_flight = match options.pacing {
            Pacing::Closed => options.clients,
            Pacing::Open { max_in_flight, .. } => max_in_flight,
        };
        let in_flight = in_flight as u64 * u64::from(workload.mode.in_flight());
        let (value, jobs) = match workload.kind {
            WorkloadKind::Counter | WorkloadKind::RateLimit => (COUNTER_BYTES, 0),
            WorkloadKind::Queue => (LIST_BYTES, in_flight * (value + ENTRY_OVERHEAD_BYTES)),
            WorkloadKind::Lock => (TOKEN_BYTES, 0),
            _ => (value, 0),
        };
        let per_key = workload.key(0).len() as u64 + value + ENTRY_OVERHEAD_BYTES;
        if workload.kind == WorkloadKind::Lock {
            // A key exists only while a client holds its lock.
            let held = in_flight.min(workload.keys) * per_key;
            return Self { per_key: 0, fixed: held + RESERVATION_BYTES };
        }
        Self { per_key, fixed: jobs + RESERVATION_BYTES }
    }
}

fn refusal(why: String) -> Failure {
    let message = format!("nothing was written: {why}. To run and evict other keys, add --evict");
    Failure::Unmet { message, applied: Applied::No }
}
