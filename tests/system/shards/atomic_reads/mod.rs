//! All reads of a command or a transaction see one state; in a spread keyspace, those of one slot.

#[cfg(debug_assertions)]
mod generated;
mod judge;
mod lagging_pops;
mod large;
mod pops;
