//! How much a keyspace can take without an eviction, as the cluster reports it.

use crate::{
    client::{Client, ClientError, Keyspace, PlacedKeyspace, Policy},
    cmd::databases::{find_keyspace, shares_default_memory},
    state::{DEFAULT_KEYSPACE_NAME, PartitionSet, ValueSize, partition},
};

/// The max memory and the free memory of a keyspace at one moment. `Default` means no limit.
#[derive(Debug, Clone, Default)]
pub(crate) struct Capacity {
    /// The keyspace whose max memory applies: "default" for a database without one of its own.
    pub(crate) owner: String,
    /// Whether the policy evicts keys. Otherwise the cluster refuses what does not fit.
    pub(crate) evicts: bool,
    /// Whether it may have keys that the policy can evict. Otherwise the cluster refuses what does
    /// not fit, as long as no key has a TTL.
    pub(super) has_victims: bool,
    /// One for each shard on which the keyspace has a max memory.
    pub(crate) shares: Vec<Share>,
}

/// The memory of a keyspace on one shard, in counted bytes.
#[derive(Debug, Clone)]
pub(crate) struct Share {
    pub(crate) shard: u32,
    /// The partitions on this shard; all of them unless the keyspace is spread.
    partitions: PartitionSet,
    pub(crate) free: u64,
    /// The max memory. If databases share it, this includes the bytes that the others use.
    pub(crate) cap: u64,
}

impl Capacity {
    /// Asks the cluster. `None` if there is no such keyspace.
    ///
    /// # Errors
    /// If no node answers.
    pub(crate) async fn of(client: &Client, name: &str) -> Result<Option<Self>, ClientError> {
        let all = client.keyspaces().await?.keyspaces;
        let Some(keyspace) = find_keyspace(&all, name) else { return Ok(None) };
        // The numbered databases and "default" may share one max memory. They are its members.
        let is_shared = shares_default_memory(&keyspace);
        let is_member =
            |one: &&Keyspace| one.name == name || is_shared && shares_default_memory(one);
        let mut placed = Vec::new();
        for member in all.iter().filter(is_member) {
            placed.extend(placements(client, member).await?);
        }
        // An unused database has the free memory of "default" on shard 0.
        let is_listed = all.iter().any(|one| one.name == name);
        let is_own = |(shard, one): &&(u32, PlacedKeyspace)| match is_listed {
            true => one.name == name,
            false => *shard == 0 && one.name == DEFAULT_KEYSPACE_NAME,
        };
        let share = |(shard, own): &(u32, PlacedKeyspace)| {
            let others = placed.iter().filter(|(at, one)| at == shard && one.name != own.name);
            (own.effective_cap_bytes > 0).then(|| Share {
                shard: *shard,
                partitions: match keyspace.spread {
                    true => own.partitions.iter().copied().collect(),
                    false => PartitionSet::ALL,
                },
                free: own.effective_cap_bytes.saturating_sub(own.bytes),
                cap: own.effective_cap_bytes + others.map(|(_, one)| one.bytes).sum::<u64>(),
            })
        };
        Ok(Some(Self {
            owner: if is_shared { DEFAULT_KEYSPACE_NAME } else { name }.to_owned(),
            evicts: keyspace.policy != Some(Policy::NoEviction),
            has_victims: keyspace.policy == Some(Policy::AllKeys)
                || all.iter().filter(is_member).any(|one| one.expiring_keys != Some(0)),
            shares: placed.iter().filter(is_own).filter_map(share).collect(),
        }))
    }

    /// The share that a key belongs to; `None` if no cap applies to the key.
    pub(crate) fn share(&self, key: &[u8]) -> Option<&Share> {
        let partition = partition(key);
        self.shares.iter().find(|share| share.partitions.has(partition))
    }

    /// If a write of `added` bytes that frees `freed` bytes fits, deducts it from the free memory
    /// and returns true.
    pub(super) fn take(&mut self, key: &[u8], added: u64, freed: u64) -> bool {
        let partition = partition(key);
        let share = self.shares.iter_mut().find(|share| share.partitions.has(partition));
        let Some(share) = share else { return true };
        let left = (share.free + freed).checked_sub(added);
        share.free = left.unwrap_or(share.free);
        left.is_some()
    }

    /// Checks that a key would fit if the keyspace were empty.
    ///
    /// # Errors
    /// The key's limit, and what to do.
    pub(crate) fn check(&self, key: &[u8], size: ValueSize) -> Result<(), String> {
        let Some(Share { cap, .. }) = self.share(key) else { return Ok(()) };
        let (most, what) = match self.evicts && size.length().is_none() {
            true => (cap / 2, "the collection exceeds half of the max memory of an evicting"),
            false => (*cap, "the key exceeds the max memory of its"),
        };
        if size.counted(key) <= most {
            return Ok(());
        }
        Err(format!(
            "{what} keyspace, {cap} bytes; raise that (larder keyspace set, larder limits set)"
        ))
    }
}

/// The usage and limit of a keyspace on each shard that holds it, with the shard's number.
async fn placements(
    client: &Client,
    keyspace: &Keyspace,
) -> Result<Vec<(u32, PlacedKeyspace)>, ClientError> {
    let Keyspace { ref name, bytes, effective_cap_bytes, shard, spread, .. } = *keyspace;
    if !spread {
        let name = name.clone();
        let whole = PlacedKeyspace { name, bytes, effective_cap_bytes, ..Default::default() };
        return Ok(vec![(shard, whole)]);
    }
    let shards = client.shards().await?.shards.into_iter();
    let of_name = |all: Vec<PlacedKeyspace>| all.into_iter().find(|one| one.name == *name);
    Ok(shards.filter_map(|shard| Some((shard.number, of_name(shard.keyspaces)?))).collect())
}
