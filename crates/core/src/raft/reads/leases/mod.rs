//! Read leases: followers answer LEASE reads from their own state.
//!
//! # Flow
//! A follower that gets such reads asks the leader for a lease, and renews it
//! (`node::tasks::read_lease`). The leader commits no entry before every holder has it (`grantor`).
//! So a holder's log has every acknowledged write, and a read waits only for unapplied entries that
//! may change its answer (`unapplied`). `lease_rules` has the decisions of both sides.
//!
//! A holder acknowledges an entry only after its sync. Receipt in memory would be enough, but would
//! need a second message for each entry. A read does not wait for evictions: they cannot be
//! foreseen, so every read of a full cache would wait.

pub(crate) mod grantor;
pub(crate) mod unapplied;

use std::time::Duration;

/// The longest lease. Writes wait up to this long for a holder that has died.
pub(crate) const LENGTH: Duration = Duration::from_millis(500);
/// How often a holder renews its lease within one length.
pub(crate) const RENEWALS: u32 = 4;
