//! Read leases: followers answer LEASE reads from their own state.
//!
//! # Flow
//! A follower that gets such reads asks the leader for a lease, and renews it (`holder`). The
//! leader commits no entry before every holder has it (`grantor`). So a holder's log has every
//! acknowledged write, and a read waits only for unapplied entries that may change its answer
//! (`unapplied`). `rules` has the decisions of both sides.

pub(crate) mod grantor;
pub(crate) mod holder;
pub(crate) mod rules;
mod unapplied;

use std::time::Duration;

/// The longest lease. Writes wait up to this long for a holder that has died.
const LENGTH: Duration = Duration::from_millis(500);
/// How often a holder renews its lease within one length.
const RENEWALS: u32 = 4;
