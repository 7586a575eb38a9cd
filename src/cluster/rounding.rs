//! Decides which keyspace pays when the allocator's rounding lowers the usable memory.
//!
//! A keyspace's *rounding* is the memory that the allocator uses for its keys beyond their counted
//! bytes. The *budget* is the replicated limit from which each keyspace's max memory (its *cap*)
//! follows. A *surcharge* lowers the cap of one keyspace.
//!
//! A lower budget shrinks "default" first, whichever keyspace has the rounding. That is harmless
//! while it takes only unused memory. If it would evict keys of another keyspace, the keyspaces
//! whose rounding has grown get a surcharge instead.
//!
//! A key takes 32 bytes of header, 32 to 44 of indexes, and a rounding of up to a quarter. So its
//! 96 counted bytes are too few for some large values. Counting more would evict keys at an
//! upgrade, and a fixed charge for each key would leave memory unused while "default" is empty.
//!
//! # Invariants
//! - The budget less all surcharges is the usable memory. So surcharges cost no capacity.
//! - While the usable memory stays the same, no cap changes. So an upgrade evicts nothing.

use std::{cmp::Reverse, collections::BTreeMap};

use crate::state::{KeyspaceRounding, Machine, Operation};

/// The bytes of rounding by keyspace id, from which growth is measured. The leader takes them anew
/// whenever the budget is up to date, and a follower in every round.
#[derive(Debug, Default)]
pub(super) struct RoundingBaseline(BTreeMap<u32, u64>);

impl RoundingBaseline {
    pub(super) fn of(machine: &Machine) -> Self {
        Self(machine.roundings().iter().map(|now| (now.keyspace, now.bytes)).collect())
    }

    fn growth(&self, now: &KeyspaceRounding) -> i128 {
        i128::from(now.bytes) - i128::from(self.0.get(&now.keyspace).copied().unwrap_or(0))
    }

    /// The surcharges and the budget to propose, so that the usable memory becomes `usable`; 0
    /// means no limit. The usable memory changes in multiples of `step`, so a keyspace may pay up
    /// to one step more than its rounding has grown.
    pub(super) fn plan(&self, machine: &Machine, usable: u64, step: u64) -> Vec<Operation> {
        let (budget, mut roundings) = (machine.limits().budget, machine.roundings());
        let present = budget.saturating_sub(machine.surcharges());
        let (mut operations, mut surcharges) = (Vec::new(), machine.surcharges());
        let mut set = |rounding: &KeyspaceRounding, bytes| {
            if bytes != rounding.surcharge {
                surcharges = surcharges - rounding.surcharge + bytes;
                operations.push(Operation::SetSurcharge { keyspace: rounding.keyspace, bytes });
            }
        };
        roundings.sort_by_key(|rounding| Reverse(self.growth(rounding)));
        if usable == 0 || usable > present {
            // The usable memory rises: refund surcharges, first where the rounding has grown least.
            let mut surplus = if usable == 0 { u64::MAX } else { usable - present };
            for rounding in roundings.iter().rev() {
                let refund = rounding.surcharge.min(surplus);
                surplus -= refund;
                set(rounding, rounding.surcharge - refund);
            }
        } else {
            // The usable memory falls: charge the keyspaces whose rounding has grown most. Stop
            // once the remaining deficit evicts no key of another keyspace. The budget drops by it.
            let mut deficit = present - usable;
            for rounding in &roundings {
                let Ok(growth @ 1..) = u64::try_from(self.growth(rounding)) else { break };
                if machine.evicted_by(budget - deficit).all(|id| id == rounding.keyspace) {
                    break;
                }
                let headroom =
                    rounding.max_surcharge.min(rounding.bytes).saturating_sub(rounding.surcharge);
                let charge = deficit.min(growth + step).min(headroom);
                deficit -= charge;
                set(rounding, rounding.surcharge + charge);
            }
        }
        if usable + surcharges != budget {
            operations.push(Operation::SetBudget(usable + surcharges));
        }
        debug_assert!(
            usable == 0 || usable != present || operations.is_empty(),
            "a cap changes while the usable memory stays the same"
        );
        debug_assert_eq!(
            usable_after(machine, &operations),
            Some(usable),
            "the budget less all surcharges differs from the usable memory"
        );
        operations
    }
}

/// The budget less all surcharges, once these operations are applied.
fn usable_after(machine: &Machine, operations: &[Operation]) -> Option<u64> {
    let mut budget = machine.limits().budget;
    let mut surcharges: BTreeMap<u32, u64> =
        machine.roundings().iter().map(|now| (now.keyspace, now.surcharge)).collect();
    for operation in operations {
        match operation {
            Operation::SetBudget(bytes) => budget = *bytes,
            Operation::SetSurcharge { keyspace, bytes } => {
                surcharges.insert(*keyspace, *bytes);
            }
            _ => {}
        }
    }
    budget.checked_sub(surcharges.values().sum::<u64>())
}
