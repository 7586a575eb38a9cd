//! Counts how the LEASE reads of a node with `--read-leases` were answered.

use prometheus_client::{
    metrics::{counter::Counter, family::Family},
    registry::Registry,
};

/// How a LEASE read was answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaseRead {
    /// At once, under this follower's read lease.
    Local,
    /// By this node as the leader.
    Leader,
    /// After a write in progress, which might have changed the answer.
    PendingWrite,
    /// After an entry in progress, whose timestamp might have expired the key.
    PendingExpiry,
    /// After a round trip to the leader, because this node had no valid read lease.
    NoLease,
}

/// The values of the label `outcome`, in the order of [`LeaseRead`].
const LABELS: [&str; 5] = ["local", "leader", "pending_write", "pending_expiry", "no_lease"];

/// `larder_lease_reads_total`. Clones share the counters.
#[derive(Debug, Clone, Default)]
pub struct LeaseReads([Counter; LABELS.len()]);

impl LeaseReads {
    pub(super) fn register(registry: &mut Registry) -> Self {
        let family = Family::<[(&str, &str); 1], Counter>::default();
        let help = "LEASE reads with --read-leases, by how they were answered";
        registry.register("lease_reads", help, family.clone());
        Self(LABELS.map(|label| family.get_or_create_owned(&[("outcome", label)])))
    }

    /// Counts a read.
    pub fn count(&self, how: LeaseRead) {
        self.0[how as usize].inc();
    }
}
