//! The methods of the [`Frontend`](super::Frontend) for requests that may need other shards.
//!
//! | file | its job |
//! |---|---|
//! | `anywhere` | runs a request of a protocol on the shard that has its keyspace |
//! | `forward` | what this shard has; forwards one request |
//! | `reads` | reads of keys on another shard |
//! | `split`, `slot_rule` | requests with keys of several shards; those that are refused |
//! | `keyspaces` | the settings of keyspaces |
//! | `watch_starts` | which watches a keyspace needs, and where they must begin |

pub(super) mod anywhere;
mod forward;
#[cfg(feature = "fuzz")]
pub mod fuzz;
mod keyspaces;
pub(super) mod reads;
mod slot_rule;
pub(super) mod split;
pub(super) mod watch_starts;
