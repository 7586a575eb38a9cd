//! Surcharges: bytes that are subtracted from a keyspace's cap (its max memory), to pay for the
//! allocator's *rounding*: the memory that its keys take beyond their counted bytes.
//!
//! The rounding is an estimate that a release may change, so apply must not depend on it. The
//! leader reads it, and proposes surcharges (`cluster::rounding`).

use crate::{
    Machine,
    keyspace::{Keyspace, Standing},
};

/// The feature level from which a keyspace may have a surcharge.
pub(crate) const SURCHARGE_LEVEL: u32 = 5;
/// A surcharge takes at most the cap divided by this, because the allocator rounds up by at most a
/// quarter.
const SURCHARGE_DIVISOR: u64 = 4;

/// The allocator's rounding in a keyspace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyspaceRounding {
    /// The id of the keyspace.
    pub keyspace: u32,
    /// The bytes that its keys take beyond their counted bytes.
    pub bytes: u64,
    /// The bytes that are taken from its cap.
    pub surcharge: u64,
    /// The largest surcharge that it can get now.
    pub max_surcharge: u64,
}

impl Keyspace {
    /// The part of `cap` that remains for keys once the surcharge is subtracted.
    pub(crate) fn after_surcharge(&self, cap: u64) -> u64 {
        cap - self.surcharge.min(cap / SURCHARGE_DIVISOR)
    }
}

impl Machine {
    /// The rounding of each keyspace. That of "default" includes the databases.
    pub fn roundings(&self) -> Vec<KeyspaceRounding> {
        // Maps a keyspace's configured cap to its share of the cluster's max memory.
        let share = self.caps_within(self.effective_cap());
        let rounding = |(id, keyspace, counted): (u32, &Keyspace, u64)| {
            // Keyspace 0 is "default", which shares its cap with the numbered databases.
            let databases = self.used_databases().filter(|_| id == 0);
            let allocated: u64 = databases.map(|(_, one)| one.allocated_bytes()).sum();
            let bytes = (allocated + keyspace.allocated_bytes()).saturating_sub(counted);
            let can_pay =
                self.feature_level >= SURCHARGE_LEVEL && keyspace.standing == Standing::Served;
            let cap = share(keyspace.cap).filter(|_| can_pay).unwrap_or(0);
            let (surcharge, max_surcharge) = (keyspace.surcharge, cap / SURCHARGE_DIVISOR);
            KeyspaceRounding { keyspace: id, bytes, surcharge, max_surcharge }
        };
        self.cap_holders().map(rounding).collect()
    }

    /// The sum of all surcharges.
    pub fn surcharges(&self) -> u64 {
        self.keyspaces.values().fold(0, |sum, keyspace| sum.saturating_add(keyspace.surcharge))
    }
}
