//! Read consistency: read indexes, leader leases, read leases, and the staleness of followers.

pub(super) mod acks;
pub(super) mod freshness;
pub(super) mod leases;
pub(super) mod local_clock;
pub(super) mod overdue;
pub(super) mod probes;
pub(super) mod reader;
