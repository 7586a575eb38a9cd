//! Evicts keys in slices before a write that would evict very many at once.
//!
//! All reads wait while an entry is applied, and a large value can displace a hundred thousand
//! small keys. So the leader first runs such a write on a fork that evicts nothing. If the write
//! succeeds there, the leader frees its growth with [`Operation::Evict`]. This is only an aid: the
//! write itself still evicts whatever it lacks.

use crate::{
    Command, Cost, ENTRY_OVERHEAD_BYTES, LogPosition, MAX_BATCH_BYTES, METERED_LEVEL, Machine,
    Operation, Touched,
    eviction::EVICTION_SLICE,
    hash_of_key,
    machine::hash::{EntryHash, EntryKind},
};

/// The least counted bytes that a full slice of `EVICTION_SLICE` keys frees.
pub(crate) const SLICE_BYTES: u64 = EVICTION_SLICE as u64 * ENTRY_OVERHEAD_BYTES;

/// The evictions before a write.
#[derive(Debug)]
pub struct EvictionPlan {
    /// Evicts one slice.
    pub slice: Operation,
    /// The most slices to propose. It is twice the estimate, because other clients may use the
    /// freed memory meanwhile.
    pub slices: u64,
}

impl Cost {
    /// Whether [`Machine::may_evict_many`] can be true in any state.
    pub fn grows_much(&self) -> bool {
        self.growth as u64 > SLICE_BYTES
    }
}

/// The keyspace that a command may fill.
fn target_of(command: &Command) -> u32 {
    match command.operation {
        Operation::Relocate { keyspace, .. } => keyspace,
        _ => command.keyspace,
    }
}

impl Machine {
    /// Whether a command that adds `growth` bytes may evict more than a slice of keys. The size of
    /// a slice is estimated from the average key, but is at most `MAX_BATCH_BYTES`.
    pub fn may_evict_many(&self, command: &Command, growth: u64) -> bool {
        let fill = self.fill(target_of(command)).filter(|_| self.feature_level >= METERED_LEVEL);
        // Above a lowered cap, a write evicts its own size in any case.
        let fill =
            fill.filter(|fill| fill.bytes <= fill.cap && fill.evictable > EVICTION_SLICE as u64);
        fill.is_some_and(|fill| {
            let slice = fill.bytes / fill.evictable * EVICTION_SLICE as u64;
            fill.bytes + growth > fill.cap + slice.min(MAX_BATCH_BYTES as u64)
        })
    }

    /// Runs a command on a fork, and plans the evictions for its growth. Returns `None` if the
    /// command fails now, or would evict few keys.
    pub fn plan_eviction(&self, command: Command) -> Option<EvictionPlan> {
        // Eviction must spare the keys that the command uses. Collect their 32-bit hashes.
        let (keyspace, mut spared) = (target_of(&command), Vec::new());
        let mut spare = |id, key: &[u8]| {
            let found = self.visible(id).and_then(|all| all.get(key));
            spared.extend(found.map(|_| hash_of_key(keyspace, key) as u32));
        };
        command.operation.touches(&mut |touched| match touched {
            Touched::Data(extent, _) => {
                extent.only_key().into_iter().for_each(|key| spare(keyspace, key))
            }
            Touched::Across { from: (from, _), to: (_, to) } => {
                spare(command.keyspace, from);
                spare(keyspace, to);
            }
            Touched::Nothing | Touched::SharedRoom | Touched::Everything => {}
        });
        if let Operation::Txn(txn) = &command.operation {
            spared
                .extend(txn.hashed_reads.iter().flat_map(|all| &all.keys).map(|hash| *hash as u32));
        }
        spared.sort_unstable();
        spared.dedup();

        let mut fork = self.clone();
        fork.is_trial = true;
        fork.apply_metered(
            command,
            &mut EntryHash::new(0, LogPosition::default(), EntryKind::Commands),
        );
        let (before, after) = (self.fill(keyspace)?, fork.fill(keyspace)?);
        let free = after.bytes.saturating_sub(before.bytes);
        let fits_an_entry = size_of_val(&spared[..]) < MAX_BATCH_BYTES;
        (after.bytes > before.cap + SLICE_BYTES && fits_an_entry).then(|| EvictionPlan {
            slice: Operation::Evict { keyspace, free, spared },
            slices: 2 * free.div_ceil(SLICE_BYTES),
        })
    }
}
