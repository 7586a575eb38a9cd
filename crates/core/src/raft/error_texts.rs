//! Error texts that peers match on, because released versions send no code for these causes.
//!
//! These texts are part of the protocol, and must not change. No other module reads the text of a
//! peer's error. Give a new cause a code or a field instead.

use crate::error::Error;

/// The beginning of every refusal for full disks.
pub(super) const DISK_FULL: &str = "the disk of the leader or of a majority is nearly full";
/// The message for a change that a node does not know. Release 0.4 matches on this text.
pub(super) const UNKNOWN_CHANGE: &str = "the request names no change";
/// Why a forwarded command gets no outcome. Its sender finds it in the log.
pub(super) const OUTCOME_IN_LOG: &str =
    "it was applied, but this node has not got its large result yet";
/// How the refusal of a misdirected call begins. Release 0.4 matches on this text.
pub(crate) const MISDIRECTED: &str = "the node belongs to";

/// Whether a leader has refused a command because disks are full.
pub fn is_disk_full(error: &Error) -> bool {
    matches!(error, Error::ResourceExhausted(why) if why.contains(DISK_FULL))
}

/// Whether the member, or the leader to which it forwarded the request, does not know the change.
pub(super) fn is_unknown_change(error: &Error) -> bool {
    match error {
        Error::Unimplemented(_) => true,
        // Releases up to 0.4 send no code for this cause.
        Error::Unavailable(message) => message.ends_with(UNKNOWN_CHANGE),
        _ => false,
    }
}

/// Whether the leader has applied a forwarded command, and leaves its outcome to the log.
pub(crate) fn is_outcome_in_log(why: &str) -> bool {
    why.contains(OUTCOME_IN_LOG)
}

/// Whether an error says that the call reached the wrong node. Needed for releases that have no
/// field for that.
pub(crate) fn says_misdirected(reason: &str, text: &str) -> bool {
    reason == "UNAVAILABLE" && text.starts_with(MISDIRECTED)
}
