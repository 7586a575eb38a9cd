//! Predicts which *changes* (scripts, transactions and read-modify-write commands) are expensive,
//! so that cheap ones need not wait behind them.
//!
//! A change of a few hundred microseconds is short work. But 200 clients that repeat one would
//! delay each other request by a tenth of a second. The node predicts as a CPU predicts branches: a
//! table has a two-bit saturating counter for each class of changes. So a single measurement, which
//! a preemption may have spoilt, changes nothing.

use std::{
    sync::atomic::{AtomicU32, Ordering::Relaxed},
    time::Duration,
};

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::service::RoleId;

/// A change that takes longer is expensive.
pub(crate) const CHEAP: Duration = Duration::from_micros(200);
const SLOTS: usize = 4096;
/// The low two bits of a slot, which hold the counter. The other bits are a tag from the class's
/// hash.
const COUNTER_MASK: u32 = 3;
/// From this count on, a class is expensive.
const EXPENSIVE: u32 = 2;

/// Changes that take about as long as each other: the same commands or scripts of one role.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CostClass {
    pub(crate) hash: u64,
    /// Unknown scripts count as expensive, and unknown commands as cheap.
    pub(crate) has_script: bool,
}

impl CostClass {
    /// The class of a command that has no words on this node, or of a script by its text.
    pub(crate) fn named(role: RoleId, name: &[u8]) -> Self {
        Self { hash: xxh3_64_with_seed(name, role.number()), has_script: false }
    }

    fn tag(self) -> u32 {
        (self.hash >> 32) as u32 & !COUNTER_MASK
    }
}

/// The counters of a node.
pub(crate) struct Costs(Box<[AtomicU32]>);

impl Default for Costs {
    fn default() -> Self {
        Self((0..SLOTS).map(|_| AtomicU32::new(0)).collect())
    }
}

impl Costs {
    /// The slot of a class, and its counter. If the slot has another tag, the counter is the
    /// default.
    fn count(&self, class: CostClass) -> (&AtomicU32, u32) {
        let slot = &self.0[class.hash as usize % SLOTS];
        match slot.load(Relaxed) {
            known if known & !COUNTER_MASK == class.tag() => (slot, known & COUNTER_MASK),
            _ => (slot, if class.has_script { EXPENSIVE } else { 0 }),
        }
    }

    pub(crate) fn is_expensive(&self, class: CostClass) -> bool {
        self.count(class).1 >= EXPENSIVE
    }

    /// Learns from a change that has run.
    pub(crate) fn note(&self, class: CostClass, was_expensive: bool) {
        let (slot, before) = self.count(class);
        let after =
            if was_expensive { COUNTER_MASK.min(before + 1) } else { before.saturating_sub(1) };
        if after != before {
            slot.store(class.tag() | after, Relaxed);
        }
    }
}
