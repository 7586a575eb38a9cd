//! Whole clusters as real processes: three `larder serve` on loopback are killed, stopped and
//! misconfigured, and judged by what clients see. `harness` has the tools. There is one file for
//! each topic.

mod backup;
mod bench;
mod commands;
mod connections;
mod credentials;
mod dev;
mod disk;
mod elections;
mod events;
mod increments;
mod kills;
mod lost_quorum;
mod lost_replies;
mod members;
mod misuse;
mod recover;
mod scripts;
mod shutdown;
