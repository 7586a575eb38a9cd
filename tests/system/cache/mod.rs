//! The cache's features on whole clusters: TTLs, memory caps, keyspaces, exactly once,
//! transactions, scans and read consistency.
//!
//! Nodes are real processes that get killed. Where a test changes their clocks, they run inside
//! this process. There is one file for each feature; `expiry` is a tool.

mod expiry;

mod claims;
mod exactly_once;
mod keyspaces;
mod memory;
mod reads;
mod ttl;
mod txn_scan;
mod watch;
