//! Error texts that peers match on, because released versions send no code for these causes.
//!
//! These texts are part of the protocol, and must not change. No other module reads the text of a
//! peer's error. Give a new cause a code or a field instead.

use crate::error::Error;

/// The beginning of every refusal for full disks.
pub(super) const DISK_FULL: &str = "the disk of the leader or of a majority is nearly full";
/// Why a forwarded command gets no outcome. Its sender finds it in the log.
pub(super) const OUTCOME_IN_LOG: &str =
    "it was applied, but this node has not got its large result yet";

/// Whether a leader has refused a command because disks are full.
pub fn is_disk_full(error: &Error) -> bool {
    matches!(error, Error::ResourceExhausted(why) if why.contains(DISK_FULL))
}

/// Whether the leader has applied a forwarded command, and leaves its outcome to the log.
pub(crate) fn is_outcome_in_log(why: &str) -> bool {
    why.contains(OUTCOME_IN_LOG)
}
