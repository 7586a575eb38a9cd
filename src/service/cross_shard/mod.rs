//! The methods of the [`Frontend`](super::Frontend) for requests that may need other shards.
//!
//! | file | its job |
//! |---|---|
//! | `forward` | whether there are other shards; forwards one request |
//! | `reads` | reads of keys on another shard |
//! | `split`, `slot_rule` | requests with keys of several shards; those that are refused |
//! | `keyspaces` | the settings of keyspaces |
//! | `watch_starts` | where the watch of a new keyspace must begin |

mod forward;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
mod keyspaces;
pub(super) mod reads;
mod slot_rule;
pub(super) mod split;
pub(super) mod watch_starts;
